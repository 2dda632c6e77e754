//! Parses times that people write.

use jiff::Timestamp;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{AmbiguousOffset, TimeZone};

use super::{Ambiguity, Unit, now_ms};

/// The time zone of a time that names none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultZone {
    /// That of this machine. Only for commands: all nodes must read a request alike.
    Local,
    /// UTC.
    Utc,
}

/// The reason why a text does not identify a time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    /// The text has another form. The caller knows what else it could be.
    #[error("use now, an age (2h), a date (2026-12-01) or a time (2026-12-01 10:00)")]
    Invalid,
    /// The unit of an age has two meanings.
    #[error(transparent)]
    Unit(#[from] Ambiguity),
    /// A change of the clocks skips or repeats the time, or the time zone is unknown.
    #[error("{0}")]
    Zone(String),
}

/// Parses `now`, an age, a date or an ISO 8601 time into milliseconds since 1970. An age may begin
/// with `-`.
///
/// # Errors
/// [`TimeError`], also for a time before 1970.
pub fn parse_time(text: &str, zone: DefaultZone) -> Result<i64, TimeError> {
    let text = text.trim();
    let age = text.strip_prefix('-').unwrap_or(text);
    let time_ms = if text.eq_ignore_ascii_case("now") {
        now_ms()
    } else if let Ok(age) = super::parse_duration(age) {
        now_ms().saturating_sub(i64::try_from(age.as_millis()).unwrap_or(i64::MAX))
    } else if let Some(ambiguity) = Unit::Milliseconds.ambiguity(age) {
        return Err(ambiguity.into());
    } else {
        parse_timestamp(text, zone)?.as_millisecond()
    };
    if time_ms < 0 { Err(TimeError::Invalid) } else { Ok(time_ms) }
}

fn parse_timestamp(text: &str, default: DefaultZone) -> Result<Timestamp, TimeError> {
    // `date`, `git` and `journalctl` put a space before the zone.
    let text = text.replace(" +", "+").replace(" -", "-").replace(" UTC", "Z");
    let pieces = Pieces::parse(&text).map_err(|_| TimeError::Invalid)?;
    let named = pieces.to_time_zone().map_err(|error| TimeError::Zone(error.to_string()))?;
    let zone = match (pieces.to_numeric_offset(), named, default) {
        (Some(offset), _, _) => TimeZone::fixed(offset),
        (None, Some(named), _) => named,
        (None, None, DefaultZone::Local) => local_zone()?,
        (None, None, DefaultZone::Utc) => TimeZone::UTC,
    };
    let Some(time) = pieces.time() else {
        // A day has one beginning, even if the clocks change at midnight.
        let start = pieces.date().to_zoned_datetime(zone).map_err(|_| TimeError::Invalid)?;
        return Ok(start.timestamp());
    };
    let time = pieces.date().to_datetime(time);
    let found = zone.to_ambiguous_timestamp(time);
    let (cause, before, after) = match found.offset() {
        AmbiguousOffset::Unambiguous { .. } => {
            return found.unambiguous().map_err(|_| TimeError::Invalid);
        }
        AmbiguousOffset::Gap { before, after } => ("does not exist", before, after),
        AmbiguousOffset::Fold { before, after } => ("is ambiguous", before, after),
    };
    let [before, after] = [before, after].map(|offset| Pieces::from(time).with_offset(offset));
    Err(TimeError::Zone(format!(
        "this time {cause} in its time zone, because daylight saving time changes the clocks \
         then; write {before} or {after}"
    )))
}

fn local_zone() -> Result<TimeZone, TimeError> {
    match (TimeZone::try_system(), std::env::var_os("TZ")) {
        (Ok(zone), _) => Ok(zone),
        // Containers often have no time zone, and their clocks show UTC.
        (Err(_), None) => Ok(TimeZone::UTC),
        (Err(_), Some(name)) => Err(TimeError::Zone(format!(
            "the time zone {name:?} in TZ is unknown; correct it, install tzdata, or add an offset \
             like +01:00 to the time"
        ))),
    }
}

/// Formats a time in the zone of this machine, with its offset, as [`parse_time`] reads it.
pub fn local_time(unix_ms: i64) -> String {
    let Ok(time) = Timestamp::from_millisecond(unix_ms) else { return "-".to_owned() };
    time.display_with_offset(TimeZone::system().to_offset(time)).to_string()
}
