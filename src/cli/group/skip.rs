//! `quipu group skip`: passes the record at which a group is stuck.

use anyhow::{Context as _, bail, ensure};
use quipu_client::{Client, ConsumerConfig, Event, GroupStart, OffsetSpec, Record};
use quipu_engine::group::subscription::matches;
use quipu_protocol::advice;
use quipu_protocol::filter::{Filter, Match};
use quipu_protocol::proto::v1::{Group, GroupOffset, TopicPartitions};

use super::{is_queue, parse_partitions};
use crate::completions;
use crate::confirmation::Confirmation;
use crate::connection::with_group_hint;
use crate::output::{Output, tell};
use crate::record_json::line;

/// The number of partitions that an error lists.
const LISTED_MAX: usize = 10;
const LATER_RECORD: &str = "a member that crashes does not commit its last records: if its log \
                            names a later offset, use --offset";

/// The options of `quipu group skip`.
#[derive(Debug, clap::Args)]
pub(super) struct Skip {
    /// The group
    #[arg(add = completions::groups())]
    name: String,
    /// The partition, which `quipu doctor` names [default: the only one with unread records]
    #[arg(long, value_name = "T[:P]", value_parser = parse_partitions)]
    topic: Option<TopicPartitions>,
    /// The record, which is skipped with all before it [default: the group's next one]
    #[arg(long)]
    offset: Option<u64>,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Skip {
    pub(super) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        let group = with_group_hint(client, name, client.describe_group(name)).await?;
        if is_queue(group.mode()) {
            bail!(advice!(
                "{name} is a queue, whose failing records become dead letters: see `quipu queue \
                 dead-letters {name}`",
                name
            ));
        }
        let stuck = self.find_partition(client, Vec::from_iter(self.topic.clone())).await?;
        let next = stuck.next_offset.max(stuck.log_start_offset);
        let from = self.offset.unwrap_or(next);
        ensure!(from >= next, "{name} has passed offset {from}, and continues at {next}");
        let record = first_record(client, &stuck, from, filter_of(&group, &stuck.topic)?).await?;
        if self.offset.is_some_and(|offset| offset != record.offset) {
            bail!("{name} gets no record at offset {from}; the next one is at {}", record.offset);
        }
        output.json_line(&line(&record))?;
        output.flush()?;
        if self.confirmation.dry_run {
            return Ok(());
        }
        let GroupOffset { topic, partition, next_offset, .. } = stuck;
        let place = format!("offset {} of {topic}/{partition}", record.offset);
        let loss = if from == next {
            tell(LATER_RECORD);
            format!("the group {name} will never get this record, {place}")
        } else {
            format!("the group {name} will never get the records from offset {next} to {place}")
        };
        self.confirmation.request(async || Ok(Some(loss.clone()))).await?;
        let partitions = vec![TopicPartitions { topic, partitions: vec![partition] }];
        // A reset to this offset would otherwise move the group back.
        if self.find_partition(client, partitions.clone()).await?.next_offset != next_offset {
            bail!("nothing was skipped, because {name} has continued meanwhile");
        }
        let after = GroupStart::At(OffsetSpec::Offset(record.offset + 1));
        for reset in client.reset_offsets(name, partitions, after, false).await? {
            if let Some(error) = reset.error {
                bail!("cannot skip {place}: {}", error.message);
            }
        }
        tell(format!("{name} has skipped {place}"));
        Ok(())
    }

    /// Returns the offset of the group in the only one of `topics` that has unread records.
    async fn find_partition(
        &self,
        client: &Client,
        topics: Vec<TopicPartitions>,
    ) -> anyhow::Result<GroupOffset> {
        let name = &self.name;
        let mut behind = client.fetch_offsets(name, topics).await?;
        if let Some(error) = behind.iter().find_map(|at| at.error.as_ref()) {
            bail!("an offset of {name} is unknown: {}", error.message);
        }
        behind.retain(|at| at.lag.is_some_and(|lag| lag > 0));
        if behind.len() > 1 {
            let place = |at: &GroupOffset| format!("{}:{}", at.topic, at.partition);
            let places = Vec::from_iter(behind.iter().take(LISTED_MAX).map(place)).join(", ");
            bail!(
                "{name} has unread records in {} partitions: choose one with --topic, such as \
                 {places}",
                behind.len()
            );
        }
        let place = if self.topic.is_some() { " in this part of its topics" } else { "" };
        behind.pop().with_context(|| format!("{name} has no unread record to skip{place}"))
    }
}

/// Returns the filter with which a group reads a topic.
fn filter_of(group: &Group, topic: &str) -> anyhow::Result<Option<Filter>> {
    let named = group.topics.iter().find(|entry| *entry == topic);
    let entry = named.or_else(|| group.topics.iter().find(|pattern| matches(pattern, topic)));
    let found = group.subscriptions.iter().find(|it| Some(&it.topic) == entry);
    Ok(found.filter(|it| !it.filter.is_empty()).map(|it| it.filter.parse()).transpose()?)
}

/// Returns the first record that the group gets in a partition, from an offset on.
async fn first_record(
    client: &Client,
    at: &GroupOffset,
    offset: u64,
    filter: Option<Filter>,
) -> anyhow::Result<Record> {
    let start = OffsetSpec::Offset(offset);
    let partitions = vec![(at.partition, start)];
    let mut replay =
        client.replay(ConsumerConfig { partitions, ..ConsumerConfig::new(&at.topic, start) });
    while let Some(event) = replay.next().await? {
        let Event::Record(record) = event else { continue };
        let headers = record.headers.iter().map(quipu_client::Header::as_pair);
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        if filter.as_ref().is_none_or(|it| it.matches_parts(key, value, headers) == Match::Yes) {
            return Ok(record);
        }
    }
    bail!("{}/{} has no further record for the group", at.topic, at.partition)
}
