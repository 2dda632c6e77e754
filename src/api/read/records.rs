//! Converts batches for readers.
//!
//! [`to_plain`] decompresses a batch, and removes the records that the reader does not want. Its
//! batches have no gaps between their offsets, also if they come from a compacted batch.
//! [`Records`] turns such batches into the single records that clients get by default.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};
use quipu_protocol::batch::{
    Codec, PlainBatch, RecordView, Scratch, Splitter, Verified, codec_of, is_compressed_by_node,
    payload_crc, plain_bytes, received_bytes, verify_stored,
};
use quipu_protocol::filter::{Filter, Match};
use quipu_protocol::proto::v1::{Header, LogRecord, StoredBatch, StoredRecord};
use quipu_protocol::types::{Id, now_ms};

use crate::convert::encoded_bytes;
use crate::{Context, Error};

/// The maximum length of a message with several converted records, in bytes.
pub(crate) const PLAIN_BYTES: usize = 256 << 10;

/// The maximum number of single records in a message of a stream. A simple member commits after
/// each message.
pub(crate) const MESSAGE_RECORDS_MAX: usize = 500;
/// The maximum size of the single records in a message of a stream, in bytes.
pub(crate) const MESSAGE_BYTES: usize = 1 << 20;
/// Space for the fields of a message besides its records, in bytes.
pub(crate) const HEAD_BYTES: usize = 1 << 10;
/// The number of the field `RecordBatch.records`.
const RECORDS_FIELD: u32 = 2;

/// The form in which a client gets records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// Single records with their offsets, in messages of at most `accepted_bytes`.
    Records { accepted_bytes: usize },
    /// Batches as the log stores them. Those that a node has compressed are decompressed unless the
    /// client accepts their codec, which its producers may never have used.
    StoredBatches { accepts_zstd: bool },
    /// Batches that are not compacted, and compressed only with a codec that the client accepts.
    PlainBatches { accepts_lz4: bool, accepts_zstd: bool },
}

/// Collects the single records of one message.
#[derive(Debug)]
pub(crate) struct Records {
    pub taken: Vec<StoredRecord>,
    /// The size of `taken` in the message.
    pub(crate) encoded_bytes: usize,
    /// The size of `taken` in the message, and that of its structs. An empty header has 2 bytes in
    /// a batch, and 56 bytes as a struct.
    weight: usize,
    weight_max: usize,
    records_max: usize,
    accepted_bytes: usize,
}

impl Records {
    /// Begins a message. It gets at least one record, and otherwise stays within both limits.
    pub(crate) fn new(records_max: usize, bytes_max: usize, accepted_bytes: usize) -> Self {
        Self {
            taken: Vec::new(),
            encoded_bytes: 0,
            weight: 0,
            weight_max: bytes_max.min(accepted_bytes.saturating_sub(HEAD_BYTES)),
            records_max,
            accepted_bytes,
        }
    }

    /// Moves records from the front of an uncompressed batch into the message, without copies of
    /// keys and values. Returns false if the message is full. The batch then describes its
    /// remaining records, except for its checksum.
    ///
    /// # Errors
    /// [`Error::MessageTooLarge`] if the first record of the message is larger than the client
    /// accepts.
    pub(crate) fn take_from(&mut self, plain: &mut StoredBatch) -> Result<bool, Error> {
        while plain.record_count > 0 {
            if self.taken.len() >= self.records_max {
                return Ok(false);
            }
            let mut rest = plain.batch.clone();
            let LogRecord { key, value, headers, event_time_ms } = decode_next(&mut rest)?;
            let offset = plain.base_offset;
            let append_time_ms = plain.append_time_ms;
            let record =
                StoredRecord { key, value, headers, event_time_ms, offset, append_time_ms };
            let bytes = message::encoded_len(1, &record);
            let weight =
                bytes + size_of::<StoredRecord>() + record.headers.len() * size_of::<Header>();
            if !self.taken.is_empty() && self.weight + weight > self.weight_max {
                return Ok(false);
            }
            if bytes + HEAD_BYTES > self.accepted_bytes {
                return Err(Error::MessageTooLarge { offset, max: self.accepted_bytes as u64 });
            }
            self.taken.push(record);
            self.encoded_bytes += bytes;
            self.weight += weight;
            plain.batch = rest;
            plain.base_offset += 1;
            plain.record_count -= 1;
        }
        Ok(true)
    }
}

/// Removes the first record from the encoding of an uncompressed batch.
fn decode_next(batch: &mut Bytes) -> Result<LogRecord, Error> {
    let invalid = |_| Error::Unexpected("a stored record is invalid");
    while batch.has_remaining() {
        let (field, wire_type) = decode_key(batch).map_err(invalid)?;
        if field == RECORDS_FIELD {
            return LogRecord::decode_length_delimited(batch).map_err(invalid);
        }
        skip_field(wire_type, field, batch, DecodeContext::default()).map_err(invalid)?;
    }
    Err(Error::Unexpected("a stored batch has fewer records than its header says"))
}

/// Returns true if a reader of these offsets needs other bytes than the stored ones.
pub(crate) fn is_to_convert(stored: &StoredBatch, offsets: &Range<u64>, form: Form) -> bool {
    let end_offset = stored.base_offset + u64::from(stored.record_count);
    if stored.base_offset < offsets.start || end_offset > offsets.end {
        return true;
    }
    let (accepts_lz4, accepts_zstd) = match form {
        Form::StoredBatches { accepts_zstd } => {
            return !accepts_zstd && is_compressed_by_node(stored.payload());
        }
        Form::PlainBatches { accepts_lz4, accepts_zstd } => (accepts_lz4, accepts_zstd),
        Form::Records { .. } => (false, false),
    };
    let is_accepted = match codec_of(&stored.batch) {
        Codec::None => true,
        Codec::Lz4 => accepts_lz4,
        Codec::Zstd => accepts_zstd,
    };
    !stored.compacted.is_empty() || !is_accepted
}

/// Returns the size in a message that a batch would have if no node had compressed it, in bytes.
/// For such a batch, the result is a few bytes too high.
pub(crate) fn encoded_bytes_as_received(stored: &StoredBatch) -> usize {
    /// The lengths of the payload and of the batch can each grow by three bytes.
    const LENGTHS_GROWTH_BYTES: usize = 6;
    let payload = stored.payload();
    match received_bytes(payload).saturating_sub(payload.len()) {
        0 => encoded_bytes(stored),
        saved => encoded_bytes(stored) + saved + LENGTHS_GROWTH_BYTES,
    }
}

/// The filter of a reader, and its group, for which the node reports unreadable values.
pub(crate) type GroupFilter = (Option<Arc<Filter>>, Option<Id>);

/// Returns the matching records of a batch at some offsets, in uncompressed batches for
/// messages of about 256 KiB.
///
/// # Errors
/// [`Error::Batch`] if the stored batch is corrupt.
pub(crate) async fn to_plain(
    context: &Context,
    stored: StoredBatch,
    offsets: Range<u64>,
    (filter, group): GroupFilter,
) -> Result<Vec<Vec<StoredBatch>>, Error> {
    let bytes = plain_bytes(stored.payload());
    let counters = context.counters().clone();
    let converted = context.compute_filtered(bytes, filter, move |scratch, filter| {
        convert(&stored, offsets, scratch, |record| {
            let Some(filter) = filter else { return true };
            let result = counters.count_filtered(filter.matches(record));
            if let (Match::Unreadable, Some(group)) = (result, group) {
                counters.unreadable.add(group, 1, now_ms());
            }
            result == Match::Yes
        })
    });
    converted.await
}

/// Returns the encoded records of a batch at some offsets, with their offsets.
///
/// # Errors
/// [`Error::Batch`] if the stored batch is corrupt.
pub(crate) async fn select(
    context: &Context,
    stored: StoredBatch,
    offsets: Range<u64>,
) -> Result<Vec<(u64, Bytes)>, Error> {
    let bytes = plain_bytes(stored.payload());
    let select = move |scratch: &mut Scratch| {
        let selected = records_at(&stored, offsets, scratch)?;
        let copied =
            selected.map(|(offset, record)| (offset, Bytes::copy_from_slice(record.encoded())));
        Ok(copied.collect())
    };
    context.compute(bytes, select).await
}

/// Returns the records of a batch at some offsets, with their offsets, and copies none of them.
///
/// # Errors
/// [`Error::Batch`] if the stored batch is corrupt.
pub(crate) fn records_at<'a>(
    stored: &'a StoredBatch,
    offsets: Range<u64>,
    scratch: &'a mut Scratch,
) -> Result<impl Iterator<Item = (u64, RecordView<'a>)>, Error> {
    let records = verify(stored, scratch)?.records();
    let records = records.skip_to(offsets.start.saturating_sub(stored.base_offset));
    let numbered =
        records.map(|record| (stored.base_offset + u64::from(record.offset_delta), record));
    Ok(numbered.take_while(move |(offset, _)| *offset < offsets.end))
}

fn verify<'a>(stored: &'a StoredBatch, scratch: &'a mut Scratch) -> Result<Verified<'a>, Error> {
    let crc = Some(stored.crc);
    Ok(verify_stored(stored.payload(), crc, stored.record_count, scratch)?)
}

/// Copies the wanted records of a stored batch at `offsets` into uncompressed batches. Each inner
/// vector has the batches of one message: at most `PLAIN_BYTES`, or a single larger batch.
fn convert(
    stored: &StoredBatch,
    offsets: Range<u64>,
    scratch: &mut Scratch,
    is_wanted: impl Fn(&RecordView<'_>) -> bool,
) -> Result<Vec<Vec<StoredBatch>>, Error> {
    let records = records_at(stored, offsets, scratch)?.map(|(_, record)| record);
    let mut splitter = Splitter::new(PLAIN_BYTES);
    let mut next = 0;
    for record in records.filter(is_wanted) {
        // The records of a plain batch have consecutive offsets, so a gap begins a new batch.
        if record.offset_delta != next {
            splitter.close();
        }
        next = record.offset_delta + 1;
        splitter.push(&record);
    }
    let mut messages = Vec::new();
    let mut message = Vec::new();
    let mut bytes = 0;
    for PlainBatch { payload, record_count, offset_delta } in splitter.finish() {
        let batch = StoredBatch {
            base_offset: stored.base_offset + u64::from(offset_delta),
            record_count,
            crc: payload_crc(&payload),
            batch: payload,
            compacted: Bytes::new(),
            ..*stored
        };
        bytes += encoded_bytes(&batch);
        if bytes > PLAIN_BYTES && !message.is_empty() {
            messages.push(std::mem::take(&mut message));
            bytes = encoded_bytes(&batch);
        }
        message.push(batch);
    }
    if !message.is_empty() {
        messages.push(message);
    }
    Ok(messages)
}

#[cfg(test)]
#[path = "../../protocol/batch/compact/samples.rs"]
mod samples;

#[cfg(test)]
mod tests {
    use quipu_engine::storage::Entry;
    use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record};

    use super::*;
    use crate::convert::stored_batch;

    const ALL: Range<u64> = 0..u64::MAX;
    const STORED: Form = Form::StoredBatches { accepts_zstd: false };
    const RECORDS: Form = Form::Records { accepted_bytes: 4 << 20 };

    fn stored(codec: Codec, records: u64, len: usize) -> StoredBatch {
        let mut builder = BatchBuilder::new(Limits::default());
        for number in 0..records {
            // Random enough to stay below the limit on the compression ratio.
            let noise = |n: u64| (n.wrapping_mul(number + 1).wrapping_mul(0x9E37_79B9) >> 13) as u8;
            let mut value: Vec<u8> = (0..len as u64 / 10).map(noise).collect();
            value.resize(len, b'x');
            value[..8].copy_from_slice(&number.to_le_bytes());
            let headers = [("n", Some(&b"1"[..]))];
            let record = Record {
                key: Some(b"k"),
                value: Some(&value),
                headers: &headers,
                ..Record::default()
            };
            builder.append(&record).unwrap();
        }
        let batch = builder.build(codec).unwrap();
        StoredBatch {
            base_offset: 100,
            record_count: records as u32,
            append_time_ms: 5,
            leader_epoch: 6,
            crc: payload_crc(&batch),
            batch,
            compacted: Bytes::new(),
        }
    }

    /// Returns the offsets of the records, with the numbers in their values.
    fn numbers(messages: &[Vec<StoredBatch>]) -> Vec<(u64, u64)> {
        let mut scratch = Scratch::default();
        let mut numbers = Vec::new();
        for stored in messages.iter().flatten() {
            let records = verify(stored, &mut scratch).unwrap().records();
            let number = |value: &[u8]| u64::from_le_bytes(value[..8].try_into().unwrap());
            numbers.extend(
                (stored.base_offset..).zip(records.map(|record| number(record.value.unwrap()))),
            );
        }
        numbers
    }

    #[test]
    fn records_before_the_start_and_after_the_end_are_left_out() {
        let stored = stored(Codec::None, 10, 20);
        assert!(is_to_convert(&stored, &(107..110), STORED));
        assert!(is_to_convert(&stored, &(100..109), STORED));
        assert!(!is_to_convert(&stored, &(100..110), RECORDS));
        let plain = convert(&stored, 106..109, &mut Scratch::default(), |_| true).unwrap();
        assert_eq!(numbers(&plain), [(106, 6), (107, 7), (108, 8)]);
        assert_eq!((plain[0][0].append_time_ms, plain[0][0].leader_epoch), (5, 6));
    }

    #[test]
    fn a_compressed_batch_becomes_several_plain_ones_that_fit_a_message() {
        let stored = stored(Codec::Lz4, 5_000, 1_000);
        assert!(is_to_convert(&stored, &ALL, RECORDS) && !is_to_convert(&stored, &ALL, STORED));
        let plain = convert(&stored, ALL, &mut Scratch::default(), |_| true).unwrap();
        assert!(
            plain.len() >= 4 && plain.iter().flatten().all(|batch| batch.batch.len() < 3 << 20)
        );
        let expected: Vec<_> = (100..5_100).zip(0..).collect();
        assert_eq!(numbers(&plain), expected);
    }

    #[test]
    fn a_message_takes_as_many_records_as_fit_and_the_next_one_continues() {
        let mut batch = stored(Codec::None, 10, 1_000);
        let mut take = |records_max, bytes_max| {
            let mut records = Records::new(records_max, bytes_max, 4 << 20);
            let has_all = records.take_from(&mut batch).unwrap();
            let is_its_own = |record: &StoredRecord| {
                record.value.as_ref().unwrap()[..8] == (record.offset - 100).to_le_bytes()
            };
            assert!(records.taken.iter().all(is_its_own));
            (Vec::from_iter(records.taken.iter().map(|record| record.offset)), has_all)
        };
        assert_eq!(take(3, 1 << 20), (vec![100, 101, 102], false));
        assert_eq!(take(500, 1), (vec![103], false));
        assert_eq!(take(500, 3_000), (vec![104, 105], false));
        assert_eq!(take(500, 1 << 20), (vec![106, 107, 108, 109], true));
    }

    #[test]
    fn a_record_that_the_client_does_not_accept_is_an_error() {
        let taken = Records::new(1, 1, 2_000).take_from(&mut stored(Codec::None, 1, 2_000));
        assert!(matches!(taken, Err(Error::MessageTooLarge { offset: 100, max: 2_000 })));
    }

    #[test]
    fn a_corrupt_batch_is_an_error() {
        let damaged = StoredBatch { crc: 1, ..stored(Codec::None, 1, 20) };
        assert!(convert(&damaged, ALL, &mut Scratch::default(), |_| true).is_err());
    }

    proptest::proptest! {
        #[test]
        fn clients_without_codecs_get_compacted_records_without_gaps(
            (batches, mut expected) in samples::compacted(),
            start in 0..480_u64,
        ) {
            let mut scratch = Scratch::default();
            let mut found = Vec::new();
            for batch in batches {
                let stored = stored_batch(Entry::of_compacted(1, batch));
                assert!(is_to_convert(&stored, &ALL, RECORDS));
                let converted = convert(&stored, start..u64::MAX, &mut scratch, |_| true).unwrap();
                for plain in converted.iter().flatten() {
                    let (crc, limits) = (Some(plain.crc), Limits::default());
                    let verified =
                        quipu_protocol::batch::verify(&plain.batch, crc, &limits, &mut scratch);
                    let records = verified.unwrap().records();
                    assert_eq!(records.len(), plain.record_count as usize);
                    let owned = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
                    found.extend((plain.base_offset..).zip(records).map(|(offset, record)| {
                        (offset, owned(record.key), owned(record.value), record.event_time_ms)
                    }));
                }
            }
            expected.retain(|(offset, ..)| *offset >= start);
            proptest::prop_assert_eq!(found, expected);
        }
    }
}
