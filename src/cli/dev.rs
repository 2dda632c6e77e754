//! `quipu dev`: a cluster for development, all of whose nodes run in this process.
//!
//! The nodes call each other on free ports of the loopback interface that only they know. So no
//! other server joins the cluster, and its nodes join no other.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::value_parser;
use futures_util::future::{join_all, select_all, try_join_all};
use quipu_client::{Client, ClientConfig};
use quipu_engine::shutdown::Shutdown;
use quipu_engine::storage;
use quipu_engine::telemetry::tracing::{Log, Logger};
use quipu_engine::telemetry::{disable_huge_pages, raise_open_files_limit};
use quipu_node::config::ServerConfig;
use quipu_node::server::{ServeError, Server};
use quipu_protocol::proto::v1::RestoreRequest;
use quipu_protocol::types::NodeId;
use serde::Serialize;

use super::output::{Format, Output, count, note_debug_build, tell};
use super::ports::ReservedPort;
use super::{ExitStatus, backup};

/// Starts a cluster for development
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// Number of nodes [default: 1, or the number of nodes in --data-dir]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Keep the data in this directory instead of a temporary one
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Client port of the first node; the other nodes use the next ports; 0 for free ports
    #[arg(long, value_name = "PORT", default_value_t = 7401)]
    #[arg(value_parser = value_parser!(u16).range(0..=65_000))]
    port: u16,
    /// Start from the newest backup in this bucket, like s3://acme/prod. The bucket is not modified
    #[arg(long, value_name = "URL")]
    restore: Option<String>,
    /// Also stop at the end of standard input, so that the cluster cannot outlive a test
    #[arg(long)]
    stop_with_input: bool,
}

const AFTER_HELP: &str = "\
All nodes run in one process and accept connections from this machine only. No
other server can join the cluster. For production use `quipu serve`.

Kafka clients can use the same ports. Topics are created on first use.

Ctrl-C stops the cluster. Without --data-dir it also deletes the data.

Examples:
  quipu dev
  quipu dev --nodes 3
  quipu dev --data-dir ./quipu-data
  quipu dev --restore s3://acme/prod

JSON: {servers: [ADDRESS], console: URL, metrics: [URL], data_dir}, when the cluster is ready";

/// Distance from a node's port for clients to its port for metrics.
const HTTP_PORT_DISTANCE: u16 = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that threads have to end. A thread that still writes would leave files behind.
const LAST_THREADS: Duration = Duration::from_secs(10);
/// Free space that a development cluster needs, and what it reserves of it.
const DISK_FREE_MIN: u64 = 64 << 20;
const DISK_RESERVE: u64 = 4 << 20;
/// Client connections of a node. They fit the default limit of open files.
const CONNECTIONS_MAX: usize = 256;

pub(super) fn run(args: &Args, output: &mut Output) -> anyhow::Result<ExitStatus> {
    note_debug_build();
    // The lines of the audit log would appear between the outputs of the user's commands.
    let log = Log { level: "warn,audit=off".to_owned(), ..Log::default() };
    let _logger =
        Logger::start(&log).map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))?;
    // The default limit is enough for a few topics.
    let _ = raise_open_files_limit();
    let _ = disable_huge_pages();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("cannot start threads")?;
    let shutdown = Shutdown::new();
    // Registered before the temporary directory exists, so that a signal never leaves it behind.
    let registered = runtime.block_on(async { shutdown.on_signals() });
    registered.context("cannot register signal handlers")?;
    if args.stop_with_input {
        let shutdown = shutdown.clone();
        std::thread::spawn(move || {
            // An error ends the input, too.
            drop(io::copy(&mut io::stdin(), &mut io::sink()));
            shutdown.drain();
        });
    }
    let data = DataRoot::open(args.data_dir.as_deref())?;
    let served = runtime.block_on(async {
        tokio::select! {
            served = serve(args, &data, &shutdown, output) => served,
            () = shutdown.stopping() => Ok(()),
        }
    });
    runtime.shutdown_timeout(LAST_THREADS);
    data.close()?;
    served.map(|()| ExitStatus::Good)
}

/// The directory that holds the data directories of the nodes.
#[derive(Debug)]
enum DataRoot {
    Temporary(tempfile::TempDir),
    Kept(PathBuf),
}

impl DataRoot {
    fn open(kept: Option<&Path>) -> anyhow::Result<Self> {
        match kept {
            Some(path) => Ok(Self::Kept(path.to_owned())),
            None => {
                let directory = tempfile::Builder::new().prefix("quipu-dev-").tempdir();
                Ok(Self::Temporary(directory.context("cannot create a temporary directory")?))
            }
        }
    }

    fn path(&self) -> &Path {
        match self {
            Self::Temporary(directory) => directory.path(),
            Self::Kept(path) => path,
        }
    }

    fn node(&self, id: u16) -> PathBuf {
        self.path().join(format!("node-{id}"))
    }

    /// Returns the number of nodes to start.
    ///
    /// # Errors
    /// If the directory holds more nodes than `requested`: the others might lack a majority.
    fn node_count(&self, requested: Option<u16>) -> anyhow::Result<u16> {
        let existing = (1..).take_while(|id| self.node(*id).exists()).count() as u16;
        match requested {
            Some(requested) if requested < existing => bail!(
                "{} holds a cluster of {existing} nodes: use --nodes {existing} or another \
                 --data-dir",
                self.path().display()
            ),
            Some(requested) => Ok(requested),
            None => Ok(existing.max(1)),
        }
    }

    /// Deletes a temporary directory.
    fn close(self) -> anyhow::Result<()> {
        let Self::Temporary(directory) = self else { return Ok(()) };
        let deadline = Instant::now() + LAST_THREADS;
        loop {
            match std::fs::remove_dir_all(directory.path()) {
                // After an interrupted start, a storage thread can still be creating a file.
                Err(error)
                    if error.kind() == ErrorKind::DirectoryNotEmpty
                        && Instant::now() < deadline =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                removed => return removed.context("cannot delete the temporary data directory"),
            }
        }
    }
}

/// Runs the cluster until a signal or a failure ends it.
async fn serve(
    args: &Args,
    data: &DataRoot,
    shutdown: &Shutdown,
    output: &mut Output,
) -> anyhow::Result<()> {
    let nodes = data.node_count(args.nodes)?;
    let ports = reserve_ports(nodes).context("cannot find free ports")?;
    let configs = node_configs(args, data, &ports)?;
    let started = async {
        let servers = try_join_all(configs.into_iter().map(Server::start)).await;
        let servers = servers.map_err(|error| match error {
            ServeError::Listen { .. } => anyhow::anyhow!("{error} Use --port for other ports"),
            error => error.into(),
        })?;
        wait_until_ready(&servers).await?;
        // A data directory that is used again has its topics already.
        if let Some(url) = args.restore.clone()
            && servers[0].node().state().bucket().is_none()
        {
            let client =
                Client::new(ClientConfig::new([servers[0].addresses().clients.to_string()]))?;
            let restored = backup::restore(
                &client,
                RestoreRequest { url, is_drill: true, ..RestoreRequest::default() },
            )
            .await?;
            tell(format!("restored {}", backup::summary(&restored)));
        }
        anyhow::Ok(servers)
    };
    let servers = tokio::select! {
        servers = started => servers?,
        () = shutdown.draining() => return Ok(()),
    };
    print_ready(&servers, data, output)?;
    let failures = servers.iter().map(|server| Box::pin(server.failed()));
    tokio::select! {
        (reason, node, _) = select_all(failures) => bail!("node {} failed: {reason}", node + 1),
        () = shutdown.draining() => {}
    }
    join_all(servers.into_iter().map(Server::stop)).await;
    Ok(())
}

fn reserve_ports(count: u16) -> std::io::Result<Vec<ReservedPort>> {
    (0..count).map(|_| ReservedPort::new()).collect()
}

/// Returns the configuration of each node. The nodes call each other on `ports`.
fn node_configs(
    args: &Args,
    data: &DataRoot,
    ports: &[ReservedPort],
) -> anyhow::Result<Vec<ServerConfig>> {
    let nodes = ports.len() as u16;
    let peers = ports.iter().map(ReservedPort::address).collect::<std::io::Result<Vec<_>>>()?;
    let ids = (1..=nodes).map(|id| NodeId(id.into()));
    let seeds: Vec<_> = ids.zip(peers.iter().map(SocketAddr::to_string)).collect();
    let port = |first: u16, node: u16| match args.port {
        0 => SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        _ => SocketAddr::from((Ipv4Addr::LOCALHOST, first + node)),
    };
    let config = |node: u16| {
        let listen = port(args.port, node);
        let peer_listen = peers[usize::from(node)];
        ServerConfig {
            node_id: NodeId(u64::from(node) + 1),
            data_dir: data.node(node + 1),
            listen,
            peer_listen,
            http_listen: Some(port(args.port.saturating_add(HTTP_PORT_DISTANCE), node)),
            advertise: listen.to_string(),
            peer_advertise: peer_listen.to_string(),
            seeds: seeds.clone(),
            discovery_time: Duration::ZERO,
            // All nodes stop together, so none can take over a leadership.
            drain_timeout: Duration::ZERO,
            storage: storage::Config {
                disk_free_limit_bytes: DISK_FREE_MIN,
                emergency_reserve_bytes: DISK_RESERVE,
                ..storage::Config::default()
            },
            kafka: quipu_kafka::Config { creates_topics: true, ..quipu_kafka::Config::default() },
            limits: quipu_api::Limits {
                connections_max: CONNECTIONS_MAX,
                webhook_allow: quipu_api::limits::allow_list::AllowList::parse(
                    "loopback,private,public",
                )
                .expect("the list is valid"),
                ..quipu_api::Limits::default()
            },
            ..ServerConfig::default()
        }
    };
    Ok((0..nodes).map(config).collect())
}

/// Waits until every node accepts requests and knows all others.
async fn wait_until_ready(servers: &[Server]) -> anyhow::Result<()> {
    let ready = join_all(servers.iter().map(Server::wait_until_ready));
    let failures = servers.iter().map(|server| Box::pin(server.failed()));
    tokio::select! {
        _ = ready => {}
        (reason, node, _) = select_all(failures) => bail!("node {} failed: {reason}", node + 1),
    }
    let client = Client::new(ClientConfig::new(addresses(servers)))?;
    loop {
        let cluster = client.describe_cluster().await?;
        if cluster.nodes.iter().filter(|node| node.alive).count() == servers.len() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn addresses(servers: &[Server]) -> impl Iterator<Item = String> {
    servers.iter().map(|server| server.addresses().clients.to_string())
}

#[derive(Serialize)]
struct Ready<'a> {
    servers: Vec<String>,
    console: String,
    metrics: Vec<String>,
    data_dir: &'a Path,
}

fn print_ready(servers: &[Server], data: &DataRoot, output: &mut Output) -> anyhow::Result<()> {
    let http = servers.iter().filter_map(|server| server.addresses().http);
    let ready = Ready {
        servers: addresses(servers).collect(),
        console: addresses(servers)
            .map(|address| format!("http://{address}"))
            .next()
            .unwrap_or_default(),
        metrics: http.map(|address| format!("http://{address}/metrics")).collect(),
        data_dir: data.path(),
    };
    match output.format {
        Format::Json => output.json_line(&ready)?,
        Format::Table => print_welcome(&ready, matches!(data, DataRoot::Temporary(_)), output)?,
    }
    output.flush()
}

fn print_welcome(ready: &Ready<'_>, is_temporary: bool, output: &mut Output) -> anyhow::Result<()> {
    let nodes = count(ready.servers.len() as u64, "node");
    let data = ready.data_dir.display();
    let end = if is_temporary { "stops the cluster and deletes its data" } else { "stops it" };
    let servers = ready.servers.join(",");
    output.lines(&format!(
        "Quipu is ready: {nodes}, for development only.\n\n  \
         clients   {servers}\n  console   {}\n  metrics   {}\n  data      {data}\n\n\
         Try in another terminal:\n  \
         export QUIPU_SERVER={servers}\n  \
         quipu topic create orders\n  \
         echo 'hello' | quipu produce orders\n  \
         quipu consume orders --from earliest\n\n\
         Ctrl-C {end}.",
        ready.console, ready.metrics[0]
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(nodes: Option<u16>) -> Args {
        Args { nodes, data_dir: None, port: 7401, restore: None, stop_with_input: false }
    }

    #[test]
    fn no_node_uses_the_default_address_for_peers() {
        let data = DataRoot::open(None).unwrap();
        let ports = reserve_ports(3).unwrap();
        let configs = node_configs(&args(Some(3)), &data, &ports).unwrap();
        let default = ServerConfig::default();
        for config in &configs {
            assert!(config.peer_listen.ip().is_loopback());
            assert_ne!(config.peer_listen, default.peer_listen);
            assert!(config.seeds.iter().all(|(_, seed)| *seed != default.peer_advertise));
            assert_eq!(config.seeds.len(), 3);
        }
        assert_eq!(configs[0].listen, default.listen);
        assert_eq!(configs[0].http_listen, default.http_listen);
        assert_eq!(configs[2].listen.port(), 7403);
    }

    #[test]
    fn a_data_directory_is_used_with_all_its_nodes() {
        let data = DataRoot::open(None).unwrap();
        assert_eq!(data.node_count(None).unwrap(), 1);
        (1..=3).for_each(|id| std::fs::create_dir(data.node(id)).unwrap());
        assert_eq!(data.node_count(None).unwrap(), 3);
        assert_eq!(data.node_count(Some(5)).unwrap(), 5);
        let error = data.node_count(Some(1)).unwrap_err().to_string();
        assert!(error.contains("use --nodes 3"), "{error}");
    }
}
