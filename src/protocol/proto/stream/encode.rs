//! Encodes messages with payloads: the payloads come last, and large ones are not copied.

use std::mem;

use prost::Message as _;

use crate::proto::stream::{BytesListBuilder, EncodeMessage};
use crate::proto::v1::consume_response::Message;
use crate::proto::v1::{
    ConsumeData, ConsumeResponse, FetchResponse, ProduceRequest, ProduceStreamRequest, PullEntry,
    PullResponse, StoredBatch, StoredRecord,
};

/// Implements [`EncodeMessage`] for messages, each with the fields that have payloads and their
/// numbers.
macro_rules! payload_last {
    ($($message:ty: $($field:ident = $put:ident($number:literal)),+;)*) => {
        $(impl EncodeMessage for $message {
            fn bytes(&self) -> usize {
                self.encoded_len()
            }

            fn put(mut self, out: &mut BytesListBuilder) {
                $(let $field = mem::take(&mut self.$field);)+
                self.encode_raw(out.inline_buffer());
                $(out.$put($number, $field);)+
            }
        })*
    };
}

payload_last! {
    ProduceRequest: batch = put_bytes(4);
    ProduceStreamRequest: produce = put_messages(2);
    StoredBatch: batch = put_bytes(6), compacted = put_bytes(7);
    StoredRecord: value = put_optional_bytes(2);
    FetchResponse: batches = put_messages(2), records = put_messages(6);
    ConsumeData: batches = put_messages(2), records = put_messages(8);
    PullEntry: payload = put_bytes(2);
    PullResponse: entries = put_messages(2);
}

impl EncodeMessage for ConsumeResponse {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn put(self, out: &mut BytesListBuilder) {
        match self.message {
            Some(Message::Data(data)) => out.put_messages(5, [data]),
            message => Self { message }.encode_raw(out.inline_buffer()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use bytes::{Buf as _, Bytes};

    use super::*;

    fn batches() -> Vec<StoredBatch> {
        let stored = |bytes: usize| StoredBatch {
            base_offset: 7,
            batch: Bytes::from(vec![1; bytes]),
            ..StoredBatch::default()
        };
        let mut batches = Vec::from([100_000, 10, 0, 40_000].map(stored));
        let compacted = std::mem::take(&mut batches[0].batch);
        batches.push(StoredBatch { compacted, ..StoredBatch::default() });
        batches
    }

    fn records() -> Vec<StoredRecord> {
        let record = |bytes: Option<usize>| StoredRecord {
            offset: 7,
            value: bytes.map(|bytes| Bytes::from(vec![1; bytes])),
            ..StoredRecord::default()
        };
        Vec::from([Some(100_000), Some(10), Some(0), None].map(record))
    }

    fn comes_in_as_it_went_out<M>(sent: &M)
    where
        M: EncodeMessage + prost::Message + Default + PartialEq + Clone + Debug,
    {
        let mut out = BytesListBuilder::default();
        sent.clone().put(&mut out);
        assert_eq!(out.bytes(), sent.bytes());
        let list = out.finish();
        assert_eq!(list.remaining(), sent.bytes());
        assert_eq!(M::decode(list).unwrap(), *sent);
    }

    #[test]
    fn encoded_messages_decode_to_the_same_values() {
        let data = ConsumeData {
            assignment_id: 4,
            batches: batches(),
            records: records(),
            topic: "t".into(),
            partition: 3,
            ..ConsumeData::default()
        };
        comes_in_as_it_went_out(&ConsumeResponse { message: Some(Message::Data(data)) });
        let gap = Message::Gap(crate::proto::v1::ConsumeGap::default());
        comes_in_as_it_went_out(&ConsumeResponse { message: Some(gap) });
        comes_in_as_it_went_out(&FetchResponse {
            topic_id: "t".into(),
            batches: batches(),
            records: records(),
            next_offset: 9,
            ..FetchResponse::default()
        });
        for bytes in [0, 5, 100_000] {
            let payload = Bytes::from(vec![1; bytes]);
            let entry = PullEntry { header: "h".into(), payload };
            let entries = vec![entry; 2];
            comes_in_as_it_went_out(&PullResponse { entries, time_ms: 5, ..Default::default() });
            let batch = Bytes::from(vec![1; bytes]);
            let produce = ProduceRequest {
                topic: "cords".into(),
                batch,
                crc: Some(0),
                acks: 1,
                ..ProduceRequest::default()
            };
            comes_in_as_it_went_out(&produce);
            let request_id = 1 << 40;
            let produce = Some(produce);
            comes_in_as_it_went_out(&ProduceStreamRequest { request_id, produce });
        }
        comes_in_as_it_went_out(&ProduceStreamRequest::default());
    }
}
