//! Parses positions in a topic: `earliest`, `latest`, offsets and times.

use quipu_client::{GroupStart, OffsetSpec};
use quipu_protocol::types::{DefaultZone, TimeError, local_time, parse_time, text};

use crate::output::tell;

const EXPECTED: &str = "use earliest, latest, an offset (42), now, an age (2h), a local date or \
                        time (2026-12-01 10:00) or a time with a zone (2026-12-01T10:00:00+01:00)";
const CLOCKS: &str = "; before a time, event: or append: names its clock";

/// Parses `earliest`, `latest`, an offset or a time. A time may begin with its clock and with `@`,
/// and an age with `-`.
pub(super) fn parse_start(text: &str) -> Result<OffsetSpec, String> {
    parse_start_or(text, "")
}

/// Like [`parse_start`]. `other` describes a further form, for the error.
pub(super) fn parse_start_or(text: &str, other: &str) -> Result<OffsetSpec, String> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("earliest") {
        return Ok(OffsetSpec::Earliest);
    }
    if text.eq_ignore_ascii_case("latest") {
        return Ok(OffsetSpec::Latest);
    }
    if let Ok(offset) = text.parse() {
        return Ok(OffsetSpec::Offset(offset));
    }
    let (by_clock, time): (fn(i64) -> OffsetSpec, _) = match text.split_once(':') {
        Some((clock, time)) if clock.eq_ignore_ascii_case("event") => {
            (OffsetSpec::EventTimeMs, time)
        }
        Some((clock, time)) if clock.eq_ignore_ascii_case("append") => {
            (OffsetSpec::AppendTimeMs, time)
        }
        _ => (OffsetSpec::TimeMs, text),
    };
    match parse_local_time(time.trim()) {
        Ok(time_ms) => Ok(by_clock(time_ms)),
        Err(TimeError::Invalid) => Err(format!("{EXPECTED}{other}{CLOCKS}")),
        Err(cause) => Err(cause.to_string()),
    }
}

/// Parses a time, which is local unless it names a zone, into milliseconds since 1970.
pub(super) fn parse_local_time(text: &str) -> Result<i64, TimeError> {
    parse_time(text.strip_prefix('@').unwrap_or(text), DefaultZone::Local)
}

/// Parses what [`parse_start`] does, or `group:NAME`.
pub(super) fn parse_group_start(text: &str) -> Result<GroupStart, String> {
    if let Some(group) = text.strip_prefix("group:").filter(|name| !name.is_empty()) {
        return Ok(GroupStart::Group(group.to_owned()));
    }
    parse_start_or(text, ", or the position of another group (group:NAME)").map(GroupStart::At)
}

/// Returns the time of a position, by whichever clock.
pub(super) fn time_of(spec: OffsetSpec) -> Option<i64> {
    match spec {
        OffsetSpec::TimeMs(time_ms)
        | OffsetSpec::AppendTimeMs(time_ms)
        | OffsetSpec::EventTimeMs(time_ms)
        | OffsetSpec::FutureTimeMs(time_ms)
        | OffsetSpec::FutureEventTimeMs(time_ms) => Some(time_ms),
        OffsetSpec::Earliest | OffsetSpec::Latest | OffsetSpec::Offset(_) => None,
    }
}

/// Prints how a command has understood a time, before it changes anything.
pub(super) fn announce_time(time_ms: i64) {
    tell(format!("the time is {} (in UTC, {})", local_time(time_ms), text::time(time_ms)));
}

/// The option that allows start times in the future.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Consent {
    /// Allow a time in the future, which skips all existing records
    #[arg(long)]
    allow_future: bool,
}

impl Consent {
    /// Returns the start that is sent to the server.
    pub(super) fn apply(self, start: OffsetSpec) -> OffsetSpec {
        match start {
            OffsetSpec::TimeMs(ms) | OffsetSpec::AppendTimeMs(ms) if self.allow_future => {
                OffsetSpec::FutureTimeMs(ms)
            }
            OffsetSpec::EventTimeMs(ms) if self.allow_future => OffsetSpec::FutureEventTimeMs(ms),
            start => start,
        }
    }

    /// Returns the start of a group that is sent to the server. Prints it if it is a time.
    pub(super) fn apply_to_group(self, start: GroupStart) -> GroupStart {
        if let GroupStart::At(at) = start
            && let Some(time_ms) = time_of(at)
        {
            announce_time(time_ms);
        }
        match start {
            GroupStart::At(offset) => GroupStart::At(self.apply(offset)),
            start @ GroupStart::Group(_) => start,
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::types::now_ms;

    use super::*;

    #[test]
    fn positions_are_parsed() {
        assert_eq!(parse_start("earliest"), Ok(OffsetSpec::Earliest));
        assert_eq!(parse_start("latest"), Ok(OffsetSpec::Latest));
        assert_eq!(parse_start("42"), Ok(OffsetSpec::Offset(42)));
        for text in
            ["-1", "early", "@", "@-", "@42", "yesterday", "15parsecs", "group:g", "ä+01:00"]
        {
            assert_eq!(parse_start(text).unwrap_err(), [EXPECTED, CLOCKS].concat(), "{text}");
        }
    }

    #[test]
    fn times_are_parsed_with_their_zone() {
        const NINE: i64 = 1_796_115_600_000;
        for (text, time_ms) in [
            ("2026-12-01T09:00:00Z", NINE),
            ("@2026-12-01T09:00:00Z", NINE),
            ("2026-12-01T10:00:00+01:00", NINE),
            ("2026-11-30T23:30:00.250-09:30", NINE + 250),
            ("2026-12-01 10:00 +0100", NINE),
            ("2026-12-01 09:00 UTC", NINE),
            ("2026-12-01t09:00z", NINE),
        ] {
            assert_eq!(parse_start(text), Ok(OffsetSpec::TimeMs(time_ms)), "{text}");
        }
        for text in ["2026-13-01", "2026-12-01T10:00:00+26:00", "2026-12-01T10:00:00Z+01:00"] {
            assert!(parse_start(text).is_err(), "{text}");
        }
    }

    #[test]
    fn ages_are_parsed() {
        for text in ["15m", "@15m", "@-15m", "-15m", "14m 60s"] {
            let Ok(OffsetSpec::TimeMs(time_ms)) = parse_start(text) else {
                panic!("{text} is no time")
            };
            let now_ms = now_ms();
            assert!((900_000..1_000_000).contains(&(now_ms - time_ms)), "{text}: {time_ms}");
        }
    }

    #[test]
    fn a_group_may_start_at_the_position_of_another() {
        assert_eq!(parse_group_start("group:g"), Ok(GroupStart::Group("g".into())));
        assert_eq!(parse_group_start("7"), Ok(GroupStart::At(OffsetSpec::Offset(7))));
        for text in ["group:", "g", "group"] {
            assert!(parse_group_start(text).unwrap_err().contains("(group:NAME)"), "{text}");
        }
    }
}
