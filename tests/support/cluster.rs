//! A cluster of server processes, and commands of the `quipu` program that use the cluster.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use quipu::client::{Client, NewTopic};
use quipu::proto::v1::{DescribeClusterResponse, Topic};
use serde_json::Value;
use tempfile::TempDir;

use crate::load::TOPIC;
use crate::tls::{client_config, expect_no_secret};
use crate::{
    Addresses, Node, Process, Wait, cache_dir, command, program, seeds, temp_dir, wait_for,
};

/// A cluster with its own seeds, ports and directory. A test can have several.
///
/// * The ids of the nodes start at 1.
/// * Dropping the cluster kills the nodes and deletes the directory. If the test has failed, the
///   logs of the nodes are printed first.
pub struct Cluster {
    /// The nodes are dropped before their directory.
    nodes: Vec<Node>,
    root: TempDir,
    new_node: fn(u64, &Path, Addresses) -> Node,
}

impl Cluster {
    /// Starts nodes and waits until they form a healthy cluster.
    pub async fn start(count: u64) -> Self {
        Self::start_with(count, |_| {}).await
    }

    /// Like [`Self::start`]. `change` can change the settings of each node first.
    pub async fn start_with(count: u64, change: impl Fn(&mut Node)) -> Self {
        let mut cluster = Self::new(count);
        cluster.iter_mut().for_each(change);
        cluster.set_seeds();
        cluster.start_all().await;
        cluster
    }

    /// Prepares nodes without starting them. All of them are seeds.
    pub fn new(count: u64) -> Self {
        Self::prepare(temp_dir(), count, Node::new)
    }

    /// Like [`Self::new`], but the files of the nodes are never in memory.
    pub fn on_disk(count: u64) -> Self {
        let root = tempfile::tempdir_in(cache_dir("clusters")).expect("a directory can be created");
        Self::prepare(root, count, Node::new)
    }

    /// Prepares nodes for a bench: with the default settings, and with their files below `parent`.
    pub fn with_defaults(parent: &Path, count: u64) -> Self {
        let root = tempfile::tempdir_in(parent).expect("a directory can be created");
        Self::prepare(root, count, Node::with_defaults)
    }

    fn prepare(root: TempDir, count: u64, new_node: fn(u64, &Path, Addresses) -> Node) -> Self {
        let mut cluster = Self { nodes: Vec::new(), root, new_node };
        for _ in 0..count {
            cluster.add();
        }
        cluster.set_seeds();
        cluster
    }

    /// Prepares one more node. It has the seeds of the first node.
    pub fn add(&mut self) -> &mut Node {
        let id = self.nodes.len() as u64 + 1;
        self.nodes.push(self.prepare_node(id, "node"));
        self.node(id)
    }

    /// Starts one more node with `--join`, and returns its id.
    pub async fn join(&mut self) -> u64 {
        let node = self.add();
        node.set("--join");
        node.start();
        let id = node.id;
        self.wait_until_healthy().await;
        id
    }

    /// Prepares a second node with the id of an existing one. It has its own ports and directory.
    pub fn duplicate(&self, id: u64) -> Node {
        self.prepare_node(id, "duplicate")
    }

    fn prepare_node(&self, id: u64, kind: &str) -> Node {
        let data_dir = self.root().join(format!("{kind}-{id}"));
        let mut node = (self.new_node)(id, &data_dir, Addresses::free());
        if let Some(first) = self.nodes.first() {
            node.seeds.clone_from(&first.seeds);
        }
        node
    }

    /// Makes all nodes seeds, with their current addresses.
    pub fn set_seeds(&mut self) {
        let seeds = seeds(&self.nodes);
        self.iter_mut().for_each(|node| node.seeds.clone_from(&seeds));
    }

    /// Returns the directory with the data and the logs of the nodes. Tests can add their own
    /// files.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Node> {
        self.nodes.iter()
    }

    pub fn iter_mut(&mut self) -> std::slice::IterMut<'_, Node> {
        self.nodes.iter_mut()
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.nodes.len() as u64
    }

    /// Returns the addresses of all nodes for clients.
    pub fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.addresses.clients.to_string()).collect()
    }

    /// Creates a client that knows all nodes.
    pub fn client(&self) -> Client {
        Client::new(client_config(self.servers())).expect("the addresses are valid")
    }

    /// Starts all nodes and waits until they form a healthy cluster.
    pub async fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        self.wait_until_healthy().await;
    }

    /// Waits until each running node reports a healthy cluster of all running nodes.
    pub async fn wait_until_healthy(&mut self) {
        let ids: Vec<_> = self.running().map(|node| node.id).collect();
        for id in &ids {
            let wait = Wait::with_limit("a healthy cluster", self.node(*id).timeout);
            while let Err(error) = self.node(*id).check_health(&ids).await {
                self.iter_mut().for_each(Node::expect_running);
                wait.pause(error.to_string()).await.unwrap();
            }
        }
    }

    /// Waits until each running node has applied all metadata that any of them has applied now.
    ///
    /// One node acknowledges a change, and the others learn of it a moment later. Call this
    /// function before the test expects the effect of a change on another node.
    pub async fn settle(&self) {
        let index_of = |node: &Node| node.metric("quipu_cluster_metadata_index");
        let newest = self.running().filter_map(index_of).fold(0.0, f64::max);
        for node in self.running() {
            wait_for("the metadata on all nodes", async || index_of(node) >= Some(newest)).await;
        }
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.iter().filter(|node| node.is_running())
    }

    /// Returns the cluster as one node sees it.
    pub async fn seen_by(&self, id: u64) -> Option<DescribeClusterResponse> {
        let node = self.iter().find(|node| node.id == id)?;
        node.polling_client().describe_cluster().await.ok()
    }

    /// Waits until a node answers and knows the leader of the metadata. Returns what it sees.
    pub async fn wait_until_seen_by(&self, id: u64) -> DescribeClusterResponse {
        wait_for("a description of the cluster", async || {
            self.seen_by(id).await.filter(|seen| seen.metadata_leader_id != 0)
        })
        .await
    }

    /// Waits until the log in a directory has this number of records. Returns its last index.
    ///
    /// Only a majority of the replicas has a record when it is acknowledged.
    pub async fn wait_for_records(&self, log: &Path, count: u64) -> u64 {
        wait_for("the records of a replica", async || {
            let stats = self.log_stats(log)?;
            let has_all = stats["log_end_offset"].as_u64()? >= count;
            stats["last_index"].as_u64().filter(|_| has_all)
        })
        .await
    }

    /// Waits until a log states that this number of records is on disk. Needs a running load.
    pub async fn wait_for_synced_records(&self, log: &Path, count: u64) {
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
    pub async fn create_topic(&self, partitions: u32, replicas: u32) -> Topic {
        self.create(TOPIC, partitions, replicas).await
    }

    pub async fn create(&self, name: &str, partitions: u32, replicas: u32) -> Topic {
        let topic = NewTopic::new(name).partitions(partitions).replicas(replicas);
        self.client().create_topic(topic).await.unwrap()
    }

    /// Runs a command with the address of the first running node.
    pub fn try_run(&self, args: &[&str]) -> Output {
        let node = self.running().next().or(self.iter().next()).unwrap();
        let server = node.addresses.clients.to_string();
        let mut command = command(&node.program);
        let output = command.args(args).args(["--server", &server]).output().unwrap();
        expect_no_secret(&String::from_utf8_lossy(&output.stdout));
        expect_no_secret(&String::from_utf8_lossy(&output.stderr));
        output
    }

    /// Runs a command that must succeed.
    pub fn run(&self, args: &[&str]) {
        let output = self.try_run(args);
        assert!(output.status.success(), "quipu {args:?}: {output:?}");
    }

    /// Repeats a command until it prints a text. The doctor leaves out nodes that answer late.
    pub async fn wait_for_output(&self, args: &[&str], text: &str) {
        wait_for(text, async || {
            let output = self.try_run(args);
            let printed = String::from_utf8_lossy(&output.stdout);
            if printed.contains(text) { Ok(()) } else { Err(printed.into_owned()) }
        })
        .await;
    }

    /// Starts a command with the addresses of all nodes. Returns it with the path of its output.
    pub fn start_command(&self, args: &[&str], name: &str) -> (Process, PathBuf) {
        let path = self.root().join(name);
        let mut command = command(program());
        command.args(args).args(["--server", &self.servers().join(",")]);
        command.stdout(File::create(&path).unwrap()).stderr(Stdio::null());
        (Process::start(&mut command), path)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.iter_mut().filter(|_| std::thread::panicking()) {
            println!("log of node {} at {}:\n{}", node.id, node.addresses.clients, node.log());
            // A signal leaves no line in the log.
            if let Some(status) = node.take_exit_status() {
                println!("node {} has ended by itself: {status}", node.id);
            }
        }
    }
}

/// Waits until a partition has a leader, and returns the id of the leader's node.
pub async fn leader(client: &Client, topic: &str, partition: usize) -> u64 {
    wait_for(&format!("a leader of {topic}/{partition}"), async || {
        let described = client.describe_topic(topic).await.expect("the topic exists");
        Some(described.partitions[partition].leader_id).filter(|id| *id != 0)
    })
    .await
}
