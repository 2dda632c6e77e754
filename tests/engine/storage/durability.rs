//! Tests that restarts and failures never undo votes, truncations, log starts, names and
//! acknowledged entries.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{
    Access, Change, Config, DataDir, Journal, RecordKind, SyncRequest, TailState, Tip,
};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::{Pending, SimFs};

use super::test_fs::*;

#[test]
fn an_unreadable_header_does_not_delete_valid_segments() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    let entries = read_all(&log);
    // Corruption in the second segment is found and repaired. Its new file has the highest
    // generation.
    let second = log.reader().segments()[1].clone();
    let base = second.base_index();
    let path = segment_paths(&fs)[1].clone();
    fs.damage(&path, |bytes| bytes[5200] ^= 1);
    let found =
        log.reader().scrub_segment(log.reader().segments()[1].base_index(), &mut |_| {}).unwrap();
    assert!(!found.is_empty());
    log.repair(&entries[base as usize - 1..]).unwrap();
    log.reclaim().unwrap();
    let before = segment_paths(&fs);
    drop((dir, log));
    fs.power_cut(|_| true);
    // Later, both header copies of that segment become corrupt.
    let repaired = segment_paths(&fs)[1].clone();
    break_both_headers(&fs, &repaired);
    let (_dir, _log, report) = reopen(&fs);
    let after = segment_paths(&fs);
    assert!(!report.faulty.is_empty(), "the gap must be reported");
    assert_eq!(
        after.len() + 1,
        before.len(),
        "segments with acknowledged entries were deleted: {report:?}"
    );
}

#[test]
fn segment_names_are_synced_after_a_process_crash() {
    let sim = SimFs::new();
    let fs = DirFaultFs { inner: sim.clone(), ..DirFaultFs::default() };
    let dir = DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), Config::tiny()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    append(&mut log, 1, 100).unwrap();
    // The process crashes between the rename and the sync of the directory.
    *fs.broken.lock().unwrap() = Some(log_dir());
    assert!(log.sync().is_err());
    drop((dir, log));
    sim.process_crash();
    let (dir, mut log, _) = reopen(&sim);
    fill(&mut log, 5);
    assert_eq!(log.synced_index(), 6, "the entries must be acknowledged");
    drop((dir, log));
    sim.power_cut(|_| false);
    let dir = open_dir(&sim).unwrap();
    let (log, _) = dir.open_log(LOG).expect("the log must still exist");
    assert_eq!(log.tip().index, 6);
}

#[test]
fn a_last_segment_with_a_corrupt_header_is_reported() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    assert_eq!(log.synced_index(), 100);
    drop((dir, log));
    fs.power_cut(|_| false);
    let last = segment_paths(&fs).pop().unwrap();
    break_both_headers(&fs, &last);
    let (_dir, log, report) = reopen(&fs);
    assert!(
        !report.faulty.is_empty() || log.lost_tail().is_some(),
        "acknowledged entries {}..=100 are lost without a report: {report:?}",
        log.tip().index + 1
    );
}

/// Creates a log that starts at offset 90, removes it, and creates it again with the same id.
fn expect_a_new_start(remove: impl FnOnce(&DataDir)) {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    log.advance_log_start(90, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    drop(log);
    remove(&dir);
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 80);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(log.reader().first_index(), 1, "acknowledged entries were deleted: {report:?}");
}

/// The metadata can assign a replica to a node again whose log was moved to quarantine.
#[test]
fn a_new_log_ignores_the_start_of_a_quarantined_log() {
    expect_a_new_start(|dir| drop(dir.quarantine_log(LOG).unwrap()));
}

#[test]
fn a_new_log_ignores_the_watermark_of_a_quarantined_log() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    drop(log);
    dir.quarantine_log(LOG).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 10);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, _log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 10));
}

#[test]
fn a_deletion_is_durable_before_the_id_is_reused() {
    expect_a_new_start(|dir| dir.delete_log(LOG).unwrap());
}

#[test]
fn a_failed_journal_record_does_not_replace_later_ones() {
    let fs = SimFs::new();
    let open = || {
        Journal::open(
            Arc::new(fs.clone()),
            Path::new("/meta"),
            true,
            1 << 20,
            Box::new(|| false),
            Arc::default(),
        )
    };
    let journal = open().unwrap();
    // The write to the second copy fails, so the caller gets an error.
    fs.fail_write(1, 0);
    let long = [b'x'; 500];
    let rejected = journal.record(&[vote(&long), vote(&long), vote(b"failed")]);
    if rejected.is_ok() {
        panic!("the injected fault must fail the record");
    }
    let mut good = false;
    for text in [b"term 1", b"term 2", b"term 3"] {
        good = journal.record(&[vote(text)]).is_ok() && journal.sync().is_ok();
    }
    if !good {
        return; // Rejecting all later writes is also correct.
    }
    fs.power_cut(|_| false);
    let journal = open().unwrap();
    let found = journal.get(LOG, RecordKind::HardState);
    assert_eq!(found, Some(Bytes::from_static(b"term 3")), "a durable vote is lost");
}

#[test]
fn a_journal_sync_after_a_failed_sync_is_not_trusted() {
    let fs = SimFs::new();
    let open = || {
        Journal::open(
            Arc::new(fs.clone()),
            Path::new("/meta"),
            true,
            1 << 20,
            Box::new(|| false),
            Arc::default(),
        )
    };
    let journal = open().unwrap();
    let sequence = journal.record(&[vote(b"for node 2")]).unwrap();
    fs.fail_sync(0);
    assert!(journal.sync().is_err());
    fs.fail_sync(1);
    assert!(journal.sync().is_err());
    // Both copies are marked as clean, but they are not on disk.
    let second = journal.sync();
    let is_reported = second.is_ok() && journal.synced_sequence() >= sequence;
    fs.fail_sync(u64::MAX);
    fs.power_cut(|_| false);
    let kept = open().unwrap().get(LOG, RecordKind::HardState).is_some();
    assert!(kept || !is_reported, "a vote was reported as durable, but it is lost");
}

#[test]
fn a_failed_journal_rewrite_is_final_and_loses_nothing() {
    let fs = SimFs::new();
    let open = || {
        Journal::open(
            Arc::new(fs.clone()),
            Path::new("/meta"),
            true,
            4096,
            Box::new(|| false),
            Arc::default(),
        )
    };
    let journal = open().unwrap();
    for n in 0..200u32 {
        journal.record(&[vote(&n.to_le_bytes())]).unwrap();
    }
    // Two syncs make the records durable. The rewrite then syncs copy a and fails at copy b.
    fs.fail_sync(3);
    journal.sync().expect("the records are durable even if the rewrite fails");
    journal.record(&[vote(b"a late vote")]).expect_err("a failed sync is final");
    fs.fail_sync(u64::MAX);
    fs.power_cut(|_| true);
    let found = open().unwrap().get(LOG, RecordKind::HardState);
    assert_eq!(found, Some(Bytes::copy_from_slice(&199u32.to_le_bytes())));
}

#[test]
fn a_data_directory_without_its_journal_is_rejected() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 10);
    dir.journal().record(&[vote(b"for node 2 in term 9")]).unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let journals: Vec<_> =
        fs.paths().into_iter().filter(|p| p.starts_with(Path::new(ROOT).join("meta"))).collect();
    for path in journals {
        remove(&fs, &path);
    }
    let opened = open_dir(&fs);
    assert!(opened.is_err(), "opened as {:?} without its votes", opened.unwrap().class());
}

#[test]
fn truncating_a_torn_tail_keeps_the_only_checkpoint() {
    let fs = SimFs::new();
    let dir = open_dir(&fs).unwrap();
    // The log of a follower starts after a snapshot at entry 1000.
    let tip = Tip { index: 1000, term: 3, end_offset: 5000, append_time_ms: 7, chain_checksum: 9 };
    let mut log = dir.create_log(LOG, tip, b"the state at entry 1000").unwrap();
    log.sync().unwrap();
    append(&mut log, 1, 600).unwrap();
    append(&mut log, 1, 600).unwrap();
    append(&mut log, 1, 600).unwrap();
    drop((dir, log));
    // None of the three entries is acknowledged. The later ones are still on disk.
    fs.power_cut(|pending| !matches!(pending, Pending::Sector { sector: 9, .. }));
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::TornReordered, 1000));
    let checkpoint = log.reader().checkpoint_before(u64::MAX).unwrap();
    assert!(checkpoint.is_some(), "the durable snapshot is lost");
}

#[test]
fn repairing_a_segment_keeps_its_truncation() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 15);
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    log.truncate_suffix(11, 10, None).unwrap();
    fill(&mut log, 3);
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    let last = segment_paths(&fs).pop().unwrap();
    fs.damage(&last, |bytes| bytes[4608 + 90] ^= 1);
    let (dir, mut log, report) = reopen(&fs);
    assert_eq!(report.case, TailState::CorruptMiddle, "{report:?}");
    log.repair(&entries[10..11]).unwrap();
    log.reclaim().unwrap();
    log.sync().unwrap();
    assert_eq!(log.tip().index, 13);
    drop((dir, log));
    fs.power_cut(|_| true);
    let (_dir, _log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 13), "{report:?}");
}

/// Both header copies of the segment that truncated the log become corrupt.
#[test]
fn truncated_entries_stay_deleted_if_the_next_segment_is_unreadable() {
    for has_later_segment in [false, true] {
        let fs = SimFs::new();
        let (dir, mut log) = new_log(&fs);
        fill(&mut log, 15);
        log.truncate_suffix(11, 10, None).unwrap();
        fill(&mut log, 3);
        let truncating = segment_paths(&fs).pop().unwrap();
        if has_later_segment {
            roll(&mut log).unwrap();
            fill(&mut log, 2);
        }
        drop((dir, log));
        fs.power_cut(|_| false);
        break_both_headers(&fs, &truncating);
        for _ in 0..2 {
            let (dir, log, report) = reopen(&fs);
            let lost = log.lost_tail().map(|tail| tail.first_index);
            let faulty = report.faulty.first().map(|range| range.first_index);
            let missing = if has_later_segment { faulty } else { lost };
            assert_eq!(missing, Some(11), "{report:?}");
            if !has_later_segment {
                assert_eq!(read_all(&log).len(), 10);
            }
            drop((dir, log));
            fs.power_cut(|_| false);
        }
    }
}

/// With memory durability, no request causes a sync.
#[test]
fn a_killed_process_keeps_entries_that_were_never_synced() {
    let fs = SimFs::new();
    let dir = open_dir(&fs).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for _ in 0..100 {
        append(&mut log, 1, 500).unwrap();
    }
    dir.run_maintenance();
    drop((dir, log));
    fs.process_crash();
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(log.tip().index, 100, "{report:?}");
}

/// The journal can be synced before the entries.
#[test]
fn a_log_start_after_the_end_does_not_delete_new_records() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 10);
    for _ in 0..90 {
        append(&mut log, 1, 100).unwrap();
    }
    log.advance_log_start(90, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    for first in [10, 20] {
        let (dir, mut log, report) = reopen(&fs);
        assert_eq!(log.tip().index, first, "{report:?}");
        assert_eq!(log.reader().log_start_offset(), 10, "{report:?}");
        fill(&mut log, 10);
        log.reclaim().unwrap();
        drop((dir, log));
        fs.power_cut(|_| false);
    }
}

#[test]
fn a_log_is_known_as_deleted_until_its_files_are_gone() {
    let sim = SimFs::new();
    let fs = DirFaultFs { inner: sim.clone(), ..DirFaultFs::default() };
    let dir = DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), Config::tiny()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 10);
    let identity = Change { log: LOG, kind: RecordKind::Identity, value: Some(Bytes::new()) };
    dir.journal().record(&[identity, vote(b"for node 2")]).unwrap();
    drop(log);
    *fs.broken.lock().unwrap() = log_dir().parent().map(Path::to_owned);
    assert!(dir.delete_log(LOG).is_err());
    drop(dir);
    sim.power_cut(|_| false);
    let dir = open_dir(&sim).unwrap();
    assert_eq!(dir.journal().get(LOG, RecordKind::HardState), None);
    assert_eq!(dir.journal().get(LOG, RecordKind::Identity), Some(Bytes::new()));
}

#[test]
fn truncated_segments_do_not_reappear_after_a_repair() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    let second = log.reader().segments()[1].base_index();
    log.truncate_suffix(second, second - 1, None).unwrap();
    fill(&mut log, 3);
    // The segment that truncated the log is repaired before the truncated segments are reclaimed.
    let name = format!("{second:020}");
    let is_truncating = |p: &Path| p.to_str().unwrap().contains(&name);
    let truncating = segment_paths(&fs).into_iter().rfind(|p| is_truncating(p)).unwrap();
    let entries = read_all(&log);
    fs.damage(&truncating, |bytes| bytes[4608 + 90] ^= 1);
    log.repair(&entries[second as usize - 1..]).unwrap();
    log.reclaim().unwrap();
    drop((dir, log));
    // The directory was not synced after the removals, so only some of them survive the power
    // failure.
    fs.power_cut(|pending| matches!(pending, Pending::Name(path) if is_truncating(path)));
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(log.tip().index, second + 2, "truncated entries reappeared: {report:?}");
}

#[test]
fn generations_are_never_reused() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 20);
    // The log rolls. Before the new segment is synced, the watermark is recorded.
    roll(&mut log).unwrap();
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (dir, mut log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 20));
    log.truncate_suffix(11, 10, None).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, _log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 10), "{report:?}");
}

#[test]
fn a_reset_log_has_no_gap() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    log.advance_log_start(50, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    let tip =
        Tip { index: 1000, term: 3, end_offset: 5000, append_time_ms: 1 << 40, chain_checksum: 9 };
    log.reset(tip, b"snapshot").unwrap();
    fill(&mut log, 3);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, _log, report) = reopen(&fs);
    assert!(report.faulty.is_empty(), "{report:?}");
}

#[test]
fn segments_from_before_a_reset_do_not_reappear_after_a_truncation() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    let mut old = Vec::new();
    for path in segment_paths(&fs) {
        fs.damage(&path, |bytes| old.push((path.clone(), bytes.to_vec())));
    }
    let tip =
        Tip { index: 1000, term: 3, end_offset: 5000, append_time_ms: 1 << 40, chain_checksum: 9 };
    log.reset(tip, b"snapshot").unwrap();
    fill(&mut log, 3);
    log.truncate_suffix(1001, 1000, None).unwrap();
    fill(&mut log, 2);
    log.reclaim().unwrap();
    drop((dir, log));
    fs.power_cut(|_| true);
    // Only the segment of the reset stays deleted.
    old.iter().for_each(|(path, bytes)| create(&fs, path, bytes));
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((log.reader().first_index(), log.tip().index), (1001, 1002), "{report:?}");
    assert!(report.faulty.is_empty(), "{report:?}");
}

#[test]
fn a_missing_first_segment_is_reported() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 100);
    drop((dir, log));
    fs.power_cut(|_| false);
    remove(&fs, &segment_paths(&fs)[0]);
    let (_dir, log, report) = reopen(&fs);
    assert!(
        !report.faulty.is_empty(),
        "entries 1 to {} are lost without a report",
        log.reader().first_index() - 1
    );
}

#[test]
fn the_end_offset_matches_its_index_during_appends() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    let reader = log.reader();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let checker = scope.spawn(|| {
            let mut bad = Vec::new();
            while !is_over.load(Ordering::Relaxed) && bad.is_empty() {
                // Each entry has one record, so entry n + 1 has offset n.
                let end = reader.log_end_offset();
                match reader.index_of_offset(end, Access::Blocking) {
                    Ok(index) if index == end + 1 => {}
                    other => bad.push((end, other)),
                }
            }
            bad
        });
        while log.tip().index < 50_000 && !checker.is_finished() {
            append(&mut log, 1, 0).unwrap();
            if log.tip().index.is_multiple_of(50) {
                log.sync().unwrap();
            }
        }
        is_over.store(true, Ordering::Relaxed);
        let bad = checker.join().unwrap();
        assert!(bad.is_empty(), "wrong results for end offsets: {bad:?}");
    });
}

#[test]
fn deleting_a_log_during_a_sync_does_not_stop_writes() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::open(Arc::new(OsFs::new()), temporary.path(), Config::tiny()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    append(&mut log, 1, 100).unwrap();
    let queued = log.syncer_handle();
    drop(log);
    dir.delete_log(LOG).unwrap();
    let _ = queued.sync();
    dir.check().expect("deleting a log must not stop writes to the directory");
}

#[test]
fn a_pending_sync_does_not_restore_a_deleted_log() {
    let fs = SimFs::new();
    let dir = open_dir(&fs).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    append(&mut log, 1, 100).unwrap();
    let queued = log.syncer_handle();
    drop(log);
    dir.delete_log(LOG).unwrap();
    let _ = queued.sync();
    assert!(segment_paths(&fs).is_empty(), "{:?}", segment_paths(&fs));
}

#[test]
fn a_failed_directory_sync_during_a_repair_stops_all_writes() {
    let sim = SimFs::new();
    let fs = DirFaultFs { inner: sim.clone(), ..DirFaultFs::default() };
    let (dir, mut log) = new_log(&sim);
    fill(&mut log, 10);
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    let entries = read_all(&log);
    drop((dir, log));
    sim.power_cut(|_| false);
    sim.damage(&segment_paths(&sim)[0].clone(), |bytes| bytes[4608 + 3 * 184 + 90] ^= 1);
    let dir = DataDir::open(Arc::new(fs.clone()), Path::new(ROOT), Config::tiny()).unwrap();
    let (mut log, _) = dir.open_log(LOG).unwrap();
    *fs.broken.lock().unwrap() = Some(log_dir());
    assert!(log.repair(&entries[3..4]).is_err());
    *fs.broken.lock().unwrap() = None;
    if dir.check().is_err() {
        return; // Correct, because it is unknown which file has the name.
    }
    for _ in 0..3 {
        append(&mut log, 1, 100).unwrap();
        log.sync().unwrap();
    }
    assert_eq!(log.synced_index(), 13, "the entries must be acknowledged");
    drop((dir, log));
    sim.power_cut(|_| true);
    let (_dir, log, report) = reopen(&sim);
    assert_eq!(log.tip().index, 13, "{report:?}");
}

#[test]
fn a_sync_of_the_file_system_leaves_no_overwritten_sector_in_the_cache_of_the_disk() {
    let fs = SimFs::new();
    let config = Config { syncfs_threshold: 1, redo_append_bytes_max: 0, ..Config::tiny() };
    let dir = open_dir_with(&fs, config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 1);
    let syncer = dir.start_syncer(Box::new(|_| {})).unwrap();
    fs.sync_all();
    append(&mut log, 1, 10).unwrap();
    let is_overwritten = |pending: &Pending| matches!(pending, Pending::Sector { .. });
    assert!(fs.pending().iter().all(is_overwritten), "the journal would flush the cache");
    syncer.submit(SyncRequest { log: Some(log.syncer_handle()), token: 1 });
    syncer.run_round();
    assert_eq!(log.synced_index(), 2, "the entry must be acknowledged");
    drop((syncer, dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(log.tip().index, 2, "{report:?}");
}

#[test]
fn segment_names_become_durable_in_order() {
    let fs = SimFs::new();
    let config = Config { syncfs_threshold: 1, ..Config::tiny() };
    let dir = open_dir_with(&fs, config.clone()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 5);
    let syncer = dir.start_syncer(Box::new(|_| {})).unwrap();
    for _ in 0..3 {
        roll(&mut log).unwrap();
        append(&mut log, 1, 100).unwrap();
    }
    let last = log.reader().segments().last().unwrap().base_index();
    // The first sync of the file system succeeds. The power fails during the second one.
    syncer.submit(SyncRequest { log: Some(log.syncer_handle()), token: 1 });
    fs.fail_sync(fs.paths().len() as u64);
    syncer.run_round();
    drop((syncer, dir, log));
    let is_last = |p: &Path| p.to_str().unwrap().contains(&format!("{last:020}"));
    fs.power_cut(|pending| match pending {
        Pending::Name(path) => is_last(path),
        _ => true,
    });
    let dir = open_dir_with(&fs, config).unwrap();
    let (_log, report) = dir.open_log(LOG).unwrap();
    assert!(report.faulty.is_empty(), "unacknowledged entries are reported as corrupt: {report:?}");
}

#[test]
fn a_lost_tail_keeps_its_term() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..10 {
        let mut tip = log.tip();
        tip.term = 7;
        let mut entries = [next_entry(&tip, 1, 100)];
        append_all(&mut log, &mut entries).unwrap();
        log.sync().unwrap();
    }
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    // The payloads of entries 9 and 10 are corrupt. The header of entry 10 proves that entry 9 was
    // synced.
    fs.damage(&segment_paths(&fs)[0].clone(), |bytes| {
        bytes[4608 + 8 * 184 + 90] ^= 1;
        bytes[4608 + 9 * 184 + 90] ^= 1;
    });
    let (_dir, mut log, report) = reopen(&fs);
    assert_eq!(report.case, TailState::LostTail);
    let lost = log.lost_tail().unwrap();
    assert_eq!((lost.first_index, lost.last_index), (9, 9));
    let repaired = log.repair(&entries[8..9]);
    assert!(
        lost.last_term >= 7,
        "the lost term is {} instead of 7, repair: {repaired:?}",
        lost.last_term
    );
}

#[test]
fn corruption_is_still_known_after_a_clean_restart() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    fill(&mut log, 40);
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let last = segment_paths(&fs).pop().unwrap();
    fs.damage(&last, |bytes| bytes[4608 + 16 + 90] ^= 1);
    let (dir, log, report) = reopen(&fs);
    assert_eq!(report.faulty.len(), 1, "{report:?}");
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    let (_dir, log, report) = reopen(&fs);
    let bad = report.faulty.len();
    let read = read_from(&log.reader(), 1);
    assert!(read.is_err());
    assert_eq!(bad, 1, "the log reports no corruption, but cannot be read: {read:?}");
}

#[test]
fn a_log_opens_below_the_low_water_mark() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 1, 600).unwrap();
    append(&mut log, 1, 600).unwrap();
    drop((dir, log));
    fs.power_cut(|pending| !matches!(pending, Pending::Sector { sector: 9, .. }));
    fs.set_capacity(Some(fs.used_bytes() + 100_000));
    let config = Config { disk_free_limit_bytes: 200_000, ..Config::tiny() };
    let dir = open_dir_with(&fs, config).unwrap();
    let opened = dir.open_log(LOG);
    assert!(opened.is_ok(), "{:?}", opened.err());
}

#[test]
fn a_follower_can_truncate_below_the_low_water_mark() {
    let fs = SimFs::new();
    let config = Config { disk_free_limit_bytes: 200_000, ..Config::tiny() };
    let dir = open_dir_with(&fs, config).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    fill(&mut log, 5);
    fs.set_capacity(Some(fs.used_bytes() + 100_000));
    let truncating = log.truncate_suffix(4, 3, None);
    assert!(truncating.is_ok(), "{truncating:?}");
}

#[test]
fn a_directory_with_a_reserve_opens_on_a_full_disk() {
    let fs = SimFs::new();
    let config = Config { emergency_reserve_bytes: 200_000, ..Config::tiny() };
    let dir = open_dir_with(&fs, config.clone()).unwrap();
    dir.journal().record(&[vote(b"for node 2")]).unwrap();
    dir.journal().sync().unwrap();
    drop(dir);
    fs.power_cut(|_| true);
    assert!(fs.paths().iter().any(|path| path.ends_with("reserve")));
    fs.set_capacity(Some(fs.used_bytes()));
    let opened = open_dir_with(&fs, config);
    assert!(opened.is_ok(), "{:?}", opened.err());
}
