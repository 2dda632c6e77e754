//! Ticks, elections and leadership transfers.
//!
//! Some elections do not wait for a timeout:
//! * If the process of a leader ends, its followers start an election at once. Their leases end,
//!   too, so that they vote for each other. No read depends on a lease.
//! * In a new group, the preferred leader starts an election at once.
//! * A leader without responses from a quorum steps down and requests a follower to start an
//!   election, because its own messages may still arrive.
//!
//! A vote needs two syncs, one after the other. If slow disks need longer than the election timeout
//! for it, each candidate ends the election of another one. So the timeout begins when the own vote
//! is on the disk, and doubles with each term that commits nothing.
//!
//! The voters take turns to avoid split votes. A candidate repeats its pre-vote with every tick:
//! other voters may not know yet that the leader ended, or may not have the group.
//!
//! # Invariants
//! * A candidate's log is on disk, and it has applied all membership changes except possibly the
//!   last, so that it counts the right voters.
//! * A leader counts followers whose nodes are running towards its quorum, unless nothing is
//!   committed for several seconds. Otherwise, slow disks would cause constant elections.

use ::raft::{Progress, ProgressState, SnapshotStatus, StateRole};
use quipu_protocol::types::{NodeId, ReplicaId};

use super::{Group, Role, splitmix64};
use crate::raft::config::TIMEOUT_DOUBLINGS_MAX;
use crate::raft::membership::Change;
use crate::raft::message::{MessageKind, PeerMessage, Priority};
use crate::raft::peers::Loss;

/// Interval between error logs of a replica with a lost tail, in election timeouts.
const TIMEOUTS_MAX: u64 = 40;
/// Ticks between the turns of two voters.
const TURN_TICKS: u64 = 2;

/// Period in which a replica may start an election before its timeout.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidacy {
    next_tick: u64,
    /// From this tick on, the normal election timeout applies.
    end_tick: u64,
}

impl Group {
    /// Advances the clock by one tick. `is_alive` returns true for nodes that were heard recently.
    pub fn tick(&mut self, now_ms: i64, is_alive: impl Fn(NodeId) -> bool) {
        self.ticks += 1;
        if !self.is_running() || self.is_quiescent {
            return;
        }
        let interval = TIMEOUTS_MAX * self.config.election_ticks() as u64;
        if self.lost_tail.is_some() && self.ticks.is_multiple_of(interval) {
            tracing::error!(
                group = %self.id, lost_tail = ?self.lost_tail,
                "no leader has restored the lost end of the log"
            );
            self.rare_events.lost_tails_unrecovered += 1;
        }
        self.try_campaign();
        let elapsed = self.node.raft.election_elapsed;
        if self.role() == Role::Leader {
            self.tick_leader(now_ms, is_alive);
        } else if self.pending_writes.iter().any(|write| write.has_vote) {
            // The other voters have not heard this replica's vote yet. The time to answer begins
            // when it is on the disk.
        } else if self.may_campaign() {
            self.draw_election_timeout();
            self.node.tick();
        } else if self.lost_tail.is_some() || self.ticks < self.no_campaign_until_tick {
            // It starts no election. But once the leader has been silent for a while, it votes for
            // others.
            self.node.raft.election_elapsed += 1;
        }
        if self.role() == Role::Follower && self.node.raft.election_elapsed > elapsed {
            self.find_leader();
            self.forget_silent_leader();
        }
        if self.ticks > self.snapshot_until_tick {
            self.node.mut_store().forget_snapshot();
        }
        if self.ticks == self.last_busy_tick + 2 * self.config.election_ticks() as u64 {
            // A replica is unreachable, so the group cannot become quiescent.
            self.free_buffers();
        }
    }

    /// Forgets a leader that a learner has not heard for two election timeouts. The library only
    /// forgets it when an election starts, and a learner starts none.
    fn forget_silent_leader(&mut self) {
        let is_silent = self.node.raft.election_elapsed >= 2 * self.config.election_ticks();
        if is_silent && self.leader().is_some() && !self.node.raft.promotable() {
            let term = self.term();
            self.node.raft.become_follower(term, 0);
        }
    }

    /// Returns true if the replica may start an election. It needs all of its entries on disk,
    /// because a sole voter would otherwise lead before it has them. It must not have a lost tail,
    /// and must not have stepped down for other replicas just before.
    pub(super) fn may_campaign(&mut self) -> bool {
        let is_stored = self.persisted() == self.last_index();
        let is_whole = self.lost_tail.is_none();
        let may_lead = is_whole && self.ticks >= self.no_campaign_until_tick;
        self.knows_voters() && is_stored && may_lead
    }

    fn tick_leader(&mut self, now_ms: i64, is_alive: impl Fn(NodeId) -> bool) {
        self.try_quiesce();
        if self.is_quiescent {
            return;
        }
        self.draw_election_timeout();
        if self.wait_for_successor() {
            // The library would end the transfer too early.
            let raft = &mut self.node.raft;
            raft.election_elapsed = raft.election_elapsed.saturating_sub(1);
        }
        self.count_running_followers(is_alive);
        self.node.tick();
        self.give_up_snapshots();
        self.watch_progress();
        if self.membership.is_joint() {
            self.end_change(now_ms);
        }
        let oldest = self.pending_writes.front().map_or(self.ticks, |write| write.since_tick);
        let slow_ticks = self.config.slow_disk_ticks();
        if self.ticks.is_multiple_of(slow_ticks.div_ceil(2)) {
            self.recent_index = self.last_index();
        }
        if self.ticks - oldest >= slow_ticks {
            // A follower without the recent entries has a slow disk, too. A transfer to it would
            // only cost time.
            let is_transferred = self.transfer_leadership(self.recent_index);
            self.rare_events.slow_disk_hand_overs += u64::from(is_transferred);
        }
    }

    /// Makes the next check of the quorum count all followers whose nodes run. Their answers wait
    /// for their disks, which another leader would need, too. If nothing is committed for several
    /// seconds, only answers count.
    fn count_running_followers(&mut self, is_alive: impl Fn(NodeId) -> bool) {
        let is_due = self.node.raft.election_elapsed + 1 >= self.config.election_ticks();
        if is_due && !self.is_blocked() {
            let followers = self.node.raft.mut_prs().iter_mut();
            let running = followers.filter(|(id, _)| is_alive(ReplicaId(**id).node()));
            // The library resets it with each check.
            running.for_each(|(_, progress)| progress.recent_active = true);
        }
    }

    /// Completes a change of the voters, even if another leader started it. A leader that is to be
    /// removed first transfers its leadership. Otherwise it could not tell the others that the
    /// change is committed.
    fn end_change(&mut self, now_ms: i64) {
        let stays = self.membership.voters.contains(&self.replica);
        if stays {
            #[expect(clippy::let_underscore_must_use, reason = "the next tick tries again")]
            let _ = self.propose_step(&Change::Leave, now_ms);
        } else {
            self.rare_events.leaving_hand_overs += u64::from(self.transfer_leadership(0));
        }
    }

    /// Cancels snapshots that take too long. Otherwise, a lost one would leave its follower
    /// waiting forever.
    fn give_up_snapshots(&mut self) {
        let is_sent = |progress: &Progress| progress.state == ProgressState::Snapshot;
        let progress = self.node.raft.prs().iter();
        let sending: Vec<u64> = progress.filter(|(_, p)| is_sent(p)).map(|(id, _)| *id).collect();
        self.snapshots_since.retain(|id, _| sending.contains(id));
        for id in sending {
            let since = *self.snapshots_since.entry(id).or_insert(self.ticks);
            if self.ticks > since + 2 * self.config.election_ticks() as u64 {
                self.snapshots_since.remove(&id);
                self.node.report_snapshot(id, SnapshotStatus::Failure);
            }
        }
    }

    /// Transfers leadership to the most up-to-date voter that has the entries up to `index_min`.
    /// Returns false if there is none, or a transfer is already in progress.
    pub(super) fn transfer_leadership(&mut self, index_min: u64) -> bool {
        if self.node.raft.lead_transferee.is_some() {
            return false;
        }
        let is_able = |p: &Progress| p.recent_active && p.matched >= index_min;
        let furthest = self.furthest_voter(is_able);
        if let Some(id) = furthest {
            self.node.transfer_leader(id.0);
        }
        furthest.is_some()
    }

    /// Returns the most up-to-date other voter for which `is_able` is true.
    pub(super) fn furthest_voter(&self, is_able: impl Fn(&Progress) -> bool) -> Option<ReplicaId> {
        let is_other = |id: u64| {
            let id = ReplicaId(id);
            id != self.replica && self.membership.voters.contains(&id)
        };
        let others = self.node.raft.prs().iter().filter(|(id, p)| is_other(**id) && is_able(p));
        let furthest = others.max_by_key(|(id, progress)| (progress.matched, **id));
        furthest.map(|(id, _)| ReplicaId(*id))
    }

    /// Sets the election timeout. The library's own choice is random and cannot be repeated in a
    /// simulation.
    fn draw_election_timeout(&mut self) {
        let raft = &self.node.raft;
        let now = (raft.term, raft.state, raft.leader_id);
        if now != self.drawn_for {
            self.drawn_for = now;
            self.draws += 1;
        }
        let ticks_min = self.config.election_ticks() as u64 * self.timeout_factor();
        let random = splitmix64(self.seed ^ splitmix64(self.replica.0 ^ splitmix64(self.draws)));
        let timeout = ticks_min + random % ticks_min;
        self.node.raft.set_randomized_election_timeout(timeout as usize);
    }

    /// Returns the factor of the election timeout. It is 1 until a term has ended without a
    /// committed entry.
    fn timeout_factor(&self) -> u64 {
        let committed_term = self.term_at(self.committed()).unwrap_or(0).max(self.first_term);
        let failed_terms = self.term().saturating_sub(committed_term + 1);
        1 << failed_terms.min(TIMEOUT_DOUBLINGS_MAX)
    }

    /// Returns true while the successor that this leader has chosen may still wait for its disk,
    /// which must have its vote. Its time begins with the request. The library gives up an election
    /// timeout after the last call that returned true.
    fn wait_for_successor(&mut self) -> bool {
        let successor = self.node.raft.lead_transferee.and_then(|id| self.node.raft.prs().get(id));
        let has_all = successor.is_some_and(|progress| progress.matched == self.last_index());
        if !has_all || self.succession.is_some() {
            self.successor_ticks = 0;
            return false;
        }
        if self.successor_ticks == 0 {
            self.node.raft.election_elapsed = 0;
        }
        self.successor_ticks += 1;
        self.successor_ticks + self.config.election_ticks() as u64 <= self.config.slow_disk_ticks()
    }

    /// Handles the loss of a node. `is_alive` returns true for nodes that were heard recently.
    pub(in crate::raft) fn lose(&mut self, loss: Loss, is_alive: impl Fn(NodeId) -> bool) {
        let node = loss.node();
        let is_member = self.membership.all().any(|replica| replica.node() == node);
        if !is_member || !loss.concerns(self.id) {
            return;
        }
        let was_quiescent = self.is_quiescent;
        self.wake();
        if self.role() == Role::Leader {
            self.lose_follower(node, was_quiescent, is_alive);
        } else if self.leader().is_some_and(|leader| leader.node() == node) {
            if matches!(loss, Loss::Ended(_)) && self.is_running() {
                let term = self.term();
                self.node.raft.become_follower(term, 0);
                self.schedule_campaign(node);
                // A candidate may have requested a vote before this replica knew that the leader
                // ended.
                self.find_leader();
            } else if was_quiescent {
                self.node.raft.election_elapsed = self.config.election_ticks();
            }
        }
    }

    fn lose_follower(
        &mut self,
        node: NodeId,
        was_quiescent: bool,
        is_alive: impl Fn(NodeId) -> bool,
    ) {
        let progress = self.node.raft.mut_prs().iter_mut();
        let there = progress.filter(|(id, _)| ReplicaId(**id).node() == node);
        there.for_each(|(_, progress)| progress.recent_active = false);
        if self.node.raft.lead_transferee.is_some_and(|id| ReplicaId(id).node() == node) {
            self.node.raft.abort_leader_transfer();
        }
        let lost: Vec<_> = self.membership.all().filter(|id| id.node() == node).collect();
        lost.into_iter().for_each(|replica| self.note_lost(replica));
        let own = self.replica.node();
        let has_quorum = self.membership.is_quorum(|id| id.node() == own || is_alive(id.node()));
        if !has_quorum && self.is_running() {
            self.step_down();
        } else if was_quiescent {
            // The other replicas have a whole timeout to prove that there is a quorum.
            self.node.raft.election_elapsed = 0;
        }
    }

    /// Steps down, and requests the most up-to-date voter to start an election.
    fn step_down(&mut self) {
        let successor = self.furthest_voter(|_| true);
        let term = self.term();
        self.rare_events.abdications += 1;
        self.node.raft.become_follower(term, 0);
        if let Some(to) = successor {
            let mut message = PeerMessage::new(MessageKind::TimeoutNow, self.id, self.replica, to);
            message.term = term;
            self.outbox.push((Priority::Control, message));
        }
    }

    /// Makes the preferred leader of a new group start an election with the next [`Self::advance`].
    /// Does nothing if the group has had a leader.
    pub fn campaign(&mut self) {
        // A new group starts in the term of its first entry.
        if self.last_index() == self.start().index && self.term() == self.start().term {
            self.campaign_at(self.ticks);
        }
    }

    /// Schedules an election attempt for when it is this replica's turn among the remaining voters.
    /// `ended` is the node of the former leader. The order differs between groups.
    fn schedule_campaign(&mut self, ended: NodeId) {
        let rank = |id: ReplicaId| splitmix64(self.id.0.as_u64_pair().1 ^ splitmix64(id.0));
        let own = rank(self.replica);
        let remaining = self.membership.voters.iter().filter(|id| id.node() != ended);
        let position = remaining.filter(|id| rank(**id) < own).count() as u64;
        self.campaign_at(self.ticks + position * TURN_TICKS);
    }

    /// Repeats a pre-vote at once, because another replica has just lost the leader, too.
    pub(super) fn repeat_pre_vote(&mut self) {
        let is_open = self.node.raft.state == StateRole::PreCandidate;
        if is_open && let Some(candidacy) = &mut self.candidacy {
            candidacy.next_tick = self.ticks;
        }
    }

    fn campaign_at(&mut self, next_tick: u64) {
        let end_tick = self.ticks + 2 * self.config.election_ticks() as u64;
        self.candidacy = Some(Candidacy { next_tick, end_tick });
    }

    /// Starts a pre-vote if the replica may start an election early and it is its turn.
    pub(super) fn try_campaign(&mut self) {
        let Some(candidacy) = self.candidacy else { return };
        if self.leader().is_some() || self.ticks >= candidacy.end_tick {
            self.candidacy = None;
            return;
        }
        // A candidate has already requested votes.
        let is_candidate = self.node.raft.state == StateRole::Candidate;
        let is_due = self.ticks >= candidacy.next_tick && !is_candidate;
        if is_due && self.is_running() && self.node.raft.promotable() && self.may_campaign() {
            self.candidacy = Some(Candidacy { next_tick: self.ticks + 1, ..candidacy });
            #[expect(clippy::let_underscore_must_use, reason = "the next tick tries again")]
            let _ = self.node.campaign();
        }
    }

    /// Delays the own attempt in favour of another candidate, unless that one has fewer entries and
    /// cannot win.
    pub(super) fn yield_candidacy(&mut self, (log_term, index): (u64, u64)) {
        let tip = self.view().tip();
        let can_win = (log_term, index) >= (tip.term, tip.index);
        let wait = if can_win { TURN_TICKS } else { 0 };
        if let Some(candidacy) = &mut self.candidacy {
            candidacy.next_tick = self.ticks + wait;
        }
    }
}
