//! Scrubbing: reads all segments regularly, so that corruption is found and repaired while other
//! replicas are intact.
//!
//! The reader of a log remembers the corruption that it finds, and `quipu doctor` reports that. The
//! failures here are files that cannot be read at all.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quipu_api::Context;
use quipu_api::tasks::{Failures, Task};
use quipu_engine::partition::Handle;
use quipu_engine::storage::{self, LogReader};
use quipu_protocol::types::LogId;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

/// Pause when there is nothing to read.
const PAUSE: Duration = Duration::from_secs(60);
/// Maximum rate at which [`verify`] reads a log.
const VERIFIED_BYTES_PER_SECOND: u64 = 100 << 20;

/// Reads every file of the node's partitions once per interval. Each step reads one file.
pub(crate) struct Scrubber {
    context: Context,
    interval: Duration,
    /// The start of the current pass over all logs, and the size of these logs.
    pass: Option<(Instant, u64)>,
    /// The logs that the pass has not begun, and the remaining files of the current log.
    logs: VecDeque<LogId>,
    files: VecDeque<File>,
    /// The time for the next file.
    due: Instant,
    /// A file of each log that could not be read. Each step tries these files again.
    unreadable: BTreeMap<LogId, File>,
}

/// A segment or a compacted file.
#[derive(Clone)]
struct File {
    log: LogId,
    bytes: u64,
    part: Part,
}

#[derive(Clone, Copy)]
enum Part {
    Segment { base_index: u64 },
    Compacted { start_offset: u64 },
}

impl Scrubber {
    pub(crate) fn new(context: &Context, interval: Duration) -> Self {
        Self {
            context: context.clone(),
            interval,
            pass: None,
            logs: VecDeque::new(),
            files: VecDeque::new(),
            due: Instant::now(),
            unreadable: BTreeMap::new(),
        }
    }

    /// Returns the next file of the pass, and sets the time for the file after it. Returns `None`
    /// between two passes.
    fn next_file(&mut self) -> Option<File> {
        let (began, bytes_total) = match self.pass {
            Some(pass) => pass,
            None => self.begin_pass(),
        };
        loop {
            if let Some(file) = self.files.pop_front() {
                // Each file has the share of the interval that its length has of all files.
                let share = (file.bytes as f64 / bytes_total.max(1) as f64).min(1.0);
                self.due = Instant::now() + self.interval.mul_f64(share);
                return Some(file);
            }
            let Some(log) = self.logs.pop_front() else { break };
            if let Some(handle) = self.context.node().replica(log) {
                self.files = files_of(&handle).into();
            }
        }
        if bytes_total > 0 {
            tracing::info!(bytes = bytes_total, elapsed = ?began.elapsed(), "scrubbed all logs");
        }
        self.pass = None;
        self.due = began + PAUSE.min(self.interval);
        None
    }

    fn begin_pass(&mut self) -> (Instant, u64) {
        let handles = self.context.node().registry().handles();
        self.logs = handles.iter().map(Handle::log).collect();
        // The first log is random, so that a node that restarts often still reads all logs.
        let random = uuid::Uuid::new_v4().as_u64_pair().0 as usize;
        self.logs.rotate_left(random % handles.len().max(1));
        let bytes_total = handles.iter().flat_map(files_of).map(|file| file.bytes).sum();
        *self.pass.insert((Instant::now(), bytes_total))
    }
}

impl Task for Scrubber {
    const NAME: &'static str = "scrub";
    const EFFECT: &'static str =
        "damage in the file stays unnoticed; check the disk and the kernel's log";
    const RETRY_PAUSE_MAX: Duration = PAUSE;

    /// Reads the unreadable files again, and the next file of the pass if it is due. The runner
    /// repeats a failed step early, which must not speed up the pass.
    async fn step(&mut self) -> Result<(), Failures> {
        let mut files: Vec<_> = std::mem::take(&mut self.unreadable).into_values().collect();
        if Instant::now() >= self.due {
            files.extend(self.next_file());
        }
        let mut failures = Failures::default();
        for file in files {
            let Some(handle) = self.context.node().replica(file.log) else { continue };
            if let Err(error) = read(handle.reader().clone(), file.part).await {
                failures.add(self.context.partition_name(file.log), error);
                self.unreadable.insert(file.log, file);
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        sleep_until(self.due).await;
    }
}

/// Reads a whole log from the disk, so that its reader knows all corrupt entries. Tries again until
/// every file was read, or until the replica is gone.
pub(super) async fn verify(context: Context, handle: Handle) {
    let effect = "the partition keeps its former replicas";
    let status = context.runner().register("log_verification", effect);
    while context.node().replica(handle.log()).is_some() {
        let mut failures = Failures::default();
        for file in files_of(&handle) {
            let time = Duration::from_millis(file.bytes * 1_000 / VERIFIED_BYTES_PER_SECOND);
            let end = Instant::now() + time;
            if let Err(error) = read(handle.reader().clone(), file.part).await {
                failures.add(context.partition_name(file.log), error);
            }
            sleep_until(end).await;
        }
        let Err(failures) = failures.into_result() else { return };
        status.end_step(Err(failures));
        sleep(PAUSE).await;
    }
}

/// Returns the files that a replica has now: its compacted files, and then its segments.
fn files_of(handle: &Handle) -> Vec<File> {
    let log = handle.log();
    let mut files = Vec::new();
    for file in handle.reader().compacted_files() {
        let part = Part::Compacted { start_offset: file.offsets().start };
        files.push(File { log, bytes: file.bytes(), part });
    }
    for segment in &*handle.reader().segments() {
        let part = Part::Segment { base_index: segment.base_index() };
        files.push(File { log, bytes: segment.allocated_bytes(), part });
    }
    files
}

/// Reads a file, unless retention or compaction has deleted it.
async fn read(reader: LogReader, part: Part) -> storage::Result<()> {
    let scrub = move || match part {
        Part::Segment { base_index } => reader.scrub_segment(base_index, &mut |_| {}).map(drop),
        Part::Compacted { start_offset } => {
            let files = reader.compacted_files();
            match files.iter().find(|file| file.offsets().contains(&start_offset)) {
                Some(file) => reader.scrub_compacted(file, &mut |_| {}),
                None => Ok(()),
            }
        }
    };
    spawn_blocking(scrub).await.expect("reading a file does not panic")
}
