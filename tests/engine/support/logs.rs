//! Logs and entries for the tests of the storage engine.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use quipu_engine::storage::fs::{Fs as _, OpenMode};
use quipu_engine::storage::{
    Access, Config, DataDir, Entry, Kind, Log, LogReader, RecoveryReport, Result, SyncRequest, Tip,
};
use quipu_protocol::types::LogId;
use uuid::Uuid;

use crate::sim_fs::SimFs;

/// The log of most tests.
pub const LOG: LogId = LogId(Uuid::from_u128(0x51));
/// The data directory on the simulated disk.
pub const ROOT: &str = "/data";

/// Opens the data directory on `fs`.
pub fn open_dir(fs: &SimFs) -> Result<DataDir> {
    open_dir_with(fs, Config::tiny())
}

/// Opens the data directory on `fs` with other sizes.
pub fn open_dir_with(fs: &SimFs, config: Config) -> Result<DataDir> {
    DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), config)
}

/// Creates a data directory with one new, synced log.
pub fn new_log(fs: &SimFs) -> (DataDir, Log) {
    let dir = open_dir(fs).unwrap();
    let log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    log.sync().unwrap();
    (dir, log)
}

/// Opens the directory and its log again.
pub fn reopen(fs: &SimFs) -> (DataDir, Log, RecoveryReport) {
    let dir = open_dir(fs).unwrap();
    let (log, report) = dir.open_log(LOG).unwrap();
    (dir, log, report)
}

/// Returns the entry after `tip`. It has `records` records and a payload that depends on the index.
pub fn next_entry(tip: &Tip, records: u32, payload_len: usize) -> Entry {
    let index = tip.index + 1;
    let payload = payload(index, payload_len);
    let kind = if records == 0 { Kind::NoOp } else { Kind::Records };
    let crc = crc32fast::hash(&payload);
    let time = tip.append_time_ms.max(0) + 10;
    Entry::new(kind, index, tip.term.max(1), payload, crc)
        .with_records(tip.end_offset, records)
        .at_time(time)
}

/// Returns a payload that is unique for the index.
pub fn payload(index: u64, len: usize) -> Bytes {
    (0..len).map(|n| (index as usize * 31 + n * 7) as u8 | 1).collect::<Vec<u8>>().into()
}

/// Appends one entry and returns its index.
pub fn append(log: &mut Log, records: u32, payload_len: usize) -> Result<u64> {
    let mut entries = [next_entry(&log.tip(), records, payload_len)];
    append_all(log, &mut entries)?;
    Ok(entries[0].header.index)
}

/// Appends entries, and rolls the log whenever its segment is full.
pub fn append_all(log: &mut Log, mut entries: &mut [Entry]) -> Result<()> {
    while !entries.is_empty() {
        let count = log.append(entries)?;
        entries = &mut entries[count..];
        if !entries.is_empty() {
            roll(log)?;
        }
    }
    Ok(())
}

/// Syncs logs in one round, as a server does. Unlike [`Log::sync`], a round uses the redo log. The
/// directory must have no threads.
pub fn sync_round<'a>(dir: &DataDir, logs: impl IntoIterator<Item = &'a Log>) -> Result<()> {
    let (sender, results) = mpsc::sync_channel(1);
    let syncer = dir.start_syncer(Box::new(move |round| sender.send(round.map(drop)).unwrap()))?;
    let request = |log: &Log| SyncRequest { log: Some(log.syncer_handle()), token: 0 };
    syncer.submit_all(logs.into_iter().map(request));
    assert!(syncer.run_round(), "a round needs a log");
    results.recv().unwrap()
}

/// Rolls the log with a test checkpoint.
pub fn roll(log: &mut Log) -> Result<()> {
    log.roll(Some(&checkpoint(&log.tip())))
}

/// Returns a test checkpoint, which contains the index of `tip`.
pub fn checkpoint(tip: &Tip) -> Bytes {
    format!("state at {}", tip.index).into()
}

/// Reads all entries from `first` on.
pub fn read_from(reader: &LogReader, first: u64) -> Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut next = first;
    while next <= reader.last_index() {
        reader.read(next, u64::MAX, 1 << 20, Access::Blocking, &mut entries)?;
        next = entries.last().map_or(next, |entry| entry.header.index) + 1;
    }
    Ok(entries)
}

/// Reads the whole log and checks the payloads.
pub fn read_all(log: &Log) -> Vec<Entry> {
    let reader = log.reader();
    let entries = read_from(&reader, reader.first_index()).unwrap();
    for entry in &entries {
        let expected = payload(entry.header.index, entry.payload.len());
        assert_eq!(entry.payload, expected, "payload of entry {}", entry.header.index);
    }
    entries
}

/// Returns the index, chain checksum and payload length of each entry. Equal values mean equal
/// entries.
pub fn summaries(entries: &[Entry]) -> Vec<(u64, u32, usize)> {
    let of = |entry: &Entry| {
        assert!(entry.is_intact(), "payload of entry {}", entry.header.index);
        (entry.header.index, entry.header.chain_checksum, entry.payload.len())
    };
    entries.iter().map(of).collect()
}

/// Returns the paths of all segment files, sorted by base index.
pub fn segment_paths(fs: &SimFs) -> Vec<PathBuf> {
    let is_segment = |path: &PathBuf| {
        path.starts_with(Path::new(ROOT).join("logs"))
            && path.extension().is_some_and(|e| e == "seg")
    };
    fs.paths().into_iter().filter(is_segment).collect()
}

/// A seeded random number generator (xorshift64*).
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    #[allow(clippy::should_implement_trait, reason = "the numbers never end")]
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Returns a number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        (self.next() >> 11) % bound
    }

    /// Returns true with a probability of `percent` percent.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// Creates a durable file without the engine.
pub fn create(fs: &SimFs, path: &Path, bytes: &[u8]) {
    let dir = path.parent().unwrap();
    fs.create_dir_all(dir).unwrap();
    let file = fs.open(path, OpenMode::Create).unwrap();
    file.write_at(&[IoSlice::new(bytes)], 0).unwrap();
    file.sync().unwrap();
    fs.sync_dir(dir).unwrap();
}

/// Removes a file durably without the engine.
pub fn remove(fs: &SimFs, path: &Path) {
    fs.remove_file(path).unwrap();
    fs.sync_dir(path.parent().unwrap()).unwrap();
}
