//! The circuit breaker of a queue in one partition.
//!
//! While the service behind a queue is down, every delivery fails, and all records would become dead
//! letters. So after several records in a row have failed, the breaker *opens*: the queue delivers
//! only one record in five seconds, as a *probe*, and failures no longer count as attempts. The first
//! success closes the breaker.

use prost::Message;

/// Time between two probes.
const PROBE_INTERVAL_MS: u64 = 5_000;

/// A circuit breaker. All times are those of the queue.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Breaker {
    /// The number of failed records that opens the breaker. Not 0.
    #[prost(uint32, tag = "1")]
    limit: u32,
    /// The number of records that have failed for the first time since the last success.
    #[prost(uint32, tag = "2")]
    failed: u32,
    #[prost(uint64, tag = "3")]
    probe_at_ms: u64,
}

impl Breaker {
    /// Returns the breaker after a command with this limit. The limit 0 removes the breaker.
    pub(super) fn with_limit(known: Option<Self>, limit: u32) -> Option<Self> {
        (limit > 0).then(|| Self { limit, ..known.unwrap_or_default() })
    }

    pub(super) fn is_open(self) -> bool {
        self.failed >= self.limit
    }

    /// Returns the time until the queue may deliver a record.
    pub(super) fn wait_ms(self, now_ms: u64) -> u64 {
        if self.is_open() { self.probe_at_ms.saturating_sub(now_ms) } else { 0 }
    }

    pub(super) fn on_lease(&mut self, now_ms: u64) {
        self.probe_at_ms = now_ms.saturating_add(PROBE_INTERVAL_MS);
    }

    /// Allows another probe at once, because no worker has seen the leased record.
    pub(super) fn on_undelivered(&mut self) {
        self.probe_at_ms = 0;
    }

    pub(super) fn on_success(&mut self) {
        self.failed = 0;
    }

    /// Notes the failure of a record. Returns true if the failure counts as an attempt.
    ///
    /// Retries do not open the breaker. Otherwise, one bad record would never become a dead letter.
    pub(super) fn on_failure(&mut self, earlier_failures: u32) -> bool {
        let is_closed = !self.is_open();
        self.failed += u32::from(is_closed && earlier_failures == 0);
        is_closed
    }
}
