//! The data directory of a node.
//!
//! ```text
//! format.toml      marks a data directory and holds its level
//! .lock            locked by the running process
//! meta/            the meta journal, in two copies
//! logs/<log id>/   the segments of one log and their indices
//! redo/            small appends whose segments are not synced yet
//! spare/           old segment files for new segments
//! quarantine/      unknown logs and files, kept for the operator
//! reserve          space for the journal on a full disk
//! ```
//!
//! # Invariants
//! * The directory's level is raised before anything is written in a new format, so that an older
//!   version refuses to start instead of failing partway through the logs.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quipu_protocol::types::{Level, LogId};

use super::cleaner::{Cleaner, Maintenance};
use super::config::Config;
use super::context::{Context, MARKER, PoisonFlag, RESERVE};
use super::error::{Error, IoContext as _, Result};
use super::fs::{Fs, Lock, OpenMode, read_exact_at};
use super::header::Tip;
use super::journal::{Change, Journal, RecordKind};
use super::log::Log;
use super::log_store::LogStore;
use super::open::{self, free_path};
use super::recovery::{RecoveryReport, ShutdownKind};
use super::redo::RedoCounts;
use super::segment_store::SegmentStore;
use super::sync::{SyncCallback, Syncer, sync_logs};
use crate::telemetry::DurationHistogram;

const MARKER_TEXT: &str = "quipu_format = ";
pub(super) const LOCK: &str = ".lock";
pub(super) const QUARANTINE: &str = "quarantine";

/// An open data directory. It is locked for other processes until this value and all its logs are
/// dropped.
#[derive(Debug)]
pub struct DataDir {
    pub(super) context: Arc<Context>,
    store: Arc<LogStore>,
    class: ShutdownKind,
    cleaner: Mutex<Option<Cleaner>>,
    truncated_bytes: AtomicU64,
}

impl DataDir {
    /// Opens the data directory at `root`. Creates it if `root` is missing or empty.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if `root` has other contents, [`Error::FutureVersion`] or
    /// [`Error::InUse`]: nothing was changed. [`Error::JournalLost`] if the node's votes are lost.
    /// [`Error::RedoLost`] if its last entries are lost.
    pub fn open(fs: Arc<dyn Fs>, root: &Path, config: Config) -> Result<Self> {
        let level = read_marker(&*fs, root)?;
        let is_new = level.is_none();
        let level = level.unwrap_or(Level::FIRST);
        if level < Level::FIRST {
            let reason = "a build before 0.1.0 wrote it; `quipu serve` migrates it".to_owned();
            return Err(Error::NotADataDirectory { path: root.to_path_buf(), reason });
        }
        fs.create_dir_all(root).at("create", root)?;
        let lock = lock(&*fs, root)?;
        check_one_mount(&*fs, root)?;
        for dir in ["logs", QUARANTINE] {
            let dir = root.join(dir);
            fs.create_dir_all(&dir).at("create", &dir)?;
        }
        let failure = Arc::new(PoisonFlag::default());
        let journal = open_journal(&fs, root, is_new, &config, &failure)?;
        if is_new {
            // DURABILITY: the marker is written last. So a directory with a marker always had a
            // journal, and a lost journal is detected.
            write_marker(&*fs, root, level)?;
        }
        let class = start_boot(&*fs, &journal)?;
        let marker = root.join(MARKER);
        let flushed_file = Mutex::new(fs.open(&marker, OpenMode::Write).at("open", &marker)?);
        let has_threads = config.has_threads();
        let context = Arc::new(Context {
            fs,
            root: root.to_path_buf(),
            level: AtomicU32::new(level.0),
            config,
            failure,
            corruption_changes: Arc::default(),
            syncs: DurationHistogram::default(),
            flushed_file,
            lock: Mutex::new(Some(lock)),
        });
        if class == ShutdownKind::ProcessCrash {
            // DURABILITY: the previous process may have left names and data only in the page cache.
            // They are synced before new writes depend on them.
            context.sync_filesystem()?;
        }
        let segments = Arc::new(SegmentStore::new(&context, &journal)?);
        let store = Arc::new(LogStore::new(segments, Arc::new(journal)));
        let directory = Self {
            context,
            store,
            class,
            cleaner: Mutex::default(),
            truncated_bytes: AtomicU64::new(0),
        };
        if has_threads {
            let cleaner = Cleaner::start(directory.maintenance())?;
            *directory.cleaner.lock().expect("no thread panics while it holds the lock") =
                Some(cleaner);
        }
        if !has_threads {
            directory.run_maintenance();
        }
        Ok(directory)
    }

    /// Returns the path of the directory.
    pub fn root(&self) -> &Path {
        &self.context.root
    }

    /// Returns the level of the directory. No newer formats may be written to it.
    pub fn level(&self) -> Level {
        Level(self.context.level.load(Ordering::Acquire))
    }

    /// Allows the formats of `level`.
    ///
    /// DURABILITY: the level is on disk before anything in a new format. So an earlier version
    /// refuses the directory before it reads or changes anything else.
    ///
    /// # Errors
    /// [`Error::NoSpace`], or the system's error. The level is unchanged.
    pub fn raise_level(&self, level: Level) -> Result<()> {
        if level <= self.level() {
            return Ok(());
        }
        assert!(level <= Level::NEWEST, "{level:?} is above {:?}", Level::NEWEST);
        self.context.failure.check()?;
        let written = write_marker(&*self.context.fs, &self.context.root, level);
        written.inspect_err(|error| self.context.failure.set_unless_full(error))?;
        self.context.level.store(level.0, Ordering::Release);
        Ok(())
    }

    /// Returns the free space of the disk in bytes.
    ///
    /// # Errors
    /// The system's error.
    pub fn free_bytes(&self) -> Result<u64> {
        self.context.fs.free_bytes(&self.context.root).at("look at", &self.context.root)
    }

    /// Returns the size of the disk, or 0 if it is unknown.
    ///
    /// # Errors
    /// The system's error.
    pub fn total_bytes(&self) -> Result<u64> {
        self.context.fs.total_bytes(&self.context.root).at("look at", &self.context.root)
    }

    /// Returns for how long the oldest running call has waited for the disk. A disk that hangs
    /// returns no errors.
    pub fn disk_wait(&self) -> Duration {
        self.context.fs.disk_wait()
    }

    /// Returns how many more files the file system can hold; `u64::MAX` without a limit.
    ///
    /// # Errors
    /// The system's error.
    pub fn free_files(&self) -> Result<u64> {
        self.context.fs.free_files(&self.context.root).at("look at", &self.context.root)
    }

    /// Returns the free space below which the server rejects records.
    pub fn disk_free_limit_bytes(&self) -> u64 {
        self.context.config.disk_free_limit_bytes
    }

    /// Returns true if the server must reject new records. Logs do not check this themselves: the
    /// space below the mark is for appends in progress and for entries that free space.
    pub fn is_full(&self) -> bool {
        self.context.check_free_space(self.context.config.preallocate_step_bytes_max).is_err()
    }

    /// Returns how many bytes of unsynced entries were cut off since the start, when logs were
    /// opened.
    pub fn truncated_bytes(&self) -> u64 {
        self.truncated_bytes.load(Ordering::Relaxed)
    }

    /// Returns the histogram of sync durations. The clone keeps counting.
    pub fn syncs(&self) -> DurationHistogram {
        self.context.syncs.clone()
    }

    /// Returns the work of the redo log since the start.
    pub fn redo_counts(&self) -> RedoCounts {
        self.store.segments.redo.counts()
    }

    /// Returns a counter of changes to the corruption state of all logs. While it is unchanged,
    /// callers need not check any log.
    pub fn corruption_changes(&self) -> u64 {
        self.context.corruption_changes.load(Ordering::Acquire)
    }

    /// Returns how the previous process stopped.
    pub fn class(&self) -> ShutdownKind {
        self.class
    }

    /// Returns the meta journal.
    pub fn journal(&self) -> &Journal {
        &self.store.journal
    }

    /// Returns the ids of all logs that have a directory, sorted.
    ///
    /// # Errors
    /// The system's error.
    pub fn logs(&self) -> Result<Vec<LogId>> {
        let dir = self.context.logs_dir();
        let names = self.context.fs.list(&dir).at("list", &dir)?;
        Ok(names.iter().filter_map(|entry| LogId::parse(&entry.name)).collect())
    }

    /// Returns true if [`Self::logs`] has a log.
    ///
    /// # Errors
    /// The system's error.
    pub fn has_log(&self, id: LogId) -> Result<bool> {
        let dir = self.context.log_dir(id);
        match self.context.fs.list(&dir) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            listed => listed.map(|_| true).at("list", &dir),
        }
    }

    /// Returns the names of all entries in the directory `quarantine`, sorted.
    ///
    /// # Errors
    /// The system's error.
    pub fn quarantined_logs(&self) -> Result<Vec<String>> {
        let dir = self.context.root.join(QUARANTINE);
        let entries = self.context.fs.list(&dir).at("list", &dir)?;
        Ok(entries.into_iter().map(|entry| entry.name).collect())
    }

    /// Creates a log. Its first segment starts after `tip` with `checkpoint`; use [`Tip::EMPTY`]
    /// for an empty log. Nothing is durable until the log's first sync.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if the id is in use, [`Error::NoSpace`], or the system's error.
    pub fn create_log(&self, id: LogId, tip: Tip, checkpoint: &[u8]) -> Result<Log> {
        self.context.failure.check()?;
        let dir = self.context.log_dir(id);
        let is_taken = self.context.fs.list(&dir).is_ok_and(|names| !names.is_empty());
        if is_taken {
            let reason = "a log of this id exists already".to_owned();
            return Err(Error::NotADataDirectory { path: dir, reason });
        }
        self.forget_state(id)?;
        Log::create(&self.store, id, tip, checkpoint)
    }

    /// Opens a log and returns a recovery report. Corruption is not an error: the report lists it.
    ///
    /// # Errors
    /// [`Error::UnknownLog`], [`Error::FutureVersion`], [`Error::NotADataDirectory`], or the
    /// system's error.
    pub fn open_log(&self, id: LogId) -> Result<(Log, RecoveryReport)> {
        self.context.failure.check()?;
        let started = Instant::now();
        self.store.deletions.forget(id);
        self.store.segments.redo.release(id)?;
        let dir = self.context.log_dir(id);
        match self.context.fs.list(&dir) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(Error::UnknownLog { log: id, path: self.context.root.clone() });
            }
            listed => listed.at("list", &dir)?,
        };
        let (log, mut report) = open::open(&self.store, id, self.class)?;
        report.elapsed = started.elapsed();
        self.truncated_bytes.fetch_add(report.tail_cut_bytes, Ordering::Relaxed);
        if report.tail_cut_bytes > 0 || !report.faulty.is_empty() {
            tracing::warn!(log = %id, ?report, "recovered a log after a crash or corruption");
        } else {
            tracing::debug!(log = %id, ?report, "opened a log");
        }
        Ok((log, report))
    }

    /// Syncs a log and records its end, so that the next open need not scan it.
    ///
    /// # Errors
    /// Any error is final for the data directory.
    pub fn close_log(&self, log: Log) -> Result<()> {
        log.close()
    }

    /// Deletes a log permanently. The caller must have dropped its [`Log`].
    ///
    /// DURABILITY: the log's journal records are removed first, so that they never apply to a new
    /// log with the same id. Only the identity of the replica is removed last: it shows after a
    /// crash that the remaining files have to be deleted.
    ///
    /// # Errors
    /// The system's error. A repeated call deletes the remaining files.
    pub fn delete_log(&self, id: LogId) -> Result<()> {
        self.stop_work(id)?;
        self.store.journal.forget(id, |kind| kind != RecordKind::Identity)?;
        self.store.journal.sync()?;
        let dir = self.context.log_dir(id);
        for entry in self.context.fs.list(&dir).at("list", &dir)? {
            let path = dir.join(entry.name);
            self.context.fs.remove_file(&path).at("remove", &path)?;
        }
        self.context.fs.remove_dir(&dir).at("remove", &dir)?;
        self.context.sync_dir(&self.context.logs_dir())?;
        self.store.journal.forget(id, |_| true).map(drop)
    }

    /// Moves an unknown log to quarantine, where it is never opened automatically. The journal
    /// keeps the log's votes and replica set, and drops its start and end.
    ///
    /// # Errors
    /// The system's error.
    pub fn quarantine_log(&self, id: LogId) -> Result<PathBuf> {
        self.stop_work(id)?;
        self.store.segments.redo.release(id)?;
        self.forget_state(id)?;
        let fs = &*self.context.fs;
        let from = self.context.log_dir(id);
        let to = free_path(fs, &self.context.root.join(QUARANTINE), &from)?;
        self.context.move_durably(&from, &to).map(|()| to)
    }

    /// Ends the deletions and syncs of a log.
    fn stop_work(&self, id: LogId) -> Result<()> {
        self.store.deletions.forget(id);
        self.store.forget_sync(id).map_or(Ok(()), |sync| sync.cancel())
    }

    /// Removes a log's start and end from the journal, durably.
    pub(super) fn forget_state(&self, log: LogId) -> Result<()> {
        let journal = &self.store.journal;
        let kinds = [
            RecordKind::LogStart,
            RecordKind::Watermark,
            RecordKind::Closed,
            RecordKind::CompactedPart,
        ];
        let known = kinds.into_iter().filter(|kind| journal.get(log, *kind).is_some());
        let changes: Vec<_> = known.map(|kind| Change { log, kind, value: None }).collect();
        if changes.is_empty() {
            return Ok(());
        }
        journal.record(&changes)?;
        journal.sync().map(drop)
    }

    /// Starts a thread that uses the directory.
    ///
    /// # Errors
    /// The system's error if it has too many threads.
    pub fn start_thread(
        &self,
        name: String,
        work: impl FnOnce() + Send + 'static,
    ) -> Result<JoinHandle<()>> {
        self.context.start_thread(name, work)
    }

    /// Starts the configured number of sync threads, which call `on_round` after each round. With 0
    /// threads, the caller runs the rounds.
    ///
    /// # Errors
    /// The system's error if it has too many threads.
    pub fn start_syncer(&self, on_round: SyncCallback) -> Result<Syncer> {
        let LogStore { segments, journal, .. } = &*self.store;
        Syncer::start(segments, journal, self.context.config.sync_threads, on_round)
    }

    /// Makes new logs durable on the calling thread.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub fn sync_logs(&self, logs: &[Log]) -> Result<()> {
        let logs: Vec<_> = logs.iter().map(Log::syncer_handle).collect();
        sync_logs(&self.store.segments, &logs)
    }

    /// Reclaims the redo log, deletes retired segments, and restores the reserve file. With sync
    /// threads, this also runs in the background.
    pub fn run_maintenance(&self) {
        self.maintenance().run_once();
    }

    /// Deletes the spare files and overwrites the redo log, because both can contain deleted
    /// records. Blocks on the disk. Does nothing after the directory was closed.
    ///
    /// # Errors
    /// The system's error. A failed write or sync is final, unless the disk is full.
    pub fn erase_copies(&self) -> Result<()> {
        // DURABILITY: the next process gives the names of spare files to its new segments.
        let lock = self.context.lock.lock().expect("no thread panics while it holds the lock");
        if lock.is_none() {
            return Ok(());
        }
        self.context.failure.check()?;
        let cleared = self.store.segments.pool.clear();
        cleared.and(self.store.segments.redo.erase())
    }

    fn maintenance(&self) -> Maintenance {
        Maintenance { store: self.store.clone() }
    }

    /// Fails if the directory takes no more writes.
    ///
    /// # Errors
    /// [`Error::Failed`].
    pub fn check(&self) -> Result<()> {
        self.context.failure.check()
    }

    /// Closes the directory cleanly. Logs that were not closed before are recovered at the next
    /// open.
    ///
    /// # Errors
    /// An error of the journal. The next open then treats the shutdown as a crash.
    pub fn close(self) -> Result<()> {
        self.finish()
    }

    /// As [`Self::close`], for a directory with other references. Their holders must not write any
    /// more, because another process can now open the directory.
    ///
    /// # Errors
    /// As [`Self::close`].
    pub fn finish(&self) -> Result<()> {
        self.cleaner.lock().expect("no thread panics while it holds the lock").take();
        self.context.failure.check()?;
        self.store.segments.redo.close(&self.store.journal)?;
        let value = Some(Bytes::from_static(b"clean"));
        let clean = Change { log: LogId::NIL, kind: RecordKind::CleanShutdown, value };
        self.store.journal.record(&[clean])?;
        self.store.journal.sync()?;
        self.context.lock.lock().expect("no thread panics while it holds the lock").take();
        Ok(())
    }
}

/// Takes the lock of a data directory.
pub(super) fn lock(fs: &dyn Fs, root: &Path) -> Result<Box<dyn Lock>> {
    let path = root.join(LOCK);
    fs.try_lock(&path).at("lock", &path)?.ok_or_else(|| Error::InUse { path: root.to_path_buf() })
}

/// Returns the level of the data directory `root`. Returns `None` if `root` can become one.
pub(super) fn read_marker(fs: &dyn Fs, root: &Path) -> Result<Option<Level>> {
    let marker = root.join(MARKER);
    let file = match fs.open(&marker, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return check_empty(fs, root).map(|()| None);
        }
        Err(error) => return Err(Error::io("open", &marker, error)),
    };
    let mut bytes = [0; 64];
    let len = file.length().at("measure", &marker)?.min(bytes.len() as u64) as usize;
    read_exact_at(&*file, &mut bytes[..len], 0).at("read", &marker)?;
    let text = std::str::from_utf8(&bytes[..len]).unwrap_or_default();
    let level = text.strip_prefix(MARKER_TEXT).and_then(|rest| rest.trim_end().parse().ok());
    match level.map(Level) {
        Some(level) if level <= Level::NEWEST => Ok(Some(level)),
        Some(Level(found)) => {
            Err(Error::FutureVersion { path: marker, found, supported: Level::NEWEST.0 })
        }
        None => {
            let reason = format!("its marker file {MARKER} has unknown contents");
            Err(Error::NotADataDirectory { path: root.to_path_buf(), reason })
        }
    }
}

/// Fails unless `root` is missing, empty, or left over from an interrupted first start.
fn check_empty(fs: &dyn Fs, root: &Path) -> Result<()> {
    let names = match fs.list(root) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(Error::io("list", root, error)),
    };
    // A crash during the first start leaves some of these, but no log.
    let begun = ["lost+found", LOCK, "meta", "logs", QUARANTINE];
    let is_harmless = |name: &str| begun.contains(&name) || name == format!("{MARKER}.tmp");
    let has_logs = fs.list(&root.join("logs")).is_ok_and(|logs| !logs.is_empty());
    if has_logs {
        let reason = format!("it has logs but no {MARKER}: restore this marker file from a backup");
        return Err(Error::NotADataDirectory { path: root.to_path_buf(), reason });
    }
    match names.iter().find(|entry| !is_harmless(&entry.name)) {
        None => Ok(()),
        Some(entry) => {
            let reason = format!(
                "not a data directory: it has {:?} but no {MARKER}; choose an empty directory",
                entry.name
            );
            Err(Error::NotADataDirectory { path: root.to_path_buf(), reason })
        }
    }
}

/// DURABILITY: the marker is synced before it gets its name, and the name before this returns.
pub(super) fn write_marker(fs: &dyn Fs, root: &Path, level: Level) -> Result<()> {
    let marker = root.join(MARKER);
    let temporary = root.join(format!("{MARKER}.tmp"));
    #[expect(clippy::let_underscore_must_use, reason = "if the file stays, its creation fails")]
    let _ = fs.remove_file(&temporary);
    let file = fs.open(&temporary, OpenMode::Create).at("create", &temporary)?;
    let text = format!("{MARKER_TEXT}{}\n", level.0);
    file.write_at(&[IoSlice::new(text.as_bytes())], 0).at("write", &temporary)?;
    file.sync().at("sync", &temporary)?;
    fs.rename(&temporary, &marker).at("rename", &temporary)?;
    fs.sync_dir(root).at("sync", root)
}

fn open_journal(
    fs: &Arc<dyn Fs>,
    root: &Path,
    is_new: bool,
    config: &Config,
    failure: &Arc<PoisonFlag>,
) -> Result<Journal> {
    let reserve = root.join(RESERVE);
    let removing = fs.clone();
    let failure = failure.clone();
    let make_space = Box::new(move || removing.remove_file(&reserve).is_ok());
    let meta = root.join("meta");
    let rewrite_bytes = config.journal_rewrite_bytes;
    Journal::open(fs.clone(), &meta, is_new, rewrite_bytes, make_space, failure)
}

/// Determines how the previous process stopped, and records that the directory is in use.
///
/// DURABILITY: synced before any other write, so that a crash never looks like a clean shutdown.
fn start_boot(fs: &dyn Fs, journal: &Journal) -> Result<ShutdownKind> {
    let boot = Bytes::copy_from_slice(&fs.boot_id());
    let opened = journal.get(LogId::NIL, RecordKind::Opened);
    let was_closed = journal.get(LogId::NIL, RecordKind::CleanShutdown).is_some();
    let class = match opened {
        None => ShutdownKind::Clean,
        Some(_) if was_closed => ShutdownKind::Clean,
        Some(before) if before == boot => ShutdownKind::ProcessCrash,
        Some(_) => ShutdownKind::MachineCrash,
    };
    let log = LogId::NIL;
    journal.record(&[
        Change { log, kind: RecordKind::Opened, value: Some(boot) },
        Change { log, kind: RecordKind::CleanShutdown, value: None },
    ])?;
    journal.sync()?;
    Ok(class)
}

/// Fails if a part of a data directory is on another mount.
///
/// DURABILITY: segments are renamed between these directories, and one sync of the file system
/// must cover them all.
fn check_one_mount(fs: &dyn Fs, root: &Path) -> Result<()> {
    for name in ["logs", "meta", "redo", "spare", QUARANTINE] {
        let path = root.join(name);
        // A directory that does not exist yet is created on the right mount.
        if matches!(fs.is_same_mount(root, &path), Ok(false)) {
            let reason = "it is on another mount than its data directory; move the whole data \
                          directory to one disk";
            return Err(std::io::Error::new(std::io::ErrorKind::CrossesDevices, reason))
                .at("use", &path);
        }
    }
    Ok(())
}
