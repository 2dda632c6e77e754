//! Reads record batches of several partitions for Fetch, and waits for records if there are too
//! few.
//!
//! The response has whole batches. The first partition with records returns at least one record,
//! whatever the limits of the client, so that it can always continue.
//!
//! # Invariants
//! * Only the leader reports an offset as out of range, because a lagging follower would make
//!   consumers skip or reread records.

use std::ops::Range;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::TryFutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quipu_api::Error;
use quipu_api::counters::add;
use quipu_api::gate::{Authorized, Gate, PartitionReader, ReadTurn, Replica, to};
use quipu_api::limits::read_buffer::Disconnect;
use quipu_api::read::fetch::waits_for_bucket;
use quipu_engine::partition::Fetched;
use quipu_engine::storage::Entry;
use quipu_protocol::batch::kafka::{
    HEADER_BYTES, Place, producer_codec, put_empty, put_gap, to_kafka,
};
use quipu_protocol::batch::{self, Scratch, plain_bytes, received_bytes, verify_stored};
use quipu_protocol::proto::access::{Need, Object, Permission};
use quipu_protocol::proto::v1::ErrorReason;
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::client::Client;
use super::codec::Bytes;
use super::configs::RecordSettings;
use super::error::{
    self, NONE, NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER, OFFSET_NOT_AVAILABLE,
    REQUEST_TIMED_OUT,
};
use super::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, FetchableTopicResponse, NodeEndpoint,
    PartitionData,
};
use super::metadata::current_leader;
use super::{followers, partition_of, remove_repeated_partitions};
use crate::metadata::find_name;

pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);
pub(super) const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Most bytes of a batch in a response. Larger stored batches are split.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The first version of Fetch whose clients have Zstandard.
const FIRST_WITH_ZSTD: i16 = 10;
/// Pause while committed records are not readable yet.
const PAUSE: Duration = Duration::from_millis(20);

/// The limits of a request.
#[derive(Clone, Copy)]
struct Limits {
    wait_until: Instant,
    bytes_min: usize,
    bytes_max: usize,
}

/// The partitions that a client reads, and the permissions for them.
struct Wanted {
    partitions: Vec<WantedPartition>,
    needs: Vec<Need<'static>>,
}

/// A partition that a client reads.
struct WantedPartition {
    /// Its topic's position in the response.
    topic: usize,
    partition: i32,
    offset: i64,
    bytes_max: usize,
    /// The partition, or an error code.
    reader: Result<PartitionReader, i16>,
    /// The follower on this node, if it may serve the client.
    follower: Option<Replica>,
    /// The follower to which this node, as the leader, sends the client.
    preferred: Option<i32>,
}

/// Removes partitions that a request names again.
pub(super) fn remove_repeated(request: &mut FetchRequest) {
    let key = |topic: &FetchTopic| (topic.topic_id, topic.topic.clone());
    let number = |partition: &FetchPartition| partition.partition;
    remove_repeated_partitions(&mut request.topics, key, |topic| &mut topic.partitions, number);
}

/// Reads the partitions that this node leads, or [follows](followers) in the rack of the client.
/// The others get an error. With `waits_for_memory`, the records wait for memory in the read buffer
/// if there is none.
pub(super) async fn fetch(
    client: Client,
    turn: ReadTurn,
    request: FetchRequest,
    waits_for_memory: bool,
) -> FetchResponse {
    let gate = &client.server.gate;
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let wait_until = Instant::now() + wait.min(WAIT_MAX);
    // At least one record, whatever the client accepts.
    let bytes_max = usize::try_from(request.max_bytes).unwrap_or(0).clamp(1, RESPONSE_BYTES_MAX);
    let bytes_min = usize::try_from(request.min_bytes).unwrap_or(0).min(bytes_max);
    let limits = Limits { wait_until, bytes_min, bytes_max };
    let (wanted, found) = loop {
        let Wanted { partitions, needs } = Wanted::find(&client, turn, &request).await;
        let needs = needs.as_slice();
        tokio::select! {
            found = read_enough(gate, &partitions, limits) => break (partitions, found),
            // The client has lost a permission, and gets an error for the topic.
            _ = client.caller.loses(&needs) => {}
        }
    };
    let response = |topic: &FetchTopic| FetchableTopicResponse {
        topic: topic.topic.clone(),
        topic_id: topic.topic_id,
        partitions: Vec::with_capacity(topic.partitions.len()),
    };
    let mut responses: Vec<_> = request.topics.iter().map(response).collect();
    let mut node_endpoints = Vec::new();
    let disconnect = client.account.disconnect();
    let mut conversion = Conversion {
        gate,
        disconnect,
        has_zstd: client.version >= FIRST_WITH_ZSTD,
        waits_for_memory,
        bytes_left: bytes_max,
        is_empty: true,
    };
    for (wanted, found) in wanted.iter().zip(found) {
        let data = match found {
            Ok(fetched) => conversion.respond(wanted, fetched).await,
            Err(code) => Err(code),
        };
        let data = data.unwrap_or_else(|code| failed(&client, wanted, code, &mut node_endpoints));
        responses[wanted.topic].partitions.push(data);
    }
    FetchResponse { responses, node_endpoints, ..FetchResponse::default() }
}

impl Wanted {
    /// Finds the partitions of a request, and checks that the client may read them.
    async fn find(client: &Client, turn: ReadTurn, request: &FetchRequest) -> Self {
        let gate = &client.server.gate;
        let mut found = Self { partitions: Vec::new(), needs: Vec::new() };
        for (position, topic) in request.topics.iter().enumerate() {
            let allowed = authorize_read(client, &topic.topic, topic.topic_id).await;
            let allowed = allowed.map_err(|error| error::code(gate, &error));
            for partition in &topic.partitions {
                let reader = match &allowed {
                    Ok(topic) => match topic.target(partition_of(partition.partition)).await {
                        Ok(target) => {
                            topic.reader(turn, target).map_err(|it| error::code(gate, &it))
                        }
                        Err(error) => Err(error::code(gate, &error)),
                    },
                    Err(code) => Err(*code),
                };
                let rack = &request.rack_id;
                let mut follower = None;
                let mut preferred = None;
                if !rack.is_empty()
                    && let Ok(reader) = &reader
                {
                    follower = followers::local(client, reader, rack);
                    // A follower cannot serve an offset that even the leader lacks.
                    if let Some(leader) = reader.leader()
                        && followers::has_offset(&leader, partition.fetch_offset)
                    {
                        preferred = followers::preferred(client, reader, rack);
                    }
                }
                found.partitions.push(WantedPartition {
                    follower,
                    preferred,
                    topic: position,
                    partition: partition.partition,
                    offset: partition.fetch_offset,
                    bytes_max: usize::try_from(partition.partition_max_bytes).unwrap_or(0),
                    reader,
                });
            }
            if let Ok(topic) = allowed {
                found
                    .needs
                    .push(Need::new(Permission::Read, Object::Name, topic.name()).into_owned());
            }
        }
        found
    }
}

/// Checks that the client may read the topic with a name or an id.
pub(super) async fn authorize_read(
    client: &Client,
    name: &str,
    id: Uuid,
) -> Result<Authorized<to::Read>, Error> {
    client.caller.authorize(&find_name(client, name.to_owned(), id).await?).await
}

/// Reads all partitions, and waits until they have enough records.
async fn read_enough(
    gate: &Gate,
    wanted: &[WantedPartition],
    limits: Limits,
) -> Vec<Result<Fetched, i16>> {
    loop {
        let mut found = read_all(gate, wanted, limits.bytes_max).await;
        let bytes: usize = found.iter().flatten().map(response_bytes).sum();
        let is_over = Instant::now() >= limits.wait_until || gate.is_draining();
        if is_over || bytes >= limits.bytes_min || !is_worth_waiting(wanted, &found) {
            return found;
        }
        if let Err((n, error)) = wait_for_records(gate, wanted, &found, limits.wait_until).await {
            found[n] = Err(fetch_code(gate, &error));
            return found;
        }
    }
}

/// Returns false if the result of a partition must reach the client now, even with too few bytes.
fn is_worth_waiting(wanted: &[WantedPartition], found: &[Result<Fetched, i16>]) -> bool {
    for (wanted, found) in wanted.iter().zip(found) {
        let Ok(found) = found else { return false };
        if wanted.preferred.is_some() {
            // The client is sent to a follower.
            return false;
        }
        if !found.batches.is_empty() && found.next_offset < found.high_watermark {
            // More records exist. The read has ended at a size limit, or at the end of a segment.
            return false;
        }
        if found.batches.is_empty() && found.next_offset > wanted.offset.unsigned_abs() {
            // The client must continue after records that are not shown.
            return false;
        }
    }
    true
}

/// Estimates the size of some batches in a response. The client gets those that a node has
/// compressed without that compression.
fn response_bytes(fetched: &Fetched) -> usize {
    fetched.batches.iter().map(|batch| received_bytes(&batch.payload)).sum()
}

/// Reads all partitions. Once `bytes_max` bytes are read, only the positions of the others.
async fn read_all(
    gate: &Gate,
    wanted: &[WantedPartition],
    bytes_max: usize,
) -> Vec<Result<Fetched, i16>> {
    let mut bytes_left = bytes_max;
    let mut all = Vec::with_capacity(wanted.len());
    for wanted in wanted {
        let found = match &wanted.reader {
            Ok(reader) => {
                let found = read_one(gate, reader, wanted, bytes_left).await;
                found.map_err(|error| fetch_code(gate, &error))
            }
            Err(code) => Err(*code),
        };
        bytes_left = bytes_left.saturating_sub(found.as_ref().map_or(0, response_bytes));
        all.push(found);
    }
    all
}

/// Returns the code of a failed read. Java stops at the codes of an overloaded or hanging node.
pub(super) fn fetch_code(gate: &Gate, error: &Error) -> i16 {
    match error::code(gate, error) {
        NOT_ENOUGH_REPLICAS | REQUEST_TIMED_OUT => OFFSET_NOT_AVAILABLE,
        code => code,
    }
}

/// Reads up to `bytes_left` bytes of one partition from the replica on this node, without waiting
/// for new records. Returns only the offsets of the log if no bytes are left, if the client is sent
/// to a follower, or if the records have not arrived from the bucket yet.
async fn read_one(
    gate: &Gate,
    reader: &PartitionReader,
    wanted: &WantedPartition,
    bytes_left: usize,
) -> Result<Fetched, Error> {
    let (replica, is_leader) = local_replica(gate, reader, wanted)?;
    // A negative offset becomes one that no log has, so the read fails as out of range.
    let offset = u64::try_from(wanted.offset).unwrap_or(u64::MAX);
    let status = replica.status();
    let nothing = Fetched {
        batches: Vec::new(),
        next_offset: offset,
        high_watermark: status.high_watermark,
        log_start: status.log_start,
        is_skip: false,
    };
    if (bytes_left == 0 || wanted.preferred.is_some())
        && (status.log_start..=status.high_watermark).contains(&offset)
    {
        return Ok(nothing);
    }
    if wanted.offset >= 0 && offset > status.high_watermark {
        // At "out of range", the client resets its offset. But a newer leader may have more
        // records, so a quorum must first confirm that this replica still leads.
        replica.confirm_leadership().await?;
    }
    let read =
        |from| replica.read(from..u64::MAX, wanted.bytes_max.min(bytes_left), Duration::ZERO);
    let mut found = match read(offset).await {
        // Kafka's protocol cannot report a skip, and kafkajs passes one only if records follow.
        Ok(skip) if skip.is_skip => {
            read(skip.next_offset).await.map(|after| Fetched { is_skip: true, ..after })
        }
        found => found,
    };
    if let Some(log_start) = found.as_ref().err().and_then(Error::log_start)
        && is_leader
    {
        // The records in between were deleted before the client read them.
        add(&gate.counters().records_missed, log_start - offset);
        // DURABILITY: groups start a new mirror at offset 0, before its first offset is known. At
        // "out of range", a client would by default skip all records of the mirror.
        if offset == 0 && is_mirror(reader) {
            found = read(log_start).await.map(|after| Fetched { is_skip: true, ..after });
        }
    }
    if found.as_ref().is_err_and(waits_for_bucket) {
        // The other partitions of the request must not wait, and the client must keep its offset.
        return Ok(nothing);
    }
    if !is_leader
        && found.as_ref().is_err_and(|error| error.reason() == Some(ErrorReason::OffsetOutOfRange))
    {
        // Retention has overtaken the read. The leader may still have the records.
        return Err(gate.topology().not_leader(reader.target().log));
    }
    found
}

fn is_mirror(reader: &PartitionReader) -> bool {
    reader.state().topic(reader.target().topic()).is_some_and(|topic| topic.origin().is_some())
}

/// Returns the replica on this node that serves a partition, and true if that replica is the
/// leader.
fn local_replica(
    gate: &Gate,
    reader: &PartitionReader,
    wanted: &WantedPartition,
) -> Result<(Replica, bool), Error> {
    match (reader.leader(), &wanted.follower) {
        (Some(leader), _) => Ok((leader, true)),
        (_, Some(follower)) if followers::has_offset(follower, wanted.offset) => {
            Ok((follower.clone(), false))
        }
        _ => Err(gate.topology().not_leader(reader.target().log)),
    }
}

/// Waits until one of the partitions has more records than `found`.
///
/// # Errors
/// The position of a partition whose next record is missing or damaged, and the error.
async fn wait_for_records(
    gate: &Gate,
    wanted: &[WantedPartition],
    found: &[Result<Fetched, i16>],
    wait_until: Instant,
) -> Result<(), (usize, Error)> {
    let mut waits = FuturesUnordered::new();
    for (n, (wanted, found)) in wanted.iter().zip(found).enumerate() {
        let (Ok(reader), Ok(found)) = (&wanted.reader, found) else { continue };
        let Ok((replica, _)) = local_replica(gate, reader, wanted) else { return Ok(()) };
        waits.push(wait_for_partition(replica, found).map_err(move |error| (n, error)));
    }
    let more = async {
        tokio::select! {
            Some(result) = waits.next() => result,
            () = gate.draining() => Ok(()),
        }
    };
    // At the end of the time, the client gets the records that there are.
    timeout_at(wait_until, more).await.unwrap_or(Ok(()))
}

/// Waits until a partition may have more records than `found`.
async fn wait_for_partition(replica: Replica, found: &Fetched) -> Result<(), Error> {
    let offset = found.next_offset;
    if offset >= found.high_watermark || !found.batches.is_empty() {
        replica.wait_for_offset(found.high_watermark).await;
        return Ok(());
    }
    // The next record is committed, but not readable: the node is loading it from the bucket, or
    // the disk is full.
    match replica.read(offset..offset + 1, 1, WAIT_MAX).await {
        Ok(next) if next.next_offset > offset => {}
        // The node forgets a failed load. The next read would start a new load, and so the client
        // would never get this error.
        Err(error) if error.is_damage() => return Err(error),
        _ => sleep(PAUSE).await,
    }
    Ok(())
}

/// Returns the response for a partition with an error. If another node leads the partition, names
/// that leader and adds its address to `endpoints`, so that the client needs no Metadata request
/// (KIP-951).
fn failed(
    client: &Client,
    wanted: &WantedPartition,
    error_code: i16,
    endpoints: &mut Vec<NodeEndpoint>,
) -> PartitionData {
    let mut current = None;
    if error_code == NOT_LEADER_OR_FOLLOWER
        && let Ok(reader) = &wanted.reader
        && let Some((leader, endpoint)) = current_leader(client, reader.target().log)
    {
        current = Some(leader);
        if !endpoints.contains(&endpoint) {
            endpoints.push(endpoint);
        }
    }
    PartitionData {
        partition_index: wanted.partition,
        error_code,
        high_watermark: -1,
        current_leader: current,
        records: Some(Bytes::new()),
        ..PartitionData::default()
    }
}

/// Converts the records of a response.
struct Conversion<'a> {
    gate: &'a Gate,
    disconnect: &'a Disconnect,
    has_zstd: bool,
    waits_for_memory: bool,
    bytes_left: usize,
    /// True until a partition has returned records.
    is_empty: bool,
}

impl Conversion<'_> {
    /// Creates the response for a partition.
    ///
    /// # Errors
    /// An error code.
    async fn respond(
        &mut self,
        wanted: &WantedPartition,
        fetched: Fetched,
    ) -> Result<PartitionData, i16> {
        let Fetched { next_offset, high_watermark, log_start, .. } = fetched;
        let high_watermark = high_watermark as i64;
        let has_none = next_offset <= wanted.offset.unsigned_abs();
        let records = if has_none || (self.bytes_left == 0 && !self.is_empty) {
            Bytes::new()
        } else {
            let converted = self.convert(wanted, fetched).await;
            converted.map_err(|error| fetch_code(self.gate, &error))?
        };
        Ok(PartitionData {
            partition_index: wanted.partition,
            error_code: NONE,
            high_watermark,
            last_stable_offset: high_watermark,
            log_start_offset: log_start as i64,
            preferred_read_replica: wanted.preferred.unwrap_or(-1),
            records: Some(records),
            ..PartitionData::default()
        })
    }

    /// Converts the stored batches of a partition to Kafka's format, from the offset of the client
    /// on, as far as the size limits allow. The result counts as memory of the read buffer until it
    /// is dropped. Returns no records if that buffer has no room.
    async fn convert(
        &mut self,
        wanted: &WantedPartition,
        fetched: Fetched,
    ) -> Result<Bytes, Error> {
        let Fetched { batches, next_offset: end_offset, is_skip, log_start, .. } = fetched;
        // The first partition with records returns at least one, so that the client can always
        // continue.
        let needs_one = self.is_empty;
        let needed = if needs_one { first_batch_bytes(&batches) } else { 0 };
        let bytes_max = wanted.bytes_max.max(needed).min(self.bytes_left);
        // A read can have passed the requested offset. Its first batch can have deleted records.
        let offsets = wanted.offset.unsigned_abs().max(log_start.min(end_offset))..end_offset;
        // The memory is reserved before it is used. What the records do not need is free again at
        // once. A response that has records does not wait for more memory: others may wait for the
        // memory that it has.
        let buffer = self.gate.read_buffer();
        let space = if self.is_empty && self.waits_for_memory {
            Some(buffer.reserve(bytes_max).await)
        } else {
            buffer.try_reserve(bytes_max)
        };
        let Some(mut space) = space else {
            // The remaining partitions get no bytes either.
            self.bytes_left = 0;
            return Ok(Bytes::new());
        };
        let bytes = batches.iter().map(|batch| plain_bytes(&batch.payload)).sum();
        let settings = wanted
            .reader
            .as_ref()
            .map(|reader| RecordSettings::of(&reader.state(), reader.target().topic_id));
        let shape = Shape {
            bytes_max,
            needs_one,
            has_zstd: self.has_zstd,
            begins_with_skip: is_skip,
            first_epoch: self.gate.topology().first_leader_epoch(),
            settings: settings.unwrap_or_default(),
        };
        let convert = move |scratch: &mut Scratch| convert(&batches, offsets, shape, scratch);
        let converted = self.gate.compute(bytes, convert).await?;
        let Converted { mut records, batch_count, record_count } = converted;
        self.bytes_left = self.bytes_left.saturating_sub(records.len());
        self.is_empty &= records.is_empty();
        if let Ok(reader) = &wanted.reader {
            let bytes = records.len() as u64;
            reader.count_read(batch_count, bytes, record_count);
        }
        space.split(records.len()).hold([&mut records], self.disconnect);
        Ok(records)
    }
}

/// Returns the size of the first batch if it is compressed, and 0 otherwise. Clients accept the
/// whole batch, whatever their limit for a partition. Otherwise, each request would decompress it
/// again.
fn first_batch_bytes(batches: &[Entry]) -> usize {
    let compressed = batches.first().filter(|batch| batch.header.format != 0);
    let summary =
        compressed.and_then(|batch| batch::skim(&batch.payload, &batch::Limits::STORED).ok());
    // In Kafka's format, a record can be a little larger, and large records have a header each.
    summary.map_or(0, |found| {
        let bytes = found.uncompressed_bytes as usize;
        let headers = 2 * bytes / BATCH_BYTES_MAX + 1;
        bytes + 8 * found.record_count as usize + HEADER_BYTES * headers
    })
}

struct Converted {
    records: Bytes,
    batch_count: u64,
    record_count: u64,
}

/// The limits and the format of the records that a client gets from one partition.
#[derive(Clone, Copy, Default)]
struct Shape {
    bytes_max: usize,
    /// True if the client needs at least one record, whatever its size.
    needs_one: bool,
    has_zstd: bool,
    /// True if the offset of the client lies in offsets that the log has skipped after a loss.
    begins_with_skip: bool,
    settings: RecordSettings,
    first_epoch: u64,
}

/// Converts the records with some offsets, as far as they fit.
fn convert(
    batches: &[Entry],
    offsets: Range<u64>,
    Shape { bytes_max, needs_one, has_zstd, begins_with_skip, settings, first_epoch }: Shape,
    scratch: &mut Scratch,
) -> Result<Converted, Error> {
    let bytes: usize = batches.iter().map(|batch| received_bytes(&batch.payload)).sum();
    let mut records = BytesMut::with_capacity(bytes.min(bytes_max));
    let mut next = offsets.start;
    let mut is_complete = true;
    let mut batch_count = 0;
    let mut record_count = 0;
    'all: for batch in batches {
        let header = batch.header;
        let place = Place {
            base_offset: header.base_offset,
            leader_epoch: first_epoch + header.term,
            append_time_ms: header.append_time_ms,
        };
        let verified = verify_stored(&batch.payload, None, header.record_count, scratch)
            .map_err(|_| Error::Unexpected("a stored batch is invalid"))?;
        let format = settings.format(producer_codec(&batch.payload), has_zstd);
        while next < header.end_offset() {
            let end = records.len();
            // The size after compression is not known in advance.
            let is_whole = format.codec != 0 && header.format != 0;
            let left = if is_whole {
                BATCH_BYTES_MAX
            } else {
                bytes_max.saturating_sub(end).min(BATCH_BYTES_MAX)
            };
            let after = to_kafka(&verified, place, format, next, left, &mut records);
            if records.len() > bytes_max && (end > 0 || !needs_one) {
                records.truncate(end);
                is_complete = false;
                break 'all;
            }
            batch_count += 1;
            record_count += after - next.max(header.base_offset);
            next = after;
        }
    }
    if is_complete && next < offsets.end {
        if !settings.is_compacted && !begins_with_skip {
            // Only an aborted transaction can have left this gap.
            put_gap(next..offsets.end, &mut records);
        } else if records.is_empty() {
            // Some clients take the end of a transaction for a record, and this topic may never
            // have had one.
            put_empty(next..offsets.end, &mut records);
        }
    }
    // The memory of the buffer counts as free but for the records.
    if records.len() < records.capacity() / 2 {
        records = BytesMut::from(&records[..]);
    }
    Ok(Converted { records: records.freeze(), batch_count, record_count })
}

#[cfg(test)]
mod tests {
    use quipu_engine::storage::Kind;
    use quipu_protocol::batch::{BatchBuilder, Codec, Record};

    use super::*;

    /// Returns a stored batch with records of 1,000 bytes.
    fn stored(base_offset: u64, count: u32, codec: Codec) -> Entry {
        let mut builder = BatchBuilder::new(batch::Limits::default());
        let record = Record { value: Some(&[7; 1000]), ..Record::default() };
        (0..count).for_each(|_| builder.append(&record).unwrap());
        let payload = builder.build(codec).unwrap();
        Entry::new(Kind::Records, 1, 1, payload, 0).with_records(base_offset, count)
    }

    fn shape(bytes_max: usize, needs_one: bool) -> Shape {
        Shape { bytes_max, needs_one, ..Shape::default() }
    }

    /// Returns the base offset and the record count of each batch.
    fn batches(mut records: &[u8]) -> Vec<(u64, u32)> {
        let mut found = Vec::new();
        while !records.is_empty() {
            let number = |at: usize| u32::from_be_bytes(records[at..at + 4].try_into().unwrap());
            found.push((number(4).into(), number(57)));
            records = &records[12 + number(8) as usize..];
        }
        found
    }

    #[test]
    fn records_before_the_offset_are_left_out() {
        let stored = [stored(0, 10, Codec::Lz4), stored(10, 5, Codec::None)];
        let converted =
            convert(&stored, 7..15, shape(1 << 20, true), &mut Scratch::default()).unwrap();
        assert_eq!(batches(&converted.records), [(7, 3), (10, 5)]);
        assert_eq!((converted.batch_count, converted.record_count), (2, 8));
    }

    /// Otherwise, each request would decompress it again.
    #[test]
    fn the_first_compressed_batch_is_returned_whole() {
        let large = vec![7; 700_000];
        for (record, count) in
            [(&[7; 1000][..], 2_000), (b"", 2_000), (b"seven", 2_000), (&large, 4)]
        {
            let mut builder = BatchBuilder::new(batch::Limits::default());
            let record = Record { value: Some(record), ..Record::default() };
            (0..count).for_each(|_| builder.append(&record).unwrap());
            let payload = builder.build(Codec::Lz4).unwrap();
            let mut stored = Entry::new(Kind::Records, 1, 1, payload, 0).with_records(0, count);
            stored.header.format = Codec::Lz4.number() as u8;
            let bytes_max = first_batch_bytes(std::slice::from_ref(&stored));
            let converted =
                convert(&[stored], 0..0, shape(bytes_max, true), &mut Scratch::default()).unwrap();
            assert_eq!(converted.record_count, u64::from(count));
        }
        assert_eq!(first_batch_bytes(&[stored(0, 10, Codec::None)]), 0);
    }

    #[test]
    fn a_response_can_end_within_a_batch_but_has_one_record_at_least() {
        let stored = [stored(0, 10, Codec::None)];
        let converted = |bytes_max, needs_one| {
            batches(
                &convert(&stored, 0..0, shape(bytes_max, needs_one), &mut Scratch::default())
                    .unwrap()
                    .records,
            )
        };
        assert_eq!(converted(3_500, true), [(0, 3)]);
        assert_eq!(converted(1, true), [(0, 1)]);
        assert_eq!(converted(1, false), []);
    }
}
