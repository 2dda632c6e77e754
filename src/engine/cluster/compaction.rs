//! The settings of compaction by key, which topics have under the names of Kafka.

use super::topic::{CLEANUP_POLICY, Topic};

const DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";
const LAG_MIN: &str = "min.compaction.lag.ms";
const LAG_MAX: &str = "max.compaction.lag.ms";
const DELETE_RETENTION: &str = "delete.retention.ms";

/// The rules by which earlier records of a key are removed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CompactionRules {
    /// The share of the log that is not compacted when compaction begins.
    pub dirty_ratio: f64,
    /// Records stay for this time.
    pub lag_min_ms: u64,
    /// Compaction also begins when a record has this age.
    pub lag_max_ms: u64,
    /// Time for which a record that deletes its key stays, after all replicas have removed the earlier ones.
    pub delete_retention_ms: u64,
}

impl Topic {
    /// Returns the rules of compaction, or `None` if the topic keeps all records of a key. The API checks the settings, so
    /// defaults replace only missing ones.
    pub fn compaction(&self) -> Option<CompactionRules> {
        let text = |key: &str| self.kafka_config.get(key).map(String::as_str).unwrap_or_default();
        let ms = |key, default| text(key).parse().unwrap_or(default);
        text(CLEANUP_POLICY).contains("compact").then(|| CompactionRules {
            dirty_ratio: text(DIRTY_RATIO).parse().unwrap_or(0.5),
            lag_min_ms: ms(LAG_MIN, 0),
            lag_max_ms: ms(LAG_MAX, u64::MAX),
            delete_retention_ms: ms(DELETE_RETENTION, 24 * 60 * 60 * 1000),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_have_the_defaults_of_kafka() {
        let topic = |settings: &[(&str, &str)]| {
            let own = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
            Topic { kafka_config: settings.iter().map(own).collect(), ..Topic::default() }
        };
        assert_eq!(topic(&[(CLEANUP_POLICY, "delete")]).compaction(), None);
        let rules = topic(&[(CLEANUP_POLICY, "compact,delete"), (LAG_MAX, "5")]).compaction();
        let expected = CompactionRules {
            dirty_ratio: 0.5,
            lag_min_ms: 0,
            lag_max_ms: 5,
            delete_retention_ms: 86_400_000,
        };
        assert_eq!(rules, Some(expected));
    }
}
