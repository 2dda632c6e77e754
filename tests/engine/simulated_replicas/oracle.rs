//! Checks the invariants of Raft for all groups after every step.

use std::collections::BTreeMap;

use quipu_engine::raft::{Durability, Group, ReplicaStatus, Role};
use quipu_engine::storage::{Access, Entry, EntryHeader, Kind};
use quipu_protocol::types::{LogId, ReplicaId};

use super::node::Node;

/// The values of the second byte in a membership entry.
const ENTER: u8 = 1;
const LEAVE: u8 = 2;

/// A committed entry, taken from the first replica that committed it.
#[derive(Debug, Clone)]
pub struct CommittedEntry {
    pub header: EntryHeader,
    /// The payload, if it was in the memory of the replica.
    pub payload: Option<bytes::Bytes>,
}

/// All committed entries and all leaders.
#[derive(Debug, Default)]
pub struct Oracle {
    pub committed: BTreeMap<LogId, BTreeMap<u64, CommittedEntry>>,
    /// The index of each record batch by its base offset.
    batches: BTreeMap<LogId, BTreeMap<u64, u64>>,
    leaders: BTreeMap<(LogId, u64), ReplicaId>,
    /// The highest published committed index and high watermark since the start of each replica,
    /// and its last commit index.
    shown: BTreeMap<(LogId, ReplicaId, u64), (u64, u64, u64)>,
    pub elections: u64,
}

impl Oracle {
    /// Checks the published status of a replica.
    pub fn observe(&mut self, node: &Node, published: &ReplicaStatus, durability: Durability) {
        let group = published.group;
        let running = node.running.as_ref().unwrap();
        let replica = running.shard.group(group).unwrap().replica();
        let shown = self.shown.entry((group, replica, node.incarnation)).or_default();
        let is_monotonic =
            published.committed_index >= shown.0 && published.high_watermark >= shown.1;
        assert!(
            is_monotonic || durability == Durability::Memory,
            "node {}: {group} decreased from {shown:?} to {published:?}",
            node.id
        );
        if published.committed_index > shown.0 && durability != Durability::Memory {
            check_readable(published, running.shard.group(group).unwrap());
        }
        check_candidate(running.shard.group(group).unwrap());
        let from = shown.2;
        let committed = running.shard.group(group).unwrap().committed();
        *shown = (published.committed_index, published.high_watermark, committed);
        if published.role == Role::Leader {
            self.observe_leader(node, published, replica, durability);
        }
        self.record_committed(node, group, from, committed, durability);
    }

    fn observe_leader(
        &mut self,
        node: &Node,
        published: &ReplicaStatus,
        replica: ReplicaId,
        durability: Durability,
    ) {
        let key = (published.group, published.term);
        let is_new = !self.leaders.contains_key(&key);
        let leader = *self.leaders.entry(key).or_insert(replica);
        assert_eq!(leader, replica, "two leaders of {} in term {}", key.0, key.1);
        if !is_new || durability == Durability::Memory {
            return;
        }
        self.elections += 1;
        let group = node.running.as_ref().unwrap().shard.group(published.group).unwrap();
        let committed = self.committed.get(&published.group);
        let Some((index, entry)) = committed.and_then(|committed| committed.last_key_value())
        else {
            return;
        };
        // The leader of an old term can be observed after a newer one has committed more entries.
        if entry.header.term > published.term {
            return;
        }
        assert!(
            group.last_index() >= *index,
            "leader {replica} of {} in term {} has {} entries, but {index} are committed",
            published.group,
            published.term,
            group.last_index()
        );
        if let Some(found) = group.entry(*index) {
            assert_eq!(
                found.header.chain_checksum, entry.header.chain_checksum,
                "leader {replica}: entry {index}"
            );
        }
    }

    /// Compares the committed entries of a node with those of other nodes.
    fn record_committed(
        &mut self,
        node: &Node,
        group: LogId,
        from: u64,
        to: u64,
        durability: Durability,
    ) {
        let running = node.running.as_ref().unwrap();
        let committed = self.committed.entry(group).or_default();
        let batches = self.batches.entry(group).or_default();
        for index in from + 1..=to {
            let entry = running.shard.group(group).unwrap().entry(index);
            let is_whole = |entry: &&Entry| entry.payload.len() as u32 == entry.header.payload_len;
            let entry = entry.filter(is_whole).cloned();
            let entry = entry.or_else(|| {
                let mut entries = Vec::new();
                let reader = running.disk.reader(group)?;
                let read = reader.read(index, index, 1, Access::Blocking, &mut entries);
                read.ok().and_then(|()| entries.pop())
            });
            // If the payload is corrupt, the header still identifies the entry.
            let entry = entry.or_else(|| running.shard.group(group).unwrap().entry(index).cloned());
            // Entries that were removed by a snapshot or by retention were compared when they were
            // committed.
            let Some(entry) = entry else { continue };
            check(node, group, committed, &entry, durability);
            if entry.header.kind == Kind::Records {
                batches.insert(entry.header.base_offset, index);
            }
        }
    }

    /// Returns how many membership changes were not completed by the leader that started them.
    ///
    /// A leader that is not part of the new membership must not complete a change. `stays` returns
    /// whether a replica is a member after an index.
    pub fn changes_completed_by_next_leader(
        &self,
        group: LogId,
        stays: impl Fn(u64, ReplicaId) -> bool,
    ) -> u64 {
        let mut entered_in = None;
        let mut count = 0;
        for committed in self.committed_of(group) {
            let term = committed.header.term;
            match committed.payload.as_deref() {
                Some([_, ENTER, ..]) if committed.header.kind == Kind::Membership => {
                    entered_in = Some(term);
                }
                Some([_, LEAVE, ..]) if committed.header.kind == Kind::Membership => {
                    let leader = |term| self.leaders.get(&(group, term));
                    let index = committed.header.index;
                    assert!(
                        leader(term).is_none_or(|leader| stays(index, *leader)),
                        "{group}: the removed leader {:?} completed the change at {index}",
                        leader(term)
                    );
                    let is_other = entered_in.is_some_and(|before| leader(before) != leader(term));
                    count += u64::from(is_other);
                }
                _ => {}
            }
        }
        count
    }

    /// Returns the committed record batch with this base offset.
    pub fn at_offset(&self, group: LogId, base_offset: u64) -> Option<&CommittedEntry> {
        let index = *self.batches.get(&group)?.get(&base_offset)?;
        self.committed.get(&group)?.get(&index)
    }

    pub fn committed_of(&self, group: LogId) -> impl Iterator<Item = &CommittedEntry> {
        self.committed.get(&group).into_iter().flat_map(BTreeMap::values)
    }
}

fn check(
    node: &Node,
    group: LogId,
    committed: &mut BTreeMap<u64, CommittedEntry>,
    entry: &Entry,
    durability: Durability,
) {
    let header = entry.header;
    let is_present = entry.payload.len() == header.payload_len as usize;
    let payload = is_present.then(|| entry.payload.clone());
    if let Some(payload) = &payload {
        assert_eq!(crc32fast::hash(payload), header.payload_crc, "{group}: entry {}", header.index);
    }
    let before = committed.get(&(header.index - 1)).map(|before| before.header.end_offset());
    assert!(
        before.is_none_or(|end| end == header.base_offset)
            || (header.kind == Kind::Mirrored && before < Some(header.base_offset))
            || durability == Durability::Memory,
        "{group}: entry {} starts at {}, but the previous one ends at {before:?}",
        header.index,
        header.base_offset
    );
    let Some(known) = committed.get_mut(&header.index) else {
        committed.insert(header.index, CommittedEntry { header, payload });
        return;
    };
    let is_same =
        known.header.chain_checksum == header.chain_checksum && known.header.term == header.term;
    if !is_same && durability == Durability::Memory {
        // A power failure of a majority has lost the entry and all entries after it.
        committed.split_off(&header.index);
        committed.insert(header.index, CommittedEntry { header, payload });
        return;
    }
    assert!(
        is_same,
        "node {} committed a different entry {} of {group}: {header:?}, expected {:?}",
        node.id, header.index, known.header
    );
    known.payload = known.payload.take().or(payload);
}

/// Returns the record batches among the entries, with their payloads.
pub fn batches<'a>(
    committed: impl Iterator<Item = &'a CommittedEntry>,
) -> impl Iterator<Item = (&'a EntryHeader, Option<&'a bytes::Bytes>)> {
    let batches = committed.filter(|committed| committed.header.kind == Kind::Records);
    batches.map(|committed| (&committed.header, committed.payload.as_ref()))
}

/// Checks that a follower publishes only entries that are on its disk. Readers could get replaced
/// entries otherwise.
fn check_readable(published: &ReplicaStatus, replica: &Group) {
    let index = published.committed_index;
    assert!(
        published.role == Role::Leader || index <= replica.persisted() || replica.fault().is_some(),
        "{}: follower {} published {index} with {} stored",
        replica.id(),
        replica.replica(),
        replica.persisted()
    );
}

/// Checks that a candidate is at most one change behind the voters in its log. Two majorities could
/// be disjoint otherwise.
fn check_candidate(replica: &Group) {
    if replica.role() != Role::Candidate {
        return;
    }
    let uncommitted = (replica.committed() + 1..=replica.last_index()).map(|at| replica.entry(at));
    let changes = uncommitted.flatten().filter(|entry| entry.header.kind == Kind::Membership);
    assert!(
        changes.count() < 2,
        "{}: {} campaigns with old voters",
        replica.id(),
        replica.replica()
    );
}
