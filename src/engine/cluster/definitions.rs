//! The definitions that a primary shares with its standby.
//!
//! The two clusters number their topics independently, so definitions name each topic by its
//! [root](Topic::root). Nodes, placement, members, and exclusive and auto-delete queues stay local.
//!
//! A change must not cost more in a cluster with many definitions, so the primary usually sends
//! only a [`Difference`]. [`sync`](super::sync) applies it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use quipu_protocol::types::Level;

use super::command::{Id, PartitionAddition, Topic, TopicConfig, Topology, User};
use super::exchanges::Exchanges;
use super::state::State;
use super::timeline::ClockJump;
use crate::group::{Group, StoredGroup};

/// Everything that a standby copies from the metadata of its primary.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Definitions {
    #[prost(message, repeated, tag = "1")]
    pub topics: Vec<SharedTopic>,
    /// Their start offsets name the roots of topics.
    #[prost(message, repeated, tag = "2")]
    pub groups: Vec<StoredGroup>,
    #[prost(message, required, tag = "3")]
    pub topology: Topology,
    #[prost(message, repeated, tag = "4")]
    pub users: Vec<User>,
    /// See [`Checkpoint::used_names`](super::command::Checkpoint::used_names).
    #[prost(btree_map = "string, uint64", tag = "5")]
    pub used_names: BTreeMap<String, u64>,
    /// See [`Pair::copied_below`](super::command::Pair::copied_below).
    #[prost(uint64, tag = "6")]
    pub copied_below: u64,
}

/// What differs between two versions of the definitions.
///
/// * A definition that is only in `before` was removed.
/// * One that is in neither has not changed.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Difference {
    #[prost(message, required, tag = "1")]
    pub before: Definitions,
    #[prost(message, required, tag = "2")]
    pub after: Definitions,
}

/// The fields of a [`Topic`] that both clusters share.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SharedTopic {
    #[prost(message, required, tag = "1")]
    pub root: Id,
    /// The id in the primary, which names the logs that the standby copies.
    #[prost(message, optional, tag = "2")]
    pub primary_id: Option<Id>,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(uint32, tag = "4")]
    pub partition_count: u32,
    #[prost(message, required, tag = "5")]
    pub config: TopicConfig,
    #[prost(btree_map = "string, string", tag = "6")]
    pub settings: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "7")]
    pub additions: Vec<PartitionAddition>,
    #[prost(message, optional, tag = "8")]
    pub downtime: Option<ClockJump>,
    #[prost(message, optional, tag = "9")]
    pub owner: Option<Id>,
    /// The number of replicas in the primary. The standby uses it only for new partitions.
    #[prost(uint32, tag = "10")]
    pub replicas: u32,
    #[prost(bool, tag = "11")]
    pub has_default_replicas: bool,
}

impl Definitions {
    /// Removes what a standby at `level` cannot store. It follows after the standby's upgrade.
    pub fn limit_to(&mut self, level: Level) {
        if level < Level::SECOND {
            self.topics.iter_mut().for_each(|topic| topic.has_default_replicas = false);
            self.groups.iter_mut().for_each(|group| group.limit_to(level));
            self.topology.limit_to(level);
            self.used_names.clear();
            self.copied_below = 0;
        }
    }

    /// Returns each single definition, encoded as definitions that contain nothing else.
    pub fn each_encoded(self) -> impl Iterator<Item = Vec<u8>> {
        let Self { topics, groups, topology, users, used_names, copied_below } = self;
        let none = Self::default;
        let of_topology = |exchanges, bindings| Self {
            topology: Topology { exchanges, bindings },
            ..Self::default()
        };
        let topics = topics.into_iter().map(move |it| Self { topics: vec![it], ..none() });
        let groups = groups.into_iter().map(move |it| Self { groups: vec![it], ..none() });
        let users = users.into_iter().map(move |it| Self { users: vec![it], ..none() });
        let names =
            used_names.into_iter().map(move |it| Self { used_names: [it].into(), ..none() });
        let exchanges = topology.exchanges.into_iter().map(move |it| of_topology(vec![it], vec![]));
        let bindings = topology.bindings.into_iter().map(move |it| of_topology(vec![], vec![it]));
        let all = topics.chain(groups).chain(users).chain(names).chain(exchanges).chain(bindings);
        all.chain([Self { copied_below, ..none() }]).map(|single| single.encode_to_vec())
    }
}

impl SharedTopic {
    pub(super) fn of(topic: &Topic, primary_id: Option<Id>, replicas: u32) -> Self {
        Self {
            root: topic.root,
            primary_id,
            name: topic.name.clone(),
            partition_count: topic.partitions.len() as u32,
            config: topic.config,
            settings: topic.settings.clone(),
            additions: topic.additions.clone(),
            downtime: topic.downtime,
            owner: topic.owner,
            replicas,
            has_default_replicas: topic.has_default_replicas,
        }
    }
}

impl State {
    /// Returns the definitions of this cluster. Changes of members do not affect them.
    pub fn definitions(&self) -> Definitions {
        Definitions {
            topics: self.topics().filter_map(shared_topic).collect(),
            groups: self.groups.iter().filter_map(|group| self.shared_group(group)).collect(),
            topology: self.shared_exchanges().topology(),
            users: self.users().cloned().collect(),
            used_names: (*self.used_names).clone(),
            copied_below: self.pair.copied_below,
        }
    }

    /// Returns what has changed in the definitions since an `earlier` state, or `None` if that
    /// state is too old.
    pub fn difference_since(&self, earlier: &Self) -> Option<Difference> {
        let topics = self.topics.changed_since(&earlier.topics)?;
        Some(Difference {
            before: earlier.definitions_unlike(self, &topics),
            after: self.definitions_unlike(earlier, &topics),
        })
    }

    /// Returns the definitions that `other` lacks, or has with another value. Only these `topics`
    /// can differ.
    fn definitions_unlike(&self, other: &Self, topics: &BTreeSet<Id>) -> Definitions {
        let mut unlike = Definitions { copied_below: self.pair.copied_below, ..Default::default() };
        for id in topics {
            let [own, others] = [self, other].map(|state| state.topic(*id).and_then(shared_topic));
            unlike.topics.extend(own.filter(|own| Some(own) != others.as_ref()));
        }
        for group in self.groups.iter() {
            let others = other.groups.get(group.id);
            // The definition of a group contains the roots of its topics.
            if others.is_some_and(|others| Arc::ptr_eq(others, group))
                && !group.starts.iter().any(|start| topics.contains(&start.topic))
            {
                continue;
            }
            let others = others.and_then(|others| other.shared_group(others));
            unlike.groups.extend(self.shared_group(group).filter(|it| Some(it) != others.as_ref()));
        }
        if !self.exchanges.is_clone_of(&other.exchanges)
            || !self.local_queues().eq(other.local_queues())
        {
            unlike.topology = self.shared_exchanges().without(&other.shared_exchanges());
        }
        if !Arc::ptr_eq(&self.users, &other.users) {
            let users = self.users().filter(|user| other.user(&user.name) != Some(user));
            unlike.users = users.cloned().collect();
        }
        if !Arc::ptr_eq(&self.used_names, &other.used_names) {
            for (name, skips) in self.used_names.iter() {
                if other.used_names.get(name) != Some(skips) {
                    unlike.used_names.insert(name.clone(), *skips);
                }
            }
        }
        unlike
    }

    fn shared_group(&self, group: &Group) -> Option<StoredGroup> {
        if group.is_local() || group.is_of_standby() {
            return None;
        }
        let root_of = |id| Some(self.topic(id).filter(|topic| topic.is_shared())?.root);
        Some(group.definition(root_of).into())
    }

    fn local_queues(&self) -> impl Iterator<Item = &String> {
        self.groups.iter().filter(|group| group.is_local()).map(|queue| &queue.name)
    }

    fn shared_exchanges(&self) -> Exchanges {
        let mut exchanges = self.exchanges.clone();
        // These queues will end with their clients, and take their bindings with them.
        self.local_queues().for_each(|queue| exchanges.forget_queue(queue));
        exchanges
    }
}

fn shared_topic(topic: &Topic) -> Option<SharedTopic> {
    let replicas = topic.partitions[0].desired_replicas().len() as u32;
    topic.is_shared().then(|| SharedTopic::of(topic, Some(topic.id), replicas))
}
