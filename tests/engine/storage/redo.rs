//! Tests the redo log, through which the small appends of several logs share one sync.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quipu_engine::storage::fs::{Fs as _, OpenMode};
use quipu_engine::storage::{Config, DataDir, Error, Inspector, Log, TailState, Tip};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::{Pending, SimFs};
use quipu_protocol::types::LogId;
use uuid::Uuid;

/// A data directory with some empty, synced logs.
struct Node {
    fs: SimFs,
    dir: DataDir,
    logs: Vec<Log>,
}

impl Node {
    fn new(logs: usize) -> Self {
        Self::with_config(logs, config())
    }

    fn with_config(logs: usize, config: Config) -> Self {
        let fs = SimFs::new();
        let dir = open_dir_with(&fs, config).unwrap();
        let create = |n| dir.create_log(id(n), Tip::EMPTY, b"").unwrap();
        let logs: Vec<_> = (0..logs).map(create).collect();
        dir.sync_logs(&logs).unwrap();
        Self { fs, dir, logs }
    }

    /// Appends an entry to each log, and syncs all of them in one round.
    fn append_to_all(&mut self, payload_len: usize) -> Result<(), Error> {
        for log in &mut self.logs {
            append(log, 1, payload_len)?;
        }
        sync_round(&self.dir, &self.logs)
    }

    /// Appends entries until both files of the redo log are full.
    fn fill_redo_log(&mut self) {
        while self.dir.redo_counts().bypasses == 0 {
            self.append_to_all(100).unwrap();
        }
    }

    /// Appends entries until the rounds have moved to the second file of the redo log.
    fn fill_first_file(&mut self) {
        while used_redo_paths(&self.fs).len() < 2 {
            self.append_to_all(100).unwrap();
        }
    }

    /// Records which entries are synced, as a node does for idle logs.
    fn record_watermarks(&self) {
        for log in &self.logs {
            log.record_watermark().unwrap();
        }
        self.dir.journal().sync().unwrap();
    }

    fn synced_indices(&self) -> Vec<u64> {
        self.logs.iter().map(Log::synced_index).collect()
    }

    /// Returns a copy of the disk after a power failure that has lost all unsynced data.
    fn after_power_failure(&self) -> SimFs {
        let fs = self.fs.fork();
        fs.power_cut(|_| false);
        fs
    }
}

/// Segments are so long that the logs of these tests do not roll.
fn config() -> Config {
    Config { segment_bytes: 64 * 1024, redo_file_bytes: 12 * 1024, ..Config::tiny() }
}

fn id(n: usize) -> LogId {
    LogId(Uuid::from_u128(n as u128 + 1))
}

fn redo_paths(fs: &SimFs) -> Vec<PathBuf> {
    fs.paths().into_iter().filter(|path| path.starts_with("/data/redo")).collect()
}

/// Returns the files of the redo log that have got frames.
fn used_redo_paths(fs: &SimFs) -> Vec<PathBuf> {
    let is_used = |path: &PathBuf| !fs.durable_bytes(path).unwrap().is_empty();
    redo_paths(fs).into_iter().filter(is_used).collect()
}

/// Opens the directory, and checks that each log is intact and has its synced entries.
#[track_caller]
fn expect_entries(fs: &SimFs, synced_indices: &[u64]) {
    let dir = open_dir_with(fs, config()).unwrap();
    for (n, synced_index) in synced_indices.iter().enumerate() {
        let (log, report) = dir.open_log(id(n)).unwrap();
        assert!(report.faulty.is_empty(), "log {n}: {report:?}");
        let entries = read_all(&log).len() as u64;
        assert!(entries >= *synced_index, "log {n} has {entries} of {synced_index} entries");
    }
}

#[test]
fn small_appends_of_many_logs_share_one_sync() {
    let mut node = Node::new(20);
    node.fs.start_trace();
    node.append_to_all(100).unwrap();
    let mut syncs = node.fs.take_trace();
    syncs.retain(|line| line.starts_with("sync"));
    assert_eq!(syncs, [format!("sync {}", used_redo_paths(&node.fs)[0].display())]);
    assert_eq!(node.synced_indices(), [1; 20]);
    expect_entries(&node.after_power_failure(), &[1; 20]);
}

#[test]
fn a_large_append_is_written_only_once() {
    let mut node = Node::new(2);
    node.append_to_all(config().redo_append_bytes_max as usize).unwrap();
    assert_eq!(node.dir.redo_counts().written_bytes, 0);
    expect_entries(&node.after_power_failure(), &[1, 1]);
}

#[test]
fn no_power_failure_during_a_round_loses_a_synced_entry() {
    let config = Config { preallocate_initial_bytes: 16 * 1024, ..config() };
    let mut node = Node::with_config(2, config);
    node.append_to_all(300).unwrap();
    // The power fails during the second round, when any of its sectors can be on the disk.
    node.fs.fail_write(3, usize::MAX);
    node.append_to_all(300).unwrap_err();
    let pending = node.fs.pending();
    let is_of_redo = |pending: &Pending| format!("{pending:?}").contains(".redo");
    assert!(pending.iter().any(is_of_redo), "{pending:?}");
    for kept in 0..1 << pending.len() {
        let fs = node.fs.fork();
        fs.power_cut(|change| kept & 1 << pending.iter().position(|p| p == change).unwrap() != 0);
        expect_entries(&fs, &[1, 1]);
    }
}

#[test]
fn rounds_sync_the_segments_while_the_redo_log_is_full() {
    let mut node = Node::new(3);
    node.fill_redo_log();
    expect_entries(&node.after_power_failure(), &node.synced_indices());
    let before = node.dir.redo_counts();
    node.dir.run_maintenance();
    node.append_to_all(100).unwrap();
    let after = node.dir.redo_counts();
    assert!(after.written_bytes > before.written_bytes && after.bypasses == before.bypasses);
    expect_entries(&node.after_power_failure(), &node.synced_indices());
}

/// Few segments get a sync each. Many segments, or closed ones, get a sync of the file system.
#[test]
fn a_file_is_emptied_only_after_its_segments_are_synced() {
    let faults: [fn(&SimFs, u64); 2] = [SimFs::fail_sync, SimFs::fail_sync_dir];
    for (logs, open_segments_max) in [(2, 100), (10, 100), (3, 1)] {
        for fail in faults {
            for skip in 0.. {
                let mut node = Node::with_config(logs, Config { open_segments_max, ..config() });
                node.fill_first_file();
                fail(&node.fs, skip);
                node.dir.run_maintenance();
                // A new process gets the page cache, in which a failed sync has left clean pages.
                let fs = node.fs.fork();
                fs.process_crash();
                expect_entries(&fs, &node.synced_indices());
                fs.power_cut(|_| false);
                expect_entries(&fs, &node.synced_indices());
                expect_entries(&node.after_power_failure(), &node.synced_indices());
                if node.dir.check().is_ok() {
                    assert!(skip > 0, "the maintenance has not synced");
                    break;
                }
            }
        }
    }
}

#[test]
fn a_replay_that_is_interrupted_continues_at_the_next_start() {
    let mut node = Node::new(3);
    node.fill_first_file();
    let faults: [fn(&SimFs, u64); 3] =
        [SimFs::fail_sync, SimFs::fail_sync_dir, |fs, skip| fs.fail_write(skip, 50)];
    for fail in faults {
        for skip in 0.. {
            let fs = node.after_power_failure();
            fail(&fs, skip);
            let has_opened = open_dir_with(&fs, config()).is_ok();
            let fs = fs.fork();
            fs.power_cut(|pending| matches!(pending, Pending::Name(_)));
            expect_entries(&fs, &node.synced_indices());
            if has_opened {
                break;
            }
        }
    }
}

#[test]
fn frames_of_a_deleted_log_do_not_change_a_new_log_with_its_id() {
    let mut node = Node::new(1);
    node.append_to_all(100).unwrap();
    let paths = segment_paths(&node.fs);
    node.logs.clear();
    node.dir.delete_log(id(0)).unwrap();
    let mut log = node.dir.create_log(id(0), Tip::EMPTY, b"").unwrap();
    append(&mut log, 1, 500).unwrap();
    log.sync().unwrap();
    assert_eq!(segment_paths(&node.fs), paths, "the new segment has the name of the old one");
    expect_entries(&node.after_power_failure(), &[1]);
}

#[test]
fn frames_do_not_overwrite_the_entries_that_follow_a_recovery() {
    let mut node = Node::new(1);
    node.append_to_all(100).unwrap();
    // The entry is damaged, and the log is opened again. Its recovery sees a torn write.
    node.logs.clear();
    node.fs.corrupt_silently(&segment_paths(&node.fs)[0], |bytes| bytes[4608] ^= 1);
    let (mut log, report) = node.dir.open_log(id(0)).unwrap();
    assert_eq!((report.case, report.last_index), (TailState::TornTail, 0));
    append(&mut log, 1, 500).unwrap();
    log.sync().unwrap();
    let dir = open_dir_with(&node.after_power_failure(), config()).unwrap();
    let (recovered, _) = dir.open_log(id(0)).unwrap();
    assert_eq!(summaries(&read_all(&recovered)), summaries(&read_all(&log)));
}

#[test]
fn a_log_in_quarantine_has_all_its_entries() {
    let mut node = Node::new(1);
    node.append_to_all(100).unwrap();
    node.logs.clear();
    node.dir.quarantine_log(id(0)).unwrap();
    let dir = open_dir_with(&node.after_power_failure(), config()).unwrap();
    let copy = dir.find_replica_files(id(0), 0).unwrap().expect("the copy has an entry");
    assert_eq!(dir.inspect_replica_files(&copy, &mut || true).unwrap().last_index, 1);
}

#[test]
fn a_closed_directory_has_all_entries_in_its_segments() {
    let mut node = Node::new(2);
    node.append_to_all(100).unwrap();
    let Node { fs, dir, logs } = node;
    logs.into_iter().for_each(|log| dir.close_log(log).unwrap());
    dir.close().unwrap();
    assert_eq!(redo_paths(&fs), [] as [PathBuf; 0]);
    fs.power_cut(|pending| matches!(pending, Pending::Name(_)));
    expect_entries(&fs, &[1, 1]);
}

#[test]
fn damage_of_a_frame_is_reported_for_its_log_and_spares_the_others() {
    let mut node = Node::new(3);
    node.append_to_all(40).unwrap();
    node.record_watermarks();
    let frame_bytes = node.dir.redo_counts().written_bytes as usize / 3;
    let path = used_redo_paths(&node.fs).remove(0);
    for position in 0..3 * frame_bytes {
        let fs = node.after_power_failure();
        fs.damage(&path, |bytes| bytes[position] ^= 1 << (position % 8));
        let dir = open_dir_with(&fs, config()).unwrap();
        for n in 0..3 {
            let (_, report) = dir.open_log(id(n)).unwrap();
            let is_hit = n == position / frame_bytes;
            let expected = if is_hit { TailState::LostTail } else { TailState::Whole };
            assert_eq!((report.case, report.last_index), (expected, 1), "byte {position}");
        }
    }
}

#[test]
fn a_read_error_ends_the_start_and_keeps_the_redo_log() {
    let mut node = Node::new(1);
    node.append_to_all(100).unwrap();
    // Sectors 0 and 8 of a segment have the copies of its header.
    for path in [used_redo_paths(&node.fs).remove(0), segment_paths(&node.fs).remove(0)] {
        let fs = node.after_power_failure();
        fs.make_unreadable(&path, 0);
        fs.make_unreadable(&path, 8);
        let error = open_dir_with(&fs, config()).unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        assert_eq!(redo_paths(&fs), redo_paths(&node.fs));
    }
}

#[test]
fn a_directory_that_has_lost_its_redo_log_opens_only_with_consent() {
    let mut node = Node::new(1);
    node.append_to_all(100).unwrap();
    let fs = node.after_power_failure();
    remove(&fs, &used_redo_paths(&fs)[0]);
    let inspector = Inspector::open(Arc::new(fs.clone()), Path::new(ROOT), None).unwrap();
    assert!(inspector.inspect(true, &mut |_| {}).damage[0].what.contains("lacks files"));
    let error = open_dir(&fs).unwrap_err();
    assert!(matches!(error, Error::RedoLost { .. }), "{error}");

    let consent = PathBuf::from("/data/redo/accept-loss");
    assert!(error.to_string().contains(consent.to_str().unwrap()), "{error}");
    create(&fs, &consent, b"");
    expect_entries(&fs, &[0]);
    assert!(!fs.paths().contains(&consent), "the consent counts for one start");
}

#[test]
fn an_inspection_after_a_power_failure_finds_the_entries_of_the_redo_log() {
    let mut node = Node::new(2);
    node.fill_first_file();
    node.record_watermarks();
    let fs = node.after_power_failure();
    let inspector = Inspector::open(Arc::new(fs.clone()), Path::new(ROOT), None).unwrap();
    let report = inspector.inspect(true, &mut |_| {});
    assert_eq!(report.damage, []);
    let last_indices: Vec<_> = report.logs.iter().map(|log| log.end.unwrap().1).collect();
    assert_eq!(last_indices, node.synced_indices());
    assert_eq!(fs.pending(), [], "an inspection changes nothing");
}

#[test]
fn nothing_is_acknowledged_after_another_program_removed_a_file() {
    for paths in [redo_paths, segment_paths] {
        let mut node = Node::new(1);
        paths(&node.fs).iter().for_each(|path| remove(&node.fs, path));
        let error = node.append_to_all(100).unwrap_err();
        assert!(error.to_string().contains("another program removed it"), "{error}");
        assert_eq!(node.synced_indices(), [0]);
    }
}

#[test]
fn a_full_disk_fails_no_round() {
    let mut node = Node::new(2);
    node.fs.set_capacity(Some(node.fs.used_bytes()));
    node.append_to_all(10).unwrap();
    assert_eq!(node.dir.redo_counts().bypasses, 1);
    expect_entries(&node.after_power_failure(), &[1, 1]);
}

#[test]
fn a_replay_on_a_full_disk_uses_the_reserve() {
    let mut node = Node::with_config(2, Config { emergency_reserve_bytes: 10_000, ..config() });
    node.fs.open(Path::new("/data/reserve"), OpenMode::Read).unwrap();
    node.fs.sync_all();
    node.fill_first_file();
    let fs = node.after_power_failure();
    fs.set_capacity(Some(fs.used_bytes()));
    expect_entries(&fs, &node.synced_indices());
}

#[test]
fn a_redo_log_of_a_newer_version_is_not_changed() {
    let fs = Node::new(1).after_power_failure();
    create(&fs, Path::new("/data/redo/0123456789abcdef-2.redo"), b"frames");
    let before = redo_paths(&fs);
    let error = open_dir(&fs).unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
    assert_eq!(redo_paths(&fs), before);
}
