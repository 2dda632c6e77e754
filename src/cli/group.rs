//! `quipu group`: creates, shows, resets and deletes consumer groups.

use std::cmp::Reverse;
use std::time::Duration;

use quipu_client::{Client, GroupStart};
use quipu_protocol::proto::v1::{
    AlterGroupRequest, CreateGroupRequest, GroupMode, GroupOffset, TopicPartitions,
};
use serde_json::json;

use self::settings::{QueueSettings, new_secret};
use super::confirmation::Confirmation;
use super::connection::{self, with_group_hint, with_topic_hint};
use super::offset_spec::{Consent, parse_group_start};
use super::output::{Output, count};
use super::{ExitStatus, completions};

mod print;
mod settings;
mod subscribe;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Create a group with its first offsets
    Create(Create),
    /// List groups with their members and their lag: the number of unread records
    List {
        /// List only groups with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Order of the groups. `lag` begins with the one that has the most unread records
        #[arg(long, value_enum, default_value = "name")]
        sort: Order,
    },
    /// Show the members of a group, the slowest one first, and their partitions
    Describe {
        /// The group
        #[arg(add = completions::groups())]
        group: String,
    },
    /// Show the committed offsets and the lag of a group
    Lag {
        /// The group
        #[arg(add = completions::groups())]
        group: String,
        /// Only this topic, or these partitions of it; can be repeated
        #[arg(long = "topic", value_name = "T[:P[,P…]]", value_parser = parse_partitions)]
        topics: Vec<TopicPartitions>,
    },
    /// Set the committed offsets of a group; active members continue there
    Reset {
        /// The group
        #[arg(add = completions::groups())]
        group: String,
        /// earliest, latest, an offset, a time, an age like 2h, or group:OTHER
        #[arg(long, value_name = "OFFSET", value_parser = parse_group_start,
            allow_hyphen_values = true)]
        from: GroupStart,
        #[command(flatten)]
        consent: Consent,
        /// Only this topic, or these partitions of it; can be repeated
        #[arg(long = "topic", value_name = "T[:P[,P…]]", value_parser = parse_partitions)]
        topics: Vec<TopicPartitions>,
        /// Print the new offsets without setting them
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Change the settings of a queue, or pause it
    Alter(Alter),
    /// Change the filter for a topic of a group, or add a topic to a queue
    Subscribe(subscribe::Subscribe),
    /// Remove a topic from a queue, after the queue has finished the records stored so far
    Unsubscribe(subscribe::Unsubscribe),
    /// Delete a group and its committed offsets
    Delete {
        /// The group
        #[arg(add = completions::groups())]
        group: String,
        /// Delete the group even if it has members or unfinished records
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// The order of a list of groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Order {
    Name,
    Lag,
}

/// The options of `quipu group create`.
#[derive(Debug, clap::Args)]
struct Create {
    /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
    group: String,
    /// Topic to read, or a pattern with *; can be repeated. A queue delivers the first topic first
    #[arg(long = "topic", value_name = "T", required = true, add = completions::topics())]
    topics: Vec<String>,
    /// First offset: earliest, latest, an offset, a time, an age like 2h, or group:OTHER
    #[arg(long, value_name = "OFFSET", value_parser = parse_group_start,
        allow_hyphen_values = true)]
    from: Option<GroupStart>,
    #[command(flatten)]
    consent: Consent,
    /// Assignment of records to members
    #[arg(long, value_enum, default_value = "stream")]
    mode: Mode,
    /// Deliver only the records that meet this condition: see `quipu consume --help`
    #[arg(long, value_name = "CONDITION")]
    filter: Option<String>,
    #[command(flatten)]
    queue: QueueSettings,
    /// Time without a heartbeat after which a member loses its partitions
    #[arg(long, value_name = "DURATION", default_value = "30s",
        value_parser = humantime::parse_duration)]
    session_timeout: Duration,
    /// Delete the group after this time without a member or an offset commit [default: never]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    idle_expiry: Option<Duration>,
    /// Check the request only
    #[arg(long)]
    dry_run: bool,
}

/// The options of `quipu group alter`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Other settings keep their values. `quipu group subscribe` changes filters."
)]
struct Alter {
    /// The queue
    #[arg(add = completions::groups())]
    group: String,
    #[command(flatten)]
    queue: QueueSettings,
    /// Deliver no records until --resume. Workers can finish the records that they have
    #[arg(long)]
    pause: bool,
    /// Deliver records again
    #[arg(long, conflicts_with = "pause")]
    resume: bool,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Mode {
    /// Each partition is assigned to one member, which reads it in order
    Stream,
    /// Each record is given to one worker, which acknowledges it
    Queue,
    /// Like queue, but the records of a key are given to workers one after the other
    KeyedQueue,
}

const AFTER_HELP: &str = "\
A group stores an offset for each partition. Only offset commits of its members and
`reset` change them.

Examples:
  quipu group create billing --topic orders --from earliest
  quipu consume --group billing
  quipu group list --sort lag             the group that is behind most first
  quipu group describe billing            its slowest member first
  quipu group lag billing
  quipu group create payments --topic orders --from earliest --mode queue
  quipu group alter payments --pause
  quipu group alter payments --push https://example.org/payments --ttl 1h
  quipu group subscribe payments --topic orders --filter \"region = 'eu'\"
  quipu group subscribe payments --topic refunds --from latest
  quipu group reset payments --from latest    empty the queue, also its dead letters
  quipu -o json group lag billing | jq '[.partitions[].lag] | add'
  quipu group reset billing --from 1h --topic orders:0,3 --dry-run
  quipu group create audit --topic 'orders-*' --from group:billing

JSON:
  list       [GroupSummary]
  describe, subscribe, unsubscribe    Group
  create, alter    Group, and `secret` if the command has generated one
  lag        {group, partitions: [GroupOffset]}
  reset      {group, dry_run, partitions: [OffsetReset]}
  delete     {group, id}
Capitals stand for messages of the API: see proto/quipu/v1/group.proto.";

pub(super) async fn run(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    match &args.command {
        Subcommand::Create(create) => create.run(client, output).await?,
        Subcommand::List { prefix, sort } => {
            let mut groups = client.list_groups(prefix).await?;
            if *sort == Order::Lag {
                groups.sort_by_key(|group| Reverse(group.lag));
            }
            print::list(&groups, output)?;
        }
        Subcommand::Describe { group } => {
            let call = client.describe_group(group);
            print::described(&with_group_hint(client, group, call).await?, output)?;
        }
        Subcommand::Lag { group, topics } => {
            let call = client.fetch_offsets(group, topics.clone());
            return print::lag(group, &with_group_hint(client, group, call).await?, output);
        }
        Subcommand::Reset { group, from, consent, topics, dry_run, confirmation } => {
            let from = consent.apply_to_group(from.clone());
            if !dry_run {
                let loss = async || loss_of_reset(client, group, topics, &from).await;
                confirmation.request(loss).await?;
            }
            let call = client.reset_offsets(group, topics.clone(), from, *dry_run);
            let resets = with_group_hint(client, group, call).await?;
            return print::resets(group, *dry_run, &resets, output);
        }
        Subcommand::Alter(alter) => alter.run(client, output).await?,
        Subcommand::Subscribe(subscribe) => subscribe.run(client, output).await?,
        Subcommand::Unsubscribe(unsubscribe) => unsubscribe.run(client, output).await?,
        Subcommand::Delete { group, force, confirmation } => {
            confirmation.request(async || loss_of_group(client, group).await).await?;
            let call = client.delete_group(group, *force);
            let id = with_group_hint(client, group, call).await?;
            let deleted = json!({"group": group, "id": id});
            output.result(&deleted, &format!("deleted {group} ({id})"))?;
        }
    }
    Ok(ExitStatus::Good)
}

/// Describes what is lost with a group.
async fn loss_of_group(client: &Client, group: &str) -> anyhow::Result<Option<String>> {
    let described = with_group_hint(client, group, client.describe_group(group)).await?;
    let partitions = count(described.partitions.len() as u64, "partition");
    let contents = match described.mode() {
        GroupMode::Queue | GroupMode::KeyedQueue => {
            let offsets = client.fetch_offsets(group, Vec::new()).await?;
            let sum = |number: fn(&GroupOffset) -> u64| offsets.iter().map(number).sum();
            let waiting = sum(|offset| offset.lag + offset.delayed.unwrap_or(0));
            let dead = sum(|offset| offset.dead_letters.unwrap_or(0));
            format!("{} to process, and {}", count(waiting, "record"), count(dead, "dead letter"))
        }
        _ => count(described.members.len() as u64, "member"),
    };
    Ok(Some(format!(
        "{group} will be deleted, with its committed offsets in {partitions}. It has {contents}."
    )))
}

/// Describes the records that a group skips or reads again after a reset. Returns `None` if its
/// offsets stay the same.
async fn loss_of_reset(
    client: &Client,
    group: &str,
    topics: &[TopicPartitions],
    from: &GroupStart,
) -> anyhow::Result<Option<String>> {
    let call = client.reset_offsets(group, topics.to_vec(), from.clone(), true);
    let resets = with_group_hint(client, group, call).await?;
    let changed = || resets.iter().filter(|reset| reset.error.is_none());
    let skipped: u64 =
        changed().map(|reset| reset.new_offset.saturating_sub(reset.old_offset)).sum();
    let repeated: u64 =
        changed().map(|reset| reset.old_offset.saturating_sub(reset.new_offset)).sum();
    let unfinished: u64 = changed().filter_map(|reset| reset.unfinished).sum();
    Ok((skipped + repeated + unfinished > 0).then(|| {
        let skipped = count(skipped, "record");
        let repeated = count(repeated, "record");
        let forgotten = match unfinished {
            0 => String::new(),
            _ => format!(
                " It will forget which {} are leased, delayed or have failed.",
                count(unfinished, "record")
            ),
        };
        format!("{group} will skip {skipped}, and read {repeated} again.{forgotten}")
    }))
}

impl Alter {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { group, queue, pause, resume } = self;
        if *queue == QueueSettings::default() && !pause && !resume {
            connection::usage_error(
                "nothing to change: use --max-attempts, --ttl, --breaker, --push, --pause or --resume",
            );
        }
        let mut secret = None;
        if queue.lacks_secret() {
            let known = with_group_hint(client, group, client.describe_group(group)).await?;
            secret = known.push.is_none_or(|push| push.secret_count == 0).then(new_secret);
        }
        let request = AlterGroupRequest {
            group: group.clone(),
            max_attempts: queue.max_attempts,
            paused: (*pause || *resume).then_some(*pause),
            ttl_ms: queue.ttl.map(milliseconds),
            breaker_failures: queue.breaker,
            push: queue.push(secret.clone())?,
        };
        let altered = with_group_hint(client, group, client.alter_group(request)).await?;
        print::changed(&altered, secret, output, |output| print::described(&altered, output))
    }
}

impl Create {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let secret = self.queue.lacks_secret().then(new_secret);
        let request =
            CreateGroupRequest { push: self.queue.push(secret.clone())?, ..self.request() };
        let topic = self.topics.first().map_or("", String::as_str);
        let group = with_topic_hint(client, topic, client.create_group(request)).await?;
        let done = if self.dry_run { "valid" } else { "created" };
        print::changed(&group, secret.filter(|_| !self.dry_run), output, |output| {
            output.line(&format!("{done}: {}", self.group))
        })
    }

    fn request(&self) -> CreateGroupRequest {
        CreateGroupRequest {
            name: self.group.clone(),
            mode: match self.mode {
                Mode::Stream => GroupMode::Stream.into(),
                Mode::Queue => GroupMode::Queue.into(),
                Mode::KeyedQueue => GroupMode::KeyedQueue.into(),
            },
            topics: self.topics.clone(),
            start: Some(self.start().into()),
            session_timeout_ms: u32::try_from(self.session_timeout.as_millis()).unwrap_or(u32::MAX),
            idle_expiry_ms: self.idle_expiry.map_or(0, milliseconds),
            validate_only: self.dry_run,
            max_attempts: self.queue.max_attempts.unwrap_or(0),
            filter: self.filter.clone().unwrap_or_default(),
            ttl_ms: self.queue.ttl.map_or(0, milliseconds),
            breaker_failures: self.queue.breaker,
            push: None,
        }
    }

    /// Returns the first offset. Exits if it is missing.
    fn start(&self) -> GroupStart {
        let start = self.from.clone().unwrap_or_else(|| {
            let message = "--from is missing: use `--from earliest` for all existing records, \
                           `--from latest` for new ones only, or an offset, a time, an age or \
                           group:OTHER";
            connection::usage_error(message)
        });
        self.consent.apply_to_group(start)
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses `TOPIC` or `TOPIC:P,P`.
fn parse_partitions(text: &str) -> Result<TopicPartitions, String> {
    let (topic, partitions) = text.split_once(':').unwrap_or((text, ""));
    let partitions: Result<Vec<u32>, _> =
        partitions.split(',').filter(|number| !number.is_empty()).map(str::parse).collect();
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
