//! Tests with a full disk and a failing disk.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use quipu::storage::fs::Fs;
use quipu::storage::fs::os::OsFs;
use quipu::storage::{
    Change, Config, DataDir, Error, Log, RecordKind, Result, SyncRequest, TailState, Tip,
};
use quipu_testing::image::{FileSystem, Image};
use quipu_testing::kernel::Cut;
use quipu_testing::logs::{append, next_entry, read_all};

use super::ledger::id;

const IMAGE_BYTES: u64 = 32 << 20;
const BLOCK_BYTES: u32 = 4096;

fn config() -> Config {
    Config {
        segment_bytes: 256 * 1024,
        preallocate_step_bytes_max: 64 * 1024,
        sync_threads: 2,
        emergency_reserve_bytes: 1024 * 1024,
        journal_rewrite_bytes: 64 * 1024 * 1024,
        ..Config::tiny()
    }
}

fn disk() -> (Image, PathBuf) {
    let mut image = Image::make(FileSystem::Ext4, IMAGE_BYTES, BLOCK_BYTES).unwrap();
    image.mount("defaults").unwrap();
    let root = image.mount_point().join("data");
    (image, root)
}

fn open(root: &Path) -> Result<DataDir> {
    let os: Arc<dyn Fs> = Arc::new(OsFs::new());
    super::check::open_dir_with(&os, root, &config())
}

/// Appends and syncs entries until the disk is full. Returns the error.
fn fill(log: &mut Log) -> Error {
    loop {
        if let Err(error) = append(log, 1, 10_000) {
            return error;
        }
        log.sync().unwrap();
    }
}

/// Fills the rest of the disk.
fn fill_disk(path: &Path) {
    let mut filler = File::create(path).unwrap();
    for block in [1 << 16, 1 << 12, 1 << 9, 1] {
        while filler.write_all(&vec![1; block]).is_ok() {}
    }
    filler.sync_all().unwrap();
}

fn record(dir: &DataDir, value: u64) -> Result<u64> {
    let value = Some(super::ledger::hard_state(value));
    dir.journal().record(&[Change { log: id(1), kind: RecordKind::HardState, value }])?;
    dir.journal().sync()
}

#[test]
fn a_full_disk_rejects_appends_and_loses_nothing() {
    let (image, root) = disk();
    let filler = image.mount_point().join("filler");
    let dir = open(&root).unwrap();
    let mut log = dir.create_log(id(1), Tip::EMPTY, b"").unwrap();
    // The filler is as large as several segments. Removing it later makes space for new entries.
    File::create(&filler).unwrap().write_all(&vec![7; 4 << 20]).unwrap();
    while !root.join("reserve").exists() {
        dir.run_maintenance();
    }
    let error = fill(&mut log);
    assert!(matches!(error, Error::NoSpace { .. }) && error.is_retriable(), "{error}");
    let text = error.to_string();
    assert!(text.contains("no space in") && text.contains("free some space"), "{text}");
    dir.check().expect("a full disk must not count as a failure");
    let count = log.synced_index();
    assert!(count > 1000, "{count} entries filled the disk");
    assert_eq!(read_all(&log).len() as u64, count);

    fill_disk(&image.mount_point().join("rest"));
    for value in 0..2000 {
        record(&dir, value).expect("the journal must use the reserve");
    }
    assert!(!root.join("reserve").exists(), "the reserve must be deleted");
    assert!(matches!(fill(&mut log), Error::NoSpace { .. }));

    fs::remove_file(&filler).unwrap();
    fill(&mut log);
    assert!(log.synced_index() > count + 100, "appends must work again after space was freed");
    assert_eq!(read_all(&log).len() as u64, log.synced_index());
}

#[test]
fn a_full_disk_opens_and_reads() {
    let (image, root) = disk();
    let dir = open(&root).unwrap();
    let mut log = dir.create_log(id(1), Tip::EMPTY, b"").unwrap();
    fill(&mut log);
    let count = log.synced_index();
    fill_disk(&image.mount_point().join("rest"));
    drop((log, dir));
    let dir = open(&root).expect("a data directory must open on a full disk");
    let (mut log, report) = dir.open_log(id(1)).unwrap();
    assert_eq!((report.case, report.last_index), (TailState::Whole, count));
    assert_eq!(read_all(&log).len() as u64, count);
    record(&dir, 1).expect("a vote must be recorded on a full disk");
    assert!(matches!(fill(&mut log), Error::NoSpace { .. }));
    fs::remove_file(image.mount_point().join("rest")).unwrap();
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
}

#[test]
fn nothing_is_acknowledged_after_a_failed_sync() {
    let (mut image, root) = disk();
    let dir = open(&root).unwrap();
    let mut logs = Vec::new();
    for n in 1..=3 {
        let mut log = dir.create_log(id(n), Tip::EMPTY, b"").unwrap();
        append(&mut log, 1, 500).unwrap();
        log.sync().unwrap();
        append(&mut log, 1, 500).unwrap();
        logs.push(log);
    }
    let (sender, rounds) = mpsc::sync_channel(16);
    let sender = Mutex::new(sender);
    let report = move |round: Result<&[u64]>| {
        sender.lock().unwrap().send(round.map(<[u64]>::to_vec)).unwrap();
    };
    let syncer = dir.start_syncer(Box::new(report)).unwrap();
    image.cut_power(Cut::Nothing).unwrap();
    for token in 0..4 {
        let log = logs.get(token as usize).map(Log::syncer_handle);
        syncer.submit(SyncRequest { log, token });
        let round = rounds.recv_timeout(Duration::from_secs(10)).unwrap();
        assert!(round.is_err(), "round {token} was acknowledged: {round:?}");
    }
    assert!(matches!(dir.check(), Err(Error::Failed { .. })));
    for log in &mut logs {
        assert_eq!(log.synced_index(), 1);
        let entry = &mut [next_entry(&log.tip(), 1, 10)];
        assert!(matches!(log.append(entry), Err(Error::Failed { .. })));
        assert!(matches!(log.sync(), Err(Error::Failed { .. })));
    }
    drop((syncer, logs, dir));
    image.unmount().unwrap();
    image.mount("defaults").unwrap();
    let dir = open(&root).unwrap();
    for n in 1..=3 {
        let (log, report) = dir.open_log(id(n)).unwrap();
        assert!(report.faulty.is_empty() && report.last_index >= 1, "{report:?}");
        read_all(&log);
    }
}
