//! Calls of idempotent producers without the client library.

use std::time::Duration;

use bytes::Bytes;
use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::proto::v1::{ErrorReason, InitProducerRequest, ProduceRequest, ProducerSequence};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;
use tonic_types::StatusExt as _;

use super::{CALL_TIMEOUT, Shared, TOPIC};
use crate::stubs::LogServiceClient;
use crate::workloads::history::{Append, Event};
use crate::workloads::value::Value;

pub(super) type Log = LogServiceClient<Channel>;

/// Requests a producer id, or the next epoch of an existing id.
pub(super) async fn init(
    client: &mut Log,
    partition: u32,
    producer_id: u64,
) -> Option<ProducerSequence> {
    let topic = TOPIC.to_owned();
    let request =
        InitProducerRequest { topic, partition, producer_id, ..InitProducerRequest::default() };
    let response =
        timeout(CALL_TIMEOUT, client.init_producer(request)).await.ok()?.ok()?.into_inner();
    Some(ProducerSequence {
        producer_id: response.producer_id,
        producer_epoch: response.producer_epoch,
        base_sequence: response.next_sequence,
    })
}

/// Sends one record. Returns its offset, or the reason if the server returned an error.
pub(super) async fn send(
    client: &mut Log,
    value: Value,
    partition: u32,
    sequence: ProducerSequence,
) -> Result<u64, Option<ErrorReason>> {
    let request = ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(partition),
        batch: batch_of(value),
        producer: Some(sequence),
        ..ProduceRequest::default()
    };
    match timeout(CALL_TIMEOUT, client.produce(request)).await {
        Ok(Ok(response)) => Ok(response.into_inner().base_offset),
        Ok(Err(status)) => Err(reason_of(&status)),
        Err(_) => Err(None),
    }
}

/// Returns the reason in the details of an error.
pub(super) fn reason_of(status: &Status) -> Option<ErrorReason> {
    let reason = status.get_details_error_info()?.reason;
    ErrorReason::from_str_name(&format!("ERROR_REASON_{reason}"))
}

/// Adds the outcome for a record to the history.
pub(super) fn log_append(
    shared: &Shared,
    invoked: Duration,
    value: Value,
    partition: u32,
    offset: Option<u64>,
) {
    let times = (invoked, shared.history.now());
    shared.history.push(Event::Append(Append::of_one(times, partition, value, offset)));
}

fn batch_of(value: Value) -> Bytes {
    let bytes = value.bytes();
    let mut builder = BatchBuilder::new(Limits::default());
    builder
        .append(&Record { value: Some(&bytes), ..Record::default() })
        .expect("the record is small");
    builder.build(Codec::None).expect("the batch is small")
}
