//! Reads the frames of a connection, and notices a client that has fallen silent.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use quipu_protocol::proto::stream::{self, Share};
use quipu_protocol::tls::Stream;
use tokio::io::{AsyncReadExt as _, ReadHalf};
use tokio::time::{Instant, timeout};

use super::codec::{Frame, Malformed, PROTOCOL_HEADER};
use super::exception::Exception;

/// Maximum size of a frame before the client has logged in. It has space for a long token.
const LOGIN_FRAME_BYTES_MAX: usize = 32 << 10;
/// The free space that the buffer has before each read.
const READ_BYTES_MIN: usize = 8 << 10;

/// The reason why a connection ends.
#[derive(Debug)]
pub(super) enum End {
    /// The client has sent `connection.close`, and waits for the response.
    Requested,
    /// The socket has failed, or the client is silent.
    Lost(io::Error),
    /// The server closes the connection.
    Exception(Exception),
}

/// The receiving side of a connection.
#[derive(Debug)]
pub(super) struct Input {
    stream: ReadHalf<Stream>,
    buffer: BytesMut,
    share: Share,
    pub(super) frame_max: usize,
    /// The time after which a client that sends nothing counts as gone.
    pub(super) silence_max: Duration,
    /// The time of the last read. All frames in the buffer had arrived by then.
    pub(super) received_at: Instant,
    /// The size of the last frame that [`Self::next`] has returned.
    pub(super) frame_bytes: usize,
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

impl From<Exception> for End {
    fn from(exception: Exception) -> Self {
        Self::Exception(exception)
    }
}

impl From<Malformed> for End {
    fn from(error: Malformed) -> Self {
        Self::Exception(error.into())
    }
}

impl Input {
    pub(super) fn new(stream: ReadHalf<Stream>, received: &[u8], account: &stream::Client) -> Self {
        Self {
            stream,
            buffer: BytesMut::from(received),
            share: account.share(),
            frame_max: LOGIN_FRAME_BYTES_MAX,
            silence_max: Duration::MAX,
            received_at: Instant::now(),
            frame_bytes: 0,
        }
    }

    /// Reads the first bytes of the connection. Returns false if they ask for another version of
    /// AMQP.
    pub(super) async fn read_protocol_header(&mut self) -> io::Result<bool> {
        while self.buffer.len() < PROTOCOL_HEADER.len() {
            self.fill().await?;
        }
        // Old libraries name the same version with the bytes 1 1 0 9.
        let is_known = [PROTOCOL_HEADER, b"AMQP\x01\x01\x00\x09"]
            .iter()
            .any(|it| self.buffer.starts_with(*it));
        self.buffer.advance(PROTOCOL_HEADER.len());
        Ok(is_known)
    }

    /// Returns the next frame with its channel. Skips heartbeats.
    ///
    /// Cancel safe: the bytes that were read stay in the buffer.
    pub(super) async fn next(&mut self) -> Result<(u16, Frame), End> {
        if self.share.is_crowded() {
            // A few bytes can open a channel, or decode to megabytes. The connections that the node
            // has closed must get their turn to free their memory in between.
            tokio::task::yield_now().await;
        }
        loop {
            let buffered = self.buffer.len();
            match Frame::take(&mut self.buffer, self.frame_max)? {
                Some((_, Frame::Heartbeat)) => {}
                Some(frame) => {
                    self.frame_bytes = buffered - self.buffer.len();
                    return Ok(frame);
                }
                None => self.fill().await?,
            }
        }
    }

    /// Discards all bytes until the client closes its socket. If the server closed a socket with
    /// unread bytes, the client could lose the last frames of the server.
    pub(super) async fn discard_rest(&mut self) {
        self.buffer.clear();
        while self.fill().await.is_ok() {
            self.buffer.clear();
        }
    }

    async fn fill(&mut self) -> io::Result<()> {
        // The buffer grows with the bytes that have arrived, and not with the length of a frame.
        self.buffer.reserve(self.buffer.len().max(READ_BYTES_MIN));
        self.share.set_roughly(self.buffer.capacity());
        let Ok(read) = timeout(self.silence_max, self.stream.read_buf(&mut self.buffer)).await
        else {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the client has missed two heartbeats",
            ));
        };
        if read? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.received_at = Instant::now();
        Ok(())
    }
}
