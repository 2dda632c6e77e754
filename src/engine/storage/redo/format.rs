//! Format of the redo log: a file is a sequence of frames, and a frame has bytes of one segment.
//!
//! A file has no header, whose loss would take all frames with it. Its name has the version of the
//! format and a random salt. Each frame begins with that salt. So a reader finds the frames after a
//! damaged one, and ignores those from an earlier use of the file.
//!
//! `docs/internals/storage-format.md` has the layout.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use quipu_protocol::types::LogId;
use uuid::Uuid;

use crate::storage::entry::{ALIGNMENT, u32_at, u64_at};
use crate::storage::fs::Fs;
use crate::storage::header::SegmentHeader;

/// Version of the format that this program writes.
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 72;
/// Position in a frame from which the checksum covers it.
const CHECKED_FROM: usize = 12;

/// The random number in the name of a file and at the start of its valid frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileSalt(u64);

impl FileSalt {
    pub(super) fn random(fs: &dyn Fs) -> Self {
        Self(u64_at(&fs.salt(), 0))
    }

    /// Returns a random number from 0 to `max`, which depends only on the salt.
    pub(super) fn up_to(self, max: u64) -> u64 {
        self.0 % (max + 1)
    }

    /// Returns the name of the file, `<salt>-<version>.redo`.
    pub(super) fn file_name(self) -> String {
        format!("{:016x}-{VERSION}.redo", self.0)
    }

    /// Returns the salt in a file name. Returns `None` if another version has chosen the name.
    pub(super) fn of_file_name(name: &str) -> Option<Self> {
        let (salt, _) = name.split_once('-')?;
        let salt = Self(u64::from_str_radix(salt, 16).ok()?);
        (salt.file_name() == name).then_some(salt)
    }
}

/// Identifies a segment. A later segment can have the same file name, but not the same salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentId {
    pub(super) log: LogId,
    pub(super) base_index: u64,
    pub(super) generation: u64,
    salt: [u8; 16],
}

impl SegmentId {
    pub(super) fn of(header: &SegmentHeader) -> Self {
        let SegmentHeader { log, generation, salt, .. } = *header;
        Self { log, base_index: header.base_index(), generation, salt }
    }
}

/// Bytes of a segment.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) segment: SegmentId,
    /// Position of the bytes in the segment.
    pub(super) position: u64,
    pub(super) content: Bytes,
}

/// Returns the length of the frame for these positions of a segment.
pub(super) fn frame_bytes(positions: &Range<u64>) -> u64 {
    HEADER_BYTES as u64 + (positions.end - positions.start)
}

/// Appends a frame to `out`. `read` fills a buffer with the bytes at `positions`.
///
/// # Errors
/// The error of `read`. `out` then ends with an invalid frame.
pub(super) fn encode_frame(
    out: &mut Vec<u8>,
    salt: FileSalt,
    segment: SegmentId,
    positions: &Range<u64>,
    read: impl FnOnce(&mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    let len = positions.end - positions.start;
    assert!(len.is_multiple_of(ALIGNMENT), "{len} bytes are not a sequence of entries");
    let len = u32::try_from(len).expect("a file of the redo log is below four gigabytes");
    let start = out.len();
    out.extend_from_slice(&salt.0.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(segment.log.0.as_bytes());
    out.extend_from_slice(&segment.salt);
    out.extend_from_slice(&segment.base_index.to_le_bytes());
    out.extend_from_slice(&segment.generation.to_le_bytes());
    out.extend_from_slice(&positions.start.to_le_bytes());
    out.resize(out.len() + len as usize, 0);
    let frame = &mut out[start..];
    read(&mut frame[HEADER_BYTES..])?;
    let crc = crc32fast::hash(&frame[CHECKED_FROM..]);
    frame[8..CHECKED_FROM].copy_from_slice(&crc.to_le_bytes());
    Ok(())
}

/// Returns every valid frame in the content of a file, also those after damage.
pub(super) fn decode_frames(bytes: &Bytes, salt: FileSalt) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut position = 0;
    while position < bytes.len() {
        match frame_at(bytes, position, salt) {
            Some(frame) => {
                position += HEADER_BYTES + frame.content.len();
                frames.push(frame);
            }
            None => position += ALIGNMENT as usize,
        }
    }
    frames
}

fn frame_at(bytes: &Bytes, position: usize, salt: FileSalt) -> Option<Frame> {
    let header = bytes[position..].get(..HEADER_BYTES)?;
    if u64_at(header, 0) != salt.0 {
        return None;
    }
    let frame = bytes[position..].get(..HEADER_BYTES + u32_at(header, 12) as usize)?;
    if u32_at(frame, 8) != crc32fast::hash(&frame[CHECKED_FROM..]) {
        return None;
    }
    let sixteen_at = |at: usize| frame[at..at + 16].try_into().expect("these are sixteen bytes");
    let segment = SegmentId {
        log: LogId(Uuid::from_bytes(sixteen_at(16))),
        salt: sixteen_at(32),
        base_index: u64_at(frame, 48),
        generation: u64_at(frame, 56),
    };
    let content = bytes.slice_ref(&frame[HEADER_BYTES..]);
    Some(Frame { segment, position: u64_at(frame, 64), content })
}
