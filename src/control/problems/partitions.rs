//! Rules about partitions. [`quipu_engine::cluster::PartitionHealth`] judges their health; this
//! module adds remedies.

use quipu_api::convert::is_internal;
use quipu_engine::cluster::State;
use quipu_protocol::proto::v1::{Finding, Partition, UnavailableReason};
use quipu_protocol::types::text::node_names;
use quipu_protocol::types::{NodeId, ReplicaId};

use super::NodeReport;
use super::silence::Silences;

/// The time for which a crash is reported.
const CRASH_REPORTED_MS: i64 = 60 * 60 * 1000;
/// Nodes that return within this time of each other may have been down together.
const CRASHED_TOGETHER_MS: i64 = 10 * 60 * 1000;

/// Returns the findings of a partition. Nodes that are down, and replicas that have stopped, are
/// findings of their nodes, too.
pub(super) fn check(topic: &str, partition: &Partition, silences: &Silences) -> Vec<Finding> {
    let about = format!("{topic}/{}", partition.index);
    let mut findings = Vec::new();
    if partition.leader_id == 0 {
        findings.push(of_offline(&about, partition, silences));
    }
    let behind = nodes(partition, &[UnavailableReason::Behind]);
    // A replica can only catch up with a leader.
    if partition.leader_id != 0 && !behind.is_empty() {
        let what = format!("the replica on {} has to catch up", node_names(&behind));
        let remedy = "restart no other node until this is done; if it takes long, check the disk \
                      and the network of the node";
        findings.push(Finding::problem(&about, what, remedy));
    }
    if !partition.target_replicas.is_empty() {
        let what = format!("moving to {}", node_names(&partition.target_replicas));
        findings.push(Finding::note(&about, what, "wait until it is done"));
    }
    findings
}

/// Returns a note for each topic with `durability=memory` of which a majority has crashed together
/// within the last hour. No replica can tell whether it has lost records.
pub(super) fn of_crashed_majority(state: &State, reports: &[NodeReport]) -> Vec<Finding> {
    let recovered_ms = |node: NodeId| {
        let found = &reports.iter().find(|report| report.id() == node.0)?.node;
        let is_recent = found.clock_ms - found.crash_recovered_ms < CRASH_REPORTED_MS;
        is_recent.then_some(found.crash_recovered_ms)
    };
    let has_crashed = |replicas: &[u64]| {
        let nodes = replicas.iter().map(|id| ReplicaId(*id).node());
        let mut times: Vec<_> = nodes.filter_map(recovered_ms).collect();
        times.sort_unstable();
        let mut majorities = times.windows(replicas.len() / 2 + 1);
        majorities.any(|times| times[times.len() - 1] - times[0] < CRASHED_TOGETHER_MS)
    };
    let what = "a majority of its replicas has crashed, and its durability is `memory`: it may \
                have lost its last records, and new records get their offsets";
    let remedy = "check the consumers that were running, and reset their groups if they have read \
                  lost records; this note ends an hour after the restart";
    let mut findings = Vec::new();
    for topic in state.topics().filter(|it| it.config.is_memory && !it.config.is_temporary) {
        if topic.partitions.iter().any(|partition| has_crashed(&partition.replicas)) {
            findings.push(Finding::note(&topic.name, what, remedy));
        }
    }
    findings
}

/// Returns a note for each topic with one or two replicas, if the cluster has room for three.
pub(super) fn of_few_replicas(state: &State) -> Vec<Finding> {
    let mut findings = Vec::new();
    if state.nodes().count() < 3 {
        return findings;
    }
    // The cluster itself adds replicas to internal topics.
    for topic in state.topics().filter(|topic| !is_internal(&topic.name)) {
        let what =
            match topic.partitions.iter().map(|partition| partition.desired_replicas().len()).min()
            {
                Some(1) => "one replica: the loss of a single disk loses records",
                Some(2) => "two replicas: a partition stops while either of its nodes is down",
                _ => continue,
            };
        let remedy = if topic.has_default_replicas {
            "wait: the cluster adds replicas while three nodes are active and have room"
        } else {
            "give each partition three nodes: see `quipu cluster move --help`"
        };
        findings.push(Finding::note(&topic.name, what, remedy));
    }
    findings
}

/// Returns the problem of a partition without a leader. The remedy depends on how many of its
/// replicas are down, stopped or lost.
fn of_offline(about: &str, partition: &Partition, silences: &Silences) -> Finding {
    use UnavailableReason::{Behind, NodeDown, Stopped};
    // Without a leader, a replica is behind only if its node has lost it. It cannot vote then.
    let lost = nodes(partition, &[NodeDown, Stopped, Behind]);
    let down = nodes(partition, &[NodeDown]);
    if lost.len() * 2 < partition.replicas.len() {
        // A majority of the replicas runs, and should be able to elect a leader.
        let what = "offline: it accepts no records, because its replicas elect no leader";
        let replicas = node_names(&partition.replicas);
        let remedy = format!("check the network between {replicas}, and their logs");
        return Finding::problem(about, what, remedy);
    }
    let names = node_names(&lost);
    let what = format!("offline: it accepts no records without its replicas on {names}");
    let running = silences.running(&lost);
    let remedy = if !running.is_empty() {
        // A node that still runs has its data, so no advice may give that data up.
        format!("let {} take part again: see its own findings", node_names(&running))
    } else if down.is_empty() && lost.len() == partition.replicas.len() {
        format!(
            "check the data of {names}; if no replica is left, the records need a backup; to \
             look for a replica, and for the next steps: quipu recover --all"
        )
    } else if down.is_empty() {
        format!("check the data of {names}; if it is lost or damaged for good: quipu recover --all")
    } else if down.len() < partition.replicas.len() {
        // The command shows its plan, and asks before it changes anything.
        format!("start {}; if they are lost for good: quipu recover --all", node_names(&down))
    } else {
        format!("start {names}")
    };
    Finding::problem(about, what, remedy)
}

/// Returns the nodes whose replicas are unavailable for one of these reasons.
fn nodes(partition: &Partition, reasons: &[UnavailableReason]) -> Vec<u64> {
    let unavailable = partition.unavailable_replicas.iter();
    let found = unavailable.filter(|replica| reasons.contains(&replica.reason()));
    found.map(|replica| replica.node_id).collect()
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::{Silence, SilenceCause, UnavailableReplica};

    use super::*;

    fn partition(leader_id: u64, unavailable: &[(u64, UnavailableReason)]) -> Partition {
        let unavailable = unavailable.iter().map(|(node_id, reason)| UnavailableReplica {
            node_id: *node_id,
            reason: (*reason).into(),
        });
        Partition {
            leader_id,
            replicas: vec![1, 2, 3],
            unavailable_replicas: unavailable.collect(),
            ..Partition::default()
        }
    }

    fn check(partition: &Partition) -> Vec<Finding> {
        super::check("t", partition, &Silences::default())
    }

    #[test]
    fn only_partitions_that_are_offline_or_behind_are_problems() {
        use UnavailableReason::{Behind, NodeDown, Stopped};
        assert_eq!(check(&partition(1, &[])), []);
        assert_eq!(check(&partition(1, &[(2, NodeDown)])), [], "this is a finding of the node");
        let behind = check(&partition(1, &[(2, Behind)]));
        assert_eq!(behind[0].what, "the replica on node 2 has to catch up");
        let offline = &check(&partition(0, &[(1, NodeDown), (3, Stopped)]))[0];
        assert!(offline.is_problem);
        assert!(offline.remedy.ends_with("quipu recover --all"));
        assert!(check(&partition(0, &[]))[0].remedy.contains("network"));
        let mut silences = Silences::default();
        silences.add(1, 2, &Silence { cause: SilenceCause::Tls.into(), ..Silence::default() });
        let running = partition(0, &[(1, NodeDown), (3, NodeDown)]);
        let remedy = &super::check("t", &running, &silences)[0].remedy;
        assert!(remedy.contains("node 1") && !remedy.contains("recover"), "{remedy}");
        let moving = Partition { target_replicas: vec![2], ..partition(1, &[]) };
        assert!(!check(&moving)[0].is_problem);
    }

    #[test]
    fn running_nodes_without_their_data_lead_to_a_recovery() {
        for reason in [UnavailableReason::Behind, UnavailableReason::Stopped] {
            let found = check(&Partition { replicas: vec![1], ..partition(0, &[(1, reason)]) });
            assert_eq!(found.len(), 1, "{found:?}");
            let remedy = &found[0].remedy;
            assert!(remedy.contains("quipu recover") && !remedy.contains("start"), "{remedy}");
            assert!(remedy.contains("no replica is left"), "{remedy}");
        }
    }
}
