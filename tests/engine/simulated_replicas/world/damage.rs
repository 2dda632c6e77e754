//! Simulates corruption of data on disks.
//!
//! The simulation only causes corruption that can be detected and repaired. Each corrupt entry is
//! intact on the disk of another voter or was on no other disk. The same disk still records that
//! the entry existed. So no acknowledged entry may be lost and all entries must be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quipu_engine::raft::Durability;
use quipu_engine_testing::Rng;
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::{LogId, NodeId};

use super::World;
use crate::simulated_replicas::node::{Kept, is_readable, kept, replayed, scrub_compacted};

const SECTOR_BYTES: usize = 512;
/// Position of a segment's checkpoint, and position of its length in the header.
const CHECKPOINT_AT: usize = 4096 + 512;
const CHECKPOINT_LEN_AT: usize = 100;

/// A modification of a file.
#[derive(Debug, Clone)]
struct Modification {
    path: PathBuf,
    at: usize,
    /// The bit to flip. With `None`, the rest of the sector is set to zero.
    bit: Option<u8>,
}

impl Modification {
    fn apply(&self, bytes: &mut [u8]) {
        let end = bytes.len().min((self.at / SECTOR_BYTES + 1) * SECTOR_BYTES);
        match (bytes.get_mut(self.at..end), self.bit) {
            (Some([first, ..]), Some(bit)) => *first ^= 1 << bit,
            (Some(rest), None) => rest.fill(0),
            _ => {}
        }
    }

    /// Returns a copy of the disk with this modification.
    fn applied_to(&self, fs: &SimFs) -> SimFs {
        let damaged = fs.fork();
        damaged.corrupt_silently(&self.path, |bytes| self.apply(bytes));
        damaged
    }

    /// Returns whether replaying the redo log would restore any of the modified bytes.
    fn is_undone_by_replay(&self, fs: &SimFs) -> bool {
        let Some(mut expected) = replayed(fs, &self.path) else { return false };
        self.apply(&mut expected);
        replayed(&self.applied_to(fs), &self.path) != Some(expected)
    }
}

impl World {
    /// Corrupts the disk of a node, which may be running or not.
    pub(super) fn damage(&mut self, id: NodeId, down_us: u64) {
        let is_up = self.nodes[&id].running.is_some();
        if is_up && self.rng.chance(600) {
            let is_power_cut = self.rng.chance(500);
            self.stop_node(id, down_us, is_power_cut);
        }
        self.damage_disk(id);
    }

    /// Corrupts the disks of all nodes at the same time, each in a different place.
    pub(super) fn damage_all(&mut self) {
        let ids: Vec<_> = self.nodes.keys().copied().collect();
        for id in &ids {
            let down_us = self.rng.between(20, 300) * 1000;
            let is_power_cut = self.rng.chance(500);
            self.stop_node(*id, down_us, is_power_cut);
        }
        let damaged: usize = ids.iter().map(|id| usize::from(self.damage_disk(*id))).sum();
        let covers_all = damaged == ids.len();
        self.tally.add("corruption-on-all-nodes", u64::from(covers_all));
    }

    /// Corrupts a random place. Returns whether it did.
    fn damage_disk(&mut self, id: NodeId) -> bool {
        if self.plan.durability == Durability::Memory {
            return false;
        }
        let groups: Vec<_> = self.nodes[&id].replicas.keys().copied().collect();
        let Some(group) = self.rng.pick(&groups).copied() else { return false };
        for _ in 0..4 {
            let mut rng = Rng::new(self.rng.next());
            let Some(modification) = choose_modification(&self.nodes[&id], group, &mut rng) else {
                return false;
            };
            if self.is_repairable(id, group, &modification) {
                let node = &self.nodes[&id];
                node.fs.corrupt_silently(&modification.path, |bytes| modification.apply(bytes));
                let is_up = node.running.is_some();
                self.tally.add("corruption", 1);
                self.tally.add("corruption-while-running", u64::from(is_up));
                return true;
            }
        }
        false
    }

    /// Returns whether all lost entries can be detected and restored.
    fn is_repairable(&self, id: NodeId, group: LogId, modification: &Modification) -> bool {
        let node = &self.nodes[&id];
        // `kept` describes the log after a restart. A running node never reads its redo log, so an
        // entry that survives only there would be counted as a copy that the node cannot send.
        if node.running.is_some() && modification.is_undone_by_replay(&node.fs) {
            return false;
        }
        let damaged = modification.applied_to(&node.fs);
        let (Some(before), Some(after)) = (kept(&node.fs, group), kept(&damaged, group)) else {
            return false;
        };
        if after.lacks_records && !before.lacks_records {
            return self.are_records_elsewhere(id, group);
        }
        // The same sectors can contain unsynced entries of a running node. Their corruption could
        // not be detected.
        let running = node.running.as_ref().and_then(|running| running.disk.log(group));
        let last = running.map(|log| log.tip().index).or(node.claimed.get(&group).copied());
        let is_detected = after.claimed >= before.claimed.max(last.unwrap_or(0));
        let lost: BTreeMap<u64, u32> = before
            .chains
            .iter()
            .filter(|(index, _)| !after.chains.contains_key(index))
            .map(|(index, chain)| (*index, *chain))
            .collect();
        let is_end = !after.has_end();
        is_detected && !lost.is_empty() && self.exist_elsewhere(id, group, &lost, is_end)
    }

    /// Returns true if all other replicas are intact, and have the compacted records of a node.
    fn are_records_elsewhere(&self, id: NodeId, group: LogId) -> bool {
        let mut others =
            self.desired[&group].iter().map(|replica| replica.node()).filter(|other| *other != id);
        self.desired[&group].len() >= 2
            && self.has_desired_replicas(group)
            && others.all(|other| self.is_whole(other, group))
    }

    /// Returns whether the lost entries exist on other disks or were never replicated.
    ///
    /// `is_end` is true for the end of the log. Only a leader can restore it, and only a replica
    /// without gaps can become leader. A replica that lacks other entries does not run. It may wait
    /// for entries that no replica has, until a leader tells it to skip them. If both had lost
    /// something, each would wait for the other, and two of three replicas are a majority.
    fn exist_elsewhere(
        &self,
        id: NodeId,
        group: LogId,
        lost: &BTreeMap<u64, u32>,
        is_end: bool,
    ) -> bool {
        let memberships = self.memberships.range((group, 0)..=(group, u64::MAX));
        let Some((_, membership)) = memberships.last() else { return false };
        let desired = &self.desired[&group];
        let voters: BTreeSet<_> =
            membership.voters.iter().filter(|v| desired.contains(v)).collect();
        let is_plain = !membership.is_joint() && voters.len() == membership.voters.len();
        if voters.len() < 2 {
            return false;
        }
        let others = self.nodes.values().filter(|node| node.id != id);
        let others = others.filter_map(|node| {
            let replica = node.replicas.get(&group)?;
            let is_voter = voters.contains(replica);
            Some((is_voter, kept(&node.fs, group).unwrap_or_default()))
        });
        let others: Vec<(bool, Kept)> = others.collect();
        lost.iter().all(|(index, chain)| {
            let has = |kept: &Kept| kept.chains.get(index) == Some(chain);
            let may_have = |kept: &Kept| kept.claimed >= *index && !kept.chains.contains_key(index);
            let can_give = |kept: &Kept| has(kept) && (kept.is_whole() || !is_end);
            let is_kept = others.iter().any(|(is_voter, kept)| *is_voter && can_give(kept));
            // No other replica ever had the entry, and the others can continue without this
            // replica.
            let is_alone = is_plain
                && voters.len() >= 3
                && others.iter().all(|(_, kept)| !has(kept) && !may_have(kept) && kept.is_whole());
            is_kept || (is_alone && !self.is_committed(group, *index, *chain))
        })
    }

    fn is_committed(&self, group: LogId, index: u64, chain: u32) -> bool {
        let committed = self.oracle.committed.get(&group).and_then(|all| all.get(&index));
        committed.is_some_and(|committed| committed.header.chain_checksum == chain)
    }

    /// Returns whether all entries of a group can be read from a node's disk.
    pub(super) fn is_whole(&self, id: NodeId, group: LogId) -> bool {
        let found = kept(&self.nodes[&id].fs, group);
        found.is_some_and(|kept| kept.is_whole())
    }

    /// Returns whether a running replica only lacks entries that no other replica has. Retention
    /// has deleted them there, and will delete them here.
    pub(super) fn has_only_unfillable_gaps(&self, id: NodeId, group: LogId) -> bool {
        let running = self.nodes[&id].running.as_ref().expect("the node runs");
        let reader = running.disk.reader(group).expect("a replica has a log");
        let others = self.nodes.values().filter(|node| node.id != id);
        let others: Vec<_> = others
            .filter_map(|node| {
                let running = node.running.as_ref()?;
                Some((running.shard.group(group)?.start().index, running.disk.reader(group)?))
            })
            .collect();
        // A replica that still keeps a deleted entry can have lost it, too.
        let is_gone = |index: u64| {
            others.iter().any(|(start, _)| index <= *start)
                && others.iter().all(|(start, log)| index <= *start || !is_readable(log, index))
        };
        let has_lost_tail =
            running.shard.group(group).is_none_or(|group| group.lost_tail().is_some());
        let mut indices = reader.first_index()..=reader.last_index();
        !has_lost_tail && indices.all(|index| is_readable(&reader, index) || is_gone(index))
    }

    /// Scrubs all segments.
    pub(super) fn scrub(&mut self) {
        for running in self.nodes.values_mut().filter_map(|node| node.running.as_mut()) {
            for group in running.disk.dir().logs().expect("the logs can be listed") {
                let Some(reader) = running.disk.reader(group) else { continue };
                for segment in reader.segments().iter() {
                    reader.verify_segment(segment.base_index()).expect("a segment can be read");
                }
                scrub_compacted(&reader);
            }
        }
    }
}

/// Selects a random position in the entries of a group.
fn choose_modification(
    node: &crate::simulated_replicas::node::Node,
    group: LogId,
    rng: &mut Rng,
) -> Option<Modification> {
    let name = group.to_string();
    let is_segment = |path: &PathBuf| {
        let is_in = path.parent().and_then(Path::file_name).is_some_and(|dir| *dir == *name);
        is_in && path.extension().is_some_and(|extension| extension == "seg")
    };
    let paths: Vec<_> = node.fs.paths().into_iter().filter(is_segment).collect();
    let (compacted, segments): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| path.to_string_lossy().contains("compacted"));
    let paths = if !compacted.is_empty() && rng.chance(600) { compacted } else { segments };
    // Usually select the newest segment, because it has the most recent entries.
    let last = paths.last().filter(|_| rng.chance(600)).cloned();
    let path = last.or_else(|| rng.pick(&paths).cloned())?;
    let bytes = node.fs.durable_bytes(&path)?;
    let len = bytes.get(CHECKPOINT_LEN_AT..CHECKPOINT_LEN_AT + 4)?.try_into().ok()?;
    let start = CHECKPOINT_AT + u32::from_le_bytes(len) as usize;
    let end = bytes.iter().rposition(|byte| *byte != 0)?;
    if start >= end {
        return None;
    }
    // Corruption at the end of a log could be mistaken for a torn tail.
    let from = if rng.chance(500) { start.max(end.saturating_sub(1000)) } else { start };
    let at = rng.between(from as u64, end as u64) as usize;
    let bit = rng.chance(700).then(|| rng.below(8) as u8);
    Some(Modification { path, at, bit })
}
