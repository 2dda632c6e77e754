//! The transport: sends the frames of the Raft groups to other nodes.
//!
//! Each combination of node, shard pool and priority has its own stream and connection. So a bulk
//! transfer never delays a heartbeat. Frames wait in a bounded queue. If the queue is full, the
//! frame is dropped, which Raft tolerates. Broken streams are opened again.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prost::Message as _;
use quipu_engine::cluster::{Identity, Node, Outdated};
use quipu_engine::raft::{Frame, Priority, SendFrame};
use quipu_engine::telemetry::LogLimit;
use quipu_protocol::proto::error::reason_of;
use quipu_protocol::proto::limits::PEER_MESSAGE_BYTES_MAX;
use quipu_protocol::proto::stream::{self, BytesList};
use quipu_protocol::proto::v1::ErrorReason;
use quipu_protocol::types::{ClusterId, NodeId};
use tokio::runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::Stream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status, Streaming};

use super::backoff::Backoff;
use super::bootstrap::Bootstrap;
use super::channels::endpoint_of;
use super::error::is_refused;
use crate::tasks::Runner;

/// Maximum number of frames that wait for one stream.
const QUEUE_FRAMES_MAX: usize = 64;
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The path of the call that carries frames. It is a gRPC stream whose messages are frames, not
/// protobuf messages. So `peer.proto` does not list it.
pub(super) const EXCHANGE: &str = "/quipu.internal.v1.PeerService/Exchange";

/// Stream header: the cluster as a UUID.
pub(super) const CLUSTER_HEADER: &str = "quipu-cluster";
/// Stream header: the [`Identity`] of the sending node, without its cluster.
pub(super) const IDENTITY_HEADER: &str = "quipu-identity-bin";
/// Stream header: the peer address of the sending node.
pub(super) const ADDRESS_HEADER: &str = "quipu-address";
/// Stream header: the shard pool that the frames belong to.
pub(super) const POOL_HEADER: &str = "quipu-shard-pool";

/// Status of a stream from a node whose data directory lacks changes, or was replaced.
pub(super) const OUTDATED_DIRECTORY: Code = Code::DataLoss;
/// Status of a stream from a node that has not joined the recovered metadata.
pub(super) const OUTDATED_METADATA: Code = Code::Aborted;

/// The shard pool that the frames of a stream belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PoolKind {
    /// The pool of the metadata.
    Metadata,
    /// The pool of the partitions.
    Partitions,
}

impl PoolKind {
    fn name(self) -> &'static str {
        match self {
            Self::Metadata => "metadata",
            Self::Partitions => "partitions",
        }
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        [Self::Metadata, Self::Partitions].into_iter().find(|kind| kind.name() == name)
    }
}

/// Sends frames from this node to all others.
#[derive(Debug, Clone)]
pub struct Transport {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    cluster: ClusterId,
    identity: Identity,
    /// The address at which other nodes reach this one.
    own_address: String,
    bootstrap: Weak<Bootstrap>,
    arrivals: watch::Receiver<u64>,
    runtime: runtime::Handle,
    runner: Runner,
    senders: RwLock<HashMap<(NodeId, PoolKind, Priority), mpsc::Sender<Frame>>>,
    refusals: LogLimit,
}

/// The reason why a stream ended.
enum End {
    /// No connection to the address could be established.
    NotConnected { address: String, is_refused: bool },
    /// The connection reached another node.
    OtherNode { address: String },
    /// The open stream broke.
    Broken { address: String, status: Status },
    /// The address of the node is unknown.
    NoAddress,
}

impl Transport {
    /// Creates the transport of the node behind `bootstrap`, which knows the addresses of the
    /// others. They reach this node at `own_address`. The tasks of the transport run on `runtime`.
    pub fn new(
        cluster: ClusterId,
        own_address: String,
        bootstrap: &Arc<Bootstrap>,
        runtime: runtime::Handle,
        runner: Runner,
    ) -> Self {
        let inner = Inner {
            cluster,
            identity: Identity { cluster: None, ..bootstrap.identity() },
            own_address,
            bootstrap: Arc::downgrade(bootstrap),
            arrivals: bootstrap.watch_arrivals(),
            runtime,
            runner,
            senders: RwLock::default(),
            refusals: LogLimit::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the function that sends the frames of one pool.
    pub fn sender(&self, pool: PoolKind) -> SendFrame {
        let transport = self.clone();
        Arc::new(move |to, priority, frame| transport.send(to, pool, priority, frame))
    }

    /// Ends all streams. While they are open, other nodes refuse the next start of this node.
    pub fn close(&self) {
        self.inner.senders.write().expect("no thread panics with the lock").clear();
    }

    fn send(&self, to: NodeId, pool: PoolKind, priority: Priority, frame: Frame) -> bool {
        let key = (to, pool, priority);
        let sender =
            self.inner.senders.read().expect("no thread panics with the lock").get(&key).cloned();
        let sender = sender.unwrap_or_else(|| {
            let mut senders = self.inner.senders.write().expect("no thread panics with the lock");
            senders.entry(key).or_insert_with(|| self.open(to, pool)).clone()
        });
        sender.try_send(frame).is_ok()
    }

    /// Starts the task that sends frames to a node, and returns its queue. The task opens the
    /// stream again after each failure, with a backoff. It ends when the queue is closed or the
    /// transport is dropped.
    fn open(&self, to: NodeId, pool: PoolKind) -> mpsc::Sender<Frame> {
        let (sender, frames) = mpsc::channel(QUEUE_FRAMES_MAX);
        // The transport owns the queue. With a strong reference, the task would keep both alive.
        let inner = Arc::downgrade(&self.inner);
        let mut arrivals = self.inner.arrivals.clone();
        let stream = async move {
            let frames = Arc::new(Mutex::new(frames));
            let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
            // The address at which the last stream broke. If that address then refuses a
            // connection, the process of the node has ended.
            let mut closed = None;
            while !lock(&frames).is_closed() {
                let Some(inner) = inner.upgrade() else { return };
                let state = Arc::new(StreamState::default());
                let stream = FrameStream { frames: frames.clone(), state: state.clone() };
                let end = inner.exchange(to, pool, stream).await;
                state.end(&frames);
                inner.follow_up(to, &end, &mut closed);
                drop(inner);
                if matches!(end, End::Broken { .. }) && state.has_sent() {
                    backoff.reset();
                }
                // `arrivals` changes when another node opens a stream to this node, and ends the
                // pause early.
                match timeout(backoff.next_pause(), arrivals.changed()).await {
                    // If a node returns, the others need its votes soon.
                    Ok(Ok(())) => {
                        backoff.reset();
                        tokio::time::sleep(backoff.next_pause()).await;
                    }
                    // The sender of `arrivals` is gone, so this node has stopped.
                    Ok(Err(_)) => return,
                    Err(_) => {}
                }
            }
        };
        self.inner.runtime.spawn(self.inner.runner.guard("raft_stream", stream));
        sender
    }
}

impl Inner {
    /// Updates the state of the node after a stream ended. `closed` is the address of the last open
    /// connection.
    fn follow_up(&self, to: NodeId, end: &End, closed: &mut Option<String>) {
        let Some(node) = self.bootstrap.upgrade().and_then(|bootstrap| bootstrap.node().cloned())
        else {
            return;
        };
        match end {
            End::Broken { address, status } if is_final(status) => {
                if let Some(count) = self.refusals.count() {
                    tracing::error!(%to, %address, count, "{}", status.message());
                }
            }
            End::Broken { status, .. } if note_outdated(&node, status) => {}
            End::Broken { address, status } => {
                // The heartbeats fail as well, and `quipu doctor` reports their error.
                tracing::debug!(%to, %address, %status, "a stream to another node ended");
                *closed = Some(address.clone());
            }
            End::NotConnected { address, is_refused } => {
                tracing::debug!(%to, %address, is_refused, "cannot connect to another node");
                if *is_refused && closed.as_ref() == Some(address) {
                    // Repeated after every attempt, because a busy shard may have missed the first
                    // notice.
                    node.note_ended(to);
                }
                node.addresses().fail(to, address);
            }
            End::OtherNode { address } => {
                tracing::info!(%to, %address, "another node uses the address now");
                node.addresses().fail(to, address);
            }
            End::NoAddress => {}
        }
    }

    /// Sends frames over one stream until it breaks or the sender is dropped.
    async fn exchange(&self, to: NodeId, pool: PoolKind, frames: FrameStream) -> End {
        let Some(bootstrap) = self.bootstrap.upgrade() else { return End::NoAddress };
        let Some(address) = bootstrap.peer_address(to) else { return End::NoAddress };
        let channels = bootstrap.channels().clone();
        drop(bootstrap);
        let Ok(endpoint) = endpoint_of(to, &address) else {
            return End::NotConnected { address, is_refused: false };
        };
        let mut channel = match channels.connect(&endpoint).await {
            Ok(channel) => channel,
            Err(error) => {
                let is_refused = is_refused(&error);
                return End::NotConnected { address, is_refused };
            }
        };
        let mut request = Request::new(frames);
        let headers = request.metadata_mut();
        let ascii = |text: String| MetadataValue::try_from(text).expect("ids are ASCII");
        headers.insert(CLUSTER_HEADER, ascii(self.cluster.0.to_string()));
        let identity = MetadataValue::from_bytes(&self.identity.encode_to_vec());
        headers.insert_bin(IDENTITY_HEADER, identity);
        if let Ok(address) = MetadataValue::try_from(&self.own_address) {
            headers.insert(ADDRESS_HEADER, address);
        }
        headers.insert(POOL_HEADER, MetadataValue::from_static(pool.name()));
        let responses = stream::call(&mut channel, EXCHANGE, request, PEER_MESSAGE_BYTES_MAX).await;
        let status = match responses {
            Ok(responses) => {
                // The response has no messages, only a status.
                let mut responses: Streaming<BytesList> = responses;
                let ended = responses.message().await;
                ended.err().unwrap_or_else(|| Status::ok("the stream ended"))
            }
            Err(status) => status,
        };
        if reason_of(&status) == Some(ErrorReason::NotLeader) {
            return End::OtherNode { address };
        }
        End::Broken { address, status }
    }
}

/// Returns true if the other node refuses this one until an operator acts.
fn is_final(status: &Status) -> bool {
    let needs_tls = reason_of(status) == Some(ErrorReason::TlsRequired);
    status.code() == Code::AlreadyExists || needs_tls
}

/// Records that another node does not accept the data of this one, if its status says so.
pub(super) fn note_outdated(node: &Node, status: &Status) -> bool {
    let what = match status.code() {
        OUTDATED_DIRECTORY => Outdated::Directory,
        OUTDATED_METADATA => Outdated::Metadata,
        _ => return false,
    };
    node.note_outdated(what);
    true
}

type Frames = Arc<Mutex<mpsc::Receiver<Frame>>>;

fn lock(frames: &Frames) -> MutexGuard<'_, mpsc::Receiver<Frame>> {
    frames.lock().expect("no thread panics with the lock")
}

#[derive(Default)]
struct StreamState {
    has_sent: AtomicBool,
    /// True once the stream has ended. Later frames belong to the next stream, even if this one is
    /// still polled. Read and written while the lock on the frames is held.
    is_over: AtomicBool,
}

impl StreamState {
    fn has_sent(&self) -> bool {
        self.has_sent.load(Ordering::Relaxed)
    }

    /// Ends the stream. After that it does not poll for frames, so it cannot replace the waker of
    /// the next stream.
    fn end(&self, frames: &Frames) {
        let _held = lock(frames);
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// The outgoing frames. The stream takes them from the queue itself, because a task in between
/// would delay each frame by one more wake-up. If a stream breaks, the frames that it had taken are
/// lost.
struct FrameStream {
    frames: Frames,
    state: Arc<StreamState>,
}

impl Stream for FrameStream {
    type Item = Result<Frame, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut frames = lock(&self.frames);
        if self.state.is_over.load(Ordering::Relaxed) {
            return Poll::Ready(None);
        }
        let frame = ready!(frames.poll_recv(cx));
        self.state.has_sent.fetch_or(frame.is_some(), Ordering::Relaxed);
        Poll::Ready(frame.map(Ok))
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Buf as _, Bytes};
    use quipu_engine::raft::FrameHeader;
    use quipu_protocol::proto::stream::{BytesListBuilder, EncodeMessage as _};

    use super::*;

    #[test]
    fn a_frame_is_sent_unchanged() {
        let cluster = ClusterId(uuid::Uuid::from_u128(7));
        let route = FrameHeader { cluster, from: NodeId(1), to: NodeId(2) };
        let mut frame = Frame::encode(&route, &[]);
        frame.payloads = vec![Bytes::from(vec![1; 300_000]), Bytes::from(vec![2; 5])];
        let mut out = BytesListBuilder::default();
        frame.clone().put(&mut out);
        let mut sent = out.finish();
        assert_eq!(sent.remaining(), frame.bytes());
        assert_eq!(sent.copy_to_bytes(frame.bytes()), frame.to_bytes());
    }
}
