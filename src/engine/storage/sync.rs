//! Makes logs durable: tracks unsynced data, and runs the sync threads.
//!
//! A caller appends to many logs and records journal changes, then submits one [`SyncRequest`] per
//! log. A round makes all waiting requests durable, and calls back once. Requests that arrive
//! during a round wait for the next one. A round has three ways to do that:
//! * Logs with few new bytes share one write and one sync of the [redo log](super::redo).
//! * Each other log gets a sync of its segments, in parallel.
//! * From a configured number of these other logs on, one `syncfs` replaces all of that.
//!
//! Invariants:
//! * A token is reported only after all earlier appends to its log and all earlier
//!   [recorded](super::Journal::record) journal changes are on disk. For a request without a log,
//!   this includes [lazily recorded](super::Journal::record_lazily) changes.
//! * The number of waiting requests is limited by the number of logs and of tokens in flight:
//!   several requests for the same log are merged.
//! * After a failed sync, no round succeeds again.
//! * Segments receive their final names after their first sync, oldest first, so that a power
//!   failure leaves no gap.
//! * Only a segment with its final name is synced through the redo log, because the replay would
//!   not find any other.
//! * A panic in a shard or sync thread aborts the process, so that nothing continues from a
//!   half-applied change.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use quipu_protocol::types::LogId;

use super::context::Context;
use super::error::{Error, Result};
use super::journal::Journal;
use super::segment::{Segment, Unsynced};
use super::segment_store::SegmentStore;

/// Unsynced data of a log. Shared by the log's writer and the sync threads.
#[derive(Debug)]
pub struct LogSync {
    context: Arc<Context>,
    store: Arc<SegmentStore>,
    log: LogId,
    state: Mutex<DirtyState>,
    /// Highest index known to be on disk.
    synced_index: AtomicU64,
    /// True if the log's directory may not be durable yet.
    is_new_dir: AtomicBool,
    /// Held by the running sync of this log.
    sync_lock: Mutex<()>,
}

#[derive(Debug, Default)]
struct DirtyState {
    /// Segments with unsynced bytes, oldest first.
    segments: Vec<Arc<Segment>>,
    last_index: u64,
    /// Counts truncations, so that an overlapping sync does not raise the watermark.
    truncations: u64,
    /// True if the log was deleted: nothing more is synced.
    is_abandoned: bool,
}

impl LogSync {
    pub(super) fn new(
        store: &Arc<SegmentStore>,
        log: LogId,
        synced_index: u64,
        is_new: bool,
    ) -> Self {
        Self {
            context: store.context.clone(),
            store: store.clone(),
            log,
            state: Mutex::default(),
            synced_index: AtomicU64::new(synced_index),
            is_new_dir: AtomicBool::new(is_new),
            sync_lock: Mutex::new(()),
        }
    }

    /// Returns the highest index known to be on disk.
    pub fn synced_index(&self) -> u64 {
        self.synced_index.load(Ordering::Acquire)
    }

    /// Records that `segment` has unsynced entries up to `last_index`.
    pub(super) fn note_appended(&self, segment: &Arc<Segment>, last_index: u64) {
        let mut state = self.lock_state();
        if state.is_abandoned {
            return;
        }
        if !state.segments.last().is_some_and(|last| Arc::ptr_eq(last, segment)) {
            state.segments.push(segment.clone());
            self.store.note_written(self.log);
        }
        assert!(
            last_index >= state.last_index || state.segments.len() == 1,
            "log {}: entry {last_index} was appended after entry {}",
            self.log,
            state.last_index
        );
        state.last_index = last_index;
    }

    /// Returns true if a segment with entries has no final name yet.
    pub(super) fn has_unnamed_segment(&self) -> bool {
        // A check waits while the segment is being renamed. Appends must not.
        let segments = self.lock_state().segments.clone();
        let is_unnamed = |segment: &Arc<Segment>| {
            let has_entries = segment.end() > segment.header().entries_position();
            has_entries && !segment.is_durably_named() && !segment.is_removed()
        };
        segments.iter().any(is_unnamed)
    }

    /// Records that entries after `last_index` were removed, together with the segments from base
    /// index `first_void` on.
    pub(super) fn note_truncated(&self, last_index: u64, first_void: u64) {
        let mut state = self.lock_state();
        state.segments.retain(|segment| segment.base_index() < first_void);
        state.last_index = state.last_index.min(last_index);
        state.truncations += 1;
        self.synced_index.fetch_min(last_index, Ordering::AcqRel);
    }

    /// Syncs all appended entries and returns the highest index on disk.
    ///
    /// DURABILITY: segments are synced and named oldest first, so that a segment's final name
    /// proves that all earlier entries are on disk.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub fn sync(&self) -> Result<u64> {
        self.take()?.sync_segments()?;
        self.store.open_segments.trim();
        Ok(self.synced_index())
    }

    /// Returns true if the log has so few unsynced bytes that they should go to the redo log.
    fn has_small_append(&self) -> bool {
        let bytes_max = self.context.config.redo_append_bytes_max;
        match &self.lock_state().segments[..] {
            [] => true,
            [segment] => segment.unsynced_bytes().is_some_and(|bytes| bytes <= bytes_max),
            _ => false,
        }
    }

    /// Gives a synced segment its final name, durably.
    fn name(&self, segment: &Segment) -> Result<()> {
        if segment.rename_to_final()? {
            self.context.sync_dir(segment.dir())?;
            segment.mark_name_durable();
        }
        Ok(())
    }

    /// Takes the dirty segments. No other thread can sync the log until they are complete.
    fn take(&self) -> Result<SyncBatch<'_>> {
        let sync_lock = self.sync_lock.lock().expect("no thread panics with the lock");
        self.context.failure.check()?;
        let mut state = self.lock_state();
        let dirty = std::mem::take(&mut state.segments);
        let last_index = state.last_index;
        let truncations = state.truncations;
        drop(state);
        let begin = |segment: Arc<Segment>| match segment.begin_sync() {
            // DURABILITY: a segment is removed only after its replacement is on disk.
            Err(_) if segment.is_removed() => None,
            begun => Some(begun),
        };
        let segments = dirty.into_iter().filter_map(begin).collect::<Result<Vec<_>>>();
        let segments = segments.inspect_err(|error| self.context.failure.set(error))?;
        Ok(SyncBatch { log: self, _guard: sync_lock, segments, last_index, truncations })
    }

    /// Stops all syncs of a log that is being deleted, and deletes segments without a final name.
    pub(super) fn cancel(&self) -> Result<()> {
        let _guard = self.sync_lock.lock().expect("no thread panics with the lock");
        let mut state = self.lock_state();
        state.is_abandoned = true;
        let dirty = std::mem::take(&mut state.segments);
        drop(state);
        dirty.iter().try_for_each(|segment| segment.remove_now())
    }

    fn lock_state(&self) -> MutexGuard<'_, DirtyState> {
        self.state.lock().expect("no holder of the dirty list panics")
    }
}

/// Data of a log that is being synced.
struct SyncBatch<'a> {
    log: &'a LogSync,
    /// Allows one sync of a log at a time, so that its segments become durable in order.
    _guard: MutexGuard<'a, ()>,
    segments: Vec<Unsynced>,
    last_index: u64,
    truncations: u64,
}

impl SyncBatch<'_> {
    /// Syncs each segment and gives it its final name, the oldest first.
    fn sync_segments(self) -> Result<()> {
        let log = self.log;
        for dirty in &self.segments {
            dirty.segment.sync_file(&dirty.open)?;
            log.name(&dirty.segment)?;
        }
        if !self.segments.is_empty() && log.is_new_dir.load(Ordering::Acquire) {
            log.context.sync_dir(&log.context.logs_dir())?;
        }
        self.complete()
    }

    /// Records that the segments and their names are durable, unless a file was removed.
    fn complete(self) -> Result<()> {
        let log = self.log;
        self.segments.iter().try_for_each(|dirty| dirty.segment.check_name(&dirty.open))?;
        let state = log.lock_state();
        if state.truncations == self.truncations && !self.segments.is_empty() {
            assert!(
                self.last_index <= state.last_index,
                "log {}: entry {} is synced, but the log ends at {}",
                log.log,
                self.last_index,
                state.last_index
            );
            log.is_new_dir.store(false, Ordering::Release);
            log.synced_index.fetch_max(self.last_index, Ordering::AcqRel);
        }
        drop(state);
        for dirty in self.segments.iter().filter(|dirty| dirty.is_sealed) {
            dirty.segment.write_index();
        }
        Ok(())
    }
}

/// A request to make all previous changes of a log or the journal durable.
#[derive(Debug, Clone)]
pub struct SyncRequest {
    /// The log, or `None` for the journal only.
    pub log: Option<Arc<LogSync>>,
    /// Passed to the callback when the request is done. Chosen by the caller.
    pub token: u64,
}

/// Called once per round on a sync thread, with the tokens of the durable requests, or with the
/// error that stopped all syncs. Two rounds may report at the same time.
pub type SyncCallback = Box<dyn Fn(Result<&[u64]>) + Send + Sync>;

/// The threads that make logs durable.
pub struct Syncer {
    core: Arc<SyncShared>,
    threads: Vec<JoinHandle<()>>,
}

struct SyncShared {
    context: Arc<Context>,
    store: Arc<SegmentStore>,
    journal: Arc<Journal>,
    on_round: SyncCallback,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: Round,
    running: Option<Running>,
    is_stopping: bool,
}

#[derive(Default)]
struct Round {
    logs: BTreeMap<LogId, Arc<LogSync>>,
    wants_journal: bool,
    tokens: Vec<u64>,
}

/// The running round: its remaining tasks, and the number of tasks in progress.
struct Running {
    tasks: Vec<Task>,
    busy: usize,
    tokens: Vec<u64>,
    error: Option<Error>,
}

enum Task {
    /// Syncs the segments of logs.
    Segments(Vec<Arc<LogSync>>),
    /// Syncs logs through the redo log.
    Redo(Vec<Arc<LogSync>>),
    Journal,
}

impl Syncer {
    /// Starts `threads` threads. With none, the caller runs [`Self::run_round`].
    ///
    /// # Errors
    /// The system's error if it has too many threads.
    pub(super) fn start(
        store: &Arc<SegmentStore>,
        journal: &Arc<Journal>,
        threads: usize,
        on_round: SyncCallback,
    ) -> Result<Self> {
        let core = Arc::new(SyncShared {
            context: store.context.clone(),
            store: store.clone(),
            journal: journal.clone(),
            on_round,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let mut syncer = Self { threads: Vec::with_capacity(threads), core };
        for n in 0..threads {
            let core = syncer.core.clone();
            let work = move || {
                let _abort = AbortOnPanic;
                core.work();
            };
            let started = store.context.start_thread(format!("quipu-sync-{n}"), work);
            syncer.threads.push(started?);
        }
        Ok(syncer)
    }

    /// Queues a request without waiting for it.
    pub fn submit(&self, request: SyncRequest) {
        self.submit_all([request]);
    }

    /// Queues requests for the same round without waiting for them.
    pub fn submit_all(&self, requests: impl IntoIterator<Item = SyncRequest>) {
        let mut state = self.core.lock();
        for request in requests {
            match request.log {
                Some(log) => drop(state.waiting.logs.insert(log.log, log)),
                None => state.waiting.wants_journal = true,
            }
            state.waiting.tokens.push(request.token);
        }
        let is_idle = state.running.is_none() && !state.waiting.tokens.is_empty();
        drop(state);
        if is_idle {
            self.core.changed.notify_one();
        }
    }

    /// Runs one round on the calling thread. Returns false if there were no requests.
    ///
    /// # Panics
    /// If the syncer has threads of its own.
    pub fn run_round(&self) -> bool {
        assert!(self.threads.is_empty(), "rounds must run on the syncer's own threads");
        let mut state = self.core.lock();
        if !self.core.start_round(&mut state) {
            return false;
        }
        while let Some(task) = take_task(&mut state) {
            state = self.core.run_task(state, task);
        }
        true
    }
}

impl Drop for Syncer {
    /// Finishes the waiting rounds and stops the threads.
    fn drop(&mut self) {
        self.core.lock().is_stopping = true;
        self.core.changed.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a sync thread panicked");
            }
        }
    }
}

impl std::fmt::Debug for Syncer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Syncer").field("threads", &self.threads.len()).finish_non_exhaustive()
    }
}

impl SyncShared {
    /// Runs a sync thread.
    fn work(&self) {
        let mut state = self.lock();
        loop {
            if let Some(task) = take_task(&mut state) {
                state = self.run_task(state, task);
            } else if self.start_round(&mut state) {
                let has_more = state.running.as_ref().is_some_and(|round| round.tasks.len() > 1);
                if has_more {
                    self.changed.notify_all();
                }
            } else if state.is_stopping && state.running.is_none() {
                return;
            } else {
                state = self
                    .changed
                    .wait(state)
                    .expect("no sync thread panics while it holds the lock");
            }
        }
    }

    /// Starts a round with all waiting requests, unless one is running.
    fn start_round(&self, state: &mut State) -> bool {
        if state.running.is_some() || state.waiting.tokens.is_empty() {
            return false;
        }
        let round = std::mem::take(&mut state.waiting);
        let mut tasks = self.plan(round.logs.into_values().collect());
        if round.wants_journal || self.journal.needs_sync() {
            tasks.push(Task::Journal);
        }
        assert!(!tasks.is_empty(), "a request must be for a log or the journal");
        state.running = Some(Running { tasks, busy: 0, tokens: round.tokens, error: None });
        true
    }

    /// Returns the tasks that make some logs durable.
    fn plan(&self, logs: Vec<Arc<LogSync>>) -> Vec<Task> {
        let (small, large): (Vec<_>, Vec<_>) =
            logs.iter().cloned().partition(|log| log.has_small_append());
        if large.len() >= self.context.config.syncfs_threshold {
            // `syncfs` writes the small appends anyway.
            return vec![Task::Segments(logs)];
        }
        let mut tasks: Vec<_> = large.into_iter().map(|log| Task::Segments(vec![log])).collect();
        if !small.is_empty() {
            tasks.push(Task::Redo(small));
        }
        tasks
    }

    /// Runs a task without the lock. Reports the round if this was its last task.
    fn run_task<'a>(&'a self, state: MutexGuard<'a, State>, task: Task) -> MutexGuard<'a, State> {
        drop(state);
        let result = self.perform(task);
        let mut state = self.lock();
        let round = state.running.as_mut().expect("a round runs until its last task is done");
        assert!(round.busy > 0, "a task ended, but none was in progress");
        round.busy -= 1;
        if let Err(error) = result {
            round.error.get_or_insert(error);
        }
        if round.busy > 0 || !round.tasks.is_empty() {
            return state;
        }
        let Some(done) = state.running.take() else {
            return state;
        };
        let has_more = !state.waiting.tokens.is_empty() || state.is_stopping;
        drop(state);
        if has_more {
            self.changed.notify_all();
        }
        (self.on_round)(done.error.map_or(Ok(&done.tokens), Err));
        self.lock()
    }

    fn perform(&self, task: Task) -> Result<()> {
        self.context.failure.check()?;
        let started = Instant::now();
        let done = match task {
            Task::Segments(logs) => sync_logs(&self.store, &logs),
            Task::Redo(logs) => sync_through_redo(&self.store, &logs),
            Task::Journal => self.journal.sync().map(drop),
        };
        self.context.syncs.observe(started.elapsed());
        done
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no sync thread panics while it holds the lock")
    }
}

/// Makes logs durable on the calling thread.
///
/// # Errors
/// Any error is final: the data directory takes no more writes.
pub(super) fn sync_logs(store: &SegmentStore, logs: &[Arc<LogSync>]) -> Result<()> {
    sync_batches(&store.context, take_all(logs)?)?;
    store.open_segments.trim();
    Ok(())
}

/// Makes logs durable with one sync of the redo log. Syncs their segments if that is not possible.
fn sync_through_redo(store: &SegmentStore, logs: &[Arc<LogSync>]) -> Result<()> {
    let batches = take_all(logs)?;
    let appends: Vec<&Unsynced> = batches.iter().flat_map(|batch| &batch.segments).collect();
    // DURABILITY: a log can have begun a segment since the start of the round. A replay would not
    // find that segment, because it has no final name yet.
    let are_named = appends.iter().all(|append| append.segment.is_durably_named());
    if appends.is_empty() || (are_named && store.redo.append(&appends)?) {
        batches.into_iter().try_for_each(SyncBatch::complete)?;
    } else {
        sync_batches(&store.context, batches)?;
    }
    if store.redo.has_full_file() {
        store.pool.wake_cleaner();
    }
    store.open_segments.trim();
    Ok(())
}

fn take_all(logs: &[Arc<LogSync>]) -> Result<Vec<SyncBatch<'_>>> {
    logs.iter().map(|log| log.take()).collect()
}

/// Syncs the segments of several logs, and gives new segments their final names.
fn sync_batches(context: &Context, batches: Vec<SyncBatch<'_>>) -> Result<()> {
    if batches.len() >= context.config.syncfs_threshold {
        sync_filesystem(context, batches)
    } else {
        batches.into_iter().try_for_each(SyncBatch::sync_segments)
    }
}

/// Makes many logs durable with one `syncfs`, and with a second one if files got their final
/// names.
///
/// DURABILITY: the dirty segments are taken *before* the sync, because it does not cover later
/// entries. `syncfs` waits for all dirty pages of the file system and reports write errors
/// (since Linux 5.8). So it replaces the sync of each file and directory.
fn sync_filesystem(context: &Context, batches: Vec<SyncBatch<'_>>) -> Result<()> {
    context.sync_filesystem()?;
    let mut named = Vec::new();
    for batch in &batches {
        let Some((last, earlier)) = batch.segments.split_last() else { continue };
        // The names of one log must become durable oldest first, so only the last one can be
        // left to the common `syncfs`.
        for dirty in earlier {
            batch.log.name(&dirty.segment)?;
        }
        if last.segment.rename_to_final()? {
            named.push(last.segment.clone());
        }
    }
    if !named.is_empty() {
        context.sync_filesystem()?;
    }
    named.iter().for_each(|segment| segment.mark_name_durable());
    batches.into_iter().try_for_each(SyncBatch::complete)
}

/// Aborts the process if its thread panics while it syncs or runs a shard. An invariant is broken,
/// and callers would wait forever.
pub(crate) struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            tracing::error!("thread {:?} panicked, aborting", thread::current().name());
            std::process::abort();
        }
    }
}

/// Takes the next task of the running round.
fn take_task(state: &mut State) -> Option<Task> {
    let round = state.running.as_mut()?;
    let task = round.tasks.pop()?;
    assert!(!round.tokens.is_empty(), "a round must have requests");
    round.busy += 1;
    Some(task)
}
