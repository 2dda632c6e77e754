//! Counts the bytes of requests that the HTTP library has received and no call has read yet.
//!
//! Each stream of a connection has a window of its own. A client that fills those of streams whose
//! calls do not read would take all of the connection's window, which is large.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use quipu_protocol::proto::limits::CONNECTION_WINDOW_BYTES;
use quipu_protocol::proto::stream::Client;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Version};

use super::Connection;

/// The bytes of one connection that no call has read yet.
#[derive(Debug)]
pub struct Unread {
    client: Client,
    bytes: AtomicUsize,
    /// Requests that have begun and whose body is not dropped. Without them, the library discards
    /// what it receives.
    requests: AtomicUsize,
}

impl Unread {
    /// In HTTP/1.1, nothing tells where a request begins. So its connection counts as one that
    /// never ends.
    pub fn new(client: Client, is_http2: bool) -> Self {
        let requests = usize::from(!is_http2).into();
        Self { client, bytes: AtomicUsize::new(0), requests }
    }

    /// Counts what the connection has received: the beginnings of requests, and bytes of their
    /// bodies.
    pub fn receive(&self, requests: usize, bytes: usize) {
        let open = self.requests.fetch_add(requests, SeqCst) + requests;
        // The window limits what is unread. The rest belonged to requests that were refused.
        let room = (CONNECTION_WINDOW_BYTES as usize).saturating_sub(self.bytes.load(SeqCst));
        let bytes = bytes.min(room);
        if open > 0 && bytes > 0 {
            self.bytes.fetch_add(bytes, SeqCst);
            self.client.take(bytes);
        }
    }

    fn read(&self, bytes: usize) {
        let take = |unread: usize| Some(unread.saturating_sub(bytes));
        let unread = self.bytes.try_update(SeqCst, SeqCst, take).unwrap_or(0);
        self.client.give_back(bytes.min(unread));
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.client.give_back(*self.bytes.get_mut());
    }
}

/// The body of a request.
struct RequestBody {
    body: Body,
    unread: Arc<Unread>,
}

/// Counts what is read from the body of a request. A second call has no effect.
pub fn count(mut request: Request<Body>) -> Request<Body> {
    let connection: Option<&mut Connection> = request.extensions_mut().get_mut();
    let Some(unread) = connection.and_then(|connection| connection.unread.take()) else {
        return request;
    };
    if request.version() < Version::HTTP_2 {
        // Up to here, the connection has received the header.
        unread.read(usize::MAX);
        unread.receive(1, 0);
    }
    request.map(|body| Body::new(RequestBody { body, unread }))
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(bytes) = frame.data_ref()
        {
            self.unread.read(bytes.len());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        // Counts what has arrived and is discarded.
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(Ok(_))) = Pin::new(&mut *self).poll_frame(&mut cx) {}
        if self.unread.requests.fetch_sub(1, SeqCst) == 1 {
            self.unread.read(usize::MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::FutureExt as _;
    use quipu_protocol::proto::stream::ClientMemory;
    use tokio_util::sync::CancellationToken;

    use super::*;

    const BYTES: usize = 1 << 20;

    /// A body with one frame. It does not end.
    struct OneFrame(Option<Bytes>);

    impl HttpBody for OneFrame {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0.take().map_or(Poll::Pending, |bytes| Poll::Ready(Some(Ok(Frame::data(bytes)))))
        }
    }

    #[test]
    fn bytes_count_until_a_call_reads_or_drops_them() {
        let memory = ClientMemory::new(10 * BYTES);
        let client = memory.open(CancellationToken::new(), true);
        let unread = Arc::new(Unread::new(client, true));
        let received = |frame: Bytes| {
            unread.receive(1, frame.len());
            let body = Body::new(OneFrame(Some(frame)));
            RequestBody { body, unread: unread.clone() }
        };
        let used = || memory.used_bytes().0 as usize;
        let mut read = received(vec![0; BYTES].into());
        let dropped = received(vec![0; BYTES].into());
        assert_eq!(used(), 2 * BYTES);
        let mut next =
            || std::future::poll_fn(|cx| Pin::new(&mut read).poll_frame(cx)).now_or_never();
        assert!(next().is_some() && next().is_none());
        assert_eq!(used(), BYTES);
        drop(dropped);
        assert_eq!(used(), 0);
        unread.receive(0, BYTES);
        assert_eq!(used(), BYTES, "another call may get it");
        drop(read);
        unread.receive(0, BYTES);
        assert_eq!(used(), 0, "no call gets it");
    }
}
