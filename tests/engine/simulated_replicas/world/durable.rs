//! Checks that acknowledged entries are on the disks of a majority.

use quipu_engine::partition::Response;
use quipu_engine::raft::{Durability, Membership, RequestId};
use quipu_engine::storage::{Access, Error, Log};
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::World;
use crate::simulated_replicas::node::survives;

/// Every such acknowledgement is also checked against the state after a power failure.
const DISK_CHECK_EVERY: u64 = 50;

/// An acknowledged entry.
#[derive(Debug, Clone, Copy)]
struct AckedEntry {
    group: LogId,
    index: u64,
    chain: u32,
}

impl World {
    /// Checks that a majority has the acknowledged entry on disk.
    pub(super) fn check_durable(&mut self, id: NodeId, request_id: RequestId, response: &Response) {
        let Response::Appended { base_offset, durability, .. } = *response else { return };
        let Some((group, is_retry)) = self.clients.take_quorum_write(request_id) else { return };
        if durability == Durability::Memory {
            return;
        }
        let running =
            self.nodes[&id].running.as_ref().expect("a node that responds must be running");
        let (Some(found), Some(log)) = (running.shard.group(group), running.disk.log(group)) else {
            return;
        };
        let committed = self.oracle.at_offset(group, base_offset);
        if committed.is_none() && self.plan.damages() {
            // The entry was corrupted before it could be recorded. Other checks cover it.
            return self.tally.add("acknowledgement-skipped-after-corruption", 1);
        }
        let committed = committed.unwrap_or_else(|| {
            panic!("node {id}: offset {base_offset} of {group} was acknowledged, but not committed")
        });
        let header = committed.header;
        let entry = AckedEntry { group, index: header.index, chain: header.chain_checksum };
        let is_later_term = header.term < found.term();
        // Retention may have deleted the batch of a retry. It was checked after the first attempt.
        if log.reader().first_index() > header.index {
            return;
        }
        let memberships = self.memberships_at(group, found.membership());
        self.tally.add("acknowledgement-checked", 1);
        self.acks += 1;
        self.check_majority(entry, &memberships, |world, voter| world.has(entry, voter));
        if self.acks.is_multiple_of(DISK_CHECK_EVERY) {
            self.tally.add("acknowledgement-checked-on-disk", 1);
            self.check_majority(entry, &memberships, |world, voter| world.would_have(entry, voter));
        }
        let is_counted = is_retry && is_later_term;
        self.tally.add("retry-acknowledged-after-leader-change", u64::from(is_counted));
    }

    /// Returns the memberships whose majority may have committed the entry: the current and the
    /// previous one. The entry can be the change from one to the other.
    fn memberships_at(&self, group: LogId, now: &Membership) -> Vec<Membership> {
        let earlier = self.memberships.range((group, 0)..(group, now.index));
        let before = earlier.last().map(|(_, membership)| membership.clone());
        before.into_iter().chain([now.clone()]).collect()
    }

    fn check_majority(
        &self,
        entry: AckedEntry,
        memberships: &[Membership],
        has: impl Fn(&Self, ReplicaId) -> bool,
    ) {
        let is_held = memberships.iter().any(|m| m.is_quorum(|voter| has(self, voter)));
        let holders = || {
            let all = memberships.iter().flat_map(Membership::all);
            all.filter(|replica| has(self, *replica)).collect::<Vec<_>>()
        };
        assert!(
            is_held,
            "{entry:?} was acknowledged, but is only on the disks of {:?} of {memberships:?}",
            holders()
        );
    }

    /// Returns whether a replica has an entry on disk according to its own state.
    fn has(&self, entry: AckedEntry, replica: ReplicaId) -> bool {
        let AckedEntry { group, index, chain } = entry;
        let node = &self.nodes[&replica.node()];
        if node.replicas.get(&group) != Some(&replica) {
            // The replica was removed. Its last durable index still counts.
            return self.removed.get(&(group, replica)).is_some_and(|synced| *synced >= index);
        }
        match node.running.as_ref().and_then(|running| running.disk.log(group)) {
            Some(log) => {
                let running = node.running.as_ref().expect("a node with a log must be running");
                let is_synced = log.synced_index() >= index;
                let claimed = running.claimed(group);
                (is_synced || claimed > log.tip().index) && holds(log, claimed, index, chain)
            }
            None => node.claimed.get(&group).is_some_and(|synced| *synced >= index),
        }
    }

    /// Returns whether a replica would have an entry after a power failure that loses all unsynced
    /// data.
    fn would_have(&self, entry: AckedEntry, replica: ReplicaId) -> bool {
        let AckedEntry { group, index, chain } = entry;
        let node = &self.nodes[&replica.node()];
        if node.replicas.get(&group) != Some(&replica) {
            return self.has(entry, replica);
        }
        survives(&node.fs, group, |log, claimed| holds(log, claimed, index, chain))
    }
}

/// Returns whether a log has an entry, has deleted it after the commit, or has lost it through
/// corruption. Lost entries are restored, because the corruption is always repairable.
fn holds(log: &Log, claimed: u64, index: u64, chain: u32) -> bool {
    let reader = log.reader();
    let is_dropped = reader.first_index() > index;
    let is_same = || match reader.header(index, Access::Blocking) {
        Ok(header) => header.chain_checksum == chain,
        Err(error) => matches!(error, Error::Corrupt(_)),
    };
    let is_lost = log.tip().index < index && index <= claimed;
    is_lost || (log.tip().index >= index && (is_dropped || is_same()))
}
