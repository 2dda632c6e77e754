//! The file system of the operating system. Only this file opens, renames, writes or syncs files.
//!
//! Writes use `pwritev`, and reads of data that is not in memory use `pread`, so that every I/O
//! error is a return code. A symbolic link as the last component of a path is never followed.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, IoSlice, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::fs::{Advice, AtFlags, FlockOperation, IFlags, OFlags, StatxFlags};

use super::map::FileMap;
use super::running::RunningCalls;
use super::{DirEntry, File, Fs, Lock, Map, OpenMode, is_out_of_files};

/// Maximum number of parts that the kernel accepts in one vectored write.
const PARTS_MAX: usize = 1024;
/// Number of attempts to take a lock, and the pause between them.
const LOCK_TRIES: usize = 5;
const LOCK_TRY_EVERY: Duration = Duration::from_millis(5);
/// Alignment of positions, lengths and buffers for direct I/O.
const DIRECT_BYTES: usize = 4096;
const ZEROS: &[u8] = &[0; 64 * 1024];

/// Turns off copy-on-write for an empty file on btrfs. Otherwise, a write into reserved space needs
/// new blocks, and its failure on a full disk would stop the node.
fn write_in_place(file: &fs::File) -> io::Result<()> {
    if rustix::fs::fstatfs(file)?.f_type as u32 == libc::BTRFS_SUPER_MAGIC as u32 {
        let flags = rustix::fs::ioctl_getflags(file)?.difference(IFlags::COMPRESSED);
        rustix::fs::ioctl_setflags(file, flags | IFlags::NOCOW)?;
    }
    Ok(())
}

/// The operating system's file system.
#[derive(Debug)]
pub struct OsFs {
    /// Directories kept open for `syncfs`, which reports each write error only to descriptors that
    /// were open before the error.
    roots: Mutex<BTreeMap<PathBuf, Arc<fs::File>>>,
    /// An open descriptor in reserve. It is closed to sync a directory when the process has too
    /// many open files, because a failed sync would stop the node.
    spare_descriptor: Mutex<Option<fs::File>>,
    calls: Arc<RunningCalls>,
}

impl OsFs {
    /// Creates the file system with one reserve descriptor.
    pub fn new() -> Self {
        Self {
            roots: Mutex::default(),
            spare_descriptor: Mutex::new(fs::File::open("/").ok()),
            calls: Arc::default(),
        }
    }

    /// Returns the open directory `path`, which stays open from the first call on.
    fn root(&self, path: &Path) -> io::Result<Arc<fs::File>> {
        let mut roots = self.roots.lock().expect("no holder of the roots panics");
        if let Some(root) = roots.get(path) {
            return Ok(root.clone());
        }
        let root = Arc::new(fs::File::open(path)?);
        roots.insert(path.to_path_buf(), root.clone());
        Ok(root)
    }
}

impl Default for OsFs {
    fn default() -> Self {
        Self::new()
    }
}

impl Fs for OsFs {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        // If `path` were a link, any user who can change the link could redirect all writes.
        if fs::symlink_metadata(path).is_ok_and(|found| found.is_symlink()) {
            let reason = "it is a symbolic link: use the path of its target directory";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match entry.file_type() {
                // Some file systems need another call for the type, and the file can be deleted
                // before it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                kind => names.push(DirEntry { name, is_dir: kind?.is_dir() }),
            }
        }
        names.sort();
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let _call = self.calls.begin();
        let opened = |file, is_direct| OsFile { file, is_direct, calls: self.calls.clone() };
        let mut options = fs::OpenOptions::new();
        let is_written = matches!(mode, OpenMode::Write | OpenMode::Create);
        options.read(true).write(is_written).create_new(mode == OpenMode::Create);
        let flags = libc::O_NOFOLLOW | libc::O_CLOEXEC;
        options.mode(0o600).custom_flags(flags);
        if mode != OpenMode::ReadDisk {
            let file = options.open(path)?;
            if mode == OpenMode::Create {
                write_in_place(&file)?;
            }
            return Ok(Arc::new(opened(file, false)));
        }
        match options.clone().custom_flags(flags | libc::O_DIRECT).open(path) {
            Ok(file) => Ok(Arc::new(opened(file, true))),
            // The file system does not support direct I/O.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                let file = opened(options.open(path)?, false);
                file.drop_cache()?;
                Ok(Arc::new(file))
            }
            Err(error) => Err(error),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _call = self.calls.begin();
        fs::rename(from, to)
    }

    fn is_linked(&self, path: &Path) -> io::Result<bool> {
        Ok(fs::symlink_metadata(path)?.nlink() > 1)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let _call = self.calls.begin();
        let error = match fs::File::open(dir) {
            Ok(dir) => return dir.sync_all(),
            Err(error) => error,
        };
        if !is_out_of_files(&error) {
            return Err(error);
        }
        let mut spare = self.spare_descriptor.lock().expect("no holder of the descriptor panics");
        *spare = None;
        let synced = fs::File::open(dir).and_then(|dir| dir.sync_all());
        *spare = fs::File::open("/").ok();
        synced
    }

    fn sync_filesystem(&self, path: &Path) -> io::Result<()> {
        let root = self.root(path)?;
        let _call = self.calls.begin();
        Ok(rustix::fs::syncfs(root)?)
    }

    fn is_same_mount(&self, first: &Path, second: &Path) -> io::Result<bool> {
        // A rename also fails between two mounts of one device. Linux checks that before it looks
        // for the file.
        let missing = ".no-such-file";
        let renamed = rustix::fs::rename(first.join(missing), second.join(missing));
        let device = |path| rustix::fs::stat(path).map(|stat| stat.st_dev);
        Ok(device(first)? == device(second)? && renamed != Err(rustix::io::Errno::XDEV))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }

    fn free_files(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        // btrfs and other file systems that create inodes on demand report 0 of 0.
        Ok(if stat.f_files == 0 { u64::MAX } else { stat.f_favail })
    }

    fn disk_wait(&self) -> Duration {
        self.calls.oldest()
    }

    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC).open(path)?;
        // DURABILITY: the first `syncfs` must report the errors of all writes under this lock.
        path.parent().map(|dir| self.root(dir)).transpose()?;
        let is_taken = flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(if is_taken { Some(Box::new(OsLock(file))) } else { None })
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        let mut options = fs::OpenOptions::new();
        let options = options.read(true).custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC);
        let file = match options.open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        };
        // A shared lock, so that concurrent checks do not see each other as the holder.
        Ok(!flock(&OsLock(file).0, FlockOperation::NonBlockingLockShared)?)
    }

    fn salt(&self) -> [u8; 16] {
        random()
    }

    fn boot_id(&self) -> [u8; 16] {
        let mut text = String::new();
        let read = fs::File::open("/proc/sys/kernel/random/boot_id")
            .and_then(|mut file| file.read_to_string(&mut text));
        // Without a boot id, every restart counts as a machine crash. This is the safe assumption.
        let id = read.ok().and_then(|_| uuid::Uuid::try_parse(text.trim()).ok());
        id.map_or_else(random, |id| *id.as_bytes())
    }
}

/// Takes a lock. Returns false if another process holds it.
///
/// Retries for a moment, because the lock can be held briefly by [`Fs::is_locked`].
fn flock(file: &fs::File, operation: FlockOperation) -> io::Result<bool> {
    for _ in 0..LOCK_TRIES {
        match rustix::fs::flock(file, operation) {
            Ok(()) => return Ok(true),
            Err(rustix::io::Errno::WOULDBLOCK) => std::thread::sleep(LOCK_TRY_EVERY),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(false)
}

/// Returns 16 random bytes from the kernel.
fn random() -> [u8; 16] {
    let mut bytes = [0; 16];
    let mut done = 0;
    while done < bytes.len() {
        let flags = rustix::rand::GetRandomFlags::empty();
        done += rustix::rand::getrandom(&mut bytes[done..], flags)
            .expect("getrandom does not fail once it is seeded");
    }
    bytes
}

/// An `flock` that is released on drop.
#[derive(Debug)]
struct OsLock(fs::File);

impl Lock for OsLock {}

impl Drop for OsLock {
    fn drop(&mut self) {
        // Closing the file is not enough. If another thread starts a program, the child has a copy
        // of the descriptor until it calls exec, and the lock lasts as long as any copy.
        #[expect(clippy::let_underscore_must_use, reason = "closing the file unlocks it later")]
        let _ = rustix::fs::flock(&self.0, FlockOperation::Unlock);
    }
}

#[derive(Debug)]
struct OsFile {
    file: fs::File,
    /// True if the file was opened for direct I/O.
    is_direct: bool,
    calls: Arc<RunningCalls>,
}

impl OsFile {
    /// Reads with direct I/O: whole blocks around the requested range.
    fn read_blocks(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        let skipped = position as usize % DIRECT_BYTES;
        let bytes = (skipped + buf.len()).next_multiple_of(DIRECT_BYTES);
        let mut buffer = vec![0; bytes + DIRECT_BYTES];
        let aligned = buffer.as_ptr().align_offset(DIRECT_BYTES);
        let blocks = &mut buffer[aligned..aligned + bytes];
        // A short read means the end of the file.
        let read = loop {
            match self.file.read_at(blocks, position - skipped as u64) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        let found = read.saturating_sub(skipped).min(buf.len());
        buf[..found].copy_from_slice(&blocks[skipped..skipped + found]);
        Ok(found)
    }
}

impl File for OsFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<()> {
        let mut at = position;
        for chunk in parts.chunks(PARTS_MAX) {
            let _call = self.calls.begin();
            at += write_chunk(&self.file, chunk, at)?;
        }
        Ok(())
    }

    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        let _call = self.calls.begin();
        if self.is_direct {
            match self.read_blocks(buf, position) {
                // The file system accepts the flag but does not support direct reads, or needs
                // larger blocks.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    rustix::fs::fcntl_setfl(&self.file, OFlags::empty())?;
                    self.drop_cache()?;
                    read_at(&self.file, buf, position)
                }
                read => read,
            }
        } else {
            read_at(&self.file, buf, position)
        }
    }

    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        // Allocating first reports a full disk before anything is written.
        let reserve = rustix::fs::FallocateFlags::KEEP_SIZE;
        let call = self.calls.begin();
        match rustix::fs::fallocate(&self.file, reserve, from, to - from) {
            Ok(()) | Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {}
            Err(error) => return Err(error.into()),
        }
        drop(call);
        let mut at = from;
        while at < to {
            let _call = self.calls.begin();
            let n = (to - at).min(ZEROS.len() as u64);
            self.file.write_all_at(&ZEROS[..n as usize], at)?;
            at += n;
        }
        Ok(())
    }

    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        let call = self.calls.begin();
        let extend = rustix::fs::FallocateFlags::empty();
        let reserved = rustix::fs::fallocate(&self.file, extend, from, to - from);
        drop(call);
        match reserved {
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                self.write_zeros(from, to)
            }
            reserved => Ok(reserved?),
        }
    }

    fn sync(&self) -> io::Result<()> {
        let _call = self.calls.begin();
        self.file.sync_data()
    }

    fn has_name(&self) -> io::Result<bool> {
        // After a request for the times of a file, Linux gives its next write an exact time. Each
        // sync would then have a changed inode to write.
        match rustix::fs::statx(&self.file, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
            Ok(status) => Ok(status.stx_nlink > 0),
            // Some sandboxes forbid the call.
            Err(_) => Ok(self.file.metadata()?.nlink() > 0),
        }
    }

    fn drop_cache(&self) -> io::Result<()> {
        Ok(rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed)?)
    }

    fn map(&self, reserve: u64, lease: Arc<()>) -> io::Result<Box<dyn Map>> {
        Ok(Box::new(FileMap::new(&self.file, reserve, lease)?))
    }
}

/// Reads until `buf` is full or the file ends.
fn read_at(file: &fs::File, buf: &mut [u8], position: u64) -> io::Result<usize> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], position + done as u64) {
            Ok(0) => break,
            Ok(n) => done += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// Writes up to [`PARTS_MAX`] parts and returns their total length. Completes short writes.
fn write_chunk(file: &fs::File, parts: &[IoSlice<'_>], position: u64) -> io::Result<u64> {
    let total: usize = parts.iter().map(|part| part.len()).sum();
    let mut written = loop {
        match rustix::io::pwritev(file, parts, position) {
            Ok(n) => break n,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    };
    if written < total {
        let mut at = position + written as u64;
        for part in parts {
            let skip = written.min(part.len());
            written -= skip;
            file.write_all_at(&part[skip..], at)?;
            at += (part.len() - skip) as u64;
        }
    }
    Ok(total as u64)
}
/// Reads a file that does not belong to the storage engine.
///
/// # Errors
/// The system's error.
pub fn read_whole(path: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(path)
}

/// Replaces a small file that does not belong to the storage engine. A crash leaves the old or the
/// new content.
///
/// # Errors
/// The error of the system. The old content stays.
pub fn replace(path: &Path, content: &str) -> io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(format!(".{}.new", std::process::id()));
    let mut file = std::fs::File::create(&new)?;
    io::Write::write_all(&mut file, content.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&new, path)
}

/// Opens a file that does not belong to the storage engine, for appending. Creates it if it is
/// missing.
///
/// # Errors
/// The system's error.
pub fn append_to(path: &Path) -> io::Result<std::fs::File> {
    std::fs::OpenOptions::new().create(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_although_a_child_has_a_copy_of_its_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let file = fs::File::create(&path).unwrap();
        assert!(flock(&file, FlockOperation::NonBlockingLockExclusive).unwrap());
        let _copy = file.try_clone().unwrap();
        assert!(OsFs::new().is_locked(&path).unwrap());
        drop(OsLock(file));
        assert!(OsFs::new().try_lock(&path).unwrap().is_some());
    }
}
