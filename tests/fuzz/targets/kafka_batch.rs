//! Converts the input as the batch of a Kafka producer. The result must be valid, have the same
//! records after it is converted back, and be the same again for a retry.

use quipu::batch::kafka::{Format, Place, Times, from_kafka, to_kafka};
use quipu::batch::{Limits, Scratch, verify};

/// Limits that small inputs can reach.
const LIMITS: Limits = Limits {
    batch_bytes_max: 4096,
    uncompressed_bytes_max: 8192,
    records_max: 64,
    record_bytes_max: 2048,
    headers_max: 4,
    header_name_bytes_max: 16,
};

pub(crate) fn run(input: &[u8]) {
    let mut signed = input.to_vec();
    // Otherwise the checksum would reject almost all inputs.
    if signed.len() > 21 {
        let crc = crc32c::crc32c(&signed[21..]);
        signed[17..21].copy_from_slice(&crc.to_be_bytes());
    }
    let mut scratch = Scratch::default();
    let Ok(converted) = from_kafka(&signed, &LIMITS, Times::OfProducer, None, &mut scratch) else {
        return;
    };
    assert_eq!(
        from_kafka(&signed, &LIMITS, Times::OfProducer, None, &mut scratch).as_ref(),
        Ok(&converted)
    );
    let verified = verify(&converted.batch, Some(converted.crc), &LIMITS, &mut scratch);
    let verified = verified.expect("a converted batch is valid");
    assert_eq!(verified.summary(), converted.summary);
    let place = Place { base_offset: 7, leader_epoch: 1, append_time_ms: 0 };
    let mut back = bytes::BytesMut::new();
    let end = to_kafka(&verified, place, Format::default(), 0, usize::MAX, &mut back);
    assert_eq!(end, 7 + u64::from(verified.summary().record_count));
    let mut other = Scratch::default();
    let again = from_kafka(&back, &Limits::default(), Times::OfProducer, None, &mut other);
    let again = again.expect("a batch of the server is valid");
    let again = verify(&again.batch, None, &Limits::default(), &mut other).expect("it is valid");
    for (one, two) in verified.records().zip(again.records()) {
        assert_eq!((one.key, one.value), (two.key, two.value));
        assert!(one.headers().eq(two.headers()));
    }
}
