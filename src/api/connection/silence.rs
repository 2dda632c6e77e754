//! Notices a client whose process is frozen or cut off, while its connection is still open.
//!
//! A node sends an HTTP/2 ping on each connection that has been silent for [`PING_INTERVAL`], and
//! the gRPC library of a running client answers by itself. So clients need no code for heartbeats.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Time without bytes from a client after which the node sends a ping.
pub const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A timer that is later than this shows that the node itself did not run.
const LATE: Duration = Duration::from_millis(500);

/// The time since which the node waits for bytes on a connection, if it does. A cheap clone.
#[derive(Debug, Clone, Default)]
pub struct Silence(Arc<Mutex<Option<Instant>>>);

impl Silence {
    /// Notes that the node has tried to read, and that the client has sent nothing.
    pub fn begin(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(Instant::now);
    }

    /// Notes that bytes have arrived, or that the node does not read for its own reasons.
    pub fn end(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Waits until the client has left a ping unanswered for `timeout`.
    pub(crate) async fn lasts(self, timeout: Duration) {
        let limit = PING_INTERVAL + timeout;
        let mut check_at = Instant::now() + limit;
        loop {
            sleep_until(check_at).await;
            let now = Instant::now();
            let since = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
            check_at = match since {
                // The node could neither send its ping nor read an answer, so the client gets the
                // whole time again.
                _ if now - check_at > LATE => now + limit,
                Some(since) if now - since >= limit => return,
                Some(since) => since + limit,
                None => now + limit,
            };
        }
    }
}
