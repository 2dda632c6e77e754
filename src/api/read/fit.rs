//! Fits records into the messages that a client accepts, and into the form that it has asked for.
//! The default limit of the gRPC libraries is 4 MiB, and a batch can be larger.

use std::ops::Range;
use std::sync::Arc;

use quipu_protocol::batch::{as_received, is_compressed_by_node, plain_bytes};
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::v1::{FetchResponse, StoredBatch};
use tokio::time::timeout_at;

use super::records::{
    Form, HEAD_BYTES, Records, encoded_bytes_as_received, is_to_convert, to_plain,
};
use crate::limits::RESPONSE_BYTES_MAX;
use crate::limits::read_buffer::Disconnect;
use crate::peer::RequestContext;
use crate::{Context, Error};

/// Replaces the batches of a response by their records at `offsets` that pass `filter`, up to about
/// `bytes_max` bytes.
///
/// # Errors
/// [`Error::MessageTooLarge`]; [`Error::Overloaded`].
pub(super) async fn to_records(
    context: &Context,
    mut response: FetchResponse,
    (offsets, filter): (Range<u64>, Option<Arc<Filter>>),
    bytes_max: usize,
    call: RequestContext,
    client: &Disconnect,
) -> Result<FetchResponse, Error> {
    let form = Form::Records { accepted_bytes: call.accepted_bytes };
    let mut records = Records::new(usize::MAX, bytes_max, call.accepted_bytes);
    response.next_offset = response.next_offset.min(offsets.end).max(offsets.start);
    'batches: for stored in std::mem::take(&mut response.batches) {
        let mut plain = vec![stored.clone()];
        if filter.is_some() || is_to_convert(&stored, &offsets, form) {
            let bytes = plain_bytes(stored.payload());
            // A call that has records does not wait for more memory, because other calls wait for
            // the memory that it has.
            let mut reserved = if records.taken.is_empty() {
                let reserved = timeout_at(call.deadline, context.read_buffer().reserve(bytes));
                reserved.await.map_err(|_| Error::Overloaded)?
            } else if let Some(reserved) = context.read_buffer().try_reserve(bytes) {
                reserved
            } else {
                response.next_offset = stored.base_offset;
                break;
            };
            plain =
                to_plain(context, stored, offsets.clone(), (filter.clone(), None)).await?.concat();
            for batch in &mut plain {
                reserved.split(batch.batch.len()).hold([&mut batch.batch], client);
            }
        }
        for mut batch in plain {
            if !records.take_from(&mut batch)? {
                response.next_offset = batch.base_offset;
                break 'batches;
            }
        }
    }
    response.records = records.taken;
    Ok(response)
}

/// Decompresses the batches that a node has compressed, as far as they fit into the response. Their
/// checksums stay the same. `from` is the requested offset.
///
/// # Errors
/// Those of [`fit`], and [`Error::Batch`] if a stored batch is corrupt.
pub(super) async fn to_received(
    context: &Context,
    response: FetchResponse,
    from: u64,
    call: RequestContext,
    client: &Disconnect,
) -> Result<FetchResponse, Error> {
    let mut response =
        fit(context, response, from, encoded_bytes_as_received, call, client).await?;
    let payloads = response.batches.iter().map(StoredBatch::payload);
    let bytes = payloads.filter(|it| is_compressed_by_node(it)).map(|it| plain_bytes(it)).sum();
    if bytes == 0 {
        return Ok(response);
    }
    let reserved = timeout_at(call.deadline, context.read_buffer().reserve(bytes)).await;
    let mut reserved = reserved.map_err(|_| Error::Overloaded)?;
    let client = client.clone();
    let decompressed = context.compute(bytes, move |scratch| {
        for payload in response.batches.iter_mut().map(StoredBatch::payload_mut) {
            if is_compressed_by_node(payload) {
                *payload = as_received(payload, scratch)?;
                reserved.split(payload.len()).hold([payload], &client);
            }
        }
        Ok(response)
    });
    decompressed.await
}

/// Removes batches that do not fit from the end of a response. A first batch that does not fit is
/// split. `from` is the requested offset, and `size` returns the size that a batch will have in the
/// message.
///
/// # Errors
/// [`Error::MessageTooLarge`]; [`Error::Overloaded`].
pub(super) async fn fit(
    context: &Context,
    mut response: FetchResponse,
    from: u64,
    size: fn(&StoredBatch) -> usize,
    call: RequestContext,
    client: &Disconnect,
) -> Result<FetchResponse, Error> {
    let bytes_max = call.accepted_bytes.saturating_sub(HEAD_BYTES);
    let fitting = count_up_to(&response.batches, size, bytes_max);
    if fitting == response.batches.len() {
        return Ok(response);
    }
    if fitting == 0 {
        let stored = response.batches.swap_remove(0);
        let offset = from.max(stored.base_offset);
        let end = stored.base_offset + u64::from(stored.record_count);
        let reserved = context.read_buffer().reserve(plain_bytes(stored.payload()));
        let mut reserved =
            timeout_at(call.deadline, reserved).await.map_err(|_| Error::Overloaded)?;
        let plain = to_plain(context, stored, offset..end, (None, None)).await?;
        response.batches = plain.into_iter().flatten().collect();
        let Some(first) = response.batches.first().map(|first| first.base_offset) else {
            // Compaction has deleted the rest of the batch.
            return Ok(FetchResponse { next_offset: end, ..response });
        };
        let fitting = count_up_to(&response.batches, size, bytes_max.min(RESPONSE_BYTES_MAX));
        if fitting == 0 {
            let max = call.accepted_bytes as u64;
            return Err(Error::MessageTooLarge { offset: first, max });
        }
        response.batches.truncate(fitting);
        let bytes = response.batches.iter().map(|batch| batch.batch.len()).sum();
        let records = response.batches.iter_mut().map(|batch| &mut batch.batch);
        reserved.split(bytes).hold(records, client);
    } else {
        response.batches.truncate(fitting);
    }
    let last = response.batches.last();
    response.next_offset =
        last.map_or(from, |last| last.base_offset + u64::from(last.record_count));
    Ok(response)
}

/// Returns the number of batches that fit into `bytes_max` bytes together.
fn count_up_to(
    batches: &[StoredBatch],
    size: fn(&StoredBatch) -> usize,
    bytes_max: usize,
) -> usize {
    let mut bytes = 0;
    for (count, batch) in batches.iter().enumerate() {
        bytes += size(batch);
        if bytes > bytes_max {
            return count;
        }
    }
    batches.len()
}
