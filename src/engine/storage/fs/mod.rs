//! The file system interface of the storage engine.
//!
//! Every file that the engine opens, renames, writes or syncs goes through [`Fs`] and [`File`].
//! [`os::OsFs`] implements them. The tests have a second implementation, which simulates a disk
//! that loses, tears and corrupts unsynced data. Salts and the boot id also come from here, so that
//! a simulation depends only on its seed.

use std::fmt;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

mod map;
pub mod os;
mod running;
#[cfg(test)]
#[allow(dead_code, unreachable_pub, reason = "the unit tests use only a part of it")]
#[path = "../../../../tests/engine/support/sim_fs/mod.rs"]
pub(crate) mod sim;

/// Mode in which a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading from the disk and not from the page cache. If the system does
    /// not support direct I/O, the file's clean pages are dropped instead.
    ReadDisk,
    /// An existing file, for reading and writing.
    Write,
    /// A new file, for reading and writing. Fails if the name exists.
    Create,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// File name without its directory.
    pub name: String,
    /// True for a directory.
    pub is_dir: bool,
}

/// A file system.
pub trait Fs: Send + Sync + fmt::Debug {
    /// Creates a directory and its missing parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Lists a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Renames a file or directory, replacing a file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Returns true if a file has several names. An operator may have copied the directory with
    /// hard links, so the content must stay.
    fn is_linked(&self, _path: &Path) -> io::Result<bool> {
        Ok(false)
    }
    /// Removes a file's name. Mappings of it stay readable.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Writes everything on the file system of `path` to the disk. It is durable only after a later
    /// [`File::sync`] has flushed the disk's cache.
    fn sync_filesystem(&self, path: &Path) -> io::Result<()>;
    /// Returns the bytes that an unprivileged process can still allocate on the file system of
    /// `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Returns false if files cannot be renamed from one directory to the other.
    fn is_same_mount(&self, _first: &Path, _second: &Path) -> io::Result<bool> {
        Ok(true)
    }
    /// Returns the size of the file system, or 0 if it is unknown.
    fn total_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(0)
    }
    /// Returns how many more files the file system of `path` can hold; `u64::MAX` without a limit.
    fn free_files(&self, _path: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
    /// Returns for how long the oldest running call has waited for the disk.
    fn disk_wait(&self) -> Duration {
        Duration::ZERO
    }
    /// Takes the exclusive lock `path` until the guard is dropped. Returns `None` if another
    /// process holds it. Creates the file if it is missing.
    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;
    /// Returns true while a process holds the lock `path`. Creates no file.
    fn is_locked(&self, path: &Path) -> io::Result<bool>;
    /// Returns 16 random bytes.
    fn salt(&self) -> [u8; 16];
    /// Returns an id of the current boot of the machine. It changes after a machine crash but not
    /// after a process crash.
    fn boot_id(&self) -> [u8; 16];
}

/// An exclusive lock, released on drop.
pub trait Lock: Send + Sync + fmt::Debug {}

/// An open file.
pub trait File: Send + Sync + fmt::Debug {
    /// Returns the length in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Writes the concatenation of `parts` at `position`. After an error, any part of it may have
    /// been written.
    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<()>;
    /// Reads up to `buf.len()` bytes at `position`. Returns 0 only at the end of the file, but may
    /// return fewer bytes than requested. [`read_exact_at`] reads all of them.
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize>;
    /// Writes zeros from `from` to `to`, so that later writes there need no allocation.
    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()>;
    /// Extends the file from `from` to `to`, and allocates the disk space. The new bytes are zeros,
    /// which are not written if the system supports that.
    fn reserve(&self, from: u64, to: u64) -> io::Result<()>;
    /// Makes the file's bytes and length durable, and flushes the disk's cache. After an error, the
    /// state of all writes since the last successful sync is unknown, even if a later call
    /// succeeds.
    fn sync(&self) -> io::Result<()>;
    /// Returns false if the file was removed. Its contents are then lost after a restart.
    fn has_name(&self) -> io::Result<bool>;
    /// Drops the file's clean pages from the page cache, so that later reads come from the disk.
    fn drop_cache(&self) -> io::Result<()>;
    /// Maps the first `reserve` bytes for reading. They may extend beyond the end of the file as
    /// long as they are not accessed there. The mapping holds `lease` until its last slice is
    /// dropped, so that the owner of the file knows when there are no more readers.
    fn map(&self, reserve: u64, lease: Arc<()>) -> io::Result<Box<dyn Map>>;
}

/// A read-only view of a file that sees later writes to it.
pub trait Map: Send + Sync + fmt::Debug {
    /// Returns bytes of the file. The slice keeps the mapping alive.
    ///
    /// # Panics
    /// If the range exceeds the mapping. The caller must also keep it inside the file.
    fn slice(&self, position: u64, len: usize) -> Bytes;
    /// Returns true if accessing the range will probably not block on the disk.
    fn is_resident(&self, position: u64, len: usize) -> bool;
    /// Loads the range into memory and blocks until it is there. A bad sector is an error and not a
    /// signal. Returns false if the system does not support this.
    fn populate(&self, position: u64, len: usize) -> io::Result<bool>;
}

/// Returns true if the process or the system has no more open files, mappings or memory.
pub fn is_out_of_files(error: &io::Error) -> bool {
    let codes = [libc::EMFILE, libc::ENFILE, libc::ENOMEM];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// Reads exactly `buf.len()` bytes at `position`.
///
/// # Errors
/// [`io::ErrorKind::UnexpectedEof`] if the file ends before.
pub fn read_exact_at(file: &dyn File, buf: &mut [u8], position: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], position + done as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => done += n,
        }
    }
    Ok(())
}
