use quipu_engine::cluster::command::TopicConfig;
use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record};
use quipu_protocol::proto::v1::{ErrorReason, ProducerSequence};
use quipu_protocol::types::LogId;
use uuid::Uuid;

use super::*;

fn target(config: TopicConfig) -> PartitionRef {
    PartitionRef {
        topic_id: Uuid::nil(),
        partition: 0,
        log: LogId(Uuid::nil()),
        config,
        accepts_records: true,
        needs_keys: false,
    }
}

fn batch(codec: Codec, records: usize, len: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Limits::default());
    for n in 0..records {
        let mut value = vec![n as u8; len];
        value[..8].copy_from_slice(&(n as u64).to_le_bytes());
        let record = Record { value: Some(&value), ..Record::default() };
        builder.append(&record).unwrap();
    }
    builder.build(codec).unwrap()
}

fn check(request: ProduceRequest, config: TopicConfig) -> Result<ValidatedRequest, Error> {
    let admitted = validation(&request, target(config))(&mut Scratch::default())?;
    ValidatedRequest::new(request, target(config), admitted, Level::NEWEST)
}

fn reason(outcome: Result<ValidatedRequest, Error>) -> ErrorReason {
    outcome.unwrap_err().reason().unwrap()
}

#[test]
fn a_valid_batch_is_accepted_without_a_copy() {
    let batch = batch(Codec::None, 3, 100);
    let request = ProduceRequest { batch: batch.clone(), ..ProduceRequest::default() };
    let checked = check(request, TopicConfig::default()).unwrap();
    assert_eq!(checked.batch.payload.as_ptr(), batch.as_ptr(), "the batch was copied");
    assert_eq!((checked.batch.header.record_count, checked.batch.header.format), (3, 0));
    assert!(!checked.is_idempotent());
}

#[test]
fn an_invalid_batch_is_rejected_with_the_reason() {
    let good = batch(Codec::None, 3, 100);
    let with = |batch: Bytes| ProduceRequest { batch, ..ProduceRequest::default() };
    let none = TopicConfig::default();
    assert_eq!(reason(check(with(Bytes::new()), none)), ErrorReason::CorruptBatch);
    assert_eq!(reason(check(with(good.slice(..50)), none)), ErrorReason::CorruptBatch);
    let wrong_crc = ProduceRequest { crc: Some(1), ..with(good.clone()) };
    assert_eq!(reason(check(wrong_crc, none)), ErrorReason::ChecksumMismatch);
    let small_records = TopicConfig { record_bytes_max: Some(50), ..none };
    let rejected = check(with(good.clone()), small_records);
    assert_eq!(reason(rejected), ErrorReason::RecordTooLarge);
    let small_batches = TopicConfig { batch_bytes_max: Some(50), ..none };
    let rejected = check(with(good.clone()), small_batches);
    assert_eq!(reason(rejected), ErrorReason::BatchTooLarge);
    let invalid_acks = ProduceRequest { acks: 9, ..with(good.clone()) };
    assert_eq!(reason(check(invalid_acks, none)), ErrorReason::InvalidField);
    for (producer_id, producer_epoch) in [(0, 0), (1, 65_536)] {
        let sequence = ProducerSequence { producer_id, producer_epoch, base_sequence: 0 };
        let stamped = ProduceRequest { producer: Some(sequence), ..with(good.clone()) };
        assert_eq!(reason(check(stamped, none)), ErrorReason::InvalidField);
    }
}

#[test]
fn unknown_acks_are_rejected() {
    assert_eq!(acks_of(0).unwrap(), Acks::Quorum);
    assert_eq!(acks_of(3).unwrap(), Acks::None);
    assert!(acks_of(4).is_err());
    assert!(acks_of(-1).is_err());
}

#[test]
fn a_topic_cannot_raise_the_hard_limits() {
    let config = TopicConfig { batch_bytes_max: Some(u32::MAX), ..TopicConfig::default() };
    assert_eq!(batch_limits(&config).batch_bytes_max, BATCH_BYTES_MAX);
    let config = TopicConfig { record_bytes_max: Some(10), ..TopicConfig::default() };
    assert_eq!(batch_limits(&config).record_bytes_max, 10);
}
