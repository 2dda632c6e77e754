//! The redo log: makes the small appends of many logs durable with one sync.
//!
//! Each log has files of its own. If 100 partitions get one record each, syncing their segments
//! costs 100 writes to the disk, and each record waits for all of them. So a round of syncs copies
//! the new bytes of these segments into one file, the redo log, and syncs only that file. The
//! segments have the bytes in the page cache, where readers find them.
//!
//! The redo log has two files. When one is full, rounds continue in the other one, and the
//! maintenance thread [reclaims](RedoLog::reclaim) the full one: it syncs the segments, and then
//! empties the file. If both files or the disk are full, rounds sync the segments themselves.
//!
//! An emptied file keeps its bytes until new frames or [`RedoLog::erase`] overwrite them.
//!
//! After a crash, the replay writes the bytes into the segments again before any log is opened. So
//! the recovery of a log cannot tell which file was synced, and knows nothing of the redo log.
//!
//! Invariants:
//! * A frame is only written for a segment that has its final name, durably.
//! * A file is emptied or deleted only after the segments of its frames were synced.
//! * While a file can have frames, the journal has the number of files. So a lost file is noticed.
//! * The bytes of a frame never change in its segment, so a replay can be repeated, in any order.
//!   Only the recovery of a log can erase bytes, and no frame of that log exists then.
//! * No frames of a log remain when it is opened or quarantined. Otherwise, a replay could
//!   overwrite newer entries or fail to find the log.
//!
//! Read next: `format.rs` for the files, `replay.rs` for the start after a crash.

use std::collections::{BTreeMap, VecDeque};
use std::io::IoSlice;
use std::mem;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use quipu_protocol::types::LogId;

use self::format::{FileSalt, SegmentId};
pub(super) use self::replay::Frames;
use self::replay::replay;
use super::context::Context;
use super::error::{IoContext as _, Result};
use super::fs::{File, OpenMode, read_exact_at};
use super::journal::{Change, Journal, RecordKind};
use super::segment::{OpenFile, Segment, Unsynced};

mod format;
mod replay;

/// Name of the directory with the files.
const DIR: &str = "redo";
/// Name of the file with which an operator lets a node start although files are lost.
const ACCEPT_LOSS: &str = "accept-loss";
const FILES: usize = 2;

/// The work of the redo log since the start of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RedoCounts {
    /// Bytes that were written to the redo log.
    pub written_bytes: u64,
    /// Rounds that synced their segments, because the redo log had no space.
    pub bypasses: u64,
}

/// The redo log of a data directory. Can be used from any thread.
#[derive(Debug)]
pub(super) struct RedoLog {
    context: Arc<Context>,
    /// Held while files are reclaimed. Taken before `files`.
    reclaiming: Mutex<()>,
    /// Held during a write and its sync. Lacks the files that are being reclaimed.
    files: Mutex<Files>,
    written_bytes: AtomicU64,
    bypasses: AtomicU64,
}

#[derive(Debug, Default)]
struct Files {
    /// The first file gets the next frames. The others are empty.
    writable: VecDeque<RedoFile>,
    full: Vec<RedoFile>,
}

#[derive(Debug)]
struct RedoFile {
    file: Arc<dyn File>,
    salt: FileSalt,
    /// Position of the next frame.
    position: u64,
    /// The file has only zeros from this position on.
    used_end: u64,
    /// Length of the file.
    allocated: u64,
    /// The segments of the frames. The references are weak, so that the redo log keeps no file from
    /// being closed, deleted or reused.
    segments: BTreeMap<SegmentId, (Weak<Segment>, Weak<OpenFile>)>,
}

impl RedoLog {
    /// Replays the files of the previous process, and replaces them with empty ones.
    ///
    /// # Errors
    /// As [`Frames::read`]. The next call repeats the replay.
    pub(super) fn open(context: &Arc<Context>, journal: &Journal) -> Result<Self> {
        let recorded = journal.get(LogId::NIL, RecordKind::RedoFiles);
        replay(context, &Frames::read(&*context.fs, &context.root, recorded.as_ref())?)?;
        let dir = context.root.join(DIR);
        context.fs.create_dir_all(&dir).at("create", &dir)?;
        delete_files(context, journal)?;
        let mut files = Files::default();
        for _ in 0..FILES {
            match RedoFile::create(context) {
                Ok(file) => files.writable.push_back(file),
                // A node must start on a full disk.
                Err(error) if error.is_full() => {
                    tracing::warn!(%error, "small appends are slower until the next start");
                }
                Err(error) => return Err(error),
            }
        }
        // DURABILITY: the old files are gone before the recovery of a log can erase bytes. The new
        // ones have their names and their record before they get frames.
        context.sync_dir(&dir)?;
        context.sync_dir(&context.root)?;
        record_files(journal, Some(files.writable.len() as u8))?;
        Ok(Self {
            context: context.clone(),
            reclaiming: Mutex::default(),
            files: Mutex::new(files),
            written_bytes: AtomicU64::new(0),
            bypasses: AtomicU64::new(0),
        })
    }

    /// Makes the bytes of several segments durable with one write and one sync. Returns false if
    /// that is not possible now: the caller must sync the segments instead.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub(super) fn append(&self, appends: &[&Unsynced]) -> Result<bool> {
        let bytes: u64 = appends.iter().map(|append| format::frame_bytes(&append.positions)).sum();
        let mut files = self.lock_files();
        self.context.failure.check()?;
        let Some(file) = files.with_space_for(bytes, &self.context)? else {
            self.bypasses.fetch_add(1, Ordering::Relaxed);
            return Ok(false);
        };
        let mut frames = Vec::with_capacity(bytes as usize);
        for Unsynced { segment, open, positions, .. } in appends {
            let id = SegmentId::of(segment.header());
            let read = |content: &mut [u8]| read_exact_at(&*open.file, content, positions.start);
            if format::encode_frame(&mut frames, file.salt, id, positions, read).is_err() {
                // The sync of the segment shows whether the disk has failed.
                return Ok(false);
            }
            let references = || (Arc::downgrade(segment), Arc::downgrade(open));
            file.segments.entry(id).or_insert_with(references);
        }
        file.write_durably(&frames, &self.context)?;
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(true)
    }

    /// Returns true if a file waits for [`Self::reclaim`].
    pub(super) fn has_full_file(&self) -> bool {
        !self.lock_files().full.is_empty()
    }

    /// Syncs the segments of the full files, and makes these files writable again. Rounds continue
    /// in the other file meanwhile.
    ///
    /// # Errors
    /// Any error is final: the data directory takes no more writes.
    pub(super) fn reclaim(&self) -> Result<()> {
        self.reclaim_with(|_| false)
    }

    /// Removes all frames of a log, after syncing their segments.
    ///
    /// DURABILITY: a replay does not find the segments of a log that has moved, and would undo the
    /// changes of its recovery. So this must be called before a log is moved or opened.
    ///
    /// # Errors
    /// As [`Self::reclaim`].
    pub(super) fn release(&self, log: LogId) -> Result<()> {
        self.reclaim_with(|file| file.segments.keys().any(|segment| segment.log == log))
    }

    /// Reclaims the full files, and the writable one if `is_needed` returns true for it.
    fn reclaim_with(&self, is_needed: impl Fn(&RedoFile) -> bool) -> Result<()> {
        let _reclaiming = self.reclaiming.lock().expect("no thread panics with the lock");
        let mut files = self.lock_files();
        if files.writable.front().is_some_and(is_needed) {
            files.switch();
        }
        let full = mem::take(&mut files.full);
        drop(files);
        for mut file in full {
            file.sync_segments(&self.context)?;
            file.empty(&self.context)?;
            self.lock_files().writable.push_back(file);
        }
        self.context.failure.check()
    }

    /// Empties each file that has had frames, and overwrites their bytes. Rounds continue in the
    /// other file meanwhile.
    ///
    /// # Errors
    /// Any error is final, unless the disk is full.
    pub(super) fn erase(&self) -> Result<()> {
        let _reclaiming = self.reclaiming.lock().expect("no thread panics with the lock");
        // The current file comes last, so that the rounds change their file only once.
        let used: Vec<_> = {
            let Files { writable, full } = &*self.lock_files();
            let files = full.iter().chain(writable.iter().rev());
            files.filter(|file| file.used_end > 0).map(|file| file.salt).collect()
        };
        for salt in used {
            let mut file = self.lock_files().remove(salt);
            // DURABILITY: the segments have the bytes of all frames, and the file has another salt,
            // durably, before any byte is overwritten. A crash then leaves no frame that counts.
            file.sync_segments(&self.context)?;
            file.empty(&self.context)?;
            let erased = file.erase(&self.context);
            self.lock_files().writable.push_back(file);
            erased?;
        }
        Ok(())
    }

    /// Syncs the segments of all frames, and deletes the files. So a directory that was closed has
    /// all entries in its segments.
    ///
    /// # Errors
    /// The system's error. The next open replays the files if that is still needed.
    pub(super) fn close(&self, journal: &Journal) -> Result<()> {
        let _reclaiming = self.reclaiming.lock().expect("no thread panics with the lock");
        let Files { writable, full } = mem::take(&mut *self.lock_files());
        for file in full.into_iter().chain(writable) {
            file.sync_segments(&self.context)?;
        }
        delete_files(&self.context, journal)
    }

    pub(super) fn counts(&self) -> RedoCounts {
        RedoCounts {
            written_bytes: self.written_bytes.load(Ordering::Relaxed),
            bypasses: self.bypasses.load(Ordering::Relaxed),
        }
    }

    fn lock_files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().expect("no thread panics with the lock")
    }
}

impl Files {
    /// Returns the file that can take `bytes` more, if there is one.
    fn with_space_for(&mut self, bytes: u64, context: &Context) -> Result<Option<&mut RedoFile>> {
        while let Some(file) = self.writable.front_mut() {
            if file.allocate(bytes, context)? {
                return Ok(self.writable.front_mut());
            }
            if file.position == 0 {
                // Another empty file would not have more space.
                break;
            }
            self.switch();
        }
        Ok(None)
    }

    /// Removes the file with a salt. The caller holds the lock under which salts change.
    fn remove(&mut self, salt: FileSalt) -> RedoFile {
        if let Some(at) = self.full.iter().position(|file| file.salt == salt) {
            return self.full.remove(at);
        }
        let at = self.writable.iter().position(|file| file.salt == salt);
        at.and_then(|at| self.writable.remove(at)).expect("a file is either full or writable")
    }

    /// Ends the writes to the current file.
    fn switch(&mut self) {
        self.full.extend(self.writable.pop_front());
    }
}

impl RedoFile {
    fn create(context: &Context) -> Result<Self> {
        let salt = FileSalt::random(&*context.fs);
        let path = context.root.join(DIR).join(salt.file_name());
        let file = context.fs.open(&path, OpenMode::Create).at("create", &path)?;
        Ok(Self { file, salt, position: 0, used_end: 0, allocated: 0, segments: BTreeMap::new() })
    }

    fn path(&self, context: &Context) -> PathBuf {
        context.root.join(DIR).join(self.salt.file_name())
    }

    /// Extends the file so that `bytes` more fit. Returns false if the file or the disk is full.
    ///
    /// The new space is filled with zeros, because a sync is only fast if it changes no extents.
    fn allocate(&mut self, bytes: u64, context: &Context) -> Result<bool> {
        let config = &context.config;
        let end = self.position + bytes;
        // The nodes of a cluster get the same bytes. With the same limit, all of them would sync
        // their segments at the same time, and no majority would have a fast disk meanwhile.
        let limit = config.redo_file_bytes - self.salt.up_to(config.redo_file_bytes / 2);
        if end > limit {
            return Ok(false);
        }
        if end <= self.allocated {
            return Ok(true);
        }
        let length = config.next_length(self.allocated).clamp(end, config.redo_file_bytes);
        if context.check_free_space(length - self.allocated).is_err() {
            return Ok(false);
        }
        match self.file.write_zeros(self.allocated, length).at("extend", &self.path(context)) {
            Ok(()) => self.allocated = length,
            Err(error) if error.is_full() => return Ok(false),
            Err(error) => {
                context.failure.set(&error);
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Appends frames, for which the file has space, and syncs them.
    fn write_durably(&mut self, frames: &[u8], context: &Context) -> Result<()> {
        let end = self.position + frames.len() as u64;
        assert!(end <= self.allocated, "frames end at {end}, after the end of the file");
        let fail = |operation, error| context.fail(operation, &self.path(context), error);
        let parts = [IoSlice::new(frames)];
        self.file.write_at(&parts, self.position).map_err(|error| fail("write", error))?;
        self.file.sync().map_err(|error| fail("sync", error))?;
        // DURABILITY: the sync of a file that another program has deleted succeeds, too.
        if self.file.has_name().is_ok_and(|has_name| !has_name) {
            return Err(context.fail_removed(&self.path(context)));
        }
        self.position = end;
        self.used_end = self.used_end.max(end);
        Ok(())
    }

    /// Makes the bytes of all frames durable in their segments.
    fn sync_segments(&self, context: &Context) -> Result<()> {
        let upgrade = |(segment, open): &(Weak<Segment>, Weak<OpenFile>)| {
            Some((segment.upgrade()?, open.upgrade()?))
        };
        match self.segments.values().map(upgrade).collect::<Option<Vec<_>>>() {
            Some(all_open) if all_open.len() < context.config.syncfs_threshold => {
                all_open.iter().try_for_each(|(segment, open)| segment.sync_file(open))?;
            }
            // DURABILITY: a new descriptor can miss a write error from the time when its file was
            // closed. `syncfs` reports that error.
            _ => context.sync_filesystem()?,
        }
        // DURABILITY: if another thread has got a write error, the calls above did not get it.
        context.failure.check()
    }

    /// Makes all frames invalid, by giving the file another salt.
    ///
    /// DURABILITY: the new name is durable before the file gets frames with that salt.
    fn empty(&mut self, context: &Context) -> Result<()> {
        let from = self.path(context);
        self.salt = FileSalt::random(&*context.fs);
        let renamed = context.fs.rename(&from, &self.path(context));
        renamed.map_err(|error| context.fail("rename", &from, error))?;
        context.sync_dir(&context.root.join(DIR))?;
        self.position = 0;
        self.segments.clear();
        Ok(())
    }

    /// Overwrites the former frames of an empty file, durably.
    fn erase(&mut self, context: &Context) -> Result<()> {
        assert_eq!(self.position, 0, "a file with frames must not be overwritten");
        let path = self.path(context);
        context.overwrite(&*self.file, 0..self.used_end, &path)?;
        self.file.sync().map_err(|error| context.fail("sync", &path, error))?;
        self.used_end = 0;
        Ok(())
    }
}

/// Deletes all files of the redo log. The caller has synced the segments of their frames.
///
/// DURABILITY: the record goes first. Otherwise, the files would count as lost after a crash.
fn delete_files(context: &Context, journal: &Journal) -> Result<()> {
    if journal.get(LogId::NIL, RecordKind::RedoFiles).is_some() {
        record_files(journal, None)?;
    }
    let dir = context.root.join(DIR);
    for entry in context.fs.list(&dir).at("list", &dir)? {
        if entry.name.ends_with(".redo") || entry.name == ACCEPT_LOSS {
            let path = dir.join(entry.name);
            context.fs.remove_file(&path).at("remove", &path)?;
        }
    }
    Ok(())
}

/// Records the number of files in the journal, or deletes the record, durably.
fn record_files(journal: &Journal, count: Option<u8>) -> Result<()> {
    let value = count.map(|count| Bytes::from(vec![count]));
    journal.record(&[Change { log: LogId::NIL, kind: RecordKind::RedoFiles, value }])?;
    journal.sync().map(drop)
}
