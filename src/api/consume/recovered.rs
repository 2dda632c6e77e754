//! Notices that a consumer without a group has read records that a recovery has lost.
//!
//! New records get the offsets of the lost ones, so such a consumer would skip records. Each
//! position therefore has a leader epoch in which the position was valid. The client repeats that
//! leader epoch when it reconnects. A position with leader epoch 0 is not checked.

use quipu_engine::partition::FetchError;
use quipu_protocol::proto::v1::StoredBatch;

use super::multi_fetch::Position;
use crate::Error;
use crate::context::Context;
use crate::lookup::PartitionRef;
use crate::topic::recover::LEADER_EPOCHS_SKIPPED;

/// Checks that a position does not follow lost records.
///
/// # Errors
/// [`FetchError::OutOfRange`], with the end of the partition at the time of the recovery.
pub(super) fn check(
    context: &Context,
    target: &PartitionRef,
    position: Position,
) -> Result<(), Error> {
    if position.leader_epoch == 0 {
        return Ok(());
    }
    let requested = position.next_offset;
    match recovered_end(context, target, position.leader_epoch) {
        Some(end) if requested > end => {
            let log_start = position.log_start_offset.min(end);
            Err(FetchError::OutOfRange { requested, log_start, high_watermark: end }.into())
        }
        _ => Ok(()),
    }
}

/// Returns the offset from which a partition has continued, if the partition was recovered after
/// `leader_epoch`.
pub(super) fn recovered_end(
    context: &Context,
    target: &PartitionRef,
    leader_epoch: u64,
) -> Option<u64> {
    let state = context.node().state();
    state.topic(target.topic_id.into())?.recovered_end(target.partition, leader_epoch)
}

/// Returns the new leader epoch of a position that has passed [`check`], after a read that has
/// ended with the batch `last`.
pub(super) fn next_leader_epoch(
    context: &Context,
    target: &PartitionRef,
    leader_epoch: u64,
    last: Option<&StoredBatch>,
) -> u64 {
    let Some(first) = first_leader_epoch(context, target) else { return 0 };
    let leader_epoch = leader_epoch.max(last.map_or(0, |last| last.leader_epoch));
    if let Some(last) = last
        && recovered_end(context, target, leader_epoch).is_some_and(|end| last.base_offset >= end)
    {
        // The read began before the recovery, and has lost records. The next check must fail.
        return leader_epoch;
    }
    leader_epoch.max(first)
}

/// Returns true if the leader epoch of a leader suggests a recovery that this node does not know.
pub(super) fn is_unknown(context: &Context, target: &PartitionRef, leader_epoch: u64) -> bool {
    first_leader_epoch(context, target)
        .is_some_and(|first| leader_epoch >= first + LEADER_EPOCHS_SKIPPED)
}

/// Returns the first leader epoch since the creation or the last recovery of a partition. Returns
/// `None` for a mirror: its positions survive a recovery, also if the mirror is promoted later.
fn first_leader_epoch(context: &Context, target: &PartitionRef) -> Option<u64> {
    let state = context.node().state();
    let topic = state.topic(target.topic_id.into())?;
    if topic.origin().is_some() {
        return None;
    }
    let recovery = topic.partitions.get(target.partition as usize)?.recovery;
    Some(recovery.map_or(1, |recovery| recovery.leader_epoch + 1))
}
