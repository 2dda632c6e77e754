//! Receive: gives records to a worker.
//!
//! This file waits until a partition of the queue has a record to deliver. [`super::lease`] then
//! leases and reads the records.
//!
//! # Invariants
//! * A retried request on a stream searches all partitions for its records, even during one
//!   partition's turn. Otherwise, they would wait for an unused lease to expire.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::{Group, Mode};
use quipu_engine::wait;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{self as api};
use quipu_protocol::types::Id;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::declared::{self, check_not_exclusive};
use super::key_order::{self, KeyOrdersByTopic, POLL};
use super::lease::{Demand, deliver, end_of_new};
use super::search::{FirstFound, PAUSE, Search, Searched};
use super::session::Session;
use super::{failed, full};
use crate::context::key_orders::KeyOrder;
use crate::context::lookup::find_group;
use crate::counters::add;
use crate::peer::{Backoff, CallSource, RequestContext};
use crate::progress::partitions::{self, GroupPartition};
use crate::{Context, Error};

/// Longest lease and delay: twelve hours.
pub(super) const LEASE_MS_MAX: u64 = 12 * 60 * 60 * 1000;
const LEASE_MS_MIN: u64 = 1_000;
const LEASE_MS: u64 = 30_000;
pub const RECORDS_MAX: u32 = 1_000;
const WAIT_MS: u32 = 20_000;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Time after which a waiting call looks whether its queue is still paused.
const PAUSED_POLL: Duration = Duration::from_millis(500);
/// Time in which a repeated call looks for its records while a partition has no leader.
const ELECTION_TIME: Duration = Duration::from_secs(5);
/// Part of a call's time that is reserved for the lease and the response.
const LEASE_TIME: Duration = Duration::from_millis(500);
/// Number of attempts without a record after which a call pauses between its attempts.
const EAGER_ATTEMPTS_MAX: u32 = 8;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(2);

/// Serves a Receive call.
pub async fn receive(
    context: &Context,
    session: &Session,
    request: &api::ReceiveRequest,
    call: RequestContext,
) -> Result<api::ReceiveResponse, Error> {
    receive_from(context, session, request, None, call).await
}

/// Serves a Receive call. With `queue`, it refuses a later queue of the same name.
pub(super) async fn receive_from(
    context: &Context,
    session: &Session,
    request: &api::ReceiveRequest,
    queue: Option<Id>,
    call: RequestContext,
) -> Result<api::ReceiveResponse, Error> {
    let mut demand = demand(request)?;
    let wait_ms = if request.prefetch { 0 } else { request.wait_ms.unwrap_or(WAIT_MS) };
    let wait = Duration::from_millis(wait_ms.into()).min(WAIT_MAX);
    let call = call.waiting(wait);
    let until = last_start_of_lease(call).min(Instant::now() + wait);
    let mut attempts = 0;
    loop {
        let group = queue_named(context, &request.group).await?;
        if queue.is_some_and(|id| id != group.id) {
            return Err(Rejection::UnknownGroup(request.group.clone()).into());
        }
        check_not_exclusive(&group)?;
        let group = declared::renew_for_worker(context, group).await?;
        let mut response = api::ReceiveResponse::default();
        if group.settings().is_paused {
            let next = until.min(Instant::now() + PAUSED_POLL);
            wait::until(next, context.draining()).await;
        } else if request.dead_letters {
            let partitions = own_partitions(&*context.local_state()?, &group);
            response.deliveries = failed::lease(context, &group, partitions, demand, call).await?;
            return Ok(response);
        } else {
            let until = match declared::renewal_interval_ms(&group) {
                Some(interval_ms) => until.min(Instant::now() + Duration::from_millis(interval_ms)),
                None => until,
            };
            let attempt = Attempt { context, session, group: &group, demand, until, call };
            response.deliveries = attempt.run().await?;
            add(&context.counters().queue_deliveries, response.deliveries.len() as u64);
            demand.is_repeated = false;
        }
        let is_ending = context.is_draining() || session.ending.is_cancelled();
        if !response.deliveries.is_empty() || is_ending {
            return Ok(response);
        }
        if Instant::now() >= until {
            context.check_not_cut_off()?;
            if !group.settings().is_paused {
                response.queue_full = full::explain(context, &request.group, wait, call).await;
            }
            return Ok(response);
        }
        // The search can find a record that no lease can take yet, for example while an earlier
        // lease of a keyed queue waits for a majority. Without a pause, the call would use a whole
        // processor until then.
        attempts += 1;
        if attempts > EAGER_ATTEMPTS_MAX {
            sleep(ATTEMPT_PAUSE).await;
        }
    }
}

/// A partition in which a queue has a record to deliver, unless another worker is faster.
///
/// A Receive call names its number of records before it waits. The consumers of an AMQP connection
/// share a limit that changes all the time, so their node first [finds](Self::find) a record, and
/// then decides how many records to [lease](Self::lease).
pub struct Found {
    queue: Arc<Group>,
    partition: GroupPartition,
    order: Option<Arc<KeyOrder>>,
    /// False if the queue has other partitions, which must get their turn after a lease.
    pub is_only_partition: bool,
}

impl Found {
    /// Waits up to `wait` for a record. Returns `None` earlier if the queue changes, or if a leader
    /// is unknown.
    ///
    /// Cancel safe: changes nothing.
    pub(crate) async fn find(
        context: &Context,
        queue: &Arc<Group>,
        wait: Duration,
    ) -> Result<Option<Self>, Error> {
        let until = Instant::now() + wait;
        if queue.settings().is_paused {
            sleep(wait.min(PAUSED_POLL)).await;
            return Ok(None);
        }
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL).waiting(wait);
        let demand = demand(&api::ReceiveRequest::default())?;
        let attempt =
            Attempt { context, session: &Session::default(), group: queue, demand, until, call };
        let (partitions, orders) = attempt.partitions().await?;
        let Some(n) = attempt.find_record(&partitions, &orders).await else { return Ok(None) };
        let partition = partitions[n].clone();
        let order = orders.get(&partition.target.topic()).cloned();
        let is_only_partition = partitions.len() == 1 && order.is_none();
        Ok(Some(Self { queue: queue.clone(), partition, order, is_only_partition }))
    }

    pub fn queue(&self) -> &Arc<Group> {
        &self.queue
    }

    /// Leases up to `count_max` records. Returns none if the queue has changed since the search.
    ///
    /// After an error whose effect is unknown, it repeats the lease for a while. Otherwise, the
    /// records would come only after the end of their lease, behind later records.
    pub(crate) async fn lease(
        &self,
        context: &Context,
        count_max: u32,
        lease: Duration,
        ready_since_ms: Option<i64>,
    ) -> Result<Vec<api::Delivery>, Error> {
        let state = context.node().state();
        if !state.groups().get(self.queue.id).is_some_and(|now| Arc::ptr_eq(now, &self.queue)) {
            return Ok(Vec::new());
        }
        let lease_ms = lease.as_millis() as u64;
        let request =
            api::ReceiveRequest { max_records: count_max, lease_ms, ..Default::default() };
        let mut demand = Demand { ready_since_ms, ..demand(&request)? };
        let deadline = Instant::now() + lease;
        let mut pauses = Backoff::default();
        loop {
            let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
            let Self { queue, partition, order, .. } = self;
            let leasing =
                deliver(context, queue.clone(), partition.clone(), order.clone(), demand, call);
            let error = match leasing.await {
                Ok(deliveries) => {
                    add(&context.counters().queue_deliveries, deliveries.len() as u64);
                    return Ok(deliveries);
                }
                Err(error) => error,
            };
            let exists = context.node().state().groups().get(queue.id).is_some();
            if !exists || error.effect() == Effect::Final || !pauses.wait(deadline).await {
                return Err(error);
            }
            demand.repetition += 1;
        }
    }
}

/// An attempt of a call to get records, with one version of its queue.
struct Attempt<'a> {
    context: &'a Context,
    session: &'a Session,
    group: &'a Arc<Group>,
    demand: Demand,
    /// The end of the wait.
    until: Instant,
    call: RequestContext,
}

impl Attempt<'_> {
    /// Waits for a partition with records, and leases them. Returns no records if another worker
    /// was faster, or if the queue has changed during the wait.
    async fn run(&self) -> Result<Vec<api::Delivery>, Error> {
        let Self { context, group, .. } = *self;
        let (partitions, orders) = self.partitions().await?;
        if orders.is_empty()
            && let Some(n) = self.partition_in_turn(&partitions)
        {
            let deliveries = self.lease(&partitions, n, &orders).await?;
            if !deliveries.is_empty() {
                return Ok(deliveries);
            }
        }
        let found = self.find_record(&partitions, &orders).await;
        if !self.is_current(&context.node().state()) {
            // The queue has changed during the wait. The caller starts again with the new version.
            return Ok(Vec::new());
        }
        let Some(n) = found else { return Ok(Vec::new()) };
        let log = partitions[n].target.log;
        self.session.begin_turn(group.id, log, partitions.len() as u32, Instant::now());
        self.lease(&partitions, n, &orders).await
    }

    /// Returns the partitions to search, the most urgent ones first, and the orders of their keys.
    async fn partitions(&self) -> Result<(Vec<GroupPartition>, KeyOrdersByTopic), Error> {
        let Self { context, group, call, .. } = *self;
        let state = context.local_state()?;
        let mut partitions = own_partitions(&state, group);
        self.session.keep_own(&mut partitions);
        partitions.sort_by_key(|partition| self.priority(partition));
        Ok((partitions, key_order::of_topics(context, &state, group, call).await))
    }

    /// Returns false if the queue has changed, for example because it was paused or got another
    /// topic.
    fn is_current(&self, state: &State) -> bool {
        state.groups().get(self.group.id).is_some_and(|now| Arc::ptr_eq(now, self.group))
    }

    async fn changed(&self) {
        wait::for_value(self.context.node().watch_state(), |state| !self.is_current(state)).await;
    }

    fn priority(&self, partition: &GroupPartition) -> Option<usize> {
        self.group.priority(&partition.topic)
    }

    /// Returns the index of the partition that needs no search: see [`super::session`].
    fn partition_in_turn(&self, partitions: &[GroupPartition]) -> Option<usize> {
        if self.demand.is_repeated {
            // A repeated call can have its records in any partition.
            return None;
        }
        let turn = self.session.turn(self.group.id, Instant::now())?;
        let n = partitions.iter().position(|partition| partition.target.log == turn.log)?;
        if self.priority(&partitions[n]) != self.priority(&partitions[0]) {
            // A topic with a higher priority may have records.
            return None;
        }
        let node = self.context.node();
        let high_watermark = node.replica(turn.log)?.status().high_watermark;
        if high_watermark <= turn.next_offset? {
            // The partition has no records after those of the last lease.
            return None;
        }
        // Without a leader, a lease would wait for an election while other partitions have records.
        node.live_leader_of(turn.log)?;
        Some(n)
    }

    /// Leases records of the partition with index `n`.
    async fn lease(
        &self,
        partitions: &[GroupPartition],
        n: usize,
        orders: &KeyOrdersByTopic,
    ) -> Result<Vec<api::Delivery>, Error> {
        let Self { context, session, group, demand, call, .. } = *self;
        let partition @ GroupPartition { target, .. } = &partitions[n];
        let order = orders.get(&target.topic()).cloned();
        let leased = deliver(context, group.clone(), partition.clone(), order, demand, call).await;
        let last = leased.as_ref().ok().and_then(|all| all.last()).map(|last| last.offset);
        session.on_lease(target.log, last);
        leased
    }

    /// Waits until a partition has a record to deliver, and returns its index. A repeated call
    /// first looks for the records that it has already.
    async fn find_record(
        &self,
        partitions: &[GroupPartition],
        orders: &KeyOrdersByTopic,
    ) -> Option<usize> {
        let Self { context, session, group, demand, until, call } = *self;
        let Demand { call_id, is_repeated, count_max, .. } = demand;
        let starts = partitions::starts(group, partitions).into_iter().zip(partitions);
        let searched = starts.map(|((log, start), partition)| {
            let order = orders.get(&partition.target.topic());
            Searched { log, start, end: end_of_new(group, partition, order.map(AsRef::as_ref)) }
        });
        let searched: Vec<_> = searched.collect();
        let mut search = Search {
            context,
            queue: group.id,
            call_id,
            is_repeated,
            count_max,
            partitions: &searched,
            call,
        };
        // Even with `wait_ms = 0`, a retry must find the records that an earlier attempt has
        // leased.
        let repeated_until = last_start_of_lease(call).min(Instant::now() + ELECTION_TIME);
        while search.is_repeated {
            let FirstFound { partition, is_complete } = search.first().await;
            if partition.is_some() {
                return partition;
            }
            search.is_repeated = !is_complete && Instant::now() < repeated_until;
            if search.is_repeated {
                sleep(PAUSE).await;
            }
        }
        let priority = |partition| self.priority(partition);
        let has_priorities = partitions.first().map(priority) != partitions.last().map(priority);
        if has_priorities && let Some(n) = search.first().await.partition {
            return Some(n);
        }
        let until = if orders.is_empty() { until } else { until.min(Instant::now() + POLL) };
        tokio::select! {
            found = search.any(until) => found,
            () = self.changed() => None,
            // A client like grpcurl closes its side at once, and expects the records that are
            // there.
            () = session.ending.cancelled() => search.first().await.partition,
        }
    }
}

fn last_start_of_lease(call: RequestContext) -> Instant {
    call.deadline.checked_sub(LEASE_TIME).unwrap_or(call.deadline)
}

/// Returns the partitions for which this cluster filters or pushes the records of a queue, in their
/// order.
pub(crate) fn served_partitions(state: &State, group: &Group) -> Vec<GroupPartition> {
    let mut partitions = partitions::all(state, group);
    partitions.sort_by_key(|partition| partition.target.log);
    partitions
}

/// Returns the partitions of a queue. Each call begins with
/// another partition, so that all of them progress.
fn own_partitions(state: &State, group: &Group) -> Vec<GroupPartition> {
    let mut partitions = partitions::all(state, group);
    let first = Uuid::new_v4().as_u128() % (partitions.len().max(1) as u128);
    partitions.rotate_left(first as usize);
    partitions
}

/// Validates a request, and fills in its defaults.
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
    Ok(Demand {
        count_max,
        lease_ms,
        call_id,
        repetition,
        is_repeated,
        is_prefetch: request.prefetch,
        ready_since_ms: None,
    })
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
    match known {
        Some(group) => as_queue(group),
        None => as_queue(find_group(context, name).await?.1),
    }
}

/// Fails unless a group is a queue.
pub(super) fn as_queue(group: Arc<Group>) -> Result<Arc<Group>, Error> {
    let name = &group.name;
    match group.mode() {
        Mode::Queue | Mode::KeyedQueue => Ok(group),
        Mode::Ordered | Mode::Classic | Mode::Link => Err(Error::WrongGroupMode(format!(
            "group {name:?} is no queue: read it with Consume, or create a group with the mode \
             queue"
        ))),
    }
}
