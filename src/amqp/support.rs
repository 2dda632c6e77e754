//! Decides which fields and arguments of a method are honored, refused or ignored.
//!
//! What a client asks for is enforced or refused, and only [`HINTS`] are ignored. The lists cover
//! AMQP 0-9-1 and the extensions of RabbitMQ 4.4. Any other argument belongs to the application, so
//! the node accepts it as RabbitMQ does, but logs its name in case it is a typing error.
//!
//! The arguments of a binding need no list: they are the headers to match, whatever their names.

use quipu_api::exchange::message::{DELIVERY_TIME, Message};
use quipu_api::group::arguments::HONORED;
use quipu_protocol::types::TIME_MS_MIN;

use super::arguments::invalid;
use super::client::Client;
use super::codec::methods::{BasicRecover, BasicRecoverAsync};
use super::codec::{Method, Table, Value};
use super::exception::{Code, Exception};
use super::timeout;

const CONSUMER_ARGUMENTS: [&str; 2] = [timeout::ARGUMENT, "x-priority"];
const EXCHANGE_ARGUMENTS: [&str; 2] = ["alternate-exchange", "x-delayed-type"];

/// The arguments that only tune the storage, the placement or the failover of RabbitMQ.
///
/// The flag `no_local` of a consumer is ignored, too. RabbitMQ has never implemented it, and
/// EasyNetQ sets it although its applications consume their own messages.
const HINTS: [&str; 17] = [
    "x-cancel-on-ha-failover",
    "x-consumer-disconnected-timeout",
    "x-ha-policy",
    "x-initial-cluster-size",
    "x-max-in-memory-bytes",
    "x-max-in-memory-length",
    "x-member-placement-tag",
    "x-name-prefix",
    "x-queue-leader-locator",
    "x-queue-master-locator",
    "x-queue-mode",
    "x-queue-version",
    "x-quorum-initial-group-size",
    "x-quorum-target-group-size",
    "x-stream-filter-size-bytes",
    "x-stream-match-unfiltered",
    "x-stream-max-segment-size-bytes",
];

const NO_STREAMS: &str =
    "streams are not supported; read a topic with a Kafka client or a gRPC client";

/// The treatment of an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Support {
    /// The argument has its effect, turns a missing feature off, or is a hint.
    Accepted,
    /// The text names the alternative.
    Refused(&'static str),
    /// Like `Refused`, but version 0.1 accepts the argument: see [`Client::is_upgraded`].
    RefusedAfterUpgrade(&'static str),
    Unknown,
}

/// Fails if a method asks for something that the node would not do.
pub(super) fn check(client: &Client, method: &Method) -> Result<(), Exception> {
    let missing = |text: &str| Err(Code::NotImplemented.because(text));
    match method {
        Method::BasicPublish(publish) if publish.immediate => {
            missing("immediate=true; use an expiration of 0")
        }
        Method::BasicQos(qos) if qos.prefetch_size != 0 => {
            missing("prefetch_size!=0; use prefetch_count")
        }
        Method::BasicRecover(BasicRecover { requeue: false })
        | Method::BasicRecoverAsync(BasicRecoverAsync { requeue: false }) => {
            missing("requeue=false; use requeue=true")
        }
        Method::ChannelFlow(flow) if !flow.active => {
            missing("active=false; use basic.qos or basic.cancel")
        }
        Method::QueueDeclare(declare) if !declare.passive => {
            check_arguments(client, &declare.arguments, of_queue)
        }
        Method::ExchangeDeclare(declare) if !declare.passive => {
            check_arguments(client, &declare.arguments, |name, _| listed(name, &EXCHANGE_ARGUMENTS))
        }
        Method::BasicConsume(consume) => check_arguments(client, &consume.arguments, of_consumer),
        _ => Ok(()),
    }
}

/// Fails if a message asks for a delay that the node cannot read, and would thus deliver early.
/// `is_delayed` is true if the message passes a delayed exchange.
pub(super) fn check_delay(
    client: &Client,
    message: &Message,
    is_delayed: bool,
) -> Result<(), Exception> {
    let is_time =
        |time: &Value| time.as_integer().is_some_and(|ms| !(1..TIME_MS_MIN).contains(&ms));
    let text = if is_delayed && message.requested_delay_ms().is_none() {
        "x-delay must be a number of milliseconds"
    } else if message.header(DELIVERY_TIME).is_some_and(|time| !is_time(time)) {
        "x-opt-delivery-time must be an integer, in milliseconds since 1970"
    } else {
        return Ok(());
    };
    if !client.is_upgraded() {
        return Ok(());
    }
    Err(Code::PreconditionFailed.because(format!("invalid message: the header {text}")))
}

fn check_arguments(
    client: &Client,
    arguments: &Table,
    support_of: fn(&str, &Value) -> Support,
) -> Result<(), Exception> {
    for (name, value) in &arguments.0 {
        match support_of(name, value) {
            Support::Accepted => {}
            Support::Refused(remedy) => return Err(invalid(name, remedy)),
            Support::RefusedAfterUpgrade(remedy) if client.is_upgraded() => {
                return Err(invalid(name, remedy));
            }
            Support::RefusedAfterUpgrade(_) | Support::Unknown => {
                if let Some(count) = client.server.arguments_log.count() {
                    let address = client.peer.address;
                    tracing::warn!(%address, count, "ignoring the AMQP argument {name:?}");
                }
            }
        }
    }
    Ok(())
}

fn of_queue(name: &str, value: &Value) -> Support {
    match name {
        "x-queue-type" => match value.as_text() {
            Some("classic" | "quorum") => Support::Accepted,
            Some("stream") => Support::Refused(NO_STREAMS),
            _ => Support::Refused("use classic or quorum"),
        },
        "x-max-length-bytes" => Support::Refused("it is not supported; use x-max-length"),
        "x-max-age" => Support::RefusedAfterUpgrade("it is for streams; use x-message-ttl"),
        "x-stream-initial-offset" => Support::RefusedAfterUpgrade(NO_STREAMS),
        "x-acquired-limit" => {
            Support::RefusedAfterUpgrade("it is not supported; use x-delivery-limit")
        }
        "x-delayed-retry-type" if value.as_text() != Some("disabled") => {
            Support::RefusedAfterUpgrade(
                "it is not supported; for a backoff, create the queue with `quipu queue create`, \
                 or reject messages into a queue with x-message-ttl",
            )
        }
        "x-message-deduplication" if value.as_bool() != Some(false) => {
            Support::RefusedAfterUpgrade("it is not supported; make the consumer idempotent")
        }
        "x-delayed-retry-type"
        | "x-delayed-retry-min"
        | "x-delayed-retry-max"
        | "x-message-deduplication" => Support::Accepted,
        timeout::ARGUMENT => of_timeout(value),
        _ => listed(name, &HONORED),
    }
}

fn of_consumer(name: &str, value: &Value) -> Support {
    match name {
        "x-stream-offset" => Support::Refused(NO_STREAMS),
        "x-stream-filter" | "x-jms-selector" => Support::RefusedAfterUpgrade(
            "a consumer cannot select messages; use bindings, or `quipu queue create --filter`",
        ),
        timeout::ARGUMENT => of_timeout(value),
        _ => listed(name, &CONSUMER_ARGUMENTS),
    }
}

fn of_timeout(value: &Value) -> Support {
    match timeout::parse_ms(value) {
        Some(_) => Support::Accepted,
        None => Support::RefusedAfterUpgrade("use an integer of milliseconds, or 0 for no timeout"),
    }
}

fn listed(name: &str, honored: &[&str]) -> Support {
    if honored.contains(&name) || HINTS.contains(&name) {
        Support::Accepted
    } else {
        Support::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_names_every_honored_argument_and_every_hint() {
        let page = include_str!("../docs/clients/rabbitmq.md");
        for name in [&HONORED[..], &CONSUMER_ARGUMENTS, &EXCHANGE_ARGUMENTS, &HINTS].concat() {
            assert!(page.contains(&format!("`{name}`")), "{name}");
        }
    }
}
