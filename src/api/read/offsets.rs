//! ListOffsets: looks up offsets in the current state of partitions.
//!
//! The high watermark needs a leader that a quorum has confirmed after the request arrived. For the
//! log start, the state of any replica is sufficient for a reader.

use std::collections::HashSet;
use std::iter::zip;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quipu_engine::partition::{FetchError, Handle, Rejection, RequestError};
use quipu_engine::storage::{self, Access, LEAD_MS_MIN};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{
    ErrorReason, FetchRequest, ListOffsetsRequest, ListOffsetsResponse, PartitionOffset,
};
use quipu_protocol::skips;
use quipu_protocol::types::{NodeId, now_ms};
use tokio::time::{Instant, sleep, timeout_at};

use super::time_search::Search;
use super::{clocks, fetch};
use crate::context::Route;
use crate::context::lookup::PartitionRef;
use crate::convert::{self, Clock, OffsetSpec};
use crate::leaders::{Kind, send_to_leader};
use crate::limits::read_buffer::Disconnect;
use crate::peer::RequestContext;
use crate::{Context, Error};

/// Maximum number of partitions that are looked up concurrently.
const AT_ONCE_MAX: usize = 32;
/// Time limit for finding a leader if any replica can answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two checks whether the open transactions of a topic have ended.
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Serves a ListOffsets request.
pub async fn list_offsets(
    context: &Context,
    request: ListOffsetsRequest,
    call: RequestContext,
) -> Result<ListOffsetsResponse, Error> {
    let mut partitions = request.partitions;
    let mut named = HashSet::new();
    partitions.retain(|partition| named.insert(*partition));
    let spec = convert::parse_offset_spec("spec", request.spec)?;
    let topic = request.topic.as_str();
    let found = context.lookup(topic, &request.topic_id).await?;
    if partitions.is_empty() {
        partitions = (0..found.topic().partitions.len() as u32).collect();
    }
    let mut targets = Vec::new();
    for partition in partitions {
        let target = context.target(topic, &request.topic_id, partition).await?;
        targets.push((spec, target));
    }
    let offsets = look_up(context, topic, targets.clone(), call).await?;
    let mut warning = String::new();
    if spec.lacks_clock() && call.may_forward {
        let found = zip(targets, offsets.clone()).map(|((_, target), at)| (target, at)).collect();
        warning = clocks::compare(context, topic, found, call).await.unwrap_or_default();
    }
    Ok(ListOffsetsResponse { topic_id: found.id().to_string(), offsets, warning })
}

/// Looks up one position per partition. Returns the results in the order of the partitions.
pub async fn look_up(
    context: &Context,
    topic: &str,
    targets: Vec<(OffsetSpec, PartitionRef)>,
    call: RequestContext,
) -> Result<Vec<PartitionOffset>, Error> {
    let one = |(spec, target)| look_up_one(context, topic, target, spec, call);
    stream::iter(targets.into_iter().map(one)).buffered(AT_ONCE_MAX).try_collect().await
}

/// Returns the present ends of partitions, as soon as no transaction is open before these ends.
///
/// # Errors
/// A transaction is still open at `deadline`. Also those of [`look_up`].
pub(crate) async fn wait_for_transactions(
    context: &Context,
    topic: &str,
    targets: Vec<PartitionRef>,
    deadline: Instant,
    call: RequestContext,
) -> Result<Vec<PartitionOffset>, Error> {
    let targets: Vec<_> =
        targets.into_iter().map(|target| (OffsetSpec::Acknowledged, target)).collect();
    let ends = look_up(context, topic, targets.clone(), call).await?;
    let mut latest = ends.clone();
    while zip(&latest, &ends).any(|(at, end)| at.high_watermark < end.offset) {
        if Instant::now() >= deadline {
            return Err(RequestError::Rejected(Rejection::TransactionOpen).into());
        }
        sleep(TRANSACTION_POLL_INTERVAL).await;
        latest = look_up(context, topic, targets.clone(), call).await?;
    }
    Ok(ends)
}

/// Looks up the start offsets of a reader. If the leader of a partition does not answer soon, any
/// replica can return the log start.
pub(crate) async fn resolve_start_offsets(
    context: &Context,
    topic: &str,
    targets: Vec<(OffsetSpec, PartitionRef)>,
    call: RequestContext,
) -> Result<Vec<PartitionOffset>, Error> {
    let one = async |(spec, target)| {
        if spec != OffsetSpec::Earliest {
            return look_up_one(context, topic, target, spec, call).await;
        }
        let leader_deadline = Instant::now() + LEADER_TIMEOUT;
        let of_leader = RequestContext { deadline: call.deadline.min(leader_deadline), ..call };
        match look_up_one(context, topic, target, spec, of_leader).await {
            Err(error) if error.effect() != Effect::Final => {
                earliest_from_any_replica(context, topic, target, call).await.map_err(|_| error)
            }
            sure => sure,
        }
    };
    stream::iter(targets.into_iter().map(one)).buffered(AT_ONCE_MAX).try_collect().await
}

/// Returns the log start of a partition as any replica knows it. That replica may lag.
async fn earliest_from_any_replica(
    context: &Context,
    topic: &str,
    target: PartitionRef,
    call: RequestContext,
) -> Result<PartitionOffset, Error> {
    let mut fetch = FetchRequest {
        topic: topic.to_owned(),
        topic_id: target.topic_id.to_string(),
        partition: target.partition,
        max_bytes: 1,
        ..FetchRequest::default()
    };
    loop {
        let call = call.for_node();
        let found = match fetch::fetch(context, fetch.clone(), call, &Disconnect::new()).await {
            Ok(found) => found,
            Err(error) => match error.log_start() {
                // The replica has deleted the offset, and the error has its log start.
                Some(log_start) if log_start > fetch.offset => {
                    fetch.offset = log_start;
                    continue;
                }
                _ => return Err(error),
            },
        };
        let log_start_offset = found.log_start_offset.max(fetch.offset);
        return Ok(PartitionOffset {
            partition: target.partition,
            offset: log_start_offset,
            log_start_offset,
            high_watermark: found.high_watermark,
            leader_epoch: 0,
            acknowledged_end: found.high_watermark,
            ..PartitionOffset::default()
        });
    }
}

/// Looks up one position. Leaders find all but event times, for which this node reads records.
async fn look_up_one(
    context: &Context,
    topic: &str,
    target: PartitionRef,
    spec: OffsetSpec,
    call: RequestContext,
) -> Result<PartitionOffset, Error> {
    let found = match spec {
        OffsetSpec::Time(ms, Clock::Event) => {
            before_event(context, topic, target, ms, call).await?
        }
        OffsetSpec::EndTime(_, Clock::Event) => {
            // The records behind an open transaction can be early, too.
            let deadline = Instant::now() + call.time_left() / 2;
            Box::pin(wait_for_transactions(context, topic, vec![target], deadline, call)).await?;
            ask_leader(context, topic, target, OffsetSpec::Earliest, call).await?
        }
        spec => return ask_leader(context, topic, target, spec, call).await,
    };
    let offsets = found.offset.max(found.log_start_offset)..found.high_watermark;
    let connection = &Disconnect::new();
    let leader_epoch = found.leader_epoch;
    let call = call.for_node();
    let search = Search { context, connection, topic, target, leader_epoch, offsets, call };
    let offset = match spec {
        OffsetSpec::Time(time_ms, _) => {
            let first = Box::pin(search.first_from(time_ms)).await?;
            first.map_or(search.offsets.end.max(search.offsets.start), |(offset, _)| offset)
        }
        OffsetSpec::EndTime(time_ms, _) => Box::pin(search.end_of_earlier(time_ms)).await?,
        _ => unreachable!("the leader has answered for all but times"),
    };
    Ok(PartitionOffset { offset, ..found })
}

/// Returns an offset before which all records have an event time before `time_ms`. The log has an
/// index only for append times, but knows how far event times are ahead of them.
pub(crate) async fn before_event(
    context: &Context,
    topic: &str,
    target: PartitionRef,
    time_ms: i64,
    call: RequestContext,
) -> Result<PartitionOffset, Error> {
    let ask = |lead_ms| {
        let spec = OffsetSpec::Time(time_ms.saturating_sub_unsigned(lead_ms).max(0), Clock::Append);
        ask_leader(context, topic, target, spec, call)
    };
    let found = ask(LEAD_MS_MIN).await?;
    if found.event_time_lead_ms > LEAD_MS_MIN {
        return ask(found.event_time_lead_ms).await;
    }
    Ok(found)
}

/// Looks up one position at the leader of a partition, and tries again until the call's deadline.
async fn ask_leader(
    context: &Context,
    topic: &str,
    target: PartitionRef,
    spec: OffsetSpec,
    call: RequestContext,
) -> Result<PartitionOffset, Error> {
    let attempt = |hint| async move {
        let attempt = attempt(context, topic, target, spec, call, hint);
        timeout_at(call.deadline, attempt).await.unwrap_or(Err(Error::NoLeader))
    };
    match send_to_leader(Kind::Query, call, attempt).await {
        Err(error) if error.reason() == Some(ErrorReason::OffsetOutOfRange) && call.may_forward => {
            let partition = format!("{topic}/{}: ", target.partition);
            Err(error.amend(|detail| detail.message.insert_str(0, &partition)))
        }
        found => found,
    }
}

/// Makes one attempt to look up a position at the leader, on this node or by forwarding. `hint` is
/// the leader that the error of the previous attempt has named.
async fn attempt(
    context: &Context,
    topic: &str,
    target: PartitionRef,
    spec: OffsetSpec,
    call: RequestContext,
    hint: Option<NodeId>,
) -> Result<PartitionOffset, Error> {
    match context.route(target.log, hint) {
        Route::Local(handle) => look_up_local(context, &handle, target, spec).await,
        Route::Remote(node) if call.may_forward => {
            let request = ListOffsetsRequest {
                topic: topic.to_owned(),
                topic_id: target.topic_id.to_string(),
                partitions: vec![target.partition],
                spec: Some(spec.into()),
            };
            let response = context.forward(node, request, call).await?;
            let first = response.offsets.into_iter().next();
            let mut found = first.ok_or(Error::Unexpected("a response has no offset"))?;
            if spec == OffsetSpec::Acknowledged {
                found.offset = found.acknowledged_end;
            }
            Ok(found)
        }
        Route::Remote(_) | Route::Unknown => Err(context.not_leader(target.log)),
    }
}

/// Resolves `spec` to an offset on the replica of this node, after a quorum has confirmed that the
/// replica leads. A time after the last record gives the end of the acknowledged records.
async fn look_up_local(
    context: &Context,
    handle: &Handle,
    target: PartitionRef,
    spec: OffsetSpec,
) -> Result<PartitionOffset, Error> {
    context.check_has_skipped(handle)?;
    let high_watermark = handle.read_index().await.map_err(|error| match error {
        RequestError::NotLeader { .. } => context.not_leader(target.log),
        error => error.into(),
    })?;
    let log_start = handle.log_start();
    let status = handle.status();
    // An open transaction holds the high watermark back. Records behind it can be acknowledged
    // already, so their offsets are valid although readers do not see them yet.
    let acknowledged_end = status.committed_end.max(high_watermark);
    let skips = handle.skips().await?;
    let offset = match spec {
        OffsetSpec::Earliest => log_start,
        OffsetSpec::Readable => high_watermark,
        OffsetSpec::Acknowledged => acknowledged_end,
        OffsetSpec::Offset(requested)
            if skips::pass(&skips, requested) < log_start || requested > acknowledged_end =>
        {
            return Err(FetchError::OutOfRange { requested, log_start, high_watermark }.into());
        }
        OffsetSpec::Offset(offset) => offset,
        OffsetSpec::Time(time_ms, _) | OffsetSpec::EndTime(time_ms, _) => {
            let is_end = matches!(spec, OffsetSpec::EndTime(..));
            let mut found = offset_for_time(context, handle, time_ms).await?;
            let local_start = handle.committed().local_start();
            // If the first record on the disk is late enough, the bucket may have an earlier match.
            if log_start < local_start && found.unwrap_or(acknowledged_end) <= local_start {
                found = context
                    .bucket()
                    .archived_offset_for_time(handle, time_ms, is_end)
                    .await?
                    .or(found);
            }
            if is_end && found.is_some() {
                let handle = handle.clone();
                found = found.max(context.read_cold(move || handle.end_of_older(time_ms)).await??);
            }
            found.map_or(acknowledged_end, |offset| offset.min(acknowledged_end))
        }
    };
    let is_by_time = matches!(spec, OffsetSpec::Time(..));
    let is_compacted = target.needs_keys;
    Ok(PartitionOffset {
        event_time_lead_ms: if is_by_time { handle.lead_ms().await? } else { 0 },
        tombstones_deleted_before: if is_compacted {
            handle.tombstones_deleted_before().await?
        } else {
            0
        },
        partition: target.partition,
        offset,
        log_start_offset: log_start,
        local_start_offset: handle.committed().local_start().max(log_start),
        high_watermark,
        leader_epoch: status.term,
        acknowledged_end,
        skips,
    })
}

/// Returns the offset of the first record on the disk that is not older than `time_ms`, if there is
/// one. Searches in memory if possible, otherwise on a thread that may wait for the disk.
async fn offset_for_time(
    context: &Context,
    handle: &Handle,
    time_ms: i64,
) -> Result<Option<u64>, Error> {
    let now_ms = now_ms();
    match handle.offset_for_time(time_ms, now_ms, Access::NonBlocking) {
        Err(storage::Error::WouldBlock) => {
            let reading = handle.clone();
            let read = move || reading.offset_for_time(time_ms, now_ms, Access::Blocking);
            Ok(context.read_cold(read).await??)
        }
        found => Ok(found?),
    }
}
