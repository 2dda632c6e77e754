//! Moves the transactional ids from the coordinators of a sealed primary to those of its standby.
//!
//! The ids carry the last numbers of writers, and the epochs and last outcomes of Kafka producers.

use prost::Message as _;
use quipu_engine::cluster::command::{CommandKind, DeleteTopic};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::partition::{Adopt, Step, TRANSACTIONS_TOPIC};
use quipu_protocol::proto::replicated;
use quipu_protocol::proto::v1::{GetWritersRequest, GetWritersResponse};
use quipu_protocol::types::LogId;

pub use super::coordinator::COORDINATORS;
use super::coordinator::{coordinate, coordinators};
use crate::context::writers::POOL_PREFIX;
use crate::context::{Context, Route};
use crate::leaders::{Kind, send_to_leader};
use crate::peer::RequestContext;
use crate::{Error, Freshness, topic};

/// Serves a GetWriters call.
pub async fn send(
    context: &Context,
    request: GetWritersRequest,
    call: RequestContext,
) -> Result<GetWritersResponse, Error> {
    if request.coordinator >= COORDINATORS {
        return Err(Error::field("coordinator", format!("below {COORDINATORS}")));
    }
    // DURABILITY: a node that does not know the coordinators yet would report no writers.
    context.state(Freshness::Linearizable).await?;
    let Some(&log) = coordinators(context).get(request.coordinator as usize) else {
        return Ok(GetWritersResponse::default());
    };
    let request = &request;
    let attempt = |hint| async move {
        match context.route(log, hint) {
            Route::Local(handle) => {
                handle.read_index().await?;
                // No client retries a call under a name from a node's pool.
                let (adopt, next) =
                    handle.export_ids(request.page_token.clone(), POOL_PREFIX).await?;
                let writers = adopt.encode_to_vec().into();
                Ok(GetWritersResponse { writers, next_page_token: next.unwrap_or_default() })
            }
            Route::Remote(node) if call.may_forward => {
                context.forward(node, request.clone(), call).await
            }
            Route::Remote(_) | Route::Unknown => Err(context.not_leader(log)),
        }
    };
    send_to_leader(Kind::Query, call, attempt).await
}

/// Deletes the coordinators of a standby. They have missed all transactions since it was the
/// primary, or since an earlier attempt to take over.
pub async fn delete_coordinators(context: &Context, state: &State) -> Result<(), Error> {
    let Some(topic) = state.topic_named(TRANSACTIONS_TOPIC) else { return Ok(()) };
    let delete = DeleteTopic { id: topic.id, began_ms: None };
    context.propose(CommandKind::DeleteTopic(delete)).await.map(drop)
}

/// Creates the coordinators of a standby whose pair is still as in `state`, and returns their logs.
pub async fn create_coordinators(
    context: &Context,
    state: &State,
    call: RequestContext,
) -> Result<Vec<LogId>, Error> {
    topic::create_internal(context, TRANSACTIONS_TOPIC, COORDINATORS, call).await?;
    let newest = context.state(Freshness::Linearizable).await?;
    match newest.topic_named(TRANSACTIONS_TOPIC) {
        // DURABILITY: a node that hung must not fill the coordinators of a later switchover.
        Some(topic) if newest.pair().version == state.pair().version => {
            Ok(topic.logs().map(|(log, _)| log).collect())
        }
        _ => Err(Rejection::Stale.into()),
    }
}

/// Stores a page of the primary's ids in a coordinator.
pub async fn adopt(
    context: &Context,
    coordinator: LogId,
    writers: &[u8],
    call: RequestContext,
) -> Result<(), Error> {
    let Ok(adopt) = replicated::decode::<Adopt>(writers) else {
        let text = "the primary has writers that this version cannot read; upgrade the standby";
        return Err(Error::Precondition(text.to_owned()));
    };
    coordinate(context, coordinator, Step::Adopt(adopt), call).await.map(drop)
}
