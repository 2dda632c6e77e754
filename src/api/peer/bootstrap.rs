//! The state of a node that its peers can query before and after it joins a cluster.
//!
//! # How a cluster is created
//! Each new node queries the identity of its seeds. If a seed belongs to a cluster, the node joins
//! that cluster. If all seeds answer and none belongs to a cluster, the node with the lowest id
//! creates one. It writes a bootstrap record into its own directory first, and then sends it to the
//! others. Each of them keeps the first record that it receives.
//!
//! A node that lost its directory finds the others in a cluster, so it never creates a second
//! one. While a seed does not answer, no node creates a cluster, because that seed may belong to
//! one. Before a node creates a cluster, it waits for a moment, in which the nodes of a former
//! cluster open streams to it.

use std::sync::{Arc, Mutex, OnceLock};

use quipu_engine::cluster::{ClusterBootstrap, Identity, NextStart, Node};
use quipu_engine::storage::{self, DataDir};
use quipu_protocol::types::NodeId;
use tokio::sync::watch;
use uuid::Uuid;

use super::channels::Channels;

/// The identity of a node and, once it runs, the node itself.
#[derive(Debug)]
pub struct Bootstrap {
    dir: Arc<DataDir>,
    channels: Arc<Channels>,
    identity: Mutex<Identity>,
    bootstrap: watch::Sender<Option<ClusterBootstrap>>,
    /// The number of streams that other nodes have opened.
    arrivals: watch::Sender<u64>,
    /// The address of a node that opened a stream before this one was running.
    member: watch::Sender<Option<String>>,
    node: OnceLock<Arc<Node>>,
}

impl Bootstrap {
    /// Creates the state of a node that is not running yet.
    pub fn new(dir: Arc<DataDir>, identity: Identity, channels: Arc<Channels>) -> Self {
        let bootstrap = watch::Sender::new(identity.cluster.clone());
        let identity = Mutex::new(identity);
        let arrivals = watch::Sender::new(0);
        let member = watch::Sender::new(None);
        Self { dir, channels, identity, bootstrap, arrivals, member, node: OnceLock::new() }
    }

    /// Returns the connections to other nodes.
    pub fn channels(&self) -> &Arc<Channels> {
        &self.channels
    }

    /// Counts a stream that another node has opened.
    pub(super) fn note_arrival(&self) {
        self.arrivals.send_modify(|count| *count += 1);
    }

    /// Records that a node, which belongs to a cluster, tries to reach this one before it runs.
    pub(super) fn note_member(&self, address: &str) {
        self.member.send_replace(Some(address.to_owned()));
    }

    /// Returns the address of a node whose cluster knows this one.
    pub fn member(&self) -> Option<String> {
        self.member.borrow().clone()
    }

    /// Waits for the address of a node whose cluster knows this one.
    ///
    /// Cancel safe: changes nothing.
    pub async fn wait_for_member(&self) -> String {
        let mut member = self.member.subscribe();
        let found = member.wait_for(Option::is_some).await;
        found.ok().and_then(|found| found.clone()).expect("the sender exists")
    }

    /// Returns a receiver that changes when another node opens a stream.
    pub(super) fn watch_arrivals(&self) -> watch::Receiver<u64> {
        self.arrivals.subscribe()
    }

    /// Returns the identity of the node.
    pub fn identity(&self) -> Identity {
        self.identity.lock().expect("no thread panics with the lock").clone()
    }

    /// Returns the bootstrap record of the node's cluster, if the node belongs to one.
    pub fn bootstrap(&self) -> Option<ClusterBootstrap> {
        self.bootstrap.borrow().clone()
    }

    /// Adds the node to a cluster, unless it already belongs to one. Returns the record of its
    /// cluster.
    ///
    /// DURABILITY: the record is on disk before any other node learns that this node has it.
    ///
    /// # Errors
    /// The record could not be stored. The node belongs to no cluster.
    pub fn join_cluster(&self, cluster: &ClusterBootstrap) -> storage::Result<ClusterBootstrap> {
        let mut identity = self.identity.lock().expect("no thread panics with the lock");
        if let Some(current) = &identity.cluster {
            return Ok(current.clone());
        }
        let adopted = Identity { cluster: Some(cluster.clone()), ..identity.clone() };
        adopted.store(&self.dir)?;
        *identity = adopted;
        self.bootstrap.send_replace(Some(cluster.clone()));
        Ok(cluster.clone())
    }

    /// Stores the incarnation of the node. Its data is ready for a normal start.
    ///
    /// # Errors
    /// The incarnation could not be stored.
    pub fn set_incarnation(&self, incarnation: u64) -> storage::Result<Identity> {
        let mut identity = self.identity.lock().expect("no thread panics with the lock");
        let next_start = NextStart::Normal.into();
        let named = Identity { incarnation, next_start, ..identity.clone() };
        named.store(&self.dir)?;
        *identity = named.clone();
        Ok(named)
    }

    /// Gives the data directory a new id, so that the node registers as a new node.
    ///
    /// DURABILITY: the old logs go to quarantine, and are not deleted. A node that was removed as
    /// dead can have the only copy of some records.
    ///
    /// # Errors
    /// The identity could not be stored.
    pub fn start_over(&self) -> storage::Result<()> {
        let mut identity = self.identity.lock().expect("no thread panics with the lock");
        let next_start = NextStart::WithNewReplicas.into();
        let new = Identity {
            directory: Uuid::new_v4().into(),
            incarnation: 0,
            next_start,
            ..identity.clone()
        };
        new.store(&self.dir)?;
        *identity = new;
        Ok(())
    }

    /// Returns the node, once it runs.
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.node.get()
    }

    /// Sets the running node.
    ///
    /// # Panics
    /// Panics if the node is already set.
    pub fn open(&self, node: Arc<Node>) {
        assert!(self.node.set(node).is_ok(), "a node starts once");
    }

    /// Returns the address at which other nodes reach `node`.
    pub(crate) fn peer_address(&self, node: NodeId) -> Option<String> {
        if let Some(running) = self.node.get() {
            return running.peer_address(node);
        }
        let mut peers = self.known_peers().into_iter();
        peers.find(|(peer, _)| *peer == node).map(|(_, address)| address)
    }

    /// Returns the nodes that this one knows, with their addresses.
    pub fn known_peers(&self) -> Vec<(NodeId, String)> {
        if let Some(node) = self.node.get() {
            let state = node.state();
            if state.nodes().len() > 0 {
                let peers = state.nodes().map(|n| (n.node_id(), n.peer_address.clone()));
                return peers.collect();
            }
        }
        let cluster = self.bootstrap.borrow();
        let initial_nodes = cluster.iter().flat_map(|cluster| &cluster.initial_nodes);
        initial_nodes
            .map(|initial_node| (NodeId(initial_node.node), initial_node.peer_address.clone()))
            .collect()
    }
}
