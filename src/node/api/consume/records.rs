//! Converts batches for readers: removes records before the start offset and records that a filter
//! leaves out, and decompresses on request.
//!
//! Converted batches have no gaps between their offsets, also those from compacted ones. So clients that ask for plain
//! batches need not know about compaction.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quipu_protocol::batch::{
    PlainBatch, RecordView, Scratch, Splitter, Verified, decompressed_bytes, payload_crc,
    plain_bytes, verify_stored,
};
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::v1::StoredBatch;

use crate::api::context::Context;
use crate::api::convert::encoded_bytes;
use crate::api::error::Error;

/// The maximum length of a message with several converted records, in bytes.
const PLAIN_BYTES: usize = 256 << 10;

/// Returns true if a reader that starts at `start` needs other bytes than the stored ones.
pub(super) fn is_to_convert(stored: &StoredBatch, start: u64, wants_plain: bool) -> bool {
    let is_plain = stored.compacted.is_empty() && decompressed_bytes(&stored.batch).is_none();
    stored.base_offset < start || wants_plain && !is_plain
}

/// Returns the matching records of a batch from offset `start` on, in uncompressed batches for
/// messages of about 256 KiB.
///
/// # Errors
/// [`Error::Batch`] if the stored batch is corrupt.
pub(crate) async fn to_plain(
    context: &Context,
    stored: StoredBatch,
    start: u64,
    filter: Option<Arc<Filter>>,
) -> Result<Vec<Vec<StoredBatch>>, Error> {
    let bytes = plain_bytes(stored.payload());
    let counters = context.counters().clone();
    let converted = context.compute_filtered(bytes, filter, move |scratch, filter| {
        convert(&stored, start, scratch, |record| {
            filter.is_none_or(|filter| counters.count_filtered(filter.matches(record)))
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

fn convert(
    stored: &StoredBatch,
    start: u64,
    scratch: &mut Scratch,
    is_wanted: impl Fn(&RecordView<'_>) -> bool,
) -> Result<Vec<Vec<StoredBatch>>, Error> {
    let records = verify(stored, scratch)?.records();
    let mut splitter = Splitter::new(PLAIN_BYTES);
    let mut next = 0;
    for record in records.skip_to(start.saturating_sub(stored.base_offset)).filter(is_wanted) {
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
    messages.extend(Some(message).filter(|message| !message.is_empty()));
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use quipu_engine::storage::Entry;
    use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record};

    use super::*;
    use crate::api::convert::stored_batch;

    fn stored(codec: Codec, records: u64, len: usize) -> StoredBatch {
        let mut builder = BatchBuilder::new(Limits::default());
        for number in 0..records {
            // Random enough to stay below the limit on the compression ratio.
            let noise = |n: u64| (n.wrapping_mul(number + 1).wrapping_mul(0x9E37_79B9) >> 13) as u8;
            let mut value: Vec<u8> = (0..len as u64 / 10).map(noise).collect();
            value.resize(len, b'x');
            value[..8].copy_from_slice(&number.to_le_bytes());
            let headers = [("n", &b"1"[..])];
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
    fn records_before_the_start_are_left_out() {
        let stored = stored(Codec::None, 10, 20);
        assert!(is_to_convert(&stored, 107, false) && !is_to_convert(&stored, 100, true));
        let plain = convert(&stored, 107, &mut Scratch::default(), |_| true).unwrap();
        assert_eq!(numbers(&plain), [(107, 7), (108, 8), (109, 9)]);
        assert_eq!((plain[0][0].append_time_ms, plain[0][0].leader_epoch), (5, 6));
    }

    #[test]
    fn a_compressed_batch_becomes_several_plain_ones_that_fit_a_message() {
        let stored = stored(Codec::Lz4, 5_000, 1_000);
        assert!(is_to_convert(&stored, 0, true) && !is_to_convert(&stored, 0, false));
        let plain = convert(&stored, 0, &mut Scratch::default(), |_| true).unwrap();
        assert!(
            plain.len() >= 4 && plain.iter().flatten().all(|batch| batch.batch.len() < 3 << 20)
        );
        let expected: Vec<_> = (100..5_100).zip(0..).collect();
        assert_eq!(numbers(&plain), expected);
    }

    #[test]
    fn a_corrupt_batch_is_an_error() {
        let damaged = StoredBatch { crc: 1, ..stored(Codec::None, 1, 20) };
        assert!(convert(&damaged, 0, &mut Scratch::default(), |_| true).is_err());
    }

    proptest::proptest! {
        #[test]
        fn clients_without_codecs_get_compacted_records_without_gaps(
            (batches, mut expected) in quipu_protocol::batch::compact::samples::compacted(),
            start in 0..480_u64,
        ) {
            let mut scratch = Scratch::default();
            let mut found = Vec::new();
            for batch in batches {
                let stored = stored_batch(Entry::of_compacted(1, batch));
                assert!(is_to_convert(&stored, 0, true));
                for plain in convert(&stored, start, &mut scratch, |_| true).unwrap().iter().flatten() {
                    let (crc, limits) = (Some(plain.crc), Limits::default());
                    let verified = quipu_protocol::batch::verify(&plain.batch, crc, &limits, &mut scratch);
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
