//! A soak test: three nodes receive records for a long time at half of their highest rate, while
//! retention deletes old ones. Shows whether memory, files and mappings stay constant.
//!
//! `cargo bench -p quipu-benches --bench soak` takes half an hour, or `QUIPU_SOAK_SECONDS` seconds.
//! It fails if the memory of a node grows by more than a twentieth from the second to the last
//! third of the time. It also fails if the files or mappings keep growing.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

use std::env;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use quipu::proto::v1::CreateTopicRequest;
use quipu_benches::directory::BenchDirectory;
use quipu_benches::processes;
use quipu_benches::processes::{Nodes, Process, Resources};
use serde_json::Value;

const TOPIC: &str = "soak";
const PARTITIONS: u32 = 16;
/// Retention size of a partition. All partitions reach it long before the end of the first third.
const KEPT_BYTES: u64 = 64 << 20;
const PRODUCERS: u32 = 32;
/// Number of unacknowledged records of a producer without a rate limit.
const IN_FLIGHT: u32 = 128;
/// Duration of the warm-up, and of the measurement of the highest rate.
const SPRINT_SECONDS: u64 = 30;
const SECONDS: u64 = 30 * 60;
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Maximum growth from the second to the last third of the time, as a fraction.
const MEMORY_GROWTH_MAX: f64 = 0.05;
/// The numbers of files and mappings vary by tens with the segments. A leak adds hundreds.
const COUNT_GROWTH_MAX: f64 = 64.0;

fn main() {
    processes::run_role(&[]);
    if env::args().any(|arg| arg == "--test") {
        return;
    }
    let seconds = env::var("QUIPU_SOAK_SECONDS").map_or(SECONDS, |text| text.parse().unwrap());
    let directory = BenchDirectory::create();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let nodes = Nodes::start(&runtime, directory.path(), 3);
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: PARTITIONS,
        replication_factor: 3,
        config: [("retention.bytes".to_owned(), KEPT_BYTES.to_string())].into(),
        ..CreateTopicRequest::default()
    };
    runtime.block_on(nodes.client(&runtime).create_topic(request)).unwrap();
    produce(&nodes, directory.path(), SPRINT_SECONDS, None);
    let sprint = produce(&nodes, directory.path(), SPRINT_SECONDS, None);
    let highest = sprint["records_per_second"].as_f64().unwrap();
    let rate = (highest / 2.0) as u32;
    println!("highest rate {highest:.0} records/s; {rate} records/s for {seconds} s");
    let (report, samples) = soak(&nodes, directory.path(), seconds, rate);
    print(&report);
    assert!(check_growth(&samples), "the resources of a node have grown");
}

/// Runs `quipu bench produce` in a process of its own, and returns its report.
fn produce(nodes: &Nodes, root: &Path, seconds: u64, rate: Option<u32>) -> Value {
    let program = processes::program();
    let mut arguments: Vec<String> = ["-o", "json", "bench", "produce"].map(String::from).into();
    let mut option = |name: &str, value: String| arguments.extend([format!("--{name}"), value]);
    option("server", nodes.addresses.join(","));
    option("topic", TOPIC.to_owned());
    option("seconds", seconds.to_string());
    option("producers", PRODUCERS.to_string());
    match rate {
        Some(rate) => option("rate", rate.to_string()),
        None => option("in-flight", IN_FLIGHT.to_string()),
    }
    let (_process, mut pipes) =
        Process::start_with_pipes(&program, &arguments, &root.join("produce.log"));
    let mut report = String::new();
    loop {
        report += &pipes.read_line();
        if let Ok(report) = serde_json::from_str(&report) {
            return report;
        }
    }
}

/// Samples the resources of each node while records arrive at a fixed rate.
fn soak(nodes: &Nodes, root: &Path, seconds: u64, rate: u32) -> (Value, Vec<Vec<Resources>>) {
    thread::scope(|scope| {
        let producing = scope.spawn(|| produce(nodes, root, seconds, Some(rate)));
        let started = Instant::now();
        let mut samples = Vec::new();
        while !producing.is_finished() {
            samples.push(nodes.resources());
            if samples.len() % 30 == 1 {
                let seen = samples.last().unwrap().iter().map(describe).collect::<Vec<_>>();
                eprintln!("{:>5} s  {}", started.elapsed().as_secs(), seen.join("  "));
            }
            thread::sleep(LOOK_EVERY);
        }
        (producing.join().unwrap(), samples)
    })
}

fn describe(held: &Resources) -> String {
    let mib = |bytes: u64| bytes >> 20;
    let memory = mib(held.own_bytes);
    let mapped = mib(held.mapped_bytes);
    format!("{memory} + {mapped} MiB, {} files, {} mappings", held.files, held.mappings)
}

fn print(report: &Value) {
    let number = |value: &Value| value.as_f64().unwrap();
    let [records, failed, rate] =
        ["records", "failed", "records_per_second"].map(|name| number(&report[name]));
    println!("{records:.0} records acknowledged, {failed:.0} failed, {rate:.0} records/s");
    let latency = &report["latency_ms"];
    let [p50, p99, p99_9, max] = ["p50", "p99", "p99_9", "max"].map(|name| number(&latency[name]));
    println!("milliseconds: p50 {p50:.1}, p99 {p99:.1}, p99.9 {p99_9:.1}, max {max:.1}");
}

/// A measured resource of a node, and its maximum growth from the second to the last third of the
/// time.
struct Measure {
    name: &'static str,
    of: fn(&Resources) -> f64,
    /// Computes the level from all samples of a third.
    level: fn(&mut [f64]) -> f64,
    /// Returns the maximum growth for the level of the previous third.
    growth_max: fn(f64) -> f64,
}

const MEASURES: [Measure; 6] = [
    Measure { name: "own MiB", of: own_mib, level: mean, growth_max: |_| f64::MAX },
    Measure {
        name: "  calm",
        of: own_mib,
        level: tenth_percentile,
        growth_max: |b| b * MEMORY_GROWTH_MAX,
    },
    Measure { name: "all MiB", of: all_mib, level: mean, growth_max: |_| f64::MAX },
    Measure {
        name: "  calm",
        of: all_mib,
        level: tenth_percentile,
        growth_max: |b| b * MEMORY_GROWTH_MAX,
    },
    Measure {
        name: "files",
        of: |h| h.files as f64,
        level: mean,
        growth_max: |_| COUNT_GROWTH_MAX,
    },
    Measure {
        name: "mappings",
        of: |h| h.mappings as f64,
        level: mean,
        growth_max: |_| COUNT_GROWTH_MAX,
    },
];

fn own_mib(held: &Resources) -> f64 {
    held.own_bytes as f64 / f64::from(1 << 20)
}

fn all_mib(held: &Resources) -> f64 {
    held.resident_bytes() as f64 / f64::from(1 << 20)
}

fn mean(seen: &mut [f64]) -> f64 {
    seen.iter().sum::<f64>() / seen.len() as f64
}

/// Returns the tenth percentile, which excludes most records in progress. They add to
/// it, up to ten times as much when the disk is slow, and disappear again. Leaked memory stays.
fn tenth_percentile(seen: &mut [f64]) -> f64 {
    seen.sort_by(f64::total_cmp);
    seen[seen.len() / 10]
}

/// Compares the last third of the time with the second.
fn check_growth(samples: &[Vec<Resources>]) -> bool {
    let third = samples.len() / 3;
    assert!(third > 0, "the soak test needs more samples");
    println!("{:<8}{:<10}{:>12}{:>12}{:>12}", "node", "", "first", "second", "last third");
    let mut is_flat = true;
    for node in 0..samples[0].len() {
        for Measure { name, of, level, growth_max } in MEASURES {
            let [first, before, after] = [0, 1, 2].map(|n| {
                let part = &samples[n * third..(n + 1) * third];
                level(&mut part.iter().map(|held| of(&held[node])).collect::<Vec<_>>())
            });
            let is_good = after - before <= growth_max(before);
            is_flat &= is_good;
            let mark = if is_good { "" } else { "  growing" };
            println!("{:<8}{name:<10}{first:>12.1}{before:>12.1}{after:>12.1}{mark}", node + 1);
        }
    }
    is_flat
}
