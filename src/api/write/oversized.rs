//! Requests of a produce stream that are too large: finds the reason in their first bytes.

use prost::bytes::Buf as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use quipu_protocol::batch::{self, Measure};

use super::produce_stream::StreamRequest;
use crate::limits::{BATCH_BYTES_MAX, RECORD_BYTES_MAX};

/// Field numbers of the protocol.
mod field {
    pub(super) const REQUEST_ID: u32 = 1;
    pub(super) const PRODUCE: u32 = 2;
    pub(super) const TOPIC: u32 = 1;
    pub(super) const PARTITION: u32 = 3;
    pub(super) const BATCH: u32 = 4;
    pub(super) const RECORDS: u32 = 2;
}

/// Describes a request of `len` bytes, of which `head` is the beginning.
pub(super) fn describe(head: &[u8], len: usize) -> StreamRequest {
    let (produce, _) = bytes(head, field::PRODUCE).unwrap_or_default();
    let (topic, topic_len) = bytes(produce, field::TOPIC).unwrap_or_default();
    let topic = topic.get(..topic_len as usize).unwrap_or_default();
    StreamRequest::Rejected {
        request_id: number(head, field::REQUEST_ID),
        topic: String::from_utf8_lossy(topic).into_owned(),
        partition: number(produce, field::PARTITION) as u32,
        error: error_of(produce, len).into(),
    }
}

/// Returns the error for a request of this length. If the first record alone is too large, the
/// error names the record, because a client can split a batch but not a record.
fn error_of(produce: &[u8], len: usize) -> batch::Error {
    let batch = bytes(produce, field::BATCH).map(|(batch, _)| batch);
    let record = batch.and_then(|batch| bytes(batch, field::RECORDS));
    let measure = Measure::Bytes;
    match record {
        Some((_, found)) if found > RECORD_BYTES_MAX.into() => {
            batch::Error::RecordTooLarge { ordinal: 0, measure, found, max: RECORD_BYTES_MAX }
        }
        _ => batch::Error::BatchTooLarge { measure, found: len as u64, max: BATCH_BYTES_MAX },
    }
}

/// Returns the value of a numeric field at the beginning of a message, or 0 if it is missing.
fn number(message: &[u8], field_number: u32) -> u64 {
    match find(message, field_number) {
        Some(Field::Number(number)) => number,
        Some(Field::Bytes { .. }) | None => 0,
    }
}

/// Returns the available bytes of a length-delimited field, maybe followed by other bytes, and the
/// field's length.
fn bytes(message: &[u8], field_number: u32) -> Option<(&[u8], u64)> {
    match find(message, field_number)? {
        Field::Bytes { start, len } => Some((start, len)),
        Field::Number(_) => None,
    }
}

/// A field of an encoded message.
enum Field<'a> {
    Number(u64),
    /// A field of `len` bytes. `start` has the available part of them, maybe followed by other
    /// bytes.
    Bytes {
        start: &'a [u8],
        len: u64,
    },
}

/// Finds the first field with this number at the beginning of a message.
fn find(mut message: &[u8], field_number: u32) -> Option<Field<'_>> {
    loop {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        let field = match wire_type {
            WireType::Varint => Field::Number(decode_varint(&mut message).ok()?),
            WireType::LengthDelimited => {
                let len = decode_varint(&mut message).ok()?;
                Field::Bytes { start: message, len }
            }
            WireType::ThirtyTwoBit => Field::Number(message.try_get_u32_le().ok()?.into()),
            WireType::SixtyFourBit => Field::Number(message.try_get_u64_le().ok()?),
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        if number == field_number {
            return Some(field);
        }
        if let Field::Bytes { len, .. } = field {
            message = message.get(usize::try_from(len).ok()?..)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quipu_protocol::proto::stream::DecodeMessage as _;
    use quipu_protocol::proto::v1 as api;

    use super::*;
    use crate::Error;

    /// Returns the error of a request whose batch has records of these lengths.
    fn found(lens: &[usize]) -> (u64, Error) {
        let record = |len: &usize| api::LogRecord {
            value: Some(vec![0; *len].into()),
            ..api::LogRecord::default()
        };
        let records = lens.iter().map(record).collect();
        let batch = api::RecordBatch { records, ..api::RecordBatch::default() };
        let produce = api::ProduceRequest {
            topic: "t".repeat(249),
            partition: Some(7),
            batch: batch.encode_to_vec().into(),
            ..api::ProduceRequest::default()
        };
        let request = api::ProduceStreamRequest { request_id: 300, produce: Some(produce) };
        let bytes = request.encode_to_vec();
        let head = &bytes[..StreamRequest::HEAD_BYTES.min(bytes.len())];
        match describe(head, bytes.len()) {
            StreamRequest::Rejected { request_id, topic, partition, error } => {
                assert_eq!((topic.len(), partition), (249, 7));
                (request_id, error)
            }
            StreamRequest::Complete(request) => panic!("{request:?}"),
        }
    }

    #[test]
    fn a_large_record_and_a_large_batch_have_different_errors() {
        let (request_id, error) = found(&[17 << 20, 1]);
        assert_eq!(request_id, 300);
        assert!(
            matches!(error, Error::Batch(batch::Error::RecordTooLarge { ordinal: 0, .. })),
            "{error}"
        );
        let (request_id, error) = found(&[900_000; 20]);
        assert_eq!(request_id, 300);
        assert!(matches!(error, Error::Batch(batch::Error::BatchTooLarge { .. })), "{error}");
    }

    #[test]
    fn bytes_without_a_request_count_as_a_large_batch() {
        for head in [&[][..], &[0xFF; 100], &[0x0A, 0x05, 1]] {
            let error = error_of(head, 9);
            assert!(matches!(error, batch::Error::BatchTooLarge { found: 9, .. }), "{error}");
        }
    }
}
