//! The names that the queues and exchanges of AMQP clients have in the cluster.
//!
//! An AMQP name can have any characters, and belongs to a virtual host. A name in the cluster has
//! only a few kinds of characters, because permissions, metrics and other protocols use it:
//!
//! | virtual host | AMQP name | name in the cluster |
//! |---|---|---|
//! | `/` | `orders` | `orders` |
//! | `shop` | `orders` | `shop.orders` |
//! | `/` | `w1@host.pidbox` | `w1_host.pidbox-` and a hash of the AMQP name |

use std::borrow::Cow;

use aws_lc_rs::digest::{SHA256, digest};
use quipu_engine::group::{DeadLetterRoute, GENERATED_PREFIX, Group, REPLY_PREFIX};
use quipu_protocol::proto::v1 as api;

/// The beginning of the names that clients may not choose.
pub const RESERVED_PREFIX: &str = "amq.";
/// The end of the names of FIFO queues in SQS, and of FIFO topics in SNS.
pub const FIFO: &str = ".fifo";
/// The default virtual host, in the field in which an empty text means that the host is unknown.
pub const DEFAULT_HOST: &str = "/";
/// Maximum length of a name in the cluster. It leaves space for the suffix of a priority's topic.
const NAME_BYTES_MAX: usize = 230;
/// Length of the readable part of a name that ends with a hash.
const READABLE_BYTES_MAX: usize = 200;

/// Returns the name that a queue or an exchange has in the cluster. `virtual_host` is empty for
/// `/`.
pub fn stored_name<'a>(virtual_host: &str, name: &'a str) -> Cow<'a, str> {
    // A generated name is unique among all virtual hosts.
    let is_generated = name.starts_with(GENERATED_PREFIX) || name.starts_with(REPLY_PREFIX);
    let full = if virtual_host.is_empty() || is_generated {
        Cow::Borrowed(name)
    } else {
        Cow::Owned(format!("{virtual_host}.{name}"))
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if full.len() <= NAME_BYTES_MAX && full.chars().all(is_allowed) && !matches!(&*full, "." | "..")
    {
        return full;
    }
    let readable = full.chars().map(|c| if is_allowed(c) { c } else { '_' });
    let readable: String = readable.take(READABLE_BYTES_MAX).collect();
    let hash = digest(&SHA256, full.as_bytes());
    let hash = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    Cow::Owned(format!("{readable}-{:016x}", u64::from_be_bytes(*hash)))
}

/// Returns the virtual host to store with an exchange, so that no other host can declare it. Empty
/// if no other host could mean that name.
pub fn host_of_exchange<'a>(virtual_host: &'a str, stored: &str) -> &'a str {
    match stored.strip_prefix(virtual_host) {
        Some(_) if virtual_host.is_empty() && stored.contains('.') => DEFAULT_HOST,
        Some(rest) if rest.starts_with('.') => virtual_host,
        // A name with a hash may not show its host, so no pattern can be meant for that host.
        _ => "",
    }
}

/// Returns the name that AMQP clients know a queue by.
pub fn name_of(queue: &Group) -> &str {
    queue.settings().declaration.as_ref().map_or(&queue.name, |declaration| &declaration.name)
}

/// Describes a route with the names that its exchange or its queue has in the cluster.
pub(crate) fn shown_route(route: &DeadLetterRoute) -> api::DeadLetterRoute {
    let stored = |name: &str| stored_name(&route.virtual_host, name).into_owned();
    if route.exchange.is_empty() {
        let routing_key = route.routing_key.as_deref().map(stored);
        return api::DeadLetterRoute { exchange: String::new(), routing_key };
    }
    api::DeadLetterRoute {
        exchange: stored(&route.exchange),
        routing_key: route.routing_key.clone(),
    }
}

#[cfg(test)]
mod tests {
    use quipu_engine::group::priority_topic;

    use super::*;
    use crate::convert::check_name;

    #[test]
    fn a_plain_name_gets_only_the_prefix_of_its_virtual_host() {
        assert_eq!(stored_name("", "orders.eu"), "orders.eu");
        assert_eq!(stored_name("shop", "orders"), "shop.orders");
        assert_eq!(stored_name("shop", "amq.gen-1.alice"), "amq.gen-1.alice");
    }

    #[test]
    fn different_names_stay_different_and_become_valid() {
        let long = "ü".repeat(127);
        let names = ["a b", "a:b", "a_b", ".", "..", &long, &format!("{long}x"), &"x".repeat(255)];
        let stored: std::collections::BTreeSet<_> =
            names.iter().map(|name| stored_name("", name)).collect();
        assert_eq!(stored.len(), names.len());
        for name in stored {
            check_name(&priority_topic(&name, 10)).unwrap();
        }
    }
}
