//! Records the time in the metadata, so that all nodes notice a jump of the clocks: see
//! [`quipu_api::clock`].

use std::time::{Duration, Instant};

use quipu_api::Context;
use quipu_api::clock::read_confirmed;
use quipu_api::tasks::{Failures, Task};
use quipu_engine::cluster::command::{CommandKind, RecordTime};
use quipu_engine::cluster::{RECORD_INTERVAL_MS, Timeline, tick};
use quipu_protocol::types::CLOCK_TOLERANCE_MS;

/// Interval at which the leader of the metadata checks its clock for jumps.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval until the first time is recorded, which must be before the first record of a client.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Records the time in the metadata while this node leads it.
pub(crate) struct Recorder {
    context: Context,
    /// The last time that this node has recorded.
    last: Option<Reading>,
}

impl Recorder {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), last: None }
    }
}

impl Task for Recorder {
    const NAME: &'static str = "clock";
    const EFFECT: &'static str = "no record is deleted by its age";

    /// Records the time in the metadata if this node leads it, and if the interval is over or the
    /// clock has jumped: see `Reading::to_record`.
    async fn step(&mut self) -> Result<(), Failures> {
        let node = self.context.node();
        // `quipu doctor` has a rule of its own for clocks that differ.
        let Ok(now_ms) = read_confirmed(node) else { return Ok(()) };
        if !node.leads_metadata() {
            return Ok(());
        }
        let reading = Reading { at: Instant::now(), now_ms };
        let state = node.state();
        let Some(jumped_ms) = reading.to_record(state.timeline(), self.last) else { return Ok(()) };
        let previous_ms = state.timeline().last_ms;
        let record = RecordTime { previous_ms, now_ms, jumped_ms };
        self.context.propose(CommandKind::RecordTime(record)).await?;
        // After a change of leader, a part of the last interval counts as a jump.
        if jumped_ms > 2 * RECORD_INTERVAL_MS {
            let jumped = Duration::from_millis(jumped_ms.unsigned_abs());
            tracing::warn!(
                ?jumped,
                "old records are kept longer: the clocks have jumped, or the cluster was off"
            );
        }
        self.last = Some(reading);
        Ok(())
    }

    async fn wait(&mut self) {
        let node = self.context.node();
        let is_agreed = node.compare_clocks();
        let is_first = !is_agreed || node.state().timeline().last_ms.is_none();
        tick(if is_first { FIRST_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
    }
}

/// The wall clock and the monotonic clock at the same moment.
#[derive(Debug, Clone, Copy)]
struct Reading {
    at: Instant,
    now_ms: i64,
}

impl Reading {
    /// Returns the jump since the last recorded time, or `None` if the time need not be recorded
    /// yet. `last` is the last time that this node has recorded.
    ///
    /// Without `last`, the time since the last record is unknown. It then counts as a jump, which
    /// deletes records later than necessary but never too early.
    fn to_record(self, timeline: &Timeline, last: Option<Self>) -> Option<i64> {
        let Some(last_ms) = timeline.last_ms else { return Some(0) };
        let own = last.filter(|last| last.now_ms == last_ms);
        let elapsed_ms = own.map_or(0, |own| self.at.duration_since(own.at).as_millis() as i64);
        let jumped_ms = self.now_ms.saturating_sub(last_ms).saturating_sub(elapsed_ms);
        let has_jumped = jumped_ms.saturating_abs() > CLOCK_TOLERANCE_MS;
        let is_due = own.is_none() || has_jumped || elapsed_ms >= RECORD_INTERVAL_MS;
        if !is_due {
            return None;
        }
        // A jump backwards is recorded as no jump.
        Some(if has_jumped { jumped_ms.max(0) } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::types::EARLIEST_TIME_MS;

    use super::*;

    const NOW_MS: i64 = EARLIEST_TIME_MS + 1_000_000;

    #[test]
    fn the_time_is_recorded_regularly_and_after_a_jump() {
        let at = Instant::now();
        let timeline = Timeline { last_ms: Some(NOW_MS), jumps: Vec::new() };
        let last = Some(Reading { at, now_ms: NOW_MS });
        let after = |elapsed_ms: u64, wall_ms: i64| Reading {
            at: at + Duration::from_millis(elapsed_ms),
            now_ms: NOW_MS + wall_ms,
        };
        assert_eq!(after(0, 0).to_record(&Timeline::default(), None), Some(0));
        assert_eq!(after(1_000, 1_000).to_record(&timeline, last), None);
        assert_eq!(after(60_000, 60_100).to_record(&timeline, last), Some(0));
        assert_eq!(after(1_000, 61_000).to_record(&timeline, last), Some(60_000));
        assert_eq!(after(1_000, -61_000).to_record(&timeline, last), Some(0));
        assert_eq!(after(1_000, 61_000).to_record(&timeline, None), Some(61_000));
    }
}
