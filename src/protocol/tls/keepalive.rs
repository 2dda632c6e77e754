//! Connections that fail when the server falls silent, but not when it is merely slow.
//!
//! The HTTP/2 library sends pings, and can limit the time for their answers. On a slow line,
//! however, an answer arrives only after all records that are already on their way, so that limit
//! would close every connection that has a backlog. Here, any byte proves that the server is alive.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::either::Either;
use tonic::transport::Endpoint;
use tower::Service;

use super::connect::{BoxError, Connector, tcp_connector};
use super::{Stream, Tls};

/// The library's own limit for the answer to a ping, which has no way to turn it off.
const LIBRARY_TIMEOUT: Duration = Duration::from_hours(24);
// Source: RFC 9113, sections 3.4, 4.1 and 6.7.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const TYPE_PING: u8 = 6;
const FLAG_ACK: u8 = 1;

/// Opens the connections of a gRPC channel, whose endpoint comes from [`Self::endpoint`].
#[derive(Debug, Clone)]
pub struct KeepaliveConnector {
    /// Enables TLS.
    pub tls: Option<Tls>,
    /// The time limit for opening a connection.
    pub connect_timeout: Duration,
    /// The time without any byte after which a connection that awaits one fails.
    pub silence_max: Duration,
}

impl KeepaliveConnector {
    /// Returns an endpoint that sends pings while it has calls.
    pub fn endpoint(&self, uri: Uri) -> Endpoint {
        Endpoint::from(uri)
            .http2_keep_alive_interval(self.silence_max / 3)
            .keep_alive_timeout(LIBRARY_TIMEOUT)
    }

    async fn connect(self, uri: Uri) -> Result<TokioIo<Watched<Stream>>, BoxError> {
        let stream = match self.tls {
            Some(tls) => Connector::new(tls, self.connect_timeout).call(uri).await?.into_inner(),
            None => {
                let mut tcp = tcp_connector();
                tcp.set_connect_timeout(Some(self.connect_timeout));
                Either::Left(tcp.call(uri).await?.into_inner())
            }
        };
        Ok(TokioIo::new(Watched::new(stream, self.silence_max)))
    }
}

impl Service<Uri> for KeepaliveConnector {
    type Response = TokioIo<Watched<Stream>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// The client's side of an HTTP/2 connection, which fails after a silence.
#[derive(Debug)]
pub struct Watched<S> {
    stream: S,
    silence_max: Duration,
    sent: Frames,
    received: Frames,
    awaits_pong: bool,
    /// The last write has found no room, so a ping may be waiting behind it.
    is_blocked: bool,
    /// The time since which one of these two flags is set.
    waiting_since: Option<Instant>,
    read_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl<S> Watched<S> {
    fn new(stream: S, silence_max: Duration) -> Self {
        Self {
            stream,
            silence_max,
            sent: Frames { unread_bytes: PREFACE_BYTES, ..Frames::default() },
            received: Frames::default(),
            awaits_pong: false,
            is_blocked: false,
            waiting_since: None,
            read_at: Instant::now(),
            timer: Box::pin(sleep(silence_max)),
        }
    }

    /// Returns the result of a read or write, or an error if it has waited for too long.
    fn watch<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        // The timer is polled in any case, so that it wakes the task.
        if self.poll_silence(cx).is_ready() && polled.is_pending() {
            let text = format!("the server was silent for {} ms", self.silence_max.as_millis());
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, text)));
        }
        polled
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.awaits_pong && !self.is_blocked {
            self.waiting_since = None;
            return Poll::Pending;
        }
        // A ping is late after an idle time, or if this process was suspended. The server still
        // gets the usual time for its answer.
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let deadline = (self.read_at + self.silence_max).max(since + self.silence_max * 2 / 3);
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if polled.is_ready() {
            self.read_at = Instant::now();
            if self.received.has_ping(&buffer.filled()[start..], FLAG_ACK) {
                self.awaits_pong = false;
            }
        }
        self.watch(cx, polled)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.is_blocked = polled.is_pending();
        if let Poll::Ready(Ok(mut left)) = polled {
            for slice in slices {
                let written = &slice[..left.min(slice.len())];
                left -= written.len();
                if self.sent.has_ping(written, 0) {
                    self.awaits_pong = true;
                }
            }
        }
        self.watch(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.is_blocked = polled.is_pending();
        self.watch(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.is_blocked = polled.is_pending();
        self.watch(cx, polled)
    }
}

/// The place in the HTTP/2 frames of one direction.
#[derive(Debug, Default)]
struct Frames {
    /// The bytes before the next header.
    unread_bytes: usize,
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
}

impl Frames {
    /// Advances by `bytes`. Returns true if they complete the header of a ping whose flag for an
    /// answer equals `ack`.
    fn has_ping(&mut self, bytes: &[u8], ack: u8) -> bool {
        let mut has_ping = false;
        let mut rest = bytes;
        loop {
            let skipped = self.unread_bytes.min(rest.len());
            self.unread_bytes -= skipped;
            let Some((byte, later)) = rest[skipped..].split_first() else { return has_ping };
            rest = later;
            self.header[self.header_bytes] = *byte;
            self.header_bytes = (self.header_bytes + 1) % FRAME_HEADER_BYTES;
            if self.header_bytes == 0 {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.unread_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
                has_ping |= kind == TYPE_PING && flags & FLAG_ACK == ack;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 0], payload].concat()
    }

    #[test]
    fn only_real_pings_are_found_wherever_the_bytes_are_cut() {
        let ping = frame(TYPE_PING, 0, &[0; 8]);
        let pong = frame(TYPE_PING, FLAG_ACK, &[0; 8]);
        let bytes = [frame(0, 0, &ping.repeat(20)), frame(4, 0, &[]), pong, ping].concat();
        for length in 1..=bytes.len() {
            let mut frames = Frames::default();
            let found = bytes.chunks(length).filter(|chunk| frames.has_ping(chunk, 0)).count();
            assert_eq!((found, frames.unread_bytes, frames.header_bytes), (1, 0, 0), "{length}");
        }
    }

    #[tokio::test]
    async fn a_silent_server_fails_a_ping_and_a_write_without_room() {
        let ping = [vec![0; PREFACE_BYTES], frame(TYPE_PING, 0, &[0; 8])].concat();
        for request in [ping, vec![0; 200]] {
            let (client, _server) = duplex(100);
            let mut client = Watched::new(client, Duration::from_millis(10));
            let exchange = async {
                client.write_all(&request).await?;
                client.read_u8().await
            };
            assert_eq!(exchange.await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }
}
