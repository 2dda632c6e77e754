//! Compares a data directory with the ledger. Everything that was reported as durable must exist.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use quipu::storage::fs::Fs;
use quipu::storage::{
    Access, Config, DataDir, Entry, Error, Log, RecordKind, RecoveryReport, ShutdownKind,
};
use quipu::types::LogId;
use quipu_testing::logs::{append_all, next_entry, read_from};

use super::ledger::{DurableState, EntryId, Ledger, decode_hard_state, id, number};
use super::worker::config;

/// Number of attempts to open a directory that is in use. A worker that another test starts briefly
/// inherits the locks of this process.
const IN_USE_TRIES: usize = 500;

/// The results of a whole run.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) cases: BTreeMap<String, u64>,
    pub(crate) classes: BTreeMap<String, u64>,
    pub(crate) entries_read: u64,
    pub(crate) bytes_cut: u64,
    pub(crate) quarantined: usize,
}

/// Opens a data directory with the configuration of the workers.
pub(crate) fn open_dir(fs: &Arc<dyn Fs>, root: &Path) -> quipu::storage::Result<DataDir> {
    open_dir_with(fs, root, &config())
}

/// Opens a data directory. Retries while its lock is still held.
pub(crate) fn open_dir_with(
    fs: &Arc<dyn Fs>,
    root: &Path,
    config: &Config,
) -> quipu::storage::Result<DataDir> {
    let open = || DataDir::open(fs.clone(), root, config.clone());
    for _ in 0..IN_USE_TRIES {
        match open() {
            Err(Error::InUse { .. }) => thread::sleep(Duration::from_millis(2)),
            opened => return opened,
        }
    }
    open()
}

impl Findings {
    /// Checks all logs and appends an entry to each. `expected` is the expected kind of shutdown.
    /// The current content becomes the new expected content.
    pub(crate) fn check(
        &mut self,
        dir: &DataDir,
        ledger: &mut Ledger,
        expected: ShutdownKind,
    ) -> Result<()> {
        let may_be_clean = ledger.may_be_closed && dir.class() == ShutdownKind::Clean;
        let is_expected = dir.class() == expected || may_be_clean;
        ensure!(is_expected, "the shutdown was {:?}, not {expected:?}", dir.class());
        let expected = dir.class();
        *self.classes.entry(format!("{expected:?}")).or_default() += 1;
        let found = delete_again(dir, ledger)?;
        for (log, durable_state) in &ledger.logs {
            let may_be_missing = !durable_state.exists || durable_state.is_deleted;
            ensure!(
                may_be_missing || found.contains(&id(*log)),
                "log {log} is missing: {durable_state:?}"
            );
        }
        for log_id in &found {
            let log = number(*log_id);
            let durable_state = ledger.logs.get_mut(&log).context("an unknown log")?;
            match dir.open_log(*log_id) {
                Err(Error::UnknownLog { .. }) if !durable_state.exists => {
                    dir.delete_log(*log_id)?;
                    durable_state.is_deleted = true;
                }
                opened => {
                    let checked = self.check_log(dir, opened?, durable_state, expected);
                    checked.with_context(|| format!("log {log}"))?;
                }
            }
        }
        let is_known = |log: &u64, durable_state: &mut DurableState| {
            durable_state.exists || durable_state.is_deleted || found.contains(&id(*log))
        };
        ledger.logs.retain(is_known);
        dir.check().map_err(Into::into)
    }

    fn check_log(
        &mut self,
        dir: &DataDir,
        opened: (Log, RecoveryReport),
        durable_state: &mut DurableState,
        class: ShutdownKind,
    ) -> Result<()> {
        let (mut log, report) = opened;
        let case = format!("{:?}", report.case);
        ensure!(class != ShutdownKind::Clean || case == "Whole", "{case} after a clean shutdown");
        *self.cases.entry(case).or_default() += 1;
        self.bytes_cut += report.tail_cut_bytes;
        ensure!(report.faulty.is_empty(), "corruption after a crash: {:?}", report.faulty);
        ensure!(log.lost_tail().is_none(), "lost entries after a crash: {:?}", log.lost_tail());
        let known = dir.journal().get(log.id(), RecordKind::HardState);
        check_hard_state(known.as_ref(), durable_state)?;
        let entries = check_entries(&log, durable_state)?;
        self.entries_read += entries.len() as u64;
        durable_state.entries =
            entries.iter().map(|e| (e.header.index, EntryId::of(&e.header))).collect();
        durable_state.start = durable_state.start.max(log.reader().log_start_offset());
        durable_state.start_max = durable_state.start_max.max(durable_state.start);
        durable_state.exists = true;
        let mut next = [next_entry(&log.tip(), 1, 20)];
        append_all(&mut log, &mut next).context("append after recovery")?;
        log.sync()?;
        durable_state.entries.insert(next[0].header.index, EntryId::of(&next[0].header));
        dir.close_log(log).map_err(Into::into)
    }
}

/// Deletes logs that were deleted before, because a crash can restore them completely or in part.
/// Returns the other logs.
fn delete_again(dir: &DataDir, ledger: &Ledger) -> Result<Vec<LogId>> {
    let is_deleted = |id: &LogId| ledger.logs.get(&number(*id)).is_some_and(|log| log.is_deleted);
    let (deleted, kept): (Vec<LogId>, Vec<LogId>) = dir.logs()?.into_iter().partition(is_deleted);
    for id in deleted {
        dir.delete_log(id).context("delete again")?;
    }
    Ok(kept)
}

fn check_hard_state(found: Option<&bytes::Bytes>, durable_state: &mut DurableState) -> Result<()> {
    let value = match found {
        Some(bytes) => decode_hard_state(bytes).with_context(|| format!("hard state {bytes:?}"))?,
        None => 0,
    };
    ensure!(
        value >= durable_state.hard_state,
        "hard state {value} is older than {}",
        durable_state.hard_state
    );
    durable_state.hard_state = value;
    Ok(())
}

/// Reads the whole log and checks its consistency and its durable entries.
fn check_entries(log: &Log, durable_state: &DurableState) -> Result<Vec<Entry>> {
    let reader = log.reader();
    let start = reader.log_start_offset();
    let least = durable_state.start;
    let most = durable_state.start_max;
    // The start can be beyond the entries on disk, but not beyond the end of the log.
    let least = least.min(reader.log_end_offset());
    ensure!(start >= least && start <= most.max(least), "start {start}, not {least} to {most}");
    let first = reader.first_index();
    let entries = read_from(&reader, first)?;
    let mut tip = reader.tip_at(first - 1, Access::Blocking)?;
    for entry in &entries {
        let index = entry.header.index;
        ensure!(entry.is_intact(), "the payload of entry {index} is corrupt");
        tip.check_continued_by(&entry.header)?;
        let chain = entry.header.chain_after(tip.chain_checksum);
        ensure!(entry.header.chain_checksum == chain, "the chain of entry {index} is broken");
        tip = reader.tip_at(index, Access::Blocking)?;
    }
    ensure!(tip == log.tip(), "the log ends with {tip:?}, not with {:?}", log.tip());
    for (index, expected_entry) in &durable_state.entries {
        let found = index.checked_sub(first).and_then(|at| entries.get(at as usize));
        match found.map(|entry| EntryId::of(&entry.header)) {
            Some(found) => {
                ensure!(found == *expected_entry, "entry {index}: {found:?}, {expected_entry:?}");
            }
            None if expected_entry.end_offset <= most && *index < first => {}
            None => bail!("entry {index} is missing, the log has {first} to {}", tip.index),
        }
    }
    Ok(entries)
}
