//! Chooses the uploaded records that leave the disk: by the settings `local.retention.*` of their
//! topic, and the oldest ones of the node while its disk is too full.
//!
//! This module deletes nothing itself. It sets the [`DiskUse`] of each replica. The shard of the
//! replica then checks that the bucket has the records, and deletes them.

use std::collections::BTreeMap;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::tasks::{Failures, Task};
use quipu_api::topic_settings::{LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS};
use quipu_engine::cluster::command::{Topic, topic_of};
use quipu_engine::cluster::tick;
use quipu_engine::partition::Handle;
use quipu_engine::storage::{self, DiskUse};
use quipu_protocol::types::{LogId, now_ms};
use tokio::task::spawn_blocking;

use super::{is_active, is_uploaded, wait_for_bucket};

const INTERVAL: Duration = Duration::from_millis(250);
/// While the disk has enough space, only one in this many rounds looks at the replicas.
const QUIET_ROUNDS: u32 = 8;

/// A sealed segment whose records the bucket has. The order of the fields sorts the oldest segment
/// first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    end_ms: i64,
    end_offset: u64,
    log: LogId,
    bytes: u64,
    /// The size of the later segments.
    later_bytes: u64,
}

/// The task that removes uploaded records from the disk.
pub(super) struct Eviction {
    context: Context,
    round: u32,
}

impl Eviction {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), round: 0 }
    }
}

impl Task for Eviction {
    const NAME: &'static str = "bucket_eviction";
    const EFFECT: &'static str = "the node does not notice when its disk becomes too full";

    /// Measures the disk, and chooses the records that leave it: in each round while the disk is
    /// too full, and otherwise once in `QUIET_ROUNDS` rounds.
    async fn step(&mut self) -> Result<(), Failures> {
        if self.context.node().state().bucket().is_none() {
            return Ok(());
        }
        let is_regular = self.round.is_multiple_of(QUIET_ROUNDS);
        self.round = self.round.wrapping_add(1);
        if is_regular {
            // The caches for reads from the bucket use this timer to free their unused memory.
            self.context.bucket().sweep();
        }
        let context = self.context.clone();
        let visit = move || {
            let measured = excess_bytes(&context);
            // If the disk cannot be measured, `local.retention.*` still applies. The error is
            // returned afterwards.
            let excess_bytes = *measured.as_ref().unwrap_or(&0);
            if is_regular || excess_bytes > 0 {
                evict(&context, excess_bytes);
            }
            measured.map(drop)
        };
        Ok(spawn_blocking(visit).await.expect("the choice does not panic")?)
    }

    async fn wait(&mut self) {
        wait_for_bucket(&self.context, |_| true).await;
        tick(INTERVAL).await;
    }
}

/// Returns the number of bytes by which the disk is too full.
fn excess_bytes(context: &Context) -> storage::Result<u64> {
    let dir = context.node().dir();
    let wanted = dir.total_bytes()? / 100 * (100 - context.limits().bucket.disk_used_max);
    // At the limit itself, the node refuses records already.
    Ok(wanted.max(dir.disk_free_limit_bytes().saturating_mul(2)).saturating_sub(dir.free_bytes()?))
}

/// Tells each replica which uploaded records may leave the disk. `excess_bytes` is the amount by
/// which the disk is too full.
fn evict(context: &Context, mut excess_bytes: u64) {
    let state = context.node().state();
    let is_uploading = state.bucket().is_some_and(is_active);
    let handles = context.node().registry().select(|handle| handle.status().archived.is_some());
    let topic = |log| topic_of(log).and_then(|(id, _)| state.topic(id));
    let mut segments: Vec<_> = handles.iter().flat_map(uploaded_segments).collect();
    segments.sort_unstable();
    let now_ms = now_ms();
    let mut ends = BTreeMap::new();
    for segment in segments {
        let is_above_limits =
            topic(segment.log).is_some_and(|topic| exceeds_limits(topic, &segment, now_ms));
        if excess_bytes > 0 || is_above_limits {
            excess_bytes = excess_bytes.saturating_sub(segment.bytes);
            let end: &mut u64 = ends.entry(segment.log).or_default();
            *end = segment.end_offset.max(*end);
        }
    }
    // True if the disk stays too full even without all uploaded segments.
    let stays_too_full = excess_bytes > 0;
    let mut changed = Vec::new();
    for handle in handles {
        let log = handle.log();
        let has_uploads = is_uploading && topic(log).is_some_and(is_uploaded);
        // Expired records wait for their upload only if one will come, and the disk has space.
        let skips_uploads = !has_uploads || stays_too_full;
        let disk_use =
            DiskUse { evicted_before: ends.get(&log).copied().unwrap_or(0), skips_uploads };
        if disk_use != handle.reader().disk_use() || disk_use.evicted_before > 0 {
            handle.reader().set_disk_use(disk_use);
            changed.push(log);
        }
    }
    context.node().partition_shards().retain(&changed);
}

/// Returns the sealed segments of a replica whose entries are all in the bucket, the oldest first.
fn uploaded_segments(handle: &Handle) -> Vec<Segment> {
    let Some(archived) = handle.status().archived else { return Vec::new() };
    if archived.end_offset == 0 {
        // The bucket has no records of this partition yet.
        return Vec::new();
    }
    let all = handle.reader().segments();
    let mut later_bytes: u64 = all.iter().map(|segment| segment.used_bytes().0).sum();
    let mut uploaded = Vec::new();
    // The header of the next segment says where a segment ends. The active segment has no next one.
    for pair in all.windows(2) {
        let end = pair[1].header().previous;
        if end.index > archived.last_index {
            // The bucket lacks entries of this segment, and of all later ones.
            break;
        }
        let bytes = pair[0].used_bytes().0;
        later_bytes = later_bytes.saturating_sub(bytes);
        uploaded.push(Segment {
            end_ms: end.append_time_ms,
            end_offset: end.end_offset,
            log: handle.log(),
            bytes,
            later_bytes,
        });
    }
    uploaded
}

/// Returns true if the settings `local.retention.*` of a topic let a segment leave the disk.
fn exceeds_limits(topic: &Topic, segment: &Segment, now_ms: i64) -> bool {
    if let Some(bytes) = limit_of(topic, LOCAL_RETENTION_BYTES)
        && segment.later_bytes >= bytes
    {
        return true;
    }
    let Some(ms) = limit_of(topic, LOCAL_RETENTION_MS) else { return false };
    segment.end_ms < now_ms.saturating_sub_unsigned(ms)
}

/// Returns the limit in a setting of a topic. Kafka's values -1 and -2 stand for no limit.
fn limit_of(topic: &Topic, name: &str) -> Option<u64> {
    topic.settings.get(name)?.parse().ok()
}
