//! Retention: deletes expired records of partitions that this node leads.
//!
//! A leader deletes records by age with a log entry that advances the log start. So all replicas
//! delete the same records, and no follower uses its own clock. Each replica applies retention by
//! size itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::cluster::{Rounds, State};
use quipu_engine::group::Mode;
use quipu_engine::partition::{GroupId, Handle};
use quipu_engine::storage::{self, Access};
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, EARLIEST_TIME_MS, LogId};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::group_lag::{GroupOffset, offsets_at};
use crate::api::Context;
use crate::api::bucket::Catalog;
use crate::api::clock::{self, ClockError, ReliableTime};
use crate::api::group::partitions::{GroupPartition, target};
use crate::api::queue::content;

/// Number of logs to which the shards apply retention at once. Each call wakes them, but appends must not wait for long.
const RETAINED_TOGETHER: usize = 32;
/// Records may exceed the configured age by this time or by a tenth of that age.
const DELAY_MS_MIN: u64 = 60_000;
/// Maximum number of intervals between two rounds of an idle node.
const IDLE_ROUNDS_MAX: u32 = 30;

/// Applies retention to the partitions of this node. Runs forever.
pub(crate) async fn retain(context: Context, every: Duration) {
    let mut rounds = Rounds::new(context.node(), every);
    let mut expiry = Expiry::new(&context);
    loop {
        expiry.delete_expired().await;
        let node = context.node();
        // Nodes that are down get the state instead of old entries.
        node.metadata_shards().retain(&[node.metadata_log()]);
        let groups: Vec<_> = node.registry().handles().iter().map(Handle::group).collect();
        for some in groups.chunks(RETAINED_TOGETHER) {
            node.partition_shards().retain(some);
            tokio::task::yield_now().await;
        }
        // The next deletion of consumed records waits for its time.
        let is_waiting = !expiry.deleted.is_empty();
        rounds.next(if is_waiting { every } else { pause_max(&node.state(), every) }).await;
    }
}

/// Returns the longest pause between two rounds of an idle node, in which records only become older.
fn pause_max(state: &State, every: Duration) -> Duration {
    let ages = state.topics().filter_map(|topic| topic.retention().ms);
    // `expired_offset` uses half of the delay.
    let delay = ages.min().map_or(Duration::MAX, |age_ms| Duration::from_millis(age_ms / 10) / 4);
    delay.min(every.saturating_mul(IDLE_ROUNDS_MAX))
}

/// Deletes records by age, and records that all groups have consumed.
struct Expiry {
    context: Context,
    clock_error: Option<ClockError>,
    /// The time of the last deletion of consumed records, by partition.
    deleted: HashMap<LogId, Instant>,
}

impl Expiry {
    fn new(context: &Context) -> Self {
        Self { context: context.clone(), clock_error: None, deleted: HashMap::new() }
    }

    async fn delete_expired(&mut self) {
        let time = self.read_clock();
        self.deleted.retain(|_, at| at.elapsed().as_millis() < u128::from(DELAY_MS_MIN));
        for handle in self.context.node().registry().select(Handle::is_leader) {
            let state = self.context.node().state();
            let found = topic_of(handle.group());
            let topic = found.and_then(|(topic, _)| state.topic(topic));
            // A mirror deletes the records that its origin deletes.
            let Some(topic) = topic.filter(|topic| {
                handle.is_leader() && topic.accepts_records() && topic.restore.is_none()
            }) else {
                continue;
            };
            let retention = topic.retention();
            let expired = match (retention.ms, &time) {
                (Some(age_ms), Some(time)) => {
                    correct_clock(&handle, time.now_ms).await;
                    let archived = self
                        .catalog(&handle)
                        .and_then(|catalog| catalog.offset_after(time.before(age_ms), time.now_ms));
                    expired_offset(&handle, age_ms, time).await.max(archived)
                }
                (None, _) if retention.is_until_consumed => Some(u64::MAX),
                _ => None,
            };
            let log_start = self.start_by_size(&handle, retention.bytes).await;
            let free = expired.filter(|_| !retention.is_until_consumed).unwrap_or(0);
            self.delete_before(&handle, free.max(log_start), None).await;
            let consumed = expired.filter(|_| retention.is_until_consumed);
            // The commands of an uploaded log leave the disk with their segments.
            let is_local = handle.status().archived.is_none_or(|archived| archived.end_offset == 0);
            let excess = retention
                .bytes
                .filter(|_| is_local)
                .and_then(|bytes| handle.reader().end_of_excess_commands(bytes));
            if let Some(end) = consumed.max(excess) {
                self.delete_consumed(&handle, end).await;
            }
        }
    }

    /// Returns the objects from which readers get records, if they are known without waiting for the bucket.
    fn catalog(&self, handle: &Handle) -> Option<Arc<Catalog>> {
        handle
            .status()
            .archived
            .filter(|archived| archived.end_offset > handle.status().log_start)?;
        self.context.catalog(handle, u64::MAX).now_or_never()?.ok()
    }

    /// Returns the log start that the size limit causes. Each replica applies that limit to its disk, and the queues learn it
    /// from an entry. Only the leader applies it to the bucket.
    async fn start_by_size(&self, handle: &Handle, kept_bytes: Option<u64>) -> u64 {
        let mut on_disk = handle.log_start();
        if on_disk > handle.status().log_start && self.context.node().state().bucket().is_some() {
            on_disk = handle.confirmed_log_start().await.unwrap_or(0);
        }
        on_disk.max(
            kept_bytes.and_then(|bytes| self.catalog(handle)?.offset_within(bytes)).unwrap_or(0),
        )
    }

    /// Deletes the records before `end` that no group needs.
    ///
    /// DURABILITY: the positions are read first, and the newest groups after them. So a group whose entry is in the log
    /// already is known. The partition refuses the deletion if another one follows: see `hold_records`.
    async fn delete_consumed(&mut self, handle: &Handle, end: u64) {
        if self.deleted.contains_key(&handle.group()) {
            return;
        }
        let Some((topic, partition)) = topic_of(handle.group()) else { return };
        // DURABILITY: a group that this round does not see yet needs the records that are stored from now on.
        let end = end.min(handle.status().high_watermark);
        let Ok(positions) = handle.group_positions().await else { return };
        let log_start = handle.status().log_start;
        // Without newer groups, fewer records are needed. So most rounds need not ask for them.
        for is_newest in [false, true] {
            if is_newest && !self.context.refresh().await {
                return;
            }
            let state = self.context.node().state();
            let Some(topic) = state.topic(topic) else { return };
            let offsets = offsets_at(&state, topic, partition, &positions);
            let offset = first_needed(&offsets, topic.config.needs_subscribers).min(end);
            if !is_newest {
                let partition = target(topic, partition);
                let partition = GroupPartition { topic: topic.name.clone(), target: partition };
                self.keep_open_records(&partition, handle, &offsets).await;
            } else {
                let counts = |id: &GroupId| offsets.iter().any(|found| found.group.id == *id);
                let ids = positions.iter().map(|position| position.group);
                let ignored = ids.filter(|id| !counts(id)).collect();
                self.delete_before(handle, offset, Some(ignored)).await;
            }
            if offset <= log_start {
                return;
            }
        }
    }

    /// Lets queues keep the content of records that are not finished, if only these prevent the deletion of
    /// a segment. The next round deletes it.
    async fn keep_open_records(
        &self,
        partition: &GroupPartition,
        handle: &Handle,
        offsets: &[GroupOffset<'_>],
    ) {
        let Some(read_by_all) = offsets.iter().map(GroupOffset::next_new).min() else { return };
        let segments = handle.reader().segments();
        let mut starts = segments.iter().rev().map(|segment| segment.base_offset());
        let Some(end) = starts.find(|start| *start <= read_by_all) else { return };
        for found in offsets.iter().filter(|found| found.offset < end) {
            let Some(free_bytes) = found.free_bytes() else { continue };
            let keep =
                content::keep(&self.context, found.group, partition, handle, end, free_bytes);
            if let Err(error) = keep.await {
                tracing::debug!(log = %handle.group(), %error, "cannot keep open records yet");
            }
        }
    }

    /// Returns the time if it is reliable enough for deletions. Logs each new reason once.
    fn read_clock(&mut self) -> Option<ReliableTime> {
        let read = clock::read(self.context.node());
        let error = read.as_ref().err().copied();
        match error.filter(|_| error != self.clock_error) {
            // Normal for a moment after a start.
            None | Some(ClockError::Unrecorded) => {}
            Some(error) => tracing::warn!(%error, "not deleting records by age"),
        }
        self.clock_error = error;
        read.ok()
    }

    /// Deletes the records before `offset`. With `ignored`, only if no other group needs them.
    async fn delete_before(&mut self, handle: &Handle, offset: u64, ignored: Option<Vec<GroupId>>) {
        let status = handle.status();
        let offset = offset.min(status.high_watermark);
        if offset <= status.log_start {
            return;
        }
        let deleted = match ignored {
            Some(ignored) => handle.delete_consumed(offset, ignored).await,
            None => handle.delete_records(offset).await,
        };
        match deleted {
            Ok(log_start) if log_start < offset => {
                tracing::debug!(log = %handle.group(), offset, "a new group needs the records");
            }
            Ok(_) => {
                tracing::debug!(log = %handle.group(), offset, "deleted expired records");
                self.deleted.insert(handle.group(), Instant::now());
            }
            Err(error) => {
                tracing::debug!(log = %handle.group(), %error, "cannot delete expired records yet");
            }
        }
    }
}

/// Returns the offset up to which all groups of a topic have read. A topic without groups keeps all records, unless it
/// `needs_subscribers`. Clusters that copy the topic also need records, but do not replace a group of this cluster.
fn first_needed(offsets: &[GroupOffset<'_>], needs_subscribers: bool) -> u64 {
    let has_groups = offsets.iter().any(|found| found.group.mode() != Mode::Link);
    let first_needed = offsets.iter().map(|found| found.offset).min().unwrap_or(u64::MAX);
    if has_groups || needs_subscribers { first_needed } else { 0 }
}

/// Returns the offset after the last record older than `age_ms`, once some records have been
/// expired for long enough.
async fn expired_offset(handle: &Handle, age_ms: u64, time: &ReliableTime) -> Option<u64> {
    let log_start = handle.log_start();
    // Each deletion is an entry in the log, so many records are deleted at once.
    let delay_ms = DELAY_MS_MIN.max(age_ms / 10) / 2;
    let overdue_ms = time.before(age_ms.saturating_add(delay_ms));
    let overdue = offset_before(handle, overdue_ms, time.now_ms).await?;
    if overdue <= log_start {
        return None;
    }
    offset_before(handle, time.before(age_ms), time.now_ms).await
}

/// Returns the offset after the last entry that is older than `time_ms`. Entries with an impossible
/// time do not count. They expire with the later entry that corrected the clock.
pub(super) async fn offset_before(handle: &Handle, time_ms: i64, now_ms: i64) -> Option<u64> {
    let found = match handle.offset_after(time_ms, now_ms, Access::NonBlocking) {
        Err(storage::Error::WouldBlock) => {
            let handle = handle.clone();
            let read = move || handle.offset_after(time_ms, now_ms, Access::Blocking);
            spawn_blocking(read).await.expect("a look-up does not panic")
        }
        found => found,
    };
    found.unwrap_or_else(|error| {
        tracing::warn!(log = %handle.group(), %error, "cannot read the age of records");
        None
    })
}

/// Lets the leader of an idle log correct its clock. Without a later entry, records with an
/// impossible time would never expire.
async fn correct_clock(handle: &Handle, now_ms: i64) {
    let last_ms = handle.reader().tip().append_time_ms;
    let is_possible = (EARLIEST_TIME_MS..=now_ms + CLOCK_TOLERANCE_MS).contains(&last_ms);
    if !is_possible && last_ms != i64::MIN {
        // Any proposal corrects the clock. This one deletes nothing.
        let _ = handle.delete_records(0).await;
    }
}
