//! Stores a few records with one call, optionally under a condition.
//!
//! Without a message id, a conditional append borrows a producer id and uses its next epoch. A new
//! epoch starts at sequence number 0 in every partition, so the call is safe to repeat although the
//! node chooses the partition.

use std::sync::MutexGuard;
use std::time::Instant;

use quipu_protocol::batch::{BatchBuilder, Codec, Limits};
use quipu_protocol::proto::Idempotency;
use quipu_protocol::proto::v1::{InitProducerRequest, ProduceRequest, ProducerSequence};

use crate::call::Target;
use crate::{Client, Error, ErrorDetail, Position, ProducerRecord, RecordMetadata};

const EPOCH_MAX: u32 = i16::MAX as u32;

/// The arguments of [`Client::append`].
#[derive(Debug, Clone, Copy)]
pub struct Append<'a> {
    /// The topic.
    pub topic: &'a str,
    /// One record, or with a condition, any number of records that share a key.
    pub records: &'a [ProducerRecord<'a>],
    /// The partition. By default, the key selects it.
    pub partition: Option<u32>,
    /// The condition under which the records are stored. Default: none.
    pub condition: Option<Condition<'a>>,
    /// For five minutes, a call with the same id stores nothing, and returns the original offsets.
    /// This is the only safe way to retry after [`Error::OutcomeUnknown`]. Default: none.
    pub message_id: Option<&'a str>,
}

/// The condition of an [`Append`].
#[derive(Debug, Clone, Copy)]
pub enum Condition<'a> {
    /// No record with the key follows the position of a reader. If the records have no key, no
    /// record at all may follow it.
    UnchangedSince(&'a Position),
    /// The key has no record, or its last record is a tombstone.
    KeyAbsent,
}

impl<'a> Append<'a> {
    /// Returns the arguments for records without a condition.
    pub fn new(topic: &'a str, records: &'a [ProducerRecord<'a>]) -> Self {
        Self { topic, records, partition: None, condition: None, message_id: None }
    }
}

impl Client {
    /// Stores records atomically, never twice, and returns their offsets. For many records, a
    /// [`Producer`](crate::Producer) is much faster.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] if the condition does not hold, or if the node cannot verify it.
    /// [`Error::StalePosition`] if catching up cannot repair that. After [`Error::OutcomeUnknown`]
    /// or a cancellation, the records may be stored.
    pub async fn append(&self, append: Append<'_>) -> Result<Vec<RecordMetadata>, Error> {
        let mut request = request_of(append)?;
        if append.message_id.is_none() && append.condition.is_some() {
            request.producer = Some(self.borrow_producer().await?);
        }
        let is_repeatable = append.message_id.is_some() || append.condition.is_some();
        let idempotency = if is_repeatable { Idempotency::Repeatable } else { Idempotency::Once };
        let producer = request.producer;
        let partition = request.partition;
        let stored = self.call_at(Target::Any, idempotency, request).await;
        if let Some(used) = producer
            && used.producer_epoch < EPOCH_MAX
        {
            let producer_epoch = used.producer_epoch + 1;
            self.idle_producers().push(ProducerSequence { producer_epoch, ..used });
        }
        let stored = stored?;
        let (partition, first) = match stored.positions.first() {
            Some(first) => (first.partition, first.offset()),
            None => (partition.unwrap_or_default(), stored.base_offset),
        };
        let received = Instant::now();
        let offsets = (first..).take(append.records.len());
        Ok(offsets.map(|offset| RecordMetadata { partition, offset, received }).collect())
    }

    async fn borrow_producer(&self) -> Result<ProducerSequence, Error> {
        if let Some(idle) = self.idle_producers().pop() {
            return Ok(idle);
        }
        let producer_id = self.call(InitProducerRequest::default()).await?.producer_id;
        Ok(ProducerSequence { producer_id, ..ProducerSequence::default() })
    }

    fn idle_producers(&self) -> MutexGuard<'_, Vec<ProducerSequence>> {
        self.shared.idle_producers.lock().expect("no thread panics with the lock")
    }
}

fn request_of(append: Append<'_>) -> Result<ProduceRequest, Error> {
    if append.records.len() > 1 && append.condition.is_none() {
        let message =
            "several records need a condition: otherwise, use a producer or a transaction";
        return Err(ErrorDetail::invalid(message.to_owned()).into());
    }
    if append.message_id == Some("") {
        return Err(ErrorDetail::invalid("a message id must not be empty".to_owned()).into());
    }
    let mut batch = BatchBuilder::new(Limits::LARGEST);
    for record in append.records {
        batch.append(record)?;
    }
    let mut request = ProduceRequest {
        topic: append.topic.to_owned(),
        partition: append.partition,
        batch: batch.build(Codec::None)?,
        message_id: append.message_id.unwrap_or_default().to_owned(),
        ..ProduceRequest::default()
    };
    match append.condition {
        Some(Condition::UnchangedSince(position)) => {
            request.unchanged_since = Some(position.clone());
        }
        Some(Condition::KeyAbsent) => request.if_absent = true,
        None => {}
    }
    Ok(request)
}
