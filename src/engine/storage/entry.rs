//! Entries: the unit that Raft replicates and a segment stores.
//!
//! `docs/internals/storage-format.md` has the layout.
//!
//! A version refuses entries with a kind, format, codec, flag or reserved byte that it does not
//! know. Otherwise, it would serve the records of a newer version wrongly, or take them for damage.
//!
//! The chain covers every field that replicas agree on. So it is equal on all replicas at the same
//! index and identifies the whole history up to there. The header CRC starts from the segment's
//! random seed. Two CRCs of inputs with equal length always differ if their seeds differ, so an
//! entry left over from a recycled file is never accepted.

use bytes::Bytes;
use quipu_protocol::batch::Codec;
use quipu_protocol::batch::compact::PlacedBatch;
use quipu_protocol::types::Level;

use super::header::Tip;

/// Length of an entry's header on disk.
pub const HEADER_BYTES: usize = 80;
/// Entries start at multiples of this.
pub(super) const ALIGNMENT: u64 = 8;
/// Longest payload that the format allows. Limits for clients are lower.
pub const PAYLOAD_BYTES_MAX: u32 = 32 * 1024 * 1024;
/// Highest format and codec of a payload: format 0, and codec 2, zstd.
const FORMAT_MAX: u8 = 2;
/// Flag of a record batch that compaction has written: the payload has `offset_deltas`, and the log
/// may skip offsets before it. Its `record_count` is the number of offsets up to its last record.
/// It has no producer.
pub(super) const COMPACTED: u16 = 4;
/// Flag of a record batch that belongs to a transaction of its producer, and of the entry that ends
/// one.
pub const TRANSACTIONAL: u16 = 8;
/// Flag of an entry that ends a transaction whose records are not shown to readers.
pub const ABORTED: u16 = 16;
/// The bits of the flags with the class of [`EntryHeader::lead_ms`]. From level 4.
const LEAD: u16 = 0b1111 << LEAD_SHIFT;
const LEAD_SHIFT: u32 = 5;
/// The lead of class 0. Each further class has four times as much, and the last one has no limit.
pub const LEAD_MS_MIN: u64 = 1_000;
/// Flag of a record batch with a message id: its `base_sequence` is a checksum of its keys and
/// values. From level 4.
pub const HAS_CONTENT_CRC: u16 = 1 << 9;
/// All flags of an entry.
const FLAGS: u16 = 0b1_1111 | LEAD | HAS_CONTENT_CRC;

/// Type of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[repr(u8)]
pub enum Kind {
    /// A record batch.
    Records = 1,
    /// No payload: a new leader's first entry.
    NoOp = 2,
    /// A change of the replica set.
    Membership = 3,
    /// A command to the partition's state machine.
    Control = 4,
    /// A new log start for all replicas.
    LogStart = 5,
    /// An entry of another cluster's log, which this log copies. Its base offset may be above the
    /// log end offset, because the copy can lack deleted records.
    Mirrored = 6,
    /// The leader's clock was corrected, so append times may decrease at this entry. It is the
    /// first entry of its segment.
    ClockCorrected = 7,
    /// The log may have lost records, and continues at the base offset of this entry.
    Skip = 8,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Records,
            2 => Self::NoOp,
            3 => Self::Membership,
            4 => Self::Control,
            5 => Self::LogStart,
            6 => Self::Mirrored,
            7 => Self::ClockCorrected,
            8 => Self::Skip,
            _ => return None,
        })
    }
}

/// Header of an entry.
///
/// * `base_offset` is the end offset of the entry before. Only an entry of kind [`Kind::Mirrored`]
///   or [`Kind::Skip`], and a [`COMPACTED`] one, may skip offsets.
/// * `append_time_ms` decreases only at an entry of kind [`Kind::ClockCorrected`].
/// * `chain_checksum` and `synced_index` are set by [`super::Log::append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct EntryHeader {
    /// Raft index.
    pub index: u64,
    /// Raft term.
    pub term: u64,
    /// Offset of the first record. For an entry without records, the next offset to be assigned.
    pub base_offset: u64,
    /// Number of records in the payload. Only [`Kind::Records`] has any.
    pub record_count: u32,
    /// Payload length in bytes.
    pub payload_len: u32,
    /// CRC-32 of the payload, computed or verified when the server received it.
    pub payload_crc: u32,
    /// Type of the payload.
    pub kind: Kind,
    /// Batch format and codec of the payload. Storage does not interpret it.
    pub format: u8,
    /// Replicated flags. Storage interprets only [`COMPACTED`].
    pub flags: u16,
    /// Time when the leader appended the entry, in milliseconds since 1970.
    pub append_time_ms: i64,
    /// Producer that sent the batch, or 0.
    pub producer_id: u64,
    pub producer_epoch: u16,
    /// Sequence number of the first record from this producer.
    pub base_sequence: u32,
    /// Highest index known to be on this replica's disk when the entry was written.
    pub synced_index: u64,
    /// Checksum of the log up to and including this entry.
    pub chain_checksum: u32,
}

impl EntryHeader {
    /// Returns the offset after this entry's last record.
    pub fn end_offset(&self) -> u64 {
        self.base_offset + u64::from(self.record_count)
    }

    /// Returns true if compaction has written the record batch.
    pub fn is_compacted(&self) -> bool {
        self.flags & COMPACTED != 0
    }

    /// Returns true for a record batch of a transaction, and for the entry that ends one.
    pub fn is_transactional(&self) -> bool {
        self.flags & TRANSACTIONAL != 0
    }

    /// Returns an upper limit of the time by which an event time in the batch is later than the
    /// append time. Searches by event time begin that much earlier.
    pub fn lead_ms(&self) -> u64 {
        match self.flags & LEAD {
            LEAD => u64::MAX,
            class => LEAD_MS_MIN << (2 * (class >> LEAD_SHIFT)),
        }
    }

    /// Raises [`Self::lead_ms`] to at least `lead_ms`.
    pub fn raise_lead(&mut self, lead_ms: u64) {
        while self.lead_ms() < lead_ms {
            self.flags += 1 << LEAD_SHIFT;
        }
    }

    /// Returns the level to which the entry belongs, without its payload.
    pub fn level(&self) -> Level {
        const {
            assert!(
                FLAGS == 0b11_1111_1111 && FORMAT_MAX == 2,
                "give new flags and formats a level"
            );
        }
        match self.kind {
            _ if self.flags & (LEAD | HAS_CONTENT_CRC) != 0 => Level::SECOND,
            Kind::Records
            | Kind::NoOp
            | Kind::Membership
            | Kind::Control
            | Kind::Skip
            | Kind::LogStart
            | Kind::Mirrored
            | Kind::ClockCorrected => Level::FIRST,
        }
    }

    /// Returns the number of bytes the entry takes in a segment, including padding.
    pub fn frame_bytes(&self) -> u64 {
        frame_bytes(self.payload_len)
    }

    /// Returns the tip of a log that ends with this entry.
    pub fn tip(&self) -> Tip {
        Tip {
            index: self.index,
            term: self.term,
            end_offset: self.end_offset(),
            append_time_ms: self.append_time_ms,
            chain_checksum: self.chain_checksum,
        }
    }

    /// Computes the chain value of this entry from that of its predecessor.
    pub fn chain_after(&self, previous: u32) -> u32 {
        let bytes = self.encode_body();
        chain_checksum(previous, &bytes)
    }

    /// Encodes the header for a segment with `seed`. The caller has set `chain_checksum` and
    /// `synced_index`.
    pub fn encode(&self, seed: u32) -> [u8; HEADER_BYTES] {
        assert!(self.index > 0, "indices count from 1");
        assert!(
            self.payload_len <= PAYLOAD_BYTES_MAX,
            "a payload of {} bytes exceeds {PAYLOAD_BYTES_MAX}",
            self.payload_len
        );
        let mut bytes = self.encode_body();
        bytes[4..8].copy_from_slice(&self.chain_checksum.to_le_bytes());
        let crc = crc_from(seed, &bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Encodes all fields from byte 8 on.
    fn encode_body(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(8, &self.index.to_le_bytes());
        put(16, &self.term.to_le_bytes());
        put(24, &self.base_offset.to_le_bytes());
        put(32, &self.record_count.to_le_bytes());
        put(36, &self.payload_len.to_le_bytes());
        put(40, &self.payload_crc.to_le_bytes());
        put(44, &[self.kind as u8, self.format]);
        put(46, &self.flags.to_le_bytes());
        put(48, &self.append_time_ms.to_le_bytes());
        put(56, &self.synced_index.to_le_bytes());
        put(64, &self.producer_id.to_le_bytes());
        put(72, &self.producer_epoch.to_le_bytes());
        put(76, &self.base_sequence.to_le_bytes());
        bytes
    }

    /// Returns true if a few fields are in range, so that checking the CRC is worthwhile.
    pub(super) fn is_plausible(bytes: &[u8]) -> bool {
        bytes[44] != 0 && u32_at(bytes, 36) <= PAYLOAD_BYTES_MAX
    }

    /// Decodes a header and checks its CRC.
    ///
    /// # Errors
    /// The failed check. No field of the header can then be trusted.
    pub fn decode(bytes: &[u8; HEADER_BYTES], seed: u32) -> Result<Self, HeaderError> {
        let expected = u32_at(bytes, 0);
        let found = crc_from(seed, &bytes[4..]);
        if expected != found {
            return Err(HeaderError::Checksum { expected, found });
        }
        let reserved = u16::from_le_bytes([bytes[74], bytes[75]]);
        let header = Self {
            index: u64_at(bytes, 8),
            term: u64_at(bytes, 16),
            base_offset: u64_at(bytes, 24),
            record_count: u32_at(bytes, 32),
            payload_len: u32_at(bytes, 36),
            payload_crc: u32_at(bytes, 40),
            kind: Kind::from_byte(bytes[44]).ok_or(match bytes[44] {
                // No version writes kind 0.
                0 => HeaderError::Field("kind"),
                found => HeaderError::Unknown { field: "kind", found: found.into() },
            })?,
            format: bytes[45],
            flags: u16::from_le_bytes([bytes[46], bytes[47]]),
            append_time_ms: u64_at(bytes, 48).cast_signed(),
            synced_index: u64_at(bytes, 56),
            producer_id: u64_at(bytes, 64),
            producer_epoch: u16::from_le_bytes([bytes[72], bytes[73]]),
            base_sequence: u32_at(bytes, 76),
            chain_checksum: u32_at(bytes, 4),
        };
        let unknown = |field, found| Err(HeaderError::Unknown { field, found });
        match &header {
            Self { payload_len, .. } if *payload_len > PAYLOAD_BYTES_MAX => {
                unknown("payload length", *payload_len)
            }
            Self { format, .. } if *format > FORMAT_MAX => unknown("format", (*format).into()),
            Self { flags, .. } if flags & !FLAGS != 0 => unknown("flags", (*flags).into()),
            _ if reserved != 0 => unknown("reserved field", reserved.into()),
            _ => header.check_numbers().map(|()| header),
        }
    }

    /// Rejects numbers that no writer produces and that would overflow later.
    fn check_numbers(&self) -> Result<(), HeaderError> {
        let invalid = |field| Err(HeaderError::Field(field));
        if self.index == 0 || self.index == u64::MAX {
            return invalid("index");
        }
        if self.synced_index >= self.index {
            return invalid("synced index");
        }
        let end_offset = self.base_offset.checked_add(u64::from(self.record_count));
        end_offset.map_or_else(|| invalid("base offset"), |_| Ok(()))
    }
}

/// Reason why bytes are not an entry header of this segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The CRC does not match: the header is torn, corrupt, or left over from a recycled file.
    #[error("entry header checksum is {found:#010x}, the header says {expected:#010x}")]
    Checksum {
        /// Checksum stored in the header.
        expected: u32,
        /// Checksum computed from the header's bytes.
        found: u32,
    },
    /// A newer version wrote the entry.
    #[error("an entry with the {field} {found}")]
    Unknown {
        /// The field with an unknown value.
        field: &'static str,
        /// The value.
        found: u32,
    },
    /// The CRC matches but a number is out of range.
    #[error("entry header field {0} is out of range")]
    Field(&'static str),
}

/// An entry: a header and a payload. Clones share the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub header: EntryHeader,
    /// The payload, exactly as it was appended.
    pub payload: Bytes,
}

impl Entry {
    /// Creates an entry from a payload and its CRC. The caller sets the other fields.
    ///
    /// All other fields start as 0.
    ///
    /// # Panics
    /// If the payload has 4 GiB or more.
    pub fn new(kind: Kind, index: u64, term: u64, payload: Bytes, payload_crc: u32) -> Self {
        let payload_len = u32::try_from(payload.len()).expect("a payload is below four gigabytes");
        let header = EntryHeader {
            index,
            term,
            base_offset: 0,
            record_count: 0,
            payload_len,
            payload_crc,
            kind,
            format: 0,
            flags: 0,
            append_time_ms: 0,
            producer_id: 0,
            producer_epoch: 0,
            base_sequence: 0,
            synced_index: 0,
            chain_checksum: 0,
        };
        Self { header, payload }
    }

    /// Sets the base offset and the number of records.
    pub fn with_records(mut self, base_offset: u64, record_count: u32) -> Self {
        self.header.base_offset = base_offset;
        self.header.record_count = record_count;
        self
    }

    /// Creates an entry from a record batch that compaction has written.
    pub fn of_compacted(index: u64, batch: PlacedBatch) -> Self {
        let PlacedBatch { payload, payload_crc, leader_epoch, .. } = batch;
        let mut entry = Self::new(Kind::Records, index, leader_epoch, payload, payload_crc)
            .with_records(batch.base_offset, batch.offset_count)
            .at_time(batch.append_time_ms);
        entry.header.format = batch.codec.number() as u8;
        entry.header.flags = COMPACTED;
        entry
    }

    /// Returns the record batch of an entry for compaction.
    pub fn placed_batch(&self) -> PlacedBatch {
        let header = &self.header;
        assert_eq!(header.kind, Kind::Records, "entry {} has no record batch", header.index);
        PlacedBatch {
            base_offset: header.base_offset,
            offset_count: header.record_count,
            leader_epoch: header.term,
            append_time_ms: header.append_time_ms,
            codec: Codec::from_number(header.format.into()).expect("the header has a known codec"),
            payload: self.payload.clone(),
            payload_crc: header.payload_crc,
        }
    }

    /// Returns true if the payload matches the length and checksum in the header.
    pub fn is_intact(&self) -> bool {
        self.payload.len() as u64 == u64::from(self.header.payload_len)
            && crc32fast::hash(&self.payload) == self.header.payload_crc
    }

    /// Sets the append time.
    pub fn at_time(mut self, append_time_ms: i64) -> Self {
        self.header.append_time_ms = append_time_ms;
        self
    }
}

/// Returns the number of bytes of an entry in a segment: header, payload and padding.
pub fn frame_bytes(payload_len: u32) -> u64 {
    (HEADER_BYTES as u64 + u64::from(payload_len)).next_multiple_of(ALIGNMENT)
}

/// Returns the CRC-32 of `bytes`, started from `seed`.
pub(super) fn crc_from(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

fn chain_checksum(previous: u32, header: &[u8; HEADER_BYTES]) -> u32 {
    // One pass over a copy is faster than two: for few bytes, most of the time goes to starting and
    // finishing a CRC.
    let mut covered = [0; 64];
    covered[..48].copy_from_slice(&header[8..56]);
    covered[48..].copy_from_slice(&header[64..]);
    crc_from(previous, &covered)
}

/// Reads a little-endian `u32` at byte `at`.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes make a u32"))
}

/// Reads a little-endian `u64` at byte `at`.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes make a u64"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> EntryHeader {
        let mut entry =
            Entry::new(Kind::Records, 7, 3, Bytes::from_static(b"payload"), 0xDEAD_BEEF)
                .with_records(40, 2)
                .at_time(1_700_000_000_123);
        entry.header.format = 2;
        entry.header.flags = 3;
        entry.header.producer_id = 99;
        entry.header.producer_epoch = 5;
        entry.header.base_sequence = 12;
        entry.header.synced_index = 6;
        entry.header.chain_checksum = entry.header.chain_after(0x1234_5678);
        entry.header
    }

    #[test]
    fn the_format_has_not_changed() {
        let golden = concat!(
            "f50c4f479281854c07000000000000000300000000000000280000000000000002000000",
            "07000000efbeadde010203007b68e5cf8b010000060000000000000063000000000000000500",
            "00000c000000"
        );
        let hex: String = sample().encode(0x0BAD_CAFE).iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, golden);
    }

    #[test]
    fn a_header_survives_encoding_and_decoding() {
        let header = sample();
        assert_eq!(EntryHeader::decode(&header.encode(9), 9), Ok(header));
    }

    #[test]
    fn any_flipped_bit_is_a_checksum_error() {
        let bytes = sample().encode(1);
        for bit in 0..HEADER_BYTES * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            let decoded = EntryHeader::decode(&flipped, 1);
            assert!(matches!(decoded, Err(HeaderError::Checksum { .. })), "bit {bit}: {decoded:?}");
        }
    }

    #[test]
    fn numbers_that_would_overflow_are_rejected() {
        let of = |at: usize, number: u64| {
            let mut bytes = sample().encode(1);
            bytes[at..at + 8].copy_from_slice(&number.to_le_bytes());
            let crc = crc_from(1, &bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            EntryHeader::decode(&bytes, 1).map(|header| header.index)
        };
        assert_eq!(of(8, 0), Err(HeaderError::Field("index")));
        assert_eq!(of(8, u64::MAX), Err(HeaderError::Field("index")));
        assert_eq!(of(56, 7), Err(HeaderError::Field("synced index")));
        assert_eq!(of(24, u64::MAX - 1), Err(HeaderError::Field("base offset")));
        assert_eq!(of(24, u64::MAX - 2), Ok(7));
    }

    #[test]
    fn what_a_newer_version_writes_is_not_taken_for_damage() {
        let cases = [
            (36, 32 << 20 | 1, "payload length"),
            (44, 99, "kind"),
            (45, 3, "format"),
            (45, 0x10, "format"),
            (47, 0x04, "flags"),
            (47, 0x80, "flags"),
            (74, 1, "reserved field"),
            (75, 1, "reserved field"),
        ];
        for (at, value, expected) in cases {
            let mut bytes = sample().encode(1);
            let length = if at == 36 { 4 } else { 1 };
            bytes[at..at + length].copy_from_slice(&u32::to_le_bytes(value)[..length]);
            let crc = crc_from(1, &bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            let decoded = EntryHeader::decode(&bytes, 1);
            let Err(HeaderError::Unknown { field, .. }) = decoded else {
                panic!("byte {at}: {decoded:?}");
            };
            assert_eq!(field, expected);
        }
    }

    #[test]
    fn a_header_of_another_segment_is_rejected() {
        let bytes = sample().encode(1);
        for seed in (0..1000).filter(|seed| *seed != 1) {
            assert!(EntryHeader::decode(&bytes, seed).is_err(), "seed {seed}");
        }
    }

    #[test]
    fn the_chain_covers_what_replicas_share_and_nothing_local() {
        let header = sample();
        let elsewhere = EntryHeader { synced_index: 1, chain_checksum: 0, ..header };
        assert_eq!(header.chain_after(5), elsewhere.chain_after(5));
        assert_ne!(header.chain_after(5), header.chain_after(6));
        let other = EntryHeader { payload_crc: 1, ..header };
        assert_ne!(header.chain_after(5), other.chain_after(5));
    }
}
