//! Decodes stored batches into records for the application.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use quipu_protocol::batch::{self, Codec, Scratch, verify_stored};
use quipu_protocol::proto::v1::StoredBatch;

use super::{Error, Header, Record};

/// Returns the codecs that a node need not decompress for this build.
pub(super) fn accepted_codecs() -> Vec<i32> {
    let supported = [Codec::Lz4, Codec::Zstd].into_iter().filter(|codec| codec.is_supported());
    supported.map(|codec| codec.number() as i32).collect()
}

/// A decoder for batches. It reuses its memory for decompression.
#[derive(Default)]
pub(super) struct Decoder {
    scratch: Scratch,
}

impl fmt::Debug for Decoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Decoder({} bytes)", self.scratch.bytes_held())
    }
}

impl Decoder {
    /// Verifies batches of a partition and calls `take` with each record at or above the offset
    /// `from`.
    ///
    /// The records of an uncompressed batch share its memory. Those of a compressed batch are
    /// copied.
    ///
    /// # Errors
    /// [`Error::CorruptBatch`]. `take` was not called with records of this batch or later ones.
    pub(super) fn decode(
        &mut self,
        (topic, partition): (&Arc<str>, u32),
        batches: &[StoredBatch],
        from: u64,
        mut take: impl FnMut(Record),
    ) -> Result<(), Error> {
        for stored in batches {
            let StoredBatch { base_offset, append_time_ms, leader_epoch, crc, .. } = *stored;
            let payload = stored.payload();
            let verified =
                verify_stored(payload, Some(crc), stored.record_count, &mut self.scratch)
                    .map_err(|source| Error::CorruptBatch { partition, base_offset, source })?;
            let is_plain = verified.summary().codec == Codec::None;
            let own = |bytes: &[u8]| {
                if is_plain { payload.slice_ref(bytes) } else { Bytes::copy_from_slice(bytes) }
            };
            let header = |(name, value): batch::Header<'_>| Header {
                name: name.into(),
                value: value.map(own),
            };
            for view in verified.records().skip_to(from.saturating_sub(base_offset)) {
                take(Record {
                    topic: topic.clone(),
                    partition,
                    offset: base_offset + u64::from(view.offset_delta),
                    append_time_ms,
                    leader_epoch,
                    key: view.key.map(own),
                    value: view.value.map(own),
                    headers: view.headers().map(header).collect(),
                    event_time_ms: view.event_time_ms,
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "../protocol/batch/compact/samples.rs"]
mod samples;

#[cfg(test)]
mod tests {
    use quipu_protocol::batch::compact::PlacedBatch;
    use quipu_protocol::batch::{BatchBuilder, Limits, payload_crc};

    use super::*;

    fn stored(codec: Codec) -> StoredBatch {
        let mut builder = BatchBuilder::new(Limits::default());
        for n in 0..100_u8 {
            let headers: &[batch::Header<'_>] = &[("h", Some(b"1")), ("null", None)];
            let key = [n];
            let record = batch::Record {
                key: Some(&key),
                value: Some(&[7; 50]),
                headers,
                event_time_ms: Some(-1),
            };
            builder.append(&record).unwrap();
        }
        let batch = builder.build(codec).unwrap();
        let crc = payload_crc(&batch);
        StoredBatch {
            base_offset: 1000,
            record_count: 100,
            append_time_ms: 5,
            leader_epoch: 1,
            crc,
            batch,
            compacted: Bytes::new(),
        }
    }

    #[test]
    fn records_from_the_offset_on_are_decoded_unchanged() {
        for codec in [Codec::None, Codec::Lz4] {
            let mut records = Vec::new();
            let batches = [stored(codec)];
            let take = |record| records.push(record);
            Decoder::default().decode((&"t".into(), 3), &batches, 1098, take).unwrap();
            let expected = |offset: u64, key: u8| Record {
                topic: "t".into(),
                partition: 3,
                offset,
                leader_epoch: 1,
                append_time_ms: 5,
                key: Some(vec![key].into()),
                value: Some(vec![7; 50].into()),
                headers: vec![
                    Header { name: "h".into(), value: Some("1".into()) },
                    Header { name: "null".into(), value: None },
                ],
                event_time_ms: Some(-1),
            };
            assert_eq!(records, [expected(1098, 98), expected(1099, 99)]);
        }
    }

    proptest::proptest! {
        #[test]
        fn compacted_records_keep_their_offsets(
            (batches, mut expected) in samples::compacted(),
            from in 0..480_u64,
        ) {
            let stored = |batch: PlacedBatch| StoredBatch {
                base_offset: batch.base_offset,
                record_count: batch.offset_count,
                append_time_ms: batch.append_time_ms,
                leader_epoch: batch.leader_epoch,
                crc: batch.payload_crc,
                batch: Bytes::new(),
                compacted: batch.payload,
            };
            let batches: Vec<_> = batches.into_iter().map(stored).collect();
            let mut found = Vec::new();
            let owned = |bytes: Option<Bytes>| bytes.map(|bytes| bytes.to_vec());
            let take = |record: Record| {
                let Record { offset, key, value, event_time_ms, .. } = record;
                found.push((offset, owned(key), owned(value), event_time_ms));
            };
            Decoder::default().decode((&"t".into(), 0), &batches, from, take).unwrap();
            expected.retain(|(offset, ..)| *offset >= from);
            proptest::prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_corrupt_batch_returns_no_records() {
        let mut corrupt = stored(Codec::None);
        let mut bytes = corrupt.batch.to_vec();
        bytes[60] ^= 1;
        corrupt.batch = bytes.into();
        let take = |record| panic!("{record:?} is from a corrupt batch");
        let decoded = Decoder::default().decode((&"t".into(), 0), &[corrupt], 0, take);
        let error = decoded.unwrap_err();
        assert!(matches!(error, Error::CorruptBatch { base_offset: 1000, .. }), "{error}");
    }
}
