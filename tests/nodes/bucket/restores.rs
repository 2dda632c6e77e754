//! Restores, and the owner of a bucket.

use std::collections::BTreeMap;
use std::time::Duration;

use quipu::client::{Client, NewTopic, OffsetSpec};
use quipu::proto::v1::{
    AckRequest, CancelRestoreRequest, CreateGroupRequest, CreateTopicRequest,
    DescribeBucketRequest, FetchOffsetsRequest, GroupMode, ReceiveRequest, RestoreRequest,
    SetBucketRequest,
};
use quipu::types::now_ms;
use quipu_testing::load::TOPIC;
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::store::URL;
use super::{
    Content, Site, content, produce, restore, restore_copy, start_cluster, wait_for_backup,
    wait_for_restore,
};
use crate::kafka::transactions::Producer;
use crate::node::Node;

fn whole() -> RestoreRequest {
    RestoreRequest { url: URL.to_owned(), ..RestoreRequest::default() }
}

fn of_topic(time_ms: i64) -> RestoreRequest {
    RestoreRequest { topics: vec![TOPIC.to_owned()], time_ms, ..RestoreRequest::default() }
}

#[track_caller]
fn expect_refusal<T: std::fmt::Debug>(result: Result<T, quipu::client::Error>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

/// Leases some records of the queue `jobs`, and returns their offsets.
async fn receive(client: &Client, max_records: u32, finishes: bool) -> Vec<u64> {
    let request = ReceiveRequest { group: "jobs".to_owned(), max_records, ..Default::default() };
    let deliveries = wait_for("jobs", async || {
        Some(client.call(request.clone()).await.ok()?.deliveries).filter(|all| !all.is_empty())
    })
    .await;
    if finishes {
        let receipts = deliveries.iter().map(|delivery| delivery.receipt.clone()).collect();
        client.call(AckRequest { receipts }).await.unwrap();
    }
    deliveries.iter().map(|delivery| delivery.offset).collect()
}

#[apply(simulated)]
async fn a_new_cluster_continues_a_lost_one_which_can_no_longer_use_the_bucket() {
    let mut site = Site::start(3).await;
    produce(&site.client, TOPIC, 0..200).await;
    for (name, mode, start) in [
        ("jobs", GroupMode::Queue, OffsetSpec::Earliest),
        ("billing", GroupMode::Stream, OffsetSpec::Offset(70)),
    ] {
        let (name, topics) = (name.to_owned(), vec![TOPIC.to_owned()]);
        site.client
            .create_group(CreateGroupRequest {
                name,
                mode: mode.into(),
                topics,
                start: Some(start.into()),
                ..Default::default()
            })
            .await
            .unwrap();
    }
    sleep(Duration::from_secs(40)).await;
    assert_eq!(receive(&site.client, 3, true).await, [0, 1, 2]);
    produce(&site.client, TOPIC, 200..210).await;
    let stored = content(&site.client, TOPIC).await;
    wait_for_backup(&site.client).await;
    let new = start_cluster(3).await;
    let client = new.client();
    site.client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    expect_refusal(client.call(whole()).await, "may still run");
    site.client.call(SetBucketRequest::default()).await.unwrap();
    expect_refusal(
        client.call(RestoreRequest { url: URL.to_owned(), ..of_topic(0) }).await,
        "--copy",
    );
    expect_refusal(
        client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await,
        "belongs to the cluster",
    );

    site.cluster.nodes.iter_mut().for_each(Node::kill);
    sleep(Duration::from_secs(7)).await;
    assert!(restore(&client, whole()).await.takes_over);
    assert_eq!(content(&client, TOPIC).await, stored);
    assert!(
        new.running().all(|node| Site::disk_start(node) > 100),
        "old records stay in the bucket"
    );
    assert_eq!(receive(&client, 2, true).await, [3, 4]);
    let offsets = client
        .call(FetchOffsetsRequest { group: "billing".to_owned(), ..Default::default() })
        .await
        .unwrap();
    assert_eq!(offsets.offsets[0].next_offset, 70);
    expect_refusal(client.call(whole()).await, "this cluster has topics");

    site.cluster.start_all().await;
    let error = async || site.client.call(DescribeBucketRequest::default()).await.unwrap().error;
    wait_for("the old cluster to notice", async || error().await.contains("has taken over")).await;
    site.client.delete_topic(TOPIC).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    for node in site.cluster.running() {
        assert_eq!(node.metric("quipu_bucket_written_bytes_total").await, Some(0.0));
    }
    site.cluster.nodes.iter_mut().for_each(Node::kill);
    // The cleaner of the new cluster keeps the inherited objects, and a restored log can be restored again.
    produce(&client, TOPIC, 210..260).await;
    let early = wait_for_backup(&client).await;
    let stored = content(&client, TOPIC).await;
    assert_eq!(content(&restore_copy(early).await.client(), TOPIC).await, stored);
    sleep(Duration::from_secs(170)).await;
    assert_eq!(
        (stored[&0].len(), &content(&restore_copy(0).await.client(), TOPIC).await),
        (260, &stored)
    );
}

#[apply(simulated)]
async fn a_deleted_topic_comes_back_as_it_was_at_any_time() {
    let site = Site::start(1).await;
    let mut moments = Vec::new();
    for first in [0, 60, 120] {
        sleep(Duration::from_secs(4)).await;
        produce(&site.client, TOPIC, first..first + 60).await;
        moments.push(now_ms() + 1);
    }
    let stored = content(&site.client, TOPIC).await;
    wait_for_backup(&site.client).await;
    expect_refusal(site.client.call(of_topic(moments[0])).await, "--rename");
    expect_refusal(site.client.call(of_topic(1_000)).await, "choose a time from");
    expect_refusal(
        site.client.call(RestoreRequest { rename: "now".to_owned(), ..of_topic(now_ms()) }).await,
        "--partial",
    );
    for (n, time_ms) in moments.iter().enumerate() {
        restore(&site.client, RestoreRequest { rename: format!("{n}.*"), ..of_topic(*time_ms) })
            .await;
        assert_eq!(
            content(&site.client, &format!("{n}.{TOPIC}")).await[&0],
            stored[&0][..60 * (n + 1)]
        );
    }
    let before_deletion = now_ms();
    site.client.delete_topic(TOPIC).await.unwrap();
    wait_for_backup(&site.client).await;
    sleep(Duration::from_secs(5)).await;
    expect_refusal(site.client.call(of_topic(0)).await, "before its deletion");
    // The cleaner must keep the objects although the bucket has no trace of the restored log.
    site.store.state().refuses_objects = true;
    restore(&site.client, of_topic(before_deletion - 1)).await;
    sleep(Duration::from_secs(170)).await;
    assert_eq!(content(&site.client, TOPIC).await, stored);
}

/// The batch is several objects before the time, and its object says that it is committed.
#[apply(simulated)]
async fn a_transaction_that_was_open_at_the_time_is_aborted() {
    let site = Site::start(1).await;
    let mut producer = Producer::start(&site.cluster.addresses(), 600_000).await;
    producer.write("open").await;
    produce(&site.client, TOPIC, 0..100).await;
    sleep(Duration::from_secs(25)).await;
    produce(&site.client, TOPIC, 100..200).await;
    let while_open = now_ms() + 1;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(producer.end(true).await, 0);
    let committed = wait_for_backup(&site.client).await;
    for (time_ms, count) in [(while_open, 200), (committed, 201)] {
        assert_eq!(content(&restore_copy(time_ms).await.client(), TOPIC).await[&0].len(), count);
    }
}

#[apply(simulated)]
async fn a_restore_continues_after_failures_and_a_copy_changes_nothing() {
    let mut site = Site::start(1).await;
    site.client.create_topic(NewTopic::new("wide").partitions(6)).await.unwrap();
    produce(&site.client, "wide", 0..300).await;
    let stored = content(&site.client, "wide").await;
    wait_for_backup(&site.client).await;
    site.cluster.node(1).kill();
    sleep(Duration::from_secs(1)).await;
    let changes = site.store.state().changes;

    let mut copy = start_cluster(3).await;
    let client = copy.client();
    let request = RestoreRequest { is_copy: true, ..whole() };
    client.call(request.clone()).await.unwrap();
    site.store.state().failures = 1000;
    let progress = async || client.call(DescribeBucketRequest::default()).await.unwrap().bucket;
    wait_for("the error", async || {
        progress().await.unwrap().restore.unwrap().error.contains("Slow down")
    })
    .await;
    assert!(client.call(CancelRestoreRequest {}).await.unwrap().was_running);
    assert_eq!(progress().await, None);

    site.store.state().failures = 0;
    client.call(request).await.unwrap();
    let mut rng = crate::kernel::rng();
    for id in [1, 2, 3, 1] {
        sleep(Duration::from_millis(rng.below(400))).await;
        copy.node(id).kill();
        copy.start_all().await;
    }
    wait_for_restore(&client).await;
    assert_eq!(content(&client, "wide").await, stored);
    produce(&client, "wide", 0..100).await;
    client.delete_topic(TOPIC).await.unwrap();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(site.store.state().changes, changes);
}

#[apply(simulated)]
async fn a_compacted_topic_is_restored_with_the_latest_record_of_each_key() {
    let site = Site::start(1).await;
    let config = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
        ("max.compaction.lag.ms", "1"),
    ];
    let config = config.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    site.client
        .create_topic(CreateTopicRequest {
            name: "table".to_owned(),
            partition_count: 1,
            config,
            ..Default::default()
        })
        .await
        .unwrap();
    let latest = |content: Content| {
        content[&0]
            .iter()
            .map(|(_, key, value)| (key.clone(), value.clone()))
            .collect::<BTreeMap<_, _>>()
    };
    // The later rounds leave some keys alone.
    produce(&site.client, "table", 0..200).await;
    for round in 0..12 {
        for n in 0..40 {
            produce(&site.client, "table", 7 * (40 * round + n)..7 * (40 * round + n) + 1).await;
        }
        sleep(Duration::from_secs(20)).await;
    }
    let expected = latest(content(&site.client, "table").await);
    wait_for_backup(&site.client).await;
    let restored = content(&restore_copy(0).await.client(), "table").await;
    assert!(restored[&0].len() < 400, "the backup has all {} records", restored[&0].len());
    assert_eq!((expected.len(), &latest(restored)), (7, &expected));
    let policy = [("cleanup.policy".to_owned(), "compact".to_owned())].into();
    expect_refusal(site.client.alter_topic(TOPIC, policy, Vec::new()).await, "only a new topic");
}

impl Site {
    /// Expects that a restore to the newest time has the records that the cluster has.
    async fn expect_backup(&self) {
        let stored = content(&self.client, TOPIC).await;
        wait_for_backup(&self.client).await;
        assert_eq!(content(&restore_copy(0).await.client(), TOPIC).await, stored);
    }
}

#[apply(simulated)]
async fn records_that_are_only_in_tails_outlast_the_history() {
    let mut site = Site::start(1).await;
    site.cluster.node(1).kill();
    site.cluster.node(1).config.limits.bucket.object_interval = Duration::from_secs(3_600);
    site.cluster.start_all().await;
    for first in [0, 5, 10] {
        sleep(Duration::from_secs(10)).await;
        // The first tails with the last records fail.
        site.store.state().failures = if first == 10 { 1000 } else { 0 };
        produce(&site.client, TOPIC, first..first + 5).await;
    }
    sleep(Duration::from_secs(10)).await;
    site.store.state().failures = 0;
    sleep(Duration::from_secs(200)).await;
    site.expect_backup().await;
}

#[apply(simulated)]
async fn a_topic_comes_back_with_its_last_records_and_the_starts_of_its_groups() {
    let site = Site::start(3).await;
    sleep(Duration::from_secs(10)).await;
    site.client.create_topic(NewTopic::new("brief").partitions(1)).await.unwrap();
    produce(&site.client, "brief", 0..3).await;
    let queue = CreateGroupRequest {
        name: "jobs".to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec!["brief".to_owned()],
        start: Some(OffsetSpec::Latest.into()),
        ..Default::default()
    };
    site.client.create_group(queue).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    produce(&site.client, "brief", 3..5).await;
    let time_ms = now_ms();
    site.client.delete_topic("brief").await.unwrap();
    wait_for_backup(&site.client).await;
    let request = RestoreRequest { topics: vec!["brief".to_owned()], ..of_topic(time_ms) };
    restore(&site.client, request.clone()).await;
    assert_eq!(receive(&site.client, 10, true).await, [3, 4]);

    // A deletion does not wait for a bucket that is down, so the restore must not promise these records.
    wait_for_backup(&site.client).await;
    site.store.state().failures = 1000;
    sleep(Duration::from_secs(1)).await;
    produce(&site.client, "brief", 5..6).await;
    let time_ms = now_ms();
    site.client.delete_topic("brief").await.unwrap();
    site.store.state().failures = 0;
    wait_for_backup(&site.client).await;
    expect_refusal(site.client.call(RestoreRequest { time_ms, ..request }).await, "--partial");
}

/// The restored topics get no new records, so their first objects stay their last ones.
#[apply(simulated)]
async fn a_renamed_topic_keeps_its_records_and_can_be_restored_again() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..200).await;
    let stored = content(&site.client, TOPIC).await;
    site.set(TOPIC, "retention_ms", "70000").await;
    sleep(Duration::from_secs(30)).await;
    for (from, to) in [(TOPIC, "second"), ("second", "third"), ("third", "fourth")] {
        wait_for_backup(&site.client).await;
        let (topics, rename) = (vec![from.to_owned()], to.to_owned());
        restore(&site.client, RestoreRequest { topics, rename, ..of_topic(0) }).await;
        assert_eq!(content(&site.client, to).await, stored);
    }
    for topic in [TOPIC, "second", "third"] {
        site.client.delete_topic(topic).await.unwrap();
    }
    sleep(Duration::from_secs(170)).await;
    assert_eq!(content(&site.client, "fourth").await, stored);
}

#[apply(simulated)]
async fn a_new_leader_replaces_a_lost_last_object() {
    let mut site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..5).await;
    site.client.delete_records(TOPIC, 0, 5).await.unwrap();
    sleep(Duration::from_secs(15)).await;
    site.cluster.node(1).kill();
    site.store.state().objects.retain(|path, _| !path.starts_with("logs/"));
    site.cluster.start_all().await;
    sleep(Duration::from_secs(30)).await;
    wait_for_backup(&site.client).await;
    restore_copy(0).await;
}

#[apply(simulated)]
async fn records_that_have_expired_without_an_upload_leave_no_hole() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    site.client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    site.set(TOPIC, "retention_bytes", "200000").await;
    produce(&site.client, TOPIC, 100..600).await;
    site.wait_for_eviction(300).await;
    site.set(TOPIC, "retention_bytes", "1000000000").await;
    site.client.call(SetBucketRequest::default()).await.unwrap();
    site.wait_for_eviction(550).await;
    sleep(Duration::from_secs(30)).await;
    site.expect_backup().await;
}
