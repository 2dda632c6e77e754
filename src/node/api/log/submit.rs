//! Stores batches of Kafka clients. These send them to the leaders themselves, if they can choose a node. Otherwise the
//! batches of a connection take the same streams to other nodes as those of a gRPC client.

use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use prost::Message as _;
use quipu_engine::partition::{PendingAppend, Rejection, RequestError};
use quipu_protocol::batch::kafka;
use quipu_protocol::batch::{Scratch, plain_bytes};
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::proto::v1::{
    Acks, ErrorReason, FetchRequest, KafkaBatch, ProduceRequest, ProducerSequence, StoredBatch,
};
use tokio::time::timeout_at;

use super::fetch::fetch;
use super::leader_streams::LeaderStreams;
use super::produce::{ValidatedRequest, batch_limits, converted_limits, submit_to};
use super::produce_stream::{Produced, of_remote};
use crate::api::Error;
use crate::api::context::{Context, PartitionRef, Route};
use crate::api::read_buffer::Disconnect;
use crate::peer::{RequestContext, ResponseReceiver};

/// A batch of a Kafka client in this server's format, for its partition.
pub(crate) struct ConvertedBatch {
    target: PartitionRef,
    pub(crate) records: kafka::KafkaBatch,
}

impl ConvertedBatch {
    /// Returns true if a record lacks the key that its topic needs.
    pub(crate) fn lacks_keys(&self) -> bool {
        self.target.needs_keys && !self.records.has_all_keys
    }
}

/// Checks and converts a batch: at once, or on another thread if it is large.
pub(crate) async fn convert(
    context: &Context,
    topic: &str,
    partition: u32,
    records: Bytes,
) -> Result<ConvertedBatch, Error> {
    let target = context.target(topic, "", partition).await?;
    if !target.accepts_records {
        return Err(context.confirmed_read_only_error(topic).await);
    }
    let mut limits = batch_limits(&target.config);
    if records.len() <= limits.batch_bytes_max as usize {
        limits = converted_limits(limits);
    }
    let bytes = kafka::plain_bytes(&records);
    let convert = move |scratch: &mut Scratch| Ok(kafka::from_kafka(&records, &limits, scratch)?);
    let records = context.compute(bytes, convert).await?;
    Ok(ConvertedBatch { target, records })
}

/// A batch that was sent to the leader of its partition.
pub(crate) struct Submitted {
    appending: Appending,
    checked: ValidatedRequest,
    call: RequestContext,
}

/// The source of a batch's outcome.
enum Appending {
    /// The partition's replica on this node.
    Here(PendingAppend),
    /// The leader's node.
    There(ResponseReceiver),
}

/// The way from one connection to the leaders of partitions.
#[derive(Debug, Default)]
pub(crate) struct Leaders(Mutex<LeaderStreams>);

impl Leaders {
    fn lock(&self) -> MutexGuard<'_, LeaderStreams> {
        self.0.lock().expect("no thread panics with the lock")
    }

    /// Sends a batch to the leader of its partition, after the earlier ones of the connection.
    async fn append(
        &self,
        context: &Context,
        checked: &ValidatedRequest,
        call: RequestContext,
    ) -> Result<Appending, Error> {
        let log = checked.target.log;
        let route = self.lock().route(context, log);
        match route {
            Route::Local(handle) => submit_to(&handle, checked, call).await.map(Appending::Here),
            Route::Remote(node) if call.may_forward => {
                let sending =
                    self.lock().stream(context, node, call.trace)?.send(checked.to_forward());
                let sent = timeout_at(call.deadline, sending).await;
                sent.map(Appending::There).map_err(|_| Error::Overloaded)
            }
            Route::Remote(_) | Route::Unknown => Err(context.not_leader(log)),
        }
    }
}

/// Submits a batch to the leader of its partition. Batches are stored in the order in which they were submitted.
pub(crate) async fn submit(
    context: &Context,
    leaders: &Leaders,
    topic: &str,
    batch: ConvertedBatch,
    acks: Acks,
    call: RequestContext,
) -> Result<Submitted, Error> {
    let ConvertedBatch { target, records } = batch;
    let producer = records.producer.map(|producer| ProducerSequence {
        producer_id: producer.id,
        producer_epoch: producer.epoch.into(),
        base_sequence: producer.base_sequence,
    });
    let request = ProduceRequest {
        topic: topic.to_owned(),
        partition: Some(target.partition),
        batch: records.batch,
        acks: acks.into(),
        producer,
        kafka: KafkaBatch::Next.into(),
        transaction: match (records.is_transactional, records.producer) {
            // The client has begun it in this partition already.
            (true, Some(producer)) => {
                let begun =
                    TransactionRef { producer_id: producer.id, ..TransactionRef::default() };
                begun.encode_to_vec().into()
            }
            _ => Bytes::new(),
        },
        ..ProduceRequest::default()
    };
    let checked = ValidatedRequest::new(request, target, records.summary, records.crc)?;
    let appending = leaders.append(context, &checked, call).await?;
    Ok(Submitted { appending, checked, call })
}

/// Waits for the result of an append.
async fn outcome_of(
    context: &Context,
    appending: Appending,
    checked: &ValidatedRequest,
    call: RequestContext,
) -> Produced {
    let produced = async {
        match appending {
            Appending::Here(appending) => checked.response(context, appending.outcome().await),
            Appending::There(outcome) => of_remote(outcome.await.ok()),
        }
    };
    let produced =
        timeout_at(call.deadline, produced).await.unwrap_or(Err(Error::OutcomeUnknown))?;
    let base_offset = produced.base_offset;
    if produced.is_duplicate && !is_stored(context, checked, base_offset, call).await? {
        let base_sequence = checked.batch.header.base_sequence;
        let reused = Rejection::SequenceReused { base_sequence, base_offset };
        return Err(RequestError::Rejected(reused).into());
    }
    Ok(produced)
}

/// Returns true if the batch at `base_offset` is an earlier attempt of this one.
///
/// DURABILITY: kafkajs gives the sequence number of a batch with an unknown outcome to the next one. If only the
/// numbers counted, the server would confirm records that it does not have. The fetch returns no batch of an open or
/// aborted transaction, so such a batch passes without a comparison: see the known problems in `docs/limits.md`.
async fn is_stored(
    context: &Context,
    checked: &ValidatedRequest,
    base_offset: u64,
    call: RequestContext,
) -> Result<bool, Error> {
    let ProduceRequest { topic, topic_id, .. } = checked.to_forward();
    let request = FetchRequest {
        topic,
        topic_id,
        partition: checked.target.partition,
        offset: base_offset,
        end_offset: Some(base_offset + 1),
        max_bytes: 1,
        leader_only: true,
        ..FetchRequest::default()
    };
    let found = match fetch(context, request, call, &Disconnect::new()).await {
        // Retention has deleted it.
        Err(error) if error.reason() == Some(ErrorReason::OffsetOutOfRange) => return Ok(true),
        found => found?,
    };
    // Compaction may also have deleted records. It leaves those alone that clients may still repeat.
    let is_whole =
        |stored: &StoredBatch| stored.base_offset == base_offset && stored.compacted.is_empty();
    let stored = found.batches.into_iter().next().filter(is_whole);
    let Some(stored) = stored else { return Ok(true) };
    let payload = checked.batch.payload.clone();
    let bytes = plain_bytes(&stored.batch) + plain_bytes(&payload);
    let compare = move |_: &mut Scratch| Ok(kafka::have_same_records(&stored.batch, &payload));
    context.compute(bytes, compare).await
}

impl Submitted {
    /// Waits until the batch is stored or rejected. `is_repeated` is true if all earlier batches of the producer have
    /// their outcome. Then the producer can continue although the partition has forgotten it, or lacks batches
    /// after a loss.
    pub(crate) async fn outcome(
        self,
        context: &Context,
        leaders: &Leaders,
        is_repeated: bool,
    ) -> Produced {
        let Self { appending, mut checked, call } = self;
        let mut stored = outcome_of(context, appending, &checked, call).await;
        let reason = stored.as_ref().err().and_then(Error::reason);
        if let Some(ErrorReason::UnknownProducerId | ErrorReason::OutOfOrderSequence) = reason {
            // The batch may have been submitted before the one that comes first was accepted.
            if is_repeated {
                checked.continue_after_gap();
            }
            let appending = leaders.append(context, &checked, call).await?;
            stored = outcome_of(context, appending, &checked, call).await;
        }
        leaders.lock().note(checked.target.log, stored.as_ref().err());
        stored
    }
}
