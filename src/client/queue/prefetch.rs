//! Decides how many records a worker requests. Pure: the time is an argument.
//!
//! A worker that leases one record at a time waits for a commit before each job. A worker that
//! leases many keeps them from idle workers. So the number follows the worker's speed: it leases
//! ahead twice as many records as it has done in the last [`WINDOW`]. A worker with jobs of 10 ms
//! holds about 20 records, and a worker with jobs of a second holds none.
//!
//! Two further limits apply. A response must not spend its leases on a slow line. And because a
//! crash costs each leased record an attempt, nothing is leased ahead until the queue is known to
//! allow enough attempts.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const WINDOW: Duration = Duration::from_millis(100);
/// The time in which the records of a call should arrive.
const TRANSFER_MAX: Duration = Duration::from_secs(1);
/// A queue that allows this many attempts or fewer gets no prefetch.
const FEW_ATTEMPTS: u32 = 3;
/// Time after which a worker that could prefetch asks for the queue's attempts again.
const ATTEMPTS_FRESH: Duration = Duration::from_secs(10);
/// Maximum number of Receive calls at a time.
const CALLS_MAX: usize = 200;
/// The server's limit for the records of a call.
pub(super) const RECORDS_MAX: usize = 1_000;

/// A Receive call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Demand {
    pub(super) records: usize,
    /// True if the call waits for records. Only calls for idle tasks do.
    pub(super) waits: bool,
}

#[derive(Debug, Default)]
pub(super) struct Prefetch {
    ahead_max: usize,
    /// The starts of the last jobs that are done, at most `ahead_max`.
    done: VecDeque<Instant>,
    /// The number of unanswered calls, and of the records that they request.
    calls: usize,
    requested: usize,
    /// True if the last call got all the records that it requested.
    has_backlog: bool,
    /// The number of records that arrive in [`TRANSFER_MAX`], at the speed of the last full answer.
    transferable: usize,
    has_spare_attempts: bool,
    /// The time of the last question for the queue's attempts.
    asked_at: Option<Instant>,
}

impl Prefetch {
    pub(super) fn new(ahead_max: usize) -> Self {
        Self { ahead_max: ahead_max.min(RECORDS_MAX), ..Self::default() }
    }

    /// Notes that a job is done.
    pub(super) fn on_done(&mut self, started: Instant) {
        self.done.push_back(started);
        if self.done.len() > self.ahead_max {
            self.done.pop_front();
        }
    }

    /// Returns true if the worker should now ask how many attempts the queue allows.
    pub(super) fn asks_for_attempts(&mut self, now: Instant) -> bool {
        if self.done.is_empty() || self.asked_at.is_some_and(|at| now < at + ATTEMPTS_FRESH) {
            return false;
        }
        self.asked_at = Some(now);
        true
    }

    /// Notes how many attempts the queue allows. 0 means no limit.
    pub(super) fn on_attempts(&mut self, attempts_max: u32) {
        self.has_spare_attempts = attempts_max == 0 || attempts_max > FEW_ATTEMPTS;
    }

    /// Begins the next call, if one is needed. `idle` tasks wait for a record, and `held` records
    /// wait for a task.
    pub(super) fn next(&mut self, idle: usize, held: usize, now: Instant) -> Option<Demand> {
        self.done.retain(|started| *started + WINDOW > now);
        let allowed = if self.has_spare_attempts { self.ahead_max } else { 0 };
        let ahead = (2 * self.done.len()).min(allowed).min(self.transferable);
        let missing = (idle + ahead).saturating_sub(held + self.requested).min(RECORDS_MAX);
        // Each idle task gets a call, because a keyed queue delivers one record for each call.
        let unserved = idle.saturating_sub(held).min(CALLS_MAX).saturating_sub(self.calls);
        let demand = if missing == 0 || self.calls == CALLS_MAX {
            return None;
        } else if unserved > 0 {
            Demand { records: missing.div_ceil(unserved), waits: true }
        } else if self.has_backlog && 2 * missing >= ahead {
            Demand { records: missing, waits: false }
        } else {
            return None;
        };
        self.calls += 1;
        self.requested += demand.records;
        Some(demand)
    }

    /// Ends a call that has taken `elapsed`.
    pub(super) fn on_answer(&mut self, demand: Demand, records: usize, elapsed: Duration) {
        self.calls -= 1;
        self.requested -= demand.records;
        self.has_backlog = records >= demand.records;
        if self.has_backlog {
            self.transferable = (records as f64 * TRANSFER_MAX.div_duration_f64(elapsed)) as usize;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state of a worker whose queue allows this many attempts, on a fast line.
    fn prefetch(ahead_max: usize, attempts_max: u32) -> Prefetch {
        let mut prefetch = Prefetch { transferable: usize::MAX, ..Prefetch::new(ahead_max) };
        prefetch.on_attempts(attempts_max);
        prefetch
    }

    /// Returns the most records that wait in a worker with one task, while it drains a backlog.
    /// Each record needs `transfer` on the line.
    fn most_held(mut prefetch: Prefetch, job: Duration, transfer: Duration) -> usize {
        let mut now = Instant::now();
        let mut held = 0;
        let mut most = 0;
        for _ in 0..1_000 {
            while let Some(demand) = prefetch.next(1, held, now) {
                prefetch.on_answer(demand, demand.records, transfer * demand.records as u32);
                held += demand.records;
            }
            held -= 1;
            most = most.max(held);
            prefetch.on_done(now);
            now += job;
        }
        most
    }

    #[test]
    fn a_worker_leases_ahead_only_what_it_will_soon_do() {
        let held = |ahead_max, job| most_held(prefetch(ahead_max, 20), job, Duration::ZERO);
        assert_eq!(held(256, Duration::from_micros(10)), 256);
        assert_eq!(held(256, Duration::from_millis(10)), 18);
        assert_eq!(held(256, WINDOW), 0);
        assert_eq!(held(0, Duration::ZERO), 0);
    }

    #[test]
    fn nothing_is_leased_ahead_unless_the_queue_has_attempts_to_spare() {
        let held = |prefetch| most_held(prefetch, Duration::ZERO, Duration::ZERO);
        assert_eq!(held(Prefetch::new(256)), 0);
        assert_eq!([0, 1, 3, 4].map(|attempts| held(prefetch(256, attempts))), [256, 0, 0, 256]);
    }

    #[test]
    fn a_worker_on_a_slow_line_leases_ahead_only_what_will_soon_arrive() {
        assert_eq!(most_held(prefetch(256, 20), Duration::ZERO, TRANSFER_MAX / 8), 8);
    }

    #[test]
    fn an_empty_queue_gets_calls_only_for_idle_tasks() {
        let mut prefetch = prefetch(256, 20);
        let now = Instant::now();
        prefetch.on_done(now);
        assert_eq!(prefetch.next(0, 0, now), None);
        let calls: Vec<_> =
            std::iter::from_fn(|| prefetch.next(2 * CALLS_MAX - 2, 0, now)).collect();
        assert_eq!(calls, [Demand { records: 2, waits: true }; CALLS_MAX]);
    }
}
