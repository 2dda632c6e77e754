//! Sends the steps of transactions to their coordinators, and the outcomes to the partitions.
//!
//! Each step is idempotent, so any node can run a transaction. If that node fails before the end,
//! the leaders of the partitions ask the coordinator for the outcome: see [`ask_outcome`].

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

use super::results;
use crate::commands::{execute, execute_one};
use crate::context::Context;
use crate::counters::add;
use crate::peer::{CallSource, RequestContext};
use crate::{Error, Freshness, topic};

/// Number of coordinators. It never changes, because it determines the coordinator of each id.
pub const COORDINATORS: u32 = 16;
/// Maximum time for which a client waits until all partitions have the outcome of a transaction.
/// Slower partitions get the outcome in the background.
const DELIVERY_WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns the log of the coordinator of a transactional id. Creates the topic with the first
/// transaction of the cluster.
///
/// # Errors
/// Those of a call that creates a topic.
pub(crate) async fn coordinator_of(
    context: &Context,
    id: &str,
    call: RequestContext,
) -> Result<LogId, Error> {
    if let Some(log) = find_coordinator(context, id) {
        return Ok(log);
    }
    topic::create_internal(context, TRANSACTIONS_TOPIC, COORDINATORS, call).await?;
    find_coordinator(context, id)
        .ok_or(Error::NotReady("the topic for transactions is being created"))
}

/// Returns the log of the coordinator of a transactional id, or `None` if this node does not know
/// the topic of the coordinators.
fn find_coordinator(context: &Context, id: &str) -> Option<LogId> {
    let state = context.node().state();
    let topic = state.topic_named(TRANSACTIONS_TOPIC)?;
    Some(topic.log_id(key::partition_of(id.as_bytes(), topic.partitions.len() as u32)))
}

/// Returns the logs of all coordinators. There are none before the first transaction.
pub fn coordinators(context: &Context) -> Vec<LogId> {
    let state = context.node().state();
    let topic = state.topic_named(TRANSACTIONS_TOPIC);
    topic.map_or_default(|topic| topic.logs().map(|(log, _)| log).collect())
}

/// Executes a step at a coordinator.
///
/// # Errors
/// The reason why the coordinator rejected the step, or [`Error::OutcomeUnknown`].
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

/// Sends the outcome of a transaction to the partitions that have not confirmed it. Returns true
/// if all partitions have the outcome now, and the coordinator has recorded that.
pub(crate) async fn deliver(
    context: &Context,
    coordinator: LogId,
    end: TransactionEnd,
    call: RequestContext,
) -> bool {
    let Delivered { confirm, is_complete } = end_in_partitions(context, &end, call).await;
    let is_recorded = confirm_end(context, coordinator, confirm, call).await;
    is_recorded && is_complete
}

/// The result of one attempt to send the outcome of a transaction to its partitions.
struct Delivered {
    /// The step that tells the coordinator which partitions no longer need the outcome.
    confirm: Confirm,
    /// True if `confirm` names all partitions that still needed the outcome.
    is_complete: bool,
}

/// Ends a transaction in the partitions that have not confirmed its outcome.
async fn end_in_partitions(
    context: &Context,
    end: &TransactionEnd,
    call: RequestContext,
) -> Delivered {
    let logs: Vec<_> = end.log_ids.iter().map(|id| LogId::of(Some(*id))).collect();
    let mut is_ended_by_log = BTreeMap::new();
    let mut existing = Vec::new();
    for log in logs {
        match has_log(context, log).await {
            Ok(true) => existing.push(log),
            // The topic was deleted, so the partition does not need the outcome.
            Ok(false) => drop(is_ended_by_log.insert(log, true)),
            // The topic may exist, so the partition stays unconfirmed.
            Err(_) => drop(is_ended_by_log.insert(log, false)),
        }
    }
    let commands = existing.iter().map(|log| (*log, command_of(context, end, *log))).collect();
    let ended = execute(context, commands, call).await;
    is_ended_by_log.extend(existing.into_iter().zip(ended.iter().map(Result::is_ok)));
    let mut log_ids = Vec::new();
    let mut is_complete = true;
    for (log, is_ended) in is_ended_by_log {
        if is_ended {
            log_ids.push(log.into());
        } else {
            is_complete = false;
        }
    }
    let TransactionEnd { producer_id, number, .. } = *end;
    Delivered { confirm: Confirm { producer_id, number, log_ids }, is_complete }
}

/// Tells the coordinator which partitions have the outcome of a transaction. Returns true if the
/// coordinator has recorded these partitions, or if there are none.
async fn confirm_end(
    context: &Context,
    coordinator: LogId,
    confirm: Confirm,
    call: RequestContext,
) -> bool {
    if confirm.log_ids.is_empty() {
        return true;
    }
    coordinate(context, coordinator, Step::Confirm(confirm), call).await.is_ok()
}

fn command_of(context: &Context, end: &TransactionEnd, log: LogId) -> Command {
    let TransactionEnd { producer_id, producer_epoch, number, is_committed, .. } = *end;
    let outcome =
        EndTransaction { producer_id, producer_epoch, number, is_committed, ..Default::default() };
    Command::EndTransaction(results::add_to(context, outcome, log, &end.results))
}

/// Runs the steps of [`deliver`] in the background. Waits until each partition has the outcome or
/// has failed, but at most for a second. Does not wait for the confirmation at the coordinator.
pub(crate) async fn deliver_soon(context: &Context, coordinator: LogId, end: TransactionEnd) {
    if end.log_ids.is_empty() {
        return;
    }
    let context = context.clone();
    let (delivering, delivered) = oneshot::channel::<()>();
    tokio::spawn(async move {
        let Delivered { confirm, .. } = end_in_partitions(&context, &end, own_call()).await;
        // The client's next transaction cannot begin until the coordinator has the confirmation.
        // So `join` starts the confirmation first, and then releases the caller. If the next
        // transaction still arrives first, the coordinator returns the last outcome again.
        let confirmed = confirm_end(&context, coordinator, confirm, own_call());
        join(confirmed, async { drop(delivering) }).await;
    });
    // A timeout is no error: a partition that does not get the outcome asks the coordinator.
    wait::at_most(DELIVERY_WAIT_MAX, delivered).await;
}

/// Returns the context of a call that the node makes itself.
pub(crate) fn own_call() -> RequestContext {
    RequestContext::with_default_timeout(CallSource::INTERNAL)
}

/// Returns true if the cluster has the topic of a log.
///
/// # Errors
/// [`Error::NoLeader`] if this node does not know the topic and cannot get the newest metadata.
pub(super) async fn has_log(context: &Context, log: LogId) -> Result<bool, Error> {
    let has_topic = || {
        let topic = topic_of(log);
        topic.is_some_and(|(topic, _)| context.node().state().topic(topic).is_some())
    };
    if has_topic() {
        return Ok(true);
    }
    context.state(Freshness::Linearizable).await?;
    Ok(has_topic())
}

/// Finishes a transaction that its node has abandoned. A partition that never got its part of the
/// transaction does not ask for the outcome, so it would stay unconfirmed.
///
/// The coordinator aborts an undecided transaction after its timeout. If there is an outcome, this
/// function sends it to the unconfirmed partitions.
///
/// # Errors
/// The leader of the coordinator does not answer.
pub async fn finish_old(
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

/// Asks the coordinator for the outcome of a transaction that is open in a partition, and ends it
/// there. Returns false if it stays open.
///
/// With `is_urgent`, a transaction without an outcome is aborted.
///
/// # Errors
/// A leader does not answer. The caller tries again.
pub async fn ask_outcome(
    context: &Context,
    log: LogId,
    transaction: &TransactionRef,
    open_for: Duration,
    is_urgent: bool,
) -> Result<bool, Error> {
    let TransactionRef { producer_id, number, coordinator_id, .. } = *transaction;
    let coordinator = LogId::of(coordinator_id);
    let has_coordinator = has_log(context, coordinator).await?;
    let end = if has_coordinator {
        let open_ms = open_for.as_millis() as u64;
        let ask = Ask { producer_id, number, open_ms, is_urgent };
        coordinate(context, coordinator, Step::Ask(ask), own_call()).await?.ended
    } else {
        // The partition was taken over from another cluster, which has the coordinator. No outcome
        // reached the partition before that, so the transaction is aborted.
        let is_committed = false;
        Some(TransactionEnd { producer_id, number, is_committed, ..TransactionEnd::default() })
    };
    let Some(end) = end else { return Ok(false) };
    execute_one(context, log, command_of(context, &end, log), own_call()).await?;
    add(&context.counters().transactions_resolved, 1);
    if has_coordinator {
        let confirm = Confirm { producer_id, number, log_ids: vec![log.into()] };
        coordinate(context, coordinator, Step::Confirm(confirm), own_call()).await?;
    }
    Ok(true)
}
