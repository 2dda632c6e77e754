//! Queues: the protocol of SQS compared with unary gRPC calls, the time until a queue with many
//! unfinished records continues after the death of its leader, and queues without workers. The
//! bench `rivals` compares queues with other servers.
//!
//! `cargo bench -p quipu-benches --bench queues` starts all servers that it needs. `-- sqs` only
//! compares the two protocols, and `-- alone` leaves that out.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

mod sqs;

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use quipu::batch::Record;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{AckRequest, CreateGroupRequest, GroupMode, ReceiveRequest};
use quipu_benches::comparison::{Comparison, Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::peers::Load;
use quipu_benches::processes;
use quipu_benches::processes::Nodes;
use quipu_benches::workers::{QUEUE, TOPIC, Workers};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const WORKERS: usize = 16;
const LOAD: Load = Load {
    streams: 4,
    connections: WORKERS,
    record_bytes: 1024,
    in_flight: WORKERS * sqs::BATCH,
    input: Input::Events,
};
const LAP: Duration = Duration::from_secs(3);
const ROUNDS: usize = 5;
/// Number of queues without workers, and the time for which their processor time is measured. A
/// topic has at most 4,096 groups.
const IDLE_QUEUES: usize = 10_000;
const IDLE_TOPICS: usize = 4;
const IDLE: Duration = Duration::from_secs(30);
/// Number of unfinished records when a leader is killed.
const OPEN_RECORDS: usize = 98_000;

fn main() {
    processes::run_role(&[]);
    let mut board = Scoreboard::default();
    let directory = BenchDirectory::create();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let root = directory.path();
    let has = |word| std::env::args().any(|argument| argument == word);
    if !has("alone") {
        compare_protocols(&mut board, root, &runtime);
        if has("sqs") {
            return board.print();
        }
    }
    let mut nodes = Nodes::start(&runtime, &root.join("leader"), 3);
    measure_change_of_leader(&mut board, &runtime, &mut nodes);
    drop(nodes);
    let nodes = Nodes::start(&runtime, &root.join("idle"), 1);
    measure_idle_queues(&mut board, &runtime, &nodes);
    board.print();
}

/// Compares workers of SQS with those of gRPC. Both have as many messages at a time as SQS allows.
fn compare_protocols(board: &mut Scoreboard, root: &Path, runtime: &Runtime) {
    let nodes = Nodes::start(runtime, &root.join("protocols"), 3);
    let clients = Workers::create(runtime, &nodes, LOAD).clients;
    let of_sqs = |end| {
        let addresses = nodes.addresses.iter().cycle().take(WORKERS);
        addresses.map(|address| sqs::work_until(address.clone(), LOAD.record_bytes, end)).collect()
    };
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("grpc", &mut || Some(runtime.block_on(work(&clients, sqs::BATCH)))),
        ("quipu-sqs", &mut || Some(runtime.block_on(lap(of_sqs)))),
    ];
    let parameters = format!("workers={WORKERS}/batch={}/size=1KiB", sqs::BATCH);
    let bytes = LOAD.record_bytes as u64;
    let comparison =
        Comparison { group: "protocols", parameters, operations: 1, bytes, target: 0.5 };
    board.race(&comparison, sides, ROUNDS);
}

/// Measures the time from the death of the leader to the next delivery.
fn measure_change_of_leader(board: &mut Scoreboard, runtime: &Runtime, nodes: &mut Nodes) {
    let client = &Workers::create(runtime, nodes, Load { streams: 1, ..LOAD }).clients[0];
    let receive = async |max_records, lease: Duration| {
        let lease_ms = lease.as_millis() as u64;
        let group = QUEUE.to_owned();
        let request = ReceiveRequest { group, max_records, lease_ms, ..Default::default() };
        client.call(request).await.unwrap().deliveries.len()
    };
    let leader = runtime.block_on(async {
        let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
        for _ in 0..=OPEN_RECORDS {
            drop(producer.send(&Record::default()).await.unwrap());
        }
        producer.close(Duration::MAX).await.unwrap();
        let mut open = 0;
        while open < OPEN_RECORDS {
            open += receive(1_000, Duration::from_secs(3_600)).await;
        }
        client.describe_topic(TOPIC).await.unwrap().partitions[0].leader_id
    });
    nodes.kill(leader);
    let killed = Instant::now();
    let delivered = runtime.block_on(receive(1, IDLE));
    assert_eq!(delivered, 1);
    let ms = killed.elapsed().as_secs_f64() * 1_000.0;
    board.note_figure("delivery-after-kill/open=98,000", "ms", ms, 1_000.0);
}

/// Measures the processor time of queues that have delivered a record and have no workers now.
fn measure_idle_queues(board: &mut Scoreboard, runtime: &Runtime, nodes: &Nodes) {
    let client = &nodes.client(runtime);
    let idle_share = || {
        std::thread::sleep(IDLE / 3);
        let before = nodes.processor_time();
        std::thread::sleep(IDLE);
        100.0 * (nodes.processor_time() - before).as_secs_f64() / IDLE.as_secs_f64()
    };
    let without = idle_share();
    runtime.block_on(async {
        for n in 0..IDLE_TOPICS {
            let topic = format!("idle-{n}");
            client.create_topic(NewTopic::new(&topic).partitions(1)).await.unwrap();
            let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
            producer.send(&Record::default()).await.unwrap().await.unwrap();
        }
        let queues = futures_util::stream::iter(0..IDLE_QUEUES);
        queues.for_each_concurrent(64, |n| use_queue(client, n)).await;
    });
    let share = idle_share() - without;
    board.note_figure("idle-queues/count=10,000", "% of a core", share, 1.0);
}

/// Creates a queue, and processes a record.
async fn use_queue(client: &Client, n: usize) {
    let name = format!("idle-{n}");
    let group = CreateGroupRequest {
        name: name.clone(),
        mode: GroupMode::Queue.into(),
        topics: vec![format!("idle-{}", n % IDLE_TOPICS)],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    let receive = ReceiveRequest { group: name, ..ReceiveRequest::default() };
    let jobs = client.call(receive).await.unwrap().deliveries;
    let receipts = jobs.into_iter().map(|job| job.receipt).collect();
    client.call(AckRequest { receipts }).await.unwrap();
}

/// Lets all workers work for a lap.
async fn work(clients: &[Client], batch: usize) -> Work {
    lap(|end| clients.iter().map(|client| work_until(client.clone(), batch, end)).collect()).await
}

/// Runs the tasks that `start` returns for the end of a lap. Each returns its number of records.
async fn lap(start: impl FnOnce(Instant) -> JoinSet<u64>) -> Work {
    let started = Instant::now();
    let operations = start(started + LAP).join_all().await.into_iter().sum();
    Work::new(operations, started.elapsed())
}

/// Stores, receives and acknowledges records. Returns the number of acknowledged ones.
async fn work_until(client: Client, batch: usize, end: Instant) -> u64 {
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let values = LOAD.values();
    let mut count = 0;
    while Instant::now() < end {
        let mut stored = Vec::with_capacity(batch);
        for n in 0..batch as u64 {
            let record = Record { value: Some(values.get(count + n)), ..Record::default() };
            stored.push(producer.send(&record).await.unwrap());
        }
        for delivery in stored {
            delivery.await.unwrap();
        }
        let receive = ReceiveRequest {
            group: QUEUE.to_owned(),
            max_records: batch as u32,
            wait_ms: Some(0),
            ..ReceiveRequest::default()
        };
        let jobs = client.call(receive).await.unwrap().deliveries;
        let receipts: Vec<String> = jobs.into_iter().map(|job| job.receipt).collect();
        count += receipts.len() as u64;
        client.call(AckRequest { receipts }).await.unwrap();
    }
    count
}
