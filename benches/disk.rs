//! The disk work of three nodes, compared with plain files that are written and synced as often.
//!
//! `cargo bench -p quipu-benches --bench disk` also counts how many bytes each node writes for a
//! stored byte. The partitions keep all records, so no file is used again.

#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use quipu::client::{Producer, ProducerConfig};
use quipu::proto::v1::CreateTopicRequest;
use quipu_benches::comparison::{Comparison, Scoreboard, TimedLap, Work, median};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::inputs::Input;
use quipu_benches::peers::{Load, send};
use quipu_benches::processes;
use quipu_benches::processes::Nodes;
use quipu_benches::values::random_bytes;
use rustix::fs::{FallocateFlags, fallocate};

const NODES: usize = 3;
/// Larger records than in other benches, so that the disk is the limit and not the processor.
const LOAD: Load = Load {
    streams: 16,
    connections: 8,
    record_bytes: 16 << 10,
    in_flight: 1_024,
    input: Input::Random,
};
const LAP: Duration = Duration::from_secs(2);
const ROUNDS: usize = 5;
/// Number of files that a node syncs at the same time.
const SYNC_THREADS: usize = 2;
const FILE_BYTES: u64 = 64 << 20;

fn main() {
    processes::run_role(&[]);
    let mut board = Scoreboard::default();
    let directory = BenchDirectory::create();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let nodes = Nodes::start(&runtime, directory.path(), NODES as u64);
    let request = CreateTopicRequest {
        name: "disk".to_owned(),
        partition_count: LOAD.streams as u32,
        replication_factor: NODES as u32,
        ..CreateTopicRequest::default()
    };
    runtime.block_on(nodes.client(&runtime).create_topic(request)).unwrap();
    let producer = |_| -> Producer {
        runtime.block_on(nodes.client(&runtime).producer(ProducerConfig::new("disk"))).unwrap()
    };
    let producers: Vec<_> = (0..LOAD.connections).map(producer).collect();

    let synced_bytes = Cell::new(64 << 10);
    let mut written_per_byte = Vec::new();
    let quipu_lap = &mut || {
        let before = nodes.disk_work();
        let work = runtime.block_on(send(&producers, LOAD, LAP));
        let stored = work.operations as f64 * LOAD.record_bytes as f64;
        let done = nodes.disk_work().into_iter().zip(before);
        let done: Vec<_> =
            done.map(|(now, before)| [now[0] - before[0], now[1] - before[1]]).collect();
        let syncs = done.iter().map(|[_, syncs]| *syncs).sum::<u64>() / NODES as u64;
        synced_bytes.set((stored / syncs.max(1) as f64) as usize);
        written_per_byte.extend(done.iter().map(|[written, _]| *written as f64 / stored));
        Some(work)
    };
    let files_lap = &mut || Some(write_files(directory.path(), synced_bytes.get()));
    let sides: &mut [(&str, TimedLap<'_>)] =
        &mut [("plain-files", files_lap), ("quipu", quipu_lap)];
    let parameters = format!("nodes={NODES}/partitions={}/size=16KiB", LOAD.streams);
    let bytes = LOAD.record_bytes as u64;
    let comparison = Comparison { group: "disk", parameters, operations: 1, bytes, target: 0.85 };
    board.race(&comparison, sides, ROUNDS);
    println!("{} KiB in each sync", synced_bytes.get() >> 10);
    board.note_figure("written-for-each-stored-byte", "bytes", median(&mut written_per_byte), 1.1);
    board.print();
}

/// Writes and syncs as many files as the nodes have, `synced_bytes` at a time.
fn write_files(root: &Path, synced_bytes: usize) -> Work {
    let root = root.join("files");
    fs::create_dir(&root).unwrap();
    let started = Instant::now();
    let per_thread = LOAD.streams / SYNC_THREADS;
    let write = |thread: usize| {
        let chunk = random_bytes(synced_bytes);
        let mut files: Vec<_> = (0..per_thread).map(|_| (None::<File>, 0)).collect();
        let mut written = 0;
        for n in 0.. {
            let (file, position) = &mut files[n % per_thread];
            if file.is_none() || *position + synced_bytes as u64 > FILE_BYTES {
                let new = File::create_new(root.join(format!("{thread}-{n}"))).unwrap();
                fallocate(&new, FallocateFlags::empty(), 0, FILE_BYTES).unwrap();
                (*file, *position) = (Some(new), 0);
            }
            let file = file.as_ref().unwrap();
            file.write_all_at(&chunk, *position).unwrap();
            file.sync_data().unwrap();
            *position += synced_bytes as u64;
            written += synced_bytes;
            if started.elapsed() >= LAP {
                break;
            }
        }
        written
    };
    let written: usize = thread::scope(|scope| {
        let threads: Vec<_> =
            (0..NODES * SYNC_THREADS).map(|n| scope.spawn(move || write(n))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    let took = started.elapsed();
    fs::remove_dir_all(&root).unwrap();
    Work::new((written / NODES / LOAD.record_bytes) as u64, took)
}
