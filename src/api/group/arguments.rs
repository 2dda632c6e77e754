//! The arguments with which AMQP declares a queue, and the queue that they describe. No I/O.
//!
//! They come from `queue.declare`, or as text from a CreateAmqpQueue request.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use quipu_engine::group::{
    DeadLetterRoute, Declaration, EXACT_PRIORITY_MAX, Group, GroupKind, MaxLength,
    PRIORITY_ARGUMENT, ProcessingTimeout, QueueSettings, Start, StartOffset, UNLIMITED_FAILURES,
    priority_level, priority_topic,
};
use quipu_protocol::proto::v1 as api;
use uuid::Uuid;

use super::admin::{self, SESSION_TIMEOUT_MS};
use crate::Error;
use crate::exchange::message::{Table, Value};
use crate::exchange::publish::KEY_BYTES_MAX;
use crate::names::{RESERVED_PREFIX, stored_name};

/// The longest time to live: ten years, as in RabbitMQ.
pub const TTL_MS_MAX: u64 = 315_360_000_000;
/// The number of redeliveries that RabbitMQ 4 allows in a quorum queue by default.
pub const QUORUM_DELIVERY_LIMIT: u64 = 20;
/// The highest delivery limit, which stands for none.
const UNREACHABLE_LIMIT: u64 = i32::MAX as u64;
pub const DELIVERY_LIMIT: &str = "x-delivery-limit";
pub const EXCHANGE: &str = "x-dead-letter-exchange";
pub const ROUTING_KEY: &str = "x-dead-letter-routing-key";
pub const STRATEGY: &str = "x-dead-letter-strategy";
pub const CONSUMER_TIMEOUT: &str = "x-consumer-timeout";
pub const QUEUE_TYPE: &str = "x-queue-type";
/// The arguments of a queue that have an effect.
pub const HONORED: [&str; 12] = [
    CONSUMER_TIMEOUT,
    DELIVERY_LIMIT,
    EXCHANGE,
    PRIORITY_ARGUMENT,
    QUEUE_TYPE,
    ROUTING_KEY,
    STRATEGY,
    "x-expires",
    "x-max-length",
    "x-message-ttl",
    "x-overflow",
    "x-single-active-consumer",
];

/// A queue as an AMQP client declares it.
#[derive(Debug, Clone, Copy)]
pub struct Declared<'a> {
    /// Empty for `/`.
    pub virtual_host: &'a str,
    /// The name in the virtual host.
    pub name: &'a str,
    pub is_durable: bool,
    pub is_exclusive: bool,
    pub is_auto_deleted: bool,
    pub arguments: &'a Table,
}

/// An argument has an invalid value.
#[derive(Debug)]
pub struct InvalidArgument {
    pub name: String,
    pub remedy: String,
}

/// Reads arguments, and remembers those that it has read.
struct Arguments<'a> {
    given: &'a Table,
    read: BTreeMap<String, String>,
}

impl Declared<'_> {
    /// Returns the queue that the declaration asks for. `is_upgraded` is false while nodes of
    /// version 0.1 can be in the cluster.
    pub fn to_queue(&self, is_upgraded: bool) -> Result<Group, InvalidArgument> {
        let Self { virtual_host, name, .. } = *self;
        // Nodes of version 0.1 would publish to the wrong levels.
        let exact_max = if is_upgraded { EXACT_PRIORITY_MAX } else { 0 };
        let mut arguments = Arguments { given: self.arguments, read: BTreeMap::new() };
        let stored = stored_name(virtual_host, name).into_owned();
        let priority_max = arguments.number(PRIORITY_ARGUMENT, 0..=255)?.unwrap_or(0) as u8;
        let failures_max = arguments.failures_max()?;
        // Nodes of version 0.1 would refuse the next declaration of a queue with a stored strategy.
        if is_upgraded {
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
                // Without a limit, a quorum queue puts a requeued message at the back, because it
                // would otherwise block the others forever.
                returns_first: failures_max != UNREACHABLE_LIMIT as u32 + 1,
                // In a group, 0 stands for "no limit".
                ttl_ms: arguments
                    .number("x-message-ttl", 0..=TTL_MS_MAX)?
                    .map_or(0, |ttl_ms| ttl_ms.max(1)),
                failures_max,
                max_length: arguments.max_length()?,
                dead_letter_route: arguments.dead_letter_route(virtual_host)?,
                // A later declaration may change this argument, so it is not among those to repeat.
                processing_timeout: timeout_ms(self.arguments).map(ProcessingTimeout::declared),
                declaration: Some(Declaration {
                    virtual_host: virtual_host.to_owned(),
                    name: name.to_owned(),
                    // An exclusive queue ends with its connection, whatever the flag says.
                    is_transient: !self.is_durable || self.is_exclusive,
                    is_exclusive: self.is_exclusive,
                    is_auto_deleted: self.is_auto_deleted,
                    has_single_active_consumer: arguments.flag("x-single-active-consumer")?,
                    arguments: arguments.read,
                }),
                ..QueueSettings::default()
            }),
            ..Group::default()
        })
    }
}

impl Arguments<'_> {
    fn number(
        &mut self,
        name: &str,
        allowed: RangeInclusive<u64>,
    ) -> Result<Option<u64>, InvalidArgument> {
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

    fn text(&mut self, name: &str) -> Result<Option<String>, InvalidArgument> {
        let Some(value) = self.given.get(name) else { return Ok(None) };
        let Some(text) = value.as_text().filter(|text| text.len() <= KEY_BYTES_MAX) else {
            return Err(invalid(name, &format!("use a string of at most {KEY_BYTES_MAX} bytes")));
        };
        self.read.insert(name.to_owned(), text.to_owned());
        Ok(Some(text.to_owned()))
    }

    fn flag(&mut self, name: &str) -> Result<bool, InvalidArgument> {
        let Some(value) = self.given.get(name) else { return Ok(false) };
        let is_set = value.as_bool().ok_or_else(|| invalid(name, "use a boolean"))?;
        if is_set {
            self.read.insert(name.to_owned(), is_set.to_string());
        }
        Ok(is_set)
    }

    fn failures_max(&mut self) -> Result<u32, InvalidArgument> {
        let is_quorum = self.given.get(QUEUE_TYPE).and_then(Value::as_text) == Some("quorum");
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

    fn max_length(&mut self) -> Result<Option<MaxLength>, InvalidArgument> {
        let rejects_new = match self.text("x-overflow")?.as_deref() {
            None | Some("drop-head") => false,
            Some("reject-publish") => true,
            Some(_) => return Err(invalid("x-overflow", "use drop-head or reject-publish")),
        };
        let records = self.number("x-max-length", 0..=i64::MAX as u64)?;
        Ok(records.map(|records| MaxLength { records, rejects_new }))
    }

    /// Reads the argument for [`QueueSettings::discards_unroutable`].
    fn dead_letter_strategy(&mut self) -> Result<(), InvalidArgument> {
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
    ) -> Result<Option<DeadLetterRoute>, InvalidArgument> {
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

impl From<InvalidArgument> for Error {
    fn from(InvalidArgument { name, remedy }: InvalidArgument) -> Self {
        Self::InvalidConfig { key: name, expected: format!("valid: {remedy}") }
    }
}

/// Returns the queue for the declaration in a request, whose arguments are text.
pub(crate) fn queue_of(given: &api::Declaration, is_upgraded: bool) -> Result<Group, Error> {
    if given.exclusive || given.auto_delete {
        return Err(Error::field("declaration", "neither exclusive nor auto-delete"));
    }
    let virtual_host = given.virtual_host.trim_start_matches('/');
    let is_reserved = |name: &str| name.starts_with(RESERVED_PREFIX);
    if given.name.is_empty() || is_reserved(&given.name) || is_reserved(&format!("{virtual_host}."))
    {
        return Err(Error::field("declaration", "given with names that do not begin with `amq.`"));
    }
    let mut arguments = Table::default();
    for (name, text) in BTreeMap::from_iter(&given.arguments) {
        arguments.set(name, value_of(name, text)?);
    }
    let declared = Declared {
        virtual_host,
        name: &given.name,
        is_durable: !given.transient,
        is_exclusive: false,
        is_auto_deleted: false,
        arguments: &arguments,
    };
    Ok(declared.to_queue(is_upgraded)?)
}

/// Describes the queue that a declaration would create.
pub fn preview(declaration: &api::Declaration) -> Result<api::Group, Error> {
    let queue = queue_of(declaration, true)?;
    let timeout = queue.settings().processing_timeout.unwrap_or(ProcessingTimeout::DEFAULT);
    let described = admin::shown_settings(&queue);
    Ok(api::Group { processing_timeout_ms: Some(timeout.ms), ..described })
}

/// Converts the text of an argument to the type that AMQP clients send.
fn value_of(name: &str, text: &str) -> Result<Value, InvalidArgument> {
    match (name, text) {
        _ if !HONORED.contains(&name) => {
            Err(invalid(name, "it has no effect in Quipu, so leave it out"))
        }
        (QUEUE_TYPE, "classic" | "quorum") | (EXCHANGE | ROUTING_KEY, _) => Ok(text.into()),
        (QUEUE_TYPE, _) => Err(invalid(name, "use classic or quorum")),
        (CONSUMER_TIMEOUT, _) if !text.parse::<i64>().is_ok_and(|ms| ms >= 0) => {
            Err(invalid(name, "use an integer of milliseconds, or 0 for no timeout"))
        }
        (_, "true" | "false") => Ok((text == "true").into()),
        _ => Ok(text.parse::<i64>().map_or_else(|_| text.into(), Value::from)),
    }
}

fn timeout_ms(arguments: &Table) -> Option<u64> {
    u64::try_from(arguments.get(CONSUMER_TIMEOUT)?.as_integer()?).ok()
}

/// Returns the delivery limit in `arguments` if it is negative, which stands for none.
pub fn negative_limit(arguments: &Table) -> Option<i64> {
    arguments.get(DELIVERY_LIMIT)?.as_integer().filter(|limit| limit.is_negative())
}

fn invalid(name: &str, remedy: &str) -> InvalidArgument {
    InvalidArgument { name: name.to_owned(), remedy: remedy.to_owned() }
}
