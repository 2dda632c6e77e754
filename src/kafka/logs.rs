//! DeleteRecords and DescribeLogDirs: the beginning and the size of partitions.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use quipu_api::convert::OffsetSpec;
use quipu_api::gate::{Authorized, to};
use quipu_api::tasks::join_limited;
use quipu_api::{Error, topic};
use quipu_engine::cluster::command::{CLEANUP_POLICY, Node, keeps_all};
use quipu_protocol::proto::v1::DeleteRecordsRequest as ApiRequest;

use super::client::Client;
use super::connection::Head;
use super::error::{self, NONE, POLICY_VIOLATION, STORAGE_ERROR};
use super::messages::admin::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest,
    DeleteRecordsResponse, DeleteRecordsTopicResult, DescribeLogDirsPartition,
    DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use super::partition_of;

/// The offset that stands for the high watermark.
const ALL: i64 = -1;
/// Maximum number of partitions whose records are deleted concurrently.
const AT_ONCE_MAX: usize = 32;
/// Time limit for the directory of another node.
const DIRS_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a DeleteRecords request.
pub(super) async fn delete_records(
    client: Client,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let gate = &client.server.gate;
    let timeout_ms = request.timeout_ms;
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let name = topic.name;
        let allowed = client.caller.authorize::<to::Delete>(&name).await;
        let allowed = allowed.map_err(|error| error::code(gate, &error));
        let one = async |partition: DeleteRecordsPartition| {
            let partition_index = partition.partition_index;
            let deleted = match &allowed {
                Err(code) => Err(*code),
                // DURABILITY: old records are the current values of their keys. Kafka refuses, too.
                Ok(topic) if keeps_all_keys(topic) => Err(POLICY_VIOLATION),
                Ok(topic) => {
                    let deleted = delete_before(&client, topic, partition, timeout_ms).await;
                    deleted.map_err(|error| error::code(gate, &error))
                }
            };
            DeleteRecordsPartitionResult {
                partition_index,
                low_watermark: deleted.map_or(-1, |log_start| log_start as i64),
                error_code: deleted.err().unwrap_or(NONE),
            }
        };
        let partitions = join_limited(AT_ONCE_MAX, topic.partitions.into_iter().map(one)).await;
        topics.push(DeleteRecordsTopicResult { name, partitions });
    }
    DeleteRecordsResponse { topics, ..DeleteRecordsResponse::default() }
}

/// Returns true for a topic that is compacted, and whose `cleanup.policy` lacks `delete`.
fn keeps_all_keys(topic: &Authorized<to::Delete>) -> bool {
    let state = topic.state();
    state
        .topic_named(topic.name())
        .is_some_and(|topic| keeps_all(topic.settings.get(CLEANUP_POLICY)))
}

/// Deletes the records of a partition before an offset. Returns the new log start.
async fn delete_before(
    client: &Client,
    topic: &Authorized<to::Delete>,
    partition: DeleteRecordsPartition,
    timeout_ms: i32,
) -> Result<u64, Error> {
    let DeleteRecordsPartition { partition_index, offset } = partition;
    let mut request = ApiRequest {
        name: topic.name().to_owned(),
        partition: partition_of(partition_index),
        ..ApiRequest::default()
    };
    if offset < ALL {
        return Err(Error::field(topic::BEFORE_OFFSET, "at least 0, or -1"));
    }
    let target = topic.target(request.partition).await?;
    request.topic_id = target.topic_id.to_string();
    let end = topic.find_offset(target, OffsetSpec::Acknowledged, client.call(timeout_ms)).await?;
    request.before_offset = match u64::try_from(offset) {
        // The offset is after the end of the log. The leader refuses it, unless the log has grown.
        Ok(offset) if offset > end.acknowledged_end => offset,
        // Clients can name the end after an open transaction. The records of that transaction stay.
        Ok(offset) => offset.min(end.high_watermark),
        // The offset is `ALL`.
        Err(_) => end.high_watermark,
    };
    assert!(
        offset == ALL || request.before_offset <= offset.unsigned_abs(),
        "records before {} would be deleted, but the client has named the offset {offset}",
        request.before_offset
    );
    let deleted = client.caller.call(request, client.call(timeout_ms)).await?;
    Ok(deleted.log_start_offset)
}

/// Serves a DescribeLogDirs request: the partitions of a node, in its one data directory. Nodes
/// with the same address are one broker with several directories.
pub(super) async fn describe_dirs(
    client: Client,
    request: DescribeLogDirsRequest,
    head: Head,
) -> DescribeLogDirsResponse {
    let mut results = vec![describe_dir(&client, &request)];
    if client.sees_one_broker() {
        let node = client.server.gate.topology();
        let brokers = client.brokers();
        for other in node.nodes().iter().map(Node::node_id) {
            if other == node.id() || brokers.id(other) != brokers.id(node.id()) {
                continue;
            }
            let found: DescribeLogDirsResponse =
                client.ask(other, head, &request, DIRS_TIMEOUT).await.unwrap_or_default();
            results.extend(found.results);
        }
    }
    DescribeLogDirsResponse { results, ..DescribeLogDirsResponse::default() }
}

/// Describes the data directory of this node: its free space, and the size of each requested
/// replica that the client may see. A request without a list of topics selects all replicas.
fn describe_dir(client: &Client, request: &DescribeLogDirsRequest) -> DescribeLogDirsResult {
    let node = client.server.gate.topology();

    let wanted: Option<HashSet<(&str, i32)>> = request.topics.as_ref().map(|topics| {
        let pairs = topics.iter().flat_map(|wanted| {
            wanted.partitions.iter().map(|partition| (wanted.topic.as_str(), *partition))
        });
        pairs.collect()
    });
    let is_wanted = |topic: &str, partition: u32| {
        wanted.as_ref().is_none_or(|wanted| wanted.contains(&(topic, partition as i32)))
    };
    let mut topics: BTreeMap<String, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for (topic, partition, bytes) in client.caller.replica_sizes(is_wanted) {
        let found = DescribeLogDirsPartition {
            partition_index: partition as i32,
            partition_size: bytes as i64,
            ..DescribeLogDirsPartition::default()
        };
        topics.entry(topic).or_default().push(found);
    }
    let topics = topics.into_iter();
    let (root, free_bytes) = node.data_dir();
    let root = root.display();
    // Nodes with the same address are one broker for the client, and their directories can have the
    // same path. The id of the node tells them apart.
    let log_dir = if client.sees_one_broker() || client.is_forwarded {
        format!("node {}: {root}", node.id())
    } else {
        root.to_string()
    };
    DescribeLogDirsResult {
        error_code: if free_bytes.is_some() { NONE } else { STORAGE_ERROR },
        log_dir,
        topics: topics
            .map(|(name, partitions)| DescribeLogDirsTopic { name, partitions })
            .collect(),
        usable_bytes: free_bytes.map_or(-1, |bytes| bytes as i64),
        ..DescribeLogDirsResult::default()
    }
}
