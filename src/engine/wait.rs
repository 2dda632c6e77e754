//! Waits and answers whose "error" is a normal outcome.
//!
//! The server may not ignore a result without a stated reason, and clippy checks that. These
//! functions state the reason once for the common cases.

use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

/// Waits for a future, but not longer than `limit`. For callers that continue in the same way in
/// both cases.
///
/// Cancel safe if `future` is.
pub async fn at_most(limit: Duration, future: impl IntoFuture) {
    drop(timeout(limit, future).await);
}

/// Like [`at_most`], with a deadline.
pub async fn until(deadline: Instant, future: impl IntoFuture) {
    drop(timeout_at(deadline, future).await);
}

/// Waits until a watched value meets a condition, or until its sender is dropped because the node
/// stops.
///
/// Cancel safe: changes nothing.
pub async fn for_value<T>(mut values: watch::Receiver<T>, condition: impl FnMut(&T) -> bool) {
    drop(values.wait_for(condition).await);
}

/// Sends the answer to a waiting caller. A caller that has given up needs no answer.
pub fn answer<T>(caller: oneshot::Sender<T>, value: T) {
    drop(caller.send(value));
}
