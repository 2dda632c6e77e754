//! The directory for the files of a bench. It is on a real disk and is removed at the end.

use std::path::Path;
use std::{env, fs};

use tempfile::TempDir;

/// The type of a file system in memory, as `statfs` returns it.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// A directory that is removed when this is dropped.
pub struct BenchDirectory(TempDir);

impl BenchDirectory {
    /// Creates a directory under `$QUIPU_BENCH_DIR`, or else under cargo's target directory.
    ///
    /// # Panics
    /// Panics if the file system is in memory, because syncs cost nothing there.
    pub fn create() -> Self {
        let chosen = env::var_os("QUIPU_BENCH_DIR");
        let root = chosen.map_or_else(|| quipu_testing::cache_dir("benches"), crate::project_path);
        fs::create_dir_all(&root).expect("the bench directory can be created");
        let kind = rustix::fs::statfs(&root).expect("the bench directory has a file system").f_type;
        let is_memory = kind.cast_unsigned() == TMPFS_MAGIC;
        assert!(!is_memory, "{} is in memory: set QUIPU_BENCH_DIR", root.display());
        let made = tempfile::Builder::new().prefix("quipu-bench-").tempdir_in(root);
        Self(made.expect("a directory for this run can be created"))
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}
