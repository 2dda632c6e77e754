//! Tests the basic operations of a log: append, read, look up, roll, truncate, retain and close.

use std::path::Path;
use std::sync::Arc;

use quipu_engine::storage::fs::Fs as _;
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{
    Access, Config, DataDir, Entry, Error, Kind, Log, ShutdownKind, TailState, Tip,
};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::LogId;
use uuid::Uuid;

#[test]
fn entries_can_be_read_from_several_segments() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    for n in 0..200 {
        append(&mut log, n % 4, 50 + n as usize).unwrap();
    }
    let entries = read_all(&log);
    assert_eq!(entries.len(), 200);
    assert!(log.reader().segments().len() > 5, "small segments fill up");
    let offsets: u64 = (0..200).map(|n| n % 4).sum();
    assert_eq!(log.reader().log_end_offset(), offsets);
    assert!(
        entries.windows(2).all(|pair| pair[1].header.base_offset == pair[0].header.end_offset())
    );
}

#[test]
fn lookups_match_a_linear_search() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    for n in 0..300 {
        append(&mut log, n % 3, 60).unwrap();
    }
    let reader = log.reader();
    let entries = read_all(&log);
    for offset in 0..reader.log_end_offset() {
        let holds = |h: &quipu_engine::storage::EntryHeader| {
            h.base_offset <= offset && offset < h.end_offset()
        };
        let expected = entries.iter().find(|e| holds(&e.header)).unwrap().header.index;
        assert_eq!(reader.index_of_offset(offset, Access::Blocking).unwrap(), expected, "{offset}");
    }
    for time in (0..3020).step_by(5) {
        let is_later =
            |h: &quipu_engine::storage::EntryHeader| h.append_time_ms >= time && h.record_count > 0;
        let expected = entries.iter().find(|e| is_later(&e.header));
        let expected = expected.map_or(reader.log_end_offset(), |e| e.header.base_offset);
        let found = reader.offset_after(time, 0..i64::MAX, Access::Blocking).unwrap();
        assert_eq!(found.unwrap_or(0), expected, "time {time}");
    }
    for entry in &entries {
        let header = reader.header(entry.header.index, Access::Blocking).unwrap();
        assert_eq!(header, entry.header);
        assert_eq!(reader.term_at(header.index, Access::Blocking).unwrap(), header.term);
    }
}

#[test]
fn reads_outside_the_log_return_its_range() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    append(&mut log, 5, 10).unwrap();
    let reader = log.reader();
    let mut out = Vec::new();
    let read = reader.read(2, 9, 100, Access::Blocking, &mut out);
    assert!(matches!(read, Err(Error::IndexOutOfRange { requested: 2, first: 1, last: 1 })));
    let found = reader.index_of_offset(6, Access::Blocking);
    let expected = Error::OffsetOutOfRange { requested: 6, log_start: 0, log_end: 5 };
    assert_eq!(found.unwrap_err().to_string(), expected.to_string());
    assert_eq!(reader.index_of_offset(5, Access::Blocking).unwrap(), 2, "readers wait at the end");
}

#[test]
fn reads_stop_at_the_byte_limit_but_return_at_least_one_entry() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    for _ in 0..5 {
        append(&mut log, 1, 100).unwrap();
    }
    let reader = log.reader();
    for (limit, count) in [(1, 1), (199, 1), (200, 2), (450, 4), (5000, 5)] {
        let mut out = Vec::new();
        reader.read(1, u64::MAX, limit, Access::Blocking, &mut out).unwrap();
        assert_eq!(out.len(), count, "with {limit} bytes");
    }
    let mut out = Vec::new();
    reader.read(1, 3, 5000, Access::Blocking, &mut out).unwrap();
    assert_eq!(out.len(), 3, "the last index is inclusive");
}

#[test]
fn entries_that_do_not_continue_the_log_are_rejected() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    append(&mut log, 2, 10).unwrap();
    let good = next_entry(&log.tip(), 1, 10);
    type Damage = fn(&mut quipu_engine::storage::EntryHeader);
    let broken: [(&str, Damage); 4] = [
        ("index", |h| h.index += 1),
        ("term", |h| h.term = 0),
        ("base offset", |h| h.base_offset += 1),
        ("append time", |h| h.append_time_ms = -1),
    ];
    for (name, damage) in broken {
        let mut entry = good.clone();
        damage(&mut entry.header);
        let before = log.tip();
        match append_all(&mut log, &mut [entry]) {
            Err(Error::Misordered { field, .. }) => assert_eq!(field, name),
            other => panic!("{name}: {other:?}"),
        }
        assert_eq!(log.tip(), before);
    }
    append_all(&mut log, &mut [good]).unwrap();
    assert_eq!(read_all(&log).len(), 2);
}

#[test]
fn an_oversized_entry_gets_a_separate_segment() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 1, 100).unwrap();
    append(&mut log, 1, 40_000).unwrap();
    append(&mut log, 1, 100).unwrap();
    assert_eq!(log.reader().segments().len(), 3);
    assert_eq!(read_all(&log).len(), 3);
    log.sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(read_all(&log).len(), 3);
}

#[test]
fn one_append_can_fill_several_segments() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    let mut entries = Vec::new();
    let mut tip = log.tip();
    for _ in 0..150 {
        let entry = next_entry(&tip, 1, 100);
        tip = Tip { index: tip.index + 1, end_offset: tip.end_offset + 1, term: 1, ..tip };
        tip.append_time_ms = entry.header.append_time_ms;
        entries.push(entry);
    }
    append_all(&mut log, &mut entries).unwrap();
    let segments = log.reader().segments();
    let rolled_at: Vec<_> = segments[1..].iter().map(|s| s.header().previous.index).collect();
    assert!(rolled_at.len() > 3, "rolled at {rolled_at:?}");
    assert_eq!(read_all(&log), entries);
    for index in rolled_at {
        let (tip, bytes) = log.reader().checkpoint_before(index).unwrap().unwrap();
        assert_eq!((tip.index, bytes), (index, checkpoint(&tip)));
    }
}

#[test]
fn truncation_does_not_change_borrowed_slices() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    for _ in 0..100 {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    let reader = log.reader();
    let mut borrowed = Vec::new();
    reader.read(70, 80, 1 << 20, Access::Blocking, &mut borrowed).unwrap();
    let copies: Vec<Vec<u8>> = borrowed.iter().map(|entry| entry.payload.to_vec()).collect();
    log.truncate_suffix(61, 60, Some(b"cut")).unwrap();
    assert_eq!((log.tip().index, reader.last_index(), log.synced_index()), (60, 60, 60));
    for _ in 0..30 {
        append(&mut log, 2, 77).unwrap();
    }
    log.sync().unwrap();
    assert!(log.reclaim().unwrap() > 0, "the dropped segments are removed");
    let slices: Vec<Vec<u8>> = borrowed.iter().map(|entry| entry.payload.to_vec()).collect();
    assert_eq!(slices, copies);
    let entries = read_all(&log);
    assert_eq!(entries.len(), 90);
    assert_eq!(entries[60].header.record_count, 2);
    drop(log);
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(report.case, TailState::Whole);
    assert_eq!(read_all(&log), entries);
}

#[test]
#[should_panic(expected = "entry 5 must not be removed, 7 is committed")]
fn committed_entries_cannot_be_truncated() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    for _ in 0..10 {
        append(&mut log, 1, 10).unwrap();
    }
    let _ = log.truncate_suffix(5, 7, None);
}

#[test]
fn retention_frees_files_after_the_new_start_is_durable() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..300 {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    let before = segment_paths(&fs).len();
    log.set_size_limit(Some(3 * 8192));
    assert!(log.retain(u64::MAX).unwrap() > 0);
    assert_eq!(log.reclaim().unwrap(), 0, "the new start is not durable yet");
    assert_eq!(segment_paths(&fs).len(), before);
    dir.journal().sync().unwrap();
    assert!(log.reclaim().unwrap() > 0);
    let start = log.reader().log_start_offset();
    assert!(start > 0 && segment_paths(&fs).len() < before);
    let found = log.reader().index_of_offset(start - 1, Access::Blocking);
    assert!(matches!(found, Err(Error::OffsetOutOfRange { .. })));
    let entries = read_all(&log);
    assert_eq!(entries[0].header.base_offset, start);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(log.reader().log_start_offset(), start);
    assert_eq!(read_all(&log), entries);
}

#[test]
fn a_log_with_a_size_limit_reuses_its_files() {
    const MIB: u64 = 1 << 20;
    let fs = SimFs::new();
    let sizes =
        Config { segment_bytes: 64 * MIB, preallocate_step_bytes_max: MIB, ..Config::tiny() };
    let dir = open_dir_with(&fs, Config { spare_segments_max: 8, ..sizes }).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    log.set_size_limit(Some(4 * MIB));
    let mut longest = 0;
    for _ in 0..400 {
        append(&mut log, 1, 64 << 10).unwrap();
        log.sync().unwrap();
        if log.is_over_size_limit() {
            log.reclaim().unwrap();
            log.retain(u64::MAX).unwrap();
            dir.journal().sync().unwrap();
        }
        let segments = log.reader().segments();
        let lengths = segments.iter().map(|segment| segment.allocated_bytes());
        longest = longest.max(lengths.clone().max().unwrap());
        // A part of the first segment is above the limit.
        assert!(lengths.sum::<u64>() <= 6 * MIB, "the kept segments and the active one");
    }
    assert_eq!(longest, MIB, "the segment size fits the limit");
    assert!(log.reader().log_start_offset() > 300);
    let names = fs.list(Path::new(ROOT).join("spare").as_path()).unwrap();
    assert!(names.len() <= 3, "old files must be reused: {names:?}");
}

/// Its files are longer than their entries.
#[test]
fn a_log_keeps_the_entries_within_its_size_limit_after_a_restart() {
    const MIB: u64 = 1 << 20;
    let fs = SimFs::new();
    let config =
        || Config { segment_bytes: 4 * MIB, preallocate_initial_bytes: 2 * MIB, ..Config::tiny() };
    let dir = open_dir_with(&fs, config()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for _ in 0..3 {
        append(&mut log, 1, 64 << 10).unwrap();
        log.roll(Some(b"")).unwrap();
        log.sync().unwrap();
    }
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    let dir = open_dir_with(&fs, config()).unwrap();
    let (mut log, _) = dir.open_log(LOG).unwrap();
    log.set_size_limit(Some(MIB));
    assert_eq!(log.retain(u64::MAX).unwrap(), 0);
    assert!(!log.is_over_size_limit());
    assert_eq!(read_all(&log).len(), 4);
    log.set_size_limit(Some(0));
    assert_eq!(log.retain(u64::MAX).unwrap(), 3);
}

#[test]
fn spare_files_match_the_current_segment_size() {
    const MIB: u64 = 1 << 20;
    let fs = SimFs::new();
    let sizes =
        Config { segment_bytes: 4 * MIB, preallocate_step_bytes_max: MIB, ..Config::tiny() };
    let dir = open_dir_with(&fs, Config { spare_segments_max: 1, ..sizes }).unwrap();
    let mut short = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    short.set_size_limit(Some(4 * MIB));
    let mut long = dir.create_log(LogId(Uuid::from_u128(77)), Tip::EMPTY, b"").unwrap();
    long.sync().unwrap();
    let fill_and_drop = |log: &mut quipu_engine::storage::Log, segments: usize| {
        while log.reader().segments().len() <= segments {
            append(log, 1, 64 << 10).unwrap();
        }
        log.sync().unwrap();
        log.advance_log_start(log.reader().log_end_offset(), u64::MAX).unwrap();
        dir.journal().sync().unwrap();
        fs.start_trace();
        assert_eq!(log.reclaim().unwrap(), segments);
        fs.take_trace()
    };
    let spares = || {
        let spares =
            fs.paths().into_iter().filter(|path| path.extension() == Some("spare".as_ref()));
        spares.map(|path| fs.durable_bytes(&path).unwrap().len() as u64 / MIB).collect::<Vec<_>>()
    };
    let operations = fill_and_drop(&mut short, 6);
    assert_eq!(spares(), [1; 4], "four files of 1 MiB instead of one of 4 MiB");
    let synced = operations.iter().filter(|line| line.starts_with("sync-dir"));
    assert_eq!(synced.count(), 2, "one sync per directory: {operations:?}");
    fill_and_drop(&mut long, 1);
    assert_eq!(spares(), [4], "spare files have the current size");
}

#[test]
fn the_log_start_can_be_inside_a_segment() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..10 {
        append(&mut log, 10, 20).unwrap();
    }
    log.sync().unwrap();
    log.advance_log_start(37, u64::MAX).unwrap();
    assert_eq!(log.reader().log_start_offset(), 37);
    assert!(log.reader().index_of_offset(36, Access::Blocking).is_err());
    assert_eq!(log.reader().index_of_offset(37, Access::Blocking).unwrap(), 4);
    log.advance_log_start(12, u64::MAX).unwrap();
    assert_eq!(log.reader().log_start_offset(), 37, "the log start never decreases");
    assert!(log.advance_log_start(101, u64::MAX).is_err());
    dir.journal().sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(log.reader().log_start_offset(), 37);
}

/// The kernel would first read the page from the disk, and the append would wait for that.
#[test]
fn the_first_write_to_a_page_of_a_reused_file_fills_it() {
    const PAGE: u64 = 4096;
    let fs = SimFs::new();
    let dir = open_dir_with(&fs, Config { segment_bytes: 8 * PAGE, ..Config::tiny() }).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    log.set_size_limit(Some(32 * PAGE));
    let is_reused = |log: &Log| log.reader().segments().last().unwrap().header().is_recycled;
    while !is_reused(&log) {
        assert!(log.sync().unwrap() < 1_000, "no file is reused");
        log.retain(u64::MAX).unwrap();
        dir.journal().sync().unwrap();
        log.reclaim().unwrap();
        fs.start_trace();
        append(&mut log, 1, 1_000).unwrap();
    }
    for bytes in [1, 3_000, 5, 9_001, 100] {
        append(&mut log, 1, bytes).unwrap();
    }
    let mut filled = 0;
    for write in fs.take_trace().iter().filter(|line| line.starts_with("write /data/spare")) {
        let numbers = write.rsplit([' ', '+']).take(2).map(|number| number.parse::<u64>().unwrap());
        filled = numbers.sum::<u64>().max(filled);
        assert_eq!(filled % PAGE, 0, "{write}");
    }
    assert_eq!(filled, 5 * PAGE);
}

#[test]
fn reused_files_never_expose_old_entries() {
    let fs = SimFs::new();
    let config = Config { spare_segments_max: 3, ..Config::tiny() };
    let dir = open_dir_with(&fs, config.clone()).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    let mut has_recycled = false;
    for n in 0..600 {
        append(&mut log, 1, 100).unwrap();
        if n % 20 == 0 {
            log.sync().unwrap();
            log.set_size_limit(Some(4 * 8192));
            log.retain(u64::MAX).unwrap();
            dir.journal().sync().unwrap();
            log.reclaim().unwrap();
        }
        has_recycled |= log.reader().segments().iter().any(|s| s.header().is_recycled);
    }
    assert!(has_recycled, "a file was reused");
    log.sync().unwrap();
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    let dir = open_dir_with(&fs, config).unwrap();
    let (log, report) = dir.open_log(LOG).unwrap();
    assert_eq!((report.case, report.tail_cut_bytes), (TailState::Whole, 0));
    assert_eq!(read_all(&log), entries);
}

#[test]
fn a_cleanly_closed_log_opens_without_recovery() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..100 {
        append(&mut log, 1, 100).unwrap();
    }
    let tip = log.tip();
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    let (dir, mut log, report) = reopen(&fs);
    assert_eq!((report.class, report.case), (ShutdownKind::Clean, TailState::Whole));
    assert_eq!(log.tip(), tip);
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(report.class, ShutdownKind::MachineCrash);
    assert_eq!(read_all(&log).len(), 101);
}

#[test]
fn an_unclosed_log_is_recovered_after_a_clean_shutdown() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 1, 100).unwrap();
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    let (dir, mut log, _) = reopen(&fs);
    for _ in 0..10 {
        append(&mut log, 1, 100).unwrap();
    }
    drop(log);
    dir.close().unwrap();
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(report.class, ShutdownKind::MachineCrash, "it may be older than a power failure");
    assert_eq!(read_all(&log).len(), 11, "the written entries are still in the cache");
}

#[test]
fn a_reset_log_starts_after_the_snapshot() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..50 {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    let tip =
        Tip { index: 1000, term: 7, end_offset: 5000, append_time_ms: 99_000, chain_checksum: 42 };
    log.reset(tip, b"snapshot").unwrap();
    append(&mut log, 3, 100).unwrap();
    log.sync().unwrap();
    log.reclaim().unwrap();
    assert_eq!((log.reader().first_index(), log.reader().last_index()), (1001, 1001));
    assert_eq!(log.reader().log_start_offset(), 5000);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(log.reader().term_at(1000, Access::Blocking).unwrap(), 7);
    assert_eq!(log.reader().checkpoint_before(u64::MAX).unwrap().unwrap().1, "snapshot");
    assert_eq!(read_all(&log).len(), 1);
    assert_eq!(segment_paths(&fs).len(), 1);
}

#[test]
fn the_number_of_open_segments_is_limited() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    for _ in 0..400 {
        append(&mut log, 1, 100).unwrap();
    }
    log.sync().unwrap();
    for _ in 0..3 {
        assert_eq!(read_all(&log).len(), 400);
    }
    let mapped = |s: &&Arc<quipu_engine::storage::Segment>| s.is_open();
    let open = log.reader().segments().iter().filter(mapped).count();
    assert!(open <= Config::tiny().open_segments_max + 1, "{open} segments are open");
}

#[test]
fn deleted_and_quarantined_logs_cannot_be_opened() {
    let fs = SimFs::new();
    let (dir, log) = new_log(&fs);
    drop(log);
    assert!(dir.create_log(LOG, Tip::EMPTY, b"").is_err(), "the id is in use");
    assert_eq!(dir.logs().unwrap(), [LOG]);
    let quarantined = dir.quarantine_log(LOG).unwrap();
    assert!(
        fs.paths().iter().any(|path| path.starts_with(&quarantined)),
        "the files of a quarantined log are kept"
    );
    assert!(matches!(dir.open_log(LOG), Err(Error::UnknownLog { .. })));
    let log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    log.sync().unwrap();
    dir.delete_log(LOG).unwrap();
    assert_eq!(dir.logs().unwrap(), []);
}

/// Appends an entry with the given time: records or a clock correction.
fn append_at(log: &mut Log, kind: Kind, time_ms: i64) -> quipu_engine::storage::Result<()> {
    let payload = bytes::Bytes::from_static(b"at this time");
    let tip = log.tip();
    let crc = crc32fast::hash(&payload);
    let records = u32::from(kind == Kind::Records);
    let entry = Entry::new(kind, tip.index + 1, tip.term.max(1), payload, crc);
    let mut entries = [entry.with_records(tip.end_offset, records).at_time(time_ms)];
    append_all(log, &mut entries)
}

#[test]
fn append_times_decrease_only_at_clock_corrections() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    let wrong = 1_000_000;
    for time in [100, 200, wrong, wrong + 10] {
        append_at(&mut log, Kind::Records, time).unwrap();
    }
    let rejected = append_at(&mut log, Kind::Records, 300);
    assert!(
        matches!(rejected, Err(Error::Misordered { field: "append time", .. })),
        "{rejected:?}"
    );
    append_at(&mut log, Kind::ClockCorrected, 300).unwrap();
    assert_eq!(log.reader().segments().len(), 2, "a clock correction starts a new segment");
    for time in [310, 400] {
        append_at(&mut log, Kind::Records, time).unwrap();
    }
    append_at(&mut log, Kind::ClockCorrected, 60).unwrap();
    for time in [70, 500] {
        append_at(&mut log, Kind::Records, time).unwrap();
    }
    log.sync().unwrap();
    let check = |reader: &quipu_engine::storage::LogReader| {
        let after = |time| reader.offset_after(time, 0..wrong, Access::Blocking).unwrap();
        assert_eq!(after(501), Some(8), "all records are older");
        assert_eq!(after(450), Some(6), "the record at 70 counts as old as the next one");
        assert_eq!(after(400), Some(5), "a later record with an earlier time does not count");
        assert_eq!(after(305), Some(4), "the correction and all entries before it are older");
        assert_eq!(after(250), Some(2), "records from the future count as old as the correction");
        assert_eq!(after(150), Some(1));
        assert_eq!(after(50), None);
    };
    check(&log.reader());
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert!(report.faulty.is_empty(), "{report:?}");
    check(&log.reader());
}

/// A new replica has begun to copy the partition. The complete copy of the former one is in
/// quarantine.
#[test]
fn the_copy_to_continue_from_is_the_newest_one() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    let fill = |log: &mut Log, count| {
        for _ in 0..count {
            append(log, 1, 100).unwrap();
        }
        // The last segment has no entries.
        roll(log).unwrap();
        log.sync().unwrap();
    };
    fill(&mut log, 20);
    dir.close_log(log).unwrap();
    dir.quarantine_log(LOG).unwrap();
    let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    for (count, expected) in [(10, true), (10, false), (1, false)] {
        fill(&mut log, count);
        let copy = dir.find_replica_files(LOG, 1).unwrap().unwrap();
        assert_eq!(copy.is_quarantined, expected, "after {count} more entries");
    }
    let copy = dir.find_replica_files(LOG, 1).unwrap().unwrap();
    let report = dir.inspect_replica_files(&copy, &mut || true).unwrap();
    assert_eq!((report.last_term, report.last_index), (log.tip().term, 21));
}

#[test]
fn skipped_offsets_are_not_missing_from_a_copy() {
    let (dir, mut log) = new_log(&SimFs::new());
    append_at(&mut log, Kind::Records, 100).unwrap();
    let skip = Entry::new(Kind::Skip, 2, 1, bytes::Bytes::new(), 0);
    append_all(&mut log, &mut [skip.with_records(1_000_000_001, 0).at_time(100)]).unwrap();
    append_at(&mut log, Kind::Records, 100).unwrap();
    log.sync().unwrap();
    let copy = dir.find_replica_files(LOG, 1).unwrap().unwrap();
    assert_eq!(dir.inspect_replica_files(&copy, &mut || true).unwrap().missing, []);
}

#[test]
fn records_that_only_a_log_in_quarantine_has_are_found() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..100 {
        append(&mut log, 1, 100).unwrap();
    }
    let mut common = read_from(&log.reader(), 1).unwrap();
    common.truncate(60);
    dir.close_log(log).unwrap();
    dir.quarantine_log(LOG).unwrap();

    let mut live = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
    append_all(&mut live, &mut common).unwrap();
    let name = LOG.to_string();
    let only = |live: &Log| dir.only_in_quarantine(&name, LOG, &live.reader()).unwrap();
    assert_eq!(only(&live), None, "the live log may still get the same records");
    append(&mut live, 2, 50).unwrap();
    assert_eq!(only(&live), Some(60..100));

    dir.close_log(live).unwrap();
    dir.quarantine_log(LOG).unwrap();
    let (live, _) = {
        let copy = dir.find_replica_files(LOG, 1).unwrap().unwrap();
        dir.restore_log(LOG, &copy).unwrap();
        dir.open_log(LOG).unwrap()
    };
    assert_eq!(live.tip().index, 100);
    assert_eq!(
        dir.only_in_quarantine(&format!("{name}.1"), LOG, &live.reader()).unwrap(),
        Some(60..62)
    );
}

#[test]
#[cfg(target_os = "linux")]
fn a_data_directory_with_its_logs_on_another_mount_is_refused() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let open = || DataDir::open(Arc::new(OsFs::new()), root.path(), Config::tiny());
    open().unwrap().close().unwrap();
    let other = tempfile::tempdir_in("/dev/shm").unwrap();
    std::fs::remove_dir(root.path().join("logs")).unwrap();
    std::os::unix::fs::symlink(other.path(), root.path().join("logs")).unwrap();
    let error = open().unwrap_err().to_string();
    assert!(error.contains("it is on another mount"), "{error}");
}
