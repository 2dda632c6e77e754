//! The times of periodic work. An idle node spends most of its processor time on waking up, and on
//! visiting its replicas.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::node::Node;
use crate::raft::monotonic_start;

/// The longest pause between two [`Rounds`] of an idle node, for work that has no deadline.
pub const IDLE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Returns the next time that is a multiple of `period`. So all periodic tasks of a process wake up
/// together.
pub fn next_tick(period: Duration) -> Instant {
    let start = Instant::from_std(monotonic_start());
    let now = Instant::now();
    let passed_ns = (now - start).as_nanos() % period.as_nanos().max(1);
    now + (period - Duration::from_nanos(passed_ns as u64).min(period))
}

/// Waits for [`next_tick`].
///
/// Cancel safe: changes nothing.
pub async fn tick(period: Duration) {
    sleep_until(next_tick(period)).await;
}

/// The times at which a task visits all replicas of a node.
///
/// While anything happens to a replica or to the metadata, a round begins in each period. After
/// that, each pause is twice as long as the one before. So work that becomes due some time after
/// the last change waits at most for that time again.
#[derive(Debug)]
pub struct Rounds {
    node: Arc<Node>,
    period: Duration,
    pace: Pace,
    /// The last time that the metadata has recorded, and the number of such times so far.
    recorded_ms: Option<i64>,
    time_records: u64,
}

impl Rounds {
    /// Creates rounds that follow one at the present time.
    pub fn new(node: &Arc<Node>, period: Duration) -> Self {
        Self {
            node: node.clone(),
            period,
            pace: Pace::default(),
            recorded_ms: None,
            time_records: 0,
        }
    }

    /// Waits for the next round, for at least a tick of the period and at most for about
    /// `pause_max`.
    ///
    /// Cancel safe: the next call waits for the same round.
    pub async fn next(&mut self, pause_max: Duration) {
        let ticks_max = pause_max.div_duration_f64(self.period) as u64;
        loop {
            tick(self.period).await;
            let events = self.count_events();
            if self.pace.is_due(events, ticks_max) {
                return;
            }
        }
    }

    /// Returns a number that changes if anything happens to a replica or to the metadata.
    fn count_events(&mut self) -> u64 {
        let state = self.node.state();
        // An idle cluster records the time once a minute.
        let recorded_ms = state.timeline().last_ms;
        self.time_records +=
            u64::from(std::mem::replace(&mut self.recorded_ms, recorded_ms) != recorded_ms);
        let commands = state.applied_index().saturating_sub(self.time_records);
        let counters = self.node.partition_shards().counters();
        commands + counters.changes() + counters.statuses() + self.node.dir().corruption_changes()
    }
}

/// Decides at which ticks a round begins.
#[derive(Debug, Default)]
struct Pace {
    /// Number of events at the last tick.
    events: u64,
    /// Number of ticks from the last event to the last round.
    idle: u64,
    /// Number of ticks since the last round.
    pause: u64,
}

impl Pace {
    /// Counts a tick. Returns true if a round begins.
    fn is_due(&mut self, events: u64, pause_max: u64) -> bool {
        if events != self.events {
            *self = Self { events, idle: 0, pause: 0 };
            return true;
        }
        self.pause += 1;
        let is_due = self.pause >= self.idle.min(pause_max);
        if is_due {
            self.idle += std::mem::take(&mut self.pause);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_until_the_next_event() {
        // The ticks with an event, the longest pause, and the ticks with a round.
        let cases: [(&[u64], u64, &[u64]); 4] = [
            (&[1], 100, &[1, 2, 3, 5, 9, 17]),
            (&[1], 5, &[1, 2, 3, 5, 9, 14, 19]),
            (&[1, 12, 13], 100, &[1, 2, 3, 5, 9, 12, 13, 14, 15, 17]),
            (&[1], 0, &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19]),
        ];
        for (events, pause_max, expected) in cases {
            let mut pace = Pace::default();
            let count = |now: u64| events.iter().filter(|at| **at <= now).count() as u64;
            let rounds: Vec<_> =
                (1..20).filter(|now| pace.is_due(count(*now), pause_max)).collect();
            assert_eq!(rounds, expected, "{events:?}, {pause_max}");
        }
    }

    #[test]
    fn longer_periods_end_with_shorter_ones() {
        let short = Duration::from_millis(250);
        let first = next_tick(short);
        let distance = next_tick(4 * short) - first;
        assert_eq!(distance.as_nanos() % short.as_nanos(), 0);
    }
}
