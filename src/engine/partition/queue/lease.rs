//! Chooses the records of a lease, and notices the leases that have expired.
//!
//! Each lease costs a synced entry, so it takes as many records as the worker requests: new ones,
//! or the open ones that have been due for the longest time, whatever their offsets.
//!
//! Before level 4, a lease has consecutive offsets, and takes a record with a key or a failure
//! alone. Logs contain such commands, so each replica must still choose as it did then.
//!
//! # Invariants
//! * No record becomes a dead letter because it waited in a worker that another one crashed. When a
//!   lease of several records expires, or one for a prefetch, its records are *spared*. Each of
//!   them is then a *suspect*, and is leased alone to a worker that starts it at once.
//! * The last of several attempts is leased alone, too, because a worker that processes records as
//!   a batch fails all of them together.
//! * A retried call receives the same records, so that they do not wait for an unused lease. From
//!   then on, only the worker can end the lease early, because it may be processing them.
//! * A delayed command does not affect records that a later retry of its call has leased, so a node
//!   that hung cannot take them away from the worker.

use std::ops::Range;

use super::breaker::Breaker;
use super::command::{LeaseRecords, Leased, LeasedRecord};
use super::open_records::{OpenRecord, RecordState};
use super::{LATE_CHANGES_MAX, LeaderTime, Queue, QueueContext, retry_delay_ms};

/// Error of a delivery whose lease ended.
const NO_ANSWER: &str = "the worker did not answer";

impl Queue {
    /// Leases records. `new` are those between the cursor and the log end.
    pub(in crate::partition) fn lease(
        &mut self,
        command: &LeaseRecords,
        mut new: Range<u64>,
        leader: LeaderTime,
        context: QueueContext,
    ) -> Leased {
        if let Some(upcoming) = &command.upcoming {
            new.start = self.add(upcoming, &new, context);
        }
        self.end_delays(leader.wall_ms);
        self.state.breaker = Breaker::after(self.state.breaker.take(), command);
        let mut offsets: Vec<u64> = self.leased_by(command.call).collect();
        let is_repeated = !offsets.is_empty();
        let last = offsets.first().and_then(|first| self.open.get(*first)).map(|it| it.repetition);
        let Some(repetition) = repetition_after(last, command.repetition) else {
            // A later repetition of the call has got the records already.
            return Leased { cursor: new.start, is_late: true, ..Leased::default() };
        };
        let now_ms = self.state.now_ms;
        let mut may_deliver =
            self.state.breaker.as_ref().is_none_or(|breaker| breaker.wait_ms(now_ms) == 0);
        if is_repeated && !command.takes_any {
            self.return_after_gap(&mut offsets);
        } else if !is_repeated && may_deliver {
            match self.choose(command, &mut new, context) {
                Some(chosen) => offsets = chosen,
                None => may_deliver = false,
            }
        }
        if !offsets.is_empty() {
            self.tell_breaker(|breaker| breaker.on_lease(now_ms));
        }
        let due_ms = now_ms.saturating_add(command.lease_ms);
        let is_spared = command.takes_any && (offsets.len() > 1 || command.is_prefetch);
        let mut records = Vec::with_capacity(offsets.len());
        for offset in offsets {
            self.change(offset, |record| {
                record.call = command.call;
                record.repetition = repetition;
                if is_repeated {
                    record.due_ms = record.due_ms.max(due_ms);
                } else {
                    record.due_ms = due_ms;
                    record.delivery = record.delivery.saturating_add(1);
                    record.is_spared = is_spared;
                }
                records.push(LeasedRecord {
                    offset,
                    delivery: record.delivery,
                    failures: record.failures,
                    is_on_time: record.is_on_time,
                    is_redelivered: record.is_redelivered(),
                });
            });
        }
        let first = records.first().copied();
        let first = first.unwrap_or(LeasedRecord { offset: new.start, ..LeasedRecord::default() });
        Leased {
            epoch: self.state.epoch,
            offset: first.offset,
            count: records.len() as u32,
            delivery: first.delivery,
            failures: first.failures,
            is_on_time: first.is_on_time,
            is_redelivered: records.iter().any(|record| record.is_redelivered),
            repetition: if records.is_empty() { 0 } else { repetition },
            cursor: new.start,
            has_more: may_deliver && new.start < new.end,
            has_untried: self.untried > 0,
            records: if command.takes_any { records } else { Vec::new() },
            ..Leased::default()
        }
    }

    /// Chooses the offsets to lease, in ascending order: either new records, which it removes from
    /// `new`, or open ones. Returns `None` if it is the turn of a record that a prefetch must not
    /// take.
    fn choose(
        &mut self,
        command: &LeaseRecords,
        new: &mut Range<u64>,
        context: QueueContext,
    ) -> Option<Vec<u64>> {
        let free = context.limit.records.saturating_sub(self.open.len()) as u64;
        let count_max = if self.is_breaker_open() { 1 } else { command.count_max };
        let new_max = if command.is_keyed { 0 } else { count_max.into() };
        let count = new.end.min(context.next_skip).saturating_sub(new.start).min(new_max).min(free);
        // New records and open records take turns, so that neither kind waits without a limit.
        let may_retry = count == 0 || !self.state.has_retried || command.returns_first;
        let retry = if may_retry { self.first_due(command, context) } else { None };
        let Some(first) = retry else {
            self.state.has_retried = false;
            let first = new.start;
            new.start += count;
            return Some((first..new.start).collect());
        };
        let chosen = if !command.takes_any {
            self.due_together(first, count_max).collect()
        } else if self.may_share(first, command) {
            let due = self.open.due_offsets(self.state.now_ms, count_max as usize).into_iter();
            let mut shared: Vec<_> = due.take_while(|it| self.may_share(*it, command)).collect();
            shared.sort_unstable();
            shared
        } else if command.is_prefetch {
            // The record keeps its turn. Otherwise, workers that always prefetch would starve it.
            return None;
        } else {
            vec![first]
        };
        self.state.has_retried = true;
        Some(chosen)
    }

    /// Returns true if a due record may be leased together with others.
    fn may_share(&mut self, offset: u64, command: &LeaseRecords) -> bool {
        let record = self.open.get(offset).expect("a due record is open");
        if record.is_leased() || record.is_suspect {
            return false;
        }
        record.failures == 0 || !record.is_last_attempt(command.failures_max)
    }

    /// Returns the first record that is due for another delivery. Leases that have ended are
    /// failures, which can make records dead letters.
    fn first_due(&mut self, command: &LeaseRecords, context: QueueContext) -> Option<u64> {
        for _ in 0..LATE_CHANGES_MAX {
            let (due_ms, offset) = self.open.first_due()?;
            if due_ms > self.state.now_ms {
                return None;
            }
            if !self.open.get(offset)?.is_leased() {
                return Some(offset);
            }
            // The order of the offsets counts with `returns_first`, and not that of the lease ends.
            let ended = if command.returns_first { self.ended_leases() } else { vec![offset] };
            for offset in ended {
                self.time_out(offset, command, context);
            }
        }
        None
    }

    /// Returns the lowest offsets whose leases have ended, apart from dead letters.
    fn ended_leases(&self) -> Vec<u64> {
        let leased = self.by_call.iter().map(|(_, offset)| *offset);
        let first = leased.clone().min().unwrap_or(0);
        let last = leased.max().unwrap_or(0);
        let mut ended = Vec::new();
        for (offset, record) in self.open.range(first, |_| true) {
            if offset > last || ended.len() == LATE_CHANGES_MAX {
                break;
            }
            if record.state() == RecordState::Leased && record.due_ms <= self.state.now_ms {
                ended.push(offset);
            }
        }
        ended
    }

    /// Counts a lease that has ended without an answer of the worker as a failure.
    fn time_out(&mut self, offset: u64, command: &LeaseRecords, context: QueueContext) {
        let has_space = self.size().text_bytes < context.limit.text_bytes;
        let Some(mut record) = self.take(offset) else { return };
        if self.is_deleted(offset, &record) {
            // The record cannot be delivered again, so it stays removed.
            return;
        }
        let skips_backoff = record.is_shortened || command.skips_backoff;
        // A worker that has shortened the lease has chosen this end.
        let is_spared = record.is_spared && !record.is_shortened;
        record.is_suspect = command.takes_any && !record.is_shortened;
        record.end_lease();
        record.note_error(if has_space { NO_ANSWER } else { "" }, context.log_time_ms);
        if self.is_attempt(offset, &record) {
            record.fail(if is_spared { u32::MAX } else { command.failures_max });
        }
        if command.returns_first {
            record.due_ms = 0;
        } else if record.failures > 1 && !skips_backoff && !record.is_dead {
            // The first failure has no delay, so that another worker takes over from a crashed
            // worker at once. Later failures have one: if no worker answers, the record must
            // not become a dead letter within minutes.
            record.due_ms += retry_delay_ms(offset, record.failures - 1);
        }
        self.put(offset, record);
    }

    /// Returns the offsets to lease together with the due record at `first`, before level 4.
    fn due_together(&self, first: u64, count_max: u32) -> Range<u64> {
        let now_ms = self.state.now_ms;
        let mut together = first..first + 1;
        let mut open = self.open.range(first, |_| true).take(count_max as usize);
        let Some((_, record)) = open.next() else { return together };
        if !may_join_neighbors(&record, now_ms) {
            return together;
        }
        for (offset, other) in open {
            if offset != together.end || !may_join_neighbors(&other, now_ms) {
                break;
            }
            // `Leased` has only one value of these fields for all of its records.
            if other.delivery != record.delivery || other.is_on_time != record.is_on_time {
                break;
            }
            together.end += 1;
        }
        together
    }

    /// Keeps the first consecutive offsets of a repeated call before level 4, and ends the leases
    /// of the others, so that other calls can get them.
    fn return_after_gap(&mut self, offsets: &mut Vec<u64>) {
        let now_ms = self.state.now_ms;
        let consecutive = offsets.chunk_by(|a, b| a + 1 == *b).next().map_or(0, <[u64]>::len);
        for offset in offsets.drain(consecutive..) {
            self.change(offset, |record| {
                record.end_lease();
                record.due_ms = now_ms;
            });
        }
    }
}

/// Returns true if a record is due, and may be leased together with its neighbors before level 4.
fn may_join_neighbors(record: &OpenRecord, now_ms: u64) -> bool {
    let is_waiting = matches!(record.state(), RecordState::Undelivered | RecordState::Retrying);
    if !is_waiting || record.due_ms > now_ms {
        return false;
    }
    record.failures == 0 && record.key.is_none()
}

/// Returns the next [`OpenRecord::repetition`]: the number of the worker's call in the upper half,
/// and the number of commands of this call in the lower one. Returns `None` if the last command was
/// for a later call.
fn repetition_after(last: Option<u32>, call: u32) -> Option<u32> {
    let first = call.min(u16::MAX.into()) << 16;
    match last {
        None => Some(first),
        Some(last) if last >> 16 > first >> 16 => None,
        Some(last) => Some(first.max(last.saturating_add(1))),
    }
}
