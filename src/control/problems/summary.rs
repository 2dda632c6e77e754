//! The state of a cluster in one sentence that begins with the cause.

use std::time::SystemTime;

use quipu_protocol::proto::v1::{DescribeClusterResponse, Node, Silence};
use quipu_protocol::types::text::{count, node_names, time};

/// The state of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    pub is_good: bool,
    pub summary: String,
}

impl Health {
    /// Returns the state that a node has described.
    pub fn of(cluster: &DescribeClusterResponse) -> Self {
        let down: Vec<&Node> = cluster.nodes.iter().filter(|node| !node.alive).collect();
        let wrong_clocks = cluster.nodes.iter().filter(|node| node.clock_ahead_ms != 0);
        let mut facts: Vec<String> = outage(&down).into_iter().collect();
        facts.extend(wrong_clocks.map(wrong_clock));
        let has_majority = cluster.metadata_leader_id != 0;
        if !has_majority {
            facts.push("without a majority the cluster accepts no changes".to_owned());
        }
        if cluster.offline_partitions > 0 {
            let partitions = count(cluster.offline_partitions.into(), "partition");
            facts.push(format!("no records are accepted in {partitions}"));
        } else if has_majority && !down.is_empty() {
            facts.extend(missing_replicas(&down));
            facts.push("nothing is lost".to_owned());
        } else if has_majority && cluster.under_replicated_partitions > 0 {
            let partitions = count(cluster.under_replicated_partitions.into(), "partition");
            facts.push(format!("a replica has stopped or has to catch up in {partitions}"));
        }
        let summary = if facts.is_empty() {
            format!(
                "The cluster is healthy: {}, {}, {}.",
                count(cluster.nodes.len() as u64, "node"),
                count(cluster.topic_count.into(), "topic"),
                count(cluster.partition_count.into(), "partition"),
            )
        } else {
            format!("{}.", capitalize(&facts.join("; ")))
        };
        Self { is_good: facts.is_empty(), summary }
    }
}

/// Returns the part of the summary that names the nodes that are `down`, or `None` if there are
/// none.
fn outage(down: &[&Node]) -> Option<String> {
    match down {
        [] => None,
        [node] => {
            let since = match node.last_seen_ms {
                // The time is unknown.
                0 => String::new(),
                last_seen_ms => format!(" since {}", minute(last_seen_ms)),
            };
            let is_running = node.silence.as_ref().is_some_and(Silence::is_running);
            let state = if is_running { "runs, but does not reach the others" } else { "is down" };
            Some(format!("node {} {state}{since}", node.id))
        }
        nodes => {
            let ids: Vec<u64> = nodes.iter().map(|node| node.id).collect();
            Some(format!("{} are down", node_names(&ids)))
        }
    }
}

/// Formats a time as `2026-12-19 12:03 UTC`, without the date if it is today.
fn minute(unix_ms: i64) -> String {
    let time = time(unix_ms);
    let today = humantime::format_rfc3339(SystemTime::now()).to_string();
    let Some((date, clock)) = time.split_once('T') else { return time };
    let minute = &clock[.."12:03".len()];
    if today.starts_with(date) { format!("{minute} UTC") } else { format!("{date} {minute} UTC") }
}

fn wrong_clock(node: &Node) -> String {
    let seconds = node.clock_ahead_ms as f64 / 1000.0;
    format!("the clock of node {} is off by {seconds:+.1} s", node.id)
}

fn missing_replicas(down: &[&Node]) -> Option<String> {
    let replicas: u64 = down.iter().map(|node| u64::from(node.replica_count)).sum();
    match (replicas, down.len()) {
        (0, _) => None,
        (1, _) => Some("1 partition has one replica fewer".to_owned()),
        (replicas, 1) => Some(format!("{replicas} partitions have one replica fewer")),
        (replicas, _) => Some(format!("{replicas} replicas of partitions are missing")),
    }
}

fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(chars).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(nodes: Vec<Node>) -> DescribeClusterResponse {
        let metadata_leader_id = 1;
        DescribeClusterResponse { metadata_leader_id, nodes, ..DescribeClusterResponse::default() }
    }

    fn node(id: u64, alive: bool) -> Node {
        Node { id, alive, replica_count: 6, ..Node::default() }
    }

    #[track_caller]
    fn expect(cluster: &DescribeClusterResponse, is_good: bool, summary: &str) {
        assert_eq!(Health::of(cluster), Health { is_good, summary: summary.to_owned() });
    }

    #[test]
    fn the_summary_begins_with_the_cause_and_names_the_effect() {
        let sound = cluster(vec![node(1, true), node(2, true)]);
        expect(&sound, true, "The cluster is healthy: 2 nodes, 0 topics, 0 partitions.");

        let down = Node { last_seen_ms: 1_734_609_780_000, ..node(2, false) };
        let one = cluster(vec![node(1, true), down, node(3, true)]);
        let expected = "Node 2 is down since 2024-12-19 12:03 UTC; 6 partitions have one replica \
                        fewer; nothing is lost.";
        expect(&one, false, expected);

        let two = DescribeClusterResponse {
            metadata_leader_id: 0,
            offline_partitions: 4,
            ..cluster(vec![node(1, true), node(2, false), node(3, false)])
        };
        let expected = "Nodes 2 and 3 are down; without a majority the cluster accepts no changes; \
                        no records are accepted in 4 partitions.";
        expect(&two, false, expected);

        let behind = DescribeClusterResponse { under_replicated_partitions: 1, ..sound };
        let expected = "A replica has stopped or has to catch up in 1 partition.";
        expect(&behind, false, expected);
    }

    #[test]
    fn a_wrong_clock_is_a_fault() {
        let late = Node { clock_ahead_ms: -61_500, ..node(2, true) };
        let found = Health::of(&cluster(vec![node(1, true), late]));
        assert!(!found.is_good);
        assert_eq!(found.summary, "The clock of node 2 is off by -61.5 s.");
    }
}
