//! Formats numbers, times and lists for people, and makes the text of clients safe to show.

use std::borrow::Cow;
use std::time::{Duration, UNIX_EPOCH};

/// The year 10000 in milliseconds since 1970, the first time that RFC 3339 cannot express.
const TIME_END_MS: u64 = 253_402_300_800_000;

/// Formats a duration, in whole seconds from one second on.
pub fn duration(ms: u64) -> String {
    let ms = if ms < 1000 { ms } else { ms / 1000 * 1000 };
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

/// Formats a number with its noun, like `2 entries`.
pub fn count(number: u64, noun: &str) -> String {
    let plural = match noun.strip_suffix('y') {
        _ if number == 1 => noun.to_owned(),
        Some(stem) => format!("{stem}ies"),
        None => format!("{noun}s"),
    };
    format!("{number} {plural}")
}

/// Formats a number of bytes, like `1.5 KiB`.
pub fn bytes(number: u64) -> String {
    bytesize::ByteSize(number).display().iec().to_string()
}

/// Formats a time as RFC 3339, in UTC with milliseconds, or as `-` if it lies outside of the years
/// 1970 to 9999.
pub fn time(unix_ms: i64) -> String {
    match u64::try_from(unix_ms) {
        Ok(ms) if ms < TIME_END_MS => {
            let time = UNIX_EPOCH + Duration::from_millis(ms);
            humantime::format_rfc3339_millis(time).to_string()
        }
        _ => "-".to_owned(),
    }
}

/// Formats ids as `node 1` or `nodes 1, 2 and 3`.
pub fn node_names(ids: &[u64]) -> String {
    match ids {
        [] => "no node".to_owned(),
        [id] => format!("node {id}"),
        [first @ .., last] => {
            let first: Vec<String> = first.iter().map(u64::to_string).collect();
            format!("nodes {} and {last}", first.join(", "))
        }
    }
}

/// Returns true for a character that controls a terminal, breaks a line, or reorders the text
/// around it.
pub fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns a text as one line that cannot control a terminal, with escapes like `\n` and `\u{1b}`.
/// Backslashes stay as they are, so a second call changes nothing.
pub fn printable(text: &str) -> Cow<'_, str> {
    replace(text, is_unprintable, |c| c.escape_default().to_string())
}

/// Returns JSON with the same meaning that cannot control a terminal. JSON itself requires escapes
/// only for the characters below the space.
pub fn printable_json(json: &str) -> Cow<'_, str> {
    replace(json, |c| c > ' ' && is_unprintable(c), |c| format!("\\u{:04x}", u32::from(c)))
}

fn replace(text: &str, is_replaced: fn(char) -> bool, escape: fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(is_replaced) {
        return text.into();
    }
    let mut replaced = String::with_capacity(text.len());
    for c in text.chars() {
        if is_replaced(c) { replaced += &escape(c) } else { replaced.push(c) }
    }
    replaced.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_as_rfc_3339() {
        assert_eq!(time(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(time(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(time(1_735_689_599_999), "2024-12-31T23:59:59.999Z");
        assert_eq!(time(TIME_END_MS as i64 - 1), "9999-12-31T23:59:59.999Z");
        for unknown in [i64::MIN, -1, TIME_END_MS as i64, i64::MAX] {
            assert_eq!(time(unknown), "-");
        }
    }

    #[test]
    fn bytes_and_counts_are_formatted() {
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(64 << 20), "64.0 MiB");
        assert_eq!(count(1, "entry"), "1 entry");
        assert_eq!(count(0, "entry"), "0 entries");
        assert_eq!(count(2, "log"), "2 logs");
    }
}
