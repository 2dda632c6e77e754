//! Requests that write to several partitions in one transaction.

use prost::Message as _;
use quipu::proto::v1::{LogRecord, ProduceRequest, RecordBatch, WriteRequest};

pub fn records(topic: &str, partition: Option<u32>, values: &[String]) -> ProduceRequest {
    let record = |value: &String| LogRecord {
        key: Some(value.clone().into()),
        value: Some(value.clone().into()),
        ..LogRecord::default()
    };
    let batch = RecordBatch { records: values.iter().map(record).collect(), ..Default::default() };
    let batch = batch.encode_to_vec().into();
    ProduceRequest { topic: topic.to_owned(), partition, batch, ..ProduceRequest::default() }
}

/// Returns the call of an outbox that stores one record.
pub fn numbered_write(topic: &str, writer: &str, number: u64) -> WriteRequest {
    let records = vec![records(topic, Some(0), &[format!("{writer} {number}")])];
    WriteRequest { records, writer: writer.to_owned(), number, ..WriteRequest::default() }
}
