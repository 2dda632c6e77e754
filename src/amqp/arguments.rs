//! The arguments of `queue.declare`, and the queue that they describe. No I/O.
//!
//! [`super::support`] has already refused the arguments that would have no effect.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use quipu_api::exchange::publish::KEY_BYTES_MAX;
use quipu_api::group::admin::SESSION_TIMEOUT_MS;
use quipu_api::names::stored_name;
use quipu_engine::group::{
    DeadLetterRoute, Declaration, EXACT_PRIORITY_MAX, Group, GroupKind, MaxLength,
    PRIORITY_ARGUMENT, ProcessingTimeout, QueueSettings, Start, StartOffset, UNLIMITED_FAILURES,
    priority_level, priority_topic,
};
use quipu_engine::partition::FAILURES_MAX;
use uuid::Uuid;

use super::client::Client;
use super::codec::methods::QueueDeclare;
use super::codec::{Table, Value};
use super::exception::{Code, Exception};
use super::timeout;

/// The longest time to live: ten years, as in RabbitMQ.
pub(super) const TTL_MS_MAX: u64 = 315_360_000_000;
/// The number of redeliveries that RabbitMQ 4 allows in a quorum queue by default.
const QUORUM_DELIVERY_LIMIT: u64 = 20;
/// The highest delivery limit, which stands for none.
const UNREACHABLE_LIMIT: u64 = i32::MAX as u64;
const DELIVERY_LIMIT: &str = "x-delivery-limit";
const EXCHANGE: &str = "x-dead-letter-exchange";
const ROUTING_KEY: &str = "x-dead-letter-routing-key";
const STRATEGY: &str = "x-dead-letter-strategy";

/// Reads arguments, and remembers those that it has read.
struct Arguments<'a> {
    given: &'a Table,
    read: BTreeMap<String, String>,
}

/// Returns the queue that a declaration asks for. `name` is its name in the client's virtual host.
pub(super) fn queue_of(
    client: &Client,
    name: &str,
    declare: &QueueDeclare,
) -> Result<Group, Exception> {
    let virtual_host = &*client.agreement.virtual_host;
    // Nodes of version 0.1 would publish to the wrong levels.
    let exact_max = if client.is_upgraded() { EXACT_PRIORITY_MAX } else { 0 };
    let mut arguments = Arguments { given: &declare.arguments, read: BTreeMap::new() };
    let stored = stored_name(virtual_host, name).into_owned();
    let priority_max = arguments.number(PRIORITY_ARGUMENT, 0..=255)?.unwrap_or(0) as u8;
    let failures_max = arguments.failures_max()?;
    // Nodes of version 0.1 would refuse the next declaration of a queue with a stored strategy.
    if client.is_upgraded() {
        arguments.dead_letter_strategy()?;
    }
    Ok(Group {
        id: Uuid::new_v4().into(),
        topics: (0..=priority_level(priority_max, priority_max, exact_max))
            .rev()
            .map(|priority| priority_topic(&stored, priority))
            .collect(),
        name: stored,
        start: Start { offset: Some(StartOffset::Earliest(true)) },
        session_timeout_ms: SESSION_TIMEOUT_MS,
        expire_after_idle_ms: arguments.number("x-expires", 1..=TTL_MS_MAX)?.unwrap_or(0),
        kind: GroupKind::from(QueueSettings {
            // Without a limit, a quorum queue puts a requeued message at the back, because it would
            // otherwise block the others forever.
            returns_first: failures_max != UNREACHABLE_LIMIT as u32 + 1,
            // In a group, 0 stands for "no limit".
            ttl_ms: arguments
                .number("x-message-ttl", 0..=TTL_MS_MAX)?
                .map_or(0, |ttl_ms| ttl_ms.max(1)),
            failures_max,
            max_length: arguments.max_length()?,
            dead_letter_route: arguments.dead_letter_route(virtual_host)?,
            // A later declaration may change this argument, so it is not among those to repeat.
            processing_timeout: timeout::given_ms(&declare.arguments)
                .map(ProcessingTimeout::declared),
            declaration: Some(Declaration {
                virtual_host: virtual_host.to_owned(),
                name: name.to_owned(),
                // An exclusive queue ends with its connection, whatever the flag says.
                is_transient: !declare.durable || declare.exclusive,
                is_exclusive: declare.exclusive,
                is_auto_deleted: declare.auto_delete,
                has_single_active_consumer: arguments.flag("x-single-active-consumer")?,
                arguments: arguments.read,
            }),
            ..QueueSettings::default()
        }),
        ..Group::default()
    })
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

/// Returns the delivery limit in `arguments` if it is negative, which stands for none.
fn negative_limit(arguments: &Table) -> Option<i64> {
    arguments.get(DELIVERY_LIMIT)?.as_integer().filter(|limit| limit.is_negative())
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

impl Arguments<'_> {
    fn number(
        &mut self,
        name: &str,
        allowed: RangeInclusive<u64>,
    ) -> Result<Option<u64>, Exception> {
        let Some(value) = self.given.get(name) else { return Ok(None) };
        let number = value.as_integer().and_then(|number| u64::try_from(number).ok());
        let Some(number) = number.filter(|number| allowed.contains(number)) else {
            return Err(invalid(
                name,
                &format!("use an integer from {} to {}", allowed.start(), allowed.end()),
            ));
        };
        self.read.insert(name.to_owned(), number.to_string());
        Ok(Some(number))
    }

    fn text(&mut self, name: &str) -> Result<Option<String>, Exception> {
        let Some(value) = self.given.get(name) else { return Ok(None) };
        let Some(text) = value.as_text().filter(|text| text.len() <= KEY_BYTES_MAX) else {
            return Err(invalid(name, &format!("use a string of at most {KEY_BYTES_MAX} bytes")));
        };
        self.read.insert(name.to_owned(), text.to_owned());
        Ok(Some(text.to_owned()))
    }

    fn flag(&mut self, name: &str) -> Result<bool, Exception> {
        let Some(value) = self.given.get(name) else { return Ok(false) };
        let is_set = value.as_bool().ok_or_else(|| invalid(name, "use a boolean"))?;
        if is_set {
            self.read.insert(name.to_owned(), is_set.to_string());
        }
        Ok(is_set)
    }

    fn failures_max(&mut self) -> Result<u32, Exception> {
        let is_quorum = self.given.get("x-queue-type").and_then(Value::as_text) == Some("quorum");
        let limit = if negative_limit(self.given).is_some() {
            // A quorum queue still counts the deliveries, for the header `x-delivery-count`.
            is_quorum.then_some(UNREACHABLE_LIMIT)
        } else {
            self.number(DELIVERY_LIMIT, 0..=UNREACHABLE_LIMIT)?
                .or(is_quorum.then_some(QUORUM_DELIVERY_LIMIT))
        };
        // The limit counts the deliveries after the first one.
        Ok(limit.map_or(UNLIMITED_FAILURES, |limit| limit as u32 + 1))
    }

    fn max_length(&mut self) -> Result<Option<MaxLength>, Exception> {
        let rejects_new = match self.text("x-overflow")?.as_deref() {
            None | Some("drop-head") => false,
            Some("reject-publish") => true,
            Some(_) => return Err(invalid("x-overflow", "use drop-head or reject-publish")),
        };
        let records = self.number("x-max-length", 0..=i64::MAX as u64)?;
        Ok(records.map(|records| MaxLength { records, rejects_new }))
    }

    /// Reads the argument for [`QueueSettings::discards_unroutable`].
    fn dead_letter_strategy(&mut self) -> Result<(), Exception> {
        let overflow = self.given.get("x-overflow").and_then(Value::as_text);
        match self.text(STRATEGY)?.as_deref() {
            None if overflow == Some("reject-publish") && self.given.get(EXCHANGE).is_some() => {
                self.read.insert(STRATEGY.to_owned(), "at-most-once".to_owned());
            }
            None | Some("at-most-once" | "at-least-once") => {}
            Some(_) => return Err(invalid(STRATEGY, "use at-most-once or at-least-once")),
        }
        Ok(())
    }

    fn dead_letter_route(
        &mut self,
        virtual_host: &str,
    ) -> Result<Option<DeadLetterRoute>, Exception> {
        let routing_key = self.text(ROUTING_KEY)?;
        match self.text(EXCHANGE)? {
            Some(exchange) => Ok(Some(DeadLetterRoute {
                exchange,
                routing_key,
                virtual_host: virtual_host.to_owned(),
            })),
            None if routing_key.is_some() => {
                Err(invalid(ROUTING_KEY, "it needs x-dead-letter-exchange"))
            }
            None => Ok(None),
        }
    }
}

pub(super) fn invalid(name: &str, remedy: &str) -> Exception {
    Code::PreconditionFailed.because(format!("invalid arg '{name}': {remedy}"))
}
