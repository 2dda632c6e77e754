//! Receive: gives records to a worker.
//!
//! 1. The node finds a partition with a record to deliver, and waits if there is none.
//! 2. The leader of the partition leases records. This is an entry in the log of the partition.
//! 3. The node reads the records, from any replica.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::{Group, Mode, subscription};
use quipu_engine::partition::{
    Command, DeliveryId, LeaseRecords, Leased, Return, SETTLED_MAX, Settlement, Upcoming,
};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecordKind};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::proto::v1::ErrorReason;
use quipu_protocol::types::{Id, LogId, now_ms};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use super::content::fetch_from;
use super::key_order::{self, KeyOrder, KeyOrders, KeyOrdersByTopic, POLL};
use super::search::{PAUSE, Search, Searched};
use super::{failed, full, open, settle, upcoming};
use crate::api::commands::execute;
use crate::api::consume::records::select;
use crate::api::context::Context;
use crate::api::counters::add;
use crate::api::error::Error;
use crate::api::group::admin::{check_cluster, find};
use crate::api::group::partitions::{self, GroupPartition};
use crate::api::receipt::Receipt;
use crate::peer::RequestContext;
use crate::tasks::spawn;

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
/// Time in which a call passes records of a partition that are not due. There can be a million delayed ones, and the
/// worker expects an answer at the end of its wait.
const PASS_TIME: Duration = Duration::from_secs(1);
/// Error of records that the worker cannot get.
const UNREADABLE: &str =
    "the record cannot be read, or is larger than the messages that the worker accepts";
/// Size of the records in a response, in bytes. One record can be larger.
const BYTES_MAX: usize = 3 << 20;
/// Space for the other fields of a response.
const RESPONSE_HEAD_BYTES: usize = 1 << 10;

/// The records that a worker requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) count_max: u32,
    pub(super) lease_ms: u64,
    /// See [`LeaseRecords::call`].
    pub(super) call_id: u64,
    /// The number of earlier calls with this id that may have leased records.
    repetition: u32,
    /// True until the records of earlier calls were looked for.
    is_repeated: bool,
}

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
        let response = |deliveries| api::ReceiveResponse { deliveries, group_id, queue_full: None };
        check_cluster(context, &group)?;
        if group.is_paused {
            let next = until.min(Instant::now() + PAUSED_POLL);
            tokio::select! {
                () = sleep_until(next) => {}
                () = context.draining() => {}
            }
            if next < until && !context.is_draining() {
                continue;
            } else {
                return Ok(response(Vec::new()));
            }
        }
        let state = context.local_state()?;
        let mut partitions = own_partitions(&state, &group);
        if request.dead_letters {
            let leased = failed::lease(context, &group, partitions, demand, call).await?;
            return Ok(response(leased));
        }
        let orders = key_order::of_topics(context, orders, &state, &group, call).await;
        let found =
            find_record(context, &group, &mut partitions, &orders, demand, until, call).await;
        demand.is_repeated = false;
        if queue_named(context, &request.group).await?.is_paused {
            continue;
        }
        if let Some(n) = found {
            let partition = partitions.swap_remove(n);
            let topic = partition.topic.clone();
            let order = orders.get(&Id::from(partition.target.topic_id)).cloned();
            let deliveries = match deliver(context, group, partition, order, demand, call).await {
                Err(error) if error.reason() == Some(ErrorReason::TopicMoved) => {
                    // The other topics of the queue may stay here.
                    if partitions.iter().all(|other| other.topic == topic) {
                        return Err(context.read_only_error(&topic));
                    }
                    context.refresh().await;
                    sleep(PAUSE).await;
                    Vec::new()
                }
                delivered => delivered?,
            };
            if !deliveries.is_empty() {
                add(&context.counters().queue_deliveries, deliveries.len() as u64);
                return Ok(response(deliveries));
            }
        }
        if context.is_draining() {
            return Ok(response(Vec::new()));
        }
        if Instant::now() >= until {
            let queue_full = full::explain(context, &request.group, wait, call).await;
            return Ok(api::ReceiveResponse { queue_full, ..response(Vec::new()) });
        }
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

/// Waits until a partition has a record to deliver, and returns its number. A repeated call first looks for the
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
    // A call that does not wait for new records must find its own ones, too.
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

/// Leases records of a partition and reads them.
///
/// Runs to its end even if the worker ends its call. Then the records return to the queue at once.
async fn deliver(
    context: &Context,
    group: Arc<Group>,
    partition: GroupPartition,
    order: Option<Arc<KeyOrder>>,
    demand: Demand,
    call: RequestContext,
) -> Result<Vec<api::Delivery>, Error> {
    let (sender, receiver) = oneshot::channel();
    let context = context.clone();
    spawn(async move {
        match lease(&context, &group, partition, order.as_deref(), demand, call).await {
            Ok((lease, deliveries)) => {
                if sender.send(Ok(deliveries)).is_err() {
                    // The time of the call may be over.
                    let call = RequestContext::for_stream_item(call.source());
                    lease.settle(&context, lease.offsets(), lease.returned(), call).await;
                }
            }
            Err(error) => drop(sender.send(Err(error))),
        }
    });
    receiver.await.unwrap_or(Err(Error::OutcomeUnknown))
}

/// Leases records until some can be delivered, or there are no more.
async fn lease(
    context: &Context,
    group: &Arc<Group>,
    partition: GroupPartition,
    order: Option<&KeyOrder>,
    demand: Demand,
    call: RequestContext,
) -> Result<(Lease, Vec<api::Delivery>), Error> {
    let is_keyed = group.mode() == Mode::KeyedQueue;
    let end = order.map_or(u64::MAX, |order| order.end(partition.target.partition));
    let mut upcoming = None;
    let mut last_cursor = None;
    let until = Instant::now() + PASS_TIME;
    loop {
        let lease = Lease::take(context, group, &partition, demand, upcoming, call).await?;
        let read = lease.read(context, call).await?;
        let deliveries = lease.delay(context, order, read, call).await;
        let Leased { cursor, has_more, .. } = lease.leased;
        let has_advanced = last_cursor.replace(cursor) != Some(cursor);
        let is_over = !has_more || !has_advanced || cursor >= end || Instant::now() >= until;
        if !deliveries.is_empty() || is_over {
            return Ok((lease, deliveries));
        }
        upcoming = Some(upcoming::read(context, &partition, is_keyed, cursor..end, call).await?);
    }
}

/// Consecutive records that were leased to a worker.
struct Lease {
    group: Arc<Group>,
    partition: GroupPartition,
    leased: Leased,
}

impl Lease {
    /// Returns the settlement of records that are not delivered. They can be delivered at once.
    fn returned(&self) -> Settlement {
        Settlement::Return(Return { delay_ms: Some(0), ..self.undelivered() })
    }

    fn undelivered(&self) -> Return {
        Return { repetition: Some(self.leased.repetition), ..Return::default() }
    }

    /// Leases records, maybe none.
    async fn take(
        context: &Context,
        group: &Arc<Group>,
        partition: &GroupPartition,
        Demand { count_max, lease_ms, call_id, repetition, .. }: Demand,
        upcoming: Option<Upcoming>,
        call: RequestContext,
    ) -> Result<Self, Error> {
        let target = partition.target;
        let lease = LeaseRecords {
            group: group.id,
            start: group.start_offset(target.topic_id.into(), target.partition).unwrap_or(0),
            count_max,
            lease_ms,
            upcoming,
            is_keyed: group.mode() == Mode::KeyedQueue,
            failures_max: group.failures_max,
            call: call_id,
            repetition,
            generation: group.first_generation(),
            ..LeaseRecords::default()
        };
        let command = (target.log, Command::LeaseRecords(lease));
        let applied = execute(context, vec![command], call).await.pop();
        let leased = applied.unwrap_or(Err(Error::NoLeader))?.leased.unwrap_or_default();
        if leased.is_late {
            let text = "a later repetition of this call has its records: see `repetition`";
            return Err(Error::Precondition(text.to_owned()));
        }
        add(&context.counters().records_missed, leased.skipped);
        Ok(Self { group: group.clone(), partition: partition.clone(), leased })
    }

    /// Returns records to the queue until their delivery time, or for a while if earlier ones of their keys are not
    /// finished. Returns the other ones.
    async fn delay(
        &self,
        context: &Context,
        order: Option<&KeyOrder>,
        deliveries: Vec<api::Delivery>,
        call: RequestContext,
    ) -> Vec<api::Delivery> {
        if self.leased.is_on_time && order.is_none() {
            return deliveries;
        }
        let mut commands = Vec::new();
        let mut due = deliveries;
        due.retain(|delivery| {
            let record = delivery.record.as_ref().filter(|_| !self.leased.is_on_time);
            let held_until = order.and_then(|order| order.held_until(delivery, now_ms()));
            let deliver_at_ms = record.and_then(upcoming::delivery_time).max(held_until);
            commands.extend(deliver_at_ms.map(|deliver_at_ms| {
                let returned = Return { deliver_at_ms, delay_ms: Some(0), ..self.undelivered() };
                self.command(&[self.id(delivery.offset)], Settlement::Return(returned))
            }));
            deliver_at_ms.is_none()
        });
        execute(context, commands, call).await;
        due
    }

    fn offsets(&self) -> Range<u64> {
        let Leased { offset, count, .. } = self.leased;
        offset..offset + u64::from(count)
    }

    /// Reads the records. If some do not fit into a response, they return to the queue.
    async fn read(
        &self,
        context: &Context,
        call: RequestContext,
    ) -> Result<Vec<api::Delivery>, Error> {
        let Range { start, end } = self.offsets();
        let mut deliveries: Vec<api::Delivery> = Vec::new();
        let mut next = start;
        let mut bytes = 0;
        let mut error = None;
        while next < end && bytes < BYTES_MAX && error.is_none() {
            let mut fetched = self.fetch(context, next, call).await;
            if let Some(log_start) = fetched.as_ref().err().and_then(Error::log_start) {
                fetched = self.fetch_kept(context, next..log_start.min(end), call).await;
                if let Ok((kept, kept_end)) = &fetched {
                    let deleted = (kept_end - next).saturating_sub(kept.len() as u64);
                    add(&context.counters().records_missed, deleted);
                }
            }
            let (found, read_end) = match fetched {
                Ok(found) => found,
                Err(failure) => {
                    error = Some(failure);
                    break;
                }
            };
            next = read_end;
            for delivery in found {
                let len = delivery.encoded_len();
                if len + RESPONSE_HEAD_BYTES > call.accepted_bytes {
                    next = delivery.offset;
                    let max = call.accepted_bytes as u64;
                    error = Some(Error::MessageTooLarge { offset: next, max });
                    break;
                }
                bytes += len;
                if bytes > BYTES_MAX && !deliveries.is_empty() {
                    next = delivery.offset;
                    break;
                }
                deliveries.push(delivery);
            }
        }
        // Retention has deleted these records, or the origin of a copy had deleted them before, or a later one has the
        // same key, or their transaction was aborted.
        let is_missing =
            |offset: &u64| deliveries.binary_search_by_key(offset, |d| d.offset).is_err();
        let missing: Vec<u64> = (start..next).filter(is_missing).collect();
        self.settle(context, missing.into_iter(), Settlement::Finish(true), call).await;
        // An unreadable record comes again later, when it may have been repaired. One that is too large for this worker can
        // go to another one.
        let is_unreadable =
            |error: &Error| error.is_damage() || matches!(error, Error::MessageTooLarge { .. });
        let is_failed = error.as_ref().is_some_and(is_unreadable);
        let failed = if is_failed { next..(next + 1).min(end) } else { next..next };
        let rest = failed.end..end;
        let has_failed = Settlement::Return(Return { has_failed: true, ..self.undelivered() });
        self.settle(context, failed, has_failed, call).await;
        self.settle(context, rest, self.returned(), call).await;
        match error {
            Some(error) if deliveries.is_empty() => Err(error),
            _ => Ok(deliveries),
        }
    }

    /// Reads some records from offset `next` on. Also returns the offset after them.
    async fn fetch(
        &self,
        context: &Context,
        next: u64,
        call: RequestContext,
    ) -> Result<(Vec<api::Delivery>, u64), Error> {
        let end = self.offsets().end;
        let GroupPartition { topic, target } = &self.partition;
        let response = fetch_from(context, topic, target, next..end, call).await?;
        if response.next_offset <= next {
            return Err(Error::NoLeader);
        }
        let mut deliveries = Vec::new();
        for stored in response.batches {
            let append_time_ms = stored.append_time_ms;
            for (offset, record) in select(context, stored, next..end).await? {
                let record = api::LogRecord::decode(record);
                let record = record.map_err(|_| Error::Unexpected("a record is invalid"))?;
                deliveries.push(self.delivery(offset, append_time_ms, record));
            }
        }
        Ok((deliveries, response.next_offset.min(end)))
    }

    /// Reads records that were deleted from the log, but whose content the queue keeps. Also returns the
    /// offset after them.
    async fn fetch_kept(
        &self,
        context: &Context,
        Range { start, end }: Range<u64>,
        call: RequestContext,
    ) -> Result<(Vec<api::Delivery>, u64), Error> {
        let count_max = (end - start) as u32;
        let mut request =
            ListOpenRequest { from_offset: start, count_max, ..ListOpenRequest::default() };
        request.set_kind(OpenRecordKind::Kept);
        let log = self.partition.target.log;
        let mut deliveries = Vec::new();
        for open in open::list(context, self.group.id, log, request, call).await? {
            if let Some(record) = open.record.filter(|_| open.offset < end) {
                let record = api::LogRecord::decode(record);
                let record = record.map_err(|_| Error::Unexpected("a record is invalid"))?;
                deliveries.push(self.delivery(open.offset, open.append_time_ms, record));
            }
        }
        Ok((deliveries, end))
    }

    fn delivery(&self, offset: u64, append_time_ms: i64, record: api::LogRecord) -> api::Delivery {
        let GroupPartition { topic, target } = &self.partition;
        let receipt = Receipt {
            group: self.group.id,
            topic: topic.clone(),
            partition: target.partition,
            id: self.id(offset),
        };
        api::Delivery {
            receipt: receipt.to_string(),
            record: Some(record),
            attempt: self.leased.failures + 1,
            topic: topic.clone(),
            partition: target.partition,
            offset,
            append_time_ms,
        }
    }

    fn id(&self, offset: u64) -> DeliveryId {
        let Leased { epoch, delivery, .. } = self.leased;
        DeliveryId { epoch, offset, delivery }
    }

    /// Settles some of the records. If that fails, their leases end by themselves.
    async fn settle(
        &self,
        context: &Context,
        offsets: impl Iterator<Item = u64>,
        settlement: Settlement,
        call: RequestContext,
    ) {
        let ids: Vec<DeliveryId> = offsets.map(|offset| self.id(offset)).collect();
        let commands = ids.chunks(SETTLED_MAX).map(|ids| self.command(ids, settlement));
        execute(context, commands.collect(), call).await;
    }

    fn command(&self, ids: &[DeliveryId], settlement: Settlement) -> (LogId, Command) {
        let command = settle::command(&self.group, ids.iter().copied(), settlement, UNREADABLE);
        (self.partition.target.log, command)
    }
}
