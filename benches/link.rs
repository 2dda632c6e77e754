//! Copies between two clusters: their speed compared with a local produce of the same records, the
//! lag of new records, the pause of a switchover, and the cost of idle mirrors.
//!
//! `cargo bench -p quipu-benches --bench link` starts all nodes that it needs and ends with a table
//! of figures. `-- speed`, `lag`, `switchover` and `idle` select parts.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

use std::path::Path;
use std::time::{Duration, Instant};

use quipu::batch::Record;
use quipu::client::{
    Client, ClientConfig, ConsumerConfig, Event, NewTopic, OffsetSpec, ProducerConfig,
};
use quipu::proto::v1::{
    AlterLinkRequest, CreateLinkRequest, DescribeStandbyRequest, FailoverRequest, MirrorState,
    SwitchoverRequest,
};
use quipu_benches::comparison::Scoreboard;
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::processes::Nodes;
use quipu_benches::{peers, processes};
use quipu_testing::{Cluster, Wait};
use tokio::runtime::Runtime;
use tokio::time::sleep;

const LINK: &str = "first";
/// The records that are copied: their number and size.
const RECORDS: u64 = 40_000;
const RECORD_BYTES: usize = 10_000;
const PARTITIONS: u32 = 6;
/// The number of single records whose lag is measured, and the time between them.
const SINGLE_RECORDS: usize = 500;
const SINGLE_INTERVAL: Duration = Duration::from_millis(5);
/// The name of a switchover, its partitions, and the nodes of each cluster.
const SWITCHED: [(&str, u32, u64); 2] = [
    ("switchover/pause, 100 partitions", 100, 3),
    ("switchover/pause, 10,000 partitions", 10_000, 2),
];
/// A node with a limit of 20,000 open files takes no more.
const IDLE_PARTITIONS: u32 = 8_000;
const IDLE: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(300);

fn main() {
    processes::run_role(&[]);
    let mut board = Scoreboard::default();
    let directory = BenchDirectory::create();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let selected: Vec<_> = std::env::args().skip(1).filter(|word| !word.starts_with('-')).collect();
    let is_selected = |name: &str| selected.is_empty() || selected.iter().any(|word| word == name);
    if ["speed", "lag"].into_iter().any(is_selected) {
        let clusters = Clusters::start(&runtime, directory.path(), 3);
        runtime.block_on(async {
            if is_selected("speed") {
                clusters.measure_speed(&mut board).await;
            }
            if is_selected("lag") {
                clusters.measure_lag(&mut board).await;
            }
        });
    }
    if is_selected("switchover") {
        for (name, partitions, nodes) in SWITCHED {
            let root = directory.path().join(format!("pair-{partitions}"));
            let pause = runtime.block_on(measure_switchover(&root, partitions, nodes));
            board.note_figure(name, "ms", pause.as_secs_f64() * 1e3, 5_000.0);
        }
    }
    if is_selected("idle") {
        let clusters = Clusters::start(&runtime, &directory.path().join("idle"), 1);
        runtime.block_on(clusters.measure_idle(&mut board));
    }
    board.print();
}

/// Two clusters. The second one mirrors the topics of the first one.
struct Clusters {
    nodes: [Nodes; 2],
    clients: [Client; 2],
}

impl Clusters {
    fn start(runtime: &Runtime, root: &Path, count: u64) -> Self {
        let nodes = ["first", "second"].map(|name| {
            let dir = root.join(name);
            std::fs::create_dir_all(&dir).unwrap();
            Nodes::start(runtime, &dir, count)
        });
        let clients = [nodes[0].client(runtime), nodes[1].client(runtime)];
        let link = CreateLinkRequest {
            name: LINK.to_owned(),
            servers: nodes[0].addresses.clone(),
            topics: vec!["*".to_owned()],
            ..CreateLinkRequest::default()
        };
        runtime.block_on(clients[1].create_link(link)).unwrap();
        Self { nodes, clients }
    }

    /// Returns the number of copied records of a topic, and the number of partitions without lag.
    async fn copied(&self, topic: &str) -> (u64, usize) {
        let link = self.clients[1].describe_link(LINK).await.unwrap();
        let mirrors = link.partitions.iter().filter(|copy| copy.topic == topic);
        let live = mirrors.clone().filter(|copy| copy.state() == MirrorState::Live).count();
        (mirrors.map(|copy| copy.end_offset).sum(), live)
    }

    async fn pause(&self, paused: bool) {
        let name = LINK.to_owned();
        let request =
            AlterLinkRequest { name, paused: Some(paused), ..AlterLinkRequest::default() };
        self.clients[1].alter_link(request).await.unwrap();
    }

    async fn create_topic(&self, name: &str, partitions: u32) {
        self.clients[0].create_topic(NewTopic::new(name).partitions(partitions)).await.unwrap();
    }

    async fn wait_until_live(&self, topic: &str, partitions: u32) {
        let started = Instant::now();
        while self.copied(topic).await.1 < partitions as usize {
            assert!(started.elapsed() < TIMEOUT, "{topic} is not copied");
            sleep(10 * LOOK_EVERY).await;
        }
    }

    /// Compares copying with storing the same records through a client in one cluster.
    async fn measure_speed(&self, board: &mut Scoreboard) {
        self.pause(true).await;
        self.create_topic("copied", PARTITIONS).await;
        let producer = self.clients[0].producer(ProducerConfig::new("copied")).await.unwrap();
        let values = Input::Random.values(RECORD_BYTES);
        let started = Instant::now();
        for n in 0..RECORDS {
            let record = Record { value: Some(values.get(n)), ..Record::default() };
            drop(producer.send(&record).await.unwrap());
        }
        producer.flush(Duration::MAX).await.unwrap();
        let produced = started.elapsed();
        self.pause(false).await;
        // The new topic is created first.
        let mut first = None;
        let copied = loop {
            let (records, _) = self.copied("copied").await;
            let (since, before) = *first.get_or_insert((Instant::now(), records));
            match records {
                0 => first = None,
                RECORDS => {
                    break since.elapsed().mul_f64(RECORDS as f64 / (RECORDS - before) as f64);
                }
                _ => {}
            }
            sleep(LOOK_EVERY).await;
        };
        let rate = |time: Duration| RECORDS as f64 * RECORD_BYTES as f64 / 1e6 / time.as_secs_f64();
        println!("produced {:.0} MB/s, copied {:.0} MB/s", rate(produced), rate(copied));
        let ratio = 100.0 * copied.as_secs_f64() / produced.as_secs_f64();
        board.note_figure("copying/time relative to a local produce", "%", ratio, 143.0);
    }

    /// Measures the time from the acknowledgment of a record until consumers in both clusters have
    /// it.
    async fn measure_lag(&self, board: &mut Scoreboard) {
        self.create_topic("single", 1).await;
        self.wait_until_live("single", 1).await;
        let config = ProducerConfig { linger: Duration::ZERO, ..ProducerConfig::new("single") };
        let producer = self.clients[0].producer(config).await.unwrap();
        let record = Record { value: Some(b"hello"), ..Record::default() };
        let consume =
            |client: &Client| client.consumer(ConsumerConfig::new("single", OffsetSpec::Earliest));
        let mut consumers = self.clients.each_ref().map(consume);
        let mut lags = [Vec::new(), Vec::new()];
        for _ in 0..SINGLE_RECORDS {
            producer.send(&record).await.unwrap().await.unwrap();
            let acknowledged = Instant::now();
            for (consumer, lags) in consumers.iter_mut().zip(&mut lags) {
                assert!(matches!(consumer.next().await.unwrap(), Event::Record(_)));
                lags.push(acknowledged.elapsed().as_secs_f64() * 1e3);
            }
            sleep(SINGLE_INTERVAL).await;
        }
        for lags in &mut lags {
            lags.sort_by(f64::total_cmp);
        }
        let [local, copied] = lags;
        board.note_figure("lag/origin, p99", "ms", local[local.len() * 99 / 100], 50.0);
        board.note_figure("lag/mirrors, median", "ms", copied[copied.len() / 2], 50.0);
        board.note_figure("lag/mirrors, p99", "ms", copied[copied.len() * 99 / 100], 50.0);
    }

    /// Measures the processor time of idle mirrors. The same partitions without mirrors are the
    /// baseline.
    async fn measure_idle(&self, board: &mut Scoreboard) {
        self.pause(true).await;
        self.create_topic("idle", IDLE_PARTITIONS).await;
        let [baseline, _] = self.idle_percent().await;
        self.pause(false).await;
        self.wait_until_live("idle", IDLE_PARTITIONS).await;
        let [origin, mirrors] = self.idle_percent().await;
        println!("idle: {baseline:.1} % without mirrors, then {origin:.1} % and {mirrors:.1} %");
        board.note_figure("idle/8,000 partitions, origin", "%", origin - baseline, 2.4);
        board.note_figure("idle/8,000 partitions, mirrors", "%", mirrors - baseline, 2.4);
    }

    /// Returns the share of a core that each cluster uses while nothing is produced.
    async fn idle_percent(&self) -> [f64; 2] {
        sleep(IDLE).await;
        let before = self.nodes.each_ref().map(Nodes::processor_time);
        sleep(IDLE).await;
        let after = self.nodes.each_ref().map(Nodes::processor_time);
        [0, 1].map(|n| 100.0 * (after[n] - before[n]).as_secs_f64() / IDLE.as_secs_f64())
    }
}

/// Measures the longest time without an acknowledgment while a standby takes over.
async fn measure_switchover(root: &Path, partitions: u32, nodes: u64) -> Duration {
    std::fs::create_dir_all(root).unwrap();
    let mut clusters = [0, 1].map(|_| Cluster::with_defaults(root, nodes));
    let servers = clusters.each_ref().map(Cluster::servers);
    for (cluster, peer) in clusters.iter_mut().zip(servers.iter().rev()) {
        cluster.iter_mut().for_each(|node| node.set(&format!("--standby-peer={}", peer.join(","))));
        cluster.start_all().await;
    }
    let [primary, standby] = servers.clone().map(|servers| {
        Client::new(ClientConfig { timeout: TIMEOUT, ..ClientConfig::new(servers) }).unwrap()
    });
    primary.call(FailoverRequest { is_partial: true, validate_only: false }).await.unwrap();
    let replicas = if nodes == 3 { 3 } else { 1 };
    let topic = NewTopic::new("orders").partitions(partitions).replicas(replicas);
    primary.create_topic(topic).await.unwrap();
    let is_ready = async || {
        sleep(Duration::from_secs(3)).await;
        let pair = standby.call(DescribeStandbyRequest::default()).await.unwrap();
        if pair.obstacles.is_empty() { Ok(()) } else { Err(pair.obstacles) }
    };
    Wait::with_limit("the standby", TIMEOUT).until(is_ready).await.unwrap();
    let client = Client::new(ClientConfig::new(servers.concat())).unwrap();
    let producer = client.producer(ProducerConfig::new("orders")).await.unwrap();
    let pause = tokio::spawn(peers::longest_pause(producer, 0, Instant::now() + IDLE));
    sleep(Duration::from_secs(3)).await;
    standby.call(SwitchoverRequest {}).await.unwrap();
    pause.await.unwrap()
}
