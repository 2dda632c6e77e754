//! Deletes the offsets of deleted groups from the partitions that this node leads.

use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{Command, GroupId, Handle};
use quipu_protocol::types::LogId;

use crate::api::commands::execute;
use crate::api::context::Context;
use crate::api::error::Error;
use crate::peer::{CallSource, RequestContext};

/// Deletes the offsets of deleted groups from the partitions that this node leads.
///
/// It reads the offsets first and follows the newest metadata after that. A group with offsets
/// existed before. If the newest metadata does not contain it, it was deleted.
///
/// # Errors
/// The newest metadata is unavailable. No offsets were deleted.
pub async fn delete_orphaned_offsets(context: &Context) -> Result<(), Error> {
    let mut seen: Vec<(LogId, GroupId)> = Vec::new();
    for handle in context.node().registry().select(Handle::is_leader) {
        let positions = handle.group_positions().await?;
        seen.extend(positions.into_iter().map(|position| (handle.group(), position.group)));
    }
    if seen.is_empty() {
        return Ok(());
    }
    if !context.refresh().await {
        return Err(Error::NoLeader);
    }
    let state = context.node().state();
    // A restore creates the groups of its topics last.
    let is_hidden = |log| {
        topic_of(log)
            .and_then(|(id, _)| state.topic(id))
            .is_some_and(|topic| topic.restore.is_some())
    };
    seen.retain(|(log, group)| state.groups().get(*group).is_none() && !is_hidden(*log));
    let commands = seen.into_iter().map(|(log, group)| (log, Command::DeleteGroup(group)));
    for outcome in execute(
        context,
        commands.collect(),
        RequestContext::for_stream_item(CallSource::LOCAL_ONLY),
    )
    .await
    {
        if let Err(error) = outcome {
            // The next leader of the partition deletes the offsets.
            tracing::debug!(%error, "cannot delete the offsets of a deleted group yet");
        }
    }
    Ok(())
}
