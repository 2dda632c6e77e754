//! The HTTP/1.1 connections to webhooks and to the issuer of tokens. They follow no redirect and
//! use no proxy, because both would lead to addresses that were not checked.
//!
//! # Invariants
//! * A node connects to exactly the address that it has checked, so that a webhook cannot reach
//!   internal services.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http::response::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use quipu_engine::storage::fs::os::read_whole;
use quipu_protocol::tls::TlsError;
use quipu_protocol::tls::pem;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::endpoint::{AddressError, Endpoint};
use crate::limits::allow_list::AllowList;

/// Maximum size of the head of a response, and of its body.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a document that [`Connector::get`] reads.
const DOCUMENT_BYTES_MAX: usize = 1 << 20;
/// Time limit for the body of a response. The body is only read so that the connection can be used
/// again.
const BODY_TIMEOUT: Duration = Duration::from_millis(250);
/// Time after which the next address of an endpoint is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which an idle connection is not used again. A firewall may have dropped it without a
/// notice.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error("no valid response: {0}")]
    Http(#[from] hyper::Error),
    #[error("no response within the timeout")]
    Timeout,
}

/// Opens the connections to one kind of endpoint.
pub struct Connector {
    allowed: AllowList,
    /// The authorities in the configuration.
    authorities: RootCertStore,
    /// Most nodes never need the authorities of the operating system, so these are loaded at their
    /// first use.
    tls: OnceLock<TlsConnector>,
}

/// An open connection. It is closed when it is dropped.
pub(crate) struct Connection {
    requests: SendRequest<Full<Bytes>>,
    used_at: Instant,
    _task: DropGuard,
}

impl Connector {
    /// `setting` is the name of the key that has the file `ca`.
    ///
    /// # Errors
    /// The file `ca` cannot be read, or has no valid certificate.
    pub fn new(allowed: AllowList, setting: &str, ca: Option<&Path>) -> Result<Self, TlsError> {
        let mut authorities = RootCertStore::empty();
        if let Some(path) = ca {
            let invalid =
                |reason| TlsError(format!("cannot use {setting} {}: {reason}", path.display()));
            let file = read_whole(path).map_err(|error| invalid(error.to_string()))?;
            let found = pem::blocks::<CertificateDer<'_>>(&file);
            authorities
                .add_parsable_certificates(found.map_err(|error| invalid(error.to_string()))?);
            if authorities.is_empty() {
                return Err(invalid("the file contains no certificate in PEM form".to_owned()));
            }
        }
        Ok(Self { allowed, authorities, tls: OnceLock::new() })
    }

    /// Sends a request, and returns the head of the response. Uses the `idle` connection if there
    /// is one, and leaves a connection there if the next request can use it.
    pub(crate) async fn send(
        &self,
        endpoint: &Endpoint,
        idle: &mut Option<Connection>,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<Parts, SendError> {
        let exchange = async {
            // An endpoint can close an idle connection at any moment. That must not cost the record
            // an attempt.
            if let Some(mut connection) =
                idle.take().filter(|idle| idle.used_at.elapsed() < IDLE_MAX)
                && let Ok(response) = connection.send(request.clone()).await
            {
                return Ok((response, connection));
            }
            let mut connection = self.connect(endpoint).await?;
            Ok::<_, SendError>((connection.send(request).await?, connection))
        };
        let (response, connection) =
            timeout_at(deadline, exchange).await.map_err(|_| SendError::Timeout)??;
        let (head, body) = response.into_parts();
        if let Ok(Ok(_)) =
            timeout(BODY_TIMEOUT, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await
        {
            *idle = Some(Connection { used_at: Instant::now(), ..connection });
        }
        Ok(head)
    }

    /// Returns the response to a GET on a new connection. The caller limits the time.
    pub async fn get(
        &self,
        endpoint: &Endpoint,
        bearer: Option<&str>,
    ) -> Result<Response<Bytes>, SendError> {
        let mut request = Request::get(endpoint.target.clone()).header(HOST, &endpoint.authority);
        if let Some(token) = bearer {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Full::default()).map_err(io::Error::other)?;
        let mut connection = self.connect(endpoint).await?;
        let (head, body) = connection.send(request).await?.into_parts();
        let body =
            Limited::new(body, DOCUMENT_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, SendError> {
        let socket = self.open_socket(endpoint).await?;
        socket.set_nodelay(true)?;
        if !endpoint.is_https {
            return Connection::over(socket).await;
        }
        let name = ServerName::try_from(endpoint.host.clone()).map_err(io::Error::other)?;
        Connection::over(self.tls().connect(name, socket).await?).await
    }

    async fn open_socket(&self, endpoint: &Endpoint) -> Result<TcpStream, SendError> {
        let mut addresses = endpoint.resolve(&self.allowed).await?;
        let last = addresses.pop().expect("an endpoint has an address");
        for address in addresses {
            if let Ok(Ok(socket)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                return Ok(socket);
            }
        }
        Ok(TcpStream::connect(last).await?)
    }

    fn tls(&self) -> &TlsConnector {
        self.tls.get_or_init(|| {
            let mut authorities = self.authorities.clone();
            authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let config =
                ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
            let config = config.expect("the provider supports TLS 1.2 and 1.3");
            Arc::new(config.with_root_certificates(authorities).with_no_client_auth()).into()
        })
    }
}

impl Connection {
    async fn over(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self, SendError> {
        let (requests, task) =
            Builder::new().max_buf_size(RESPONSE_BYTES_MAX).handshake(TokioIo::new(stream)).await?;
        let close = CancellationToken::new();
        tokio::spawn(close.clone().run_until_cancelled_owned(task));
        Ok(Self { requests, used_at: Instant::now(), _task: close.drop_guard() })
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>> {
        self.requests.ready().await?;
        self.requests.send_request(request).await
    }
}
