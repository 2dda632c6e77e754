//! Limits on the connections, streams, bytes and time that clients and peers can use.
//!
//! Without these limits, one client could take the memory or the threads that all others need. The
//! table lists all budgets of a node. At its start, `server/capacity.rs` lowers the first four
//! limits, so that each of them takes at most an eighth of the memory of the process.
//!
//! | budget | limit | enforced in |
//! |---|---|---|
//! | batches that wait for their disks | `append_buffer_bytes` | the engine's `AppendBudget` |
//! | connections | [`Limits::connections_max`] | `port/accept.rs` |
//! | calls and streams | [`Limits::requests_in_flight_max`] | `calls` |
//! | memory for clients | [`Limits::client_memory_bytes`] | the next two rows |
//! | requests and unsent responses | half of the memory for clients | `stream::ClientMemory` |
//! | converted records that are not read yet | the other half | `read_buffer` |
//! | records that were loaded from the bucket | a further quarter | `api/bucket` |
//! | one object for the bucket | at most a further eighth | `bucket/upload.rs` |
//! | the index of keys | [`Limits::key_index_bytes`] | `context/key_index.rs` |
//! | threads that wait for a disk | [`Limits::cold_reads_max`] | `compute` |
//! | threads for large batches, and again for filters | [`Limits::batch_checks_max`] | `compute` |
//! | requests to webhooks | [`Limits::webhook_requests_max`] | `webhook` |
//! | bytes, connections and calls of one user | the quota of the user | `quota`, `rate` |
//! | bytes per second of one link | the rate of the link | `rate` |
//!
//! # Invariants
//! * A request names at most [`NAMED_PARTITIONS_MAX`] partitions, or those of its topic or
//!   group, so that a single request cannot monopolize a node.

pub mod allow_list;
pub mod calls;
pub mod compute;
mod erasure;
pub mod quota;
pub mod rate;
pub mod read_buffer;

use std::time::Duration;

use quipu_engine::cluster::command::TopicConfig;
use quipu_engine::storage::PAYLOAD_BYTES_MAX;
use quipu_protocol::batch;

use self::allow_list::AllowList;
pub use self::erasure::ErasureDeadline;

/// Maximum size of a response with more than one batch, in bytes.
pub(crate) const RESPONSE_BYTES_MAX: usize = 3_670_016;
/// Maximum size of a batch, in bytes, unless its topic has another one. The response with such a
/// batch fits a message.
pub const BATCH_BYTES: u32 = RESPONSE_BYTES_MAX as u32;
/// Maximum size of a record, in bytes, unless its topic has another one.
pub(crate) const RECORD_BYTES: u32 = 1 << 20;
/// The largest limits that a topic can have.
pub(crate) const BATCH_BYTES_MAX: u32 = batch::Limits::LARGEST.batch_bytes_max;
pub const RECORD_BYTES_MAX: u32 = batch::Limits::LARGEST.record_bytes_max;
/// Maximum size of a request with a batch, in bytes. As it arrives, it counts for the memory of its
/// client.
pub const PRODUCE_MESSAGE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX as usize + (1 << 20);
/// Maximum number of partitions that one request may name, unless its topic or group has more.
pub const NAMED_PARTITIONS_MAX: usize = 1_000;

/// Returns the maximum size of a record in a topic, in bytes. It grows with that of a batch.
pub(crate) fn record_bytes_max(config: &TopicConfig) -> u32 {
    let growing = RECORD_BYTES.max(config.batch_bytes_max.unwrap_or(0));
    config.record_bytes_max.unwrap_or(growing).min(RECORD_BYTES_MAX)
}

/// The limits of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of client connections. One address gets at most half of those that others
    /// leave free.
    pub connections_max: usize,
    /// Maximum number of connections from other nodes.
    pub peer_connections_max: usize,
    /// Time limit for the HTTP/2 preface of a connection.
    pub handshake_timeout: Duration,
    /// Time limit for the arrival of a unary request.
    pub body_timeout: Duration,
    /// Maximum age of a client's connection; `None` for no limit. After that its streams end, and
    /// the client reconnects.
    pub connection_age_max: Option<Duration>,
    /// Maximum time for which a client of `Consume` may process records without a commit, or leave
    /// records unread.
    pub processing_timeout: Duration,
    /// Maximum number of streams of a client connection.
    pub streams_per_connection_max: u32,
    /// Maximum number of streams of a connection from another node.
    pub peer_streams_max: u32,
    /// Maximum number of concurrent calls, including streams.
    pub requests_in_flight_max: usize,
    /// Memory for all that the node holds for clients. One half is for converted records that they
    /// have not read yet: see [`read_buffer`]. The other one is for the rest: see
    /// [`quipu_protocol::proto::stream::ClientMemory`]. Queues read ahead with a 32nd on top.
    pub client_memory_bytes: usize,
    /// Memory for the index that reads by key build.
    pub key_index_bytes: usize,
    /// Maximum number of concurrent reads that may wait for a disk.
    pub cold_reads_max: usize,
    /// Maximum number of concurrent checks of large compressed batches.
    pub batch_checks_max: usize,
    /// Maximum number of unanswered requests of one produce stream.
    pub produce_requests_max: usize,
    /// Maximum size of all unanswered batches of one produce stream, in bytes.
    pub produce_bytes_max: usize,
    /// Number of partitions of new topics, unless the request specifies it.
    pub topic_partitions: u32,
    /// The configuration of new topics, for keys that the request does not specify.
    pub topic_defaults: TopicConfig,
    /// The addresses to which this node may send the records of queues.
    pub webhook_allow: AllowList,
    /// Number of concurrent requests that the webhooks of this node share.
    pub webhook_requests_max: usize,
    /// Uploads to the bucket of the cluster.
    pub bucket: BucketConfig,
    /// The time within which deleted records leave all files.
    pub erasure: ErasureDeadline,
    /// True if the operator vouches that the disks and the bucket are encrypted.
    pub is_encrypted_at_rest: bool,
}

impl Limits {
    /// Returns the maximum number of streams on the connection of a client. It leaves room for
    /// unary calls.
    pub fn open_streams_max(&self) -> usize {
        (self.streams_per_connection_max as usize * 9).div_ceil(10)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 8_192,
            peer_connections_max: 4_096,
            handshake_timeout: Duration::from_secs(5),
            body_timeout: Duration::from_secs(10),
            is_encrypted_at_rest: false,
            connection_age_max: None,
            processing_timeout: Duration::from_secs(5 * 60),
            streams_per_connection_max: 1_000,
            peer_streams_max: 4_096,
            requests_in_flight_max: 20_000,
            client_memory_bytes: 1 << 30,
            key_index_bytes: 256 << 20,
            cold_reads_max: 16,
            batch_checks_max: 2,
            produce_requests_max: 4_096,
            produce_bytes_max: 32 << 20,
            topic_partitions: 1,
            topic_defaults: TopicConfig::default(),
            bucket: BucketConfig::default(),
            erasure: ErasureDeadline::default(),
            webhook_allow: AllowList::default(),
            webhook_requests_max: 1_024,
        }
    }
}

/// The settings `bucket.*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketConfig {
    /// The time between two uploads of the newest entries.
    pub tail_interval: Duration,
    /// The longest time for which entries wait for their object.
    pub object_interval: Duration,
    /// The use of the disk in percent above which uploaded records leave the disk.
    pub disk_used_max: u64,
}

impl Default for BucketConfig {
    fn default() -> Self {
        Self {
            tail_interval: Duration::from_secs(30),
            object_interval: Duration::from_secs(60 * 60),
            disk_used_max: 80,
        }
    }
}
