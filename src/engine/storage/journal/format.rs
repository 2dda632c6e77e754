//! Format of the meta journal, and the merge of its two copies. No I/O.
//!
//! `docs/internals/storage-format.md` has the layout.

use std::collections::BTreeMap;

use bytes::Bytes;
use quipu_protocol::types::LogId;
use uuid::Uuid;

use crate::storage::entry::{crc_from, u32_at, u64_at};

const MAGIC: &[u8; 8] = b"quipujrn";
/// Version of the journal format that this program writes.
pub(super) const VERSION: u32 = 1;
/// Length of a file's header. Frames follow.
pub(super) const HEAD_BYTES: usize = 64;
const FRAME_HEAD_BYTES: usize = 48;
const ALIGNMENT: usize = 8;
/// Maximum length of a record's value.
const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Type of a journal record. The caller defines the format of the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[repr(u8)]
pub enum RecordKind {
    /// Term, vote and commit index of a Raft group.
    HardState = 1,
    /// Replica set of a Raft group, with the index that set it.
    Membership = 2,
    LogStart = 3,
    /// Highest index of a log known to be on disk.
    Watermark = 4,
    /// End of a log at a clean shutdown.
    Closed = 5,
    /// Boot id at the last open of the directory.
    Opened = 6,
    /// Present if the directory was closed cleanly. Removed while it is open.
    CleanShutdown = 7,
    /// Identity of the node: cluster id, node id and incarnation.
    Identity = 8,
    /// Last known state of another node's data directory. The log has the id of the directory.
    KnownDirectory = 9,
    /// Offsets of the compacted part of a log.
    CompactedPart = 10,
    /// Number of files of the redo log, as one byte. Present while they can have frames.
    RedoFiles = 11,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::HardState,
            2 => Self::Membership,
            3 => Self::LogStart,
            4 => Self::Watermark,
            5 => Self::Closed,
            6 => Self::Opened,
            7 => Self::CleanShutdown,
            8 => Self::Identity,
            9 => Self::KnownDirectory,
            10 => Self::CompactedPart,
            11 => Self::RedoFiles,
            _ => return None,
        })
    }
}

/// A change of one record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The log, or [`LogId::NIL`].
    pub log: LogId,
    /// Type of the record.
    pub kind: RecordKind,
    /// The new value; `None` deletes the record.
    pub value: Option<Bytes>,
}

/// Header of a journal file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) salt: [u8; 16],
    pub(super) generation: u64,
    /// Sequence number of the first frame in the file.
    pub(super) first_sequence: u64,
    /// Sequence number of the last frame that was durable before the file got its name.
    pub(super) snapshot_end: u64,
}

impl Head {
    pub(super) fn seed(&self) -> u32 {
        crc_from(0, &self.salt)
    }

    pub(super) fn encode(&self) -> [u8; HEAD_BYTES] {
        let mut bytes = [0; HEAD_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[16..32].copy_from_slice(&self.salt);
        bytes[32..40].copy_from_slice(&self.generation.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.first_sequence.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.snapshot_end.to_le_bytes());
        let crc = head_checksum(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a header. Returns `Ok(None)` if it is corrupt, and the version as an error if it is
    /// valid but newer.
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<Self>, u32> {
        let intact = bytes.len() >= HEAD_BYTES
            && &bytes[..8] == MAGIC
            && u32_at(bytes, 12) == head_checksum(bytes);
        if !intact {
            return Ok(None);
        }
        let version = u32_at(bytes, 8);
        if version != VERSION {
            return Err(version);
        }
        Ok(Some(Self {
            salt: bytes[16..32].try_into().expect("sixteen bytes make a salt"),
            generation: u64_at(bytes, 32),
            first_sequence: u64_at(bytes, 40),
            snapshot_end: u64_at(bytes, 48),
        }))
    }
}

fn head_checksum(bytes: &[u8]) -> u32 {
    crc_from(crc_from(0, &bytes[..12]), &bytes[16..HEAD_BYTES])
}

/// Returns the length of a change's frame.
pub(super) fn frame_bytes(change: &Change) -> usize {
    let value = change.value.as_ref().map_or(0, Bytes::len);
    (FRAME_HEAD_BYTES + value).next_multiple_of(ALIGNMENT)
}

/// Appends the frame of a change to `out`.
pub(super) fn encode_frame(
    out: &mut Vec<u8>,
    seed: u32,
    sequence: u64,
    synced_sequence: u64,
    change: &Change,
) {
    let value = change.value.as_deref().unwrap_or_default();
    assert!(
        value.len() <= VALUE_BYTES_MAX,
        "a value of {} bytes exceeds {VALUE_BYTES_MAX}",
        value.len()
    );
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&(value.len() as u32).to_le_bytes());
    out.extend_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(&synced_sequence.to_le_bytes());
    out.extend_from_slice(&[change.kind as u8, u8::from(change.value.is_some())]);
    out.extend_from_slice(&[0; 6]);
    out.extend_from_slice(change.log.0.as_bytes());
    out.extend_from_slice(value);
    out.resize(out.len().next_multiple_of(ALIGNMENT), 0);
    let crc = crc_from(seed, &out[start + 4..]);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
}

/// A valid change in a journal file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Frame {
    /// Position after the frame.
    end: usize,
    synced_sequence: u64,
    change: Change,
}

/// The valid changes of one copy of a journal, by sequence number.
#[derive(Debug)]
pub(super) struct JournalCopy {
    head: Head,
    frames: BTreeMap<u64, Frame>,
}

impl JournalCopy {
    /// Finds every valid change of a file, also those after corruption.
    ///
    /// # Errors
    /// A description of a valid change of a newer version.
    pub(super) fn scan(head: Head, bytes: &[u8]) -> Result<Self, String> {
        let mut frames = BTreeMap::new();
        let seed = head.seed();
        let mut at = HEAD_BYTES;
        while at + FRAME_HEAD_BYTES <= bytes.len() {
            let Some(frame) = intact_frame(&bytes[at..], seed) else {
                at += ALIGNMENT;
                continue;
            };
            at += frame.len();
            let id: [u8; 16] = frame[32..48].try_into().expect("sixteen bytes make an id");
            let value = &frame[FRAME_HEAD_BYTES..][..u32_at(frame, 4) as usize];
            let kind = RecordKind::from_byte(frame[24]);
            let kind = kind.ok_or_else(|| format!("a record of kind {}", frame[24]))?;
            if frame[25] > 1 || frame[26..32] != [0; 6] {
                return Err(format!("a change with the operation {:?}", &frame[25..32]));
            }
            let value = (frame[25] == 1).then(|| Bytes::copy_from_slice(value));
            let change = Change { log: LogId(Uuid::from_bytes(id)), kind, value };
            let synced_sequence = u64_at(frame, 16);
            // A later frame with the same number is older: it is left over from a failed write.
            let sequence = u64_at(frame, 8);
            frames.entry(sequence).or_insert(Frame { end: at, synced_sequence, change });
        }
        Ok(Self { head, frames })
    }

    /// Returns the position and sequence number of the first change up to `last` that the copy
    /// lacks.
    fn first_missing(&self, last: u64) -> Option<(u64, u64)> {
        let mut sequences = self.head.first_sequence..=last;
        let missing = sequences.find(|sequence| !self.frames.contains_key(sequence))?;
        let before = self.frames.get(&missing.wrapping_sub(1));
        Some((before.map_or(HEAD_BYTES, |frame| frame.end) as u64, missing))
    }
}

/// Returns the frame at the start of `bytes` if its checksum is valid.
fn intact_frame(bytes: &[u8], seed: u32) -> Option<&[u8]> {
    let head = bytes.get(..FRAME_HEAD_BYTES)?;
    let len = u32_at(head, 4) as usize;
    // Sequence numbers start at 1, and unused space is zero.
    if len > VALUE_BYTES_MAX || u64_at(head, 8) == 0 {
        return None;
    }
    let frame = bytes.get(..(FRAME_HEAD_BYTES + len).next_multiple_of(ALIGNMENT))?;
    (u32_at(frame, 0) == crc_from(seed, &frame[4..])).then_some(frame)
}

/// Merged contents of the copies of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Merged {
    pub(super) records: BTreeMap<(LogId, RecordKind), Bytes>,
    /// Sequence number of the last change.
    pub(super) sequence: u64,
    /// For each copy, the position and sequence number of the first durable change that it lacks.
    pub(super) missing: Vec<Option<(u64, u64)>>,
}

/// Merges the copies of one journal generation.
///
/// A change is valid if either copy has it. The journal ends at the first change that neither copy
/// has. If that change was not yet durable, a crash has torn it. Otherwise it is lost.
///
/// # Errors
/// The sequence number of a lost change that was durable.
pub(super) fn merge(copies: &[JournalCopy]) -> Result<Merged, u64> {
    let first = copies.iter().map(|copy| copy.head.first_sequence).max().unwrap_or(1);
    let head_end = copies.iter().map(|copy| copy.head.snapshot_end).max().unwrap_or(0);
    let frames = copies.iter().flat_map(|copy| copy.frames.values());
    let durable = head_end.max(frames.map(|frame| frame.synced_sequence).max().unwrap_or(0));
    let mut records = BTreeMap::new();
    let mut next = first;
    while let Some(frame) = copies.iter().find_map(|copy| copy.frames.get(&next)) {
        apply(&mut records, &frame.change);
        next += 1;
    }
    if next <= durable {
        return Err(next);
    }
    let sequence = next - 1;
    // A clean shutdown has synced all changes.
    let is_clean = records.contains_key(&(LogId::NIL, RecordKind::CleanShutdown));
    let durable = if is_clean { sequence } else { durable };
    let missing = copies.iter().map(|copy| copy.first_missing(durable)).collect();
    Ok(Merged { records, sequence, missing })
}

/// Applies a change to the records of a journal.
pub(super) fn apply(records: &mut BTreeMap<(LogId, RecordKind), Bytes>, change: &Change) {
    match &change.value {
        Some(value) => records.insert((change.log, change.kind), value.clone()),
        None => records.remove(&(change.log, change.kind)),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head() -> Head {
        Head { salt: [5; 16], generation: 3, first_sequence: 10, snapshot_end: 11 }
    }

    fn change(n: u64) -> Change {
        let value = Some(Bytes::from(vec![n as u8; n as usize]));
        Change { log: LogId(Uuid::from_u128(u128::from(n))), kind: RecordKind::HardState, value }
    }

    /// Returns a journal with changes 10 to 14. The first two are a snapshot, and each later one
    /// was synced before the next was written.
    fn journal() -> Vec<u8> {
        let mut bytes = head().encode().to_vec();
        for n in 10..15 {
            encode_frame(&mut bytes, head().seed(), n, (n - 1).max(11), &change(n));
        }
        bytes
    }

    fn merged(copies: [&[u8]; 2]) -> Result<Merged, u64> {
        merge(&copies.map(|bytes| JournalCopy::scan(head(), bytes).unwrap()))
    }

    #[test]
    fn two_equal_copies_lack_nothing() {
        let bytes = journal();
        let merged = merged([&bytes, &bytes]).unwrap();
        assert_eq!(merged.missing, [None, None]);
        assert_eq!(merged.sequence, 14);
        assert_eq!(merged.records.len(), 5);
    }

    #[test]
    fn any_flipped_bit_in_one_copy_is_repaired_from_the_other() {
        let good = journal();
        let expected = merged([&good, &good]).unwrap().records;
        // The last change is not known to be durable, so a copy may lack it.
        let durable_end = JournalCopy::scan(head(), &good).unwrap().frames[&13].end;
        for bit in HEAD_BYTES * 8..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let merged = merged([&bad, &good]).unwrap();
            assert_eq!(merged.records, expected, "bit {bit}");
            let is_reported = merged.missing[0].is_some();
            assert_eq!(is_reported, bit / 8 < durable_end, "bit {bit}");
            assert_eq!(merged.missing[1], None);
        }
    }

    #[test]
    fn a_flipped_bit_in_the_header_is_detected() {
        let bytes = head().encode();
        assert_eq!(Head::decode(&bytes), Ok(Some(head())));
        for bit in 0..HEAD_BYTES * 8 {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Head::decode(&bad), Ok(None), "bit {bit}");
        }
    }

    #[test]
    fn a_durable_change_lost_in_both_copies_is_an_error() {
        let mut bad = journal();
        let second = HEAD_BYTES + (FRAME_HEAD_BYTES + 10).next_multiple_of(ALIGNMENT);
        bad[second + 20] ^= 1;
        assert_eq!(merged([&bad, &bad]), Err(11));
    }

    #[test]
    fn a_torn_last_change_that_was_not_durable_is_dropped() {
        let good = journal();
        let torn = &good[..good.len() - 8];
        assert_eq!(merged([torn, torn]).unwrap().sequence, 13);
        let one_has_it = merged([torn, &good]).unwrap();
        assert_eq!(one_has_it.sequence, 14, "either copy is enough");
    }

    #[test]
    fn a_truncated_snapshot_is_an_error() {
        let bytes = &journal()[..HEAD_BYTES];
        assert_eq!(merged([bytes, bytes]), Err(10));
    }
}
