//! The state that all services of a node share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use quipu_engine::cluster::command::{AllocateProducerIds, CommandKind, Id, Topic, topic_of};
use quipu_engine::cluster::{CommandResult, Copies, Node, State};
use quipu_engine::group::Sessions;
use quipu_engine::partition::Handle;
use quipu_engine::shutdown::{Shutdown, Stage};
use quipu_engine::telemetry::Metrics;
use quipu_protocol::batch::Scratch;
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::UnaryRequest;
use quipu_protocol::proto::internal::GetMeasurementsResponse;
use quipu_protocol::types::{LogId, NodeId, now_ms};
use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::time::{Instant, sleep};

use super::access::{Issuer, OidcConfig};
use super::bucket::BucketAccess;
use super::clients::Clients;
use super::counters::Counters;
use super::error::Error;
use super::freshness::Confirmations;
use super::history::History;
use super::limits::Limits;
use super::limits::calls::{CallLimit, CallPermit, Holder};
use super::limits::compute::{Computation, ThreadBudget};
use super::limits::quota::FullTopics;
use super::limits::read_buffer::ReadBuffer;
use super::measurements::Measurements;
use super::obstacle::Obstacle;
use super::queue::scanned::Scanned;
use super::shared::Shared;
use crate::peer::{self, Backoff, Channel, Channels, ProposeError, Proposer, RequestContext};
use crate::tasks::Runner;

/// Number of producer ids that a node reserves at once. Few, so that reserved ids are not far ahead
/// of the clock.
const PRODUCER_IDS: u64 = 100;
/// Maximum number of concurrent searches through the files of logs.
const COPY_CHECKS_MAX: usize = 2;
/// Time limit for finding the leader of the metadata for a command.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after the end of a node for which responses wait for the new leaders of its partitions.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(1);
const PERMIT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The state that all services of a node share. A cheap clone.
#[derive(Debug, Clone)]
pub struct Context(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    node: Arc<Node>,
    channels: Arc<Channels>,
    proposer: Proposer,
    limits: Limits,
    issuer: Option<Issuer>,
    clients: Arc<Clients>,
    metrics: Arc<Metrics>,
    runner: Runner,
    /// The last measurements of this node.
    own_measurements: ArcSwap<GetMeasurementsResponse>,
    all_measurements: Shared<Measurements>,
    history: std::sync::Mutex<History>,
    shutdown: Shutdown,
    calls: CallLimit,
    read_buffer: ReadBuffer,
    bucket: BucketAccess,
    cold_reads: ThreadBudget,
    batch_checks: ThreadBudget,
    copy_checks: ThreadBudget,
    filter_runs: ThreadBudget,
    scanned: Scanned,
    confirmations: Confirmations,
    refilling: Mutex<()>,
    /// Locked while a call places new replicas.
    placing: Mutex<()>,
    /// Each sender of a webhook holds a read lock until its last request has ended.
    pushing: RwLock<()>,
    /// The topics that refuse records, because of a quota.
    full_topics: ArcSwap<FullTopics>,
    not_compacted: ArcSwap<BTreeMap<LogId, Obstacle>>,
    sessions: Arc<Sessions>,
    copies: Arc<Copies>,
    /// True once the node has asked the other clusters whether they have taken over topics.
    has_checked_owners: AtomicBool,
}

/// The location of a partition's leader.
#[derive(Debug)]
pub enum Route {
    /// This node.
    Local(Handle),
    /// Another node.
    Remote(NodeId),
    /// No leader is known.
    Unknown,
}

impl Context {
    /// Creates the state that the services of `node` share.
    pub fn new(
        node: Arc<Node>,
        channels: Arc<Channels>,
        limits: Limits,
        oidc: &OidcConfig,
        clients: Arc<Clients>,
        metrics: Arc<Metrics>,
        runner: Runner,
    ) -> Self {
        Self(Arc::new(Inner {
            proposer: Proposer::new(node.clone(), channels.clone()),
            node,
            channels,
            issuer: Issuer::new(oidc),
            clients,
            not_compacted: ArcSwap::default(),
            metrics,
            runner,
            own_measurements: ArcSwap::default(),
            pushing: RwLock::default(),
            full_topics: ArcSwap::default(),
            all_measurements: Shared::default(),
            history: std::sync::Mutex::default(),
            shutdown: Shutdown::new(),
            calls: CallLimit::new(limits.requests_in_flight_max),
            read_buffer: ReadBuffer::new(limits.client_memory_bytes / 2),
            bucket: BucketAccess::new(limits.client_memory_bytes / 4),
            cold_reads: ThreadBudget::new(limits.cold_reads_max),
            batch_checks: ThreadBudget::new(limits.batch_checks_max),
            copy_checks: ThreadBudget::new(COPY_CHECKS_MAX),
            filter_runs: ThreadBudget::new(limits.batch_checks_max),
            scanned: Scanned::default(),
            confirmations: Confirmations::default(),
            refilling: Mutex::default(),
            placing: Mutex::default(),
            sessions: Arc::default(),
            copies: Arc::default(),
            has_checked_owners: AtomicBool::new(false),
            limits,
        }))
    }

    pub fn node(&self) -> &Arc<Node> {
        &self.0.node
    }

    /// Returns the channels to other nodes.
    pub fn channels(&self) -> &Arc<Channels> {
        &self.0.channels
    }

    /// Returns the proposer for metadata commands.
    pub fn proposer(&self) -> &Proposer {
        &self.0.proposer
    }

    /// Returns the limits for clients and peers.
    pub fn limits(&self) -> &Limits {
        &self.0.limits
    }

    /// Returns the OpenID Connect issuer, if the node has one.
    pub fn issuer(&self) -> Option<&Issuer> {
        self.0.issuer.as_ref()
    }

    /// Returns the sessions of the group members that this node serves.
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.0.sessions
    }

    /// Returns the copies of other clusters' partitions that this node runs.
    pub fn copies(&self) -> &Copies {
        &self.0.copies
    }

    /// Returns the memory for records that clients have not read yet.
    pub fn read_buffer(&self) -> &ReadBuffer {
        &self.0.read_buffer
    }

    pub fn counters(&self) -> &Arc<Counters> {
        &self.0.clients.counters
    }

    pub fn clients(&self) -> &Arc<Clients> {
        &self.0.clients
    }

    /// Returns the partitions of this node that keep all records although they should be compacted.
    pub fn not_compacted(&self) -> &ArcSwap<BTreeMap<LogId, Obstacle>> {
        &self.0.not_compacted
    }

    pub(super) fn confirmations(&self) -> &Confirmations {
        &self.0.confirmations
    }

    pub fn scanned(&self) -> &Scanned {
        &self.0.scanned
    }

    /// Returns the last measurements of this node.
    pub fn own_measurements(&self) -> Arc<GetMeasurementsResponse> {
        self.0.own_measurements.load_full()
    }

    /// Stores the measurements of this node.
    pub fn set_measurements(&self, measured: GetMeasurementsResponse) {
        self.history().add(Instant::now(), self.counters(), &measured.groups);
        self.0.own_measurements.store(Arc::new(measured));
    }

    pub(super) fn history(&self) -> std::sync::MutexGuard<'_, History> {
        self.0.history.lock().expect("no thread panics with the lock")
    }

    /// Returns the last measurements of all nodes.
    pub(super) fn all_measurements(&self) -> &Shared<Measurements> {
        &self.0.all_measurements
    }

    /// Returns the metrics of this node.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.metrics
    }

    /// Returns the runner of the node's background tasks.
    pub fn runner(&self) -> &Runner {
        &self.0.runner
    }

    /// Returns the name of a partition for findings, such as `orders/3`.
    pub fn partition_name(&self, log: LogId) -> String {
        let state = self.node().state();
        if let Some((id, partition)) = topic_of(log)
            && let Some(topic) = state.topic(id)
        {
            return format!("{}/{partition}", topic.name);
        }
        format!("log {log}")
    }

    /// Ends all waits for records and all long streams. Further calls are served: their clients
    /// have not noticed yet that they must use another node.
    pub fn drain(&self) {
        self.0.shutdown.drain();
    }

    /// Rejects further calls.
    pub fn close(&self) {
        self.0.shutdown.stop();
    }

    /// Returns true once [`Self::drain`] was called.
    pub fn is_draining(&self) -> bool {
        self.0.shutdown.stage() >= Stage::Draining
    }

    pub fn bucket(&self) -> &BucketAccess {
        &self.0.bucket
    }

    /// Waits until [`Self::drain`] is called.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub async fn draining(&self) {
        self.0.shutdown.draining().await;
    }

    /// Returns true if no call is in progress.
    pub fn is_idle(&self) -> bool {
        self.0.calls.is_unused()
    }

    /// Admits a call. The caller holds the permit for the duration of the call.
    ///
    /// # Errors
    /// [`Error::Draining`] after [`Self::close`]; [`Error::Overloaded`].
    pub fn admit(&self, holder: &Holder) -> Result<CallPermit, Error> {
        if self.0.shutdown.stage() == Stage::Stopping {
            return Err(Error::Draining);
        }
        self.0.calls.try_take(holder).ok_or(Error::Overloaded)
    }

    /// Admits a call as soon as the limit allows it, also while the node is drained. For
    /// protocols whose clients cannot be told to use another node.
    pub async fn wait_for_permit(&self, holder: &Holder) -> CallPermit {
        loop {
            if let Some(permit) = self.0.calls.try_take(holder) {
                return permit;
            }
            sleep(PERMIT_CHECK_INTERVAL).await;
        }
    }

    /// Makes [`Self::wait_for_webhooks`] wait until the result is dropped.
    pub async fn begin_pushing(&self) -> RwLockReadGuard<'_, ()> {
        self.0.pushing.read().await
    }

    /// Waits until a node that drains has the answers to all its requests to webhooks, and has
    /// stored them.
    pub async fn wait_for_webhooks(&self) {
        drop(self.0.pushing.write().await);
    }

    pub fn full_topics(&self) -> &ArcSwap<FullTopics> {
        &self.0.full_topics
    }

    /// Waits until no other call places new replicas. Topics that are created at the same time
    /// would otherwise get the same nodes.
    pub async fn lock_placement(&self) -> MutexGuard<'_, ()> {
        self.0.placing.lock().await
    }

    /// Runs `read` on a thread that may wait for a disk, as soon as a permit is free.
    pub async fn read_cold<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        super::counters::add(&self.counters().cold_reads, 1);
        self.0.cold_reads.run(read).await
    }

    /// Runs a search through the files of a log on another thread, as soon as a permit is free.
    /// Reads for consumers do not wait for it.
    pub(super) async fn check_copy<T: Send + 'static>(
        &self,
        check: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.0.copy_checks.run(check).await
    }

    /// Runs a computation about records: see [`ThreadBudget::compute`].
    pub fn compute<T: Send + 'static>(
        &self,
        bytes: usize,
        computation: impl FnOnce(&mut Scratch) -> Result<T, Error> + Send + 'static,
    ) -> Computation<T> {
        self.0.batch_checks.compute(bytes, computation)
    }

    /// Like [`Self::compute`], for a computation that may evaluate a filter. Filters have their own
    /// threads, so that a slow filter does not delay producers.
    pub(crate) fn compute_filtered<T, F>(
        &self,
        bytes: usize,
        filter: Option<Arc<Filter>>,
        computation: F,
    ) -> Computation<T>
    where
        T: Send + 'static,
        F: FnOnce(&mut Scratch, Option<&Filter>) -> Result<T, Error> + Send + 'static,
    {
        let (threads, bytes) = match &filter {
            Some(filter) => (&self.0.filter_runs, bytes.saturating_mul(filter.passes())),
            None => (&self.0.batch_checks, bytes),
        };
        threads.compute(bytes, move |scratch| computation(scratch, filter.as_deref()))
    }

    /// Notes that this node knows which topics other clusters have taken over.
    pub fn confirm_ownership(&self) {
        self.0.has_checked_owners.store(true, Ordering::Relaxed);
    }

    /// Returns false if another cluster accepts the records of a topic, or can have taken it over
    /// while this node was down.
    pub(super) fn accepts_records(&self, state: &State, topic: &Topic) -> bool {
        // DURABILITY: otherwise a cluster that returns would acknowledge records that the owner
        // never gets.
        let is_checked =
            state.clusters().len() == 0 || self.0.has_checked_owners.load(Ordering::Relaxed);
        topic.accepts_records() && is_checked
    }

    /// Proposes a metadata command, and returns its result.
    ///
    /// # Errors
    /// [`Error::NoLeader`], [`Error::OutcomeUnknown`], or the reason for which the command was
    /// rejected.
    pub async fn propose(&self, kind: CommandKind) -> Result<CommandResult, Error> {
        let proposed = self.0.proposer.propose(kind, Instant::now() + PROPOSE_TIMEOUT).await;
        Ok(proposed?.result)
    }

    /// Like [`Self::propose`], but repeats a command whose outcome is unknown until `deadline`. So
    /// a client does not notice that the leader of the metadata fails or is slow.
    ///
    /// The first attempt ignores the deadline, because Kafka clients can request a change with a
    /// timeout of 0. The metadata must reject the command while its effect lasts. `is_done`
    /// recognizes this effect.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub(super) async fn propose_until(
        &self,
        deadline: Instant,
        kind: CommandKind,
        is_done: impl Fn(&State) -> bool,
    ) -> Result<(), Error> {
        let mut pauses = Backoff::default();
        let mut may_be_done = false;
        let mut end = Instant::now() + PROPOSE_TIMEOUT;
        loop {
            let Err(error) = self.0.proposer.propose(kind.clone(), end).await else {
                return Ok(());
            };
            may_be_done |= error == ProposeError::Unknown;
            if matches!(error, ProposeError::Rejected(_)) {
                self.try_catch_up().await;
            } else if may_be_done && pauses.wait(deadline).await {
                end = deadline.min(Instant::now() + PROPOSE_TIMEOUT);
                continue;
            }
            if is_done(&self.node().state()) {
                return Ok(());
            }
            return Err(if may_be_done { Error::OutcomeUnknown } else { error.into() });
        }
    }

    /// Returns an unused producer id.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn producer_id(&self) -> Result<u64, Error> {
        loop {
            if let Some(id) = self.node().take_producer_id() {
                return Ok(id);
            }
            // One refill runs at a time, so that no ids are wasted.
            let _permit = self.0.refilling.lock().await;
            if let Some(id) = self.node().take_producer_id() {
                return Ok(id);
            }
            self.refill_producer_ids().await?;
        }
    }

    /// Reserves producer ids for this node, which has none left.
    async fn refill_producer_ids(&self) -> Result<(), Error> {
        let first = self.node().cluster().lowest_producer_id(now_ms());
        let allocate = AllocateProducerIds { count: PRODUCER_IDS, first };
        let first = self.propose(CommandKind::AllocateProducerIds(allocate)).await?;
        self.node().put_producer_ids(first..first.saturating_add(PRODUCER_IDS));
        Ok(())
    }

    /// Returns the location of a partition's leader. `hint` is the leader that another node has
    /// named.
    pub fn route(&self, log: LogId, hint: Option<NodeId>) -> Route {
        let node = self.node();
        if let Some(handle) = node.replica(log).filter(Handle::is_leader) {
            return Route::Local(handle);
        }
        let leader = hint.or_else(|| node.live_leader_of(log).map(|leader| leader.node));
        leader.filter(|leader| *leader != node.id()).map_or(Route::Unknown, Route::Remote)
    }

    /// Waits until all partitions of topics have leaders, if a node has just ended. Its clients
    /// would otherwise ask again and again, or only after a long pause.
    pub async fn wait_for_next_leaders(&self, topics: &[Id]) {
        let node = self.node();
        loop {
            let state = node.state();
            let has_just_ended = |id| node.liveness().has_just_ended(id, ELECTION_WAIT_MAX);
            let has_leaders =
                |topic: &Topic| topic.logs().all(|(log, _)| node.live_leader_of(log).is_some());
            if !state.nodes().any(|node| has_just_ended(node.node_id()))
                || topics.iter().filter_map(|id| state.topic(*id)).all(has_leaders)
            {
                return;
            }
            sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Returns the channel to another node.
    ///
    /// # Errors
    /// [`Error::NoLeader`] if its address is unknown.
    pub fn channel(&self, node: NodeId) -> Result<Channel, Error> {
        let address = self.node().peer_address(node).ok_or(Error::NoLeader)?;
        self.channels().get(node, &address).map_err(|_| Error::NoLeader)
    }

    /// Sends a request to another node on behalf of a call.
    ///
    /// # Errors
    /// The error of the other node, or of the connection to it.
    pub async fn forward<Q: UnaryRequest>(
        &self,
        node: NodeId,
        request: Q,
        call: RequestContext,
    ) -> Result<Q::Response, Error> {
        self.counters().forward(Q::METHOD);
        Ok(peer::forward(self.channel(node)?, request, call).await?)
    }

    /// Returns the error that this node does not lead a partition, with the leader if it is known.
    pub fn not_leader(&self, log: LogId) -> Error {
        let leader = self
            .node()
            .live_leader_of(log)
            .map(|leader| leader.node)
            .filter(|leader| *leader != self.node().id());
        let Some(node) = leader else { return Error::NoLeader };
        Error::NotLeader { leader, address: self.node().client_address(node) }
    }
}
