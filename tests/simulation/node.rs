//! A server in a simulated process, on a host of its own.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use anyhow::{Result, ensure};
use quipu::client::{Client, ClientConfig};
use quipu::config::ServerConfig;
use quipu::server::{self, Server};
use quipu::shutdown::{Shutdown, Stage};
use quipu::storage::fs::{Fs as _, OpenMode};
use quipu::{cluster, raft};
use quipu_testing::servers::settings;
use quipu_testing::{http1, tls, wait_for};

use crate::disk::Disk;
use crate::kernel::{self, Host, Pid};
use crate::seeds::LOG;

const CLIENT_PORT: u16 = 7401;
pub const PEER_PORT: u16 = 7501;
const HTTP_PORT: u16 = 7601;

/// A node that can be started several times.
pub struct Node {
    pub id: u64,
    pub host: Host,
    pub disk: Arc<Disk>,
    /// The configuration for the next start.
    pub config: ServerConfig,
    /// True from a fault of the disk, until the node has exited or the cluster is healthy again.
    pub may_fail: bool,
    /// True after a random corruption of a file. If the node then asks for an empty data directory,
    /// it gets one, as it would from an operator.
    pub is_damaged: bool,
    process: Option<Process>,
}

struct Process {
    pid: Pid,
    shutdown: Shutdown,
    failure: Arc<OnceLock<String>>,
    /// Empty until the node belongs to a cluster. A strong reference would keep the lock of the
    /// data directory.
    engine: Arc<Mutex<Weak<cluster::Node>>>,
}

impl Node {
    pub fn new(id: u64, host: Host, seeds: &[(u64, SocketAddr)]) -> Self {
        let listen = SocketAddr::from((host, CLIENT_PORT));
        let config = ServerConfig {
            listen,
            advertise: listen.to_string(),
            http_listen: Some((host, HTTP_PORT).into()),
            join: id > seeds.len() as u64,
            // No busy machine causes elections here.
            raft: raft::Config::default(),
            ..settings(Path::new("/data"), id, (host, PEER_PORT).into(), seeds)
        };
        Self {
            id,
            host,
            disk: Arc::default(),
            config,
            may_fail: false,
            is_damaged: false,
            process: None,
        }
    }

    /// Returns the address for clients.
    pub fn address(&self) -> SocketAddr {
        self.config.listen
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
        let engine = Arc::<Mutex<_>>::default();
        let started = engine.clone();
        let failure = Arc::new(OnceLock::new());
        let failed = failure.clone();
        let workers = kernel::rng().between(1, 2) as usize;
        let pid = kernel::spawn(self.host, move || {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let runtime = builder.enable_all().worker_threads(workers).build().unwrap();
            let on_start =
                |server: &Server| *started.lock().unwrap() = Arc::downgrade(server.node());
            if let Err(error) = runtime.block_on(server::run(config, disk, &signals, on_start)) {
                tracing::error!(
                    error = failed.get_or_init(|| error.to_string()),
                    "the process exits"
                );
            }
            runtime.shutdown_background();
        });
        self.process = Some(Process { pid, shutdown, failure, engine });
    }

    /// Starts the server, and waits until its replicas have caught up.
    pub async fn restart(&mut self) {
        self.start();
        wait_for("a node that is ready", async || self.get("/readyz").await).await;
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the replicas and the metadata of a running node.
    pub fn engine(&self) -> Arc<cluster::Node> {
        self.try_engine().expect("the node is running")
    }

    pub fn try_engine(&self) -> Option<Arc<cluster::Node>> {
        self.process.as_ref()?.engine.lock().unwrap().upgrade()
    }

    /// Kills the server if it is running. The page cache keeps all writes.
    pub fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            kernel::kill(process.pid);
            self.disk.files.process_crash();
        }
    }

    /// Switches the host off. Each write that was not synced survives by chance.
    pub fn cut_power(&mut self) {
        kernel::network(|network| network.set_power(self.host, false));
        self.kill();
        let mut rng = kernel::rng();
        let per_mille = *rng.pick(&[0, 500, 900]).unwrap();
        self.disk.files.power_cut(|_| rng.chance(per_mille));
    }

    /// Kills the server, and gives the host an empty disk.
    pub fn lose_disk(&mut self) {
        self.kill();
        self.disk = Arc::default();
        self.is_damaged = false;
    }

    /// Asks the server to stop in order, as SIGTERM does.
    pub fn terminate(&mut self) {
        if let Some(process) = &self.process {
            process.shutdown.drain();
        }
    }

    /// Stops the server in order.
    pub async fn stop(&mut self) {
        self.terminate();
        wait_for("the end of a node", async || self.note_exit()).await;
    }

    /// Returns true if the node was asked to stop. Such a node can still serve calls.
    pub fn is_stopping(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.shutdown.stage() != Stage::Running)
    }

    /// Returns true if the process has just ended by itself.
    ///
    /// # Panics
    /// If the server has failed without a reason.
    pub fn note_exit(&mut self) -> bool {
        let Some(ended) = self.process.take_if(|process| kernel::has_ended(process.pid)) else {
            return false;
        };
        if let Some(error) = ended.failure.get() {
            if self.is_damaged && error.starts_with("the metadata on this node is corrupt") {
                self.lose_disk();
                return true;
            }
            assert!(std::mem::take(&mut self.may_fail), "{} has failed: {error}", self.host);
        }
        self.disk.files.process_crash();
        true
    }

    pub fn suspend(&self) {
        self.process.iter().for_each(|process| kernel::set_suspended(process.pid, true));
    }

    pub fn resume(&self) {
        self.process.iter().for_each(|process| kernel::set_suspended(process.pid, false));
    }

    /// Creates a client that knows only this node.
    pub fn client(&self) -> Client {
        Client::new(tls::client_config([self.address().to_string()])).unwrap()
    }

    /// Like [`Self::client`], for calls that are repeated until they succeed.
    pub fn polling_client(&self) -> Client {
        let config = tls::client_config([self.address().to_string()]);
        Client::new(ClientConfig { timeout: Duration::from_secs(3), ..config }).unwrap()
    }

    /// Returns an HTTP response with status 200.
    pub async fn get(&self, path: &str) -> Option<String> {
        let response = http1::get_text(self.config.http_listen?, path).await;
        response.starts_with("HTTP/1.1 200").then_some(response)
    }

    /// Returns the value of a metric without labels, if the node answers.
    pub async fn metric(&self, name: &str) -> Option<f64> {
        let metrics = self.get("/metrics").await?;
        metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Returns the lines that the node has logged.
    pub fn log(&self) -> String {
        let log = LOG.lock().unwrap();
        let host = format!(" {} ", self.host);
        log.split_inclusive('\n').filter(|line| line.contains(&host)).collect()
    }

    /// Returns the segments and the compacted files of a log, in order.
    pub fn segments(&self, log_id: &str) -> Vec<PathBuf> {
        let dir = self.config.data_dir.join("logs").join(log_id);
        let mut paths = self.disk.files.paths();
        paths.retain(|path| {
            path.starts_with(&dir) && path.extension().is_some_and(|end| end == "seg")
        });
        paths
    }

    /// Returns the total length of [`Self::segments`].
    pub fn log_bytes(&self, log_id: &str) -> u64 {
        let length = |path: PathBuf| self.disk.open(&path, OpenMode::Read).ok()?.length().ok();
        self.segments(log_id).into_iter().filter_map(length).sum()
    }

    /// Checks that this node sees the given nodes, and no partition that is offline or moves. If
    /// these are all nodes, no replica may be damaged or behind.
    pub async fn check_health(&self, ids: &[u64]) -> Result<()> {
        let client = self.polling_client();
        let seen = client.describe_cluster().await?;
        let is_alive = |id: &u64| seen.nodes.iter().any(|node| node.id == *id && node.alive);
        let has_all = seen.nodes.len() == ids.len();
        let is_healthy = ids.iter().all(is_alive)
            && seen.metadata_leader_id != 0
            && seen.offline_partitions + seen.reassigning_partitions == 0
            && (seen.under_replicated_partitions == 0 || !has_all);
        ensure!(is_healthy, "node {} sees {seen:?}", self.id);
        let own = client.describe_node().await?;
        ensure!(own.corrupt_logs == 0 && own.stopped_replicas.is_empty(), "{own:?}");
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}
