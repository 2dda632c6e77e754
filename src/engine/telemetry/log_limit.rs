//! Limits the number of log lines.

use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Time between two log lines about an event.
const INTERVAL: Duration = Duration::from_secs(10);

/// Limits the log lines about an event that clients can cause at any rate.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    logged_at: Option<Instant>,
    count: u64,
}

impl LogLimit {
    /// Counts an event. Returns the number of events since the last log line if another one is due.
    pub fn count(&self) -> Option<u64> {
        let mut events = self.0.lock().expect("no thread panics with the lock");
        events.count += 1;
        if events.logged_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return None;
        }
        events.logged_at = Some(Instant::now());
        Some(std::mem::take(&mut events.count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_after_the_first_one_are_counted() {
        let limit = LogLimit::default();
        assert_eq!((limit.count(), limit.count()), (Some(1), None));
        limit.0.lock().unwrap().logged_at = None;
        assert_eq!(limit.count(), Some(2));
    }
}
