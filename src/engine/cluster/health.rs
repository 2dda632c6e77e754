//! The health of a partition, judged from the reports of the nodes.
//!
//! Metrics, alerts, `/readyz`, the API and the command line all use this judgement. The nodes send
//! their reports to all others, so all nodes come to the same result within seconds.

use std::collections::HashMap;

use quipu_protocol::types::{NodeId, ReplicaId};

use super::command::Partition;
use super::reports::{Leader, ReplicaReport, leader_in};

/// The leader of a partition, and the replicas that could not replace it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionHealth {
    /// The leader, if it can commit records. Without it, the partition is offline.
    pub leader: Option<Leader>,
    /// The nodes whose replicas could not take over, each with the reason.
    pub unavailable: Vec<(NodeId, Unavailable)>,
    replicas: usize,
}

/// The values from which the health of all partitions follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthInputs {
    /// Changes of the replicas on this node, and of those in the metadata.
    pub(super) own_changes: u64,
    /// Number of changes in the reports of all nodes.
    pub(super) reports: u64,
    /// The nodes that send no heartbeats.
    pub(super) silent: Vec<NodeId>,
}

/// Totals of the health of all partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthTotals {
    /// Partitions that accept no records.
    pub offline: u64,
    /// Partitions with replicas that could not take over.
    pub under_replicated: u64,
    /// Partitions that each node leads.
    pub leaders: HashMap<NodeId, u64>,
}

impl Extend<PartitionHealth> for HealthTotals {
    fn extend<T: IntoIterator<Item = PartitionHealth>>(&mut self, partitions: T) {
        for partition in partitions {
            self.offline += u64::from(partition.is_offline());
            self.under_replicated += u64::from(!partition.unavailable.is_empty());
            if let Some(leader) = partition.leader {
                *self.leaders.entry(leader.node).or_default() += 1;
            }
        }
    }
}

/// The reason why a replica could not take over now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unavailable {
    /// Its node sends no heartbeats.
    NodeDown,
    /// It does not run, or it cannot commit records.
    Stopped,
    /// It lacks committed entries.
    Behind,
}

impl PartitionHealth {
    /// Judges a partition by the nodes' reports about it. `known` is the leader that the local
    /// replica knows, and `is_up` returns true for nodes that send heartbeats.
    pub(super) fn judge(
        partition: &Partition,
        reports: &[(NodeId, ReplicaReport)],
        known: Option<Leader>,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Self {
        let mut leader = None;
        let mut behind: &[ReplicaId] = &[];
        let newest = known.into_iter().chain(leader_in(reports)).max_by_key(|leader| leader.term);
        if let Some(newest) = newest
            && is_up(newest.node)
            && !is_stopped(reports, newest.node)
        {
            leader = Some(newest);
            // Only the leader knows which followers lack entries.
            if let Some(report) = report_of(reports, newest.node) {
                behind = &report.behind;
            }
        }

        let mut unavailable = Vec::new();
        for &id in &partition.replicas {
            let replica = ReplicaId(id);
            let node = replica.node();
            // A node that lost its disk gets a new replica, which is not a member yet.
            let is_replaced = partition.replica_on(node) != Some(replica);
            if !is_up(node) {
                unavailable.push((node, Unavailable::NodeDown));
            } else if is_stopped(reports, node) {
                unavailable.push((node, Unavailable::Stopped));
            } else if is_replaced || behind.contains(&replica) {
                unavailable.push((node, Unavailable::Behind));
            }
        }
        Self { leader, unavailable, replicas: partition.replicas.len() }
    }

    /// Returns true if the partition accepts no records.
    pub fn is_offline(&self) -> bool {
        self.leader.is_none()
    }

    /// Returns the reason why the replica on a node could not take over.
    pub fn unavailable(&self, node: NodeId) -> Option<Unavailable> {
        let found = self.unavailable.iter().find(|(of, _)| *of == node);
        found.map(|(_, reason)| *reason)
    }

    /// Returns true if a majority of the replicas runs, so that it can elect a leader.
    pub fn has_majority(&self) -> bool {
        let mut running = self.replicas;
        for &(_, reason) in &self.unavailable {
            if reason != Unavailable::Behind {
                running -= 1;
            }
        }
        is_majority(running, self.replicas)
    }

    /// Returns true if the partition would stop without `node` now, but not after the replicas that
    /// are behind have caught up.
    pub fn must_wait_for_others(&self, node: NodeId) -> bool {
        let mut available = self.replicas - 1;
        let mut behind = 0;
        for &(other, reason) in &self.unavailable {
            if other == node {
                continue;
            }
            available = available.saturating_sub(1);
            if reason == Unavailable::Behind {
                behind += 1;
            }
        }
        !is_majority(available, self.replicas) && is_majority(available + behind, self.replicas)
    }
}

fn report_of(reports: &[(NodeId, ReplicaReport)], node: NodeId) -> Option<&ReplicaReport> {
    let (_, report) = reports.iter().find(|(from, _)| *from == node)?;
    Some(report)
}

fn is_stopped(reports: &[(NodeId, ReplicaReport)], node: NodeId) -> bool {
    report_of(reports, node).is_some_and(|report| report.is_stopped)
}

fn is_majority(count: usize, replicas: usize) -> bool {
    count > replicas / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: u64, incarnation: u64) -> ReplicaId {
        ReplicaId::new(NodeId(node), incarnation)
    }

    fn partition(replicas: &[u64]) -> Partition {
        let replicas = replicas.iter().map(|node| replica(*node, 1).0).collect();
        Partition { replicas, ..Partition::default() }
    }

    fn leads(node: u64, term: u64, behind: &[ReplicaId]) -> (NodeId, ReplicaReport) {
        let behind = behind.to_vec();
        (NodeId(node), ReplicaReport { term, is_stopped: false, behind })
    }

    fn stopped(node: u64) -> (NodeId, ReplicaReport) {
        (NodeId(node), ReplicaReport { is_stopped: true, ..ReplicaReport::default() })
    }

    /// Judges a partition on nodes 1 to 3, of which `down` are down.
    fn judge(reports: &[(NodeId, ReplicaReport)], down: &[u64]) -> PartitionHealth {
        let is_up = |node: NodeId| !down.contains(&node.0);
        PartitionHealth::judge(&partition(&[1, 2, 3]), reports, None, is_up)
    }

    #[test]
    fn a_leader_on_a_node_that_is_down_is_no_leader() {
        let leader = [leads(1, 5, &[])];
        let sound = judge(&leader, &[]);
        assert_eq!(sound.leader, Some(Leader { node: NodeId(1), term: 5 }));
        assert_eq!(sound.unavailable, []);
        let down = judge(&leader, &[1]);
        assert!(down.is_offline() && down.has_majority());
        assert_eq!(down.unavailable, [(NodeId(1), Unavailable::NodeDown)]);
        assert!(!judge(&leader, &[1, 2]).has_majority());
        let next = judge(&[leads(1, 5, &[]), leads(2, 6, &[])], &[1]);
        assert_eq!(next.leader, Some(Leader { node: NodeId(2), term: 6 }));
    }

    #[test]
    fn a_leader_that_commits_nothing_is_no_leader() {
        let blocked = ReplicaReport { term: 5, is_stopped: true, behind: Vec::new() };
        let known = Some(Leader { node: NodeId(1), term: 5 });
        let reports = [(NodeId(1), blocked)];
        let health = PartitionHealth::judge(&partition(&[1]), &reports, known, |_| true);
        assert!(health.is_offline());
        assert_eq!(health.unavailable(NodeId(1)), Some(Unavailable::Stopped));
    }

    #[test]
    fn replicas_that_are_behind_stopped_or_replaced_cannot_take_over() {
        let health = judge(&[leads(1, 5, &[replica(2, 1)]), stopped(3)], &[]);
        let expected = [(NodeId(2), Unavailable::Behind), (NodeId(3), Unavailable::Stopped)];
        assert_eq!(health.unavailable, expected);
        let mut replaced = partition(&[1, 2, 3]);
        replaced.target_replicas =
            vec![replaced.replicas[0], replaced.replicas[1], replica(3, 2).0];
        let health = PartitionHealth::judge(&replaced, &[leads(1, 5, &[])], None, |_| true);
        assert_eq!(health.unavailable, [(NodeId(3), Unavailable::Behind)]);
    }

    #[test]
    fn a_node_waits_for_others_only_if_they_catch_up() {
        let behind = judge(&[leads(1, 5, &[replica(2, 1)])], &[]);
        assert!(behind.must_wait_for_others(NodeId(1)) && behind.must_wait_for_others(NodeId(3)));
        assert!(!behind.must_wait_for_others(NodeId(2)));
        let down = judge(&[leads(1, 5, &[])], &[2]);
        assert!(!down.must_wait_for_others(NodeId(1)), "a node that is down may never return");
    }
}
