//! An intact log with two segments, functions to corrupt it, and checks for the opened log.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quipu::batch::payload_crc;
use quipu::storage::{
    Access, Config, DataDir, Entry, EntryHeader, Error, FaultyRange, HEADER_BYTES, Kind, Log,
    RecoveryReport, Result, SegmentHeader, Tip,
};
use quipu::types::LogId;
use quipu_engine_testing::sim_fs::SimFs;

use super::edits;

const ROOT: &str = "/data";
const LOG: &str = "00000000-0000-0000-0000-000000000051";
const HEAD_BYTES: usize = 128;
/// Number of entries in the active segment. They leave some free space.
const ACTIVE_ENTRIES: u64 = 4;
/// Position of the first entry, after both headers and the checkpoint.
const ENTRIES_START: usize = 4096 + 512;

/// Bits of the first input byte. This one selects the active segment.
const ACTIVE: u8 = 1;
/// Corrects the header checksums of entries after the corruption.
const VALID_CHECKSUMS: u8 = 2;
/// Replaces the bytes instead of applying edits.
const REPLACED: u8 = 4;
/// Also corrupts the segment header.
const WITH_HEADER: u8 = 8;
/// Truncates the file.
const TRUNCATED: u8 = 32;

/// An intact log with a sealed and an active segment.
pub(crate) struct Sample {
    pub(crate) fs: SimFs,
    paths: Vec<PathBuf>,
    entries: Vec<Entry>,
}

fn config() -> Config {
    Config {
        segment_bytes: 5632,
        index_interval_bytes: 256,
        spare_segments_max: 0,
        ..Config::tiny()
    }
}

pub(crate) fn log_id() -> LogId {
    LogId::parse(LOG).expect("the id must be valid")
}

pub(crate) fn open_dir(fs: &SimFs) -> DataDir {
    let opened = DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), config());
    opened.expect("the data directory must open")
}

/// Opens the log, which has one corrupt segment. Returns `None` if a valid header or entry has a
/// later format version. No other error is allowed.
pub(crate) fn open_log(dir: &DataDir) -> Option<(Log, RecoveryReport)> {
    match dir.open_log(log_id()) {
        Ok(opened) => Some(opened),
        Err(Error::FutureVersion { .. } | Error::Unknown { .. }) => None,
        Err(error) => panic!("the log must open with one corrupt segment: {error}"),
    }
}

fn append(log: &mut Log) -> Entry {
    let tip = log.tip();
    let index = tip.index + 1;
    let payload: Vec<u8> = (0..index * 37 % 150).map(|n| (n * index) as u8).collect();
    let crc = payload_crc(&payload);
    let entry = Entry::new(Kind::Records, index, tip.term.max(1), payload.into(), crc);
    let entry = entry.with_records(tip.end_offset, 1).at_time(tip.append_time_ms.max(0) + 1);
    let mut entries = [entry];
    if log.append(&mut entries).expect("the disk has space") == 0 {
        log.roll(Some(b"state")).expect("the disk has space");
        log.append(&mut entries).expect("the disk has space");
    }
    let [entry] = entries;
    entry
}

impl Sample {
    pub(crate) fn new() -> Self {
        let fs = SimFs::new();
        let dir = open_dir(&fs);
        let mut log = dir.create_log(log_id(), Tip::EMPTY, b"").expect("the disk has space");
        let mut entries = Vec::new();
        let mut left = ACTIVE_ENTRIES;
        while left > 0 {
            entries.push(append(&mut log));
            log.sync().expect("the simulated disk must not fail");
            left -= u64::from(log.reader().segments().len() > 1);
        }
        drop((log, dir));
        fs.power_cut(|_| true);
        let fs = edits::fresh_copy(&fs);
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|end| end == "seg");
        let paths: Vec<PathBuf> = fs.paths().into_iter().filter(is_segment).collect();
        assert_eq!(paths.len(), 2);
        Self { fs, paths, entries }
    }

    /// Corrupts a segment. Returns the original entries, or `None` if the input could create valid
    /// new entries.
    pub(crate) fn damage(&self, fs: &SimFs, flags: u8, input: &[u8]) -> Option<&[Entry]> {
        let has_valid_checksums = flags & VALID_CHECKSUMS != 0;
        let mut is_forged = false;
        fs.damage(&self.paths[usize::from(flags & ACTIVE)], |bytes| {
            let good = bytes.clone();
            let head: [u8; HEAD_BYTES] = bytes[..HEAD_BYTES].try_into().expect("the header exists");
            let start =
                if flags & WITH_HEADER != 0 && !has_valid_checksums { 0 } else { ENTRIES_START };
            if flags & REPLACED != 0 {
                let len = input.len().min(bytes.len() - start);
                bytes[start..start + len].copy_from_slice(&input[..len]);
            } else {
                edits::apply(&mut bytes[start..], input);
            }
            if has_valid_checksums {
                correct_checksums(&mut bytes[ENTRIES_START..], &head);
            }
            is_forged = has_valid_checksums || has_new_frames(bytes, &good);
            if flags & TRUNCATED != 0
                && let Some(len) = input.last_chunk::<2>()
            {
                bytes.truncate(usize::from(u16::from_le_bytes(*len)));
            }
        });
        (!is_forged).then_some(&self.entries)
    }
}

/// Returns whether `bytes` has a valid entry header that `good` does not have. A fuzzer that
/// observes comparisons can find the right checksum.
fn has_new_frames(bytes: &[u8], good: &[u8]) -> bool {
    let head = good.first_chunk().expect("the header exists");
    let seed = SegmentHeader::decode(head).expect("the header must be valid").seed();
    let is_new = |at: usize| {
        let range = at..at + HEADER_BYTES;
        let frame = bytes[range.clone()].try_into().expect("the range has the right length");
        bytes[range.clone()] != good[range] && EntryHeader::decode(frame, seed).is_ok()
    };
    (ENTRIES_START..=bytes.len() - HEADER_BYTES).step_by(8).any(is_new)
}

/// Corrects the header checksums of all entries.
fn correct_checksums(mut bytes: &mut [u8], head: &[u8; HEAD_BYTES]) {
    let seed = SegmentHeader::decode(head).expect("the header must be valid").seed();
    while let Some(frame) = bytes.first_chunk_mut::<HEADER_BYTES>() {
        let crc = edits::crc_from(seed, &frame[4..]);
        frame[..4].copy_from_slice(&crc.to_le_bytes());
        let Ok(header) = EntryHeader::decode(frame, seed) else { return };
        let frame_bytes =
            usize::try_from(header.frame_bytes()).expect("a frame must fit in memory");
        let Some((_, rest)) = bytes.split_at_mut_checked(frame_bytes) else { return };
        bytes = rest;
    }
}

/// Appends an entry and reads it, unless the log waits for a repair.
pub(crate) fn check_append(log: &mut Log) {
    if log.lost_tail().is_none() {
        let appended = append(log);
        log.sync().expect("the simulated disk must not fail");
        let mut entries = Vec::new();
        let index = appended.header.index;
        let reader = log.reader();
        let read = reader.read(index, index, 1, Access::Blocking, &mut entries);
        read.expect("the appended entry must be readable");
        assert_eq!(entries, [appended]);
    }
}

pub(crate) fn ranges(report: &RecoveryReport) -> Vec<(u64, u64)> {
    report.faulty.iter().map(|range| (range.first_index, range.last_index)).collect()
}

/// Reads each entry. Returns its chain checksum, or `None` if it is corrupt.
pub(crate) fn read(log: &Log, known: Option<&[Entry]>) -> Vec<Option<u32>> {
    let reader = log.reader();
    let read_one = |index: u64| -> Result<u32> {
        let mut entries = Vec::new();
        reader.read(index, index, usize::MAX >> 1, Access::Blocking, &mut entries)?;
        let entry = &entries[0];
        assert!(entries.len() == 1 && entry.header.index == index, "requested entry {index}");
        assert!(entry.is_intact(), "the payload of entry {index} is corrupt");
        if let Some(known) = known {
            let expected = &known[index as usize - 1];
            assert_eq!(entry.payload, expected.payload, "entry {index}");
            assert_eq!(
                entry.header.chain_checksum, expected.header.chain_checksum,
                "entry {index}"
            );
        }
        Ok(entry.header.chain_checksum)
    };
    let of = |index: u64| match read_one(index) {
        Ok(chain) => Some(chain),
        Err(Error::Corrupt(_)) => None,
        Err(error) => panic!("entry {index}: {error}"),
    };
    (reader.first_index()..=reader.last_index()).map(of).collect()
}

/// Scrubs the log and checks that it reports all corrupt entries.
pub(crate) fn scrub(log: &Log, read: &[Option<u32>]) {
    let reader = log.reader();
    for n in 0..reader.segments().len() {
        reader
            .scrub_segment(reader.segments()[n].base_index(), &mut |_| {})
            .expect("a segment must be readable");
    }
    let faulty = reader.faulty();
    for (index, _) in (reader.first_index()..).zip(read).filter(|(_, read)| read.is_none()) {
        let holds = |range: &FaultyRange| (range.first_index..=range.last_index).contains(&index);
        assert!(faulty.iter().any(holds), "corrupt entry {index} is missing in {faulty:?}");
    }
}
