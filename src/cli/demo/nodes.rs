//! The nodes of the demonstration: child processes that can be killed.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use quipu_client::{Client, ClientConfig};
use quipu_engine::storage::fs::os::{append_to, read_whole};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::ports::ReservedPort;

const NODES: u64 = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Lines of a node's log in an error.
const LOG_LINES: usize = 5;

/// Three nodes. Some may be down.
pub(super) struct Nodes {
    nodes: Vec<Node>,
    seeds: String,
    /// Further options of `quipu serve`.
    options: Vec<String>,
}

struct Node {
    id: u64,
    data_dir: PathBuf,
    log: PathBuf,
    /// The addresses for clients, for other nodes and for metrics.
    addresses: [String; 3],
    /// Also while the node is down.
    _ports: [ReservedPort; 3],
    /// Killed when it is dropped.
    process: Option<Child>,
}

impl Nodes {
    /// Starts three nodes with directories below `root` that begin with `name`.
    pub(super) fn start(root: &std::path::Path, name: &str) -> anyhow::Result<Self> {
        Self::start_with(root, name, &[])
    }

    /// Like [`Self::start`], with further options of `quipu serve`.
    pub(super) fn start_with(
        root: &std::path::Path,
        name: &str,
        options: &[&str],
    ) -> anyhow::Result<Self> {
        let mut nodes = Self::prepare(root, name)?;
        nodes.spawn_all(options)?;
        Ok(nodes)
    }

    /// Chooses the addresses of three nodes, without starting them.
    pub(super) fn prepare(root: &std::path::Path, name: &str) -> anyhow::Result<Self> {
        let mut nodes = Vec::new();
        for id in 1..=NODES {
            let ports = [ReservedPort::new()?, ReservedPort::new()?, ReservedPort::new()?];
            let mut addresses = [const { String::new() }; 3];
            for (address, port) in addresses.iter_mut().zip(&ports) {
                *address = port.address()?.to_string();
            }
            nodes.push(Node {
                id,
                data_dir: root.join(format!("{name}-{id}")),
                log: root.join(format!("{name}-{id}.log")),
                addresses,
                _ports: ports,
                process: None,
            });
        }
        let seeds = nodes
            .iter()
            .map(|node| format!("{}@{}", node.id, node.addresses[1]))
            .collect::<Vec<_>>()
            .join(",");
        Ok(Self { nodes, seeds, options: Vec::new() })
    }

    /// Starts all nodes, with further options of `quipu serve`.
    pub(super) fn spawn_all(&mut self, options: &[&str]) -> anyhow::Result<()> {
        self.options = options.iter().map(|&option| option.to_owned()).collect();
        (1..=NODES).try_for_each(|id| self.spawn(id))
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    /// Starts a node, for the first time or again.
    pub(super) fn spawn(&mut self, id: u64) -> anyhow::Result<()> {
        let seeds = self.seeds.clone();
        let options = self.options.clone();
        let node = self.node(id);
        let program = std::env::current_exe().context("this program cannot find itself")?;
        let [clients, peers, http] = &node.addresses;
        let mut command = Command::new(program);
        // The variables of this process are not for the nodes.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("QUIPU_") {
                command.env_remove(name);
            }
        }
        command
            .arg("serve")
            .args(["--node-id", &id.to_string(), "--seeds", &seeds])
            .args(["--listen", clients, "--peer-listen", peers, "--http-listen", http])
            .args(options)
            .arg("--data-dir")
            .arg(&node.data_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file(&node.log)?)
            .kill_on_drop(true);
        node.process = Some(command.spawn().context("a node cannot be started")?);
        Ok(())
    }

    /// Kills a node with SIGKILL and waits until it is gone.
    pub(super) async fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        let process = self.node(id).process.take();
        let mut process = process.context("the node is dead already")?;
        process.kill().await.context("the node cannot be killed")
    }

    /// Returns the addresses for clients.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.addresses[0].clone()).collect()
    }

    /// Returns a client with the addresses of all nodes.
    pub(super) fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::new(ClientConfig::new(self.addresses()))?)
    }

    /// Waits until all nodes live and every partition has a leader.
    pub(super) async fn wait_until_whole(&mut self, client: &Client) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            if let Ok(cluster) = client.describe_cluster().await {
                let alive = cluster.nodes.iter().filter(|node| node.alive).count();
                if alive as u64 == NODES && cluster.offline_partitions == 0 {
                    return Ok(());
                }
            }
            for node in &mut self.nodes {
                let ended = node.process.as_mut().and_then(|p| p.try_wait().ok().flatten());
                if let Some(status) = ended {
                    bail!("node {} ended ({status}): {}", node.id, node.end_of_log());
                }
            }
            if started.elapsed() > TIMEOUT {
                let log = self.nodes[0].end_of_log();
                bail!("the nodes do not become one cluster; the log of node 1 ends with: {log}");
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Kills all nodes.
    pub(super) async fn stop(&mut self) {
        for node in &mut self.nodes {
            if let Some(mut process) = node.process.take() {
                // Their directories go as well: nothing has to be in order.
                let _ = process.kill().await;
            }
        }
    }
}

impl Node {
    /// Returns the last lines of the log, because the log itself is deleted.
    fn end_of_log(&self) -> String {
        let log = read_whole(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }
}

fn log_file(path: &std::path::Path) -> anyhow::Result<Stdio> {
    let file = append_to(path).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(file.into())
}
