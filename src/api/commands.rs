//! Applies commands in the logs of partitions, through their leaders. Groups, queues, transactions
//! and links change the state of a partition in this way.
//!
//! # Invariants
//! * Every command to a group is idempotent, because it is retried when its outcome is unknown.
//! * The leader of a transaction coordinator chooses a new producer id separately for each attempt,
//!   so that a delayed request cannot bring back a used id.
//! * The next commit or fence completes an interrupted offset reset. Otherwise, members would
//!   continue at their old offsets, or be unable to commit.

pub(crate) mod recopy;

use bytes::Bytes;
use prost::Message as _;
use quipu_engine::cluster::Rejection as MetadataRejection;
use quipu_engine::cluster::command::{CommandKind, topic_of};
use quipu_engine::group::{Group, RaiseGenerations, RaisedGeneration};
use quipu_engine::partition::{
    Command, FenceGeneration, Handle, NO_START, Rejection, Reply, RequestError,
};
use quipu_protocol::proto::internal::command_outcome::Outcome;
use quipu_protocol::proto::internal::{
    self, ApplyCommandsRequest, ApplyCommandsResponse, CommandApplied, CommandOutcome,
};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{Id, LogId, NodeId};

use crate::context::Context;
use crate::error::Error;
use crate::leaders::{self, Kind};
use crate::peer::{CallError, RequestContext};

/// Applies commands in partitions, each at its leader. Returns the results in the order of the
/// commands.
///
/// A command with an unknown outcome is sent again. All commands to groups can be applied twice.
pub async fn execute(
    context: &Context,
    commands: Vec<(LogId, Command)>,
    call: RequestContext,
) -> Vec<Result<CommandApplied, Error>> {
    let here =
        |handle: Handle, command| async move { apply_local(context, &handle, command).await };
    let there = |node, commands| apply_remote(context, node, commands, call);
    let kind = match commands.first() {
        Some((_, Command::ConfirmResults(_))) => Kind::Standby,
        _ => Kind::Command,
    };
    leaders::send_to_leaders(context, kind, commands, call, here, there).await
}

/// Like [`execute`], for one command.
pub async fn execute_one(
    context: &Context,
    log: LogId,
    command: Command,
    call: RequestContext,
) -> Result<CommandApplied, Error> {
    execute(context, vec![(log, command)], call).await.pop().expect("each command has a result")
}

/// Executes commands that belong to a generation of a group: offset commits, and the fences of its
/// members.
///
/// A reset of offsets begins a new generation first in the logs, and then in the metadata. If its
/// node fails in between, the logs reject the next commands of the members. Then this function
/// completes the reset, and the members start again from the new offsets.
///
/// An error with a later generation means that the metadata has a later one, too.
pub(crate) async fn execute_in_generation(
    context: &Context,
    group: Id,
    commands: Vec<(LogId, Command)>,
    call: RequestContext,
) -> Vec<Result<CommandApplied, Error>> {
    let logs: Vec<LogId> = commands.iter().map(|(log, _)| *log).collect();
    let mut outcomes = execute(context, commands, call).await;
    let state = context.node().state();
    let Some(group) = state.groups().get(group) else { return outcomes };
    let missed = logs.into_iter().zip(&outcomes).filter_map(|(log, outcome)| {
        let log_generation = outcome.as_ref().err()?.generation()?;
        missed_reset(group, log, log_generation)
    });
    if let Err(error) = raise_generations(context, group.id, missed.collect()).await {
        tracing::info!(%error, group = group.name, "cannot complete a reset of offsets now");
        for outcome in &mut outcomes {
            // The metadata does not have the later generation yet, so the caller must not get the
            // rejection. The caller tries again instead.
            if outcome.as_ref().is_err_and(|error| error.generation().is_some()) {
                *outcome = Err(Error::NotReady("a reset of the offsets is not complete yet"));
            }
        }
    }
    outcomes
}

/// Returns the partition of a log if its generation is later than the metadata knows.
fn missed_reset(group: &Group, log: LogId, log_generation: u64) -> Option<RaisedGeneration> {
    let (topic, partition) = topic_of(log)?;
    let assigned = group.assignment(topic, partition);
    let known = assigned.map_or(group.generation, |assigned| assigned.generation);
    if log_generation <= known {
        return None;
    }
    Some(RaisedGeneration { topic, partition, log_generation })
}

/// Raises the generations of partitions in the metadata above those in their logs. Their members
/// start again.
pub(crate) async fn raise_generations(
    context: &Context,
    group: Id,
    raised: Vec<RaisedGeneration>,
) -> Result<(), Error> {
    if raised.is_empty() {
        return Ok(());
    }
    let raise = RaiseGenerations { group, raised };
    match context.propose(CommandKind::RaiseGenerations(raise)).await {
        // A deleted group has no members that must restart.
        Ok(_) | Err(Error::Metadata(MetadataRejection::UnknownGroup(_))) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the command that lets a partition reject all generations of a group before this one.
pub(crate) fn fence(group: &Group, log: LogId, generation: u64) -> (LogId, Command) {
    let start = topic_of(log)
        .and_then(|(topic, partition)| group.start_offset(topic, partition))
        .unwrap_or(NO_START);
    let fence = FenceGeneration { group: group.id, generation, is_new: false, start };
    (log, Command::FenceGeneration(fence))
}

/// Applies a command through the replica on this node, which must be the leader. Converts the reply
/// to `CommandApplied`, the form that remote leaders also return.
async fn apply_local(
    context: &Context,
    handle: &Handle,
    mut command: Command,
) -> Result<CommandApplied, Error> {
    let none = CommandApplied::default();
    if let Some(applied) = recopy::adapt(context, handle, &mut command).await? {
        return Ok(applied);
    }
    let mut reply = handle.command(command.clone()).await;
    // The coordinator of transactions needs a new producer id only for a new transactional id, or
    // after its last epoch. So this node gets an id only after the partition has asked for one.
    if let Err(RequestError::Rejected(Rejection::NoProducerId)) = reply
        && let Command::Coordinate(coordinate) = &mut command
    {
        coordinate.new_producer_id = context.producer_id().await?;
        reply = handle.command(command).await;
    }
    Ok(match reply? {
        Reply::OffsetCommitted { offset, generation }
        | Reply::OffsetsReset { offset, generation } => {
            CommandApplied { offset, generation, ..none }
        }
        Reply::GenerationFenced { generation, previous, offset } => {
            CommandApplied { offset, generation, previous, ..none }
        }
        Reply::Leased(leased) => CommandApplied { leased: Some(leased), ..none },
        Reply::Settled(settled) => CommandApplied { settled: Some(settled), ..none },
        Reply::GroupDeleted { generation } => CommandApplied { generation, ..none },
        Reply::Coordinated(result) => CommandApplied { coordinated: Some(*result), ..none },
        Reply::TransactionChanged => none,
        // The commands with these replies are not sent through this module.
        Reply::ProducerInitialized { .. }
        | Reply::RoleSet { .. }
        | Reply::Compacting
        | Reply::Archived
        | Reply::Skipped => {
            return Err(Error::Unexpected("a group command returned another response"));
        }
    })
}

/// Sends commands in one request to the node that leads their partitions. The outer error means
/// that the request has failed. Otherwise each command has its own result, in the same order.
async fn apply_remote(
    context: &Context,
    node: NodeId,
    commands: Vec<(LogId, Command)>,
    call: RequestContext,
) -> Result<Vec<Result<CommandApplied, Error>>, Error> {
    let commands = commands.iter().map(|(log, command)| internal::PartitionCommand {
        log_id: Some((*log).into()),
        command: command.to_payload(),
    });
    let request = ApplyCommandsRequest { commands: commands.collect() };
    let response = context.forward(node, request, call).await?;
    let outcome = |response: CommandOutcome| match response.outcome {
        Some(Outcome::Applied(applied)) => Ok(applied),
        Some(Outcome::Error(error)) => Err(decode_error(&error)),
        None => Err(Error::Unexpected("a response has no outcome for a command")),
    };
    Ok(response.outcomes.into_iter().map(outcome).collect())
}

/// Serves the request of another node, for partitions that this node leads.
pub async fn serve(
    context: &Context,
    request: ApplyCommandsRequest,
    call: RequestContext,
) -> Result<ApplyCommandsResponse, Error> {
    let mut commands = Vec::with_capacity(request.commands.len());
    for partition_command in request.commands {
        let command = Command::decode(&partition_command.command);
        let command = command.map_err(|error| Error::field("command", error.to_string()))?;
        commands.push((LogId::of(partition_command.log_id), command));
    }
    let outcomes = execute(context, commands, call).await.into_iter().map(|outcome| {
        let failed = |error| Outcome::Error(encode_error(&error));
        CommandOutcome { outcome: Some(outcome.map_or_else(failed, Outcome::Applied)) }
    });
    Ok(ApplyCommandsResponse { outcomes: outcomes.collect() })
}

/// Encodes an error for another node.
pub(crate) fn encode_error(error: &Error) -> Bytes {
    error.detail().encode_to_vec().into()
}

/// Decodes the error of another node.
pub(crate) fn decode_error(bytes: &[u8]) -> Error {
    let detail = api::ErrorDetail::decode(bytes);
    match detail {
        Ok(detail) => CallError::from(detail).into(),
        Err(_) => Error::Unexpected("an error from another node is invalid"),
    }
}

#[cfg(test)]
mod tests {
    use quipu_engine::cluster::command::log_of;
    use quipu_engine::group::Assignment;

    use super::*;

    /// A reset that the metadata has already must not move members again.
    #[test]
    fn a_reset_is_missed_if_the_log_has_a_later_generation_than_the_metadata() {
        let topic = Id { high: 7, low: 1 << 32 };
        let assigned = Assignment { topic, generation: 5, ..Assignment::default() };
        let group = Group { generation: 8, assignments: vec![assigned], ..Group::default() };
        // The partition, the generation in its log, and the result.
        let cases =
            [(0, 5, false), (0, 6, true), (0, 9, true), (1, 6, false), (1, 8, false), (1, 9, true)];
        for (partition, log_generation, expected) in cases {
            let missed = missed_reset(&group, log_of(topic, partition), log_generation);
            let raised = RaisedGeneration { topic, partition, log_generation };
            assert_eq!(missed, expected.then_some(raised), "{partition} {log_generation}");
        }
    }
}
