//! Measures how far consumer groups are behind in the partitions that this node leads.

use std::collections::HashMap;
use std::sync::Arc;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Topic, topic_of};
use quipu_engine::group::subscription::reads;
use quipu_engine::group::{Group, Mode};
use quipu_engine::partition::{Handle, Position, QueueCounts};
use quipu_engine::storage::{self, Access, LogReader};
use quipu_protocol::proto::internal::{
    Advance, CrashLoop, GetMeasurementsResponse, GroupLag, QueueTotals, Stall,
};
use quipu_protocol::types::{Id, LogId, now_ms};
use tokio::task::{spawn_blocking, yield_now};

use crate::Context;
use crate::context::measurements;

/// Time without a commit that is reported. Members commit at least every few seconds, unless a
/// record takes longer.
const STALLED_MIN_MS: i64 = 10_000;
/// Time past a topic's age limit from which a queue counts as holding a record. Retention itself is
/// about as late.
const OVERDUE_MIN_MS: u64 = 60_000;
/// The number of members that must have begun at one offset in vain. A deployment or a rebalance
/// can move a partition once or twice while its first record is being processed.
const CRASH_LOOP_STARTS_MIN: u32 = 3;

/// What a node remembers about the members of groups from one measurement to the next.
#[derive(Debug, Default)]
pub struct Progress {
    /// By partition and group.
    partitions: HashMap<(LogId, Id), Seen>,
    /// The time at which an offset of each member last changed, by group and member.
    advances: HashMap<(Id, Id), i64>,
    /// By partition and group, where there are unread records.
    attempts: HashMap<(LogId, Id), Attempts>,
}

/// The members that have begun at the present offset of a group.
#[derive(Debug, Clone, Copy)]
struct Attempts {
    offset: u64,
    /// The generation and the last member. A member can end between two measurements, but leaves
    /// its generation. Kafka's consumers leave none.
    owner: (u64, Option<Id>),
    count: u32,
}

/// The state of a group in a partition that is assigned to a member.
#[derive(Debug, Clone, Copy)]
struct Seen {
    member: Id,
    offset: Option<u64>,
    /// The time since which this member has had unread records at this offset.
    waiting_since_ms: Option<i64>,
}

impl Progress {
    /// Notes the state of a group in a partition, and keeps the `former` start of its wait if that
    /// wait continues.
    fn note(&mut self, former: &Self, (log, group): (LogId, Id), mut seen: Seen, now_ms: i64) {
        if let Some(former) = former.partitions.get(&(log, group))
            && former.member == seen.member
        {
            if former.offset != seen.offset {
                self.advances.insert((group, seen.member), now_ms);
            } else if seen.waiting_since_ms.is_some() && former.waiting_since_ms.is_some() {
                seen.waiting_since_ms = former.waiting_since_ms;
            }
        }
        if let Some(time_ms) = former.advances.get(&(group, seen.member)) {
            self.advances.entry((group, seen.member)).or_insert(*time_ms);
        }
        self.partitions.insert((log, group), seen);
    }

    /// Notes the owner of a partition with unread records at `offset`.
    fn note_owner(
        &mut self,
        former: &Self,
        key: (LogId, Id),
        offset: u64,
        owner: (u64, Option<Id>),
    ) {
        let mut attempts = Attempts { offset, owner, count: 0 };
        if let Some(former) = former.attempts.get(&key).filter(|it| it.offset == offset) {
            attempts.owner.1 = owner.1.or(former.owner.1);
            attempts.count = former.count + u32::from(attempts.owner != former.owner);
        }
        self.attempts.insert(key, attempts);
    }

    fn crash_loops(&self) -> Vec<CrashLoop> {
        let found = self.attempts.iter().filter(|(_, it)| it.count >= CRASH_LOOP_STARTS_MIN);
        let crash_loop = |(&(log, group), attempts): (&(LogId, Id), &Attempts)| CrashLoop {
            group_id: Some(group),
            log_id: Some(log.into()),
            offset: attempts.offset,
            starts: attempts.count,
        };
        found.map(crash_loop).collect()
    }

    /// Returns the partitions whose members have advanced nowhere for a while. A member that works
    /// through its partitions one after another is healthy, however long the others wait.
    /// `elsewhere` returns a member's last advance on any node.
    fn stalls(&self, now_ms: i64, elsewhere: impl Fn(Id, Id) -> Option<i64>) -> Vec<Stall> {
        let mut stalls = Vec::new();
        for (&(log, group), seen) in &self.partitions {
            let Some(waiting_since_ms) = seen.waiting_since_ms else { continue };
            let here = self.advances.get(&(group, seen.member)).copied();
            let advanced_ms = here.max(elsewhere(group, seen.member));
            let since_ms = waiting_since_ms.max(advanced_ms.unwrap_or(0));
            if now_ms - since_ms >= STALLED_MIN_MS {
                stalls.push(Stall {
                    group_id: Some(group),
                    log_id: Some(log.into()),
                    member_id: Some(seen.member),
                    since_ms,
                });
            }
        }
        stalls
    }
}

/// Returns the lags of all groups that read a partition which this node leads, and the progress of
/// their members. `progress` is kept from one measurement to the next one.
pub async fn measure(context: &Context, progress: &mut Progress) -> GetMeasurementsResponse {
    let groups = measure_lags(context, progress).await;
    let mut stalls = progress.stalls(now_ms(), |_, _| None);
    if !stalls.is_empty()
        && let Ok(all) = measurements::collect(context).await
    {
        stalls = progress.stalls(now_ms(), |group, member| all.last_advance_ms(group, member));
    }
    let advances = progress.advances.iter().map(|(&(group, member), &time_ms)| Advance {
        group_id: Some(group),
        member_id: Some(member),
        time_ms,
    });
    let advances = advances.collect();
    let crash_loops = progress.crash_loops();
    GetMeasurementsResponse { groups, stalls, advances, crash_loops, ..Default::default() }
}

/// Returns the lags, the largest first, and updates `progress`.
async fn measure_lags(context: &Context, progress: &mut Progress) -> Vec<GroupLag> {
    let node = context.node();
    let state = node.state();
    let former = std::mem::take(progress);
    if state.defined_groups().iter().len() == 0 {
        return Vec::new();
    }
    let mut lags: HashMap<Id, GroupLag> = HashMap::new();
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
        let groups = state.defined_groups().iter();
        let readers = known.or_insert_with(|| groups.filter(|it| reads(it, topic)).collect());
        if readers.is_empty() {
            continue;
        }
        let handle = if state.pair().is_standby() { handle.of_origin() } else { handle };
        let skips = handle.skips().await.unwrap_or_default();
        let positions = handle.group_positions().await.unwrap_or_default();
        let offsets =
            readers.iter().filter_map(|group| offset_of(group, topic, partition, &positions));
        for GroupOffset { group, position, offset } in offsets {
            let lag = lags.entry(group.id).or_default();
            let log_start = handle.log_start();
            let status = handle.status();
            let cursor = position.queue.map_or(offset, |queue| queue.cursor);
            let without_match = context.scanned().after(log, group.id, cursor);
            let (first, records) =
                position.lag(offset, without_match, log_start..status.high_watermark, &skips);
            let is_known = position.offset.is_some() || group.knows_start(topic.id, partition);
            if records > 0 && !is_known {
                lag.unknown_partitions += 1;
            } else if records > 0 {
                lag.records += records;
                lag.seconds = lag.seconds.max(age_seconds(context, &handle, first).await);
            }
            if let Some(counts) = position.queue {
                lag.queue.get_or_insert_default().add(&totals(group, &counts));
            }
            if group.mode().is_queue() && is_overdue(context, topic, &handle, offset).await {
                lag.queue.get_or_insert_default().overdue_partitions += 1;
            }
            let assigned = group.assignment(topic.id, partition);
            if records > 0 && is_known && !group.mode().is_queue() && group.mode() != Mode::Link {
                let owner = (position.generation, assigned.map(|assigned| assigned.member));
                progress.note_owner(&former, (log, group.id), first, owner);
            }
            if let Some(assigned) = assigned {
                let now_ms = now_ms();
                let waiting_since_ms = (records > 0 && is_known).then_some(now_ms);
                let seen =
                    Seen { member: assigned.member, offset: position.offset, waiting_since_ms };
                progress.note(&former, (log, group.id), seen, now_ms);
            }
        }
        yield_now().await;
    }
    let mut lags: Vec<_> =
        lags.into_iter().map(|(id, lag)| GroupLag { group_id: Some(id), ..lag }).collect();
    lags.sort_by_key(|lag| (std::cmp::Reverse(lag.records), lag.group_id));
    lags
}

/// Returns true if the age limit of a topic would have deleted the record at `offset`, had no queue
/// needed it. With `retention=consumed`, the operator has asked for that.
async fn is_overdue(context: &Context, topic: &Topic, handle: &Handle, offset: u64) -> bool {
    let retention = topic.retention();
    let Some(age_ms) = retention.ms else { return false };
    let offset = offset.max(handle.log_start());
    if retention.is_until_consumed || offset >= handle.status().high_watermark {
        return false;
    }
    age_seconds(context, handle, offset).await > age_ms.saturating_add(OVERDUE_MIN_MS) / 1000
}

fn totals(queue: &Group, counts: &QueueCounts) -> QueueTotals {
    QueueTotals {
        leased: counts.leased,
        retrying: counts.retrying,
        delayed: counts.delayed,
        dead_letters: counts.dead,
        full_partitions: counts.full_partitions,
        open_breakers: (counts.is_breaker_open && queue.settings().breaker_failures > 0).into(),
        overdue_partitions: 0,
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

/// Returns the offset up to which all groups of a topic have read. A topic without groups keeps all
/// records, unless it `needs_subscribers`. Clusters that copy the topic also need records, but do
/// not replace a group of this cluster.
pub fn first_needed(offsets: &[GroupOffset<'_>], needs_subscribers: bool) -> u64 {
    let has_groups = offsets.iter().any(|found| found.group.mode() != Mode::Link);
    if !has_groups && !needs_subscribers {
        return 0;
    }
    offsets.iter().map(|found| found.offset).min().unwrap_or(u64::MAX)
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
    // a cluster that copies the topic from here.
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
    let archived = if offset < local_start {
        context.bucket().archived_time_near(handle, offset)
    } else {
        None
    };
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

    const MINUTE_MS: i64 = 60_000;

    /// Measures once a minute, and returns for how many minutes a member was stalled each time.
    /// Each measurement has the member, offset and lag of every partition.
    fn stalled_minutes(measurements: &[&[(u64, u64, u64)]]) -> Vec<Option<i64>> {
        let mut former = Progress::default();
        let mut minutes = Vec::new();
        for (partitions, minute) in measurements.iter().zip(1..) {
            let now_ms = minute * MINUTE_MS;
            let mut next = Progress::default();
            for (&(member, offset, lag), low) in partitions.iter().zip(1..) {
                let seen = Seen {
                    member: Id { high: 0, low: member },
                    offset: Some(offset),
                    waiting_since_ms: (lag > 0).then_some(now_ms),
                };
                next.note(
                    &former,
                    (LogId::of(Some(Id { high: 0, low })), Id::default()),
                    seen,
                    now_ms,
                );
            }
            let stalls = next.stalls(now_ms, |_, _| None);
            minutes.push(stalls.iter().map(|stall| minute - stall.since_ms / MINUTE_MS).max());
            former = next;
        }
        minutes
    }

    #[test]
    fn a_member_stalls_while_it_has_the_same_offset_and_unread_records() {
        let found = stalled_minutes(&[
            &[(1, 5, 1)],
            &[(1, 5, 1)],
            &[(1, 5, 2)],
            &[(1, 6, 1)],
            &[(1, 6, 0)],
            &[(1, 6, 1)],
            &[(1, 6, 1)],
        ]);
        assert_eq!(found, [None, Some(1), Some(2), None, None, None, Some(1)]);
    }

    #[test]
    fn a_member_that_advances_in_another_partition_is_not_stalled() {
        let found = stalled_minutes(&[
            &[(1, 5, 9), (1, 0, 9)],
            &[(1, 5, 9), (1, 1, 8)],
            &[(1, 5, 9), (1, 9, 0)],
            &[(1, 5, 9), (1, 9, 0)],
        ]);
        assert_eq!(found, [None, None, None, Some(1)]);
    }

    #[test]
    fn a_member_does_not_inherit_the_stall_of_its_predecessor() {
        let found = stalled_minutes(&[&[(1, 5, 1)], &[(1, 5, 1)], &[(2, 5, 1)]]);
        assert_eq!(found, [None, Some(1), None]);
    }
}
