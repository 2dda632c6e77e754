//! Tells a Kafka client's retry from another batch with the same sequence number.
//!
//! A partition recognizes the retry of a gRPC client by its checksum. Some Kafka clients give their
//! records new timestamps before a retry, so for Kafka batches the partition compares only the
//! sequence numbers. But kafkajs gives the sequence number of a failed batch to its next batch.
//!
//! DURABILITY: if the failed batch was stored after all, the node would acknowledge records that it
//! does not have. So the leader's node compares the records before it acknowledges a duplicate.

use quipu_engine::partition::{FetchError, Handle, Rejection, RequestError};
use quipu_engine::storage::{self, Access, Entry};
use quipu_protocol::batch::{Scratch, kafka, plain_bytes};
use quipu_protocol::proto::v1::StoredBatch;
use quipu_protocol::types::LogId;

use super::produce::ValidatedRequest;
use crate::api::convert::stored_batch;
use crate::api::{Context, Error};

/// Fails unless the local batch at `base_offset` is an earlier attempt of this request.
pub(super) async fn check_local(
    context: &Context,
    checked: &ValidatedRequest,
    base_offset: u64,
) -> Result<(), Error> {
    let handle = context.node().replica(checked.target.log).ok_or(Error::OutcomeUnknown)?;
    let stored = match context.read_cold(move || read_batch(&handle, base_offset)).await? {
        // Retention has deleted the batch, so there is nothing to compare.
        Err(FetchError::OutOfRange { log_start, .. }) if base_offset < log_start => None,
        // The producer must not depend on the bucket.
        Err(FetchError::Archived(_)) => None,
        // After a failed read, this error makes the client retry.
        read => read.map_err(|_| Error::OutcomeUnknown)?,
    };
    compare(context, checked, base_offset, stored.map(stored_batch)).await
}

/// Returns the time at which the leader has appended the batch with an offset, if this node has
/// that batch.
pub(crate) async fn append_time_ms(context: &Context, log: LogId, offset: u64) -> Option<i64> {
    let handle = context.node().replica(log)?;
    let stored = context.read_cold(move || read_batch(&handle, offset)).await.ok()?.ok()??;
    Some(stored.header.append_time_ms)
}

/// Reads the batch with an offset, also if it is in or behind an open transaction.
fn read_batch(handle: &Handle, offset: u64) -> Result<Option<Entry>, FetchError> {
    let reader = handle.reader();
    let index = match reader.index_of_offset(offset, Access::Blocking) {
        Err(storage::Error::OffsetOutOfRange { log_start, .. }) if offset < log_start => {
            let compacted = handle.fetch(offset..offset + 1, 1, Access::Blocking)?;
            return Ok(compacted.batches.into_iter().next());
        }
        index => index?,
    };
    let mut entries = Vec::new();
    reader.read(index, index, 1, Access::Blocking, &mut entries)?;
    Ok(entries.pop())
}

/// Fails if the stored batch has other records than the request.
async fn compare(
    context: &Context,
    checked: &ValidatedRequest,
    base_offset: u64,
    stored: Option<StoredBatch>,
) -> Result<(), Error> {
    // A batch that is deleted or compacted passes, because a refusal would fail correct retries.
    let Some(stored) = stored else { return Ok(()) };
    if stored.base_offset != base_offset || !stored.compacted.is_empty() {
        return Ok(());
    }
    let payload = checked.batch.payload.clone();
    let bytes = plain_bytes(&stored.batch) + plain_bytes(&payload);
    let is_same = move |_: &mut Scratch| Ok(kafka::have_same_records(&stored.batch, &payload));
    if context.compute(bytes, is_same).await? {
        return Ok(());
    }
    let base_sequence = checked.batch.header.base_sequence;
    Err(RequestError::Rejected(Rejection::SequenceReused { base_sequence, base_offset }).into())
}
