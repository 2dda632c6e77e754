//! Records that a group still needs, and all that could delete them.

use quipu::batch;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{CommitOffsetsRequest, OffsetCommit};
use quipu_testing::noise;
use quipu_testing::queues::create_group_of;
use quipu_testing::wait_for;

use crate::links::progress::{commit, log_start, start};
use crate::operations::retention::wait_for_retention;

const RETENTION_BYTES: u64 = 1 << 20;

/// Produces records of `bytes` bytes, each in its own batch.
async fn produce(client: &Client, topic: &str, partitions: std::ops::Range<u32>, bytes: usize) {
    let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
    let value = noise(bytes).into_bytes();
    let mut sent = Vec::new();
    for partition in partitions {
        let record = batch::Record { value: Some(&value), ..Default::default() };
        sent.push(producer.send_to(partition, &record).await.unwrap());
    }
    for stored in sent {
        stored.await.unwrap();
    }
}

/// One round of retention takes long for so many partitions.
#[apply(simulated)]
async fn a_group_that_is_created_during_a_deletion_gets_all_records() {
    const PARTITIONS: u32 = 400;
    let (_cluster, client) = start().await;
    let jobs = NewTopic::new("jobs").partitions(PARTITIONS).config("retention", "consumed");
    client.create_topic(jobs).await.unwrap();
    produce(&client, "jobs", 0..PARTITIONS, 1).await;
    create_group_of(&client, "first", &["jobs"]).await;
    let read = (0..PARTITIONS).map(|partition| OffsetCommit {
        topic: "jobs".to_owned(),
        partition,
        next_offset: 1,
        ..OffsetCommit::default()
    });
    let request = CommitOffsetsRequest {
        group: "first".to_owned(),
        offsets: read.collect(),
        ..CommitOffsetsRequest::default()
    };
    client.commit_offsets(request).await.unwrap();
    wait_for("the first deletion", async || {
        let starts = client.list_offsets("jobs", (0..PARTITIONS).collect(), OffsetSpec::Earliest);
        starts.await.unwrap().iter().any(|start| start.offset > 0).then_some(())
    })
    .await;
    create_group_of(&client, "late", &["jobs"]).await;
    wait_for_retention(&client, 1).await;
    let offsets = client.fetch_offsets("late", vec![]).await.unwrap();
    let skipped: u64 = offsets.iter().map(|offset| offset.missed_records).sum();
    assert_eq!((offsets.len(), skipped), (PARTITIONS as usize, 0));
}

/// Commits the same offset again and again, until these commands are four times as long as the size
/// limit.
async fn fill_with_commits(client: &Client, next_offset: u64) {
    let offset = OffsetCommit {
        topic: "jobs".to_owned(),
        next_offset,
        metadata: "m".repeat(4_000),
        ..OffsetCommit::default()
    };
    let request = CommitOffsetsRequest {
        group: "first".to_owned(),
        offsets: vec![offset; 105],
        ..CommitOffsetsRequest::default()
    };
    for _ in 0..10 {
        client.commit_offsets(request.clone()).await.unwrap();
    }
}

#[apply(simulated)]
async fn commands_use_up_no_size_limit_and_are_deleted_with_the_records_before_them() {
    let (cluster, client) = start().await;
    let jobs = NewTopic::new("jobs").config("retention.bytes", RETENTION_BYTES.to_string());
    let topic = client.create_topic(jobs).await.unwrap();
    produce(&client, "jobs", 0..1, 1_000).await;
    for group in ["first", "second"] {
        create_group_of(&client, group, &["jobs"]).await;
    }
    fill_with_commits(&client, 1).await;
    wait_for_retention(&client, 1).await;
    assert_eq!(log_start(&client, "jobs").await, 0, "the second group needs the record");

    commit(&client, "second", "jobs", 1).await;
    let log_bytes = || cluster.nodes[0].log_bytes(&topic.partitions[0].log_id);
    wait_for("the deletion of commands", async || log_bytes() <= 3 * RETENTION_BYTES).await;
}
