//! A topic that holds the latest record of each key, and the check that no key is lost, outdated or
//! back after its deletion.
//!
//! Each writer has its own keys, and numbers their values.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use quipu::client::{OffsetSpec, Producer, ProducerConfig, ProducerRecord};
use quipu::proto::v1::CreateTopicRequest;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::replicas::read_replica;
use crate::workloads::TIMEOUT;
use crate::workloads::clients::Shared;
use crate::workloads::workers::create;
use crate::{Rng, Wait};

const TOPIC: &str = "table";
const PARTITIONS: u32 = 2;
const WRITERS: u64 = 4;
const KEYS: u64 = 12;
/// So that a segment of 1 MiB has few records.
const VALUE_BYTES: usize = 8_000;

/// The latest change of each key that the writers know, by partition and key.
type Table = BTreeMap<(u32, String), Change>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Change {
    number: u64,
    is_deletion: bool,
    /// False until the cluster has acknowledged it.
    is_stored: bool,
}

pub(super) struct TableWorkload {
    shared: Arc<Shared>,
    is_stopped: Arc<AtomicBool>,
    table: Arc<Mutex<Table>>,
    writers: Vec<JoinHandle<()>>,
    reader: JoinHandle<u64>,
}

impl TableWorkload {
    pub(super) async fn start(shared: &Arc<Shared>, rng: &mut Rng) -> Result<Self> {
        let client = shared.client();
        let config = [
            ("cleanup.policy", "compact"),
            ("max.compaction.lag.ms", "1"),
            ("delete.retention.ms", "1000"),
        ];
        let topic = CreateTopicRequest {
            name: TOPIC.to_owned(),
            partition_count: PARTITIONS,
            replication_factor: 3,
            config: config.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..CreateTopicRequest::default()
        };
        create(async || client.create_topic(topic.clone()).await.map(drop)).await?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let table = Arc::new(Mutex::new(Table::new()));
        let writers = (0..WRITERS).map(|writer| {
            let rng = Rng::new(rng.next());
            tokio::spawn(write(shared.clone(), writer, rng, table.clone(), is_stopped.clone()))
        });
        let writers = writers.collect();
        let rng = Rng::new(rng.next());
        let reader = tokio::spawn(read(shared.clone(), rng, table.clone(), is_stopped.clone()));
        Ok(Self { shared: shared.clone(), is_stopped, table, writers, reader })
    }

    /// Stops the clients, and checks the table of each replica. All faults must have ended.
    pub(super) async fn stop(self) -> Result<()> {
        self.is_stopped.store(true, Ordering::SeqCst);
        for writer in self.writers {
            writer.await?;
        }
        let reads = self.reader.await?;
        let table = self.table.lock().unwrap().clone();
        let ends = self.shared.client().list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
        let written: u64 = ends.iter().map(|end| end.offset).sum();
        let mut kept = Vec::new();
        for address in self.shared.servers() {
            let mut count = 0;
            for end in &ends {
                let read = async || Found::read(address, end.partition, end.offset).await;
                let found = Wait::with_limit("a replica of the table", TIMEOUT).until(read).await?;
                found.check(&self.shared, &table, &format!("the node at {address}"));
                count += found.records;
            }
            kept.push(count);
        }
        println!("table: {written} records, of which the nodes keep {kept:?}; {reads} reads");
        Ok(())
    }
}

/// Changes keys until the workload stops.
async fn write(
    shared: Arc<Shared>,
    writer: u64,
    mut rng: Rng,
    table: Arc<Mutex<Table>>,
    is_stopped: Arc<AtomicBool>,
) {
    let mut producer: Option<Producer> = None;
    // A key whose last change may be stored later, or never, is not used again.
    let mut names: Vec<_> = (0..KEYS).map(|key| format!("{writer}.{key}")).collect();
    for number in 1.. {
        if is_stopped.load(Ordering::SeqCst) {
            break;
        }
        // Some keys change seldom.
        let index = rng.below(KEYS) * rng.below(KEYS) / KEYS;
        let name = &mut names[index as usize];
        let partition = (index % u64::from(PARTITIONS)) as u32;
        let is_deletion = rng.chance(250);
        let value = (!is_deletion).then(|| value_of(number, &mut rng));
        let change = |is_stored| {
            let change = Change { number, is_deletion, is_stored };
            table.lock().unwrap().insert((partition, name.clone()), change);
        };
        change(false);
        let sent = async {
            let producer = match &mut producer {
                Some(producer) => producer,
                None => {
                    let config = ProducerConfig::new(TOPIC);
                    producer.insert(shared.client().producer(config).await?)
                }
            };
            let (key, value) = (Some(name.as_bytes()), value.as_deref().map(str::as_bytes));
            let record = ProducerRecord { key, value, ..ProducerRecord::default() };
            producer.send_to(partition, &record).await?.await
        };
        if sent.await.is_ok() {
            change(true);
        } else {
            producer = None;
            name.push('+');
            sleep(Duration::from_millis(100)).await;
        }
        shared.think(Duration::from_millis(rng.below(20))).await;
    }
}

/// Returns a number, and text that compression does not make much shorter.
fn value_of(number: u64, rng: &mut Rng) -> String {
    let text = (0..VALUE_BYTES / 16).map(|_| format!("{:016x}", rng.next()));
    format!("{number} {}", text.collect::<String>())
}

/// Reads a partition of a random replica again and again, and checks what nobody has changed
/// meanwhile.
async fn read(
    shared: Arc<Shared>,
    mut rng: Rng,
    table: Arc<Mutex<Table>>,
    is_stopped: Arc<AtomicBool>,
) -> u64 {
    let mut reads = 0;
    while !is_stopped.load(Ordering::SeqCst) {
        shared.think(Duration::from_millis(300)).await;
        let partition = rng.below(PARTITIONS.into()) as u32;
        let before = table.lock().unwrap().clone();
        let client = shared.client();
        let Ok(ends) = client.list_offsets(TOPIC, vec![partition], OffsetSpec::Latest).await else {
            continue;
        };
        let Some(node) = rng.pick(&shared.servers()).copied() else { continue };
        let Ok(found) = Found::read(node, partition, ends[0].offset).await else { continue };
        let mut unchanged = table.lock().unwrap().clone();
        unchanged.retain(|key, change| before.get(key) == Some(change));
        found.check(&shared, &unchanged, &format!("a reader of {node}"));
        reads += 1;
    }
    reads
}

/// The numbers of the keys in a partition of a replica.
struct Found {
    partition: u32,
    keys: BTreeMap<String, u64>,
    records: u64,
}

impl Found {
    async fn read(node: SocketAddr, partition: u32, end: u64) -> Result<Self, String> {
        let mut found = Self { partition, keys: BTreeMap::new(), records: 0 };
        let read = read_replica(node, (TOPIC, partition), end, |_, key, value| {
            found.records += 1;
            match value.and_then(|value| value.split(' ').next()) {
                Some(number) => {
                    found.keys.insert(key.to_owned(), number.parse().expect("a number"));
                }
                None => drop(found.keys.remove(key)),
            }
        });
        let read = tokio::time::timeout(TIMEOUT, read).await;
        read.map_err(|_| "a read takes too long".to_owned())??;
        Ok(found)
    }

    /// Reports each stored change of `table` that is missing.
    fn check(&self, shared: &Shared, table: &Table, who: &str) {
        let changes = table.iter().filter(|((partition, _), _)| *partition == self.partition);
        for ((partition, key), change) in changes.filter(|(_, change)| change.is_stored) {
            let found = self.keys.get(key).copied();
            if found != (!change.is_deletion).then_some(change.number) {
                shared.history.report(format!(
                    "table: {who} has {found:?} for key {key} of partition {partition}: {change:?}"
                ));
            }
        }
    }
}
