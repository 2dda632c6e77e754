//! Tests full and failing disks, and the order of file operations.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;

use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::fs::{Fs as _, OpenMode};
use quipu_engine::storage::{Change, Config, DataDir, Error, RecordKind, Tip};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::{Pending, SimFs};

#[test]
fn a_full_disk_only_rejects_appends() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    fs.set_capacity(Some(fs.used_bytes()));
    let rejected = loop {
        match append(&mut log, 1, 100) {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert!(matches!(rejected, Error::NoSpace { .. }), "{rejected}");
    assert!(rejected.is_retriable());
    assert!(rejected.to_string().contains("free some space"), "{rejected}");
    let before = log.tip();
    assert!(append(&mut log, 1, 100).is_err());
    assert_eq!(log.tip(), before, "a rejected append changes nothing");
    log.sync().unwrap();
    let entries = read_all(&log);
    assert_eq!(entries.len() as u64, before.index);
    log.record_watermark().unwrap();
    fs.set_capacity(None);
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(summaries(&read_all(&log))[..entries.len()], summaries(&entries));
}

#[test]
fn appends_can_use_the_space_below_the_low_water_mark() {
    let fs = SimFs::new();
    let config = Config {
        disk_free_limit_bytes: 50_000,
        emergency_reserve_bytes: 100_000,
        ..Config::tiny()
    };
    let dir = open_dir_with(&fs, config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    log.sync().unwrap();
    fs.set_capacity(Some(fs.used_bytes() + 60_000));
    assert!(!dir.is_full());
    fs.set_capacity(Some(fs.used_bytes() + 50_000));
    assert!(dir.is_full());
    let mut bytes = 0;
    while append(&mut log, 1, 500).is_ok() {
        bytes += 500;
    }
    assert!(bytes > 50_000, "only {bytes} bytes were appended");
}

#[test]
fn the_journal_uses_the_reserve_on_a_full_disk() {
    let fs = SimFs::new();
    let config = Config {
        emergency_reserve_bytes: 200_000,
        journal_rewrite_bytes: 1 << 20,
        ..Config::tiny()
    };
    let dir = open_dir_with(&fs, config).unwrap();
    let log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    log.sync().unwrap();
    assert!(fs.paths().iter().any(|path| path.ends_with("reserve")));
    fs.set_capacity(Some(fs.used_bytes()));
    for _ in 0..1500 {
        log.record_watermark().unwrap();
    }
    dir.journal().sync().unwrap();
    assert!(
        !fs.paths().iter().any(|path| path.ends_with("reserve")),
        "the reserve must be deleted"
    );
    fs.set_capacity(None);
    dir.run_maintenance();
    assert!(
        fs.paths().iter().any(|path| path.ends_with("reserve")),
        "the reserve must be restored"
    );
}

#[test]
fn spare_files_are_removed_when_space_is_low() {
    let fs = SimFs::new();
    let config = Config { spare_segments_max: 3, disk_free_limit_bytes: 200_000, ..Config::tiny() };
    let dir = open_dir_with(&fs, config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    let is_spare = |path: &PathBuf| path.extension().is_some_and(|end| end == "spare");
    let spares = || fs.paths().iter().filter(|path| is_spare(path)).count();
    let room_left = Cell::new(None);
    let mut drop_most = || {
        for _ in 0..100 {
            append(&mut log, 1, 500).unwrap();
        }
        log.sync().unwrap();
        log.advance_log_start(log.reader().log_end_offset(), u64::MAX).unwrap();
        dir.journal().sync().unwrap();
        fs.set_capacity(room_left.take().map(|bytes| fs.used_bytes() + bytes));
        assert!(log.reclaim().unwrap() > 3);
        fs.set_capacity(None);
    };
    drop_most();
    assert_eq!(spares(), 3);
    fs.set_capacity(Some(fs.used_bytes()));
    dir.run_maintenance();
    assert_eq!(spares(), 0, "appends need the space");
    fs.set_capacity(None);
    room_left.set(Some(0));
    drop_most();
    assert_eq!(spares(), 0, "there is not enough space for three files");
    room_left.set(Some(200_000 + 3 * 8192));
    drop_most();
    assert_eq!(spares(), 3);
}

#[test]
fn a_directory_can_be_reopened_while_segments_are_removed() {
    let temporary = tempfile::tempdir().unwrap();
    let config = Config { sync_threads: 1, ..Config::tiny() };
    let open = || DataDir::open(Arc::new(OsFs::new()), temporary.path(), config.clone());
    let dir = open().unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for _ in 0..100 {
        append(&mut log, 1, 500).unwrap();
    }
    log.sync().unwrap();
    log.advance_log_start(90, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    drop(dir);
    log.reclaim_in_background().unwrap();
    drop(log);
    let dir = open().expect("the directory is not in use");
    let (log, _) = dir.open_log(LOG).unwrap();
    assert!(read_all(&log).len() >= 10);
}

#[test]
fn any_failed_sync_stops_all_writes() {
    for failing in 0..6 {
        let fs = SimFs::new();
        let (dir, mut log) = new_log(&fs);
        for _ in 0..100 {
            append(&mut log, 1, 100).unwrap();
        }
        fs.fail_sync(failing);
        let synced = log.sync();
        assert!(synced.is_err(), "several segments are unsynced, sync {failing} fails");
        assert_eq!(log.synced_index(), 0, "a failed round makes no entry durable");
        assert!(matches!(log.sync(), Err(Error::Failed { .. })), "a second sync must fail as well");
        assert!(matches!(append(&mut log, 1, 1), Err(Error::Failed { .. })));
        assert_eq!(read_all(&log).len(), 100, "reads still work");
        assert!(dir.close().is_err(), "a clean shutdown is impossible");
    }
}

/// Work on the log of a directory.
type Work = fn(&DataDir) -> Result<(), Error>;

#[test]
fn a_failure_while_a_log_is_opened_or_removed_stops_all_writes() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..40 {
        append(&mut log, 1, 300).unwrap();
    }
    log.sync().unwrap();
    append(&mut log, 1, 300).unwrap();
    drop((dir, log));
    let segment = segment_paths(&fs).remove(0);
    let unknown = segment.with_file_name("unknown");
    fs.open(&unknown, OpenMode::Create).unwrap();
    // The next open repairs this copy of the header.
    fs.damage(&segment, |bytes| bytes[5] ^= 1);
    let faults: [fn(&SimFs, u64); 3] =
        [SimFs::fail_sync, SimFs::fail_sync_dir, |fs, skip| fs.fail_write(skip, 0)];
    let works: [Work; 3] = [
        |dir| dir.open_log(LOG).map(drop),
        |dir| dir.quarantine_log(LOG).map(drop),
        |dir| dir.delete_log(LOG),
    ];
    for (kind, work) in works.iter().enumerate() {
        let mut failed = 0;
        for (fault, fail) in faults.iter().enumerate() {
            for skip in 0..12 {
                let fs = fs.fork();
                fs.process_crash();
                let dir = open_dir(&fs).unwrap();
                fail(&fs, skip);
                let Err(error) = work(&dir) else { continue };
                failed += 1;
                let is_final = matches!(dir.check(), Err(Error::Failed { .. }));
                assert!(is_final, "work {kind}, fault {fault}, call {skip}: {error}");
            }
        }
        assert!(failed > 0, "work {kind} notices no fault");
    }
}

#[test]
fn a_failed_journal_sync_stops_all_writes() {
    let fs = SimFs::new();
    let (dir, log) = new_log(&fs);
    let syncer = dir.start_syncer(Box::new(|_| {})).unwrap();
    log.record_watermark().unwrap();
    fs.fail_sync(0);
    syncer.submit(quipu_engine::storage::SyncRequest { log: None, token: 1 });
    assert!(syncer.run_round());
    assert!(matches!(dir.check(), Err(Error::Failed { .. })));
}

#[test]
fn a_new_segment_is_synced_before_it_is_renamed() {
    let fs = SimFs::new();
    let dir = open_dir(&fs).unwrap();
    fs.start_trace();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"state").unwrap();
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    let name = "/data/logs/00000000-0000-0000-0000-000000000051";
    let file = "00000000000000000001-00000001.seg";
    let expected = [
        "create /data/spare/00000001.spare".to_owned(),
        "zero /data/spare/00000001.spare 0..5120".to_owned(),
        "write /data/spare/00000001.spare 0+4613".to_owned(),
        "write /data/spare/00000001.spare 4616+184".to_owned(),
        "sync /data/spare/00000001.spare".to_owned(),
        format!("rename /data/spare/00000001.spare -> {name}/{file}"),
        format!("sync-dir {name}"),
        "sync-dir /data/logs".to_owned(),
    ];
    assert_eq!(fs.take_trace(), expected);
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    let appended = [format!("write {name}/{file} 4800+184"), format!("sync {name}/{file}")];
    assert_eq!(fs.take_trace(), appended);
}

#[test]
fn older_segments_are_synced_first() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    append(&mut log, 1, 100).unwrap();
    roll(&mut log).unwrap();
    append(&mut log, 1, 100).unwrap();
    fs.start_trace();
    log.sync().unwrap();
    let syncs: Vec<String> =
        fs.take_trace().into_iter().filter(|line| line.starts_with("sync ")).collect();
    assert_eq!(syncs.len(), 2);
    assert!(syncs[0].contains("00000000000000000001-"), "{syncs:?}");
    assert!(syncs[1].contains("spare"), "{syncs:?}");
}

#[test]
fn the_last_segment_is_removed_only_after_its_successor_exists() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 5, 100).unwrap();
    log.sync().unwrap();
    roll(&mut log).unwrap();
    log.advance_log_start(5, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    assert_eq!(log.reclaim().unwrap(), 0, "after a crash, no segment would be left");
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, mut log, _) = reopen(&fs);
    assert_eq!(log.tip().end_offset, 5);
    assert_eq!(log.reader().log_start_offset(), 5);
    append(&mut log, 1, 100).unwrap();
}

#[test]
fn files_are_reused_after_their_old_name_is_durably_removed() {
    let fs = SimFs::new();
    let config = Config { spare_segments_max: 1, ..Config::tiny() };
    let dir = open_dir_with(&fs, config.clone()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    let fill = |log: &mut quipu_engine::storage::Log| {
        let next = log.reader().segments().len() + 1;
        while log.reader().segments().len() < next {
            append(log, 1, 500).unwrap();
        }
        log.sync().unwrap();
    };
    (0..3).for_each(|_| fill(&mut log));
    let start = log.reader().segments()[1].base_offset();
    log.advance_log_start(start, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    assert_eq!(log.reclaim().unwrap(), 1);
    let pending = fs.pending();
    let names: Vec<_> = pending.iter().filter(|it| matches!(it, Pending::Name(_))).collect();
    assert!(names.is_empty(), "an old name could reappear after a power failure: {names:?}");
    fill(&mut log);
    assert!(log.reader().segments().last().unwrap().header().is_recycled);
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    let dir = open_dir_with(&fs, config).unwrap();
    let (log, _) = dir.open_log(LOG).unwrap();
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
}

#[test]
fn a_directory_opens_on_a_full_disk() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 5, 100).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    fs.set_capacity(Some(fs.used_bytes()));
    fs.set_files_max(Some(fs.paths().len()));
    for _ in 0..3 {
        fs.power_cut(|_| false);
        let (dir, log, _) = reopen(&fs);
        assert_eq!(read_all(&log).len(), 1);
        dir.close_log(log).unwrap();
        dir.close().unwrap();
    }
}

#[test]
fn the_journal_is_rewritten_on_a_full_disk() {
    let fs = SimFs::new();
    let config = Config { journal_rewrite_bytes: 2 * 1024, ..Config::tiny() };
    let dir = open_dir_with(&fs, config).unwrap();
    let journals = || fs.paths().into_iter().filter(|path| path.starts_with("/data/meta"));
    let record = |value: u64| {
        let value = Some(value.to_le_bytes().to_vec().into());
        dir.journal().record(&[Change { log: LOG, kind: RecordKind::HardState, value }]).unwrap();
        dir.journal().sync()
    };
    record(0).unwrap();
    let before: Vec<_> = journals().collect();
    fs.set_capacity(Some(fs.used_bytes()));
    for value in 1..200 {
        record(value).unwrap();
    }
    assert_eq!(journals().count(), before.len());
    assert!(!journals().eq(before), "the journal must have a new generation");
    drop(dir);
    fs.set_capacity(None);
    fs.power_cut(|_| false);
    let dir = open_dir(&fs).unwrap();
    let value = dir.journal().get(LOG, RecordKind::HardState).unwrap();
    assert_eq!(value[..], 199u64.to_le_bytes());
}

#[test]
fn short_reads_are_continued() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..40 {
        append(&mut log, 1, 300).unwrap();
    }
    log.sync().unwrap();
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    fs.limit_reads(Some(13));
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.faulty.len(), report.last_index), (0, 40));
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
    assert_eq!(
        log.reader().scrub_segment(log.reader().segments()[0].base_index(), &mut |_| {}).unwrap(),
        []
    );
}

#[test]
fn nothing_is_acknowledged_after_another_program_removed_a_file() {
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|end| end == "seg");
    let is_journal = |path: &PathBuf| path.to_string_lossy().contains("journal-");
    let is_marker = |path: &PathBuf| path.ends_with("format.toml");
    let kinds: [&dyn Fn(&PathBuf) -> bool; 3] = [&is_segment, &is_journal, &is_marker];
    for is_removed in kinds {
        let fs = SimFs::new();
        let (dir, mut log) = new_log(&fs);
        append(&mut log, 1, 100).unwrap();
        log.sync().unwrap();
        dir.run_maintenance();
        dir.check().unwrap();
        fs.remove_file(&fs.paths().into_iter().find(is_removed).unwrap()).unwrap();
        append(&mut log, 1, 100).unwrap();
        if !is_removed(&PathBuf::from("any.seg")) {
            dir.run_maintenance();
        }
        let error = log.sync().unwrap_err();
        assert!(error.to_string().contains("another program removed it"), "{error}");
        assert!(matches!(append(&mut log, 1, 1), Err(Error::Failed { .. })));
    }
}
