//! Retention: deletes expired records of partitions that this node leads.
//!
//! A leader deletes records by age with a log entry that advances the log start. So all replicas
//! delete the same records, and no follower uses its own clock. Each replica applies retention by
//! size itself.
//!
//! # Invariants
//! * An age limit deletes no record that a queue has not finished: the queue has not chosen it.
//! * To delete consumed records, a leader reads the committed offsets first and the latest groups
//!   second. The reverse order could delete records that a new group needs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use quipu_api::bucket::Catalog;
use quipu_api::clock::{self, ClockError, ReliableTime};
use quipu_api::error::BucketError;
use quipu_api::group::measure::{GroupOffset, first_needed, offsets_at};
use quipu_api::progress::partitions::{GroupPartition, target};
use quipu_api::queue::content;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::command::{Topic, topic_of};
use quipu_engine::cluster::{Node, Rounds, State};
use quipu_engine::group::subscription::reads;
use quipu_engine::partition::{GroupId, Handle};
use quipu_engine::storage::{self, Access};
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, EARLIEST_TIME_MS, LogId};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

/// Number of logs to which the shards apply retention at once. Each call wakes them, but appends
/// must not wait for long.
const RETAINED_TOGETHER: usize = 32;
/// Records may exceed the configured age by this time or by a tenth of that age.
const DELAY_MS_MIN: u64 = 60_000;
/// Maximum number of intervals between two rounds of an idle node.
const IDLE_ROUNDS_MAX: u32 = 30;
/// Time for which a round waits for listings of the bucket.
const BUCKET_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the longest pause between two rounds of an idle node, in which records only become
/// older.
fn pause_max(state: &State, every: Duration) -> Duration {
    let ages = state.topics().filter_map(|topic| topic.retention().ms);
    // `expired_offset` uses half of the delay.
    let delay = ages.min().map_or(Duration::MAX, |age_ms| Duration::from_millis(age_ms / 10) / 4);
    delay.min(every.saturating_mul(IDLE_ROUNDS_MAX))
}

/// The groups whose unfinished records a deletion spares.
#[derive(Debug, Clone, Copy)]
enum Holders {
    AllGroups,
    Queues,
}

/// Applies retention to the partitions of this node.
pub struct Retention {
    context: Context,
    interval: Duration,
    rounds: Rounds,
    clock_error: Option<ClockError>,
    /// The time of the last deletion of consumed records, by partition.
    deleted: HashMap<LogId, Instant>,
    /// The time after which the running step no longer waits for the bucket.
    bucket_deadline: Instant,
}

impl Task for Retention {
    const NAME: &'static str = "retention";
    const EFFECT: &'static str = "expired records stay on the disks and in the bucket";

    /// Deletes the expired records of the partitions that this node leads. Then lets all replicas
    /// of this node, also followers, free the disk space of deleted records.
    async fn step(&mut self) -> Result<(), Failures> {
        // Without a reliable clock, this is `None`, and no record is deleted by its age.
        let time = self.read_clock();
        self.deleted.retain(|_, at| at.elapsed().as_millis() < u128::from(DELAY_MS_MIN));
        self.bucket_deadline = Instant::now() + BUCKET_WAIT_MAX;
        let node = self.context.node().clone();
        let mut failures = Failures::default();
        for handle in node.registry().select(Handle::is_leader) {
            if let Err(error) = self.delete_expired(&handle, time.as_ref()).await {
                failures.add(self.context.partition_name(handle.log()), error);
            }
        }
        // This also removes old entries of the metadata that followers still need. A node that is
        // down gets a snapshot instead when it returns.
        node.metadata_shards().retain(&[node.metadata_log()]);
        retain_all(&node).await;
        failures.into_result()
    }

    async fn wait(&mut self) {
        let pause_max = if self.deleted.is_empty() {
            pause_max(&self.context.node().state(), self.interval)
        } else {
            // The next deletion of consumed records waits for its time.
            self.interval
        };
        self.rounds.next(pause_max.min(self.round())).await;
    }
}

impl Retention {
    pub fn new(context: &Context, interval: Duration) -> Self {
        Self {
            context: context.clone(),
            interval,
            rounds: Rounds::new(context.node(), interval),
            clock_error: None,
            deleted: HashMap::new(),
            bucket_deadline: Instant::now(),
        }
    }

    fn round(&self) -> Duration {
        self.context.limits().erasure.round()
    }

    /// Deletes the records of a partition that are too old, that exceed its size, or that all
    /// groups have consumed.
    async fn delete_expired(
        &mut self,
        handle: &Handle,
        time: Option<&ReliableTime>,
    ) -> Result<(), Error> {
        let state = self.context.node().state();
        let Some((topic_id, _)) = topic_of(handle.log()) else { return Ok(()) };
        let Some(topic) = state.topic(topic_id) else { return Ok(()) };
        if !handle.is_leader() {
            // The leadership has moved while the step worked on other partitions.
            return Ok(());
        }
        if !topic.accepts_records() {
            // The topic is sealed, set aside, or a mirror. A mirror deletes the records that its
            // origin deletes.
            return Ok(());
        }
        if topic.restore.is_some() {
            // The topic is still being restored from a backup.
            return Ok(());
        }
        let retention = topic.retention();
        // While the bucket is down, the records on the disk still expire. So its error is returned
        // last.
        let has_limit = retention.ms.is_some() || retention.bytes.is_some();
        let listed = if has_limit { self.catalog(handle).await } else { Ok(None) };
        let catalog = listed.as_ref().ok().and_then(Option::as_deref);

        // The offset before which records are old enough to be deleted.
        let expired = match (retention.ms, time) {
            (Some(age_ms), Some(time)) => {
                correct_clock(handle, time.now_ms).await?;
                let limit_ms = time.before_in(topic, age_ms);
                let archived =
                    catalog.and_then(|catalog| catalog.offset_after(limit_ms, time.now_ms));
                expired_offset(handle, topic, age_ms, time, self.round()).await?.max(archived)
            }
            // Without a reliable clock, the age of the records is unknown.
            (Some(_), None) => None,
            // Without an age, only the groups decide how long a record stays.
            (None, _) if retention.is_until_consumed => Some(u64::MAX),
            (None, _) => None,
        };

        // Records before `log_start` are deleted even if a group has not read them. Records before
        // `consumed_end` are deleted only if no group needs them.
        let mut log_start = self.start_on_disk(handle).await?;
        if let (Some(kept_bytes), Some(catalog)) = (retention.bytes, catalog) {
            // Only the leader applies the size limit to the bucket.
            log_start = log_start.max(catalog.offset_within(kept_bytes).unwrap_or(0));
        }
        let mut consumed_end = None;
        if retention.is_until_consumed {
            consumed_end = expired;
        } else if let Some(expired) = expired {
            if has_queue(&state, topic, handle).await? {
                self.delete_consumed(handle, expired, Holders::Queues).await?;
            } else {
                log_start = log_start.max(expired);
            }
        }
        self.delete_before(handle, log_start, None).await?;

        // Commands, such as offset commits, do not count for the size limit of the records. If they
        // exceed their own limit, they are deleted together with the consumed records around them.
        // The commands of an uploaded log leave the disk with their segments.
        let is_local = handle.status().archived.is_none_or(|archived| archived.end_offset == 0);
        if let Some(kept_bytes) = retention.bytes
            && is_local
        {
            consumed_end = consumed_end.max(handle.reader().end_of_excess_commands(kept_bytes));
        }
        if let Some(end) = consumed_end {
            self.delete_consumed(handle, end, Holders::AllGroups).await?;
        }
        Ok(listed.map(drop)?)
    }

    /// Returns the objects from which readers get records, or `None` if the bucket has no readable
    /// record.
    async fn catalog(&self, handle: &Handle) -> Result<Option<Arc<Catalog>>, BucketError> {
        let status = handle.status();
        let Some(archived) = status.archived else { return Ok(None) };
        if archived.end_offset <= status.log_start {
            return Ok(None);
        }
        // After the deadline, the listing continues in the background for the next step.
        let listed =
            timeout_at(self.bucket_deadline, self.context.bucket().catalog(handle, u64::MAX)).await;
        listed.unwrap_or(Err(BucketError::Loading)).map(Some)
    }

    /// Returns the log start that the size limit causes on the disk. Each replica applies that
    /// limit itself, and the queues learn it from an entry.
    async fn start_on_disk(&self, handle: &Handle) -> Result<u64, Error> {
        let on_disk = handle.log_start();
        if on_disk > handle.status().log_start && self.context.node().state().bucket().is_some() {
            // The records may have left the disk only because they are in the bucket. They must not
            // count as deleted.
            return Ok(handle.confirmed_log_start().await?);
        }
        Ok(on_disk)
    }

    /// Deletes the records before `end` that none of the `holders` needs.
    ///
    /// DURABILITY: a group that is created during the deletion must not lose records. Each new
    /// group writes an entry to the partition before it begins: see `hold_records`. This function
    /// reads the positions in the partition first, and the newest groups after them, so it knows
    /// every group whose entry came earlier. If the entry comes later, the partition refuses the
    /// deletion.
    async fn delete_consumed(
        &mut self,
        handle: &Handle,
        end: u64,
        holders: Holders,
    ) -> Result<(), Error> {
        if self.deleted.contains_key(&handle.log()) {
            // Each deletion is an entry in the log, so the next one waits for `DELAY_MS_MIN`.
            return Ok(());
        }
        let Some((topic, partition)) = topic_of(handle.log()) else { return Ok(()) };
        // DURABILITY: a group that this round does not see yet needs the records that are stored
        // from now on.
        let end = end.min(handle.status().high_watermark);
        let positions = handle.group_positions().await?;
        let log_start = handle.status().log_start;
        let mut kept = Ok(());
        // The first iteration uses the local metadata, and deletes nothing. Groups that this node
        // does not know yet can only need more records. So if the known groups leave nothing to
        // delete, the second iteration, which asks for the newest metadata, is skipped.
        for is_newest in [false, true] {
            if is_newest {
                self.context.state(Freshness::Linearizable).await?;
            }
            let state = self.context.node().state();
            let Some(topic) = state.topic(topic) else { return Ok(()) };
            let mut offsets = offsets_at(&state, topic, partition, &positions);
            let offset = match holders {
                Holders::AllGroups => first_needed(&offsets, topic.config.needs_subscribers),
                Holders::Queues => {
                    offsets.retain(|found| found.group.mode().is_queue());
                    offsets.iter().map(|found| found.offset).min().unwrap_or(u64::MAX)
                }
            };
            let offset = offset.min(end);
            if !is_newest {
                let partition = target(topic, partition);
                let partition = GroupPartition { topic: topic.name.clone(), target: partition };
                kept = self.keep_open_records(&partition, handle, &offsets).await;
            } else {
                for found in &offsets {
                    assert!(
                        offset <= found.offset,
                        "the deletion before {offset} includes offset {}, which a group needs",
                        found.offset
                    );
                }
                // The partition also has the positions of groups that no longer read it here, such
                // as deleted groups. These positions must not prevent the deletion.
                let mut ignored = Vec::new();
                for position in &positions {
                    if !offsets.iter().any(|found| found.group.id == position.group) {
                        ignored.push(position.group);
                    }
                }
                self.delete_before(handle, offset, Some(ignored)).await?;
            }
            if offset <= log_start {
                break;
            }
        }
        kept
    }

    /// Copies the content of unfinished records into the state of their queues.
    ///
    /// Otherwise, a few unfinished records would keep whole segments that all groups have read. The
    /// next round deletes these segments.
    async fn keep_open_records(
        &self,
        partition: &GroupPartition,
        handle: &Handle,
        offsets: &[GroupOffset<'_>],
    ) -> Result<(), Error> {
        let Some(read_by_all) = offsets.iter().map(GroupOffset::next_new).min() else {
            return Ok(());
        };
        let segments = handle.reader().segments();
        let mut starts = segments.iter().rev().map(|segment| segment.base_offset());
        let Some(end) = starts.find(|start| *start <= read_by_all) else { return Ok(()) };
        let mut result = Ok(());
        for found in offsets {
            if found.offset >= end {
                continue;
            }
            // Only a queue can keep records in its state.
            let Some(free_bytes) = found.free_bytes() else { continue };
            let keep =
                content::keep(&self.context, found.group, partition, handle, end, free_bytes);
            result = result.and(keep.await.map(drop));
        }
        result
    }

    /// Returns the time if it is reliable enough for deletions. Logs each new reason once.
    fn read_clock(&mut self) -> Option<ReliableTime> {
        let read = clock::read(self.context.node());
        let error = read.as_ref().err().copied();
        if error != self.clock_error {
            match error {
                // `Unrecorded` is normal for a moment after a start.
                None | Some(ClockError::Unrecorded) => {}
                Some(error) => tracing::warn!(%error, "not deleting records by age"),
            }
        }
        self.clock_error = error;
        read.ok()
    }

    /// Deletes the committed records before `offset`.
    ///
    /// If `ignored` is `None`, the records are deleted even if groups need them. Otherwise, the
    /// partition deletes nothing if a group that is not in `ignored` needs one of the records.
    async fn delete_before(
        &mut self,
        handle: &Handle,
        offset: u64,
        ignored: Option<Vec<GroupId>>,
    ) -> Result<(), Error> {
        let status = handle.status();
        let offset = offset.min(status.high_watermark);
        if offset <= status.log_start {
            return Ok(());
        }
        let log_start = match ignored {
            Some(ignored) => handle.delete_consumed(offset, ignored).await?,
            None => handle.delete_records(offset).await?,
        };
        if log_start < offset {
            tracing::debug!(log = %handle.log(), offset, "a new group needs the records");
        } else {
            tracing::debug!(log = %handle.log(), offset, "deleted expired records");
            self.deleted.insert(handle.log(), Instant::now());
        }
        Ok(())
    }
}

/// Lets all partition replicas of a node free the disk space of their deleted records.
pub(super) async fn retain_all(node: &Node) {
    let groups: Vec<_> = node.registry().handles().iter().map(Handle::log).collect();
    for some in groups.chunks(RETAINED_TOGETHER) {
        node.partition_shards().retain(some);
        tokio::task::yield_now().await;
    }
}

/// Returns true if a queue may read a partition. Its log can know a queue before this node's
/// metadata does.
async fn has_queue(state: &State, topic: &Topic, handle: &Handle) -> Result<bool, Error> {
    if state.groups().iter().any(|group| group.mode().is_queue() && reads(group, topic)) {
        return Ok(true);
    }
    Ok(handle.group_positions().await?.iter().any(|position| position.queue.is_some()))
}

/// Returns the offset after the last record older than `age_ms`, once some records have been
/// expired for long enough. That is at most a `round` of erasure, because the records that are
/// deleted already wait for the rest of their segment.
async fn expired_offset(
    handle: &Handle,
    topic: &Topic,
    age_ms: u64,
    time: &ReliableTime,
    round: Duration,
) -> storage::Result<Option<u64>> {
    let log_start = handle.log_start();
    // Each deletion is an entry in the log, so many records are deleted at once.
    let delay_ms = (DELAY_MS_MIN.max(age_ms / 10) / 2).min(round.as_millis() as u64);
    let overdue_ms = time.before_in(topic, age_ms.saturating_add(delay_ms));
    if offset_before(handle, overdue_ms, time.now_ms).await? <= log_start {
        return Ok(None);
    }
    offset_before(handle, time.before_in(topic, age_ms), time.now_ms).await.map(Some)
}

/// Returns the offset after the last entry that is older than `time_ms`, or 0 if there is none.
/// Entries with an impossible time do not count. They expire with the later entry that corrected
/// the clock.
pub(super) async fn offset_before(
    handle: &Handle,
    time_ms: i64,
    now_ms: i64,
) -> storage::Result<u64> {
    let found = match handle.offset_after(time_ms, now_ms, Access::NonBlocking) {
        Err(storage::Error::WouldBlock) => {
            let handle = handle.clone();
            let read = move || handle.offset_after(time_ms, now_ms, Access::Blocking);
            spawn_blocking(read).await.expect("a look-up does not panic")
        }
        found => found,
    };
    Ok(found?.unwrap_or(0))
}

/// Lets the leader of an idle log correct its clock. Without a later entry, records with an
/// impossible time would never expire.
async fn correct_clock(handle: &Handle, now_ms: i64) -> Result<(), Error> {
    let last_ms = handle.reader().tip().append_time_ms;
    let is_possible = (EARLIEST_TIME_MS..=now_ms + CLOCK_TOLERANCE_MS).contains(&last_ms);
    if !is_possible && last_ms != i64::MIN {
        // Any proposal corrects the clock. This one deletes nothing.
        handle.delete_records(0).await?;
    }
    Ok(())
}
