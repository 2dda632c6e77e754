//! Lets groups and queues continue in a mirror that its link copies again.
//!
//! The deletion of a mirror [stores](FormerProgress) their progress in the metadata. The next
//! mirror begins empty, so its partitions cannot take an offset right away. A group waits until the
//! copy has reached its offset. A queue follows the copy, and opens only the records that it had
//! not finished.
//!
//! # Invariants
//! * Whatever cannot be stored is redelivered, and never skipped.

use std::collections::BTreeMap;

use prost::Message as _;
use quipu_engine::cluster::command::{FormerProgress, Topic, topic_of};
use quipu_engine::cluster::{COMMAND_BYTES_MAX, State};
use quipu_engine::group::Group;
use quipu_engine::group::subscription::reads;
use quipu_engine::partition::{
    AddRecords, Command, DeadLetter, GroupId, Handle, NO_START, UPCOMING_MAX, Upcoming,
    UpcomingRecord,
};
use quipu_protocol::proto::internal::{
    CommandApplied, Leased, ListOpenRequest, OpenRecord, OpenRecordKind,
};
use quipu_protocol::types::{Level, LogId};
use tokio::time::Instant;

use crate::commands::execute_one;
use crate::peer::{CallSource, RequestContext};
use crate::progress::{buffered, lag};
use crate::queue::open;
use crate::{Context, Error};

/// Maximum number of unfinished records of a queue that are stored for one partition.
const UNFINISHED_MAX: usize = 50_000;
/// Maximum size of the progress of all groups.
const PROGRESS_BYTES_MAX: usize = COMMAND_BYTES_MAX / 2;

/// Returns the progress of the groups of a topic that is going to be deleted, if it is the mirror
/// of a link. Leaves half of the call's time to the deletion.
///
/// # Errors
/// The link would copy the mirror again, but its readers could not continue.
pub(super) async fn progress_to_keep(
    context: &Context,
    topic: &Topic,
    call: RequestContext,
) -> Result<Vec<FormerProgress>, Error> {
    let state = context.local_state()?;
    let Some(link) = state.link_of(topic) else { return Ok(Vec::new()) };
    let call = RequestContext { deadline: Instant::now() + call.time_left() / 2, ..call };
    let groups: Vec<_> = state.groups().iter().filter(|group| reads(group, topic)).collect();
    let is_copied_again = !link.excludes(link.original_name(&topic.name));
    let refusal = |problem: String, remedy: &str| {
        Error::Precondition(format!(
            "{problem}: {remedy} first, or exclude the topic from link {} if it is no longer needed",
            link.name
        ))
    };
    let is_read = |group: &Group| group.assignments.iter().any(|it| it.topic == topic.id);
    if is_copied_again
        && let Some(group) = groups.iter().find(|it| it.has_kafka_members() && is_read(it))
    {
        // Without any error, they could ignore the new leaders (librdkafka issue 4898).
        let problem = format!(
            "Kafka clients of group {} read the mirror {}, and cannot follow its new copy",
            group.name, topic.name
        );
        return Err(refusal(problem, "stop them"));
    }
    let mut asked = Vec::new();
    for group in &groups {
        asked.push(progress_of(context, &state, group, topic, call));
    }
    let mut all = Vec::new();
    let mut bytes = 0;
    for (group, (mut progress, has_only_copy)) in
        groups.iter().zip(buffered(asked.into_iter()).await)
    {
        if has_only_copy && is_copied_again {
            // DURABILITY: the origin frees the records that a queue keeps in its own state.
            let problem = format!(
                "queue {} has the only copy of old dead letters or delayed jobs of the mirror {}",
                group.name, topic.name
            );
            return Err(refusal(problem, "finish or drop them"));
        }
        if bytes + progress.encoded_len() > PROGRESS_BYTES_MAX {
            warn_of_repetition(group, topic, "the progress of all groups is too large");
            progress.partitions.iter_mut().for_each(|it| *it = it.part(0..u64::MAX, 0));
        }
        if bytes + progress.encoded_len() <= PROGRESS_BYTES_MAX
            && progress.partitions.iter().any(|partition| partition.end > 0)
            && state.level() >= Level::SECOND
        {
            bytes += progress.encoded_len();
            all.push(progress);
        }
    }
    Ok(all)
}

/// Reads the progress of a group in a mirror. Also returns true if the group is a queue that has
/// moved records out of the log.
async fn progress_of(
    context: &Context,
    state: &State,
    group: &Group,
    topic: &Topic,
    call: RequestContext,
) -> (FormerProgress, bool) {
    let start = |partition| group.start_offset(topic.id, partition).unwrap_or(0);
    let logs: Vec<_> = (0..).zip(topic.logs()).map(|(n, (log, _))| (log, start(n))).collect();
    let offsets = lag::inspect(context, group.id, logs.clone(), call).await;
    let mut asked = Vec::new();
    for ((log, _), found) in logs.iter().zip(offsets) {
        asked.push(async move {
            let found = found?;
            let mut progress = Upcoming { end: found.offset, ..Upcoming::default() };
            let mut has_only_copy = false;
            if group.mode().is_queue() && found.diverged_offset != Some(0) {
                add_unfinished(context, group.id, *log, &mut progress, call).await?;
                let kept = list(context, group.id, *log, OpenRecordKind::Kept, call).await?;
                has_only_copy = !kept.is_empty();
                if let Some(former) = former_of(state, *log, group.id)
                    && found.reset_id == 0
                    && found.offset < former.end
                {
                    // This mirror has not caught up with its predecessor yet.
                    let rest = former.part(found.offset..u64::MAX, usize::MAX);
                    progress.end = rest.end;
                    progress.records.extend(rest.records);
                    progress.dead_letters.extend(rest.dead_letters);
                }
            }
            // DURABILITY: the next mirror has other records after a divergence.
            let common = 0..found.diverged_offset.unwrap_or(u64::MAX);
            Ok::<_, Error>((progress.part(common, UNFINISHED_MAX), has_only_copy))
        });
    }
    let mut all = FormerProgress { group: group.id, partitions: Vec::new() };
    let mut has_any_only_copy = false;
    for read in buffered(asked.into_iter()).await {
        // The operator must be able to delete a mirror whose partition has no leader.
        let (progress, has_only_copy) = read.unwrap_or_else(|error| {
            warn_of_repetition(group, topic, &error.to_string());
            Default::default()
        });
        all.partitions.push(progress);
        has_any_only_copy |= has_only_copy;
    }
    (all, has_any_only_copy)
}

/// Adds the open records of a queue to its cursor in `progress`.
///
/// DURABILITY: the cursor was read first, so each unlisted record before it is finished. The kept
/// records are listed last, because a record can move out of the log between the two lists.
async fn add_unfinished(
    context: &Context,
    queue: GroupId,
    log: LogId,
    progress: &mut Upcoming,
    call: RequestContext,
) -> Result<(), Error> {
    let mut open = BTreeMap::new();
    for kind in [OpenRecordKind::InLog, OpenRecordKind::Kept] {
        let records = list(context, queue, log, kind, call).await?;
        if let Some(first_omitted) = records.get(UNFINISHED_MAX) {
            progress.end = progress.end.min(first_omitted.offset);
        }
        open.extend(records.into_iter().map(|record| (record.offset, record)));
    }
    for record in open.into_values().filter(|it| it.offset < progress.end && !it.is_deleted) {
        let OpenRecord { offset, deliver_at_ms, key, is_dead, error, .. } = record;
        if is_dead {
            progress.dead_letters.push(DeadLetter { offset, error });
        } else {
            progress.records.push(UpcomingRecord { offset, deliver_at_ms, key });
        }
    }
    Ok(())
}

/// Lists the open records of a kind, until there are more than [`UNFINISHED_MAX`].
async fn list(
    context: &Context,
    queue: GroupId,
    log: LogId,
    kind: OpenRecordKind,
    call: RequestContext,
) -> Result<Vec<OpenRecord>, Error> {
    let count_max = open::COUNT_MAX;
    let mut request = ListOpenRequest { count_max, kind: kind.into(), ..Default::default() };
    let mut records = Vec::new();
    while records.len() <= UNFINISHED_MAX {
        let page = open::list(context, queue, log, request.clone(), call).await?;
        let Some(last) = page.last() else { break };
        request.from_offset = last.offset + 1;
        records.extend(page);
    }
    Ok(records)
}

fn warn_of_repetition(group: &Group, topic: &Topic, reason: &str) {
    let text = "a group will repeat records when the deleted mirror is copied again";
    tracing::warn!(group = group.name, topic = topic.name, reason, "{text}");
}

/// Returns the progress that a group had in the predecessor of a mirror's partition.
fn former_of(state: &State, log: LogId, group: GroupId) -> Option<&Upcoming> {
    let (topic, partition) = topic_of(log)?;
    let former = state.former_progress(state.topic(topic)?).iter().find(|it| it.group == group)?;
    former.partitions.get(partition as usize)
}

/// Returns the cursor of a queue that has not reached its `former` one yet, unless an operator has
/// reset the queue since.
async fn cursor_behind(
    handle: &Handle,
    queue: GroupId,
    former: &Upcoming,
) -> Result<Option<u64>, Error> {
    let group = handle.group_progress(queue).await?.unwrap_or_default();
    let cursor = group.position.map_or(former.first_unfinished(), |position| position.offset);
    let is_behind = cursor < former.end || handle.status().high_watermark < former.end;
    Ok((is_behind && group.reset_id == 0).then_some(cursor))
}

/// Changes a command for a partition that this node leads, if it would move a group to records that
/// the group has finished in the partition's predecessor. Returns the result of a command that must
/// not be applied at all.
pub(crate) async fn adapt(
    context: &Context,
    handle: &Handle,
    command: &mut Command,
) -> Result<Option<CommandApplied>, Error> {
    let group = match command {
        Command::FenceGeneration(fence) => fence.group,
        Command::LeaseRecords(lease) => lease.group,
        Command::AddRecords(add) => add.group,
        Command::TrimQueue(trim) => trim.group,
        _ => return Ok(None),
    };
    let state = context.node().state();
    let Some(former) = former_of(&state, handle.log(), group) else { return Ok(None) };
    let copied_end = handle.status().high_watermark;
    if let Command::FenceGeneration(fence) = command {
        if fence.start > copied_end {
            // The partition would store its present end instead.
            fence.start = NO_START;
        }
        return Ok(None);
    }
    let Some(cursor) = cursor_behind(handle, group, former).await? else { return Ok(None) };
    let next = former.part(cursor..u64::MAX, UPCOMING_MAX);
    match command {
        Command::LeaseRecords(lease) if cursor <= copied_end => {
            lease.upcoming = Some(next);
            lease.is_keyed = true;
        }
        Command::AddRecords(add) if cursor <= copied_end => add.upcoming = next,
        _ => {
            let leased = Some(Leased { cursor, ..Leased::default() });
            return Ok(Some(CommandApplied { leased, ..CommandApplied::default() }));
        }
    }
    Ok(None)
}

/// Lets the queues of a mirror's partition follow its copy, so that their dead letters and delayed
/// jobs return without a worker. This node must lead the partition.
pub async fn advance_queues(context: &Context, handle: &Handle) -> Result<(), Error> {
    let state = context.node().state();
    let Some((topic, partition)) = topic_of(handle.log()) else { return Ok(()) };
    let Some(topic) = state.topic(topic) else { return Ok(()) };
    for FormerProgress { group, partitions } in state.former_progress(topic) {
        let Some(queue) = state.groups().get(*group) else { continue };
        let Some(former) = partitions.get(partition as usize) else { continue };
        if former.count() == 0 || !reads(queue, topic) {
            continue;
        }
        let Some(start) = cursor_behind(handle, queue.id, former).await? else { continue };
        if start < handle.status().high_watermark {
            // `adapt` adds the records.
            let generation = queue.first_generation();
            let add = AddRecords { group: queue.id, start, generation, ..AddRecords::default() };
            let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
            execute_one(context, handle.log(), Command::AddRecords(add), call).await?;
        }
    }
    Ok(())
}
