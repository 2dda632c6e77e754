//! The server: runs a node with its ports and tasks, from start to stop.
//!
//! | file | purpose |
//! |---|---|
//! | `run` | runs servers until the process has to end |
//! | `ports` | the ports, open from the start to the end |
//! | `bootstrap` | finds or creates the cluster |
//! | `capacity` | divides open files, mappings and inodes |
//! | `metrics` | collects the metrics of the node |
//! | `runtime` | starts all threads of the async runtime |
//! | `service_manager` | tells systemd when the node is ready |
//! | `tasks` | lists and starts the background tasks |
//!
//! # Invariants
//! * A removed node stops serving clients. It no longer receives metadata, so it would let deleted
//!   users keep reading.

mod bootstrap;
mod capacity;
mod metrics;
mod ports;
mod run;
mod runtime;
mod service_manager;
mod tasks;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quipu_api::limits::allow_list::AllowList;
use quipu_api::outbound::http_client::Connector;
use quipu_api::peer::{Bootstrap, Channels, PoolKind, Transport};
use quipu_api::tasks::Runner;
use quipu_api::{Context, queue};
use quipu_control::reassignment::ReassignmentTask;
use quipu_control::{IsReady, Readiness, heartbeat, membership, readiness};
use quipu_engine::cluster::{self, Identity, IdentityError, Node, StartError};
use quipu_engine::migration::{MigrationError, migrate};
use quipu_engine::partition::AppendBudget;
use quipu_engine::raft::{AgreedClock, OnFatal, ShardPoolConfig};
use quipu_engine::storage::fs::Fs;
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{self, DataDir};
use quipu_engine::wait;
use quipu_protocol::tls::{NodeTls, TlsError};
use quipu_protocol::types::Level;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};

pub use self::bootstrap::{BootstrapError, Seed};
use self::capacity::Capacity;
pub use self::metrics::catalog as metrics_catalog;
use self::ports::{Listeners, Ports};
pub use self::run::run;
pub use self::runtime::start_runtime;
use crate::config::ServerConfig;

/// Time for which running calls may continue when a node stops.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Time for which a node that stops waits for a disk that hangs.
const DISK_WAIT_MAX: Duration = Duration::from_secs(10);
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of threads that read from disk for followers that catch up.
const CATCH_UP_THREADS: usize = 2;

/// The reason why a server cannot start, or cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A port cannot be opened.
    #[error("cannot listen on {address}: {source}; check whether another server uses the port")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The TLS files cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The data directory is from an earlier build, and cannot be converted.
    #[error(transparent)]
    Migration(#[from] MigrationError),
    /// The data directory belongs to another node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node cannot join a cluster.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The node's replica of the metadata cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node was running, and its disk or one of its tasks has failed.
    #[error("the node failed: {0}")]
    Failed(String),
}

/// The addresses on which a server listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The address for clients.
    pub clients: SocketAddr,
    /// The address for other nodes.
    pub peers: SocketAddr,
    /// The address for metrics and health.
    pub http: Option<SocketAddr>,
}

/// A running server.
///
/// If it is dropped without [`Server::stop`], it ends like a killed process: its threads finish
/// their current work, and no log is closed.
#[derive(Debug)]
pub struct Server {
    node: Arc<Node>,
    bootstrap: Arc<Bootstrap>,
    context: Context,
    reassignment: ReassignmentTask,
    addresses: Addresses,
    drain_timeout: Duration,
    ready: IsReady,
    ports: Ports,
    transport: Transport,
    tasks: JoinSet<()>,
}

impl ServeError {
    /// Returns true if the node cannot start until its configuration changes.
    pub fn is_of_configuration(&self) -> bool {
        match self {
            Self::Tls(_) | Self::Identity(IdentityError::OtherNode { .. }) => true,
            Self::Bootstrap(error) => match error {
                BootstrapError::TwoClusters(..)
                | BootstrapError::OtherSeed { .. }
                | BootstrapError::Removed => true,
                BootstrapError::Storage(_)
                | BootstrapError::RunsAlready(_)
                | BootstrapError::Rejected(_) => false,
            },
            Self::Listen { .. }
            | Self::Storage(_)
            | Self::Identity(_)
            | Self::Start(_)
            | Self::Migration(_)
            | Self::Failed(_) => false,
        }
    }
}

impl Server {
    /// Starts a server and waits until its node belongs to a cluster. The node accepts calls a
    /// little later; see [`Self::wait_until_ready`].
    ///
    /// Not cancel safe: a dropped future leaves the data directory as after a kill.
    ///
    /// # Errors
    /// [`ServeError`].
    pub async fn start(config: ServerConfig) -> Result<Self, ServeError> {
        Self::start_on(config, Arc::new(OsFs::new())).await
    }

    /// Like [`Self::start`], with the data directory on any file system.
    async fn start_on(mut config: ServerConfig, fs: Arc<dyn Fs>) -> Result<Self, ServeError> {
        let capacity = Capacity::of_process();
        capacity.fit_storage(&mut config.storage);
        capacity.fit_connections(&mut config.limits);
        capacity.fit_memory(&mut config.append_buffer_bytes, &mut config.limits);
        let connectors = Connectors::new(&config)?;
        let listeners = Listeners::bind(&config)?;
        let addresses = listeners.addresses();
        let opened = Prepared::open(&config, fs).await?;
        let (readiness, ready) = Readiness::starting();
        let mut ports = Ports::serve(&config, listeners, &opened, ready.clone()).await?;
        let registration = join_or_bootstrap(&opened, &config, addresses, &readiness).await?;
        let identity = bootstrap::recover_metadata(&opened.bootstrap, &opened.dir).await?;
        readiness.wait_for("the node does not know the cluster's state yet");
        let peer_address = registration.peer_address.clone();
        let (node, transport) = start_node(&config, &opened, identity, peer_address).await?;
        opened.bootstrap.open(node.clone());
        let limits = config.limits.clone();
        let known_clients = ports.known_clients.clone();
        let metrics = ports.metrics.clone();
        let channels = opened.bootstrap.channels().clone();
        let runner = opened.runner.clone();
        let context = Context::new(
            node.clone(),
            channels,
            limits,
            &config.oidc,
            known_clients,
            metrics,
            runner,
        );
        let tasks = tasks::start(&config, &context, registration, readiness, connectors, capacity);
        metrics::connect(&ports.samples, context.clone(), ready.clone());
        ports.open(&context, &config, ready.clone());
        let reassignment = ReassignmentTask::new(context.clone());
        let drain_timeout = config.drain_timeout;
        let server = Self {
            node,
            bootstrap: opened.bootstrap.clone(),
            context,
            reassignment,
            addresses,
            drain_timeout,
            ready,
            ports,
            transport,
            tasks,
        };
        Ok(server)
    }

    /// Returns the node.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Returns the state that the services of the node share, for tests.
    #[doc(hidden)]
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the addresses on which the server listens.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Waits until the node accepts requests, and its replicas have the entries of their leaders.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub async fn wait_until_ready(&self) {
        // The sender is dropped only if the node has failed, which `failed` reports.
        wait::for_value(self.ready.clone(), Result::is_ok).await;
    }

    /// Waits until the node has to be stopped and started again with the same configuration,
    /// because other nodes have rejected its data, or because an operator recovers the metadata.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub async fn restarting(&self) {
        self.node.restarting().await;
    }

    /// Waits for an error that ends the node, and returns its text.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub async fn failed(&self) -> String {
        self.context.runner().node_ended().await
    }

    /// Waits until the cluster has removed this node.
    ///
    /// Cancel safe: it changes nothing.
    async fn removed(&self) {
        loop {
            cluster::tick(REMOVAL_CHECK_INTERVAL).await;
            // A node leaves the Raft group of the metadata before its removal, so its own metadata
            // never has that change. The node only notices that it has lost the leader.
            let leader = self.node.metadata_leader();
            let has_leader = leader.is_some_and(|leader| self.node.liveness().is_heard(leader));
            if !has_leader && bootstrap::is_removed(&self.bootstrap).await {
                return;
            }
        }
    }

    /// Sends the clients of a removed node to other nodes. Such a node gets no more metadata, so it
    /// would list old topics and accept revoked tokens.
    ///
    /// The process stays, and answers health probes. Otherwise, Kubernetes would restart the node,
    /// which would then join the cluster again.
    async fn stop_serving(&mut self) {
        tracing::warn!("this node was removed from the cluster, and serves no clients; stop it");
        self.context.drain();
        let deadline = Instant::now() + SHUTDOWN_GRACE;
        self.ports.release_clients(&self.context, SHUTDOWN_GRACE, deadline).await;
        self.context.close();
        self.ports.close_all_but_http();
    }

    /// Stops the node: waits for replicas on other nodes that have to catch up, transfers
    /// leaderships, lets the clients go to other nodes, and closes all logs. No call fails, unless
    /// it takes too long.
    pub async fn stop(mut self) {
        let deadline = Instant::now() + self.drain_timeout;
        self.ports.drain();
        readiness::wait_for_others(&self.node, deadline).await;
        self.hand_over(deadline).await;
        // The calls of the clients are forwarded to the new leaders.
        self.context.drain();
        let deadline = deadline.max(Instant::now() + SHUTDOWN_GRACE);
        self.ports.release_clients(&self.context, SHUTDOWN_GRACE, deadline).await;
        // Without its answer, a request to a webhook would count as a failed attempt.
        wait::until(deadline, queue::tasks::wait_for_webhooks(&self.context)).await;
        // Other nodes have returned leaderships if the clients took long.
        self.hand_over(deadline).await;
        self.context.close();
        self.node.start_closing();
        self.ports.stop(SHUTDOWN_GRACE).await;
        self.tasks.shutdown().await;
        self.context.clients().audit.flush();
        close_logs(self.node).await;
        self.transport.close();
    }

    /// Transfers all leaderships to other nodes.
    async fn hand_over(&self, deadline: Instant) {
        heartbeat::announce_shutdown(&self.context).await;
        self.reassignment.hand_over_all(deadline).await;
        if let Some(group) = self.node.inspect_metadata().await {
            membership::hand_over(&self.node, &group);
        }
    }
}

/// Closes all logs. Gives up if the disk hangs: the next start then recovers them.
async fn close_logs(node: Arc<Node>) {
    let dir = node.dir().clone();
    let mut stopped = spawn_blocking(move || node.stop());
    loop {
        match timeout(DISK_CHECK_INTERVAL, &mut stopped).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => return tracing::error!(%error, "the node did not stop cleanly"),
            Err(_) if dir.disk_wait() >= DISK_WAIT_MAX => {
                return tracing::error!("the disk hangs; the logs are not closed");
            }
            Err(_) => {}
        }
    }
}

/// The HTTP clients of a node. They are created first, so that a wrong file of certificate
/// authorities stops the start.
struct Connectors {
    webhooks: Connector,
    issuer: Connector,
}

impl Connectors {
    fn new(config: &ServerConfig) -> Result<Self, TlsError> {
        Ok(Self {
            webhooks: Connector::new(
                config.limits.webhook_allow.clone(),
                "webhook.ca",
                config.webhook_ca.as_deref(),
            )?,
            issuer: Connector::new(AllowList::trusted(), "oidc.ca", config.oidc.ca.as_deref())?,
        })
    }
}

/// The state of a node before it belongs to a cluster.
struct Prepared {
    dir: Arc<DataDir>,
    bootstrap: Arc<Bootstrap>,
    tls: Option<Arc<NodeTls>>,
    runner: Runner,
}

impl Prepared {
    /// Loads the TLS files, opens the data directory, and records this start in the identity of the
    /// node. A new directory gets a new identity.
    async fn open(config: &ServerConfig, fs: Arc<dyn Fs>) -> Result<Self, ServeError> {
        let tls = NodeTls::open(&config.tls, &config.advertise)?.map(Arc::new);
        let root = config.data_dir.clone();
        let storage = config.storage.clone();
        let node = config.node_id;
        let opened = spawn_blocking(move || -> Result<_, ServeError> {
            migrate(&fs, &root)?;
            let dir = Arc::new(DataDir::open(fs, &root, storage)?);
            let identity = Identity::start(&dir, node)?;
            Ok((dir, identity))
        });
        let (dir, identity) = opened.await.expect("opening a directory does not panic")?;
        let channels = Arc::new(Channels::new(tls.clone()));
        let bootstrap = Arc::new(Bootstrap::new(dir.clone(), identity, channels));
        Ok(Self { dir, bootstrap, tls, runner: Runner::new(config.injects_task_failures) })
    }
}

/// Returns the description of this node for the metadata.
fn registration(
    config: &ServerConfig,
    addresses: Addresses,
    identity: &Identity,
) -> cluster::command::Node {
    cluster::command::Node {
        id: config.node_id.0,
        incarnation: 0,
        directory: identity.directory,
        address: ports::advertised(&config.advertise, addresses.clients),
        peer_address: ports::advertised(&config.peer_advertise, addresses.peers),
        rack: config.rack.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state: cluster::command::NodeState::Active as i32,
        http_address: addresses.http.map_or_default(|http| http.to_string()),
        has_tls: config.tls.dir.is_some(),
        level: Level::NEWEST.0,
        standby_peer: config.standby_peer.clone(),
        cluster_name: config.cluster_name.clone(),
        shared_settings: shared_settings(config),
        finalize_after_ms: config.finalize_after.as_millis() as u64,
    }
}

/// Returns the settings on which applications depend, so that a standby must share them.
fn shared_settings(config: &ServerConfig) -> BTreeMap<String, String> {
    let has_client_authorities =
        config.tls.dir.as_ref().is_some_and(|dir| dir.join("clients.crt").exists());
    let settings = [
        ("amqp.enabled", config.is_amqp_enabled.to_string()),
        ("kafka.enabled", config.kafka.is_enabled.to_string()),
        ("kafka.auto_create_topics", config.kafka.creates_topics.to_string()),
        ("web.enabled", config.is_web_enabled.to_string()),
        ("oidc.issuer", config.oidc.issuer.clone().unwrap_or_default()),
        ("oidc.audience", config.oidc.audience.clone()),
        ("oidc.claim", config.oidc.claim.clone()),
        ("the presence of clients.crt", has_client_authorities.to_string()),
        ("webhook.allow", config.limits.webhook_allow.to_string()),
    ];
    settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Makes the node a member of its cluster, and returns its description for the metadata.
async fn join_or_bootstrap(
    opened: &Prepared,
    config: &ServerConfig,
    addresses: Addresses,
    readiness: &Readiness,
) -> Result<cluster::command::Node, BootstrapError> {
    let mut registration = registration(config, addresses, &opened.bootstrap.identity());
    let mut seeds: Vec<Seed> = Vec::new();
    // A node without seeds is its own seed.
    if config.seeds.is_empty() || config.seeds.iter().any(|(node, _)| *node == config.node_id) {
        // The node's own entry in the seed list may have port 0, so its real address is used.
        seeds.push((config.node_id, registration.peer_address.clone()));
    }
    seeds.extend(config.seeds.iter().filter(|(node, _)| *node != config.node_id).cloned());
    let bootstrap = &opened.bootstrap;
    let cluster = bootstrap::discover_cluster(bootstrap, &seeds, config, readiness).await?;
    // A node with a new directory waits for the end of its predecessor when it registers.
    let has_run = bootstrap.identity().incarnation != 0;
    let is_removed =
        has_run && bootstrap::expect_alone(bootstrap, &seeds, config, readiness).await?;
    if is_removed {
        if !config.rejoin {
            return Err(BootstrapError::Removed);
        }
        tracing::warn!("this node was removed; it joins the cluster again as a new node");
        bootstrap.start_over()?;
        registration.directory = bootstrap.identity().directory;
    }
    let joining = bootstrap::Joining {
        bootstrap,
        cluster: &cluster,
        registration: &registration,
        seeds: &seeds,
    };
    bootstrap::register_node(&opened.dir, &joining, readiness).await?;
    Ok(registration)
}

/// Starts the Raft groups of a node that has joined its cluster, in two pools of shards: one for
/// the metadata, and one for the partitions. Also returns the transport that sends their frames to
/// other nodes.
async fn start_node(
    config: &ServerConfig,
    opened: &Prepared,
    identity: Identity,
    peer_address: String,
) -> Result<(Arc<Node>, Transport), ServeError> {
    let cluster = identity.cluster.as_ref().expect("the node has just joined a cluster");
    let cluster = cluster.cluster_id();
    let node = config.node_id;
    let runtime = tokio::runtime::Handle::current();
    let runner = opened.runner.clone();
    let transport =
        Transport::new(cluster, peer_address, &opened.bootstrap, runtime, runner.clone());
    let on_fatal: OnFatal =
        Arc::new(move |error: &storage::Error| runner.end_node(error.to_string()));
    let has_several_workers = tokio::runtime::Handle::current().metrics().num_workers() > 1;
    let clock = AgreedClock::default();
    // The node does not know yet how far its wall clock differs from those of the other nodes.
    clock.set_ahead_ms(None);
    let pool = |kind: PoolKind, shards: usize| ShardPoolConfig {
        cluster,
        node,
        raft: config.raft.clone(),
        shards,
        // The metadata gets few requests. Running them on calling threads would delay those of the
        // partitions.
        inline_execution: has_several_workers && kind == PoolKind::Partitions,
        readers: CATCH_UP_THREADS,
        clock: clock.clone(),
        // The seed determines the election timeouts, which must differ between nodes.
        seed: node.0 ^ uuid::Uuid::new_v4().as_u64_pair().0,
        send: transport.sender(kind),
        on_fatal: on_fatal.clone(),
    };
    // The metadata is a single Raft group, so one shard is enough.
    let metadata = pool(PoolKind::Metadata, 1);
    let partitions = pool(PoolKind::Partitions, config.shards);
    let append_budget = AppendBudget::new(config.append_buffer_bytes);
    let dir = opened.dir.clone();
    let started =
        spawn_blocking(move || Node::start(identity, &dir, metadata, partitions, append_budget));
    let node = started.await.expect("starting a node does not panic")?;
    node.addresses().set_seeds(config.seeds.iter().cloned());
    Ok((Arc::new(node), transport))
}
