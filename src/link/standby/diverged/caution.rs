//! Decides whether resending the records of a topic could do harm.
//!
//! Resent records follow newer ones, and every group processes them as new records. That is
//! harmless if it only delays or repeats work, as at-least-once delivery allows. In all other
//! cases, and in doubt, the topic has a *caution*, and the operator must name it.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::time::Duration;

use quipu_api::Error;
use quipu_api::peer::RequestContext;
use quipu_api::progress::partitions::{GroupPartition, partitions_of};
use quipu_api::queue::content::{copy_of, read_from};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{SetAside, Stage, Topic};
use quipu_engine::group::{Group, Mode, subscription};
use quipu_engine::storage::{EntryHeader, Kind};
use quipu_protocol::proto::v1::PartitionOffset;
use quipu_protocol::skips;
use quipu_protocol::types::now_ms;

use super::proof::{Found, Standing};
use super::records::Leader;

/// The number of a topic's records whose keys are compared, on each side.
const COMPARED_MAX: usize = 1_000_000;
/// The time that the comparison of keys leaves to the rest of its call.
const TIME_RESERVED: Duration = Duration::from_secs(5);

const DELETED: &str = "the primary has deleted this topic";
const UNKNOWN: &str = "the primary lacks this topic, or has another one of its name";
const COMPACTED: &str = "the topic is compacted, so old values would replace newer ones";
const KEYED: &str = "a queue delivers each key in order, but old jobs would follow newer ones";
const BOUNDED: &str = "a queue has a maximum length, so old records could displace newer ones";
const REPEATED: &str = "the primary had received these records, but has lost them in a later \
     failure; they would follow newer ones, and some may repeat, above all if the other cluster \
     lists them too";
const RESULTS: &str = "transactions wrote these records, and their writer may have produced them \
     again in the primary; never resend both the inputs and the results of a job";
const INPUTS: &str = "an exactly-once job had processed some of these records, and may produce \
     their results twice";
const ARCHIVED: &str = "some records are only in the bucket, so it is unknown whether they are the \
     inputs or the results of an exactly-once job";
const OUTLIVED: &str = "the primary has deleted newer records, so these have expired or were \
     deleted on purpose";
const EXPIRED: &str = "jobs are older than the time to live of a queue, which would start again";
const OVERTAKEN: &str = "the primary has newer records of the same keys, which these would follow";
const MOVED: &str = "the primary has another number of partitions, so keys belong to other ones";
const UNCOMPARED: &str = "the primary may have newer records of the same keys: there are too many \
     to compare, or this cluster does not have them all";

pub(super) struct Cautions {
    /// The reason against resending all records.
    pub(super) all: Option<&'static str>,
    /// The reason against resending those that no group had processed.
    pub(super) unprocessed: Option<&'static str>,
}

/// Returns the caution that follows from the definitions alone.
pub(super) fn of_topic(state: &State, past: &SetAside) -> Option<&'static str> {
    if past.is_deleted {
        return Some(DELETED);
    }
    let Some(topic) = state.topic_with_root(past.root) else { return Some(UNKNOWN) };
    if topic.is_compacted() {
        return Some(COMPACTED);
    }
    for queue in queues_of(state, topic) {
        if queue.mode() == Mode::KeyedQueue {
            return Some(KEYED);
        }
        if queue.settings().max_length.is_some_and(|limit| !limit.rejects_new) {
            return Some(BOUNDED);
        }
    }
    None
}

/// Returns the cautions of a partition, including that of its topic.
pub(super) async fn of_partition(
    leader: &Leader<'_>,
    standing: &Standing,
    call: RequestContext,
) -> Result<Cautions, Error> {
    let unprocessed = of_any_record(leader, standing, call).await?;
    let rest = standing.unsent.offset..u64::MAX;
    if unprocessed.is_none() && leader.has_entry(rest, EntryHeader::is_transactional).await? {
        // No transaction wrote records here, so this one has committed offsets or finished jobs.
        return Ok(Cautions { all: Some(INPUTS), unprocessed });
    }
    Ok(Cautions { all: unprocessed, unprocessed })
}

async fn of_any_record(
    leader: &Leader<'_>,
    Standing { unsent, copy, .. }: &Standing,
    call: RequestContext,
) -> Result<Option<&'static str>, Error> {
    if let Some(caution) = of_topic(leader.state, leader.past) {
        return Ok(Some(caution));
    }
    let details = unsent.details();
    if details.is_repeated {
        return Ok(Some(REPEATED));
    }
    if unsent.resent > 0 && !details.is_unprocessed_only {
        // The first batch was checked or forced. The primary's newer records now include it.
        return Ok(None);
    }
    if !leader.has_entries_from(unsent.offset) {
        return Ok(Some(ARCHIVED));
    }
    let is_result =
        |header: &EntryHeader| header.kind == Kind::Records && header.is_transactional();
    if leader.has_entry(unsent.offset..u64::MAX, is_result).await? {
        return Ok(Some(RESULTS));
    }
    let topic = leader.state.topic_with_root(leader.past.root).expect("`of_topic` has found it");
    let first = unsent.shared_end().max(leader.handle.log_start());
    if let Found::Ends(copy) = copy
        && !topic.config.is_kept_until_consumed
        && copy.log_start_offset > first
    {
        return Ok(Some(OUTLIVED));
    }
    if has_expired(leader, topic, unsent.offset, call).await? {
        return Ok(Some(EXPIRED));
    }
    let is_begun = unsent.resent > 0 && details.unprocessed_end < u64::MAX;
    if leader.past.owner.is_some() || is_begun {
        // A queue that is not keyed promises no order, and a begun round was checked.
        return Ok(None);
    }
    of_keys(leader, topic, unsent.offset, unsent.shared_end(), copy, call).await
}

fn queues_of<'a>(state: &'a State, topic: &'a Topic) -> impl Iterator<Item = &'a Group> {
    let groups = state.defined_groups().iter().map(|group| &**group);
    groups.filter(|group| group.mode().is_queue() && subscription::reads(group, topic))
}

/// Returns true if the first record from `offset` on is older than the time to live of a queue.
async fn has_expired(
    leader: &Leader<'_>,
    topic: &Topic,
    offset: u64,
    call: RequestContext,
) -> Result<bool, Error> {
    let ttls = queues_of(leader.state, topic).map(|queue| queue.settings().ttl_ms);
    let Some(ttl_ms) = ttls.filter(|ttl_ms| *ttl_ms > 0).min() else { return Ok(false) };
    let mut time_ms = leader.next_kept(offset).await?.map(|kept| kept.append_time_ms);
    let mut next = offset.max(leader.handle.log_start());
    let end = leader.handle.status().high_watermark;
    while time_ms.is_none() && next < end {
        let read = read_from(leader.context, &leader.target(), next..end, call).await?;
        time_ms = read.contents.values().next().map(|content| content.append_time_ms);
        next = read.end;
    }
    Ok(time_ms.is_some_and(|time_ms| time_ms.saturating_add_unsigned(ttl_ms) < now_ms()))
}

/// Checks that the records from `offset` on would still be the newest ones of their keys. The
/// newer records of the primary begin at `shared_end`.
async fn of_keys(
    leader: &Leader<'_>,
    topic: &Topic,
    offset: u64,
    shared_end: u64,
    copy: &Found,
    call: RequestContext,
) -> Result<Option<&'static str>, Error> {
    let hasher = RandomState::new();
    let own = offset.max(leader.handle.log_start())..leader.handle.status().high_watermark;
    // The first records stand for all in deciding whether the topic has keys.
    let (keys, has_all) = read_keys(leader, &leader.target(), own, &hasher, call).await?;
    if keys.is_empty() {
        return Ok(None);
    }
    if topic.partitions.len() != leader.topic.partitions.len() {
        return Ok(Some(MOVED));
    }
    let is_current = topic.origin().is_none_or(|origin| origin.stage() == Stage::Following);
    let Found::Ends(PartitionOffset { log_start_offset, high_watermark, skips, .. }) = copy else {
        return Ok(Some(UNCOMPARED));
    };
    let first = shared_end.max(leader.handle.log_start());
    if !is_current || skips::count(skips, first..*log_start_offset) > 0 {
        return Ok(Some(UNCOMPARED));
    }
    let newer = skips::pass(skips, first.max(*log_start_offset))..*high_watermark;
    if newer.is_empty() {
        return Ok(None);
    }
    let partition = partitions_of(topic).nth(leader.partition as usize).expect("it was found");
    let (newer, has_all_newer) = read_keys(leader, &partition, newer, &hasher, call).await?;
    if !keys.is_disjoint(&newer) {
        return Ok(Some(OVERTAKEN));
    }
    Ok((!has_all || !has_all_newer).then_some(UNCOMPARED))
}

/// Returns the hashes of the keys among `offsets`, and true if it has read all records.
async fn read_keys(
    leader: &Leader<'_>,
    partition: &GroupPartition,
    offsets: Range<u64>,
    hasher: &RandomState,
    call: RequestContext,
) -> Result<(HashSet<u64>, bool), Error> {
    let call = RequestContext { may_forward: true, ..call };
    let mut left = COMPARED_MAX / leader.topic.partitions.len();
    let mut keys = HashSet::new();
    let mut next = offsets.start;
    while next < offsets.end {
        let read = read_from(leader.context, partition, next..offsets.end, call).await?;
        left = left.saturating_sub(read.contents.len());
        for content in read.contents.into_values() {
            keys.extend(copy_of(content)?.key.map(|key| hasher.hash_one(key)));
        }
        next = read.end;
        if left == 0 || call.time_left() < TIME_RESERVED {
            break;
        }
    }
    Ok((keys, next >= offsets.end))
}
