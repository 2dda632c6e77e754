//! The topics that queues own, and the settings that a queue may combine.
//!
//! One command creates a queue with its topics, and one deletes them. With two, a failure in
//! between would leave a topic that nothing ever deletes.
//!
//! RabbitMQ's settings exist only on a *closed* queue, which has the shape of an AMQP declaration:
//! see [`State::conflicts_of`].

use std::sync::Arc;

use prost::Message;
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;

use super::command::{CreateTopic, Id, Topic};
use super::error::Rejection;
use super::state::{CommandResult, State};
use crate::group::{CreateGroup, DeleteGroup, Group, LeaveGroups, Member, Mode};

/// Creates a queue and its topics.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateQueue {
    #[prost(message, required, tag = "1")]
    pub queue: CreateGroup,
    #[prost(message, repeated, tag = "2")]
    pub topics: Vec<CreateTopic>,
    /// The first member of an exclusive queue: see [`crate::group::QueueRole::Owner`].
    #[prost(message, optional, tag = "3")]
    pub owner: Option<Member>,
}

impl State {
    /// Returns the queue that owns a topic.
    pub fn owner_of(&self, topic: &Topic) -> Option<&Arc<Group>> {
        // A queue gives a topic up by unsubscribing.
        self.groups.get(topic.owner?).filter(|queue| queue.topics.contains(&topic.name))
    }

    /// Returns the topic with this name, if the queue owns it.
    pub fn own_topic(&self, queue: &Group, name: &str) -> Option<&Topic> {
        let topic = self.topic_named(name)?;
        (self.owner_of(topic)?.id == queue.id).then_some(topic)
    }

    pub fn own_topics<'a>(&'a self, queue: &'a Group) -> impl Iterator<Item = &'a Topic> {
        queue.topics.iter().filter_map(|name| self.own_topic(queue, name))
    }

    /// Describes each pair of settings that a queue may not combine, and the alternative. Only a
    /// queue that has lost a topic can have such a pair.
    pub fn conflicts_of(&self, queue: &Group) -> Vec<String> {
        let mut conflicts = Vec::new();
        for (setting, alternative) in queue.closed_settings() {
            for other in self.open_settings(queue) {
                let name = &queue.name;
                conflicts.push(format!(
                    "queue {name} cannot combine {setting} with {other}; do without the latter, or \
                     {alternative}"
                ));
            }
        }
        conflicts
    }

    /// Returns the settings that keep a queue from being closed.
    fn open_settings(&self, queue: &Group) -> Vec<String> {
        let any_topic = |has: fn(&Topic) -> bool| self.own_topics(queue).any(has);
        let mut settings = Vec::new();
        for (is_set, setting) in [
            (queue.mode() == Mode::KeyedQueue, "--keyed"),
            (queue.has_filter(), "--filter or an ending subscription"),
            (queue.settings().breaker_failures > 0, "--breaker above 0"),
            (any_topic(|topic| topic.partitions.len() > 1), "--partitions above 1"),
            (any_topic(Topic::is_compacted), "cleanup.policy=compact"),
            (any_topic(|topic| topic.settings.contains_key(REDRIVE_POLICY_KEY)), "a RedrivePolicy"),
        ] {
            if is_set {
                settings.push(setting.to_owned());
            }
        }
        for name in queue.topics.iter().filter(|name| self.own_topic(queue, name).is_none()) {
            settings.push(format!("--topic {name}, which it does not own"));
        }
        settings
    }

    /// Applies a change, unless it adds a [conflict](Self::conflicts_of) to the group `id`.
    pub(super) fn change_group(
        &mut self,
        id: Id,
        change: impl FnOnce(&mut Self) -> Result<CommandResult, Rejection>,
    ) -> Result<CommandResult, Rejection> {
        // The steps change a copy, so that a rejected command changes nothing.
        let mut next = self.clone();
        let result = change(&mut next)?;
        let group = next.groups.get(id).expect("the change has succeeded");
        let known = self.groups.get(id).map_or_default(|it| self.conflicts_of(it));
        if let Some(new) = next.conflicts_of(group).into_iter().find(|it| !known.contains(it)) {
            return Err(Rejection::Invalid(new));
        }
        *self = next;
        Ok(result)
    }

    /// Like [`Self::change_group`], for the owner of a topic.
    pub(super) fn change_topic(
        &mut self,
        id: Id,
        change: impl FnOnce(&mut Self) -> Result<CommandResult, Rejection>,
    ) -> Result<CommandResult, Rejection> {
        match self.topic(id).and_then(|topic| self.owner_of(topic)) {
            Some(queue) => self.change_group(queue.id, change),
            None => change(self),
        }
    }

    pub(super) fn create_queue(
        &mut self,
        create: &CreateQueue,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        let queue = &create.queue.group;
        self.change_group(queue.id, |next| {
            next.create_group(&create.queue, time_ms)?;
            for topic in &create.topics {
                next.check_partition_quotas(&queue.name, topic.partitions.len())?;
                next.create_topic(topic)?;
            }
            next.groups.group_mut(queue.id)?.members.extend(create.owner.clone());
            Ok(0)
        })
    }

    /// Deletes a group, and the bindings that lead to it.
    pub(crate) fn delete_group(&mut self, delete: DeleteGroup) -> Result<CommandResult, Rejection> {
        let own = self.groups.get(delete.id).into_iter().flat_map(|group| self.own_topics(group));
        let own: Vec<_> = own.map(|topic| (topic.id, topic.name.clone())).collect();
        let group = self.groups.delete(delete)?;
        self.exchanges.forget_queue(&group.name);
        for (id, name) in own {
            // DURABILITY: without the operator's consent, another group keeps its records.
            let is_needed =
                !delete.with_shared_topics && !self.other_readers(&group, &name).is_empty();
            if delete.with_topics && !is_needed {
                self.delete_topic(id)?;
            } else {
                // A topic that outlives its queue is an ordinary topic, which a standby must copy.
                self.topics.get_mut(&id).expect("the topic was just found").config.is_local = false;
            }
        }
        Ok(0)
    }

    /// Removes members, and deletes each queue that ends with one of them.
    pub(super) fn leave_groups(
        &mut self,
        leave: &LeaveGroups,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        for id in self.groups.leave(leave, time_ms) {
            let Some(queue) = self.groups.get(id) else { continue };
            if queue.has_ended() {
                self.delete_group(DeleteGroup::forced(id, true))?;
            }
        }
        Ok(0)
    }

    /// Returns the other groups that name a topic of a queue, and so keep the topic from ending
    /// with the queue. The topic of a temporary queue ends in any case.
    pub fn other_readers(&self, queue: &Group, topic: &String) -> Vec<&str> {
        if queue.is_temporary() {
            return Vec::new();
        }
        let others = self.groups.iter().filter(|it| it.id != queue.id && it.mode() != Mode::Link);
        others.filter(|other| other.topics.contains(topic)).map(|other| &*other.name).collect()
    }

    /// Checks that the queue with this name, if there is one, may lose the topic of the same name.
    ///
    /// # Errors
    /// The queue has a binding. Its exchange would refuse records, also for all other queues.
    pub fn check_unbound(&self, queue: &str) -> Result<(), Rejection> {
        let Some(binding) = self.exchanges.bindings_to(queue, false).pop() else { return Ok(()) };
        Err(Rejection::Invalid(format!(
            "the queue {queue:?} needs the topic of its name for the records of exchange {:?}; \
             first delete the queue, or remove its bindings with `quipu exchange unbind`",
            binding.source
        )))
    }

    /// Deletes a topic, unless that would leave a bound queue without its topic.
    pub(super) fn delete_unbound_topic(&mut self, id: Id) -> Result<CommandResult, Rejection> {
        if let Some(topic) = self.topic(id)
            && self.queue_ending_with(id).is_none()
        {
            self.check_unbound(&topic.name)?;
        }
        self.delete_topic(id)
    }

    /// Returns the owner of a topic, if it has no other topic and so cannot work without this one.
    pub(super) fn queue_ending_with(&self, topic: Id) -> Option<Id> {
        let queue = self.owner_of(self.topic(topic)?)?;
        (queue.topics == [&*queue.name]).then_some(queue.id)
    }
}
