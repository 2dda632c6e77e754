//! Tests how recovery classifies the end of a log.

use std::path::{Path, PathBuf};

use quipu_engine::storage::{
    Access, EntryHeader, Error, Kind, SegmentHeader, ShutdownKind, TailState, Tip,
};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;

/// Creates a log of `count` synced entries with a recorded watermark. Then the power fails.
fn synced_log(count: u32) -> SimFs {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..count {
        append(&mut log, 1, 100).unwrap();
        log.sync().unwrap();
    }
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    fs
}

#[test]
fn the_kind_of_shutdown_is_detected() {
    let fs = SimFs::new();
    let (dir, log) = new_log(&fs);
    assert_eq!(dir.class(), ShutdownKind::Clean, "a new directory counts as clean");
    drop((dir, log));
    fs.process_crash();
    let (dir, log, report) = reopen(&fs);
    assert_eq!(report.class, ShutdownKind::ProcessCrash);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (dir, log, report) = reopen(&fs);
    assert_eq!(report.class, ShutdownKind::MachineCrash);
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    let (_dir, _log, report) = reopen(&fs);
    assert_eq!(report.class, ShutdownKind::Clean);
}

#[test]
fn a_process_crash_loses_no_written_entries() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..20 {
        append(&mut log, 1, 50).unwrap();
    }
    drop((dir, log));
    fs.process_crash();
    let (dir, log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 20));
    assert_eq!(log.synced_index(), 20, "recovery must rewrite and sync cached entries");
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(read_all(&log).len(), 20);
}

#[test]
fn pages_are_rewritten_after_a_failed_sync() {
    // The kernel marks pages as clean when a sync fails. The entries are then in the cache but not
    // on disk. If a restart only synced the file, it would report them as durable.
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 1, 50).unwrap();
    fs.fail_sync(0);
    assert!(matches!(log.sync(), Err(Error::Io { operation: "sync", .. })));
    assert!(matches!(append(&mut log, 1, 50), Err(Error::Failed { .. })));
    assert!(dir.check().is_err());
    drop((dir, log));
    fs.process_crash();
    let (dir, log, report) = reopen(&fs);
    let synced = log.synced_index();
    assert_eq!(synced, report.last_index);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert!(log.tip().index >= synced, "an entry that was reported as durable is lost");
}

#[test]
fn entries_after_a_corrupt_entry_stay_readable() {
    let fs = synced_log(10);
    let segment = segment_paths(&fs)[0].clone();
    fs.damage(&segment, |bytes| bytes[4608 + 3 * 184 + 90] ^= 1);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::CorruptMiddle, 10));
    assert_eq!(report.faulty.len(), 1);
    assert_eq!((report.faulty[0].first_index, report.faulty[0].last_index), (4, 4));
    assert_eq!(report.faulty[0].damage.position, 4608 + 3 * 184);
    assert!(report.faulty[0].damage.what.contains("payload checksum of entry 4"), "{report:?}");
    let reader = log.reader();
    let mut out = Vec::new();
    assert!(reader.read(4, 4, 1, Access::Blocking, &mut out).is_err());
    reader.read(1, 3, 1 << 20, Access::Blocking, &mut out).unwrap();
    reader.read(5, 10, 1 << 20, Access::Blocking, &mut out).unwrap();
    assert_eq!(out.len(), 9);
}

#[test]
fn a_log_with_a_lost_tail_rejects_appends() {
    let fs = synced_log(10);
    let segment = segment_paths(&fs)[0].clone();
    fs.damage(&segment, |bytes| bytes[4608 + 8 * 184..].fill(0));
    let (_dir, mut log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::LostTail, 10));
    let lost = log.lost_tail().unwrap();
    assert_eq!((lost.first_index, lost.last_index, lost.last_term), (9, 10, 1));
    assert_eq!(log.tip().index, 8);
    let rejected = append(&mut log, 1, 100).unwrap_err();
    assert!(matches!(rejected, Error::TailLost { first: 9, last: 10, .. }), "{rejected}");
}

#[test]
fn after_a_clean_shutdown_a_corrupt_tail_is_a_lost_tail() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..5 {
        append(&mut log, 1, 100).unwrap();
    }
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    fs.damage(&segment_paths(&fs)[0].clone(), |bytes| bytes[4608 + 4 * 184 + 100] ^= 1);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.class, report.case), (ShutdownKind::Clean, TailState::LostTail));
    assert_eq!(log.lost_tail().unwrap().last_index, 5);
}

#[test]
fn a_missing_segment_is_a_gap() {
    let fs = synced_log(100);
    let segments = segment_paths(&fs);
    assert!(segments.len() > 3);
    remove(&fs, &segments[1]);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(report.last_index, 100);
    let first = report.faulty[0].first_index;
    let last = report.faulty[0].last_index;
    assert!(report.faulty[0].damage.what.contains("is missing"), "{report:?}");
    let reader = log.reader();
    let mut out = Vec::new();
    for index in 1..=100 {
        let is_hole = first <= index && index <= last;
        let read = reader.read(index, index, 1, Access::Blocking, &mut out);
        assert_eq!(read.is_err(), is_hole, "entry {index}: {read:?}");
    }
    let rejected = log.reader().read(first, last, 1, Access::Blocking, &mut out);
    assert!(matches!(rejected, Err(Error::Corrupt(_))), "{rejected:?}");
}

#[test]
fn a_corrupt_header_copy_is_repaired_from_the_other_copy() {
    for copy in [0usize, 4096] {
        let fs = synced_log(3);
        let segment = segment_paths(&fs)[0].clone();
        fs.damage(&segment, |bytes| bytes[copy + 40] ^= 0xFF);
        let (dir, log, report) = reopen(&fs);
        assert!(report.faulty.is_empty(), "copy at {copy}: {report:?}");
        assert_eq!(read_all(&log).len(), 3);
        drop((dir, log));
        fs.damage(&segment, |bytes| bytes[4096 - copy + 40] ^= 0xFF);
        fs.process_crash();
        let (_dir, log, _) = reopen(&fs);
        assert_eq!(read_all(&log).len(), 3, "the copy at {copy} must be repaired");
    }
}

#[test]
fn an_unreadable_sector_is_reported_with_its_position() {
    let fs = synced_log(10);
    let segment = segment_paths(&fs)[0].clone();
    fs.make_unreadable(&segment, (4608 + 512) / 512);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::CorruptMiddle, 10));
    assert!(report.faulty[0].damage.what.contains("cannot read"), "{report:?}");
    let mut out = Vec::new();
    let read = log.reader().read(report.faulty[0].first_index, 10, 1, Access::Blocking, &mut out);
    assert!(matches!(read, Err(Error::Corrupt(_))), "{read:?}");
    assert!(log.reader().header(1, Access::Blocking).is_ok());
}

#[test]
fn a_file_that_ends_in_padding_can_be_opened() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for payload_len in [100, 100, 101] {
        append(&mut log, 1, payload_len).unwrap();
        log.sync().unwrap();
    }
    drop((dir, log));
    fs.power_cut(|_| false);
    let end = 4608 + 2 * 184 + 80 + 101;
    fs.damage(&segment_paths(&fs)[0].clone(), |bytes| bytes.truncate(end + 1));
    let (_dir, mut log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::TornTail, 2), "{report:?}");
    append(&mut log, 1, 101).unwrap();
    log.sync().unwrap();
    assert_eq!(read_all(&log).len(), 3);
}

#[test]
fn unknown_files_are_quarantined() {
    let fs = synced_log(3);
    let stray = segment_paths(&fs)[0].with_file_name("notes.txt");
    create(&fs, &stray, b"mine");
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(read_all(&log).len(), 3);
    let kept = fs.paths().into_iter().find(|path| path.ends_with("notes.txt")).unwrap();
    assert!(kept.starts_with(Path::new(ROOT).join("quarantine")), "{}", kept.display());
}

#[test]
fn segments_of_another_log_or_version_are_rejected_unchanged() {
    let fs = synced_log(3);
    let segment = segment_paths(&fs)[0].clone();
    let other = quipu_protocol::types::LogId(uuid::Uuid::from_u128(99));
    let moved = Path::new(ROOT).join("logs").join(other.to_string());
    let dir = open_dir(&fs).unwrap();
    let log = dir.create_log(other, quipu_engine::storage::Tip::EMPTY, b"").unwrap();
    log.sync().unwrap();
    drop(log);
    let bytes = fs.durable_bytes(&segment).unwrap();
    let own = segment.file_name().unwrap();
    remove(&fs, &moved.join(own));
    create(&fs, &moved.join(own), &bytes);
    let rejected = dir.open_log(other).unwrap_err();
    assert!(matches!(rejected, Error::NotADataDirectory { .. }), "{rejected}");
    assert!(rejected.to_string().contains("belongs to log"), "{rejected}");
    fs.damage(&segment, |bytes| {
        for copy in [0, 4096] {
            bytes[copy + 8] = 7;
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(&bytes[copy..copy + 12]);
            hasher.update(&bytes[copy + 16..copy + 128]);
            let crc = hasher.finalize().to_le_bytes();
            bytes[copy + 12..copy + 16].copy_from_slice(&crc);
        }
    });
    let before = fs.durable_bytes(&segment);
    let rejected = dir.open_log(LOG).unwrap_err();
    assert!(matches!(rejected, Error::FutureVersion { found: 7, supported: 1, .. }), "{rejected}");
    assert_eq!(fs.durable_bytes(&segment), before);
}

#[test]
fn a_missing_or_corrupt_index_is_rebuilt() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..100 {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    drop((dir, log));
    fs.process_crash();
    let indices: Vec<_> =
        fs.paths().into_iter().filter(|p| p.extension().is_some_and(|e| e == "idx")).collect();
    assert!(indices.len() > 3, "sealed segments must have an index file");
    remove(&fs, &indices[0]);
    for (number, byte) in [(1, 40), (2, 3)] {
        fs.sync_all();
        fs.damage(&indices[number], |bytes| bytes[byte] ^= 1);
    }
    let (_dir, log, report) = reopen(&fs);
    assert!(report.faulty.is_empty());
    assert_eq!(read_all(&log).len(), 100);
}

#[test]
fn only_unlocked_data_directories_are_opened() {
    let fs = SimFs::new();
    let dir = open_dir(&fs).unwrap();
    assert!(matches!(open_dir(&fs), Err(Error::InUse { .. })));
    drop(dir);
    assert!(open_dir(&fs).is_ok(), "dropping the directory must release the lock");
    let fs = SimFs::new();
    create(&fs, Path::new("/data/holiday.jpg"), b"sea");
    let before = fs.paths();
    let rejected = open_dir(&fs).unwrap_err();
    assert!(rejected.to_string().contains("holiday.jpg"), "{rejected}");
    assert_eq!(fs.paths(), before, "the files must be unchanged");
    let fs = SimFs::new();
    create(&fs, Path::new("/data/format.toml"), b"quipu_format = 99\n");
    assert!(matches!(open_dir(&fs), Err(Error::FutureVersion { found: 99, .. })));
    let fs = SimFs::new();
    create(&fs, Path::new("/data/format.toml"), b"\xFF\xFE");
    assert!(matches!(open_dir(&fs), Err(Error::NotADataDirectory { .. })));
}

#[test]
fn a_recovered_log_has_its_latest_checkpoint() {
    let fs = synced_log(100);
    let (_dir, log, _) = reopen(&fs);
    let reader = log.reader();
    let (tip, bytes) = reader.checkpoint_before(u64::MAX).unwrap().unwrap();
    assert_eq!(bytes, checkpoint(&tip));
    assert!(tip.index > 80, "expected the checkpoint of the last segment, found {}", tip.index);
    assert_eq!(reader.tip_at(tip.index, Access::Blocking).unwrap(), tip);
    let rest = read_from(&reader, tip.index + 1).unwrap();
    assert_eq!(rest.len() as u64, 100 - tip.index);
    assert!(rest.iter().all(|entry| entry.header.kind == Kind::Records));
}

#[test]
fn an_entry_of_another_history_breaks_the_chain() {
    let fs = synced_log(5);
    let segment = segment_paths(&fs)[0].clone();
    let head: [u8; 128] = fs.durable_bytes(&segment).unwrap()[..128].try_into().unwrap();
    let seed = SegmentHeader::decode(&head).unwrap().seed();
    fs.damage(&segment, |bytes| {
        let frame = &mut bytes[4608 + 2 * 184..4608 + 2 * 184 + 80];
        let mut header = EntryHeader::decode((&*frame).try_into().unwrap(), seed).unwrap();
        header.producer_id = 666;
        frame.copy_from_slice(&header.encode(seed));
    });
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::CorruptMiddle, 5));
    let what = &report.faulty[0].damage.what;
    assert!(what.contains("chain of entry 3"), "{what}");
    let reader = log.reader();
    let mut entries = Vec::new();
    let read = reader.read(1, u64::MAX, usize::MAX, Access::Blocking, &mut entries);
    assert!(matches!(read, Err(Error::Corrupt(_))), "{read:?}");
    assert_eq!(entries.len(), 2, "the entries before the corrupt one");
    assert!(read_from(&reader, 3).is_err(), "the corrupt entry must not be returned");
    assert_eq!(read_from(&reader, 4).unwrap().len(), 2);
}

#[test]
fn a_truncation_after_a_crash_lowers_an_old_watermark() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..10 {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    // The watermark refers to the generation of a segment that never gets its name.
    roll(&mut log).unwrap();
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (dir, mut log, _) = reopen(&fs);
    log.truncate_suffix(4, 0, None).unwrap();
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 4), "{:?}", report.faulty);
    assert_eq!(log.lost_tail(), None);
}

#[test]
fn a_log_without_durable_entries_records_no_watermark() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..10 {
        append(&mut log, 1, 100).unwrap();
    }
    roll(&mut log).unwrap();
    log.advance_log_start(10, u64::MAX).unwrap();
    let before = dir.journal().sync().unwrap();
    assert_eq!(log.record_watermark().unwrap(), before);
    assert!(!dir.journal().is_dirty(), "no watermark must be recorded");
}

/// Creates a log whose start was advanced, and whose old segments were not deleted before the power
/// failed. Returns the first index and the paths of all segments.
fn log_with_old_segments() -> (SimFs, u64, Vec<PathBuf>) {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..60 {
        append(&mut log, 1, 500).unwrap();
    }
    log.sync().unwrap();
    log.advance_log_start(50, u64::MAX).unwrap();
    let first = log.reader().first_index();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let paths = segment_paths(&fs);
    (fs, first, paths)
}

#[test]
fn corruption_before_the_log_start_is_not_reported() {
    let (fs, first, paths) = log_with_old_segments();
    assert!(paths.len() > 4, "{paths:?}");
    fs.damage(&paths[1], |bytes| bytes.fill(7));
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(report.faulty, []);
    assert_eq!(log.reader().first_index(), first);
    assert_eq!(segment_paths(&fs)[0], *paths.iter().rfind(|path| starts_by(path, first)).unwrap());
}

/// Returns whether the base index in a segment's file name is at most `index`.
fn starts_by(path: &Path, index: u64) -> bool {
    let name = path.file_name().unwrap().to_str().unwrap();
    name.split('-').next().unwrap().parse::<u64>().unwrap() <= index
}

#[test]
fn the_only_checkpoint_is_kept() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..8 {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    roll(&mut log).unwrap();
    log.advance_log_start(8, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    // The new first segment never got its name. Another segment without a checkpoint replaces it.
    fs.power_cut(|_| false);
    let (dir, mut log, _) = reopen(&fs);
    log.truncate_suffix(9, 8, None).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    let (_dir, log, _) = reopen(&fs);
    let found = log.reader().checkpoint_before(8).unwrap();
    assert!(found.is_some(), "a replica needs a checkpoint to open its log");
}

#[test]
fn a_log_starts_with_an_older_segment_if_the_checkpoint_of_its_first_one_is_corrupt() {
    let (fs, first, paths) = log_with_old_segments();
    let start = paths.iter().rposition(|path| starts_by(path, first)).unwrap();
    corrupt_checkpoint(&fs, &paths[start]);
    let (_dir, log, _) = reopen(&fs);
    let reader = log.reader();
    assert!(reader.first_index() < first, "the log needs the state before its first segment");
    assert!(reader.checkpoint_before(reader.first_index() - 1).unwrap().is_some());
}

#[test]
fn a_reset_keeps_old_segments_until_the_snapshot_is_on_the_disk() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    for _ in 0..20 {
        append(&mut log, 1, 500).unwrap();
    }
    log.sync().unwrap();
    let old = segment_paths(&fs);
    let tip = Tip { index: 100, end_offset: 100, ..log.tip() };
    log.reset(tip, &checkpoint(&tip)).unwrap();
    log.sync().unwrap();
    let new = segment_paths(&fs).into_iter().find(|path| !old.contains(path)).unwrap();
    corrupt_checkpoint(&fs, &new);
    log.reclaim().unwrap_err();
    assert!(old.iter().all(|path| fs.paths().contains(path)), "segments were deleted");
}

/// Flips a bit in the checkpoint of a segment.
fn corrupt_checkpoint(fs: &SimFs, path: &Path) {
    fs.damage(path, |bytes| {
        let start = bytes.windows(8).position(|window| window == b"state at").unwrap();
        bytes[start] ^= 1;
    });
}
