//! Parses times that people write.

use std::time::{SystemTime, UNIX_EPOCH};

/// Length of `2026-12-01`.
const DATE_LEN: usize = 10;
/// Length of `+01:00`.
const ZONE_LEN: usize = 6;
const MINUTE_MS: i64 = 60_000;

/// Parses an age, a date or an RFC 3339 time into milliseconds since 1970. An age may begin with
/// `-`.
pub fn parse_time(text: &str) -> Option<i64> {
    if let Ok(age) = humantime::parse_duration(text.strip_prefix('-').unwrap_or(text)) {
        return unix_ms(SystemTime::now().checked_sub(age)?);
    }
    if text.len() == DATE_LEN {
        return unix_ms(humantime::parse_rfc3339_weak(&format!("{text}T00:00:00Z")).ok()?);
    }
    let zone = text.len().checked_sub(ZONE_LEN).and_then(|at| text.split_at_checked(at));
    let (local, ahead) = match zone.and_then(|(local, zone)| Some((local, zone_offset(zone)?))) {
        // `2026-12-01T10:00:00Z+01:00` has two time zones.
        Some((local, _)) if local.ends_with('Z') => return None,
        Some(found) => found,
        None => (text, 0),
    };
    unix_ms(humantime::parse_rfc3339_weak(local).ok()?)?.checked_sub(ahead)
}

/// Returns how far a time zone like `+01:00` is ahead of UTC, in milliseconds.
fn zone_offset(zone: &str) -> Option<i64> {
    let sign = match zone.as_bytes().first()? {
        b'+' => 1,
        b'-' => -1,
        _ => return None,
    };
    let (hours, minutes) = zone[1..].split_once(':')?;
    let number = |digits: &str, end: i64| {
        let is_number = digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_digit());
        digits.parse::<i64>().ok().filter(|number| is_number && *number < end)
    };
    Some(sign * (number(hours, 24)? * 60 + number(minutes, 60)?) * MINUTE_MS)
}

fn unix_ms(time: SystemTime) -> Option<i64> {
    i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}
