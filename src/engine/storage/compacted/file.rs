//! A compacted file: the offsets that it covers, the state of compaction in it, and reads.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::storage::entry::{Entry, EntryHeader, crc_from, u32_at, u64_at};
use crate::storage::error::{IoContext as _, Result};
use crate::storage::fs::{File, Fs, OpenMode, read_exact_at};
use crate::storage::header::{CHECKPOINT_POSITION, SegmentHeader};
use crate::storage::index::SparseIndex;
use crate::storage::segment::{Access, Segment};
use crate::storage::segment_files::SegmentFile;

/// Positions of the two copies of the extent, relative to the checkpoint. A bad sector destroys
/// only one.
const EXTENT_POSITIONS: [usize; 2] = [0, 512];
const EXTENT_BYTES: usize = 52;
pub(super) const EXTENTS_BYTES: usize = EXTENT_POSITIONS[1] + EXTENT_BYTES;

/// The state of compaction in a file, or in all files of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compacted {
    /// The records were compared with all later ones before this offset.
    pub compared_before: u64,
    /// A record can be missing if a later one before this offset has its key.
    pub replaced_before: u64,
    /// Offset of the first record that deletes its key, or `u64::MAX`.
    pub first_deletion: u64,
}

impl Compacted {
    /// The state of records that were never compacted.
    pub const NOTHING: Self =
        Self { compared_before: 0, replaced_before: 0, first_deletion: u64::MAX };

    /// Returns the state of records that come from both.
    pub fn with(self, other: Self) -> Self {
        Self {
            compared_before: self.compared_before.min(other.compared_before),
            replaced_before: self.replaced_before.max(other.replaced_before),
            first_deletion: self.first_deletion.min(other.first_deletion),
        }
    }
}

/// Range and state of a compacted file. Stored in the place of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    /// Offset after the last one that the file covers.
    pub(super) end_offset: u64,
    /// Index of the last entry.
    pub(super) last_index: u64,
    /// Append time of the last entry.
    pub(super) last_time_ms: i64,
    pub(super) state: Compacted,
}

impl Extent {
    pub(super) fn encode(&self) -> [u8; EXTENTS_BYTES] {
        let Compacted { compared_before, replaced_before, first_deletion } = self.state;
        let numbers = [
            self.end_offset,
            self.last_index,
            self.last_time_ms.cast_unsigned(),
            compared_before,
            replaced_before,
            first_deletion,
        ];
        let mut copy = [0; EXTENT_BYTES];
        for (at, number) in numbers.into_iter().enumerate() {
            copy[8 * at..][..8].copy_from_slice(&number.to_le_bytes());
        }
        let crc = crc_from(0, &copy[..EXTENT_BYTES - 4]);
        copy[EXTENT_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        let mut bytes = [0; EXTENTS_BYTES];
        EXTENT_POSITIONS
            .into_iter()
            .for_each(|at| bytes[at..][..EXTENT_BYTES].copy_from_slice(&copy));
        bytes
    }

    fn decode(copy: &[u8; EXTENT_BYTES]) -> Option<Self> {
        let is_intact = crc_from(0, &copy[..EXTENT_BYTES - 4]) == u32_at(copy, EXTENT_BYTES - 4);
        is_intact.then(|| Self {
            end_offset: u64_at(copy, 0),
            last_index: u64_at(copy, 8),
            last_time_ms: u64_at(copy, 16).cast_signed(),
            state: Compacted {
                compared_before: u64_at(copy, 24),
                replaced_before: u64_at(copy, 32),
                first_deletion: u64_at(copy, 40),
            },
        })
    }

    /// Reads the first intact copy.
    fn read(file: &dyn File) -> Option<Self> {
        let read = |at| {
            let mut copy = [0; EXTENT_BYTES];
            read_exact_at(file, &mut copy, CHECKPOINT_POSITION + at as u64).ok()?;
            Self::decode(&copy)
        };
        EXTENT_POSITIONS.into_iter().find_map(read)
    }
}

/// A file with compacted records.
#[derive(Debug)]
pub struct CompactedFile {
    pub(super) segment: Arc<Segment>,
    pub(super) extent: Extent,
    /// True if a part of it cannot be read.
    pub(super) is_damaged: AtomicBool,
}

impl CompactedFile {
    /// Returns the offsets that the file covers. Most of them can be without a record.
    pub fn offsets(&self) -> Range<u64> {
        self.segment.base_offset()..self.extent.end_offset
    }

    /// Returns the state of compaction in the file.
    pub fn state(&self) -> Compacted {
        self.extent.state
    }

    /// Returns the length of the file.
    pub fn bytes(&self) -> u64 {
        self.segment.allocated_bytes()
    }

    pub(in crate::storage) fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    pub(in crate::storage) fn last_index(&self) -> u64 {
        self.extent.last_index
    }

    /// Returns the append time of the last entry, and the offset after the file.
    pub(in crate::storage) fn end(&self) -> (i64, u64) {
        (self.extent.last_time_ms, self.extent.end_offset)
    }

    /// Reads entries with records from `offsets`. Returns the offset to continue from.
    pub(super) fn read(
        &self,
        offsets: Range<u64>,
        bytes_max: usize,
        access: Access,
        out: &mut Vec<Entry>,
    ) -> Result<u64> {
        let Extent { end_offset, last_index, .. } = self.extent;
        let find = |offset| move |rows: &SparseIndex| rows.at_or_before_offset(offset);
        let start = offsets.start;
        let first = self
            .segment
            .seek(last_index, access, find(start), |entry| start < entry.end_offset())?;
        let end = offsets.end.min(end_offset);
        let Some(first) = first.filter(|first| first.base_offset < end) else { return Ok(end) };
        let mut last = last_index;
        if end < end_offset {
            let is_after = |entry: &EntryHeader| entry.base_offset >= end;
            let after = self.segment.seek(last_index, access, find(end), is_after)?;
            last = after.map_or(last_index, |after| after.index - 1);
        }
        let kept = out.len();
        let read = self.segment.read(first.index, last, bytes_max, access, out);
        // The entries before a page that is not in memory or corrupt count.
        if out.len() == kept {
            read?;
        }
        let read = out.last().expect("a read returns an entry or fails").header;
        Ok(if read.index == last { end.max(read.end_offset()) } else { read.end_offset() })
    }
}

/// A compacted file in a directory.
#[derive(Debug)]
pub(in crate::storage) struct StoredFile {
    pub(in crate::storage) file: SegmentFile,
    pub(in crate::storage) header: SegmentHeader,
    pub(super) extent: Extent,
}

impl StoredFile {
    pub(in crate::storage) fn offsets(&self) -> Range<u64> {
        self.header.base_offset()..self.extent.end_offset
    }

    pub(in crate::storage) fn last_index(&self) -> u64 {
        self.extent.last_index
    }
}

/// The compacted files in a directory.
#[derive(Debug, Default)]
pub(in crate::storage) struct StoredFiles {
    /// Files of the log, in order.
    pub(in crate::storage) live: Vec<StoredFile>,
    /// Files that newer ones have replaced, or that retention has deleted.
    pub(in crate::storage) obsolete: Vec<StoredFile>,
    /// Files whose headers or extents are damaged.
    pub(in crate::storage) unreadable: Vec<SegmentFile>,
    /// The highest generation.
    pub(in crate::storage) generation: u64,
}

impl StoredFiles {
    /// Selects the files of a log. Retention has deleted all records before `start`.
    ///
    /// # Errors
    /// The system's error if a file cannot be opened.
    pub(in crate::storage) fn select(
        fs: &dyn Fs,
        mut found: Vec<SegmentFile>,
        start: u64,
    ) -> Result<Self> {
        found.sort_by_key(|file| std::cmp::Reverse(file.generation));
        let generation = found.first().map_or(0, |file| file.generation);
        let mut files = Self { generation, ..Self::default() };
        for file in found {
            let open = fs.open(&file.path, OpenMode::Read).at("open", &file.path)?;
            let (Ok(header), Some(extent)) = (&file.header, Extent::read(&*open)) else {
                files.unreadable.push(file);
                continue;
            };
            let file = StoredFile { header: *header, extent, file };
            let range = file.offsets();
            let overlaps = |newer: &StoredFile| {
                newer.offsets().start < range.end && range.start < newer.offsets().end
            };
            if range.end <= start || files.live.iter().any(overlaps) {
                files.obsolete.push(file);
            } else {
                files.live.push(file);
            }
        }
        files.live.sort_by_key(|file| file.offsets().start);
        Ok(files)
    }
}
