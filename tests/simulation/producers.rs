//! The ids of producers and messages, and the errors that producers get.

use std::time::Duration;

use futures_util::future::try_join_all;
use prost::Message as _;
use quipu::batch::{BatchBuilder, Codec, Limits, Record, payload_crc};
use quipu::client::{ConsumerConfig, Error, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord};
use quipu::partition::{Acks, Command, InitProducer};
use quipu::proto::error::{detail_of, reason_of};
use quipu::proto::internal::TransactionRef;
use quipu::proto::v1::{
    ErrorReason, FetchRequest, InitProducerRequest, InitProducerResponse, LogRecord,
    ProduceRequest, ProduceResponse, ProducerSequence, RecordBatch, WriteRequest,
};
use quipu::storage::{Entry, Kind, TRANSACTIONAL};
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::transactions::records;
use quipu_testing::{leader, tls};
use tokio::time::sleep;
use tonic::{Code, Request};

use crate::cluster::Cluster;

const TOPIC: &str = "orders";

/// Each rejected batch needs a new epoch. Without another id, the producer could never write again.
#[apply(simulated)]
async fn a_producer_gets_another_id_after_its_last_epoch() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let init = async |producer_id| -> InitProducerResponse {
        let topic = TOPIC.to_owned();
        let request = InitProducerRequest { topic, producer_id, ..InitProducerRequest::default() };
        client.call(request).await.unwrap()
    };
    let first = init(0).await.producer_id;
    let node = cluster.nodes[0].engine();
    let log = node.state().topic_named(TOPIC).unwrap().log_id(0);
    let partition = node.replica(log).unwrap();
    let fence = Command::InitProducer(InitProducer { producer_id: first, fence_previous: true });
    for _ in 0..129 {
        try_join_all((0..508).map(|_| partition.command(fence.clone()))).await.unwrap();
    }
    let (last, new) = (init(first).await, init(first).await);
    assert_eq!((last.producer_id, last.producer_epoch), (first, 65_533));
    assert_eq!((new.producer_id, new.producer_epoch), (first, 65_534));
    for _ in 0..2 {
        let other = init(first).await;
        assert!(other.producer_id != first && other.producer_epoch == 0, "{other:?}");
    }
}

#[apply(simulated)]
async fn a_partition_with_too_many_open_transactions_names_its_limit() {
    let cluster = Cluster::start(1).await;
    cluster.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let node = cluster.nodes[0].engine();
    let log = node.state().topic_named(TOPIC).unwrap().log_id(0);
    let partition = node.replica(log).unwrap();
    let coordinator_id = Some(log.into());
    let of =
        |producer_id| TransactionRef { producer_id, producer_epoch: 0, number: 1, coordinator_id };
    for first in (1..=4_096).step_by(256) {
        let begin = |id| partition.command(Command::BeginTransaction(of(id)));
        try_join_all((first..first + 256).map(begin)).await.unwrap();
    }
    let payload = records(TOPIC, None, &["one more".to_owned()]).batch;
    let crc = payload_crc(&payload);
    let mut batch = Entry::new(Kind::Records, 0, 0, payload, crc).with_records(0, 1);
    batch.header.flags = TRANSACTIONAL;
    batch.header.producer_id = 4_097;
    let appending = partition.begin_and_submit(of(4_097), batch, Acks::Quorum).await.unwrap();
    let refused = appending.outcome().await.unwrap_err();
    assert!(refused.is_retriable() && refused.to_string().contains("4096"), "{refused}");
}

/// Compaction would keep records without a key forever.
#[apply(simulated)]
async fn records_of_a_compacted_topic_need_a_key() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let topic = NewTopic::new(TOPIC).partitions(2).config("cleanup.policy", "compact");
    client.create_topic(topic).await.unwrap();
    let produce = async |partition, keys: &[Option<&str>]| {
        let mut builder = BatchBuilder::new(Limits::default());
        for key in keys {
            let key = key.map(str::as_bytes);
            builder.append(&Record { key, ..Record::default() }).unwrap();
        }
        let batch = builder.build(Codec::None).unwrap();
        let topic = TOPIC.to_owned();
        let request = ProduceRequest { topic, partition, batch, ..ProduceRequest::default() };
        client.call(request).await
    };
    for partition in [Some(0), None] {
        let refused = produce(partition, &[Some("a"), Some("b"), None]).await.unwrap_err();
        assert_eq!(refused.reason(), ErrorReason::KeyRequired, "{refused}");
    }
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await.unwrap();
    assert!(ends.iter().all(|end| end.offset == 0), "{ends:?}");
    produce(None, &[Some("a"), Some("b"), Some("")]).await.unwrap();
}

/// Without an id, a client that repeats a request after a lost response would store a second
/// record.
#[apply(simulated)]
async fn a_record_with_a_message_id_is_stored_once_by_any_client() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(5)).await.unwrap();
    let request = |id: &str, values: &[&str]| {
        let record = |value: &&str| LogRecord {
            value: Some(value.to_string().into()),
            ..Default::default()
        };
        let records = values.iter().map(record).collect();
        let batch = RecordBatch { records, ..RecordBatch::default() };
        ProduceRequest {
            topic: TOPIC.to_owned(),
            batch: batch.encode_to_vec().into(),
            message_id: id.to_owned(),
            ..ProduceRequest::default()
        }
    };
    let store = async |id: &str, value: &str| -> ProduceResponse {
        // Another client has another connection.
        let client = cluster.client();
        client.call(request(id, &[value])).await.unwrap()
    };
    for n in 0..10 {
        let id = format!("order-{n}");
        let first = store(&id, "3 cups").await.positions;
        assert_eq!(store(&id, "3 cups").await.positions, first);
        let reused = cluster.client().call(request(&id, &["4 cups"])).await.unwrap_err();
        assert_eq!(reused.reason().name(), "ID_REUSED", "{reused}");
    }
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await.unwrap();
    assert_eq!(ends.iter().map(|end| end.offset).sum::<u64>(), 10);
    let several = client.call(request("order-11", &["a", "b"])).await;
    assert!(matches!(several, Err(Error::InvalidRequest(_))), "{several:?}");
    let sequence = ProducerSequence { producer_id: u64::MAX, ..ProducerSequence::default() };
    let reserved = ProduceRequest { producer: Some(sequence), ..request("", &["a"]) };
    let reserved = client.call(ProduceRequest { partition: Some(0), ..reserved }).await;
    assert!(matches!(reserved, Err(Error::InvalidRequest(_))), "{reserved:?}");
}

fn message(id: &str, key: Option<&str>, value: &str) -> ProduceRequest {
    let key = key.map(|key| key.to_owned().into());
    let record = LogRecord { key, value: Some(value.to_owned().into()), ..Default::default() };
    let batch = RecordBatch { records: vec![record], ..RecordBatch::default() };
    ProduceRequest {
        topic: TOPIC.to_owned(),
        batch: batch.encode_to_vec().into(),
        message_id: id.to_owned(),
        ..ProduceRequest::default()
    }
}

#[apply(simulated)]
async fn a_reused_message_id_is_refused_after_its_record_is_deleted() {
    let mut cluster = Cluster::start_with(3, |config| {
        config.storage.segment_bytes = 16 << 10;
        config.retention_interval = Duration::from_secs(2);
    })
    .await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    // The first record must leave the disks together with its segment.
    for n in 1..400 {
        client.call(message(&format!("order-{n}"), None, "3 cups")).await.unwrap();
    }
    client.delete_all_records(TOPIC).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let leader = leader(&client, TOPIC, 0).await;
    cluster.node(leader).kill();
    sleep(Duration::from_secs(5)).await;
    assert!(client.call(message("order-1", None, "3 cups")).await.unwrap().is_duplicate);
    let reused = client.call(message("order-1", None, "4 cups")).await.unwrap_err();
    assert_eq!(reused.reason(), ErrorReason::IdReused, "{reused}");
}

#[apply(simulated)]
async fn a_message_is_stored_once_although_partitions_are_added() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(2)).await.unwrap();
    let order = |n: u64, value| {
        let key = format!("customer-{n}");
        message(&format!("order-{n}"), n.is_multiple_of(2).then_some(&key), value)
    };
    let mut first = Vec::new();
    for count in [3, 7] {
        for _ in 0..10 {
            let stored = client.call(order(first.len() as u64, "3 cups")).await.unwrap();
            assert!(!stored.is_duplicate);
            first.push(stored.positions);
        }
        client.add_partitions(TOPIC, count).await.unwrap();
    }
    for (n, first) in (0..).zip(first) {
        assert_eq!(client.call(order(n, "3 cups")).await.unwrap().positions, first);
        let reused = client.call(order(n, "4 cups")).await.unwrap_err();
        assert_eq!(reused.reason(), ErrorReason::IdReused, "{reused}");
    }
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await.unwrap();
    assert_eq!(ends.iter().map(|end| end.offset).sum::<u64>(), 20);
}

#[apply(simulated)]
async fn a_full_disk_rejects_batches_until_it_has_space() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    // Unlike the Rust client, this client repeats no call.
    let mut once = LogServiceClient::new(tls::channel(cluster.nodes[0].address()));
    let mut produce = async || {
        let mut request = Request::new(records(TOPIC, Some(0), &["x".repeat(500_000)]));
        request.set_timeout(Duration::from_secs(2));
        once.produce(request).await.map(|response| response.into_inner().base_offset)
    };
    let mut stored = produce().await.unwrap() + 1;
    cluster.nodes[0].disk.fill();
    let first_error = loop {
        match produce().await {
            Ok(_) => stored += 1,
            Err(status) => break status,
        }
        assert!(stored < 100, "the full disk has accepted all batches");
    };
    // The first batch may wait for space. Later batches are rejected.
    if reason_of(&first_error) != Some(ErrorReason::DiskFull) {
        stored += 1;
    }
    for _ in 0..3 {
        let status = produce().await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        assert_eq!(reason_of(&status), Some(ErrorReason::DiskFull));
    }
    let fetch = FetchRequest { topic: TOPIC.into(), stored_batches: true, ..Default::default() };
    assert_eq!(client.call(fetch).await.unwrap().batches[0].base_offset, 0);
    cluster.nodes[0].disk.repair();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(produce().await.unwrap(), stored);
}

/// Otherwise, two producers would keep sending one key to different partitions.
#[apply(simulated)]
async fn an_idle_producer_learns_of_added_partitions() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let old = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    client.add_partitions(TOPIC, 5).await.unwrap();
    sleep(Duration::from_secs(15)).await;
    let new = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    for number in 0..20 {
        let key = number.to_string();
        let record = Record { key: Some(key.as_bytes()), ..Record::default() };
        let expected = new.send(&record).await.unwrap().await.unwrap();
        let mut delivery = old.send(&record).await.unwrap();
        old.flush(Duration::MAX).await.unwrap();
        assert_eq!(delivery.try_outcome().unwrap().unwrap().partition, expected.partition);
    }
    old.clone().close(Duration::MAX).await.unwrap();
    assert!(matches!(old.send_to(4, &Record::default()).await, Err(Error::Closed)));
}

#[apply(simulated)]
async fn the_number_of_a_writer_stands_for_one_content() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(2)).await.unwrap();
    let write = async |values: [&str; 2]| {
        let records = values.map(|value| records(TOPIC, None, &[value.to_owned()])).to_vec();
        let writer = "relay".to_owned();
        client.call(WriteRequest { records, writer, number: 1, ..Default::default() }).await
    };
    assert!(!write(["created", "paid"]).await.unwrap().is_repeated);
    assert!(write(["paid", "created"]).await.unwrap().is_repeated);
    let reused = write(["created", "sent"]).await.unwrap_err();
    assert_eq!(reused.reason().name(), "ID_REUSED", "{reused}");
}

#[apply(simulated)]
async fn a_partly_stored_batch_has_its_own_reason_and_a_small_error() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().create_topic(NewTopic::new(TOPIC).partitions(3).replicas(1)).await.unwrap();
    cluster.node(3).kill();
    let values: Vec<_> = (0..3_000).map(|n| n.to_string()).collect();
    let mut node = LogServiceClient::new(tls::channel(cluster.node(1).address()));
    let status = node.produce(records(TOPIC, None, &values)).await.unwrap_err();
    assert_eq!(detail_of(&status).reason().name(), "PARTLY_STORED", "{status}");
    assert!(status.details().len() < 4 << 10, "{} bytes", status.details().len());
}

/// Starts three nodes with one partition. Returns its leader, and another node.
async fn start_with_follower() -> (Cluster, u64, u64) {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let leader = leader(&client, TOPIC, 0).await;
    (cluster, leader, leader % 3 + 1)
}

#[apply(simulated)]
async fn a_failure_between_nodes_has_a_reason() {
    let (mut cluster, leader, other) = start_with_follower().await;
    let mut node = LogServiceClient::new(tls::channel(cluster.node(other).address()));
    let value = || records(TOPIC, Some(0), &["cup".to_owned()]);
    node.produce(value()).await.unwrap();
    cluster.node(leader).suspend();
    let kill = async {
        sleep(Duration::from_millis(100)).await;
        cluster.node(leader).kill();
    };
    let topic = TOPIC.to_owned();
    let fetch = FetchRequest { topic, leader_only: true, ..FetchRequest::default() };
    let mut reader = node.clone();
    let (produced, fetched, ()) = tokio::join!(node.produce(value()), reader.fetch(fetch), kill);
    for status in [produced.err(), fetched.err()].into_iter().flatten() {
        assert!(reason_of(&status).is_some(), "{status:?}");
    }
}

#[apply(simulated)]
async fn a_node_that_was_frozen_forwards_no_waiting_write() {
    let (mut cluster, leader, frozen) = start_with_follower().await;
    let price = |price: &str| records(TOPIC, Some(0), &[price.to_owned()]);
    let mut node = LogServiceClient::new(tls::channel(cluster.node(frozen).address()));
    node.produce(price("2")).await.unwrap();
    cluster.node(frozen).suspend();
    let late = tokio::spawn(async move { node.produce(price("3")).await });
    sleep(Duration::from_secs(3)).await;
    let mut other = LogServiceClient::new(tls::channel(cluster.node(leader).address()));
    assert_eq!(other.produce(price("4")).await.unwrap().into_inner().base_offset, 1);
    cluster.node(frozen).resume();
    assert_eq!(reason_of(&late.await.unwrap().unwrap_err()), Some(ErrorReason::Overloaded));
    let stored = cluster.node(frozen).client().call(price("5")).await.unwrap();
    assert_eq!(stored.base_offset, 2);
}

#[apply(simulated)]
async fn a_topic_with_more_than_a_thousand_partitions_is_written_and_read() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new(TOPIC).partitions(1_100)).await.unwrap();
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    for key in (0..10_000_u32).map(u32::to_le_bytes) {
        drop(
            producer.send(&ProducerRecord { key: Some(&key), ..Default::default() }).await.unwrap(),
        );
    }
    producer.close(Duration::from_secs(60)).await.unwrap();
    let mut replay = client.replay(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    while replay.next().await.unwrap().is_some() {}
    assert_eq!(replay.position().offsets.values().sum::<u64>(), 10_000);
}
