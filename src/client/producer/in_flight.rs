//! The window of batches of one partition that have no outcome yet. It has no clock and no network.
//!
//! These rules ensure that each record is stored once and in order:
//!
//! * Batches are sent, and answered, in the order in which they were added.
//! * A batch gets its sequence number when it is first sent. If the stream ends before the
//!   response, its outcome is unknown. The batch is then sent again with the *same* number, so that
//!   the server detects a duplicate.
//! * A batch gets a *new* number only under a new producer epoch. The client requests the epoch
//!   only after the server has answered every batch that it may have received.
//! * If the server reports a number as too high, the batch is not stored *yet*. An attempt on an
//!   earlier stream may still arrive. The new epoch fences such attempts, and the server returns
//!   the end of the stored sequence numbers with it.
//! * While a new epoch is needed, no batch is sent for the first time.
//! * Without sequence numbers, a partition has one unanswered batch at a time. A batch with an
//!   unknown outcome is not sent again.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{ErrorReason, ProducerSequence};
use quipu_protocol::types::{is_sequence_from, sequence_after};
use tokio::sync::oneshot;

use super::Outcome;
use crate::{ErrorDetail, FailureSource};

/// An encoded batch with the callers that wait for its records.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) bytes: Bytes,
    pub(super) crc: u32,
    pub(super) record_count: u32,
    pub(super) waiters: Vec<oneshot::Sender<Outcome>>,
    /// The buffer space of the records, in bytes.
    pub(super) reserved_bytes: usize,
    /// The time at which the batch fails if it has no outcome.
    pub(super) deadline: Instant,
}

/// A batch in the window.
#[derive(Debug)]
struct Entry {
    batch: Batch,
    state: State,
    sequence: Option<ProducerSequence>,
    /// An attempt ended without a response.
    is_unknown: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The batch has to be sent on the current stream or the next one.
    Waiting,
    /// The batch was sent on the current stream with this request id.
    Sent(u32),
    /// The server rejected the batch with its current sequence number. Earlier attempts with an
    /// unknown outcome may have been stored since. The response with the new epoch settles that.
    Rejected,
}

/// A request with a batch.
#[derive(Debug)]
pub(super) struct BatchRequest {
    pub(super) request_id: u32,
    pub(super) bytes: Bytes,
    pub(super) crc: u32,
    pub(super) sequence: Option<ProducerSequence>,
}

/// A batch with its outcome: the base offset or the failure.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) batch: Batch,
    pub(super) result: Result<u64, BatchFailure>,
}

/// The failure of a batch.
#[derive(Debug, PartialEq)]
pub(super) enum BatchFailure {
    /// The batch is not stored.
    Rejected(ErrorDetail),
    /// The batch may be stored.
    Unknown(ErrorDetail),
}

/// The reaction to a response.
#[derive(Debug)]
pub(super) enum AckAction {
    /// A batch has an outcome.
    Done(Done),
    /// Nothing has to be done.
    Wait,
    /// Open a new stream and send the unanswered batches again.
    Restart(ErrorDetail),
}

/// The window of a partition. See the module documentation.
#[derive(Debug)]
pub(super) struct InFlightBatches {
    entries: VecDeque<Entry>,
    batches_max: usize,
    /// Batches have sequence numbers.
    is_idempotent: bool,
    /// The producer id and epoch for this partition, with the next sequence number.
    identity: Option<ProducerSequence>,
    /// `identity` cannot be used for further batches.
    needs_new_producer_epoch: bool,
    next_request_id: u32,
}

impl InFlightBatches {
    pub(super) fn new(batches_max: usize, is_idempotent: bool) -> Self {
        assert!(batches_max > 0, "the window needs space for at least one batch");
        Self {
            entries: VecDeque::with_capacity(batches_max),
            batches_max: if is_idempotent { batches_max } else { 1 },
            is_idempotent,
            identity: None,
            needs_new_producer_epoch: false,
            next_request_id: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.entries.len() < self.batches_max
    }

    pub(super) fn push(&mut self, batch: Batch) {
        assert!(self.has_capacity(), "the window is full with {} batches", self.entries.len());
        self.entries.push_back(Entry {
            batch,
            state: State::Waiting,
            sequence: None,
            is_unknown: false,
        });
    }

    /// Returns the id of the next request. After 2^32 - 1, the next id is 0.
    pub(super) fn next_request_id(&self) -> u32 {
        self.next_request_id
    }

    /// Returns the deadline of the first batch.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.entries.front().map(|entry| entry.batch.deadline)
    }

    /// Returns true if a producer id or a new epoch is needed before anything else can be sent.
    pub(super) fn needs_identity(&self) -> bool {
        let is_clear = self.entries.iter().all(Entry::is_resolved);
        let is_missing = self.identity.is_none() || self.needs_new_producer_epoch;
        self.is_idempotent && is_missing && is_clear && !self.entries.is_empty()
    }

    /// Returns the current identity. A new epoch has to fence its earlier attempts.
    pub(super) fn identity(&self) -> Option<&ProducerSequence> {
        self.identity.as_ref()
    }

    /// Sets a new identity. `ended` is the end of the sequence numbers that were stored under the
    /// old identity, if the server knows it. Batches that are not stored are sent under the new
    /// identity. Returns the batches that may be stored.
    pub(super) fn set_identity(
        &mut self,
        identity: ProducerSequence,
        ended: Option<u32>,
    ) -> Vec<Done> {
        assert!(
            self.entries.iter().all(Entry::is_resolved),
            "a batch with an unknown outcome would get a new sequence number"
        );
        let is_absent =
            |entry: &Entry| {
                entry.sequence.as_ref().zip(ended).is_some_and(|(sequence, ended)| {
                    is_sequence_from(sequence.base_sequence, ended)
                })
            };
        let failure =
            ErrorDetail::cut("the server does not know whether an earlier attempt was stored");
        let open = self.take(|entry| entry.is_unknown && !is_absent(entry), &failure);
        for entry in &mut self.entries {
            entry.state = State::Waiting;
            entry.sequence = None;
            entry.is_unknown = false;
        }
        self.identity = Some(identity);
        self.needs_new_producer_epoch = false;
        open
    }

    /// Returns the next batch for the current stream, and marks it as sent.
    pub(super) fn next_to_send(&mut self) -> Option<BatchRequest> {
        let at = self.next_waiting()?;
        let sequence = match self.entries[at].sequence {
            Some(sequence) => Some(sequence),
            None => self.assign_sequence(self.entries[at].batch.record_count),
        };
        let request_id = self.next_request_id;
        self.next_request_id = request_id.wrapping_add(1);
        let entry = &mut self.entries[at];
        entry.sequence = sequence;
        entry.state = State::Sent(request_id);
        Some(BatchRequest {
            request_id,
            bytes: entry.batch.bytes.clone(),
            crc: entry.batch.crc,
            sequence,
        })
    }

    /// Returns the index of the batch that [`Self::next_to_send`] would return.
    pub(super) fn next_waiting(&self) -> Option<usize> {
        let holds_back =
            self.needs_new_producer_epoch || (self.is_idempotent && self.identity.is_none());
        self.entries.iter().position(|entry| {
            entry.state == State::Waiting && (!holds_back || entry.sequence.is_some())
        })
    }

    fn assign_sequence(&mut self, record_count: u32) -> Option<ProducerSequence> {
        if !self.is_idempotent {
            return None;
        }
        let identity = self.identity.as_mut()?;
        let sequence = *identity;
        identity.base_sequence = sequence_after(identity.base_sequence, record_count);
        Some(sequence)
    }

    /// Handles the response to a request: the base offset of the batch, or the failure.
    ///
    /// Responses have the order of the requests. Any other order ends the stream.
    pub(super) fn on_response(
        &mut self,
        request_id: u32,
        response: Result<u64, ErrorDetail>,
    ) -> AckAction {
        let first = self.entries.iter().position(Entry::is_sent);
        let expected = first.filter(|at| self.entries[*at].state == State::Sent(request_id));
        let Some(at) = expected else {
            return AckAction::Restart(ErrorDetail::cut("the server sent a response out of order"));
        };
        match response {
            Ok(base_offset) => self.done(at, Ok(base_offset)),
            Err(failure) => self.on_rejection(at, failure),
        }
    }

    fn on_rejection(&mut self, at: usize, failure: ErrorDetail) -> AckAction {
        let entry = &mut self.entries[at];
        let effect = failure.effect();
        entry.is_unknown |= effect == Effect::Unknown;
        let may_repeat = effect == Effect::NotApplied || self.is_idempotent;
        if effect != Effect::Final && may_repeat {
            entry.state = State::Waiting;
            return AckAction::Restart(failure);
        }
        self.needs_new_producer_epoch |= self.is_idempotent;
        if entry.is_unknown && !failure.is_not_stored && !is_ahead(&failure) {
            return self.done(at, Err(BatchFailure::Unknown(failure)));
        }
        if is_out_of_sequence(&failure) {
            entry.state = State::Rejected;
            return AckAction::Wait;
        }
        self.done(at, Err(BatchFailure::Rejected(failure)))
    }

    fn done(&mut self, at: usize, result: Result<u64, BatchFailure>) -> AckAction {
        let entry = self.entries.remove(at).expect("the index was just looked up");
        AckAction::Done(Done { batch: entry.batch, result })
    }

    /// Handles the final status of the stream. It can prove that the server has not read the
    /// unanswered batches.
    pub(super) fn on_final_status(&mut self, status: &ErrorDetail) {
        // DURABILITY: servers check the token before they read a batch. When they end a stream in
        // order, they have answered all batches that they have read. In the response to a single
        // batch, these reasons prove nothing.
        let is_proof = matches!(
            status.reason,
            ErrorReason::InvalidToken
                | ErrorReason::TlsRequired
                | ErrorReason::NodeDraining
                | ErrorReason::ConnectionExpired
        );
        for entry in self.entries.iter_mut().filter(|entry| is_proof && entry.is_sent()) {
            entry.state = State::Waiting;
        }
    }

    /// Stops to use the stream. The outcome of unanswered batches is unknown, unless there
    /// was no connection. Returns the batches that can therefore not be sent again.
    pub(super) fn on_disconnect(&mut self, failure: &ErrorDetail) -> Vec<Done> {
        let may_be_read = failure.origin != FailureSource::NotSent;
        for entry in &mut self.entries {
            if entry.is_sent() {
                entry.is_unknown |= may_be_read;
                entry.state = State::Waiting;
            }
        }
        let is_lost = |entry: &Entry| entry.is_unknown && entry.sequence.is_none();
        self.take(is_lost, failure)
    }

    /// Removes and returns the batches whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant, failure: &ErrorDetail) -> Vec<Done> {
        self.take(|entry| entry.batch.deadline <= now, failure)
    }

    /// Removes and returns all batches.
    pub(super) fn fail_all(&mut self, failure: &ErrorDetail) -> Vec<Done> {
        self.take(|_| true, failure)
    }

    /// Removes batches without a response. If one of them was sent, its sequence number may be
    /// used. Then a new epoch is needed.
    fn take(&mut self, is_taken: impl Fn(&Entry) -> bool, failure: &ErrorDetail) -> Vec<Done> {
        let (taken, kept): (Vec<_>, Vec<_>) =
            self.entries.drain(..).partition(|entry| is_taken(entry));
        self.entries.extend(kept);
        self.needs_new_producer_epoch |=
            self.is_idempotent && taken.iter().any(|e| e.sequence.is_some());
        let done = |entry: Entry| {
            let kind = if entry.is_unknown || entry.is_sent() {
                BatchFailure::Unknown
            } else {
                BatchFailure::Rejected
            };
            Done { batch: entry.batch, result: Err(kind(failure.clone())) }
        };
        taken.into_iter().map(done).collect()
    }
}

impl Entry {
    fn is_sent(&self) -> bool {
        matches!(self.state, State::Sent(_))
    }

    /// Returns true if the outcome is known, or if a new epoch settles it.
    fn is_resolved(&self) -> bool {
        !self.is_sent() && (!self.is_unknown || self.state == State::Rejected)
    }
}

/// Returns true if the batch may be stored with another sequence number.
fn is_out_of_sequence(failure: &ErrorDetail) -> bool {
    let reason = failure.reason;
    matches!(reason, ErrorReason::UnknownProducerId | ErrorReason::OutOfOrderSequence)
}

/// Returns true if the sequence number of the batch is above the number that the partition expects.
fn is_ahead(failure: &ErrorDetail) -> bool {
    let number = |name| failure.metadata.get(name)?.parse::<u32>().ok();
    let expected = number("expected");
    let found = number("found");
    failure.reason == ErrorReason::OutOfOrderSequence
        && found
            .zip(expected)
            .is_some_and(|(found, expected)| found != expected && is_sequence_from(found, expected))
}

#[cfg(test)]
mod tests;
