//! Tests sync threads and concurrent readers on the real file system.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{
    Access, Change, Config, DataDir, Error, Log, RecordKind, SyncRequest, Tip,
};
use quipu_engine_testing::block_until;
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::LogId;
use uuid::Uuid;

const WAIT: Duration = Duration::from_secs(60);

fn real_dir(path: &Path, syncfs_threshold: usize) -> DataDir {
    let config = Config {
        sync_threads: 2,
        syncfs_threshold,
        segment_bytes: 64 * 1024,
        preallocate_initial_bytes: 8 * 1024,
        disk_free_limit_bytes: 0,
        emergency_reserve_bytes: 0,
        ..Config::default()
    };
    DataDir::open(Arc::new(OsFs::new()), path, config).unwrap()
}

fn new_logs(dir: &DataDir, count: u128) -> Vec<Log> {
    let create = |n| dir.create_log(LogId(Uuid::from_u128(n)), Tip::EMPTY, b"").unwrap();
    (1..=count).map(create).collect()
}

/// Creates a log with `entries` entries of 1,000 bytes each.
fn filled_log(dir: &DataDir, entries: u64) -> Log {
    let mut log = new_logs(dir, 1).remove(0);
    for _ in 0..entries {
        append(&mut log, 1, 1000).unwrap();
    }
    log
}

#[test]
fn one_sync_round_covers_many_logs() {
    for syncfs_threshold in [3, 1000] {
        let temporary = tempfile::tempdir().unwrap();
        let dir = real_dir(temporary.path(), syncfs_threshold);
        let (sender, rounds) = mpsc::sync_channel(1000);
        let syncer = dir.start_syncer(Box::new(move |round| {
            sender.send(round.unwrap().to_vec()).unwrap();
        }));
        let syncer = syncer.unwrap();
        let mut logs = new_logs(&dir, 20);
        let mut sent = 0;
        for _ in 0..10 {
            for log in &mut logs {
                append(log, 1, 300).unwrap();
                sent += 1;
                let request = SyncRequest { log: Some(log.syncer_handle()), token: sent };
                syncer.submit(request);
            }
        }
        let mut done = Vec::new();
        while done.len() < sent as usize {
            done.extend(rounds.recv_timeout(WAIT).unwrap());
        }
        done.sort_unstable();
        assert_eq!(done, (1..=sent).collect::<Vec<_>>(), "each token must be reported once");
        assert!(logs.iter().all(|log| log.synced_index() == 10));
        drop((syncer, logs));
        drop(dir);
        let dir = real_dir(temporary.path(), syncfs_threshold);
        for id in dir.logs().unwrap() {
            let (log, report) = dir.open_log(id).unwrap();
            assert_eq!(report.last_index, 10);
            assert_eq!(read_all(&log).len(), 10);
        }
    }
}

#[test]
fn concurrent_readers_see_only_complete_entries() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = real_dir(temporary.path(), 9);
    let mut log = new_logs(&dir, 1).remove(0);
    let reader = log.reader();
    let is_over = AtomicBool::new(false);
    let passes = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let last = reader.last_index();
                    let first = reader.first_index();
                    match read_from(&reader, first.max(last.saturating_sub(500))) {
                        Ok(entries) => {
                            assert!(entries.last().is_none_or(|e| e.header.index >= last));
                            for entry in entries {
                                let index = entry.header.index;
                                let len = entry.payload.len();
                                assert_eq!(entry.payload, payload(index, len));
                            }
                        }
                        Err(Error::IndexOutOfRange { .. }) => {}
                        Err(other) => panic!("{other}"),
                    }
                    passes.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for n in 0..6000u64 {
            append(&mut log, 1, 100 + (n % 700) as usize).unwrap();
            if n.is_multiple_of(500) {
                log.sync().unwrap();
                log.advance_log_start(n.saturating_sub(2000), u64::MAX).unwrap();
                dir.journal().sync().unwrap();
                log.reclaim().unwrap();
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
    assert!(passes.load(Ordering::Relaxed) > 0);
}

#[test]
fn slices_remain_valid_after_the_log_is_deleted() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = real_dir(temporary.path(), 9);
    let mut log = filled_log(&dir, 100);
    log.sync().unwrap();
    let mut out = Vec::new();
    log.reader().read(1, 10, 1 << 20, Access::Blocking, &mut out).unwrap();
    log.advance_log_start(90, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    assert!(log.reclaim().unwrap() > 0);
    for _ in 0..200 {
        append(&mut log, 1, 1000).unwrap();
    }
    log.sync().unwrap();
    drop((log, dir));
    drop(temporary);
    assert_eq!(out.len(), 10);
    assert!(out.iter().all(|entry| entry.payload == payload(entry.header.index, 1000)));
}

#[test]
fn non_blocking_reads_return_would_block() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = real_dir(temporary.path(), 9);
    let log = filled_log(&dir, 300);
    let mut out = Vec::new();
    log.reader().read(1, 10, 1 << 20, Access::NonBlocking, &mut out).unwrap();
    assert_eq!(out.len(), 10, "new entries must be in memory");
    out.clear();
    let id = log.id();
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    let dir = real_dir(temporary.path(), 9);
    let (log, _) = dir.open_log(id).unwrap();
    let cold = log.reader().read(1, 10, 1 << 20, Access::NonBlocking, &mut out);
    assert!(matches!(cold, Err(Error::WouldBlock)), "the segment is closed: {cold:?}");
    log.reader().read(1, 10, 1 << 20, Access::Blocking, &mut out).unwrap();
    out.clear();
    log.reader().read(1, 10, 1 << 20, Access::NonBlocking, &mut out).unwrap();
    assert_eq!(out.len(), 10, "the entries must be in memory after a read");
}

#[test]
fn without_sync_threads_rounds_run_on_the_caller() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    let seen = Arc::new(AtomicU64::new(0));
    let reported = seen.clone();
    let syncer = dir.start_syncer(Box::new(move |round| {
        reported.store(round.unwrap().iter().sum(), Ordering::Relaxed);
    }));
    let syncer = syncer.unwrap();
    assert!(!syncer.run_round(), "there are no requests");
    append(&mut log, 1, 10).unwrap();
    syncer.submit(SyncRequest { log: Some(log.syncer_handle()), token: 5 });
    syncer.submit(SyncRequest { log: Some(log.syncer_handle()), token: 6 });
    assert!(syncer.run_round());
    assert_eq!((seen.load(Ordering::Relaxed), log.synced_index()), (11, 1));
}

#[test]
fn a_log_sync_skips_lazy_journal_records() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    let syncer = dir.start_syncer(Box::new(|round| assert!(round.is_ok()))).unwrap();
    let vote = [Change {
        log: log.id(),
        kind: RecordKind::HardState,
        value: Some(bytes::Bytes::from_static(b"a vote")),
    }];
    let mut round = |of_log: bool| {
        append(&mut log, 1, 10).unwrap();
        let log = of_log.then(|| log.syncer_handle());
        syncer.submit(SyncRequest { log, token: 1 });
        assert!(syncer.run_round());
    };
    round(false);
    dir.journal().record_lazily(&vote).unwrap();
    round(true);
    assert!(dir.journal().is_dirty(), "a log sync must skip the lazy record");
    dir.journal().record(&vote).unwrap();
    round(true);
    assert!(!dir.journal().is_dirty());
    dir.journal().record_lazily(&vote).unwrap();
    round(false);
    assert!(!dir.journal().is_dirty(), "a journal sync must include the lazy record");
}

#[test]
fn borrowed_files_are_not_reused() {
    let temporary = tempfile::tempdir().unwrap();
    let config = Config {
        spare_segments_max: 4,
        open_segments_max: 1,
        segment_bytes: 16 * 1024,
        disk_free_limit_bytes: 0,
        emergency_reserve_bytes: 0,
        sync_threads: 0,
        ..Config::default()
    };
    let dir = DataDir::open(Arc::new(OsFs::new()), temporary.path(), config).unwrap();
    let mut log = filled_log(&dir, 100);
    log.sync().unwrap();
    let mut borrowed = Vec::new();
    log.reader().read(1, 10, 1 << 20, Access::Blocking, &mut borrowed).unwrap();
    // Reading other segments closes the first ones. The slices keep their mappings alive.
    let first = log.reader().segments()[0].clone();
    for _ in 0..10 {
        for index in [30, 45, 60, 75, 90] {
            log.reader().header(index, Access::Blocking).unwrap();
        }
    }
    assert!(!first.is_open(), "the first segment must be closed");
    log.advance_log_start(60, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    assert!(log.reclaim().unwrap() > 2);
    let mut recycled = 0;
    for _ in 0..200 {
        append(&mut log, 1, 1000).unwrap();
        log.sync().unwrap();
    }
    recycled += log.reader().segments().iter().filter(|s| s.header().is_recycled).count();
    assert!(recycled > 0, "files without slices must be reused");
    assert!(borrowed.iter().all(|entry| entry.payload == payload(entry.header.index, 1000)));
    assert!(first.checkpoint().is_err(), "a removed segment must not open again");
}

/// Drops the segments before `start`. Their files are removed in the background.
fn drop_before(dir: &DataDir, log: &mut Log, start: u64) {
    log.sync().unwrap();
    log.advance_log_start(start, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    log.reclaim_in_background().unwrap();
}

#[test]
fn dropped_segments_are_removed_in_the_background() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = real_dir(temporary.path(), 9);
    let mut log = filled_log(&dir, 1000);
    let files = || {
        let logs = std::fs::read_dir(temporary.path().join("logs")).unwrap();
        logs.map(|log| std::fs::read_dir(log.unwrap().path()).unwrap().count()).sum::<usize>()
    };
    log.sync().unwrap();
    let before = files();
    drop_before(&dir, &mut log, 900);
    let kept = log.reader().segments().len();
    assert!(before > kept + 5, "{before} files, {kept} segments stay");
    // Each segment can have an index file.
    block_until("the removal of the files", || files() <= 2 * kept);
    assert!(read_all(&log).len() >= 100, "the other entries must remain");
}

#[test]
fn background_removal_keeps_files_of_a_new_log() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = real_dir(temporary.path(), 9);
    for round in 0..20 {
        let mut log = filled_log(&dir, 600);
        drop_before(&dir, &mut log, 500);
        drop(log);
        dir.delete_log(LogId(Uuid::from_u128(1))).unwrap();
        let log = filled_log(&dir, 600);
        log.sync().unwrap();
        std::thread::sleep(Duration::from_millis(5));
        let place = temporary.path().join("logs").join(log.id().to_string());
        for segment in log.reader().segments().iter() {
            let file = segment.header().file_name();
            assert!(place.join(&file).exists(), "{file} is missing in round {round}");
        }
        drop(log);
        dir.delete_log(LogId(Uuid::from_u128(1))).unwrap();
    }
}
