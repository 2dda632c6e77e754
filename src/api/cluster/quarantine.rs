//! Describes the logs in quarantine on this node, and finds the records that only they have.

use std::time::{Duration, Instant};

use quipu_engine::cluster::Node;
use quipu_engine::cluster::command::{Topic, topic_of};
use quipu_engine::storage;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::LogId;
use tokio::time::timeout;

use crate::context::Context;

/// Time limit for the answer of the disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which no more logs are compared with their partitions.
const COMPARISON_MAX: Duration = Duration::from_millis(500);

/// Returns the logs in quarantine, or none if the disk does not answer.
pub(super) async fn describe(context: &Context) -> Vec<api::QuarantinedLog> {
    let node = context.node().clone();
    let described = context.read_cold(move || describe_all(&node).unwrap_or_default());
    timeout(DISK_TIMEOUT, described).await.map_or(Vec::new(), Result::unwrap_or_default)
}

/// Describes each entry of the quarantine directory, which has the logs and files that the node has
/// set aside instead of deleting them. Waits for the disk. `missing_records` has the offsets that
/// only the quarantined log has. It is `None` if that is unknown, for example because this node has
/// no replica of the partition, or because `COMPARISON_MAX` is over.
fn describe_all(node: &Node) -> storage::Result<Vec<api::QuarantinedLog>> {
    let until = Instant::now() + COMPARISON_MAX;
    let state = node.state();
    let mut described = Vec::new();
    for name in node.dir().quarantined_logs()? {
        // The name is the id of the log, with a suffix like `.1` if that name was taken.
        let id = name.split('.').next().and_then(LogId::parse);
        let target = id.and_then(topic_of).and_then(|(id, n)| Some((state.topic(id)?, n)));
        let live = id.and_then(|id| node.replica(id));
        let missing = match (id, live) {
            (Some(id), Some(live)) if Instant::now() < until => {
                node.dir().only_in_quarantine(&name, id, live.reader()).ok().flatten()
            }
            _ => None,
        };
        described.push(api::QuarantinedLog {
            topic: target.map_or(String::new(), |(topic, _): (&Topic, u32)| topic.name.clone()),
            partition: target.map_or(0, |(_, partition)| partition),
            missing_records: missing
                .map(|range| api::OffsetRange { start: range.start, end: range.end }),
            name,
        });
    }
    Ok(described)
}
