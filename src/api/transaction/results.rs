//! The results of transactions that commit offsets or acknowledge jobs.
//!
//! A standby needs to know them, so that a failover skips none: see
//! [`quipu_engine::partition::ConfirmResults`]. A Write records them also without a standby,
//! because one that joins later copies the same log.

use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{EndTransaction, Handle};
use quipu_protocol::proto::internal::{
    GetTransactionPartsRequest, GetTransactionPartsResponse, ResultRef, TransactionPart,
};
use quipu_protocol::types::{Level, LogId};

use super::coordinator::has_log;
use super::list::ask;
use crate::commands::{decode_error, encode_error};
use crate::leaders::{Kind, send_to_leaders};
use crate::peer::RequestContext;
use crate::{Context, Error};

/// The number of results up to which every partition of a transaction receives their list.
const LISTED_MAX: usize = 16;

/// Names the results of a transaction, given the offset of its first record in each log.
pub(super) fn name(
    context: &Context,
    first_offsets: impl IntoIterator<Item = (LogId, u64)>,
) -> Vec<ResultRef> {
    if context.level() < Level::SECOND {
        return Vec::new();
    }
    first_offsets.into_iter().filter_map(|(log, offset)| result_at(context, log, offset)).collect()
}

/// Returns `None` for a topic that no standby copies.
fn result_at(context: &Context, log: LogId, offset: u64) -> Option<ResultRef> {
    let (topic, partition) = topic_of(log)?;
    let state = context.node().state();
    let topic = state.topic(topic).filter(|topic| topic.is_shared())?;
    Some(ResultRef { root: Some(topic.root), partition, offset })
}

/// Finds the results of the open transaction of a client that has stored its records itself.
pub(crate) async fn find(
    context: &Context,
    coordinator: LogId,
    producer_id: u64,
    call: RequestContext,
) -> Result<Vec<ResultRef>, Error> {
    let ids = ask(context, coordinator, producer_id, call).await?.ids;
    let Some(open) = ids.iter().find(|id| id.producer_id == producer_id && id.is_open) else {
        return Ok(Vec::new());
    };
    if open.log_ids.len() < 2 {
        // A single log is copied in order.
        return Ok(Vec::new());
    }
    let mut logs = Vec::new();
    for log in open.log_ids.iter().map(|id| LogId::of(Some(*id))) {
        if has_log(context, log).await? {
            logs.push(log);
        }
    }
    let parts = ask_parts(context, &logs, producer_id, call).await;
    let parts: Vec<_> = parts.into_iter().collect::<Result<_, _>>()?;
    if !parts.iter().any(|part| part.has_input) {
        return Ok(Vec::new());
    }
    let stored = logs.into_iter().zip(parts);
    Ok(name(context, stored.filter_map(|(log, part)| Some((log, part.first_offset?)))))
}

/// Adds what a partition must know about the results of a transaction to its end.
pub(super) fn add_to(
    context: &Context,
    mut end: EndTransaction,
    log: LogId,
    results: &[ResultRef],
) -> EndTransaction {
    if results.len() > LISTED_MAX {
        end.is_witness = result_at(context, log, results[0].offset) == Some(results[0]);
        end.names_witness = !end.is_witness;
    }
    end.results = if end.names_witness { vec![results[0]] } else { results.to_vec() };
    end
}

/// Asks the leaders of partitions for their parts in the open transaction of a producer, and for
/// what they have copied. Returns the answers in the order of `logs`.
pub async fn ask_parts(
    context: &Context,
    logs: &[LogId],
    producer_id: u64,
    call: RequestContext,
) -> Vec<Result<TransactionPart, Error>> {
    let here = |handle: Handle, ()| async move {
        // A new leader may not have applied the last entries of the previous one yet.
        handle.read_index().await?;
        Ok(handle.transaction_part(producer_id).await?)
    };
    let there = |node, logs: Vec<(LogId, ())>| async move {
        let log_ids = logs.into_iter().map(|(log, ())| log.into()).collect();
        let request = GetTransactionPartsRequest { log_ids, producer_id };
        let parts = context.forward(node, request, call).await?.parts.into_iter();
        let checked = |part: TransactionPart| match &part.error {
            Some(error) => Err(decode_error(error)),
            None => Ok(part),
        };
        Ok(parts.map(checked).collect())
    };
    let questions = logs.iter().map(|log| (*log, ())).collect();
    send_to_leaders(context, Kind::Standby, questions, call, here, there).await
}

/// Serves the request of another node, for partitions that this node leads.
pub async fn serve(
    context: &Context,
    request: GetTransactionPartsRequest,
    call: RequestContext,
) -> Result<GetTransactionPartsResponse, Error> {
    let logs: Vec<_> = request.log_ids.into_iter().map(|id| LogId::of(Some(id))).collect();
    let failed =
        |error| TransactionPart { error: Some(encode_error(&error)), ..Default::default() };
    let parts = ask_parts(context, &logs, request.producer_id, call).await.into_iter();
    Ok(GetTransactionPartsResponse { parts: parts.map(|it| it.unwrap_or_else(failed)).collect() })
}
