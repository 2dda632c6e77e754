//! Calls that bypass the generated code, on both sides.

use std::future::poll_fn;

use tokio_stream::Stream;
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_TYPE, HeaderValue, TE};
use tonic::codegen::http::{self, Method, Uri, Version};
use tonic::codegen::{Service, StdError};
use tonic::{Request, Status, Streaming};

use super::codec::{
    BytesList, DecodeMessage, EncodeMessage, OutgoingStream, of_request, of_response,
};
use super::memory::{Client, Share};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const ENCODING_HEADER: &str = "grpc-encoding";

/// Makes a call with streams in both directions.
///
/// # Errors
/// The server returned an error instead of a stream, or could not be reached.
pub async fn call<C, S, Q, A>(
    channel: &mut C,
    path: &'static str,
    request: Request<S>,
    message_bytes_max: usize,
) -> Result<Streaming<A>, Status>
where
    C: Service<http::Request<Body>, Response = http::Response<Body>>,
    C::Error: Into<StdError>,
    S: Stream<Item = Result<Q, Status>> + Send + Unpin + 'static,
    Q: EncodeMessage + 'static,
    A: DecodeMessage,
{
    let (metadata, extensions, messages) = request.into_parts();
    let mut request = http::Request::new(Body::new(OutgoingStream::request(messages)));
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = Uri::from_static(path);
    *request.headers_mut() = metadata.into_headers();
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    request.headers_mut().insert(CONTENT_TYPE, GRPC);
    *request.extensions_mut() = extensions;
    let failed = |error: C::Error| Status::from_error(error.into());
    poll_fn(|cx| channel.poll_ready(cx)).await.map_err(failed)?;
    of_response(channel.call(request).await.map_err(failed)?, message_bytes_max)
}

/// Makes a call with one encoded request and one encoded response.
///
/// # Errors
/// The server returned an error, or could not be reached.
pub async fn call_encoded<C>(
    channel: &mut C,
    path: &'static str,
    request: Request<BytesList>,
    message_bytes_max: usize,
) -> Result<BytesList, Status>
where
    C: Service<http::Request<Body>, Response = http::Response<Body>>,
    C::Error: Into<StdError>,
{
    let requests = request.map(|message| tokio_stream::once(Ok(message)));
    call_once(channel, path, requests, message_bytes_max).await
}

/// Like [`call_encoded`], with a stream that has one request.
///
/// # Errors
/// As [`call_encoded`].
pub async fn call_once<C, S>(
    channel: &mut C,
    path: &'static str,
    requests: Request<S>,
    message_bytes_max: usize,
) -> Result<BytesList, Status>
where
    C: Service<http::Request<Body>, Response = http::Response<Body>>,
    C::Error: Into<StdError>,
    S: Stream<Item = Result<BytesList, Status>> + Send + Unpin + 'static,
{
    let mut responses = call(channel, path, requests, message_bytes_max).await?;
    let response = responses.message().await?;
    // An error can follow the response.
    responses.trailers().await?;
    response.ok_or_else(|| Status::unknown("the server sent no response"))
}

/// Returns the messages of a request, each with at most `message_bytes_max` bytes. `share` counts
/// incomplete messages, and the one in work.
///
/// # Errors
/// The messages are compressed.
pub fn requests<Q: DecodeMessage>(
    request: http::Request<Body>,
    message_bytes_max: usize,
    share: Option<Share>,
) -> Result<Request<Streaming<Q>>, Status> {
    let encoding = request.headers().get(ENCODING_HEADER).map(HeaderValue::as_bytes);
    if encoding.is_some_and(|encoding| encoding != b"identity") {
        return Err(Status::unimplemented("messages cannot be compressed, but record batches can"));
    }
    Ok(Request::from_http(request.map(|body| of_request(body, message_bytes_max, share))))
}

/// Returns a response with these messages. `client` will read it, if its memory is limited.
pub fn response<S, A>(messages: S, client: Option<Client>) -> http::Response<Body>
where
    S: Stream<Item = Result<A, Status>> + Send + Unpin + 'static,
    A: EncodeMessage + 'static,
{
    let mut response = http::Response::new(Body::new(OutgoingStream::response(messages, client)));
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}
