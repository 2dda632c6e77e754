//! Removes deleted records that would otherwise stay in the files of a log for an unlimited time.
//!
//! | where deleted bytes stay | what removes them |
//! |---|---|
//! | behind the entries of a reused file | [`LogReader::erase_reused_files`] |
//! | in a segment that never fills up | [`LogReader::request_roll`], and then retention |
//! | in a compacted file, before the log start | the next pass of compaction |
//! | in the redo log, and in spare files | [`super::DataDir::erase_copies`] |
//!
//! The caller decides when. Appends do none of this work.
//!
//! # Invariants
//! * Zeros are written only behind the last entry that was ever published in a file, and only while
//!   its log is open. So they reach no acknowledged entry, and no slice of a reader.

use std::sync::Arc;

use super::error::{IoContext as _, Result};
use super::fs::read_exact_at;
use super::header::{Origin, parse_file_name};
use super::reader::LogReader;
use super::segment::{Access, Segment};

/// Bytes that are overwritten and synced at once. An append to the same file waits for one write.
const CHUNK_BYTES: u64 = 1 << 20;

impl LogReader {
    /// Overwrites the bytes that earlier segments have left in the files of this log. Visits each
    /// file once while the log is open. Skips a log that waits for a repair. Blocks on the disk.
    ///
    /// # Errors
    /// The first error of a file. The next call visits that file again. A failed write or sync is
    /// final, unless the disk is full.
    pub fn erase_reused_files(&self) -> Result<()> {
        // DURABILITY: behind the end of a log with a lost tail are entries from which the next
        // recovery learns of the loss. The faults are read before the segments, because they end
        // only after the log has got a new segment.
        if !self.faulty().is_empty() {
            return Ok(());
        }
        let segments = self.segments();
        let mut result = Ok(());
        for (n, segment) in segments.iter().enumerate() {
            if !segment.has_earlier_content() || self.is_closed() {
                continue;
            }
            let erased = self.erase_rest(segment, segments.get(n + 1));
            // Retention can delete a segment, or the node its whole log, at any time.
            if !segment.is_removed() && !self.is_closed() {
                result = result.and(erased);
            }
        }
        result
    }

    /// Overwrites a file from the end of its entries on. `next` is the following segment.
    fn erase_rest(&self, segment: &Arc<Segment>, next: Option<&Arc<Segment>>) -> Result<()> {
        let length = segment.allocated_bytes();
        let mut sealed_end = None;
        if let Some(next) = next {
            // DURABILITY: until a truncation is durable, a crash makes this the last segment again.
            if next.header().origin != Origin::Rolled && !next.is_durably_named() {
                return Ok(());
            }
            if segment.end() == length {
                // An earlier process has sealed the segment, so only the file knows its end.
                sealed_end = Some(segment.find_end(next.header().previous.index)?);
            }
        }
        let entries_end = || sealed_end.unwrap_or_else(|| segment.end());
        // DURABILITY: the mapping keeps the file from being reused for yet another segment.
        let open = segment.open_file(Access::Blocking)?;
        let context = segment.context();
        let mut chunk = Vec::new();
        for start in (entries_end()..length).step_by(CHUNK_BYTES as usize) {
            let end = (start + CHUNK_BYTES).min(length);
            chunk.resize((end - start) as usize, 0);
            read_exact_at(&*open.file, &mut chunk, start).at("read", &segment.path())?;
            if chunk.iter().all(|byte| *byte == 0) {
                continue;
            }
            // DURABILITY: once the log is closed, another `Log` can append to this file. And an
            // append of this log must not come between the reading of the end and the zeros.
            let Some(still_open) = self.shared.compaction.keep_open() else { return Ok(()) };
            let no_appends = segment.lock_end();
            let start = start.max(entries_end()).min(end);
            context.overwrite(&*open.file, start..end, &segment.path())?;
            drop((no_appends, still_open));
            segment.sync_file(&open)?;
        }
        segment.note_erased();
        Ok(())
    }

    /// Asks the writer to roll the log if its active segment has begun `age_ms` or more before
    /// `now_ms`. The records of a segment then have similar ages, and leave together. Blocks on the
    /// disk.
    ///
    /// A segment with only commands is rolled if retention can then delete it, because its commands
    /// and its checkpoint can contain the records that a queue has copied.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn request_roll(&self, now_ms: i64, age_ms: u64) -> Result<()> {
        let segments = self.segments();
        let active = segments.last().expect("a log has a segment to write to");
        let tip = self.tip();
        if tip.index < active.base_index() || tip.end_offset == 0 || !self.faulty().is_empty() {
            return Ok(());
        }
        let has_records = tip.end_offset > active.base_offset();
        if !has_records && active.base_offset() > self.shared.start_offset() {
            return Ok(());
        }
        let first = match active.seek(active.base_index(), Access::Blocking, |_| None, |_| true) {
            Err(_) if active.is_sealed() || active.is_removed() || self.is_closed() => None,
            found => found?,
        };
        // A time in the future is from a wrong clock, and must not postpone the roll.
        if first.is_some_and(|first| first.append_time_ms.abs_diff(now_ms) >= age_ms) {
            active.request_roll();
        }
        Ok(())
    }

    /// Returns true if a compacted file has records both before `offset` and from there on, so that
    /// only a pass of compaction can remove the former. Blocks on the disk.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn has_compacted_before(&self, offset: u64) -> Result<bool> {
        let files = self.compacted_files();
        let Some(file) = files.iter().find(|file| file.offsets().contains(&offset)) else {
            return Ok(false);
        };
        if file.offsets().start == offset {
            return Ok(false);
        }
        match file.segment().seek(file.last_index(), Access::Blocking, |_| None, |_| true) {
            Err(_) if file.segment().is_removed() => Ok(false),
            first => Ok(first?.is_some_and(|first| first.base_offset < offset)),
        }
    }

    /// Returns the first index of the oldest segment on the disk that ends at or before `offset`.
    /// Lists the directory, so that files count whose deletion has failed. Blocks on the disk.
    ///
    /// # Errors
    /// The system's error.
    pub fn oldest_segment_before(&self, offset: u64) -> Result<Option<u64>> {
        let segments = self.segments();
        let needed = segments.iter().rfind(|segment| segment.base_offset() <= offset);
        let needed = needed.unwrap_or(&segments[0]);
        let entries = match needed.context().fs.list(needed.dir()) {
            Err(_) if self.is_closed() => return Ok(None),
            listed => listed.at("list", needed.dir())?,
        };
        let names = entries.iter().filter_map(|entry| parse_file_name(&entry.name));
        let oldest = names.map(|(base_index, _)| base_index).min();
        Ok(oldest.filter(|base_index| *base_index < needed.base_index()))
    }
}
