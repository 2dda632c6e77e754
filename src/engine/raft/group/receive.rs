//! Receives messages from other replicas.
//!
//! Invalid messages would violate assumptions of the library. They are dropped as if they were
//! lost.
//!
//! # Invariants
//! * A replica that has lost its last entries votes only for candidates that hold them, because
//!   they may have been acknowledged.

use super::Group;
use crate::raft::Fault;
use crate::raft::error::Dropped;
use crate::raft::hard_state::LostTailVote;
use crate::raft::log_view::LogConflict;
use crate::raft::message::{MessageKind, PeerMessage, SnapshotBody};
use crate::storage::{Entry, EntryHeader};

impl Group {
    /// Processes a message from another replica.
    ///
    /// # Errors
    /// The reason for dropping the message. Nothing has changed, except as described in
    /// [`Dropped::LostTail`].
    pub fn receive(&mut self, mut message: PeerMessage) -> Result<(), Dropped> {
        self.check(&message)?;
        let is_behind = self.is_behind_lost_tail(&message);
        if is_behind && self.last_index() == 0 {
            return Err(Dropped::LostTail);
        }
        if message.kind == MessageKind::TimeoutNow && !self.may_campaign() {
            return Err(Dropped::Busy);
        }
        if message.kind == MessageKind::Quiesce {
            if self.quiesce_with_leader(&message) {
                return Ok(());
            }
            // If this follower does not match, it may not know the leader yet. So the message is
            // treated as a heartbeat.
            message.kind = MessageKind::Heartbeat;
        }
        if message.kind == MessageKind::Wake {
            return self.wake_for(message.from);
        }
        let kind = message.kind;
        if !matches!(kind, MessageKind::Heartbeat | MessageKind::HeartbeatResponse) {
            self.last_busy_tick = self.ticks;
        }
        // A late response to a message that the leader sent before it became quiescent does not
        // wake it.
        let is_late_response = message.term == self.term()
            && !message.is_reject
            && matches!(kind, MessageKind::AppendResponse | MessageKind::HeartbeatResponse);
        if !is_late_response {
            self.wake();
        }
        self.check_history(&message)?;
        if matches!(kind, MessageKind::PreVote | MessageKind::Vote) {
            self.yield_candidacy((message.log_term, message.index));
        }
        if is_behind {
            // The library rejects a candidate without entries, and tells it the commit index. The
            // candidate may need that to apply a committed change of the voters.
            (message.index, message.log_term) = (0, 0);
        }
        if message.kind == MessageKind::AppendResponse {
            self.announce_commit(message.index == self.last_index());
        }
        let message = message.into_raft().ok_or(Dropped::OutOfRange)?;
        // The library only rejects responses from replicas that are not in the group.
        self.node.step(message).map_err(|_| Dropped::NotMember)?;
        if is_behind { Err(Dropped::LostTail) } else { Ok(()) }
    }

    /// Makes the leader send the next commit index at once, or with later entries. Without it,
    /// readers of the followers would get the last records only after the next heartbeat.
    pub(super) fn announce_commit(&mut self, is_last: bool) {
        // A leader that becomes quiescent tells its followers anyway.
        self.node.skip_bcast_commit(!is_last || self.quiesce_when_idle);
    }

    /// Rejects messages that violate assumptions of the library or have implausible numbers.
    fn check(&self, message: &PeerMessage) -> Result<(), Dropped> {
        if message.to != self.replica {
            return Err(Dropped::WrongReplica);
        }
        if !self.is_running() {
            return Err(Dropped::Busy);
        }
        let term = self.term();
        let last_index = self.last_index();
        // A new replica does not know any term. It accepts a term that has entries.
        let is_new = term == 0 && last_index == 0;
        let term_known = if is_new { term.max(message.last_term()) } else { term };
        if message.term > term_known.saturating_add(self.config.term_jump_max) {
            return Err(Dropped::FutureTerm);
        }
        let is_in_range = match message.kind {
            // The library regards term 0 as a match for any missing entry.
            MessageKind::Append => {
                message.index < u64::MAX && (message.log_term == 0) == (message.index == 0)
            }
            MessageKind::Heartbeat | MessageKind::Quiesce => message.commit <= last_index,
            MessageKind::AppendResponse => {
                message.index <= last_index && message.reject_hint <= message.index
            }
            MessageKind::Snapshot => self.is_valid_snapshot(message),
            MessageKind::TimeoutNow => self.membership.is_voter(message.from),
            _ => message.index < u64::MAX && message.commit < u64::MAX,
        };
        // A response to a message from before a restart has an earlier term.
        let is_stale = message.term < term;
        if is_in_range || is_stale { Ok(()) } else { Err(Dropped::OutOfRange) }
    }

    /// Returns true for a vote request of a candidate that is less up to date than this replica was
    /// before it lost the end of its log.
    fn is_behind_lost_tail(&self, message: &PeerMessage) -> bool {
        let is_vote_request = matches!(message.kind, MessageKind::PreVote | MessageKind::Vote);
        let found = LostTailVote { term: message.log_term, index: message.index };
        let is_less = self.lost_tail.is_some_and(|lost| found < lost);
        is_vote_request && is_less
    }

    /// Stops the replica if its leader has a different entry where one is committed, or another one
    /// of the same term. This happens if a majority lost acknowledged entries in a power failure,
    /// with `Durability::Memory`, or if the nodes were restored from backups of different times.
    fn check_history(&mut self, message: &PeerMessage) -> Result<(), Dropped> {
        if message.term < self.term() {
            return Ok(());
        }
        let before = match message.kind {
            MessageKind::Append => (message.index, message.log_term),
            MessageKind::Snapshot => {
                let body = SnapshotBody::decode(message.body.clone());
                let tip = body.ok_or(Dropped::OutOfRange)?.base.tip;
                (tip.index, tip.term)
            }
            _ => return Ok(()),
        };
        let log = &self.node.raft.raft_log;
        let start = self.start();
        let is_other = |&(index, term): &(u64, u64)| {
            if index < start.index {
                // Terms never decrease, so this log had no term as high as this one at that index.
                return term > start.term;
            }
            index <= log.committed && log.term(index).is_ok_and(|term_here| term_here != term)
        };
        let is_replaced = |entry: &&Entry| {
            let EntryHeader { index, term, chain_checksum, .. } = entry.header;
            // DURABILITY: the last applied entry counts, although it may have left the memory. The
            // library would confirm that entry to the leader without comparing it.
            let here = self.view().tip_at(index);
            here.is_some_and(|here| here.term == term && here.chain_checksum != chain_checksum)
        };
        if let Some(entry) = message.entries.iter().find(is_replaced) {
            let EntryHeader { index, term, .. } = entry.header;
            let what = format!("the leader has another entry {index} of term {term}");
            self.pending_fault = Some(Fault::Diverged(LogConflict::Chain(what)));
            return Err(Dropped::Busy);
        }
        let entries = message.entries.iter().map(|entry| (entry.header.index, entry.header.term));
        let Some((index, found)) = std::iter::once(before).chain(entries).find(is_other) else {
            return Ok(());
        };
        self.pending_fault = Some(Fault::Diverged(LogConflict::Committed { index, found }));
        Err(Dropped::Busy)
    }

    fn is_valid_snapshot(&self, message: &PeerMessage) -> bool {
        let body = SnapshotBody::decode(message.body.clone());
        body.is_some_and(|body| {
            let terms = 1..=message.term;
            body.membership.contains(self.replica) && terms.contains(&body.base.tip.term)
        })
    }

    /// Returns true if all membership changes that must be committed are applied. Otherwise marks
    /// them as committed.
    pub(super) fn knows_voters(&mut self) -> bool {
        let changes = self.view().changes();
        let Some(before_last) = changes.len().checked_sub(2).map(|at| changes[at]) else {
            return true;
        };
        if before_last > self.committed() {
            let persisted = self.persisted();
            assert!(
                before_last <= self.last_index(),
                "{}: the change at {before_last} is after the log's end at {}, with \
                 {persisted} stored",
                self.id,
                self.last_index()
            );
            self.rare_events.inferred_commits += 1;
            self.node.raft.raft_log.commit_to(before_last);
        }
        false
    }
}
