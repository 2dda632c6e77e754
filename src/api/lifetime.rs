//! The context of calls with streams, and their lifetime: a stream ends before its node stops or
//! its connection gets too old, and the client learns the reason.

use std::net::IpAddr;

use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{BoxStream, StreamExt as _, once};
use quipu_protocol::proto::stream::Share;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::connection::silence::Silence;
use crate::counters::OpenStream;
use crate::limits::calls::Holder;
use crate::limits::quota::Throttle;
use crate::limits::read_buffer::Disconnect;
use crate::peer::CallSource;
use crate::{Context, Error};

/// The messages of one side of a stream.
pub type Messages<T> = BoxStream<'static, Result<T, Error>>;

/// Returns the end of the responses that a task has written: nothing after a success, and otherwise
/// an error.
///
/// A node that exits cancels its tasks. The client must not take that for the regular end of the
/// stream.
pub(crate) fn error_of<T: Send + 'static>(task: JoinHandle<Result<(), Error>>) -> Messages<T> {
    once(task)
        .filter_map(|ended| ready(ended.unwrap_or(Err(Error::OutcomeUnknown)).err().map(Err)))
        .boxed()
}

/// The context of a call with a response stream.
///
/// * The call counts until this value is dropped. The responses can live longer: a client that does
///   not read them must not keep the permit of the call.
#[derive(Debug)]
pub struct StreamContext {
    pub source: CallSource,
    /// The time at which the connection gets too old, or the token of the client expires. `None`
    /// for never.
    pub expires_at: Option<Instant>,
    /// The address of the client. `None` in tests.
    pub address: Option<IpAddr>,
    /// Closes the connection.
    pub client: Disconnect,
    /// Shows whether the process of the client still answers.
    pub silence: Silence,
    /// Counts what the call holds for the client.
    pub share: Share,
    /// The user or address whose limit of calls applies.
    pub holder: Holder,
    pub throttle: Throttle,
    pub _counted: OpenStream,
}

/// The reason for which the server ends a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The node stops or is being drained.
    Draining,
    /// The connection has reached its maximum age, or the token of the client has expired.
    ConnectionExpired,
}

impl From<End> for Error {
    fn from(end: End) -> Self {
        match end {
            End::Draining => Self::Draining,
            End::ConnectionExpired => Self::ConnectionExpired,
        }
    }
}

/// Resolves when a stream has to end.
pub type Lifetime = BoxFuture<'static, End>;

impl StreamContext {
    /// Returns the lifetime of the stream.
    pub fn lifetime(&self, context: &Context) -> Lifetime {
        let context = context.clone();
        let expires_at = self.expires_at;
        Box::pin(async move {
            let expired = async {
                match expires_at {
                    Some(expires_at) => sleep_until(expires_at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = context.draining() => End::Draining,
                () = expired => End::ConnectionExpired,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cancelled_task_ends_its_stream_with_an_error() {
        let task = tokio::spawn(std::future::pending());
        task.abort();
        assert!(matches!(error_of::<()>(task).next().await, Some(Err(Error::OutcomeUnknown))));
        assert!(error_of::<()>(tokio::spawn(ready(Ok(())))).next().await.is_none());
    }
}
