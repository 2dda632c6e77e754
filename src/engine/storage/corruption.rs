//! Corruption in an open log: suspected segments, known corrupt entries, and the entries needed for
//! repair.
//!
//! A failed read marks its whole segment as suspect. A thread that may block then verifies the
//! segment and records the corrupt entries. Reads of these fail at once, all other reads continue.
//! [`Log::missing_entries`] returns the entries that [`Log::repair`] needs.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::error::{Corruption, Error, Result};
use super::header::{COPY_POSITIONS, SegmentHeader};
use super::log::Log;
use super::reader::{LogReader, Shared};
use super::recovery::{self, FaultyRange};
use super::scan::Scan;
use super::segment::{Access, Segment};

/// The missing entries of the oldest corrupt segment of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingEntries {
    /// Ranges of indices, inclusive and ascending; at least one.
    pub missing: Vec<(u64, u64)>,
    /// Index and term of an entry that is certainly part of the log, at or after the last missing
    /// one.
    pub anchor: (u64, u64),
}

impl Shared {
    /// Counts a change to the known or suspected corruption, or to the missing records.
    pub(super) fn note_corruption(&self) {
        self.corruption_changes.fetch_add(1, Ordering::Release);
    }
}

impl LogReader {
    /// Returns true if no entry is known to be corrupt.
    pub fn is_whole(&self) -> bool {
        let faulty = self.shared.faulty.read().expect("no holder of the list panics");
        faulty.iter().all(|range| range.first_index > range.last_index)
    }

    /// Returns the damage if the first segments are lost. Other corruption is repaired with the
    /// entries of another replica.
    pub fn missing_start(&self) -> Option<Corruption> {
        let first = self.first_index();
        let mut faulty = self.faulty().into_iter();
        faulty.find(|range| range.first_index < first).map(|range| range.damage)
    }

    /// Returns the base indices of segments where a read has failed since the last call.
    pub fn drain_suspects(&self) -> Vec<u64> {
        let mut suspects = self.shared.suspects.lock().expect("no holder of the list panics");
        std::mem::take(&mut *suspects).into_iter().collect()
    }

    /// Marks the segment of a failed read as suspect unless the corruption is already known.
    pub(super) fn mark_suspect(&self, damage: &Corruption) {
        let faulty = self.shared.faulty.read().expect("no holder of the list panics");
        if faulty.iter().any(|range| range.damage == *damage) {
            return;
        }
        drop(faulty);
        let segments = self.segments();
        let mut suspects = self.shared.suspects.lock().expect("no holder of the list panics");
        let found = segments.iter().filter(|segment| segment.path() == damage.file);
        suspects.extend(found.map(|segment| segment.base_index()));
        self.shared.note_corruption();
    }

    /// Reads the segment that starts at `base_index` from the disk and records corrupt entries.
    /// Checks only entries written before the call. Returns true if it found new corruption.
    ///
    /// # Errors
    /// [`Error::Io`] if the file cannot be opened. An unreadable sector counts as corruption.
    pub fn verify_segment(&self, base_index: u64) -> Result<bool> {
        let log_last = self.last_index();
        let segments = self.segments();
        let Some(n) = segments.iter().position(|s| s.base_index() == base_index) else {
            return Ok(false);
        };
        let segment = &segments[n];
        let last_index = segments.get(n + 1).map_or(log_last, |next| next.base_index() - 1);
        let found = damaged_entries(segment, last_index.min(log_last), &mut |_| {});
        // Ignore corruption in a segment that was replaced during the scan.
        let is_part = self.segments().iter().any(|part| Arc::ptr_eq(part, segment));
        match found {
            Ok(found) if is_part && !segment.is_removed() => Ok(self.note_faulty(&found)),
            Err(error) if is_part && !segment.is_removed() => Err(error),
            _ => Ok(false),
        }
    }

    /// Verifies the segment of the entry at `index`. Returns the last index of the segment, or
    /// `None` if the entry or a later one of the segment is corrupt.
    ///
    /// # Errors
    /// As [`Self::verify_segment`].
    pub fn verify_from(&self, index: u64) -> Result<Option<u64>> {
        let log_last = self.last_index();
        let segments = self.segments();
        let next = segments.partition_point(|segment| segment.base_index() <= index);
        let last_index = segments.get(next).map_or(log_last, |next| next.base_index() - 1);
        let Some(n) = next.checked_sub(1) else { return Ok(None) };
        self.verify_segment(segments[n].base_index())?;
        let is_hit =
            |range: &FaultyRange| range.first_index <= last_index && index <= range.last_index;
        Ok((!self.faulty().iter().any(is_hit)).then_some(last_index))
    }

    /// Reads the segment that starts at `base_index` from the disk and records corruption. Unlike
    /// [`Self::verify_segment`], also checks the copies of the header and the checkpoint, unless
    /// the segment is active.
    ///
    /// `pace` receives the number of bytes of each read and may block, to limit the load on the
    /// disk.
    ///
    /// # Errors
    /// [`Error::Io`] if the file cannot be opened. An unreadable sector counts as corruption.
    pub fn scrub_segment(
        &self,
        base_index: u64,
        pace: &mut dyn FnMut(u64),
    ) -> Result<Vec<FaultyRange>> {
        let segments = self.segments();
        let n = segments.partition_point(|segment| segment.base_index() < base_index);
        let (Some(segment), Some(next)) = (segments.get(n), segments.get(n + 1)) else {
            self.verify_segment(base_index)?;
            return Ok(Vec::new());
        };
        let mut found = damaged_entries(segment, next.base_index() - 1, pace)?;
        found.extend(damaged_head(segment)?);
        if segment.is_removed() {
            return Ok(Vec::new());
        }
        // The index of a corrupt segment is rebuilt on its next use and then skips the corrupt
        // entries.
        if !found.is_empty() {
            segment.drop_index()?;
        }
        self.note_faulty(&found);
        Ok(found)
    }

    /// Records corrupt entries. Returns true if any of them were unknown.
    fn note_faulty(&self, found: &[FaultyRange]) -> bool {
        let mut faulty = self.shared.faulty.write().expect("no holder of the list panics");
        let before = faulty.len();
        for range in found {
            let is_known = |known: &FaultyRange| {
                known.first_index <= range.first_index && range.last_index <= known.last_index
            };
            if !faulty.iter().any(is_known) {
                tracing::error!(damage = %range.damage, "entries are corrupt");
                faulty.push(range.clone());
            }
        }
        if faulty.len() > before {
            self.shared.note_corruption();
        }
        faulty.len() > before
    }
}

impl Log {
    /// Returns the missing entries of the oldest corrupt segment. Returns `None` if no entry is
    /// missing, or if the start of the log is corrupt: then only a snapshot can repair it.
    pub fn missing_entries(&self) -> Option<MissingEntries> {
        self.missing_after(0)
    }

    /// As [`Self::missing_entries`], but only for segments with missing entries after `index`.
    pub fn missing_after(&self, index: u64) -> Option<MissingEntries> {
        let reader = self.reader();
        if reader.is_whole() {
            return None;
        }
        let segments = reader.segments();
        let mut faulty = reader.faulty();
        let start = segments[0].base_index();
        faulty.retain(|range| range.first_index.max(start) <= range.last_index);
        faulty.sort_by_key(|range| range.first_index);
        let first_index = faulty.iter().find(|range| range.last_index > index)?.first_index;
        let n = segments.partition_point(|segment| segment.base_index() <= first_index);
        let n = n.checked_sub(1)?;
        let end = segments.get(n + 1).map_or(self.tip, |next| next.header().previous);
        // A repair needs all missing entries of the segment, also those up to `index`.
        let indices = segments[n].base_index()..=end.index;
        let mut missing: Vec<(u64, u64)> = Vec::new();
        for range in faulty.iter().filter(|range| indices.contains(&range.first_index)) {
            let after = missing.last().map_or(0, |(_, last)| *last);
            let first = range.first_index.max(after + 1);
            let last = range.last_index;
            if first <= last {
                missing.push((first, last.min(end.index)));
            }
        }
        // A truncation can remove entries while a reader finds out that they are corrupt.
        (!missing.is_empty()).then_some(MissingEntries { missing, anchor: (end.index, end.term) })
    }
}

impl LogReader {
    /// Returns the term of the entry at `index`. For a corrupt entry, this works if the entries
    /// around the corrupt range have the same term.
    ///
    /// # Errors
    /// As [`LogReader::read`].
    pub fn term_around(&self, index: u64) -> Result<u64> {
        let read = self.term_at(index, Access::Blocking);
        let is_hit = |range: &FaultyRange| range.first_index <= index && index <= range.last_index;
        let range = self.faulty().into_iter().find(is_hit);
        match (read, range) {
            (Err(Error::Corrupt(damage)), Some(range)) => {
                let before = self.term_at(range.first_index - 1, Access::Blocking)?;
                let after = self.term_at(range.last_index + 1, Access::Blocking)?;
                if before == after { Ok(before) } else { Err(Error::Corrupt(damage)) }
            }
            (read, _) => read,
        }
    }
}

/// Reads a segment from the disk and returns its corrupt entries up to `last_index`.
fn damaged_entries(
    segment: &Segment,
    last_index: u64,
    pace: &mut dyn FnMut(u64),
) -> Result<Vec<FaultyRange>> {
    let interval_bytes = segment.config().index_interval_bytes;
    let scan = Scan::of(&*segment.open_disk()?, segment.header(), interval_bytes, pace);
    let scan = scan.known(&segment.path())?;
    let ranges =
        recovery::decide_scan(&scan, last_index, true).faulty_ranges(&scan, &segment.path());
    if !ranges.is_empty() {
        segment.note_corruption();
        segment.merge_index(scan.index);
    }
    Ok(ranges)
}

/// Returns an empty range for the checkpoint and for each copy of the header that is corrupt.
fn damaged_head(segment: &Segment) -> Result<Vec<FaultyRange>> {
    let file = segment.open_disk()?;
    let base_index = segment.base_index();
    let mut found = Vec::new();
    let mut add = |damage| {
        let last_index = base_index - 1;
        found.push(FaultyRange { first_index: base_index, last_index, damage });
    };
    if let Err(Error::Corrupt(damage)) = segment.check_checkpoint() {
        add(damage);
    }
    for position in COPY_POSITIONS {
        if let Err(error) = SegmentHeader::read(&*file, position) {
            let what = format!("a copy of the segment header: {error}");
            add(Corruption { file: segment.path(), position, what });
        }
    }
    Ok(found)
}
