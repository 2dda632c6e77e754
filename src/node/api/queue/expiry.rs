//! Decides which records of a queue are too old to deliver.
//!
//! A queue drops an expired record when the record is next in line. Without workers,
//! `control::expiry` does that.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use prost::Message as _;
use quipu_engine::cluster::Node;
use quipu_engine::group::Group;
use quipu_engine::partition::{
    AddRecords, Command, Handle, QueueRef, SETTLED_MAX, ScanStart, Settlement, Upcoming,
};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::proto::v1::LogRecord;

use super::upcoming::{self, Listing, Times};
use super::{open, settle};
use crate::api::commands::{execute, execute_one};
use crate::api::group::lag::oldest_ms;
use crate::api::group::partitions::GroupPartition;
use crate::api::lookup::PartitionRef;
use crate::api::{Context, Error, clock, counters};
use crate::peer::{CallSource, RequestContext};

/// The expiry of a queue's records at one moment.
pub(super) struct Expiry {
    node: Arc<Node>,
    ttl_ms: u64,
    /// Set at the first use, because most records cannot expire and need no clock. Holds `None` if
    /// the nodes do not agree on the time.
    limits: OnceLock<Option<Limits>>,
}

/// The latest times at which a record counts as expired, in milliseconds since 1970.
#[derive(Clone, Copy)]
struct Limits {
    append_time_ms: i64,
    expires_at_ms: i64,
}

impl Expiry {
    pub(super) fn of(context: &Context, queue: &Group) -> Self {
        Self { node: context.node().clone(), ttl_ms: queue.ttl_ms, limits: OnceLock::new() }
    }

    /// Returns true if a record has expired. `expires_at_ms` is the time in its header.
    pub(super) fn has_expired(&self, append_time_ms: i64, expires_at_ms: Option<i64>) -> bool {
        let has_ttl = self.ttl_ms > 0;
        if !has_ttl && expires_at_ms.is_none() {
            return false;
        }
        let Some(limits) = *self.limits.get_or_init(|| self.read_clock()) else {
            // The time is uncertain, so the record stays.
            return false;
        };
        if has_ttl && append_time_ms <= limits.append_time_ms {
            return true;
        }
        expires_at_ms.is_some_and(|at_ms| at_ms <= limits.expires_at_ms)
    }

    /// DURABILITY: one wrong clock must not empty a queue. Unless a majority of the nodes agrees on
    /// the time, no record expires.
    fn read_clock(&self) -> Option<Limits> {
        let time = clock::read(&self.node).ok()?;
        Some(Limits { append_time_ms: time.before(self.ttl_ms), expires_at_ms: time.now_ms })
    }
}

/// Drops some of the oldest records of a queue in a partition that this node leads, if they have
/// expired. Returns false if there was none.
pub(crate) async fn drop_oldest(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    handle: &Handle,
) -> Result<bool, Error> {
    let PartitionRef { topic_id, partition: number, log, .. } = partition.target;
    let start = queue.start_offset(topic_id.into(), number).unwrap_or(0);
    let queue_ref = QueueRef { group: queue.id, start };
    let first = handle.queue_counts(queue_ref).await?.first_pending.max(handle.log_start());
    let high_watermark = handle.status().high_watermark;
    if first >= high_watermark {
        return Ok(false);
    }
    let Some(stored_ms) = oldest_ms(context, handle, first).await? else {
        // The age of the oldest record is unknown.
        return Ok(false);
    };
    if !Expiry::of(context, queue).has_expired(stored_ms, None) {
        return Ok(false);
    }
    let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
    if drop_open(context, queue, partition, first, call).await? > 0 {
        return Ok(true);
    }
    let ScanStart { cursor, reset_id, .. } = handle.scan_start(queue_ref).await?;
    if queue.is_selective(&partition.topic) {
        // In a filtered queue, `control::scan` reads the new records and drops the expired ones.
        return Ok(false);
    }
    if cursor >= high_watermark {
        return Ok(false);
    }
    let unread = cursor..high_watermark;
    let upcoming =
        upcoming::read(context, queue, partition, Listing::UntilDue, unread, call).await?;
    // The command ends before the first delayed record, because only a lease can decide whether a
    // keyed queue may take that record yet.
    let end = upcoming.records.first().map_or(upcoming.end, |delayed| delayed.offset);
    if end <= cursor {
        return Ok(false);
    }
    let upcoming = Upcoming { end, records: Vec::new(), ..upcoming };
    let add = AddRecords {
        group: queue.id,
        start,
        upcoming,
        reset_id,
        generation: queue.first_generation(),
    };
    let added =
        execute_one(context, log, Command::AddRecords(add), call).await?.leased.unwrap_or_default();
    context.counters().count_missed(queue.id, added.skipped);
    counters::add(&context.counters().queue_expired, added.expired);
    Ok(true)
}

/// Returns the offsets of the expired records among some open records, which are sorted.
pub(super) async fn find_expired(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    records: &[OpenRecord],
    call: RequestContext,
) -> Result<BTreeSet<u64>, Error> {
    let expiry = Expiry::of(context, queue);
    let mut expired = BTreeSet::new();
    let mut read_end = 0;
    let end = records.last().map_or(0, |last| last.offset + 1);
    for record in records {
        if let Some(kept) = &record.record {
            let kept = LogRecord::decode(kept.clone())
                .map_err(|_| Error::Unexpected("a record is invalid"))?;
            if expiry.has_expired(record.append_time_ms, Times::of_record(&kept).expires_at_ms) {
                expired.insert(record.offset);
            }
        } else if record.offset >= read_end && !record.is_deleted {
            let listing = Listing::Matches(None);
            let read = upcoming::read(context, queue, partition, listing, record.offset..end, call)
                .await?;
            read_end = read.end;
            expired.extend(read.expired);
        }
    }
    Ok(expired)
}

/// Drops the expired records among the next open records of a queue, from an offset on. Returns
/// their number.
///
/// A keyed or filtered queue leases one record at a time. If each expired record of a backlog
/// needed a lease, the records behind the backlog would expire meanwhile.
pub(super) async fn drop_open(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    from_offset: u64,
    call: RequestContext,
) -> Result<u64, Error> {
    let log = partition.target.log;
    let request = ListOpenRequest {
        from_offset,
        count_max: open::COUNT_MAX,
        kind: OpenRecordKind::Unfinished.into(),
        ..Default::default()
    };
    let mut waiting = open::list(context, queue.id, log, request, call).await?;
    waiting.retain(|record| !record.is_leased && !record.is_deleted);
    let Some((first, last)) = waiting.first().zip(waiting.last()) else { return Ok(0) };
    let listing = Listing::matches_of(queue, &partition.topic)?;
    let read =
        upcoming::read(context, queue, partition, listing, first.offset..last.offset + 1, call)
            .await?;
    waiting.retain(|record| read.expired.binary_search(&record.offset).is_ok());
    // If a worker has got a record meanwhile, the number of its delivery differs, and the command
    // leaves it alone.
    let mut commands = Vec::new();
    for chunk in waiting.chunks(SETTLED_MAX) {
        let ids = chunk.iter().map(open::delivery_id);
        commands.push((log, settle::command(queue, ids, Settlement::DISCARD_EXPIRED, "")));
    }
    let mut dropped = 0;
    for applied in execute(context, commands, call).await {
        let expired = applied?.settled.unwrap_or_default().expired;
        counters::add(&context.counters().queue_expired, expired);
        dropped += expired;
    }
    Ok(dropped)
}
