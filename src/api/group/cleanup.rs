//! Deletes the offsets of deleted groups from the partitions that this node leads.

use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{Command, GroupId, Handle};
use quipu_protocol::types::LogId;

use crate::Freshness;
use crate::commands::execute;
use crate::context::Context;
use crate::peer::{CallSource, RequestContext};
use crate::tasks::Failures;

/// Deletes the offsets of deleted groups from the partitions that this node leads.
///
/// DURABILITY: the offsets are read before the newest metadata. A group that has offsets was
/// created earlier, so if the metadata lacks the group, the group was deleted. In the other order,
/// a group that is created between the two reads would lose its offsets.
///
/// # Errors
/// The newest metadata is unavailable, or some partitions keep their offsets.
pub async fn delete_orphaned_offsets(context: &Context) -> Result<(), Failures> {
    let mut seen: Vec<(LogId, GroupId)> = Vec::new();
    for handle in context.node().registry().select(Handle::is_leader) {
        let positions = handle.group_positions().await?;
        seen.extend(positions.into_iter().map(|position| (handle.log(), position.group)));
    }
    if seen.is_empty() {
        return Ok(());
    }
    let state = context.state(Freshness::Linearizable).await?;
    let mut orphans: Vec<(LogId, GroupId)> = Vec::new();
    for (log, group) in seen {
        if state.groups().get(group).is_some() {
            continue;
        }
        if let Some((topic_id, _)) = topic_of(log)
            && let Some(topic) = state.topic(topic_id)
        {
            if topic.restore.is_some() {
                // A restore creates the groups of its topics last, so the group may still appear.
                continue;
            }
            if !topic.accepts_records() && topic.origin().is_none() {
                // The topic has moved to another cluster, and accepts no commands.
                continue;
            }
        }
        orphans.push((log, group));
    }
    let commands = orphans.iter().map(|(log, group)| (*log, Command::DeleteGroup(*group)));
    let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
    let outcomes = execute(context, commands.collect(), call).await;
    let mut failures = Failures::default();
    for ((log, _), outcome) in orphans.into_iter().zip(outcomes) {
        if let Err(error) = outcome {
            failures.add(context.partition_name(log), error);
        }
    }
    failures.into_result()
}
