//! Queues that are created and deleted together with their topics, as AMQP clients declare them.
//!
//! With two commands, a failure in between would leave a topic without its queue. Nothing would
//! ever delete such a topic, and applications create thousands of temporary queues.

use std::sync::Arc;

use prost::Message;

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
    pub(super) fn create_queue(
        &mut self,
        create: &CreateQueue,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        // The steps change a copy, so that a rejected command changes nothing.
        let mut next = self.clone();
        next.create_group(&create.queue, time_ms)?;
        for topic in &create.topics {
            next.create_topic(topic)?;
        }
        next.groups.group_mut(create.queue.group.id)?.members.extend(create.owner.clone());
        *self = next;
        Ok(0)
    }

    /// Deletes a group, and the bindings that lead to it.
    pub(super) fn delete_group(&mut self, delete: DeleteGroup) -> Result<CommandResult, Rejection> {
        if delete.with_topics && self.groups.get(delete.id).is_some_and(|it| !self.owns_topics(it))
        {
            let text = "the queue is moving to another cluster, or has moved; delete it there";
            return Err(Rejection::Invalid(text.to_owned()));
        }
        let group = self.groups.delete(delete)?;
        self.exchanges.forget_queue(&group.name);
        if delete.with_topics {
            for name in group.topics.iter().filter(|topic| group.is_own_topic(topic)) {
                // DURABILITY: another group still needs the records of such a topic.
                let is_shared = self.other_reader(&group, name).is_some();
                if !is_shared && let Some(id) = self.topic_named(name).map(|topic| topic.id) {
                    self.delete_topic(id)?;
                }
            }
        }
        if group.is_local() {
            // A topic that outlives its queue is an ordinary topic, which links must copy.
            for name in group.topics.iter().filter(|topic| group.is_own_topic(topic)) {
                let Some(id) = self.topic_named(name).map(|topic| topic.id) else { continue };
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
            if queue.has_ended() && self.owns_topics(queue) {
                self.delete_group(DeleteGroup::forced(id, true))?;
            }
        }
        Ok(0)
    }

    /// Returns another group that names a topic of a queue, and so keeps the topic from ending with
    /// the queue. The topic of a temporary queue ends in any case.
    pub fn other_reader(&self, queue: &Group, topic: &str) -> Option<&Arc<Group>> {
        if queue.is_temporary() {
            return None;
        }
        self.groups.iter().find(|other| {
            other.id != queue.id
                && other.mode() != Mode::Link
                && other.topics.iter().any(|name| name == topic)
        })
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
            && self.queue_of_topic(&topic.name).is_none()
        {
            self.check_unbound(&topic.name)?;
        }
        self.delete_topic(id)
    }

    /// Returns the declared queue that has only this topic, and cannot work without it.
    pub(super) fn queue_of_topic(&self, topic: &str) -> Option<Id> {
        let queue = self.groups.named(topic)?;
        if queue.declaration.is_none() || queue.topics != [topic] {
            return None;
        }
        Some(queue.id)
    }

    /// Returns true if this cluster accepts the records of all topics that a queue names.
    ///
    /// DURABILITY: consumers leave a queue when it moves to another cluster. That must not delete
    /// records which the other cluster has yet to copy.
    pub fn owns_topics(&self, queue: &Group) -> bool {
        let mut topics = queue.topics.iter().filter_map(|name| self.topic_named(name));
        topics.all(Topic::accepts_records)
    }
}
