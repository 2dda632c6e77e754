//! The settings of a topic. A new setting is one more row in [`SETTINGS`].
//!
//! All protocols, the help of `quipu topic` and the manual use this table. A request can have
//! underscores in place of the dots. Responses always have [`Setting::name`].

mod kafka;

use std::collections::{BTreeMap, HashMap};

use quipu_engine::cluster::CompactionRules;
use quipu_engine::cluster::command::{CLEANUP_POLICY, Topic, TopicConfig, is_compacted};
use quipu_protocol::types::{Level, Unit};

use self::kafka::Durability;
pub use self::kafka::MIN_IN_SYNC;
use crate::Error;
use crate::limits::{BATCH_BYTES, BATCH_BYTES_MAX, RECORD_BYTES_MAX, record_bytes_max};

/// A setting of topics.
#[derive(Debug)]
pub struct Setting {
    /// The name in responses.
    pub name: &'static str,
    /// True if Kafka has a setting of this name. Kafka clients see only those.
    pub is_in_kafka: bool,
    /// The effect of the setting.
    pub help: &'static str,
    /// The allowed values.
    pub allowed: &'static str,
    storage: Storage,
}

/// The place of a setting in the metadata. Prefer `Text`, unless each request reads the setting.
#[derive(Debug)]
enum Storage {
    /// A field of [`TopicConfig`].
    Field {
        /// Returns false if the value is invalid.
        set: fn(&mut TopicConfig, &str) -> bool,
        /// Returns the value in effect, also if the field is unset.
        show: fn(&TopicConfig) -> String,
        /// Copies the field from the defaults of the server, in which it may be unset.
        reset: fn(&mut TopicConfig, &TopicConfig),
    },
    /// An entry of [`Topic::settings`]. `parse` returns the text to store, if the value is valid.
    Text { parse: fn(&str) -> Option<String>, default: fn() -> String },
}

/// All settings that have an effect.
///
/// Nodes of an earlier version would ignore a new setting, and their links would refuse it. So a
/// new setting may be set only after an upgrade is finalized: see "Versions" in
/// `src/docs/internals/storage-format.md`.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "durability",
        is_in_kafka: false,
        help: "Acknowledge records after a sync to disk, or from memory. Cannot be changed later",
        allowed: "fsync or memory",
        storage: Storage::Field {
            set: |config, value| {
                config.is_memory = value == "memory";
                matches!(value, "fsync" | "memory")
            },
            show: |config| if config.is_memory { "memory" } else { "fsync" }.to_owned(),
            reset: |config, defaults| config.is_memory = defaults.is_memory,
        },
    },
    Setting {
        name: "retention",
        is_in_kafka: false,
        help: "Delete records by their age (time), or only after all groups have consumed them. A \
               topic without groups keeps its records (consumed) or deletes them (subscribed)",
        allowed: "time, consumed or subscribed",
        storage: Storage::Field {
            set: |config, value| {
                config.is_kept_until_consumed = value != "time";
                config.needs_subscribers = value == "subscribed";
                matches!(value, "time" | "consumed" | "subscribed")
            },
            show: |config| match config {
                TopicConfig { needs_subscribers: true, .. } => "subscribed".to_owned(),
                TopicConfig { is_kept_until_consumed: true, .. } => "consumed".to_owned(),
                _ => "time".to_owned(),
            },
            reset: |config, defaults| {
                config.is_kept_until_consumed = defaults.is_kept_until_consumed;
                config.needs_subscribers = defaults.needs_subscribers;
            },
        },
    },
    Setting {
        name: "retention.ms",
        is_in_kafka: true,
        help: "How long records are kept, unless a queue has not finished them. With \
               retention=consumed, the minimum time",
        allowed: "milliseconds, at least 1, or a time like 12h or 7days, or unlimited",
        storage: Storage::Field {
            set: |config, value| set_limit(&mut config.retention_ms, Unit::Milliseconds, value),
            show: |config| show_limit(config.retention_ms),
            reset: |config, defaults| config.retention_ms = defaults.retention_ms,
        },
    },
    Setting {
        name: "retention.bytes",
        is_in_kafka: true,
        help: "Size above which a partition deletes its oldest records, even unread ones",
        allowed: "bytes, at least 1, or KiB, MiB or GiB like 512MiB, or unlimited",
        storage: Storage::Field {
            set: |config, value| set_limit(&mut config.retention_bytes, Unit::Bytes, value),
            show: |config| show_limit(config.retention_bytes),
            reset: |config, defaults| config.retention_bytes = defaults.retention_bytes,
        },
    },
    Setting {
        name: "max.record.bytes",
        is_in_kafka: false,
        help: "Maximum size of a record. If unset, setting max.message.bytes above 1MiB raises it",
        allowed: "bytes, 1 to 16777216, or KiB or MiB like 64KiB",
        storage: Storage::Field {
            set: |config, value| set_size(&mut config.record_bytes_max, value, RECORD_BYTES_MAX),
            show: |config| record_bytes_max(config).to_string(),
            reset: |config, defaults| config.record_bytes_max = defaults.record_bytes_max,
        },
    },
    Setting {
        name: "max.message.bytes",
        is_in_kafka: true,
        help: "Maximum size of a record batch",
        allowed: "bytes, 1 to 16777216, or KiB or MiB like 2MiB",
        storage: Storage::Field {
            set: |config, value| set_size(&mut config.batch_bytes_max, value, BATCH_BYTES_MAX),
            show: |config| config.batch_bytes_max.unwrap_or(BATCH_BYTES).to_string(),
            reset: |config, defaults| config.batch_bytes_max = defaults.batch_bytes_max,
        },
    },
    Setting {
        name: CLEANUP_POLICY,
        is_in_kafka: true,
        help: "Apply the retention limits (delete), keep the latest record of each key (compact)",
        allowed: "delete, compact or compact,delete",
        storage: Storage::Text {
            parse: |value| {
                let is_known = |policy: &str| matches!(policy.trim(), "delete" | "compact");
                value.split(',').all(is_known).then(|| value.to_owned())
            },
            default: || "delete".to_owned(),
        },
    },
    Setting {
        name: CompactionRules::DIRTY_RATIO,
        is_in_kafka: true,
        help: "Compaction begins when this fraction of a partition is uncompacted",
        allowed: "a share from 0 to 1, like 0.5",
        storage: Storage::Text {
            parse: |value| {
                let ratio = value.parse().ok().filter(|ratio: &f64| (0.0..=1.0).contains(ratio));
                ratio.map(|ratio| ratio.to_string())
            },
            default: || CompactionRules::DEFAULT.dirty_ratio.to_string(),
        },
    },
    Setting::time(
        CompactionRules::LAG_MIN,
        "Minimum age of a record before compaction removes it",
        || CompactionRules::DEFAULT.lag_min_ms.to_string(),
    ),
    Setting::time(
        CompactionRules::LAG_MAX,
        "Age at which a record will trigger compaction",
        || CompactionRules::DEFAULT.lag_max_ms.to_string(),
    ),
    Setting::time(
        CompactionRules::DELETE_RETENTION,
        "Minimum time for which tombstones are retained",
        || CompactionRules::DEFAULT.delete_retention_ms.to_string(),
    ),
    Setting {
        name: REMOTE_STORAGE,
        is_in_kafka: true,
        help: "Upload the records, if the cluster has a bucket",
        allowed: "true or false",
        storage: Storage::Text {
            parse: |value| matches!(value, "true" | "false").then(|| value.to_owned()),
            default: || "true".to_owned(),
        },
    },
    Setting {
        name: LOCAL_RETENTION_MS,
        is_in_kafka: true,
        help: "Time after which uploaded records are evicted from disk",
        allowed: "milliseconds, a time like 12h, or -2 while the disks have space",
        storage: Storage::Text {
            parse: |value| local_limit(Unit::Milliseconds, value),
            default: || "-2".to_owned(),
        },
    },
    Setting {
        name: LOCAL_RETENTION_BYTES,
        is_in_kafka: true,
        help: "Size of a replica above which uploaded records are evicted from disk",
        allowed: "bytes, a size like 10GiB, or -2 while the disks have space",
        storage: Storage::Text {
            parse: |value| local_limit(Unit::Bytes, value),
            default: || "-2".to_owned(),
        },
    },
    Setting {
        name: COMPRESSION_TYPE,
        is_in_kafka: true,
        help: "Codec for Kafka consumers; uncompressed also stops nodes from compressing",
        allowed: "producer, uncompressed, gzip, snappy, lz4 or zstd",
        storage: Storage::Text {
            parse: |value| {
                matches!(value, "producer" | "uncompressed" | "gzip" | "snappy" | "lz4" | "zstd")
                    .then(|| value.to_owned())
            },
            default: || "producer".to_owned(),
        },
    },
    Setting {
        name: TIMESTAMP_TYPE,
        is_in_kafka: true,
        help: "Keep the timestamps of producers, or replace them with the append time",
        allowed: "CreateTime or LogAppendTime",
        storage: Storage::Text {
            parse: |value| {
                let mut known = ["CreateTime", "LogAppendTime"].into_iter();
                known.find(|name| name.eq_ignore_ascii_case(value)).map(str::to_owned)
            },
            default: || "CreateTime".to_owned(),
        },
    },
    Setting::time(
        TIMESTAMP_BEFORE,
        "With CreateTime, reject a batch if a timestamp is further in the past than this",
        || i64::MAX.to_string(),
    ),
    Setting::time(
        TIMESTAMP_AFTER,
        "With CreateTime, reject a batch if a timestamp is further in the future than this",
        || i64::MAX.to_string(),
    ),
];

pub const COMPRESSION_TYPE: &str = "compression.type";
const TIMESTAMP_TYPE: &str = "message.timestamp.type";
pub const TIMESTAMP_BEFORE: &str = "message.timestamp.before.max.ms";
pub const TIMESTAMP_AFTER: &str = "message.timestamp.after.max.ms";
pub const REMOTE_STORAGE: &str = "remote.storage.enable";
pub const LOCAL_RETENTION_MS: &str = "local.retention.ms";
pub const LOCAL_RETENTION_BYTES: &str = "local.retention.bytes";

/// Parses the value of a `local.retention.*` setting. As in Kafka, -1 and -2 set no local limit.
fn local_limit(unit: Unit, value: &str) -> Option<String> {
    if matches!(value, "-1" | "-2") {
        Some(value.to_owned())
    } else {
        unit.parse(value).map(|limit| limit.to_string())
    }
}

/// The prefix of the attributes and tags of SQS queues, which `web/aws` reads.
pub const SQS_PREFIX: &str = "sqs.";
/// The key with the result of the last `StartMessageMoveTask`. It is no attribute.
pub const LAST_MOVE_TASK: &str = "sqs.LastMessageMoveTask";
/// The prefix of the attributes and tags of SNS topics.
pub const SNS_PREFIX: &str = "sns.";
pub const UNLIMITED: &str = "unlimited";
/// Maximum length of the name and of the value of a setting that is not in [`SETTINGS`].
const TEXT_BYTES_MAX: usize = 1_024;
/// The access policies of AWS are longer than other values.
const POLICIES: [&str; 2] = ["sqs.Policy", "sns.Policy"];
const POLICY_BYTES_MAX: usize = 16 << 10;
const TEXTS_MAX: usize = 100;

/// The settings of one topic, in the two forms in which the metadata stores them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    pub config: TopicConfig,
    pub texts: BTreeMap<String, String>,
}

impl Setting {
    /// Creates the row for a time that is stored as text, under Kafka's name.
    const fn time(name: &'static str, help: &'static str, default: fn() -> String) -> Self {
        let parse = |value: &str| Unit::Milliseconds.parse(value).map(|ms| ms.to_string());
        let allowed = "milliseconds, or a time like 12h or 7days";
        Self { name, is_in_kafka: true, help, allowed, storage: Storage::Text { parse, default } }
    }

    /// Finds a setting by any of its spellings.
    pub fn named(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|row| row.name.split(['.', '_']).eq(name.split(['.', '_'])))
    }

    fn unit(&self) -> Unit {
        match self.name.rsplit('.').next() {
            Some("ms") => Unit::Milliseconds,
            Some("bytes") => Unit::Bytes,
            _ => Unit::Things,
        }
    }

    /// Returns the value in the settings of a topic.
    pub fn value(&self, settings: &Settings) -> String {
        match self.storage {
            Storage::Field { show, .. } => show(&settings.config),
            Storage::Text { default, .. } => {
                settings.texts.get(self.name).cloned().unwrap_or_else(default)
            }
        }
    }
}

impl Settings {
    pub fn new(config: TopicConfig) -> Self {
        Self { config, texts: BTreeMap::new() }
    }

    pub fn of(topic: &Topic) -> Self {
        Self { config: topic.config, texts: topic.settings.clone() }
    }

    /// Like [`Self::of`], without the values that [`untrue`] finds. Clients are shown these.
    pub fn in_effect(topic: &Topic) -> Self {
        let mut settings = Self::of(topic);
        for (name, _) in untrue(topic) {
            settings.texts.remove(name);
        }
        settings
    }

    /// Parses the settings that the origin of a link has sent. They are only copied, so
    /// values that a request could not set are accepted.
    ///
    /// # Errors
    /// Those of [`Self::with`].
    pub fn of_origin(values: &HashMap<String, String>) -> Result<Self, Error> {
        let mut values = values.clone();
        values.retain(|name, value| !is_unreadable_limit(name, value));
        Self::default().with(&values)
    }

    /// Returns the defaults for the topic of a queue, apart from those for a temporary queue.
    ///
    /// DURABILITY: the defaults of the server do not apply. A limit of size would delete messages
    /// that no consumer has seen.
    pub(crate) fn of_queues() -> Self {
        Self::new(TopicConfig {
            is_kept_until_consumed: true,
            record_bytes_max: Some(RECORD_BYTES_MAX),
            batch_bytes_max: Some(BATCH_BYTES_MAX),
            ..TopicConfig::default()
        })
    }

    /// Returns the settings to which a reset returns: those of the origin for a mirror, those of
    /// queues for the topic of a queue, and otherwise those of the server.
    pub(crate) fn defaults_for(topic: &Topic, of_server: TopicConfig) -> Self {
        match topic.origin() {
            Some(origin) => Self { config: origin.config, texts: topic.origin_settings.clone() },
            None if topic.owner.is_some() => Self::of_queues(),
            None => Self::new(of_server),
        }
    }

    /// Sets values.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for an unknown name, an invalid value, or two spellings of a name.
    pub fn with(mut self, values: &HashMap<String, String>) -> Result<Self, Error> {
        let mut spellings = HashMap::new();
        // The names are sorted, so that a request with several errors always gets the same one.
        for (name, value) in BTreeMap::from_iter(values) {
            if let Some(other) = spellings.insert(canonical_name(name), name) {
                return Err(invalid(name, format!("given once; {other:?} is the same setting")));
            }
            self.set(name, value)?;
        }
        if self.texts.len() > TEXTS_MAX {
            let expected = format!("at most {TEXTS_MAX} keys that only clients read");
            return Err(invalid(&format!("{SQS_PREFIX}*"), expected));
        }
        Ok(self)
    }

    /// Like [`Self::with`], for the request of a user. An empty text marks each field as chosen,
    /// even if it equals the default: a mirror keeps it, and Kafka's tools expect to find it.
    ///
    /// # Errors
    /// Those of [`Self::with`].
    pub(crate) fn with_explicit(self, values: &HashMap<String, String>) -> Result<Self, Error> {
        let mut settings = self.with(values)?;
        for row in values.keys().filter_map(|name| Setting::named(name)) {
            settings.texts.entry(row.name.to_owned()).or_default();
        }
        Ok(settings)
    }

    /// Refuses a request for something that a topic with these settings and `replicas` replicas
    /// would not do. A request may repeat a value that is `stored` already, because some tools send
    /// all settings to change one.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`].
    pub(crate) fn check_request(
        &self,
        requested: &HashMap<String, String>,
        stored: &BTreeMap<String, String>,
        replicas: usize,
        level: Level,
    ) -> Result<(), Error> {
        if level < Level::SECOND {
            // Until an upgrade is finalized, all nodes must accept the same requests.
            return Ok(());
        }
        let is_memory = self.config.is_memory;
        if is_memory
            && is_compacted(self.texts.get(CLEANUP_POLICY))
            && !is_compacted(stored.get(CLEANUP_POLICY))
        {
            let expected = "delete, because a topic with durability=memory cannot be compacted";
            return Err(invalid(CLEANUP_POLICY, expected.to_owned()));
        }
        let durability = Durability { replicas, is_memory };
        for (name, value) in BTreeMap::from_iter(requested) {
            if stored.get(name) != Some(value)
                && let Some(allowed) = kafka::broken_promise(name, value, durability)
            {
                return Err(invalid(name, format!("{allowed}; found {value:?}")));
            }
        }
        Ok(())
    }

    /// Validates a value, and stores it in `config` or in `texts`, as its row in `SETTINGS` says.
    /// After an error, `config` can have an invalid value, so the caller must drop these settings.
    fn set(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let refuse = |allowed: &str| invalid(name, format!("{allowed}; found {value:?}"));
        let text = match row_of(name)? {
            Some(row) => {
                let plain = plain(value);
                let refuse = || match row.unit().ambiguity(value) {
                    Some(ambiguity) => refuse(&format!("{} ({ambiguity})", row.allowed)),
                    None => refuse(row.allowed),
                };
                match row.storage {
                    Storage::Field { set, .. } => {
                        return if set(&mut self.config, &plain) { Ok(()) } else { Err(refuse()) };
                    }
                    Storage::Text { parse, .. } => parse(&plain).ok_or_else(refuse)?,
                }
            }
            // A setting without a row is only stored for clients, so only its length is checked.
            None if POLICIES.contains(&name) && value.len() <= POLICY_BYTES_MAX => value.to_owned(),
            None if value.len().max(name.len()) <= TEXT_BYTES_MAX => value.to_owned(),
            None => return Err(refuse("at most 1,024 bytes, like its name")),
        };
        self.texts.insert(canonical_name(name).to_owned(), text);
        Ok(())
    }

    /// Resets settings to their defaults.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for an unknown name.
    pub(crate) fn without(mut self, names: &[String], defaults: &Self) -> Result<Self, Error> {
        for name in names {
            if let Some(Setting { storage: Storage::Field { reset, .. }, .. }) = row_of(name)? {
                reset(&mut self.config, &defaults.config);
            }
            let name = canonical_name(name);
            self.texts.remove(name);
            self.texts.extend(defaults.texts.get(name).map(|text| (name.to_owned(), text.clone())));
        }
        Ok(self)
    }

    /// Returns the values that a request has set, or that differ from the `defaults`.
    pub(crate) fn chosen(&self, defaults: &Self) -> HashMap<String, String> {
        let mut chosen = self.show();
        chosen.remove(LAST_MOVE_TASK);
        for row in SETTINGS {
            let Storage::Field { reset, .. } = row.storage else { continue };
            let mut config = self.config;
            reset(&mut config, &defaults.config);
            if config == self.config && !self.texts.contains_key(row.name) {
                chosen.remove(row.name);
            }
        }
        chosen
    }

    /// Returns the settings for a response: all fields, and the texts that are set.
    pub fn show(&self) -> HashMap<String, String> {
        let fields = SETTINGS.iter().filter(|row| matches!(row.storage, Storage::Field { .. }));
        let fields = fields.map(|row| (row.name.to_owned(), row.value(self)));
        self.texts.clone().into_iter().chain(fields).collect()
    }
}

/// Returns true if a topic has `LogAppendTime`.
pub fn has_append_times(topic: &Topic) -> bool {
    topic.settings.get(TIMESTAMP_TYPE).is_some_and(|value| value == "LogAppendTime")
}

/// Returns the lowest number of replicas among the partitions of a topic.
pub(crate) fn fewest_replicas(topic: &Topic) -> usize {
    topic.partitions.iter().map(|partition| partition.desired_replicas().len()).min().unwrap_or(1)
}

fn durability_of(topic: &Topic) -> Durability {
    Durability { replicas: fewest_replicas(topic), is_memory: topic.config.is_memory }
}

/// Returns the number of replicas that acknowledge each write to a topic.
pub fn majority_of(topic: &Topic) -> usize {
    durability_of(topic).majority()
}

/// Returns the stored settings that a topic does not keep, each with its allowed values. Version
/// 0.1 has accepted them, or the number of replicas has changed since.
pub fn untrue(topic: &Topic) -> Vec<(&str, &'static str)> {
    let mut found = Vec::new();
    if topic.settings.is_empty() {
        return found;
    }
    let durability = durability_of(topic);
    for (name, value) in &topic.settings {
        if is_unreadable_limit(name, value) {
            found.push((name.as_str(), "a number of milliseconds"));
        } else if let Some(allowed) = kafka::broken_promise(name, value, durability) {
            found.push((name.as_str(), allowed));
        }
    }
    found
}

/// Returns true for a limit on timestamps that is no time. Version 0.1 has stored any text.
fn is_unreadable_limit(name: &str, value: &str) -> bool {
    matches!(name, TIMESTAMP_BEFORE | TIMESTAMP_AFTER) && Unit::Milliseconds.parse(value).is_none()
}

/// Returns the name under which responses show a setting.
pub fn canonical_name(name: &str) -> &str {
    Setting::named(name).map_or(name, |row| row.name)
}

/// Returns a value without the space around it, and words in lowercase. The unit of a number keeps
/// its case, which can decide its meaning.
pub fn plain(value: &str) -> String {
    let value = value.trim();
    if value.starts_with(char::is_alphabetic) { value.to_lowercase() } else { value.to_owned() }
}

/// Returns the row of a setting, or `None` for a setting that only clients read.
fn row_of(name: &str) -> Result<Option<&'static Setting>, Error> {
    if let Some(row) = Setting::named(name) {
        return Ok(Some(row));
    }
    if let Some(reason) = kafka::why_unsupported(name) {
        return Err(invalid(name, format!("unset, because {reason}")));
    }
    if kafka::is_stored(name) || name.starts_with(SQS_PREFIX) || name.starts_with(SNS_PREFIX) {
        return Ok(None);
    }
    let known: Vec<_> = SETTINGS.iter().map(|row| row.name).collect();
    Err(invalid(name, format!("one of {}", known.join(", "))))
}

fn invalid(name: &str, expected: String) -> Error {
    Error::InvalidConfig { key: name.to_owned(), expected }
}

/// Parses a retention limit into `limit`. Returns false if the value is invalid.
fn set_limit(limit: &mut Option<u64>, unit: Unit, value: &str) -> bool {
    *limit = unit.parse(value).filter(|number| *number > 0);
    // Kafka clients send -1 for "unlimited".
    limit.is_some() || matches!(value, UNLIMITED | "-1")
}

fn show_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| UNLIMITED.to_owned(), |limit| limit.to_string())
}

/// Parses a size of 1 to `max` bytes into `size`. Returns false if the value is invalid.
fn set_size(size: &mut Option<u32>, value: &str, max: u32) -> bool {
    let number = Unit::Bytes.parse(value).and_then(|number| u32::try_from(number).ok());
    *size = number.filter(|number| (1..=max).contains(number));
    size.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Settings, Error> {
        let values = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Settings::default().with(&values.collect())
    }

    #[test]
    fn each_spelling_sets_and_resets_the_same_setting() {
        for (name, value, shown_name, shown_value) in [
            ("durability", "memory", "durability", "memory"),
            ("retention_ms", "1h 30m", "retention.ms", "5400000"),
            ("retention.ms", "60000", "retention.ms", "60000"),
            ("retention.bytes", "-1", "retention.bytes", "unlimited"),
            ("retention.bytes", "16MiB", "retention.bytes", "16777216"),
            ("max.message.bytes", "64KiB", "max.message.bytes", "65536"),
            ("cleanup_policy", "compact,delete", "cleanup.policy", "compact,delete"),
            ("min.cleanable.dirty.ratio", "0.10", "min.cleanable.dirty.ratio", "0.1"),
            ("delete_retention_ms", "12h", "delete.retention.ms", "43200000"),
            ("segment.ms", "1", "segment.ms", "1"),
        ] {
            let settings = parse(&[(name, value)]).unwrap();
            let shown = settings.show();
            assert_eq!(shown[shown_name], shown_value, "{name}");
            assert_eq!(Settings::default().with(&shown).unwrap().show(), shown, "links parse it");
            let reset = settings.without(&[name.to_owned()], &Settings::default()).unwrap();
            assert_eq!(reset.show().get(shown_name), Settings::default().show().get(shown_name));
        }
        assert!(parse(&[("retention.ms", "1"), ("retention_ms", "2")]).is_err());
    }

    #[test]
    fn a_reset_takes_the_default_of_the_server() {
        let defaults = TopicConfig { retention_ms: Some(5), ..TopicConfig::default() };
        let reset =
            Settings::default().without(&["retention.ms".to_owned()], &Settings::new(defaults));
        assert_eq!(reset.unwrap().config, defaults);
        for row in SETTINGS {
            parse(&[(row.name, &row.value(&Settings::default()))]).unwrap();
        }
    }

    #[test]
    fn a_reset_leaves_a_setting_unset() {
        // The limit of records grows with that of batches only if the first is unset and the second
        // is set. So a default that is stored as a value would change the limit.
        for row in SETTINGS {
            let settings = parse(&[(row.name, &row.value(&Settings::default()))]).unwrap();
            let reset = settings.without(&[row.name.to_owned()], &Settings::default());
            assert_eq!(reset.unwrap(), Settings::default(), "{}", row.name);
        }
    }

    #[test]
    fn stored_values_that_are_not_kept_stop_neither_changes_nor_links() {
        let stored = [(MIN_IN_SYNC, "0"), (TIMESTAMP_AFTER, "-1"), ("segment.ms", "1")];
        let stored = BTreeMap::from(stored.map(|(name, value)| (name.into(), value.into())));
        let topic = Topic { settings: stored.clone(), ..Topic::default() };
        assert!(Settings::in_effect(&topic).texts.keys().eq(["segment.ms"]));

        let copied = Settings::of_origin(&Settings::of(&topic).show()).unwrap();
        assert!(copied.texts.keys().eq([MIN_IN_SYNC, "segment.ms"]));

        let requested = HashMap::from([(MIN_IN_SYNC.to_owned(), "0".to_owned())]);
        let check = |stored, level| copied.check_request(&requested, stored, 3, level).is_ok();
        let none = BTreeMap::new();
        assert!(check(&stored, Level::SECOND) && check(&none, Level::FIRST));
        assert!(!check(&none, Level::SECOND));
    }

    #[test]
    fn a_topic_in_memory_cannot_become_compacted() {
        let settings = parse(&[("durability", "memory"), (CLEANUP_POLICY, "compact")]).unwrap();
        let check = |stored: &BTreeMap<_, _>| {
            settings.check_request(&HashMap::new(), stored, 3, Level::SECOND).is_ok()
        };
        assert!(!check(&BTreeMap::new()) && check(&settings.texts));
    }

    #[test]
    fn unknown_keys_and_bad_values_are_refused() {
        let bad = [
            ("retention", "1"),
            ("retentions", "1"),
            ("retention.ms", "0"),
            ("retention.ms", "-2"),
            ("retention.bytes", "much"),
            ("retention.bytes", "0MiB"),
            ("retention.bytes", "99999999999999999999GiB"),
            ("max.record.bytes", "17MiB"),
            ("retention.ms", "16MiB"),
            ("durability", "paper"),
            ("max.record.bytes", "16777217"),
            ("max.message.bytes", "0"),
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
            let error = parse(&[pair]).unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { key, .. } if key == pair.0));
        }
    }
}
