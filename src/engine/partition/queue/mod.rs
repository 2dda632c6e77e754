//! Queues: consumer groups that give each record to one worker.
//!
//! The committed offset of the group is the *cursor* of its queue. Below it are *open records*,
//! which are leased to a worker or wait for their next delivery.
//!
//! > Every record below the cursor is finished, unless it is open.
//!
//! An open record that has failed too often is a *dead letter*. It waits until an operator delivers
//! it again or finishes it.
//!
//! A command asks for records, and each replica chooses the same ones when it applies the command.
//! So no choice can be outdated, whatever happened since the command was proposed.
//!
//! Replicas do not read records when they apply a command. If the content of records decides when
//! they are delivered, the node that serves the worker has read them, and the command has the
//! result: [`Upcoming`]. That applies to records with a delivery time, to expired records, to
//! queues with a filter, and to *keyed queues*, which deliver the records of a key one after the
//! other.
//!
//! # Fairness
//! > One record or key never keeps other records waiting without a limit.
//!
//! A plain queue alternates between new records and records that come again. A keyed or filtered
//! queue delivers its open records in the order in which they have become due, and gets further
//! records as soon as no untried record is ready.
//!
//! A queue with [`command::LeaseRecords::returns_first`] gives up this fairness for the order of
//! its records: a record that a worker returns without a delay is the next one again.
//!
//! # Time
//! Two workers must not have a record at the same time, whatever the clocks of the nodes show. So
//! each command has the monotonic time of the leader that proposed it. The time of a queue advances
//! by the difference between two commands of the same leader. While the leader changes, it stands
//! still, so a lease can become longer but not shorter. Only delivery times depend on the clock of
//! the leader.
//!
//! A new leader continues at the time of the last command. In a quiet queue, each change of the
//! leader would therefore start a lease again. So while workers wait, the leader stores the time
//! with a command that changes nothing else: a *tick*.
//!
//! # Invariants
//! * The counts include records that have become due since the last command. Otherwise, nothing
//!   would trigger the start of the first worker.
//! * `retention=consumed` deletes an unfinished record from the log only if the queue keeps its
//!   content, so the record can still be delivered.
//! * A full queue stops delivering new records, because forgetting open ones would lose them.
//! * A lease continues after retention has deleted its record, because interrupted work could never
//!   be redelivered.
//! * A trim never drops a leased record, because its worker may still return it.

mod breaker;
pub(super) mod by_group;
pub(super) mod command;
mod lease;
mod open_records;
mod settle;
pub(super) mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use quipu_protocol::proto::internal::{self, ListOpenRequest, OpenRecordKind};
use quipu_protocol::proto::v1::OffsetRange;
use quipu_protocol::skips;

use self::breaker::Breaker;
use self::by_group::QueueSize;
use self::command::{Content, Leased, TrimQueue, UPCOMING_MAX, Upcoming, UpcomingRecord};
use self::open_records::{Block, OpenRecord, OpenRecords, RecordState};

/// Maximum number of open records of a queue. At the limit, the queue delivers no new records.
/// Tests reach a lower one faster.
pub const OPEN_RECORDS_MAX: usize = if cfg!(test) { 10_000 } else { 1_000_000 };
/// Number of failed deliveries that make a record a dead letter, unless the queue has another one.
/// With the delays, they take about 90 minutes.
pub const FAILURES_MAX: u32 = 20;
/// Maximum size of the records that a queue keeps in its state, in bytes.
pub const KEPT_BYTES_MAX: u64 = 2 << 20;
/// Number of open records that a command can change because time has passed or the log was deleted.
/// The next command changes the others.
const LATE_CHANGES_MAX: usize = 1_000;
/// Errors of the records that a queue with a route for dead letters has dropped: after their time
/// to live, and above the maximum length. RabbitMQ has the same words.
pub const EXPIRED: &str = "expired";
pub const TOO_LONG: &str = "maxlen";
/// Error of a record for which the filter of its queue has no result.
pub const UNDECIDED: &str = "the value is not JSON, or takes the filter too many steps";
/// Delay after the first failure of a record. It doubles with each further one.
const RETRY_MS_MIN: u64 = 1_000;
const RETRY_MS_MAX: u64 = 10 * 60 * 1_000;
/// Time between the last command and a tick. Within these limits, it is a fifth of the time until
/// the next record is due.
const TICK_MS_MIN: u64 = 1_000;
const TICK_MS_MAX: u64 = 60_000;

/// The number of records of a queue in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueCounts {
    /// Offset of the first record that is neither open nor finished.
    pub cursor: u64,
    /// Number of open records that wait for their first delivery.
    pub blocked: u64,
    pub leased: u64,
    /// Number of records that wait for another delivery.
    pub retrying: u64,
    /// Number of records that wait for their delivery time.
    pub delayed: u64,
    pub dead: u64,
    /// Offset of the first record that is not finished, no dead letter, and waits for no delivery
    /// time.
    pub first_pending: u64,
    /// Size of the records that the queue keeps in its state, in bytes.
    pub kept_bytes: u64,
    /// Size of the records that it can still keep.
    pub free_bytes: u64,
    /// 1 if the queue delivers no new records, because it has too many open ones.
    pub full_partitions: u64,
    pub is_breaker_open: bool,
}

impl QueueCounts {
    /// Returns the number of records that workers have to process now.
    pub fn lag(&self, log: Range<u64>, skips: &[OffsetRange]) -> u64 {
        let unread = skips::count(skips, self.cursor.max(log.start)..log.end);
        unread + self.blocked + self.leased + self.retrying
    }

    /// Returns an upper bound for the number of records that wait for a worker: offsets without
    /// records count, too.
    pub fn length(&self, log_end: u64) -> u64 {
        log_end.saturating_sub(self.cursor) + self.blocked + self.retrying
    }

    /// Returns the counts as if the cursor had passed so many further offsets.
    #[must_use]
    pub fn after(self, offsets: u64) -> Self {
        let cursor = self.cursor + offsets;
        let has_pending = self.first_pending < self.cursor;
        Self {
            cursor,
            first_pending: if has_pending { self.first_pending } else { cursor },
            ..self
        }
    }

    /// Returns the counter of an open record.
    fn of(&mut self, record: &OpenRecord) -> &mut u64 {
        match record.state() {
            RecordState::Delayed => &mut self.delayed,
            RecordState::Undelivered => &mut self.blocked,
            RecordState::Leased => &mut self.leased,
            RecordState::Retrying => &mut self.retrying,
            RecordState::DeadLetter | RecordState::LeasedDeadLetter => &mut self.dead,
        }
    }
}

/// The conditions for a command.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueContext {
    /// The size that the queue may have.
    pub(super) limit: QueueSize,
    pub(super) log_time_ms: i64,
    /// The first skipped offset after the cursor, or `u64::MAX`. One command opens no record from
    /// there on, unless it lists the record.
    pub(super) next_skip: u64,
}

/// The time of a leader. The default is that of the last command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LeaderTime {
    pub(super) epoch: u64,
    pub(super) monotonic_ms: u64,
    /// Milliseconds since 1970.
    pub(super) wall_ms: i64,
}

/// A queue in a checkpoint.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct QueueState {
    /// See [`Leased::epoch`].
    #[prost(uint64, tag = "1")]
    epoch: u64,
    /// The time of the queue.
    #[prost(uint64, tag = "2")]
    now_ms: u64,
    /// The leader of the last command.
    #[prost(uint64, tag = "3")]
    leader_epoch: u64,
    /// The time of that leader.
    #[prost(uint64, tag = "4")]
    leader_ms: u64,
    /// True if the last delivered record was not a new one. New and old ones take turns.
    #[prost(bool, tag = "5")]
    has_retried: bool,
    /// The open records before this offset have a content, or a worker had them when their log was
    /// deleted.
    #[prost(uint64, tag = "7")]
    log_start: u64,
    /// See [`OpenRecords::encode`]. Only in checkpoints, like the next field.
    #[prost(bytes = "bytes", tag = "6")]
    open: Bytes,
    #[prost(btree_map = "uint64, message", tag = "8")]
    contents: BTreeMap<u64, Content>,
    #[prost(message, optional, tag = "9")]
    breaker: Option<Breaker>,
}

/// The open records of a queue.
///
/// * At most [`OPEN_RECORDS_MAX`].
/// * `counts` has the number of open records in each state. Its offsets are 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Queue {
    state: QueueState,
    open: OpenRecords,
    /// The records that have a key, without dead letters. The first record of each key is leased,
    /// or is the next one to deliver. The other records of the key are behind that record.
    by_key: BTreeSet<KeyEntry>,
    /// The (call, offset) of each leased record.
    by_call: BTreeSet<(u64, u64)>,
    counts: QueueCounts,
    /// The number of records that wait only for a worker, and that were never delivered.
    untried: u64,
}

/// A record in [`Queue::by_key`]. The order of the fields is the sort order: within a key, a leased
/// record comes first, and the other records follow by offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KeyEntry {
    key: u32,
    /// False if a worker has the record.
    is_waiting: bool,
    offset: u64,
}

impl Queue {
    /// Creates an empty queue at this log time, which becomes its epoch. So the queue of a topic
    /// that was deleted and created again does not accept earlier deliveries.
    pub(super) fn new(log_time_ms: i64) -> Self {
        let epoch = log_time_ms.max(0).cast_unsigned();
        Self { state: QueueState { epoch, ..QueueState::default() }, ..Self::default() }
    }

    /// Returns the queue for a checkpoint.
    pub(super) fn state(&self) -> QueueState {
        let contents = self.open.contents().clone();
        QueueState { open: self.open.encode(), contents, ..self.state.clone() }
    }

    pub(super) fn size(&self) -> QueueSize {
        let text_bytes = self.open.error_bytes() + self.counts.kept_bytes;
        QueueSize { records: self.open.len(), text_bytes }
    }

    /// Restores the queue of a checkpoint.
    ///
    /// # Errors
    /// The reason why the queue is invalid.
    pub(super) fn from_state(mut state: QueueState) -> Result<Self, &'static str> {
        let encoded = std::mem::take(&mut state.open);
        let open = OpenRecords::decode(&encoded, std::mem::take(&mut state.contents));
        let open = open.ok_or("the open records of a queue are invalid")?;
        if open.len() > OPEN_RECORDS_MAX {
            return Err("a queue has too many open records");
        }
        let mut queue = Self { state, ..Self::default() };
        let mut keys = Vec::new();
        let mut calls = Vec::new();
        for (offset, record) in open.range(0, |_| true) {
            queue.count(&record);
            queue.untried += u64::from(record.is_untried());
            keys.extend(key_entry(offset, &record));
            if record.is_leased() {
                calls.push((record.call, offset));
            }
        }
        // Building a set at once takes less time and memory than inserting each entry.
        queue.by_key = keys.into_iter().collect();
        queue.by_call = calls.into_iter().collect();
        queue.open = open;
        Ok(queue)
    }

    /// Packs the open records. Must be called at the end of each command.
    pub(super) fn pack(&mut self) {
        self.open.pack();
    }

    /// Forgets all open records and their deliveries.
    pub(super) fn reset(&mut self, log_time_ms: i64) {
        let next = Self::new(log_time_ms);
        let epoch = next.state.epoch.max(self.state.epoch + 1);
        *self = Self { state: QueueState { epoch, ..next.state }, ..next };
    }

    /// Finishes all open records except the dead letters, and with `keeps_leases` the records that
    /// workers have. Workers can still finish or return the records that stay.
    pub(super) fn purge(&mut self, keeps_leases: bool) {
        let mut kept = Self { state: self.state.clone(), ..Self::default() };
        for (offset, record) in self.open.range(0, |block| block.has_failed || block.has_pending) {
            if record.is_dead || (keeps_leases && record.is_leased()) {
                kept.put(offset, record);
            }
        }
        *self = kept;
    }

    /// Stops the time until the next command, for a queue that another log has taken over.
    pub(super) fn leave_leader(&mut self) {
        self.state.leader_epoch = 0;
    }

    /// Begins a new epoch, so that the outcomes of earlier deliveries no longer count. Returns the
    /// former epoch.
    pub(super) fn raise_epoch(&mut self) -> u64 {
        self.state.epoch += 1;
        self.state.epoch - 1
    }

    /// Returns the time of the queue at this time of a leader. The monotonic times of two leaders
    /// cannot be compared, so no time passes until a new leader's first command.
    fn time_at(&self, leader: LeaderTime) -> u64 {
        let is_same = leader.epoch == self.state.leader_epoch;
        let passed = leader.monotonic_ms.saturating_sub(self.state.leader_ms);
        self.state.now_ms.saturating_add(if is_same { passed } else { 0 })
    }

    /// Advances the time to that of a command.
    pub(super) fn advance(&mut self, leader: LeaderTime) {
        self.state.now_ms = self.time_at(leader);
        let is_same = leader.epoch == self.state.leader_epoch;
        let last_ms = if is_same { self.state.leader_ms } else { 0 };
        self.state.leader_epoch = leader.epoch;
        self.state.leader_ms = leader.monotonic_ms.max(last_ms);
    }

    /// Returns the time until the next tick. Returns `None` if the queue needs no tick.
    pub(super) fn tick_wait_ms(&self, leader: LeaderTime) -> Option<u64> {
        let (due_ms, _) = self.open.first_due()?;
        let now_ms = self.time_at(leader);
        if due_ms <= now_ms {
            // The next lease stores the time.
            return None;
        }
        let stored_ms = self.state.now_ms;
        let interval_ms = ((due_ms - stored_ms) / 5).clamp(TICK_MS_MIN, TICK_MS_MAX);
        Some(interval_ms.saturating_sub(now_ms - stored_ms))
    }

    /// Makes records due whose delivery time has come.
    fn end_delays(&mut self, wall_ms: i64) {
        let now_ms = self.state.now_ms;
        for _ in 0..LATE_CHANGES_MAX {
            let Some((deliver_at_ms, offset)) = self.open.first_delayed() else { return };
            if deliver_at_ms > wall_ms {
                return;
            }
            self.change(offset, |record| {
                record.deliver_at_ms = 0;
                record.is_on_time = true;
                record.due_ms = now_ms;
            });
        }
    }

    /// Changes an open record, or adds one.
    fn change(&mut self, offset: u64, change: impl FnOnce(&mut OpenRecord)) {
        let mut record = self.take(offset).unwrap_or_default();
        change(&mut record);
        self.put(offset, record);
    }

    fn count(&mut self, record: &OpenRecord) {
        *self.counts.of(record) += 1;
        self.counts.kept_bytes += record.kept_bytes();
    }

    /// Adds an open record, and updates the counts and the indexes.
    fn put(&mut self, offset: u64, mut record: OpenRecord) {
        self.count(&record);
        if record.is_leased() {
            self.by_call.insert((record.call, offset));
        }
        if !record.is_pending() && !record.is_busy_letter(self.state.now_ms) {
            record.due_ms = 0;
        }
        record.is_behind = false;
        if let Some(entry) = key_entry(offset, &record) {
            let first = self.first_of_key(entry.key);
            self.by_key.insert(entry);
            match first {
                Some(first) if first < entry => record.is_behind = true,
                // The record takes the first place of its key.
                Some(first) => self.set_behind(first.offset, true),
                None => {}
            }
        }
        self.untried += u64::from(record.is_untried());
        self.open.insert(offset, record);
        let count = self.open.len();
        assert!(count <= OPEN_RECORDS_MAX, "{count} open records exceed {OPEN_RECORDS_MAX}");
    }

    /// Removes an open record, and updates the counts and the indexes. Unless the caller
    /// [puts](Self::put) the record back, it is finished.
    fn take(&mut self, offset: u64) -> Option<OpenRecord> {
        let record = self.open.remove(offset)?;
        *self.counts.of(&record) -= 1;
        self.counts.kept_bytes -= record.kept_bytes();
        self.untried -= u64::from(record.is_untried());
        self.by_call.remove(&(record.call, offset));
        if let Some(entry) = key_entry(offset, &record) {
            self.by_key.remove(&entry);
            // If the record had the first place of its key, the next record gets that place.
            if !record.is_behind
                && let Some(next) = self.first_of_key(entry.key)
            {
                self.set_behind(next.offset, false);
            }
        }
        Some(record)
    }

    /// Returns the record of a key that a worker has, or else the next one to deliver.
    fn first_of_key(&self, key: u32) -> Option<KeyEntry> {
        let lowest = KeyEntry { key, is_waiting: false, offset: 0 };
        let first = *self.by_key.range(lowest..).next()?;
        if first.key != key {
            return None;
        }
        Some(first)
    }

    fn set_behind(&mut self, offset: u64, is_behind: bool) {
        let mut record = self.open.remove(offset).expect("records with a key are open");
        self.untried -= u64::from(record.is_untried());
        record.is_behind = is_behind;
        self.untried += u64::from(record.is_untried());
        self.open.insert(offset, record);
    }

    /// Removes the records before the log start, which retention has deleted, unless a worker has
    /// them or the queue keeps them. Returns their number.
    pub(super) fn delete_before(&mut self, log_start: u64) -> u64 {
        if log_start <= self.state.log_start {
            return 0;
        }
        let now_ms = self.state.now_ms;
        let mut deleted = Vec::new();
        let mut checked_end = log_start;
        for (offset, record) in self.open.range(self.state.log_start, |_| true) {
            if offset >= log_start {
                break;
            }
            if record.content.is_some() {
                // The queue can deliver the record without the log.
                continue;
            }
            if record.is_leased() && record.due_ms > now_ms {
                // The worker can still finish the record. If it does not, the end of the lease
                // removes the record.
                continue;
            }
            deleted.push(offset);
            if deleted.len() == LATE_CHANGES_MAX {
                // The next command continues after this record.
                checked_end = offset + 1;
                break;
            }
        }
        self.state.log_start = checked_end;
        for offset in &deleted {
            self.take(*offset);
        }
        deleted.len() as u64
    }

    /// Returns true if [`Self::delete_before`] may remove records.
    pub(super) fn has_deletable(&self, log_start: u64) -> bool {
        if log_start <= self.state.log_start {
            return false;
        }
        let first = self.open.range(self.state.log_start, |_| true).next();
        first.is_some_and(|(offset, _)| offset < log_start)
    }

    /// Returns the offset of the first open record that is only in the log.
    pub(super) fn first_in_log(&self) -> Option<u64> {
        let mut open = self.open.range(self.state.log_start, |_| true);
        open.find(|(_, record)| record.content.is_none()).map(|(offset, _)| offset)
    }

    /// Returns the size of the contents that the queue can still keep.
    fn free_bytes(&self, limit: QueueSize) -> u64 {
        let of_partition = limit.text_bytes.saturating_sub(self.size().text_bytes);
        KEPT_BYTES_MAX.saturating_sub(self.counts.kept_bytes).min(of_partition)
    }

    /// Counts the records. `cursor` is the offset of the group.
    ///
    /// Only a lease command notices that a lease or a delay is over, and a queue without workers
    /// gets no such command. But workers may be started only when the counts show work. So the
    /// counts include these changes already, for a limited number of records.
    pub(super) fn counts(&self, cursor: u64, limit: QueueSize, leader: LeaderTime) -> QueueCounts {
        let now_ms = self.time_at(leader);
        let mut counts = self.counts;
        let mut open = self.open.range(0, |block| block.has_pending);
        let first = open.find(|(_, record)| record.is_pending());
        let mut first_pending = first.map_or(cursor, |(offset, _)| offset);
        for (offset, mut record) in self.open.near_due(now_ms, leader.wall_ms) {
            let is_on_time = (1..=leader.wall_ms).contains(&record.deliver_at_ms);
            let has_time_come = match record.state() {
                RecordState::Leased => record.due_ms <= now_ms || is_on_time,
                RecordState::Delayed => is_on_time,
                RecordState::Undelivered
                | RecordState::Retrying
                | RecordState::DeadLetter
                | RecordState::LeasedDeadLetter => false,
            };
            if has_time_come {
                first_pending = first_pending.min(offset);
                *counts.of(&record) -= 1;
                record.call = 0;
                record.deliver_at_ms = 0;
                *counts.of(&record) += 1;
            }
        }
        QueueCounts {
            cursor,
            first_pending,
            free_bytes: self.free_bytes(limit),
            full_partitions: self.is_full(limit).into(),
            is_breaker_open: self.is_breaker_open(),
            ..counts
        }
    }

    /// Returns open records by offset, as a request selects them.
    pub(super) fn list(
        &self,
        request: &ListOpenRequest,
        leader: LeaderTime,
    ) -> Vec<internal::OpenRecord> {
        let now_ms = self.time_at(leader);
        let from = match request.kind() {
            OpenRecordKind::InLog => request.from_offset.max(self.state.log_start),
            _ => request.from_offset,
        };
        let may_have_selected: fn(&Block) -> bool = match request.kind() {
            OpenRecordKind::Dead | OpenRecordKind::Leasable | OpenRecordKind::Failed => {
                |block| block.has_failed
            }
            OpenRecordKind::Kept => |block| block.has_kept,
            OpenRecordKind::InLog | OpenRecordKind::Unfinished => |_| true,
        };
        let records = self.open.range(from, may_have_selected);
        let selected = records.filter(|(_, record)| is_selected(record, request, now_ms));
        let listed = selected.map(|(offset, record)| {
            let content = match request.kind() {
                OpenRecordKind::Unfinished => None,
                _ => record.content.as_deref(),
            };
            internal::OpenRecord {
                epoch: self.state.epoch,
                offset,
                delivery: record.delivery,
                failures: record.failures,
                is_dead: record.is_dead,
                error: record.error().to_owned(),
                first_failed_ms: record.first_failed_ms,
                failed_ms: record.failed_ms,
                record: content.map(|content| content.record.clone()),
                append_time_ms: content.map_or(0, |content| content.append_time_ms),
                key: record.key,
                deliver_at_ms: record.deliver_at_ms,
                is_deleted: false,
                is_leased: record.is_leased() && record.due_ms > now_ms,
            }
        });
        listed.take(request.count_max as usize).collect()
    }

    /// Tells the circuit breaker that a worker has failed. Returns true if that counts as an
    /// attempt of the record.
    fn is_attempt(&mut self, offset: u64, record: &OpenRecord) -> bool {
        if record.is_dead {
            // The breaker ignores the failures of dead letters.
            return true;
        }
        match &mut self.state.breaker {
            Some(breaker) => breaker.on_failure(offset),
            None => true,
        }
    }

    fn tell_breaker(&mut self, event: impl FnOnce(&mut Breaker)) {
        if let Some(breaker) = &mut self.state.breaker {
            event(breaker);
        }
    }

    pub(super) fn is_breaker_open(&self) -> bool {
        self.state.breaker.as_ref().is_some_and(Breaker::is_open)
    }

    /// Returns the time until the circuit breaker allows a delivery.
    pub(super) fn probe_wait_ms(&self, leader: LeaderTime) -> u64 {
        let Some(breaker) = &self.state.breaker else { return 0 };
        if leader.epoch != self.state.leader_epoch {
            // The time of the queue stands still until the first command of the new leader. If
            // workers waited now, that command would never come.
            return 0;
        }
        breaker.wait_ms(self.time_at(leader))
    }

    /// Returns true if retention has deleted a record while a worker had it.
    fn is_deleted(&self, offset: u64, record: &OpenRecord) -> bool {
        offset < self.state.log_start && record.content.is_none()
    }

    /// Adds the next records to the open ones. Returns the offset after them.
    pub(super) fn add(
        &mut self,
        upcoming: &Upcoming,
        new: &Range<u64>,
        QueueContext { limit, log_time_ms, .. }: QueueContext,
    ) -> u64 {
        let mut cursor = new.start;
        if upcoming.start > cursor {
            // The command does not describe the records at the cursor, which would be skipped.
            return cursor;
        }
        let end = upcoming.end.min(new.end);
        let expired: &[u64] = if upcoming.keeps_expired { &upcoming.expired } else { &[] };
        let has_letters =
            expired.len() + upcoming.unreadable.len() + upcoming.dead_letters.len() > 0;
        if has_letters && self.open.len() + upcoming.count() > limit.records {
            // DURABILITY: the cursor must not pass a dead letter that has no space.
            return cursor;
        }
        for (offsets, error) in [(expired, EXPIRED), (&upcoming.unreadable, UNDECIDED)] {
            for &offset in offsets.iter().filter(|offset| (cursor..end).contains(offset)) {
                self.put(offset, OpenRecord::default().into_dead_letter(error, log_time_ms));
            }
        }
        for letter in upcoming.dead_letters.iter().filter(|it| (cursor..end).contains(&it.offset)) {
            let has_space = self.size().text_bytes < limit.text_bytes;
            let error = if has_space { &letter.error } else { "" };
            self.put(letter.offset, OpenRecord::default().into_dead_letter(error, log_time_ms));
        }
        // New records are the next probes: those that opened the breaker may all be bad.
        let is_urgent = self.state.breaker.as_ref().is_some_and(Breaker::is_open);
        let due_ms = if is_urgent { 0 } else { self.state.now_ms };
        for record in &upcoming.records {
            let UpcomingRecord { offset, deliver_at_ms, key } = *record;
            if !(cursor..end).contains(&offset) {
                continue;
            }
            if self.open.len() >= limit.records {
                return cursor;
            }
            let deliver_at_ms = deliver_at_ms.max(0);
            let record = OpenRecord {
                due_ms,
                deliver_at_ms,
                is_on_time: deliver_at_ms == 0,
                key,
                ..OpenRecord::default()
            };
            self.put(offset, record);
            cursor = offset + 1;
        }
        cursor.max(end)
    }

    /// Drops the oldest waiting records above the maximum length. `new` are the records between the
    /// cursor and the log end.
    pub(super) fn trim(
        &mut self,
        command: &TrimQueue,
        new: Range<u64>,
        QueueContext { limit, log_time_ms, next_skip }: QueueContext,
    ) -> Leased {
        if !(command.cursor..=command.end).contains(&new.start) {
            // DURABILITY: the length would include offsets that the sender has not checked.
            return Leased { cursor: new.start, ..Leased::default() };
        }
        let counts = QueueCounts { cursor: new.start, ..self.counts };
        let excess = counts.length(new.end.min(command.end)).saturating_sub(command.length_max);
        let open_excess = excess.min(counts.blocked + counts.retrying);
        let mut oldest = Vec::new();
        for (offset, record) in self.open.range(0, |block| block.has_pending) {
            if oldest.len() == LATE_CHANGES_MAX.min(open_excess as usize) {
                break;
            }
            if matches!(record.state(), RecordState::Undelivered | RecordState::Retrying) {
                oldest.push(offset);
            }
        }
        for &offset in &oldest {
            let record = self.take(offset).expect("the record was just found");
            if command.keeps_dropped {
                self.put(offset, record.into_dead_letter(TOO_LONG, log_time_ms));
            }
        }
        // New records are younger than all open records, so they wait for the next command while
        // open records are left to drop.
        let mut passed = if oldest.len() as u64 == open_excess { excess - open_excess } else { 0 };
        passed = passed.min(next_skip - new.start);
        if command.keeps_dropped {
            let free = limit.records.saturating_sub(self.open.len());
            passed = passed.min(free.min(LATE_CHANGES_MAX) as u64);
            for offset in new.start..new.start + passed {
                self.put(offset, OpenRecord::default().into_dead_letter(TOO_LONG, log_time_ms));
            }
        }
        let cursor = new.start + passed;
        assert!(passed == 0 || cursor <= new.end, "a trim to {cursor} passes the end of {new:?}");
        let count = u32::try_from(oldest.len() as u64 + passed).unwrap_or(u32::MAX);
        Leased { cursor, count, ..Leased::default() }
    }

    /// Returns true if a filtered queue needs no further records now. So a queue without workers
    /// does not fill the state of its partition.
    pub(super) fn has_enough(&self, limit: QueueSize) -> bool {
        self.is_full(limit) || (self.untried > 0 && self.counts.blocked >= UPCOMING_MAX as u64)
    }

    /// Returns true near the limit. Exactly at the limit, each finished record would wake all
    /// workers.
    pub(super) fn is_full(&self, limit: QueueSize) -> bool {
        self.open.len() + UPCOMING_MAX > limit.records
    }

    /// Returns true if a call has leased records that are not finished.
    pub(super) fn has_leased(&self, call: u64) -> bool {
        self.leased_by(call).next().is_some()
    }

    /// Returns the offsets of the open records that a call has leased.
    fn leased_by(&self, call: u64) -> impl Iterator<Item = u64> {
        self.by_call.range((call, 0)..=(call, u64::MAX)).map(|(_, offset)| *offset)
    }

    /// Estimates how many records workers can lease now, if they can lease any. `new` are the
    /// records between the cursor and the log end.
    pub(super) fn ready_count(&self, new: Range<u64>, leader: LeaderTime) -> u64 {
        if self.is_breaker_open() {
            return 1;
        }
        let open = self.untried.max(self.open.due_count_min(self.time_at(leader)));
        open + new.end.saturating_sub(new.start)
    }

    /// Returns the time until there is a record to deliver, unless new ones arrive earlier. Returns
    /// `None` if none waits. `new` are the records between the cursor and the log end.
    pub(super) fn wait_ms(
        &self,
        new: Range<u64>,
        leader: LeaderTime,
        limit: QueueSize,
    ) -> Option<u64> {
        // The time stands still until the first command of a leader.
        let is_stopped = leader.epoch != self.state.leader_epoch;
        let now_ms = self.time_at(leader);
        let probe_ms = self.probe_wait_ms(leader);
        if !new.is_empty() && !self.is_full(limit) {
            return Some(probe_ms);
        }
        let due = match self.open.first_due() {
            Some(_) if is_stopped => Some(0),
            Some((due_ms, _)) => Some(due_ms.saturating_sub(now_ms)),
            None => None,
        };
        let delayed = self.open.first_delayed().map(|(deliver_at_ms, _)| {
            deliver_at_ms.saturating_sub(leader.wall_ms).max(0).cast_unsigned()
        });
        let wait_ms = due.into_iter().chain(delayed).min()?;
        Some(wait_ms.max(probe_ms))
    }
}

/// Returns the entry of a record in [`Queue::by_key`].
fn key_entry(offset: u64, record: &OpenRecord) -> Option<KeyEntry> {
    if record.is_dead {
        // A dead letter does not hold up the later records of its key.
        return None;
    }
    Some(KeyEntry { key: record.key?, is_waiting: !record.is_leased(), offset })
}

/// Returns true if a request asks for this record.
fn is_selected(record: &OpenRecord, request: &ListOpenRequest, now_ms: u64) -> bool {
    let is_of_kind = match request.kind() {
        OpenRecordKind::Leasable => record.is_dead && !record.is_busy_letter(now_ms),
        OpenRecordKind::Dead => record.is_dead,
        OpenRecordKind::Failed => match record.state() {
            RecordState::DeadLetter | RecordState::LeasedDeadLetter => true,
            RecordState::Leased => false,
            // That includes postponed records with a reason, and the probes of an open breaker.
            RecordState::Delayed | RecordState::Undelivered | RecordState::Retrying => {
                record.has_ever_failed()
            }
        },
        OpenRecordKind::Kept => record.content.is_some(),
        OpenRecordKind::InLog => record.content.is_none(),
        OpenRecordKind::Unfinished => !record.is_dead,
    };
    if !is_of_kind || !record.error().contains(&request.error) {
        return false;
    }
    request.failed_until_ms.is_none_or(|until_ms| record.failed_ms <= until_ms)
}

/// Returns the delay after a number of failures. It is up to 20 % shorter, depending on the record,
/// so that records that failed together are not all delivered again at the same time.
fn retry_delay_ms(offset: u64, failures: u32) -> u64 {
    let doublings = failures.saturating_sub(1).min(20);
    let delay_ms = (RETRY_MS_MIN << doublings).min(RETRY_MS_MAX);
    let percent = offset.wrapping_add(failures.into()).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    delay_ms - delay_ms * (percent % 21) / 100
}
