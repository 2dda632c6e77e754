//! Counts the memory of responses until the client has read them, whatever their protocol is.
//!
//! The HTTP library keeps a response for as long as the client accepts no bytes, and a connection
//! can have a thousand responses. Every response of the port for clients passes through [`count`],
//! so no service has to think of that. Only the items of a stream are counted where they are
//! written.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use http_body::{Body as HttpBody, Frame, SizeHint};
use quipu_api::connection::Connection;
use quipu_protocol::proto::stream::Share;
use quipu_web::SharedContent;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;

/// The memory that the HTTP library needs for a response, without its content.
const RESPONSE_BYTES: usize = 2 << 10;
/// The memory of a header field, without its name and value.
const FIELD_BYTES: usize = 100;
/// Size of a usual header. The limit on calls covers this much for each call.
const USUAL_HEADER_BYTES: usize = 4 << 10;

/// Returns the memory of an unusually large request header, as far as no other limit covers it.
pub(super) fn extra_header_bytes(header: &HeaderMap) -> usize {
    let fields = header.iter().map(|(name, value)| name.as_str().len() + value.len() + FIELD_BYTES);
    fields.sum::<usize>().saturating_sub(USUAL_HEADER_BYTES)
}

/// Counts a response for the client of a connection.
///
/// A client without a valid token may leave only a few responses unread. Further ones are replaced
/// by a response without content, which the library sends at once.
pub(super) fn count(response: Response<Body>, connection: &Connection) -> Response<Body> {
    if response.body().is_end_stream() {
        return response;
    }
    let permit = if connection.client.is_known() {
        None
    } else {
        let Ok(permit) = connection.open_responses.clone().try_acquire_owned() else {
            return refusal();
        };
        Some(permit)
    };
    let is_shared = response.extensions().get::<SharedContent>().is_some();
    let content_bytes = if is_shared { 0 } else { response.body().size_hint().lower() as usize };
    let mut share = connection.client.share();
    share.set(RESPONSE_BYTES + content_bytes);
    if connection.client.disconnect().is_cancelled() {
        // The node is disconnecting this client to free its memory. Calls can still finish before
        // the connection ends, and their responses must not take new memory.
        return refusal();
    }
    let cost = Some(Cost { _share: share, _permit: permit });
    response.map(|body| Body::new(CountedBody { body, cost }))
}

fn refusal() -> Response<Body> {
    let mut refusal = Response::new(Body::empty());
    *refusal.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    refusal
}

/// The cost of a response. Given back when it is dropped.
struct Cost {
    _share: Share,
    _permit: Option<OwnedSemaphorePermit>,
}

/// A body that passes its cost on to its first bytes. The library drops the body before the client
/// has read them.
struct CountedBody {
    body: Body,
    cost: Option<Cost>,
}

struct CountedBytes {
    bytes: Bytes,
    _cost: Cost,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let add_cost = |bytes| match self.cost.take() {
            Some(cost) => Bytes::from_owner(CountedBytes { bytes, _cost: cost }),
            None => bytes,
        };
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(add_cost))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
