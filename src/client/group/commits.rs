//! Pending offset commits of a member, without I/O.
//!
//! * Each partition has at most one commit that is not sent yet. A later commit is merged with it,
//!   and the callers of both get the same outcome.
//! * A commit is sent again after a retriable failure or a broken stream, because commits are
//!   idempotent.
//! * A sent commit does not time out while records arrive. On a slow line, its response follows all
//!   records that the server has credit for.
//! * At most [`IN_FLIGHT_MAX`] requests are unanswered.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::assignment_commit_outcome::Outcome;
use quipu_protocol::proto::v1::{AssignmentCommit, ConsumeCommit, ConsumeCommitted};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::partitions::PartitionKey;
use crate::retry::{Backoff, random_fraction};
use crate::{Error, ErrorDetail, ErrorReason};

/// The maximum number of unanswered requests.
const IN_FLIGHT_MAX: usize = 64;
/// The maximum number of offsets in a request.
const OFFSETS_MAX: usize = 1000;

/// A future that resolves to the outcome of an offset commit.
///
/// If it is dropped, the offset is committed anyway.
#[derive(Debug)]
pub struct CommitFuture {
    outcome: oneshot::Receiver<Result<(), Error>>,
}

impl Future for CommitFuture {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = Pin::new(&mut self.outcome).poll(context);
        outcome.map(|outcome| outcome.unwrap_or_else(|_| Err(stopped())))
    }
}

/// A caller that waits for a commit, with its permit.
#[derive(Debug)]
pub(super) struct Waiter {
    outcome: oneshot::Sender<Result<(), Error>>,
    _permit: OwnedSemaphorePermit,
}

impl Waiter {
    pub(super) fn new(permit: OwnedSemaphorePermit) -> (Self, CommitFuture) {
        let (sender, outcome) = oneshot::channel();
        (Self { outcome: sender, _permit: permit }, CommitFuture { outcome })
    }

    /// Sends the outcome, unless the caller has dropped its [`CommitFuture`].
    fn notify(self, outcome: Result<(), Error>) {
        let _ = self.outcome.send(outcome);
    }
}

/// An offset to commit.
#[derive(Debug, Clone)]
pub(super) struct CommitRequest {
    pub(super) next_offset: u64,
    pub(super) leader_epoch: u64,
    pub(super) metadata: String,
}

impl CommitRequest {
    pub(super) fn new(next_offset: u64, metadata: String) -> Self {
        Self { next_offset, leader_epoch: 0, metadata }
    }
}

/// A commit with the callers that wait for it.
#[derive(Debug)]
struct Entry {
    request: CommitRequest,
    /// The time at which the commit fails if it has no outcome.
    deadline: Instant,
    waiters: Vec<Waiter>,
    /// True if the member has lost the partition after it had sent the commit.
    is_lost: bool,
}

impl Entry {
    fn resolve(self, outcome: &Result<(), Error>) {
        self.waiters.into_iter().for_each(|waiter| waiter.notify(outcome.clone()));
    }

    /// Merges two commits of a partition. `self` is the later one.
    fn merge(mut self, earlier: Self) -> Self {
        if earlier.request.next_offset > self.request.next_offset {
            self.request = earlier.request;
        }
        self.deadline = self.deadline.max(earlier.deadline);
        self.waiters.extend(earlier.waiters);
        self
    }
}

/// The pending commits of a member. See the module documentation.
#[derive(Debug)]
pub(super) struct Commits {
    waiting: BTreeMap<PartitionKey, Entry>,
    in_flight: BTreeMap<u64, Vec<(PartitionKey, Entry)>>,
    /// The highest committed offset by partition.
    committed: BTreeMap<PartitionKey, u64>,
    last_request_id: u64,
    backoff: Backoff,
    /// The end of the pause after a failure. No commit is sent before.
    not_before: Option<Instant>,
    /// The time limit for a commit.
    timeout: Duration,
    /// The time at which the last records have arrived.
    records_at: Option<Instant>,
}

impl Commits {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            waiting: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            committed: BTreeMap::new(),
            last_request_id: 0,
            backoff: Backoff::default(),
            not_before: None,
            timeout,
            records_at: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// Returns true if a partition has a commit that is not sent or not answered.
    pub(super) fn has(&self, key: PartitionKey) -> bool {
        let sent = self.in_flight.values().flatten();
        self.waiting.contains_key(&key) || sent.into_iter().any(|(of, _)| *of == key)
    }

    /// Returns the highest committed offset of a partition.
    pub(super) fn committed(&self, key: PartitionKey) -> u64 {
        self.committed.get(&key).copied().unwrap_or(0)
    }

    /// Returns the highest offset of a partition that is committed, or whose commit has no outcome
    /// yet.
    pub(super) fn requested(&self, key: PartitionKey) -> u64 {
        let sent = self.in_flight.values().flatten().filter(|(of, _)| *of == key);
        let open = sent.map(|(_, entry)| entry).chain(self.waiting.get(&key));
        open.map(|entry| entry.request.next_offset).fold(self.committed(key), u64::max)
    }

    pub(super) fn request(
        &mut self,
        key: PartitionKey,
        request: CommitRequest,
        deadline: Instant,
        waiter: Option<Waiter>,
    ) {
        let waiters = waiter.into_iter().collect();
        self.wait(key, Entry { request, deadline, waiters, is_lost: false });
    }

    fn wait(&mut self, key: PartitionKey, entry: Entry) {
        let entry = match self.waiting.remove(&key) {
            Some(earlier) => entry.merge(earlier),
            None => entry,
        };
        self.waiting.insert(key, entry);
    }

    /// Returns the next commit request, and marks it as sent. `assignment` returns the assignment
    /// id of a partition on the open stream. The commits of partitions without one are sent later.
    pub(super) fn next_to_send(
        &mut self,
        now: Instant,
        assignment: impl Fn(PartitionKey) -> Option<u64>,
    ) -> Option<ConsumeCommit> {
        if self.in_flight.len() >= IN_FLIGHT_MAX || self.not_before.is_some_and(|at| now < at) {
            return None;
        }
        let ready = self.waiting.keys().filter_map(|key| Some((*key, assignment(*key)?)));
        let ready: Vec<_> = ready.take(OFFSETS_MAX).collect();
        if ready.is_empty() {
            return None;
        }
        self.last_request_id += 1;
        let mut offsets = Vec::new();
        let mut entries = Vec::new();
        for (key, assignment) in ready {
            let entry = self.waiting.remove(&key).expect("it was just found");
            let CommitRequest { next_offset, leader_epoch, metadata } = entry.request.clone();
            offsets.push(AssignmentCommit {
                assignment_id: assignment,
                next_offset,
                leader_epoch,
                metadata,
            });
            entries.push((key, entry));
        }
        self.in_flight.insert(self.last_request_id, entries);
        Some(ConsumeCommit { request_id: self.last_request_id, offsets })
    }

    /// Handles a response. Returns the permanent failures of commits without a waiting caller, by
    /// partition.
    pub(super) fn on_response(
        &mut self,
        now: Instant,
        response: ConsumeCommitted,
    ) -> Vec<(PartitionKey, Error)> {
        let mut unreported = Vec::new();
        let entries = self.in_flight.remove(&response.request_id).unwrap_or_default();
        let mut outcomes = response.outcomes.into_iter().map(|outcome| outcome.outcome);
        for (key, entry) in entries {
            match outcomes.next().flatten() {
                Some(Outcome::NextOffset(_)) => self.on_success(key, entry),
                Some(Outcome::Error(error)) => {
                    unreported.extend(self.on_failure(now, key, entry, error.into()));
                }
                None => {
                    let failure =
                        ErrorDetail::cut("the server sent no outcome for a committed offset");
                    unreported.extend(self.on_failure(now, key, entry, failure));
                }
            }
        }
        unreported
    }

    /// Notes that the server has sent records.
    pub(super) fn on_records(&mut self, now: Instant) {
        self.records_at = Some(now);
    }

    /// Returns the time before which a missing response may still be behind records.
    fn delayed_until(&self) -> Option<Instant> {
        self.records_at.map(|at| at + self.timeout)
    }

    /// Notes that the group has committed this offset. Commits of earlier offsets then succeed.
    pub(super) fn note_committed(&mut self, key: PartitionKey, next_offset: u64) {
        let committed = self.committed.entry(key).or_default();
        *committed = next_offset.max(*committed);
    }

    fn on_success(&mut self, key: PartitionKey, entry: Entry) {
        self.note_committed(key, entry.request.next_offset);
        entry.resolve(&Ok(()));
        self.backoff = Backoff::default();
        self.not_before = None;
    }

    fn on_failure(
        &mut self,
        now: Instant,
        key: PartitionKey,
        entry: Entry,
        failure: ErrorDetail,
    ) -> Option<(PartitionKey, Error)> {
        let committed = self.committed(key);
        let is_regressed = failure.reason == ErrorReason::OffsetRegressed;
        if is_regressed && entry.request.next_offset <= committed {
            // The server has applied a later commit of this member first.
            entry.resolve(&Ok(()));
            return None;
        }
        if failure.effect() != Effect::Final && now < entry.deadline {
            let pause = self.backoff.next(random_fraction(), failure.retry_after);
            self.not_before = Some(now + pause);
            self.put_back(key, entry);
            return None;
        }
        self.give_up(key, entry, failure.into())
    }

    /// Queues a sent entry again. A waiting entry of the partition is newer.
    fn put_back(&mut self, key: PartitionKey, entry: Entry) {
        // The entry could never be sent, and a member that leaves would wait for it.
        if entry.is_lost {
            return;
        }
        let entry = match self.waiting.remove(&key) {
            Some(later) => later.merge(entry),
            None => entry,
        };
        self.waiting.insert(key, entry);
    }

    fn give_up(
        &mut self,
        key: PartitionKey,
        entry: Entry,
        error: Error,
    ) -> Option<(PartitionKey, Error)> {
        let is_unreported = entry.waiters.is_empty();
        entry.resolve(&Err(error.clone()));
        is_unreported.then_some((key, error))
    }

    /// Handles the end of the stream. Unanswered commits are sent again on the next one.
    pub(super) fn on_disconnect(&mut self) {
        for (key, entry) in std::mem::take(&mut self.in_flight).into_values().flatten() {
            self.put_back(key, entry);
        }
    }

    /// Fails the commits of a partition that is not assigned to the member any more.
    pub(super) fn fail_partition(&mut self, key: PartitionKey, error: &Error) {
        self.committed.remove(&key);
        let mut failed: Vec<_> = self.waiting.remove(&key).into_iter().collect();
        for entries in self.in_flight.values_mut() {
            for (_, entry) in entries.iter_mut().filter(|(of, _)| *of == key) {
                // The entry stays, because outcomes are matched to entries by their order.
                entry.is_lost = true;
                let waiters = std::mem::take(&mut entry.waiters);
                failed.push(Entry { request: entry.request.clone(), waiters, ..*entry });
            }
        }
        failed.into_iter().for_each(|entry| entry.resolve(&Err(error.clone())));
    }

    /// Fails all commits, because nothing sends them any more.
    pub(super) fn fail_all(&mut self) {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let in_flight = std::mem::take(&mut self.in_flight).into_values().flatten();
        waiting.chain(in_flight).for_each(|(_, entry)| entry.resolve(&Err(stopped())));
    }

    /// Fails the commits whose deadline has passed. Returns the failures without a waiting caller.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<(PartitionKey, Error)> {
        let late = |entry: &Entry| entry.deadline <= now;
        let keys: Vec<_> = self.waiting.iter().filter(|(_, e)| late(e)).map(|(s, _)| *s).collect();
        let mut unreported = Vec::new();
        for key in keys {
            let entry = self.waiting.remove(&key).expect("it was just found");
            unreported.extend(self.give_up(key, entry, timed_out()));
        }
        if self.delayed_until().is_some_and(|until| now < until) {
            return unreported;
        }
        let sent = self.in_flight.values_mut().flatten().map(|(_, entry)| entry);
        for entry in sent.filter(|entry| late(entry)) {
            let waiters = std::mem::take(&mut entry.waiters);
            waiters.into_iter().for_each(|waiter| waiter.notify(Err(timed_out())));
        }
        unreported
    }

    /// Returns the time at which the next deadline or retry is due.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let waiting = self.waiting.values().map(|entry| entry.deadline);
        let has_waiter = |entry: &&(PartitionKey, Entry)| !entry.1.waiters.is_empty();
        let sent = self.in_flight.values().flatten().filter(has_waiter).map(|(_, e)| e.deadline);
        let sent = sent.map(|deadline| deadline.max(self.delayed_until().unwrap_or(deadline)));
        let retry = self.not_before.filter(|at| *at > now && !self.waiting.is_empty());
        waiting.chain(sent).chain(retry).min()
    }
}

fn stopped() -> Error {
    ErrorDetail::cut("the consumer stopped before the commit had an outcome").into()
}

fn timed_out() -> Error {
    ErrorDetail::cut("the server did not answer the offset commit in time").into()
}
