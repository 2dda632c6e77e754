//! Receive: gives records to a worker.
//!
//! This file waits until a partition of the queue has a record to deliver. [`super::lease`] then
//! leases and reads the records.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::{Group, Mode, subscription};
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use quipu_protocol::types::Id;
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::key_order::{self, KeyOrders, KeyOrdersByTopic, POLL};
use super::lease::{Demand, deliver};
use super::search::{PAUSE, Search, Searched};
use super::{failed, full};
use crate::api::counters::add;
use crate::api::group::admin::{check_cluster, find};
use crate::api::group::partitions::{self, GroupPartition};
use crate::api::{Context, Error};
use crate::peer::RequestContext;

/// Longest lease and delay: twelve hours.
pub(super) const LEASE_MS_MAX: u64 = 12 * 60 * 60 * 1000;
const LEASE_MS_MIN: u64 = 1_000;
const LEASE_MS: u64 = 30_000;
const RECORDS_MAX: u32 = 1_000;
const WAIT_MS: u32 = 20_000;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Time after which a waiting call looks whether its queue is still paused.
const PAUSED_POLL: Duration = Duration::from_millis(500);
/// Time in which a repeated call looks for its records while a partition has no leader.
const ELECTION_TIME: Duration = Duration::from_secs(5);
/// Part of a call's time that is reserved for the lease and the response.
const LEASE_TIME: Duration = Duration::from_millis(500);

/// Serves a Receive call.
pub(crate) async fn receive(
    context: &Context,
    orders: &KeyOrders,
    request: api::ReceiveRequest,
    call: RequestContext,
) -> Result<api::ReceiveResponse, Error> {
    let mut demand = demand(&request)?;
    let wait_ms = request.wait_ms.unwrap_or(WAIT_MS);
    let wait = Duration::from_millis(wait_ms.into()).min(WAIT_MAX);
    let call = call.waiting(wait);
    let until = last_start_of_lease(call).min(Instant::now() + wait);
    loop {
        let group = queue_named(context, &request.group).await?;
        let group_id = group.id.uuid().to_string();
        if !request.group_id.is_empty() && request.group_id != group_id {
            return Err(Rejection::UnknownGroup(request.group).into());
        }
        check_cluster(context, &group)?;
        let mut response = api::ReceiveResponse { group_id, ..Default::default() };
        if group.is_paused {
            let next = until.min(Instant::now() + PAUSED_POLL);
            let _ = timeout_at(next, context.draining()).await;
        } else if request.dead_letters {
            let partitions = own_partitions(&*context.local_state()?, &group);
            response.deliveries = failed::lease(context, &group, partitions, demand, call).await?;
            return Ok(response);
        } else {
            response.deliveries = attempt(context, orders, &group, demand, until, call).await?;
            add(&context.counters().queue_deliveries, response.deliveries.len() as u64);
            demand.is_repeated = false;
        }
        if !response.deliveries.is_empty() || context.is_draining() {
            return Ok(response);
        }
        if Instant::now() >= until {
            if !group.is_paused {
                response.queue_full = full::explain(context, &request.group, wait, call).await;
            }
            return Ok(response);
        }
    }
}

/// Waits for a partition with records, and leases them. Returns no records if another worker was
/// faster, or if the queue has changed during the wait.
async fn attempt(
    context: &Context,
    orders: &KeyOrders,
    group: &Arc<Group>,
    demand: Demand,
    until: Instant,
    call: RequestContext,
) -> Result<Vec<api::Delivery>, Error> {
    let state = context.local_state()?;
    let mut partitions = own_partitions(&state, group);
    let orders = key_order::of_topics(context, orders, &state, group, call).await;
    let found = find_record(context, group, &mut partitions, &orders, demand, until, call).await;
    let is_paused = queue_named(context, &group.name).await?.is_paused;
    let Some(n) = found.filter(|_| !is_paused) else { return Ok(Vec::new()) };
    let partition = partitions.swap_remove(n);
    let topic = partition.topic.clone();
    let order = orders.get(&Id::from(partition.target.topic_id)).cloned();
    match deliver(context, group.clone(), partition, order, demand, call).await {
        Err(error) if error.reason() == Some(ErrorReason::TopicMoved) => {
            // The worker follows the topic only if no other topic of the queue stays here.
            if partitions.iter().all(|other| other.topic == topic) {
                return Err(context.read_only_error(&topic));
            }
            context.refresh().await;
            sleep(PAUSE).await;
            Ok(Vec::new())
        }
        delivered => delivered,
    }
}

fn last_start_of_lease(call: RequestContext) -> Instant {
    call.deadline.checked_sub(LEASE_TIME).unwrap_or(call.deadline)
}

/// Returns the partitions whose records workers of this cluster process. Each call begins with another partition, so that
/// all of them progress.
fn own_partitions(state: &State, group: &Group) -> Vec<GroupPartition> {
    let mut partitions = partitions::all(state, group);
    // Some of the topics may have moved to another cluster.
    partitions.retain(|partition| {
        let topic = state.topic_named(&partition.topic);
        !topic.is_some_and(|topic| group.has_moved_topics && topic.successor().is_some())
    });
    // Workers of the other cluster process the topics that this one only copies.
    let is_copy = |partition: &GroupPartition| {
        let topic = state.topic_named(&partition.topic);
        topic.is_some_and(|topic| {
            let link = state.link_of(topic);
            let is_theirs =
                link.is_none_or(|link| link.groups.iter().any(|other| other.id == group.id));
            topic.origin().is_some() && is_theirs
        })
    };
    if !partitions.iter().all(is_copy) {
        partitions.retain(|partition| !is_copy(partition));
    }
    let first = Uuid::new_v4().as_u128() % (partitions.len().max(1) as u128);
    partitions.rotate_left(first as usize);
    partitions
}

fn demand(request: &api::ReceiveRequest) -> Result<Demand, Error> {
    if request.max_records > RECORDS_MAX {
        return Err(Error::field("max_records", format!("at most {RECORDS_MAX}")));
    }
    let lease_ms = lease_ms(request.lease_ms)?;
    let call_id = match request.call_id {
        0 => (Uuid::new_v4().as_u128() as u64).max(1),
        call_id => call_id,
    };
    let repetition = request.repetition.max(request.is_repeated.into());
    let is_repeated = repetition > 0;
    let count_max = request.max_records.max(1);
    Ok(Demand { count_max, lease_ms, call_id, repetition, is_repeated })
}

/// Returns the length of a lease in milliseconds. 0 stands for the default.
pub(super) fn lease_ms(requested: u64) -> Result<u64, Error> {
    match requested {
        0 => Ok(LEASE_MS),
        LEASE_MS_MIN..=LEASE_MS_MAX => Ok(requested),
        _ => {
            let expected = format!("{LEASE_MS_MIN} to {LEASE_MS_MAX}, or 0");
            Err(Error::field("lease_ms", expected))
        }
    }
}

/// Finds a queue in the metadata of this node, or in the newest metadata.
pub(super) async fn queue_named(context: &Context, name: &str) -> Result<Arc<Group>, Error> {
    let known = context.local_state()?.groups().named(name).cloned();
    let group = match known {
        Some(group) => group,
        None => find(context, name).await?.1,
    };
    match group.mode() {
        Mode::Queue | Mode::KeyedQueue => Ok(group),
        Mode::Stream | Mode::Classic | Mode::Link => Err(Error::WrongGroupMode(format!(
            "group {name:?} is no queue: read it with Consume, or create a group with the mode queue"
        ))),
    }
}

/// Waits until a partition has a record to deliver, and returns its index. A repeated call first looks for the
/// records that it has already. Sorts the partitions by the priority of their topics.
async fn find_record(
    context: &Context,
    group: &Group,
    partitions: &mut [GroupPartition],
    orders: &KeyOrdersByTopic,
    Demand { call_id, is_repeated, .. }: Demand,
    until: Instant,
    call: RequestContext,
) -> Option<usize> {
    let priority = |partition: &GroupPartition| {
        let mut topics = group.topics.iter();
        topics.position(|pattern| subscription::matches(pattern, &partition.topic))
    };
    partitions.sort_by_key(priority);
    let has_priorities = partitions.first().map(priority) != partitions.last().map(priority);
    let starts = partitions::starts(group, partitions).into_iter().zip(&*partitions);
    let searched = starts.map(|((log, start), GroupPartition { target, .. })| {
        let order = orders.get(&Id::from(target.topic_id));
        Searched { log, start, end: order.map_or(u64::MAX, |order| order.end(target.partition)) }
    });
    let searched: Vec<_> = searched.collect();
    let mut search =
        Search { context, queue: group.id, call_id, is_repeated, partitions: &searched, call };
    // Even with `wait_ms = 0`, a retry must find the records that an earlier attempt has leased.
    let repeated_until = last_start_of_lease(call).min(Instant::now() + ELECTION_TIME);
    while search.is_repeated {
        let (found, is_complete) = search.first().await;
        if found.is_some() {
            return found;
        }
        search.is_repeated = !is_complete && Instant::now() < repeated_until;
        if search.is_repeated {
            sleep(PAUSE).await;
        }
    }
    let first = if has_priorities { search.first().await.0 } else { None };
    match first {
        Some(n) => Some(n),
        None if orders.is_empty() => search.any(until).await,
        None => search.any(until.min(Instant::now() + POLL)).await,
    }
}
