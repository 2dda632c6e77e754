//! The task that sends the batches of one partition over a [`stream`] to the leader, with retries.
//!
//! It runs from the partition's first record until the producer is closed. [`InFlightBatches`]
//! decides which batches can be sent, and their sequence numbers. This module handles time, retries
//! and the network, in a loop of three steps:
//!
//! 1. `has_work` waits for a batch.
//! 2. `connect_and_send` sends batches over one stream, until that stream fails or becomes idle.
//! 3. `recover` fails the batches that cannot be retried, and backs off for the others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu_protocol::batch::payload_crc;
use quipu_protocol::proto::Idempotency;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::produce_stream_response::Outcome;
use quipu_protocol::proto::v1::{
    InitProducerRequest, ProduceRequest, ProduceStreamRequest, ProducerSequence,
};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::accumulator::{Accumulator, Next, PendingBatch};
use super::in_flight::{AckAction, Batch, BatchFailure, BatchRequest, Done, InFlightBatches};
use super::partitions::Partition;
use super::stream::{self, BatchResponse, NodeStreams, StreamHandle};
use super::tally::Tally;
use super::{Inner, ProducerConfig, RecordMetadata};
use crate::call::Target;
use crate::connection::Topology;
use crate::retry::Failures;
use crate::{Client, Error, ErrorDetail, ErrorReason};

/// The time without a response after which the client closes a stream with unanswered requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time without batches after which the task releases its stream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for fetching the leader. After it, the batches are sent to any node, which
/// forwards them.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(2);

/// The sender task of one partition.
#[derive(Debug)]
pub(super) struct PartitionSender {
    client: Client,
    config: Arc<ProducerConfig>,
    /// The topic, as it was when the producer started.
    topology: Arc<Topology>,
    accumulator: Arc<Accumulator>,
    streams: Arc<NodeStreams>,
    in_flight: InFlightBatches,
    /// The free bytes of the buffer that all partitions of the producer share.
    buffer: Arc<Semaphore>,
    producer_id: Arc<OnceCell<u64>>,
    tally: Arc<Tally>,
    /// The accumulator returned [`Next::End`].
    has_ended: bool,
    failures: Failures,
    /// The last failure contained the address of the leader.
    names_leader: bool,
    /// The last failure since the last success.
    last_failure: Option<ErrorDetail>,
    /// The time of the first failure since the last success, not counting refusals by a quota.
    failing_since: Option<Instant>,
    /// The time of the last response. Without one, the time of the first unanswered request.
    last_response: Instant,
}

impl PartitionSender {
    pub(super) fn new(producer: &Inner, partition: &Partition) -> Self {
        let config = producer.config.clone();
        let in_flight = InFlightBatches::new(config.batches_in_flight, config.is_idempotent);
        Self {
            client: producer.client.clone(),
            config,
            topology: producer.partitions.topology.clone(),
            accumulator: partition.accumulator.clone(),
            streams: producer.streams.clone(),
            in_flight,
            buffer: producer.buffer.clone(),
            producer_id: producer.producer_id.clone(),
            tally: producer.tally.clone(),
            has_ended: false,
            failures: Failures::default(),
            names_leader: false,
            last_failure: None,
            failing_since: None,
            last_response: Instant::now(),
        }
    }

    /// Runs until the producer is closed and all its records have an outcome, or are abandoned.
    pub(super) async fn run(mut self, abandon: CancellationToken) {
        if abandon.run_until_cancelled(self.send_until_closed()).await.is_none() {
            // Dropping a batch ends the wait of its deliveries.
            while !self.has_ended {
                self.has_ended = matches!(self.accumulator.next().await, Next::End);
            }
        }
    }

    async fn send_until_closed(&mut self) {
        while self.has_work().await {
            if let Err(failure) = self.connect_and_send().await {
                self.recover(failure).await;
            }
        }
    }

    /// Returns the client of the cluster that accepts the records.
    fn client(&self) -> &Client {
        &self.client
    }

    fn partition(&self) -> u32 {
        self.accumulator.partition()
    }

    /// Waits for a batch. Returns false if the producer is closed and there are no more batches.
    async fn has_work(&mut self) -> bool {
        while self.in_flight.is_empty() && !self.has_ended {
            let next = self.accumulator.next().await;
            self.accept(next);
        }
        !self.in_flight.is_empty()
    }

    fn accept(&mut self, next: Next) {
        match next {
            Next::Batch(closed) => self.push_batch(closed),
            Next::End => self.has_ended = true,
        }
    }

    /// Sends over one stream until it ends. Returns `Ok` if the stream is not needed any more.
    async fn connect_and_send(&mut self) -> Result<(), ErrorDetail> {
        if self.in_flight.needs_identity() {
            self.init_producer_epoch().await?;
            if self.in_flight.needs_identity() {
                return Ok(());
            }
        }
        let client = self.client().clone();
        let config = self.config.clone();
        let target = Target::Leader { topic: &config.topic, partition: self.partition() };
        let route = client.nodes().leader(&config.topic, self.partition());
        let route = client.nodes().reachable(route).await;
        let since = self.in_flight.next_request_id();
        let in_flight = self.config.batches_in_flight;
        let stream = self.streams.attach(&route, self.partition(), since, in_flight);
        self.last_response = Instant::now();
        let Err(failure) = self.exchange(stream, &route.address).await else {
            return Ok(());
        };
        let failure = failure.requested_from(&route.address);
        // A server may close an idle stream. That is not a failure of the node.
        if !self.in_flight.is_empty() {
            self.names_leader = client.note_failure(target, &route, &failure);
        }
        Err(failure)
    }

    /// Requests the producer id, or a new producer epoch that fences earlier attempts.
    async fn init_producer_epoch(&mut self) -> Result<(), ErrorDetail> {
        let deadline = self.deadline().unwrap_or_else(Instant::now);
        let Ok(response) = timeout_at(deadline.into(), self.init_producer()).await else {
            return Err(no_answer());
        };
        let (identity, ended) = response.map_err(|error| match error.failure() {
            Some(failure) => failure.clone(),
            None => ErrorDetail::cut(&error.to_string()),
        })?;
        let done = self.in_flight.set_identity(identity, ended);
        self.finish_all(done);
        Ok(())
    }

    /// Returns the new identity, and the end of the sequence numbers stored under the old one, if
    /// the server knows it.
    async fn init_producer(&self) -> Result<(ProducerSequence, Option<u32>), Error> {
        let Some(current) = self.in_flight.identity() else {
            let new_id = self.client().new_producer_id();
            let producer_id = *self.producer_id.get_or_try_init(|| new_id).await?;
            return Ok((ProducerSequence { producer_id, ..ProducerSequence::default() }, None));
        };
        let topic = &self.config.topic;
        let partition = self.partition();
        let request = InitProducerRequest {
            topic: topic.clone(),
            topic_id: self.topology.topic_id.clone(),
            partition,
            producer_id: current.producer_id,
        };
        let target = Target::Leader { topic, partition };
        let response = self.client().call_at(target, Idempotency::Repeatable, request).await?;
        let identity = ProducerSequence {
            producer_id: response.producer_id,
            producer_epoch: response.producer_epoch,
            base_sequence: response.next_sequence,
        };
        if response.fenced_epoch != current.producer_epoch {
            // An earlier attempt, whose response was lost, may have begun another epoch in between.
            // Then the end sequence in the response is not that of the current epoch.
            return Ok((identity, None));
        }
        Ok((identity, response.fenced_end_sequence))
    }

    /// Sends batches and handles responses until the stream to the node at `address` ends or is not
    /// needed any more.
    async fn exchange(
        &mut self,
        stream: StreamHandle,
        address: &Arc<str>,
    ) -> Result<(), ErrorDetail> {
        let mut has_responded = false;
        let StreamHandle { requests, mut responses } = stream;
        let accumulator = self.accumulator.clone();
        while self.needs_stream() {
            let is_full = self.send_all(&requests);
            let takes_more = self.in_flight.has_capacity() && !self.has_ended;
            tokio::select! {
                response = responses.next() => {
                    let response = response.inspect_err(|end| self.in_flight.on_final_status(end))?;
                    // This closes the circuit breaker of a node that failed before.
                    if !has_responded {
                        has_responded = true;
                        self.client().nodes().on_response(address);
                    }
                    self.on_response(response)?;
                }
                next = accumulator.next(), if takes_more => self.accept(next),
                // A dropped permit would go to the next partition that waits. If the stream has
                // closed, `Responses::next` returns the reason.
                Ok(permit) = requests.reserve(), if is_full => self.send_next(permit),
                () = sleep_until(self.next_timeout().into()) => {
                    if self.in_flight.is_empty() {
                        return Ok(());
                    }
                    if Instant::now() < self.next_timeout() {
                        // A response for another partition has extended the time limits.
                        continue;
                    }
                    responses.mark_suspect();
                    return Err(ErrorDetail::silent(self.last_response.elapsed()));
                }
            }
        }
        Ok(())
    }

    /// Returns false if the next batch needs a new producer epoch, or if there will be no batch.
    fn needs_stream(&self) -> bool {
        let is_finished = self.has_ended && self.in_flight.is_empty();
        !is_finished && !self.in_flight.needs_identity()
    }

    /// Returns the time at which the stream counts as silent, or as idle if no batch is in flight.
    fn next_timeout(&self) -> Instant {
        let Some(deadline) = self.deadline() else { return self.last_response + IDLE_TIMEOUT };
        // A throttled response for another partition also proves that the server is alive.
        let heard_at = match self.streams.throttled_at() {
            Some(throttled_at) => throttled_at.max(self.last_response),
            None => self.last_response,
        };
        deadline.min(heard_at + RESPONSE_TIMEOUT)
    }

    /// Returns the time at which the oldest batch fails. A quota or a slow network must only slow a
    /// producer down, so the delivery timeout starts again with each response that they have
    /// delayed, until this partition fails for another reason.
    fn deadline(&self) -> Option<Instant> {
        let deadline = self.in_flight.deadline()?;
        let Some(throttled_at) = self.streams.throttled_at() else { return Some(deadline) };
        let restarted_at = match self.failing_since {
            Some(failed_at) => failed_at.min(throttled_at),
            None => throttled_at,
        };
        Some(deadline.max(restarted_at + self.config.delivery_timeout))
    }

    /// Sends all batches that can be sent now. Returns true if one has to wait for a place in the
    /// queue of the stream.
    fn send_all(&mut self, requests: &mpsc::Sender<ProduceStreamRequest>) -> bool {
        while self.in_flight.next_waiting().is_some() {
            match requests.try_reserve() {
                Ok(permit) => self.send_next(permit),
                Err(TrySendError::Full(())) => return true,
                // `Responses::next` returns the reason.
                Err(TrySendError::Closed(())) => break,
            }
        }
        false
    }

    fn send_next(&mut self, permit: mpsc::Permit<'_, ProduceStreamRequest>) {
        let outgoing = self.in_flight.next_to_send().expect("a batch was waiting");
        permit.send(self.request(outgoing));
    }

    fn request(&self, outgoing: BatchRequest) -> ProduceStreamRequest {
        let produce = ProduceRequest {
            topic: self.config.topic.clone(),
            topic_id: self.topology.topic_id.clone(),
            partition: Some(self.partition()),
            batch: outgoing.bytes,
            crc: Some(outgoing.crc),
            acks: self.config.acks.into(),
            producer: outgoing.sequence,
            ..ProduceRequest::default()
        };
        let request_id = stream::number(self.partition(), outgoing.request_id);
        ProduceStreamRequest { request_id, produce: Some(produce) }
    }

    /// Encodes a batch and adds it to those in flight.
    fn push_batch(&mut self, mut closed: PendingBatch) {
        if self.in_flight.is_empty() {
            self.last_response = Instant::now();
        }
        let record_count = closed.builder.record_count();
        let built = closed.builder.build(self.config.codec);
        let PendingBatch { waiters, reserved_bytes, since, .. } = closed;
        match built {
            Ok(bytes) => {
                let crc = payload_crc(&bytes);
                let deadline = since + self.config.delivery_timeout;
                self.in_flight.push(Batch {
                    bytes,
                    crc,
                    record_count,
                    waiters,
                    reserved_bytes,
                    deadline,
                });
            }
            Err(error) => {
                self.tally.on_failed(waiters.len(), &Error::Record(error));
                for waiter in waiters {
                    // The caller may have dropped its `DeliveryFuture`.
                    let _ = waiter.send(Err(Error::Record(error)));
                }
                self.release_bytes(reserved_bytes);
            }
        }
    }

    /// Completes the batch of a response. An error means that the stream must end.
    fn on_response(&mut self, response: BatchResponse) -> Result<(), ErrorDetail> {
        self.last_response = Instant::now();
        let outcome = match response.outcome {
            Some(Outcome::Produced(produced)) => Ok(produced.base_offset),
            Some(Outcome::Error(error)) => Err(ErrorDetail::from(error)),
            None => return Err(ErrorDetail::cut("the server sent a response without an outcome")),
        };
        if let Err(refusal) = &outcome
            && refusal.reason == ErrorReason::NotPrimary
        {
            // The batch stays in flight, and the next stream goes to the primary.
            return Err(refusal.clone());
        }
        match self.in_flight.on_response(response.request_id, outcome) {
            AckAction::Done(done) => self.finish(done),
            AckAction::Wait => {}
            AckAction::Restart(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Fails the batches that cannot be sent again, and waits before the retry of the others.
    async fn recover(&mut self, failure: ErrorDetail) {
        let done = self.in_flight.on_disconnect(&failure);
        self.finish_all(done);
        // A server may close an idle stream. That is not a failure.
        if !self.in_flight.is_empty() && failure.effect() == Effect::Final {
            let done = self.in_flight.fail_all(&failure);
            self.finish_all(done);
        }
        self.last_failure = Some(failure.clone());
        if self.in_flight.is_empty() {
            self.failing_since = None;
        } else if failure.reason != ErrorReason::Overloaded {
            self.failing_since.get_or_insert_with(Instant::now);
        }
        self.expire();
        if let Some(deadline) = self.deadline() {
            // The delivery timeout cuts the backoff short.
            let _ = timeout_at(deadline.into(), self.back_off(&failure)).await;
            self.expire();
        }
    }

    /// Waits before a retry, and looks up the leader again unless the failure has named it.
    async fn back_off(&mut self, failure: &ErrorDetail) {
        let names_leader = std::mem::take(&mut self.names_leader);
        let pause = self.failures.next_pause(failure, names_leader);
        self.client().wait_to_retry(failure, pause).await;
        if !pause.is_zero() {
            let partition = Some(self.partition());
            let fetched = self.client().fetch_topology(&self.config.topic, partition);
            // Without an answer, the next attempt goes to a node that forwards it.
            let _ = timeout(TOPOLOGY_TIMEOUT, fetched).await;
        }
    }

    /// Fails the batches whose delivery timeout is over.
    fn expire(&mut self) {
        if self.deadline().is_some_and(|deadline| deadline <= Instant::now()) {
            let failure = self.timed_out();
            let done = self.in_flight.expire(Instant::now(), &failure);
            self.finish_all(done);
        }
    }

    /// Returns the failure of a batch whose delivery timeout is over, with the last cause.
    fn timed_out(&self) -> ErrorDetail {
        let last = self.last_failure.clone().unwrap_or_else(no_answer);
        let timeout = humantime::format_duration(self.config.delivery_timeout);
        let message = format!("delivery timed out after {timeout}: {}", last.message);
        ErrorDetail { message, ..last }
    }

    fn finish_all(&mut self, batches: Vec<Done>) {
        for done in batches {
            self.finish(done);
        }
    }

    /// Sends the outcome of a batch to the callers that wait for its records.
    fn finish(&mut self, done: Done) {
        let received = Instant::now();
        let partition = self.partition();
        let Batch { waiters, reserved_bytes, .. } = done.batch;
        match done.result {
            Ok(base_offset) => {
                self.tally.on_stored(waiters.len());
                for (offset, waiter) in (base_offset..).zip(waiters) {
                    // The caller may have dropped its `DeliveryFuture`.
                    let _ = waiter.send(Ok(RecordMetadata { partition, offset, received }));
                }
                self.on_success();
            }
            Err(failure) => {
                let error = error_of(failure);
                self.tally.on_failed(waiters.len(), &error);
                for waiter in waiters {
                    let _ = waiter.send(Err(error.clone()));
                }
            }
        }
        self.release_bytes(reserved_bytes);
    }

    fn on_success(&mut self) {
        self.client().refresh();
        self.client().note_success();
        self.last_failure = None;
        self.failing_since = None;
        if self.failures.clear() {
            self.client().note_recovery();
        }
    }

    fn release_bytes(&mut self, reserved_bytes: usize) {
        self.buffer.add_permits(reserved_bytes);
        self.accumulator.on_done();
    }
}

fn error_of(failure: BatchFailure) -> Error {
    match failure {
        BatchFailure::Rejected(failure) => Error::of_read(failure),
        BatchFailure::Unknown(failure) => Error::OutcomeUnknown(Arc::new(failure)),
    }
}

fn no_answer() -> ErrorDetail {
    ErrorDetail::cut("the server did not answer")
}
