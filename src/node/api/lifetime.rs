//! The context of calls with streams, and their lifetime: a stream ends before its node stops or its
//! connection gets too old, and the client learns the reason.

use std::net::IpAddr;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use quipu_protocol::proto::stream::Share;
use tokio::time::{Instant, sleep_until};

use super::call_limit::Holder;
use super::context::Context;
use super::counters::OpenStream;
use super::error::Error;
use super::read_buffer::Disconnect;
use crate::peer::CallSource;

/// The messages of one side of a stream.
pub(crate) type Messages<T> = BoxStream<'static, Result<T, Error>>;

/// The context of a call with a response stream.
///
/// * The call counts until this value is dropped. The responses can live longer: a client that does not
///   read them must not keep the permit of the call.
#[derive(Debug)]
pub(crate) struct StreamContext {
    pub(crate) source: CallSource,
    /// The time at which the connection gets too old. `None` for never.
    pub(crate) expires_at: Option<Instant>,
    /// The address of the client. `None` in tests.
    pub(crate) address: Option<IpAddr>,
    /// Closes the connection.
    pub(crate) client: Disconnect,
    /// Counts what the call holds for the client.
    pub(crate) share: Share,
    /// The user or address whose limit of calls applies.
    pub(crate) holder: Holder,
    pub(crate) _counted: OpenStream,
}

/// The reason for which the server ends a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The node stops or is being drained.
    Draining,
    /// The connection has reached its maximum age.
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
pub(crate) type Lifetime = BoxFuture<'static, End>;

impl StreamContext {
    /// Returns the lifetime of the stream.
    pub(crate) fn lifetime(&self, context: &Context) -> Lifetime {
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
