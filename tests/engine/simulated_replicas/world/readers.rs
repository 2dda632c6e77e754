//! Simulates readers on all nodes. Entries below the high watermark must never change.

use quipu_engine::raft::{Durability, ReplicaStatus, Role};
use quipu_engine::storage::{Access, Entry, Error, LogReader};
use quipu_protocol::types::NodeId;

use super::{Event, World};

const READ_BYTES: usize = 4 * 1024;

impl World {
    /// Reads from a random replica up to its published high watermark.
    pub(super) fn read(&mut self) {
        let next_us = self.rng.between(1, 2 * self.plan.read_every_ms * 1000);
        self.after(next_us, Event::Read);
        let id = NodeId(self.rng.between(1, self.plan.nodes));
        let group = *self.rng.pick(&self.groups).expect("there is a group");
        let node = &self.nodes[&id];
        let Some(published) = self.published.get(&(id, node.incarnation, group)).copied() else {
            return;
        };
        let running = node.running.as_ref().filter(|running| running.shard.group(group).is_some());
        let Some(reader) = running.and_then(|running| running.disk.reader(group)) else { return };
        let start = reader.log_start_offset();
        let end = published.high_watermark;
        if start >= end {
            return;
        }
        let offset = self.rng.between(start, end - 1);
        let entries = match read_from(&reader, offset) {
            Ok(Some(entries)) => entries,
            Ok(None) => return self.tally.add("read-before-written", 1),
            Err(error @ Error::Corrupt(_)) if self.plan.damages() => {
                let _ = error;
                return self.tally.add("read-of-corrupt-entry-rejected", 1);
            }
            Err(error) => panic!("cannot read offset {offset}: {error}"),
        };
        for entry in entries.iter().filter(|entry| entry.header.base_offset < end) {
            self.check_read(id, &published, entry);
        }
        self.tally.add("read", 1);
        self.tally.add("read-by-follower", u64::from(published.role != Role::Leader));
    }

    fn check_read(&self, id: NodeId, published: &ReplicaStatus, entry: &Entry) {
        let group = published.group;
        let header = &entry.header;
        assert_eq!(
            crc32fast::hash(&entry.payload),
            header.payload_crc,
            "node {id}: the payload of entry {} of {group} does not match its header",
            header.index
        );
        if self.plan.durability == Durability::Memory {
            return;
        }
        let committed = self.oracle.committed.get(&group).and_then(|all| all.get(&header.index));
        let known = committed.map(|committed| committed.header.chain_checksum);
        assert_eq!(
            known,
            Some(header.chain_checksum),
            "node {id}: a reader of {group} below {} got entry {header:?}, but the committed \
             one is {:?}",
            published.high_watermark,
            committed.map(|committed| &committed.header)
        );
    }
}

/// Returns the entries from `offset` on, or `None` if the log ends before it.
fn read_from(reader: &LogReader, offset: u64) -> Result<Option<Vec<Entry>>, Error> {
    let index = match reader.index_of_offset(offset, Access::Blocking) {
        Ok(index) if index <= reader.last_index() => index,
        Ok(_) | Err(Error::OffsetOutOfRange { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut entries = Vec::new();
    let last_index = reader.last_index();
    let read = reader.read(index, last_index, READ_BYTES, Access::Blocking, &mut entries);
    if entries.is_empty() {
        read?;
    }
    let first = entries.first().expect("a read must return an entry").header;
    let is_found = offset < first.end_offset();
    assert!(is_found, "requested offset {offset}, but got {first:?}");
    Ok(Some(entries))
}
