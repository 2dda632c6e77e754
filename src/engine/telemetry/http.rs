//! The HTTP port: `/metrics`, `/healthz` (the process is alive), `/readyz` (it accepts requests)
//! and `/primary` (it serves applications, which a standby does not).
//!
//! * Only GET and HEAD are allowed.
//! * The number of connections is limited. A further connection replaces the oldest one, so that
//!   slow clients cannot keep probes out.
//! * A request with its response has a time limit, and so has an idle connection.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use ::tracing::warn;
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, Sleep, sleep};

use super::metrics::{MEDIA_TYPE, Metrics};
use crate::shutdown::{Shutdown, Stage};
use crate::wait;

const TEXT: &str = "text/plain; charset=utf-8";
/// Pause after an error that concerns all connections, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Time for responses to complete when the server stops.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// The limits of the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of connections.
    pub connections_max: usize,
    /// The maximum time from the first byte of a request to the last byte of its response.
    pub request_timeout: Duration,
    /// The maximum time without a request. It should exceed the scrape interval of Prometheus.
    pub idle_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 64,
            request_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(75),
        }
    }
}

/// Returns the reason why a node serves no applications, as an error.
pub struct PrimaryCheck(pub Box<dyn Fn() -> Result<(), String> + Send + Sync>);

/// The responses to `/healthz`, `/readyz` and `/primary`. A cheap clone.
#[derive(Debug, Clone)]
pub struct Probes {
    /// An error has the reason why the node accepts no requests.
    pub is_ready: watch::Receiver<Result<(), String>>,
    /// A node that drains or stops is not ready.
    pub shutdown: Shutdown,
    /// Empty until the node knows its cluster.
    pub is_primary: Arc<OnceLock<PrimaryCheck>>,
}

impl std::fmt::Debug for PrimaryCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PrimaryCheck").finish_non_exhaustive()
    }
}

impl Probes {
    /// Returns the response of the probe at `path`, or `None` if no probe has that path.
    pub fn answer(&self, path: &str) -> Option<Response<String>> {
        let state = match (path, self.shutdown.stage()) {
            ("/healthz", _) => Ok("ok"),
            ("/readyz", Stage::Running) => self.is_ready.borrow().clone().map(|()| "ready"),
            ("/primary", Stage::Running) => match self.is_primary.get() {
                Some(check) => (check.0)().map(|()| "primary"),
                None => Err("starting".to_owned()),
            },
            ("/readyz" | "/primary", Stage::Draining | Stage::Stopping) => {
                Err("draining".to_owned())
            }
            _ => return None,
        };
        Some(match state {
            Ok(text) => respond(StatusCode::OK, TEXT, format!("{text}\n")),
            Err(reason) => respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
        })
    }
}

/// Serves the port until the node stops. An error of a connection ends only this connection.
pub async fn serve(listener: TcpListener, limits: Limits, metrics: Arc<Metrics>, probes: Probes) {
    let mut connections = JoinSet::new();
    let mut by_age: Vec<AbortHandle> = Vec::new();
    loop {
        tokio::select! {
            biased;
            () = probes.shutdown.stopping() => break,
            Some(_) = connections.join_next() => {}
            stream = accept(&listener) => {
                by_age.retain(|connection| !connection.is_finished());
                if by_age.len() >= limits.connections_max {
                    by_age.remove(0).abort();
                    metrics.http_connections_refused.inc();
                }
                let connection = Connection::new(stream, limits);
                let serving = serve_connection(connection, metrics.clone(), probes.clone());
                by_age.push(connections.spawn(serving));
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) if is_of_one_connection(&error) => {}
            Err(error) => {
                warn!(%error, "the HTTP port cannot accept connections, retrying");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_connection(connection: Connection, metrics: Arc<Metrics>, probes: Probes) {
    let shutdown = probes.shutdown.clone();
    let service =
        service_fn(move |request| ready(Ok::<_, Infallible>(answer(&request, &metrics, &probes))));
    let mut serving = http1::Builder::new().serve_connection(TokioIo::new(connection), service);
    tokio::select! {
        _ = &mut serving => {}
        () = shutdown.stopping() => {
            Pin::new(&mut serving).graceful_shutdown();
            wait::at_most(STOP_GRACE, serving).await;
        }
    }
}

/// Returns the response to a request. For HEAD, the HTTP library omits its body.
fn answer(request: &Request<Incoming>, metrics: &Metrics, probes: &Probes) -> Response<String> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut response = respond(StatusCode::METHOD_NOT_ALLOWED, TEXT, "use GET\n".to_owned());
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET,HEAD"));
        return response;
    }
    match request.uri().path() {
        "/metrics" => respond(StatusCode::OK, MEDIA_TYPE, metrics.text()),
        path => probes.answer(path).unwrap_or_else(|| {
            respond(
                StatusCode::NOT_FOUND,
                TEXT,
                "use /metrics, /healthz, /readyz or /primary\n".to_owned(),
            )
        }),
    }
}

fn respond(status: StatusCode, media_type: &'static str, text: String) -> Response<String> {
    let mut response = Response::new(text);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// A connection with a deadline. Only the start of a request and the end of a response extend it.
struct Connection {
    stream: TcpStream,
    limits: Limits,
    deadline: Pin<Box<Sleep>>,
    phase: Phase,
}

#[derive(PartialEq, Eq)]
enum Phase {
    /// Waiting for a request.
    Idle,
    /// Receiving a request.
    Receiving,
    /// Sending a response.
    Responding,
}

impl Connection {
    fn new(stream: TcpStream, limits: Limits) -> Self {
        // Only clients that have sent a request may keep their connection.
        let deadline = Box::pin(sleep(limits.request_timeout));
        Self { stream, limits, deadline, phase: Phase::Idle }
    }

    fn enter(&mut self, phase: Phase, within: Duration) {
        self.phase = phase;
        self.deadline.as_mut().reset(Instant::now() + within);
    }

    /// Returns an error after the deadline.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_late = self.deadline.as_mut().poll(cx).is_ready();
        if is_late { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > before && self.phase == Phase::Idle {
            let within = self.limits.request_timeout;
            self.enter(Phase::Receiving, within);
        }
        polled
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        if self.phase == Phase::Receiving {
            self.phase = Phase::Responding;
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection is flushed only after everything was written.
        if self.phase == Phase::Responding {
            let within = self.limits.idle_timeout;
            self.enter(Phase::Idle, within);
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::timeout;

    use super::*;

    struct Port {
        address: SocketAddr,
        metrics: Arc<Metrics>,
        shutdown: Shutdown,
        serving: tokio::task::JoinHandle<()>,
    }

    async fn port(limits: Limits, ready: Result<(), String>) -> Port {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (metrics, _) = Metrics::new::<()>(&[]);
        let shutdown = Shutdown::new();
        let probes = Probes {
            is_ready: watch::channel(ready).1,
            shutdown: shutdown.clone(),
            is_primary: Arc::default(),
        };
        let serving = serve(listener, limits, metrics.clone(), probes);
        Port { address, metrics, shutdown, serving: tokio::spawn(serving) }
    }

    impl Port {
        async fn connect(&self) -> TcpStream {
            TcpStream::connect(self.address).await.unwrap()
        }

        async fn request(&self, method: &str, path: &str) -> String {
            let mut stream = self.connect().await;
            let request =
                format!("{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            rest(stream).await
        }
    }

    /// Reads until the connection is closed.
    async fn rest(mut stream: TcpStream) -> String {
        let mut text = Vec::new();
        // A connection that was cut with unread bytes ends in an error.
        let _ = timeout(Duration::from_secs(20), stream.read_to_end(&mut text)).await.unwrap();
        String::from_utf8(text).unwrap()
    }

    fn short() -> Limits {
        Limits {
            connections_max: 2,
            request_timeout: Duration::from_millis(200),
            idle_timeout: Duration::from_millis(400),
        }
    }

    #[tokio::test]
    async fn metrics_and_health_are_served() {
        let port = port(Limits::default(), Ok(())).await;
        let metrics = port.request("GET", "/metrics").await;
        assert!(metrics.starts_with("HTTP/1.1 200 OK\r\n"), "{metrics}");
        assert!(metrics.contains(&format!("content-type: {MEDIA_TYPE}\r\n")), "{metrics}");
        assert!(metrics.ends_with("# EOF\n"), "{metrics}");
        assert!(port.request("GET", "/healthz").await.ends_with("\r\n\r\nok\n"));
        assert!(port.request("GET", "/readyz").await.ends_with("\r\n\r\nready\n"));
    }

    #[tokio::test]
    async fn other_methods_and_paths_are_refused() {
        let port = port(Limits::default(), Ok(())).await;
        for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
            let response = port.request(method, "/metrics").await;
            assert!(response.starts_with("HTTP/1.1 405"), "{method}: {response}");
        }
        assert!(port.request("GET", "/../etc/passwd").await.starts_with("HTTP/1.1 404"));
        let head = port.request("HEAD", "/healthz").await;
        assert!(head.starts_with("HTTP/1.1 200") && head.ends_with("\r\n\r\n"), "{head}");
    }

    #[tokio::test]
    async fn readyz_returns_the_reason() {
        let not_ready = port(Limits::default(), Err("no leader for the metadata".into())).await;
        let response = not_ready.request("GET", "/readyz").await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        assert!(response.ends_with("\r\n\r\nno leader for the metadata\n"), "{response}");
        let draining = port(Limits::default(), Ok(())).await;
        draining.shutdown.drain();
        assert!(draining.request("GET", "/readyz").await.ends_with("\r\n\r\ndraining\n"));
        assert!(draining.request("GET", "/healthz").await.ends_with("ok\n"));
    }

    #[tokio::test]
    async fn a_connection_above_the_limit_replaces_the_oldest_one() {
        let port = port(Limits { connections_max: 2, ..Limits::default() }, Ok(())).await;
        let oldest = port.connect().await;
        let _newer = port.connect().await;
        assert!(port.request("GET", "/healthz").await.ends_with("ok\n"));
        assert_eq!(rest(oldest).await, "");
        assert_eq!(port.metrics.http_connections_refused.get(), 1);
    }

    #[tokio::test]
    async fn idle_connections_are_closed() {
        let port = port(short(), Ok(())).await;
        assert_eq!(rest(port.connect().await).await, "");
    }

    #[tokio::test]
    async fn a_slow_request_is_cut_however_it_trickles() {
        let port = port(short(), Ok(())).await;
        let mut stream = port.connect().await;
        let mut bytes = b"GET /healthz HTTP/1.1\r\nHost: x\r\n".iter().cycle().take(500);
        while stream.write_all(&[*bytes.next().expect("the port cuts the request")]).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    #[tokio::test]
    async fn a_connection_serves_many_requests() {
        let port = port(short(), Ok(())).await;
        let mut stream = port.connect().await;
        for _ in 0..6 {
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
            let mut response = [0; 512];
            let length = stream.read(&mut response).await.unwrap();
            assert!(response[..length].ends_with(b"ok\n"), "longer than one request may take");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    #[tokio::test]
    async fn stopping_ends_it_even_with_open_connections() {
        let port = port(Limits::default(), Ok(())).await;
        let _held = port.connect().await;
        port.shutdown.stop();
        timeout(Duration::from_secs(10), port.serving).await.unwrap().unwrap();
    }
}
