//! Reads by key equal a scan, whatever happens to the log between them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quipu::client::{
    Client, ClientConfig, ConsumerConfig, Error, Event, NewTopic, OffsetSpec, ProducerConfig,
    ProducerRecord, Record,
};
use quipu::proto::v1::SetBucketRequest;
use quipu_testing::load::TOPIC;
use quipu_testing::{noise, tls, wait_for};
use tokio::time::sleep;

use super::SEEDS;
use crate::bucket::store::{Store, URL};
use crate::cluster::Cluster;
use crate::kafka::transactions::Producer;
use crate::standby::Pair;
use crate::{bucket, kernel};

const ROUNDS: usize = 9;
const KEYS: u64 = 30;
/// The nodes of a cluster: with room for all keys, with room for a few runs, and without an index.
const INDEX_BYTES: [usize; 3] = [1 << 20, 600, 0];

#[derive(Debug, Clone, Copy)]
enum Change {
    Abort,
    AddPartition,
    DeleteRecords,
    RestartNode,
    FailOver,
    /// Gives compaction and the eviction to the bucket their time.
    Wait,
}

type Place = (u32, u64);

#[test]
fn in_a_compacted_topic() {
    SEEDS.run(async || {
        let mut cluster = cluster().await;
        let topic = NewTopic::new(TOPIC).partitions(1).config("cleanup.policy", "compact");
        let topic = topic.config("max.compaction.lag.ms", "1000");
        cluster.client().create_topic(topic).await.unwrap();
        for _ in 0..ROUNDS / 3 {
            for _ in 0..2 {
                round(&mut cluster, pick(&[Change::Abort, Change::RestartNode])).await;
            }
            round(&mut cluster, Change::Wait).await;
            let count = scan(&cluster.client(), None).await.unwrap().len();
            assert!(count <= KEYS as usize, "{count} records were not compacted");
        }
    });
}

#[test]
fn in_a_topic_that_moves_to_the_bucket() {
    SEEDS.run(async || {
        use Change::{Abort, AddPartition, DeleteRecords, RestartNode, Wait};
        let _store = Store::start().await;
        let mut cluster = cluster().await;
        let client = cluster.client();
        client.call(SetBucketRequest { url: URL.into(), ..Default::default() }).await.unwrap();
        let topic = NewTopic::new(TOPIC).partitions(1).config("local.retention.bytes", "0");
        client.create_topic(topic).await.unwrap();
        for _ in 0..ROUNDS {
            round(&mut cluster, pick(&[Abort, AddPartition, DeleteRecords, RestartNode, Wait]))
                .await;
        }
    });
}

#[test]
fn across_failovers_that_lose_indexed_records() {
    SEEDS.run(async || {
        let primary = Cluster::start(1).await;
        primary.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
        let mut pair = Pair::join(primary, Cluster::new(1)).await;
        for _ in 0..ROUNDS / 3 {
            round(pair.primary(), pick(&[Change::Abort, Change::DeleteRecords])).await;
            pair.lose(async |lost| {
                write(&lost.client()).await;
                compare(lost, Change::FailOver).await;
            })
            .await;
            round(pair.primary(), Change::FailOver).await;
            pair.bring_back().await;
        }
    });
}

async fn cluster() -> Cluster {
    let mut sizes = INDEX_BYTES.into_iter();
    Cluster::start_with(3, |config| {
        bucket::configure(config);
        config.storage.segment_bytes = 32 << 10;
        config.retention_interval = Duration::from_secs(2);
        config.compaction.delay = Duration::from_secs(1);
        config.limits.key_index_bytes = sizes.next().unwrap();
    })
    .await
}

fn pick<T: Copy>(choices: &[T]) -> T {
    choices[kernel::rng().below(choices.len() as u64) as usize]
}

async fn round(cluster: &mut Cluster, change: Change) {
    let client = cluster.client();
    write(&client).await;
    match change {
        Change::Abort => {
            let mut producer = Producer::start(&cluster.addresses(), 60_000).await;
            producer.key = Some(b"0");
            producer.write("aborted").await;
            write(&client).await;
            assert_eq!(producer.end(false).await, 0);
        }
        Change::AddPartition => {
            let count = client.describe_topic(TOPIC).await.unwrap().partitions.len() as u32;
            client.add_partitions(TOPIC, count + 1).await.unwrap();
        }
        Change::DeleteRecords => {
            let all = scan(&client, None).await.unwrap();
            let (partition, offset) = pick(&Vec::from_iter(all.into_keys()));
            client.delete_records(TOPIC, partition, offset).await.unwrap();
        }
        Change::RestartNode => {
            let id = pick(&Vec::from_iter(cluster.ids()));
            cluster.node(id).kill();
            write(&client).await;
            cluster.start_all().await;
        }
        Change::Wait => sleep(Duration::from_secs(12)).await,
        Change::FailOver => {}
    }
    compare(cluster, change).await;
}

/// Stores some batches with several keys, some of which have tombstones.
async fn write(client: &Client) {
    let mut rng = kernel::rng();
    let value = noise(500);
    for _ in 0..6 {
        let keys = Vec::from_iter((0..=rng.below(12)).map(|_| rng.below(KEYS).to_string()));
        let records = keys.iter().map(|key| ProducerRecord {
            key: Some(key.as_bytes()),
            value: (rng.below(8) > 0).then_some(value.as_bytes()),
            ..ProducerRecord::default()
        });
        let records = Vec::from_iter(records);
        let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
        for record in &records {
            drop(producer.send(record).await.unwrap());
        }
        producer.close(Duration::MAX).await.unwrap();
    }
}

/// Compares reads by key through each node with a scan.
async fn compare(cluster: &Cluster, change: Change) {
    for node in cluster.running() {
        let config = tls::client_config(vec![node.address().to_string()]);
        let config = ClientConfig { discovers_nodes: false, ..config };
        let client = Client::new(config).unwrap();
        let key = Bytes::from(pick(&[0, 1, kernel::rng().below(KEYS + 1)]).to_string());
        // Compaction can change the log during the comparison, which is then repeated.
        wait_for("reads of a log that stays the same", async || {
            let before = scan(&client, None).await?;
            let by_key = scan(&client, Some((&key, false))).await?;
            let in_partition = scan(&client, Some((&key, true))).await?;
            let latest = client.latest(TOPIC, key.clone(), false).await?.record;
            let mut expected = scan(&client, None).await?;
            anyhow::ensure!(expected.keys().eq(before.keys()), "the log has changed");
            expected.retain(|_, record| record.key.as_ref() == Some(&key));
            let places = |records: &BTreeMap<Place, Record>| {
                BTreeSet::from_iter(records.clone().into_keys())
            };
            assert_eq!(places(&by_key), places(&expected), "{key:?} after {change:?}");
            assert_eq!(places(&in_partition), places(&expected), "{key:?} after {change:?}");
            let last =
                expected.values().max_by_key(|it| (it.append_time_ms, it.partition, it.offset));
            let last = last.filter(|record| record.value.is_some());
            let place = |record: &Record| (record.partition, record.offset, record.value.clone());
            assert_eq!(latest.as_ref().map(place), last.map(place), "{key:?} after {change:?}");
            Ok(())
        })
        .await;
    }
}

/// Replays the topic, or a key with the option `in_key_partition`.
async fn scan(
    client: &Client,
    key: Option<(&Bytes, bool)>,
) -> Result<BTreeMap<Place, Record>, Error> {
    let mut replay = client.replay(ConsumerConfig {
        key: key.map(|(key, _)| key.clone()),
        in_key_partition: key.is_some_and(|(_, in_partition)| in_partition),
        ..ConsumerConfig::new(TOPIC, OffsetSpec::Earliest)
    });
    let mut records = BTreeMap::new();
    while let Some(event) = replay.next().await? {
        if let Event::Record(record) = event {
            let repeated = records.insert((record.partition, record.offset), record);
            assert_eq!(repeated, None);
        }
    }
    Ok(records)
}
