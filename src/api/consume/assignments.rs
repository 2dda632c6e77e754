//! The assignments of a member as its stream has them, compared with the metadata. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Id;
use quipu_engine::group::{Assignment, Group, ReleasedPartition};
use quipu_protocol::proto::v1::LostReason;
use tokio::time::Instant;

use crate::context::lookup::PartitionRef;
use crate::progress::partitions;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AssignmentPhase {
    /// The partition's log has no fence for it yet.
    Fencing,
    /// The member reads the partition.
    Active,
    /// The member has to release the partition by this time.
    Revoked(Instant),
    /// The member released or lost the partition. The metadata is being updated.
    Releasing,
}

/// An assignment of a stream.
#[derive(Debug, Clone)]
pub(super) struct AssignmentState {
    pub(super) topic: String,
    pub(super) target: PartitionRef,
    pub(super) generation: u64,
    pub(super) phase: AssignmentPhase,
    /// The offset after the last record that was sent to the client.
    delivered: u64,
    /// The offset that the client has committed.
    committed: u64,
}

impl AssignmentState {
    fn partition_id(&self) -> (Id, u32) {
        (self.target.topic(), self.target.partition)
    }

    fn released(&self) -> ReleasedPartition {
        let (topic, partition) = self.partition_id();
        ReleasedPartition { topic, partition, generation: self.generation }
    }
}

/// The next step for an assignment, with its id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Append a fence to the partition's log.
    Claim(u64),
    /// Ask the member to release the partition.
    Revoke(u64),
    /// Tell the member that the partition is lost.
    Lose(u64, LostReason),
    /// Record in the metadata that the member has released the partition.
    Release(ReleasedPartition),
}

/// The assignments of a stream.
///
/// * An id is never reused.
/// * A partition has one id at a time.
#[derive(Debug, Default)]
pub(super) struct Assignments {
    by_number: BTreeMap<u64, AssignmentState>,
    last_number: u64,
}

impl Assignments {
    /// Returns the assignment with this id.
    pub(super) fn get(&self, number: u64) -> Option<&AssignmentState> {
        self.by_number.get(&number)
    }

    /// Returns an assignment if the member can commit to it.
    pub(super) fn committable(&self, number: u64) -> Option<&AssignmentState> {
        let assigned = self.by_number.get(&number)?;
        match assigned.phase {
            AssignmentPhase::Active | AssignmentPhase::Revoked(_) => Some(assigned),
            AssignmentPhase::Fencing | AssignmentPhase::Releasing => None,
        }
    }

    /// Activates an assignment after its fence. Returns false if it is no longer assigned.
    ///
    /// A member that continues from its own position may have records that it has not `committed`.
    pub(super) fn activate(&mut self, number: u64, next_offset: u64, committed: u64) -> bool {
        let Some(assigned) = self.by_number.get_mut(&number) else { return false };
        if assigned.phase != AssignmentPhase::Fencing {
            // The assignment was revoked while its fence was written.
            return false;
        }
        assigned.phase = AssignmentPhase::Active;
        assigned.delivered = next_offset;
        assigned.committed = committed;
        true
    }

    /// Notes that the member begins at an offset of its own choice. Records that it reads again
    /// count as uncommitted, so that a revocation waits for them.
    pub(super) fn on_started(&mut self, number: u64, next_offset: u64) {
        if let Some(assigned) = self.by_number.get_mut(&number) {
            assigned.delivered = next_offset;
            assigned.committed = next_offset;
        }
    }

    /// Notes that records below `next_offset` were sent to the client.
    pub(super) fn on_delivered(&mut self, number: u64, next_offset: u64) {
        if let Some(assigned) = self.by_number.get_mut(&number) {
            assigned.delivered = assigned.delivered.max(next_offset);
        }
    }

    /// Notes a commit of the client. Returns true if the committed offset has increased.
    pub(super) fn on_committed(&mut self, number: u64, next_offset: u64) -> bool {
        let Some(assigned) = self.by_number.get_mut(&number) else { return false };
        let has_increased = next_offset > assigned.committed;
        assigned.committed = assigned.committed.max(next_offset);
        has_increased
    }

    /// Returns true if the stream has ever had an assignment with this id.
    pub(super) fn has_existed(&self, number: u64) -> bool {
        (1..=self.last_number).contains(&number)
    }

    /// Returns the assignments in which the client has records that it has not committed.
    pub(super) fn uncommitted(&self) -> impl Iterator<Item = (u64, &AssignmentState)> {
        let all = self.by_number.iter().map(|(number, assigned)| (*number, assigned));
        all.filter(|(_, assigned)| {
            matches!(assigned.phase, AssignmentPhase::Active | AssignmentPhase::Revoked(_))
                && assigned.committed < assigned.delivered
        })
    }

    /// Returns true if the client has records that it has not committed.
    pub(super) fn has_uncommitted(&self) -> bool {
        self.uncommitted().next().is_some()
    }

    /// Releases each revoked assignment whose delivered records are all committed.
    pub(super) fn release_processed(&mut self) -> Vec<ReleasedPartition> {
        let mut released = Vec::new();
        for assigned in self.by_number.values_mut() {
            if matches!(assigned.phase, AssignmentPhase::Revoked(_))
                && assigned.committed >= assigned.delivered
            {
                assigned.phase = AssignmentPhase::Releasing;
                released.push(assigned.released());
            }
        }
        released
    }

    /// Returns the earliest deadline of a revoked assignment.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let revoked = self.by_number.values().filter_map(|assigned| match assigned.phase {
            AssignmentPhase::Revoked(until) => Some(until),
            AssignmentPhase::Fencing | AssignmentPhase::Active | AssignmentPhase::Releasing => None,
        });
        revoked.min()
    }

    /// Notes that the member has released revoked assignments.
    pub(super) fn release(&mut self, numbers: &[u64]) -> Vec<Action> {
        let mut actions = Vec::new();
        for number in numbers {
            let Some(assigned) = self.by_number.get_mut(number) else { continue };
            if matches!(assigned.phase, AssignmentPhase::Revoked(_)) {
                assigned.phase = AssignmentPhase::Releasing;
                actions.push(Action::Release(assigned.released()));
            }
        }
        actions
    }

    /// Gives the member more time to release its revoked assignments.
    pub(super) fn extend_revocations(&mut self, release_by: Instant) {
        for assigned in self.by_number.values_mut() {
            if let AssignmentPhase::Revoked(until) = &mut assigned.phase {
                *until = release_by;
            }
        }
    }

    /// Takes back assignments that the member did not release in time.
    pub(super) fn expire_revocations(&mut self, now: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        for (number, assigned) in &mut self.by_number {
            if matches!(assigned.phase, AssignmentPhase::Revoked(until) if until <= now) {
                assigned.phase = AssignmentPhase::Releasing;
                actions.push(Action::Lose(*number, LostReason::Timeout));
                actions.push(Action::Release(assigned.released()));
            }
        }
        actions
    }

    /// Applies the newest metadata. An assignment that is revoked now has to be released by
    /// `release_by`.
    pub(super) fn follow(
        &mut self,
        state: &State,
        group: &Group,
        member: Id,
        release_by: Instant,
    ) -> Vec<Action> {
        let mut actions = self.remove_unassigned(state, group, member);
        for (number, assigned) in &mut self.by_number {
            let (topic, partition) = assigned.partition_id();
            let assignment = group.assignment(topic, partition);
            if assignment.is_some_and(Assignment::is_revoked) {
                actions.extend(revoke(*number, assigned, release_by));
            }
        }
        let current: BTreeSet<_> =
            self.by_number.values().map(AssignmentState::partition_id).collect();
        for new in group.assignments_of(member) {
            if current.contains(&new.partition_id()) {
                continue;
            }
            let Some(topic) = state.topic(new.topic) else { continue };
            self.last_number += 1;
            let number = self.last_number;
            let generation = new.generation;
            let phase = AssignmentPhase::Fencing;
            let target = partitions::target(topic, new.partition);
            let mut assigned = AssignmentState {
                topic: topic.name.clone(),
                target,
                generation,
                phase,
                delivered: 0,
                committed: 0,
            };
            if new.is_revoked() {
                actions.extend(revoke(number, &mut assigned, release_by));
            } else {
                actions.push(Action::Claim(number));
            }
            self.by_number.insert(number, assigned);
        }
        actions
    }

    /// Drops assignments that the member no longer has, or has in another generation.
    fn remove_unassigned(&mut self, state: &State, group: &Group, member: Id) -> Vec<Action> {
        let mut actions = Vec::new();
        self.by_number.retain(|number, assigned| {
            let (topic, partition) = assigned.partition_id();
            let reason = match group.assignment(topic, partition) {
                Some(now) if now.member == member => {
                    if now.generation == assigned.generation {
                        return true;
                    }
                    LostReason::Reset
                }
                _ if state.topic(topic).is_none() => LostReason::TopicDeleted,
                _ => LostReason::Reassigned,
            };
            if matches!(assigned.phase, AssignmentPhase::Active | AssignmentPhase::Revoked(_)) {
                actions.push(Action::Lose(*number, reason));
            }
            false
        });
        actions
    }
}

/// Revokes an assignment, and returns the next step for it.
fn revoke(number: u64, assigned: &mut AssignmentState, until: Instant) -> Option<Action> {
    match assigned.phase {
        AssignmentPhase::Active => {
            assigned.phase = AssignmentPhase::Revoked(until);
            Some(Action::Revoke(number))
        }
        // The assignment was never sent to the member.
        AssignmentPhase::Fencing => {
            assigned.phase = AssignmentPhase::Releasing;
            Some(Action::Release(assigned.released()))
        }
        AssignmentPhase::Revoked(_) | AssignmentPhase::Releasing => None,
    }
}

/// Returns the time from now until a deadline, in whole milliseconds.
pub(super) fn left_ms(until: Instant, now: Instant) -> u32 {
    let left: Duration = until.saturating_duration_since(now);
    u32::try_from(left.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use quipu_engine::cluster::command::{
        Command, CommandKind, CreateTopic, DeleteTopic, Node, Placement, RegisterNode, TopicConfig,
    };

    use super::*;

    const TOPIC: Id = Id { high: 7, low: 1 << 32 };
    const ME: Id = Id { high: 0, low: 1 };
    const OTHER: Id = Id { high: 0, low: 2 };

    fn state() -> State {
        let mut state = State::starting_after(0);
        let node = Node { id: 1, ..Node::default() };
        let register = RegisterNode { node, is_initial: true, replaces: None };
        let partitions = vec![Placement { nodes: vec![1] }; 4];
        let name = "t".to_owned();
        let config = TopicConfig::default();
        let topic = CreateTopic { id: TOPIC, name, config, partitions, ..CreateTopic::default() };
        for kind in [CommandKind::RegisterNode(register), CommandKind::CreateTopic(topic)] {
            let index = state.applied_index() + 1;
            state.apply(index, 0, &Command::from(kind)).unwrap().unwrap();
        }
        state
    }

    fn assignment(partition: u32, member: Id, generation: u64, next: Option<Id>) -> Assignment {
        Assignment { topic: TOPIC, partition, member, generation, next, revoking: false }
    }

    fn group(assignments: &[Assignment]) -> Group {
        let assignments = assignments.to_vec();
        Group { assignments, ..Group::default() }
    }

    fn released(partition: u32, generation: u64) -> Action {
        Action::Release(ReleasedPartition { topic: TOPIC, partition, generation })
    }

    /// Creates a stream that has partition 0 in generation 5.
    fn with_one() -> (State, Assignments, Instant) {
        let state = state();
        let mut assigned = Assignments::default();
        let now = Instant::now();
        let actions = assigned.follow(&state, &group(&[assignment(0, ME, 5, None)]), ME, now);
        assert_eq!(actions, [Action::Claim(1)]);
        assert!(assigned.activate(1, 0, 0) && !assigned.activate(1, 0, 0));
        (state, assigned, now)
    }

    #[test]
    fn an_unchanged_assignment_needs_no_action() {
        let (state, mut assigned, now) = with_one();
        let group = group(&[assignment(0, ME, 5, None), assignment(1, OTHER, 6, None)]);
        assert!(assigned.follow(&state, &group, ME, now).is_empty());
    }

    #[test]
    fn an_assignment_is_revoked_once_and_released_once() {
        let (state, mut assigned, now) = with_one();
        let group = group(&[assignment(0, ME, 5, Some(OTHER))]);
        assert_eq!(assigned.follow(&state, &group, ME, now), [Action::Revoke(1)]);
        assert!(assigned.follow(&state, &group, ME, now).is_empty());
        assert!(
            assigned.committable(1).is_some(),
            "a revoked assignment accepts commits until its release"
        );
        assert_eq!(assigned.release(&[1, 9]), [released(0, 5)]);
        assert!(assigned.release(&[1]).is_empty() && assigned.committable(1).is_none());
    }

    #[test]
    fn a_revoked_assignment_is_released_after_the_commit_of_its_last_record() {
        let (state, mut assigned, now) = with_one();
        assigned.on_delivered(1, 7);
        assigned.follow(&state, &group(&[assignment(0, ME, 5, Some(OTHER))]), ME, now);
        assert!(assigned.release_processed().is_empty() && assigned.has_uncommitted());
        assigned.on_committed(1, 6);
        assert!(assigned.release_processed().is_empty());
        assigned.on_committed(1, 7);
        let expected = ReleasedPartition { topic: TOPIC, partition: 0, generation: 5 };
        assert_eq!(assigned.release_processed(), [expected]);
        assert!(assigned.release_processed().is_empty() && !assigned.has_uncommitted());
    }

    /// Another member would process the same records at the same time.
    #[test]
    fn a_member_that_returns_releases_a_partition_after_it_has_committed() {
        let state = state();
        let mut assigned = Assignments::default();
        let now = Instant::now();
        assigned.follow(&state, &group(&[assignment(0, ME, 5, None)]), ME, now);
        assert!(assigned.activate(1, 100, 50));
        assigned.follow(&state, &group(&[assignment(0, ME, 5, Some(OTHER))]), ME, now);
        assert!(assigned.release_processed().is_empty());
        assigned.on_committed(1, 100);
        assert_eq!(assigned.release_processed().len(), 1);
    }

    #[test]
    fn an_assignment_is_lost_if_it_is_not_released_in_time() {
        let (state, mut assigned, now) = with_one();
        let until = now + Duration::from_secs(1);
        assigned.follow(&state, &group(&[assignment(0, ME, 5, Some(OTHER))]), ME, until);
        assert_eq!(assigned.deadline(), Some(until));
        assert!(assigned.expire_revocations(now).is_empty());
        let lost = Action::Lose(1, LostReason::Timeout);
        assert_eq!(assigned.expire_revocations(until), [lost, released(0, 5)]);
        assert!(assigned.expire_revocations(until).is_empty() && assigned.deadline().is_none());
    }

    #[test]
    fn another_generation_is_another_assignment() {
        let (state, mut assigned, now) = with_one();
        let actions = assigned.follow(&state, &group(&[assignment(0, ME, 8, None)]), ME, now);
        assert_eq!(actions, [Action::Lose(1, LostReason::Reset), Action::Claim(2)]);
        assert!(assigned.get(1).is_none());
    }

    #[test]
    fn an_assignment_that_was_never_sent_is_revoked_without_the_member() {
        let state = state();
        let mut assigned = Assignments::default();
        let now = Instant::now();
        let revoked = group(&[assignment(0, ME, 5, Some(OTHER))]);
        assert_eq!(assigned.follow(&state, &revoked, ME, now), [released(0, 5)]);
        assert!(!assigned.activate(1, 0, 0), "the partition is no longer assigned");
        assert!(assigned.follow(&state, &group(&[]), ME, now).is_empty());
    }

    #[test]
    fn a_lost_assignment_is_reported_with_the_reason() {
        let (mut state, mut assigned, now) = with_one();
        let moved = assigned.follow(&state, &group(&[assignment(0, OTHER, 9, None)]), ME, now);
        assert_eq!(moved, [Action::Lose(1, LostReason::Reassigned)]);
        assigned.follow(&state, &group(&[assignment(0, ME, 10, None)]), ME, now);
        assigned.activate(2, 0, 0);
        let delete =
            Command::from(CommandKind::DeleteTopic(DeleteTopic { id: TOPIC, began_ms: None }));
        state.apply(state.applied_index() + 1, 0, &delete).unwrap().unwrap();
        let deleted = assigned.follow(&state, &group(&[]), ME, now);
        assert_eq!(deleted, [Action::Lose(2, LostReason::TopicDeleted)]);
    }
}
