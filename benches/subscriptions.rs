//! Filters and webhooks, each compared with the nearest feature that does without them.
//!
//! `cargo bench -p quipu-benches --bench subscriptions` starts all servers that it needs.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use quipu::batch::Record;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{AckRequest, CreateGroupRequest, GroupMode, ReceiveRequest, Webhook};
use quipu_benches::comparison::{Comparison, Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::processes;
use quipu_benches::processes::Nodes;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

const TOPIC: &str = "orders";
const RECORDS: u64 = 1_000_000;
const RECORD_BYTES: usize = 200;
const WORKERS: u32 = 16;
const IDLE_QUEUES: usize = 500;
const LAP: Duration = Duration::from_secs(2);
const IDLE: Duration = Duration::from_secs(20);
const ROUNDS: usize = 3;

/// The number of records that workers and the webhook have processed.
static PROCESSED: AtomicU64 = AtomicU64::new(0);

fn main() {
    processes::run_role(&[]);
    let mut board = Scoreboard::default();
    let directory = BenchDirectory::create();
    let runtime = Runtime::new().unwrap();
    let nodes = Nodes::start_with(&runtime, directory.path(), 3, &["--webhook-allow=loopback"]);
    let client = &nodes.client(&runtime);
    runtime.block_on(fill(client));
    let webhook = runtime.block_on(start_webhook());
    let mut race = |group, target, sides: &mut [(&str, TimedLap<'_>)]| {
        let parameters = format!("size={RECORD_BYTES}B");
        board.race(
            &Comparison { group, parameters, operations: 1, bytes: RECORD_BYTES as u64, target },
            sides,
            ROUNDS,
        );
    };
    let scan = |filter| Some(runtime.block_on(scan(client, filter)));
    race(
        "one-in-a-million",
        0.5,
        &mut [
            ("contains", &mut || Some(runtime.block_on(search(&nodes)))),
            ("quipu-key", &mut || scan("key = '999999'")),
            ("quipu-json", &mut || scan("value.id = 999999")),
        ],
    );
    let lap = |queue| Some(runtime.block_on(lap(client, queue)));
    race(
        "one-in-ten",
        0.7,
        &mut [
            ("keyed", &mut || {
                lap(CreateGroupRequest { mode: GroupMode::KeyedQueue.into(), ..queue("") })
            }),
            ("quipu-filter", &mut || lap(queue("key LIKE '%0'"))),
        ],
    );
    race(
        "webhook",
        0.7,
        &mut [
            ("grpc", &mut || lap(queue(""))),
            ("quipu-webhook", &mut || {
                lap(CreateGroupRequest { webhook: Some(webhook.clone()), ..queue("") })
            }),
        ],
    );
    let [workers, pushes] =
        [None, Some(webhook)].map(|webhook| runtime.block_on(idle_share(&nodes, client, webhook)));
    board.note_figure("idle-workers/count=500", "% of a core", workers, workers);
    board.note_figure("idle-pushes/count=500", "% of a core", pushes, (1.5 * workers).floor());
    board.print();
}

/// Stores numbered records, in batches of 100.
async fn fill(client: &Client) {
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    for n in 0..RECORDS {
        let key = n.to_string();
        let value = format!(r#"{{"id": {n:6}, "text": "{}"}}"#, "x".repeat(RECORD_BYTES - 26));
        let record = Record {
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            ..Record::default()
        };
        let stored = producer.send(&record).await.unwrap();
        if n % 100 == 99 {
            stored.await.unwrap();
        }
    }
}

async fn start_webhook() -> Webhook {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Some(format!("http://{}/", listener.local_addr().unwrap()));
    let service = hyper::service::service_fn(|request: http::Request<Incoming>| async {
        drop(request.collect().await);
        PROCESSED.fetch_add(1, Ordering::Relaxed);
        Ok::<_, Infallible>(http::Response::new(String::new()))
    });
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(socket), service),
            );
        }
    });
    Webhook {
        url,
        secrets: vec![format!("whsec_{}", "A".repeat(32))],
        concurrency: WORKERS,
        timeout_ms: 0,
    }
}

fn queue(filter: &str) -> CreateGroupRequest {
    CreateGroupRequest {
        name: uuid::Uuid::new_v4().to_string(),
        mode: GroupMode::Queue.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        filter: filter.to_owned(),
        ..Default::default()
    }
}

/// Finds the last record with a text search over HTTP.
async fn search(nodes: &Nodes) -> Work {
    let started = Instant::now();
    let path = format!("/topics/{TOPIC}?from=earliest&contains=999999");
    assert_eq!(
        quipu_testing::http1::get(nodes.addresses[0].parse().unwrap(), &path).await.status,
        200
    );
    Work::new(RECORDS, started.elapsed())
}

/// Finds the last record with a filtered queue.
async fn scan(client: &Client, filter: &str) -> Work {
    let started = Instant::now();
    let group = client.create_group(queue(filter)).await.unwrap().name;
    let receive = ReceiveRequest { group: group.clone(), ..Default::default() };
    while client.call(receive.clone()).await.unwrap().deliveries.is_empty() {}
    let took = started.elapsed();
    client.delete_group(&group, true).await.unwrap();
    Work::new(RECORDS, took)
}

/// Lets the webhook of a new queue, or else workers, process records for a lap.
async fn lap(client: &Client, queue: CreateGroupRequest) -> Work {
    let queue = client.create_group(queue).await.unwrap();
    let count = if queue.webhook.is_some() { 0 } else { WORKERS };
    let workers: JoinSet<()> =
        (0..count).map(|_| work(client.clone(), queue.name.clone())).collect();
    PROCESSED.store(0, Ordering::Relaxed);
    sleep(LAP).await;
    let operations = PROCESSED.load(Ordering::Relaxed);
    drop(workers);
    client.delete_group(&queue.name, true).await.unwrap();
    Work::new(operations, LAP)
}

/// Processes one record at a time.
async fn work(client: Client, group: String) {
    let receive = ReceiveRequest { group, ..Default::default() };
    loop {
        for delivery in client.call(receive.clone()).await.unwrap().deliveries {
            client.call(AckRequest { receipts: vec![delivery.receipt] }).await.unwrap();
            PROCESSED.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns the processor time of all nodes, in percent of a core, while many empty queues have a
/// webhook or a worker.
async fn idle_share(nodes: &Nodes, client: &Client, webhook: Option<Webhook>) -> f64 {
    let mut workers = JoinSet::new();
    for _ in 0..IDLE_QUEUES {
        let empty = CreateGroupRequest {
            start: Some(OffsetSpec::Latest.into()),
            webhook: webhook.clone(),
            ..queue("")
        };
        let name = client.create_group(empty).await.unwrap().name;
        if webhook.is_none() {
            workers.spawn(work(client.clone(), name));
        }
    }
    sleep(LAP).await;
    let before = nodes.processor_time();
    sleep(IDLE).await;
    100.0 * (nodes.processor_time() - before).as_secs_f64() / IDLE.as_secs_f64()
}
