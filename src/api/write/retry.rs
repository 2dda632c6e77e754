//! Tells a retry from another batch with the same message id or Kafka sequence number.
//!
//! A partition recognizes the retry of a gRPC producer by its checksum. Other retries can differ in
//! their times and encoding, so the partition compares only the id or the number. But applications
//! reuse ids by mistake, and kafkajs gives the sequence number of a failed batch to its next batch.
//!
//! DURABILITY: the node would then acknowledge records that it does not have. So the leader's node
//! compares the records before it acknowledges a duplicate. If the stored records are gone, the
//! [`content_crc`] that the partition keeps with a message id decides. A Kafka batch then passes,
//! unless the client may be kafkajs.

use quipu_engine::partition::{FetchError, Handle, Rejection, RequestError};
use quipu_engine::storage::{self, Access, Entry};
use quipu_protocol::batch::{Scratch, Verified, kafka, plain_bytes};
use quipu_protocol::proto::v1::{FetchRequest, StoredBatch};
use quipu_protocol::types::LogId;

use super::produce::ValidatedRequest;
use crate::context::Route;
use crate::convert::stored_batch;
use crate::limits::read_buffer::Disconnect;
use crate::peer::RequestContext;
use crate::read::fetch::fetch;
use crate::{Context, Error, PartitionRef};

/// Fails unless the local batch at `base_offset` is an earlier attempt of this request.
pub(super) async fn check_local(
    context: &Context,
    checked: &ValidatedRequest,
    base_offset: u64,
) -> Result<(), Error> {
    let handle = context.node().replica(checked.target.log).ok_or(Error::OutcomeUnknown)?;
    match read_local(context, handle, base_offset).await? {
        Some(stored) if is_whole(&stored, base_offset) => compare(context, checked, stored).await,
        // A deleted or compacted batch passes, because a refusal would fail correct retries.
        _ => Ok(()),
    }
}

/// Like [`check_local`], but also fails if the batch is deleted or compacted. This check runs on
/// the node of the connection, because a leader on another node does not know the client.
pub(super) async fn check_strictly(
    context: &Context,
    checked: &ValidatedRequest,
    base_offset: u64,
    call: RequestContext,
) -> Result<(), Error> {
    let stored = if let Route::Local(handle) = context.route(checked.target.log, None) {
        read_local(context, handle, base_offset).await?
    } else {
        let forwarded = checked.to_forward();
        let request = FetchRequest {
            topic: forwarded.topic,
            topic_id: forwarded.topic_id,
            partition: checked.target.partition,
            offset: base_offset,
            max_bytes: 1,
            leader_only: true,
            ..FetchRequest::default()
        };
        match fetch(context, request, call.for_node(), &Disconnect::new()).await {
            // Nothing is deleted from the high watermark on, so the leader has compared the batch.
            Ok(found) if found.high_watermark <= base_offset => return Ok(()),
            Ok(found) if found.next_offset > base_offset => found.batches.into_iter().next(),
            Err(error) if error.log_start().is_some() => None,
            // The batch is not readable now, and this error makes the client retry.
            _ => return Err(Error::OutcomeUnknown),
        }
    };
    match stored {
        Some(stored) if is_whole(&stored, base_offset) => compare(context, checked, stored).await,
        // The outcome is unknown, but kafkajs would retry forever after `OutcomeUnknown`.
        _ => Err(sequence_reused(checked, base_offset)),
    }
}

/// Reads the batch at `base_offset`, or after compaction a later batch, from the disk of this node.
async fn read_local(
    context: &Context,
    handle: Handle,
    base_offset: u64,
) -> Result<Option<StoredBatch>, Error> {
    let stored = match context.read_cold(move || read_batch(&handle, base_offset)).await? {
        // Retention has deleted the batch, so there is nothing to compare.
        Err(FetchError::OutOfRange { log_start, .. }) if base_offset < log_start => None,
        // The producer must not depend on the bucket.
        Err(FetchError::Archived(_)) => None,
        // After a failed read, this error makes the client retry.
        read => read.map_err(|_| Error::OutcomeUnknown)?,
    };
    Ok(stored.map(stored_batch))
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

/// Returns true if this is the batch at `base_offset`, with all of its records.
fn is_whole(stored: &StoredBatch, base_offset: u64) -> bool {
    stored.base_offset == base_offset && stored.compacted.is_empty()
}

/// Fails if the stored batch has other records than the request.
async fn compare(
    context: &Context,
    checked: &ValidatedRequest,
    stored: StoredBatch,
) -> Result<(), Error> {
    let base_offset = stored.base_offset;
    let payload = checked.batch.payload.clone();
    let bytes = plain_bytes(&stored.batch) + plain_bytes(&payload);
    // An application that sends a message again can give it other headers, such as a new trace.
    let is_from_kafka = checked.is_from_kafka();
    let is_same =
        move |_: &mut Scratch| Ok(kafka::have_same_records(&stored.batch, &payload, is_from_kafka));
    if context.compute(bytes, is_same).await? {
        Ok(())
    } else if is_from_kafka {
        Err(sequence_reused(checked, base_offset))
    } else {
        Err(id_reused(checked, base_offset))
    }
}

/// Returns the checksum of the keys and values of a batch. Partitions store it, so it must never
/// change.
pub(super) fn content_crc(batch: &Verified<'_>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for record in batch.records() {
        hash_fields(&mut hasher, [record.key, record.value]);
    }
    hasher.finalize()
}

/// Adds fields to a checksum, each after its length.
pub(crate) fn hash_fields<const N: usize>(
    hasher: &mut crc32fast::Hasher,
    fields: [Option<&[u8]>; N],
) {
    for field in fields {
        hasher.update(&field.map_or(u32::MAX, |bytes| bytes.len() as u32).to_le_bytes());
        hasher.update(field.unwrap_or_default());
    }
}

pub(super) fn id_reused(checked: &ValidatedRequest, base_offset: u64) -> Error {
    let PartitionRef { topic_id, partition, .. } = checked.target;
    Error::MessageIdReused { topic_id, partition, base_offset }.not_stored()
}

fn sequence_reused(checked: &ValidatedRequest, base_offset: u64) -> Error {
    let base_sequence = checked.batch.header.base_sequence;
    RequestError::Rejected(Rejection::SequenceReused { base_sequence, base_offset }).into()
}
