//! Makes gRPC calls in the same process, for clients that use other protocols.
//!
//! # Invariants
//! * HTTP requests are served only through gRPC calls, so that the same permissions and limits
//!   apply.

use std::convert::Infallible;
use std::future::{Future, ready};

use futures_util::stream::{self, StreamExt as _};
use http::request::Parts;
use http::{Request, Response};
use quipu_protocol::proto::limits::{ACCEPTED_BYTES_HEADER, PEER_MESSAGE_BYTES_MAX};
use quipu_protocol::proto::stream::{BytesList, call_once};
use quipu_protocol::proto::{Method, UnaryRequest};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tower::util::BoxCloneService;

/// The port for clients, as a gRPC client in the same process sees it.
pub(crate) type Port = BoxCloneService<Request<Body>, Response<Body>, Infallible>;

/// Makes a call for the client that sent a request with this `head`. The header can have a token, a
/// trace and a deadline.
///
/// # Errors
/// The status of the call.
pub(crate) async fn unary<Q: UnaryRequest>(
    port: Port,
    head: &Parts,
    request: Q,
) -> Result<Q::Response, Status> {
    let message = ready(Ok(BytesList::encode(request, None)));
    encoded(port, head, Q::METHOD, message).await?.decode()
}

/// Like [`unary`], with encoded messages. The request is awaited after the token was checked,
/// within the time limit for requests.
pub(crate) async fn encoded(
    mut port: Port,
    head: &Parts,
    method: Method,
    request: impl Future<Output = Result<BytesList, Status>> + Send + 'static,
) -> Result<BytesList, Status> {
    let request = with_head(head, stream::once(request).boxed());
    call_once(&mut port, method.path(), request, PEER_MESSAGE_BYTES_MAX).await
}

/// Returns the gRPC request of the client that sent a request with this `head`.
pub(super) fn with_head<T>(head: &Parts, message: T) -> tonic::Request<T> {
    let mut header = MetadataMap::from_headers(head.headers.clone());
    // Unlike those of gRPC, clients of HTTP accept records of any size.
    header.insert(ACCEPTED_BYTES_HEADER, PEER_MESSAGE_BYTES_MAX.into());
    tonic::Request::from_parts(header, head.extensions.clone(), message)
}
