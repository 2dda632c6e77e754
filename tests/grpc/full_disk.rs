//! A file system that can report a full disk.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quipu::storage::fs::os::OsFs;
use quipu::storage::fs::{DirEntry, File, Fs, Lock, OpenMode};
use quipu_testing::delegate;

/// The real file system, which reports no free space while `is_full` is set.
#[derive(Debug)]
pub struct FullDiskFs {
    real: OsFs,
    is_full: Arc<AtomicBool>,
}

impl FullDiskFs {
    pub fn new(is_full: &Arc<AtomicBool>) -> Self {
        Self { real: OsFs::new(), is_full: is_full.clone() }
    }
}

impl Fs for FullDiskFs {
    delegate! { real:
        fn create_dir_all(&self, path: &Path) -> io::Result<()>;
        fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
        fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
        fn remove_file(&self, path: &Path) -> io::Result<()>;
        fn remove_dir(&self, path: &Path) -> io::Result<()>;
        fn sync_dir(&self, dir: &Path) -> io::Result<()>;
        fn sync_filesystem(&self, path: &Path) -> io::Result<()>;
        fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
        fn salt(&self) -> [u8; 16];
        fn boot_id(&self) -> [u8; 16];
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        match self.is_full.load(Ordering::Relaxed) {
            true => Ok(0),
            false => self.real.free_bytes(path),
        }
    }
}
