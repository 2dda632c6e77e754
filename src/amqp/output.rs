//! Collects the frames for a client, and writes them to its socket.
//!
//! Many tasks send frames on one connection, and some of them serve other connections, too. So
//! sending never waits. Instead, a task asks for [room](Output::has_room) before it fetches further
//! messages. All unsent bytes count for the memory of the client, so the node closes a connection
//! that causes responses without reading them.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use quipu_protocol::proto::stream::{self, Share};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::codec::{self, FRAME_END, FRAME_OVERHEAD, Frame, Method, PROTOCOL_HEADER, Properties};
use super::prefetch::Waiters;

/// The number of unsent bytes above which a client gets no further messages.
const UNSENT_BYTES_MAX: usize = 1 << 20;
/// A smaller body is copied between the other frames, so that one write sends many messages.
const UNCOPIED_BYTES_MIN: usize = 16 << 10;

/// The sending side of a connection.
#[derive(Debug)]
pub(super) struct Output {
    unsent: Mutex<Unsent>,
    /// Wakes the writer.
    changed: Notify,
}

#[derive(Debug)]
struct Unsent {
    /// The bytes to send are `parts`, and then `last`.
    parts: Vec<Bytes>,
    last: BytesMut,
    /// Counts these bytes, and those that the writer has taken but not sent yet.
    share: Share,
    frame_max: usize,
    /// The time without frames after which the writer sends a heartbeat.
    heartbeat: Duration,
    stage: Stage,
    waiting_for_room: Waiters,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Open,
    /// Further frames are dropped, but the socket stays open for the answer of the client.
    Closing,
    /// The writer closes the socket after the last frame.
    Closed,
}

impl Output {
    pub(super) fn new(account: &stream::Client) -> Self {
        let unsent = Unsent {
            parts: Vec::new(),
            last: BytesMut::new(),
            share: account.share(),
            frame_max: usize::MAX,
            heartbeat: Duration::MAX,
            stage: Stage::Open,
            waiting_for_room: Waiters::default(),
        };
        Self { unsent: Mutex::new(unsent), changed: Notify::new() }
    }

    /// Sets the values on which the client and the server have agreed.
    pub(super) fn tune(&self, frame_max: usize, heartbeat: Duration) {
        let mut unsent = self.lock();
        unsent.frame_max = frame_max;
        unsent.heartbeat = heartbeat;
    }

    /// Tells a client which version of AMQP the server speaks.
    pub(super) fn send_protocol_header(&self) {
        self.append(|unsent| unsent.last.put_slice(PROTOCOL_HEADER));
    }

    pub(super) fn send(&self, channel: u16, method: impl Into<Method>) {
        self.append(|unsent| codec::put_method(&mut unsent.last, channel, &method.into()));
    }

    /// Sends a method with a message. No other frame gets between them.
    pub(super) fn send_message(
        &self,
        channel: u16,
        method: impl Into<Method>,
        properties: &Properties,
        body: &Bytes,
    ) {
        self.append(|unsent| {
            codec::put_method(&mut unsent.last, channel, &method.into());
            codec::put_header(&mut unsent.last, channel, body.len() as u64, properties);
            for chunk in body.chunks(unsent.frame_max - FRAME_OVERHEAD) {
                codec::put_body_head(&mut unsent.last, channel, chunk.len());
                if chunk.len() < UNCOPIED_BYTES_MIN {
                    unsent.last.put_slice(chunk);
                } else {
                    unsent.parts.push(unsent.last.split().freeze());
                    unsent.parts.push(body.slice_ref(chunk));
                }
                unsent.last.put_u8(FRAME_END);
            }
        });
    }

    /// Lets `put` add bytes, and counts them.
    fn append(&self, put: impl FnOnce(&mut Unsent)) {
        let mut unsent = self.lock();
        if unsent.stage != Stage::Open {
            return;
        }
        let first_new = unsent.parts.len();
        let before = unsent.last.len();
        put(&mut unsent);
        let after =
            unsent.parts[first_new..].iter().map(Bytes::len).sum::<usize>() + unsent.last.len();
        let bytes = unsent.share.bytes() + after - before;
        unsent.share.set_roughly(bytes);
        self.changed.notify_one();
    }

    /// Sends a method of the connection, and drops all further frames.
    pub(super) fn send_last(&self, method: impl Into<Method>) {
        self.append(|unsent| {
            codec::put_method(&mut unsent.last, 0, &method.into());
            unsent.stage = Stage::Closing;
        });
    }

    /// Drops all further frames. The writer ends after it has sent the earlier ones.
    pub(super) fn close(&self) {
        let mut unsent = self.lock();
        unsent.stage = Stage::Closed;
        unsent.waiting_for_room.wake_all();
        self.changed.notify_one();
    }

    /// Returns false if the client would not get a further frame.
    pub(super) fn is_open(&self) -> bool {
        self.lock().stage == Stage::Open
    }

    /// Returns true if the client has read most of its frames. Otherwise, notifies `waiter` later.
    pub(super) fn has_room(&self, waiter: &Arc<Notify>) -> bool {
        let mut unsent = self.lock();
        // If the memory of the node is scarce, a client gets messages only after it has read all.
        let bytes_max = if unsent.share.is_crowded() { 0 } else { UNSENT_BYTES_MAX };
        if unsent.share.bytes() <= bytes_max || unsent.stage != Stage::Open {
            return true;
        }
        unsent.waiting_for_room.add(waiter);
        false
    }

    pub(super) async fn wait_for_room(&self) {
        let waiter = Arc::new(Notify::new());
        while !self.has_room(&waiter) {
            waiter.notified().await;
        }
    }

    /// Writes the frames until the output is closed, or the socket fails.
    ///
    /// There is no time limit: a consumer may process one message for minutes without reading.
    pub(super) async fn write_to(&self, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            let (parts, heartbeat, stage) = self.take();
            if parts.is_empty() {
                if stage == Stage::Closed {
                    return socket.shutdown().await;
                }
                if timeout(heartbeat, self.changed.notified()).await.is_err() {
                    self.append(|unsent| Frame::Heartbeat.put(&mut unsent.last, 0));
                }
                continue;
            }
            let mut written = 0;
            for part in parts {
                socket.write_all(&part).await?;
                written += part.len();
            }
            socket.flush().await?;
            let mut unsent = self.lock();
            let bytes = unsent.share.bytes() - written;
            unsent.share.set_roughly(bytes);
            unsent.waiting_for_room.wake_all();
        }
    }

    /// Takes all unsent bytes. Also returns the interval of heartbeats, and the stage.
    fn take(&self) -> (Vec<Bytes>, Duration, Stage) {
        let mut unsent = self.lock();
        let mut parts = std::mem::take(&mut unsent.parts);
        if !unsent.last.is_empty() {
            // A new buffer follows, so that an idle connection keeps no memory.
            parts.push(std::mem::take(&mut unsent.last).freeze());
        }
        (parts, unsent.heartbeat, unsent.stage)
    }

    fn lock(&self) -> MutexGuard<'_, Unsent> {
        self.unsent.lock().expect("no thread panics with the lock")
    }
}
