//! Describes topics from the metadata and the state of the partitions' leaders.

use std::collections::HashMap;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quipu_engine::cluster::command::{Id, Partition, Topic};
use quipu_engine::cluster::{PartitionHealth, Unavailable};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::skips;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};
use tokio::time::{Duration, Instant, timeout_at};

use super::BEFORE_OFFSET;
use crate::context::Route;
use crate::peer::{self, ReplicaStatus, RequestContext};
use crate::queue::declared::check_topic_not_exclusive;
use crate::queue::open::discard_kept;
use crate::read::offsets::wait_for_transactions;
use crate::tasks::join_limited;
use crate::topic_settings::Settings;
use crate::{Context, Error};

/// Maximum number of leaders that are queried concurrently.
const CONCURRENT_REQUESTS: usize = 64;
/// Time limit for the responses of all leaders. Offsets that arrive later are omitted.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Describes a topic.
///
/// # Errors
/// [`Error::UnknownTopicId`] if the topic was deleted in the meantime.
pub(super) async fn describe_topic(context: &Context, id: Id) -> Result<api::Topic, Error> {
    let state = context.node().state();
    let topic = state.topic(id).ok_or_else(|| Error::UnknownTopicId(id.uuid().to_string()))?;
    let logs: Vec<LogId> = (0..topic.partitions.len() as u32).map(|n| topic.log_id(n)).collect();
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let statuses = logs.iter().copied().map(|log| async move {
        let status = timeout_at(deadline, status_of(context, log)).await;
        (log, status.ok().flatten())
    });
    let statuses_by_log: HashMap<LogId, Option<ReplicaStatus>> =
        join_limited(CONCURRENT_REQUESTS, statuses).await.into_iter().collect();
    let mut partitions = Vec::with_capacity(logs.len());
    for (n, partition) in topic.partitions.iter().enumerate() {
        let status = statuses_by_log.get(&logs[n]).cloned().flatten();
        partitions.push(describe_partition(context, topic, (n as u32, partition), status));
    }
    Ok(api::Topic {
        name: topic.name.clone(),
        id: topic.root.uuid().to_string(),
        config: Settings::in_effect(topic).show(),
        link: state.link_of(topic).map_or_default(|link| link.name.clone()),
        partitions,
        ..api::Topic::default()
    })
}

/// Describes a partition. `status` is the state of its leader, if that is known.
pub fn describe_partition(
    context: &Context,
    topic: &Topic,
    (number, partition): (u32, &Partition),
    status: Option<ReplicaStatus>,
) -> api::Partition {
    let log = topic.log_id(number);
    let PartitionHealth { leader, unavailable, .. } = context.node().health_of(log, partition);
    let nodes = |ids: &[u64]| ids.iter().map(|id| ReplicaId(*id).node().0).collect();
    api::Partition {
        index: number,
        leader_id: leader.map_or(0, |leader| leader.node.0),
        leader_epoch: leader.map_or(0, |leader| leader.term),
        replicas: nodes(&partition.replicas),
        target_replicas: nodes(&partition.target_replicas),
        log_start_offset: status.as_ref().map(|status| status.log_start),
        high_watermark: status.as_ref().map(|status| status.high_watermark),
        log_id: log.to_string(),
        unavailable_replicas: unavailable.into_iter().map(unavailable_replica).collect(),
        size_bytes: None,
        all_replicas_bytes: None,
        skips: status.map_or_default(|status| status.skips),
    }
}

fn unavailable_replica((node, reason): (NodeId, Unavailable)) -> api::UnavailableReplica {
    let reason = match reason {
        Unavailable::NodeDown => api::UnavailableReason::NodeDown,
        Unavailable::Stopped => api::UnavailableReason::Stopped,
        Unavailable::Behind => api::UnavailableReason::Behind,
    };
    api::UnavailableReplica { node_id: node.0, reason: reason.into() }
}

/// Returns the state of a partition's log from its leader, or `None` if the leader does not answer.
async fn status_of(context: &Context, log: LogId) -> Option<ReplicaStatus> {
    match context.route(log, None) {
        Route::Local(handle) => {
            let log_start = handle.log_start();
            let status = handle.status();
            let high_watermark = status.high_watermark;
            let replica = context.node().registry().replica(log)?;
            Some(ReplicaStatus {
                replica,
                term: status.term,
                membership_index: 0,
                high_watermark,
                log_start,
                compacted_before: handle.reader().compacted().compared_before,
                skips: handle.skips().await.ok()?,
                waits_for_repair: false,
            })
        }
        Route::Remote(node) => {
            let channel = context.channel(node).ok()?;
            let response = peer::inspect_replica(channel, context.node().cluster(), log).await;
            response.ok().flatten().filter(|status| !status.waits_for_repair)
        }
        Route::Unknown => None,
    }
}

/// Deletes the records that a topic has now, partition by partition.
///
/// # Errors
/// The first error of a partition. Other partitions may have deleted their records already.
pub async fn delete_all_records(
    context: &Context,
    request: api::DeleteAllRecordsRequest,
    call: RequestContext,
) -> Result<api::DeleteAllRecordsResponse, Error> {
    let name = request.name;
    let found = context.lookup(&name, "").await?;
    let topic_id = found.id().to_string();
    let count = found.topic().partitions.len() as u32;
    let mut targets = Vec::new();
    for partition in 0..count {
        targets.push(context.target(&name, &topic_id, partition).await?);
    }
    // Records behind an open transaction are above the high watermark, and cannot be deleted yet.
    let deadline = Instant::now() + call.time_left() / 2;
    let ends = wait_for_transactions(context, &name, targets, deadline, call).await?;
    let deletions = ends.into_iter().map(|end| {
        let request = api::DeleteRecordsRequest {
            name: name.clone(),
            // A topic that is created again meanwhile has other records at these offsets.
            topic_id: topic_id.clone(),
            partition: end.partition,
            before_offset: end.acknowledged_end,
        };
        async move {
            delete_records(context, request, call).await?;
            Ok::<_, Error>(skips::count(&end.skips, end.log_start_offset..end.acknowledged_end))
        }
    });
    let deleted: Vec<u64> =
        stream::iter(deletions).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?;
    Ok(api::DeleteAllRecordsResponse { records: deleted.iter().sum() })
}

/// Deletes the records of a partition below an offset, including those that queues have kept.
///
/// # Errors
/// The topic is read-only, the offset is after the high watermark, or the partition has no leader.
pub async fn delete_records(
    context: &Context,
    mut request: api::DeleteRecordsRequest,
    call: RequestContext,
) -> Result<api::DeleteRecordsResponse, Error> {
    let target = context.target(&request.name, &request.topic_id, request.partition).await?;
    check_topic_not_exclusive(&request.name, &target.config)?;
    // The leader may already know a newer topic of this name.
    request.topic_id = target.topic_id.to_string();
    if !target.accepts_records {
        return Err(context.confirmed_read_only_error(&request.name).await);
    }
    match context.route(target.log, None) {
        Route::Local(handle) => {
            let high_watermark = handle.read_index().await?;
            if request.before_offset > high_watermark {
                let expected = format!("at most the high watermark, {high_watermark}");
                return Err(Error::field(BEFORE_OFFSET, expected));
            }
            // With a log start inside a skip, new readers would seem to have read lost records.
            if let Some(skip) = skips::next(&handle.skips().await?, request.before_offset) {
                request.before_offset = request.before_offset.min(skip.start);
            }
            let deleted = handle.delete_records(request.before_offset).await;
            let log_start_offset =
                deleted.map_err(|error| context.explain_refusal(&request.name, error.into()))?;
            discard_kept(context, &request.name, target.log, request.before_offset, call).await?;
            Ok(api::DeleteRecordsResponse { log_start_offset })
        }
        Route::Remote(node) if call.may_forward => context.forward(node, request, call).await,
        Route::Remote(_) | Route::Unknown => Err(context.not_leader(target.log)),
    }
}
