//! Channels: connections to the peer ports of other nodes, opened at their first use.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu_protocol::proto::limits::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, HEADER_BYTES_MAX, PEER_MESSAGE_BYTES_MAX,
    STREAM_WINDOW_BYTES,
};
use quipu_protocol::proto::stream::{self, BytesList, DecodeMessage, EncodeMessage};
use quipu_protocol::proto::{Method, UnaryRequest};
use quipu_protocol::tls::{self, HandshakeError, NodeTls, Tls};
use quipu_protocol::types::NodeId;
use tonic::Streaming;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::client::PeerError;
use super::error::CallError;
use super::request_context::{CallSource, RequestContext};

/// The request header that controls forwarding.
pub const FORWARD_HEADER: &str = "quipu-forward";
/// The value of [`FORWARD_HEADER`] for calls that must not be forwarded.
pub const FORWARD_OFF: &str = "off";

/// Prefix of the host names of requests between nodes. The id of the receiver follows.
const NODE_HOST_PREFIX: &str = "quipu-node-";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Ping interval and timeout of channels for forwarded calls. If a leader hangs, the calls that are
/// forwarded to it fail soon.
const CALLS_KEEPALIVE: Duration = Duration::from_secs(1);
const CALLS_SILENCE_MAX: Duration = Duration::from_secs(2);

/// Connections to other nodes.
///
/// * There is one channel for each node, to the last address that was requested.
#[derive(Debug, Default)]
pub struct Channels {
    tls: Option<Arc<NodeTls>>,
    by_node: Mutex<HashMap<NodeId, (String, Channel)>>,
    /// The error of the last connection, if the other node has another cluster key.
    other_key: Mutex<Option<HandshakeError>>,
}

impl Channels {
    /// Creates channels that use TLS if it is given.
    pub fn new(tls: Option<Arc<NodeTls>>) -> Self {
        Self { tls, ..Self::default() }
    }

    /// Returns the TLS files of this node, if the cluster has a key for TLS.
    pub fn tls(&self) -> Option<&NodeTls> {
        self.tls.as_deref()
    }

    fn to_peers(&self) -> Option<&Tls> {
        self.tls().map(NodeTls::to_peers)
    }

    /// Connects to another node.
    pub(super) async fn connect(
        &self,
        endpoint: &Endpoint,
    ) -> Result<Channel, tonic::transport::Error> {
        let connected = tls::connect(endpoint, self.to_peers()).await;
        let error = connected
            .as_ref()
            .err()
            .and_then(|error| HandshakeError::below(error))
            .filter(|error| error.is_distrusted);
        if connected.is_ok() || error.is_some() {
            *self.other_key.lock().expect("no thread panics with the lock") = error;
        }
        connected
    }

    /// Returns an error if the last node that answered has another cluster key.
    pub fn check_key(&self) -> Result<(), HandshakeError> {
        self.other_key.lock().expect("no thread panics with the lock").clone().map_or(Ok(()), Err)
    }

    /// Returns the channel to a node at `address`. It connects at its first use.
    ///
    /// # Errors
    /// [`PeerError`] if the address is invalid.
    pub fn get(&self, node: NodeId, address: &str) -> Result<Channel, PeerError> {
        let mut by_node = self.by_node.lock().expect("no thread panics with the lock");
        if let Some((_, channel)) = by_node.get(&node).filter(|(current, _)| current == address) {
            return Ok(channel.clone());
        }
        let endpoint = endpoint_of(node, address)?
            .http2_keep_alive_interval(CALLS_KEEPALIVE)
            .keep_alive_timeout(CALLS_SILENCE_MAX);
        let channel = tls::connect_lazy(&endpoint, self.to_peers());
        by_node.insert(node, (address.to_owned(), channel.clone()));
        Ok(channel)
    }
}

/// Returns the endpoint for a node at `address`, without connecting.
///
/// # Errors
/// [`PeerError`] if the address is invalid.
pub(super) fn endpoint(address: &str) -> Result<Endpoint, PeerError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| PeerError(format!("invalid address of a node: {address}")))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX))
}

/// Returns the endpoint for `node` at `address`. Requests name the node. If another node has the
/// address now, it rejects them.
///
/// # Errors
/// [`PeerError`] if `address` is invalid.
pub(super) fn endpoint_of(node: NodeId, address: &str) -> Result<Endpoint, PeerError> {
    let origin = format!("http://{NODE_HOST_PREFIX}{}", node.0).parse();
    Ok(endpoint(address)?.origin(origin.expect("a number makes a host name")))
}

/// Returns the id of the node that a request is for, if it names one.
pub fn addressee(uri: &Uri) -> Option<NodeId> {
    uri.host()?.strip_prefix(NODE_HOST_PREFIX)?.parse().ok().map(NodeId)
}

/// Sends a request to another node on behalf of a call.
///
/// # Errors
/// The error of the other node, or of the connection to it.
pub async fn forward<Q: UnaryRequest>(
    mut channel: Channel,
    request: Q,
    call: RequestContext,
) -> Result<Q::Response, CallError> {
    let request = call.forwarded(BytesList::encode(request, None));
    let path = Q::METHOD.path();
    Ok(stream::call_encoded(&mut channel, path, request, PEER_MESSAGE_BYTES_MAX).await?.decode()?)
}

/// Opens a stream of responses from another node on behalf of a call.
///
/// # Errors
/// As [`forward`].
pub async fn forward_stream<Q: EncodeMessage + Send + 'static, A: DecodeMessage>(
    mut channel: Channel,
    method: Method,
    request: Q,
    source: CallSource,
) -> Result<Streaming<A>, CallError> {
    let request = source.forwarded(tokio_stream::once(Ok(request)));
    Ok(stream::call(&mut channel, method.path(), request, PEER_MESSAGE_BYTES_MAX).await?)
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::FetchRequest;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_new_address_gets_a_new_channel() {
        let channels = Channels::default();
        let address = |node| {
            let by_node = channels.by_node.lock().unwrap();
            by_node.get(&NodeId(node)).map(|(address, _)| address.clone())
        };
        channels.get(NodeId(1), "127.0.0.1:1").unwrap();
        channels.get(NodeId(1), "127.0.0.1:2").unwrap();
        channels.get(NodeId(2), "127.0.0.1:3").unwrap();
        assert_eq!(address(1).as_deref(), Some("127.0.0.1:2"));
        assert_eq!(address(2).as_deref(), Some("127.0.0.1:3"));
        assert!(channels.get(NodeId(3), "no address").is_err());
    }

    #[tokio::test]
    async fn a_call_that_could_not_connect_was_never_sent() {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let channel = Channels::default().get(NodeId(1), &port.to_string()).unwrap();
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        let error = forward(channel, FetchRequest::default(), call).await.unwrap_err();
        assert!(!error.was_sent, "{error:?}");
    }

    /// Serves a connection up to the first call, and then announces its end without processing the
    /// call.
    async fn end_connection(listener: TcpListener) {
        const HEADERS: u8 = 1;
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
        stream.read_exact(&mut [0; b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len()]).await.unwrap();
        let mut frame = [0; 9];
        while frame[3] != HEADERS {
            stream.read_exact(&mut frame).await.unwrap();
            let bytes = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]);
            stream.read_exact(&mut vec![0; bytes as usize]).await.unwrap();
        }
        let end = [
            0, 0, 8, 7, 0, 0, 0, 0, 0, /* last call */ 0, 0, 0, 0, /* reason */ 0, 0, 0,
            0,
        ];
        stream.write_all(&end).await.unwrap();
        // The client closes the connection.
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }

    #[tokio::test]
    async fn a_call_after_the_end_of_a_connection_was_never_processed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(end_connection(listener));
        let channel = Channels::default().get(NodeId(1), &address).unwrap();
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        let error = forward(channel, FetchRequest::default(), call).await.unwrap_err();
        assert!(!error.was_sent, "{error:?}");
    }
}
