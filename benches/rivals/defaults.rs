//! The usual loads: one producer and one consumer of Kafka's Java client, with default settings.
//!
//! The same client program uses three brokers of Kafka and three nodes of Quipu. Both clusters run
//! all loads, in the same order and for the same time, so both are equally warm. The flood also
//! runs with `durability=memory`, which promises what Kafka promises by default.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use quipu_benches::comparison::{Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::noise::random_bytes;
use quipu_benches::peers::Driver;
use quipu_benches::processes::{Nodes, Process};
use tokio::runtime::Runtime;

use crate::{LAP, LOAD, LONG_LAP, comparison, kafka};

const ROUNDS: usize = 3;

/// A load of `drivers/Clients.java`.
#[derive(Clone, Copy)]
enum Load {
    /// The producer sends records with keys as fast as it can.
    Flood { partitions: usize },
    /// The producer sends records with keys at a fixed rate, and the consumer reads them.
    Steady { partitions: usize, records_per_second: usize },
}

/// The loads, each with the seconds for which both sides run it before the race. The first round
/// does not count either. The JVMs compile their code in this time: those of the brokers need a
/// minute of the flood, and that of a client needs longer if it has fewer records.
const LOADS: [(Load, u64); 4] = [
    (Load::Flood { partitions: 100 }, 60),
    (Load::Steady { partitions: 6, records_per_second: 500 }, 30),
    (Load::Steady { partitions: 100, records_per_second: 2_000 }, 40),
    (Load::Steady { partitions: 100, records_per_second: 5_000 }, 40),
];

/// Compares Kafka and Quipu under each load.
pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path();
    let Some((brokers, processes)) = kafka::start_brokers(&root.join("kafka"), "") else { return };
    let nodes = Nodes::start(runtime, root, 3);
    for (load, warm_up_seconds) in LOADS {
        let (name, numbers, comparison) = match load {
            Load::Flood { partitions } => {
                let parameters = format!("partitions={partitions}");
                let numbers = vec![partitions, LOAD.record_bytes];
                ("flood", numbers, comparison("flood", parameters, 1.5))
            }
            Load::Steady { partitions, records_per_second } => {
                let parameters = format!("partitions={partitions}/rate={records_per_second}");
                let numbers = vec![partitions, records_per_second, LOAD.record_bytes];
                // Both sides have the same rate, unless one of them falls behind.
                ("steady", numbers, comparison("steady", parameters, 0.99))
            }
        };
        let start_warm = |servers, name, warm_up_seconds| {
            let mut driver = kafka::drive_java(servers, Vec::new(), root, (name, &numbers))?;
            driver.publish(Duration::from_secs(warm_up_seconds))?;
            Some(driver)
        };
        let Some(mut kafka) = start_warm(&brokers, name, warm_up_seconds) else { return };
        let Some(mut quipu) = start_warm(&nodes.addresses, name, warm_up_seconds) else { return };
        let is_flood = matches!(load, Load::Flood { .. });
        // Only the new client has to become warm.
        let mut memory =
            is_flood.then(|| start_warm(&nodes.addresses, "flood-memory", 15)).flatten();
        let kafka = &mut || lap(&mut kafka, || processes.iter().map(Process::processor_time).sum());
        let quipu = &mut || lap(&mut quipu, || nodes.processor_time());
        let memory = &mut || lap(memory.as_mut()?, || nodes.processor_time());
        let disk = &mut || Some(write_three_files(root));
        let mut sides: Vec<(&str, TimedLap<'_>)> =
            vec![("kafka-r3-default", kafka), ("quipu-r3-synced", quipu)];
        if is_flood {
            sides.push(("quipu-r3-memory", memory));
            sides.push(("disk", disk));
        }
        board.race(&comparison, &mut sides, ROUNDS);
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
