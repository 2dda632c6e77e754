//! Deletes retired segment files in the background, so that appends never wait for it.
//!
//! Deleting and durably renaming a file need several disk writes. With online discard, deletion
//! also waits for the disk to trim the blocks. So appends only queue retired segments. One thread
//! deletes them at a fixed rate, so that appends and syncs can use the disk in between.
//!
//! # Invariants
//! * Segments are deleted only after the checkpoint that replaces them is on disk and has been read
//!   back, so that a crash cannot lose both.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quipu_protocol::types::LogId;

use super::context::{Context, MARKER, RESERVE};
use super::error::{Error, IoContext as _, Result};
use super::fs::OpenMode;
use super::log_store::LogStore;
use super::segment::Segment;
use super::spare_files::{RecycledFiles, SegmentPool};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after each batch of deleted files.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of files deleted between two pauses. They share directory syncs. Opening a log
/// may have to wait for them.
const BATCH_FILES: usize = 16;
/// If more files than this wait for deletion, the thread does not pause: the files use disk space
/// that appends need.
const BEHIND: usize = 64;

/// Segments that are no longer part of a log but not yet deleted.
#[derive(Debug, Default)]
pub(super) struct RetiredSegments {
    pub(super) segments: Vec<RetiredSegment>,
    /// True if a deletion failed: it is not retried all the time.
    pub(super) has_failed: bool,
}

/// A retired segment, and the condition for deleting its file.
pub(super) type RetiredSegment = (Arc<Segment>, DeletableAfter);

/// Condition for deleting the file of a retired segment.
#[derive(Debug, Clone)]
pub(super) enum DeletableAfter {
    /// The journal record with this sequence number is durable.
    Journaled(u64),
    /// The segment that replaces it has its final name, durably.
    Named(Arc<Segment>),
}

/// Retired segments of one log that can be deleted.
#[derive(Debug)]
pub(super) struct Deletion {
    log: LogId,
    /// The log's list of retired segments. Segments that could not be deleted return to it.
    retired: Arc<Mutex<RetiredSegments>>,
    due: VecDeque<RetiredSegment>,
    /// The new first segment of the log. Its checkpoint is verified before the first deletion.
    new_start: Option<Arc<Segment>>,
}

impl Deletion {
    pub(super) fn new(
        log: LogId,
        retired: Arc<Mutex<RetiredSegments>>,
        due: Vec<RetiredSegment>,
        new_start: Option<Arc<Segment>>,
    ) -> Self {
        let stays = |s: &Arc<Segment>| new_start.as_ref().is_some_and(|new| Arc::ptr_eq(s, new));
        assert!(
            !due.iter().any(|(segment, _)| stays(segment)),
            "{log}: a remaining segment must not be deleted"
        );
        Self { log, retired, due: due.into(), new_start }
    }

    /// Returns the number of segments that wait for deletion.
    pub(super) fn len(&self) -> usize {
        self.due.len()
    }

    /// Deletes or recycles the next file. Returns `None` if there are no more. The caller passes
    /// recycled files to
    /// [`SegmentPool::add_recycled`](super::spare_files::SegmentPool::add_recycled).
    ///
    /// DURABILITY: once the older segments are deleted, the state up to the first remaining segment
    /// exists only in that segment's checkpoint. So the checkpoint is first read back from the
    /// disk. If it is corrupt, all segments are kept.
    pub(super) fn remove_next(&mut self, recycled: &mut RecycledFiles) -> Option<Result<()>> {
        let next = self.due.pop_front()?;
        let checked = self.new_start.take().map_or(Ok(()), |start| start.check_checkpoint());
        let others = if checked.is_err() { std::mem::take(&mut self.due) } else { VecDeque::new() };
        let removed = checked.and_then(|()| next.0.remove(recycled));
        if removed.is_err() {
            let mut retired = self.retired.lock().expect("no holder of the list panics");
            retired.segments.push(next);
            retired.segments.extend(others);
            retired.has_failed = true;
        }
        Some(removed)
    }
}

/// Deletions that wait for the maintenance thread, in order.
#[derive(Debug, Default)]
pub(super) struct DeletionQueue {
    waiting: Mutex<VecDeque<Deletion>>,
    /// Held while files are deleted.
    deletion_lock: Mutex<()>,
    /// True when the thread must end. The files of new deletions stay until the log is opened
    /// again.
    is_closed: AtomicBool,
}

impl DeletionQueue {
    /// Queues segments for deletion.
    pub(super) fn enqueue(&self, deletion: Deletion) {
        let mut waiting = self.lock();
        if !self.is_closed() {
            waiting.push_back(deletion);
        }
    }

    /// Removes a log from the queue and waits until none of its files is being deleted. Afterwards
    /// a new log may use the same file names.
    pub(super) fn forget(&self, log: LogId) {
        // Waits for the current batch, which may put a deletion back into the queue.
        let _guard = self.deletion_lock.lock().expect("no thread panics with the lock");
        self.lock().retain(|deletion| deletion.log != log);
    }

    /// Returns true if background work must stop.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Deletes one batch of files.
    ///
    /// # Errors
    /// As [`SegmentPool::add_recycled`](super::spare_files::SegmentPool::add_recycled): the data
    /// directory takes no more writes.
    fn remove_batch(&self, pool: &SegmentPool) -> Result<()> {
        let _guard = self.deletion_lock.lock().expect("no thread panics with the lock");
        let mut recycled = RecycledFiles::default();
        for _ in 0..BATCH_FILES {
            let Some(mut deletion) = self.lock().pop_front() else { break };
            if let Some(Err(error)) = deletion.remove_next(&mut recycled) {
                tracing::warn!(log = %deletion.log, %error, "retired segments are kept");
            }
            if deletion.len() > 0 {
                self.lock().push_front(deletion);
            }
        }
        pool.add_recycled(recycled)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Deletion>> {
        self.waiting.lock().expect("no holder of the queue panics")
    }
}

/// Background work on the files of a data directory.
#[derive(Debug, Clone)]
pub(super) struct Maintenance {
    pub(super) store: Arc<LogStore>,
}

impl Maintenance {
    fn context(&self) -> &Context {
        &self.store.segments.context
    }

    /// Gives segments their final names, reclaims the redo log, deletes one batch of retired files,
    /// and restores the reserve file.
    pub(super) fn run_once(&self) {
        if self.context().failure.check().is_err() {
            return;
        }
        let pool = &self.store.segments.pool;
        let done = self
            .check_names()
            .and_then(|()| self.store.name_segments())
            .and_then(|()| self.store.segments.redo.reclaim())
            .and_then(|()| self.store.deletions.remove_batch(pool))
            .and_then(|()| pool.free_space())
            .and_then(|()| self.restore_reserve());
        if let Err(error) = done {
            // Nothing is lost: appends allocate space themselves and report a full disk.
            tracing::warn!(%error, "cannot maintain the files of the logs");
        }
    }

    /// Stops all writes if a file that must always exist was removed.
    fn check_names(&self) -> Result<()> {
        let marker = self.context().root.join(MARKER);
        match self.context().fs.open(&marker, OpenMode::Read) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(self.context().fail_removed(&marker));
            }
            // Other errors, such as too many open files, do not prove that the file is gone.
            _ => {}
        }
        self.store
            .journal
            .removed_file()
            .map_or(Ok(()), |path| Err(self.context().fail_removed(&path)))
    }

    /// Creates the reserve file again when there is enough space.
    fn restore_reserve(&self) -> Result<()> {
        let context = self.context();
        let path = context.root.join(RESERVE);
        let bytes = context.config.emergency_reserve_bytes;
        let exists = context.fs.open(&path, OpenMode::Read).is_ok();
        if bytes == 0 || exists || context.check_free_space(2 * bytes).is_err() {
            return Ok(());
        }
        let file = context.fs.open(&path, OpenMode::Create).at("create", &path)?;
        if let Err(error) = file.reserve(0, bytes) {
            context.fs.remove_file(&path).at("remove", &path)?;
            return Err(Error::io("reserve", &path, error));
        }
        Ok(())
    }

    fn work(&self) {
        self.store.segments.pool.set_cleaner();
        while !self.store.deletions.is_closed() {
            self.run_once();
            let waiting = self.store.deletions.lock().iter().map(Deletion::len).sum::<usize>();
            if waiting == 0 || self.context().failure.check().is_err() {
                thread::park_timeout(CHECK_INTERVAL);
            } else if waiting <= BEHIND {
                thread::sleep(PAUSE);
            }
        }
    }
}

/// The maintenance thread.
#[derive(Debug)]
pub(super) struct Cleaner {
    deletions: Arc<DeletionQueue>,
    thread: Option<JoinHandle<()>>,
}

impl Cleaner {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system's error if it has too many threads.
    pub(super) fn start(maintenance: Maintenance) -> Result<Self> {
        let deletions = maintenance.store.deletions.clone();
        let context = maintenance.store.segments.context.clone();
        let thread =
            context.start_thread("quipu-cleaner".to_owned(), move || maintenance.work())?;
        Ok(Self { deletions, thread: Some(thread) })
    }
}

impl Drop for Cleaner {
    fn drop(&mut self) {
        self.deletions.is_closed.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("the maintenance thread panicked");
            }
        }
        // The deletions hold references to the data directory.
        self.deletions.lock().clear();
    }
}
