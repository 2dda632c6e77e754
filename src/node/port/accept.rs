//! Accepts connections. Limits their number and the time until their first bytes.
//!
//! A connection above a limit is refused: it stays open for a moment, in which every call on it
//! fails with [`TooManyConnections`]. A few refused connections are open at a time; further ones
//! are closed at once.
//!
//! HTTP/2 keepalive begins only after the preface, so a silent connection would stay open forever.
//! The preface has a time limit of its own. Each connection holds a permit, of the node and of its
//! address, from the accept until it is dropped.
//!
//! The first bytes of a connection tell its protocol: 0 is Kafka, 0x16 is TLS, `AMQP` is AMQP, and
//! other capital letters are HTTP/2 or HTTP/1.1. Connections of Kafka and AMQP clients are passed
//! on, with their permit.
//!
//! Connections whose clients have not shown a valid token make room for others. So idle ones cannot
//! occupy a node.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use quipu_api::Clients;
use quipu_api::clients::audit::Actor;
use quipu_api::clients::connections::ClientEntry;
use quipu_api::connection::silence::Silence;
use quipu_api::connection::unread::Unread;
use quipu_api::connection::{Connection, Listener};
use quipu_api::counters::add;
use quipu_api::error::{Refusal, Scope, TooManyConnections};
use quipu_api::limits::Limits;
use quipu_api::limits::quota::ConnectionSlots;
use quipu_engine::telemetry::LogLimit;
use quipu_protocol::proto::stream::{Client, ClientMemory};
use quipu_protocol::tls::{self, ClientCertificate, NodeTls, Stream};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Sleep, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::authority::{AuthorityFilter, Found};

/// The first bytes of every HTTP/2 connection.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The first byte that a Kafka client sends: the highest one of the length of a small request.
const KAFKA_REQUEST: u8 = 0;
/// The first bytes that an AMQP client sends.
const AMQP: &[u8] = b"AMQP";
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;
/// Maximum number of bytes that are read from an HTTP/1.1 connection at once. The HTTP library
/// keeps what follows a request, and this part of its memory is not counted.
const HTTP1_READ_BYTES: usize = 16 << 10;
/// Maximum number of accepted connections that wait for the server.
const READY_MAX: usize = 64;
/// Maximum number of connections that wait in the system to be accepted.
const WAITING_MAX: usize = 4096;
/// Pause after the system refused to accept a connection, for example without free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of refused connections that are open at a time.
const REFUSED_MAX: usize = 32;
/// Maximum number of calls at a time on a connection without a valid token. Clients watch the
/// health of each service with one.
const OPEN_CALLS_MAX: usize = 16;
/// Maximum number of responses that a client without a valid token has not read yet. A browser
/// loads the files of the console together.
const OPEN_RESPONSES_MAX: usize = 32;
/// Number of requests after which a connection without a valid token ends if its client stops
/// reading. The HTTP library would keep a response for each of them, also one without content.
const UNKNOWN_REQUESTS_MAX: usize = 100;
/// Lifetime of a refused connection. It has time for a few calls.
const REFUSED_TIME: Duration = Duration::from_secs(2);
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// Data of a connection that the kernel buffers, in addition to what it has sent. On a slow line,
/// other responses and pings wait for this data.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// One of the sockets on which a port listens.
#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) listener: TcpListener,
    /// The address at which clients reach the socket, unless it is the address of the node.
    pub(crate) advertised: Option<Arc<str>>,
}

/// A connection whose protocol is not based on HTTP.
#[derive(Debug)]
pub(crate) struct RawConnection {
    pub(crate) stream: Stream,
    /// The first bytes, which were read already.
    pub(crate) received: Vec<u8>,
    /// See [`Socket::advertised`].
    pub(crate) advertised: Option<Arc<str>>,
    /// Keeps the place of the connection until it is dropped.
    pub(crate) permit: ConnectionPermit,
}

/// The receiver of one protocol's connections, if there is one. Without it, they are closed.
pub(super) type RawReceiver = Arc<OnceLock<mpsc::Sender<RawConnection>>>;

/// The protocol of a connection, after its first bytes were read.
enum Protocol {
    /// `received` is the preface of HTTP/2, or the beginning of an HTTP/1.1 request.
    Http {
        received: Bytes,
    },
    Kafka {
        received: Vec<u8>,
    },
    Amqp {
        received: Vec<u8>,
    },
}

/// The protocols that a port serves in addition to HTTP/2.
#[derive(Debug, Clone, Default)]
pub(super) struct OtherProtocols {
    pub http1: bool,
    pub kafka: RawReceiver,
    pub amqp: RawReceiver,
}

/// Accepts connections from `sockets` until `stops` becomes true. Yields the HTTP connections. With
/// `tls`, clients and nodes must use TLS, unless it is optional.
///
/// The stream ends only after that, when all open connections have sent their first bytes. It never
/// yields an error.
pub(super) fn incoming(
    sockets: Vec<Socket>,
    kind: Listener,
    tls: Option<Arc<NodeTls>>,
    limits: &Limits,
    clients: Arc<Clients>,
    others: OtherProtocols,
    stops: &watch::Receiver<bool>,
) -> ReceiverStream<io::Result<TcpConnection>> {
    let (ready, connections) = mpsc::channel(READY_MAX);
    let needs_token = kind == Listener::Clients && is_required(tls.as_deref());
    let age_max = match kind {
        Listener::Clients => limits.connection_age_max,
        Listener::Peers => None,
    };
    let acceptor = Acceptor {
        kind,
        advertised: None,
        tls,
        limiter: Arc::new(ConnectionLimiter::new(kind, limits, needs_token, clients.clone())),
        handshake_timeout: limits.handshake_timeout,
        open_streams_max: limits.open_streams_max(),
        age_max,
        clients,
        ready,
        others,
        refused: Arc::new(Semaphore::new(REFUSED_MAX)),
        log: Arc::default(),
    };
    for Socket { listener, advertised } in sockets {
        let acceptor = Acceptor { advertised, ..acceptor.clone() };
        let stopped = super::stopped(stops.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = acceptor.run(&listener) => {}
                () = stopped => {}
            }
            acceptor.take_waiting(listener);
        });
    }
    ReceiverStream::new(connections)
}

/// A connection whose first bytes have arrived.
#[derive(Debug)]
pub(super) struct TcpConnection {
    stream: Stream,
    /// The bytes that were read to detect the protocol. `poll_read` returns these bytes first.
    received: Bytes,
    /// `None` for HTTP/1.1.
    authorities: Option<AuthorityFilter>,
    decision: Decision,
    expires_at: Option<tokio::time::Instant>,
    client: Client,
    unread: Option<Arc<Unread>>,
    silence: Silence,
    disconnected: Pin<Box<WaitForCancellationFutureOwned>>,
    address: IpAddr,
    advertised: Option<Arc<str>>,
    certificate: Option<Arc<ClientCertificate>>,
    entry: Arc<ClientEntry>,
    slots: Arc<ConnectionSlots>,
    open_streams: Arc<Semaphore>,
    open_calls: Arc<Semaphore>,
    open_responses: Arc<Semaphore>,
    /// The number of HTTP/2 requests that have begun.
    requests: usize,
    /// Set by [`Connection::set_long_distance`]. The next vectored write switches the socket to BBR
    /// and clears the flag.
    is_long_distance: Arc<AtomicBool>,
}

/// The decision about a connection, with the permit that keeps it open.
#[derive(Debug)]
enum Decision {
    Admitted { permit: ConnectionPermit },
    Refused { error: Refusal, end: Pin<Box<Sleep>>, _permit: OwnedSemaphorePermit },
}

impl Connected for TcpConnection {
    type ConnectInfo = Connection;

    /// Returns the state that tonic adds to the extensions of each request on this connection. A
    /// refused connection has its error in `admission`, so that each call fails with it.
    fn connect_info(&self) -> Connection {
        let admission = match &self.decision {
            Decision::Admitted { .. } => Ok(()),
            Decision::Refused { error, .. } => Err(*error),
        };
        let is_long_distance = self.is_long_distance.clone();
        Connection {
            admission,
            expires_at: self.expires_at,
            client: self.client.clone(),
            unread: self.unread.clone(),
            silence: self.silence.clone(),
            address: self.address,
            advertised: self.advertised.clone(),
            is_encrypted: matches!(self.stream, Either::Right(_)),
            certificate: self.certificate.clone(),
            entry: self.entry.clone(),
            slots: self.slots.clone(),
            open_streams: self.open_streams.clone(),
            open_calls: self.open_calls.clone(),
            open_responses: self.open_responses.clone(),
            is_long_distance,
        }
    }
}

impl TcpConnection {
    /// Reads further bytes, and finds the parts of requests in them.
    fn poll_more(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<Found>> {
        let Some(authorities) = &mut self.authorities else {
            let bytes = buffer.remaining().min(HTTP1_READ_BYTES);
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(bytes));
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
            let body_bytes = part.filled().len();
            buffer.advance(body_bytes);
            return Poll::Ready(Ok(Found { body_bytes, ..Found::default() }));
        };
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        Poll::Ready(Ok(authorities.apply(&mut buffer.filled_mut()[before..])))
    }

    /// Turns a blocked write into an error if the connection has to end. Otherwise, a client that
    /// reads nothing would keep the connection open.
    fn unless_closed<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let is_flood = self.requests > UNKNOWN_REQUESTS_MAX && !self.client.is_known();
        if written.is_pending() && (is_flood || self.disconnected.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        written
    }
}

impl AsyncRead for TcpConnection {
    /// Reads from the client, unless the connection has to end or the client uses too much memory.
    /// Counts the requests and the bytes of bodies that have arrived.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.received.is_empty() {
            let taken = self.received.len().min(buffer.remaining());
            buffer.put_slice(&self.received.split_to(taken));
            return Poll::Ready(Ok(()));
        }
        if let Decision::Refused { end, .. } = &mut self.decision
            && end.as_mut().poll(cx).is_ready()
        {
            // The server reads this as the end of the client's side.
            return Poll::Ready(Ok(()));
        }
        if self.disconnected.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        // Back-pressure: the node reads nothing while the client uses too much memory. `silence`
        // measures how long the client sends nothing, and this wait must not count for it.
        if self.client.poll_room(cx).is_pending() {
            self.silence.end();
            return Poll::Pending;
        }
        let Poll::Ready(found) = self.poll_more(cx, buffer)? else {
            self.silence.begin();
            return Poll::Pending;
        };
        self.silence.end();
        if found.is_invalid {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        self.requests += found.requests;
        if let Some(unread) = &self.unread {
            unread.receive(found.requests, found.body_bytes);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TcpConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.unless_closed(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // The switch to the congestion control BBR happens here, because the calls that request it
        // have no access to the socket.
        if self.is_long_distance.load(Ordering::Relaxed) {
            self.is_long_distance.store(false, Ordering::Relaxed);
            #[expect(clippy::let_underscore_must_use, reason = "not every kernel has BBR")]
            let _ = SockRef::from(tls::tcp(&self.stream)).set_tcp_congestion(b"bbr");
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.unless_closed(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.unless_closed(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[derive(Debug, Clone)]
struct Acceptor {
    kind: Listener,
    advertised: Option<Arc<str>>,
    tls: Option<Arc<NodeTls>>,
    limiter: Arc<ConnectionLimiter>,
    handshake_timeout: Duration,
    open_streams_max: usize,
    age_max: Option<Duration>,
    clients: Arc<Clients>,
    ready: mpsc::Sender<io::Result<TcpConnection>>,
    others: OtherProtocols,
    refused: Arc<Semaphore>,
    log: Arc<LogLimit>,
}

impl Acceptor {
    /// Accepts connections until the future is dropped. After an error such as too many open files,
    /// pauses instead of failing again at once.
    async fn run(&self, listener: &TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, from)) => self.take(stream, from),
                // The client closed the connection before it was accepted.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if let Some(count) = self.log.count() {
                        tracing::warn!(%error, count, "cannot accept connections for now");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Takes the connections that the system has accepted before the listener closes. Their clients
    /// may have sent requests.
    fn take_waiting(&self, listener: TcpListener) {
        let Ok(listener) = listener.into_std() else { return };
        for (stream, from) in (0..WAITING_MAX).map_while(|_| listener.accept().ok()) {
            let stream = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream));
            if let Ok(stream) = stream {
                self.take(stream, from);
            }
        }
    }

    /// Admits or refuses an accepted connection. Then a new task makes the TLS handshake, detects
    /// the protocol, and passes the connection to the server of that protocol.
    fn take(&self, stream: TcpStream, from: SocketAddr) {
        let client = self.limiter.open_account();
        let taken = ConnectionLimiter::take(&self.limiter, from.ip(), &client);
        let (mut decision, timeout) = match taken {
            Ok(permit) => {
                add(&self.clients.counters.connections_taken, 1);
                (Decision::Admitted { permit }, self.handshake_timeout)
            }
            Err(error) => {
                self.log_refusal(error, from);
                let Some(refused) = self.refuse(Refusal::TooMany(error)) else { return };
                (refused, self.handshake_timeout.min(REFUSED_TIME))
            }
        };
        let acceptor = self.clone();
        tokio::spawn(async move {
            let opened = tokio::time::timeout(timeout, acceptor.open(stream));
            let opened = tokio::select! {
                opened = opened => opened,
                () = client.disconnect().cancelled() => Ok(Err(io::ErrorKind::TimedOut.into())),
            };
            match opened {
                Ok(Ok((stream, Protocol::Kafka { received }))) => {
                    acceptor.pass_on(&acceptor.others.kafka, stream, received, decision).await;
                }
                Ok(Ok((stream, Protocol::Amqp { received }))) => {
                    acceptor.pass_on(&acceptor.others.amqp, stream, received, decision).await;
                }
                Ok(Ok((stream, Protocol::Http { received }))) => {
                    if let Decision::Admitted { permit } = &mut decision
                        && acceptor.kind == Listener::Peers
                    {
                        permit.leave_address();
                    }
                    let lacks_tls = acceptor.requires_tls() && matches!(stream, Either::Left(_));
                    if lacks_tls && acceptor.kind == Listener::Peers {
                        acceptor.log_handshake(&"another node connects without TLS", from);
                    }
                    let decision =
                        if lacks_tls { acceptor.refuse(Refusal::NoTls) } else { Some(decision) };
                    let Some(decision) = decision else { return };
                    let now = tokio::time::Instant::now();
                    let expires_at = acceptor.age_max.and_then(|age| now.checked_add(age));
                    let is_http2 = *received == *PREFACE;
                    let unread = match acceptor.kind {
                        Listener::Clients => Some(Arc::new(Unread::new(client.clone(), is_http2))),
                        Listener::Peers => None,
                    };
                    let conn = TcpConnection {
                        certificate: ClientCertificate::of(&stream).map(Arc::new),
                        entry: Arc::new(acceptor.clients.connections.add(from)),
                        slots: Arc::default(),
                        stream,
                        received,
                        authorities: is_http2.then(AuthorityFilter::default),
                        decision,
                        expires_at,
                        disconnected: Box::pin(client.disconnect().clone().cancelled_owned()),
                        client,
                        unread,
                        address: from.ip().to_canonical(),
                        advertised: acceptor.advertised.clone(),
                        open_streams: Arc::new(Semaphore::new(acceptor.open_streams_max)),
                        open_calls: Arc::new(Semaphore::new(OPEN_CALLS_MAX)),
                        open_responses: Arc::new(Semaphore::new(OPEN_RESPONSES_MAX)),
                        requests: 0,
                        is_long_distance: Arc::default(),
                        silence: Silence::default(),
                    };
                    #[expect(clippy::let_underscore_must_use, reason = "the server shuts down")]
                    let _ = acceptor.ready.send(Ok(conn)).await;
                }
                Ok(Err(error)) => acceptor.note_failure(&error, from),
                Err(_) => add(&acceptor.clients.counters.connections_silent, 1),
            }
        });
    }

    /// Hands a connection to the server of its protocol, or closes the connection if it is refused.
    async fn pass_on(
        &self,
        server: &RawReceiver,
        stream: Stream,
        received: Vec<u8>,
        decision: Decision,
    ) {
        if let Decision::Admitted { permit } = decision
            && let Some(server) = server.get()
        {
            let advertised = self.advertised.clone();
            #[expect(clippy::let_underscore_must_use, reason = "the server shuts down")]
            let _ = server.send(RawConnection { stream, received, advertised, permit }).await;
        }
    }

    /// Returns a decision with which a connection stays open for a moment. `None` if there are too
    /// many such connections.
    fn refuse(&self, error: Refusal) -> Option<Decision> {
        let permit = self.refused.clone().try_acquire_owned().ok()?;
        Some(Decision::Refused { error, end: Box::pin(sleep(REFUSED_TIME)), _permit: permit })
    }

    fn requires_tls(&self) -> bool {
        is_required(self.tls.as_deref())
    }

    /// Makes the TLS handshake, if the other side begins one, and reads the first bytes.
    async fn open(&self, stream: TcpStream) -> io::Result<(Stream, Protocol)> {
        set_options(&stream)?;
        let mut stream = match &self.tls {
            Some(tls) if begins_with_tls(&stream).await? => match self.kind {
                Listener::Clients => tls.accept_client(stream, self.advertised.as_deref()).await?,
                Listener::Peers => tls.accept_peer(stream).await?,
            },
            _ => Either::Left(stream),
        };
        let protocol = read_protocol(&mut stream, &self.others).await?;
        Ok((stream, protocol))
    }

    /// Reports a connection that has failed before its first request.
    fn note_failure(&self, error: &io::Error, from: SocketAddr) {
        add(&self.clients.counters.connections_silent, 1);
        if error.kind() == io::ErrorKind::PermissionDenied {
            let actor = Actor::at(from.ip().to_canonical());
            self.clients.audit.refuse(actor, "TLS/Handshake", "", error.to_string());
        } else {
            self.log_handshake(error, from);
        }
    }

    /// Reports nodes and clients that fail to connect with TLS.
    fn log_handshake(&self, error: &dyn std::fmt::Display, from: SocketAddr) {
        if self.tls.is_some()
            && let Some(count) = self.log.count()
        {
            tracing::warn!(
                address = %from,
                port = ?self.kind,
                count,
                "a TLS handshake failed: {error}"
            );
        }
    }
}

impl Acceptor {
    fn log_refusal(&self, error: TooManyConnections, from: SocketAddr) {
        let counter = match error.scope {
            Scope::Node => &self.clients.counters.connections_refused,
            Scope::Address => &self.clients.counters.connections_refused_of_address,
        };
        add(counter, 1);
        if let Some(count) = self.log.count() {
            tracing::warn!(address = %from.ip(), count, "refusing connections: {error}");
        }
    }
}

/// Returns true if clients and nodes must use TLS.
fn is_required(tls: Option<&NodeTls>) -> bool {
    tls.is_some_and(|tls| !tls.is_optional())
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)?;
    SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
}

/// Returns true if the other side begins a TLS handshake.
async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 1 && first[0] == TLS_HANDSHAKE)
}

/// Reads the preface of HTTP/2, or as much as shows that the client uses another protocol.
async fn read_protocol(stream: &mut Stream, others: &OtherProtocols) -> io::Result<Protocol> {
    let mut read = [0; PREFACE.len()];
    let mut len = 0;
    while len < read.len() {
        let more = stream.read(&mut read[len..]).await?;
        len += more;
        let received = &read[..len];
        match read[0] {
            _ if more == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            KAFKA_REQUEST if others.kafka.get().is_some() => {
                return Ok(Protocol::Kafka { received: received.to_vec() });
            }
            _ if received.starts_with(AMQP) => {
                return Ok(Protocol::Amqp { received: received.to_vec() });
            }
            _ if *received == PREFACE[..len] || AMQP.starts_with(received) => {}
            b'A'..=b'Z' if others.http1 => break,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    Ok(Protocol::Http { received: Bytes::copy_from_slice(&read[..len]) })
}

/// The first 64 bits of an IPv6 address.
const NETWORK_MASK: u128 = !(u64::MAX as u128);

/// Counts connections and grants permits up to the limits.
///
/// One address gets at most half of the connections that others leave free. So a client that opens
/// too many cannot exclude the others, and many clients behind one proxy have enough. Connections
/// of nodes count for their address only until the handshake is complete.
///
/// At a limit, the oldest connection without a valid token ends: one from the same address if there
/// is one.
#[derive(Debug)]
struct ConnectionLimiter {
    max: usize,
    memory: ClientMemory,
    /// True if clients have to show a token.
    needs_token: bool,
    open: Mutex<OpenConnections>,
    clients: Arc<Clients>,
    log: LogLimit,
}

#[derive(Debug, Default)]
struct OpenConnections {
    next_number: u64,
    /// The oldest first. The address is missing once the connection does not count for it any more.
    by_number: BTreeMap<u64, (Option<IpAddr>, Client)>,
    by_address: HashMap<IpAddr, usize>,
}

impl ConnectionLimiter {
    fn new(kind: Listener, limits: &Limits, needs_token: bool, clients: Arc<Clients>) -> Self {
        let (max, memory) = match kind {
            Listener::Clients => {
                let memory = ClientMemory::new(limits.client_memory_bytes / 2);
                (limits.connections_max, clients.memory.get_or_init(|| memory).clone())
            }
            Listener::Peers => (limits.peer_connections_max, ClientMemory::unlimited()),
        };
        let open = Mutex::default();
        Self { max, memory, needs_token, open, clients, log: LogLimit::default() }
    }

    fn open_account(&self) -> Client {
        self.memory.open(CancellationToken::new(), !self.needs_token)
    }

    /// Counts a new connection, and returns the permit that keeps it counted. At a limit, closes a
    /// connection without a valid token to make room.
    ///
    /// # Errors
    /// The node or the address is at its limit, and no connection can be closed.
    fn take(
        self: &Arc<Self>,
        address: IpAddr,
        client: &Client,
    ) -> Result<ConnectionPermit, TooManyConnections> {
        let address = match address.to_canonical() {
            // A machine can use all addresses of its network.
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & NETWORK_MASK).into()),
            address @ IpAddr::V4(_) => address,
        };
        let mut open = self.lock();
        let of_address = open.by_address.get(&address).copied().unwrap_or(0);
        let free = self.max.saturating_sub(open.by_number.len());
        // An address that has as many connections as are still free has its half. This is also true
        // for every address when the node is full.
        if of_address >= free {
            if !open.make_room(address) {
                return Err(match free {
                    0 => TooManyConnections { scope: Scope::Node, max: self.max },
                    _ => TooManyConnections { scope: Scope::Address, max: of_address },
                });
            }
            if let Some(count) = self.log.count() {
                tracing::warn!(count, "closing connections without a valid token, for new ones");
            }
        }
        *open.by_address.entry(address).or_default() += 1;
        let number = open.next_number;
        open.next_number += 1;
        open.by_number.insert(number, (Some(address), client.clone()));
        Ok(ConnectionPermit { limiter: self.clone(), number, client: client.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, OpenConnections> {
        self.open.lock().expect("no thread panics with the lock")
    }
}

impl OpenConnections {
    /// Closes the oldest connection whose client has not shown a valid token, from `address` if
    /// there is one. Returns false if all have shown one.
    fn make_room(&mut self, address: IpAddr) -> bool {
        let mut chosen: Option<u64> = None;
        for (number, (from, client)) in &self.by_number {
            if client.is_known() {
                continue;
            }
            if *from == Some(address) {
                chosen = Some(*number);
                break;
            }
            if chosen.is_none() {
                chosen = Some(*number);
            }
        }
        let Some(number) = chosen else { return false };
        if let Some(client) = self.remove(number) {
            client.disconnect().cancel();
        }
        true
    }

    fn remove(&mut self, number: u64) -> Option<Client> {
        self.leave_address(number);
        self.by_number.remove(&number).map(|(_, client)| client)
    }

    fn leave_address(&mut self, number: u64) {
        let address = self.by_number.get_mut(&number).and_then(|(address, _)| address.take());
        let Some(address) = address else { return };
        let of_address = self.by_address.get_mut(&address).expect("the connection was counted");
        *of_address -= 1;
        if *of_address == 0 {
            self.by_address.remove(&address);
        }
    }
}

/// The permit of a connection. Returned when it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    number: u64,
    /// The account of the client.
    pub(crate) client: Client,
}

impl ConnectionPermit {
    /// Counts the connection for the node only. Several nodes can share an address.
    fn leave_address(&mut self) {
        self.limiter.lock().leave_address(self.number);
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        add(&self.limiter.clients.counters.connections_ended, 1);
        // A connection that made room for another one is already gone.
        self.limiter.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tokio::io::AsyncWriteExt as _;
    use tokio_stream::{Stream, StreamExt as _};

    use super::*;

    async fn listen(
        limits: Limits,
    ) -> (SocketAddr, Arc<Clients>, impl Stream<Item = io::Result<TcpConnection>> + Unpin) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let clients = Arc::new(Clients::default());
        let (stop, stops) = watch::channel(false);
        // The port closes when the sender is dropped.
        tokio::spawn(async move { stop.closed().await });
        let incoming = incoming(
            vec![Socket { listener, advertised: None }],
            Listener::Clients,
            None,
            &limits,
            clients.clone(),
            OtherProtocols { http1: true, ..OtherProtocols::default() },
            &stops,
        );
        (address, clients, Box::pin(incoming))
    }

    fn short_limits() -> Limits {
        Limits { handshake_timeout: Duration::from_millis(200), ..Limits::default() }
    }

    async fn is_closed(stream: &mut TcpStream) -> bool {
        let read = tokio::time::timeout(Duration::from_secs(5), stream.read(&mut [0; 1])).await;
        matches!(read, Ok(Ok(0) | Err(_)))
    }

    #[tokio::test]
    async fn a_silent_connection_is_closed() {
        let (address, clients, _incoming) = listen(short_limits()).await;
        let started = Instant::now();
        let mut silent = TcpStream::connect(address).await.unwrap();
        assert!(is_closed(&mut silent).await);
        assert!(started.elapsed() >= Duration::from_millis(150));
        assert_eq!(
            clients.counters.connections_silent.load(std::sync::atomic::Ordering::Relaxed),
            1
        );
    }

    #[tokio::test]
    async fn a_slow_preface_closes_the_connection() {
        let (address, _, _incoming) = listen(short_limits()).await;
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(&PREFACE[..10]).await.unwrap();
        assert!(is_closed(&mut slow).await);
    }

    #[tokio::test]
    async fn another_protocol_closes_the_connection_before_the_time_limit() {
        let limits = Limits { handshake_timeout: Duration::from_secs(3600), ..Limits::default() };
        let (address, _, _incoming) = listen(limits).await;
        let mut other = TcpStream::connect(address).await.unwrap();
        other.write_all(b"hello\r\n").await.unwrap();
        assert!(is_closed(&mut other).await);
    }

    #[tokio::test]
    async fn the_reader_of_a_connection_gets_its_first_bytes() {
        let limits = Limits { handshake_timeout: Duration::from_secs(3600), ..Limits::default() };
        let (address, _, mut incoming) = listen(limits).await;
        for sent in
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], b"PRIx", b"PUT / HTTP/1.1\r\n", b"GET"]
        {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.set_nodelay(true).unwrap();
            for byte in sent {
                client.write_all(&[*byte]).await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            client.write_all(b"more").await.unwrap();
            let mut conn = incoming.next().await.unwrap().unwrap();
            let mut read = vec![0; sent.len() + 4];
            conn.read_exact(&mut read[..2]).await.unwrap();
            conn.read_exact(&mut read[2..]).await.unwrap();
            assert_eq!(read, [sent, b"more"].concat());
        }
    }

    #[tokio::test]
    async fn the_node_can_close_a_connection() {
        let (address, _, mut incoming) = listen(Limits::default()).await;
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(PREFACE).await.unwrap();
        let mut conn = incoming.next().await.unwrap().unwrap();
        let account = conn.connect_info().client;
        let reading = tokio::spawn(async move { conn.read_to_end(&mut Vec::new()).await });
        account.disconnect().cancel();
        assert_eq!(reading.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        assert!(is_closed(&mut client).await);
    }

    #[tokio::test]
    async fn closed_connections_return_the_permits_of_their_address() {
        let limits = Limits { connections_max: 4, ..Limits::default() };
        let (address, known, mut incoming) = listen(limits).await;
        let mut clients = Vec::new();
        for _ in 0..2 {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(PREFACE).await.unwrap();
            clients.push((client, incoming.next().await.unwrap().unwrap()));
        }
        let mut refused = TcpStream::connect(address).await.unwrap();
        assert!(is_closed(&mut refused).await);
        assert_eq!(
            known
                .counters
                .connections_refused_of_address
                .load(std::sync::atomic::Ordering::Relaxed),
            1
        );
        clients.pop();
        let mut again = TcpStream::connect(address).await.unwrap();
        again.write_all(PREFACE).await.unwrap();
        assert!(incoming.next().await.is_some());
    }

    fn limiter(kind: Listener, limits: &Limits, needs_token: bool) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter::new(kind, limits, needs_token, Arc::default()))
    }

    fn take(
        limiter: &Arc<ConnectionLimiter>,
        address: impl Into<IpAddr>,
    ) -> Result<ConnectionPermit, TooManyConnections> {
        ConnectionLimiter::take(limiter, address.into(), &limiter.open_account())
    }

    #[test]
    fn an_address_gets_half_of_the_connections_that_others_leave() {
        let limits = Limits { connections_max: 9, ..Limits::default() };
        let limiter = limiter(Listener::Clients, &limits, false);
        let take_all = |address: [u8; 4]| {
            std::iter::from_fn(|| take(&limiter, address).ok()).collect::<Vec<_>>()
        };
        let proxy = take_all([10, 0, 0, 1]);
        assert_eq!(proxy.len(), 5);
        let mapped: IpAddr = "::ffff:10.0.0.1".parse().unwrap();
        let of_address = TooManyConnections { scope: Scope::Address, max: 5 };
        assert_eq!(take(&limiter, mapped).unwrap_err(), of_address);
        let others = [2, 3, 4].map(|host| take_all([10, 0, 0, host]));
        assert_eq!(others.each_ref().map(Vec::len), [2, 1, 1]);
        let of_node = TooManyConnections { scope: Scope::Node, max: 9 };
        assert_eq!(take(&limiter, [10, 0, 0, 5]).unwrap_err(), of_node);
        drop((proxy, others));
        assert!(limiter.lock().by_number.is_empty() && limiter.lock().by_address.is_empty());
    }

    #[test]
    fn connections_without_a_valid_token_make_room_for_others() {
        let limits = Limits { connections_max: 4, ..Limits::default() };
        let limiter = limiter(Listener::Clients, &limits, true);
        let connect = |host| take(&limiter, [10, 0, 0, host]);
        let is_open = |permit: &ConnectionPermit| !permit.client.disconnect().is_cancelled();
        let idle = [1, 2, 3, 4].map(|host| connect(host).unwrap());
        idle[0].client.set_known();
        let admitted = connect(5).unwrap();
        assert_eq!(idle.each_ref().map(is_open), [true, false, true, true], "the oldest one ends");
        let again = connect(4).unwrap();
        assert_eq!(idle.each_ref().map(is_open), [true, false, true, false], "its own one ends");
        drop(idle);
        assert_eq!(limiter.lock().by_number.len(), 2, "closed connections are counted once");
        [&admitted, &again].iter().for_each(|permit| permit.client.set_known());
        let others = [6, 7].map(|host| connect(host).unwrap());
        others.iter().for_each(|permit| permit.client.set_known());
        assert!(connect(8).is_err(), "clients with a token stay");
    }

    #[test]
    fn nodes_can_connect_while_another_address_stalls_in_handshakes() {
        let limits = Limits { peer_connections_max: 8, ..Limits::default() };
        let limiter = limiter(Listener::Peers, &limits, false);
        let connect = |host| take(&limiter, [10, 0, 0, host]);
        let stalled: Vec<_> = std::iter::from_fn(|| connect(1).ok()).collect();
        assert_eq!(stalled.len(), 4);
        let connect = || {
            let mut permit = connect(2).ok()?;
            permit.leave_address();
            Some(permit)
        };
        let nodes: Vec<_> = std::iter::from_fn(connect).collect();
        assert_eq!(nodes.len(), 4, "connections of nodes are not limited by their address");
        drop((stalled, nodes));
        assert!(limiter.lock().by_number.is_empty());
    }
}
