//! Starts the uploads and checks of the partitions that this node leads.
//!
//! Each partition has a task of its own while it has work, so a large upload delays no other
//! partition. The tasks share only their memory: see [`Shared::reserve`].

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error};
use quipu_engine::cluster::Rounds;
use quipu_engine::cluster::bucket::Bucket;
use quipu_engine::partition::Handle;
use quipu_protocol::types::{Level, LogId};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::history::topic_with;
use super::object::Leader;
use super::owner::Permit;
use super::pace::Limits;
use super::{is_active, is_uploaded, wait_for_bucket};

const INTERVAL: Duration = Duration::from_millis(200);
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The maximum number of full objects in memory, and of requests at a time.
const FULL_OBJECTS_MAX: u64 = 3;
const REQUESTS_MAX: u64 = 16;

/// The task that starts the uploads.
pub(super) struct Uploads {
    shared: Arc<Shared>,
    rounds: Rounds,
    /// The partitions without a running task.
    idle: HashMap<LogId, Leader>,
    running: JoinSet<(LogId, Leader, Result<(), Error>)>,
    busy: HashSet<LogId>,
    /// The error of each partition whose last task has failed.
    errors: HashMap<LogId, String>,
    /// The earliest time for the next regular check of a chain.
    next_check: Instant,
}

/// The resources that the tasks of all partitions share.
pub(super) struct Shared {
    pub(super) context: Context,
    pub(super) permit: Arc<Permit>,
    pub(super) limits: Limits,
    memory: Semaphore,
    /// The records that the last check has not found in the bucket. A repair can take long, so the
    /// tasks publish them here.
    missing: Mutex<HashMap<LogId, Vec<Range<u64>>>>,
}

impl Shared {
    /// Waits for the memory of one object. The partitions get it in the order of their calls.
    pub(super) async fn reserve(&self, bytes: u64) -> SemaphorePermit<'_> {
        let Limits { object_bytes, .. } = self.limits;
        let bytes = bytes.clamp(FULL_OBJECTS_MAX * object_bytes / REQUESTS_MAX, object_bytes);
        self.memory.acquire_many(bytes as u32).await.expect("the semaphore is never closed")
    }

    /// Returns the interval of the uploads that let deleted records leave the bucket. There are
    /// none until the upgrade is finalized: version 0.1 refuses to restore a compacted topic if
    /// the cleaner has deleted all objects that its compacted records replace.
    pub(super) fn erasure_round(&self) -> Option<Duration> {
        (self.context.level() >= Level::SECOND).then(|| self.context.limits().erasure.round())
    }

    pub(super) fn missing(&self) -> MutexGuard<'_, HashMap<LogId, Vec<Range<u64>>>> {
        self.missing.lock().expect("no thread panics with the lock")
    }
}

impl Uploads {
    /// Creates the task. `object_bytes` is the size of a full object.
    pub(super) fn new(context: &Context, permit: &Arc<Permit>, object_bytes: u64) -> Self {
        let shared = Shared {
            context: context.clone(),
            permit: permit.clone(),
            limits: Limits { object_bytes, interval: context.limits().bucket.object_interval },
            memory: Semaphore::new((FULL_OBJECTS_MAX * object_bytes) as usize),
            missing: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
            rounds: Rounds::new(context.node(), INTERVAL),
            idle: HashMap::new(),
            running: JoinSet::new(),
            busy: HashSet::new(),
            errors: HashMap::new(),
            next_check: Instant::now(),
        }
    }

    fn collect_finished(&mut self) {
        while let Some(finished) = self.running.try_join_next() {
            let (log, leader, result) = finished.expect("an upload does not panic");
            self.busy.remove(&log);
            self.idle.insert(log, leader);
            match result {
                Ok(()) => self.errors.remove(&log),
                Err(error) => self.errors.insert(log, error.to_string()),
            };
        }
    }

    /// Chooses one chain for a check in each interval of the tails. So the number of requests does
    /// not grow with the number of partitions. No chain is checked more often than it gets an
    /// object.
    fn schedule_check(&mut self) {
        let now = Instant::now();
        if now < self.next_check {
            return;
        }
        let config = self.shared.context.limits().bucket;
        self.next_check = now + config.tail_interval;
        let oldest = self.idle.iter_mut().min_by_key(|(log, leader)| (leader.checked_at, **log));
        if let Some((_, leader)) = oldest
            && now - leader.checked_at >= config.object_interval
        {
            leader.request_check();
        }
        // An operator who puts an object back should not wait long for the end of the finding.
        for log in self.shared.missing().keys() {
            if let Some(leader) = self.idle.get_mut(log) {
                leader.request_check();
            }
        }
    }

    /// Spawns the task of a partition, if the partition has an upload or a check to do. The task
    /// owns the `Leader` of the partition until `collect_finished` takes it back.
    fn start(&mut self, handle: &Handle, bucket: &Bucket) {
        let log = handle.log();
        let term = handle.status().term;
        // The state of an earlier term does not count, because another node may have led since.
        let mut leader = match self.idle.remove(&log) {
            Some(known) if known.term == term => known,
            _ => Leader::new(term),
        };
        if !leader.has_work(handle, bucket.check_epoch(), &self.shared) {
            self.idle.insert(log, leader);
            return;
        }
        let (shared, handle) = (self.shared.clone(), handle.clone());
        self.busy.insert(log);
        self.running.spawn(async move {
            let result = leader.work(&shared, &handle).await;
            (log, leader, result)
        });
    }

    /// Returns the failures of the partitions in `handles`: the first range of records that the
    /// bucket lacks, and the error of the last task.
    fn failures(&self, handles: &[Handle]) -> Failures {
        let context = &self.shared.context;
        let mut failures = Failures::default();
        let missing = self.shared.missing();
        for handle in handles {
            let log = handle.log();
            // The operator can have given the records up since the check.
            let mut gaps = missing.get(&log).into_iter().flatten();
            if let Some(gap) = gaps.find(|gap| gap.end > handle.log_start()) {
                failures.add(
                    context.partition_name(log),
                    describe_gap(gap, handle.committed().local_start()),
                );
            }
            if let Some(error) = self.errors.get(&log) {
                failures.add(context.partition_name(log), error);
            }
        }
        failures
    }
}

impl Task for Uploads {
    const NAME: &'static str = "bucket_uploads";
    const EFFECT: &'static str = "the backup is incomplete; see `quipu backup status`";

    /// Collects the finished tasks, and starts a task for each partition that this node leads and
    /// that has work. Does not wait for these tasks, so a later step returns their errors.
    async fn step(&mut self) -> Result<(), Failures> {
        self.collect_finished();
        let node = self.shared.context.node().clone();
        let state = node.state();
        let Some(bucket) = state.bucket().filter(|bucket| is_active(bucket)) else { return Ok(()) };
        let handles = node.registry().select(|handle| {
            handle.is_leader() && topic_with(&state, handle.log()).is_some_and(is_uploaded)
        });
        let led: HashSet<_> = handles.iter().map(Handle::log).collect();
        self.idle.retain(|log, _| led.contains(log));
        self.errors.retain(|log, _| led.contains(log));
        self.shared.missing().retain(|log, _| led.contains(log));
        // The task `bucket_owner` reports why the node has no permit.
        if self.shared.permit.store().is_none() {
            return Ok(());
        }
        self.schedule_check();
        for handle in &handles {
            if !self.busy.contains(&handle.log()) {
                self.start(handle, bucket);
            }
        }
        self.failures(&handles).into_result()
    }

    async fn wait(&mut self) {
        wait_for_bucket(&self.shared.context, is_active).await;
        self.rounds.next(IDLE_PAUSE_MAX).await;
    }
}

/// Tells the operator that the bucket lacks the offsets in `gap`, and whether this node can upload
/// some of them again. `disk_start` is the first offset on its disk.
fn describe_gap(gap: &Range<u64>, disk_start: u64) -> String {
    let Range { start, end } = *gap;
    if end > disk_start {
        return format!(
            "the objects with the records {start} to {} are missing or damaged; the node uploads \
             again what its disk has",
            end - 1
        );
    }
    format!(
        "the objects with the records {start} to {} are missing or damaged, and this node no \
         longer has these records; put the objects back, or give up all records before offset \
         {end} with `quipu topic delete-records`",
        end - 1
    )
}
