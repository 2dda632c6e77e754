//! The state that all services of a node share. [`Context`] has a field for everything that a node
//! holds between requests.
//!
//! | file | purpose |
//! |---|---|
//! | `freshness` | reads the metadata, as new as a decision needs it |
//! | `lookup` | finds the topic, partition or group that a request names |
//! | `primary` | keeps applications out of a standby |
//! | `producer_ids` | hands out the ids of producers |
//! | `measurements`, `history` | sizes and lags on all nodes, and the load of the last hour |
//! | `lines`, `read_ahead` | the workers that wait for records, and the records that come next |
//! | `key_index`, `time_index` | what reads have learned about keys and times |
//! | `additions`, `key_orders`, `obstacle`, `pair`, `scanned`, `writers` | the state of features |
//!
//! # Invariants
//! * Expensive decompression and reads that may wait for the disk run on separate threads, so that
//!   they do not delay other calls.

pub(crate) mod additions;
pub mod balancer;
pub(crate) mod freshness;
pub(crate) mod history;
pub mod key_index;
pub(crate) mod key_orders;
mod lines;
pub mod lookup;
pub mod measurements;
pub mod obstacle;
pub mod pair;
mod pauses;
pub mod primary;
mod producer_ids;
pub(crate) mod read_ahead;
pub(crate) mod scanned;
pub(crate) mod time_index;
pub(crate) mod writers;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quipu_engine::cluster::command::{CommandKind, Id, Topic, topic_of};
use quipu_engine::cluster::{CommandResult, Mirrors, Node, State};
use quipu_engine::group::Sessions;
use quipu_engine::partition::Handle;
use quipu_engine::shutdown::{Shutdown, Stage};
use quipu_engine::telemetry::Metrics;
use quipu_protocol::batch::Scratch;
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::UnaryRequest;
use quipu_protocol::types::{LogId, NodeId};
use tokio::sync::{Mutex, MutexGuard, RwLock};
use tokio::time::{Instant, sleep};

use self::additions::Additions;
use self::balancer::BalancerChecks;
use self::freshness::{Confirmations, Freshness};
use self::key_index::KeyIndex;
use self::key_orders::KeyOrders;
use self::lines::Lines;
use self::measurements::Measured;
use self::obstacle::Obstacles;
use self::pair::Peer;
use self::read_ahead::ReadAhead;
use self::scanned::Scanned;
use self::time_index::TimeIndex;
use self::writers::Writers;
use crate::bucket::BucketAccess;
use crate::clients::Clients;
use crate::counters::Counters;
use crate::error::Error;
use crate::limits::Limits;
use crate::limits::calls::{CallLimit, CallPermit, Holder};
use crate::limits::compute::{Computation, ThreadBudget};
use crate::limits::quota::Throttle;
use crate::limits::read_buffer::ReadBuffer;
use crate::oidc::{Issuer, OidcConfig};
use crate::peer::{self, Backoff, Channel, Channels, ProposeError, Proposer, RequestContext};
use crate::tasks::Runner;

/// Maximum number of concurrent searches through the files of logs.
const FILE_CHECKS_MAX: usize = 2;
/// Time limit for finding the leader of the metadata for a command.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after the end of a node for which responses wait for the new leaders of its partitions.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(1);
const PERMIT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The number of clusters that can copy all partitions from one node.
const PULLS_PER_PARTITION: usize = 4;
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
    shutdown: Shutdown,
    calls: CallLimit,
    /// The streams with which other clusters copy partitions.
    pulls: CallLimit,
    pauses: pauses::Pauses,
    started_ms: i64,
    read_buffer: ReadBuffer,
    bucket: BucketAccess,
    cold_reads: ThreadBudget,
    batch_checks: ThreadBudget,
    file_checks: ThreadBudget,
    filter_runs: ThreadBudget,
    confirmations: Confirmations,
    /// True once the node knows that no other cluster had taken over when it started.
    is_role_confirmed: AtomicBool,
    balancer_checks: BalancerChecks,
    /// Locked while the node reserves a range of producer ids, so that none are wasted.
    reserving_producer_ids: Mutex<()>,
    placing_replicas: Mutex<()>,
    webhook_senders: RwLock<()>,
    sessions: Arc<Sessions>,
    measured: Measured,
    obstacles: Obstacles,
    scanned: Scanned,
    lines: Lines,
    read_ahead: ReadAhead,
    key_index: KeyIndex,
    additions: Additions,
    key_orders: KeyOrders,
    time_index: TimeIndex,
    writers: Writers,
    mirrors: Mirrors,
    peer: Peer,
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
            bucket: BucketAccess::new(node.clone(), limits.client_memory_bytes / 4),
            node,
            channels,
            issuer: Issuer::new(oidc),
            clients,
            metrics,
            runner,
            shutdown: Shutdown::new(),
            calls: CallLimit::new(limits.requests_in_flight_max),
            pulls: CallLimit::new(limits.requests_in_flight_max),
            pauses: pauses::Pauses::default(),
            started_ms: quipu_protocol::types::now_ms(),
            read_buffer: ReadBuffer::new(limits.client_memory_bytes / 2),
            cold_reads: ThreadBudget::new(limits.cold_reads_max),
            batch_checks: ThreadBudget::new(limits.batch_checks_max),
            file_checks: ThreadBudget::new(FILE_CHECKS_MAX),
            filter_runs: ThreadBudget::new(limits.batch_checks_max),
            confirmations: Confirmations::default(),
            is_role_confirmed: AtomicBool::new(false),
            balancer_checks: BalancerChecks::default(),
            reserving_producer_ids: Mutex::default(),
            placing_replicas: Mutex::default(),
            webhook_senders: RwLock::default(),
            sessions: Arc::default(),
            measured: Measured::default(),
            obstacles: Obstacles::default(),
            scanned: Scanned::default(),
            lines: Lines::default(),
            read_ahead: ReadAhead::new(limits.client_memory_bytes / 32),
            key_index: KeyIndex::new(limits.key_index_bytes),
            additions: Additions::default(),
            key_orders: KeyOrders::default(),
            time_index: TimeIndex::default(),
            writers: Writers::default(),
            mirrors: Mirrors::default(),
            peer: Peer::default(),
            limits,
        }))
    }

    pub fn node(&self) -> &Arc<Node> {
        &self.0.node
    }

    /// Returns the members of groups that are connected to this node.
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.0.sessions
    }

    pub fn measured(&self) -> &Measured {
        &self.0.measured
    }

    pub fn obstacles(&self) -> &Obstacles {
        &self.0.obstacles
    }

    /// Returns the status of the partitions that this node mirrors from another cluster.
    pub fn mirrors(&self) -> &Mirrors {
        &self.0.mirrors
    }

    /// Returns what this node remembers about the other cluster of its pair.
    pub fn peer(&self) -> &Peer {
        &self.0.peer
    }

    pub(crate) fn lines(&self) -> &Lines {
        &self.0.lines
    }

    pub(crate) fn scanned(&self) -> &Scanned {
        &self.0.scanned
    }

    pub(crate) fn read_ahead(&self) -> &ReadAhead {
        &self.0.read_ahead
    }

    pub(crate) fn additions(&self) -> &Additions {
        &self.0.additions
    }

    pub(crate) fn key_orders(&self) -> &KeyOrders {
        &self.0.key_orders
    }

    /// Returns the index for reads by key.
    pub fn key_index(&self) -> &KeyIndex {
        &self.0.key_index
    }

    pub(crate) fn time_index(&self) -> &TimeIndex {
        &self.0.time_index
    }

    pub(crate) fn writers(&self) -> &Writers {
        &self.0.writers
    }

    /// Returns the lock that each sender of webhooks reads until its last request has ended.
    pub(crate) fn webhook_senders(&self) -> &RwLock<()> {
        &self.0.webhook_senders
    }

    /// Waits until no other call places new replicas. Topics that are created at the same time
    /// would otherwise be placed on the same nodes.
    pub async fn lock_placement(&self) -> MutexGuard<'_, ()> {
        self.0.placing_replicas.lock().await
    }

    /// Returns the throttle that applies the quota of a user.
    pub(crate) fn throttle(&self, user: &str) -> Throttle {
        Throttle::new(self.node().clone(), &self.clients().usages, user)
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

    /// Returns the memory for records that clients have not read yet.
    pub fn read_buffer(&self) -> &ReadBuffer {
        &self.0.read_buffer
    }

    pub fn balancer_checks(&self) -> &BalancerChecks {
        &self.0.balancer_checks
    }

    pub fn counters(&self) -> &Arc<Counters> {
        &self.0.clients.counters
    }

    pub fn clients(&self) -> &Arc<Clients> {
        &self.0.clients
    }

    pub(crate) fn confirmations(&self) -> &Confirmations {
        &self.0.confirmations
    }

    /// Returns the metrics of this node.
    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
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

    /// Checks that this node hears from the leader of the metadata, or from most nodes. Otherwise,
    /// it must not tell a waiting client that there are no records, because other nodes may
    /// have some.
    ///
    /// # Errors
    /// [`Error::NoLeader`], after which clients try another node.
    pub fn check_not_cut_off(&self) -> Result<(), Error> {
        let liveness = self.node().liveness();
        if self.node().metadata_leader().is_some_and(|leader| liveness.is_heard(leader)) {
            return Ok(());
        }
        let state = self.node().state();
        let heard_count = state.nodes().filter(|node| liveness.is_heard(node.node_id())).count();
        if 2 * heard_count <= state.nodes().len() {
            return Err(Error::NoLeader);
        }
        Ok(())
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
        self.0.calls.is_unused() && self.0.pulls.is_unused()
    }

    /// Returns the time at which the node started, in milliseconds since 1970.
    pub(crate) fn started_ms(&self) -> i64 {
        self.0.started_ms
    }

    /// Returns the level whose formats and messages the cluster may use.
    pub fn level(&self) -> quipu_protocol::types::Level {
        self.node().state().level()
    }

    /// Admits a call. The caller holds the permit for the duration of the call.
    ///
    /// # Errors
    /// [`Error::Draining`] after [`Self::close`]; [`Error::Overloaded`].
    pub(crate) fn admit(&self, holder: &Holder) -> Result<CallPermit, Error> {
        if self.0.shutdown.stage() == Stage::Stopping {
            return Err(Error::Draining);
        }
        self.0.calls.try_take(holder, 0).ok_or(Error::Overloaded)
    }

    /// Like [`Self::admit`], for a stream that copies a partition to another cluster. There is one
    /// for each partition, so these streams have a limit of their own, which grows with the
    /// cluster.
    pub(crate) fn admit_pull(&self, holder: &Holder) -> Result<CallPermit, Error> {
        if self.0.shutdown.stage() == Stage::Stopping {
            return Err(Error::Draining);
        }
        let further = PULLS_PER_PARTITION * self.node().state().partitions();
        self.0.pulls.try_take(holder, further).ok_or(Error::Overloaded)
    }

    /// Admits a call as soon as the limit allows it, also while the node is drained. For
    /// protocols whose clients cannot be told to use another node.
    pub(crate) async fn wait_for_permit(&self, holder: &Holder) -> CallPermit {
        loop {
            if let Some(permit) = self.0.calls.try_take(holder, 0) {
                return permit;
            }
            sleep(PERMIT_CHECK_INTERVAL).await;
        }
    }

    /// Runs `read` on a thread that may wait for a disk, as soon as a permit is free.
    pub async fn read_cold<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        crate::counters::add(&self.counters().cold_reads, 1);
        self.0.cold_reads.run(read).await
    }

    /// Runs a search through the files of a log on another thread, as soon as a permit is free.
    /// Reads for consumers do not wait for it.
    pub(crate) async fn check_files<T: Send + 'static>(
        &self,
        check: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.0.file_checks.run(check).await
    }

    /// Runs a computation about records: see [`ThreadBudget::compute`].
    pub(crate) fn compute<T: Send + 'static>(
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
    pub(crate) async fn propose_until(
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

    /// Like [`Self::route`], for a request about the groups of a partition.
    ///
    /// DURABILITY: after a takeover, a partition adopts the copied offsets and leases a moment
    /// later than the metadata changes. Until then, each group would seem to have read nothing.
    pub(crate) fn route_for_groups(&self, log: LogId, hint: Option<NodeId>) -> Route {
        let route = self.route(log, hint);
        let Route::Local(handle) = &route else { return route };
        let status = handle.status();
        // Only groups of this cluster hold offsets in a mirror. It opens after their transactions
        // end.
        if !status.is_mirror || status.has_open_transactions {
            return route;
        }
        let state = self.node().state();
        let topic = topic_of(log).and_then(|(topic, _)| state.topic(topic));
        if topic.is_some_and(|topic| state.link_of(topic).is_some()) {
            route
        } else {
            Route::Unknown
        }
    }

    /// Like [`Self::route_for_groups`], for a request that only reads, which a standby serves too.
    /// The leader reads through [`Self::progress_in`].
    pub(crate) fn route_for_progress(&self, log: LogId, hint: Option<NodeId>) -> Route {
        if self.node().state().pair().is_standby() {
            self.route(log, hint)
        } else {
            self.route_for_groups(log, hint)
        }
    }

    /// Returns the handle that shows the progress of groups in a partition that this node leads. In
    /// a standby, that is the progress which it has copied.
    pub(crate) async fn progress_in(&self, handle: Handle) -> Result<Handle, Error> {
        // DURABILITY: the request may come from a node that knows of a takeover already. Its
        // members must get the offsets that the partition adopts, and not these.
        if self.node().state().pair().is_standby()
            && self.state(Freshness::Linearizable).await?.pair().is_standby()
        {
            return Ok(handle.of_origin());
        }
        match self.route_for_groups(handle.log(), None) {
            Route::Local(handle) => Ok(handle),
            Route::Remote(_) | Route::Unknown => Err(self.not_leader(handle.log())),
        }
    }

    /// Waits until all partitions of topics have leaders, if a node has just ended. Its clients
    /// would otherwise ask again and again, or only after a long pause.
    pub(crate) async fn wait_for_next_leaders(&self, topics: &[Id]) {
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
    /// [`Error::NotReady`] if its address is unknown.
    pub fn channel(&self, node: NodeId) -> Result<Channel, Error> {
        const UNKNOWN: Error = Error::NotReady("the responsible node has no valid address yet");
        let address = self.node().peer_address(node).ok_or(UNKNOWN)?;
        self.channels().get(node, &address).map_err(|_| UNKNOWN)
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
        if self.node().replica(log).is_some_and(|it| it.is_leader() && it.status().is_mirror) {
            // See `route_for_groups`.
            return Error::NotReady("the partition is changing its role");
        }
        let leader = self
            .node()
            .live_leader_of(log)
            .map(|leader| leader.node)
            .filter(|leader| *leader != self.node().id());
        let Some(node) = leader else { return Error::NoLeader };
        Error::NotLeader { leader, address: self.node().client_address(node) }
    }
}
