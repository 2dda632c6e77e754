//! The side of a connection that opens it.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};
use tower::Service;

use super::pem;
use super::{HTTP2, Stream, TlsError, provider};

/// Time limit for an endpoint that has none.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The certificate authorities that a client trusts. With them, it connects only with TLS. A cheap
/// clone.
#[derive(Clone)]
pub struct Tls {
    /// Replaced when a node reads changed files.
    pub(super) config: Arc<RwLock<Arc<ClientConfig>>>,
    /// The name in the server's certificate, if it is not the host of the address.
    pub(super) name: Option<ServerName<'static>>,
    /// Connects without TLS if the server does not use it.
    pub(super) is_optional: bool,
    /// True if anyone can get a certificate that the client trusts.
    #[doc(hidden)]
    pub trusts_public: bool,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("is_optional", &self.is_optional).finish_non_exhaustive()
    }
}

impl Tls {
    /// Trusts the certificate authorities in a PEM file, for example the `ca.crt` of a cluster.
    ///
    /// # Errors
    /// [`TlsError`] if `pem` contains no certificate, or a damaged one.
    pub fn with_authorities(pem: &[u8]) -> Result<Self, TlsError> {
        roots(pem).map(Self::with_roots)
    }

    /// Trusts the certificate authorities of the operating system.
    ///
    /// # Errors
    /// [`TlsError`] if there are none.
    pub fn with_system_authorities() -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            let text = "the operating system has no certificate authorities; name a file instead";
            return Err(TlsError(text.to_owned()));
        }
        Ok(Self { trusts_public: true, ..Self::with_roots(roots) })
    }

    /// Logs in with a client certificate. `chain` and `key` are the contents of PEM files.
    ///
    /// # Errors
    /// [`TlsError`] if the certificate or the key is damaged, or if they do not belong together.
    pub fn with_client_certificate(self, chain: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let certified = certified(("the certificate", chain), ("the key", key))?;
        let mut config = ClientConfig::clone(&self.config());
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
        // A resumed session would keep the certificate of an earlier configuration.
        config.resumption = Resumption::default();
        Ok(Self { config: Self::new(config).config, ..self })
    }

    fn with_roots(roots: RootCertStore) -> Self {
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider supports TLS 1.3");
        Self::new(config.with_root_certificates(roots).with_no_client_auth())
    }

    pub(super) fn new(mut config: ClientConfig) -> Self {
        config.alpn_protocols = vec![HTTP2.to_vec()];
        let config = Arc::new(RwLock::new(Arc::new(config)));
        Self { config, name: None, is_optional: false, trusts_public: false }
    }

    /// Connects to `address`, `HOST:PORT`, to find out why requests fail.
    ///
    /// # Errors
    /// [`HandshakeError`]. Other errors have another cause, and are not returned.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub async fn check(&self, address: &str, timeout: Duration) -> Result<(), HandshakeError> {
        let Ok(uri) = format!("http://{address}").parse() else { return Ok(()) };
        match Connector::new(self.clone(), timeout).call(uri).await {
            Ok(_) => Ok(()),
            Err(error) => error.downcast().map_or(Ok(()), |error| Err(*error)),
        }
    }

    fn config(&self) -> Arc<ClientConfig> {
        self.config.read().expect("no thread panics with the lock").clone()
    }
}

/// Reads the certificate authorities in a PEM file.
pub(super) fn roots(file: &[u8]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in pem::blocks(file).map_err(|error| TlsError(error.to_string()))? {
        roots.add(certificate).map_err(|error| TlsError(error.to_string()))?;
    }
    if roots.is_empty() {
        return Err(TlsError("the file contains no certificate in PEM form".to_owned()));
    }
    Ok(roots)
}

/// Reads a certificate chain and its key. Each argument has a name for errors, and the content of a
/// PEM file.
pub(super) fn certified(
    (chain_name, chain): (&str, &[u8]),
    (key_name, key): (&str, &[u8]),
) -> Result<CertifiedKey, TlsError> {
    let invalid = |name, error| TlsError(format!("{name} is not valid: {error}"));
    let chain = pem::blocks::<CertificateDer<'_>>(chain);
    let chain = chain.map_err(|error| invalid(chain_name, error))?;
    if chain.is_empty() {
        return Err(TlsError(format!("{chain_name} contains no certificate in PEM form")));
    }
    let keys = pem::blocks::<PrivateKeyDer<'_>>(key).map_err(|error| invalid(key_name, error))?;
    let Some(key) = keys.into_iter().next() else {
        return Err(TlsError(format!(
            "{key_name} contains no unencrypted private key in PEM form"
        )));
    };
    CertifiedKey::from_der(chain, key, &provider())
        .map_err(|error| TlsError(format!("{chain_name} and {key_name} do not fit: {error}")))
}

/// The TLS handshake with a server failed. No request was sent.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub struct HandshakeError {
    text: String,
    /// The server has a certificate that the client does not trust, so retries are useless.
    pub is_distrusted: bool,
}

impl HandshakeError {
    /// Returns the handshake error that has caused another one, if there is one.
    #[cfg(feature = "server")]
    pub fn below(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        let mut causes = std::iter::successors(Some(error), |error| error.source());
        causes.find_map(|error| error.downcast_ref().cloned())
    }

    fn new(server: &str, is_peer: bool, error: &io::Error) -> Self {
        use rustls::Error;
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
        let is_distrusted = matches!(cause, Some(Error::InvalidCertificate(_)));
        let text = match cause {
            Some(Error::InvalidCertificate(_)) if is_peer => {
                format!("{server} has another cluster key: copy cluster.key from a running node")
            }
            Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                format!(
                    "the certificate of {server} is not from an authority that the client trusts"
                )
            }
            Some(Error::InvalidCertificate(error)) => {
                format!("the certificate of {server} is not valid: {error}")
            }
            Some(Error::InvalidMessage(_)) => format!("{server} does not use TLS"),
            Some(error) => format!("the TLS handshake with {server} failed: {error}"),
            None => format!("{server} closed the connection during the TLS handshake"),
        };
        Self { text, is_distrusted }
    }
}

/// Returns true if the server closed the connection, or answered without TLS.
fn is_plaintext(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, None | Some(rustls::Error::InvalidMessage(_)))
}

/// Opens TLS connections for a gRPC channel.
#[derive(Debug, Clone)]
pub(super) struct Connector {
    tcp: HttpConnector,
    tls: Tls,
    timeout: Duration,
}

impl Connector {
    /// Creates a connector. Each connection has `timeout` for TCP and TLS together.
    pub(super) fn new(tls: Tls, timeout: Duration) -> Self {
        Self { tcp: tcp_connector(), tls, timeout }
    }

    async fn connect(mut self, uri: Uri) -> Result<Stream, BoxError> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = match self.tls.name.clone() {
            Some(name) => name,
            None => ServerName::try_from(host)?,
        };
        let server = uri.authority().map_or_default(ToString::to_string);
        let tcp: TcpStream = self.tcp.call(uri.clone()).await?.into_inner();
        match TlsConnector::from(self.tls.config()).connect(name, tcp).await {
            Ok(stream) => Ok(Either::Right(Box::new(stream.into()))),
            Err(error) if self.tls.is_optional && is_plaintext(&error) => {
                Ok(Either::Left(self.tcp.call(uri).await?.into_inner()))
            }
            Err(error) => {
                // Only nodes have the same name in all certificates.
                let is_peer = self.tls.name.is_some();
                Err(HandshakeError::new(&server, is_peer, &error).into())
            }
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let timeout = connector.timeout;
            match tokio::time::timeout(timeout, connector.connect(uri)).await {
                Ok(stream) => Ok(TokioIo::new(stream?)),
                Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            }
        })
    }
}

pub(super) fn tcp_connector() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp
}

/// Opens a gRPC channel, with TLS if `tls` is given.
///
/// # Errors
/// That of the first connection.
pub async fn connect(
    endpoint: &Endpoint,
    tls: Option<&Tls>,
) -> Result<Channel, tonic::transport::Error> {
    let Some(tls) = tls else { return endpoint.connect().await };
    let (connector, endpoint) = connector(endpoint, tls);
    endpoint.connect_with_connector(connector).await
}

/// Creates a gRPC channel that connects at its first use, with TLS if `tls` is given.
pub fn connect_lazy(endpoint: &Endpoint, tls: Option<&Tls>) -> Channel {
    let Some(tls) = tls else { return endpoint.connect_lazy() };
    let (connector, endpoint) = connector(endpoint, tls);
    endpoint.connect_with_connector_lazy(connector)
}

/// Returns a connector with the time limit of `endpoint`. The endpoint gets a longer one, because
/// its error would not tell that no request was sent.
fn connector(endpoint: &Endpoint, tls: &Tls) -> (Connector, Endpoint) {
    let timeout = endpoint.get_connect_timeout().unwrap_or(CONNECT_TIMEOUT);
    (Connector::new(tls.clone(), timeout), endpoint.clone().connect_timeout(timeout * 2))
}
