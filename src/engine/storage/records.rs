//! Encoding of the engine's own journal records.
//!
//! All values are sequences of little-endian `u64` numbers. A newer version can add some, so a
//! value of another length is an error. Without the highest index on disk, for example, recovery
//! would truncate acknowledged entries.

use bytes::Bytes;

use super::entry::u64_at;
use super::header::{Origin, SegmentHeader, Tip};
use super::journal::RecordKind;

/// Journal records of one log.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogRecords {
    pub(super) start: Option<LogStart>,
    pub(super) watermark: Watermark,
    /// End of the log at its last close. Valid only after a clean shutdown.
    pub(super) closed: Option<CleanShutdownMark>,
    pub(super) compacted: Option<CompactedRange>,
}

impl LogRecords {
    /// Decodes the records. `get` returns the value of each kind.
    ///
    /// # Errors
    /// A description of a record of a newer version.
    pub(super) fn decode(get: impl Fn(RecordKind) -> Option<Bytes>) -> Result<Self, String> {
        let watermark = decode_if_any(&get, RecordKind::Watermark, Watermark::decode)?;
        Ok(Self {
            start: decode_if_any(&get, RecordKind::LogStart, LogStart::decode)?,
            watermark: watermark.unwrap_or(Watermark::UNKNOWN),
            closed: decode_if_any(&get, RecordKind::Closed, CleanShutdownMark::decode)?,
            compacted: decode_if_any(&get, RecordKind::CompactedPart, CompactedRange::decode)?,
        })
    }

    /// Returns the first index missing before the oldest segment. Returns `None` if retention
    /// removed the earlier segments.
    pub(super) fn missing_start(&self, oldest: &SegmentHeader) -> Option<u64> {
        if oldest.previous_base_index == 0 || oldest.origin == Origin::Reset {
            return None;
        }
        let first_index = self.start.map_or(oldest.previous_base_index, |start| start.first_index);
        (first_index < oldest.base_index()).then_some(first_index)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogStart {
    /// First readable offset.
    pub(super) offset: u64,
    /// Index of the first entry.
    pub(super) first_index: u64,
}

impl LogStart {
    pub(super) fn encode(&self) -> Bytes {
        encode([self.offset, self.first_index])
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        decode(bytes).map(|[offset, first_index]| Self { offset, first_index })
    }
}

/// The offsets of the compacted part of a log. Empty if retention has deleted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CompactedRange {
    pub(super) start: u64,
    /// Exclusive.
    pub(super) end: u64,
}

impl CompactedRange {
    pub(super) fn encode(&self) -> Bytes {
        encode([self.start, self.end])
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        decode(bytes).map(|[start, end]| Self { start, end })
    }
}

/// Highest index of a log known to be on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Watermark {
    /// Generation of the entry's segment or of a later one. If a truncation removes the entry
    /// later, that segment has a higher generation.
    pub(super) generation: u64,
    /// Highest index on disk.
    pub(super) index: u64,
    /// Term of that entry.
    pub(super) term: u64,
}

impl Watermark {
    /// Watermark of a log without a journal record.
    pub(super) const UNKNOWN: Self = Self { generation: 0, index: 0, term: 0 };

    /// Lowers the watermark to account for later truncations.
    pub(super) fn cut_back<'a>(mut self, live: impl Iterator<Item = &'a SegmentHeader>) -> Self {
        for header in live {
            // When the segment was created, the log ended right before it.
            if header.created_generation > self.generation {
                let tip = header.previous;
                let is_cut = tip.index < self.index;
                self.term = if is_cut { tip.term } else { self.term };
                self.index = self.index.min(tip.index);
            }
        }
        self
    }

    pub(super) fn encode(&self) -> Bytes {
        encode([self.generation, self.index, self.term])
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        decode(bytes).map(|[generation, index, term]| Self { generation, index, term })
    }
}

/// End of a log at a clean shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CleanShutdownMark {
    /// Generation of the last segment.
    pub(super) generation: u64,
    /// Position after the last entry.
    pub(super) end: u64,
    /// Tip of the log.
    pub(super) tip: Tip,
}

impl CleanShutdownMark {
    pub(super) fn encode(&self) -> Bytes {
        let Tip { index, term, end_offset, append_time_ms, chain_checksum } = self.tip;
        let time = append_time_ms.cast_unsigned();
        let chain = u64::from(chain_checksum);
        encode([self.generation, self.end, index, term, end_offset, time, chain])
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let [generation, end, index, term, end_offset, time, chain] = decode(bytes)?;
        let append_time_ms = time.cast_signed();
        let chain_checksum = u32::try_from(chain).ok()?;
        let tip = Tip { index, term, end_offset, append_time_ms, chain_checksum };
        Some(Self { generation, end, tip })
    }
}

fn decode_if_any<T>(
    get: impl Fn(RecordKind) -> Option<Bytes>,
    kind: RecordKind,
    decode: impl Fn(&Bytes) -> Option<T>,
) -> Result<Option<T>, String> {
    let Some(bytes) = get(kind) else { return Ok(None) };
    let unknown = || format!("a record of kind {} with {} bytes", kind as u8, bytes.len());
    decode(&bytes).map(Some).ok_or_else(unknown)
}

fn encode<const N: usize>(numbers: [u64; N]) -> Bytes {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn decode<const N: usize>(bytes: &Bytes) -> Option<[u64; N]> {
    (bytes.len() == 8 * N).then(|| std::array::from_fn(|n| u64_at(bytes, 8 * n)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_survive_encoding_and_other_lengths_are_rejected() {
        let start = LogStart { offset: 5, first_index: 3 };
        assert_eq!(LogStart::decode(&start.encode()), Some(start));
        let mark = Watermark { generation: 1, index: 2, term: 3 };
        assert_eq!(Watermark::decode(&mark.encode()), Some(mark));
        let tip = Tip { index: 9, term: 2, end_offset: 40, append_time_ms: -7, chain_checksum: 11 };
        let closed = CleanShutdownMark { generation: 4, end: 5000, tip };
        assert_eq!(CleanShutdownMark::decode(&closed.encode()), Some(closed));
        assert_eq!(CleanShutdownMark::decode(&mark.encode()), None);
    }

    #[test]
    fn a_longer_record_of_a_newer_version_is_not_taken_for_a_missing_one() {
        let get =
            |length| move |kind| (kind == RecordKind::Watermark).then(|| vec![0; length].into());
        assert_eq!(LogRecords::decode(get(24)).unwrap().watermark, Watermark::UNKNOWN);
        let error = LogRecords::decode(get(32)).unwrap_err();
        assert_eq!(error, "a record of kind 4 with 32 bytes");
    }
}
