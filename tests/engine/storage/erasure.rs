//! Tests the removal of deleted bytes from the redo log, from spare files and from reused files.

use std::collections::BTreeSet;

use bytes::Bytes;
use quipu_engine::storage::{Access, Config, DataDir, Entry, Kind, Log, Result, Tip};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::LogId;
use uuid::Uuid;

const MARKER: &[u8] = b"erase-me";
const DELETED: LogId = LogId(Uuid::from_u128(1));

/// A data directory in which all records of one log are deleted. [`LOG`] has reused two of its
/// files: for a sealed segment, and for the active one.
struct Node {
    fs: SimFs,
    dir: DataDir,
    log: Log,
}

impl Node {
    fn new() -> Self {
        let fs = SimFs::new();
        let dir = open_dir_with(&fs, config()).unwrap();
        let mut log = dir.create_log(LOG, Tip::EMPTY, b"").unwrap();
        let mut deleted = dir.create_log(DELETED, Tip::EMPTY, b"").unwrap();
        while deleted.reader().segments().len() < 5 {
            append_marker(&mut deleted);
            sync_round(&dir, [&deleted]).unwrap();
            dir.run_maintenance();
        }
        roll(&mut deleted).unwrap();
        deleted.sync().unwrap();
        deleted.advance_log_start(deleted.tip().end_offset, u64::MAX).unwrap();
        dir.journal().sync().unwrap();
        deleted.reclaim().unwrap();
        while log.reader().segments().len() < 2 {
            append(&mut log, 1, 1_000).unwrap();
        }
        roll(&mut log).unwrap();
        for _ in 0..3 {
            append(&mut log, 1, 20).unwrap();
            sync_round(&dir, [&log]).unwrap();
        }
        assert_eq!(places(&fs), ["logs", "redo", "spare"].map(String::from).into());
        Self { fs, dir, log }
    }

    fn open(fs: SimFs) -> Self {
        let dir = open_dir_with(&fs, config()).unwrap();
        let (log, report) = dir.open_log(LOG).unwrap();
        assert!(report.faulty.is_empty(), "{report:?}");
        Self { fs, dir, log }
    }

    fn erase(&self) -> Result<()> {
        self.dir.erase_copies()?;
        self.log.reader().erase_reused_files()
    }

    fn after_power_failure(&self, keeps_writes: bool) -> Self {
        let fs = self.fs.fork();
        fs.power_cut(|_| keeps_writes);
        Self::open(fs)
    }

    fn entries(&self) -> Vec<(u64, u32, usize)> {
        summaries(&read_all(&self.log))
    }
}

fn config() -> Config {
    Config {
        segment_bytes: 16 * 1024,
        preallocate_initial_bytes: 16 * 1024,
        spare_segments_max: 8,
        ..Config::tiny()
    }
}

fn append_marker(log: &mut Log) {
    let tip = log.tip();
    let payload = Bytes::from(MARKER.repeat(150));
    let crc = crc32fast::hash(&payload);
    let entry = Entry::new(Kind::Records, tip.index + 1, 1, payload, crc);
    append_all(log, &mut [entry.with_records(tip.end_offset, 1).at_time(10)]).unwrap();
}

/// Returns the directories of the files whose synced bytes contain the marker.
fn places(fs: &SimFs) -> BTreeSet<String> {
    let mut paths = fs.paths();
    paths.retain(|path| {
        let bytes = fs.durable_bytes(path).unwrap_or_default();
        bytes.windows(MARKER.len()).any(|window| window == MARKER)
    });
    paths.iter().map(|path| path.iter().nth(2).unwrap().display().to_string()).collect()
}

#[test]
fn deleted_bytes_leave_all_files_and_the_log_continues() {
    let mut node = Node::new();
    node.erase().unwrap();
    assert_eq!(places(&node.fs), BTreeSet::new());
    append(&mut node.log, 1, 20).unwrap();
    sync_round(&node.dir, [&node.log]).unwrap();
    assert_eq!(node.dir.redo_counts().bypasses, 0);
    assert_eq!(node.after_power_failure(false).entries(), node.entries());
}

#[test]
fn files_that_an_earlier_process_has_reused_are_erased() {
    let before = Node::new();
    for has_index_files in [true, false] {
        let node = before.after_power_failure(true);
        for path in node.fs.paths() {
            if !has_index_files && path.extension().is_some_and(|end| end == "idx") {
                remove(&node.fs, &path);
            }
        }
        assert_eq!(places(&node.fs), ["logs".to_owned()].into());
        node.erase().unwrap();
        assert_eq!(places(&node.fs), BTreeSet::new());
        assert_eq!(node.after_power_failure(false).entries(), before.entries());
    }
}

#[test]
fn an_erasure_that_fails_at_any_step_loses_no_entry_and_continues_after_the_restart() {
    let faults: [fn(&SimFs, u64); 3] =
        [SimFs::fail_sync, SimFs::fail_sync_dir, |fs, skip| fs.fail_write(skip, 50)];
    for fail in faults {
        for skip in 0.. {
            let node = Node::new();
            let entries = node.entries();
            fail(&node.fs, skip);
            if node.erase().is_ok() {
                assert!(skip > 0, "the fault has not happened");
                break;
            }
            assert!(node.dir.check().is_err(), "a failed write or sync is final");
            for keeps_writes in [false, true] {
                let restarted = node.after_power_failure(keeps_writes);
                assert_eq!(restarted.entries(), entries);
                restarted.erase().unwrap();
                assert_eq!(places(&restarted.fs), BTreeSet::new());
            }
        }
    }
}

#[test]
fn truncated_entries_stay_for_their_readers_and_until_the_truncation_is_durable() {
    let mut node = Node::new().after_power_failure(true);
    let entries = node.entries();
    // The truncation ends the log in a segment that the earlier process has sealed.
    let index = node.log.reader().segments()[1].base_index();
    let mut borrowed = Vec::new();
    node.log.reader().read(index, index, 1, Access::Blocking, &mut borrowed).unwrap();
    node.log.truncate_suffix(index + 1, index, None).unwrap();
    node.erase().unwrap();
    assert_eq!(node.after_power_failure(false).entries(), entries);
    node.log.sync().unwrap();
    node.erase().unwrap();
    assert!(borrowed[0].is_intact());
    assert_eq!(node.after_power_failure(false).entries(), node.entries());
}

#[test]
fn the_reader_of_a_closed_log_overwrites_no_later_entry() {
    let Node { fs, dir, log } = Node::new();
    let outdated = log.reader();
    dir.close_log(log).unwrap();
    let mut node = Node { log: dir.open_log(LOG).unwrap().0, fs, dir };
    append(&mut node.log, 1, 300).unwrap();
    node.log.sync().unwrap();
    let entries = node.entries();
    outdated.erase_reused_files().unwrap();
    assert_eq!(node.after_power_failure(true).entries(), entries);
}

#[test]
fn a_corrupt_last_entry_of_a_sealed_segment_is_not_taken_for_its_end() {
    let node = Node::new().after_power_failure(true);
    let sealed = node.log.reader().segments()[1].clone();
    let name = sealed.header().file_name();
    let path = node.fs.paths().into_iter().find(|path| path.ends_with(&name)).unwrap();
    let position = sealed.header().entries_position() as usize;
    node.fs.damage(&path, |bytes| bytes[position + 8] ^= 1);
    let damaged = node.fs.durable_bytes(&path);
    node.erase().unwrap_err();
    assert!(node.fs.durable_bytes(&path) == damaged, "the file has changed");
}

#[test]
fn an_old_segment_is_rolled_if_it_has_records_or_can_be_deleted() {
    let fs = SimFs::new();
    let (_dir, mut log) = new_log(&fs);
    let is_rolled_at = |log: &Log, now_ms| {
        log.reader().request_roll(now_ms, 1_000).unwrap();
        log.is_roll_requested()
    };
    append(&mut log, 0, 10).unwrap();
    assert!(!is_rolled_at(&log, 5_000), "the log has never had a record");
    append(&mut log, 1, 10).unwrap();
    assert!(!is_rolled_at(&log, 1_009) && is_rolled_at(&log, 1_010));
    roll(&mut log).unwrap();
    assert!(!is_rolled_at(&log, 5_000), "the segment is empty");
    append(&mut log, 0, 10).unwrap();
    assert!(!is_rolled_at(&log, 5_000), "an earlier record keeps the commands");
    log.advance_log_start(1, u64::MAX).unwrap();
    assert!(is_rolled_at(&log, 5_000));
}
