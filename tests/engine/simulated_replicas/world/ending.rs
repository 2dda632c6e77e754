//! Ends the faults and checks that all replicas converge.

use std::collections::BTreeSet;

use quipu_engine::raft::{Group, Input, Membership};
use quipu_engine::storage::{Kind, Log};
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::{Event, World};
use crate::simulated_replicas::clients::consumers;
use crate::simulated_replicas::node::RunningNode;
use crate::simulated_replicas::plan::SLOW_SYNC_US;

impl World {
    pub(super) fn end_faults(&mut self) {
        self.are_faults_over = true;
        self.cut.clear();
        (self.plan.lost, self.plan.duplicated) = (0, 0);
        (self.plan.damaged, self.plan.hostile) = (0, 0);
        self.clients.finish();
        if self.plan.are_disks_slow {
            self.plan.sync_us = SLOW_SYNC_US;
        }
        if self.workers.is_some() {
            // Workers still have many records to process.
            (self.plan.delay_us, self.plan.sync_us) = (300, 500);
            self.nodes.values_mut().for_each(|node| node.is_prompt = true);
        }
        let is_change =
            |input: &Input<_>| matches!(input, Input::Change { .. } | Input::Transfer { .. });
        for running in self.nodes.values_mut().filter_map(|node| node.running.as_mut()) {
            running.inputs.retain(|input| !is_change(input));
        }
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let node = self.nodes.get_mut(&id).expect("the node exists");
            (node.paused_until_us, node.slow_until_us, node.full_until_us) = (0, 0, 0);
            node.free_space(u64::MAX);
            if node.running.is_none() {
                self.start(id);
            }
            if let Some(running) = &mut self.nodes.get_mut(&id).expect("the node exists").running {
                running.cancel_step();
            }
            self.wake(id, 0);
        }
        if self.plan.damages() {
            self.scrub();
        }
        for n in 0..self.clients.all.len() {
            self.after(n as u64 * 500, Event::Client(n));
        }
    }

    /// Stops a minority of the nodes permanently. All groups must keep a majority.
    pub(super) fn stop_minority(&mut self) {
        let count = self.rng.between(1, (self.plan.nodes - 1) / 2);
        let mut candidates: Vec<_> = self.nodes.keys().copied().collect();
        let mut stopped = BTreeSet::new();
        while stopped.len() < count as usize && !candidates.is_empty() {
            let at = self.rng.below(candidates.len() as u64) as usize;
            let candidate = candidates.swap_remove(at);
            stopped.insert(candidate);
            if !self.groups.iter().all(|group| self.can_do_without(*group, &stopped)) {
                stopped.remove(&candidate);
            }
        }
        for id in &stopped {
            let is_power_cut = self.rng.chance(500);
            self.stop_node(*id, 0, is_power_cut);
        }
        self.tally.add("minority-stopped", u64::from(!stopped.is_empty()));
        self.stopped = stopped;
    }

    /// Returns whether the other nodes have a majority of the group's voters in every possible
    /// membership.
    fn can_do_without(&self, group: LogId, stopped: &BTreeSet<NodeId>) -> bool {
        let mut nodes_of_group =
            self.nodes.values().filter(|node| node.replicas.contains_key(&group));
        if self.plan.damages() && !nodes_of_group.all(|node| self.is_whole(node.id, group)) {
            return false;
        }
        self.nodes.values().filter(|node| node.replicas.contains_key(&group)).all(|node| {
            let running = node.running.as_ref();
            let Some(found) = running.and_then(|running| running.shard.group(group)) else {
                return false;
            };
            // A membership change that is not applied yet can still take effect.
            let after = found.membership().index + 1..=found.last_index();
            let mut unapplied = after.filter_map(|index| found.entry(index));
            let is_stable = !unapplied.any(|entry| entry.header.kind == Kind::Membership);
            let is_alive = |replica: ReplicaId| {
                let node = &self.nodes[&replica.node()];
                !stopped.contains(&node.id) && node.replicas.get(&group) == Some(&replica)
            };
            is_stable && found.membership().is_quorum(is_alive)
        })
    }

    /// Returns whether all replicas have converged.
    pub(super) fn has_converged(&self) -> bool {
        self.groups.iter().all(|group| self.group_has_converged(*group))
    }

    fn group_has_converged(&self, group: LogId) -> bool {
        let Some(leader) = self.leader_of(group) else { return false };
        let leader_group =
            self.nodes[&leader].running.as_ref().unwrap().shard.group(group).unwrap();
        let membership = leader_group.membership();
        let are_equal = self.expected(group, membership).into_iter().all(|replica| {
            self.live_group(group, replica).is_some_and(|(_, found)| {
                found.committed() == leader_group.last_index()
                    && found.last_index() == leader_group.last_index()
                    && found.persisted() == leader_group.last_index()
                    && (!self.plan.damages()
                        || self.has_only_unfillable_gaps(replica.node(), group))
                    && (!self.plan.has_compaction || self.is_compacted(replica.node()))
            })
        });
        let voters: BTreeSet<_> = membership.voters.iter().copied().collect();
        let is_desired = voters == self.desired[&group] || self.plan.stops_minority;
        are_equal && is_desired && !membership.is_joint()
    }

    /// Returns the number of entries that replicas still have to copy. Returns the maximum if a
    /// group has no leader.
    pub(super) fn missing(&self) -> u64 {
        let of_group = |group: &LogId| {
            let leader = self.leader_of(*group)?;
            let leader_group = self.nodes[&leader].running.as_ref()?.shard.group(*group)?;
            let missing = |replica| {
                let found = self.live_group(*group, replica);
                let persisted = found.map_or(0, |(_, found)| found.persisted());
                leader_group.last_index().saturating_sub(persisted)
            };
            Some(
                self.expected(*group, leader_group.membership())
                    .into_iter()
                    .map(missing)
                    .sum::<u64>(),
            )
        };
        self.groups.iter().map(of_group).sum::<Option<u64>>().unwrap_or(u64::MAX)
    }

    /// Returns the replicas that must converge.
    fn expected(&self, group: LogId, membership: &Membership) -> Vec<ReplicaId> {
        if !self.plan.stops_minority {
            return self.desired[&group].iter().copied().collect();
        }
        let is_left = |replica: &ReplicaId| {
            let node = &self.nodes[&replica.node()];
            !self.stopped.contains(&node.id) && node.replicas.get(&group) == Some(replica)
        };
        membership.all().filter(is_left).collect()
    }

    fn live_group(&self, group: LogId, replica: ReplicaId) -> Option<(&RunningNode, &Group)> {
        let node = &self.nodes[&replica.node()];
        let running =
            node.running.as_ref().filter(|_| node.replicas.get(&group) == Some(&replica))?;
        Some((running, running.shard.group(group)?))
    }

    /// Compares the final states of all replicas.
    pub(super) fn check(&mut self) {
        self.clients.check(&self.oracle);
        self.check_queue();
        for group in self.groups.clone() {
            let leader = self.leader_of(group).expect("a converged group must have a leader");
            let running = self.nodes[&leader].running.as_ref().unwrap();
            let membership = running.shard.group(group).unwrap().membership().clone();
            let mut seen: Option<(u32, u32)> = None;
            for replica in self.expected(group, &membership) {
                if self.plan.has_compaction {
                    self.check_table(replica.node());
                }
                let (running, _) = self.live_group(group, replica).unwrap();
                let machine = running.shard.machine(group).unwrap();
                let chain = running.disk.log(group).unwrap().tip().chain_checksum;
                let found = (machine.state().digest(), chain);
                let first = *seen.get_or_insert(found);
                assert_eq!(found, first, "{group}: replica {replica} has a different state or log");
                let progress = machine.state().groups().get(&consumers());
                let committed = progress.and_then(|g| g.position.as_ref()).map(|p| p.offset);
                self.clients.check_progress(group, committed);
            }
            let stays = |index, leader| {
                let after = self.memberships.get(&(group, index));
                after.is_none_or(|membership| membership.voters.contains(&leader))
            };
            let left = self.oracle.changes_completed_by_next_leader(group, stays);
            self.tally.add("membership-change-completed-by-next-leader", left);
        }
        self.tally.merge(&self.clients.tally);
        self.tally.add("election", self.oracle.elections);
    }

    pub(super) fn describe(&self) -> String {
        let mut text = format!("{:?}\ndead: {:?}\n", self.plan, self.stopped);
        for group in &self.groups {
            text += &format!("{group}, desired {:?}\n", self.desired[group]);
            for node in self.nodes.values() {
                let running = node.running.as_ref().and_then(|running| running.shard.group(*group));
                text += &format!("  node {}: {:?} {running:?}", node.id, node.replicas.get(group));
                text += &format!(" {:?}\n", running.map(Group::membership));
                let log = node.running.as_ref().and_then(|running| running.disk.log(*group));
                text += &format!("    {:?}", running.map(Group::lost_tail));
                text += &format!(" {:?}\n", log.map(|log| (log.tip(), log.missing_entries())));
                if let Some(reader) = log.map(Log::reader).filter(|_| self.plan.has_compaction) {
                    let files = reader.compacted_files();
                    let files: Vec<_> =
                        files.iter().map(|file| (file.offsets(), file.state())).collect();
                    let segments: Vec<_> =
                        reader.segments().iter().map(|segment| segment.base_offset()).collect();
                    let (goal, missing) = (self.goal_on(node.id), reader.missing_records());
                    text += &format!(
                        "    {goal:?} {files:?}, segments {segments:?}, lacks {missing:?}\n"
                    );
                }
            }
        }
        text + &format!("{:?}\n{:?}", self.clients.all, self.workers)
    }
}
