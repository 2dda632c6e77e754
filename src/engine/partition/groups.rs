//! Committed offsets of consumer groups, protected by the group's generation.
//!
//! * [`FenceGeneration`] and [`ResetOffsets`] create a group, but a commit does not. So a late
//!   commit cannot restore a deleted group's offset.
//! * A commit of an older generation is rejected. A commit of a newer generation is accepted and
//!   fences all older ones.
//! * Only a reset can decrease an offset. A commit below the current offset is rejected, even in a
//!   newer generation: its sender has read from an outdated position. A commit of the same offset
//!   is accepted and updates the metadata.
//! * Commits of Kafka clients ([`Command::SetOffset`]) create the group and can decrease the
//!   offset.
//! * An offset above the log end is rejected. One below the log start is kept: the consumer
//!   learns about the gap when it fetches.
//! * There are at most [`GROUPS_MAX`] groups. Further ones are rejected; no group is evicted. When
//!   the metadata has deleted a group, a command deletes its offset.
//! * A queue also has open records below its offset: see [`super::queue`].
//!
//! # Invariants
//! * The generation of a commit is checked when the commit is applied, so that a former member
//!   cannot overwrite an offset. The same check applies to an offset that a transaction holds.
//! * A reset is applied once even if it is sent twice, so that acknowledged records are not
//!   redelivered.
//! * A reset has no effect after another one that its caller did not know about, and the result of
//!   a scan names the last reset. A delayed command therefore cannot undo a newer reset.
//! * The first commit of a Kafka group is ignored if it lies beyond the log end. Otherwise, the
//!   group would skip the records of a recreated topic.
//! * A partition has room for the offsets of all groups in the cluster, so every group can commit.

use std::collections::BTreeMap;
use std::ops::Range;

use prost::Message;
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord};
use quipu_protocol::proto::v1::OffsetRange;
use quipu_protocol::skips;
use quipu_protocol::types::Id;

use super::command::{
    Command, FenceGeneration, GroupId, NO_START, OffsetCommit, Reply, ResetOffsets,
};
use super::error::{CommandError, Rejection};
use super::queue::by_group::Queues;
use super::queue::command::{
    AddRecords, LeaseRecords, Leased, SettleRecords, Settlement, TrimQueue, Upcoming,
};
use super::queue::undo::Job;
use super::queue::{LeaderTime, Queue, QueueContext, QueueCounts, QueueState};
use super::transaction::HoldOffset;

/// Maximum number of groups of a partition. A cluster has no more.
pub const GROUPS_MAX: usize = 10_000;

/// A group's committed offset.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CommittedOffset {
    /// Next offset to read.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// Leader epoch of the last record read. 0 at the start and after a reset.
    #[prost(uint64, tag = "2")]
    pub leader_epoch: u64,
    /// Member that committed the offset. `None` at the start and after a reset.
    #[prost(message, optional, tag = "3")]
    pub member: Option<Id>,
    /// Data that the member stored with the offset.
    #[prost(string, tag = "4")]
    pub metadata: String,
}

impl CommittedOffset {
    fn of(commit: &OffsetCommit) -> Self {
        Self {
            offset: commit.offset,
            leader_epoch: commit.leader_epoch,
            member: Some(commit.member),
            metadata: commit.metadata.clone(),
        }
    }

    /// Creates an offset that no member has committed.
    pub(super) fn at(offset: u64) -> Self {
        Self { offset, ..Self::default() }
    }
}

/// One consumer group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Group {
    /// Current generation. Commits of older ones are rejected.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// `None` until the group is fenced or reset for the first time.
    #[prost(message, optional, tag = "2")]
    pub position: Option<CommittedOffset>,
    /// [`ResetOffsets::id`] of the last reset.
    #[prost(uint64, tag = "5")]
    pub reset_id: u64,
    /// True for the group of another cluster that does not count among the [`GROUPS_MAX`] groups of
    /// applications. As many of these fit into the partition again. From level 4.
    #[prost(bool, tag = "6")]
    pub is_of_link: bool,
}

impl Group {
    /// Returns the generation and the offset. Of two versions of a group, the version with the
    /// higher value has the later commit.
    fn progress(&self) -> (u64, Option<u64>) {
        (self.generation, self.position.as_ref().map(|position| position.offset))
    }
}

/// A group in a checkpoint.
#[derive(Clone, PartialEq, Message)]
pub(super) struct GroupEntry {
    #[prost(message, required, tag = "1")]
    id: GroupId,
    #[prost(message, required, tag = "2")]
    group: Group,
    #[prost(message, optional, tag = "3")]
    queue: Option<QueueState>,
}

/// The progress of a group in the partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    pub group: GroupId,
    /// Offset of the first record that the group needs in the log. `None` if the group has no
    /// offset yet.
    pub offset: Option<u64>,
    /// The records that the group has, if it is a queue.
    pub queue: Option<QueueCounts>,
    /// Grows whenever another member takes over the partition.
    pub generation: u64,
}

impl Position {
    /// Returns the offset of the first record that the group has not processed, and the number of
    /// such records. `start` is the offset of a group that has none yet. Dead letters and records
    /// before their delivery time do not count, and neither do the first `without_match` new
    /// records.
    pub fn lag(
        &self,
        start: u64,
        without_match: u64,
        log: Range<u64>,
        skips: &[OffsetRange],
    ) -> (u64, u64) {
        let offset = self.offset.unwrap_or(start);
        let stream =
            QueueCounts { cursor: offset, first_pending: offset, ..QueueCounts::default() };
        let counts = self.queue.unwrap_or(stream).after(without_match);
        (skips::pass(skips, counts.first_pending.max(log.start)), counts.lag(log, skips))
    }
}

/// A queue that may not have an offset in the partition yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueRef {
    pub group: GroupId,
    /// The offset at which the queue starts if it has no offset.
    pub start: u64,
}

/// A call of a worker that waits for records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueCall {
    pub queue: QueueRef,
    /// See [`LeaseRecords::call`].
    pub id: u64,
    /// True if an earlier call with this id may have leased records. Only these count.
    pub is_repeated: bool,
    /// Only new records before this offset count.
    pub end: u64,
}

/// The answer to a [`QueueCall`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueWait {
    /// The queue has about this many records to deliver, and at least one.
    Ready(u64),
    /// The call must ask again after this time in milliseconds, or after a new entry.
    For(u64),
    /// Only a new entry can change the answer.
    ForEntry,
}

/// The state from which the leader continues to look for the matching records of a filtered queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanStart {
    pub cursor: u64,
    /// See [`AddRecords::reset_id`].
    pub reset_id: u64,
    /// True if the queue needs no further records now.
    pub has_enough: bool,
}

/// An offset that a transaction commits later.
#[derive(Debug, Clone, Copy)]
pub(super) struct Held {
    pub(super) offset: u64,
    /// True if the offset is below the committed one.
    pub(super) rewinds: bool,
}

/// Position and time of a command in the log.
#[derive(Debug, Clone, Copy)]
pub(super) struct ApplyContext<'a> {
    pub(super) log_start: u64,
    /// Log end offset before the entry, exclusive.
    pub(super) log_end: u64,
    /// Offset of the first record that readers must not get yet, or the log end.
    pub(super) readable_end: u64,
    /// Log time of the entry.
    pub(super) now_ms: i64,
    pub(super) leader_epoch: u64,
    pub(super) skips: &'a [OffsetRange],
    /// The groups of the origin, if the partition is a mirror.
    pub(super) origin: Option<&'a Groups>,
}

/// All groups of a partition.
///
/// * At most [`GROUPS_MAX`], and as many with [`Group::is_of_link`].
/// * `queues` has the open records of groups in `by_id`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Groups {
    by_id: BTreeMap<GroupId, Group>,
    queues: Queues,
}

impl Groups {
    pub fn get(&self, group: &GroupId) -> Option<&Group> {
        self.by_id.get(group)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&GroupId, &Group)> {
        self.by_id.iter()
    }

    /// Returns the progress of each group, by id, as of the last command.
    pub fn positions(&self) -> Vec<Position> {
        self.positions_at(LeaderTime::default())
    }

    /// Like [`Self::positions`], at this time.
    pub(super) fn positions_at(&self, leader: LeaderTime) -> Vec<Position> {
        let position = |(id, group): (&GroupId, &Group)| {
            let offset = group.position.as_ref().map(|position| position.offset);
            let queue = self.queues.get(id);
            let counts = queue
                .map(|queue| queue.counts(offset.unwrap_or(0), self.queues.limit(queue), leader));
            let first_needed = queue.and_then(Queue::first_in_log).or(offset);
            Position {
                group: *id,
                offset: first_needed,
                queue: counts,
                generation: group.generation,
            }
        };
        self.by_id.iter().map(position).collect()
    }

    /// Returns true if a group needs records before `offset`. `ignored` groups do not count.
    pub(super) fn needs_before(&self, offset: u64, ignored: &[GroupId]) -> bool {
        for position in self.positions() {
            if ignored.contains(&position.group) {
                continue;
            }
            // A group without an offset may still read all records.
            let first_needed = position.offset.unwrap_or(0);
            if first_needed < offset {
                return true;
            }
        }
        false
    }

    /// Returns the offset of the first record that a queue has never delivered.
    pub(super) fn cursor(&self, queue: &QueueRef, log_start: u64) -> u64 {
        let position = self.by_id.get(&queue.group).and_then(|group| group.position.as_ref());
        position.map_or(queue.start, |position| position.offset).max(log_start)
    }

    /// Returns the time until a queue has a record for a call: see [`Queue::wait_ms`].
    pub(super) fn queue_wait_ms(
        &self,
        call: &QueueCall,
        log: Range<u64>,
        leader: LeaderTime,
    ) -> Option<u64> {
        let new = self.cursor(&call.queue, log.start)..log.end.min(call.end);
        match self.queues.get(&call.queue.group) {
            Some(known) if known.has_leased(call.id) => Some(0),
            _ if call.is_repeated => None,
            Some(known) => {
                // The next lease removes records that retention has deleted. They would count as
                // dead letters, and fill the queue.
                if known.has_deletable(log.start) {
                    Some(0)
                } else {
                    known.wait_ms(new, leader, self.queues.limit(known))
                }
            }
            None if new.is_empty() => None,
            None => Some(0),
        }
    }

    /// Estimates how many records a queue has for calls like this one, if it has any.
    pub(super) fn ready_count(&self, call: &QueueCall, log: Range<u64>, leader: LeaderTime) -> u64 {
        let new = self.cursor(&call.queue, log.start)..log.end.min(call.end);
        match self.queues.get(&call.queue.group) {
            Some(known) => known.ready_count(new, leader),
            None => new.end.saturating_sub(new.start),
        }
    }

    /// Returns the time until a queue needs a tick: see [`Queue::tick_wait_ms`]. On a mirror,
    /// `origin` has the groups of the origin.
    pub(super) fn tick_wait_ms(
        &self,
        queue: &GroupId,
        origin: Option<&Self>,
        leader: LeaderTime,
    ) -> Option<u64> {
        if origin.is_some_and(|origin| origin.by_id.contains_key(queue)) {
            // The queue runs in the origin, so this partition would reject each tick.
            return None;
        }
        self.queues.get(queue)?.tick_wait_ms(leader)
    }

    pub(super) fn scan_start(&self, queue: &QueueRef, log_start: u64) -> ScanStart {
        let known = self.queues.get(&queue.group);
        ScanStart {
            cursor: self.cursor(queue, log_start),
            reset_id: self.by_id.get(&queue.group).map_or(0, |group| group.reset_id),
            has_enough: known.is_some_and(|known| known.has_enough(self.queues.limit(known))),
        }
    }

    /// Returns true if the circuit breaker of a queue allows no delivery now.
    pub(super) fn waits_for_probe(&self, queue: &GroupId, leader: LeaderTime) -> bool {
        self.queues.get(queue).is_some_and(|queue| queue.probe_wait_ms(leader) > 0)
    }

    /// Counts the records of a queue.
    pub(super) fn queue_counts(
        &self,
        queue: &QueueRef,
        log_start: u64,
        leader: LeaderTime,
    ) -> QueueCounts {
        let cursor = self.cursor(queue, log_start);
        let none = QueueCounts { cursor, first_pending: cursor, ..QueueCounts::default() };
        let found = self.queues.get(&queue.group);
        found.map_or(none, |queue| queue.counts(cursor, self.queues.limit(queue), leader))
    }

    /// Returns open records of a queue.
    pub(super) fn open_records(
        &self,
        id: &GroupId,
        request: &ListOpenRequest,
        leader: LeaderTime,
    ) -> Vec<OpenRecord> {
        self.queues.get(id).map_or_default(|queue| queue.list(request, leader))
    }

    /// Adds the groups of an origin, up to the maximum number.
    ///
    /// A local group has the same id if this cluster was the primary before. The later commit
    /// counts: generations increase with each takeover, and offsets increase within a generation.
    pub(super) fn merge(&mut self, mut origin: Self) {
        for (id, copied) in origin.by_id {
            if let Some(local) = self.by_id.remove(&id)
                && local.progress() > copied.progress()
            {
                self.put(id, local);
                continue;
            }
            self.queues.remove(&id);
            if self.has_room(copied.is_of_link) {
                self.put(id, copied);
                if let Some(mut queue) = origin.queues.remove(&id) {
                    queue.leave_leader();
                    self.queues.insert(id, queue);
                }
            }
        }
    }

    /// Raises the epoch of each queue by 1, and returns the former epochs.
    pub(super) fn raise_queue_epochs(&mut self) -> BTreeMap<GroupId, u64> {
        let mut former = BTreeMap::new();
        for id in self.by_id.keys() {
            if let Some(mut queue) = self.queues.remove(id) {
                former.insert(*id, queue.raise_epoch());
                self.queues.insert(*id, queue);
            }
        }
        former
    }

    /// Applies a command to a group. Returns `None` if the command is not for a group.
    pub(super) fn apply(
        &mut self,
        command: &Command,
        context: ApplyContext<'_>,
    ) -> Option<Result<Reply, Rejection>> {
        match command {
            Command::OffsetCommit(commit) => Some(self.commit(commit, context)),
            Command::SetOffset(commit) => Some(self.set_offset(commit, context)),
            Command::ResetOffsets(reset) => Some(self.reset(reset, context)),
            Command::DeleteGroup(group) => Some(self.delete(group)),
            Command::FenceGeneration(fence) => Some(self.fence(fence, context)),
            Command::LeaseRecords(lease) => Some(self.lease(lease, context)),
            Command::AddRecords(add) => Some(self.add(add, context)),
            Command::TrimQueue(trim) => Some(self.trim(trim, context)),
            Command::SettleRecords(settle) => Some(self.settle(settle, context)),
            Command::InitProducer(_)
            | Command::SetRole(_)
            | Command::ConfirmResults(_)
            | Command::SetArchive(_)
            | Command::Compact(_)
            | Command::BeginTransaction(_)
            | Command::HoldOffset(_)
            | Command::HoldRecords(_)
            | Command::EndTransaction(_)
            | Command::Coordinate(_) => None,
        }
    }

    /// Checks an offset that a transaction commits later, by the rules of a commit without a
    /// transaction. Fences earlier generations, like such a commit. Returns the offset to hold, or
    /// `None` if it has no effect.
    pub(super) fn check_held(
        &mut self,
        hold: &HoldOffset,
        context: ApplyContext<'_>,
    ) -> Result<Option<Held>, Rejection> {
        let HoldOffset { ref commit, creates_group, may_rewind, .. } = *hold;
        let group = match self.find(&commit.group, context)? {
            None if !creates_group => return Err(Rejection::UnknownGroup),
            group => group.unwrap_or_default(),
        };
        check_generation(&group, commit.generation)?;
        let committed = group.position.as_ref().map_or(0, |position| position.offset);
        let is_queue = self.queues.get(&commit.group).is_some();
        // Only Kafka clients create groups, and may commit any offset. But a queue cannot go back,
        // because its records would be open twice.
        if !creates_group || (may_rewind && is_queue) {
            check_end(commit.offset, context)?;
            if commit.offset < committed {
                return Err(Rejection::OffsetRegressed { committed });
            }
        }
        let offset = if may_rewind {
            kafka_offset(&group, commit, context)
        } else {
            Some(commit.offset.min(context.log_end).max(committed))
        };
        self.put(commit.group, Group { generation: commit.generation, ..group });
        Ok(offset.map(|offset| Held { offset, rewinds: offset < committed }))
    }

    /// Commits the offset of a transaction that is committed. Has no effect if the group was
    /// deleted. Unless the transaction `rewinds` the group, a later offset stays.
    pub(super) fn commit_held(&mut self, commit: &OffsetCommit, rewinds: bool) {
        let Some(group) = self.by_id.get_mut(&commit.group) else { return };
        let is_later = group.position.as_ref().is_none_or(|known| known.offset <= commit.offset);
        // A queue cannot go back, because its records would be open twice.
        let may_go_back = rewinds && self.queues.get(&commit.group).is_none();
        if is_later || may_go_back {
            group.position = Some(CommittedOffset::of(commit));
        }
    }

    /// Returns the jobs that a command would finish.
    pub(super) fn jobs_of(&self, settle: &SettleRecords) -> Vec<Job> {
        let Some(queue) = self.queues.get(&settle.group) else { return Vec::new() };
        settle.deliveries.iter().filter_map(|id| queue.job(id)).collect()
    }

    /// Returns a group to a position that it had before, unless it is further back already.
    pub(super) fn move_back(&mut self, id: &GroupId, to: Option<CommittedOffset>, log_start: u64) {
        let Some(group) = self.by_id.get_mut(id) else { return };
        let offset_of = |position: &Option<CommittedOffset>| Some(position.as_ref()?.offset);
        let to = match self.queues.get(id) {
            // The open records before the log start exist only in the queue.
            Some(_) => Some(CommittedOffset::at(offset_of(&to).unwrap_or(0).max(log_start))),
            None => to,
        };
        if offset_of(&to) < offset_of(&group.position) {
            self.queues.change(id, |queue, _| queue.move_back(offset_of(&to).unwrap_or(0)));
            group.position = to;
        }
    }

    /// Lets a queue deliver finished jobs again.
    pub(super) fn reopen<'a>(
        &mut self,
        id: &GroupId,
        jobs: impl Iterator<Item = &'a Job>,
        log_start: u64,
        now_ms: i64,
    ) {
        let cursor = self.cursor(&QueueRef { group: *id, start: 0 }, log_start);
        let first_refused = self.queues.change(id, |queue, limit| {
            let mut refused = Vec::new();
            for job in jobs.filter(|job| job.offset < cursor) {
                if job.is_in_log() && job.offset < log_start {
                    // The job was deleted before this cluster could keep it.
                } else if queue.size().records < limit.records {
                    queue.reopen(job, now_ms);
                } else {
                    refused.push(job.offset);
                }
            }
            refused.into_iter().min()
        });
        if let Some(offset) = first_refused.flatten() {
            self.move_back(id, Some(CommittedOffset::at(offset)), log_start);
        }
    }

    /// Returns true if the workers still have all of these records.
    pub(super) fn has_leases(&self, settle: &SettleRecords) -> bool {
        let queue = self.queues.get(&settle.group);
        queue.is_some_and(|queue| settle.deliveries.iter().all(|id| queue.has_lease(id)))
    }

    /// Applies `settlement` to the records of a command, in place of the command's own settlement.
    pub(super) fn set_leases(
        &mut self,
        settle: &SettleRecords,
        settlement: Settlement,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        let settlement = Some(settlement);
        self.settle(&SettleRecords { settlement, ..settle.clone() }, context)
    }

    fn commit(
        &mut self,
        commit: &OffsetCommit,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        let OffsetCommit { generation, offset, .. } = *commit;
        let group = self.find(&commit.group, context)?.ok_or(Rejection::UnknownGroup)?;
        check_generation(&group, generation)?;
        check_end(offset, context)?;
        if let Some(committed) = &group.position
            && offset < committed.offset
        {
            return Err(Rejection::OffsetRegressed { committed: committed.offset });
        }
        let group = Group { generation, position: Some(CommittedOffset::of(commit)), ..group };
        self.put(commit.group, group);
        Ok(Reply::OffsetCommitted { offset, generation })
    }

    /// Commits an offset of a Kafka client: see [`kafka_offset`]. A queue cannot go back: its
    /// records would be open twice.
    fn set_offset(
        &mut self,
        commit: &OffsetCommit,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        if self.queues.get(&commit.group).is_some() {
            return self.commit(commit, context);
        }
        let group = self.find(&commit.group, context)?.unwrap_or_default();
        check_generation(&group, commit.generation)?;
        let generation = commit.generation;
        let stored = kafka_offset(&group, commit, context);
        let position =
            stored.map(|offset| CommittedOffset { offset, ..CommittedOffset::of(commit) });
        self.put(commit.group, Group { generation, position, ..group });
        let offset = stored.unwrap_or(context.log_end);
        Ok(Reply::OffsetCommitted { offset, generation })
    }

    /// Returns true if the last command of the group was an equal commit. `log_end` limits its
    /// offset.
    pub(super) fn has_offset(&self, commit: &OffsetCommit, log_end: u64) -> bool {
        let Some(group) = self.by_id.get(&commit.group) else { return false };
        if group.generation != commit.generation {
            return false;
        }
        let offset = commit.offset.min(log_end);
        let position = CommittedOffset { offset, ..CommittedOffset::of(commit) };
        group.position == Some(position)
    }

    /// Returns the response to a fence if the group has its generation and an offset already.
    pub(super) fn fenced(&self, fence: &FenceGeneration) -> Option<Reply> {
        let group = self.by_id.get(&fence.group)?;
        let generation = fence.generation;
        let offset = group.position.as_ref()?.offset;
        if group.generation != generation {
            return None;
        }
        Some(Reply::GenerationFenced { generation, previous: generation, offset })
    }

    /// Returns true if `reset` is a retry of the last reset of its group.
    pub(super) fn has_applied(&self, reset: &ResetOffsets) -> bool {
        reset.id != 0
            && self.by_id.get(&reset.group).is_some_and(|group| group.reset_id == reset.id)
    }

    /// Sets the offset of a group for an operator, and begins a new generation.
    fn reset(
        &mut self,
        reset: &ResetOffsets,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        let offset = reset.offset;
        check_end(offset, context)?;
        let is_new_link = reset.is_of_link && !self.by_id.contains_key(&reset.group);
        let group = if is_new_link && self.has_room(true) {
            Group { is_of_link: true, ..Group::default() }
        } else {
            self.find(&reset.group, context)?.unwrap_or_default()
        };
        if reset.id != 0 && group.reset_id == reset.id {
            // The command is a retry. It must not undo the commits since its first attempt.
            let offset = group.position.map_or(offset, |position| position.offset);
            return Ok(Reply::OffsetsReset { offset, generation: group.generation });
        }
        let last = self.by_id.get(&reset.group).map_or(0, |group| group.reset_id);
        if reset.after.is_some_and(|known| known != last) {
            // Another reset has come first, and this command must not undo it.
            return Err(Rejection::OutdatedReset);
        }
        let generation = group
            .generation
            .max(reset.above)
            .checked_add(1)
            .ok_or(Rejection::GenerationExhausted)?;
        let offset = match &group.position {
            // The dead letters are open records, which must stay below the cursor.
            Some(position) if reset.keeps_dead_letters => offset.max(position.offset),
            _ => offset,
        };
        let position = Some(CommittedOffset::at(offset));
        let group = Group { generation, position, reset_id: reset.id, ..group };
        self.put(reset.group, group);
        self.queues.change(&reset.group, |queue, _| {
            if reset.keeps_dead_letters {
                queue.purge(reset.keeps_leases);
            } else {
                queue.reset(context.now_ms);
            }
        });
        Ok(Reply::OffsetsReset { offset, generation })
    }

    fn delete(&mut self, id: &GroupId) -> Result<Reply, Rejection> {
        let group = self.by_id.remove(id).ok_or(Rejection::UnknownGroup)?;
        self.queues.remove(id);
        Ok(Reply::GroupDeleted { generation: group.generation })
    }

    /// Fences older generations and returns the group's offset, which fenced members can no longer
    /// change.
    fn fence(
        &mut self,
        fence: &FenceGeneration,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        let FenceGeneration { generation, is_new, .. } = *fence;
        let group = self.find(&fence.group, context)?.unwrap_or_default();
        check_generation(&group, generation)?;
        let previous = group.generation;
        assert!(
            previous <= generation,
            "generation {generation} cannot fence the later one {previous}"
        );
        let position = if group.position.is_some() {
            group.position.clone()
        } else if fence.start == NO_START {
            None
        } else {
            // With memory durability, acknowledged records may be lost, so the start may be above
            // the log end.
            let first = if is_new { context.log_start } else { 0 };
            Some(CommittedOffset::at(fence.start.max(first).min(context.log_end)))
        };
        let offset = position.as_ref().map_or(NO_START, |position| position.offset);
        self.put(fence.group, Group { generation, position, ..group });
        Ok(Reply::GenerationFenced { generation, previous, offset })
    }

    /// Gives records of a queue to a worker.
    fn lease(
        &mut self,
        lease: &LeaseRecords,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        let leader = context.leader_time(lease.leader_ms, lease.wall_ms);
        let queue = QueueRef { group: lease.group, start: lease.start };
        self.move_cursor(
            queue,
            lease.generation,
            lease.upcoming.as_ref(),
            context,
            |queue, new, conditions| {
                queue.advance(leader);
                let skipped = queue.delete_before(context.log_start);
                Leased { skipped, ..queue.lease(lease, new, leader, conditions) }
            },
        )
    }

    fn add(&mut self, add: &AddRecords, context: ApplyContext<'_>) -> Result<Reply, Rejection> {
        // DURABILITY: an operator can change the filter, and reset the queue to apply the new
        // filter to old records. A late command of the old filter would skip these records again.
        if self.by_id.get(&add.group).map_or(0, |group| group.reset_id) != add.reset_id {
            return Err(Rejection::OutdatedReset);
        }
        let queue = QueueRef { group: add.group, start: add.start };
        self.move_cursor(
            queue,
            add.generation,
            Some(&add.upcoming),
            context,
            |queue, new, conditions| Leased {
                cursor: queue.add(&add.upcoming, &new, conditions),
                ..Leased::default()
            },
        )
    }

    fn trim(&mut self, trim: &TrimQueue, context: ApplyContext<'_>) -> Result<Reply, Rejection> {
        let queue = QueueRef { group: trim.group, start: trim.start };
        self.move_cursor(queue, trim.generation, None, context, |queue, new, conditions| {
            queue.trim(trim, new, conditions)
        })
    }

    /// Calls `take` with a queue and the offsets of its new records, and stores the cursor that
    /// `take` returns. Creates the queue if necessary.
    fn move_cursor(
        &mut self,
        QueueRef { group: id, start }: QueueRef,
        generation: u64,
        upcoming: Option<&Upcoming>,
        context: ApplyContext<'_>,
        take: impl FnOnce(&mut Queue, Range<u64>, QueueContext) -> Leased,
    ) -> Result<Reply, Rejection> {
        check_queue(&id, context)?;
        let group = self.find(&id, context)?.unwrap_or_default();
        let start = start.min(context.log_end);
        let cursor = group.position.as_ref().map_or(start, |position| position.offset);
        let new = context.pass_skip(cursor.max(context.log_start))..context.readable_end;
        let next_skip = skips::next(context.skips, new.start).map_or(u64::MAX, |skip| skip.start);
        if self.queues.get(&id).is_none() {
            self.queues.insert(id, Queue::new(context.now_ms));
        }
        let leased = self.queues.change(&id, |queue, limit| {
            take(queue, new.clone(), QueueContext { limit, log_time_ms: context.now_ms, next_skip })
        });
        let mut leased = leased.expect("the queue exists");
        leased.cursor = context.pass_skip(leased.cursor);
        leased.skipped += skips::count(context.skips, cursor..new.start);
        leased.expired =
            upcoming.map_or(0, |upcoming| upcoming.expired_in(new.start..leased.cursor));
        let generation = group.generation.max(generation);
        let position = Some(CommittedOffset::at(leased.cursor));
        self.put(id, Group { generation, position, ..group });
        Ok(Reply::Leased(leased))
    }

    fn settle(
        &mut self,
        settle: &SettleRecords,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        check_queue(&settle.group, context)?;
        let fault = "the outcome of the records is missing";
        let malformed = CommandError::Malformed { position: 0, fault };
        let settlement = settle.settlement.ok_or(malformed)?;
        let group = self.by_id.get(&settle.group).and_then(|group| group.position.as_ref());
        let cursor = group.map_or(0, |position| position.offset);
        let settled = self.queues.change(&settle.group, |queue, limit| {
            queue.advance(context.leader_time(settle.leader_ms, 0));
            let context = QueueContext { limit, log_time_ms: context.now_ms, next_skip: u64::MAX };
            queue.settle(settle, settlement, cursor, context)
        });
        settled.map(Reply::Settled).ok_or(Rejection::UnknownGroup)
    }

    /// Returns a copy of a group that a command is going to change. On a mirror, returns the group
    /// of the origin unless the local group has a later commit.
    ///
    /// Fails if the partition lacks the group and has no room for it.
    fn find(&self, id: &GroupId, context: ApplyContext<'_>) -> Result<Option<Group>, Rejection> {
        let local = self.by_id.get(id);
        if local.is_none() && !self.has_room(false) {
            return Err(Rejection::TooManyGroups { max: GROUPS_MAX });
        }
        let copied = context.origin.and_then(|origin| origin.get(id));
        let latest = match (local, copied) {
            (Some(local), Some(copied)) if local.progress() > copied.progress() => Some(local),
            (_, Some(copied)) => Some(copied),
            (local, None) => local,
        };
        Ok(latest.cloned())
    }

    fn has_room(&self, is_of_link: bool) -> bool {
        let of_kind = self.by_id.values().filter(|group| group.is_of_link == is_of_link);
        self.by_id.len() < GROUPS_MAX || of_kind.count() < GROUPS_MAX
    }

    fn put(&mut self, id: GroupId, group: Group) {
        let generation = group.generation;
        let before = self.by_id.insert(id, group).map_or(0, |before| before.generation);
        assert!(generation >= before, "a generation cannot decrease from {before} to {generation}");
        let count = self.by_id.len();
        assert!(count <= 2 * GROUPS_MAX, "{count} groups exceed twice {GROUPS_MAX}");
    }

    /// Returns the groups for a checkpoint, by id.
    pub(super) fn entries(&self) -> Vec<GroupEntry> {
        let entry = |(id, group): (&GroupId, &Group)| {
            let queue = self.queues.get(id).map(Queue::state);
            GroupEntry { id: *id, group: group.clone(), queue }
        };
        self.by_id.iter().map(entry).collect()
    }

    /// Restores the groups of a checkpoint.
    ///
    /// # Errors
    /// The reason why a queue is invalid.
    pub(super) fn from_entries(entries: Vec<GroupEntry>) -> Result<Self, &'static str> {
        let mut groups = Self::default();
        for GroupEntry { id, group, queue } in entries {
            groups.by_id.insert(id, group);
            if let Some(queue) = queue {
                groups.queues.insert(id, Queue::from_state(queue)?);
            }
        }
        Ok(groups)
    }
}

impl ApplyContext<'_> {
    fn pass_skip(&self, offset: u64) -> u64 {
        skips::pass(self.skips, offset)
    }

    fn leader_time(&self, monotonic_ms: u64, wall_ms: i64) -> LeaderTime {
        LeaderTime { epoch: self.leader_epoch, monotonic_ms, wall_ms }
    }
}

/// Returns the offset that the commit of a Kafka client stores. Kafka accepts every offset of the
/// current generation. One beyond the log end becomes the log end.
///
/// DURABILITY: if the first offset of a group is beyond the log end, it comes from a deleted topic
/// of the same name. It has no effect. Otherwise, the group would skip the records that the new
/// topic has already.
fn kafka_offset(group: &Group, commit: &OffsetCommit, context: ApplyContext<'_>) -> Option<u64> {
    if group.position.is_none() && commit.offset > context.log_end {
        return None;
    }
    Some(commit.offset.min(context.log_end))
}

/// Fails for a queue of the origin. Its workers use the other cluster until this one takes
/// over. Otherwise both clusters would deliver its records.
fn check_queue(group: &GroupId, context: ApplyContext<'_>) -> Result<(), Rejection> {
    if context.origin.is_some_and(|origin| origin.by_id.contains_key(group)) {
        Err(Rejection::ReadOnlyMirror)
    } else {
        Ok(())
    }
}

fn check_generation(group: &Group, generation: u64) -> Result<(), Rejection> {
    let current = group.generation;
    let is_late = generation < current;
    if is_late { Err(Rejection::IllegalGeneration { current }) } else { Ok(()) }
}

fn check_end(offset: u64, context: ApplyContext<'_>) -> Result<(), Rejection> {
    let log_end = context.log_end;
    if offset > log_end { Err(Rejection::OffsetBeyondEnd { log_end }) } else { Ok(()) }
}
