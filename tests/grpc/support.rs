//! A cluster in the test's process, with real files, threads and client connections.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use quipu::api::access::OidcConfig;
use quipu::api::{Clients, Context, Limits};
use quipu::batch::{BatchBuilder, Codec, Limits as BatchLimits, Record};
use quipu::cluster::command::{
    Command, CommandKind, CreateTopic, Node as NodeRecord, Placement, RegisterNode, TopicConfig,
};
use quipu::cluster::{
    ClusterBootstrap, Identity, InitialNode, Metadata, Node, ReplicaReport, Response,
};
use quipu::partition::{AppendBudget, Replica};
use quipu::peer::{Bootstrap, PeerServer};
use quipu::port::Ports;
use quipu::proto::error::reason_of;
use quipu::proto::v1::log_service_client::LogServiceClient;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{ErrorReason, LogBoundary, OffsetSpec, ProduceRequest};
use quipu::raft::{self, Membership, ShardPoolConfig, StateMachine};
use quipu::shutdown::Shutdown;
use quipu::storage::DataDir;
use quipu::telemetry::Metrics;
use quipu::telemetry::http::Probes;
use quipu::types::{LogId, NodeId, ReplicaId};
use quipu::web::Web;
use quipu_testing::shards::{CLUSTER, Network, create_replicas, raft_config, storage_config};
use quipu_testing::{temp_dir, wait_for};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use uuid::Uuid;

use crate::full_disk::FullDiskFs;

pub type Client = LogServiceClient<Channel>;
pub type PatientClient = LogServiceClient<HttpClient<HttpConnector, Body>>;

/// A node that serves clients on a port.
pub struct TestNode {
    pub node: Arc<Node>,
    pub context: Context,
    pub address: SocketAddr,
    /// While set, the disk has no free space.
    pub is_full: Arc<AtomicBool>,
    /// The task that follows the metadata.
    pub following: JoinHandle<()>,
    shutdown: watch::Sender<bool>,
}

pub struct Cluster {
    pub nodes: Vec<TestNode>,
    dir: TempDir,
    partitions: Arc<Network<Replica>>,
}

impl Cluster {
    /// Creates a cluster of `count` nodes and waits for a metadata leader. Its election timeout is
    /// so long that leaders stay, even on a busy machine.
    pub async fn start(count: u64, limits: Limits) -> Self {
        let long = Duration::from_secs(20);
        let raft =
            raft::Config { election_timeout: long, slow_disk_timeout: long, ..raft_config() };
        Self::start_with(count, limits, raft).await
    }

    /// Creates three nodes whose leaders soon step down if they cannot reach their followers.
    pub async fn with_elections() -> Self {
        Self::start_with(3, Limits::default(), raft_config()).await
    }

    async fn start_with(count: u64, limits: Limits, raft: raft::Config) -> Self {
        let dir = temp_dir();
        let mut listeners = Vec::new();
        for _ in 0..count {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let initial_node = |(node, listener): (u64, &TcpListener)| InitialNode {
            node,
            directory: Uuid::from_u128(node.into()).into(),
            peer_address: listener.local_addr().unwrap().to_string(),
        };
        let initial_nodes = (1..=count).zip(&listeners).map(initial_node).collect();
        let bootstrap = ClusterBootstrap { id: CLUSTER.0.into(), initial_nodes };
        let networks = (Network::new(), Network::new());
        let mut nodes = Vec::new();
        for (n, listener) in (1..=count).zip(listeners) {
            let node = start(dir.path(), n, &bootstrap, &networks, listener, &limits, &raft);
            nodes.push(node.await);
        }
        let cluster = Self { nodes, dir, partitions: networks.1 };
        for initial_node in &bootstrap.initial_nodes {
            cluster.propose(CommandKind::RegisterNode(registration(initial_node)).into()).await;
        }
        cluster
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
        let files = self.dir.path().join(node.to_string()).join("logs").join(log);
        let files = std::fs::read_dir(files).unwrap().map(|file| file.unwrap().path());
        let mut segments: Vec<_> =
            files.filter(|path| path.extension().is_some_and(|end| end == "seg")).collect();
        segments.sort();
        segments
    }

    /// Waits until a partition has a leader that all nodes know. Returns the leader.
    pub async fn leader(&self, topic: &str, partition: u32) -> &TestNode {
        let log = self.log(topic, partition);
        let leads = |node: &&TestNode| node.node.replica(log).is_some_and(|r| r.is_leader());
        let look = async || {
            let leader = self.nodes.iter().find(leads)?;
            let id = leader.node.id();
            let term = leader.node.replica(log)?.status().term;
            let report = ReplicaReport { term, ..ReplicaReport::default() };
            let update = |other: &TestNode| {
                other.node.reports().update(id, [(log, report.clone())], false);
            };
            self.nodes.iter().for_each(update);
            let knows = |node: &TestNode| node.node.leader_of(log).is_some_and(|l| l.node == id);
            self.nodes.iter().all(knows).then_some(leader)
        };
        wait_for("a leader that all nodes know", look).await
    }

    /// Returns the nodes that do not lead a partition.
    pub async fn followers(&self, topic: &str, partition: u32) -> Vec<&TestNode> {
        let leader = self.leader(topic, partition).await.node.id();
        self.nodes.iter().filter(|node| node.node.id() != leader).collect()
    }

    /// Disconnects the partitions of a node from the other nodes. Unlike a stop of these nodes, it takes no time.
    pub fn isolate(&self, node: &TestNode) {
        self.partitions.isolate(node.node.id());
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

    /// Returns a client that leaves the time limit of a call to the server. The server answers at most 100 ms before the
    /// limit, so other clients miss its answer on a busy machine.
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

impl Drop for TestNode {
    fn drop(&mut self) {
        self.shutdown.send_replace(true);
    }
}

fn registration(initial_node: &InitialNode) -> RegisterNode {
    let node = NodeRecord {
        version: "0.1.0".into(),
        level: quipu::types::Level::NEWEST.0,
        id: initial_node.node,
        directory: initial_node.directory,
        address: format!("client-{}", initial_node.node),
        peer_address: initial_node.peer_address.clone(),
        ..NodeRecord::default()
    };
    RegisterNode { node, is_initial: true, replaces: None }
}

async fn start(
    root: &Path,
    n: u64,
    bootstrap: &ClusterBootstrap,
    (metadata, partitions): &(Arc<Network<Metadata>>, Arc<Network<Replica>>),
    listener: TcpListener,
    limits: &Limits,
    raft: &raft::Config,
) -> TestNode {
    let is_full: Arc<AtomicBool> = Arc::default();
    let fs = Arc::new(FullDiskFs::new(&is_full));
    let dir = DataDir::open(fs, &root.join(n.to_string()), storage_config(4 << 20)).unwrap();
    let dir = Arc::new(dir);
    let directory = Uuid::from_u128(n.into()).into();
    let identity = Identity {
        node: n,
        directory,
        cluster: Some(bootstrap.clone()),
        incarnation: 1,
        ..Identity::default()
    };
    identity.store(&dir).unwrap();
    let voters = bootstrap.initial_nodes.iter().map(|f| ReplicaId::new(NodeId(f.node), 1));
    let members = Membership::of_voters(voters);
    create_replicas::<Metadata>(&dir, &[bootstrap.metadata_log()], &members);
    let metadata_config = pool_config(metadata, n, raft);
    let partition_config = pool_config(partitions, n, raft);
    let budget = AppendBudget::new(64 << 20);
    let peers = Bootstrap::new(dir.clone(), identity.clone(), Arc::default());
    let node = Node::start(identity, &dir, metadata_config, partition_config, budget).unwrap();
    let node = Arc::new(node);
    metadata.connect(NodeId(n), node.metadata_shards());
    partitions.connect(NodeId(n), node.partition_shards());
    let following = follow(node.clone());
    tokio::spawn(reconcile(node.clone()));
    // These nodes cannot request producer ids from the metadata leader.
    let first = node.cluster().first_producer_id() + n * 1_000_000;
    node.put_producer_ids(first..first + 1_000_000);
    let known_clients = Arc::new(Clients::default());
    let (metrics, _) = Metrics::new::<()>(&[]);
    let context = Context::new(
        node.clone(),
        Arc::default(),
        limits.clone(),
        &OidcConfig::default(),
        known_clients.clone(),
        metrics,
        Default::default(),
    );
    let (shutdown, stopped) = watch::channel(false);
    let address = listener.local_addr().unwrap();
    let peers = PeerServer::new(Arc::new(peers));
    let is_ready = watch::channel(Ok(())).1;
    let probes = Probes { is_ready: watch::channel(Ok(())).1, shutdown: Shutdown::new() };
    let web = Web::new(probes, false);
    let ports =
        Ports::starting(peers, is_ready, false, limits.clone(), known_clients, None, Some(web))
            .await;
    ports.open(&context, None, None);
    tokio::spawn(ports.serve_clients(listener, stopped));
    TestNode { node, context, address, is_full, following, shutdown }
}

/// Lets a node follow the metadata.
pub fn follow(node: Arc<Node>) -> JoinHandle<()> {
    tokio::spawn(async move { node.follow().await })
}

/// Creates and deletes the replicas of a node to match the metadata.
async fn reconcile(node: Arc<Node>) {
    let mut states = node.watch_state();
    while states.changed().await.is_ok() {
        let state = states.borrow_and_update().clone();
        let node = node.clone();
        let reconcile = move || node.registry().reconcile(&state, true, None).map(drop);
        tokio::task::spawn_blocking(reconcile).await.unwrap().unwrap();
    }
}

fn pool_config<M>(network: &Arc<Network<M>>, node: u64, raft: &raft::Config) -> ShardPoolConfig
where
    M: StateMachine + Send + 'static,
    M::Request: Send,
    M::Response: Send,
{
    // The directory is deleted while the last threads still run, so an error must not panic.
    ShardPoolConfig {
        on_fatal: Arc::new(|error| println!("the disk failed: {error}")),
        ..network.pool_config(NodeId(node), raft.clone())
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
