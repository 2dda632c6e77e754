//! Suspends the routes whose users have lost a permission. No I/O.
//!
//! A *route* is a binding, an alternate exchange, or the dead-letter route of a queue. It reads and
//! writes records long after the request that has made it. So each route stores the names of its
//! users, and passes no records while none of them may read the source and write the destination.
//!
//! DURABILITY: a route without a known user stays active. Otherwise, queues would miss records
//! after the deletion of a person's account, or after a move to a cluster with other users.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Binding, Exchange, User};
use quipu_engine::group::{DeadLetterRoute, Group, user_of_generated};
use quipu_protocol::proto::access::Permission;

use crate::access::AccessError;
use crate::group::admin::shown_route;

/// Returns the missing permission that suspends a route of `users`, or `None` for an active route.
pub(super) fn of(
    state: &State,
    users: &[String],
    source: &str,
    destination: &str,
) -> Option<AccessError> {
    let mut denial = None;
    for user in users.iter().filter_map(|name| state.user(name)) {
        denial = denial_of(user, source, destination);
        if denial.is_none() {
            break;
        }
    }
    denial
}

/// Returns true if a route of the `known` users need not remember the `added` ones.
pub(super) fn has_users(known: &[String], added: &[String]) -> bool {
    known.is_empty() || added.iter().all(|user| known.contains(user))
}

/// Returns the users of a new route. `user` is empty for a client that may do everything.
pub fn users_of(user: String) -> Vec<String> {
    if user.is_empty() { Vec::new() } else { vec![user] }
}

fn denial_of(user: &User, source: &str, destination: &str) -> Option<AccessError> {
    for (permission, name) in [(Permission::Read, source), (Permission::Write, destination)] {
        // A user needs no permission for its own queues with generated names.
        if !user.may(permission, name) && user_of_generated(name) != Some(user.name.as_str()) {
            let name = name.to_owned();
            return Some(AccessError::Denied { user: user.name.clone(), permission, name });
        }
    }
    None
}

/// Returns the missing permission that suspends a binding.
pub fn of_binding(state: &State, binding: &Binding) -> Option<AccessError> {
    of(state, &binding.users, &binding.source, &binding.destination)
}

/// Returns the missing permission that suspends the route to the alternate of an exchange.
pub fn of_alternate(state: &State, exchange: &Exchange) -> Option<AccessError> {
    of(state, &exchange.users, &exchange.name, &exchange.alternate)
}

/// Returns the missing permission that suspends a route for the dead letters of a queue.
pub fn of_dead_letters(
    state: &State,
    queue: &Group,
    route: &DeadLetterRoute,
) -> Option<AccessError> {
    denial_of_dead_letters(state.user(&route.user)?, queue, route)
}

fn denial_of_dead_letters(
    user: &User,
    queue: &Group,
    route: &DeadLetterRoute,
) -> Option<AccessError> {
    let destination = destination_of(route);
    queue.topics.iter().find_map(|topic| {
        // The topics for the priorities of a queue count as the queue.
        let source = if queue.is_own_topic(topic) { &queue.name } else { topic };
        denial_of(user, source, &destination)
    })
}

/// Returns the source and the destination of an active route that the creation of `user` would
/// suspend, because a former user of the same name has made the route.
pub(crate) fn suspended_by_new(state: &State, user: &User) -> Option<(String, String)> {
    let would_suspend = |users: &[String], source: &str, destination: &str| {
        users.contains(&user.name)
            && users.iter().all(|name| state.user(name).is_none())
            && denial_of(user, source, destination).is_some()
    };
    for binding in state.exchanges().bindings_from(Binding::default()) {
        if would_suspend(&binding.users, &binding.source, &binding.destination) {
            return Some((binding.source.clone(), binding.destination.clone()));
        }
    }
    for exchange in state.exchanges().named_from("") {
        if would_suspend(&exchange.users, &exchange.name, &exchange.alternate) {
            return Some((exchange.name.clone(), exchange.alternate.clone()));
        }
    }
    for queue in state.groups().iter() {
        let Some(route) = &queue.dead_letter_route else { continue };
        if route.user == user.name && denial_of_dead_letters(user, queue, route).is_some() {
            return Some((queue.topics.join(","), destination_of(route)));
        }
    }
    None
}

/// Returns true if a route depends on this user.
pub fn has_route(state: &State, user: &str) -> bool {
    let mut routes = state.groups().iter().filter_map(|queue| queue.dead_letter_route.as_ref());
    let has_user = |users: &[String]| users.iter().any(|name| name == user);
    let mut bindings = state.exchanges().bindings_from(Binding::default());
    let mut exchanges = state.exchanges().named_from("");
    routes.any(|it| it.user == user)
        || bindings.any(|it| has_user(&it.users))
        || exchanges.any(|it| has_user(&it.users))
}

/// Returns true if a route of this user is suspended.
pub(crate) fn has_suspended_route(state: &State, user: &str) -> bool {
    for queue in state.groups().iter() {
        let Some(route) = &queue.dead_letter_route else { continue };
        if route.user == user && of_dead_letters(state, queue, route).is_some() {
            return true;
        }
    }
    let has_user = |users: &[String]| users.iter().any(|name| name == user);
    let mut bindings = state.exchanges().bindings_from(Binding::default());
    let mut exchanges = state.exchanges().named_from("");
    bindings.any(|it| has_user(&it.users) && of_binding(state, it).is_some())
        || exchanges.any(|it| has_user(&it.users) && of_alternate(state, it).is_some())
}

/// Returns the name or the pattern for which a dead-letter route needs the permission to write.
pub(crate) fn destination_of(route: &DeadLetterRoute) -> String {
    let shown = shown_route(route);
    if !shown.exchange.is_empty() {
        return shown.exchange;
    }
    match shown.routing_key {
        Some(queue) => queue,
        // The routing key of each message then names a queue, which can be any.
        None if route.virtual_host.is_empty() => "*".to_owned(),
        None => format!("{}.*", route.virtual_host),
    }
}
