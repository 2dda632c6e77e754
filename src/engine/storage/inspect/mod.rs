//! Inspection of a data directory, a log or a segment file without opening it for use.
//!
//! An inspection takes no lock and changes nothing. It never creates, repairs, truncates or moves a
//! file. So it can examine a corrupt directory before a repair, and a directory in use. For the
//! latter, the report may be incomplete and has a note about it.
//!
//! It applies the rules of [`super::recovery`] to the same data. Bytes that recovery would truncate
//! are notes, entries that it would mark as faulty are damage. It also checks parts that recovery
//! ignores: sealed segments, padding, index files, and both copies of headers and journal.
//!
//! Read next: `report.rs` for the results, `log.rs` for one log, `segment.rs` for one file.

use std::cell::RefCell;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quipu_protocol::types::LogId;

use super::context::MARKER;
use super::dir::{LOCK, QUARANTINE, read_marker};
use super::entry::EntryHeader;
use super::error::{Error, IoContext as _, Result};
use super::fs::{Fs, OpenMode};
use super::header::SegmentHeader;
use super::journal::{Journal, JournalContents, RecordKind};
use super::records::LogRecords;
use super::redo::Frames;
use super::segment_files::Files;

mod log;
mod report;
mod segment;

use self::log::LogToInspect;
pub use self::report::{
    EntryTotals, JournalReport, LogReport, Note, Report, Scope, SegmentReport, Totals,
};

/// Maximum number of reads of a journal in use, which may be rewritten during a read.
const JOURNAL_TRIES: usize = 20;

/// An intact entry found by an inspection.
#[derive(Debug, Clone, Copy)]
pub struct EntryView<'a> {
    pub log: LogId,
    /// The segment file.
    pub file: &'a Path,
    /// Position of the entry in the file.
    pub position: u64,
    /// The entry's header.
    pub header: &'a EntryHeader,
    /// The entry's payload, with a valid checksum.
    pub payload: &'a [u8],
}

/// Receives every intact entry in order. Returning `Break` ends the inspection.
pub type OnEntry<'a> = dyn FnMut(&EntryView<'_>) -> ControlFlow<()> + 'a;

/// An intact part of a log.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Stored<'a> {
    /// The checkpoint with which a segment begins.
    Checkpoint(&'a [u8]),
    Entry(&'a EntryHeader, &'a [u8]),
}

/// Start of an inspection. Segments that end before either value are skipped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Start {
    /// First index to inspect.
    pub index: u64,
    /// First offset to inspect.
    pub offset: u64,
}

/// Read options and callbacks.
struct Reading<'a> {
    /// Read from the disk and not from the page cache.
    from_disk: bool,
    on_bytes: &'a mut dyn FnMut(u64),
    on_checkpoint: &'a mut dyn FnMut(LogId, &[u8]),
    on_entry: &'a mut OnEntry<'a>,
    /// True if `on_entry` has ended the inspection.
    is_stopped: bool,
}

/// Inspects a data directory, a log or a segment file.
#[derive(Debug)]
pub struct Inspector {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    scope: Scope,
    /// The data directory that contains `path`, if any.
    root: Option<PathBuf>,
    logs: Vec<(LogId, PathBuf)>,
    /// If set, only this segment file is inspected.
    only: Option<PathBuf>,
}

impl Inspector {
    /// Determines the type of `path`: a data directory, the directory of a log, or a segment file.
    /// `log` selects one log of a data directory.
    ///
    /// # Errors
    /// [`Error::Io`] if `path` does not exist, [`Error::NotADataDirectory`] for other files,
    /// [`Error::FutureVersion`], [`Error::UnknownLog`].
    pub fn open(fs: Arc<dyn Fs>, path: &Path, log: Option<LogId>) -> Result<Self> {
        let mut inspector = match fs.list(path) {
            Ok(names) => {
                let has_name = |name: &str| names.iter().any(|entry| entry.name == name);
                if has_name(MARKER) || (has_name("logs") && has_name("meta")) {
                    Self::of_data_directory(fs, path, has_name(MARKER))?
                } else {
                    let segment = names
                        .iter()
                        .find(|entry| entry.name.ends_with(".seg"))
                        .map(|entry| path.join(&entry.name));
                    Self::of_log(fs, path, path, segment.as_deref())?
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                let dir = path.parent().unwrap_or(Path::new("."));
                Self::of_log(fs, path, dir, Some(path))?
            }
            Err(error) => return Err(Error::io("inspect", path, error)),
        };
        if let Some(log) = log {
            inspector.logs.retain(|(id, _)| *id == log);
            if inspector.logs.is_empty() {
                return Err(Error::UnknownLog { log, path: path.to_path_buf() });
            }
        }
        Ok(inspector)
    }

    fn of_data_directory(fs: Arc<dyn Fs>, path: &Path, has_marker: bool) -> Result<Self> {
        if has_marker {
            read_marker(&*fs, path)?;
        }
        let dir = path.join("logs");
        let names = match fs.list(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed.at("list", &dir)?,
        };
        let ids = names.iter().filter_map(|entry| LogId::parse(&entry.name));
        let logs = ids.map(|id| (id, dir.join(id.to_string()))).collect();
        let root = Some(path.to_path_buf());
        let path = path.to_path_buf();
        Ok(Self { fs, path, scope: Scope::DataDirectory, root, logs, only: None })
    }

    /// Inspects the log in `dir`, or only a segment of it if `path` is one. The id of the log is in
    /// the name of its directory, or else in the header of `segment`.
    fn of_log(fs: Arc<dyn Fs>, path: &Path, dir: &Path, segment: Option<&Path>) -> Result<Self> {
        let is_segment = path != dir;
        let is_named = !is_segment || path.extension().is_some_and(|extension| extension == "seg");
        let name = dir.file_name().and_then(|name| name.to_str());
        let id = name
            .and_then(LogId::parse)
            .or_else(|| read_header(&*fs, segment?).map(|header| header.log));
        let Some(id) = id.filter(|_| is_named) else {
            let reason = "neither a data directory, nor the directory of a log, nor a segment file";
            let path = path.to_path_buf();
            return Err(Error::NotADataDirectory { path, reason: reason.to_owned() });
        };
        let logs = dir.parent().filter(|parent| parent.ends_with("logs"));
        let root = logs
            .and_then(Path::parent)
            .filter(|root| fs.open(&root.join(MARKER), OpenMode::Read).is_ok())
            .map(Path::to_path_buf);
        let scope = if is_segment { Scope::Segment } else { Scope::Log };
        let only = is_segment.then(|| path.to_path_buf());
        let logs = vec![(id, dir.to_path_buf())];
        Ok(Self { fs, path: path.to_path_buf(), scope, root, logs, only })
    }

    /// Returns the total size of the files to inspect. Files whose size cannot be read count as 0.
    pub fn bytes(&self) -> u64 {
        let files_of = |(id, dir): &(LogId, PathBuf)| Files::read(&*self.fs, dir, *id).ok();
        let live =
            self.logs.iter().filter_map(files_of).flat_map(|mut files| files.with_unreadable());
        let selected = live.filter(|file| self.only.as_ref().is_none_or(|only| *only == file.path));
        selected.map(|file| file.bytes).sum()
    }

    /// Reads and checks everything. `on_bytes` receives the number of bytes read since its last
    /// call. With `from_disk`, data is read from the disk and not from the page cache.
    pub fn inspect(&self, from_disk: bool, on_bytes: &mut dyn FnMut(u64)) -> Report {
        let mut on_entry = |_: &EntryView<'_>| ControlFlow::Continue(());
        let reading = Reading {
            from_disk,
            on_bytes,
            on_checkpoint: &mut |_, _| {},
            on_entry: &mut on_entry,
            is_stopped: false,
        };
        self.run(Start::default(), reading)
    }

    /// Calls `on_entry` with every intact entry from `start` on. Reports on the segments that were
    /// read.
    pub fn walk(&self, start: Start, on_entry: &mut OnEntry<'_>) -> Report {
        let mut on_bytes = |_| {};
        let mut show = |view: &EntryView<'_>| on_entry(view);
        let reading = Reading {
            from_disk: false,
            on_bytes: &mut on_bytes,
            on_checkpoint: &mut |_, _| {},
            on_entry: &mut show,
            is_stopped: false,
        };
        self.run(start, reading)
    }

    /// Like [`Self::inspect`], and calls `on_stored` with the parts of each log, in their order.
    pub(crate) fn replay(
        &self,
        on_bytes: &mut dyn FnMut(u64),
        on_stored: &mut dyn FnMut(LogId, Stored<'_>),
    ) -> Report {
        let on_stored = RefCell::new(on_stored);
        let reading = Reading {
            from_disk: false,
            on_bytes,
            on_checkpoint: &mut |log, bytes| on_stored.borrow_mut()(log, Stored::Checkpoint(bytes)),
            on_entry: &mut |view| {
                on_stored.borrow_mut()(view.log, Stored::Entry(view.header, view.payload));
                ControlFlow::Continue(())
            },
            is_stopped: false,
        };
        self.run(Start::default(), reading)
    }

    fn run(&self, start: Start, mut reading: Reading<'_>) -> Report {
        let mut report = Report {
            path: self.path.clone(),
            kind: self.scope,
            in_use: self.is_in_use(),
            closed_cleanly: None,
            journal: None,
            logs: Vec::new(),
            totals: Totals::default(),
            damage: Vec::new(),
            failures: Vec::new(),
            notes: Vec::new(),
        };
        // The journal is read first, so that its watermarks are valid for all files that are read
        // later.
        let journal = self.read_journal(&mut report);
        self.scan_directory(journal.as_ref(), &mut report);
        let is_one = self.scope == Scope::DataDirectory || self.logs.len() == 1;
        assert!(is_one, "{:?} has {} logs, expected 1", self.scope, self.logs.len());
        let in_use = report.in_use == Some(true);
        let redo = self.read_redo(journal.as_ref(), &mut report);
        for (log, dir) in &self.logs {
            let records_now = || records_of(&self.try_read_journal().ok()??, *log);
            let subject = LogToInspect {
                fs: &*self.fs,
                redo: &redo,
                log: *log,
                dir,
                records: journal.as_ref().and_then(|journal| records_of(journal, *log)),
                only: self.only.as_deref(),
                start,
                records_now: in_use.then_some(&records_now),
            };
            log::inspect(&subject, &mut reading, &mut report);
            if reading.is_stopped {
                break;
            }
        }
        report.totals =
            report.logs.iter().map(|log| log.totals).fold(Totals::default(), Totals::plus);
        self.note_use(&mut report);
        report
    }

    fn is_in_use(&self) -> Option<bool> {
        let lock = self.root.as_ref()?.join(LOCK);
        self.fs.is_locked(&lock).ok()
    }

    /// Adds a note if a process uses the directory, or started to use it during the inspection.
    fn note_use(&self, report: &mut Report) {
        if self.is_in_use() == Some(true) {
            report.in_use = Some(true);
        }
        if report.in_use == Some(true) {
            let file = self.root.clone().unwrap_or_default().join(LOCK);
            let what = "a process is using this data directory: its latest writes may be \
                        missing from the report";
            report.notes.insert(0, Note { file, position: 0, what: what.to_owned() });
        }
    }

    /// Reads the meta journal. Tries again if it fails or seems damaged, because a process that
    /// uses the journal may write to it during a read.
    fn try_read_journal(&self) -> Result<Option<JournalContents>> {
        let Some(root) = &self.root else { return Ok(None) };
        let read = || Journal::read(&*self.fs, &root.join("meta"));
        let tries = if self.is_in_use() == Some(true) { JOURNAL_TRIES } else { 1 };
        let is_intact =
            |found: &Option<JournalContents>| found.as_ref().is_none_or(|j| j.damage.is_empty());
        (1..tries).find_map(|_| read().ok().filter(is_intact)).map_or_else(read, Ok)
    }

    /// Reads the meta journal and reports corruption in either copy of it.
    fn read_journal(&self, report: &mut Report) -> Option<JournalContents> {
        let meta = self.root.as_ref()?.join("meta");
        let error = match self.try_read_journal() {
            Ok(Some(mut journal)) => {
                let JournalContents { generation, sequence, .. } = journal;
                let records = journal.records.len() as u64;
                report.journal = Some(JournalReport { generation, sequence, records });
                report.damage.append(&mut journal.damage);
                let has = |kind| journal.records.contains_key(&(LogId::NIL, kind));
                let is_clean = has(RecordKind::CleanShutdown) || !has(RecordKind::Opened);
                report.closed_cleanly = Some(is_clean);
                return Some(journal);
            }
            Ok(None) => None,
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => None,
            Err(error) => Some(error),
        };
        match error {
            Some(error @ Error::JournalLost { .. }) => {
                report.add_damage(&meta, 0, error.to_string());
            }
            Some(error) => report.add_failure(&error, &meta),
            // A log always has a journal.
            None if !self.logs.is_empty() => {
                let what = "the meta journal is missing: votes and log starts are unknown";
                report.add_damage(&meta, 0, what);
            }
            None => {}
        }
        None
    }

    /// Reads the redo log, which has the last entries of the segments after a power failure.
    fn read_redo(&self, journal: Option<&JournalContents>, report: &mut Report) -> Frames {
        let (Some(root), Some(journal)) = (&self.root, journal) else { return Frames::default() };
        if report.in_use == Some(true) {
            // The process has replayed the redo log, and the page cache has all later entries.
            return Frames::default();
        }
        let recorded = journal.records.get(&(LogId::NIL, RecordKind::RedoFiles));
        match Frames::read(&*self.fs, root, recorded) {
            Ok(frames) => return frames,
            Err(error @ Error::RedoLost { .. }) => report.add_damage(root, 0, error.to_string()),
            Err(error) => report.add_failure(&error, root),
        }
        Frames::default()
    }

    /// Checks the marker file, logs without a directory, and the quarantine.
    fn scan_directory(&self, journal: Option<&JournalContents>, report: &mut Report) {
        if self.scope != Scope::DataDirectory {
            return;
        }
        let Some(root) = &self.root else { return };
        if self.fs.open(&root.join(MARKER), OpenMode::Read).is_err() {
            let what = "the marker file of the data directory is missing";
            report.add_damage(&root.join(MARKER), 0, what);
        }
        let quarantine = root.join(QUARANTINE);
        let aside = self.fs.list(&quarantine).unwrap_or_default();
        for entry in &aside {
            let what =
                "an unknown file or log in quarantine; keep it while a record may be missing";
            report.add_note(&quarantine.join(&entry.name), 0, what);
        }
        let is_missing = |dir: &Path, id: &LogId| {
            let name = id.to_string();
            aside.iter().all(|entry| entry.name != name) && self.fs.list(dir).is_err()
        };
        for (id, kind) in journal.iter().flat_map(|journal| journal.records.keys()) {
            let dir = root.join("logs").join(id.to_string());
            if *kind == RecordKind::Watermark && is_missing(&dir, id) {
                let what = "the journal has a record of this log, but its directory is missing";
                report.add_damage(&dir, 0, what);
            }
        }
    }
}

/// Returns the records of a log. Returns `None` if a newer version wrote them.
fn records_of(journal: &JournalContents, log: LogId) -> Option<LogRecords> {
    let get = |kind| journal.records.get(&(log, kind)).cloned();
    let mut records = LogRecords::decode(get).ok()?;
    let is_clean = journal.records.contains_key(&(LogId::NIL, RecordKind::CleanShutdown));
    if !is_clean {
        records.closed = None;
    }
    Some(records)
}

/// Reads the header of a segment file from the first valid copy.
fn read_header(fs: &dyn Fs, path: &Path) -> Option<SegmentHeader> {
    SegmentHeader::read_any(&*fs.open(path, OpenMode::Read).ok()?).ok()?
}
