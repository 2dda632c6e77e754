//! The other nodes that the groups of a shard communicate with, and whether they are alive.
//!
//! Nodes exchange heartbeats for all groups at once. Each shard sends them for its own groups only,
//! so a shard that is blocked by its disk is silent even if the rest of the node runs. Groups
//! therefore depend on the shard of the other node that owns the same group.
//!
//! A node is lost in one of two ways:
//! * One of its shards was silent for an election timeout. It may still run.
//! * Its process ended: the node refuses connections after it closed one, or its heartbeats come
//!   from another process. Its groups have no leader there any more.

use std::collections::BTreeMap;

use quipu_protocol::types::{LogId, NodeId};

use super::group::splitmix64;

/// Maximum number of shards of a node.
const SHARDS_MAX: usize = 1024;

/// Returns the shard that owns a group on a node with `shards` shards. Group ids are random.
pub(super) fn shard_of(group: LogId, shards: usize) -> usize {
    (splitmix64(group.0.as_u64_pair().1) % shards as u64) as usize
}

/// Heartbeat of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heartbeat {
    /// Id of the process, unique on its node.
    pub(super) process: u64,
    /// Number of the sending shard.
    pub(super) shard: usize,
    /// Number of shards of the node.
    pub(super) shards: usize,
}

/// Loss of a node or shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// A shard was silent for an election timeout.
    Silent { node: NodeId, shard: usize, shards: usize },
    /// The node's process ended.
    Ended(NodeId),
}

impl Loss {
    pub(super) fn node(self) -> NodeId {
        match self {
            Self::Silent { node, .. } | Self::Ended(node) => node,
        }
    }

    /// Returns true if the lost part of the node includes its replica of `group`.
    pub(super) fn concerns(self, group: LogId) -> bool {
        match self {
            Self::Silent { shard, shards, .. } => shard_of(group, shards) == shard,
            Self::Ended(_) => true,
        }
    }
}

/// The other nodes known to a shard.
#[derive(Debug, Default)]
pub(super) struct Peers {
    known: BTreeMap<NodeId, Peer>,
    next_heartbeat_ms: u64,
}

#[derive(Debug)]
struct Peer {
    /// Process id of its last heartbeat, or 0 before the first one.
    process: u64,
    /// One element until the first heartbeat gives the number of shards.
    shards: Vec<Contact>,
    has_ended: bool,
    is_end_reported: bool,
}

/// Time at which a shard of another node was last heard.
#[derive(Debug, Clone, Copy, Default)]
struct Contact {
    received_ms: Option<u64>,
    is_lost: bool,
}

impl Default for Peer {
    fn default() -> Self {
        let shards = vec![Contact::default()];
        Self { process: 0, shards, has_ended: false, is_end_reported: true }
    }
}

impl Peers {
    /// Records a message of a group on `node`.
    pub(super) fn received_from(&mut self, node: NodeId, group: LogId, now_ms: u64) {
        let peer = self.known.entry(node).or_default();
        let shard = shard_of(group, peer.shards.len());
        peer.note_closed(shard, now_ms);
    }

    /// Records a heartbeat of `node`.
    pub(super) fn on_heartbeat(&mut self, node: NodeId, heartbeat: Heartbeat, now_ms: u64) {
        let Heartbeat { process, shard, shards } = heartbeat;
        if shard >= shards || shards > SHARDS_MAX {
            return;
        }
        let peer = self.known.entry(node).or_default();
        if peer.process != process && peer.process != 0 {
            peer.end();
        }
        peer.process = process;
        if peer.shards.len() != shards {
            // The other shards get the full timeout for their first heartbeat.
            let contact = Contact { received_ms: Some(now_ms), is_lost: false };
            peer.shards = vec![contact; shards];
        }
        peer.note_closed(shard, now_ms);
    }

    /// Records that the process of `node` ended.
    pub(super) fn ended(&mut self, node: NodeId) {
        let peer = self.known.entry(node).or_default();
        if !peer.has_ended {
            peer.end();
        }
    }

    /// Records a message to `node`.
    pub(super) fn sent_to(&mut self, node: NodeId) {
        self.known.entry(node).or_default();
    }

    /// Returns true if the shard of `node` that owns `group` was heard recently.
    pub(super) fn is_alive(&self, node: NodeId, group: LogId) -> bool {
        self.known.get(&node).is_some_and(|peer| {
            let contact = peer.shards[shard_of(group, peer.shards.len())];
            !contact.is_lost && contact.received_ms.is_some()
        })
    }

    /// Returns the nodes to send a heartbeat to. They are due at the multiples of `every_ms`, so
    /// the shards of a node send them together.
    pub(super) fn heartbeats_due(&mut self, now_ms: u64, every_ms: u64) -> Vec<NodeId> {
        if now_ms < self.next_heartbeat_ms {
            return Vec::new();
        }
        self.next_heartbeat_ms = (now_ms + 1).next_multiple_of(every_ms);
        self.known.keys().copied().collect()
    }

    /// Returns the losses since the last call. A shard is lost after `timeout_ms` of silence.
    pub(super) fn losses(&mut self, now_ms: u64, timeout_ms: u64) -> Vec<Loss> {
        let mut losses = Vec::new();
        for (node, peer) in &mut self.known {
            if !std::mem::replace(&mut peer.is_end_reported, true) {
                losses.push(Loss::Ended(*node));
            }
            let shards = peer.shards.len();
            for (shard, contact) in peer.shards.iter_mut().enumerate() {
                let is_silent =
                    contact.received_ms.is_none_or(|last_ms| last_ms + timeout_ms < now_ms);
                if is_silent && !std::mem::replace(&mut contact.is_lost, is_silent) {
                    losses.push(Loss::Silent { node: *node, shard, shards });
                }
            }
        }
        losses
    }
}

impl Peer {
    fn note_closed(&mut self, shard: usize, now_ms: u64) {
        self.has_ended = false;
        self.shards[shard] = Contact { received_ms: Some(now_ms), is_lost: false };
    }

    fn end(&mut self) {
        (self.has_ended, self.is_end_reported) = (true, false);
        self.shards.fill(Contact { received_ms: None, is_lost: true });
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const NODE: NodeId = NodeId(2);

    fn group(id: u128) -> LogId {
        LogId(Uuid::from_u128(id))
    }

    fn heartbeat(process: u64, shard: usize) -> Heartbeat {
        Heartbeat { process, shard, shards: 2 }
    }

    fn silent(shard: usize, shards: usize) -> Loss {
        Loss::Silent { node: NODE, shard, shards }
    }

    #[test]
    fn a_silent_node_is_reported_once_and_alive_when_heard_again() {
        let mut peers = Peers::default();
        peers.received_from(NODE, group(1), 0);
        assert_eq!(peers.losses(100, 100), []);
        assert_eq!(peers.losses(101, 100), [silent(0, 1)]);
        assert_eq!(peers.losses(500, 100), []);
        assert!(!peers.is_alive(NODE, group(1)));
        peers.received_from(NODE, group(1), 600);
        assert!(peers.is_alive(NODE, group(1)));
        assert_eq!(peers.losses(701, 100), [silent(0, 1)]);
    }

    #[test]
    fn a_blocked_shard_is_lost_although_others_send_heartbeats() {
        let mut peers = Peers::default();
        peers.on_heartbeat(NODE, heartbeat(7, 0), 0);
        peers.on_heartbeat(NODE, heartbeat(7, 1), 0);
        peers.on_heartbeat(NODE, heartbeat(7, 1), 90);
        let lost = peers.losses(101, 100);
        assert_eq!(lost, [silent(0, 2)]);
        for id in 0..20 {
            let is_blocked = shard_of(group(id), 2) == 0;
            assert_eq!(lost[0].concerns(group(id)), is_blocked);
            assert_eq!(peers.is_alive(NODE, group(id)), !is_blocked);
        }
    }

    #[test]
    fn a_heartbeat_of_a_new_process_reports_the_end_of_the_old_one() {
        let mut peers = Peers::default();
        peers.on_heartbeat(NODE, heartbeat(7, 0), 0);
        assert_eq!(peers.losses(1, 100), []);
        peers.on_heartbeat(NODE, heartbeat(8, 0), 1);
        assert_eq!(peers.losses(2, 100), [Loss::Ended(NODE)]);
        assert_eq!(peers.losses(3, 100), []);
    }

    #[test]
    fn an_end_is_reported_once_until_the_node_is_heard_again() {
        let mut peers = Peers::default();
        peers.received_from(NODE, group(1), 0);
        peers.ended(NODE);
        assert!(!peers.is_alive(NODE, group(1)));
        assert_eq!(peers.losses(1, 100), [Loss::Ended(NODE)]);
        peers.ended(NODE);
        assert_eq!(peers.losses(500, 100), []);
        peers.received_from(NODE, group(1), 600);
        peers.ended(NODE);
        assert_eq!(peers.losses(601, 100), [Loss::Ended(NODE)]);
    }

    #[test]
    fn every_known_node_gets_one_heartbeat_per_interval() {
        let mut peers = Peers::default();
        peers.received_from(NodeId(2), group(1), 0);
        peers.sent_to(NodeId(3));
        assert_eq!(peers.heartbeats_due(0, 300), [NodeId(2), NodeId(3)]);
        assert_eq!(peers.heartbeats_due(299, 300), []);
        assert_eq!(peers.heartbeats_due(310, 300), [NodeId(2), NodeId(3)]);
        assert_eq!(peers.heartbeats_due(600, 300), [NodeId(2), NodeId(3)]);
    }
}
