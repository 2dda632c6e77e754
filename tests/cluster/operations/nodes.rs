//! A cluster of server processes, and commands of the `quipu` program that use it.

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use quipu::proto::v1::{CreateTopicRequest, DescribeClusterResponse, Topic};
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::processes::tls::expect_no_secret;
use crate::processes::{Addresses, Node, Nodes, Process, TEST_SETTINGS, command};
use crate::support::wait_for;

pub(crate) const TOPIC: &str = "orders";
/// Shorter than the election timeout in one of the tests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Limits the clusters that run at the same time, because their elections need processor time.
static RUNNING: Semaphore = Semaphore::const_new(3);

/// A cluster with its own directory.
pub(crate) struct Cluster {
    root: tempfile::TempDir,
    nodes: Nodes,
    _running: SemaphorePermit<'static>,
}

impl Cluster {
    /// Starts nodes and waits until they form a healthy cluster.
    pub(crate) async fn start(count: u64) -> Self {
        Self::start_with(count, |_| {}).await
    }

    /// Starts nodes with changed settings.
    pub(crate) async fn start_with(count: u64, change: impl Fn(&mut Node)) -> Self {
        let mut cluster = Self::prepare(count).await;
        cluster.iter_mut().for_each(change);
        cluster.set_seeds();
        cluster.start_all().await;
        cluster
    }

    /// Prepares nodes without starting them.
    pub(crate) async fn prepare(count: u64) -> Self {
        let running = RUNNING.acquire().await.unwrap();
        let root = tempfile::tempdir().unwrap();
        let mut nodes = Nodes::new(root.path(), count);
        nodes.iter_mut().for_each(set_defaults);
        Self { root, nodes, _running: running }
    }

    /// Starts one more node with `--join`, and returns its id.
    pub(crate) async fn join(&mut self) -> u64 {
        let node = self.nodes.add();
        set_defaults(node);
        node.set("--join");
        node.start();
        let id = node.id;
        self.wait_until_healthy().await;
        id
    }

    /// Prepares a second node with the id of an existing one. It has its own ports and directory.
    pub(crate) fn duplicate(&mut self, id: u64) -> Node {
        let mut node =
            Node::new(id, &self.root.path().join(format!("duplicate-{id}")), Addresses::free());
        node.seeds.clone_from(&self.node(id).seeds);
        set_defaults(&mut node);
        node
    }

    /// Returns the cluster as one node sees it.
    pub(crate) async fn seen_by(&self, id: u64) -> Option<DescribeClusterResponse> {
        let node = self.iter().find(|node| node.id == id)?;
        node.polling_client().describe_cluster().await.ok()
    }

    /// Waits until a node answers and knows the leader of the metadata. Returns what it sees.
    pub(crate) async fn wait_until_seen_by(&self, id: u64) -> DescribeClusterResponse {
        wait_for("a description of the cluster", async || {
            self.seen_by(id).await.filter(|seen| seen.metadata_leader_id != 0)
        })
        .await
    }

    /// Waits until the log in a directory has this number of records. Returns its last index.
    ///
    /// Only a majority of the replicas has a record when it is acknowledged.
    pub(crate) async fn wait_for_records(&self, log: &Path, count: u64) -> u64 {
        wait_for("the records of a replica", async || {
            let stats = self.log_stats(log)?;
            let has_all = stats["log_end_offset"].as_u64()? >= count;
            stats["last_index"].as_u64().filter(|_| has_all)
        })
        .await
    }

    /// Waits until a log states that this number of records is on disk. Needs a running load.
    pub(crate) async fn wait_for_synced_records(&self, log: &Path, count: u64) {
        let index = self.wait_for_records(log, count).await;
        wait_for("the sync of a replica", async || {
            (self.log_stats(log)?["watermark"].as_u64()? >= index).then_some(())
        })
        .await;
    }

    fn log_stats(&self, log: &Path) -> Option<Value> {
        let output = self.try_run(&["-o", "json", "log", "stats", log.to_str().unwrap()]);
        let stats: Value = serde_json::from_slice(&output.stdout).ok()?;
        Some(stats["logs"][0].clone())
    }

    /// Creates [`TOPIC`].
    pub(crate) async fn create_topic(&self, partitions: u32, replicas: u32) -> Topic {
        self.create(TOPIC, partitions, replicas).await
    }

    pub(crate) async fn create(&self, name: &str, partitions: u32, replicas: u32) -> Topic {
        let request = CreateTopicRequest {
            name: name.to_owned(),
            partition_count: partitions,
            replication_factor: replicas,
            ..CreateTopicRequest::default()
        };
        self.client().create_topic(request).await.unwrap()
    }

    /// Runs a command with the address of the first running node.
    pub(crate) fn try_run(&self, args: &[&str]) -> Output {
        let node = self.iter().find(|node| node.is_running()).or(self.iter().next()).unwrap();
        let server = node.addresses.clients.to_string();
        let mut command = command(&node.program);
        let output = command.args(args).args(["--server", &server]).output().unwrap();
        expect_no_secret(&String::from_utf8_lossy(&output.stdout));
        expect_no_secret(&String::from_utf8_lossy(&output.stderr));
        output
    }

    /// Runs a command that must succeed.
    pub(crate) fn run(&self, args: &[&str]) {
        let output = self.try_run(args);
        assert!(output.status.success(), "quipu {args:?}: {output:?}");
    }

    /// Repeats a command until it prints a text. The doctor leaves out nodes that answer late.
    pub(crate) async fn wait_for_output(&self, args: &[&str], text: &str) {
        wait_for(text, async || {
            let output = self.try_run(args);
            let printed = String::from_utf8_lossy(&output.stdout);
            println!("{printed}");
            printed.contains(text).then_some(())
        })
        .await;
    }

    /// Starts a command with the addresses of all nodes. Returns it with the path of its output.
    pub(crate) fn start_command(&self, args: &[&str], name: &str) -> (Process, PathBuf) {
        let path = self.root.path().join(name);
        let mut command = command(env!("CARGO_BIN_EXE_quipu"));
        command.args(args).args(["--server", &self.servers().join(",")]);
        command.stdout(File::create(&path).unwrap()).stderr(Stdio::null());
        (Process::start(&mut command), path)
    }
}

fn set_defaults(node: &mut Node) {
    TEST_SETTINGS.iter().for_each(|setting| node.set(setting));
    node.timeout = TIMEOUT;
}

impl Deref for Cluster {
    type Target = Nodes;

    fn deref(&self) -> &Nodes {
        &self.nodes
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Nodes {
        &mut self.nodes
    }
}

impl Drop for Cluster {
    /// Prints the logs of the nodes if the test has failed.
    fn drop(&mut self) {
        for node in self.iter().filter(|_| std::thread::panicking()) {
            println!("log of node {}:\n{}", node.id, node.log());
        }
    }
}
