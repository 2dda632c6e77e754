//! Commands for consumer groups, and their encoding: see [`crate::cluster::command`].

use std::collections::BTreeMap;
use std::fmt;

use prost::Message;

use super::StoredGroup;
use super::classic::ClassicMember;
use super::declaration::{DeadLetterRoute, MaxLength, ProcessingTimeout, QueueRole};
use super::subscription::matches;
use crate::cluster::command::Id;

/// Way in which a group distributes records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Mode {
    /// Each partition is read in order by one member at a time.
    Ordered = 0,
    /// Each record is processed by one worker. Workers need not be members: see
    /// `quipu_api::queue`.
    Queue = 1,
    /// A queue that delivers the records of a key one after the other.
    KeyedQueue = 2,
    /// The members are Kafka clients, and one of them assigns the partitions: see
    /// [`super::classic`].
    Classic = 3,
    /// The group stands for a cluster that copies topics of this one. It has no members. Its
    /// offsets show what that cluster and its groups have not read.
    Link = 4,
}

impl Mode {
    /// Returns true if the records go to workers instead of members.
    pub fn is_queue(self) -> bool {
        matches!(self, Self::Queue | Self::KeyedQueue)
    }
}

/// The configured start of a group, for display. [`super::Group::starts`] has its offsets.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Start {
    #[prost(oneof = "StartOffset", tags = "1, 2, 3, 4, 5")]
    pub offset: Option<StartOffset>,
}

/// Start of a group, as configured.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum StartOffset {
    /// The log start.
    #[prost(bool, tag = "1")]
    Earliest(bool),
    /// The log end.
    #[prost(bool, tag = "2")]
    Latest(bool),
    #[prost(uint64, tag = "3")]
    Offset(u64),
    /// A time in milliseconds since 1970.
    #[prost(int64, tag = "4")]
    TimeMs(i64),
    /// The committed offsets of the group with this name.
    #[prost(string, tag = "5")]
    Group(String),
}

/// Start offsets of a group in a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TopicStartOffsets {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    /// Offsets by partition, or [`crate::partition::NO_START`] where the group's offset was
    /// deleted. Partitions added later are read from offset 0.
    #[prost(uint64, repeated, tag = "2")]
    pub offsets: Vec<u64>,
}

/// A member of a consumer group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Member {
    /// Random id, chosen when the member first joined.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// Instance id of a static member, or empty.
    #[prost(string, tag = "2")]
    pub instance: String,
    /// Name that the client has given itself.
    #[prost(string, tag = "3")]
    pub client_id: String,
    /// Rack, or empty.
    #[prost(string, tag = "4")]
    pub rack: String,
    /// Node that serves the member.
    #[prost(uint64, tag = "5")]
    pub node: u64,
    /// Generation in which the member last joined. Identifies its session.
    #[prost(uint64, tag = "6")]
    pub session: u64,
    /// Random id of the last join. A repeated request with the same id is not a new join.
    #[prost(message, required, tag = "7")]
    pub join_id: Id,
    /// The Kafka client, if the server assigns its partitions.
    #[prost(message, optional, tag = "8")]
    pub kafka: Option<KafkaMember>,
    /// The Kafka client, if another member assigns its partitions. Only in [`Mode::Classic`].
    #[prost(message, optional, tag = "9")]
    pub classic: Option<ClassicMember>,
    /// IP address of the client.
    #[prost(string, tag = "10")]
    pub address: String,
    #[prost(enumeration = "QueueRole", tag = "11")]
    pub queue_role: i32,
    /// The time at which the member of a queue has joined, in milliseconds since 1970.
    #[prost(int64, tag = "12")]
    pub joined_ms: i64,
    /// The topics and patterns that a gRPC client reads. Empty means all topics of the group.
    #[prost(string, repeated, tag = "13")]
    pub topics: Vec<String>,
}

impl Member {
    /// Returns true if the member reads a topic of its group.
    pub fn reads(&self, topic: &str) -> bool {
        match &self.kafka {
            Some(kafka) => kafka.topics.iter().any(|name| name == topic),
            None => self.topics.is_empty() || self.topics.iter().any(|entry| matches(entry, topic)),
        }
    }
}

/// A member that is a Kafka client, in a group whose partitions the server assigns.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KafkaMember {
    /// Id that the client has chosen.
    #[prost(string, tag = "1")]
    pub member_id: String,
    /// Names of the topics that the member reads.
    #[prost(string, repeated, tag = "2")]
    pub topics: Vec<String>,
    /// The topics in `topics` that the client has named.
    #[prost(string, repeated, tag = "3")]
    pub named_topics: Vec<String>,
    /// A regular expression for the others, or empty.
    #[prost(string, tag = "4")]
    pub pattern: String,
    /// Time in which the client must give a partition back.
    #[prost(uint32, tag = "5")]
    pub rebalance_timeout_ms: u32,
    /// True if the client wants the partitions with the same number in all its topics, to join
    /// their records by key.
    #[prost(bool, tag = "6")]
    pub wants_range: bool,
}

/// Assignment of a partition to a member.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Assignment {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(message, required, tag = "3")]
    pub member: Id,
    /// Generation of the assignment.
    #[prost(uint64, tag = "4")]
    pub generation: u64,
    /// The next member. The current one must release the partition.
    #[prost(message, optional, tag = "5")]
    pub next: Option<Id>,
    /// True if the current member must release the partition and there is no next one.
    #[prost(bool, tag = "6")]
    pub revoking: bool,
}

impl Assignment {
    /// Returns the topic and the number of the partition.
    pub fn partition_id(&self) -> (Id, u32) {
        (self.topic, self.partition)
    }

    /// Returns true if the member must release the partition.
    pub fn is_revoked(&self) -> bool {
        self.next.is_some() || self.revoking
    }
}

/// The webhook to which the cluster sends the records of a queue. Its `Debug` hides the URL and the
/// secrets.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
#[prost(skip_debug)]
pub struct Webhook {
    /// Empty if the queue has come from another cluster without its URL.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The keys of the signatures.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub secrets: Vec<Vec<u8>>,
    /// Maximum number of requests at a time.
    #[prost(uint32, tag = "3")]
    pub concurrency: u32,
    #[prost(uint32, tag = "4")]
    pub timeout_ms: u32,
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook").finish_non_exhaustive()
    }
}

/// Partitions of a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TopicPartitions {
    /// The name of the topic.
    #[prost(string, tag = "1")]
    pub topic: String,
    #[prost(uint32, repeated, tag = "2")]
    pub partitions: Vec<u32>,
}

/// Creates a group, without members or assignments and with generation 0.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateGroup {
    #[prost(message, required, tag = "1")]
    pub group: StoredGroup,
}

/// Creates the group of another cluster's link, or replaces its topics.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetLinkGroup {
    #[prost(message, required, tag = "1")]
    pub group: StoredGroup,
}

/// Changes a queue.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AlterGroup {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// See [`super::QueueSettings::failures_max`].
    #[prost(uint32, optional, tag = "2")]
    pub failures_max: Option<u32>,
    /// See [`super::QueueSettings::is_paused`].
    #[prost(bool, optional, tag = "3")]
    pub is_paused: Option<bool>,
    /// See [`super::QueueSettings::ttl_ms`].
    #[prost(uint64, optional, tag = "4")]
    pub ttl_ms: Option<u64>,
    /// See [`super::QueueSettings::breaker_failures`].
    #[prost(uint32, optional, tag = "5")]
    pub breaker_failures: Option<u32>,
    /// Replaces the webhook. An empty URL removes the webhook.
    #[prost(message, optional, tag = "6")]
    pub webhook: Option<Webhook>,
    /// See [`super::QueueSettings::webhook_resume_ms`].
    #[prost(int64, optional, tag = "7")]
    pub webhook_resume_ms: Option<i64>,
    /// Changes some of [`super::QueueSettings::kafka_settings`]. An empty value removes a setting.
    #[prost(btree_map = "string, string", tag = "8")]
    pub kafka_settings: BTreeMap<String, String>,
    /// See [`super::QueueSettings::returns_first`].
    #[prost(bool, optional, tag = "9")]
    pub returns_first: Option<bool>,
    /// Replaces the maximum length. The default value removes it.
    #[prost(message, optional, tag = "10")]
    pub max_length: Option<MaxLength>,
    /// Replaces the route. The default value removes it.
    #[prost(message, optional, tag = "11")]
    pub dead_letter_route: Option<DeadLetterRoute>,
    /// Raises [`super::Group::idle_since_ms`], because a client has used the queue without
    /// joining it.
    #[prost(int64, optional, tag = "12")]
    pub idle_since_ms: Option<i64>,
    /// Replaces the timeout. If it has no declared value, the queue keeps its own.
    #[prost(message, optional, tag = "13")]
    pub processing_timeout: Option<ProcessingTimeout>,
    /// Raises [`super::Group::expire_after_idle_ms`] of a consumer group that expires, because a
    /// commit has asked to be kept for this long. The other fields are then ignored.
    #[prost(uint64, optional, tag = "16")]
    pub offset_retention_ms: Option<u64>,
}

/// Notes that a group needs no more records of partitions, because its offsets there were deleted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LeavePartitions {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    /// The generation in which no member reads them.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(message, repeated, tag = "3")]
    pub left: Vec<TopicPartitions>,
    /// The id of each topic in `left`, to clear the group's start in its partitions. Empty before
    /// level 4.
    #[prost(message, repeated, tag = "4")]
    pub topic_ids: Vec<Id>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DeleteGroup {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// Delete the group even if it has members.
    #[prost(bool, tag = "2")]
    pub force: bool,
    /// The generation in which the group was idle for too long. Missing to delete it in any
    /// generation.
    #[prost(uint64, optional, tag = "3")]
    pub generation: Option<u64>,
    /// Also deletes the topics that the group owns, unless another group names them.
    #[prost(bool, tag = "4")]
    pub with_topics: bool,
    /// Extends `with_topics` to the topics that another group names.
    #[prost(bool, tag = "5")]
    pub with_shared_topics: bool,
    /// See [`DeleteTopic::began_ms`](crate::cluster::command::DeleteTopic::began_ms).
    #[prost(int64, optional, tag = "6")]
    pub began_ms: Option<i64>,
}

impl DeleteGroup {
    /// Creates the command that deletes a group in any generation, even if the group has members.
    pub fn forced(id: Id, with_topics: bool) -> Self {
        Self { id, force: true, with_topics, ..Self::default() }
    }
}

/// Adds a member, or reconnects it. Returns the session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct JoinGroup {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    /// The member. Its session is ignored.
    #[prost(message, required, tag = "2")]
    pub member: Member,
    /// True if the member was in the group before.
    #[prost(bool, tag = "3")]
    pub is_returning: bool,
}

/// A member that leaves a group.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeavingMember {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    #[prost(message, required, tag = "2")]
    pub member: Id,
    /// Its session. A member that has joined again stays.
    #[prost(uint64, tag = "3")]
    pub session: u64,
}

/// Removes members that leave or whose sessions have expired.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LeaveGroups {
    #[prost(message, repeated, tag = "1")]
    pub leaving: Vec<LeavingMember>,
}

/// Target assignment of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TargetAssignment {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The member. Missing if the group no longer reads the partition.
    #[prost(message, optional, tag = "3")]
    pub member: Option<Id>,
}

/// Sets the target assignments that differ from the current ones.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetTargetAssignment {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    /// Generation for which the assignment was computed.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(message, repeated, tag = "3")]
    pub planned: Vec<TargetAssignment>,
}

/// A partition that was released by its member.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReleasedPartition {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// Generation of the assignment.
    #[prost(uint64, tag = "3")]
    pub generation: u64,
}

/// Releases partitions of a member.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReleaseAssignments {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    #[prost(message, required, tag = "2")]
    pub member: Id,
    #[prost(message, repeated, tag = "3")]
    pub released: Vec<ReleasedPartition>,
}

/// A partition whose log has a later generation than the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RaisedGeneration {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(uint64, tag = "3")]
    pub log_generation: u64,
}

/// Assigns partitions again after their offsets were reset, with a generation above the one in the
/// log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RaiseGenerations {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    #[prost(message, repeated, tag = "2")]
    pub raised: Vec<RaisedGeneration>,
}
