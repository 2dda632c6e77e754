//! `quipu group`: creates, shows, resets and deletes consumer groups.

pub(crate) mod subscribe;

pub(super) mod print;
mod skip;

use std::cmp::Reverse;
use std::time::Duration;

use quipu_client::{Client, Error, ErrorReason, GroupStart};
use quipu_protocol::proto::v1::{
    CreateGroupRequest, DeleteGroupRequest, Group, GroupMode, GroupSummary, OffsetReset,
    ResetOffsetsRequest, SubscribeRequest, TopicPartitions,
};
use quipu_protocol::types::input::items;
use quipu_protocol::types::parse_duration;
use serde_json::json;

use super::confirmation::{Approval, Confirmation, Subject};
use super::connection::{usage_error, with_group_hint, with_topic_hint};
use super::creation::IfExists;
use super::offset_spec::{Consent, parse_group_start};
use super::output::{Output, tell};
use super::{ExitStatus, completions};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Create a group and set its starting offsets
    Create(Create),
    /// List groups with their members and their lag: the number of records not yet committed
    List(List),
    /// Show the members, the offsets and the lag of a group
    Describe(Describe),
    /// Change the filter of a group
    Alter(Alter),
    /// Reset a group's offsets to replay or skip records. Active members resume from there
    Reset(Reset),
    /// Print the record at which a group is stuck, and skip it
    Skip(skip::Skip),
    /// Add a topic to a group, or change the filter for a topic
    Subscribe(subscribe::Subscribe),
    /// Remove a topic that the members no longer read
    Unsubscribe(subscribe::Unsubscribe),
    /// Delete a group and its committed offsets
    Delete(Delete),
}

/// The options of `quipu group create`.
#[derive(Debug, clap::Args)]
struct Create {
    /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
    name: String,
    /// Topic to read, or a pattern with *; can be repeated
    #[arg(long = "topic", value_name = "T", required = true, add = completions::topics())]
    topics: Vec<String>,
    /// First offset: earliest, latest, an offset, a time, an age like 2h, or group:OTHER
    #[arg(long, value_name = "OFFSET", value_parser = parse_group_start,
        allow_hyphen_values = true)]
    from: Option<GroupStart>,
    #[command(flatten)]
    consent: Consent,
    /// Deliver only the records that meet this condition: see `quipu consume --help`
    #[arg(long, value_name = "CONDITION")]
    filter: Option<String>,
    /// Time without a heartbeat after which a member loses its partitions
    #[arg(long, value_name = "DURATION", default_value = "30s",
        value_parser = parse_duration)]
    session_timeout: Duration,
    /// Delete the group after this time without a member [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    idle_expiry: Option<Duration>,
    #[command(flatten)]
    if_exists: IfExists,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The options of `list`, for groups and queues.
#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// List only names with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Sort order; `lag` puts the largest lag first
    #[arg(long, value_enum, default_value = "name")]
    sort: Order,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Order {
    Name,
    Lag,
}

/// The options of `describe`, for groups and queues.
#[derive(Debug, clap::Args)]
pub(super) struct Describe {
    /// The group or queue
    #[arg(add = completions::groups())]
    pub(super) name: String,
    /// Only this topic, or these partitions of it; can be repeated
    #[arg(long = "topic", value_name = "T[:P[,P…]]", value_parser = parse_partitions)]
    topics: Vec<TopicPartitions>,
}

/// The options of `quipu group alter`.
#[derive(Debug, clap::Args)]
struct Alter {
    /// The group
    #[arg(add = completions::groups())]
    name: String,
    /// Deliver only the records that meet this condition; '' removes the filter
    #[arg(long, value_name = "CONDITION")]
    filter: String,
    /// Change the filter only for this topic of the group [default: all its topics]
    #[arg(long, value_name = "T", add = completions::topics())]
    topic: Option<String>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The options of `reset`, for groups and queues.
#[derive(Debug, clap::Args)]
pub(super) struct Reset {
    /// The group or queue
    #[arg(add = completions::groups())]
    pub(super) name: String,
    /// The next record to deliver: earliest, latest, an offset, a time, an age like 2h, or
    /// group:OTHER
    #[arg(long, value_name = "OFFSET", value_parser = parse_group_start,
        allow_hyphen_values = true)]
    from: GroupStart,
    #[command(flatten)]
    consent: Consent,
    /// Only this topic, or these partitions of it; can be repeated
    #[arg(long = "topic", value_name = "T[:P[,P…]]", value_parser = parse_partitions)]
    topics: Vec<TopicPartitions>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The options of `delete`, for groups and queues.
#[derive(Debug, clap::Args)]
pub(super) struct Delete {
    /// The group or queue
    #[arg(add = completions::groups())]
    pub(super) name: String,
    /// Delete it even if it has members or unfinished records
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
The members of a consumer group share the partitions of its topics, and read each partition in
order. The group stores an offset for each partition, from which the members resume after a
restart. For jobs with retries and dead letters, see `quipu queue`.

Examples:
  quipu group create billing --topic orders --from earliest
  quipu consume --group billing
  quipu group list --sort lag             largest lag first
  quipu group describe billing            its slowest member first
  quipu -o json group describe billing | jq '[.offsets[].lag] | add'
  quipu group reset billing --from 500 --topic orders:0    replay partition 0 from offset 500
  quipu group reset billing --from 1h --dry-run
  quipu group reset billing --from event:1h    by the records' own times
  quipu group skip billing --topic orders:0
  quipu group create audit --topic 'orders-*' --from group:billing

JSON:
  list             [GroupSummary]
  describe         Group, and `offsets`: [GroupOffset]
  create, alter    Group
  reset            {group, dry_run, partitions: [OffsetReset]}
  skip             the record, as `quipu consume` prints it
  delete           {group, id}
Capitalized names are API messages: see proto/quipu/v1/group.proto.";

pub(super) async fn run(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    match &args.command {
        Subcommand::Create(create) => create.run(client, output).await?,
        Subcommand::List(list) => print::groups(&list.read(client, false).await?, output)?,
        Subcommand::Describe(describe) => {
            let name = &describe.name;
            let group = with_group_hint(client, name, client.describe_group(name)).await?;
            return describe.print(&group, client, output).await;
        }
        Subcommand::Alter(alter) => alter.run(client, output).await?,
        Subcommand::Reset(reset) => return reset.run(client, output).await,
        Subcommand::Skip(skip) => skip.run(client, output).await?,
        Subcommand::Subscribe(subscribe) => subscribe.run(client, output).await?,
        Subcommand::Unsubscribe(unsubscribe) => unsubscribe.run(client, output).await?,
        Subcommand::Delete(delete) => delete.run(client, output).await?,
    }
    Ok(ExitStatus::Good)
}

impl Create {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let request = CreateGroupRequest {
            name: self.name.clone(),
            mode: GroupMode::Ordered.into(),
            topics: self.topics.clone(),
            start: Some(start(self.from.clone(), self.consent).into()),
            session_timeout_ms: u32::try_from(self.session_timeout.as_millis()).unwrap_or(u32::MAX),
            idle_expiry_ms: self.idle_expiry.map_or(0, milliseconds),
            filter: self.filter.clone().unwrap_or_default(),
            ..CreateGroupRequest::default()
        };
        let topic = self.topics.first().map_or("", String::as_str);
        let created = create(client, self.confirmation, request).await?;
        if self.if_exists.accepts(&created) {
            let group = client.describe_group(&self.name).await?;
            anyhow::ensure!(
                !is_queue(group.mode()),
                "{} is a queue, not a consumer group",
                self.name
            );
            return print::changed(
                &group,
                None,
                &self.if_exists.found("group", &self.name)?,
                output,
            );
        }
        let group = with_topic_hint(client, topic, async { created }).await?;
        let done = if self.confirmation.dry_run { "valid" } else { "created" };
        print::changed(&group, None, &format!("{done} group {}", self.name), output)
    }
}

/// Creates a group or a queue once the user has confirmed its losses. A dry run prints them, and
/// returns the group as it would be. The inner error is that of the cluster.
pub(super) async fn create(
    client: &Client,
    confirmation: Confirmation,
    request: CreateGroupRequest,
) -> anyhow::Result<Result<Group, Error>> {
    let created = async {
        if confirmation.dry_run {
            for loss in client.plan_change(request.clone().into()).await? {
                tell(loss.description);
            }
            return Ok(client.call(CreateGroupRequest { validate_only: true, ..request }).await?);
        }
        confirmation.change(client, Subject::Other, request).await
    };
    match created.await {
        Ok(created) => Ok(Ok(created.group.unwrap_or_default())),
        Err(error) => error.downcast().map(Err),
    }
}

impl List {
    /// Returns either the queues or all other groups.
    pub(super) async fn read(
        &self,
        client: &Client,
        wants_queues: bool,
    ) -> anyhow::Result<Vec<GroupSummary>> {
        let mut groups = client.list_groups(&self.prefix).await?;
        groups.retain(|group| is_queue(group.mode()) == wants_queues);
        if self.sort == Order::Lag {
            groups.sort_by_key(|group| Reverse(group.lag));
        }
        Ok(groups)
    }
}

impl Describe {
    pub(super) async fn print(
        &self,
        group: &Group,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<ExitStatus> {
        let offsets = client.fetch_offsets(&self.name, self.topics.clone()).await?;
        let mut bindings = Vec::new();
        if is_queue(group.mode()) {
            bindings = client.list_bindings("", &self.name).await?;
            bindings.retain(|binding| !binding.to_exchange);
        }
        print::described(group, &offsets, &bindings, output)
    }
}

impl Alter {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        let group = with_group_hint(client, name, client.describe_group(name)).await?;
        let topics = match &self.topic {
            Some(topic) if group.topics.contains(topic) => vec![topic.clone()],
            Some(topic) => anyhow::bail!(
                "{topic} is not a topic of {name}, which reads {}",
                group.topics.join(", ")
            ),
            None => group.topics.clone(),
        };
        let requests = Vec::from_iter(topics.into_iter().map(|topic| SubscribeRequest {
            group: name.clone(),
            topic,
            filter: self.filter.clone(),
            ..SubscribeRequest::default()
        }));
        let changes = requests.iter().cloned().map(Into::into).collect();
        let approval = self.confirmation.approve(client, Subject::Group(name), changes).await?;
        for request in requests {
            approval.call(client, request).await?;
        }
        // The response of a subscription has no partitions.
        let group = client.describe_group(name).await?;
        print::changed(&group, None, &format!("changed the filter of {name}"), output)
    }
}

impl Reset {
    pub(super) async fn run(
        &self,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<ExitStatus> {
        let Self { name, topics, confirmation, .. } = self;
        let from = self.consent.apply_to_group(self.from.clone());
        let call = client.reset_offsets(name, topics.clone(), from.clone(), true);
        let mut resets = with_group_hint(client, name, call).await?;
        if !confirmation.dry_run {
            check_offsets_exist(&resets)?;
            let request = ResetOffsetsRequest {
                group: name.clone(),
                topics: topics.clone(),
                target: Some(from.into()),
                ..ResetOffsetsRequest::default()
            };
            let changes = vec![request.clone().into()];
            let approval = confirmation.approve(client, Subject::Group(name), changes).await?;
            resets = reset_all(client, &approval, request).await?;
        }
        print::resets(name, confirmation.dry_run, &resets, output)
    }
}

impl Delete {
    pub(super) async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        let request = DeleteGroupRequest {
            group: name.clone(),
            force: self.force,
            // The confirmation has named the other readers.
            with_shared_topics: true,
        };
        let id = self.confirmation.change(client, Subject::Group(name), request).await?.group_id;
        output.result(&json!({"group": name, "id": id}), &format!("deleted {name} ({id})"))
    }
}

pub(super) fn is_queue(mode: GroupMode) -> bool {
    matches!(mode, GroupMode::Queue | GroupMode::KeyedQueue)
}

/// Returns the first offset of a new group or queue. Exits if `--from` is missing.
pub(super) fn start(from: Option<GroupStart>, consent: Consent) -> GroupStart {
    let Some(from) = from else {
        usage_error(
            "--from is missing: use `--from earliest` for all existing records, `--from latest` \
             for new ones only, or an offset, a time, an age or group:OTHER",
        );
    };
    consent.apply_to_group(from)
}

/// Resets the offsets on all pages of a request.
pub(super) async fn reset_all(
    client: &Client,
    approval: &Approval,
    mut request: ResetOffsetsRequest,
) -> anyhow::Result<Vec<OffsetReset>> {
    let mut resets = Vec::new();
    loop {
        let page = approval.call(client, request.clone()).await?;
        resets.extend(page.resets);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(resets);
        }
    }
}

/// Fails if a partition does not have the offset of a reset. The cluster would otherwise reset only
/// the other partitions.
fn check_offsets_exist(plan: &[OffsetReset]) -> anyhow::Result<()> {
    for OffsetReset { topic, partition, error, .. } in plan {
        if let Some(error) = error
            && error.reason() == ErrorReason::OffsetOutOfRange
        {
            anyhow::bail!(
                "{topic}/{partition}: {}; nothing was changed\nhint: each partition has its own \
                 offsets; name one with --topic TOPIC:PARTITION, or use a time",
                error.message
            );
        }
    }
    Ok(())
}

pub(super) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses `TOPIC` or `TOPIC:P,P`.
fn parse_partitions(text: &str) -> Result<TopicPartitions, String> {
    let (topic, partitions) = text.split_once(':').unwrap_or((text, ""));
    let partitions: Result<Vec<u32>, _> = items(partitions).map(str::parse).collect();
    match partitions {
        Ok(partitions) if !topic.is_empty() => {
            Ok(TopicPartitions { topic: topic.to_owned(), partitions })
        }
        _ => Err("use TOPIC, or TOPIC:0,3 for some partitions".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_parsed() {
        let read = |text| parse_partitions(text).map(|read| (read.topic, read.partitions));
        assert_eq!(read("orders"), Ok(("orders".into(), vec![])));
        assert_eq!(read("orders:0,12"), Ok(("orders".into(), vec![0, 12])));
        for text in ["", ":1", "orders:x", "orders:1,-2"] {
            assert!(parse_partitions(text).is_err(), "{text}");
        }
    }
}
