//! The meta journal: small, rarely changed data of all logs in a data directory.
//!
//! One append-only file has the terms, votes, replica sets, log starts and watermarks of all logs,
//! so that a thousand elections need one sync. The file has two identical copies, because a vote
//! must not be lost to one bad sector. When most of the file is outdated, it is rewritten with the
//! next generation number.
//!
//! The files of the previous generation become *standby* files, at least as long as the current
//! ones. The next generation is written into them, so that a node can start and run without free
//! space or inodes on its disk.
//!
//! Invariants:
//! * A change is durable once a [`Journal::sync`] that began after it has returned.
//! * Every frame has the highest sequence number that was durable when it was written. So a torn
//!   end can be distinguished from a lost change ([`Error::JournalLost`]).
//! * An older generation is overwritten only after the newer one was read back from the disk.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quipu_protocol::types::LogId;

use self::format::Head;
pub use self::format::{Change, RecordKind};
pub(super) use self::generation::JournalContents;
use self::generation::{
    copy_path, extend_standby, list_generations, read_generation, retire_generations,
    write_generation,
};
use super::context::PoisonFlag;
use super::error::{Error, IoContext as _, Result, is_full_disk};
use super::fs::{File, Fs};

mod format;
mod generation;

/// Files are extended by this many zero bytes at a time, so that most appends do not change the
/// length.
const GROWTH_BYTES: u64 = 64 * 1024;
const COPIES: [&str; 2] = ["a", "b"];
/// Frees space on a full disk. Returns false if there was nothing to free.
type MakeSpace = Box<dyn Fn() -> bool + Send + Sync>;

/// The meta journal of a data directory. Can be used from any thread.
pub struct Journal {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    rewrite_bytes: u64,
    release_reserve: MakeSpace,
    failure: Arc<PoisonFlag>,
    state: Mutex<State>,
    /// Highest sequence number that is durable in both copies.
    synced: AtomicU64,
    /// Sequence number of the last change before the journal was opened.
    opened_at: u64,
}

/// The current pair of files and their contents.
struct State {
    head: Head,
    files: [Arc<dyn File>; 2],
    /// Position of the next frame.
    position: u64,
    /// Length of the journal after its last rewrite, without outdated records.
    live_bytes: u64,
    allocated: u64,
    /// Minimum length of the standby files, as far as known.
    standby_bytes: u64,
    /// Sequence number of the last frame.
    sequence: u64,
    /// Sequence number of the last frame that a caller may wait for.
    sync_required: u64,
    records: BTreeMap<(LogId, RecordKind), Bytes>,
}

impl Journal {
    /// Opens the journal in `dir`. Creates it if `is_new`.
    ///
    /// Corruption of one copy is repaired from the other before this returns.
    ///
    /// # Errors
    /// [`Error::JournalLost`] if a durable change is in neither copy, [`Error::FutureVersion`], or
    /// the system's error. Nothing was changed.
    pub fn open(
        fs: Arc<dyn Fs>,
        dir: &Path,
        is_new: bool,
        rewrite_bytes: u64,
        make_space: MakeSpace,
        failure: Arc<PoisonFlag>,
    ) -> Result<Self> {
        fs.create_dir_all(dir).at("create", dir)?;
        let generations = list_generations(&*fs, dir)?;
        let (records, sequence, generation) = match generations.last() {
            None if is_new => (BTreeMap::new(), 0, 0),
            None => return Err(Error::JournalLost { path: dir.to_path_buf(), sequence: 0 }),
            Some(generation) => {
                let contents = read_generation(&*fs, dir, *generation, true)?;
                (contents.records, contents.sequence, *generation)
            }
        };
        if let Some((_, outdated)) = generations.split_last().filter(|(_, old)| !old.is_empty()) {
            // DURABILITY: the process stopped after it had renamed a file of the last generation,
            // so the rename is synced before the older files are reused.
            fs.sync_dir(dir).at("sync", dir)?;
            retire_generations(&*fs, dir, &failure, outdated)?;
        }
        // DURABILITY: after a restart the journal is always rewritten, never continued. This
        // removes a torn end and repairs a corrupt copy, whatever the page cache contained.
        let next = generation + 1;
        let write =
            |records| write_generation(&*fs, dir, &failure, next, sequence, records, &mut false);
        let state = match write(records.clone()) {
            Err(error) if error.is_full() && make_space() => write(records),
            written => written,
        }?;
        let synced = AtomicU64::new(state.sequence);
        let journal = Self {
            fs,
            dir: dir.to_path_buf(),
            rewrite_bytes,
            release_reserve: make_space,
            failure,
            state: Mutex::new(state),
            synced,
            opened_at: sequence,
        };
        if let Some(outdated) = generations.last() {
            retire_generations(&*journal.fs, dir, &journal.failure, &[*outdated])?;
        }
        journal.extend_standby();
        Ok(journal)
    }

    /// Reads the journal in `dir` without changing anything. Returns `None` if there is none.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub(super) fn read(fs: &dyn Fs, dir: &Path) -> Result<Option<JournalContents>> {
        let generations = list_generations(fs, dir)?;
        let Some(generation) = generations.last() else { return Ok(None) };
        let contents = read_generation(fs, dir, *generation, generations.len() > 1)?;
        // A process that uses the journal may have rewritten it during the read.
        if !contents.damage.is_empty() && list_generations(fs, dir)? != generations {
            return Self::read(fs, dir);
        }
        Ok(Some(contents))
    }

    /// Writes changes in order, with a single write, and returns the sequence number of the last
    /// one.
    ///
    /// DURABILITY: not synced. The changes are durable once [`Self::synced_sequence`] has reached
    /// the returned number.
    ///
    /// # Errors
    /// [`Error::NoSpace`] if the disk is full: nothing was changed. Any other error stops all
    /// writes to the data directory. The changes may or may not exist after a restart.
    pub fn record(&self, changes: &[Change]) -> Result<u64> {
        let mut state = self.lock_state();
        self.write(&mut state, changes)?;
        state.sync_required = state.sequence;
        Ok(state.sequence)
    }

    /// Like [`Self::record`], for changes that no caller waits for. With a thousand logs there are
    /// always some, and log syncs need not wait for them.
    ///
    /// DURABILITY: the changes become durable with later recorded changes, or when a thread syncs
    /// the journal because it [is dirty](Self::is_dirty).
    ///
    /// # Errors
    /// As [`Self::record`].
    pub fn record_lazily(&self, changes: &[Change]) -> Result<()> {
        self.write(&mut self.lock_state(), changes)
    }

    fn write(&self, state: &mut State, changes: &[Change]) -> Result<()> {
        self.failure.check()?;
        let length = changes.iter().map(format::frame_bytes).sum::<usize>();
        // This may start a new generation, which has another seed.
        self.allocate(state, length as u64)?;
        let mut bytes = Vec::with_capacity(length);
        let synced = self.synced.load(Ordering::Acquire);
        assert!(
            synced <= state.sequence,
            "change {synced} is durable, but the last recorded change is {}",
            state.sequence
        );
        for (n, change) in (1..).zip(changes) {
            let sequence = state.sequence + n;
            format::encode_frame(&mut bytes, state.head.seed(), sequence, synced, change);
        }
        for (file, copy) in state.files.iter().zip(COPIES) {
            let path = copy_path(&self.dir, state.head.generation, copy);
            let written = file.write_at(&[IoSlice::new(&bytes)], state.position);
            written.at("write", &path).inspect_err(|error| self.failure.set(error))?;
        }
        state.position += bytes.len() as u64;
        state.sequence += changes.len() as u64;
        assert!(
            state.position <= state.allocated,
            "the journal's frames end at {}, after the end of its file at {}",
            state.position,
            state.allocated
        );
        for change in changes {
            format::apply(&mut state.records, change);
        }
        Ok(())
    }

    /// Deletes the records of `log` whose kind is selected.
    ///
    /// # Errors
    /// As [`Self::record`].
    pub fn forget(&self, log: LogId, is_selected: impl Fn(RecordKind) -> bool) -> Result<u64> {
        let kinds: Vec<RecordKind> = {
            let state = self.lock_state();
            let from_first = state.records.range((log, RecordKind::HardState)..);
            let of_log = from_first.map(|(key, _)| *key).take_while(|(id, _)| *id == log);
            let kinds = of_log.map(|(_, kind)| kind);
            kinds.filter(|kind| is_selected(*kind)).collect()
        };
        let changes: Vec<Change> =
            kinds.into_iter().map(|kind| Change { log, kind, value: None }).collect();
        self.record(&changes)
    }

    /// Returns the current value of a record, even if it is not durable yet.
    pub fn get(&self, log: LogId, kind: RecordKind) -> Option<Bytes> {
        self.lock_state().records.get(&(log, kind)).cloned()
    }

    /// Returns the sequence number of the last change before the journal was opened.
    pub fn sequence_at_open(&self) -> u64 {
        self.opened_at
    }

    /// Returns the highest durable sequence number.
    pub fn synced_sequence(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    /// Returns true if [recorded](Self::record) changes wait for a sync.
    pub fn needs_sync(&self) -> bool {
        let state = self.lock_state();
        let last = state.sequence;
        assert!(state.sync_required <= last, "change {} was not recorded", state.sync_required);
        state.sync_required > self.synced_sequence()
    }

    /// Returns true if any changes wait for a sync, including [lazy](Self::record_lazily) ones.
    pub fn is_dirty(&self) -> bool {
        self.lock_state().sequence > self.synced_sequence()
    }

    /// Makes all recorded changes durable and returns the sequence number of the last one. Rewrites
    /// the journal if most of it is outdated.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub fn sync(&self) -> Result<u64> {
        self.failure.check()?;
        let (files, generation, sequence) = {
            let state = self.lock_state();
            (state.files.clone(), state.head.generation, state.sequence)
        };
        if sequence > self.synced_sequence() {
            for (file, copy) in files.iter().zip(COPIES) {
                let path = copy_path(&self.dir, generation, copy);
                let synced = file.sync().at("sync", &path);
                synced.inspect_err(|error| self.failure.set(error))?;
            }
            self.synced.fetch_max(sequence, Ordering::AcqRel);
        }
        self.rewrite_if_outdated();
        self.extend_standby();
        Ok(sequence)
    }

    /// Extends the standby files so that the next generation needs no free space. If the disk is
    /// full, the next sync tries again.
    fn extend_standby(&self) {
        let mut state = self.lock_state();
        let bytes = state.allocated;
        let extend = || extend_standby(&*self.fs, &self.dir, &self.failure, bytes);
        if state.standby_bytes < bytes && extend().is_ok() {
            state.standby_bytes = bytes;
        }
    }

    /// Returns the path of a journal file that another program removed, if any.
    pub(super) fn removed_file(&self) -> Option<PathBuf> {
        let state = self.lock_state();
        let is_removed = |file: &Arc<dyn File>| file.has_name().is_ok_and(|has_name| !has_name);
        let copy = state.files.iter().position(is_removed)?;
        Some(copy_path(&self.dir, state.head.generation, COPIES[copy]))
    }

    /// Rewrites the journal if most of it is outdated.
    fn rewrite_if_outdated(&self) {
        let mut state = self.lock_state();
        if state.position >= self.rewrite_bytes.max(4 * state.live_bytes) {
            self.rewrite(&mut state);
        }
    }

    /// Rewrites the journal. After a failure before the first rename, the old files stay in use.
    fn rewrite(&self, state: &mut State) {
        let old = state.head.generation;
        let records = state.records.clone();
        let mut is_named = false;
        let sequence = state.sequence;
        let fs = &*self.fs;
        let dir = &*self.dir;
        let failure = &*self.failure;
        match write_generation(fs, dir, failure, old + 1, sequence, records, &mut is_named) {
            Ok(new) => {
                self.synced.fetch_max(new.sequence, Ordering::AcqRel);
                *state = new;
            }
            Err(error) if is_named => return self.failure.set(&error),
            Err(error) => {
                tracing::warn!(%error, "cannot rewrite the journal; the old files stay in use");
                // Try again when the journal has doubled in length.
                state.live_bytes = state.position / 2;
                return;
            }
        }
        if let Err(error) = retire_generations(fs, dir, failure, &[old]) {
            tracing::warn!(%error, "cannot retire the old journal files; the next start does it");
        }
    }

    /// Ensures that both files have space for `bytes` more. On a full disk, rewrites the journal
    /// without outdated records.
    fn allocate(&self, state: &mut State, bytes: u64) -> Result<()> {
        if state.position + bytes <= state.allocated {
            return Ok(());
        }
        let grown = self.grow(state, bytes);
        let is_full = matches!(grown, Err(Error::NoSpace { .. }));
        if is_full && state.position > state.live_bytes {
            self.rewrite(state);
            self.failure.check()?;
            if state.position + bytes <= state.allocated {
                return Ok(());
            }
        }
        grown
    }

    fn grow(&self, state: &mut State, bytes: u64) -> Result<()> {
        let end = state.position + bytes;
        let target = end.next_multiple_of(GROWTH_BYTES);
        for (file, copy) in state.files.iter().zip(COPIES) {
            let path = copy_path(&self.dir, state.head.generation, copy);
            let mut grown = file.write_zeros(state.allocated, target);
            if grown.is_err() && (self.release_reserve)() {
                grown = file.write_zeros(state.allocated, target);
            }
            grown
                .map_err(|error| {
                    if is_full_disk(&error) {
                        let free = self.fs.free_bytes(&self.dir).unwrap_or(0);
                        Error::NoSpace { path: self.dir.clone(), free, needed: GROWTH_BYTES }
                    } else {
                        Error::io("extend", &path, error)
                    }
                })
                .inspect_err(|error| self.failure.set_unless_full(error))?;
        }
        state.allocated = target;
        Ok(())
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of the journal panics")
    }
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").field("dir", &self.dir).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::storage::fs::sim::SimFs;

    fn open(fs: &SimFs) -> Result<Journal> {
        let fs = Arc::new(fs.clone());
        let failure = Arc::default();
        Journal::open(fs, Path::new("/meta"), true, 4096, Box::new(|| false), failure)
    }

    fn vote(log: u128, value: &'static str) -> Change {
        let value = Some(Bytes::from_static(value.as_bytes()));
        Change { log: LogId(Uuid::from_u128(log)), kind: RecordKind::HardState, value }
    }

    fn value(journal: &Journal, log: u128) -> Option<Bytes> {
        journal.get(LogId(Uuid::from_u128(log)), RecordKind::HardState)
    }

    #[test]
    fn synced_changes_survive_a_power_failure() {
        let fs = SimFs::new();
        let journal = open(&fs).unwrap();
        journal.record(&[vote(1, "one"), vote(2, "two")]).unwrap();
        journal.sync().unwrap();
        journal.record(&[vote(1, "uno")]).unwrap();
        fs.power_cut(|_| false);
        let journal = open(&fs).unwrap();
        assert_eq!(value(&journal, 1), Some(Bytes::from_static(b"one")));
        assert_eq!(value(&journal, 2), Some(Bytes::from_static(b"two")));
    }

    #[test]
    fn lazy_changes_need_no_sync_and_become_durable_with_the_next_one() {
        let fs = SimFs::new();
        let journal = open(&fs).unwrap();
        journal.record_lazily(&[vote(1, "one")]).unwrap();
        assert!(journal.is_dirty() && !journal.needs_sync());
        journal.record(&[vote(2, "two")]).unwrap();
        journal.record_lazily(&[vote(3, "three")]).unwrap();
        assert!(journal.needs_sync());
        journal.sync().unwrap();
        assert!(!journal.is_dirty() && !journal.needs_sync());
        fs.power_cut(|_| false);
        let journal = open(&fs).unwrap();
        assert_eq!(value(&journal, 1), Some(Bytes::from_static(b"one")));
    }

    #[test]
    fn records_of_a_forgotten_log_stay_deleted() {
        let fs = SimFs::new();
        let journal = open(&fs).unwrap();
        journal.record(&[vote(1, "one"), vote(2, "two")]).unwrap();
        journal.forget(LogId(Uuid::from_u128(1)), |_| true).unwrap();
        journal.sync().unwrap();
        let journal = open(&fs).unwrap();
        assert_eq!(value(&journal, 1), None);
        assert_eq!(value(&journal, 2), Some(Bytes::from_static(b"two")));
    }

    #[test]
    fn a_long_journal_is_rewritten_and_keeps_the_latest_values() {
        let fs = SimFs::new();
        let journal = open(&fs).unwrap();
        for n in 0..500u128 {
            journal.record(&[vote(n % 3, if n < 490 { "old" } else { "new" })]).unwrap();
            journal.sync().unwrap();
        }
        let journals = fs.paths().into_iter().filter(|path| path.starts_with("/meta")).count();
        assert_eq!(journals, 4, "two copies, and two files for the next generation");
        fs.power_cut(|_| false);
        let journal = open(&fs).unwrap();
        assert_eq!(value(&journal, 2), Some(Bytes::from_static(b"new")));
    }

    /// Uses up all free space and inodes.
    fn fill(fs: &SimFs) {
        fs.set_capacity(Some(fs.used_bytes()));
        fs.set_files_max(Some(fs.paths().len()));
    }

    #[test]
    fn a_journal_on_a_full_disk_accepts_changes_while_it_has_outdated_ones() {
        let fs = SimFs::new();
        drop(open(&fs).unwrap());
        fill(&fs);
        let journal = open(&fs).unwrap();
        for n in 0..10_000u128 {
            journal.record(&[vote(n % 3, if n < 9_990 { "old" } else { "new" })]).unwrap();
        }
        journal.sync().unwrap();
        fs.power_cut(|_| false);
        for _ in 0..3 {
            let journal = open(&fs).unwrap();
            assert_eq!(value(&journal, 2), Some(Bytes::from_static(b"new")));
        }
    }

    #[test]
    fn a_change_rejected_on_a_full_disk_can_be_retried() {
        let fs = SimFs::new();
        let journal = open(&fs).unwrap();
        fill(&fs);
        let mut log = 0;
        let refused = loop {
            match journal.record(&[vote(log, "voted")]) {
                Ok(_) => log += 1,
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, Error::NoSpace { .. }), "{refused}");
        journal.sync().unwrap();
        fs.set_capacity(None);
        journal.record(&[vote(log, "voted")]).unwrap();
        journal.sync().unwrap();
        fs.power_cut(|_| false);
        let journal = open(&fs).unwrap();
        assert!((0..=log).all(|log| value(&journal, log).is_some()));
    }

    #[test]
    fn losing_a_durable_change_in_both_copies_fails_the_open_and_changes_nothing() {
        let fs = SimFs::new();
        let journal = open(&fs).unwrap();
        journal.record(&[vote(1, "one")]).unwrap();
        journal.sync().unwrap();
        journal.record(&[vote(2, "two")]).unwrap();
        journal.sync().unwrap();
        for path in fs.paths() {
            fs.damage(&path, |bytes| bytes[format::HEAD_BYTES + 50] ^= 4);
        }
        let before = fs.paths();
        assert!(matches!(open(&fs), Err(Error::JournalLost { sequence: 1, .. })));
        assert_eq!(fs.paths(), before);
    }

    #[test]
    fn a_record_of_an_unknown_kind_is_not_reported_as_corruption() {
        let fs = SimFs::new();
        let journal = open(&fs).unwrap();
        journal.record(&[vote(1, "one")]).unwrap();
        journal.sync().unwrap();
        let seed = journal.lock_state().head.seed();
        drop(journal);
        let is_current = |path: &PathBuf| path.to_string_lossy().contains("journal-");
        for path in fs.paths().into_iter().filter(is_current) {
            fs.damage(&path, |bytes| {
                let frame = &mut bytes[format::HEAD_BYTES..][..56];
                frame[24] = 99;
                let crc = crate::storage::entry::crc_from(seed, &frame[4..]);
                frame[..4].copy_from_slice(&crc.to_le_bytes());
            });
        }
        let error = open(&fs).unwrap_err();
        assert!(matches!(&error, Error::Unknown { what, .. } if what.contains("99")), "{error}");
    }

    #[test]
    fn a_journal_of_a_newer_version_is_not_changed() {
        let fs = SimFs::new();
        drop(open(&fs).unwrap());
        for path in fs.paths() {
            fs.damage(&path, |bytes| {
                bytes[8] = 9;
                let crc = crate::storage::entry::crc_from(0, &bytes[..12]);
                let crc = crate::storage::entry::crc_from(crc, &bytes[16..64]);
                bytes[12..16].copy_from_slice(&crc.to_le_bytes());
            });
        }
        assert!(matches!(open(&fs), Err(Error::FutureVersion { found: 9, .. })));
    }
}
