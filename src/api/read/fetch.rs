//! Fetch: reads record batches of one partition, from the local replica if there is one.
//!
//! Any replica can serve a fetch. A replica that lags cannot know whether a missing offset exists,
//! so the leader serves that request. If local records are corrupt, other replicas are tried before
//! the client gets an error.
//!
//! Records from another node take memory in the [read buffer](crate::limits::read_buffer).
//!
//! # Invariants
//! * A leader reports an offset as out of range only after a majority has confirmed its leadership,
//!   because readers react by giving up or restarting elsewhere.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use quipu_engine::partition::{FetchError, Fetched, Handle};
use quipu_engine::storage::{self, Access};
use quipu_protocol::batch::received_bytes;
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{Codec, ErrorReason, FetchRequest, FetchResponse, StoredBatch};
use quipu_protocol::skips;
use quipu_protocol::types::NodeId;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::by_key::KeyRead;
use super::fit::{fit, to_received, to_records};
use crate::context::Route;
use crate::context::lookup::PartitionRef;
use crate::convert::{encoded_bytes, stored_batch};
use crate::counters::add;
use crate::error::BucketError;
use crate::limits::RESPONSE_BYTES_MAX;
use crate::limits::read_buffer::{Disconnect, Space};
use crate::peer::RequestContext;
use crate::{Context, Error};

const BYTES_DEFAULT: u32 = 1 << 20;
const BYTES_MAX: u32 = 3 << 20;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Part of a call's time that is reserved for the response when the call waits for records.
const READ_TIME: Duration = Duration::from_millis(100);
/// Pause while the leader's disk is full or a replica is being opened.
const PAUSE: Duration = Duration::from_millis(20);
/// Time in which a quorum must confirm a leader that lacks the requested offset. Then other
/// replicas are tried.
const CONFIRM_TIME: Duration = Duration::from_secs(3);

/// The parameters of a read, within their limits.
#[derive(Debug, Clone, Copy)]
struct ReadParams {
    target: PartitionRef,
    offset: u64,
    /// See [`FetchRequest::end_offset`].
    end_offset: u64,
    bytes_max: usize,
    /// The time until which the read waits for records.
    wait_until: Instant,
}

/// Serves the Fetch call.
pub async fn serve(
    context: &Context,
    request: FetchRequest,
    call: RequestContext,
    client: &Disconnect,
) -> Result<FetchResponse, Error> {
    if request.stored_batches {
        let from = request.offset;
        let accepts_zstd = request.accepted_codecs.contains(&Codec::Zstd.into());
        let response = fetch_patiently(context, request, call, client).await?;
        if accepts_zstd {
            return Ok(response);
        }
        return to_received(context, response, from, call, client).await;
    }
    let offsets = request.offset..request.end_offset.unwrap_or(u64::MAX);
    let bytes_max = bytes_max(request.max_bytes) as usize;
    let filter = request.key.as_ref().map(|key| Arc::new(Filter::of_key(key)));
    let response = fetch_patiently(context, request, call.for_node(), client).await?;
    to_records(context, response, (offsets, filter), bytes_max, call, client).await
}

/// Like [`fetch`], but waits for records from the bucket as long as the deadline allows.
pub(super) async fn fetch_patiently(
    context: &Context,
    request: FetchRequest,
    call: RequestContext,
    client: &Disconnect,
) -> Result<FetchResponse, Error> {
    let until = wait_until(WAIT_MAX, call);
    loop {
        match fetch(context, request.clone(), call, client).await {
            // A node that has forwarded the request asks again itself.
            Err(error)
                if waits_for_bucket(&error)
                    && call.may_forward
                    && Instant::now() + 2 * PAUSE < until =>
            {
                tokio::time::sleep(PAUSE).await;
            }
            fetched => return fetched,
        }
    }
}

/// Returns true if a read can succeed as soon as the bucket has answered.
pub fn waits_for_bucket(error: &Error) -> bool {
    error.reason() == Some(ErrorReason::BucketUnavailable)
}

/// Returns the stored batches for a fetch request. `client` is the connection of the client that
/// reads the response.
pub async fn fetch(
    context: &Context,
    request: FetchRequest,
    call: RequestContext,
    client: &Disconnect,
) -> Result<FetchResponse, Error> {
    let target = context.target(&request.topic, &request.topic_id, request.partition).await?;
    let params = ReadParams {
        target,
        offset: request.offset,
        end_offset: request.end_offset.unwrap_or(u64::MAX),
        bytes_max: bytes_max(request.max_bytes) as usize,
        wait_until: wait_until(wait_of(&request), call),
    };
    let error = match fetch_local(context, &params, &request).await {
        Ok(response) => {
            return fit(context, response, params.offset, encoded_bytes, call, client).await;
        }
        Err(error) => error,
    };
    if !call.may_forward || !can_try_other_replica(&error) {
        return Err(error);
    }
    let others = others(context, &target, request.leader_only);
    let topic_id = target.topic_id.to_string();
    let accepted_codecs = vec![Codec::Zstd.into()];
    let request = FetchRequest { topic_id, stored_batches: true, accepted_codecs, ..request };
    // A call that waits for records takes no memory before it gets them.
    let reserved = if params.wait_until > Instant::now() {
        None
    } else {
        Some(reserve(context, RESPONSE_BYTES_MAX, call).await?)
    };
    let mut response = fetch_remote(context, &params, &request, call, others, error).await?;
    let bytes = response.batches.iter().map(|batch| batch.payload().len()).sum();
    let mut reserved = match reserved {
        Some(reserved) => reserved,
        None => reserve(context, bytes, call).await?,
    };
    let records = response.batches.iter_mut().map(StoredBatch::payload_mut);
    reserved.split(bytes).hold(records, client);
    Ok(response)
}

async fn reserve(context: &Context, bytes: usize, call: RequestContext) -> Result<Space, Error> {
    let reserved = timeout_at(call.deadline, context.read_buffer().reserve(bytes)).await;
    reserved.map_err(|_| Error::Overloaded)
}

/// Returns the requested wait time.
pub fn wait_of(request: &FetchRequest) -> Duration {
    Duration::from_millis(request.max_wait_ms.into()).min(WAIT_MAX)
}

/// Returns the time until which a read waits, so that the response arrives before the deadline.
fn wait_until(wait: Duration, call: RequestContext) -> Instant {
    let latest = call.deadline.checked_sub(READ_TIME).unwrap_or(call.deadline);
    latest.min(Instant::now() + wait)
}

/// Returns the size of a read for the `max_bytes` of a request.
pub fn bytes_max(limit: u32) -> u32 {
    match limit {
        0 => BYTES_DEFAULT,
        limit => limit.min(BYTES_MAX),
    }
}

/// Returns true if another replica may be able to serve the request.
fn can_try_other_replica(error: &Error) -> bool {
    let is_failed_disk = error.reason() == Some(ErrorReason::StorageFailed);
    // Otherwise, each replica would load the same records.
    let is_loading = matches!(error, Error::Bucket(BucketError::Loading))
        || (waits_for_bucket(error) && !matches!(error, Error::Bucket(_)));
    (error.effect() == Effect::NotApplied && !is_loading) || error.is_damage() || is_failed_disk
}

/// Returns the nodes that may be able to serve the request, the leader first.
fn others(context: &Context, target: &PartitionRef, from_leader: bool) -> Vec<NodeId> {
    let node = context.node();
    let leader = node.leader_of(target.log).map(|leader| leader.node);
    let mut others: Vec<NodeId> = leader.into_iter().collect();
    if !from_leader {
        others.extend(node.replica_nodes(target.log));
    }
    let mut seen = Vec::new();
    others.retain(|other| {
        let is_new = *other != node.id() && !seen.contains(other);
        seen.push(*other);
        is_new
    });
    others
}

/// Forwards a fetch to the nodes in `others`, one after the other, and returns the first response.
/// `error` is the reason why the local replica has not served the fetch. The error of another node
/// replaces it, unless it reports local corruption.
async fn fetch_remote(
    context: &Context,
    params: &ReadParams,
    request: &FetchRequest,
    call: RequestContext,
    others: Vec<NodeId>,
    mut error: Error,
) -> Result<FetchResponse, Error> {
    for node in others {
        // All attempts share one wait time, so each node gets only the rest of it.
        let left = params.wait_until.saturating_duration_since(Instant::now());
        let max_wait_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        let request = FetchRequest { max_wait_ms, ..request.clone() };
        match timeout_at(call.deadline, context.forward(node, request, call)).await {
            Ok(Ok(response)) => return Ok(response),
            // Local corruption is more important than the failure of another node.
            Ok(Err(_)) if error.is_damage() => {}
            Ok(Err(other)) => error = other,
            Err(_) => return Err(error),
        }
        // An error without a reason is a failure of that node or of the connection to it, so the
        // next node may still answer.
        if !can_try_other_replica(&error) && error.reason().is_some() {
            return Err(error);
        }
    }
    Err(error)
}

/// Reads from the local replica, and waits for records if there are none.
async fn fetch_local(
    context: &Context,
    params: &ReadParams,
    request: &FetchRequest,
) -> Result<FetchResponse, Error> {
    let log = params.target.log;
    loop {
        let handle = match (context.route(log, None), request.leader_only) {
            (Route::Local(handle), _) => handle,
            (_, true) => return Err(context.not_leader(log)),
            (_, false) => context.node().replica(log).ok_or_else(|| context.not_leader(log))?,
        };
        let has_offset = params.offset <= handle.status().high_watermark;
        if !(handle.is_leader() || has_offset && handle.committed().has_latest_records()) {
            return Err(context.not_leader(log));
        }
        // Another leader may have the offset. The client would give up, or begin again elsewhere.
        if !has_offset && !matches!(timeout(CONFIRM_TIME, handle.read_index()).await, Ok(Ok(_))) {
            return Err(Error::NoLeader);
        }
        let bucket_wait = params.wait_until.saturating_duration_since(Instant::now()).max(PAUSE);
        let ReadParams { offset, end_offset, bytes_max, .. } = *params;
        let (fetched, scanned_bytes) = match &request.key {
            Some(key) => {
                let needs_only_last = request.needs_only_last;
                let handle = &handle;
                let by_key =
                    KeyRead { context, handle, key, needs_only_last, bytes_max, bucket_wait };
                Box::pin(by_key.read(offset..end_offset)).await?
            }
            None => (read(context, &handle, offset..end_offset, bytes_max, bucket_wait).await?, 0),
        };
        let is_late = Instant::now() >= params.wait_until;
        // Without batches, the client continues after records that are not shown.
        let has_more = fetched.next_offset > params.offset;
        if has_more || is_late || context.is_draining() {
            return Ok(FetchResponse {
                scanned_bytes,
                ..respond(context, params, &handle, &fetched)
            });
        }
        tokio::select! {
            _ = timeout_at(params.wait_until, wait_for_more(&handle, params.offset)) => {}
            () = context.draining() => {}
        }
    }
}

/// Waits until there may be records to read.
async fn wait_for_more(handle: &Handle, offset: u64) {
    let is_known = handle.status().high_watermark > offset;
    // The offset is committed but not readable yet: the disk is full, or the replica has stopped.
    if is_known || handle.wait_for_offset(offset).await <= offset {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Reads from the disk or from the bucket. Records from the bucket that take longer than
/// `bucket_wait` continue to load.
///
/// A read ends before a skip, so that the next one reports the skip. `bytes_max` counts batches as
/// they were received, so that the node's compression does not multiply what a reader has to hold.
pub async fn read(
    context: &Context,
    handle: &Handle,
    offsets: Range<u64>,
    bytes_max: usize,
    bucket_wait: Duration,
) -> Result<Fetched, Error> {
    let offset = offsets.start;
    if offset > handle.status().high_watermark {
        context.check_has_skipped(handle)?;
    }
    let found = read_stored(context, handle, offsets, bytes_max, bucket_wait).await;
    let found = found.map(|fetched| limit_as_received(fetched, bytes_max));
    // The skips are looked up after the read, so that they are not older than the records.
    let status = handle.status();
    if offset >= status.skipped.end {
        return found;
    }
    let Some(skip) = skips::next(&handle.skips().await?, offset) else { return found };
    if offset >= skip.start && status.high_watermark >= skip.end {
        // Even if the log start has passed the skip: this reader has missed no record in it.
        return Ok(Fetched {
            batches: Vec::new(),
            next_offset: skip.end,
            high_watermark: status.high_watermark,
            log_start: handle.log_start(),
            is_skip: true,
        });
    }
    let mut fetched = found?;
    fetched.batches.retain(|batch| batch.header.base_offset < skip.start);
    fetched.next_offset = fetched.next_offset.min(skip.start).max(offset);
    Ok(fetched)
}

/// Keeps the first batch, and those that fit into `bytes_max` bytes with it as they were received.
fn limit_as_received(mut fetched: Fetched, bytes_max: usize) -> Fetched {
    let mut bytes = 0;
    for (count, batch) in fetched.batches.iter().enumerate() {
        bytes += received_bytes(&batch.payload);
        if count > 0 && bytes > bytes_max {
            fetched.next_offset = batch.header.base_offset;
            fetched.batches.truncate(count);
            break;
        }
    }
    fetched
}

async fn read_stored(
    context: &Context,
    handle: &Handle,
    offsets: Range<u64>,
    bytes_max: usize,
    bucket_wait: Duration,
) -> Result<Fetched, Error> {
    let offset = offsets.start;
    let mut fetched = read_local(context, handle, offsets.clone(), bytes_max).await;
    let is_off_the_disk =
        fetched.as_ref().is_err_and(|error| error.log_start().is_some_and(|start| offset < start));
    if is_off_the_disk
        && offset >= handle.status().log_start
        && context.node().state().bucket().is_some()
    {
        // DURABILITY: a replica that lags may not know the objects with these records, and the
        // client would skip them.
        let confirmed = timeout(CONFIRM_TIME, handle.read_index()).await;
        confirmed.ok().and_then(Result::ok).ok_or_else(|| context.not_leader(handle.log()))?;
        fetched = read_local(context, handle, offsets.clone(), bytes_max).await;
    }
    if !matches!(fetched, Err(Error::Fetch(FetchError::Archived(_)))) {
        return fetched;
    }
    let loading = context.bucket().read_archived(handle, offsets, bytes_max);
    let loaded = if bucket_wait.is_zero() {
        loading.now_or_never()
    } else {
        timeout(bucket_wait, loading).await.ok()
    };
    Ok(loaded.unwrap_or(Err(BucketError::Loading))?)
}

/// Reads from memory if possible, otherwise on a thread that may wait for a disk.
async fn read_local(
    context: &Context,
    handle: &Handle,
    offsets: Range<u64>,
    bytes_max: usize,
) -> Result<Fetched, Error> {
    let offset = offsets.start;
    match handle.fetch(offsets.clone(), bytes_max, Access::NonBlocking) {
        Err(FetchError::Storage(storage::Error::WouldBlock)) => {
            let handle = handle.clone();
            let read = move || handle.fetch(offsets, bytes_max, Access::Blocking);
            context.read_cold(read).await?.map_err(|error| map_retention_race(error, offset))
        }
        read => read.map_err(|error| map_retention_race(error, offset)),
    }
}

/// Converts the error of a read that retention overtook.
fn map_retention_race(error: FetchError, requested: u64) -> Error {
    match error {
        FetchError::Storage(storage::Error::OffsetOutOfRange { log_start, log_end, .. }) => {
            FetchError::OutOfRange { requested, log_start, high_watermark: log_end }.into()
        }
        // Retention deleted the segment between the look-up and the read. A retry sees the new log
        // start.
        FetchError::Storage(storage::Error::IndexOutOfRange { .. }) => Error::Overloaded,
        error => error.into(),
    }
}

/// Builds the response from the batches that fit into one message, and counts them in the metrics.
/// The response has only stored batches: `serve` converts them to single records if necessary.
fn respond(
    context: &Context,
    params: &ReadParams,
    handle: &Handle,
    fetched: &Fetched,
) -> FetchResponse {
    let (batches, next_offset) = take_up_to(fetched, RESPONSE_BYTES_MAX);
    let bytes = batches.iter().map(|batch| received_bytes(batch.payload()) as u64).sum();
    let records = batches.iter().map(|batch| u64::from(batch.record_count)).sum();
    count_read(context, params.target.topic().uuid(), batches.len() as u64, bytes, records);
    FetchResponse {
        topic_id: params.target.topic_id.to_string(),
        records: Vec::new(),
        batches,
        next_offset,
        high_watermark: fetched.high_watermark,
        log_start_offset: fetched.log_start,
        is_skip: fetched.is_skip,
        compacted_end: handle.reader().compacted_end(),
        scanned_bytes: 0,
    }
}

/// Counts the batches that a client reads.
pub(crate) fn count_read(context: &Context, topic: Uuid, batches: u64, bytes: u64, records: u64) {
    let counters = context.counters();
    add(&counters.batches_out, batches);
    add(&counters.bytes_out, bytes);
    add(&counters.records_out, records);
    let topic = counters.topic(topic);
    add(&topic.bytes_out, bytes);
    add(&topic.records_out, records);
}

/// Returns the batches that fit into `bytes_max` bytes, at least one, and the next offset.
pub(crate) fn take_up_to(fetched: &Fetched, bytes_max: usize) -> (Vec<StoredBatch>, u64) {
    let mut batches = Vec::with_capacity(fetched.batches.len());
    let mut bytes = 0;
    for entry in &fetched.batches {
        let batch = stored_batch(entry.clone());
        bytes += encoded_bytes(&batch);
        if bytes > bytes_max && !batches.is_empty() {
            return (batches, entry.header.base_offset);
        }
        batches.push(batch);
    }
    (batches, fetched.next_offset)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quipu_engine::storage::{Entry, Kind};

    use super::*;

    fn entry(base_offset: u64, len: usize) -> Entry {
        let payload = Bytes::from(vec![0; len]);
        Entry::new(Kind::Records, base_offset + 1, 1, payload, 0).with_records(base_offset, 1)
    }

    fn fetched(lens: &[usize]) -> Fetched {
        let batches: Vec<Entry> =
            lens.iter().enumerate().map(|(n, len)| entry(n as u64, *len)).collect();
        let next_offset = lens.len() as u64;
        Fetched { batches, next_offset, high_watermark: next_offset, ..Fetched::default() }
    }

    #[test]
    fn bytes_are_clamped() {
        assert_eq!(bytes_max(0), 1 << 20);
        assert_eq!(bytes_max(1), 1);
        assert_eq!(bytes_max(u32::MAX), 3 << 20);
    }

    #[test]
    fn an_answer_holds_what_fits_but_one_batch_at_least() {
        let (batches, next_offset) = take_up_to(&fetched(&[100, 100, 100]), 250);
        assert_eq!((batches.len(), next_offset), (2, 2));
        let (batches, next_offset) = take_up_to(&fetched(&[1000, 1]), 250);
        assert_eq!((batches.len(), next_offset), (1, 1));
        let (batches, next_offset) = take_up_to(&fetched(&[1, 1]), 250);
        assert_eq!((batches.len(), next_offset), (2, 2));
    }

    #[test]
    fn many_small_batches_do_not_make_an_answer_too_large() {
        use prost::Message as _;
        let (batches, next_offset) = take_up_to(&fetched(&[10; 200_000]), RESPONSE_BYTES_MAX);
        assert_eq!(next_offset, batches.len() as u64);
        let response = FetchResponse { batches, next_offset, ..FetchResponse::default() };
        assert!(response.encoded_len() <= RESPONSE_BYTES_MAX + 16);
        assert!(next_offset > 10_000);
    }
}
