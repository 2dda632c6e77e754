//! The operator, who moves replicas to the desired nodes.

use std::collections::BTreeSet;

use quipu::raft::{Input, Membership, Operation, RequestId, Role};
use quipu::storage::{self, RecordKind};
use quipu::types::{LogId, NodeId, ReplicaId};

use super::{Event, World};
use crate::node::Node;

/// The first request id of the operator.
pub(super) const OPERATOR: u64 = 1 << 40;

impl World {
    /// Returns the leader of a group from the operator's point of view.
    pub(super) fn leader_of(&self, group: LogId) -> Option<NodeId> {
        let leads = |node: &&Node| {
            let found = node.running.as_ref().and_then(|running| running.shard.group(group));
            found.is_some_and(|group| group.role() == Role::Leader && group.is_writable())
        };
        let leaders = self.nodes.values().filter(leads);
        let term = |node: &&Node| node.running.as_ref().unwrap().shard.group(group).unwrap().term();
        leaders.max_by_key(term).map(|node| node.id)
    }

    /// Performs the next operations to reach the desired replicas.
    pub(super) fn operate(&mut self) {
        if self.are_faults_over && self.plan.stops_minority {
            // The remaining nodes must continue without an operator.
            return;
        }
        for group in self.groups.clone() {
            self.operate_on(group);
        }
        self.after(100_000, Event::Operate);
    }

    fn operate_on(&mut self, group: LogId) {
        let Some(leader) = self.leader_of(group) else { return };
        let running = self.nodes[&leader].running.as_ref().unwrap();
        let leading = running.shard.group(group).unwrap();
        let term = leading.term();
        let membership = leading.membership().clone();
        let desired = self.desired[&group].clone();
        if membership.is_joint() {
            return;
        }
        for replica in &desired {
            self.create_replica(group, *replica);
        }
        if self.is_on_disk(group, &membership, term) {
            self.remove_unknown(group, &membership);
        }
        let Some(operations) = self.next_operations(group, &membership) else { return };
        self.tally.add("membership-step", 1);
        let running = self.nodes.get_mut(&leader).unwrap().running.as_mut().unwrap();
        running.inputs.push(Input::Change {
            group,
            request_id: RequestId(OPERATOR),
            term,
            operations,
        });
        self.wake(leader, 0);
    }

    /// Returns the next membership change of a group.
    fn next_operations(&self, group: LogId, membership: &Membership) -> Option<Vec<Operation>> {
        let desired = &self.desired[&group];
        let present: BTreeSet<_> = membership.all().collect();
        let voters: BTreeSet<_> = membership.voters.iter().copied().collect();
        let exists = |id: &&ReplicaId| self.nodes[&id.node()].replicas.get(&group) == Some(*id);
        if let Some(new) = desired.difference(&present).find(exists) {
            return Some(vec![Operation::Learner(*new)]);
        }
        // A replica becomes a voter when it has almost all entries.
        let ready: BTreeSet<_> = desired
            .difference(&voters)
            .copied()
            .filter(|id| present.contains(id) && self.has_caught_up(group, *id))
            .collect();
        let is_last_step = desired.difference(&voters).all(|id| ready.contains(id));
        let promotions = ready.iter().map(|id| Operation::Voter(*id));
        if is_last_step && voters != *desired {
            let removals = voters.difference(desired).map(|id| Operation::Remove(*id));
            return Some(promotions.chain(removals).collect());
        }
        if !ready.is_empty() {
            return Some(promotions.collect());
        }
        if let Some(gone) = present.difference(desired).find(|id| !exists(id)) {
            return Some(vec![Operation::Remove(*gone)]);
        }
        // A node can only have one replica of a group, so the old one must be removed first.
        let nodes_of_group: BTreeSet<_> = desired.iter().map(|id| id.node()).collect();
        let blocks_replacement =
            |id: &&ReplicaId| nodes_of_group.contains(&id.node()) && !desired.contains(id);
        // The remaining voters must still have a majority, even if one of them has lost its disk.
        let has_others = |id: &&ReplicaId| {
            let rest: Vec<_> = voters.iter().filter(|voter| voter != id).collect();
            let alive = rest.iter().filter(|voter| exists(voter)).count();
            !voters.contains(id) || 2 * alive > rest.len()
        };
        let other = present.iter().filter(blocks_replacement).find(has_others);
        let unknown = membership.learners.iter().find(|id| !desired.contains(id));
        other.or(unknown).map(|id| vec![Operation::Remove(*id)])
    }

    fn has_caught_up(&self, group: LogId, replica: ReplicaId) -> bool {
        let committed =
            self.oracle.committed.get(&group).and_then(|committed| committed.last_key_value());
        let node = &self.nodes[&replica.node()];
        let running = node.running.as_ref().filter(|_| node.replicas.get(&group) == Some(&replica));
        let found = running.and_then(|running| running.shard.group(group));
        found
            .is_some_and(|found| found.persisted() + 10 >= committed.map_or(0, |(index, _)| *index))
    }

    fn create_replica(&mut self, group: LogId, replica: ReplicaId) {
        let durability = self.plan.durability;
        let node = self.nodes.get_mut(&replica.node()).expect("the node exists");
        let has_one =
            node.running.as_ref().is_some_and(|running| running.disk.log(group).is_some());
        let is_ready = node.full_until_us <= self.time_us;
        if node.running.is_none() || has_one || !is_ready {
            return;
        }
        match node.add_replica(group, replica, None, durability) {
            Ok(()) => self.wake(replica.node(), 0),
            // The operator retries later.
            Err(storage::Error::NoSpace { .. }) => {}
            Err(error) => self.fail_stop(replica.node(), &error),
        }
    }

    /// Returns whether a majority of the voters has the membership on disk. Before that, removed
    /// replicas may still be needed to commit it. Voters of a later term do not count, as in the server.
    fn is_on_disk(&self, group: LogId, membership: &Membership, term: u64) -> bool {
        membership.is_quorum(|voter| {
            let running = self.nodes[&voter.node()].running.as_ref();
            running.is_some_and(|running| {
                let journal = running.disk.dir().journal();
                let value = journal.get(group, RecordKind::Membership);
                let found = value.and_then(|value| Membership::decode(&value));
                let has_it = found.is_some_and(|found| found.index >= membership.index);
                let follows = running
                    .shard
                    .group(group)
                    .is_some_and(|found| found.replica() == voter && found.term() <= term);
                follows && (has_it || membership.index == 0) && !journal.needs_sync()
            })
        })
    }

    /// Removes replicas that are not part of the committed membership.
    fn remove_unknown(&mut self, group: LogId, membership: &Membership) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let node = self.nodes.get_mut(&id).expect("the node exists");
            let Some(replica) = node.replicas.get(&group).copied() else { continue };
            let is_known = membership.contains(replica) || self.desired[&group].contains(&replica);
            let has_group =
                node.running.as_ref().is_some_and(|running| running.shard.group(group).is_some());
            if !is_known && has_group {
                let synced = node.remove_replica(group);
                self.removed.insert((group, replica), synced);
                self.tally.add("replica-removed", 1);
                self.wake(id, 0);
            }
        }
    }

    /// Returns whether all desired replicas have all committed entries on disk and there are no
    /// other members.
    pub(super) fn has_desired_replicas(&self, group: LogId) -> bool {
        let committed = self.oracle.committed.get(&group).and_then(|s| s.last_key_value());
        let index = committed.map_or(0, |(index, _)| *index);
        self.desired[&group].iter().all(|replica| {
            let node = &self.nodes[&replica.node()];
            let found = node.running.as_ref().and_then(|running| {
                (node.replicas.get(&group) == Some(replica)).then_some(())?;
                running.shard.group(group)
            });
            found.is_some_and(|found| {
                let voters: BTreeSet<_> = found.membership().voters.iter().copied().collect();
                let is_plain =
                    !found.membership().is_joint() && found.membership().learners.is_empty();
                found.persisted() >= index && is_plain && voters == self.desired[&group]
            })
        })
    }
}
