//! Decodes the input as a `RecordBatch`. An accepted batch must be readable, equal to what prost
//! decodes, and valid after it is built again.

use std::cell::RefCell;

use prost::Message;
use quipu::batch::{
    BatchBuilder, Codec, Error, Fault, Limits, Record, Scratch, Summary, Verified, payload_crc,
    skim, verify,
};
use quipu::proto::v1;

/// Limits that small inputs can reach.
const LIMITS: Limits = Limits {
    batch_bytes_max: 2048,
    uncompressed_bytes_max: 8192,
    records_max: 64,
    record_bytes_max: 512,
    headers_max: 4,
    header_name_bytes_max: 16,
};

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

pub(crate) fn run(payload: &[u8]) {
    SCRATCH.with_borrow_mut(|scratch| check(payload, scratch));
    SCRATCH.with_borrow(|scratch| {
        assert!(scratch.bytes_held() <= LIMITS.uncompressed_bytes_max as usize);
    });
}

fn check(payload: &[u8], scratch: &mut Scratch) {
    let skimmed = skim(payload, &LIMITS);
    let crc = payload_crc(payload);
    match verify(payload, Some(crc), &LIMITS, scratch) {
        Ok(batch) => check_accepted(payload, skimmed, &batch),
        Err(error) => check_rejected(payload, skimmed, error),
    }
    assert!(verify(payload, Some(!crc), &LIMITS, scratch).is_err());
}

fn check_accepted(payload: &[u8], skimmed: Result<Summary, Error>, batch: &Verified<'_>) {
    // Skimming does not see the times in a compressed batch.
    let latest_event_ms = batch.records().filter_map(|record| record.event_time_ms).max();
    assert_eq!(skimmed.map(|it| Summary { latest_event_ms, ..it }), Ok(batch.summary()));
    let prost = v1::RecordBatch::decode(payload).expect("prost must decode an accepted batch");
    assert_eq!(u64::try_from(prost.codec), Ok(batch.summary().codec.number()));
    if batch.summary().codec == Codec::None {
        check_same_records(batch, &prost.records);
    } else {
        assert_eq!(prost.record_count, batch.summary().record_count);
        assert_eq!(prost.uncompressed_bytes, batch.summary().uncompressed_bytes);
    }
    check_rebuilt(batch);
}

fn check_same_records(batch: &Verified<'_>, prost: &[v1::LogRecord]) {
    assert_eq!(batch.records().len(), prost.len());
    for (record, prost) in batch.records().zip(prost) {
        assert_eq!(record.key, prost.key.as_deref());
        assert_eq!(record.value, prost.value.as_deref());
        assert_eq!(record.event_time_ms, prost.event_time_ms);
        let headers =
            prost.headers.iter().map(|header| (&header.name[..], header.value.as_deref()));
        assert!(record.headers().eq(headers));
    }
}

/// Builds a batch from the same records and compares it with the original.
fn check_rebuilt(batch: &Verified<'_>) {
    let mut builder = BatchBuilder::new(LIMITS);
    for record in batch.records() {
        let headers = Vec::from_iter(record.headers());
        let key = record.key;
        let value = record.value;
        let event_time_ms = record.event_time_ms;
        let record = Record { key, value, headers: &headers, event_time_ms };
        let appended = builder.append(&record);
        appended.expect("a record of an accepted batch must be valid");
    }
    let Ok(rebuilt) = builder.build(Codec::None) else {
        // The uncompressed batch is too large.
        return;
    };
    let prost = v1::RecordBatch::decode(rebuilt.clone()).expect("prost must decode the batch");
    check_same_records(batch, &prost.records);
    assert_eq!(prost.encode_to_vec(), rebuilt);
}

fn check_rejected(payload: &[u8], skimmed: Result<Summary, Error>, error: Error) {
    match skimmed {
        Err(skimmed) => {
            assert_eq!(skimmed, error, "`verify` and `skim` must return the same error");
        }
        Ok(summary) => assert_ne!(summary.codec, Codec::None, "{error}"),
    }
    assert!(!matches!(error, Error::ChecksumMismatch { .. }), "the checksum is valid");
    if let Error::Corrupt { position, fault: Fault::Frame | Fault::TrailingBytes } = error {
        assert!(position < payload.len());
    }
}
