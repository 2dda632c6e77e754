//! Erasure: removes the bytes of deleted records from the files of this node, and reports those
//! that stay. [`ErasureDeadline`] divides the time, and `engine/storage/erasure.rs` does the work.
//!
//! # Invariants
//! * No erasure depends on a memory of what was deleted. Each round treats all files alike, so a
//!   restart loses nothing, and every way of deleting is covered.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::limits::ErasureDeadline;
use quipu_api::tasks::{Failures, Task};
use quipu_engine::cluster::bucket::BucketMode;
use quipu_engine::partition::Handle;
use quipu_engine::storage;
use quipu_protocol::types::{LogId, now_ms};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::retention::retain_all;

/// The longest wait for the first round, and for the round after a failed one. Restarts must not
/// postpone the rounds, but a node that starts has more urgent work.
const PAUSE_MAX: Duration = Duration::from_secs(10 * 60);

/// Erases deleted records on this node.
pub(crate) struct Erasure {
    context: Context,
    deadline: ErasureDeadline,
    next_round: Instant,
    /// The errors of the last round.
    errors: Failures,
    /// The files that should be gone, and the time at which each was first seen.
    leftovers: BTreeMap<Leftover, Instant>,
}

/// Files with deleted records that this task cannot remove.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Leftover {
    /// A segment of which all records are deleted, by its first index.
    Segment(LogId, u64),
    /// A segment with deleted records and others, by its base offset.
    Mixed(LogId, u64),
    /// An entry of the directory `quarantine`. No deletion applies to its records.
    Quarantined(String),
    /// The objects of a bucket that is not cleaned, because its uploads are off.
    PausedBucket,
}

impl Task for Erasure {
    const NAME: &'static str = "erasure";
    const EFFECT: &'static str = "deleted records can stay beyond `storage.erasure_deadline`";
    const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
    /// The first round reads the end of each reused file.
    const STEP_TIME_MAX: Duration = Duration::from_secs(6 * 60 * 60);

    /// Runs a round if one is due. Between rounds, only looks whether the leftovers are gone.
    async fn step(&mut self) -> Result<(), Failures> {
        let began = Instant::now();
        let mut handles = self.context.node().registry().handles();
        if began >= self.next_round {
            let erased = self.erase(&handles).await;
            let round = self.deadline.round();
            self.next_round = began + if erased.is_ok() { round } else { round.min(PAUSE_MAX) };
            self.errors = erased.err().unwrap_or_default();
        } else {
            handles.retain(|handle| self.has_leftover(handle.log()));
        }
        let mut failures = self.errors.clone();
        failures.merge(self.find_leftovers(handles).await);
        failures.merge(self.check_leftovers());
        failures.into_result()
    }

    async fn wait(&mut self) {
        sleep_until(self.next_round).await;
    }
}

impl Erasure {
    pub(crate) fn new(context: &Context) -> Self {
        let deadline = context.limits().erasure;
        Self {
            context: context.clone(),
            deadline,
            next_round: Instant::now() + deadline.round().min(PAUSE_MAX),
            errors: Failures::default(),
            leftovers: BTreeMap::new(),
        }
    }

    /// Runs a round. The spare files go first, because each can become a segment until then.
    async fn erase(&self, handles: &[Handle]) -> Result<(), Failures> {
        let mut failures = Failures::default();
        let node = self.context.node().clone();
        failures.merge(on_disk(move || node.dir().erase_copies()).await);
        let age_ms = self.deadline.round().as_millis() as u64;
        for handle in handles {
            let reader = handle.reader().clone();
            let erase =
                move || reader.request_roll(now_ms(), age_ms).and(reader.erase_reused_files());
            if let Err(error) = on_disk(erase).await {
                failures.add(self.context.partition_name(handle.log()), error);
            }
        }
        retain_all(self.context.node()).await;
        failures.into_result()
    }

    fn has_leftover(&self, log: LogId) -> bool {
        let segments = Leftover::Segment(log, 0)..=Leftover::Segment(log, u64::MAX);
        let mixed = Leftover::Mixed(log, 0)..=Leftover::Mixed(log, u64::MAX);
        self.leftovers.range(segments).chain(self.leftovers.range(mixed)).next().is_some()
    }

    /// Replaces the known leftovers by those of the quarantine, the bucket and some replicas.
    async fn find_leftovers(&mut self, handles: Vec<Handle>) -> storage::Result<()> {
        let node = self.context.node().clone();
        let find = move || {
            let quarantined = node.dir().quarantined_logs()?;
            let mut found: BTreeSet<_> =
                quarantined.into_iter().map(Leftover::Quarantined).collect();
            if node.state().bucket().is_some_and(|bucket| bucket.mode() == BucketMode::Paused) {
                found.insert(Leftover::PausedBucket);
            }
            for handle in handles {
                let deleted_end = handle.status().log_start.max(handle.reader().compacted_end());
                if deleted_end > 0
                    && let Some(index) = handle.reader().oldest_segment_before(deleted_end)?
                {
                    found.insert(Leftover::Segment(handle.log(), index));
                }
                if let Some(offsets) = mixed_segment(&handle) {
                    found.insert(Leftover::Mixed(handle.log(), offsets.start));
                }
            }
            Ok(found)
        };
        let found = on_disk(find).await?;
        self.leftovers.retain(|leftover, _| found.contains(leftover));
        for leftover in found {
            self.leftovers.entry(leftover).or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Fails for the leftovers that have stayed for half of the deadline, so that the operator has
    /// the other half.
    fn check_leftovers(&self) -> Result<(), Failures> {
        let mut failures = Failures::default();
        for (leftover, since) in &self.leftovers {
            if since.elapsed() < self.deadline.0 / 2 {
                continue;
            }
            match leftover {
                Leftover::Segment(log, _) => {
                    failures.add(self.context.partition_name(*log), self.obstacle(*log));
                }
                Leftover::Mixed(log, _) => {
                    let replica = self.context.node().replica(*log);
                    let Some(offsets) = replica.as_ref().and_then(mixed_segment) else { continue };
                    let error = format!(
                        "deleted records share a segment with those before offset {}, and leave \
                         the disk when these are consumed or deleted, too",
                        offsets.end
                    );
                    failures.add(self.context.partition_name(*log), error);
                }
                Leftover::Quarantined(_) => {
                    failures.add(String::new(), "only an operator deletes the logs in quarantine");
                }
                Leftover::PausedBucket => {
                    let error = "the bucket is not cleaned while its uploads are off; to resume \
                                 them, see `quipu backup set --help`";
                    failures.add("cluster".to_owned(), error);
                }
            }
        }
        failures.into_result()
    }

    /// Returns the reason why a replica keeps a segment with deleted records.
    fn obstacle(&self, log: LogId) -> &'static str {
        let waits_for_upload = self.context.node().replica(log).is_some_and(|handle| {
            let segments = handle.reader().segments();
            let (Some(archived), Some(second)) = (handle.status().archived, segments.get(1)) else {
                return false;
            };
            archived.last_index < second.header().previous.index
        });
        if waits_for_upload {
            "a segment with deleted records waits for its upload; see `quipu backup status`"
        } else {
            "a segment with deleted records cannot be deleted; see the log of the node"
        }
    }
}

/// Returns the offsets of the segment in which the log of a replica starts, unless it starts with
/// that segment.
fn mixed_segment(handle: &Handle) -> Option<Range<u64>> {
    let log_start = handle.status().log_start;
    let segments = handle.reader().segments();
    let mut end = handle.reader().log_end_offset();
    for segment in segments.iter().rev() {
        let start = segment.base_offset();
        if start <= log_start {
            return (start < log_start && log_start < end).then_some(start..end);
        }
        end = start;
    }
    None
}

/// Runs work that blocks on the disk.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> storage::Result<T> + Send + 'static,
) -> storage::Result<T> {
    spawn_blocking(work).await.expect("an erasure does not panic")
}
