//! The leader's decision which records the replicas remove.

use crate::partition::Compact;

/// Compaction is worthwhile when this many bytes are not compacted.
const DIRTY_BYTES: u64 = 64 << 20;

/// Properties of a partition on which its leader decides.
#[derive(Debug, Clone, Copy)]
pub struct CompactFacts {
    /// Records before this offset may be compacted.
    pub before: u64,
    /// True if there are no records from `before` on.
    pub is_quiet: bool,
    /// Records before this offset are older than `max.compaction.lag.ms`, or than the deadline for
    /// erasure allows.
    pub overdue_before: u64,
    /// Records before this offset are older than [`Self::DIRTY_MS`].
    pub late_before: u64,
    /// The bytes of the compacted (clean) records, and of the other (dirty) records.
    pub bytes: (u64, u64),
    /// Tombstones from this offset on stay.
    pub last_record: u64,
    /// Milliseconds since 1970.
    pub now_ms: i64,
    /// A tombstone may be removed if, by this time, all replicas had removed the earlier records of
    /// its key.
    pub deletable_ms: i64,
}

impl CompactFacts {
    /// Records of this age are compacted, even if they are few.
    pub const DIRTY_MS: u64 = 60 * 60 * 1000;

    /// Returns the decision that follows `state`. `finished_before` is the offset before which all
    /// replicas have compacted their logs, or `None` if a replica has not answered.
    pub fn next(&self, state: &Compact, dirty_ratio: f64, finished_before: Option<u64>) -> Compact {
        let mut next = *state;
        let (clean, dirty) = self.bytes;
        let is_worthwhile = dirty as f64 >= dirty_ratio * (clean + dirty) as f64
            && (dirty >= DIRTY_BYTES || self.late_before > state.before);
        // The tombstones in a segment stay until all of its records are compacted. Later records
        // may never come.
        let is_unfinished =
            state.may_ask() && finished_before.is_some_and(|found| found < state.before);
        let is_overdue = self.overdue_before > state.before;
        if is_worthwhile || is_overdue || (self.is_quiet && is_unfinished) {
            next.before = state.before.max(self.before);
        }
        // DURABILITY: a tombstone stays until all replicas have removed the earlier records of its
        // key. Otherwise, the key would return when another replica takes over.
        let has_finished_more = state.finished_before > state.deleted_before;
        let has_waited = state.finished_ms <= self.deletable_ms;
        if has_finished_more && has_waited {
            next.deleted_before =
                state.deleted_before.max(state.finished_before.min(self.last_record));
        }
        if let Some(finished_before) = finished_before
            && finished_before > state.finished_before
        {
            next.finished_before = finished_before;
            next.finished_ms = self.now_ms;
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACTS: CompactFacts = CompactFacts {
        before: 100,
        is_quiet: false,
        overdue_before: 0,
        late_before: 0,
        bytes: (0, DIRTY_BYTES),
        last_record: 149,
        now_ms: 1_000,
        deletable_ms: 900,
    };

    #[test]
    fn compaction_begins_when_it_is_worthwhile_or_overdue() {
        let before = |facts: CompactFacts| facts.next(&Compact::default(), 0.5, None).before;
        assert_eq!(before(FACTS), 100);
        assert_eq!(before(CompactFacts { bytes: (2 * DIRTY_BYTES, DIRTY_BYTES), ..FACTS }), 0);
        let small = CompactFacts { bytes: (10, 10), ..FACTS };
        assert_eq!(before(small), 0);
        assert_eq!(before(CompactFacts { late_before: 1, ..small }), 100);
        assert_eq!(before(CompactFacts { overdue_before: 1, bytes: (9, 0), ..FACTS }), 100);
    }

    #[test]
    fn tombstones_go_when_all_replicas_had_removed_the_earlier_records_for_long_enough() {
        let mut state = Compact { before: 100, ..Compact::default() };
        let facts = CompactFacts { bytes: (1, 0), ..FACTS };
        state = facts.next(&state, 0.5, Some(100));
        assert_eq!(
            (state.finished_before, state.finished_ms, state.deleted_before),
            (100, 1_000, 0)
        );
        assert_eq!(facts.next(&state, 0.5, None), state, "nothing changes before the time is over");
        let later = CompactFacts { deletable_ms: 1_000, ..facts };
        assert_eq!(later.next(&state, 0.5, None).deleted_before, 100);
        let at_end = CompactFacts { last_record: 99, ..later };
        assert_eq!(at_end.next(&state, 0.5, None).deleted_before, 99, "the last record stays");
    }

    #[test]
    fn the_rest_of_a_segment_is_compacted_when_no_more_records_come() {
        let state = Compact { before: 90, ..Compact::default() };
        let busy = CompactFacts { bytes: (DIRTY_BYTES, 1), ..FACTS };
        let quiet = CompactFacts { is_quiet: true, ..busy };
        assert_eq!(quiet.next(&state, 0.5, Some(80)).before, 100);
        assert_eq!(busy.next(&state, 0.5, Some(80)).before, 90);
        assert_eq!(quiet.next(&state, 0.5, Some(90)).before, 90, "the segment has ended there");
        assert_eq!(quiet.next(&state, 0.5, None).before, 90, "a replica is down");
    }

    /// Otherwise, tombstones would stay forever in a busy log.
    #[test]
    fn new_answers_do_not_extend_the_time_of_tombstones() {
        let state = Compact { before: 200, finished_before: 100, ..Compact::default() };
        assert!(!state.may_ask());
        assert!(Compact { deleted_before: 99, ..state }.may_ask());
    }
}
