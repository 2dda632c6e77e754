//! The shutdown of a server. The first signal drains it, the second stops it immediately.
//!
//! [`Shutdown`] holds a [`Stage`] that only advances. Every part of a server has a clone and
//! watches it. While it drains, a node transfers its leaderships and completes its calls, within a
//! configured time. A stop waits only for writes that must be complete on disk.

use std::io;
use std::sync::Arc;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::telemetry::is_hangup_ignored;

/// The progress of a shutdown. It only advances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The server is not shutting down.
    #[default]
    Running,
    /// The server accepts no new work, transfers its leaderships and completes its calls.
    Draining,
    /// All tasks stop.
    Stopping,
}

/// A handle to the shutdown of a server. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Shutdown(Arc<watch::Sender<Stage>>);

impl Shutdown {
    /// Creates the handle of a running server.
    pub fn new() -> Self {
        Self(Arc::new(watch::Sender::new(Stage::Running)))
    }

    pub fn stage(&self) -> Stage {
        *self.0.borrow()
    }

    /// Starts to drain, unless the server is already draining or stopping.
    pub fn drain(&self) {
        self.advance(Stage::Draining);
    }

    /// Stops immediately.
    pub fn stop(&self) {
        self.advance(Stage::Stopping);
    }

    /// Waits until the server drains or stops. Cancel safe, because it has no state.
    pub async fn draining(&self) {
        self.reached(Stage::Draining).await;
    }

    /// Waits until the server stops. Cancel safe, because it has no state.
    pub async fn stopping(&self) {
        self.reached(Stage::Stopping).await;
    }

    /// Spawns a task that handles SIGTERM, SIGINT and SIGHUP. The first signal drains the server,
    /// the second stops it. SIGHUP stays ignored if it already was, so that `nohup` works.
    ///
    /// # Errors
    /// The system's error if a handler cannot be registered. The signals then end the process.
    ///
    /// # Panics
    /// If it is called outside a runtime.
    pub fn on_signals(&self) -> io::Result<()> {
        let hangup = (!is_hangup_ignored()).then(|| signal(SignalKind::hangup())).transpose()?;
        let signals = Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup,
        };
        tokio::spawn(signals.handle(self.clone()));
        Ok(())
    }

    fn advance(&self, to: Stage) {
        self.0.send_if_modified(|stage| {
            let is_later = to > *stage;
            *stage = to.max(*stage);
            is_later
        });
    }

    async fn reached(&self, minimum: Stage) {
        let mut stages = self.0.subscribe();
        let reached = stages.wait_for(|stage| *stage >= minimum).await;
        assert!(reached.is_ok(), "the sender is in this handle");
    }
}

impl Default for Shutdown {
    fn default() -> Self {
        Self::new()
    }
}

/// The signals that shut down a server.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
}

impl Signals {
    async fn handle(mut self, shutdown: Shutdown) {
        let name = self.next().await;
        tracing::info!(signal = name, "draining, a second signal stops immediately");
        shutdown.drain();
        let name = self.next().await;
        tracing::warn!(signal = name, "stopping immediately");
        shutdown.stop();
    }

    async fn next(&mut self) -> &'static str {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            _ = hangup => "SIGHUP",
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[test]
    fn stages_only_advance() {
        let shutdown = Shutdown::new();
        assert_eq!(shutdown.stage(), Stage::Running);
        shutdown.stop();
        shutdown.drain();
        assert_eq!(shutdown.stage(), Stage::Stopping);
    }

    #[tokio::test]
    async fn clones_share_their_state() {
        let shutdown = Shutdown::new();
        let one = shutdown.clone();
        let other = shutdown.clone();
        let waiting = tokio::spawn(async move { one.draining().await });
        let stopping = tokio::spawn(async move { other.stopping().await });
        shutdown.drain();
        waiting.await.unwrap();
        assert!(!stopping.is_finished());
        shutdown.stop();
        stopping.await.unwrap();
        shutdown.draining().await;
    }

    #[tokio::test]
    async fn the_first_signal_drains_and_the_second_stops() {
        let shutdown = Shutdown::new();
        shutdown.on_signals().unwrap();
        let signal = |signal| kill_process(getpid(), signal).unwrap();
        assert_eq!(shutdown.stage(), Stage::Running);
        signal(Signal::TERM);
        shutdown.draining().await;
        assert_eq!(shutdown.stage(), Stage::Draining);
        signal(Signal::INT);
        shutdown.stopping().await;
    }
}
