//! Tracks the leadership transfers of this node, and delays the next one after a failure.
//!
//! A partition accepts no records while its leader waits for a successor. So a node that does not
//! take over gets no further transfers for a while, longer after each failure.

use std::collections::HashMap;
use std::time::Duration;

use quipu_api::peer::Backoff;
use quipu_engine::cluster::Leader;
use quipu_protocol::types::{LogId, NodeId};
use tokio::time::Instant;

/// Pause after the first failure. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The leadership transfers of a node. Raft limits their time.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    begun: HashMap<LogId, Transfer>,
    failed: HashMap<NodeId, Failure>,
}

#[derive(Debug, Clone, Copy)]
struct Transfer {
    to: NodeId,
    term: u64,
    begun_at: Instant,
}

#[derive(Debug, Clone, Copy)]
struct Failure {
    backoff: Backoff,
    until: Instant,
}

impl Transfers {
    /// Returns true if the leadership of a partition may be transferred to `to` now. This node
    /// leads it in `term`, and no transfer is in progress. So an earlier one in the same term has
    /// failed.
    pub(crate) fn may_begin(&mut self, log: LogId, term: u64, to: NodeId, now: Instant) -> bool {
        if let Some(earlier) = self.begun.remove(&log).filter(|earlier| earlier.term == term) {
            self.note_failure(log, earlier, now);
        }
        self.failed.get(&to).is_none_or(|failure| now >= failure.until)
    }

    /// Records a transfer to `to`, started while this node leads the partition in `term`.
    pub(crate) fn begin(&mut self, log: LogId, term: u64, to: NodeId, now: Instant) {
        self.begun.insert(log, Transfer { to, term, begun_at: now });
    }

    /// Checks which transfers have ended with a new leader. Only the chosen node is a success.
    pub(crate) fn follow_up(&mut self, leader: impl Fn(LogId) -> Option<Leader>, now: Instant) {
        let mut ended = Vec::new();
        for (log, transfer) in &self.begun {
            if let Some(leader) = leader(*log)
                && leader.term > transfer.term
            {
                ended.push((*log, leader.node));
            }
        }
        for (log, leader) in ended {
            match self.begun.remove(&log) {
                Some(transfer) if transfer.to != leader => self.note_failure(log, transfer, now),
                _ => drop(self.failed.remove(&leader)),
            }
        }
    }

    /// Forgets the transfers of logs for which `is_here` returns false.
    pub(crate) fn retain(&mut self, is_here: impl Fn(LogId) -> bool) {
        self.begun.retain(|log, _| is_here(*log));
    }

    /// Delays the next transfer to a node that did not take over.
    fn note_failure(&mut self, log: LogId, transfer: Transfer, now: Instant) {
        let before = self.failed.get(&transfer.to).copied();
        // Several transfers can run at once. They count as one failure.
        if before.is_none_or(|failure| transfer.begun_at >= failure.until) {
            let first = Backoff::new(PAUSE_MIN, PAUSE_MAX);
            let mut backoff = before.map_or(first, |failure| failure.backoff);
            let pause = backoff.next_pause();
            tracing::warn!(%log, to = %transfer.to, ?pause, "a node did not take over");
            self.failed.insert(transfer.to, Failure { backoff, until: now + pause });
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const TERM: u64 = 5;
    const TO: NodeId = NodeId(2);

    fn log(id: u128) -> LogId {
        LogId(Uuid::from_u128(id))
    }

    #[test]
    fn the_pause_after_failed_transfers_grows() {
        let mut transfers = Transfers::default();
        let mut now = Instant::now();
        for pause in [PAUSE_MIN, PAUSE_MIN * 2, PAUSE_MIN * 4] {
            for id in [1, 2] {
                assert!(transfers.may_begin(log(id), TERM, TO, now));
                transfers.begin(log(id), TERM, TO, now);
            }
            assert!(!transfers.may_begin(log(1), TERM, TO, now), "this node still leads");
            assert!(!transfers.may_begin(log(2), TERM, TO, now));
            now += pause - Duration::from_millis(1);
            assert!(!transfers.may_begin(log(1), TERM, TO, now));
            assert!(transfers.may_begin(log(1), TERM, NodeId(3), now));
            now += Duration::from_millis(1);
        }
    }

    #[test]
    fn only_the_chosen_node_makes_a_transfer_a_success() {
        let mut transfers = Transfers::default();
        let now = Instant::now();
        let mut transfer = |leader: Option<Leader>| {
            transfers.begin(log(1), TERM, TO, now);
            transfers.follow_up(|_| leader, now);
            transfers.may_begin(log(2), TERM, TO, now)
        };
        assert!(transfer(None), "an election is open");
        assert!(transfer(Some(Leader { node: NodeId(1), term: TERM })), "nothing has changed yet");
        assert!(!transfer(Some(Leader { node: NodeId(3), term: TERM + 1 })));
        assert!(transfer(Some(Leader { node: TO, term: TERM + 1 })));
    }
}
