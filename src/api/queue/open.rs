//! Open records: those that a queue has passed and that are not finished. The leader of their
//! partition lists them.

use quipu_engine::group::subscription::reads_name;
use quipu_engine::partition::{DeliveryId, GroupId, Handle, QueueRef, SETTLED_MAX, Settlement};
use quipu_protocol::proto::internal::{
    ListOpenRequest, ListOpenResponse, OpenRecord, OpenRecordKind,
};
use quipu_protocol::types::LogId;

use super::settle;
use crate::commands::execute_one;
use crate::context::{Context, Route};
use crate::error::Error;
use crate::leaders::{Kind, send_to_leader};
use crate::peer::{RequestContext, forward};

/// Maximum number of records that are listed at once.
pub(crate) const COUNT_MAX: u32 = 1_000;

/// Returns the id of the last delivery of a record, with which a command can settle the record.
pub(super) fn delivery_id(record: &OpenRecord) -> DeliveryId {
    DeliveryId { epoch: record.epoch, offset: record.offset, delivery: record.delivery }
}

/// Returns open records of a queue in a partition. Sets the ids in the request.
pub(crate) async fn list(
    context: &Context,
    queue: GroupId,
    log: LogId,
    request: ListOpenRequest,
    call: RequestContext,
) -> Result<Vec<OpenRecord>, Error> {
    Ok(ask(context, queue, log, request, call).await?.records)
}

/// Like [`list`], but also returns the position of the queue.
pub(super) async fn ask(
    context: &Context,
    queue: GroupId,
    log: LogId,
    request: ListOpenRequest,
    call: RequestContext,
) -> Result<ListOpenResponse, Error> {
    let request = ListOpenRequest { group_id: Some(queue), log_id: Some(log.into()), ..request };
    let attempt = |hint| {
        let request = request.clone();
        async move {
            match context.route_for_progress(log, hint) {
                Route::Local(handle) => list_here(context, handle, queue, request).await,
                Route::Remote(node) if call.may_forward => {
                    Ok(forward(context.channel(node)?, request, call).await?)
                }
                Route::Remote(_) | Route::Unknown => Err(context.not_leader(log)),
            }
        }
    };
    send_to_leader(Kind::Query, call, attempt).await
}

/// Lists up to `COUNT_MAX` open records from the replica on this node, after a quorum has confirmed
/// that the replica leads. Also returns the cursor: the first offset that the queue has not passed.
async fn list_here(
    context: &Context,
    handle: Handle,
    queue: GroupId,
    request: ListOpenRequest,
) -> Result<ListOpenResponse, Error> {
    let handle = context.progress_in(handle).await?;
    // A new leader may not have applied the last commands of the previous one yet.
    handle.read_index().await?;
    let count_max = request.count_max.min(COUNT_MAX);
    let queue_ref = QueueRef { group: queue, start: request.start };
    // The cursor is read before the records. So a record below the cursor that is not open in the
    // list is really finished, and was not just taken between the two reads.
    let cursor = handle.queue_counts(queue_ref).await?.cursor;
    let mut records = handle.open_records(queue, ListOpenRequest { count_max, ..request }).await?;
    let log_start = handle.log_start();
    for record in &mut records {
        // The log no longer has the record, and the queue has not kept it.
        record.is_deleted = record.offset < log_start && record.record.is_none();
    }
    Ok(ListOpenResponse { records, cursor })
}

/// Returns true if a queue has kept a deleted record before `end` that was stored at
/// `since_ms` or later.
pub(crate) async fn keeps_any(
    context: &Context,
    queue: GroupId,
    log: LogId,
    since_ms: i64,
    end: u64,
    call: RequestContext,
) -> Result<bool, Error> {
    let mut request = ListOpenRequest {
        count_max: COUNT_MAX,
        kind: OpenRecordKind::Kept.into(),
        ..ListOpenRequest::default()
    };
    loop {
        let kept = list(context, queue, log, request.clone(), call).await?;
        if kept.iter().any(|record| record.offset < end && record.append_time_ms >= since_ms) {
            return Ok(true);
        }
        let Some(last) = kept.last() else { return Ok(false) };
        request.from_offset = last.offset + 1;
    }
}

/// Discards the records before `end` that the queues of a topic have copied out of the log.
///
/// DURABILITY: kept records exist nowhere else, so only an explicit deletion may call this.
/// Retention must leave them alone.
pub(crate) async fn discard_kept(
    context: &Context,
    topic: &str,
    log: LogId,
    end: u64,
    call: RequestContext,
) -> Result<(), Error> {
    let state = context.local_state()?;
    let request = ListOpenRequest {
        count_max: SETTLED_MAX as u32,
        kind: OpenRecordKind::Kept.into(),
        ..ListOpenRequest::default()
    };
    for queue in state.groups().iter() {
        if !queue.mode().is_queue() || !reads_name(queue, topic) {
            continue;
        }
        // A record that was redelivered in between survives the command, and is listed again.
        loop {
            let mut kept = list(context, queue.id, log, request.clone(), call).await?;
            kept.retain(|record| record.offset < end);
            if kept.is_empty() {
                break;
            }
            let ids = kept.iter().map(delivery_id);
            let discard = settle::command(queue, ids, Settlement::DISCARD_MISSING, "");
            execute_one(context, log, discard, call).await?;
        }
    }
    Ok(())
}

/// Serves the request of another node, for a partition that this node leads.
pub async fn serve(
    context: &Context,
    request: ListOpenRequest,
    _: RequestContext,
) -> Result<ListOpenResponse, Error> {
    let log = LogId::of(request.log_id);
    let Route::Local(handle) = context.route_for_progress(log, None) else {
        return Err(context.not_leader(log));
    };
    list_here(context, handle, request.group_id.unwrap_or_default(), request).await
}
