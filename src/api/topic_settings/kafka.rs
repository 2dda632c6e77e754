//! Classifies the topic settings of Kafka that have no row in [`SETTINGS`](super::SETTINGS).
//!
//! # Invariants
//! * A setting is a hint only if ignoring it changes nothing but performance. Every other setting
//!   accepts only the values that describe what Quipu does anyway.

/// Tuning for Kafka's storage engine. A topic stores these settings without effect, because Kafka's
/// tools would otherwise set them again and again.
const HINTS: [&str; 12] = [
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.zstd.level",
    "file.delete.delay.ms",
    "index.interval.bytes",
    "message.downconversion.enable",
    "message.format.version",
    "preallocate",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
];

/// The settings that a topic stores if their value is true of it.
const PROMISES: [Promise; 6] = [
    Promise {
        name: "flush.messages",
        is_kept: is_flushed,
        allowed: "unset, because a topic with durability=memory acknowledges unsynced records",
    },
    Promise {
        name: "flush.ms",
        is_kept: is_flushed,
        allowed: "unset, because a topic with durability=memory acknowledges unsynced records",
    },
    Promise {
        name: MIN_IN_SYNC,
        // As in Kafka, a value above the number of replicas stands for all of them.
        is_kept: |value, topic| {
            let count = value.parse::<usize>();
            count.is_ok_and(|count| (1..=topic.majority()).contains(&count.min(topic.replicas)))
        },
        allowed: "1 to a majority of the replicas, like 2 of 3 or 3 of 5, because a write waits \
                  for exactly a majority",
    },
    Promise {
        name: "remote.log.copy.disable",
        is_kept: is_false,
        allowed: "false; remote.storage.enable=false stops the uploads",
    },
    Promise {
        name: "remote.log.delete.on.disable",
        is_kept: is_false,
        allowed: "false, because uploaded records stay readable until retention deletes them",
    },
    Promise {
        name: "unclean.leader.election.enable",
        is_kept: is_false,
        allowed: "false, because only `quipu recover` continues without a majority of the replicas",
    },
];

/// The settings that are refused with any value, each with its reason.
const UNSUPPORTED: [(&str, &str); 6] = [
    ("errors.deadletterqueue.group.enable", "a queue keeps its own dead letters"),
    ("follower.replication.throttled.replicas", "replication cannot be throttled by topic"),
    ("leader.replication.throttled.replicas", "replication cannot be throttled by topic"),
    ("max.decompressed.message.bytes", "max.record.bytes limits a decompressed record"),
    ("remote.copy.lag.bytes", "uploads are backups, and cannot be delayed by topic"),
    ("remote.copy.lag.ms", "uploads are backups, and cannot be delayed by topic"),
];

pub const MIN_IN_SYNC: &str = "min.insync.replicas";

/// The properties of a topic that decide which values are true of it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Durability {
    pub(super) replicas: usize,
    pub(super) is_memory: bool,
}

struct Promise {
    name: &'static str,
    is_kept: fn(&str, Durability) -> bool,
    /// The values that are kept, with the reason.
    allowed: &'static str,
}

impl Durability {
    pub(super) fn majority(self) -> usize {
        self.replicas / 2 + 1
    }
}

/// Returns true if a topic can store a setting of this name.
pub(super) fn is_stored(name: &str) -> bool {
    HINTS.contains(&name) || PROMISES.iter().any(|promise| promise.name == name)
}

/// Returns the reason why no topic can have a setting of Kafka.
pub(super) fn why_unsupported(name: &str) -> Option<&'static str> {
    UNSUPPORTED.iter().find(|(known, _)| *known == name).map(|(_, reason)| *reason)
}

/// Returns the allowed values of a setting if `value` promises something that a topic does not do.
pub(super) fn broken_promise(name: &str, value: &str, topic: Durability) -> Option<&'static str> {
    let promise = PROMISES.iter().find(|promise| promise.name == name)?;
    if (promise.is_kept)(value, topic) { None } else { Some(promise.allowed) }
}

/// Returns true if a topic syncs as often as an interval demands. The largest one demands nothing.
fn is_flushed(interval: &str, topic: Durability) -> bool {
    !topic.is_memory || interval.parse() == Ok(i64::MAX)
}

fn is_false(value: &str, _: Durability) -> bool {
    value.eq_ignore_ascii_case("false")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic_settings::Setting;

    /// The names in `LogConfig` of Kafka 4.4.
    const OF_KAFKA: &str = "cleanup.policy compression.gzip.level compression.lz4.level \
        compression.type compression.zstd.level delete.retention.ms \
        errors.deadletterqueue.group.enable file.delete.delay.ms flush.messages flush.ms \
        follower.replication.throttled.replicas index.interval.bytes \
        leader.replication.throttled.replicas local.retention.bytes local.retention.ms \
        max.compaction.lag.ms max.decompressed.message.bytes max.message.bytes \
        message.timestamp.after.max.ms message.timestamp.before.max.ms message.timestamp.type \
        min.cleanable.dirty.ratio min.compaction.lag.ms min.insync.replicas preallocate \
        remote.copy.lag.bytes remote.copy.lag.ms remote.log.copy.disable \
        remote.log.delete.on.disable remote.storage.enable retention.bytes retention.ms \
        segment.bytes segment.index.bytes segment.jitter.ms segment.ms \
        unclean.leader.election.enable";

    #[test]
    fn each_setting_of_kafka_has_exactly_one_class() {
        for name in OF_KAFKA.split_whitespace() {
            let classes =
                [Setting::named(name).is_some(), is_stored(name), why_unsupported(name).is_some()];
            assert_eq!(classes.into_iter().filter(|is_in| *is_in).count(), 1, "{name}");
        }
    }

    #[test]
    fn only_values_that_are_true_of_a_topic_are_kept() {
        for (name, value, replicas, is_memory, is_kept) in [
            (MIN_IN_SYNC, "1", 3, false, true),
            (MIN_IN_SYNC, "2", 3, false, true),
            (MIN_IN_SYNC, "2", 1, false, true),
            (MIN_IN_SYNC, "3", 5, false, true),
            (MIN_IN_SYNC, "3", 3, false, false),
            (MIN_IN_SYNC, "9", 3, false, false),
            (MIN_IN_SYNC, "0", 3, false, false),
            (MIN_IN_SYNC, "all", 3, false, false),
            ("flush.ms", "1", 3, false, true),
            ("flush.ms", "1", 3, true, false),
            ("flush.messages", "9223372036854775807", 3, true, true),
            ("unclean.leader.election.enable", "False", 3, false, true),
            ("unclean.leader.election.enable", "true", 3, false, false),
            ("remote.log.copy.disable", "true", 3, false, false),
            ("remote.log.delete.on.disable", "true", 3, false, false),
            ("segment.ms", "1", 3, true, true),
        ] {
            let broken = broken_promise(name, value, Durability { replicas, is_memory });
            assert_eq!(broken.is_none(), is_kept, "{name}={value} with {replicas} replicas");
        }
    }
}
