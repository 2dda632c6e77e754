//! A pass of compaction over the log of a replica.
//!
//! A pass first notes the latest record of each key, from the last compacted record on. Then it
//! writes all earlier records again without the replaced ones, the oldest first. So at any time,
//! also after a crash between two files, a record is missing only if a later one with its key is
//! there.
//!
//! # Invariants
//! * Only a committed record in the same log can replace an earlier one. Otherwise, the latest
//!   value of a key could be lost.
//! * A pass stops if a repair has restored records that the pass has not compared, because a
//!   deleted key could reappear.

use std::collections::VecDeque;
use std::ops::Range;

use quipu_protocol::batch::compact::KeyTable;
use quipu_protocol::batch::{Scratch, verify_stored};

use super::CompactError;
use super::writer::{RecordWriter, is_tombstone};
use crate::partition::{CommittedLog, Compact, FetchError, Handle};
use crate::storage::{self, Access, Compacted, Entry, LogReader};

/// Bytes that are read at once.
const READ_BYTES: usize = 1 << 20;

/// Returns the records that are committed now. Retention can delete some at any time during a pass.
type CurrentLog<'a> = &'a dyn Fn() -> CommittedLog<'a>;
/// Receives the number of bytes of each read, and may block.
type Pace<'a> = &'a mut dyn FnMut(usize);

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

/// Runs a whole [`Pass`]. Blocks on the disk.
///
/// # Errors
/// [`CompactError`]. The files that were completed before stay.
pub fn compact(
    handle: &Handle,
    goal: &Compact,
    memory_bytes: usize,
    pace: Pace<'_>,
) -> Result<CompactReport, CompactError> {
    let log = &|| handle.committed();
    let mut pass = Pass::begin(log, goal, memory_bytes, pace)?;
    while pass.write_file(log, pace)? {}
    Ok(pass.report)
}

/// A pass that has noted the keys, and writes one file after the other.
pub struct Pass {
    keys: KeyTable,
    /// `keys` has the records at these offsets. Earlier records were compared with each other
    /// already.
    noted: Range<u64>,
    /// Tombstones are removed before this offset.
    deleted_before: u64,
    /// The offsets of the files that remain to be written.
    files: VecDeque<Range<u64>>,
    report: CompactReport,
}

impl std::fmt::Debug for Pass {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a pass with the keys of {:?} writes {:?}", self.noted, self.files)
    }
}

impl Pass {
    /// Begins to compact a replica up to `goal.before`. Blocks on the disk. The latest records of
    /// up to `memory_bytes / 20` keys fit into the memory.
    ///
    /// # Errors
    /// [`CompactError`]. The log is unchanged.
    pub fn begin(
        log: CurrentLog<'_>,
        goal: &Compact,
        memory_bytes: usize,
        pace: Pace<'_>,
    ) -> Result<Self, CompactError> {
        let reader = log().reader;
        let compared = compared_before(log());
        let before = between_entries(reader, goal.before.min(log().status.high_watermark))?;
        let has_new = compared < before;
        let mut pass = Self {
            keys: KeyTable::new(if has_new { memory_bytes } else { 0 }, compared),
            noted: compared..before.max(compared),
            deleted_before: goal.removable_before(),
            files: VecDeque::new(),
            report: CompactReport { is_complete: true, ..CompactReport::default() },
        };
        pass.note_keys(log, pace)?;
        let end = between_entries(reader, pass.noted.end)?.max(reader.compacted_end());
        pass.files = ranges(reader, log().log_start(), end).into();
        if !has_new {
            // No new record can replace an earlier record, so only tombstones and the records
            // before the log start are to be removed.
            let log_start = log().status.log_start;
            let has_deleted = reader.has_compacted_before(log_start)?;
            pass.files.retain(|range| {
                (has_deleted && range.contains(&log_start)) || has_deletable(reader, goal, range)
            });
        }
        Ok(pass)
    }

    /// Notes the latest record of each key, as far as the memory suffices.
    fn note_keys(&mut self, log: CurrentLog<'_>, pace: Pace<'_>) -> Result<(), CompactError> {
        let mut scratch = Scratch::default();
        let mut next = self.noted.start;
        while next < self.noted.end {
            let (entries, after) = self.read(log, next..self.noted.end, pace)?;
            for entry in &entries {
                let base_offset = entry.header.base_offset;
                let count = entry.header.record_count;
                let batch = verify_stored(&entry.payload, None, count, &mut scratch)
                    .map_err(|error| CompactError::Batch { offset: base_offset, error })?;
                for record in batch.records() {
                    let offset = base_offset + u64::from(record.offset_delta);
                    // A transfer can have ended within a batch, whose first records were then read
                    // before.
                    if !(next..self.noted.end).contains(&offset) {
                        continue;
                    }
                    let Some(key) = record.key else { continue };
                    if self.keys.insert(key, offset).is_err() {
                        // The key table is full. The next pass continues with this record.
                        self.noted.end = offset;
                        self.report.is_complete = false;
                        return Ok(());
                    }
                }
            }
            next = after;
        }
        Ok(())
    }

    /// Writes the records of the next file again, without the replaced ones. Returns false if no
    /// file was left. Blocks on the disk.
    ///
    /// # Errors
    /// [`CompactError`]. The pass must not continue.
    pub fn write_file(
        &mut self,
        log: CurrentLog<'_>,
        pace: Pace<'_>,
    ) -> Result<bool, CompactError> {
        let Some(range) = self.files.pop_front() else { return Ok(false) };
        let mut writer = RecordWriter::new(log().reader, range.start)?;
        // DURABILITY: records of another replica may have replaced a damaged file. They can be
        // older than records whose keys were not noted. The writer detects later changes.
        if compared_before(log()) < self.noted.start {
            return Err(CompactError::Changed);
        }
        // Retention can have deleted a part of the range.
        let mut next = range.start.max(log().status.log_start);
        while next < range.end {
            let (entries, after) = self.read(log, next..range.end, pace)?;
            let Self { keys, noted, deleted_before, report, .. } = self;
            for entry in &entries {
                writer.add(entry, |offset, record| {
                    if !(next..range.end).contains(&offset) {
                        return false;
                    }
                    report.records += 1;
                    if offset >= noted.end {
                        // The key of this record was not noted, so earlier records of the key
                        // stay. If the record is a tombstone, they would return without it.
                        return true;
                    }
                    let is_replaced = record.key.is_some_and(|key| !keys.is_latest(key, offset));
                    let is_old_tombstone = is_tombstone(record) && offset < *deleted_before;
                    if is_replaced || is_old_tombstone {
                        report.removed += 1;
                        return false;
                    }
                    true
                })?;
            }
            next = after;
        }
        let before = log().reader.compacted();
        let replaced_before = before.replaced_before.max(self.noted.end);
        let state = Compacted { compared_before: self.noted.end, replaced_before, ..before };
        writer.finish(range.end, state).map(|()| true)
    }

    /// Reads committed records. Returns the offset to continue from.
    fn read(
        &self,
        log: CurrentLog<'_>,
        offsets: Range<u64>,
        pace: Pace<'_>,
    ) -> Result<(Vec<Entry>, u64), CompactError> {
        let start = offsets.start;
        let fetched = match log().fetch(offsets, READ_BYTES, Access::Blocking) {
            // Retention has deleted the records.
            Err(FetchError::OutOfRange { .. }) => return Err(CompactError::Changed),
            Err(error @ FetchError::Storage(storage::Error::Corrupt(_))) => {
                // The other replicas delete the same entries when they have compacted them. Then
                // Raft cannot repair them.
                log().reader.want_records(log().log_start()..self.noted.end);
                return Err(error.into());
            }
            fetched => fetched?,
        };
        if fetched.next_offset <= start || log().reader.is_closed() {
            return Err(CompactError::Changed);
        }
        pace(fetched.batches.iter().map(|entry| entry.payload.len()).sum());
        Ok((fetched.batches, fetched.next_offset))
    }
}

/// Returns the offset before which all records were compared with each other.
fn compared_before(log: CommittedLog<'_>) -> u64 {
    log.reader.compacted().compared_before.max(log.log_start())
}

/// Returns true if a compacted file in the range has a tombstone that may be removed.
fn has_deletable(reader: &LogReader, goal: &Compact, range: &Range<u64>) -> bool {
    let files = reader.compacted_files();
    let mut files = files.iter().filter(|file| range.contains(&file.offsets().start));
    files.any(|file| file.state().first_deletion < goal.removable_before())
}

/// Returns `offset`, or the start of the entry that it belongs to. Otherwise, a record batch would
/// be in a compacted file only in part.
fn between_entries(reader: &LogReader, offset: u64) -> Result<u64, CompactError> {
    let compacted_end = reader.compacted_end();
    if offset <= compacted_end.max(reader.log_start_offset()) {
        return Ok(offset);
    }
    let index = reader.index_of_offset(offset, Access::Blocking)?;
    if index > reader.last_index() {
        return Ok(offset);
    }
    let entry = reader.header(index, Access::Blocking)?;
    Ok(entry.base_offset.clamp(compacted_end, offset))
}

/// Returns the ranges of offsets that each become a file: neighbouring compacted files up to the
/// length of a segment, and then each segment.
fn ranges(reader: &LogReader, start: u64, end: u64) -> Vec<Range<u64>> {
    let bytes_max = reader.segment_bytes();
    let mut ranges: Vec<Range<u64>> = Vec::new();
    let mut bytes = 0;
    for file in reader.compacted_files() {
        bytes += file.bytes();
        if bytes <= bytes_max
            && let Some(range) = ranges.last_mut()
        {
            range.end = file.offsets().end;
        } else {
            bytes = file.bytes();
            ranges.push(file.offsets());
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
