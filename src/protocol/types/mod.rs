//! Types that all layers use.
//!
//! Offsets, indices, terms and positions are plain `u64`. The name of a variable specifies the
//! kind, for example `base_offset`, `last_index` or `position`.
//!
//! # Invariants
//! * Producer ids are unique across clusters, and only the issuing cluster raises a producer's
//!   epoch. Otherwise, a new batch could be mistaken for a retry.
//! * Producer ids increase with the clock, so that metadata restored from a backup does not reissue
//!   them.

pub mod input;
mod level;
pub mod secret;
#[cfg(feature = "server")]
pub mod shell;
pub mod text;
#[cfg(feature = "server")]
mod time;
mod trace_context;
mod unit;

use std::fmt;
use std::time::SystemTime;

use prost::Message;
use uuid::Uuid;

pub use self::level::Level;
#[cfg(feature = "server")]
pub use self::time::{DefaultZone, TimeError, local_time, parse_time};
pub use self::trace_context::{InvalidTraceparent, TRACEPARENT, TraceContext};
pub use self::unit::{Ambiguity, Unit, parse_duration, parse_size};

/// 2026-01-01, in milliseconds since 1970. No record is older. A clock that shows an earlier time
/// is wrong.
pub const EARLIEST_TIME_MS: i64 = 1_767_225_600_000;

/// The largest difference between two synchronized clocks, in milliseconds.
pub const CLOCK_TOLERANCE_MS: i64 = 10_000;

/// Maximum length of the name of a topic, group, link or user, in bytes.
pub const NAME_BYTES_MAX: usize = 249;

/// Header with the time before which a queue does not deliver a record: milliseconds since 1970, as
/// decimal text.
pub const DELIVER_AT: &str = "deliver-at-ms";
/// Header with the time from which on a queue drops a record instead of delivering it, in the
/// format of [`DELIVER_AT`].
pub const EXPIRES_AT: &str = "expires-at-ms";
/// The lowest number that a header can mean as a time in milliseconds. Smaller ones would be before
/// 1973, so they are seconds or durations.
pub const TIME_MS_MIN: i64 = 100_000_000_000;

/// Returns a time in milliseconds since 1970, or 0 for an earlier time.
pub fn unix_ms(time: SystemTime) -> i64 {
    let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the wall clock in milliseconds since 1970.
pub fn now_ms() -> i64 {
    unix_ms(SystemTime::now())
}

/// An id of 128 bits in replicated state and in the journal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct Id {
    /// Upper half.
    #[prost(fixed64, tag = "1")]
    pub high: u64,
    /// Lower half.
    #[prost(fixed64, tag = "2")]
    pub low: u64,
}

impl From<Uuid> for Id {
    fn from(id: Uuid) -> Self {
        let (high, low) = id.as_u64_pair();
        Self { high, low }
    }
}

impl From<LogId> for Id {
    fn from(log: LogId) -> Self {
        log.0.into()
    }
}

impl From<ClusterId> for Id {
    fn from(cluster: ClusterId) -> Self {
        cluster.0.into()
    }
}

impl Id {
    /// Returns the id as a UUID.
    pub fn uuid(self) -> Uuid {
        Uuid::from_u64_pair(self.high, self.low)
    }
}

/// The id of a partition log. It is never reused, not even after the log is deleted.
///
/// Files and directories are named after this id and not after user input.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogId(pub Uuid);

impl LogId {
    /// The id of no log. Journal entries about the whole data directory use it.
    pub const NIL: Self = Self(Uuid::nil());

    /// Returns the id in a message from another node.
    pub fn of(id: Option<Id>) -> Self {
        Self(id.unwrap_or_default().uuid())
    }

    /// Parses an id from the text form that directory names use.
    ///
    /// Returns `None` if the text differs from the output of [`fmt::Display`].
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(Uuid::try_parse(text).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.hyphenated().fmt(f)
    }
}

impl fmt::Debug for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl serde::Serialize for LogId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The id of a cluster. It is assigned once, when the cluster is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId(pub Uuid);

impl ClusterId {
    /// Bits of a producer id that count the producers of a cluster. 23 more bits identify the
    /// cluster, because producers can continue in another one.
    const PRODUCER_BITS: u32 = 40;

    /// Returns the first producer id of the cluster.
    pub fn first_producer_id(self) -> u64 {
        let (high, low) = self.0.as_u64_pair();
        let hash = (high ^ low).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (1 + Self::PRODUCER_BITS);
        hash << Self::PRODUCER_BITS | 1
    }

    /// Returns the lowest producer id that the cluster may issue at `time_ms`, in milliseconds
    /// since 1970. It rises by 250 per second from 2026 on. A wrong clock can use up half of the
    /// ids at most.
    ///
    /// DURABILITY: metadata from a backup does not know the ids that were issued later, but a
    /// partition can. It would take a batch of a new producer with such an id for a retry, and
    /// acknowledge it without storing it.
    pub fn lowest_producer_id(self, time_ms: i64) -> u64 {
        const START_MS: i64 = 1_767_225_600_000;
        const MS_PER_ID: u64 = 4;
        let elapsed_ms = u64::try_from(time_ms.saturating_sub(START_MS)).unwrap_or(0);
        self.first_producer_id() + (elapsed_ms / MS_PER_ID).min(1 << (Self::PRODUCER_BITS - 1))
    }

    /// Returns true if the cluster has created this producer id.
    pub fn has_created(self, producer_id: u64) -> bool {
        producer_id >> Self::PRODUCER_BITS == self.first_producer_id() >> Self::PRODUCER_BITS
    }
}

/// The id of a node in its cluster, from 1 to [`NodeId::MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The highest node id.
    pub const MAX: u64 = (1 << REPLICA_NODE_BITS) - 1;
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

const REPLICA_NODE_BITS: u32 = 20;

/// The id of one replica of a partition. It is never reused.
///
/// A replica that lost its disk must get a new id. With the old id it could vote twice in one term.
/// Other replicas would also assume that it still has the entries it acknowledged. Therefore the id
/// contains an incarnation number.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReplicaId(pub u64);

impl ReplicaId {
    /// Creates the id of a replica on `node`.
    ///
    /// # Panics
    /// If the node id is 0 or if a part is too large.
    pub fn new(node: NodeId, incarnation: u64) -> Self {
        assert!((1..=NodeId::MAX).contains(&node.0), "node id {node} is out of range");
        assert!(incarnation < 1 << (64 - REPLICA_NODE_BITS), "{incarnation} is out of range");
        Self(incarnation << REPLICA_NODE_BITS | node.0)
    }

    /// Returns the node of the replica.
    pub fn node(self) -> NodeId {
        NodeId(self.0 & NodeId::MAX)
    }

    /// Returns the incarnation number.
    pub fn incarnation(self) -> u64 {
        self.0 >> REPLICA_NODE_BITS
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.node(), self.incarnation())
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The highest sequence number of a producer's records. 0 comes next, as in Kafka.
pub const SEQUENCE_MAX: u32 = (1 << 31) - 1;

/// Returns the sequence number that comes `records` after `sequence`.
pub fn sequence_after(sequence: u32, records: u32) -> u32 {
    sequence.wrapping_add(records) & SEQUENCE_MAX
}

/// Returns the number of records from the sequence number `from` up to `to`. More than half of all
/// numbers mean that `to` is the earlier one.
pub fn sequence_distance(from: u32, to: u32) -> u32 {
    to.wrapping_sub(from) & SEQUENCE_MAX
}

/// Returns true if the sequence number `number` is `start` or comes later.
pub fn is_sequence_from(number: u32, start: u32) -> bool {
    sequence_distance(start, number) <= SEQUENCE_MAX / 2
}

/// Returns the first bytes of a text, at most `bytes_max`, without a part of a character.
pub fn first_bytes(text: &str, bytes_max: usize) -> &str {
    let end = (0..=bytes_max.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or(0)]
}
