//! Reports the state of the node to systemd, for units with `Type=notify`.
//!
//! `systemctl start` returns when the node is ready. A node that finds no leader of the cluster
//! waits for other nodes. It then counts as started, because administrators and scripts start one
//! node after the other.

use std::sync::Arc;
use std::time::Duration;

use quipu_api::peer::Bootstrap;
use quipu_control::IsReady;
use quipu_engine::shutdown::Shutdown;
use sd_notify::NotifyState;
use tokio::time::{Instant, timeout};

/// Time without a leader after which a node counts as started.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time to close all logs after the node has transferred its leaderships.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reports the state of the node until it stops. Does nothing without systemd.
pub(super) async fn report(
    bootstrap: Arc<Bootstrap>,
    is_ready: IsReady,
    shutdown: Shutdown,
    drain_timeout: Duration,
) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    tokio::select! {
        () = report_readiness(&bootstrap, is_ready) => {}
        () = shutdown.draining() => {}
    }
    // For systemd, the process only runs. It would end a service that stops for too long.
    if bootstrap.node().is_some_and(|node| node.is_restarting()) {
        return;
    }
    // `drain_timeout` can be longer than `TimeoutStopSec=`.
    let micros = (drain_timeout + CLOSE_TIMEOUT).as_micros();
    let limit = NotifyState::ExtendTimeoutUsec(u32::try_from(micros).unwrap_or(u32::MAX));
    // systemd keeps the last status of a stopped service, so it must not say "ready".
    send(&[NotifyState::Stopping, limit, NotifyState::Status("")]);
}

/// Reports readiness, and the reason why the node is not ready. Ends if the node fails.
async fn report_readiness(bootstrap: &Bootstrap, mut is_ready: IsReady) {
    let mut has_started = false;
    let mut led_until = Instant::now();
    let mut reported = String::new();
    loop {
        let state = is_ready.borrow_and_update().clone();
        if bootstrap.node().is_some_and(|node| node.metadata_leader().is_some()) {
            led_until = Instant::now();
        }
        if !has_started && (state.is_ok() || led_until.elapsed() >= LEADER_TIMEOUT) {
            has_started = true;
            send(&[NotifyState::Ready]);
        }
        // A line break would end the status.
        let status = state.err().map_or("ready".to_owned(), |reason| reason.replace('\n', " "));
        if status != reported {
            send(&[NotifyState::Status(&status)]);
            reported = status;
        }
        if let Ok(Err(_)) = timeout(CHECK_INTERVAL, is_ready.changed()).await {
            return;
        }
    }
}

/// Sends a message. It waits in the queue of the socket until systemd reads it.
fn send(message: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(message) {
        tracing::warn!(%error, "cannot report the state of the node to systemd");
    }
}
