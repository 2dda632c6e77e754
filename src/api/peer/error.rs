//! The error of a call that another node served.

use quipu_protocol::proto::error::{detail_of, reason_of, was_sent};
use quipu_protocol::proto::v1::{ErrorDetail, ErrorReason, Silence, SilenceCause};
use quipu_protocol::tls::HandshakeError;
use tonic::{Code, Status};

/// Status of a node that belongs to another cluster.
pub(super) const OTHER_CLUSTER: Code = Code::FailedPrecondition;

/// The error of a call that another node served, or of the connection to it.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{}", .detail.message)]
pub struct CallError {
    /// The error of the other node.
    pub detail: ErrorDetail,
    /// False if no connection was established, so that the request cannot have arrived.
    pub was_sent: bool,
}

impl CallError {
    /// Returns the error of a request that no connection was used for.
    pub(super) fn unsent() -> Self {
        Self { detail: ErrorDetail::default(), was_sent: false }
    }

    /// Returns the reason, or `None` if the connection failed.
    pub(crate) fn reason(&self) -> Option<ErrorReason> {
        Some(self.detail.reason()).filter(|reason| *reason != ErrorReason::Unspecified)
    }

    /// Returns a value of the metadata.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.detail.metadata.get(name)?.parse().ok()
    }
}

impl From<ErrorDetail> for CallError {
    fn from(detail: ErrorDetail) -> Self {
        Self { detail, was_sent: true }
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        Self { detail: detail_of(&status), was_sent: was_sent(&status) }
    }
}

/// Returns the reason why a node did not answer a call.
pub(super) fn silence_of(status: &Status) -> Silence {
    let own_error = std::error::Error::source(status);
    let cause = match HandshakeError::below(status) {
        Some(error) if error.is_distrusted => SilenceCause::ClusterKey,
        Some(_) => SilenceCause::Tls,
        None if own_error.is_some_and(is_refused) => SilenceCause::Refused,
        None if own_error.is_some() => SilenceCause::Timeout,
        // The other node has answered.
        None => match (reason_of(status), status.code()) {
            (Some(ErrorReason::TlsRequired), _) => SilenceCause::Tls,
            (Some(ErrorReason::NotLeader), _) => SilenceCause::OtherNode,
            (_, OTHER_CLUSTER) => SilenceCause::OtherCluster,
            (_, Code::Cancelled | Code::DeadlineExceeded) => SilenceCause::Timeout,
            _ => SilenceCause::Error,
        },
    };
    Silence { cause: cause.into(), error: status.message().to_owned() }
}

/// Returns true if the host at the address runs, but no process listens on the port.
pub(super) fn is_refused(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.any(|error| {
        let io = error.downcast_ref::<std::io::Error>();
        io.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio::sync::oneshot;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::transport::{Endpoint, Server};
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;

    /// The connection stays open for the calls in progress.
    #[tokio::test]
    async fn a_call_after_the_announced_end_of_a_connection_was_not_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let (_reporter, health) = tonic_health::server::health_reporter();
        let serving = Server::builder().serve_with_incoming_shutdown(
            health,
            TcpListenerStream::new(listener),
            async {
                drop(stopped.await);
            },
        );
        tokio::spawn(serving);
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let mut client = HealthClient::new(endpoint.connect().await.unwrap());
        let _open = client.watch(HealthCheckRequest::default()).await.unwrap();
        stop.send(()).unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        for _ in 0..2 {
            let status = client.check(HealthCheckRequest::default()).await.unwrap_err();
            assert!(!CallError::from(status).was_sent);
        }
    }
}
