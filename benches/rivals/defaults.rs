//! The usual loads: one producer and one consumer of Kafka's Java client, with default settings.
//!
//! The same client program uses three brokers of Kafka and three nodes of Quipu. The flood also
//! runs with `durability=memory`, which promises what Kafka promises by default, and with the two
//! ways in which Kafka can be told to compress: in its brokers, and in its clients.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use quipu_benches::comparison::{Comparison, Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::peers::Driver;
use quipu_benches::processes::{Nodes, Process};
use quipu_benches::values::random_bytes;
use tokio::runtime::Runtime;

use crate::{LAP, LOAD, LONG_LAP, ROUNDS, WARM_UP, comparison, kafka};

/// The time for which a side runs a load before its race, so that the JVM of the client compiles
/// its code. The first round does not count either.
const CLIENT_WARM_UP: Duration = Duration::from_secs(10);

/// The loads at a fixed rate: the partitions, and the records per second.
const STEADY_LOADS: [(usize, usize); 2] = [(6, 500), (100, 2_000)];

/// A side of a race.
struct Side {
    name: &'static str,
    is_kafka: bool,
    /// The load of `drivers/Clients.java`.
    load: &'static str,
    warm_up: Duration,
}

impl Side {
    const fn new(name: &'static str, is_kafka: bool, load: &'static str) -> Self {
        Self { name, is_kafka, load, warm_up: CLIENT_WARM_UP }
    }
}

/// Only the first two sides apply to values that do not shrink.
const FLOOD_SIDES: [Side; 5] = [
    // This also warms the brokers up.
    Side { warm_up: WARM_UP, ..Side::new("kafka-r3-default", true, "flood") },
    Side::new("quipu-r3-synced", false, "flood"),
    Side::new("kafka-r3-topic-zstd", true, "flood-topic-zstd"),
    Side::new("kafka-r3-client-zstd", true, "flood-client-zstd"),
    Side::new("quipu-r3-memory", false, "flood-memory"),
];

/// Compares JSON events with keys, at the maximum rate and at fixed ones.
pub(crate) fn with_events(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let Some(clusters) = Clusters::start(directory.path(), runtime, Input::Events) else { return };
    clusters.flood(board, 100, true, &FLOOD_SIDES);
    for (partitions, records_per_second) in STEADY_LOADS {
        let side = |name, is_kafka| Side::new(name, is_kafka, "steady");
        let sides = [side("kafka-r3-default", true), side("quipu-r3-synced", false)];
        let numbers = [partitions, records_per_second, LOAD.record_bytes];
        let parameters = format!("partitions={partitions}/rate={records_per_second}");
        // Both sides have the same rate, unless one of them falls behind.
        clusters.race(board, &comparison("steady", parameters, 0.99), &sides, &numbers, None);
    }
}

/// Compares log lines without keys.
pub(crate) fn with_logs(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let Some(clusters) = Clusters::start(directory.path(), runtime, Input::Logs) else { return };
    clusters.flood(board, 16, false, &FLOOD_SIDES[..4]);
}

/// Compares values with keys that do not shrink.
pub(crate) fn with_random_bytes(
    board: &mut Scoreboard,
    directory: &BenchDirectory,
    runtime: &Runtime,
) {
    let Some(clusters) = Clusters::start(directory.path(), runtime, Input::Random) else { return };
    clusters.flood(board, 100, true, &FLOOD_SIDES[..2]);
}

/// Three brokers and three nodes, and the values that they get.
struct Clusters<'a> {
    root: &'a Path,
    brokers: Vec<String>,
    broker_processes: Vec<Process>,
    nodes: Nodes,
    input: Input,
}

impl<'a> Clusters<'a> {
    fn start(root: &'a Path, runtime: &Runtime, input: Input) -> Option<Self> {
        let (brokers, broker_processes) = kafka::start_brokers(&root.join("kafka"), "")?;
        let nodes = Nodes::start(runtime, root, 3);
        Some(Self { root, brokers, broker_processes, nodes, input })
    }

    /// Races producers that send as fast as they can, and the disk.
    fn flood(&self, board: &mut Scoreboard, partitions: usize, has_keys: bool, sides: &[Side]) {
        let parameters = format!("{}/partitions={partitions}", self.input.name());
        let numbers = [partitions, has_keys.into(), LOAD.record_bytes];
        let disk: TimedLap<'_> = &mut || Some(write_three_files(self.root));
        self.race(board, &comparison("flood", parameters, 1.5), sides, &numbers, Some(disk));
    }

    fn race(
        &self,
        board: &mut Scoreboard,
        comparison: &Comparison,
        sides: &[Side],
        numbers: &[usize],
        disk: Option<TimedLap<'_>>,
    ) {
        let mut laps = Vec::new();
        for side in sides {
            // The driver has printed why it failed, and the other sides go on without it.
            let Some(mut driver) = self.start_warm(side, numbers) else { continue };
            laps.push((side.name, move || lap(&mut driver, || self.processor_time(side))));
        }
        let mut laps: Vec<_> =
            laps.iter_mut().map(|(name, lap)| (*name, lap as TimedLap<'_>)).collect();
        if let Some(disk) = disk {
            laps.push(("disk", disk));
        }
        board.race(comparison, &mut laps, ROUNDS);
    }

    fn start_warm(&self, side: &Side, numbers: &[usize]) -> Option<Driver> {
        let servers = if side.is_kafka { &self.brokers } else { &self.nodes.addresses };
        let values = (self.input, LOAD.record_bytes);
        let load = (side.load, numbers);
        let mut driver = kafka::drive_java(servers, Vec::new(), self.root, load, values)?;
        driver.publish(side.warm_up)?;
        Some(driver)
    }

    fn processor_time(&self, side: &Side) -> Duration {
        if side.is_kafka {
            self.broker_processes.iter().map(Process::processor_time).sum()
        } else {
            self.nodes.processor_time()
        }
    }
}

fn lap(driver: &mut Driver, processor_time: impl Fn() -> Duration) -> Option<Work> {
    let before = processor_time();
    let work = driver.publish(LONG_LAP)?;
    Some(Work { processor_time: Some(processor_time() - before), ..work })
}

/// Measures the limit of the disk: three writers, each of which syncs after every 4 MiB.
fn write_three_files(root: &Path) -> Work {
    let chunk = random_bytes(4 << 20);
    let files = [(); 3].map(|()| tempfile::tempfile_in(root).unwrap());
    let started = Instant::now();
    let write = |mut file: &File| {
        while started.elapsed() < LAP {
            file.write_all(&chunk).unwrap();
            file.sync_data().unwrap();
        }
    };
    thread::scope(|scope| {
        for file in &files {
            scope.spawn(|| write(file));
        }
    });
    let bytes: u64 = files.iter().map(|file| file.metadata().unwrap().len()).sum();
    Work::new(bytes / 3 / LOAD.record_bytes as u64, started.elapsed())
}
