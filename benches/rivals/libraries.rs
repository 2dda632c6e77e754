//! The client libraries, compared with Kafka's clients on the same nodes.
//!
//! The drivers for other languages than Rust are in `drivers/libraries`. Each side has one producer
//! without duplicates, and consumes as the only member of a new group. A consumer's time begins
//! with its first record.

use std::path::Path;
use std::time::{Duration, Instant};

use quipu::batch::{Codec, Record};
use quipu::client::{
    Client, GroupConsumerConfig, GroupEvent, NewTopic, OffsetSpec, Producer, ProducerConfig,
};
use quipu::proto::v1::CreateGroupRequest;
use quipu_benches::comparison::{Comparison, Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::peers::{Driver, installed};
use quipu_benches::processes::Nodes;
use tokio::runtime::Runtime;
use uuid::Uuid;

use crate::comparison;

pub(crate) const TOPIC: &str = "libraries";
/// Number of records in a lap.
const RECORDS: usize = 100_000;
/// Number of different keys and values, so that no value occurs twice in a batch.
const VARIANTS: usize = 8_000;
const ROUNDS: usize = 3;

#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    value_bytes: usize,
    has_header: bool,
    is_compressed: bool,
}

const SMALL: Load =
    Load { name: "100B", value_bytes: 100, has_header: false, is_compressed: false };
const LOADS: [Load; 4] = [
    SMALL,
    Load { name: "100B-header", has_header: true, ..SMALL },
    Load { name: "1KiB", value_bytes: 1024, ..SMALL },
    Load { name: "1KiB-zstd", value_bytes: 1024, is_compressed: true, ..SMALL },
];

pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let drivers = installed("Kafka's clients", ["libraries/python", "libraries/go"]);
    let Some([python, go]) = drivers else { return };
    for load in LOADS {
        let bench = Bench::start(runtime, directory.path(), "python", load);
        let kinds = ["confluent-kafka", "aiokafka", "quipu"];
        let mut drivers = kinds.map(|kind| (kind, bench.drive(&python, kind)));
        for command in ["produce", "consume"] {
            race(board, &bench.comparison(command, 0.8), command, &mut drivers, None);
        }
        drop((drivers, bench));

        // Go and Rust share a race, in which franz-go stands for Kafka's native clients.
        let bench = Bench::start(runtime, directory.path(), "native", load);
        let kinds = ["franz-go", "quipu-go", "quipu-go-reuse"];
        let mut drivers = kinds.map(|kind| (kind, bench.drive(&go, kind)));
        let rust = RustDriver::start(runtime, bench.nodes.client(runtime), load);
        let produce: TimedLap<'_> = &mut || Some(runtime.block_on(rust.produce()));
        race(board, &bench.comparison("produce", 1.0), "produce", &mut drivers[..2], Some(produce));
        let consume: TimedLap<'_> = &mut || Some(runtime.block_on(rust.consume()));
        race(board, &bench.comparison("consume", 1.0), "consume", &mut drivers, Some(consume));
    }
}

/// Compares the libraries that leave compression to the nodes.
pub(crate) fn compare_thin(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let drivers = installed("Kafka's clients", ["libraries/typescript", "libraries/java"]);
    let Some([typescript, java]) = drivers else { return };
    for load in LOADS.into_iter().filter(|load| !load.is_compressed) {
        for (language, program, rival, target) in
            [("typescript", &typescript, "confluent", 1.0), ("java", &java, "kafka", 0.8)]
        {
            let bench = Bench::start(runtime, directory.path(), language, load);
            let mut drivers = [rival, "quipu"].map(|kind| (kind, bench.drive(program, kind)));
            for command in ["produce", "consume"] {
                race(board, &bench.comparison(command, target), command, &mut drivers, None);
            }
        }
    }
}

fn race(
    board: &mut Scoreboard,
    comparison: &Comparison,
    command: &str,
    drivers: &mut [(&str, Driver)],
    rust: Option<TimedLap<'_>>,
) {
    let mut laps: Vec<_> = drivers
        .iter_mut()
        .map(|(name, driver)| (*name, move || driver.run(command, RECORDS as u128)))
        .collect();
    let mut sides: Vec<_> =
        laps.iter_mut().map(|(name, lap)| (*name, lap as TimedLap<'_>)).collect();
    if let Some(lap) = rust {
        sides.push(("quipu-rust", lap));
    }
    board.race(comparison, &mut sides, ROUNDS);
}

/// Three nodes with the topic of one load.
struct Bench {
    nodes: Nodes,
    root: tempfile::TempDir,
    language: &'static str,
    load: Load,
}

impl Bench {
    fn start(runtime: &Runtime, parent: &Path, language: &'static str, load: Load) -> Self {
        let root = tempfile::tempdir_in(parent).unwrap();
        let nodes = Nodes::start(runtime, root.path(), 3);
        let topic = NewTopic::new(TOPIC).partitions(6);
        runtime.block_on(nodes.client(runtime).create_topic(topic)).unwrap();
        Self { nodes, root, language, load }
    }

    fn drive(&self, program: &Path, kind: &str) -> Driver {
        let Load { value_bytes, has_header, is_compressed, .. } = self.load;
        let numbers = [VARIANTS, value_bytes, has_header.into(), is_compressed.into()];
        let servers = self.nodes.addresses.join(",");
        let values = (Input::Events, value_bytes);
        Driver::start(program, kind, &numbers, values, &servers, Vec::new(), self.root.path())
            .unwrap()
    }

    fn comparison(&self, command: &str, target: f64) -> Comparison {
        let parameters = format!("{}/{}/{command}", self.language, self.load.name);
        let bytes = self.load.value_bytes as u64;
        Comparison { bytes, ..comparison("libraries", parameters, target) }
    }
}

/// Does with the Rust client what the other drivers do.
struct RustDriver {
    client: Client,
    producer: Producer,
    keys_and_values: Vec<(String, Vec<u8>)>,
    has_header: bool,
}

impl RustDriver {
    fn start(runtime: &Runtime, client: Client, load: Load) -> Self {
        let codec = if load.is_compressed { Codec::Zstd } else { Codec::None };
        let config = ProducerConfig { codec, ..ProducerConfig::new(TOPIC) };
        let producer = runtime.block_on(client.producer(config)).unwrap();
        let values = Input::Events.values(load.value_bytes);
        let record = |number: u64| (number.to_string(), values.get(number).to_vec());
        let keys_and_values = (0..VARIANTS as u64).map(record).collect();
        Self { client, producer, keys_and_values, has_header: load.has_header }
    }

    async fn produce(&self) -> Work {
        let header = [("trace", Some(&b"0123456789abcdef"[..]))];
        let headers = if self.has_header { &header[..] } else { &[] };
        let started = Instant::now();
        for (key, value) in self.keys_and_values.iter().cycle().take(RECORDS) {
            let (key, value) = (Some(key.as_bytes()), Some(&value[..]));
            let record = Record { key, value, headers, ..Record::default() };
            // The flush reports all failures.
            drop(self.producer.send(&record).await.unwrap());
        }
        self.producer.flush(Duration::from_secs(60)).await.unwrap();
        Work::new(RECORDS as u64, started.elapsed())
    }

    async fn consume(&self) -> Work {
        let request = CreateGroupRequest {
            name: Uuid::new_v4().to_string(),
            topics: vec![TOPIC.to_owned()],
            start: Some(OffsetSpec::Earliest.into()),
            ..CreateGroupRequest::default()
        };
        let group = self.client.create_group(request).await.unwrap();
        let mut member = self.client.group_consumer(GroupConsumerConfig::new(group.name));
        let mut next_record =
            async || while !matches!(member.next().await.unwrap(), GroupEvent::Record(_)) {};
        next_record().await;
        let started = Instant::now();
        for _ in 0..RECORDS {
            next_record().await;
        }
        let took = started.elapsed();
        member.close().await.unwrap();
        Work::new(RECORDS as u64, took)
    }
}
