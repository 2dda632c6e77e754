//! Commands of the metadata log, and their encoding.
//!
//! Commands, rejections and checkpoints are protobuf messages. The tag of a field identifies it on
//! disk and is never reused. An unknown command stops the replica: if it skipped the command, its
//! state would differ from the others.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use quipu_protocol::proto::replicated;
pub use quipu_protocol::types::Id;
use quipu_protocol::types::{Level, NodeId, ReplicaId};

pub use super::bucket::{Bucket, FinishPartitions, FinishRestore, RestoreTopic, SetBucket};
pub use super::definitions::{Definitions, Difference, SharedTopic};
pub use super::exchanges::{
    Binding, DeleteExchange, Exchange, ExchangeKind, Routes, SetBinding, Topology,
};
use super::former_mirrors::FormerMirror;
pub use super::former_mirrors::{DeleteMirror, FormerProgress};
pub use super::links::{Gap, Link, LinkAccess};
pub use super::pair::{ChangePair, Meeting, Pair, PairEvent, PairRole, Peer, Switchover, TakeOver};
pub use super::queues::CreateQueue;
pub use super::role::{OriginTopic, RoleState, Stage, TopicRole};
pub use super::set_aside::{
    NoteResent, Resending, ResentRecord, SET_ASIDE_PREFIX, SetAside, SetTopicAside, Unsent,
};
pub use super::sync::{Change, ChangeKind, Place, SyncError, SyncTarget, Synchronize};
pub use super::timeline::RecordTime;
use super::timeline::Timeline;
pub(crate) use super::topic::root_of;
pub use super::topic::{
    ADDITIONS_MAX, CLEANUP_POLICY, INTERNAL_PREFIX, Partition, PartitionAddition, RETIRED,
    Recovery, Retention, Topic, TopicConfig, is_compacted, keeps_all, log_of, topic_id,
    topic_number, topic_of,
};
pub use super::users::{Grant, KafkaAcl, Quota, SetUser, User, UserToken};
use crate::group::{
    AlterGroup, CreateGroup, DeleteGroup, JoinGroup, LeaveGroups, LeavePartitions,
    RaiseGenerations, ReleaseAssignments, SetClassicMembers, SetLinkGroup, SetSubscription,
    SetTargetAssignment, StoredGroup,
};

/// Administrative state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum NodeState {
    /// The node has all roles.
    Active = 0,
    /// The node keeps its replicas but must not lead.
    Draining = 1,
    /// The node gives up its replicas and leaves the cluster.
    Removing = 2,
}

/// A node in the metadata.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Node {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Number of the node's data directory, unique in the cluster. Part of the id of its metadata
    /// replica.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Id of the data directory.
    #[prost(message, required, tag = "3")]
    pub directory: Id,
    /// Address for clients.
    #[prost(string, tag = "4")]
    pub address: String,
    /// Address for other nodes.
    #[prost(string, tag = "5")]
    pub peer_address: String,
    /// Rack, or empty.
    #[prost(string, tag = "6")]
    pub rack: String,
    #[prost(string, tag = "7")]
    pub version: String,
    #[prost(enumeration = "NodeState", tag = "8")]
    pub state: i32,
    /// Address for metrics and health checks, or empty.
    #[prost(string, tag = "9")]
    pub http_address: String,
    /// True if the node has TLS. Then its messages count only with TLS.
    #[prost(bool, tag = "10")]
    pub has_tls: bool,
    /// See [`Self::supported_level`].
    #[prost(uint32, tag = "11")]
    pub level: u32,
    /// The setting `standby.peer`.
    #[prost(string, repeated, tag = "12")]
    pub standby_peer: Vec<String>,
    /// The setting `cluster_name`, or empty.
    #[prost(string, tag = "13")]
    pub cluster_name: String,
    /// The settings that must be equal in a primary and its standby, as texts.
    #[prost(btree_map = "string, string", tag = "14")]
    pub shared_settings: BTreeMap<String, String>,
    /// The setting `upgrade.finalize_after` in milliseconds, or 0 for never.
    #[prost(uint64, tag = "15")]
    pub finalize_after_ms: u64,
}

impl Node {
    /// Returns the node's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// Returns the id of the node's metadata replica.
    pub fn metadata_replica(&self) -> ReplicaId {
        ReplicaId::new(self.node_id(), self.incarnation)
    }

    /// Returns the highest level that the version of the node supports.
    pub fn supported_level(&self) -> Level {
        Level(self.level).max(Level::FIRST)
    }
}

/// Registers a node, or updates its properties.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RegisterNode {
    /// The node. Its incarnation and state are ignored.
    #[prost(message, required, tag = "1")]
    pub node: Node,
    /// True for a node of the bootstrap, which has incarnation 1.
    #[prost(bool, tag = "2")]
    pub is_initial: bool,
    /// The lost data directory that this one replaces.
    #[prost(message, optional, tag = "3")]
    pub replaces: Option<Id>,
}

/// Continues the cluster with the metadata of one node, after the majority of its replicas was
/// lost.
///
/// Later entries may be lost that have used ids, so the ids continue far above the known ones.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RecoverMetadata {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Its new incarnation. The other nodes get new ones, too, and copy the metadata again.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The new id of its data directory.
    #[prost(message, required, tag = "3")]
    pub directory: Id,
}

/// Gives a node a new replica of the metadata, because the log of the present one contradicts that
/// of the others. The other replicas on the node stay.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReplaceMetadata {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Its present incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
}

/// Sets the administrative state of a node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SetNodeState {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(enumeration = "NodeState", tag = "2")]
    pub state: i32,
}

/// Removes a node without replicas from the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RemoveNode {
    #[prost(uint64, tag = "1")]
    pub node: u64,
}

/// Nodes of a partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Placement {
    /// The nodes, the preferred leader first.
    #[prost(uint64, repeated, tag = "1")]
    pub nodes: Vec<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateTopic {
    /// See [`State::next_topic_id`](super::State::next_topic_id).
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(message, required, tag = "3")]
    pub config: TopicConfig,
    /// Nodes of its partitions.
    #[prost(message, repeated, tag = "4")]
    pub partitions: Vec<Placement>,
    /// See [`Topic::settings`].
    #[prost(btree_map = "string, string", tag = "5")]
    pub settings: BTreeMap<String, String>,
    /// See [`Topic::owner`].
    #[prost(message, optional, tag = "6")]
    pub owner: Option<Id>,
    /// See [`Topic::has_default_replicas`].
    #[prost(bool, tag = "7")]
    pub has_default_replicas: bool,
}

/// Changes the configuration of a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AlterTopic {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The complete new configuration.
    #[prost(message, required, tag = "2")]
    pub config: TopicConfig,
    /// The current configuration, as known by the caller.
    #[prost(message, required, tag = "3")]
    pub previous: TopicConfig,
    /// The complete new [`Topic::settings`].
    #[prost(btree_map = "string, string", tag = "4")]
    pub settings: BTreeMap<String, String>,
    /// The current one, as known by the caller.
    #[prost(btree_map = "string, string", tag = "5")]
    pub previous_settings: BTreeMap<String, String>,
}

/// Adds partitions to a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AddPartitions {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// Current number of partitions.
    #[prost(uint32, tag = "2")]
    pub from: u32,
    /// Nodes of the new partitions.
    #[prost(message, repeated, tag = "3")]
    pub partitions: Vec<Placement>,
    /// The new value of [`Topic::additions`].
    #[prost(message, repeated, tag = "4")]
    pub additions: Vec<PartitionAddition>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DeleteTopic {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The time at which the upload of the last records began, in milliseconds since 1970.
    #[prost(int64, optional, tag = "2")]
    pub began_ms: Option<i64>,
}

/// Starts a reassignment of a partition's replicas to other nodes. It replaces the current
/// reassignment.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MovePartition {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The [`Partition::epoch`] that the caller knows.
    #[prost(uint64, tag = "3")]
    pub partition_epoch: u64,
    /// The new nodes, the preferred leader first.
    #[prost(uint64, repeated, tag = "4")]
    pub nodes: Vec<u64>,
}

/// Replaces a lost replica by a new one on the same node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ReplaceReplica {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(uint64, tag = "3")]
    pub replica: u64,
}

/// Completes the reassignment of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CompleteReassignment {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The [`Partition::epoch`] whose target the Raft group has reached.
    #[prost(uint64, tag = "3")]
    pub partition_epoch: u64,
}

/// Recovers a partition that lost its majority from the replica files of one node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RecoverPartition {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The [`Partition::epoch`] that the caller knows.
    #[prost(uint64, tag = "3")]
    pub partition_epoch: u64,
    /// Nodes of the new replicas. The first one has the files.
    #[prost(uint64, repeated, tag = "4")]
    pub nodes: Vec<u64>,
    /// See [`Recovery::leader_epoch`].
    #[prost(uint64, tag = "5")]
    pub leader_epoch: u64,
    /// See [`Recovery::log_end_offset`].
    #[prost(uint64, tag = "6")]
    pub log_end_offset: u64,
    /// See [`Recovery::is_empty`].
    #[prost(bool, tag = "8")]
    pub is_empty: bool,
    /// The number of skips that become due, unless a link copies the lost records again.
    #[prost(uint64, tag = "10")]
    pub skips: u64,
    /// The node that leads after the recovery, if it is among `nodes`.
    #[prost(uint64, tag = "11")]
    pub preferred_leader: u64,
}

/// Makes a skip due in all partitions that accept records, after a loss that no node can see.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SkipOffsets {}

/// Raises [`DueSkips::total`](crate::partition::DueSkips::total) to the skips that a partition has
/// copied from another cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NoteSkips {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(uint64, tag = "3")]
    pub total: u64,
}

/// Allocates producer ids to a node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AllocateProducerIds {
    /// Number of ids.
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// Lowest possible id. Each cluster has its own range, because producers continue in
    /// the standby after a takeover.
    #[prost(uint64, tag = "2")]
    pub first: u64,
}

/// Creates or changes a link.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetLink {
    /// The new settings.
    #[prost(message, required, tag = "1")]
    pub link: Link,
    /// The current settings, as known by the caller. Missing to create the link.
    #[prost(message, optional, tag = "2")]
    pub previous: Option<Link>,
}

/// Deletes a link, and turns its mirror topics into ordinary topics.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RemoveLink {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The number of skips that become due in each partition. With 0, the link must have no mirror.
    #[prost(uint64, tag = "2")]
    pub skips: u64,
}

/// Creates a topic that copies one of another cluster.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateMirror {
    #[prost(message, required, tag = "1")]
    pub topic: CreateTopic,
    #[prost(message, required, tag = "2")]
    pub origin: OriginTopic,
    /// See [`Topic::additions`].
    #[prost(message, repeated, tag = "5")]
    pub additions: Vec<PartitionAddition>,
}

/// Adopts a new configuration of the copied topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AlterMirror {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The new configuration in the other cluster.
    #[prost(message, required, tag = "2")]
    pub config: TopicConfig,
    /// See [`Topic::settings`].
    #[prost(btree_map = "string, string", tag = "3")]
    pub settings: BTreeMap<String, String>,
    /// See [`OriginTopic::topic`]. It changes when the origin's standby takes over.
    #[prost(message, required, tag = "4")]
    pub origin_id: Id,
}

/// The settings of a rebalance, during which replicas move until all nodes have about the same
/// number.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Rebalance {
    /// Maximum number of bytes per second that each node sends to new replicas. Zero for no limit.
    #[prost(uint64, tag = "1")]
    pub rate_bytes: u64,
    /// Index of the command that started it.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// Starts, changes or ends the rebalance.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SetRebalance {
    /// See [`Rebalance::rate_bytes`]. Missing to end the rebalance.
    #[prost(uint64, optional, tag = "1")]
    pub rate_bytes: Option<u64>,
    /// Index of the rebalance to end. Missing for any.
    #[prost(uint64, optional, tag = "2")]
    pub index: Option<u64>,
}

/// Finalizes an upgrade now or later: the cluster uses a level that all nodes support.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SetLevel {
    #[prost(uint32, tag = "1")]
    pub level: u32,
    /// The time since which all nodes have supported the level and all replicas have been healthy,
    /// in milliseconds since 1970. Missing to use the level now.
    #[prost(int64, optional, tag = "2")]
    pub healthy_since_ms: Option<i64>,
}

/// Declares the commands: each with its tag, below the level to which it belongs.
macro_rules! commands {
    ($($level:path => { $($tag:tt $name:ident,)+ })+) => {
        /// Type of a command.
        #[derive(Clone, PartialEq, Eq, prost::Oneof)]
        #[allow(clippy::large_enum_variant, reason = "commands are few")]
        pub enum CommandKind {
            $($(#[prost(message, tag = $tag)] $name($name),)+)+
        }

        /// A command of the metadata log.
        #[derive(Clone, PartialEq, Eq, Message)]
        pub struct Command {
            /// The command. Missing if a newer version wrote it.
            #[prost(oneof = "CommandKind", tags($($($tag,)+)+))]
            pub kind: Option<CommandKind>,
        }

        impl CommandKind {
            /// Returns the level that introduced this kind of command.
            fn first_level(&self) -> Level {
                match self {
                    $($(Self::$name(_))|+ => $level,)+
                }
            }
        }
    };
}
type NoteGap = Gap;
type CreateExchange = Exchange;
/// Deletes a [retired](Topic::is_retired) topic, unless it was taken back or has a group.
type DeleteRetiredTopic = DeleteTopic;

// `docs/internals/storage-format.md` has the next tag.
commands! {
    Level::FIRST => {
        1 RegisterNode,
        2 SetNodeState,
        3 RemoveNode,
        4 CreateTopic,
        5 AlterTopic,
        6 AddPartitions,
        7 DeleteTopic,
        8 MovePartition,
        9 ReplaceReplica,
        10 CompleteReassignment,
        11 AllocateProducerIds,
        12 CreateGroup,
        13 DeleteGroup,
        14 JoinGroup,
        15 LeaveGroups,
        16 SetTargetAssignment,
        17 ReleaseAssignments,
        18 RaiseGenerations,
        19 RecoverPartition,
        20 SetLink,
        21 RemoveLink,
        22 CreateMirror,
        23 AlterMirror,
        29 RecoverMetadata,
        32 RecordTime,
        33 SetRebalance,
        38 SetLinkGroup,
        40 NoteGap,
        41 SetUser,
        42 AlterGroup,
        43 SetClassicMembers,
        44 LeavePartitions,
        45 ReplaceMetadata,
        46 SetLevel,
        47 SetSubscription,
        48 DeleteRetiredTopic,
        49 SetBucket,
        50 RestoreTopic,
        51 FinishPartitions,
        52 FinishRestore,
        53 CreateExchange,
        54 DeleteExchange,
        55 SetBinding,
        56 CreateQueue,
        57 NoteSkips, 58 ChangePair, 59 Synchronize, 60 NoteResent,
    }
    Level::SECOND => {
        61 SkipOffsets,
        62 DeleteMirror,
    }
}

/// A test for a field that a command gained after its first level, or for a new effect of it.
type Addition = fn(&CommandKind) -> bool;

/// The additions of each level. A node of the version before would stop at such a command.
const ADDITIONS: &[(Level, Addition)] = &[
    (Level::SECOND, has_default_replicas),
    (Level::SECOND, has_virtual_host),
    (Level::SECOND, has_processing_timeout),
    (Level::SECOND, has_used_name),
    (Level::SECOND, changes_offset_lifetime),
    (Level::SECOND, removes_redrive_policy),
    (Level::SECOND, has_details_of_divergence),
];

fn changes_offset_lifetime(command: &CommandKind) -> bool {
    match command {
        CommandKind::LeavePartitions(leave) => !leave.topic_ids.is_empty(),
        CommandKind::AlterGroup(alter) => alter.offset_retention_ms.is_some(),
        _ => false,
    }
}

fn has_default_replicas(command: &CommandKind) -> bool {
    match command {
        CommandKind::CreateTopic(topic) => topic.has_default_replicas,
        CommandKind::CreateMirror(create) => create.topic.has_default_replicas,
        CommandKind::RestoreTopic(restore) => restore.topic.has_default_replicas,
        CommandKind::CreateQueue(create) => create.topics.iter().any(|it| it.has_default_replicas),
        CommandKind::Synchronize(sync) => sync.changes.iter().any(|change| match &change.kind {
            Some(ChangeKind::PutTopic(put)) => put.topic.has_default_replicas,
            _ => false,
        }),
        _ => false,
    }
}

fn has_processing_timeout(command: &CommandKind) -> bool {
    match command {
        CommandKind::CreateGroup(create) => create.group.has_processing_timeout(),
        CommandKind::CreateQueue(create) => create.queue.group.has_processing_timeout(),
        CommandKind::AlterGroup(alter) => alter.processing_timeout.is_some(),
        CommandKind::FinishRestore(finish) => {
            finish.outcome.groups.iter().any(StoredGroup::has_processing_timeout)
        }
        CommandKind::Synchronize(sync) => sync.changes.iter().any(|change| match &change.kind {
            Some(ChangeKind::PutGroup(group)) => group.has_processing_timeout(),
            _ => false,
        }),
        _ => false,
    }
}

fn has_used_name(command: &CommandKind) -> bool {
    let CommandKind::Synchronize(sync) = command else { return false };
    sync.changes.iter().any(|change| matches!(change.kind, Some(ChangeKind::SetUsedName(_))))
}

fn has_details_of_divergence(command: &CommandKind) -> bool {
    match command {
        CommandKind::NoteResent(note) => {
            note.after.iter().chain([&note.before]).any(|unsent| unsent.resending.is_some())
        }
        CommandKind::Synchronize(sync) => sync.changes.iter().any(
            |change| matches!(&change.kind, Some(ChangeKind::SetAside(set)) if set.is_deleted),
        ),
        _ => false,
    }
}

fn removes_redrive_policy(command: &CommandKind) -> bool {
    let CommandKind::SetUser(set) = command else { return false };
    set.removed_routes.as_ref().is_some_and(|routes| !routes.redrive_policies_of.is_empty())
}

fn has_virtual_host(command: &CommandKind) -> bool {
    let has_host = |exchange: &Exchange| !exchange.virtual_host.is_empty();
    match command {
        CommandKind::CreateExchange(exchange) => has_host(exchange),
        CommandKind::FinishRestore(finish) => {
            finish.outcome.topology.iter().flat_map(|it| &it.exchanges).any(has_host)
        }
        CommandKind::Synchronize(sync) => sync.changes.iter().any(|change| {
            matches!(&change.kind, Some(ChangeKind::PutExchange(exchange)) if has_host(exchange))
        }),
        _ => false,
    }
}

impl Command {
    /// Returns the lowest level at which a cluster may store the command.
    pub fn level(&self) -> Level {
        let Some(kind) = &self.kind else { return Level::FIRST };
        let used = ADDITIONS.iter().filter(|(_, is_used)| is_used(kind));
        used.map(|(level, _)| *level).fold(kind.first_level(), Level::max)
    }

    /// Encodes the command for the log, or for another node.
    pub fn to_payload(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes a command.
    ///
    /// # Errors
    /// It is malformed, or belongs to a newer version.
    pub fn from_payload(payload: &[u8]) -> Result<Self, replicated::DecodeError> {
        replicated::decode(payload)
    }
}

impl From<CommandKind> for Command {
    fn from(kind: CommandKind) -> Self {
        Self { kind: Some(kind) }
    }
}

/// The state after an entry.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Checkpoint {
    /// Index of the entry.
    #[prost(uint64, tag = "1")]
    pub applied_index: u64,
    /// The nodes, by id.
    #[prost(message, repeated, tag = "2")]
    pub nodes: Vec<Node>,
    /// The topics, by id.
    #[prost(message, repeated, tag = "3")]
    pub topics: Vec<Topic>,
    /// The next incarnation of a node or a replica.
    #[prost(uint64, tag = "5")]
    pub next_incarnation: u64,
    #[prost(uint64, tag = "6")]
    pub next_producer_id: u64,
    /// Data directories of removed nodes.
    #[prost(message, repeated, tag = "7")]
    pub gone: Vec<Id>,
    /// The consumer groups, by id.
    #[prost(message, repeated, tag = "8")]
    pub groups: Vec<StoredGroup>,
    /// The level that the cluster uses.
    #[prost(uint32, tag = "9")]
    pub level: u32,
    /// The links, by name.
    #[prost(message, repeated, tag = "10")]
    pub links: Vec<Link>,
    /// The time of the cluster.
    #[prost(message, required, tag = "12")]
    pub timeline: Timeline,
    /// The current rebalance, if any.
    #[prost(message, optional, tag = "13")]
    pub rebalance: Option<Rebalance>,
    /// The gaps of copied partitions.
    #[prost(message, repeated, tag = "11")]
    pub gaps: Vec<Gap>,
    /// The users, by name.
    #[prost(message, repeated, tag = "15")]
    pub users: Vec<User>,
    /// The incarnations that the lost ends of the metadata may have used.
    #[prost(message, repeated, tag = "16")]
    pub lost_incarnations: Vec<IncarnationRange>,
    /// Topics with lower [numbers](topic_number) that are not in `topics` were deleted.
    #[prost(uint64, tag = "17")]
    pub deleted_below: u64,
    /// An upgrade that will be finalized.
    #[prost(message, optional, tag = "18")]
    pub upgrade: Option<SetLevel>,
    #[prost(message, optional, tag = "19")]
    pub bucket: Option<Bucket>,
    /// Missing if there is no exchange.
    #[prost(message, optional, tag = "20")]
    pub topology: Option<Topology>,
    /// See [`State::skips_max`](super::State::skips_max).
    #[prost(uint64, tag = "21")]
    pub skips_max: u64,
    #[prost(message, required, tag = "22")]
    pub pair: Pair,
    /// The names of deleted topics whose offsets the members of a remaining group may still have,
    /// each with the number of skips that a topic of that name has made. From level 4.
    #[prost(btree_map = "string, uint64", tag = "23")]
    pub used_names: BTreeMap<String, u64>,
    /// The deleted mirrors whose groups continue in the next mirror, by name. From level 4.
    #[prost(btree_map = "string, message", tag = "24")]
    pub former_mirrors: BTreeMap<String, FormerMirror>,
}

/// Incarnations of nodes and replicas.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct IncarnationRange {
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// Exclusive.
    #[prost(uint64, tag = "2")]
    pub end: u64,
}
