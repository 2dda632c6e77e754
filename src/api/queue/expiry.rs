//! Decides which records of a queue are too old to deliver.
//!
//! A queue drops an expired record when the record is next in line: when a worker leases it, or
//! when `tasks::upkeep` finds it. In a queue with a route for dead letters, the record becomes a
//! dead letter instead.
//!
//! # Invariants
//! * A redrive skips expired dead letters, because redelivering them would drop them.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use prost::Message as _;
use quipu_engine::cluster::Node;
use quipu_engine::group::{Group, Mode};
use quipu_engine::partition::{
    AddRecords, Command, Handle, QueueCounts, QueueRef, SETTLED_MAX, ScanStart, Settlement,
};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::proto::v1::LogRecord;

use super::times::Times;
use super::upcoming::{self, Listing};
use super::{open, settle};
use crate::clock::{self, ReliableTime};
use crate::commands::{execute, execute_one};
use crate::context::lookup::PartitionRef;
use crate::peer::{CallSource, RequestContext};
use crate::progress::lag;
use crate::progress::partitions::{self, GroupPartition};
use crate::progress::room::GRACE;
use crate::{Context, Error, counters};

/// The shortest life of a record that arrives while a consumer is ready for it. With slow disks or
/// an election, the cluster itself needs longer than [`GRACE`] to deliver the record.
const DELIVERY_MS: i64 = 3_000;

/// The expiry of a queue's records at one moment.
#[derive(Clone)]
pub(super) struct Expiry {
    node: Arc<Node>,
    ttl_ms: u64,
    /// The time since which the queue has a consumer. The records from then on get [`GRACE`].
    consumed_since_ms: Option<i64>,
    /// The time since which a consumer is ready. The records from then on get [`DELIVERY_MS`].
    ready_since_ms: Option<i64>,
    /// True if the time to live of a delayed record begins at its delivery time, as in RabbitMQ.
    begins_after_delay: bool,
    /// Set at the first use, because most records cannot expire and need no clock. Holds `None` if
    /// the nodes do not agree on the time.
    time: OnceLock<Option<ReliableTime>>,
}

/// The result of a search for expired records.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Dropped {
    /// True if the queue has changed, so that further records may have expired.
    pub(crate) has_changed: bool,
    /// The earliest time at which one of the other records expires, in milliseconds since 1970.
    pub(crate) next_ms: Option<i64>,
}

impl Expiry {
    pub(super) fn of(context: &Context, queue: &Group) -> Self {
        Self {
            node: context.node().clone(),
            ttl_ms: queue.settings().ttl_ms,
            consumed_since_ms: queue.consumers().map(|consumer| consumer.joined_ms).min(),
            ready_since_ms: None,
            begins_after_delay: queue.settings().declaration.is_some()
                || queue.settings().returns_first,
            time: OnceLock::new(),
        }
    }

    /// Returns the expiry for records that a consumer has had its chance to get.
    pub(super) fn without_grace(self) -> Self {
        Self { consumed_since_ms: None, ready_since_ms: None, ..self }
    }

    /// Returns the expiry for a consumer that has had room for records since this time.
    pub(super) fn ready_since(self, ready_since_ms: Option<i64>) -> Self {
        Self { ready_since_ms, ..self }
    }

    /// Returns the time until which a record can be on its way to a ready consumer.
    fn spared_until_ms(&self, append_time_ms: i64, times: Times) -> Option<i64> {
        let start_ms = self.start_ms(append_time_ms, times);
        if start_ms < self.ready_since_ms? {
            return None;
        }
        // A record can have expired long before it was stored.
        let from_ms = start_ms.min(times.expires_at_ms.unwrap_or(i64::MAX));
        Some(from_ms.saturating_add(DELIVERY_MS))
    }

    fn grace_ms(&self, append_time_ms: i64, times: Times) -> u64 {
        match self.consumed_since_ms {
            Some(since_ms) if since_ms <= self.start_ms(append_time_ms, times) => {
                GRACE.as_millis() as u64
            }
            _ => 0,
        }
    }

    pub(super) fn has_expired(&self, append_time_ms: i64, times: Times) -> bool {
        let has_ttl = self.ttl_ms > 0;
        if !has_ttl && times.expires_at_ms.is_none() {
            return false;
        }
        // DURABILITY: one wrong clock must not empty a queue. Unless a majority of the nodes agrees
        // on the time, no record expires.
        let Some(time) = self.time.get_or_init(|| clock::read(&self.node).ok()) else {
            // After an outage, ages are unknown until the cluster has recorded the time. A record's
            // own deadline needs only agreeing clocks. The margin covers both grace periods.
            let Some(at_ms) = times.expires_at_ms else { return false };
            let end_ms = at_ms.saturating_add(DELIVERY_MS);
            return clock::read_confirmed(&self.node).is_ok_and(|now_ms| end_ms <= now_ms);
        };
        if self.spared_until_ms(append_time_ms, times).is_some_and(|end_ms| time.now_ms < end_ms) {
            return false;
        }
        let grace_ms = self.grace_ms(append_time_ms, times);
        let age_max_ms = self.ttl_ms.saturating_add(grace_ms);
        if has_ttl && self.start_ms(append_time_ms, times) <= time.before(age_max_ms) {
            return true;
        }
        let now_ms = time.now_ms.saturating_sub_unsigned(grace_ms);
        times.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// Returns the earliest time at which [`Self::has_expired`] can return true.
    pub(super) fn expected_ms(&self, append_time_ms: i64, times: Times) -> Option<i64> {
        let by_age = self.start_ms(append_time_ms, times).saturating_add_unsigned(self.ttl_ms);
        let by_age = if self.ttl_ms > 0 { Some(by_age) } else { None };
        let at_ms = earlier(by_age, times.expires_at_ms)?
            .saturating_add_unsigned(self.grace_ms(append_time_ms, times));
        Some(at_ms).max(self.spared_until_ms(append_time_ms, times))
    }

    fn start_ms(&self, append_time_ms: i64, times: Times) -> i64 {
        match times.deliver_at_ms {
            Some(deliver_at_ms) if self.begins_after_delay => deliver_at_ms.max(append_time_ms),
            _ => append_time_ms,
        }
    }
}

/// Returns the earlier one of two times, of which each can be missing.
pub(crate) fn earlier<T: Ord>(first: Option<T>, second: Option<T>) -> Option<T> {
    first.into_iter().chain(second).min()
}

/// Drops some of the oldest records of a queue in a partition that this node leads, if they have
/// expired. `counts` are those of the queue in this partition.
pub(crate) async fn drop_oldest(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    handle: &Handle,
    counts: QueueCounts,
) -> Result<Dropped, Error> {
    let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
    let mut expiry = Expiry::of(context, queue);
    // Only the node of a consumer knows whether the consumer is ready.
    expiry.ready_since_ms = expiry.consumed_since_ms;
    let mut dropped = Dropped::default();
    if counts.blocked + counts.retrying > 0 {
        dropped = drop_open(context, queue, partition, counts.first_pending, &expiry, call).await?;
    }
    // In a filtered queue, `control::scan` reads the new records and drops the expired ones.
    if dropped.has_changed || queue.is_selective(&partition.topic) {
        return Ok(dropped);
    }
    let PartitionRef { partition: number, log, .. } = partition.target;
    let start = queue.start_offset(partition.target.topic(), number).unwrap_or(0);
    let ScanStart { cursor, reset_id, .. } =
        handle.scan_start(QueueRef { group: queue.id, start }).await?;
    let unread = cursor..handle.status().high_watermark;
    if unread.is_empty() {
        return Ok(dropped);
    }
    let (mut upcoming, next_ms) =
        upcoming::read_timed(context, queue, partition, Listing::UntilDue, unread, expiry, call)
            .await?;
    dropped.next_ms = earlier(dropped.next_ms, next_ms);
    // The listed records are delayed. A declared queue takes them, so that they neither count for
    // its length nor hide expired records. In a keyed queue, only a lease can decide whether the
    // queue may take such a record yet.
    if queue.settings().declaration.is_none() || queue.mode() == Mode::KeyedQueue {
        upcoming.end = upcoming.records.first().map_or(upcoming.end, |delayed| delayed.offset);
        upcoming.records.clear();
    }
    let needs_space = !upcoming.records.is_empty() || upcoming.keeps_expired;
    if upcoming.end <= cursor || (needs_space && counts.full_partitions > 0) {
        return Ok(dropped);
    }
    let generation = queue.first_generation();
    let add = AddRecords { group: queue.id, start, upcoming, reset_id, generation };
    let added =
        execute_one(context, log, Command::AddRecords(add), call).await?.leased.unwrap_or_default();
    context.counters().count_missed(queue.id, added.skipped);
    counters::add(&context.counters().queue_expired, added.expired);
    Ok(Dropped { has_changed: true, ..dropped })
}

/// Returns true if a queue has yet to publish dead letters to its exchange, or expired records that
/// are next in line. The deletion of the queue would lose them.
///
/// Expired records count only if they were stored by `stored_by_ms`. Otherwise, a queue that gets
/// records all the time would never be done.
pub async fn has_letters_to_publish(
    context: &Context,
    queue: &Group,
    stored_by_ms: i64,
    call: RequestContext,
) -> Result<bool, Error> {
    if queue.settings().dead_letter_route.is_none() {
        return Ok(false);
    }
    let partitions = partitions::all(&*context.local_state()?, queue);
    let found = lag::inspect(context, queue.id, partitions::starts(queue, &partitions), call).await;
    for (partition, found) in partitions.iter().zip(found) {
        let found = found?;
        if found.dead_letters > 0 {
            return Ok(true);
        }
        // Returned records are next in line, but a leased record does not expire.
        let has_returned = found.leased == 0 && found.blocked + found.retrying > 0;
        let first = if has_returned { found.first_unfinished } else { found.offset };
        let unread = first.max(found.log_start_offset)..found.high_watermark;
        if unread.is_empty() || found.oldest_unread_ms.is_some_and(|at_ms| at_ms > stored_by_ms) {
            continue;
        }
        let next =
            upcoming::read(context, queue, partition, Listing::Matches(None), unread, call).await?;
        // DURABILITY: a read without records proves nothing. The replica can be behind, or the
        // records have just become dead letters, and retention has deleted them from the log. After
        // a restart, the time can also be unknown.
        if next.count() == 0 || clock::read(context.node()).is_err() {
            return Ok(true);
        }
        let first_due = next.records.iter().find(|record| record.deliver_at_ms == 0);
        let first_due = first_due.map_or(next.end, |record| record.offset);
        if next.expired.iter().any(|offset| *offset < first_due) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the offsets of the expired records among some open records, which are sorted, and the
/// earliest time at which one of the others expires.
pub(super) async fn find_expired(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    records: &[OpenRecord],
    expiry: &Expiry,
    call: RequestContext,
) -> Result<(BTreeSet<u64>, Option<i64>), Error> {
    let mut expired = BTreeSet::new();
    let mut next_ms = None;
    let mut read_end = 0;
    let end = records.last().map_or(0, |last| last.offset + 1);
    for record in records {
        if let Some(kept) = &record.record {
            let kept = LogRecord::decode(kept.clone())
                .map_err(|_| Error::Unexpected("a record is invalid"))?;
            let times = Times::of_record(&kept);
            if expiry.has_expired(record.append_time_ms, times) {
                expired.insert(record.offset);
            } else {
                next_ms = earlier(next_ms, expiry.expected_ms(record.append_time_ms, times));
            }
        } else if record.offset >= read_end && !record.is_deleted {
            let listing = Listing::matches_of(queue, &partition.topic)?;
            let offsets = record.offset..end;
            let expiry = expiry.clone();
            let (read, read_next_ms) =
                upcoming::read_timed(context, queue, partition, listing, offsets, expiry, call)
                    .await?;
            read_end = read.end;
            expired.extend(read.expired);
            next_ms = earlier(next_ms, read_next_ms);
        }
    }
    Ok((expired, next_ms))
}

/// Drops the expired records among the next open records of a queue, from an offset on.
///
/// A worker may lease one record at a time. If each expired record of a backlog needed a lease, the
/// records behind the backlog would expire meanwhile.
pub(super) async fn drop_open(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    from_offset: u64,
    expiry: &Expiry,
    call: RequestContext,
) -> Result<Dropped, Error> {
    let log = partition.target.log;
    let list = async |kind: OpenRecordKind| {
        let count_max = open::COUNT_MAX;
        let request =
            ListOpenRequest { from_offset, count_max, kind: kind.into(), ..Default::default() };
        let mut records = open::list(context, queue.id, log, request, call).await?;
        records.retain(|record| !record.is_leased && !record.is_dead);
        Ok::<_, Error>(records)
    };
    let mut waiting = list(OpenRecordKind::Unfinished).await?;
    if waiting.iter().any(|record| record.is_deleted) {
        // The first records are no longer in the log. Only this list has their content.
        let kept = list(OpenRecordKind::Kept).await?;
        let kept_end = kept.last().map_or(0, |last| last.offset + 1);
        waiting.retain(|record| !record.is_deleted && record.offset >= kept_end);
        waiting.splice(..0, kept);
    }
    // One read covers the records that are next in line.
    let read_end = waiting.iter().find(|record| record.record.is_none());
    let read_end = read_end.map_or(u64::MAX, |first| first.offset + u64::from(open::COUNT_MAX));
    if !queue.is_selective(&partition.topic) {
        waiting.retain(|record| record.offset < read_end);
    }
    let (expired, next_ms) =
        find_expired(context, queue, partition, &waiting, expiry, call).await?;
    waiting.retain(|record| expired.contains(&record.offset));
    // If a worker has got a record meanwhile, the number of its delivery differs, and the command
    // leaves it alone.
    let mut commands = Vec::new();
    for chunk in waiting.chunks(SETTLED_MAX) {
        let ids = chunk.iter().map(open::delivery_id);
        commands.push((log, settle::command(queue, ids, Settlement::DISCARD_EXPIRED, "")));
    }
    let mut has_changed = false;
    for applied in execute(context, commands, call).await {
        let expired = applied?.settled.unwrap_or_default().expired;
        counters::add(&context.counters().queue_expired, expired);
        has_changed |= expired > 0;
    }
    Ok(Dropped { has_changed, next_ms })
}
