//! Three nodes that sync before they acknowledge, compared with other servers in all their
//! settings. Many connections send small records to many partitions. The bench also compares the
//! nodes with themselves with many more partitions. At last, it kills one of three servers and
//! measures the longest pause.
//!
//! `cargo bench --bench rivals` starts all servers that it needs. `-- servers`, `-- partitions`,
//! `-- kafka-client`, `-- transactions`, `-- compaction` and `-- pauses` run one part. It ends with a
//! table of ratios to NATS JetStream with three replicas that sync like Quipu's, and to Kafka where
//! both have the same client. Other servers are included if `benches/peers/setup.sh` has installed them.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

mod comparison;
mod directory;
mod kafka;
mod nats;
mod peers;
#[allow(dead_code, reason = "another bench measures nodes alone")]
mod processes;
mod redis;
#[allow(dead_code, reason = "other benches measure streams")]
mod stream;

use std::cell::Cell;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use comparison::{Comparison, Scoreboard, TimedLap, Work};
use directory::BenchDirectory;
use nats::Setup;
use peers::{Driver, KILL_AFTER, Load, PAUSE_LAP, longest_pause, send};
use processes::Nodes;
use quipu::batch::Record;
use quipu::client::{Producer, ProducerConfig};
use quipu::proto::v1::CreateTopicRequest;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Retention size of each of the sixteen partitions.
const FEW_KEPT_BYTES: usize = 16 << 20;
const LOAD: Load = Load { streams: 16, connections: 32, record_bytes: 1024, in_flight: 4_096 };
const LAP: Duration = Duration::from_secs(3);
/// Kafka is slow for some seconds after a pause.
const LONG_LAP: Duration = Duration::from_secs(10);
const ROUNDS: usize = 7;
/// Time for which Kafka works before the race, because the JVM compiles code while it runs.
const WARM_UP: Duration = Duration::from_secs(30);
/// The load while a server is killed: a connection for each partition.
const PAUSED_LOAD: Load = Load { connections: 16, in_flight: 16, ..LOAD };
const PAUSE_ROUNDS: usize = 2;
/// Number of partitions that together should be about as fast as sixteen.
const MANY: u32 = 1_000;
/// Retention size of each of the many partitions. Each receives twice this amount before the
/// measurement, like the sixteen, because new files are slower to write than recycled ones.
const MANY_KEPT_BYTES: usize = 1 << 20;

/// The name of Quipu with files in memory. It has no target.
const IN_MEMORY: &str = "files-in-memory-r3";

/// Measures a part of the bench.
type Part = fn(&mut Scoreboard, &BenchDirectory, &Runtime);

const PARTS: [(&str, Part); 6] = [
    ("servers", throughput),
    ("partitions", partition_counts),
    ("kafka-client", with_kafka_client),
    ("transactions", transactions),
    ("compaction", compaction),
    ("pauses", pauses),
];

fn main() {
    processes::run_role(&[]);
    let mut board = Scoreboard::default();
    let directory = BenchDirectory::new();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let mut arguments = std::env::args();
    let only = arguments.find(|argument| PARTS.iter().any(|(name, _)| name == argument));
    for (name, measure) in PARTS {
        if only.as_ref().is_none_or(|only| only == name) {
            measure(&mut board, &directory, &runtime);
        }
    }
    board.print();
}

fn throughput(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let nodes = Nodes::start(runtime, directory.path(), 3);
    let few = producers(runtime, &nodes, "few", LOAD.streams as u32, Some(FEW_KEPT_BYTES));
    compare_with_others(board, directory, runtime, &few);
}

/// Compares few partitions with many: with the default retention, and with small partitions that delete records.
fn partition_counts(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let nodes = Nodes::start(runtime, &directory.path().join("partitions"), 3);
    let limits = [("default", None, None), ("size", Some(FEW_KEPT_BYTES), Some(MANY_KEPT_BYTES))];
    for (retention, few_bytes, many_bytes) in limits {
        let few = producers(runtime, &nodes, &format!("few-{retention}"), 16, few_bytes);
        let many = producers(runtime, &nodes, &format!("many-{retention}"), MANY, many_bytes);
        if many_bytes.is_some() {
            fill(runtime, &many);
        }
        let few_lap = &mut || Some(runtime.block_on(send(&few, LOAD, LAP)));
        let many_lap = &mut || Some(runtime.block_on(send(&many, LOAD, LAP)));
        let sides: &mut [(&str, TimedLap<'_>)] =
            &mut [("quipu-16", few_lap), ("quipu-1000", many_lap)];
        let parameters = format!("partitions=16,{MANY}/retention={retention}/size=1KiB");
        board.race(&comparison("partitions", parameters, 0.9), sides, ROUNDS);
    }
}

/// Creates clients with a connection each that send to a topic.
fn producers(
    runtime: &Runtime,
    nodes: &Nodes,
    topic: &str,
    partitions: u32,
    kept_bytes: Option<usize>,
) -> Vec<Producer> {
    let limit = kept_bytes.map(|bytes| ("retention_bytes".to_owned(), bytes.to_string()));
    let client = nodes.client(runtime);
    let request = CreateTopicRequest {
        name: topic.to_owned(),
        partition_count: partitions,
        replication_factor: 3,
        config: limit.into_iter().collect(),
        ..CreateTopicRequest::default()
    };
    runtime.block_on(client.create_topic(request)).unwrap();
    let make = |_| {
        let client = nodes.client(runtime);
        runtime.block_on(client.producer(ProducerConfig::new(topic))).unwrap()
    };
    let producers: Vec<_> = (0..LOAD.connections).map(make).collect();
    let meet = async {
        producers.iter().cloned().map(register_with_all).collect::<JoinSet<()>>().join_all().await
    };
    runtime.block_on(meet);
    producers
}

/// Sends a record to each partition, which registers the producer there.
async fn register_with_all(producer: Producer) {
    let record = Record { value: Some(b"hello"), ..Record::default() };
    let mut waiting = Vec::new();
    for partition in 0..producer.partitions() {
        waiting.push(producer.send_to(partition, &record).await.unwrap());
    }
    for delivery in waiting {
        delivery.await.unwrap();
    }
}

/// Sends enough records that all partitions delete old segments.
fn fill(runtime: &Runtime, producers: &[Producer]) {
    let records = 2 * MANY_KEPT_BYTES * MANY as usize / LOAD.record_bytes;
    let mut sent = 0;
    while sent < records {
        println!("filling {MANY} partitions: {}%", 100 * sent / records);
        sent += runtime.block_on(send(producers, LOAD, LAP)).operations as usize;
    }
}

fn compare_with_others(
    board: &mut Scoreboard,
    directory: &BenchDirectory,
    runtime: &Runtime,
    producers: &[Producer],
) {
    let root = directory.path();
    let nats = |replicas, is_synced| nats::start(root, Setup { replicas, is_synced }, LOAD);
    let mut others = [
        ("nats-r3-synced", nats(3, true)),
        ("nats-r3-default", nats(3, false)),
        ("nats-r1-synced", nats(1, true)),
        ("nats-r1-default", nats(1, false)),
        ("kafka-r3-synced", warm_up(kafka::start(root, true, LOAD))),
        ("kafka-r3-default", warm_up(kafka::start(root, false, LOAD))),
        ("redis-synced", redis::start(root, true, LOAD)),
        ("redis-everysec", redis::start(root, false, LOAD)),
    ];
    let others = others.iter_mut().filter_map(|(name, driver)| Some((*name, driver.as_mut()?)));
    let lap_of = |driver: &mut Driver| driver.publish(LAP);
    let mut laps: Vec<_> = others.map(|(name, driver)| (name, || lap_of(driver))).collect();
    let (nodes, _files) = Nodes::start_in_memory(runtime);
    let in_memory =
        self::producers(runtime, &nodes, "few", LOAD.streams as u32, Some(FEW_KEPT_BYTES));
    let memory_lap = &mut || Some(runtime.block_on(send(&in_memory, LOAD, LAP)));
    let quipu_lap = &mut || Some(runtime.block_on(send(producers, LOAD, LAP)));
    let mut sides: Vec<(&str, TimedLap<'_>)> = Vec::new();
    for (name, lap) in &mut laps {
        sides.push((name, lap));
    }
    sides.push((IN_MEMORY, memory_lap));
    sides.push(("quipu-r3-synced", quipu_lap));
    let Load { streams, connections, in_flight, .. } = LOAD;
    let parameters =
        format!("partitions={streams}/connections={connections}/in-flight={in_flight}/size=1KiB");
    board.race(&comparison("rivals", parameters, 8.0), &mut sides, ROUNDS);
}

/// Compares Quipu, which syncs, with Kafka's default, which does not. Both get their records from librdkafka.
fn with_kafka_client(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path().join("kafka-client");
    std::fs::create_dir_all(&root).unwrap();
    let nodes = Nodes::start(runtime, &root, 3);
    let quipu = warm_up(kafka::drive(&nodes.addresses, Vec::new(), &root, LOAD));
    let kafka = warm_up(kafka::start(&root, false, LOAD));
    let (in_memory, files) = Nodes::start_in_memory(runtime);
    let memory = kafka::drive(&in_memory.addresses, Vec::new(), files.path(), LOAD);
    let (Some(mut quipu), Some(mut kafka), Some(mut memory)) = (quipu, kafka, memory) else {
        return;
    };
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("kafka-r3-default", &mut || kafka.publish(LONG_LAP)),
        (IN_MEMORY, &mut || memory.publish(LONG_LAP)),
        ("quipu-r3-synced", &mut || quipu.publish(LONG_LAP)),
    ];
    let parameters = format!("partitions={}/connections={}", LOAD.streams, LOAD.connections);
    board.race(&comparison("kafka-client", parameters, 3.0), sides, ROUNDS);
}

/// Compares the transactions of eight producers of the Java client. Each has 100 records in two partitions.
fn transactions(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let load = ("transactions", [8, 100]);
    let root = directory.path().join(load.0);
    let Some((servers, brokers)) = kafka::start_brokers(&root.join("kafka"), "") else { return };
    let kafka = warm_up(kafka::drive_java(&servers, brokers, &root, load));
    let nodes = Nodes::start(runtime, &root, 3);
    let quipu = warm_up(kafka::drive_java(&nodes.addresses, Vec::new(), &root, load));
    let (Some(mut quipu), Some(mut kafka)) = (quipu, kafka) else { return };
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("kafka-r3-default", &mut || kafka.publish(LONG_LAP)),
        ("quipu-r3-synced", &mut || quipu.publish(LONG_LAP)),
    ];
    let parameters = "producers=8/records=100".to_owned();
    board.race(&Comparison { bytes: 0, ..comparison(load.0, parameters, 1.0) }, sides, 3);
}

/// Compares a topic with 3 million updates of 100,000 keys: the time until it is written and compacted, the size of a
/// replica, and the disk space of all three servers half a minute later. Both servers compact as early as they can.
fn compaction(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let measure = |servers: &[String], processes, root: &Path| {
        let mut driver =
            kafka::drive_java(servers, processes, root, ("table", [100_000, 3_000_000]))?;
        let took = driver.publish(LAP)?.took;
        std::thread::sleep(WARM_UP);
        let bytes = driver.publish(Duration::ZERO)?.operations;
        Some([took.as_secs_f64(), bytes as f64 / 1e6, disk_bytes(root) as f64 / 1e6])
    };
    let root = directory.path().join("compaction-kafka");
    let settings = "log.cleaner.backoff.ms=100\nlog.segment.delete.delay.ms=0";
    let kafka = kafka::start_brokers(&root, settings);
    let Some(kafka) = kafka.and_then(|(servers, brokers)| measure(&servers, brokers, &root)) else {
        return;
    };
    let root = directory.path().join("compaction-quipu");
    let nodes = Nodes::start_with(runtime, &root, 3, &["--storage-compaction-delay=1s"]);
    let Some(quipu) = measure(&nodes.addresses, Vec::new(), &root) else { return };
    let figures = [("compaction/time", "s"), ("compaction/size", "MB"), ("compaction/disk", "MB")];
    for (n, (id, unit)) in figures.into_iter().enumerate() {
        board.note_figure(id, unit, quipu[n], kafka[n]);
    }
}

/// Returns the space that the files below a path take on the disk, without the fixed reserve of nodes for a full disk.
fn disk_bytes(path: &Path) -> u64 {
    let own = path.metadata().map_or(0, |file| file.blocks() * 512);
    let inner = std::fs::read_dir(path).into_iter().flatten().flatten();
    own + inner
        .filter(|entry| entry.file_name() != "reserve")
        .map(|entry| disk_bytes(&entry.path()))
        .sum::<u64>()
}

fn warm_up(driver: Option<Driver>) -> Option<Driver> {
    let mut driver = driver?;
    driver.publish(WARM_UP)?;
    Some(driver)
}

/// Measures the longest pause after `kill -9` of one of three servers. Each lap starts new servers.
fn pauses(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let laps = Cell::new(0);
    let root = || {
        laps.set(laps.get() + 1);
        directory.path().join(format!("pause-{}", laps.get()))
    };
    let nats = |is_synced| {
        nats::start(&root(), Setup { replicas: 3, is_synced }, PAUSED_LOAD)?.longest_pause()
    };
    let kafka = |is_synced| kafka::start(&root(), is_synced, PAUSED_LOAD)?.longest_pause();
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("nats-r3-synced", &mut || nats(true)),
        ("nats-r3-default", &mut || nats(false)),
        ("kafka-r3-synced", &mut || kafka(true)),
        ("kafka-r3-default", &mut || kafka(false)),
        ("quipu-r3-synced", &mut || Some(pause_of_quipu(&root(), runtime))),
    ];
    let parameters = format!("partitions={}", PAUSED_LOAD.streams);
    let comparison = Comparison { bytes: 0, ..comparison("pause-after-kill", parameters, 1.0) };
    board.race(&comparison, sides, PAUSE_ROUNDS);
}

fn pause_of_quipu(root: &Path, runtime: &Runtime) -> Work {
    std::fs::create_dir_all(root).unwrap();
    let mut nodes = Nodes::start(runtime, root, 3);
    let partitions = PAUSED_LOAD.streams as u32;
    let producers = producers(runtime, &nodes, "paused", partitions, Some(FEW_KEPT_BYTES));
    let end = Instant::now() + PAUSE_LAP;
    let _inside = runtime.enter();
    let send = |(partition, producer)| longest_pause(producer, partition, end);
    let tasks: JoinSet<Duration> = (0..partitions).zip(producers).map(send).collect();
    std::thread::sleep(KILL_AFTER);
    nodes.kill(1);
    let pauses = runtime.block_on(tasks.join_all());
    Work { operations: 1, took: pauses.into_iter().max().expect("there are partitions") }
}

fn comparison(group: &'static str, parameters: String, target: f64) -> Comparison {
    Comparison { group, parameters, operations: 1, bytes: LOAD.record_bytes as u64, target }
}
