//! The compacted files of a log, and the reads and changes of them.
//!
//! # Invariants
//! * The journal records the range of the compacted files before their segments are deleted, so
//!   that a lost file is detected.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use quipu_protocol::types::LogId;

use super::file::{Compacted, CompactedFile, StoredFile};
use super::writer::CompactedWriter;
use crate::storage::context::Context;
use crate::storage::entry::Entry;
use crate::storage::error::{Corruption, Error, Result};
use crate::storage::header::{COPY_POSITIONS, SegmentHeader};
use crate::storage::journal::{Change, RecordKind};
use crate::storage::log_store::LogStore;
use crate::storage::reader::LogReader;
use crate::storage::records::CompactedRange;
use crate::storage::scan::Scan;
use crate::storage::segment::{Access, Segment};

/// The compacted files of a log, in order.
#[derive(Debug, Default)]
pub(in crate::storage) struct CompactedPart {
    pub(super) files: Vec<Arc<CompactedFile>>,
    /// The offsets that the files should cover. Empty if the log has no compacted part.
    pub(super) offsets: Range<u64>,
    /// The highest generation of any file.
    pub(super) generation: u64,
}

impl CompactedPart {
    /// Opens the selected files of a log.
    ///
    /// `recorded` is the range in the journal. Without it, for example in a copy from quarantine,
    /// the files define it.
    pub(in crate::storage) fn open(
        store: &LogStore,
        dir: &Arc<Path>,
        selected: Vec<StoredFile>,
        generation: u64,
        recorded: Option<CompactedRange>,
    ) -> Self {
        let open = |file: StoredFile| {
            let segment = Segment::adopt(&store.segments, dir, file.header, file.file.bytes);
            segment.seal();
            let is_damaged = AtomicBool::new(!file.file.damaged_copies.is_empty());
            Arc::new(CompactedFile { segment, extent: file.extent, is_damaged })
        };
        let files: Vec<_> = selected.into_iter().map(open).collect();
        let first = files.first().map_or(0, |file| file.offsets().start);
        let last = files.last().map_or(0, |file| file.offsets().end);
        // A file is durable before its range is in the journal.
        let offsets = recorded.map_or(first..last, |range| range.start..range.end.max(last));
        Self { files, offsets, generation }
    }

    pub(in crate::storage) fn files(&self) -> &[Arc<CompactedFile>] {
        &self.files
    }

    pub(in crate::storage) fn offsets(&self) -> &Range<u64> {
        &self.offsets
    }

    fn end(&self) -> u64 {
        if self.offsets.is_empty() { 0 } else { self.offsets.end }
    }

    /// Returns the file that covers an offset.
    fn file_at(&self, offset: u64) -> Option<&Arc<CompactedFile>> {
        let next = self.files.partition_point(|file| file.offsets().start <= offset);
        self.files[..next].last().filter(|file| offset < file.offsets().end)
    }

    /// Returns the ranges whose files are lost or damaged.
    fn missing(&self) -> Vec<Range<u64>> {
        let mut missing = Vec::new();
        let mut next = self.offsets.start;
        for file in &self.files {
            let range = file.offsets();
            missing.push(next..range.start);
            next = range.end;
            if file.is_damaged.load(Ordering::Relaxed) {
                missing.push(range);
            }
        }
        missing.push(next..self.offsets.end);
        missing.retain(|range| !range.is_empty());
        missing
    }

    /// Returns true if a new file with these offsets continues the part, and replaces only whole
    /// files.
    pub(super) fn accepts(&self, new: &Range<u64>) -> bool {
        let is_split = |at: u64| self.file_at(at).is_some_and(|file| file.offsets().start < at);
        let touches = new.start <= self.offsets.end && self.offsets.start <= new.end;
        (self.offsets.is_empty() || touches) && !is_split(new.start) && !is_split(new.end)
    }

    /// Returns the part with a new file, and the files that it replaces.
    pub(super) fn with(&self, file: Arc<CompactedFile>) -> (Self, Vec<Arc<CompactedFile>>) {
        let new = file.offsets();
        assert!(self.accepts(&new), "{new:?} does not fit to the files of {:?}", self.offsets);
        let is_inside = |old: &Arc<CompactedFile>| new.contains(&old.offsets().start);
        let (replaced, mut files): (Vec<_>, Vec<_>) =
            self.files.iter().cloned().partition(is_inside);
        let old = if self.offsets.is_empty() { &new } else { &self.offsets };
        let offsets = old.start.min(new.start)..old.end.max(new.end);
        let generation = file.segment.header().generation;
        assert!(
            generation > self.generation,
            "generation {generation} follows {}",
            self.generation
        );
        files.push(file);
        files.sort_by_key(|file| file.offsets().start);
        (Self { files, offsets, generation }, replaced)
    }
}

/// The compacted part of an open log, and what is needed to change it.
#[derive(Debug)]
pub(in crate::storage) struct Compaction {
    pub(super) log: LogId,
    pub(super) dir: Arc<Path>,
    pub(super) store: Arc<LogStore>,
    part: ArcSwap<CompactedPart>,
    /// The end of the part, or 0 without one. Most logs have none, and their readers only look at
    /// this.
    end: AtomicU64,
    /// Held while the part changes. True when the log was closed: its files must not change any
    /// more.
    is_closed: Mutex<bool>,
    /// Records that this replica needs: before a snapshot, or instead of a damaged segment.
    wanted: Mutex<Range<u64>>,
}

impl Compaction {
    pub(in crate::storage) fn new(
        store: &Arc<LogStore>,
        log: LogId,
        dir: &Arc<Path>,
        part: CompactedPart,
    ) -> Self {
        Self {
            log,
            dir: dir.clone(),
            store: store.clone(),
            end: part.end().into(),
            part: ArcSwap::from_pointee(part),
            is_closed: Mutex::default(),
            wanted: Mutex::default(),
        }
    }

    /// Returns the offset after the part, or 0 without one.
    pub(in crate::storage) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    pub(in crate::storage) fn part(&self) -> Arc<CompactedPart> {
        self.part.load_full()
    }

    /// Ends all changes. Waits for one that is being made.
    pub(in crate::storage) fn close(&self) {
        *self.lock() = true;
    }

    /// Keeps the log from being closed until the guard is dropped. Returns `None` if it is closed.
    pub(in crate::storage) fn keep_open(&self) -> Option<MutexGuard<'_, bool>> {
        let is_closed = self.lock();
        if *is_closed { None } else { Some(is_closed) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, bool> {
        // After a panic, the part is as before: it is replaced at the end of each change.
        self.is_closed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn context(&self) -> &Arc<Context> {
        &self.store.segments.context
    }

    /// Publishes a changed part, and deletes the files that are no longer in it.
    ///
    /// DURABILITY: the range is in the journal before any later change. So it is durable before
    /// retention deletes the segments of the range.
    pub(super) fn publish(
        &self,
        part: CompactedPart,
        obsolete: &[Arc<CompactedFile>],
    ) -> Result<()> {
        let Range { start, end } = part.offsets;
        if part.offsets != self.part().offsets {
            let value = Some(CompactedRange { start, end }.encode());
            let change = Change { log: self.log, kind: RecordKind::CompactedPart, value };
            self.store.journal.record(&[change])?;
        }
        let end = part.end();
        self.part.store(Arc::new(part));
        self.end.store(end, Ordering::Release);
        for file in obsolete {
            if let Err(error) = file.segment.remove_now() {
                // The next start deletes it.
                tracing::warn!(log = %self.log, %error, "cannot delete a compacted file yet");
            }
        }
        Ok(())
    }
}

impl LogReader {
    fn compaction(&self) -> &Compaction {
        &self.shared.compaction
    }

    /// Returns true if the log was closed.
    pub fn is_closed(&self) -> bool {
        *self.compaction().lock()
    }

    /// Returns the configured length of a segment.
    pub fn segment_bytes(&self) -> u64 {
        self.compaction().context().config.segment_bytes
    }

    /// Returns the files of the compacted part, in order.
    pub fn compacted_files(&self) -> Vec<Arc<CompactedFile>> {
        self.compaction().part().files.clone()
    }

    /// Returns the offset up to which the log is compacted, exclusive. 0 if it is not.
    pub fn compacted_end(&self) -> u64 {
        self.compaction().end()
    }

    /// Returns the state of compaction, as far as it is the same for all records.
    pub fn compacted(&self) -> Compacted {
        let part = self.compaction().part();
        let states = part.files.iter().map(|file| file.extent.state);
        let state = states.reduce(Compacted::with).unwrap_or(Compacted::NOTHING);
        let first_missing = part.missing().first().map_or(u64::MAX, |range| range.start);
        let compared_before = state.compared_before.min(part.offsets.end).min(first_missing);
        Compacted { compared_before, ..state }
    }

    /// Reads entries with compacted records from `offsets` into `out`. Returns the offset to
    /// continue from, perhaps without an entry. Returns `None` if the segments have the records
    /// from the first offset on.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_compacted(
        &self,
        offsets: Range<u64>,
        bytes_max: usize,
        access: Access,
        out: &mut Vec<Entry>,
    ) -> Result<Option<u64>> {
        if self.compaction().end() == 0 {
            return Ok(None);
        }
        let mut part = self.compaction().part();
        loop {
            let is_before_segments = offsets.start < self.shared.start_offset();
            let is_in_part = part.offsets.contains(&offsets.start);
            if part.offsets.is_empty() || (!is_in_part && !is_before_segments) {
                return Ok(None);
            }
            let kept = out.len();
            let file = part.file_at(offsets.start);
            let read = match file {
                Some(file) => file.read(offsets.clone(), bytes_max, access, out),
                None => Err(self.lost(offsets.start)),
            };
            let now = self.compaction().part();
            match (&read, file) {
                (Err(Error::Corrupt(_) | Error::Io { .. }), _) if !Arc::ptr_eq(&now, &part) => {
                    // The file was replaced during the read.
                    out.truncate(kept);
                    part = now;
                    continue;
                }
                (Err(Error::Corrupt(damage)), Some(file)) => self.note_damage(file, damage),
                _ => {}
            }
            return read.map(Some);
        }
    }

    /// Marks a file as damaged, so that it is replaced with the records of another replica.
    fn note_damage(&self, file: &CompactedFile, damage: &Corruption) {
        if !file.is_damaged.swap(true, Ordering::Relaxed) {
            tracing::error!(%damage, "compacted records are corrupt");
            self.shared.note_corruption();
        }
    }

    fn lost(&self, offset: u64) -> Error {
        let what = format!("the compacted file with offset {offset} is missing");
        Error::Corrupt(Corruption { file: self.compaction().dir.to_path_buf(), position: 0, what })
    }

    /// Reads a compacted file from the disk and marks it if it is damaged. `pace` receives the
    /// number of bytes of each read and may block.
    ///
    /// # Errors
    /// [`Error::Io`] if the file cannot be opened.
    pub fn scrub_compacted(&self, file: &CompactedFile, pace: &mut dyn FnMut(u64)) -> Result<()> {
        let segment = &file.segment;
        let disk = match segment.open_disk() {
            Err(_) if segment.is_removed() => return Ok(()),
            opened => opened?,
        };
        let header = segment.header();
        let interval_bytes = segment.config().index_interval_bytes;
        let scan = Scan::of(&*disk, header, interval_bytes, pace).known(&segment.path())?;
        let damage = |position, what| Corruption { file: segment.path(), position, what };
        let run = scan.runs.first().filter(|run| run.tip.index < file.extent.last_index);
        if let Some(run) = run {
            self.note_damage(file, &damage(run.end, scan.reasons[0].clone()));
        }
        if let Err(Error::Corrupt(damage)) = segment.check_checkpoint() {
            self.note_damage(file, &damage);
        }
        for position in COPY_POSITIONS {
            if let Err(error) = SegmentHeader::read(&*disk, position) {
                self.note_damage(file, &damage(position, error.to_string()));
            }
        }
        Ok(())
    }

    /// Returns the ranges of lost and damaged records, and of records before a
    /// [snapshot](Self::has_records_before). This replica must copy them from another one.
    pub fn missing_records(&self) -> Vec<Range<u64>> {
        let wanted =
            self.compaction().wanted.lock().expect("no holder of the range panics").clone();
        // Most logs are not compacted, and a busy node checks all of them twice a second.
        if wanted.is_empty() && self.compaction().end() == 0 {
            return Vec::new();
        }
        let first_offset = self.segments()[0].base_offset();
        let part = self.compaction().part();
        let mut missing = part.missing();
        missing.push(if part.offsets.is_empty() {
            wanted.start.max(first_offset)..wanted.end
        } else {
            part.offsets.end..wanted.end.max(first_offset)
        });
        missing.retain(|range| !range.is_empty());
        missing
    }

    /// Returns true if the log has the records before a snapshot that begins at the offset `end`.
    /// The other replica has records from `start` on. If some are missing here,
    /// [`Self::missing_records`] names them from now on.
    ///
    /// DURABILITY: with the snapshot, this replica counts for the majority that has these records.
    pub fn has_records_before(&self, start: u64, end: u64) -> bool {
        let has_all = start >= end || self.compacted_end() >= end;
        self.want_records(if has_all { 0..0 } else { start..end });
        has_all
    }

    /// Makes [`Self::missing_records`] name these offsets, until the compacted part has them or
    /// retention has deleted them.
    pub fn want_records(&self, offsets: Range<u64>) {
        let mut wanted = self.compaction().wanted.lock().expect("no holder of the range panics");
        if std::mem::replace(&mut *wanted, offsets) != *wanted {
            self.shared.note_corruption();
        }
    }

    /// Deletes the files of the compacted part that end at or before `start`.
    ///
    /// # Errors
    /// The system's error.
    pub fn retain_compacted(&self, start: u64) -> Result<()> {
        let compaction = self.compaction();
        let is_closed = compaction.lock();
        let part = compaction.part();
        if *is_closed || part.offsets.is_empty() || start <= part.offsets.start {
            return Ok(());
        }
        let is_kept = |file: &Arc<CompactedFile>| file.offsets().end > start;
        let (files, obsolete): (Vec<_>, Vec<_>) = part.files.iter().cloned().partition(is_kept);
        let offsets = start.min(part.offsets.end)..part.offsets.end;
        let generation = part.generation;
        compaction.publish(CompactedPart { files, offsets, generation }, &obsolete)
    }

    /// Begins a compacted file for the records from `start` on.
    ///
    /// # Errors
    /// [`Error::NoSpace`], or the system's error.
    pub fn write_compacted(&self, start: u64) -> Result<CompactedWriter> {
        CompactedWriter::create(&self.shared, start)
    }
}
