//! File systems that can fail in more ways than the simulated disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::fs::{DirEntry, File, Fs, Lock, OpenMode};
use quipu_engine::storage::{Change, Log, RecordKind};
use quipu_engine_testing::delegate;
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;

/// The simulated disk with failing directory syncs.
#[derive(Clone, Default)]
pub struct DirFaultFs {
    pub inner: SimFs,
    pub broken: Arc<Mutex<Option<PathBuf>>>,
    /// Runs once after the directory of [`LOG`] was synced. If it returns true, the sync fails.
    pub hook: Arc<Mutex<Option<Hook>>>,
}

pub type Hook = Box<dyn FnOnce() -> bool + Send>;

impl std::fmt::Debug for DirFaultFs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DirFaultFs")
    }
}

impl Fs for DirFaultFs {
    delegate! { inner:
        fn create_dir_all(&self, path: &Path) -> io::Result<()>;
        fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
        fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
        fn remove_file(&self, path: &Path) -> io::Result<()>;
        fn remove_dir(&self, path: &Path) -> io::Result<()>;
        fn sync_filesystem(&self, path: &Path) -> io::Result<()>;
        fn free_bytes(&self, path: &Path) -> io::Result<u64>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
        fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;
        fn salt(&self) -> [u8; 16];
        fn boot_id(&self) -> [u8; 16];
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.broken.lock().unwrap().as_deref() == Some(dir) {
            return Err(io::Error::other("injected directory sync error"));
        }
        self.inner.sync_dir(dir)?;
        let hook = if dir == log_dir() { self.hook.lock().unwrap().take() } else { None };
        match hook.is_some_and(|hook| hook()) {
            true => Err(io::Error::other("injected directory sync error")),
            false => Ok(()),
        }
    }
}

pub fn log_dir() -> PathBuf {
    Path::new(ROOT).join("logs").join(LOG.to_string())
}

/// Appends `count` entries of 100 bytes and syncs each.
pub fn fill(log: &mut Log, count: u32) {
    for _ in 0..count {
        append(log, 1, 100).unwrap();
        log.sync().unwrap();
    }
}

pub fn break_both_headers(fs: &SimFs, path: &Path) {
    fs.damage(path, |bytes| {
        bytes[20] ^= 1;
        bytes[4096 + 20] ^= 1;
    });
}

pub fn vote(text: &[u8]) -> Change {
    Change { log: LOG, kind: RecordKind::HardState, value: Some(Bytes::copy_from_slice(text)) }
}

/// The real file system. A read can be paused after it has the mapping, before it has a slice.
#[derive(Debug)]
pub struct PausingFs {
    pub inner: OsFs,
    pub pause: Arc<Pause>,
}

#[derive(Debug, Default)]
pub struct Pause {
    pub is_armed: AtomicBool,
    pub is_reached: AtomicBool,
    pub is_over: AtomicBool,
}

#[derive(Debug)]
pub struct PausingFile(Arc<dyn File>, Arc<Pause>);

#[derive(Debug)]
pub struct PausingMap(Box<dyn quipu_engine::storage::fs::Map>, Arc<Pause>, Arc<()>);

/// A slice with a reference count.
pub struct Counted(Bytes, #[expect(dead_code, reason = "counted")] Arc<()>);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl quipu_engine::storage::fs::Map for PausingMap {
    fn slice(&self, position: u64, len: usize) -> Bytes {
        Bytes::from_owner(Counted(self.0.slice(position, len), self.2.clone()))
    }
    fn is_resident(&self, position: u64, len: usize) -> bool {
        if self.1.is_armed.swap(false, Ordering::SeqCst) {
            self.1.is_reached.store(true, Ordering::SeqCst);
            while !self.1.is_over.load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
        }
        self.0.is_resident(position, len)
    }
    fn populate(&self, position: u64, len: usize) -> io::Result<bool> {
        self.0.populate(position, len)
    }
}

impl File for PausingFile {
    delegate! { 0:
        fn length(&self) -> io::Result<u64>;
        fn write_at(&self, parts: &[io::IoSlice<'_>], position: u64) -> io::Result<()>;
        fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize>;
        fn write_zeros(&self, from: u64, to: u64) -> io::Result<()>;
        fn reserve(&self, from: u64, to: u64) -> io::Result<()>;
        fn sync(&self) -> io::Result<()>;
        fn has_name(&self) -> io::Result<bool>;
        fn drop_cache(&self) -> io::Result<()>;
    }

    fn map(
        &self,
        reserve: u64,
        lease: Arc<()>,
    ) -> io::Result<Box<dyn quipu_engine::storage::fs::Map>> {
        Ok(Box::new(PausingMap(self.0.map(reserve, lease)?, self.1.clone(), Arc::default())))
    }
}

impl Fs for PausingFs {
    delegate! { inner:
        fn create_dir_all(&self, path: &Path) -> io::Result<()>;
        fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
        fn remove_file(&self, path: &Path) -> io::Result<()>;
        fn remove_dir(&self, path: &Path) -> io::Result<()>;
        fn sync_dir(&self, dir: &Path) -> io::Result<()>;
        fn sync_filesystem(&self, path: &Path) -> io::Result<()>;
        fn free_bytes(&self, path: &Path) -> io::Result<u64>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
        fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;
        fn salt(&self) -> [u8; 16];
        fn boot_id(&self) -> [u8; 16];
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(PausingFile(self.inner.open(path, mode)?, self.pause.clone())))
    }
}
