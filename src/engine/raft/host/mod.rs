//! The shards of a node, each with its own thread.
//!
//! ```text
//! callers ──commands─▶ shard 0..n ──requests──▶ sync threads ──tokens──▶ shard
//! nodes   ──frames───▶ (one thread   ──frames──▶ the network
//!                       each)        ──reads───▶ reader threads ──entries─▶ shard
//! ```
//!
//! A shard's thread does not wait for the disk or the network: it writes into the page cache and
//! leaves everything else to other threads. While it sleeps, other threads may run the shard (see
//! `event_loop`). All queues are bounded. If one is full, clients get an error, and messages from
//! other nodes are dropped, because Raft repeats them. Completed syncs must not be lost, so sync
//! threads wait until there is space.

mod catch_up_rate;
mod changes;
mod clock;
mod event_loop;
mod stats;

use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::SystemTime;

use bytes::Buf;
use quipu_protocol::types::{ClusterId, LogId, NodeId, ReplicaId};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

pub use self::changes::ChangedLogs;
pub use self::clock::AgreedClock;
pub(crate) use self::clock::monotonic_start;
use self::event_loop::{ColdJob, EventLoop, InlineExecution, Mailbox};
use self::stats::count;
pub use self::stats::{Counters, Impairments, ShardState};
use super::codec::{Frame, FrameError, FrameHeader};
use super::config::Config;
use super::error::NotProposed;
use super::group::{ReplicaView, splitmix64};
use super::input::Input;
use super::membership::Operation;
use super::message::{MessageKind, PeerMessage, Priority};
use super::outputs::ReplicaStatus;
use super::peers::shard_of;
use super::recovery::Opened;
use super::shard::Shard;
use super::state_machine::{RequestId, StateMachine};
use crate::storage::{self, DataDir, LogReader, Syncer};

/// Maximum number of commands that wait for a shard.
const COMMANDS_MAX: usize = 4096;
/// Number of token bits used by a shard. The higher bits identify the shard.
const TOKEN_BITS: u32 = 48;

/// Sends a frame to a node. Returns false if the frame was dropped.
pub type SendFrame = Arc<dyn Fn(NodeId, Priority, Frame) -> bool + Send + Sync>;
/// Called with the error that stops all writes on this node. The process should exit.
pub type OnFatal = Arc<dyn Fn(&storage::Error) + Send + Sync>;

/// Configuration of a node's shards.
#[derive(Clone)]
pub struct ShardPoolConfig {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Configuration of the Raft groups.
    pub raft: Config,
    /// Number of shards. Each has a thread.
    pub shards: usize,
    /// If true, threads that submit requests, frames or completed syncs may run an idle shard
    /// themselves. They may then block on the disk. Only one thread of an async runtime does so at
    /// a time, so the runtime needs at least two threads.
    pub inline_execution: bool,
    /// Number of threads that read from disk for followers that are far behind.
    pub readers: usize,
    /// The time of new entries.
    pub clock: AgreedClock,
    /// Determines the election timeouts. Must differ between nodes.
    pub seed: u64,
    /// Sends frames to other nodes.
    pub send: SendFrame,
    /// Called when the disk has failed.
    pub on_fatal: OnFatal,
}

/// Channel for a response, and the resources of the request.
#[derive(Debug)]
pub struct Reply<A> {
    /// Receives the response.
    pub sender: oneshot::Sender<A>,
    /// Released with the [final](StateMachine::is_final) response, even if the caller no longer
    /// waits.
    pub permit: Option<OwnedSemaphorePermit>,
}

/// Reason for rejecting a request. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// Too many requests are waiting, or the disk hangs. The caller can retry after a moment.
    #[error("too many requests are waiting on this node, or its disk hangs; try again in a moment")]
    Overloaded,
    /// The shards are stopping, or the disk has failed.
    #[error("the node is stopping")]
    Stopped,
}

/// Handle to a replica on this node.
#[derive(Debug, Clone)]
pub struct ReplicaHandle {
    /// Status of the replica. Closed when the replica stops.
    pub published: watch::Receiver<ReplicaStatus>,
    pub reader: LogReader,
}

/// The shards of a node.
pub struct ShardPool<M: StateMachine> {
    config: ShardPoolConfig,
    dir: Arc<DataDir>,
    mailboxes: Vec<Arc<Mailbox<M>>>,
    counters: Arc<Counters>,
    last_request_id: AtomicU64,
    /// Threads of shards and readers. Empty once stopped.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Result of a leadership transfer or membership change: the index of its entry, or 0 for a
/// transfer.
type Decision = Result<u64, NotProposed>;

/// A function that gets the state of a shard.
type StateRead<M> = Box<dyn FnOnce(&Shard<M>) + Send>;

/// A command for a shard.
enum Command<M: StateMachine> {
    /// An input for the groups.
    Input(Input<M>),
    /// An input with a request, and the channel for the response.
    Request(Input<M>, RequestId, Reply<M::Response>),
    /// An input that the leader accepts or rejects, and the channel for its decision.
    Decide(Input<M>, RequestId, oneshot::Sender<Decision>),
    Open(Box<Opened<M>>, watch::Sender<ReplicaStatus>),
    Close(LogId, oneshot::Sender<storage::Result<()>>),
    Read(StateRead<M>),
    Synced(storage::Result<Vec<u64>>),
    SetSizeLimit(LogId, Option<u64>),
    Retain(Vec<LogId>),
    Stop,
}

impl<M> ShardPool<M>
where
    M: StateMachine + Send + 'static,
    M::Request: Send,
    M::Response: Send,
{
    /// Starts the threads, without any replicas.
    ///
    /// # Errors
    /// The system's error if it has too many threads.
    ///
    /// # Panics
    /// If there are no shards or no readers.
    pub fn start(config: ShardPoolConfig, dir: Arc<DataDir>) -> storage::Result<Self> {
        assert!(
            config.shards > 0 && config.readers > 0,
            "there must be at least one shard and one reader"
        );
        let blocked_after = config.raft.slow_disk_timeout;
        let inline = InlineExecution::new(config.inline_execution, blocked_after);
        let mailboxes: Vec<_> =
            (0..config.shards).map(|_| Mailbox::new(COMMANDS_MAX, &inline)).collect();
        let counters = Arc::new(Counters::default());
        let syncer = Arc::new(dir.start_syncer(Box::new(report_to(mailboxes.clone())))?);
        let threads = Mutex::default();
        let last_request_id = AtomicU64::new(0);
        let pool = Self { config, dir, mailboxes, counters, last_request_id, threads };
        pool.start_threads(&syncer)?;
        Ok(pool)
    }

    /// Starts the threads of shards and readers. After an error, [`Self::stop`] ends those that
    /// run.
    fn start_threads(&self, syncer: &SharedSyncer) -> storage::Result<()> {
        let Self { config, dir, counters, .. } = self;
        let (cold, jobs) = sync_channel(config.raft.catch_up_reads_max);
        let jobs = Arc::new(Mutex::new(jobs));
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let process =
            splitmix64(config.seed ^ since_1970.map_or(0, |passed| passed.as_nanos() as u64));
        let mut threads = self.threads.lock().expect("no thread panics while it holds the lock");
        for (n, mailbox) in self.mailboxes.iter().enumerate() {
            let position = (n, process);
            let event_loop = EventLoop::new(position, config, dir, syncer, counters, cold.clone());
            let mailbox = mailbox.clone();
            let work = move || mailbox.work(event_loop);
            threads.push(dir.start_thread(format!("quipu-shard-{n}"), work)?);
        }
        for n in 0..config.readers {
            let jobs = jobs.clone();
            let mailboxes = self.mailboxes.clone();
            let work = move || read_in_background(&jobs, &mailboxes);
            threads.push(dir.start_thread(format!("quipu-read-{n}"), work)?);
        }
        Ok(())
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &Arc<DataDir> {
        &self.dir
    }

    /// Returns the time of new entries.
    pub fn clock(&self) -> &AgreedClock {
        &self.config.clock
    }

    /// Returns the counters of all shards.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Starts a replica.
    ///
    /// # Errors
    /// [`SubmitError::Stopped`].
    pub fn open(&self, opened: Opened<M>) -> Result<ReplicaHandle, SubmitError> {
        let group = opened.log.id();
        let reader = opened.log.reader();
        let (sender, published) = watch::channel(ReplicaStatus::unknown(group));
        let command = Command::Open(Box::new(opened), sender);
        self.mailbox(group).send_blocking(command).map_err(|_| SubmitError::Stopped)?;
        Ok(ReplicaHandle { published, reader })
    }

    /// Stops a replica and closes its log. Waiting callers get a response that the outcome is
    /// unknown.
    ///
    /// # Errors
    /// [`SubmitError::Stopped`]. The receiver returns the result of closing the log.
    pub fn close(
        &self,
        group: LogId,
    ) -> Result<oneshot::Receiver<storage::Result<()>>, SubmitError> {
        let (sender, receiver) = oneshot::channel();
        let command = Command::Close(group, sender);
        self.mailbox(group).send_blocking(command).map_err(|_| SubmitError::Stopped)?;
        Ok(receiver)
    }

    /// Returns true if a group must reject new records: the disk was full recently, or entries of
    /// the group wait for space.
    pub fn is_full(&self, group: LogId) -> bool {
        self.counters.is_full(group)
    }

    /// Submits an input on which the leader decides.
    fn decide(
        &self,
        group: LogId,
        input: impl FnOnce(RequestId) -> Input<M>,
    ) -> Result<oneshot::Receiver<Decision>, SubmitError> {
        let (reply, receiver) = oneshot::channel();
        let request_id = self.next_request_id();
        self.post(group, Command::Decide(input(request_id), request_id, reply))?;
        Ok(receiver)
    }

    /// Transfers the leadership of a group to `to`.
    ///
    /// # Errors
    /// [`SubmitError`]. The receiver returns whether the leader has started the transfer.
    pub fn transfer(
        &self,
        group: LogId,
        to: ReplicaId,
    ) -> Result<oneshot::Receiver<Decision>, SubmitError> {
        self.decide(group, |request_id| Input::Transfer { group, request_id, to })
    }

    /// Informs all groups that the process of another node ended. An overloaded shard misses this,
    /// so the caller must repeat it as long as the node refuses connections.
    pub fn node_ended(&self, node: NodeId) {
        for mailbox in &self.mailboxes {
            #[expect(clippy::let_underscore_must_use, reason = "the caller repeats the notice")]
            let _ = mailbox.send(Command::Input(Input::Ended(node)));
        }
    }

    /// Makes a new group on this node elect its leader without waiting for a timeout. If the shard
    /// is overloaded, the timeout applies.
    pub fn campaign(&self, group: LogId) {
        #[expect(clippy::let_underscore_must_use, reason = "the election timeout applies")]
        let _ = self.mailbox(group).send(Command::Input(Input::Campaign(group)));
    }

    /// Changes the replicas of a group, if this node still leads it in `term`.
    ///
    /// # Errors
    /// [`SubmitError`]. The receiver returns the index of the first step, or why the leader
    /// rejected it.
    pub fn change(
        &self,
        group: LogId,
        term: u64,
        operations: Vec<Operation>,
    ) -> Result<oneshot::Receiver<Decision>, SubmitError> {
        self.decide(group, |request_id| Input::Change { group, request_id, term, operations })
    }

    /// Returns the status of a group's replica.
    ///
    /// # Errors
    /// [`SubmitError`].
    pub fn inspect(&self, group: LogId) -> Result<oneshot::Receiver<ReplicaView>, SubmitError> {
        self.read(group, move |shard| shard.inspect(group))
    }

    /// Calls a function with the shard of a group, after all earlier requests. The receiver returns
    /// the result.
    ///
    /// # Errors
    /// [`SubmitError`].
    pub fn read<T: Send + 'static>(
        &self,
        group: LogId,
        read: impl FnOnce(&Shard<M>) -> T + Send + 'static,
    ) -> Result<oneshot::Receiver<T>, SubmitError> {
        let (reply, receiver) = oneshot::channel();
        // The caller may no longer wait.
        let read = move |shard: &Shard<M>| drop(reply.send(read(shard)));
        self.post(group, Command::Read(Box::new(read)))?;
        Ok(receiver)
    }

    /// Schedules retention for the logs of groups: advances their starts to those in the state
    /// machines, and enforces their [size limits](Self::set_size_limit). Also removes entries that
    /// followers still need. An overloaded shard ignores it.
    pub fn retain(&self, groups: &[LogId]) {
        for (shard, mailbox) in self.mailboxes.iter().enumerate() {
            let is_here = |group: &LogId| shard_of(*group, self.mailboxes.len()) == shard;
            let groups: Vec<_> = groups.iter().copied().filter(is_here).collect();
            if !groups.is_empty() && !mailbox.is_blocked() {
                #[expect(clippy::let_underscore_must_use, reason = "the next round repeats it")]
                let _ = mailbox.send(Command::Retain(groups));
            }
        }
    }

    /// Sets the size limit of a group's log; `None` for no limit.
    ///
    /// # Errors
    /// [`SubmitError::Stopped`].
    pub fn set_size_limit(&self, group: LogId, kept_bytes: Option<u64>) -> Result<(), SubmitError> {
        let command = Command::SetSizeLimit(group, kept_bytes);
        self.mailbox(group).send_blocking(command).map_err(|_| SubmitError::Stopped)
    }

    /// Processes a frame from the node `from`. Messages are dropped if a shard's queue is full.
    ///
    /// # Errors
    /// [`FrameError`]: the frame was counted and not used.
    pub fn deliver(&self, from: NodeId, bytes: impl Buf) -> Result<(), FrameError> {
        let route = FrameHeader { cluster: self.config.cluster, from, to: self.config.node };
        let messages = Frame::decode(&route, bytes);
        let messages = messages.inspect_err(|_| count(&self.counters.frames_rejected, 1))?;
        let mut bundles: Vec<Vec<PeerMessage>> =
            self.mailboxes.iter().map(|_| Vec::new()).collect();
        for message in messages {
            if message.kind == MessageKind::Alive {
                bundles.iter_mut().for_each(|bundle| bundle.push(message.clone()));
                continue;
            }
            bundles[shard_of(message.group, self.mailboxes.len())].push(message);
        }
        // With frames for several shards, this thread runs none of them, because the others would
        // have to wait.
        let is_for_one = bundles.iter().filter(|bundle| !bundle.is_empty()).count() == 1;
        for (mailbox, bundle) in self.mailboxes.iter().zip(bundles) {
            if bundle.is_empty() {
                continue;
            }
            let can_wait = bundle.iter().all(|message| message.kind == MessageKind::Alive);
            let command = Command::Input(Input::Messages(bundle));
            let is_sent = match mailbox.is_blocked() {
                // They would use memory, and be outdated when the disk answers again.
                true => false,
                // The next tick takes them before it looks for silent nodes.
                false if can_wait => mailbox.send_for_next_run(command).is_ok(),
                false if is_for_one => mailbox.send_and_run(command).is_ok(),
                false => mailbox.send(command).is_ok(),
            };
            if !is_sent {
                count(&self.counters.inbox_full, 1);
            }
        }
        Ok(())
    }
}

impl<M: StateMachine> ShardPool<M> {
    /// Stops all replicas, closes their logs and ends the threads. Later requests return
    /// [`SubmitError::Stopped`].
    pub fn stop(&self) {
        let mut threads = self.threads.lock().expect("no thread panics while it holds the lock");
        for mailbox in &self.mailboxes {
            #[expect(clippy::let_underscore_must_use, reason = "the shard has stopped already")]
            let _ = mailbox.send_blocking(Command::Stop);
        }
        for thread in threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a shard or reader thread panicked");
            }
        }
    }
}

impl<M: StateMachine> Drop for ShardPool<M> {
    fn drop(&mut self) {
        self.stop();
    }
}

impl<M: StateMachine> std::fmt::Debug for ShardPool<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardPool").field("node", &self.config.node).finish_non_exhaustive()
    }
}

/// Reports the completed tokens of a sync round to their shards.
fn report_to<M: StateMachine>(mailboxes: Vec<Arc<Mailbox<M>>>) -> impl Fn(storage::Result<&[u64]>) {
    move |round| {
        let of_shard = |n: usize| {
            round.clone().map(|tokens| {
                let is_own = |token: &&u64| *token >> TOKEN_BITS == n as u64;
                tokens.iter().filter(is_own).copied().collect::<Vec<_>>()
            })
        };
        let has_tokens = |tokens_of_shard: &storage::Result<Vec<u64>>| {
            tokens_of_shard.as_ref().map_or(true, |t| !t.is_empty())
        };
        let results: Vec<_> = mailboxes
            .iter()
            .enumerate()
            .map(|(n, mailbox)| (mailbox, of_shard(n)))
            .filter(|(_, tokens_of_shard)| has_tokens(tokens_of_shard))
            .collect();
        // With results for several shards, this thread runs none of them, because the others would
        // have to wait.
        let is_for_one = results.len() == 1;
        for (mailbox, tokens_of_shard) in results {
            let command = Command::Synced(tokens_of_shard);
            let sent = if is_for_one {
                mailbox.send_blocking_and_run(command)
            } else {
                mailbox.send_blocking(command)
            };
            #[expect(clippy::let_underscore_must_use, reason = "a stopped shard needs no result")]
            let _ = sent;
        }
    }
}

/// Runs a thread that reads from the disk, until all shards have stopped.
fn read_in_background<M: StateMachine>(
    jobs: &Mutex<Receiver<ColdJob>>,
    mailboxes: &[Arc<Mailbox<M>>],
) {
    loop {
        let job = jobs.lock().expect("no reader thread panics while it holds the lock").recv();
        let Ok(job) = job else { return };
        if let Some(input) = job.read() {
            #[expect(clippy::let_underscore_must_use, reason = "a stopped shard needs no result")]
            let _ = mailboxes[job.shard].send_blocking(Command::Input(input));
        }
    }
}

/// The syncer, shared by the shards.
type SharedSyncer = Arc<Syncer>;
