//! Notices that the process was frozen, so that the node does not pass on abandoned writes.
//!
//! A client of a frozen node gives up, sends its write to another node, and continues. The first
//! request still waits in the node or in its socket. Forwarded after the pause, it would overwrite
//! newer records. The node cannot tell which clients still wait, so it refuses all writes that may
//! have waited. Those clients then send them again.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Context;
use crate::Error;

const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// The time without a tick that counts as a pause.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The time after a pause in which the node reads what has waited in its sockets.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Pauses(Mutex<Option<Ticks>>);

#[derive(Debug)]
struct Ticks {
    last: Instant,
    /// Requests that were read before this time may have waited during a pause.
    suspect_before: Option<Instant>,
}

impl Pauses {
    /// Notes that the process runs, and returns [`Ticks::suspect_before`]. After a pause, a request
    /// can run before the next tick, so requests call this too.
    fn note_running(&self) -> Option<Instant> {
        let mut ticks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let ticks = ticks.as_mut()?;
        let now = Instant::now();
        if now - std::mem::replace(&mut ticks.last, now) > PAUSE_MIN {
            ticks.suspect_before = Some(now + BACKLOG_TIME);
        }
        ticks.suspect_before
    }
}

impl Context {
    /// Watches for pauses of the process, forever.
    pub async fn watch_pauses(self) {
        let pauses = &self.0.pauses;
        let first = Ticks { last: Instant::now(), suspect_before: None };
        *pauses.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(first);
        loop {
            sleep(TICK_INTERVAL).await;
            pauses.note_running();
        }
    }

    /// Fails if the client may have abandoned a write that the node has read at `read_at`.
    ///
    /// DURABILITY: call this before a write leaves the node. A write to the local replica needs no
    /// check: if this node still leads, no other node has stored a newer record.
    pub(crate) fn check_was_awake(&self, read_at: Instant) -> Result<(), Error> {
        match self.abandoned_before() {
            Some(end) if read_at < end => Err(Error::WasPaused),
            _ => Ok(()),
        }
    }

    /// Returns the time before which the node has read the writes that may be abandoned.
    pub(crate) fn abandoned_before(&self) -> Option<Instant> {
        let end = self.0.pauses.note_running()?;
        // A client of a single node has no other node to continue with.
        (self.node().state().nodes().len() > 1).then_some(end)
    }
}
