//! The producer under faults: it keeps the order, stores nothing twice, and limits its memory and
//! retries.

use std::collections::HashMap;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use quipu::batch::key::partition_of;
use quipu::batch::{Codec, Record};
use quipu::client::{
    Client, ClientConfig, DeliveryFuture, Error, ErrorReason, Producer, ProducerConfig,
};
use quipu_testing::TIMEOUT;
use quipu_testing::fake::{FakeCluster, Fault, TOPIC, decode};

/// Returns a configuration with small batches.
fn config() -> ProducerConfig {
    ProducerConfig {
        batch_bytes: 100,
        batches_in_flight: 4,
        linger: Duration::from_millis(1),
        ..ProducerConfig::new(TOPIC)
    }
}

async fn producer(fake: &FakeCluster) -> Producer {
    fake.client().producer(config()).await.unwrap()
}

async fn send(producer: &Producer, value: &str) -> DeliveryFuture {
    send_to(producer, 0, value).await
}

async fn send_to(producer: &Producer, partition: u32, value: &str) -> DeliveryFuture {
    let record = Record { value: Some(value.as_bytes()), ..Default::default() };
    producer.send_to(partition, &record).await.unwrap()
}

/// Sends numbered records to partition 0. Returns the offset or error of each.
async fn send_numbers(producer: &Producer, count: usize) -> Vec<Result<u64, Error>> {
    let mut deliveries = Vec::new();
    for n in 0..count {
        deliveries.push(send(producer, &numbered(n)).await);
    }
    let mut results = Vec::new();
    for delivery in deliveries {
        results.push(delivery.await.map(|receipt| receipt.offset));
    }
    results
}

fn numbered(n: usize) -> String {
    format!("record {n:06}")
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(numbered).collect()
}

/// Asserts that each record was always sent with the same sequence number.
fn assert_one_sequence_per_record(fake: &FakeCluster) {
    let mut numbers = HashMap::new();
    for received in &fake.state().received {
        for value in &received.values {
            let sequence = *numbers.entry(value.clone()).or_insert(received.sequence);
            assert_eq!(sequence, received.sequence, "`{value}` was sent with two sequence numbers");
        }
    }
}

#[tokio::test]
async fn records_are_stored_in_order_and_return_their_offsets() {
    let fake = FakeCluster::start(1).await;
    let producer = producer(&fake).await;
    let results = send_numbers(&producer, 1000).await;
    let offsets: Vec<_> = results.into_iter().map(Result::unwrap).collect();
    assert_eq!(offsets, (0..1000).collect::<Vec<_>>());
    assert_eq!(fake.stored(0), numbers(1000));
    assert!(
        fake.state().received.iter().all(|received| received.node == 1),
        "batches must go to the leader"
    );
}

#[tokio::test]
async fn records_with_the_same_key_stay_together() {
    let fake = FakeCluster::start(3).await;
    let producer = producer(&fake).await;
    for n in 0..300 {
        let key = format!("key {}", n % 10);
        let value = numbered(n);
        let key = (n % 2 == 0).then_some(key.as_bytes());
        let record = Record { key, value: Some(value.as_bytes()), ..Default::default() };
        producer.send(&record).await.unwrap();
    }
    producer.close(Duration::MAX).await.unwrap();
    let mut all = Vec::new();
    for partition in 0..3 {
        let state = fake.state();
        let records = state.partitions[partition].batches.iter();
        for record in records.flat_map(|stored| decode(&stored.batch).records) {
            if let Some(key) = &record.key {
                assert_eq!(partition_of(key, 3) as usize, partition);
            }
            all.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap());
        }
        drop(state);
        assert!(!fake.stored(partition).is_empty());
    }
    all.sort();
    assert_eq!(all, numbers(300));
}

/// The first batch of a partition also registers the producer, without a separate call.
#[tokio::test]
async fn partitions_of_a_node_share_a_stream() {
    let fake = FakeCluster::start(300).await;
    let producer = producer(&fake).await;
    for partition in 0..300 {
        send_to(&producer, partition, &numbered(partition as usize)).await;
    }
    producer.close(Duration::MAX).await.unwrap();
    (0..300).for_each(|partition| assert_eq!(fake.stored(partition), [numbered(partition)]));
    assert_eq!(fake.state().streams, 1);
}

#[tokio::test]
async fn a_disconnect_does_not_affect_other_partitions_of_the_stream() {
    let partitions = 20;
    let records = 50;
    let fake = FakeCluster::start(partitions).await;
    let faults = [
        Fault::DisconnectBefore,
        Fault::DisconnectAfter,
        Fault::Reject(ErrorReason::Overloaded),
        Fault::StoreAndFail(ErrorReason::OutcomeUnknown),
    ];
    // Successful batches between the faults, so that other batches are in flight.
    let spread = |fault| std::iter::repeat_n(Fault::None, 13).chain([fault]);
    fake.state().faults = faults.into_iter().cycle().take(12).flat_map(spread).collect();
    let producer = producer(&fake).await;
    let mut deliveries = Vec::new();
    for n in 0..records {
        for partition in 0..partitions as u32 {
            let value = numbered(partition as usize * records + n);
            deliveries.push((n, send_to(&producer, partition, &value).await));
        }
    }
    for (n, delivery) in deliveries {
        assert_eq!(delivery.await.unwrap().offset, n as u64);
    }
    let all: Vec<_> = (0..partitions).flat_map(|partition| fake.stored(partition)).collect();
    assert_eq!(all, numbers(partitions * records));
    assert_one_sequence_per_record(&fake);
    assert!(fake.state().streams > 4, "the stream must disconnect several times");
}

#[tokio::test]
async fn disconnects_cause_no_loss_and_no_duplicates() {
    let fake = FakeCluster::start(1).await;
    let faults = [
        Fault::None,
        Fault::DisconnectBefore,
        Fault::DisconnectAfter,
        Fault::None,
        Fault::None,
        Fault::StoreAndFail(ErrorReason::OutcomeUnknown),
        Fault::Reject(ErrorReason::Overloaded),
        Fault::DisconnectAfter,
    ];
    fake.state().faults = faults.into_iter().cycle().take(80).collect();
    let producer = producer(&fake).await;
    let results = send_numbers(&producer, 400).await;
    let offsets: Vec<_> = results.into_iter().map(Result::unwrap).collect();
    assert_eq!(offsets, (0..400).collect::<Vec<_>>());
    assert_eq!(fake.stored(0), numbers(400));
    assert_one_sequence_per_record(&fake);
    assert!(fake.state().faults.is_empty(), "all faults must happen");
}

#[tokio::test]
async fn a_producer_follows_the_leader_in_an_error() {
    let fake = FakeCluster::start(1).await;
    fake.state().partitions[0].leader = 2;
    fake.state().reported_leader = Some(1);
    let producer = producer(&fake).await;
    send_numbers(&producer, 20).await.into_iter().for_each(|result| assert!(result.is_ok()));
    let nodes: Vec<_> = fake.state().received.iter().map(|received| received.node).collect();
    assert_eq!(nodes.first(), Some(&1), "{nodes:?}");
    assert_eq!(nodes.last(), Some(&2), "{nodes:?}");
    assert_eq!(fake.stored(0), numbers(20));
    assert_one_sequence_per_record(&fake);
}

#[tokio::test]
async fn a_producer_follows_leadership_changes() {
    let fake = FakeCluster::start(1).await;
    let producer = producer(&fake).await;
    for round in 0..6 {
        for n in 0..50 {
            send(&producer, &numbered(round * 50 + n)).await;
        }
        let mut state = fake.state();
        let partition = &mut state.partitions[0];
        partition.leader = 3 - partition.leader;
    }
    producer.close(Duration::MAX).await.unwrap();
    assert_eq!(fake.stored(0), numbers(300));
    assert_one_sequence_per_record(&fake);
}

#[tokio::test]
async fn a_rejected_batch_fails_alone() {
    let fake = FakeCluster::start(1).await;
    let refuse = Fault::Reject(ErrorReason::RecordTooLarge);
    fake.state().faults = [Fault::None, refuse].into();
    let producer = producer(&fake).await;
    let results = send_numbers(&producer, 100).await;
    let rejected: Vec<_> = (0..100).filter(|n| results[*n].is_err()).collect();
    assert!(!rejected.is_empty() && rejected.len() < 20, "{rejected:?}");
    let is_rejection = |n: &usize| matches!(results[*n], Err(Error::InvalidRequest(_)));
    assert!(rejected.iter().all(is_rejection));
    let kept = (0..100).filter(|n| !rejected.contains(n)).map(numbered);
    assert_eq!(fake.stored(0), kept.collect::<Vec<_>>());
}

#[tokio::test]
async fn an_unknown_producer_continues_with_a_new_id() {
    let fake = FakeCluster::start(1).await;
    fake.state().faults = [Fault::None, Fault::ForgetProducers].into();
    let producer = producer(&fake).await;
    send_numbers(&producer, 100).await.into_iter().for_each(|result| assert!(result.is_ok()));
    assert_eq!(fake.stored(0), numbers(100));
}

#[tokio::test]
async fn an_unacknowledged_batch_of_an_unknown_producer_has_an_unknown_outcome() {
    let fake = FakeCluster::start(1).await;
    fake.state().faults = [Fault::None, Fault::DisconnectAfter, Fault::ForgetProducers].into();
    let producer = producer(&fake).await;
    assert_eq!(send(&producer, "first").await.await.unwrap().offset, 0);
    let result = send(&producer, "second").await.await;
    assert!(matches!(result, Err(Error::OutcomeUnknown(_))), "{result:?}");
    assert_eq!(send(&producer, "third").await.await.unwrap().offset, 2);
    assert_eq!(fake.stored(0), ["first", "second", "third"]);
    assert_one_sequence_per_record(&fake);
}

#[tokio::test]
async fn without_idempotence_nothing_is_sent_twice() {
    let fake = FakeCluster::start(1).await;
    fake.state().faults = [Fault::DisconnectAfter, Fault::Reject(ErrorReason::Overloaded)].into();
    let config = ProducerConfig { is_idempotent: false, ..config() };
    let producer = fake.client().producer(config).await.unwrap();
    let result = send(&producer, "first").await.await;
    assert!(matches!(result, Err(Error::OutcomeUnknown(_))), "{result:?}");
    send(&producer, "second").await.await.unwrap();
    assert_eq!(fake.stored(0), ["first", "second"]);
}

#[tokio::test]
async fn senders_wait_while_the_buffer_is_full() {
    let fake = FakeCluster::start(1).await;
    fake.may_respond.send_replace(false);
    let config = ProducerConfig { buffer_bytes: 8 << 20, batch_bytes: 256 << 10, ..config() };
    let producer = fake.client().producer(config).await.unwrap();
    let value = "x".repeat(64 << 10);
    let mut taken = 0;
    while tokio::time::timeout(Duration::from_millis(300), send(&producer, &value)).await.is_ok() {
        taken += 1;
        assert!(taken < 1000, "the buffer must be limited");
    }
    assert!((120..=128).contains(&taken), "{taken} records of 64 KiB are in a buffer of 8 MiB");
    fake.may_respond.send_replace(true);
    send(&producer, &value).await.await.unwrap();
    assert_eq!(fake.stored(0).len(), taken + 1, "the cancelled send must store nothing");
}

#[tokio::test]
async fn a_record_fails_after_its_delivery_timeout() {
    let fake = FakeCluster::start(1).await;
    fake.state().default_fault = Some(Fault::Reject(ErrorReason::LeaderNotAvailable));
    let config = ProducerConfig { delivery_timeout: Duration::from_secs(1), ..config() };
    let producer = fake.client().producer(config).await.unwrap();
    // The last attempt before the timeout can have an unknown outcome.
    let mut result = send(&producer, "a").await.await;
    for _ in 0..3 {
        if matches!(result, Err(Error::OutcomeUnknown(_))) {
            result = send(&producer, "a").await.await;
        }
    }
    assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    fake.state().default_fault = Some(Fault::DisconnectAfter);
    let result = send(&producer, "b").await.await;
    assert!(matches!(result, Err(Error::OutcomeUnknown(_))), "{result:?}");
    fake.state().default_fault = None;
    send(&producer, "c").await.await.unwrap();
    assert_eq!(fake.stored(0), ["b", "c"]);
}

#[tokio::test]
async fn a_flush_reports_each_failed_record_once() {
    let fake = FakeCluster::start(1).await;
    fake.state().faults = [Fault::Reject(ErrorReason::RecordTooLarge)].into();
    let producer = producer(&fake).await;
    drop(send(&producer, "a").await);
    let flushed = producer.flush(TIMEOUT).await;
    assert!(
        matches!(flushed, Err(Error::Undelivered { failed: 1, pending: 0, .. })),
        "{flushed:?}"
    );
    drop(send(&producer, "b").await);
    producer.flush(TIMEOUT).await.unwrap();
    assert_eq!(fake.stored(0), ["b"]);
}

#[tokio::test]
async fn close_ends_at_its_deadline_and_reports_the_pending_records() {
    let fake = FakeCluster::start(1).await;
    fake.state().default_fault = Some(Fault::Reject(ErrorReason::LeaderNotAvailable));
    let producer = producer(&fake).await;
    drop(send(&producer, "a").await);
    let closed = producer.close(Duration::from_millis(100)).await;
    assert!(matches!(closed, Err(Error::Undelivered { failed: 0, pending: 1, .. })), "{closed:?}");
}

#[tokio::test]
async fn retries_of_all_partitions_share_one_budget() {
    const PARTITIONS: usize = 200;
    let fake = FakeCluster::start(PARTITIONS).await;
    fake.state().default_fault = Some(Fault::Reject(ErrorReason::Overloaded));
    let config = ProducerConfig { delivery_timeout: Duration::from_secs(3), ..config() };
    let producer = fake.client().producer(config).await.unwrap();
    let record = Record { value: Some(b"a"), ..Default::default() };
    for partition in 0..PARTITIONS as u32 {
        producer.send_to(partition, &record).await.unwrap();
    }
    producer.close(Duration::MAX).await.unwrap_err();
    let retries = fake.state().received.len() - PARTITIONS;
    // 100 immediately, 10 per second, and one for every ten successful calls.
    assert!((50..200).contains(&retries), "{retries} retries");
}

#[tokio::test]
async fn compressed_batches_are_stored() {
    let fake = FakeCluster::start(1).await;
    let config = ProducerConfig { codec: Codec::Lz4, batch_bytes: 64 << 10, ..config() };
    let producer = fake.client().producer(config).await.unwrap();
    let value: String = (0..2000).map(numbered).collect();
    send(&producer, &value).await.await.unwrap();
    let state = fake.state();
    let batch = decode(&state.partitions[0].batches[0].batch);
    assert_eq!((batch.codec, batch.record_count), (1, 1));
    assert!(batch.compressed.len() < value.len());
}

#[tokio::test]
async fn a_closed_producer_rejects_records() {
    let fake = FakeCluster::start(1).await;
    let producer = producer(&fake).await;
    let clone = producer.clone();
    producer.close(Duration::MAX).await.unwrap();
    let record = Record { value: Some(b"late"), ..Default::default() };
    assert!(matches!(clone.send(&record).await, Err(Error::Closed)));
    let error = fake.client().producer(ProducerConfig::new("unknown")).await.unwrap_err();
    assert!(matches!(error, Error::NotFound(_)), "{error}");
}

#[tokio::test]
async fn invalid_records_are_rejected_immediately() {
    let fake = FakeCluster::start(1).await;
    let producer = producer(&fake).await;
    let value = vec![0; 17 << 20];
    let record = Record { value: Some(&value), ..Default::default() };
    assert!(matches!(producer.send(&record).await, Err(Error::Record(_))));
    assert!(matches!(producer.send_to(9, &record).await, Err(Error::NotFound(_))));
    assert!(fake.state().received.is_empty());
}

#[test]
fn the_server_remembers_all_batches_in_flight() {
    let remembered = quipu::partition::RECENT_BATCHES_MAX;
    assert_eq!(quipu::client::BATCHES_IN_FLIGHT_MAX, remembered);
    assert!(ProducerConfig::new("t").batches_in_flight <= remembered);
}

/// An address whose connections neither succeed nor fail, because its backlog is full.
struct Unreachable {
    address: SocketAddr,
    _listener: socket2::Socket,
    _queued: Vec<socket2::Socket>,
}

impl Unreachable {
    fn new() -> Self {
        let socket = || socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
        let listener = socket().unwrap();
        listener.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        listener.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |_| {
            let socket = socket().unwrap();
            socket.set_nonblocking(true).unwrap();
            let _ = socket.connect(&address);
            socket
        };
        let queued = (0..4).map(connect).collect();
        let address = address.as_socket().unwrap();
        let timeout = Duration::from_millis(100);
        TcpStream::connect_timeout(&address, timeout).expect_err("the backlog must be full");
        Self { address, _listener: listener, _queued: queued }
    }
}

#[tokio::test]
async fn an_unreachable_leader_is_used_through_another_node() {
    let unreachable = Unreachable::new();
    let fake = FakeCluster::start_advertising(1, Some(unreachable.address)).await;
    let config = ClientConfig::new([fake.addresses[1].to_string()]);
    let config = ClientConfig { connect_timeout: Duration::from_secs(3600), ..config };
    let client = Client::new(config).unwrap();
    let delivery_timeout = Duration::from_secs(5);
    let producer = client.producer(ProducerConfig { delivery_timeout, ..self::config() });
    let results = send_numbers(&producer.await.unwrap(), 10).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(fake.stored(0), numbers(10));
    assert!(fake.state().received.iter().all(|received| received.node == 2));
}
