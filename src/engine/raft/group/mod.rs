//! One replica of a Raft group. Drives the `raft` crate.
//!
//! A group receives messages, proposals, ticks and completed writes. It returns the data to write
//! and the messages to send. It does no I/O.
//!
//! # Rules
//! * **Messages that depend on the disk wait for it.** The messages of a follower or candidate are
//!   sent in order, each after all earlier state is durable. A leader's messages are sent at once,
//!   but not before its term and vote are durable.
//! * **The library learns of a completed write before other nodes do.** Otherwise a response could
//!   arrive before the library knows its own durable state.
//! * **The commit index in the journal is never above the entries on this disk.** After a power
//!   failure, it could otherwise mark an old, uncommitted entry as committed.
//! * **While a snapshot is being installed, the group does nothing else.**
//! * **A replica applies all membership changes that must be committed before it starts an
//!   election.** The `raft` crate changes the membership when the entry is applied, so a replica
//!   that is behind would count the wrong voters. A leader proposes a change only after it has
//!   applied the previous one. So all changes in a log except the last one are committed, even if
//!   the replica does not know it yet.
//! * **A leader that is no longer a voter steps down** when it applies the change.
//! * **A replica that lost the end of its log still counts as having acknowledged it.** Entries may
//!   be committed because of it. Until its log is as up to date as before, the replica votes only
//!   for candidates that are, and starts no elections. A leader restores the log with normal
//!   appends: it has all committed entries, or it would not have been elected.
//! * **The membership changes one step at a time, and only in the term in which the change was
//!   decided.** An older decision could undo another leader's reassignment.

mod elections;
mod progress;
mod quiescence;
mod ready;
mod receive;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ::raft::{GetEntriesContext, Progress, ProgressState, RawNode, StateRole};
use bytes::Bytes;
use quipu_protocol::types::{LogId, ReplicaId};

use self::elections::Candidacy;
pub use self::progress::Impairment;
use self::progress::ProgressWatch;
use super::config::Config;
use super::error::NotProposed;
use super::hard_state::{HardState, LostTailVote};
use super::log_view::{RaftStorage, TermStart};
use super::membership::{Change, Membership, Operation, REPLICAS_MAX};
use super::message::{PeerMessage, Priority};
use super::outputs::{Effects, Fault};
use crate::storage::{Entry, Kind, Tip};

/// Maximum number of entries that a replica may lack when it begins to vote.
const CAUGHT_UP_ENTRIES: u64 = 64;

/// Condition for acknowledging an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The entry is on disk.
    Fsync,
    /// The entry is in the page cache. A power failure of a majority loses acknowledged entries.
    Memory,
}

/// Initial state of a group, from its log and the journal.
#[derive(Debug)]
pub struct InitialState {
    /// The group.
    pub id: LogId,
    pub replica: ReplicaId,
    /// Durability of entries.
    pub durability: Durability,
    /// Term, vote and commit index. The commit index is within the log.
    pub hard_state: HardState,
    /// Replicas of the group.
    pub membership: Membership,
    /// Tip before the log's first entry.
    pub start: Tip,
    /// Start of each term. The first one is at or before the log's first entry.
    pub terms: Vec<TermStart>,
    /// Tip at the commit index, which is the state of the state machine.
    pub applied: Tip,
    /// All later entries. Payloads of record batches may be missing.
    pub entries: Vec<Entry>,
}

/// Creates an entry without records, for [`Group::propose`].
pub fn proposal(kind: Kind, payload: Bytes) -> Entry {
    let payload_crc = crc32fast::hash(&payload);
    Entry::new(kind, 0, 0, payload, payload_crc)
}

/// Role of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A follower, perhaps without a known leader.
    Follower,
    /// A candidate or pre-candidate.
    Candidate,
    Leader,
}

/// Status of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaStats {
    pub replica: ReplicaId,
    pub role: Role,
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// The applied membership of the group.
    pub membership: Membership,
    /// True if the membership is about to change: it is joint, or the log has a change that is not
    /// applied yet.
    pub is_changing: bool,
    /// Highest index on its disk.
    pub persisted: u64,
    /// Highest index known to be committed.
    pub committed: u64,
    /// True if the group is quiescent: it does not tick.
    pub is_quiescent: bool,
    /// The reason if the replica has stopped.
    pub fault: Option<String>,
    /// The followers, if this replica is the leader.
    pub followers: Vec<Follower>,
    /// The replica that this leader has chosen to take over, while the transfer is in progress.
    pub successor: Option<ReplicaId>,
}

impl ReplicaStats {
    /// Returns true if a follower has answered this leader and lacks few committed entries.
    pub fn has_caught_up(&self, replica: ReplicaId) -> bool {
        let follower = self.followers.iter().find(|follower| follower.replica == replica);
        // A follower that never answered lacks few entries of a short log, too.
        follower.is_some_and(|follower| {
            follower.matched > 0 && follower.matched + CAUGHT_UP_ENTRIES >= self.committed
        })
    }
}

/// State of a group on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaView {
    /// The node has no replica.
    Nothing,
    /// A replica that cannot run before its log is repaired.
    WaitsForRepair(ReplicaId),
    /// A running replica.
    Runs(Box<ReplicaStats>),
}

/// State of a follower, as known by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Follower {
    pub replica: ReplicaId,
    /// Highest index known to be on its disk.
    pub matched: u64,
    /// True if the follower has responded recently. Not updated while the group is quiescent.
    pub is_active: bool,
}

/// Counters of rare events since the replica started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RareEvents {
    /// Commits that the replica inferred from a later membership change in its log.
    pub inferred_commits: u64,
    /// Leadership transfers because of a slow disk.
    pub slow_disk_hand_overs: u64,
    /// Leadership transfers because the leader was to be removed from the voters.
    pub leaving_hand_overs: u64,
    /// Restored lost tails.
    pub tails_repaired: u64,
    /// Times the leader stepped down because it had lost an entry that no other replica was known
    /// to have.
    pub stepped_down: u64,
    /// Times the replica waited too long for a leader with its lost tail.
    pub lost_tails_unrecovered: u64,
    /// Times the leader stepped down because a quorum did not respond.
    pub abdications: u64,
}

/// A disk write in progress, and the messages that wait for it.
#[derive(Debug, Default)]
struct PendingWrite {
    token: u64,
    /// Number of the last `Ready` that the write includes.
    ready: u64,
    messages_after_sync: Vec<(Priority, PeerMessage)>,
    is_done: bool,
    /// True if the write includes a term or a vote.
    has_vote: bool,
    /// Index of the snapshot that the write installs.
    restores: Option<u64>,
    since_tick: u64,
}

/// One replica of a Raft group.
pub struct Group {
    id: LogId,
    replica: ReplicaId,
    durability: Durability,
    config: Config,
    node: RawNode<RaftStorage>,
    membership: Membership,
    /// Proposed entries that the library has accepted and not yet returned, in order.
    proposed: VecDeque<Entry>,
    pending_writes: VecDeque<PendingWrite>,
    /// The hard state last written to the journal.
    recorded: HardState,
    /// Last entry of the log before its end was lost. `None` once the log is restored.
    lost_tail: Option<LostTailVote>,
    /// True while a snapshot is being installed: until it is durable, the group does nothing else.
    is_restoring: bool,
    fault: Option<Fault>,
    /// A fault found while receiving a message. Reported by the next [`Self::advance`].
    pending_fault: Option<Fault>,
    /// Followers that wait for a disk read, by its first index.
    fetching: BTreeMap<u64, Vec<GetEntriesContext>>,
    is_fetching_base: bool,
    snapshot_until_tick: u64,
    /// Before this tick, the replica starts no election.
    no_campaign_until_tick: u64,
    /// Set while the replica starts an election before its timeout.
    candidacy: Option<Candidacy>,
    /// Ticks at which snapshots to followers were first seen in progress.
    snapshots_since: BTreeMap<u64, u64>,
    ticks: u64,
    last_busy_tick: u64,
    /// True if the group does not tick: see `quiescence`.
    is_quiescent: bool,
    /// True if a rare event has woken the group, which then becomes quiescent again as soon as it
    /// is idle.
    quiesce_when_idle: bool,
    /// True if the next [`Self::advance`] must record the commit index.
    is_commit_due: bool,
    /// Messages created between two calls of [`Self::advance`].
    outbox: Vec<(Priority, PeerMessage)>,
    /// Asks the successor of this leader to start an election. Sent when all entries are committed.
    succession: Option<(Priority, PeerMessage)>,
    /// True if the log mirrors another one. Other entries then get the append time of the entry
    /// before. A local time could be later than that of the next copied entry.
    is_mirror: bool,
    seed: u64,
    /// Term at the start of the replica.
    first_term: u64,
    /// Last index of this leader, noted twice in each [`Config::slow_disk_timeout`].
    recent_index: u64,
    /// Ticks since the request to the chosen successor to start an election.
    successor_ticks: u64,
    /// Term, role and leader for which the current election timeout was drawn.
    drawn_for: (u64, StateRole, u64),
    draws: u64,
    reads: Vec<(u64, u64)>,
    rare_events: RareEvents,
    watch: ProgressWatch,
}

impl Group {
    /// Creates a replica from the state on its disk. `seed` determines its election timeouts.
    pub fn new(config: &Config, initial: InitialState, seed: u64) -> Self {
        let InitialState { id, replica, hard_state, membership, start, applied, .. } = initial;
        assert!(
            start.index <= hard_state.commit && applied.index == hard_state.commit,
            "{id}: the log starts after {}, {} is applied and {} is committed",
            start.index,
            applied.index,
            hard_state.commit
        );
        let is_new = start == Tip::EMPTY;
        assert!(
            is_new || !membership.voters.is_empty(),
            "{id}: a log with entries must have voters"
        );
        let view = RaftStorage::new(
            hard_state,
            membership.clone(),
            start,
            initial.terms,
            applied,
            initial.entries,
        );
        let raft = config.to_raft(replica.0, hard_state.commit);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = RawNode::new(&raft, view, &logger).expect("the configuration is valid");
        if membership.voters == [replica] && !membership.is_joint() {
            // A sole voter need not wait for another leader.
            node.raft.election_elapsed = 2 * config.election_ticks();
        }
        Self {
            id,
            replica,
            durability: initial.durability,
            config: config.clone(),
            node,
            membership,
            proposed: VecDeque::new(),
            pending_writes: VecDeque::new(),
            recorded: hard_state,
            lost_tail: hard_state.lost_tail,
            is_restoring: false,
            fault: None,
            pending_fault: None,
            fetching: BTreeMap::new(),
            is_fetching_base: false,
            snapshot_until_tick: 0,
            no_campaign_until_tick: 0,
            candidacy: None,
            snapshots_since: BTreeMap::new(),
            ticks: 0,
            last_busy_tick: 0,
            is_quiescent: false,
            quiesce_when_idle: false,
            is_commit_due: false,
            outbox: Vec::new(),
            succession: None,
            is_mirror: false,
            seed,
            first_term: hard_state.term,
            recent_index: 0,
            successor_ticks: 0,
            drawn_for: (u64::MAX, StateRole::Follower, 0),
            draws: 0,
            reads: Vec::new(),
            rare_events: RareEvents::default(),
            watch: ProgressWatch::default(),
        }
    }

    /// Returns the group's id.
    pub fn id(&self) -> LogId {
        self.id
    }

    /// Returns the replica's id.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the durability of entries.
    pub fn durability(&self) -> Durability {
        self.durability
    }

    /// Returns the applied membership.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the role of the replica.
    pub fn role(&self) -> Role {
        match self.node.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        }
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<ReplicaId> {
        let id = self.node.raft.leader_id;
        (id != 0).then_some(ReplicaId(id))
    }

    /// Returns the highest index known to be committed.
    pub fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Returns the highest index that counts as stored on this replica.
    pub fn persisted(&self) -> u64 {
        self.node.raft.raft_log.persisted
    }

    /// Returns the highest index that the state machine may apply: committed, and stored on this
    /// replica. Otherwise the state would be too new for the checkpoints of later segments.
    pub fn apply_limit(&self) -> u64 {
        self.committed().min(self.persisted())
    }

    /// Returns the highest index that retention may remove. Entries up to there are committed,
    /// stored and applied. While the end of the log is lost, no entry may be removed: a replica
    /// that has it may be corrupt itself, and need these entries before it can lead.
    pub fn safe_to_truncate(&self) -> u64 {
        if self.lost_tail.is_some() { self.start().index } else { self.applied() }
    }

    /// Returns the highest index that no other replica needs, as far as known. At most
    /// [`Self::safe_to_truncate`].
    ///
    /// If retention removes entries that a follower needs, the follower needs a snapshot. If the
    /// start kept advancing, the follower would never catch up.
    pub fn replicated_to_all(&self) -> u64 {
        self.safe_to_truncate().min(self.min_match_index(|_| true))
    }

    /// Returns the highest index that is committed, stored and applied.
    fn applied(&self) -> u64 {
        self.node.raft.raft_log.applied.min(self.apply_limit())
    }

    /// Returns the index of the last entry, including proposals.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns the term of an entry, or `None` if it is not in the log.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        self.node.raft.raft_log.term(index).ok()
    }

    /// Returns the tip before the log's first entry.
    pub fn start(&self) -> Tip {
        self.view().start()
    }

    /// Returns the counters of rare events.
    pub fn rare_events(&self) -> RareEvents {
        self.rare_events
    }

    /// Returns the reason if the replica has stopped.
    pub fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    /// Returns true if the replica accepts proposals: it is the leader, and all entries of earlier
    /// terms are committed.
    pub fn is_writable(&self) -> bool {
        self.role() == Role::Leader && self.has_writable_leader()
    }

    /// Returns true if the leader of this term accepts proposals, as far as this replica knows.
    pub fn has_writable_leader(&self) -> bool {
        let is_known = self.node.raft.commit_to_current_term();
        self.leader().is_some() && self.is_running() && is_known
    }

    /// Returns the last entry of the log before its end was lost, until the log is restored.
    pub fn lost_tail(&self) -> Option<LostTailVote> {
        self.lost_tail
    }

    /// Returns true if all writes are durable and no effects are pending.
    pub fn is_idle(&self) -> bool {
        self.pending_writes.is_empty() && !self.node.has_ready()
    }

    /// Returns false if the replica has stopped or is installing a snapshot, including one received
    /// in this step.
    fn is_running(&self) -> bool {
        !self.is_restoring && self.fault.is_none() && self.node.snap().is_none()
    }

    /// Stops the replica permanently.
    pub(super) fn stop(&mut self, fault: Fault, effects: &mut Effects) {
        effects.faults.push((self.id, fault.clone()));
        self.fault = Some(fault);
    }

    /// Returns true if the group does not tick.
    pub fn is_quiescent(&self) -> bool {
        self.is_quiescent
    }

    /// Makes the group tick again.
    pub fn wake(&mut self) {
        if self.is_quiescent {
            self.is_quiescent = false;
            self.last_busy_tick = self.ticks;
        }
    }

    fn view(&self) -> &RaftStorage {
        self.node.store()
    }

    /// Returns an entry from memory, which has at least all unapplied entries. The payload of a
    /// record batch may be missing.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        let first_proposed = self.proposed.front().map_or(u64::MAX, |entry| entry.header.index);
        if index >= first_proposed {
            return self.proposed.get((index - first_proposed) as usize);
        }
        self.view().entry(index)
    }

    /// Returns the tip of the log as of the entry `index`. Works for entries in memory and the one
    /// before them.
    pub fn tip_at(&self, index: u64) -> Option<Tip> {
        self.view().tip_at(index)
    }

    /// Returns the size of the payloads in memory.
    pub fn tail_bytes(&self) -> usize {
        self.view().tail_bytes()
    }

    /// Drops applied entries that followers have or that exceed the memory limit. `applied` is the
    /// index that the state machine has reached.
    ///
    /// The memory is for followers that are slightly behind. If groups always kept entries that all
    /// replicas have, a thousand busy groups would need a gigabyte.
    pub fn trim(&mut self, applied: u64) {
        let index = applied.min(self.applied());
        // A follower that receives a snapshot reads the entries after it from the disk.
        let replicated = index.min(self.min_match_index(|p| p.state != ProgressState::Snapshot));
        let is_idle = self.ticks > self.last_busy_tick + 2 * self.config.election_ticks() as u64;
        let bytes_max = if is_idle { 0 } else { self.config.entry_cache_bytes };
        self.node.mut_store().trim(replicated, index, bytes_max);
    }

    /// Returns the highest index that all other replicas selected by `counted` have, as known by a
    /// leader. A follower sends no entries and returns `u64::MAX`.
    fn min_match_index(&self, counted: impl Fn(&Progress) -> bool) -> u64 {
        if self.role() != Role::Leader {
            return u64::MAX;
        }
        let others = self.node.raft.prs().iter().filter(|(id, _)| **id != self.replica.0);
        let matched = others.filter(|(_, p)| counted(p)).map(|(_, p)| p.matched);
        let replicated = matched.min().unwrap_or(u64::MAX);
        let last_index = self.last_index();
        assert!(
            replicated == u64::MAX || replicated <= last_index,
            "{}: followers have entries up to {replicated}, but the leader's log ends at \
             {last_index}",
            self.id
        );
        replicated
    }

    /// Proposes a membership change and returns the entry of its first step. The leader proposes
    /// the second step of a voter change automatically.
    ///
    /// # Errors
    /// [`NotProposed`]: nothing has changed.
    pub fn propose_change(
        &mut self,
        term: u64,
        operations: Vec<Operation>,
        now_ms: i64,
    ) -> Result<Entry, NotProposed> {
        // DURABILITY: another leader may have changed the replicas since the caller has decided in
        // `term`.
        if term != self.term() {
            return Err(NotProposed::NotLeader);
        }
        let change = Change::of(operations, &self.membership);
        self.propose_step(&change, now_ms)
    }

    fn propose_step(&mut self, change: &Change, now_ms: i64) -> Result<Entry, NotProposed> {
        if !self.is_writable() {
            return Err(NotProposed::NotLeader);
        }
        let is_leave = *change == Change::Leave;
        if self.has_pending_change() || self.membership.is_joint() != is_leave {
            return Err(NotProposed::ChangePending);
        }
        if !self.is_possible(change) {
            return Err(NotProposed::NoVoters);
        }
        let now_ms = self.append_time_ms(now_ms);
        let entry = self.link(proposal(Kind::Membership, change.encode()), now_ms);
        let proposed = self.node.propose_conf_change(Vec::new(), change.to_conf_change());
        proposed.map_err(|_| NotProposed::Transferring)?;
        self.note_proposed(entry.clone());
        Ok(entry)
    }

    fn has_pending_change(&self) -> bool {
        self.node.raft.has_pending_conf() || !self.view().changes().is_empty()
    }

    /// Returns true if the change is valid: it has replicas, leaves a voter, and keeps the group
    /// within its maximum size. A change in the log can no longer be rejected.
    fn is_possible(&self, change: &Change) -> bool {
        if *change == Change::Leave {
            return true;
        }
        let (_, operations) = change.operations();
        let voters = self.membership.voters_after(operations);
        let named = || operations.iter().map(|operation| operation.replica());
        let all: BTreeSet<_> = self.membership.all().chain(named()).collect();
        let is_named = !operations.is_empty() && named().all(|id| id.0 != 0);
        let is_small = all.len() <= REPLICAS_MAX && operations.len() <= REPLICAS_MAX;
        is_named && is_small && !voters.is_empty()
    }

    /// Requests a quorum to confirm that this replica is still the leader. [`Self::take_reads`]
    /// then returns the number. If the replica is no longer the leader, it never does.
    ///
    /// # Errors
    /// [`NotProposed::NotLeader`].
    pub fn read_index(&mut self, number: u64) -> Result<(), NotProposed> {
        if !self.is_writable() {
            return Err(NotProposed::NotLeader);
        }
        self.node.read_index(number.to_le_bytes().to_vec());
        Ok(())
    }

    /// Returns the numbers of confirmed reads, each with the index that must be applied first.
    pub fn take_reads(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.reads)
    }

    /// Transfers leadership to `to` once it has caught up, and all entries are committed. Gives up
    /// if that takes an election timeout, or if `to` does not take over in the time that a disk may
    /// need for its vote.
    ///
    /// # Errors
    /// [`NotProposed::NotLeader`], or [`NotProposed::NotVoter`].
    pub fn transfer_leader(&mut self, to: ReplicaId) -> Result<(), NotProposed> {
        if self.role() != Role::Leader || !self.is_running() {
            return Err(NotProposed::NotLeader);
        }
        if !self.membership.is_voter(to) {
            return Err(NotProposed::NotVoter);
        }
        self.node.transfer_leader(to.0);
        Ok(())
    }

    /// Returns the status of the replica and, for a leader, of its followers.
    pub fn inspect(&self) -> ReplicaStats {
        let follower = |(id, progress): (&u64, &Progress)| Follower {
            replica: ReplicaId(*id),
            matched: progress.matched,
            is_active: progress.recent_active,
        };
        let is_leader = self.role() == Role::Leader;
        assert!(
            !is_leader || self.leader() == Some(self.replica),
            "{} is the leader, but regards {:?} as the leader",
            self.replica,
            self.leader()
        );
        let mut followers = Vec::new();
        if is_leader {
            let others = self.node.raft.prs().iter().filter(|(id, _)| **id != self.replica.0);
            followers.extend(others.map(follower));
        }
        followers.sort_by_key(|follower| follower.replica);
        ReplicaStats {
            replica: self.replica,
            role: self.role(),
            term: self.term(),
            leader: self.leader(),
            membership: self.membership.clone(),
            is_changing: self.has_pending_change() || self.membership.is_joint(),
            persisted: self.persisted(),
            committed: self.committed(),
            is_quiescent: self.is_quiescent,
            fault: self.fault.as_ref().map(ToString::to_string),
            followers,
            successor: self.node.raft.lead_transferee.map(ReplicaId),
        }
    }
}

/// Hashes a number to 64 bits (the finalizer of `SplitMix64`).
pub(super) fn splitmix64(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group")
            .field("id", &self.id)
            .field("replica", &self.replica)
            .field("role", &self.role())
            .field("term", &self.term())
            .field("committed", &self.committed())
            .field("last_index", &self.last_index())
            .finish_non_exhaustive()
    }
}
