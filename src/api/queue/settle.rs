//! Ack, Nack and Extend: end or extend the leases of records.
//!
//! # Invariants
//! * A call that extends a lease returns immediately, and the worker relies only on confirmed
//!   extensions. Otherwise, a hung node could go unnoticed while another worker receives the
//!   record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quipu_engine::group::{Group, subscription};
use quipu_engine::partition::{
    Command, DeliveryId, ERROR_BYTES_MAX, EXPIRED, Rejection, RequestError, Return, SETTLED_MAX,
    SettleRecords, Settled, Settlement, TOO_LONG,
};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::proto::v1::ErrorReason;
use quipu_protocol::types::{Id, LogId, first_bytes};

use super::receive::{LEASE_MS_MAX, lease_ms};
use crate::Freshness;
use crate::commands::execute;
use crate::context::Context;
use crate::counters::add;
use crate::error::Error;
use crate::peer::RequestContext;
use crate::receipt::Receipt;

/// Maximum number of receipts in a request.
pub const RECEIPTS_MAX: usize = 1_000;

// A partition reports the result of each delivery of a command in one bit of a `u64`.
const _: () = assert!(SETTLED_MAX <= u64::BITS as usize);

/// Deliveries of a queue, with their receipts.
type Deliveries = (Arc<Group>, Vec<(String, DeliveryId)>);

/// Receipts of settled records.
#[derive(Debug, Default)]
struct Outcome {
    /// The records that were delivered again, or whose queue was reset or deleted.
    lost: Vec<String>,
    /// The records that are still leased to the worker.
    leased: Vec<String>,
}

/// Serves an Ack request: finishes the records, and returns the receipts that were no longer valid.
pub async fn ack(
    context: &Context,
    request: api::AckRequest,
    call: RequestContext,
) -> Result<api::AckResponse, Error> {
    let count = request.receipts.len();
    // The empty text is the error to store, which only a Nack has.
    let outcome = settle(context, request.receipts, Settlement::FINISH, "", call).await?;
    add(&context.counters().queue_finished, (count - outcome.lost.len()) as u64);
    Ok(api::AckResponse { lost: outcome.lost })
}

/// Serves a Nack request: ends the leases of records that a worker has not processed, and returns
/// the receipts that were no longer valid.
///
/// By default the delivery counts as a failure, and the record comes again after a delay, or
/// becomes a dead letter after too many failures. With `postpone` the delivery does not count as a
/// failure. With `dead_letter` the record becomes a dead letter at once.
pub async fn nack(
    context: &Context,
    request: api::NackRequest,
    call: RequestContext,
) -> Result<api::NackResponse, Error> {
    // A delay keeps a record from all workers, as a lease does, and has the same limit of 12 hours.
    if request.retry_after_ms.is_some_and(|delay_ms| delay_ms > LEASE_MS_MAX) {
        return Err(Error::field("retry_after_ms", format!("at most {LEASE_MS_MAX}")));
    }
    if request.postpone && request.dead_letter {
        return Err(Error::field("postpone", "false if `dead_letter` is true"));
    }
    let returned = Return {
        has_failed: !request.postpone,
        // `None` does not mean "at once": the partition then chooses a backoff, which grows with
        // the failures of the record.
        delay_ms: request.retry_after_ms,
        is_rejected: request.dead_letter,
        // The partition stores the error text of a failure. `has_reason` makes it store the text of
        // a postponed record, too, so that an operator can see why the record waits.
        has_reason: request.postpone && !request.error.is_empty(),
        ..Return::default()
    };
    let settlement = Settlement::Return(returned);
    let error = first_bytes(&request.error, ERROR_BYTES_MAX);
    let count = request.receipts.len();
    let outcome = settle(context, request.receipts, settlement, error, call).await?;
    let counters = context.counters();
    let counter = match returned {
        Return { is_rejected: true, .. } => &counters.queue_rejected,
        Return { has_failed: true, .. } => &counters.queue_failed,
        _ => &counters.queue_postponed,
    };
    add(counter, (count - outcome.lost.len()) as u64);
    Ok(api::NackResponse { lost: outcome.lost })
}

/// Extends leases, and returns the receipts of the records that the worker has lost.
///
/// The call is idempotent. A node that hung can execute an earlier call after a later one. If the
/// earlier call shortened the lease, another worker would get the record. So a lease becomes
/// shorter only with `may_shorten`.
pub async fn extend(
    context: &Context,
    request: api::ExtendRequest,
    call: RequestContext,
) -> Result<api::ExtendResponse, Error> {
    let lease_ms = lease_ms(request.lease_ms)?;
    let settlement = if request.may_shorten {
        Settlement::SetLease(lease_ms)
    } else {
        Settlement::Extend(lease_ms)
    };
    let mut lost: BTreeSet<String> = request.receipts.iter().cloned().collect();
    let outcome = settle(context, request.receipts, settlement, "", call).await?;
    for receipt in &outcome.leased {
        lost.remove(receipt);
    }
    Ok(api::ExtendResponse { lost: lost.into_iter().collect() })
}

fn parse(receipts: &[String]) -> Result<Vec<Receipt>, Error> {
    if receipts.len() > RECEIPTS_MAX {
        return Err(Error::field("receipts", format!("at most {RECEIPTS_MAX}")));
    }
    let parsed: Option<Vec<Receipt>> = receipts.iter().map(|text| Receipt::parse(text)).collect();
    parsed.ok_or_else(|| Error::field("receipts", "receipts that Receive has returned"))
}

/// Sends the outcome of deliveries to the leaders of their partitions.
async fn settle(
    context: &Context,
    receipts: Vec<String>,
    settlement: Settlement,
    error: &str,
    call: RequestContext,
) -> Result<Outcome, Error> {
    let mut outcome = Outcome::default();
    let by_log;
    (by_log, outcome.lost) = locate(context, receipts).await?;
    let mut chunks = Vec::new();
    let mut commands = Vec::new();
    for ((_, log), (queue, deliveries)) in &by_log {
        for chunk in deliveries.chunks(SETTLED_MAX) {
            let ids = chunk.iter().map(|(_, id)| *id);
            commands.push((*log, command(queue, ids, settlement, error)));
            chunks.push(chunk);
        }
    }
    let settled = execute(context, commands, call).await;
    for (chunk, settled) in chunks.into_iter().zip(settled) {
        let Settled { lost, leased, .. } = match settled {
            Ok(applied) => applied.settled.unwrap_or_default(),
            // The queue was deleted, so all deliveries of the command are lost.
            Err(error) if error.reason() == Some(ErrorReason::PartitionNotAssigned) => {
                Settled { lost: u64::MAX, ..Settled::default() }
            }
            Err(error) => return Err(error),
        };
        // Bit `n` of `lost` and of `leased` belongs to delivery `n` of the command.
        for (n, (text, _)) in chunk.iter().enumerate() {
            if lost >> n & 1 == 1 {
                outcome.lost.push(text.clone());
            } else if leased >> n & 1 == 1 {
                outcome.leased.push(text.clone());
            }
        }
    }
    Ok(outcome)
}

/// Returns the deliveries by queue and partition, and the receipts whose queue or topic was
/// deleted.
async fn locate(
    context: &Context,
    receipts: Vec<String>,
) -> Result<(BTreeMap<(Id, LogId), Deliveries>, Vec<String>), Error> {
    let parsed = parse(&receipts)?;
    let are_known = || parsed.iter().all(|receipt| find(context, receipt).is_some());
    if !are_known()
        && let Err(error) = context.state(Freshness::Linearizable).await
        && !are_known()
    {
        // The queue may be newer than the metadata of this node. If the response reported the
        // receipts as lost, the workers would give up records that they still hold.
        return Err(error);
    }
    let mut lost = Vec::new();
    let mut by_log: BTreeMap<(Id, LogId), Deliveries> = BTreeMap::new();
    for (text, receipt) in receipts.into_iter().zip(parsed) {
        match find(context, &receipt) {
            Some((queue, log)) => {
                let deliveries = by_log.entry((queue.id, log));
                let (_, deliveries) = deliveries.or_insert_with(|| (queue, Vec::new()));
                deliveries.push((text, receipt.id));
            }
            // The topic is read-only here. Its queue may still arrive from the other cluster, so
            // the receipt does not count as lost.
            None if is_mirrored(context, &receipt.topic) => {
                return Err(context.read_only_error(&receipt.topic));
            }
            None => lost.push(text),
        }
    }
    Ok((by_log, lost))
}

/// Returns the commands that finish records, each with the log of its partition.
///
/// # Errors
/// [`Rejection::LeaseLost`] if a queue or a topic was deleted, or those of [`ack`].
pub(crate) async fn finishing(
    context: &Context,
    receipts: Vec<String>,
) -> Result<Vec<(LogId, SettleRecords)>, Error> {
    let (by_log, lost) = locate(context, receipts).await?;
    if !lost.is_empty() {
        return Err(RequestError::Rejected(Rejection::LeaseLost).into());
    }
    let mut commands = Vec::new();
    for ((_, log), (queue, deliveries)) in by_log {
        for chunk in deliveries.chunks(SETTLED_MAX) {
            let ids = chunk.iter().map(|(_, id)| *id);
            commands.push((log, settlement_of(&queue, ids, Settlement::FINISH, "")));
        }
    }
    Ok(commands)
}

/// Returns true if this cluster has a topic but does not accept its records.
fn is_mirrored(context: &Context, topic: &str) -> bool {
    let state = context.node().state();
    state.topic_named(topic).is_some_and(|topic| !topic.accepts_records())
}

/// Returns the queue and the log of a delivered record. Returns `None` if one of them was deleted,
/// or if the queue does not read the topic.
fn find(context: &Context, receipt: &Receipt) -> Option<(Arc<Group>, LogId)> {
    let state = context.node().state();
    let queue = state.groups().get(receipt.group)?;
    let topic = state.topic_named(&receipt.topic)?;
    if receipt.partition as usize >= topic.partitions.len() {
        return None;
    }
    if !subscription::reads(queue, topic) {
        // The receipt comes from the client, which must not write to the logs of other topics.
        return None;
    }
    Some((queue.clone(), topic.log_id(receipt.partition)))
}

/// Returns the command that settles up to [`SETTLED_MAX`] deliveries.
pub(super) fn command(
    queue: &Group,
    deliveries: impl Iterator<Item = DeliveryId>,
    settlement: Settlement,
    error: &str,
) -> Command {
    Command::SettleRecords(settlement_of(queue, deliveries, settlement, error))
}

/// Returns the content of a command that settles deliveries. `error` is the text for operators that
/// is stored with a failed record, or empty.
fn settlement_of(
    queue: &Group,
    deliveries: impl Iterator<Item = DeliveryId>,
    settlement: Settlement,
    error: &str,
) -> SettleRecords {
    let error = match error {
        // These words alone would mean that the queue itself has dropped the record.
        EXPIRED | TOO_LONG if queue.settings().dead_letter_route.is_some() => {
            format!("worker: {error}")
        }
        _ => error.to_owned(),
    };
    SettleRecords {
        group: queue.id,
        deliveries: deliveries.collect(),
        settlement: Some(settlement),
        error,
        // The partition does not read the metadata, so each command carries the number of failures
        // that make a record a dead letter.
        failures_max: queue.settings().failures_max,
        returns_first: queue.settings().returns_first,
        keeps_expired: queue.settings().dead_letter_route.is_some(),
        ..SettleRecords::default()
    }
}
