//! A cluster of simulated nodes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

use quipu::client::{Client, NewTopic};
use quipu::config::ServerConfig;
use quipu::proto::v1::{DescribeClusterResponse, Topic};
use quipu_testing::load::TOPIC;
use quipu_testing::load_balancer::balance;
use quipu_testing::{Wait, tls, wait_for};
use tokio::net::TcpListener;

use crate::kernel::Host;
use crate::node::{Node, PEER_PORT};

/// The ids of the nodes start at 1. Node 3 of the second cluster in a run has the host 127.0.2.3.
pub struct Cluster {
    pub nodes: Vec<Node>,
    number: u8,
    seeds: Vec<(u64, SocketAddr)>,
}

impl Cluster {
    /// Starts nodes, and waits until they form a healthy cluster.
    pub async fn start(count: u64) -> Self {
        Self::start_with(count, |_| {}).await
    }

    /// Like [`Self::start`]. `change` can change the configuration of each node first.
    pub async fn start_with(count: u64, mut change: impl FnMut(&mut ServerConfig)) -> Self {
        let mut cluster = Self::new(count);
        cluster.nodes.iter_mut().for_each(|node| change(&mut node.config));
        cluster.start_all().await;
        cluster
    }

    /// Prepares nodes without starting them. All of them are seeds.
    pub fn new(count: u64) -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let seeds = (1..=count).map(|id| (id, (host(number, id), PEER_PORT).into())).collect();
        let mut cluster = Self { nodes: Vec::new(), number, seeds };
        for _ in 0..count {
            cluster.add();
        }
        cluster
    }

    /// Prepares one more node, which will join the cluster.
    pub fn add(&mut self) -> &mut Node {
        let id = self.nodes.len() as u64 + 1;
        self.nodes.push(Node::new(id, host(self.number, id), &self.seeds));
        self.node(id)
    }

    /// Lets all nodes advertise the address of a load balancer from their next start on. Returns
    /// the address.
    pub async fn add_load_balancer(&mut self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        self.nodes.iter_mut().for_each(|node| node.config.advertise.clone_from(&address));
        tokio::spawn(balance(listener, Arc::new(Mutex::new(self.addresses()))));
        address
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.nodes.len() as u64
    }

    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// Returns the addresses of all nodes for clients.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(Node::address).collect()
    }

    /// Like [`Self::addresses`], as texts.
    pub fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address().to_string()).collect()
    }

    /// Creates a client that knows all nodes.
    pub fn client(&self) -> Client {
        Client::new(tls::client_config(self.servers())).unwrap()
    }

    /// Starts each node that has been stopped, or that has exited because of a fault.
    pub fn revive(&mut self) {
        for node in &mut self.nodes {
            node.note_exit();
            node.start();
        }
    }

    /// Starts all nodes, and waits until they form a healthy cluster.
    pub async fn start_all(&mut self) {
        self.revive();
        self.wait_until_healthy().await;
    }

    /// Waits until each running node reports a healthy cluster of all running nodes. Restarts nodes
    /// that exit because of a fault.
    pub async fn wait_until_healthy(&mut self) {
        let ids: Vec<_> = self.running().map(|node| node.id).collect();
        let wait = Wait::new("a healthy cluster");
        for id in &ids {
            while let Err(error) = self.node(*id).check_health(&ids).await {
                for node in &mut self.nodes {
                    node.note_exit().then(|| node.start());
                }
                wait.pause(error.to_string()).await.unwrap();
            }
        }
        self.nodes.iter_mut().for_each(|node| node.may_fail = false);
    }

    /// Waits until each running node has applied all metadata that any of them has applied now.
    pub async fn settle(&self) {
        let index_of = |node: &Node| Some(node.try_engine()?.state().applied_index());
        let indexes = || self.running().map(index_of);
        let newest = indexes().max();
        wait_for("the metadata on all nodes", async || indexes().min() >= newest).await;
    }

    /// Waits until a node answers and knows the leader of the metadata. Returns what it sees.
    pub async fn wait_until_seen_by(&self, id: u64) -> DescribeClusterResponse {
        let client = self.nodes[id as usize - 1].polling_client();
        wait_for("a description of the cluster", async || {
            client.describe_cluster().await.ok().filter(|seen| seen.metadata_leader_id != 0)
        })
        .await
    }

    /// Creates [`TOPIC`].
    pub async fn create_topic(&self, partitions: u32, replicas: u32) -> Topic {
        let topic = NewTopic::new(TOPIC).partitions(partitions).replicas(replicas);
        self.client().create_topic(topic).await.unwrap()
    }
}

fn host(cluster: u8, node: u64) -> Host {
    Host::new(127, 0, cluster, node as u8)
}
