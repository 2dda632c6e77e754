//! The topics in the metadata.
//!
//! Each command creates a new state, and many tasks look at each state. If any of them copied or
//! visited all topics, a new topic would cost more with each topic that exists. So the maps are
//! persistent, the totals are kept up to date, and a state knows which topics have changed last.
//!
//! # Invariants
//! * Deleted topics leave nothing behind, so that the metadata does not grow forever. Topic numbers
//!   only increase, so a missing topic with a low number is known to be deleted.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use uuid::Uuid;

use super::command::{Id, Partition, Topic, topic_id, topic_number};
use super::placement::{Counts, desired_nodes};

/// Number of changes whose topics are remembered.
const HISTORY_MAX: usize = 256;

/// All topics. Clones share the topics that have not changed.
///
/// * Names, ids and roots are unique.
/// * The numbers in the ids only increase, so no id is used twice.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Topics {
    by_id: RedBlackTreeMapSync<Id, Topic>,
    by_name: RedBlackTreeMapSync<String, Id>,
    by_root: RedBlackTreeMapSync<Id, Id>,
    /// See [`Checkpoint::deleted_below`](super::command::Checkpoint::deleted_below).
    deleted_below: u64,
    /// As of the last call of [`Self::update_totals`].
    totals: Totals,
    history: History,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Totals {
    partitions: usize,
    replicas: Counts,
    /// The topics that have or had a role in a link, or skips.
    linked: RedBlackTreeSetSync<Id>,
}

/// The last changes. They are not replicated, so all histories count as equal.
#[derive(Debug, Clone, Default)]
struct History {
    /// Clones share this allocation. The history of a restored checkpoint begins again.
    origin: Arc<()>,
    /// The number of all changes.
    count: u64,
    /// The changed topics, the newest first.
    last: Arc<VecDeque<Id>>,
}

impl PartialEq for History {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for History {}

impl History {
    fn note(&mut self, topic: Id) {
        let last = Arc::make_mut(&mut self.last);
        last.truncate(HISTORY_MAX - 1);
        last.push_front(topic);
        self.count += 1;
    }
}

impl Totals {
    fn add(&mut self, topic: &Topic) {
        self.partitions += topic.partitions.len();
        topic.partitions.iter().for_each(|partition| self.replicas.add(&desired_nodes(partition)));
        if topic.role.version > 0 || topic.has_skips() {
            self.linked.insert_mut(topic.id);
        }
    }

    fn remove(&mut self, topic: &Topic) {
        self.partitions -= topic.partitions.len();
        for partition in &topic.partitions {
            self.replicas.remove(&desired_nodes(partition));
        }
        self.linked.remove_mut(&topic.id);
    }
}

impl Topics {
    /// Restores the topics of a checkpoint.
    pub(super) fn of(topics: Vec<Topic>, deleted_below: u64) -> Self {
        let mut all = Self { deleted_below, ..Self::default() };
        for topic in topics {
            all.totals.add(&topic);
            all.insert(topic);
        }
        all
    }

    /// Returns the topics that were created, deleted or maybe changed since an `earlier` version.
    /// Returns `None` if that version is too old.
    pub(super) fn changed_since(&self, earlier: &Self) -> Option<BTreeSet<Id>> {
        let History { origin, count, last } = &self.history;
        let changes = count.checked_sub(earlier.history.count)? as usize;
        if !Arc::ptr_eq(origin, &earlier.history.origin) {
            // One version was restored from a checkpoint, so the counts cannot be compared.
            return None;
        }
        if changes > last.len() {
            return None;
        }
        Some(last.range(..changes).copied().collect())
    }

    /// Updates the totals at the end of a command. `earlier` are the topics before the command.
    pub(crate) fn update_totals(&mut self, earlier: &Self) {
        let changed = match self.changed_since(earlier) {
            Some(changed) => changed,
            None => self.by_id.keys().chain(earlier.by_id.keys()).copied().collect(),
        };
        for id in changed {
            if let Some(topic) = earlier.by_id.get(&id) {
                self.totals.remove(topic);
            }
            if let Some(topic) = self.by_id.get(&id) {
                self.totals.add(topic);
            }
        }
    }

    /// Returns the topics, by id.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Topic> {
        self.by_id.values()
    }

    /// Returns the topics by name, starting at `from`.
    pub(super) fn named_from(&self, from: &str) -> impl Iterator<Item = &Topic> {
        let names = self.by_name.range(from.to_owned()..);
        names.map(|(_, id)| &self.by_id[id])
    }

    pub(super) fn get(&self, id: &Id) -> Option<&Topic> {
        self.by_id.get(id)
    }

    /// Returns the topics that have or had a role in a link, by id.
    pub(super) fn linked(&self) -> impl Iterator<Item = &Topic> {
        self.totals.linked.iter().filter_map(|id| self.get(id))
    }

    /// Returns a topic for changes that keep its name and its root.
    pub(crate) fn get_mut(&mut self, id: &Id) -> Option<&mut Topic> {
        self.history.note(*id);
        self.by_id.get_mut(id)
    }

    /// Changes each partition of all topics, in the order of their ids.
    pub(super) fn change_partitions(&mut self, mut change: impl FnMut(&mut Partition)) {
        for id in self.by_id.clone().keys() {
            self.get_mut(id).expect("the topic exists").partitions.iter_mut().for_each(&mut change);
        }
    }

    pub(super) fn contains(&self, id: &Id) -> bool {
        self.by_id.contains_key(id)
    }

    pub(super) fn named(&self, name: &str) -> Option<&Topic> {
        self.by_name.get(name).map(|id| &self.by_id[id])
    }

    pub(super) fn with_root(&self, root: &Id) -> Option<&Topic> {
        self.by_root.get(root).map(|id| &self.by_id[id])
    }

    /// Returns the number of partitions of all topics.
    pub(super) fn partitions(&self) -> usize {
        self.totals.partitions
    }

    /// Returns the replicas of all topics on each node, after all current moves.
    pub(super) fn replicas(&self) -> &Counts {
        &self.totals.replicas
    }

    pub(super) fn deleted_below(&self) -> u64 {
        self.deleted_below
    }

    /// Returns true if the topic was deleted. Returns false if it may be created later.
    pub(super) fn is_deleted(&self, id: Id) -> bool {
        topic_number(id) < self.deleted_below && !self.contains(&id)
    }

    /// Returns the id for a new topic.
    pub(super) fn next_id(&self, random: Uuid) -> Id {
        let last = self.by_id.last().map(|(id, _)| topic_number(*id));
        topic_id(last.map_or(0, |last| last + 1).max(self.deleted_below), random)
    }

    /// Adds a topic with a new id and a new name.
    pub(super) fn insert(&mut self, topic: Topic) {
        self.history.note(topic.id);
        self.by_name.insert_mut(topic.name.clone(), topic.id);
        self.by_root.insert_mut(topic.root, topic.id);
        self.by_id.insert_mut(topic.id, topic);
    }

    /// Removes a topic, so that it [counts as deleted](Self::is_deleted).
    pub(super) fn remove(&mut self, id: &Id) -> Option<Topic> {
        let topic = self.by_id.get(id)?.clone();
        self.history.note(*id);
        self.by_id.remove_mut(id);
        self.by_name.remove_mut(&topic.name);
        self.by_root.remove_mut(&topic.root);
        self.deleted_below = self.deleted_below.max(topic_number(*id) + 1);
        Some(topic)
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::types::{NodeId, ReplicaId};

    use super::*;

    fn on(node: u64) -> Vec<u64> {
        vec![ReplicaId::new(NodeId(node), 1).0]
    }

    /// Executes a command, and compares the totals with those of a checkpoint.
    fn execute(topics: &mut Topics, command: impl FnOnce(&mut Topics)) -> Option<BTreeSet<Id>> {
        let earlier = topics.clone();
        command(topics);
        topics.update_totals(&earlier);
        let restored = Topics::of(topics.iter().cloned().collect(), topics.deleted_below);
        assert_eq!(topics.totals, restored.totals);
        assert_eq!(restored.changed_since(&earlier), None);
        topics.changed_since(&earlier)
    }

    #[test]
    fn the_totals_and_the_history_follow_each_change() {
        let mut topics = Topics::default();
        let mut id = Id::default();
        for n in 0..HISTORY_MAX + 2 {
            id = topics.next_id(Uuid::nil());
            let partitions = vec![Partition { replicas: on(1), ..Partition::default() }];
            let topic = Topic { id, name: n.to_string(), partitions, ..Topic::default() };
            assert_eq!(execute(&mut topics, |all| all.insert(topic)), Some([id].into()));
        }
        let link = |all: &mut Topics| all.get_mut(&id).unwrap().role.version = 1;
        assert_eq!(execute(&mut topics, link), Some([id].into()));
        assert_eq!(topics.linked().count(), 1);
        assert_eq!(execute(&mut topics, |all| drop(all.remove(&id))), Some([id].into()));
        let move_all = |all: &mut Topics| all.change_partitions(|one| one.replicas = on(2));
        assert_eq!(execute(&mut topics, move_all), None);
        assert_eq!(execute(&mut topics, |_| {}), Some([].into()));
    }
}
