//! A cluster whose servers run in the test's process, so that the test can read their state.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use quipu::client::Client;
use quipu::config::ServerConfig;
use quipu::server::Server;
use quipu::types::NodeId;
use quipu::{raft, storage};
use tempfile::TempDir;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::{TestWriter, layer};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::{free_address, temp_dir, tls, wait_for};

/// Three times the default, so that a busy machine causes no election. A server that stops hands
/// its partitions over, so these clusters seldom wait for the timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the configuration of a node that bootstraps a cluster with `seeds`.
pub fn settings(
    root: &Path,
    node: u64,
    peer: SocketAddr,
    seeds: &[(u64, SocketAddr)],
) -> ServerConfig {
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    ServerConfig {
        node_id: NodeId(node),
        data_dir: root.join(node.to_string()),
        listen: any,
        peer_listen: peer,
        http_listen: None,
        advertise: any.to_string(),
        peer_advertise: peer.to_string(),
        seeds: seeds.iter().map(|(node, address)| (NodeId(*node), address.to_string())).collect(),
        discovery_time: Duration::ZERO,
        shards: 1,
        append_buffer_bytes: 64 * 1024 * 1024,
        storage: storage::Config {
            segment_bytes: 1024 * 1024,
            redo_file_bytes: 64 * 1024,
            disk_free_limit_bytes: 0,
            emergency_reserve_bytes: 0,
            ..storage::Config::default()
        },
        raft: raft::Config { election_timeout: ELECTION_TIMEOUT, ..raft::Config::default() },
        retention_interval: Duration::from_millis(200),
        drain_timeout: Duration::from_secs(5),
        tls: tls::of_nodes(),
        ..ServerConfig::default()
    }
}

/// The servers of a cluster. Tests can stop and restart each.
pub struct Servers {
    pub settings: Vec<ServerConfig>,
    pub servers: Vec<Option<Server>>,
    _root: TempDir,
}

impl Servers {
    /// Starts servers and waits until all are ready.
    pub async fn start(nodes: u64) -> Self {
        Self::start_with(nodes, |_| {}).await
    }

    /// Starts servers with changed settings.
    pub async fn start_with(nodes: u64, change: impl Fn(&mut ServerConfig)) -> Self {
        log();
        let root = temp_dir();
        let seeds: Vec<_> = (1..=nodes).map(|node| (node, free_address())).collect();
        let mut settings: Vec<_> =
            seeds.iter().map(|(node, peer)| settings(root.path(), *node, *peer, &seeds)).collect();
        settings.iter_mut().for_each(change);
        // The servers wait for each other. If one cannot start, the others must stop waiting.
        let start = async |config| tokio::spawn(Server::start(config)).await.unwrap();
        let started = try_join_all(settings.iter().cloned().map(start)).await;
        let servers = started.expect("all servers start").into_iter().map(Some).collect();
        let cluster = Self { settings, servers, _root: root };
        for server in cluster.servers.iter().flatten() {
            server.wait_until_ready().await;
        }
        cluster
    }

    pub fn server(&self, n: usize) -> &Server {
        self.servers[n].as_ref().expect("the server runs")
    }

    /// Returns the addresses for clients.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().flatten().map(|server| server.addresses().clients).collect()
    }

    /// Creates a client that knows all running servers.
    pub fn client(&self) -> Client {
        let addresses = self.addresses().into_iter().map(|address| address.to_string());
        Client::new(tls::client_config(addresses)).expect("the addresses are valid")
    }

    /// Like [`Cluster::settle`](crate::Cluster::settle).
    pub async fn settle(&self) {
        let running = || self.servers.iter().flatten();
        let indexes = || running().map(|server| server.node().state().applied_index());
        let newest = indexes().max();
        wait_for("the metadata on all nodes", async || indexes().min() >= newest).await;
    }

    pub async fn stop(&mut self, n: usize) {
        self.servers[n].take().expect("the server runs").stop().await;
    }

    pub async fn restart(&mut self, n: usize) {
        // A process that another test starts has a copy of the old listener until it executes its
        // program.
        let server = wait_for("a restart", async || Server::start(self.settings[n].clone()).await);
        let server = server.await;
        server.wait_until_ready().await;
        self.servers[n] = Some(server);
    }
}

/// Prints the logs of servers in this process. `RUST_LOG` selects them. Searches all of them for
/// secrets.
pub fn log() {
    let selected = std::env::var("RUST_LOG").unwrap_or_else(|_| "error".to_owned());
    let selected: Targets = selected.parse().expect("RUST_LOG has levels and targets");
    let printed = layer().with_writer(TestWriter::new).with_filter(selected);
    let searched = layer().with_writer(|| SecretSearch).with_filter(LevelFilter::INFO);
    let _ = tracing_subscriber::registry().with(printed).with(searched).try_init();
}

/// Ends the process if a log line contains a secret. A panic would only end a task of a server.
struct SecretSearch;

impl io::Write for SecretSearch {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        if std::panic::catch_unwind(|| tls::expect_no_secret(&text)).is_err() {
            std::process::exit(101);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
