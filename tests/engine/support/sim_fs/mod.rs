//! A simulated disk with the faults of real disks.
//!
//! Every file has two versions in memory: the version in the page cache, and the durable one. A
//! sync makes all written sectors of a file durable. A sync of a directory makes its names durable.
//! In a power failure, the caller chooses which unsynced sectors and names survive.
//!
//! A sync of the whole file system behaves as on XFS with Linux 6.1. Unless a name or a length has
//! changed, its sectors reach only the disk's volatile cache, which the sync of any file flushes.
//!
//! The simulation is deterministic: salts are counters, and the caller chooses what survives a
//! crash.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quipu_engine::storage::fs::{DirEntry, File, Fs, Lock, Map, OpenMode};

use self::disk::{Disk, Faults, Inode, NameChange};

mod disk;

/// Unit of writes that survive a crash or are lost.
pub const SECTOR_BYTES: usize = 512;

/// An in-memory file system with fault injection. Clones share the same disk.
#[derive(Debug, Clone, Default)]
pub struct SimFs {
    disk: Arc<Mutex<Disk>>,
}

/// A write or name change that a power failure may keep or lose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pending {
    /// One dirty sector of a file.
    Sector {
        /// Current or last name of the file.
        path: PathBuf,
        /// Sector number in the file.
        sector: u64,
    },
    /// The increased length of a file.
    Length(PathBuf),
    /// A created, renamed or removed name.
    Name(PathBuf),
}

impl SimFs {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Limits the total size of all files.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock_disk().capacity = bytes;
    }

    /// Limits the number of files, as a file system without free inodes does.
    pub fn set_files_max(&self, files: Option<usize>) {
        self.lock_disk().files_max = files;
    }

    /// Makes one sync fail after `skip` successful ones. Its pages are marked clean without having
    /// been written, as on Linux.
    pub fn fail_sync(&self, skip: u64) {
        self.lock_disk().faults.sync = Some(skip);
    }

    /// Makes one sync of a directory fail after `skip` successful ones.
    pub fn fail_sync_dir(&self, skip: u64) {
        self.lock_disk().faults.sync_dir = Some(skip);
    }

    /// Makes one write fail after `skip` successful ones. Its first `kept` bytes are written.
    pub fn fail_write(&self, skip: u64, kept: usize) {
        self.lock_disk().faults.write = Some((skip, kept));
    }

    /// Limits the number of bytes that one read returns.
    pub fn limit_reads(&self, bytes: Option<usize>) {
        self.lock_disk().faults.read_bytes_max = bytes;
    }

    /// Makes reads of one sector of a file fail.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn make_unreadable(&self, path: &Path, sector: u64) {
        self.lock_disk().file_mut(path).unreadable.insert(sector);
    }

    /// Changes the bytes of a file in memory and on disk. Unsynced writes become durable state.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut disk = self.lock_disk();
        let file = disk.file_mut(path);
        change(Arc::make_mut(&mut file.durable));
        file.seen = file.durable.clone();
        file.dirty.clear();
        file.cached.clear();
    }

    /// Changes bytes of a file in memory and on disk, and keeps unsynced writes unsynced.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn corrupt_silently(&self, path: &Path, change: impl Fn(&mut [u8])) {
        let mut disk = self.lock_disk();
        let file = disk.file_mut(path);
        change(Arc::make_mut(&mut file.durable).as_mut_slice());
        change(Arc::make_mut(&mut file.seen).as_mut_slice());
    }

    /// Returns the durable bytes of a file, or `None` if its name is not durable.
    pub fn durable_bytes(&self, path: &Path) -> Option<Vec<u8>> {
        let disk = self.lock_disk();
        disk.durable.get(path.as_os_str()).map(|id| disk.files[*id].durable.to_vec())
    }

    /// Returns the names of all files as processes see them, sorted.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.lock_disk().seen.keys().map(PathBuf::from).collect()
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.lock_disk().used()
    }

    /// Returns the changes that a power failure could lose now, in a fixed order.
    pub fn pending(&self) -> Vec<Pending> {
        let disk = self.lock_disk();
        let mut pending = Vec::new();
        for file in &disk.files {
            let sector =
                |sector: &u64| Pending::Sector { path: file.path.clone(), sector: *sector };
            pending.extend(file.dirty.iter().map(sector));
            if file.has_grown() {
                pending.push(Pending::Length(file.path.clone()));
            }
        }
        pending.extend(disk.name_changes.iter().map(|change| Pending::Name(change.path.clone())));
        pending
    }

    /// Simulates a power failure. Unsynced changes survive only if `keep` returns true. Locks are
    /// released and the boot id changes. Files that were open must no longer be used.
    pub fn power_cut(&self, mut keep: impl FnMut(&Pending) -> bool) {
        let mut disk = self.lock_disk();
        for file in &mut disk.files {
            file.cut(&mut keep);
        }
        disk.cut_names(&mut keep);
        disk.seen = disk.durable.clone();
        disk.locks.clear();
        disk.boots += 1;
    }

    /// Makes everything durable, as a clean shutdown of the machine does.
    pub fn sync_all(&self) {
        let mut disk = self.lock_disk();
        disk.files.iter_mut().for_each(Inode::write_back);
        disk.commit_journal();
    }

    /// Simulates a process crash. Written data stays in the page cache, and locks are released.
    pub fn process_crash(&self) {
        self.lock_disk().locks.clear();
    }

    /// Returns an independent copy of the disk.
    pub fn fork(&self) -> Self {
        let mut copy = self.lock_disk().clone();
        copy.faults = Faults::default();
        copy.trace = None;
        Self { disk: Arc::new(Mutex::new(copy)) }
    }

    /// Restores the state of a fork. Files that were open at the fork stay open.
    pub fn put_back(&self, fork: &Self) {
        let copy = fork.fork();
        std::mem::swap(&mut *self.lock_disk(), &mut *copy.lock_disk());
    }

    /// Starts to log file operations.
    pub fn start_trace(&self) {
        self.lock_disk().trace = Some(Vec::new());
    }

    /// Returns the operations since the last call or the start of tracing, one per line.
    pub fn take_trace(&self) -> Vec<String> {
        self.lock_disk().trace.replace(Vec::new()).unwrap_or_default()
    }

    fn lock_disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().expect("no holder of the disk panics")
    }
}

impl Fs for SimFs {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.lock_disk();
        disk.dirs.extend(path.ancestors().map(Path::to_path_buf));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let disk = self.lock_disk();
        if !disk.dirs.contains(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let name_in = |path: &Path| {
            let name = path.file_name()?.to_str()?.to_owned();
            (path.parent() == Some(dir)).then_some(name)
        };
        let files = disk.seen.keys().map(Path::new).filter_map(name_in).map(|name| (name, false));
        let dirs = disk.dirs.iter().filter_map(|path| name_in(path).map(|name| (name, true)));
        let mut names: Vec<_> =
            files.chain(dirs).map(|(name, is_dir)| DirEntry { name, is_dir }).collect();
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut disk = self.lock_disk();
        let id = match (disk.seen.get(path.as_os_str()).copied(), mode) {
            (Some(_), OpenMode::Create) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(id), _) => id,
            (None, OpenMode::Create)
                if disk.files_max.is_some_and(|max| disk.seen.len() >= max) =>
            {
                return Err(io::ErrorKind::StorageFull.into());
            }
            (None, OpenMode::Create) => {
                let id = disk.files.len();
                disk.files.push(Inode { path: path.to_path_buf(), ..Inode::default() });
                disk.seen.insert(path.into(), id);
                let change = NameChange { path: path.to_path_buf(), file: Some(id), from: None };
                disk.name_changes.push(change);
                disk.note(|| format!("create {}", path.display()));
                id
            }
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        drop(disk);
        let file = SimFile { disk: self.disk.clone(), id };
        if mode == OpenMode::ReadDisk {
            file.drop_cache()?;
        }
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.lock_disk();
        let Some(id) = disk.seen.remove(from.as_os_str()) else {
            return disk::rename_dir(&mut disk, from, to);
        };
        disk.seen.insert(to.into(), id);
        disk.files[id].path = to.to_path_buf();
        // The old name was never durable, so it can only reappear together with the new one.
        disk.name_changes.retain(|change| change.path != from);
        let from_name = Some(from.to_path_buf());
        disk.name_changes.push(NameChange {
            path: to.to_path_buf(),
            file: Some(id),
            from: from_name,
        });
        disk.note(|| format!("rename {} -> {}", from.display(), to.display()));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.lock_disk();
        disk.seen.remove(path.as_os_str()).ok_or(io::ErrorKind::NotFound)?;
        let change = NameChange { path: path.to_path_buf(), file: None, from: None };
        disk.name_changes.push(change);
        disk.note(|| format!("remove {}", path.display()));
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.lock_disk();
        if disk.seen.keys().any(|file| Path::new(file).starts_with(path)) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        disk.dirs.remove(path);
        disk.gone_dirs.insert(path.to_path_buf());
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.lock_disk();
        disk.note(|| format!("sync-dir {}", dir.display()));
        disk.sync_dir(dir)
    }

    fn sync_filesystem(&self, _path: &Path) -> io::Result<()> {
        let mut disk = self.lock_disk();
        disk.note(|| "sync-filesystem".to_owned());
        for id in 0..disk.files.len() {
            disk.write_back(id)?;
        }
        if !disk.name_changes.is_empty() || disk.files.iter().any(Inode::has_grown) {
            disk.commit_journal();
        }
        Ok(())
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        let disk = self.lock_disk();
        let used = disk.used();
        Ok(disk.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(used)))
    }

    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let mut disk = self.lock_disk();
        if !disk.locks.insert(path.to_path_buf()) {
            return Ok(None);
        }
        let boot = disk.boots;
        Ok(Some(Box::new(SimLock { disk: self.disk.clone(), path: path.to_path_buf(), boot })))
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        Ok(self.lock_disk().locks.contains(path))
    }

    fn salt(&self) -> [u8; 16] {
        let mut disk = self.lock_disk();
        disk.salts += 1;
        u128::from(disk.salts).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835).to_le_bytes()
    }

    fn boot_id(&self) -> [u8; 16] {
        u128::from(self.lock_disk().boots + 1).to_le_bytes()
    }
}

#[derive(Debug)]
struct SimLock {
    disk: Arc<Mutex<Disk>>,
    path: PathBuf,
    boot: u64,
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut disk = self.disk.lock().expect("no holder of the disk panics");
        if disk.boots == self.boot {
            disk.locks.remove(&self.path);
        }
    }
}

#[derive(Debug)]
struct SimFile {
    disk: Arc<Mutex<Disk>>,
    id: usize,
}

impl SimFile {
    fn with<T>(&self, act: impl FnOnce(&mut Disk, usize) -> T) -> T {
        act(&mut self.disk.lock().expect("no holder of the disk panics"), self.id)
    }
}

impl File for SimFile {
    fn length(&self) -> io::Result<u64> {
        self.with(|disk, id| Ok(disk.files[id].seen.len() as u64))
    }

    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        self.with(|disk, id| {
            disk.note_file(id, |name| format!("write {name} {position}+{}", bytes.len()));
            disk.write(id, &bytes, position)
        })
    }

    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.with(|disk, id| {
            let file = &disk.files[id];
            let start = (position as usize).min(file.seen.len());
            let len = buf.len().min(file.seen.len() - start);
            let len = len.min(disk.faults.read_bytes_max.unwrap_or(len));
            file.check_readable(start, len)?;
            buf[..len].copy_from_slice(&file.seen[start..start + len]);
            Ok(len)
        })
    }

    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        self.with(|disk, id| {
            disk.note_file(id, |name| format!("zero {name} {from}..{to}"));
            disk.write(id, &vec![0; (to - from) as usize], from)
        })
    }

    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        self.write_zeros(from, to)
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|disk, id| {
            disk.note_file(id, |name| format!("sync {name}"));
            disk.write_back(id)?;
            disk.flush_cache();
            disk.files[id].persist_length();
            Ok(())
        })
    }

    fn has_name(&self) -> io::Result<bool> {
        self.with(|disk, id| Ok(disk.seen.values().any(|named| *named == id)))
    }

    fn drop_cache(&self) -> io::Result<()> {
        // Dirty pages stay, clean pages are read again. After a failed sync, this returns the old
        // content.
        self.with(|disk, id| {
            let file = &mut disk.files[id];
            if file.dirty.is_empty() && file.seen.len() <= file.durable.len() {
                file.seen = file.durable.clone();
                return Ok(());
            }
            let mut fresh = file.durable.to_vec();
            fresh.resize(file.seen.len().max(fresh.len()), 0);
            for sector in &file.dirty {
                let start = *sector as usize * SECTOR_BYTES;
                let end = (start + SECTOR_BYTES).min(file.seen.len());
                fresh[start..end].copy_from_slice(&file.seen[start..end]);
            }
            file.seen = fresh.into();
            Ok(())
        })
    }

    fn map(&self, _reserve: u64, lease: Arc<()>) -> io::Result<Box<dyn Map>> {
        let file = SimFile { disk: self.disk.clone(), id: self.id };
        Ok(Box::new(SimMap { file, _lease: lease }))
    }
}

#[derive(Debug)]
struct SimMap {
    file: SimFile,
    /// Kept only for the owner of the file: slices of this mapping are copies.
    _lease: Arc<()>,
}

impl Map for SimMap {
    fn slice(&self, position: u64, len: usize) -> Bytes {
        let start = position as usize;
        self.file.with(|disk, id| Bytes::copy_from_slice(&disk.files[id].seen[start..start + len]))
    }

    fn is_resident(&self, position: u64, len: usize) -> bool {
        self.populate(position, len).is_ok()
    }

    fn populate(&self, position: u64, len: usize) -> io::Result<bool> {
        self.file.with(|disk, id| disk.files[id].check_readable(position as usize, len))?;
        Ok(true)
    }
}
