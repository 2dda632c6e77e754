//! Reads records of many partitions in turn, as they arrive.
//!
//! It reads from the local replica or through another node, as far as the credit allows. A
//! partition that is unreadable or remote delays no other partition. The credit is used when the
//! records are sent.
//!
//! # Invariants
//! * A filter skips records only if metadata obtained after reading them still contains that
//!   filter. Otherwise, a replaced filter could skip wanted records.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::partition::Handle;
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{FetchRequest, FetchResponse, StoredBatch};
use quipu_protocol::skips;
use quipu_protocol::types::Id;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::context::lookup::PartitionRef;
use crate::convert::parse_filter;
use crate::counters::add;
use crate::limits::quota::Throttle;
use crate::limits::read_buffer::Disconnect;
use crate::peer::{CallSource, RequestContext};
use crate::read::fetch;
use crate::read::position::check_tombstones;
use crate::{Context, Error, Freshness};

/// Approximate size of a message with records, in bytes.
const MESSAGE_BYTES: u32 = 1 << 20;
/// Maximum number of concurrent reads.
const READS_MAX: usize = 4;
/// Wait time of a fetch from another node.
const REMOTE_WAIT: Duration = Duration::from_secs(5);
/// Interval at which a wait for the local replica checks that the replica can follow its leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of checks after which the leader is asked although the replica seems to work.
const CHECKS_MAX: u32 = 12;
/// Pause before a partition is read again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Pause between two reads of a partition whose records come from the bucket.
const BUCKET_POLL: Duration = Duration::from_millis(20);
/// Time after which an unreadable partition is an error.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The position of a partition's reader, and the bounds of its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    /// The next offset to read.
    pub(super) next_offset: u64,
    /// First offset that is not replicated to a majority, as of the last response.
    pub(super) high_watermark: u64,
    /// First offset that can be read, as of the last response.
    pub(super) log_start_offset: u64,
    /// The offset at which reading ends. `None` to wait for new records forever.
    pub(super) end_offset: Option<u64>,
    /// True if the reader asked for the latest end, and so expects a record for each key.
    pub(super) expects_all_keys: bool,
    /// See `Assignment.reading_since_ms`.
    pub(super) reading_since_ms: u64,
    /// The offset before which tombstones were missing when the stream began. `None` for a group,
    /// whose tombstones stay until it has read them.
    pub(super) tombstones_deleted_before: Option<u64>,
}

impl Position {
    /// Continues at an offset, but not after the end.
    fn advance_to(&mut self, offset: u64) {
        self.next_offset = offset.min(self.end_offset.unwrap_or(u64::MAX));
    }

    fn is_at_end(&self) -> bool {
        self.end_offset.is_some_and(|end| self.next_offset >= end)
    }
}

/// The result of a partition's turn.
#[derive(Debug)]
pub(super) enum FetchEvent {
    /// Records.
    Data {
        /// The name of the topic.
        topic: String,
        /// The index of the partition.
        partition: u32,
        /// The batches, in order.
        batches: Vec<StoredBatch>,
        /// The offset at which the read began. The first batch may begin before it.
        from_offset: u64,
        /// The filter that the records still have to pass.
        filter: Option<Arc<Filter>>,
        /// The position after these batches.
        position: Position,
    },
    /// Records were deleted before they were read, or the partition has skipped offsets.
    Gap {
        /// The first missing offset.
        from_offset: u64,
        /// The offset at which reading continues.
        to_offset: u64,
        is_skip: bool,
        /// True if the reader was already inside the skip.
        follows_lost_records: bool,
    },
    /// The partition cannot be read, permanently or for too long. It is not read again.
    Failed(Error),
}

/// The state of a partition's reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadState {
    /// In the queue of partitions that may have records.
    Ready,
    /// A read is running.
    Read,
    /// Waiting for new records.
    Wait,
    /// The partition failed.
    Failed,
}

/// A partition of a fetcher.
#[derive(Debug)]
struct PartitionReader {
    topic: String,
    target: PartitionRef,
    position: Position,
    at: ReadState,
    is_paused: bool,
    /// True while the local replica cannot follow the leader, for example because its disk is full.
    reads_leader: bool,
    /// The time of the first error since the last successful read.
    failing_since: Option<Instant>,
    /// Ends the wait for records when the partition is removed or rewound.
    waits: Option<oneshot::Sender<()>>,
}

/// Records, with the filter of the group.
type Found = (FetchResponse, Option<Filter>);

/// A running read: the partition's key, its part of the credit, and the result.
type Read = BoxFuture<'static, (u64, u32, Result<Found, Error>)>;
/// A running wait for new records. When it ends, the partition may have new records. The output is
/// the partition's key, and the new value of [`PartitionReader::reads_leader`].
type Wait = BoxFuture<'static, (u64, bool)>;

/// Reads partitions. Each has a key that the owner chose and never uses again.
///
/// * A partition has at most one running read, so that its records arrive in order.
/// * `reserved` is the part of the credit that running reads may use.
pub(super) struct MultiFetcher {
    context: Context,
    origin: CallSource,
    client: Disconnect,
    throttle: Throttle,
    /// The group whose filters apply.
    pub(super) group: Option<Id>,
    /// The only key whose batches are needed.
    pub(super) key: Option<Bytes>,
    parts: BTreeMap<u64, PartitionReader>,
    ready: VecDeque<u64>,
    reading: FuturesUnordered<Read>,
    waiting: FuturesUnordered<Wait>,
    /// Bytes that may be sent. Negative after a message that was larger than the remaining credit.
    credit: i64,
    reserved: i64,
    /// True if there are records and no credit for them.
    is_stalled: bool,
}

impl MultiFetcher {
    /// Creates a fetcher without partitions. `credit` is the number of bytes that may be sent
    /// before the client gives more. `client` is the connection that reads the records, and
    /// `throttle` applies the quota of its user.
    pub(super) fn new(
        context: Context,
        origin: CallSource,
        credit: i64,
        client: Disconnect,
        throttle: Throttle,
    ) -> Self {
        Self {
            context,
            origin,
            client,
            throttle,
            group: None,
            key: None,
            is_stalled: false,
            parts: BTreeMap::new(),
            ready: VecDeque::new(),
            reading: FuturesUnordered::new(),
            waiting: FuturesUnordered::new(),
            credit,
            reserved: 0,
        }
    }

    /// Returns the remaining credit.
    pub(super) fn credit(&self) -> i64 {
        self.credit
    }

    pub(super) fn add_credit(&mut self, bytes: u32) {
        self.credit = self.credit.saturating_add(i64::from(bytes));
        self.is_stalled &= self.credit <= 0;
    }

    /// Uses credit for a message that is sent.
    pub(super) fn use_credit(&mut self, bytes: u32) {
        self.credit -= i64::from(bytes);
    }

    /// Returns true if `has_records` is true and there is no credit for them. Counts the first
    /// time.
    pub(super) fn is_stalled(&mut self, has_records: bool) -> bool {
        let is_stalled = has_records && self.credit <= 0;
        if is_stalled && !std::mem::replace(&mut self.is_stalled, true) {
            add(&self.context.counters().credit_stalls, 1);
        }
        is_stalled
    }

    /// Returns true if no partition is left to read.
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Adds a partition under a new key. The partition is removed when it has reached its end.
    pub(super) fn add(
        &mut self,
        key: u64,
        topic: String,
        target: PartitionRef,
        position: Position,
    ) {
        if position.is_at_end() {
            return;
        }
        let part = PartitionReader {
            topic,
            target,
            position,
            at: ReadState::Ready,
            is_paused: false,
            reads_leader: false,
            failing_since: None,
            waits: None,
        };
        let before = self.parts.insert(key, part);
        assert!(before.is_none(), "the key {key} was used before");
        self.ready.push_back(key);
    }

    /// Removes a partition. The result of a running read is dropped.
    pub(super) fn remove(&mut self, key: u64) {
        self.parts.remove(&key);
        self.ready.retain(|ready| *ready != key);
    }

    /// Reads a partition again from an offset of its last event, after the other partitions that
    /// have records.
    pub(super) fn rewind(&mut self, key: u64, offset: u64) {
        let Some(part) = self.parts.get_mut(&key) else { return };
        assert_ne!(part.at, ReadState::Read, "a running read would move the position of {key}");
        part.position.next_offset = offset;
        // This ends a wait for new records.
        part.waits = None;
    }

    /// Pauses or resumes a partition.
    pub(super) fn pause(&mut self, key: u64, is_paused: bool) {
        let Some(part) = self.parts.get_mut(&key) else { return };
        let was_paused = std::mem::replace(&mut part.is_paused, is_paused);
        // The partition may still be in the queue.
        if was_paused && !is_paused && !self.ready.contains(&key) {
            self.enqueue(key);
        }
    }

    /// Returns the position of each partition.
    pub(super) fn positions(&self) -> impl Iterator<Item = (u64, Position)> {
        self.parts.iter().map(|(key, part)| (*key, part.position))
    }

    /// Waits for the next event of a partition.
    ///
    /// Cancel safe: reads that have begun continue with the next call.
    pub(super) async fn next(&mut self) -> (u64, FetchEvent) {
        loop {
            self.start_reads();
            self.is_stalled(!self.ready.is_empty());
            tokio::select! {
                Some((key, reserved, found)) = self.reading.next() => {
                    self.reserved -= i64::from(reserved);
                    if let Some(event) = self.complete(key, found) {
                        return (key, event);
                    }
                }
                Some((key, reads_leader)) = self.waiting.next() => {
                    self.wake(key, reads_leader);
                }
                else => std::future::pending().await,
            }
        }
    }

    fn enqueue(&mut self, key: u64) {
        let Some(part) = self.parts.get(&key) else { return };
        if !part.is_paused && part.at == ReadState::Ready {
            self.ready.push_back(key);
        }
    }

    /// Starts reads for the partitions at the front of `ready`, as far as `READS_MAX` and the
    /// credit allow. Each read reserves its size, so that concurrent reads do not use the same
    /// credit.
    fn start_reads(&mut self) {
        while self.reading.len() < READS_MAX && self.credit > self.reserved {
            let Some(key) = self.ready.pop_front() else { return };
            let left = u32::try_from(self.credit - self.reserved).unwrap_or(u32::MAX);
            let bytes = left.min(MESSAGE_BYTES).min(self.throttle.read_bytes_max());
            let Some(part) = self.parts.get_mut(&key) else { continue };
            if part.is_paused {
                // `pause` enqueues the partition again when the client resumes it.
                continue;
            }
            part.at = ReadState::Read;
            self.reserved += i64::from(bytes);
            // A read does not wait for new records, because it would hold its credit meanwhile.
            // `wait_for_more` does the waiting.
            let request =
                FetchRequest { key: self.key.clone(), ..request(part, bytes, Duration::ZERO) };
            let context = self.context.clone();
            let client = self.client.clone();
            let call = RequestContext::with_default_timeout(self.origin);
            let group = self.group;
            let PartitionReader { target, position: from, .. } = *part;
            let read = async move {
                let topic = request.topic.clone();
                let found = fetch::fetch(&context, request, call, &client).await?;
                if let Some(known_before) = from.tombstones_deleted_before
                    && found.compacted_end > from.next_offset
                {
                    let reader = (from.reading_since_ms, known_before);
                    check_tombstones(&context, target, from.next_offset, reader, call).await?;
                }
                // The filter is looked up after the read, so that it is not older than the records.
                if let Some(group) = group
                    && !found.batches.is_empty()
                {
                    let filter = current_filter(&context, group, &topic).await?;
                    return Ok((found, filter));
                }
                Ok::<Found, Error>((found, None))
            };
            self.reading.push(Box::pin(read.map(move |found| (key, bytes, found))));
        }
    }

    /// Processes the result of a read. Returns `None` if there is nothing to report.
    fn complete(&mut self, key: u64, found: Result<Found, Error>) -> Option<FetchEvent> {
        let part = self.parts.get_mut(&key)?;
        match found {
            Ok(found) => self.deliver(key, found),
            Err(error) => {
                let from_offset = part.position.next_offset;
                if let Some(to_offset) = error.log_start()
                    && to_offset > from_offset
                {
                    // The next records were deleted, so the reader continues at the log start.
                    part.position.advance_to(to_offset);
                    part.position.log_start_offset = to_offset;
                    part.at = ReadState::Ready;
                    let to_offset = part.position.next_offset;
                    if part.position.is_at_end() {
                        self.remove(key);
                    }
                    self.enqueue(key);
                    return Some(FetchEvent::Gap {
                        from_offset,
                        to_offset,
                        is_skip: false,
                        follows_lost_records: false,
                    });
                }
                self.back_off(key, error)
            }
        }
    }

    /// Advances the position of a partition after a successful read, and schedules its next turn.
    /// Returns `None` if the read has made no progress, or if the partition was removed meanwhile.
    fn deliver(&mut self, key: u64, (found, filter): Found) -> Option<FetchEvent> {
        let part = self.parts.get_mut(&key)?;
        if part.position.expects_all_keys && Some(found.compacted_end) > part.position.end_offset {
            // DURABILITY: records after the end may have replaced unread ones.
            part.at = ReadState::Failed;
            return Some(FetchEvent::Failed(Error::Precondition(format!(
                "compaction of {}/{} has overtaken this read, which could therefore miss keys; \
                 replay again from the reader's position, or raise min.compaction.lag.ms",
                part.topic, part.target.partition
            ))));
        }
        part.failing_since = None;
        let position = &mut part.position;
        // Reads can come from different replicas, and a replica that lags has a lower value.
        position.high_watermark = position.high_watermark.max(found.high_watermark);
        position.log_start_offset = found.log_start_offset;
        // The offsets show the progress, not the batches: a read without batches can have passed
        // records that readers do not get, such as those of aborted transactions.
        if found.next_offset <= position.next_offset {
            self.wait_for_more(key);
            return None;
        }
        let from_offset = position.next_offset;
        position.advance_to(found.next_offset);
        part.at = ReadState::Ready;
        let position = part.position;
        let topic = part.topic.clone();
        let partition = part.target.partition;
        if position.is_at_end() {
            self.remove(key);
        } else if found.next_offset >= found.high_watermark {
            // At the end of the log, another read would find nothing.
            self.wait_for_more(key);
        } else {
            self.enqueue(key);
        }
        if found.is_skip {
            let to_offset = position.next_offset;
            let follows_lost_records = skips::follows_lost_records(from_offset..found.next_offset);
            return Some(FetchEvent::Gap {
                from_offset,
                to_offset,
                is_skip: true,
                follows_lost_records,
            });
        }
        let batches = found.batches;
        let filter = filter.map(Arc::new);
        Some(FetchEvent::Data { topic, partition, batches, from_offset, filter, position })
    }

    /// Retries an unreadable partition later. Returns an error if it has been unreadable for too
    /// long.
    fn back_off(&mut self, key: u64, error: Error) -> Option<FetchEvent> {
        let part = self.parts.get_mut(&key)?;
        let reads_leader = part.reads_leader;
        if fetch::waits_for_bucket(&error) {
            // The stream stays open however long the bucket is down, because its other partitions
            // may not need the bucket.
            part.failing_since = None;
            self.wait(key, sleep(BUCKET_POLL).map(move |()| reads_leader));
            return None;
        }
        let is_permanent = error.effect() == Effect::Final;
        let since = *part.failing_since.get_or_insert_with(Instant::now);
        if is_permanent || since.elapsed() > READ_TIMEOUT {
            part.at = ReadState::Failed;
            return Some(FetchEvent::Failed(error));
        }
        self.wait(key, sleep(RETRY_DELAY).map(move |()| reads_leader));
        None
    }

    /// Enqueues the partition again when it has more records.
    fn wait_for_more(&mut self, key: u64) {
        let Some(part) = self.parts.get(&key) else { return };
        let offset = part.position.next_offset;
        let context = self.context.clone();
        let origin = self.origin;
        let reads_leader = part.reads_leader;
        let local = self.context.node().replica(part.target.log);
        // A reader that has switched to the leader returns to the local replica once that replica
        // has caught up.
        if let Some(handle) = local
            && (!reads_leader || handle.status().high_watermark >= offset)
        {
            let request = FetchRequest { leader_only: true, ..request(part, 1, Duration::ZERO) };
            return self.wait(key, wait_for_replica(context, handle, request, origin));
        }
        let request = request(part, 1, REMOTE_WAIT);
        let client = self.client.clone();
        self.wait(key, async move {
            let call = RequestContext::with_default_timeout(origin);
            // The response is dropped: the partition is read again, with the current credit.
            if fetch::fetch(&context, request, call, &client).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
            reads_leader
        });
    }

    /// Keeps a partition out of `ready` until the future `until` resolves with the new value of
    /// `reads_leader`. The wait ends early if the partition is removed or rewound.
    fn wait(&mut self, key: u64, until: impl Future<Output = bool> + Send + 'static) {
        let Some(part) = self.parts.get_mut(&key) else { return };
        part.at = ReadState::Wait;
        // Nothing is ever sent on this channel. `removed` resolves when `part.waits` is dropped.
        let (waits, removed) = oneshot::channel();
        part.waits = Some(waits);
        let did_read_leader = part.reads_leader;
        self.waiting.push(Box::pin(async move {
            let reads_leader = tokio::select! {
                reads_leader = until => reads_leader,
                _ = removed => did_read_leader,
            };
            (key, reads_leader)
        }));
    }

    fn wake(&mut self, key: u64, reads_leader: bool) {
        let Some(part) = self.parts.get_mut(&key) else { return };
        part.reads_leader = reads_leader;
        part.at = ReadState::Ready;
        self.enqueue(key);
    }
}

/// Returns the filter of a group for records that were just read.
///
/// DURABILITY: the metadata of this node can lag. A replaced filter would skip records that were
/// stored after its replacement, so a filter is used only after the newest metadata has confirmed
/// it.
async fn current_filter(
    context: &Context,
    group: Id,
    topic: &str,
) -> Result<Option<Filter>, Error> {
    let text_in = |state: Arc<State>| {
        let unknown = || Rejection::UnknownGroup(group.uuid().to_string());
        let subscription = state.groups().get(group).ok_or_else(unknown)?.subscription(topic);
        Ok::<_, Error>(subscription.map_or_default(|found| found.filter.clone()))
    };
    if text_in(context.node().state())?.is_empty() {
        return Ok(None);
    }
    parse_filter(&text_in(context.state(Freshness::Linearizable).await?)?)
}

/// Waits until the local replica may have more records. Returns true if the leader has some that
/// the replica does not get, because its disk is full or hangs, or it has stopped.
async fn wait_for_replica(
    context: Context,
    handle: Handle,
    request: FetchRequest,
    origin: CallSource,
) -> bool {
    for check in 1.. {
        let waited = timeout(CHECK_INTERVAL, handle.wait_for_offset(request.offset)).await;
        if let Ok(high_watermark) = waited {
            // The replica has stopped, or its disk is full while the others commit records.
            if high_watermark.min(handle.reader().log_end_offset()) <= request.offset {
                sleep(RETRY_DELAY).await;
            }
            return false;
        }
        let node = context.node();
        let is_stalled = node.partition_shards().is_full(handle.log())
            || node.is_disk_hanging(node.id())
            || handle.is_blocked();
        if handle.is_leader() {
            // No other replica has more records.
            continue;
        }
        if !is_stalled && check % CHECKS_MAX != 0 {
            // A replica that seems to work is compared with its leader only now and then.
            continue;
        }
        let call = RequestContext::with_default_timeout(origin).for_node();
        let found = fetch::fetch(&context, request.clone(), call, &Disconnect::new()).await;
        if found.is_ok_and(|found| !found.batches.is_empty()) {
            return true;
        }
    }
    false
}

/// Returns the request for the next stored batches of a partition. `wait` is the time for which the
/// fetch may wait if there are no new records.
fn request(part: &PartitionReader, max_bytes: u32, wait: Duration) -> FetchRequest {
    FetchRequest {
        topic: part.topic.clone(),
        topic_id: part.target.topic_id.to_string(),
        partition: part.target.partition,
        offset: part.position.next_offset,
        max_bytes,
        max_wait_ms: wait.as_millis() as u32,
        leader_only: part.reads_leader,
        end_offset: part.position.end_offset,
        ..FetchRequest::default()
    }
}
