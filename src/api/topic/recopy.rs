//! Lets groups and queues continue in a mirror that its link copies again.
//!
//! The deletion of a mirror [stores](FormerProgress) their progress in the metadata. The next
//! mirror begins empty, so its partitions cannot take an offset right away. A group waits until the
//! copy has reached its offset. A queue follows the copy, and opens only the records that it had
//! not finished.
//!
//! # Invariants
//! * Whatever cannot be stored is redelivered, and never skipped.

use prost::Message as _;
use quipu_engine::cluster::command::{FormerProgress, Topic, topic_of};
use quipu_engine::cluster::{COMMAND_BYTES_MAX, State};
use quipu_engine::group::Group;
use quipu_engine::group::subscription::reads;
use quipu_engine::partition::{
    AddRecords, Command, DeadLetter, GroupId, Handle, Upcoming, UpcomingRecord,
};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::types::{Level, LogId};
use tokio::time::Instant;

use crate::commands::execute_one;
use crate::commands::recopy::{cursor_behind, former_of};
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
pub(super) async fn progress_to_keep(
    context: &Context,
    state: &State,
    topic: &Topic,
    call: RequestContext,
) -> Vec<FormerProgress> {
    if state.link_of(topic).is_none() || state.level() < Level::SECOND {
        return Vec::new();
    }
    let groups: Vec<_> = state.groups().iter().filter(|group| reads(group, topic)).collect();
    let call = with_half_time(call);
    let mut asked = Vec::new();
    for group in &groups {
        asked.push(progress_of(context, state, group, topic, call));
    }
    let mut all = Vec::new();
    let mut free_bytes = PROGRESS_BYTES_MAX;
    for (group, mut progress) in groups.iter().zip(buffered(asked.into_iter()).await) {
        if progress.encoded_len() > free_bytes {
            warn_of_repetition(group, topic, "the progress of all groups is too large");
            progress.partitions.iter_mut().for_each(|it| *it = it.part(0..u64::MAX, 0));
        }
        let has_progress = progress.partitions.iter().any(|partition| partition.end > 0);
        if has_progress && progress.encoded_len() <= free_bytes {
            free_bytes -= progress.encoded_len();
            all.push(progress);
        }
    }
    all
}

fn with_half_time(call: RequestContext) -> RequestContext {
    RequestContext { deadline: Instant::now() + call.time_left() / 2, ..call }
}

async fn progress_of(
    context: &Context,
    state: &State,
    group: &Group,
    topic: &Topic,
    call: RequestContext,
) -> FormerProgress {
    let start = |partition| group.start_offset(topic.id, partition).unwrap_or(0);
    let logs: Vec<_> = (0..).zip(topic.logs()).map(|(n, (log, _))| (log, start(n))).collect();
    // A partition without a leader must not take all the time of the others.
    let offsets = lag::inspect(context, group.id, logs.clone(), with_half_time(call)).await;
    let mut asked = Vec::new();
    for ((log, _), found) in logs.iter().zip(offsets) {
        asked.push(async move {
            let found = found?;
            let mut progress = Upcoming { end: found.offset, ..Upcoming::default() };
            if group.mode().is_queue() {
                progress = with_unfinished(context, group.id, *log, found.offset, call).await?;
            }
            if let Some(former) = former_of(state, *log, group.id)
                && group.mode().is_queue()
                && found.reset_id == 0
                && found.offset < former.end
                && progress.end == found.offset
            {
                // The queue has not caught up with its progress in the previous mirror yet.
                let rest = former.part(found.offset..u64::MAX, usize::MAX);
                progress.end = rest.end;
                progress.records.extend(rest.records);
                progress.dead_letters.extend(rest.dead_letters);
            }
            // DURABILITY: the next mirror has other records after a divergence.
            let common = 0..found.diverged_offset.unwrap_or(u64::MAX);
            Ok::<_, Error>(progress.part(common, UNFINISHED_MAX))
        });
    }
    let mut partitions = Vec::new();
    for progress in buffered(asked.into_iter()).await {
        // The operator must be able to delete a mirror whose partition has no leader.
        partitions.push(progress.unwrap_or_else(|error| {
            warn_of_repetition(group, topic, &error.to_string());
            Upcoming::default()
        }));
    }
    FormerProgress { group: group.id, partitions }
}

/// Returns the open records of a queue before its `cursor`. The result ends earlier if there are
/// more than [`UNFINISHED_MAX`].
///
/// DURABILITY: the cursor was read first, so each unlisted record before it is finished. All open
/// records are in the log, because a mirror has no retention of its own that would move them out.
async fn with_unfinished(
    context: &Context,
    queue: GroupId,
    log: LogId,
    cursor: u64,
    call: RequestContext,
) -> Result<Upcoming, Error> {
    let mut progress = Upcoming { end: cursor, ..Upcoming::default() };
    let kind = OpenRecordKind::InLog.into();
    let mut request = ListOpenRequest { count_max: open::COUNT_MAX, kind, ..Default::default() };
    while progress.count() <= UNFINISHED_MAX {
        let mut page = open::list(context, queue, log, request.clone(), call).await?;
        page.retain(|record| record.offset < cursor);
        let Some(last) = page.last() else { break };
        request.from_offset = last.offset + 1;
        for record in page.into_iter().filter(|record| !record.is_deleted) {
            let OpenRecord { offset, deliver_at_ms, key, is_dead, error, .. } = record;
            if is_dead {
                progress.dead_letters.push(DeadLetter { offset, error });
            } else {
                progress.records.push(UpcomingRecord { offset, deliver_at_ms, key });
            }
        }
    }
    Ok(progress.part(0..cursor, UNFINISHED_MAX))
}

fn warn_of_repetition(group: &Group, topic: &Topic, reason: &str) {
    let text = "a group will repeat records when the deleted mirror is copied again";
    tracing::warn!(group = group.name, topic = topic.name, reason, "{text}");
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
