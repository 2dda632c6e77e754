//! State of the simulated disk: the page cache and the durable data.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Pending, SECTOR_BYTES};

/// File numbers by path. Whole strings are compared faster than the components of paths.
pub(super) type Names = BTreeMap<OsString, usize>;

#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) files: Vec<Inode>,
    pub(super) seen: Names,
    pub(super) durable: Names,
    /// Name changes whose directory was not synced yet, oldest first.
    pub(super) name_changes: Vec<NameChange>,
    pub(super) dirs: BTreeSet<PathBuf>,
    /// Removed directories whose parent directory was not synced yet.
    pub(super) gone_dirs: BTreeSet<PathBuf>,
    pub(super) locks: BTreeSet<PathBuf>,
    pub(super) salts: u64,
    pub(super) boots: u64,
    pub(super) capacity: Option<u64>,
    /// Maximum number of files.
    pub(super) files_max: Option<usize>,
    pub(super) faults: Faults,
    /// Log of file operations, if tracing is on.
    pub(super) trace: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Inode {
    pub(super) path: PathBuf,
    /// Copies of the disk share unchanged content.
    pub(super) seen: Arc<Vec<u8>>,
    pub(super) durable: Arc<Vec<u8>>,
    /// The sectors that a power failure can lose.
    pub(super) dirty: BTreeSet<u64>,
    /// Those of them that are in the disk's volatile cache.
    pub(super) cached: BTreeSet<u64>,
    pub(super) unreadable: BTreeSet<u64>,
}

#[derive(Debug, Clone)]
pub(super) struct NameChange {
    pub(super) path: PathBuf,
    pub(super) file: Option<usize>,
    /// The old name of a rename. After a crash, the file has at least one of the two names, and may
    /// have both.
    pub(super) from: Option<PathBuf>,
}

/// Injected faults. Counters count down: `Some(0)` makes the next call fail.
#[derive(Debug, Clone, Default)]
pub(super) struct Faults {
    pub(super) sync: Option<u64>,
    pub(super) sync_dir: Option<u64>,
    pub(super) write: Option<(u64, usize)>,
    /// Reads return at most this many bytes.
    pub(super) read_bytes_max: Option<usize>,
}

impl Disk {
    pub(super) fn file_mut(&mut self, path: &Path) -> &mut Inode {
        let id = *self
            .seen
            .get(path.as_os_str())
            .unwrap_or_else(|| panic!("no file {}", path.display()));
        &mut self.files[id]
    }

    pub(super) fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(line());
        }
    }

    /// Adds a line about a file to the trace.
    pub(super) fn note_file(&mut self, id: usize, line: impl FnOnce(&str) -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(line(&self.files[id].path.to_string_lossy()));
        }
    }

    pub(super) fn apply_durably(&mut self, change: &NameChange) {
        match change.file {
            Some(id) => self.durable.insert(change.path.clone().into(), id),
            None => self.durable.remove(change.path.as_os_str()),
        };
        if let Some(from) = &change.from {
            self.durable.remove(from.as_os_str());
        }
    }

    /// Syncs a directory, unless the call has to fail.
    pub(super) fn sync_dir(&mut self, dir: &Path) -> io::Result<()> {
        let left = self.faults.sync_dir.take();
        self.faults.sync_dir = left.and_then(|left| left.checked_sub(1));
        if left == Some(0) {
            return Err(io::Error::other("injected sync error"));
        }
        self.sync_names(dir);
        Ok(())
    }

    /// Makes the name changes in `dir` durable. For a rename out of another directory, the old name
    /// stays until that directory is synced, too. The removal of a subdirectory includes all names
    /// in it.
    pub(super) fn sync_names(&mut self, dir: &Path) {
        let gone = std::mem::take(&mut self.gone_dirs);
        let (gone, later) = gone.into_iter().partition(|path| path.parent() == Some(dir));
        self.gone_dirs = later;
        let gone: BTreeSet<PathBuf> = gone;
        let is_in = |path: &Path| {
            path.parent() == Some(dir) || path.parent().is_some_and(|parent| gone.contains(parent))
        };
        for mut change in std::mem::take(&mut self.name_changes) {
            let from = change.from.clone();
            if is_in(&change.path) && from.as_deref().is_some_and(|from| !is_in(from)) {
                change.from = None;
                self.apply_durably(&change);
                let path = from.expect("the condition requires an old name");
                if self.durable.contains_key(path.as_os_str()) {
                    self.name_changes.push(NameChange { path, file: None, from: None });
                }
            } else if is_in(&change.path) || from.as_deref().is_some_and(is_in) {
                self.apply_durably(&change);
            } else {
                self.name_changes.push(change);
            }
        }
    }

    /// Applies the name changes that survive a power failure. `keep` decides for each of them.
    pub(super) fn cut_names(&mut self, keep: &mut impl FnMut(&Pending) -> bool) {
        for mut change in std::mem::take(&mut self.name_changes) {
            if !keep(&Pending::Name(change.path.clone())) {
                continue;
            }
            change.from = change.from.filter(|from| keep(&Pending::Name(from.clone())));
            self.apply_durably(&change);
        }
    }

    pub(super) fn used(&self) -> u64 {
        let ids: BTreeSet<usize> = self.seen.values().copied().collect();
        ids.into_iter().map(|id| self.files[id].seen.len() as u64).sum()
    }

    /// Returns true if there is space to make file `id` `len` bytes long.
    pub(super) fn has_room(&self, id: usize, len: u64) -> bool {
        let growth = len.saturating_sub(self.files[id].seen.len() as u64);
        growth == 0 || self.capacity.is_none_or(|capacity| self.used() + growth <= capacity)
    }

    pub(super) fn write(&mut self, id: usize, bytes: &[u8], position: u64) -> io::Result<()> {
        if !self.has_room(id, position + bytes.len() as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let (kept, failed) = match &mut self.faults.write {
            Some((0, kept)) => (bytes.len().min(*kept), true),
            Some((skip, _)) => {
                *skip -= 1;
                (bytes.len(), false)
            }
            None => (bytes.len(), false),
        };
        self.files[id].write(&bytes[..kept], position);
        if failed {
            self.faults.write = None;
            return Err(io::Error::other("injected write error"));
        }
        Ok(())
    }

    /// Writes the dirty sectors of a file to the disk's cache, unless the call has to fail.
    pub(super) fn write_back(&mut self, id: usize) -> io::Result<()> {
        let failed = match &mut self.faults.sync {
            Some(0) => {
                self.faults.sync = None;
                true
            }
            Some(skip) => {
                *skip -= 1;
                false
            }
            None => false,
        };
        let file = &mut self.files[id];
        if failed {
            file.dirty.clone_from(&file.cached);
            return Err(io::Error::other("injected sync error"));
        }
        file.write_back();
        Ok(())
    }

    /// Makes the sectors in the disk's cache durable.
    pub(super) fn flush_cache(&mut self) {
        for file in self.files.iter_mut().filter(|file| !file.cached.is_empty()) {
            for sector in std::mem::take(&mut file.cached) {
                file.dirty.remove(&sector);
                file.persist_sector(sector);
            }
        }
    }

    /// Makes all names and lengths durable, and the sectors in the disk's cache.
    pub(super) fn commit_journal(&mut self) {
        self.flush_cache();
        self.files.iter_mut().for_each(Inode::persist_length);
        for change in std::mem::take(&mut self.name_changes) {
            self.apply_durably(&change);
        }
    }
}

impl Inode {
    pub(super) fn write(&mut self, bytes: &[u8], position: u64) {
        if bytes.is_empty() {
            return;
        }
        let start = position as usize;
        let end = start + bytes.len();
        let seen = Arc::make_mut(&mut self.seen);
        if seen.len() < end {
            seen.resize(end, 0);
        }
        seen[start..end].copy_from_slice(bytes);
        self.dirty.extend((start / SECTOR_BYTES) as u64..=((end - 1) / SECTOR_BYTES) as u64);
    }

    pub(super) fn write_back(&mut self) {
        self.cached.clone_from(&self.dirty);
    }

    pub(super) fn has_grown(&self) -> bool {
        self.seen.len() > self.durable.len()
    }

    pub(super) fn persist_length(&mut self) {
        if self.has_grown() {
            Arc::make_mut(&mut self.durable).resize(self.seen.len(), 0);
        }
    }

    fn persist_sector(&mut self, sector: u64) {
        let start = sector as usize * SECTOR_BYTES;
        let end = (start + SECTOR_BYTES).min(self.seen.len());
        let durable = Arc::make_mut(&mut self.durable);
        if durable.len() < end {
            durable.resize(end, 0);
        }
        durable[start..end].copy_from_slice(&self.seen[start..end]);
    }

    /// Makes the sectors selected by `keep` durable and drops the rest.
    pub(super) fn cut(&mut self, keep: &mut impl FnMut(&Pending) -> bool) {
        for sector in std::mem::take(&mut self.dirty) {
            if keep(&Pending::Sector { path: self.path.clone(), sector }) {
                self.persist_sector(sector);
            }
        }
        self.cached.clear();
        if self.has_grown() && keep(&Pending::Length(self.path.clone())) {
            self.persist_length();
        }
        self.seen = self.durable.clone();
    }

    pub(super) fn check_readable(&self, start: usize, len: usize) -> io::Result<()> {
        let sectors =
            (start / SECTOR_BYTES) as u64..=((start + len.max(1) - 1) / SECTOR_BYTES) as u64;
        if self.unreadable.range(sectors).next().is_some() {
            return Err(io::Error::other("injected read error"));
        }
        Ok(())
    }
}

/// Moves every file below a directory. The change is durable at once, which is sufficient for
/// quarantine.
pub(super) fn rename_dir(disk: &mut Disk, from: &Path, to: &Path) -> io::Result<()> {
    if !disk.dirs.remove(from) {
        return Err(io::ErrorKind::NotFound.into());
    }
    disk.dirs.insert(to.to_path_buf());
    let moved = |names: &Names| {
        let new_name = |path: &OsString| {
            let rest = Path::new(path).strip_prefix(from);
            rest.map_or_else(|_| path.clone(), |rest| to.join(rest).into())
        };
        names.iter().map(|(path, id)| (new_name(path), *id)).collect()
    };
    disk.seen = moved(&disk.seen);
    disk.durable = moved(&disk.durable);
    Ok(())
}
