//! The losses of changing the settings of a topic: the records that it then deletes earlier.

use quipu_engine::cluster::command::{AlterTopic, Topic};
use quipu_protocol::proto::v1::{self as api, Loss, LossKind};
use quipu_protocol::types::{Unit, now_ms};

use super::topics::of_topic;
use super::{Planner, check_accepted, some};
use crate::convert::{Clock, OffsetSpec};
use crate::{Error, topic};

const NEVER: u64 = u64::MAX;
const SQS_RETENTION: &str = "sqs.MessageRetentionPeriod";

/// The limits at which a topic deletes records, whichever settings they result from.
#[derive(Debug, Clone, Copy)]
struct Limits {
    is_until_consumed: bool,
    /// The age at which any record is deleted.
    any_ms: u64,
    /// The age at which a record is deleted if all groups have read it.
    consumed_ms: u64,
    /// The age at which a record is deleted if the topic has no group.
    unsubscribed_ms: u64,
    bytes: u64,
    /// The age from which compaction removes a record whose key has a newer one.
    replaced_ms: u64,
    tombstone_ms: u64,
}

impl Planner<'_> {
    pub async fn alter_topic(&self, request: &api::AlterTopicRequest) -> Result<Vec<Loss>, Error> {
        self.losses_of_command(&topic::altered(self.context, request).await?).await
    }

    /// Alters a topic, unless that has a loss which is not `accepted`. It judges the very command
    /// that it proposes, so no concurrent change can come between the two.
    pub async fn alter_topic_if(
        &self,
        request: &api::AlterTopicRequest,
        accepted: &[Loss],
    ) -> Result<api::AlterTopicResponse, Error> {
        loop {
            let alter = topic::altered(self.context, request).await?;
            check_accepted(&self.losses_of_command(&alter).await?, accepted)?;
            if let Some(response) = topic::try_alter(self.context, alter, self.call).await? {
                return Ok(response);
            }
        }
    }

    async fn losses_of_command(&self, alter: &AlterTopic) -> Result<Vec<Loss>, Error> {
        let state = self.context.local_state()?;
        let unknown = || Error::UnknownTopicId(alter.id.uuid().to_string());
        let topic = state.topic(alter.id).ok_or_else(unknown)?;
        let settings = alter.previous_settings.clone();
        let before = Topic { config: alter.previous, settings, ..topic.clone() };
        let after =
            Topic { config: alter.config, settings: alter.settings.clone(), ..topic.clone() };
        let mut losses = Vec::new();
        for (kind, mut text) in earlier_deletions(&before, &after) {
            let mut records = None;
            if kind == LossKind::RecordsByAge {
                let first_ms = now_ms().saturating_sub_unsigned(Limits::of(&after).any_ms).max(0);
                let all = 0..topic.partitions.len() as u32;
                let end = OffsetSpec::Time(first_ms, Clock::Append);
                records = self.count(topic, all, end, |_| NEVER).await;
                text = format!("{} {text}", some(records, "record"));
            }
            losses.push(of_topic(kind, topic, records, text));
        }
        Ok(losses)
    }
}

impl Limits {
    fn of(topic: &Topic) -> Self {
        let retention = topic.retention();
        let compaction = topic.compaction();
        let is_until_consumed = retention.is_until_consumed;
        // In a topic that deletes consumed records, the time is a minimum.
        let consumed_ms = retention.ms.unwrap_or(if is_until_consumed { 0 } else { NEVER });
        let waits_for_group = is_until_consumed && !topic.config.needs_subscribers;
        Self {
            is_until_consumed,
            any_ms: if is_until_consumed { NEVER } else { consumed_ms },
            consumed_ms,
            unsubscribed_ms: if waits_for_group { NEVER } else { consumed_ms },
            bytes: retention.bytes.unwrap_or(NEVER),
            replaced_ms: compaction.as_ref().map_or(NEVER, |rules| rules.lag_min_ms),
            tombstone_ms: compaction.as_ref().map_or(NEVER, |rules| rules.delete_retention_ms),
        }
    }
}

/// Describes each kind of record that a topic deletes earlier `after` a change. The text for
/// [`LossKind::RecordsByAge`] must follow a number of records.
///
/// `max.compaction.lag.ms` and the dirty ratio do not count: they only schedule the removal of
/// records that compaction may remove at any time.
fn earlier_deletions(before: &Topic, after: &Topic) -> Vec<(LossKind, String)> {
    let name = &after.name;
    let old = Limits::of(before);
    let new = Limits::of(after);
    let time = |ms| Unit::Milliseconds.show(ms);
    let when = |ms| if ms == 0 { "at once".to_owned() } else { format!("after {}", time(ms)) };
    let mut found = Vec::new();
    let has_stricter_limit = new.any_ms < old.any_ms || new.bytes < old.bytes;
    if old.is_until_consumed && !new.is_until_consumed && has_stricter_limit {
        let text = format!(
            "{name} keeps records until they are consumed. After this change, it will also delete \
             records that its groups have not read, and with a size limit those that its queues \
             have not finished. To prevent that, keep retention=consumed, or add `--keep \
             until-consumed`."
        );
        found.push((LossKind::UnreadRecords, text));
    }
    if new.any_ms < old.any_ms {
        let text = format!("of {name} older than {} will be deleted.", time(new.any_ms));
        found.push((LossKind::RecordsByAge, text));
    } else if new.consumed_ms < old.consumed_ms || new.unsubscribed_ms < old.unsubscribed_ms {
        let when = when(new.consumed_ms);
        let mut text =
            format!("Records of {name} that all groups have read will be deleted {when}.");
        if new.unsubscribed_ms < NEVER {
            text += " While it has no group, that applies to all records.";
        }
        found.push((LossKind::ConsumedRecords, text));
    }
    if new.bytes < old.bytes {
        let size = Unit::Bytes.show(new.bytes);
        let text =
            format!("Partitions of {name} larger than {size} will lose their oldest records.");
        found.push((LossKind::RecordsBySize, text));
    }
    if after.is_compacted() && !before.is_compacted() {
        let text = format!("All records of {name} but the latest of each key will be deleted.");
        found.push((LossKind::ReplacedRecords, text));
    } else if new.replaced_ms < old.replaced_ms {
        let text = format!(
            "Compaction will delete the replaced records of {name} {}, instead of after {}.",
            when(new.replaced_ms),
            time(old.replaced_ms)
        );
        found.push((LossKind::ReplacedRecords, text));
    }
    if before.is_compacted() && new.tombstone_ms < old.tombstone_ms {
        let text = format!(
            "Compaction will delete the tombstones of {name} {}, instead of after {}.",
            when(new.tombstone_ms),
            time(old.tombstone_ms)
        );
        found.push((LossKind::Tombstones, text));
    }
    // A period that is absent or unreadable on one side only counts as possibly shorter.
    let seconds = |topic: &Topic| topic.settings.get(SQS_RETENTION)?.parse::<u64>().ok();
    let may_be_shorter = match (seconds(before), seconds(after)) {
        (Some(old), Some(new)) => new < old,
        (old, new) => old != new,
    };
    if may_be_shorter {
        let text = format!("Messages of {name} beyond the new {SQS_RETENTION} will be deleted.");
        found.push((LossKind::WaitingRecords, text));
    }
    found
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use LossKind as K;

    use super::*;
    use crate::topic_settings::Settings;

    fn topic(settings: &str) -> Topic {
        let pairs = settings.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        let values: HashMap<_, _> = pairs.map(|(a, b)| (a.to_owned(), b.to_owned())).collect();
        let Settings { config, texts } = Settings::default().with(&values).unwrap();
        Topic { config, settings: texts, ..Topic::default() }
    }

    #[test]
    fn only_settings_that_delete_earlier_have_losses() {
        let compact = "cleanup.policy=compact";
        let history = "cleanup.policy=compact min.compaction.lag.ms=30d";
        let cases: [(&str, &str, &[K]); 14] = [
            ("", "retention.ms=1h", &[K::RecordsByAge]),
            ("retention.ms=1h", "retention.ms=2h", &[]),
            ("", "retention.bytes=1GiB", &[K::RecordsBySize]),
            ("", "retention=consumed", &[K::ConsumedRecords]),
            ("retention.ms=1h", "retention=consumed retention.ms=1h", &[]),
            ("retention=consumed retention.ms=1h", "retention=consumed", &[K::ConsumedRecords]),
            ("retention=consumed", "retention=subscribed", &[K::ConsumedRecords]),
            ("retention=consumed", "", &[]),
            ("retention=consumed", "retention.ms=1h", &[K::UnreadRecords, K::RecordsByAge]),
            ("", compact, &[K::ReplacedRecords]),
            (history, compact, &[K::ReplacedRecords]),
            (compact, "cleanup.policy=compact delete.retention.ms=1s", &[K::Tombstones]),
            (compact, "cleanup.policy=compact retention.ms=1s", &[]),
            ("cleanup.policy=compact retention.ms=1s", "retention.ms=1s", &[K::RecordsByAge]),
        ];
        for (before, after, expected) in cases {
            let found = earlier_deletions(&topic(before), &topic(after));
            let kinds = Vec::from_iter(found.iter().map(|(kind, _)| *kind));
            assert_eq!(kinds, expected, "from {before:?} to {after:?}");
        }
    }
}
