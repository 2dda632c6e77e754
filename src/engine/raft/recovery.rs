//! Creates replicas, and opens them after a restart. If a group lost its majority, the log of one
//! replica continues as a new group.
//!
//! All functions may block on the disk, so they run before the group is passed to its shard.
//!
//! # Invariants
//! * Only a missing or corrupt file counts as a loss. Other errors are retried, so that a wrong
//!   file mode does not cause a healthy replica to be replaced.
//! * A replica that has lost the start of its log is replaced, unless it is the only one, because
//!   clients would assume that the missing records were deleted.

use bytes::Bytes;
use quipu_protocol::types::{LogId, ReplicaId};

use super::group::{Durability, InitialState};
use super::hard_state::{Checkpoint, HardState, LostTailVote};
use super::input::Input;
use super::log_view::TermStart;
use super::membership::Membership;
use super::outputs::Fault;
use super::repair::CorruptReplica;
use super::state_machine::StateMachine;
use crate::storage::{
    self, Access, Change, DataDir, Entry, Kind, Log, LogReader, RecordKind, RecoveryReport,
    ShutdownKind, Tip,
};

/// Index after which the logs of a group's first replicas start. Replicas that join later are
/// empty, so they always get a snapshot, which includes the membership.
pub const BOOTSTRAP_INDEX: u64 = 1;
const BOOTSTRAP_TERM: u64 = 1;
/// Payload bytes read at a time while a log is opened.
const READ_BYTES: usize = 1024 * 1024;

/// An opened replica.
#[derive(Debug)]
pub struct Opened<M> {
    pub log: Log,
    /// Initial state.
    pub start: Start<M>,
    /// Result of the log's recovery.
    pub report: RecoveryReport,
}

impl<M> Opened<M> {
    /// Returns the number of replicas of the group.
    fn replica_count(&self) -> usize {
        match &self.start {
            Start::Ready(initial, _) => initial.membership.all().count(),
            Start::Corrupt(corrupt) => corrupt.peers.len(),
        }
    }

    /// Checks that the start of the log is there. Nothing but a copy of another replica can restore
    /// it, so a replica without others continues.
    ///
    /// DURABILITY: such a replica must not lead. Clients would take the missing entries for deleted
    /// ones, and new replicas would not get them.
    ///
    /// # Errors
    /// [`OpenError`]. The log is closed.
    pub fn check_start(mut self, dir: &DataDir) -> Result<Self, OpenError> {
        let Some(damage) = self.log.reader().missing_start() else { return Ok(self) };
        if self.replica_count() > 1 {
            dir.close_log(self.log)?;
            return Err(storage::Error::Corrupt(damage).into());
        }
        // New replicas can join from now on. They get this start.
        self.log.accept_start()?;
        Ok(self)
    }
}

/// Initial state of a replica.
#[derive(Debug)]
pub enum Start<M> {
    /// The group, and its state machine at the commit index. Earlier entries of the log may be
    /// corrupt.
    Ready(Box<InitialState>, M),
    /// The log is corrupt where it must be read, and must be repaired first.
    Corrupt(CorruptReplica),
}

impl<M: StateMachine> Start<M> {
    /// Returns the initial state, or `None` for a replica that cannot run.
    pub fn initial(&self) -> Option<&InitialState> {
        match self {
            Self::Ready(initial, _) => Some(initial),
            Self::Corrupt(_) => None,
        }
    }

    /// Converts the state to an input for the shard.
    pub fn into_input(self) -> Input<M> {
        match self {
            Self::Ready(initial, machine) => Input::Open(initial, machine),
            Self::Corrupt(damaged) => Input::Corrupt(damaged),
        }
    }
}

/// Reason why a replica cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An error of the storage engine.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The journal or a checkpoint has data that this version does not know.
    #[error("log {log}: cannot decode the {what}; it may have been written by a newer version")]
    Unreadable {
        log: LogId,
        /// The unreadable data.
        what: &'static str,
    },
    /// The log has no checkpoint from which it can be opened.
    #[error("log {log} has no checkpoint at or before entry {commit}")]
    NoCheckpoint {
        log: LogId,
        /// The commit index.
        commit: u64,
    },
    /// The state machine rejected an entry.
    #[error("log {log}: {fault}")]
    Fault { log: LogId, fault: Fault },
}

impl OpenError {
    /// Returns true if all or part of the log is missing or corrupt. After other errors, such as a
    /// wrong owner, a full disk or data of a newer version, the log is intact and opens once the
    /// cause is gone.
    pub fn is_loss(&self) -> bool {
        match self {
            Self::Storage(error) => matches!(
                error,
                storage::Error::Corrupt(_)
                    | storage::Error::NotADataDirectory { .. }
                    | storage::Error::UnknownLog { .. }
            ),
            Self::NoCheckpoint { .. } => true,
            Self::Unreadable { .. } | Self::Fault { .. } => false,
        }
    }
}

/// Creates the log of a new replica. For a new group, `members` are its replicas and must be equal
/// on all of them. `None` creates an empty replica that joins a group and gets its log from the
/// leader.
///
/// DURABILITY: nothing is on disk until the log and the journal are synced.
///
/// # Errors
/// As [`DataDir::create_log`].
pub fn create_replica<M: StateMachine>(
    dir: &DataDir,
    group: LogId,
    members: Option<&Membership>,
) -> storage::Result<Log> {
    let (tip, hard_state) = match members {
        Some(_) => (bootstrap_tip(group), HardState::initial()),
        None => (Tip::EMPTY, HardState::default()),
    };
    let state = M::new(tip.index);
    let state = state.checkpoint();
    let checkpoint = Checkpoint { membership: members.cloned().unwrap_or_default(), state };
    let log = dir.create_log(group, tip, &checkpoint.encode())?;
    let value = Some(hard_state.encode());
    let journal = dir.journal();
    journal.record(&[Change { log: group, kind: RecordKind::HardState, value }])?;
    Ok(log)
}

/// Returns true if no entry was appended since [`create_replica`].
pub fn is_unused(log: &Log) -> bool {
    log.tip().index <= BOOTSTRAP_INDEX && log.lost_tail().is_none()
}

/// Opens the log of a replica and determines its initial state.
///
/// # Errors
/// [`OpenError`]. The log stays closed.
pub fn open_replica<M: StateMachine>(
    dir: &DataDir,
    group: LogId,
    replica: ReplicaId,
    durability: Durability,
) -> Result<Opened<M>, OpenError> {
    // DURABILITY: a failed sync is an error of the whole node, not of this replica. So the first
    // failure of the data directory is reported instead.
    let failed = |error| dir.check().err().map_or(error, OpenError::Storage);
    open_log::<M>(dir, group, replica, durability).map_err(failed)
}

fn open_log<M: StateMachine>(
    dir: &DataDir,
    group: LogId,
    replica: ReplicaId,
    durability: Durability,
) -> Result<Opened<M>, OpenError> {
    let (mut log, report) = dir.open_log(group)?;
    if let Some(lost) = log.lost_tail() {
        let lost = LostTailVote { term: lost.last_term, index: lost.last_index };
        restore_lost_tail(dir, &log, lost, log.tip())?;
        log.forget_lost_tail()?;
        log.sync()?;
    }
    // DURABILITY: the `raft` crate assumes that all entries it can read are durable.
    log.sync()?;
    let may_have_forgotten =
        durability == Durability::Memory && report.class != ShutdownKind::Clean;
    let start = start_of(dir, &mut log, replica, durability, may_have_forgotten)?;
    Ok(Opened { log, start, report })
}

/// Determines the initial state of a replica. If the log cannot be read where needed, verifies all
/// suspect segments to find the missing entries.
///
/// # Errors
/// [`OpenError`].
pub(super) fn start_of<M: StateMachine>(
    dir: &DataDir,
    log: &mut Log,
    replica: ReplicaId,
    durability: Durability,
    may_have_forgotten: bool,
) -> Result<Start<M>, OpenError> {
    let group = log.id();
    let hard_state = settled_hard_state(dir, log, may_have_forgotten)?;
    loop {
        let damage = match ready(dir, log, replica, durability, hard_state) {
            Ok((initial, machine)) => return Ok(Start::Ready(Box::new(initial), machine)),
            Err(OpenError::Storage(storage::Error::Corrupt(damage))) => damage,
            Err(error) => return Err(error),
        };
        let reader = log.reader();
        let mut has_changed = false;
        for suspect in reader.drain_suspects() {
            has_changed |= reader.verify_segment(suspect)?;
        }
        if has_changed {
            continue;
        }
        tracing::error!(
            %group, %damage,
            "a replica cannot run before its log is repaired from others"
        );
        return match (log.missing_entries(), peers_of(dir, log)) {
            (Some(_), Some(peers)) => {
                let last = (log.tip().index, log.tip().term);
                Ok(Start::Corrupt(CorruptReplica { group, replica, durability, peers, last }))
            }
            _ => Err(storage::Error::Corrupt(damage).into()),
        };
    }
}

/// Returns the replicas of a group according to the journal and the checkpoints.
fn peers_of(dir: &DataDir, log: &Log) -> Option<Vec<ReplicaId>> {
    let (_, checkpoint) = checkpoint_at(log.id(), &log.reader(), u64::MAX).ok()?;
    let membership = membership_of(dir, log.id(), &checkpoint).ok()?;
    Some(membership.all().collect())
}

/// Returns the hard state, adjusted to the log.
fn settled_hard_state(
    dir: &DataDir,
    log: &Log,
    may_have_forgotten: bool,
) -> Result<HardState, OpenError> {
    let group = log.id();
    let tip = log.tip();
    let mut hard_state = hard_state_of(dir, group)?;
    if tip.term > hard_state.term {
        // The vote of an earlier term is not valid for this one.
        hard_state = move_to_term(dir, group, tip.term, hard_state)?;
    }
    if may_have_forgotten && tip.index > 0 {
        // The leader may rely on acknowledged entries that are lost. In a new term, it requests
        // them again.
        hard_state = move_to_term(dir, group, hard_state.term + 1, hard_state)?;
    }
    let last = LostTailVote { term: tip.term, index: tip.index };
    hard_state.lost_tail = hard_state.lost_tail.filter(|vote| *vote > last);
    Ok(hard_state)
}

/// Returns the initial state of a group if all required entries can be read.
fn ready<M: StateMachine>(
    dir: &DataDir,
    log: &Log,
    replica: ReplicaId,
    durability: Durability,
    mut hard_state: HardState,
) -> Result<(InitialState, M), OpenError> {
    let group = log.id();
    let reader = log.reader();
    let start = reader.tip_at(reader.first_index() - 1, Access::Blocking)?;
    let tip = log.tip();
    hard_state.commit = hard_state.commit.clamp(start.index, tip.index);
    let (from, checkpoint) = checkpoint_at(group, &reader, hard_state.commit)?;
    let membership = membership_of(dir, group, &checkpoint)?;
    // The change that created this membership was applied. So it is committed, together with all
    // earlier entries. This replica may be the only one to know that, if it was removed.
    hard_state.commit = hard_state.commit.max(membership.index.min(tip.index));
    let unreadable = |_: String| OpenError::Unreadable { log: group, what: "checkpoint" };
    let machine = M::restore(&checkpoint.state).map_err(unreadable)?;
    if machine.applied_index() != from.index {
        return Err(unreadable("it belongs to another entry".to_owned()));
    }
    let commit = hard_state.commit;
    let mut replay = Replay { log: group, machine, tip: from, commit, kept: Vec::new() };
    replay.run(&reader, &membership, tip.index)?;
    let Replay { machine, tip: applied, commit, kept, .. } = replay;
    assert!(
        applied.index == commit && commit <= tip.index,
        "{group}: {} is applied and {commit} committed, but the log ends at {}",
        applied.index,
        tip.index
    );
    hard_state.commit = commit;
    let is_alone = membership.voters == [replica] && !membership.is_joint();
    let terms = term_starts(&reader, start, tip, is_alone)?;
    let initial = InitialState {
        id: group,
        replica,
        durability,
        hard_state,
        membership,
        start,
        terms,
        applied,
        entries: kept,
    };
    Ok((initial, machine))
}

/// Records that a log went up to `lost`, before it continues after `tip`. Also moves to a new term,
/// so that a leader that relies on the lost entries sends them again.
///
/// DURABILITY: the lost tail is recorded before the log forgets it.
pub(super) fn restore_lost_tail(
    dir: &DataDir,
    log: &Log,
    lost: LostTailVote,
    tip: Tip,
) -> Result<(), OpenError> {
    let group = log.id();
    let hard_state = hard_state_of(dir, group)?;
    // No acknowledged entry has a higher term than this.
    let term_max = hard_state.term.max(tip.term);
    let lost = LostTailVote { term: lost.term.min(term_max), index: lost.index };
    assert!(
        lost.index > tip.index,
        "{group}: {lost:?} cannot be lost, because the log ends with {tip:?}"
    );
    let lost_tail = hard_state.lost_tail.max(Some(lost));
    let commit = hard_state.commit.min(tip.index);
    tracing::error!(%group, ?lost_tail, ends_at = tip.index, "the end of a log is lost");
    move_to_term(dir, group, term_max + 1, HardState { commit, lost_tail, ..hard_state })?;
    Ok(())
}

pub(super) fn move_to_term(
    dir: &DataDir,
    log: LogId,
    term: u64,
    hard_state: HardState,
) -> storage::Result<HardState> {
    let moved = HardState { term, vote: 0, ..hard_state };
    let kind = RecordKind::HardState;
    let value = Some(moved.encode());
    let journal = dir.journal();
    journal.record(&[Change { log, kind, value }])?;
    journal.sync()?;
    Ok(moved)
}

pub(super) fn hard_state_of(dir: &DataDir, group: LogId) -> Result<HardState, OpenError> {
    match dir.journal().get(group, RecordKind::HardState) {
        Some(bytes) => HardState::decode(&bytes)
            .ok_or(OpenError::Unreadable { log: group, what: "hard state" }),
        None => Ok(HardState::default()),
    }
}

/// Returns the latest readable checkpoint at or before `commit`.
fn checkpoint_at(
    group: LogId,
    reader: &LogReader,
    commit: u64,
) -> Result<(Tip, Checkpoint), OpenError> {
    let mut before = commit;
    loop {
        match reader.checkpoint_before(before) {
            Ok(Some((tip, bytes))) => {
                let unreadable = OpenError::Unreadable { log: group, what: "checkpoint" };
                return Ok((tip, Checkpoint::decode(bytes).ok_or(unreadable)?));
            }
            Ok(None) => return Err(OpenError::NoCheckpoint { log: group, commit }),
            Err(error @ storage::Error::Corrupt(_)) => {
                let segments = reader.segments();
                let tips = segments.iter().rev().map(|segment| segment.header().previous);
                let tip = tips.into_iter().find(|tip| tip.index <= before);
                before = tip.and_then(|tip| tip.index.checked_sub(1)).ok_or(error)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the newer membership of the journal and the checkpoint.
fn membership_of(
    dir: &DataDir,
    group: LogId,
    checkpoint: &Checkpoint,
) -> Result<Membership, OpenError> {
    let Some(bytes) = dir.journal().get(group, RecordKind::Membership) else {
        return Ok(checkpoint.membership.clone());
    };
    let journaled = Membership::decode(&bytes)
        .ok_or(OpenError::Unreadable { log: group, what: "membership" })?;
    let is_later = journaled.index > checkpoint.membership.index;
    Ok(if is_later { journaled } else { checkpoint.membership.clone() })
}

/// Returns the index of a replica's last membership in the journal. While its disk is full, the
/// replica may already use a newer one.
pub fn recorded_membership(dir: &DataDir, group: LogId) -> u64 {
    let recorded = dir.journal().get(group, RecordKind::Membership);
    let membership = recorded.and_then(|bytes| Membership::decode(&bytes));
    // The first membership is only in the log.
    membership.map_or(BOOTSTRAP_INDEX, |membership| membership.index)
}

impl HardState {
    fn initial() -> Self {
        Self { term: BOOTSTRAP_TERM, vote: 0, commit: BOOTSTRAP_INDEX, lost_tail: None }
    }
}

fn bootstrap_tip(group: LogId) -> Tip {
    Tip {
        index: BOOTSTRAP_INDEX,
        term: BOOTSTRAP_TERM,
        chain_checksum: crc32fast::hash(group.0.as_bytes()),
        ..Tip::EMPTY
    }
}

/// Returns the first index of each term in a log that starts after `start` and ends at `tip`.
///
/// If a term starts within corrupt entries, the log must be repaired first. A sole replica cannot
/// be repaired from others: it assigns these entries to the previous term.
fn term_starts(
    reader: &LogReader,
    start: Tip,
    tip: Tip,
    is_alone: bool,
) -> storage::Result<Vec<TermStart>> {
    let mut terms = vec![TermStart { term: start.term, first_index: start.index }];
    let mut after = start;
    while after.term < tip.term {
        // The first entry of a later term is in (after.index, tip.index].
        let mut low = after.index;
        let mut high = tip.index;
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            let term = match reader.term_around(middle) {
                Err(storage::Error::Corrupt(_)) if is_alone => term_before_damage(reader, middle)?,
                read => read?,
            };
            if term > after.term {
                high = middle;
            } else {
                low = middle;
            }
        }
        after = reader.tip_at(high, Access::Blocking)?;
        terms.push(TermStart { term: after.term, first_index: high });
    }
    Ok(terms)
}

/// Returns the term of the last valid entry before the corruption at `index`.
fn term_before_damage(reader: &LogReader, mut index: u64) -> storage::Result<u64> {
    let faulty = reader.faulty();
    while let Some(range) =
        faulty.iter().find(|range| (range.first_index..=range.last_index).contains(&index))
    {
        index = range.first_index - 1;
    }
    reader.term_at(index, Access::Blocking)
}

/// Replays entries from a checkpoint to the commit index, and collects the later ones.
struct Replay<M> {
    log: LogId,
    machine: M,
    /// Tip that the state machine has reached.
    tip: Tip,
    commit: u64,
    kept: Vec<Entry>,
}

impl<M: StateMachine> Replay<M> {
    fn run(
        &mut self,
        reader: &LogReader,
        membership: &Membership,
        last_index: u64,
    ) -> Result<(), OpenError> {
        let mut next = self.tip.index + 1;
        let mut entries = Vec::new();
        while next <= last_index {
            entries.clear();
            reader.read(next, last_index, READ_BYTES, Access::Blocking, &mut entries)?;
            for entry in entries.drain(..) {
                next = entry.header.index + 1;
                self.take(entry, membership)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, mut entry: Entry, membership: &Membership) -> Result<(), OpenError> {
        let header = entry.header;
        let is_new_change = header.kind == Kind::Membership && header.index > membership.index;
        if is_new_change && header.index <= self.commit {
            // The group must apply the change itself, so the commit index is reset to the entry
            // before.
            self.commit = header.index - 1;
        }
        if header.index <= self.commit {
            let log = self.log;
            self.machine.replay(&entry).map_err(|fault| OpenError::Fault { log, fault })?;
            self.tip = header.tip();
            return Ok(());
        }
        if header.kind == Kind::Records {
            // The group reads the payload again when a follower needs it, on a thread that may
            // block.
            entry.payload = Bytes::new();
        }
        // The synced index only applies to this disk.
        entry.header.synced_index = 0;
        self.kept.push(entry);
        Ok(())
    }
}

/// Makes `replica` the only member of a group, with the remaining entries of the local log.
///
/// All entries count as committed. The group continues in a term above `term` and above any term in
/// this log. The votes and the lost tail of the former replica are dropped.
///
/// DURABILITY: the former replica must not run again, because its votes are forgotten. If the
/// process ends before this returns, the same call completes the recovery.
///
/// # Errors
/// [`OpenError`]. The log has lost none of its entries.
pub fn recover_replica<M: StateMachine>(
    dir: &DataDir,
    group: LogId,
    replica: ReplicaId,
    term: u64,
) -> Result<Tip, OpenError> {
    let (mut log, _) = dir.open_log(group)?;
    let tip = log.tip();
    let membership = Membership { index: tip.index, ..Membership::of_voters([replica]) };
    let state = state_at_end::<M>(&log)?;
    let checkpoint = Checkpoint { membership: membership.clone(), state };
    // With a new segment, later starts do not need earlier entries, which may be corrupt or
    // missing.
    log.truncate_suffix(tip.index + 1, tip.index, Some(&checkpoint.encode()))?;
    log.sync()?;
    let term = hard_state_of(dir, group)?.term.max(tip.term).max(term) + 1;
    let hard_state = HardState { term, vote: 0, commit: tip.index, lost_tail: None };
    let journal = dir.journal();
    let change = |kind, value| Change { log: group, kind, value: Some(value) };
    journal.record(&[
        change(RecordKind::Membership, membership.encode()),
        change(RecordKind::HardState, hard_state.encode()),
    ])?;
    journal.sync()?;
    dir.close_log(log)?;
    tracing::warn!(
        %group, %replica, term, end_offset = tip.end_offset,
        "recovered a group from one replica"
    );
    Ok(tip)
}

/// Returns the last entry of the local replica's log before its end was lost, until the log is
/// restored.
pub fn recorded_lost_tail(dir: &DataDir, group: LogId) -> Option<LostTailVote> {
    hard_state_of(dir, group).ok()?.lost_tail
}

/// Returns the state after the last entry of a log. Skips corrupt entries.
fn state_at_end<M: StateMachine>(log: &Log) -> Result<Bytes, OpenError> {
    let group = log.id();
    let reader = log.reader();
    let last_index = log.tip().index;
    let (mut tip, checkpoint) = checkpoint_at(group, &reader, last_index)?;
    let mut machine = M::restore(&checkpoint.state)
        .map_err(|_| OpenError::Unreadable { log: group, what: "checkpoint" })?;
    let mut entries = Vec::new();
    while tip.index < last_index {
        let next = tip.index + 1;
        let read = reader.read(next, last_index, READ_BYTES, Access::Blocking, &mut entries);
        if let Err(error) = read {
            let storage::Error::Corrupt(damage) = error else { return Err(error.into()) };
            let mut has_changed = false;
            for suspect in reader.drain_suspects() {
                has_changed |= reader.verify_segment(suspect)?;
            }
            if entries.is_empty() && !has_changed {
                tracing::error!(%group, index = next, %damage, "skipping a corrupt entry");
                let missing = Entry::new(Kind::NoOp, next, tip.term, Bytes::new(), 0);
                entries.push(missing.at_time(tip.append_time_ms));
            }
        }
        for entry in entries.drain(..) {
            machine.replay(&entry).map_err(|fault| OpenError::Fault { log: group, fault })?;
            tip = entry.header.tip();
        }
    }
    Ok(machine.checkpoint())
}
