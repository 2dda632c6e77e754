//! Nodes and leaders. Clients need them to connect, so they require no permission.

use std::path::Path;

use quipu_engine::cluster::command::{self, Partition};
use quipu_engine::cluster::{Leader, Liveness, PartitionHealth};
use quipu_engine::raft::ReplicaStats;
use quipu_protocol::types::{ClusterId, Id, Level, LogId, NodeId};

use crate::{Context, Error, Route, topic};

/// The nodes of the cluster and the leaders of its logs, as this node knows them. Most methods are
/// those of [`quipu_engine::cluster::Node`].
#[derive(Debug, Clone, Copy)]
pub struct Topology<'a>(pub(super) &'a Context);

impl<'a> Topology<'a> {
    pub fn id(self) -> NodeId {
        self.0.node().id()
    }

    pub fn cluster(self) -> ClusterId {
        self.0.node().cluster()
    }

    /// Returns the level that the cluster uses.
    pub fn level(self) -> Level {
        self.0.level()
    }

    pub fn liveness(self) -> &'a Liveness {
        self.0.node().liveness()
    }

    pub fn shares_address(self) -> bool {
        self.0.node().shares_address()
    }

    pub fn may_lead(self, node: NodeId) -> bool {
        self.0.node().may_lead(node)
    }

    pub fn metadata_leader(self) -> Option<NodeId> {
        self.0.node().metadata_leader()
    }

    pub fn leads_metadata(self) -> bool {
        self.0.node().leads_metadata()
    }

    pub fn metadata_term(self) -> Option<u64> {
        self.0.node().metadata_term()
    }

    pub fn leader_of(self, log: LogId) -> Option<Leader> {
        self.0.node().leader_of(log)
    }

    pub fn live_leader_of(self, log: LogId) -> Option<Leader> {
        self.0.node().live_leader_of(log)
    }

    pub fn health_of(self, log: LogId, partition: &Partition) -> PartitionHealth {
        self.0.node().health_of(log, partition)
    }

    pub async fn inspect_metadata(self) -> Option<ReplicaStats> {
        self.0.node().inspect_metadata().await
    }

    /// Returns all nodes in the order of their ids.
    pub fn nodes(self) -> Vec<command::Node> {
        self.0.node().state().nodes().cloned().collect()
    }

    /// Returns true if this node leads a log.
    pub fn leads(self, log: LogId) -> bool {
        matches!(self.0.route(log, None), Route::Local(_))
    }

    /// Returns the leader of a log, if that is another node.
    pub fn remote_leader(self, log: LogId) -> Option<NodeId> {
        match self.0.route(log, None) {
            Route::Remote(leader) => Some(leader),
            Route::Local(_) | Route::Unknown => None,
        }
    }

    /// See [`Context::not_leader`].
    pub fn not_leader(self, log: LogId) -> Error {
        self.0.not_leader(log)
    }

    /// See [`Context::wait_for_next_leaders`].
    pub async fn wait_for_next_leaders(self, topics: &[Id]) {
        self.0.wait_for_next_leaders(topics).await;
    }

    /// Returns the number of replicas of a new topic. 0 requests the default.
    pub fn replicas_of(self, requested: u32) -> Result<usize, Error> {
        topic::replicas_of(requested, &self.0.node().state())
    }

    /// Returns the number that Kafka's leader epochs add to the terms of partitions. Clients ignore
    /// metadata whose epochs fall, so the number rises whenever a standby takes over.
    pub fn first_leader_epoch(self) -> u64 {
        const TERMS_PER_TAKEOVER: u64 = 100_000;
        self.0.node().state().pair().takeovers * TERMS_PER_TAKEOVER
    }

    /// Returns the data directory of this node, and its free space in bytes unless the disk fails.
    pub fn data_dir(self) -> (&'a Path, Option<u64>) {
        let dir = self.0.node().dir();
        (dir.root(), dir.free_bytes().ok())
    }
}
