//! Checks that readers of a compacted group get the same table as from all records. It knows
//! nothing of compaction.

use std::collections::BTreeMap;

use quipu_engine::partition::{CommittedLog, FetchError};
use quipu_engine::storage::{Access, Entry, Error};
use quipu_protocol::batch::{Scratch, verify_stored};
use quipu_protocol::types::NodeId;

use super::{Event, World};

/// A key and its value. Without a value, the record deletes the key.
type Record = (u8, Option<u64>);

/// A reader that began at offset 0.
#[derive(Debug, Default)]
pub(super) struct TableReader {
    started_ms: u64,
    next: u64,
    /// The records by offset.
    records: BTreeMap<u64, Record>,
    /// A record can be missing until the reader has reached this offset.
    complete_at: u64,
}

impl TableReader {
    /// Reads the next records. Returns false at the end of the log.
    fn read(&mut self, log: CommittedLog<'_>, bytes_max: usize) -> Result<bool, FetchError> {
        let start = self.next;
        let fetched = log.fetch(start..u64::MAX, bytes_max, Access::Blocking)?;
        let records = fetched.batches.iter().flat_map(records_of);
        self.records.extend(records.filter(|(offset, _)| *offset >= start));
        self.complete_at = self.complete_at.max(log.reader.compacted().replaced_before);
        self.next = fetched.next_offset;
        Ok(self.next > start)
    }
}

fn records_of(entry: &Entry) -> Vec<(u64, Record)> {
    let mut scratch = Scratch::default();
    let batch =
        verify_stored(&entry.payload, None, entry.header.record_count, &mut scratch).unwrap();
    let records = batch.records().map(|record| {
        let value = record.value.map(|value| u64::from_le_bytes(value[..8].try_into().unwrap()));
        (entry.header.base_offset + u64::from(record.offset_delta), (record.key.unwrap()[0], value))
    });
    records.collect()
}

fn table_of<'a>(records: impl Iterator<Item = &'a Record>) -> BTreeMap<u8, u64> {
    let latest: BTreeMap<_, _> = records.copied().collect();
    latest.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

impl World {
    /// Adds the newly committed records to the history.
    fn update_history(&mut self) {
        while let Some(batch) = self.oracle.at_offset(self.table(), self.history.len() as u64) {
            // The disk of the leader can be damaged.
            let payload = self.clients.payloads[&batch.header.payload_crc].clone();
            let records = records_of(&Entry { header: batch.header, payload });
            self.history.extend(records.into_iter().map(|(_, record)| record));
        }
    }

    /// Reads a whole replica. Returns `None` if it does not run, or is damaged.
    fn read_table(&self, id: NodeId) -> Option<TableReader> {
        let mut reader = TableReader::default();
        while self.continue_reading(&mut reader, id, 1 << 20)? {}
        Some(reader)
    }

    fn continue_reading(
        &self,
        reader: &mut TableReader,
        id: NodeId,
        bytes_max: usize,
    ) -> Option<bool> {
        match self.with_log(id, |log| reader.read(log, bytes_max))? {
            Ok(has_more) => Some(has_more),
            // The replica is behind.
            Err(FetchError::OutOfRange { requested, log_start: 0, .. }) if requested > 0 => None,
            Err(FetchError::Storage(Error::Corrupt(_))) if self.plan.damages() => None,
            Err(error) => panic!("node {id}: cannot read at {}: {error}", reader.next),
        }
    }

    /// Compares the records of a reader at the end of a log with the history.
    fn compare(&mut self, reader: &TableReader, id: NodeId) {
        self.update_history();
        let end = reader.next as usize;
        assert!(
            end <= self.history.len(),
            "node {id} has {end} records, which are not all committed"
        );
        for (offset, record) in &reader.records {
            assert_eq!(
                *record, self.history[*offset as usize],
                "node {id}: offset {offset} has changed"
            );
        }
        if reader.next >= reader.complete_at {
            let (found, expected) =
                (table_of(reader.records.values()), table_of(self.history[..end].iter()));
            assert_eq!(
                found,
                expected,
                "node {id}: another table at {end}, from {reader:?}\n{}",
                self.describe()
            );
            self.tally.add("table-compared", 1);
        }
    }

    /// Checks the table of one replica.
    pub(super) fn check_table(&mut self, id: NodeId) {
        if let Some(reader) = self.read_table(id) {
            self.compare(&reader, id);
        }
    }

    /// Continues a slow reader, with another replica each time.
    pub(super) fn read_slowly(&mut self) {
        let retention_ms = self.plan.delete_retention_ms;
        let pause_ms = if self.rng.chance(100) { retention_ms } else { 0 };
        let next_us = self.rng.between(1, 40_000 + pause_ms * 1000);
        self.after(next_us, Event::ReadTable);
        let now_ms = self.time_us / 1000;
        let is_in_time = |reader: &TableReader| now_ms < reader.started_ms + retention_ms;
        let new = TableReader { started_ms: now_ms, ..TableReader::default() };
        let mut reader = self.table_reader.take().filter(is_in_time).unwrap_or(new);
        let id = NodeId(self.rng.between(1, self.plan.nodes));
        let bytes_max = self.rng.between(1, 8_000) as usize;
        if self.is_member(id) && self.continue_reading(&mut reader, id, bytes_max) == Some(false) {
            self.compare(&reader, id);
            self.tally.add("table-read-from-several-replicas", 1);
        } else {
            self.table_reader = Some(reader);
        }
    }

    /// Returns true if a replica has exactly the latest record of each key, and no tombstone but
    /// the last record. Tombstones may stay while nodes are down.
    pub(super) fn is_compacted(&self, id: NodeId) -> bool {
        let Some(end) = self.with_log(id, |log| log.status.high_watermark) else { return false };
        let is_done = self.goal_on(id).is_some_and(|goal| goal.before == end);
        let Some(reader) = is_done.then(|| self.read_table(id)).flatten() else { return false };
        let keys: BTreeMap<_, _> = reader.records.values().copied().collect();
        let may_stay = |(offset, record): (&u64, &Record)| record.1.is_some() || offset + 1 == end;
        assert!(
            reader.records.contains_key(&(end - 1)),
            "node {id} has removed the last record, before {end}"
        );
        keys.len() == reader.records.len()
            && (self.plan.stops_minority || reader.records.iter().all(may_stay))
    }
}
