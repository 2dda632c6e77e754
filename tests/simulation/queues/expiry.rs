//! Records with a time to live, and dead letters that outlast their log.

use std::time::Duration;

use quipu::client::{Client, GroupStart, NewTopic, OffsetSpec};
use quipu::proto::v1::{
    AlterGroupRequest, CreateGroupRequest, FailedRecordFilter, FindProblemsRequest, GroupMode,
    GroupOffset, RedriveRecordsRequest, TraceRecordRequest,
};
use quipu::types::now_ms;
use quipu_testing::queues::{
    QUEUE, TOPIC, ack, create_group, create_topic, next, receive, receive_now, reject_one, send,
    send_one,
};
use quipu_testing::subscriptions::{group, send_with, total, wait_for_lag};
use quipu_testing::wait_for;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::kernel;

async fn set_ttl(client: &Client, ttl_ms: u64) {
    let request =
        AlterGroupRequest { group: QUEUE.to_owned(), ttl_ms: Some(ttl_ms), ..Default::default() };
    client.alter_group(request).await.unwrap();
}

#[apply(simulated)]
async fn a_redrive_leaves_expired_dead_letters_alone() {
    let (_cluster, client) = super::start(1, 1).await;
    set_ttl(&client, 8_000).await;
    send(&client, 0..1).await;
    reject_one(&client).await;
    sleep(Duration::from_secs(30)).await;
    let filter = Some(FailedRecordFilter { group: QUEUE.to_owned(), ..Default::default() });
    let redrive = RedriveRecordsRequest { filter, ..Default::default() };
    assert_eq!(client.call(redrive.clone()).await.unwrap().records, 0);
    assert_eq!(total(&client, QUEUE, GroupOffset::dead_letters).await, Some(1));
    let findings = client.call(FindProblemsRequest {}).await.unwrap().findings;
    assert!(findings.iter().any(|finding| finding.what == "has 1 dead letter"), "{findings:?}");

    set_ttl(&client, 0).await;
    assert_eq!(client.call(redrive).await.unwrap().records, 1);
    assert_eq!(next(&client, QUEUE).await.offset, 0);
}

#[apply(simulated)]
async fn a_record_expires_before_the_cluster_has_recorded_an_outage() {
    let (cluster, client) = super::start(1, 1).await;
    let deadline = (now_ms() + 60_000).to_string();
    send_with(&client, TOPIC, 0..1, ("expires-at-ms", deadline.as_bytes())).await;
    // To the cluster, an outage looks like a clock jump.
    kernel::set_clock_offset(cluster.nodes[0].host, 3_600_000);
    assert_eq!(receive_now(&client, QUEUE).await, None);
}

#[apply(simulated)]
async fn records_expire_without_a_worker() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    create_topic(&client, 2, 3).await;
    let queues = [
        (QUEUE, GroupMode::KeyedQueue, ""),
        ("plain", GroupMode::Queue, ""),
        ("filtered", GroupMode::Queue, "TRUE"),
    ];
    for (name, mode, filter) in queues {
        client
            .create_group(CreateGroupRequest { ttl_ms: 30_000, ..group(name, mode, filter) })
            .await
            .unwrap();
    }
    send(&client, 0..5_000).await;
    // The keyed queue has open records, too.
    ack(&client, &next(&client, QUEUE).await).await;
    sleep(Duration::from_secs(25)).await;
    send_one(&client, TOPIC, "key", "young", Duration::ZERO).await;
    assert_eq!(total(&client, "plain", GroupOffset::lag).await, Some(5_001));
    for (name, ..) in queues {
        wait_for_lag(&client, name, 1).await;
    }
}

/// Starts a queue that has copied its dead letter at offset 0 out of the log.
async fn start_with_kept_letter() -> (Cluster, Client) {
    let cluster = Cluster::start_with(1, |config| {
        config.storage.segment_bytes = 16 << 10;
        config.retention_interval = Duration::from_secs(1);
    })
    .await;
    let client = cluster.client();
    client
        .create_topic(NewTopic::new(TOPIC).partitions(1).config("retention", "consumed"))
        .await
        .unwrap();
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send(&client, 0..1).await;
    reject_one(&client).await;
    wait_for("the deletion", async || {
        send_one(&client, TOPIC, "key", &"x".repeat(10_000), Duration::ZERO).await;
        ack(&client, &receive(&client, 1, 10_000).await[0]).await;
        sleep(Duration::from_secs(1)).await;
        total(&client, QUEUE, |offset| offset.log_start_offset).await > Some(0)
    })
    .await;
    (cluster, client)
}

#[apply(simulated)]
async fn a_replay_does_not_discard_the_only_copy_of_a_record() {
    let (_cluster, client) = start_with_kept_letter().await;
    for start in [OffsetSpec::Earliest, OffsetSpec::TimeMs(now_ms() - 24 * 60 * 60 * 1000)] {
        let reset = client.reset_offsets(QUEUE, vec![], GroupStart::At(start), false).await;
        assert!(reset.unwrap_err().to_string().contains("only copies"));
    }
    assert_eq!(total(&client, QUEUE, GroupOffset::dead_letters).await, Some(1));
    let later = GroupStart::At(OffsetSpec::TimeMs(now_ms()));
    client.reset_offsets(QUEUE, vec![], later, false).await.unwrap();
}

#[apply(simulated)]
async fn deleting_records_also_deletes_the_copies_in_their_queues() {
    let (_cluster, client) = start_with_kept_letter().await;
    for (before, left) in [(0, 1), (1, 0)] {
        client.delete_records(TOPIC, 0, before).await.unwrap();
        assert_eq!(total(&client, QUEUE, GroupOffset::dead_letters).await, Some(left));
    }
}

#[apply(simulated)]
async fn a_dead_letter_has_a_trace_after_retention_has_deleted_its_offset() {
    let (_cluster, client) = start_with_kept_letter().await;
    let trace = client
        .call(TraceRecordRequest { topic: TOPIC.to_owned(), ..Default::default() })
        .await
        .unwrap();
    assert_eq!(trace.groups[0].error, "rejected");
}
