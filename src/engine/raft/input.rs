//! Inputs: events for the groups of a shard.

use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::group::InitialState;
use super::log_view::SnapshotBase;
use super::membership::Operation;
use super::message::PeerMessage;
use super::repair::{CorruptReplica, RepairRead};
use super::state_machine::{RequestId, StateMachine};
use crate::storage::{Entry, MissingEntries, Tip};

/// An event.
#[derive(Debug)]
pub enum Input<M: StateMachine> {
    /// A replica starts.
    Open(Box<InitialState>, M),
    /// A replica stops. Waiting callers get a response that the outcome is unknown.
    Close(LogId),
    /// Messages from other nodes, verified by [`Frame::decode`](super::Frame::decode).
    Messages(Vec<PeerMessage>),
    /// A request to a group.
    Request {
        group: LogId,
        /// Identifies the response.
        request_id: RequestId,
        request: M::Request,
    },
    /// The write with this token is complete.
    Stored(u64),
    /// The result of a disk read for followers.
    Fetched {
        group: LogId,
        /// The first requested index.
        first_index: u64,
        /// The entries. `Some` and empty if they cannot be read, `None` if they were not read.
        entries: Option<Vec<Entry>>,
    },
    /// A replica exists but cannot run before its log is repaired.
    Corrupt(CorruptReplica),
    /// The missing entries of a log have changed.
    MissingEntries {
        group: LogId,
        /// The missing entries, or `None` if there are none.
        gap: Option<MissingEntries>,
    },
    /// Entries read for the repair of another replica. Empty if they cannot be read.
    RepairEntries(RepairRead, Vec<Entry>),
    /// Entries were verified before a repair request is rejected: all up to this index, or `None`
    /// if some are corrupt or were not read.
    RepairVerified(RepairRead, Option<u64>),
    /// The checkpoint at the start of a log, or `None` if it cannot be read now.
    Base {
        group: LogId,
        /// The checkpoint.
        base: Option<SnapshotBase>,
    },
    /// The checkpoint at the start of a log is corrupt.
    CorruptBase { group: LogId },
    /// A message could not be sent.
    Lost {
        group: LogId,
        /// The receiver.
        to: ReplicaId,
    },
    /// Retention advanced the start of a log.
    StartAdvanced {
        group: LogId,
        /// Tip before the first remaining entry.
        start: Tip,
    },
    /// The process of another node ended.
    Ended(NodeId),
    /// The preferred leader of a new group starts an election.
    Campaign(LogId),
    /// A request to transfer leadership.
    Transfer {
        group: LogId,
        /// Identifies the response.
        request_id: RequestId,
        /// The new leader.
        to: ReplicaId,
    },
    /// A request to change the replicas.
    Change {
        group: LogId,
        /// Identifies the response.
        request_id: RequestId,
        /// The term in which the caller has decided. The leader of another term rejects the
        /// request.
        term: u64,
        /// The changes.
        operations: Vec<Operation>,
    },
}
