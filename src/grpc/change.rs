//! Serves PlanChange and ApplyChange, which contain the request of another call.
//!
//! # Invariants
//! * The contained request is admitted, checked and audited as if it had arrived in its own call,
//!   so that a plan reveals nothing, and a change allows nothing, that this call would not.

use quipu_api::access::user;
use quipu_api::change::{Planner, check_accepted};
use quipu_api::clients::audit::Change;
use quipu_api::context::primary::Availability;
use quipu_api::gate::{self, Caller};
use quipu_api::peer::RequestContext;
use quipu_api::{Context, Error, Freshness, exchange, group, topic};
use quipu_protocol::proto::v1::apply_change_response::Response;
use quipu_protocol::proto::v1::change::Request;
use quipu_protocol::proto::v1::{self as api, Loss};

use crate::calls::users_need_tls;

/// Evaluates an expression with the request in a change, whatever its type is.
macro_rules! with_request {
    ($change:expr, |$request:ident| $body:expr) => {
        with_request!($change, $request, $body, AlterTopic DeleteTopic DeleteRecords
            DeleteAllRecords CreateGroup AlterGroup Subscribe Unsubscribe ResetOffsets DeleteGroup
            Unbind DeleteExchange AlterUser DeleteUser DeleteLink)
    };
    ($change:expr, $request:ident, $body:expr, $($call:ident)*) => {
        match $change {
            $(Request::$call($request) => $body,)*
        }
    };
}

/// Serves a PlanChange request.
pub(super) async fn plan(
    state: &Context,
    caller: &Caller,
    request: api::PlanChangeRequest,
    call: RequestContext,
) -> Result<api::PlanChangeResponse, Error> {
    let (caller, request) = admit(state, caller, request.change).await?;
    Ok(api::PlanChangeResponse { losses: losses(state, &caller, &request, call).await? })
}

/// Serves an ApplyChange request.
pub(super) async fn apply(
    state: &Context,
    caller: &Caller,
    api::ApplyChangeRequest { change, accepted }: api::ApplyChangeRequest,
    call: RequestContext,
) -> Result<api::ApplyChangeResponse, Error> {
    let (caller, request) = admit(state, caller, change).await?;
    let entry = with_request!(&request, |request| caller.begin_change(request));
    let response = Box::pin(execute(state, &caller, request, &accepted, call)).await;
    Ok(api::ApplyChangeResponse { response: Some(Change::end(entry, response)?) })
}

/// Checks the request in a change. Returns it, and the client as the caller of its call.
async fn admit(
    state: &Context,
    caller: &Caller,
    change: Option<api::Change>,
) -> Result<(Caller, Request), Error> {
    let request = change.and_then(|change| change.request);
    let request = request.ok_or_else(|| Error::field("change", "one of its requests"))?;
    let method = request.method();
    // A standby has refused the outer call already, unless the client accepts a standby.
    state.check_available(Availability::of(method, true))?;
    let caller = caller.for_method(method.name());
    if method.is_about_users() {
        if !caller.is_checked() {
            return Err(users_need_tls());
        }
        caller.authorize_user_changes().await?;
    }
    caller.check(with_request!(&request, |request| request)).await?;
    Ok((caller, request))
}

async fn losses(
    state: &Context,
    caller: &Caller,
    request: &Request,
    call: RequestContext,
) -> Result<Vec<Loss>, Error> {
    let planner = planner(state, caller, call).await?;
    match request {
        Request::AlterTopic(request) => planner.alter_topic(request).await,
        Request::DeleteTopic(request) => {
            let mut losses = planner.delete_topic(request).await?;
            losses.extend(quipu_link::loss::of_topic(state, &request.name, call).await?);
            Ok(losses)
        }
        Request::DeleteRecords(request) => planner.delete_records(request).await,
        Request::DeleteAllRecords(request) => planner.delete_all_records(request).await,
        Request::CreateGroup(request) => planner.create_group(request).await,
        Request::AlterGroup(request) => planner.alter_group(request).await,
        Request::Subscribe(request) => planner.subscribe(request).await,
        Request::Unsubscribe(request) => planner.unsubscribe(request).await,
        Request::ResetOffsets(request) => planner.reset_offsets(request).await,
        Request::DeleteGroup(request) => planner.delete_group(request).await,
        Request::Unbind(request) => planner.unbind(request),
        Request::DeleteExchange(request) => planner.delete_exchange(request),
        Request::AlterUser(request) => planner.alter_user(request),
        Request::DeleteUser(request) => planner.delete_user(request),
        Request::DeleteLink(request) => quipu_link::loss::of_link(state, request, call).await,
    }
}

async fn planner<'a>(
    state: &'a Context,
    caller: &Caller,
    call: RequestContext,
) -> Result<Planner<'a>, Error> {
    // Old metadata may lack the group or the setting that makes a change a loss.
    state.state(Freshness::Linearizable).await?;
    Ok(Planner::new(state, caller.view(), call))
}

/// Executes a request, unless it has a loss that is not `accepted`.
async fn execute(
    state: &Context,
    caller: &Caller,
    request: Request,
    accepted: &[Loss],
    call: RequestContext,
) -> Result<Response, Error> {
    if !matches!(request, Request::AlterTopic(_)) {
        check_accepted(&losses(state, caller, &request, call).await?, accepted)?;
    }
    Ok(match request {
        Request::AlterTopic(it) => {
            let planner = planner(state, caller, call).await?;
            Response::AlterTopic(planner.alter_topic_if(&it, accepted).await?)
        }
        Request::DeleteTopic(it) => Response::DeleteTopic(topic::delete(state, it, call).await?),
        Request::DeleteRecords(it) => {
            Response::DeleteRecords(topic::describe::delete_records(state, it, call).await?)
        }
        Request::DeleteAllRecords(it) => {
            Response::DeleteAllRecords(topic::describe::delete_all_records(state, it, call).await?)
        }
        Request::CreateGroup(it) => {
            Response::CreateGroup(group::admin::create(state, it, call).await?)
        }
        Request::AlterGroup(it) => {
            Response::AlterGroup(group::admin::alter(state, it, call).await?)
        }
        Request::Subscribe(it) => {
            Response::Subscribe(gate::subscribe(state, caller, it, call).await?)
        }
        Request::Unsubscribe(it) => {
            Response::Unsubscribe(group::subscribe::unsubscribe(state, it, call).await?)
        }
        Request::ResetOffsets(it) => {
            Response::ResetOffsets(group::offsets::reset(state, it, call).await?)
        }
        Request::DeleteGroup(it) => {
            Response::DeleteGroup(group::admin::delete_call(state, it, call).await?)
        }
        Request::Unbind(it) => Response::Unbind(gate::unbind(state, caller, it, call).await?),
        Request::DeleteExchange(it) => {
            Response::DeleteExchange(exchange::delete(state, it, call).await?)
        }
        Request::AlterUser(it) => Response::AlterUser(user::alter(state, it, call).await?),
        Request::DeleteUser(it) => Response::DeleteUser(user::delete(state, it, call).await?),
        Request::DeleteLink(it) => {
            Response::DeleteLink(quipu_link::calls::delete(state, it, call).await?)
        }
    })
}
