//! Suspends the routes whose users have lost a permission. No I/O.
//!
//! A *route* is a binding, an alternate exchange, or the dead-letter route of a queue. It reads and
//! writes records long after the request that has made it. So each route stores the name of its
//! user, and passes no records while that user may not read the source or write the destination.
//!
//! DURABILITY: the routes of an unknown user stay active. Otherwise, queues would miss records
//! after the deletion of a person's account, or after a move to a cluster with other users.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Binding, Exchange};
use quipu_engine::group::{DeadLetterRoute, Group, user_of_generated};
use quipu_protocol::proto::access::Permission;

use crate::api::access::AccessError;
use crate::api::group::admin::shown_route;

/// Returns the missing permission that suspends a route of `user`, or `None` for an active route.
pub(super) fn of(
    state: &State,
    user: &str,
    source: &str,
    destination: &str,
) -> Option<AccessError> {
    if user.is_empty() {
        return None;
    }
    let user = state.user(user)?;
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
pub(crate) fn of_binding(state: &State, binding: &Binding) -> Option<AccessError> {
    of(state, &binding.user, &binding.source, &binding.destination)
}

/// Returns the missing permission that suspends the route to the alternate of an exchange.
pub(crate) fn of_alternate(state: &State, exchange: &Exchange) -> Option<AccessError> {
    of(state, &exchange.user, &exchange.name, &exchange.alternate)
}

/// Returns the missing permission that suspends a route for the dead letters of a queue.
pub(crate) fn of_dead_letters(
    state: &State,
    queue: &Group,
    route: &DeadLetterRoute,
) -> Option<AccessError> {
    let destination = destination_of(route);
    queue.topics.iter().find_map(|topic| {
        // The topics for the priorities of a queue count as the queue.
        let source = if queue.is_own_topic(topic) { &queue.name } else { topic };
        of(state, &route.user, source, &destination)
    })
}

/// Returns true if a route depends on this user.
pub(crate) fn has_route(state: &State, user: &str) -> bool {
    let mut routes = state.groups().iter().filter_map(|queue| queue.dead_letter_route.as_ref());
    let mut bindings = state.exchanges().bindings_from(Binding::default());
    let mut exchanges = state.exchanges().named_from("");
    routes.any(|it| it.user == user)
        || bindings.any(|it| it.user == user)
        || exchanges.any(|it| it.user == user)
}

/// Returns true if a route of this user is suspended.
pub(crate) fn has_suspended_route(state: &State, user: &str) -> bool {
    for queue in state.groups().iter() {
        let Some(route) = &queue.dead_letter_route else { continue };
        if route.user == user && of_dead_letters(state, queue, route).is_some() {
            return true;
        }
    }
    let mut bindings = state.exchanges().bindings_from(Binding::default());
    let mut exchanges = state.exchanges().named_from("");
    bindings.any(|it| it.user == user && of_binding(state, it).is_some())
        || exchanges.any(|it| it.user == user && of_alternate(state, it).is_some())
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
