//! Restores, and the owner of a bucket.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quipu::client::{Client, ConsumerConfig, NewTopic, OffsetSpec};
use quipu::proto::v1::{
    AckRequest, CancelRestoreRequest, CreateGroupRequest, DescribeBucketRequest,
    FetchOffsetsRequest, GroupMode, ReceiveRequest, RestoreRequest, SetBucketRequest,
};
use quipu::types::now_ms;
use quipu_testing::load::{TOPIC, read_topic};
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::store::URL;
use super::{
    Content, Site, content, expect_refusal, of_topic, problems, produce, restore, restore_as_drill,
    start_cluster, wait_for_backup, wait_for_restore, whole,
};
use crate::kafka::transactions::Producer;
use crate::node::Node;

fn of_table(time_ms: i64, name: &str) -> RestoreRequest {
    RestoreRequest {
        topics: vec!["table".to_owned()],
        rename: name.to_owned(),
        ..of_topic(time_ms)
    }
}

/// Waits for the end of a restore, or for its error.
async fn restore_error(client: &Client) -> Option<String> {
    wait_for("the end or an error", async || {
        let bucket = client.call(DescribeBucketRequest::default()).await.unwrap().bucket.unwrap();
        let error = bucket.restore.map(|restore| restore.error);
        (error.as_deref() != Some("")).then_some(error)
    })
    .await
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
        ("billing", GroupMode::Ordered, OffsetSpec::Offset(70)),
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
        "--drill",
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
    let error = async || problems(&site.client).await;
    wait_for("the old cluster to notice", async || error().await.contains("has taken over")).await;
    site.client.delete_topic(TOPIC).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    for node in site.cluster.running() {
        assert_eq!(node.metric("quipu_bucket_written_bytes_total").await, Some(0.0));
    }
    site.cluster.nodes.iter_mut().for_each(Node::kill);
    // The cleaner of the new cluster keeps the inherited objects, and a restored log can be
    // restored again.
    produce(&client, TOPIC, 210..260).await;
    let early = wait_for_backup(&client).await;
    let stored = content(&client, TOPIC).await;
    assert_eq!(content(&restore_as_drill(early).await.client(), TOPIC).await, stored);
    sleep(Duration::from_secs(170)).await;
    assert_eq!(
        (stored[&0].len(), &content(&restore_as_drill(0).await.client(), TOPIC).await),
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
    expect_refusal(site.client.call(of_topic(now_ms())).await, "before its deletion");
    // The cleaner must keep the objects although the bucket has no trace of the restored log.
    site.store.state().refused = Some("logs");
    restore(&site.client, of_topic(before_deletion - 1)).await;
    sleep(Duration::from_secs(170)).await;
    assert_eq!(content(&site.client, TOPIC).await, stored);
}

/// A restored log begins at offset 0, so its own entries do not show that inherited records are
/// missing.
#[apply(simulated)]
async fn missing_inherited_objects_are_an_error_for_restores_and_readers() {
    let site = Site::start(1).await;
    let client = &site.client;
    let first_ms = now_ms();
    produce(client, TOPIC, 0..200).await;
    sleep(Duration::from_secs(20)).await;
    let old = site.objects();
    produce(client, TOPIC, 200..205).await;
    let time_ms = wait_for_backup(client).await;
    sleep(Duration::from_secs(10)).await;
    let remove = || -> Vec<_> {
        let objects = &mut site.store.state().objects;
        old.iter().map(|path| objects.remove_entry(path).unwrap()).collect()
    };

    let removed = remove();
    client.call(RestoreRequest { rename: "old".to_owned(), ..of_topic(time_ms) }).await.unwrap();
    assert!(restore_error(client).await.unwrap().contains("put it back"));
    site.store.state().objects.extend(removed);
    wait_for_restore(client).await;

    wait_for_backup(client).await;
    let removed = remove();
    let mut cluster = site.cluster;
    cluster.node(1).kill();
    cluster.start_all().await;
    for start in [OffsetSpec::Earliest, OffsetSpec::TimeMs(first_ms)] {
        let error = client.consumer(ConsumerConfig::new("old", start)).next().await;
        expect_refusal(error, "the bucket lacks");
    }
    site.store.state().objects.extend(removed);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(content(client, "old").await[&0].len(), 205);
}

/// Kafka's consumers ignore a leader whose epoch is lower than that of a record that they have
/// committed.
#[apply(simulated)]
async fn the_leader_epochs_of_restored_records_never_decrease() {
    let mut site = Site::start(1).await;
    for first in [0, 50, 100, 150] {
        site.cluster.node(1).kill();
        site.cluster.start_all().await;
        produce(&site.client, TOPIC, first..first + 50).await;
        sleep(Duration::from_secs(20)).await;
    }
    wait_for_backup(&site.client).await;
    let client = &site.client;
    restore(client, RestoreRequest { rename: "old".to_owned(), ..of_topic(0) }).await;
    produce(client, "old", 200..201).await;
    let epochs: Vec<_> =
        read_topic(client, "old").await[&0].iter().map(|record| record.leader_epoch).collect();
    assert!(epochs.len() == 201 && epochs.is_sorted(), "{epochs:?}");
}

/// A restore must not adopt the objects of a deleted topic while the cleaner finds them
/// unreachable.
#[apply(simulated)]
async fn a_restore_cannot_begin_with_objects_that_the_running_cleaner_deletes() {
    let site = Site::start(1).await;
    let keep = |history_ms| site.client.call(SetBucketRequest { history_ms, ..Default::default() });
    keep(1 << 40).await.unwrap();
    // A restore copies the last objects, and only refers to the older ones.
    for first in [0, 100, 200] {
        produce(&site.client, TOPIC, first..first + 100).await;
        sleep(Duration::from_secs(20)).await;
    }
    let time_ms = wait_for_backup(&site.client).await;
    site.client.delete_topic(TOPIC).await.unwrap();
    sleep(Duration::from_secs(150)).await;
    site.store.state().delays_listing = true;
    keep(60_000).await.unwrap();
    wait_for("the cleaner", async || !site.store.state().delays_listing).await;
    expect_refusal(site.client.call(of_topic(time_ms)).await, "choose a time from");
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
        assert_eq!(
            content(&restore_as_drill(time_ms).await.client(), TOPIC).await[&0].len(),
            count
        );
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
    let request = RestoreRequest { is_drill: true, ..whole() };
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
    site.create_table().await;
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
    let restored = content(&restore_as_drill(0).await.client(), "table").await;
    assert!(restored[&0].len() < 400, "the backup has all {} records", restored[&0].len());
    assert_eq!((expected.len(), &latest(restored)), (7, &expected));
    let policy = [("cleanup.policy".to_owned(), "compact".to_owned())].into();
    expect_refusal(site.client.alter_topic(TOPIC, policy, Vec::new()).await, "only a new topic");
}

/// The first backup after an outage has compacted records that are newer than all times during the
/// outage.
#[apply(simulated)]
async fn a_compacted_topic_is_restored_with_the_keys_of_any_time() {
    let site = Site::with_fast_compaction().await;
    site.client.call(SetBucketRequest { history_ms: 1 << 40, ..Default::default() }).await.unwrap();
    wait_for_backup(&site.client).await;
    let mut moments = Vec::new();
    for round in 0..30 {
        site.store.state().failures = if (10..20).contains(&round) { 1000 } else { 0 };
        produce(&site.client, "table", 35 * round..35 * (round + 1)).await;
        moments.push((now_ms() + 1, 35 * (round + 1)));
        sleep(Duration::from_secs(2)).await;
    }
    wait_for_backup(&site.client).await;
    for (time_ms, end) in moments {
        site.expect_table(time_ms, end).await;
    }
}

#[apply(simulated)]
async fn a_compacted_topic_is_not_restored_without_its_first_object() {
    let site = Site::start(1).await;
    site.create_table().await;
    let before = site.store.paths("logs");
    produce(&site.client, "table", 0..100).await;
    sleep(Duration::from_secs(25)).await;
    produce(&site.client, "table", 100..107).await;
    let time_ms = wait_for_backup(&site.client).await;
    let has_records = |path: &&String| !path.contains("/00000000000000000000_");
    let paths = site.store.paths("logs");
    let first = paths.iter().filter(has_records).find(|path| !before.contains(path)).unwrap();
    site.store.state().objects.remove(first);
    site.client.call(of_table(time_ms, "old")).await.unwrap();
    assert!(restore_error(&site.client).await.unwrap().contains("put it back"));
}

/// While the uploads are paused, compaction removes records that the bucket has never got. The
/// backups must continue afterwards, although the topic gets no further record.
#[apply(simulated)]
async fn a_restore_to_a_pause_of_the_uploads_has_all_keys_or_fails() {
    let site = Site::with_fast_compaction().await;
    let pause = |is_paused| {
        site.client.call(SetBucketRequest { is_paused, history_ms: 1 << 40, ..Default::default() })
    };
    wait_for_backup(&site.client).await;
    pause(true).await.unwrap();
    let mut moments = Vec::new();
    for end in 1..=100 {
        produce(&site.client, "table", end - 1..end).await;
        moments.push((now_ms() + 1, end));
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(20)).await;
    pause(false).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    moments.push((wait_for_backup(&site.client).await, 100));
    let mut restored = 0;
    for (time_ms, end) in moments.into_iter().skip(70) {
        let name = format!("table-{time_ms}");
        site.client.call(of_table(time_ms, &name)).await.unwrap();
        if let Some(error) = restore_error(&site.client).await {
            assert!(error.contains("choose a later --time"), "{error}");
            site.client.call(CancelRestoreRequest {}).await.unwrap();
        } else {
            site.expect_keys(&name, end).await;
            restored += 1;
        }
    }
    assert!((1..=30).contains(&restored), "{restored}");
}

/// No row before the horizon of the cleaner names these compacted records, and the newest row has
/// other ones.
#[apply(simulated)]
async fn the_cleaner_keeps_compacted_records_that_were_uploaded_long_before_their_tail() {
    let site = Site::with_fast_compaction().await;
    let fill = async |first: u64| {
        for start in (first..first + 350).step_by(70) {
            produce(&site.client, "table", start..start + 70).await;
            sleep(Duration::from_secs(3)).await;
        }
    };
    sleep(Duration::from_secs(30)).await;
    site.store.state().refused = Some("tails");
    fill(0).await;
    sleep(Duration::from_secs(40)).await;
    site.store.state().refused = None;
    sleep(Duration::from_secs(60)).await;
    let time_ms = now_ms();
    sleep(Duration::from_secs(1)).await;
    fill(350).await;
    sleep(Duration::from_secs(35)).await;
    site.expect_table(time_ms, 350).await;
}

fn latest(content: Content) -> BTreeMap<Option<Bytes>, Option<Bytes>> {
    content.into_values().flatten().map(|(_, key, value)| (key, value)).collect()
}

impl Site {
    /// Starts a node with the topic `table`, whose replaced records disappear within seconds.
    async fn with_fast_compaction() -> Self {
        let mut site = Self::start(1).await;
        site.cluster.node(1).kill();
        site.cluster.node(1).config.compaction.delay = Duration::from_secs(1);
        site.cluster.start_all().await;
        site.create_table().await;
        site
    }

    /// Restores `table` to a time, at which its end offset was `end`.
    async fn expect_table(&self, time_ms: i64, end: u64) {
        let name = format!("table-{end}");
        restore(&self.client, of_table(time_ms, &name)).await;
        self.expect_keys(&name, end).await;
    }

    /// Expects the latest record of each of the seven keys before the offset `end`.
    async fn expect_keys(&self, topic: &str, end: u64) {
        let restored = content(&self.client, topic).await;
        let offsets: Vec<_> = restored[&0].iter().map(|(offset, ..)| *offset).collect();
        assert!(offsets.ends_with(&Vec::from_iter(end - 7..end)), "{end}: {offsets:?}");
    }

    /// Creates the compacted topic `table`.
    async fn create_table(&self) {
        let topic = NewTopic::new("table")
            .partitions(1)
            .config("cleanup.policy", "compact")
            .config("min.cleanable.dirty.ratio", "0")
            .config("max.compaction.lag.ms", "1");
        self.client.create_topic(topic).await.unwrap();
    }
}

#[apply(simulated)]
async fn records_that_are_only_in_tails_outlast_the_history() {
    let mut site = Site::start(1).await;
    site.cluster.node(1).kill();
    site.cluster.node(1).config.limits.bucket.object_interval = Duration::from_secs(3_600);
    site.cluster.start_all().await;
    sleep(Duration::from_secs(10)).await;
    produce(&site.client, TOPIC, 0..5).await;
    sleep(Duration::from_secs(10)).await;
    let earlier = site.store.paths("tails/");
    produce(&site.client, TOPIC, 5..10).await;
    sleep(Duration::from_secs(10)).await;
    let mut needed = site.store.paths("tails/");
    needed.retain(|tail| !earlier.contains(tail));
    // The first tails with the last records fail.
    site.store.state().failures = 1000;
    produce(&site.client, TOPIC, 10..15).await;
    sleep(Duration::from_secs(10)).await;
    site.store.state().failures = 0;
    sleep(Duration::from_secs(200)).await;
    // A node that misses a tail uploads its records again, so a restore would not show a deletion.
    let kept = site.store.paths("tails/");
    assert!(needed.iter().all(|tail| kept.contains(tail)), "only {kept:?} of {needed:?} are left");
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

    // A deletion does not wait for a bucket that is down, so the restore must not promise these
    // records.
    wait_for_backup(&site.client).await;
    site.store.state().failures = 1000;
    sleep(Duration::from_secs(1)).await;
    produce(&site.client, "brief", 5..6).await;
    let time_ms = now_ms();
    site.client.delete_topic("brief").await.unwrap();
    site.store.state().failures = 0;
    wait_for_backup(&site.client).await;
    for time_ms in [time_ms, 0] {
        expect_refusal(
            site.client.call(RestoreRequest { time_ms, ..request.clone() }).await,
            "--partial",
        );
    }
}

/// The restored topics get no new records, so their first objects stay their last ones.
#[apply(simulated)]
async fn a_renamed_topic_keeps_its_records_and_can_be_restored_again() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..200).await;
    let stored = content(&site.client, TOPIC).await;
    site.set(TOPIC, "retention.ms", "70000").await;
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
    restore_as_drill(0).await;
}

#[apply(simulated)]
async fn records_that_have_expired_without_an_upload_leave_no_hole() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    site.client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    site.set(TOPIC, "retention.bytes", "200000").await;
    produce(&site.client, TOPIC, 100..600).await;
    site.wait_for_eviction(300).await;
    site.set(TOPIC, "retention.bytes", "1000000000").await;
    site.client.call(SetBucketRequest::default()).await.unwrap();
    site.wait_for_eviction(550).await;
    sleep(Duration::from_secs(30)).await;
    site.expect_backup().await;
}

#[apply(simulated)]
async fn a_restore_names_records_that_were_deleted_while_uploads_were_paused() {
    let site = Site::start(1).await;
    wait_for_backup(&site.client).await;
    site.client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    let time_ms = produce_and_delete(&site, TOPIC).await;
    site.client.call(SetBucketRequest::default()).await.unwrap();
    expect_loss_of_deleted_records(&site, TOPIC, time_ms).await;
}

#[apply(simulated)]
async fn a_restore_names_records_that_were_deleted_before_the_first_upload() {
    let site = Site::start(1).await;
    wait_for_backup(&site.client).await;
    site.store.state().failures = 1000;
    site.client.create_topic(NewTopic::new("new").partitions(1)).await.unwrap();
    let time_ms = produce_and_delete(&site, "new").await;
    site.store.state().failures = 0;
    expect_loss_of_deleted_records(&site, "new", time_ms).await;
}

/// Produces 100 records and deletes the first 60. Returns a time at which all of them existed.
async fn produce_and_delete(site: &Site, topic: &str) -> i64 {
    produce(&site.client, topic, 0..100).await;
    let time_ms = now_ms() + 1_000;
    sleep(Duration::from_secs(2)).await;
    site.client.delete_records(topic, 0, 60).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    time_ms
}

/// Expects that a restore to `time_ms` fails, and that a restore to just after the deletion works.
async fn expect_loss_of_deleted_records(site: &Site, topic: &str, time_ms: i64) {
    site.keep_history().await;
    wait_for_backup(&site.client).await;
    let request = |time_ms, name: &str| RestoreRequest {
        topics: vec![topic.to_owned()],
        rename: name.to_owned(),
        ..of_topic(time_ms)
    };
    restore(&site.client, request(time_ms + 3_000, "after")).await;
    assert_eq!(content(&site.client, "after").await[&0].len(), 40);

    site.client.call(request(time_ms, "before")).await.unwrap();
    let Some(error) = restore_error(&site.client).await else {
        panic!("restored {} of 100 records", content(&site.client, "before").await[&0].len());
    };
    // The disk keeps whole segments, so the end of the range depends on their size.
    assert!(error.contains("the records 0 to"), "{error}");
    assert!(error.contains("were deleted before their upload"), "{error}");
}

#[apply(simulated)]
async fn a_deleted_topic_returns_as_it_was_at_its_deletion() {
    let site = Site::start(3).await;
    site.keep_history().await;
    wait_for_backup(&site.client).await;
    for (pause_s, names_time) in [(0, false), (90, false), (0, true)] {
        produce(&site.client, TOPIC, 0..20).await;
        let stored = content(&site.client, TOPIC).await;
        site.client.delete_topic(TOPIC).await.unwrap();
        let time_ms = if names_time { now_ms() } else { 0 };
        sleep(Duration::from_secs(pause_s)).await;
        restore(&site.client, of_topic(time_ms)).await;
        assert_eq!(content(&site.client, TOPIC).await, stored);
    }
}

#[apply(simulated)]
async fn the_bucket_of_a_newer_version_is_refused_and_left_untouched() {
    let mut site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..3).await;
    wait_for_backup(&site.client).await;
    site.cluster.node(1).kill();
    let objects = {
        let mut store = site.store.state();
        let (owner, _) =
            store.objects.iter_mut().find(|(path, _)| path.ends_with("owner")).unwrap().1;
        let mut fields: serde_json::Value = serde_json::from_slice(owner).unwrap();
        fields["level"] = (quipu::types::Level::NEWEST.0 + 1).into();
        *owner = fields.to_string().into();
        store.objects.clone()
    };
    let cluster = start_cluster(1).await;
    sleep(Duration::from_secs(30)).await;
    expect_refusal(cluster.client().call(whole()).await, "upgrade this cluster");
    let take = SetBucketRequest { url: URL.to_owned(), ..Default::default() };
    expect_refusal(cluster.client().call(take).await, "upgrade this cluster");
    assert_eq!(site.store.state().objects, objects);
}

/// After a break-in, the operator restores to the time before it.
#[apply(simulated)]
async fn a_restore_names_the_users_that_were_created_after_its_time() {
    quipu_testing::tls::require();
    let mut site = Site::start(1).await;
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    quipu_testing::users::create_user(&site.client, "intruder", &[]).await;
    wait_for_backup(&site.client).await;
    site.cluster.node(1).kill();
    sleep(Duration::from_secs(30)).await;
    let cluster = start_cluster(1).await;
    let notes = restore(&cluster.client(), RestoreRequest { time_ms, ..whole() }).await.notes;
    let is_warning = |note: &String| note.contains("created after") && note.contains("intruder");
    assert!(notes.iter().any(is_warning), "{notes:?}");
}
