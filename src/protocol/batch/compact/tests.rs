use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::samples::{CODECS, compacted, merge, records, sources};
use super::*;
use crate::batch::{Fault, Limits, verify};

proptest! {
    #[test]
    fn kept_records_are_unchanged(
        (merged, mut expected) in compacted(),
        kept_later in vec(any::<bool>(), 480),
    ) {
        prop_assert_eq!(records(&merged), &expected[..]);
        let is_in_order = |pair: &[PlacedBatch]| {
            pair[0].base_offset + u64::from(pair[0].offset_count) <= pair[1].base_offset
                && pair[0].append_time_ms <= pair[1].append_time_ms
                && pair[0].leader_epoch <= pair[1].leader_epoch
        };
        prop_assert!(merged.windows(2).all(is_in_order));

        let again = merge(&merged, |offset| kept_later[offset as usize]);
        expected.retain(|(offset, ..)| kept_later[*offset as usize]);
        prop_assert_eq!(records(&again), expected);
    }

    #[test]
    fn the_table_knows_the_latest_record_of_each_key(
        keys in vec(vec(any::<bool>(), 0..8), 1..300),
        first_offset in 0..1_u64 << 40,
    ) {
        let mut table = KeyTable::new(16 * 400, first_offset);
        let mut latest = BTreeMap::new();
        for (offset, key) in (first_offset..).zip(&keys) {
            let key: Vec<u8> = key.iter().map(|bit| u8::from(*bit)).collect();
            table.insert(&key, offset).unwrap();
            latest.insert(key, offset);
        }
        for (key, latest) in latest {
            for offset in [0, first_offset, latest, latest + 1] {
                prop_assert_eq!(table.is_latest(&key, offset), offset >= latest);
            }
        }
        prop_assert!(table.is_latest(b"unknown", 0));
    }
}

#[test]
fn merged_batches_have_a_limited_size() {
    let sources = sources(&vec![vec![Some(1); 30]; 20], Codec::None);
    let merged = merge(&sources, |_| true);
    assert!(merged.len() > 5);
    let (last, full) = merged.split_last().unwrap();
    assert!(last.payload.len() < 130 << 10);
    assert!(full.iter().all(|batch| (120 << 10..130 << 10).contains(&batch.payload.len())));
}

#[test]
fn distant_records_get_separate_batches() {
    let mut sources = sources(&[vec![Some(1)], vec![Some(1)], vec![Some(1)]], Codec::None);
    sources[1].base_offset = super::OFFSETS_MAX - 1;
    sources[2].base_offset = super::OFFSETS_MAX;
    let offsets: Vec<_> = merge(&sources, |_| true)
        .iter()
        .map(|batch| (batch.base_offset, batch.offset_count))
        .collect();
    assert_eq!(offsets, [(0, super::OFFSETS_MAX as u32), (super::OFFSETS_MAX, 1)]);
}

#[test]
fn repeated_passes_do_not_make_an_old_record_young() {
    let mut merged = Vec::new();
    for source in sources(&vec![vec![Some(1)]; 70], Codec::None) {
        merged.push(source);
        merged = merge(&merged, |offset| offset % 5 == 0);
    }
    assert!(merged[0].append_time_ms < 60_000, "{}", merged[0].append_time_ms);
}

#[test]
fn a_full_table_keeps_what_it_knows() {
    let mut table = KeyTable::new(16 * 100, 0);
    let keys = (0..).take_while(|n: &u64| table.insert(&n.to_le_bytes(), *n).is_ok()).count();
    assert_eq!(keys, 80);
    assert_eq!(table.insert(b"another", 80), Err(Full));
    assert_eq!(table.insert(&3_u64.to_le_bytes(), 80), Ok(()));
    assert!(!table.is_latest(&3_u64.to_le_bytes(), 3) && table.is_latest(b"another", 0));
    assert_eq!(table.insert(&3_u64.to_le_bytes(), 1 << 32), Err(Full));
}

#[test]
fn only_readers_of_the_log_accept_gaps() {
    for codec in CODECS {
        let sources = sources(&[vec![Some(1); 30]], codec);
        let [merged] = &merge(&sources, |offset| offset % 3 == 1)[..] else {
            panic!("the records fit into one batch");
        };
        assert_eq!((merged.base_offset, merged.offset_count), (1, 28));
        let mut scratch = Scratch::default();
        let sent = verify(&merged.payload, None, &Limits::default(), &mut scratch);
        let fault = sent.map(|found| found.summary()).unwrap_err();
        assert!(matches!(fault, Error::Corrupt { fault: Fault::Compacted, .. }), "{fault}");
        for offset_count in [10, 27, 29] {
            let stored = verify_stored(&merged.payload, None, offset_count, &mut scratch);
            let fault = stored.map(|found| found.summary()).unwrap_err();
            let expected = Fault::OffsetCount { declared: offset_count, found: 28 };
            assert_eq!(fault, Error::Corrupt { position: 0, fault: expected });
        }
    }
}

#[test]
fn offsets_must_rise_and_match_the_records() {
    // Two records, then their offsets.
    let check = |deltas: &[u8], offset_count| {
        let payload = [&b"\x12\x00\x12\x00\x32"[..], &[deltas.len() as u8], deltas].concat();
        let mut scratch = Scratch::default();
        let stored = verify_stored(&payload, None, offset_count, &mut scratch);
        stored.map(|batch| batch.records().map(|record| record.offset_delta).collect::<Vec<_>>())
    };
    assert_eq!(check(b"\x00\x05", 6).unwrap(), [0, 5]);
    let last = b"\x03\xfe\xff\xff\xff\x0f";
    assert_eq!(check(last, u32::MAX).unwrap(), [3, u32::MAX - 1]);
    for bad in [&b"\x00"[..], b"", b"\x00\x00", b"\x01\x00", b"\x00\x01\x02", b"\x00\x80"] {
        assert!(check(bad, 2).is_err(), "{bad:?}");
    }
    assert!(check(b"\x00\xff\xff\xff\xff\x0f", 0).is_err());
}
