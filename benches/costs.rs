//! The allocations and the disk writes that one batch of Kafka's Java client costs, from the socket
//! to the acknowledgement on all three replicas.
//!
//! `cargo bench -p quipu-benches --bench costs` needs `benches/rivals/drivers/setup.sh`. The nodes
//! run in this process, so that its allocator can count for them.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

use std::alloc::System;
use std::fs;
use std::time::Duration;

use quipu::config::ServerConfig;
use quipu::proto::v1::{Codec, FetchRequest};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::peers::{Driver, installed};
use quipu_benches::{processes, project_path};
use quipu_testing::Servers;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const PARTITIONS: usize = 100;
const RECORD_BYTES: usize = 1024;
const LAP: Duration = Duration::from_secs(10);

fn main() {
    processes::run_role(&[]);
    installed("Kafka's client", ["kafka/libs"]).expect("the client is installed");
    let directory = BenchDirectory::create();
    let root = directory.path();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _inside = runtime.enter();
    let servers = runtime.block_on(Servers::start_with(3, |config| {
        config.data_dir = root.join(config.data_dir.file_name().unwrap());
        config.shards = ServerConfig::default().shards;
        config.storage = Default::default();
    }));
    let address = servers.server(0).addresses().clients.to_string();
    let program = project_path("benches/rivals/drivers/java-clients");
    let load = [PARTITIONS, 1, RECORD_BYTES];
    let values = (Input::Events, RECORD_BYTES);
    let mut driver =
        Driver::start(&program, "flood", &load, values, &address, Vec::new(), root).unwrap();
    let warm_up = driver.publish(LAP).unwrap().operations;

    let region = Region::new(ALLOCATOR);
    let before = io_bytes();
    let records = driver.publish(LAP).unwrap().operations;
    let memory = region.change();
    let after = io_bytes();

    // The batches of one partition show how the client has divided the records.
    let sample = FetchRequest {
        topic: format!("flood-{PARTITIONS}-1-{RECORD_BYTES}"),
        offset: (warm_up + records / 2) / PARTITIONS as u64,
        stored_batches: true,
        accepted_codecs: vec![Codec::Zstd.into()],
        ..FetchRequest::default()
    };
    let sample = runtime.block_on(servers.client().call(sample)).unwrap().batches;
    assert!(!sample.is_empty(), "the sample has no batches");
    let share =
        records as f64 / sample.iter().map(|stored| f64::from(stored.record_count)).sum::<f64>();
    let batches = share * sample.len() as f64;
    let stored_bytes =
        3.0 * share * sample.iter().map(|stored| stored.batch.len() as f64).sum::<f64>();

    println!("for each batch, on three nodes together");
    for (name, total) in [
        ("records", records as f64),
        ("allocations", (memory.allocations + memory.reallocations) as f64),
        ("bytes allocated", memory.bytes_allocated as f64),
        ("bytes stored", stored_bytes),
        ("bytes written", after[0] - before[0]),
        ("bytes read back", after[1] - before[1]),
    ] {
        println!("{name:<16}{:>10.0}", total / batches);
    }
}

/// Returns the bytes that this process has written to the disk, and has read from files.
fn io_bytes() -> [f64; 2] {
    let io = fs::read_to_string("/proc/self/io").unwrap();
    ["write_bytes: ", "rchar: "]
        .map(|name| io.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap())
}
