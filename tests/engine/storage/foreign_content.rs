//! Tests segment names that refer to the content of another segment. Some file systems journal
//! names but not content. They may reuse the blocks of a removed file before the removal is
//! durable. After a power failure the old name reappears with the content of another file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quipu_engine::storage::{DataDir, Error, Inspector, Log, Report, TailState, Tip};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::LogId;
use uuid::Uuid;

use super::test_fs::*;

const OTHER: LogId = LogId(Uuid::from_u128(0x99));

/// Creates a log with a hundred synced entries in many segments, and a second log.
fn two_logs(fs: &SimFs) -> (DataDir, Log) {
    let (dir, mut log) = new_log(fs);
    fill(&mut log, 100);
    let mut other = dir.create_log(OTHER, Tip::EMPTY, b"").unwrap();
    fill(&mut other, 3);
    assert!(segment_paths(fs).len() > 4);
    (dir, log)
}

/// Returns content that a name may wrongly refer to: a segment of another log and another segment
/// of this log.
fn foreign_contents(fs: &SimFs) -> [Vec<u8>; 2] {
    let other = segment_paths(fs).into_iter().find(|path| !path.starts_with(log_dir())).unwrap();
    let own = own_segments(fs)[1].clone();
    [other, own].map(|path| fs.durable_bytes(&path).unwrap())
}

fn own_segments(fs: &SimFs) -> Vec<PathBuf> {
    segment_paths(fs).into_iter().filter(|path| path.starts_with(log_dir())).collect()
}

fn inspect(fs: &SimFs) -> Report {
    let inspector = Inspector::open(Arc::new(fs.clone()), Path::new(ROOT), Some(LOG)).unwrap();
    inspector.inspect(true, &mut |_| {})
}

fn is_quarantined(fs: &SimFs, path: &Path) -> bool {
    let quarantined = Path::new(ROOT).join("quarantine").join(LOG.to_string());
    fs.paths().contains(&quarantined.join(path.file_name().unwrap()))
}

/// Restores the removed names with foreign content and opens the log. Nothing must be lost.
#[track_caller]
fn check_nothing_lost(before: &SimFs, removed: &[PathBuf], first: u64, last: u64) {
    for bytes in foreign_contents(before) {
        let fs = before.fork();
        removed.iter().for_each(|path| create(&fs, path, &bytes));
        fs.power_cut(|_| true);
        let inspected = inspect(&fs);
        assert!(inspected.damage.is_empty(), "{:?}", inspected.damage);
        let (_dir, mut log, report) = reopen(&fs);
        assert_eq!((report.case, report.last_index), (TailState::Whole, last), "{report:?}");
        assert!(report.faulty.is_empty() && log.lost_tail().is_none(), "{report:?}");
        assert_eq!(read_all(&log).len() as u64, last + 1 - first);
        assert!(
            removed.iter().all(|path| is_quarantined(&fs, path)),
            "unknown files must be quarantined"
        );
        fill(&mut log, 30);
        assert_eq!(read_all(&log).len() as u64, last + 31 - first);
    }
}

#[test]
fn names_removed_by_retention_can_reappear_with_foreign_content() {
    let fs = SimFs::new();
    let (dir, mut log) = two_logs(&fs);
    let before = own_segments(&fs);
    log.advance_log_start(60, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    log.reclaim().unwrap();
    let first = log.reader().first_index();
    drop((dir, log));
    fs.power_cut(|_| true);
    let after = own_segments(&fs);
    let removed: Vec<_> = before.into_iter().filter(|path| !after.contains(path)).collect();
    assert!(removed.len() > 1);
    check_nothing_lost(&fs, &removed, first, 100);
}

#[test]
fn names_removed_by_a_truncation_can_reappear_with_foreign_content() {
    let fs = SimFs::new();
    let (dir, mut log) = two_logs(&fs);
    let before = own_segments(&fs);
    log.truncate_suffix(50, 49, None).unwrap();
    log.sync().unwrap();
    log.reclaim().unwrap();
    drop((dir, log));
    fs.power_cut(|_| true);
    let after = own_segments(&fs);
    let removed: Vec<_> = before.into_iter().filter(|path| !after.contains(path)).collect();
    assert!(removed.len() > 1);
    check_nothing_lost(&fs, &removed, 1, 49);
}

#[test]
fn names_removed_by_a_snapshot_can_reappear_with_foreign_content() {
    let fs = SimFs::new();
    let (dir, mut log) = two_logs(&fs);
    let before = own_segments(&fs);
    let tip =
        Tip { index: 40, term: 3, end_offset: 40, append_time_ms: 1 << 20, chain_checksum: 9 };
    log.reset(tip, b"snapshot").unwrap();
    log.sync().unwrap();
    log.reclaim().unwrap();
    fill(&mut log, 30);
    drop((dir, log));
    fs.power_cut(|_| true);
    let after = own_segments(&fs);
    let removed: Vec<_> = before.into_iter().filter(|path| !after.contains(path)).collect();
    assert!(removed.len() > 4);
    check_nothing_lost(&fs, &removed, 41, 70);
}

#[test]
fn foreign_content_in_the_middle_of_a_log_is_reported() {
    let fs = SimFs::new();
    drop(two_logs(&fs));
    fs.power_cut(|_| true);
    for bytes in foreign_contents(&fs) {
        for n in [0, 2] {
            let fs = fs.fork();
            let segments = own_segments(&fs);
            fs.damage(&segments[n], |file| file.clone_from(&bytes));
            let inspected = inspect(&fs);
            assert_eq!(inspected.damage[0].file, segments[n]);
            let (_dir, log, report) = reopen(&fs);
            assert_eq!((report.faulty.len(), report.last_index), (1, 100), "{report:?}");
            let first = report.faulty[0].first_index;
            let last = report.faulty[0].last_index;
            let bases = log.reader().segments().iter().map(|s| s.base_index()).collect::<Vec<_>>();
            assert!(!bases.contains(&first) && bases.contains(&(last + 1)), "{report:?}");
            assert!(is_quarantined(&fs, &segments[n]));
            for index in 1..=100 {
                let read = can_read(&log, index);
                assert_eq!(read, index < first || index > last, "entry {index}");
            }
        }
    }
}

fn can_read(log: &Log, index: u64) -> bool {
    let mut out = Vec::new();
    let reader = log.reader();
    reader.read(index, index, 1, quipu_engine::storage::Access::Blocking, &mut out).is_ok()
}

#[test]
fn foreign_content_at_the_end_of_a_log_is_a_lost_tail() {
    let fs = SimFs::new();
    drop(two_logs(&fs));
    fs.power_cut(|_| true);
    for bytes in foreign_contents(&fs) {
        let fs = fs.fork();
        let last = own_segments(&fs).pop().unwrap();
        fs.damage(&last, |file| file.clone_from(&bytes));
        assert_eq!(inspect(&fs).damage[0].file, last);
        let (_dir, mut log, report) = reopen(&fs);
        assert_eq!(report.case, TailState::LostTail);
        let lost =
            log.lost_tail().expect("the last segment had durable entries, so the tail is lost");
        assert_eq!(lost.first_index, log.tip().index + 1);
        assert!(matches!(append(&mut log, 1, 100), Err(Error::TailLost { .. })));
        assert!(is_quarantined(&fs, &last));
    }
}

#[test]
fn a_log_with_only_foreign_content_is_rejected() {
    let fs = SimFs::new();
    drop(two_logs(&fs));
    fs.power_cut(|_| true);
    let bytes = foreign_contents(&fs)[0].clone();
    for path in own_segments(&fs) {
        fs.damage(&path, |file| file.clone_from(&bytes));
    }
    let dir = open_dir(&fs).unwrap();
    let before = fs.paths();
    for _ in 0..2 {
        let rejected = dir.open_log(LOG).unwrap_err();
        assert!(matches!(rejected, Error::NotADataDirectory { .. }), "{rejected}");
        assert!(rejected.to_string().contains("belongs to log"), "{rejected}");
        assert!(dir.create_log(LOG, Tip::EMPTY, b"").is_err(), "the id must stay in use");
    }
    assert_eq!(fs.paths(), before, "the files must be unchanged");
}

#[test]
fn a_foreign_header_copy_is_repaired_from_the_other_copy() {
    let fs = SimFs::new();
    drop(two_logs(&fs));
    fs.power_cut(|_| true);
    for bytes in foreign_contents(&fs) {
        for copy in [0, 4096] {
            let fs = fs.fork();
            for path in own_segments(&fs) {
                let header = copy..copy + 128;
                fs.damage(&path, |file| file[header.clone()].copy_from_slice(&bytes[header]));
            }
            let (_dir, log, report) = reopen(&fs);
            assert!(report.faulty.is_empty(), "copy at {copy}: {report:?}");
            assert_eq!(read_all(&log).len(), 100);
        }
    }
}
