//! Opens an existing log: selects its files, and finds missing segments.
//!
//! [`super::tail_scan`] finds the end of the log.
//!
//! # Invariants
//! * Unknown files are quarantined rather than deleted, so that a misconfiguration destroys no
//!   data.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use quipu_protocol::types::LogId;

use super::compacted::{CompactedPart, Compaction, StoredFile, StoredFiles};
use super::context::Context;
use super::error::{Corruption, Error, IoContext as _, Result};
use super::fs::{Fs, OpenMode};
use super::header::{COPY_POSITIONS, SegmentHeader};
use super::journal::{Change, RecordKind};
use super::log::Log;
use super::log_store::LogStore;
use super::reader::Shared;
use super::records::{CleanShutdownMark, LogRecords, LogStart};
use super::recovery::{FaultyRange, RecoveryReport, ShutdownKind};
use super::scan::{Frame, Scan};
use super::segment::{Segment, remove_if_there};
use super::segment_files::{Files, SegmentFile};
use super::tail_scan::End;

/// Opens log `id` and recovers it if needed.
///
/// # Errors
/// An error that prevents opening the log. Corruption is not an error: it is in the report, and
/// reads of the corrupt range fail.
pub(super) fn open(
    store: &Arc<LogStore>,
    id: LogId,
    class: ShutdownKind,
) -> Result<(Log, RecoveryReport)> {
    let context = &store.segments.context;
    let dir: Arc<Path> = context.log_dir(id).into();
    let mut files = Files::read(&*context.fs, &dir, id)?;
    if files.live.is_empty() {
        // A log with only unknown or corrupt files must not be mistaken for one that does not
        // exist.
        let Some(file) = files.unreadable.first() else {
            return Err(Error::UnknownLog { log: id, path: context.root.clone() });
        };
        let reason = file.header.as_ref().err().map_or(String::new(), |damage| damage.what.clone());
        return Err(Error::NotADataDirectory { path: file.path.clone(), reason });
    }
    let mut records = LogRecords::decode(|kind| store.journal.get(id, kind))
        .map_err(|what| Error::Unknown { path: context.root.join("meta"), what })?;
    // A segment recorded in the journal may have been lost before it got its final name.
    let closed_generation = records.closed.map_or(0, |closed| closed.generation);
    let generation_max =
        files.generation_max.max(records.watermark.generation).max(closed_generation);
    let live = files.live.iter().filter_map(|file| file.header.as_ref().ok());
    records.watermark = records.watermark.cut_back(live);
    // A log that the last process did not open can have been in use during an earlier crash.
    let is_clean = class == ShutdownKind::Clean && records.closed.is_some();
    if !is_clean {
        records.closed = None;
    }
    let mut opening = Opening {
        context: context.clone(),
        store: store.clone(),
        id,
        dir,
        records,
        generation_max,
        segments: Vec::new(),
        faulty: Vec::new(),
        compacted: CompactedPart::default(),
    };
    opening.make_names_durable(class)?;
    let class = match class {
        ShutdownKind::Clean if !is_clean => ShutdownKind::MachineCrash,
        class => class,
    };
    let compacted = std::mem::take(&mut files.compacted);
    opening.open_compacted(compacted)?;
    let live = opening.remove_leftovers(files)?;
    opening.adopt(&live)?;
    let end = opening.find_end(class)?;
    opening.finish(class, end)
}

pub(super) struct Opening {
    pub(super) context: Arc<Context>,
    store: Arc<LogStore>,
    pub(super) id: LogId,
    dir: Arc<Path>,
    /// Journal records. The watermark is lowered by later truncations.
    pub(super) records: LogRecords,
    /// Highest generation that was ever used.
    generation_max: u64,
    pub(super) segments: Vec<Arc<Segment>>,
    faulty: Vec<FaultyRange>,
    compacted: CompactedPart,
}

impl Opening {
    /// DURABILITY: if the process died between a rename and the directory sync, a power failure
    /// could still undo the rename. So names are made durable before new writes depend on them.
    /// After a crash, the whole file system was already synced when the data directory was opened.
    fn make_names_durable(&self, class: ShutdownKind) -> Result<()> {
        if class == ShutdownKind::Clean && self.records.closed.is_none() {
            for dir in [&*self.dir, &self.context.logs_dir()] {
                self.context.sync_dir(dir)?;
            }
        }
        Ok(())
    }

    /// Selects the files of the compacted part. Deletes replaced files, and moves unreadable ones
    /// to quarantine.
    fn open_compacted(&mut self, files: Vec<SegmentFile>) -> Result<()> {
        let recorded = self.records.compacted;
        let fs = &*self.context.fs;
        let files = StoredFiles::select(fs, files, recorded.map_or(0, |range| range.start))?;
        for StoredFile { file, .. } in files.obsolete {
            remove_if_there(fs, &file.path)?;
            remove_if_there(fs, &file.path.with_extension("idx"))?;
        }
        files.unreadable.iter().try_for_each(|file| self.quarantine(&file.path))?;
        self.compacted =
            CompactedPart::open(&self.store, &self.dir, files.live, files.generation, recorded);
        Ok(())
    }

    /// Deletes obsolete files, moves unreadable and unknown files to quarantine, and returns the
    /// files of the log.
    fn remove_leftovers(&mut self, files: Files) -> Result<Vec<SegmentFile>> {
        let mut live = files.live;
        // The log starts at the last segment that is not after the recorded start. A segment
        // without a checkpoint cannot be the recorded one, which was then lost before it got its
        // final name.
        let is_at_start = |file: &SegmentFile| {
            let fits = |header: &SegmentHeader, start: LogStart| {
                header.has_checkpoint
                    && header.base_index() <= start.first_index
                    && header.base_offset() <= start.offset
            };
            self.records
                .start
                .zip(file.header.as_ref().ok())
                .is_some_and(|(start, h)| fits(h, start))
        };
        let latest = live.iter().rposition(is_at_start).unwrap_or(0);
        // DURABILITY: the state before the first segment exists only in its checkpoint. If that is
        // corrupt, the log starts earlier, as long as the segments are there.
        let can_start = |n: &usize| is_at_start(&live[*n]) && self.has_valid_start(&live[*n..]);
        let count = (1..=latest).rev().find(can_start).unwrap_or(0);
        let obsolete: Vec<_> = files.void.into_iter().chain(live.drain(..count)).collect();
        self.erase_replaced(&files.unreadable, &live)?;
        self.restore_lost_tail(&files.unreadable, &live)?;
        // DURABILITY: the header of an unreadable file might have changed which files are obsolete.
        let is_sure = files.unreadable.is_empty() && files.outdated.is_empty();
        for file in obsolete {
            if is_sure {
                remove_if_there(&*self.context.fs, &file.path)?;
            } else {
                self.quarantine(&file.path)?;
            }
            remove_if_there(&*self.context.fs, &file.path.with_extension("idx"))?;
        }
        let unreadable = files.unreadable.into_iter().chain(files.outdated).map(|file| file.path);
        unreadable.chain(files.unknown).try_for_each(|path| self.quarantine(&path))?;
        Ok(live)
    }

    /// Returns true if the first segment has no checkpoint, or a valid one on the disk.
    fn has_valid_start(&self, live: &[SegmentFile]) -> bool {
        let Some(SegmentFile { header: Ok(header), bytes, .. }) = live.first() else { return true };
        let segment = Segment::adopt(&self.store.segments, &self.dir, *header, *bytes);
        header.has_checkpoint && segment.check_checkpoint().is_ok()
    }

    /// Erases the entries at the end of the log that a newer segment has replaced, if the header of
    /// that segment is unreadable.
    fn erase_replaced(&self, unreadable: &[SegmentFile], live: &[SegmentFile]) -> Result<()> {
        let Some(last) = live.last() else { return Ok(()) };
        let Ok(header) = &last.header else { return Ok(()) };
        let is_newer = |file: &&SegmentFile| {
            file.base_index > last.base_index && file.generation > last.generation
        };
        let replaced = unreadable.iter().filter(is_newer).map(|file| file.base_index).min();
        let segment = Segment::adopt(&self.store.segments, &self.dir, *header, last.bytes);
        replaced.map_or(Ok(()), |first_index| self.erase_from(&segment, first_index))
    }

    /// Erases the entries of a segment from `first_index` on, because a later segment has begun
    /// there.
    ///
    /// DURABILITY: without that segment, they would look like valid entries of the log.
    fn erase_from(&self, segment: &Segment, first_index: u64) -> Result<()> {
        let mut start = None;
        let file = segment.open_fresh()?;
        let mut visit = |frame: Frame<'_>| {
            if frame.header.index >= first_index {
                start.get_or_insert(frame.position);
            }
            ControlFlow::Continue(())
        };
        let interval_bytes = segment.config().index_interval_bytes;
        let scan =
            Scan::visiting(&*file, segment.header(), interval_bytes, &mut |_| {}, &mut visit);
        let Some(start) = start else { return Ok(()) };
        tracing::warn!(log = %self.id, first_index, "erasing truncated entries");
        let erased = file.write_zeros(start, scan.frames_end).and_then(|()| file.sync());
        erased.map_err(|error| self.context.fail("erase", &segment.path(), error))?;
        remove_if_there(&*self.context.fs, &segment.index_path())
    }

    /// If the header of the last segment is unreadable, the segment was still durable with at least
    /// one entry, because only then does it get its name. This is recorded in the journal, so that
    /// the file can be moved to quarantine.
    fn restore_lost_tail(
        &mut self,
        unreadable: &[SegmentFile],
        live: &[SegmentFile],
    ) -> Result<()> {
        let last_base = live.last().map_or(0, |file| file.base_index);
        let lost = unreadable.iter().max_by_key(|file| file.base_index);
        let Some(lost) = lost.filter(|file| file.base_index > last_base) else { return Ok(()) };
        let base_index = lost.base_index;
        let is_empty = |closed: CleanShutdownMark| {
            closed.generation == lost.generation && closed.tip.index < base_index
        };
        if self.records.closed.is_some_and(is_empty) {
            return Ok(());
        }
        let mark = &mut self.records.watermark;
        let is_older = mark.generation < lost.generation;
        mark.generation = self.generation_max;
        if base_index > mark.index || is_older {
            // The entry's term is unknown. The highest possible term is safe: it is not below the
            // true one.
            (mark.index, mark.term) = (mark.index.max(base_index), u64::MAX);
        }
        let value = Some(mark.encode());
        let change = Change { log: self.id, kind: RecordKind::Watermark, value };
        self.store.journal.record(&[change])?;
        self.records.closed = None;
        // DURABILITY: the watermark is durable before the file that proves it is moved.
        self.store.journal.sync().map(drop)
    }

    /// Moves a file to quarantine. Unknown files are never deleted.
    fn quarantine(&self, path: &Path) -> Result<()> {
        let fs = &*self.context.fs;
        let dir = self.context.root.join("quarantine").join(self.id.to_string());
        fs.create_dir_all(&dir).at("create", &dir)?;
        let to = free_path(fs, &dir, path)?;
        let to_path = to.display();
        tracing::warn!(
            log = %self.id, path = %path.display(), to = %to_path,
            "moved to quarantine"
        );
        self.context.move_durably(path, &to)
    }

    /// Creates segments from the files, and marks missing entries between them as faulty.
    fn adopt(&mut self, files: &[SegmentFile]) -> Result<()> {
        for file in files {
            let header = file.header.as_ref().expect("unreadable files were moved to quarantine");
            let missing = match self.segments.last().cloned() {
                None => self.records.missing_start(header),
                Some(last) if header.previous_base_index > last.base_index() => {
                    self.erase_from(&last, header.previous_base_index)?;
                    let (scan, _) = Scan::of_segment(&last, &mut |_| {})?;
                    Some(scan.runs.last().map_or(0, |run| run.tip.index) + 1)
                }
                Some(_) => None,
            };
            if let Some(first_index) = missing {
                let what = format!("the segment with entry {first_index} is missing");
                let damage = Corruption { file: self.dir.to_path_buf(), position: 0, what };
                let last_index = header.previous.index;
                self.mark_faulty(FaultyRange { first_index, last_index, damage });
            }
            self.rewrite_header(file, header)?;
            self.segments.push(Segment::adopt(
                &self.store.segments,
                &self.dir,
                *header,
                file.bytes,
            ));
        }
        let sealed = self.segments.len() - 1;
        self.segments[..sealed].iter().for_each(|segment| segment.seal());
        Ok(())
    }

    pub(super) fn mark_faulty(&mut self, range: FaultyRange) {
        if range.first_index <= range.last_index {
            tracing::error!(log = %self.id, damage = %range.damage, "entries are corrupt");
            self.faulty.push(range);
        }
    }

    /// Rewrites a corrupt copy of a header from the valid one.
    ///
    /// DURABILITY: synced at once, so that both copies are valid before one can fail again.
    fn rewrite_header(&self, file: &SegmentFile, header: &SegmentHeader) -> Result<()> {
        let bytes = header.encode();
        for copy in &file.damaged_copies {
            tracing::warn!(
                path = %file.path.display(), copy,
                "repairing a corrupt copy of a segment header"
            );
            let open = self.context.fs.open(&file.path, OpenMode::Write).at("open", &file.path)?;
            let parts = [std::io::IoSlice::new(&bytes)];
            let written = open.write_at(&parts, COPY_POSITIONS[*copy]).and_then(|()| open.sync());
            written.map_err(|error| self.context.fail("rewrite", &file.path, error))?;
        }
        Ok(())
    }

    fn finish(mut self, class: ShutdownKind, end: End) -> Result<(Log, RecoveryReport)> {
        let is_ordered = |pair: &[Arc<Segment>]| pair[0].base_index() < pair[1].base_index();
        assert!(self.segments.windows(2).all(is_ordered), "log {}: segments overlap", self.id);
        let mut start =
            self.records.start.map_or(0, |start| start.offset).max(self.segments[0].base_offset());
        let end_offset = end.tip.end_offset;
        if start > end_offset && end.lost_tail.is_none() {
            // DURABILITY: the records before the start are lost, too. New ones get their offsets,
            // and must be neither hidden nor deleted.
            start = end_offset;
            let first_index = self.segments[0].base_index();
            let value = LogStart { offset: end_offset, first_index }.encode();
            let kind = RecordKind::LogStart;
            self.store.journal.record(&[Change { log: self.id, kind, value: Some(value) }])?;
            self.store.journal.sync()?;
        }
        let compacted = std::mem::take(&mut self.compacted);
        let shared = Shared {
            disk_use: Mutex::default(),
            start_offset: AtomicU64::new(start),
            last_index: AtomicU64::new(end.tip.index),
            tip: end.tip.into(),
            faulty: self.faulty.clone().into(),
            suspects: Mutex::default(),
            corruption_changes: self.context.corruption_changes.clone(),
            compaction: Compaction::new(&self.store, self.id, &self.dir, compacted),
            segments: ArcSwap::from_pointee(self.segments.clone()),
        };
        shared.note_corruption();
        let sync = self.store.new_sync(self.id, end.tip.index, false);
        let mut log = Log {
            context: self.context.clone(),
            store: self.store.clone(),
            id: self.id,
            dir: self.dir.clone(),
            shared: Arc::new(shared),
            sync,
            tip: end.tip,
            next_generation: self.generation_max + 1,
            segment_bytes: self.context.config.segment_bytes,
            kept_bytes: None,
            retired: Arc::default(),
            lost_tail: end.lost_tail,
        };
        if end.has_stale_frames && end.lost_tail.is_none() {
            // DURABILITY: a valid entry after the truncation could continue the log again after new
            // appends. A new segment has a new salt, which invalidates everything left in the old
            // file.
            log.cut_to(end.tip, None)?;
            log.sync()?;
        }
        // The log may change from here on, so the recorded end is no longer valid.
        if self.store.journal.get(self.id, RecordKind::Closed).is_some() {
            let forget = Change { log: self.id, kind: RecordKind::Closed, value: None };
            self.store.journal.record(&[forget])?;
        }
        Ok((log, self.report(class, &end)))
    }

    fn report(&self, class: ShutdownKind, end: &End) -> RecoveryReport {
        RecoveryReport {
            log: self.id,
            class,
            case: end.case,
            watermark: end.watermark,
            last_index: end.lost_tail.map_or(end.tip.index, |lost| lost.last_index),
            tail_cut_bytes: end.tail_cut_bytes,
            faulty: self.faulty.clone(),
            elapsed: Duration::ZERO,
        }
    }
}

/// Returns an unused path in `dir` for the file `path`.
pub(super) fn free_path(fs: &dyn Fs, dir: &Path, path: &Path) -> Result<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let taken = fs.list(dir).at("list", dir)?;
    let is_free = |name: &String| taken.iter().all(|entry| entry.name != *name);
    let numbered = (1..).map(|n| format!("{name}.{n}"));
    let free = std::iter::once(name.clone()).chain(numbered).find(is_free);
    Ok(dir.join(free.expect("numbers do not run out")))
}
