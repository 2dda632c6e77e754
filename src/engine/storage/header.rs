//! The header of a segment file: the log, the state before the first entry, and a checkpoint.
//!
//! The file has two copies of the header, at bytes 0 and 4096. Without the salt in it, no checksum
//! of the segment could be verified, so one bad sector must not destroy it. The checkpoint of the
//! partition's state follows, then the entries.
//!
//! `docs/internals/storage-format.md` has the layout.
//!
//! # Invariants
//! * Each entry continues the index, offset, time and checksum chain of its log, even after a
//!   repair, so that two histories cannot mix.

use std::io;

use quipu_protocol::types::LogId;
use uuid::Uuid;

use super::entry::{ALIGNMENT, EntryHeader, Kind, crc_from, u32_at, u64_at};
use super::fs::{File, read_exact_at};

const MAGIC: &[u8; 8] = b"quipuseg";
/// Version of the segment format that this program writes.
pub(super) const VERSION: u32 = 1;
/// Length of one copy of the header.
pub(super) const SEGMENT_HEADER_BYTES: usize = 128;
/// Positions of the two copies of the header.
pub(super) const COPY_POSITIONS: [u64; 2] = [0, 4096];
pub(super) const CHECKPOINT_POSITION: u64 = 4096 + 512;
/// Start of the names of compacted files.
pub(super) const COMPACTED_PREFIX: &str = "compacted-";

/// Reason why a segment was created. It decides which entries of older segments are still valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[repr(u8)]
pub enum Origin {
    /// Continues the previous segment, or is the first of its log.
    Rolled = 1,
    /// Truncates the log at its base index: entries of older segments from there on are invalid.
    Truncated = 2,
    /// Restarts the log at its base index: all older segments are invalid.
    Reset = 3,
    /// Has compacted records. No segment of the log: see [`super::compacted`].
    Compacted = 4,
}

/// State of a log before its next entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct Tip {
    /// Index of the last entry, or 0 for an empty log.
    pub index: u64,
    /// Term of the last entry.
    pub term: u64,
    /// Next offset to be assigned.
    pub end_offset: u64,
    /// Append time of the last entry in milliseconds.
    pub append_time_ms: i64,
    /// Chain value of the last entry.
    pub chain_checksum: u32,
}

impl Tip {
    /// The tip of a log without entries.
    pub const EMPTY: Self =
        Self { index: 0, term: 0, end_offset: 0, append_time_ms: i64::MIN, chain_checksum: 0 };

    /// Checks that an entry continues the log. Does not check its chain value.
    ///
    /// # Errors
    /// The first field that does not continue the log.
    pub fn check_continued_by(&self, next: &EntryHeader) -> Result<(), Discontinuity> {
        let check = |is_good: bool, field, expected, found| {
            if is_good { Ok(()) } else { Err(Discontinuity { field, expected, found }) }
        };
        let time = self.append_time_ms;
        let next_time = next.append_time_ms;
        check(next.index == self.index + 1, "index", self.index + 1, next.index)?;
        check(next.term >= self.term, "term", self.term, next.term)?;
        let offset = self.end_offset;
        let next_offset = next.base_offset;
        let may_skip = (matches!(next.kind, Kind::Mirrored | Kind::Skip) || next.is_compacted())
            && next_offset > offset;
        check(next_offset == offset || may_skip, "base offset", offset, next_offset)?;
        let expected = time.cast_unsigned();
        let found = next_time.cast_unsigned();
        let may_fall = next.kind == Kind::ClockCorrected;
        check(next_time >= time || may_fall, "append time", expected, found)
    }

    /// Checks that the chain value of the next entry continues this tip.
    ///
    /// # Errors
    /// The expected and the found value.
    pub fn check_chain_to(&self, next: &EntryHeader) -> Result<(), String> {
        let expected = next.chain_after(self.chain_checksum);
        let found = next.chain_checksum;
        if expected == found {
            return Ok(());
        }
        Err(format!("chain of entry {} is {found:#010x}, expected {expected:#010x}", next.index))
    }
}

/// Header field of an entry that does not continue the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {found}, expected {expected}")]
pub struct Discontinuity {
    /// Name of the field.
    pub field: &'static str,
    /// The lowest value that continues the log. Some fields allow only this value.
    pub expected: u64,
    /// The value in the entry.
    pub found: u64,
}

/// Header of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct SegmentHeader {
    pub log: LogId,
    /// Random bytes that make the checksums of this file unique.
    #[serde(skip)]
    pub salt: [u8; 16],
    /// Number of the segment, which increases with each segment that the log creates. If two
    /// segments conflict, the one with the higher generation is valid.
    pub generation: u64,
    /// Generation at the first creation of the segment. A repaired segment has a higher
    /// `generation` but keeps this value, which orders it among the truncations of the log.
    pub created_generation: u64,
    /// State of the log before the first entry. Its index is one below the segment's base index.
    pub previous: Tip,
    /// Base index of the previous segment at the time of creation, or 0 for none.
    pub previous_base_index: u64,
    /// Length of the checkpoint in bytes.
    pub checkpoint_len: u32,
    /// CRC-32 of the checkpoint.
    pub checkpoint_crc: u32,
    /// Reason why the segment was created.
    pub origin: Origin,
    /// True if the file has a checkpoint of the state before the first entry. The checkpoint may be
    /// empty.
    pub has_checkpoint: bool,
    /// True if the file was recycled: old data may follow the entries, not zeros.
    pub is_recycled: bool,
}

/// Reason why bytes are not a segment header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SegmentHeaderError {
    /// The file does not start with the magic bytes.
    #[error("not a segment file")]
    Magic,
    /// A newer version wrote the file.
    #[error("segment format version {found} is unknown to this version")]
    Version {
        /// The stored version.
        found: u32,
    },
    /// The CRC does not match.
    #[error("segment header checksum is {found:#010x}, the header says {expected:#010x}")]
    Checksum {
        /// Checksum stored in the header.
        expected: u32,
        /// Checksum computed from the header's bytes.
        found: u32,
    },
    /// The CRC matches but a field is out of range.
    #[error("segment header field {0} is out of range")]
    Field(&'static str),
    /// A newer version wrote the file.
    #[error("a segment header with an unknown {0}")]
    Unknown(&'static str),
}

impl SegmentHeader {
    /// Returns the index of the first entry.
    pub fn base_index(&self) -> u64 {
        self.previous.index + 1
    }

    /// Returns the offset of the first record.
    pub fn base_offset(&self) -> u64 {
        self.previous.end_offset
    }

    /// Returns the start value for the header CRCs of the segment's entries.
    pub fn seed(&self) -> u32 {
        crc_from(crc_from(0, self.log.0.as_bytes()), &self.salt)
    }

    /// Returns the position of the first entry.
    pub fn entries_position(&self) -> u64 {
        (CHECKPOINT_POSITION + u64::from(self.checkpoint_len)).next_multiple_of(ALIGNMENT)
    }

    /// Returns the file name, `<base index>-<generation>.seg`, or
    /// `compacted-<base offset>-<generation>.seg`.
    pub fn file_name(&self) -> String {
        match self.origin {
            Origin::Compacted => {
                format!("{COMPACTED_PREFIX}{:020}-{:08}.seg", self.base_offset(), self.generation)
            }
            _ => segment_file_name(self.base_index(), self.generation),
        }
    }

    pub fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        assert!(self.created_generation > 0, "generations count from 1");
        assert!(
            self.generation >= self.created_generation,
            "generation {} is below the creation generation {}",
            self.generation,
            self.created_generation
        );
        assert!(
            self.previous_base_index < self.base_index(),
            "segment {} cannot follow segment {}",
            self.base_index(),
            self.previous_base_index
        );
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(0, MAGIC);
        put(8, &VERSION.to_le_bytes());
        put(16, self.log.0.as_bytes());
        put(32, &self.salt);
        put(48, &self.generation.to_le_bytes());
        put(56, &self.base_index().to_le_bytes());
        put(64, &self.previous.end_offset.to_le_bytes());
        put(72, &self.previous.term.to_le_bytes());
        put(80, &self.previous.append_time_ms.to_le_bytes());
        put(88, &self.previous_base_index.to_le_bytes());
        put(96, &self.previous.chain_checksum.to_le_bytes());
        put(100, &self.checkpoint_len.to_le_bytes());
        put(104, &self.checkpoint_crc.to_le_bytes());
        let flags = u8::from(self.has_checkpoint) | u8::from(self.is_recycled) << 1;
        put(108, &[self.origin as u8, flags]);
        put(112, &self.created_generation.to_le_bytes());
        let crc = checksum(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads one copy of a header from a file. An unreadable one counts as corrupt.
    ///
    /// # Errors
    /// As [`Self::decode`].
    pub(super) fn read(file: &dyn File, position: u64) -> Result<Self, SegmentHeaderError> {
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        match read_exact_at(file, &mut bytes, position) {
            Ok(()) => Self::decode(&bytes),
            Err(_) => Err(SegmentHeaderError::Magic),
        }
    }

    /// Reads the first valid copy of a header from a file. Returns `None` if both are corrupt.
    ///
    /// # Errors
    /// The system's error if no copy is valid, and one cannot be read.
    pub(super) fn read_any(file: &dyn File) -> io::Result<Option<Self>> {
        let mut result = Ok(None);
        for position in COPY_POSITIONS {
            let mut bytes = [0; SEGMENT_HEADER_BYTES];
            match read_exact_at(file, &mut bytes, position).map(|()| Self::decode(&bytes)) {
                Ok(Ok(header)) => return Ok(Some(header)),
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => result = Err(error),
                Ok(Err(_)) | Err(_) => {}
            }
        }
        result
    }

    /// Decodes one copy of a header and checks it.
    ///
    /// # Errors
    /// The failed check.
    pub fn decode(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> Result<Self, SegmentHeaderError> {
        if &bytes[..8] != MAGIC {
            return Err(SegmentHeaderError::Magic);
        }
        let expected = u32_at(bytes, 12);
        let found = checksum(bytes);
        if expected != found {
            return Err(SegmentHeaderError::Checksum { expected, found });
        }
        let version = u32_at(bytes, 8);
        if version != VERSION {
            return Err(SegmentHeaderError::Version { found: version });
        }
        Self::decode_fields(bytes)
    }

    fn decode_fields(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> Result<Self, SegmentHeaderError> {
        let array = |at: usize| -> [u8; 16] {
            bytes[at..at + 16].try_into().expect("sixteen bytes make an id")
        };
        let origin = match bytes[108] {
            1 => Origin::Rolled,
            2 => Origin::Truncated,
            3 => Origin::Reset,
            4 => Origin::Compacted,
            _ => return Err(SegmentHeaderError::Unknown("origin")),
        };
        if bytes[109] > 3 || bytes[110..112] != [0; 2] || bytes[120..] != [0; 8] {
            return Err(SegmentHeaderError::Unknown("flag or reserved field"));
        }
        let base_index = u64_at(bytes, 56);
        Ok(Self {
            log: LogId(Uuid::from_bytes(array(16))),
            salt: array(32),
            generation: u64_at(bytes, 48),
            created_generation: u64_at(bytes, 112),
            previous: Tip {
                index: base_index.checked_sub(1).ok_or(SegmentHeaderError::Field("base index"))?,
                term: u64_at(bytes, 72),
                end_offset: u64_at(bytes, 64),
                append_time_ms: u64_at(bytes, 80).cast_signed(),
                chain_checksum: u32_at(bytes, 96),
            },
            previous_base_index: u64_at(bytes, 88),
            checkpoint_len: u32_at(bytes, 100),
            checkpoint_crc: u32_at(bytes, 104),
            origin,
            has_checkpoint: bytes[109] & 1 != 0,
            is_recycled: bytes[109] & 2 != 0,
        })
    }
}

/// Returns the name of the file of a segment that is not compacted.
pub(super) fn segment_file_name(base_index: u64, generation: u64) -> String {
    format!("{base_index:020}-{generation:08}.seg")
}

/// Returns the CRC-32 of a header's bytes without the CRC field.
fn checksum(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> u32 {
    crc_from(crc_from(0, &bytes[..12]), &bytes[16..])
}

/// Parses the base offset and generation from the name of a compacted file.
pub(super) fn parse_compacted_name(name: &str) -> Option<(u64, u64)> {
    parse_file_name(name.strip_prefix(COMPACTED_PREFIX)?)
}

/// Parses the base index and generation from a segment's file name.
///
/// Returns `None` for any other name.
pub(super) fn parse_file_name(name: &str) -> Option<(u64, u64)> {
    let (base, generation) = name.strip_suffix(".seg")?.split_once('-')?;
    let digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    if base.len() != 20 || generation.len() < 8 || !digits(base) || !digits(generation) {
        return None;
    }
    Some((base.parse().ok()?, generation.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> SegmentHeader {
        SegmentHeader {
            log: LogId(Uuid::from_u128(7)),
            salt: [3; 16],
            generation: 12,
            created_generation: 11,
            previous: Tip {
                index: 41,
                term: 2,
                end_offset: 99,
                append_time_ms: -5,
                chain_checksum: 17,
            },
            previous_base_index: 30,
            checkpoint_len: 13,
            checkpoint_crc: 0xABCD,
            origin: Origin::Truncated,
            has_checkpoint: true,
            is_recycled: false,
        }
    }

    #[test]
    fn a_header_survives_encoding_and_decoding() {
        let header = sample();
        assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
        assert_eq!(header.entries_position(), 4608 + 16);
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let mut bytes = sample().encode();
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&bytes).is_err(), "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn a_newer_version_is_not_reported_as_corruption() {
        let of = |at: usize, value: u8| {
            let mut bytes = sample().encode();
            bytes[at] = value;
            let crc = checksum(&bytes);
            bytes[12..16].copy_from_slice(&crc.to_le_bytes());
            SegmentHeader::decode(&bytes)
        };
        assert_eq!(of(8, 2), Err(SegmentHeaderError::Version { found: 2 }));
        for (at, value) in [(108, 5), (109, 4), (110, 1), (120, 1)] {
            assert!(matches!(of(at, value), Err(SegmentHeaderError::Unknown(_))), "byte {at}");
        }
    }

    #[test]
    fn file_names_are_parsed_strictly() {
        assert_eq!(parse_file_name(&sample().file_name()), Some((42, 12)));
        for name in ["42-12.seg", "00000000000000000042-00000012.idx", "x", "-.seg"] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
