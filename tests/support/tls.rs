//! TLS files and secrets for tests. If the variable `QUIPU_TEST_TLS` is set, all test nodes require
//! TLS and a token, and the clients of this module have them.

use std::cell::Cell;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use quipu::client::{Client, ClientConfig, Tls, Token};
use quipu::proto::v1::OriginAccess;
use quipu::tls::{TlsConfig, TlsMode, connect_lazy, create};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};
use tonic::{Request, Status};

use crate::wait_for;

/// Part of every token in tests. No log, metric or error may contain it.
pub const SECRET: &str = "5ec4e75ec4e75ec4";

/// Creates a token with a known part.
pub fn token(user: &str) -> Token {
    let random = Token::random(user);
    let end = &random.reveal()[random.reveal().len() - SECRET.len()..];
    Token::parse(&format!("quipu_{user}_{SECRET}{end}")).expect("it has the form of a token")
}

/// Fails if a text contains a token or a key of a test.
#[track_caller]
pub fn expect_no_secret(text: &str) {
    let secret = text.lines().find(|line| line.contains(SECRET) || line.contains("PRIVATE KEY"));
    assert_eq!(secret, None, "a node or a command has revealed a secret");
}

/// Creates the files of a cluster in `root/name`, and returns the configuration of its nodes.
pub fn files(root: &Path, name: &str) -> TlsConfig {
    let dir = root.join(name);
    fs::create_dir_all(&dir).expect("the directory is writable");
    // Another test process can use the same directory.
    if !dir.join("admin.token").exists() {
        let token = token("admin");
        fs::write(dir.join("admin.token"), token.reveal()).expect("the directory is writable");
    }
    create(&dir).expect("the directory is writable");
    TlsConfig { dir: Some(dir), ..TlsConfig::default() }
}

/// Returns the content of a file of a cluster.
pub fn read(tls: &TlsConfig, name: &str) -> String {
    let dir = tls.dir.as_ref().expect("the cluster uses TLS");
    fs::read_to_string(dir.join(name)).expect("the file exists")
}

/// Replaces a file of a cluster.
pub fn write(tls: &TlsConfig, name: &str, text: &str) {
    fs::write(tls.dir.as_ref().unwrap().join(name), text).unwrap();
}

/// Waits until new connections to a node have a certificate that a client with `tls` trusts.
pub async fn wait_for_certificate(address: SocketAddr, tls: &Tls, token: &Token) {
    let config = ClientConfig {
        tls: Some(tls.clone()),
        token: Some(token.clone()),
        timeout: Duration::from_secs(5),
        ..ClientConfig::new([address.to_string()])
    };
    wait_for("the new certificate", async || {
        Client::new(config.clone()).unwrap().list_topics("").await.ok()
    })
    .await;
}

pub fn authorities(tls: &TlsConfig) -> Tls {
    Tls::with_authorities(read(tls, "ca.crt").as_bytes()).expect("it has a certificate")
}

/// Returns the token that may do everything.
pub fn admin_token(tls: &TlsConfig) -> Token {
    Token::parse(&read(tls, "admin.token")).expect("it has a token")
}

/// The files of test nodes, with the access to them.
struct Access {
    files: TlsConfig,
    tls: Tls,
    token: Token,
}

fn created() -> &'static Access {
    static ACCESS: OnceLock<Access> = OnceLock::new();
    ACCESS.get_or_init(|| {
        let files = files(&crate::cache_dir("tls"), "nodes");
        Access { tls: authorities(&files), token: admin_token(&files), files }
    })
}

thread_local! {
    static IS_REQUIRED_BY_TEST: Cell<bool> = const { Cell::new(false) };
}

/// Has the effect of `QUIPU_TEST_TLS` for the nodes and clients that the thread of a test creates.
pub fn require() {
    IS_REQUIRED_BY_TEST.set(true);
}

/// Returns the access to nodes that need it.
fn access() -> Option<&'static Access> {
    (IS_REQUIRED_BY_TEST.get() || std::env::var_os("QUIPU_TEST_TLS").is_some()).then(created)
}

/// Returns true if test nodes require TLS and a token.
pub fn is_required() -> bool {
    access().is_some()
}

/// Returns the TLS configuration of test nodes. Without the variable, it has no files.
pub fn of_nodes() -> TlsConfig {
    access().map_or_default(|access| access.files.clone())
}

/// Returns the TLS configuration of test nodes that also have clients without TLS.
pub fn optional() -> TlsConfig {
    TlsConfig { mode: TlsMode::Optional, ..created().files.clone() }
}

/// Returns the configuration of a client that may do everything.
pub fn client_config(servers: impl IntoIterator<Item = impl Into<String>>) -> ClientConfig {
    let tls = access().map(|access| access.tls.clone());
    let token = access().map(|access| access.token.clone());
    ClientConfig { tls, token, ..ClientConfig::new(servers) }
}

/// Returns the access for links between test clusters.
pub fn origin_access() -> Option<OriginAccess> {
    let Access { files, token, .. } = access()?;
    Some(OriginAccess { ca: read(files, "ca.crt"), token: token.reveal().to_owned() })
}

/// A connection for generated clients that may do everything.
pub type Channel =
    InterceptedService<transport::Channel, fn(Request<()>) -> Result<Request<()>, Status>>;

/// Returns a channel that connects at its first use.
pub fn channel(address: impl Display) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    InterceptedService::new(connect_lazy(&endpoint, access().map(|access| &access.tls)), add_token)
}

/// Connects to a node.
pub async fn connect(endpoint: &Endpoint) -> Result<Channel, transport::Error> {
    let channel = quipu::tls::connect(endpoint, access().map(|access| &access.tls)).await?;
    Ok(InterceptedService::new(channel, add_token))
}

/// A connection with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for T {}

/// Connects to the client port of a test node, with TLS if test nodes require it.
pub async fn open(address: SocketAddr) -> io::Result<Box<dyn Stream>> {
    if let Some(access) = access() {
        return Ok(Box::new(connect_stream(address, &access.files).await?));
    }
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// Returns the token that may do everything, if test nodes require one.
pub fn required_token() -> Option<&'static Token> {
    access().map(|access| &access.token)
}

/// Opens a TLS connection to a node, for a test that controls each byte. `files` are those of the
/// cluster.
pub async fn connect_stream(
    address: SocketAddr,
    files: &TlsConfig,
) -> io::Result<TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(read(files, "ca.crt").as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider);
    let config = config.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let tcp = TcpStream::connect(address).await?;
    TlsConnector::from(Arc::new(config)).connect(ServerName::from(address.ip()), tcp).await
}

#[allow(clippy::result_large_err, clippy::unnecessary_wraps, reason = "tonic needs this type")]
fn add_token(mut request: Request<()>) -> Result<Request<()>, Status> {
    if let Some(Access { token, .. }) = access() {
        let value = format!("Bearer {}", token.reveal()).parse().expect("a token is ASCII");
        request.metadata_mut().insert("authorization", value);
    }
    Ok(request)
}
