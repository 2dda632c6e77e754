//! The role of a topic: whether this cluster accepts its records, or copies them from another one.
//!
//! The role is an instruction for the topic's partitions, whose leaders write it to their logs.
//! Commands for a [link](super::links) set it for that link's mirror topics, and commands for the
//! [pair](super::pair) set it for all topics at once.
//!
//! # Invariants
//! * The version only increases, so that a node with stale metadata cannot revert a role.
//! * A topic that becomes a mirror rejects records even before its first copied entry, because they
//!   would exist in only one cluster.

use prost::{Enumeration, Message};

use super::command::{Id, TopicConfig};
use crate::partition::SetRole;

/// The role of a topic in this cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TopicRole {
    /// The version of the partitions' role: see [`crate::partition::Role`].
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Missing if the partitions are open.
    #[prost(oneof = "RoleState", tags = "2, 3")]
    pub state: Option<RoleState>,
}

/// The role of a topic whose partitions reject records.
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub enum RoleState {
    /// The standby is copying the last records, for the switchover with this token.
    #[prost(message, tag = "2")]
    Sealed(Id),
    #[prost(message, tag = "3")]
    Mirror(OriginTopic),
}

/// The topic of another cluster that a mirror copies.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct OriginTopic {
    /// The [`Link::cluster`](super::command::Link::cluster) of the mirror's link. Missing on a
    /// standby, whose topics all mirror those of the primary.
    #[prost(message, optional, tag = "1")]
    pub link: Option<Id>,
    /// True if that link renames its mirrors.
    #[prost(bool, tag = "2")]
    pub is_renamed: bool,
    /// The [root](super::command::Topic::root) of the copied topic.
    #[prost(message, required, tag = "3")]
    pub root: Id,
    /// Its id in the cluster that serves it now. Missing until a former primary has synchronized.
    #[prost(message, optional, tag = "4")]
    pub topic: Option<Id>,
    /// Its last known configuration. Only links need it, because their mirrors can have other
    /// limits.
    #[prost(message, required, tag = "5")]
    pub config: TopicConfig,
    #[prost(enumeration = "Stage", tag = "6")]
    pub stage: i32,
}

/// How far a standby can rely on one of its topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Stage {
    /// The topic lacks only the latest records of the primary.
    Following = 0,
    /// The topic is being copied from its start, and has not caught up yet.
    Incomplete = 1,
    /// The topic may contain records that the primary lacks, and has not been compared yet.
    Comparing = 2,
}

impl TopicRole {
    /// Changes the role, and asks the partitions to follow.
    pub(super) fn change(&mut self, state: Option<RoleState>) {
        if self.state.is_none() && matches!(state, Some(RoleState::Mirror(_))) {
            // Open partitions need a version for their seal first: see `steps`.
            self.version += 1;
        }
        self.version += 1;
        self.state = state;
    }

    /// Lets a mirror copy the topic with this id.
    pub(super) fn copy_from(&mut self, topic: Id) {
        let Some(RoleState::Mirror(origin)) = &mut self.state else { return };
        if origin.topic.is_some_and(|former| former != topic) {
            // A partition starts to copy another log only in a new version of its role.
            self.version += 1;
        }
        origin.topic = Some(topic);
    }

    /// Returns the commands that give a partition this role: the one that opens it, and the one
    /// that seals it afterwards.
    pub fn steps(&self) -> (Option<SetRole>, Option<SetRole>) {
        let Self { version, state } = *self;
        match state {
            None => (Some(SetRole { version, seal: None }), None),
            // A switchover can begin before a partition has completed the previous one.
            Some(RoleState::Sealed(token)) => (
                Some(SetRole { version: version - 1, seal: None }),
                Some(SetRole { version, seal: Some(token) }),
            ),
            // DURABILITY: a partition becomes a mirror with its first copied entry, and must accept
            // no records until then.
            Some(RoleState::Mirror(_)) => {
                (None, Some(SetRole { version: version - 1, seal: Some(Id::default()) }))
            }
        }
    }
}
