//! The units of numbers in the configuration, for example `64MiB` and `10s`.

use std::time::Duration;

/// The unit of a configured number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A number without a unit.
    Things,
    /// Bytes. KiB to TiB count in powers of 1,024, and kB to TB in powers of 1,000.
    Bytes,
    /// Milliseconds.
    Milliseconds,
}

/// The binary units, the largest first.
const BINARY_UNITS: [(&str, u64); 4] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
/// The decimal units. They are accepted, but never printed.
const DECIMAL_UNITS: [(&str, u64); 6] = [
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
    ("KB", 1_000),
    ("B", 1),
];

impl Unit {
    /// Parses a number with an optional unit, for example `64MiB` or `10s`. Returns `None` if the
    /// text is invalid.
    pub fn parse(self, text: &str) -> Option<u64> {
        let is_plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        match self {
            _ if is_plain => text.parse().ok(),
            Self::Things => None,
            Self::Bytes => {
                let with = |(name, bytes): &(&str, u64)| Some((text.strip_suffix(name)?, *bytes));
                let (number, bytes) = BINARY_UNITS.iter().chain(&DECIMAL_UNITS).find_map(with)?;
                Self::Things.parse(number.trim_end())?.checked_mul(bytes)
            }
            Self::Milliseconds => {
                let duration = humantime::parse_duration(text).ok()?;
                let is_whole = duration.subsec_nanos() % 1_000_000 == 0;
                is_whole.then(|| u64::try_from(duration.as_millis()).ok())?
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
