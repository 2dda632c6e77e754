//! Partitions with three replicas and without servers: real files and threads, a simulated network.

use std::path::Path;
use std::sync::Arc;

use quipu_engine::partition::{AppendBudget, Handle, Replica};
use quipu_engine::raft::{Config, Durability, Membership, ShardPool, open_replica};
use quipu_engine::storage::fs::Fs;
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{self, DataDir, Entry, Kind};
use quipu_protocol::types::{LogId, NodeId, ReplicaId};
use uuid::Uuid;

use crate::block_until;
use crate::shards::{Network, create_replicas, raft_config, storage_config};

/// Returns the id of partition `n`.
pub fn partition(n: u128) -> LogId {
    LogId(Uuid::from_u128(0xAA00_0000 + n))
}

/// The configuration of a cluster.
#[derive(Clone)]
pub struct Setup {
    pub partitions: u128,
    pub durability: Durability,
    pub storage: storage::Config,
    pub raft: Config,
    /// The file system of each node.
    pub fs: [Arc<dyn Fs>; 3],
}

impl Setup {
    /// Returns a configuration with small segments and short timeouts.
    pub fn for_tests(partitions: u128, durability: Durability) -> Self {
        let storage = storage_config(256 * 1024);
        let raft = raft_config();
        let fs = real_files();
        Self { partitions, durability, storage, raft, fs }
    }
}

/// The replicas of all partitions on three nodes.
pub struct Partitions {
    pub network: Arc<Network<Replica>>,
    hosts: Vec<Arc<ShardPool<Replica>>>,
    pub handles: Vec<Vec<Handle>>,
}

impl Drop for Partitions {
    /// Stops the nodes before their directories are deleted. The network threads may still use a
    /// node.
    fn drop(&mut self) {
        self.hosts.iter().for_each(|host| host.stop());
    }
}

impl Partitions {
    /// Creates partitions on three new nodes with directories below `root`.
    pub fn create(root: &Path, setup: &Setup) -> Self {
        let members = Membership::of_voters([1, 2, 3].map(|n| ReplicaId::new(NodeId(n), 1)));
        let ids: Vec<_> = (0..setup.partitions).map(partition).collect();
        for node in 1..=3 {
            create_replicas::<Replica>(&open_dir(root, NodeId(node), setup), &ids, &members);
        }
        Self::start(root, setup)
    }

    /// Starts three nodes with existing directories.
    pub fn start(root: &Path, setup: &Setup) -> Self {
        let network = Network::new();
        let mut hosts = Vec::new();
        let handles = [1, 2, 3].map(NodeId).map(|node| {
            let dir = Arc::new(open_dir(root, node, setup));
            let config = network.pool_config(node, setup.raft.clone());
            let host = Arc::new(ShardPool::start(config, dir.clone()).unwrap());
            network.connect(node, &host);
            let budget = AppendBudget::new(64 * 1024 * 1024);
            let open = |n| {
                let replica = ReplicaId::new(node, 1);
                let opened = open_replica(&dir, partition(n), replica, setup.durability).unwrap();
                let opened_replica = host.open(opened).unwrap();
                Handle::new(partition(n), host.clone(), opened_replica, budget.clone())
            };
            let handles = (0..setup.partitions).map(open).collect();
            hosts.push(host);
            handles
        });
        Self { network, hosts, handles: handles.into() }
    }

    pub fn host(&self, node: NodeId) -> &Arc<ShardPool<Replica>> {
        &self.hosts[node.0 as usize - 1]
    }

    /// Waits for the leader of partition `n` and returns its handle.
    pub fn leader(&self, n: usize) -> &Handle {
        let leads = |handle: &&Handle| handle.is_leader();
        block_until("a leader", || {
            let leaders = self.handles.iter().map(|handles| &handles[n]).filter(leads);
            leaders.max_by_key(|handle| handle.status().term)
        })
    }
}

pub fn real_files() -> [Arc<dyn Fs>; 3] {
    [1, 2, 3].map(|_| -> Arc<dyn Fs> { Arc::new(OsFs::new()) })
}

/// Opens the data directory of a node below `root`.
pub fn open_dir(root: &Path, node: NodeId, setup: &Setup) -> DataDir {
    let fs = setup.fs[node.0 as usize - 1].clone();
    let config = setup.storage.clone();
    DataDir::open(fs, &root.join(node.to_string()), config).unwrap()
}

/// Returns a batch of `len` bytes with one record that contains `n`.
pub fn batch(n: u64, len: usize) -> Entry {
    let mut payload = n.to_le_bytes().to_vec();
    payload.resize(len.max(8), n as u8);
    let crc = crc32fast::hash(&payload);
    Entry::new(Kind::Records, 0, 0, payload.into(), crc).with_records(0, 1)
}

/// Reads all records of a partition on one node. Returns the number of each record.
pub fn read_all(handle: &Handle) -> Vec<u64> {
    let mut read = Vec::new();
    let mut offset = handle.reader().log_start_offset();
    loop {
        let fetched = handle.fetch(offset..u64::MAX, 1 << 20, storage::Access::Blocking).unwrap();
        if fetched.batches.is_empty() {
            return read;
        }
        for entry in &fetched.batches {
            assert_eq!(entry.header.base_offset, read.len() as u64, "offsets must not have gaps");
            read.push(u64::from_le_bytes(entry.payload[..8].try_into().unwrap()));
        }
        offset = fetched.next_offset;
    }
}
