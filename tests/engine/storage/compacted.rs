//! Tests the compacted part of a log: no crash and no damage may lose a record that stays.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use quipu_engine::storage::{
    Access, Compacted, DataDir, Entry, Error, Kind, Log, LogReader, Result,
};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::batch::Codec;
use quipu_protocol::batch::compact::PlacedBatch;

const RECORDS: u64 = 60;
/// Of the records, compaction removes all but each fourth in two passes.
const STEPS: [u64; 3] = [1, 2, 4];

/// Makes an operation fail after a number of successful ones.
type Fault = fn(&SimFs, u64);
type Damage = fn(&SimFs, &PathBuf);

fn state(compared_before: u64) -> Compacted {
    Compacted { compared_before, replaced_before: compared_before, ..Compacted::NOTHING }
}

/// Returns the range of missing records, of which there is at most one.
fn missing(reader: &LogReader) -> Option<Range<u64>> {
    let mut missing = reader.missing_records();
    assert!(missing.len() <= 1, "{missing:?}");
    missing.pop()
}

/// Writes a compacted file with each `step`-th record of a range.
fn compact(reader: &LogReader, range: Range<u64>, step: u64) -> Result<bool> {
    let mut writer = reader.write_compacted(range.start)?;
    for base_offset in range.clone().filter(|offset| offset % step == 0) {
        let payload = payload(base_offset + 1, 100);
        let payload_crc = crc32fast::hash(&payload);
        let (offset_count, leader_epoch, append_time_ms) = (1, 1, base_offset as i64);
        writer.append(Entry::of_compacted(
            0,
            PlacedBatch {
                base_offset,
                offset_count,
                leader_epoch,
                append_time_ms,
                codec: Codec::None,
                payload,
                payload_crc,
            },
        ))?;
    }
    writer.finish(range.end, state(range.end))
}

/// Reads all records in the order of their offsets.
fn read_records(reader: &LogReader) -> Result<Vec<(u64, Bytes)>> {
    let mut found = Vec::new();
    let mut next = reader.log_start_offset();
    while next < reader.log_end_offset() {
        let mut entries = Vec::new();
        let range = next..reader.log_end_offset();
        let access = Access::Blocking;
        next = match reader.read_compacted(range, 300, access, &mut entries)? {
            Some(next) => next,
            None => {
                let index = reader.index_of_offset(next, access)?;
                reader.read(index, u64::MAX, 300, access, &mut entries)?;
                entries.last().unwrap().header.end_offset()
            }
        };
        entries.retain(|entry| entry.header.kind == Kind::Records);
        found.extend(entries.into_iter().map(|entry| (entry.header.base_offset, entry.payload)));
    }
    Ok(found)
}

/// Checks that the records that always stay are there, once and in order.
fn check(reader: &LogReader, context: &str) {
    let records = read_records(reader).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert!(records.is_sorted_by(|a, b| a.0 < b.0), "{context}: {records:?}");
    for (offset, found) in &records {
        assert_eq!(*found, payload(offset + 1, 100), "{context}: offset {offset}");
    }
    let offsets: BTreeSet<u64> = records.iter().map(|(offset, _)| *offset).collect();
    let is_lost = |offset: &u64| !offsets.contains(offset);
    let lost: Vec<u64> = (0..RECORDS).step_by(STEPS[2] as usize).filter(is_lost).collect();
    assert!(lost.is_empty(), "{context}: the records {lost:?} are lost");
}

fn new_records(fs: &SimFs) -> (DataDir, Log) {
    let (dir, mut log) = new_log(fs);
    for _ in 0..RECORDS {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    (dir, log)
}

/// Two passes over the log, with retention in between.
fn run_passes(dir: &DataDir, log: &mut Log) -> Result<()> {
    let reader = log.reader();
    let first = if reader.compacted_end() == 0 { vec![0..20, 20..40] } else { Vec::new() };
    for range in first {
        assert!(compact(&reader, range, STEPS[1])?);
    }
    log.retire_compacted(u64::MAX - 1)?;
    dir.journal().sync()?;
    log.reclaim()?;
    assert!(compact(&reader, 0..55, STEPS[2])?);
    log.retire_compacted(u64::MAX - 1)?;
    dir.journal().sync()?;
    log.reclaim()?;
    Ok(())
}

#[test]
fn two_passes_remove_records_and_segments() {
    let fs = SimFs::new();
    let (dir, mut log) = new_records(&fs);
    let segments = log.reader().segments().len();
    run_passes(&dir, &mut log).unwrap();
    let reader = log.reader();
    let offsets: Vec<u64> =
        read_records(&reader).unwrap().iter().map(|(offset, _)| *offset).collect();
    let expected: Vec<u64> = (0..55).step_by(4).chain(55..RECORDS).collect();
    assert_eq!(offsets, expected);
    assert!(reader.segments().len() < segments, "no segment was deleted");
    assert_eq!((reader.log_start_offset(), reader.compacted()), (0, state(55)));
    let found = reader.offset_after(9, i64::MIN..i64::MAX, Access::Blocking).unwrap();
    assert_eq!(found, Some(9), "the last record that is older than 9 ms has offset 8");
}

/// Every write, sync and rename of two passes fails once, together with the power.
#[test]
fn no_power_failure_loses_a_record_that_stays() {
    let mut random = Random::new(7);
    let faults: [(&str, Fault); 3] = [
        ("write", |fs, skip| fs.fail_write(skip, 50)),
        ("sync", |fs, skip| fs.fail_sync(skip)),
        ("sync of a directory", |fs, skip| fs.fail_sync_dir(skip)),
    ];
    for (name, fail) in faults {
        let mut skip = 0;
        loop {
            for attempt in 0..4 {
                let fs = SimFs::new();
                let (dir, mut log) = new_records(&fs);
                fail(&fs, skip);
                let is_over = run_passes(&dir, &mut log).is_ok();
                drop((dir, log));
                fs.power_cut(|_| random.chance(50 * (attempt % 3)));
                // Without the fault.
                let fs = fs.fork();
                let context = format!("{name} {skip}, attempt {attempt}");
                let (dir, mut log, report) = reopen(&fs);
                assert!(report.faulty.is_empty(), "{context}: {report:?}");
                check(&log.reader(), &context);
                assert_eq!(missing(&log.reader()), None, "{context}");
                run_passes(&dir, &mut log).unwrap_or_else(|error| panic!("{context}: {error}"));
                check(&log.reader(), &context);
                if is_over && attempt == 3 {
                    assert!(skip > 3, "the passes must have more than {skip} operations");
                    skip = u64::MAX;
                    break;
                }
            }
            if skip == u64::MAX {
                break;
            }
            skip += 1;
        }
    }
}

fn compacted_paths(fs: &SimFs) -> Vec<PathBuf> {
    let is_compacted = |path: &PathBuf| path.to_string_lossy().contains("/compacted-");
    segment_paths(fs).into_iter().filter(is_compacted).collect()
}

#[test]
fn lost_and_damaged_files_are_replaced() {
    let damages: [(&str, Damage); 4] = [
        ("a lost file", |fs, path| remove(fs, path)),
        ("a damaged entry", |fs, path| fs.damage(path, |bytes| bytes[5_400] ^= 1)),
        ("a damaged header", |fs, path| fs.damage(path, |bytes| bytes[..5_000].fill(0))),
        ("damaged extents", |fs, path| fs.damage(path, |bytes| bytes[4_608..5_172].fill(7))),
    ];
    for (name, damage) in damages {
        let fs = SimFs::new();
        let (dir, mut log) = new_records(&fs);
        run_passes(&dir, &mut log).unwrap();
        dir.journal().sync().unwrap();
        drop((dir, log));
        // Otherwise, the files before the last pass would be there again.
        fs.power_cut(|_| true);
        damage(&fs, &compacted_paths(&fs)[0]);
        let (_dir, log, _) = reopen(&fs);
        let reader = log.reader();
        assert!(matches!(read_records(&reader), Err(Error::Corrupt(_))), "{name}");
        assert_eq!(missing(&reader), Some(0..55), "{name}");
        assert_eq!(reader.compacted().compared_before, 0, "{name}");
        assert!(compact(&reader, 0..55, STEPS[2]).unwrap(), "{name}");
        check(&reader, name);
        assert_eq!(missing(&reader), None, "{name}");
    }
}

#[test]
fn scrubbing_finds_damage_that_was_not_read() {
    let fs = SimFs::new();
    let (dir, mut log) = new_records(&fs);
    run_passes(&dir, &mut log).unwrap();
    let reader = log.reader();
    let files = reader.compacted_files();
    files.iter().for_each(|file| reader.scrub_compacted(file, &mut |_| {}).unwrap());
    assert_eq!(missing(&reader), None);
    // The second copy of the extent.
    fs.damage(&compacted_paths(&fs)[0], |bytes| bytes[4_608 + 512] ^= 1);
    files.iter().for_each(|file| reader.scrub_compacted(file, &mut |_| {}).unwrap());
    assert_eq!(missing(&reader), Some(0..55));
}

/// A pass that began before another change would bring back what that one has deleted.
#[test]
fn a_file_is_not_used_if_the_log_has_changed_since_it_was_begun() {
    let fs = SimFs::new();
    let (_dir, log) = new_records(&fs);
    let reader = log.reader();
    assert!(compact(&reader, 0..20, STEPS[1]).unwrap());
    let writer = reader.write_compacted(0).unwrap();
    reader.retain_compacted(20).unwrap();
    assert!(!writer.finish(20, state(20)).unwrap());
    assert_eq!((reader.compacted_end(), compacted_paths(&fs).len()), (0, 0));
    let writer = reader.write_compacted(20).unwrap();
    drop(log);
    assert!(!writer.finish(40, state(40)).unwrap(), "another log can have the directory now");
    assert_eq!(compacted_paths(&fs).len(), 0);
}

#[test]
fn records_before_a_snapshot_are_missing_until_they_were_copied() {
    let fs = SimFs::new();
    let (_dir, log) = new_records(&fs);
    let reader = log.reader();
    assert!(reader.has_records_before(70, 70), "retention has deleted them everywhere");
    assert!(!reader.has_records_before(10, 70));
    assert_eq!(missing(&reader), Some(10..70));
    let copy = reader.write_compacted(10).unwrap();
    assert!(copy.finish(50, state(1_000)).unwrap());
    assert_eq!(missing(&reader), Some(50..70));
    // Otherwise, the leader would remove tombstones that this replica still needs.
    assert_eq!(reader.compacted().compared_before, 50, "the copy is not complete");
    assert!(compact(&reader, 50..70, 1).unwrap());
    assert!(reader.has_records_before(10, 70));
    assert_eq!(missing(&reader), None);
}
