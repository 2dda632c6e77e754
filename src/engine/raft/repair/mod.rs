//! Repair of corrupt logs with entries of other replicas.
//!
//! A replica with corruption in its applied entries continues to run, and requests the missing
//! entries from one replica after another. A replica that cannot apply its log does not run until
//! it has them. To the others it is unavailable, but it still sends entries. So replicas with
//! corruption in different places repair each other, even without a leader.
//!
//! A replica sends the entries that it has at the requested indices. The log's chain proves that
//! they are the original ones: it must match the entries before and after. Entries that do not
//! match are dropped, and the next replica gets the request.
//!
//! A replica that does not run may have lost uncommitted entries that no other replica has. So its
//! request names a later entry, the anchor, and the last entry of its log. A request is rejected in
//! two cases:
//!
//! * A leader of a later term does not have the anchor, so the missing entries were not committed.
//! * The other log starts after the missing entries, because retention has removed them, and has
//!   all later entries.
//!
//! Before it rejects a request, a replica verifies its entries on the disk. It may have lost some
//! without knowing it, and the other replica may have the last copy of them.
//!
//! The replica then truncates its log at the corruption, records the lost tail, and follows the
//! leader. A running replica instead skips entries that no reachable replica has, requests later
//! missing entries first, and then tries again.

mod disk;

use quipu_protocol::types::{LogId, ReplicaId};

pub use self::disk::read_for_repair;
use super::error::Dropped;
use super::group::{Durability, Group};
use super::membership::REPLICAS_MAX;
use super::message::{MessageKind, MissingRange, PeerMessage, Priority};
use super::outputs::{ColdRead, Outputs};
use super::shard::Shard;
use super::state_machine::{Clock, StateMachine};
use crate::storage::{Entry, MissingEntries};

/// Number of requests to each other replica without a result after which the corruption is reported
/// as not repairable.
const ROUNDS_MAX: u64 = 20;
/// Maximum number of former and current replicas that a waiting replica asks.
const PEERS_MAX: usize = 2 * REPLICAS_MAX;

/// A disk read of entries for a replica that repairs its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairRead {
    /// The missing entries. If fewer are read, the replica requests the rest.
    pub read: ColdRead,
    /// The sending replica on this node.
    pub from: ReplicaId,
    /// The replica that requested them.
    pub to: ReplicaId,
    /// The request, if it is rejected once these entries are verified. They are not sent.
    pub(super) rejected: Option<MissingRange>,
}

impl RepairRead {
    /// Returns true if the entries are only verified.
    pub(super) fn is_verification(&self) -> bool {
        self.rejected.is_some()
    }
}

/// A repair of a corrupt log.
#[derive(Debug)]
pub struct Repair {
    pub group: LogId,
    pub action: RepairAction,
    /// The replica, if it cannot run before the repair.
    pub damaged: Option<CorruptReplica>,
}

/// Way to repair a corrupt log.
#[derive(Debug)]
pub enum RepairAction {
    /// Adds the missing entries of the oldest corrupt segment.
    Entries(Vec<Entry>),
    /// Truncates the log at the first corrupt entry, because the group has continued without it.
    Cut,
    /// Skips the missing entries up to this index for now, because retention has removed them on
    /// all reachable replicas. Later missing entries are repaired first.
    Skip(u64),
}

/// A replica that cannot run before its log is repaired, because it cannot apply the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptReplica {
    pub group: LogId,
    pub replica: ReplicaId,
    /// Durability of entries.
    pub durability: Durability,
    /// Known replicas of the group.
    pub peers: Vec<ReplicaId>,
    /// Index and term of the last entry of its log.
    pub last: (u64, u64),
}

/// State of a log's repair.
#[derive(Debug, Default)]
pub(super) struct RepairState {
    /// The replica, if it does not run.
    pub(super) damaged: Option<CorruptReplica>,
    gap: Option<MissingEntries>,
    /// Received entries: the first of the missing ones, in order.
    received: Vec<Entry>,
    /// The replica that has sent the first of them.
    first_sender: Option<ReplicaId>,
    /// Number of requests. Determines the next replica to ask.
    requests: u64,
    /// Number of requests since the last received entries.
    failed_requests: u64,
    /// Number of requests since the missing entries last changed.
    requests_since_change: u64,
    next_request_ms: u64,
}

impl RepairState {
    /// Returns the first missing index without a received entry.
    fn next_missing(&self) -> Option<u64> {
        let mut have = self.received.len() as u64;
        for (first, last) in &self.gap.as_ref()?.missing {
            assert!(first <= last, "invalid range of missing entries: {first} to {last}");
            let count = last - first + 1;
            if have < count {
                return Some(first + have);
            }
            have -= count;
        }
        None
    }

    /// Adds the entries that come next. Returns true if there were any.
    fn take(&mut self, entries: Vec<Entry>) -> bool {
        let before = self.received.len();
        for entry in entries {
            assert!(
                self.gap.is_some(),
                "received entry {} for a log without missing entries",
                entry.header.index
            );
            if self.next_missing() == Some(entry.header.index) {
                self.received.push(entry);
            }
        }
        self.received.len() > before
    }
}

impl<M: StateMachine> Shard<M> {
    /// Returns the replica of a group if it cannot run before its log is repaired.
    pub fn waiting_for_repair(&self, group: LogId) -> Option<ReplicaId> {
        Some(self.repairs.get(&group)?.damaged.as_ref()?.replica)
    }

    /// Returns the number of corrupt logs.
    pub fn corrupt_logs(&self) -> u64 {
        self.repairs.len() as u64
    }

    /// Returns the groups whose replicas cannot run before their logs are repaired.
    pub(super) fn waiting_for_repairs(&self) -> impl Iterator<Item = LogId> {
        let waiting = self.repairs.iter().filter(|(_, repair)| repair.damaged.is_some());
        waiting.map(|(group, _)| *group)
    }

    pub(super) fn note_damaged(&mut self, damaged: CorruptReplica) {
        self.node = Some(damaged.replica.node());
        let group = damaged.group;
        assert!(
            self.group(group).is_none(),
            "{group}: a replica that waits for its repair cannot run"
        );
        self.repairs.entry(group).or_default().damaged = Some(damaged);
    }

    /// Adds the sender of a Raft message to the replicas that a waiting replica asks for entries.
    /// The group may have replaced all that it knows, and it cannot apply these changes before its
    /// repair.
    pub(super) fn note_repair_source(&mut self, message: &PeerMessage) {
        if let Some(RepairState { damaged: Some(damaged), .. }) =
            self.repairs.get_mut(&message.group)
            && damaged.replica == message.to
            && !damaged.peers.contains(&message.from)
            && damaged.peers.len() < PEERS_MAX
        {
            damaged.peers.push(message.from);
        }
    }

    pub(super) fn note_missing(&mut self, now: Clock, group: LogId, gap: Option<MissingEntries>) {
        let is_here = self.group(group).is_some() || self.repairs.contains_key(&group);
        if !is_here {
            return;
        }
        let repair = self.repairs.entry(group).or_default();
        // If the missing entries are unchanged, the received ones did not match. The next request
        // follows after a delay.
        let is_same = repair.gap == gap && !repair.received.is_empty();
        repair.next_request_ms = now.monotonic_ms + if is_same { self.config.tick_ms() } else { 0 };
        repair.received.clear();
        repair.requests_since_change = 0;
        repair.gap = gap;
        if repair.gap.is_none() && repair.damaged.is_none() {
            self.repairs.remove(&group);
        }
    }

    /// Sends the requests for missing entries that are due.
    pub(super) fn request_repairs(&mut self, now: Clock, out: &mut Outputs<M>) {
        let every_ms = 2 * self.config.heartbeat_interval_ms();
        for group in self.repairs.keys().copied().collect::<Vec<_>>() {
            let Some((own, others)) = self.replicas_of(group) else { continue };
            let repair = self.repairs.get_mut(&group).expect("the repair is still there");
            let is_due = repair.gap.is_some() && repair.next_request_ms <= now.monotonic_ms;
            if !is_due || repair.next_missing().is_none() {
                continue;
            }
            repair.next_request_ms = now.monotonic_ms + every_ms;
            let rounds = ROUNDS_MAX * others.len().max(1) as u64;
            repair.failed_requests += 1;
            repair.requests_since_change += 1;
            if repair.failed_requests.is_multiple_of(rounds) {
                out.effects.repair_failed.push(group);
            }
            if repair.failed_requests > others.len() as u64 {
                // Some received entries may belong to an abandoned history, so start again.
                repair.received.clear();
            }
            // Each attempt begins with the replica after that of the last one. Otherwise, a replica
            // with a part of an abandoned history could begin all of them.
            let former = repair.first_sender.take_if(|_| repair.received.is_empty());
            if let Some(position) = others.iter().position(|other| Some(*other) == former) {
                repair.requests = position as u64;
            }
            repair.requests += 1;
            if let Some(to) = others.get((repair.requests % others.len().max(1) as u64) as usize) {
                request_repair(repair, group, (own, *to), out);
            }
        }
    }

    /// Returns this replica and the others of a group, even if this one does not run.
    fn replicas_of(&self, group: LogId) -> Option<(ReplicaId, Vec<ReplicaId>)> {
        let (own, all): (_, Vec<_>) = match self.group(group) {
            Some(found) => (found.replica(), found.membership().all().collect()),
            None => {
                let damaged = self.repairs.get(&group)?.damaged.as_ref()?;
                (damaged.replica, damaged.peers.clone())
            }
        };
        Some((own, all.into_iter().filter(|replica| *replica != own).collect()))
    }

    pub(super) fn receive_repair(
        &mut self,
        now: Clock,
        message: PeerMessage,
        out: &mut Outputs<M>,
    ) {
        let received = match self.replicas_of(message.group) {
            Some((own, _)) if own != message.to => Err(Dropped::WrongReplica),
            Some(_) if message.kind == MessageKind::RepairRequest => {
                self.respond_to_repair(&message, out);
                Ok(())
            }
            Some(_) => {
                self.take_repair(now, message, out);
                Ok(())
            }
            None => Err(Dropped::UnknownGroup),
        };
        if let Err(reason) = received {
            *out.dropped.entry(reason).or_default() += 1;
        }
    }

    /// Sends entries to another replica, or rejects its request.
    fn respond_to_repair(&mut self, message: &PeerMessage, out: &mut Outputs<M>) {
        let group = message.group;
        let missing = message.missing_range();
        let read = ColdRead {
            group,
            first_index: missing.index,
            last_index: missing.anchor.0,
            bytes_max: self.config.message_bytes_max,
            is_for_new_replica: false,
        };
        let request = RepairRead { read, from: message.to, to: message.from, rejected: None };
        if self.group(group).is_some_and(|found| may_be_cut(found, missing)) {
            if !self.verifying.contains(&group) {
                // The other replica removes all entries from its first corrupt one on, which may be
                // an earlier one.
                let read = ColdRead { first_index: 0, ..read };
                self.reject_repair(RepairRead { read, ..request }, missing, out);
            }
        } else if missing.index <= missing.anchor.0 {
            // The entries may belong to another history. The chain shows whether they match.
            out.effects.repair_reads.push(request);
        }
    }

    /// Rejects a request once all entries that the other replica would remove are verified here.
    /// `from` has the first one that is not verified yet.
    ///
    /// DURABILITY: the other replica may have the last copy of an entry that is corrupt here.
    fn reject_repair(&mut self, from: RepairRead, missing: MissingRange, out: &mut Outputs<M>) {
        let RepairRead { read, from, to, .. } = from;
        let Some(group) = self.group(read.group).filter(|found| may_be_cut(found, missing)) else {
            return;
        };
        let first_index = read.first_index.max(group.start().index + 1);
        let last_index = missing.last.0.min(group.persisted());
        if first_index > last_index {
            let rejection = PeerMessage::repair_rejection(read.group, (from, to), missing);
            return out.effects.messages.push((Priority::Control, rejection));
        }
        self.verifying.insert(read.group);
        let read = ColdRead { first_index, last_index, ..read };
        out.effects.repair_reads.push(RepairRead { read, from, to, rejected: Some(missing) });
    }

    /// Continues after entries were verified. `verified` is the last one, or `None` if some are
    /// corrupt or were not read. In that case, the other replica repeats its request.
    pub(super) fn take_verified(
        &mut self,
        mut read: RepairRead,
        verified: Option<u64>,
        out: &mut Outputs<M>,
    ) {
        self.verifying.remove(&read.read.group);
        if let (Some(last_index), Some(missing)) = (verified, read.rejected) {
            read.read.first_index = last_index + 1;
            self.reject_repair(read, missing, out);
        }
    }

    fn take_repair(&mut self, now: Clock, message: PeerMessage, out: &mut Outputs<M>) {
        let PeerMessage { group, from, to, .. } = message;
        let others = self.replicas_of(group).map_or(0, |(_, others)| others.len() as u64);
        let committed = self.group(group).map_or(0, Group::committed);
        let Some(repair) = self.repairs.get_mut(&group) else { return };
        if repair.gap.is_none() {
            return;
        }
        if message.is_reject {
            let anchor = repair.gap.as_ref().map(|gap| gap.anchor);
            let damaged = repair.damaged.clone();
            let last_index = damaged.as_ref().map_or(0, |damaged| damaged.last.0);
            // A rejection for a running replica is not sufficient to truncate its log.
            let rejected = message.missing_range();
            let is_requested = repair.next_missing() == Some(rejected.index)
                && anchor == Some(rejected.anchor)
                && rejected.last.0 == last_index;
            // A running replica gets a rejection if the entries are older than another log, or if a
            // leader will replace them. In the latter case they are not committed here. All other
            // replicas have responded.
            // DURABILITY: no entry of the log is removed, and the missing ones are requested again.
            let is_old = repair.requests_since_change > others && rejected.anchor.0 <= committed;
            let action = match &damaged {
                Some(_) => Some(RepairAction::Cut),
                None => is_old.then_some(RepairAction::Skip(rejected.anchor.0)),
            };
            if is_requested && let Some(action) = action {
                repair.gap = None;
                out.effects.repairs.push(Repair { group, action, damaged });
            }
            return;
        }
        if !repair.take(message.entries) {
            return;
        }
        repair.failed_requests = 0;
        repair.first_sender.get_or_insert(from);
        assert!(!repair.received.is_empty(), "{group}: there must be received entries");
        if repair.next_missing().is_some() {
            let every_ms = 2 * self.config.heartbeat_interval_ms();
            repair.next_request_ms = now.monotonic_ms + every_ms;
            return request_repair(repair, group, (to, from), out);
        }
        // The disk reports the next missing entries after the repair. Until then, none are
        // requested.
        repair.next_request_ms = u64::MAX;
        let action = RepairAction::Entries(repair.received.clone());
        out.effects.repairs.push(Repair { group, action, damaged: repair.damaged.clone() });
    }
}

/// Requests the missing entries from the first one on.
fn request_repair<M: StateMachine>(
    repair: &RepairState,
    group: LogId,
    between: (ReplicaId, ReplicaId),
    out: &mut Outputs<M>,
) {
    let (Some(index), Some(gap)) = (repair.next_missing(), repair.gap.as_ref()) else {
        return;
    };
    // The log of a running replica is never truncated, and its term may not be durable yet, so
    // neither is sent.
    let last = repair.damaged.as_ref().map_or((0, 1), |damaged| damaged.last);
    let missing = MissingRange { index, anchor: gap.anchor, last };
    let message = PeerMessage::repair_request(group, between, missing);
    out.effects.messages.push((Priority::Control, message));
}

/// Sends entries that were read for the repair of another replica.
pub(super) fn send_repair_entries<M: StateMachine>(
    repair_read: &RepairRead,
    entries: Vec<Entry>,
    out: &mut Outputs<M>,
) {
    let between = (repair_read.from, repair_read.to);
    let response = PeerMessage::repair_response(repair_read.read.group, between, entries);
    out.effects.messages.extend(response.map(|message| (message.priority(true), message)));
}

/// Returns true if another replica may truncate its log before the entries that it cannot read.
/// `group` is the replica on this node.
///
/// A running replica truncates nothing, but wants to know if the entry was removed.
///
/// The truncation must not remove committed entries. It is safe in two cases:
/// * This replica is the leader of a later term and does not have the anchor. A leader has all
///   committed entries.
/// * This log starts after the entry, so the entry was committed and applied, and this replica
///   has everything after it: its log is as long as the other one, or it is the leader.
fn may_be_cut(group: &Group, missing: MissingRange) -> bool {
    let MissingRange { index: first_index, anchor, last } = missing;
    let start = group.start().index;
    let is_leader = group.is_writable();
    let has_term = |(index, term): (u64, u64)| group.term_at(index) == Some(term);
    if first_index > start {
        let is_same = anchor.0 <= group.last_index() && has_term(anchor);
        return is_leader && group.term() > anchor.1 && !is_same;
    }
    let has_rest = last.0 <= start || (last.0 <= group.persisted() && has_term(last));
    has_rest || (is_leader && group.term() >= last.1)
}
