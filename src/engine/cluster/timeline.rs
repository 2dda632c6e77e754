//! The time of the cluster, without the jumps of its clocks. Depends only on the metadata.
//!
//! A clock that is far ahead of its last known time is wrong, or the cluster was off. Nothing tells
//! the two apart. So data reaches its maximum age only after the cluster has run for that time.
//!
//! The leader of the metadata records the time regularly. If more time has passed on the wall clock
//! than on the monotonic clock, it records a jump.

use prost::Message;
use quipu_protocol::types::CLOCK_TOLERANCE_MS;

/// Interval at which the leader of the metadata records the time.
pub const RECORD_INTERVAL_MS: i64 = 60_000;
/// Maximum number of jumps. The oldest ones are merged.
const JUMPS_MAX: usize = 100;

/// A jump of the clocks to a later time.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ClockJump {
    /// The time before the jump.
    #[prost(int64, tag = "1")]
    pub from_ms: i64,
    /// The difference between the times after and before the jump.
    #[prost(int64, tag = "2")]
    pub by_ms: i64,
}

impl ClockJump {
    pub(super) fn end_ms(self) -> i64 {
        self.from_ms.saturating_add(self.by_ms)
    }

    /// Moves a time back by this jump, unless the time is after the jump.
    pub(super) fn skip(self, time_ms: i64) -> i64 {
        if time_ms < self.end_ms() { time_ms.saturating_sub(self.by_ms) } else { time_ms }
    }
}

/// The last known time of the cluster, and the jumps before it.
///
/// * The jumps are sorted by time and do not overlap. All lie before the last known time.
/// * The age of a record, computed from them, never exceeds the time that the cluster has run
///   since.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Timeline {
    /// The last recorded time. Missing in a new cluster.
    #[prost(int64, optional, tag = "1")]
    pub last_ms: Option<i64>,
    /// The jumps, oldest first.
    #[prost(message, repeated, tag = "2")]
    pub jumps: Vec<ClockJump>,
}

/// Records the time of the cluster: see [`Timeline`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RecordTime {
    /// The last recorded time, as known by the caller.
    #[prost(int64, optional, tag = "1")]
    pub previous_ms: Option<i64>,
    /// The current time, in milliseconds since 1970.
    #[prost(int64, tag = "2")]
    pub now_ms: i64,
    /// The time by which the clocks have jumped ahead since then. Zero without a jump.
    #[prost(int64, tag = "3")]
    pub jumped_ms: i64,
}

impl Timeline {
    /// Records the current time, after a jump of `jumped_ms` since the last recorded time.
    pub(super) fn record(&mut self, now_ms: i64, jumped_ms: i64) {
        // After a correction to an earlier time, later times have never passed.
        for jump in &mut self.jumps {
            jump.by_ms = jump.by_ms.min(now_ms.saturating_sub(jump.from_ms));
        }
        self.jumps.retain(|jump| jump.by_ms > 0);
        if jumped_ms > 0 {
            let from_ms = now_ms.saturating_sub(jumped_ms);
            self.jumps.push(ClockJump { from_ms, by_ms: jumped_ms });
        }
        if self.jumps.len() > JUMPS_MAX {
            let oldest = self.jumps.remove(0);
            self.jumps[0].from_ms = self.jumps[0].from_ms.saturating_sub(oldest.by_ms);
            self.jumps[0].by_ms = self.jumps[0].by_ms.saturating_add(oldest.by_ms);
        }
        self.last_ms = Some(now_ms);
    }

    /// Returns true if `now_ms` continues the recorded time. Until then, the clock may have jumped.
    pub fn is_continued_by(&self, now_ms: i64) -> bool {
        let allowed_ms = 2 * RECORD_INTERVAL_MS + CLOCK_TOLERANCE_MS;
        self.last_ms.is_some_and(|last_ms| now_ms.abs_diff(last_ms) <= allowed_ms.unsigned_abs())
    }

    /// Returns the time at which data was written that reaches the age `age_ms` at `now_ms`.
    pub fn time_before(&self, now_ms: i64, age_ms: u64) -> i64 {
        let jumps = self.jumps.iter().rev();
        jumps.fold(now_ms.saturating_sub_unsigned(age_ms), |time_ms, jump| jump.skip(time_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 24 * 60 * 60 * 1000;
    /// The time of the first record.
    const START: i64 = 1_000 * DAY_MS;

    /// Clocks whose difference to the real time changes.
    #[derive(Default)]
    struct Cluster {
        timeline: Timeline,
        /// The time that the cluster has run.
        ran_ms: i64,
        offset_ms: i64,
        /// Records by the time that the cluster had run, with their append times.
        records: Vec<(i64, i64)>,
    }

    impl Cluster {
        fn now_ms(&self) -> i64 {
            START + self.ran_ms + self.offset_ms
        }

        fn run(&mut self, days: i64) {
            for _ in 0..days * 4 {
                self.records.push((self.ran_ms, self.now_ms()));
                self.ran_ms += DAY_MS / 4;
                self.timeline.record(self.now_ms(), 0);
            }
        }

        /// Changes the difference between the clocks and the time that the cluster has run.
        fn jump(&mut self, days: i64) {
            self.offset_ms += days * DAY_MS;
            self.timeline.record(self.now_ms(), (days * DAY_MS).max(0));
        }

        /// Returns the age in days of the youngest record that a topic deletes, and of the oldest
        /// one that it keeps.
        fn ages(&self, retention_days: i64) -> (i64, i64) {
            let before = self.timeline.time_before(self.now_ms(), (retention_days * DAY_MS) as u64);
            // As in a log, a record expires with all earlier ones.
            let kept = self
                .records
                .iter()
                .position(|(_, time_ms)| *time_ms >= before)
                .unwrap_or(self.records.len());
            let age = |(ran_ms, _): &(i64, i64)| (self.ran_ms - ran_ms) / DAY_MS;
            let deleted = self.records[..kept].last().map_or(i64::MAX, age);
            (deleted, self.records.get(kept).map_or(0, age))
        }
    }

    #[test]
    fn records_expire_after_the_cluster_has_run_for_their_age() {
        let mut cluster = Cluster::default();
        cluster.run(10);
        assert_eq!(cluster.ages(7), (7, 7));
        cluster.jump(400);
        for _ in 0..20 {
            assert_eq!(cluster.ages(7), (7, 7), "after {} days", cluster.ran_ms / DAY_MS);
            cluster.run(1);
        }
    }

    #[test]
    fn a_corrected_clock_delays_no_later_deletion() {
        let mut cluster = Cluster::default();
        cluster.run(10);
        cluster.jump(400);
        cluster.run(1);
        cluster.jump(-400);
        assert!(cluster.ages(7).0 >= 7);
        cluster.run(30);
        assert!(cluster.timeline.jumps.iter().all(|jump| jump.by_ms <= DAY_MS));
        assert_eq!(cluster.timeline.time_before(cluster.now_ms(), 0), cluster.now_ms());
    }

    #[test]
    fn no_sequence_of_jumps_deletes_a_record_too_early() {
        let mut seed = 7_u64;
        let mut random = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % below
        };
        for _ in 0..200 {
            let mut cluster = Cluster::default();
            for _ in 0..150 {
                cluster.run(random(3) as i64);
                cluster.jump(random(60) as i64 - 20);
                let (deleted, _) = cluster.ages(7);
                assert!(deleted >= 7, "{deleted} days, after {:?}", cluster.timeline);
            }
            assert!(cluster.timeline.jumps.len() <= JUMPS_MAX);
        }
    }
}
