//! The steps in which a leader moves its group to other replicas.
//!
//! A new replica starts as a learner, so that the group does not wait for it. When all new replicas
//! have the committed entries, one joint change makes them voters and removes the old replicas.
//!
//! # Invariants
//! * A reassignment is not complete while a membership change is pending. Otherwise, the partition
//!   could end up with fewer replicas than the metadata shows.
//! * The voters change only if a majority of the new voters is alive, because a stalled group could
//!   not revert the change.

use std::collections::BTreeSet;

use quipu_protocol::types::ReplicaId;

use super::{Operation, ReplicaStats};

/// The next step of a reassignment.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Wait,
    Change(Vec<Operation>),
    /// The group has exactly the replicas of the target.
    Complete,
}

impl ReplicaStats {
    /// Returns the next step of this leader towards the replicas `target`.
    pub fn next_step(
        &self,
        target: &BTreeSet<ReplicaId>,
        is_alive: impl Fn(ReplicaId) -> bool,
    ) -> Step {
        // DURABILITY: a change towards a former target may still remove replicas of this one.
        if self.is_changing {
            return Step::Wait;
        }
        let membership = &self.membership;
        let voters: BTreeSet<_> = membership.voters.iter().copied().collect();
        if let Some(new) = target.iter().find(|id| !membership.contains(**id)) {
            return Step::Change(vec![Operation::Learner(*new)]);
        }
        let (ready, behind): (Vec<ReplicaId>, Vec<_>) =
            target.difference(&voters).partition(|id| self.has_caught_up(**id) && is_alive(**id));
        let come = ready.iter().map(|id| Operation::Voter(*id));
        if !behind.is_empty() {
            // DURABILITY: a recovered partition gets further copies without waiting for dead nodes.
            let grows = !ready.is_empty() && voters.is_subset(target);
            let waits = !grows || behind.into_iter().any(is_alive);
            return if waits { Step::Wait } else { Step::Change(come.collect()) };
        }
        let go = voters.difference(target).map(|id| Operation::Remove(*id));
        let operations: Vec<_> = come.chain(go).collect();
        if !operations.is_empty() {
            let is_safe = self.keeps_majority(&operations, is_alive);
            return if is_safe { Step::Change(operations) } else { Step::Wait };
        }
        let stray = membership.learners.iter().find(|id| !target.contains(id));
        stray.map_or(Step::Complete, |id| Step::Change(vec![Operation::Remove(*id)]))
    }

    /// Returns true if a majority of the voters after a change is alive. Otherwise the group would
    /// stop, and could not take the change back.
    pub fn keeps_majority(
        &self,
        operations: &[Operation],
        is_alive: impl Fn(ReplicaId) -> bool,
    ) -> bool {
        let voters = self.membership.voters_after(operations);
        voters.iter().filter(|id| is_alive(**id)).count() > voters.len() / 2
    }
}
