//! The circuit breaker of a queue in one partition.
//!
//! While the service behind a queue is down, every delivery fails, and all records would become
//! dead letters. So after several records in a row have failed, the breaker *opens*: the queue
//! delivers only one record in five seconds, as a *probe*, and failures no longer count as
//! attempts. The first success closes the breaker.
//!
//! # Invariants
//! * An open breaker prefers new records as probes, because the records that opened it may all be
//!   bad and would keep it open forever.

use prost::Message;

use super::command::LeaseRecords;

/// Time between two probes.
const PROBE_INTERVAL_MS: u64 = 5_000;

/// A circuit breaker. All times are those of the queue.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Breaker {
    /// The number of failed records that opens the breaker. Not 0.
    #[prost(uint32, tag = "1")]
    limit: u32,
    /// The number of records that have failed since the last success.
    #[prost(uint32, tag = "2")]
    failed: u32,
    #[prost(uint64, tag = "3")]
    probe_at_ms: u64,
    /// The offsets of the records that `failed` counts, sorted.
    #[prost(uint64, repeated, tag = "5")]
    failed_offsets: Vec<u64>,
}

impl Breaker {
    /// Returns the breaker after a command. The limit 0 removes the breaker.
    pub(super) fn after(known: Option<Self>, command: &LeaseRecords) -> Option<Self> {
        let limit = command.breaker_failures;
        if limit == 0 {
            return None;
        }
        Some(Self { limit, ..known.unwrap_or_default() })
    }

    pub(super) fn is_open(&self) -> bool {
        self.failed >= self.limit
    }

    /// Returns the time until the queue may deliver a record.
    pub(super) fn wait_ms(&self, now_ms: u64) -> u64 {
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
        self.failed_offsets.clear();
    }

    /// Notes the failure of a record. Returns true if the failure counts as an attempt.
    ///
    /// Each record counts once between two successes. Otherwise, one bad record would open the
    /// breaker, and would never become a dead letter.
    pub(super) fn on_failure(&mut self, offset: u64) -> bool {
        if self.is_open() {
            return false;
        }
        if let Err(place) = self.failed_offsets.binary_search(&offset) {
            self.failed_offsets.insert(place, offset);
            self.failed += 1;
        }
        true
    }
}
