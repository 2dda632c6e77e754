//! Reads the offsets and the lag of groups from the leaders of partitions.
//!
//! # Invariants
//! * A new member sees every transaction of its predecessor, as either a held or a committed
//!   offset. Otherwise, it would store the same results again.

use quipu_engine::partition::{GroupId, Handle, QueueRef};
use quipu_protocol::proto::internal::group_offset_outcome::Outcome;
use quipu_protocol::proto::internal::{
    GetGroupOffsetsRequest, GetGroupOffsetsResponse, GroupOffset, GroupOffsetOutcome,
    GroupPartition,
};
use quipu_protocol::skips;
use quipu_protocol::types::{LogId, NodeId};

use crate::commands::{decode_error, encode_error};
use crate::leaders::{self, Kind};
use crate::peer::RequestContext;
use crate::read::fetch::{read, waits_for_bucket};
use crate::{Context, Error};

/// The replicas that confirm the state of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Confirmation {
    /// A majority. The result includes all commands that were acknowledged before.
    Majority,
    /// Only the leader. A former leader can return an older state.
    Leader,
}

/// Reads a group's offsets in partitions, each given with the group's start offset. Returns the
/// results in the order of the partitions.
pub(crate) async fn inspect(
    context: &Context,
    group: GroupId,
    logs: Vec<(LogId, u64)>,
    call: RequestContext,
) -> Vec<Result<GroupOffset, Error>> {
    inspect_with(Confirmation::Majority, context, group, logs, call).await
}

/// Like [`inspect`], for regular measurements: asks only the leaders, which costs nothing in idle
/// partitions. For a few seconds, a former leader can return an older state.
pub async fn measure(
    context: &Context,
    group: GroupId,
    logs: Vec<(LogId, u64)>,
    call: RequestContext,
) -> Vec<Result<GroupOffset, Error>> {
    inspect_with(Confirmation::Leader, context, group, logs, call).await
}

/// Asks the leader of each partition for the group's offsets, and repeats failed requests until the
/// deadline. Each log comes with the group's start offset. The results have the order of `logs`.
async fn inspect_with(
    confirmation: Confirmation,
    context: &Context,
    group: GroupId,
    logs: Vec<(LogId, u64)>,
    call: RequestContext,
) -> Vec<Result<GroupOffset, Error>> {
    let local = |handle: Handle, start| async move {
        let handle = context.progress_in(handle).await?;
        inspect_local(context, &handle, group, start, confirmation).await
    };
    let remote = |node, logs| inspect_remote(context, node, group, logs, confirmation, call);
    leaders::send_to_leaders(context, Kind::Query, logs, call, local, remote).await
}

/// Returns the number of records after the offset of a group that it still has to read.
pub fn unread(group: &GroupOffset) -> u64 {
    let next = (group.offset + group.without_match).max(group.log_start_offset);
    skips::count(&group.skips, next..group.high_watermark)
}

/// Returns the number of records before the offset of a queue that are not finished.
pub fn unfinished(queue: &GroupOffset) -> u64 {
    let GroupOffset { leased, retrying, dead_letters, blocked, delayed, .. } = queue;
    leased + retrying + dead_letters + blocked + delayed
}

/// Reads the offset of a group and the counts of a queue from the replica on this node, which must
/// be the leader. `start` is the offset of a group that has none in this partition yet.
async fn inspect_local(
    context: &Context,
    handle: &Handle,
    group: GroupId,
    start: u64,
    confirmation: Confirmation,
) -> Result<GroupOffset, Error> {
    context.check_has_skipped(handle)?;
    // `read_index` lets a majority confirm that this replica still leads.
    let high_watermark = match confirmation {
        Confirmation::Majority => handle.read_index().await?,
        Confirmation::Leader if handle.is_leader() => handle.status().high_watermark,
        Confirmation::Leader => return Err(context.not_leader(handle.log())),
    };
    // An open transaction holds an offset of the group until the transaction ends.
    // DURABILITY: the held offset is read before the committed one. In the other order, a
    // transaction that commits in between would appear in neither, and the next member would
    // process its records again.
    let may_be_held =
        matches!(confirmation, Confirmation::Majority) || handle.status().has_open_transactions;
    let held = if may_be_held { handle.held_offset(group).await? } else { None };
    let progress = handle.group_progress(group).await?;
    let queue = handle.queue_counts(QueueRef { group, start }).await?;
    let log_start_offset = handle.log_start();
    let generation = progress.as_ref().map_or(0, |progress| progress.generation);
    let reset_id = progress.as_ref().map_or(0, |progress| progress.reset_id);
    let position = progress.and_then(|progress| progress.position);
    let offset = position.as_ref().map_or(start, |position| position.offset);
    // The offsets after the cursor in which the filter of a queue has found no match. The queue
    // will never deliver them, so they must not count as lag.
    let without_match = context.scanned().after(handle.log(), group, queue.cursor);
    let skips = handle.skips().await?;
    let oldest =
        skips::pass(&skips, queue.after(without_match).first_pending.max(log_start_offset));
    let oldest_ms =
        if oldest < high_watermark { oldest_ms(context, handle, oldest).await? } else { None };
    Ok(GroupOffset {
        offset,
        is_stored: position.is_some(),
        is_committed: position.as_ref().is_some_and(|position| position.member.is_some()),
        metadata: position.as_ref().map_or_default(|p| p.metadata.clone()),
        leader_epoch: position.map_or(0, |position| position.leader_epoch),
        generation,
        log_start_offset,
        high_watermark,
        oldest_unread_ms: oldest_ms,
        first_unfinished: oldest,
        leased: queue.leased,
        retrying: queue.retrying,
        dead_letters: queue.dead,
        blocked: queue.blocked,
        delayed: queue.delayed,
        reset_id,
        is_full: queue.full_partitions > 0,
        is_breaker_open: queue.is_breaker_open,
        without_match,
        skips,
        held_generation: held.map_or(0, |(_, generation)| generation),
        diverged_offset: context.mirrors().get(handle.log()).and_then(|it| it.common_end()),
        held_by: held.map(|(transaction, _)| transaction),
    })
}

/// The time for which a description of a group waits for the bucket.
const BUCKET_WAIT: std::time::Duration = std::time::Duration::from_millis(200);

/// Returns the time at which the record at `offset` was appended.
pub(crate) async fn oldest_ms(
    context: &Context,
    handle: &Handle,
    offset: u64,
) -> Result<Option<i64>, Error> {
    match read(context, handle, offset..offset + 1, 1, BUCKET_WAIT).await {
        Err(error) if waits_for_bucket(&error) => {
            Ok(context.bucket().archived_time_near(handle, offset))
        }
        Ok(found) => Ok(found.batches.first().map(|batch| batch.header.append_time_ms)),
        // Retention deleted the record in the meantime.
        Err(error) if error.log_start().is_some() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Asks another node for the group's offsets in the partitions that it leads, in one request. The
/// outer error means that the request has failed. Otherwise each partition has its own result.
async fn inspect_remote(
    context: &Context,
    node: NodeId,
    group: GroupId,
    logs: Vec<(LogId, u64)>,
    confirmation: Confirmation,
    call: RequestContext,
) -> Result<Vec<Result<GroupOffset, Error>>, Error> {
    let logs = logs.into_iter().map(|(log, start)| GroupPartition {
        log_id: Some(log.into()),
        start,
        end: None,
    });
    let request = GetGroupOffsetsRequest {
        group_id: Some(group),
        partitions: logs.collect(),
        unconfirmed: confirmation == Confirmation::Leader,
    };
    let response = context.forward(node, request, call).await?;
    let offsets = response.outcomes.into_iter().map(|found| match found.outcome {
        Some(Outcome::GroupOffset(progress)) => Ok(progress),
        Some(Outcome::Error(error)) => Err(decode_error(&error)),
        None => Err(Error::Unexpected("a response has no offset for a group")),
    });
    Ok(offsets.collect())
}

/// Serves the request of another node, for partitions that this node leads.
pub async fn serve(
    context: &Context,
    request: GetGroupOffsetsRequest,
    call: RequestContext,
) -> Result<GetGroupOffsetsResponse, Error> {
    let group = request.group_id.unwrap_or_default();
    let logs = request
        .partitions
        .into_iter()
        .map(|partition| (LogId::of(partition.log_id), partition.start))
        .collect();
    let confirmation =
        if request.unconfirmed { Confirmation::Leader } else { Confirmation::Majority };
    let outcomes = inspect_with(confirmation, context, group, logs, call).await.into_iter();
    let outcomes = outcomes.map(|outcome| {
        let outcome = match outcome {
            Ok(progress) => Outcome::GroupOffset(progress),
            Err(error) => Outcome::Error(encode_error(&error)),
        };
        GroupOffsetOutcome { outcome: Some(outcome) }
    });
    Ok(GetGroupOffsetsResponse { outcomes: outcomes.collect() })
}
