//! Retry policies: backoff with full jitter, a budget for all retries, and a circuit breaker.
//!
//! All types are pure. Time and randomness are arguments. Only [`random_number`] draws one.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::time::{Duration, Instant};

use super::{ErrorDetail, ErrorReason};

/// The upper limit of a pause.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The number of `NOT_LEADER` errors that are followed without a pause. Two nodes may name each
/// other.
const HINTS_MAX: u32 = 2;

/// The pauses between the attempts of one request.
///
/// Each pause is random, from zero to a bound that doubles with each attempt ("full jitter"). So
/// clients that failed at the same time do not retry at the same time. See Brooker, "Exponential
/// Backoff And Jitter".
#[derive(Debug)]
pub(super) struct Backoff {
    bound: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { bound: BACKOFF_MIN }
    }
}

impl Backoff {
    /// Returns the next pause: `fraction` (0 to 1) of the bound. If the server sent `retry_after`,
    /// the pause is at least that long, up to [`BACKOFF_MAX`].
    pub(super) fn next(&mut self, fraction: f64, retry_after: Option<Duration>) -> Duration {
        let pause = self.bound.mul_f64(fraction);
        self.bound = (self.bound * 2).min(BACKOFF_MAX);
        retry_after.map_or(pause, |minimum| pause.max(minimum.min(BACKOFF_MAX)))
    }
}

/// The failed attempts at a request or a stream since the last success.
///
/// * `hints` is the number of pauses that were left out.
/// * `since` is the time of the first failure.
#[derive(Debug, Default)]
pub(super) struct Failures {
    backoff: Backoff,
    hints: u32,
    since: Option<Instant>,
}

impl Failures {
    /// Adds a failure. Returns the time since the first one.
    pub(super) fn add(&mut self, now: Instant) -> Duration {
        now.duration_since(*self.since.get_or_insert(now))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.since.is_none()
    }

    /// Forgets all failures after a success. Returns true if there were any.
    pub(super) fn clear(&mut self) -> bool {
        !self.is_empty() && std::mem::take(self).since.is_some()
    }

    /// Returns the pause before the next attempt. There is none if the server named the leader,
    /// unless this happens too often.
    pub(super) fn next_pause(&mut self, failure: &ErrorDetail, names_leader: bool) -> Duration {
        self.add(Instant::now());
        if names_leader && self.hints < HINTS_MAX {
            self.hints += 1;
            return Duration::ZERO;
        }
        if failure.reason == ErrorReason::NotPrimary {
            // A refusal costs the standby nothing, and a takeover should be noticed quickly.
            self.backoff = Backoff::default();
        }
        self.backoff.next(random_fraction(), failure.retry_after)
    }
}

/// Returns a random number.
pub(super) fn random_number() -> u64 {
    // Each `RandomState` has new random keys.
    RandomState::new().build_hasher().finish()
}

/// Returns a random number from 0 to 1.
pub(super) fn random_fraction() -> f64 {
    f64::from(random_number() as u32) / f64::from(u32::MAX)
}

/// A token bucket for the retries of a client. It is refilled with time and with each success.
///
/// It limits the load that retries add to a cluster in which all requests fail.
///
/// * `tokens` is at most `TOKENS_MAX`. A retry withdraws one token.
#[derive(Debug)]
pub(super) struct Budget {
    tokens: f64,
    updated: Instant,
}

impl Budget {
    const TOKENS_MAX: f64 = 100.0;
    const TOKENS_PER_SECOND: f64 = 10.0;
    const TOKENS_PER_SUCCESS: f64 = 0.1;

    pub(super) fn new(now: Instant) -> Self {
        Self { tokens: Self::TOKENS_MAX, updated: now }
    }

    /// Adds the tokens for a successful request.
    pub(super) fn deposit(&mut self) {
        self.tokens = (self.tokens + Self::TOKENS_PER_SUCCESS).min(Self::TOKENS_MAX);
    }

    /// Withdraws one token. Returns false if there is none.
    pub(super) fn try_withdraw(&mut self, now: Instant) -> bool {
        let passed = now.saturating_duration_since(self.updated).as_secs_f64();
        self.tokens = (self.tokens + passed * Self::TOKENS_PER_SECOND).min(Self::TOKENS_MAX);
        self.updated = now;
        let is_granted = self.tokens >= 1.0;
        if is_granted {
            self.tokens -= 1.0;
        }
        is_granted
    }
}

/// A circuit breaker, which stops calls to a node that does not answer.
///
/// A failure opens the breaker for a time that doubles with each further failure. After this time
/// the breaker allows one call as a probe. A success closes the breaker.
///
/// * Many calls over one connection fail together. While the breaker is open, only the failure of a
///   probe counts.
#[derive(Debug, Default)]
pub(super) struct Breaker {
    failures: u32,
    open_until: Option<Instant>,
    is_probing: bool,
}

impl Breaker {
    const OPEN_MIN: Duration = Duration::from_millis(500);
    const OPEN_MAX: Duration = Duration::from_secs(15);
    /// The time after `open_until` until the node again gets calls that any node can answer.
    const PROBATION: Duration = Duration::from_secs(10);

    /// Returns true if a call may be sent to the node. After the end of the open time, the first
    /// caller sends the probe, and the breaker stays open for other calls.
    pub(super) fn allow(&mut self, now: Instant) -> bool {
        match self.open_until {
            None => true,
            Some(until) if now < until => false,
            Some(_) => {
                self.open_until = Some(now + self.open_for());
                self.is_probing = true;
                true
            }
        }
    }

    /// Returns true if the node may get calls that any node can answer.
    pub(super) fn is_closed(&self, now: Instant) -> bool {
        self.open_until.is_none_or(|until| now >= until + Self::PROBATION)
    }

    /// Returns the time of the next probe, or `None` if the breaker is closed.
    pub(super) fn passes_at(&self) -> Option<Instant> {
        self.open_until
    }

    pub(super) fn on_success(&mut self) {
        *self = Self::default();
    }

    pub(super) fn on_failure(&mut self, now: Instant) {
        let is_open = self.open_until.is_some_and(|until| now < until);
        if is_open && !self.is_probing {
            return;
        }
        self.failures = self.failures.saturating_add(1);
        self.is_probing = false;
        self.open_until = Some(now + self.open_for());
    }

    fn open_for(&self) -> Duration {
        let doublings = self.failures.saturating_sub(1).min(5);
        (Self::OPEN_MIN * (1 << doublings)).min(Self::OPEN_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_upper_bound_of_pauses_doubles() {
        let mut backoff = Backoff::default();
        let bounds: Vec<_> = (0..9).map(|_| backoff.next(1.0, None).as_millis()).collect();
        assert_eq!(bounds, [50, 100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        assert_eq!(Backoff::default().next(0.0, None), Duration::ZERO);
    }

    #[test]
    fn the_pause_of_the_server_is_used_up_to_the_limit() {
        let pause = |secs| Backoff::default().next(0.5, Some(Duration::from_secs(secs)));
        assert_eq!(pause(2), Duration::from_secs(2));
        assert_eq!(pause(3600), BACKOFF_MAX);
    }

    #[test]
    fn the_budget_is_used_up_if_no_request_succeeds() {
        let start = Instant::now();
        let mut budget = Budget::new(start);
        let granted = (0..1000).filter(|_| budget.try_withdraw(start)).count();
        assert_eq!(granted, 100);
        assert!(budget.try_withdraw(start + Duration::from_millis(101)));
        assert!(!budget.try_withdraw(start + Duration::from_millis(101)));
        (0..11).for_each(|_| budget.deposit());
        assert!(budget.try_withdraw(start + Duration::from_millis(101)));
    }

    #[test]
    fn a_breaker_opens_probes_and_closes() {
        let start = Instant::now();
        let mut breaker = Breaker::default();
        assert!(breaker.allow(start) && breaker.is_closed(start));
        breaker.on_failure(start);
        assert!(!breaker.allow(start));
        let later = start + Duration::from_secs(1);
        assert!(breaker.allow(later), "a probe");
        assert!(!breaker.allow(later), "only one");
        assert!(!breaker.is_closed(later) && breaker.is_closed(later + Duration::from_secs(11)));
        breaker.on_success();
        assert!(breaker.allow(later) && breaker.allow(later) && breaker.is_closed(later));
    }

    #[test]
    fn concurrent_failures_count_once_and_a_failed_probe_counts_again() {
        let start = Instant::now();
        let mut breaker = Breaker::default();
        (0..20).for_each(|_| breaker.on_failure(start));
        assert_eq!(breaker.passes_at(), Some(start + Breaker::OPEN_MIN));
        let later = start + Breaker::OPEN_MIN;
        assert!(breaker.allow(later));
        (0..20).for_each(|_| breaker.on_failure(later));
        assert_eq!(breaker.passes_at(), Some(later + Breaker::OPEN_MIN * 2));
    }

    #[test]
    fn random_fractions_spread() {
        let drawn: Vec<_> = (0..100).map(|_| random_fraction()).collect();
        assert!(drawn.iter().all(|fraction| (0.0..=1.0).contains(fraction)));
        assert!(drawn.iter().any(|f| *f < 0.5) && drawn.iter().any(|f| *f > 0.5));
    }
}
