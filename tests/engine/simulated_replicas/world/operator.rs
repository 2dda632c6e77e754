//! The operator, who moves replicas to the desired nodes, in the steps that a server would choose.

use std::collections::BTreeSet;

use quipu_engine::raft::{Input, Membership, RequestId, Role, Step};
use quipu_engine::storage::{self, RecordKind};
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::{Event, World};
use crate::simulated_replicas::node::Node;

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
        let stats = leading.inspect();
        let desired = self.desired[&group].clone();
        for replica in &desired {
            self.create_replica(group, *replica);
        }
        let is_alive = |id: ReplicaId| {
            let node = &self.nodes[&id.node()];
            node.running.is_some() && node.replicas.get(&group) == Some(&id)
        };
        let operations = match stats.next_step(&desired, is_alive) {
            Step::Change(operations) => operations,
            Step::Complete if self.is_on_disk(group, &stats.membership, stats.term) => {
                return self.remove_unknown(group, &stats.membership);
            }
            Step::Complete | Step::Wait => return,
        };
        self.tally.add("membership-step", 1);
        let running = self.nodes.get_mut(&leader).unwrap().running.as_mut().unwrap();
        running.inputs.push(Input::Change {
            group,
            request_id: RequestId(OPERATOR),
            term: stats.term,
            operations,
        });
        self.wake(leader, 0);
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
    /// replicas may still be needed to commit it. Voters of a later term do not count, as in the
    /// server.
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
