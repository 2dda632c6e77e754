//! Tests recovery of a small log after every possible crash and bit flip.
//!
//! Some entries are synced one by one, the last ones are not. Then a power failure keeps every
//! possible subset of the unsynced sectors. In each case, recovery must keep all acknowledged
//! entries and must not report a torn tail as corruption.

use std::collections::BTreeSet;
use std::path::Path;

use quipu_engine::storage::{Config, DataDir, Entry, Log, RecoveryReport, TailState};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::{Pending, SECTOR_BYTES, SimFs};

/// Size of a payload whose frame is exactly three sectors long.
const THREE_SECTORS: usize = 3 * SECTOR_BYTES - 80;
const ENTRIES_POSITION: usize = 4608;

/// Creates a disk with `durable` synced entries and `torn` entries that are not synced.
fn new_disk(durable: u64, torn: u64) -> (SimFs, Vec<Entry>) {
    let fs = SimFs::new();
    let config =
        Config { segment_bytes: 64 * 1024, preallocate_initial_bytes: 16 * 1024, ..Config::tiny() };
    let dir = open_dir_with(&fs, config.clone()).unwrap();
    let mut log = dir.create_log(LOG, quipu_engine::storage::Tip::EMPTY, b"").unwrap();
    log.sync().unwrap();
    for _ in 0..durable {
        append(&mut log, 1, THREE_SECTORS).unwrap();
        log.sync().unwrap();
    }
    for _ in 0..torn {
        append(&mut log, 1, THREE_SECTORS).unwrap();
    }
    let entries = read_all(&log);
    (fs, entries)
}

/// Simulates a power failure on a copy of `fs`. It keeps the unsynced sectors whose bit is set in
/// `kept`.
fn power_failure(fs: &SimFs, kept: u64) -> SimFs {
    let fs = fs.fork();
    let mut number = 0;
    fs.power_cut(|pending| {
        assert!(
            matches!(pending, Pending::Sector { .. }),
            "only sectors can be unsynced: {pending:?}"
        );
        number += 1;
        kept & (1 << (number - 1)) != 0
    });
    fs
}

/// Checks that the recovered log is a prefix of `entries`, except for reported gaps.
fn check_recovered(log: &Log, report: &RecoveryReport, entries: &[Entry], context: &str) {
    assert!(report.last_index <= entries.len() as u64, "{context}: the log has unknown entries");
    let reader = log.reader();
    let is_faulty =
        |index| report.faulty.iter().any(|f| f.first_index <= index && index <= f.last_index);
    for expected in &entries[..report.last_index as usize] {
        let index = expected.header.index;
        let mut out = Vec::new();
        let access = quipu_engine::storage::Access::Blocking;
        let read = reader.read(index, index, 1 << 20, access, &mut out);
        match read {
            Ok(()) => {
                assert_eq!(summaries(&out), summaries(std::slice::from_ref(expected)), "{context}");
            }
            Err(_) => {
                assert!(is_faulty(index), "{context}: entry {index} is missing but not reported");
            }
        }
        assert!(
            read.is_err() || !is_faulty(index),
            "{context}: entry {index} is reported but readable"
        );
    }
}

fn recover(fs: &SimFs) -> (DataDir, Log, RecoveryReport) {
    let config = Config { segment_bytes: 64 * 1024, ..Config::tiny() };
    let dir = open_dir_with(fs, config).unwrap();
    let (log, report) = dir.open_log(LOG).unwrap();
    (dir, log, report)
}

#[test]
fn a_power_failure_never_loses_synced_entries() {
    let mut states = 0;
    let mut cases = BTreeSet::new();
    for durable in 0..=3 {
        for torn in 0..=3 {
            let (fs, entries) = new_disk(durable, torn);
            let sectors = fs.pending().len() as u32;
            assert_eq!(u64::from(sectors), 3 * torn, "each entry has three sectors");
            for kept in 0..1u64 << sectors {
                let context = format!("{durable} durable, {torn} torn, kept {kept:b}");
                let fs = power_failure(&fs, kept);
                let (dir, log, report) = recover(&fs);
                assert!(report.faulty.is_empty(), "{context}: {report:?}");
                assert!(report.last_index >= durable, "{context}: a synced entry is lost");
                assert!(
                    !matches!(report.case, TailState::LostTail | TailState::CorruptMiddle),
                    "{context}"
                );
                check_recovered(&log, &report, &entries, &context);
                let last_index = report.last_index;
                cases.insert(format!("{:?}", report.case));
                drop((dir, log));
                fs.power_cut(|_| false);
                let (_dir, log, report) = recover(&fs);
                assert_eq!(report.last_index, last_index, "{context}: second recovery");
                assert_eq!(report.case, TailState::Whole, "{context}: second recovery");
                check_recovered(&log, &report, &entries, &context);
                states += 1;
            }
        }
    }
    assert_eq!(states, 4 * (1 + 8 + 64 + 512));
    assert_eq!(cases.len(), 3, "whole, torn and torn out of order all occur: {cases:?}");
}

#[test]
fn dropped_entries_do_not_reappear_after_recovery() {
    // Of the unsynced entries, the first is torn and the second is complete. After recovery, a new
    // entry takes the position of the first. The old second entry must not become part of the log
    // again.
    let (fs, entries) = new_disk(2, 2);
    let fs = power_failure(&fs, 0b111_000);
    let (dir, mut log, report) = recover(&fs);
    assert_eq!((report.case, report.last_index), (TailState::TornReordered, 2));
    append_all(&mut log, &mut [entries[2].clone()]).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, _log, report) = recover(&fs);
    assert_eq!(report.last_index, 3, "the old entry 4 must not reappear");
}

#[test]
fn corrupt_sectors_are_detected_except_in_the_last_sync() {
    let mut states = 0;
    let mut detected = 0;
    for durable in 1..=4 {
        for torn in 0..=2 {
            let (fs, entries) = new_disk(durable, torn);
            for kept in 0..1u64 << (3 * torn) {
                for sector in 0..3 * durable as usize {
                    let context =
                        format!("{durable} durable, {torn} torn, kept {kept:b}, sector {sector}");
                    let fs = power_failure(&fs, kept);
                    let at = ENTRIES_POSITION + sector * SECTOR_BYTES;
                    fs.damage(&segment_paths(&fs)[0], |bytes| {
                        bytes[at..at + SECTOR_BYTES].fill(0xAA);
                    });
                    let group = sector as u64 / 3 + 1;
                    let (_dir, log, report) = recover(&fs);
                    check_recovered(&log, &report, &entries, &context);
                    let is_detected = !report.faulty.is_empty();
                    assert!(is_detected || group == durable, "{context}: {report:?}");
                    assert!(!is_detected || report.last_index >= durable, "{context}: {report:?}");
                    states += 1;
                    detected += u32::from(is_detected);
                }
            }
        }
    }
    assert!(detected * 2 > states, "{detected} of {states}");
}

#[test]
fn a_recorded_watermark_reveals_corruption_in_the_last_sync() {
    for durable in 1..=4u64 {
        let (fs, entries) = new_disk(durable, 0);
        let (dir, log, _) = recover(&{
            fs.power_cut(|_| false);
            fs.clone()
        });
        log.record_watermark().unwrap();
        dir.journal().sync().unwrap();
        drop((dir, log));
        for sector in 0..3 * durable as usize {
            let fs = fs.fork();
            fs.power_cut(|_| false);
            let at = ENTRIES_POSITION + sector * SECTOR_BYTES;
            fs.damage(&segment_paths(&fs)[0], |bytes| bytes[at..at + SECTOR_BYTES].fill(0));
            let (_dir, mut log, report) = recover(&fs);
            let context = format!("{durable} durable, sector {sector}");
            assert!(!report.faulty.is_empty(), "{context}: {report:?}");
            assert_eq!(report.last_index, durable, "{context}: acknowledged entries still count");
            check_recovered(&log, &report, &entries, &context);
            let group = sector as u64 / 3;
            let expected =
                if group + 1 == durable { TailState::LostTail } else { TailState::CorruptMiddle };
            assert_eq!(report.case, expected, "{context}");
            log.repair(&entries[group as usize..=group as usize]).unwrap();
            assert_eq!(
                summaries(&read_all(&log)),
                summaries(&entries),
                "{context}, after the repair"
            );
        }
    }
}

#[test]
fn every_bit_flip_is_repaired_or_detected() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for n in 0..6 {
        append(&mut log, 1, 30 + n).unwrap();
        log.sync().unwrap();
    }
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    let entries = read_all(&log);
    drop((dir, log));
    let used: u64 = entries.iter().map(|entry| entry.header.frame_bytes()).sum();
    let segment = segment_paths(&fs)[0].clone();
    let head = (0..128).chain(4096..4096 + 128);
    let frames = ENTRIES_POSITION..ENTRIES_POSITION + used as usize;
    for byte in head.chain(frames.clone()) {
        for bit in 0..8 {
            let detected = flip_and_recover(&fs, &segment, byte, bit, &entries);
            let is_padding = is_padding(&entries, byte);
            assert!(
                detected || is_padding || byte < frames.start,
                "the flipped bit {bit} of byte {byte} is not detected"
            );
        }
    }
    for journal in fs.paths().into_iter().filter(|p| p.starts_with(Path::new(ROOT).join("meta"))) {
        for byte in 0..fs.durable_bytes(&journal).unwrap().len().min(600) {
            flip_and_recover(&fs, &journal, byte, byte % 8, &entries);
        }
    }
}

/// Flips one bit on a copy of the disk and recovers the log. Returns whether corruption was
/// reported.
fn flip_and_recover(fs: &SimFs, file: &Path, byte: usize, bit: usize, entries: &[Entry]) -> bool {
    let fs = fs.fork();
    fs.power_cut(|_| false);
    fs.damage(file, |bytes| bytes[byte] ^= 1 << bit);
    let context = format!("{} byte {byte} bit {bit}", file.display());
    let (_dir, log, report) = recover(&fs);
    assert_eq!(report.last_index, entries.len() as u64, "{context}: {report:?}");
    check_recovered(&log, &report, entries, &context);
    !report.faulty.is_empty()
}

/// Returns whether a byte is part of the unused padding between frames.
fn is_padding(entries: &[Entry], byte: usize) -> bool {
    let mut start = ENTRIES_POSITION;
    for entry in entries {
        let end = start + entry.header.frame_bytes() as usize;
        if (start + 80 + entry.payload.len()..end).contains(&byte) {
            return true;
        }
        start = end;
    }
    false
}
