//! The worker process, which other tests kill. It uses a data directory like a server and reports
//! what is durable.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quipu::storage::fs::Fs;
use quipu::storage::{
    Access, Change, Config, DataDir, Entry, Error, Kind, Log, RecordKind, Result, SyncRequest,
    Syncer, Tip,
};
use quipu_testing::logs::{Random, append_all, roll};
use serde::{Deserialize, Serialize};

use super::check::open_dir;
use super::ledger::{EntryId, Line, decode_hard_state, hard_state, id, now_us, number};
use super::machine::{InjectedFault, Machine};

/// The environment variable with the assignment of a worker.
const VARIABLE: &str = "QUIPU_CRASH_WORKER";
/// A worker ends after this time, in case its parent has ended.
const LIFETIME: Duration = Duration::from_secs(10);
const TOKENS_MAX: usize = 64;
const LOGS_MAX: usize = 7;
const SEGMENTS_MAX: usize = 10;

/// The task of a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) root: PathBuf,
    pub(crate) report: PathBuf,
    pub(crate) seed: u64,
    pub(crate) boot: u64,
    pub(crate) fault: InjectedFault,
    /// Number of steps before a clean shutdown.
    pub(crate) closes_after: Option<u64>,
    /// Number of the first log that the worker creates.
    pub(crate) next_log: u64,
    /// Logs that were deleted. Parts of them may still exist.
    pub(crate) deleted: Vec<u64>,
}

/// Sizes that are small enough to cover all operations within a few milliseconds.
pub(crate) fn config() -> Config {
    Config {
        segment_bytes: 32 * 1024,
        index_interval_bytes: 512,
        preallocate_initial_bytes: 5 * 1024,
        preallocate_step_bytes_max: 8 * 1024,
        spare_segments_max: 2,
        open_segments_max: 4,
        disk_free_limit_bytes: 0,
        emergency_reserve_bytes: 128 * 1024,
        sync_threads: 2,
        syncfs_threshold: 4,
        redo_file_bytes: 24 * 1024,
        redo_append_bytes_max: 12 * 1024,
        ..Config::tiny()
    }
}

/// Starts this program as a worker. Its output goes to `output`.
pub(crate) fn start(assignment: &Assignment, output: File) -> anyhow::Result<Child> {
    let text = serde_json::to_string(assignment)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--exact", "power_cuts::worker::child_process", "--ignored", "--nocapture"]);
    command.env(VARIABLE, text).stdin(Stdio::null());
    Ok(command.stdout(output.try_clone()?).stderr(output).spawn()?)
}

#[test]
#[ignore = "is no test: the tests of `power` run it as their child process"]
fn child_process() {
    let text = std::env::var(VARIABLE).expect("the parent process passes an assignment");
    work(&serde_json::from_str(&text).unwrap());
}

fn work(assignment: &Assignment) {
    let report = OpenOptions::new().append(true).create(true).open(&assignment.report).unwrap();
    let progress = Arc::new(Progress::new(report));
    let worked = Worker::open(assignment, &progress).and_then(|worker| worker.run(assignment));
    match worked {
        Ok(()) => progress.report_line(&Line::Closed { at_us: now_us() }),
        Err(error) => progress.fail(&error),
    }
}

/// Writes that are not durable yet. The sync threads share this state.
struct Progress {
    state: Mutex<State>,
}

struct State {
    report: File,
    next_token: u64,
    /// The writes that each sync token covers.
    pending_syncs: BTreeMap<u64, PendingSync>,
    /// Appended entries that are not known to be durable, by log.
    entries: BTreeMap<u64, BTreeMap<u64, EntryId>>,
    /// The highest durable index of each log and the offset after it.
    durable: BTreeMap<u64, (u64, u64)>,
    /// The highest committed index of each log. Entries up to it must not be truncated.
    committed: BTreeMap<u64, u64>,
    /// Recorded hard states without a sync token.
    hard_states: Vec<Line>,
}

struct PendingSync {
    log: Option<u64>,
    last_index: u64,
    hard_states: Vec<Line>,
}

impl Progress {
    fn new(report: File) -> Self {
        let state = State {
            report,
            next_token: 0,
            pending_syncs: BTreeMap::new(),
            entries: BTreeMap::new(),
            durable: BTreeMap::new(),
            committed: BTreeMap::new(),
            hard_states: Vec::new(),
        };
        Self { state: Mutex::new(state) }
    }

    fn report_line(&self, line: &Line) {
        self.state.lock().unwrap().report_line(std::slice::from_ref(line));
    }

    fn fail(&self, error: &Error) {
        self.report_line(&Line::Failed { at_us: now_us(), error: error.to_string() });
    }

    /// Called by the syncer.
    fn on_round(&self, round: Result<&[u64]>) {
        let at_us = now_us();
        match round {
            Ok(tokens) => self.state.lock().unwrap().keep(tokens, at_us),
            Err(error) => self.fail(&error),
        }
    }
}

impl State {
    /// Writes all lines in one call, so that a kill can only truncate the last one.
    fn report_line(&mut self, lines: &[Line]) {
        let text: String =
            lines.iter().map(|line| serde_json::to_string(line).unwrap() + "\n").collect();
        self.report.write_all(text.as_bytes()).unwrap();
    }

    fn keep(&mut self, tokens: &[u64], at_us: u128) {
        let mut lines = vec![Line::Round { at_us }];
        for token in tokens {
            let pending_sync =
                self.pending_syncs.remove(token).expect("each token must be reported once");
            lines.extend(pending_sync.hard_states);
            let Some(log) = pending_sync.log else { continue };
            let waiting = self.entries.entry(log).or_default();
            let later = waiting.split_off(&(pending_sync.last_index + 1));
            let entries: Vec<_> = std::mem::replace(waiting, later).into_iter().collect();
            if let Some((index, entry_id)) = entries.last() {
                self.durable.insert(log, (*index, entry_id.end_offset));
            }
            lines.push(Line::Entries { log, entries });
        }
        self.report_line(&lines);
    }
}

struct Worker {
    dir: DataDir,
    logs: BTreeMap<u64, Log>,
    progress: Arc<Progress>,
    syncer: Syncer,
    random: Random,
    next_hard_state: u64,
    next_log: u64,
}

impl Worker {
    fn open(assignment: &Assignment, progress: &Arc<Progress>) -> Result<Self> {
        let machine = Machine::new(assignment.boot, assignment.fault);
        let machine: Arc<dyn Fs> = machine;
        let dir = open_dir(&machine, &assignment.root)?;
        let mut logs = BTreeMap::new();
        let mut next_hard_state = 1;
        for log_id in dir.logs()? {
            let opened = dir.open_log(log_id);
            let is_deleted = assignment.deleted.contains(&number(log_id));
            // A log without segments was never durable.
            if is_deleted || matches!(opened, Err(Error::UnknownLog { .. })) {
                dir.delete_log(log_id)?;
                continue;
            }
            let (log, report) = opened?;
            if let Some(range) = report.faulty.into_iter().next() {
                return Err(Error::Corrupt(range.damage));
            }
            // The recovered entries are durable.
            let tip = (log.tip().index, log.tip().end_offset);
            progress.state.lock().unwrap().durable.insert(number(log_id), tip);
            logs.insert(number(log_id), log);
            let known = dir.journal().get(log_id, RecordKind::HardState);
            next_hard_state =
                next_hard_state.max(known.as_ref().and_then(decode_hard_state).unwrap_or(0) + 1);
        }
        let reporting = progress.clone();
        let syncer = dir.start_syncer(Box::new(move |round| reporting.on_round(round)))?;
        let progress = progress.clone();
        let random = Random::new(assignment.seed);
        let next_log = assignment.next_log;
        progress.report_line(&Line::Opened);
        Ok(Self { dir, logs, progress, syncer, random, next_hard_state, next_log })
    }

    fn run(mut self, assignment: &Assignment) -> Result<()> {
        let started = Instant::now();
        let mut steps = 0;
        while assignment.closes_after.is_none_or(|after| steps < after) {
            if started.elapsed() > LIFETIME {
                std::process::exit(0);
            }
            match self.step() {
                Ok(()) => {}
                Err(Error::NoSpace { .. }) => self.free_space()?,
                Err(error) => return Err(error),
            }
            steps += 1;
        }
        self.close()
    }

    fn close(self) -> Result<()> {
        drop(self.syncer);
        for log in self.logs.into_values() {
            self.dir.close_log(log)?;
        }
        self.dir.close()
    }

    fn step(&mut self) -> Result<()> {
        while self.progress.state.lock().unwrap().pending_syncs.len() >= TOKENS_MAX {
            self.dir.check()?;
            thread::sleep(Duration::from_micros(100));
        }
        let Some(log) = self.choose_log() else {
            return self.create();
        };
        match self.random.below(100) {
            0..60 => self.append(log),
            60..70 => self.record_hard_state(log),
            70..74 => roll(self.logs.get_mut(&log).unwrap()),
            74..80 => self.truncate(log),
            80..86 => self.advance_start_somewhere(log),
            86..92 => self.logs.get_mut(&log).unwrap().reclaim().map(drop),
            92..94 => self.logs[&log].record_watermark().map(drop),
            94..97 if self.logs.len() < LOGS_MAX => self.create(),
            97 if self.logs.len() > 2 => self.delete(log),
            _ => self.submit(Some(log)),
        }
    }

    fn choose_log(&mut self) -> Option<u64> {
        let count = self.logs.len() as u64;
        if count < 2 {
            return None;
        }
        let at = self.random.below(count) as usize;
        self.logs.keys().nth(at).copied()
    }

    fn create(&mut self) -> Result<()> {
        let log = self.next_log;
        self.next_log += 1;
        self.progress.report_line(&Line::WillCreate { log });
        let created = self.dir.create_log(id(log), Tip::EMPTY, b"empty")?;
        self.logs.insert(log, created);
        self.append(log)
    }

    fn delete(&mut self, log: u64) -> Result<()> {
        self.progress.report_line(&Line::WillDelete { log });
        self.logs.remove(&log);
        self.wait_for_rounds()?;
        self.dir.delete_log(id(log))
    }

    /// Waits until no sync is pending.
    fn wait_for_rounds(&self) -> Result<()> {
        while !self.progress.state.lock().unwrap().pending_syncs.is_empty() {
            self.dir.check()?;
            thread::sleep(Duration::from_micros(100));
        }
        Ok(())
    }

    fn append(&mut self, log: u64) -> Result<()> {
        let count = 1 + self.random.below(8);
        let mut tip = self.logs[&log].tip();
        let mut entries = Vec::new();
        for _ in 0..count {
            let entry = self.next_entry(&tip);
            tip.index += 1;
            (tip.term, tip.end_offset) = (entry.header.term, entry.header.end_offset());
            tip.append_time_ms = entry.header.append_time_ms;
            entries.push(entry);
        }
        let opened = self.logs.get_mut(&log).unwrap();
        let appended = append_all(opened, &mut entries);
        let last_index = opened.tip().index;
        let entry_ids = entries.iter().map(|e| (e.header.index, EntryId::of(&e.header)));
        let mut state = self.progress.state.lock().unwrap();
        let waiting = state.entries.entry(log).or_default();
        waiting.extend(entry_ids.take_while(|(index, _)| *index <= last_index));
        drop(state);
        appended?;
        if self.random.chance(60) { self.submit(Some(log)) } else { Ok(()) }
    }

    /// Returns an entry with unique content, so that replaced entries can be recognized.
    fn next_entry(&mut self, tip: &Tip) -> Entry {
        let len = match self.random.below(100) {
            0..70 => self.random.below(300),
            70..97 => self.random.below(6_000),
            97..99 => 0,
            _ => self.random.below(50_000),
        };
        // Plain batches can repeat themselves, and those that nodes compress look random.
        let words = if self.random.chance(500) { 1 } else { len.div_ceil(8) };
        let pattern = Vec::from_iter((0..words).flat_map(|_| self.random.next().to_le_bytes()));
        let payload: Bytes = pattern.into_iter().cycle().take(len as usize).collect();
        let crc = crc32fast::hash(&payload);
        let records = if payload.is_empty() { 0 } else { 1 + self.random.below(4) as u32 };
        let kind = if records == 0 { Kind::NoOp } else { Kind::Records };
        Entry::new(kind, tip.index + 1, tip.term.max(1), payload, crc)
            .with_records(tip.end_offset, records)
            .at_time(tip.append_time_ms.max(0) + self.random.below(3).cast_signed())
    }

    fn record_hard_state(&mut self, log: u64) -> Result<()> {
        let value = self.next_hard_state;
        self.next_hard_state += 1;
        let bytes = Some(hard_state(value));
        self.dir.journal().record(&[Change {
            log: id(log),
            kind: RecordKind::HardState,
            value: bytes,
        }])?;
        self.progress.state.lock().unwrap().hard_states.push(Line::HardState { log, value });
        let request = self.random.chance(50).then_some(log);
        self.submit(request)
    }

    /// Requests a sync of a log or only of the journal. The sync also covers all recorded hard
    /// states.
    fn submit(&mut self, log: Option<u64>) -> Result<()> {
        let mut state = self.progress.state.lock().unwrap();
        let token = state.next_token;
        state.next_token += 1;
        let hard_states = std::mem::take(&mut state.hard_states);
        let last_index = log.map_or(0, |log| self.logs[&log].tip().index);
        state.pending_syncs.insert(token, PendingSync { log, last_index, hard_states });
        drop(state);
        let log = log.map(|log| self.logs[&log].syncer_handle());
        self.syncer.submit(SyncRequest { log, token });
        Ok(())
    }

    /// Removes some entries that are not durable, or none.
    fn truncate(&mut self, log: u64) -> Result<()> {
        let mut state = self.progress.state.lock().unwrap();
        let opened = self.logs.get_mut(&log).unwrap();
        let durable = state.durable.get(&log).map_or(0, |(index, _)| *index);
        let kept = durable.max(state.committed.get(&log).copied().unwrap_or(0));
        let first_index = kept + 1 + self.random.below(opened.tip().index - kept + 1);
        opened.truncate_suffix(first_index, kept, None)?;
        if let Some(waiting) = state.entries.get_mut(&log) {
            waiting.split_off(&first_index);
        }
        // A running sync may have covered the removed entries. It does not cover their
        // replacements.
        for pending_sync in
            state.pending_syncs.values_mut().filter(|pending_sync| pending_sync.log == Some(log))
        {
            pending_sync.last_index = pending_sync.last_index.min(first_index - 1);
        }
        Ok(())
    }

    fn advance_start_somewhere(&mut self, log: u64) -> Result<()> {
        let reader = self.logs[&log].reader();
        let segments = reader.segments().len();
        let start = reader.log_start_offset();
        let end = reader.log_end_offset();
        if segments < SEGMENTS_MAX && self.random.chance(70) {
            return Ok(());
        }
        let offset = start.min(end) + self.random.below(end.saturating_sub(start) + 1);
        self.advance_start(log, offset)
    }

    fn advance_start(&mut self, log: u64, offset: u64) -> Result<()> {
        let opened = self.logs.get_mut(&log).unwrap();
        let reader = opened.reader();
        if offset < reader.log_start_offset() || offset > reader.log_end_offset() {
            return Ok(());
        }
        self.progress.report_line(&Line::WillStart { log, offset });
        // Only committed entries are removed. They may not be on this disk yet.
        let committed = reader.index_of_offset(offset, Access::Blocking)? - 1;
        let mut state = self.progress.state.lock().unwrap();
        state.committed.insert(log, committed);
        opened.advance_log_start(offset, u64::MAX)?;
        if state.durable.get(&log).is_some_and(|(_, end_offset)| offset <= *end_offset) {
            state.hard_states.push(Line::Start { log, offset });
        }
        Ok(())
    }

    /// Removes the older half of each log.
    fn free_space(&mut self) -> Result<()> {
        let logs: Vec<u64> = self.logs.keys().copied().collect();
        for log in logs {
            let reader = self.logs[&log].reader();
            let start = reader.log_start_offset();
            let end = reader.log_end_offset();
            self.advance_start(log, start.midpoint(end))?;
        }
        self.submit(None)?;
        self.wait_for_rounds()?;
        self.logs.values_mut().try_for_each(|log| log.reclaim().map(drop))
    }
}
