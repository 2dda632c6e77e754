//! The usual loads: one producer and one consumer of Kafka's Java client, with default settings.
//!
//! The same client program uses three brokers of Kafka and three nodes of Quipu. Both clusters run
//! all loads, in the same order and for the same time, so both are equally warm.

use std::time::Duration;

use quipu_benches::comparison::{Scoreboard, TimedLap};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::processes::Nodes;
use tokio::runtime::Runtime;

use crate::{LOAD, LONG_LAP, comparison, kafka};

const ROUNDS: usize = 3;

/// A load of `drivers/Clients.java`.
#[derive(Clone, Copy)]
enum Load {
    /// The producer sends as fast as it can.
    Flood { partitions: usize, has_keys: bool },
    /// The producer sends records with keys at a fixed rate, and the consumer reads them.
    Steady { partitions: usize, records_per_second: usize },
}

/// The loads, each with the seconds for which both sides run it before the race. The first round
/// does not count either. The JVMs compile their code in this time: those of the brokers need a
/// minute of the first flood, and that of a client needs longer if it has fewer records.
const LOADS: [(Load, u64); 5] = [
    (Load::Flood { partitions: 16, has_keys: false }, 70),
    (Load::Flood { partitions: 100, has_keys: true }, 10),
    (Load::Steady { partitions: 6, records_per_second: 500 }, 30),
    (Load::Steady { partitions: 100, records_per_second: 2_000 }, 40),
    (Load::Steady { partitions: 100, records_per_second: 5_000 }, 40),
];

/// Compares Kafka and Quipu under each load.
pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path();
    let Some((brokers, _processes)) = kafka::start_brokers(&root.join("kafka"), "") else { return };
    let nodes = Nodes::start(runtime, root, 3);
    for (load, warm_up_seconds) in LOADS {
        let (name, numbers, comparison) = match load {
            Load::Flood { partitions, has_keys } => {
                let parameters = format!("partitions={partitions}/keys={has_keys}");
                let numbers = [partitions, usize::from(has_keys), LOAD.record_bytes];
                ("flood", numbers, comparison("flood", parameters, 2.0))
            }
            Load::Steady { partitions, records_per_second } => {
                let parameters = format!("partitions={partitions}/rate={records_per_second}");
                let numbers = [partitions, records_per_second, LOAD.record_bytes];
                // Both sides have the same rate, unless one of them falls behind.
                ("steady", numbers, comparison("steady", parameters, 0.99))
            }
        };
        let start_warm = |servers| {
            let mut driver = kafka::drive_java(servers, Vec::new(), root, (name, &numbers))?;
            driver.publish(Duration::from_secs(warm_up_seconds))?;
            Some(driver)
        };
        let Some(mut kafka) = start_warm(&brokers) else { return };
        let Some(mut quipu) = start_warm(&nodes.addresses) else { return };
        let sides: &mut [(&str, TimedLap<'_>)] = &mut [
            ("kafka-r3-default", &mut || kafka.publish(LONG_LAP)),
            ("quipu-r3-synced", &mut || quipu.publish(LONG_LAP)),
        ];
        board.race(&comparison, sides, ROUNDS);
    }
}
