//! Directories of tests.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};
use tempfile::TempDir;

/// Linux has a file system in memory here.
const MEMORY: &str = "/dev/shm";
/// Containers often have only 64 MiB there, which is too little for several clusters.
const MEMORY_BYTES_MIN: u64 = 2 << 30;

/// Creates a directory that is deleted when the value is dropped.
///
/// The directory is in memory if the machine has room, so that a busy disk cannot delay the syncs
/// of a server and cause elections. A test of the disk itself calls `tempfile::tempdir` instead.
pub fn temp_dir() -> TempDir {
    let is_usable = statvfs(MEMORY).is_ok_and(|found| {
        let has_room = found.f_bavail * found.f_frsize >= MEMORY_BYTES_MIN;
        has_room && !found.f_flag.contains(StatVfsMountFlags::RDONLY)
    });
    let parent = if is_usable { MEMORY.into() } else { std::env::temp_dir() };
    let created = tempfile::Builder::new().prefix("quipu-test-").tempdir_in(parent);
    created.expect("a temporary directory can be created")
}

/// Returns the directory `name` in cargo's target directory. Its files stay for the next run.
pub fn cache_dir(name: &str) -> PathBuf {
    let dir = build_dir().with_file_name("tmp").join(name);
    fs::create_dir_all(&dir).expect("the target directory is writable");
    dir
}

/// Returns the directory of cargo's profile, for example `target/debug`.
pub fn build_dir() -> PathBuf {
    let test = std::env::current_exe().expect("this executable has a path");
    let build = test.ancestors().find(|dir| dir.ends_with("build"));
    build.and_then(Path::parent).expect("cargo puts tests below `build`").to_owned()
}

/// Copies a directory with all files. The target may exist.
pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("the target can be created");
    for entry in fs::read_dir(from).expect("the directory exists").map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}

/// Returns the sorted paths of all files below a directory. Files can disappear in the meantime.
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    let mut found = Vec::new();
    for path in entries.map(|entry| entry.path()) {
        if path.is_dir() { found.extend(files_in(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}
