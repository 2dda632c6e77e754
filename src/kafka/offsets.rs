//! ListOffsets and OffsetForLeaderEpoch: the start and the end of partitions, and offsets by time.
//!
//! # Invariants
//! * With `read_uncommitted`, the end of a partition includes open transactions. Otherwise, Kafka
//!   Streams and Connect would miss committed records when they restore their state.

use quipu_api::Error;
use quipu_api::convert::{Clock, OffsetSpec};
use quipu_api::gate::to;
use quipu_api::tasks::join_limited;

use super::client::Client;
use super::error::{self, INVALID_REQUEST, NONE, REQUEST_TIMED_OUT};
use super::fetch::fetch_code;
use super::messages::records::{
    EpochEndOffset, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopic, ListOffsetsTopicResponse, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopic,
    OffsetForLeaderTopicResult,
};
use super::metadata::epoch;
use super::{partition_of, remove_repeated_partitions};

/// Special times in requests.
pub(super) const LATEST: i64 = -1;
pub(super) const EARLIEST: i64 = -2;
const LATEST_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
/// The isolation level `read_uncommitted`.
const READ_UNCOMMITTED: i8 = 0;
const TIMEOUT_MS: i32 = 10_000;
/// Maximum number of topics, and of partitions of each, that are looked up concurrently.
const AT_ONCE_MAX: usize = 16;

/// Serves a ListOffsets request.
pub(super) async fn list(client: Client, mut request: ListOffsetsRequest) -> ListOffsetsResponse {
    let key = |topic: &ListOffsetsTopic| topic.name.clone();
    let number = |partition: &ListOffsetsPartition| partition.partition_index;
    remove_repeated_partitions(&mut request.topics, key, |topic| &mut topic.partitions, number);
    let isolation = request.isolation_level;
    let of_topic = async |topic: ListOffsetsTopic| {
        let name = topic.name;
        let one = |partition| find(&client, &name, partition, isolation);
        let partitions = join_limited(AT_ONCE_MAX, topic.partitions.into_iter().map(one)).await;
        ListOffsetsTopicResponse { name, partitions }
    };
    let topics = join_limited(AT_ONCE_MAX, request.topics.into_iter().map(of_topic)).await;
    ListOffsetsResponse { topics, ..ListOffsetsResponse::default() }
}

/// Serves an OffsetForLeaderEpoch request: where the records of an epoch end. After a change of
/// leader, consumers go back to this offset if they have read further.
///
/// Consumers read only committed records, and a new leader has all of them. So no consumer has to
/// go back, and the answer is the current end of the log, unless a recovery has given up records.
pub(super) async fn offset_for_leader_epoch(
    client: Client,
    mut request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let key = |topic: &OffsetForLeaderTopic| topic.topic.clone();
    let number = |partition: &OffsetForLeaderPartition| partition.partition;
    remove_repeated_partitions(&mut request.topics, key, |topic| &mut topic.partitions, number);
    let gate = &client.server.gate;
    let of_topic = async |OffsetForLeaderTopic { topic, partitions }| {
        let one = async |OffsetForLeaderPartition { partition, leader_epoch, .. }| {
            let number = partition_of(partition);
            match find_offset(&client, &topic, number, OffsetSpec::Acknowledged, LATEST).await {
                // The high watermark stops at an open transaction, but ListOffsets can have given
                // the consumer an offset after it. That offset must not look truncated.
                Ok(Found { acknowledged_end, .. }) => {
                    let recovered = recovered_end(&client, &topic, number, leader_epoch);
                    let end_offset = recovered.unwrap_or(acknowledged_end);
                    EpochEndOffset { error_code: NONE, partition, leader_epoch, end_offset }
                }
                Err(error) => {
                    let error_code = error::code(gate, &error);
                    EpochEndOffset { error_code, partition, ..EpochEndOffset::default() }
                }
            }
        };
        let partitions = join_limited(AT_ONCE_MAX, partitions.into_iter().map(one)).await;
        OffsetForLeaderTopicResult { topic, partitions }
    };
    let topics = join_limited(AT_ONCE_MAX, request.topics.into_iter().map(of_topic)).await;
    OffsetForLeaderEpochResponse { topics, ..OffsetForLeaderEpochResponse::default() }
}

/// Returns the offset from which a partition has continued, if the partition was recovered after
/// `leader_epoch`.
fn recovered_end(client: &Client, topic: &str, partition: u32, leader_epoch: i32) -> Option<i64> {
    let state = client.caller.try_authorize::<to::Describe>(topic)?.state();
    // An epoch from before the last takeover names no term of this cluster.
    let first = client.server.gate.topology().first_leader_epoch();
    let leader_epoch = u64::try_from(leader_epoch).ok()?.checked_sub(first)?;
    let end = state.topic_named(topic)?.recovered_end(partition, leader_epoch)?;
    Some(end as i64)
}

/// Answers ListOffsets for one partition. The `timestamp` of the request is a time in milliseconds,
/// or one of the special negative values.
async fn find(
    client: &Client,
    topic: &str,
    partition: ListOffsetsPartition,
    isolation: i8,
) -> ListOffsetsPartitionResponse {
    let ListOffsetsPartition { partition_index, timestamp, .. } = partition;
    let response = ListOffsetsPartitionResponse { partition_index, ..Default::default() };
    let spec = match timestamp {
        LATEST | LATEST_TIMESTAMP => OffsetSpec::Readable,
        EARLIEST | EARLIEST_LOCAL => OffsetSpec::Earliest,
        0.. => OffsetSpec::Time(timestamp, Clock::Event),
        _ => return ListOffsetsPartitionResponse { error_code: INVALID_REQUEST, ..response },
    };
    match find_offset(client, topic, partition_of(partition_index), spec, timestamp).await {
        Ok(Found { offset, time_ms, leader_epoch, acknowledged_end }) => {
            // Streams and Connect read up to this end to restore their state. They would otherwise
            // miss transactions that are committed, but still wait for their outcome here or follow
            // an open one.
            let has_open = timestamp == LATEST && isolation == READ_UNCOMMITTED;
            let offset = if has_open { acknowledged_end } else { offset };
            let timestamp = time_ms;
            ListOffsetsPartitionResponse {
                error_code: NONE,
                timestamp,
                offset,
                leader_epoch,
                ..response
            }
        }
        // The search needs more time. librdkafka asks again at this code, but not at the usual one.
        Err(Error::Overloaded) => {
            ListOffsetsPartitionResponse { error_code: REQUEST_TIMED_OUT, ..response }
        }
        Err(error) => {
            let error_code = fetch_code(&client.server.gate, &error);
            ListOffsetsPartitionResponse { error_code, ..response }
        }
    }
}

/// A found offset. -1 stands for none, and for no time.
struct Found {
    offset: i64,
    time_ms: i64,
    leader_epoch: i32,
    /// The offset after the last record that a quorum has stored. Unlike the high watermark, it
    /// does not stop at the first open transaction.
    acknowledged_end: i64,
}

/// Looks up `spec` at the leader of a partition. `requested` is the timestamp in the request of the
/// client. If it is a time or `LATEST_TIMESTAMP`, the look-up only gives the range of offsets, and
/// a search in the records gives the result.
async fn find_offset(
    client: &Client,
    topic: &str,
    partition: u32,
    spec: OffsetSpec,
    requested: i64,
) -> Result<Found, Error> {
    let gate = &client.server.gate;
    let topic = client.caller.authorize::<to::Describe>(topic).await?;
    let call = client.call(TIMEOUT_MS);
    let target = topic.target(partition).await?;
    if requested == EARLIEST
        && gate.topology().leads(target.log)
        && let Some((log_start, status)) = topic.local_status(target)
    {
        // No majority is asked: if the records there are deleted by now, the client asks again.
        let offset = log_start as i64;
        let acknowledged_end = status.committed_end as i64;
        return Ok(Found {
            offset,
            time_ms: -1,
            leader_epoch: epoch(&client.server.gate, status.term),
            acknowledged_end,
        });
    }
    let found = match spec {
        OffsetSpec::Time(time_ms, _) => topic.before_event(target, time_ms, call).await?,
        spec => topic.find_offset(target, spec, call).await?,
    };
    let leader_epoch = epoch(&client.server.gate, found.leader_epoch);
    let acknowledged_end = found.acknowledged_end.max(found.high_watermark) as i64;
    let result = |offset, time_ms| Found { offset, time_ms, leader_epoch, acknowledged_end };
    let start = match requested {
        LATEST_TIMESTAMP => found.log_start_offset,
        0.. => found.offset.max(found.log_start_offset),
        EARLIEST_LOCAL => return Ok(result(found.local_start_offset.max(found.offset) as i64, -1)),
        // The start and the end of the log need no search, and have no time.
        _ => return Ok(result(found.offset as i64, -1)),
    };
    let search = topic.search(target, start, &found, client.account.disconnect(), call);
    let record = if requested == LATEST_TIMESTAMP {
        search.latest().await?
    } else {
        search.first_from(requested).await?
    };
    Ok(record.map_or(result(-1, -1), |(offset, time_ms)| result(offset as i64, time_ms)))
}
