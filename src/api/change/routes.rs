//! The losses of deleting exchanges, bindings and users, and of revoking permissions.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Grant, User};
use quipu_engine::group::Group;
use quipu_protocol::proto::v1::{self as api, Loss, LossKind, RouteAction};
use quipu_protocol::types::text::count;

use super::{Planner, loss};
use crate::access::{routes, user};
use crate::error::AccessError;
use crate::names::shown_route;
use crate::{Error, exchange};

impl Planner<'_> {
    pub fn delete_exchange(
        &self,
        request: &api::DeleteExchangeRequest,
    ) -> Result<Vec<Loss>, Error> {
        let name = &request.name;
        let state = self.context.local_state()?;
        exchange::check_deletable(&state, name)?;
        let exchanges = state.exchanges();
        let incoming =
            exchanges.bindings_to(name, true).into_iter().filter(|it| it.source != *name);
        let bindings = (exchanges.bindings_of(name).count() + incoming.count()) as u64;
        let text = format!("{name} will be deleted, with {}.", count(bindings, "binding"));
        let mut losses = vec![loss(LossKind::Routes, (name, ""), Some(bindings), text)];
        let users = exchanges.named_from("").filter(|it| it.alternate == *name && it.name != *name);
        if let users @ 1.. = users.count() as u64 {
            losses[0].description += &format!(
                " It is the alternate of {}, whose unmatched records will be discarded.",
                count(users, "exchange")
            );
        }
        losses.extend(self.dead_letters_to(&state, name, |route| route.exchange == *name));
        Ok(losses)
    }

    /// Plans the removal of a binding. Only the last one on a route for dead letters has a loss.
    pub fn unbind(&self, request: &api::UnbindRequest) -> Result<Vec<Loss>, Error> {
        let binding = exchange::binding_of(request.binding.clone())?;
        let source = &binding.source;
        let state = self.context.local_state()?;
        let exchanges = state.exchanges();
        let is_last = exchanges.has_binding(&binding)
            && exchanges.bindings_of(source).count() == 1
            && exchanges.get(source).is_some_and(|exchange| exchange.alternate.is_empty());
        if !is_last {
            return Ok(Vec::new());
        }
        Ok(Vec::from_iter(self.dead_letters_to(&state, source, |route| route.exchange == *source)))
    }

    pub fn delete_user(&self, request: &api::DeleteUserRequest) -> Result<Vec<Loss>, Error> {
        let state = self.context.local_state()?;
        let user = find_user(&state, &request.name)?;
        let tokens = count(user.tokens.len() as u64, "token");
        let text = format!("{} will be deleted, with {tokens}.", user.name);
        let mut losses = vec![loss(LossKind::Access, (&user.name, &user.unique_name), None, text)];
        losses.extend(dependent_routes(&state, user, None, request.routes())?);
        Ok(losses)
    }

    pub fn alter_user(&self, request: &api::AlterUserRequest) -> Result<Vec<Loss>, Error> {
        let state = self.context.local_state()?;
        let before = find_user(&state, &request.name)?;
        let revoked = user::grants(request.revoke.clone())?;
        let mut after = before.clone();
        after.grants.retain(|grant| !revoked.contains(&Grant { acl: None, ..grant.clone() }));
        let grants = (before.grants.len() - after.grants.len()) as u64;
        after.grants.extend(user::grants(request.grant.clone())?);
        let logins = (request.revoke_tokens.len() + request.revoke_identities.len()) as u64;
        let mut losses = Vec::new();
        if grants + logins > 0 {
            let text = format!(
                "{} will lose {} and {}. Calls that need them end within a second.",
                before.name,
                count(grants, "permission"),
                count(logins, "login")
            );
            let object = (&*before.name, &*before.unique_name);
            losses.push(loss(LossKind::Access, object, Some(grants + logins), text));
        }
        losses.extend(dependent_routes(&state, before, Some(&after), request.routes())?);
        Ok(losses)
    }

    /// Returns the losses of the routes that end with a queue.
    pub(super) fn routes_to_queue(&self, state: &State, queue: &Group) -> Vec<Loss> {
        let name = &queue.name;
        let exchanges = state.exchanges();
        let bindings = exchanges.bindings_to(name, false);
        let mut losses = Vec::new();
        if !bindings.is_empty() {
            let number = bindings.len() as u64;
            let text = format!("{} to {name} will be removed.", count(number, "binding"));
            losses.push(loss(LossKind::Routes, (name, ""), Some(number), text));
        }
        let ends_here = |route: &api::DeadLetterRoute| {
            if route.exchange.is_empty() {
                return route.routing_key.as_ref() == Some(name);
            }
            bindings.iter().any(|binding| binding.source == route.exchange)
        };
        losses.extend(self.dead_letters_to(state, name, ends_here));
        losses
    }

    /// Returns the loss of the queues whose dead letters take a route through `object`.
    fn dead_letters_to(
        &self,
        state: &State,
        object: &str,
        is_affected: impl Fn(&api::DeadLetterRoute) -> bool,
    ) -> Option<Loss> {
        let mut queues: Vec<&Group> = state.groups().iter().map(|group| &**group).collect();
        queues.retain(|queue| {
            let route = queue.settings().dead_letter_route.as_ref();
            route.is_some_and(|route| is_affected(&shown_route(route)))
        });
        if queues.is_empty() {
            return None;
        }
        queues.sort_by_key(|queue| &queue.name);
        let discards = queues.iter().any(|queue| queue.settings().discards_unroutable());
        let fate = if discards { "can be discarded" } else { "stay in their queues" };
        let text = format!(
            "Queues that send their dead letters to {object}: {}. Dead letters without a \
             destination {fate}.",
            self.names(&queues)
        );
        Some(loss(LossKind::DeadLetters, (object, ""), None, text))
    }
}

fn find_user<'a>(state: &'a State, name: &str) -> Result<&'a User, Error> {
    Ok(state.user(name).ok_or_else(|| AccessError::UnknownUser(name.to_owned()))?)
}

/// Describes the routes that depend on the permissions which a user loses.
fn dependent_routes(
    state: &State,
    before: &User,
    after: Option<&User>,
    action: RouteAction,
) -> Result<Option<Loss>, Error> {
    let (_, described) = routes::outliving(state, before, after);
    let fate = match action {
        _ if described.is_empty() => return Ok(None),
        RouteAction::Unspecified => return Err(user::undecided_routes(&before.name, &described)),
        RouteAction::Keep => "keep delivering records without these permissions",
        RouteAction::Unbind => "be removed",
    };
    let text = format!("These routes will {fate}: {}.", user::some_routes(&described));
    let object = (&*before.name, &*before.unique_name);
    Ok(Some(loss(LossKind::Routes, object, Some(described.len() as u64), text)))
}
