//! Finds transactions that a former primary has committed, and that the new primary has aborted.
//!
//! The end of a transaction has no offset. So if a failover loses a commit, both logs have the
//! same record batches, but their readers get different records.

use std::collections::BTreeMap;

use super::MirrorError;
use crate::partition::state::State;
use crate::partition::transaction::outcomes::{ALL, ended_producer, is_aborted};
use crate::storage::{self, Access, EntryHeader, LogReader};

/// A comparison of the outcomes that two logs have after their last common record.
#[derive(Debug)]
pub struct CommitCheck {
    /// The first offsets of the transactions whose end in the origin is still unknown, by producer.
    pending: BTreeMap<u64, u64>,
    first_lost: Option<u64>,
}

impl CommitCheck {
    /// Returns the producers whose first outcome after the record before `common_end` is a commit.
    /// Returns none if the entry of that record has left the log. Blocks on the disk.
    ///
    /// # Errors
    /// As [`LogReader::read`].
    pub fn committed_after(reader: &LogReader, common_end: u64) -> storage::Result<Vec<u64>> {
        if common_end <= reader.log_start_offset().max(reader.compacted_end()) {
            return Ok(Vec::new());
        }
        let mut index = reader.index_of_offset(common_end - 1, Access::Blocking)?;
        let last_index = reader.last_index();
        let is_end = |header: &EntryHeader| ended_producer(header).is_some();
        let mut first_ends = BTreeMap::new();
        while let Some(end) = reader.find(index + 1, last_index, Access::Blocking, is_end)? {
            if end.producer_id == ALL {
                break;
            }
            index = end.index;
            first_ends.entry(end.producer_id).or_insert(end);
        }
        first_ends.retain(|_, end| !is_aborted(end));
        Ok(first_ends.into_keys().collect())
    }

    /// Begins with the origin's checkpoint after the last common record. `committed` is the result
    /// of [`Self::committed_after`].
    ///
    /// # Errors
    /// [`MirrorError::Incompatible`] if the checkpoint cannot be decoded.
    pub fn new(checkpoint: &[u8], committed: &[u64]) -> Result<Self, MirrorError> {
        let decoded = State::from_checkpoint(checkpoint)
            .map_err(|reason| MirrorError::Incompatible(reason.to_owned()))?;
        let mut state = &decoded;
        while let Some(mirror) = state.mirror() {
            state = mirror.state();
        }
        let mut pending = BTreeMap::new();
        for open in state.producers().open_transactions() {
            if let Some(first_offset) = open.first_offset
                && committed.contains(&open.id.producer_id)
            {
                pending.insert(open.id.producer_id, first_offset);
            }
        }
        Ok(Self { pending, first_lost: None })
    }

    /// Notes the next entry of the origin.
    pub fn note(&mut self, header: &EntryHeader) {
        let Some(producer) = ended_producer(header) else { return };
        if producer == ALL {
            // The origin has skipped deleted entries while it was a mirror, and has reported the
            // gap.
            self.pending.clear();
        } else if let Some(offset) = self.pending.remove(&producer)
            && is_aborted(header)
        {
            self.first_lost = Some(self.first_lost.map_or(offset, |first| first.min(offset)));
        }
    }

    /// Returns true if later entries of the origin cannot change the result.
    pub fn is_complete(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the first offset of the transactions that only the origin has aborted.
    pub fn first_lost(&self) -> Option<u64> {
        self.first_lost
    }
}
