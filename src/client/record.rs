//! Records and gaps, as consumers receive them.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use quipu_protocol::proto::v1::ConsumeGap;
use quipu_protocol::types::{DELIVER_AT, EXPIRES_AT, unix_ms};

/// A record from a partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The offset in the partition.
    pub offset: u64,
    /// The leader epoch in which the record was appended.
    pub leader_epoch: u64,
    /// The time when the leader appended the record, in milliseconds since the Unix epoch.
    pub append_time_ms: i64,
    /// The key. An absent key is not the same as an empty one.
    pub key: Option<Bytes>,
    /// The value. An absent value is not the same as an empty one.
    pub value: Option<Bytes>,
    /// The headers, in the order that the producer set them.
    pub headers: Vec<Header>,
    /// The time of the event by the producer's clock, in milliseconds since the Unix epoch.
    pub event_time_ms: Option<i64>,
}

impl Record {
    /// Returns the value of the last header with this name, unless that value is null.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.headers.iter().rfind(|header| header.name == name)?.value.as_ref()
    }
}

/// A named value of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The name.
    pub name: String,
    /// The value. A null value is not the same as an empty one.
    pub value: Option<Bytes>,
}

impl Header {
    /// Returns the header as [`ProducerRecord::headers`](crate::ProducerRecord) contains it.
    pub fn as_pair(&self) -> (&str, Option<&[u8]>) {
        (&self.name, self.value.as_deref())
    }
}

/// Returns a header that makes queues deliver the record at this time. Other readers receive it
/// immediately.
///
/// ```
/// # use quipu_client::{ProducerRecord, deliver_at};
/// # use std::time::{Duration, SystemTime};
/// let (name, value) = deliver_at(SystemTime::now() + Duration::from_secs(60));
/// let headers = [(name, Some(value.as_bytes()))];
/// let reminder =
///     ProducerRecord { value: Some(b"tea"), headers: &headers, ..ProducerRecord::default() };
/// ```
pub fn deliver_at(time: SystemTime) -> (&'static str, String) {
    (DELIVER_AT, unix_ms(time).to_string())
}

/// Returns a header that makes queues drop the record from this time on. Use it like
/// [`deliver_at`].
pub fn expires_at(time: SystemTime) -> (&'static str, String) {
    (EXPIRES_AT, unix_ms(time).to_string())
}

/// Offsets whose records were deleted before the consumer read them, or that the partition has
/// skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The first missing offset.
    pub from_offset: u64,
    /// The offset at which reading continues.
    pub to_offset: u64,
    /// True if the partition has skipped these offsets after a recovery, a failover or a
    /// restore. Records previously stored at these offsets may have been lost.
    pub is_skip: bool,
    /// True if the reader has read records that the partition lost before this skip. State that was
    /// built from those records no longer matches the log.
    pub follows_lost_records: bool,
}

impl Gap {
    pub(crate) fn new(topic: Arc<str>, partition: u32, gap: &ConsumeGap) -> Self {
        let ConsumeGap { from_offset, to_offset, is_skip, follows_lost_records, .. } = *gap;
        Self { topic, partition, from_offset, to_offset, is_skip, follows_lost_records }
    }
}
