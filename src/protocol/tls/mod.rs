//! TLS between clients and nodes, and between nodes, and the tokens of users.
//!
//! * [`Tls`] is the side that connects. It trusts certificate authorities.
//! * [`NodeTls`] is a node. All nodes of a cluster have the same key, the cluster key. It signs the
//!   certificates that a node issues to itself, in memory, when it starts.
//! * Connections use TLS 1.3, unless a node allows TLS 1.2 for clients. Nodes use HTTP/2 only, and
//!   clients also HTTP/1.1.
//!
//! Other modules do not name the TLS library.

#[cfg(feature = "server")]
mod certificate;
#[cfg(feature = "server")]
mod clients;
mod connect;
#[cfg(feature = "server")]
mod files;
mod keepalive;
#[cfg(feature = "server")]
mod node;
pub mod pem;
mod scram;
mod token;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use tokio::net::TcpStream;
use tokio_util::either::Either;

#[cfg(feature = "server")]
pub use self::certificate::ClientCertificate;
pub use self::connect::{HandshakeError, Tls, connect, connect_lazy};
#[cfg(feature = "server")]
pub use self::files::{ADMIN, Created, create};
pub use self::keepalive::{KeepaliveConnector, Watched};
#[cfg(feature = "server")]
pub use self::node::{NodeTls, TlsConfig, TlsMode};
pub use self::scram::Scram;
pub use self::token::{Token, TokenHash, bare_token, is_jwt, token_id, user_of};

/// A TCP connection, with or without TLS.
pub type Stream = Either<TcpStream, Box<tokio_rustls::TlsStream<TcpStream>>>;

/// The protocol that both sides select in the handshake.
const HTTP2: &[u8] = b"h2";
/// The protocol of clients without HTTP/2.
#[cfg(feature = "server")]
const HTTP1: &[u8] = b"http/1.1";

/// Certificates or keys that cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub String);

/// Returns the TCP connection below.
#[cfg(feature = "server")]
pub fn tcp(stream: &Stream) -> &TcpStream {
    match stream {
        Either::Left(tcp) => tcp,
        Either::Right(tls) => tls.get_ref().0,
    }
}

/// Returns the cryptography of all connections. The default of the library prefers a key exchange
/// that takes five times as long.
fn provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1];
    Arc::new(CryptoProvider { kx_groups, ..default_provider() })
}
