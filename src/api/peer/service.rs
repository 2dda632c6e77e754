//! The peer service: serves the requests of other nodes.
//!
//! # Invariants
//! * While TLS is optional, unencrypted messages are accepted only from nodes that are registered
//!   without TLS. Otherwise, anybody could vote in the name of any node.

use std::sync::Arc;

use prost::Message as _;
use quipu_engine::cluster::command::{Command, CommandKind, Id, RegisterNode};
use quipu_engine::cluster::{
    self, Identity, MetadataReport, Node, Outdated, ReplicaReport, ReplicaSlots,
};
use quipu_engine::partition::{Handle, TransferredRecords, compacted_before};
use quipu_engine::raft::{Frame, ReplicaView, Role, recorded_membership};
use quipu_protocol::proto::error::to_status;
use quipu_protocol::proto::internal::{
    BootstrapClusterRequest, BootstrapClusterResponse, ClusterBootstrap, DescribeReplicaRequest,
    DescribeReplicaResponse, GetIdentityRequest, GetIdentityResponse, HeartbeatRequest,
    HeartbeatResponse, InitialNode, PeerAddress, ProposeRequest, ProposeResponse,
    TransferLeadershipRequest, TransferLeadershipResponse, TransferRecordsRequest,
    TransferRecordsResponse,
};
use quipu_protocol::proto::limits::{PEER_MESSAGE_BYTES_MAX, RAFT_MESSAGE_BYTES_MAX};
use quipu_protocol::proto::stream::{self, BytesList, EncodeMessage};
use quipu_protocol::proto::v1::{ErrorDetail, ErrorReason};
use quipu_protocol::proto::{PeerRequest, internal};
use quipu_protocol::types::{Level, LogId, NodeId, ReplicaId};
use tokio::task::spawn_blocking;
use tokio::time::{Duration, Instant};
use tokio_stream::{empty, once};
use tonic::body::Body;
use tonic::{Request, Status, Streaming};
use uuid::Uuid;

use super::Unencrypted;
use super::bootstrap::Bootstrap;
use super::client::transferred_entry;
use super::error::OTHER_CLUSTER;
use super::propose::{ProposeError, Proposer, response, unless_read};
use super::transport::{
    ADDRESS_HEADER, CLUSTER_HEADER, EXCHANGE, IDENTITY_HEADER, OUTDATED_DIRECTORY,
    OUTDATED_METADATA, POOL_HEADER, PoolKind,
};

/// Time for which a forwarded command may wait for a leader.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(5);
/// Time without heartbeats after which another directory may replace that of a node.
const SILENT: Duration = Duration::from_secs(10);
const HOPS_MAX: u32 = 3;
/// Length of the records that one call transfers.
const TRANSFER_BYTES: usize = 1 << 20;
/// Pause of a transfer that exceeds the catch-up rate.
const TRANSFER_PAUSE: Duration = Duration::from_millis(50);

/// Serves the requests of other nodes.
#[derive(Debug, Clone)]
pub struct PeerServer {
    bootstrap: Arc<Bootstrap>,
}

impl PeerServer {
    /// Creates the service for the node behind `bootstrap`. Before that node runs, the service only
    /// returns its identity.
    pub fn new(bootstrap: Arc<Bootstrap>) -> Self {
        Self { bootstrap }
    }

    pub fn node_id(&self) -> NodeId {
        self.bootstrap.identity().node_id()
    }

    /// Serves a call of `PeerService`, or a stream of Raft messages.
    pub async fn answer(self, request: http::Request<Body>) -> http::Response<Body> {
        let is_encrypted = request.extensions().get::<Unencrypted>().is_none();
        // `GetIdentity` stays open: it changes nothing, and returns only ids and addresses.
        let is_open = request.uri().path() == GetIdentityRequest::PATH;
        if !is_encrypted && !is_open && self.expects_only_tls() {
            // These calls check no permissions, although they read records and move leaders.
            return tls_required("all nodes of this cluster use TLS: set `tls.dir`").into_http();
        }
        let response = if request.uri().path() == EXCHANGE {
            let ended = self.exchange(request, is_encrypted).await;
            ended.map(|()| stream::response(empty::<Result<Frame, _>>(), None))
        } else {
            let message = self.dispatch(request, is_encrypted).await;
            message.map(|message| stream::response(once(Ok(message)), None))
        };
        response.unwrap_or_else(Status::into_http)
    }

    /// Calls the function that serves a call. Returns the encoded response.
    async fn dispatch(
        &self,
        request: http::Request<Body>,
        is_encrypted: bool,
    ) -> Result<BytesList, Status> {
        let uri = request.uri().clone();
        // An unknown call fails at once. It may be a stream, whose request does not end.
        let message = receive(request);
        Ok(match uri.path() {
            GetIdentityRequest::PATH => encode(self.get_identity(message.await?.decode()?)),
            BootstrapClusterRequest::PATH => {
                encode(self.bootstrap_cluster(message.await?.decode()?).await?)
            }
            ProposeRequest::PATH => {
                encode(self.propose(message.await?.decode()?, is_encrypted).await?)
            }
            HeartbeatRequest::PATH => {
                encode(self.heartbeat(message.await?.decode()?, is_encrypted)?)
            }
            DescribeReplicaRequest::PATH => {
                encode(self.describe_replica(message.await?.decode()?).await?)
            }
            TransferRecordsRequest::PATH => {
                encode(self.transfer_records(message.await?.decode()?).await?)
            }
            TransferLeadershipRequest::PATH => {
                encode(self.transfer_leadership(message.await?.decode()?).await?)
            }
            path => {
                return Err(Status::unimplemented(format!(
                    "the port for peers has no call {path}"
                )));
            }
        })
    }

    /// Returns the node if it runs and belongs to the caller's cluster.
    fn node(&self, cluster: Option<Id>) -> Result<Arc<Node>, Status> {
        let node = self
            .bootstrap
            .node()
            .cloned()
            .ok_or_else(|| Status::unavailable("the node is starting"))?;
        if cluster != Some(node.cluster().into()) {
            let text = format!("this node belongs to cluster {}", node.cluster().0);
            return Err(Status::new(OTHER_CLUSTER, text));
        }
        Ok(node)
    }

    /// Returns true if all nodes have TLS, so that a call without TLS is from a stranger. The port
    /// accepts such connections as long as TLS is optional for clients.
    pub fn expects_only_tls(&self) -> bool {
        let Some(node) = self.bootstrap.node() else { return false };
        if self.bootstrap.channels().tls().is_none() {
            return false;
        }
        let state = node.state();
        let initial_nodes = node.identity().cluster.iter().flat_map(|first| &first.initial_nodes);
        for initial in initial_nodes {
            if state.node(NodeId(initial.node)).is_none() && !state.is_removed(initial.directory) {
                // This member has not registered yet, and may lack TLS.
                return false;
            }
        }
        state.nodes().all(|known| known.has_tls)
    }

    /// Checks a message that has arrived without TLS from the node `from`. While a cluster changes
    /// to TLS, such a message is valid only if the sender is not registered with TLS. Otherwise,
    /// any client could pretend to be that node.
    fn check_unencrypted(&self, node: &Node, from: NodeId) -> Result<(), Status> {
        let has_tls = node.state().node(from).is_some_and(|known| known.has_tls);
        if has_tls && self.bootstrap.channels().tls().is_some() {
            Err(tls_required(&format!(
                "node {from} has used TLS, and now connects without it: set its `tls.dir` again"
            )))
        } else {
            Ok(())
        }
    }

    /// Checks a command that has arrived without TLS.
    fn check_unencrypted_command(&self, node: &Node, command: &CommandKind) -> Result<(), Status> {
        match command {
            // While the cluster changes to TLS, any client could make itself an administrator.
            CommandKind::SetUser(_) => Err(tls_required("users can only be changed with TLS")),
            CommandKind::RegisterNode(RegisterNode { node: new, .. }) => {
                let id = new.node_id();
                let cluster = node.identity().cluster.as_ref();
                let is_initial =
                    cluster.is_some_and(|first| first.has_initial_node(id, new.directory));
                // A node from the bootstrap record is a member even before it has registered.
                let is_new = node.state().node(id).is_none() && !is_initial;
                if is_new && self.bootstrap.channels().tls().is_some() {
                    return Err(tls_required("new nodes can only join with TLS: set `tls.dir`"));
                }
                self.check_unencrypted(node, id)
            }
            _ => Ok(()),
        }
    }

    /// Completes a registration at the leader of the metadata, which knows whether the old
    /// directory of the node is gone. Followers note duplicates too, because they may lead next.
    fn complete(node: &Node, kind: &mut CommandKind) {
        let CommandKind::RegisterNode(register) = kind else { return };
        let state = node.state();
        let Some(registered) = state.node(register.node.node_id()) else { return };
        let is_other = registered.directory != register.node.directory;
        let id = registered.node_id();
        // A clean shutdown counts as silence at once, but the node may only be restarting.
        let unseen_for = node.liveness().unseen_for(id).unwrap_or(Duration::MAX);
        let is_silent =
            node.liveness().silence(id, registered.incarnation).min(unseen_for) > SILENT;
        if is_other
            && !node.duplicates().note(&register.node, unseen_for)
            && is_silent
            && node.leads_metadata()
        {
            register.replaces = Some(registered.directory);
        }
    }

    /// Receives frames from another node until one side ends the stream. The only response is the
    /// final status.
    async fn exchange(
        &self,
        request: http::Request<Body>,
        is_encrypted: bool,
    ) -> Result<(), Status> {
        let request: Request<Streaming<BytesList>> =
            stream::requests(request, RAFT_MESSAGE_BYTES_MAX, None)?;
        let header = |name: &str| {
            let value = request.metadata().get(name).and_then(|value| value.to_str().ok());
            value.ok_or_else(|| Status::invalid_argument(format!("the header {name} is missing")))
        };
        let cluster = Uuid::try_parse(header(CLUSTER_HEADER)?)
            .map_err(|_| Status::invalid_argument("invalid cluster id"))?;
        let identity = request
            .metadata()
            .get_bin(IDENTITY_HEADER)
            .and_then(|value| Identity::decode(value.to_bytes().ok()?).ok());
        let identity = identity.ok_or_else(|| Status::invalid_argument("invalid identity"))?;
        let from = identity.node_id();
        let pool = PoolKind::named(header(POOL_HEADER)?)
            .ok_or_else(|| Status::invalid_argument("unknown shard pool"))?;
        if self.bootstrap.node().is_none()
            && let Ok(address) = header(ADDRESS_HEADER)
        {
            self.bootstrap.note_member(address);
        }
        let node = self.node(Some(cluster.into()))?;
        if !is_encrypted {
            self.check_unencrypted(&node, from)?;
        }
        let connection =
            node.liveness().connect(from, identity.process()).ok_or_else(|| runs_twice(from))?;
        check_directory(&node, identity).await?;
        if let Ok(address) = header(ADDRESS_HEADER) {
            node.addresses().announce(from, address);
        }
        self.bootstrap.note_arrival();
        let mut frames = request.into_inner();
        let closing = node.closing();
        tokio::pin!(closing);
        loop {
            let frame = tokio::select! {
                frame = frames.message() => frame?,
                () = &mut closing => return Err(Status::unavailable("the node is stopping")),
            };
            let Some(frame) = frame else { break };
            connection.note_frame();
            let delivered = match pool {
                PoolKind::Metadata => node.metadata_shards().deliver(from, frame),
                PoolKind::Partitions => node.partition_shards().deliver(from, frame),
            };
            if let Err(error) = delivered {
                tracing::warn!(%from, %error, "closing a stream from another node");
                return Err(Status::invalid_argument(error.to_string()));
            }
        }
        Ok(())
    }

    /// Proposes a command that another node has sent: here if this node leads the metadata, and
    /// otherwise at the leader. `hops` counts how often the command was forwarded.
    async fn follow(
        &self,
        node: &Arc<Node>,
        mut command: Option<Command>,
        hops: u32,
    ) -> ProposeResponse {
        let proposer = Proposer::new(node.clone(), self.bootstrap.channels().clone());
        if let Some(kind) = command.as_mut().and_then(|command| command.kind.as_mut()) {
            Self::complete(node, kind);
        }
        if node.leads_metadata() {
            return response(proposer.run_local(command.as_ref()).await);
        }
        if hops >= HOPS_MAX {
            return response(Err(ProposeError::NoLeader));
        }
        let deadline = Instant::now() + PROPOSE_DEADLINE;
        response(match command.and_then(|command| command.kind) {
            Some(kind) => proposer.propose(kind, deadline).await,
            None => proposer.retry_until_leader(deadline, None).await,
        })
    }

    /// Tells a starting node the identity of this node, its cluster and its peers. Also works
    /// before this node has a cluster.
    ///
    /// `is_running` and `is_removed` are about the caller: another process runs with its node id,
    /// or its data directory belongs to a removed node.
    fn get_identity(&self, request: GetIdentityRequest) -> GetIdentityResponse {
        let GetIdentityRequest { node: from, process, directory_id } = request;
        let runs_already = self
            .bootstrap
            .node()
            .is_some_and(|node| node.liveness().is_running_elsewhere(NodeId(from), process));
        let identity = self.bootstrap.identity();
        let peers = self.bootstrap.known_peers().into_iter();
        let peer = |(node, address): (NodeId, String)| PeerAddress { node: node.0, address };
        GetIdentityResponse {
            node: identity.node,
            directory_id: Some(identity.directory),
            bootstrap: self.bootstrap.bootstrap().as_ref().map(bootstrap_message),
            peers: peers.map(peer).collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_running: runs_already,
            is_removed: self
                .bootstrap
                .node()
                .zip(directory_id)
                .is_some_and(|(node, id)| node.state().is_removed(id)),
            level: Level::NEWEST.0,
        }
    }

    /// Stores the bootstrap record of a new cluster, which makes this node a member. A node that
    /// has a cluster already keeps it. Returns the record that this node has afterwards, which can
    /// differ from the one in the request.
    async fn bootstrap_cluster(
        &self,
        request: BootstrapClusterRequest,
    ) -> Result<BootstrapClusterResponse, Status> {
        let cluster = request
            .bootstrap
            .as_ref()
            .and_then(bootstrap_from)
            .ok_or_else(|| Status::invalid_argument("invalid bootstrap record"))?;
        let identity = self.bootstrap.identity();
        // The record names the data directory of each initial node. A node with another directory
        // lacks the votes and the entries of the named one, and must not take its place.
        let is_meant = cluster.has_initial_node(identity.node_id(), identity.directory);
        if !is_meant && self.bootstrap.bootstrap().is_none() {
            return Err(Status::failed_precondition("the record names another directory"));
        }
        let bootstrap = self.bootstrap.clone();
        let kept = spawn_blocking(move || bootstrap.join_cluster(&cluster))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(BootstrapClusterResponse { bootstrap: Some(bootstrap_message(&kept)) })
    }

    /// Serves a command for the metadata that another node has sent. An empty command only asks for
    /// the committed index. `is_encrypted` is true if the call has arrived over TLS.
    async fn propose(
        &self,
        request: ProposeRequest,
        is_encrypted: bool,
    ) -> Result<ProposeResponse, Status> {
        let node = self.node(request.cluster_id)?;
        let mut command = None;
        if !request.command.is_empty() {
            let decoded = Command::from_payload(&request.command)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            command = Some(decoded);
        }
        if !is_encrypted && let Some(kind) = command.as_ref().and_then(|all| all.kind.as_ref()) {
            self.check_unencrypted_command(&node, kind)?;
        }
        // Runs to the end even if the caller disconnects: a proposal cannot be withdrawn.
        let server = self.clone();
        let hops = request.hops.saturating_add(1);
        let lost = unless_read(command.as_ref());
        let following = async move {
            tokio::select! {
                response = server.follow(&node, command, hops) => response,
                // A closing node gets no more Raft messages, so it would never have an outcome.
                // The caller would wait until its deadline, instead of asking the next leader.
                () = node.closing() => response(Err(lost)),
            }
        };
        tokio::spawn(following).await.map_err(|error| Status::internal(error.to_string()))
    }

    /// Records that another node is alive, with the reports about that node and its replicas.
    /// Refuses a second process with the same node id, and a sender whose incarnation is outdated.
    fn heartbeat(
        &self,
        heartbeat: HeartbeatRequest,
        is_encrypted: bool,
    ) -> Result<HeartbeatResponse, Status> {
        let node = self.node(heartbeat.cluster_id)?;
        if !is_encrypted {
            self.check_unencrypted(&node, NodeId(heartbeat.node))?;
        }
        // The data directory of this node, not that of the sender, is older than the cluster knows.
        if node.outdated() == Some(Outdated::Directory) {
            return Err(Status::unavailable("the node has to join the cluster again"));
        }
        let from = NodeId(heartbeat.node);
        let HeartbeatRequest { process, journal_sequence, .. } = heartbeat;
        if node.liveness().is_running_elsewhere(from, process) {
            return Err(runs_twice(from));
        }
        let directory = heartbeat.directory_id;
        check_incarnation(&node, from, heartbeat.incarnation, directory)?;
        // Nodes remember how far the journal of each peer has come, so that they notice a directory
        // that was restored from an older copy. `advance` returns true when it is time to store
        // that position.
        if let Some(directory) = directory
            && node.directories().advance(directory, process, journal_sequence)
        {
            // The journal may wait for the disk, and the response must not.
            let node = node.clone();
            drop(spawn_blocking(move || node.directories().record()));
        }
        // `is_new` is true until a heartbeat with all reports has arrived from this incarnation.
        // Other heartbeats have only the changed reports, so the response then asks for all.
        let is_new =
            node.liveness().on_heartbeat(from, heartbeat.incarnation, heartbeat.is_complete);
        let replica_slots =
            ReplicaSlots { free: heartbeat.replica_slots, limited_by: heartbeat.replica_limit() };
        let metadata = MetadataReport {
            incarnation: heartbeat.incarnation,
            applied_index: heartbeat.metadata_index,
            has_diverged: heartbeat.has_diverged_metadata,
            has_lost_tail: heartbeat.has_lost_metadata_tail,
        };
        node.liveness().note_report(
            from,
            heartbeat.clock_ms,
            replica_slots,
            metadata,
            heartbeat.is_disk_hanging,
        );
        if heartbeat.is_stopping {
            node.liveness().forget(from);
        }
        let report = |report: internal::ReplicaReport| {
            let behind = report.behind.into_iter().map(ReplicaId).collect();
            let internal::ReplicaReport { log_id, term, is_stopped, .. } = report;
            (LogId::of(log_id), ReplicaReport { term, is_stopped, behind })
        };
        let reports = heartbeat.reports.into_iter().map(report);
        node.reports().update(from, reports, heartbeat.is_complete);
        Ok(HeartbeatResponse { request_complete: is_new && !heartbeat.is_complete })
    }

    /// Returns the Raft state and the offsets of this node's replica of a log. `exists` is false in
    /// the response if the node has no replica. The `membership_index` of the response is synced to
    /// disk.
    async fn describe_replica(
        &self,
        request: DescribeReplicaRequest,
    ) -> Result<DescribeReplicaResponse, Status> {
        let node = self.node(request.cluster_id)?;
        let log = LogId::of(request.log_id);
        let found = match node.inspect_replica(log).await {
            Some(ReplicaView::Runs(found)) => found,
            Some(ReplicaView::Nothing) => {
                return Ok(DescribeReplicaResponse::default());
            }
            Some(ReplicaView::WaitsForRepair(replica)) => {
                return Ok(DescribeReplicaResponse {
                    exists: true,
                    replica: replica.0,
                    awaiting_repair: true,
                    ..DescribeReplicaResponse::default()
                });
            }
            None => return Err(Status::unavailable("the node is overloaded or stopping")),
        };
        if node.is_disk_hanging(node.id()) {
            // The sync below would block one more thread for each call.
            return Err(Status::unavailable("the disk of the node hangs"));
        }
        // DURABILITY: a restarted replica uses the membership in its journal. Replicas that left
        // are deleted only after a majority has stored the new membership there.
        let dir = node.dir().clone();
        let synced = spawn_blocking(move || {
            let membership_index = recorded_membership(&dir, log);
            dir.journal().sync().map(|_| membership_index)
        });
        let synced = synced.await.map_err(|error| Status::internal(error.to_string()))?;
        let membership_index = synced.map_err(|error| Status::unavailable(error.to_string()))?;
        let handle = node.replica(log);
        let status = handle.as_ref().map(Handle::status);
        let skips = match &handle {
            Some(handle) => handle.skips().await.unwrap_or_default(),
            None => Vec::new(),
        };
        Ok(DescribeReplicaResponse {
            exists: true,
            replica: found.replica.0,
            term: found.term,
            is_leader: found.role == Role::Leader,
            leader: found.leader.map_or(0, |leader| leader.0),
            membership_index,
            persisted_index: found.persisted,
            committed_index: found.committed,
            high_watermark: status.map_or(0, |status| status.high_watermark),
            log_start_offset: status.map_or(0, |status| status.log_start),
            awaiting_repair: false,
            skips,
            compacted_before: handle.map_or(0, |handle| compacted_before(handle.reader())),
        })
    }

    /// Returns committed records of this node's replica, about `TRANSFER_BYTES` at a time. Another
    /// replica needs them for the compacted part of its log, and continues at `next_offset`.
    async fn transfer_records(
        &self,
        request: TransferRecordsRequest,
    ) -> Result<TransferRecordsResponse, Status> {
        let node = self.node(request.cluster_id)?;
        let log = LogId::of(request.log_id);
        let handle = node
            .replica(log)
            .ok_or_else(|| Status::not_found("the node has no replica of the log"))?;
        // The transfer counts towards the catch-up rate.
        let rate = &node.partition_shards().counters().catch_up_rate;
        while rate.is_exceeded(Instant::now().into_std()) {
            tokio::time::sleep(TRANSFER_PAUSE).await;
        }
        let offsets = request.offset..request.end_offset;
        let read = move || TransferredRecords::read(handle.committed(), offsets, TRANSFER_BYTES);
        let read =
            spawn_blocking(read).await.map_err(|error| Status::internal(error.to_string()))?;
        let TransferredRecords { entries, next_offset, state } =
            read.map_err(|error| Status::unavailable(error.to_string()))?;
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
        rate.count(bytes, Instant::now().into_std());
        Ok(TransferRecordsResponse {
            entries: entries.into_iter().map(transferred_entry).collect(),
            next_offset,
            compared_before: state.compared_before,
            replaced_before: state.replaced_before,
        })
    }

    /// Asks this node's replica of a partition to pass its leadership to another replica. The
    /// response only says whether the transfer has begun. The caller has to watch for the new
    /// leader.
    async fn transfer_leadership(
        &self,
        request: TransferLeadershipRequest,
    ) -> Result<TransferLeadershipResponse, Status> {
        let node = self.node(request.cluster_id)?;
        let log = LogId::of(request.log_id);
        let transfer = node.partition_shards().transfer(log, ReplicaId(request.to_replica));
        let begun = match transfer {
            Ok(begun) => {
                let begun = node.partition_shards().response(log, begun).await;
                begun.is_some_and(|begun| begun.is_ok())
            }
            Err(_) => false,
        };
        Ok(TransferLeadershipResponse { started: begun })
    }
}

/// Receives the only message of a request.
async fn receive(request: http::Request<Body>) -> Result<BytesList, Status> {
    let mut messages = stream::requests(request, PEER_MESSAGE_BYTES_MAX, None)?.into_inner();
    let message = messages.message().await?;
    // HTTP/2 would reset a stream whose request was not read to its end.
    messages.trailers().await?;
    message.ok_or_else(|| Status::invalid_argument("there is no request"))
}

fn encode(response: impl EncodeMessage) -> BytesList {
    BytesList::encode(response, None)
}

/// Returns the status of a message that is only valid with TLS.
fn tls_required(text: &str) -> Status {
    let reason = ErrorReason::TlsRequired;
    let code = reason.handling().code.into();
    let message = text.to_owned();
    to_status(ErrorDetail { code, reason: reason.into(), message, ..Default::default() }, None)
}

fn runs_twice(node: NodeId) -> Status {
    Status::already_exists(format!("node {node} runs twice; stop one of the two servers"))
}

/// Checks that the metadata knows no later incarnation of another node.
fn check_incarnation(
    node: &Node,
    id: NodeId,
    incarnation: u64,
    directory: Option<Id>,
) -> Result<(), Status> {
    let state = node.state();
    let Some(known) = state.node(id) else { return Ok(()) };
    if known.incarnation <= incarnation {
        return Ok(());
    }
    if Some(known.directory) == directory {
        return Err(Status::new(OUTDATED_METADATA, "the metadata was recovered on another node"));
    }
    Err(Status::new(OUTDATED_DIRECTORY, "another data directory has replaced this one"))
}

/// Checks that another node has all data that its replicas have acknowledged. Otherwise it must not
/// vote.
async fn check_directory(node: &Arc<Node>, identity: Identity) -> Result<(), Status> {
    let id = identity.node_id();
    check_incarnation(node, id, identity.incarnation, Some(identity.directory))?;
    let at = node.clone();
    let admit = move || at.directories().admit(identity.directory, &identity.starts);
    let admitted =
        spawn_blocking(admit).await.map_err(|error| Status::internal(error.to_string()))?;
    if admitted.map_err(|error| Status::unavailable(error.to_string()))? {
        Ok(())
    } else {
        let text = "the data directory lacks changes: it was restored from an older copy";
        Err(Status::new(OUTDATED_DIRECTORY, text))
    }
}

/// Encodes a bootstrap record for other nodes.
pub(crate) fn bootstrap_message(cluster: &cluster::ClusterBootstrap) -> ClusterBootstrap {
    let initial_node = |initial_node: &cluster::InitialNode| InitialNode {
        node: initial_node.node,
        directory_id: Some(initial_node.directory),
        peer_address: initial_node.peer_address.clone(),
    };
    ClusterBootstrap {
        cluster_id: Some(cluster.id),
        initial_nodes: cluster.initial_nodes.iter().map(initial_node).collect(),
    }
}

/// Decodes a bootstrap record. Returns `None` if it is invalid.
pub(crate) fn bootstrap_from(record: &ClusterBootstrap) -> Option<cluster::ClusterBootstrap> {
    let initial_node = |initial_node: &InitialNode| {
        Some(cluster::InitialNode {
            node: initial_node.node,
            directory: initial_node.directory_id?,
            peer_address: initial_node.peer_address.clone(),
        })
    };
    let initial_nodes: Option<Vec<_>> = record.initial_nodes.iter().map(initial_node).collect();
    let initial_nodes = initial_nodes.filter(|initial_nodes| !initial_nodes.is_empty())?;
    Some(cluster::ClusterBootstrap { id: record.cluster_id?, initial_nodes })
}
