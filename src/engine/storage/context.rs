//! State shared by all parts of a data directory: the file system, the configuration, and the flag
//! that stops all writes after a failure.
//!
//! # Invariants
//! * A failed write or sync is final: the process acknowledges nothing more and exits. A retried
//!   sync could succeed although the data is lost.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};

use quipu_protocol::types::LogId;

use super::config::Config;
use super::error::{Error, IoContext as _, Result};
use super::fs::{File, Fs, Lock};
use crate::telemetry::DurationHistogram;

/// Name of the reserve file.
pub(super) const RESERVE: &str = "reserve";
/// Name of the file that marks a data directory.
pub(super) const MARKER: &str = "format.toml";

/// Shared by all parts of a data directory.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) root: PathBuf,
    /// The level in the marker file.
    pub(super) level: AtomicU32,
    pub(super) config: Config,
    pub(super) failure: Arc<PoisonFlag>,
    /// Counts changes to the known and suspected corruption of all logs.
    pub(super) corruption_changes: Arc<AtomicU64>,
    pub(super) syncs: DurationHistogram,
    /// Any file of the directory, whose sync flushes the disk's cache. Locked during
    /// [`Self::sync_filesystem`].
    pub(super) flushed_file: Mutex<Arc<dyn File>>,
    /// Lock of the data directory. Released when the directory is closed.
    pub(super) lock: Mutex<Option<Box<dyn Lock>>>,
}

impl Context {
    /// Returns the directory of all logs.
    pub(super) fn logs_dir(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// Returns the directory of one log.
    pub(super) fn log_dir(&self, log: LogId) -> PathBuf {
        self.logs_dir().join(log.to_string())
    }

    /// Starts a thread.
    ///
    /// # Errors
    /// The system's error if it has too many threads.
    pub(super) fn start_thread(
        &self,
        name: String,
        work: impl FnOnce() + Send + 'static,
    ) -> Result<JoinHandle<()>> {
        thread::Builder::new().name(name).spawn(work).at("start a thread for", &self.root)
    }

    /// Deletes the reserve file to free space for the meta journal. Returns true if there was one.
    pub(super) fn release_reserve(&self) -> bool {
        self.fs.remove_file(&self.root.join(RESERVE)).is_ok()
    }

    /// Fails if less than the low-water mark would stay free after `bytes` more.
    pub(super) fn check_free_space(&self, bytes: u64) -> Result<()> {
        let needed = bytes + self.config.disk_free_limit_bytes;
        match self.fs.free_bytes(&self.root) {
            Ok(free) if free < needed => Err(self.no_space(bytes)),
            _ => Ok(()),
        }
    }

    /// Returns the error for an allocation of `bytes` on a full disk.
    pub(super) fn no_space(&self, bytes: u64) -> Error {
        let free = self.fs.free_bytes(&self.root).unwrap_or(0);
        let needed = bytes + self.config.disk_free_limit_bytes;
        Error::NoSpace { path: self.root.clone(), free, needed }
    }

    /// Overwrites a part of the file `path` with zeros. The caller syncs them.
    ///
    /// DURABILITY: a copy-on-write file system needs space for that, and a sync that fails for lack
    /// of space would be final. So nothing is written to a full disk.
    ///
    /// # Errors
    /// [`Error::NoSpace`], or the system's error, which is final unless the disk is full.
    pub(super) fn overwrite(&self, file: &dyn File, range: Range<u64>, path: &Path) -> Result<()> {
        self.failure.check()?;
        if range.is_empty() {
            return Ok(());
        }
        self.check_free_space(range.end - range.start)?;
        let written = file.write_zeros(range.start, range.end).at("erase", path);
        written.inspect_err(|error| self.failure.set_unless_full(error))
    }

    /// Stops all writes because another program removed the file `path`.
    pub(super) fn fail_removed(&self, path: &Path) -> Error {
        let reason = "another program removed it while the server was using it";
        self.fail("find", path, io::Error::new(io::ErrorKind::NotFound, reason))
    }

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub(super) fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.fs.sync_dir(dir).map_err(|error| self.fail("sync", dir, error))
    }

    /// Makes everything on the file system durable.
    ///
    /// DURABILITY: Linux reports a write error to only one of two concurrent calls. So the calls
    /// run one after the other, and none succeeds after a failed one.
    ///
    /// DURABILITY: `syncfs` can leave data in the disk's volatile cache. On XFS with Linux 6.1, it
    /// flushes that cache only if the journal has changes, and overwriting a reused segment leaves
    /// none. `fdatasync` of a regular file flushes it even if that file is clean.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub(super) fn sync_filesystem(&self) -> Result<()> {
        let file = self.flushed_file.lock().expect("no thread panics with the lock");
        self.failure.check()?;
        let synced = self.fs.sync_filesystem(&self.root).and_then(|()| file.sync());
        synced.map_err(|error| self.fail("sync", &self.root, error))
    }

    /// Renames a file or directory, and makes the change durable in both parent directories. After
    /// a crash during the call, it has at least one of the two names.
    ///
    /// # Errors
    /// The system's error if it still has its old name. A failed sync is final.
    pub(super) fn move_durably(&self, from: &Path, to: &Path) -> Result<()> {
        self.fs.rename(from, to).at("rename", from)?;
        [to, from].into_iter().filter_map(Path::parent).try_for_each(|dir| self.sync_dir(dir))
    }

    /// Stops all writes after a failed write or sync.
    ///
    /// DURABILITY: after a failed sync, the state of the disk is unknown, and a later successful
    /// sync proves nothing. Only recovery after a restart can determine it.
    pub(super) fn fail(&self, operation: &'static str, path: &Path, error: io::Error) -> Error {
        let error = Error::io(operation, path, error);
        self.failure.set(&error);
        error
    }
}

/// The first failed write or sync. Once set, the data directory takes no more writes.
#[derive(Debug, Default)]
pub struct PoisonFlag(OnceLock<Arc<str>>);

impl PoisonFlag {
    /// Stores the first failure.
    pub(super) fn set(&self, error: &Error) {
        if self.0.set(error.to_string().into()).is_ok() {
            tracing::error!(%error, "storage failed, no more writes until restart");
        }
    }

    /// Stores the failure of a write, unless the system has no more space, files or memory. The
    /// write can then be repeated.
    pub(super) fn set_unless_full(&self, error: &Error) {
        if !error.is_full() {
            self.set(error);
        }
    }

    /// Fails if a failure was stored.
    pub(super) fn check(&self) -> Result<()> {
        match self.0.get() {
            Some(reason) => Err(Error::Failed { reason: reason.clone() }),
            None => Ok(()),
        }
    }
}
