//! Measures how far consumer groups are behind in the partitions that this node leads.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Topic, topic_of};
use quipu_engine::group::Group;
use quipu_engine::group::subscription::reads;
use quipu_engine::partition::{Handle, Position, QueueCounts};
use quipu_engine::storage::{self, Access, LogReader};
use quipu_protocol::proto::internal::{GroupLag, QueueTotals, Stall};
use quipu_protocol::types::{Id, LogId, now_ms};
use tokio::task::{spawn_blocking, yield_now};

use crate::Context;
use crate::queue::scanned::Scanned;

/// Time without a commit that is reported. Members commit at least every few seconds, unless a
/// record takes longer.
const STALLED_MIN: Duration = Duration::from_secs(10);

/// The offsets of groups at which members do not advance, although there are records.
#[derive(Debug, Default)]
pub struct Progress(HashMap<(LogId, Id), (u64, Instant)>);

impl Progress {
    /// Returns the time since which a group has unread records from the same offset on. `former`
    /// has the progress at the last measurement.
    fn note(&mut self, former: &Self, key: (LogId, Id), offset: u64, now: Instant) -> Instant {
        let known = former.0.get(&key).filter(|(known, _)| *known == offset);
        let since = known.map_or(now, |(_, since)| *since);
        self.0.insert(key, (offset, since));
        since
    }
}

/// Returns the lags of all groups that read a partition which this node leads, and the members that
/// do not advance. `progress` is kept from one measurement to the next one.
pub async fn measure(context: &Context, progress: &mut Progress) -> (Vec<GroupLag>, Vec<Stall>) {
    let node = context.node();
    let state = node.state();
    let former = std::mem::take(progress);
    if state.groups().iter().len() == 0 {
        return (Vec::new(), Vec::new());
    }
    let mut lags: HashMap<Id, GroupLag> = HashMap::new();
    let mut stalls = Vec::new();
    // With many groups, looking for those of a topic takes long.
    let mut readers_by_topic: HashMap<Id, Vec<&Arc<Group>>> = HashMap::new();
    for handle in node.registry().handles() {
        let log = handle.log();
        let Some((topic_id, partition)) = topic_of(log) else { continue };
        let Some(topic) = state.topic(topic_id) else { continue };
        if !handle.is_leader() {
            continue;
        }
        let known = readers_by_topic.entry(topic.id);
        let readers = known.or_insert_with(|| readers(&state, topic).collect());
        if readers.is_empty() {
            continue;
        }
        let skips = handle.skips().await.unwrap_or_default();
        let positions = handle.group_positions().await.unwrap_or_default();
        let offsets =
            readers.iter().filter_map(|group| offset_of(group, topic, partition, &positions));
        for GroupOffset { group, position, offset } in offsets {
            let lag = lags.entry(group.id).or_default();
            if position.offset.is_none()
                && !group.lags_without_offset((topic.id, &topic.name), partition)
            {
                continue;
            }
            let log_start = handle.log_start();
            let status = handle.status();
            let cursor = position.queue.map_or(offset, |queue| queue.cursor);
            let without_match = context.feature::<Scanned>().after(log, group.id, cursor);
            let (first, records) =
                position.lag(offset, without_match, log_start..status.high_watermark, &skips);
            if records > 0 {
                lag.records += records;
                lag.seconds = lag.seconds.max(age_seconds(context, &handle, first).await);
            }
            if let Some(counts) = position.queue {
                lag.queue.get_or_insert_default().add(&totals(group, &counts));
            }
            if records == 0 {
                // A member without unread records is not stalled.
                continue;
            }
            let Some(assigned) = group.assignment(topic.id, partition) else { continue };
            let since = progress.note(&former, (log, group.id), offset, Instant::now());
            if since.elapsed() >= STALLED_MIN {
                stalls.push(Stall {
                    group_id: Some(group.id),
                    log_id: Some(log.into()),
                    member_id: Some(assigned.member),
                    since_ms: now_ms() - since.elapsed().as_millis() as i64,
                });
            }
        }
        yield_now().await;
    }
    let mut lags: Vec<_> =
        lags.into_iter().map(|(id, lag)| GroupLag { group_id: Some(id), ..lag }).collect();
    lags.sort_by_key(|lag| (std::cmp::Reverse(lag.records), lag.group_id));
    (lags, stalls)
}

fn totals(queue: &Group, counts: &QueueCounts) -> QueueTotals {
    QueueTotals {
        leased: counts.leased,
        retrying: counts.retrying,
        delayed: counts.delayed,
        dead_letters: counts.dead,
        full_partitions: counts.full_partitions,
        open_breakers: (counts.is_breaker_open && queue.settings().breaker_failures > 0).into(),
    }
}

/// The progress of a group in a partition.
pub struct GroupOffset<'a> {
    pub group: &'a Arc<Group>,
    position: Position,
    /// The first record that the group needs in the log.
    pub offset: u64,
}

impl GroupOffset<'_> {
    /// Returns the offset of the first record that the group has never read.
    pub fn next_new(&self) -> u64 {
        self.position.queue.map_or(self.offset, |queue| queue.cursor)
    }

    /// Returns the size of the records that the group can still keep in its state, if it is a
    /// queue.
    pub fn free_bytes(&self) -> Option<u64> {
        self.position.queue.map(|queue| queue.free_bytes)
    }
}

/// Returns the offsets of all groups that read a partition. Returns `None` if the partition does
/// not answer.
pub async fn group_offsets<'a>(
    state: &'a State,
    topic: &Topic,
    partition: u32,
    handle: &Handle,
) -> Option<Vec<GroupOffset<'a>>> {
    if readers(state, topic).next().is_none() {
        return Some(Vec::new());
    }
    let positions = handle.group_positions().await.ok()?;
    Some(offsets_at(state, topic, partition, &positions))
}

/// Returns the groups that read a topic, including those that stand for other clusters.
fn readers<'a>(state: &'a State, topic: &Topic) -> impl Iterator<Item = &'a Arc<Group>> {
    state.groups().iter().filter(move |group| reads(group, topic))
}

/// Returns the offsets of all groups that read a partition. `positions` are those in its log.
pub fn offsets_at<'a>(
    state: &'a State,
    topic: &Topic,
    partition: u32,
    positions: &[Position],
) -> Vec<GroupOffset<'a>> {
    let offset = |group| offset_of(group, topic, partition, positions);
    readers(state, topic).filter_map(offset).collect()
}

/// Returns the progress of a group in a partition, or `None` if the group needs no records of it.
/// `positions` are those in the log of the partition, sorted by group.
fn offset_of<'a>(
    group: &'a Arc<Group>,
    topic: &Topic,
    partition: u32,
    positions: &[Position],
) -> Option<GroupOffset<'a>> {
    let found = positions.binary_search_by_key(&group.id, |position| position.group);
    let position = found.map_or_else(|_| Position::default(), |n| positions[n]);
    // A group that does not read the topic counts only if it has an offset here. It then stands for
    // a cluster that copied the topic before it moved away, and still copies it from here.
    if position.offset.is_none() && !reads(group, topic) {
        return None;
    }
    let offset = group.first_needed((topic.id, &topic.name), partition, position.offset)?;
    Some(GroupOffset { group, position, offset })
}

/// Returns the age of a record; 0 if it cannot be read, for example because retention deleted it.
async fn age_seconds(context: &Context, handle: &Handle, mut offset: u64) -> u64 {
    let reader = handle.reader();
    let local_start = handle.committed().local_start();
    let archived =
        if offset < local_start { context.archived_time_near(handle, offset) } else { None };
    // Until the bucket has answered, the oldest record on the disk gives a lower bound.
    offset = offset.max(local_start);
    let found =
        match archived.map_or_else(|| append_time_ms(reader, offset, Access::NonBlocking), Ok) {
            Err(storage::Error::WouldBlock) => {
                let reader = reader.clone();
                let read = move || append_time_ms(&reader, offset, Access::Blocking);
                spawn_blocking(read).await.expect("reading a header does not panic")
            }
            found => found,
        };
    let age_ms = found.map_or(0, |time_ms| now_ms().saturating_sub(time_ms));
    u64::try_from(age_ms).unwrap_or(0) / 1000
}

fn append_time_ms(reader: &LogReader, offset: u64, access: Access) -> storage::Result<i64> {
    let mut compacted = Vec::new();
    reader.read_compacted(offset..u64::MAX, 1, access, &mut compacted)?;
    if let Some(entry) = compacted.first() {
        return Ok(entry.header.append_time_ms);
    }
    let index = reader.index_of_offset(offset, access)?;
    Ok(reader.header(index, access)?.append_time_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_stalls_since_it_has_had_the_same_offset_and_unread_records() {
        let key = (LogId::of(None), Id::default());
        let start = Instant::now();
        let mut former = Progress::default();
        // The offset at each second, or `None` without unread records.
        let offsets = [Some(5), Some(5), Some(6), Some(6), None, Some(6), Some(6)];
        let stalled = offsets.iter().zip(0..).map(|(offset, second)| {
            let now = start + Duration::from_secs(second);
            let mut next = Progress::default();
            let since = offset.map(|offset| next.note(&former, key, offset, now));
            former = next;
            since.map(|since| (now - since).as_secs())
        });
        let expected = [Some(0), Some(1), Some(0), Some(1), None, Some(0), Some(1)];
        assert_eq!(stalled.collect::<Vec<_>>(), expected);
    }
}
