//! Deletes the offsets of deleted groups from the partitions that this node leads.

use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{Command, GroupId, Handle};
use quipu_protocol::types::LogId;

use crate::api::commands::execute;
use crate::api::context::Context;
use crate::api::error::Error;
use crate::peer::{CallSource, RequestContext};
use crate::tasks::Failures;

/// Deletes the offsets of deleted groups from the partitions that this node leads.
///
/// It reads the offsets first and follows the newest metadata after that. A group with offsets
/// existed before. If the newest metadata does not contain it, it was deleted.
///
/// # Errors
/// The newest metadata is unavailable, or some partitions keep their offsets.
pub(crate) async fn delete_orphaned_offsets(context: &Context) -> Result<(), Failures> {
    let mut seen: Vec<(LogId, GroupId)> = Vec::new();
    for handle in context.node().registry().select(Handle::is_leader) {
        let positions = handle.group_positions().await?;
        seen.extend(positions.into_iter().map(|position| (handle.group(), position.group)));
    }
    if seen.is_empty() {
        return Ok(());
    }
    if !context.refresh().await {
        return Err(Error::NoLeader.into());
    }
    let state = context.node().state();
    // A restore creates the groups of its topics last. A topic that has moved to another cluster accepts no commands.
    let is_left_alone = |log| {
        topic_of(log).and_then(|(id, _)| state.topic(id)).is_some_and(|topic| {
            topic.restore.is_some() || (!topic.accepts_records() && topic.origin().is_none())
        })
    };
    seen.retain(|(log, group)| state.groups().get(*group).is_none() && !is_left_alone(*log));
    let commands = seen.iter().map(|(log, group)| (*log, Command::DeleteGroup(*group)));
    let call = RequestContext::for_stream_item(CallSource::LOCAL_ONLY);
    let outcomes = execute(context, commands.collect(), call).await;
    let mut failures = Failures::default();
    for ((log, _), outcome) in seen.into_iter().zip(outcomes) {
        if let Err(error) = outcome {
            failures.add(context.partition_name(log), error);
        }
    }
    failures.into_result()
}
