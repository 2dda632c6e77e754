//! The protocol between nodes: Raft messages, calls about nodes and replicas, and forwarded calls
//! of clients.

mod backoff;
mod bootstrap;
mod channels;
mod client;
mod error;
mod produce_stream;
mod propose;
mod request_context;
mod service;
mod transport;

pub use tonic::transport::Channel;

pub use self::backoff::Backoff;
pub use self::bootstrap::Bootstrap;
/// Marks a request that has arrived without TLS.
#[derive(Debug, Clone, Copy)]
pub struct Unencrypted;

pub use self::channels::{
    Channels, FORWARD_HEADER, FORWARD_OFF, addressee, forward, forward_stream,
};
pub use self::client::{
    Heartbeat, NodeIdentity, PeerError, ReplicaStatus, announce, identify, inspect_replica,
    propose_at, send_bootstrap, supported_level, transfer_leadership, transfer_records,
};
pub use self::error::CallError;
pub use self::produce_stream::{ForwardStream, ResponseReceiver};
pub use self::propose::{ProposeError, Proposed, Proposer};
pub use self::request_context::{CallSource, RequestContext};
pub use self::service::PeerServer;
pub use self::transport::{PoolKind, Transport};
