//! The main job of Quipu, on clusters of three real server processes.
//!
//! These tests are short, and need nothing but this build. `tests/system` has the details of
//! each feature, and many more faults.

use std::collections::BTreeSet;
use std::ops::Range;

use quipu::batch::{BatchBuilder, Codec, Limits, Record, Scratch, verify};
use quipu::client::{
    Client, GroupConsumer, GroupConsumerConfig, GroupEvent, JobOutcome, OffsetSpec, ProducerConfig,
    WorkerConfig,
};
use quipu::proto::v1::{
    CreateGroupRequest, CreateLinkRequest, FetchRequest, GroupMode, ProduceRequest,
};
use quipu_testing::load::TOPIC;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::{channel, origin_access};
use quipu_testing::{Cluster, Load, Node, TIMEOUT, leader, wait_for};
use tokio::time::timeout;

const GROUP: &str = "billing";

/// Stores each number in each partition.
async fn produce(client: &Client, numbers: Range<u64>) {
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    for number in numbers {
        let value = number.to_string();
        let record = Record { value: Some(value.as_bytes()), ..Record::default() };
        for partition in 0..producer.partitions() {
            producer.send_to(partition, &record).await.unwrap().await.unwrap();
        }
    }
}

async fn create_group(client: &Client, mode: GroupMode) {
    let group = CreateGroupRequest {
        name: GROUP.to_owned(),
        mode: mode.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
}

/// Stores one record through a node, with the client that tonic generates. Returns its offset.
async fn produce_through(node: &Node, value: &str) -> u64 {
    let mut batch = BatchBuilder::new(Limits::default());
    batch.append(&Record { value: Some(value.as_bytes()), ..Record::default() }).unwrap();
    let request = ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(0),
        batch: batch.build(Codec::None).unwrap(),
        // The partition stores the record once, even if an election makes the client repeat it.
        message_id: value.to_owned(),
        ..ProduceRequest::default()
    };
    let mut log = LogServiceClient::new(channel(node.addresses.clients));
    let stored = wait_for("an acknowledgement", async || log.produce(request.clone()).await).await;
    stored.into_inner().base_offset
}

/// Reads the records at some offsets through a node, with the client that tonic generates.
async fn fetch_through(node: &Node, offsets: Range<u64>) -> Vec<String> {
    let mut log = LogServiceClient::new(channel(node.addresses.clients));
    let request = FetchRequest {
        topic: TOPIC.to_owned(),
        offset: offsets.start,
        stored_batches: true,
        ..FetchRequest::default()
    };
    let fetched = wait_for("all records", async || {
        let fetched = log.fetch(request.clone()).await.ok()?.into_inner();
        (fetched.next_offset == offsets.end).then_some(fetched)
    });
    let mut values = Vec::new();
    for stored in fetched.await.batches {
        let mut scratch = Scratch::default();
        let batch = verify(&stored.batch, Some(stored.crc), &Limits::default(), &mut scratch);
        for record in batch.unwrap().records() {
            values.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap());
        }
    }
    values
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_stored_through_any_node_and_replayed_after_a_crash_of_all() {
    let values = ["cup", "plate", "pot"];
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(1, 3).await;
    for ((offset, value), node) in (0..).zip(values).zip(cluster.iter()) {
        assert_eq!(produce_through(node, value).await, offset);
    }
    for node in cluster.iter() {
        assert_eq!(fetch_through(node, 0..3).await, values);
    }

    cluster.iter_mut().for_each(Node::kill);
    cluster.start_all().await;
    for node in cluster.iter() {
        assert_eq!(fetch_through(node, 1..3).await, values[1..]);
    }
}

/// Returns the partition and the offset of a member's next record.
async fn next_position(member: &mut GroupConsumer) -> (u32, u64) {
    loop {
        let event = timeout(TIMEOUT, member.next()).await.expect("a record arrives");
        if let GroupEvent::Record(record) = event.unwrap() {
            return (record.partition, record.offset);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_continues_at_its_committed_offsets() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    cluster.create_topic(2, 3).await;
    cluster.settle().await;
    create_group(&client, GroupMode::Ordered).await;
    for offsets in [0..10, 10..20] {
        produce(&client, offsets.clone()).await;
        let expected: BTreeSet<_> = offsets.flat_map(|offset| [(0, offset), (1, offset)]).collect();
        let mut member = client.group_consumer(GroupConsumerConfig::new(GROUP));
        let mut read = BTreeSet::new();
        while read.len() < expected.len() {
            read.insert(next_position(&mut member).await);
        }
        assert_eq!(read, expected);
        member.mark_processed();
        member.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_record_is_lost_when_a_leader_is_killed() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    cluster.create_topic(3, 3).await;
    cluster.settle().await;
    let mut load = Load::start(&client).await;
    for partition in [0, 1] {
        load.progress(100).await;
        let victim = leader(&client, TOPIC, partition).await;
        cluster.node(victim).kill();
        load.progress(100).await;
        cluster.node(victim).start();
        cluster.wait_until_healthy().await;
    }
    load.stop().await.expect_all(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_delivers_a_record_again_after_its_worker_has_failed() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    cluster.create_topic(1, 3).await;
    create_group(&client, GroupMode::Queue).await;
    produce(&client, 0..1).await;
    let worker = client.worker(WorkerConfig::new(GROUP));
    for (attempt, result) in [(1, Err("no answer from the bank".to_owned())), (2, Ok(()))] {
        let job = timeout(TIMEOUT, worker.next()).await.expect("the record arrives").unwrap();
        assert_eq!((job.record.offset, job.attempt), (0, attempt));
        let outcome = worker.process(&job, async { result }).await.await.unwrap();
        assert_eq!(matches!(outcome, JobOutcome::Done), attempt == 2, "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_copies_a_topic_with_its_offsets() {
    let origin = Cluster::start(3).await;
    let copy = Cluster::start(3).await;
    origin.create_topic(2, 3).await;
    let mut load = Load::start(&origin.client()).await;
    load.progress(50).await;
    let link = CreateLinkRequest {
        name: "hq".to_owned(),
        servers: origin.servers(),
        topics: vec![TOPIC.to_owned()],
        access: origin_access(),
        ..CreateLinkRequest::default()
    };
    let client = copy.client();
    client.create_link(link).await.unwrap();
    load.progress(50).await;
    let sent = load.stop().await;
    wait_for("the copy of all records", async || {
        let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await.ok()?;
        let is_complete =
            ends.iter().map(|end| end.offset as usize).eq(sent.0.iter().map(Vec::len));
        is_complete.then_some(())
    })
    .await;
    sent.expect_all(&client).await;
}
