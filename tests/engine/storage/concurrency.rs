//! Tests operations during reads, repairs and retention, and with bad sectors.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::fs::{Fs, OpenMode};
use quipu_engine::storage::{Access, Config, DataDir, Entry, Error, Log, TailState, Tip};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::{Pending, SimFs};

use super::test_fs::*;

#[test]
fn files_with_borrowed_slices_are_not_reused() {
    let temporary = tempfile::tempdir().unwrap();
    let config = Config {
        segment_bytes: 16 * 1024,
        preallocate_initial_bytes: 16 * 1024,
        spare_segments_max: 4,
        open_segments_max: 1,
        ..Config::tiny()
    };
    let dir = DataDir::open(Arc::new(OsFs::new()), temporary.path(), config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for _ in 0..60 {
        append(&mut log, 1, 1000).unwrap();
        log.sync().unwrap();
    }
    let mut borrowed = Vec::new();
    log.reader().read(1, 5, 1 << 20, Access::Blocking, &mut borrowed).unwrap();
    // Reading other segments closes the first one, although slices of it are still in use.
    for _ in 0..3 {
        for index in 20..60 {
            let mut out = Vec::new();
            log.reader().read(index, index, 1, Access::Blocking, &mut out).unwrap();
        }
    }
    assert!(!log.reader().segments()[0].is_open(), "the segment must be closed");
    log.advance_log_start(50, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    log.reclaim().unwrap();
    for _ in 0..100 {
        append(&mut log, 1, 1000).unwrap();
        log.sync().unwrap();
    }
    for entry in &borrowed {
        assert!(entry.is_intact(), "entry {} changed while a reader used it", entry.header.index);
    }
}

#[test]
fn files_of_backups_are_not_reused() {
    let temporary = tempfile::tempdir().unwrap();
    let [live, backup] = ["live", "backup"].map(|name| temporary.path().join(name));
    let config = Config {
        segment_bytes: 16 * 1024,
        preallocate_initial_bytes: 16 * 1024,
        spare_segments_max: 4,
        ..Config::tiny()
    };
    let open = |path: &Path| DataDir::open(Arc::new(OsFs::new()), path, config.clone()).unwrap();
    let dir = open(&live);
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    let write = |log: &mut Log| {
        for _ in 0..60 {
            append(log, 1, 1000).unwrap();
            log.sync().unwrap();
        }
    };
    write(&mut log);
    dir.journal().sync().unwrap();
    // As `cp --link` does, but only for the sealed segments, which must never change.
    quipu_engine_testing::copy_directory(&live, &backup);
    let logs = std::fs::read_dir(live.join("logs")).unwrap();
    let files = logs.flat_map(|log| std::fs::read_dir(log.unwrap().path()).unwrap());
    let mut segments: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
    segments.sort();
    assert!(segments.len() > 2, "{segments:?}");
    for segment in &segments[..segments.len() - 1] {
        let copy = backup.join(segment.strip_prefix(&live).unwrap());
        std::fs::remove_file(&copy).unwrap();
        std::fs::hard_link(segment, copy).unwrap();
    }
    log.advance_log_start(50, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    log.reclaim().unwrap();
    write(&mut log);

    let (log, report) = open(&backup).open_log(LOG).unwrap();
    assert_eq!((log.reader().first_index(), log.tip().index), (1, 60), "{report:?}");
    let mut entries = Vec::new();
    for index in 1..=60 {
        log.reader().read(index, index, 1, Access::Blocking, &mut entries).unwrap();
    }
    assert!(entries.iter().all(Entry::is_intact), "a file of the backup was written again");
}

#[test]
fn retention_drops_segments_without_records() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    // The group commits entries without records.
    for _ in 0..300 {
        append(&mut log, 0, 100).unwrap();
    }
    log.sync().unwrap();
    let before = log.reader().segments().len();
    log.set_size_limit(Some(10_000));
    let dropped = log.retain(u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    let after = log.reader().segments().len();
    assert!(before - after == dropped && dropped > 0, "{dropped} dropped, {before} -> {after}");
}

#[test]
fn a_bad_sector_does_not_slow_down_scrubbing() {
    let fs = SimFs::new();
    let config = Config {
        segment_bytes: 256 * 1024,
        preallocate_step_bytes_max: 256 * 1024,
        ..Config::tiny()
    };
    let dir = open_dir_with(&fs, config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for _ in 0..200 {
        append(&mut log, 1, 1000).unwrap();
    }
    log.sync().unwrap();
    roll(&mut log).unwrap();
    log.sync().unwrap();
    let path = segment_paths(&fs)[0].clone();
    fs.damage(&path, |bytes| bytes[4608 + 100] ^= 1);
    fs.make_unreadable(&path, 400);
    let mut reads = 0u64;
    let mut bytes = 0u64;
    let found = log.reader().scrub_segment(log.reader().segments()[0].base_index(), &mut |n| {
        reads += 1;
        bytes += n;
    });
    assert!(!found.unwrap().is_empty());
    assert!(bytes < 100 * 256 * 1024, "{reads} reads of {bytes} bytes for a file of 256 KiB");
}

#[test]
fn the_directory_stays_locked_while_a_log_is_open() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    drop(dir);
    let second = open_dir(&fs);
    let wrote = append(&mut log, 1, 100).and_then(|_| log.sync());
    assert!(second.is_err() || wrote.is_err(), "two writers use the directory");
}

#[test]
fn unlimited_reads_do_not_overflow() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    fill(&mut log, 3);
    let mut out = Vec::new();
    log.reader().read(1, u64::MAX, usize::MAX, Access::Blocking, &mut out).unwrap();
    assert_eq!(out.len(), 3);
}

#[test]
fn quarantine_does_not_overwrite_files() {
    let fs = SimFs::new();
    let (dir, log) = new_log(&fs);
    drop((dir, log));
    for text in [b"first", b"other"] {
        fs.process_crash();
        create(&fs, &log_dir().join("notes.txt"), text);
        let (dir, log, _) = reopen(&fs);
        drop((dir, log));
    }
    let kept = fs
        .paths()
        .into_iter()
        .filter(|p| p.starts_with(Path::new(ROOT).join("quarantine")))
        .count();
    assert_eq!(kept, 2, "a quarantined file was overwritten");
}

#[test]
fn scrubbing_reports_unreadable_checkpoints() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    fill(&mut log, 60);
    let path = segment_paths(&fs)[1].clone();
    let checkpoint_sector = 4608 / 512;
    // The checkpoint has its own sector, so no entry is affected.
    let dir2 = log.reader().segments()[1].clone();
    assert!(dir2.header().has_checkpoint);
    fs.make_unreadable(&path, checkpoint_sector);
    let found =
        log.reader().scrub_segment(log.reader().segments()[1].base_index(), &mut |_| {}).unwrap();
    let base = dir2.base_index();
    let about_head = found.iter().any(|range| range.last_index + 1 == base);
    assert!(about_head, "the checkpoint is not reported: {found:?}");
}

#[test]
fn reclaim_is_retried_after_an_error() {
    let sim = SimFs::new();
    let fs = DirFaultFs { inner: sim.clone(), ..DirFaultFs::default() };
    let config = Config { preallocate_initial_bytes: 8 * 1024, ..Config::tiny() };
    let dir = DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 100);
    log.advance_log_start(90, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    *fs.broken.lock().unwrap() = Some(Path::new(ROOT).join("spare"));
    assert!(log.reclaim().is_err());
    *fs.broken.lock().unwrap() = None;
    if dir.check().is_err() {
        return;
    }
    log.reclaim().expect("the next call must retry");
}

#[test]
fn a_second_truncation_discards_a_stale_watermark() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 20);
    log.truncate_suffix(16, 5, None).unwrap();
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (dir, mut log, _) = reopen(&fs);
    log.truncate_suffix(11, 5, None).unwrap();
    fill(&mut log, 1);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, _log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 11), "{report:?}");
}

#[test]
fn a_failed_journal_write_stops_all_writes() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 1);
    fs.fail_write(1, 0);
    assert!(log.record_watermark().is_err());
    assert!(
        dir.check().is_err() && dir.journal().record(&[vote(b"x")]).is_err(),
        "writes must stop"
    );
}

#[test]
fn a_rejected_repair_leaves_no_files() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 10);
    let path = segment_paths(&fs)[0].clone();
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    fs.damage(&path, |bytes| bytes[4608 + 8 * 184..].fill(0));
    let (_dir, mut log, _) = reopen(&fs);
    let mut wrong = entries[8..10].to_vec();
    wrong[1].header.term = 9;
    let before = fs.paths().len();
    for _ in 0..3 {
        assert!(matches!(log.repair(&wrong), Err(Error::RepairRejected(_))));
    }
    assert_eq!(fs.paths().len(), before, "{:?}", fs.paths());
}

#[test]
fn a_repaired_header_is_no_longer_reported() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    let entries = read_all(&log);
    let segment = log.reader().segments()[1].clone();
    fs.damage(&segment_paths(&fs)[1].clone(), |bytes| bytes[4096 + 20] ^= 1);
    assert_eq!(
        log.reader()
            .scrub_segment(log.reader().segments()[1].base_index(), &mut |_| {})
            .unwrap()
            .len(),
        1
    );
    let first = segment.base_index() as usize;
    log.repair(&entries[first - 1..first]).unwrap();
    assert!(
        log.reader()
            .scrub_segment(log.reader().segments()[1].base_index(), &mut |_| {})
            .unwrap()
            .is_empty(),
        "the file must be valid"
    );
    assert!(log.reader().faulty().is_empty(), "{:?}", log.reader().faulty());
}

#[test]
fn an_index_of_lost_entries_is_discarded() {
    let sim = SimFs::new();
    let fs = DirFaultFs { inner: sim.clone(), ..DirFaultFs::default() };
    let config = Config { segment_bytes: 20 * 1024, ..Config::tiny() };
    let open = || DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), config.clone()).unwrap();
    let dir = open();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    append(&mut log, 1, 300).unwrap();
    // While a sync is running, the writer continues and seals the segment.
    let (reached, at_sync) = std::sync::mpsc::sync_channel(1);
    let (go_on, waiting) = std::sync::mpsc::sync_channel::<()>(1);
    *fs.hook.lock().unwrap() = Some(Box::new(move || {
        reached.send(()).unwrap();
        waiting.recv().unwrap();
        false
    }));
    let handle = log.syncer_handle();
    let syncing = std::thread::spawn(move || handle.sync());
    at_sync.recv().unwrap();
    for _ in 0..20 {
        append(&mut log, 1, 300).unwrap();
    }
    roll(&mut log).unwrap();
    go_on.send(()).unwrap();
    syncing.join().unwrap().unwrap();
    drop((dir, log));
    // After a power failure, the index is on disk but the entries it refers to are not.
    let is_index = |path: &Path| path.extension().is_some_and(|e| e == "idx");
    sim.power_cut(|pending| match pending {
        Pending::Sector { path, .. } | Pending::Length(path) | Pending::Name(path) => {
            is_index(path)
        }
    });
    let dir = open();
    let (mut log, report) = dir.open_log(LOG).unwrap();
    assert_eq!((report.case, report.last_index), (TailState::Whole, 1));
    // Other entries follow and fill the segment. The next segment gets its name, then the process
    // crashes.
    for _ in 0..20 {
        append(&mut log, 1, 250).unwrap();
    }
    roll(&mut log).unwrap();
    append(&mut log, 1, 250).unwrap();
    *fs.hook.lock().unwrap() = Some(Box::new(|| true));
    assert!(log.sync().is_err());
    drop((dir, log));
    sim.process_crash();
    let dir = open();
    let (log, report) = dir.open_log(LOG).unwrap();
    assert!(report.faulty.is_empty());
    for index in 1..=22 {
        let header = log.reader().header(index, Access::Blocking);
        assert!(header.is_ok(), "entry {index} is valid but returns {header:?}");
    }
}

#[test]
fn old_segments_are_removed_after_their_replacement_is_durable() {
    let sim = SimFs::new();
    let fs = DirFaultFs { inner: sim.clone(), ..DirFaultFs::default() };
    let dir = DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), Config::tiny()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 10);
    let tip =
        Tip { index: 1000, term: 3, end_offset: 5000, append_time_ms: 1 << 40, chain_checksum: 9 };
    log.reset(tip, b"snapshot").unwrap();
    // The process crashes after the rename, before the directory is synced.
    *fs.broken.lock().unwrap() = Some(log_dir());
    assert!(log.sync().is_err());
    drop((dir, log));
    sim.process_crash();
    let (dir, log, _) = reopen(&sim);
    assert_eq!(log.tip().index, 1000);
    drop((dir, log));
    // After a power failure, the old segment is gone and the new one has no name.
    let old = |p: &Path| p.to_str().unwrap().contains("00000000000000000001-");
    sim.power_cut(|pending| matches!(pending, Pending::Name(path) if old(path)));
    let dir = open_dir(&sim).unwrap();
    let opened = dir.open_log(LOG);
    assert!(opened.is_ok(), "the old log and the snapshot are lost: {:?}", opened.err());
}

#[test]
fn entries_after_a_repaired_tail_are_kept() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 25);
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    let last = segment_paths(&fs).pop().unwrap();
    break_both_headers(&fs, &last);
    let (dir, mut log, report) = reopen(&fs);
    let lost = log.lost_tail().expect("the tail must be lost");
    assert_eq!(report.last_index, 25);
    log.repair(&entries[lost.first_index as usize - 1..]).unwrap();
    assert!(log.reader().faulty().is_empty(), "the repair must remove all faults");
    fill(&mut log, 60);
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| true);
    let (_dir, log, report) = reopen(&fs);
    assert!(report.faulty.is_empty(), "{report:?}");
    assert_eq!(read_all(&log).len(), 85);
}

#[test]
fn files_are_not_reused_during_a_read() {
    let temporary = tempfile::tempdir().unwrap();
    let config = Config {
        segment_bytes: 16 * 1024,
        preallocate_initial_bytes: 16 * 1024,
        spare_segments_max: 4,
        open_segments_max: 100,
        ..Config::tiny()
    };
    let pause = Arc::new(Pause::default());
    let fs = PausingFs { inner: OsFs::new(), pause: pause.clone() };
    let dir = DataDir::open(Arc::new(fs), temporary.path(), config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for _ in 0..60 {
        append(&mut log, 1, 1000).unwrap();
    }
    log.sync().unwrap();
    let reader = log.reader();
    pause.is_armed.store(true, Ordering::SeqCst);
    let reading = std::thread::spawn(move || {
        let mut out = Vec::new();
        reader.read(1, 5, 1 << 20, Access::Blocking, &mut out).map(|()| out)
    });
    while !pause.is_reached.load(Ordering::SeqCst) {
        std::thread::yield_now();
    }
    log.advance_log_start(50, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    log.reclaim().unwrap();
    pause.is_over.store(true, Ordering::SeqCst);
    let borrowed = reading.join().unwrap().unwrap_or_default();
    for _ in 0..100 {
        append(&mut log, 1, 1000).unwrap();
    }
    for entry in &borrowed {
        assert!(entry.is_intact(), "entry {} changed after it was verified", entry.header.index);
    }
}

#[test]
fn an_invalid_synced_index_does_not_panic() {
    // After a corrupt entry, a valid header with a wrong synced index determines the watermark.
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 10);
    let seed = log.reader().segments()[0].header().seed();
    let mut header = log.reader().header(10, Access::Blocking).unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    header.synced_index = u64::MAX;
    let bytes = header.encode(seed);
    fs.damage(&segment_paths(&fs)[0].clone(), |file| {
        file[4608 + 9 * 184..][..80].copy_from_slice(&bytes);
        file[4608 + 7 * 184 + 90] ^= 1;
    });
    let (_dir, log, report) = reopen(&fs);
    let end = log.lost_tail().map_or(log.tip().index, |lost| lost.last_index);
    assert!(end <= 10, "the log reports entries up to {end}: {:?}", report.case);
}

#[test]
fn a_mapping_is_released_with_its_last_slice() {
    let temporary = tempfile::tempdir().unwrap();
    let fs = OsFs::new();
    let file = fs.open(&temporary.path().join("file"), OpenMode::Create).unwrap();
    file.write_zeros(0, 8192).unwrap();
    let lease = Arc::new(());
    let map = file.map(8192, lease.clone()).unwrap();
    let slice = map.slice(0, 10);
    drop(map);
    assert_eq!(Arc::strong_count(&lease), 2, "the slice must keep the lease");
    drop(slice);
    assert_eq!(Arc::strong_count(&lease), 1, "dropping the slice must release the lease");
}

#[test]
fn direct_reads_work_at_any_position() {
    let temporary = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let fs = OsFs::new();
    let path = temporary.path().join("file");
    let bytes: Vec<u8> = (0..10_000_u32).map(|n| (n % 251) as u8).collect();
    let file = fs.open(&path, OpenMode::Create).unwrap();
    file.write_at(&[IoSlice::new(&bytes)], 0).unwrap();
    file.sync().unwrap();
    let disk = fs.open(&path, OpenMode::ReadDisk).unwrap();
    for (from, count) in
        [(0, 1), (0, 10_000), (4_095, 2), (4_096, 4_096), (5_000, 5_000), (1, 8_999)]
    {
        let mut found = vec![0; count];
        assert_eq!(disk.read_at(&mut found, from as u64).unwrap(), count);
        assert_eq!(found, bytes[from..from + count], "{count} bytes from {from}");
    }
    let mut found = vec![0; 100];
    assert_eq!(disk.read_at(&mut found, 9_990).unwrap(), 10, "a read stops at the end of the file");
    assert_eq!(found[..10], bytes[9_990..]);
    assert_eq!(disk.read_at(&mut found, 20_000).unwrap(), 0);
}

#[test]
fn a_repair_across_two_segments_can_be_read() {
    use std::os::unix::fs::FileExt as _;
    let temporary = tempfile::tempdir().unwrap();
    let big = 33 * 1024 * 1024;
    let config = Config {
        segment_bytes: big,
        preallocate_step_bytes_max: big,
        spare_segments_max: 0,
        ..Config::tiny()
    };
    let open = || DataDir::open(Arc::new(OsFs::new()), temporary.path(), config.clone()).unwrap();
    let dir = open();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for _ in 0..60 {
        append(&mut log, 1, 1 << 20).unwrap();
    }
    log.sync().unwrap();
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    let entries = read_from(&log.reader(), 1).unwrap();
    let last = log.reader().segments().last().unwrap().header().file_name();
    drop((dir, log));
    let path = temporary.path().join("logs").join(LOG.to_string()).join(last);
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(b"bad", 20).unwrap();
    file.write_all_at(b"bad", 4096 + 20).unwrap();
    let dir = open();
    let (mut log, _) = dir.open_log(LOG).unwrap();
    let lost = log.lost_tail().unwrap();
    log.repair(&entries[lost.first_index as usize - 1..]).unwrap();
    let mut out = Vec::new();
    log.reader().read(60, 60, 1, Access::Blocking, &mut out).unwrap();
    assert_eq!(out.len(), 1);
}
