//! The format of an object, and its creation from a log.
//!
//! ```text
//! summary, u32 CRC-32 | checkpoint before the first entry | block | block | ...
//! block: entries, each as a header of 80 bytes and its payload
//! ```
//!
//! A consumer needs only the summary and one block at a time. A restore also needs the checkpoint.
//!
//! # Invariants
//! * An object ends before the first open transaction and lists its aborted batches, so that
//!   consumers never receive aborted records.
//! * The objects of a restored log state which records it has inherited, so that consumers cannot
//!   silently skip a missing object.

use std::cell::{Cell, RefCell};
use std::ops::Range;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message;

use super::ObjectName;
use crate::partition::compaction::CompactError;
use crate::partition::mirror::origin::{mirror_start_after, select};
use crate::partition::{
    Command, CommittedLog, MirrorStart, OriginPosition, State, decode_entry, encode_header,
};
use crate::storage::{self, Access, Entry, EntryHeader, HEADER_BYTES, Kind, LogReader};

/// The usual size of a block. Stores charge for each request, and need tens of milliseconds for it.
const BLOCK_BYTES: usize = 2 << 20;

/// The table of contents of an object.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Summary {
    /// The encoded position before the first entry.
    #[prost(bytes = "bytes", tag = "1")]
    position: Bytes,
    #[prost(uint64, tag = "2")]
    checkpoint_bytes: u64,
    #[prost(message, repeated, tag = "3")]
    pub blocks: Vec<Block>,
    /// The indices of the batches of aborted transactions, ascending. The end of a transaction can
    /// be in a later object.
    #[prost(uint64, repeated, tag = "4")]
    aborted: Vec<u64>,
    /// See [`Archive::inherited_end`](super::Archive::inherited_end).
    #[prost(uint64, tag = "5")]
    inherited_end: u64,
}

/// Consecutive entries of an object.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Block {
    #[prost(uint64, tag = "1")]
    bytes: u64,
    #[prost(uint64, tag = "2")]
    pub end_offset: u64,
    #[prost(uint64, tag = "3")]
    pub last_index: u64,
    /// The latest append time in milliseconds since 1970.
    #[prost(int64, tag = "4")]
    pub end_ms: i64,
}

/// The whole content of an object.
#[derive(Debug)]
pub struct Object {
    pub position: OriginPosition,
    /// The state at `position`. Empty for compacted records.
    pub checkpoint: Bytes,
    pub entries: Vec<Entry>,
}

/// An object that is being built.
#[derive(Debug)]
pub struct Draft {
    summary: Summary,
    /// The checkpoint, and then the blocks.
    parts: Vec<Bytes>,
    /// The fields of the name that describe the content.
    pub name: ObjectName,
}

/// The committed entries of a log that are in no object yet.
#[derive(Debug, Clone, Copy, Default)]
pub struct Waiting {
    /// The last entry that was counted.
    pub last_index: u64,
    pub bytes: u64,
    /// True if one of the entries [needs a backup](needs_backup).
    pub needs_backup: bool,
}

impl Summary {
    /// Decodes the start of an object.
    ///
    /// # Errors
    /// The reason why the bytes are no summary.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let summary: Self = unseal(bytes)?;
        OriginPosition::from_bytes(&summary.position).ok_or("its position is invalid")?;
        Ok(summary)
    }

    /// Returns the log that has written the object, and its tip before the first entry.
    pub fn position(&self) -> OriginPosition {
        OriginPosition::from_bytes(&self.position).expect("`parse` has checked it")
    }

    /// Returns the first offset that the object covers. The first object of a restored log has its
    /// position at offset 0, but the inherited records are in earlier objects.
    pub fn start_offset(&self) -> u64 {
        self.position().tip.end_offset.max(self.inherited_end)
    }

    /// Returns the bytes of the object that block `n` takes.
    pub fn range_of(&self, name: &ObjectName, n: usize) -> Range<u64> {
        let before = self.blocks[..n].iter().map(|block| block.bytes);
        let start =
            before.chain([self.checkpoint_bytes]).fold(name.summary_bytes, u64::saturating_add);
        start..start.saturating_add(self.blocks[n].bytes)
    }

    pub fn is_aborted(&self, entry: &Entry) -> bool {
        self.aborted.binary_search(&entry.header.index).is_ok()
    }
}

impl Object {
    /// Decodes an object, and verifies its checksums.
    ///
    /// # Errors
    /// The reason why the bytes are no object with this name.
    pub fn parse(name: &ObjectName, mut bytes: Bytes) -> Result<Self, String> {
        let mut take = |len: u64| {
            let len = usize::try_from(len).ok().filter(|len| *len <= bytes.len());
            len.map(|len| bytes.split_to(len)).ok_or("it is truncated")
        };
        let summary = Summary::parse(&take(name.summary_bytes)?)?;
        let checkpoint = take(summary.checkpoint_bytes)?;
        if !checkpoint.is_empty() {
            State::from_checkpoint(&checkpoint)?;
        }
        let mut entries = Vec::new();
        for block in &summary.blocks {
            entries.extend(decode_entries(take(block.bytes)?)?);
        }
        Ok(Self { position: summary.position(), checkpoint, entries })
    }
}

impl Draft {
    fn new(position: OriginPosition, checkpoint: Bytes) -> Self {
        let tip = position.tip;
        let checkpoint_bytes = checkpoint.len() as u64;
        Self {
            summary: Summary {
                position: position.to_bytes(),
                checkpoint_bytes,
                ..Summary::default()
            },
            parts: vec![checkpoint],
            name: ObjectName {
                end_offset: tip.end_offset,
                last_index: tip.index,
                end_ms: tip.append_time_ms,
                ..ObjectName::default()
            },
        }
    }

    /// Builds an object of about `bytes_max` bytes from the committed entries after `index`. The
    /// object can be empty. Returns `None` if the log lacks the state at `index`. Blocks on the
    /// disk.
    ///
    /// DURABILITY: the object ends before the first batch of an open transaction, because the
    /// object must say which of its batches are aborted.
    ///
    /// An entry that sets the append time back gets an object of its own. Times then ascend within
    /// each object, and the names of the objects are enough to search by time.
    ///
    /// # Errors
    /// As [`LogReader::read`].
    pub fn of_entries(
        log: CommittedLog<'_>,
        index: u64,
        bytes_max: u64,
    ) -> storage::Result<Option<Self>> {
        let CommittedLog { reader, status, outcomes } = log;
        let Some(MirrorStart { position, state, .. }) =
            mirror_start_after(reader, status.group, index)?
        else {
            return Ok(None);
        };
        let log_start = State::from_checkpoint(&state).map_or(0, |state| state.log_start());
        let mut draft = Self::new(position, state);
        draft.name.log_start = log_start;
        draft.summary.inherited_end = status.archived.map_or(0, |archived| archived.inherited_end);
        let last_index = status.committed_index.min(reader.last_index());
        while draft.name.last_index < last_index && draft.entry_bytes() < bytes_max {
            let mut entries = Vec::new();
            let block_bytes = (bytes_max - draft.entry_bytes()).min(BLOCK_BYTES as u64) as usize;
            reader.read(
                draft.name.last_index + 1,
                last_index,
                block_bytes,
                Access::Blocking,
                &mut entries,
            )?;
            let first_undecided = entries.iter().position(|Entry { header, .. }| {
                header.kind == Kind::Records && header.base_offset >= status.high_watermark
            });
            if let Some(first_undecided) = first_undecided {
                entries.truncate(first_undecided);
            }
            let set_back = draft.find_set_back(&entries);
            if let Some(n) = set_back {
                entries.truncate(if draft.summary.blocks.is_empty() { n.max(1) } else { n });
            }
            if entries.is_empty() {
                break;
            }
            let mut shown = entries.clone();
            outcomes.remove_aborted(
                &mut shown,
                reader,
                status.committed_index,
                Access::Blocking,
            )?;
            for entry in &entries {
                let index = entry.header.index;
                if shown.binary_search_by_key(&index, |shown| shown.header.index).is_err() {
                    draft.summary.aborted.push(index);
                }
            }
            draft.push(&entries);
            if set_back.is_some() {
                break;
            }
        }
        Ok(Some(draft))
    }

    /// Builds an object of about `bytes_max` bytes from the first records at `offsets`, in the form
    /// of compacted records. Blocks on the disk.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn of_records(
        log: CommittedLog<'_>,
        offsets: Range<u64>,
        bytes_max: u64,
    ) -> Result<Self, CompactError> {
        let mut draft =
            Self::new(OriginPosition::after_records(log.status.group, offsets.start), Bytes::new());
        while draft.name.end_offset < offsets.end && draft.entry_bytes() < bytes_max {
            let next = draft.name.end_offset;
            let fetched = log.fetch(next..offsets.end, BLOCK_BYTES, Access::Blocking)?;
            let end = fetched.next_offset.min(offsets.end);
            assert!(end > next, "offset {next} is before {}, and so it is readable", offsets.end);
            draft.push(&select(fetched.batches, &(next..end))?);
            draft.name.end_offset = end;
        }
        Ok(draft)
    }

    /// Returns the position of the first of the next `entries` that sets the append time back.
    ///
    /// DURABILITY: the entries with which a restored log begins do not count, because its first
    /// object must not end before the inherited records.
    fn find_set_back(&self, entries: &[Entry]) -> Option<usize> {
        let ObjectName { mut end_ms, mut end_offset, .. } = self.name;
        for (n, Entry { header, .. }) in entries.iter().enumerate() {
            if header.append_time_ms < end_ms && end_offset >= self.summary.inherited_end {
                return Some(n);
            }
            end_ms = end_ms.max(header.append_time_ms);
            end_offset = header.end_offset();
        }
        None
    }

    fn entry_bytes(&self) -> u64 {
        self.summary.blocks.iter().map(|block| block.bytes).sum()
    }

    fn push(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last().map(|entry| entry.header) else { return };
        let bytes = encode_entries(entries);
        let headers = || entries.iter().map(|entry| entry.header);
        let end_ms = headers().map(|header| header.append_time_ms).fold(i64::MIN, i64::max);
        let records = headers().filter(|header| header.kind == Kind::Records);
        self.name.record_bytes += records.map(|header| header.frame_bytes()).sum::<u64>();
        self.name.end_offset = last.end_offset();
        self.name.last_index = last.index;
        // The time before the object can be from a wrong clock.
        self.name.end_ms =
            if self.summary.blocks.is_empty() { end_ms } else { self.name.end_ms.max(end_ms) };
        let block = Block {
            bytes: bytes.len() as u64,
            end_offset: last.end_offset(),
            last_index: last.index,
            end_ms,
        };
        self.summary.blocks.push(block);
        self.parts.push(bytes);
    }

    /// Returns the name and the parts of the object, of which the first one is the summary.
    pub fn finish(mut self) -> (ObjectName, Vec<Bytes>) {
        self.parts.insert(0, seal(&self.summary));
        (ObjectName { summary_bytes: self.parts[0].len() as u64, ..self.name }, self.parts)
    }
}

impl Waiting {
    /// Counts the further entries up to `last_index`. Reads no record batch. Blocks on the disk.
    ///
    /// # Errors
    /// As [`LogReader::read`].
    pub fn count_to(mut self, reader: &LogReader, last_index: u64) -> storage::Result<Self> {
        let bytes = Cell::new(self.bytes);
        let has_records = Cell::new(self.needs_backup);
        let others = RefCell::new(Vec::new());
        let count = |header: &EntryHeader| {
            bytes.set(bytes.get() + header.frame_bytes());
            has_records.set(has_records.get() || header.kind == Kind::Records);
            if !has_records.get() {
                others.borrow_mut().push(header.index);
            }
            false
        };
        reader.find(
            (self.last_index + 1).max(reader.first_index()),
            last_index,
            Access::Blocking,
            count,
        )?;
        self.needs_backup = has_records.get();
        for index in others.take() {
            let mut entries = Vec::new();
            if !self.needs_backup {
                reader.read(index, index, 1, Access::Blocking, &mut entries)?;
            }
            self.needs_backup |= entries.iter().any(needs_backup);
        }
        Ok(Self { last_index, bytes: bytes.get(), ..self })
    }
}

/// Returns true if a restore would miss an entry. Other entries cause no upload: otherwise, each
/// upload would cause the next.
pub fn needs_backup(entry: &Entry) -> bool {
    match entry.header.kind {
        Kind::Records | Kind::LogStart | Kind::Mirrored | Kind::Skip => true,
        Kind::NoOp | Kind::Membership | Kind::ClockCorrected => false,
        Kind::Control => !matches!(Command::decode(&entry.payload), Ok(Command::SetArchive(_))),
    }
}

pub fn encode_entries(entries: &[Entry]) -> Bytes {
    let len = entries.iter().map(|entry| HEADER_BYTES + entry.payload.len()).sum();
    let mut bytes = BytesMut::with_capacity(len);
    for entry in entries {
        bytes.put_slice(&encode_header(&entry.header));
        bytes.put_slice(&entry.payload);
    }
    bytes.freeze()
}

/// Decodes the output of [`encode_entries`], and verifies the checksums. The payloads are slices of
/// `bytes`.
///
/// # Errors
/// The reason why the bytes are no entries.
pub fn decode_entries(mut bytes: Bytes) -> Result<Vec<Entry>, String> {
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        let encoded = *bytes.first_chunk().ok_or("an entry is truncated")?;
        let header = EntryHeader::decode(&encoded, 0).map_err(|error| error.to_string())?;
        let end = HEADER_BYTES + header.payload_len as usize;
        if end > bytes.len() {
            return Err("an entry is truncated".to_owned());
        }
        let payload = bytes.split_to(end).slice(HEADER_BYTES..);
        entries.push(decode_entry(&encoded, payload).map_err(|error| error.to_string())?);
    }
    Ok(entries)
}

/// Encodes a message, followed by its CRC-32.
pub fn seal(message: &impl Message) -> Bytes {
    let mut bytes = message.encode_to_vec();
    bytes.put_u32_le(crc32fast::hash(&bytes));
    bytes.into()
}

/// Decodes the output of [`seal`].
///
/// # Errors
/// The reason why the bytes are no such message.
pub fn unseal<M: Message + Default>(bytes: &[u8]) -> Result<M, String> {
    M::decode(sealed_bytes(bytes)?).map_err(|error| error.to_string())
}

/// Returns the encoded message in the output of [`seal`].
///
/// # Errors
/// The reason why the bytes are damaged.
pub fn sealed_bytes(bytes: &[u8]) -> Result<&[u8], String> {
    let (data, crc) = bytes.split_last_chunk().ok_or("it is truncated")?;
    if crc32fast::hash(data) != u32::from_le_bytes(*crc) {
        return Err("a checksum does not match".to_owned());
    }
    Ok(data)
}
