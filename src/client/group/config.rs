//! The configuration of a group consumer.

use std::time::Duration;

pub(super) const CREDIT_BYTES_MIN: u32 = 64 << 10;
const CREDIT_BYTES_MAX: u32 = 64 << 20;
const AUTO_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// How offsets are committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Commit {
    /// The consumer commits the offsets of processed records at this interval, before it releases
    /// partitions, and when it is closed. A record is processed when the application calls
    /// [`GroupConsumer::next`](super::GroupConsumer::next) again.
    Auto(Duration),
    /// Only the application commits offsets.
    Manual,
}

/// The configuration of a [`GroupConsumer`](super::GroupConsumer).
#[derive(Debug, Clone)]
pub struct GroupConsumerConfig {
    /// The name of the group. The group must exist.
    pub group: String,
    /// The topics that this member reads. New topics are added to the group, starting from their
    /// earliest records. Default: empty, which means all topics of the group.
    pub topics: Vec<String>,
    /// An instance id, which survives restarts of the application. A member with an instance id
    /// keeps its partitions while it is disconnected for less than the session timeout. A new
    /// member with the same instance id replaces it. Default: none.
    pub instance: Option<String>,
    /// A name for this client in the descriptions of the group. Default: `quipu-rust`.
    pub client_id: String,
    /// The rack of the client. The group prefers partitions with a replica in this rack. Default:
    /// none.
    pub rack: String,
    /// The number of bytes that the server may send ahead, 64 KiB to 64 MiB. Default: 8 MiB.
    pub credit_bytes: u32,
    /// How offsets are committed. Default: automatically, every 100 ms.
    pub commit: Commit,
    /// The time limit for processing a record. If it is exceeded, the member leaves the group. It
    /// rejoins when the application calls [`GroupConsumer::next`](super::GroupConsumer::next).
    /// Default: no limit.
    ///
    /// The consumer sends heartbeats in the background, so a slow application keeps its partitions.
    /// Set a limit if the application can hang.
    pub processing_timeout: Option<Duration>,
}

impl GroupConsumerConfig {
    /// The default configuration for a group.
    pub fn new(group: impl Into<String>) -> Self {
        Self {
            group: group.into(),
            topics: Vec::new(),
            instance: None,
            client_id: "quipu-rust".to_owned(),
            rack: String::new(),
            credit_bytes: 8 << 20,
            commit: Commit::Auto(Duration::from_millis(100)),
            processing_timeout: None,
        }
    }

    pub(super) fn bounded(self) -> Self {
        let commit = match self.commit {
            Commit::Auto(interval) => Commit::Auto(interval.max(AUTO_INTERVAL_MIN)),
            Commit::Manual => Commit::Manual,
        };
        let credit_bytes = self.credit_bytes.clamp(CREDIT_BYTES_MIN, CREDIT_BYTES_MAX);
        Self { commit, credit_bytes, ..self }
    }
}
