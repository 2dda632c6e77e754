//! The headers with which a producer delays a record, or lets it expire.

use quipu_protocol::batch::RecordView;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{DELIVER_AT, EARLIEST_TIME_MS, EXPIRES_AT, TIME_MS_MIN, now_ms};

/// Error of a dead letter whose header has no usable time.
pub(super) const MALFORMED: &str =
    "the header deliver-at-ms or expires-at-ms is not a Unix time in milliseconds";

/// The times in the headers of a record, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Times {
    /// The time before which a queue does not deliver the record.
    pub(super) deliver_at_ms: Option<i64>,
    pub(super) expires_at_ms: Option<i64>,
    /// True if a header asks for a time that nobody can tell. The record then becomes a dead
    /// letter, because it could run too early or too late.
    pub(super) is_malformed: bool,
}

struct Malformed;

impl Times {
    pub(super) fn of(delivery: &api::Delivery) -> Self {
        delivery.record.as_ref().map_or_default(Self::of_record)
    }

    pub(super) fn of_record(record: &api::LogRecord) -> Self {
        Self::parse(&record.headers.iter().map(|header| (header.name.as_str(), header.value())))
    }

    pub(super) fn of_view(record: &RecordView<'_>) -> Self {
        Self::parse(&record.headers().map(|(name, value)| (name, value.unwrap_or_default())))
    }

    fn parse<'a>(headers: &(impl Iterator<Item = (&'a str, &'a [u8])> + Clone)) -> Self {
        let time = |wanted| match headers.clone().find(|(name, _)| *name == wanted) {
            Some((_, value)) => time_ms_in(value),
            None => Ok(None),
        };
        match (time(DELIVER_AT), time(EXPIRES_AT)) {
            (Ok(deliver_at_ms), Ok(expires_at_ms)) => Self {
                deliver_at_ms,
                // DURABILITY: such a time comes from a clock that is not set.
                expires_at_ms: expires_at_ms.filter(|at_ms| *at_ms >= EARLIEST_TIME_MS),
                is_malformed: false,
            },
            _ => Self { is_malformed: true, ..Self::default() },
        }
    }

    /// Adds the delay that a queue has for all records of a topic. The later time counts.
    pub(super) fn with_delay(self, append_time_ms: i64, delay_ms: u64) -> Self {
        if delay_ms == 0 {
            return self;
        }
        let at_ms = append_time_ms.saturating_add_unsigned(delay_ms);
        Self { deliver_at_ms: self.deliver_at_ms.max(Some(at_ms)), ..self }
    }

    /// Returns the delivery time if it is in the future.
    pub(super) fn delayed_until_ms(self) -> Option<i64> {
        self.deliver_at_ms.filter(|at_ms| *at_ms > now_ms())
    }
}

/// Returns the time in a header. An empty value, 0 and negative numbers stand for none.
fn time_ms_in(value: &[u8]) -> Result<Option<i64>, Malformed> {
    let text = str::from_utf8(value).map_err(|_| Malformed)?.trim();
    if text.is_empty() {
        return Ok(None);
    }
    // Languages with a clock in seconds give a fraction. A double holds any real time exactly.
    let number: f64 = text.parse().map_err(|_| Malformed)?;
    match number.ceil() as i64 {
        _ if number.is_nan() => Err(Malformed),
        ..=0 => Ok(None),
        1..TIME_MS_MIN => Err(Malformed),
        time_ms => Ok(Some(time_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_honored_or_malformed() {
        for name in [DELIVER_AT, EXPIRES_AT] {
            let parse = |value: &str| {
                let times = Times::parse(&[(name, value.as_bytes())].into_iter());
                (times.deliver_at_ms.or(times.expires_at_ms), times.is_malformed)
            };
            for value in ["1799186036039", "1799186036038.5", " 1.799186036039E12\n"] {
                assert_eq!(parse(value), (Some(1_799_186_036_039), false), "{value}");
            }
            for value in ["", "0", "-1"] {
                assert_eq!(parse(value), (None, false), "{value}");
            }
            for value in ["1799186036", "60000", "10m", "2027-01-05T10:00:00Z", "NaN"] {
                assert_eq!(parse(value), (None, true), "{value}");
            }
        }
    }
}
