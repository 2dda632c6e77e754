//! The topics in the metadata.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use uuid::Uuid;

use super::command::{Id, Partition, Topic, topic_id, topic_number};

/// All topics. Clones share them until they change.
///
/// * Names and ids are unique.
/// * The numbers in the ids only increase, so no id is used twice.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Topics {
    by_id: Arc<BTreeMap<Id, Arc<Topic>>>,
    by_name: Arc<BTreeMap<Arc<str>, Id>>,
    /// Number of partitions of all topics.
    partitions: usize,
    /// See [`Checkpoint::deleted_below`](super::command::Checkpoint::deleted_below).
    deleted_below: u64,
}

impl Topics {
    /// Restores the topics of a checkpoint.
    pub(super) fn of(topics: Vec<Topic>, deleted_below: u64) -> Self {
        let mut all = Self { deleted_below, ..Self::default() };
        topics.into_iter().for_each(|topic| all.insert(topic));
        all
    }

    /// Returns true if no topic has changed since one of the two was cloned from the other.
    pub(super) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.by_id, &other.by_id)
    }

    /// Returns the topics that `other` lacks, or that may have changed since one of the two was cloned from the other.
    pub(super) fn not_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Topic> {
        let mut others = other.by_id.iter().peekable();
        let differing = self.by_id.iter().filter(move |(id, topic)| {
            while others.next_if(|(other, _)| other < id).is_some() {}
            !others.peek().is_some_and(|(_, other)| Arc::ptr_eq(topic, other))
        });
        differing.map(|(_, topic)| &**topic)
    }

    /// Returns the topics, by id.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Topic> {
        self.by_id.values().map(|topic| &**topic)
    }

    /// Returns the topics by name, starting at `from`.
    pub(super) fn named_from(&self, from: &str) -> impl Iterator<Item = &Topic> {
        let names = self.by_name.range::<str, _>((Bound::Included(from), Bound::Unbounded));
        names.map(|(_, id)| &*self.by_id[id])
    }

    pub(super) fn get(&self, id: &Id) -> Option<&Topic> {
        self.by_id.get(id).map(|topic| &**topic)
    }

    /// Returns a topic for changes that keep its name and its number of partitions.
    pub(super) fn get_mut(&mut self, id: &Id) -> Option<&mut Topic> {
        Arc::make_mut(&mut self.by_id).get_mut(id).map(Arc::make_mut)
    }

    /// Returns all topics for such changes.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Topic> {
        Arc::make_mut(&mut self.by_id).values_mut().map(Arc::make_mut)
    }

    pub(super) fn contains(&self, id: &Id) -> bool {
        self.by_id.contains_key(id)
    }

    pub(super) fn named(&self, name: &str) -> Option<&Topic> {
        self.by_name.get(name).map(|id| &*self.by_id[id])
    }

    /// Returns the number of partitions of all topics.
    pub(super) fn partitions(&self) -> usize {
        self.partitions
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
        let last = self.by_id.last_key_value().map(|(id, _)| topic_number(*id));
        topic_id(last.map_or(0, |last| last + 1).max(self.deleted_below), random)
    }

    /// Adds a topic with a new id and a new name.
    pub(super) fn insert(&mut self, topic: Topic) {
        self.partitions += topic.partitions.len();
        Arc::make_mut(&mut self.by_name).insert(topic.name.as_str().into(), topic.id);
        Arc::make_mut(&mut self.by_id).insert(topic.id, Arc::new(topic));
    }

    /// Adds partitions to an existing topic.
    pub(super) fn extend(&mut self, id: &Id, partitions: Vec<Partition>) {
        self.partitions += partitions.len();
        self.get_mut(id).expect("the topic exists").partitions.extend(partitions);
    }

    pub(super) fn remove(&mut self, id: &Id) -> Option<Arc<Topic>> {
        let topic = Arc::make_mut(&mut self.by_id).remove(id)?;
        Arc::make_mut(&mut self.by_name).remove(topic.name.as_str());
        self.partitions -= topic.partitions.len();
        self.deleted_below = self.deleted_below.max(topic_number(*id) + 1);
        Some(topic)
    }
}
