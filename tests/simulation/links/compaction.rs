//! Links with topics that are compacted by key.

use std::collections::BTreeMap;
use std::time::Duration;

use quipu::client::{
    Client, ConsumerConfig, Event, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord,
};
use quipu::proto::v1::{CreateLinkRequest, DescribeLinkResponse, MirrorState};
use quipu_testing::wait_for;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::kafka::transactions::Producer;
use crate::links::faults::has_state;
use crate::links::{LINK, link_to, pause, produce, records, wait_for_link};
use crate::standby::{Pair, operator_of};
use quipu::proto::v1::SwitchoverRequest;

const TOPIC: &str = "prices";
const KEYS: u32 = 20;
const ROUND: u32 = 200;

/// The latest value of each key.
type Table = BTreeMap<u32, u32>;

/// Two clusters of one node, and the records that the origin of the topic has acknowledged.
struct Clusters {
    nodes: [Cluster; 2],
    expected: Table,
    next: u32,
}

impl Clusters {
    async fn start() -> Self {
        let start = || {
            Cluster::start_with(1, |config| config.compaction.delay = Duration::from_millis(500))
        };
        let nodes = [start().await, start().await];
        nodes[0].client().create_topic(compacted(TOPIC)).await.unwrap();
        Self { nodes, expected: Table::new(), next: 0 }
    }

    fn client(&self, cluster: usize) -> Client {
        operator_of(&self.nodes[cluster])
    }

    /// Writes new values for all keys, and then deletes some of them.
    async fn write(&mut self, cluster: usize, deleted: std::ops::Range<u32>) {
        let producer = self.client(cluster).producer(ProducerConfig::new(TOPIC)).await.unwrap();
        let written = (self.next..self.next + ROUND).map(|n| (n % KEYS, Some(n)));
        for (key, value) in written.chain(deleted.map(|key| (key, None))) {
            let bytes = value.map(u32::to_le_bytes);
            let record = ProducerRecord {
                key: Some(&key.to_le_bytes()),
                value: bytes.as_ref().map(|bytes| &bytes[..]),
                ..ProducerRecord::default()
            };
            producer.send(&record).await.unwrap().await.unwrap();
            match value {
                Some(value) => drop(self.expected.insert(key, value)),
                None => drop(self.expected.remove(&key)),
            }
        }
        self.next += ROUND;
    }

    /// Waits until the origin has deleted the entries up to `index`, and has only the compacted
    /// records.
    async fn wait_for_deletion(&mut self, topic: &str, index: u64) {
        let topic = self.nodes[0].client().describe_topic(topic).await.unwrap();
        wait_for("the deletion of the segments", async || {
            let found = self.nodes[0].node(1).segments(&topic.partitions[0].log_id);
            let first = found
                .iter()
                .filter_map(|path| path.file_name()?.to_str()?.split('-').next()?.parse().ok())
                .min();
            first.filter(|first: &u64| *first > index).ok_or(found)
        })
        .await;
    }

    /// Waits until the origin has removed a new tombstone from a topic that no link copies. All
    /// earlier tombstones are then old enough to be removed, too.
    async fn wait_until_tombstones_expire(&self) {
        let client = self.client(0);
        client.create_topic(compacted("local")).await.unwrap();
        let producer = client.producer(ProducerConfig::new("local")).await.unwrap();
        // The last record of a log always stays, so another one follows the tombstone.
        for (key, value) in [(1_u32, None), (2, Some(&[0; 4][..]))] {
            let record =
                ProducerRecord { key: Some(&key.to_le_bytes()), value, ..Default::default() };
            producer.send(&record).await.unwrap().await.unwrap();
        }
        let is_removed = async || read(&client, "local").await.is_some_and(|(_, count)| count == 1);
        wait_for("the removal of a tombstone", is_removed).await;
        client.delete_topic("local").await.unwrap();
    }

    /// Waits until a cluster has the expected table, in at most `records_max` records.
    async fn expect(&self, cluster: usize, records_max: usize) {
        let poll = async || match read(&self.client(cluster), TOPIC).await {
            Some((table, count)) if table == self.expected && count <= records_max => Ok(()),
            other => Err(other),
        };
        wait_for(&format!("cluster {cluster} to have {:?}", self.expected), poll).await;
    }
}

fn compacted(name: &str) -> NewTopic {
    NewTopic::new(name)
        .config("cleanup.policy", "compact")
        .config("max.compaction.lag.ms", "1")
        .config("delete.retention.ms", "3s")
}

/// Reads the whole topic. Returns the table and the number of records.
async fn read(client: &Client, topic: &str) -> Option<(Table, usize)> {
    let ends = client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await.ok()?;
    let end = ends.first()?.offset;
    let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    let (mut table, mut count, mut next) = (Table::new(), 0, 0);
    while next < end {
        let Event::Record(record) = consumer.next().await.ok()? else { panic!("a gap") };
        let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().unwrap());
        let key = number(&record.key.unwrap());
        match record.value {
            Some(value) => drop(table.insert(key, number(&value))),
            None => drop(table.remove(&key)),
        }
        count += 1;
        next = record.offset + 1;
    }
    Some((table, count))
}

#[apply(simulated)]
async fn a_copy_has_no_gap_if_all_early_keys_were_deleted() {
    let mut clusters = Clusters::start().await;
    clusters.write(0, 0..KEYS).await;
    clusters.wait_for_deletion(TOPIC, 100).await;
    clusters.expect(0, 1).await;
    // Now the last tombstone can be removed too, but the new record is not compacted.
    let lag = [("min.compaction.lag.ms", "1h"), ("max.compaction.lag.ms", "2h")];
    let lag = lag.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    clusters.client(0).alter_topic(TOPIC, lag, Vec::new()).await.unwrap();
    clusters.write(0, 0..0).await;
    clusters.expect(0, ROUND as usize).await;
    let copy = clusters.client(1);
    copy.create_link(link_to(&clusters.nodes[0], &[TOPIC])).await.unwrap();
    clusters.expect(1, ROUND as usize).await;
    let starts = copy.list_offsets(TOPIC, Vec::new(), OffsetSpec::Earliest).await.unwrap();
    assert_eq!(starts[0].offset, 0);
}

#[apply(simulated)]
async fn a_copy_gets_all_changes_of_a_compacted_topic() {
    let live = KEYS as usize;
    let mut clusters = Clusters::start().await;
    clusters.write(0, 0..5).await;
    // The last record of a log always stays.
    clusters.expect(0, live - 5 + 1).await;

    // A new copy gets the records that compaction has left.
    clusters.wait_for_deletion(TOPIC, ROUND.into()).await;
    let copy = clusters.client(1);
    copy.create_link(link_to(&clusters.nodes[0], &[TOPIC])).await.unwrap();
    clusters.expect(1, live).await;

    // The origin removes records that the copy has, and keeps those that delete their keys.
    copy.alter_link(pause(true)).await.unwrap();
    clusters.write(0, 5..15).await;
    clusters.expect(0, live).await;
    clusters.wait_for_deletion(TOPIC, (2 * ROUND).into()).await;
    clusters.wait_until_tombstones_expire().await;
    copy.alter_link(pause(false)).await.unwrap();
    clusters.expect(1, live).await;
    clusters.expect(0, live - 10 + 1).await;
}

#[apply(simulated)]
async fn both_clusters_of_a_pair_compact_a_topic_while_they_take_turns() {
    let live = KEYS as usize;
    let mut clusters = Clusters::start().await;
    let [primary, _] = clusters.nodes;
    let mut standby = Cluster::new(1);
    standby.node(1).config.compaction.delay = Duration::from_millis(500);
    clusters.nodes = Pair::join(primary, standby).await.clusters;
    for (primary, deleted) in [(0, 0..5), (1, 0..3), (0, 3..9)] {
        clusters.client(primary).call(SwitchoverRequest {}).await.unwrap();
        let records_max = live - deleted.len() + 1;
        clusters.write(primary, deleted).await;
        clusters.expect(0, records_max).await;
        clusters.expect(1, records_max).await;
    }
}

/// It would keep keys forever that the origin has deleted meanwhile.
#[apply(simulated)]
async fn a_copy_that_was_forgotten_does_not_continue_without_deletions() {
    let live = KEYS as usize;
    let mut clusters = Clusters::start().await;
    clusters.write(0, 0..0).await;
    let copy = clusters.client(1);
    copy.create_link(link_to(&clusters.nodes[0], &[TOPIC])).await.unwrap();
    clusters.expect(1, live).await;
    let name = copy.describe_cluster().await.unwrap().cluster_id;
    clusters.nodes[1].node(1).kill();
    clusters.client(0).delete_group(&format!("link.{name}"), false).await.unwrap();
    clusters.write(0, 0..10).await;
    clusters.expect(0, live - 10 + 1).await;
    clusters.wait_for_deletion(TOPIC, (2 * ROUND).into()).await;
    clusters.nodes[1].node(1).start();
    let has_diverged = |link: &DescribeLinkResponse| {
        link.partitions.iter().any(|copy| copy.state() == MirrorState::Diverged)
    };
    wait_for_link(&clusters.client(1), "the copy continues", has_diverged).await;
}

/// A transaction is open when the link is paused. Then the origin ends the transaction, and deletes
/// the entry with that end.
#[apply(simulated)]
async fn a_copy_finds_the_outcome_that_compaction_has_deleted() {
    let mut clusters = Clusters::start().await;
    let origin = clusters.client(0);
    let copy = clusters.client(1);
    let set_policy = async |policy: &str| {
        let config = [("cleanup.policy".to_owned(), policy.to_owned())].into();
        origin.alter_topic("orders", config, Vec::new()).await.unwrap();
    };
    origin.create_topic(compacted("orders").partitions(1)).await.unwrap();
    copy.create_link(link_to(&clusters.nodes[0], &["orders"])).await.unwrap();
    let mut producer = Producer::start(&clusters.nodes[0].addresses(), 600_000).await;

    let mut expected = Vec::new();
    let mut end = 0;
    for (value, is_committed) in [("paid", true), ("cancelled", false), ("shipped", true)] {
        // A compacted topic would refuse the record of the transaction, which has no key.
        set_policy("delete").await;
        producer.write(value).await;
        end += 1;
        wait_for_link(&copy, value, has_state("orders", MirrorState::Live, end.into())).await;
        copy.alter_link(pause(true)).await.unwrap();
        wait_for_link(&copy, "running", super::is_paused).await;

        assert_eq!(producer.end(is_committed).await, 0);
        if is_committed {
            expected.push(value.to_owned());
        }
        set_policy("compact").await;
        for _ in 0..ROUND {
            produce(&origin, "orders", end..end + 1).await;
            expected.push(end.to_string());
            end += 1;
        }
        clusters.wait_for_deletion("orders", end.into()).await;
        copy.alter_link(pause(false)).await.unwrap();
        wait_for_link(&copy, "stopped", has_state("orders", MirrorState::Live, end.into())).await;

        clusters.nodes[1].node(1).kill();
        clusters.nodes[1].node(1).start();
        let copied = records(&copy, "orders", expected.len()).await;
        let values: Vec<_> = copied.into_iter().map(|record| record.value.unwrap()).collect();
        assert_eq!(values, expected);
    }
}

#[apply(simulated)]
async fn a_copy_that_restarts_among_compacted_records_reports_their_age() {
    const RECORDS: u32 = 300;
    let mut clusters = Clusters::start().await;
    let origin = clusters.client(0);
    let copy = clusters.client(1);
    origin.create_topic(compacted("orders").partitions(1)).await.unwrap();
    // The values are incompressible, so that the link needs several responses for them.
    let producer = origin.producer(ProducerConfig::new("orders")).await.unwrap();
    let mut rng = crate::kernel::rng();
    for key in (0..RECORDS).map(u32::to_le_bytes) {
        let value: Vec<_> = (0..1_250).flat_map(|_| rng.next().to_le_bytes()).collect();
        let record = ProducerRecord { key: Some(&key), value: Some(&value), ..Default::default() };
        producer.send(&record).await.unwrap().await.unwrap();
    }
    sleep(Duration::from_secs(60)).await;
    let link = link_to(&clusters.nodes[0], &["orders"]);
    copy.create_link(CreateLinkRequest { rate_bytes: 65_536, ..link }).await.unwrap();
    wait_for_link(&copy, "empty", |link| link.partitions.iter().any(|it| it.end_offset > 0)).await;

    clusters.nodes[0].node(1).kill();
    clusters.nodes[1].node(1).kill();
    clusters.nodes[1].node(1).start();
    sleep(Duration::from_secs(5)).await;
    let partition = copy.describe_link(LINK).await.unwrap().partitions.remove(0);
    assert!((1..RECORDS.into()).contains(&partition.end_offset), "{partition:?}");
    assert!(partition.lag_ms >= 60_000, "{partition:?}");
}
