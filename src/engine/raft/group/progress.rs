//! Checks whether a group makes progress: which replicas lack entries, and whether the leader can
//! commit. The result describes the health of the group. Raft itself does not depend on it.

use std::collections::BTreeMap;

use ::raft::Progress;
use quipu_protocol::types::ReplicaId;

use super::{Group, Role};
use crate::raft::hard_state::LostTailVote;
use crate::raft::outputs::Fault;

/// Number of checks without a commit after which a leader with new entries counts as blocked.
const BLOCKED_CHECKS: u64 = 5;

/// The progress of a group, as its leader remembers it.
#[derive(Debug, Default)]
pub(super) struct ProgressWatch {
    /// Term in which this replica led the group at the last check.
    term: u64,
    /// Index that was committed at the last check.
    committed: u64,
    /// Index that was committed at the check before. Healthy followers have it.
    expected: u64,
    /// An index that was not committed, and the number of checks since then.
    uncommitted: (u64, u64),
    /// Replicas that return after a loss, each with the index that was committed when it responded
    /// again. They are behind until they have it.
    returning: BTreeMap<ReplicaId, Option<u64>>,
}

/// Reasons why a group or a replica needs attention.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Impairment {
    /// The reason why this replica is of no use to the group.
    pub stopped: Option<String>,
    /// The id of this replica if it has stopped for good, because its log contradicts that of the
    /// group.
    pub diverged: Option<ReplicaId>,
    /// True if this replica has lost the end of its log, and so cannot become the leader.
    pub has_lost_tail: bool,
    /// True if this replica is the leader and has committed nothing for several seconds, although
    /// it has new entries.
    pub is_blocked: bool,
    /// If this replica is the leader: the replicas that lack entries which were committed a second
    /// or two ago.
    pub behind: Vec<ReplicaId>,
}

impl Group {
    /// Follows the progress of the group. A leader calls this with every tick.
    pub(super) fn watch_progress(&mut self) {
        let term = self.term();
        let committed = self.committed();
        if self.watch.term != term {
            // A new leader does not know yet which entries the others have.
            let others = self.membership.all().filter(|id| *id != self.replica);
            let returning = others.map(|id| (id, Some(committed))).collect();
            let uncommitted = (self.last_index(), 0);
            let expected = committed;
            self.watch = ProgressWatch { term, committed, expected, uncommitted, returning };
        } else if self.ticks.is_multiple_of(self.config.progress_check_ticks()) {
            let (index, checks) = self.watch.uncommitted;
            let is_late = committed < index;
            self.watch.uncommitted =
                if is_late { (index, checks + 1) } else { (self.last_index(), 0) };
            self.watch.expected = std::mem::replace(&mut self.watch.committed, committed);
        }
        let replicas = self.node.raft.prs();
        self.watch.returning.retain(|id, goal| match (replicas.get(id.0), *goal) {
            (Some(progress), None) => {
                *goal = progress.recent_active.then_some(committed);
                true
            }
            (Some(progress), Some(goal)) => progress.matched < goal,
            (None, _) => false,
        });
    }

    /// Records that the node of a follower was lost.
    pub(super) fn note_lost(&mut self, replica: ReplicaId) {
        self.watch.returning.insert(replica, None);
    }

    /// Returns true if this leader has committed nothing for several seconds, although it has new
    /// entries.
    pub(super) fn is_blocked(&self) -> bool {
        self.watch.term == self.term() && self.watch.uncommitted.1 >= BLOCKED_CHECKS
    }

    /// Returns what is wrong with the group, as far as this replica knows. `None` if it is healthy.
    pub fn impairment(&self) -> Option<Impairment> {
        let stopped = match (&self.fault, self.lost_tail) {
            (Some(fault), _) => Some(fault.to_string()),
            (None, Some(lost)) if lost.is_diverged() => Some(
                "its log has diverged; a new replica replaces it while the others have a leader"
                    .to_owned(),
            ),
            (None, Some(_)) => {
                Some("it lost the end of its log, and waits for a leader".to_owned())
            }
            (None, None) => None,
        };
        // A quiescent leader has committed all entries, and all replicas have them.
        let is_checked = self.role() == Role::Leader
            && !self.is_quiescent
            && self.watch.term == self.term()
            && stopped.is_none();
        if !is_checked {
            let has_diverged = matches!(self.fault, Some(Fault::Diverged(_)))
                || self.lost_tail.is_some_and(LostTailVote::is_diverged);
            let diverged = has_diverged.then_some(self.replica);
            return stopped.map(|reason| Impairment {
                stopped: Some(reason),
                diverged,
                has_lost_tail: self.lost_tail.is_some(),
                ..Impairment::default()
            });
        }
        let is_blocked = self.is_blocked();
        let others = self.node.raft.prs().iter().filter(|(id, _)| **id != self.replica.0);
        let is_behind = |(id, progress): &(&u64, &Progress)| {
            let is_returning = self.watch.returning.contains_key(&ReplicaId(**id));
            is_returning || progress.matched < self.watch.expected
        };
        let behind: Vec<_> = others.filter(is_behind).map(|(id, _)| ReplicaId(*id)).collect();
        let is_impaired = is_blocked || !behind.is_empty();
        is_impaired.then_some(Impairment { is_blocked, behind, ..Impairment::default() })
    }
}
