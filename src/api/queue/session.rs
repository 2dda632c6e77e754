//! The state that the Receive calls of one stream share.
//!
//! A search for records asks the shard of each partition, and often other nodes. By the time it
//! ends, the worker's last Ack is being committed, and the lease has to wait for the next commit.
//! So a stream stays with a partition for a *turn*, and leases there without a search. The Ack and
//! the lease then reach the same log at the same time.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quipu_protocol::types::{Id, LogId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::progress::partitions::GroupPartition;

/// Length of a turn. The next search gives the other partitions their chance.
const TURN: Duration = Duration::from_millis(250);
/// Time in which each partition gets a turn, on average. Many partitions have shorter turns.
const ROUND: Duration = Duration::from_secs(2);

/// The Receive calls of a stream. A unary call has a session of its own.
#[derive(Debug, Default)]
pub struct Session {
    /// Cancelled when the stream is about to end. Calls then stop waiting for records.
    pub ending: CancellationToken,
    turn: Mutex<Option<Turn>>,
    /// The only partitions from which the worker accepts records. `None` for all partitions.
    logs: Mutex<Option<BTreeSet<LogId>>>,
}

/// The partition that the last search has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Turn {
    queue: Id,
    pub(super) log: LogId,
    /// The offset after the records of the last lease. `None` if there were none.
    pub(super) next_offset: Option<u64>,
    end: Instant,
}

impl Session {
    pub(crate) fn until(ending: CancellationToken) -> Self {
        Self { ending, ..Self::default() }
    }

    /// Lets the next calls lease records only in these partitions.
    pub(crate) fn limit_to(&self, logs: BTreeSet<LogId>) {
        *self.logs.lock().expect("no thread panics with the lock") = Some(logs);
    }

    /// Removes the partitions that [`Self::limit_to`] has excluded.
    pub(super) fn keep_own(&self, partitions: &mut Vec<GroupPartition>) {
        if let Some(logs) = &*self.logs.lock().expect("no thread panics with the lock") {
            partitions.retain(|partition| logs.contains(&partition.target.log));
        }
    }

    /// Returns the turn in a queue, unless it is over.
    pub(super) fn turn(&self, queue: Id, now: Instant) -> Option<Turn> {
        self.lock().filter(|turn| turn.queue == queue && now < turn.end)
    }

    /// Begins a turn in the partition that a search has found, one of `partitions`.
    pub(super) fn begin_turn(&self, queue: Id, log: LogId, partitions: u32, now: Instant) {
        let end = now + TURN.min(ROUND / partitions);
        *self.lock() = Some(Turn { queue, log, next_offset: None, end });
    }

    /// Notes a lease, with the offset of its last record.
    pub(super) fn on_lease(&self, log: LogId, last: Option<u64>) {
        if let Some(turn) = self.lock().as_mut().filter(|turn| turn.log == log) {
            turn.next_offset = last.map(|last| last + 1);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Turn>> {
        self.turn.lock().expect("no thread panics with the lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_ends_in_time_although_its_partition_has_more_records() {
        let session = Session::default();
        let queue = Id::default();
        let start = Instant::now();
        let lease_at = |last, now| {
            session.on_lease(LogId::NIL, last);
            session.turn(queue, now)?.next_offset
        };
        for (partitions, length) in [(4, TURN), (100, ROUND / 100)] {
            session.begin_turn(queue, LogId::NIL, partitions, start);
            assert_eq!(lease_at(None, start), None);
            assert_eq!(lease_at(Some(19), start + length / 2), Some(20));
            assert_eq!(lease_at(Some(29), start + length), None);
            assert_eq!(lease_at(Some(39), start + length), None);
        }
    }
}
