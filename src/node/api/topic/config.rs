//! Parses and formats the configuration of a topic.

use std::collections::{BTreeMap, HashMap};

use quipu_engine::cluster::command::{CLEANUP_POLICY, Topic, TopicConfig};
use quipu_protocol::types::{CollectMap as _, OrderBy as _, Unit};

use super::Config;
use crate::api::error::Error;
use crate::api::limits::{BATCH_BYTES, BATCH_BYTES_MAX, RECORD_BYTES_MAX, record_bytes_max};

const UNLIMITED: &str = "unlimited";

/// A key for compaction, with the default and the allowed values.
pub(crate) struct CompactionKey {
    pub(crate) name: &'static str,
    /// The default, as Kafka's tools know it.
    pub(crate) default: &'static str,
    expected: &'static str,
    /// Returns the value as it is stored, or `None` if it is invalid.
    parse: fn(&str) -> Option<String>,
}

/// The keys for compaction. They have Kafka's names, so that its tools can set them.
pub(crate) const COMPACTION_KEYS: [CompactionKey; 5] = [
    CompactionKey {
        name: CLEANUP_POLICY,
        default: "delete",
        expected: "delete, compact or compact,delete",
        parse: |value| {
            let is_known = |policy: &str| matches!(policy.trim(), "delete" | "compact");
            value.split(',').all(is_known).then(|| value.to_owned())
        },
    },
    CompactionKey {
        name: "min.cleanable.dirty.ratio",
        default: "0.5",
        expected: "a share from 0 to 1, like 0.5",
        parse: |value| {
            let ratio = value.parse().ok().filter(|ratio: &f64| (0.0..=1.0).contains(ratio));
            ratio.map(|ratio| ratio.to_string())
        },
    },
    CompactionKey {
        name: "min.compaction.lag.ms",
        default: "0",
        expected: MILLISECONDS,
        parse: milliseconds,
    },
    CompactionKey {
        name: "max.compaction.lag.ms",
        default: "9223372036854775807",
        expected: MILLISECONDS,
        parse: milliseconds,
    },
    CompactionKey {
        name: "delete.retention.ms",
        default: "86400000",
        expected: MILLISECONDS,
        parse: milliseconds,
    },
];
const MILLISECONDS: &str = "milliseconds, or a time like 12h or 7days";

fn milliseconds(value: &str) -> Option<String> {
    Unit::Milliseconds.parse(value).map(|ms| ms.to_string())
}

/// Kafka's keys that have no effect here. They are stored for Kafka's tools, which would otherwise set them
/// again and again.
const KAFKA_KEYS: [&str; 25] = [
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.type",
    "compression.zstd.level",
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "index.interval.bytes",
    "local.retention.bytes",
    "local.retention.ms",
    "message.downconversion.enable",
    "message.format.version",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    "min.insync.replicas",
    "preallocate",
    "remote.log.copy.disable",
    "remote.log.delete.on.disable",
    "remote.storage.enable",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
    "unclean.leader.election.enable",
];
/// The beginning of the keys with the attributes and tags of SQS queues. They have no effect here, either.
pub(crate) const SQS_PREFIX: &str = "sqs.";

/// Returns the name of the queue that a `RedrivePolicy` of SQS names.
pub(crate) fn dead_letter_queue_in(policy: &str) -> Option<String> {
    let policy: serde_json::Value = serde_json::from_str(policy).ok()?;
    policy["deadLetterTargetArn"].as_str()?.rsplit(':').next().map(str::to_owned)
}
/// Maximum length of the value of such a key, and of its name.
const STORED_BYTES_MAX: usize = 1_024;
/// Maximum number of such keys of a topic.
const STORED_MAX: usize = 100;

/// A configuration key with its parser and its formatter.
struct Key {
    name: &'static str,
    expected: &'static str,
    /// Returns false if the value is invalid.
    set: fn(&mut TopicConfig, &str) -> bool,
    show: fn(&TopicConfig) -> String,
}

const KEYS: [Key; 6] = [
    Key {
        name: "durability",
        expected: "fsync or memory",
        set: |config, value| {
            config.is_memory = value == "memory";
            matches!(value, "fsync" | "memory")
        },
        show: |config| if config.is_memory { "memory" } else { "fsync" }.to_owned(),
    },
    Key {
        name: "retention",
        expected: "time or consumed",
        set: |config, value| {
            config.is_kept_until_consumed = value == "consumed";
            matches!(value, "time" | "consumed")
        },
        show: |config| if config.is_kept_until_consumed { "consumed" } else { "time" }.to_owned(),
    },
    Key {
        name: "retention_ms",
        expected: "milliseconds, at least 1, or a time like 12h or 7days, or unlimited",
        set: |config, value| set_limit(&mut config.retention_ms, Unit::Milliseconds, value),
        show: |config| show_limit(config.retention_ms),
    },
    Key {
        name: "retention_bytes",
        expected: "bytes, at least 1, or KiB, MiB or GiB like 512MiB, or unlimited",
        set: |config, value| set_limit(&mut config.retention_bytes, Unit::Bytes, value),
        show: |config| show_limit(config.retention_bytes),
    },
    Key {
        name: "record_bytes_max",
        expected: "bytes, 1 to 16777216, or KiB or MiB like 64KiB",
        set: |config, value| set_size(&mut config.record_bytes_max, value, RECORD_BYTES_MAX),
        show: |config| record_bytes_max(config).to_string(),
    },
    Key {
        name: "batch_bytes_max",
        expected: "bytes, 1 to 16777216, or KiB or MiB like 2MiB",
        set: |config, value| set_size(&mut config.batch_bytes_max, value, BATCH_BYTES_MAX),
        show: |config| config.batch_bytes_max.unwrap_or(BATCH_BYTES).to_string(),
    },
];

fn set_limit(limit: &mut Option<u64>, unit: Unit, value: &str) -> bool {
    let number = unit.parse(value).filter(|number| *number > 0);
    *limit = number;
    number.is_some() || value == UNLIMITED
}

fn show_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| UNLIMITED.to_owned(), |limit| limit.to_string())
}

fn set_size(size: &mut Option<u32>, value: &str, max: u32) -> bool {
    let number = Unit::Bytes.parse(value).and_then(|number| u32::try_from(number).ok());
    *size = number.filter(|number| (1..=max).contains(number));
    size.is_some()
}

fn key(name: &str) -> Result<&'static Key, Error> {
    KEYS.iter().find(|key| key.name == name).ok_or_else(|| Error::InvalidConfig {
        key: name.to_owned(),
        expected: {
            let own = KEYS.iter().map(|key| key.name);
            let known: Vec<_> = own.chain(COMPACTION_KEYS.iter().map(|key| key.name)).collect();
            format!("one of {}", known.join(", "))
        },
    })
}

/// Applies `values` to `config`.
///
/// # Errors
/// [`Error::InvalidConfig`] for the first key, by name, that is unknown or has an invalid value.
pub(crate) fn parse(
    values: &HashMap<String, String>,
    mut config: TopicConfig,
) -> Result<TopicConfig, Error> {
    let mut values: Vec<_> = values.iter().collect();
    values.order_by(Ord::cmp);
    for (name, value) in values {
        let expected = if let Some(key) = compaction_key(name) {
            (key.parse)(value).is_none().then_some(key.expected)
        } else if is_stored_key(name) {
            let is_long = value.len().max(name.len()) > STORED_BYTES_MAX;
            is_long.then_some("at most 1,024 bytes, like its name")
        } else {
            let key = key(name)?;
            (!(key.set)(&mut config, value)).then_some(key.expected)
        };
        if let Some(expected) = expected {
            let expected = format!("{expected}; found {value:?}");
            return Err(Error::InvalidConfig { key: name.clone(), expected });
        }
    }
    Ok(config)
}

fn compaction_key(name: &str) -> Option<&'static CompactionKey> {
    COMPACTION_KEYS.iter().find(|key| key.name == name)
}

/// Resets keys to their values in `defaults`.
///
/// # Errors
/// [`Error::InvalidConfig`] for an unknown key.
pub(crate) fn reset(
    mut config: TopicConfig,
    names: &[String],
    defaults: &TopicConfig,
) -> Result<TopicConfig, Error> {
    for name in names.iter().filter(|name| !is_stored_key(name)) {
        let key = key(name)?;
        let is_set = (key.set)(&mut config, &(key.show)(defaults));
        assert!(is_set, "the default of {name} is valid");
    }
    Ok(config)
}

/// Returns true for a key that is only stored, for clients and for compaction.
fn is_stored_key(name: &str) -> bool {
    let is_known = KAFKA_KEYS.contains(&name) || compaction_key(name).is_some();
    is_known || name.starts_with(SQS_PREFIX)
}

/// Returns the valid ones of these keys, for [`Topic::kafka_config`].
pub(crate) fn stored_keys(values: &HashMap<String, String>) -> BTreeMap<String, String> {
    let stored = |(name, value): (&String, &String)| {
        let value = match compaction_key(name) {
            Some(key) => (key.parse)(value)?,
            None => value.clone(),
        };
        Some((name.clone(), value))
    };
    values.iter().filter(|(name, _)| is_stored_key(name)).filter_map(stored).collect_map()
}

/// Fails if a topic has too many such keys.
pub(crate) fn check_stored(keys: &BTreeMap<String, String>) -> Result<(), Error> {
    if keys.len() <= STORED_MAX {
        return Ok(());
    }
    let expected = format!("at most {STORED_MAX} keys that only clients read");
    Err(Error::InvalidConfig { key: format!("{SQS_PREFIX}*"), expected })
}

/// Returns the complete configuration of a topic.
pub(crate) fn show(topic: &Topic) -> Config {
    let own = KEYS.iter().map(|key| (key.name.to_owned(), (key.show)(&topic.config)));
    own.chain(topic.kafka_config.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, &str)]) -> HashMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_formatted_configuration_can_be_parsed() {
        let set = values(&[
            ("durability", "memory"),
            ("retention_ms", "60000"),
            ("record_bytes_max", "1000"),
        ]);
        let config = parse(&set, TopicConfig::default()).unwrap();
        assert!(config.is_memory && config.retention_ms == Some(60_000));
        let kafka_config = BTreeMap::from([("segment.ms".to_owned(), "1".to_owned())]);
        let topic = Topic { config, kafka_config: kafka_config.clone(), ..Topic::default() };
        let shown = show(&topic);
        assert_eq!(
            parse(&shown, TopicConfig::default()).unwrap(),
            TopicConfig { batch_bytes_max: Some(BATCH_BYTES), ..config }
        );
        assert_eq!(stored_keys(&shown), kafka_config);
        let defaults = TopicConfig { retention_ms: Some(5), ..TopicConfig::default() };
        let reset = reset(config, &["retention_ms".to_owned()], &defaults).unwrap();
        assert_eq!(reset.retention_ms, Some(5));
    }

    #[test]
    fn a_value_may_have_a_unit() {
        let set = values(&[
            ("retention_ms", "1h 30m"),
            ("retention_bytes", "16MiB"),
            ("record_bytes_max", "64KiB"),
        ]);
        let config = parse(&set, TopicConfig::default()).unwrap();
        assert_eq!(config.retention_ms, Some(90 * 60_000));
        assert_eq!(config.retention_bytes, Some(16 << 20));
        assert_eq!(config.record_bytes_max, Some(64 << 10));
    }

    #[test]
    fn the_rules_of_compaction_are_stored_as_kafka_writes_them() {
        let set = values(&[
            ("cleanup.policy", "compact,delete"),
            ("min.cleanable.dirty.ratio", "0.10"),
            ("delete.retention.ms", "12h"),
        ]);
        parse(&set, TopicConfig::default()).unwrap();
        let stored: Vec<_> = stored_keys(&set).into_values().collect();
        assert_eq!(stored, ["compact,delete", "43200000", "0.1"]);
        for key in COMPACTION_KEYS {
            assert_eq!((key.parse)(key.default).as_deref(), Some(key.default), "{}", key.name);
        }
    }

    #[test]
    fn unknown_keys_and_bad_values_are_refused() {
        let bad = [
            ("retention", "1"),
            ("retentions", "1"),
            ("retention_ms", "0"),
            ("retention_ms", "-1"),
            ("retention_bytes", "much"),
            ("retention_bytes", "0MiB"),
            ("retention_bytes", "99999999999999999999GiB"),
            ("record_bytes_max", "17MiB"),
            ("retention_ms", "16MiB"),
            ("durability", "paper"),
            ("record_bytes_max", "16777217"),
            ("batch_bytes_max", "0"),
            ("segment.size", "1"),
            ("segment.ms", &"1".repeat(1_025)),
            ("cleanup.policy", "keep"),
            ("cleanup.policy", ""),
            ("cleanup.policy", "compact,"),
            ("min.cleanable.dirty.ratio", "1.5"),
            ("min.cleanable.dirty.ratio", "NaN"),
            ("min.compaction.lag.ms", "-1"),
            ("max.compaction.lag.ms", "soon"),
            ("delete.retention.ms", ""),
        ];
        for pair in bad {
            let error = parse(&values(&[pair]), TopicConfig::default()).unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { key, .. } if key == pair.0));
        }
    }
}
