//! Leases records of one partition, and settles those that the worker does not get.
//!
//! The log of the partition chooses the offsets of a lease without reading their records: see
//! `engine/partition/queue`. So this node reads the records afterwards, and [`super::verdict`]
//! decides which of them the worker gets.
//!
//! # Invariants
//! * A keyed queue admits new keys even while it is busy with redeliveries, so that one failing
//!   record cannot block all later keys.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use quipu_engine::group::{Group, Mode};
use quipu_engine::partition::{
    Command, Content, DeliveryId, LeaseRecords, Leased, LeasedRecord, Return, SETTLED_MAX,
    Settlement, UNDECIDED, Upcoming,
};
use quipu_protocol::filter::Match;
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecordKind};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{Level, now_ms};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::content::{Lookup, Read};
use super::expiry::{self, Expiry};
use super::times::{self, Times};
use super::upcoming::{self, Listing};
use super::verdict::{self, BYTES_MAX, Contents, Verdict, Verdicts};
use super::{open, settle, sqs};
use crate::commands::{execute, execute_one};
use crate::context::key_orders::KeyOrder;
use crate::counters::add;
use crate::peer::RequestContext;
use crate::progress::partitions::GroupPartition;
use crate::receipt::Receipt;
use crate::{Context, Error};

/// Maximum time that a call spends skipping records that are not due. There can be a million
/// delayed ones, and the worker expects an answer at the end of its wait.
const PASS_TIME: Duration = Duration::from_secs(1);
/// Error of records that the worker cannot get.
const UNREADABLE: &str =
    "the record cannot be read, or is larger than the messages that the worker accepts";

/// The records that a worker requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) count_max: u32,
    pub(super) lease_ms: u64,
    /// See [`LeaseRecords::call`].
    pub(super) call_id: u64,
    /// The number of earlier calls with this id that may have leased records.
    pub(super) repetition: u32,
    /// True if this node still has to search for the records that those earlier calls have leased.
    pub(super) is_repeated: bool,
    /// See [`LeaseRecords::is_prefetch`].
    pub(super) is_prefetch: bool,
    /// The time since which an AMQP consumer has had room for records. `None` for other workers.
    pub(super) ready_since_ms: Option<i64>,
}

/// Leases records of a partition and reads them.
///
/// Runs to its end even if the worker ends its call. Then the records return to the queue at once.
pub(super) async fn deliver(
    context: &Context,
    group: Arc<Group>,
    partition: GroupPartition,
    order: Option<Arc<KeyOrder>>,
    demand: Demand,
    call: RequestContext,
) -> Result<Vec<api::Delivery>, Error> {
    let (sender, receiver) = oneshot::channel();
    let context = context.clone();
    tokio::spawn(async move {
        match lease(&context, &group, partition, order.as_deref(), demand, call).await {
            Ok((lease, deliveries)) => {
                if sender.send(Ok(deliveries)).is_err() {
                    // The call's deadline may have passed, so this command gets a new one.
                    let call = RequestContext::with_default_timeout(call.source());
                    let returned = lease.offsets().map(|offset| (offset, Verdict::Return));
                    lease.settle(&context, returned.collect(), call).await;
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
    let listing = if is_keyed { Listing::Matches(None) } else { Listing::UntilDue };
    let end = end_of_new(group, &partition, order);
    let current_expiry = || Expiry::of(context, group).ready_since(demand.ready_since_ms);
    let mut upcoming = None;
    let mut last_cursor = None;
    let until = Instant::now() + PASS_TIME;
    loop {
        let mut lease =
            Lease::take(context, group, &partition, demand, upcoming.take(), call).await?;
        if is_keyed {
            lease.admit_new_keys(context, demand, end, call).await;
        }
        let contents = lease.read(context, call).await;
        lease.has_failed_read = contents.error.is_some();
        let expiry = current_expiry();
        let expiry_again = expiry.clone().without_grace();
        let unreadable = lease.find_unreadable(context, &contents.records).await?;
        let withhold = |delivery: &api::Delivery| {
            if unreadable.contains(&delivery.offset) {
                return Some(Verdict::Reject(UNDECIDED));
            }
            lease.withhold(
                delivery,
                if delivery.redelivered { &expiry_again } else { &expiry },
                order,
            )
        };
        let (verdicts, deliveries) =
            verdict::decide(lease.offsets(), contents, call.accepted_bytes, withhold);
        let has_expired = verdicts.iter().any(|(_, verdict)| *verdict == Verdict::Expire);
        let has_rejected = verdicts.iter().any(|(_, it)| matches!(it, Verdict::Reject(_)));
        lease.settle(context, verdicts, call).await;
        let deliveries = deliveries?;
        let Leased { cursor, has_more, .. } = lease.leased;
        let has_advanced = last_cursor.replace(cursor) != Some(cursor);
        let has_new = has_more && has_advanced && cursor < end;
        // Further open records can wait behind an expired or rejected record.
        let may_find_more = has_new || has_expired || has_rejected;
        if !deliveries.is_empty() || !may_find_more || Instant::now() >= until {
            return Ok((lease, deliveries));
        }
        let expiry = current_expiry();
        if has_expired && lease.leased.is_on_time {
            expiry::drop_open(context, group, &partition, lease.leased.offset, &expiry, call)
                .await?;
        }
        if has_new {
            let listing = listing.clone();
            let unread = cursor..end;
            let next =
                upcoming::read_timed(context, group, &partition, listing, unread, expiry, call);
            upcoming = Some(next.await?.0);
        }
    }
}

/// Returns the offset from which on workers take no new records from the log. With a filter, they
/// take none at all: they get the records that `control::scan` has added to the queue.
pub(super) fn end_of_new(
    queue: &Group,
    partition: &GroupPartition,
    order: Option<&KeyOrder>,
) -> u64 {
    if queue.is_selective(&partition.topic) {
        return 0;
    }
    order.map_or(u64::MAX, |order| order.end(partition.target.partition))
}

/// The records that were leased to a worker.
struct Lease {
    group: Arc<Group>,
    partition: GroupPartition,
    leased: Leased,
    /// By offset.
    records: Vec<LeasedRecord>,
    /// True if a read has failed. Other workers can have got many later records meanwhile, so the
    /// records that come again then count as redelivered.
    has_failed_read: bool,
    /// See [`sqs::delay_ms`].
    delay_ms: u64,
}

impl Lease {
    /// Leases records, maybe none.
    async fn take(
        context: &Context,
        group: &Arc<Group>,
        partition: &GroupPartition,
        Demand { count_max, lease_ms, call_id, repetition, is_prefetch, .. }: Demand,
        upcoming: Option<Upcoming>,
        call: RequestContext,
    ) -> Result<Self, Error> {
        let target = partition.target;
        let takes_any = context.level() >= Level::SECOND;
        let lease = LeaseRecords {
            group: group.id,
            start: group.start_offset(target.topic(), target.partition).unwrap_or(0),
            count_max,
            lease_ms,
            upcoming,
            is_keyed: group.mode() == Mode::KeyedQueue || group.is_selective(&partition.topic),
            breaker_failures: group.settings().breaker_failures,
            returns_first: group.settings().returns_first,
            skips_backoff: sqs::skips_backoff(&context.node().state(), group),
            failures_max: group.settings().failures_max,
            call: call_id,
            repetition,
            generation: group.first_generation(),
            takes_any,
            is_prefetch: is_prefetch && takes_any,
            ..LeaseRecords::default()
        };
        let applied = execute_one(context, target.log, Command::LeaseRecords(lease), call).await?;
        let leased = applied.leased.unwrap_or_default();
        if leased.is_late {
            let text = "a later repetition of this call has its records: see `repetition`";
            return Err(Error::Precondition(text.to_owned()));
        }
        context.counters().count_missed(group.id, leased.skipped);
        add(&context.counters().queue_expired, leased.expired);
        Ok(Self {
            group: group.clone(),
            partition: partition.clone(),
            records: leased.to_records(),
            leased,
            has_failed_read: false,
            delay_ms: sqs::delay_ms(&context.node().state(), group, &partition.topic),
        })
    }

    /// Gives a keyed queue its next records up to the offset `end`, if the queue only repeats
    /// records.
    ///
    /// A keyed queue otherwise gets new records only after an empty lease. So one record that
    /// always comes again would keep all later keys waiting.
    async fn admit_new_keys(
        &mut self,
        context: &Context,
        demand: Demand,
        end: u64,
        call: RequestContext,
    ) {
        let Leased { has_more, has_untried, cursor, .. } = self.leased;
        if !self.has_retries() || has_untried {
            // The queue still has records for a first delivery, so it is not stuck on retries.
            return;
        }
        if !has_more || cursor >= end {
            // The log has no new records that the queue may take.
            return;
        }
        let Self { group, partition, .. } = &*self;
        let repeated = async {
            let listing = Listing::Matches(None);
            let next =
                upcoming::read(context, group, partition, listing, cursor..end, call).await?;
            // A repetition of the command has the same leased records.
            Self::take(context, group, partition, demand, Some(next), call).await
        };
        // After an error, the worker still gets its record, and the next lease tries again.
        if let Ok(repeated) = repeated.await {
            *self = repeated;
        }
    }

    /// Returns the offsets of the records that the queue's filter cannot read. The scan has made
    /// them dead letters, and a redrive must not reveal them.
    async fn find_unreadable(
        &self,
        context: &Context,
        deliveries: &[api::Delivery],
    ) -> Result<Vec<u64>, Error> {
        let topic = &self.partition.topic;
        if !self.has_retries() || !upcoming::keeps_unreadable(context, &self.group, topic) {
            return Ok(Vec::new());
        }
        let Listing::Matches(filter @ Some(_)) = Listing::matches_of(&self.group, topic)? else {
            return Ok(Vec::new());
        };
        let bytes = deliveries.iter().map(api::Delivery::encoded_len).sum();
        let deliveries = deliveries.to_vec();
        let found = context.compute_filtered(bytes, filter, move |_, filter| {
            let mut offsets = Vec::new();
            for api::Delivery { offset, record, .. } in &deliveries {
                let Some((filter, record)) = filter.zip(record.as_ref()) else { continue };
                if filter.matches_record(record) == Match::Unreadable {
                    offsets.push(*offset);
                }
            }
            Ok(offsets)
        });
        found.await
    }

    /// Returns the verdict of a record that is malformed, has expired or has to wait: for its
    /// delivery time, or for an earlier record of its key in another partition. `None` if the
    /// record is due.
    fn withhold(
        &self,
        delivery: &api::Delivery,
        expiry: &Expiry,
        order: Option<&KeyOrder>,
    ) -> Option<Verdict> {
        let times = Times::of(delivery).with_delay(delivery.append_time_ms, self.delay_ms);
        if times.is_malformed {
            return Some(Verdict::Reject(times::MALFORMED));
        }
        if expiry.has_expired(delivery.append_time_ms, times) {
            return Some(Verdict::Expire);
        }
        let held_until = order.and_then(|order| order.held_until(delivery, now_ms()));
        // With `is_on_time`, the partition has found that the delivery time has come.
        let is_on_time = self.record(delivery.offset).is_on_time;
        let delayed_until = if is_on_time { None } else { times.delayed_until_ms() };
        // The later time counts. If there is neither, the record is due.
        let deliver_at_ms = delayed_until.max(held_until)?;
        Some(Verdict::Delay { deliver_at_ms })
    }

    fn offsets(&self) -> impl Iterator<Item = u64> {
        self.records.iter().map(|record| record.offset)
    }

    fn record(&self, offset: u64) -> LeasedRecord {
        let found = self.records.binary_search_by_key(&offset, |record| record.offset);
        self.records[found.expect("the record is leased")]
    }

    fn has_retries(&self) -> bool {
        self.records.iter().any(|record| record.delivery > 1)
    }

    /// Reads the records until they fill a response, or until a read fails.
    async fn read(&self, context: &Context, call: RequestContext) -> Contents {
        let mut lookup = Lookup::new(context, &self.partition, self.offsets(), call);
        let mut records = Vec::with_capacity(self.records.len());
        let mut bytes = 0;
        for &LeasedRecord { offset, .. } in &self.records {
            if bytes >= BYTES_MAX {
                return Contents { records, end: offset, error: None };
            }
            match self.read_one(context, &mut lookup, offset, call).await {
                Ok(Some(delivery)) => {
                    bytes += delivery.encoded_len();
                    records.push(delivery);
                }
                Ok(None) => {}
                Err(error) => return Contents { records, end: offset, error: Some(error) },
            }
        }
        Contents { records, end: u64::MAX, error: None }
    }

    /// Returns the record at an offset, from the log or from the queue's state.
    async fn read_one(
        &self,
        context: &Context,
        lookup: &mut Lookup<'_>,
        offset: u64,
        call: RequestContext,
    ) -> Result<Option<api::Delivery>, Error> {
        let mut found = lookup.take(offset).await;
        if let Some(log_start) = found.as_ref().err().and_then(Error::log_start) {
            let deleted = lookup.within(offset..log_start.max(offset + 1));
            lookup.read = self.read_kept(context, deleted, call).await?;
            found = lookup.take(offset).await;
        }
        let Some(Content { append_time_ms, record }) = found? else { return Ok(None) };
        let record = api::LogRecord::decode(record);
        let record = record.map_err(|_| Error::Unexpected("a record is invalid"))?;
        Ok(Some(self.delivery(offset, append_time_ms, record)))
    }

    /// Reads the first of some records that were deleted from the log, as far as the queue keeps
    /// their content.
    async fn read_kept(
        &self,
        context: &Context,
        deleted: &[u64],
        call: RequestContext,
    ) -> Result<Read, Error> {
        let Range { start, mut end } = deleted[0]..deleted[deleted.len() - 1] + 1;
        let count_max = (end - start).min(open::COUNT_MAX.into()) as u32;
        let mut request =
            ListOpenRequest { from_offset: start, count_max, ..ListOpenRequest::default() };
        request.set_kind(OpenRecordKind::Kept);
        let log = self.partition.target.log;
        let kept = open::list(context, self.group.id, log, request, call).await?;
        if let Some(last) = kept.get(count_max as usize - 1) {
            // DURABILITY: the list is full, so the queue may keep later records, too.
            end = end.min(last.offset + 1);
        }
        let mut read = Read { end, ..Read::default() };
        for open in kept {
            if let Some(record) = open.record {
                let append_time_ms = open.append_time_ms;
                read.contents.insert(open.offset, Content { append_time_ms, record });
            }
        }
        let missed = deleted.iter().filter(|it| **it < end && !read.contents.contains_key(it));
        context.counters().count_missed(self.group.id, missed.count() as u64);
        Ok(read)
    }

    /// Wraps a leased record for the worker, with the receipt by which the worker settles the
    /// record. `attempt` counts from 1, and only failed deliveries raise it.
    fn delivery(&self, offset: u64, append_time_ms: i64, record: api::LogRecord) -> api::Delivery {
        let GroupPartition { topic, target } = &self.partition;
        let receipt = Receipt {
            group: self.group.id,
            topic: topic.clone(),
            partition: target.partition,
            id: self.id(offset),
        };
        let LeasedRecord { failures, is_redelivered, .. } = self.record(offset);
        api::Delivery {
            receipt: receipt.to_string(),
            record: Some(record),
            attempt: failures + 1,
            topic: topic.clone(),
            partition: target.partition,
            offset,
            append_time_ms,
            redelivered: is_redelivered,
        }
    }

    fn id(&self, offset: u64) -> DeliveryId {
        DeliveryId { epoch: self.leased.epoch, offset, delivery: self.record(offset).delivery }
    }

    /// Turns verdicts into commands, and executes them. If a command fails, its records come again
    /// at the end of their lease.
    async fn settle(&self, context: &Context, mut verdicts: Verdicts, call: RequestContext) {
        verdicts.sort_by_key(|(_, verdict)| *verdict);
        let mut commands = Vec::new();
        for alike in verdicts.chunk_by(|a, b| a.1 == b.1) {
            let Some(settlement) = self.settlement(alike[0].1) else { continue };
            let error = if let Verdict::Reject(error) = alike[0].1 { error } else { UNREADABLE };
            for chunk in alike.chunks(SETTLED_MAX) {
                let ids = chunk.iter().map(|(offset, _)| self.id(*offset));
                let command = settle::command(&self.group, ids, settlement, error);
                commands.push((self.partition.target.log, command));
            }
        }
        for applied in execute(context, commands, call).await.into_iter().flatten() {
            add(&context.counters().queue_expired, applied.settled.unwrap_or_default().expired);
        }
    }

    /// Returns the settlement for a verdict, or `None` if the record stays leased to the worker.
    fn settlement(&self, verdict: Verdict) -> Option<Settlement> {
        let undelivered = Return {
            repetition: Some(self.leased.repetition),
            is_unseen: !self.has_failed_read,
            ..Return::default()
        };
        let at_once = Return { delay_ms: Some(0), ..undelivered };
        Some(match verdict {
            Verdict::Deliver => return None,
            Verdict::Expire => Settlement::DISCARD_EXPIRED,
            // No worker has processed the record, so an open circuit breaker must stay open.
            Verdict::Finish if self.group.settings().breaker_failures > 0 => {
                Settlement::DISCARD_MISSING
            }
            Verdict::Finish => Settlement::FINISH,
            Verdict::Reject(_) => {
                Settlement::Return(Return { is_rejected: true, has_reason: true, ..at_once })
            }
            Verdict::Fail => Settlement::Return(Return { has_failed: true, ..undelivered }),
            Verdict::Return => Settlement::Return(at_once),
            Verdict::Delay { deliver_at_ms } => {
                Settlement::Return(Return { deliver_at_ms, ..at_once })
            }
        })
    }
}
