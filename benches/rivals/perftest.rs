//! RabbitMQ's load generator PerfTest, with three nodes of RabbitMQ and three nodes of Quipu.
//!
//! Each queue is a quorum queue with one producer and one consumer. Messages are persistent,
//! producers get confirms, and consumers acknowledge each message. The rate is that of the
//! consumers, and the latency is the time from a producer to a consumer.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quipu_benches::comparison::{Latency, Scoreboard, TimedLap, Work, median};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::peers::installed;
use quipu_benches::processes::Nodes;
use tokio::runtime::Runtime;

use crate::{LOAD, LONG_LAP, comparison, rabbitmq};

const ROUNDS: usize = 3;
const QUEUES: usize = 4;
/// Limit for the unconfirmed messages of a producer, and the prefetch count of a consumer.
const IN_FLIGHT: usize = 200;
/// Each lap starts a JVM, which compiles its code during this time. The time does not count.
const WARM_UP: Duration = Duration::from_secs(7);

pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let Some([libraries]) = installed("PerfTest", ["perftest/libs"]) else { return };
    let root = directory.path();
    let Some((servers, _processes)) = rabbitmq::start_nodes(&root.join("rabbitmq")) else { return };
    let nodes = Nodes::start(runtime, root, 3);
    let laps = Cell::new(0_u32);
    let lap = |addresses: &[String]| {
        // Each lap has new queues, because consumers would also count the rest of an earlier lap.
        laps.set(laps.get() + 1);
        run(&libraries, addresses, &format!("lap-{}", laps.get()), root)
    };
    let sides: &mut [(&str, TimedLap<'_>)] = &mut [
        ("rabbitmq-r3-synced", &mut || lap(&servers)),
        ("quipu-r3-synced", &mut || lap(&nodes.addresses)),
    ];
    board.race(&comparison("perftest", format!("queues={QUEUES}"), 1.0), sides, ROUNDS);
}

/// Runs PerfTest with queues whose names begin with `name`. Returns `None` and prints the reason if
/// it fails.
fn run(libraries: &Path, servers: &[String], name: &str, root: &Path) -> Option<Work> {
    // PerfTest chooses a random node for each connection.
    let urls: Vec<String> = servers.iter().map(|address| format!("amqp://{address}")).collect();
    let options = format!(
        "--uris {urls} --quorum-queue --queue-pattern {name}-%d --queue-pattern-from 1 \
         --queue-pattern-to {QUEUES} --producers {QUEUES} --consumers {QUEUES} --size {bytes} \
         --flag persistent --confirm {IN_FLIGHT} --qos {IN_FLIGHT} --time {seconds}",
        urls = urls.join(","),
        bytes = LOAD.record_bytes,
        seconds = (WARM_UP + LONG_LAP).as_secs(),
    );
    let report = root.join(format!("{name}.csv"));
    // The time of PerfTest begins only after a server has answered its declarations.
    let mut java = Command::new("timeout");
    java.args(["--signal=KILL", "2m", "java", "-Dfile.encoding=UTF-8", "-Duser.language=en"]);
    java.arg("-cp").arg(libraries.join("*")).arg("com.rabbitmq.perf.PerfTest");
    java.args(options.split(' ')).arg("--output-file").arg(&report);
    let output = java.output().expect("the program timeout can be started");
    let mut work = None;
    if output.status.success() {
        work = parse(&fs::read_to_string(&report).expect("PerfTest has written its report"));
    }
    if work.is_none() {
        let printed = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        eprintln!("PerfTest has no result, and ended with {}:\n{printed}{errors}", output.status);
    }
    work
}

/// Returns the work after the warm-up, or `None` if no message has arrived in that time.
///
/// The report has a row for about every second. So the latencies are approximations: each is the
/// median of that figure over the rows.
fn parse(report: &str) -> Option<Work> {
    let mut rows = report.lines();
    let titles: Vec<&str> = rows.next()?.split(',').collect();
    let mut previous_end = Duration::ZERO;
    let mut took = Duration::ZERO;
    let mut messages = 0.0_f64;
    let mut medians = Vec::new();
    let mut p99s = Vec::new();
    for row in rows {
        let cells: Vec<&str> = row.split(',').collect();
        let number = |title: &str| -> f64 {
            let column = titles.iter().position(|found| found.starts_with(title));
            cells[column.expect("the report has the column")].parse().expect("the cell is a number")
        };
        let start = previous_end;
        let end = Duration::from_secs_f64(number("time"));
        previous_end = end;
        if start < WARM_UP {
            continue;
        }
        took += end - start;
        messages += number("received") * (end - start).as_secs_f64();
        // A row without samples has latencies of 0.
        let median_micros = number("median consumer latency") as u64;
        if median_micros > 0 {
            medians.push(Duration::from_micros(median_micros));
            p99s.push(Duration::from_micros(number("99th p. consumer latency") as u64));
        }
    }
    if medians.is_empty() {
        return None;
    }
    let latency = Latency { median: median(&mut medians), p99: median(&mut p99s) };
    Some(Work { latency: Some(latency), ..Work::new(messages as u64, took) })
}
