//! Limits the data that a node sends to new replicas.

use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Data that may be sent at once after a pause. A follower whose read was refused requests it again
/// with its next heartbeat, so this must be longer than the heartbeat interval.
const BURST: Duration = Duration::from_millis(500);

/// A maximum number of bytes per second, shared by all shards.
#[derive(Debug, Default)]
pub struct CatchUpRate(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Zero for no limit.
    bytes_per_second: u64,
    /// The time at which all sent data is within the limit.
    paid_at: Option<Instant>,
}

impl CatchUpRate {
    /// Sets the limit. Zero for none.
    pub fn set(&self, bytes_per_second: u64) {
        self.0.lock().expect("no thread panics with the lock").bytes_per_second = bytes_per_second;
    }

    /// Counts sent data.
    pub fn count(&self, bytes: usize, now: Instant) {
        let mut inner = self.0.lock().expect("no thread panics with the lock");
        if inner.bytes_per_second > 0 {
            let time = Duration::from_secs_f64(bytes as f64 / inner.bytes_per_second as f64);
            inner.paid_at = Some(inner.paid_at.map_or(now, |paid_at| paid_at.max(now)) + time);
        }
    }

    /// Returns true if no more data may be sent for now.
    pub fn is_exceeded(&self, now: Instant) -> bool {
        let inner = self.0.lock().expect("no thread panics with the lock");
        inner.bytes_per_second > 0 && inner.paid_at.is_some_and(|paid_at| paid_at > now + BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_sent_at_the_configured_rate() {
        let rate = CatchUpRate::default();
        let start = Instant::now();
        rate.count(1_000_000, start);
        assert!(!rate.is_exceeded(start), "there is no limit");
        rate.set(1_000);
        let mut sent = 0;
        for ms in (0..10_000).step_by(100) {
            let now = start + Duration::from_millis(ms);
            while !rate.is_exceeded(now) {
                rate.count(100, now);
                sent += 100;
            }
        }
        assert!((10_000..=11_000).contains(&sent), "{sent} bytes in ten seconds");
    }
}
