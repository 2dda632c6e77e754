//! Limits a rate of bytes, for the quotas of users and for links.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

/// A token bucket that can go into debt. A batch cannot be split, so a batch of any size passes,
/// and the next batch waits until the debt is paid.
#[derive(Debug, Default)]
pub struct RateLimit {
    /// The time for which an unused rate is saved.
    burst: Duration,
    bucket: Mutex<Bucket>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// Zero for no limit.
    bytes_per_second: u64,
    /// The bytes that the rate has not covered yet, including the burst.
    used_bytes: f64,
    updated_at: Option<Instant>,
}

impl RateLimit {
    pub(crate) fn with_burst(burst: Duration) -> Self {
        Self { burst, ..Self::default() }
    }

    /// Changes the rate. Zero removes the limit.
    pub fn set(&self, bytes_per_second: u64) {
        self.lock().bytes_per_second = bytes_per_second;
    }

    /// Counts bytes. Returns the time until further bytes may pass.
    pub fn add(&self, bytes: u64) -> Duration {
        self.add_at(bytes, Instant::now())
    }

    fn add_at(&self, bytes: u64, now: Instant) -> Duration {
        let mut bucket = self.lock();
        if bucket.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let rate = bucket.bytes_per_second as f64;
        let before = bucket.updated_at.unwrap_or(now);
        bucket.updated_at = Some(now.max(before));
        let covered = now.saturating_duration_since(before).as_secs_f64() * rate;
        bucket.used_bytes = (bucket.used_bytes - covered).max(0.0) + bytes as f64;
        Duration::from_secs_f64(bucket.used_bytes / rate).saturating_sub(self.burst)
    }

    fn lock(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().expect("no thread panics with the lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_debt_is_paid_at_the_current_rate_and_only_the_burst_is_saved() {
        let second = Duration::from_secs(1);
        let limit = RateLimit::with_burst(second);
        let start = Instant::now();
        assert_eq!(limit.add_at(5_000, start), Duration::ZERO);
        limit.set(1_000);
        assert_eq!(limit.add_at(1_000, start), Duration::ZERO);
        assert_eq!(limit.add_at(2_000, start), 2 * second);
        assert_eq!(limit.add_at(8_000, start + 60 * second), 7 * second);
        limit.set(4_000);
        assert_eq!(limit.add_at(0, start + 60 * second), second);
    }
}
