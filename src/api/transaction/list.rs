//! ListTransactions and AbortTransaction.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{Start, Step};
use quipu_protocol::proto::internal::{
    GetTransactionalIdsRequest, GetTransactionalIdsResponse, TransactionalId,
};
use quipu_protocol::proto::v1::{self as api, TopicPartitions};
use quipu_protocol::types::{LogId, now_ms};

use super::coordinator::{coordinate, coordinator_of, coordinators, deliver_soon};
use crate::Error;
use crate::access::View;
use crate::context::{Context, Route};
use crate::leaders::{Kind, send_to_leader};
use crate::page::{Page, page_size};
use crate::peer::{RequestContext, forward};

/// Serves a ListTransactions call.
pub async fn list(
    context: &Context,
    view: &View,
    request: api::ListTransactionsRequest,
    call: RequestContext,
) -> Result<api::ListTransactionsResponse, Error> {
    let mut ids = unfinished(context, call).await?;
    ids.sort_by(|a, b| a.name.cmp(&b.name));
    ids.retain(|id| id.name >= request.page_token && view.has_user(&id.user));
    let now_ms = now_ms();
    let shown = ids.into_iter().map(|id| show(context, id, now_ms));
    let mut response = api::ListTransactionsResponse::default();
    let (transactions, next) = Page::beside(&response).take(shown, page_size(request.page_size));
    response.transactions = transactions;
    response.next_page_token = next.map_or_default(|next| next.id);
    Ok(response)
}

/// Returns the transactions of all coordinators that are open, or whose outcome not all partitions
/// have confirmed. Fails if a coordinator does not answer.
pub(crate) async fn unfinished(
    context: &Context,
    call: RequestContext,
) -> Result<Vec<TransactionalId>, Error> {
    let requests = coordinators(context).into_iter().map(|log| ask(context, log, 0, call));
    let mut ids = Vec::new();
    for response in join_all(requests).await {
        ids.extend(response?.ids);
    }
    Ok(ids)
}

/// Asks the leader of one coordinator for its unfinished transactions, or for that of
/// `producer_id` unless it is 0.
pub(super) async fn ask(
    context: &Context,
    log: LogId,
    producer_id: u64,
    call: RequestContext,
) -> Result<GetTransactionalIdsResponse, Error> {
    let request = GetTransactionalIdsRequest { log_id: Some(log.into()), producer_id };
    let attempt = |hint| async move {
        match context.route(log, hint) {
            Route::Remote(node) if call.may_forward => {
                Ok(forward(context.channel(node)?, request, call).await?)
            }
            _ => serve(context, request, call).await,
        }
    };
    send_to_leader(Kind::Query, call, attempt).await
}

/// Returns the unfinished transactions of a coordinator that this node leads.
pub async fn serve(
    context: &Context,
    request: GetTransactionalIdsRequest,
    _: RequestContext,
) -> Result<GetTransactionalIdsResponse, Error> {
    let log = LogId::of(request.log_id);
    let Route::Local(handle) = context.route(log, None) else {
        return Err(context.not_leader(log));
    };
    // A new leader may not have applied the last commands of the previous one yet.
    handle.read_index().await?;
    let mut ids = handle.transactional_ids().await?;
    ids.retain(|id| request.producer_id == 0 || id.producer_id == request.producer_id);
    Ok(GetTransactionalIdsResponse { ids })
}

/// Returns the partitions that have not confirmed the end of a transaction, by topic.
pub(crate) fn partitions_of(context: &Context, id: &TransactionalId) -> Vec<TopicPartitions> {
    let state = context.node().state();
    let mut topics: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for log in &id.log_ids {
        if let Some((topic, partition)) = topic_of(LogId::of(Some(*log)))
            && let Some(topic) = state.topic(topic)
        {
            topics.entry(&topic.name).or_default().push(partition);
        }
    }
    let topics = topics.into_iter();
    topics.map(|(topic, partitions)| TopicPartitions { topic: topic.into(), partitions }).collect()
}

fn show(context: &Context, id: TransactionalId, now_ms: i64) -> api::Transaction {
    api::Transaction {
        topics: partitions_of(context, &id),
        is_open: id.is_open,
        age_ms: now_ms.saturating_sub(id.begin_time_ms).max(0).cast_unsigned(),
        timeout_ms: id.timeout_ms,
        id: id.name,
        user: id.user,
    }
}

/// Serves an AbortTransaction call.
pub async fn abort(
    context: &Context,
    request: api::AbortTransactionRequest,
    call: RequestContext,
) -> Result<api::AbortTransactionResponse, Error> {
    let open = unfinished(context, call).await?;
    if !open.iter().any(|open| open.name == request.id) {
        let text = format!(
            "no transaction of {:?} is open; `quipu transaction list` shows the open ones",
            request.id
        );
        return Err(Error::Precondition(text));
    }
    let coordinator = coordinator_of(context, &request.id, call).await?;
    let start = Start { id: request.id, is_abort: true, ..Start::default() };
    let aborted = coordinate(context, coordinator, Step::Start(start), call).await?;
    deliver_soon(context, coordinator, aborted.ended.unwrap_or_default()).await;
    Ok(api::AbortTransactionResponse {})
}
