//! Servers in simulated processes, each on its own host.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use quipu::client::{Client, ClientConfig};
use quipu::config::ServerConfig;
use quipu::partition::CompactionConfig;
use quipu::shutdown::{Shutdown, Stage};
use quipu::types::NodeId;
use quipu::{server, storage};
use quipu_testing::workloads::TIMEOUT;
use quipu_testing::workloads::clients::Shared;
use quipu_testing::{Rng, Wait};

use tokio::time::sleep;

use crate::disk::Disk;
use crate::kernel::{self, Host, Pid};

/// The nodes that form the cluster. Later nodes join it.
const FIRST_NODES: u64 = 3;
/// Each request costs real time, and pauses cost none. So clients make much longer pauses than in the chaos tests.
const SLOWNESS: u32 = 20;
const CLIENT_PORT: u16 = 7401;
const PEER_PORT: u16 = 7501;

pub struct Cluster {
    pub shared: Arc<Shared>,
    /// The node with the id 1 is the first one.
    pub nodes: Vec<Node>,
}

/// A node that can be started several times.
pub struct Node {
    pub id: u64,
    pub host: Host,
    pub disk: Arc<Disk>,
    /// True from a fault that can end the process, until the node has exited or the cluster is healthy again.
    pub may_exit: bool,
    config: ServerConfig,
    process: Option<(Pid, Shutdown)>,
}

impl Cluster {
    /// Starts three nodes, and waits until they form a healthy cluster.
    pub async fn start(rng: &mut Rng) -> Result<Self> {
        let mut cluster =
            Self { shared: Arc::new(Shared::with_slowness(SLOWNESS)), nodes: Vec::new() };
        for _ in 0..FIRST_NODES {
            cluster.add(rng);
        }
        cluster.wait_until_healthy().await?;
        Ok(cluster)
    }

    /// Starts one more node.
    pub fn add(&mut self, rng: &mut Rng) {
        let mut node = Node::new(self.nodes.len() as u64 + 1, rng);
        node.start();
        self.shared.set_server(self.nodes.len(), Some(node.config.listen));
        self.nodes.push(node);
    }

    /// Removes the nodes that have joined the cluster, so that each remaining node has all partitions.
    pub async fn shrink(&mut self) -> Result<()> {
        while self.nodes.len() as u64 > FIRST_NODES {
            let id = self.nodes.len() as u64;
            self.nodes[id as usize - 1].may_exit = true;
            let client = self.shared.client();
            let wait = Wait::with_limit("the removal of a node", TIMEOUT);
            while self.nodes[0]
                .client()
                .describe_cluster()
                .await
                .map_or(true, |seen| seen.nodes.len() as u64 == id)
            {
                wait.pause(client.decommission_node(id, false).await).await?;
                sleep(Duration::from_millis(500)).await;
            }
            self.nodes.pop().expect("the node exists").kill();
            self.shared.set_server(self.nodes.len(), None);
        }
        self.wait_until_healthy().await
    }

    /// Reports each node that has exited without a reason, and starts all nodes that do not run.
    pub fn start_all(&mut self) {
        for node in &mut self.nodes {
            if node.process.take_if(|(pid, _)| kernel::has_ended(*pid)).is_some() {
                if !std::mem::take(&mut node.may_exit) {
                    self.shared.history.report(format!("node {} has exited", node.id));
                }
                node.disk.files.process_crash();
            }
            node.start();
        }
    }

    /// Waits until all nodes are running and no partition is offline, moving, damaged or lagging.
    pub async fn wait_until_healthy(&mut self) -> Result<()> {
        let wait = Wait::with_limit("a healthy cluster", TIMEOUT);
        while let Err(error) = self.check_health().await {
            self.start_all();
            wait.pause(error.to_string()).await?;
        }
        // A node that was asked to stop can still serve calls.
        for node in &mut self.nodes {
            node.may_exit = node
                .process
                .as_ref()
                .is_some_and(|(_, shutdown)| shutdown.stage() != Stage::Running);
        }
        Ok(())
    }

    async fn check_health(&self) -> Result<()> {
        for node in &self.nodes {
            let client = node.client();
            let seen = client.describe_cluster().await?;
            let alive = seen.nodes.iter().filter(|node| node.alive).count();
            let unhealthy = seen.offline_partitions
                + seen.reassigning_partitions
                + seen.under_replicated_partitions;
            let is_healthy = alive == self.nodes.len() && seen.metadata_leader_id != 0;
            ensure!(is_healthy && unhealthy == 0, "node {} sees {seen:?}", node.id);
            let own = client.describe_node().await?;
            ensure!(own.corrupt_logs == 0 && own.stopped_replicas.is_empty(), "{own:?}");
        }
        Ok(())
    }
}

impl Node {
    fn new(id: u64, rng: &mut Rng) -> Self {
        let address = |id, port| SocketAddr::from((host_of(id), port));
        let seed = |id| (NodeId(id), address(id, PEER_PORT).to_string());
        let storage = storage::Config {
            // Small segments are rolled, compacted and deleted often.
            segment_bytes: (64 << 10) << rng.below(4),
            disk_free_limit_bytes: 0,
            emergency_reserve_bytes: 1 << 20,
            ..storage::Config::default()
        };
        let config = ServerConfig {
            node_id: NodeId(id),
            data_dir: "/data".into(),
            listen: address(id, CLIENT_PORT),
            peer_listen: address(id, PEER_PORT),
            http_listen: None,
            advertise: address(id, CLIENT_PORT).to_string(),
            peer_advertise: address(id, PEER_PORT).to_string(),
            seeds: (1..=FIRST_NODES).map(seed).collect(),
            join: id > FIRST_NODES,
            shards: rng.between(1, 2) as usize,
            storage,
            compaction: CompactionConfig { delay: Duration::from_secs(1), ..Default::default() },
            ..ServerConfig::default()
        };
        let disk = Arc::new(Disk::new(Rng::new(rng.next())));
        Self { id, host: host_of(id), disk, may_exit: false, config, process: None }
    }

    /// Switches the host on, and starts the server unless it is running.
    pub fn start(&mut self) {
        if self.process.is_some() {
            return;
        }
        kernel::network(|network| network.set_power(self.host, true));
        let config = self.config.clone();
        let disk = self.disk.clone();
        let shutdown = Shutdown::new();
        let signals = shutdown.clone();
        let pid = kernel::spawn(self.host, move || {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let runtime = builder.enable_all().worker_threads(2).build().unwrap();
            if let Err(error) = runtime.block_on(server::run(config, disk, &signals)) {
                tracing::error!(%error, "the process exits");
            }
            runtime.shutdown_background();
        });
        self.process = Some((pid, shutdown));
    }

    /// Kills the server if it is running. The page cache keeps all writes.
    pub fn kill(&mut self) {
        if let Some((pid, _)) = self.process.take() {
            kernel::kill(pid);
            self.disk.files.process_crash();
        }
    }

    /// Switches the host off. Each write that was not synced survives by chance.
    pub fn cut_power(&mut self, rng: &mut Rng) {
        kernel::network(|network| network.set_power(self.host, false));
        self.kill();
        let per_mille = *rng.pick(&[0, 500, 900]).unwrap();
        self.disk.files.power_cut(|_| rng.chance(per_mille));
    }

    /// Asks the server to stop in order, as SIGTERM does.
    pub fn terminate(&mut self) {
        if let Some((_, shutdown)) = &self.process {
            self.may_exit = true;
            shutdown.drain();
        }
    }

    pub fn set_suspended(&self, is_suspended: bool) {
        if let Some((pid, _)) = self.process {
            kernel::set_suspended(pid, is_suspended);
        }
    }

    /// Creates a client that knows only this node, for calls that are repeated until they succeed.
    pub fn client(&self) -> Client {
        let config = ClientConfig::new([self.config.advertise.clone()]);
        Client::new(ClientConfig { timeout: Duration::from_secs(3), ..config }).unwrap()
    }
}

fn host_of(node: u64) -> Host {
    Host::new(127, 0, 1, node as u8)
}
