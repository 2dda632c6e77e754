//! Transfers compacted records from one replica to another. Raft does not replicate them, because
//! they are before the start of its log.

use std::ops::Range;

use super::CompactError;
use super::writer::RecordWriter;
use crate::partition::{CommittedLog, FetchError};
use crate::storage::{self, Access, Compacted, Entry, LogReader};

/// Records of another replica.
#[derive(Debug)]
pub struct TransferredRecords {
    /// Entries with record batches.
    pub entries: Vec<Entry>,
    /// Offset to continue from.
    pub next_offset: u64,
    /// The state of compaction in the other replica.
    pub state: Compacted,
}

impl TransferredRecords {
    /// Reads about `bytes_max` bytes of records for another replica. Blocks on the disk.
    ///
    /// # Errors
    /// [`FetchError`].
    pub fn read(
        log: CommittedLog<'_>,
        offsets: Range<u64>,
        bytes_max: usize,
    ) -> Result<Self, FetchError> {
        // The state is read first, so that it is never newer than the records.
        let state = log.reader.compacted();
        let start = offsets.start.max(log.log_start());
        if start >= offsets.end {
            return Ok(Self { entries: Vec::new(), next_offset: offsets.end, state });
        }
        let fetched = log.fetch(start..offsets.end, bytes_max, Access::Blocking)?;
        // Another thread may have compacted the records in the meantime.
        let state = state.with(log.reader.compacted());
        Ok(Self { entries: fetched.batches, next_offset: fetched.next_offset, state })
    }
}

/// A compacted file that is filled with the records of other replicas. Each part can come from
/// another replica.
pub struct RecordTransfer {
    writer: RecordWriter,
    /// The offsets that are not copied yet.
    missing: Range<u64>,
    /// The file ends at this length.
    bytes_max: u64,
    state: Option<Compacted>,
}

impl std::fmt::Debug for RecordTransfer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a transfer that lacks {:?}", self.missing)
    }
}

impl RecordTransfer {
    /// Begins a file for a range of [`LogReader::missing_records`]. A long range can need several
    /// files.
    ///
    /// # Errors
    /// As [`LogReader::write_compacted`].
    pub fn new(reader: &LogReader, missing: Range<u64>) -> storage::Result<Self> {
        let writer = RecordWriter::new(reader, missing.start)?;
        // A damaged file is replaced by a single one.
        let may_split = missing.start >= reader.compacted_end();
        let bytes_max = if may_split { reader.segment_bytes() } else { u64::MAX };
        Ok(Self { writer, missing, bytes_max, state: None })
    }

    /// Returns the offsets to ask for next, or `None` if the file is complete.
    pub fn wanted(&self) -> Option<Range<u64>> {
        if self.missing.is_empty() || self.writer.bytes() >= self.bytes_max {
            return None;
        }
        Some(self.missing.clone())
    }

    /// Adds the answer for the [wanted](Self::wanted) offsets. Blocks on the disk.
    ///
    /// # Errors
    /// [`CompactError`]. The transfer must not continue.
    pub fn add(&mut self, found: &TransferredRecords) -> Result<(), CompactError> {
        let part = self.missing.start..found.next_offset.min(self.missing.end);
        for entry in &found.entries {
            self.writer.add(entry, |offset, _| part.contains(&offset))?;
        }
        self.state = Some(self.state.map_or(found.state, |state| state.with(found.state)));
        self.missing.start = part.end;
        Ok(())
    }

    /// Adds the file to the log, and returns the offset after it. Blocks on the disk.
    ///
    /// # Errors
    /// [`CompactError`]. The log is unchanged.
    pub fn finish(self) -> Result<u64, CompactError> {
        let end = self.missing.start;
        self.writer.finish(end, self.state.unwrap_or(Compacted::NOTHING)).map(|()| end)
    }
}
