//! A node that runs as a process of the `quipu` program.
//!
//! Only calls to the node are async. Starting and stopping the process blocks the thread.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quipu::client::{Client, ClientConfig};
use quipu::tls::TlsConfig;
use rustix::process::Signal;

use crate::{Process, TIMEOUT, Wait, command, free_address, program, tls};

/// Arguments for small segments, a small redo log, one shard and no reserved disk space.
const TEST_SETTINGS: [&str; 5] = [
    "--storage-disk-free-limit=0",
    "--storage-emergency-reserve=0",
    "--storage-segment-size=1MiB",
    "--storage-redo-log-size=128KiB",
    "--shards=1",
];
/// A thread that waits for a frozen disk does not stop at all.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(3);
const LOG_TAIL_LINES: usize = 12;

/// The addresses of a node for clients, for other nodes and for HTTP.
#[derive(Debug, Clone, Copy)]
pub struct Addresses {
    pub clients: SocketAddr,
    pub peers: SocketAddr,
    pub http: SocketAddr,
}

impl Addresses {
    /// Returns loopback addresses with free ports.
    pub fn free() -> Self {
        Self { clients: free_address(), peers: free_address(), http: free_address() }
    }
}

/// A node that can be started several times.
pub struct Node {
    pub id: u64,
    pub data_dir: PathBuf,
    pub log_path: PathBuf,
    /// The addresses at which clients and other nodes reach this node.
    pub addresses: Addresses,
    pub program: PathBuf,
    /// The value of `--seeds`.
    pub seeds: String,
    /// A command that runs the program, for example in a network namespace.
    pub wrapper: Vec<String>,
    pub open_files_max: Option<u64>,
    /// The time limit for the process to exit, and for the cluster to become healthy.
    pub timeout: Duration,
    arguments: Vec<String>,
    environment: Vec<(String, OsString)>,
    process: Option<Process>,
    /// The length of the log in bytes before the last start.
    log_start: usize,
}

impl Node {
    /// Creates a node that is its own seed, and needs little memory and disk space. The log file is
    /// next to the data directory.
    pub fn new(id: u64, data_dir: &Path, addresses: Addresses) -> Self {
        let mut node = Self::with_defaults(id, data_dir, addresses);
        TEST_SETTINGS.iter().for_each(|setting| node.set(setting));
        node
    }

    /// Like [`Self::new`], with the default settings of a server.
    pub fn with_defaults(id: u64, data_dir: &Path, addresses: Addresses) -> Self {
        let mut node = Self {
            id,
            data_dir: data_dir.to_owned(),
            log_path: data_dir.with_extension("log"),
            addresses,
            program: program(),
            seeds: String::new(),
            wrapper: Vec::new(),
            open_files_max: None,
            timeout: TIMEOUT,
            arguments: Vec::new(),
            environment: Vec::new(),
            process: None,
            log_start: 0,
        };
        node.seeds = seeds([&node]);
        node.set_addresses(addresses);
        node.set_tls(&tls::of_nodes());
        node
    }

    /// Sets an argument for the next start: `--name` or `--name=value`. Replaces an earlier value.
    pub fn set(&mut self, argument: &str) {
        let name = |argument: &str| argument.split('=').next().map(str::to_owned);
        self.arguments.retain(|other| name(other) != name(argument));
        self.arguments.push(argument.to_owned());
    }

    /// Sets an environment variable for the next start.
    pub fn set_variable(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((name.to_owned(), value.into()));
    }

    /// Sets the TLS files for the next start, if there are some.
    pub fn set_tls(&mut self, tls: &TlsConfig) {
        if let Some(dir) = &tls.dir {
            self.set(&format!("--tls-dir={}", dir.display()));
            self.set(&format!("--tls-mode={:?}", tls.mode).to_lowercase());
        }
    }

    /// Changes the addresses for the next start.
    pub fn set_addresses(&mut self, addresses: Addresses) {
        self.addresses = addresses;
        self.set(&format!("--listen={}", addresses.clients));
        self.set(&format!("--peer-listen={}", addresses.peers));
        self.set(&format!("--http-listen={}", addresses.http));
        if !addresses.clients.ip().is_loopback() && tls::of_nodes().dir.is_none() {
            self.set("--tls-mode=off");
        }
    }

    /// Starts the process. It appends its log to the log file.
    pub fn start(&mut self) {
        self.log_start = self.log().len();
        let log = File::options().create(true).append(true).open(&self.log_path);
        self.start_with_stderr(log.expect("the log file can be opened"));
    }

    pub fn start_with_stderr(&mut self, stderr: impl Into<Stdio>) {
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

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("the node was started")
    }

    /// Kills the process if it is running.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Suspends the process, and waits for its threads. They run on for a moment after the signal.
    pub fn suspend(&self) {
        self.process().signal(Signal::STOP);
        let started = Instant::now();
        while self.process().has_active_thread() && started.elapsed() < SUSPEND_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn resume(&self) {
        self.process().signal(Signal::CONT);
    }

    /// Shuts the node down with SIGTERM. Fails if the exit status is not 0.
    pub fn terminate(&mut self) -> Result<()> {
        self.process().signal(Signal::TERM);
        let status = self.wait()?;
        ensure!(status.success(), "node {}: {status}:{}", self.id, self.log_tail());
        Ok(())
    }

    /// Waits until the process exits by itself.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        let process = self.process.as_mut().context("the node is not running")?;
        let status = process.wait(self.timeout).with_context(|| format!("node {}", self.id))?;
        self.process = None;
        Ok(status)
    }

    /// Returns the exit status if the process has exited by itself since its last start.
    pub fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.exit_status()?;
        self.process = None;
        Some(status)
    }

    /// Panics if the process has exited by itself.
    pub fn expect_running(&mut self) {
        if let Some(status) = self.take_exit_status() {
            panic!("node {} exited with {status}:\n{}", self.id, self.log());
        }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log_path).unwrap_or_default()
    }

    /// Returns the last lines of the log, each after a line break.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        tail.iter().map(|line| format!("\n    {line}")).collect()
    }

    /// Returns the body of an HTTP response with status 200.
    pub fn get(&self, path: &str) -> Option<String> {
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

    pub fn is_ready(&self) -> bool {
        self.get("/readyz").is_some()
    }

    /// Returns true if the log shows that the last start has completed. Unlike [`Self::is_ready`],
    /// this works for a node that is suspended or unreachable.
    pub fn has_started(&self) -> bool {
        self.log().get(self.log_start..).is_some_and(|log| log.contains("ready clients="))
    }

    pub fn wait_until_ready(&mut self) {
        let wait = Wait::with_limit(&format!("node {} to be ready", self.id), self.timeout);
        let is_ready = || {
            self.expect_running();
            self.is_ready()
        };
        wait.block_until(is_ready).unwrap();
    }

    /// Returns the value of a metric without labels, if the node answers.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let metrics = self.get("/metrics")?;
        metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Creates a client that knows only this node.
    pub fn client(&self) -> Client {
        self.client_with_timeout(Duration::from_secs(30))
    }

    /// Creates a client for calls that are repeated until they succeed.
    pub fn polling_client(&self) -> Client {
        self.client_with_timeout(Duration::from_secs(3))
    }

    fn client_with_timeout(&self, timeout: Duration) -> Client {
        let config = tls::client_config([self.addresses.clients.to_string()]);
        Client::new(ClientConfig { timeout, ..config }).expect("the address is valid")
    }

    /// Checks that this node sees the given nodes, a leader of each partition, and no partition
    /// that moves.
    pub async fn check_health(&self, ids: &[u64]) -> Result<()> {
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

/// Returns the value of `--seeds` for some nodes.
pub fn seeds<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    let seed = |node: &Node| format!("{}@{}", node.id, node.addresses.peers);
    nodes.into_iter().map(seed).collect::<Vec<_>>().join(",")
}
