//! The limits of a grant beyond its pattern: Kafka's operations, and AMQP's virtual hosts.
//!
//! The name of a queue in the cluster is its virtual host, a dot and its own name. So the pattern
//! `shop.*`, which stands for the host `shop`, also matches the names in the host `shop.eu`. A
//! grant does not reach those.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Grant, KafkaAcl, User};
use quipu_engine::group::Group;
use quipu_engine::group::subscription::{is_pattern, matches};
use quipu_protocol::proto::access::Permission;

/// Follows the virtual host in the names of its built-in exchanges.
const BUILT_IN: &str = ".amq.";

/// What a request does with an object. Quipu's permissions allow all of these, but the ACLs of
/// Kafka's tools are for one operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    See,
    Use,
    Create,
    Delete,
}

/// Returns true if a user has a permission for an action on the objects with a name or pattern.
pub(super) fn may(
    state: &State,
    user: &User,
    permission: Permission,
    action: Action,
    name: &str,
) -> bool {
    user.may_by(permission, name, |grant| {
        allows(grant, action) && !is_for_other_host(state, grant, name)
    })
}

fn allows(grant: &Grant, action: Action) -> bool {
    let Some(acl) = grant.acl else { return true };
    match (action, acl.operation as i8) {
        (Action::See, _) | (_, KafkaAcl::ALL) => true,
        (Action::Use, operation) => operation != KafkaAcl::DELETE,
        (Action::Create, operation) => operation == KafkaAcl::CREATE,
        (Action::Delete, operation) => operation == KafkaAcl::DELETE,
    }
}

/// Returns true if a grant is for one virtual host, and `name` selects something in another one.
fn is_for_other_host(state: &State, grant: &Grant, name: &str) -> bool {
    let Some((fixed, _)) = grant.name.split_once('*') else { return false };
    let Some(last_dot) = fixed.rfind('.') else { return false };
    // The pattern would have to spell out each host that goes on after its last dot.
    let is_other = |host: &str| host.starts_with(&fixed[..=last_dot]);
    if !is_pattern(name) {
        let exchange = state.exchanges().get(name);
        let owner = state.topic_named(name).and_then(|topic| state.owner_of(topic));
        // The built-in exchanges of a host are not stored, and show the host only by their names.
        return name.match_indices(BUILT_IN).any(|(at, _)| is_other(&name[..at]))
            || exchange.is_some_and(|exchange| is_other(&exchange.virtual_host))
            || state.groups().named(name).is_some_and(|queue| is_other(host_of(queue)))
            || owner.is_some_and(|queue| is_other(host_of(queue)));
    }
    // A group or a link with a pattern reads all topics that match it.
    let queues = state.groups().named_from(fixed).take_while(|queue| queue.name.starts_with(fixed));
    let mut topics = queues.filter(|queue| is_other(host_of(queue))).flat_map(|it| &it.topics);
    grant.permission() == Permission::Read && topics.any(|topic| matches(name, topic))
}

fn host_of(queue: &Group) -> &str {
    queue.settings().declaration.as_ref().map_or("", |declaration| &declaration.virtual_host)
}

#[cfg(test)]
mod tests;
