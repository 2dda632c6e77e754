//! Limits the data that a node receives through a link.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// A maximum number of bytes per second, shared by all copies of a link on this node.
#[derive(Debug, Default)]
pub(super) struct RateLimit(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Zero for no limit.
    bytes_per_second: u64,
    /// When the limit allows more data.
    free_at: Option<Instant>,
}

impl RateLimit {
    pub(super) fn set(&self, bytes_per_second: u64) {
        self.0.lock().expect("no thread panics with the lock").bytes_per_second = bytes_per_second;
    }

    /// Counts received bytes. Waits until more may be received.
    pub(super) async fn wait(&self, bytes: u64) {
        if let Some(free_at) = self.count(bytes, Instant::now()) {
            sleep_until(free_at).await;
        }
    }

    fn count(&self, bytes: u64, now: Instant) -> Option<Instant> {
        let mut inner = self.0.lock().expect("no thread panics with the lock");
        if inner.bytes_per_second == 0 {
            return None;
        }
        let time = Duration::from_secs_f64(bytes as f64 / inner.bytes_per_second as f64);
        let free_at = inner.free_at.map_or(now, |free_at| free_at.max(now)) + time;
        inner.free_at = Some(free_at);
        Some(free_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_copies_share_the_limit() {
        let limit = RateLimit::default();
        let start = Instant::now();
        let second = Duration::from_secs(1);
        assert_eq!(limit.count(5_000, start), None);
        limit.set(1_000);
        assert_eq!(limit.count(1_000, start), Some(start + second));
        assert_eq!(limit.count(2_000, start), Some(start + 3 * second));
        assert_eq!(limit.count(1_000, start + 9 * second), Some(start + 10 * second));
    }
}
