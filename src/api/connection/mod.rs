//! The connection on which an HTTP or gRPC request has arrived.
//!
//! `node/port` accepts a connection and adds a [`Connection`] to the extensions of each of its
//! requests. The protocols read the client's address, memory account and limits from there.

pub mod silence;
pub mod unread;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quipu_protocol::proto::stream::Client;
use quipu_protocol::tls::ClientCertificate;
use tokio::sync::Semaphore;

use self::silence::Silence;
use self::unread::Unread;
use crate::clients::connections::ClientEntry;
use crate::error::Refusal;
use crate::limits::quota::ConnectionSlots;

/// The port that accepted a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    /// The port for clients.
    Clients,
    /// The port for other nodes of the cluster.
    Peers,
}

/// The properties of a connection that its requests see.
#[derive(Debug, Clone)]
pub struct Connection {
    /// The reason why all calls fail, if the connection is above a limit or must use TLS.
    pub admission: Result<(), Refusal>,
    /// When the streams of the connection end. `None` for never.
    pub expires_at: Option<tokio::time::Instant>,
    /// Counts the memory that the connection uses.
    pub client: Client,
    /// Counts the bytes that no call has read. `None` for connections of nodes.
    pub unread: Option<Arc<Unread>>,
    pub silence: Silence,
    /// The address of the client.
    pub address: IpAddr,
    /// The address at which the client has reached the node, if it uses one of the `listeners`.
    pub advertised: Option<Arc<str>>,
    pub is_encrypted: bool,
    /// The certificate that the client has shown in the TLS handshake.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// Shows the connection in the list of clients.
    pub entry: Arc<ClientEntry>,
    /// Counts the connection for the quotas of its users.
    pub slots: Arc<ConnectionSlots>,
    /// The permits for calls that need no token, until the client has shown one.
    pub open_calls: Arc<Semaphore>,
    /// The permits for unread responses, until the client has shown a token.
    pub open_responses: Arc<Semaphore>,
    /// The permits for streams.
    pub open_streams: Arc<Semaphore>,
    pub is_long_distance: Arc<AtomicBool>,
}

impl Connection {
    /// Prepares the connection for large amounts of data to another data center.
    ///
    /// The usual congestion control of TCP takes each lost packet for congestion. With a round trip
    /// of 100 ms and 1 % lost packets, it sends 1 Mbit/s. BBR measures the line instead.
    pub fn set_long_distance(&self) {
        self.is_long_distance.store(true, Ordering::Relaxed);
    }
}
