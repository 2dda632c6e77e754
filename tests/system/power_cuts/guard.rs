//! Tests directories that must not be changed, and a low limit of open files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use quipu::storage::fs::Fs;
use quipu::storage::fs::os::OsFs;
use quipu::storage::{Config, DataDir, Error, RecordKind, Tip};
use quipu_testing::logs::{append, read_all};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::check::open_dir_with;
use super::ledger::{hard_state, id};

/// The environment variable with the directory that a child process opens.
const VARIABLE: &str = "QUIPU_CRASH_OPEN";
/// Precedes the result in the output of a child process.
const RESULT_PREFIX: &str = "result: ";
const FILES_MAX: u64 = 48;

fn open(root: &Path) -> quipu::storage::Result<DataDir> {
    let os: Arc<dyn Fs> = Arc::new(OsFs::new());
    open_dir_with(&os, root, &Config::tiny())
}

/// Returns the content and modification time of all files below a directory.
fn contents(root: &Path) -> BTreeMap<PathBuf, (Vec<u8>, std::time::SystemTime)> {
    let of = |path: PathBuf| {
        let written = fs::metadata(&path).unwrap().modified().unwrap();
        let bytes = fs::read(&path).unwrap();
        (path, (bytes, written))
    };
    quipu_testing::files_in(root).into_iter().map(of).collect()
}

/// Runs the current test again in a child process, in which [`VARIABLE`] has the directory `root`.
fn run_in_child(root: &Path) -> String {
    let test = std::thread::current().name().expect("a test names its thread").to_owned();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &test, "--nocapture"]).env(VARIABLE, root);
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let result = text.lines().find_map(|line| line.split_once(RESULT_PREFIX));
    result.unwrap_or_else(|| panic!("no answer in {text}")).1.to_owned()
}

#[test]
fn a_second_process_is_rejected_and_changes_nothing() {
    if let Ok(root) = std::env::var(VARIABLE) {
        let opened = DataDir::open(Arc::new(OsFs::new()), Path::new(&root), Config::tiny());
        let result = opened.map_or_else(|error| error.to_string(), |_| "opened".to_owned());
        return println!("\n{RESULT_PREFIX}{result}");
    }
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path().join("data");
    let dir = open(&root).unwrap();
    let mut log = dir.create_log(id(1), Tip::EMPTY, b"").unwrap();
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    let before = contents(&root);
    let result = run_in_child(&root);
    assert!(result.contains("is in use by another process"), "{result}");
    assert_eq!(contents(&root), before);
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    drop((log, dir));
    assert_eq!(run_in_child(&root), "opened");
}

#[test]
fn foreign_earlier_and_newer_directories_are_not_changed() {
    let foreign: &dyn Fn(&Error) -> bool =
        &|error| matches!(error, Error::NotADataDirectory { .. });
    let future: &dyn Fn(&Error) -> bool = &|e| matches!(e, Error::FutureVersion { found: 7, .. });
    let earlier: &dyn Fn(&Error) -> bool = &|e| e.to_string().contains("`quipu serve` migrates it");
    type Case<'a> = (&'a str, &'a [u8], &'a dyn Fn(&Error) -> bool);
    let cases: [Case<'_>; 5] = [
        ("photo.jpg", b"\xFF\xD8\xFF\xE0", foreign),
        ("format.toml", b"quipu_format = 7\n", future),
        ("format.toml", b"quipu_format = 2\n", earlier),
        ("format.toml", b"unrelated", foreign),
        ("format.toml", &[0xFF; 100], foreign),
    ];
    for (name, bytes, is_right) in cases {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join(name), bytes).unwrap();
        fs::create_dir(temp.path().join("holidays")).unwrap();
        fs::write(temp.path().join("holidays/list"), "Lima").unwrap();
        let before = contents(temp.path());
        let error = open(temp.path()).unwrap_err();
        assert!(is_right(&error), "{name}: {error}");
        assert_eq!(contents(temp.path()), before, "{name}");
    }
}

#[test]
fn many_segments_work_with_few_open_files() {
    if let Ok(root) = std::env::var(VARIABLE) {
        return work_with_few_files(Path::new(&root));
    }
    let temp = tempfile::tempdir().unwrap();
    assert_eq!(run_in_child(temp.path()), "done");
}

/// Runs in a child process, because it lowers a limit of the process.
fn work_with_few_files(root: &Path) {
    let limit = Rlimit { current: Some(FILES_MAX), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit).unwrap();
    let dir = open(&root.join("data")).unwrap();
    let mut logs = Vec::new();
    for n in 1..=8 {
        let mut log = dir.create_log(id(n), Tip::EMPTY, b"").unwrap();
        for _ in 0..100 {
            append(&mut log, 1, 900).unwrap();
            log.sync().unwrap();
        }
        logs.push(log);
    }
    let segments: usize = logs.iter().map(|log| log.reader().segments().len()).sum();
    assert!(segments > 2 * FILES_MAX as usize, "{segments} segments");
    for log in &logs {
        assert_eq!(read_all(log).len(), 100);
    }
    run_out_of_files(&dir);
    println!("\n{RESULT_PREFIX}done");
}

/// Uses up all file descriptors. Then idle segments are closed for new logs. If none is left,
/// creating a log fails with an error that names the reason. It works again after the descriptors
/// are closed.
fn run_out_of_files(dir: &DataDir) {
    let mut taken = Vec::new();
    let mut logs = Vec::new();
    while let Ok(file) = fs::File::open("/dev/null") {
        taken.push(file);
    }
    let mut n = 1000;
    let error = loop {
        n += 1;
        match dir.create_log(id(n), Tip::EMPTY, b"") {
            Ok(log) => logs.push(log),
            Err(error) => break error,
        }
    };
    assert!(error.to_string().contains("Too many open files"), "{error}");
    let value = Some(hard_state(1));
    let change = quipu::storage::Change { log: id(1), kind: RecordKind::HardState, value };
    dir.journal().record(&[change]).expect("the journal must still be open");
    drop(taken);
    dir.check().expect("a lack of descriptors must not count as a disk failure");
    let mut log = dir.create_log(id(100), Tip::EMPTY, b"").unwrap();
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
}
