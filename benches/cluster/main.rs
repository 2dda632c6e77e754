//! Three nodes that sync before they acknowledge, compared with a bare loop that writes, sends and
//! syncs the same bytes, and with NATS JetStream.
//!
//! `cargo bench -p quipu-benches --bench cluster` starts all servers that it needs and ends with a
//! table of ratios. NATS is included if `benches/rivals/drivers/setup.sh` has installed it.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

mod quorum;

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::Criterion;
use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::client::{Client, Producer, ProducerConfig};
use quipu::proto::v1::{CreateTopicRequest, Topic};
use quipu_benches::comparison::{Comparison, Scoreboard, median};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::nats::Setup;
use quipu_benches::peers::{Load, send};
use quipu_benches::processes::Nodes;
use quipu_benches::stream::{BATCH_BYTES, Produced, connect, produce};
use quipu_benches::values::random_bytes;
use quipu_benches::{comparison, nats, processes, stream};
use quorum::Quorum;
use tokio::runtime::Runtime;

const KEPT_BYTES: usize = 256 << 20;
/// The number of batches in a lap, and the number of unacknowledged ones.
const BATCHES: usize = 512;
const BATCHES_IN_FLIGHT: usize = 8;
/// The load of single records over one connection, and the duration of a lap.
const LOAD: Load =
    Load { streams: 1, connections: 1, record_bytes: 1024, in_flight: 2_000, input: Input::Random };
const LAP: Duration = Duration::from_secs(2);
const ROUNDS: usize = 10;
/// The number of records in a lap of the latency test, and the size of each.
const WAITS: usize = 200;
const SMALL_BYTES: usize = 100;

fn main() {
    processes::run_role(&[(quorum::ROLE, quorum::run_process)]);
    let mut criterion = comparison::of_servers();
    let mut board = Scoreboard::default();
    let directory = BenchDirectory::create();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let nodes = Nodes::start(&runtime, directory.path(), 3);
    let bench = Bench { runtime: &runtime, nodes: &nodes, client: nodes.client(&runtime) };
    let mut floor = Quorum::start(directory.path());
    bench.batches(&mut criterion, &mut board, &mut floor);
    bench.latency(&mut criterion, &mut board, &mut floor);
    drop(floor);
    bench.records(&mut board, directory.path());
    criterion.final_summary();
    board.print();
}

struct Bench<'a> {
    runtime: &'a Runtime,
    nodes: &'a Nodes,
    client: Client,
}

impl Bench<'_> {
    /// Creates a topic with three replicas of each partition.
    fn make_topic(&self, name: &str, partitions: u32) -> Topic {
        let topic = CreateTopicRequest {
            name: name.to_owned(),
            partition_count: partitions,
            replication_factor: 3,
            config: [("retention.bytes".to_owned(), KEPT_BYTES.to_string())].into(),
            ..CreateTopicRequest::default()
        };
        self.runtime.block_on(self.client.create_topic(topic)).unwrap()
    }

    /// Returns the address for clients of the node that leads a topic's only partition.
    fn leader_address(&self, topic: &str) -> &str {
        let started = Instant::now();
        loop {
            let topic = self.runtime.block_on(self.client.describe_topic(topic)).unwrap();
            if let Some(leader) = topic.partitions[0].leader_id.checked_sub(1) {
                return &self.nodes.addresses[leader as usize];
            }
            assert!(started.elapsed() < Duration::from_secs(10), "the partition has no leader");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Stores batches over a stream to the current leader, which can change when leaderships are
    /// balanced.
    fn produce(&self, topic: &str, batch: &Bytes, load: (usize, usize)) -> Produced {
        let mut leader = self.runtime.block_on(connect(self.leader_address(topic)));
        self.runtime.block_on(produce(&mut leader, topic, batch, load))
    }

    fn producer(&self, topic: &str, linger: Duration) -> Producer {
        let config = ProducerConfig { linger, ..ProducerConfig::new(topic) };
        self.runtime.block_on(self.client.producer(config)).unwrap()
    }

    /// Compares batches over one stream to the leader, eight in flight.
    fn batches(&self, criterion: &mut Criterion, board: &mut Scoreboard, floor: &mut Quorum) {
        self.make_topic("batches", 1);
        let batch = stream::batch();
        let in_flight = BATCHES_IN_FLIGHT as u64;
        let load = (BATCHES, BATCHES_IN_FLIGHT);
        let floor_lap = &mut || floor.commit(&batch, BATCHES, in_flight);
        let quipu_lap = &mut || self.produce("batches", &batch, load).took;
        let parameters =
            format!("replicas=3/fsync/in-flight={in_flight}/size={}KiB", BATCH_BYTES >> 10);
        let operations = BATCHES as u64;
        let bytes = (BATCHES * BATCH_BYTES) as u64;
        let comparison =
            Comparison { group: "batches", parameters, operations, bytes, target: 0.40 };
        board.compare(criterion, &comparison, &mut [("floor", floor_lap), ("quipu", quipu_lap)]);
    }

    /// Compares small records, each sent after the acknowledgement of the previous one. A lap
    /// counts as the median times the number of records.
    fn latency(&self, criterion: &mut Criterion, board: &mut Scoreboard, floor: &mut Quorum) {
        self.make_topic("latency", 1);
        let producer = self.producer("latency", Duration::ZERO);
        let small = small_batch();
        let floor_lap = &mut || medians((0..WAITS).map(|_| floor.commit(&small, 1, 1)).collect());
        let client_lap = &mut || medians(self.runtime.block_on(send_each(&producer)));
        let stream_lap = &mut || medians(self.produce("latency", &small, (WAITS, 1)).waits);
        let parameters = format!("replicas=3/fsync/in-flight=1/size={SMALL_BYTES}B");
        let operations = WAITS as u64;
        let bytes = (WAITS * SMALL_BYTES) as u64;
        let comparison =
            Comparison { group: "median", parameters, operations, bytes, target: 0.40 };
        let sides: &mut [(&str, comparison::Lap<'_>)] =
            &mut [("floor", floor_lap), ("quipu-client", client_lap), ("quipu-stream", stream_lap)];
        board.compare(criterion, &comparison, sides);
    }

    /// Compares records that are sent one by one through the client, which may batch them.
    fn records(&self, board: &mut Scoreboard, root: &Path) {
        self.make_topic("records", 1);
        self.make_topic("spread", 4);
        let linger = ProducerConfig::new("").linger;
        let one = self.producer("records", linger);
        let four = self.producer("spread", linger);
        let mut nats = nats::start(root, Setup { replicas: 3, is_synced: true }, LOAD);
        let lap = |producer| {
            let sent = send(std::slice::from_ref(producer), LOAD, LAP);
            Some(self.runtime.block_on(sent))
        };
        let one_lap = &mut || lap(&one);
        let four_lap = &mut || lap(&four);
        let parameters = format!("replicas=3/fsync/in-flight={}/size=1KiB", LOAD.in_flight);
        let operations = 1;
        let bytes = LOAD.record_bytes as u64;
        let comparison =
            Comparison { group: "records", parameters, operations, bytes, target: 4.0 };
        let mut nats_lap;
        let mut sides: Vec<(&str, comparison::TimedLap<'_>)> = Vec::new();
        if let Some(nats) = &mut nats {
            nats_lap = || nats.publish(LAP);
            sides.push(("nats-r3-synced", &mut nats_lap));
        }
        sides.push(("quipu", one_lap));
        sides.push(("quipu-4-partitions", four_lap));
        board.race(&comparison, &mut sides, ROUNDS);
    }
}

/// Creates a batch of one small record.
fn small_batch() -> Bytes {
    let mut builder = BatchBuilder::new(Limits::default());
    let value = random_bytes(SMALL_BYTES);
    let record = Record { value: Some(&value), ..Record::default() };
    builder.append(&record).unwrap();
    builder.build(Codec::None).unwrap()
}

/// Returns the median of some times, multiplied by their number.
fn medians(mut times: Vec<Duration>) -> Duration {
    median(&mut times) * times.len() as u32
}

async fn send_each(producer: &Producer) -> Vec<Duration> {
    let value = random_bytes(SMALL_BYTES);
    let record = Record { value: Some(&value), ..Record::default() };
    let mut times = Vec::with_capacity(WAITS);
    for _ in 0..WAITS {
        let started = Instant::now();
        producer.send(&record).await.unwrap().await.unwrap();
        times.push(started.elapsed());
    }
    times
}
