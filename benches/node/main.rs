//! One node compared with a bare tonic server that exchanges the same messages, and the resources
//! of idle nodes.
//!
//! `cargo bench -p quipu-benches --bench node` starts all servers that it needs and ends with a
//! table of ratios.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

mod bare;

use std::path::Path;
use std::time::Duration;

use criterion::Criterion;
use quipu::proto::v1::CreateTopicRequest;
use quipu_benches::comparison::{Comparison, Scoreboard, median};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::processes::Nodes;
use quipu_benches::stream::{BATCH_BYTES, Source, connect, consume, produce};
use quipu_benches::{comparison, processes, stream};
use tokio::runtime::Runtime;

/// Number of batches in a lap.
const BATCHES: usize = 2048;
/// Number of unacknowledged batches: more than the windows of a stream hold.
const IN_FLIGHT: usize = 128;
/// Number of batches in a message of the bare server, as in Quipu's messages.
const BATCHES_SENT: usize = 16;
/// The topic for the writes, and the topic with one lap of batches for the reads.
const WRITTEN: &str = "written";
const READ: &str = "read";
/// Retention size of a topic.
const KEPT_BYTES: usize = 2 * BATCHES * BATCH_BYTES;
const STARTS: usize = 11;
/// A node with a limit of 20,000 open files takes no more.
const IDLE_PARTITIONS: u32 = 8_000;
/// Time after which the nodes have elected the preferred leaders.
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// Time for which idle nodes are measured.
const IDLE: Duration = Duration::from_secs(20);

fn main() {
    processes::run_role(&[(bare::ROLE, bare::run_process)]);
    let mut criterion = comparison::of_servers();
    let mut board = Scoreboard::default();
    let directory = BenchDirectory::create();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    streams(&mut criterion, &mut board, &runtime, directory.path());
    criterion.final_summary();
    if !std::env::args().any(|arg| arg == "--test") {
        idle(&mut board, &runtime, directory.path());
    }
    board.print();
}

fn streams(criterion: &mut Criterion, board: &mut Scoreboard, runtime: &Runtime, root: &Path) {
    let nodes = Nodes::start(runtime, root, 1);
    let (_floor, floor) = bare::start(root);
    for topic in [WRITTEN, READ] {
        runtime.block_on(nodes.client(runtime).create_topic(in_memory(topic))).unwrap();
    }
    let mut floor = runtime.block_on(connect(&floor));
    let mut quipu = runtime.block_on(connect(&nodes.addresses[0]));
    let batch = stream::batch();
    let load = (BATCHES, IN_FLIGHT);

    let floor_lap = &mut || runtime.block_on(produce(&mut floor, WRITTEN, &batch, load)).took;
    let quipu_lap = &mut || runtime.block_on(produce(&mut quipu, WRITTEN, &batch, load)).took;
    let comparison = comparison("produce", 0.65);
    board.compare(criterion, &comparison, &mut [("floor", floor_lap), ("quipu", quipu_lap)]);

    runtime.block_on(produce(&mut quipu, READ, &batch, load));
    let few = Source::Bare { batches: 1 };
    let many = Source::Bare { batches: BATCHES_SENT };
    let mut floor_too = floor.clone();
    let few_lap = &mut || runtime.block_on(consume(&mut floor, &few, BATCHES));
    let many_lap = &mut || runtime.block_on(consume(&mut floor_too, &many, BATCHES));
    let topic = Source::Topic(READ);
    let quipu_lap = &mut || runtime.block_on(consume(&mut quipu, &topic, BATCHES));
    let comparison = self::comparison("consume", 0.70);
    let sides: &mut [(&str, comparison::Lap<'_>)] =
        &mut [("floor", few_lap), ("floor-1MiB", many_lap), ("quipu", quipu_lap)];
    board.compare(criterion, &comparison, sides);
}

fn in_memory(topic: &str) -> CreateTopicRequest {
    let config = [("durability", "memory".to_owned()), ("retention.bytes", KEPT_BYTES.to_string())];
    CreateTopicRequest {
        name: topic.to_owned(),
        partition_count: 1,
        replication_factor: 1,
        config: config.map(|(key, value)| (key.to_owned(), value)).into(),
        ..CreateTopicRequest::default()
    }
}

fn comparison(group: &'static str, target: f64) -> Comparison {
    let parameters = format!("durability=memory/size={}KiB", BATCH_BYTES >> 10);
    let operations = BATCHES as u64;
    let bytes = (BATCHES * BATCH_BYTES) as u64;
    Comparison { group, parameters, operations, bytes, target }
}

/// Starts a node several times with a new directory, and leaves three nodes idle: without
/// partitions, and with many.
fn idle(board: &mut Scoreboard, runtime: &Runtime, root: &Path) {
    let start = |n| processes::start_alone(&root.join(format!("start-{n}"))).1;
    let ready_ms = median(&mut (0..STARTS).map(start).collect::<Vec<_>>()).as_secs_f64() * 1e3;
    board.note_figure("idle/start-to-ready", "ms", ready_ms, 300.0);
    let nodes = Nodes::start(runtime, &root.join("idle"), 3);
    let (megabytes, percent) = measure_idle(&nodes);
    board.note_figure("idle/memory", "MB", megabytes, 15.0);
    board.note_figure("idle/processor", "%", percent, 1.0);
    let topic = CreateTopicRequest {
        name: "idle".to_owned(),
        partition_count: IDLE_PARTITIONS,
        ..CreateTopicRequest::default()
    };
    runtime.block_on(nodes.client(runtime).create_topic(topic)).unwrap();
    let (megabytes, percent) = measure_idle(&nodes);
    board.note_figure("idle/8,000 partitions, memory", "MB", megabytes, 96.0);
    board.note_figure("idle/8,000 partitions, processor", "%", percent, 1.0);
}

/// Returns the memory that the largest node needs apart from files, and the share of a core that a
/// node uses on average.
fn measure_idle(nodes: &Nodes) -> (f64, f64) {
    std::thread::sleep(SETTLED_AFTER);
    let before = nodes.processor_time();
    std::thread::sleep(IDLE);
    let used = (nodes.processor_time() - before).as_secs_f64() / IDLE.as_secs_f64();
    let resources = nodes.resources();
    let bytes = resources.iter().map(|node| node.own_bytes).max().unwrap();
    (bytes as f64 / 1e6, 100.0 * used / resources.len() as f64)
}
