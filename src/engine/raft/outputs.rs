//! Outputs of a write: disk writes, messages, reads, responses and status changes.
//!
//! # Invariants
//! * Terms, votes and membership changes are synced even with `durability=memory`, because a
//!   replica that forgot them could elect a second leader.

use std::collections::BTreeMap;

use bytes::Bytes;
use quipu_protocol::types::{ClusterId, LogId, NodeId, ReplicaId};

use super::codec::{Frame, FrameHeader};
use super::error::{Dropped, NotProposed};
use super::group::{Durability, Role};
use super::log_view::{LogConflict, SnapshotBase};
use super::membership::Membership;
use super::message::{PeerMessage, Priority};
use super::repair::{Repair, RepairRead};
use super::state_machine::{Archived, RequestId, Responses, StateMachine};
use crate::raft::Skipped;
use crate::storage::{Entry, Kind, RecordKind};

/// Payload bytes at which a frame is complete.
const FRAME_BYTES_MAX: usize = 1024 * 1024;
/// Number of messages at which a frame is complete.
const FRAME_MESSAGES_MAX: usize = 4096;

/// A change to a group's log or to the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// Replaces the log by a snapshot.
    Reset {
        /// Start of the new log.
        base: SnapshotBase,
        /// Replicas of the group.
        membership: Membership,
    },
    /// Removes the entry at `first_index` and all later ones, because the leader has others.
    Truncate {
        /// First entry to remove.
        first_index: u64,
        /// Highest index that must not be removed.
        committed_index: u64,
    },
    /// Appends entries.
    Append(Vec<Entry>),
    /// Writes a journal record, synced together with the other changes.
    Record(RecordKind, Bytes),
    /// Writes a journal record that no caller waits for.
    RecordLazily(RecordKind, Bytes),
}

impl WriteOp {
    /// Returns true if the change is still needed when the log is then replaced. Changes to the old
    /// log are not: the state for its checkpoints no longer exists.
    pub(super) fn survives_reset(&self) -> bool {
        matches!(self, Self::Record(..) | Self::RecordLazily(..))
    }

    /// Returns true if the change is only complete once it is on disk.
    ///
    /// DURABILITY: with [`Durability::Memory`], a power failure may only lose records and commands.
    /// Terms, votes and membership changes are always synced: a replica that forgot the voters
    /// could elect a second leader.
    pub(super) fn needs_sync(&self, durability: Durability) -> bool {
        match (self, durability) {
            (Self::RecordLazily(..), _) => false,
            (Self::Append(entries), Durability::Memory) => {
                entries.iter().any(|entry| entry.header.kind == Kind::Membership)
            }
            _ => true,
        }
    }
}

/// Writes for a group's disk. The group waits for the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBatch {
    pub group: LogId,
    /// Reported when the batch is complete.
    pub token: u64,
    /// Changes, in order.
    pub writes: Vec<WriteOp>,
    /// True if the batch is complete once it is on disk, false if it is complete once it is
    /// written.
    pub is_synced: bool,
}

impl WriteBatch {
    /// Removes changes that a later batch makes obsolete. Truncated entries must not be written,
    /// because the state for the checkpoints of their segments no longer exists.
    pub(super) fn drop_superseded(&mut self, later: &Self) {
        for write in &later.writes {
            match write {
                WriteOp::Reset { .. } => self.drop_from(0),
                WriteOp::Truncate { first_index, .. } => self.drop_from(*first_index),
                WriteOp::Append(_) | WriteOp::Record(..) | WriteOp::RecordLazily(..) => {}
            }
        }
    }

    /// Removes entries from `index` on, and truncations there that a later one includes.
    fn drop_from(&mut self, index: u64) {
        self.writes.retain_mut(|write| match write {
            WriteOp::Append(entries) => {
                entries.retain(|entry| entry.header.index < index);
                !entries.is_empty()
            }
            WriteOp::Truncate { first_index, .. } => *first_index < index,
            WriteOp::Reset { base, .. } => base.tip.index < index,
            WriteOp::Record(..) | WriteOp::RecordLazily(..) => true,
        });
    }
}

/// A disk read of entries for a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColdRead {
    pub group: LogId,
    pub first_index: u64,
    /// Last index, inclusive. Fewer entries may be read.
    pub last_index: u64,
    /// Maximum payload bytes. At least one entry is read.
    pub bytes_max: u64,
    /// True if the group has replicas that do not vote yet.
    pub is_for_new_replica: bool,
}

/// Reason why a replica stopped permanently.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The log conflicts with the leader's log.
    #[error(
        "this replica's log has diverged: {0}; a new one replaces it while the others have a leader"
    )]
    Diverged(LogConflict),
    /// A membership entry has an unknown format.
    #[error("the membership change at {index} is unknown to this version; upgrade this node")]
    UnknownChange {
        /// Index of the entry.
        index: u64,
    },
    /// A snapshot cannot be decoded although it was valid when received.
    #[error("a snapshot cannot be decoded")]
    Snapshot,
    /// The state machine failed.
    #[error("the state machine stopped: {0}")]
    Machine(String),
}

/// Collected effects of a write.
#[derive(Debug, Default)]
pub struct Effects {
    /// Disk writes.
    pub write_batches: Vec<WriteBatch>,
    /// Messages for other nodes, in order within a priority.
    pub messages: Vec<(Priority, PeerMessage)>,
    /// Disk reads for followers.
    pub cold_reads: Vec<ColdRead>,
    /// Groups whose first checkpoint must be read.
    pub bases: Vec<LogId>,
    /// Groups whose state is replaced by a snapshot.
    pub restored: Vec<(LogId, SnapshotBase)>,
    /// Groups that stopped.
    pub faults: Vec<(LogId, Fault)>,
    /// Disk reads for replicas that repair their logs.
    pub repair_reads: Vec<RepairRead>,
    /// Repairs of corrupt logs.
    pub repairs: Vec<Repair>,
    /// Groups with corrupt entries that no other replica has supplied for a long time.
    pub repair_failed: Vec<LogId>,
}

/// Public status of a replica. Published whenever it changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub group: LogId,
    /// Role of the replica.
    pub role: Role,
    /// True if the leader of this term accepts proposals, as far as the replica knows.
    pub is_writable: bool,
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// Index up to which this replica's log has the committed entries. On a follower, this only
    /// includes entries on its disk: later ones may still replace others. Never decreases.
    pub committed_index: u64,
    /// Offset before which readers get records: the first one of an open transaction, or the end of
    /// the committed ones.
    pub high_watermark: u64,
    /// Offset after the committed entries, including those of open transactions.
    pub committed_end: u64,
    /// Earliest offset to keep.
    pub log_start: u64,
    /// True if transactions are open.
    pub has_open_transactions: bool,
    /// True if the log mirrors another one.
    pub is_mirror: bool,
    pub archived: Option<Archived>,
    pub skipped: Skipped,
    /// Index of the last command that the replica has applied since it was opened. A leader with a
    /// slow disk applies a command after its commit, and tasks that read the state must wake again.
    pub applied_command: u64,
}

impl ReplicaStatus {
    /// Returns the status of a replica before its first write.
    pub fn unknown(group: LogId) -> Self {
        Self {
            group,
            role: Role::Follower,
            is_writable: false,
            term: 0,
            leader: None,
            committed_index: 0,
            high_watermark: 0,
            committed_end: 0,
            log_start: 0,
            has_open_transactions: false,
            is_mirror: false,
            archived: None,
            skipped: Skipped::default(),
            applied_command: 0,
        }
    }
}

/// Outputs of a write.
#[derive(Debug)]
pub struct Outputs<M: StateMachine> {
    /// Disk writes, messages and reads.
    pub effects: Effects,
    /// Responses to requests.
    pub responses: Responses<M::Response>,
    /// Results of leadership transfers and membership changes: the entry's index, or 0 for a
    /// transfer.
    pub decisions: Vec<(RequestId, Result<u64, NotProposed>)>,
    /// Status changes of replicas.
    pub published: Vec<ReplicaStatus>,
    /// Number of dropped messages by reason.
    pub dropped: BTreeMap<Dropped, u64>,
}

impl<M: StateMachine> Default for Outputs<M> {
    fn default() -> Self {
        Self {
            effects: Effects::default(),
            responses: Vec::new(),
            decisions: Vec::new(),
            published: Vec::new(),
            dropped: BTreeMap::new(),
        }
    }
}

impl<M: StateMachine> Outputs<M> {
    /// Takes the messages and combines them into frames for each node and priority, in order.
    pub fn take_frames(
        &mut self,
        cluster: ClusterId,
        from: NodeId,
    ) -> Vec<(NodeId, Priority, Frame)> {
        let mut bundles: BTreeMap<(NodeId, Priority), Vec<PeerMessage>> = BTreeMap::new();
        for (priority, message) in std::mem::take(&mut self.effects.messages) {
            bundles.entry((message.to.node(), priority)).or_default().push(message);
        }
        let mut frames = Vec::with_capacity(bundles.len());
        for ((to, priority), messages) in bundles {
            let route = FrameHeader { cluster, from, to };
            let mut first = 0;
            let mut bytes = 0;
            for (n, message) in messages.iter().enumerate() {
                let payloads = message.entries.iter().map(|entry| entry.payload.len());
                let more = payloads.sum::<usize>() + message.body.len();
                let is_full = bytes + more > FRAME_BYTES_MAX || n - first >= FRAME_MESSAGES_MAX;
                if is_full && n > first {
                    frames.push((to, priority, Frame::encode(&route, &messages[first..n])));
                    (first, bytes) = (n, 0);
                }
                bytes += more;
            }
            assert!(
                first < messages.len(),
                "the last frame must have some of the {} messages",
                messages.len()
            );
            frames.push((to, priority, Frame::encode(&route, &messages[first..])));
        }
        frames
    }
}
