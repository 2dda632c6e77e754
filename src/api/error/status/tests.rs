//! Checks that each error has a reason with the metadata that `error.proto` declares.

use std::collections::{BTreeSet, HashMap};

use quipu_engine::cluster::{PlacementError, Rejection as MetadataRejection, Resource};
use quipu_engine::partition::{CommandError, FetchError, Rejection, RequestError};
use quipu_engine::storage::Corruption;
use quipu_engine::{raft, storage};
use quipu_protocol::batch;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::error::{Code, DOMAIN, Effect, detail_of, reason_of};
use quipu_protocol::proto::v1::ErrorReason as Reason;
use quipu_protocol::types::{NodeId, ReplicaId};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::*;
use crate::error::{AccessError, BucketError, Scope, TooManyConnections};

/// The reasons for which a call fails on one node and may succeed on another.
const FAULTS_OF_ONE_NODE: [Reason; 3] =
    [Reason::NodeDraining, Reason::ConnectionExpired, Reason::StorageFailed];

/// Returns one error of each kind.
fn all_errors() -> Vec<Error> {
    let damage = Corruption { file: "f".into(), position: 1, what: "w".into() };
    let path = || std::path::PathBuf::from("p");
    let mut errors = vec![
        Error::field("f", "e"),
        Error::InvalidName("..".into()),
        Error::InvalidConfig { key: "k".into(), expected: "e".into() },
        Error::UnknownTopic("t".into()),
        Error::UnknownTopicId("i".into()),
        Error::UnknownPartition { topic: "t".into(), partition: 9, partitions: 3 },
        Error::UnknownNode(4),
        Error::NotLeader { leader: Some(NodeId(3)), address: Some("h:1".into()) },
        Error::NoLeader,
        Error::NotReady("the queue was just deleted"),
        Error::Draining,
        Error::ConnectionExpired,
        Error::Starting,
        Error::NotStarted("s".into()),
        Error::OutcomeUnknown,
        Error::Overloaded,
        Error::MessageIdReused { topic_id: uuid::Uuid::nil(), partition: 1, base_offset: 2 },
        Error::PartlyStored { error: Error::NoLeader.into(), stored: Default::default() },
        Error::LimitReached { limit: "topics", max: 7 },
        Error::MessageTooLarge { offset: 5, max: 4 },
        Error::SlowConsumer,
        Error::SessionExpired,
        Error::TlsRequired,
        Error::Bucket(BucketError::Loading),
        AccessError::InvalidToken("i".into()).into(),
        AccessError::Denied { user: "u".into(), permission: Permission::Read, name: "t".into() }
            .into(),
        AccessError::UnknownUser("u".into()).into(),
        AccessError::UserExists("u".into()).into(),
        Error::Precondition("p".into()),
        Error::StalePosition("s".into()),
        Error::WrongGroupMode("g".into()),
        Error::Unexpected("u"),
        MetadataRejection::TopicExists("t".into()).into(),
        MetadataRejection::GroupExists("g".into()).into(),
        MetadataRejection::UnknownGroup("g".into()).into(),
        MetadataRejection::GroupNotEmpty { group: "g".into(), members: 2 }.into(),
        MetadataRejection::UnknownMember("m".into()).into(),
        MetadataRejection::FencedInstance("i".into()).into(),
        MetadataRejection::GroupHasKafkaClients("g".into()).into(),
        Error::NotOwner,
        Error::QueueNotEmpty { group: "g".into(), records: 2 },
        Error::QueueFull { group: "g".into(), topic: "t".into(), partition: 1 },
        Error::KeyRequired { record_index: 1 },
        Error::ReadOnlyMirror { topic: "t".into(), addresses: "log-1:7401".into() },
        Error::NotPrimary(crate::error::NotPrimary::Standby),
        Error::Diverged { topic: "t".into(), partition: 1 },
        MetadataRejection::LinkExists("l".into()).into(),
        MetadataRejection::UnknownLink("l".into()).into(),
        MetadataRejection::UnknownExchange("e".into()).into(),
        Error::QueueTooLong,
        Error::PartlyPublished(Box::new(Error::QueueTooLong)),
        PlacementError::TooFewNodes { replicas: 3, nodes: 1 }.into(),
        PlacementError::NodeFull { node: 1, resource: Resource::Inodes }.into(),
        TooManyConnections { scope: Scope::Node, max: 1 }.into(),
        storage::Error::Corrupt(damage).into(),
        storage::Error::NoSpace { path: path(), free: 1, needed: 2 }.into(),
        storage::Error::Failed { reason: "r".into() }.into(),
        storage::Error::WouldBlock.into(),
        FetchError::OutOfRange { requested: 5, log_start: 6, high_watermark: 7 }.into(),
        RequestError::NotLeader { leader: Some(ReplicaId::new(NodeId(3), 1)) }.into(),
        RequestError::Transferring.into(),
        RequestError::DiskFull.into(),
        RequestError::Overloaded(raft::SubmitError::Stopped).into(),
        RequestError::Unknown.into(),
    ];
    errors.extend(batch_errors().map(Error::from));
    errors.extend(rejections().map(|rejection| RequestError::Rejected(rejection).into()));
    errors
}

fn batch_errors() -> impl Iterator<Item = batch::Error> {
    use batch::{Fault, Measure};
    let measure = Measure::Bytes;
    [
        batch::Error::Corrupt { position: 3, fault: Fault::PastEnd },
        batch::Error::ChecksumMismatch { expected: 1, found: 2 },
        batch::Error::RecordTooLarge { ordinal: 1, measure, found: 9, max: 8 },
        batch::Error::BatchTooLarge { measure, found: 9, max: 8 },
        batch::Error::CompressionLimit {
            compressed_bytes: 1,
            uncompressed_bytes: 101,
            uncompressed_bytes_max: 100,
        },
        batch::Error::UnsupportedCodec { codec: 9 },
    ]
    .into_iter()
}

fn rejections() -> impl Iterator<Item = Rejection> {
    [
        Rejection::UnknownProducer,
        Rejection::ProducerFenced { current: 4 },
        Rejection::OutOfOrderSequence { expected: 1, found: 2 },
        Rejection::SequenceReused { base_sequence: 1, base_offset: 2 },
        Rejection::ReservedProducerId,
        Rejection::TooManyGroups { max: 3 },
        Rejection::IllegalGeneration { current: 3 },
        Rejection::OffsetRegressed { committed: 3 },
        Rejection::TransactionExpired,
        Rejection::TransactionOpen,
        Rejection::WriteNumberPassed { last: 7 },
        Rejection::LeaseLost,
        Rejection::Conflict(quipu_engine::partition::Conflict::Record(7)),
        Rejection::Undecodable(CommandError::UnknownCommand),
    ]
    .into_iter()
}

#[test]
fn every_reason_has_an_error() {
    let given: BTreeSet<Reason> = all_errors().iter().filter_map(Error::reason).collect();
    let missing: Vec<_> = Reason::ALL.iter().filter(|reason| !given.contains(reason)).collect();
    assert!(missing.is_empty(), "no error has the reasons {missing:?}");
}

#[test]
fn a_status_has_the_values_of_its_error() {
    for error in all_errors() {
        let reason = error.reason().unwrap();
        let handling = reason.handling();
        let message = format!("{}: {error}", reason.name());
        let in_stream = error.detail();
        let leader = error.leader();
        let effect = error.effect();
        let status = Status::from(error);
        assert_eq!(reason_of(&status), Some(reason));
        assert_eq!((status.code(), status.message()), (handling.code, message.as_str()));
        let retry = status.get_details_retry_info().and_then(|info| info.retry_delay);
        assert_eq!(retry.map(|delay| delay.as_millis()), handling.retry_after_ms.map(u128::from));
        assert_eq!(status.get_details_error_info().unwrap().domain, DOMAIN);
        assert_eq!(detail_of(&status), in_stream, "{}", reason.name());
        let passed = Error::from(status);
        assert_eq!(passed.leader(), leader, "{}", reason.name());
        if !FAULTS_OF_ONE_NODE.contains(&reason) {
            assert_eq!(passed.effect(), effect, "{}", reason.name());
        }
    }
}

#[test]
fn the_error_of_another_node_is_forwarded_unchanged() {
    for error in all_errors() {
        let detail = error.detail();
        let status = Status::from(error);
        let passed = Status::from(Error::from(status.clone()));
        assert_eq!(detail_of(&passed), detail_of(&status));
        assert_eq!(Error::from(CallError::from(detail.clone())).detail(), detail);
    }
}

#[test]
fn errors_have_the_metadata_that_their_reasons_declare() {
    let mut missing: BTreeSet<_> = Reason::ALL
        .iter()
        .flat_map(|reason| reason.handling().metadata.iter().map(|key| (*reason, *key)))
        .collect();
    for detail in all_errors().iter().map(Error::detail) {
        for key in detail.metadata.keys() {
            let reason = detail.reason();
            let declared = reason.handling().metadata;
            assert!(declared.contains(&key.as_str()), "{} has no `{key}`", reason.name());
            missing.retain(|found| *found != (reason, key.as_str()));
        }
    }
    // `log::conditional` adds this value to the finished error.
    missing.remove(&(Reason::ConditionFailed, "scanned_bytes"));
    assert!(missing.is_empty(), "no error has {missing:?}");
}

#[test]
fn a_node_that_cannot_serve_calls_sends_clients_to_another_node() {
    let is_of_node = |error: &Error| FAULTS_OF_ONE_NODE.contains(&error.reason().unwrap());
    for error in all_errors().into_iter().filter(is_of_node) {
        assert_eq!(error.effect(), Effect::Final, "{error:?}");
        assert_eq!(Error::from(Status::from(error)).effect(), Effect::NotApplied);
    }
}

#[test]
fn a_status_without_our_details_has_no_reason() {
    let status = Status::unavailable("broken pipe");
    assert_eq!(reason_of(&status), None);
    assert_eq!(Error::from(status).effect(), Effect::Unknown);
    let foreign = ErrorDetails::with_error_info("NOT_LEADER", "another.domain", HashMap::new());
    let status = Status::with_error_details(Code::Unavailable, "m", foreign);
    assert_eq!(reason_of(&status), None);
}
