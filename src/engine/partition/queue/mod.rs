//! Queues: consumer groups that give each record to one worker.
//!
//! The committed offset of the group is the *cursor* of its queue. Below it are *open records*, which
//! are leased to a worker or wait for their next delivery.
//!
//! > Every record below the cursor is finished, unless it is open.
//!
//! An open record that has failed too often is a *dead letter*. It waits until an operator delivers it
//! again or finishes it.
//!
//! A command asks for records, and each replica chooses the same ones when it applies the command. So no
//! choice can be outdated, whatever happened since the command was proposed.
//!
//! Replicas do not read records when they apply a command. If the content of records decides when they are
//! delivered, the node that serves the worker has read them, and the command has the result: [`Upcoming`].
//! That applies to records with a delivery time, to expired records, to queues with a filter, and to *keyed
//! queues*, which deliver the records of a key one after the other.
//!
//! # Fairness
//! > One record or key never keeps other records waiting without a limit.
//!
//! A plain queue alternates between new records and records that come again. A keyed or filtered queue delivers its open
//! records in the order in which they have become due, and gets further records as soon as no untried record is ready.
//!
//! # Time
//! Two workers must not have a record at the same time, whatever the clocks of the nodes show. So each
//! command has the monotonic time of the leader that proposed it. The time of a queue advances by the
//! difference between two commands of the same leader. While the leader changes, it stands still, so a
//! lease can become longer but not shorter. Only delivery times depend on the clock of the leader.

mod breaker;
pub(super) mod by_group;
pub(super) mod command;
mod open_records;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use quipu_protocol::proto::internal::{self, ListOpenRequest, OpenRecordKind};

use self::breaker::Breaker;
use self::by_group::QueueSize;
use self::command::{
    Content, DeliveryId, LeaseRecords, Leased, Return, SettleRecords, Settled, Settlement,
    UPCOMING_MAX, Upcoming, UpcomingRecord,
};
use self::open_records::{OpenRecord, OpenRecords, RecordState};

/// Maximum number of open records of a queue. At the limit, the queue delivers no new records. Tests reach a lower one
/// faster.
pub const OPEN_RECORDS_MAX: usize = if cfg!(test) { 10_000 } else { 1_000_000 };
/// Number of failed deliveries that make a record a dead letter, unless the queue has another one. With the
/// delays, they take about 90 minutes.
pub const FAILURES_MAX: u32 = 20;
/// Maximum size of the records that a queue keeps in its state, in bytes.
pub const KEPT_BYTES_MAX: u64 = 2 << 20;
/// Number of open records that a command can change because time has passed or the log was deleted. The next
/// command changes the others.
const LATE_CHANGES_MAX: usize = 1_000;
/// Error of a delivery whose lease ended.
const NO_ANSWER: &str = "the worker did not answer";
/// Delay after the first failure of a record. It doubles with each further one.
const RETRY_MS_MIN: u64 = 1_000;
const RETRY_MS_MAX: u64 = 10 * 60 * 1_000;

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
    /// Offset of the first record that is not finished, no dead letter, and waits for no delivery time.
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
    pub fn lag(&self, log_end: u64, log_start: u64) -> u64 {
        let unread = log_end.saturating_sub(self.cursor.max(log_start));
        unread + self.blocked + self.leased + self.retrying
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
    /// The open records before this offset have a content, or a worker had them when their log was deleted.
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
    /// The key, true unless the record is leased, and the offset. Without dead letters. So the first record
    /// of each key is the next one to deliver, or a worker has it. The others are behind it.
    by_key: BTreeSet<(u32, bool, u64)>,
    /// The leased records by call.
    by_call: BTreeSet<(u64, u64)>,
    counts: QueueCounts,
    /// The number of records that wait only for a worker, and that were never delivered.
    untried: u64,
}

impl Queue {
    /// Creates an empty queue at this log time, which becomes its epoch. So the queue of a topic that was
    /// deleted and created again does not accept earlier deliveries.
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
            calls.extend(record.is_leased().then_some((record.call, offset)));
        }
        // Many entries take less time and memory together than one by one.
        queue.by_key = keys.into_iter().collect();
        queue.by_call = calls.into_iter().collect();
        queue.open = open;
        Ok(queue)
    }

    /// Ends a command.
    pub(super) fn pack(&mut self) {
        self.open.pack();
    }

    /// Forgets all open records and their deliveries.
    pub(super) fn reset(&mut self, log_time_ms: i64) {
        let next = Self::new(log_time_ms);
        let epoch = next.state.epoch.max(self.state.epoch + 1);
        *self = Self { state: QueueState { epoch, ..next.state }, ..next };
    }

    /// Finishes all open records except the dead letters. Workers that have dead letters can still finish them.
    pub(super) fn keep_only_dead(&mut self) {
        let mut kept = Self { state: self.state.clone(), ..Self::default() };
        for (offset, record) in self.open.range(0, |block| block.has_failed) {
            if record.is_dead {
                kept.put(offset, record);
            }
        }
        *self = kept;
    }

    /// Stops the time until the next command, for a queue that has moved to another log.
    pub(super) fn leave_leader(&mut self) {
        self.state.leader_epoch = 0;
    }

    /// Begins a new epoch, so that the outcomes of earlier deliveries no longer count. Returns the former epoch.
    pub(super) fn raise_epoch(&mut self) -> u64 {
        self.state.epoch += 1;
        self.state.epoch - 1
    }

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

    /// Makes records due whose delivery time has come.
    fn end_delays(&mut self, wall_ms: i64) {
        let now_ms = self.state.now_ms;
        for _ in 0..LATE_CHANGES_MAX {
            let first = self.open.first_delayed();
            let Some((_, offset)) = first.filter(|(at_ms, _)| *at_ms <= wall_ms) else { return };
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
            let before = self.next(entry.0);
            record.is_behind = before.is_some_and(|before| before < entry);
            self.by_key.insert(entry);
            if let Some((.., next)) = before.filter(|_| !record.is_behind) {
                self.set_behind(next, true);
            }
        }
        self.untried += u64::from(record.is_untried());
        self.open.insert(offset, record);
        let count = self.open.len();
        assert!(count <= OPEN_RECORDS_MAX, "{count} open records exceed {OPEN_RECORDS_MAX}");
    }

    fn take(&mut self, offset: u64) -> Option<OpenRecord> {
        let record = self.open.remove(offset)?;
        *self.counts.of(&record) -= 1;
        self.counts.kept_bytes -= record.kept_bytes();
        self.untried -= u64::from(record.is_untried());
        self.by_call.remove(&(record.call, offset));
        if let Some(entry) = key_entry(offset, &record) {
            self.by_key.remove(&entry);
            if let Some((.., next)) = self.next(entry.0).filter(|_| !record.is_behind) {
                self.set_behind(next, false);
            }
        }
        Some(record)
    }

    /// Returns the next record of a key.
    fn next(&self, key: u32) -> Option<(u32, bool, u64)> {
        let next = self.by_key.range((key, false, 0)..).next();
        next.filter(|(first, ..)| *first == key).copied()
    }

    fn set_behind(&mut self, offset: u64, is_behind: bool) {
        let mut record = self.open.remove(offset).expect("records with a key are open");
        self.untried -= u64::from(record.is_untried());
        record.is_behind = is_behind;
        self.untried += u64::from(record.is_untried());
        self.open.insert(offset, record);
    }

    /// Removes the records before the log start, which retention has deleted, unless a worker has them or the queue
    /// keeps them. Returns their number.
    pub(super) fn delete_before(&mut self, log_start: u64) -> u64 {
        if log_start <= self.state.log_start {
            return 0;
        }
        let now_ms = self.state.now_ms;
        let is_deleted = |record: &OpenRecord| {
            record.content.is_none() && !(record.is_leased() && record.due_ms > now_ms)
        };
        let open = self.open.range(self.state.log_start, |_| true);
        let deleted: Vec<u64> = open
            .take_while(|(offset, _)| *offset < log_start)
            .filter(|(_, record)| is_deleted(record))
            .map(|(offset, _)| offset)
            .take(LATE_CHANGES_MAX)
            .collect();
        let is_complete = deleted.len() < LATE_CHANGES_MAX;
        let next = deleted.last().map_or(log_start, |last| last + 1);
        self.state.log_start = if is_complete { log_start } else { next };
        deleted.iter().for_each(|offset| drop(self.take(*offset)));
        deleted.len() as u64
    }

    /// Returns true if [`Self::delete_before`] may remove records.
    pub(super) fn has_deletable(&self, log_start: u64) -> bool {
        let first = || self.open.range(self.state.log_start, |_| true).next();
        log_start > self.state.log_start && first().is_some_and(|(first, _)| first < log_start)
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
    /// The next lease changes the records whose time has come. If there are no workers, it is the count that starts one.
    /// So it includes such changes, up to a number.
    pub(super) fn counts(&self, cursor: u64, limit: QueueSize, leader: LeaderTime) -> QueueCounts {
        let now_ms = self.time_at(leader);
        let mut counts = self.counts;
        for mut record in self.open.near_due(now_ms, leader.wall_ms) {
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
                *counts.of(&record) -= 1;
                record.call = 0;
                record.deliver_at_ms = 0;
                *counts.of(&record) += 1;
            }
        }
        let mut open = self.open.range(0, |block| block.has_pending);
        let first = open.find(|(_, record)| record.is_pending()).map(|(offset, _)| offset);
        QueueCounts {
            cursor,
            first_pending: first.unwrap_or(cursor),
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
        let is_selected = |record: &OpenRecord| match request.kind() {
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
        let from = match request.kind() {
            OpenRecordKind::InLog => request.from_offset.max(self.state.log_start),
            _ => request.from_offset,
        };
        let selected = self.open.range(
            from,
            match request.kind() {
                OpenRecordKind::Dead | OpenRecordKind::Leasable | OpenRecordKind::Failed => {
                    |block| block.has_failed
                }
                OpenRecordKind::Kept => |block| block.has_kept,
                OpenRecordKind::InLog | OpenRecordKind::Unfinished => |_| true,
            },
        );
        let selected = selected
            .filter(|(_, record)| is_selected(record) && record.error().contains(&request.error))
            .filter(|(_, record)| {
                request.failed_until_ms.is_none_or(|until_ms| record.failed_ms <= until_ms)
            });
        let has_content = request.kind() != OpenRecordKind::Unfinished;
        let listed = selected.map(|(offset, record)| {
            let content = record.content.as_deref().filter(|_| has_content);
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

    /// Returns the first record that is due for another delivery. Leases that have ended are failures, which
    /// can make records dead letters.
    fn first_due(&mut self, failures_max: u32, context: QueueContext) -> Option<u64> {
        let has_space = self.size().text_bytes < context.limit.text_bytes;
        let error = if has_space { NO_ANSWER } else { "" };
        for _ in 0..LATE_CHANGES_MAX {
            let (due_ms, offset) = self.open.first_due()?;
            if due_ms > self.state.now_ms {
                return None;
            }
            if !self.open.get(offset)?.is_leased() {
                return Some(offset);
            }
            let mut record = self.take(offset)?;
            if self.is_deleted(offset, &record) {
                continue;
            }
            let is_shortened = record.is_shortened;
            record.end_lease();
            record.note_error(error, context.log_time_ms);
            if self.is_attempt(offset, &record) {
                record.fail(failures_max);
            }
            if record.failures > 1 && !is_shortened && !record.is_dead {
                // Another worker replaces one that has crashed at once. But if none answers, the record must not become
                // a dead letter within minutes.
                record.due_ms += retry_delay_ms(offset, record.failures - 1);
            }
            self.put(offset, record);
        }
        None
    }

    /// Tells the circuit breaker that a worker has failed. Returns true if that counts as an attempt of the record.
    fn is_attempt(&mut self, offset: u64, record: &OpenRecord) -> bool {
        let breaker = self.state.breaker.as_mut().filter(|_| !record.is_dead);
        breaker.is_none_or(|breaker| breaker.on_failure(offset, record.failures))
    }

    fn tell_breaker(&mut self, event: impl FnOnce(&mut Breaker)) {
        self.state.breaker.as_mut().map(event);
    }

    fn is_breaker_open(&self) -> bool {
        self.state.breaker.as_ref().is_some_and(Breaker::is_open)
    }

    /// Returns the time until the circuit breaker allows a delivery. A new leader first needs a command, which starts
    /// the time again.
    pub(super) fn probe_wait_ms(&self, leader: LeaderTime) -> u64 {
        let breaker =
            self.state.breaker.as_ref().filter(|_| leader.epoch == self.state.leader_epoch);
        breaker.map_or(0, |breaker| breaker.wait_ms(self.time_at(leader)))
    }

    /// Returns true if retention has deleted a record while a worker had it.
    fn is_deleted(&self, offset: u64, record: &OpenRecord) -> bool {
        offset < self.state.log_start && record.content.is_none()
    }

    /// Returns the record at an offset and those after it that can be delivered with it, at most `count_max`:
    /// the records that workers have returned before they began.
    fn due_together(&self, first: u64, count_max: u32) -> Range<u64> {
        let now_ms = self.state.now_ms;
        let is_untried = |record: &OpenRecord| {
            let is_waiting =
                matches!(record.state(), RecordState::Undelivered | RecordState::Retrying);
            let is_due = is_waiting && record.due_ms <= now_ms;
            is_due && record.failures == 0 && record.key.is_none()
        };
        let mut open = self.open.range(first, |_| true).take(count_max as usize);
        let Some((_, record)) = open.next().filter(|(_, record)| is_untried(record)) else {
            return first..first + 1;
        };
        let is_like = |other: &OpenRecord| {
            let is_same =
                (other.delivery, other.is_on_time) == (record.delivery, record.is_on_time);
            is_same && is_untried(other)
        };
        let rest = (first + 1..)
            .zip(open)
            .take_while(|(next, (offset, other))| next == offset && is_like(other));
        first..rest.last().map_or(first, |(last, _)| last) + 1
    }

    /// Returns the records that a call has leased and that are not finished.
    fn leased_by(&self, call: u64) -> Range<u64> {
        let mut offsets =
            self.by_call.range((call, 0)..=(call, u64::MAX)).map(|(_, offset)| *offset);
        let Some(first) = offsets.next() else { return 0..0 };
        let rest = (first + 1..).zip(offsets).take_while(|(next, offset)| next == offset);
        first..rest.last().map_or(first, |(last, _)| last) + 1
    }

    /// Returns the records that a call has leased from an offset on to the queue. A repetition of the call gets only the
    /// consecutive ones before them.
    fn return_after(&mut self, call: u64, offset: u64) {
        let now_ms = self.state.now_ms;
        let rest = self.by_call.range((call, offset)..=(call, u64::MAX));
        for offset in rest.map(|(_, offset)| *offset).collect::<Vec<_>>() {
            self.change(offset, |record| {
                record.end_lease();
                record.due_ms = now_ms;
            });
        }
    }

    /// Adds the next records to the open ones. Returns the offset after them.
    pub(super) fn add(&mut self, upcoming: &Upcoming, new: &Range<u64>, limit: QueueSize) -> u64 {
        let mut cursor = new.start;
        if upcoming.start > cursor {
            return cursor;
        }
        let end = upcoming.end.min(new.end);
        let is_urgent = self.state.breaker.as_ref().is_some_and(Breaker::prefers_new_records);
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

    /// Leases records. `new` are those between the cursor and the log end.
    pub(super) fn lease(
        &mut self,
        command: &LeaseRecords,
        mut new: Range<u64>,
        leader: LeaderTime,
        context: QueueContext,
    ) -> Leased {
        if let Some(upcoming) = &command.upcoming {
            new.start = self.add(upcoming, &new, context.limit);
        }
        self.end_delays(leader.wall_ms);
        self.state.breaker = Breaker::after(self.state.breaker.take(), command);
        let mut leased = self.leased_by(command.call);
        let is_repeated = !leased.is_empty();
        let last =
            self.open.get(leased.start).filter(|_| is_repeated).map(|record| record.repetition);
        let Some(repetition) = repetition_after(last, command.repetition) else {
            return Leased { cursor: new.start, is_late: true, ..Leased::default() };
        };
        let now_ms = self.state.now_ms;
        let may_deliver =
            self.state.breaker.as_ref().is_none_or(|breaker| breaker.wait_ms(now_ms) == 0);
        if is_repeated {
            self.return_after(command.call, leased.end);
        } else if may_deliver {
            leased = self.choose(command, &mut new, context);
        }
        if !leased.is_empty() {
            self.tell_breaker(|breaker| breaker.on_lease(now_ms));
        }
        let due_ms = self.state.now_ms.saturating_add(command.lease_ms);
        for offset in leased.clone() {
            self.change(offset, |record| {
                record.call = command.call;
                record.repetition = repetition;
                record.due_ms = if is_repeated { record.due_ms.max(due_ms) } else { due_ms };
                record.delivery = record.delivery.saturating_add(u32::from(!is_repeated));
            });
        }
        let first = self.open.get(leased.start).filter(|_| !leased.is_empty());
        Leased {
            epoch: self.state.epoch,
            offset: leased.start,
            count: (leased.end - leased.start) as u32,
            delivery: first.map_or(0, |record| record.delivery),
            failures: first.map_or(0, |record| record.failures),
            is_on_time: first.is_some_and(|record| record.is_on_time),
            repetition: first.map_or(0, |record| record.repetition),
            cursor: new.start,
            has_more: may_deliver && new.start < new.end,
            has_untried: self.untried > 0,
            ..Leased::default()
        }
    }

    /// Chooses records to lease: either new ones, which it removes from `new`, or some that were delivered
    /// before.
    fn choose(
        &mut self,
        command: &LeaseRecords,
        new: &mut Range<u64>,
        context: QueueContext,
    ) -> Range<u64> {
        let free = context.limit.records.saturating_sub(self.open.len()) as u64;
        let count_max = if self.is_breaker_open() { 1 } else { command.count_max };
        let new_max = if command.is_keyed { 0 } else { count_max.into() };
        let count = new.end.saturating_sub(new.start).min(new_max).min(free);
        let may_retry = count == 0 || !self.state.has_retried;
        let retry = may_retry.then(|| self.first_due(command.failures_max, context)).flatten();
        self.state.has_retried = retry.is_some();
        if let Some(first) = retry {
            return self.due_together(first, count_max);
        }
        let first = new.start;
        new.start += count;
        first..new.start
    }

    /// Returns true if a worker still has a record from this delivery.
    pub(super) fn has_lease(&self, id: &DeliveryId) -> bool {
        let mut open = self.open.range(id.offset, |_| true).take_while(|(at, _)| *at == id.offset);
        id.epoch == self.state.epoch
            && open.any(|(_, record)| record.is_leased() && record.delivery == id.delivery)
    }

    /// Ends or extends leases. A repetition succeeds and changes nothing.
    ///
    /// A success counts until the record is delivered again, also after the end of the lease.
    pub(super) fn settle(
        &mut self,
        settle: &SettleRecords,
        settlement: Settlement,
        cursor: u64,
        context: QueueContext,
    ) -> Settled {
        let mut settled = Settled::default();
        for (n, id) in settle.deliveries.iter().enumerate() {
            let now_ms = self.state.now_ms;
            let known = self.open.get(id.offset);
            let is_repetition = known.is_some_and(|record| match settlement {
                Settlement::Redrive(_) => record.was_redriven_after(id.delivery),
                Settlement::LeaseDead(lease) => {
                    record.call == lease.call && record.delivery == id.delivery.saturating_add(1)
                }
                _ => false,
            });
            if is_repetition {
                let is_leased = known.is_some_and(OpenRecord::is_leased);
                settled.leased |= u64::from(is_leased) << n;
                continue;
            }
            // Only one worker gets a dead letter, and an operator does not deliver it again meanwhile.
            let is_taken = |record: &OpenRecord| match settlement {
                Settlement::LeaseDead(_) => record.is_busy_letter(now_ms),
                Settlement::Redrive(_) => {
                    record.state() == RecordState::LeasedDeadLetter && record.due_ms > now_ms
                }
                _ => false,
            };
            let is_other =
                known.is_some_and(|record| record.delivery != id.delivery || is_taken(record));
            if id.epoch != self.state.epoch || id.offset >= cursor || is_other {
                settled.lost |= 1 << n;
            } else if let Some(record) = self.take(id.offset) {
                settled.expired += u64::from(settlement == Settlement::DISCARD_EXPIRED);
                let left = self.settle_one(n, record, settle, settlement, context);
                let is_leased = left.as_ref().is_some_and(OpenRecord::is_leased);
                settled.leased |= u64::from(is_leased) << n;
                if let Some(left) = left {
                    self.put(id.offset, left);
                }
            }
        }
        settled
    }

    /// Returns the record of a delivery after its settlement, or `None` if it is finished.
    fn settle_one(
        &mut self,
        n: usize,
        mut record: OpenRecord,
        settle: &SettleRecords,
        settlement: Settlement,
        QueueContext { limit, log_time_ms }: QueueContext,
    ) -> Option<OpenRecord> {
        let now_ms = self.state.now_ms;
        let text_bytes = self.size().text_bytes + record.kept_bytes();
        let text_left = limit.text_bytes.saturating_sub(text_bytes);
        match settlement {
            Settlement::Finish(_) | Settlement::Discard(_) => {
                self.on_finished(&record, settlement);
                return None;
            }
            Settlement::Extend(lease_ms) if record.is_leased() => {
                record.due_ms = record.due_ms.max(now_ms.saturating_add(lease_ms));
            }
            Settlement::Release(lease_ms) if record.is_leased() => {
                record.due_ms = now_ms.saturating_add(lease_ms);
            }
            Settlement::SetLease(lease_ms) if record.is_leased() => {
                let due_ms = now_ms.saturating_add(lease_ms);
                if due_ms >= record.due_ms {
                    record.due_ms = due_ms;
                } else if !record.is_shortened {
                    record.due_ms = due_ms;
                    record.is_shortened = true;
                }
            }
            Settlement::Return(returned)
                if record.is_leased()
                    && returned.repetition.is_none_or(|last| last == record.repetition) =>
            {
                if self.is_deleted(settle.deliveries[n].offset, &record) {
                    return None;
                }
                record.end_lease();
                let was_dead = record.is_dead;
                record.is_dead |= returned.is_rejected;
                if returned.has_failed || returned.has_reason {
                    let has_space = settle.error.len() as u64 <= text_left;
                    let error = if has_space { settle.error.as_str() } else { "" };
                    record.note_error(error, log_time_ms);
                }
                if self.is_failed_attempt(settle.deliveries[n].offset, &record, returned) {
                    record.fail(settle.failures_max);
                }
                let by_failures = || retry_delay_ms(settle.deliveries[n].offset, record.failures);
                let delay_ms = returned.delay_ms.unwrap_or_else(by_failures);
                // A new dead letter can be leased at once.
                let is_new_letter = record.is_dead && !was_dead;
                record.due_ms = if is_new_letter { 0 } else { now_ms.saturating_add(delay_ms) };
                record.deliver_at_ms = returned.deliver_at_ms.max(0);
            }
            Settlement::LeaseDead(lease) if record.is_dead => {
                record.end_lease();
                record.call = lease.call;
                record.due_ms = now_ms.saturating_add(lease.lease_ms);
                record.delivery = record.delivery.saturating_add(1);
            }
            Settlement::Redrive(_) if record.state() != RecordState::Leased => {
                record.end_lease();
                // Outcomes of the last delivery do not count any more.
                record.delivery = record.delivery.saturating_add(1);
                record.is_dead = false;
                record.failures = 0;
                record.due_ms = now_ms;
            }
            Settlement::Keep(_) if record.content.is_none() => {
                let free = self.free_bytes(limit);
                let content = settle.contents.get(n).filter(|c| c.record.len() as u64 <= free);
                record.content = content.cloned().map(Box::new);
            }
            _ => {}
        }
        Some(record)
    }

    /// Tells the circuit breaker of a finished record. Only the success of a worker proves that the service works: an
    /// operator can drop a failed record, too.
    fn on_finished(&mut self, record: &OpenRecord, settlement: Settlement) {
        if matches!(settlement, Settlement::Discard(_)) {
            self.tell_breaker(Breaker::on_undelivered);
        } else if record.state() == RecordState::Leased {
            self.tell_breaker(Breaker::on_success);
        }
    }

    /// Tells the circuit breaker of a returned record. Returns true if the record has used an attempt.
    fn is_failed_attempt(&mut self, offset: u64, record: &OpenRecord, returned: Return) -> bool {
        if returned.repetition.is_some() {
            self.tell_breaker(Breaker::on_undelivered);
            return returned.has_failed;
        }
        returned.has_failed && self.is_attempt(offset, record)
    }

    /// Returns true if a filtered queue needs no further records now. So a queue without workers does not fill the
    /// state of its partition.
    pub(super) fn has_enough(&self, limit: QueueSize) -> bool {
        self.is_full(limit) || (self.untried > 0 && self.counts.blocked >= UPCOMING_MAX as u64)
    }

    /// Returns true near the limit. Exactly at the limit, each finished record would wake all workers.
    pub(super) fn is_full(&self, limit: QueueSize) -> bool {
        self.open.len() + UPCOMING_MAX > limit.records
    }

    /// Returns true if a call has leased records that are not finished.
    pub(super) fn has_leased(&self, call: u64) -> bool {
        !self.leased_by(call).is_empty()
    }

    /// Returns the time until there is a record to deliver, unless new ones arrive earlier. Returns `None` if none
    /// waits. `new` are the records between the cursor and the log end.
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
        let due = self
            .open
            .first_due()
            .map(|(due_ms, _)| due_ms.saturating_sub(now_ms))
            .map(|wait_ms| if is_stopped { 0 } else { wait_ms });
        let delay = |(at_ms, _): (i64, u64)| at_ms.saturating_sub(leader.wall_ms).max(0);
        let delayed = self.open.first_delayed().map(delay).map(i64::cast_unsigned);
        due.into_iter().chain(delayed).min().map(|wait_ms| wait_ms.max(probe_ms))
    }
}

/// Returns the entry of a record in [`Queue::by_key`].
fn key_entry(offset: u64, record: &OpenRecord) -> Option<(u32, bool, u64)> {
    let key = record.key.filter(|_| !record.is_dead);
    key.map(|key| (key, !record.is_leased(), offset))
}

/// Returns the next [`OpenRecord::repetition`]: the number of the worker's call in the upper half, and the number of
/// commands of this call in the lower one. Returns `None` if the last command was for a later call.
fn repetition_after(last: Option<u32>, call: u32) -> Option<u32> {
    let first = call.min(u16::MAX.into()) << 16;
    match last {
        None => Some(first),
        Some(last) if last >> 16 > first >> 16 => None,
        Some(last) => Some(first.max(last.saturating_add(1))),
    }
}

/// Returns the delay after a number of failures. It is up to 20 % shorter, depending on the record, so
/// that records that failed together are not all delivered again at the same time.
fn retry_delay_ms(offset: u64, failures: u32) -> u64 {
    let doublings = failures.saturating_sub(1).min(20);
    let delay_ms = (RETRY_MS_MIN << doublings).min(RETRY_MS_MAX);
    let percent = offset.wrapping_add(failures.into()).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    delay_ms - delay_ms * (percent % 21) / 100
}
