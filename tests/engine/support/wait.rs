//! Waits for conditions.
//!
//! A test that sleeps for a fixed time fails on a slow machine, and wastes time on a fast one. So
//! tests poll for the condition that they need. The time limit only ends a test that would hang.

use std::fmt::Debug;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// The time limit of a wait. A wait that succeeds should need far less, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The result of one poll. `true`, `Some` and `Ok` end a wait.
pub trait Polled {
    type Value;

    /// Returns the value, or a description of the state that the poll has found instead.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Polled for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).ok_or_else(|| "false".to_owned())
    }
}

impl<T> Polled for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Debug> Polled for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

/// Calls `poll` until it succeeds, and returns its value. `what` completes "waiting for".
///
/// # Panics
/// After [`TIMEOUT`], with the result of the last poll.
pub async fn wait_for<P: Polled>(what: &str, poll: impl AsyncFnMut() -> P) -> P::Value {
    Wait::new(what).until(poll).await.unwrap_or_else(|error| panic!("{error}"))
}

/// Like [`wait_for`], but blocks the thread.
#[track_caller]
pub fn block_until<P: Polled>(what: &str, poll: impl FnMut() -> P) -> P::Value {
    Wait::new(what).block_until(poll).unwrap_or_else(|error| panic!("{error}"))
}

/// A wait that returns an error instead of a panic, or that has its own time limit.
///
/// A wait that succeeds after more than half of its limit prints a warning, because it will
/// probably fail on a slower machine.
pub struct Wait {
    what: String,
    limit: Duration,
    started: Instant,
}

impl Wait {
    pub fn new(what: &str) -> Self {
        Self::with_limit(what, TIMEOUT)
    }

    pub fn with_limit(what: &str, limit: Duration) -> Self {
        Self { what: what.to_owned(), limit, started: Instant::now() }
    }

    /// Calls `poll` until it succeeds, and returns its value.
    ///
    /// # Errors
    /// The time limit has passed. The message has the result of the last poll.
    pub async fn until<P: Polled>(self, mut poll: impl AsyncFnMut() -> P) -> Result<P::Value> {
        loop {
            let pause = match poll().await.into_result() {
                Ok(value) => return Ok(value),
                Err(found) => self.next_pause(&found)?,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Like [`Self::until`], but blocks the thread.
    pub fn block_until<P: Polled>(self, mut poll: impl FnMut() -> P) -> Result<P::Value> {
        loop {
            match poll().into_result() {
                Ok(value) => return Ok(value),
                Err(found) => std::thread::sleep(self.next_pause(&found)?),
            }
        }
    }

    /// Pauses a loop that does more than poll. `found` is the reason for another round.
    ///
    /// # Errors
    /// The time limit has passed.
    pub async fn pause(&self, found: impl Debug) -> Result<()> {
        let pause = self.next_pause(&format!("{found:?}"))?;
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Returns a tenth of the time so far. So short waits end promptly, and long ones poll seldom.
    fn next_pause(&self, found: &str) -> Result<Duration> {
        let Self { what, limit, started } = self;
        let waited = started.elapsed();
        ensure!(waited < *limit, "timed out after {limit:?} while waiting for {what}: {found}");
        Ok((waited / 10).clamp(PAUSE_MIN, PAUSE_MAX))
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let Self { what, limit, started } = &*self;
        let waited = started.elapsed();
        if waited > *limit / 2 {
            let thread = std::thread::current();
            let test = thread.name().unwrap_or("a test");
            // The test runner would hide the output of `eprintln!` if the test passes.
            let line = format!("SLOW: {test} waited {waited:.0?} of {limit:?} for {what}\n");
            let _ = std::io::stderr().write_all(line.as_bytes());
        }
    }
}
