//! Three nodes that sync before they acknowledge, compared with other servers.
//!
//! `cargo bench -p quipu-benches --bench rivals` starts all servers that it needs, and runs all
//! [`PARTS`]. Names select parts: `-- streams queues`. The bench ends with a table of ratios to the
//! first side of each race, and draws a chart in `target/benchmarks.svg`. Other servers are
//! included if `benches/rivals/drivers/setup.sh` has installed them. All servers keep their records
//! during a part, which needs up to 50 GB of disk space. `support/inputs.rs` describes the values.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

mod backlog;
mod chart;
mod conditional;
mod defaults;
mod kafka;
mod libraries;
mod perftest;
mod rabbitmq;
mod redis;

use std::cell::Cell;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _};
use quipu::batch::Record;
use quipu::client::{ConsumerConfig, NewTopic, OffsetSpec, Producer, ProducerConfig};
use quipu::proto::v1::{CreateTopicRequest, ErrorReason};
use quipu_benches::comparison::{Comparison, Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::nats::Setup;
use quipu_benches::peers::{Driver, KILL_AFTER, Load, PAUSE_LAP, longest_pause, send, send_with};
use quipu_benches::processes::{Nodes, Process};
use quipu_benches::workers::Workers;
use quipu_benches::{nats, peers, processes};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Retention size of each of the sixteen partitions.
const FEW_KEPT_BYTES: usize = 16 << 20;
const LOAD: Load = Load {
    streams: 16,
    connections: 32,
    record_bytes: 1024,
    in_flight: 4_096,
    input: Input::Events,
};
/// The values of [`LOAD`], for Kafka's Java client.
const VALUES: (Input, usize) = (LOAD.input, LOAD.record_bytes);
const QUEUE_LOAD: Load = Load { streams: 4, connections: 16, in_flight: 16 * 16, ..LOAD };
const LAP: Duration = Duration::from_secs(3);
/// Kafka is slow for some seconds after a pause.
const LONG_LAP: Duration = Duration::from_secs(7);
const ROUNDS: usize = 3;
/// Time for which Kafka works before the race, because the JVM compiles code while it runs.
const WARM_UP: Duration = Duration::from_secs(45);
/// The load while a server is killed: a connection for each partition.
const PAUSED_LOAD: Load = Load { connections: 16, in_flight: 16, ..LOAD };
const PAUSE_ROUNDS: usize = 1;
/// Number of partitions that together should be about as fast as sixteen.
const MANY: u32 = 1_000;
/// Retention size of each of the many partitions. Each receives twice this amount before the
/// measurement, like the sixteen, because new files are slower to write than recycled ones.
const MANY_KEPT_BYTES: usize = 1 << 20;

/// Measures a part of the bench.
type Part = fn(&mut Scoreboard, &BenchDirectory, &Runtime);

const PARTS: [(&str, Part); 20] = [
    ("defaults", defaults::with_events),
    ("logs", defaults::with_logs),
    ("random", defaults::with_random_bytes),
    ("streams", streams),
    ("keys-256", |board, directory, runtime| keys(board, directory, runtime, 256)),
    ("keys-1000", |board, directory, runtime| keys(board, directory, runtime, 1_000)),
    ("fan-out", fan_out),
    ("queues", queues),
    ("backlog", backlog::compare),
    ("perftest", perftest::compare),
    ("topics", topics),
    ("settings", other_settings),
    ("partitions", partition_counts),
    ("kafka-client", with_kafka_client),
    ("libraries", libraries::compare),
    ("thin-libraries", libraries::compare_thin),
    ("conditional", conditional::compare),
    ("transactions", transactions),
    ("compaction", compaction),
    ("pauses", pauses),
];

fn main() {
    processes::run_role(&[]);
    let mut board = Scoreboard::default();
    // This takes time, which must not count for a lap.
    LOAD.values();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let is_named = |name| std::env::args().any(|argument| argument == name);
    let runs_all = !PARTS.iter().any(|(name, _)| is_named(*name));
    for (name, measure) in PARTS {
        if runs_all || is_named(name) {
            measure(&mut board, &BenchDirectory::create(), &runtime);
        }
    }
    board.print();
    if let Some(image) = chart::draw(&board) {
        let path = quipu_benches::project_path("target/benchmarks.svg");
        std::fs::write(&path, image).unwrap();
        println!("a chart is in {}", path.display());
    }
}

/// Races Quipu against the other servers that have started, each with a command of its driver.
fn race(
    board: &mut Scoreboard,
    comparison: &Comparison,
    others: &mut [(&str, Option<Driver>)],
    (command, number): (&str, u128),
    mut quipu: impl FnMut() -> Work,
) {
    let others = others.iter_mut().filter_map(|(name, driver)| Some((*name, driver.as_mut()?)));
    let mut laps: Vec<_> =
        others.map(|(name, driver)| (name, move || driver.run(command, number))).collect();
    let mut sides: Vec<_> =
        laps.iter_mut().map(|(name, lap)| (*name, lap as TimedLap<'_>)).collect();
    let quipu = &mut || Some(quipu());
    sides.push(("quipu-r3-synced", quipu));
    board.race(comparison, &mut sides, ROUNDS);
}

/// Compares records without keys, which make large batches.
fn streams(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path();
    let nats = |is_synced| nats::start(root, Setup { replicas: 3, is_synced }, LOAD);
    let others = &mut [
        ("kafka-r3-default", warm_up(kafka::start(root, false, LOAD))),
        ("nats-r3-default", nats(false)),
        ("nats-r3-synced", nats(true)),
    ];
    race_streams(board, &comparison("streams", "partitions=16", 2.0), others, root, runtime);
}

/// Like [`streams`], with less common settings of the other servers.
fn other_settings(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path();
    let nats = |is_synced| nats::start(root, Setup { replicas: 1, is_synced }, LOAD);
    let others = &mut [
        ("kafka-r3-synced", warm_up(kafka::start(root, true, LOAD))),
        ("nats-r1-synced", nats(true)),
        ("nats-r1-default", nats(false)),
        ("redis-synced", redis::start(root, true, LOAD)),
        ("redis-everysec", redis::start(root, false, LOAD)),
    ];
    race_streams(board, &comparison("settings", "partitions=16", 2.0), others, root, runtime);
}

fn race_streams(
    board: &mut Scoreboard,
    comparison: &Comparison,
    others: &mut [(&str, Option<Driver>)],
    root: &Path,
    runtime: &Runtime,
) {
    let nodes = Nodes::start(runtime, root, 3);
    let producers = producers(runtime, &nodes, "few", LOAD.streams as u32, None);
    let quipu = || runtime.block_on(send(&producers, LOAD, LAP));
    race(board, comparison, others, ("lap", LAP.as_millis()), quipu);
}

/// Compares records with keys. They spread over all partitions, so batches are small.
fn keys(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime, partitions: u32) {
    let load = Load { streams: partitions as usize, connections: 4, ..LOAD };
    let numbers = [load.streams, load.connections, load.record_bytes, load.in_flight];
    let kafka = warm_kafka(directory, |servers, brokers, root| {
        kafka::drive_java(servers, brokers, root, ("keys", &numbers), VALUES)
    });
    let nodes = Nodes::start(runtime, directory.path(), 3);
    let mut producers = producers(runtime, &nodes, "keyed", partitions, None);
    producers.truncate(load.connections);
    let quipu = || runtime.block_on(send_with(&producers, load, LAP, true));
    let comparison = comparison("keys", format!("partitions={partitions}"), 2.0);
    race(board, &comparison, &mut [kafka], ("lap", LAP.as_millis()), quipu);
}

/// Compares deliveries to consumers that wait at the end of one partition.
fn fan_out(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let load = Load { streams: 1, connections: 50, in_flight: 1, ..LOAD };
    let kafka = warm_kafka(directory, |servers, brokers, root| {
        kafka::drive_as("kafka-fan-out", servers, brokers, root, load)
    });
    let nodes = Nodes::start(runtime, directory.path(), 3);
    let client = nodes.client(runtime);
    runtime.block_on(client.create_topic(NewTopic::new("news").partitions(1))).unwrap();
    let config = ProducerConfig { linger: Duration::ZERO, ..ProducerConfig::new("news") };
    let producer = runtime.block_on(client.producer(config)).unwrap();
    let consumer = |_| {
        let _inside = runtime.enter();
        nodes.client(runtime).consumer(ConsumerConfig::new("news", OffsetSpec::Earliest))
    };
    let mut consumers: Vec<_> = (0..load.connections).map(consumer).collect();
    let quipu = || runtime.block_on(peers::fan_out(&producer, &mut consumers, LAP));
    let comparison = comparison("fan-out", "consumers=50", 2.0);
    race(board, &comparison, &mut [kafka], ("lap", LAP.as_millis()), quipu);
}

/// Starts Kafka with its defaults and a driver, and warms Kafka up.
fn warm_kafka(
    directory: &BenchDirectory,
    drive: impl FnOnce(&[String], Vec<Process>, &Path) -> Option<Driver>,
) -> (&'static str, Option<Driver>) {
    let root = directory.path().join("kafka");
    let started = kafka::start_brokers(&root, "");
    let driver = started.and_then(|(servers, brokers)| drive(&servers, brokers, &root));
    ("kafka-r3-default", warm_up(driver))
}

/// Compares workers that store 16 records, receive 16 and acknowledge them, again and again.
fn queues(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path();
    let nats = |is_synced| nats::start(root, Setup { replicas: 3, is_synced }, QUEUE_LOAD);
    let others = &mut [
        ("nats-r3-synced", nats(true)),
        ("nats-r3-default", nats(false)),
        // RabbitMQ sends records without a request, so its workers always ask ahead.
        ("rabbitmq-r3-synced", rabbitmq::start(root, QUEUE_LOAD)),
    ];
    let nodes = Nodes::start(runtime, root, 3);
    let workers = Workers::create(runtime, &nodes, QUEUE_LOAD);
    let lap = |asks_ahead| runtime.block_on(workers.work(LAP, asks_ahead));
    let in_turn = comparison("queues", "in-turn", 2.0);
    race(board, &in_turn, &mut others[..2], ("work", LAP.as_millis()), || lap(false));
    let ahead = comparison("queues", "ahead", 3.0);
    race(board, &ahead, others, ("work-ahead", LAP.as_millis()), || lap(true));
}

/// Compares the processor time for topics around number 10,000 with that around number 100. If
/// the nodes may not open enough files for 10,000 topics, the last topics that fit count instead.
fn topics(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let nodes = Nodes::start(runtime, directory.path(), 3);
    let client = &nodes.client(runtime);
    let create = |n: usize| async move {
        client.create_topic(NewTopic::new(format!("topic-{n}")).partitions(1)).await.map(drop)
    };
    let mut costs_ms = Vec::new();
    for first in (0..10_000).step_by(250) {
        let started = Instant::now();
        let before = nodes.processor_time();
        let numbers = futures_util::stream::iter(first..first + 250);
        if let Err(error) = runtime.block_on(numbers.map(Ok).try_for_each_concurrent(32, create)) {
            assert_eq!(error.reason(), ErrorReason::LimitReached, "{error}");
            println!("ONLY {first} topics were measured: {error}");
            break;
        }
        let cost_ms = (nodes.processor_time() - before).as_secs_f64() * 1e3 / 250.0;
        let rate = 250.0 / started.elapsed().as_secs_f64();
        eprintln!("topics from {first}: {rate:.0}/s, {cost_ms:.1} ms of processor time each");
        costs_ms.push(cost_ms);
    }
    board.note_figure("topics/last", "ms", costs_ms[costs_ms.len() - 1], 2.0 * costs_ms[0]);
}

/// Compares few partitions with many: with the default retention, and with small partitions that
/// delete records.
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
    let limit = kept_bytes.map(|bytes| ("retention.bytes".to_owned(), bytes.to_string()));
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

/// Compares Quipu, which syncs, with Kafka's default, which does not. Both get their records from
/// librdkafka.
fn with_kafka_client(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path().join("kafka-client");
    std::fs::create_dir_all(&root).unwrap();
    let nodes = Nodes::start(runtime, &root, 3);
    let quipu = kafka::drive(&nodes.addresses, Vec::new(), &root, LOAD);
    let kafka = warm_up(kafka::start(&root, false, LOAD));
    let (Some(mut quipu), Some(mut kafka)) = (quipu, kafka) else { return };
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("kafka-r3-default", &mut || kafka.publish(LONG_LAP)),
        ("quipu-r3-synced", &mut || quipu.publish(LONG_LAP)),
    ];
    let parameters = format!("partitions={}/connections={}", LOAD.streams, LOAD.connections);
    board.race(&comparison("kafka-client", parameters, 3.0), sides, 3);
}

/// Compares the transactions of eight producers of the Java client. Each has 100 records in two
/// partitions.
fn transactions(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let load = ("transactions", &[8, 100, 100][..]);
    let values = (Input::Events, 100);
    let root = directory.path().join(load.0);
    let Some((servers, brokers)) = kafka::start_brokers(&root.join("kafka"), "") else { return };
    let kafka = warm_up(kafka::drive_java(&servers, brokers, &root, load, values));
    let nodes = Nodes::start(runtime, &root, 3);
    let quipu = kafka::drive_java(&nodes.addresses, Vec::new(), &root, load, values);
    let (Some(mut quipu), Some(mut kafka)) = (quipu, kafka) else { return };
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("kafka-r3-default", &mut || kafka.publish(LONG_LAP)),
        ("quipu-r3-synced", &mut || quipu.publish(LONG_LAP)),
    ];
    let parameters = "producers=8/records=100".to_owned();
    board.race(&Comparison { bytes: 0, ..comparison(load.0, parameters, 1.0) }, sides, 3);
}

/// Compares a topic with 3 million updates of 100,000 keys: the time until it is written and
/// compacted, the size of a replica, and the disk space of all three servers half a minute later.
/// Both servers compact as early as they can.
fn compaction(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let measure = |servers: &[String], processes, root: &Path| {
        let mut driver =
            kafka::drive_java(servers, processes, root, ("table", &[100_000, 3_000_000]), VALUES)?;
        let took = driver.publish(LAP)?.took;
        std::thread::sleep(Duration::from_secs(30));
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

/// Returns the space that the files below a path take on the disk, without the fixed reserve of
/// nodes for a full disk.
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
    let setup = Setup { replicas: 3, is_synced: false };
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("kafka-r3-default", &mut || kafka::start(&root(), false, PAUSED_LOAD)?.longest_pause()),
        ("nats-r3-default", &mut || nats::start(&root(), setup, PAUSED_LOAD)?.longest_pause()),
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
    Work::new(1, pauses.into_iter().max().expect("there are partitions"))
}

fn comparison(group: &'static str, parameters: impl Into<String>, target: f64) -> Comparison {
    let parameters = parameters.into();
    Comparison { group, parameters, operations: 1, bytes: LOAD.record_bytes as u64, target }
}
