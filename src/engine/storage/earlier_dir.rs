//! A data directory whose level is below [`Level::FIRST`], while the migration checks it.

use std::path::Path;

use bytes::Bytes;
use quipu_protocol::types::{Level, LogId};

use super::dir::{LOCK, lock, read_marker, write_marker};
use super::error::{Error, IoContext as _, Result};
use super::fs::Fs;
use super::journal::{Journal, RecordKind};

/// A directory that no process uses. Only [`Self::finish`] changes it.
#[derive(Debug)]
pub(crate) struct EarlierDir<'a> {
    fs: &'a dyn Fs,
    root: &'a Path,
}

impl<'a> EarlierDir<'a> {
    /// Returns `None` if `root` is empty or needs no migration.
    ///
    /// # Errors
    /// As [`DataDir::open`](super::DataDir::open).
    pub(crate) fn open(fs: &'a dyn Fs, root: &'a Path) -> Result<Option<Self>> {
        if read_marker(fs, root)?.is_none_or(|level| level >= Level::FIRST) {
            return Ok(None);
        }
        // Taking the lock could create its file.
        let lock_path = root.join(LOCK);
        if fs.is_locked(&lock_path).at("look at", &lock_path)? {
            return Err(Error::InUse { path: root.to_path_buf() });
        }
        Ok(Some(Self { fs, root }))
    }

    /// Returns the identity of the node, as the journal stores it.
    ///
    /// # Errors
    /// [`Error::JournalLost`], or the system's error.
    pub(crate) fn identity(&self) -> Result<Option<Bytes>> {
        let journal = Journal::read(self.fs, &self.root.join("meta"))?;
        let key = (LogId::NIL, RecordKind::Identity);
        Ok(journal.and_then(|mut journal| journal.records.remove(&key)))
    }

    /// Raises the level of the directory to [`Level::FIRST`].
    ///
    /// # Errors
    /// [`Error::InUse`], or the system's error.
    pub(crate) fn finish(self) -> Result<()> {
        let _lock = lock(self.fs, self.root)?;
        write_marker(self.fs, self.root, Level::FIRST)
    }
}
