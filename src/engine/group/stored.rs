//! The encoding of a group in commands and checkpoints, and between clusters.

use std::collections::BTreeMap;

use prost::Message;
use quipu_protocol::types::Level;

use super::{
    Assignment, ClassicProtocol, DeadLetterRoute, Declaration, Group, GroupKind, MaxLength, Member,
    Mode, ProcessingTimeout, QueueSettings, Start, Subscription, TopicPartitions,
    TopicStartOffsets, Webhook,
};
use crate::cluster::command::Id;

/// The fields of a [`Group`] and of all its kinds. Only a conversion can set the latter.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StoredGroup {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(enumeration = "Mode", tag = "3")]
    mode: i32,
    #[prost(string, repeated, tag = "4")]
    pub topics: Vec<String>,
    #[prost(message, required, tag = "5")]
    start: Start,
    #[prost(message, repeated, tag = "6")]
    starts: Vec<TopicStartOffsets>,
    #[prost(uint32, tag = "7")]
    session_timeout_ms: u32,
    #[prost(uint64, tag = "8")]
    expire_after_idle_ms: u64,
    #[prost(uint64, tag = "9")]
    generation: u64,
    #[prost(message, repeated, tag = "10")]
    members: Vec<Member>,
    #[prost(message, repeated, tag = "11")]
    assignments: Vec<Assignment>,
    #[prost(int64, tag = "12")]
    idle_since_ms: i64,
    #[prost(message, optional, tag = "14")]
    classic: Option<ClassicProtocol>,
    #[prost(string, repeated, tag = "16")]
    excluded_topics: Vec<String>,
    #[prost(uint32, tag = "17")]
    failures_max: u32,
    #[prost(bool, tag = "18")]
    is_paused: bool,
    #[prost(message, repeated, tag = "23")]
    left: Vec<TopicPartitions>,
    #[prost(message, repeated, tag = "24")]
    subscriptions: Vec<Subscription>,
    #[prost(uint64, tag = "25")]
    ttl_ms: u64,
    #[prost(uint32, tag = "26")]
    breaker_failures: u32,
    #[prost(message, optional, tag = "27")]
    webhook: Option<Webhook>,
    #[prost(int64, tag = "28")]
    webhook_resume_ms: i64,
    #[prost(btree_map = "string, string", tag = "29")]
    kafka_settings: BTreeMap<String, String>,
    #[prost(bool, tag = "30")]
    is_share_group: bool,
    #[prost(bool, tag = "31")]
    returns_first: bool,
    #[prost(message, optional, tag = "32")]
    max_length: Option<MaxLength>,
    #[prost(message, optional, tag = "33")]
    dead_letter_route: Option<DeadLetterRoute>,
    #[prost(message, optional, tag = "34")]
    declaration: Option<Declaration>,
    #[prost(bool, tag = "35")]
    is_standby: bool,
    #[prost(message, optional, tag = "36")]
    processing_timeout: Option<ProcessingTimeout>,
}

impl StoredGroup {
    /// Encodes a group that a cluster at `level` is about to create. A queue without a processing
    /// timeout receives the default.
    pub fn of_new(group: &Group, level: Level) -> Self {
        let mut stored = Self::from(group.clone());
        if group.mode().is_queue() {
            stored.processing_timeout.get_or_insert(ProcessingTimeout::DEFAULT);
        }
        stored.limit_to(level);
        stored
    }

    /// Removes what a cluster at `level` cannot store.
    pub fn limit_to(&mut self, level: Level) {
        if level < Level::SECOND {
            self.processing_timeout = None;
        }
    }

    pub(crate) fn has_processing_timeout(&self) -> bool {
        self.processing_timeout.is_some()
    }

    pub fn to_group(&self) -> Group {
        let stored = self.clone();
        let kind = match stored.mode() {
            Mode::Ordered => GroupKind::Ordered,
            Mode::Classic => GroupKind::Classic(stored.classic),
            Mode::Link => GroupKind::Link {
                excluded_topics: stored.excluded_topics,
                is_standby: stored.is_standby,
            },
            mode @ (Mode::Queue | Mode::KeyedQueue) => GroupKind::from(QueueSettings {
                is_keyed: mode == Mode::KeyedQueue,
                failures_max: stored.failures_max,
                is_paused: stored.is_paused,
                ttl_ms: stored.ttl_ms,
                breaker_failures: stored.breaker_failures,
                webhook: stored.webhook,
                webhook_resume_ms: stored.webhook_resume_ms,
                kafka_settings: stored.kafka_settings,
                returns_first: stored.returns_first,
                max_length: stored.max_length,
                dead_letter_route: stored.dead_letter_route,
                declaration: stored.declaration,
                processing_timeout: stored.processing_timeout,
                is_share_group: stored.is_share_group,
            }),
        };
        Group {
            id: stored.id,
            name: stored.name,
            topics: stored.topics,
            start: stored.start,
            starts: stored.starts,
            session_timeout_ms: stored.session_timeout_ms,
            expire_after_idle_ms: stored.expire_after_idle_ms,
            generation: stored.generation,
            members: stored.members,
            assignments: stored.assignments,
            idle_since_ms: stored.idle_since_ms,
            left: stored.left,
            subscriptions: stored.subscriptions,
            kind,
        }
    }
}

impl From<Group> for StoredGroup {
    fn from(group: Group) -> Self {
        let common = Self {
            mode: group.mode().into(),
            id: group.id,
            name: group.name,
            topics: group.topics,
            start: group.start,
            starts: group.starts,
            session_timeout_ms: group.session_timeout_ms,
            expire_after_idle_ms: group.expire_after_idle_ms,
            generation: group.generation,
            members: group.members,
            assignments: group.assignments,
            idle_since_ms: group.idle_since_ms,
            left: group.left,
            subscriptions: group.subscriptions,
            ..Self::default()
        };
        match group.kind {
            GroupKind::Ordered => common,
            GroupKind::Classic(classic) => Self { classic, ..common },
            GroupKind::Link { excluded_topics, is_standby } => {
                Self { excluded_topics, is_standby, ..common }
            }
            GroupKind::Queue(queue) => Self {
                failures_max: queue.failures_max,
                is_paused: queue.is_paused,
                ttl_ms: queue.ttl_ms,
                breaker_failures: queue.breaker_failures,
                webhook: queue.webhook,
                webhook_resume_ms: queue.webhook_resume_ms,
                kafka_settings: queue.kafka_settings,
                returns_first: queue.returns_first,
                max_length: queue.max_length,
                dead_letter_route: queue.dead_letter_route,
                declaration: queue.declaration,
                processing_timeout: queue.processing_timeout,
                is_share_group: queue.is_share_group,
                ..common
            },
        }
    }
}

pub fn to_groups(stored: &[StoredGroup]) -> Vec<Group> {
    stored.iter().map(StoredGroup::to_group).collect()
}
