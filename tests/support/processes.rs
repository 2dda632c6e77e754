//! Processes of the `quipu` program for tests and benches: single nodes and clusters.
//!
//! Only calls to a cluster are async. Starting and stopping processes blocks the thread.
//! A test can run several clusters: each [`Nodes`] has its own seeds, ports and directory.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quipu::client::{Client, ClientConfig};
use quipu::tls::TlsConfig;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpSocket;

#[path = "tls.rs"]
pub(crate) mod tls;

/// Arguments for small segments, one shard and no reserved disk space.
pub(crate) const TEST_SETTINGS: [&str; 4] = [
    "--storage-disk-free-limit=0",
    "--storage-emergency-reserve=0",
    "--storage-segment-size=1MiB",
    "--shards=1",
];
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// A thread that waits for a frozen disk does not stop at all.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(3);
const LOG_TAIL_LINES: usize = 12;
/// Ports below the range from which the system assigns ports to other sockets.
const PORTS: std::ops::Range<u16> = 10_000..32_000;

/// A child process. It is killed when dropped.
pub(crate) struct Process(pub(crate) Child);

impl Process {
    pub(crate) fn start(command: &mut Command) -> Self {
        let child = command.spawn();
        Self(child.unwrap_or_else(|error| panic!("{command:?} does not start: {error}")))
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub(crate) fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw);
        let _ = kill_process(id.expect("a process has an id"), signal);
    }

    /// Returns true if the system shows a thread that has neither stopped nor ended.
    fn has_active_thread(&self) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{}/task", self.0.id())) else { return false };
        threads.flatten().any(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D']))
        })
    }

    /// Kills the process and waits until it has exited.
    pub(crate) fn kill(&mut self) {
        // This fails if the process has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("the state of a child is available")
    }

    /// Waits until the process exits by itself.
    pub(crate) fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.exit_status() {
                return Ok(status);
            }
            ensure!(started.elapsed() < timeout, "the process did not exit within {timeout:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The addresses of a node for clients, for other nodes and for HTTP.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) clients: SocketAddr,
    pub(crate) peers: SocketAddr,
    pub(crate) http: SocketAddr,
}

impl Addresses {
    /// Returns loopback addresses with free ports.
    pub(crate) fn free() -> Self {
        Self { clients: free_address(), peers: free_address(), http: free_address() }
    }
}

/// A node that can be started several times.
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) data_dir: PathBuf,
    pub(crate) log_path: PathBuf,
    /// The addresses at which clients and other nodes reach this node.
    pub(crate) addresses: Addresses,
    pub(crate) program: PathBuf,
    /// The value of `--seeds`.
    pub(crate) seeds: String,
    /// A command that runs the program, for example in a network namespace.
    pub(crate) wrapper: Vec<String>,
    pub(crate) open_files_max: Option<u64>,
    /// The time limit for the process to exit, and for the cluster to become healthy.
    pub(crate) timeout: Duration,
    arguments: Vec<String>,
    environment: Vec<(String, OsString)>,
    process: Option<Process>,
}

impl Node {
    /// Creates a node that is its own seed. The log file is next to the data directory.
    pub(crate) fn new(id: u64, data_dir: &Path, addresses: Addresses) -> Self {
        let mut node = Self {
            id,
            data_dir: data_dir.to_owned(),
            log_path: data_dir.with_extension("log"),
            addresses,
            program: env!("CARGO_BIN_EXE_quipu").into(),
            seeds: String::new(),
            wrapper: Vec::new(),
            open_files_max: None,
            timeout: Duration::from_secs(60),
            arguments: Vec::new(),
            environment: Vec::new(),
            process: None,
        };
        node.seeds = seeds([&node]);
        node.set_addresses(addresses);
        node.set_tls(&tls::of_nodes());
        node
    }

    /// Sets an argument for the next start: `--name` or `--name=value`. Replaces an earlier value.
    pub(crate) fn set(&mut self, argument: &str) {
        let name = |argument: &str| argument.split('=').next().map(str::to_owned);
        self.arguments.retain(|other| name(other) != name(argument));
        self.arguments.push(argument.to_owned());
    }

    /// Sets an environment variable for the next start.
    pub(crate) fn set_variable(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((name.to_owned(), value.into()));
    }

    /// Sets the TLS files for the next start, if there are some.
    pub(crate) fn set_tls(&mut self, tls: &TlsConfig) {
        if let Some(dir) = &tls.dir {
            self.set(&format!("--tls-dir={}", dir.display()));
            self.set(&format!("--tls-mode={:?}", tls.mode).to_lowercase());
        }
    }

    /// Changes the addresses for the next start.
    pub(crate) fn set_addresses(&mut self, addresses: Addresses) {
        self.addresses = addresses;
        self.set(&format!("--listen={}", addresses.clients));
        self.set(&format!("--peer-listen={}", addresses.peers));
        self.set(&format!("--http-listen={}", addresses.http));
        if !addresses.clients.ip().is_loopback() && tls::of_nodes().dir.is_none() {
            self.set("--tls-mode=off");
        }
    }

    /// Starts the process. It appends its log to the log file.
    pub(crate) fn start(&mut self) {
        let log = File::options().create(true).append(true).open(&self.log_path);
        self.start_with_stderr(log.expect("the log file can be opened"));
    }

    pub(crate) fn start_with_stderr(&mut self, stderr: impl Into<Stdio>) {
        assert!(self.process.is_none(), "node {} is already running", self.id);
        let mut words: Vec<OsString> = self.wrapper.iter().map(OsString::from).collect();
        if let Some(max) = self.open_files_max {
            let limit = format!("ulimit -n {max} && exec \"$0\" \"$@\"");
            words.extend(["sh".into(), "-c".into(), limit.into()]);
        }
        words.push(self.program.clone().into());
        let mut command = command(&words[0]);
        command.args(&words[1..]).args(["serve", "--node-id", &self.id.to_string()]);
        command.args(["--seeds", &self.seeds]).arg("--data-dir").arg(&self.data_dir);
        command.args(&self.arguments).envs(self.environment.iter().cloned());
        command.stdout(Stdio::null()).stderr(stderr);
        self.process = Some(Process::start(&mut command));
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn process(&self) -> &Process {
        self.process.as_ref().expect("the node was started")
    }

    /// Kills the process if it is running.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Suspends the process, and waits for its threads. They run on for a moment after the signal.
    pub(crate) fn suspend(&self) {
        self.process().signal(Signal::STOP);
        let started = Instant::now();
        while self.process().has_active_thread() && started.elapsed() < SUSPEND_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub(crate) fn resume(&self) {
        self.process().signal(Signal::CONT);
    }

    /// Shuts the node down with SIGTERM. Fails if the exit status is not 0.
    pub(crate) fn terminate(&mut self) -> Result<()> {
        self.process().signal(Signal::TERM);
        let status = self.wait()?;
        ensure!(status.success(), "node {}: {status}:{}", self.id, self.log_tail());
        Ok(())
    }

    /// Waits until the process exits by itself.
    pub(crate) fn wait(&mut self) -> Result<ExitStatus> {
        let process = self.process.as_mut().context("the node is not running")?;
        let status = process.wait(self.timeout).with_context(|| format!("node {}", self.id))?;
        self.process = None;
        Ok(status)
    }

    /// Returns the exit status if the process has exited by itself since its last start.
    pub(crate) fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.exit_status()?;
        self.process = None;
        Some(status)
    }

    /// Panics if the process has exited by itself.
    pub(crate) fn expect_running(&mut self) {
        if let Some(status) = self.take_exit_status() {
            panic!("node {} exited with {status}:\n{}", self.id, self.log());
        }
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log_path).unwrap_or_default()
    }

    /// Returns the last lines of the log, each after a line break.
    pub(crate) fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        tail.iter().map(|line| format!("\n    {line}")).collect()
    }

    /// Returns the body of an HTTP response with status 200.
    pub(crate) fn get(&self, path: &str) -> Option<String> {
        let request = || -> io::Result<String> {
            let mut stream = TcpStream::connect(self.addresses.http)?;
            stream.set_read_timeout(Some(self.timeout))?;
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            Ok(response)
        };
        let response = request().ok()?;
        tls::expect_no_secret(&response);
        let (head, body) = response.split_once("\r\n\r\n")?;
        head.contains(" 200 ").then(|| body.to_owned())
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.get("/readyz").is_some()
    }

    pub(crate) fn wait_until_ready(&mut self) {
        let started = Instant::now();
        while !self.is_ready() {
            self.expect_running();
            assert!(started.elapsed() < self.timeout, "node {} is not ready", self.id);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Creates a client that knows only this node.
    pub(crate) fn client(&self) -> Client {
        self.client_with_timeout(Duration::from_secs(30))
    }

    /// Creates a client for calls that are repeated until they succeed.
    pub(crate) fn polling_client(&self) -> Client {
        self.client_with_timeout(Duration::from_secs(3))
    }

    fn client_with_timeout(&self, timeout: Duration) -> Client {
        let config = tls::client_config([self.addresses.clients.to_string()]);
        Client::new(ClientConfig { timeout, ..config }).expect("the address is valid")
    }

    /// Checks that this node sees the given nodes, a leader of each partition, and no partition that
    /// moves.
    pub(crate) async fn check_health(&self, ids: &[u64]) -> Result<()> {
        let id = self.id;
        let cluster = self.polling_client().describe_cluster().await?;
        let alive = cluster.nodes.iter().filter(|node| node.alive).map(|node| node.id);
        let alive: Vec<_> = alive.collect();
        ensure!(ids.iter().all(|id| alive.contains(id)), "node {id} sees {alive:?} of {ids:?}");
        ensure!(cluster.metadata_leader_id != 0, "node {id} sees no metadata leader");
        ensure!(cluster.offline_partitions == 0, "node {id} sees partitions without a leader");
        ensure!(cluster.reassigning_partitions == 0, "node {id} sees partitions that move");
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if !std::thread::panicking() {
            tls::expect_no_secret(&self.log());
        }
    }
}

/// The nodes of a cluster. Their ids start at 1.
pub(crate) struct Nodes {
    root: PathBuf,
    nodes: Vec<Node>,
}

impl Nodes {
    /// Prepares nodes with directories below `root`, and makes all of them seeds.
    pub(crate) fn new(root: &Path, count: u64) -> Self {
        let mut nodes = Self { root: root.to_owned(), nodes: Vec::new() };
        for _ in 0..count {
            nodes.add();
        }
        nodes.set_seeds();
        nodes
    }

    /// Prepares one more node. It has the seeds of the first node.
    pub(crate) fn add(&mut self) -> &mut Node {
        let id = self.nodes.len() as u64 + 1;
        let mut node = Node::new(id, &self.root.join(format!("node-{id}")), Addresses::free());
        if let Some(first) = self.nodes.first() {
            node.seeds.clone_from(&first.seeds);
        }
        self.nodes.push(node);
        self.node(id)
    }

    /// Makes all nodes seeds, with their current addresses.
    pub(crate) fn set_seeds(&mut self) {
        let seeds = seeds(&self.nodes);
        self.nodes.iter_mut().for_each(|node| node.seeds.clone_from(&seeds));
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Node> {
        self.nodes.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Node> {
        self.nodes.iter_mut()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.nodes.len() as u64
    }

    /// Returns the addresses of all nodes for clients.
    pub(crate) fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.addresses.clients.to_string()).collect()
    }

    /// Creates a client that knows all nodes.
    pub(crate) fn client(&self) -> Client {
        Client::new(tls::client_config(self.servers())).expect("the addresses are valid")
    }

    /// Starts all nodes and waits until they form a healthy cluster.
    pub(crate) async fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        self.wait_until_healthy().await;
    }

    /// Waits until each running node reports a healthy cluster of all running nodes.
    pub(crate) async fn wait_until_healthy(&mut self) {
        let running = self.nodes.iter().filter(|node| node.is_running());
        let ids: Vec<_> = running.map(|node| node.id).collect();
        for id in &ids {
            let started = Instant::now();
            while let Err(error) = self.node(*id).check_health(&ids).await {
                self.nodes.iter_mut().for_each(Node::expect_running);
                let timeout = self.node(*id).timeout;
                assert!(started.elapsed() < timeout, "the cluster is not healthy: {error:#}");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Returns the value of `--seeds` for some nodes.
pub(crate) fn seeds<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    let seed = |node: &Node| format!("{}@{}", node.id, node.addresses.peers);
    nodes.into_iter().map(seed).collect::<Vec<_>>().join(",")
}

/// Waits until a partition has a leader, and returns the id of its node.
pub(crate) async fn leader(client: &Client, topic: &str, partition: usize) -> u64 {
    let started = Instant::now();
    loop {
        let described = client.describe_topic(topic).await.expect("the topic exists");
        let id = described.partitions[partition].leader_id;
        if id != 0 {
            return id;
        }
        assert!(started.elapsed() < LEADER_TIMEOUT, "{topic}/{partition} has no leader");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Creates a command without the environment variables and the input of this process. If test nodes need a
/// token, the command has that of an administrator.
pub(crate) fn command(program: impl Into<OsString>) -> Command {
    let mut command = Command::new(program.into());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUIPU_") {
            command.env_remove(name);
        }
    }
    if let Some(dir) = tls::of_nodes().dir {
        command.env("QUIPU_CA", dir.join("ca.crt")).env("QUIPU_TOKEN", dir.join("admin.token"));
    }
    command.stdin(Stdio::null());
    command
}

/// Returns a loopback address with a free port. A process never gets the same address twice.
pub(crate) fn free_address() -> SocketAddr {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(997);
    loop {
        let number = first.wrapping_add(COUNT.fetch_add(1, Ordering::Relaxed));
        let port = PORTS.start + (number % PORTS.len() as u32) as u16;
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        // It does not listen. A process that starts now would keep a listening socket for a moment.
        let socket = TcpSocket::new_v4().expect("the system creates a socket");
        socket.set_reuseaddr(true).expect("a new socket accepts options");
        if socket.bind(address).is_ok() {
            return address;
        }
    }
}
