//! The settings of compaction by key, which topics have under the names of Kafka.

use super::topic::Topic;

/// The rules by which earlier records of a key are removed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CompactionRules {
    /// The share of the log that is not compacted when compaction begins.
    pub dirty_ratio: f64,
    /// Records stay for this time.
    pub lag_min_ms: u64,
    /// Compaction also begins when a record has this age.
    pub lag_max_ms: u64,
    /// Time for which a record that deletes its key stays, after all replicas have removed the
    /// earlier ones.
    pub delete_retention_ms: u64,
}

impl CompactionRules {
    /// Kafka's defaults.
    pub const DEFAULT: Self = Self {
        dirty_ratio: 0.5,
        lag_min_ms: 0,
        lag_max_ms: i64::MAX as u64,
        delete_retention_ms: 24 * 60 * 60 * 1000,
    };
    pub const DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";
    pub const LAG_MIN: &str = "min.compaction.lag.ms";
    pub const LAG_MAX: &str = "max.compaction.lag.ms";
    pub const DELETE_RETENTION: &str = "delete.retention.ms";

    /// Reads the rules from the settings of a topic, which the API has checked.
    fn of(topic: &Topic) -> Self {
        let text = |name: &str| topic.settings.get(name).map_or("", String::as_str);
        let ms = |name, default| text(name).parse().unwrap_or(default);
        Self {
            dirty_ratio: text(Self::DIRTY_RATIO).parse().unwrap_or(Self::DEFAULT.dirty_ratio),
            lag_min_ms: ms(Self::LAG_MIN, Self::DEFAULT.lag_min_ms),
            lag_max_ms: ms(Self::LAG_MAX, Self::DEFAULT.lag_max_ms),
            delete_retention_ms: ms(Self::DELETE_RETENTION, Self::DEFAULT.delete_retention_ms),
        }
    }
}

impl Topic {
    /// Returns the rules of compaction, or `None` if the topic keeps all records of a key.
    pub fn compaction(&self) -> Option<CompactionRules> {
        self.is_compacted().then(|| CompactionRules::of(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topic::CLEANUP_POLICY;

    #[test]
    fn settings_have_the_defaults_of_kafka() {
        let topic = |settings: &[(&str, &str)]| {
            let own = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
            Topic { settings: settings.iter().map(own).collect(), ..Topic::default() }
        };
        assert_eq!(topic(&[(CLEANUP_POLICY, "delete")]).compaction(), None);
        let rules = topic(&[(CLEANUP_POLICY, "compact,delete"), (CompactionRules::LAG_MAX, "5")])
            .compaction();
        let expected = CompactionRules {
            dirty_ratio: 0.5,
            lag_min_ms: 0,
            lag_max_ms: 5,
            delete_retention_ms: 86_400_000,
        };
        assert_eq!(rules, Some(expected));
    }
}
