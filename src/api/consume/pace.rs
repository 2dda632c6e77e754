//! Limits the uncommitted records of a member that sets no credit. Pure.
//!
//! The simplest member processes one message after the other. If the node sent as much as the
//! connection takes, a slow member would have hours of work in its buffers. A partition can move to
//! another member only after that work, and the member would read no other message before then.
//!
//! So the node measures the member by its commits. The *window* is the number of records that the
//! member has committed in its last second of work, plus one. It begins at one record, and at most
//! doubles with each window that is committed. For example, a member that needs 70 ms for a record
//! gets a window of 15 records, in messages of 3 records.
//!
//! Some members have a fixed cost for each message, such as a transaction. With single records,
//! they look as slow as a member that has this cost for each record. So a message may take a few
//! times as long as a single record has taken. If the cost is fixed, each message is then larger
//! than the one before.
//!
//! # Invariants
//! * A revoked partition is released only after its last delivered record is committed, so that two
//!   members do not process the same records.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::read::records::MESSAGE_RECORDS_MAX;

/// The processing time for which a member gets records in advance.
const WORK_AHEAD: Duration = Duration::from_secs(1);
/// Number of messages in a window. The member processes one message while the commit of another is
/// on its way.
const MESSAGES_PER_WINDOW: usize = 4;
/// The time that a message may take, as a multiple of the time of a single record.
const MESSAGE_TIME_FACTOR: f64 = 2.5;
/// The largest window, in records. It limits the backlog of a member that was fast and suddenly
/// becomes slow.
const WINDOW_MAX: usize = 4_000;
/// Size of the uncommitted records from which no further ones are sent, in bytes.
const BYTES_MAX: usize = 16 << 20;

/// A message whose records are not all committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sent {
    assignment_id: u64,
    /// The offset after its last record.
    end_offset: u64,
    /// The number of its uncommitted records.
    records: usize,
    bytes: usize,
}

/// The uncommitted messages of a member, and the speed at which the member commits.
///
/// * `records` and `bytes` are the sums over `sent`.
/// * `work_time` is at most [`WORK_AHEAD`].
#[derive(Debug, Default)]
pub(super) struct Pace {
    sent: VecDeque<Sent>,
    records: usize,
    bytes: usize,
    /// The time since which the member has had records and has committed none. `None` while it has
    /// no records.
    busy_since: Option<Instant>,
    /// The recent time in which the member had records, and the number of records that it committed
    /// in that time.
    work_time: Duration,
    work_records: f64,
    /// The time that the member needed when it last committed a single record.
    single_time: Duration,
    /// The upper limit for the time that [`MESSAGE_TIME_FACTOR`] allows.
    message_time_max: Duration,
}

impl Pace {
    pub(super) fn new(processing_timeout: Duration) -> Self {
        Self { message_time_max: processing_timeout / 4, ..Self::default() }
    }

    /// Returns the number of records that the next message may have. 0 means that the member must
    /// commit first.
    pub(super) fn room(&self) -> usize {
        let window = (1 + self.work_records as usize).min(WINDOW_MAX);
        let message_time = self.single_time.mul_f64(MESSAGE_TIME_FACTOR).min(self.message_time_max);
        let in_message_time = self.work_records * message_time.div_duration_f64(WORK_AHEAD);
        let message = (window / MESSAGES_PER_WINDOW).max(in_message_time as usize);
        let message = message.clamp(1, MESSAGE_RECORDS_MAX);
        let is_full = self.records + message > window.max(message) || self.bytes >= BYTES_MAX;
        if is_full { 0 } else { message }
    }

    /// Returns the uncommitted rest of the oldest message.
    pub(super) fn oldest(&self) -> Option<Sent> {
        self.sent.front().copied()
    }

    /// Notes a message with records. `end_offset` is the offset after its last record.
    pub(super) fn on_sent(
        &mut self,
        assignment_id: u64,
        end_offset: u64,
        records: usize,
        bytes: usize,
        now: Instant,
    ) {
        self.sent.push_back(Sent { assignment_id, end_offset, records, bytes });
        self.records += records;
        self.bytes += bytes;
        self.busy_since.get_or_insert(now);
    }

    /// Notes that the member has processed the records of an assignment below `next_offset`.
    pub(super) fn on_commit(&mut self, assignment_id: u64, next_offset: u64, now: Instant) {
        let Some(busy_since) = self.busy_since else { return };
        let committed = self.remove(assignment_id, next_offset);
        if committed == 0 {
            return;
        }
        if committed == 1 {
            self.single_time = now - busy_since;
        }
        self.work_records += committed as f64;
        self.work_time += now - busy_since;
        if self.work_time > WORK_AHEAD {
            self.work_records *= WORK_AHEAD.div_duration_f64(self.work_time);
            self.work_time = WORK_AHEAD;
        }
        self.busy_since = if self.sent.is_empty() { None } else { Some(now) };
    }

    /// Forgets the records of an assignment that the member no longer has.
    pub(super) fn forget(&mut self, assignment_id: u64) {
        self.remove(assignment_id, u64::MAX);
        if self.sent.is_empty() {
            self.busy_since = None;
        }
    }

    /// Removes the records of an assignment below `next_offset`, and returns their number.
    fn remove(&mut self, assignment_id: u64, next_offset: u64) -> usize {
        let before = self.records;
        for sent in &mut self.sent {
            if sent.assignment_id != assignment_id {
                continue;
            }
            // If the offsets of a message have gaps, a part of the message can count as uncommitted
            // for longer.
            let offsets_left = sent.end_offset.saturating_sub(next_offset);
            let left = offsets_left.min(sent.records as u64) as usize;
            self.records -= sent.records - left;
            sent.records = left;
            if left == 0 {
                self.bytes -= sent.bytes;
            }
        }
        self.sent.retain(|sent| sent.records > 0);
        before - self.records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that processes and commits one message after the other, with a backlog.
    struct Member {
        pace: Pace,
        now: Instant,
        next_offset: u64,
    }

    impl Member {
        fn new() -> Self {
            Self { pace: Pace::new(Duration::from_secs(300)), now: Instant::now(), next_offset: 0 }
        }

        fn fill(&mut self) {
            while let records @ 1.. = self.pace.room() {
                self.next_offset += records as u64;
                self.pace.on_sent(1, self.next_offset, records, records, self.now);
            }
        }

        /// Processes messages. Returns the work that the member has after the last one.
        fn work(&mut self, messages: usize, per_record: Duration) -> Duration {
            for _ in 0..messages {
                self.fill();
                let first = self.pace.sent[0];
                self.now += per_record * first.records as u32;
                self.pace.on_commit(1, first.end_offset, self.now);
            }
            self.fill();
            per_record * self.pace.records as u32
        }
    }

    #[test]
    fn a_member_gets_about_one_second_of_work_or_one_or_two_records() {
        for (per_record_ms, work_ms) in
            [(1, 750..=1_001), (70, 750..=1_070), (1_000, 2_000..=2_000), (50_000, 50_000..=50_000)]
        {
            let work = Member::new().work(100, Duration::from_millis(per_record_ms));
            assert!(work_ms.contains(&work.as_millis()), "{work:?} at {per_record_ms} ms");
        }
    }

    #[test]
    fn messages_grow_if_the_cost_is_for_each_message() {
        for per_message_ms in [20, 150, 300, 2_000, 10_000] {
            let mut member = Member::new();
            for _ in 0..100 {
                member.fill();
                member.now += Duration::from_millis(per_message_ms);
                member.pace.on_commit(1, member.pace.sent[0].end_offset, member.now);
            }
            assert_eq!(member.pace.room(), MESSAGE_RECORDS_MAX, "at {per_message_ms} ms");
        }
    }

    #[test]
    fn one_fast_record_does_not_open_the_window() {
        let mut member = Member::new();
        member.work(1, Duration::ZERO);
        assert_eq!(member.pace.records, 2);
    }

    #[test]
    fn the_window_shrinks_when_a_fast_member_becomes_slow() {
        let mut member = Member::new();
        member.work(100, Duration::from_micros(1));
        assert_eq!(member.pace.records, WINDOW_MAX);
        assert!(member.work(20, Duration::from_millis(70)) < Duration::from_secs(2));
    }

    #[test]
    fn time_without_records_is_not_work() {
        let mut member = Member::new();
        for offset in 1..=100 {
            member.now += Duration::from_secs(10);
            member.pace.on_sent(1, offset, 1, 1, member.now);
            member.pace.on_commit(1, offset, member.now + Duration::from_millis(1));
        }
        assert_eq!(member.pace.room(), 25);
    }

    #[test]
    fn large_records_and_lost_assignments_count_correctly() {
        let mut member = Member::new();
        member.work(100, Duration::from_micros(1));
        member.pace.forget(1);
        member.pace.on_sent(2, 10, 10, BYTES_MAX, member.now);
        member.pace.on_commit(2, 9, member.now);
        assert_eq!((member.pace.records, member.pace.room()), (1, 0));
        member.pace.on_commit(2, 10, member.now);
        assert_eq!(member.pace.room(), MESSAGE_RECORDS_MAX);
    }
}
