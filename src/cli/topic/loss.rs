//! Describes the records that a command for topics deletes.

use quipu_api::topic_settings::{canonical_name, plain};
use quipu_client::{Client, Error, OffsetSpec};
use quipu_engine::cluster::command::{CLEANUP_POLICY, is_compacted, keeps_all};
use quipu_engine::group::subscription;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{ErrorReason, MirrorState, MirroredPartition, Partition};
use quipu_protocol::skips;
use quipu_protocol::types::{Unit, now_ms};

use crate::connection::with_topic_hint;
use crate::output::count;

/// Describes the loss of a topic.
pub(super) async fn of_topic(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    let topic = with_topic_hint(client, name, client.describe_topic(name)).await?;
    let mut groups = client.list_groups("").await?;
    groups.retain(|group| group.topics.iter().any(|topic| subscription::matches(topic, name)));
    let is_empty = |partition: &Partition| {
        partition.high_watermark.is_some() && records_before(partition, u64::MAX) == 0
    };
    if groups.is_empty() && topic.partitions.iter().all(is_empty) {
        return Ok(None);
    }
    let records = topic.partitions.iter().map(|partition| records_before(partition, u64::MAX));
    let records = count(records.sum(), "record");
    let partitions = count(topic.partitions.len() as u64, "partition");
    let names: Vec<_> = groups.iter().map(|group| group.name.as_str()).collect();
    let readers = match names.join(", ") {
        none if none.is_empty() => "No group reads it.".to_owned(),
        names => format!("Groups that read it: {names}."),
    };
    let mut loss = format!("{name} will be deleted, with {records} in {partitions}. {readers}");
    if names.contains(&name) && client.describe_group(name).await?.own_topics == [name] {
        loss += " The queue of that name owns the topic, and is deleted too unless it has others.";
    }
    Ok(Some(loss))
}

/// Returns the partitions of a topic as its link sees them. Empty unless a link copies the topic.
async fn mirrors_of(client: &Client, name: &str) -> Result<Vec<MirroredPartition>, Error> {
    let link = client.describe_topic(name).await?.link;
    if link.is_empty() {
        return Ok(Vec::new());
    }
    let mut mirrors = client.describe_link(&link).await?.partitions;
    mirrors.retain(|mirror| mirror.topic == name);
    Ok(mirrors)
}

/// Describes the records of a mirror that its origin lacks, if its link knows of any.
pub(super) async fn of_unsaved(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    let mirrors = match mirrors_of(client, name).await {
        // The deletion reports a wrong name, and not every manager of a topic may see links.
        Err(error)
            if matches!(
                error.reason(),
                ErrorReason::UnknownTopic | ErrorReason::PermissionDenied
            ) =>
        {
            return Ok(None);
        }
        mirrors => mirrors?,
    };
    let is_unsaved = |mirror: &MirroredPartition| {
        mirror.state() == MirrorState::OriginDeleted || mirror.diverged_offset.is_some()
    };
    if !mirrors.iter().any(is_unsaved) {
        return Ok(None);
    }
    Ok(Some(advice!(
        "{name} has records that the other cluster lacks. They will be lost, unless you have \
         saved them with `quipu topic export {name} FILE`.",
        name
    )))
}

/// Describes the loss of all records of a topic.
pub(super) async fn of_all_records(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    let topic = with_topic_hint(client, name, client.describe_topic(name)).await?;
    let records = topic.partitions.iter().map(|partition| records_before(partition, u64::MAX));
    let records = count(records.sum(), "record");
    Ok(Some(format!(
        "{records} of {name} will be deleted. Its queues, if any, also lose all unfinished \
         records and dead letters, which this count may omit."
    )))
}

/// Describes the loss of the records of a partition before an offset.
pub(super) async fn of_records(
    client: &Client,
    name: &str,
    partition: u32,
    before: u64,
) -> anyhow::Result<Option<String>> {
    let topic = with_topic_hint(client, name, client.describe_topic(name)).await?;
    let found = topic.partitions.iter().find(|found| found.index == partition);
    let records = found.map_or(0, |found| records_before(found, before));
    let records = count(records, "record");
    Ok(Some(format!(
        "{records} of {name}/{partition} will be deleted. Its queues, if any, also lose their \
         unfinished records and dead letters before that offset, which this count may omit."
    )))
}

/// Describes the loss by compaction, or by other rules or shorter limits of retention. `reset` are
/// the keys that get the values of the servers. Returns `None` if nothing is deleted earlier than
/// before.
pub(super) async fn of_retention(
    client: &Client,
    name: &str,
    config: &[(String, String)],
    reset: &[String],
) -> anyhow::Result<Option<String>> {
    let topic = with_topic_hint(client, name, client.describe_topic(name)).await?;
    let config = Vec::from_iter(config.iter().map(|(name, value)| (name, plain(value))));
    let new = |key: &str| {
        config.iter().rev().find(|(name, _)| canonical_name(name) == key).map(|(_, value)| value)
    };
    let policy = topic.config.get(CLEANUP_POLICY);
    let is_removed = reset.iter().any(|key| canonical_name(key) == CLEANUP_POLICY);
    let kept_policy = if is_removed { None } else { policy };
    let new_policy = new(CLEANUP_POLICY).or(kept_policy);
    let mut losses = Vec::new();
    if is_compacted(new_policy) && !is_compacted(policy) {
        losses.push(format!("All records of {name} but the latest of each key will be deleted."));
    }
    if keeps_all(new_policy) {
        return Ok(losses.pop());
    }
    if keeps_all(policy) {
        return Ok(Some(format!("Records of {name} beyond its limits will be deleted.")));
    }
    let shorter = |key: &str, unit: Unit| {
        let value = new(key)?;
        let limit = unit.parse(value)?;
        let current = topic.config.get(key).and_then(|value| unit.parse(value));
        current.is_none_or(|current| limit < current).then_some(limit)
    };
    match new("retention")
        .filter(|rule| topic.config.get("retention") != Some(rule))
        .map(String::as_str)
    {
        Some("consumed" | "subscribed") => {
            losses.push(format!("Records of {name} that all groups have read will be deleted."));
        }
        Some("time") if new("retention.ms").is_some_and(|value| value == "unlimited") => {}
        Some(_) => losses.push(format!(
            "Expired records of {name} will be deleted, also if a group has not read them."
        )),
        None => {}
    }
    // In a topic that deletes consumed records, the time is a minimum. Without it, they go at once.
    let rule = new("retention").or(topic.config.get("retention"));
    let is_time = |value: &String| Unit::Milliseconds.parse(value).is_some();
    if rule.is_some_and(|rule| rule != "time")
        && topic.config.get("retention.ms").is_some_and(is_time)
        && new("retention.ms").is_some_and(|value| !is_time(value))
    {
        losses.push(format!("Consumed records of {name} will be deleted at once."));
    }
    if reset.iter().any(|key| key.starts_with("retention")) {
        losses
            .push(format!("Records of {name} beyond the defaults of the servers will be deleted."));
    }
    if let Some(limit_ms) = shorter("retention.ms", Unit::Milliseconds) {
        let first = OffsetSpec::TimeMs(now_ms().saturating_sub_unsigned(limit_ms));
        let offsets = client.list_offsets(name, Vec::new(), first).await?;
        let expired = offsets.iter().filter_map(|first| {
            let found = topic.partitions.iter().find(|found| found.index == first.partition)?;
            Some(records_before(found, first.offset))
        });
        let records = count(expired.sum(), "record");
        let age = Unit::Milliseconds.show(limit_ms);
        losses.push(format!("{records} of {name} older than {age} will be deleted."));
    }
    if let Some(limit) = shorter("retention.bytes", Unit::Bytes) {
        let size = Unit::Bytes.show(limit);
        losses.push(format!(
            "Partitions of {name} larger than {size} will lose their oldest records."
        ));
    }
    Ok((!losses.is_empty()).then(|| losses.join(" ")))
}

/// Returns the number of records before an offset that readers can still see.
fn records_before(partition: &Partition, offset: u64) -> u64 {
    let end = partition.high_watermark.unwrap_or(0).min(offset);
    skips::count(&partition.skips, partition.log_start_offset.unwrap_or(0)..end)
}
