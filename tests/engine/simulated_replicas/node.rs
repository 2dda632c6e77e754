//! A node that runs the production code on a simulated disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu_engine::partition::Replica;
use quipu_engine::raft::{
    Clock, Config, Disk, Durability, Effects, HardState, Input, LostTailVote, Membership,
    OpenError, Outputs, RepairAction, Shard, WriteBatch, WriteOp, read_base, read_cold,
    read_for_repair,
};
use quipu_engine::storage::{
    self, Access, DataDir, Log, LogReader, RecordKind, Syncer, TailState, Tip,
};
use quipu_engine_testing::Rng;
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::tally::Tally;
use super::world::Compactor;

const ROOT: &str = "/data";

/// Results of the sync rounds.
type Rounds = Arc<Mutex<Vec<Result<Vec<u64>, storage::Error>>>>;

/// A node that may be running or not.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    pub fs: SimFs,
    /// Number of starts. Events of an earlier start are ignored.
    pub incarnation: u64,
    pub running: Option<RunningNode>,
    /// The replicas on the disk.
    pub replicas: BTreeMap<LogId, ReplicaId>,
    /// The error of the wall clock, in milliseconds.
    pub skew_ms: i64,
    pub paused_until_us: u64,
    pub slow_until_us: u64,
    pub full_until_us: u64,
    /// True if the node processes an input at once. Otherwise, the input waits for the next timer,
    /// which takes less time to simulate.
    pub is_prompt: bool,
    pub slow_disk_timeout: Duration,
    /// The last durable index of each log when the node stopped.
    pub claimed: BTreeMap<LogId, u64>,
}

/// The state of a running node in memory.
#[derive(Debug)]
pub struct RunningNode {
    pub shard: Shard<Replica>,
    pub inputs: Vec<Input<Replica>>,
    pub disk: Disk,
    syncer: Syncer,
    rounds: Rounds,
    /// Replicas that are removed in the next step.
    closing: Vec<LogId>,
    /// Time of the next step.
    next_step_us: u64,
    pub is_sync_due: bool,
    pub is_retry_due: bool,
    /// Events that are not yet part of the total.
    pub tally: Tally,
    pub compactor: Compactor,
}

pub fn raft_config() -> Config {
    Config {
        election_timeout: Duration::from_millis(200),
        heartbeat_interval: Duration::from_millis(40),
        message_bytes_max: 4 * 1024,
        inflight_messages_max: 8,
        in_flight_bytes_max: 16 * 1024,
        entry_cache_bytes: 3 * 1024,
        slow_disk_timeout: Duration::from_millis(160),
        catch_up_reads_max: 8,
        term_jump_max: 1_000_000,
        tick_slices: 2,
        slice_groups_min: 1,
    }
}

fn open_dir(fs: &SimFs) -> storage::Result<Arc<DataDir>> {
    DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), storage::Config::tiny()).map(Arc::new)
}

impl Node {
    pub fn new(id: NodeId, is_prompt: bool) -> Self {
        Self {
            id,
            fs: SimFs::new(),
            incarnation: 0,
            running: None,
            replicas: BTreeMap::new(),
            skew_ms: 0,
            paused_until_us: 0,
            slow_until_us: 0,
            full_until_us: 0,
            is_prompt,
            slow_disk_timeout: raft_config().slow_disk_timeout,
            claimed: BTreeMap::new(),
        }
    }

    /// Schedules the next step. Returns false if the node does not run or has a scheduled step that
    /// suffices.
    pub fn schedule_step(&mut self, at_us: u64) -> bool {
        let Some(running) = &mut self.running else { return false };
        let is_earlier = self.is_prompt && at_us < running.next_step_us;
        let is_needed = is_earlier || running.next_step_us == u64::MAX;
        if is_needed {
            running.next_step_us = at_us;
        }
        is_needed
    }

    pub fn now(&self, time_us: u64) -> Clock {
        let wall_ms = 1_700_000_000_000 + (time_us / 1000).cast_signed() + self.skew_ms;
        Clock { monotonic_ms: time_us / 1000, wall_ms, is_agreed: true }
    }

    /// Starts the node with all replicas on its disk.
    pub fn start(&mut self, time_us: u64, durability: Durability) -> storage::Result<()> {
        assert!(self.running.is_none(), "node {} is already running", self.id);
        self.incarnation += 1;
        let dir = open_dir(&self.fs)?;
        for log in dir.logs()?.into_iter().filter(|log| !self.replicas.contains_key(log)) {
            // The node stopped while it created or removed this log.
            dir.delete_log(log)?;
        }
        let rounds = Rounds::default();
        let reports = rounds.clone();
        let syncer = dir.start_syncer(Box::new(move |round| {
            let round = round.map(<[u64]>::to_vec);
            reports.lock().unwrap().push(round);
        }));
        let syncer = syncer.expect("a simulated node has no sync threads");
        let config = Config { slow_disk_timeout: self.slow_disk_timeout, ..raft_config() };
        let shard = Shard::new(config, self.id.0 * 7919 + self.incarnation, self.now(time_us));
        let disk = Disk::new(dir);
        let mut running = RunningNode {
            shard,
            inputs: Vec::new(),
            disk,
            syncer,
            rounds,
            closing: Vec::new(),
            next_step_us: u64::MAX,
            is_sync_due: false,
            is_retry_due: false,
            tally: Tally::default(),
            compactor: Compactor::default(),
        };
        for (group, replica) in &self.replicas {
            running.open(*group, *replica, durability)?;
            let claimed = self.claimed.get(group).copied().unwrap_or(0);
            let found = running.claimed(*group);
            assert!(
                found >= claimed || durability == Durability::Memory,
                "node {} had entry {claimed} of {group}, but only {found} after the restart",
                self.id,
            );
        }
        self.running = Some(running);
        Ok(())
    }

    /// Frees space and inodes when the disk is no longer supposed to be full.
    pub fn free_space(&mut self, time_us: u64) {
        if self.full_until_us <= time_us {
            self.fs.set_capacity(None);
            self.fs.set_files_max(None);
        }
    }

    /// Stops the process. Its writes are still in the cache.
    pub fn crash(&mut self) {
        self.record_claimed();
        self.running = None;
        self.fs.process_crash();
    }

    /// Simulates a power failure. Each unsynced sector survives with a random probability.
    pub fn power_cut(&mut self, rng: &mut Rng) {
        self.record_claimed();
        let keep = rng.below(1001);
        let mut rng = rng.clone();
        self.fs.power_cut(|_| rng.chance(keep));
        self.running = None;
    }

    fn record_claimed(&mut self) {
        let Some(running) = &self.running else { return };
        for group in self.replicas.keys() {
            if let Some(log) = running.disk.log(*group) {
                let claimed = log.synced_index().max(claimed_index_of(running.disk.dir(), log));
                self.claimed.insert(*group, claimed);
            }
        }
    }

    /// Replaces the disk with an empty one. Returns the last durable index of each log.
    pub fn wipe(&mut self) -> BTreeMap<LogId, u64> {
        self.record_claimed();
        self.running = None;
        self.fs = SimFs::new();
        self.replicas.clear();
        std::mem::take(&mut self.claimed)
    }

    /// Creates a new replica on a running node and starts it.
    pub fn add_replica(
        &mut self,
        group: LogId,
        replica: ReplicaId,
        members: Option<&Membership>,
        durability: Durability,
    ) -> storage::Result<()> {
        let running = self.running.as_mut().expect("the node must be running");
        running.disk.create::<Replica>(group, members)?;
        running.open(group, replica, durability)?;
        self.replicas.insert(group, replica);
        Ok(())
    }

    /// Truncates a replica that kept entries a majority has lost. Then starts it again.
    pub fn rewind(&mut self, group: LogId, index: u64) -> storage::Result<()> {
        self.claimed.remove(&group);
        let running = self.running.as_mut().expect("the node runs");
        running.inputs.push(Input::Close(group));
        let replica = self.replicas[&group];
        let start = running.disk.truncate_committed::<Replica>(group, replica, index);
        running.inputs.push(start.map_err(storage_error)?.into_input());
        Ok(())
    }

    /// Removes a replica that is no longer a member. Returns its last durable index.
    pub fn remove_replica(&mut self, group: LogId) -> u64 {
        self.record_claimed();
        let running = self.running.as_mut().expect("the node must be running");
        self.replicas.remove(&group);
        running.inputs.push(Input::Close(group));
        running.closing.push(group);
        running.compactor = Compactor::default();
        self.claimed.remove(&group).unwrap_or(0)
    }
}

impl RunningNode {
    fn open(
        &mut self,
        group: LogId,
        replica: ReplicaId,
        durability: Durability,
    ) -> storage::Result<()> {
        let opened = self.disk.open::<Replica>(group, replica, durability);
        let (start, report) = opened.map_err(storage_error)?;
        match report.case {
            TailState::TornTail => self.tally.add("tail-torn", 1),
            TailState::TornReordered => self.tally.add("tail-torn-out-of-order", 1),
            TailState::LostTail => self.tally.add("tail-lost", 1),
            TailState::CorruptMiddle => self.tally.add("corrupt-at-start", 1),
            TailState::Whole => {}
        }
        let log = self.disk.log(group).expect("an open log must exist");
        let tip = log.tip();
        let synced = log.synced_index();
        let term = start.initial().map_or(tip.term, |initial| initial.hard_state.term);
        assert!(
            synced >= tip.index && term >= tip.term,
            "{group} starts at {tip:?} with {synced} durable entries in term {term}"
        );
        self.tally.add("replica-waits-for-repair", u64::from(start.initial().is_none()));
        self.inputs.push(start.into_input());
        Ok(())
    }

    /// Returns the last entry that a replica counts as having, even if it was lost.
    pub fn claimed(&self, group: LogId) -> u64 {
        let log = self.disk.log(group);
        log.map_or(0, |log| log.tip().index.max(claimed_index_of(self.disk.dir(), log)))
    }

    /// Repairs corrupt logs and reads entries for other replicas.
    fn repair(&mut self, effects: &mut Effects) -> storage::Result<()> {
        for repair_read in std::mem::take(&mut effects.repair_reads) {
            if let Some(reader) = self.disk.reader(repair_read.read.group) {
                self.tally.add("entries-supplied", 1);
                self.inputs.push(read_for_repair(&reader, &repair_read));
            }
        }
        for repair in std::mem::take(&mut effects.repairs) {
            let is_cut = matches!(repair.action, RepairAction::Cut);
            let whole = self.disk.log(repair.group).map(Log::missing_entries);
            self.inputs.extend(self.disk.repair(&repair)?);
            let is_repaired = self.disk.log(repair.group).map(Log::missing_entries) != whole;
            self.tally.add("corrupt-entries-truncated", u64::from(is_cut && is_repaired));
            self.tally.add("corruption-repaired", u64::from(!is_cut && is_repaired));
            self.tally.add("repair-rejected", u64::from(!is_repaired));
        }
        self.tally.add("repair-failed", effects.repair_failed.len() as u64);
        effects.repair_failed.clear();
        Ok(())
    }

    /// Returns whether a step that was scheduled for `now_us` is still due. An earlier one may have
    /// replaced it.
    pub fn take_step(&mut self, now_us: u64) -> bool {
        let is_due = self.next_step_us == now_us;
        if is_due {
            self.cancel_step();
        }
        is_due
    }

    pub fn cancel_step(&mut self) {
        self.next_step_us = u64::MAX;
    }

    /// Runs one step and writes the results to the disk.
    pub fn step(&mut self, now: Clock) -> storage::Result<Outputs<Replica>> {
        let mut out = Outputs::default();
        self.shard.step(now, &mut self.inputs, &mut out);
        let write_batches = std::mem::take(&mut out.effects.write_batches);
        write_batches.iter().for_each(|persist| count_writes(&mut self.tally, &self.disk, persist));
        self.disk.perform(&self.shard, write_batches, &self.syncer, &mut self.inputs)?;
        for group in std::mem::take(&mut self.closing) {
            self.disk.close(group)?;
            self.disk.dir().delete_log(group)?;
        }
        self.repair(&mut out.effects)?;
        Ok(out)
    }

    /// Retries writes that did not fit on the disk.
    pub fn retry(&mut self) -> storage::Result<()> {
        self.disk.retry(&self.shard, &self.syncer, &mut self.inputs)
    }

    /// Runs one sync round.
    pub fn sync(&mut self) -> storage::Result<()> {
        self.syncer.run_round();
        for round in std::mem::take(&mut *self.rounds.lock().unwrap()) {
            self.inputs.extend(round?.into_iter().map(Input::Stored));
        }
        Ok(())
    }

    /// Runs periodic maintenance. Returns the logs whose start moved, with their new start.
    pub fn run_maintenance(&mut self) -> storage::Result<Vec<(LogId, Tip)>> {
        let (suspects, changed) = self.disk.scan_for_corruption();
        self.inputs.extend(changed);
        for (reader, suspect) in suspects {
            self.tally.add("corruption-found-while-running", 1);
            reader.verify_segment(suspect)?;
        }
        let mut moved = Vec::new();
        for group in self.disk.over_size_limit() {
            moved.extend(self.retain_one(group, false)?);
        }
        self.disk.run_maintenance(&self.syncer)?;
        self.disk.dir().run_maintenance();
        Ok(moved)
    }

    pub fn read_cold(&mut self, read: &quipu_engine::raft::ColdRead) {
        let reader = self.disk.reader(read.group);
        let entries = reader.map(|reader| read_cold(&reader, read, Access::Blocking));
        let entries = Some(entries.and_then(Result::ok).unwrap_or_default());
        let group = read.group;
        let first_index = read.first_index;
        self.inputs.push(Input::Fetched { group, first_index, entries });
    }

    pub fn read_base(&mut self, group: LogId) {
        let base = self.disk.reader(group).and_then(|reader| read_base(&reader).ok().flatten());
        self.inputs.push(Input::Base { group, base });
    }

    /// Applies retention to all logs. Returns the logs whose start moved, with their new start.
    pub fn retain(&mut self, kept_bytes: u64) -> storage::Result<Vec<(LogId, Tip)>> {
        let mut moved = Vec::new();
        for group in self.shard.groups().collect::<Vec<_>>() {
            self.disk.set_size_limit(group, Some(kept_bytes));
            moved.extend(self.retain_one(group, true)?);
        }
        Ok(moved)
    }

    pub fn retain_one(
        &mut self,
        group: LogId,
        is_round: bool,
    ) -> storage::Result<Option<(LogId, Tip)>> {
        let start = self.disk.retain(&self.shard, group, is_round)?;
        if let Some(start) = start {
            self.inputs.push(Input::StartAdvanced { group, start });
        }
        Ok(start.map(|start| (group, start)))
    }

    pub fn is_full(&self) -> bool {
        self.disk.stalled().next().is_some()
    }
}

fn count_writes(tally: &mut Tally, disk: &Disk, batch: &WriteBatch) {
    for write in &batch.writes {
        match write {
            WriteOp::Reset { .. } => tally.add("snapshot-installed", 1),
            WriteOp::Truncate { first_index, .. } => {
                tally.add("suffix-truncated", 1);
                let synced = disk.log(batch.group).map_or(0, Log::synced_index);
                let is_unsynced = *first_index > synced;
                tally.add("unsynced-suffix-truncated", u64::from(is_unsynced));
            }
            WriteOp::Append(_) | WriteOp::Record(..) | WriteOp::RecordLazily(..) => {}
        }
    }
}

/// Returns a copy of the disk after a power failure that loses all unsynced data.
fn synced_copy(fs: &SimFs) -> SimFs {
    let fork = fs.fork();
    fork.set_capacity(None);
    fork.power_cut(|_| false);
    fork
}

/// Returns the content of a file after a power failure and the replay of the redo log.
pub fn replayed(fs: &SimFs, path: &Path) -> Option<Vec<u8>> {
    let fork = synced_copy(fs);
    open_dir(&fork).ok()?;
    fork.durable_bytes(path)
}

/// Returns whether `holds` is true for the log after a power failure that loses all unsynced data.
pub fn survives(fs: &SimFs, group: LogId, holds: impl Fn(&Log, u64) -> bool) -> bool {
    after_power_failure(fs, group).is_some_and(|(log, claimed)| holds(&log, claimed))
}

/// Returns the log after a power failure that loses all unsynced data. Also returns the last entry
/// that the replica counts as having.
fn after_power_failure(fs: &SimFs, group: LogId) -> Option<(Log, u64)> {
    let fork = synced_copy(fs);
    let dir = open_dir(&fork).ok()?;
    let (log, _) = dir.open_log(group).ok()?;
    let lost = log.lost_tail().map_or(0, |lost| lost.last_index);
    let claimed = log.tip().index.max(lost).max(claimed_index_of(&dir, &log));
    Some((log, claimed))
}

/// The content of a log after a power failure that loses all unsynced data.
#[derive(Debug, Default)]
pub struct Kept {
    /// The chain checksums of all readable entries, by index.
    pub chains: BTreeMap<u64, u32>,
    pub first_index: u64,
    pub last_index: u64,
    /// The last entry that the replica counts as having.
    pub claimed: u64,
    /// True if compacted records are lost or damaged.
    pub lacks_records: bool,
}

impl Kept {
    /// Returns whether the end of the log exists.
    pub fn has_end(&self) -> bool {
        self.claimed <= self.last_index
    }

    /// Returns whether all entries exist.
    pub fn is_whole(&self) -> bool {
        let mut indices = self.first_index..=self.last_index;
        self.has_end()
            && !self.lacks_records
            && indices.all(|index| self.chains.contains_key(&index))
    }
}

/// Reads the whole log. Returns `None` if it cannot be opened.
pub fn kept(fs: &SimFs, group: LogId) -> Option<Kept> {
    let (log, claimed) = after_power_failure(fs, group)?;
    let reader = log.reader();
    for segment in reader.segments().iter() {
        reader.verify_segment(segment.base_index()).ok()?;
    }
    scrub_compacted(&reader);
    let lacks_records = !reader.missing_records().is_empty();
    let first_index = reader.first_index();
    let last_index = reader.last_index();
    let indices = (first_index..=last_index).filter(|index| is_readable(&reader, *index));
    let chain =
        |index| reader.header(index, Access::Blocking).map(|header| (index, header.chain_checksum));
    let chains = indices.filter_map(|index| chain(index).ok()).collect();
    Some(Kept { chains, first_index, last_index, claimed, lacks_records })
}

/// Marks the compacted files of a log that are damaged.
pub fn scrub_compacted(reader: &LogReader) {
    for file in reader.compacted_files() {
        reader.scrub_compacted(&file, &mut |_| {}).expect("a compacted file can be opened");
    }
}

/// Returns whether an entry can be read and is valid.
pub fn is_readable(reader: &LogReader, index: u64) -> bool {
    reader.read(index, index, 1, Access::Blocking, &mut Vec::new()).is_ok()
}

/// Returns the last index of a lost tail according to the journal, or 0.
fn claimed_index_of(dir: &DataDir, log: &Log) -> u64 {
    let value = dir.journal().get(log.id(), RecordKind::HardState);
    let hard_state = value.and_then(|value| HardState::decode(&value));
    // A lost tail of an earlier term than the last entry no longer counts, because a later leader
    // has replaced it.
    let last = LostTailVote { term: log.tip().term, index: log.tip().index };
    let lost_tail =
        hard_state.and_then(|state| state.lost_tail).filter(|lost_tail| *lost_tail > last);
    lost_tail.map_or(0, |lost_tail| lost_tail.index)
}

/// Returns the hard state after a power failure that loses all unsynced data.
pub fn recorded_after_power_failure(fs: &SimFs, group: LogId) -> HardState {
    let fork = synced_copy(fs);
    let value = open_dir(&fork).unwrap().journal().get(group, RecordKind::HardState);
    value.and_then(|value| HardState::decode(&value)).unwrap_or_default()
}

/// Returns the error of a failing disk. All other errors are bugs.
fn storage_error(error: OpenError) -> storage::Error {
    match error {
        OpenError::Storage(error) => error,
        error => panic!("{error}"),
    }
}
