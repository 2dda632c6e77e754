//! Servers in the test's process, with clients that send exactly the requests of a test.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use quipu::api::{Context, Limits};
use quipu::batch::{BatchBuilder, Codec, Limits as BatchLimits, Record};
use quipu::cluster::command::{Command, CommandKind, CreateTopic, Placement, TopicConfig};
use quipu::cluster::{Node, Response};
use quipu::proto::error::reason_of;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{ErrorReason, LogBoundary, OffsetSpec, ProduceRequest};
use quipu::types::LogId;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::{Servers, wait_for};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use uuid::Uuid;

pub type Client = LogServiceClient<Channel>;
pub type PatientClient = LogServiceClient<HttpClient<HttpConnector, Body>>;

/// The parts of a running server that tests look into.
pub struct TestNode {
    pub node: Arc<Node>,
    pub context: Context,
    pub address: SocketAddr,
}

pub struct Cluster {
    pub nodes: Vec<TestNode>,
    servers: Servers,
}

impl Cluster {
    /// Starts `count` servers without TLS, and waits until all are ready.
    pub async fn start(count: u64, limits: Limits) -> Self {
        // A process has only one subscriber for its log, and the test of traces needs its own.
        crate::traces::lines();
        let servers = Servers::start_with(count, |config| {
            config.limits = limits.clone();
            config.tls = Default::default();
            config.storage.segment_bytes = 4 << 20;
            // A busy machine must not make a leader give up its partitions.
            config.raft.slow_disk_timeout = Duration::from_secs(20);
        })
        .await;
        Self::of(servers).await
    }

    /// Stops the first server, and starts it again with its data.
    pub async fn restart_first(self) -> Self {
        let Self { nodes, mut servers } = self;
        // The parts of the old server would keep its data directory locked.
        drop(nodes);
        servers.stop(0).await;
        servers.restart(0).await;
        Self::of(servers).await
    }

    async fn of(servers: Servers) -> Self {
        servers.settle().await;
        let mut nodes = Vec::new();
        for server in servers.servers.iter().flatten() {
            nodes.push(TestNode {
                node: server.node().clone(),
                context: server.context().clone(),
                address: server.addresses().clients,
            });
        }
        Self { nodes, servers }
    }

    /// Creates a cluster of one node with the default limits.
    pub async fn single_node() -> Self {
        Self::start(1, Limits::default()).await
    }

    /// Proposes a metadata command and waits until all nodes have applied it.
    pub async fn propose(&self, command: Command) {
        let propose = async || {
            for node in &self.nodes {
                match node.node.propose(command.clone()).await {
                    Response::Applied { index, .. } => return Some(index),
                    Response::NotLeader { .. } => {}
                    other => panic!("{command:?}: {other:?}"),
                }
            }
            None
        };
        let index = wait_for("a metadata leader", propose).await;
        for node in &self.nodes {
            node.node.wait_for_state(index).await;
        }
    }

    /// Creates a topic and waits for its leaders. `placements` has the nodes of each partition.
    pub async fn create(&self, name: &str, config: TopicConfig, placements: &[&[u64]]) {
        let id = self.nodes[0].node.state().next_topic_id(Uuid::new_v4());
        let partitions: Vec<Placement> =
            placements.iter().map(|nodes| Placement { nodes: nodes.to_vec() }).collect();
        let create =
            CreateTopic { id, name: name.to_owned(), config, partitions, ..Default::default() };
        self.propose(CommandKind::CreateTopic(create).into()).await;
        for n in 0..placements.len() {
            self.leader(name, n as u32).await;
        }
    }

    /// Creates a topic with `partitions` partitions on all nodes.
    pub async fn topic(&self, name: &str, partitions: usize) {
        let nodes: Vec<u64> = self.nodes.iter().map(|node| node.node.id().0).collect();
        let placements = vec![nodes.as_slice(); partitions];
        self.create(name, TopicConfig::default(), &placements).await;
    }

    /// Returns the log of a partition.
    pub fn log(&self, topic: &str, partition: u32) -> LogId {
        self.nodes[0].node.state().topic_named(topic).unwrap().log_id(partition)
    }

    /// Returns the segment files of a partition on a node, in order.
    pub fn segments(&self, node: u64, topic: &str, partition: u32) -> Vec<PathBuf> {
        let log = self.log(topic, partition).to_string();
        let files = self.servers.settings[node as usize - 1].data_dir.join("logs").join(log);
        let files = std::fs::read_dir(files).unwrap().map(|file| file.unwrap().path());
        let mut segments: Vec<_> =
            files.filter(|path| path.extension().is_some_and(|end| end == "seg")).collect();
        segments.sort();
        segments
    }

    /// Waits until a partition has a leader that all nodes know. Returns the leader.
    pub async fn leader(&self, topic: &str, partition: u32) -> &TestNode {
        let log = self.log(topic, partition);
        wait_for("a leader that all nodes know", async || {
            let leader = self
                .nodes
                .iter()
                .find(|node| node.node.replica(log).is_some_and(|replica| replica.is_leader()))?;
            for other in &self.nodes {
                if other.node.live_leader_of(log)?.node != leader.node.id() {
                    return None;
                }
            }
            Some(leader)
        })
        .await
    }

    /// Returns the nodes that do not lead a partition.
    pub async fn followers(&self, topic: &str, partition: u32) -> Vec<&TestNode> {
        let leader = self.leader(topic, partition).await.node.id();
        self.nodes.iter().filter(|node| node.node.id() != leader).collect()
    }

    /// Stops the partitions of all other nodes, so that `leader` can commit nothing.
    pub async fn isolate(&self, leader: &TestNode) {
        for other in &self.nodes {
            if other.node.id() != leader.node.id() {
                let shards = other.node.partition_shards().clone();
                tokio::task::spawn_blocking(move || shards.stop()).await.unwrap();
            }
        }
    }

    /// Returns the high watermark on the leader of a partition.
    pub async fn high_watermark(&self, topic: &str, partition: u32) -> u64 {
        let leader = self.leader(topic, partition).await;
        leader.node.replica(self.log(topic, partition)).unwrap().read_index().await.unwrap()
    }
}

impl TestNode {
    /// Opens a new connection.
    pub async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).unwrap();
        endpoint.connect().await.unwrap()
    }

    /// Returns a client with a new connection.
    pub async fn client(&self) -> Client {
        LogServiceClient::new(self.channel().await)
            .max_encoding_message_size(64 << 20)
            .max_decoding_message_size(64 << 20)
    }

    /// Returns a client that leaves the time limit of a call to the server. The server answers at
    /// most 100 ms before the limit, so other clients miss its answer on a busy machine.
    pub fn patient_client(&self) -> PatientClient {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let http: HttpClient<HttpConnector, Body> =
            HttpClient::builder(TokioExecutor::new()).http2_only(true).build(connector);
        LogServiceClient::with_origin(http, format!("http://{}", self.address).parse().unwrap())
    }

    /// Stops the replicas of the node. It still accepts calls.
    pub async fn stop(&self) {
        let node = self.node.clone();
        tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
    }
}

/// Returns a batch with a record of `len` bytes for each number.
pub fn batch_of(numbers: impl IntoIterator<Item = u64>, len: usize, codec: Codec) -> Bytes {
    let mut builder = BatchBuilder::new(BatchLimits::default());
    for number in numbers {
        let mut value = number.to_le_bytes().to_vec();
        value.resize(len.max(8), number as u8);
        builder.append(&Record { value: Some(&value), ..Record::default() }).unwrap();
    }
    builder.build(codec).unwrap()
}

/// Returns a request to store one record that contains `number`.
pub fn request(topic: &str, partition: u32, number: u64) -> ProduceRequest {
    ProduceRequest {
        topic: topic.to_owned(),
        partition: Some(partition),
        batch: batch_of([number], 8, Codec::None),
        ..ProduceRequest::default()
    }
}

pub fn earliest() -> Spec {
    Spec::Boundary(LogBoundary::Earliest.into())
}

pub fn latest() -> Spec {
    Spec::Boundary(LogBoundary::Latest.into())
}

pub fn start_at(spec: Spec) -> Option<OffsetSpec> {
    Some(OffsetSpec { spec: Some(spec), ..OffsetSpec::default() })
}

/// Returns the reason of a failed call.
#[track_caller]
pub fn reason<T: std::fmt::Debug>(outcome: Result<T, Status>) -> ErrorReason {
    let status = outcome.expect_err("the call must fail");
    reason_of(&status).unwrap_or_else(|| panic!("no reason in {status:?}"))
}
