//! The nodes of the cluster under test.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use quipu::client::Client;
pub(crate) use quipu_testing::workloads::{HOSTS, TIMEOUT};
use quipu_testing::{Node, Rng, Wait, copy_directory, seeds};
use tokio::time::timeout;

use super::testbed::Testbed;
use quipu_testing::workloads::clients::{PARTITIONS, Shared, TOPIC};

/// The nodes that form the cluster. Later nodes join it.
const FIRST_NODES: usize = HOSTS - 1;
/// A limit of open files at which a node accepts all clients of the test. They open up to 100
/// connections from one address, and an address may use 3/16 of the limit.
const SUFFICIENT_OPEN_FILES: u64 = 700;
/// Time that a node may need to exit after a failed write or sync.
const EXIT_TIME: Duration = Duration::from_secs(5);

pub(crate) struct Cluster {
    pub(crate) testbed: Testbed,
    pub(crate) shared: Arc<Shared>,
    /// The nodes by host.
    nodes: BTreeMap<usize, Node>,
    flags: &'static [&'static str],
    last_id: u64,
    /// The hosts with a fault that can end the node's process.
    pub(crate) may_exit: BTreeSet<usize>,
    /// The hosts whose node has outlived such a fault, with the time at which the fault ended.
    survivors: BTreeMap<usize, Instant>,
    /// If a clock was wrong, append times can decrease within a partition.
    pub(crate) has_changed_clocks: bool,
}

impl Cluster {
    /// Starts a node on all hosts except the last one, and creates the topic.
    pub(crate) async fn start(testbed: Testbed, shared: Arc<Shared>) -> Result<Self> {
        Self::start_with(testbed, shared, &[]).await
    }

    /// Like [`Cluster::start`], with further flags for all nodes.
    pub(crate) async fn start_with(
        testbed: Testbed,
        shared: Arc<Shared>,
        flags: &'static [&'static str],
    ) -> Result<Self> {
        let mut cluster = Self {
            testbed,
            shared,
            nodes: BTreeMap::new(),
            flags,
            last_id: 0,
            may_exit: BTreeSet::new(),
            survivors: BTreeMap::new(),
            has_changed_clocks: false,
        };
        for host in 0..FIRST_NODES {
            cluster.add_node(host);
        }
        for host in 0..FIRST_NODES {
            cluster.start_node(host);
        }
        cluster.wait_until_healthy().await?;
        cluster.shared.create_topic(TOPIC, PARTITIONS).await?;
        Ok(cluster)
    }

    /// Creates a node on an unused host without starting it. Returns its id.
    pub(crate) fn add_node(&mut self, host: usize) -> u64 {
        self.last_id += 1;
        let mut node = self.create_node(host, self.last_id);
        if self.last_id > FIRST_NODES as u64 {
            node.set("--join");
        }
        self.shared.set_server(host, Some(node.addresses.clients));
        let previous = self.nodes.insert(host, node);
        assert!(previous.is_none(), "host {host} is in use");
        self.last_id
    }

    /// Creates a server that does not belong to the cluster yet.
    pub(crate) fn create_node(&self, host: usize, id: u64) -> Node {
        let mut node = self.testbed.create_node(host, id);
        node.log_path = self.log_path(id);
        node.set("--storage-compaction-delay=1s");
        for flag in self.flags {
            node.set(flag);
        }
        node.seeds = seeds(self.nodes.values());
        node
    }

    /// Removes a stopped node and its directory.
    pub(crate) fn remove_node(&mut self, host: usize) -> Result<()> {
        let node = self.nodes.remove(&host).expect("the host has a node");
        assert!(!node.is_running(), "node {} is still running", node.id);
        self.may_exit.remove(&host);
        self.shared.set_server(host, None);
        Ok(fs::remove_dir_all(&node.data_dir)?)
    }

    /// Copies the data directory of a running node at one moment.
    pub(crate) fn back_up(&self, host: usize, to: &Path) {
        let node = self.node(host);
        node.suspend();
        copy_directory(&node.data_dir, to);
        node.resume();
    }

    /// Replaces the data directory of a stopped node by a copy.
    pub(crate) fn restore(&self, host: usize, from: &Path) -> Result<()> {
        let data_dir = &self.node(host).data_dir;
        fs::remove_dir_all(data_dir)?;
        copy_directory(from, data_dir);
        Ok(())
    }

    /// Returns the hosts with a node.
    pub(crate) fn hosts(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn unused_host(&self) -> usize {
        (0..HOSTS).find(|host| !self.nodes.contains_key(host)).expect("a host has no node")
    }

    pub(crate) fn node(&self, host: usize) -> &Node {
        &self.nodes[&host]
    }

    pub(crate) fn node_mut(&mut self, host: usize) -> &mut Node {
        self.nodes.get_mut(&host).expect("the host has a node")
    }

    fn log_path(&self, id: u64) -> PathBuf {
        self.testbed.root().join(format!("node-{id}.log"))
    }

    /// Starts a node unless it is running.
    pub(crate) fn start_node(&mut self, host: usize) {
        if self.node(host).is_running() {
            return;
        }
        // A node needs all of its threads to start.
        self.testbed.control(host).set_failing_threads(false);
        let id = self.node(host).id;
        let is_joining = id > FIRST_NODES as u64;
        let seeds = seeds(self.nodes.values().filter(|node| !is_joining || node.id != id));
        let node = self.node_mut(host);
        node.seeds = seeds;
        node.start();
    }

    /// Ends all faults except lost power, and starts all nodes.
    pub(crate) fn clear_faults(&mut self) -> Result<()> {
        self.testbed.clear();
        for host in self.hosts() {
            self.testbed.free_disk(host)?;
            self.check_exit(host);
            // Only a restart lifts a limit of open files. A sufficient limit stays in effect.
            let node = self.node_mut(host);
            if node.open_files_max.take().is_some_and(|max| max < SUFFICIENT_OPEN_FILES) {
                node.kill();
            }
            let had_fault = self.may_exit.remove(&host);
            if self.node(host).is_running() {
                self.survivors.extend(had_fault.then(|| (host, Instant::now())));
                self.node(host).resume();
            }
            self.start_node(host);
        }
        Ok(())
    }

    /// Reports a violation if a node has exited without a reason.
    pub(crate) fn check_exit(&mut self, host: usize) {
        let may_exit = self.may_exit.contains(&host);
        let node = self.node_mut(host);
        let Some(status) = node.take_exit_status().filter(|_| !may_exit) else { return };
        let violation = format!("node {} exited with {status}:{}", node.id, node.log_tail());
        // A system call can fail just before its fault ends. The node then exits a moment later.
        let fault_end = self.survivors.remove(&host);
        if fault_end.is_some_and(|end| end.elapsed() < EXIT_TIME) && violation.contains("os error")
        {
            self.start_node(host);
        } else {
            self.shared.history.report(violation);
        }
    }

    /// Returns log lines about replicas that have stopped. No fault is a reason for that.
    pub(crate) fn stopped_replicas(&self) -> Vec<String> {
        let log = |id| fs::read_to_string(self.log_path(id)).unwrap_or_default();
        let logs: String = (1..=self.last_id).map(log).collect();
        logs.lines().filter(|line| line.contains("a replica stopped")).map(str::to_owned).collect()
    }

    /// Creates a client that knows all nodes.
    pub(crate) fn client(&self) -> Client {
        self.shared.client()
    }

    /// Returns the host of the metadata leader or of the leader of a random partition.
    pub(crate) async fn leading_host(&self, rng: &mut Rng) -> Option<usize> {
        let client = self.client();
        let limit = Duration::from_secs(2);
        let leader = if rng.chance(500) {
            timeout(limit, client.describe_cluster()).await.ok()?.ok()?.metadata_leader_id
        } else {
            let topic = timeout(limit, client.describe_topic(TOPIC)).await.ok()?.ok()?;
            rng.pick(&topic.partitions)?.leader_id
        };
        self.hosts().into_iter().find(|host| self.node(*host).id == leader)
    }

    /// Waits until all nodes are running and no partition is offline, moving, damaged or lagging.
    pub(crate) async fn wait_until_healthy(&mut self) -> Result<()> {
        Wait::with_limit("a healthy cluster", TIMEOUT)
            .until(async || self.check_health().await)
            .await
    }

    async fn check_health(&mut self) -> Result<()> {
        for host in self.hosts() {
            self.check_exit(host);
            ensure!(self.node(host).is_running(), "the node on host {host} has exited");
        }
        let ids: Vec<_> = self.nodes.values().map(|node| node.id).collect();
        for node in self.nodes.values() {
            node.check_health(&ids).await?;
            let id = node.id;
            let state = node.polling_client().describe_node().await?;
            ensure!(state.corrupt_logs == 0, "node {id} has {} corrupt logs", state.corrupt_logs);
            let stopped = state.stopped_replicas;
            ensure!(stopped.is_empty(), "replicas of node {id} do not run: {stopped:?}");
            let affected =
                node.polling_client().describe_cluster().await?.under_replicated_partitions;
            ensure!(
                affected == 0,
                "node {id} sees {affected} partitions with a replica that is behind"
            );
        }
        Ok(())
    }
}
