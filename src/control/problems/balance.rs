//! Finds nodes that have far fewer replicas than others.

use quipu_protocol::proto::v1::{Finding, Node, RebalanceResponse};
use quipu_protocol::types::text::node_names;

/// Returns the running nodes with less than half as many replicas as another one.
pub(super) fn few_replicas(nodes: &[Node]) -> Vec<u64> {
    let most = nodes.iter().map(|node| node.replica_count).max().unwrap_or(0);
    nodes
        .iter()
        .filter(|node| node.alive && node.replica_count * 2 < most)
        .map(|node| node.id)
        .collect()
}

/// Returns a finding if replicas should move to these nodes. Racks or full nodes can be the reason
/// for a difference. Then the plan has no moves.
pub(super) fn check(few: &[u64], plan: &RebalanceResponse) -> Option<Finding> {
    if plan.moves.is_empty() {
        return None;
    }
    let what = format!("far fewer replicas on {} than on others", node_names(few));
    let remedy =
        if plan.running { "wait until the rebalance is done" } else { "quipu cluster rebalance" };
    Some(Finding::note("cluster", what, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_down_needs_no_more_replicas() {
        let node = |id, alive, replica_count| Node { id, alive, replica_count, ..Node::default() };
        assert_eq!(few_replicas(&[node(1, true, 9), node(2, true, 0), node(3, false, 0)]), [2]);
    }
}
