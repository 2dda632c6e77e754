//! Tests with batches of real clients, and with invalid ones.

use proptest::prelude::*;

use super::*;
use crate::batch::compact::samples::{Found, compacted};
use crate::batch::{Scratch, verify, verify_stored};

/// A record with its headers, in memory of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Owned {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
    event_time_ms: Option<i64>,
}

fn records(batch: &[u8]) -> Vec<Owned> {
    let mut scratch = Scratch::default();
    let verified = verify(batch, None, &Limits::default(), &mut scratch).unwrap();
    let owned = |record: RecordView<'_>| Owned {
        key: record.key.map(<[u8]>::to_vec),
        value: record.value.map(<[u8]>::to_vec),
        headers: record
            .headers()
            .map(|(name, value)| (name.to_owned(), value.map(<[u8]>::to_vec)))
            .collect(),
        event_time_ms: record.event_time_ms,
    };
    verified.records().map(owned).collect()
}

fn bytes(hex: &str) -> Vec<u8> {
    let digits = hex.as_bytes().chunks(2);
    digits.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}

/// Returns the batches that clients have sent: the name of the client, the codec, the batch.
fn sent() -> impl Iterator<Item = (&'static str, &'static str, Vec<u8>)> {
    include_str!("batches.txt").lines().map(|line| {
        let [client, codec, batch] = line.split(' ').collect::<Vec<_>>()[..] else { panic!() };
        (client, codec, bytes(batch))
    })
}

/// Converts records to a Kafka batch.
fn to_batch(records: &[Record<'_>]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Limits::default());
    records.iter().for_each(|record| builder.append(record).unwrap());
    let batch = builder.build(Codec::None).unwrap();
    let mut scratch = Scratch::default();
    let verified = verify(&batch, None, &Limits::default(), &mut scratch).unwrap();
    let place = Place { base_offset: 0, leader_epoch: 3, append_time_ms: 77 };
    let mut to = BytesMut::new();
    assert_eq!(
        to_kafka(&verified, place, Format::default(), 0, usize::MAX, &mut to),
        records.len() as u64
    );
    to.to_vec()
}

/// Corrects the checksum after a change.
fn sign(batch: &mut [u8]) {
    let crc = crc32c::crc32c(&batch[CHECKED_FROM..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
}

fn convert(batch: &[u8]) -> Result<KafkaBatch, Error> {
    from_kafka(batch, &Limits::default(), Times::OfProducer, None, &mut Scratch::default())
}

fn error_of(batch: &[u8]) -> Error {
    convert(batch).unwrap_err()
}

#[test]
fn batches_of_real_clients_are_read_in_every_codec() {
    let mut codecs = std::collections::BTreeSet::new();
    for (client, codec, batch) in sent() {
        println!("{client} {codec}");
        let converted = convert(&batch).unwrap();
        let mut scratch = Scratch::default();
        let checked =
            verify(&converted.batch, Some(converted.crc), &Limits::default(), &mut scratch);
        assert_eq!(checked.unwrap().summary(), converted.summary);
        for (record, time) in records(&converted.batch).into_iter().zip(1_700_000_000_000..) {
            assert_eq!(record.key.as_deref(), Some(&b"key"[..]));
            assert!(record.value.unwrap().starts_with(b"value"));
            assert_eq!(record.headers[0], ("h".to_owned(), Some(b"1".to_vec())));
            assert_eq!(record.event_time_ms, Some(time));
        }
        let again = convert(&batch).unwrap();
        assert_eq!(converted, again, "a retry must be recognized by its bytes");
        codecs.insert(codec);
    }
    assert_eq!(codecs.len(), 5);
}

#[test]
fn records_keep_their_parts_in_both_directions() {
    let headers = [("a", Some(&b"1"[..])), ("a", Some(b"")), ("b", Some(b"2"))];
    let with_all = Record {
        key: Some(b"key"),
        value: Some(b""),
        headers: &headers,
        event_time_ms: Some(1_700_000_000_000),
    };
    let earlier = Record { event_time_ms: Some(5), ..Record::default() };
    let batch = to_batch(&[with_all, earlier, Record::default()]);
    let found = records(&convert(&batch).unwrap().batch);
    assert_eq!(found[0].key.as_deref(), Some(&b"key"[..]));
    assert_eq!(found[0].value.as_deref(), Some(&b""[..]));
    assert_eq!(found[0].headers.len(), 3);
    assert_eq!(found[0].headers[1], ("a".to_owned(), Some(Vec::new())));
    let times: Vec<_> = found.iter().map(|record| record.event_time_ms).collect();
    assert_eq!(
        times,
        [Some(1_700_000_000_000), Some(5), Some(77)],
        "without a time, the append time"
    );
    assert_eq!((&found[2].key, &found[2].value), (&None, &None));
}

#[test]
fn the_value_of_a_header_can_be_null() {
    let headers: [crate::batch::Header<'_>; 3] = [("a", None), ("a", Some(b"")), ("b", Some(b"2"))];
    let mut builder = BatchBuilder::new(Limits::default());
    builder.append(&Record { headers: &headers, ..Record::default() }).unwrap();
    let batch = builder.build(Codec::None).unwrap();
    let mut scratch = Scratch::default();
    let verified = verify(&batch, None, &Limits::default(), &mut scratch).unwrap();
    let mut sent = BytesMut::new();
    let place = Place { base_offset: 0, leader_epoch: 3, append_time_ms: 77 };
    to_kafka(&verified, place, Format::default(), 0, usize::MAX, &mut sent);
    let stored = convert(&sent).unwrap().batch;
    let mut scratch = Scratch::default();
    let verified = verify(&stored, None, &Limits::default(), &mut scratch).unwrap();
    let mut found = verified.records().next().unwrap().headers();
    assert!(headers.iter().all(|header| found.next() == Some(*header)));
}

#[test]
fn a_flipped_bit_is_a_wrong_checksum() {
    let batch = to_batch(&[Record { value: Some(b"value"), ..Record::default() }]);
    for position in CHECKED_FROM..batch.len() {
        let mut damaged = batch.clone();
        damaged[position] ^= 1;
        assert!(matches!(error_of(&damaged), Error::ChecksumMismatch { .. }), "byte {position}");
    }
}

#[test]
fn invalid_batches_are_refused() {
    let good = to_batch(&[Record::default(), Record::default()]);
    let changed = |change: fn(&mut Vec<u8>)| {
        let mut batch = good.clone();
        change(&mut batch);
        if batch.len() > HEADER_BYTES {
            sign(&mut batch);
        }
        error_of(&batch)
    };
    let changes: [fn(&mut Vec<u8>); 10] = [
        |batch| batch.truncate(20),
        |batch| batch.clear(),
        |batch| batch[16] = 1,
        |batch| batch[11] += 1,
        |batch| batch.push(0),
        |batch| batch[22] |= CONTROL as u8,
        |batch| batch[22] |= TRANSACTIONAL as u8,
        |batch| batch[26] += 1,
        // The offset of the second record, and the length of the first.
        |batch| *batch.last_chunk_mut::<4>().unwrap() = [9, 1, 1, 0],
        |batch| batch[HEADER_BYTES] = 0x7F,
    ];
    for (n, change) in changes.into_iter().enumerate() {
        assert!(matches!(changed(change), Error::Corrupt { .. }), "change {n}");
    }
    let empty = |batch: &mut Vec<u8>| batch[57..61].fill(0);
    assert_eq!(changed(empty), Error::Empty);
    let codec = |batch: &mut Vec<u8>| batch[22] = 7;
    assert_eq!(changed(codec), Error::UnsupportedCodec { codec: 7 });
}

#[test]
fn records_that_grow_too_much_are_refused() {
    use std::io::Write as _;
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    gzip.write_all(&vec![0; 17 << 20]).unwrap();
    let limits = Limits::default();
    let bytes_max = limits.uncompressed_bytes_max as usize;
    let bomb = gzip.finish().unwrap();
    assert!(bomb.len() < 100_000);
    assert!(matches!(decompress(1, &bomb, bytes_max), Err(Error::CompressionLimit { .. })));
    let bomb = lz4::compress(&vec![0; 17 << 20]).unwrap();
    assert!(matches!(decompress(3, &bomb, bytes_max), Err(Error::CompressionLimit { .. })));
    // A block of five bytes that claims to have 16 MiB.
    let claim = [0x80, 0x80, 0x80, 0x08, 0];
    assert!(matches!(decompress(2, &claim, bytes_max), Err(Error::Corrupt { .. })));
}

#[test]
fn no_changed_byte_of_a_batch_causes_a_panic() {
    let mut refused = 0;
    for (_, _, batch) in sent() {
        for position in 0..batch.len() {
            for byte in [0, 1, 0x7F, 0x80, 0xFF] {
                let mut changed = batch.clone();
                changed[position] = byte;
                sign(&mut changed);
                refused += u32::from(convert(&changed).is_err());
            }
        }
    }
    assert!(refused > 1_000, "only {refused} were refused");
}

/// A few bytes of a compressed batch would take gigabytes.
#[test]
fn too_many_headers_take_no_memory() {
    // Each header has an empty name and no value.
    let mut record = vec![0, 0, 0, 1, 1];
    put_varint_to(&mut record, 100_000);
    record.resize(record.len() + 200_000, 1);
    let mut headers = Vec::new();
    let read = read_record(&mut Input(&record), (0, 0), 1_000, &mut headers);
    assert!(matches!(read, Err(Error::RecordTooLarge { found: 100_000, .. })), "{read:?}");
    assert_eq!(headers.capacity(), 0);
}

fn put_varint_to(to: &mut Vec<u8>, value: i64) {
    let mut bytes = BytesMut::new();
    put_varint(&mut bytes, value);
    to.extend(bytes);
}

/// Java streams the records, so the frame has the window of the level. It can be larger than 8 MiB.
#[cfg(feature = "zstd")]
#[test]
fn every_level_of_zstandard_is_accepted() {
    use std::io::Write as _;
    for level in [1, 22] {
        let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), level).unwrap();
        encoder.write_all(&vec![7; 300_000]).unwrap();
        let frame = encoder.finish().unwrap();
        assert_eq!(decompress(4, &frame, 1 << 20).unwrap(), vec![7; 300_000], "level {level}");
        let limited = decompress(4, &frame, 1 << 10);
        assert!(matches!(limited, Err(Error::CompressionLimit { .. })), "level {level}");
    }
}

/// Returns the records of a batch for clients, and the next offset to fetch.
fn received(batch: &[u8]) -> (Vec<Found>, u64) {
    let base_offset = u64::from_be_bytes(*batch.first_chunk().unwrap());
    let last_delta = u32::from_be_bytes(batch[23..27].try_into().unwrap());
    let base_time = i64::from_be_bytes(batch[27..35].try_into().unwrap());
    let count = u32::from_be_bytes(batch[57..61].try_into().unwrap());
    let mut input = Input(&batch[HEADER_BYTES..]);
    let mut record = || {
        input.length().unwrap();
        let _attributes: [u8; 1] = input.array().unwrap();
        let time = base_time + input.varint().unwrap();
        let offset = base_offset + input.varint().unwrap().unsigned_abs();
        let owned = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
        let key = owned(input.nullable().unwrap());
        let value = owned(input.nullable().unwrap());
        assert_eq!(input.length().unwrap(), Some(0), "there are no headers");
        (offset, key, value, Some(time))
    };
    let records = (0..count).map(|_| record()).collect();
    assert!(input.0.is_empty());
    (records, base_offset + u64::from(last_delta) + 1)
}

proptest! {
    #[test]
    fn compacted_records_keep_their_offsets(
        (batches, mut expected) in compacted(),
        start in 0..480_u64,
        bytes_max in 1..20_000_usize,
    ) {
        let mut found = Vec::new();
        let mut next = start;
        let mut scratch = Scratch::default();
        for batch in &batches {
            let offset_count = batch.offset_count;
            let verified = verify_stored(&batch.payload, None, offset_count, &mut scratch).unwrap();
            let place = Place {
                base_offset: batch.base_offset,
                leader_epoch: batch.leader_epoch,
                append_time_ms: batch.append_time_ms,
            };
            while next < batch.base_offset + u64::from(offset_count) {
                let mut sent = BytesMut::new();
                let after =
                    to_kafka(&verified, place, Format::default(), next, bytes_max, &mut sent);
                let (records, next_offset) = received(&sent);
                prop_assert_eq!(after, next_offset);
                found.extend(records);
                next = after;
            }
        }
        expected.retain(|(offset, ..)| *offset >= start);
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn the_record_of_a_gap_has_its_last_offset() {
    let mut gap = BytesMut::new();
    put_gap(10..61, &mut gap);
    // The length, attributes, time delta and offset delta of the record. Varints have twice the
    // value.
    assert_eq!(gap[HEADER_BYTES..][..4], [2 * 16, 0, 0, 2 * 50]);
}
