//! Sizes of messages, frames and flow-control windows that clients and nodes agree on.
//!
//! # Invariants
//! * Raft messages are limited only by gRPC's maximum size, because a snapshot carries the whole
//!   state of a group. A lower limit could keep nodes from joining a large cluster.

/// Maximum size of a message of any service, in bytes: the default limit of the clients in all
/// languages. Only records can need more.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The header with the maximum size of a message that a client accepts, in bytes. By default, this
/// is [`MESSAGE_BYTES_MAX`].
pub const ACCEPTED_BYTES_HEADER: &str = "quipu-accepted-bytes";
/// Maximum size of a message between nodes, in bytes.
pub const PEER_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a message with Raft messages, in bytes: that of gRPC. A snapshot has the whole
/// state of a group.
pub const RAFT_MESSAGE_BYTES_MAX: usize = u32::MAX as usize;
/// HTTP/2 flow-control window of a stream, in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 flow-control window of a connection, in bytes. Streams whose messages are not read fill
/// it: only 64 of them at once can delay the other calls of the connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;
/// Maximum size of an HTTP/2 frame, in bytes.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Maximum size of a request header, in bytes.
pub const HEADER_BYTES_MAX: u32 = 16 << 10;

/// The header with which a client asks a standby to serve a call that changes nothing. Without it,
/// a client that knows both clusters of a pair could read outdated data.
pub const READ_STANDBY_HEADER: &str = "quipu-read-standby";
