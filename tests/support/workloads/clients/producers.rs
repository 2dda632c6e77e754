//! Producers with and without the client library.

use std::sync::Arc;
use std::time::Duration;

use quipu::batch::{BatchBuilder, Codec, Limits, Record, payload_crc};
use quipu::client::{Acks, DeliveryFuture, Error, Producer, ProducerConfig};
use quipu::proto::v1::{ErrorReason, ProduceRequest};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::idempotent::reason_of;
use super::{CALL_TIMEOUT, PARTITIONS, Shared, TOPIC};
use crate::Rng;
use crate::stubs::LogServiceClient;
use crate::workloads::history::{AckLevel, Append, Event, Outcome};
use crate::workloads::value::Value;

/// The maximum number of unacknowledged bursts of a producer.
const BURSTS_MAX: usize = 24;
const BURST_RECORDS_MAX: u64 = 32;

/// The configuration of a producer of the client library.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kind {
    acks: Acks,
    codec: Codec,
    is_idempotent: bool,
}

pub(super) const KINDS: [Kind; 6] = [
    Kind { acks: Acks::Quorum, codec: Codec::None, is_idempotent: true },
    Kind { acks: Acks::Quorum, codec: Codec::None, is_idempotent: true },
    Kind { acks: Acks::Quorum, codec: Codec::None, is_idempotent: true },
    Kind { acks: Acks::Quorum, codec: Codec::Lz4, is_idempotent: true },
    Kind { acks: Acks::Quorum, codec: Codec::None, is_idempotent: false },
    Kind { acks: Acks::None, codec: Codec::None, is_idempotent: true },
];

/// Runs one producer after the other.
pub(super) async fn run(shared: Arc<Shared>, kind: Kind, mut rng: Rng) {
    while !shared.is_stopped() {
        let until = Instant::now() + Duration::from_secs(rng.between(5, 60));
        let Kind { acks, codec, is_idempotent } = kind;
        let delivery_timeout = Duration::from_secs(rng.between(5, 60));
        let config = ProducerConfig::new(TOPIC);
        let config = ProducerConfig { acks, codec, is_idempotent, delivery_timeout, ..config };
        match shared.client().producer(config).await {
            Ok(producer) => send(&shared, kind, producer, until, &mut rng).await,
            Err(_) => shared.pause(Duration::from_millis(200)).await,
        }
    }
}

async fn send(shared: &Arc<Shared>, kind: Kind, producer: Producer, until: Instant, rng: &mut Rng) {
    let id = shared.next_client();
    let mut counter = 0;
    let bursts_left = Arc::new(Semaphore::new(BURSTS_MAX));
    let mut bursts = JoinSet::new();
    let mut partition = rng.below(PARTITIONS.into()) as u32;
    while !shared.is_stopped() && Instant::now() < until {
        let permit = bursts_left.clone().acquire_owned().await.expect("the semaphore is open");
        // Each partition gets records soon, so a partition without progress has a fault.
        partition = (partition + 1) % PARTITIONS;
        let invoked = shared.history.now();
        let mut sent = Vec::new();
        for _ in 0..rng.between(1, BURST_RECORDS_MAX) {
            let value = Value { producer: id, counter };
            let bytes = value.bytes();
            let record = Record { value: Some(&bytes), ..Record::default() };
            match producer.send_to(partition, &record).await {
                Ok(delivery) => sent.push((value, delivery)),
                Err(error) => {
                    shared.history.report(format!("the producer rejected a record: {error}"));
                    break;
                }
            }
            counter += 1;
        }
        let state = shared.clone();
        bursts.spawn(async move {
            await_burst(&state, kind, partition, invoked, sent).await;
            drop(permit);
        });
        while bursts.try_join_next().is_some() {}
        shared.think(Duration::from_millis(rng.between(4, 40))).await;
    }
    // Records may fail under faults, and the history has the outcome of each one.
    let _ = producer.close(Duration::MAX).await;
    bursts.join_all().await;
}

/// Waits for the outcome of a burst, and adds it to the history.
async fn await_burst(
    shared: &Shared,
    kind: Kind,
    partition: u32,
    invoked: Duration,
    sent: Vec<(Value, DeliveryFuture)>,
) {
    let ack_level = if kind.acks == Acks::Quorum { AckLevel::Quorum } else { AckLevel::Weak };
    let mut stored = Vec::new();
    let mut rejected = Vec::new();
    let mut unknown = Vec::new();
    let mut reason = String::new();
    for (value, delivery) in sent {
        match delivery.await {
            Ok(receipt) => stored.push((value, receipt.offset)),
            Err(error @ (Error::Unavailable(_) | Error::ResourceExhausted(_))) => {
                rejected.push(value);
                reason = error.to_string();
            }
            Err(error) => {
                unknown.push(value);
                reason = error.to_string();
            }
        }
    }
    let ended = shared.history.now();
    if ack_level == AckLevel::Quorum {
        shared.count_acknowledged(partition, stored.len() as u64);
    }
    let acknowledged = stored.iter().map(|(value, _)| *value).collect();
    let outcomes = [
        (acknowledged, Outcome::Acknowledged(stored)),
        (rejected, Outcome::Rejected(reason.clone())),
        (unknown, Outcome::Unknown(reason)),
    ];
    for (values, outcome) in outcomes.into_iter().filter(|(values, _)| !values.is_empty()) {
        let is_idempotent = kind.is_idempotent;
        let append =
            Append { invoked, ended, partition, ack_level, is_idempotent, values, outcome };
        shared.history.push(Event::Append(append));
    }
}

/// Sends single batches to random nodes, without the client library and without retries.
pub(super) async fn run_calls(shared: Arc<Shared>, mut rng: Rng) {
    let producer = shared.next_client();
    let mut counter = 0;
    while !shared.is_stopped() {
        let Some(channel) = shared.connect_any(&mut rng).await else {
            shared.pause(Duration::from_millis(50)).await;
            continue;
        };
        let mut client = LogServiceClient::new(channel);
        for _ in 0..rng.between(1, 200) {
            let is_acknowledged =
                call(&shared, &mut client, producer, &mut counter, &mut rng).await;
            shared.pause(Duration::from_millis(rng.between(2, 20))).await;
            if shared.is_stopped() || !is_acknowledged {
                break;
            }
        }
    }
}

/// Returns true if the batch was acknowledged.
async fn call(
    shared: &Shared,
    client: &mut LogServiceClient<tonic::transport::Channel>,
    producer: u32,
    counter: &mut u64,
    rng: &mut Rng,
) -> bool {
    let partition = rng.below(PARTITIONS.into()) as u32;
    let mut values = Vec::new();
    let mut builder = BatchBuilder::new(Limits::default());
    for _ in 0..rng.between(1, 8) {
        let value = Value { producer, counter: *counter };
        let bytes = value.bytes();
        let record = Record { value: Some(&bytes), ..Record::default() };
        builder.append(&record).expect("the record is small");
        values.push(value);
        *counter += 1;
    }
    let codec = *rng.pick(&[Codec::None, Codec::Lz4, Codec::Zstd]).expect("the list is not empty");
    let batch = builder.build(codec).expect("the batch is small");
    let request = ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(partition),
        crc: Some(payload_crc(&batch)),
        batch,
        ..ProduceRequest::default()
    };
    let invoked = shared.history.now();
    let response = timeout(CALL_TIMEOUT, client.produce(request)).await;
    let ended = shared.history.now();
    let outcome = match response {
        Ok(Ok(response)) => {
            let base = response.into_inner().base_offset;
            shared.count_acknowledged(partition, values.len() as u64);
            Outcome::Acknowledged(values.iter().copied().zip(base..).collect())
        }
        Ok(Err(status)) if is_rejection(&status) => Outcome::Rejected(status.message().to_owned()),
        Ok(Err(status)) => Outcome::Unknown(status.message().to_owned()),
        Err(_) => Outcome::Unknown("no response".to_owned()),
    };
    let is_acknowledged = matches!(outcome, Outcome::Acknowledged(_));
    let append = Append {
        invoked,
        ended,
        partition,
        ack_level: AckLevel::Quorum,
        is_idempotent: false,
        values,
        outcome,
    };
    shared.history.push(Event::Append(append));
    is_acknowledged
}

/// Returns true if the error guarantees that the server stored nothing.
fn is_rejection(status: &Status) -> bool {
    matches!(
        reason_of(status),
        Some(
            ErrorReason::NotLeader
                | ErrorReason::LeaderNotAvailable
                | ErrorReason::NotReady
                | ErrorReason::NodeDraining
                | ErrorReason::NodeStarting
                | ErrorReason::Overloaded
                | ErrorReason::DiskFull
                | ErrorReason::LimitReached
        )
    )
}
