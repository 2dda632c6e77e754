//! A log: an ordered list of segments with one writer and many readers.
//!
//! Invariants:
//! * Indices are dense, base offsets and terms never decrease, and chain values match. Append times
//!   decrease only at the start of a segment, after a correction of the leader's clock. An entry
//!   that violates this is rejected before anything is written.
//! * A suffix is never overwritten. A truncation leaves the file unchanged and continues in a new
//!   one. So slices held by readers stay valid, and truncated entries cannot reappear.
//! * A file is deleted only after the change that makes it obsolete is durable.
//! * The log always has an active segment.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use bytes::Bytes;
use quipu_protocol::types::LogId;

use super::cleaner::{DeletableAfter, Deletion, RetiredSegment, RetiredSegments};
use super::compacted::{CompactedPart, Compaction};
use super::context::Context;
use super::entry::{Entry, Kind, PAYLOAD_BYTES_MAX};
use super::error::{Error, Result};
use super::header::{Origin, SegmentHeader, Tip};
use super::journal::{Change, RecordKind};
use super::log_store::LogStore;
use super::reader::{LogReader, Shared};
use super::records::{CleanShutdownMark, LogStart, Watermark};
use super::recovery::FaultyRange;
use super::repair::inheritable_checkpoint;
use super::retention::{self, SegmentFacts};
use super::segment::{Access, Segment};
use super::segment_store::AllocationHint;
use super::spare_files::RecycledFiles;
use super::sync::LogSync;

/// The writer of one log.
#[derive(Debug)]
pub struct Log {
    pub(super) context: Arc<Context>,
    pub(super) store: Arc<LogStore>,
    pub(super) id: LogId,
    pub(super) dir: Arc<Path>,
    pub(super) shared: Arc<Shared>,
    pub(super) sync: Arc<LogSync>,
    pub(super) tip: Tip,
    pub(super) next_generation: u64,
    /// Maximum length of a segment that is created now.
    pub(super) segment_bytes: u64,
    /// Size limit of the log at the last retention run.
    pub(super) kept_bytes: Option<u64>,
    /// Segments that are no longer part of the log but not yet deleted.
    pub(super) retired: Arc<Mutex<RetiredSegments>>,
    pub(super) lost_tail: Option<LostTail>,
}

/// Entries at the end of a log that were durable but are lost. The replica has acknowledged them,
/// so the log rejects appends until they are repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostTail {
    /// First missing index.
    pub first_index: u64,
    /// Last missing index, inclusive.
    pub last_index: u64,
    /// Term of the last missing entry, or a higher term if it is unknown.
    pub last_term: u64,
}

impl Log {
    /// Creates a log after `tip`, or an empty one for [`Tip::EMPTY`]. Nothing is durable until the
    /// first sync.
    pub(super) fn create(
        store: &Arc<LogStore>,
        id: LogId,
        tip: Tip,
        checkpoint: &[u8],
    ) -> Result<Self> {
        let context = &store.segments.context;
        let dir: Arc<Path> = context.log_dir(id).into();
        let made = context.fs.create_dir_all(&dir);
        made.map_err(|error| Error::io("create", &dir, error))?;
        let origin = if tip == Tip::EMPTY { Origin::Rolled } else { Origin::Reset };
        let header = SegmentHeader {
            log: id,
            salt: context.fs.salt(),
            generation: 1,
            created_generation: 1,
            previous: tip,
            previous_base_index: 0,
            checkpoint_len: checkpoint_len(checkpoint),
            checkpoint_crc: crc32fast::hash(checkpoint),
            origin,
            has_checkpoint: true,
            is_recycled: false,
        };
        let full = context.config.segment_bytes;
        let hint = AllocationHint::SmallLog;
        let segment = Segment::create(&store.segments, &dir, header, checkpoint, hint, full)?;
        let sync = store.new_sync(id, tip.index, true);
        sync.note_appended(&segment, tip.index);
        let shared = Shared {
            disk_use: Mutex::default(),
            segments: ArcSwap::from_pointee(vec![segment]),
            start_offset: tip.end_offset.into(),
            last_index: tip.index.into(),
            tip: tip.into(),
            faulty: Vec::new().into(),
            suspects: Mutex::default(),
            corruption_changes: context.corruption_changes.clone(),
            compaction: Compaction::new(store, id, &dir, CompactedPart::default()),
        };
        Ok(Self {
            context: context.clone(),
            store: store.clone(),
            id,
            dir,
            shared: Arc::new(shared),
            sync,
            tip,
            next_generation: 2,
            segment_bytes: full,
            kept_bytes: None,
            retired: Arc::default(),
            lost_tail: None,
        })
    }

    pub fn id(&self) -> LogId {
        self.id
    }

    /// Returns the state of the log after its last entry.
    pub fn tip(&self) -> Tip {
        self.tip
    }

    /// Returns a handle for readers.
    pub fn reader(&self) -> LogReader {
        LogReader { shared: self.shared.clone() }
    }

    /// Returns the handle for sync threads.
    pub fn syncer_handle(&self) -> Arc<LogSync> {
        self.sync.clone()
    }

    /// Returns the lost entries at the end of the log, if any.
    pub fn lost_tail(&self) -> Option<LostTail> {
        self.lost_tail
    }

    /// Appends the entries that fit into the active segment, and returns their number. If there are
    /// more, the caller must [roll](Self::roll) the log and append the rest. Sets `chain_checksum`
    /// and `synced_index` in the header of each entry.
    ///
    /// Payload CRCs are not verified here: they were computed or verified when the server received
    /// the payloads.
    ///
    /// DURABILITY: not synced. The entries are durable once a sync of this log that started
    /// afterwards has succeeded.
    ///
    /// # Errors
    /// [`Error::Misordered`], [`Error::TooLarge`] or [`Error::NoSpace`]: nothing was appended.
    /// [`Error::TailLost`] or [`Error::Failed`]: the log accepts no entries.
    pub fn append(&mut self, entries: &mut [Entry]) -> Result<usize> {
        self.check_writable()?;
        self.link(entries)?;
        let active = self.active();
        let is_empty = active.base_index() > self.tip.index;
        let mut free_bytes = active.free_bytes();
        let fitting = entries.iter().enumerate().take_while(|(n, entry)| {
            let frame = entry.header.frame_bytes();
            let fits = frame <= free_bytes;
            free_bytes = free_bytes.saturating_sub(frame);
            // A clock correction starts a new segment: append times must ascend within a segment,
            // so that its index can be searched by time.
            let begins_segment = entry.header.kind == Kind::ClockCorrected;
            fits && (!begins_segment || (*n == 0 && is_empty))
        });
        // An empty segment takes any entry, even if it exceeds the usual length.
        let count = fitting.count().max(usize::from(is_empty)).min(entries.len());
        let entries = &entries[..count];
        let Some(last) = entries.last() else { return Ok(0) };
        active.append(entries)?;
        assert!(last.header.index > self.tip.index, "the last index must be above {:?}", self.tip);
        assert!(last.header.end_offset() >= self.tip.end_offset, "offsets must not decrease");
        self.tip = last.header.tip();
        self.sync.note_appended(&active, self.tip.index);
        self.publish_tip();
        Ok(count)
    }

    /// Checks that the entries continue the log, and completes their headers.
    fn link(&self, entries: &mut [Entry]) -> Result<()> {
        let synced_index = self.sync.synced_index();
        let mut tip = self.tip;
        for Entry { header, payload } in entries {
            let index = header.index;
            tip.check_continued_by(header).map_err(|gap| Error::Misordered {
                index,
                field: gap.field,
                expected: gap.expected,
                found: gap.found,
            })?;
            if header.payload_len > PAYLOAD_BYTES_MAX
                || header.payload_len as usize != payload.len()
            {
                let bytes = payload.len() as u64;
                let max = u64::from(PAYLOAD_BYTES_MAX);
                return Err(Error::TooLarge { index, bytes, max });
            }
            assert!(synced_index < index, "entry {index} cannot be synced before it is appended");
            header.synced_index = synced_index;
            header.chain_checksum = header.chain_after(tip.chain_checksum);
            tip = header.tip();
        }
        Ok(())
    }

    /// Seals the active segment and creates the next one. `checkpoint` is the state at the
    /// [tip](Self::tip). With `None`, the state is replayed from an older one. Does nothing if the
    /// active segment is empty.
    ///
    /// # Errors
    /// [`Error::NoSpace`], or the system's error. The log continues in the old segment.
    pub fn roll(&mut self, checkpoint: Option<&[u8]>) -> Result<()> {
        self.check_writable()?;
        let previous = self.active();
        if previous.base_index() > self.tip.index {
            return Ok(());
        }
        let is_full = previous.allocated_bytes() >= previous.full_bytes();
        let purpose = if is_full { AllocationHint::BusyLog } else { AllocationHint::SmallLog };
        let base = previous.base_index();
        let header = self.next_header(Origin::Rolled, self.tip, base, checkpoint);
        let checkpoint = checkpoint.unwrap_or_default();
        let full = retention::with_checkpoint(
            self.segment_bytes,
            checkpoint.len() as u64,
            self.context.config.segment_bytes,
        );
        let segment =
            Segment::create(&self.store.segments, &self.dir, header, checkpoint, purpose, full)?;
        previous.seal();
        previous.write_index_if_synced();
        self.next_generation += 1;
        let mut segments = self.segments().to_vec();
        assert_eq!(
            segment.base_index(),
            self.tip.index + 1,
            "the new segment must start after the tip"
        );
        segments.push(segment.clone());
        self.shared.segments.store(Arc::new(segments));
        self.sync.note_appended(&segment, self.tip.index);
        Ok(())
    }

    fn next_header(
        &self,
        origin: Origin,
        previous: Tip,
        previous_base_index: u64,
        checkpoint: Option<&[u8]>,
    ) -> SegmentHeader {
        let has_checkpoint = checkpoint.is_some();
        let checkpoint = checkpoint.unwrap_or_default();
        SegmentHeader {
            log: self.id,
            salt: self.context.fs.salt(),
            generation: self.next_generation,
            created_generation: self.next_generation,
            previous,
            previous_base_index,
            checkpoint_len: checkpoint_len(checkpoint),
            checkpoint_crc: crc32fast::hash(checkpoint),
            origin,
            has_checkpoint,
            is_recycled: false,
        }
    }

    /// Syncs all appended entries on the calling thread. Returns the highest synced index.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub fn sync(&self) -> Result<u64> {
        self.sync.sync()
    }

    /// Returns the highest index known to be on disk.
    pub fn synced_index(&self) -> u64 {
        self.sync.synced_index()
    }

    /// Records the highest synced index in the journal, so that corruption of the last entries can
    /// be distinguished from a torn tail.
    ///
    /// # Errors
    /// As [`super::Journal::record`].
    pub fn record_watermark(&self) -> Result<u64> {
        match self.watermark()? {
            Some(mark) => self.store.journal.record(&[mark]),
            None => Ok(self.store.journal.synced_sequence()),
        }
    }

    /// Returns the journal record of [`Self::record_watermark`], so that the caller can write it
    /// together with those of other logs. Returns `None` if no entry of the log is on disk.
    ///
    /// # Errors
    /// [`super::Error::Corrupt`] if the entry cannot be read, or the system's error.
    pub fn watermark(&self) -> Result<Option<Change>> {
        let index = self.sync.synced_index();
        if index + 1 < self.reader().first_index() {
            // The log was reset, or its start has advanced beyond the synced entries.
            return Ok(None);
        }
        assert!(index <= self.tip.index, "entry {index} is synced, but the log ends before it");
        let is_tip = index == self.tip.index;
        let read = || self.reader().term_at(index, Access::Blocking);
        let term = if is_tip { self.tip.term } else { read()? };
        let mark = Watermark { generation: self.next_generation - 1, index, term };
        let kind = RecordKind::Watermark;
        let value = Some(mark.encode());
        Ok(Some(Change { log: self.id, kind, value }))
    }

    /// Syncs the log and records its end, so that the next open need not scan it.
    ///
    /// # Errors
    /// As [`Self::sync`].
    pub(super) fn close(self) -> Result<()> {
        let is_damaged = self.lost_tail.is_some() || !self.reader().faulty().is_empty();
        if is_damaged {
            // The next open searches the log for corruption again.
            return self.sync().map(drop);
        }
        let synced = self.sync()?;
        assert_eq!(synced, self.tip.index, "log {}: a sync must cover the whole log", self.id);
        self.record_watermark()?;
        let active = self.active();
        let generation = active.header().generation;
        let closed = CleanShutdownMark { generation, end: active.end(), tip: self.tip };
        active.write_index();
        self.record(RecordKind::Closed, closed.encode()).map(drop)
    }

    pub(super) fn record(&self, kind: RecordKind, value: Bytes) -> Result<u64> {
        self.store.journal.record(&[Change { log: self.id, kind, value: Some(value) }])
    }

    pub(super) fn segments(&self) -> Arc<Vec<Arc<Segment>>> {
        self.shared.segments.load_full()
    }

    pub(super) fn active(&self) -> Arc<Segment> {
        self.shared.segments.load().last().expect("a log has a segment to write to").clone()
    }

    /// Publishes the end of the log to readers. The index is stored first, so that a reader that
    /// knows an offset finds its entry.
    pub(super) fn publish_tip(&self) {
        self.shared.last_index.store(self.tip.index, Ordering::Release);
        *self.shared.tip.lock().expect("no holder of the tip panics") = self.tip;
    }

    fn check_writable(&self) -> Result<()> {
        self.context.failure.check()?;
        match self.lost_tail {
            Some(LostTail { first_index: first, last_index: last, .. }) => {
                Err(Error::TailLost { log: self.id, first, last })
            }
            None => Ok(()),
        }
    }

    /// Removes the entry at `first_index` and all later ones.
    ///
    /// The log continues in a new segment that starts with `checkpoint`. With `None`, the segment
    /// has no checkpoint, and the state is replayed from an older one.
    ///
    /// DURABILITY: the truncation is durable with the new segment's name, before any entry in that
    /// segment.
    ///
    /// # Errors
    /// [`Error::IndexOutOfRange`], or the system's error. The log is unchanged.
    ///
    /// # Panics
    /// If an entry up to `committed_index` would be removed.
    pub fn truncate_suffix(
        &mut self,
        first_index: u64,
        committed_index: u64,
        checkpoint: Option<&[u8]>,
    ) -> Result<()> {
        assert!(
            first_index > committed_index,
            "log {}: entry {first_index} must not be removed, {committed_index} is committed",
            self.id
        );
        self.context.failure.check()?;
        let reader = self.reader();
        let first = reader.first_index();
        let last = self.tip.index;
        if first_index < first || first_index > last + 1 {
            return Err(Error::IndexOutOfRange { requested: first_index, first, last });
        }
        let tip = reader.tip_at(first_index - 1, Access::Blocking)?;
        self.cut_to(tip, checkpoint)
    }

    /// Continues the log without the entries lost at its end. The caller has recorded that they
    /// were acknowledged.
    ///
    /// DURABILITY: durable with the new segment's name. A crash before that restores the lost tail.
    ///
    /// # Errors
    /// The system's error. The log is unchanged.
    pub fn forget_lost_tail(&mut self) -> Result<()> {
        self.context.failure.check()?;
        match self.lost_tail {
            Some(lost) => {
                assert!(
                    lost.first_index == self.tip.index + 1,
                    "{lost:?} must follow the end of {self:?}"
                );
                self.cut_to(self.tip, None)
            }
            None => Ok(()),
        }
    }

    /// Truncates the log after `tip`, and continues in a new segment.
    pub(super) fn cut_to(&mut self, tip: Tip, checkpoint: Option<&[u8]>) -> Result<()> {
        let old = self.segments();
        let kept = old.partition_point(|segment| segment.base_index() <= tip.index);
        let replaced = old.get(kept).filter(|segment| segment.header().previous == tip);
        // If whole segments are removed, the new segment inherits the checkpoint of the first of
        // them, which is the state at the same tip.
        let inherited = match (checkpoint, replaced) {
            (None, Some(segment)) => inheritable_checkpoint(segment)?,
            _ => None,
        };
        let checkpoint = checkpoint.or(inherited.as_deref());
        let previous_base = match (kept.checked_sub(1), replaced) {
            (Some(n), _) => old[n].base_index(),
            (None, Some(segment)) => segment.header().previous_base_index,
            (None, None) => 0,
        };
        // DURABILITY: files from before a reset can reappear after a power failure. They stay
        // invalid.
        let origin = match replaced {
            Some(first) if kept == 0 => first.header().origin,
            _ => Origin::Truncated,
        };
        self.restart(origin, tip, previous_base, checkpoint, kept)?;
        self.forget_faulty_from(tip.index + 1);
        self.lost_tail = self.lost_tail.filter(|lost| lost.first_index <= tip.index);
        Ok(())
    }

    /// Removes all entries and restarts the log after `tip`, with the snapshot of another replica.
    /// Compacted records stay, unless the log restarts without any entry.
    ///
    /// DURABILITY: durable with the new segment's name. A crash before that restores the old log.
    ///
    /// # Errors
    /// The system's error. The log is unchanged.
    pub fn reset(&mut self, tip: Tip, checkpoint: &[u8]) -> Result<()> {
        self.context.failure.check()?;
        if tip == Tip::EMPTY {
            self.reader().retain_compacted(u64::MAX)?;
        }
        self.restart(Origin::Reset, tip, 0, Some(checkpoint), 0)?;
        self.shared.start_offset.store(tip.end_offset, Ordering::Release);
        self.forget_faulty_from(0);
        self.lost_tail = None;
        Ok(())
    }

    /// Keeps the first `kept` segments and adds a new one after `tip`.
    fn restart(
        &mut self,
        origin: Origin,
        tip: Tip,
        previous_base: u64,
        checkpoint: Option<&[u8]>,
        kept: usize,
    ) -> Result<()> {
        let bytes = checkpoint.unwrap_or_default();
        let header = self.next_header(origin, tip, previous_base, checkpoint);
        let purpose = AllocationHint::SmallLog;
        let full = self.segment_bytes;
        let segment =
            Segment::create(&self.store.segments, &self.dir, header, bytes, purpose, full)?;
        self.next_generation += 1;
        let old = self.segments();
        assert!(kept <= old.len(), "cannot keep {kept} of {} segments", old.len());
        assert!(
            old[..kept].iter().all(|segment| segment.base_index() <= tip.index + 1),
            "log {}: a kept segment starts after entry {}",
            self.id,
            tip.index
        );
        let mut segments = old[..kept].to_vec();
        segments.iter().for_each(|segment| segment.seal());
        if let Some(truncated) = segments.last() {
            truncated.forget_usage();
        }
        segments.push(segment.clone());
        // Readers must not look for entries that are missing in the list of segments.
        let is_shorter = tip.index <= self.tip.index;
        self.tip = tip;
        if is_shorter {
            self.publish_tip();
        }
        self.shared.segments.store(Arc::new(segments));
        if !is_shorter {
            self.publish_tip();
        }
        let first_void = old.get(kept).map_or(u64::MAX, |segment| segment.base_index());
        self.sync.note_truncated(tip.index, first_void);
        self.sync.note_appended(&segment, tip.index);
        let replaced = old[kept..].iter();
        self.retire(replaced.map(|s| (s.clone(), DeletableAfter::Named(segment.clone()))));
        Ok(())
    }

    /// Removes faulty ranges from `index` on.
    fn forget_faulty_from(&self, index: u64) {
        let mut faulty = self.shared.faulty.write().expect("no holder of the list panics");
        faulty.retain(|range: &FaultyRange| range.first_index < index);
        for range in faulty.iter_mut().filter(|range| range.last_index >= index) {
            range.last_index = index - 1;
        }
        drop(faulty);
        self.shared.note_corruption();
    }

    /// Advances the log start to `offset` and retires the segments that end before it. The first
    /// remaining segment must have a checkpoint, and that checkpoint may only include entries up to
    /// `committed_index`.
    ///
    /// DURABILITY: the new start is recorded in the journal. [`Self::reclaim`] deletes the files
    /// once that record is durable.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is after the end. An `offset` before the start
    /// changes nothing.
    pub fn advance_log_start(&mut self, offset: u64, committed_index: u64) -> Result<()> {
        self.context.failure.check()?;
        let log_start = self.shared.start_offset();
        let log_end = self.tip.end_offset;
        if offset > log_end {
            return Err(Error::OffsetOutOfRange { requested: offset, log_start, log_end });
        }
        let old = self.segments();
        let index_max = committed_index.saturating_add(1);
        let can_start = |n: &usize| {
            let header = old[*n].header();
            let is_below = header.base_offset() <= offset && header.base_index() <= index_max;
            is_below && header.has_checkpoint
        };
        let first = (1..old.len()).rev().find(can_start).unwrap_or(0);
        if first == 0 && offset <= log_start {
            return Ok(());
        }
        self.begin_at(first, offset.max(log_start))
    }

    /// Records that the log starts with its first segment, although earlier ones were lost.
    ///
    /// # Errors
    /// As [`Self::advance_log_start`].
    pub fn accept_start(&mut self) -> Result<()> {
        let offset = self.shared.start_offset();
        self.begin_at(0, offset)
    }

    /// Makes segment `first` the first of the log, and `offset` its log start.
    fn begin_at(&mut self, first: usize, offset: u64) -> Result<()> {
        let old = self.segments();
        assert!(first < old.len(), "there is no segment {first} of {}", old.len());
        assert!(old[first].base_offset() <= offset, "the log must still have offset {offset}");
        let start = LogStart { offset, first_index: old[first].base_index() };
        let sequence = self.record(RecordKind::LogStart, start.encode())?;
        self.shared.start_offset.store(offset, Ordering::Release);
        self.shared.segments.store(Arc::new(old[first..].to_vec()));
        let dropped = old[..first].iter();
        self.retire(dropped.map(|s| (s.clone(), DeletableAfter::Journaled(sequence))));
        Ok(())
    }

    /// Retires the oldest segments while the records exceed the [size limit](Self::set_size_limit).
    /// Only removes entries up to `committed_index`. Returns the number of retired segments.
    ///
    /// # Errors
    /// As [`Self::advance_log_start`].
    pub fn retain(&mut self, committed_index: u64) -> Result<usize> {
        self.context.failure.check()?;
        let Some(kept_bytes) = self.size_limit() else { return Ok(0) };
        let segments = self.segments();
        let index_max = committed_index.saturating_add(1);
        let committed = segments.partition_point(|segment| segment.base_index() <= index_max);
        let mut count = retention::choose(&facts(&segments[..committed]), kept_bytes);
        if count > 0 {
            // DURABILITY: after a start, files count with all their content, and the space that
            // they do not use.
            measure(&segments);
            count = retention::choose(&facts(&segments[..committed]), kept_bytes);
        }
        if count > 0 {
            let start = segments[count].base_offset().max(self.shared.start_offset());
            self.begin_at(count, start)?;
        }
        Ok(count)
    }

    /// Returns true if the log start is in the active segment, but not at its start. Its file can
    /// only be deleted after a roll.
    pub fn starts_in_active(&self) -> bool {
        let active = self.active();
        let is_empty = active.base_index() > self.tip.index;
        !is_empty && self.shared.start_offset() > active.base_offset()
    }

    /// Returns true after [`LogReader::request_roll`] has found the active segment too old.
    pub fn is_roll_requested(&self) -> bool {
        self.lost_tail.is_none() && self.active().is_roll_requested()
    }

    /// Returns true if the log exceeds its size limit by a segment or has retired segments.
    pub fn is_over_size_limit(&self) -> bool {
        let is_over = |kept| retention::choose(&facts(&self.segments()), kept) > 0;
        self.size_limit().is_some_and(is_over) || self.has_retired_segments()
    }

    /// Returns the size limit of the segments. While there are older records in the compacted part,
    /// these are deleted first: see [`LogReader::retain_compacted`].
    fn size_limit(&self) -> Option<u64> {
        if self.shared.compaction.end() > 0 {
            return None;
        }
        self.kept_bytes
    }

    /// Retires the segments whose records are in the compacted part. Only removes entries up to
    /// `committed_index`.
    ///
    /// DURABILITY: the compacted files and their range are on the disk before the part has its new
    /// end.
    ///
    /// # Errors
    /// As [`Self::advance_log_start`].
    pub fn retire_compacted(&mut self, committed_index: u64) -> Result<()> {
        match self.shared.compaction.end().min(self.tip.end_offset) {
            0 => Ok(()),
            end => self.advance_log_start(end, committed_index),
        }
    }

    /// Returns true if retired segments wait for deletion and no deletion has failed.
    pub fn has_retired_segments(&self) -> bool {
        let retired = self.retired.lock().expect("no holder of the list panics");
        !retired.segments.is_empty() && !retired.has_failed
    }

    /// Returns true if the last attempt to delete segments failed.
    pub fn deletion_failed(&self) -> bool {
        self.retired.lock().expect("no holder of the list panics").has_failed
    }

    /// Returns true if retired segments can only be deleted after a sync of the log. With
    /// `durability = memory`, nothing else may cause that sync.
    pub fn needs_sync_to_reclaim(&self) -> bool {
        self.has_retired_segments() && !self.segments()[0].is_durably_named()
    }

    /// Sets the size limit of the log, and derives the segment length from it. Retires nothing.
    pub fn set_size_limit(&mut self, kept_bytes: Option<u64>) {
        self.kept_bytes = kept_bytes;
        let bytes = retention::segment_bytes(kept_bytes, self.context.config.segment_bytes);
        if self.segment_bytes != bytes {
            self.segment_bytes = bytes;
            self.active().set_full_bytes(bytes);
        }
    }

    /// Adds segments that are no longer part of the log.
    pub(super) fn retire(&self, segments: impl IntoIterator<Item = RetiredSegment>) {
        let mut retired = self.retired.lock().expect("no holder of the list panics");
        retired.segments.extend(segments);
    }

    /// Deletes or recycles the files of retired segments if that is safe, and returns their number.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// The first error of a deletion, or corruption in the checkpoint of the new first segment. The
    /// next call retries the remaining segments.
    pub fn reclaim(&mut self) -> Result<usize> {
        let mut deletion = self.enqueue_deletion();
        let count = deletion.len();
        let mut result = Ok(());
        let mut recycled = RecycledFiles::default();
        while let Some(removed) = deletion.remove_next(&mut recycled) {
            result = result.and(removed);
        }
        let added = self.store.segments.pool.add_recycled(recycled);
        result.and(added).map(|()| count)
    }

    /// Does the work of [`Self::reclaim`] on the maintenance thread. Does it directly if the
    /// directory was opened without threads.
    ///
    /// # Errors
    /// As [`Self::reclaim`], in a directory without threads.
    pub fn reclaim_in_background(&mut self) -> Result<()> {
        if !self.context.config.has_threads() {
            return self.reclaim().map(drop);
        }
        let deletion = self.enqueue_deletion();
        if deletion.len() > 0 {
            self.store.deletions.enqueue(deletion);
            self.store.segments.pool.wake_cleaner();
        }
        Ok(())
    }

    /// Returns the retired segments whose files can be deleted now.
    ///
    /// DURABILITY: a log cannot start with a segment without a checkpoint, which a repair may have
    /// created. Older segments are then kept.
    fn enqueue_deletion(&mut self) -> Deletion {
        let synced = self.store.journal.synced_sequence();
        let first = self.segments()[0].clone();
        assert!(!first.is_removed(), "the first remaining segment was removed");
        let is_due = |(_, until): &RetiredSegment| match until {
            DeletableAfter::Journaled(sequence) => {
                synced >= *sequence && first.is_durably_named() && first.header().has_checkpoint
            }
            DeletableAfter::Named(successor) => {
                successor.is_durably_named() || successor.is_removed()
            }
        };
        let mut retired = self.retired.lock().expect("no holder of the list panics");
        let all = std::mem::take(&mut *retired).segments;
        let (due, waiting): (Vec<_>, Vec<_>) = all.into_iter().partition(is_due);
        retired.segments = waiting;
        drop(retired);
        // Also after a reset, the state exists only in the checkpoint of the new first segment.
        let is_start = due.iter().any(|(_, until)| match until {
            DeletableAfter::Journaled(_) => true,
            DeletableAfter::Named(successor) => Arc::ptr_eq(successor, &first),
        });
        let new_start = is_start.then_some(first);
        Deletion::new(self.id, self.retired.clone(), due, new_start)
    }
}

impl Drop for Log {
    /// DURABILITY: the directory may get another log. No file of this one may appear there later.
    fn drop(&mut self) {
        self.shared.compaction.close();
    }
}

/// Measures the sealed segments of a log. May block on the disk.
pub(super) fn measure(segments: &[Arc<Segment>]) {
    for pair in segments.windows(2) {
        pair[0].measure(pair[1].header().previous.index);
    }
}

/// Returns the properties of segments that matter for retention.
pub(super) fn facts(segments: &[Arc<Segment>]) -> Vec<SegmentFacts> {
    let next = segments.iter().skip(1).map(|next| next.base_offset()).chain([u64::MAX]);
    let facts = segments.iter().zip(next).map(|(segment, next_offset)| {
        let (bytes, record_bytes) = segment.used_bytes();
        let has_records = segment.base_offset() < next_offset;
        let has_checkpoint = segment.header().has_checkpoint;
        SegmentFacts { bytes, record_bytes, has_records, has_checkpoint }
    });
    facts.collect()
}

/// Returns the length of a checkpoint for the segment header.
pub(super) fn checkpoint_len(checkpoint: &[u8]) -> u32 {
    u32::try_from(checkpoint.len()).expect("a checkpoint is below four gigabytes")
}
