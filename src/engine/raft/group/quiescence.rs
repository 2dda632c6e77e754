//! Quiescence: idle groups cost nothing.
//!
//! If a leader has been idle for a tick and all followers have all entries, it sends them
//! `Quiesce`. Then the leader and the followers stop ticking: there are no heartbeats or election
//! timeouts. Instead, nodes exchange one heartbeat for all their groups. A message, a request or
//! the loss of a member's node wakes the group.
//!
//! `Quiesce` also tells followers that all entries are committed, so a single batch needs no
//! heartbeat for that. The message is sent once and may be lost, and a restarted replica does not
//! know its leader. So if an awake follower receives nothing for half an election timeout, it sends
//! `Wake` to its leader, long before an election. The leader then repeats its state. Learners, and
//! replicas that must not start an election, depend on this.
//!
//! If a rare event wakes a group after a long time, the group becomes quiescent again without
//! waiting for a tick. For rare batches, a tick of all replicas would cost as much as the batch.
//!
//! Quiescence only affects timeouts. All guarantees about terms, votes and entries stay valid. So
//! replicas that disagree about it lose time, not data.

use quipu_protocol::types::ReplicaId;

use super::{Group, Role};
use crate::raft::error::Dropped;
use crate::raft::message::{MessageKind, PeerMessage, Priority};

/// Number of idle ticks after which a group becomes quiescent.
const IDLE_TICKS: u64 = 1;

impl Group {
    /// Wakes a leader for a replica that missed its messages. A candidate requests its vote again.
    pub(super) fn wake_for(&mut self, from: ReplicaId) -> Result<(), Dropped> {
        if !self.membership.contains(from) {
            return Err(Dropped::NotMember);
        }
        match self.role() {
            Role::Leader => self.wake(),
            Role::Candidate => self.repeat_pre_vote(),
            Role::Follower => {}
        }
        Ok(())
    }

    /// Sends `Wake` to the leader if nothing was received from it for a while.
    pub(super) fn find_leader(&mut self) {
        assert_eq!(
            self.role(),
            Role::Follower,
            "{}: only a follower looks for its leader",
            self.id
        );
        let interval = (self.config.election_ticks() / 2).max(1);
        if !self.node.raft.election_elapsed.is_multiple_of(interval) {
            return;
        }
        let is_receiver = |id: &ReplicaId| match self.leader() {
            Some(leader) => *id == leader,
            None => *id != self.replica,
        };
        let receivers: Vec<_> = self.membership.all().filter(is_receiver).collect();
        for to in receivers {
            // The message has no term: the term of this replica may not be on its disk yet.
            let message = PeerMessage::new(MessageKind::Wake, self.id, self.replica, to);
            self.outbox.push((Priority::Control, message));
        }
    }

    /// Makes the group quiescent if it is idle, and tells the followers.
    pub(super) fn try_quiesce(&mut self) {
        if self.ticks > self.last_busy_tick + IDLE_TICKS && self.has_no_pending_work() {
            self.quiesce_followers();
        }
    }

    /// Adds `ticks` to the clock of a quiescent group, which does not tick. It must be called
    /// before the group may wake.
    pub fn advance_clock(&mut self, ticks: u64) {
        assert!(self.is_quiescent, "{}: the group must be quiescent", self.id);
        self.quiesce_when_idle = ticks > IDLE_TICKS;
    }

    /// Makes a leader quiescent again if a rare event has woken it and it is idle. Returns true if
    /// so: the caller must then call [`Self::advance`].
    pub fn quiesce(&mut self) -> bool {
        let is_done = self.quiesce_when_idle
            && !self.is_quiescent
            && self.role() == Role::Leader
            && self.is_running()
            && self.has_no_pending_work();
        if is_done {
            self.quiesce_followers();
        }
        is_done
    }

    /// Makes the leader and its followers quiescent.
    fn quiesce_followers(&mut self) {
        let committed = self.committed();
        let last_index = self.last_index();
        assert_eq!(
            committed, last_index,
            "{}: all entries must be committed before a group becomes quiescent",
            self.id
        );
        self.quiesce_now();
        let others = self.membership.all().filter(|id| *id != self.replica);
        for to in others.collect::<Vec<_>>() {
            let mut message = PeerMessage::new(MessageKind::Quiesce, self.id, self.replica, to);
            (message.term, message.index, message.commit) = (self.term(), last_index, committed);
            self.outbox.push((Priority::Control, message));
        }
    }

    fn quiesce_now(&mut self) {
        self.is_quiescent = true;
        self.is_commit_due = true;
    }

    /// Frees the buffers of an idle group, which never shrink by themselves.
    pub fn free_buffers(&mut self) {
        self.proposed.shrink_to_fit();
        self.pending_writes.shrink_to_fit();
        self.outbox.shrink_to_fit();
        self.reads.shrink_to_fit();
        self.node.raft.raft_log.unstable.entries.shrink_to_fit();
        self.node.raft.maybe_free_inflight_buffers();
        self.node.mut_store().shrink();
    }

    fn has_no_pending_work(&self) -> bool {
        let last_index = self.last_index();
        let raft = &self.node.raft;
        let is_settled = self.is_writable()
            && self.is_idle()
            && self.safe_to_truncate() == last_index
            && !self.membership.is_joint()
            && raft.lead_transferee.is_none()
            && raft.pending_read_count() == 0;
        let is_active = |id: ReplicaId| {
            id == self.replica || raft.prs().get(id.0).is_some_and(|p| p.recent_active)
        };
        is_settled
            && self.min_match_index(|_| true) >= last_index
            && self.membership.is_quorum(is_active)
    }

    /// Makes a follower quiescent if its state matches the leader's `Quiesce` message. Returns
    /// false otherwise.
    ///
    /// The message says that all entries of the leader's log are committed, and that this replica
    /// has them on disk. If the last index matches, the logs are equal.
    pub(super) fn quiesce_with_leader(&mut self, message: &PeerMessage) -> bool {
        let last_index = self.last_index();
        let is_alike = message.term == self.term()
            && self.role() == Role::Follower
            && self.leader() == Some(message.from)
            && self.is_idle()
            && self.persisted() == last_index
            && (message.index, message.commit) == (last_index, last_index)
            && self.lost_tail.is_none();
        if is_alike {
            let committed = self.committed();
            assert!(
                committed <= last_index,
                "{}: entry {committed} is committed, but the log ends at {last_index}",
                self.id
            );
            // The next [`Self::advance`] applies newly committed entries.
            self.node.raft.raft_log.commit_to(last_index);
            self.quiesce_now();
            // The leader was just heard, so vote requests must wait for the full lease.
            self.node.raft.election_elapsed = 0;
        }
        is_alike
    }
}
