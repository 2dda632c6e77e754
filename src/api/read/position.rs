//! Checks the position of a reader against the history of its topic.
//!
//! An application that stores a position also stores state that it built from the records before
//! it. If the topic no longer has that history, or lacks records after it, reading on would leave
//! the state wrong without an error. These checks run on the node, so that no client needs them.

use bytes::Bytes;
use quipu_engine::cluster::command::Topic;
use quipu_protocol::proto::v1::{
    ConsumeAssign, ConsumeGap, ErrorReason, PartitionOffset, Position,
};
use quipu_protocol::skips;
use quipu_protocol::types::now_ms;

use super::offsets::look_up;
use crate::context::lookup::PartitionRef;
use crate::convert::OffsetSpec;
use crate::peer::RequestContext;
use crate::{Context, Error};

const LOST: &str =
    "records that the reader has seen were lost in a recovery, a failover or a restore";

/// Fails if the reader has read only another key than `key`. `None` stands for all keys, or for
/// records without one.
pub(crate) fn check_key(
    field: &'static str,
    position: &Position,
    key: Option<&Bytes>,
) -> Result<(), Error> {
    match &position.key {
        Some(read) if Some(read) != key => {
            let read = read.escape_ascii();
            Err(Error::field(field, format!("used with the key `{read}`, the only one it covers")))
        }
        _ => Ok(()),
    }
}

/// Fails if the topic was recreated, or if the reader was told that it has seen lost records.
pub(crate) async fn check_history(
    context: &Context,
    topic: &str,
    position: &Position,
) -> Result<(), Error> {
    if position.includes_lost_records {
        return Err(Error::StalePosition(LOST.to_owned()));
    }
    match context.lookup(topic, &position.topic_id).await {
        Ok(_) => Ok(()),
        Err(error) if error.reason() == Some(ErrorReason::UnknownTopicId) => {
            Err(Error::StalePosition(format!(
                "it belongs to another topic, or {topic} was deleted after it was read"
            )))
        }
        Err(error) => Err(error),
    }
}

/// Examines the result of looking up the offsets of a position at the leaders of its partitions.
pub(crate) fn check_starts(
    topic: &str,
    position: &Position,
    starts: Result<Vec<PartitionOffset>, Error>,
) -> Result<Vec<PartitionOffset>, Error> {
    let starts = match starts {
        Err(error) if error.reason() == Some(ErrorReason::OffsetOutOfRange) => {
            return Err(Error::StalePosition(error.detail().message));
        }
        starts => starts?,
    };
    for start in &starts {
        // Only lost records had offsets inside a skip.
        let is_lost =
            skips::next(&start.skips, start.offset).is_some_and(|skip| skip.start < start.offset);
        if is_lost && position.offsets.contains_key(&start.partition) {
            return Err(Error::StalePosition(format!("{topic}/{}: {LOST}", start.partition)));
        }
    }
    Ok(starts)
}

/// Returns the time since which a reader of a compacted topic has collected its state: see
/// [`Position::reading_since_ms`]. `starts` are the offsets at which it continues.
///
/// # Errors
/// The reader must not miss a record, and compaction may have removed a tombstone that it needs.
pub(crate) fn reading_since_ms(
    topic: &Topic,
    request: &ConsumeAssign,
    starts: &[PartitionOffset],
) -> Result<u64, Error> {
    if topic.compaction().is_none() {
        return Ok(0);
    }
    let now_ms = now_ms().unsigned_abs();
    let has_read = |position: &&Position| position.offsets.values().any(|offset| *offset > 0);
    let Some(position) = request.position.as_ref().filter(has_read) else { return Ok(now_ms) };
    let is_behind = |start: &&PartitionOffset| {
        position
            .offsets
            .get(&start.partition)
            .is_some_and(|offset| (1..start.tombstones_deleted_before).contains(offset))
    };
    // No gap can tell a reader of a missing tombstone. So `allow_gaps` excuses only a reader that
    // does not say when it began.
    let is_checked = !request.allow_gaps || position.reading_since_ms > 0;
    match starts.iter().find(is_behind) {
        Some(start) if is_checked && !is_recent(topic, position.reading_since_ms) => {
            Err(missed_tombstones(topic, start))
        }
        _ => Ok(position.reading_since_ms),
    }
}

/// Fails if compaction may have removed a tombstone at `offset` or later, since a connected reader
/// began at `since_ms`. When it connected, the tombstones before `known_before` were gone already.
pub(crate) async fn check_tombstones(
    context: &Context,
    target: PartitionRef,
    offset: u64,
    (since_ms, known_before): (u64, u64),
    call: RequestContext,
) -> Result<(), Error> {
    let state = context.node().state();
    let Some(topic) = state.topic(target.topic()) else { return Ok(()) };
    if offset == 0 || is_recent(topic, since_ms) {
        return Ok(());
    }
    let found = look_up(context, &topic.name, vec![(OffsetSpec::Earliest, target)], call).await?;
    match found.first() {
        Some(found) if found.tombstones_deleted_before > offset.max(known_before) => {
            Err(missed_tombstones(topic, found))
        }
        _ => Ok(()),
    }
}

/// Returns true if a reader that began at `since_ms` has seen no record whose tombstone is removed:
/// a tombstone stays for `delete.retention.ms` after the last record of its key is gone.
fn is_recent(topic: &Topic, since_ms: u64) -> bool {
    let age_ms = now_ms().unsigned_abs().saturating_sub(since_ms);
    topic.compaction().is_none_or(|rules| age_ms < rules.delete_retention_ms)
}

fn missed_tombstones(topic: &Topic, at: &PartitionOffset) -> Error {
    Error::StalePosition(format!(
        "{}/{}: compaction may have removed the tombstones before offset {}, so the reader could \
         keep deleted keys; to allow longer breaks, raise delete.retention.ms",
        topic.name, at.partition, at.tombstones_deleted_before
    ))
}

/// Fails if a gap in a stream without a group breaks the history that the reader has seen.
pub(crate) fn check_gap(topic: &str, gap: &ConsumeGap) -> Result<(), Error> {
    let ConsumeGap { assignment_id: partition, from_offset, to_offset, .. } = gap;
    if gap.follows_lost_records {
        return Err(Error::StalePosition(format!("{topic}/{partition}: {LOST}")));
    }
    if !gap.is_skip {
        return Err(Error::StalePosition(format!(
            "{topic}/{partition}: the records from offset {from_offset} to {} were deleted before \
             they were read",
            to_offset - 1
        )));
    }
    Ok(())
}
