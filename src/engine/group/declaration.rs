//! The settings of queues that work like those of RabbitMQ: a maximum length, a route for dead
//! letters, consumers, and a life that depends on the consumers. No I/O.

use std::collections::BTreeMap;

use prost::{Enumeration, Message};

use super::command::Member;
use super::{Group, QueueSettings};
use crate::cluster::Rejection;

/// The value of `failures_max` with which no record ever becomes a dead letter.
pub const UNLIMITED_FAILURES: u32 = u32::MAX;
/// The beginning of the name that the server gives to a queue which a client declares without one.
pub const GENERATED_PREFIX: &str = "amq.gen-";
/// The beginning of the name of a channel's queue for direct replies.
pub const REPLY_PREFIX: &str = "amq.rabbitmq.reply-to.";
/// The argument of a declaration with the highest priority of its queue.
pub const PRIORITY_ARGUMENT: &str = "x-max-priority";
/// The highest priority that has a [level](priority_level) of its own, whatever the maximum.
pub const EXACT_PRIORITY_MAX: u8 = 10;
/// The text between the name of a queue and a priority, in the name of a topic.
pub const PRIORITY_INFIX: &str = ".priority-";

/// A limit for the number of records that wait for a worker, in each partition of a queue. Leased
/// records, delayed records and dead letters do not count.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Message)]
pub struct MaxLength {
    #[prost(uint64, tag = "1")]
    pub records: u64,
    /// True if a full queue rejects new records. Otherwise, it drops its oldest records.
    #[prost(bool, tag = "2")]
    pub rejects_new: bool,
}

/// The exchange to which the cluster publishes the dead letters of a queue. Expired records, and
/// records above the maximum length, become dead letters in such a queue.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeadLetterRoute {
    /// The name of the exchange. If the name is empty, the routing key is the name of a queue.
    #[prost(string, tag = "1")]
    pub exchange: String,
    /// Replaces the routing key of each record.
    #[prost(string, optional, tag = "2")]
    pub routing_key: Option<String>,
    /// The virtual host to which these names belong. Empty for names in the cluster.
    #[prost(string, tag = "3")]
    pub virtual_host: String,
}

/// The time for which an AMQP client may leave a message unacknowledged. From level 4. The workers
/// of other protocols extend their leases themselves, and have their own timeout.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ProcessingTimeout {
    /// The timeout in milliseconds. 0 for none.
    #[prost(uint64, tag = "1")]
    pub ms: u64,
    /// The last `x-consumer-timeout` with which the queue was declared. A declaration that repeats
    /// this value leaves `ms` as an operator has set it.
    #[prost(uint64, optional, tag = "2")]
    pub declared_ms: Option<u64>,
}

/// The way in which an AMQP client has declared a queue. Such a queue has topics of its own.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Declaration {
    /// The virtual host. Empty for `/`.
    #[prost(string, tag = "1")]
    pub virtual_host: String,
    /// The name in the virtual host.
    #[prost(string, tag = "2")]
    pub name: String,
    /// See [`crate::cluster::command::Exchange::is_transient`].
    #[prost(bool, tag = "3")]
    pub is_transient: bool,
    /// True if only one connection may use the queue, which ends with that connection.
    #[prost(bool, tag = "4")]
    pub is_exclusive: bool,
    /// True if the queue ends when its last consumer leaves.
    #[prost(bool, tag = "5")]
    pub is_auto_deleted: bool,
    /// True if only the oldest consumer gets records.
    #[prost(bool, tag = "6")]
    pub has_single_active_consumer: bool,
    /// The arguments that have an effect. A later declaration must repeat them, even if an operator
    /// has changed the settings since.
    #[prost(btree_map = "string, string", tag = "7")]
    pub arguments: BTreeMap<String, String>,
}

/// The role of a member in a queue. Such a member has no partitions. The membership only lets all
/// nodes know the client, and lets the cluster notice the end of the client or of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum QueueRole {
    /// The group is not a queue.
    None = 0,
    Consumer = 1,
    /// A consumer that allows no other consumer.
    ExclusiveConsumer = 2,
    /// The connection that has declared an exclusive queue.
    Owner = 3,
}

impl ProcessingTimeout {
    /// The timeout of a new queue: 30 minutes, as in RabbitMQ.
    pub const DEFAULT: Self = Self { ms: 30 * 60 * 1_000, declared_ms: None };

    /// Creates the timeout that a declaration asks for.
    pub fn declared(ms: u64) -> Self {
        Self { ms, declared_ms: Some(ms) }
    }
}

impl Group {
    /// Returns true if AMQP clients are known to use the queue, so that its [`ProcessingTimeout`]
    /// has an effect.
    pub fn serves_amqp(&self) -> bool {
        let QueueSettings { declaration, processing_timeout, .. } = self.settings();
        let was_set = processing_timeout.is_some_and(|it| it != ProcessingTimeout::DEFAULT);
        self.mode().is_queue() && (declaration.is_some() || self.has_consumers() || was_set)
    }

    /// Returns the members, apart from the owner of an exclusive queue.
    pub fn consumers(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.queue_role() != QueueRole::Owner)
    }

    pub fn has_consumers(&self) -> bool {
        self.consumers().next().is_some()
    }

    pub fn has_single_active_consumer(&self) -> bool {
        self.settings()
            .declaration
            .as_ref()
            .is_some_and(|declaration| declaration.has_single_active_consumer)
    }

    /// Returns true for an exclusive queue. Links and restores leave it out, because it ends with
    /// its connection.
    pub fn is_temporary(&self) -> bool {
        self.settings().declaration.as_ref().is_some_and(|declaration| declaration.is_exclusive)
    }

    /// Returns true for an exclusive or auto-delete queue. No other cluster copies such a queue,
    /// because it ends with its clients.
    pub fn is_local(&self) -> bool {
        self.settings().declaration.as_ref().is_some_and(|it| it.is_exclusive || it.is_auto_deleted)
    }

    /// Returns the highest priority that a client has declared for the queue, or 0.
    pub fn priority_max(&self) -> u8 {
        let arguments =
            self.settings().declaration.as_ref().map(|declaration| &declaration.arguments);
        arguments.and_then(|all| all.get(PRIORITY_ARGUMENT)?.parse().ok()).unwrap_or(0)
    }

    /// Returns true for a queue that reads the topic of its own name. Senders address the queue
    /// through that topic, whether or not the queue owns it.
    pub fn has_inbox(&self) -> bool {
        self.mode().is_queue() && self.topics.contains(&self.name)
    }

    /// Returns the settings of the queue that need a closed queue, each with its alternative.
    pub fn closed_settings(&self) -> Vec<(&'static str, &'static str)> {
        let mut settings = Vec::new();
        if self.settings().max_length.is_some() {
            settings.push(("--max-length", "use --max-length 0, and limit the backlog with --ttl"));
        }
        if self.settings().dead_letter_route.is_some() {
            let alternative =
                "use --dead-letter-exchange '', which keeps dead letters for a redrive";
            settings.push(("--dead-letter-exchange", alternative));
        }
        if self.mode().is_queue() && self.expire_after_idle_ms > 0 {
            settings.push(("x-expires", "create a queue without it, and delete that explicitly"));
        }
        if self.settings().returns_first {
            let alternative = "use --returned-first=false, so that old and new records take turns";
            settings.push(("--returned-first", alternative));
        }
        settings
    }

    /// Returns true if a queue that a member has just left must be deleted.
    pub(crate) fn has_ended(&self) -> bool {
        let Some(declaration) = &self.settings().declaration else { return false };
        let has_owner = self.members.iter().any(|member| member.queue_role() == QueueRole::Owner);
        if declaration.is_exclusive && !has_owner {
            return true;
        }
        declaration.is_auto_deleted && !self.has_consumers()
    }

    /// Fails if a new consumer and a present consumer exclude each other.
    pub(super) fn check_consumer(&self, new: &Member) -> Result<(), Rejection> {
        let is_exclusive = |member: &Member| member.queue_role() == QueueRole::ExclusiveConsumer;
        for other in self.consumers() {
            if other.id != new.id && (is_exclusive(new) || is_exclusive(other)) {
                let members = self.consumers().count() as u64;
                return Err(Rejection::GroupNotEmpty { group: self.name.clone(), members });
            }
        }
        Ok(())
    }
}

/// Returns the [unique name](crate::cluster::command::User::unique_name) of the user for whom the
/// server has generated a queue name. Such a name consists of a prefix, a random part without dots,
/// a dot, and that unique name.
pub fn user_of_generated(name: &str) -> Option<&str> {
    let rest = name.strip_prefix(GENERATED_PREFIX).or_else(|| name.strip_prefix(REPLY_PREFIX))?;
    Some(rest.split_once('.')?.1)
}

/// Returns the level of a priority, in a queue whose highest priority is `max`. Each level needs
/// a topic, so the priorities above `exact_max` share at most ten further levels evenly.
///
/// `exact_max` is [`EXACT_PRIORITY_MAX`], or 0 in a queue that was created before level 4.
pub fn priority_level(priority: u8, max: u8, exact_max: u8) -> u8 {
    const SHARED_LEVELS: u32 = 10;
    let priority = priority.min(max);
    if priority <= exact_max {
        return priority;
    }
    let sharing = u32::from(max - exact_max).max(SHARED_LEVELS);
    exact_max + (u32::from(priority - exact_max) * SHARED_LEVELS).div_ceil(sharing) as u8
}

/// Returns the topic in which a declared queue keeps the records of a [level](priority_level).
pub fn priority_topic(queue: &str, priority: u8) -> String {
    if priority == 0 { queue.to_owned() } else { format!("{queue}{PRIORITY_INFIX}{priority}") }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::types::Level;

    use super::*;
    use crate::cluster::command::{Command, CommandKind};
    use crate::group::{AlterGroup, CreateGroup, StoredGroup};

    #[test]
    fn a_processing_timeout_is_stored_only_after_the_upgrade() {
        let queue = Group { kind: QueueSettings::default().into(), ..Group::default() };
        for (level, expected) in
            [(Level::FIRST, None), (Level::SECOND, Some(ProcessingTimeout::DEFAULT))]
        {
            let group = StoredGroup::of_new(&queue, level);
            assert_eq!(group.to_group().settings().processing_timeout, expected);
            let create = CommandKind::CreateGroup(CreateGroup { group });
            assert_eq!(Command::from(create).level(), level);
            let alter = AlterGroup { processing_timeout: expected, ..AlterGroup::default() };
            assert_eq!(Command::from(CommandKind::AlterGroup(alter)).level(), level);
        }
    }

    #[test]
    fn the_levels_of_priorities_have_no_gaps_and_fit_their_queue() {
        for exact_max in [0, EXACT_PRIORITY_MAX] {
            for max in 0..=u8::MAX {
                let level = |priority| priority_level(priority, max, exact_max);
                assert!((0..u8::MAX).all(|it| level(it + 1) - level(it) <= 1), "{max}");
                assert!((0..=max.min(exact_max)).all(|it| level(it) == it), "{max}");
                assert_eq!(level(u8::MAX), max.min(exact_max + 10));
            }
        }
        // The stored queues of version 0.1 depend on these values.
        assert_eq!([1, 25, 26].map(|it| priority_level(it, 255, 0)), [1, 1, 2]);
    }
}
