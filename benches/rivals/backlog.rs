//! Workers that drain a backlog: each kind of jobs and each library, beside NATS and RabbitMQ.
//!
//! Sixteen workers of the Rust client have their default settings and a connection each. Those of
//! the other servers take 100 records at a time. Go and Python run one worker with sixteen
//! handlers, and pika runs one consumer.

use std::convert::Infallible;
use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use quipu::batch::Record;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig, Worker, WorkerConfig};
use quipu::proto::v1::{CreateGroupRequest, GroupMode, NackRequest, ReceiveRequest};
use quipu_benches::comparison::{Comparison, Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::nats::{self, Setup};
use quipu_benches::peers::{Driver, Load, installed};
use quipu_benches::processes::Nodes;
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use crate::{QUEUE_LOAD, comparison, libraries, rabbitmq};

const LOAD: Load =
    Load { record_bytes: 100, in_flight: 100 * QUEUE_LOAD.connections, ..QUEUE_LOAD };
const JOBS: u64 = 80_000;
/// Replaces [`JOBS`] for the slower sides.
const FEW_JOBS: u64 = 32_000;
const KEYS: u64 = 10_000;
const ROUNDS: usize = 3;

/// A kind of jobs, which has a topic and a queue of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    Keyed,
    /// One record in ten matches the filter.
    Filtered,
    /// Each job has failed once.
    Retried,
}

type Side<'a> = (&'static str, Box<dyn FnMut() -> Option<Work> + 'a>);

pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path();
    let nats = |is_synced| nats::start(root, Setup { replicas: 3, is_synced }, LOAD);
    let others = [
        ("nats-r3-synced", nats(true), JOBS),
        ("nats-r3-default", nats(false), JOBS),
        ("rabbitmq-r3-synced", rabbitmq::start(root, LOAD), FEW_JOBS),
    ];
    let queues = &Queues::start(runtime, root);
    let mut sides: Vec<Side<'_>> = Vec::new();
    for (name, driver, jobs) in others {
        let Some(mut driver) = driver else { continue };
        sides.push((name, Box::new(move || driver.run("drain", jobs.into()))));
    }
    for (name, kind) in [
        ("quipu-plain", Kind::Plain),
        ("quipu-keyed", Kind::Keyed),
        ("quipu-filtered", Kind::Filtered),
        ("quipu-retried", Kind::Retried),
    ] {
        let drain = move || Some(runtime.block_on(queues.drain(kind)));
        sides.push((name, Box::new(move || queues.measure(kind, JOBS, drain))));
    }
    if let Some([python, go]) = installed("the libraries", ["libraries/python", "libraries/go"]) {
        for (name, program, jobs) in [
            ("quipu-go", &go, JOBS),
            ("quipu", &python, FEW_JOBS),
            ("quipu-asyncio", &python, FEW_JOBS),
            ("pika", &python, FEW_JOBS),
        ] {
            let mut driver = queues.drive(program, name, root);
            let lap = move || queues.measure(Kind::Plain, jobs, || driver.run("work", jobs.into()));
            sides.push((if name == "quipu" { "quipu-python" } else { name }, Box::new(lap)));
        }
    }
    let mut sides: Vec<_> =
        sides.iter_mut().map(|(name, lap)| (*name, lap as TimedLap<'_>)).collect();
    let bytes = LOAD.record_bytes as u64;
    let comparison = Comparison { bytes, ..comparison("queues", "backlog", 1.0) };
    board.race(&comparison, &mut sides, ROUNDS);
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            // The drivers of the libraries know this name.
            Self::Plain => "workers",
            Self::Keyed => "keyed",
            Self::Filtered => "filtered",
            Self::Retried => "retried",
        }
    }
}

/// Three nodes with a queue for each kind of jobs, and a client for each worker.
struct Queues<'a> {
    runtime: &'a Runtime,
    nodes: Nodes,
    clients: Vec<Client>,
}

impl<'a> Queues<'a> {
    fn start(runtime: &'a Runtime, root: &Path) -> Self {
        let nodes = Nodes::start(runtime, root, 3);
        let clients: Vec<_> = (0..LOAD.connections).map(|_| nodes.client(runtime)).collect();
        let client = &clients[0];
        runtime.block_on(client.create_topic(NewTopic::new(libraries::TOPIC))).unwrap();
        for kind in [Kind::Plain, Kind::Keyed, Kind::Filtered, Kind::Retried] {
            let topic = NewTopic::new(kind.name()).partitions(LOAD.streams as u32);
            runtime.block_on(client.create_topic(topic)).unwrap();
            let mode = if kind == Kind::Keyed { GroupMode::KeyedQueue } else { GroupMode::Queue };
            let filter = if kind == Kind::Filtered { "key LIKE '%0'" } else { "" };
            let queue = CreateGroupRequest {
                name: kind.name().to_owned(),
                mode: mode.into(),
                topics: vec![kind.name().to_owned()],
                filter: filter.to_owned(),
                start: Some(OffsetSpec::Earliest.into()),
                ..CreateGroupRequest::default()
            };
            runtime.block_on(client.create_group(queue)).unwrap();
        }
        Self { runtime, nodes, clients }
    }

    fn drive(&self, program: &Path, kind: &str, root: &Path) -> Driver {
        let numbers = [1, LOAD.record_bytes, 0, 0];
        let values = (LOAD.input, LOAD.record_bytes);
        let servers = self.nodes.addresses.join(",");
        Driver::start(program, kind, &numbers, values, &servers, Vec::new(), root).unwrap()
    }

    /// Stores a backlog, and adds the processor time of the nodes to the work that drains it.
    fn measure(&self, kind: Kind, jobs: u64, drain: impl FnOnce() -> Option<Work>) -> Option<Work> {
        self.runtime.block_on(self.store(kind, jobs));
        let before = self.nodes.processor_time();
        let work = drain()?;
        Some(Work { processor_time: Some(self.nodes.processor_time() - before), ..work })
    }

    async fn store(&self, kind: Kind, jobs: u64) {
        let client = &self.clients[0];
        let producer = client.producer(ProducerConfig::new(kind.name())).await.unwrap();
        let values = LOAD.values();
        for n in 0..if kind == Kind::Filtered { 10 * jobs } else { jobs } {
            let key = (n % KEYS).to_string();
            let key = Some(key.as_bytes());
            let record = Record { key, value: Some(values.get(n)), ..Record::default() };
            // The close reports all failures.
            drop(producer.send(&record).await.unwrap());
        }
        producer.close(Duration::MAX).await.unwrap();
        if kind != Kind::Retried {
            return;
        }
        let mut receipts = Vec::new();
        while receipts.len() < jobs as usize {
            let group = kind.name().to_owned();
            let receive = ReceiveRequest { group, max_records: 1_000, ..Default::default() };
            let received = client.call(receive).await.unwrap().deliveries;
            receipts.extend(received.into_iter().map(|job| job.receipt));
        }
        for receipts in receipts.chunks(1_000).map(<[String]>::to_vec) {
            let nack = NackRequest { receipts, retry_after_ms: Some(0), ..Default::default() };
            client.call(nack).await.unwrap();
        }
    }

    /// Measures how long the workers of the Rust client need for [`JOBS`] jobs.
    async fn drain(&self, kind: Kind) -> Work {
        let started = Instant::now();
        let progress = Arc::new((AtomicU64::new(JOBS), Notify::new()));
        let worker = |client: &Client| client.worker(WorkerConfig::new(kind.name()));
        let workers: Vec<_> = self.clients.iter().map(worker).collect();
        for worker in workers.clone() {
            let progress = progress.clone();
            tokio::spawn(async move {
                let (left, emptied) = &*progress;
                while let Ok(job) = worker.next().await {
                    worker.process(&job, ready(Ok::<(), Infallible>(()))).await;
                    if left.fetch_sub(1, Ordering::Relaxed) == 1 {
                        emptied.notify_one();
                    }
                }
            });
        }
        progress.1.notified().await;
        try_join_all(workers.iter().map(Worker::close)).await.unwrap();
        Work::new(JOBS, started.elapsed())
    }
}
