//! Checks every node after each of its steps.

use quipu_engine::raft::{Durability, Group, HardState, Membership, RareEvents, Role};
use quipu_engine::storage::{Journal, Kind, RecordKind};
use quipu_protocol::types::{LogId, NodeId};

use super::World;
use crate::simulated_replicas::node::raft_config;

/// Replicas compare their states at every multiple of this index, because that takes much time.
const COMPARED_EVERY: u64 = 5;

/// The last observed state of a replica.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Observation {
    incarnation: u64,
    leader_term: Option<u64>,
    rare_events: RareEvents,
    membership_index: u64,
    applied_index: u64,
}

impl World {
    pub(super) fn check_node(&mut self, id: NodeId) {
        let Some(running) = &mut self.nodes.get_mut(&id).expect("the node exists").running else {
            return;
        };
        let counted = std::mem::take(&mut running.tally);
        self.tally.merge(&counted);
        for group in self.groups.clone() {
            self.check_group(id, group);
        }
    }

    fn check_group(&mut self, id: NodeId, group: LogId) {
        let node = &self.nodes[&id];
        let Some(running) = &node.running else { return };
        let Some(found) = running.shard.group(group) else { return };
        let machine = running.shard.machine(group).expect("a group has a machine");
        let applied_index = machine.state().applied_index();
        check_budget(found, applied_index);
        check_role(found);
        if self.plan.durability == Durability::Fsync && self.time_us.is_multiple_of(4) {
            check_recorded(found, running.disk.dir().journal());
        }
        let before = self.seen.get(&(id, group)).copied().unwrap_or_default();
        let before =
            if before.incarnation == node.incarnation { before } else { Observation::default() };
        let now = Observation {
            incarnation: node.incarnation,
            leader_term: (found.role() == Role::Leader).then(|| found.term()),
            rare_events: found.rare_events(),
            membership_index: found.membership().index,
            applied_index,
        };
        let is_compared = applied_index.is_multiple_of(COMPARED_EVERY);
        let is_new = applied_index != before.applied_index;
        if is_new && is_compared && self.plan.durability == Durability::Fsync {
            let digest = machine.state().digest();
            let key = (group, applied_index);
            let first = *self.digests.entry(key).or_insert(digest);
            assert_eq!(
                digest, first,
                "node {id}: {group} has a different state at {applied_index}"
            );
        }
        if before.leader_term == Some(found.term()) && found.role() != Role::Leader {
            let is_voter = found.membership().is_voter(found.replica());
            let what = if is_voter {
                "leader-stepped-down-without-quorum"
            } else {
                "leader-removed-itself"
            };
            self.tally.add(what, 1);
        }
        let is_changed = now.membership_index != before.membership_index || before.incarnation == 0;
        let membership = is_changed.then(|| found.membership().clone());
        self.count_rare_events(before.rare_events, now.rare_events);
        if let Some(membership) = membership {
            self.check_membership(group, membership);
        }
        self.seen.insert((id, group), now);
    }

    fn count_rare_events(&mut self, before: RareEvents, now: RareEvents) {
        let inferred = now.inferred_commits.saturating_sub(before.inferred_commits);
        self.tally.add("commit-inferred-from-later-change", inferred);
        let slow = now.slow_disk_hand_overs.saturating_sub(before.slow_disk_hand_overs);
        self.tally.add("leadership-transferred-for-slow-disk", slow);
        let repaired = now.tails_repaired.saturating_sub(before.tails_repaired);
        self.tally.add("tail-repaired", repaired);
        let stepped_down = now.stepped_down.saturating_sub(before.stepped_down);
        self.tally.add("leader-stepped-down-for-corruption", stepped_down);
        let leaving = now.leaving_hand_overs.saturating_sub(before.leaving_hand_overs);
        self.tally.add("leadership-transferred-before-removal", leaving);
    }

    /// Checks that all replicas have the same membership at the same index.
    fn check_membership(&mut self, group: LogId, membership: Membership) {
        let key = (group, membership.index);
        if let Some(known) = self.memberships.get(&key) {
            // A new replica does not know any members yet.
            let is_same = *known == membership || membership.index == 0;
            assert!(is_same, "{group} has two memberships: {known:?} and {membership:?}");
            return;
        }
        let earlier = self.memberships.range((group, 0)..key).last();
        if let Some((_, before)) = earlier {
            let is_promoted = membership.voters.iter().any(|id| before.learners.contains(id));
            let is_partitioned = is_promoted && !self.cut.is_empty();
            self.tally.add("learner-promoted-during-partition", u64::from(is_partitioned));
            let has_grown = before.voters.len() == 1 && membership.voters.len() > 1;
            self.tally.add("single-voter-extended", u64::from(has_grown));
        }
        self.memberships.insert(key, membership);
    }
}

/// Checks that a leader is a voter and that a candidate has applied all membership changes except
/// at most one.
fn check_role(group: &Group) {
    let membership = group.membership();
    let is_voter = membership.is_voter(group.replica());
    assert!(
        group.role() != Role::Leader || is_voter,
        "the leader {group:?} is not a voter: {membership:?}"
    );
    if group.role() == Role::Candidate {
        let unapplied = membership.index + 1..=group.last_index();
        let unapplied = unapplied.filter_map(|index| group.entry(index));
        let changes = unapplied.filter(|entry| entry.header.kind == Kind::Membership).count();
        assert!(changes <= 1, "the candidate {group:?} has {changes} changes after {membership:?}");
    }
}

/// Checks that the recorded commit index refers to entries that are on disk or were lost through
/// corruption.
fn check_recorded(group: &Group, journal: &Journal) {
    let Some(bytes) = journal.get(group.id(), RecordKind::HardState) else { return };
    let recorded = HardState::decode(&bytes).expect("a recorded hard state must be valid");
    let claimed = group.lost_tail().map_or(0, |lost_tail| lost_tail.index);
    assert!(
        recorded.commit <= group.persisted().max(claimed) && recorded.term <= group.term(),
        "{group:?} recorded {recorded:?}, but only {} entries are durable",
        group.persisted()
    );
}

/// Checks the memory limit for cached entries. Only a leader caches applied entries.
fn check_budget(group: &Group, applied_index: u64) {
    let removable = group.safe_to_truncate().min(applied_index);
    let budget = if group.role() == Role::Leader { raft_config().entry_cache_bytes } else { 0 };
    if group.tail_bytes() <= budget {
        return;
    }
    let needed = (removable + 1..=group.last_index()).filter_map(|index| group.entry(index));
    let needed: usize = needed.map(|entry| entry.payload.len()).sum();
    assert!(
        group.tail_bytes() <= budget.max(needed),
        "{group:?} caches {} bytes, but only {needed} are unapplied and {budget} are allowed",
        group.tail_bytes()
    );
}
