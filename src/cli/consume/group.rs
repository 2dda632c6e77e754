//! `quipu consume --group`: reads as a member of a group.
//!
//! A record counts as processed when it has reached the [`Destination`] of standard output. So that
//! is confirmed before each offset commit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use quipu_client::{
    Assigned, Client, Commit, Error, GroupConsumer, GroupConsumerConfig, GroupEvent, OffsetSpec,
    Record, TopicPartition,
};
use quipu_engine::telemetry::is_hangup_ignored;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{ErrorReason, Group, GroupMode, GroupPartition};
use quipu_protocol::types::parse_duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::destination::Destination;
use super::{Printer, announce_gap, announce_held_back, end_check_interval, queue, tell};
use crate::EXIT_FAILED;
use crate::connection::{usage_error, with_group_hint};
use crate::output::Output;

/// Time after the second signal in which the command can end in order.
const END_WAIT: Duration = Duration::from_secs(5);

/// The options of a group member.
#[derive(Debug, clap::Args)]
pub(super) struct Membership {
    /// Static name of this member, which keeps its partitions during a restart
    #[arg(long, value_name = "NAME", requires = "group")]
    instance_id: Option<String>,
    /// Interval between offset commits [default: 1s]
    #[arg(long, value_name = "DURATION", requires = "group",
        value_parser = parse_duration)]
    auto_commit: Option<Duration>,
    /// Do not commit offsets, so that the records are read again
    #[arg(long, requires = "group", conflicts_with = "auto_commit")]
    no_commit: bool,
    /// Rack of this member; it prefers partitions with a replica there
    #[arg(long, requires = "group")]
    rack: Option<String>,
}

/// The names of a group and of topics.
#[derive(Debug, Clone, Copy)]
pub(super) struct Named<'a> {
    pub(super) group: &'a str,
    pub(super) topics: &'a [String],
}

/// Reads until the end, a number of records, or a signal.
pub(super) async fn consume(
    args: &super::Args,
    named: Named<'_>,
    client: &Client,
    printer: Printer,
    output: &mut Output,
) -> anyhow::Result<()> {
    let group = check_topics(client, named).await?;
    if args.until_end {
        let topics: BTreeSet<_> = group.partitions.iter().map(|at| at.topic.as_str()).collect();
        for topic in topics {
            // The offsets serve only for a warning, so an error does not stop the command.
            if let Ok(ends) = client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await {
                announce_held_back(topic, &ends);
            }
        }
    }
    let (stop, mut end) = interruptions()?;
    if matches!(group.mode(), GroupMode::Queue | GroupMode::KeyedQueue) {
        return queue::work(args, &group, client, &printer, output, stop, end).await;
    }
    tokio::select! {
        consumed = consume_until(args, named, client, printer, output, stop) => consumed,
        _ = end.changed() => bail!("interrupted"),
    }
}

/// Reads until the end, a number of records, or `stop` is true.
async fn consume_until(
    args: &super::Args,
    named: Named<'_>,
    client: &Client,
    printer: Printer,
    output: &mut Output,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    args.work.check_no_queue(named.group);
    let destination = Destination::of_stdout(stop.clone()).context("standard output")?;
    if !args.member.no_commit {
        args.check_output(named.group, &destination);
    }
    let config = args.member.config(named.group);
    let mut reader = Reader {
        consumer: client.group_consumer(config),
        printer,
        output,
        destination,
        unconfirmed: 0,
        has_unprinted: false,
        group: named.group,
        commit_interval: args.member.commit_interval(),
        committed: Instant::now(),
        ends: args.until_end.then(BTreeMap::new),
        assigned: BTreeSet::new(),
        client,
        left: args.max_records.unwrap_or(u64::MAX),
    };
    let read = reader.read(stop).await;
    let committed = reader.finish().await;
    // Other members get the partitions at once, also after an error.
    let closed = reader.consumer.close().await;
    read.and(committed).and(closed.context("leaving the group"))
}

/// Returns the group, or an error if it has a webhook or does not read one of the topics.
async fn check_topics(client: &Client, named: Named<'_>) -> anyhow::Result<Group> {
    let call = client.describe_group(named.group);
    let group = with_group_hint(client, named.group, call).await?;
    if group.webhook.is_some() {
        bail!(advice!(
            "queue {name} has a webhook, which would miss the records that this command finishes; \
             read the topic without --group, or remove the webhook with `quipu queue alter {name} \
             --webhook ''`",
            name = named.group
        ));
    }
    if group.paused == Some(true) {
        tell(advice!(
            "{name} is paused: `quipu queue alter {name} --resume` continues",
            name = named.group
        ));
    }
    for topic in named.topics {
        let is_read = group.topics.contains(topic)
            || group.partitions.iter().any(|partition| partition.topic == *topic);
        if !is_read {
            let topics = group.topics.join(", ");
            bail!("group {} does not read topic {topic}: it reads {topics}", named.group);
        }
    }
    Ok(group)
}

/// Handles SIGINT, SIGTERM and SIGHUP: after the first one, the first receiver has the value true.
/// After the second one, the other receiver has it, too. SIGHUP stays ignored if it already was, so
/// that `nohup` works.
fn interruptions() -> anyhow::Result<(watch::Receiver<bool>, watch::Receiver<bool>)> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = (!is_hangup_ignored()).then(|| signal(SignalKind::hangup())).transpose()?;
    let (sender, receiver) = watch::channel(false);
    let (end, ended) = watch::channel(false);
    tokio::spawn(async move {
        let mut next = async || {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                Some(_) = async { hang_up.as_mut()?.recv().await } => {}
            }
        };
        next().await;
        sender.send_replace(true);
        next().await;
        end.send_replace(true);
        // A write to a full pipe can block the command, which then notices no signal.
        tokio::time::sleep(END_WAIT).await;
        std::process::exit(EXIT_FAILED.into());
    });
    Ok((receiver, ended))
}

impl Membership {
    /// Exits if an option needs a consumer group. A queue has no members and no offset commits.
    pub(super) fn check_queue(&self, queue: &str) {
        let options = [
            ("--no-commit", self.no_commit),
            ("--auto-commit", self.auto_commit.is_some()),
            ("--instance-id", self.instance_id.is_some()),
            ("--rack", self.rack.is_some()),
        ];
        if let Some((option, _)) = options.iter().find(|(_, is_given)| *is_given) {
            usage_error(&format!(
                "{option} needs a consumer group, and {queue} is a queue, whose records are \
                 finished one by one. To look at records without finishing them, use `quipu \
                 consume TOPIC`"
            ));
        }
    }

    fn commit_interval(&self) -> Option<Duration> {
        (!self.no_commit).then(|| self.auto_commit.unwrap_or(Duration::from_secs(1)))
    }

    /// Returns the configuration of the consumer. It commits nothing by itself, because it does not
    /// know which records were written.
    fn config(&self, group: &str) -> GroupConsumerConfig {
        GroupConsumerConfig {
            instance: self.instance_id.clone(),
            client_id: "quipu-consume".to_owned(),
            rack: self.rack.clone().unwrap_or_default(),
            commit: Commit::Manual,
            ..GroupConsumerConfig::new(group)
        }
    }
}

struct Reader<'a> {
    consumer: GroupConsumer,
    printer: Printer,
    output: &'a mut Output,
    destination: Destination,
    /// The number of printed records that may not have reached the destination.
    unconfirmed: u64,
    /// True if the output of the last record has failed.
    has_unprinted: bool,
    group: &'a str,
    /// `None` if no offsets are committed.
    commit_interval: Option<Duration>,
    committed: Instant,
    /// End offsets of the partitions that are not read to their ends yet.
    ends: Option<BTreeMap<TopicPartition, u64>>,
    /// The assigned partitions. A partition can be revoked first, and then also lost.
    assigned: BTreeSet<TopicPartition>,
    client: &'a Client,
    /// Records that may still be printed.
    left: u64,
}

impl Reader<'_> {
    async fn read(&mut self, mut stop: watch::Receiver<bool>) -> anyhow::Result<()> {
        while self.left > 0 && !*stop.borrow() {
            self.commit_if_due().await?;
            if let Some(event) = self.consumer.try_next() {
                self.take(event).await?;
                continue;
            }
            if self.is_at_end().await? {
                break;
            }
            // The next record may take long.
            self.output.flush()?;
            let event = tokio::select! {
                event = self.consumer.next() => event?,
                () = tokio::time::sleep(end_check_interval()) => continue,
                _ = stop.changed() => break,
            };
            self.take(event).await?;
        }
        Ok(())
    }

    /// Returns true if all partitions were read to their ends, and no more will be assigned.
    async fn is_at_end(&mut self) -> anyhow::Result<bool> {
        let Some(ends) = &mut self.ends else { return Ok(false) };
        ends.retain(|at, end| self.consumer.next_offset(at).is_some_and(|next| next < *end));
        let member_id = self.consumer.member_id();
        if !ends.is_empty() || member_id.is_empty() {
            return Ok(false);
        }
        // Partitions are assigned one after the other.
        let group = self.client.describe_group(self.group).await?;
        let own = group.members.iter().find(|member| member.member_id == member_id);
        let has_all =
            own.is_some_and(|member| member.partition_count as usize == self.assigned.len());
        let may_get = |partition: &GroupPartition| {
            partition.target_member_id == member_id || partition.member_id.is_empty()
        };
        Ok(has_all && !group.partitions.iter().any(may_get))
    }

    async fn take(&mut self, event: GroupEvent) -> anyhow::Result<()> {
        match event {
            GroupEvent::Record(record) => {
                self.left -= 1;
                self.print(&record).await.inspect_err(|_| self.has_unprinted = true)?;
            }
            GroupEvent::Gap(gap) => announce_gap(&gap),
            GroupEvent::Assigned(assigned) => self.on_assigned(&assigned),
            GroupEvent::Revoked(revoked) => {
                tell(format!("released {}", list(&revoked.partitions)));
                self.forget(&revoked.partitions);
                self.commit().await?;
            }
            GroupEvent::Lost(lost) => {
                let reason = lost.reason.as_str_name().trim_start_matches("LOST_REASON_");
                tell(format!("lost {}: {}", list(&lost.partitions), reason.to_lowercase()));
                self.forget(&lost.partitions);
            }
        }
        Ok(())
    }

    async fn print(&mut self, record: &Record) -> anyhow::Result<()> {
        self.printer.print(record, self.output)?;
        if self.commit_interval.is_some() && self.destination.takes_single_records() {
            return self.destination.confirm(self.output, 1).await;
        }
        self.unconfirmed += 1;
        Ok(())
    }

    fn on_assigned(&mut self, assigned: &[Assigned]) {
        let describe = |assigned: &Assigned| {
            format!("{}/{} at {}", assigned.topic, assigned.partition, assigned.next_offset)
        };
        let positions: Vec<String> = assigned.iter().map(describe).collect();
        tell(format!("reading {} as {}", positions.join(", "), self.group));
        for assigned in assigned {
            let topic = assigned.topic.clone();
            let partition = TopicPartition { topic, partition: assigned.partition };
            if let Some(ends) = &mut self.ends {
                ends.insert(partition.clone(), assigned.high_watermark);
            }
            self.assigned.insert(partition);
        }
    }

    fn forget(&mut self, partitions: &[TopicPartition]) {
        for partition in partitions {
            self.assigned.remove(partition);
            if let Some(ends) = &mut self.ends {
                ends.remove(partition);
            }
        }
    }

    async fn commit_if_due(&mut self) -> anyhow::Result<()> {
        if self.commit_interval.is_some_and(|interval| self.committed.elapsed() >= interval) {
            self.commit().await?;
        }
        Ok(())
    }

    /// Confirms the output and commits its offsets. If a partition was lost meanwhile, its new
    /// member continues at the last commit.
    async fn commit(&mut self) -> anyhow::Result<()> {
        if self.commit_interval.is_none() {
            return self.output.flush();
        }
        if self.unconfirmed > 0 {
            self.destination.confirm(self.output, self.unconfirmed).await?;
            self.unconfirmed = 0;
        }
        match self.consumer.commit_processed().await {
            Err(error) if is_lost(&error) => tell(format!("not committed: {error}")),
            outcome => outcome.context("committing offsets")?,
        }
        self.committed = Instant::now();
        Ok(())
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        if !self.has_unprinted {
            self.consumer.mark_processed();
        }
        let committed = self.commit().await;
        if self.commit_interval.is_some() && self.unconfirmed > 0 {
            tell("the last records may not have arrived, so the group stays at its last commit");
        }
        committed
    }
}

/// Returns true if this member has lost the partition or its membership.
fn is_lost(error: &Error) -> bool {
    use ErrorReason::{IllegalGeneration, PartitionNotAssigned, UnknownMemberId};
    matches!(error.reason(), PartitionNotAssigned | IllegalGeneration | UnknownMemberId)
}

fn list(partitions: &[TopicPartition]) -> String {
    let names: Vec<String> = partitions.iter().map(TopicPartition::to_string).collect();
    names.join(", ")
}
