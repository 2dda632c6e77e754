//! The form in which a node stores a batch that it has received without compression, or from a
//! Kafka client with a weak codec.
//!
//! It is an ordinary Zstandard batch that ends with a *seal*: field 14 of `RecordBatch`, a
//! `fixed32`. The seal tells such a batch from one that its producer has compressed, so that
//! readers and limits can treat it as the plain batch that it stands for.
//!
//! # Invariants
//! * The value of the seal gives the batch the CRC-32 of its plain form. A partition recognizes a
//!   retry by that checksum, so it does not matter which attempts were compressed.

use std::borrow::Cow;

use bytes::{BufMut as _, Bytes, BytesMut};

use super::Codec;
use super::build::wrap;
use super::compress::Scratch;
use super::error::{Error, Fault};
use super::skim::{
    Summary, batch_field, codec_of, corrupt, decompress, find_compression_field, payload_crc,
    plain_bytes,
};

/// Higher levels take much more time for a few percent.
const LEVEL: i32 = 1;
/// A batch that shrinks by less than an eighth is not worth the time of its readers.
const SAVED_PART_MIN: usize = 8;
/// The highest ratio that `record.proto` promises to readers.
const RATIO_MAX: usize = 100;
/// The polynomial of CRC-32, with its lowest power in the highest bit.
const POLYNOMIAL: u32 = 0xEDB8_8320;

/// A valid plain batch that a node is about to store.
#[derive(Debug, Clone, Copy)]
pub struct Uncompressed<'a> {
    /// The encoded batch.
    pub plain: &'a [u8],
    /// The properties of `plain`.
    pub summary: Summary,
    /// The CRC-32 of `plain`.
    pub crc: u32,
    /// Encoded fields with which the compressed batch must begin.
    pub head: &'a [u8],
}

/// Compresses a batch. Returns the result, which has the same checksum, and its summary, or `None`
/// if the batch should stay as it is.
///
/// # Errors
/// [`Error::Corrupt`] if the result does not decode to the batch, which is a fault of the codec or
/// of the hardware.
pub fn compress_by_node(
    Uncompressed { plain, summary, crc, head }: Uncompressed<'_>,
    scratch: &mut Scratch,
) -> Result<Option<(Bytes, Summary)>, Error> {
    assert_eq!(summary.codec, Codec::None, "only a plain batch can be compressed");
    let bytes_max = plain.len() - plain.len() / SAVED_PART_MIN;
    let Some(frame) = scratch.compress_zstd(plain, LEVEL, bytes_max)? else { return Ok(None) };
    let frame = padded(frame, plain.len().div_ceil(RATIO_MAX));
    let mut batch = wrap(head, Codec::Zstd, summary.record_count, plain.len(), &frame);
    seal(&mut batch, crc);
    // DURABILITY: no reader has seen the compressed bytes yet. If they were wrong, acknowledged
    // records would be lost. The plain batch is valid, so equal bytes need no further check.
    if decompress(&batch, scratch)? != plain {
        return Err(corrupt(0, Fault::Frame));
    }
    let summary = Summary { codec: Codec::Zstd, payload_bytes: batch.len() as u32, ..summary };
    Ok(Some((batch.freeze(), summary)))
}

/// Lengthens a frame to at least `bytes_min`, with empty blocks behind its header (RFC 8878,
/// sections 3.1.1.1 and 3.1.1.2). An empty block is three zeros.
fn padded(frame: &[u8], bytes_min: usize) -> Cow<'_, [u8]> {
    if frame.len() >= bytes_min {
        return frame.into();
    }
    // The frame has no dictionary. A single segment has no byte for its window, but always a size.
    let is_single_segment = frame[4] & 0x20 != 0;
    let size_bytes = [usize::from(is_single_segment), 2, 4, 8][usize::from(frame[4] >> 6)];
    let (header, blocks) = frame.split_at(5 + usize::from(!is_single_segment) + size_bytes);
    [header, &vec![0; (bytes_min - frame.len()).next_multiple_of(3)], blocks].concat().into()
}

/// Returns true if a node has compressed a valid batch, and not its producer. Reads no records.
pub fn is_compressed_by_node(payload: &[u8]) -> bool {
    find_compression_field(payload, batch_field::SEAL).is_some() && codec_of(payload) == Codec::Zstd
}

/// Returns the size that a valid batch had before a node compressed it, in bytes. Reads no records.
pub fn received_bytes(payload: &[u8]) -> usize {
    if is_compressed_by_node(payload) { plain_bytes(payload) } else { payload.len() }
}

/// Returns a stored batch as it was before a node compressed it.
///
/// # Errors
/// [`Error::Corrupt`].
pub fn as_received(payload: &Bytes, scratch: &mut Scratch) -> Result<Bytes, Error> {
    if !is_compressed_by_node(payload) {
        return Ok(payload.clone());
    }
    Ok(Bytes::copy_from_slice(decompress(payload, scratch)?))
}

/// Appends the seal with which a compressed batch has the checksum `crc`.
pub(super) fn seal(batch: &mut BytesMut, crc: u32) {
    batch.put_u8(batch_field::SEAL as u8);
    // The last four bytes of a message are added to the register of the CRC, which then makes 32
    // steps. Undoing those steps yields the register that leads to `crc`.
    let mut register = !crc;
    for _ in 0..u32::BITS {
        register =
            if register >> 31 == 1 { (register ^ POLYNOMIAL) << 1 | 1 } else { register << 1 };
    }
    batch.put_u32_le(register ^ !payload_crc(batch));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::batch::compact::{Merger, PlacedBatch};
    use crate::batch::{BatchBuilder, Limits, Record, verify, verify_stored};

    fn batch_of(values: &[Vec<u8>], codec: Codec) -> Bytes {
        let mut builder = BatchBuilder::new(Limits::default());
        for value in values {
            let record = Record { value: Some(value), event_time_ms: Some(7), ..Record::default() };
            builder.append(&record).unwrap();
        }
        builder.build(codec).unwrap()
    }

    fn compressed(plain: &[u8]) -> Option<(Bytes, Summary)> {
        let mut scratch = Scratch::default();
        let verified = verify(plain, None, &Limits::default(), &mut scratch).unwrap();
        let batch =
            Uncompressed { plain, summary: verified.summary(), crc: verified.crc(), head: &[] };
        compress_by_node(batch, &mut scratch).unwrap()
    }

    proptest! {
        #[test]
        fn a_compressed_batch_has_the_checksum_and_the_content_of_the_plain_one(
            values in prop::collection::vec(prop::collection::vec(0..16_u8, 200..400), 10..40),
        ) {
            let plain = batch_of(&values, Codec::None);
            let (stored, summary) = compressed(&plain).unwrap();
            let mut scratch = Scratch::default();
            let crc = Some(payload_crc(&plain));
            let verified = verify(&stored, crc, &Limits::default(), &mut scratch).unwrap();
            prop_assert_eq!(verified.summary(), summary);
            prop_assert!(stored.len() < plain.len());
            prop_assert_eq!(received_bytes(&stored), plain.len());
            prop_assert_eq!(as_received(&stored, &mut scratch).unwrap(), plain);
        }

        #[test]
        fn random_bytes_stay_plain(values in prop::collection::vec(any::<[u8; 1000]>(), 1..10)) {
            let values: Vec<_> = values.iter().map(|value| value.to_vec()).collect();
            prop_assert_eq!(compressed(&batch_of(&values, Codec::None)), None);
        }
    }

    #[test]
    fn repetitive_batches_shrink_by_the_promised_ratio() {
        // The header of a frame has another form for each of these sizes.
        for bytes in [20_000, 100_000, 900_000] {
            let plain = batch_of(&[vec![0; bytes]], Codec::None);
            let (stored, _) = compressed(&plain).unwrap();
            let promised = plain.len() / RATIO_MAX;
            assert!((promised..promised + 30).contains(&stored.len()), "{}", stored.len());
            assert_eq!(as_received(&stored, &mut Scratch::default()).unwrap(), plain);
        }
    }

    /// Otherwise, readers without zstd would stop at the first compacted batch.
    #[test]
    fn compaction_keeps_the_seal() {
        let values = Vec::from_iter((0..500).map(|n| format!("value {n}").into_bytes()));
        let (payload, summary) = compressed(&batch_of(&values, Codec::None)).unwrap();
        let source = PlacedBatch {
            base_offset: 0,
            offset_count: summary.record_count,
            leader_epoch: 1,
            append_time_ms: 1,
            codec: summary.codec,
            payload_crc: payload_crc(&payload),
            payload,
        };
        let mut merger = Merger::default();
        assert!(merger.push(&source, |offset, _| offset % 2 == 1).unwrap().is_empty());
        let merged = merger.finish().unwrap();
        assert_eq!(merged.codec, Codec::Zstd);
        let mut scratch = Scratch::default();
        let plain = as_received(&merged.payload, &mut scratch).unwrap();
        let crc = Some(merged.payload_crc);
        let summary =
            verify_stored(&plain, crc, merged.offset_count, &mut scratch).unwrap().summary();
        assert_eq!((summary.codec, summary.record_count), (Codec::None, 250));
    }

    #[test]
    fn other_batches_count_as_they_are() {
        for codec in [Codec::None, Codec::Lz4, Codec::Zstd] {
            let batch = batch_of(&[vec![0; 1_000]], codec);
            assert_eq!(received_bytes(&batch), batch.len());
            assert_eq!(as_received(&batch, &mut Scratch::default()).unwrap(), batch);
        }
        // A producer may put any unknown field into a plain batch.
        let mut sealed = BytesMut::new();
        seal(&mut sealed, 0);
        sealed.put(batch_of(&[vec![0; 1_000]], Codec::None));
        assert!(!is_compressed_by_node(&sealed));
    }
}
