//! A bucket that loses or damages objects, or is slow. The nodes repair what they can and report
//! the rest, and the operator always has a way out.

use std::time::Duration;

use quipu::client::{Client, NewTopic};
use quipu::proto::v1::{
    DescribeBucketRequest, FetchRequest, FindProblemsRequest, RestoreRequest, SetBucketRequest,
};
use quipu::types::now_ms;
use quipu_testing::load::TOPIC;
use quipu_testing::transactions::records;
use quipu_testing::{kafka, noise, wait_for};
use tokio::time::sleep;

use super::store::{Store, URL};
use super::{
    Site, configure, content, expect_refusal, of_topic, problems, produce, restore,
    restore_as_drill, start_cluster, take_bucket, verify, wait_for_backup, whole,
};
use crate::cluster::Cluster;
use crate::kafka::connect_to_leader;

async fn findings(client: &Client) -> String {
    let found = client.call(FindProblemsRequest {}).await.unwrap().findings;
    let problems = found.into_iter().filter(|finding| finding.is_problem);
    problems.map(|finding| format!("{:?}: {}\n", finding.about, finding.what)).collect()
}

async fn set_bucket(client: &Client) {
    client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await.unwrap();
}

fn end_offset(path: &str) -> u64 {
    path.rsplit('/').next().unwrap()[..20].parse().unwrap()
}

#[apply(simulated)]
async fn an_emptied_bucket_gets_all_that_the_disks_have() {
    let site = Site::start(3).await;
    site.set(TOPIC, "local.retention.bytes", "-2").await;
    produce(&site.client, TOPIC, 0..150).await;
    sleep(Duration::from_secs(10)).await;
    site.store.state().objects.clear();
    wait_for("the finding", async || {
        findings(&site.client).await.contains("lacks the object `owner`")
    })
    .await;
    set_bucket(&site.client).await;
    produce(&site.client, TOPIC, 150..155).await;
    sleep(Duration::from_secs(10)).await;
    site.expect_backup().await;
    assert_eq!(findings(&site.client).await, "");
}

#[apply(simulated)]
async fn a_missing_object_is_uploaded_again_or_reported_until_it_is_back() {
    let site = Site::start(1).await;
    let client = &site.client;
    site.keep_history().await;
    site.set(TOPIC, "local.retention.bytes", "150000").await;
    produce(client, TOPIC, 0..300).await;
    site.wait_for_eviction(100).await;
    let time_ms = wait_for_backup(client).await;
    let stored = content(client, TOPIC).await;
    let disk_start = Site::disk_start(&site.cluster.nodes[0]);
    let objects = site.objects();
    let evicted = objects.iter().find(|path| end_offset(path) > 40).unwrap();
    let on_disk = objects.iter().find(|path| end_offset(path) > disk_start + 70).unwrap();
    let removed = site.store.state().objects.remove_entry(evicted);
    site.store.state().objects.remove(on_disk);

    // No consumer reads these records.
    let lost = format!(
        "to {} are missing or damaged, and this node no longer has",
        end_offset(evicted) - 1
    );
    wait_for("the finding", async || findings(client).await.contains(&lost)).await;
    assert!(problems(client).await.contains(&lost));
    site.store.state().objects.extend(removed);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(findings(client).await, "");
    assert_eq!(verify(client, "").await.1, [""; 0]);
    assert_eq!(content(&restore_as_drill(time_ms).await.client(), TOPIC).await, stored);
}

#[apply(simulated)]
async fn records_that_the_operator_has_given_up_end_the_finding() {
    let site = Site::start(1).await;
    let client = &site.client;
    produce(client, TOPIC, 0..200).await;
    site.wait_for_eviction(150).await;
    let lost = site.objects().into_iter().find(|path| end_offset(path) > 40).unwrap();
    site.store.state().objects.remove(&lost);
    wait_for("the finding", async || findings(client).await.contains("delete-records")).await;
    client.delete_records(TOPIC, 0, end_offset(&lost)).await.unwrap();
    sleep(Duration::from_secs(20)).await;
    let found = findings(client).await;
    assert!(found.contains("bucket_history") && !found.contains("bucket_uploads"), "{found}");
    // The times that need the object leave the history.
    sleep(Duration::from_secs(100)).await;
    assert_eq!(findings(client).await, "");
    site.expect_backup().await;
}

#[apply(simulated)]
async fn a_verification_finds_damage_and_the_nodes_repair_it() {
    let mut site = Site::start(1).await;
    site.cluster.node(1).kill();
    site.cluster.node(1).config.limits.bucket.object_interval = Duration::from_secs(3_600);
    site.cluster.start_all().await;
    let client = &site.client;
    site.keep_history().await;
    site.set(TOPIC, "local.retention.bytes", "-2").await;
    produce(client, TOPIC, 0..100).await;
    sleep(Duration::from_secs(5)).await;
    produce(client, TOPIC, 100..105).await;
    wait_for_backup(client).await;
    assert_eq!(verify(client, "").await, (vec![], vec![]));

    let object = site.objects().into_iter().find(|path| end_offset(path) > 40).unwrap();
    site.store.damage(&object, 500);
    let has_last_record =
        |path: &String| site.store.state().objects[path].0.windows(4).any(|bytes| bytes == b"104 ");
    let tail = site.store.paths("tails").into_iter().rfind(has_last_record).unwrap();
    site.store.damage(&tail, 990);
    let (damaged, losses) = verify(client, "").await;
    assert!(
        damaged.len() == 2 && damaged[0].contains(&object) && damaged[1].contains(&tail),
        "{damaged:?}"
    );
    assert!(losses[0].starts_with("orders/0: "), "{losses:?}");

    sleep(Duration::from_secs(30)).await;
    assert_eq!(verify(client, "").await.1, [""; 0]);
    site.expect_backup().await;
}

#[apply(simulated)]
async fn damage_that_stops_a_kafka_consumer_is_reported() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..200).await;
    site.wait_for_eviction(150).await;
    let first = site.objects().into_iter().find(|path| end_offset(path) > 0).unwrap();
    site.store.damage(&first, 500);
    let mut consumer = connect_to_leader(&site.cluster.addresses()).await;
    for _ in 0..15 {
        kafka::fetch(&mut consumer, TOPIC, 0).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
    assert!(findings(&site.client).await.contains(&first));
    assert!(site.cluster.nodes[0].log().contains(&first));

    site.store.state().objects.remove(&first);
    sleep(Duration::from_secs(40)).await;
    let fetch = FetchRequest { topic: TOPIC.to_owned(), ..Default::default() };
    expect_refusal(site.client.call(fetch).await, &first[..first.find('_').unwrap()]);
}

#[apply(simulated)]
async fn an_upload_that_is_damaged_on_its_way_is_repeated() {
    let site = Site::start(1).await;
    site.store.state().damages_upload = true;
    produce(&site.client, TOPIC, 0..200).await;
    site.wait_for_eviction(150).await;
    assert!(!site.store.state().damages_upload);
    assert_eq!(content(&site.client, TOPIC).await[&0].len(), 200);
}

/// A mount point accepts files while its directory is not mounted.
#[apply(simulated)]
async fn no_record_leaves_the_disk_for_an_empty_mount_point() {
    let mut site = Site::start(1).await;
    site.cluster.node(1).kill();
    site.cluster.node(1).config.limits.bucket.tail_interval = Duration::from_secs(20);
    site.cluster.start_all().await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    site.wait_for_tail().await;
    let mounted = std::mem::take(&mut site.store.state().objects);
    produce(&site.client, TOPIC, 100..200).await;
    sleep(Duration::from_secs(6)).await;
    site.store.state().objects = mounted;
    produce(&site.client, TOPIC, 200..300).await;
    site.wait_for_eviction(250).await;
    assert_eq!(content(&site.client, TOPIC).await[&0].len(), 300);
}

#[apply(simulated)]
async fn retention_deletes_from_the_bucket_while_a_partition_is_busy() {
    let site = Site::start(1).await;
    site.set(TOPIC, "retention.bytes", "300000").await;
    // Each round of retention sees several new objects.
    for first in (0..1_500).step_by(15) {
        produce(&site.client, TOPIC, first..first + 15).await;
        sleep(Duration::from_millis(150)).await;
    }
    assert!(site.earliest().await > 800);
}

#[apply(simulated)]
async fn a_topic_with_a_lost_object_does_not_block_the_restore_of_the_others() {
    let mut site = Site::start(1).await;
    site.client.create_topic(NewTopic::new("scratch").partitions(1)).await.unwrap();
    for topic in [TOPIC, "scratch"] {
        produce(&site.client, topic, 0..50).await;
    }
    sleep(Duration::from_secs(10)).await;
    wait_for_backup(&site.client).await;
    let log = site.cluster.nodes[0].engine().state().topic_named("scratch").unwrap().log_id(0);
    site.cluster.node(1).kill();
    let last = site.store.paths(&format!("logs/{}/", log.0)).pop().unwrap();
    site.store.state().objects.remove(&last);
    // The tails show the owner, too.
    site.store.state().objects.remove("owner");
    sleep(Duration::from_secs(7)).await;

    let new = start_cluster(1).await;
    let client = new.client();
    let shown =
        async || format!("{:?}", client.call(DescribeBucketRequest::default()).await.unwrap());
    let planned = client.call(RestoreRequest { validate_only: true, ..whole() }).await.unwrap();
    assert!(format!("{planned:?}").contains("scratch/0: "), "{planned:?}");
    client.call(whole()).await.unwrap();
    wait_for("the loss", async || shown().await.contains("scratch/0: ")).await;
    assert_eq!(client.list_topics("").await.unwrap(), []);
    restore(&client, RestoreRequest { is_partial: true, ..whole() }).await;
    assert!(shown().await.contains("scratch/0: "));
    assert_eq!(content(&client, TOPIC).await[&0].len(), 50);
    assert_eq!(
        content(&client, "scratch").await[&0].len() as u64,
        end_offset(site.store.paths(&format!("logs/{}/", log.0)).last().unwrap())
    );
    wait_for_backup(&client).await;
}

#[apply(simulated)]
async fn a_partition_without_a_leader_takes_no_other_topic_back_in_time() {
    let mut site = Site::start(3).await;
    site.keep_history().await;
    let client = &site.client;
    client.create_topic(NewTopic::new("scratch").partitions(3).replicas(1)).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    wait_for_backup(client).await;
    site.cluster.node(3).kill();
    sleep(Duration::from_secs(10)).await;
    produce(client, TOPIC, 0..10).await;
    sleep(Duration::from_secs(45)).await;
    assert!(problems(client).await.contains("no node has uploaded the partition"));

    let new = start_cluster(1).await;
    let copy = RestoreRequest { is_drill: true, ..whole() };
    expect_refusal(new.client().call(copy.clone()).await, "has not been uploaded after");
    restore(&new.client(), RestoreRequest { excluded_topics: vec!["scratch".to_owned()], ..copy })
        .await;
    assert_eq!(content(&new.client(), TOPIC).await[&0].len(), 10);

    // The cluster itself can restore a topic during the outage, too.
    restore(client, RestoreRequest { rename: "old".to_owned(), ..of_topic(0) }).await;
    assert_eq!(content(client, "old").await[&0].len(), 10);
}

#[apply(simulated)]
async fn a_cluster_moves_to_another_bucket_only_while_its_uploads_are_off() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..3).await;
    let moving =
        SetBucketRequest { url: format!("{URL}/other"), force: true, ..Default::default() };
    expect_refusal(site.client.call(moving.clone()).await, "--off");
    site.client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    site.client.call(moving).await.unwrap();
    wait_for_backup(&site.client).await;
    assert_eq!(verify(&site.client, "").await, (vec![], vec![]));
}

#[apply(simulated)]
async fn a_restore_without_room_names_the_limit() {
    let site = Site::start(1).await;
    site.client.create_topic(NewTopic::new("wide").partitions(20)).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    wait_for_backup(&site.client).await;
    let new = start_cluster(1).await;
    new.nodes[0].disk.fill();
    sleep(Duration::from_secs(3)).await;
    let refused = new.client().call(RestoreRequest { is_drill: true, ..whole() }).await;
    expect_refusal(refused, "cannot take more replicas");
}

#[apply(simulated)]
async fn a_cluster_takes_its_bucket_back_from_a_drill() {
    let mut site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    wait_for_backup(&site.client).await;
    site.cluster.node(1).kill();
    sleep(Duration::from_secs(7)).await;
    let drill = start_cluster(1).await;
    restore(&drill.client(), whole()).await;
    produce(&drill.client(), TOPIC, 1_000..1_010).await;
    site.cluster.start_all().await;
    let client = &site.client;
    wait_for("the finding", async || findings(client).await.contains("--force")).await;
    expect_refusal(take_bucket(client).await, "may still run");

    drop(drill);
    sleep(Duration::from_secs(7)).await;
    expect_refusal(
        client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await,
        "--force",
    );
    take_bucket(client).await.unwrap();
    produce(client, TOPIC, 100..110).await;
    // The cleaner runs with the tails of both clusters.
    sleep(Duration::from_secs(150)).await;
    site.expect_backup().await;
    assert_eq!(findings(client).await, "");
}

#[apply(simulated)]
async fn an_upload_on_a_slow_line_has_the_time_that_it_needs() {
    let store = Store::start().await;
    let cluster = Cluster::start_with(1, |config| config.storage.segment_bytes = 8 << 20).await;
    let client = cluster.client();
    cluster.create_topic(1, 1).await;
    for _ in 0..20 {
        client.call(records(TOPIC, Some(0), &[noise(100_000)])).await.unwrap();
    }
    store.state().upload_rate = 100_000;
    set_bucket(&client).await;
    sleep(Duration::from_secs(60)).await;
    let log = cluster.nodes[0].engine().state().topic_named(TOPIC).unwrap().log_id(0);
    let archived = cluster.nodes[0].engine().replica(log).unwrap().status().archived;
    assert_eq!(archived.map(|archived| archived.end_offset), Some(20));
}

#[apply(simulated)]
async fn the_upload_of_a_large_table_delays_no_other_partition() {
    let store = Store::start().await;
    let cluster = Cluster::start_with(1, |config| {
        configure(config);
        config.storage.segment_bytes = 32 << 10;
        config.compaction.delay = Duration::from_secs(1);
    })
    .await;
    let client = cluster.client();
    cluster.create_topic(1, 1).await;
    let table = NewTopic::new("table").partitions(1).config("cleanup.policy", "compact");
    client.create_topic(table.config("max.compaction.lag.ms", "1")).await.unwrap();
    let mut rng = crate::kernel::rng();
    for _ in 0..40 {
        let values: Vec<String> = (0..500).map(|_| rng.next().to_string()).collect();
        client.call(records("table", Some(0), &values)).await.unwrap();
    }
    sleep(Duration::from_secs(10)).await;
    store.state().upload_rate = 25_000;
    set_bucket(&client).await;
    let log = cluster.nodes[0].engine().state().topic_named(TOPIC).unwrap().log_id(0);
    let began_ms = now_ms();
    for number in 0..25 {
        produce(&client, TOPIC, number..number + 1).await;
        sleep(Duration::from_secs(1)).await;
    }
    let paths = store.paths(&format!("logs/{}/", log.0));
    let mut times: Vec<_> = paths
        .iter()
        .map(|path| store.state().objects[path].1)
        .chain([began_ms, now_ms()])
        .collect();
    times.sort_unstable();
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] < 8_000), "{times:?}");
}

#[apply(simulated)]
async fn the_log_has_no_password_of_a_refused_url() {
    let cluster = Cluster::start(1).await;
    let url = "s3://operator:open-sesame@acme".to_owned();
    cluster
        .client()
        .call(SetBucketRequest { url: url.clone(), ..Default::default() })
        .await
        .unwrap_err();
    cluster.client().call(RestoreRequest { url, ..Default::default() }).await.unwrap_err();
    sleep(Duration::from_secs(12)).await;
    let log = cluster.nodes[0].log();
    assert!(log.contains("SetBucket") && !log.contains("open-sesame"), "{log}");
}

#[apply(simulated)]
async fn a_cleaner_that_may_not_delete_is_reported() {
    let site = Site::start(1).await;
    site.store.state().refuses_deletions = true;
    sleep(Duration::from_secs(170)).await;
    assert!(findings(&site.client).await.contains("bucket_cleaner"));
}

#[apply(simulated)]
async fn the_requests_of_a_restore_grow_with_the_partitions_plus_the_tails() {
    const PARTITIONS: u32 = 30;
    const TAILS: u32 = 20;
    let mut site = Site::start(1).await;
    site.cluster.node(1).kill();
    site.cluster.node(1).config.limits.bucket.object_interval = Duration::from_secs(3_600);
    site.cluster.start_all().await;
    site.client.create_topic(NewTopic::new("wide").partitions(PARTITIONS)).await.unwrap();
    for round in 0..TAILS {
        site.wait_for_tail().await;
        for partition in 0..PARTITIONS {
            site.client.call(records("wide", Some(partition), &[round.to_string()])).await.unwrap();
        }
    }
    wait_for_backup(&site.client).await;
    site.cluster.node(1).kill();
    let before = site.store.state().requests;
    let copy = restore_as_drill(0).await;
    let requests = site.store.state().requests - before;
    assert!(requests < u64::from(PARTITIONS * TAILS), "{requests} requests");
    assert!(
        content(&copy.client(), "wide")
            .await
            .values()
            .all(|records| records.len() == TAILS as usize)
    );
}

#[apply(simulated)]
async fn the_status_names_a_store_that_does_not_answer() {
    let site = Site::start(1).await;
    wait_for_backup(&site.client).await;
    site.store.state().pause = Some(Duration::from_secs(600));
    let found = problems(&site.client).await;
    assert!(found.contains("the store does not answer in time"), "{found}");
}
