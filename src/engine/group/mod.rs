//! Consumer groups: their members and assignments, which are part of the metadata, and the sessions
//! of members.
//!
//! Committed offsets are not here, but in the logs of the partitions. This module has no network
//! code.
//!
//! | file | purpose |
//! |---|---|
//! | `definition`, `stored` | a group with its kind, and its encoding |
//! | `command`, `state` | the replicated state of groups, and the commands that change it |
//! | `classic` | groups of Kafka clients |
//! | `declaration` | the settings and the consumers of queues that work like those of RabbitMQ |
//! | `subscription` | topics and patterns of a group, and their filters |
//! | `assignor` | balanced, sticky and rack-aware assignment of partitions |
//! | `target_assignment` | the changes that a group needs |
//! | `sessions` | members served by this node, and their timeouts |
//!
//! # Invariants
//! * Every change of members or assignments increments the group's generation.
//! * A partition has one member at a time. It moves in two steps: first the next member is set. The
//!   partition is assigned to it when the current one releases it or leaves.
//! * Each assignment has its own generation, higher than all before. The partition's log rejects
//!   commits of earlier ones.

pub mod assignor;
mod classic;
mod command;
mod declaration;
mod definition;
mod sessions;
mod state;
mod stored;
pub mod subscription;
mod target_assignment;
#[cfg(test)]
mod tests;

use uuid::Uuid;

pub use self::classic::{ClassicMember, ClassicProtocol, KAFKA_TOPICS_MAX, SetClassicMembers};
pub use self::command::{
    AlterGroup, Assignment, CreateGroup, DeleteGroup, JoinGroup, KafkaMember, LeaveGroups,
    LeavePartitions, LeavingMember, Member, Mode, RaiseGenerations, RaisedGeneration,
    ReleaseAssignments, ReleasedPartition, SetLinkGroup, SetTargetAssignment, Start, StartOffset,
    TargetAssignment, TopicPartitions, TopicStartOffsets, Webhook,
};
pub use self::declaration::{
    DeadLetterRoute, Declaration, EXACT_PRIORITY_MAX, GENERATED_PREFIX, MaxLength,
    PRIORITY_ARGUMENT, PRIORITY_INFIX, ProcessingTimeout, QueueRole, REPLY_PREFIX,
    UNLIMITED_FAILURES, priority_level, priority_topic, user_of_generated,
};
pub use self::definition::{Group, GroupKind, QueueSettings};
pub use self::sessions::{AWAY_MAX, Session, Sessions, disconnect_grace, session_timeout};
pub use self::state::{GROUPS_MAX, Groups, MEMBERS_MAX, TOPICS_MAX};
pub use self::stored::{StoredGroup, to_groups};
pub use self::subscription::{LogEnds, SetSubscription, Subscription};
pub use self::target_assignment::plan;

/// Beginning of the names of groups that stand for other clusters.
pub const LINK_GROUP_PREFIX: &str = "link.";

/// Returns the name of the group that stands for another cluster. Copies with other names have
/// their own progress, so they have their own group.
pub fn link_group_name(cluster: Uuid, is_renamed: bool) -> String {
    format!("{LINK_GROUP_PREFIX}{cluster}{}", if is_renamed { ".renamed" } else { "" })
}
