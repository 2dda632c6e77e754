//! The units of numbers in the configuration, for example `64MiB` and `10s`.

use std::time::Duration;

use bytesize::ByteSize;

/// The unit of a configured number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A number without a unit.
    Things,
    /// Bytes. `GiB` and `Gi` count in powers of 1,024, and `GB` and `G` in powers of 1,000.
    Bytes,
    /// Milliseconds.
    Milliseconds,
}

/// A unit whose meaning depends on its letter case, so that either reading can be a mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Ambiguity {
    /// `1M` as a duration.
    #[error("the unit M is ambiguous: write min for minutes, or months")]
    MinutesOrMonths,
    /// `1Mb` as a size.
    #[error("a unit like Mb is ambiguous, because it can mean bits: write MB or MiB for bytes")]
    BitsOrBytes,
}

/// The binary units, the largest first.
const BINARY_UNITS: [(&str, u64); 4] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

impl Unit {
    /// Parses a number with an optional unit, for example `64MiB` or `10s`. Returns `None` if the
    /// text is invalid.
    pub fn parse(self, text: &str) -> Option<u64> {
        let text = text.trim();
        let is_plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        match self {
            _ if is_plain => text.parse().ok(),
            Self::Things => None,
            Self::Bytes => parse_size(text).ok(),
            Self::Milliseconds => {
                let duration = parse_duration(text).ok()?;
                let is_whole = duration.subsec_nanos() % 1_000_000 == 0;
                is_whole.then(|| u64::try_from(duration.as_millis()).ok())?
            }
        }
    }

    /// Returns the reason if [`Self::parse`] refuses a text because it has two meanings.
    pub fn ambiguity(self, text: &str) -> Option<Ambiguity> {
        let mut units = text.split(|c: char| !c.is_alphabetic());
        let is_bits =
            |unit: &str| matches!(unit.as_bytes(), [b'A'..=b'Z', b'b'] | [b'A'..=b'Z', b'i', b'b']);
        match self {
            Self::Things => None,
            Self::Bytes => units.any(is_bits).then_some(Ambiguity::BitsOrBytes),
            Self::Milliseconds => {
                units.any(|unit| unit == "M").then_some(Ambiguity::MinutesOrMonths)
            }
        }
    }

    /// Formats a number in the largest unit that divides it.
    pub fn show(self, number: u64) -> String {
        let fits = |(_, bytes): &&(&str, u64)| number >= *bytes && number.is_multiple_of(*bytes);
        match self {
            Self::Bytes => {
                let found = BINARY_UNITS.iter().find(fits);
                found
                    .map_or(number.to_string(), |(name, bytes)| format!("{}{name}", number / bytes))
            }
            Self::Milliseconds => {
                let text = humantime::format_duration(Duration::from_millis(number)).to_string();
                text.replace(' ', "")
            }
            Self::Things => number.to_string(),
        }
    }

    /// Describes the valid texts for numbers from `min` to `max`.
    pub fn allowed(self, min: u64, max: u64) -> String {
        let what = match self {
            Self::Things => "a whole number",
            Self::Bytes => "a number of bytes, or of KiB, MiB or GiB like 64MiB,",
            Self::Milliseconds => "a number of milliseconds, or a time like 250ms, 10s or 1h,",
        };
        format!("{what} from {} to {}", self.show(min), self.show(max))
    }
}

/// Parses a duration like `90s`, `1.5h` or `1H 30min`.
///
/// # Errors
/// The reason, for the user.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if let Some(ambiguity) = Unit::Milliseconds.ambiguity(text) {
        return Err(ambiguity.to_string());
    }
    humantime::parse_duration(&text.trim().to_lowercase()).map_err(|error| error.to_string())
}

/// Parses a size like `4096`, `10G`, `1.5GB` or `64 MiB` into bytes.
///
/// # Errors
/// The reason, for the user.
pub fn parse_size(text: &str) -> Result<u64, String> {
    if let Some(ambiguity) = Unit::Bytes.ambiguity(text) {
        return Err(ambiguity.to_string());
    }
    // The library would read `1.000` as one byte, and a size that is too large as the largest.
    let has_prefix = text.contains(|c: char| c.is_alphabetic() && !matches!(c, 'b' | 'B'));
    match text.trim().parse() {
        Ok(ByteSize(bytes)) if bytes < u64::MAX && (has_prefix || !text.contains('.')) => Ok(bytes),
        _ => Err("use a size like 4096, 1.5GB or 20MiB".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::text;

    #[test]
    fn printed_sizes_and_durations_are_read_again() {
        for number in [0, 1, 1_023, 1_536, 64 << 20, 3 << 40] {
            assert_eq!(Unit::Bytes.parse(&Unit::Bytes.show(number)), Some(number));
            assert_eq!(Unit::Bytes.parse(&text::bytes(number)), Some(number));
        }
        for ms in [0, 250, 90_000, 86_400_000, 45 * 86_400_000, 400 * 86_400_000] {
            assert_eq!(Unit::Milliseconds.parse(&Unit::Milliseconds.show(ms)), Some(ms));
            assert_eq!(Unit::Milliseconds.parse(&text::duration(ms)), Some(ms));
        }
    }
}
