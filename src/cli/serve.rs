//! `quipu serve`: runs a node until a signal stops it.

use std::time::Duration;

use anyhow::Context as _;
use quipu_engine::shutdown::Shutdown;
use quipu_engine::telemetry::tracing::Logger;
use quipu_engine::telemetry::{disable_huge_pages, raise_open_files_limit};
use quipu_node::config::{self, ServerConfig};
use quipu_node::server::{ServeError, Server, start_runtime};

use super::{ExitStatus, report};

/// Time that threads have to end when the process ends.
const LAST_THREADS: Duration = Duration::from_millis(100);

const TOO_MANY_THREADS: &str = "cannot start all threads; raise the limit of threads of the \
                                container (pids), the service (TasksMax) or the user (ulimit -u)";

/// Starts a node of a cluster
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(flatten)]
    server: config::Args,
}

const AFTER_HELP: &str = "\
Examples:
  quipu serve --node-id 1 --data-dir /var/lib/quipu --tls-dir tls --listen 10.0.0.1:7401 \\
              --peer-listen 10.0.0.1:7501 --http-listen 10.0.0.1:7601 \\
              --seeds 1@10.0.0.1:7501,2@10.0.0.2:7501,3@10.0.0.3:7501
      the first of three nodes; the others have their own --node-id and addresses
  quipu serve --node-id 4 … --join --seeds 1@10.0.0.1:7501
      a new node of an existing cluster

To try Quipu, use `quipu dev`.

SIGTERM, SIGHUP and Ctrl-C transfer the node's leaderships and stop it. A second
signal stops it at once.

Exit codes: 0 stopped by a signal, 1 failure, 2 invalid configuration";

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    // Pages that the process has already stay as they are. After a failure, it only needs more memory.
    let _ = disable_huge_pages();
    let config = config::load(&args.server, std::env::vars_os())?.config;
    let runtime = start_runtime().context(TOO_MANY_THREADS)?;
    let logger = Logger::start(&config.log)
        .map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))?;
    if let Err(error) = raise_open_files_limit() {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    let served = runtime.block_on(serve(config));
    runtime.shutdown_timeout(LAST_THREADS);
    // Standard error may be blocked. The logger writes to it with a time limit.
    Ok(served.unwrap_or_else(|error| {
        logger.print(&report(&error));
        let failed = error.downcast_ref::<ServeError>();
        if failed.is_some_and(ServeError::is_of_configuration) {
            ExitStatus::Misconfigured
        } else {
            ExitStatus::Bad
        }
    }))
}

async fn serve(config: ServerConfig) -> anyhow::Result<ExitStatus> {
    let shutdown = Shutdown::new();
    shutdown.on_signals().context("cannot register signal handlers")?;
    loop {
        if let Some(status) = serve_until_restart(config.clone(), &shutdown).await? {
            return Ok(status);
        }
    }
}

/// Runs the node until it ends. Returns `None` if it must start again with other data.
async fn serve_until_restart(
    config: ServerConfig,
    shutdown: &Shutdown,
) -> anyhow::Result<Option<ExitStatus>> {
    tracing::info!(node = %config.node_id, data_dir = %config.data_dir.display(), "starting");
    let server = tokio::select! {
        server = Server::start(config) => server?,
        () = shutdown.draining() => return Ok(Some(ExitStatus::Good)),
    };
    let addresses = server.addresses();
    tokio::select! {
        () = server.wait_until_ready() => tracing::info!(
            clients = %addresses.clients,
            peers = %addresses.peers,
            http = addresses.http.map(tracing::field::display),
            cluster = %server.node().cluster().0,
            "ready"
        ),
        () = shutdown.draining() => {}
        () = server.restarting() => {}
        reason = server.failed() => anyhow::bail!("the node failed: {reason}"),
    }
    let mut is_restarting = false;
    tokio::select! {
        () = shutdown.draining() => {}
        () = server.restarting() => is_restarting = true,
        reason = server.failed() => {
            // DURABILITY: the node writes nothing more. The next start recovers the logs.
            anyhow::bail!("the node failed: {reason}");
        }
    }
    tokio::select! {
        () = server.stop() => tracing::info!("stopped in order"),
        () = shutdown.stopping() => {
            tracing::warn!("stopped at once");
            is_restarting = false;
        }
    }
    Ok((!is_restarting).then_some(ExitStatus::Good))
}
