//! The definitions of a cluster, whether they come from a file or from the cluster itself.
//!
//! # Invariants
//! * Values have one spelling, so equal definitions compare equal.
//! * `line` is the line of an object in its file, and 0 for an object of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use quipu_api::group::arguments;
use quipu_client::GroupStart;
use quipu_engine::partition::FAILURES_MAX;
use quipu_protocol::proto::v1::{
    self as api, DeadLetterRoute, Declaration, ExchangeType, GroupMode, MaxLength, Permission,
};

/// The attempts of a quorum queue without a delivery limit, which still counts its deliveries.
const UNREACHABLE_ATTEMPTS: u32 = 1 << 31;

/// The permissions with their keys, which are the options of `quipu user grant`.
pub(super) const PERMISSIONS: [(&str, Permission); 7] = [
    ("read", Permission::Read),
    ("write", Permission::Write),
    ("manage", Permission::Manage),
    ("group", Permission::Group),
    ("describe", Permission::Describe),
    ("create", Permission::Create),
    ("transactional-id", Permission::TransactionalId),
];
/// The permissions that need no name.
pub(super) const ROLES: [(&str, Permission); 2] =
    [("monitor", Permission::Monitor), ("admin", Permission::Admin)];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Topic,
    Group,
    Queue,
    Exchange,
    User,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Definitions {
    /// The kinds that have a section, even an empty one. `--prune` deletes only those.
    pub(super) kinds: BTreeSet<Kind>,
    /// The topics, without mirrors and the topics that queues own.
    pub(super) topics: BTreeMap<String, Topic>,
    /// Groups and queues, which share their names.
    pub(super) groups: BTreeMap<String, Group>,
    pub(super) exchanges: BTreeMap<String, Exchange>,
    pub(super) users: BTreeMap<String, User>,
    /// True if applications declare these objects, so that the user cannot correct them.
    pub(super) is_imported: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Topic {
    pub(super) line: usize,
    /// `None` for the server's default in a new topic, and for any number in an existing one.
    pub(super) partitions: Option<u32>,
    /// Like `partitions`.
    pub(super) replicas: Option<u32>,
    /// The chosen settings.
    pub(super) config: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Group {
    pub(super) line: usize,
    pub(super) mode: GroupMode,
    pub(super) own_topic: Option<Topic>,
    /// The topics and patterns, without those that the queue owns.
    pub(super) topics: Vec<String>,
    /// The filters that are not empty, by topic or pattern.
    pub(super) filters: BTreeMap<String, String>,
    /// The start in topics that the group does not read yet, with its text in the file. `None` for
    /// the earliest offset.
    pub(super) from: Option<(GroupStart, String)>,
    /// `None` for the default, and in a queue.
    pub(super) session_timeout_ms: Option<u32>,
    /// 0 for never, and in a queue.
    pub(super) idle_expiry_ms: u64,
    pub(super) amqp: Option<Declaration>,
    pub(super) settings: QueueSettings,
    /// The settings without any line in the file, which can result from the declaration.
    pub(super) defaults: QueueSettings,
}

/// The settings of a queue that can be changed.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct QueueSettings {
    /// 0 for no limit.
    pub(super) max_attempts: u32,
    pub(super) ttl_ms: u64,
    /// `None` for the default, which depends on whether the queue has a webhook.
    pub(super) breaker: Option<u32>,
    pub(super) max_length: Option<MaxLength>,
    pub(super) returned_first: bool,
    pub(super) route: Option<DeadLetterRoute>,
    /// Present if the queue has a declaration.
    pub(super) processing_timeout_ms: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Exchange {
    pub(super) line: usize,
    pub(super) settings: api::Exchange,
    /// The bindings from this exchange, with their lines.
    pub(super) bindings: BTreeMap<Binding, usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Binding {
    pub(super) is_to_exchange: bool,
    pub(super) destination: String,
    pub(super) key: String,
    pub(super) headers: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct User {
    pub(super) line: usize,
    pub(super) grants: BTreeSet<(Permission, String)>,
    pub(super) identities: BTreeSet<String>,
    /// All fields are set, and 0 means no limit.
    pub(super) quota: api::Quota,
}

impl Kind {
    pub(super) const ALL: [Self; 5] =
        [Self::Topic, Self::Group, Self::Queue, Self::Exchange, Self::User];

    pub(super) fn name(self) -> &'static str {
        self.section().trim_end_matches('s')
    }

    pub(super) fn section(self) -> &'static str {
        match self {
            Self::Topic => "topics",
            Self::Group => "groups",
            Self::Queue => "queues",
            Self::Exchange => "exchanges",
            Self::User => "users",
        }
    }
}

impl Group {
    /// Creates the queue that results from a declaration, and returns its name in the cluster.
    pub(super) fn declared(
        mut declaration: Declaration,
    ) -> Result<(String, Self), quipu_api::Error> {
        let preview = arguments::preview(&declaration)?;
        let settings = QueueSettings::of(&preview);
        let stored = preview.declaration.unwrap_or_default();
        declaration.virtual_host = stored.virtual_host;
        let queue = Self {
            mode: GroupMode::Queue,
            own_topic: Some(Topic::default()),
            amqp: Some(declaration),
            defaults: settings.clone(),
            settings,
            ..Self::default()
        };
        Ok((preview.name, queue))
    }

    pub(super) fn kind(&self) -> Kind {
        if crate::group::is_queue(self.mode) { Kind::Queue } else { Kind::Group }
    }

    /// Returns the topics and patterns that can have a filter. `name` is that of the group.
    pub(super) fn entries<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let own = self.own_topic.is_some().then_some(name);
        own.into_iter().chain(self.topics.iter().map(String::as_str))
    }

    pub(super) fn filter(&self, entry: &str) -> &str {
        self.filters.get(entry).map_or("", String::as_str)
    }

    /// Returns the filter of all topics, which can be empty, or `None` if their filters differ.
    pub(super) fn common_filter<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        let first = self.filter(self.entries(name).next()?);
        self.entries(name).all(|entry| self.filter(entry) == first).then_some(first)
    }
}

impl QueueSettings {
    pub(super) fn of(queue: &api::Group) -> Self {
        Self {
            max_attempts: match queue.max_attempts {
                Some(UNREACHABLE_ATTEMPTS) => 0,
                given => given.unwrap_or(FAILURES_MAX),
            },
            ttl_ms: queue.ttl_ms(),
            breaker: queue.breaker_failures.filter(|failures| *failures > 0),
            max_length: queue.max_length,
            returned_first: queue.returned_first(),
            route: queue.dead_letter_route.clone(),
            processing_timeout_ms: queue.declaration.as_ref().and(queue.processing_timeout_ms),
        }
    }

    /// Returns true if a setting requires a single partition that the queue owns.
    pub(super) fn is_closed(&self) -> bool {
        self.max_length.is_some() || self.returned_first || self.route.is_some()
    }
}

impl Default for QueueSettings {
    fn default() -> Self {
        Self::of(&api::Group::default())
    }
}

impl Exchange {
    /// Returns an exchange that always exists, like `amq.topic`, if `name` is that of one.
    pub(super) fn predeclared(name: &str) -> Option<Self> {
        let exchange = quipu_engine::cluster::command::Exchange::predeclared(name)?;
        Some(Self { settings: quipu_api::exchange::shown(&exchange), ..Self::default() })
    }
}

impl Binding {
    /// Returns the part that an exchange does not compare. It is no mistake, because AMQP clients
    /// create such bindings, and a dump must stay applicable.
    pub(super) fn ignored_by(&self, kind: ExchangeType) -> Option<&'static str> {
        let key =
            !self.key.is_empty() && matches!(kind, ExchangeType::Fanout | ExchangeType::Headers);
        let headers = !self.headers.is_empty() && kind != ExchangeType::Headers;
        match (key, headers) {
            (true, true) => Some("key and the headers"),
            (true, false) => Some("key"),
            (false, true) => Some("headers"),
            (false, false) => None,
        }
    }

    pub(super) fn message(&self, source: &str) -> api::Binding {
        api::Binding {
            source: source.to_owned(),
            destination: self.destination.clone(),
            to_exchange: self.is_to_exchange,
            key: self.key.clone(),
            arguments: self.headers.clone().into_iter().collect(),
        }
    }
}

impl User {
    pub(super) fn creation(&self, name: &str) -> api::CreateUserRequest {
        api::CreateUserRequest {
            name: name.to_owned(),
            grants: self.grants.iter().map(grant).collect(),
            tokens: Vec::new(),
            identities: self.identities.iter().cloned().collect(),
            quota: Some(self.quota),
        }
    }
}

pub(super) fn grant((permission, name): &(Permission, String)) -> api::Grant {
    api::Grant { permission: (*permission).into(), name: name.clone() }
}

/// Sets the missing limits of a quota to 0.
pub(super) fn complete(quota: api::Quota) -> api::Quota {
    api::Quota {
        write_bytes_per_second: Some(quota.write_bytes_per_second()),
        read_bytes_per_second: Some(quota.read_bytes_per_second()),
        connections: Some(quota.connections()),
        calls: Some(quota.calls()),
        partitions: Some(quota.partitions()),
        groups: Some(quota.groups()),
        stored_bytes: Some(quota.stored_bytes()),
    }
}
