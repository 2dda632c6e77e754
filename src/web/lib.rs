//! HTTP on the port for clients: calls as JSON, records, and the console.
//!
//! | file | purpose |
//! |---|---|
//! | `connect` | the Connect protocol: calls with one request and one response |
//! | `call` | makes such a call in the same process |
//! | `records` | stores and reads records |
//! | `reader` | writes records as lines, or as events for browsers |
//! | `query` | the query string |
//! | `files` | the files of the console |
//! | `origin` | refuses requests of other websites |
//! | `aws/` | Amazon SQS and SNS |
//!
//! # Invariants
//! * **Every change and every read of records is a gRPC call** that `call` makes for the client. So
//!   the permissions, limits, counters and forwarding of gRPC apply. SQS and SNS also read
//!   metadata, through the gate.

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod aws;
mod call;
mod connect;
mod files;
mod origin;
mod query;
mod reader;
mod records;

use std::future::poll_fn;
use std::num::NonZero;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::available_parallelism;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS};
use http::{Method, Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::Full;
use percent_encoding::percent_decode_str;
use quipu_api::Error;
use quipu_api::gate::Gate;
use quipu_api::limits::compute::ThreadBudget;
use quipu_engine::telemetry::MEDIA_TYPE;
use quipu_engine::telemetry::http::Probes;
use quipu_protocol::proto::stream::{Client, Share};
use quipu_protocol::proto::v1::GetMetricsRequest;
use tonic::Status;
use tonic::body::Body;

pub(crate) use self::call::{Port, unary};

/// The header that names the websites that may use a response.
const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-resource-policy");
/// The beginning of the paths of calls.
const CALLS: &str = "/quipu.v1.";
/// The beginning of the paths of records.
const TOPICS: &str = "/topics/";
/// Maximum number of bytes that are converted from or to text without a change to another thread.
const CONVERTED_HERE_MAX: usize = 4 << 10;

/// Marks a response whose content is a part of the program, and so takes no memory of its own.
#[derive(Debug, Clone, Copy)]
pub struct SharedContent;

/// Answers HTTP requests. A cheap clone.
#[derive(Debug, Clone)]
pub struct Web {
    /// `/healthz` and `/readyz`, as on the port for metrics.
    probes: Probes,
    needs_token: bool,
    threads: TextThreads,
}

/// The threads that convert messages and records from and to text, and that search records. A cheap
/// clone.
///
/// A megabyte of small records takes a tenth of a second. On the threads of the runtime, a few such
/// requests would delay all other calls.
#[derive(Debug, Clone)]
struct TextThreads(ThreadBudget);

impl TextThreads {
    /// Takes at most half of the processors.
    fn new() -> Self {
        let processors = available_parallelism().map_or(1, NonZero::get);
        Self(ThreadBudget::new((processors / 2).max(1)))
    }

    /// Runs the conversion of `bytes` bytes: at once if they are few, and otherwise when a thread
    /// is free.
    async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        convert: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        if bytes <= CONVERTED_HERE_MAX { Ok(convert()) } else { self.0.run(convert).await }
    }
}

/// The connection that a request came from.
#[derive(Debug)]
pub struct Source {
    /// The account of the client.
    pub client: Client,
    /// True if the node accepts no calls from it, because it does not use TLS.
    pub lacks_tls: bool,
    /// True if the client has shown a certificate.
    pub has_certificate: bool,
    /// The address at which the client has reached the node, if it uses one of the `listeners`.
    pub advertised: Option<Arc<str>>,
    /// The node, once it runs.
    pub node: Option<Gate>,
}

impl Source {
    /// Returns true for the host in the address of a node, or of the listener of the client.
    fn is_node(&self, name: &str) -> bool {
        let has_name =
            |address: &str| address.rsplit_once(':').is_some_and(|(host, _)| host == name);
        if self.advertised.as_deref().is_some_and(has_name) {
            return true;
        }
        let Some(gate) = &self.node else { return false };
        gate.topology().nodes().iter().any(|node| has_name(&node.address))
    }
}

impl Web {
    /// `probes` serves `/healthz` and `/readyz`. `needs_token` is true if the cluster has users.
    pub fn new(probes: Probes, needs_token: bool) -> Self {
        Self { probes, needs_token, threads: TextThreads::new() }
    }

    /// Returns the reason why a request is refused that another website may have made a browser
    /// send.
    pub fn refusal(&self, from: &Source, request: &Request<Body>) -> Option<String> {
        // A browser shows its client certificate without a script's help, as if the cluster needed
        // no token.
        let is_browser_with_certificate =
            from.has_certificate && request.headers().contains_key(origin::SITE);
        if self.needs_token && !is_browser_with_certificate {
            // Another website has no token. So it gains nothing if it points a host name of its own
            // at this node (DNS rebinding), and any host name is accepted.
            return origin::refusal(request, None::<fn(&str) -> bool>);
        }
        origin::refusal(request, Some(|name: &str| from.is_node(name)))
    }

    /// Answers a request. `port` serves the gRPC calls that this needs.
    pub fn answer(
        self,
        port: Port,
        from: Source,
        request: Request<Body>,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(self.respond(port, from, request))
    }

    async fn respond(self, port: Port, from: Source, mut request: Request<Body>) -> Response<Body> {
        let is_head = request.method() == Method::HEAD;
        if is_head {
            *request.method_mut() = Method::GET;
        }
        let mut response = self.serve(port, from, request).await;
        // Other websites cannot embed a response, or run it as a script.
        let policies = [
            (CROSS_ORIGIN_RESOURCE_POLICY, HeaderValue::from_static("same-origin")),
            (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        ];
        response.headers_mut().extend(policies);
        if is_head { response.map(|_| Body::empty()) } else { response }
    }

    /// Routes a request by its path: to a call, to the records of a topic, to a probe, to the
    /// metrics, or else to a file of the console. Refuses requests of other websites first.
    async fn serve(self, port: Port, from: Source, request: Request<Body>) -> Response<Body> {
        let is_read = request.method() == Method::GET;
        // Other methods are not redirected. Their calls fail because TLS is missing.
        if from.lacks_tls && is_read {
            return redirect_to_tls(&request);
        }
        if let Some(reason) = self.refusal(&from, &request) {
            return connect::fail(&Status::permission_denied(reason));
        }
        let path = request.uri().path();
        if path.starts_with(CALLS) {
            return connect::answer(port, from.client, self.threads, request).await;
        }
        if let Some(topic) = path.strip_prefix(TOPICS) {
            let topic = percent_decode_str(topic).decode_utf8_lossy().into_owned();
            return records::answer(port, from.client, topic, self.threads, request).await;
        }
        if !is_read {
            let text = "only GET is possible at this address\n";
            return respond(StatusCode::METHOD_NOT_ALLOWED, "text/plain", text);
        }
        if let Some(response) = self.probes.answer(path) {
            return response.map(|text| Body::new(Full::<Bytes>::from(text)));
        }
        match path {
            "/metrics" => {
                let (head, _) = request.into_parts();
                match call::unary(port, &head, GetMetricsRequest::default()).await {
                    Ok(metrics) => respond(StatusCode::OK, MEDIA_TYPE, metrics.text),
                    Err(status) => connect::fail(&status),
                }
            }
            path => files::answer(path),
        }
    }
}

/// Returns a redirect to the same URL with `https`. The port stays the same, because it serves
/// both.
fn redirect_to_tls(request: &Request<Body>) -> Response<Body> {
    let host = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .or_else(|| Some(request.uri().authority()?.as_str()))
        .unwrap_or_default();
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let mut response = respond(StatusCode::PERMANENT_REDIRECT, "text/plain", "use https\n");
    if let Ok(address) = HeaderValue::try_from(format!("https://{host}{path}")) {
        response.headers_mut().insert(LOCATION, address);
    }
    response
}

/// Receives a body of at most `bytes_max` bytes. The share counts them for the client.
pub async fn receive(
    mut body: Body,
    client: &Client,
    bytes_max: usize,
) -> Result<(Bytes, Share), Error> {
    let mut share = client.share();
    let mut received = BytesMut::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let Ok(bytes) = frame?.into_data() else { continue };
        if received.len() + bytes.len() > bytes_max {
            return Err(Error::RequestTooLarge { max: bytes_max as u64 });
        }
        received.extend_from_slice(&bytes);
        share.set_roughly(received.len());
    }
    Ok((received.freeze(), share))
}

pub(crate) fn respond(
    status: StatusCode,
    media_type: &'static str,
    content: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(content.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
