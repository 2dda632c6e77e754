//! Finds the routes that a revocation would leave behind. No I/O.
//!
//! A *route* is a binding, an alternate exchange, or the dead-letter route or `RedrivePolicy` of a
//! queue. Permissions are checked when a route is created, and it then delivers records until it is
//! removed. So the administrator who revokes such a permission decides whether the route stays.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Binding, Routes, User};
use quipu_engine::group::{DeadLetterRoute, user_of_generated};
use quipu_protocol::proto::access::Permission::{Read, Write};
use quipu_protocol::types::Level;

use super::permission::dead_letter_queue_of;
use crate::names::shown_route;

/// Returns the routes through which a user would keep an access that it loses with a change, and
/// a description of each. `after` is `None` if the user is deleted.
pub(crate) fn outliving(
    state: &State,
    before: &User,
    after: Option<&User>,
) -> (Routes, Vec<String>) {
    // A user needs no permission for its own queues with generated names.
    let may = |user: &User, permission, name: &str| {
        user.may(permission, name) || user_of_generated(name) == Some(&user.unique_name)
    };
    let loses = |permission, name: &str| {
        may(before, permission, name) && !after.is_some_and(|user| may(user, permission, name))
    };
    let outlives = |source: &str, destination: &str| {
        if loses(Read, source) {
            return may(before, Read, destination) || may(before, Write, destination);
        }
        may(before, Read, source) && loses(Write, destination)
    };
    let mut routes = Routes::default();
    let mut described = Vec::new();
    for binding in state.exchanges().bindings_from(Binding::default()) {
        let Binding { source, destination, key, .. } = binding;
        if outlives(source, destination) {
            described.push(format!("binding {source} to {destination} with key {key:?}"));
            routes.bindings.push(binding.clone());
        }
    }
    for exchange in state.exchanges().named_from("") {
        if !exchange.alternate.is_empty() && outlives(&exchange.name, &exchange.alternate) {
            described
                .push(format!("alternate exchange {} of {}", exchange.alternate, exchange.name));
            routes.alternates_of.push(exchange.name.clone());
        }
    }
    for queue in state.groups().iter() {
        let Some(route) = &queue.settings().dead_letter_route else { continue };
        let destination = destination_of(route);
        if queue.topics.iter().any(|topic| outlives(topic, &destination)) {
            described.push(format!("dead letters of {} to {destination}", queue.name));
            routes.dead_letters_of.push(queue.id);
        }
    }
    // The command that removes a policy belongs to this level.
    if state.level() >= Level::SECOND {
        for queue in state.groups().iter() {
            let Some(target) = dead_letter_queue_of(state, queue) else { continue };
            if queue.topics.iter().any(|topic| outlives(topic, &target)) {
                described.push(format!("RedrivePolicy of {} to {target}", queue.name));
                routes.redrive_policies_of.push(queue.id);
            }
        }
    }
    (routes, described)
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
