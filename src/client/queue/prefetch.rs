//! Decides how many records a worker requests. Pure: the time is an argument.
//!
//! A worker that leases one record at a time waits for a commit before each job. A worker that
//! leases many keeps them from idle workers. So the number follows the worker's speed: it leases
//! ahead twice as many records as it has done in the last [`WINDOW`]. A worker with jobs of 10 ms
//! holds about 20 records, and a worker with jobs of a second holds none.
//!
//! It also leases no more than will soon arrive, so that a response does not spend its leases on a
//! slow line.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const WINDOW: Duration = Duration::from_millis(100);
/// The time in which the records of a call should arrive.
const TRANSFER_MAX: Duration = Duration::from_secs(1);
/// Maximum number of Receive calls at a time.
const CALLS_MAX: usize = 8;
/// The server's limit for the records of a call.
pub(super) const RECORDS_MAX: usize = 1_000;

/// A Receive call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Demand {
    pub(super) records: usize,
    /// True if the call waits. Only calls for idle tasks do, and the others prefetch.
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

    /// Begins the next call, if one is needed. `idle` tasks wait for a record, and `held` records
    /// wait for a task.
    pub(super) fn next(&mut self, idle: usize, held: usize, now: Instant) -> Option<Demand> {
        self.done.retain(|started| *started + WINDOW > now);
        let ahead = (2 * self.done.len()).min(self.ahead_max).min(self.transferable);
        let missing = (idle + ahead).saturating_sub(held + self.requested).min(RECORDS_MAX);
        // Idle tasks get several calls, because each one has the records of only one partition.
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

    /// Returns the state of a worker on a fast line.
    fn prefetch(ahead_max: usize) -> Prefetch {
        Prefetch { transferable: usize::MAX, ..Prefetch::new(ahead_max) }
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
        let held = |ahead_max, job| most_held(prefetch(ahead_max), job, Duration::ZERO);
        assert_eq!(held(256, Duration::from_micros(10)), 256);
        assert_eq!(held(256, Duration::from_millis(10)), 18);
        assert_eq!(held(256, WINDOW), 0);
        assert_eq!(held(0, Duration::ZERO), 0);
    }

    #[test]
    fn a_worker_on_a_slow_line_leases_ahead_only_what_will_soon_arrive() {
        assert_eq!(most_held(prefetch(256), Duration::ZERO, TRANSFER_MAX / 8), 8);
    }

    #[test]
    fn an_empty_queue_gets_calls_only_for_idle_tasks() {
        let mut prefetch = prefetch(256);
        let now = Instant::now();
        prefetch.on_done(now);
        assert_eq!(prefetch.next(0, 0, now), None);
        let calls: Vec<_> =
            std::iter::from_fn(|| prefetch.next(2 * CALLS_MAX - 2, 0, now)).collect();
        assert_eq!(calls, [Demand { records: 2, waits: true }; CALLS_MAX]);
    }
}
