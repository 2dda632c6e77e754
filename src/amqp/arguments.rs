//! Compares the queue that `queue.declare` describes with an existing one. No I/O.
//!
//! [`super::support`] has already refused the arguments that would have no effect.

use std::collections::BTreeMap;

use quipu_api::group::arguments::{
    DELIVERY_LIMIT, Declared, EXCHANGE, InvalidArgument, QUORUM_DELIVERY_LIMIT, ROUTING_KEY,
    STRATEGY, negative_limit,
};
use quipu_api::names::stored_name;
use quipu_engine::group::{Declaration, Group};
use quipu_engine::partition::FAILURES_MAX;

use super::client::Client;
use super::codec::Table;
use super::codec::methods::QueueDeclare;
use super::exception::{Code, Exception};

/// Returns the queue that a declaration asks for. `name` is its name in the client's virtual host.
pub(super) fn queue_of(
    client: &Client,
    name: &str,
    declare: &QueueDeclare,
) -> Result<Group, Exception> {
    let declared = Declared {
        virtual_host: &client.agreement.virtual_host,
        name,
        is_durable: declare.durable,
        is_exclusive: declare.exclusive,
        is_auto_deleted: declare.auto_delete,
        arguments: &declare.arguments,
    };
    let queue = declared.to_queue(client.is_upgraded());
    queue.map_err(|InvalidArgument { name, remedy }| invalid(&name, &remedy))
}

/// Returns the first difference between a queue and a new declaration of it: the name of a setting,
/// the new value, and the present value.
pub(super) fn difference(present: &Group, new: &Declaration) -> Option<(String, String, String)> {
    // A queue that another protocol has created has any durability, and a declaration need not
    // repeat its settings.
    let mut arguments = arguments_of(present, new);
    arguments.retain(|name, _| new.arguments.contains_key(name));
    let plain =
        Declaration { is_exclusive: false, is_auto_deleted: false, arguments, ..new.clone() };
    let settings = |declaration: &Declaration| {
        let mut settings = declaration.arguments.clone();
        settings.insert("durable".to_owned(), (!declaration.is_transient).to_string());
        settings.insert("auto_delete".to_owned(), declaration.is_auto_deleted.to_string());
        // The queue `b` in the virtual host `a` has the same name in the cluster as `a.b` in `/`.
        settings.insert("vhost".to_owned(), format!("/{}", declaration.virtual_host));
        settings
    };
    let queue = present.settings();
    let mut present = settings(queue.declaration.as_ref().unwrap_or(&plain));
    if queue.dead_letter_route.is_none() {
        // An operator has removed the route. The application must not rely on it.
        present.retain(|name, _| name != EXCHANGE && name != ROUTING_KEY);
    }
    let mut new = settings(new);
    if !present.contains_key(STRATEGY) || !new.contains_key(STRATEGY) {
        // Version 0.1 has not stored this argument.
        present.remove(STRATEGY);
        new.remove(STRATEGY);
    }
    let name =
        present.keys().chain(new.keys()).find(|name| present.get(*name) != new.get(*name))?;
    let shown =
        |value: Option<&String>| value.map_or("none".to_owned(), |value| format!("'{value}'"));
    Some((name.clone(), shown(new.get(name)), shown(present.get(name))))
}

/// Like [`difference`], if the new `arguments` ask for no delivery limit, but the queue has a
/// default one. Neither appears in a [`Declaration`].
pub(super) fn unwanted_limit(
    present: &Group,
    arguments: &Table,
) -> Option<(String, String, String)> {
    let new = negative_limit(arguments)?;
    let queue = present.settings();
    let limit = attempts_of(present) - 1;
    // Any other limit of a declared queue is an operator's, which leaves the declaration valid.
    let is_quorum_default = u64::from(limit) == QUORUM_DELIVERY_LIMIT && queue.returns_first;
    if queue.declaration.is_some() && !is_quorum_default {
        return None;
    }
    Some((DELIVERY_LIMIT.to_owned(), format!("'{new}'"), format!("'{limit}'")))
}

fn attempts_of(queue: &Group) -> u32 {
    match queue.settings().failures_max {
        0 => FAILURES_MAX,
        max => max,
    }
}

/// Returns the settings of a queue as arguments, with names spelled as in the declaration `new`.
fn arguments_of(queue: &Group, new: &Declaration) -> BTreeMap<String, String> {
    let spelled = |argument: &str, stored: &String| match new.arguments.get(argument) {
        Some(name) if stored_name(&new.virtual_host, name) == **stored => name.clone(),
        _ => stored.clone(),
    };
    let route = queue.settings().dead_letter_route.as_ref();
    let key = route.and_then(|route| {
        let key = route.routing_key.as_ref()?;
        // Without an exchange, the key is the name of a queue.
        Some(if route.exchange.is_empty() { spelled(ROUTING_KEY, key) } else { key.clone() })
    });
    let rejects_new = queue.settings().max_length.is_some_and(|max| max.rejects_new);
    let all = [
        (
            "x-message-ttl",
            (queue.settings().ttl_ms > 0).then(|| queue.settings().ttl_ms.to_string()),
        ),
        (DELIVERY_LIMIT, Some((attempts_of(queue) - 1).to_string())),
        ("x-max-length", queue.settings().max_length.map(|max| max.records.to_string())),
        ("x-overflow", Some(if rejects_new { "reject-publish" } else { "drop-head" }.to_owned())),
        (EXCHANGE, route.map(|route| spelled(EXCHANGE, &route.exchange))),
        (ROUTING_KEY, key),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

pub(super) fn invalid(name: &str, remedy: &str) -> Exception {
    Code::PreconditionFailed.because(format!("invalid arg '{name}': {remedy}"))
}
