//! The ports of a node: accepts connections, and routes each request to its protocol.
//!
//! All protocols of clients share a port. The first bytes of a connection tell Kafka and AMQP from
//! HTTP, and the headers of an HTTP request tell gRPC from AWS and plain HTTP. The setting
//! `listeners` opens that port on further sockets, which share its limits. The other nodes use a
//! second port.
//!
//! Both ports are open from the start to the end of a node, so that connections survive the
//! start-up. Until the node runs, calls fail with "starting". After a restart, calls wait a moment
//! instead.
//!
//! | file | purpose |
//! |---|---|
//! | `accept` | accepts connections, up to the limits, and detects their protocol |
//! | `authority` | accepts gRPC clients that name several servers in `:authority` |
//! | `server` | limits on the streams, bytes and age of a connection |
//! | `unsent` | counts the responses that clients have not read yet |
//!
//! # Invariants
//! * Both ports limit the unauthenticated calls per connection and the connections per address, so
//!   that a client without a token can neither exhaust the memory nor cut the nodes off from each
//!   other.

mod accept;
mod authority;
mod server;
mod unsent;

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use futures_util::future::{FutureExt as _, NeverError};
use http_body_util::BodyExt as _;
use quipu_api::connection::{Connection, Listener, unread};
use quipu_api::error::Refusal;
use quipu_api::gate::Gate;
use quipu_api::peer::{PeerServer, Unencrypted, addressee};
use quipu_api::{Clients, Context, Error, Limits};
use quipu_engine::wait;
use quipu_grpc::calls::{Answering, ApiService, ServeKafka};
use quipu_grpc::open_calls::{self, Descriptors};
use quipu_protocol::proto::Method;
use quipu_protocol::tls::NodeTls;
use quipu_protocol::types::NodeId;
use quipu_web::aws::{Admitted, Aws, Signature};
use quipu_web::{Source, Web};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, SetOnce, mpsc, watch};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_TYPE, USER_AGENT};
use tonic::codegen::http::{Request, Response, Version};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tower::Service;
use tower::util::BoxCloneService;

use self::accept::{OtherProtocols, RawReceiver};
pub(crate) use self::accept::{RawConnection, Socket};
use self::server::server_builder;

/// The services of a node's ports.
#[derive(Debug)]
pub(crate) struct Ports {
    clients: PortService,
    peers: PortService,
    health: HealthReporter,
    limits: Limits,
    known_clients: Arc<Clients>,
    tls: Option<Arc<NodeTls>>,
    kafka: RawReceiver,
    amqp: RawReceiver,
}

/// Time for which calls wait for a node that was restarted. The libraries of other languages send
/// it calls as soon as its port is open, although other nodes could serve them.
const RESTART_TIME: Duration = Duration::from_secs(5);
/// Time in which the last connections can send their first bytes after a port has closed.
const FIRST_BYTES_TIME: Duration = Duration::from_millis(500);
/// Maximum number of connections of Kafka or AMQP clients that wait for their server.
const RAW_READY_MAX: usize = 64;

impl Ports {
    /// Creates the ports of a node that does not run yet. Clients get the error that it is
    /// starting, with the reason in `is_ready`, and other nodes get its identity. If the node is a
    /// member of a cluster already, `is_restarted` is true. Without `web`, the port for clients
    /// accepts no HTTP but gRPC.
    pub(crate) async fn starting(
        peers: PeerServer,
        is_ready: watch::Receiver<Result<(), String>>,
        is_restarted: bool,
        limits: Limits,
        known_clients: Arc<Clients>,
        tls: Option<Arc<NodeTls>>,
        web: Option<Web>,
    ) -> Self {
        let node = peers.node_id();
        let reporter = HealthReporter::new();
        let health = HealthServer::new(HealthService::from_health_reporter(reporter.clone()));
        set_health(&reporter, ServingStatus::NotServing).await;
        let descriptors = Arc::new(Descriptors::new());
        let time_max = limits.body_timeout;
        let api = Arc::new(SetOnce::new());
        let service = |port| {
            let api = api.clone();
            let is_ready = is_ready.clone();
            let descriptors = descriptors.clone();
            let waits = is_restarted && port == Listener::Clients;
            let start_time = if waits { RESTART_TIME } else { Duration::ZERO };
            let web = if port == Listener::Clients { web.clone() } else { None };
            PortService {
                port,
                node,
                is_ready,
                start_time,
                api,
                peers: peers.clone(),
                health: health.clone(),
                descriptors,
                time_max,
                web,
                aws: Aws::default(),
            }
        };
        Self {
            clients: service(Listener::Clients),
            peers: service(Listener::Peers),
            health: reporter,
            limits,
            known_clients,
            tls,
            kafka: RawReceiver::default(),
            amqp: RawReceiver::default(),
        }
    }

    /// Starts to serve the API of the running node on both ports. `kafka` serves the requests of
    /// Kafka clients that other nodes forward.
    ///
    /// # Panics
    /// Panics if it was started before.
    pub(crate) fn open(&self, state: &Context, gate: Gate, kafka: Option<quipu_kafka::Server>) {
        let kafka =
            kafka.map(|kafka| ServeKafka(Arc::new(move |request| kafka.serve_forwarded(request))));
        let opened = self.clients.api.set(ApiService::new(state.clone(), gate, kafka));
        assert!(opened.is_ok(), "the API of a node is opened once");
    }

    /// Returns the connections of Kafka clients to the port for clients. Until this call, they are
    /// closed.
    ///
    /// # Panics
    /// Panics if it was called before.
    pub(crate) fn accept_kafka(&self) -> mpsc::Receiver<RawConnection> {
        receive_from(&self.kafka)
    }

    /// Like [`Self::accept_kafka`], for AMQP clients.
    pub(crate) fn accept_amqp(&self) -> mpsc::Receiver<RawConnection> {
        receive_from(&self.amqp)
    }

    /// Reports the state of the node through the health service.
    pub(crate) fn report_health(
        &self,
        context: Context,
        mut is_ready: watch::Receiver<Result<(), String>>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut health = self.health.clone();
        async move {
            // If the sender is gone, the node has failed and its ports are about to close.
            if is_ready.wait_for(Result::is_ok).await.is_ok() {
                set_health(&health, ServingStatus::Serving).await;
            }
            context.draining().await;
            set_health(&health, ServingStatus::NotServing).await;
            // This ends the calls that watch the health. Otherwise, their connections would stay
            // open.
            for service in services() {
                health.clear_service_status(service).await;
            }
        }
    }

    /// Serves the port for clients: the API, health, reflection and HTTP.
    pub(crate) fn serve_clients(
        &self,
        sockets: Vec<Socket>,
        stops: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + Send + 'static {
        self.serve(Listener::Clients, sockets, self.clients.clone(), stops)
    }

    /// Serves the port for peers: the protocol between nodes, and forwarded calls.
    pub(crate) fn serve_peers(
        &self,
        listener: TcpListener,
        stops: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let sockets = vec![Socket { listener, advertised: None }];
        self.serve(Listener::Peers, sockets, self.peers.clone(), stops)
    }

    /// Returns the future that accepts the connections of a port and serves HTTP on them. After
    /// `stops` becomes true, it accepts no more connections, and ends when the open ones have
    /// closed.
    fn serve(
        &self,
        port: Listener,
        sockets: Vec<Socket>,
        service: PortService,
        stops: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let limits = self.limits.clone();
        let known_clients = match port {
            Listener::Clients => self.known_clients.clone(),
            // Connections of other nodes are not counted with those of clients.
            Listener::Peers => Arc::default(),
        };
        let tls = self.tls.clone();
        // gRPC always uses HTTP/2, so a port accepts HTTP/1.1 only if it also serves plain HTTP.
        let http1 = service.web.is_some();
        let others = match port {
            Listener::Clients => {
                OtherProtocols { http1, kafka: self.kafka.clone(), amqp: self.amqp.clone() }
            }
            Listener::Peers => OtherProtocols::default(),
        };
        async move {
            let connections =
                accept::incoming(sockets, port, tls, &limits, known_clients, others, &stops);
            let server = server_builder(port, http1, &limits);
            // The server shuts down when the stream of connections ends, which is usually earlier.
            // The delay gives connections that were just accepted time for their first bytes.
            let stopped = stopped(stops).then(|()| sleep(FIRST_BYTES_TIME));
            let served = server.serve_with_incoming_shutdown(service, connections, stopped);
            if let Err(error) = served.await {
                tracing::error!(%error, ?port, "the server of a port failed");
            }
        }
    }
}

fn receive_from(protocol: &RawReceiver) -> mpsc::Receiver<RawConnection> {
    let (sender, connections) = mpsc::channel(RAW_READY_MAX);
    assert!(protocol.set(sender).is_ok(), "the connections of a protocol have one receiver");
    connections
}

/// Sets the state of the node, which has no name, and of each service of the API.
async fn set_health(reporter: &HealthReporter, status: ServingStatus) {
    for service in services() {
        reporter.set_service_status(service, status).await;
    }
}

/// Returns the names of all services of the API, and the empty one of the node.
fn services() -> impl Iterator<Item = &'static str> {
    Method::public_services().into_iter().chain([""])
}

async fn stopped(stops: watch::Receiver<bool>) {
    // A dropped sender stops the port as well.
    wait::for_value(stops, |stop| *stop).await;
}

/// The services of one port: the API once the node runs, and the others from the start.
#[derive(Debug, Clone)]
struct PortService {
    port: Listener,
    node: NodeId,
    is_ready: watch::Receiver<Result<(), String>>,
    /// Time for which calls wait until the node runs.
    start_time: Duration,
    api: Arc<SetOnce<ApiService>>,
    peers: PeerServer,
    health: HealthServer<HealthService>,
    descriptors: Arc<Descriptors>,
    /// Time limit for the arrival of a request without a token.
    time_max: Duration,
    /// Answers requests that are no gRPC calls.
    web: Option<Web>,
    aws: Aws,
}

impl PortService {
    /// Routes a request to gRPC, to the APIs of AWS, or to plain HTTP.
    fn answer(&self, mut request: Request<Body>) -> Answering {
        if let Some(connection) = request.extensions().get::<Connection>()
            && !connection.entry.has_request()
        {
            let protocol = if is_grpc(&request) { "grpc" } else { "http" };
            let agent = request.headers().get(USER_AGENT).and_then(|agent| agent.to_str().ok());
            connection.entry.note_request(protocol, agent.unwrap_or_default());
        }
        if is_grpc(&request) {
            return self.call_grpc(request);
        }
        // A port without plain HTTP treats every request as a gRPC call.
        let Some(web) = &self.web else { return self.call_grpc(request) };
        let source = self.source_of(&request);
        let Some(signature) = Signature::take(request.headers_mut()) else {
            return web.clone().answer(BoxCloneService::new(self.clone()), source, request).boxed();
        };
        match web.refusal(&source, &request) {
            Some(reason) => {
                ready(signature.reject(request.headers(), Status::permission_denied(reason)))
                    .boxed()
            }
            None => self.clone().call_aws(signature, request).boxed(),
        }
    }

    /// Passes a gRPC call to its service.
    fn call_grpc(&self, mut request: Request<Body>) -> Answering {
        if let Some(Connection { admission: Err(error), .. }) = request.extensions().get() {
            // The connection is above a limit, or lacks the required TLS.
            return fail((*error).into());
        }
        if request.extensions().get::<Connection>().is_some_and(|from| !from.is_encrypted) {
            request.extensions_mut().insert(Unencrypted);
        }
        if let Some(expected) = addressee(request.uri())
            && expected != self.node
        {
            return fail(Error::OtherNode { expected: expected.0, found: self.node.0 });
        }
        let Some(method) = Method::of(request.uri().path()) else {
            return match self.port {
                Listener::Clients => self.call_open(request),
                Listener::Peers => self.peers.clone().answer(request).boxed(),
            };
        };
        if !method.is_public() && self.port == Listener::Clients {
            // Calls between nodes have no permissions. For a client, they are unknown calls.
            return self.call_open(request);
        }
        let is_unencrypted = request.extensions().get::<Unencrypted>().is_some();
        if self.port == Listener::Peers && is_unencrypted && self.peers.expects_only_tls() {
            // This port checks no permissions, and believes the login in a forwarded request.
            return fail(Error::TlsRequired);
        }
        match self.api.get() {
            Some(api) => api.call(self.port, method, request),
            None => self.call_later(method, request),
        }
    }

    /// Serves a call that has arrived before the node runs, if it runs soon.
    fn call_later(&self, method: Method, request: Request<Body>) -> Answering {
        let permit = match admit_open(&request, 1) {
            Ok(permit) => permit,
            Err(refused) => return refused,
        };
        let Self { port, is_ready, start_time, api, .. } = self.clone();
        Box::pin(async move {
            let started = timeout(start_time, api.wait()).await;
            drop(permit);
            if let Ok(api) = started {
                return api.call(port, method, request).await;
            }
            let reason = is_ready.borrow().clone().err();
            Status::from(reason.map_or(Error::Starting, Error::NotStarted)).into_http()
        })
    }

    /// Serves a request of an AWS client.
    async fn call_aws(self, signature: Signature, mut request: Request<Body>) -> Response<Body> {
        let connection: Option<&Connection> = request.extensions().get();
        let client = connection.map_or_default(|from| from.client.clone());
        let is_encrypted = connection.is_some_and(|from| from.is_encrypted);
        let refusal = connection.and_then(|from| from.admission.err());
        let api = self.api.get().cloned();
        let admitted = match (refusal, api) {
            (Some(refusal), _) => Err(refusal.into()),
            (None, None) => Err(Error::Starting),
            (None, Some(api)) => api.admit(&mut request).await,
        };
        match admitted {
            Ok((caller, permit)) => {
                let aws = self.aws.clone();
                let port = BoxCloneService::new(self);
                let admitted =
                    Admitted { signature, request, port, caller, client, is_encrypted, permit };
                aws.answer(admitted).await
            }
            Err(error) => signature.reject(request.headers(), error.into()),
        }
    }

    /// Serves a call of health or reflection, which needs no token.
    fn call_open(&self, request: Request<Body>) -> Answering {
        let permit = match admit_open(&request, open_calls::permits_of(&request)) {
            Ok(permit) => permit,
            Err(refused) => return refused,
        };
        let health = self.health.clone();
        let answering =
            open_calls::answer(health, self.descriptors.clone(), request, self.time_max);
        Box::pin(async move {
            let response = answering.await;
            // The closure owns the permit, so the call counts until its response is dropped.
            let hold = move |status: Status| {
                let _held = &permit;
                status
            };
            response.map(|body| Body::new(body.map_err(hold)))
        })
    }

    fn source_of(&self, request: &Request<Body>) -> Source {
        let connection: Option<&Connection> = request.extensions().get();
        let refusal = connection.and_then(|from| from.admission.err());
        Source {
            client: connection.map_or_default(|from| from.client.clone()),
            lacks_tls: refusal == Some(Refusal::NoTls),
            has_certificate: connection.is_some_and(|from| from.certificate.is_some()),
            advertised: connection.and_then(|from| from.advertised.clone()),
            node: self.api.get().map(|api| api.gate().clone()),
        }
    }
}

impl Service<Request<Body>> for PortService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = NeverError<Answering>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    /// Answers a request, and counts its memory for the client: an unusually large header until the
    /// response begins, the body until it is read, and the response until it is sent.
    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The calls that the node makes for an HTTP client pass here, too. Only the client's own
        // request has `unread`.
        let connection: Option<&Connection> = request.extensions().get();
        let Some(connection) = connection.filter(|from| from.unread.is_some()).cloned() else {
            return self.answer(request).never_error();
        };
        let mut header = connection.client.share();
        header.set(unsent::extra_header_bytes(request.headers()));
        let answering = self.answer(unread::count(request));
        let counted = answering.map(move |response| {
            drop(header);
            unsent::count(response, &connection)
        });
        counted.boxed().never_error()
    }
}

/// Takes permits for a call whose client is not known yet. A connection without a valid token has
/// only few of them at a time. Otherwise, any client could use up the memory of the node.
fn admit_open(
    request: &Request<Body>,
    permits: u32,
) -> Result<Option<OwnedSemaphorePermit>, Answering> {
    let connection: Option<&Connection> = request.extensions().get();
    let Some(connection) = connection else { return Ok(None) };
    if connection.client.is_known() {
        return Ok(None);
    }
    match connection.open_calls.clone().try_acquire_many_owned(permits) {
        Ok(permit) => Ok(Some(permit)),
        Err(_) => Err(fail(Error::Overloaded)),
    }
}

/// Returns the response to a gRPC call that fails at once.
fn fail(error: Error) -> Answering {
    Box::pin(ready(Status::from(error).into_http()))
}

/// Returns true for a gRPC call. A request over HTTP/1.1 never counts as gRPC, because another
/// website could make a browser send such a request.
fn is_grpc(request: &Request<Body>) -> bool {
    let media_type = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && media_type.is_some_and(|found| found.as_bytes().starts_with(b"application/grpc"))
}
