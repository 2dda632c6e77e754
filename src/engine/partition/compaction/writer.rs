//! Writes the records that stay into a compacted file.

use quipu_protocol::batch::RecordView;
use quipu_protocol::batch::compact::Merger;

use super::CompactError;
use crate::storage::{self, Compacted, CompactedWriter, Entry, LogReader};

/// Writes records into a compacted file, merged into larger batches.
pub(super) struct RecordWriter {
    writer: CompactedWriter,
    merger: Merger,
    /// Offset of the first tombstone.
    first_deletion: u64,
}

impl RecordWriter {
    /// Begins a file for the records from `start` on.
    pub(super) fn new(reader: &LogReader, start: u64) -> storage::Result<Self> {
        let writer = reader.write_compacted(start)?;
        Ok(Self { writer, merger: Merger::default(), first_deletion: u64::MAX })
    }

    /// Returns the length of the file so far.
    pub(super) fn bytes(&self) -> u64 {
        self.writer.bytes()
    }

    /// Adds the records of the next entry for which `keep` returns true. It gets their offsets,
    /// too.
    pub(super) fn add(
        &mut self,
        entry: &Entry,
        mut keep: impl FnMut(u64, &RecordView<'_>) -> bool,
    ) -> Result<(), CompactError> {
        let offset = entry.header.base_offset;
        let first_deletion = &mut self.first_deletion;
        let merged = self.merger.push(&entry.placed_batch(), |offset, record| {
            let stays = keep(offset, record);
            if stays && is_tombstone(record) {
                *first_deletion = (*first_deletion).min(offset);
            }
            stays
        });
        let merged = merged.map_err(|error| CompactError::Batch { offset, error })?;
        for batch in merged {
            self.writer.append(Entry::of_compacted(0, batch))?;
        }
        Ok(())
    }

    /// Adds the file to the log. It covers all offsets before `end_offset`.
    pub(super) fn finish(mut self, end_offset: u64, state: Compacted) -> Result<(), CompactError> {
        let state = Compacted { first_deletion: self.first_deletion, ..state };
        if let Some(batch) = self.merger.finish() {
            self.writer.append(Entry::of_compacted(0, batch))?;
        }
        if self.writer.finish(end_offset, state)? { Ok(()) } else { Err(CompactError::Changed) }
    }
}

/// Returns true for a record that deletes its key.
pub(super) fn is_tombstone(record: &RecordView<'_>) -> bool {
    record.key.is_some() && record.value.is_none()
}
