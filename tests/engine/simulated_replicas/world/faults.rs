//! Causes faults, and performs operations at unfavorable times.

use std::collections::BTreeSet;

use quipu_engine::raft::{Durability, Fault, Input, LogConflict, RequestId, Role};
use quipu_engine::storage::Tip;
use quipu_engine_testing::Rng;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::operator::OPERATOR;
use super::{Event, World};
use crate::simulated_replicas::plan::FaultKind;

impl World {
    pub(super) fn fault(&mut self) {
        if self.are_faults_over {
            return;
        }
        let every_us = self.plan.fault_every_ms * 1000;
        let next_us = self.rng.between(1, 2 * every_us);
        self.after(next_us, Event::Fault);
        let mut rng = self.rng.clone();
        let drawn = self.plan.draw_fault(&mut rng);
        self.rng = rng;
        if let Some(fault) = drawn {
            self.cause(fault);
        }
    }

    fn cause(&mut self, fault: FaultKind) {
        let id = NodeId(self.rng.between(1, self.plan.nodes));
        let long_us = self.rng.between(20, self.plan.fault_ms_max) * 1000;
        let time_us = self.time_us;
        match fault {
            FaultKind::Crash => self.stop_node(id, long_us, false),
            FaultKind::PowerCut => self.stop_node(id, long_us, true),
            FaultKind::PowerCutOfAll => {
                self.tally.add("power-cut-of-all", 1);
                for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                    let down_us = self.rng.between(20, self.plan.fault_ms_max.min(600)) * 1000;
                    self.stop_node(id, down_us, true);
                }
            }
            FaultKind::Partition => {
                self.tally.add("partition", 1);
                self.cut.clear();
                if self.rng.chance(800) {
                    self.partition_in_two();
                }
            }
            FaultKind::OneWayCut => {
                self.tally.add("one-way-cut", 1);
                let other = NodeId(self.rng.between(1, self.plan.nodes));
                self.cut.insert((id, other));
            }
            FaultKind::Pause => {
                self.tally.add("pause", 1);
                let pause_us = if self.rng.chance(50) { 60_000_000 } else { long_us };
                self.nodes.get_mut(&id).unwrap().paused_until_us = time_us + pause_us;
            }
            FaultKind::SlowDisk => {
                self.tally.add("slow-disk", 1);
                self.nodes.get_mut(&id).unwrap().slow_until_us = time_us + long_us;
            }
            FaultKind::FullDisk => self.fill_disk(id, long_us),
            FaultKind::FailedSync => {
                let skip = self.rng.below(10);
                self.nodes[&id].fs.fail_sync(skip);
            }
            FaultKind::Wipe => self.wipe(id),
            FaultKind::Change => self.change_desired(),
            FaultKind::Transfer => self.transfer(),
            FaultKind::Retention => self.retain(id),
            FaultKind::Damage => self.damage(id, long_us),
            FaultKind::DamageOfAll => self.damage_all(),
        }
        let skew = self.rng.between(0, 4_000).cast_signed() - 2_000;
        if self.rng.chance(100) {
            self.nodes.get_mut(&id).unwrap().skew_ms = skew * 1000;
        }
    }

    pub(super) fn stop_node(&mut self, id: NodeId, down_us: u64, is_power_cut: bool) {
        let mut rng = Rng::new(self.rng.next());
        let node = self.nodes.get_mut(&id).expect("the node exists");
        let Some(running) = &node.running else { return };
        let groups = running.shard.groups().filter_map(|group| running.shard.group(group));
        for group in groups {
            let has_tail = group.last_index() > group.committed();
            let is_lost = group.role() == Role::Leader && has_tail;
            self.tally.add("leader-lost-with-uncommitted-tail", u64::from(is_lost));
            let is_joint = is_power_cut && group.membership().is_joint();
            self.tally.add("power-cut-during-membership-change", u64::from(is_joint));
        }
        if is_power_cut {
            node.power_cut(&mut rng);
        } else {
            node.crash();
        }
        node.paused_until_us = 0;
        self.tally.add(if is_power_cut { "power-cut" } else { "crash" }, 1);
        self.after(down_us, Event::Start { node: id });
    }

    fn partition_in_two(&mut self) {
        let side: BTreeSet<_> =
            self.nodes.keys().copied().filter(|_| self.rng.chance(500)).collect();
        for a in self.nodes.keys() {
            for b in self.nodes.keys() {
                if side.contains(a) != side.contains(b) {
                    self.cut.insert((*a, *b));
                }
            }
        }
    }

    fn fill_disk(&mut self, id: NodeId, long_us: u64) {
        let node = self.nodes.get_mut(&id).expect("the node exists");
        if let Some(running) = &node.running {
            self.tally.add("full-disk", 1);
            node.full_until_us = self.time_us + long_us;
            match self.rng.chance(500) {
                true => node.fs.set_capacity(Some(node.fs.used_bytes() + 2_000)),
                false => node.fs.set_files_max(Some(node.fs.paths().len())),
            }
            let incarnation = node.incarnation;
            let _ = running;
            self.after(long_us, Event::Retry { node: id, incarnation });
        }
    }

    /// Replaces the disk of a node with an empty one, if all its groups tolerate this.
    fn wipe(&mut self, id: NodeId) {
        let durability = self.plan.durability;
        let has_all_others =
            self.nodes.values().all(|node| node.running.is_some() || node.id == id);
        let are_whole = |group: &LogId| {
            let mut others = self.desired[group].iter().map(|replica| replica.node());
            !self.plan.damages() || others.all(|other| other == id || self.is_whole(other, *group))
        };
        let can_spare = |group: &LogId| {
            self.has_desired_replicas(*group) && self.desired[group].len() >= 3 && are_whole(group)
        };
        if !has_all_others || !self.nodes[&id].replicas.keys().all(can_spare) {
            return;
        }
        let node = self.nodes.get_mut(&id).expect("the node exists");
        let lost = node.replicas.clone();
        for (group, synced) in node.wipe() {
            self.removed.insert((group, lost[&group]), synced);
        }
        node.start(self.time_us, durability).unwrap();
        self.tally.add("wipe", 1);
        for (group, replica) in lost {
            self.incarnations += 1;
            let desired = self.desired.get_mut(&group).expect("the group exists");
            if desired.remove(&replica) {
                desired.insert(ReplicaId::new(id, self.incarnations));
            }
        }
        self.begin(id);
    }

    /// Moves one replica of a group to another node.
    fn change_desired(&mut self) {
        let group = *self.rng.pick(&self.groups.clone()).expect("there is a group");
        let desired = self.desired[&group].clone();
        // The operator only removes a replica if the others are complete.
        let mut nodes_of_group = desired.iter().map(|replica| replica.node());
        if self.plan.damages() && !nodes_of_group.all(|home| self.is_whole(home, group)) {
            return;
        }
        let free: Vec<_> = self
            .nodes
            .keys()
            .copied()
            .filter(|id| desired.iter().all(|replica| replica.node() != *id))
            .collect();
        let replicas: Vec<_> = desired.iter().copied().collect();
        let from = *self.rng.pick(&replicas).expect("a group has replicas");
        let mut desired = desired.clone();
        desired.remove(&from);
        for _ in 0..1 + u64::from(self.rng.chance(300)) {
            let Some(to) = self.rng.pick(&free) else { continue };
            self.incarnations += 1;
            // A node can have only one replica of a group, and that replica may still vote.
            let known =
                desired.iter().find(|id| id.node() == *to).or(self.nodes[to].replicas.get(&group));
            desired.insert(known.copied().unwrap_or(ReplicaId::new(*to, self.incarnations)));
        }
        if !desired.is_empty() {
            self.desired.insert(group, desired);
            self.tally.add("membership-requested", 1);
        }
    }

    /// Truncates a replica that has committed entries which a majority has lost.
    pub(super) fn rewind(&mut self, id: NodeId, group: LogId, fault: &Fault) {
        let index = match fault {
            Fault::Diverged(LogConflict::Committed { index, .. }) => *index,
            _ => u64::MAX,
        };
        assert!(
            self.plan.durability == Durability::Memory && index < u64::MAX,
            "node {id}: {group} stopped: {fault}"
        );
        self.tally.add("committed-entries-truncated", 1);
        let node = self.nodes.get_mut(&id).expect("the node exists");
        if node.running.is_none() {
            // The disk failed because of another error.
            return;
        }
        match node.rewind(group, index) {
            Ok(()) => self.wake(id, 0),
            Err(error) => self.fail_stop(id, &error),
        }
    }

    fn transfer(&mut self) {
        let group = *self.rng.pick(&self.groups.clone()).expect("there is a group");
        let Some(leader) = self.leader_of(group) else { return };
        let desired: Vec<_> = self.desired[&group].iter().copied().collect();
        let to = *self.rng.pick(&desired).expect("a group has replicas");
        let running = self.nodes.get_mut(&leader).unwrap().running.as_mut().unwrap();
        running.inputs.push(Input::Transfer { group, request_id: RequestId(OPERATOR), to });
        self.tally.add("transfer", 1);
        self.wake(leader, 0);
    }

    fn retain(&mut self, id: NodeId) {
        let Some(bytes) = self.plan.retention_bytes else { return };
        let Some(running) = &mut self.nodes.get_mut(&id).expect("the node exists").running else {
            return;
        };
        // Pending inputs can still change the committed index.
        match running.retain(bytes) {
            Ok(moved) => self.check_starts(id, "log-start-moved", moved),
            Err(error) => return self.fail_stop(id, &error),
        }
        self.wake(id, 0);
    }

    pub(super) fn check_starts(
        &mut self,
        id: NodeId,
        what: &'static str,
        moved: Vec<(LogId, Tip)>,
    ) {
        self.tally.add(what, moved.len() as u64);
        for (group, start) in moved {
            self.check_start(id, group, start);
        }
    }

    /// Checks that retention only deletes committed entries.
    fn check_start(&self, id: NodeId, group: LogId, start: Tip) {
        let committed = self.oracle.committed.get(&group).and_then(|all| all.get(&start.index));
        let known = committed.map(|committed| committed.header.chain_checksum);
        assert!(
            known == Some(start.chain_checksum) || self.plan.durability == Durability::Memory,
            "node {id}: {group} starts after {start:?}, but the committed checksum is {known:?}"
        );
    }
}
