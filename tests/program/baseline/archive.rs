//! Packs and unpacks baselines, and lets nodes continue at the time at which one was written.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use quipu::types::now_ms;
use quipu_testing::preload::Control;
use quipu_testing::{Node, files_in, temp_dir};
use tempfile::TempDir;

pub const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/baseline");

/// The content of an archive, in a temporary directory.
pub struct Unpacked {
    root: TempDir,
    /// The distance from the present back to shortly after the last file was written.
    clock_offset_ms: i64,
}

impl Unpacked {
    pub fn of(archive: &Path) -> Self {
        println!("opening {}", archive.display());
        let root = temp_dir();
        let compressed = GzDecoder::new(File::open(archive).unwrap());
        tar::Archive::new(compressed).unpack(root.path()).unwrap();
        let changes = files_in(root.path()).into_iter().map(|file| file.metadata()?.modified());
        let written = changes.map(Result::unwrap).max().unwrap().duration_since(UNIX_EPOCH);
        // An archive stores whole seconds.
        let written_ms = written.unwrap().as_millis() as i64 + 1_000;
        Self { root, clock_offset_ms: (written_ms - now_ms()).min(0) }
    }

    pub fn root(&self) -> &Path {
        self.root.path()
    }

    pub fn bucket_url(&self) -> String {
        format!("file://{}", self.root().join("bucket").display())
    }

    /// Sets a node's clock back to the time of the archive. Otherwise, the test's result would
    /// depend on its date, because transactions, groups and messages expire.
    pub fn set_clock(&self, node: &mut Node) {
        let control = Control::new(&node.data_dir.with_extension("control")).unwrap();
        control.set_clock_offset(self.clock_offset_ms);
        control.attach(node);
    }
}

/// Returns the archives of all releases.
pub fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(DIRECTORY).unwrap().map(|entry| entry.unwrap().path());
    let archives = Vec::from_iter(entries.filter(|path| path.is_file()));
    assert!(!archives.is_empty(), "{DIRECTORY} has no baseline");
    archives
}

/// Stores some files and directories of `root` in an archive.
pub fn pack(root: &Path, parts: &[&str], archive: &Path) {
    let compressed = GzEncoder::new(File::create(archive).unwrap(), Compression::best());
    let mut builder = tar::Builder::new(compressed);
    for part in parts {
        let path = root.join(part);
        if path.is_dir() {
            builder.append_dir_all(part, path).unwrap();
        } else {
            builder.append_path_with_name(path, part).unwrap();
        }
    }
    builder.into_inner().unwrap().finish().unwrap();
}
