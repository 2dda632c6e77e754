//! Pauses between the attempts of a node.

use std::time::Duration;

use tokio::time::Instant;

/// Pauses between attempts. Each is twice as long as the one before, up to a limit.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Default for Backoff {
    /// The pauses of a request that a client waits for.
    fn default() -> Self {
        Self::new(Duration::from_millis(5), Duration::from_millis(200))
    }
}

impl Backoff {
    /// Creates a backoff whose pauses grow from `min` to `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min }
    }

    pub fn next_pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        pause
    }

    /// Starts again with the shortest pause.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// Waits before another attempt. Returns false if the deadline would be over by then.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub async fn wait(&mut self, deadline: Instant) -> bool {
        let until = Instant::now() + self.next;
        if until >= deadline {
            return false;
        }
        self.next_pause();
        tokio::time::sleep_until(until).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pauses_grow_and_end_with_the_deadline() {
        let deadline = Instant::now() + Duration::from_millis(100);
        let mut backoff = Backoff::default();
        let mut count = 0;
        while backoff.wait(deadline).await {
            count += 1;
        }
        assert!((1..=5).contains(&count), "{count} pauses in 100 ms");
        assert!(backoff.next > backoff.min && backoff.next <= backoff.max);
        backoff.reset();
        assert_eq!(backoff.next_pause(), backoff.min);
    }
}
