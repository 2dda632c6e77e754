//! Stores the copies of published records, in order and without duplicates.
//!
//! AMQP clients publish single messages, and do not repeat them when a leader changes. So the node
//! does for them what the producer of a client library does. For each partition, it has a *lane*: a
//! task that collects the records of all clients into batches, numbers the batches, and repeats
//! each batch until the leader has stored it. A lane has one batch in flight. The records that
//! arrive meanwhile form the next batch, so batches grow with the load.
//!
//! The queue of a lane has no limit of its own. Each caller limits the records that it waits for.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use quipu_engine::cluster::command::Topic;
use quipu_engine::wait;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use quipu_protocol::types::{Id, sequence_after};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::counters::add;
use crate::limits::BATCH_BYTES;
use crate::peer::{Backoff, CallError, CallSource, RequestContext};
use crate::progress::room;
use crate::progress::room::GRACE;
use crate::write::produce::produce;
use crate::{Context, Error};

/// The time for which a lane tries to store a record. It must be shorter than the time in which a
/// partition recognizes a repeated batch.
const STORE_TIME_MAX: Duration = Duration::from_secs(60);
/// The time after which a lane without records ends.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The interval at which a lane checks whether consumers have made room in their queue.
const ROOM_POLL: Duration = Duration::from_millis(5);
/// The time for which a record may wait for that room. Without a limit, the lane would become an
/// unbounded queue that holds up all publishers on its node.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(3);
/// Size of a batch with several records, in bytes.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCH_RECORDS_MAX: usize = 10_000;
/// Size of the batches that all lanes together have in flight. One record can have a copy in
/// thousands of batches.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
/// Number of calls with many copies that run at a time.
const LARGE_CALLS_MAX: usize = 8;
/// The memory for each copy that waits, apart from the record that all copies share.
const COPY_BYTES: usize = 384;
/// The number of the field `records` in a `RecordBatch`.
const RECORDS_FIELD: u32 = 2;

/// A partition that gets a copy of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Target {
    pub topic: Id,
    pub partition: u32,
}

/// Stores records. The records for one partition are stored in the order of the calls to
/// [`Self::send`]. A cheap clone.
#[derive(Debug, Clone)]
pub struct Publisher(Arc<Shared>);

/// The copies of one record, on their way to the leaders.
#[derive(Debug)]
pub struct Storing(Vec<oneshot::Receiver<Result<(), CallError>>>);

#[derive(Debug)]
struct Shared {
    /// Each entry has a running [`Lane`].
    waiting: Mutex<HashMap<Target, Waiting>>,
    in_flight_bytes: Semaphore,
    large_calls: Semaphore,
}

/// The records that a lane has not sent yet.
#[derive(Debug, Default)]
struct Waiting {
    copies: VecDeque<Copy>,
    arrived: Arc<Notify>,
}

#[derive(Debug)]
struct Copy {
    record: Arc<api::LogRecord>,
    /// The size of the record in a batch.
    bytes: usize,
    deadline: Instant,
    /// See [`Publisher::send`].
    awaited_since: Option<Instant>,
    outcome: oneshot::Sender<Result<(), CallError>>,
}

/// The task that stores the records for one partition.
struct Lane {
    context: Context,
    publisher: Publisher,
    target: Target,
    /// The identity of the next batch. `None` before the first batch, and after a batch that the
    /// partition may or may not have.
    producer: Option<api::ProducerSequence>,
    /// The time until which consumers may take the last batch before their queue counts as full.
    spared_until: Instant,
}

impl Default for Publisher {
    fn default() -> Self {
        let in_flight_bytes = Semaphore::new(IN_FLIGHT_BYTES_MAX);
        let large_calls = Semaphore::new(LARGE_CALLS_MAX);
        Self(Arc::new(Shared { waiting: Mutex::default(), in_flight_bytes, large_calls }))
    }
}

impl Publisher {
    /// Begins to store a copy of a record in each partition. If the result is dropped, the copies
    /// may be stored or not.
    ///
    /// `awaited_since` is the arrival of a record whose client waits for the outcome, and sends the
    /// record elsewhere if this node freezes.
    pub(crate) fn send(
        &self,
        context: &Context,
        record: api::LogRecord,
        targets: &[Target],
        awaited_since: Option<Instant>,
    ) -> Storing {
        let bytes = prost::encoding::message::encoded_len(RECORDS_FIELD, &record);
        let record = Arc::new(record);
        let deadline = Instant::now() + STORE_TIME_MAX;
        let mut outcomes = Vec::with_capacity(targets.len());
        let mut all = self.lock();
        for &target in targets {
            let waiting = all.entry(target).or_insert_with(|| {
                let waiting = Waiting::default();
                let lane = Lane {
                    context: context.clone(),
                    publisher: self.clone(),
                    target,
                    producer: None,
                    spared_until: Instant::now(),
                };
                tokio::spawn(
                    context.runner().guard("publisher", lane.run(waiting.arrived.clone())),
                );
                waiting
            });
            // Otherwise, callers that give up could fill the memory while a partition has no
            // leader.
            while waiting.copies.front().is_some_and(|copy| copy.outcome.is_closed()) {
                waiting.copies.pop_front();
            }
            let (outcome, receiver) = oneshot::channel();
            let record = record.clone();
            waiting.copies.push_back(Copy { record, bytes, deadline, awaited_since, outcome });
            waiting.arrived.notify_one();
            outcomes.push(receiver);
        }
        Storing(outcomes)
    }

    /// Waits for the turn of a call that stores many more copies than it has records.
    pub(super) async fn admit_large_call(&self) -> SemaphorePermit<'_> {
        self.0.large_calls.acquire().await.expect("the semaphore is never closed")
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Target, Waiting>> {
        self.0.waiting.lock().expect("no thread panics with the lock")
    }
}

impl Storing {
    /// Returns the memory that the copies need until they have their outcome.
    pub fn waiting_bytes(&self) -> usize {
        self.0.len() * COPY_BYTES
    }

    /// Waits until all copies are stored or have failed. A copy for a queue that was deleted in the
    /// meantime counts as stored.
    ///
    /// # Errors
    /// The error of the first copy that has failed. The other copies may be stored.
    pub async fn outcome(self) -> Result<(), Error> {
        let mut result = Ok(());
        for outcome in self.0 {
            let stored = outcome.await.map_err(|_| Error::OutcomeUnknown);
            result = result.and(stored.and_then(|stored| Ok(stored?)));
        }
        result
    }
}

impl FromIterator<Self> for Storing {
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        Self(parts.into_iter().flat_map(|part| part.0).collect())
    }
}

impl Copy {
    /// Returns true if the client may have sent the record to another node.
    ///
    /// DURABILITY: the sequence numbers of a lane do not cover that retry, so this copy would
    /// follow the client's newer records.
    fn may_be_abandoned(&self, abandoned_before: Option<Instant>) -> bool {
        self.awaited_since.zip(abandoned_before).is_some_and(|(since, end)| since < end)
    }
}

impl Lane {
    /// Stores the waiting records. Ends when no record has arrived for a while, or when the node
    /// stops.
    async fn run(mut self, arrived: Arc<Notify>) {
        loop {
            let is_idle = tokio::select! {
                waited = timeout(IDLE_MAX, arrived.notified()) => waited.is_err(),
                () = self.context.draining() => true,
            };
            loop {
                let batch = self.next_batch();
                if batch.is_empty() {
                    break;
                }
                self.store_all(batch).await;
            }
            let mut all = self.publisher.lock();
            if is_idle && all[&self.target].copies.is_empty() {
                all.remove(&self.target);
                return;
            }
        }
    }

    /// Takes the oldest waiting records, as many as fit into a batch.
    fn next_batch(&self) -> Vec<Copy> {
        let state = self.context.node().state();
        let of_topic =
            state.topic(self.target.topic).and_then(|topic| topic.config.batch_bytes_max);
        let bytes_max = BATCH_BYTES_MAX.min(of_topic.unwrap_or(BATCH_BYTES) as usize);
        let mut all = self.publisher.lock();
        let waiting = &mut all.get_mut(&self.target).expect("a lane has its entry").copies;
        let mut count = 0;
        let mut bytes = 0;
        for copy in waiting.iter().take(BATCH_RECORDS_MAX) {
            bytes += copy.bytes;
            if bytes > bytes_max && count > 0 {
                break;
            }
            count += 1;
        }
        waiting.drain(..count).collect()
    }

    /// Stores records, and tells each sender its outcome.
    async fn store_all(&mut self, mut batch: Vec<Copy>) {
        while let Some(newest) = batch.last() {
            let arrived_at = newest.deadline - STORE_TIME_MAX;
            let room = self.room().await;
            let may_wait = arrived_at.elapsed() < ROOM_WAIT_MAX;
            if may_wait && self.is_drained(room) {
                // The consumers keep up, so a batch above the maximum length is stored in parts.
                let rest = batch.split_off(room.min(batch.len()));
                self.store_accepted(batch).await;
                self.spared_until = Instant::now() + GRACE;
                batch = rest;
            } else if may_wait && room < batch.len() && Instant::now() < self.spared_until {
                sleep(ROOM_POLL).await;
            } else {
                let rejected = batch.split_off(room.min(batch.len()));
                self.finish(rejected, &Err(Error::QueueTooLong));
                return self.store_accepted(batch).await;
            }
        }
    }

    /// Returns true if the queue limits its length, has consumers, and is empty with this `room`.
    fn is_drained(&self, room: usize) -> bool {
        let state = self.context.node().state();
        room::rejecting(&state, self.target.topic)
            .is_some_and(|(queue, max)| queue.has_consumers() && room as u64 >= max.max(1))
    }

    async fn store_accepted(&mut self, mut batch: Vec<Copy>) {
        let before = self.context.abandoned_before();
        let abandoned: Vec<_> = batch.extract_if(.., |it| it.may_be_abandoned(before)).collect();
        if !abandoned.is_empty() {
            self.finish(abandoned, &Err(Error::WasPaused));
        }
        if batch.is_empty() {
            return;
        }
        let result = self.store(&batch).await;
        if batch.len() > 1 && matches!(result, Err(Error::Batch(_) | Error::KeyRequired { .. })) {
            // One record is invalid for this topic. It must not fail the records of other clients.
            for copy in batch {
                let result = self.store(std::slice::from_ref(&copy)).await;
                self.finish(vec![copy], &result);
            }
        } else {
            self.finish(batch, &result);
        }
    }

    /// Returns the number of records that the queue of the partition accepts now.
    async fn room(&self) -> usize {
        let Target { topic, partition } = self.target;
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        // Without an answer, the leader decides about the whole batch.
        let room = room::measure(&self.context, topic, partition, call).await.unwrap_or(u64::MAX);
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    fn finish(&self, batch: Vec<Copy>, result: &Result<(), Error>) {
        let counters = self.context.counters();
        let counter =
            if result.is_ok() { &counters.copies_stored } else { &counters.copies_failed };
        add(counter, batch.len() as u64);
        let result = result.as_ref().copied().map_err(|error| CallError::from(error.detail()));
        for copy in batch {
            wait::answer(copy.outcome, result.clone());
        }
    }

    /// Sends a batch until it is stored or refused, or until its oldest record is out of time.
    async fn store(&mut self, batch: &[Copy]) -> Result<(), Error> {
        let mut pauses = Backoff::default();
        let mut may_be_stored = false;
        loop {
            let state = self.context.node().state();
            // The sender has seen the topic, so it was deleted, and the records with it.
            let Some(topic) = state.topic(self.target.topic) else { return Ok(()) };
            let Err(error) = self.attempt(topic, batch).await else { return Ok(()) };
            may_be_stored |= error.effect() == Effect::Unknown;
            // A partition forgets its producers after days, or when it loses its log.
            let is_forgotten = matches!(
                error.reason(),
                Some(ErrorReason::UnknownProducerId | ErrorReason::OutOfOrderSequence)
            );
            if is_forgotten {
                self.producer = None;
            }
            // The leader can learn of a deletion before this node does.
            let is_deleted = matches!(
                error.reason(),
                Some(ErrorReason::UnknownTopic | ErrorReason::UnknownTopicId)
            );
            let may_repeat = error.effect() != Effect::Final || is_forgotten || is_deleted;
            if may_repeat && pauses.wait(batch[0].deadline).await {
                let before = self.context.abandoned_before();
                if !batch.iter().all(|copy| copy.may_be_abandoned(before)) {
                    continue;
                }
            }
            if may_be_stored {
                // DURABILITY: the partition would take the next batch for a repetition of this one,
                // or would miss this one.
                self.producer = None;
                return Err(Error::OutcomeUnknown);
            }
            return Err(error);
        }
    }

    async fn attempt(&mut self, topic: &Topic, batch: &[Copy]) -> Result<(), Error> {
        let producer = match self.producer {
            Some(producer) => producer,
            None => {
                let producer_id = self.context.producer_id().await?;
                *self.producer.insert(api::ProducerSequence { producer_id, ..Default::default() })
            }
        };
        let bytes: usize = batch.iter().map(|copy| copy.bytes).sum();
        let in_flight = &self.publisher.0.in_flight_bytes;
        let _permit = in_flight.acquire_many(bytes.min(IN_FLIGHT_BYTES_MAX) as u32).await;
        let request = api::ProduceRequest {
            topic: topic.name.clone(),
            topic_id: topic.root.uuid().to_string(),
            partition: Some(self.target.partition),
            batch: encode(batch.iter().map(|copy| &*copy.record), bytes),
            producer: Some(producer),
            ..api::ProduceRequest::default()
        };
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        produce(&self.context, request, call).await?;
        let base_sequence = sequence_after(producer.base_sequence, batch.len() as u32);
        self.producer = Some(api::ProducerSequence { base_sequence, ..producer });
        Ok(())
    }
}

/// Encodes records as a `RecordBatch` of about `bytes` bytes.
pub(crate) fn encode<'a>(records: impl Iterator<Item = &'a api::LogRecord>, bytes: usize) -> Bytes {
    let mut batch = Vec::with_capacity(bytes);
    for record in records {
        prost::encoding::message::encode(RECORDS_FIELD, record, &mut batch);
    }
    batch.into()
}
