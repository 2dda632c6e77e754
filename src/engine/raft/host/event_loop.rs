//! The event loop of a shard: takes all waiting commands, steps the groups, performs the effects
//! and sends the responses. Also contains the command queue of the shard, and decides which thread
//! runs the loop.
//!
//! While the shard is busy, its own thread runs the loop. While that thread sleeps, a thread that
//! submits a command may run it (*flat combining*: Hendler, Incze, Shavit and Tzafrir, 2010). So
//! the thread that reports a sync or receives a frame also processes it. A single record then
//! crosses the cluster with half the thread switches, which take most of its time.
//!
//! A run writes into the page cache and may block if the disk has problems. Threads that serve
//! clients must not be blocked for long. So only one of them runs a shard at a time, and none for a
//! while after a slow run. Work that always waits for the disk is left to the shard's thread.
//!
//! If the disk hangs, a run does not end, and the shard is *blocked*. It then accepts no requests
//! and no messages, and nothing waits for its responses. Other nodes elect new leaders, because it
//! is silent.

mod maintenance;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, TryLockError};
use std::time::{Duration, Instant};

use quipu_protocol::types::LogId;
use rustc_hash::FxHashMap;
use tokio::runtime;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tokio::time::timeout;

pub(super) use self::maintenance::ColdJob;
use super::stats::{Counters, count};
use super::{
    Command, Decision, Reply, ShardPool, ShardPoolConfig, SharedSyncer, StateRead, SubmitError,
    TOKEN_BITS, monotonic_start,
};
use crate::raft::input::Input;
use crate::raft::message::Priority;
use crate::raft::outputs::{Outputs, ReplicaStatus};
use crate::raft::peers::shard_of;
use crate::raft::persist::Disk;
use crate::raft::shard::Shard;
use crate::raft::state_machine::{RequestId, StateMachine};
use crate::storage::{self, AbortOnPanic, DataDir};
use crate::wait;

/// Maximum number of steps in one run, so that inline callers can continue soon.
const STEPS_MAX: usize = 4;
/// A longer run was probably blocked by the disk.
const SLOW_RUN: Duration = Duration::from_millis(5);
/// Time without inline execution after a slow run.
const AFTER_SLOW_RUN: Duration = Duration::from_secs(1);
/// Time for which due maintenance waits for a tick of the groups, so that the shard wakes up once
/// for both.
const MAINTENANCE_WAIT_MS: u64 = 20;
/// The same for an idle shard, which wakes up for its heartbeats only.
const IDLE_MAINTENANCE_WAIT_MS: u64 = 200;
/// Interval at which a caller that waits for a response checks whether the shard is blocked.
const RESPONSE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Thread that runs the event loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    /// The shard's own thread.
    Thread,
    /// Another thread, which must not be kept for long.
    Inline,
}

/// A shard and the resources of its event loop.
pub(super) struct EventLoop<M: StateMachine> {
    config: ShardPoolConfig,
    number: usize,
    shard: Shard<M>,
    disk: Disk,
    syncer: SharedSyncer,
    counters: Arc<Counters>,
    cold: SyncSender<ColdJob>,
    /// Buffer for the commands of a step. Empty between steps.
    commands: Vec<Command<M>>,
    inputs: Vec<Input<M>>,
    out: Outputs<M>,
    /// Functions that read the state after this step.
    state_reads: Vec<StateRead<M>>,
    requests: HashMap<RequestId, Reply<M::Response>>,
    /// Resources of requests with an early response.
    permits: HashMap<RequestId, OwnedSemaphorePermit>,
    decisions: HashMap<RequestId, oneshot::Sender<Decision>>,
    published: FxHashMap<LogId, watch::Sender<ReplicaStatus>>,
    closing: Vec<(LogId, oneshot::Sender<storage::Result<()>>)>,
    next_maintenance_ms: u64,
    next_health_check_ms: u64,
    is_stopping: bool,
    has_failed: bool,
    /// True if an inline caller has left work that may block on the disk to the shard's thread.
    has_deferred_work: bool,
}

impl<M: StateMachine> EventLoop<M> {
    pub(super) fn new(
        (number, process): (usize, u64),
        config: &ShardPoolConfig,
        dir: &Arc<DataDir>,
        syncer: &SharedSyncer,
        counters: &Arc<Counters>,
        cold: SyncSender<ColdJob>,
    ) -> Self {
        let first_token = (number as u64) << TOKEN_BITS | 1;
        let seed = config.seed ^ (number as u64) << 32;
        let raft = config.raft.clone();
        let now = config.clock.now();
        let position = (number, config.shards, process);
        let shard = Shard::one_of_many(raft, seed, now, position, first_token);
        Self {
            config: config.clone(),
            number,
            shard,
            disk: Disk::new(dir.clone()),
            syncer: syncer.clone(),
            counters: counters.clone(),
            cold,
            commands: Vec::new(),
            inputs: Vec::new(),
            out: Outputs::default(),
            state_reads: Vec::new(),
            requests: HashMap::new(),
            permits: HashMap::new(),
            decisions: HashMap::new(),
            published: FxHashMap::default(),
            closing: Vec::new(),
            next_maintenance_ms: 0,
            next_health_check_ms: 0,
            is_stopping: false,
            has_failed: false,
            has_deferred_work: false,
        }
    }

    /// Runs the event loop: processes all commands, all due work, and the inputs that result from
    /// it.
    pub(super) fn run(&mut self, queue: &CommandQueue<Command<M>>, caller: Caller) {
        for _ in 0..STEPS_MAX {
            let result = self.step(queue, caller);
            self.handle_result(result);
            if self.inputs.is_empty() || self.is_over() || self.has_deferred_work {
                return;
            }
        }
    }

    /// Returns true once the shard has stopped or the disk has failed: the event loop must not run
    /// again.
    pub(super) fn is_over(&self) -> bool {
        self.is_stopping || self.has_failed
    }

    /// Returns the time of the next run if no command arrives before.
    pub(super) fn due(&self) -> Instant {
        let has_more = !self.inputs.is_empty() || self.has_deferred_work;
        let wait_ms =
            if self.shard.is_idle() { IDLE_MAINTENANCE_WAIT_MS } else { MAINTENANCE_WAIT_MS };
        let due_ms = self.shard.next_tick_ms().min(self.next_maintenance_ms + wait_ms);
        monotonic_start() + Duration::from_millis(if has_more { 0 } else { due_ms })
    }

    /// Closes all logs, unless the disk has failed.
    pub(super) fn end(mut self) {
        if !self.has_failed {
            let result = self.close_all();
            self.handle_result(result);
        }
    }

    fn handle_result(&mut self, result: storage::Result<()>) {
        if let Err(error) = result {
            // DURABILITY: the state of the disk is unknown from here on. Nothing more is
            // acknowledged, and no client gets an error that says its data was not stored.
            tracing::error!(%error, "the disk failed; the shard stops");
            self.has_failed = true;
            (self.config.on_fatal)(&error);
        }
    }

    fn step(&mut self, queue: &CommandQueue<Command<M>>, caller: Caller) -> storage::Result<()> {
        if self.has_deferred_work {
            // Deferred work comes before all later work.
            return if caller == Caller::Thread { self.finish() } else { Ok(()) };
        }
        self.take_commands(queue)?;
        self.shard.step(self.config.clock.now(), &mut self.inputs, &mut self.out);
        let write_batches = mem::take(&mut self.out.effects.write_batches);
        self.disk.perform(&self.shard, write_batches, &self.syncer, &mut self.inputs)?;
        self.send();
        self.respond();
        self.state_reads.drain(..).for_each(|read| read(&self.shard));
        self.read();
        // DURABILITY: messages and responses of this step only depend on earlier writes, never on
        // deferred work.
        let effects = &self.out.effects;
        let waits =
            !effects.repairs.is_empty() || !effects.faults.is_empty() || !self.closing.is_empty();
        match caller {
            Caller::Thread => self.finish(),
            Caller::Inline => {
                self.has_deferred_work = waits;
                Ok(())
            }
        }
    }

    fn take_commands(&mut self, queue: &CommandQueue<Command<M>>) -> storage::Result<()> {
        let mut commands = mem::take(&mut self.commands);
        queue.take(&mut commands);
        let taken = commands.drain(..).try_for_each(|command| self.handle_command(command));
        self.commands = commands;
        taken
    }

    fn handle_command(&mut self, command: Command<M>) -> storage::Result<()> {
        match command {
            Command::Input(Input::Messages(mut messages)) => {
                messages.retain(|message| self.disk.may_receive(&self.shard, message));
                self.inputs.push(Input::Messages(messages));
            }
            Command::Input(input) => self.inputs.push(input),
            Command::Request(input, request_id, reply) => {
                self.requests.insert(request_id, reply);
                self.inputs.push(input);
            }
            Command::Decide(input, request_id, reply) => {
                self.decisions.insert(request_id, reply);
                self.inputs.push(input);
            }
            Command::Open(opened, published) => {
                self.published.insert(opened.log.id(), published);
                self.disk.add_log(opened.log);
                self.inputs.push(opened.start.into_input());
            }
            Command::Close(group, reply) => {
                self.inputs.push(Input::Close(group));
                self.closing.push((group, reply));
            }
            Command::Read(read) => self.state_reads.push(read),
            Command::Synced(round) => self.inputs.extend(round?.into_iter().map(Input::Stored)),
            Command::SetSizeLimit(group, kept_bytes) => self.disk.set_size_limit(group, kept_bytes),
            Command::Retain(groups) => {
                groups.into_iter().try_for_each(|group| self.retain(group, true))?;
            }
            Command::Stop => self.is_stopping = true,
        }
        Ok(())
    }

    fn send(&mut self) {
        // A node that does not know one of the messages refuses the whole frame.
        let level = self.disk.dir().level();
        self.out.effects.messages.retain(|(_, message)| message.kind.level() <= level);
        for (to, priority, mut frame) in self.out.take_frames(self.config.cluster, self.config.node)
        {
            let missed_by = mem::take(&mut frame.missed_by);
            if priority == Priority::Bulk {
                self.counters.catch_up_rate.count(frame.bytes(), Instant::now());
            }
            if !(self.config.send)(to, priority, frame) {
                count(&self.counters.frames_lost, 1);
                let lost = missed_by.into_iter().map(|(group, to)| Input::Lost { group, to });
                self.inputs.extend(lost);
            }
        }
        self.counters.note_dropped(mem::take(&mut self.out.dropped));
    }

    /// Publishes status changes, and then sends the responses, so that acknowledged records can be
    /// read at once. Callers that no longer wait are ignored.
    fn respond(&mut self) {
        for published in self.out.published.drain(..) {
            if let Some(sender) = self.published.get(&published.group) {
                let before = sender.send_replace(published);
                self.counters.note_status(&before, &published);
            }
        }
        for (request_id, response) in self.out.responses.drain(..) {
            let Some(reply) = self.requests.remove(&request_id) else {
                self.permits.remove(&request_id);
                continue;
            };
            if let Some(permit) = reply.permit.filter(|_| !M::is_final(&response)) {
                self.permits.insert(request_id, permit);
            }
            wait::answer(reply.sender, response);
        }
        for (request_id, decision) in self.out.decisions.drain(..) {
            if let Some(reply) = self.decisions.remove(&request_id) {
                wait::answer(reply, decision);
            }
        }
    }
}

/// Decides when a calling thread may run a shard itself.
#[derive(Debug)]
pub(super) struct InlineExecution {
    started: Instant,
    is_enabled: bool,
    /// Duration of a run after which its shard counts as blocked.
    blocked_after_ms: u64,
    is_running: AtomicBool,
    /// Milliseconds since `started` until which inline execution is disabled.
    disabled_until_ms: AtomicU64,
    /// The runtime whose threads run shards. `None` in tests without one.
    runtime: Option<runtime::Handle>,
}

impl InlineExecution {
    /// Inline execution is always disabled unless `is_enabled`.
    pub(super) fn new(is_enabled: bool, blocked_after: Duration) -> Arc<Self> {
        Arc::new(Self {
            started: Instant::now(),
            is_enabled,
            blocked_after_ms: blocked_after.as_millis() as u64,
            is_running: AtomicBool::new(false),
            disabled_until_ms: AtomicU64::new(0),
            runtime: runtime::Handle::try_current().ok(),
        })
    }

    /// Wakes a sleeping thread of the runtime.
    ///
    /// The thread that runs a shard may be the one that waits for connections and timers. If the
    /// disk hangs, it does not return, and the other threads sleep. The one that wakes up takes its
    /// place.
    fn wake_runtime(&self) {
        if let Some(runtime) = &self.runtime {
            runtime.spawn(async {});
        }
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn is_allowed(&self) -> bool {
        self.is_enabled && self.now_ms() >= self.disabled_until_ms.load(Ordering::Relaxed)
    }

    fn enter(self: &Arc<Self>) -> Option<InlinePermit> {
        let is_permitted = self.is_allowed() && !self.is_running.swap(true, Ordering::Acquire);
        is_permitted.then(|| InlinePermit(self.clone()))
    }

    fn note_run(&self, took: Duration) {
        if took > SLOW_RUN {
            let until_ms = self.now_ms() + AFTER_SLOW_RUN.as_millis() as u64;
            self.disabled_until_ms.store(until_ms, Ordering::Relaxed);
        }
    }
}

/// Permission for one thread to run a shard. Released on drop.
struct InlinePermit(Arc<InlineExecution>);

impl Drop for InlinePermit {
    fn drop(&mut self) {
        self.0.is_running.store(false, Ordering::Release);
    }
}

/// The locked event loop.
type EventLoopGuard<'a, M> = MutexGuard<'a, Option<EventLoop<M>>>;

/// A shard and its command queue.
///
/// * Only the thread that holds `event_loop` takes commands, so that they are processed in order.
/// * `event_loop` is empty once the shard has stopped. Only the shard's own thread stops it,
///   because closing logs and dropping the syncer block on the disk.
pub(super) struct Mailbox<M: StateMachine> {
    queue: CommandQueue<Command<M>>,
    event_loop: Mutex<Option<EventLoop<M>>>,
    inline: Arc<InlineExecution>,
    /// Start of the current run in milliseconds since the start of `inline`, plus 1. 0 between
    /// runs.
    running_since_ms: AtomicU64,
}

impl<M> Mailbox<M>
where
    M: StateMachine + Send + 'static,
    M::Request: Send,
    M::Response: Send,
{
    /// Queues a command unless too many wait. If the shard is idle and inline execution is
    /// permitted, the runtime of the caller runs it.
    ///
    /// The shard runs in a task of its own. If the disk hangs, only this task is blocked, and not
    /// the one that serves the caller's connection. The task usually runs on the same thread, as
    /// soon as the caller waits.
    ///
    /// # Errors
    /// [`QueueError`].
    pub(super) fn send_and_run(self: &Arc<Self>, command: Command<M>) -> Result<(), QueueError> {
        let put = self.queue.try_put(command)?;
        let permit = (put == Put::ShardIdle).then(|| self.inline.enter()).flatten();
        let Some(permit) = permit else {
            self.wake(put);
            return Ok(());
        };
        let mailbox = self.clone();
        let run = move || {
            let _permit = permit;
            mailbox.run_inline();
        };
        match &self.inline.runtime {
            Some(runtime) => drop(runtime.spawn(async move { run() })),
            None => run(),
        }
        Ok(())
    }
}

impl<M: StateMachine> Mailbox<M> {
    /// Creates a mailbox without a shard.
    pub(super) fn new(capacity: usize, inline: &Arc<InlineExecution>) -> Arc<Self> {
        let queue = CommandQueue::new(capacity);
        let event_loop = Mutex::new(None);
        let running_since_ms = AtomicU64::new(0);
        Arc::new(Self { queue, event_loop, inline: inline.clone(), running_since_ms })
    }

    /// Returns true if the shard has been blocked by the disk for some time.
    pub(super) fn is_blocked(&self) -> bool {
        let since_ms = self.running_since_ms.load(Ordering::Relaxed);
        since_ms > 0 && self.inline.now_ms() >= since_ms + self.inline.blocked_after_ms
    }

    /// Queues a command for the shard's thread, unless too many wait.
    ///
    /// # Errors
    /// [`QueueError`].
    pub(super) fn send(&self, command: Command<M>) -> Result<(), QueueError> {
        self.wake(self.queue.try_put(command)?);
        Ok(())
    }

    /// Like [`Self::send`], but does not wake the shard's thread.
    ///
    /// # Errors
    /// [`QueueError`].
    pub(super) fn send_for_next_run(&self, command: Command<M>) -> Result<(), QueueError> {
        self.queue.lock_with_space()?.commands.push(command);
        Ok(())
    }

    /// Queues a command for the shard's thread. Blocks while too many wait.
    ///
    /// # Errors
    /// [`QueueError::Gone`].
    pub(super) fn send_blocking(&self, command: Command<M>) -> Result<(), QueueError> {
        self.wake(self.queue.put(command)?);
        Ok(())
    }

    /// Queues a command, and runs the shard if it is idle. Blocks while too many commands wait. For
    /// threads that may block on the disk.
    ///
    /// # Errors
    /// [`QueueError::Gone`].
    pub(super) fn send_blocking_and_run(&self, command: Command<M>) -> Result<(), QueueError> {
        let put = self.queue.put(command)?;
        match put {
            Put::ShardIdle if self.inline.is_allowed() => self.run_inline(),
            _ => self.wake(put),
        }
        Ok(())
    }

    fn wake(&self, put: Put) {
        if put == Put::ShardIdle {
            self.queue.wake();
        }
    }

    /// Runs the shard on the calling thread, unless another thread is running it.
    fn run_inline(&self) {
        match self.event_loop.try_lock() {
            Ok(event_loop) => {
                let due = self.run_once(event_loop, Caller::Inline);
                self.queue.release(due);
            }
            Err(TryLockError::WouldBlock) => self.queue.wake(),
            Err(TryLockError::Poisoned(_)) => {
                panic!("a panic in a shard aborts the process")
            }
        }
    }

    /// Runs the event loop once. Returns the time of the next run, or `None` if the shard's thread
    /// must stop the shard.
    fn run_once(&self, mut event_loop: EventLoopGuard<'_, M>, caller: Caller) -> Option<Instant> {
        let _abort = AbortOnPanic;
        let event_loop = event_loop.as_mut().filter(|event_loop| !event_loop.is_over())?;
        let started = Instant::now();
        let since_ms = started.duration_since(self.inline.started).as_millis() as u64 + 1;
        self.running_since_ms.store(since_ms, Ordering::Relaxed);
        event_loop.run(&self.queue, caller);
        self.running_since_ms.store(0, Ordering::Relaxed);
        self.inline.note_run(started.elapsed());
        (!event_loop.is_over()).then(|| event_loop.due())
    }

    /// Waits while another thread runs the shard.
    fn lock(&self) -> EventLoopGuard<'_, M> {
        if let Err(TryLockError::WouldBlock) = self.event_loop.try_lock() {
            self.inline.wake_runtime();
        }
        self.event_loop.lock().expect("a panic in a shard aborts the process")
    }

    /// Runs the shard's thread until the shard stops or the disk fails.
    pub(super) fn work(&self, event_loop: EventLoop<M>) {
        *self.lock() = Some(event_loop);
        while let Some(due) = self.run_once(self.lock(), Caller::Thread) {
            self.queue.wait(due);
        }
        let _abort = AbortOnPanic;
        let event_loop = self.lock().take();
        self.queue.close();
        if let Some(event_loop) = event_loop {
            event_loop.end();
        }
    }
}

impl<M> ShardPool<M>
where
    M: StateMachine + Send + 'static,
    M::Request: Send,
    M::Response: Send,
{
    /// Submits a request and processes it at once if the shard is idle. Use [`Self::submit`] for
    /// batches of requests, so that they are processed together.
    ///
    /// # Errors
    /// [`SubmitError`].
    pub fn submit_and_run(
        &self,
        group: LogId,
        request: M::Request,
        reply: Reply<M::Response>,
    ) -> Result<(), SubmitError> {
        let mailbox = self.running_mailbox(group)?;
        mailbox.send_and_run(self.request(group, request, reply)).map_err(submit_error)
    }
}

impl<M: StateMachine> ShardPool<M> {
    /// Submits a request to a group.
    ///
    /// # Errors
    /// [`SubmitError`].
    pub fn submit(
        &self,
        group: LogId,
        request: M::Request,
        reply: Reply<M::Response>,
    ) -> Result<(), SubmitError> {
        self.post(group, self.request(group, request, reply))
    }

    /// Returns true if the disk hangs and blocks the shard of a group.
    pub fn is_blocked(&self, group: LogId) -> bool {
        self.mailbox(group).is_blocked()
    }

    /// Waits for the response to a request. Returns `None` if there will be none, or if the shard
    /// is [blocked](Self::is_blocked): it may still execute the request later.
    pub async fn response<T>(&self, group: LogId, mut response: oneshot::Receiver<T>) -> Option<T> {
        loop {
            match timeout(RESPONSE_CHECK_INTERVAL, &mut response).await {
                Ok(response) => return response.ok(),
                Err(_) if self.is_blocked(group) => return None,
                Err(_) => {}
            }
        }
    }

    fn request(&self, group: LogId, request: M::Request, reply: Reply<M::Response>) -> Command<M> {
        let request_id = self.next_request_id();
        Command::Request(Input::Request { group, request_id, request }, request_id, reply)
    }

    /// Returns an id that is unique on this node.
    pub(super) fn next_request_id(&self) -> RequestId {
        RequestId(self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    pub(super) fn mailbox(&self, group: LogId) -> &Arc<Mailbox<M>> {
        &self.mailboxes[shard_of(group, self.mailboxes.len())]
    }

    /// Returns the mailbox of a group, unless its shard is blocked.
    fn running_mailbox(&self, group: LogId) -> Result<&Arc<Mailbox<M>>, SubmitError> {
        let mailbox = self.mailbox(group);
        if mailbox.is_blocked() { Err(SubmitError::Overloaded) } else { Ok(mailbox) }
    }

    pub(super) fn post(&self, group: LogId, command: Command<M>) -> Result<(), SubmitError> {
        self.running_mailbox(group)?.send(command).map_err(submit_error)
    }
}

fn submit_error(error: QueueError) -> SubmitError {
    match error {
        QueueError::Full => SubmitError::Overloaded,
        QueueError::Gone => SubmitError::Stopped,
    }
}

/// Result of putting a command into the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum Put {
    /// The shard is running and will find the command.
    Queued,
    /// The shard's thread sleeps. The caller must [wake](CommandQueue::wake) it, or run the shard
    /// and then call [`CommandQueue::release`].
    ShardIdle,
}

/// Reason for rejecting a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueError {
    /// Too many commands are waiting.
    Full,
    /// The shard has stopped.
    Gone,
}

/// A bounded queue of commands for a shard, on which its thread sleeps. All waiting commands are
/// taken at once.
///
/// * `commands` has at most `capacity` elements.
/// * `blocked` counts the threads that wait for `emptied`.
/// * While the shard's thread sleeps, only the thread that owns the run can take commands.
#[derive(Debug)]
pub(super) struct CommandQueue<T> {
    capacity: usize,
    state: Mutex<State<T>>,
    /// Wakes the shard's thread.
    wakeup: Condvar,
    emptied: Condvar,
}

#[derive(Debug)]
struct State<T> {
    commands: Vec<T>,
    is_gone: bool,
    blocked: usize,
    /// Time until which the shard's thread sleeps. `None` while it is awake.
    sleeps_until: Option<Instant>,
    /// True if another thread runs the sleeping shard, or the shard's thread is being woken.
    is_claimed: bool,
    /// True if another thread left work while the shard's thread was about to sleep.
    wake_pending: bool,
}

impl<T> CommandQueue<T> {
    /// Creates a queue for up to `capacity` commands.
    pub(super) fn new(capacity: usize) -> Self {
        assert!(capacity > 0, "the capacity of a queue must not be 0");
        let state = State {
            commands: Vec::new(),
            is_gone: false,
            blocked: 0,
            sleeps_until: None,
            is_claimed: false,
            wake_pending: false,
        };
        let state = Mutex::new(state);
        let wakeup = Condvar::new();
        let emptied = Condvar::new();
        Self { capacity, state, wakeup, emptied }
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().expect("no thread panics while it holds the queue")
    }

    /// Adds a command unless the queue is full.
    ///
    /// # Errors
    /// [`QueueError`].
    pub(super) fn try_put(&self, command: T) -> Result<Put, QueueError> {
        Ok(put(self.lock_with_space()?, command))
    }

    fn lock_with_space(&self) -> Result<MutexGuard<'_, State<T>>, QueueError> {
        let state = self.lock();
        if state.is_gone {
            return Err(QueueError::Gone);
        }
        if state.commands.len() >= self.capacity {
            return Err(QueueError::Full);
        }
        Ok(state)
    }

    /// Adds a command. Blocks while the queue is full.
    ///
    /// # Errors
    /// [`QueueError::Gone`].
    pub(super) fn put(&self, command: T) -> Result<Put, QueueError> {
        let mut state = self.lock();
        while !state.is_gone && state.commands.len() >= self.capacity {
            state.blocked += 1;
            state = self.emptied.wait(state).expect("no thread panics while it holds the queue");
            state.blocked -= 1;
        }
        if state.is_gone {
            return Err(QueueError::Gone);
        }
        Ok(put(state, command))
    }

    /// Wakes the shard's thread.
    pub(super) fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Ends a run by another thread. Wakes the shard's thread if new commands have arrived, or if
    /// the next run is due before the thread would wake up. `None` means that it is due at once.
    pub(super) fn release(&self, due: Option<Instant>) {
        let mut state = self.lock();
        let is_early = |until: Instant| due.is_none_or(|due| due < until);
        let is_needed = state.sleeps_until.is_some_and(is_early) || !state.commands.is_empty();
        state.is_claimed = is_needed;
        // The shard's thread may already have decided how long to sleep.
        state.wake_pending = state.sleeps_until.is_none();
        drop(state);
        if is_needed {
            self.wake();
        }
    }

    pub(super) fn take(&self, commands: &mut Vec<T>) {
        assert!(commands.is_empty(), "{} commands of the last run are left", commands.len());
        let mut state = self.lock();
        mem::swap(&mut state.commands, commands);
        let is_awaited = state.blocked > 0;
        drop(state);
        if is_awaited {
            self.emptied.notify_all();
        }
    }

    /// Sleeps until there are commands, until the thread is woken, or until `due`. Only for the
    /// shard's thread. May return early.
    pub(super) fn wait(&self, due: Instant) {
        let mut state = self.lock();
        let left = due.saturating_duration_since(Instant::now());
        if mem::take(&mut state.wake_pending) || !state.commands.is_empty() || left.is_zero() {
            return;
        }
        (state.sleeps_until, state.is_claimed) = (Some(due), false);
        let waited = self.wakeup.wait_timeout(state, left);
        state = waited.expect("no thread panics while it holds the queue").0;
        (state.sleeps_until, state.is_claimed) = (None, false);
    }

    /// Closes the queue and drops all waiting commands. Dropping their response channels informs
    /// the callers.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.is_gone = true;
        let commands = mem::take(&mut state.commands);
        drop(state);
        self.emptied.notify_all();
        drop(commands);
    }
}

fn put<T>(mut state: MutexGuard<'_, State<T>>, command: T) -> Put {
    state.commands.push(command);
    if state.sleeps_until.is_none() || mem::replace(&mut state.is_claimed, true) {
        return Put::Queued;
    }
    Put::ShardIdle
}
