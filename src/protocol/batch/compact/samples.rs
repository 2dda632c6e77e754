//! Generates compacted batches for property tests.
//!
//! The unit tests of the client and of the node include this file by its path. Exporting it behind
//! a feature would make `cargo test` compile every crate of the program a second time.

use proptest::collection::vec;
use proptest::prelude::*;
use quipu_protocol::batch::compact::{Merger, PlacedBatch};
use quipu_protocol::batch::{
    BatchBuilder, Codec, Limits, Record, Scratch, payload_crc, verify_stored,
};

/// The offset of a record, its key, its value and its event time.
pub(crate) type Found = (u64, Option<Vec<u8>>, Option<Vec<u8>>, Option<i64>);

pub(super) const CODECS: [Codec; 2] = [Codec::None, Codec::Lz4];

/// Returns batches of records, each with as many records as it has elements. The numbers are the
/// keys.
pub(super) fn sources(batches: &[Vec<Option<u8>>], codec: Codec) -> Vec<PlacedBatch> {
    let mut base_offset = 0;
    let mut sources = Vec::new();
    for (n, keys) in (0_u8..).zip(batches) {
        let mut builder = BatchBuilder::new(Limits::default());
        for key in keys {
            let value = vec![n; 2_000];
            let key = key.map(|key| [key]);
            builder
                .append(&Record {
                    key: key.as_ref().map(|key| &key[..]),
                    value: (n % 5 > 0).then_some(&value),
                    event_time_ms: (n % 2 == 0).then_some(7),
                    ..Record::default()
                })
                .unwrap();
        }
        let payload = builder.build(codec).unwrap();
        let offset_count = keys.len() as u32;
        sources.push(PlacedBatch {
            base_offset,
            offset_count,
            leader_epoch: u64::from(n / 3),
            append_time_ms: i64::from(n) * 1_000,
            codec,
            payload_crc: payload_crc(&payload),
            payload,
        });
        base_offset += u64::from(offset_count);
    }
    sources
}

/// Reads all records. One without an event time has the append time.
pub(super) fn records(batches: &[PlacedBatch]) -> Vec<Found> {
    let mut found = Vec::new();
    let mut scratch = Scratch::default();
    for batch in batches {
        let crc = Some(batch.payload_crc);
        let verified = verify_stored(&batch.payload, crc, batch.offset_count, &mut scratch);
        found.extend(verified.unwrap().records().map(|record| {
            let offset = batch.base_offset + u64::from(record.offset_delta);
            let time = record.event_time_ms.or(Some(batch.append_time_ms));
            (offset, record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec), time)
        }));
    }
    found
}

pub(super) fn merge(
    sources: &[PlacedBatch],
    mut keep: impl FnMut(u64) -> bool,
) -> Vec<PlacedBatch> {
    let mut merger = Merger::default();
    let mut merged = Vec::new();
    for source in sources {
        merged.extend(merger.push(source, |offset, _| keep(offset)).unwrap());
    }
    merged.extend(merger.finish());
    assert_eq!(merger.finish(), None);
    merged
}

/// Returns batches that compaction has written, and their records.
pub(crate) fn compacted() -> impl Strategy<Value = (Vec<PlacedBatch>, Vec<Found>)> {
    let keys = vec(vec(any::<Option<u8>>(), 1..40), 1..12);
    let kept = vec(any::<bool>(), 480);
    let codec = prop::sample::select(&CODECS[..]);
    (keys, kept, codec).prop_map(|(keys, kept, codec)| {
        let sources = sources(&keys, codec);
        let mut expected = records(&sources);
        expected.retain(|(offset, ..)| kept[*offset as usize]);
        (merge(&sources, |offset| kept[offset as usize]), expected)
    })
}
