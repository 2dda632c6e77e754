//! Commits that a standby has copied, and whose results it may still lack.
//!
//! Partitions are copied independently. So a standby can have the offset that a transaction has
//! committed in one partition, without the records that it has stored in another. After a failover,
//! these results would be skipped forever.
//!
//! The [end of such a transaction](EndTransaction::results) therefore names its results. A standby
//! applies it *provisionally*: it notes how to undo it, until [`ConfirmResults`] shows that the
//! results have arrived. A takeover undoes all commits that are still provisional. No clock takes
//! part, and no partition waits for another.
//!
//! A list of many results in each partition would grow with the square of their number. So only one
//! of the result partitions receives such a list, and the others name this *witness*.
//!
//! # Invariants
//! * Undoing too much repeats work, and undoing too little skips it. So every approximation, such
//!   as merging commits to limit the state, undoes more.
//! * The log keeps the records of provisional commits although the primary has deleted them,
//!   because they could not be repeated otherwise.

use std::collections::BTreeMap;

use prost::Message;
use quipu_protocol::proto::internal::{
    AwaitedResults, CopiedPartition, CopiedRecords, Repetition, ResultRef,
};
use quipu_protocol::skips;
use quipu_protocol::types::Id;

use crate::partition::command::{GroupId, Reply};
use crate::partition::groups::{CommittedOffset, Groups};
use crate::partition::queue::undo::Job;
use crate::partition::state::State;
use crate::partition::transaction::EndTransaction;

/// The numbers of commits, and of the results that they await, above which a group's are merged.
const COMMITS_MAX: usize = if cfg!(test) { 4 } else { 256 };
const AWAITED_MAX: usize = 20_000;
/// The number of jobs above which merged commits move their queue back instead of listing them.
const JOBS_MAX: usize = if cfg!(test) { 4 } else { 1_000 };

/// Reports the records that other partitions of the standby have copied.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfirmResults {
    #[prost(message, repeated, tag = "1")]
    pub partitions: Vec<ResultPartition>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ResultPartition {
    /// See [`ResultRef::root`].
    #[prost(message, optional, tag = "1")]
    pub root: Option<Id>,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(message, required, tag = "3")]
    pub copied: CopiedRecords,
}

/// The provisional commits of a partition. No list is empty, and each is in the order of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::partition) struct Provisional(BTreeMap<Subject, Vec<Commit>>);

/// The group whose progress a commit has changed, or `None` for the commits of a witness.
type Subject = Option<GroupId>;

/// The commits of a subject in a checkpoint.
#[derive(Clone, PartialEq, Message)]
pub(in crate::partition) struct ProvisionalEntry {
    #[prost(message, optional, tag = "1")]
    group: Option<Id>,
    #[prost(message, repeated, tag = "2")]
    commits: Vec<Commit>,
}

/// The effect of one or more consecutive transactions on a group.
#[derive(Clone, PartialEq, Eq, Message)]
struct Commit {
    /// The results that have not arrived yet. Not empty.
    #[prost(message, repeated, tag = "1")]
    awaited: Vec<AwaitedResults>,
    /// The number of transactions.
    #[prost(uint64, tag = "2")]
    count: u64,
    /// The group's last reset. An operator's later reset is not undone.
    #[prost(uint64, tag = "3")]
    reset_id: u64,
    /// Where the group returns to. In a witness, the offset of the transaction's first record.
    #[prost(message, optional, tag = "4")]
    before: Option<Before>,
    #[prost(message, repeated, tag = "5")]
    jobs: Vec<Job>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct Before {
    /// Missing if the group had no offset.
    #[prost(message, optional, tag = "1")]
    position: Option<CommittedOffset>,
}

impl Before {
    fn at(offset: u64) -> Self {
        Self { position: Some(CommittedOffset::at(offset)) }
    }

    fn offset(&self) -> Option<u64> {
        self.position.as_ref().map(|position| position.offset)
    }
}

impl Commit {
    /// Returns the offset of the first record that the log must keep for a repetition.
    fn first_needed(&self) -> Option<u64> {
        let in_log = self.jobs.iter().filter(|job| job.is_in_log()).map(|job| job.offset);
        in_log.chain(self.before.as_ref().map(|before| before.offset().unwrap_or(0))).min()
    }

    /// Adds the next commit of the same subject.
    fn merge(&mut self, mut next: Self) {
        if self.reset_id != next.reset_id {
            *self = next;
            return;
        }
        self.count += next.count;
        self.awaited.append(&mut next.awaited);
        self.awaited.sort_by_key(|it| (it.root, it.partition, it.is_witness, it.first_offset));
        self.awaited.dedup_by(|later, kept| {
            let is_same = (later.root, later.partition, later.is_witness)
                == (kept.root, kept.partition, kept.is_witness);
            if is_same {
                kept.last_offset = kept.last_offset.max(later.last_offset);
            }
            is_same
        });
        self.before = self.before.take().into_iter().chain(next.before).min_by_key(Before::offset);
        self.jobs.append(&mut next.jobs);
        if self.jobs.len() > JOBS_MAX
            && let Some(offset) = self.first_needed()
        {
            self.before = Some(Before::at(offset));
            self.jobs.retain(|job| !job.is_in_log());
        }
    }
}

impl Provisional {
    /// Notes how to undo a commit that `origin` is about to apply.
    pub(super) fn note(&mut self, origin: &State, end: &EndTransaction) {
        let origin = first_origin(origin);
        let Some(open) = origin.producers.transaction(end.producer_id) else { return };
        if open.id.number != end.number {
            return;
        }
        let awaited = end.results.iter().map(|result| {
            let ResultRef { root, partition, offset } = *result;
            let is_witness = end.names_witness;
            AwaitedResults {
                root,
                partition,
                first_offset: offset,
                last_offset: offset,
                is_witness,
            }
        });
        let new = Commit { awaited: awaited.collect(), count: 1, ..Commit::default() };
        for held in &open.offsets {
            let Some(group) = origin.groups.get(&held.group) else { continue };
            let before = Some(Before { position: group.position.clone() });
            self.add(Some(held.group), Commit { reset_id: group.reset_id, before, ..new.clone() });
        }
        for held in &open.records {
            let Some(group) = origin.groups.get(&held.group) else { continue };
            let jobs = origin.groups.jobs_of(held);
            self.add(Some(held.group), Commit { reset_id: group.reset_id, jobs, ..new.clone() });
        }
        if end.is_witness {
            self.add(None, Commit { before: open.first_offset.map(Before::at), ..new });
        }
    }

    fn add(&mut self, subject: Subject, commit: Commit) {
        let commits = self.0.entry(subject).or_default();
        commits.push(commit);
        while commits.len() > COMMITS_MAX
            || commits.iter().map(|commit| commit.awaited.len()).sum::<usize>() > AWAITED_MAX
        {
            // Merging the smallest neighbors spreads the loss of precision evenly.
            let pairs = 1..commits.len();
            let Some(n) = pairs.min_by_key(|n| commits[n - 1].count + commits[*n].count) else {
                return;
            };
            let next = commits.remove(n);
            commits[n - 1].merge(next);
        }
    }

    fn confirm(&mut self, confirm: &ConfirmResults) {
        let partitions = confirm.partitions.iter();
        let copied: BTreeMap<_, _> =
            partitions.map(|it| ((it.root, it.partition), &it.copied)).collect();
        let is_missing = |awaited: &AwaitedResults| {
            let copied = copied.get(&(awaited.root, awaited.partition));
            !copied.is_some_and(|copied| has_results(copied, awaited))
        };
        self.0.retain(|_, commits| {
            commits.retain_mut(|commit| {
                commit.awaited.retain(is_missing);
                !commit.awaited.is_empty()
            });
            !commits.is_empty()
        });
    }

    /// Returns the commits that a takeover undoes, by group.
    fn undone<'a>(&'a self, groups: &Groups) -> Vec<(GroupId, Vec<&'a Commit>)> {
        let mut undone = Vec::new();
        for (subject, commits) in &self.0 {
            let Some(id) = *subject else { continue };
            let Some(group) = groups.get(&id) else { continue };
            let commits = commits.iter().filter(|commit| commit.reset_id == group.reset_id);
            undone.push((id, commits.collect()));
        }
        undone
    }

    /// Returns the offset up to which the log may follow the deletions of the primary.
    pub(super) fn log_start(&self, origin: &State) -> u64 {
        let undone = self.undone(&first_origin(origin).groups);
        let commits = undone.into_iter().flat_map(|(_, commits)| commits);
        commits.filter_map(Commit::first_needed).fold(origin.log_start, u64::min)
    }

    /// Undoes all commits in the copied groups. The log begins at `log_start`.
    pub(super) fn undo(&self, groups: &mut Groups, log_start: u64, now_ms: i64) {
        for (group, commits) in self.undone(groups) {
            if let Some(before) = earliest(&commits) {
                groups.move_back(&group, before.position.clone(), log_start);
            }
            groups.reopen(&group, commits.iter().flat_map(|it| &it.jobs), log_start, now_ms);
        }
    }

    pub(in crate::partition) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the commits for a checkpoint.
    pub(in crate::partition) fn entries(&self) -> Vec<ProvisionalEntry> {
        let entries = self.0.clone().into_iter();
        entries.map(|(group, commits)| ProvisionalEntry { group, commits }).collect()
    }

    /// Restores the commits of a checkpoint.
    pub(in crate::partition) fn from_entries(entries: Vec<ProvisionalEntry>) -> Self {
        Self(entries.into_iter().map(|entry| (entry.group, entry.commits)).collect())
    }
}

impl State {
    pub(in crate::partition) fn confirm_results(&mut self, confirm: &ConfirmResults) -> Reply {
        self.provisional.confirm(confirm);
        self.follow_log_start();
        Reply::TransactionChanged
    }

    /// Deletes the records that the origin has deleted, except those of provisional commits.
    pub(super) fn follow_log_start(&mut self) {
        if let Some(mirror) = &self.mirror {
            self.log_start = self.log_start.max(self.provisional.log_start(&mirror.state));
        }
    }

    /// Describes the results that a mirror has copied, and those that it awaits. Returns `None` if
    /// the partition is no mirror.
    pub fn copied_partition(&self) -> Option<CopiedPartition> {
        let mirror = self.mirror()?;
        let origin = first_origin(mirror.state());
        let Provisional(by_subject) = &self.provisional;
        let witnessed = by_subject.get(&None).into_iter().flatten();
        let open = origin.producers.open_transactions();
        let records = CopiedRecords {
            end_offset: mirror.position.tip.end_offset,
            open_offsets: open.filter_map(|open| open.first_offset).collect(),
            unconfirmed_offset: witnessed.filter_map(Commit::first_needed).min(),
        };
        let mut repetitions = Vec::new();
        for (group, commits) in self.provisional.undone(&origin.groups) {
            let position = origin.groups.get(&group).and_then(|group| group.position.as_ref());
            let end = position.map_or(0, |position| position.offset);
            let start = earliest(&commits).map_or(end, |before| before.offset().unwrap_or(0));
            let start = start.max(self.log_start).min(end);
            let jobs = commits.iter().flat_map(|it| &it.jobs).filter(|job| job.offset < start);
            let records = skips::count(self.skips(), start..end) + jobs.count() as u64;
            if records > 0 {
                repetitions.push(Repetition { group_id: Some(group), records });
            }
        }
        Some(CopiedPartition {
            records: Some(records),
            awaited: by_subject.values().flatten().flat_map(|it| it.awaited.clone()).collect(),
            repetitions,
            seal: mirror.state.role.seal.map(Id::from),
        })
    }
}

/// Returns true if a partition has copied results together with their commits.
pub fn has_results(copied: &CopiedRecords, awaited: &AwaitedResults) -> bool {
    let offsets = awaited.first_offset..=awaited.last_offset;
    if copied.end_offset <= awaited.last_offset {
        return false;
    }
    if copied.open_offsets.iter().any(|open| offsets.contains(open)) {
        // DURABILITY: a takeover aborts the transactions that are still open.
        return false;
    }
    // Only the inputs wait for a witness. If witnesses waited for each other, none might continue.
    !awaited.is_witness || copied.unconfirmed_offset.is_none_or(|first| first > awaited.last_offset)
}

/// Returns the state to which copied entries apply. The primary can have copied the older part of
/// its log itself.
fn first_origin(state: &State) -> &State {
    state.mirror().map_or(state, |mirror| first_origin(mirror.state()))
}

fn earliest<'a>(commits: &[&'a Commit]) -> Option<&'a Before> {
    commits.iter().filter_map(|commit| commit.before.as_ref()).min_by_key(|before| before.offset())
}
