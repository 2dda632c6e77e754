//! The real file system with a configurable boot id. A new boot id makes a mount count as a restart
//! of the machine. It can also skip syncs, to test that the tests detect lost data.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use quipu::storage::fs::os::OsFs;
use quipu::storage::fs::{DirEntry, File, Fs, Lock, Map, OpenMode};
use quipu_testing::delegate;
use serde::{Deserialize, Serialize};

/// A violation of the durability rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InjectedFault {
    /// None.
    None,
    /// Syncs of segments and of the file system do nothing.
    SkipSegmentSync,
    /// Syncs of the journal do nothing.
    SkipJournalSync,
    /// Syncs of directories do nothing.
    SkipDirectorySync,
    /// Segments are renamed before they are synced.
    RenameBeforeSync,
}

/// The real file system with a boot id and an injected fault.
#[derive(Debug)]
pub(crate) struct Machine {
    os: OsFs,
    boot: u64,
    fault: InjectedFault,
    deferred: Arc<Mutex<DeferredSyncs>>,
}

/// Files that are synced after they were renamed.
#[derive(Debug, Default)]
struct DeferredSyncs {
    waiting: Vec<(PathBuf, Arc<dyn File>)>,
    /// The old names of renamed files.
    renamed: BTreeSet<PathBuf>,
}

impl Machine {
    pub(crate) fn new(boot: u64, fault: InjectedFault) -> Arc<Self> {
        Arc::new(Self { os: OsFs::new(), boot, fault, deferred: Arc::default() })
    }

    fn skips_names(&self) -> bool {
        self.fault == InjectedFault::SkipDirectorySync
    }
}

impl Fs for Machine {
    delegate! { os:
        fn create_dir_all(&self, path: &Path) -> io::Result<()>;
        fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
        fn remove_file(&self, path: &Path) -> io::Result<()>;
        fn remove_dir(&self, path: &Path) -> io::Result<()>;
        fn free_bytes(&self, path: &Path) -> io::Result<u64>;
        fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
        fn salt(&self) -> [u8; 16];
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.os.open(path, mode)?;
        if self.fault == InjectedFault::None {
            return Ok(file);
        }
        let fault = self.fault;
        let deferred = self.deferred.clone();
        Ok(Arc::new(Disk { file, path: path.to_path_buf(), fault, deferred }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.os.rename(from, to)?;
        let mut deferred = self.deferred.lock().expect("the lock must not be poisoned");
        if let Some(at) = deferred.waiting.iter().position(|(path, _)| path == from) {
            self.os.sync_dir(to.parent().expect("a file is in a directory"))?;
            deferred.waiting.swap_remove(at).1.sync()?;
        }
        deferred.renamed.insert(from.to_path_buf());
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.skips_names() { Ok(()) } else { self.os.sync_dir(dir) }
    }

    fn sync_filesystem(&self, path: &Path) -> io::Result<()> {
        let is_skipped = self.skips_names() || self.fault == InjectedFault::SkipSegmentSync;
        if is_skipped { Ok(()) } else { self.os.sync_filesystem(path) }
    }

    fn boot_id(&self) -> [u8; 16] {
        u128::from(self.boot).to_le_bytes()
    }
}

/// A file with an injected fault.
#[derive(Debug)]
struct Disk {
    file: Arc<dyn File>,
    path: PathBuf,
    fault: InjectedFault,
    deferred: Arc<Mutex<DeferredSyncs>>,
}

impl Disk {
    fn is_in(&self, dir: &str) -> bool {
        self.path.parent().is_some_and(|parent| parent.ends_with(dir))
    }

    /// Defers the sync until the file is renamed. Returns false if it was already renamed.
    fn defer_sync(&self) -> bool {
        let mut deferred = self.deferred.lock().expect("the lock must not be poisoned");
        let is_deferred = self.is_in("spare") && !deferred.renamed.contains(&self.path);
        if is_deferred {
            deferred.waiting.push((self.path.clone(), self.file.clone()));
        }
        is_deferred
    }
}

impl File for Disk {
    delegate! { file:
        fn length(&self) -> io::Result<u64>;
        fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<()>;
        fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize>;
        fn write_zeros(&self, from: u64, to: u64) -> io::Result<()>;
        fn reserve(&self, from: u64, to: u64) -> io::Result<()>;
        fn has_name(&self) -> io::Result<bool>;
        fn drop_cache(&self) -> io::Result<()>;
        fn map(&self, reserve: u64, lease: Arc<()>) -> io::Result<Box<dyn Map>>;
    }

    fn sync(&self) -> io::Result<()> {
        match self.fault {
            InjectedFault::SkipSegmentSync if !self.is_in("meta") => Ok(()),
            InjectedFault::SkipJournalSync if self.is_in("meta") => Ok(()),
            InjectedFault::RenameBeforeSync if self.defer_sync() => Ok(()),
            _ => self.file.sync(),
        }
    }
}
