//! Clusters with a bucket. `random::buckets_keep_each_record` adds random faults, and
//! `random::restores_have_the_cluster_of_their_time` adds random changes.

mod faults;
mod other_clusters;
mod reads;
mod recoveries;
mod restores;
mod state;
pub mod store;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quipu::client::{
    Client, ConsumerConfig, Event, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord,
};
use quipu::config::ServerConfig;
use quipu::proto::v1::{
    DescribeBucketRequest, RestoreRequest, RestoreResponse, SetBucketRequest, VerifyBucketRequest,
};
use quipu::types::{CLOCK_TOLERANCE_MS, now_ms};
use quipu_testing::load::TOPIC;
use quipu_testing::wait_for;
use tokio::time::timeout;

use self::store::{Store, URL};
use crate::cluster::Cluster;
use crate::node::Node;

/// The offset, key and value of each record, by partition.
pub type Content = BTreeMap<u32, Vec<(u64, Option<Bytes>, Option<Bytes>)>>;

/// A cluster with a bucket, whose disks keep as little as possible of [`TOPIC`].
struct Site {
    store: Store,
    cluster: Cluster,
    client: Client,
}

pub fn configure(config: &mut ServerConfig) {
    config.limits.bucket.tail_interval = Duration::from_secs(2);
    config.limits.bucket.object_interval = Duration::from_secs(5);
}

pub async fn start_cluster(nodes: u64) -> Cluster {
    Cluster::start_with(nodes, |config| {
        configure(config);
        config.storage.segment_bytes = 32 << 10;
        config.retention_interval = Duration::from_secs(2);
        config.compaction.delay = Duration::from_secs(40);
    })
    .await
}

impl Site {
    async fn start(nodes: u64) -> Self {
        let store = Store::start().await;
        let cluster = start_cluster(nodes).await;
        let client = cluster.client();
        client
            .call(SetBucketRequest {
                url: URL.to_owned(),
                history_ms: 60_000,
                ..Default::default()
            })
            .await
            .unwrap();
        client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
        let site = Self { store, cluster, client };
        site.set(TOPIC, "local.retention.bytes", "0").await;
        site
    }

    async fn set(&self, topic: &str, key: &str, value: &str) {
        self.client
            .alter_topic(topic, [(key.to_owned(), value.to_owned())].into(), Vec::new())
            .await
            .unwrap();
    }

    /// Returns the first offset of [`TOPIC`] that a node has on its disk.
    fn disk_start(node: &Node) -> u64 {
        let log = node.engine().state().topic_named(TOPIC).unwrap().log_id(0);
        node.engine().replica(log).map_or(0, |handle| handle.committed().local_start())
    }

    /// Waits until no disk has the records before an offset.
    async fn wait_for_eviction(&self, offset: u64) {
        wait_for("the eviction", async || {
            self.cluster.running().all(|node| Self::disk_start(node) >= offset)
        })
        .await;
    }

    async fn earliest(&self) -> u64 {
        self.client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Earliest).await.unwrap()[0].offset
    }

    /// Keeps the cleaner from deleting anything.
    async fn keep_history(&self) {
        self.client
            .call(SetBucketRequest { history_ms: 1 << 40, ..Default::default() })
            .await
            .unwrap();
    }

    /// Waits until the next tail has just been uploaded.
    async fn wait_for_tail(&self) {
        let last = self.store.paths("tails").pop();
        wait_for("a tail", async || self.store.paths("tails").pop() != last).await;
    }

    /// Expects that a restore to the newest time has the records that the cluster has.
    async fn expect_backup(&self) {
        let stored = content(&self.client, TOPIC).await;
        wait_for_backup(&self.client).await;
        assert_eq!(content(&restore_as_drill(0).await.client(), TOPIC).await, stored);
    }

    /// Returns the paths of the objects of [`TOPIC`].
    fn objects(&self) -> Vec<String> {
        let state = self.cluster.running().next().unwrap().engine().state();
        self.store.paths(&format!("logs/{}/", state.topic_named(TOPIC).unwrap().log_id(0).0))
    }
}

/// Stores records of 1 KB, each in a batch of its own. A value begins with its number, and the key
/// is that number modulo 7.
pub async fn produce(client: &Client, topic: &str, numbers: std::ops::Range<u64>) {
    let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
    let mut rng = crate::kernel::rng();
    for number in numbers {
        let padding: String = (0..1_000).map(|_| char::from(b'0' + rng.below(75) as u8)).collect();
        let value = format!("{number} {padding}");
        let key = (number % 7).to_string();
        let record = ProducerRecord {
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            ..ProducerRecord::default()
        };
        producer.send(&record).await.unwrap().await.unwrap();
    }
}

/// Reads a topic until no record has arrived for some seconds. Fails at deleted records.
pub async fn content(client: &Client, topic: &str) -> Content {
    let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    consumer.start().await.unwrap().for_each(drop);
    let mut content = Content::new();
    while let Ok(event) = timeout(Duration::from_secs(3), consumer.next()).await {
        let record = match event.unwrap() {
            Event::Record(record) => record,
            Event::Gap(gap) if gap.is_skip => continue,
            Event::Gap(gap) => panic!("records are missing: {gap:?}"),
        };
        content.entry(record.partition).or_default().push((
            record.offset,
            record.key,
            record.value,
        ));
    }
    content
}

/// Waits until the bucket has all that was acknowledged before this call. Returns the time of the
/// call.
pub async fn wait_for_backup(client: &Client) -> i64 {
    let time_ms = now_ms();
    wait_for("the backup", async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let described = client.call(DescribeBucketRequest { with_details: true }).await;
        // A later entry with an earlier time could still arrive at a leader whose clock is behind.
        let latest_ms = now_ms() - 5_000 - CLOCK_TOLERANCE_MS;
        assert!(!described.as_ref().is_ok_and(|found| found.newest_ms > latest_ms));
        described
            .map_err(|error| error.to_string())
            .and_then(|found| (found.newest_ms > time_ms).then_some(()).ok_or(format!("{found:?}")))
    })
    .await;
    time_ms
}

pub fn whole() -> RestoreRequest {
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

/// Takes the bucket from another cluster.
async fn take_bucket(client: &Client) -> Result<(), quipu::client::Error> {
    client
        .call(SetBucketRequest { url: URL.to_owned(), force: true, ..Default::default() })
        .await
        .map(drop)
}

/// Reads the whole backup. Returns the texts about damaged objects, and the losses.
pub async fn verify(client: &Client, url: &str) -> (Vec<String>, Vec<String>) {
    let mut request = VerifyBucketRequest { url: url.to_owned(), page_token: String::new() };
    let mut damaged = Vec::new();
    loop {
        let page = client.call(request.clone()).await.unwrap();
        damaged.extend(page.damaged);
        if page.next_page_token.is_empty() {
            return (damaged, page.losses);
        }
        request.page_token = page.next_page_token;
    }
}

/// Returns the problems of the backup as one text.
async fn problems(client: &Client) -> String {
    client.call(DescribeBucketRequest { with_details: true }).await.unwrap().problems.join("\n")
}

/// Runs a restore to its end.
pub async fn restore(client: &Client, request: RestoreRequest) -> RestoreResponse {
    let started = client.call(request).await.unwrap();
    wait_for_restore(client).await;
    started
}

pub async fn wait_for_restore(client: &Client) {
    wait_for("the end of the restore", async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let running =
            client.call(DescribeBucketRequest::default()).await.unwrap().bucket.unwrap().restore;
        running.map_or(Ok(()), |running| Err(format!("{running:?}")))
    })
    .await;
}

/// Starts a cluster that reads the bucket, with the topics of a time.
pub async fn restore_as_drill(time_ms: i64) -> Cluster {
    let cluster = start_cluster(1).await;
    let client = cluster.client();
    restore(
        &client,
        RestoreRequest {
            url: URL.to_owned(),
            is_drill: true,
            time_ms,
            ..RestoreRequest::default()
        },
    )
    .await;
    cluster
}
