//! Scrubbing: reads all segments regularly, so that corruption is found and repaired while other
//! replicas are intact.

use std::time::Duration;

use quipu_engine::cluster::Node;
use quipu_engine::storage::{self, LogReader};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// Pause when there is nothing to read.
const PAUSE: Duration = Duration::from_secs(60);
/// Maximum rate at which [`verify`] reads a log.
const VERIFIED_BYTES_PER_SECOND: u64 = 100 << 20;

/// Reads every segment of the node's partitions once per `interval`. Runs forever.
pub(crate) async fn scrub(node: &Node, interval: Duration) {
    // The first log is random, so that a node that restarts often still reads all logs.
    let mut skipped = uuid::Uuid::new_v4().as_u64_pair().0 as usize;
    loop {
        let mut readers = readers(node);
        let bytes_total = readers.iter().map(length).sum::<u64>();
        let count = readers.len().max(1);
        readers.rotate_left(std::mem::take(&mut skipped) % count);
        let started = Instant::now();
        for reader in readers {
            scrub_log(reader, bytes_total, interval).await;
        }
        if bytes_total > 0 {
            tracing::info!(bytes = bytes_total, elapsed = ?started.elapsed(), "scrubbed all logs");
        }
        sleep(PAUSE.min(interval).saturating_sub(started.elapsed())).await;
    }
}

fn readers(node: &Node) -> Vec<LogReader> {
    node.registry().handles().iter().map(|handle| handle.reader().clone()).collect()
}

/// Reads a whole log from the disk, so that its reader knows all corrupt entries. Tries again until every segment
/// was read.
pub(super) async fn verify(reader: LogReader) {
    loop {
        let bytes = length(&reader);
        let interval = Duration::from_secs(bytes / VERIFIED_BYTES_PER_SECOND);
        if scrub_log(reader.clone(), bytes, interval).await {
            return;
        }
        sleep(PAUSE).await;
    }
}

fn length(reader: &LogReader) -> u64 {
    let compacted = reader.compacted_files().iter().map(|file| file.bytes()).sum::<u64>();
    compacted + reader.segments().iter().map(|segment| segment.allocated_bytes()).sum::<u64>()
}

/// Reads the files of a log one by one. Each has the share of `interval` that its length has of
/// `bytes_total`. Returns false if a file could not be read.
async fn scrub_log(reader: LogReader, bytes_total: u64, interval: Duration) -> bool {
    let time = |bytes: u64| interval.mul_f64((bytes as f64 / bytes_total as f64).min(1.0));
    let mut has_all = true;
    for file in reader.compacted_files() {
        let end = Instant::now() + time(file.bytes());
        let reading = reader.clone();
        has_all &= scrub_file(move || reading.scrub_compacted(&file, &mut |_| {}), end).await;
    }
    for segment in &*reader.segments() {
        let end = Instant::now() + time(segment.allocated_bytes());
        let reading = reader.clone();
        let base_index = segment.base_index();
        let scrub = move || reading.scrub_segment(base_index, &mut |_| {}).map(drop);
        has_all &= scrub_file(scrub, end).await;
    }
    has_all
}

/// Reads a file, and waits until `end`. Returns false if it could not be read.
async fn scrub_file(
    scrub: impl FnOnce() -> storage::Result<()> + Send + 'static,
    end: Instant,
) -> bool {
    let read = spawn_blocking(scrub).await.expect("reading a file does not panic");
    let read = read.inspect_err(|error| tracing::warn!(%error, "cannot scrub a file"));
    tokio::time::sleep_until(end).await;
    read.is_ok()
}
