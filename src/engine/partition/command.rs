//! Control commands: the payloads of control entries.
//!
//! The tags of commands and their fields are never reused. A replica stops at a command with parts
//! that it does not know: see [`replicated`].
//!
//! # Invariants
//! * A new field requires a new level, just as a new command does. Otherwise, it would stop the old
//!   nodes during a rolling upgrade.
//! * After a takeover, only the new primary's replicas decide when tombstones are removed, because
//!   one of them may have been down and still contain a deleted key.
//! * New progress reports from the replicas do not extend the lifetime of tombstones, which would
//!   otherwise remain forever in a busy partition.

use bytes::{Bytes, BytesMut};
use prost::{Message, Oneof};
use quipu_protocol::proto::internal::{Coordinated, TransactionRef};
use quipu_protocol::proto::replicated::{self, DecodeError};
use quipu_protocol::types::{Id, Level};

use super::archive::SetArchive;
use super::error::CommandError;
use super::mirror::provisional::ConfirmResults;
use super::queue::command::{
    AddRecords, ERROR_BYTES_MAX, LeaseRecords, Leased, SETTLED_MAX, SettleRecords, Settled,
    TrimQueue, UPCOMING_MAX,
};
use super::transaction::coordinator::Coordinate;
use super::transaction::{EndTransaction, HoldOffset, HoldRecords};
use crate::raft::Clock;

/// Maximum length of an offset commit's metadata in bytes.
pub const METADATA_BYTES_MAX: usize = 4096;

/// Id of a consumer group.
///
/// If an id is reused after its group was deleted, the generations must continue to increase.
/// Otherwise, commits of the old group's members would be accepted for the new group.
pub type GroupId = Id;

/// Registers a producer, or gives it a new producer epoch.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct InitProducer {
    /// The producer. Ids must be unique.
    #[prost(uint64, tag = "1")]
    pub producer_id: u64,
    /// False for a new id, which starts with producer epoch 0. True for an existing id: all batches
    /// of earlier epochs are rejected from here on.
    #[prost(bool, tag = "2")]
    pub fence_previous: bool,
}

/// Commits an offset of a group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OffsetCommit {
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    /// The generation in which the partition was assigned to the member.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(message, required, tag = "3")]
    pub member: Id,
    /// Next offset to read.
    #[prost(uint64, tag = "4")]
    pub offset: u64,
    /// Leader epoch of the last record read.
    #[prost(uint64, tag = "5")]
    pub leader_epoch: u64,
    /// Data returned with the committed offset, at most [`METADATA_BYTES_MAX`] bytes.
    #[prost(string, tag = "6")]
    pub metadata: String,
}

/// Sets a group's offset, forwards or backwards, and fences all its members.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ResetOffsets {
    /// The group. Created if it is unknown.
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    /// Next offset to read.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The new generation is above this one.
    #[prost(uint64, tag = "3")]
    pub above: u64,
    /// Random id. A repeated command with the same id changes nothing. 0 if there is none.
    #[prost(uint64, tag = "4")]
    pub id: u64,
    /// The id of the last reset, as known by the caller. After another one, the command is
    /// rejected.
    #[prost(uint64, optional, tag = "5")]
    pub after: Option<u64>,
    /// True if a queue keeps its dead letters. Its offset then never moves back, because open
    /// records are below it.
    #[prost(bool, tag = "6")]
    pub keeps_dead_letters: bool,
    /// True if a queue that keeps its dead letters also keeps the records that workers have.
    #[prost(bool, tag = "7")]
    pub keeps_leases: bool,
    /// See [`Group::is_of_link`](super::Group::is_of_link). Only counts for a group that is new in
    /// the partition. From level 4.
    #[prost(bool, tag = "8")]
    pub is_of_link: bool,
}

/// Starts a new generation: commits of older ones are rejected from here on.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FenceGeneration {
    /// The group. Created if it is unknown.
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    /// The generation. Not below the current one.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// True if the group was just created. It then begins at the log start if `start` is deleted
    /// already, and has skipped nothing.
    #[prost(bool, tag = "3")]
    pub is_new: bool,
    /// Offset of a group that has none yet. [`NO_START`] if it stays without one.
    #[prost(uint64, tag = "4")]
    pub start: u64,
}

/// The start of a group whose members choose it themselves, like Kafka clients.
pub const NO_START: u64 = u64::MAX;

/// Changes the role of a partition: see [`super::mirror::role`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SetRole {
    /// Version of the role. Older ones are rejected.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// If the partition accepts no more records, because another cluster takes over: the token of
    /// the switchover, or nil.
    #[prost(message, optional, tag = "2")]
    pub seal: Option<Id>,
}

/// Advances the compaction of a partition. Also its state: the highest numbers of all such
/// commands.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Compact {
    /// A record is removed if a later one before this offset has its key.
    #[prost(uint64, tag = "1")]
    pub before: u64,
    /// All replicas have removed the records that a later one before this offset has replaced.
    #[prost(uint64, tag = "2")]
    pub finished_before: u64,
    /// The time when the leader knew this, in milliseconds since 1970.
    #[prost(int64, tag = "3")]
    pub finished_ms: i64,
    /// Tombstones before this offset are removed. These are the records that delete their key.
    #[prost(uint64, tag = "4")]
    pub deleted_before: u64,
}

impl Compact {
    /// Returns true if the leader should ask the replicas how far they are. Before, it uses the
    /// last answers: if new ones restarted the time of tombstones, these would stay forever.
    pub fn may_ask(&self) -> bool {
        self.before > self.finished_before && self.finished_before <= self.deleted_before + 1
    }

    /// Returns the offset before which this cluster removes tombstones.
    ///
    /// DURABILITY: after a takeover, `deleted_before` is the former primary's. A replica that is
    /// down here can still have an earlier record of the key.
    pub(super) fn removable_before(&self) -> u64 {
        self.deleted_before.min(self.finished_before)
    }

    /// Returns the state after another command.
    pub(super) fn then(self, next: Self) -> Self {
        let is_finished = next.finished_before > self.finished_before;
        let finished = if is_finished { next } else { self };
        Self {
            before: self.before.max(next.before),
            deleted_before: self.deleted_before.max(next.deleted_before),
            ..finished
        }
    }
}

/// A control command.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Command {
    #[prost(message, tag = "1")]
    InitProducer(InitProducer),
    #[prost(message, tag = "2")]
    OffsetCommit(OffsetCommit),
    #[prost(message, tag = "3")]
    ResetOffsets(ResetOffsets),
    /// Deletes a group and its offset.
    #[prost(message, tag = "4")]
    DeleteGroup(GroupId),
    #[prost(message, tag = "5")]
    FenceGeneration(FenceGeneration),
    #[prost(message, tag = "6")]
    LeaseRecords(LeaseRecords),
    #[prost(message, tag = "7")]
    SettleRecords(SettleRecords),
    /// Commits any offset of a Kafka client, also one that goes back. Creates the group if it is
    /// unknown.
    #[prost(message, tag = "8")]
    SetOffset(OffsetCommit),
    #[prost(message, tag = "9")]
    Compact(Compact),
    /// Allows a producer to send the batches of a transaction.
    #[prost(message, tag = "10")]
    BeginTransaction(TransactionRef),
    #[prost(message, tag = "11")]
    HoldOffset(HoldOffset),
    #[prost(message, tag = "12")]
    HoldRecords(HoldRecords),
    #[prost(message, tag = "13")]
    EndTransaction(EndTransaction),
    #[prost(message, tag = "14")]
    Coordinate(Coordinate),
    #[prost(message, tag = "16")]
    SetRole(SetRole),
    #[prost(message, tag = "15")]
    AddRecords(AddRecords),
    #[prost(message, boxed, tag = "17")]
    SetArchive(Box<SetArchive>),
    #[prost(message, tag = "18")]
    TrimQueue(TrimQueue),
    #[prost(message, tag = "19")]
    ConfirmResults(ConfirmResults),
}

#[derive(Clone, PartialEq, Message)]
struct Payload {
    #[prost(
        oneof = "Command",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19"
    )]
    command: Option<Command>,
}

/// Result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The producer can start at sequence number 0.
    ProducerInitialized {
        producer_id: u64,
        /// The producer's new epoch.
        producer_epoch: u16,
        /// The next sequence number of the previous producer epoch: no batch from there on is
        /// stored. `None` for a new producer.
        ended_sequence: Option<u32>,
    },
    OffsetCommitted {
        /// Next offset to read.
        offset: u64,
        /// The group's generation.
        generation: u64,
    },
    /// The group's offset was reset.
    OffsetsReset {
        /// Next offset to read.
        offset: u64,
        /// The new generation, one above the previous one. Members need it to commit again.
        generation: u64,
    },
    /// The group was deleted.
    GroupDeleted {
        /// Its last generation.
        generation: u64,
    },
    /// Records were leased to a worker.
    Leased(Leased),
    /// Leases were ended or extended.
    Settled(Settled),
    /// The replicas compact the partition.
    Compacting,
    /// The partition has noted an object in the bucket.
    Archived,
    /// A transaction has begun or ended in the partition, or holds a command.
    TransactionChanged,
    /// The coordinator of a transaction has executed a command.
    Coordinated(Box<Coordinated>),
    /// The partition has made the skips that were due.
    Skipped,
    /// The partition has a new role.
    RoleSet {
        /// The version of the role.
        version: u64,
    },
    /// Older generations are fenced.
    GenerationFenced {
        /// The new generation.
        generation: u64,
        /// The previous generation.
        previous: u64,
        /// Next offset to read.
        offset: u64,
    },
}

impl Command {
    /// Encodes the command as the payload of a control entry.
    pub fn to_payload(&self) -> Bytes {
        let mut payload = BytesMut::with_capacity(self.encoded_len());
        self.encode(&mut payload);
        payload.freeze()
    }

    /// Decodes the payload of a control entry. Accepts only the output of [`Command::to_payload`].
    ///
    /// # Errors
    /// The command was written by a newer version, or is malformed.
    pub fn decode(payload: &[u8]) -> Result<Self, CommandError> {
        let malformed = |fault| CommandError::Malformed { position: 0, fault };
        let decoded = replicated::decode(payload).or_else(|error| {
            replicated::decode(&crate::migration::partition_command(payload).ok_or(error)?)
        });
        let decoded = decoded.map_err(|error| match error {
            DecodeError::Malformed => malformed("it is damaged"),
            DecodeError::Unknown => CommandError::UnknownCommand,
        });
        let Payload { command } = decoded?;
        match command.ok_or(malformed("it is empty"))? {
            Self::OffsetCommit(commit)
            | Self::SetOffset(commit)
            | Self::HoldOffset(HoldOffset { commit, .. })
                if commit.metadata.len() > METADATA_BYTES_MAX =>
            {
                Err(malformed("the metadata is too long"))
            }
            Self::SettleRecords(settle) | Self::HoldRecords(HoldRecords { finish: settle, .. })
                if settle.deliveries.len() > SETTLED_MAX =>
            {
                Err(malformed("it has too many records"))
            }
            Self::SettleRecords(settle) if settle.error.len() > ERROR_BYTES_MAX => {
                Err(malformed("the error is too long"))
            }
            Self::LeaseRecords(lease) if lease.call == 0 => Err(malformed("it names no call")),
            Self::LeaseRecords(LeaseRecords { upcoming: Some(upcoming), .. })
            | Self::AddRecords(AddRecords { upcoming, .. })
                if upcoming.count() > UPCOMING_MAX =>
            {
                Err(malformed("it has too many upcoming records"))
            }
            command => Ok(command),
        }
    }

    /// Returns the level to which the command belongs. A new field belongs to a new level if it is
    /// set.
    pub fn level(&self) -> Level {
        match self {
            Self::Coordinate(Coordinate { step: Some(super::Step::Finish(finish)), .. })
                if finish.content_crc != 0 || !finish.results.is_empty() =>
            {
                Level::SECOND
            }
            Self::EndTransaction(end) if !end.results.is_empty() => Level::SECOND,
            Self::Coordinate(Coordinate { step: Some(super::Step::Adopt(_)), .. })
            | Self::ConfirmResults(_) => Level::SECOND,
            Self::AddRecords(AddRecords { upcoming, .. })
            | Self::LeaseRecords(LeaseRecords { upcoming: Some(upcoming), .. })
                if !upcoming.unreadable.is_empty() || !upcoming.dead_letters.is_empty() =>
            {
                Level::SECOND
            }
            Self::LeaseRecords(
                LeaseRecords { skips_backoff: true, .. }
                | LeaseRecords { takes_any: true, .. }
                | LeaseRecords { is_prefetch: true, .. },
            )
            | Self::ResetOffsets(ResetOffsets { is_of_link: true, .. }) => Level::SECOND,
            Self::InitProducer(_)
            | Self::OffsetCommit(_)
            | Self::ResetOffsets(_)
            | Self::DeleteGroup(_)
            | Self::FenceGeneration(_)
            | Self::LeaseRecords(_)
            | Self::SettleRecords(_)
            | Self::SetOffset(_)
            | Self::Compact(_)
            | Self::BeginTransaction(_)
            | Self::HoldOffset(_)
            | Self::HoldRecords(_)
            | Self::EndTransaction(_)
            | Self::Coordinate(_)
            | Self::AddRecords(_)
            | Self::TrimQueue(_)
            | Self::SetArchive(_)
            | Self::SetRole(_) => Level::FIRST,
        }
    }

    /// Sets the time of the leader in a command that depends on it.
    pub(super) fn set_time(&mut self, now: Clock) {
        match self {
            Self::LeaseRecords(lease) => {
                lease.leader_ms = now.monotonic_ms;
                lease.wall_ms = now.wall_ms;
            }
            Self::SettleRecords(settle) => settle.leader_ms = now.monotonic_ms,
            Self::HoldRecords(hold) => hold.finish.leader_ms = now.monotonic_ms,
            Self::EndTransaction(end) => end.leader_ms = now.monotonic_ms,
            Self::Coordinate(coordinate) => coordinate.wall_ms = now.wall_ms,
            _ => {}
        }
    }
}

/// Decodes the payload of a log-start entry: an offset as `u64`.
pub(super) fn decode_log_start(payload: &[u8]) -> Result<u64, CommandError> {
    let bytes = payload.try_into();
    let fault = "expected a log start of eight bytes";
    bytes.map(u64::from_le_bytes).map_err(|_| CommandError::Malformed { position: 0, fault })
}
