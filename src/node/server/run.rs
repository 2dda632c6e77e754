//! The life of a node's process: starts a server, starts it again if the node asks for that, and
//! stops it.

use std::sync::Arc;

use quipu_engine::shutdown::Shutdown;
use quipu_engine::storage::fs::Fs;

use super::{ServeError, Server};
use crate::config::ServerConfig;

/// Runs a node until `shutdown` ends it. `fs` has the data directory.
///
/// A node replaces its server when it must start again with other data. `on_start` gets each of
/// these servers.
///
/// Not cancel safe: a dropped future leaves the data directory as after a kill.
///
/// # Errors
/// The node cannot start, or has failed. The process should exit.
pub async fn run(
    config: ServerConfig,
    fs: Arc<dyn Fs>,
    shutdown: &Shutdown,
    on_start: impl Fn(&Server),
) -> Result<(), ServeError> {
    while run_once(config.clone(), fs.clone(), shutdown, &on_start).await? {}
    Ok(())
}

/// Runs one server until it ends. Returns true if the node must start again with other data.
async fn run_once(
    config: ServerConfig,
    fs: Arc<dyn Fs>,
    shutdown: &Shutdown,
    on_start: &dyn Fn(&Server),
) -> Result<bool, ServeError> {
    tracing::info!(node = %config.node_id, data_dir = %config.data_dir.display(), "starting");
    let mut server = tokio::select! {
        server = Server::start_on(config, fs) => server?,
        () = shutdown.draining() => return Ok(false),
    };
    on_start(&server);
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
        () = server.removed() => {}
        reason = server.failed() => return Err(ServeError::Failed(reason)),
    }
    let mut is_restarting = false;
    let mut is_removed = false;
    tokio::select! {
        () = shutdown.draining() => {}
        () = server.restarting() => is_restarting = true,
        () = server.removed() => is_removed = true,
        reason = server.failed() => {
            // DURABILITY: the node writes nothing more. The next start recovers the logs.
            return Err(ServeError::Failed(reason));
        }
    }
    if is_removed {
        server.stop_serving().await;
        shutdown.draining().await;
    }
    tokio::select! {
        () = server.stop() => tracing::info!("stopped in order"),
        () = shutdown.stopping() => {
            tracing::warn!("stopped at once");
            is_restarting = false;
        }
    }
    Ok(is_restarting)
}
