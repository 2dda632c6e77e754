//! Writes a compacted file, and replaces others by it.
//!
//! # Invariants
//! * Files are replaced one at a time, oldest first, and deleted only once their replacement is
//!   durable, so that a crash loses no records.
//! * A new file is discarded if another thread has changed the compacted part in the meantime,
//!   because it could bring back deleted records.

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::file::{Compacted, CompactedFile, EXTENTS_BYTES, Extent};
use super::part::CompactedPart;
use crate::storage::entry::{ALIGNMENT, Entry, HEADER_BYTES, crc_from};
use crate::storage::error::{Error, IoContext as _, Result, is_full_disk};
use crate::storage::fs::{File, OpenMode};
use crate::storage::header::{CHECKPOINT_POSITION, COPY_POSITIONS, Origin, SegmentHeader, Tip};
use crate::storage::index::SparseIndex;
use crate::storage::reader::Shared;
use crate::storage::segment::{Segment, remove_if_there};

/// Writes a compacted file. Deletes it if it is not [finished](Self::finish).
#[derive(Debug)]
pub struct CompactedWriter {
    shared: Arc<Shared>,
    /// The part when the file was begun. If another thread has changed it since then, the file is
    /// not used.
    part: Arc<CompactedPart>,
    header: SegmentHeader,
    seed: u32,
    path: PathBuf,
    file: Arc<dyn File>,
    /// Position after the last entry.
    end: u64,
    tip: Tip,
    index: SparseIndex,
}

impl CompactedWriter {
    pub(super) fn create(shared: &Arc<Shared>, start: u64) -> Result<Self> {
        let compaction = &shared.compaction;
        let context = compaction.context();
        context.failure.check()?;
        // Compaction frees space, so it may use what is left for other writes. But it must not take
        // all of it.
        let bytes = context.config.segment_bytes;
        if context.fs.free_bytes(&context.root).is_ok_and(|free| free < bytes) {
            return Err(context.no_space(bytes));
        }
        let part = compaction.part();
        // Each file numbers its own entries. They are never more than its offsets.
        let tip = Tip { index: start, end_offset: start, ..Tip::EMPTY };
        let header = SegmentHeader {
            log: compaction.log,
            salt: context.fs.salt(),
            generation: part.generation + 1,
            created_generation: part.generation + 1,
            previous: tip,
            previous_base_index: 0,
            checkpoint_len: EXTENTS_BYTES as u32,
            checkpoint_crc: 0,
            origin: Origin::Compacted,
            has_checkpoint: true,
            is_recycled: false,
        };
        let path = compaction.store.segments.pool.new_path();
        let file = compaction.store.segments.open(&path, OpenMode::Create).at("create", &path)?;
        let seed = header.seed();
        let end = header.entries_position();
        let index = SparseIndex::default();
        Ok(Self { shared: shared.clone(), part, header, seed, path, file, end, tip, index })
    }

    /// Returns the length of the file so far.
    pub fn bytes(&self) -> u64 {
        self.end
    }

    /// Adds an entry with compacted records, which are later than all before. Sets its index and
    /// all fields that only matter in segments.
    ///
    /// # Errors
    /// The system's error.
    pub fn append(&mut self, mut entry: Entry) -> Result<()> {
        let header = &mut entry.header;
        assert!(header.is_compacted(), "only compaction writes {header:?}");
        header.index = self.tip.index + 1;
        header.term = header.term.max(self.tip.term);
        header.append_time_ms = header.append_time_ms.max(self.tip.append_time_ms);
        header.synced_index = 0;
        header.chain_checksum = header.chain_after(self.tip.chain_checksum);
        if let Err(gap) = self.tip.check_continued_by(header) {
            panic!("compacted records at offset {} are not in order: {gap}", header.base_offset);
        }
        let frame = header.frame_bytes();
        let encoded = header.encode(self.seed);
        let padding = [0; ALIGNMENT as usize];
        let padding = &padding[..frame as usize - HEADER_BYTES - entry.payload.len()];
        let parts = [&encoded, &*entry.payload, padding].map(IoSlice::new);
        self.file.write_at(&parts, self.end).map_err(|error| self.failed("write", error))?;
        let interval_bytes = self.shared.compaction.context().config.index_interval_bytes;
        self.index.add_lazily(&entry.header, self.end, interval_bytes);
        self.end += frame;
        self.tip = entry.header.tip();
        Ok(())
    }

    /// Makes the file durable, and adds it to the log instead of those in the same range. It covers
    /// all offsets before `end_offset`. Returns false if the part has changed since the file was
    /// begun: then nothing has happened.
    ///
    /// DURABILITY: write, sync, rename, sync the directory. Only then, the old files are deleted.
    ///
    /// # Errors
    /// The system's error. The log is unchanged.
    pub fn finish(mut self, end_offset: u64, state: Compacted) -> Result<bool> {
        assert!(
            self.tip.end_offset <= end_offset && self.header.base_offset() < end_offset,
            "a file up to {end_offset} has {:?}",
            self.tip
        );
        let last_time_ms = self.tip.append_time_ms;
        let extent = Extent { end_offset, last_index: self.tip.index, last_time_ms, state };
        let extents = extent.encode();
        self.header.checkpoint_crc = crc_from(0, &extents);
        let head = self.header.encode();
        let parts = COPY_POSITIONS.map(|position| (position, &head[..]));
        for (position, bytes) in parts.into_iter().chain([(CHECKPOINT_POSITION, &extents[..])]) {
            let written = self.file.write_at(&[IoSlice::new(bytes)], position);
            written.map_err(|error| self.failed("write", error))?;
        }
        let compaction = &self.shared.compaction;
        let context = compaction.context();
        self.file.sync().map_err(|error| context.fail("sync", &self.path, error))?;
        let is_closed = compaction.lock();
        // The caller can have chosen the offsets before an earlier change.
        let fits = self.part.accepts(&(self.header.base_offset()..end_offset));
        if *is_closed || !fits || !Arc::ptr_eq(&compaction.part(), &self.part) {
            return Ok(false);
        }
        let path = compaction.dir.join(self.header.file_name());
        let renamed = context.fs.rename(&self.path, &path);
        renamed.map_err(|error| context.fail("rename", &self.path, error))?;
        context.sync_dir(&compaction.dir)?;
        let segments = &compaction.store.segments;
        let segment = Segment::adopt(segments, &compaction.dir, self.header, self.end);
        segment.seal();
        segment.publish_index(std::mem::take(&mut self.index));
        segment.write_index();
        let file = CompactedFile { segment, extent, is_damaged: AtomicBool::new(false) };
        let (part, replaced) = self.part.with(Arc::new(file));
        let published = compaction.publish(part, &replaced);
        if published.is_err() {
            // The next file would have the same generation.
            remove_if_there(&*context.fs, &path)?;
        }
        published.map(|()| true)
    }

    fn failed(&self, operation: &'static str, error: std::io::Error) -> Error {
        if is_full_disk(&error) {
            self.shared.compaction.context().no_space(self.end)
        } else {
            Error::io(operation, &self.path, error)
        }
    }
}

impl Drop for CompactedWriter {
    fn drop(&mut self) {
        let context = self.shared.compaction.context();
        if let Err(error) = remove_if_there(&*context.fs, &self.path) {
            // The next start deletes it.
            tracing::warn!(%error, "cannot delete an unfinished compacted file yet");
        }
    }
}
