//! Explains why a worker gets no records from a full queue.
//!
//! # Invariants
//! * Workers receive the reason with their empty response, and `quipu doctor` reports the full
//!   queue, so that delivery never stops unexplained.

use std::time::Duration;

use quipu_protocol::proto::internal::GroupOffset;
use quipu_protocol::proto::v1::ErrorDetail;
use tokio::time::timeout;

use super::receive::queue_named;
use crate::peer::RequestContext;
use crate::progress::lag;
use crate::progress::partitions::{self, GroupPartition};
use crate::{Context, Error};

/// Shortest wait of a worker after which the leaders are asked. Otherwise, frequent calls would
/// cost too much.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// Time that the leaders have to answer.
const ANSWER_TIME: Duration = Duration::from_millis(250);

/// Returns the reason why a wait ended without a record, if the queue is full.
///
/// This is no error of the call. A worker that stops, or calls again later, would miss records that
/// are due.
pub(super) async fn explain(
    context: &Context,
    queue: &str,
    wait: Duration,
    call: RequestContext,
) -> Option<ErrorDetail> {
    if wait < WAIT_MIN {
        return None;
    }
    let group = queue_named(context, queue).await.ok()?;
    let state = context.local_state().ok()?;
    let partitions = partitions::all(&state, &group);
    let starts = partitions::starts(&group, &partitions);
    let measured =
        timeout(ANSWER_TIME, lag::measure(context, group.id, starts, call)).await.ok()?;
    let n = measured.iter().position(|found| found.as_ref().is_ok_and(holds_back))?;
    let GroupPartition { topic, target } = &partitions[n];
    let full = Error::QueueFull {
        group: group.name.clone(),
        topic: topic.clone(),
        partition: target.partition,
    };
    Some(full.detail())
}

/// Returns true if a queue has new records that it does not deliver.
fn holds_back(queue: &GroupOffset) -> bool {
    queue.is_full && queue.high_watermark > queue.offset.max(queue.log_start_offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_without_new_records_holds_none_back() {
        let queue = |is_full, offset| {
            holds_back(&GroupOffset {
                is_full,
                offset,
                high_watermark: 9,
                ..GroupOffset::default()
            })
        };
        assert_eq!([queue(true, 8), queue(true, 9), queue(false, 8)], [true, false, false]);
    }
}
