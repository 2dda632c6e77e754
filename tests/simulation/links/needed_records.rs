//! Records that a group still needs, and all that could delete them.

use std::time::Duration;

use quipu::batch;
use quipu::client::{Client, ErrorReason, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{
    CommitOffsetsRequest, CreateLinkRequest, MirrorState, OffsetCommit, PromoteLinkRequest,
};
use quipu_testing::queues::create_group_of;
use quipu_testing::tls::origin_access;
use quipu_testing::wait_for;
use tokio::time::sleep;

use crate::links::faults::has_state;
use crate::links::progress::{commit, create_queue, log_start, start};
use crate::links::{LINK, owners, promotion, wait_for_link};
use crate::operations::retention::wait_for_retention;

const RETENTION_BYTES: u64 = 1 << 20;

/// Produces records of `bytes` bytes, each in its own batch.
async fn produce(client: &Client, topic: &str, partitions: std::ops::Range<u32>, bytes: usize) {
    let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
    let value = vec![7; bytes];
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
    let skipped: u64 = offsets.iter().map(|offset| offset.skipped_records).sum();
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

#[apply(simulated)]
async fn a_move_does_not_apply_the_limit_of_a_copy_to_its_origin() {
    let [origin, standby] = owners::start().await;
    let copy = standby.client();
    let limit = [("retention.bytes".to_owned(), "1MiB".to_owned())].into();
    copy.alter_topic("orders", limit, Vec::new()).await.unwrap();
    for _ in 0..16 {
        produce(&origin.client(), "orders", 0..1, 256 << 10).await;
    }
    wait_for_link(&copy, "not copied", has_state("orders", MirrorState::Live, 116)).await;
    wait_for("a deletion", async || log_start(&copy, "orders").await > 0).await;
    let refusal = copy.promote_link(promotion(false)).await.unwrap_err().to_string();
    assert!(refusal.contains("its own retention"), "{refusal}");
    let dry_run = PromoteLinkRequest { validate_only: true, ..promotion(true) };
    let warnings = copy.promote_link(dry_run.clone()).await.unwrap().warnings;
    assert!(warnings.concat().contains("keep fewer records"), "{warnings:?}");
    copy.alter_topic("orders", [].into(), vec!["retention.bytes".to_owned()]).await.unwrap();
    let refusal = copy.promote_link(promotion(false)).await.unwrap_err().to_string();
    assert!(refusal.contains("lacks old records"), "{refusal}");
    assert_eq!(copy.promote_link(dry_run.clone()).await.unwrap().warnings, warnings);

    // Equal limits do not bring the deleted records back either.
    for client in [&origin.client(), &copy] {
        let limit = [("retention.bytes".to_owned(), "1GiB".to_owned())].into();
        client.alter_topic("orders", limit, Vec::new()).await.unwrap();
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!(copy.promote_link(promotion(false)).await.unwrap_err().to_string(), refusal);
    assert_eq!(copy.promote_link(dry_run).await.unwrap().warnings, warnings);
}

#[apply(simulated)]
async fn a_topic_does_not_move_while_a_group_needs_records_that_the_copy_has_deleted() {
    let (origin, client) = start().await;
    let (_copy, other) = start().await;
    create_queue(&client, "jobs").await;
    create_group_of(&client, "billing", &["jobs"]).await;
    let link = CreateLinkRequest {
        name: LINK.to_owned(),
        servers: vec![origin.nodes[0].config.advertise.clone()],
        topics: vec!["*".to_owned()],
        access: origin_access(),
        ..CreateLinkRequest::default()
    };
    other.create_link(link).await.unwrap();
    wait_for_link(&other, "no copy", |link| link.partitions.len() == 1).await;
    // The limit applies to the copy only.
    let limit = [("retention.bytes".to_owned(), "1MiB".to_owned())].into();
    other.alter_topic("jobs", limit, Vec::new()).await.unwrap();
    for _ in 0..16 {
        produce(&client, "jobs", 0..1, 256 << 10).await;
    }
    wait_for_link(&other, "not copied", has_state("jobs", MirrorState::Live, 16)).await;
    wait_for("a deletion", async || log_start(&other, "jobs").await > 0).await;

    let request = PromoteLinkRequest { name: LINK.to_owned(), ..PromoteLinkRequest::default() };
    let error = other.promote_link(request.clone()).await.unwrap_err();
    let text = error.to_string();
    assert_eq!(error.reason(), ErrorReason::FailedPrecondition, "{text}");
    assert!(text.contains("jobs/0") && text.contains("billing"), "{text}");
    assert_eq!(log_start(&client, "jobs").await, 0);

    commit(&client, "billing", "jobs", 16).await;
    other.alter_topic("jobs", [].into(), vec!["retention.bytes".to_owned()]).await.unwrap();
    wait_for("the move", async || other.promote_link(request.clone()).await.ok()).await;
}
