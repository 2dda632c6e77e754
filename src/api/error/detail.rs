//! Converts errors to messages for clients. No match in this file has a wildcard arm, so a new
//! error needs a row of its own.
//!
//! # Invariants
//! * Text that is kept long after its request is copied, so that a short excerpt does not pin the
//!   memory of a large request.

use std::collections::HashMap;

use quipu_engine::cluster::{PlacementError, Rejection as MetadataRejection};
use quipu_engine::partition::{Conflict, FetchError, Rejection, RequestError};
use quipu_engine::{raft, storage};
use quipu_protocol::batch;
use quipu_protocol::proto::error::{Code, Handling};
use quipu_protocol::proto::v1::{ErrorDetail, ErrorReason as Reason};
use quipu_protocol::types::secret;

use super::{AccessError, BucketError, TooManyConnections, stored_count};
use crate::Error;
use crate::peer::CallError;

/// The generation that an error names.
pub(super) const GENERATION: &str = "generation";
/// The leader that an error names.
pub(super) const LEADER_NODE: &str = "leader_node";
/// The sequence number that a partition expects next from a producer, and the one of the rejected
/// batch.
pub(super) const EXPECTED_SEQUENCE: &str = "expected";
pub(super) const FOUND_SEQUENCE: &str = "found";
/// The limit that is reached.
pub(super) const LIMIT: &str = "limit";
pub(super) const PRODUCERS: &str = "producers";
pub(super) const TRANSACTIONS: &str = "transactions";
pub(super) const QUEUE_LENGTH: &str = "queue length";
const LEADER_ADDRESS: &str = "leader_address";
/// The offset that a failed read requested.
pub(super) const REQUESTED: &str = "requested";
/// The first offset that can be read.
pub(super) const LOG_START: &str = "log_start_offset";
/// Maximum length of an error text, in bytes. Java's gRPC library accepts 8 KiB of headers, in
/// which messages are percent-encoded and details are encoded in base64.
const TEXT_BYTES_MAX: usize = 500;
/// Maximum length of a value in the metadata of an error, in bytes.
pub(crate) const VALUE_BYTES_MAX: usize = 256;

/// The metadata of a reason.
type Metadata = Vec<(&'static str, String)>;

impl Error {
    /// Returns the reason. `None` if another node or the connection to it failed without a reason.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Upstream(error) => error.reason(),
            own => Some(reason_and_metadata(own).0),
        }
    }

    /// Returns the message that describes this error to clients.
    pub fn detail(&self) -> ErrorDetail {
        let message = match self {
            Self::Upstream(error) if is_broken_call(error) => {
                format!("another node did not answer; try again: {self}")
            }
            Self::Upstream(error) => return error.detail.clone(),
            own => own.to_string(),
        };
        let (reason, metadata) = reason_and_metadata(self);
        let Handling { code, retry_after_ms, .. } = reason.handling();
        let metadata = bounded(metadata);
        let message = secret::hide(&shorten(message, TEXT_BYTES_MAX));
        ErrorDetail {
            code: code.into(),
            reason: reason.into(),
            message,
            metadata,
            retry_after_ms,
            is_not_stored: false,
        }
    }
}

/// Returns true for the failure of a connection to another node, as the gRPC library reports it.
/// Clients would take codes such as `CANCELLED` for a final answer of their own node.
fn is_broken_call(error: &CallError) -> bool {
    use Code::{Cancelled, Internal, ResourceExhausted, Unavailable, Unknown};
    let is_of_library = matches!(
        Code::from(error.detail.code),
        Cancelled | Internal | ResourceExhausted | Unavailable | Unknown
    );
    error.reason().is_none() && (is_of_library || !error.was_sent)
}

/// Removes the middle of a text that is too long. The end often says how to fix the error.
pub(crate) fn shorten(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        let boundary = |at: usize| (0..=at).rev().find(|at| text.is_char_boundary(*at));
        let start = boundary(bytes_max / 2).unwrap_or(0);
        let end = boundary(text.len() - bytes_max / 2).unwrap_or(0);
        text.replace_range(start..end, "…");
        // Errors are kept for `quipu doctor`. Otherwise, they would keep the memory of the long
        // text.
        text.shrink_to_fit();
    }
    text
}

fn bounded(metadata: Metadata) -> HashMap<String, String> {
    let bounded = |(key, value): (&str, String)| (key.to_owned(), shorten(value, VALUE_BYTES_MAX));
    metadata.into_iter().map(bounded).collect()
}

fn text(value: &(impl ToString + ?Sized)) -> String {
    value.to_string()
}

/// Returns the reason of an error, and the key-value pairs that let a client handle the error
/// without parsing its text. The reason determines the status code and the delay before a retry.
fn reason_and_metadata(error: &Error) -> (Reason, Metadata) {
    match error {
        Error::InvalidField { field, expected } => {
            (Reason::InvalidField, vec![("field", text(field)), ("expected", text(expected))])
        }
        Error::InvalidName(_) => (Reason::InvalidName, vec![]),
        Error::InvalidConfig { key, expected } => {
            (Reason::InvalidConfig, vec![("key", text(key)), ("expected", text(expected))])
        }
        Error::UnknownTopic(topic) => (Reason::UnknownTopic, vec![("topic", text(topic))]),
        Error::UnknownTopicId(id) => (Reason::UnknownTopicId, vec![("topic_id", text(id))]),
        Error::UnknownPartition { topic, partition, partitions } => {
            let named = [("topic", text(topic)), ("partition", text(partition))];
            let metadata = named.into_iter().chain([("partitions", text(partitions))]);
            (Reason::UnknownPartition, metadata.collect())
        }
        Error::UnknownNode(node) => (Reason::UnknownNode, vec![("node", text(node))]),
        Error::NotLeader { leader, address } => {
            let leader = leader.map(|node| (LEADER_NODE, text(&node)));
            let address = address.as_ref().map(|address| (LEADER_ADDRESS, text(address)));
            (Reason::NotLeader, leader.into_iter().chain(address).collect())
        }
        Error::OtherNode { .. } => (Reason::NotLeader, vec![]),
        Error::NoLeader => (Reason::LeaderNotAvailable, vec![]),
        Error::NotReady(_) => (Reason::NotReady, vec![]),
        Error::ReadOnlyMirror { topic, .. } => {
            (Reason::ReadOnlyMirror, vec![("topic", text(topic))])
        }
        Error::NotPrimary(reason) => (Reason::NotPrimary, vec![("role", text(&reason.role()))]),
        Error::Diverged { topic, partition } => {
            (Reason::Diverged, vec![("topic", text(topic)), ("partition", text(partition))])
        }
        Error::Draining => (Reason::NodeDraining, vec![]),
        Error::ConnectionExpired => (Reason::ConnectionExpired, vec![]),
        Error::Starting | Error::NotStarted(_) => (Reason::NodeStarting, vec![]),
        Error::OutcomeUnknown => (Reason::OutcomeUnknown, vec![]),
        Error::Overloaded | Error::WasPaused => (Reason::Overloaded, vec![]),
        Error::MessageIdReused { topic_id, partition, base_offset } => {
            let place = [("topic_id", text(topic_id)), ("partition", text(partition))];
            let metadata = place.into_iter().chain([("base_offset", text(base_offset))]);
            (Reason::IdReused, metadata.collect())
        }
        Error::WriteNumberReused(_) => (Reason::IdReused, vec![]),
        Error::RequestTooLarge { max } => (Reason::BatchTooLarge, vec![("max", text(max))]),
        Error::MessageTooLarge { offset, max } => {
            (Reason::MessageTooLarge, vec![("offset", text(offset)), ("max", text(max))])
        }
        Error::LimitReached { limit, max } => {
            (Reason::LimitReached, vec![("limit", text(limit)), ("max", text(max))])
        }
        Error::QueueTooLong => (Reason::LimitReached, vec![(LIMIT, text(QUEUE_LENGTH))]),
        Error::PartlyPublished(_) => (Reason::OutcomeUnknown, vec![]),
        Error::SlowConsumer => (Reason::SlowConsumer, vec![]),
        Error::SessionExpired => (Reason::SessionExpired, vec![]),
        Error::TlsRequired => (Reason::TlsRequired, vec![]),
        Error::NotOwner => (Reason::PartitionNotAssigned, vec![]),
        Error::QueueNotEmpty { group, records } => {
            (Reason::GroupNotEmpty, vec![("group", text(group)), ("records", text(records))])
        }
        Error::QueueFull { group, topic, partition } => {
            let partition = [("topic", text(topic)), ("partition", text(partition))];
            (Reason::QueueFull, [("group", text(group))].into_iter().chain(partition).collect())
        }
        Error::Precondition(_) => (Reason::FailedPrecondition, vec![]),
        Error::StalePosition(_) => (Reason::StalePosition, vec![]),
        Error::WrongGroupMode(_) => (Reason::WrongGroupMode, vec![]),
        Error::Unexpected(_) => (Reason::Internal, vec![]),
        Error::KeyRequired { record_index } => {
            (Reason::KeyRequired, vec![("record_index", text(record_index))])
        }
        Error::Batch(error) => of_batch(error),
        Error::Partition(error) => of_request(error),
        Error::Fetch(error) => of_fetch(error),
        Error::Storage(error) => of_storage(error),
        Error::Metadata(rejection) => of_metadata(rejection),
        Error::Placement(error) => of_placement(error),
        Error::TooManyConnections(TooManyConnections { max, .. }) => {
            (Reason::Overloaded, vec![("limit", text("connections")), ("max", text(max))])
        }
        Error::AboveQuota { limit, max, .. } => {
            (Reason::Overloaded, vec![("limit", text(limit)), ("max", text(max))])
        }
        Error::TopicFull { .. } => (Reason::DiskFull, vec![]),
        Error::IssuerUnreachable => (Reason::NodeStarting, vec![]),
        Error::Bucket(BucketError::Loading | BucketError::Unavailable(_)) => {
            (Reason::BucketUnavailable, vec![])
        }
        Error::Bucket(BucketError::Incompatible(_)) => (Reason::FailedPrecondition, vec![]),
        Error::Bucket(BucketError::Missing(_) | BucketError::Damaged { .. }) => {
            (Reason::DataLoss, vec![])
        }
        Error::Access(error) => of_access(error),
        Error::PartlyStored { error, stored } => {
            let cause = ("cause", text(error.detail().reason().name()));
            (Reason::PartlyStored, vec![cause, ("stored_records", text(&stored_count(stored)))])
        }
        // `Error::detail` passes on all other errors of another node unchanged.
        Error::Upstream(error) if error.was_sent => (Reason::OutcomeUnknown, vec![]),
        Error::Upstream(_) => (Reason::LeaderNotAvailable, vec![]),
    }
}

fn of_placement(error: &PlacementError) -> (Reason, Metadata) {
    match error {
        PlacementError::TooFewNodes { replicas, nodes } => {
            (Reason::NotEnoughNodes, vec![("replicas", text(replicas)), ("nodes", text(nodes))])
        }
        PlacementError::NodeFull { node, .. } => {
            (Reason::LimitReached, vec![("limit", text("replicas")), ("node", text(node))])
        }
    }
}

fn of_access(error: &AccessError) -> (Reason, Metadata) {
    match error {
        AccessError::InvalidToken(_) => (Reason::InvalidToken, vec![]),
        AccessError::Denied { user, permission, name } => {
            let permission = permission.as_str_name().trim_start_matches("PERMISSION_");
            let permission = ("permission", permission.to_lowercase());
            (Reason::PermissionDenied, vec![("user", text(user)), permission, ("name", text(name))])
        }
        AccessError::UnknownUser(user) => (Reason::UnknownUser, vec![("user", text(user))]),
        AccessError::UserExists(user) => (Reason::UserExists, vec![("user", text(user))]),
    }
}

/// Maps the reason why a record batch is invalid or too large.
fn of_batch(error: &batch::Error) -> (Reason, Metadata) {
    use batch::Error as Batch;
    match error {
        Batch::Corrupt { position, .. } => {
            (Reason::CorruptBatch, vec![("position", text(position))])
        }
        Batch::ChecksumMismatch { .. } => (Reason::ChecksumMismatch, vec![]),
        Batch::Empty => (Reason::CorruptBatch, vec![("position", text(&0))]),
        Batch::RecordTooLarge { ordinal, max, .. } => {
            (Reason::RecordTooLarge, vec![("record_index", text(ordinal)), ("max", text(max))])
        }
        Batch::BatchTooLarge { max, .. } => (Reason::BatchTooLarge, vec![("max", text(max))]),
        Batch::CompressionLimit { uncompressed_bytes_max: max, .. } => {
            (Reason::DecompressedTooLarge, vec![("max", text(max))])
        }
        Batch::UnsupportedCodec { codec } => {
            (Reason::UnsupportedCodec, vec![("codec", text(codec))])
        }
    }
}

/// Maps the failure of a request to the replica of a partition.
fn of_request(error: &RequestError) -> (Reason, Metadata) {
    match error {
        RequestError::NotLeader { leader } => {
            let leader = leader.map(|replica| (LEADER_NODE, text(&replica.node())));
            (Reason::NotLeader, leader.into_iter().collect())
        }
        RequestError::Transferring => (Reason::LeaderNotAvailable, vec![]),
        RequestError::DiskFull => (Reason::DiskFull, vec![]),
        // The leader's node can learn of a finalized upgrade a moment after the sender.
        RequestError::NotFinalized => (Reason::NotReady, vec![]),
        RequestError::Rejected(rejection) => of_rejection(rejection),
        RequestError::Overloaded(raft::SubmitError::Overloaded) => (Reason::Overloaded, vec![]),
        RequestError::Overloaded(raft::SubmitError::Stopped) => (Reason::NodeDraining, vec![]),
        RequestError::Unknown => (Reason::OutcomeUnknown, vec![]),
    }
}

/// Maps the reason why the state of a partition has rejected a batch or a command.
fn of_rejection(rejection: &Rejection) -> (Reason, Metadata) {
    match rejection {
        Rejection::UnknownProducer => (Reason::UnknownProducerId, vec![]),
        Rejection::ProducerFenced { current } => {
            (Reason::ProducerFenced, vec![("producer_epoch", text(current))])
        }
        Rejection::OutOfOrderSequence { expected, found } => {
            let metadata = vec![(EXPECTED_SEQUENCE, text(expected)), (FOUND_SEQUENCE, text(found))];
            (Reason::OutOfOrderSequence, metadata)
        }
        Rejection::SequenceReused { base_offset, .. } => {
            (Reason::SequenceReused, vec![("base_offset", text(base_offset))])
        }
        Rejection::EmptyBatch => (Reason::CorruptBatch, vec![("position", text(&0))]),
        Rejection::ReservedProducerId => {
            let metadata = [("field", text("producer_id")), ("expected", text("1 to 2^63 - 1"))];
            (Reason::InvalidField, metadata.into())
        }
        Rejection::OffsetBeyondEnd { log_end } => {
            (Reason::OffsetOutOfRange, vec![("high_watermark", text(log_end))])
        }
        Rejection::TooManyProducers { max } => {
            (Reason::LimitReached, vec![(LIMIT, text(PRODUCERS)), ("max", text(max))])
        }
        Rejection::TooManyMessageIds { max } => {
            (Reason::Overloaded, vec![("limit", text("message ids")), ("max", text(max))])
        }
        Rejection::TooManyGroups { max } => {
            (Reason::LimitReached, vec![("limit", text("groups")), ("max", text(max))])
        }
        Rejection::ProducerIdTaken
        | Rejection::ProducerEpochExhausted
        | Rejection::GenerationExhausted
        | Rejection::OutdatedReset => (Reason::FailedPrecondition, vec![]),
        // The partition was never assigned to the member, or the group is being deleted.
        Rejection::UnknownGroup => (Reason::PartitionNotAssigned, vec![]),
        Rejection::IllegalGeneration { current } => {
            (Reason::IllegalGeneration, vec![(GENERATION, text(current))])
        }
        Rejection::OffsetRegressed { committed } => {
            (Reason::OffsetRegressed, vec![("committed", text(committed))])
        }
        Rejection::NoTransaction | Rejection::TransactionExpired => {
            (Reason::TransactionAborted, vec![])
        }
        Rejection::TransactionOpen => (Reason::TransactionOpen, vec![]),
        Rejection::TooManyTransactions { max } => {
            (Reason::Overloaded, vec![(LIMIT, text(TRANSACTIONS)), ("max", text(max))])
        }
        Rejection::TransactionalIdTaken | Rejection::NoProducerId => {
            (Reason::FailedPrecondition, vec![])
        }
        Rejection::WriteNumberPassed { last } => {
            (Reason::WriteNumberPassed, vec![("last", text(last))])
        }
        Rejection::Conflict(Conflict::Record(offset)) => {
            (Reason::ConditionFailed, vec![("offset", text(offset))])
        }
        Rejection::Conflict(_) => (Reason::ConditionFailed, vec![]),
        Rejection::NotStored => (Reason::FailedPrecondition, vec![]),
        Rejection::LeaseLost => (Reason::ReceiptLost, vec![]),
        Rejection::ReadOnlyMirror => (Reason::ReadOnlyMirror, vec![]),
        Rejection::Sealed => (Reason::NotPrimary, vec![]),
        Rejection::NotContinued | Rejection::OutdatedRole { .. } => {
            (Reason::FailedPrecondition, vec![])
        }
        Rejection::Undecodable(_) => (Reason::Internal, vec![]),
    }
}

fn of_fetch(error: &FetchError) -> (Reason, Metadata) {
    match error {
        FetchError::OutOfRange { requested, log_start, high_watermark } => {
            (Reason::OffsetOutOfRange, range(*requested, *log_start, *high_watermark))
        }
        FetchError::Archived(_) => (Reason::BucketUnavailable, vec![]),
        FetchError::Storage(error) => of_storage(error),
    }
}

fn range(requested: u64, log_start: u64, high_watermark: u64) -> Metadata {
    let start = (LOG_START, text(&log_start));
    vec![(REQUESTED, text(&requested)), start, ("high_watermark", text(&high_watermark))]
}

/// Maps an error of the storage layer. Corruption is `DataLoss`, an unusable disk or data directory
/// is `StorageFailed`, and a wrong use of the storage by the node itself is `Internal`.
fn of_storage(error: &storage::Error) -> (Reason, Metadata) {
    use storage::Error as Storage;
    match error {
        Storage::OffsetOutOfRange { requested, log_start, log_end } => {
            (Reason::OffsetOutOfRange, range(*requested, *log_start, *log_end))
        }
        Storage::TooLarge { max, .. } => (Reason::BatchTooLarge, vec![("max", text(max))]),
        Storage::NoSpace { .. } => (Reason::DiskFull, vec![]),
        Storage::Corrupt(_) | Storage::TailLost { .. } => (Reason::DataLoss, vec![]),
        Storage::WouldBlock => (Reason::Overloaded, vec![]),
        Storage::Io { .. }
        | Storage::Failed { .. }
        | Storage::InUse { .. }
        | Storage::NotADataDirectory { .. }
        | Storage::FutureVersion { .. }
        | Storage::Unknown { .. }
        | Storage::RedoLost { .. }
        | Storage::JournalLost { .. } => (Reason::StorageFailed, vec![]),
        Storage::Misordered { .. }
        | Storage::IndexOutOfRange { .. }
        | Storage::RepairRejected(_)
        | Storage::UnknownLog { .. } => (Reason::Internal, vec![]),
    }
}

/// Maps the reason why the cluster's metadata has rejected a command.
fn of_metadata(rejection: &MetadataRejection) -> (Reason, Metadata) {
    match rejection {
        MetadataRejection::TopicExists(topic) => {
            (Reason::TopicExists, vec![("topic", text(topic))])
        }
        MetadataRejection::UnknownTopic(topic) => {
            (Reason::UnknownTopic, vec![("topic", text(topic))])
        }
        MetadataRejection::UnknownPartition(partition) => {
            (Reason::UnknownPartition, vec![("partition", text(partition))])
        }
        MetadataRejection::UnknownNode(node) => (Reason::UnknownNode, vec![("node", text(node))]),
        MetadataRejection::NodeInUse(_)
        | MetadataRejection::NodeHasReplicas(_)
        | MetadataRejection::Stale
        | MetadataRejection::Precondition(_)
        | MetadataRejection::NotFinalized => (Reason::FailedPrecondition, vec![]),
        MetadataRejection::NotPrimary => (Reason::NotPrimary, vec![]),
        MetadataRejection::GroupExists(group) => {
            (Reason::GroupExists, vec![("group", text(group))])
        }
        MetadataRejection::UnknownGroup(group) => {
            (Reason::UnknownGroup, vec![("group", text(group))])
        }
        MetadataRejection::GroupNotEmpty { group, members } => {
            let metadata = vec![("group", text(group)), ("members", text(members))];
            (Reason::GroupNotEmpty, metadata)
        }
        MetadataRejection::GroupHasKafkaClients(group) => {
            (Reason::GroupHasKafkaClients, vec![("group", text(group))])
        }
        MetadataRejection::UnknownMember(member) => {
            (Reason::UnknownMemberId, vec![("member_id", text(member))])
        }
        MetadataRejection::FencedInstance(instance) => {
            (Reason::FencedInstanceId, vec![("instance_id", text(instance))])
        }
        MetadataRejection::LinkExists(link) => (Reason::LinkExists, vec![("link", text(link))]),
        MetadataRejection::UnknownLink(link) => (Reason::UnknownLink, vec![("link", text(link))]),
        MetadataRejection::UnknownExchange(name) => {
            (Reason::UnknownExchange, vec![("exchange", text(name))])
        }
        MetadataRejection::LimitReached { max, .. } | MetadataRejection::AboveQuota { max, .. } => {
            (Reason::LimitReached, vec![("max", text(max))])
        }
        MetadataRejection::Invalid(expected) => {
            let metadata = vec![("field", text("request")), ("expected", text(expected))];
            (Reason::InvalidField, metadata)
        }
    }
}
