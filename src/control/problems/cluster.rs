//! Rules about the cluster as a whole: its leader, versions, clocks and connections.

use std::time::Duration;

use quipu_protocol::proto::v1::{DescribeClusterResponse, Finding, Node, NodeState};
use quipu_protocol::types::text::{count, node_names};

use super::NodeReport;
use super::silence::Silences;

/// Difference between clocks from which the times of records are misleading.
const CLOCK_DIFFERENCE_MAX_MS: i64 = 500;
/// Shorter delays of the deletion of old records are not worth a finding.
const RETENTION_DELAY_MS_MIN: u64 = 60 * 60 * 1000;

pub(super) fn name(node: u64) -> String {
    format!("node {node}")
}

/// Returns the findings about the cluster. `is_replaceable` is true if the nodes that are alive
/// have all records, and can take all replicas.
pub(super) fn check(
    cluster: &DescribeClusterResponse,
    reports: &[NodeReport],
    silences: &Silences,
    is_replaceable: bool,
) -> Vec<Finding> {
    let nodes = &cluster.nodes;
    let mut findings = Vec::new();
    findings.extend(of_leader(cluster, silences));
    findings.extend(of_versions(nodes));
    findings.extend(nodes.iter().flat_map(of_membership));
    let silence =
        |node| of_silence(node, cluster.responding_node_id, reports, silences, is_replaceable);
    findings.extend(nodes.iter().filter_map(silence));
    findings.extend(of_clocks(nodes, reports));
    findings.extend(of_retention(cluster.retention_delay_ms));
    findings
}

/// Returns a problem if the metadata has no leader, for which the id 0 stands.
fn of_leader(cluster: &DescribeClusterResponse, silences: &Silences) -> Option<Finding> {
    if cluster.metadata_leader_id != 0 {
        return None;
    }
    let silent: Vec<_> = cluster.nodes.iter().filter(|node| !node.alive).map(|n| n.id).collect();
    let remedy = match &silences.running(&silent)[..] {
        [] => format!(
            "start a majority of the nodes, and check the network between them; if their disks \
             are lost for good: quipu recover --metadata --node {}",
            cluster.responding_node_id
        ),
        // A node with an empty disk refuses calls until it has joined, for which it needs a leader.
        running if running.iter().all(|node| silences.may_be_starting(*node)) => format!(
            "let {} take part again: see below; nodes with empty disks cannot join without a \
             leader, so if a majority of the disks is lost for good: quipu recover --metadata \
             --node {}",
            node_names(running),
            cluster.responding_node_id
        ),
        // Any other silent node that runs has its data, so no advice may give that data up.
        running => format!("let {} take part again: see below", node_names(running)),
    };
    Some(Finding::problem("cluster", "no leader for the cluster metadata", remedy))
}

/// Returns a note if all nodes advertise one address. For a cluster that no load balancer checks.
pub(super) fn of_shared_address(nodes: &[Node]) -> Option<Finding> {
    let [first, _, ..] = nodes else { return None };
    if nodes.iter().any(|node| node.address != first.address) {
        return None;
    }
    let what = format!("all nodes advertise {}", first.address);
    let remedy = "if that is a load balancer, let it check /primary on the HTTP port of each node; \
                  otherwise correct `advertise` of the nodes";
    Some(Finding::note("cluster", what, remedy))
}

fn of_versions(nodes: &[Node]) -> Option<Finding> {
    let mut versions: Vec<&str> = nodes.iter().map(|node| node.version.as_str()).collect();
    versions.sort();
    versions.dedup();
    if versions.len() <= 1 {
        return None;
    }
    let what = format!("different versions: {}", versions.join(", "));
    Some(Finding::note("cluster", what, "finish the upgrade"))
}

/// Returns a finding if records are kept much longer than configured.
fn of_retention(delay_ms: u64) -> Option<Finding> {
    if delay_ms < RETENTION_DELAY_MS_MIN {
        return None;
    }
    let delay = humantime::format_duration(Duration::from_secs(delay_ms / 60_000 * 60));
    let what = format!(
        "old records are kept up to {delay} longer than configured: the clocks have jumped, or \
         the cluster was off for so long"
    );
    let remedy = "compare the nodes' clocks with the real time, and set them if they are wrong";
    Some(Finding::note("cluster", what, remedy))
}

/// Returns the findings about the state of a node in the cluster: a problem if its clock disagrees
/// with the majority, and a note if it drains or is being removed.
fn of_membership(node: &Node) -> Vec<Finding> {
    let about = name(node.id);
    let mut findings = Vec::new();
    if node.clock_ahead_ms != 0 {
        let direction = if node.clock_ahead_ms > 0 { "ahead of" } else { "behind" };
        let by = Duration::from_millis(node.clock_ahead_ms.unsigned_abs());
        let what = format!("clock {by:?} {direction} the other nodes");
        let remedy = "set the clock and run NTP; until then other nodes lead its partitions";
        findings.push(Finding::problem(&about, what, remedy));
    }
    match node.state() {
        NodeState::Draining => {
            let remedy = format!("after the maintenance: quipu node resume {}", node.id);
            let what = match node.leader_count {
                0 => "drained: it leads no partitions".to_owned(),
                left => format!("draining: it still leads {}", count(left.into(), "partition")),
            };
            findings.push(Finding::note(&about, what, remedy));
        }
        NodeState::Removing => {
            let what = format!("being removed, {} replicas left", node.replica_count);
            findings.push(Finding::note(
                &about,
                what,
                "stop it when it is no longer in `quipu node list`",
            ));
        }
        NodeState::Active | NodeState::Unspecified => {}
    }
    findings
}

/// Returns a finding if a node does not answer node `own`, or other nodes.
fn of_silence(
    node: &Node,
    own: u64,
    reports: &[NodeReport],
    silences: &Silences,
    is_replaceable: bool,
) -> Option<Finding> {
    let has_answered = reports.iter().any(|report| report.id() == node.id);
    let others = reports.iter().filter(|report| report.id() != node.id);
    let (unheard, heard): (Vec<_>, Vec<_>) = others.partition(|report| report.misses(node.id));
    let unheard: Vec<u64> = unheard.into_iter().map(NodeReport::id).collect();
    let (what, remedy) = match (has_answered, heard.is_empty()) {
        (true, _) if unheard.is_empty() => return None,
        (false, true) => return Some(silences.check(node, is_replaceable)),
        (false, false) if unheard.is_empty() => (
            format!("its server runs, but does not answer the calls of node {own}"),
            "see its log; if this does not end, restart it".to_owned(),
        ),
        _ => (
            format!("no connection from {}", node_names(&unheard)),
            format!(
                "check the network and firewalls between these nodes and {}",
                node.peer_address
            ),
        ),
    };
    Some(Finding::problem(&name(node.id), what, remedy))
}

/// Finds small differences between clocks. Larger ones are in the description of the cluster.
fn of_clocks(nodes: &[Node], reports: &[NodeReport]) -> Option<Finding> {
    let is_wrong = |id: u64| nodes.iter().any(|node| node.id == id && node.clock_ahead_ms != 0);
    let compared = || reports.iter().filter(|report| !is_wrong(report.id()));
    let first = compared().min_by_key(|report| report.ahead_ms)?;
    let last = compared().max_by_key(|report| report.ahead_ms)?;
    let apart_ms = last.ahead_ms - first.ahead_ms;
    let unsure_ms = (last.within_ms + first.within_ms) / 2;
    if apart_ms - unsure_ms <= CLOCK_DIFFERENCE_MAX_MS {
        // The difference is small, or the duration of the calls can explain it.
        return None;
    }
    let names = node_names(&[first.id(), last.id()]);
    let what = format!("the clocks of {names} differ by {apart_ms} ms");
    let remedy = "run NTP on all machines; else the times of records jump when leaders change";
    Some(Finding::problem("cluster", what, remedy))
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::{DescribeNodeResponse, Silence, SilenceCause};

    use super::*;

    fn node(id: u64) -> Node {
        let version = "1".to_owned();
        Node { id, alive: true, version, ..Node::default() }
    }

    /// Returns the report of a node that does not hear `silent`.
    fn report(id: u64, silent: &[u64]) -> NodeReport {
        let silent_nodes = silent.iter().map(|node| (*node, Silence::default())).collect();
        let node = DescribeNodeResponse { node_id: id, silent_nodes, ..Default::default() };
        NodeReport { node, ahead_ms: 0, within_ms: 0 }
    }

    #[test]
    fn clocks_are_compared_as_far_as_the_answers_were_quick() {
        let clock = |id, ahead_ms, within_ms| NodeReport { ahead_ms, within_ms, ..report(id, &[]) };
        let apart = |ms, within| of_clocks(&[], &[clock(1, 0, within), clock(2, ms, within)]);
        assert_eq!(apart(400, 0), None);
        assert_eq!(apart(700, 300), None, "it may be the network");
        assert!(apart(700, 10).unwrap().what.contains("nodes 1 and 2 differ by 700 ms"));
        assert_eq!(of_clocks(&[], &[]), None);
        let wrong = Node { clock_ahead_ms: 60_000, ..node(2) };
        let reports = [clock(1, 0, 0), clock(2, 60_000, 0)];
        assert_eq!(of_clocks(std::slice::from_ref(&wrong), &reports), None);
        let found = of_membership(&wrong);
        assert_eq!(found[0].what, "clock 60s ahead of the other nodes");
    }

    #[test]
    fn a_node_that_some_others_do_not_hear_is_named_with_them() {
        let check = |id, reports: &[NodeReport]| {
            of_silence(&node(id), 1, reports, &Silences::default(), true)
        };
        assert_eq!(check(3, &[report(1, &[]), report(2, &[]), report(3, &[])]), None);
        let reports = [report(1, &[3, 4]), report(2, &[3, 4]), report(3, &[4])];
        let found = check(3, &reports).unwrap();
        assert_eq!(found.about, ["node 3"]);
        assert_eq!(found.what, "no connection from nodes 1 and 2");
        assert!(check(4, &reports).unwrap().what.starts_with("no answer from"));
        // Node 2 reaches it.
        let found = check(3, &[report(1, &[3]), report(2, &[])]).unwrap();
        assert_eq!(found.what, "no connection from node 1");
        let hung = check(3, &[report(1, &[]), report(2, &[])]).unwrap();
        assert!(hung.what.contains("runs, but does not answer"), "{hung:?}");
    }

    #[test]
    fn a_cluster_is_told_apart_by_versions_leader_and_states() {
        let silences = Silences::default();
        assert_eq!(of_versions(&[node(1), node(2)]), None);
        assert!(of_versions(&[node(1), Node { version: "2".into(), ..node(2) }]).is_some());
        let drained = Node { state: NodeState::Draining.into(), ..node(2) };
        assert!(!of_membership(&drained)[0].is_problem);
        let nodes = vec![node(1), Node { alive: false, ..node(2) }];
        let leaderless = DescribeClusterResponse { nodes, ..Default::default() };
        let found = of_leader(&leaderless, &silences).unwrap();
        assert!(found.is_problem && found.remedy.contains("recover --metadata"));
        let mut silences = silences;
        silences.add(2, 1, &Silence { cause: SilenceCause::Tls.into(), ..Silence::default() });
        let remedy = of_leader(&leaderless, &silences).unwrap().remedy;
        assert!(!remedy.contains("recover") && remedy.contains("node 2"), "{remedy}");
    }

    #[test]
    fn a_majority_that_cannot_join_leads_to_a_recovery() {
        let mut nodes = vec![node(1)];
        let mut silences = Silences::default();
        for id in [2, 3] {
            nodes.push(Node { alive: false, ..node(id) });
            silences.add(
                id,
                1,
                &Silence { cause: SilenceCause::Error.into(), ..Silence::default() },
            );
        }
        let cluster =
            DescribeClusterResponse { nodes, responding_node_id: 1, ..Default::default() };
        let remedy = of_leader(&cluster, &silences).unwrap().remedy;
        assert!(remedy.ends_with("quipu recover --metadata --node 1"), "{remedy}");
    }
}
