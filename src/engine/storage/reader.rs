//! Concurrent reads of a log while its writer appends.
//!
//! # Invariants
//! * The log start offset includes the compacted part, which retention would otherwise delete on
//!   all replicas.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::compacted::Compaction;
use super::entry::{Entry, EntryHeader};
use super::error::{Error, Result};
use super::header::Tip;
use super::log::{facts, measure};
use super::recovery::FaultyRange;
use super::retention;
use super::segment::{Access, Segment};

/// State shared by a log's writer and its readers.
///
/// The writer publishes the list of segments first, then the bytes of entries, then `last_index`.
/// Readers load in the opposite order, so every index up to `last_index` is in a segment they see.
#[derive(Debug)]
pub(super) struct Shared {
    /// Oldest first, never empty.
    pub(super) segments: ArcSwap<Vec<Arc<Segment>>>,
    /// First offset that can be read from the segments.
    pub(super) start_offset: AtomicU64,
    /// Index of the last entry.
    pub(super) last_index: AtomicU64,
    /// Tip after the last entry. Behind a lock, because its fields must match: a mix of old and new
    /// values would make a reader skip entries.
    pub(super) tip: Mutex<Tip>,
    /// Entries that were on disk and cannot be read.
    pub(super) faulty: RwLock<Vec<FaultyRange>>,
    /// Base indices of segments where a read has found corruption that is not in `faulty`.
    pub(super) suspects: Mutex<BTreeSet<u64>>,
    /// Incremented when `faulty` or `suspects` changes.
    pub(super) corruption_changes: Arc<AtomicU64>,
    pub(super) compaction: Compaction,
    pub(super) disk_use: Mutex<DiskUse>,
}

/// The records that a node no longer wants on its disk, for a log that has a part in a bucket. The
/// next round of retention removes them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// Records before this offset leave the disk, as far as the bucket has them.
    pub evicted_before: u64,
    /// True if expired records leave the disk without an upload.
    pub skips_uploads: bool,
}

impl Shared {
    pub(super) fn start_offset(&self) -> u64 {
        self.start_offset.load(Ordering::Acquire)
    }
}

/// A read handle for a log. Cheap to clone.
///
/// Reads return all appended entries, committed or not. Callers limit them to the high watermark.
#[derive(Debug, Clone)]
pub struct LogReader {
    pub(super) shared: Arc<Shared>,
}

/// A consistent view of the segments and the last index.
struct View {
    segments: Arc<Vec<Arc<Segment>>>,
    last_index: u64,
}

impl View {
    /// Returns the position in the list of the segment with `index`.
    fn segment_of(&self, index: u64) -> usize {
        self.segments.partition_point(|segment| segment.base_index() <= index).saturating_sub(1)
    }

    /// Returns the last index of segment `n`.
    fn last_index_of(&self, n: usize) -> u64 {
        assert!(n < self.segments.len(), "there is no segment {n} of {}", self.segments.len());
        let next = self.segments.get(n + 1).map(|next| next.base_index() - 1);
        next.unwrap_or(self.last_index).min(self.last_index)
    }

    fn check_index(&self, requested: u64) -> Result<()> {
        assert!(!self.segments.is_empty(), "a log must have a segment");
        let first = self.segments[0].base_index();
        let last = self.last_index;
        if requested < first || requested > last {
            return Err(Error::IndexOutOfRange { requested, first, last });
        }
        Ok(())
    }
}

impl LogReader {
    /// Returns the index of the first entry.
    pub fn first_index(&self) -> u64 {
        self.shared.segments.load()[0].base_index()
    }

    /// Returns the index of the last entry. For an empty log, this is one below
    /// [`Self::first_index`].
    pub fn last_index(&self) -> u64 {
        self.shared.last_index.load(Ordering::Acquire)
    }

    /// Returns the first readable offset.
    ///
    /// DURABILITY: the start of the segments is read first. It advances after compaction, and then
    /// the part has the records before it. Retention would delete them on all replicas if this was
    /// too high.
    pub fn log_start_offset(&self) -> u64 {
        let segments_start = self.shared.start_offset();
        if self.shared.compaction.end() == 0 {
            return segments_start;
        }
        let part = self.shared.compaction.part();
        let offsets = part.offsets();
        if offsets.is_empty() { segments_start } else { offsets.start.min(segments_start) }
    }

    pub fn disk_use(&self) -> DiskUse {
        *self.shared.disk_use.lock().expect("no thread panics with the lock")
    }

    pub fn set_disk_use(&self, disk_use: DiskUse) {
        *self.shared.disk_use.lock().expect("no thread panics with the lock") = disk_use;
    }

    /// Returns the next offset to be assigned.
    pub fn log_end_offset(&self) -> u64 {
        self.tip().end_offset
    }

    /// Returns the tip after the last entry.
    pub fn tip(&self) -> Tip {
        *self.shared.tip.lock().expect("no holder of the tip panics")
    }

    /// Returns the entries that cannot be read until they are repaired.
    pub fn faulty(&self) -> Vec<FaultyRange> {
        self.shared.faulty.read().expect("no holder of the list panics").clone()
    }

    /// Reads entries from `from_index` up to `last_index` into `out`.
    ///
    /// Stops before the total payload size exceeds `bytes_max`, but returns at least one entry.
    /// Also stops at the end of a segment: callers then continue from there. Payloads are slices of
    /// the mapped file with verified checksums, not copies.
    ///
    /// # Errors
    /// [`Error::WouldBlock`] if `access` is non-blocking and a page is not in memory.
    /// [`Error::IndexOutOfRange`]. [`Error::Corrupt`] at the first corrupt entry, with the valid
    /// ones before it in `out`.
    pub fn read(
        &self,
        from_index: u64,
        last_index: u64,
        bytes_max: usize,
        access: Access,
        out: &mut Vec<Entry>,
    ) -> Result<()> {
        let kept = out.len();
        self.with_view(|view| {
            out.truncate(kept);
            view.check_index(from_index)?;
            let n = view.segment_of(from_index);
            let last = last_index.min(view.last_index_of(n));
            let Some(corrupt_range) = self.first_faulty(from_index, last) else {
                return view.segments[n].read(from_index, last, bytes_max, access, out);
            };
            // An entry in a faulty range may pass its own checks and still differ from the appended
            // one.
            if from_index < corrupt_range.first_index {
                view.segments[n].read(
                    from_index,
                    corrupt_range.first_index - 1,
                    bytes_max,
                    access,
                    out,
                )?;
                if out
                    .last()
                    .is_some_and(|entry| entry.header.index + 1 < corrupt_range.first_index)
                {
                    return Ok(());
                }
            }
            Err(Error::Corrupt(corrupt_range.damage))
        })
    }

    /// Returns the first faulty range between `from_index` and `last_index`.
    fn first_faulty(&self, from_index: u64, last_index: u64) -> Option<FaultyRange> {
        let faulty = self.shared.faulty.read().expect("no holder of the list panics");
        let is_met = |range: &&FaultyRange| {
            from_index.max(range.first_index) <= last_index.min(range.last_index)
        };
        faulty.iter().filter(is_met).min_by_key(|range| range.first_index).cloned()
    }

    /// Returns the header of an entry.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn header(&self, index: u64, access: Access) -> Result<EntryHeader> {
        self.with_view(|view| {
            view.check_index(index)?;
            let n = view.segment_of(index);
            let found = view.segments[n].seek(
                view.last_index_of(n),
                access,
                |rows| rows.at_or_before_index(index),
                |header| header.index == index,
            )?;
            Ok(found.expect("a successful scan passes every index of its segment"))
        })
    }

    /// Returns the header of the first entry between two indices, both included, for which
    /// `is_match` is true. Reads only headers.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn find(
        &self,
        first_index: u64,
        last_index: u64,
        access: Access,
        is_match: impl Fn(&EntryHeader) -> bool,
    ) -> Result<Option<EntryHeader>> {
        self.with_view(|view| {
            if first_index > last_index {
                return Ok(None);
            }
            view.check_index(first_index)?;
            for n in view.segment_of(first_index)..view.segments.len() {
                let segment = &view.segments[n];
                if segment.base_index() > last_index {
                    break;
                }
                let found = segment.seek(
                    last_index.min(view.last_index_of(n)),
                    access,
                    |rows| rows.at_or_before_index(first_index),
                    |header| header.index >= first_index && is_match(header),
                )?;
                if found.is_some() {
                    return Ok(found);
                }
            }
            Ok(None)
        })
    }

    /// Returns the tip of the log as of the entry `index`. Also works for one below
    /// [`Self::first_index`].
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn tip_at(&self, index: u64, access: Access) -> Result<Tip> {
        let view = self.view();
        let after = view.segments[view.segment_of(index + 1)].header().previous;
        if after.index == index {
            return Ok(after);
        }
        self.header(index, access).map(|header| header.tip())
    }

    /// Returns the term of the entry at `index`. Also works for one below [`Self::first_index`].
    ///
    /// Terms never decrease, so a segment that starts and ends with the same term is not read.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn term_at(&self, index: u64, access: Access) -> Result<u64> {
        let view = self.view();
        let n = view.segment_of(index);
        let before = view.segments[n].header().previous;
        let after = view.segments.get(n + 1).map(|next| next.header().previous.term);
        if after == Some(before.term) && index >= before.index {
            return Ok(before.term);
        }
        Ok(self.tip_at(index, access)?.term)
    }

    /// Returns the index of the first entry that ends after `offset`: the one with the record, or
    /// the next one if the log skips the offset. For the log end offset, this is the next index.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], also for [compacted](Self::read_compacted) records, or as
    /// [`Self::read`].
    pub fn index_of_offset(&self, offset: u64, access: Access) -> Result<u64> {
        let log_start = self.shared.start_offset();
        let Tip { index: last_index, end_offset: log_end, .. } = self.tip();
        if offset < log_start || offset > log_end {
            return Err(Error::OffsetOutOfRange { requested: offset, log_start, log_end });
        }
        if offset == log_end {
            return Ok(last_index + 1);
        }
        self.with_view(|view| {
            // Retention may have removed the offset in the meantime.
            let log_start = self.shared.start_offset();
            if offset < log_start {
                return Err(Error::OffsetOutOfRange { requested: offset, log_start, log_end });
            }
            let starts = view.segments.partition_point(|s| s.base_offset() <= offset);
            let n = starts.saturating_sub(1);
            let found = view.segments[n].seek(
                view.last_index_of(n),
                access,
                |rows| rows.at_or_before_offset(offset),
                |header| offset < header.end_offset(),
            )?;
            // If the segment ends with skipped offsets, the next one continues after them.
            Ok(found.map_or(view.last_index_of(n) + 1, |header| header.index))
        })
    }

    /// Returns the offset after the last entry that is older than `time_ms`, or `None` if there is
    /// no such entry.
    ///
    /// Entries are in the order of their real times. So an entry has a wrong time if it lies
    /// outside of `possible`, or before the time of an earlier entry. It then counts as old as the
    /// next entry with a right time.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn offset_after(
        &self,
        time_ms: i64,
        possible: Range<i64>,
        access: Access,
    ) -> Result<Option<u64>> {
        self.with_view(|view| {
            let mut found = None;
            let mut latest_ms = possible.start;
            let part = self.shared.compaction.part();
            let compacted = part
                .files()
                .iter()
                .map(|file| (file.segment(), file.last_index(), Some(file.end())));
            let segments = view.segments.iter().enumerate().map(|(n, segment)| {
                let next = view.segments.get(n + 1).map(|next| next.header().previous);
                let end = next.map(|last| (last.append_time_ms, last.end_offset));
                (segment, view.last_index_of(n), end)
            });
            for (segment, last_index, last) in compacted.chain(segments) {
                // Within a segment, append times ascend.
                let last = last.filter(|(last_ms, _)| *last_ms < time_ms);
                let older = Cell::new(last);
                let mut newer = None;
                if last.is_none() {
                    newer = segment.seek(
                        last_index,
                        access,
                        |rows| rows.before_time(time_ms),
                        |header| {
                            let is_older = header.append_time_ms < time_ms;
                            if is_older {
                                older.set(Some((header.append_time_ms, header.end_offset())));
                            }
                            !is_older
                        },
                    )?;
                }
                if let Some((older_ms, end_offset)) = older.get().filter(|(t, _)| *t >= latest_ms) {
                    latest_ms = older_ms;
                    found = Some(end_offset);
                }
                if newer.is_some_and(|newer| possible.contains(&newer.append_time_ms)) {
                    break;
                }
            }
            Ok(found)
        })
    }

    /// Returns the latest checkpoint at or before `index`, and the tip at which it was taken.
    ///
    /// Returns `None` if no segment starts with one.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is corrupt. An earlier one may still be valid.
    pub fn checkpoint_before(&self, index: u64) -> Result<Option<(Tip, Bytes)>> {
        let view = self.view();
        let mut candidates = view.segments.iter().rev();
        let found = candidates.find(|segment| {
            segment.header().has_checkpoint && segment.header().previous.index <= index
        });
        found.map(|segment| Ok((segment.header().previous, segment.checkpoint()?))).transpose()
    }

    /// Returns the offset before which all records must be deleted, so that the commands between
    /// them take less space. `None` while they take at most as much as the records may have, or as
    /// one segment of the configured length.
    pub fn end_of_excess_commands(&self, kept_bytes: u64) -> Option<u64> {
        let segments = self.segments();
        let bytes_max = kept_bytes.max(segments[0].config().segment_bytes);
        let excess = retention::excess_commands(&facts(&segments), bytes_max);
        (excess > 0).then(|| segments[excess].base_offset())
    }

    /// Returns about how many bytes the entries from `offset` on have in the segments.
    pub fn bytes_from(&self, offset: u64) -> u64 {
        let segments = self.segments();
        let ends =
            segments.iter().skip(1).map(|next| next.base_offset()).chain([self.log_end_offset()]);
        let bytes = |(segment, end): (&Arc<Segment>, u64)| {
            let start = segment.base_offset();
            let offsets = end.saturating_sub(start).max(1);
            let left = end.saturating_sub(offset.max(start));
            (segment.used_bytes().0 as f64 * left as f64 / offsets as f64) as u64
        };
        segments.iter().zip(ends).map(bytes).sum()
    }

    /// Returns the size of all entries and checkpoints, and of compacted files. May block on the
    /// disk.
    pub fn used_bytes(&self) -> u64 {
        let compacted: u64 = self.compacted_files().iter().map(|file| file.bytes()).sum();
        let segments = self.segments();
        measure(&segments);
        let used = segments.iter().map(|segment| segment.used_bytes().0);
        compacted + used.sum::<u64>()
    }

    /// Returns the current segments, oldest first.
    pub fn segments(&self) -> Arc<Vec<Arc<Segment>>> {
        self.shared.segments.load_full()
    }

    fn view(&self) -> View {
        let last_index = self.last_index();
        View { segments: self.segments(), last_index }
    }

    /// Runs `read` on a view. If it fails and the log was changed during the read, runs it once
    /// more: a truncation or repair may have caused the failure.
    fn with_view<T>(&self, mut read: impl FnMut(&View) -> Result<T>) -> Result<T> {
        let view = self.view();
        let result = read(&view);
        let has_changed = || {
            !Arc::ptr_eq(&view.segments, &self.segments()) || self.last_index() < view.last_index
        };
        if matches!(&result, Err(Error::Corrupt(_) | Error::Io { .. })) && has_changed() {
            return self.mark_if_corrupt(read(&self.view()));
        }
        self.mark_if_corrupt(result)
    }

    /// Marks the segment of a failed read as suspect.
    fn mark_if_corrupt<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(Error::Corrupt(damage)) = &result {
            self.mark_suspect(damage);
        }
        result
    }
}
