//! Deletes offsets: those of deleted groups, and those that a tool removes from a group.
//!
//! # Invariants
//! * The search for orphaned offsets reads the offsets first and the latest metadata second. The
//!   reverse order could delete the offsets of a new group.

use std::collections::BTreeMap;

use quipu_engine::cluster::Rejection;
use quipu_engine::cluster::command::{CommandKind, PairRole, topic_of};
use quipu_engine::group::{Group, LeavePartitions, TopicPartitions};
use quipu_engine::partition::{Command, GroupId, Handle};
use quipu_protocol::proto::v1::ErrorReason;
use quipu_protocol::types::{Id, Level, LogId};

use crate::commands::execute;
use crate::context::Context;
use crate::peer::{CallSource, RequestContext};
use crate::tasks::Failures;
use crate::{Error, Freshness};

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
            if topic.is_shared() && state.pair().role() != PairRole::Primary {
                // DURABILITY: the groups of a standby are hidden, and run again after a takeover.
                continue;
            }
            if topic.set_aside.is_some() {
                // The offsets show which of the topic's records were processed.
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

/// Deletes the offsets of a group from the logs of partitions. Then notes in the metadata that
/// the group has no start in these partitions, and needs none of their records. Returns a result
/// for each log.
///
/// `is_read` returns true if a member of the group reads one of the given topics.
pub(crate) async fn delete_offsets(
    context: &Context,
    group: &Group,
    logs: Vec<LogId>,
    is_read: impl Fn(&Group, &[&String]) -> bool,
    call: RequestContext,
) -> Vec<Result<(), Error>> {
    assert!(
        !group.mode().is_queue(),
        "group {:?} has the mode {:?}, and would deliver finished records again without offsets",
        group.name,
        group.mode()
    );
    let commands = logs.iter().map(|log| (*log, Command::DeleteGroup(group.id))).collect();
    let mut done = Vec::with_capacity(logs.len());
    for result in execute(context, commands, call).await {
        done.push(match result {
            Ok(_) => Ok(()),
            // The group had no offset there, or an earlier attempt has deleted it.
            Err(error) if error.reason() == Some(ErrorReason::PartitionNotAssigned) => Ok(()),
            Err(error) => Err(error),
        });
    }
    let state = context.node().state();
    let mut left: BTreeMap<(&String, Id), Vec<u32>> = BTreeMap::new();
    for (log, result) in logs.iter().zip(&done) {
        if result.is_err() {
            // The partition may still have the offset, so it must keep the records for the group.
            continue;
        }
        if let Some((topic, partition)) = topic_of(*log)
            && let Some(topic) = state.topic(topic)
        {
            left.entry((&topic.name, topic.id)).or_default().push(partition);
        }
    }
    let mut topic_ids = Vec::new();
    if state.level() >= Level::SECOND {
        topic_ids.extend(left.keys().map(|(_, id)| *id));
    }
    let left = left.into_iter().map(|((topic, _), partitions)| {
        let topic = topic.clone();
        TopicPartitions { topic, partitions }
    });
    match leave(context, group.id, left.collect(), topic_ids, is_read).await {
        Ok(()) => done,
        // The tool can repeat the request. Until then, the partitions keep all records for the
        // group.
        Err(_) => done
            .into_iter()
            .map(|done| done.and(Err(Error::NotReady("the group has not left the partitions yet"))))
            .collect(),
    }
}

/// Notes that a group needs no more records of partitions, unless a member reads one of the topics
/// by now.
async fn leave(
    context: &Context,
    group: Id,
    left: Vec<TopicPartitions>,
    topic_ids: Vec<Id>,
    is_read: impl Fn(&Group, &[&String]) -> bool,
) -> Result<(), Error> {
    let names: Vec<_> = left.iter().map(|left| &left.topic).collect();
    loop {
        let state = context.node().state();
        let Some(group) = state.groups().get(group) else { return Ok(()) };
        if names.is_empty() {
            return Ok(());
        }
        if is_read(group, &names) {
            // A member has subscribed in the meantime, and needs the records.
            return Ok(());
        }
        let generation = group.generation;
        let leave = LeavePartitions {
            group: group.id,
            generation,
            left: left.clone(),
            topic_ids: topic_ids.clone(),
        };
        match context.propose(CommandKind::LeavePartitions(leave)).await {
            // The last member has left in the meantime, for example.
            Err(Error::Metadata(Rejection::Stale)) => {
                context.try_catch_up().await;
            }
            done => return done.map(drop),
        }
    }
}
