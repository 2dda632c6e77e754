//! A group in the state of the cluster: the fields that all groups have, and those of each kind.
//!
//! # Invariants
//! * Generations only increase, even when a standby takes over, so that old commits never
//!   override new ones.
//! * A group without an offset needs all records, so that a new group misses none. If its offset
//!   was deleted, it needs none, because it would otherwise block retention forever.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::{
    Assignment, ClassicProtocol, DeadLetterRoute, Declaration, MaxLength, Member, Mode,
    ProcessingTimeout, Start, Subscription, TopicPartitions, TopicStartOffsets, Webhook,
};
use crate::cluster::command::Id;
use crate::partition::NO_START;

/// Maximum number of generations of a group in one cluster.
const GENERATIONS_MAX: u64 = 1 << 32;

/// A consumer group or a queue. [`StoredGroup`](super::StoredGroup) is its encoding.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Group {
    /// Random id. Identifies the group in the logs of partitions.
    pub id: Id,
    pub name: String,
    /// Names of its topics, and patterns.
    pub topics: Vec<String>,
    pub start: Start,
    pub starts: Vec<TopicStartOffsets>,
    /// Session timeout in milliseconds.
    pub session_timeout_ms: u32,
    /// Time without members after which the group is deleted, in milliseconds. 0 disables it.
    pub expire_after_idle_ms: u64,
    /// Incremented with each change of members or assignments.
    pub generation: u64,
    /// The members, by id.
    pub members: Vec<Member>,
    /// The assignments, by topic and partition.
    pub assignments: Vec<Assignment>,
    /// Time since which the group has no members, in milliseconds since 1970.
    pub idle_since_ms: i64,
    /// Partitions whose offsets were deleted while no member read them. The group needs none of
    /// their records until a member reads the topic again.
    pub left: Vec<TopicPartitions>,
    /// The settings for some entries of `topics`, at most one for each entry.
    pub subscriptions: Vec<Subscription>,
    pub kind: GroupKind,
}

/// The part of a group that depends on its [`Mode`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum GroupKind {
    #[default]
    Ordered,
    /// The protocol is missing before the first rebalance.
    Classic(Option<ClassicProtocol>),
    Queue(Box<QueueSettings>),
    Link {
        /// Names and patterns of topics that the other cluster does not copy.
        excluded_topics: Vec<String>,
        /// True if the other cluster is the standby, for which only tombstones are kept.
        is_standby: bool,
    },
}

/// The settings of a queue. Which of them can be combined also depends on its topics: see
/// [`State::conflicts_of`](crate::cluster::State::conflicts_of).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueSettings {
    /// See [`Mode::KeyedQueue`].
    pub is_keyed: bool,
    /// Number of failed deliveries that make a record of a queue a dead letter. 0 means the
    /// default.
    pub failures_max: u32,
    /// True if a queue delivers no records.
    pub is_paused: bool,
    /// Age at which a queue drops a record. 0 for no limit.
    pub ttl_ms: u64,
    /// Number of failed records in a row that opens the circuit breaker of a queue. 0 for no
    /// breaker.
    pub breaker_failures: u32,
    pub webhook: Option<Webhook>,
    /// The time before which the webhook wants no request, in milliseconds since 1970.
    pub webhook_resume_ms: i64,
    /// The settings that only share consumers of Kafka need, under Kafka's names.
    pub kafka_settings: BTreeMap<String, String>,
    /// True for a queue that a Kafka client has created. Its members add the topics, so it can have
    /// no topic.
    pub is_share_group: bool,
    /// True if a queue delivers returned records before new records, in the order of their offsets.
    pub returns_first: bool,
    pub max_length: Option<MaxLength>,
    pub dead_letter_route: Option<DeadLetterRoute>,
    /// Present if an AMQP client has created the queue.
    pub declaration: Option<Declaration>,
    /// Missing in a queue that was created before level 4, until the timeout is set.
    pub processing_timeout: Option<ProcessingTimeout>,
}

impl QueueSettings {
    /// Returns true if the queue drops a dead letter that its route leads nowhere.
    ///
    /// DURABILITY: RabbitMQ defines that for a route which the application has declared, unless it
    /// has asked for `at-least-once`. All other queues keep the letter until it has a destination.
    pub fn discards_unroutable(&self) -> bool {
        let (Some(route), Some(declared)) = (&self.dead_letter_route, &self.declaration) else {
            return false;
        };
        let argument = |name: &str| declared.arguments.get(name).map(String::as_str);
        let is_declared = argument("x-dead-letter-exchange") == Some(&route.exchange)
            && argument("x-dead-letter-routing-key") == route.routing_key.as_deref();
        let is_at_most_once = match argument("x-dead-letter-strategy") {
            Some(strategy) => strategy == "at-most-once",
            // Version 0.1 has not stored the strategy. In RabbitMQ, the other one needs this.
            None => argument("x-overflow") != Some("reject-publish"),
        };
        is_declared && is_at_most_once
    }
}

impl From<QueueSettings> for GroupKind {
    fn from(settings: QueueSettings) -> Self {
        Self::Queue(Box::new(settings))
    }
}

impl Group {
    pub fn mode(&self) -> Mode {
        match &self.kind {
            GroupKind::Ordered => Mode::Ordered,
            GroupKind::Classic(_) => Mode::Classic,
            GroupKind::Queue(settings) if settings.is_keyed => Mode::KeyedQueue,
            GroupKind::Queue(_) => Mode::Queue,
            GroupKind::Link { .. } => Mode::Link,
        }
    }

    /// Returns the settings of a queue. For any other group, they are all off.
    pub fn settings(&self) -> &QueueSettings {
        static OFF: LazyLock<QueueSettings> = LazyLock::new(QueueSettings::default);
        match &self.kind {
            GroupKind::Queue(settings) => settings,
            _ => &OFF,
        }
    }

    pub fn classic(&self) -> Option<&ClassicProtocol> {
        match &self.kind {
            GroupKind::Classic(protocol) => protocol.as_ref(),
            _ => None,
        }
    }

    /// Returns true for the group that represents the standby in its primary.
    pub fn is_of_standby(&self) -> bool {
        matches!(self.kind, GroupKind::Link { is_standby: true, .. })
    }

    /// Removes the URL and the secrets of the group's webhook, so that it sends nothing.
    pub fn forget_webhook_secrets(&mut self) {
        if let GroupKind::Queue(settings) = &mut self.kind
            && let Some(webhook) = &mut settings.webhook
        {
            webhook.url.clear();
            webhook.secrets.clear();
        }
    }

    /// Returns the group without everything that its members change. `topic_id` translates the ids
    /// in its start offsets, or drops them.
    pub fn definition(&self, topic_id: impl Fn(Id) -> Option<Id>) -> Self {
        let mut kind = self.kind.clone();
        match &mut kind {
            GroupKind::Classic(protocol) => *protocol = None,
            GroupKind::Queue(settings) => settings.webhook_resume_ms = 0,
            GroupKind::Ordered | GroupKind::Link { .. } => {}
        }
        let translate = |start: &TopicStartOffsets| {
            Some(TopicStartOffsets { topic: topic_id(start.topic)?, ..start.clone() })
        };
        Self {
            kind,
            starts: self.starts.iter().filter_map(translate).collect(),
            members: Vec::new(),
            assignments: Vec::new(),
            generation: self.first_generation(),
            idle_since_ms: 0,
            ..self.clone()
        }
    }

    /// Returns the first generation of the group in this cluster.
    pub fn first_generation(&self) -> u64 {
        self.generation / GENERATIONS_MAX * GENERATIONS_MAX
    }

    /// Moves the group to this cluster. Its generations continue after all those in `origin`.
    ///
    /// DURABILITY: the logs of partitions show by the generation which of two offsets is the later
    /// one.
    pub(super) fn take_over(&mut self, origin_generation: u64) {
        let last = self.generation.max(origin_generation);
        self.generation = (last / GENERATIONS_MAX + 1).saturating_mul(GENERATIONS_MAX);
    }

    /// Returns true if the partitions with the same number go to the same member: see
    /// [`super::KafkaMember::wants_range`].
    ///
    /// One such member is enough, because that assignment is correct for the other members, too.
    pub fn assigns_ranges(&self) -> bool {
        self.members
            .iter()
            .any(|member| member.kafka.as_ref().is_some_and(|kafka| kafka.wants_range))
    }

    pub fn member(&self, id: Id) -> Option<&Member> {
        self.members.binary_search_by_key(&id, |member| member.id).ok().map(|at| &self.members[at])
    }

    pub fn assignment(&self, topic: Id, partition: u32) -> Option<&Assignment> {
        let found =
            self.assignments.binary_search_by_key(&(topic, partition), Assignment::partition_id);
        found.ok().map(|at| &self.assignments[at])
    }

    pub fn assignments_of(&self, member: Id) -> impl Iterator<Item = &Assignment> {
        self.assignments.iter().filter(move |assignment| assignment.member == member)
    }

    /// Returns the offset of the first record that the group needs in a partition of the topic with
    /// this id and name. `offset` is the one in the log of the partition.
    ///
    /// DURABILITY: a group without an offset can still read everything. It needs nothing only after
    /// its offset was deleted.
    pub fn first_needed(
        &self,
        (topic, name): (Id, &str),
        partition: u32,
        offset: Option<u64>,
    ) -> Option<u64> {
        let is_left =
            |left: &TopicPartitions| left.topic == name && left.partitions.contains(&partition);
        match offset {
            None if self.left.iter().any(is_left) => None,
            None => Some(self.start_offset(topic, partition).unwrap_or(0)),
            known => known,
        }
    }

    /// Returns true if a member uses one of Kafka's two protocols for consumer groups.
    pub fn has_kafka_members(&self) -> bool {
        self.members.iter().any(|member| member.kafka.is_some() || member.classic.is_some())
    }

    /// Returns true if the group's position in a partition is known before its first commit there.
    /// Kafka clients choose their own start, and do not report it.
    pub fn knows_start(&self, topic: Id, partition: u32) -> bool {
        let is_of_kafka = match self.mode() {
            Mode::Classic => true,
            Mode::Ordered if self.members.is_empty() => self.start.offset.is_none(),
            Mode::Ordered => self.has_kafka_members(),
            Mode::Queue | Mode::KeyedQueue | Mode::Link => false,
        };
        !is_of_kafka || self.start_offset(topic, partition).is_some()
    }

    /// Returns the offset at which the group starts in a partition. `None` if the group has no
    /// start there: then clients of Kafka choose one, and all others start at 0.
    pub fn start_offset(&self, topic: Id, partition: u32) -> Option<u64> {
        let start = self.starts.iter().find(|start| start.topic == topic)?;
        // The start is 0 in partitions that were added later.
        let offset = start.offsets.get(partition as usize).copied().unwrap_or(0);
        (offset != NO_START).then_some(offset)
    }

    /// Returns true if the group is deleted, with its offsets, before it was idle for `idle_ms`.
    pub fn expires_before(&self, idle_ms: u64) -> bool {
        (1..idle_ms).contains(&self.expire_after_idle_ms)
    }
}
