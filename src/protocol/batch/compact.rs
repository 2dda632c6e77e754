//! The pure parts of compaction by key: the latest record of each key, and the batches of the
//! records that stay.
//!
//! A pass over a log first fills a [`KeyTable`] with the keys of its records. Then a [`Merger`]
//! reads the batches again and merges the records that stay.

use std::hash::{BuildHasher as _, RandomState};

use bytes::{Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::build::{compressed, length_delimited_bytes, put_bytes, put_length, put_varint_field};
use super::by_node::{is_compressed_by_node, seal};
use super::skim::{batch_field, payload_crc, record_field};
use super::{Codec, Error, RecordView, Scratch, verify_stored};

/// The size of a merged batch without compression, in bytes. A larger record gets a separate batch.
const MERGED_BYTES_MAX: usize = 128 << 10;
/// The most offsets that one batch covers. No batch spans a skip, and the number fits into the
/// `i32` that Kafka has for it.
const OFFSETS_MAX: u64 = crate::skips::SKIP_OFFSETS;
/// Only records from the same period of this length share a batch, and so an append time. Periods
/// are fixed, so that repeated passes cannot move a time any further.
const PERIOD_MS: i64 = 60_000;

/// The offset of the latest record of each key, in limited memory.
///
/// * `slots` is a hash table with linear probing. A slot has 96 bits of the hash of a key and the
///   number of its latest record, counted from `first_offset` and 1. Free slots are 0.
/// * Clients cannot choose keys with the same hash, because `secrets` are random. By chance, two of
///   3 million keys have the same one in fewer than one of 10^16 tables. Then the earlier record
///   would be lost.
pub struct KeyTable {
    slots: Vec<u128>,
    key_count: usize,
    first_offset: u64,
    secrets: [RandomState; 2],
}

/// The key table has no room for another key or for a later record. It is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full;

impl KeyTable {
    /// Creates a table of at most `bytes` bytes for the records from `first_offset` on. Memory is
    /// used as keys arrive.
    pub fn new(bytes: usize, first_offset: u64) -> Self {
        let slots = vec![0; (bytes / size_of::<u128>()).max(2)];
        Self {
            slots,
            key_count: 0,
            first_offset,
            secrets: [RandomState::new(), RandomState::new()],
        }
    }

    /// Notes the next record.
    ///
    /// # Errors
    /// [`Full`].
    ///
    /// # Panics
    /// If the offset is below the first one, or below that of an earlier record with the key.
    pub fn insert(&mut self, key: &[u8], offset: u64) -> Result<(), Full> {
        let first = self.first_offset;
        assert!(offset >= first, "offset {offset} is below the first one of the table, {first}");
        let number = u32::try_from(offset - first + 1).map_err(|_| Full)?;
        let hash = self.hash(key);
        let at = self.slot_of(hash);
        let known = self.slots[at] as u32;
        assert!(known < number, "record {number} of a key comes after record {known}");
        if known == 0 {
            // Above this load, look-ups would take long.
            if self.key_count >= self.slots.len() * 4 / 5 {
                return Err(Full);
            }
            self.key_count += 1;
        }
        self.slots[at] = hash | u128::from(number);
        Ok(())
    }

    /// Returns true if the table has no later record with this key.
    pub fn is_latest(&self, key: &[u8], offset: u64) -> bool {
        let number = self.slots[self.slot_of(self.hash(key))] as u32;
        number == 0 || offset + 1 >= self.first_offset + u64::from(number)
    }

    /// Returns the hash of a key in the upper 96 bits.
    fn hash(&self, key: &[u8]) -> u128 {
        let [high, low] = self.secrets.each_ref().map(|secret| u128::from(secret.hash_one(key)));
        (high << 64 | low) >> 32 << 32
    }

    /// Returns the slot with this hash, or the free one for it.
    fn slot_of(&self, hash: u128) -> usize {
        let len = self.slots.len();
        let fraction = hash >> 64;
        let mut at = ((fraction * len as u128) >> 64) as usize;
        while self.slots[at] != 0 && self.slots[at] >> 32 != hash >> 32 {
            at = (at + 1) % len;
        }
        at
    }
}

/// A record batch with its place in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacedBatch {
    /// The offset of the first record.
    pub base_offset: u64,
    /// The number of offsets up to the last record.
    pub offset_count: u32,
    /// The leader epoch in which the batch was appended.
    pub leader_epoch: u64,
    /// The time when the leader appended the batch, in milliseconds since 1970.
    pub append_time_ms: i64,
    /// The compression of the records.
    pub codec: Codec,
    /// The encoded batch.
    pub payload: Bytes,
    /// The CRC-32 of `payload`.
    pub payload_crc: u32,
}

/// Merges the records that stay into batches with `offset_deltas`.
///
/// * Records keep their offsets, their order and their bytes. One without an event time gets the
///   append time, because the merged batch has another one.
/// * A merged batch has the leader epoch and the append time of its last source, and the codec of
///   its first one. If a node has compressed that source, the merged batch counts as compressed by
///   a node, too.
/// * Only one source and one merged batch are in memory at a time.
#[derive(Default)]
pub struct Merger {
    scratch: Scratch,
    next: NextBatch,
}

impl Merger {
    /// Adds the records of the next source for which `keep` returns true. It gets their offsets,
    /// too. Returns the batches that are complete.
    ///
    /// # Errors
    /// The source is damaged, or its codec is not part of this build. No record was added.
    pub fn push(
        &mut self,
        source: &PlacedBatch,
        mut keep: impl FnMut(u64, &RecordView<'_>) -> bool,
    ) -> Result<Vec<PlacedBatch>, Error> {
        let crc = Some(source.payload_crc);
        let scratch = &mut self.scratch;
        let verified = verify_stored(&source.payload, crc, source.offset_count, scratch)?;
        let mut complete = Vec::new();
        for record in verified.records() {
            let offset = source.base_offset + u64::from(record.offset_delta);
            if keep(offset, &record) {
                complete.extend(self.next.add(source, offset, &record));
            }
        }
        Ok(complete)
    }

    /// Returns the last batch, if there is one.
    pub fn finish(&mut self) -> Option<PlacedBatch> {
        self.next.finish()
    }
}

/// The merged batch that is not complete yet.
#[derive(Default)]
struct NextBatch {
    /// The place of the batch. `None` if it has no records.
    place: Option<PlacedBatch>,
    /// Encoded records.
    records: BytesMut,
    record_count: u32,
    /// Encoded offsets of the records, relative to the first one.
    deltas: BytesMut,
    /// True if a node has compressed the source of the first record.
    is_sealed: bool,
    scratch: Scratch,
}

impl NextBatch {
    /// Adds a record. Returns the batch before if it is complete.
    fn add(
        &mut self,
        source: &PlacedBatch,
        offset: u64,
        record: &RecordView<'_>,
    ) -> Option<PlacedBatch> {
        let encoded = record.encoded();
        let append_time = source.append_time_ms.cast_unsigned();
        let time_bytes = record.event_time_ms.map_or(1 + encoded_len_varint(append_time), |_| 0);
        let bytes = encoded.len() + time_bytes;
        let is_full = self.records.len() + length_delimited_bytes(bytes) > MERGED_BYTES_MAX;
        let is_far = |place: &PlacedBatch| {
            offset - place.base_offset >= OFFSETS_MAX
                || place.append_time_ms / PERIOD_MS != source.append_time_ms / PERIOD_MS
        };
        let is_complete = self.place.as_ref().is_some_and(|place| is_full || is_far(place));
        let complete = if is_complete { self.finish() } else { None };
        if self.place.is_none() {
            self.is_sealed = is_compressed_by_node(&source.payload);
        }
        let place = self.place.get_or_insert_with(|| PlacedBatch {
            base_offset: offset,
            payload: Bytes::new(),
            ..*source
        });
        let delta = offset - place.base_offset;
        place.offset_count = delta as u32 + 1;
        place.leader_epoch = source.leader_epoch;
        place.append_time_ms = source.append_time_ms;
        encode_varint(delta, &mut self.deltas);
        put_length(&mut self.records, batch_field::RECORDS, bytes);
        self.records.extend_from_slice(encoded);
        if time_bytes > 0 {
            put_varint_field(&mut self.records, record_field::EVENT_TIME_MS, append_time);
        }
        self.record_count += 1;
        complete
    }

    fn finish(&mut self) -> Option<PlacedBatch> {
        let place = self.place.take()?;
        let mut plain = self.records.split();
        put_bytes(&mut plain, batch_field::OFFSET_DELTAS, &self.deltas.split());
        let record_count = std::mem::take(&mut self.record_count);
        let mut smaller = match place.codec {
            Codec::None => None,
            codec => compressed(codec, record_count, &plain).expect("the source has the codec"),
        };
        if let Some(smaller) = &mut smaller
            && self.is_sealed
        {
            seal(smaller, payload_crc(&plain));
        }
        let codec = if smaller.is_some() { place.codec } else { Codec::None };
        let payload = smaller.unwrap_or(plain).freeze();
        // DURABILITY: the sources are deleted. If the compressed bytes were wrong, their records
        // would be lost.
        let verified = verify_stored(&payload, None, place.offset_count, &mut self.scratch);
        let payload_crc = verified.expect("a merged batch is valid").crc();
        Some(PlacedBatch { codec, payload, payload_crc, ..place })
    }
}

#[cfg(test)]
pub(super) mod samples;
#[cfg(test)]
mod tests;
