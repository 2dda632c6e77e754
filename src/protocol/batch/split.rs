//! Distributes encoded records over several batches.

use bytes::{BufMut as _, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::records::RecordView;
use super::skim::batch_field;

/// An uncompressed batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlainBatch {
    /// The encoded batch.
    pub payload: Bytes,
    /// The number of records.
    pub record_count: u32,
    /// The [`RecordView::offset_delta`] of the first record.
    pub offset_delta: u32,
}

/// Distributes records over uncompressed batches of a limited size.
///
/// Records are copied in their encoded form, with unknown fields.
#[derive(Debug)]
pub struct Splitter {
    bytes_max: usize,
    batches: Vec<PlainBatch>,
    payload: Vec<u8>,
    record_count: u32,
    offset_delta: u32,
}

impl Splitter {
    /// Creates a splitter for batches of at most `bytes_max` bytes. A larger record gets a separate
    /// batch.
    pub fn new(bytes_max: usize) -> Self {
        let batches = Vec::new();
        Self { bytes_max, batches, payload: Vec::new(), record_count: 0, offset_delta: 0 }
    }

    /// Appends a record.
    pub fn push(&mut self, record: &RecordView<'_>) {
        let offset_delta = record.offset_delta;
        let record = record.encoded();
        let len = 1 + encoded_len_varint(record.len() as u64) + record.len();
        if self.payload.len() + len > self.bytes_max {
            self.close();
        }
        if self.record_count == 0 {
            self.offset_delta = offset_delta;
        }
        self.payload.reserve(len);
        self.payload.put_u8(batch_field::RECORDS as u8);
        encode_varint(record.len() as u64, &mut self.payload);
        self.payload.put_slice(record);
        self.record_count += 1;
    }

    /// Returns the batches in the order of their records.
    pub fn finish(mut self) -> Vec<PlainBatch> {
        self.close();
        self.batches
    }

    /// Ends the current batch.
    pub fn close(&mut self) {
        if self.record_count > 0 {
            // Without spare capacity, the batch takes only the memory of its records.
            let payload = std::mem::take(&mut self.payload).into_boxed_slice().into();
            let record_count = std::mem::take(&mut self.record_count);
            let offset_delta = self.offset_delta;
            self.batches.push(PlainBatch { payload, record_count, offset_delta });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, Codec, Limits, Record, Scratch, verify};

    #[test]
    fn records_keep_their_order_and_their_bytes() {
        let mut builder = BatchBuilder::new(Limits::default());
        for len in [10, 300, 5, 5, 200] {
            let value = vec![len as u8; len];
            builder.append(&Record { value: Some(&value), ..Record::default() }).unwrap();
        }
        let whole = builder.build(Codec::None).unwrap();
        let mut scratch = Scratch::default();
        let verified = verify(&whole, None, &Limits::default(), &mut scratch).unwrap();
        let mut splitter = Splitter::new(250);
        verified.records().for_each(|record| splitter.push(&record));
        let batches = splitter.finish();
        let counts: Vec<_> = batches.iter().map(|batch| batch.record_count).collect();
        assert_eq!(counts, [1, 1, 3]);
        let payloads: Vec<_> = batches.iter().map(|batch| batch.payload.clone()).collect();
        assert_eq!(payloads.concat(), whole);
    }
}
