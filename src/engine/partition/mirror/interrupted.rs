//! Finds the outcomes of the transactions that were open when a mirror was interrupted.
//!
//! During the interruption, compaction in the origin can delete the entry that ends such a
//! transaction. The compacted records still show the outcome, because they include no aborted
//! record:
//!
//! * If the origin has any record of the transaction, then the transaction has committed.
//! * Otherwise, the transaction has aborted, or later records have replaced all of its records. In
//!   both cases, the mirror may hide them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quipu_protocol::batch::{Scratch, verify_stored};

use super::MirrorError;
use crate::partition::transaction::outcomes::{ALL, ended_producer};
use crate::storage::{self, Access, Entry, EntryHeader, LogReader};

/// The transactions that have records in the log of a mirror, but no end.
#[derive(Debug, Default)]
pub struct InterruptedTransactions {
    /// The offsets of each record batch with its producer, in the order of the log.
    batches: Vec<(Range<u64>, u64)>,
    /// The producers of which the origin has a record in `batches`.
    committed: BTreeSet<u64>,
}

impl InterruptedTransactions {
    /// Finds the record batches without an outcome, from `offset` on. Blocks on the disk.
    ///
    /// # Errors
    /// As [`LogReader::read`].
    pub fn find(reader: &LogReader, offset: u64) -> storage::Result<Self> {
        let offset = offset.max(reader.log_start_offset()).max(reader.compacted_end());
        if offset >= reader.log_end_offset() {
            return Ok(Self::default());
        }
        let mut index = reader.index_of_offset(offset, Access::Blocking)?;
        let last_index = reader.last_index();
        let mut open: BTreeMap<u64, Vec<Range<u64>>> = BTreeMap::new();
        while let Some(header) =
            reader.find(index, last_index, Access::Blocking, EntryHeader::is_transactional)?
        {
            index = header.index + 1;
            match ended_producer(&header) {
                Some(ALL) => open.clear(),
                Some(producer) => drop(open.remove(&producer)),
                None => {
                    let offsets = header.base_offset..header.end_offset();
                    open.entry(header.producer_id).or_default().push(offsets);
                }
            }
        }
        let mut batches = Vec::new();
        for (producer, ranges) in open {
            batches.extend(ranges.into_iter().map(|offsets| (offsets, producer)));
        }
        batches.sort_by_key(|(offsets, _)| offsets.start);
        Ok(Self { batches, committed: BTreeSet::new() })
    }

    /// Returns the offsets at which the records of the origin decide the outcomes. Returns `None`
    /// if no transaction is interrupted.
    pub fn offsets(&self) -> Option<Range<u64>> {
        let (first, _) = self.batches.first()?;
        let (last, _) = self.batches.last()?;
        Some(first.start..last.end)
    }

    /// Notes a batch of the origin's compacted records.
    ///
    /// # Errors
    /// [`MirrorError::Damaged`] if the batch is invalid.
    pub fn note(&mut self, entry: &Entry) -> Result<(), MirrorError> {
        let EntryHeader { base_offset, record_count, .. } = entry.header;
        assert!(entry.header.is_compacted(), "the batch at {base_offset} can be an aborted one");
        let mut scratch = Scratch::default();
        let batch = verify_stored(&entry.payload, None, record_count, &mut scratch)
            .map_err(|error| MirrorError::Damaged(error.to_string()))?;
        for record in batch.records() {
            let offset = base_offset + u64::from(record.offset_delta);
            let n = self.batches.partition_point(|(offsets, _)| offsets.end <= offset);
            if let Some((offsets, producer)) = self.batches.get(n)
                && offsets.contains(&offset)
            {
                self.committed.insert(*producer);
            }
        }
        Ok(())
    }

    /// Returns the producers whose transactions have committed. The caller must have noted all
    /// records of the origin at [`Self::offsets`].
    pub fn into_committed(self) -> Vec<u64> {
        self.committed.into_iter().collect()
    }
}
