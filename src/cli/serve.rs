//! `quipu serve`: runs a node until a signal stops it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use quipu_engine::shutdown::Shutdown;
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::telemetry::tracing::Logger;
use quipu_engine::telemetry::{disable_huge_pages, raise_open_files_limit};
use quipu_node::config::{self, ServerConfig};
use quipu_node::server::{self, ServeError, start_runtime};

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

SIGTERM, SIGHUP and Ctrl-C transfer the node's leaderships and stop it. A second signal stops it
immediately.

Exit codes: 0 stopped by a signal, 1 failure, 2 invalid configuration";

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    // Pages that the process has already stay as they are. After a failure, it only needs more
    // memory.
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
    server::run(config, Arc::new(OsFs::new()), &shutdown, |_| {}).await?;
    Ok(ExitStatus::Good)
}
