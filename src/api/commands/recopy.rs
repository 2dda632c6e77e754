//! Keeps commands from moving a group to records that it had finished before its mirror was deleted
//! and copied again. `topic/recopy.rs` stores that progress.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{Command, GroupId, Handle, NO_START, UPCOMING_MAX, Upcoming};
use quipu_protocol::proto::internal::{CommandApplied, Leased};
use quipu_protocol::types::LogId;

use crate::{Context, Error};

/// Returns the progress that a group had in the predecessor of a mirror's partition.
pub(crate) fn former_of(state: &State, log: LogId, group: GroupId) -> Option<&Upcoming> {
    let (topic, partition) = topic_of(log)?;
    let former = state.former_progress(state.topic(topic)?).iter().find(|it| it.group == group)?;
    former.partitions.get(partition as usize)
}

/// Returns the cursor of a queue that has not reached its `former` one yet, unless an operator has
/// reset the queue since.
pub(crate) async fn cursor_behind(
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
pub(super) async fn adapt(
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
