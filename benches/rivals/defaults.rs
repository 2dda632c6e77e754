//! The usual loads: one producer and one consumer of Kafka's Java client, with default settings.
//!
//! The same client program uses three brokers of Kafka and three nodes of Quipu. Both clusters run
//! all loads, in the same order and for the same time, so both are equally warm.

use std::time::Duration;

use tokio::runtime::Runtime;

use crate::comparison::{Scoreboard, TimedLap};
use crate::directory::BenchDirectory;
use crate::processes::Nodes;
use crate::{LOAD, LONG_LAP, comparison, kafka};

/// Time for which each side runs a load before the race. The first round does not count either. The
/// JVM of the client needs longer to compile its code if there are fewer records.
const FLOOD_WARM_UP: Duration = Duration::from_secs(20);
const STEADY_WARM_UP: Duration = Duration::from_secs(40);
const ROUNDS: usize = 3;

/// A load of `drivers/Clients.java`.
#[derive(Clone, Copy)]
enum Load {
    /// The producer sends as fast as it can.
    Flood { partitions: usize, has_keys: bool },
    /// The producer sends records with keys at a fixed rate, and the consumer reads them.
    Steady { partitions: usize, records_per_second: usize },
}

/// The floods come first, because they make the JVM compile the code of the brokers.
const LOADS: [Load; 5] = [
    Load::Flood { partitions: 16, has_keys: false },
    Load::Flood { partitions: 100, has_keys: true },
    Load::Steady { partitions: 6, records_per_second: 500 },
    Load::Steady { partitions: 100, records_per_second: 2_000 },
    Load::Steady { partitions: 100, records_per_second: 5_000 },
];

/// Compares Kafka and Quipu under each load.
pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let root = directory.path();
    let Some((brokers, _processes)) = kafka::start_brokers(&root.join("kafka"), "") else { return };
    let nodes = Nodes::start(runtime, root, 3);
    for load in LOADS {
        let (name, numbers, warm_up, comparison) = match load {
            Load::Flood { partitions, has_keys } => {
                let parameters = format!("partitions={partitions}/keys={has_keys}");
                let numbers = [partitions, usize::from(has_keys), LOAD.record_bytes];
                ("flood", numbers, FLOOD_WARM_UP, comparison("flood", parameters, 2.0))
            }
            Load::Steady { partitions, records_per_second } => {
                let parameters = format!("partitions={partitions}/rate={records_per_second}");
                let numbers = [partitions, records_per_second, LOAD.record_bytes];
                // Both sides have the same rate, unless one of them falls behind.
                ("steady", numbers, STEADY_WARM_UP, comparison("steady", parameters, 0.99))
            }
        };
        let start_warm = |servers| {
            let mut driver = kafka::drive_java(servers, Vec::new(), root, (name, &numbers))?;
            driver.publish(warm_up)?;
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
