//! The option `--keep`, which sets the whole retention of a topic.

use std::collections::HashMap;

use quipu_api::topic_settings::canonical_name;
use quipu_engine::cluster::command::{CLEANUP_POLICY, is_compacted, keeps_all};
use quipu_protocol::types::Unit;

use crate::connection::usage_error;

/// One value of `--keep`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    Forever,
    UntilConsumed,
    Milliseconds(u64),
    Bytes(u64),
}

impl Keep {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        const EXPECTED: &str = "use a time like 7d, a size like 10GiB, until-consumed or forever";
        match text.trim().to_ascii_lowercase().as_str() {
            "forever" => return Ok(Self::Forever),
            "until-consumed" => return Ok(Self::UntilConsumed),
            _ => {}
        }
        if Unit::Milliseconds.ambiguity(text).is_some() {
            return Err("the unit M is ambiguous: write MB, min for minutes, or months".to_owned());
        }
        if let Some(ambiguity) = Unit::Bytes.ambiguity(text) {
            return Err(ambiguity.to_string());
        }
        // A number without a unit could be a time or a size. `10m` is a time.
        let has_unit = text.contains(char::is_alphabetic);
        match (Unit::Milliseconds.parse(text), Unit::Bytes.parse(text)) {
            (Some(ms @ 1..), _) if has_unit => Ok(Self::Milliseconds(ms)),
            (None, Some(bytes @ 1..)) => Ok(Self::Bytes(bytes)),
            _ => Err(EXPECTED.to_owned()),
        }
    }
}

/// Returns the settings for the values of `--keep` and `--config`. `--keep` removes the limits
/// that it does not name, because an old size limit would otherwise cut a week short.
///
/// Exits if the options contradict each other.
pub(crate) fn settings(limits: &[Keep], config: &[(String, String)]) -> Vec<(String, String)> {
    let mut settings = config.to_vec();
    if limits.is_empty() {
        return settings;
    }
    let mut rule = "time";
    let mut time = None;
    let mut size = None;
    for limit in limits {
        let is_conflict = match *limit {
            Keep::Forever => limits.len() > 1,
            Keep::UntilConsumed => std::mem::replace(&mut rule, "consumed") != "time",
            Keep::Milliseconds(ms) => time.replace(ms).is_some(),
            Keep::Bytes(bytes) => size.replace(bytes).is_some(),
        };
        if is_conflict {
            usage_error("--keep takes forever, or at most a time, a size and until-consumed");
        }
    }
    let show = |limit: Option<u64>| limit.map_or("unlimited".to_owned(), |limit| limit.to_string());
    for (name, value) in [
        ("retention", rule.to_owned()),
        ("retention.ms", show(time)),
        ("retention.bytes", show(size)),
    ] {
        if config.iter().any(|(given, _)| canonical_name(given) == name) {
            usage_error(&format!("use either --keep or --config {name}"));
        }
        settings.push((name.to_owned(), value));
    }
    settings
}

/// Completes the sentence "The topic keeps records …" for the settings of a topic.
pub(crate) fn describe(config: &HashMap<String, String>) -> String {
    let policy = config.get(CLEANUP_POLICY);
    if keeps_all(policy) {
        return "until their key has a newer record; other limits do not apply to \
                cleanup.policy=compact"
            .to_owned();
    }
    let limit = |name: &str, unit: Unit| Some(unit.show(unit.parse(config.get(name)?)?));
    let is_consumed = config.get("retention").is_some_and(|rule| rule != "time");
    let mut parts = Vec::new();
    match (is_consumed, limit("retention.ms", Unit::Milliseconds)) {
        (true, Some(time)) => parts.push(format!("until they are consumed, and at least {time}")),
        (true, None) => parts.push("until they are consumed".to_owned()),
        (false, Some(time)) => parts.push(format!("for {time}")),
        (false, None) => {}
    }
    if let Some(size) = limit("retention.bytes", Unit::Bytes) {
        parts.push(format!("up to {size} in each partition"));
    }
    if is_compacted(policy) {
        parts.push("until their key has a newer record".to_owned());
    }
    if parts.is_empty() { "forever".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_is_set_and_described() {
        for (values, expected) in [
            ("forever", "forever"),
            ("7d", "for 7days"),
            ("1TiB", "up to 1TiB in each partition"),
            ("10m 2GiB", "for 10m, up to 2GiB in each partition"),
            ("until-consumed", "until they are consumed"),
            ("until-consumed 1h", "until they are consumed, and at least 1h"),
        ] {
            let limits: Vec<_> = values.split(' ').map(|text| Keep::parse(text).unwrap()).collect();
            assert_eq!(describe(&HashMap::from_iter(settings(&limits, &[]))), expected);
        }
        assert_eq!(Keep::parse("10GB"), Ok(Keep::Bytes(10_000_000_000)));
        for text in ["", "7", "0d", "0GiB", "week"] {
            assert!(Keep::parse(text).is_err(), "{text}");
        }
    }
}
