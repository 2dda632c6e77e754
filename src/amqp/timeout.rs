//! The processing timeout: the time for which a client may leave a message unacknowledged. No I/O.
//!
//! The node extends leases for its clients, so a consumer that hangs would keep its messages
//! forever. After the timeout, the node closes the channel, which returns them to their queues.

use std::time::Duration;

use quipu_engine::group::Group;

use super::codec::{Table, Value};
use super::exception::{Code, Exception};

/// The argument of a queue or of a consumer with the timeout, in milliseconds.
pub(super) const ARGUMENT: &str = quipu_api::group::arguments::CONSUMER_TIMEOUT;

/// Returns the timeout in these arguments, in milliseconds. 0 turns it off.
pub(super) fn given_ms(arguments: &Table) -> Option<u64> {
    arguments.get(ARGUMENT).and_then(parse_ms)
}

/// Returns the value of [`ARGUMENT`] in milliseconds, if it is valid.
pub(super) fn parse_ms(value: &Value) -> Option<u64> {
    u64::try_from(value.as_integer()?).ok()
}

/// Fails if a client has held a message of `queue` for too long. `consumer_ms` is the timeout that
/// its consumer has chosen, which takes precedence over that of the queue.
pub(super) fn check(
    queue: &Group,
    consumer_ms: Option<u64>,
    held_for: Duration,
    channel: u16,
) -> Result<(), Exception> {
    let timeout_ms = consumer_ms.unwrap_or_else(|| of_queue_ms(queue));
    if timeout_ms == 0 || held_for < Duration::from_millis(timeout_ms) {
        return Ok(());
    }
    // AMQP cuts the text after 255 bytes, so the name of the queue comes last.
    let remedy = if consumer_ms.is_some() {
        "of the consumer of"
    } else if queue.is_temporary() {
        "of the queue"
    } else {
        "or run: quipu queue alter --processing-timeout DURATION"
    };
    Err(Code::PreconditionFailed.because(format!(
        "delivery acknowledgement on channel {channel} timed out after {timeout_ms} ms; for longer \
         jobs, raise {ARGUMENT} {remedy} {}",
        queue.name
    )))
}

fn of_queue_ms(queue: &Group) -> u64 {
    let Some(timeout) = queue.settings().processing_timeout else { return 0 };
    let is_auto_deleted =
        queue.settings().declaration.as_ref().is_some_and(|it| it.is_auto_deleted);
    if is_auto_deleted && timeout.declared_ms.is_none() && queue.consumers().count() == 1 {
        // DURABILITY: the end of the last consumer would delete the messages instead of
        // redelivering them, and the application has not asked for a timeout.
        return 0;
    }
    timeout.ms
}
