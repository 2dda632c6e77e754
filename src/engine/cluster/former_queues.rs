//! The rules for queues in logs that predate [`Topic::owner`].
//!
//! DURABILITY: a node replays its log at each start, so an old command must keep its outcome. These
//! rules apply until the first newer command, which assigns the owners once.

use super::State;
use super::command::{Id, Topic};
use crate::group::{Group, PRIORITY_INFIX, StoredGroup, priority_topic};

impl State {
    pub(super) fn assign_owners(&mut self) {
        let owners = self.topics().filter_map(|topic| Some((topic.id, self.owner_by_name(topic)?)));
        for (id, owner) in owners.collect::<Vec<_>>() {
            self.topics.get_mut(&id).expect("the topic was just found").owner = Some(owner);
        }
        self.has_owners = true;
    }

    pub(super) fn owner_by_name(&self, topic: &Topic) -> Option<Id> {
        let without_priority = topic.name.rsplit_once(PRIORITY_INFIX).map(|(queue, _)| queue);
        for name in [Some(&*topic.name), without_priority].into_iter().flatten() {
            let local = self.groups.named(name).map(|group| Group::clone(group));
            let mut in_origin = self.link_of(topic).into_iter().flat_map(|link| &link.groups);
            let queue = local
                .or_else(|| in_origin.find(|group| group.name == name).map(StoredGroup::to_group));
            if let Some(queue) = queue
                && was_created_with(&queue, topic)
            {
                return Some(queue.id);
            }
        }
        None
    }
}

fn was_created_with(queue: &Group, topic: &Topic) -> bool {
    if !queue.mode().is_queue()
        || !queue.topics.contains(&topic.name)
        || !is_named_after(queue, &topic.name)
    {
        return false;
    }
    queue.settings().declaration.is_some()
        || topic.settings.contains_key("sqs.CreatedTimestamp")
        || (queue.topics.len() == 1 && topic.config.is_kept_until_consumed)
}

fn is_named_after(queue: &Group, topic: &str) -> bool {
    (0..=queue.priority_max()).any(|priority| priority_topic(&queue.name, priority) == topic)
}

/// Returns true if a command that results in this queue was rejected.
pub(super) fn was_refused(queue: &Group) -> bool {
    let Some(max_length) = queue.settings().max_length else { return false };
    let has_only_own_topics =
        queue.has_inbox() && queue.topics.iter().all(|topic| is_named_after(queue, topic));
    queue.has_filter() || (max_length.rejects_new && !has_only_own_topics)
}
