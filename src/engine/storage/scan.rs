//! Reads a segment for recovery and scrubbing: from the disk, verifying everything.
//!
//! Entries are read with `pread`, so that a bad sector is an error code. An entry is intact if its
//! header CRC, index, chain and payload CRC are valid. After invalid data, the scan tries every
//! multiple of eight. The salt ensures that it only finds entries of this segment, and that clients
//! cannot forge them.
//!
//! # Invariants
//! * Valid data of an unknown kind was written by a newer version. The log is then neither opened
//!   nor changed, so that an older version cannot "repair" it.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use super::buffered_read::Window;
use super::entry::{ALIGNMENT, EntryHeader, HEADER_BYTES, HeaderError};
use super::error::Error;
use super::fs::File;
use super::header::{SegmentHeader, Tip};
use super::index::SparseIndex;
use super::segment::Segment;

/// Step size for skipping unreadable data.
const UNREADABLE_STEP_BYTES: u64 = 512;

/// A run of intact, consecutive entries.
#[derive(Debug, Clone)]
pub(super) struct EntryRun {
    /// Index of the first entry.
    pub(super) first_index: u64,
    /// Position of the first entry.
    pub(super) position: u64,
    /// Position after the last entry.
    pub(super) end: u64,
    /// Tip after the last entry. In an empty run, the tip before the first one.
    pub(super) tip: Tip,
}

/// An intact entry found by a scan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Frame<'a> {
    /// Number of its run.
    pub(super) run: usize,
    /// Position of the entry.
    pub(super) position: u64,
    pub(super) header: &'a EntryHeader,
    pub(super) payload: &'a [u8],
    /// Bytes between the payload and the next entry. Not covered by a checksum.
    pub(super) padding: &'a [u8],
}

/// Receives every intact entry in order. Returning `Break` ends the scan.
pub(super) type Visit<'a> = dyn FnMut(Frame<'_>) -> ControlFlow<()> + 'a;

/// Result of a scan.
#[derive(Debug, Clone, Default)]
pub(super) struct Scan {
    /// The first run continues the state in the segment's header and may be empty. Each later run
    /// follows invalid data.
    pub(super) runs: Vec<EntryRun>,
    /// The failed check at the end of each run.
    pub(super) reasons: Vec<String>,
    /// Index of all intact entries.
    pub(super) index: SparseIndex,
    /// Highest `synced_index` in any valid header, even if the payload is corrupt.
    pub(super) synced_index: u64,
    /// Highest term in any valid header.
    pub(super) term_max: u64,
    /// End of the last entry with a valid header, even if its payload is corrupt.
    pub(super) frames_end: u64,
    /// Position after the last nonzero byte, at least the end of the first run.
    pub(super) bytes_end: u64,
    /// An intact entry of a newer version, if one was found.
    unknown: Option<HeaderError>,
}

impl Scan {
    /// Reads a whole segment from the disk. Also returns the open file. `pace` receives the number
    /// of bytes of each read and may block.
    ///
    /// # Errors
    /// [`Error::Unknown`], or the system's error if the file cannot be opened.
    pub(super) fn of_segment(
        segment: &Segment,
        pace: &mut dyn FnMut(u64),
    ) -> Result<(Self, Arc<dyn File>), Error> {
        let file = segment.open_fresh()?;
        let interval_bytes = segment.config().index_interval_bytes;
        let scan = Self::of(&*file, segment.header(), interval_bytes, pace);
        Ok((scan.known(&segment.path())?, file))
    }

    /// Reads all entries of a segment's file. `pace` receives the number of bytes of each read and
    /// may block.
    pub(super) fn of(
        file: &dyn File,
        header: &SegmentHeader,
        interval_bytes: u64,
        pace: &mut dyn FnMut(u64),
    ) -> Self {
        Self::visiting(file, header, interval_bytes, pace, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`Self::of`], and calls `visit` with every intact entry. If `visit` ends the scan early,
    /// the result does not cover the rest.
    pub(super) fn visiting(
        file: &dyn File,
        header: &SegmentHeader,
        interval_bytes: u64,
        pace: &mut dyn FnMut(u64),
        visit: &mut Visit<'_>,
    ) -> Self {
        let start = header.entries_position();
        let mut scanner = Scanner {
            window: Window::new(file, pace),
            visit,
            is_stopped: false,
            seed: header.seed(),
            interval_bytes,
            scan: Self { frames_end: start, ..Self::default() },
        };
        let before = header.previous;
        let first_index = header.base_index();
        scanner.read_run(EntryRun { first_index, position: start, end: start, tip: before });
        let first_end = scanner.scan.runs[0].end;
        scanner.scan.bytes_end =
            if scanner.is_stopped { first_end } else { scanner.bytes_end(first_end) };
        while !scanner.is_stopped {
            let last = scanner.scan.runs.last().expect("the first run was read");
            let resume = last.end;
            // The next entry was just found not to continue the run.
            let invalid_index = last.tip.index + 1;
            let Some((position, first)) = scanner.find_frame(resume, invalid_index) else { break };
            scanner.read_run_after_gap(position, &first);
        }
        scanner.scan
    }

    /// Returns the scan unless `file` has entries of a newer version.
    ///
    /// DURABILITY: an entry of a newer version is not corrupt. Treating it as corrupt would
    /// truncate or replace it.
    ///
    /// # Errors
    /// [`Error::Unknown`].
    pub(super) fn known(self, file: &Path) -> Result<Self, Error> {
        match self.unknown {
            Some(entry) => {
                Err(Error::Unknown { path: file.to_path_buf(), what: entry.to_string() })
            }
            None => Ok(self),
        }
    }
}

struct Scanner<'a> {
    window: Window<'a>,
    visit: &'a mut Visit<'a>,
    /// True if `visit` ended the scan.
    is_stopped: bool,
    seed: u32,
    interval_bytes: u64,
    /// The result so far, without the current run.
    scan: Scan,
}

impl Scanner<'_> {
    /// Reads a run after invalid data. The chain of its first entry cannot be verified.
    fn read_run_after_gap(&mut self, position: u64, first: &EntryHeader) {
        self.scan.index.push(first, position);
        self.show(position, first);
        let end = position + first.frame_bytes();
        self.read_run(EntryRun { first_index: first.index, position, end, tip: first.tip() });
    }

    /// Reads intact, consecutive entries from the end of `run` on, and adds the run to the result.
    fn read_run(&mut self, mut run: EntryRun) {
        let reason = loop {
            if self.is_stopped {
                break "the scan was stopped here".to_owned();
            }
            match self.linked_frame(run.end, &run.tip) {
                Ok(header) => {
                    self.scan.index.add_lazily(&header, run.end, self.interval_bytes);
                    self.show(run.end, &header);
                    run.end += header.frame_bytes();
                    run.tip = header.tip();
                }
                Err(what) => break what,
            }
        };
        assert!(run.end.is_multiple_of(ALIGNMENT), "a frame ends at {}", run.end);
        assert!(run.tip.index + 1 >= run.first_index, "a run ends before its start: {run:?}");
        self.scan.runs.push(run);
        self.scan.reasons.push(reason);
    }

    /// Calls `visit` with an entry whose payload was just verified.
    fn show(&mut self, position: u64, header: &EntryHeader) {
        let start = position + HEADER_BYTES as u64;
        let rest = header.frame_bytes() as usize - HEADER_BYTES;
        let bytes = self.window.bytes(start, rest).unwrap_or_default();
        let Some((payload, padding)) = bytes.split_at_checked(header.payload_len as usize) else {
            return;
        };
        let run = self.scan.runs.len();
        let frame = Frame { run, position, header, payload, padding };
        self.is_stopped = (self.visit)(frame).is_break();
    }

    /// Reads the entry at `position` if it is intact and continues `before`.
    fn linked_frame(&mut self, position: u64, before: &Tip) -> Result<EntryHeader, String> {
        let header = self.header(position)?;
        before.check_continued_by(&header).map_err(|gap| gap.to_string())?;
        before.check_chain_to(&header)?;
        self.check_payload(position, &header)?;
        Ok(header)
    }

    fn header(&mut self, position: u64) -> Result<EntryHeader, String> {
        let bytes = self.window.bytes(position, HEADER_BYTES)?;
        let bytes = bytes.try_into().expect("`bytes` returns the requested length");
        let header = EntryHeader::decode(bytes, self.seed).map_err(|error| {
            if let HeaderError::Unknown { .. } = error {
                self.scan.unknown = Some(error);
            }
            error.to_string()
        })?;
        // An entry is written before it is synced, so a higher synced index is invalid.
        if header.synced_index < header.index {
            self.scan.synced_index = self.scan.synced_index.max(header.synced_index);
        }
        self.scan.term_max = self.scan.term_max.max(header.term);
        self.scan.frames_end = self.scan.frames_end.max(position + header.frame_bytes());
        Ok(header)
    }

    /// Returns false if the bytes at `position` cannot be an entry header.
    fn may_be_header(&mut self, position: u64) -> bool {
        let bytes = self.window.bytes(position, HEADER_BYTES);
        bytes.is_ok_and(EntryHeader::is_plausible)
    }

    /// Verifies the payload of an entry, and that the file includes its padding. A file that ends
    /// within the padding was truncated, and the next entry could not be appended there.
    fn check_payload(&mut self, position: u64, header: &EntryHeader) -> Result<(), String> {
        let start = position + HEADER_BYTES as u64;
        let bytes = self.window.bytes(start, header.frame_bytes() as usize - HEADER_BYTES)?;
        let found = crc32fast::hash(&bytes[..header.payload_len as usize]);
        if found == header.payload_crc {
            return Ok(());
        }
        let expected = header.payload_crc;
        let index = header.index;
        Err(format!(
            "payload checksum of entry {index} is {found:#010x}, expected {expected:#010x}"
        ))
    }

    /// Returns the next intact entry with an index above `invalid_index`.
    ///
    /// A check of a few fields rules out most positions before the CRC is computed: 64 MiB of free
    /// space take 30 ms instead of 200.
    fn find_frame(&mut self, from: u64, invalid_index: u64) -> Option<(u64, EntryHeader)> {
        let mut position = from.next_multiple_of(ALIGNMENT);
        while position + HEADER_BYTES as u64 <= self.window.file_bytes {
            if let Err(unreadable) = self.window.load(position, HEADER_BYTES) {
                debug_assert!(!unreadable.is_empty(), "a read error has a description");
                position = (position + 1).next_multiple_of(UNREADABLE_STEP_BYTES);
                continue;
            }
            let found =
                if self.may_be_header(position) { self.header(position).ok() } else { None };
            if let Some(header) = found.filter(|header| header.index > invalid_index)
                && self.check_payload(position, &header).is_ok()
            {
                return Some((position, header));
            }
            position += ALIGNMENT;
        }
        None
    }

    /// Returns the position after the last nonzero byte from `from` on. Unreadable sectors count as
    /// nonzero.
    fn bytes_end(&mut self, from: u64) -> u64 {
        let mut end = from;
        let mut position = from;
        while position < self.window.file_bytes {
            let len = (self.window.file_bytes - position).min(UNREADABLE_STEP_BYTES);
            let last = match self.window.bytes(position, len as usize) {
                Ok(bytes) => bytes.iter().rposition(|byte| *byte != 0),
                Err(_) => Some(len as usize - 1),
            };
            end = last.map_or(end, |at| position + at as u64 + 1);
            position += len;
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quipu_protocol::types::LogId;
    use uuid::Uuid;

    use super::*;
    use crate::storage::entry::crc_from;
    use crate::storage::fs::sim::SimFs;
    use crate::storage::{Config, DataDir, Entry, Kind};

    #[test]
    fn an_entry_of_an_unknown_kind_is_not_reported_as_corruption() {
        let fs = SimFs::new();
        let id = LogId(Uuid::from_u128(1));
        let open = || DataDir::open(Arc::new(fs.clone()), Path::new("/data"), Config::tiny());
        let dir = open().unwrap();
        let mut log = dir.create_log(id, Tip::EMPTY, b"").unwrap();
        let entry = Entry::new(Kind::NoOp, 1, 1, Bytes::new(), 0).at_time(1);
        log.append(&mut [entry]).unwrap();
        log.sync().unwrap();
        let segment = log.active();
        let path = segment.path();
        let seed = segment.seed();
        let at = segment.header().entries_position() as usize;
        drop((segment, log, dir));
        fs.damage(&path, |bytes| {
            let header = &mut bytes[at..at + HEADER_BYTES];
            header[44] = 99;
            let crc = crc_from(seed, &header[4..]);
            header[..4].copy_from_slice(&crc.to_le_bytes());
        });
        let before = fs.durable_bytes(&path);
        fs.process_crash();
        let error = open().unwrap().open_log(id).unwrap_err();
        assert!(matches!(&error, Error::Unknown { what, .. } if what.contains("99")), "{error}");
        assert_eq!(fs.durable_bytes(&path), before);
    }
}
