//! The errors of calls, with one variant for each different reaction of a caller.
//!
//! `detail` and `status` convert them for clients.
//!
//! # Invariants
//! * Unreadable records cause an error. With an empty response, consumers would silently skip them.

mod causes;
pub(crate) mod detail;
mod status;

use quipu_engine::cluster::{PlacementError, Rejection as MetadataRejection};
use quipu_engine::partition::{FetchError, Rejection, RequestError};
use quipu_engine::storage;
use quipu_protocol::advice;
use quipu_protocol::batch;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{ErrorDetail, ErrorReason as Reason, ProduceResponse};
use quipu_protocol::types::{NodeId, is_sequence_from};
use uuid::Uuid;

pub use self::causes::{
    AccessError, BucketError, NotPrimary, Refusal, Scope, TooManyConnections, invalid,
};
use self::detail::{
    EXPECTED_SEQUENCE, FOUND_SEQUENCE, GENERATION, LEADER_NODE, LIMIT, LOG_START, PRODUCERS,
    QUEUE_LENGTH, REQUESTED, TRANSACTIONS,
};
use crate::peer::{CallError, ProposeError};

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The value of a field is invalid.
    #[error("{field} must be {expected}")]
    InvalidField {
        field: &'static str,
        /// The allowed values.
        expected: String,
    },
    /// The name is invalid.
    #[error(
        "invalid name {0:?}: use 1 to 249 of A-Z a-z 0-9 . _ -, not \".\" or \"..\", and do not \
         begin with \"__quipu\" or \"__diverged.\""
    )]
    InvalidName(String),
    /// A configuration key is unknown, or its value is invalid.
    #[error("the configuration key {key:?} must be {expected}")]
    InvalidConfig {
        key: String,
        /// The allowed values.
        expected: String,
    },
    /// No topic has this name.
    #[error("topic {0:?} does not exist")]
    UnknownTopic(String),
    /// No topic has this id any more.
    #[error("no topic has the id {0:?}: it was deleted, recreated, or belongs to another cluster")]
    UnknownTopicId(String),
    /// The topic has no such partition.
    #[error("topic {topic:?} has no partition {partition}: it has {partitions}, counted from 0")]
    UnknownPartition {
        topic: String,
        /// The requested partition.
        partition: u32,
        /// The number of partitions.
        partitions: usize,
    },
    /// No node has this id.
    #[error("node {0} does not exist")]
    UnknownNode(u64),
    /// Another node leads the partition, and the call must not be forwarded.
    #[error("this node does not lead the partition")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
        /// The address for clients of that leader, if known.
        address: Option<String>,
    },
    /// The call was meant for a node that had this address before. Nothing was changed.
    #[error("this is node {found}, not node {expected}; the address of node {expected} changed")]
    OtherNode {
        /// The intended node.
        expected: u64,
        /// This node.
        found: u64,
    },
    /// No leader is known.
    #[error("no leader is known: an election is running, or a majority is unreachable; try again")]
    NoLeader,
    /// Another change is in progress, which the text describes. Nothing was changed.
    #[error("{0}; try again")]
    NotReady(&'static str),
    /// The connection has reached its maximum age, or the token of a stream has expired.
    #[error("the connection has reached its maximum age, or its token has expired; connect again")]
    ConnectionExpired,
    /// The node is stopping or being drained.
    #[error("the node is stopping or being drained; use another one")]
    Draining,
    /// The node does not know the cluster yet.
    #[error("the node has just started and does not know the cluster's state yet; try again")]
    Starting,
    /// The node has not joined its cluster yet.
    #[error("the node has not started yet: {0}")]
    NotStarted(String),
    /// The call may have been applied or not.
    #[error("the outcome is unknown: the request may have been applied or not")]
    OutcomeUnknown,
    /// The partition has stored another record with this message id.
    #[error(
        "the record at offset {base_offset} has this message id, but another key or value; use a \
         new id for each record"
    )]
    MessageIdReused { topic_id: Uuid, partition: u32, base_offset: u64 },
    /// The last call of the writer had this number, and other records or offsets.
    #[error("the writer has stored other content under the number {0}; use a higher number")]
    WriteNumberReused(u64),
    /// The request may have waited while the node was frozen. Nothing was changed.
    #[error("the node has just resumed, and cannot tell how old this request is; send it again")]
    WasPaused,
    /// The node has too many calls or too much data in progress.
    #[error("the node is overloaded; try again in a moment")]
    Overloaded,
    /// A record does not fit into the messages that the client accepts.
    #[error(
        "the record at offset {offset} does not fit into {max} bytes: raise the message limit of \
         the gRPC library, and send it as the metadata quipu-accepted-bytes"
    )]
    MessageTooLarge {
        offset: u64,
        /// The size that the client accepts.
        max: u64,
    },
    /// The topic cannot continue the position of a reader, for this reason.
    #[error("the position is stale: {0}")]
    StalePosition(String),
    #[error("{limit}: at most {max}")]
    LimitReached {
        /// The limited objects.
        limit: &'static str,
        /// The maximum number.
        max: u64,
    },
    /// The request is larger than any request may be.
    #[error("the request is larger than {max} bytes; split it")]
    RequestTooLarge {
        /// The limit.
        max: u64,
    },
    /// The client has neither read nor committed records within its processing timeout.
    #[error(
        "the client has neither read nor committed records within the processing timeout; a \
         member of a group must commit the next_offset of each data message, or set credit_bytes"
    )]
    SlowConsumer,
    /// The group has removed the member of a stream.
    #[error(
        "the group has removed the member, because the member or its node did not answer in time; \
         join again"
    )]
    SessionExpired,
    /// The queue has records that are leased, delayed or have failed.
    #[error(
        "queue {group:?} has unfinished records ({records}); to delete it with them, use \
         `--force`, or set `force` in the request"
    )]
    QueueNotEmpty { group: String, records: u64 },
    /// The queue delivers no new records. The call has succeeded all the same.
    #[error(
        "queue {group:?} delivers no new records of {topic}/{partition}: too many are unfinished; \
         see `quipu doctor`"
    )]
    QueueFull { group: String, topic: String, partition: u32 },
    /// The queue of the topic has its maximum length, and rejects new records.
    #[error(
        "the queue has reached its maximum length, and rejects new records; try again when its \
         workers have caught up"
    )]
    QueueTooLong,
    /// A copy of a published record has failed. Other copies may be stored.
    #[error("some copies of the records may be stored, and another copy has failed: {0}")]
    PartlyPublished(Box<Error>),
    /// The partition is not assigned to the member.
    #[error("the partition is not assigned to the member; commit only assigned partitions")]
    NotOwner,
    /// The topic is a mirror, so only its origin accepts the request.
    #[error("topic {topic:?} is a read-only mirror; write to its origin: {addresses}")]
    ReadOnlyMirror {
        topic: String,
        /// Addresses of the other cluster, separated by commas.
        addresses: String,
    },
    /// The cluster does not serve applications now.
    #[error(transparent)]
    NotPrimary(#[from] NotPrimary),
    /// The log of a partition is not the one that another cluster has copied.
    #[error(
        "partition {partition} of topic {topic:?} has another log than the one that was copied"
    )]
    Diverged { topic: String, partition: u32 },
    /// The operation needs another change first.
    #[error("{0}")]
    Precondition(String),
    /// The group is a queue and the call is for other groups, or the other way round.
    #[error("{0}")]
    WrongGroupMode(String),
    /// An internal error.
    #[error("unexpected: {0}")]
    Unexpected(&'static str),
    /// The topic is compacted by key, and a record has none.
    #[error(
        "record {record_index} of the batch has no key, which topics with cleanup.policy=compact \
         need"
    )]
    KeyRequired {
        /// The record's position in the batch, from 0.
        record_index: u32,
    },
    /// The batch is invalid.
    #[error(transparent)]
    Batch(#[from] batch::Error),
    /// The local replica of the partition did not execute the request.
    #[error(transparent)]
    Partition(#[from] RequestError),
    /// The local replica of the partition could not read the records.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The log could not be read.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The metadata rejected the command.
    #[error(transparent)]
    Metadata(#[from] MetadataRejection),
    /// Too few nodes have space for the replicas.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// The connection is above a limit. Nothing was changed.
    #[error(transparent)]
    TooManyConnections(#[from] TooManyConnections),
    /// The request would have to wait too long for the quota of its user. Nothing was changed.
    #[error(
        "{user} is above its quota of {max} {limit} on this node; try again later, or see `quipu \
         user quota --help`"
    )]
    AboveQuota {
        /// The name of the user.
        user: String,
        /// The kind of the quota.
        limit: &'static str,
        /// The value of the quota.
        max: u64,
    },
    /// The topic counts for a user who has used up its stored bytes. Nothing was changed.
    #[error("{}", advice!(
        "the topics of {user} have used up its quota for stored bytes on this node; delete \
         records, or raise the quota with `quipu user quota {user} --stored-bytes SIZE`",
        user
    ))]
    TopicFull {
        /// The name of the user.
        user: String,
    },
    /// The key of a token is unknown, and the issuer does not answer. Nothing was changed.
    #[error(
        "the node does not know the key of the token, and cannot reach the issuer; try again later"
    )]
    IssuerUnreachable,
    /// The records are only in the bucket, and the node does not have them now. Nothing was
    /// changed.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The client does not use TLS, which this node requires. Nothing was changed.
    #[error("this node accepts only TLS: give the client the file ca.crt of the cluster")]
    TlsRequired,
    /// The client has no access, or the request is about a wrong user. Nothing was changed.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// Some partitions have stored their records of a batch.
    #[error(
        "{} of {} records are stored; the others failed: {error}",
        stored_count(.stored),
        .stored.positions.len()
    )]
    PartlyStored {
        /// The first error.
        error: Box<Error>,
        /// The positions of the records that are stored.
        stored: ProduceResponse,
    },
    /// An error in its form for clients: that of another node, or the result of `amend`.
    #[error(transparent)]
    Upstream(Box<CallError>),
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        Self::Upstream(Box::new(error))
    }
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Rejected(rejection) => rejection.into(),
            ProposeError::NoLeader => Self::NoLeader,
            ProposeError::Unknown => Self::OutcomeUnknown,
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::TooMany(error) => error.into(),
            Refusal::NoTls => Self::TlsRequired,
        }
    }
}

impl Error {
    /// Creates the error for an invalid field.
    pub fn field(field: &'static str, expected: impl Into<String>) -> Self {
        Self::InvalidField { field, expected: expected.into() }
    }

    /// Returns the effect of the call, as far as it is known.
    pub fn effect(&self) -> Effect {
        match (self, self.reason()) {
            // Only the client knows whether it still wants the request.
            (Self::WasPaused, _) => Effect::Final,
            (Self::Upstream(error), None) if !error.was_sent => Effect::NotApplied,
            (_, None) => Effect::Unknown,
            (Self::Upstream(_), Some(reason)) => reason.effect(),
            // This node will not recover soon, but another one may accept the call.
            (_, Some(Reason::NodeDraining | Reason::ConnectionExpired | Reason::StorageFailed)) => {
                Effect::Final
            }
            (_, Some(reason)) => reason.effect(),
        }
    }

    /// Adds to the description for clients, and keeps the reason.
    pub(crate) fn amend(self, change: impl FnOnce(&mut ErrorDetail)) -> Self {
        let mut detail = self.detail();
        change(&mut detail);
        CallError { detail, was_sent: true }.into()
    }

    /// Marks a refusal after a look-up has found no earlier attempt of the call.
    ///
    /// DURABILITY: a temporary refusal is not marked, because a delayed attempt may still succeed.
    pub(crate) fn not_stored(self) -> Self {
        if self.reason().map(Reason::effect) != Some(Effect::Final) {
            return self;
        }
        self.amend(|detail| detail.is_not_stored = true)
    }

    /// Returns true if no attempt of the call has stored its records.
    pub(crate) fn is_not_stored(&self) -> bool {
        matches!(self, Self::Upstream(error) if error.detail.is_not_stored)
    }

    /// Returns the generation that the error names: the current one of the partition.
    pub(crate) fn generation(&self) -> Option<u64> {
        match self {
            Self::Partition(RequestError::Rejected(Rejection::IllegalGeneration { current })) => {
                Some(*current)
            }
            Self::Upstream(error) => error.number(GENERATION),
            _ => None,
        }
    }

    /// Returns the leader that the error names.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        match self {
            Self::NotLeader { leader, .. } => *leader,
            Self::Partition(RequestError::NotLeader { leader }) => {
                leader.map(quipu_protocol::types::ReplicaId::node)
            }
            Self::Upstream(error) => error.number(LEADER_NODE).map(NodeId),
            _ => None,
        }
    }

    /// Returns the log start offset if the requested offset is below it.
    pub fn log_start(&self) -> Option<u64> {
        match self {
            Self::Fetch(FetchError::OutOfRange { requested, log_start, .. }) => {
                Some(*log_start).filter(|start| start > requested)
            }
            Self::Upstream(error) => {
                error.number(LOG_START).filter(|start| Some(*start) > error.number(REQUESTED))
            }
            _ => None,
        }
    }

    /// Returns true if the partition lacks a batch that its producer has sent earlier.
    pub fn lacks_earlier_batch(&self) -> bool {
        self.missing_sequence().is_some()
    }

    /// Returns the sequence number that the partition expects, if the refused batch has a later
    /// one.
    pub(crate) fn missing_sequence(&self) -> Option<u32> {
        let numbers = match self {
            Self::Partition(RequestError::Rejected(Rejection::OutOfOrderSequence {
                expected,
                found,
            })) => Some((*expected, *found)),
            Self::Upstream(error) if error.reason() == Some(Reason::OutOfOrderSequence) => {
                let number = |name| u32::try_from(error.number(name)?).ok();
                number(EXPECTED_SEQUENCE).zip(number(FOUND_SEQUENCE))
            }
            _ => None,
        };
        let (expected, found) = numbers?;
        is_sequence_from(found, expected).then_some(expected)
    }

    /// Returns true if the partition accepts no further producer now.
    pub fn has_too_many_producers(&self) -> bool {
        match self {
            Self::Partition(RequestError::Rejected(Rejection::TooManyProducers { .. })) => true,
            Self::Upstream(error) => {
                error.detail.metadata.get(LIMIT).is_some_and(|limit| limit == PRODUCERS)
            }
            _ => false,
        }
    }

    /// Returns true if a partition or a coordinator accepts no further transaction now.
    pub fn has_too_many_transactions(&self) -> bool {
        match self {
            Self::Partition(RequestError::Rejected(Rejection::TooManyTransactions { .. })) => true,
            Self::Upstream(error) => {
                error.detail.metadata.get(LIMIT).is_some_and(|limit| limit == TRANSACTIONS)
            }
            _ => false,
        }
    }

    /// Returns true for [`Self::QueueTooLong`], also if it comes from another node.
    pub fn is_queue_too_long(&self) -> bool {
        self.detail().metadata.get(LIMIT).is_some_and(|limit| limit == QUEUE_LENGTH)
    }

    /// Returns true if stored records are corrupt or unreadable on the node that tried.
    pub fn is_damage(&self) -> bool {
        self.reason() == Some(Reason::DataLoss)
    }
}

fn stored_count(response: &ProduceResponse) -> usize {
    response.positions.iter().filter(|position| position.offset.is_some()).count()
}
