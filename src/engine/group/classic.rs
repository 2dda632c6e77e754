//! Groups whose members use Kafka's classic protocol: one of the members assigns the partitions.
//!
//! The metadata has the result of each rebalance, so that a new coordinator continues with it, and
//! so that such a group is shown like any other. `quipu_kafka` is the coordinator.
//!
//! # Invariants
//! * Only a coordinator that knows the latest generation can complete a rebalance, so that a former
//!   coordinator cannot assign a partition to a second member.

use prost::Message;

use super::Group;
use super::command::{Assignment, Member, Mode};
use super::state::{Groups, add_topics};
use crate::cluster::Rejection;
use crate::cluster::command::Id;
use crate::group::GroupKind;

/// Maximum number of topics that a Kafka client reads.
pub const KAFKA_TOPICS_MAX: usize = 1_000;

/// A member, as the coordinator and the other members know it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClassicMember {
    /// Id that the client uses. Ends with the UUID in [`Member::id`].
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(uint32, tag = "2")]
    pub session_timeout_ms: u32,
    /// Time that the member has to join again.
    #[prost(uint32, tag = "3")]
    pub rebalance_timeout_ms: u32,
    /// Subscription, in a format that only the members know.
    #[prost(bytes = "bytes", tag = "4")]
    pub subscription: bytes::Bytes,
    /// Assignment, in a format that only the members know.
    #[prost(bytes = "bytes", tag = "5")]
    pub assignment: bytes::Bytes,
}

/// The result of a rebalance, without the members.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClassicProtocol {
    /// Type of the group: "consumer" for consumers.
    #[prost(string, tag = "1")]
    pub protocol_type: String,
    /// Name of the assignor that all members know.
    #[prost(string, tag = "2")]
    pub protocol: String,
    /// Id of the member that assigns the partitions.
    #[prost(string, tag = "3")]
    pub leader: String,
}

/// Replaces the members of a group after a rebalance. Returns the generation.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetClassicMembers {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    /// The generation that the coordinator knows.
    #[prost(uint64, tag = "2")]
    pub previous: u64,
    /// The new generation.
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    /// The topics that the members read. The group keeps its others.
    #[prost(string, repeated, tag = "4")]
    pub topics: Vec<String>,
    #[prost(message, repeated, tag = "5")]
    pub members: Vec<Member>,
    /// The partitions that the members have, as far as the server understands their assignments.
    #[prost(message, repeated, tag = "6")]
    pub assignments: Vec<Assignment>,
    #[prost(message, required, tag = "7")]
    pub classic: ClassicProtocol,
}

impl Group {
    /// Returns true if Kafka clients can join the group.
    pub fn accepts_classic_members(&self) -> bool {
        match self.mode() {
            // A fetch request of Kafka names no group, so the node cannot apply a filter.
            _ if self.has_filter() => false,
            Mode::Classic => true,
            Mode::Ordered => self.members.is_empty(),
            Mode::Queue | Mode::KeyedQueue | Mode::Link => false,
        }
    }
}

impl Groups {
    /// Stores the members and assignments of a group after a rebalance. Returns the new generation.
    pub(crate) fn set_classic(
        &mut self,
        set: &SetClassicMembers,
        time_ms: i64,
    ) -> Result<u64, Rejection> {
        let group = self.group_mut(set.group)?;
        if !group.accepts_classic_members() {
            let members = group.members.len() as u64;
            return Err(Rejection::GroupNotEmpty { group: group.name.clone(), members });
        }
        if group.generation != set.previous {
            // INVARIANT: a former coordinator changes nothing, because it does not know the last
            // generation.
            return Err(Rejection::Stale);
        }
        if set.generation <= set.previous {
            // Each rebalance must begin a later generation.
            return Err(Rejection::Stale);
        }
        let mut members = set.members.clone();
        members.sort_by_key(|member| member.id);
        members.dedup_by_key(|member| member.id);
        let mut assignments = set.assignments.clone();
        assignments.retain(|assigned| members.iter().any(|member| member.id == assigned.member));
        assignments.sort_by_key(Assignment::partition_id);
        assignments.dedup_by_key(|assignment| assignment.partition_id());
        if members.is_empty() {
            group.idle_since_ms = time_ms;
        }

        group.generation = set.generation;
        add_topics(group, &set.topics);
        group.left.retain(|left| !set.topics.contains(&left.topic));
        group.members = members;
        group.assignments = assignments;
        group.kind = GroupKind::Classic(Some(set.classic.clone()));
        Ok(group.generation)
    }
}
