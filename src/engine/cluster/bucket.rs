//! The bucket of the cluster, and restores from it.
//!
//! A restore creates each topic under a hidden name, so that no client and no group uses a
//! partition that is incomplete. One command then gives all topics their real names, and creates
//! their groups.

use std::collections::{BTreeMap, BTreeSet};

use prost::{Enumeration, Message};
use quipu_protocol::types::{Id, Level};

use super::command::{CreateTopic, Pair, PartitionAddition, Topology, User};
use super::error::Rejection;
use super::state::{CommandResult, State, unknown};
use super::timeline::ClockJump;
use crate::group::subscription::selects;
use crate::group::{GROUPS_MAX, Group, Mode, StoredGroup, to_groups};
use crate::partition::DueSkips;
use crate::partition::archive::Cut;

/// The version of a restored partition's role while it copies its source. The next version opens
/// the partition.
pub const RESTORING_ROLE: u64 = 1;

/// The object store that has the older records of the cluster, and its backup.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Bucket {
    #[prost(string, tag = "1")]
    pub url: String,
    #[prost(enumeration = "BucketMode", tag = "2")]
    pub mode: i32,
    /// How far back restores reach.
    #[prost(uint64, tag = "3")]
    pub history_ms: u64,
    #[prost(message, required, tag = "4")]
    pub lease: Lease,
    /// The earliest time for a restore. The cleaner deletes what only earlier times need.
    #[prost(int64, tag = "5")]
    pub oldest_ms: i64,
    #[prost(message, optional, tag = "6")]
    pub restore: Option<Restore>,
    /// The result of the last restore.
    #[prost(message, optional, tag = "7")]
    pub last_restore: Option<RestoreReport>,
    /// The tails have the entries of the metadata log up to this index. 0 if they have none.
    #[prost(uint64, tag = "8")]
    pub metadata_index: u64,
    /// Raised to make all nodes check their objects and tails.
    #[prost(uint64, tag = "9")]
    pub check_number: u64,
    /// The paths of the last objects and tails that were found damaged. An operator may have put
    /// them back since.
    #[prost(string, repeated, tag = "10")]
    pub suspects: Vec<String>,
}

/// Changes whenever the earlier checks of a bucket no longer count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckEpoch {
    claim: Id,
    number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum BucketMode {
    Active = 0,
    /// The operator has ended the uploads.
    Paused = 1,
    /// The bucket belongs to another cluster, from which this cluster has restored topics.
    ReadOnly = 2,
}

/// The right of a cluster to change its bucket. The bucket has a copy.
///
/// A cluster that starts from disk snapshots has the same id as the original. So the leader of the
/// metadata renews the lease all the time, first here and then in the bucket, and a snapshot soon
/// has an outdated lease.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Lease {
    /// A random id, which changes when an operator gives the bucket to a cluster.
    #[prost(message, required, tag = "1")]
    pub claim: Id,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// A random number, because two copies of a cluster can reach the same generation.
    #[prost(uint64, tag = "3")]
    pub token: u64,
}

/// A restore in progress.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Restore {
    /// A random id. It becomes the claim of the bucket if the restore takes the bucket over.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The time to which the topics are restored, in milliseconds since 1970.
    #[prost(int64, tag = "2")]
    pub time_ms: i64,
    #[prost(message, repeated, tag = "3")]
    pub topics: Vec<RestoredName>,
    /// True if the cluster continues the bucket's former cluster.
    #[prost(bool, tag = "4")]
    pub takes_over: bool,
    /// True for all topics, together with the users.
    #[prost(bool, tag = "5")]
    pub is_whole: bool,
    /// True if the cluster had no bucket before.
    #[prost(bool, tag = "6")]
    pub sets_bucket: bool,
    /// True once all hidden topics exist.
    #[prost(bool, tag = "7")]
    pub is_planned: bool,
    /// The reason why the restore makes no progress. The nodes keep trying.
    #[prost(string, tag = "8")]
    pub error: String,
    /// True if the operator has accepted losses.
    #[prost(bool, tag = "9")]
    pub is_partial: bool,
    /// The parts that the restore cannot bring back, as texts for the operator.
    #[prost(string, repeated, tag = "10")]
    pub losses: Vec<String>,
}

/// The differences between a restored cluster and the cluster of that time, as texts for the
/// operator.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RestoreReport {
    #[prost(int64, tag = "1")]
    pub time_ms: i64,
    #[prost(string, repeated, tag = "2")]
    pub losses: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    pub notes: Vec<String>,
}

/// The place of a restored group among the present groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupPlace {
    Free,
    /// The group still exists, because only its topic was deleted.
    Survived,
    /// The group with this id has the name, but no topic to read, and so no offsets. The restored
    /// group replaces it.
    ///
    /// Kafka clients create such a group if they join a new cluster before its restore.
    Unused(Id),
    /// Another group has the name, and reads topics.
    Taken,
}

/// A topic in the bucket, and the name that it gets.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RestoredName {
    #[prost(message, required, tag = "1")]
    pub source: Id,
    #[prost(string, tag = "2")]
    pub name: String,
}

/// The part of a hidden topic that a restore has yet to copy.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TopicRestore {
    #[prost(message, required, tag = "1")]
    pub target: RestoredName,
    /// The incomplete partitions. A partition that the bucket lacks stays empty, and is not here.
    #[prost(btree_map = "uint32, message", tag = "2")]
    pub cuts: BTreeMap<u32, Cut>,
    /// The log end offsets of the complete partitions.
    #[prost(btree_map = "uint32, uint64", tag = "3")]
    pub ends: BTreeMap<u32, u64>,
    /// The start of [`Topic::downtime`](super::command::Topic::downtime).
    #[prost(int64, tag = "4")]
    pub downtime_start_ms: i64,
    /// The skips that become due in each partition. Empty for a topic with a new name.
    #[prost(message, repeated, tag = "5")]
    pub skips: Vec<DueSkips>,
}

/// Changes the bucket, if it is still in the expected state. Deletes the hidden topics if their
/// restore ends.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetBucket {
    #[prost(message, optional, tag = "1")]
    pub before: Option<Bucket>,
    #[prost(message, optional, tag = "2")]
    pub after: Option<Bucket>,
}

/// Creates a hidden topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RestoreTopic {
    #[prost(message, required, tag = "1")]
    pub restore_id: Id,
    #[prost(message, required, tag = "2")]
    pub topic: CreateTopic,
    #[prost(message, required, tag = "3")]
    pub restore: TopicRestore,
    #[prost(message, repeated, tag = "4")]
    pub additions: Vec<PartitionAddition>,
}

/// Notes that partitions of a hidden topic are complete.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FinishPartitions {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, repeated, tag = "2")]
    pub partitions: Vec<u32>,
    /// The log end offset of each of these partitions.
    #[prost(uint64, repeated, tag = "3")]
    pub ends: Vec<u64>,
}

/// Gives the hidden topics their names.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FinishRestore {
    #[prost(message, required, tag = "1")]
    pub restore_id: Id,
    /// Users that the cluster has already stay as they are.
    #[prost(message, repeated, tag = "3")]
    pub users: Vec<User>,
    /// The earliest time for a restore, if the cluster takes the bucket over.
    #[prost(int64, tag = "4")]
    pub oldest_ms: i64,
    #[prost(message, required, tag = "5")]
    pub outcome: RestoreOutcome,
    /// The pair to which the bucket's former cluster belonged, if this cluster continues that one.
    #[prost(message, optional, tag = "6")]
    pub pair: Option<Pair>,
}

/// The decisions of the node that ends a restore.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RestoreOutcome {
    /// The restored groups. Their start offsets name the hidden topics.
    #[prost(message, repeated, tag = "1")]
    pub groups: Vec<StoredGroup>,
    /// The first generation of the lease, if the cluster takes the bucket over.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(message, required, tag = "3")]
    pub report: RestoreReport,
    /// The restored exchanges and bindings.
    #[prost(message, optional, tag = "4")]
    pub topology: Option<Topology>,
}

impl Bucket {
    pub fn check_epoch(&self) -> CheckEpoch {
        CheckEpoch { claim: self.lease.claim, number: self.check_number }
    }
}

impl TopicRestore {
    /// Lowers the offset of each partition to the end of its restored log.
    fn limit(&self, offsets: &mut [u64]) {
        for (partition, offset) in (0..).zip(offsets) {
            *offset = self.ends.get(&partition).map_or(0, |end| *end.min(offset));
        }
    }
}

impl Lease {
    pub fn new(claim: Id, generation: u64) -> Self {
        Self { claim, generation, token: 0 }
    }

    /// Returns true if the cluster with this lease has written the lease `stored`. Its last writes
    /// may have failed.
    pub fn continues(&self, stored: &Self) -> bool {
        stored == self || (stored.claim == self.claim && stored.generation < self.generation)
    }
}

impl State {
    pub fn bucket(&self) -> Option<&Bucket> {
        self.bucket.as_deref()
    }

    /// Returns the restore in progress.
    pub fn restore(&self) -> Option<&Restore> {
        self.bucket()?.restore.as_ref()
    }

    /// Returns the place that a group of the restored time would get.
    pub fn place_of(&self, former: &Group) -> GroupPlace {
        if self.groups.get(former.id).is_some() {
            return GroupPlace::Survived;
        }
        let Some(present) = self.groups.named(&former.name) else { return GroupPlace::Free };
        if self.topics().any(|topic| topic.restore.is_none() && selects(present, topic)) {
            GroupPlace::Taken
        } else {
            GroupPlace::Unused(present.id)
        }
    }

    /// Returns the topics that a restore is filling.
    fn hidden_topics(&self) -> Vec<(Id, TopicRestore)> {
        self.topics().filter_map(|topic| Some((topic.id, topic.restore.clone()?))).collect()
    }

    pub(super) fn set_bucket(&mut self, set: &SetBucket) -> Result<CommandResult, Rejection> {
        if self.bucket() != set.before.as_ref() {
            return Err(Rejection::Stale);
        }
        let former = self.restore().map(|restore| restore.id);
        self.bucket = set.after.clone().map(Into::into);
        let current = self.restore().map(|restore| restore.id);
        if former.is_some() && former != current {
            // The command has cancelled or replaced a restore, whose topics stay incomplete.
            for (id, _) in self.hidden_topics() {
                self.delete_topic(id)?;
            }
        }
        Ok(0)
    }

    /// Ends the restore in progress, if there is one, and deletes its hidden topics.
    pub(super) fn cancel_restore(&mut self) {
        let before = self.bucket().cloned();
        let after = before.clone().map(|bucket| Bucket { restore: None, ..bucket });
        self.set_bucket(&SetBucket { before, after }).expect("the bucket is the current one");
    }

    pub(super) fn restore_topic(
        &mut self,
        restore: &RestoreTopic,
    ) -> Result<CommandResult, Rejection> {
        let Some(current) = self.restore() else { return Err(Rejection::Stale) };
        if current.id != restore.restore_id {
            // The command belongs to an earlier restore.
            return Err(Rejection::Stale);
        }
        if current.is_planned {
            // The restore has all of its hidden topics already.
            return Err(Rejection::Stale);
        }
        self.create_topic(&restore.topic)?;
        let topic = self.topics.get_mut(&restore.topic.id).expect("the topic was just created");
        topic.restore = Some(restore.restore.clone());
        topic.additions.clone_from(&restore.additions);
        Ok(0)
    }

    pub(super) fn finish_partitions(
        &mut self,
        finish: &FinishPartitions,
    ) -> Result<CommandResult, Rejection> {
        let topic = self.topics.get_mut(&finish.topic).ok_or_else(|| unknown(finish.topic))?;
        let restore = topic.restore.as_mut().ok_or(Rejection::Stale)?;
        for partition in &finish.partitions {
            restore.cuts.remove(partition);
        }
        restore.ends.extend(finish.partitions.iter().copied().zip(finish.ends.iter().copied()));
        Ok(0)
    }

    pub(super) fn finish_restore(
        &mut self,
        finish: &FinishRestore,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        let hidden = self.hidden_topics();
        let Some(restore) = self.restore().cloned() else { return Err(Rejection::Stale) };
        if restore.id != finish.restore_id {
            // The command belongs to an earlier restore.
            return Err(Rejection::Stale);
        }
        if !restore.is_planned || restore.topics.len() != hidden.len() {
            // Hidden topics are missing.
            return Err(Rejection::Stale);
        }
        if hidden.iter().any(|(_, topic)| !topic.cuts.is_empty()) {
            // A partition is still incomplete.
            return Err(Rejection::Stale);
        }
        for topic in &restore.topics {
            if self.topic_named(&topic.name).is_some() {
                return Err(Rejection::TopicExists(topic.name.clone()));
            }
        }
        let groups = &to_groups(&finish.outcome.groups);
        let places: Vec<_> = groups.iter().map(|group| self.place_of(group)).collect();
        self.check_places(groups, &places, restore.is_partial)?;

        // Nothing below can fail.
        for (id, hidden) in hidden {
            self.reveal_topic(id, &hidden, time_ms);
        }
        let names: Vec<_> = restore.topics.iter().map(|topic| topic.name.as_str()).collect();
        let mut queues = BTreeSet::new();
        for (group, place) in groups.iter().zip(places) {
            self.groups.restore(group, place, &names, time_ms);
            // A queue that still exists keeps its present bindings, like its other settings.
            if matches!(place, GroupPlace::Free | GroupPlace::Unused(_)) {
                queues.insert(&*group.name);
            }
        }
        if let Some(topology) = &finish.outcome.topology {
            self.adopt_topology(topology, &queues);
        }
        self.add_missing_users(&finish.users);
        if let Some(Pair { id, takeovers, peer, .. }) = finish.pair.clone()
            && self.pair.peer.is_none()
        {
            // DURABILITY: the peer may be the primary by now. So this cluster waits for its answer,
            // and yields to any epoch.
            let version = self.pair.version + 1;
            self.pair = Pair { id, version, takeovers, peer, is_restored: true, ..Pair::default() };
        }
        if restore.is_whole {
            // DURABILITY: the cluster did not run between the restored time and now. Record that
            // period as a clock jump, so that it counts neither for queues nor for the history of
            // the bucket.
            self.timeline.record(time_ms, time_ms.saturating_sub(restore.time_ms));
        }
        self.end_restore(&restore, finish);
        Ok(0)
    }

    /// Fails if a restored group would be lost without the consent of the operator.
    fn check_places(
        &self,
        groups: &[Group],
        places: &[GroupPlace],
        is_partial: bool,
    ) -> Result<(), Rejection> {
        if let Some(n) = places.iter().position(|place| *place == GroupPlace::Taken)
            && !is_partial
        {
            return Err(Rejection::GroupExists(groups[n].name.clone()));
        }
        let new = places.iter().filter(|place| **place == GroupPlace::Free).count();
        let mut count = self.groups.iter().len() + new;
        if self.level >= Level::SECOND {
            // The groups of other clusters have their own room.
            let is_new_link = |(group, place): &(&Group, &GroupPlace)| {
                group.mode() == Mode::Link && **place == GroupPlace::Free
            };
            count -=
                self.groups.count_links() + groups.iter().zip(places).filter(is_new_link).count();
        }
        if count > GROUPS_MAX {
            return Err(Rejection::limit(GROUPS_MAX, "groups and queues"));
        }
        Ok(())
    }

    /// Gives a hidden topic its real name, and opens its partitions.
    fn reveal_topic(&mut self, id: Id, hidden: &TopicRestore, time_ms: i64) {
        let mut topic = self.topics.remove(&id).expect("the topic was just found");
        topic.name.clone_from(&hidden.target.name);
        topic.restore = None;
        topic.role.version = RESTORING_ROLE + 1;
        for (partition, due) in topic.partitions.iter_mut().zip(&hidden.skips) {
            partition.skips = Some(*due);
            self.skips_max = self.skips_max.max(due.total);
        }
        let from_ms = hidden.downtime_start_ms;
        topic.downtime = Some(ClockJump { from_ms, by_ms: time_ms.saturating_sub(from_ms).max(0) });
        // A keyed queue would otherwise wait for records that never come.
        for addition in &mut topic.additions {
            hidden.limit(&mut addition.log_ends);
        }
        self.topics.insert(topic);
    }

    fn end_restore(&mut self, restore: &Restore, finish: &FinishRestore) {
        let mut bucket = self.bucket().expect("it has the restore").clone();
        bucket.restore = None;
        bucket.last_restore = Some(finish.outcome.report.clone());
        if restore.takes_over {
            bucket.set_mode(BucketMode::Active);
            bucket.lease = Lease::new(restore.id, finish.outcome.generation);
            bucket.oldest_ms = finish.oldest_ms;
            bucket.metadata_index = self.applied_index();
        }
        self.bucket = Some(bucket.into());
    }
}
