//! Tests that symbolic links are rejected and that only the owner has access to the files.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::Arc;

use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{Config, DataDir, Error};

fn open(path: &Path) -> quipu_engine::storage::Result<DataDir> {
    DataDir::open(Arc::new(OsFs::new()), path, Config::tiny())
}

#[test]
fn a_data_directory_that_is_a_link_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let real = root.path().join("real");
    let link = root.path().join("link");
    open(&real).unwrap().finish().unwrap();
    symlink(&real, &link).unwrap();
    let rejected = open(&link).unwrap_err();
    assert!(matches!(rejected, Error::Io { .. }), "{rejected}");
    assert!(rejected.to_string().contains("symbolic link"), "{rejected}");
    open(&real).unwrap();
}

#[test]
fn links_in_a_data_directory_are_rejected() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let elsewhere = root.path().join("elsewhere");
    open(&data).unwrap().finish().unwrap();
    std::fs::rename(data.join("logs"), &elsewhere).unwrap();
    symlink(&elsewhere, data.join("logs")).unwrap();
    assert!(open(&data).unwrap_err().to_string().contains("symbolic link"));
}

#[test]
fn only_the_owner_has_access_to_the_files() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    open(&data).unwrap().finish().unwrap();
    let mut inspected = 0;
    let mut dirs = vec![data];
    while let Some(dir) = dirs.pop() {
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&dir), 0o700, "{}", dir.display());
        for entry in std::fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            inspected += 1;
            if path.is_dir() {
                dirs.push(path);
            } else {
                assert_eq!(mode(&path), 0o600, "{}", path.display());
            }
        }
    }
    assert!(inspected > 4, "{inspected} names");
}
