//! Topics that hold the latest record of each key, while their replicas are killed, moved and
//! damaged.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu::batch::Record;
use quipu::client::{Client, DeliveryFuture, NewTopic, ProducerConfig};
use quipu::proto::v1::FindProblemsRequest;
use quipu_testing::load::TOPIC;
use quipu_testing::replicas::read_replica;
use quipu_testing::{leader, wait_for};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::cluster::Cluster;

const KEYS: u64 = 50;
/// So that a segment of 1 MiB has few records.
const VALUE_BYTES: usize = 16_000;
const IN_FLIGHT: usize = 32;
/// The pause after [`IN_FLIGHT`] records. Without it, the writer is faster than compaction, and the
/// simulated disks fill the memory.
const PAUSE: Duration = Duration::from_millis(50);

/// The latest value of each key, and the number of records.
type Table = BTreeMap<String, String>;

/// Produces values, deletes keys, and remembers what was acknowledged.
struct Writer {
    history: Arc<Mutex<(Table, u64)>>,
    is_over: Arc<Mutex<bool>>,
    task: JoinHandle<()>,
}

impl Writer {
    async fn start(client: &Client) -> Self {
        let history = Arc::new(Mutex::new((Table::new(), 0)));
        let is_over = Arc::new(Mutex::new(false));
        let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
        let (known, ends) = (history.clone(), is_over.clone());
        let task = tokio::spawn(async move {
            let mut waiting = VecDeque::new();
            for n in 1_u64.. {
                let is_over = *ends.lock().unwrap();
                while waiting.len() >= IN_FLIGHT || (is_over && !waiting.is_empty()) {
                    let (sent, key, value): (DeliveryFuture, String, Option<String>) =
                        waiting.pop_front().unwrap();
                    sent.await.unwrap();
                    let (table, count) = &mut *known.lock().unwrap();
                    *count += 1;
                    match value {
                        Some(value) => drop(table.insert(key, value)),
                        None => drop(table.remove(&key)),
                    }
                }
                if is_over {
                    break;
                }
                if n % IN_FLIGHT as u64 == 0 {
                    sleep(PAUSE).await;
                }
                // Some keys change seldom, and each seventh record deletes its key.
                let key = if n % 3 == 0 { n / 3 % KEYS } else { n % 5 };
                let key = format!("key {key}");
                let value = (n % 7 != 0).then(|| value_of(n));
                let value_bytes = value.as_deref().map(str::as_bytes);
                let record =
                    Record { key: Some(key.as_bytes()), value: value_bytes, ..Record::default() };
                let sent = producer.send_to(0, &record).await.unwrap();
                waiting.push_back((sent, key, value));
            }
        });
        Self { history, is_over, task }
    }

    fn count(&self) -> u64 {
        self.history.lock().unwrap().1
    }

    /// Waits until many more records are acknowledged.
    async fn progress(&self, records: u64) {
        let goal = self.count() + records;
        wait_for(&format!("{goal} records"), async || {
            assert!(!self.task.is_finished(), "the producer has failed");
            self.count() >= goal
        })
        .await;
    }

    async fn stop(self) -> (Table, u64) {
        *self.is_over.lock().unwrap() = true;
        self.task.await.unwrap();
        let history = self.history.lock().unwrap();
        history.clone()
    }
}

/// Returns a value that compression does not make much shorter.
fn value_of(n: u64) -> String {
    let number = |part: u64| (1_000 * n + part).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (0..VALUE_BYTES as u64 / 16).map(|part| format!("{:016x}", number(part))).collect()
}

/// Reads the whole partition from the replica of one node. Returns the table and the number of
/// records.
async fn read_from(cluster: &mut Cluster, node: u64, end: u64) -> Result<(Table, u64), String> {
    let address = cluster.node(node).address();
    let (mut table, mut count) = (Table::new(), 0);
    read_replica(address, (TOPIC, 0), end, |_, key, value| {
        match value {
            Some(value) => drop(table.insert(key.to_owned(), value.to_owned())),
            None => drop(table.remove(key)),
        }
        count += 1;
    })
    .await?;
    Ok((table, count))
}

/// Waits until the replicas of all `nodes` have the expected table, and nothing else. Also the
/// records that delete their keys must be gone. Only the last record of the log stays in any case.
async fn expect_table(cluster: &mut Cluster, nodes: &[u64], expected: &Table, end: u64) {
    let records_max = expected.len() as u64 + 1;
    for node in nodes {
        wait_for(&format!("at most {records_max} records on node {node}"), async || {
            let (table, count) = read_from(cluster, *node, end).await?;
            let differs = |key: &&String| table.get(*key) != expected.get(*key);
            let wrong: Vec<_> = table.keys().chain(expected.keys()).filter(differs).collect();
            assert!(wrong.is_empty(), "node {node} has other values of {wrong:?}");
            if count <= records_max { Ok(()) } else { Err(format!("{count} records")) }
        })
        .await;
    }
}

/// Checks that a node has copied compacted records from another one.
fn expect_copy(cluster: &mut Cluster, node: u64) {
    let log = cluster.node(node).log();
    assert!(log.contains("copied compacted records"), "node {node} has copied nothing");
}

/// Starts nodes with a compacted topic. Also returns the id of its log.
async fn start(nodes: u64) -> (Cluster, Client, String) {
    let cluster = Cluster::start_with(nodes, |config| {
        config.compaction.delay = Duration::from_millis(500);
        config.compaction.memory_bytes = 4 << 20;
    })
    .await;
    let client = cluster.client();
    let topic = NewTopic::new(TOPIC)
        .partitions(1)
        .replicas(3)
        .config("cleanup.policy", "compact")
        .config("max.compaction.lag.ms", "1")
        .config("delete.retention.ms", "1000");
    let topic = client.create_topic(topic).await.unwrap();
    let log = topic.partitions[0].log_id.clone();
    (cluster, client, log)
}

/// Returns the compacted files or the segments of a log, in order.
fn files(cluster: &mut Cluster, node: u64, log: &str, are_compacted: bool) -> Vec<PathBuf> {
    let mut files = cluster.node(node).segments(log);
    files.retain(|path| path.to_string_lossy().contains("/compacted-") == are_compacted);
    files
}

#[apply(simulated)]
async fn a_replica_that_was_away_and_a_new_one_get_all_keys() {
    let (mut cluster, client, log) = start(4).await;
    client.move_partition(TOPIC, 0, vec![1, 2, 3]).await.unwrap();
    let writer = Writer::start(&client).await;
    writer.progress(200).await;
    let away = 2;
    cluster.node(away).kill();
    // This node can have all entries of the segments that the others have now, but not those of
    // their next segments.
    for _ in 0..2 {
        writer.progress(100).await;
        let last = [1, 3].map(|node| (node, files(&mut cluster, node, &log, false).pop().unwrap()));
        while last.iter().any(|(node, path)| cluster.node(*node).segments(&log).contains(path)) {
            writer.progress(100).await;
        }
    }
    cluster.node(away).start();
    cluster.wait_until_healthy().await;
    writer.progress(200).await;
    client.move_partition(TOPIC, 0, vec![4, 2, 3]).await.unwrap();
    wait_for("the move", async || leader(&client, TOPIC, 0).await == 4).await;
    let (table, records) = writer.stop().await;
    expect_table(&mut cluster, &[4, 2, 3], &table, records).await;
    expect_copy(&mut cluster, away);
    expect_copy(&mut cluster, 4);
}

#[apply(simulated)]
async fn a_damaged_compacted_file_is_replaced() {
    let (mut cluster, client, log) = start(3).await;
    let writer = Writer::start(&client).await;
    writer.progress(600).await;
    let (table, records) = writer.stop().await;
    expect_table(&mut cluster, &[1, 2, 3], &table, records).await;
    let victim = leader(&client, TOPIC, 0).await;
    cluster.node(victim).kill();
    for path in files(&mut cluster, victim, &log, true) {
        cluster.node(victim).disk.files.damage(&path, |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle..middle + 100].fill(0x55);
        });
    }
    cluster.node(victim).start();
    cluster.wait_until_healthy().await;
    expect_table(&mut cluster, &[victim], &table, records).await;
    let is_replaced = async || cluster.node(victim).log().contains("copied compacted records");
    wait_for("the replacement of the file", is_replaced).await;
}

/// The other replicas compact and delete the same segment, so its entries cannot be repaired.
#[apply(simulated)]
async fn a_damaged_segment_is_replaced_by_compacted_records() {
    let (mut cluster, client, log) = start(3).await;
    let set_policy = async |policy: &str| {
        let config = [("cleanup.policy".to_owned(), policy.to_owned())].into();
        client.alter_topic(TOPIC, config, Vec::new()).await.unwrap();
    };
    set_policy("delete").await;
    let writer = Writer::start(&client).await;
    writer.progress(600).await;
    let (table, records) = writer.stop().await;
    let victim = 1;
    for node in cluster.ids() {
        wait_for("all records", async || read_from(&mut cluster, node, records).await).await;
    }
    cluster.node(victim).kill();
    let damaged = files(&mut cluster, victim, &log, false).swap_remove(1);
    cluster.node(victim).disk.files.damage(&damaged, |bytes| bytes[100_000..100_100].fill(0x55));
    let segments = [2, 3].map(|node| (node, files(&mut cluster, node, &log, false).swap_remove(2)));
    set_policy("compact").await;
    for (node, path) in segments {
        wait_for("a deleted segment", async || !cluster.node(node).segments(&log).contains(&path))
            .await;
    }

    // The replica that is down also keeps the records that delete their keys.
    let doctor = async || {
        let found = client.call(FindProblemsRequest::default()).await.ok()?;
        format!("{found:?}").contains("stay until the replica on node 1 works again").then_some(())
    };
    wait_for("the cause in the findings", doctor).await;
    cluster.node(victim).start();
    expect_table(&mut cluster, &[1, 2, 3], &table, records).await;
    expect_copy(&mut cluster, victim);
}

#[apply(simulated)]
async fn a_replica_catches_up_although_the_leader_compacts_all_the_time() {
    let (mut cluster, client, _) = start(3).await;
    cluster.node(3).kill();
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let write = async move || {
        let value = value_of(1);
        let record =
            Record { key: Some(b"key"), value: Some(value.as_bytes()), ..Record::default() };
        producer.send(&record).await.unwrap().await.unwrap();
        sleep(Duration::from_millis(100)).await;
    };
    for _ in 0..50 {
        write().await;
    }
    let forever = async {
        loop {
            write().await;
        }
    };
    tokio::select! {
        () = cluster.start_all() => expect_copy(&mut cluster, 3),
        () = forever => {}
    }
}
