//! The libraries for Python and Go, compared with Kafka's clients in these languages on the same
//! nodes.
//!
//! The drivers are in `drivers/libraries`. Each has one producer without duplicates, and consumes
//! as the only member of a new group. A consumer's time begins with its first record.

use std::path::Path;

use quipu::client::NewTopic;
use quipu_benches::comparison::{Scoreboard, TimedLap};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::peers::{Driver, installed};
use quipu_benches::processes::Nodes;
use tokio::runtime::Runtime;

use crate::{LOAD, ROUNDS, comparison};

/// Number of records in a lap.
const RECORDS: u128 = 200_000;

pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    for (language, rival, target) in [("python", "confluent-kafka", 0.7), ("go", "franz-go", 1.0)] {
        let Some([program]) = installed(rival, [&format!("libraries/{language}")]) else {
            continue;
        };
        let root = directory.path().join(language);
        std::fs::create_dir_all(&root).unwrap();
        let nodes = Nodes::start(runtime, &root, 3);
        runtime
            .block_on(nodes.client(runtime).create_topic(NewTopic::new("libraries").partitions(6)))
            .unwrap();
        let mut kafka = start(&program, "kafka", &nodes, &root);
        let mut quipu = start(&program, "quipu", &nodes, &root);
        for command in ["produce", "consume"] {
            let sides: &mut [(&str, TimedLap<'_>)] = &mut [
                (rival, &mut || kafka.run(command, RECORDS)),
                ("quipu", &mut || quipu.run(command, RECORDS)),
            ];
            let parameters = format!("{language}/{command}");
            board.race(&comparison("libraries", parameters, target), sides, ROUNDS);
        }
    }
}

fn start(program: &Path, kind: &str, nodes: &Nodes, root: &Path) -> Driver {
    let servers = nodes.addresses.join(",");
    Driver::start(program, kind, &[LOAD.record_bytes], &servers, Vec::new(), root).unwrap()
}
