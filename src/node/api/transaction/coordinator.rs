//! Sends the steps of transactions to their coordinators, and the outcomes to the partitions.
//!
//! Each step can be repeated. So it does not matter which node runs a transaction, or whether it fails in between: the
//! partitions then ask for the outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::partition::{
    Ask, Command, Confirm, Coordinate, EndTransaction, Step, TRANSACTIONS_TOPIC,
};
use quipu_engine::wait;
use quipu_protocol::batch::key;
use quipu_protocol::proto::internal::{
    Coordinated, TransactionEnd, TransactionRef, TransactionalId,
};
use quipu_protocol::types::LogId;
use tokio::sync::oneshot;

use crate::api::Error;
use crate::api::commands::{execute, execute_one};
use crate::api::context::Context;
use crate::api::counters::add;
use crate::api::topic;
use crate::peer::{CallSource, RequestContext};

/// Number of coordinators. It never changes, because it determines the coordinator of each id.
const COORDINATORS: u32 = 16;
/// Time for which a client waits until all partitions have the outcome. Then the others get it in the background.
const DELIVERY_WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns the log of the coordinator of a transactional id. Creates the topic with the first transaction of the cluster.
///
/// # Errors
/// Those of a call that creates a topic.
pub(crate) async fn coordinator_of(
    context: &Context,
    id: &str,
    call: RequestContext,
) -> Result<LogId, Error> {
    let find = || {
        let state = context.node().state();
        let topic = state.topic_named(TRANSACTIONS_TOPIC)?;
        Some(topic.log_id(key::partition_of(id.as_bytes(), topic.partitions.len() as u32)))
    };
    if let Some(log) = find() {
        return Ok(log);
    }
    topic::create_internal(context, TRANSACTIONS_TOPIC, COORDINATORS, call).await?;
    find().ok_or(Error::NoLeader)
}

/// Returns the logs of all coordinators. There are none before the first transaction.
pub(crate) fn coordinators(context: &Context) -> Vec<LogId> {
    let state = context.node().state();
    let topic = state.topic_named(TRANSACTIONS_TOPIC);
    topic.map(|topic| topic.logs().map(|(log, _)| log).collect()).unwrap_or_default()
}

/// Executes a step at a coordinator.
///
/// # Errors
/// The reason why it was rejected, or [`Error::OutcomeUnknown`].
pub(crate) async fn coordinate(
    context: &Context,
    coordinator: LogId,
    step: Step,
    call: RequestContext,
) -> Result<Coordinated, Error> {
    let command = Command::Coordinate(Coordinate { step: Some(step), ..Coordinate::default() });
    let applied = execute_one(context, coordinator, command, call).await?;
    applied.coordinated.ok_or(Error::Unexpected("a coordinator returned another response"))
}

/// Sends the outcome of a transaction to the partitions that lack it. Returns true if all have it.
pub(crate) async fn deliver(
    context: &Context,
    coordinator: LogId,
    end: TransactionEnd,
    call: RequestContext,
) -> bool {
    let (confirm, is_complete) = end_in_partitions(context, &end, call).await;
    confirm_end(context, coordinator, confirm, call).await && is_complete
}

/// Ends a transaction in the partitions that lack its outcome. Returns those that have it, and true if these are all.
async fn end_in_partitions(
    context: &Context,
    end: &TransactionEnd,
    call: RequestContext,
) -> (Confirm, bool) {
    let command = command_of(end);
    let logs: Vec<_> = end.log_ids.iter().map(|id| LogId::of(Some(*id))).collect();
    let mut outcomes = BTreeMap::new();
    let mut there = Vec::new();
    for log in logs {
        match has_log(context, log).await {
            Ok(true) => there.push(log),
            // Its topic was deleted.
            Ok(false) => drop(outcomes.insert(log, true)),
            Err(_) => drop(outcomes.insert(log, false)),
        }
    }
    let commands = there.iter().map(|log| (*log, command.clone())).collect();
    let ended = execute(context, commands, call).await;
    outcomes.extend(there.into_iter().zip(ended.iter().map(Result::is_ok)));
    let confirmed = outcomes.iter().filter(|(_, is_ended)| **is_ended);
    let log_ids: Vec<_> = confirmed.map(|(log, _)| (*log).into()).collect();
    let is_complete = log_ids.len() == outcomes.len();
    let TransactionEnd { producer_id, number, .. } = *end;
    (Confirm { producer_id, number, log_ids }, is_complete)
}

/// Lets the coordinator note that partitions have the outcome of a transaction. Returns true if it has done so.
async fn confirm_end(
    context: &Context,
    coordinator: LogId,
    confirm: Confirm,
    call: RequestContext,
) -> bool {
    confirm.log_ids.is_empty()
        || coordinate(context, coordinator, Step::Confirm(confirm), call).await.is_ok()
}

fn command_of(end: &TransactionEnd) -> Command {
    let TransactionEnd { producer_id, producer_epoch, number, is_committed, .. } = *end;
    let end = EndTransaction { producer_id, producer_epoch, number, is_committed, leader_ms: 0 };
    Command::EndTransaction(end)
}

/// Like [`deliver`], but returns when all partitions have the outcome, or after a second. Continues in the background.
pub(crate) async fn deliver_soon(context: &Context, coordinator: LogId, end: TransactionEnd) {
    if end.log_ids.is_empty() {
        return;
    }
    let context = context.clone();
    let (delivering, delivered) = oneshot::channel::<()>();
    tokio::spawn(async move {
        let (confirm, _) = end_in_partitions(&context, &end, own_call()).await;
        // The coordinator gets this before the next request of the client, which would have to wait for it otherwise.
        let confirmed = confirm_end(&context, coordinator, confirm, own_call());
        join(confirmed, async { drop(delivering) }).await;
    });
    // Without a response, the partitions ask for the outcome.
    wait::at_most(DELIVERY_WAIT_MAX, delivered).await;
}

/// Returns the context of a call that the node makes itself.
pub(crate) fn own_call() -> RequestContext {
    RequestContext::for_stream_item(CallSource::INTERNAL)
}

/// Returns true if the cluster has the topic of a log.
///
/// # Errors
/// [`Error::NoLeader`] if newer metadata may have it.
async fn has_log(context: &Context, log: LogId) -> Result<bool, Error> {
    let has_topic = || {
        let topic = topic_of(log);
        topic.is_some_and(|(topic, _)| context.node().state().topic(topic).is_some())
    };
    if has_topic() || context.refresh().await { Ok(has_topic()) } else { Err(Error::NoLeader) }
}

/// Sends the outcome of a transaction to the partitions that have not confirmed it. Aborts it after its timeout. Partitions
/// that have nothing of it do not ask.
///
/// # Errors
/// The leader of the coordinator does not answer.
pub(crate) async fn finish_old(
    context: &Context,
    coordinator: LogId,
    transaction: &TransactionalId,
    open_for: Duration,
) -> Result<(), Error> {
    let TransactionalId { producer_id, number, .. } = *transaction;
    let open_ms = open_for.as_millis() as u64;
    let ask = Ask { producer_id, number, open_ms, is_urgent: false };
    let known = coordinate(context, coordinator, Step::Ask(ask), own_call()).await?;
    if let Some(ended) = known.ended {
        deliver(context, coordinator, ended, own_call()).await;
    }
    Ok(())
}

/// Asks the coordinator for the outcome of a transaction that is open in a partition, and ends it there. Returns false if it
/// stays open.
///
/// With `is_urgent`, a transaction without an outcome is aborted.
///
/// # Errors
/// A leader does not answer. The caller tries again.
pub(crate) async fn ask_outcome(
    context: &Context,
    log: LogId,
    transaction: &TransactionRef,
    open_for: Duration,
    is_urgent: bool,
) -> Result<bool, Error> {
    let TransactionRef { producer_id, number, coordinator_id, .. } = *transaction;
    let coordinator = LogId::of(coordinator_id);
    let unknown = TransactionEnd { producer_id, number, ..TransactionEnd::default() };
    let is_known = has_log(context, coordinator).await?;
    let end = if is_known {
        let open_ms = open_for.as_millis() as u64;
        let ask = Ask { producer_id, number, open_ms, is_urgent };
        coordinate(context, coordinator, Step::Ask(ask), own_call()).await?.ended
    } else {
        // The partition comes from another cluster, which has decided nothing else up to the move.
        Some(unknown)
    };
    let Some(end) = end else { return Ok(false) };
    execute_one(context, log, command_of(&end), own_call()).await?;
    add(&context.counters().transactions_resolved, 1);
    if is_known {
        let confirm = Confirm { producer_id, number, log_ids: vec![log.into()] };
        coordinate(context, coordinator, Step::Confirm(confirm), own_call()).await?;
    }
    Ok(true)
}
