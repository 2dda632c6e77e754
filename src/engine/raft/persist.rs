//! Performs the effects of groups on a data directory.
//!
//! Writes go into the page cache at once. The syncer makes them durable, and its rounds report the
//! tokens. A full disk is not a fault: pending writes are kept in order and retried.
//!
//! # Invariants
//! * A replica accepts a snapshot only after it has copied the compacted records before it, even if
//!   its uncommitted entries reach beyond the snapshot. Otherwise, it would count towards a
//!   majority for records that it lacks, and could later delete them on all replicas.
//! * A snapshot replaces the old entries on disk before the journal records its membership.
//!   Otherwise, a former leader's entries could count as committed after a crash.
//! * Retention starts no segment while a snapshot waits for disk space, because the state already
//!   belongs to a later log.
//! * Tiered storage removes a record from the disk only after the replica has applied the command
//!   that names its object, so the record is always stored somewhere.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quipu_protocol::types::{LogId, ReplicaId};
use rustc_hash::FxHashMap;

use super::group::Durability;
use super::hard_state::{Checkpoint, HardState, LostTailVote};
use super::input::Input;
use super::log_view::SnapshotBase;
use super::membership::Membership;
use super::message::PeerMessage;
use super::outputs::{ColdRead, WriteBatch, WriteOp};
use super::recovery::{
    OpenError, Start, create_replica, hard_state_of, move_to_term, open_replica, start_of,
};
use super::shard::Shard;
use super::state_machine::{Archived, StateMachine};
use crate::storage::{
    self, Access, Change, DataDir, DiskUse, Entry, Log, LogReader, MissingEntries, RecordKind,
    RecoveryReport, SyncRequest, Syncer, Tip,
};

/// Token of syncs that no group waits for.
const NO_TOKEN: u64 = 0;

/// The logs of a shard's groups.
#[derive(Debug)]
pub struct Disk {
    pub(super) dir: Arc<DataDir>,
    pub(super) logs: FxHashMap<LogId, Log>,
    /// Writes that wait for disk space, oldest first.
    stalled: BTreeMap<LogId, VecDeque<WriteBatch>>,
    /// The latest lazy record of each group.
    late_records: BTreeMap<LogId, Change>,
    /// Logs with entries after their recorded watermark, each with its synced index at the last
    /// check.
    written: BTreeMap<LogId, u64>,
    /// Logs that exceeded their size limit at the last check.
    shrinking: BTreeSet<LogId>,
    /// Missing entries of each log, as last reported to the shard.
    pub(super) missing_entries: BTreeMap<LogId, MissingEntries>,
    /// Index up to which the missing entries of a log are skipped for now.
    pub(super) skipped: BTreeMap<LogId, u64>,
    /// The corruption counter at the last check, or 0 to check again.
    pub(super) damage_seen: u64,
}

impl Disk {
    /// Creates a disk without logs.
    pub fn new(dir: Arc<DataDir>) -> Self {
        Self {
            dir,
            logs: FxHashMap::default(),
            stalled: BTreeMap::new(),
            late_records: BTreeMap::new(),
            written: BTreeMap::new(),
            shrinking: BTreeSet::new(),
            missing_entries: BTreeMap::new(),
            skipped: BTreeMap::new(),
            damage_seen: 0,
        }
    }

    /// Returns false for a snapshot if the replica lacks records that compaction has kept before
    /// it. The replica copies them first, and the leader sends the snapshot again.
    ///
    /// DURABILITY: only the committed index counts. A snapshot replaces later entries, however many
    /// they are.
    pub fn may_receive<M: StateMachine>(&self, shard: &Shard<M>, message: &PeerMessage) -> bool {
        let Some(SnapshotBase { tip, records_start, .. }) = message.snapshot() else { return true };
        self.logs.get(&message.group).is_none_or(|log| {
            let is_needed =
                shard.group(message.group).is_none_or(|group| group.committed() < tip.index);
            !is_needed || log.reader().has_records_before(records_start, tip.end_offset)
        })
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &Arc<DataDir> {
        &self.dir
    }

    /// Returns a reader of a group's log.
    pub fn reader(&self, group: LogId) -> Option<LogReader> {
        self.logs.get(&group).map(Log::reader)
    }

    pub fn log(&self, group: LogId) -> Option<&Log> {
        self.logs.get(&group)
    }

    /// Returns the groups that wait for disk space.
    pub fn stalled(&self) -> impl Iterator<Item = LogId> {
        self.stalled.keys().copied()
    }

    /// Creates and syncs the log of a new replica; see [`create_replica`].
    ///
    /// # Errors
    /// As [`DataDir::create_log`].
    pub fn create<M: StateMachine>(
        &mut self,
        group: LogId,
        members: Option<&Membership>,
    ) -> storage::Result<()> {
        create_replica::<M>(&self.dir, group, members)?.sync()?;
        self.dir.journal().sync().map(drop)
    }

    /// Opens the log of a replica and adds it; see [`open_replica`].
    ///
    /// # Errors
    /// [`OpenError`]. The log is not added.
    pub fn open<M: StateMachine>(
        &mut self,
        group: LogId,
        replica: ReplicaId,
        durability: Durability,
    ) -> Result<(Start<M>, RecoveryReport), OpenError> {
        let opened = open_replica(&self.dir, group, replica, durability)?;
        self.add_log(opened.log);
        Ok((opened.start, opened.report))
    }

    /// Adds an open log.
    pub fn add_log(&mut self, log: Log) {
        self.damage_seen = 0;
        let group = log.id();
        let other = self.logs.insert(group, log);
        assert!(other.is_none(), "the log of group {group} was already added");
    }

    /// Truncates a group's log at entry `index`, although it was committed. With
    /// [`Durability::Memory`], a majority has lost these entries in a power failure and continued
    /// without them. The group must be closed. Returns its new start, after which it follows its
    /// leader.
    ///
    /// Readers of the log can continue.
    ///
    /// # Errors
    /// [`OpenError`]. The log is closed then.
    ///
    /// # Panics
    /// If the disk has no log of the group.
    pub fn truncate_committed<M: StateMachine>(
        &mut self,
        group: LogId,
        replica: ReplicaId,
        index: u64,
    ) -> Result<Start<M>, OpenError> {
        let mut log = self.remove_log(group).0.expect("the group has a log");
        assert!(index > 0, "{group}: cannot truncate at entry {index}: indices start at 1");
        let mut hard_state = hard_state_of(&self.dir, group)?;
        hard_state.commit = hard_state.commit.min(index - 1);
        // The leader relies on this replica's responses for these entries, or for a snapshot that
        // seemed old. In a new term, it requests them again.
        move_to_term(&self.dir, group, hard_state.term + 1, hard_state)?;
        let reader = log.reader();
        // Compacted records that a majority has lost must not stay.
        let is_compacted = || -> storage::Result<bool> {
            let tip = reader.tip_at(index - 1, Access::Blocking)?;
            Ok(tip.end_offset < reader.compacted_end())
        };
        if index > reader.first_index() && !is_compacted()? {
            log.truncate_suffix(index, index - 1, None)?;
        } else {
            // The leader's log starts after the remaining entries, so this replica needs a
            // snapshot.
            let state = M::new(0).checkpoint();
            let checkpoint = Checkpoint { membership: Membership::default(), state };
            log.reset(Tip::EMPTY, &checkpoint.encode())?;
        }
        log.sync()?;
        let start = start_of(&self.dir, &mut log, replica, Durability::Memory, false)?;
        self.add_log(log);
        Ok(start)
    }

    /// Records that the log of a replica contradicts that of its group. `commit` is its last
    /// committed entry.
    ///
    /// DURABILITY: if the node starts again before the replica is replaced, the replica must not
    /// lead. The others would lose entries that they have acknowledged. So the log counts as longer
    /// than it is, and the replica waits for a leader.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn note_diverged(&mut self, group: LogId, commit: u64) -> Result<(), OpenError> {
        self.late_records.remove(&group);
        let before = hard_state_of(&self.dir, group)?;
        let lost_tail = Some(LostTailVote::diverged(before.term));
        let hard_state = HardState { commit: before.commit.max(commit), lost_tail, ..before };
        let value = Some(hard_state.encode());
        let change = Change { log: group, kind: RecordKind::HardState, value };
        self.dir.journal().record(&[change])?;
        self.dir.journal().sync()?;
        Ok(())
    }

    /// Closes a group's log.
    ///
    /// # Errors
    /// As [`DataDir::close_log`].
    pub fn close(&mut self, group: LogId) -> storage::Result<()> {
        let (Some(log), hint) = self.remove_log(group) else { return Ok(()) };
        self.record_late(hint.as_slice())?;
        self.dir.close_log(log)
    }

    /// Removes a group. Returns its log and its last lazy record.
    fn remove_log(&mut self, group: LogId) -> (Option<Log>, Option<Change>) {
        self.stalled.remove(&group);
        self.missing_entries.remove(&group);
        self.skipped.remove(&group);
        (self.logs.remove(&group), self.late_records.remove(&group))
    }

    /// Performs the writes of a step of `shard`, which supplies the checkpoints of new segments.
    /// Reports writes that need no sync to `inputs`. The syncer's rounds report the others.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes. A full disk is not an error:
    /// see [`Self::stalled`].
    pub fn perform<M: StateMachine>(
        &mut self,
        shard: &Shard<M>,
        write_batches: Vec<WriteBatch>,
        syncer: &Syncer,
        inputs: &mut Vec<Input<M>>,
    ) -> storage::Result<()> {
        let mut requests = Vec::new();
        for mut batch in write_batches {
            let WriteBatch { group, token, is_synced, .. } = batch;
            if let Some(waiting) = self.stalled.get_mut(&group) {
                waiting.iter_mut().for_each(|earlier| earlier.drop_superseded(&batch));
                waiting.push_back(batch);
                continue;
            }
            if let [WriteOp::RecordLazily(kind, value)] = &batch.writes[..] {
                // `run_maintenance` writes the lazy records of all groups at once.
                let value = Some(value.clone());
                self.late_records.insert(group, Change { log: group, kind: *kind, value });
                inputs.push(Input::Stored(token));
                continue;
            }
            match self.write(shard, &mut batch) {
                Ok(log) if is_synced => {
                    requests.push(SyncRequest { log: Some(log), token });
                }
                Ok(_) => inputs.push(Input::Stored(token)),
                Err(error) if error.is_full() => {
                    self.stalled.entry(group).or_default().push_back(batch);
                }
                Err(error) => return Err(error),
            }
        }
        // Submitted together, so that one round includes all of them.
        if !requests.is_empty() {
            syncer.submit_all(requests);
        }
        Ok(())
    }

    /// Writes lazy records. They save work after a restart, or help to detect corruption.
    ///
    /// DURABILITY: no acknowledged data depends on these records, so they are dropped if the disk
    /// is full.
    fn record_late(&self, late_records: &[Change]) -> storage::Result<()> {
        if late_records.is_empty() {
            return Ok(());
        }
        match self.dir.journal().record_lazily(late_records) {
            Err(error) if !error.is_full() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns true if free space is too low for new records.
    pub fn is_full(&self) -> bool {
        self.dir.is_full()
    }

    /// Retries the writes that wait for disk space.
    ///
    /// # Errors
    /// As [`Self::perform`].
    pub fn retry<M: StateMachine>(
        &mut self,
        shard: &Shard<M>,
        syncer: &Syncer,
        inputs: &mut Vec<Input<M>>,
    ) -> storage::Result<()> {
        for (_, waiting) in std::mem::take(&mut self.stalled) {
            // One at a time, to keep the order of each group.
            for batch in waiting {
                self.perform(shard, vec![batch], syncer, inputs)?;
            }
        }
        Ok(())
    }

    /// Records the new watermarks of logs and all lazy records, and syncs the journal if needed.
    /// Should be called every 100 to 300 ms.
    ///
    /// # Errors
    /// As [`Self::perform`].
    pub fn run_maintenance(&mut self, syncer: &Syncer) -> storage::Result<()> {
        self.dir.check()?;
        let mut marks = Vec::new();
        for (group, synced_before) in std::mem::take(&mut self.written) {
            let Some(log) = self.logs.get(&group) else { continue };
            let synced_index = log.synced_index();
            if synced_index < log.tip().index {
                self.written.insert(group, synced_index);
                if synced_index == synced_before {
                    continue;
                }
            }
            match log.watermark() {
                Ok(mark) => marks.extend(mark),
                Err(storage::Error::Corrupt(_)) => {}
                Err(error) => return Err(error),
            }
        }
        marks.extend(std::mem::take(&mut self.late_records).into_values());
        // DURABILITY: without the watermarks, corruption of the last synced entries could look like
        // a torn tail. A busy log needs them, too: its later entries are no proof if they are all
        // in the same damaged file of the redo log.
        self.record_late(&marks)?;
        for log in self.shrinking.iter().filter_map(|group| self.logs.get(group)) {
            if log.needs_sync_to_reclaim() {
                let log = Some(log.syncer_handle());
                syncer.submit(SyncRequest { log, token: NO_TOKEN });
            }
        }
        if self.dir.journal().is_dirty() {
            syncer.submit(SyncRequest { log: None, token: NO_TOKEN });
        }
        Ok(())
    }

    /// Performs the changes of a batch and removes the completed ones from it.
    fn write<M: StateMachine>(
        &mut self,
        shard: &Shard<M>,
        batch: &mut WriteBatch,
    ) -> storage::Result<Arc<storage::LogSync>> {
        let group = batch.group;
        let log = self.logs.get_mut(&group).expect("a group with disk writes has a log");
        // DURABILITY: a lazy record repeats the term and vote, and includes an index. It must not
        // be written after a newer record of them or after a truncation.
        if !batch.writes.iter().all(|write| matches!(write, WriteOp::Append(_))) {
            self.late_records.remove(&group);
        }
        while let Some(write) = batch.writes.first_mut() {
            match write {
                WriteOp::Reset { base, membership } => {
                    let membership = membership.clone();
                    let state = base.state.clone();
                    let has_entries = log.tip().index > 0;
                    log.reset(base.tip, &Checkpoint { membership, state }.encode())?;
                    // DURABILITY: the journal gets the membership next. After a restart, all
                    // entries before it count as committed. So the old ones must be gone first.
                    if has_entries {
                        log.sync()?;
                    }
                }
                WriteOp::Truncate { first_index, committed_index } => {
                    let checkpoint = shard.checkpoint_at(group, *first_index - 1);
                    log.truncate_suffix(*first_index, *committed_index, checkpoint.as_deref())?;
                }
                WriteOp::Append(entries) => {
                    self.written.entry(group).or_insert(log.synced_index());
                    append(shard, log, entries)?;
                }
                WriteOp::Record(kind, value) | WriteOp::RecordLazily(kind, value) => {
                    let value = Some(value.clone());
                    self.dir.journal().record(&[Change { log: group, kind: *kind, value }])?;
                }
            }
            batch.writes.remove(0);
        }
        Ok(log.syncer_handle())
    }

    /// Returns the logs that exceed their size limit or have retired segments, for
    /// [`Self::retain`]. Must be called before [`Self::run_maintenance`].
    pub fn over_size_limit(&mut self) -> Vec<LogId> {
        let is_overgrown =
            |group: &LogId| self.logs.get(group).is_some_and(Log::is_over_size_limit);
        let before = std::mem::take(&mut self.shrinking);
        let checked = self.written.keys().chain(&before).copied();
        self.shrinking = checked.filter(is_overgrown).collect();
        self.shrinking.iter().copied().collect()
    }

    /// Sets the size limit of a group's log.
    pub fn set_size_limit(&mut self, group: LogId, kept_bytes: Option<u64>) {
        if let Some(log) = self.logs.get_mut(&group) {
            log.set_size_limit(kept_bytes);
            self.shrinking.insert(group);
        }
    }

    /// Applies retention to a group's log: advances its start to the one of the state machine,
    /// enforces its [size limit](Self::set_size_limit), and deletes retired segments. Returns the
    /// tip before the first entry if that has changed.
    ///
    /// A regular round (`is_round`) also removes entries that followers still need, and retries
    /// failed deletions.
    ///
    /// # Errors
    /// As [`Log::retain`].
    pub fn retain<M: StateMachine>(
        &mut self,
        shard: &Shard<M>,
        group: LogId,
        is_round: bool,
    ) -> storage::Result<Option<Tip>> {
        let (Some(log), Some(found), Some(machine)) =
            (self.logs.get_mut(&group), shard.group(group), shard.machine(group))
        else {
            return Ok(None);
        };
        let mut index_max =
            if is_round { found.safe_to_truncate() } else { found.replicated_to_all() };
        if is_round || !log.deletion_failed() {
            match log.reclaim_in_background() {
                // The first remaining segment is corrupt, so no segment is deleted.
                Ok(()) | Err(storage::Error::Corrupt(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let reader = log.reader();
        let first_index = reader.first_index();
        if let Some(archived) = machine.archived() {
            // DURABILITY: a record that has not expired leaves the disk only after this replica has
            // applied the command that notes its object. An object alone proves nothing, because it
            // may never become a part of the archive.
            let DiskUse { evicted_before, skips_uploads } = reader.disk_use();
            let evicted_before =
                evicted_before.min(archived.end_offset).min(reader.log_end_offset());
            if evicted_before > 0 {
                log.advance_log_start(evicted_before, index_max.min(archived.last_index))?;
            }
            if !skips_uploads {
                // Expired records wait for their upload, because a restore to an earlier time needs
                // them.
                index_max = index_max.min(archived.last_index);
            }
        }
        if let Some(start) = machine.log_start() {
            log.advance_log_start(start.min(reader.log_end_offset()), index_max)?;
        }
        log.retire_compacted(index_max)?;
        log.retain(index_max)?;
        // Until a delayed truncation or snapshot is on disk, the state machine belongs to another
        // log.
        let is_current = !self.stalled.contains_key(&group) && found.fault().is_none();
        if is_current && (log.starts_in_active() || log.is_roll_requested()) {
            // Later records go to another file, so that this one can be deleted.
            log.roll(shard.checkpoint_at(group, log.tip().index).as_deref())?;
        }
        if log.has_retired_segments() {
            self.shrinking.insert(group);
        }
        if reader.first_index() == first_index {
            return Ok(None);
        }
        reader.tip_at(reader.first_index() - 1, Access::Blocking).map(Some)
    }
}

/// Appends entries and removes them from `entries`. Rolls the log whenever its segment is full. If
/// the disk is full, the remaining entries stay in `entries`.
fn append<M: StateMachine>(
    shard: &Shard<M>,
    log: &mut Log,
    entries: &mut Vec<Entry>,
) -> storage::Result<()> {
    while let Some(last) = entries.last() {
        let expected = (last.header.index, last.header.chain_checksum);
        let count = log.append(entries)?;
        let tip = log.tip();
        assert!(
            expected.0 > tip.index || expected.1 == tip.chain_checksum,
            "{}: the log on disk ends with {tip:?}, the one in memory with {expected:?}",
            log.id()
        );
        entries.drain(..count);
        if !entries.is_empty() {
            log.roll(shard.checkpoint_at(log.id(), tip.index).as_deref())?;
        }
    }
    Ok(())
}

/// Reads entries for a follower.
///
/// # Errors
/// As [`LogReader::read`].
pub fn read_cold(
    reader: &LogReader,
    read: &ColdRead,
    access: Access,
) -> storage::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let bytes_max = usize::try_from(read.bytes_max).unwrap_or(usize::MAX);
    reader.read(read.first_index, read.last_index, bytes_max, access, &mut entries)?;
    Ok(entries)
}

/// Reads the checkpoint at the start of a log.
///
/// # Errors
/// As [`LogReader::checkpoint_before`].
pub fn read_base(reader: &LogReader) -> storage::Result<Option<SnapshotBase>> {
    read_checkpoint(reader, reader.first_index() - 1)
}

/// Reads the checkpoint with which a new replica begins. The replica needs no records that readers
/// get from the bucket.
///
/// # Errors
/// As [`LogReader::checkpoint_before`].
pub(super) fn read_snapshot(
    reader: &LogReader,
    archived: Option<Archived>,
) -> storage::Result<Option<SnapshotBase>> {
    let is_near = |archived: &Archived| {
        archived.end_offset > 0 && archived.last_index >= reader.first_index()
    };
    let Some(archived) = archived.filter(is_near) else { return read_base(reader) };
    let base = read_checkpoint(reader, archived.last_index)?;
    Ok(base.map(|base| SnapshotBase { records_start: base.tip.end_offset, ..base }))
}

/// Reads the latest checkpoint at or before `index`.
///
/// # Errors
/// As [`LogReader::checkpoint_before`].
pub fn read_checkpoint(reader: &LogReader, index: u64) -> storage::Result<Option<SnapshotBase>> {
    let found = reader.checkpoint_before(index)?;
    let records_start = reader.log_start_offset();
    Ok(found.and_then(|(tip, bytes)| {
        let checkpoint = Checkpoint::decode(bytes)?;
        let records_start = records_start.min(tip.end_offset);
        Some(SnapshotBase { tip, state: checkpoint.state, records_start })
    }))
}
