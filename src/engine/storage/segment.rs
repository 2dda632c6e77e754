//! A segment file: entries are appended at its end and read through its mapping.
//!
//! Invariants:
//! * Bytes below [`Segment::end`] are never written again, so borrowed slices stay valid.
//! * `end` advances only after the bytes below it were written, and only the log's writer changes
//!   it.
//! * The file gets its final name only after its header and first entries were synced. Until then
//!   it is in the directory of spare files, which recovery ignores.
//! * The file never shrinks, so a mapped page below `end` never vanishes.
//! * The file is written with `pwrite`, because a write through the mapping would kill the process
//!   when the disk is full.
//! * The file is reused only after its last reader is gone, so that no reader sees another
//!   segment's records.
//! * Recovery reads from the disk, because after a failed sync the page cache can contain data that
//!   the disk lacks.
//! * The node exits if another program unlinks the file, because it would otherwise acknowledge
//!   records that vanish at the next restart.
//! * Two syncs of the file never overlap, because Linux would report an error to only one of them.

use std::io::IoSlice;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use arc_swap::ArcSwapOption;
use bytes::Bytes;

use super::config::Config;
use super::context::Context;
use super::cursor::SegmentCursor;
use super::entry::{Entry, EntryHeader, HEADER_BYTES, PAYLOAD_BYTES_MAX, frame_bytes};
use super::error::{Corruption, Error, IoContext as _, Result, is_full_disk};
use super::fs::{File, Fs, Map, OpenMode, read_exact_at};
use super::header::{CHECKPOINT_POSITION, COPY_POSITIONS, SegmentHeader};
use super::index::{IndexEntry, SparseIndex};
use super::scan::Scan;
use super::segment_store::{AllocationHint, CloseIdle, SegmentStore};
use super::spare_files::RecycledFiles;
use super::usage::Usage;

/// Maximum number of entries in one vectored write: three parts each, below the kernel's limit of
/// 1,024.
const WRITE_ENTRIES_MAX: usize = 32;
const PAGE_BYTES: u64 = 4096;
/// Enough for the padding of an entry, and for the rest of its page.
static ZEROS: [u8; PAGE_BYTES as usize] = [0; PAGE_BYTES as usize];

/// A segment of a log.
#[derive(Debug)]
pub struct Segment {
    context: Arc<Context>,
    store: Arc<SegmentStore>,
    dir: Arc<Path>,
    header: SegmentHeader,
    seed: u32,
    name: Mutex<NameState>,
    open: ArcSwapOption<OpenFile>,
    /// Held while the file is opened, so that it is mapped only once and never during its removal.
    opening: Mutex<()>,
    /// Shared with every mapping of the file until its last slice is dropped.
    lease: Arc<()>,
    /// Position after the last published entry. For a segment that was sealed before this process
    /// opened it, the file length: its entries end where the next segment starts.
    end: AtomicU64,
    /// Held while bytes are written behind `end`.
    writing: Mutex<()>,
    /// Position up to which syncs have begun. 0 before the first sync of a new segment.
    synced_end: AtomicU64,
    /// Held during a sync of the file.
    syncing: Mutex<()>,
    /// File length.
    allocated: AtomicU64,
    /// Length at which the segment is full.
    full: AtomicU64,
    /// Length of the current mapping.
    mapped_bytes: AtomicU64,
    usage: Usage,
    index: RwLock<Option<SparseIndex>>,
    is_dirty: AtomicBool,
    /// No more entries are appended, so the index can be dropped from memory.
    is_sealed: AtomicBool,
    /// The segment was removed from its log and must not get its final name.
    is_removed: AtomicBool,
    /// True if an index file may exist.
    has_index_file: AtomicBool,
    /// See [`Self::note_corruption`].
    is_corrupt: AtomicBool,
    was_used: AtomicBool,
    /// True if bytes of an earlier segment may follow the entries.
    has_earlier_content: AtomicBool,
    is_roll_requested: AtomicBool,
}

/// Name of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
enum NameState {
    /// A name in the directory of spare files, which recovery ignores.
    Spare(PathBuf),
    /// The final name, which a power failure may still undo.
    Final,
    /// The final name, durably.
    Durable,
}

/// An open file and its mapping.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) file: Arc<dyn File>,
    pub(super) map: Box<dyn Map>,
}

/// The bytes of a segment that one sync makes durable.
pub(super) struct Unsynced {
    pub(super) segment: Arc<Segment>,
    pub(super) open: Arc<OpenFile>,
    pub(super) positions: Range<u64>,
    /// True if the segment was sealed before the sync, which then covers all of its entries.
    pub(super) is_sealed: bool,
}

/// Determines if a read may block on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Never blocks. Pages that are not in memory cause [`Error::WouldBlock`].
    NonBlocking,
    /// May block the calling thread.
    Blocking,
}

impl Segment {
    /// Creates a segment with a checkpoint. A busy log gets a recycled file of `full_bytes` if
    /// there is one. The segment gets its final name in [`Self::rename_to_final`].
    ///
    /// # Errors
    /// [`Error::NoSpace`], or the system's error. The log is unchanged.
    pub(super) fn create(
        store: &Arc<SegmentStore>,
        dir: &Arc<Path>,
        mut header: SegmentHeader,
        checkpoint: &[u8],
        hint: AllocationHint,
        full_bytes: u64,
    ) -> Result<Arc<Self>> {
        let is_busy = hint == AllocationHint::BusyLog;
        let recycled = if is_busy { store.pool.take(full_bytes) } else { None };
        let (path, mode) = match recycled {
            Some(path) => (path, OpenMode::Write),
            None => (store.pool.new_path(), OpenMode::Create),
        };
        header.is_recycled = mode == OpenMode::Write;
        let file = store.open(&path, mode).at("open", &path)?;
        let allocated = if mode == OpenMode::Write { full_bytes } else { 0 };
        let name = NameState::Spare(path.clone());
        let segment = Self::assemble(store, dir, header, allocated, name);
        segment.set_full_bytes(full_bytes);
        let written = segment.write_head(&*file, checkpoint);
        if let Err(error) = written {
            match mode {
                OpenMode::Write => store.pool.return_unused(path, full_bytes),
                _ => store.context.fs.remove_file(&path).at("remove", &path)?,
            }
            return Err(error);
        }
        segment.set_index(Some(SparseIndex::default()));
        segment.is_dirty.store(true, Ordering::Release);
        let segment = Arc::new(segment);
        segment.install(file, &path)?;
        Ok(segment)
    }

    /// Creates a segment from an existing file, without published entries.
    pub(super) fn adopt(
        store: &Arc<SegmentStore>,
        dir: &Arc<Path>,
        header: SegmentHeader,
        file_bytes: u64,
    ) -> Arc<Self> {
        Arc::new(Self::assemble(store, dir, header, file_bytes, NameState::Durable))
    }

    fn assemble(
        store: &Arc<SegmentStore>,
        dir: &Arc<Path>,
        header: SegmentHeader,
        allocated: u64,
        name: NameState,
    ) -> Self {
        let is_new = name != NameState::Durable;
        Self {
            context: store.context.clone(),
            store: store.clone(),
            dir: dir.clone(),
            seed: header.seed(),
            name: Mutex::new(name),
            open: ArcSwapOption::empty(),
            opening: Mutex::new(()),
            lease: Arc::new(()),
            end: AtomicU64::new(if is_new { header.entries_position() } else { allocated }),
            writing: Mutex::new(()),
            synced_end: AtomicU64::new(0),
            syncing: Mutex::new(()),
            allocated: AtomicU64::new(allocated),
            full: AtomicU64::new(store.context.config.segment_bytes),
            mapped_bytes: AtomicU64::new(u64::MAX),
            usage: Usage::new(is_new),
            index: RwLock::new(None),
            is_dirty: AtomicBool::new(false),
            is_sealed: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            has_index_file: AtomicBool::new(!is_new),
            is_corrupt: AtomicBool::new(false),
            was_used: AtomicBool::new(false),
            has_earlier_content: AtomicBool::new(header.is_recycled),
            is_roll_requested: AtomicBool::new(false),
            header,
        }
    }

    /// Allocates space for the header and the checkpoint, and writes them.
    fn write_head(&self, file: &dyn File, checkpoint: &[u8]) -> Result<()> {
        let path = self.path();
        let first = self.context.config.preallocate_initial_bytes;
        let upto = self.header.entries_position().max(first);
        self.allocate(file, upto)?;
        let encoded = self.header.encode();
        let mut head = [0; CHECKPOINT_POSITION as usize];
        for position in COPY_POSITIONS {
            head[position as usize..][..encoded.len()].copy_from_slice(&encoded);
        }
        let rest = self.rest_of_page(0, CHECKPOINT_POSITION + checkpoint.len() as u64);
        let parts = [&head, checkpoint, &ZEROS[..rest]].map(IoSlice::new);
        let written = file.write_at(&parts, 0).at("write", &path);
        written.inspect_err(|error| self.context.failure.set_unless_full(error))
    }

    /// Returns the number of zeros that must follow a write from `start` to `end`.
    ///
    /// The first write to a page of a recycled file fills the page. Otherwise the kernel would read
    /// the old content of the rest from the disk.
    fn rest_of_page(&self, start: u64, end: u64) -> usize {
        let is_first = self.header.is_recycled && end > start.next_multiple_of(PAGE_BYTES);
        let page_end = end.next_multiple_of(PAGE_BYTES).min(self.allocated_bytes());
        if is_first { (page_end - end) as usize } else { 0 }
    }

    /// Returns the segment's header.
    pub fn header(&self) -> &SegmentHeader {
        &self.header
    }

    /// Returns the index of the first entry.
    pub fn base_index(&self) -> u64 {
        self.header.base_index()
    }

    /// Returns the offset of the first record.
    pub fn base_offset(&self) -> u64 {
        self.header.base_offset()
    }

    /// Returns the position after the last published entry.
    pub fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// Returns the file length in bytes.
    pub fn allocated_bytes(&self) -> u64 {
        self.allocated.load(Ordering::Acquire)
    }

    /// Returns the length at which the segment is full. The file may be shorter or longer.
    pub(super) fn full_bytes(&self) -> u64 {
        self.full.load(Ordering::Acquire)
    }

    /// Changes the length at which the segment is full.
    pub(super) fn set_full_bytes(&self, bytes: u64) {
        assert!(bytes > 0, "segment {} cannot have a length of 0", self.base_index());
        self.full.store(bytes, Ordering::Release);
    }

    /// Returns the number of bytes that can be appended before the segment is full. Even with a
    /// long checkpoint, there is space for some entries.
    pub(super) fn free_bytes(&self) -> u64 {
        self.limit().saturating_sub(self.end())
    }

    /// Returns the position at which the segment is full. A single large entry may exceed it.
    fn limit(&self) -> u64 {
        let full = self.full_bytes();
        full.max(self.header.entries_position() + full / 4)
    }

    /// Returns the start value of the entry header CRCs.
    pub(super) fn seed(&self) -> u32 {
        self.seed
    }

    pub(super) fn config(&self) -> &Config {
        &self.context.config
    }

    pub(super) fn context(&self) -> &Context {
        &self.context
    }

    /// Keeps [`Self::end`] from advancing, and the bytes behind it from changing.
    pub(super) fn lock_end(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().expect("no thread panics with the lock")
    }

    /// Returns true if bytes of an earlier segment may follow the entries.
    pub(super) fn has_earlier_content(&self) -> bool {
        self.has_earlier_content.load(Ordering::Relaxed)
    }

    pub(super) fn note_erased(&self) {
        self.has_earlier_content.store(false, Ordering::Relaxed);
    }

    pub(super) fn request_roll(&self) {
        self.is_roll_requested.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_roll_requested(&self) -> bool {
        self.is_roll_requested.load(Ordering::Relaxed)
    }

    /// Appends consecutive entries with complete headers, and publishes them.
    ///
    /// # Errors
    /// [`Error::NoSpace`] if the file cannot grow: nothing was appended. Any other error is final:
    /// the data directory takes no more writes.
    pub(super) fn append(self: &Arc<Self>, entries: &[Entry]) -> Result<()> {
        let bytes: u64 = entries.iter().map(|entry| entry.header.frame_bytes()).sum();
        let open = self.open_file(Access::Blocking)?;
        let _writing = self.lock_end();
        let start = self.end.load(Ordering::Relaxed);
        assert!(!self.is_sealed(), "segment {} is sealed", self.base_index());
        assert!(!self.is_removed(), "segment {} was removed", self.base_index());
        assert!(start.is_multiple_of(8), "frames start at multiples of eight, not at {start}");
        self.allocate(&*open.file, start + bytes)?;
        let mut position = start;
        for chunk in entries.chunks(WRITE_ENTRIES_MAX) {
            // Measured: an array for a single entry saves 50 of the 210 ns before the system call.
            let written = match chunk {
                [_] => self.write_chunk::<1>(&*open.file, chunk, position),
                _ => self.write_chunk::<WRITE_ENTRIES_MAX>(&*open.file, chunk, position),
            };
            // DURABILITY: final even on a full disk, because written entries may reappear after a
            // restart. The space was allocated before, so only copy-on-write file systems can fail
            // here.
            position += written.map_err(|error| self.context.fail("write", &self.path(), error))?;
        }
        assert_eq!(
            position,
            start + bytes,
            "the written bytes must match the length of the entries"
        );
        assert!(
            position <= self.allocated_bytes(),
            "entries end at {position}, after the end of the file"
        );
        self.note_in_index(entries, start);
        self.is_dirty.store(true, Ordering::Release);
        self.end.store(position, Ordering::Release);
        Ok(())
    }

    /// Writes up to `N` entries in one call, without copying payloads.
    fn write_chunk<const N: usize>(
        &self,
        file: &dyn File,
        entries: &[Entry],
        position: u64,
    ) -> std::io::Result<u64> {
        let mut headers = [[0; HEADER_BYTES]; N];
        for (bytes, entry) in headers.iter_mut().zip(entries) {
            *bytes = entry.header.encode(self.seed);
        }
        let mut parts = [[IoSlice::new(&[]); 3]; N];
        let mut written = 0;
        for ((parts, header), entry) in parts.iter_mut().zip(&headers).zip(entries) {
            let frame = entry.header.frame_bytes();
            let padding = frame as usize - HEADER_BYTES - entry.payload.len();
            *parts = [header, &*entry.payload, &ZEROS[..padding]].map(IoSlice::new);
            written += frame;
        }
        let [.., padding] = &mut parts[entries.len() - 1];
        let rest = self.rest_of_page(position, position + written);
        *padding = IoSlice::new(&ZEROS[..padding.len() + rest]);
        file.write_at(parts[..entries.len()].as_flattened(), position)?;
        Ok(written)
    }

    fn note_in_index(&self, entries: &[Entry], start: u64) {
        let interval = self.context.config.index_interval_bytes;
        let mut index = self.index.write().expect("no holder of the index panics");
        let index = index.as_mut().expect("the active segment has its index in memory");
        let mut position = start;
        for entry in entries {
            index.add_lazily(&entry.header, position, interval);
            position += entry.header.frame_bytes();
        }
        self.usage.note(index);
    }

    /// Extends the file at least to `upto`. The length quadruples, up to a limit per step. On a
    /// full disk, the file only gets what it needs, from the space of the reserve file.
    fn allocate(&self, file: &dyn File, upto: u64) -> Result<()> {
        let from = self.allocated_bytes();
        if upto <= from {
            return Ok(());
        }
        let stepped = self.config().next_length(from).min(self.limit()).max(upto);
        match self.grow(file, stepped) {
            Err(error) if error.is_full() => {
                self.store.pool.note_shortage();
                self.context.release_reserve();
                self.grow(file, upto)
            }
            grown => grown,
        }
    }

    /// Extends the file to `upto`, and reserves the disk space.
    fn grow(&self, file: &dyn File, upto: u64) -> Result<()> {
        let from = self.allocated_bytes();
        let to = upto.next_multiple_of(512);
        let extended = file.reserve(from, to).map_err(|error| {
            if is_full_disk(&error) {
                self.context.no_space(to - from)
            } else {
                Error::io("extend", &self.path(), error)
            }
        });
        extended.inspect_err(|error| self.context.failure.set_unless_full(error))?;
        self.allocated.store(to, Ordering::Release);
        if self.mapped_bytes.load(Ordering::Acquire) < to {
            // Only a repair creates such a long segment. Its next reader maps it again.
            self.open.store(None);
        }
        Ok(())
    }

    /// Marks the segment as sealed: no more entries are appended.
    pub(super) fn seal(&self) {
        self.is_sealed.store(true, Ordering::Release);
    }

    /// Returns true if the segment is sealed.
    pub(super) fn is_sealed(&self) -> bool {
        self.is_sealed.load(Ordering::Acquire)
    }

    /// Returns true if the file is open and mapped.
    pub fn is_open(&self) -> bool {
        self.open.load().is_some()
    }

    /// Returns the current path of the file.
    pub(super) fn path(&self) -> PathBuf {
        self.path_named(&self.lock_name())
    }

    fn path_named(&self, name: &NameState) -> PathBuf {
        match name {
            NameState::Spare(path) => path.clone(),
            NameState::Final | NameState::Durable => self.final_path(),
        }
    }

    fn lock_name(&self) -> MutexGuard<'_, NameState> {
        self.name.lock().expect("no holder of the name panics")
    }

    fn final_path(&self) -> PathBuf {
        self.dir.join(self.header.file_name())
    }

    /// Returns the path of the segment's index file.
    pub(super) fn index_path(&self) -> PathBuf {
        self.final_path().with_extension("idx")
    }

    /// Returns the number of bytes for the next sync. Returns `None` for a new segment, whose first
    /// sync also has to give it its name.
    pub(super) fn unsynced_bytes(&self) -> Option<u64> {
        let synced_end = self.synced_end.load(Ordering::Acquire);
        (synced_end > 0).then(|| self.end() - synced_end)
    }

    /// Starts a sync and returns its bytes. Later appends mark the segment as dirty again.
    pub(super) fn begin_sync(self: &Arc<Self>) -> Result<Unsynced> {
        let open = self.open_file(Access::Blocking)?;
        self.is_dirty.store(false, Ordering::Release);
        let is_sealed = self.is_sealed();
        let end = self.end();
        let positions = self.synced_end.swap(end, Ordering::AcqRel)..end;
        Ok(Unsynced { segment: self.clone(), open, positions, is_sealed })
    }

    /// Syncs the file. Any error is final: the data directory takes no more writes.
    ///
    /// DURABILITY: a round and the redo log can sync a file at the same time, and Linux would
    /// report a write error to only one of them. So no sync succeeds after a failed one.
    pub(super) fn sync_file(&self, open: &OpenFile) -> Result<()> {
        let _syncing = self.syncing.lock().expect("no thread panics with the lock");
        self.context.failure.check()?;
        open.file.sync().map_err(|error| self.context.fail("sync", &self.path(), error))
    }

    /// Checks that the file still has a name.
    ///
    /// DURABILITY: another program, such as a cleaner of temporary files, can delete open files.
    /// Syncs then succeed, but the data is gone after a restart.
    pub(super) fn check_name(&self, open: &OpenFile) -> Result<()> {
        match open.file.has_name() {
            Ok(false) if !self.is_removed() => Err(self.context.fail_removed(&self.path())),
            // An error of this call does not prove that the name is gone.
            _ => Ok(()),
        }
    }

    /// Gives the file its final name, after its bytes were synced.
    ///
    /// DURABILITY: write, sync, rename, sync the directory. If this returns true, the caller must
    /// sync the directory and then call [`Self::mark_name_durable`].
    pub(super) fn rename_to_final(&self) -> Result<bool> {
        let mut name = self.lock_name();
        if self.is_removed.load(Ordering::Acquire) {
            return Ok(false);
        }
        if let NameState::Spare(path) = &*name {
            let renamed = self.context.fs.rename(path, &self.final_path());
            renamed.map_err(|error| self.context.fail("rename", path, error))?;
            *name = NameState::Final;
        }
        Ok(*name == NameState::Final)
    }

    /// Records that the directory was synced after the rename.
    pub(super) fn mark_name_durable(&self) {
        let mut name = self.lock_name();
        assert!(
            !matches!(*name, NameState::Spare(_)) || self.is_removed(),
            "segment {} does not have its final name yet",
            self.base_index()
        );
        if *name == NameState::Final {
            *name = NameState::Durable;
        }
    }

    /// Returns true if the final name is durable.
    pub(super) fn is_durably_named(&self) -> bool {
        *self.lock_name() == NameState::Durable
    }

    /// Returns true if the segment was removed.
    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    /// Returns the directory of the segment.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the open file. Opens it if needed and if `access` allows blocking. Counts against
    /// the limit of open segments.
    pub(super) fn open_file(self: &Arc<Self>, access: Access) -> Result<Arc<OpenFile>> {
        if let Some(open) = self.open.load_full() {
            self.was_used.store(true, Ordering::Relaxed);
            return Ok(open);
        }
        if access == Access::NonBlocking {
            return Err(Error::WouldBlock);
        }
        let path = self.path();
        let file = self.store.open(&path, OpenMode::Write).at("open", &path)?;
        let open = self.map_and_keep(file, &path)?;
        self.store.open_segments.note_opened(Arc::<Self>::downgrade(self));
        Ok(open)
    }

    /// Opens the file again, and drops its clean pages that no reader has mapped.
    pub(super) fn open_fresh(&self) -> Result<Arc<dyn File>> {
        let path = self.path();
        let file = self.store.open(&path, OpenMode::Write).at("open", &path)?;
        file.drop_cache().at("drop the cache of", &path)?;
        Ok(file)
    }

    fn map_and_keep(&self, file: Arc<dyn File>, path: &Path) -> Result<Arc<OpenFile>> {
        let _opening = self.opening.lock().expect("no opener of a segment panics");
        if let Some(open) = self.open.load_full() {
            return Ok(open);
        }
        if self.is_removed() {
            return Err(Error::io("open", path, std::io::ErrorKind::NotFound.into()));
        }
        let reserve = self.emergency_reserve_bytes();
        assert!(
            reserve >= self.allocated_bytes(),
            "a mapping of {reserve} bytes does not cover the file"
        );
        let map = file.map(reserve, self.lease.clone()).at("map", path)?;
        self.mapped_bytes.store(reserve, Ordering::Release);
        let open = Arc::new(OpenFile { file, map });
        self.open.store(Some(open.clone()));
        Ok(open)
    }

    /// Keeps the file of a new segment open.
    pub(super) fn install(self: &Arc<Self>, file: Arc<dyn File>, path: &Path) -> Result<()> {
        self.map_and_keep(file, path)?;
        self.store.open_segments.note_opened(Arc::<Self>::downgrade(self));
        Ok(())
    }

    /// Returns the length of the mapping, which covers the segment for its whole life. A single
    /// large entry may exceed the normal segment length.
    fn emergency_reserve_bytes(&self) -> u64 {
        let longest = self.header.entries_position() + frame_bytes(PAYLOAD_BYTES_MAX);
        self.context.config.segment_bytes.max(self.allocated_bytes()).max(longest)
    }

    /// Deletes or recycles the segment's files. The caller has made the replacement durable.
    pub(super) fn remove(&self, recycled: &mut RecycledFiles) -> Result<()> {
        let fs = &*self.context.fs;
        let pool = &self.store.pool;
        let _opening = self.opening.lock().expect("no opener of a segment panics");
        let name = self.lock_name();
        self.is_removed.store(true, Ordering::SeqCst);
        self.open.store(None);
        let path = self.path_named(&name);
        // The name no longer changes, so other threads need not wait for the disk to read it.
        drop(name);
        let bytes = self.allocated_bytes();
        // No thread can map the file from here on. Existing mappings and their slices hold the
        // lease.
        let is_borrowed = Arc::strong_count(&self.lease) > 1;
        let is_reusable = bytes == self.full_bytes() && !is_borrowed;
        if !(is_reusable && pool.recycle(&path, bytes, recycled)?) {
            remove_if_there(fs, &path)?;
        }
        // Deleting a missing file takes as long as deleting an existing one.
        if self.has_index_file.load(Ordering::SeqCst) {
            remove_if_there(fs, &self.index_path())?;
        }
        Ok(())
    }

    /// As [`Self::remove`], for a single segment.
    pub(super) fn remove_now(&self) -> Result<()> {
        let mut recycled = RecycledFiles::default();
        let removed = self.remove(&mut recycled);
        removed.and(self.store.pool.add_recycled(recycled))
    }

    /// Returns the checkpoint after verifying its checksum.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is corrupt.
    pub fn checkpoint(self: &Arc<Self>) -> Result<Bytes> {
        let open = self.open_file(Access::Blocking)?;
        self.read_checkpoint(&*open.file)
    }

    /// Verifies the checkpoint on the disk, not in the page cache.
    ///
    /// # Errors
    /// As [`Self::checkpoint`].
    pub(super) fn check_checkpoint(&self) -> Result<()> {
        self.read_checkpoint(&*self.open_disk()?).map(drop)
    }

    /// Opens the file again, to read from the disk. The page cache keeps pages that readers have
    /// mapped.
    pub(super) fn open_disk(&self) -> Result<Arc<dyn File>> {
        let path = self.path();
        self.context.fs.open(&path, OpenMode::ReadDisk).at("open", &path)
    }

    fn read_checkpoint(&self, file: &dyn File) -> Result<Bytes> {
        let mut bytes = vec![0; self.header.checkpoint_len as usize];
        read_exact_at(file, &mut bytes, CHECKPOINT_POSITION).map_err(|error| {
            self.damage(CHECKPOINT_POSITION, format!("the checkpoint cannot be read: {error}"))
        })?;
        let found = crc32fast::hash(&bytes);
        let expected = self.header.checkpoint_crc;
        if found != expected {
            let what = format!("checkpoint checksum is {found:#010x}, expected {expected:#010x}");
            return Err(self.damage(CHECKPOINT_POSITION, what));
        }
        Ok(bytes.into())
    }

    fn set_index(&self, index: Option<SparseIndex>) {
        *self.index.write().expect("no holder of the index panics") = index;
    }

    /// Deletes the index of a sealed segment, in memory and on disk.
    pub(super) fn drop_index(&self) -> Result<()> {
        self.set_index(None);
        remove_if_there(&*self.context.fs, &self.index_path())
    }

    /// Sets the index of a sealed segment to one built by a scan.
    pub(super) fn publish_index(&self, index: SparseIndex) {
        self.set_index(Some(index));
    }

    /// Adds the rows of an index built by a scan, which skip corrupt entries. Existing rows stay,
    /// so this also works for the active segment.
    pub(super) fn merge_index(&self, found: SparseIndex) {
        let mut index = self.index.write().expect("no holder of the index panics");
        index.get_or_insert_default().merge(found);
    }

    /// Stops the use of the index file, which lacks rows for the entries behind corrupt ones.
    pub(super) fn note_corruption(&self) {
        self.is_corrupt.store(true, Ordering::Release);
    }

    /// Sets the index and the end that recovery has determined.
    pub(super) fn publish(&self, index: SparseIndex, end: u64) {
        self.usage.note(&index);
        self.publish_index(index);
        self.end.store(end, Ordering::Release);
        self.synced_end.store(end, Ordering::Release);
    }

    /// Returns the length of the entries with the checkpoint, and of those with records.
    pub fn used_bytes(&self) -> (u64, u64) {
        self.usage.bytes(self.end())
    }

    /// Forgets these lengths, because the log no longer has the last entries of the segment.
    pub(super) fn forget_usage(&self) {
        self.usage.forget();
    }

    /// Finds these lengths for a sealed segment that ends with the entry `last_index`.
    ///
    /// DURABILITY: retention deletes records by these lengths. The index file is only a cache, so
    /// it counts only if it ends exactly where the entries do.
    pub(super) fn measure(self: &Arc<Self>, last_index: u64) {
        if self.usage.is_known() {
            return;
        }
        if let Some((index, end)) = self.read_index_file() {
            let row = index.at_or_before_index(last_index).unwrap_or_else(|| self.first_row());
            if self.index_from(row, last_index).is_ok_and(|(_, found)| found == end) {
                return self.usage.note_sealed(&index, end);
            }
        }
        // DURABILITY: an unreadable segment counts as empty. The log then keeps more, not less.
        let Ok((index, end)) = self.index_from(self.first_row(), last_index) else {
            return self.usage.note_sealed(&SparseIndex::default(), 0);
        };
        self.usage.note_sealed(&index, end);
        self.save_index(&index, end);
    }

    /// Returns the position after the entries of a sealed segment that has the entry `last_index`.
    /// Truncated entries count, because a reader may still have them.
    ///
    /// DURABILITY: the caller overwrites the rest. So the index file only says where to begin, and
    /// the valid header of the entry `last_index` must be found.
    pub(super) fn find_end(self: &Arc<Self>, last_index: u64) -> Result<u64> {
        let row = self.read_index_file().and_then(|(rows, _)| rows.at_or_before_index(last_index));
        let row = row.unwrap_or_else(|| self.first_row());
        let mut cursor = SegmentCursor::new(self, row, u64::MAX, Access::Blocking)?;
        let mut next_index = row.index;
        let mut end = row.position;
        loop {
            match cursor.next_header() {
                Ok(Some((header, position))) => {
                    next_index = header.index + 1;
                    end = position + header.frame_bytes();
                }
                Ok(None) => unreachable!("the cursor has no last entry"),
                Err(Error::Corrupt(_)) if next_index > last_index => return Ok(end),
                Err(error) => return Err(error),
            }
        }
    }

    /// Indexes the entries from `row` up to `last_index`. Also returns their end.
    fn index_from(
        self: &Arc<Self>,
        row: IndexEntry,
        last_index: u64,
    ) -> Result<(SparseIndex, u64)> {
        let mut cursor = SegmentCursor::new(self, row, last_index, Access::Blocking)?;
        let mut index = SparseIndex::default();
        let mut end = row.position;
        while let Some((header, position)) = cursor.next_header()? {
            index.add_lazily(&header, position, self.config().index_interval_bytes);
            end = position + header.frame_bytes();
        }
        Ok((index, end))
    }

    /// Writes the index file of a sealed segment.
    pub(super) fn write_index(&self) {
        let index = self.index.read().expect("no holder of the index panics").clone();
        if let Some(index) = index {
            self.save_index(&index, self.end());
        }
    }

    /// Writes the index file, unless the next sync will.
    pub(super) fn write_index_if_synced(&self) {
        if !self.is_dirty.load(Ordering::SeqCst) {
            self.write_index();
        }
    }

    /// A failure only costs time, because the index can be rebuilt.
    fn save_index(&self, index: &SparseIndex, end: u64) {
        if let Err(error) = self.try_save_index(index, end) {
            tracing::warn!(%error, "cannot write an index file; it will be rebuilt");
        }
    }

    fn try_save_index(&self, index: &SparseIndex, end: u64) -> Result<()> {
        let path = self.index_path();
        self.has_index_file.store(true, Ordering::SeqCst);
        remove_if_there(&*self.context.fs, &path)?;
        let file = self.context.fs.open(&path, OpenMode::Create).at("create", &path)?;
        let written = index.write_to(&*file, self.seed, end).at("write", &path);
        if self.is_removed.load(Ordering::SeqCst) {
            // A concurrent removal may have looked for the index file before it existed.
            remove_if_there(&*self.context.fs, &path)?;
        }
        written
    }

    /// Reads the index file. Returns the index and the end of the entries that it covers.
    fn read_index_file(&self) -> Option<(SparseIndex, u64)> {
        let file = self.context.fs.open(&self.index_path(), OpenMode::Read).ok()?;
        SparseIndex::read_from(&*file, self.seed)
    }

    /// Reads the index file that was written when the log was closed. Returns `None` if its entries
    /// do not end at `end`.
    pub(super) fn read_closed_index(&self, end: u64) -> Option<SparseIndex> {
        self.read_index_file().filter(|(_, index_end)| *index_end == end).map(|(index, _)| index)
    }

    /// Builds the index from the whole segment. The first entry after corruption gets its own row,
    /// so that it can be found without reading the corrupt ones.
    fn rebuild_index(&self) -> Result<SparseIndex> {
        let file = self.open_fresh()?;
        let scan = Scan::of(&*file, &self.header, self.config().index_interval_bytes, &mut |_| {});
        let mut index = scan.known(&self.path())?.index;
        index.trim();
        Ok(index)
    }

    /// Returns the index row selected by `find`, or one for the start of the entries.
    fn row(
        &self,
        access: Access,
        find: impl Fn(&SparseIndex) -> Option<IndexEntry>,
    ) -> Result<IndexEntry> {
        let chosen = |index: &SparseIndex| find(index).unwrap_or_else(|| self.first_row());
        let in_memory = self.index.read().expect("no holder of the index panics");
        if let Some(index) = in_memory.as_ref() {
            return Ok(chosen(index));
        }
        drop(in_memory);
        if access == Access::NonBlocking {
            return Err(Error::WouldBlock);
        }
        let index = match self.read_index_file() {
            Some((index, _)) if !self.is_corrupt.load(Ordering::Acquire) => index,
            _ => self.rebuild_index()?,
        };
        let row = chosen(&index);
        self.set_index(Some(index));
        Ok(row)
    }

    fn first_row(&self) -> IndexEntry {
        IndexEntry {
            index: self.base_index(),
            base_offset: self.base_offset(),
            append_time_ms: self.header.previous.append_time_ms,
            position: self.header.entries_position(),
        }
    }

    /// Returns the first entry up to `last_index` for which `is_match` is true. Starts at the index
    /// row selected by `find`.
    pub(super) fn seek(
        self: &Arc<Self>,
        last_index: u64,
        access: Access,
        find: impl Fn(&SparseIndex) -> Option<IndexEntry>,
        is_match: impl Fn(&EntryHeader) -> bool,
    ) -> Result<Option<EntryHeader>> {
        let row = self.row(access, find)?;
        let mut cursor = SegmentCursor::new(self, row, last_index, access)?;
        while let Some((header, _)) = cursor.next_header()? {
            if is_match(&header) {
                return Ok(Some(header));
            }
        }
        Ok(None)
    }

    /// Reads entries from `from_index` to `last_index` into `out` until their payloads exceed
    /// `bytes_max`. Returns at least one entry.
    pub(super) fn read(
        self: &Arc<Self>,
        from_index: u64,
        last_index: u64,
        bytes_max: usize,
        access: Access,
        out: &mut Vec<Entry>,
    ) -> Result<()> {
        let row = self.row(access, |index| index.at_or_before_index(from_index))?;
        let mut cursor = SegmentCursor::new(self, row, last_index, access)?;
        cursor.look_ahead((bytes_max as u64).saturating_add(self.config().index_interval_bytes));
        let mut bytes = 0;
        while let Some((header, position)) = cursor.next_header()? {
            if header.index < from_index {
                continue;
            }
            let len = header.payload_len as usize;
            if bytes > 0 && len > bytes_max.saturating_sub(bytes) {
                break;
            }
            bytes += len;
            out.push(Entry { header, payload: cursor.payload(&header, position)? });
        }
        Ok(())
    }

    /// Returns the error for corruption in this file.
    pub(super) fn damage(&self, position: u64, what: String) -> Error {
        Error::Corrupt(Corruption { file: self.path(), position, what })
    }
}

impl CloseIdle for Segment {
    fn close_if_idle(&self) -> bool {
        let must_stay = self.was_used.swap(false, Ordering::Relaxed)
            || self.is_dirty.load(Ordering::Acquire)
            || !self.is_durably_named();
        if must_stay {
            return false;
        }
        if self.is_sealed.load(Ordering::Acquire) {
            self.set_index(None);
        }
        self.open.store(None);
        true
    }
}

/// Deletes a file that may not exist.
pub(super) fn remove_if_there(fs: &dyn Fs, path: &Path) -> Result<()> {
    match fs.remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.at("remove", path),
    }
}
