//! The background task of a worker, and the state that it shares with the application's tasks.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::{FutureExt as _, OptionFuture};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::calls::Calls;
use super::outbox::{Batch, Outbox, Settlement};
use super::prefetch::{Demand, Prefetch, RECORDS_MAX};
use super::{Failure, Job, JobOutcome};
use crate::Error;

/// Time after which a record that still waits for a task returns to the queue. So a long job keeps
/// no records from other workers, and the leases of waiting records need no extension.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// Time for which a worker that closes waits for the records of its last calls.
const CLOSE_WAIT: Duration = Duration::from_secs(3);

/// The stages of a worker, in their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    #[default]
    Open,
    /// The worker begins no jobs. Running jobs still send their outcomes.
    Closed,
    /// The application has dropped the worker.
    Dropped,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) calls: Calls,
    state: Mutex<State>,
    /// Wakes the background task.
    has_work: Notify,
    /// Wakes all tasks in [`Self::wait_for`].
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    stage: Stage,
    /// The records that wait for a task, each with the time when it returns to the queue.
    held: VecDeque<(Instant, Job)>,
    /// The number of tasks that wait for a record.
    idle: usize,
    /// The error of a call, until a task takes it.
    error: Option<Error>,
    prefetch: Prefetch,
    outbox: Outbox,
    /// True if the worker is closed, and no call can bring further records.
    has_last_records: bool,
}

/// Counts a task as idle until it is dropped.
struct Idle<'a>(&'a Shared);

impl Drop for Idle<'_> {
    fn drop(&mut self) {
        self.0.change(|state| state.idle -= 1);
    }
}

impl Shared {
    /// Starts the background task.
    pub(super) fn start(calls: Calls) -> Arc<Self> {
        let prefetch = Prefetch::new(calls.config.prefetch);
        let state = Mutex::new(State { prefetch, ..State::default() });
        let shared =
            Arc::new(Self { calls, state, has_work: Notify::new(), changed: Notify::new() });
        tokio::spawn(shared.clone().run());
        shared
    }

    /// Waits for a record. Cancel safe: a record is only removed when it is returned.
    pub(super) async fn next(&self) -> Result<Job, Error> {
        self.change(|state| state.idle += 1);
        let idle = Idle(self);
        let next = self.wait_for(|state| {
            let next = state.take(Instant::now())?;
            // With the same lock, or the background task would request a record for this task.
            state.idle -= 1;
            Some(next)
        });
        let next = next.await;
        std::mem::forget(idle);
        self.has_work.notify_one();
        next
    }

    /// Queues the outcome of a job. The channel gets the result.
    pub(super) fn settle(
        &self,
        job: &Job,
        settlement: Settlement,
    ) -> oneshot::Receiver<Result<JobOutcome, Error>> {
        self.change(|state| {
            state.prefetch.on_done(job.started);
            state.outbox.push(job, settlement)
        })
    }

    pub(super) fn enter(&self, stage: Stage) {
        self.change(|state| state.stage = stage);
        self.changed.notify_waiters();
    }

    /// Waits until a closed worker has no records and no unconfirmed outcomes.
    pub(super) async fn emptied(&self) -> Result<(), Error> {
        let error =
            self.wait_for(|state| state.is_empty().then(|| state.outbox.unseen_error.take()));
        error.await.map_or(Ok(()), Err)
    }

    /// Makes the calls that the state needs, until the worker is dropped and empty.
    async fn run(self: Arc<Self>) {
        let mut settling = FuturesUnordered::new();
        let mut receiving = FuturesUnordered::new();
        let mut closed_too_long = pin!(self.close_calls().fuse());
        loop {
            let return_at = {
                let mut state = self.state();
                let now = Instant::now();
                state.return_unused(now);
                let was_congested = state.outbox.is_congested();
                while let Some(batch) = state.outbox.next() {
                    settling.push(self.send(batch));
                }
                if was_congested {
                    self.changed.notify_waiters();
                }
                while let Some(demand) = state.next_demand(now) {
                    receiving.push(self.receive(demand));
                }
                state.has_last_records = state.stage > Stage::Open && receiving.is_empty();
                match state.stage {
                    Stage::Closed if state.is_empty() => self.changed.notify_waiters(),
                    Stage::Dropped if state.is_empty() => return,
                    _ => {}
                }
                state.held.front().map(|(return_at, _)| *return_at)
            };
            tokio::select! {
                // An Ack goes first, because it frees the next record of its key.
                biased;
                Some(()) = settling.next() => {}
                Some(()) = receiving.next() => {}
                () = &mut closed_too_long => receiving.clear(),
                () = self.has_work.notified() => {}
                Some(()) = OptionFuture::from(return_at.map(sleep_until)) => {}
            }
        }
    }

    /// Ends the waits for records when the worker is closed, and returns after [`CLOSE_WAIT`].
    ///
    /// The calls are not cancelled at once. Records that are on their way to this worker would come
    /// again only after their lease, and that would count as a failure.
    async fn close_calls(&self) {
        self.wait_for(|state| (state.stage > Stage::Open).then_some(())).await;
        self.calls.stop_waiting().await;
        sleep(CLOSE_WAIT).await;
        // A repeated call may have opened another stream.
        self.calls.stop_waiting().await;
    }

    async fn send(&self, batch: Batch) {
        let lost = batch.send(&self.calls).await;
        self.state().outbox.on_answer(batch, &lost);
    }

    async fn receive(&self, demand: Demand) {
        let began = Instant::now();
        let received = self.calls.receive(demand).await;
        let held_until = Instant::now() + HOLD_MAX;
        // A job needs time to extend its lease. After an election, a response can be too late for
        // that.
        let hold = |job: Job| (held_until.min(job.end - self.calls.config.lease / 5), job);
        let mut state = self.state();
        state.prefetch.on_answer(demand, received.as_ref().map_or(0, Vec::len), began.elapsed());
        match received {
            // The record may have been leased alone, so no prefetched one must run before it.
            Ok(mut jobs) if demand.waits && jobs.len() == 1 && jobs[0].attempt > 1 => {
                state.held.push_front(hold(jobs.remove(0)));
            }
            Ok(jobs) => state.held.extend(jobs.into_iter().map(hold)),
            Err(error) => state.error = Some(error),
        }
        drop(state);
        self.changed.notify_waiters();
    }

    async fn wait_for<T>(&self, mut check: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = check(&mut self.state()) {
                return found;
            }
            changed.await;
        }
    }

    /// Changes the state, and wakes the background task.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state());
        self.has_work.notify_one();
        result
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with the lock")
    }
}

impl State {
    /// Returns the next record or error for a task.
    fn take(&mut self, now: Instant) -> Option<Result<Job, Error>> {
        if self.stage > Stage::Open {
            return Some(Err(Error::Closed));
        }
        // The process may have been suspended, and the background task has not run since.
        self.return_unused(now);
        if self.outbox.is_congested() {
            return None;
        }
        let job = self.held.pop_front().map(|(_, job)| Ok(Job { started: now, ..job }));
        job.or_else(|| self.error.take().map(Err))
    }

    fn return_unused(&mut self, now: Instant) {
        let is_closed = self.stage > Stage::Open;
        while let Some((_, job)) = self.held.pop_front_if(|(at, _)| is_closed || *at <= now) {
            drop(self.outbox.push(&job, Err(Failure::Postpone)));
        }
    }

    fn next_demand(&mut self, now: Instant) -> Option<Demand> {
        // Each unconfirmed outcome is a job that may have to be done again.
        let is_behind = self.outbox.len() >= RECORDS_MAX || self.outbox.is_congested();
        if self.stage > Stage::Open || self.error.is_some() || is_behind {
            return None;
        }
        self.prefetch.next(self.idle, self.held.len(), now)
    }

    fn is_empty(&self) -> bool {
        self.has_last_records && self.outbox.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::Delivery;

    use super::*;

    #[tokio::test]
    async fn failures_with_different_texts_do_not_pile_up_or_delay_an_acknowledgement() {
        let now = Instant::now();
        let job = Job::new(Delivery::default(), now + HOLD_MAX);
        let mut state = State::default();
        state.held.extend(vec![(now + HOLD_MAX, job.clone()); RECORDS_MAX]);
        let mut begun = 0;
        while let Some(Ok(job)) = state.take(now) {
            begun += 1;
            drop(state.outbox.push(&job, Err(Failure::Retry(format!("error {begun}")))));
            while state.outbox.next().is_some() {}
        }
        assert!(begun < 100, "{begun} jobs have begun, although no call was answered");
        drop(state.outbox.push(&job, Ok(())));
        assert!(state.outbox.next().is_some(), "the acknowledgement has to wait");
    }
}
