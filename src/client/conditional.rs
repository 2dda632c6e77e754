//! Conditional appends.
//!
//! Each call borrows a producer id and uses its next epoch. A new epoch starts at sequence number 0
//! in every partition, so the call is safe to repeat although the node chooses the partition.

use std::sync::MutexGuard;

use quipu_protocol::batch::{BatchBuilder, Codec, Limits};
use quipu_protocol::proto::Idempotency;
use quipu_protocol::proto::v1::{
    InitProducerRequest, ProduceRequest, ProduceResponse, ProducerSequence,
};

use crate::call::Target;
use crate::{Client, Error, ProducerRecord, ReadPosition};

const EPOCH_MAX: u32 = i16::MAX as u32;

impl Client {
    /// Atomically stores records that share a key, unless a record with that key follows the
    /// position of a reader. If the records have no key, no record at all may follow the position.
    ///
    /// [`Replay::position`](crate::Replay::position) and
    /// [`Consumer::read_position`](crate::Consumer::read_position) return such a position.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] if such a record exists, or if the node cannot rule that out.
    /// After [`Error::OutcomeUnknown`] or a cancellation, the records may be stored.
    pub async fn send_if_unchanged(
        &self,
        topic: &str,
        records: &[ProducerRecord<'_>],
        since: &ReadPosition,
    ) -> Result<ProduceResponse, Error> {
        let mut batch = BatchBuilder::new(Limits::LARGEST);
        for record in records {
            batch.append(record)?;
        }
        let batch = batch.build(Codec::None)?;
        let producer = self.borrow_producer().await?;
        let request = ProduceRequest {
            topic: topic.to_owned(),
            batch,
            producer: Some(producer),
            unchanged_since: Some(since.clone()),
            ..ProduceRequest::default()
        };
        let stored = self.call_at(Target::Any, Idempotency::Repeatable, request).await;
        let producer_epoch = producer.producer_epoch + 1;
        if producer_epoch <= EPOCH_MAX {
            self.idle_producers().push(ProducerSequence { producer_epoch, ..producer });
        }
        stored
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
