//! Spare segment files: old segments that retention has retired, for new segments.
//!
//! A file that was written in full before is synced about 1.5 times faster than a growing one. Its
//! old content does not matter, because a new segment has a new salt. If free space is low, there
//! are no spare files.
//!
//! # Invariants
//! * A file with another hard link is never reused, because that would overwrite an operator's
//!   backup.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::{self, Thread};

use super::context::Context;
use super::error::{IoContext as _, Result};
use super::fs::Fs;

/// The spare segment files of a data directory.
#[derive(Debug)]
pub(super) struct SegmentPool {
    context: Arc<Context>,
    dir: PathBuf,
    /// Limit for their total size. The limit is in bytes, so that logs with short segments get
    /// enough files if many of them fill up at once.
    bytes_max: u64,
    state: Mutex<State>,
    /// The maintenance thread.
    cleaner: OnceLock<Thread>,
}

#[derive(Debug, Default)]
struct State {
    ready: VecDeque<(PathBuf, u64)>,
    next_number: u64,
    /// True if an append did not get enough space.
    is_short: bool,
}

/// Files that become available for reuse once their directories are synced.
#[derive(Debug, Default)]
pub(super) struct RecycledFiles {
    files: Vec<(PathBuf, u64)>,
    /// Previous directories of the files.
    dirs: BTreeSet<PathBuf>,
}

impl SegmentPool {
    /// Opens the directory and deletes files left by an earlier process: unfinished ones, and
    /// segments without a final name.
    pub(super) fn open(context: &Arc<Context>) -> Result<Self> {
        let fs = &*context.fs;
        let dir = context.root.join("spare");
        fs.create_dir_all(&dir).at("create", &dir)?;
        for entry in fs.list(&dir).at("list", &dir)? {
            let path = dir.join(&entry.name);
            fs.remove_file(&path).at("remove", &path)?;
        }
        let bytes_max = context.config.spare_segments_max as u64 * context.config.segment_bytes;
        let context = context.clone();
        Ok(Self { context, dir, bytes_max, state: Mutex::default(), cleaner: OnceLock::new() })
    }

    /// Returns a file of exactly `bytes`, if there is one. Prefers the most recently used file,
    /// which is most likely in memory.
    pub(super) fn take(&self, bytes: u64) -> Option<PathBuf> {
        let mut state = self.lock();
        let at = state.ready.iter().rposition(|(_, len)| *len == bytes)?;
        let (path, len) = state.ready.remove(at)?;
        assert_eq!(len, bytes, "the file must have the requested length");
        Some(path)
    }

    /// Returns an unused file to the pool.
    pub(super) fn return_unused(&self, path: PathBuf, bytes: u64) {
        self.lock().ready.push_back((path, bytes));
    }

    /// Returns a path for a new file in the pool's directory.
    pub(super) fn new_path(&self) -> PathBuf {
        let mut state = self.lock();
        state.next_number += 1;
        self.dir.join(format!("{:08}.spare", state.next_number))
    }

    /// Wakes the maintenance thread.
    pub(super) fn wake_cleaner(&self) {
        self.cleaner.get().inspect(|thread| thread.unpark());
    }

    /// Registers the calling thread for [`Self::wake_cleaner`].
    pub(super) fn set_cleaner(&self) {
        #[expect(clippy::let_underscore_must_use, reason = "a directory has only one cleaner")]
        let _ = self.cleaner.set(thread::current());
    }

    /// Deletes all files if disk space is short.
    ///
    /// # Errors
    /// The system's error.
    pub(super) fn free_space(&self) -> Result<()> {
        let is_short = std::mem::take(&mut self.lock().is_short);
        if !is_short && self.context.check_free_space(0).is_ok() {
            return Ok(());
        }
        self.clear()
    }

    /// Deletes all files.
    ///
    /// # Errors
    /// The system's error.
    pub(super) fn clear(&self) -> Result<()> {
        let ready = std::mem::take(&mut self.lock().ready);
        remove_files(&*self.context.fs, ready)
    }

    /// Moves the file `from` of `bytes` to the pool. It cannot be reused before
    /// [`Self::add_recycled`]. Returns false and leaves the file in place if the pool is full or
    /// free space is low.
    ///
    /// # Errors
    /// The system's error. The file is still in place.
    pub(super) fn recycle(
        &self,
        from: &Path,
        bytes: u64,
        recycled: &mut RecycledFiles,
    ) -> Result<bool> {
        if !self.make_space(bytes, recycled)? {
            return Ok(false);
        }
        let path = self.new_path();
        match self.context.fs.rename(from, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            renamed => renamed.at("rename", from)?,
        }
        // DURABILITY: a backup has the file, too. From here on, no backup finds it.
        if self.context.fs.is_linked(&path).at("inspect", &path)? {
            self.context.fs.remove_file(&path).at("remove", &path)?;
            return Ok(true);
        }
        recycled.files.push((path, bytes));
        recycled.dirs.insert(from.parent().unwrap_or(Path::new(".")).to_path_buf());
        Ok(true)
    }

    /// Adds recycled files to the pool. Syncs their common directory once for all.
    ///
    /// DURABILITY: all directories are synced before the files can be reused. So after a crash, an
    /// old name never leads to new content.
    ///
    /// # Errors
    /// A failed directory sync: the data directory takes no more writes.
    pub(super) fn add_recycled(&self, recycled: RecycledFiles) -> Result<()> {
        if recycled.files.is_empty() {
            return Ok(());
        }
        for dir in std::iter::once(&self.dir).chain(&recycled.dirs) {
            self.context.sync_dir(dir)?;
        }
        self.lock().ready.extend(recycled.files);
        Ok(())
    }

    /// Makes space for a file of `bytes` and returns true, or returns false if the pool is full.
    /// Files of other lengths are deleted if needed, because lengths that are no longer requested
    /// would otherwise fill the pool.
    fn make_space(&self, bytes: u64, recycled: &RecycledFiles) -> Result<bool> {
        let mut state = self.lock();
        let taken: u64 = state.ready.iter().chain(&recycled.files).map(|(_, len)| len).sum();
        let ready = state.ready.iter().map(|(_, len)| *len);
        let of_others: u64 = ready.filter(|len| *len != bytes).sum();
        let mut excess = (taken + bytes).saturating_sub(self.bytes_max);
        if excess > of_others || self.context.check_free_space(taken - excess + bytes).is_err() {
            return Ok(false);
        }
        let (others, kept) = std::mem::take(&mut state.ready).into_iter().partition(|(_, len)| {
            let is_removed = excess > 0 && *len != bytes;
            excess = excess.saturating_sub(if is_removed { *len } else { 0 });
            is_removed
        });
        state.ready = kept;
        drop(state);
        remove_files(&*self.context.fs, others).map(|()| true)
    }

    /// Records that an append did not get enough space.
    pub(super) fn note_shortage(&self) {
        self.lock().is_short = true;
        self.wake_cleaner();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of the pool panics")
    }
}

/// Deletes files of the pool. Returns the first error.
fn remove_files(fs: &dyn Fs, files: VecDeque<(PathBuf, u64)>) -> Result<()> {
    let remove = |(path, _): (PathBuf, u64)| fs.remove_file(&path).at("remove", &path);
    files.into_iter().map(remove).fold(Ok(()), Result::and)
}
