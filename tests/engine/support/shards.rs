//! The parts for tests of single layers: shard pools with small files, connected by queues.

use std::collections::BTreeSet;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use quipu_engine::raft::{
    AgreedClock, Config, Membership, SendFrame, ShardPool, ShardPoolConfig, StateMachine,
    create_replica,
};
use quipu_engine::storage::{self, DataDir};
use quipu_protocol::types::{ClusterId, LogId, NodeId};
use uuid::Uuid;

pub const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0xC1));

/// Returns a configuration with short timeouts, so that elections are fast.
pub fn raft_config() -> Config {
    Config {
        election_timeout: Duration::from_millis(500),
        heartbeat_interval: Duration::from_millis(100),
        ..Config::default()
    }
}

/// Returns a configuration that reserves no disk space.
pub fn storage_config(segment_bytes: u64) -> storage::Config {
    let default = storage::Config::default();
    storage::Config {
        segment_bytes,
        disk_free_limit_bytes: 0,
        emergency_reserve_bytes: 0,
        ..default
    }
}

/// Delivers frames between the shard pools of up to three nodes. Nodes can be disconnected.
pub struct Network<M: StateMachine> {
    pools: [OnceLock<Weak<ShardPool<M>>>; 3],
    isolated: Mutex<BTreeSet<NodeId>>,
}

impl<M: StateMachine + Send + 'static> Network<M>
where
    M::Request: Send,
    M::Response: Send,
{
    pub fn new() -> Arc<Self> {
        Arc::new(Self { pools: Default::default(), isolated: Mutex::default() })
    }

    pub fn connect(&self, node: NodeId, pool: &Arc<ShardPool<M>>) {
        assert!(self.pools[node.0 as usize - 1].set(Arc::downgrade(pool)).is_ok());
    }

    pub fn isolate(&self, node: NodeId) {
        self.isolated.lock().unwrap().insert(node);
    }

    pub fn reconnect(&self) {
        self.isolated.lock().unwrap().clear();
    }

    fn receiver(&self, from: NodeId, to: NodeId) -> Option<Arc<ShardPool<M>>> {
        let isolated = self.isolated.lock().unwrap();
        let is_connected = !isolated.contains(&from) && !isolated.contains(&to);
        self.pools[to.0 as usize - 1].get().filter(|_| is_connected)?.upgrade()
    }

    /// Returns the send function of a node. Each connection has a bounded queue and a thread, which
    /// ends with the node.
    fn sender(self: &Arc<Self>, from: NodeId) -> SendFrame {
        let queues = [1, 2, 3].map(|to| {
            let (queue, frames) = sync_channel::<Bytes>(1024);
            let network = self.clone();
            std::thread::spawn(move || {
                for frame in frames {
                    if let Some(pool) = network.receiver(from, NodeId(to)) {
                        pool.deliver(from, frame).unwrap();
                    }
                }
            });
            queue
        });
        Arc::new(move |to, _priority, frame| {
            queues[to.0 as usize - 1].try_send(frame.to_bytes()).is_ok()
        })
    }

    /// Returns the configuration of a node's shard pool. A failed disk causes a panic.
    pub fn pool_config(self: &Arc<Self>, node: NodeId, raft: Config) -> ShardPoolConfig {
        ShardPoolConfig {
            cluster: CLUSTER,
            node,
            raft,
            shards: 1,
            inline_execution: true,
            readers: 1,
            clock: AgreedClock::default(),
            seed: node.0,
            send: self.sender(node),
            on_fatal: Arc::new(|error| panic!("the disk failed: {error}")),
        }
    }
}

/// Creates the logs of new replicas and syncs them.
pub fn create_replicas<M: StateMachine>(dir: &DataDir, ids: &[LogId], members: &Membership) {
    let create = |id: &LogId| create_replica::<M>(dir, *id, Some(members)).unwrap();
    let logs: Vec<_> = ids.iter().map(create).collect();
    dir.sync_logs(&logs).unwrap();
    dir.journal().sync().unwrap();
}
