//! Identity of a node, as stored in its data directory.
//!
//! A directory gets a random id when it is first used. A node with a new directory gets new replica
//! ids in all groups, because the votes in the old directory are lost.
//!
//! If a directory was restored from an older copy, the node gives it a new id, and its old logs go
//! to quarantine. [`NextStart`] says what the next start does with the data.

use bytes::Bytes;
use prost::Message;
use quipu_protocol::proto::replicated;
use quipu_protocol::types::{ClusterId, LogId, NodeId, ReplicaId};
use uuid::Uuid;

use super::command::Id;
use crate::storage::{self, Change, DataDir, RecordKind};

/// Initial configuration of a cluster. Equal on all of its first nodes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClusterBootstrap {
    /// The cluster's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The first nodes, by id.
    #[prost(message, repeated, tag = "2")]
    pub initial_nodes: Vec<InitialNode>,
}

/// One of the first nodes of a cluster.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct InitialNode {
    /// Its id.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Id of its data directory.
    #[prost(message, required, tag = "2")]
    pub directory: Id,
    /// Address for other nodes.
    #[prost(string, tag = "3")]
    pub peer_address: String,
}

impl ClusterBootstrap {
    /// Returns the cluster's id.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(self.id.uuid())
    }

    /// Returns the log of the metadata, which has the cluster's id.
    pub fn metadata_log(&self) -> LogId {
        LogId(self.id.uuid())
    }

    /// Returns true if the directory belongs to one of the first nodes.
    pub fn has_initial_node(&self, node: NodeId, directory: Id) -> bool {
        self.initial_nodes.iter().any(|first| first.node == node.0 && first.directory == directory)
    }
}

/// Maximum number of starts that a data directory stores.
pub(super) const STARTS_MAX: usize = 32;

/// A start of the node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Start {
    /// Random number that identifies the process.
    #[prost(fixed64, tag = "1")]
    pub process: u64,
    /// Sequence number of the journal's last change before the start.
    #[prost(uint64, tag = "2")]
    pub journal_sequence: u64,
}

/// The use of a node's data at its next start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum NextStart {
    /// The node continues with its data.
    Normal = 0,
    /// All logs go to quarantine, because the directory is an older copy. The node joins the
    /// cluster as with an empty disk.
    WithNewReplicas = 1,
    /// The metadata goes to quarantine, because the cluster recovered it on another node. The
    /// partitions stay.
    WithNewMetadata = 2,
    /// The cluster continues with the metadata of this node only.
    RecoverMetadata = 3,
}

/// Identity of a node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Identity {
    /// Id of the node.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Id of its data directory.
    #[prost(message, required, tag = "2")]
    pub directory: Id,
    /// The cluster, once the node belongs to one.
    #[prost(message, optional, tag = "3")]
    pub cluster: Option<ClusterBootstrap>,
    /// Incarnation assigned by the cluster, or 0.
    #[prost(uint64, tag = "4")]
    pub incarnation: u64,
    /// Last starts of the node on this directory, the current one last.
    #[prost(message, repeated, tag = "5")]
    pub starts: Vec<Start>,
    /// See [`NextStart`].
    #[prost(enumeration = "NextStart", tag = "6")]
    pub next_start: i32,
}

/// Reason why a node cannot use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An error of the storage engine.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The directory belongs to another node.
    #[error(
        "the data directory belongs to node {found}, not to node {expected}; use --node-id {found} \
         or another directory"
    )]
    OtherNode {
        /// The node of the directory.
        found: u64,
        /// The configured node.
        expected: u64,
    },
    /// The identity in the journal cannot be decoded.
    #[error(
        "cannot decode the identity in the data directory; it may have been written by a newer \
         version"
    )]
    Unreadable,
}

impl Identity {
    /// Reads the identity of a directory, and adds this start to it. Creates one for `node` if
    /// there is none.
    ///
    /// DURABILITY: the identity is on disk before any other node learns of it.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn start(dir: &DataDir, node: NodeId) -> Result<Self, IdentityError> {
        let mut identity = match dir.journal().get(LogId::NIL, RecordKind::Identity) {
            Some(bytes) => replicated::decode(&bytes).map_err(|_| IdentityError::Unreadable)?,
            None => Self { node: node.0, directory: Uuid::new_v4().into(), ..Self::default() },
        };
        if identity.node != node.0 {
            return Err(IdentityError::OtherNode { found: identity.node, expected: node.0 });
        }
        if identity.starts.len() == STARTS_MAX {
            identity.starts.remove(0);
        }
        let process = Uuid::new_v4().as_u64_pair().0;
        let journal_sequence = dir.journal().sequence_at_open();
        identity.starts.push(Start { process, journal_sequence });
        identity.store(dir)?;
        Ok(identity)
    }

    /// Stores the identity durably.
    ///
    /// # Errors
    /// An error of the storage engine. The node must stop.
    pub fn store(&self, dir: &DataDir) -> storage::Result<()> {
        let value = Some(Bytes::from(self.encode_to_vec()));
        dir.journal().record(&[Change { log: LogId::NIL, kind: RecordKind::Identity, value }])?;
        dir.journal().sync().map(drop)
    }

    /// Returns the random number that identifies this process, or 0 before the first start.
    pub fn process(&self) -> u64 {
        self.starts.last().map_or(0, |start| start.process)
    }

    /// Returns the node's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.node)
    }

    /// Returns the id of the node's metadata replica.
    pub fn metadata_replica(&self) -> ReplicaId {
        ReplicaId::new(self.node_id(), self.incarnation)
    }
}

/// Returns the id of the local replica of a log. It is recorded once the log is on disk.
pub(super) fn replica_here(dir: &DataDir, log: LogId) -> Option<ReplicaId> {
    let bytes = dir.journal().get(log, RecordKind::Identity)?;
    // DURABILITY: a replica without an id would be deleted.
    let id = bytes.as_ref().try_into().expect("the id of a replica has eight bytes");
    Some(ReplicaId(u64::from_le_bytes(id)))
}

/// Records the id of the local replica of a log. Durable with the journal's next sync.
///
/// # Errors
/// An error of the storage engine.
pub(super) fn note_replica(dir: &DataDir, log: LogId, replica: ReplicaId) -> storage::Result<()> {
    let value = Some(Bytes::copy_from_slice(&replica.0.to_le_bytes()));
    dir.journal().record(&[Change { log, kind: RecordKind::Identity, value }]).map(drop)
}

/// Moves a log to quarantine, and removes the record of its replica with its votes.
///
/// # Errors
/// An error of the storage engine.
pub fn quarantine_replica(dir: &DataDir, log: LogId) -> storage::Result<()> {
    dir.quarantine_log(log)?;
    dir.journal().forget(log, |_| true)?;
    dir.journal().sync().map(drop)
}

/// Removes the record of the local replica of a log. Durable with the journal's next sync.
///
/// # Errors
/// An error of the storage engine.
pub(super) fn forget_replica(dir: &DataDir, log: LogId) -> storage::Result<()> {
    dir.journal().record(&[Change { log, kind: RecordKind::Identity, value: None }]).map(drop)
}
