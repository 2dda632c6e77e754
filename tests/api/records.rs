//! Unary calls that write and read records.

use std::time::{Duration, Instant};

use quipu::batch::Codec;
use quipu::cluster::command::TopicConfig;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    Acks, DeleteRecordsRequest, Durability, ErrorReason, FetchRequest, InitProducerRequest,
    ListOffsetsRequest, ProduceRequest, ProducerSequence,
};
use quipu_testing::stubs::TopicServiceClient;

use crate::support::{Client, Cluster, batch_of, earliest, latest, reason, request, start_at};

fn fetch_at(topic: &str, offset: u64) -> FetchRequest {
    FetchRequest {
        topic: topic.to_owned(),
        offset,
        stored_batches: true,
        ..FetchRequest::default()
    }
}

fn list(topic: &str, position: Spec) -> ListOffsetsRequest {
    let spec = start_at(position);
    ListOffsetsRequest { topic: topic.to_owned(), spec, ..ListOffsetsRequest::default() }
}

async fn offset_of(client: &mut Client, topic: &str, position: Spec) -> u64 {
    let request = ListOffsetsRequest { partitions: vec![0], ..list(topic, position) };
    client.list_offsets(request).await.unwrap().into_inner().offsets[0].offset
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetched_batches_equal_the_produced_ones() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let mut sent = Vec::new();
    for (n, codec) in [Codec::None, Codec::Lz4, Codec::None].into_iter().enumerate() {
        let batch = batch_of([n as u64; 5], 1000, codec);
        let produce = ProduceRequest { batch: batch.clone(), ..request("t", 0, 0) };
        let produced = client.produce(produce).await.unwrap().into_inner();
        assert_eq!((produced.base_offset, produced.record_count), (n as u64 * 5, 5));
        assert_eq!(produced.durability(), Durability::Fsync);
        sent.push(batch);
    }
    let fetched = client.fetch(fetch_at("t", 0)).await.unwrap().into_inner();
    assert_eq!(fetched.batches.iter().map(|b| b.batch.clone()).collect::<Vec<_>>(), sent);
    assert_eq!(
        (fetched.next_offset, fetched.high_watermark, fetched.log_start_offset),
        (15, 15, 0)
    );
    let within = client.fetch(fetch_at("t", 7)).await.unwrap().into_inner();
    assert_eq!(within.batches[0].base_offset, 5, "the first batch must contain the offset");
    let one = FetchRequest { max_bytes: 1, ..fetch_at("t", 0) };
    assert_eq!(client.fetch(one).await.unwrap().into_inner().batches.len(), 1);
    for (end, next_offset) in [(0, 10), (8, 10), (10, 10), (11, 15), (15, 15), (99, 15)] {
        let part = FetchRequest { end_offset: Some(end), ..fetch_at("t", 7) };
        let fetched = client.fetch(part).await.unwrap().into_inner();
        let first = fetched.batches[0].base_offset;
        assert_eq!((first, fetched.next_offset), (5, next_offset), "up to {end}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_a_fetch_returns_exactly_the_requested_records_of_any_batch() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    for (first, codec) in [(0, Codec::Lz4), (10, Codec::None), (20, Codec::Zstd)] {
        let batch = batch_of(first..first + 10, 100, codec);
        client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    }
    let cases = [(0, None, 0, 30), (7, Some(23), 0, 23), (12, Some(12), 0, 12), (25, None, 1, 26)];
    for (offset, end_offset, max_bytes, next_offset) in cases {
        let fetch =
            FetchRequest { topic: "t".into(), offset, end_offset, max_bytes, ..Default::default() };
        let fetched = client.fetch(fetch).await.unwrap().into_inner();
        let offsets = Vec::from_iter(fetched.records.iter().map(|record| record.offset));
        assert_eq!(
            (offsets, fetched.next_offset),
            (Vec::from_iter(offset..next_offset), next_offset)
        );
        for record in fetched.records {
            assert_eq!(record.value.unwrap()[..8], record.offset.to_le_bytes());
            assert!(record.append_time_ms > 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_waits_for_records_up_to_its_time_limit() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let wait = |max_wait_ms| FetchRequest { max_wait_ms, ..fetch_at("t", 0) };
    let started = Instant::now();
    let nothing = client.fetch(wait(200)).await.unwrap().into_inner();
    assert!(nothing.batches.is_empty() && nothing.next_offset == 0);
    // The time limit of the call is 10 s.
    assert!((200..8_000).contains(&started.elapsed().as_millis()));
    let mut waiting = client.clone();
    let waiting = tokio::spawn(async move { waiting.fetch(wait(30_000)).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    let started = Instant::now();
    client.produce(request("t", 0, 7)).await.unwrap();
    let fetched = waiting.await.unwrap().unwrap().into_inner();
    assert_eq!(fetched.batches.len(), 1);
    assert!(started.elapsed() < Duration::from_secs(15), "the first record must end the wait");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_node_serves_calls_without_a_wait_until_it_closes() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let mut waiting = client.clone();
    let wait = FetchRequest { max_wait_ms: 30_000, ..fetch_at("t", 0) };
    let later = wait.clone();
    let waiting = tokio::spawn(async move { waiting.fetch(wait).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.nodes[0].context.drain();
    let ended = tokio::time::timeout(Duration::from_secs(5), waiting).await.unwrap().unwrap();
    assert!(ended.unwrap().into_inner().batches.is_empty());
    let started = Instant::now();
    assert!(client.fetch(later).await.unwrap().into_inner().batches.is_empty());
    assert!(started.elapsed() < Duration::from_secs(5), "the node waits for records");
    client.produce(request("t", 0, 1)).await.unwrap();
    cluster.nodes[0].context.close();
    assert_eq!(reason(client.produce(request("t", 0, 1)).await), ErrorReason::NodeDraining);
    assert_eq!(reason(client.fetch(fetch_at("t", 0)).await), ErrorReason::NodeDraining);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_are_found_by_boundary_and_time() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 2).await;
    let mut client = cluster.nodes[0].client().await;
    for n in 0..3 {
        client.produce(request("t", 0, n)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let fetched = client.fetch(fetch_at("t", 0)).await.unwrap().into_inner();
    let times: Vec<i64> = fetched.batches.iter().map(|batch| batch.append_time_ms).collect();
    assert_eq!(offset_of(&mut client, "t", earliest()).await, 0);
    assert_eq!(offset_of(&mut client, "t", latest()).await, 3);
    assert_eq!(offset_of(&mut client, "t", Spec::Offset(2)).await, 2);
    assert_eq!(offset_of(&mut client, "t", Spec::TimeMs(times[1])).await, 1);
    assert_eq!(offset_of(&mut client, "t", Spec::TimeMs(times[1] + 1)).await, 2);
    let now_ms = times[2] + 1;
    assert_eq!(offset_of(&mut client, "t", Spec::TimeMs(now_ms)).await, 3);
    assert_eq!(offset_of(&mut client, "t", Spec::TimeMs(i64::MIN)).await, 0);
    let all = list("t", latest());
    let all = client.list_offsets(all).await.unwrap().into_inner();
    let ends: Vec<_> = all.offsets.iter().map(|at| (at.partition, at.offset)).collect();
    assert_eq!(ends, [(0, 3), (1, 0)]);
    let beyond = client.list_offsets(list("t", Spec::Offset(4))).await;
    assert_eq!(reason(beyond), ErrorReason::OffsetOutOfRange);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_time_in_the_future_is_rejected_unless_allowed() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    client.produce(request("t", 0, 1)).await.unwrap();
    let mut future = list("t", Spec::TimeMs(i64::MAX));
    assert_eq!(reason(client.list_offsets(future.clone()).await), ErrorReason::InvalidField);
    future.spec.as_mut().unwrap().allow_future_time = true;
    assert_eq!(client.list_offsets(future).await.unwrap().into_inner().offsets[0].offset, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_look_up_by_time_skips_deleted_records() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let batch = batch_of(0..10, 8, Codec::None);
    client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    let mut topics = TopicServiceClient::new(cluster.nodes[0].channel().await);
    let delete = DeleteRecordsRequest { name: "t".into(), before_offset: 6, ..Default::default() };
    topics.delete_records(delete).await.unwrap();
    assert_eq!(offset_of(&mut client, "t", Spec::TimeMs(0)).await, 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_are_stored_once_and_old_epochs_are_fenced() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let init = InitProducerRequest { topic: "t".into(), ..InitProducerRequest::default() };
    let producer = client.init_producer(init.clone()).await.unwrap().into_inner();
    assert_eq!((producer.producer_epoch, producer.next_sequence), (0, 0));
    let producer_id = producer.producer_id;
    let stamped = |number, producer_epoch, base_sequence| ProduceRequest {
        producer: Some(ProducerSequence { producer_id, producer_epoch, base_sequence }),
        ..request("t", 0, number)
    };
    for _ in 0..3 {
        let produced = client.produce(stamped(1, 0, 0)).await.unwrap().into_inner();
        assert_eq!(produced.base_offset, 0, "a duplicate must return the first offset");
    }
    assert_eq!(reason(client.produce(stamped(2, 0, 0)).await), ErrorReason::SequenceReused);
    assert_eq!(reason(client.produce(stamped(2, 0, 5)).await), ErrorReason::OutOfOrderSequence);
    let again = InitProducerRequest { producer_id, ..init.clone() };
    let again = client.init_producer(again).await.unwrap().into_inner();
    assert_eq!((again.producer_id, again.producer_epoch), (producer_id, 1));
    assert_eq!(reason(client.produce(stamped(2, 0, 1)).await), ErrorReason::ProducerFenced);
    client.produce(stamped(2, 1, 0)).await.unwrap();
    let unknown = InitProducerRequest { producer_id: producer_id + 99_999, ..init.clone() };
    let fenced = client.init_producer(unknown).await.unwrap().into_inner();
    assert_eq!(fenced.producer_epoch, 1, "a batch with epoch 0 may still arrive");
    let foreign = InitProducerRequest { producer_id: 7, ..init.clone() };
    let replaced = client.init_producer(foreign).await.unwrap().into_inner();
    assert!(replaced.producer_id > producer_id, "the id of another cluster was used");
    assert_eq!(replaced.producer_epoch, 0);
    let other = client.init_producer(init).await.unwrap().into_inner();
    assert_ne!(other.producer_id, producer_id, "ids must not be reused");
    assert_eq!(cluster.high_watermark("t", 0).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_has_one_id_for_all_partitions() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 3).await;
    let mut client = cluster.nodes[0].client().await;
    let init = InitProducerRequest::default();
    let producer_id = client.init_producer(init).await.unwrap().into_inner().producer_id;
    for partition in 0..3 {
        let stamped = |base_sequence| ProduceRequest {
            producer: Some(ProducerSequence { producer_id, producer_epoch: 0, base_sequence }),
            ..request("t", partition, 1)
        };
        assert_eq!(reason(client.produce(stamped(1)).await), ErrorReason::UnknownProducerId);
        for _ in 0..2 {
            let produced = client.produce(stamped(0)).await.unwrap().into_inner();
            assert_eq!(produced.base_offset, 0, "the first batch must register the producer");
        }
        assert_eq!(client.produce(stamped(1)).await.unwrap().into_inner().base_offset, 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_are_stored_with_any_acks() {
    let cluster = Cluster::single_node().await;
    let config = TopicConfig { is_memory: true, ..TopicConfig::default() };
    cluster.create("t", config, &[&[1]]).await;
    let mut client = cluster.nodes[0].client().await;
    for (n, acks) in [Acks::Quorum, Acks::Unspecified, Acks::None].into_iter().enumerate() {
        let produce = ProduceRequest { acks: acks.into(), ..request("t", 0, 0) };
        let produced = client.produce(produce).await.unwrap().into_inner();
        assert_eq!(produced.base_offset, n as u64);
        assert_eq!(produced.durability(), Durability::Memory);
    }
    assert_eq!(cluster.high_watermark("t", 0).await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_can_be_read_immediately() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    for n in 0..1_000 {
        let stored = client.produce(request("t", 0, n)).await.unwrap().into_inner().base_offset;
        let fetched = client.fetch(fetch_at("t", stored)).await.unwrap().into_inner();
        assert_eq!(fetched.next_offset, stored + 1, "record {n}");
    }
}
