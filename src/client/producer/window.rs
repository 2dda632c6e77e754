//! Limits the unanswered bytes of a stream to what the network carries in about a second. No I/O.
//!
//! Without a limit, a slow network would queue the whole buffer of a producer. Pings and responses
//! would then be late, and the client would take a busy connection for a dead one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time within which requests should be answered.
const TARGET: Duration = Duration::from_secs(1);
/// The time after which a request no longer counts. It probably waits for a leader, and must not
/// hold up the other partitions.
const COUNTS_FOR: Duration = Duration::from_secs(5);
const BYTES_MIN: usize = 64 << 10;
const BYTES_MAX: usize = 64 << 20;

/// The unanswered requests of a stream, and the limit for their bytes.
///
/// * `bytes` is the size of the requests in `sent`, which is in the order of sending.
#[derive(Debug)]
pub(super) struct Window {
    sent: VecDeque<Sent>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct Sent {
    request_id: u64,
    bytes: usize,
    /// The unanswered bytes after the request was sent, all of which its response waits for.
    load_bytes: usize,
    at: Instant,
}

impl Default for Window {
    fn default() -> Self {
        Self { sent: VecDeque::new(), bytes: 0, bytes_max: BYTES_MIN }
    }
}

impl Window {
    /// Returns `None` if a request can be sent. Otherwise, returns the time at which to ask again
    /// even without a response.
    pub(super) fn blocked_until(&mut self, now: Instant) -> Option<Instant> {
        while let Some(old) = self.sent.pop_front_if(|sent| sent.at + COUNTS_FOR <= now) {
            self.remove(&old, now);
        }
        if self.bytes < self.bytes_max {
            return None;
        }
        self.sent.front().map(|oldest| oldest.at + COUNTS_FOR)
    }

    pub(super) fn on_sent(&mut self, request_id: u64, bytes: usize, now: Instant) {
        self.bytes += bytes;
        self.sent.push_back(Sent { request_id, bytes, load_bytes: self.bytes, at: now });
    }

    pub(super) fn on_response(&mut self, request_id: u64, now: Instant) {
        let index = self.sent.iter().position(|sent| sent.request_id == request_id);
        if let Some(answered) = index.and_then(|index| self.sent.remove(index)) {
            self.remove(&answered, now);
        }
    }

    /// Adapts the limit to the time that a request has taken. The limit at most doubles.
    fn remove(&mut self, sent: &Sent, now: Instant) {
        self.bytes -= sent.bytes;
        let took = now - sent.at;
        let carried = sent.load_bytes as f64 / took.max(TARGET / 2).div_duration_f64(TARGET);
        let carried = (carried as usize).clamp(BYTES_MIN, BYTES_MAX);
        self.bytes_max =
            if took > TARGET { self.bytes_max.min(carried) } else { self.bytes_max.max(carried) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps the window full for 100 requests of 100 kB, and returns the longest wait.
    fn longest_wait(window: &mut Window, bytes_per_second: f64) -> Duration {
        let mut now = Instant::now();
        let mut sent_at = VecDeque::new();
        let mut longest = Duration::ZERO;
        for request_id in 0..100 {
            while window.blocked_until(now).is_none() {
                window.on_sent(request_id + sent_at.len() as u64, 100_000, now);
                sent_at.push_back(now);
            }
            now += Duration::from_secs_f64(100_000.0 / bytes_per_second);
            longest = longest.max(now - sent_at.pop_front().unwrap());
            window.on_response(request_id, now);
        }
        longest
    }

    #[test]
    fn the_window_grows_on_a_fast_network_and_stays_small_on_a_slow_one() {
        let mut window = Window::default();
        longest_wait(&mut window, 1e9);
        assert!(window.bytes_max > 8 << 20, "{}", window.bytes_max);
        let wait = longest_wait(&mut Window::default(), 625e3);
        assert!(wait < TARGET * 3 / 2, "{wait:?}");
    }

    #[test]
    fn a_request_that_waits_for_a_leader_does_not_block_the_others_forever() {
        let now = Instant::now();
        let mut window = Window::default();
        window.on_sent(1, 1 << 20, now);
        assert_eq!(window.blocked_until(now), Some(now + COUNTS_FOR));
        assert_eq!(window.blocked_until(now + COUNTS_FOR), None);
    }
}
