//! All that clients can see of a cluster, as texts that can be compared.

use std::collections::BTreeMap;

use quipu::client::{Client, Error};
use quipu::proto::v1::{
    FailedRecordFilter, FetchRequest, Group, GroupMode, GroupOffset, ListFailedRecordsRequest,
    StoredRecord,
};
use quipu::skips::SKIP_OFFSETS;

use super::changes::is_of_jobs;

const UNREADABLE: &str = "unreadable: ";

/// Each fact, by its subject and its kind. The subject is a topic, a group, or a partition such as
/// `a/0`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    facts: BTreeMap<(String, String), String>,
    is_portable: bool,
}

impl Snapshot {
    pub async fn take(client: &Client) -> Self {
        Self::default().fill(client).await
    }

    /// Like [`Self::take`], without the ids and times in which independent clusters differ.
    pub async fn take_portable(client: &Client) -> Self {
        Self { is_portable: true, ..Self::default() }.fill(client).await
    }

    async fn fill(self, client: &Client) -> Self {
        let mut snapshot = self;
        for topic in client.list_topics("").await.unwrap() {
            if !is_of_jobs(&topic.name) {
                snapshot.add_topic(client, &topic.name).await;
            }
        }
        for group in client.list_groups("").await.unwrap() {
            // Only a primary has the group that keeps records for its standby.
            if !is_of_jobs(&group.name) && group.mode() != GroupMode::Link {
                snapshot.add_group(client, &group.name).await;
            }
        }
        snapshot
    }

    fn add(&mut self, subject: &str, kind: &str, value: impl std::fmt::Debug) {
        self.facts.insert((subject.to_owned(), kind.to_owned()), format!("{value:?}"));
    }

    async fn add_topic(&mut self, client: &Client, name: &str) {
        let topic = client.describe_topic(name).await.unwrap();
        let is_compacted =
            topic.config.get("cleanup.policy").is_some_and(|policy| policy == "compact");
        let is_portable = self.is_portable;
        // Each cluster deletes consumed records at its own pace.
        let is_changing =
            is_portable && topic.config.get("retention").is_some_and(|it| it == "consumed");
        self.add(name, "settings", BTreeMap::from_iter(topic.config));
        self.add(name, "partitions", topic.partitions.len());
        for partition in (0..topic.partitions.len() as u32).filter(|_| !is_changing) {
            let subject = format!("{name}/{partition}");
            let (offsets, mut records) = match read(client, name, partition).await {
                Ok(read) => read,
                Err(error) => {
                    self.facts
                        .insert((subject, "records".to_owned()), format!("{UNREADABLE}{error}"));
                    continue;
                }
            };
            if is_compacted {
                // Compaction removes the replaced records at any time.
                let latest: BTreeMap<_, _> =
                    records.into_iter().map(|record| (record.key.clone(), record)).collect();
                records = latest.into_values().collect();
            }
            let brief = |record: &StoredRecord| {
                let value = record.value.as_ref().map(|value| crc32fast::hash(value));
                // Compaction merges batches, which then share one append time.
                let append_time_ms =
                    if is_compacted || is_portable { 0 } else { record.append_time_ms };
                (record.offset, record.key.clone(), value, append_time_ms)
            };
            self.add(&subject, "offsets", offsets);
            self.add(&subject, "records", records.iter().map(brief).collect::<Vec<_>>());
        }
    }

    async fn add_group(&mut self, client: &Client, name: &str) {
        let mut group = client.describe_group(name).await.unwrap();
        if self.is_portable {
            group.id.clear();
        }
        if let Some(declaration) = &mut group.declaration {
            let arguments = BTreeMap::from_iter(std::mem::take(&mut declaration.arguments));
            self.add(name, "arguments", arguments);
        }
        // A restored group has new generations, so that the members of the lost cluster cannot
        // commit.
        self.add(name, "group", Group { generation: 0, partitions: Vec::new(), ..group.clone() });
        let has_filter =
            group.subscriptions.iter().any(|subscription| !subscription.filter.is_empty());
        for found in client.fetch_offsets(name, Vec::new()).await.unwrap() {
            let subject = format!("{}/{}", found.topic, found.partition);
            // After partitions were added, a keyed queue delays some records for a moment of the
            // wall clock.
            let delayed = found.delayed.unwrap_or(0);
            let mut offset = GroupOffset {
                generation: 0,
                lag_ms: None,
                lag: Some(found.lag() + delayed),
                retrying: found.retrying.map(|retrying| retrying + delayed),
                delayed: None,
                next_offset: found.next_offset % SKIP_OFFSETS,
                log_start_offset: found.log_start_offset % SKIP_OFFSETS,
                high_watermark: found.high_watermark % SKIP_OFFSETS,
                skips: Vec::new(),
                ..found
            };
            if self.is_portable {
                (offset.leader_epoch, offset.log_start_offset) = (0, 0);
            }
            if has_filter {
                // The queue looks for matching records in the background, at any time. This scan
                // also moves the queue past deleted records.
                offset.next_offset = 0;
                offset.lag = Some(0);
                offset.missed_records = 0;
            }
            self.add(&subject, &format!("offset of {name}"), offset);
        }
        if group.max_attempts.is_none() {
            return;
        }
        for retrying in [false, true] {
            let filter =
                Some(FailedRecordFilter { group: name.to_owned(), retrying, ..Default::default() });
            let request = ListFailedRecordsRequest { filter, ..Default::default() };
            for mut record in client.call(request).await.unwrap().records {
                if self.is_portable {
                    (record.failed_ms, record.first_failed_ms, record.record) = (0, 0, None);
                }
                let subject = format!("{}/{}", record.topic, record.partition);
                self.add(&subject, &format!("failure of {name} at {}", record.offset), record);
            }
        }
    }

    /// Returns the partitions that a consumer cannot read, with the errors.
    pub fn errors(&self) -> Vec<(String, String)> {
        let unreadable = self.facts.iter().filter(|(_, value)| value.starts_with(UNREADABLE));
        unreadable.map(|((subject, _), error)| (subject.clone(), error.clone())).collect()
    }

    /// Describes the facts that differ, except those about the `ignored` partitions.
    pub fn differences(&self, restored: &Self, ignored: &[String]) -> Vec<String> {
        let mut differences = Vec::new();
        let only_restored = restored.facts.keys().filter(|key| !self.facts.contains_key(*key));
        for key in self.facts.keys().chain(only_restored) {
            let (expected, found) = (self.facts.get(key), restored.facts.get(key));
            if expected != found && !ignored.contains(&key.0) {
                differences.push(format!("{key:?}\n  expected {expected:?}\n  found    {found:?}"));
            }
        }
        differences
    }
}

/// Returns the log start offset and the high watermark of a partition, and its records.
pub async fn read(
    client: &Client,
    topic: &str,
    partition: u32,
) -> Result<((u64, u64), Vec<StoredRecord>), Error> {
    let ends =
        client.list_offsets(topic, vec![partition], quipu::client::OffsetSpec::Latest).await?;
    let offsets = (ends[0].log_start_offset, ends[0].high_watermark);
    let mut records = Vec::new();
    let mut offset = offsets.0;
    while offset < offsets.1 {
        let request = FetchRequest {
            topic: topic.to_owned(),
            partition,
            offset,
            max_wait_ms: 1_000,
            ..Default::default()
        };
        let fetched = client.call(request).await?;
        records.extend(fetched.records);
        offset = fetched.next_offset;
    }
    // A restored partition ends with a skip.
    Ok(((offsets.0 % SKIP_OFFSETS, offsets.1 % SKIP_OFFSETS), records))
}
