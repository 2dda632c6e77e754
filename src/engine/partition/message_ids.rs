//! Remembers the ids of messages, so that a partition stores each message once, however often it is
//! sent.
//!
//! Unlike a producer, the client needs no state, and several clients can send the same message. An
//! id counts for [`MESSAGE_ID_MS`] of log time after the record with it. Repetitions do not extend
//! that time.
//!
//! In the header of an entry, a hash of the id is in the place of the producer. It has 111 bits, so
//! that no two messages have the same one. The first bit is set, and no producer has such an id.
//! With [`HAS_CONTENT_CRC`], a checksum of the keys and values replaces the last 32 bits. It tells
//! a retry from a reused id even after the first record is deleted.

use std::collections::{BTreeMap, VecDeque};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::{Buf as _, BufMut as _, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::error::Rejection;
use super::producers::SequenceCheck;
use crate::storage::{EntryHeader, HAS_CONTENT_CRC};

/// Time for which an id counts: five minutes.
pub const MESSAGE_ID_MS: i64 = 5 * 60 * 1000;
/// Maximum number of ids that a partition remembers. Messages with further ones are rejected. Tests
/// reach a lower one faster.
pub const MESSAGE_IDS_MAX: usize = if cfg!(test) { 1_000 } else { 100_000 };
/// The first id that no producer has.
pub const FIRST_MESSAGE_ID: u64 = 1 << 63;
/// The bits of a hash that a checksum can replace.
const CRC_BITS: u128 = u32::MAX as u128;
/// The bit with which a checkpoint marks a hash that ends with a checksum.
const CRC_MARK: u128 = 1 << 127;

/// Puts the hash of an id into the header of an entry. `content_crc` needs level 4.
pub fn set_message_id(header: &mut EntryHeader, id: &str, content_crc: Option<u32>) {
    let hash = digest(&SHA256, id.as_bytes());
    let mut hash = hash.as_ref();
    header.producer_id = FIRST_MESSAGE_ID | hash.get_u64_le();
    header.producer_epoch = hash.get_u16_le();
    header.base_sequence = hash.get_u32_le();
    if let Some(crc) = content_crc {
        header.base_sequence = crc;
        header.flags |= HAS_CONTENT_CRC;
    }
}

/// The id of a message, as the header of its entry has it.
#[derive(Debug, Clone, Copy)]
pub(super) struct MessageId {
    pub hash: u128,
    /// True if the hash ends with a checksum of the content.
    pub has_crc: bool,
}

/// The recent ids.
///
/// * At most [`MESSAGE_IDS_MAX`].
/// * `by_id` has exactly those of `in_order`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MessageIds {
    by_id: BTreeMap<u128, Stored>,
    /// The ids in the order of their records.
    in_order: VecDeque<u128>,
}

/// The record with an id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Stored {
    offset: u64,
    log_time_ms: i64,
    /// See [`MessageId::has_crc`].
    has_crc: bool,
}

impl Stored {
    fn counts_at(&self, now_ms: i64) -> bool {
        now_ms.saturating_sub(self.log_time_ms) < MESSAGE_ID_MS
    }
}

impl MessageIds {
    /// Checks a message as if it were appended at this log time. Changes nothing.
    pub(super) fn check(&self, id: MessageId, now_ms: i64) -> SequenceCheck {
        for (hash, stored) in self.by_id.range(id.hash & !CRC_BITS..=id.hash | CRC_BITS) {
            if !stored.counts_at(now_ms) {
                continue;
            }
            let base_offset = stored.offset;
            // If only one of the two has a checksum, the caller must compare the records.
            if *hash == id.hash || stored.has_crc != id.has_crc {
                return SequenceCheck::Duplicate { base_offset };
            }
            if id.has_crc {
                let reused = Rejection::SequenceReused { base_sequence: 0, base_offset };
                return SequenceCheck::Rejected(reused);
            }
        }
        if self.in_order.len() < MESSAGE_IDS_MAX {
            return SequenceCheck::Next;
        }
        // There is room only if the oldest id expires when the entry is applied.
        if let Some(oldest) = self.in_order.front()
            && self.by_id[oldest].counts_at(now_ms)
        {
            return SequenceCheck::Rejected(Rejection::TooManyMessageIds { max: MESSAGE_IDS_MAX });
        }
        SequenceCheck::Next
    }

    /// Forgets the ids that no longer count.
    pub(super) fn expire(&mut self, now_ms: i64) {
        while let Some(id) = self.in_order.front() {
            if self.by_id[id].counts_at(now_ms) {
                break;
            }
            self.by_id.remove(id);
            self.in_order.pop_front();
        }
    }

    /// Adds a new id.
    pub(super) fn insert(&mut self, id: MessageId, offset: u64, log_time_ms: i64) {
        let MessageId { hash, has_crc } = id;
        let before = self.by_id.insert(hash, Stored { offset, log_time_ms, has_crc });
        assert!(before.is_none(), "the message at {offset} was stored before: {before:?}");
        self.in_order.push_back(hash);
        let count = self.in_order.len();
        assert!(count <= MESSAGE_IDS_MAX, "{count} message ids exceed {MESSAGE_IDS_MAX}");
    }

    /// Encodes the ids for a checkpoint: each with the differences of its offset and its time from
    /// those before.
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(20 * self.in_order.len());
        let mut last = Stored::default();
        for id in &self.in_order {
            let stored = self.by_id[id];
            bytes.put_u128_le(if stored.has_crc { id | CRC_MARK } else { *id });
            encode_varint(stored.offset.wrapping_sub(last.offset), &mut bytes);
            let passed_ms = stored.log_time_ms.wrapping_sub(last.log_time_ms);
            encode_varint(passed_ms.cast_unsigned(), &mut bytes);
            last = stored;
        }
        bytes.into()
    }

    /// Restores the ids of a checkpoint. Returns `None` if they are invalid.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut ids = Self::default();
        let mut last = Stored::default();
        while bytes.has_remaining() {
            let marked = bytes.try_get_u128_le().ok()?;
            let id = marked & !CRC_MARK;
            let offset = last.offset.wrapping_add(decode_varint(&mut bytes).ok()?);
            let passed_ms = decode_varint(&mut bytes).ok()?.cast_signed();
            let log_time_ms = last.log_time_ms.wrapping_add(passed_ms);
            last = Stored { offset, log_time_ms, has_crc: marked != id };
            if ids.by_id.insert(id, last).is_some() || ids.in_order.len() >= MESSAGE_IDS_MAX {
                return None;
            }
            ids.in_order.push_back(id);
        }
        Some(ids)
    }
}
