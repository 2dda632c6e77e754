//! Handles to partitions, for the rest of the server.
//!
//! An append first reserves memory for its bytes and then enters a queue. So both the number and
//! the total size of waiting appends are limited. Reads do not use the shard: they read the log up
//! to the published high watermark.
//!
//! # Invariants
//! * A full disk rejects only records, because the node must still be able to vote, delete data and
//!   start.
//! * An entry or command of a new level is proposed only after the upgrade is finalized, because it
//!   would stop the old nodes.

use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use quipu_protocol::proto::internal::{
    ListOpenRequest, OpenRecord, TransactionPart, TransactionRef, TransactionalId,
};
use quipu_protocol::proto::v1::OffsetRange;
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, EARLIEST_TIME_MS, Level, LogId, ReplicaId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use uuid::Uuid;

use super::Condition;
use super::archive::Archive;
use super::command::{Command, Compact, GroupId, Reply as CommandResult};
use super::error::Rejection;
use super::fetch::{CommittedLog, FetchError, Fetched};
use super::groups::{Group, Position, QueueCall, QueueRef, QueueWait, ScanStart};
use super::mirror::{Mirror, MirrorStart, OriginPosition};
use super::producers::{ProducerBatchId, ProducerSummary, SequenceCheck};
use super::queue::{LeaderTime, QueueCounts};
use super::replica::{Acks, Replica, Request, Response};
use super::state::State;
use super::transaction::OpenTransaction;
use super::transaction::coordinator::Adopt;
use super::transaction::outcomes::Outcomes;
use crate::partition::DueSkips;
use crate::raft::{
    Durability, ReplicaHandle, ReplicaStatus, Reply, Role, Shard, ShardPool, SubmitError,
};
use crate::storage::{self, Access, Entry, LogReader};

/// Handle to a partition's replica on this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    group: LogId,
    shard_pool: Arc<ShardPool<Replica>>,
    replica: ReplicaHandle,
    budget: AppendBudget,
    outcomes: Arc<Outcomes>,
    /// See [`Self::of_origin`].
    reads_origin: bool,
}

/// Tells a replica from the earlier and later replicas of its log on this node, without keeping it
/// open.
#[derive(Debug, Clone)]
pub struct Opening(Weak<Outcomes>);

impl PartialEq for Opening {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

/// Memory budget for waiting appends, with a separate one for mirrors of other clusters. Clones
/// share it.
#[derive(Debug, Clone)]
pub struct AppendBudget {
    appends: Budget,
    /// Half as large. Links that catch up take all they get, and must not hold up producers.
    mirrors: Budget,
}

impl AppendBudget {
    /// Creates a budget of `bytes` for all partitions that share it. A larger batch takes all of
    /// it.
    pub fn new(bytes: u32) -> Self {
        Self { appends: Budget::new(bytes), mirrors: Budget::new(bytes.div_ceil(2)) }
    }

    /// Returns the bytes that appends use, and the total.
    pub fn used_bytes(&self) -> (u64, u64) {
        let Budget { permits, bytes } = &self.appends;
        let free = permits.available_permits() as u64;
        (u64::from(*bytes).saturating_sub(free), (*bytes).into())
    }
}

#[derive(Debug, Clone)]
struct Budget {
    permits: Arc<Semaphore>,
    bytes: u32,
}

impl Budget {
    fn new(bytes: u32) -> Self {
        assert!(bytes > 0, "the budget for appends must not be 0");
        Self { permits: Arc::new(Semaphore::new(bytes as usize)), bytes }
    }

    async fn take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(1, self.bytes);
        self.permits.clone().acquire_many_owned(bytes).await.ok()
    }

    /// Reserves memory if it is available at once.
    fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(1, self.bytes);
        self.permits.clone().try_acquire_many_owned(bytes).ok()
    }
}

/// Result of a successful append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// Offset of the first record.
    pub base_offset: u64,
    /// Durability of the partition.
    pub durability: Durability,
    /// True if an earlier attempt has stored the batch.
    pub is_duplicate: bool,
}

/// A submitted batch. Batches are appended in the order of their submission.
///
/// If the disk hangs, or if the shard stops without a response, the outcome is unknown: it may have
/// written the batch.
#[derive(Debug)]
pub struct PendingAppend {
    receiver: oneshot::Receiver<Response>,
    group: LogId,
    shard_pool: Arc<ShardPool<Replica>>,
}

impl PendingAppend {
    /// Returns the result if it is available. Must not be called again after that.
    pub fn try_outcome(&mut self) -> Option<Result<Appended, RequestError>> {
        match self.receiver.try_recv() {
            Ok(response) => Some(appended(response)),
            Err(oneshot::error::TryRecvError::Empty) if self.shard_pool.is_blocked(self.group) => {
                Some(Err(RequestError::Unknown))
            }
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => Some(Err(RequestError::Unknown)),
        }
    }

    /// Waits for the result.
    pub async fn outcome(self) -> Result<Appended, RequestError> {
        let response = self.shard_pool.response(self.group, self.receiver).await;
        response.map_or(Err(RequestError::Unknown), appended)
    }
}

/// The result of copying entries. Resolves when they are committed.
#[derive(Debug)]
pub struct MirrorFuture {
    receiver: oneshot::Receiver<Response>,
}

impl Future for MirrorFuture {
    type Output = Result<(), RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match ready!(Pin::new(&mut self.receiver).poll(cx)) {
            Ok(Response::Mirrored) => Ok(()),
            Ok(other) => Err(error_of(&other)),
            Err(_) => Err(RequestError::Unknown),
        })
    }
}

/// The role of a partition, and the seal of its origin if it is a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentRole {
    pub role: super::mirror::role::Role,
    /// Token of the seal that the mirror has copied.
    pub mirrored_seal: Option<Uuid>,
}

/// Reason why a request to a partition failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// This replica is not the leader. Nothing was changed.
    #[error("this replica is not the leader of the partition")]
    NotLeader {
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// A leadership transfer is in progress. Nothing was changed.
    #[error("a leadership transfer is in progress; try again")]
    Transferring,
    /// The batch or command was rejected. Nothing was changed.
    #[error(transparent)]
    Rejected(Rejection),
    /// The disk of the leader is full. Nothing was changed.
    #[error("the disk of the partition's leader is full")]
    DiskFull,
    /// An earlier version does not know the request, and nodes can still return to it. Nothing was
    /// changed.
    #[error(
        "this needs the new version, and the upgrade is not finalized; when all nodes have the \
         version, run `quipu cluster finalize`"
    )]
    NotFinalized,
    /// The node is overloaded or stopping. Nothing was changed.
    #[error(transparent)]
    Overloaded(#[from] SubmitError),
    /// The data may or may not be stored, now or later.
    #[error("the outcome is unknown: it may be stored or not; retry with the same sequence number")]
    Unknown,
}

impl RequestError {
    /// Returns true if the same request may succeed later without a change by the client.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::Transferring
            | Self::DiskFull
            | Self::Overloaded(_)
            | Self::Unknown => true,
            Self::NotFinalized => false,
            Self::Rejected(rejection) => rejection.is_retriable(),
        }
    }
}

impl Handle {
    /// Creates a handle to a replica. Its appends use the shared `budget`.
    pub fn new(
        group: LogId,
        shard_pool: Arc<ShardPool<Replica>>,
        replica: ReplicaHandle,
        budget: AppendBudget,
    ) -> Self {
        Self { group, shard_pool, replica, budget, outcomes: Arc::default(), reads_origin: false }
    }

    /// Returns a handle that reads the state which a mirror has copied, such as the offsets of its
    /// origin's groups, instead of the mirror's own.
    pub fn of_origin(self) -> Self {
        Self { reads_origin: true, ..self }
    }

    /// Returns the identity of the replica.
    pub fn opening(&self) -> Opening {
        Opening(Arc::downgrade(&self.outcomes))
    }

    /// Returns the id of the partition's log.
    pub fn log(&self) -> LogId {
        self.group
    }

    /// Appends a batch and waits as `acks` requires. Only succeeds on the leader, which sets index,
    /// term, offset and time of the entry.
    ///
    /// First waits for memory. If the future is dropped after that, the outcome is unknown.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn append(&self, batch: Entry, acks: Acks) -> Result<Appended, RequestError> {
        self.submit(batch, acks).await?.outcome().await
    }

    /// Submits a batch once there is memory for it. If the future is dropped before, nothing has
    /// happened.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`], [`RequestError::DiskFull`]. Nothing was changed.
    pub async fn submit(&self, batch: Entry, acks: Acks) -> Result<PendingAppend, RequestError> {
        self.check_disk()?;
        let permit = self.budget.appends.take(batch.payload.len()).await;
        self.send(Request::Append { batch, acks }, permit)
    }

    /// As [`Self::submit`], but first begins the transaction of the batch in the partition.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`], [`RequestError::DiskFull`]. Nothing was changed.
    pub async fn begin_and_submit(
        &self,
        transaction: TransactionRef,
        batch: Entry,
        acks: Acks,
    ) -> Result<PendingAppend, RequestError> {
        self.check_disk()?;
        let permit = self.budget.appends.take(batch.payload.len()).await;
        self.send(Request::BeginAndAppend { transaction, batch, acks }, permit)
    }

    /// As [`Self::submit`], but the leader appends the batch only if the condition holds.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`], [`RequestError::DiskFull`]. Nothing was changed.
    pub async fn submit_if(
        &self,
        batch: Entry,
        condition: Condition,
    ) -> Result<PendingAppend, RequestError> {
        self.check_disk()?;
        let permit = self.budget.appends.take(batch.payload.len()).await;
        self.send(Request::AppendIf { batch, condition: Box::new(condition) }, permit)
    }

    /// Asks for the result of an earlier attempt to append a batch. Stores nothing.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`].
    pub fn look_up(&self, batch: Entry) -> Result<PendingAppend, RequestError> {
        self.send(Request::LookUp(batch), None)
    }

    /// Submits a batch if there is memory for it at once.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`], also if there is no memory. [`RequestError::DiskFull`].
    /// Nothing was changed.
    pub fn try_submit(&self, batch: Entry, acks: Acks) -> Result<PendingAppend, RequestError> {
        self.check_disk()?;
        let permit =
            self.budget.appends.try_take(batch.payload.len()).ok_or(SubmitError::Overloaded)?;
        self.send(Request::Append { batch, acks }, Some(permit))
    }

    /// Rejects records if the disk is full. In the log they would wait for space and delay later
    /// entries, which may free some.
    fn check_disk(&self) -> Result<(), RequestError> {
        if self.shard_pool.is_full(self.group) { Err(RequestError::DiskFull) } else { Ok(()) }
    }

    /// Rejects requests that the replicas of an earlier version do not know. They would stop.
    fn check_level(&self, request: &Request) -> Result<(), RequestError> {
        let level = self.shard_pool.dir().level();
        if level < Level::NEWEST && request.level() > level {
            Err(RequestError::NotFinalized)
        } else {
            Ok(())
        }
    }

    fn send(
        &self,
        request: Request,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<PendingAppend, RequestError> {
        self.check_level(&request)?;
        let (sender, receiver) = oneshot::channel();
        self.shard_pool.submit_and_run(self.group, request, Reply { sender, permit })?;
        Ok(PendingAppend { receiver, group: self.group, shard_pool: self.shard_pool.clone() })
    }

    /// Executes a command.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn command(&self, command: Command) -> Result<CommandResult, RequestError> {
        let permit = self.budget.appends.take(1).await;
        match self.request(Request::Command(command), permit).await? {
            Response::Applied(reply) => Ok(reply),
            other => Err(error_of(&other)),
        }
    }

    /// Advances the log start to `offset` on all replicas. Returns the new log start.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn delete_records(&self, offset: u64) -> Result<u64, RequestError> {
        let permit = self.budget.appends.take(1).await;
        match self.request(Request::DeleteRecords(offset), permit).await? {
            Response::LogStart(offset) => Ok(offset),
            other => Err(error_of(&other)),
        }
    }

    /// Makes the skips that are missing. Repeating the call has no effect.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn skip(&self, due: DueSkips) -> Result<(), RequestError> {
        let permit = self.budget.appends.take(1).await;
        match self.request(Request::Skip(due), permit).await? {
            Response::Applied(_) => Ok(()),
            other => Err(error_of(&other)),
        }
    }

    /// Returns the skipped offsets. Answers at once if there are none.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn skips(&self) -> Result<Vec<OffsetRange>, RequestError> {
        if self.status().skipped.end == 0 {
            return Ok(Vec::new());
        }
        self.read(|state| state.skips().to_vec()).await
    }

    /// As [`Self::delete_records`], but deletes nothing if a group of the partition needs one of
    /// the records. `ignored` groups do not count.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn delete_consumed(
        &self,
        offset: u64,
        ignored: Vec<GroupId>,
    ) -> Result<u64, RequestError> {
        let permit = self.budget.appends.take(1).await;
        match self.request(Request::DeleteConsumed { offset, ignored }, permit).await? {
            Response::LogStart(offset) => Ok(offset),
            other => Err(error_of(&other)),
        }
    }

    /// Returns the high watermark, confirmed by a quorum after the call started.
    ///
    /// Cancel safe: changes nothing.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn read_index(&self) -> Result<u64, RequestError> {
        match self.request(Request::ReadIndex, None).await? {
            Response::ReadIndex { high_watermark } => Ok(high_watermark),
            other => Err(error_of(&other)),
        }
    }

    /// Calls a function with the state of this replica, as of the last applied entry. After
    /// [`Self::read_index`], the state includes all earlier acknowledged commands.
    ///
    /// Cancel safe: changes nothing.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.read_at(|state, _| read(state)).await
    }

    /// Like [`Self::read`], with the time. It only makes sense on the leader.
    async fn read_at<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, LeaderTime) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let group = self.group;
        let reads_origin = self.reads_origin;
        let wall_ms = self.shard_pool.clock().wall_ms();
        let read = move |shard: &Shard<Replica>| {
            let epoch = shard.group(group)?.term();
            let time = LeaderTime { epoch, monotonic_ms: shard.stepped_ms(), wall_ms };
            let mut state = shard.machine(group)?.state();
            while reads_origin && let Some(mirror) = state.mirror() {
                state = mirror.state();
            }
            Some(read(state, time))
        };
        let result = self.shard_pool.read(group, read)?;
        let result = self.shard_pool.response(group, result).await.ok_or(RequestError::Unknown)?;
        result.ok_or(RequestError::NotLeader { leader: None })
    }

    /// Returns the state of a consumer group, or `None` if it is unknown.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn group_progress(&self, group: GroupId) -> Result<Option<Group>, RequestError> {
        self.read(move |state| state.groups().get(&group).cloned()).await
    }

    /// Counts the records of a queue. Only the leader knows which leases have ended.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn queue_counts(&self, queue: QueueRef) -> Result<QueueCounts, RequestError> {
        let counts =
            move |state: &State, now| state.groups().queue_counts(&queue, state.log_start(), now);
        self.read_at(counts).await
    }

    /// Returns the state from which the scan of a filtered queue continues.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn scan_start(&self, queue: QueueRef) -> Result<ScanStart, RequestError> {
        self.read(move |state| state.groups().scan_start(&queue, state.log_start())).await
    }

    /// Returns open records of a queue.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn open_records(
        &self,
        queue: GroupId,
        request: ListOpenRequest,
    ) -> Result<Vec<OpenRecord>, RequestError> {
        self.read_at(move |state, now| state.groups().open_records(&queue, &request, now)).await
    }

    /// Returns the progress of all consumer groups. Only the leader knows which leases have ended.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn group_positions(&self) -> Result<Vec<Position>, RequestError> {
        self.read_at(|state, now| state.groups().positions_at(now)).await
    }

    /// Returns the progress of the origin's consumer groups. Empty if the partition is no mirror.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn origin_group_positions(&self) -> Result<Vec<Position>, RequestError> {
        let positions = |mirror: &Mirror| mirror.state().groups().positions();
        self.read(move |state| state.mirror().map_or_default(positions)).await
    }

    /// Returns the open transactions of the partition.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn open_transactions(&self) -> Result<Vec<OpenTransaction>, RequestError> {
        self.read(|state| state.producers().open_transactions().cloned().collect()).await
    }

    /// Returns true if a batch is the retry of a committed batch.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn is_duplicate(&self, batch: &Entry) -> Result<bool, RequestError> {
        let id = ProducerBatchId::of(&batch.header);
        let found = self.read(move |state| state.producers().check(&id, state.time.now_ms)).await?;
        Ok(matches!(found, SequenceCheck::Duplicate { .. }))
    }

    /// Returns the producers that the partition remembers.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn producers(&self) -> Result<Vec<ProducerSummary>, RequestError> {
        self.read(|state| state.producers().summaries()).await
    }

    /// Returns an open transaction that holds an offset of a group, and the generation of the
    /// offset.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn held_offset(
        &self,
        group: GroupId,
    ) -> Result<Option<(TransactionRef, u64)>, RequestError> {
        self.read(move |state| {
            let mut open = state.producers().open_transactions();
            open.find_map(|open| Some((open.id, open.held_offset(&group)?.generation)))
        })
        .await
    }

    /// Returns the unfinished transactions of the coordinator in this log.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn transactional_ids(&self) -> Result<Vec<TransactionalId>, RequestError> {
        self.read(State::transactional_ids).await
    }

    /// Returns a page of this coordinator's ids from the name `from` on, except those with the
    /// prefix `omitted`, and the first name of the next page.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn export_ids(
        &self,
        from: String,
        omitted: &'static str,
    ) -> Result<(Adopt, Option<String>), RequestError> {
        self.read(move |state| state.coordinator.export(&from, omitted, state.time.now_ms)).await
    }

    /// See [`State::transaction_part`].
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn transaction_part(
        &self,
        producer_id: u64,
    ) -> Result<TransactionPart, RequestError> {
        self.read(move |state| state.transaction_part(producer_id)).await
    }

    /// Returns what this replica has to compact.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn compaction(&self) -> Result<Compact, RequestError> {
        self.read(State::compaction).await
    }

    /// Returns the offset before which tombstones can be missing in the log that this partition
    /// copies.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn mirrored_deletions(&self) -> Result<u64, RequestError> {
        let deleted_before = |mirror: &Mirror| mirror.state().compaction().deleted_before;
        self.read(move |state| state.mirror().map_or(0, deleted_before)).await
    }

    /// Returns the offset before which tombstones can be missing in this partition.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn tombstones_deleted_before(&self) -> Result<u64, RequestError> {
        Ok(self.compaction().await?.deleted_before.max(self.mirrored_deletions().await?))
    }

    /// See [`State::lead_ms`].
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn lead_ms(&self) -> Result<u64, RequestError> {
        self.read(State::lead_ms).await
    }

    /// Returns the objects of the partition.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn archive(&self) -> Result<Option<Archive>, RequestError> {
        self.read(State::archive).await
    }

    /// Returns the role of the partition.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn role(&self) -> Result<CurrentRole, RequestError> {
        let seal = |mirror: &Mirror| mirror.state().role().seal;
        let role = move |state: &State| CurrentRole {
            role: state.role(),
            mirrored_seal: state.mirror().and_then(seal),
        };
        self.read(role).await
    }

    /// Tells a call of a worker whether its queue has a record, or how long it has to wait.
    ///
    /// Cancel safe: stores at most the time of the queue.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn queue_wait(&self, call: QueueCall) -> Result<QueueWait, RequestError> {
        match self.request(Request::QueueWait(call), None).await? {
            Response::QueueWait(wait) => Ok(wait),
            other => Err(error_of(&other)),
        }
    }

    /// Returns the position of a mirror in the log of its origin, uncommitted entries included.
    /// Returns `None` if the partition copies no log yet.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn origin_position(&self) -> Result<Option<OriginPosition>, RequestError> {
        match self.request(Request::OriginPosition, None).await? {
            Response::OriginPosition(position) => Ok(position),
            other => Err(error_of(&other)),
        }
    }

    /// Starts to copy the log of an origin, or continues after deleted entries.
    ///
    /// # Errors
    /// [`RequestError`]. [`Rejection::NotContinued`] if the mirror is at a later position or copies
    /// another log.
    pub async fn start_mirror(&self, start: MirrorStart) -> Result<(), RequestError> {
        self.check_disk()?;
        let permit = self.budget.mirrors.take(start.state.len()).await;
        match self.request(Request::StartMirror(start), permit).await? {
            Response::Mirrored => Ok(()),
            other => Err(error_of(&other)),
        }
    }

    /// Submits entries of the origin that follow `after`, once there is memory for them. The
    /// receiver gets the result when they are committed. Entries are appended in the order of the
    /// calls.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`], [`RequestError::DiskFull`]. Nothing was changed.
    pub async fn append_mirrored(
        &self,
        after: OriginPosition,
        entries: Vec<Entry>,
        is_standby: bool,
    ) -> Result<MirrorFuture, RequestError> {
        self.check_disk()?;
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
        let permit = self.budget.mirrors.take(bytes).await;
        let receiver = self.send(Request::Mirror { after, entries, is_standby }, permit)?.receiver;
        Ok(MirrorFuture { receiver })
    }

    async fn request(
        &self,
        request: Request,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Response, RequestError> {
        let receiver = self.send(request, permit)?.receiver;
        // A shard that stops or hangs without a response may have executed the request.
        self.shard_pool.response(self.group, receiver).await.ok_or(RequestError::Unknown)
    }

    /// Returns the last published status of the replica.
    pub fn status(&self) -> ReplicaStatus {
        *self.replica.published.borrow()
    }

    /// Returns true if the replica is the leader and accepts appends.
    pub fn is_leader(&self) -> bool {
        let status = self.status();
        status.role == Role::Leader && status.is_writable && self.is_running() && !self.is_blocked()
    }

    /// Returns the records that are committed now.
    pub fn committed(&self) -> CommittedLog<'_> {
        CommittedLog { reader: self.reader(), status: self.status(), outcomes: &self.outcomes }
    }

    /// Returns the first offset that clients can read.
    pub fn log_start(&self) -> u64 {
        // The disk comes first. An older status would not know the objects that have let records
        // leave the disk.
        let disk_start = self.reader().log_start_offset();
        self.committed().log_start_with(disk_start)
    }

    /// Like [`Self::log_start`], for a leader that is going to delete the earlier records on all
    /// replicas.
    ///
    /// DURABILITY: the state is read after the disk, and after all committed entries are applied.
    /// Otherwise, records that are only in the bucket could count as deleted.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn confirmed_log_start(&self) -> Result<u64, RequestError> {
        let disk_start = self.reader().log_start_offset();
        self.read_index().await?;
        let archived = self.archive().await?.map(|archive| archive.archived());
        let status = ReplicaStatus { archived, ..self.status() };
        Ok(CommittedLog { status, ..self.committed() }.log_start_with(disk_start))
    }

    /// Returns false if the replica has stopped, for example after a failure of the disk. Its
    /// status is then outdated.
    pub fn is_running(&self) -> bool {
        self.replica.published.has_changed().is_ok()
    }

    /// Returns true if the disk hangs and blocks the replica. Its status is then outdated.
    pub fn is_blocked(&self) -> bool {
        self.shard_pool.is_blocked(self.group)
    }

    /// Watches the status of the replica. Closed when the replica stops.
    pub fn watch(&self) -> watch::Receiver<ReplicaStatus> {
        self.replica.published.clone()
    }

    /// Waits until the high watermark is above `offset`, and returns it. If the replica stops,
    /// returns the last high watermark.
    ///
    /// Cancel safe: changes nothing.
    pub async fn wait_for_offset(&self, offset: u64) -> u64 {
        let mut published = self.replica.published.clone();
        let waited = published.wait_for(|now| now.high_watermark > offset).await;
        waited.map_or_else(|_| self.status().high_watermark, |now| now.high_watermark)
    }

    /// Returns a reader of the log. The caller must limit its results to the high watermark.
    pub fn reader(&self) -> &LogReader {
        &self.replica.reader
    }

    /// Returns the offset after the last record that is older than `time_ms`, or `None` if there is
    /// none.
    ///
    /// Records written with a wrong clock count as old as the clock's correction.
    ///
    /// # Errors
    /// As [`LogReader::offset_after`].
    pub fn offset_after(
        &self,
        time_ms: i64,
        now_ms: i64,
        access: Access,
    ) -> storage::Result<Option<u64>> {
        let end_ms = now_ms.max(time_ms).saturating_add(CLOCK_TOLERANCE_MS);
        self.reader().offset_after(time_ms, EARLIEST_TIME_MS..end_ms, access)
    }

    /// Like [`Self::offset_after`], but also searches behind newer records, whose clock may have
    /// been fast. Waits for the disk.
    ///
    /// DURABILITY: retention must not use this offset. The later clock may have been the wrong one.
    ///
    /// # Errors
    /// As [`LogReader::offset_after`].
    pub fn end_of_older(&self, time_ms: i64) -> storage::Result<Option<u64>> {
        self.reader().offset_after(time_ms, EARLIEST_TIME_MS..time_ms, Access::Blocking)
    }

    /// Returns the offset of the first record on the disk that is not older than `time_ms`, or
    /// `None` if there is none. The record can wait behind an open transaction.
    ///
    /// # Errors
    /// As [`Self::offset_after`].
    pub fn offset_for_time(
        &self,
        time_ms: i64,
        now_ms: i64,
        access: Access,
    ) -> storage::Result<Option<u64>> {
        let ReplicaStatus { committed_end, log_start, .. } = self.status();
        let older = self.offset_after(time_ms, now_ms, access)?;
        let log_start = log_start.max(self.committed().local_start());
        let offset = older.unwrap_or(log_start).max(log_start);
        if offset >= committed_end {
            return Ok(None);
        }
        Ok(Some(offset))
    }

    /// Reads the committed record batches with these offsets. Returns about `bytes_max` bytes, but
    /// at least one batch if there is any.
    ///
    /// # Errors
    /// [`FetchError`].
    pub fn fetch(
        &self,
        offsets: Range<u64>,
        bytes_max: usize,
        access: Access,
    ) -> Result<Fetched, FetchError> {
        self.committed().fetch(offsets, bytes_max, access)
    }
}

fn appended(response: Response) -> Result<Appended, RequestError> {
    match response {
        Response::Appended { base_offset, durability, is_duplicate, .. } => {
            Ok(Appended { base_offset, durability, is_duplicate })
        }
        other => Err(error_of(&other)),
    }
}

fn error_of(response: &Response) -> RequestError {
    match *response {
        Response::NotLeader { leader } => RequestError::NotLeader { leader },
        Response::Transferring => RequestError::Transferring,
        Response::Rejected(rejection) => RequestError::Rejected(rejection),
        Response::Unknown
        | Response::Appended { .. }
        | Response::Applied(_)
        | Response::LogStart(_)
        | Response::ReadIndex { .. }
        | Response::QueueWait(_)
        | Response::OriginPosition(_)
        | Response::Mirrored => RequestError::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn copies_wait_for_memory_and_leave_that_of_producers() {
        let budget = AppendBudget::new(100);
        let copy = budget.mirrors.take(30).now_or_never().unwrap();
        assert!(budget.mirrors.take(30).now_or_never().is_none());
        assert!(budget.appends.try_take(100).is_some());
        drop(copy);
        assert!(budget.mirrors.take(1_000).now_or_never().is_some());
    }
}
