//! The time of new entries, and the start of the monotonic time.
//!
//! # Invariants
//! * A leader writes the time on which a majority of the nodes agrees. Otherwise, one slow clock
//!   could make records look old enough for retention to delete them.
//! * Without such an agreement, append times never decrease and never precede the last time
//!   recorded in the metadata. The second bound protects the first records of a partition.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use quipu_protocol::types::now_ms;

use crate::raft::state_machine::Clock;

/// Stands for an unknown time.
const UNKNOWN: i64 = i64::MIN;

/// Returns the time from which all shards and periodic tasks of this process count. So they wake up
/// together.
pub(crate) fn monotonic_start() -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START
}

/// The time on which a majority of the nodes agrees. Clones share it.
///
/// A leader with a wrong clock would otherwise write wrong times, and records would expire too
/// early. So the wall clock of this node counts only at the moments when it is compared with those
/// of the others.
#[derive(Debug, Clone)]
pub struct AgreedClock {
    started: Instant,
    /// The time at `started`, in milliseconds since 1970.
    started_ms: Arc<AtomicI64>,
    /// The last time that the cluster has recorded.
    recorded_ms: Arc<AtomicI64>,
}

impl Default for AgreedClock {
    /// Returns a clock that agrees with the wall clock.
    fn default() -> Self {
        let clock = Self {
            started: Instant::now(),
            started_ms: Arc::default(),
            recorded_ms: Arc::default(),
        };
        clock.set_ahead_ms(Some(0));
        clock
    }
}

impl AgreedClock {
    /// Sets how far the wall clock is ahead now, in milliseconds. `None` if that is not known.
    pub fn set_ahead_ms(&self, ahead_ms: Option<i64>) {
        let started_ms = ahead_ms.map(|ahead_ms| {
            let agreed_ms = now_ms().saturating_sub(ahead_ms);
            agreed_ms.saturating_sub(self.elapsed_ms())
        });
        self.started_ms.store(started_ms.unwrap_or(UNKNOWN), Relaxed);
    }

    /// Sets the last time that the cluster has recorded in its metadata.
    pub fn set_recorded_ms(&self, recorded_ms: i64) {
        self.recorded_ms.store(recorded_ms, Relaxed);
    }

    /// Returns the time in milliseconds since 1970. While it is unknown, that is the wall clock.
    pub fn wall_ms(&self) -> i64 {
        self.agreed_ms().unwrap_or_else(now_ms)
    }

    /// Returns the time of new entries while no majority agrees on one.
    ///
    /// DURABILITY: append times do not fall without an agreement, but the first record of a log has
    /// no earlier time to keep. With a late clock, that record would be so old that retention
    /// deletes it.
    fn unconfirmed_ms(&self) -> i64 {
        now_ms().max(self.recorded_ms.load(Relaxed))
    }

    fn agreed_ms(&self) -> Option<i64> {
        let started_ms = Some(self.started_ms.load(Relaxed)).filter(|ms| *ms != UNKNOWN)?;
        Some(started_ms.saturating_add(self.elapsed_ms()))
    }

    fn elapsed_ms(&self) -> i64 {
        self.started.elapsed().as_millis() as i64
    }

    /// Returns the time. The monotonic one begins at [`monotonic_start`].
    pub(super) fn now(&self) -> Clock {
        let agreed_ms = self.agreed_ms();
        Clock {
            monotonic_ms: monotonic_start().elapsed().as_millis() as u64,
            wall_ms: agreed_ms.unwrap_or_else(|| self.unconfirmed_ms()),
            is_agreed: agreed_ms.is_some(),
        }
    }
}
