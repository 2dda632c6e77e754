//! Rules about nodes that do not answer. The other nodes know the reason.
//!
//! **Advice that gives up data comes last.** It needs proof that no other cause is left: all nodes
//! that answer have found that no server runs there, and the cluster has all records without the
//! node.

use std::collections::{BTreeMap, BTreeSet};

use quipu_protocol::proto::v1::{Finding, Node, Silence, SilenceCause};
use quipu_protocol::types::text::node_names;

use super::cluster::name;

/// The knowledge about nodes that do not answer.
#[derive(Debug, Default)]
pub(super) struct Silences {
    /// The reasons by node. Each has the id of the node that has found it.
    reasons: BTreeMap<u64, Vec<(u64, Silence)>>,
    /// Nodes at whose addresses for clients a server accepts connections.
    serving: BTreeSet<u64>,
}

impl Silences {
    /// Adds what `reporter` has found out about `node`.
    pub(super) fn add(&mut self, node: u64, reporter: u64, silence: &Silence) {
        let known = self.reasons.entry(node).or_default();
        if !known.iter().any(|(other, _)| *other == reporter) {
            known.push((reporter, silence.clone()));
        }
    }

    /// Notes that a server accepts connections at the node's address for clients.
    pub(super) fn note_serving(&mut self, node: u64) {
        self.serving.insert(node);
    }

    fn known(&self, node: u64) -> &[(u64, Silence)] {
        self.reasons.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Returns the most precise reason, with the nodes that have found it.
    fn of(&self, node: u64) -> (Silence, Vec<u64>) {
        let known = self.known(node);
        // A cause with a higher number is more precise. Each cause above `Refused` disproves that
        // no server runs.
        let Some((_, best)) = known.iter().max_by_key(|(_, silence)| silence.cause) else {
            return (Silence::default(), Vec::new());
        };
        let same = known.iter().filter(|(_, silence)| silence.cause == best.cause);
        (best.clone(), same.map(|(reporter, _)| *reporter).collect())
    }

    /// Returns those of the nodes whose servers run.
    pub(super) fn running(&self, nodes: &[u64]) -> Vec<u64> {
        let is_running = |node: &u64| self.serving.contains(node) || self.of(*node).0.is_running();
        nodes.iter().copied().filter(is_running).collect()
    }

    /// Returns true if a node answers with an error, as it does until it has joined the cluster.
    pub(super) fn may_be_starting(&self, node: u64) -> bool {
        self.of(node).0.cause() == SilenceCause::Error
    }

    /// Returns the finding of a node that no other one reaches. `is_replaceable` is true if the
    /// others have all records and can take over its replicas.
    pub(super) fn check(&self, node: &Node, is_replaceable: bool) -> Finding {
        let Node { id, peer_address: address, .. } = node;
        let (Silence { cause, error }, reporters) = self.of(*id);
        let others = node_names(&reporters);
        let cause = SilenceCause::try_from(cause).unwrap_or_default();
        // Advice that gives up data needs the same cause from every node that reports one.
        let is_certain = reporters.len() == self.known(*id).len();
        let (what, remedy) = match cause {
            SilenceCause::Unspecified | SilenceCause::Refused | SilenceCause::Timeout
                if self.serving.contains(id) =>
            {
                (
                    format!(
                        "no connection from {others}, although a server listens at {}",
                        node.address
                    ),
                    format!(
                        "check the network and firewalls between these nodes and {address}, \
                         `peer_listen` and `peer_advertise`; if the server hangs, restart it"
                    ),
                )
            }
            SilenceCause::Unspecified => (
                format!("no answer from {}", node.address),
                "start the other nodes, which can find out the reason; then repeat `quipu doctor`"
                    .to_owned(),
            ),
            SilenceCause::Refused if is_replaceable && is_certain => (
                format!("no server runs at {address}"),
                format!(
                    "start it; if its disk is lost, start it with a new one; if it never returns: \
                     quipu node remove {id} --dead"
                ),
            ),
            SilenceCause::Refused => (
                format!("no server runs at {address}"),
                "start it: the cluster needs its data".to_owned(),
            ),
            SilenceCause::Timeout => (
                format!("{address} does not answer {others}: {error}"),
                "check that its machine runs and does not hang, and the network between the \
                 nodes; if the machine is lost, see `quipu node remove --help`"
                    .to_owned(),
            ),
            SilenceCause::Tls => (
                format!("it runs, but either it or {others} does not use TLS"),
                "set `tls.dir` at all nodes; with `tls.mode = \"optional\"`, a running cluster \
                 changes node by node"
                    .to_owned(),
            ),
            SilenceCause::ClusterKey => (
                format!("it runs, but has another cluster key than {others}"),
                "copy cluster.key from a running node to its `tls.dir`".to_owned(),
            ),
            SilenceCause::OtherCluster => (
                format!("the server at {address} belongs to another cluster"),
                "correct its `data_dir` or `peer_advertise`".to_owned(),
            ),
            SilenceCause::OtherNode => (
                format!("another node uses its address {address}"),
                "correct `peer_advertise` of one of the two nodes".to_owned(),
            ),
            SilenceCause::Error => (
                format!("it runs, but refuses {others}: {error}"),
                "wait until it has started; if it does not, see its log".to_owned(),
            ),
        };
        Finding::problem(&name(*id), what, remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIVES_UP: [&str; 3] = ["disk", "--dead", "recover"];

    fn finding(causes: &[SilenceCause], is_replaceable: bool) -> Finding {
        let mut silences = Silences::default();
        for (reporter, cause) in (2..).zip(causes) {
            silences.add(1, reporter, &Silence { cause: (*cause).into(), error: "e".to_owned() });
        }
        silences.check(&Node { id: 1, ..Node::default() }, is_replaceable)
    }

    #[test]
    fn data_is_given_up_only_if_no_server_runs_and_the_other_nodes_have_all_records() {
        use SilenceCause::{
            ClusterKey, Error, OtherCluster, OtherNode, Refused, Timeout, Tls, Unspecified,
        };
        let gives_up = |found: &Finding| GIVES_UP.iter().any(|word| found.remedy.contains(word));
        assert!(gives_up(&finding(&[Refused, Refused], true)));
        assert!(!gives_up(&finding(&[Refused, Refused], false)));
        assert!(!gives_up(&finding(&[], true)));
        let mut serving = Silences::default();
        serving.add(1, 2, &Silence { cause: Timeout.into(), error: String::new() });
        serving.note_serving(1);
        assert!(!gives_up(&serving.check(&Node { id: 1, ..Node::default() }, true)));
        for other in [Unspecified, Timeout, Tls, ClusterKey, OtherCluster, OtherNode, Error] {
            for causes in [&[other][..], &[Refused, other], &[other, Refused]] {
                let found = finding(causes, true);
                assert!(!gives_up(&found), "{causes:?}: {found:?}");
            }
        }
    }

    #[test]
    fn the_nodes_that_know_the_reason_are_named() {
        let found = finding(&[SilenceCause::Tls, SilenceCause::Refused, SilenceCause::Tls], true);
        assert_eq!(found.what, "it runs, but either it or nodes 2 and 4 does not use TLS");
    }
}
