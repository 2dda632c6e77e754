//! Kafka's error codes.
//!
//! `code_of` has no wildcard arm, so a new reason needs a code of its own.

use quipu_api::error::AccessError;
use quipu_api::gate::Gate;
use quipu_api::write::event_times::EVENT_TIME;
use quipu_api::{Error, topic};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::v1::ErrorReason as Reason;

pub(super) const UNKNOWN: i16 = -1;
pub(super) const NONE: i16 = 0;
pub(super) const OFFSET_OUT_OF_RANGE: i16 = 1;
pub(super) const CORRUPT_MESSAGE: i16 = 2;
pub(super) const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
pub(super) const LEADER_NOT_AVAILABLE: i16 = 5;
pub(super) const NOT_LEADER_OR_FOLLOWER: i16 = 6;
pub(super) const REQUEST_TIMED_OUT: i16 = 7;
pub(super) const MESSAGE_TOO_LARGE: i16 = 10;
pub(super) const OFFSET_METADATA_TOO_LARGE: i16 = 12;
pub(super) const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
pub(super) const COORDINATOR_NOT_AVAILABLE: i16 = 15;
pub(super) const NOT_COORDINATOR: i16 = 16;
pub(super) const INVALID_TOPIC: i16 = 17;
pub(super) const NOT_ENOUGH_REPLICAS: i16 = 19;
pub(super) const INVALID_REQUIRED_ACKS: i16 = 21;
pub(super) const ILLEGAL_GENERATION: i16 = 22;
pub(super) const INCONSISTENT_GROUP_PROTOCOL: i16 = 23;
pub(super) const INVALID_GROUP_ID: i16 = 24;
pub(super) const UNKNOWN_MEMBER_ID: i16 = 25;
pub(super) const INVALID_SESSION_TIMEOUT: i16 = 26;
pub(super) const REBALANCE_IN_PROGRESS: i16 = 27;
pub(super) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
pub(super) const GROUP_AUTHORIZATION_FAILED: i16 = 30;
pub(super) const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
pub(super) const INVALID_TIMESTAMP: i16 = 32;
pub(super) const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
pub(super) const ILLEGAL_SASL_STATE: i16 = 34;
pub(super) const UNSUPPORTED_VERSION: i16 = 35;
pub(super) const TOPIC_ALREADY_EXISTS: i16 = 36;
pub(super) const INVALID_PARTITIONS: i16 = 37;
pub(super) const INVALID_REPLICATION_FACTOR: i16 = 38;
pub(super) const INVALID_REPLICA_ASSIGNMENT: i16 = 39;
pub(super) const INVALID_CONFIG: i16 = 40;
pub(super) const NOT_CONTROLLER: i16 = 41;
pub(super) const INVALID_REQUEST: i16 = 42;
pub(super) const POLICY_VIOLATION: i16 = 44;
pub(super) const OUT_OF_ORDER_SEQUENCE: i16 = 45;
pub(super) const INVALID_PRODUCER_EPOCH: i16 = 47;
pub(super) const INVALID_TXN_STATE: i16 = 48;
pub(super) const INVALID_TRANSACTION_TIMEOUT: i16 = 50;
pub(super) const CONCURRENT_TRANSACTIONS: i16 = 51;
pub(super) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
/// The cluster has no users.
pub(super) const SECURITY_DISABLED: i16 = 54;
pub(super) const OPERATION_NOT_ATTEMPTED: i16 = 55;
pub(super) const STORAGE_ERROR: i16 = 56;
pub(super) const SASL_AUTHENTICATION_FAILED: i16 = 58;
pub(super) const UNKNOWN_PRODUCER_ID: i16 = 59;
pub(super) const NON_EMPTY_GROUP: i16 = 68;
pub(super) const GROUP_ID_NOT_FOUND: i16 = 69;
pub(super) const UNSUPPORTED_COMPRESSION: i16 = 76;
pub(super) const OFFSET_NOT_AVAILABLE: i16 = 78;
pub(super) const MEMBER_ID_REQUIRED: i16 = 79;
pub(super) const PREFERRED_LEADER_NOT_AVAILABLE: i16 = 80;
pub(super) const GROUP_MAX_SIZE_REACHED: i16 = 81;
pub(super) const FENCED_INSTANCE_ID: i16 = 82;
pub(super) const ELIGIBLE_LEADERS_NOT_AVAILABLE: i16 = 83;
pub(super) const ELECTION_NOT_NEEDED: i16 = 84;
pub(super) const NO_REASSIGNMENT_IN_PROGRESS: i16 = 85;
pub(super) const GROUP_SUBSCRIBED_TO_TOPIC: i16 = 86;
pub(super) const INVALID_RECORD: i16 = 87;
pub(super) const UNSTABLE_OFFSET_COMMIT: i16 = 88;
pub(super) const PRODUCER_FENCED: i16 = 90;
pub(super) const RESOURCE_NOT_FOUND: i16 = 91;
pub(super) const UNACCEPTABLE_CREDENTIAL: i16 = 93;
pub(super) const UNKNOWN_TOPIC_ID: i16 = 100;
pub(super) const TRANSACTIONAL_ID_NOT_FOUND: i16 = 105;
pub(super) const FENCED_MEMBER_EPOCH: i16 = 110;
pub(super) const UNRELEASED_INSTANCE_ID: i16 = 111;
pub(super) const UNSUPPORTED_ASSIGNOR: i16 = 112;
pub(super) const STALE_MEMBER_EPOCH: i16 = 113;
pub(super) const UNSUPPORTED_ENDPOINT_TYPE: i16 = 115;
pub(super) const INVALID_RECORD_STATE: i16 = 121;
pub(super) const SHARE_SESSION_NOT_FOUND: i16 = 122;
pub(super) const INVALID_SHARE_SESSION_EPOCH: i16 = 123;
pub(super) const INVALID_REGULAR_EXPRESSION: i16 = 128;
pub(super) const SHARE_SESSION_LIMIT_REACHED: i16 = 133;

/// An error for a response that has a place for a text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) code: i16,
    pub(super) text: String,
}

impl Refusal {
    pub(super) fn new(code: i16, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    /// Returns the fields `error_code` and `error_message` for a result.
    pub(super) fn fields<T>(result: &Result<T, Self>) -> (i16, Option<String>) {
        match result {
            Ok(_) => (NONE, None),
            Err(refusal) => (refusal.code, Some(refusal.text.clone())),
        }
    }
}

/// Returns the code of an error, and counts its reason.
pub(super) fn code(gate: &Gate, error: &Error) -> i16 {
    gate.counters().count_reason(error);
    // Clients send the missing batch and this one again: see `kafka/failed.rs`. Other producers
    // expire soon.
    if error.lacks_earlier_batch() || error.has_too_many_producers() {
        return NOT_ENOUGH_REPLICAS;
    }
    if let Error::Access(AccessError::Denied { permission, .. }) = error {
        return match permission {
            Permission::Read
            | Permission::Write
            | Permission::Manage
            | Permission::Describe
            | Permission::Create => TOPIC_AUTHORIZATION_FAILED,
            Permission::TransactionalId => TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            Permission::Group => GROUP_AUTHORIZATION_FAILED,
            Permission::Admin | Permission::Monitor | Permission::Unspecified => {
                CLUSTER_AUTHORIZATION_FAILED
            }
        };
    }
    if let Error::InvalidField { field, .. } = error {
        return code_of_field(field);
    }
    code_of(error.reason().unwrap_or(Reason::Unspecified))
}

/// Returns the code of an error for a request to the coordinator of a group, or for an id. Clients
/// send it again if a partition or the metadata has no leader.
pub(super) fn group_code(gate: &Gate, error: &Error) -> i16 {
    match code(gate, error) {
        NOT_LEADER_OR_FOLLOWER | REQUEST_TIMED_OUT | NOT_ENOUGH_REPLICAS => {
            COORDINATOR_LOAD_IN_PROGRESS
        }
        // The node of the leader does not answer.
        UNKNOWN if error.reason().is_none() => COORDINATOR_LOAD_IN_PROGRESS,
        code => code,
    }
}

/// Replaces the codes of topics that could not be changed because the metadata has no leader.
/// Clients then repeat the whole request, so this must not happen if one of the topics was changed,
/// or may have been.
pub(super) fn ask_again<'a>(codes: impl Iterator<Item = &'a mut i16>) {
    let codes: Vec<_> = codes.collect();
    if codes.iter().any(|code| [NONE, REQUEST_TIMED_OUT].contains(code)) {
        // A topic was changed, or may have been.
        return;
    }
    for code in codes {
        if *code == NOT_LEADER_OR_FOLLOWER {
            *code = NOT_CONTROLLER;
        }
    }
}

/// Returns the code for an invalid field of a request.
fn code_of_field(field: &str) -> i16 {
    match field {
        topic::PARTITIONS => INVALID_PARTITIONS,
        topic::REPLICAS => INVALID_REPLICATION_FACTOR,
        topic::ASSIGNMENTS => INVALID_REPLICA_ASSIGNMENT,
        topic::BEFORE_OFFSET => OFFSET_OUT_OF_RANGE,
        EVENT_TIME => INVALID_TIMESTAMP,
        _ => INVALID_REQUEST,
    }
}

/// Returns the Kafka code for the reason of an error. The code decides whether a client retries. So
/// a temporary failure gets a retriable code, even if the name of that code fits badly.
fn code_of(reason: Reason) -> i16 {
    match reason {
        Reason::UnknownTopic | Reason::UnknownPartition => UNKNOWN_TOPIC_OR_PARTITION,
        Reason::UnknownTopicId => UNKNOWN_TOPIC_ID,
        Reason::NotLeader
        | Reason::LeaderNotAvailable
        | Reason::NotReady
        | Reason::NodeDraining
        | Reason::NodeStarting
        | Reason::ConnectionExpired
        | Reason::GroupHasKafkaClients
        | Reason::NotPrimary => NOT_LEADER_OR_FOLLOWER,
        Reason::OutcomeUnknown => REQUEST_TIMED_OUT,
        Reason::Overloaded | Reason::UnknownProducerId => NOT_ENOUGH_REPLICAS,
        Reason::DiskFull | Reason::StorageFailed | Reason::DataLoss | Reason::BucketUnavailable => {
            STORAGE_ERROR
        }
        Reason::ChecksumMismatch => CORRUPT_MESSAGE,
        Reason::CorruptBatch | Reason::KeyRequired => INVALID_RECORD,
        Reason::UnsupportedCodec => UNSUPPORTED_COMPRESSION,
        Reason::BatchTooLarge
        | Reason::RecordTooLarge
        | Reason::DecompressedTooLarge
        | Reason::MessageTooLarge => MESSAGE_TOO_LARGE,
        Reason::ProducerFenced => INVALID_PRODUCER_EPOCH,
        // DURABILITY: not DUPLICATE_SEQUENCE, for which clients assume that the whole batch is
        // stored.
        Reason::OutOfOrderSequence | Reason::SequenceReused => OUT_OF_ORDER_SEQUENCE,
        Reason::OffsetOutOfRange => OFFSET_OUT_OF_RANGE,
        Reason::InvalidName => INVALID_TOPIC,
        Reason::InvalidConfig => INVALID_CONFIG,
        Reason::TopicExists => TOPIC_ALREADY_EXISTS,
        Reason::NotEnoughNodes => INVALID_REPLICATION_FACTOR,
        Reason::UnknownGroup => GROUP_ID_NOT_FOUND,
        Reason::GroupNotEmpty => NON_EMPTY_GROUP,
        Reason::LimitReached | Reason::ReadOnlyMirror => POLICY_VIOLATION,
        Reason::UnknownMemberId | Reason::SessionExpired | Reason::PartitionNotAssigned => {
            UNKNOWN_MEMBER_ID
        }
        Reason::IllegalGeneration => ILLEGAL_GENERATION,
        Reason::FencedInstanceId => FENCED_INSTANCE_ID,
        Reason::InvalidField | Reason::FailedPrecondition => INVALID_REQUEST,
        Reason::TransactionAborted => INVALID_TXN_STATE,
        Reason::TransactionOpen => CONCURRENT_TRANSACTIONS,
        // The token was revoked after the request had begun, and the connection ends soon.
        Reason::TlsRequired | Reason::InvalidToken | Reason::PermissionDenied => {
            TOPIC_AUTHORIZATION_FAILED
        }
        Reason::Unspecified
        | Reason::Internal
        | Reason::UnknownNode
        | Reason::SlowConsumer
        | Reason::GroupExists
        | Reason::OffsetRegressed
        | Reason::LinkExists
        | Reason::UnknownLink
        | Reason::UnknownExchange
        | Reason::Diverged
        | Reason::UnknownUser
        | Reason::UserExists
        | Reason::WrongGroupMode
        | Reason::QueueFull
        | Reason::WriteNumberPassed
        | Reason::ConditionFailed
        | Reason::IdReused
        | Reason::PartlyStored
        | Reason::StalePosition
        | Reason::ReceiptLost => UNKNOWN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_invalid_fields_have_their_own_codes() {
        let cases = [
            (topic::PARTITIONS, 37),
            (topic::REPLICAS, 38),
            (topic::BEFORE_OFFSET, 1),
            ("name", 42),
        ];
        for (field, code) in cases {
            assert_eq!(code_of_field(field), code, "{field}");
        }
    }
}
