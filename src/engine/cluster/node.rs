//! A node: its replicas, its view of the cluster, and its access to the metadata.
//!
//! # Invariants
//! * A node with a wrong clock or a full disk leads only partitions that no other node can lead,
//!   because it would spread wrong times or block writes.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quipu_protocol::proto::internal::Resource;
use quipu_protocol::types::{ClusterId, LogId, NodeId, ReplicaId};
use tokio::sync::{oneshot, watch};

use super::Duplicates;
use super::addresses::Addresses;
use super::clocks::deviation_ms;
use super::command::{Command, Node as Registered, NodeState, Partition, Topic, topic_of};
use super::directories::KnownDirectories;
use super::health::{HealthInputs, HealthTotals, PartitionHealth};
use super::identity::Identity;
use super::liveness::Liveness;
use super::metadata::{Metadata, Request, Response};
use super::placement::{ReplicaSlots, Slots};
use super::registry::{CHANGED_LOGS_MAX, Registry, StoppedReplica};
use super::reports::{Leader, ReplicaReport, ReplicaReports};
use super::state::State;
use crate::partition::{AppendBudget, Handle, Replica};
use crate::raft::{
    Durability, OpenError, ReplicaHandle, ReplicaStats, ReplicaView, Reply, Role, ShardPool,
    ShardPoolConfig, open_replica,
};
use crate::storage::{self, DataDir};
use crate::wait;

/// The time without an answer after which a node receives no further leaderships.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(3);
/// Size limit of the metadata log. Nodes that need older entries get the state instead.
const METADATA_BYTES_MAX: u64 = 16 << 20;

/// Time after which metadata counts as current again if no other node rejects it. Outdated nodes
/// are rejected every second.
const REJECTION_MAX: Duration = Duration::from_secs(10);

/// State of this node, shared by all request handlers.
#[derive(Debug)]
pub struct Node {
    identity: Identity,
    dir: Arc<DataDir>,
    metadata_log: LogId,
    metadata: Arc<ShardPool<Metadata>>,
    metadata_group: ReplicaHandle,
    partitions: Arc<ShardPool<Replica>>,
    registry: Registry,
    reports: ReplicaReports,
    liveness: Liveness,
    duplicates: Duplicates,
    addresses: Addresses,
    state: watch::Sender<Arc<State>>,
    access_changes: watch::Sender<()>,
    producer_ids: Mutex<Range<u64>>,
    is_closing: watch::Sender<bool>,
    directories: KnownDirectories,
    /// The time is that of the last rejection.
    outdated: watch::Sender<Option<(Outdated, Instant)>>,
    is_restarting: watch::Sender<bool>,
    replica_slots: Mutex<ReplicaSlots>,
    is_disk_hanging: AtomicBool,
}

/// Data of this node that other nodes do not accept, because they know a newer version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Outdated {
    /// The cluster has recovered its metadata on another node.
    #[error("the metadata was recovered on another node; the node has to copy it")]
    Metadata,
    /// The data directory was restored from an older copy, or another directory replaced it. This
    /// includes the metadata.
    #[error("the data directory is older than other nodes know; the node has to join again")]
    Directory,
}

/// Reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The metadata cannot be opened.
    #[error("cannot open the metadata: {0}")]
    Metadata(#[source] OpenError),
    /// A part of the metadata's log that other replicas cannot repair is corrupt or missing.
    ///
    /// DURABILITY: the node does not replace its data by itself. Without the metadata, it cannot
    /// tell whether other nodes have replicas.
    #[error(
        "the metadata on this node is corrupt: {0}; move the data directory aside and keep it; \
         then start the node with an empty data directory if the other nodes are healthy, or \
         restore a backup if there are none"
    )]
    CorruptMetadata(#[source] OpenError),
    /// The threads of the node cannot be started.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The node stopped during the start.
    #[error("the node stopped during the start; see its log")]
    Stopped,
}

impl From<OpenError> for StartError {
    fn from(error: OpenError) -> Self {
        if error.is_loss() { Self::CorruptMetadata(error) } else { Self::Metadata(error) }
    }
}

impl Node {
    /// Starts the node whose metadata replica is in `dir`. Does not start any partitions.
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// If the identity has no cluster or no incarnation.
    pub fn start(
        identity: Identity,
        dir: &Arc<DataDir>,
        metadata: ShardPoolConfig,
        partitions: ShardPoolConfig,
        append_budget: AppendBudget,
    ) -> Result<Self, StartError> {
        let cluster = identity.cluster.as_ref().expect("the identity must have a cluster");
        let metadata_log = cluster.metadata_log();
        let replica = identity.metadata_replica();
        let opened = open_replica::<Metadata>(dir, metadata_log, replica, Durability::Fsync)?;
        let metadata = Arc::new(ShardPool::start(metadata, dir.clone())?);
        let metadata_group = metadata.open(opened).map_err(|_| StartError::Stopped)?;
        let limited = metadata.set_size_limit(metadata_log, Some(METADATA_BYTES_MAX));
        limited.map_err(|_| StartError::Stopped)?;
        if cluster.initial_nodes.first().is_some_and(|node| node.node == identity.node) {
            metadata.campaign(metadata_log);
        }
        let partitions = Arc::new(ShardPool::start(partitions, dir.clone())?);
        let node = identity.node_id();
        let liveness = Liveness::new(identity.node_id(), identity.process());
        let registry =
            Registry::new(node, dir.clone(), metadata_log, partitions.clone(), append_budget);
        Ok(Self {
            identity,
            dir: dir.clone(),
            metadata_log,
            metadata,
            metadata_group,
            partitions,
            registry,
            reports: ReplicaReports::default(),
            duplicates: Duplicates::default(),
            liveness,
            addresses: Addresses::default(),
            state: watch::Sender::new(Arc::new(State::starting_after(0))),
            producer_ids: Mutex::new(0..0),
            access_changes: watch::Sender::new(()),
            is_closing: watch::Sender::new(false),
            directories: KnownDirectories::new(dir.clone()),
            outdated: watch::Sender::new(None),
            is_restarting: watch::Sender::new(false),
            replica_slots: Mutex::default(),
            is_disk_hanging: AtomicBool::new(false),
        })
    }

    /// Returns the identity of the node.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the node's id.
    pub fn id(&self) -> NodeId {
        self.identity.node_id()
    }

    /// Returns the cluster's id.
    pub fn cluster(&self) -> ClusterId {
        ClusterId(self.metadata_log.0)
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &Arc<DataDir> {
        &self.dir
    }

    pub fn metadata_log(&self) -> LogId {
        self.metadata_log
    }

    /// Returns the reader of this node's log of the metadata.
    pub fn metadata_reader(&self) -> &storage::LogReader {
        &self.metadata_group.reader
    }

    /// Returns the shards that run the metadata.
    pub fn metadata_shards(&self) -> &Arc<ShardPool<Metadata>> {
        &self.metadata
    }

    /// Returns the shards that run the partitions.
    pub fn partition_shards(&self) -> &Arc<ShardPool<Replica>> {
        &self.partitions
    }

    /// Returns the replicas that run on this node.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns the last reports of all nodes about their replicas.
    pub fn reports(&self) -> &ReplicaReports {
        &self.reports
    }

    /// Returns the processes that ask for the id of a running node.
    pub fn duplicates(&self) -> &Duplicates {
        &self.duplicates
    }

    /// Returns the liveness information of the nodes.
    pub fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Returns how far the wall clock of a node is ahead of the one on which a majority of the
    /// nodes agrees, in milliseconds. Returns 0 if the node belongs to the majority, and `None` if
    /// this is unknown.
    pub fn clock_deviation_ms(&self, node: NodeId) -> Option<i64> {
        let clock = |node: NodeId| {
            if node == self.id() { Some(0) } else { self.liveness.clock_difference_ms(node) }
        };
        let state = self.state();
        let others = state.nodes().map(Registered::node_id).filter(|id| *id != self.id());
        let clocks: Vec<_> = others.map(clock).chain([Some(0)]).collect();
        deviation_ms(clock(node)?, &clocks)
    }

    /// Lets new entries have the time on which a majority of the nodes agrees. Returns false if
    /// that is not known.
    pub fn compare_clocks(&self) -> bool {
        let ahead_ms = self.clock_deviation_ms(self.id());
        let recorded_ms = self.state().timeline().last_ms.unwrap_or(0);
        for clock in [self.partitions.clock(), self.metadata.clock()] {
            clock.set_ahead_ms(ahead_ms);
            clock.set_recorded_ms(recorded_ms);
        }
        ahead_ms.is_some()
    }

    /// Returns the addresses of the other nodes.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the cluster state, as known by this node.
    pub fn state(&self) -> Arc<State> {
        self.state.borrow().clone()
    }

    /// Watches the cluster state.
    pub fn watch_state(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    /// Watches for the changes of the state that can end a client's permissions, or this cluster's
    /// service. Each open stream waits for them, so other changes must not wake it.
    pub fn watch_access(&self) -> watch::Receiver<()> {
        self.access_changes.subscribe()
    }

    /// Waits until this node has applied the metadata up to `index`.
    ///
    /// Cancel safe: changes nothing.
    pub async fn wait_for_state(&self, index: u64) -> Arc<State> {
        let mut states = self.state.subscribe();
        let state = states.wait_for(|state| state.applied_index() >= index).await;
        state.expect("the node has the sender").clone()
    }

    /// Keeps the cluster state up to date. Runs until it is dropped.
    pub async fn follow(&self) {
        let mut beyond = 0;
        loop {
            match self.submit(Request::Read { beyond }).await {
                Response::State(state) => {
                    beyond = state.applied_index();
                    let has_same_access = state.has_same_access(&self.state());
                    self.state.send_modify(|known| {
                        // With the lock, so that a reader of the new state also finds the new
                        // number.
                        let counters = self.partitions.counters();
                        match state.changed_logs(known, CHANGED_LOGS_MAX) {
                            Some(logs) => {
                                logs.iter().for_each(|log| counters.note_change(Some(*log)));
                            }
                            None => counters.note_change(None),
                        }
                        *known = state;
                    });
                    if !has_same_access {
                        self.access_changes.send_replace(());
                    }
                }
                _ => tokio::time::sleep(std::time::Duration::from_millis(20)).await,
            }
        }
    }

    /// Sends a request to the local metadata replica.
    pub async fn submit(&self, request: Request) -> Response {
        let (sender, receiver) = oneshot::channel();
        let reply = Reply { sender, permit: None };
        if self.metadata.submit(self.metadata_log, request, reply).is_err() {
            return Response::NotLeader { leader: None };
        }
        let response = self.metadata.response(self.metadata_log, receiver).await;
        response.unwrap_or(Response::Unknown)
    }

    /// Proposes a command to the local metadata replica. Only the leader accepts it.
    pub async fn propose(&self, command: Command) -> Response {
        self.submit(Request::Propose(Box::new(command))).await
    }

    /// Returns the leader of the metadata, if known.
    pub fn metadata_leader(&self) -> Option<NodeId> {
        let published = self.metadata_group.published.borrow();
        published.leader.map(ReplicaId::node)
    }

    /// Returns true if this node is the leader of the metadata.
    pub fn leads_metadata(&self) -> bool {
        self.metadata_term().is_some()
    }

    /// Returns the term of the metadata if this node is its leader.
    pub fn metadata_term(&self) -> Option<u64> {
        let published = self.metadata_group.published.borrow();
        if published.role != Role::Leader || !published.is_writable {
            return None;
        }
        Some(published.term)
    }

    /// Returns the status of the local metadata replica.
    pub async fn inspect_metadata(&self) -> Option<ReplicaStats> {
        let view = self.metadata.inspect(self.metadata_log).ok()?;
        match self.metadata.response(self.metadata_log, view).await? {
            ReplicaView::Runs(inspection) => Some(*inspection),
            ReplicaView::WaitsForRepair(_) | ReplicaView::Nothing => None,
        }
    }

    /// Returns true if the local metadata replica has lost the end of its log.
    pub fn has_lost_metadata_tail(&self) -> bool {
        let impairments = self.metadata.counters().impairments();
        impairments.get(&self.metadata_log).is_some_and(|found| found.has_lost_tail)
    }

    /// Returns true if the local metadata replica has stopped, because its log contradicts that of
    /// the others.
    pub fn has_diverged_metadata(&self) -> bool {
        let impairments = self.metadata.counters().impairments();
        impairments.get(&self.metadata_log).is_some_and(|found| found.diverged.is_some())
    }

    /// Returns the status of a local replica.
    pub async fn inspect(&self, log: LogId) -> Option<ReplicaStats> {
        match self.inspect_replica(log).await? {
            ReplicaView::Runs(inspection) => Some(*inspection),
            ReplicaView::WaitsForRepair(_) | ReplicaView::Nothing => None,
        }
    }

    /// Returns the state of a partition on this node. Returns `None` if the node is overloaded or
    /// stopping, or its disk hangs.
    pub async fn inspect_replica(&self, log: LogId) -> Option<ReplicaView> {
        let view = self.partitions.inspect(log).ok()?;
        self.partitions.response(log, view).await
    }

    /// Returns the local replica of a partition.
    pub fn replica(&self, log: LogId) -> Option<Handle> {
        self.registry.get(log)
    }

    /// Returns the leader of a partition, as known by the local replica or reported by other nodes.
    /// It may have stopped since. [`Self::health_of`] checks this.
    pub fn leader_of(&self, log: LogId) -> Option<Leader> {
        let reported = self.reports.leader(log);
        let known = self.known_leader(log);
        match (reported, known) {
            (Some(reported), Some(known)) if reported.term > known.term => Some(reported),
            (reported, known) => known.or(reported),
        }
    }

    /// Like [`Self::leader_of`], but returns `None` if the process of the leader has probably
    /// ended. Clients and other nodes need the next leader then, and would get the former one
    /// again.
    pub fn live_leader_of(&self, log: LogId) -> Option<Leader> {
        self.leader_of(log).filter(|leader| self.liveness.has_streams(leader.node))
    }

    /// Returns the leader that the local replica of a partition knows, once it accepts requests.
    fn known_leader(&self, log: LogId) -> Option<Leader> {
        let status = self.registry.get(log)?.status();
        if !status.is_writable {
            return None;
        }
        let leader = status.leader?;
        Some(Leader { node: leader.node(), term: status.term })
    }

    /// Returns the health of a partition with the log `log`.
    pub fn health_of(&self, log: LogId, partition: &Partition) -> PartitionHealth {
        let is_up = |node: NodeId| self.liveness.is_heard(node);
        let known = self.known_leader(log);
        self.reports.inspect(log, |reports| {
            let is_stopped =
                reports.iter().any(|(node, report)| *node == self.id() && report.is_stopped);
            // The leader that a stopped replica knows is outdated.
            let known = if is_stopped { None } else { known };
            PartitionHealth::judge(partition, reports, known, is_up)
        })
    }

    /// Returns what the health of all partitions depends on. While it is the same, no judgement
    /// changes.
    pub fn health_inputs(&self) -> HealthInputs {
        let state = self.state();
        HealthInputs {
            own_changes: self.partitions.counters().changes(),
            reports: self.reports.updates(),
            silent: state
                .nodes()
                .map(Registered::node_id)
                .filter(|id| !self.liveness.is_heard(*id))
                .collect(),
        }
    }

    /// Returns the totals of the health of all partitions.
    pub fn health(&self) -> HealthTotals {
        let state = self.state();
        let partitions = state.topics().flat_map(Topic::logs);
        let mut totals = HealthTotals::default();
        totals.extend(partitions.map(|(log, partition)| self.health_of(log, partition)));
        totals
    }

    /// Returns the reports about the replicas on this node, for all nodes. `logs` selects the
    /// running replicas; `None` selects all.
    pub fn report(&self, logs: Option<&BTreeSet<LogId>>) -> HashMap<LogId, ReplicaReport> {
        let mut impairments = self.partitions.counters().impairments();
        let report = |handle: Handle| {
            let status = handle.status();
            let found = impairments.remove(&status.group).unwrap_or_default();
            let is_leader = status.role == Role::Leader && status.is_writable;
            let report = ReplicaReport {
                term: if is_leader { status.term } else { 0 },
                is_stopped: found.stopped.is_some() || found.is_blocked,
                behind: found.behind,
            };
            (status.group, report)
        };
        let running = self.registry.handles_of(logs).into_iter().map(report);
        let stopped = self.registry.stopped().into_iter().map(|replica| {
            (replica.log, ReplicaReport { is_stopped: true, ..ReplicaReport::default() })
        });
        let is_needed = |(_, report): &(LogId, ReplicaReport)| *report != ReplicaReport::default();
        running.chain(stopped).filter(is_needed).collect()
    }

    /// Returns the replicas on this node that do not run.
    pub fn stopped_replicas(&self) -> Vec<StoppedReplica> {
        let mut stopped = self.registry.stopped();
        for (log, found) in self.partitions.counters().impairments() {
            let replica = self.registry.replica(log);
            if let (Some(reason), Some(replica)) = (found.stopped, replica) {
                stopped.push(StoppedReplica {
                    log,
                    replica,
                    reason,
                    is_lost: found.diverged.is_some() || found.has_lost_tail,
                });
            }
        }
        stopped
    }

    /// Returns the nodes with a replica of a partition, the preferred leader first.
    pub fn replica_nodes(&self, log: LogId) -> Vec<NodeId> {
        let state = self.state.borrow();
        let topic = topic_of(log).and_then(|(topic, n)| Some((state.topic(topic)?, n)));
        let partition =
            topic.and_then(|(topic, n): (&Topic, u32)| topic.partitions.get(n as usize));
        let replicas = partition.map_or_default(|partition| partition.replicas.as_slice());
        replicas.iter().map(|id| ReplicaId(*id).node()).collect()
    }

    /// Returns the address for calls to another node; see [`Addresses`].
    pub fn peer_address(&self, node: NodeId) -> Option<String> {
        let registered = self.state.borrow().node(node).map(|known| known.peer_address.clone());
        let mut initial_nodes =
            self.identity.cluster.iter().flat_map(|cluster| &cluster.initial_nodes);
        let initial_node = initial_nodes.find(|first| first.node == node.0);
        self.addresses.choose(
            node,
            registered,
            initial_node.map(|known| known.peer_address.clone()),
        )
    }

    /// Records that a node refuses connections after it closed one: its process has ended. Its
    /// groups elect new leaders.
    pub fn note_ended(&self, node: NodeId) {
        self.liveness.note_rejected(node);
        self.metadata.node_ended(node);
        self.partitions.node_ended(node);
    }

    pub fn client_address(&self, node: NodeId) -> Option<String> {
        self.state.borrow().node(node).map(|node| node.address.clone())
    }

    /// Returns true if another node has the same address for clients, so that these cannot choose
    /// one of them.
    pub fn shares_address(&self) -> bool {
        let state = self.state.borrow();
        let Some(own) = state.node(self.id()) else { return false };
        state.nodes().any(|node| node.id != own.id && node.address == own.address)
    }

    /// Takes one of this node's unused producer ids, if there is one left.
    pub fn take_producer_id(&self) -> Option<u64> {
        self.producer_ids.lock().expect("no thread panics while it holds the lock").next()
    }

    /// Sets the producer ids that this node may assign.
    pub fn put_producer_ids(&self, ids: Range<u64>) {
        *self.producer_ids.lock().expect("no thread panics while it holds the lock") = ids;
    }

    /// Sets the number of replicas that this node can still take. The next announcement includes
    /// it.
    pub fn set_replica_slots(&self, slots: ReplicaSlots) {
        *self.replica_slots.lock().expect("no thread panics with the lock") = slots;
    }

    /// Returns the number of replicas that this node can still take. Unlimited until it is set.
    pub fn replica_slots(&self) -> ReplicaSlots {
        *self.replica_slots.lock().expect("no thread panics with the lock")
    }

    /// Sets whether the disk hangs. Returns true if that has changed. The next announcement
    /// includes it.
    pub fn set_disk_hanging(&self, is_hanging: bool) -> bool {
        self.is_disk_hanging.swap(is_hanging, Ordering::Relaxed) != is_hanging
    }

    /// Returns true if the disk of a node hangs or did so recently, as last announced.
    pub fn is_disk_hanging(&self, node: NodeId) -> bool {
        if node == self.id() {
            self.is_disk_hanging.load(Ordering::Relaxed)
        } else {
            self.liveness.is_disk_hanging(node)
        }
    }

    /// Returns true if a node may lead groups: it is active and answers, its disk neither hangs nor
    /// is full, and no majority of the nodes disagrees with its clock. Otherwise it leads only
    /// partitions that no other node can lead.
    pub fn may_lead(&self, id: NodeId) -> bool {
        let state = self.state();
        let is_active = state.node(id).is_some_and(|node| node.state() == NodeState::Active);
        let is_alive = self.liveness().is_alive(id, LEADER_SILENCE_MAX);
        let has_wrong_clock = self.clock_deviation_ms(id).is_some_and(|ms| ms != 0);
        let slots = if id == self.id() {
            Some(self.replica_slots())
        } else {
            self.liveness().replica_slots(id)
        };
        let is_full = slots.is_some_and(|slots| slots.limited_by == Resource::DiskSpace);
        is_active && is_alive && !has_wrong_clock && !is_full && !self.is_disk_hanging(id)
    }

    /// Returns the number of replicas that each node can still take, as last announced.
    pub fn all_replica_slots(&self) -> Slots {
        let state = self.state();
        let others = state.nodes().filter_map(|other| {
            let slots = self.liveness.replica_slots(other.node_id())?;
            Some((other.id, slots))
        });
        others.chain([(self.id().0, self.replica_slots())]).collect()
    }

    /// Returns the last known states of the other nodes' data directories.
    pub fn directories(&self) -> &KnownDirectories {
        &self.directories
    }

    /// Records that another node does not accept data of this node.
    pub fn note_outdated(&self, what: Outdated) {
        let current = self.outdated().max(Some(what));
        self.outdated.send_replace(current.map(|what| (what, Instant::now())));
    }

    /// Returns the data of this node that other nodes do not accept.
    pub fn outdated(&self) -> Option<Outdated> {
        self.outdated.borrow().and_then(still_outdated)
    }

    /// Waits until another node does not accept data of this node.
    ///
    /// Cancel safe: changes nothing.
    pub async fn wait_until_outdated(&self) -> Outdated {
        let mut outdated = self.outdated.subscribe();
        loop {
            let found = outdated.borrow_and_update().and_then(still_outdated);
            if let Some(found) = found {
                return found;
            }
            outdated.changed().await.expect("the node has the sender");
        }
    }

    /// Asks the server to stop this node and to start it again. `next_start` says what the start
    /// does with the data, and `changed` has the new identity.
    ///
    /// DURABILITY: the request is on disk before the node stops.
    ///
    /// # Errors
    /// An error of the storage engine. The node continues.
    pub fn restart(&self, changed: &Identity) -> storage::Result<()> {
        changed.store(&self.dir)?;
        self.is_restarting.send_replace(true);
        Ok(())
    }

    /// Returns true if the node has to be stopped and started again.
    pub fn is_restarting(&self) -> bool {
        *self.is_restarting.borrow()
    }

    /// Waits until the node has to be stopped and started again.
    ///
    /// Cancel safe: changes nothing.
    pub async fn restarting(&self) {
        wait::for_value(self.is_restarting.subscribe(), |is_restarting| *is_restarting).await;
    }

    /// Ends all long-lived streams.
    pub fn start_closing(&self) {
        self.is_closing.send_replace(true);
    }

    /// Waits until long-lived streams must end.
    ///
    /// Cancel safe: changes nothing.
    pub async fn closing(&self) {
        wait::for_value(self.is_closing.subscribe(), |is_closing| *is_closing).await;
    }

    /// Stops all replicas and closes their logs. Blocks on the disk.
    pub fn stop(&self) {
        self.registry.clear();
        self.metadata.stop();
        self.partitions.stop();
        self.directories.record();
        if let Err(error) = self.dir.finish() {
            tracing::warn!(%error, "cannot close the data directory cleanly");
        }
    }
}

/// Returns what is still outdated after a rejection. Recovered metadata that was a mistake is given
/// up at some time, and then rejects nothing more.
fn still_outdated((what, rejected_at): (Outdated, Instant)) -> Option<Outdated> {
    let is_current = what == Outdated::Directory || rejected_at.elapsed() < REJECTION_MAX;
    is_current.then_some(what)
}
