//! Compaction by key: removes the records of a partition that a later one with the same key has replaced.
//!
//! Each replica compacts its own log, as a [`Compact`] command says. A pass first notes the latest record of each key,
//! from the last compacted record on. Then it writes all earlier records again without the replaced ones, the oldest
//! first. So at any time, also after a crash between two files, a record is missing only if a later one with its key is
//! there.
//!
//! A new replica gets the compacted records from another one, with [`RecordCopy`].

use std::ops::Range;
use std::time::Duration;

use super::command::Compact;
use super::fetch::FetchError;
use super::handle::Handle;
use super::producers::RETRY_WINDOW_MS;
use crate::batch::compact::{KeyTable, Merger};
use crate::batch::{self, RecordView, Scratch, verify_stored};
use crate::storage::{self, Access, Compacted, CompactedWriter, Entry, LogReader};

/// Bytes that are read at once.
const READ_BYTES: usize = 1 << 20;

/// The configuration of compaction by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionConfig {
    /// All records stay for this time. Until then, producers repeat batches, and replicas that were away for a moment
    /// need their entries.
    pub delay: Duration,
    /// Memory for the keys of a partition.
    pub memory_bytes: usize,
    /// The maximum rate at which records are read.
    pub bytes_per_second: u64,
}

impl Default for CompactionConfig {
    fn default() -> Self {
        Self {
            delay: Duration::from_millis(RETRY_WINDOW_MS.cast_unsigned()),
            memory_bytes: 64 << 20,
            bytes_per_second: 64 << 20,
        }
    }
}

impl CompactionConfig {
    /// Returns the time between two checks of all partitions.
    pub fn interval(&self) -> Duration {
        (self.delay / 5).clamp(Duration::from_millis(100), Duration::from_secs(60))
    }
}

/// Reason why a pass or a copy ended early.
#[derive(Debug, thiserror::Error)]
pub enum CompactError {
    /// A record cannot be read.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The content of an entry is not a valid record batch.
    #[error("the record batch at offset {offset} is invalid: {error}")]
    Batch { offset: u64, error: batch::Error },
    /// No other replica has returned records.
    #[error("the records from offset {offset} on are missing: {reason}")]
    Missing { offset: u64, reason: String },
    /// A mistake in this program. It is in the log.
    #[error("the thread panicked; please report it")]
    Panicked,
    /// The replica stops, or another thread has changed the compacted records. The next pass continues.
    #[error("the log has changed")]
    Changed,
}

/// Result of a pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompactReport {
    /// Number of records before the pass.
    pub records: u64,
    /// Number of removed records.
    pub removed: u64,
    /// False if the memory was too small for all keys. The next pass continues.
    pub is_complete: bool,
}

/// Compacts a replica up to `goal.before`. Blocks on the disk. The latest records of up to `memory_bytes / 20` keys fit
/// into the memory. `pace` receives the number of bytes of each read and may block.
///
/// # Errors
/// [`CompactError`]. The files that were completed before stay.
pub fn compact(
    handle: &Handle,
    goal: &Compact,
    memory_bytes: usize,
    pace: &mut dyn FnMut(usize),
) -> Result<CompactReport, CompactError> {
    let reader = handle.reader();
    let start = reader.log_start_offset().max(handle.status().log_start);
    let compared = reader.compacted().compared_before.max(start);
    let before = between_entries(reader, goal.before.min(handle.status().high_watermark))?;
    let report = CompactReport { is_complete: true, ..CompactReport::default() };
    let has_new = compared < before;
    if !has_new && !has_deletable(reader, goal, &(0..u64::MAX)) {
        return Ok(report);
    }
    let keys = KeyTable::new(if has_new { memory_bytes } else { 0 }, compared);
    let deleted_before = goal.removable_before();
    let mut pass =
        Pass { handle, keys, before: before.max(compared), deleted_before, report, pace };
    let mut run = || {
        pass.note_keys(compared)?;
        let end = between_entries(reader, pass.before)?.max(reader.compacted_end());
        for range in ranges(reader, start, end) {
            if has_new || has_deletable(reader, goal, &range) {
                pass.rewrite(range)?;
            }
        }
        Ok(pass.report)
    };
    run().inspect_err(|error| {
        if matches!(error, CompactError::Fetch(FetchError::Storage(storage::Error::Corrupt(_)))) {
            // The other replicas delete the same entries when they have compacted them. Then Raft cannot repair them.
            reader.want_records(start..before);
        }
    })
}

/// Returns true if a compacted file in the range has a tombstone that can go.
fn has_deletable(reader: &LogReader, goal: &Compact, range: &Range<u64>) -> bool {
    let files = reader.compacted_files();
    let mut files = files.iter().filter(|file| range.contains(&file.offsets().start));
    files.any(|file| file.state().first_deletion < goal.removable_before())
}

/// Returns true if a replica has something to compact.
pub fn is_compaction_due(reader: &LogReader, goal: &Compact) -> bool {
    let state = reader.compacted();
    goal.before > state.compared_before || goal.removable_before() > state.first_deletion
}

/// Returns `offset`, or the start of the entry that it belongs to. Otherwise, a record batch would be in a compacted file
/// only in part.
fn between_entries(reader: &LogReader, offset: u64) -> Result<u64, CompactError> {
    let compacted_end = reader.compacted_end();
    if offset <= compacted_end {
        return Ok(offset);
    }
    let index = reader.index_of_offset(offset, Access::Blocking)?;
    if index > reader.last_index() {
        return Ok(offset);
    }
    let entry = reader.header(index, Access::Blocking)?;
    Ok(entry.base_offset.clamp(compacted_end, offset))
}

/// Returns the ranges of offsets that each become a file: neighbouring compacted files up to the length of a segment, and
/// then each segment.
fn ranges(reader: &LogReader, start: u64, end: u64) -> Vec<Range<u64>> {
    let bytes_max = reader.segment_bytes();
    let mut ranges: Vec<Range<u64>> = Vec::new();
    let mut bytes = 0;
    for file in reader.compacted_files() {
        bytes += file.bytes();
        match ranges.last_mut().filter(|_| bytes <= bytes_max) {
            Some(range) => range.end = file.offsets().end,
            None => {
                bytes = file.bytes();
                ranges.push(file.offsets());
            }
        }
    }
    let segments = reader.segments();
    let mut next = ranges.last().map_or(start, |range| range.end);
    let starts = segments.iter().map(|segment| segment.base_offset());
    for boundary in starts.filter(|offset| *offset < end).chain([end]) {
        if next < boundary {
            ranges.push(next..boundary);
            next = boundary;
        }
    }
    ranges
}

struct Pass<'a> {
    handle: &'a Handle,
    keys: KeyTable,
    /// Records are compared with later ones before this offset.
    before: u64,
    /// Tombstones are removed before this offset.
    deleted_before: u64,
    report: CompactReport,
    pace: &'a mut dyn FnMut(usize),
}

impl Pass<'_> {
    /// Notes the latest record of each key from `start` on, as far as the memory suffices.
    fn note_keys(&mut self, start: u64) -> Result<(), CompactError> {
        let mut scratch = Scratch::default();
        let mut next = start;
        while next < self.before {
            let (entries, after) = read(self.handle, next..self.before, self.pace)?;
            for entry in &entries {
                let base_offset = entry.header.base_offset;
                let count = entry.header.record_count;
                let batch = verify_stored(&entry.payload, None, count, &mut scratch)
                    .map_err(|error| CompactError::Batch { offset: base_offset, error })?;
                for record in batch.records() {
                    let offset = base_offset + u64::from(record.offset_delta);
                    let is_new = (start..self.before).contains(&offset);
                    let Some(key) = record.key.filter(|_| is_new) else { continue };
                    if self.keys.insert(key, offset).is_err() {
                        self.before = offset;
                        self.report.is_complete = false;
                        return Ok(());
                    }
                }
            }
            next = after;
        }
        Ok(())
    }

    /// Writes the records of a range again, without the replaced ones.
    fn rewrite(&mut self, range: Range<u64>) -> Result<(), CompactError> {
        let mut copy = RecordCopy::new(self.handle.reader(), range.start)?;
        // Retention can have deleted a part of the range.
        let mut next = range.start.max(self.handle.status().log_start);
        while next < range.end {
            let (entries, after) = read(self.handle, next..range.end, self.pace)?;
            let Self { keys, before, deleted_before, report, .. } = self;
            for entry in &entries {
                copy.add(entry, |offset, record| {
                    if !range.contains(&offset) {
                        return false;
                    }
                    // If the memory was too small for a tombstone, the earlier records of its key are still there.
                    let is_compared = offset < *before;
                    let is_deleted = is_tombstone(record) && offset < *deleted_before;
                    let is_latest = record.key.is_none_or(|key| keys.is_latest(key, offset));
                    let stays = !is_compared || (is_latest && !is_deleted);
                    report.records += 1;
                    report.removed += u64::from(!stays);
                    stays
                })?;
            }
            next = after;
        }
        let before = self.handle.reader().compacted();
        let replaced_before = before.replaced_before.max(self.before);
        let state = Compacted { compared_before: self.before, replaced_before, ..before };
        copy.finish(range.end, state)
    }
}

/// Returns true for a record that deletes its key.
fn is_tombstone(record: &RecordView<'_>) -> bool {
    record.key.is_some() && record.value.is_none()
}

/// Reads committed records. Returns the offset to continue from.
fn read(
    handle: &Handle,
    offsets: Range<u64>,
    pace: &mut dyn FnMut(usize),
) -> Result<(Vec<Entry>, u64), CompactError> {
    let start = offsets.start;
    let fetched = match handle.fetch(offsets, READ_BYTES, Access::Blocking) {
        // Retention has deleted the records.
        Err(FetchError::OutOfRange { .. }) => return Err(CompactError::Changed),
        fetched => fetched?,
    };
    if fetched.next_offset <= start || handle.reader().is_closed() {
        return Err(CompactError::Changed);
    }
    pace(fetched.batches.iter().map(|entry| entry.payload.len()).sum());
    Ok((fetched.batches, fetched.next_offset))
}

/// Writes records into a compacted file, merged into larger batches.
pub struct RecordCopy {
    writer: CompactedWriter,
    merger: Merger,
    /// Offset of the first tombstone.
    first_deletion: u64,
}

impl RecordCopy {
    /// Begins a file for the records from `start` on.
    ///
    /// # Errors
    /// As [`LogReader::write_compacted`].
    pub fn new(reader: &LogReader, start: u64) -> storage::Result<Self> {
        let writer = reader.write_compacted(start)?;
        Ok(Self { writer, merger: Merger::default(), first_deletion: u64::MAX })
    }

    /// Returns the length of the file so far.
    pub fn bytes(&self) -> u64 {
        self.writer.bytes()
    }

    /// Adds the records of the next entry for which `keep` returns true. It gets their offsets, too.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn add(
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
    ///
    /// # Errors
    /// [`CompactError`]. The log is unchanged.
    pub fn finish(mut self, end_offset: u64, state: Compacted) -> Result<(), CompactError> {
        let state = Compacted { first_deletion: self.first_deletion, ..state };
        if let Some(batch) = self.merger.finish() {
            self.writer.append(Entry::of_compacted(0, batch))?;
        }
        if self.writer.finish(end_offset, state)? { Ok(()) } else { Err(CompactError::Changed) }
    }
}
