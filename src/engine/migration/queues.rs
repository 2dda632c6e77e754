//! The rules for queues from before a topic named its [owner](Topic::owner).
//!
//! A queue owned the topics that were named after it, and could combine more settings than today.
//! After each such command, the owners are assigned by name, so that the state is complete at any
//! index.

use super::metadata::{Outcome, apply_as_today, apply_with, change_topics};
use crate::cluster::command::{CommandKind, CreateQueue, Id, Topic};
use crate::cluster::{Rejection, State};
use crate::group::{Group, PRIORITY_INFIX, priority_topic};

/// Applies a command from a build in which topics had no owners.
pub(super) fn apply_without_owners(
    state: &mut State,
    index: u64,
    time_ms: i64,
    kind: &CommandKind,
) -> Outcome {
    use CommandKind as Kind;
    let outcome = match kind {
        Kind::CreateGroup(create) => {
            change_group(state, index, create.group.id, |next| next.create_group(create, time_ms))
        }
        Kind::CreateQueue(create) => change_group(state, index, create.queue.group.id, |next| {
            create_queue(next, create, time_ms)
        }),
        Kind::SetSubscription(set) => {
            change_group(state, index, set.group, |next| next.groups.set_subscription(set))
        }
        Kind::AlterGroup(alter) => {
            return change_group(state, index, alter.id, |next| next.groups.alter(alter));
        }
        Kind::AlterTopic(alter) => apply_with(state, index, |state| state.alter_topic(alter)),
        Kind::AddPartitions(add) => {
            return apply_with(state, index, |state| state.add_partitions(add));
        }
        Kind::DeleteTopic(delete) | Kind::DeleteRetiredTopic(delete) => {
            // Only a queue that an AMQP client had declared ended with its topic.
            let owner = state.topic(delete.id).and_then(|topic| state.owner_of(topic));
            if owner.is_some_and(|queue| queue.settings().declaration.is_none()) {
                set_owner(state, delete.id, None);
            }
            apply_as_today(state, index, time_ms, kind)
        }
        Kind::CreateTopic(_)
        | Kind::DeleteGroup(_)
        | Kind::LeaveGroups(_)
        | Kind::FinishRestore(_) => apply_as_today(state, index, time_ms, kind),
        _ => return apply_as_today(state, index, time_ms, kind),
    };
    assign_owners(state);
    outcome
}

pub(super) fn assign_owners(state: &mut State) {
    let owners = state.topics().map(|topic| (topic, owner_by_name(state, topic)));
    let changed = owners.filter(|(topic, owner)| topic.owner != *owner);
    for (topic, owner) in changed.map(|(topic, owner)| (topic.id, owner)).collect::<Vec<_>>() {
        set_owner(state, topic, owner);
    }
}

fn set_owner(state: &mut State, topic: Id, owner: Option<Id>) {
    change_topics(state, |state| {
        state.topics.get_mut(&topic).expect("the caller has found the topic").owner = owner;
    });
}

fn owner_by_name(state: &State, topic: &Topic) -> Option<Id> {
    let without_priority = topic.name.rsplit_once(PRIORITY_INFIX).map(|(queue, _)| queue);
    let names = [Some(&*topic.name), without_priority].into_iter().flatten();
    let mut queues = names.filter_map(|name| state.groups.named(name));
    queues.find(|queue| was_created_with(queue, topic)).map(|queue| queue.id)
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

/// Applies a change, unless it gives the group `id` a maximum length that it could not have.
fn change_group(
    state: &mut State,
    index: u64,
    id: Id,
    change: impl FnOnce(&mut State) -> Outcome,
) -> Outcome {
    apply_with(state, index, |state| {
        let mut next = state.clone();
        let result = change(&mut next)?;
        let group = next.groups.get(id).expect("the change has succeeded");
        if let Some(max_length) = group.settings().max_length {
            let has_only_own_topics =
                group.has_inbox() && group.topics.iter().all(|topic| is_named_after(group, topic));
            if group.has_filter() || (max_length.rejects_new && !has_only_own_topics) {
                return Err(Rejection::Stale);
            }
        }
        *state = next;
        Ok(result)
    })
}

fn create_queue(state: &mut State, create: &CreateQueue, time_ms: i64) -> Outcome {
    let queue = &create.queue.group;
    state.create_group(&create.queue, time_ms)?;
    for topic in &create.topics {
        state.check_partition_quotas(&queue.name, topic.partitions.len())?;
        state.create_topic(topic)?;
    }
    state.groups.group_mut(queue.id)?.members.extend(create.owner.clone());
    Ok(0)
}
