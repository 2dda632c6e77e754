//! Calls to other nodes.

use std::ops::Range;
use std::time::Duration;

use quipu_engine::cluster::command::{Command, CommandKind};
use quipu_engine::cluster::{self, Identity, Node, ReplicaReport, ReplicaSlots};
use quipu_engine::partition::TransferredRecords;
use quipu_engine::storage::{Compacted, Entry, EntryHeader, HEADER_BYTES};
use quipu_protocol::proto::internal::{
    BootstrapClusterRequest, DescribeReplicaRequest, GetIdentityRequest, HeartbeatRequest,
    ProposeRequest, TransferLeadershipRequest, TransferRecordsRequest, TransferredEntry,
};
use quipu_protocol::proto::limits::PEER_MESSAGE_BYTES_MAX;
use quipu_protocol::proto::stream::{self, BytesList};
use quipu_protocol::proto::v1::{OffsetRange, Silence};
use quipu_protocol::proto::{PeerRequest, internal};
use quipu_protocol::types::{ClusterId, Level, LogId, NodeId, ReplicaId, now_ms};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::bootstrap::Bootstrap;
use super::channels::{Channels, endpoint};
use super::error::silence_of;
use super::propose::{ProposeError, Proposed, outcome};
use super::service::{bootstrap_from, bootstrap_message};
use super::transport::note_outdated;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Seed for the headers of copied entries. Headers in segments have a salt.
const HEADER_SEED: u32 = 0;

/// The error of a call to another node.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct PeerError(pub(super) String);

impl From<Status> for PeerError {
    fn from(status: Status) -> Self {
        Self(status.message().to_owned())
    }
}

impl From<tonic::transport::Error> for PeerError {
    fn from(error: tonic::transport::Error) -> Self {
        let source = std::error::Error::source(&error).map(ToString::to_string);
        Self(source.unwrap_or_else(|| error.to_string()))
    }
}

/// The identity of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The node's id.
    pub node: NodeId,
    /// The id of its data directory.
    pub directory: cluster::command::Id,
    /// The bootstrap record of its cluster, if it belongs to one.
    pub cluster: Option<cluster::ClusterBootstrap>,
    /// The addresses of the nodes that it knows.
    pub peers: Vec<String>,
    /// True if another process with the caller's node id is connected to it.
    pub runs_already: bool,
    /// True if the cluster has removed the node with the caller's data directory.
    pub is_removed: bool,
}

/// The state of a replica on another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The replica's id.
    pub replica: ReplicaId,
    /// Its current term.
    pub term: u64,
    /// Index of the membership that is stored on its disk.
    pub membership_index: u64,
    /// First offset that is not committed, as far as the replica knows.
    pub high_watermark: u64,
    /// First offset that can be read.
    pub log_start: u64,
    /// The replica has compacted its log up to this offset.
    pub compacted_before: u64,
    /// The offsets that the log has skipped.
    pub skips: Vec<OffsetRange>,
    /// True if the replica lost entries and does not run before they are restored. All fields but
    /// its id are then 0.
    pub waits_for_repair: bool,
}

/// The state of a node that it sends to all others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The identity of the node.
    pub identity: Identity,
    /// The sequence number of the last durable change in its journal.
    pub journal_sequence: u64,
    /// Reports about its replicas: all, or only those that have changed.
    pub reports: Vec<(LogId, ReplicaReport)>,
    /// True if `reports` is complete.
    pub is_full: bool,
    /// The last metadata index that it has applied.
    pub metadata_index: u64,
    /// True if it is about to stop.
    pub is_stopping: bool,
    /// The number of further replicas that the node has space for.
    pub replica_slots: ReplicaSlots,
    /// True if its disk hangs, so that it should not lead partitions.
    pub is_disk_hanging: bool,
}

async fn connect(channels: &Channels, address: &str) -> Result<Channel, PeerError> {
    let endpoint = endpoint(address)?.timeout(PROPOSE_TIMEOUT);
    Ok(channels.connect(&endpoint).await?)
}

/// Makes a call of `PeerService`, which fails after `timeout`.
pub(super) async fn call<Q: PeerRequest>(
    mut channel: Channel,
    request: Q,
    timeout: Duration,
) -> Result<Q::Response, Status> {
    let mut request = Request::new(BytesList::encode(request, None));
    request.set_timeout(timeout);
    stream::call_encoded(&mut channel, Q::PATH, request, PEER_MESSAGE_BYTES_MAX).await?.decode()
}

/// Returns the identity of the node at `address`, on behalf of the node behind `bootstrap`.
///
/// # Errors
/// [`PeerError`].
pub async fn identify(address: &str, bootstrap: &Bootstrap) -> Result<NodeIdentity, PeerError> {
    let own = bootstrap.identity();
    let directory_id = Some(own.directory);
    let request = GetIdentityRequest { node: own.node, directory_id, process: own.process() };
    let channel = connect(bootstrap.channels(), address).await?;
    let identity = call(channel, request, CALL_TIMEOUT).await?;
    let directory = identity.directory_id;
    let directory = directory.ok_or(PeerError("its response has no directory id".to_owned()))?;
    Ok(NodeIdentity {
        node: NodeId(identity.node),
        directory,
        cluster: identity.bootstrap.as_ref().and_then(bootstrap_from),
        peers: identity.peers.into_iter().map(|peer| peer.address).collect(),
        runs_already: identity.is_running,
        is_removed: identity.is_removed,
    })
}

/// Asks a node for the highest level that it supports.
///
/// # Errors
/// [`PeerError`], also if another node has its address now.
pub async fn supported_level(
    channels: &Channels,
    node: &cluster::command::Node,
) -> Result<Level, PeerError> {
    let channel = connect(channels, &node.peer_address).await?;
    let identity = call(channel, GetIdentityRequest::default(), CALL_TIMEOUT).await?;
    if identity.directory_id != Some(node.directory) {
        return Err(PeerError("another node has its address".to_owned()));
    }
    Ok(Level(identity.level))
}

/// Sends a bootstrap record to the node at `address`.
///
/// # Errors
/// [`PeerError`].
pub async fn send_bootstrap(
    channels: &Channels,
    address: &str,
    cluster: &cluster::ClusterBootstrap,
) -> Result<(), PeerError> {
    let request = BootstrapClusterRequest { bootstrap: Some(bootstrap_message(cluster)) };
    let channel = connect(channels, address).await?;
    call(channel, request, CALL_TIMEOUT).await?;
    Ok(())
}

/// Proposes a metadata command through the node at `address`.
///
/// # Errors
/// [`ProposeError`].
pub async fn propose_at(
    channels: &Channels,
    address: &str,
    cluster: ClusterId,
    kind: CommandKind,
) -> Result<Proposed, ProposeError> {
    let command = Command::from(kind);
    let Ok(channel) = connect(channels, address).await else {
        return Err(ProposeError::NoLeader);
    };
    let cluster_id = Some(cluster.into());
    let request = ProposeRequest { cluster_id, command: command.to_payload(), hops: 0 };
    match call(channel, request, PROPOSE_TIMEOUT).await {
        Ok(response) => outcome(response, Some(&command)),
        Err(_) => Err(ProposeError::Unknown),
    }
}

/// Sends a heartbeat with reports about the replicas of this node. Returns true if the receiver
/// needs all of them.
///
/// # Errors
/// The reason why the receiver does not answer.
pub async fn announce(
    channel: Channel,
    node: &Node,
    heartbeat: Heartbeat,
) -> Result<bool, Silence> {
    let report = |(log, report): (LogId, ReplicaReport)| internal::ReplicaReport {
        log_id: Some(log.into()),
        term: report.term,
        is_stopped: report.is_stopped,
        behind: report.behind.iter().map(|replica| replica.0).collect(),
    };
    let request = HeartbeatRequest {
        cluster_id: Some(node.cluster().into()),
        node: heartbeat.identity.node,
        incarnation: heartbeat.identity.incarnation,
        directory_id: Some(heartbeat.identity.directory),
        process: heartbeat.identity.process(),
        journal_sequence: heartbeat.journal_sequence,
        reports: heartbeat.reports.into_iter().map(report).collect(),
        is_complete: heartbeat.is_full,
        metadata_index: heartbeat.metadata_index,
        is_stopping: heartbeat.is_stopping,
        clock_ms: now_ms(),
        replica_slots: heartbeat.replica_slots.free,
        replica_limit: heartbeat.replica_slots.limited_by.into(),
        is_disk_hanging: heartbeat.is_disk_hanging,
        has_diverged_metadata: node.has_diverged_metadata(),
        has_lost_metadata_tail: node.has_lost_metadata_tail(),
    };
    let response = call(channel, request, CALL_TIMEOUT).await;
    match response {
        Ok(response) => Ok(response.request_complete),
        Err(status) => {
            note_outdated(node, &status);
            Err(silence_of(&status))
        }
    }
}

/// Returns the state of a node's replica of a log, or `None` if it has none.
///
/// # Errors
/// [`PeerError`].
pub async fn inspect_replica(
    channel: Channel,
    cluster: ClusterId,
    log: LogId,
) -> Result<Option<ReplicaStatus>, PeerError> {
    let request =
        DescribeReplicaRequest { cluster_id: Some(cluster.into()), log_id: Some(log.into()) };
    let found = call(channel, request, CALL_TIMEOUT).await?;
    if !found.exists {
        return Ok(None);
    }
    Ok(Some(ReplicaStatus {
        replica: ReplicaId(found.replica),
        term: found.term,
        membership_index: found.membership_index,
        high_watermark: found.high_watermark,
        log_start: found.log_start_offset,
        compacted_before: found.compacted_before,
        skips: found.skips,
        waits_for_repair: found.awaiting_repair,
    }))
}

/// Returns committed records of a node's replica of a log. About a megabyte.
///
/// # Errors
/// [`PeerError`], also if an entry is invalid.
pub async fn transfer_records(
    channel: Channel,
    cluster: ClusterId,
    log: LogId,
    offsets: Range<u64>,
) -> Result<TransferredRecords, PeerError> {
    let request = TransferRecordsRequest {
        cluster_id: Some(cluster.into()),
        log_id: Some(log.into()),
        offset: offsets.start,
        end_offset: offsets.end,
    };
    let found = call(channel, request, TRANSFER_TIMEOUT).await?;
    let entries = found.entries.into_iter().map(entry_of).collect::<Option<_>>();
    let state = Compacted {
        compared_before: found.compared_before,
        replaced_before: found.replaced_before,
        ..Compacted::NOTHING
    };
    let entries = entries.ok_or(PeerError("its response has an invalid entry".to_owned()))?;
    Ok(TransferredRecords { entries, next_offset: found.next_offset, state })
}

/// Encodes an entry for another replica.
pub(super) fn transferred_entry(entry: Entry) -> TransferredEntry {
    let header = entry.header.encode(HEADER_SEED).to_vec().into();
    TransferredEntry { header, payload: entry.payload }
}

/// Decodes an entry from another replica. Returns `None` if the entry is damaged.
fn entry_of(copied: TransferredEntry) -> Option<Entry> {
    let header: &[u8; HEADER_BYTES] = copied.header.as_ref().try_into().ok()?;
    let header = EntryHeader::decode(header, HEADER_SEED).ok()?;
    let entry = Entry { header, payload: copied.payload };
    if entry.is_intact() { Some(entry) } else { None }
}

/// Requests a leadership transfer from the leader of a log. Returns false if it does not lead, or
/// cannot transfer it now.
///
/// # Errors
/// [`PeerError`].
pub async fn transfer_leadership(
    channel: Channel,
    cluster: ClusterId,
    log: LogId,
    to: ReplicaId,
) -> Result<bool, PeerError> {
    let request = TransferLeadershipRequest {
        cluster_id: Some(cluster.into()),
        log_id: Some(log.into()),
        to_replica: to.0,
    };
    let begun = call(channel, request, CALL_TIMEOUT).await?;
    Ok(begun.started)
}
