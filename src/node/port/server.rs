//! The gRPC server of a port.
//!
//! The defaults of the gRPC libraries allow any number of streams and of half-open connections,
//! without a time limit. So this file sets every limit of a server.

use std::time::Duration;

use quipu_api::Limits;
use quipu_api::connection::Listener;
use quipu_api::connection::silence::PING_INTERVAL;
use quipu_protocol::proto::limits::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, HEADER_BYTES_MAX, STREAM_WINDOW_BYTES,
};
use tonic::transport::Server;

/// Maximum number of refused streams of one connection that the client has not closed.
const REFUSED_STREAMS_MAX: usize = 1024;
/// Maximum number of calls of one connection that were cancelled before they were processed.
/// Clients with short deadlines cancel many at once. More cancelled calls end the connection.
const RESET_STREAMS_MAX: usize = 1024;
/// Time without bytes from another node after which this node sends a ping.
const PEER_PING_INTERVAL: Duration = Duration::from_secs(20);
/// Time without bytes after which a connection is closed.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Creates a server for a port, with all limits set. With `http1`, it also accepts HTTP/1.1.
///
/// The limits of [`super::accept`] are separate.
pub(super) fn server_builder(listener: Listener, http1: bool, limits: &Limits) -> Server {
    let (streams_per_connection_max, ping_interval) = match listener {
        Listener::Clients => (limits.streams_per_connection_max, PING_INTERVAL),
        Listener::Peers => (limits.peer_streams_max, PEER_PING_INTERVAL),
    };
    let server = Server::builder()
        .max_concurrent_streams(streams_per_connection_max)
        .concurrency_limit_per_connection(streams_per_connection_max as usize)
        .load_shed(true)
        .http2_max_local_error_reset_streams(Some(REFUSED_STREAMS_MAX))
        .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(ping_interval))
        .http2_keepalive_timeout(Some(SILENCE_MAX - ping_interval))
        .http2_adaptive_window(Some(false))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .accept_http1(http1);
    match limits.connection_age_max {
        // No grace period: at its end, the server would abort calls without a status.
        Some(age) if listener == Listener::Clients => server.max_connection_age(age),
        _ => server,
    }
}
