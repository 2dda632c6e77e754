//! Converts between values of the API and of the server.
//!
//! # Invariants
//! * Names are validated before they are stored, and text from a client never becomes part of a
//!   file name, so clients cannot reach files outside the data directory.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use prost::Message as _;
use quipu_engine::raft;
use quipu_engine::storage::Entry;
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, NAME_BYTES_MAX, now_ms};
use uuid::Uuid;

use quipu_engine::cluster::command::{INTERNAL_PREFIX, SET_ASIDE_PREFIX};

use super::error::Error;
/// Prefixes of names that are reserved for the server.
const RESERVED_PREFIXES: [&str; 2] = [INTERNAL_PREFIX, SET_ASIDE_PREFIX];

/// Checks a name that a user has chosen.
///
/// # Errors
/// [`Error::InvalidName`].
pub fn check_name(name: &str) -> Result<(), Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let is_good = name.bytes().all(is_allowed) && !matches!(name, "." | "..");
    check(name, is_good)
}

/// Returns true for the topics that a cluster creates for itself. Clients cannot use them.
pub fn is_internal(topic: &str) -> bool {
    topic.starts_with(INTERNAL_PREFIX)
}

/// Checks the name of a group that a Kafka client has chosen. Metrics and log lines can show it.
///
/// # Errors
/// [`Error::InvalidName`].
pub fn check_group_name(name: &str) -> Result<(), Error> {
    check(name, !name.contains(|c: char| c.is_control() || matches!(c, '"' | '\\')))
}

fn check(name: &str, is_good: bool) -> Result<(), Error> {
    let is_reserved = RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    if is_good && !is_reserved && (1..=NAME_BYTES_MAX).contains(&name.len()) {
        Ok(())
    } else {
        Err(Error::InvalidName(name.chars().take(NAME_BYTES_MAX).collect()))
    }
}

/// Parses the optional topic id of a request.
///
/// # Errors
/// [`Error::InvalidField`].
pub(crate) fn topic_id(text: &str) -> Result<Option<Uuid>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    Uuid::try_parse(text).map(Some).map_err(|_| Error::field("topic_id", "a UUID"))
}

/// Converts the durability of a stored batch for the API.
pub(crate) fn durability(durability: raft::Durability) -> api::Durability {
    match durability {
        raft::Durability::Fsync => api::Durability::Fsync,
        raft::Durability::Memory => api::Durability::Memory,
    }
}

/// Converts a log entry with records for readers.
pub(crate) fn stored_batch(entry: Entry) -> api::StoredBatch {
    let header = entry.header;
    // Clients that do not know compacted batches would compute wrong offsets for their records.
    let (batch, compacted) = if header.is_compacted() {
        (Bytes::new(), entry.payload)
    } else {
        (entry.payload, Bytes::new())
    };
    api::StoredBatch {
        base_offset: header.base_offset,
        record_count: header.record_count,
        append_time_ms: header.append_time_ms,
        leader_epoch: header.term,
        crc: header.payload_crc,
        batch,
        compacted,
    }
}

/// Returns the size of a batch within the message that carries it, in bytes.
pub(crate) fn encoded_bytes(batch: &api::StoredBatch) -> usize {
    let len = batch.encoded_len();
    // The tag and the length of the field.
    1 + prost::encoding::encoded_len_varint(len as u64) + len
}

/// A position in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetSpec {
    /// The first record that still exists.
    Earliest,
    /// The end of the records that consumers can read: the high watermark, which stops at the
    /// first record of an open transaction. Kafka calls it the last stable offset.
    Readable,
    /// The end of all acknowledged records, including those behind an open transaction.
    Acknowledged,
    /// The record with this offset.
    Offset(u64),
    /// The first record with this time or a later one.
    Time(i64, Clock),
    /// The end of the records before this time. Later than [`Self::Time`] if the log passes this
    /// time twice, for example because a clock was set back.
    EndTime(i64, Clock),
}

/// One of the two times of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clock {
    /// The time at which the leader appended the record.
    Append,
    /// The time that its producer gave it, or else its append time.
    Event,
    /// The append time, for a caller that may have meant the other one.
    Unnamed,
}

impl OffsetSpec {
    /// Returns true for a time whose caller has not named the clock.
    pub(crate) fn lacks_clock(self) -> bool {
        matches!(self, Self::Time(_, Clock::Unnamed) | Self::EndTime(_, Clock::Unnamed))
    }
}

impl From<OffsetSpec> for api::OffsetSpec {
    /// Converts a position for another node, which does not check again for a time in the future.
    fn from(spec: OffsetSpec) -> Self {
        use api::LogBoundary;
        use api::offset_spec::Spec;
        let spec = match spec {
            OffsetSpec::Earliest => Spec::Boundary(LogBoundary::Earliest.into()),
            // A response has both ends.
            OffsetSpec::Readable | OffsetSpec::Acknowledged => {
                Spec::Boundary(LogBoundary::Latest.into())
            }
            OffsetSpec::Offset(offset) => Spec::Offset(offset),
            OffsetSpec::Time(time_ms, Clock::Event) => Spec::EventTimeMs(time_ms),
            OffsetSpec::EndTime(time_ms, Clock::Event) => Spec::EndEventTimeMs(time_ms),
            // Nodes of every version know these two, and compare no clocks for another node.
            OffsetSpec::Time(time_ms, _) => Spec::TimeMs(time_ms),
            OffsetSpec::EndTime(time_ms, _) => Spec::EndTimeMs(time_ms),
        };
        Self { spec: Some(spec), allow_future_time: true }
    }
}

/// Rejects a start time in the future: it would skip all existing records.
///
/// # Errors
/// [`Error::InvalidField`].
pub(crate) fn check_time(time_ms: i64, allow_future: bool) -> Result<i64, Error> {
    let now_ms = now_ms();
    if allow_future || time_ms <= now_ms.saturating_add(CLOCK_TOLERANCE_MS) {
        return Ok(time_ms);
    }
    let now = UNIX_EPOCH + Duration::from_millis(now_ms.unsigned_abs());
    let now = humantime::format_rfc3339_seconds(now);
    let expected = format!(
        "at most {now}, the server's time: a later start would skip all existing records; to do \
         that, start at `latest`"
    );
    Err(Error::field("time_ms", expected))
}

/// Returns the position that the field `field` of a request specifies.
///
/// # Errors
/// [`Error::InvalidField`] if it is missing, only valid for groups, or a time in the future.
pub(crate) fn parse_offset_spec(
    field: &'static str,
    given: Option<api::OffsetSpec>,
) -> Result<OffsetSpec, Error> {
    use api::LogBoundary;
    use api::offset_spec::Spec;
    let expected = || Error::field(field, "a boundary, an offset or a time");
    let given = given.ok_or_else(expected)?;
    let checked = |time_ms| check_time(time_ms, given.allow_future_time);
    match given.spec.ok_or_else(expected)? {
        Spec::Boundary(boundary) => match LogBoundary::try_from(boundary) {
            Ok(LogBoundary::Earliest) => Ok(OffsetSpec::Earliest),
            Ok(LogBoundary::Latest) => Ok(OffsetSpec::Readable),
            Ok(LogBoundary::Unspecified) | Err(_) => Err(expected()),
        },
        Spec::Offset(offset) => Ok(OffsetSpec::Offset(offset)),
        Spec::TimeMs(ms) => Ok(OffsetSpec::Time(checked(ms)?, Clock::Unnamed)),
        Spec::AppendTimeMs(ms) => Ok(OffsetSpec::Time(checked(ms)?, Clock::Append)),
        Spec::EventTimeMs(ms) => Ok(OffsetSpec::Time(checked(ms)?, Clock::Event)),
        Spec::EndTimeMs(ms) => Ok(OffsetSpec::EndTime(checked(ms)?, Clock::Unnamed)),
        Spec::EndEventTimeMs(ms) => Ok(OffsetSpec::EndTime(ms, Clock::Event)),
        Spec::Group(_) => Err(expected()),
    }
}

/// Parses a filter. Returns `None` for the empty text, which selects all records.
pub fn parse_filter(text: &str) -> Result<Option<Filter>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    match text.parse::<Filter>() {
        Ok(filter) => Ok(Some(filter)),
        Err(error) => {
            Err(Error::field("filter", format!("a condition like region = 'eu'; {error}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_plain() {
        for good in ["a", "A.b_c-9", "...", "__debezium", "CON", "a.", &"x".repeat(249)] {
            assert!(check_name(good).is_ok(), "{good:?}");
        }
        let long = "x".repeat(250);
        for bad in
            ["", ".", "..", "../x", "/etc/x", "a b", "a\0", "ä", "__quipu_x", "__diverged.t", &long]
        {
            assert!(matches!(check_name(bad), Err(Error::InvalidName(_))), "{bad:?}");
        }
    }

    #[test]
    fn kafka_clients_choose_names_of_groups_more_freely() {
        for good in ["orders: billing, v2", "über/uns", "."] {
            assert!(check_group_name(good).is_ok(), "{good:?}");
        }
        for bad in ["", "a\nb", "a\u{1b}[1m", "a\"} 1", "a\\", "__quipu_x", &"x".repeat(250)] {
            assert!(matches!(check_group_name(bad), Err(Error::InvalidName(_))), "{bad:?}");
        }
    }

    #[test]
    fn an_id_is_a_uuid_or_absent() {
        assert!(topic_id("").unwrap().is_none());
        assert!(topic_id("67e55044-10b1-426f-9247-bb680e5fe0c8").unwrap().is_some());
        assert!(topic_id("../../x").is_err());
    }

    #[test]
    fn a_batch_is_measured_as_it_is_encoded() {
        for len in [0, 1, 127, 128, 70_000] {
            let batch = api::StoredBatch {
                base_offset: u64::MAX,
                batch: Bytes::from(vec![0; len]),
                ..api::StoredBatch::default()
            };
            let alone = api::FetchResponse { batches: vec![batch.clone()], ..Default::default() };
            assert_eq!(encoded_bytes(&batch), alone.encoded_len());
        }
    }

    #[test]
    fn an_offset_spec_is_required() {
        use api::offset_spec::Spec;
        let of = |spec| {
            parse_offset_spec("start", Some(api::OffsetSpec { spec, allow_future_time: false }))
        };
        assert_eq!(of(Some(Spec::Offset(7))).unwrap(), OffsetSpec::Offset(7));
        assert_eq!(
            parse_offset_spec("start", Some(OffsetSpec::Earliest.into())).unwrap(),
            OffsetSpec::Earliest
        );
        assert!(of(Some(Spec::Boundary(0))).is_err());
        assert!(of(Some(Spec::Boundary(9))).is_err());
        assert!(of(Some(Spec::Group("g".into()))).is_err());
        assert!(of(None).is_err());
        assert!(parse_offset_spec("start", None).is_err());
    }

    #[test]
    fn a_time_in_the_future_needs_a_flag() {
        let now_ms = now_ms();
        assert!(check_time(now_ms + CLOCK_TOLERANCE_MS / 2, false).is_ok());
        assert!(check_time(i64::MIN, false).is_ok());
        for future_ms in [now_ms + 2 * CLOCK_TOLERANCE_MS, i64::MAX] {
            let Err(error) = check_time(future_ms, false) else {
                panic!("{future_ms} is accepted")
            };
            assert!(error.to_string().starts_with("time_ms must be at most 20"), "{error}");
            assert_eq!(check_time(future_ms, true).unwrap(), future_ms);
        }
    }
}
