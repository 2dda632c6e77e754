//! A topic in the metadata: its configuration, its partitions and their replicas.

use std::collections::BTreeMap;

use prost::Message;
use quipu_protocol::types::{Id, LogId, NodeId, ReplicaId};
use uuid::Uuid;

use super::bucket::TopicRestore;
use super::role::{OriginTopic, RoleState, TopicRole};
use super::set_aside::SetAside;
use super::timeline::{ClockJump, Timeline};
use crate::partition::DueSkips;

/// Configuration of a topic. Missing values have defaults.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TopicConfig {
    /// Batches are acknowledged from memory, before they are on disk.
    #[prost(bool, tag = "1")]
    pub is_memory: bool,
    /// Retention time of records in milliseconds.
    #[prost(uint64, optional, tag = "2")]
    pub retention_ms: Option<u64>,
    /// Maximum size of a partition in bytes.
    #[prost(uint64, optional, tag = "3")]
    pub retention_bytes: Option<u64>,
    /// Maximum size of a record in bytes.
    #[prost(uint32, optional, tag = "4")]
    pub record_bytes_max: Option<u32>,
    /// Maximum size of a batch in bytes.
    #[prost(uint32, optional, tag = "5")]
    pub batch_bytes_max: Option<u32>,
    /// Records are kept until every group of the topic has committed them.
    #[prost(bool, tag = "6")]
    pub is_kept_until_consumed: bool,
    /// Such a topic deletes its records while it has no group, instead of keeping them for the
    /// first group.
    #[prost(bool, tag = "7")]
    pub needs_subscribers: bool,
    /// The topic belongs to a [temporary](crate::group::Group::is_temporary) queue.
    #[prost(bool, tag = "8")]
    pub is_temporary: bool,
    /// The topic belongs to a [local](crate::group::Group::is_local) queue, so no link copies the
    /// topic.
    #[prost(bool, tag = "9")]
    pub is_local: bool,
}

impl TopicConfig {
    /// Takes the settings in which `after` differs from `before`, except for the durability, and
    /// for those that `is_own` selects by their name and by whether they differ from `before`.
    pub(super) fn adopt_changes(
        &mut self,
        before: Self,
        after: Self,
        is_own: impl Fn(&str, bool) -> bool,
    ) {
        fn pick<T: Copy + PartialEq>(
            is_own: impl Fn(bool) -> bool,
            [own, before, after]: [T; 3],
        ) -> T {
            if before == after || is_own(own != before) { own } else { after }
        }
        let configs = [*self, before, after];
        let (is_kept_until_consumed, needs_subscribers) = pick(
            |differs| is_own("retention", differs),
            configs.map(|config| (config.is_kept_until_consumed, config.needs_subscribers)),
        );
        *self = Self {
            is_memory: self.is_memory,
            retention_ms: pick(
                |differs| is_own("retention.ms", differs),
                configs.map(|config| config.retention_ms),
            ),
            retention_bytes: pick(
                |differs| is_own("retention.bytes", differs),
                configs.map(|config| config.retention_bytes),
            ),
            is_kept_until_consumed,
            needs_subscribers,
            // The other settings concern producers, which a mirror does not have.
            ..after
        };
    }
}

/// A partition in the metadata. Replicas are ids as in [`ReplicaId`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Partition {
    /// Current replicas of the Raft group, the preferred leader first. If a reassignment was
    /// replaced by another one, also the new replicas of the former.
    #[prost(uint64, repeated, tag = "1")]
    pub replicas: Vec<u64>,
    /// Replicas after the current reassignment. Empty without one.
    #[prost(uint64, repeated, tag = "2")]
    pub target_replicas: Vec<u64>,
    /// First replicas of the Raft group. Only they start without a snapshot.
    #[prost(uint64, repeated, tag = "3")]
    pub initial_replicas: Vec<u64>,
    /// The last recovery after the loss of a majority, if any.
    #[prost(message, optional, tag = "4")]
    pub recovery: Option<Recovery>,
    /// Number of changes of the replicas and their target.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// Present if the partition may have lost records.
    #[prost(message, optional, tag = "6")]
    pub skips: Option<DueSkips>,
}

/// Recovery of a partition from the replica files of one node, without its former replicas.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Recovery {
    /// The replica that takes over the files.
    #[prost(uint64, tag = "1")]
    pub replica: u64,
    /// Highest leader epoch that the former replicas may have used. The replica uses a higher one.
    #[prost(uint64, tag = "2")]
    pub leader_epoch: u64,
    /// Log end offset of the files, exclusive.
    #[prost(uint64, tag = "3")]
    pub log_end_offset: u64,
    /// True if no replica files were left, and the operator has agreed to continue with an empty
    /// log.
    #[prost(bool, tag = "4")]
    pub is_empty: bool,
}

impl Partition {
    /// Sets the replicas and their target. A change begins a new epoch.
    pub(super) fn assign(&mut self, replicas: Vec<u64>, target: Vec<u64>) {
        self.epoch += u64::from(replicas != self.replicas || target != self.target_replicas);
        self.replicas = replicas;
        self.target_replicas = target;
    }

    /// Returns all current and future replicas.
    pub fn all_replicas(&self) -> impl Iterator<Item = ReplicaId> {
        let is_new = |id: &&u64| !self.replicas.contains(id);
        let all = self.replicas.iter().chain(self.target_replicas.iter().filter(is_new));
        all.copied().map(ReplicaId)
    }

    /// Returns the replicas that the partition has after the current reassignment.
    pub fn desired_replicas(&self) -> &[u64] {
        if self.target_replicas.is_empty() { &self.replicas } else { &self.target_replicas }
    }

    /// Returns true if `node` has a replica after the current reassignment.
    pub fn stays_on(&self, node: NodeId) -> bool {
        self.desired_replicas().iter().any(|id| ReplicaId(*id).node() == node)
    }

    /// Returns the desired replica on `node`: the newer one if there are two.
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.all_replicas().filter(|replica| replica.node() == node).max()
    }

    /// Returns true if a recovery excluded `replica`: its log may have records that the partition
    /// has lost.
    pub fn is_left_out(&self, replica: ReplicaId) -> bool {
        let Some(recovery) = self.recovery else { return false };
        if replica.0 >= recovery.replica {
            // The replica was created by the recovery, or after it.
            return false;
        }
        !self.all_replicas().any(|known| known == replica)
    }
}

/// The beginning of the names of the cluster's own topics.
pub const INTERNAL_PREFIX: &str = "__quipu";
/// The configuration key that lets a topic keep only the latest record of each key.
pub const CLEANUP_POLICY: &str = "cleanup.policy";
/// The configuration key of a topic that an SNS client has deleted: see [`Topic::is_retired`].
pub const RETIRED: &str = "sns.Deleted";

/// Returns true if a topic with this value of [`CLEANUP_POLICY`] keeps only the latest record of
/// each key.
pub fn is_compacted(policy: Option<&String>) -> bool {
    policy.is_some_and(|policy| policy.contains("compact"))
}

/// Returns true if retention deletes no records of a topic with this value of [`CLEANUP_POLICY`].
pub fn keeps_all(policy: Option<&String>) -> bool {
    policy.is_some_and(|policy| policy.contains("compact") && !policy.contains("delete"))
}

/// The rules by which records are deleted. `None` for no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    pub ms: Option<u64>,
    pub bytes: Option<u64>,
    /// True if records are deleted when all groups have read them, but not before.
    pub is_until_consumed: bool,
}

/// A topic in the metadata.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Topic {
    /// Id of the topic. The lowest 32 bits are 0, because they number the logs of its partitions.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(message, required, tag = "3")]
    pub config: TopicConfig,
    /// Partitions, by number.
    #[prost(message, repeated, tag = "4")]
    pub partitions: Vec<Partition>,
    /// Role of the topic in this cluster.
    #[prost(message, required, tag = "5")]
    pub role: TopicRole,
    /// The id by which clients know the topic. Unlike [`Self::id`], it is the same in a primary and
    /// its standby.
    #[prost(message, required, tag = "6")]
    pub root: Id,
    /// The settings that are stored as text: those of compaction, the attributes of SQS queues, and
    /// those that only Kafka's tools read. [`Self::config`] has the others.
    #[prost(btree_map = "string, string", tag = "7")]
    pub settings: BTreeMap<String, String>,
    /// If this topic is a mirror, the last known [`Self::settings`] in the other cluster.
    #[prost(btree_map = "string, string", tag = "8")]
    pub origin_settings: BTreeMap<String, String>,
    /// The last additions of partitions, the latest one last. At most [`ADDITIONS_MAX`].
    #[prost(message, repeated, tag = "9")]
    pub additions: Vec<PartitionAddition>,
    /// Present while a restore fills the topic, which has a hidden name meanwhile.
    #[prost(message, optional, tag = "10")]
    pub restore: Option<TopicRestore>,
    /// For a restored topic, the period that does not count towards the age of its records, because
    /// the topic was gone.
    #[prost(message, optional, tag = "11")]
    pub downtime: Option<ClockJump>,
    /// The queue with which the topic was created, and is deleted. Read it with
    /// [`State::owner_of`](super::State::owner_of).
    #[prost(message, optional, tag = "12")]
    pub owner: Option<Id>,
    /// Present if the topic only keeps records that never reached the primary.
    #[prost(message, optional, tag = "13")]
    pub set_aside: Option<SetAside>,
    /// True if nobody has chosen the number of replicas, so the topic gets more when the cluster
    /// grows. From level 4.
    #[prost(bool, tag = "14")]
    pub has_default_replicas: bool,
}

/// Maximum number of [`PartitionAddition`]s that a topic keeps.
pub const ADDITIONS_MAX: usize = 8;

/// An addition of partitions to a topic. Afterwards, the records of a key can be in another
/// partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PartitionAddition {
    /// Log end offsets of the former partitions right before, by number.
    #[prost(uint64, repeated, tag = "1")]
    pub log_ends: Vec<u64>,
}

impl PartitionAddition {
    /// Returns the offset of the first record in a partition that may be later than the addition.
    pub fn end(&self, partition: u32) -> u64 {
        self.log_ends.get(partition as usize).copied().unwrap_or(0)
    }
}

impl Topic {
    pub fn log_id(&self, partition: u32) -> LogId {
        log_of(self.id, partition)
    }

    /// Returns the partitions in order, each with its log.
    pub fn logs(&self) -> impl Iterator<Item = (LogId, &Partition)> {
        (0..).zip(&self.partitions).map(|(n, partition)| (self.log_id(n), partition))
    }

    /// Returns the time at which a record was stored that reaches the age `age_ms` at `now_ms`.
    pub fn time_before(&self, timeline: &Timeline, now_ms: i64, age_ms: u64) -> i64 {
        let in_cluster = timeline.time_before(now_ms, age_ms);
        let Some(downtime) = self.downtime else { return in_cluster };
        // The downtime includes the jumps before the restore, so only later ones are added.
        let mut time_ms = now_ms.saturating_sub_unsigned(age_ms);
        for jump in timeline.jumps.iter().rev() {
            if jump.end_ms() > downtime.end_ms() {
                time_ms = jump.skip(time_ms);
            }
        }
        in_cluster.min(downtime.skip(time_ms))
    }

    /// Returns true if this cluster accepts the records of the topic.
    pub fn accepts_records(&self) -> bool {
        self.role.state.is_none() && self.set_aside.is_none()
    }

    /// Returns true if a standby or a link may copy the topic.
    pub fn is_shared(&self) -> bool {
        !self.name.starts_with(INTERNAL_PREFIX) && !self.config.is_local && self.set_aside.is_none()
    }

    /// Returns true if a partition of the topic has had to skip offsets.
    pub fn has_skips(&self) -> bool {
        self.partitions.iter().any(|partition| partition.skips.is_some())
    }

    /// Returns true if the cluster deletes the topic as soon as no group reads it.
    pub fn is_retired(&self) -> bool {
        self.settings.get(RETIRED).is_some_and(|value| value == "true")
    }

    /// Returns the copied topic, if this one is a mirror.
    pub fn origin(&self) -> Option<OriginTopic> {
        match self.role.state {
            Some(RoleState::Mirror(origin)) => Some(origin),
            _ => None,
        }
    }

    /// Returns the offset from which records may be lost, if the partition was recovered after
    /// `leader_epoch`.
    pub fn recovered_end(&self, partition: u32, leader_epoch: u64) -> Option<u64> {
        if self.origin().is_some() {
            // A link copies the lost records again, with their former offsets.
            return None;
        }
        let recovery = self.partitions.get(partition as usize)?.recovery?;
        (leader_epoch <= recovery.leader_epoch).then_some(recovery.log_end_offset)
    }

    /// Returns true if the topic keeps only the latest record of each key.
    pub fn is_compacted(&self) -> bool {
        is_compacted(self.settings.get(CLEANUP_POLICY))
    }

    /// Returns the rules of retention. Like in Kafka, a topic with compaction alone has none.
    pub fn retention(&self) -> Retention {
        // DURABILITY: a standby deletes only what its primary has deleted.
        let is_of_standby = self.origin().is_some_and(|origin| origin.link.is_none());
        if is_of_standby || self.set_aside.is_some() || keeps_all(self.settings.get(CLEANUP_POLICY))
        {
            Retention::default()
        } else {
            Retention {
                ms: self.config.retention_ms,
                bytes: self.config.retention_bytes,
                is_until_consumed: self.config.is_kept_until_consumed,
            }
        }
    }
}

/// Number of random bits after the number of a topic in the upper half of its id. With those in the
/// lower half, no two clusters have the same id.
const TOPIC_RANDOM_BITS: u32 = 24;

/// Returns the id of the topic with this number, which has 40 bits.
pub fn topic_id(number: u64, random: Uuid) -> Id {
    let Id { high, low } = random.into();
    let high = number << TOPIC_RANDOM_BITS | high >> (u64::BITS - TOPIC_RANDOM_BITS);
    Id { high, low: low >> 32 << 32 }
}

/// Returns the [root](Topic::root) of a new topic. It differs from the id even in this cluster, so
/// that code which confuses the two fails without a standby, too.
pub(crate) fn root_of(topic: Id) -> Id {
    Id { low: topic.low | u64::from(u32::MAX), ..topic }
}

/// Returns the number of a topic. A cluster numbers its topics in the order of their creation.
pub fn topic_number(topic: Id) -> u64 {
    topic.high >> TOPIC_RANDOM_BITS
}

/// Returns the log of a topic's partition.
pub fn log_of(topic: Id, partition: u32) -> LogId {
    assert!(topic.low as u32 == 0, "the lowest 32 bits of a topic's id must be 0");
    LogId(Uuid::from_u64_pair(topic.high, topic.low | u64::from(partition + 1)))
}

/// Returns the topic and the partition of a log.
pub fn topic_of(log: LogId) -> Option<(Id, u32)> {
    let (high, low) = log.0.as_u64_pair();
    let partition = (low as u32).checked_sub(1)?;
    Some((Id { high, low: low >> 32 << 32 }, partition))
}
