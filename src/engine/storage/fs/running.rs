//! The system calls that wait for the disk. A disk that hangs returns no error: the calls do not
//! return.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The start of each running call. Free places are `None`.
#[derive(Debug, Default)]
pub(super) struct RunningCalls(Mutex<Vec<Option<Instant>>>);

/// A running call. It ends when this value is dropped.
pub(super) struct RunningCall<'a> {
    calls: &'a RunningCalls,
    place: usize,
}

impl RunningCalls {
    /// Records that a call begins.
    pub(super) fn begin(&self) -> RunningCall<'_> {
        let mut started = self.lock();
        let place = started.iter().position(Option::is_none).unwrap_or(started.len());
        if place == started.len() {
            started.push(None);
        }
        started[place] = Some(Instant::now());
        RunningCall { calls: self, place }
    }

    /// Returns how long the oldest call has been running.
    pub(super) fn oldest(&self) -> Duration {
        self.lock().iter().flatten().min().map_or(Duration::ZERO, Instant::elapsed)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Option<Instant>>> {
        self.0.lock().expect("no holder of the list panics")
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        self.calls.lock()[self.place] = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_running_call_counts() {
        let calls = RunningCalls::default();
        assert_eq!(calls.oldest(), Duration::ZERO);
        let first = calls.begin();
        std::thread::sleep(Duration::from_millis(20));
        let second = calls.begin();
        assert!(calls.oldest() >= Duration::from_millis(20));
        drop(first);
        let third = calls.begin();
        assert_eq!((second.place, third.place), (1, 0), "free places are used again");
        drop((second, third));
        assert_eq!(calls.oldest(), Duration::ZERO);
    }
}
