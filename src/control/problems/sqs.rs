//! Finds SQS queues whose stored `MessageRetentionPeriod` is not in effect.

use quipu_api::queue::sqs::{RETENTION_KEY, requested_ttl_ms};
use quipu_engine::cluster::State;
use quipu_engine::group::Group;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::Finding;

/// Returns a note if a queue has a period, but no time to live. Version 0.1 left such queues, and
/// applying the period unasked would delete their old messages.
pub(super) fn check(state: &State, queue: &Group) -> Option<Finding> {
    if !queue.mode().is_queue() || queue.settings().ttl_ms > 0 {
        return None;
    }
    let seconds = requested_ttl_ms(state, queue) / 1_000;
    if seconds == 0 {
        return None;
    }
    let name = &queue.name;
    let what = format!(
        "its MessageRetentionPeriod of {seconds} seconds is not in effect, so messages do not \
         expire"
    );
    let remedy = advice!(
        "to delete older messages, set the period again with SetQueueAttributes or `quipu queue \
         alter {name} --ttl {seconds}s`; to keep them, run `quipu topic alter {name} --reset \
         {RETENTION_KEY}`",
        name,
        seconds,
        RETENTION_KEY
    );
    Some(Finding::note(&format!("group {name}"), what, remedy))
}
