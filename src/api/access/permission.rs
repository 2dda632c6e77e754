//! Decides whether a user may do what a request needs. Knows nothing of how the user has logged in.
//!
//! # Invariants
//! * Reading through a group requires permission to read its topics. Otherwise, a team could keep
//!   reading through its own queue after a revocation.
//! * If a request identifies a topic or queue by an id or a receipt, the permission is checked
//!   against its name, so that ids give no access to other users' data.

use std::borrow::Cow;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{KafkaAcl, User};
use quipu_engine::group::subscription::matches;
use quipu_engine::group::{Group, Mode, link_group_name};
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission, REDRIVE_POLICY_KEY};
use quipu_protocol::types::NAME_BYTES_MAX;
use uuid::Uuid;

use super::reach::{Action, may};
use crate::error::AccessError;
use crate::receipt::Receipt;

/// Fails unless a user may do what a request needs. `is_newest` is true if `state` has all topics
/// and groups that the request can name.
pub(super) fn check(
    state: &State,
    user: &User,
    request: &dyn Guarded,
    is_newest: bool,
) -> Result<(), AccessError> {
    let mut result = Ok(());
    let mut has_sufficient = false;
    request.needs(&mut |need| {
        if need.object == Object::Sufficient {
            // `User::may` would take the empty name for "any topic".
            has_sufficient |=
                !need.name.is_empty() && may(state, user, need.permission, Action::Use, &need.name);
        } else if result.is_ok()
            && let Some(name) = find_denied(state, user, &need, is_newest)
        {
            let permission = match (need.object, need.permission) {
                // Any permission for the topic would do, and the request does not reveal which
                // one the client needs next.
                (Object::Described, Permission::Read) => Permission::Describe,
                // `--manage` would also allow the deletion of the topic.
                (Object::NewTopic, Permission::Manage) => Permission::Create,
                (_, permission) => permission,
            };
            // The user has `shop.*`, but that pattern also selects queues of the host `shop.eu`.
            let name = match name.strip_suffix(".*") {
                Some(host) if user.may(permission, &name) => format!("{host}*"),
                _ => name,
            };
            result = Err(AccessError::Denied { user: user.name.clone(), permission, name });
        }
    });
    if has_sufficient { Ok(()) } else { result }
}

/// Returns the name of an object for which a user lacks the permission of `need`. The empty name
/// stands for any object.
fn find_denied(state: &State, user: &User, need: &Need<'_>, is_newest: bool) -> Option<String> {
    let action = match need.object {
        Object::NewTopic => Action::Create,
        Object::Deleted | Object::OwnTopics => Action::Delete,
        _ => Action::Use,
    };
    let has = |permission, name: &str| may(state, user, permission, action, name);
    match need.object {
        Object::Described => {
            let is_allowed = match need.permission {
                Permission::Group => may_describe_group(state, user, &need.name),
                _ => may_describe_topic(state, user, &need.name),
            };
            if is_allowed { None } else { Some(need.name.to_string()) }
        }
        // Without the permission `Create`, the last arm checks the permission of `need`.
        Object::NewTopic if has(Permission::Create, &need.name) => None,
        Object::TopicsOfGroup => match state.groups().named(&need.name) {
            Some(group) => {
                // The topics for the priorities of a queue count as the queue.
                let name_of = |topic| {
                    if state.own_topic(group, topic).is_some() { &*group.name } else { topic }
                };
                let mut names = group.topics.iter().map(String::as_str).map(name_of);
                names.find(|name| !has(need.permission, name)).map(str::to_owned)
            }
            // The group does not exist, so it gives access to no topic.
            None if is_newest => None,
            // An administrator may use the topics, whichever they are.
            None if user.may(Permission::Admin, "") => None,
            // The metadata on this node may be stale. Another node could know the group, and
            // serve its topics.
            None => Some(String::new()),
        },
        Object::Deleted
            if need.permission == Permission::Group
                && is_of_foreign_link(state, user, &need.name) =>
        {
            Some(need.name.to_string())
        }
        Object::OwnTopics if has(need.permission, &need.name) => None,
        Object::OwnTopics => match state.groups().named(&need.name) {
            Some(group) => state.own_topics(group).next().map(|_| group.name.clone()),
            None if is_newest => None,
            None => Some(String::new()),
        },
        Object::OwnQueue => {
            let uses = [Permission::Read, Permission::Write, Permission::Group];
            if !uses.into_iter().any(|permission| user.may(permission, "")) {
                return Some(String::new());
            }
            if need.permission != Permission::Read {
                return None;
            }
            // This node has found the queue before the check, so a missing queue was deleted.
            let queue = state.groups().named(&need.name)?;
            let mut further =
                queue.topics.iter().filter(|topic| state.own_topic(queue, topic).is_none());
            further.find(|topic| !has(Permission::Read, topic)).cloned()
        }
        _ => match name_of(state, need) {
            Some(name) if has(need.permission, &name) => None,
            Some(name) => Some(name.into_owned()),
            // A request that names something deleted has no effect.
            None if is_newest && user.may(need.permission, "") => None,
            // The object may exist on another node, or the user has this permission for nothing.
            None => Some(String::new()),
        },
    }
}

/// Returns true if a user has any permission for a topic.
pub(super) fn may_use_topic(state: &State, user: &User, name: &str) -> bool {
    if name.is_empty() {
        // `User::may` would take the empty name for "any topic".
        return false;
    }
    let permissions = [Permission::Read, Permission::Write, Permission::Manage, Permission::Create];
    let has_any = permissions.into_iter().any(|it| may(state, user, it, Action::See, name));
    has_any || user.has_describe(KafkaAcl::TOPIC, name)
}

/// Returns true if a user sees the topics of a group because the user may use the group. The user
/// of one link may use the groups of all links, so those do not count.
pub(super) fn shows_its_topics(state: &State, user: &User, group: &Group) -> bool {
    group.mode() != Mode::Link && may(state, user, Permission::Group, Action::See, &group.name)
}

/// Returns true for the group of another cluster that copies topics which a user may not read. The
/// user of one link may use the groups of all links, but must neither see nor free those topics.
pub(super) fn is_of_foreign_link(state: &State, user: &User, group: &str) -> bool {
    let Some(group) = state.defined_groups().named(group) else { return false };
    let may_read = |entry: &String| may(state, user, Permission::Read, Action::See, entry);
    group.mode() == Mode::Link && !group.topics.iter().all(may_read)
}

/// Returns true for the topics that a user sees in lists, whether they exist or not.
fn may_describe_topic(state: &State, user: &User, name: &str) -> bool {
    if user.sees_all() || may_use_topic(state, user, name) {
        return true;
    }
    if name.len() > NAME_BYTES_MAX {
        // No topic has such a name, and matching it against patterns could take seconds.
        return false;
    }
    // A user also sees the topics that the user's groups read.
    let mut groups = state.groups().iter().filter(|group| shows_its_topics(state, user, group));
    groups.any(|group| group.topics.iter().any(|entry| matches(entry, name)))
}

/// Returns true if a user may see the filters of a group and the metadata of its commits, which can
/// contain customer data.
fn may_describe_group(state: &State, user: &User, name: &str) -> bool {
    if user.sees_all() {
        return true;
    }
    // `User::may` would take the empty name for "any group".
    if !name.is_empty()
        && may(state, user, Permission::Group, Action::See, name)
        && !is_of_foreign_link(state, user, name)
    {
        return true;
    }
    if user.has_describe(KafkaAcl::GROUP, name) {
        return true;
    }
    // The senders of an SQS queue ask whether the queue exists, and how long it is.
    may_use_topic(state, user, name)
        && state.groups().named(name).is_none_or(|group| group.has_inbox())
}

/// Returns the name of the topic or group that the user's grants must match. Returns `None` if the
/// request has an id, a receipt or a policy that is malformed or refers to nothing in `state`.
fn name_of<'a>(state: &'a State, need: &'a Need<'_>) -> Option<Cow<'a, str>> {
    match need.object {
        Object::Name
        | Object::NewTopic
        | Object::Deleted
        | Object::Sufficient
        | Object::OwnTopics
        | Object::OwnQueue
        | Object::Described
        | Object::TopicsOfGroup => Some((&*need.name).into()),
        Object::TopicId => {
            let id = Uuid::try_parse(&need.name).ok()?;
            let topic = state.topic(id.into())?;
            Some((&*topic.name).into())
        }
        Object::Receipt => {
            let receipt = Receipt::parse(&need.name)?;
            let group = state.groups().get(receipt.group)?;
            Some((&*group.name).into())
        }
        Object::Cluster => {
            // The user needs the permission for the group that stands for the other cluster.
            // Otherwise, any user could let this cluster delete records that a link still needs.
            let id = Uuid::try_parse(&need.name).ok()?;
            Some(link_group_name(id, false).into())
        }
        Object::RedrivePolicy => Some(dead_letter_queue_in(&need.name)?.into()),
    }
}

/// Returns the name of the SQS queue that shows the dead letters of another queue.
pub(crate) fn dead_letter_queue_of(state: &State, queue: &Group) -> Option<String> {
    if !queue.mode().is_queue() {
        return None;
    }
    let policy = state.topic_named(&queue.name)?.settings.get(REDRIVE_POLICY_KEY)?;
    dead_letter_queue_in(policy).filter(|target| *target != queue.name)
}

/// Returns the name of the queue that a `RedrivePolicy` of SQS names.
pub fn dead_letter_queue_in(policy: &str) -> Option<String> {
    let policy: serde_json::Value = serde_json::from_str(policy).ok()?;
    policy["deadLetterTargetArn"].as_str()?.rsplit(':').next().map(str::to_owned)
}
