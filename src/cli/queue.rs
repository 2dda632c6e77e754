//! `quipu queue`: creates, shows, changes and deletes queues, and handles their dead letters.
//!
//! The API stores a queue as a group with the mode of a queue. So the commands that only deal with
//! offsets are those of [`crate::group`].

mod dead_letters;
mod settings;

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use quipu_client::{Client, ErrorReason, GroupStart, OffsetSpec};
use quipu_protocol::proto::v1::{
    AlterGroupRequest, CreateGroupRequest, Group, GroupMode, OwnTopic, ResetOffsetsRequest,
};
use quipu_protocol::types::parse_duration;
use serde_json::json;

use self::settings::{QueueSettings, new_secret};
use super::confirmation::{Confirmation, Subject};
use super::connection::{usage_error, with_queue_hint, with_topic_hint};
use super::creation::{Exists, IfExists};
use super::group::{self, milliseconds, print};
use super::offset_spec::{Consent, parse_group_start};
use super::output::{Output, count};
use super::topic::keep::{self, Keep};
use super::{ExitStatus, completions};
use crate::group::subscribe;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Create a queue, with a topic of its own or on existing topics
    Create(Create),
    /// List queues with their lag
    List(group::List),
    /// Show the settings of a queue, and count its records and dead letters
    Describe(group::Describe),
    /// Change the settings of a queue, or pause it
    Alter(Alter),
    /// Add a topic to a queue, or change the filter for a topic
    Subscribe(subscribe::Subscribe),
    /// Remove a topic from a queue, after the queue has finished the records stored so far
    Unsubscribe(subscribe::Unsubscribe),
    /// Show the dead letters: the records that have failed too often
    DeadLetters(dead_letters::List),
    /// Redeliver dead letters
    Redrive(dead_letters::Redrive),
    /// Discard dead letters without processing them
    Drop(dead_letters::Discard),
    /// Skip all waiting records; dead letters are kept
    Purge(Purge),
    /// Replay or skip records by restarting delivery from an offset or a time
    Reset(group::Reset),
    /// Delete a queue, and the topic that was created with it
    Delete(group::Delete),
}

/// The options of `quipu queue create`.
#[derive(Debug, clap::Args)]
#[command(after_help = CREATE_HELP, mut_arg("dry_run", |it| it.requires("topics")))]
struct Create {
    /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
    name: String,
    /// An existing topic or a pattern with *; can be repeated, and the first topic is delivered
    /// first [default: a new topic with the name of the queue]
    #[arg(long = "topic", value_name = "T", add = completions::topics())]
    topics: Vec<String>,
    /// First offset in existing topics: earliest, latest, an offset, a time, an age like 2h, or
    /// group:OTHER
    #[arg(long, value_name = "OFFSET", value_parser = parse_group_start,
        allow_hyphen_values = true)]
    from: Option<GroupStart>,
    #[command(flatten)]
    consent: Consent,
    /// Number of partitions of the new topic [default: as in `quipu topic create`]
    #[arg(long, value_name = "P", conflicts_with_all = ["topics", "from"])]
    partitions: Option<u32>,
    /// Retention of the new topic, as in `quipu topic create` [default: until-consumed]
    #[arg(long, value_name = "LIMIT", value_parser = Keep::parse,
        conflicts_with_all = ["topics", "from"])]
    keep: Vec<Keep>,
    /// Deliver records with the same key one at a time, in order
    #[arg(long)]
    keyed: bool,
    /// Deliver only the records that meet this condition: see `quipu consume --help`
    #[arg(long, value_name = "CONDITION")]
    filter: Option<String>,
    #[command(flatten)]
    settings: QueueSettings,
    #[command(flatten)]
    if_exists: IfExists,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The options of `quipu queue alter`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Other settings keep their values. `quipu queue subscribe` changes filters."
)]
struct Alter {
    /// The queue
    #[arg(add = completions::groups())]
    name: String,
    #[command(flatten)]
    settings: QueueSettings,
    /// Close the channel of an AMQP client that leaves a message unacknowledged for this long; 0 or
    /// off for never. Other workers have their own option [default of a new queue: 30m]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    processing_timeout: Option<Duration>,
    /// Pause delivery until --resume. Workers can finish the records they already hold
    #[arg(long)]
    pause: bool,
    /// Resume delivery
    #[arg(long, conflicts_with = "pause")]
    resume: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The options of `quipu queue purge`.
#[derive(Debug, clap::Args)]
struct Purge {
    /// The queue
    #[arg(add = completions::groups())]
    name: String,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
A queue delivers each record of its topics to one worker, and redelivers it until a worker
acknowledges it. A record that fails 20 times, or that a worker rejects, becomes a dead letter
and is kept for you to inspect. To read partitions in order instead, see `quipu group`.

Examples:
  quipu queue create jobs                      with a new topic of the same name
  echo 'resize 1.png' | quipu produce jobs
  quipu consume --queue jobs --exec ./work.sh
  quipu queue describe jobs
  quipu queue dead-letters jobs
  quipu queue redrive jobs --error KeyError
  quipu queue alter jobs --pause

JSON:
  list             [GroupSummary]
  describe         Group, `offsets`: [GroupOffset], and `bindings`: [Binding] if it has any
  create, alter    Group, and `secret` if the command has generated one
  subscribe, unsubscribe    Group
  dead-letters     [FailedRecord], with the content of each record
  redrive          {queue, dry_run, records, deleted, expired}
  drop             {queue, dry_run, records}
  purge            {queue, records}
  reset, delete    as in `quipu group`
Capitalized names are API messages: see the files in proto/quipu/v1.";

const CREATE_HELP: &str = "\
Without --topic, a topic of the same name is created with the queue. It deletes each record once
all its queues and groups have finished it; use --keep forever to allow replay. The queue owns
that topic, so they are deleted together.

--max-length, --returned-first and --dead-letter-exchange require a closed queue: one without
--topic, --from, --keyed, --filter, --breaker or additional partitions.

Examples:
  quipu queue create jobs --max-attempts 5
  quipu queue create payments --topic orders --from earliest --keyed
  quipu queue create mails --topic orders --from latest --webhook https://example.org/mails";

pub(super) async fn run(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    match &args.command {
        Subcommand::Create(create) => create.run(client, output).await?,
        Subcommand::List(list) => print::queues(&list.read(client, true).await?, output)?,
        Subcommand::Describe(describe) => {
            let queue = find(client, &describe.name).await?;
            return describe.print(&queue, client, output).await;
        }
        Subcommand::Alter(alter) => alter.run(client, output).await?,
        Subcommand::Subscribe(subscribe) => subscribe.run(client, output).await?,
        Subcommand::Unsubscribe(unsubscribe) => unsubscribe.run(client, output).await?,
        Subcommand::DeadLetters(list) => list.run(client, output).await?,
        Subcommand::Redrive(redrive) => dead_letters::redrive(redrive, client, output).await?,
        Subcommand::Drop(discard) => discard.run(client, output).await?,
        Subcommand::Purge(purge) => purge.run(client, output).await?,
        Subcommand::Reset(reset) => {
            find(client, &reset.name).await?;
            return reset.run(client, output).await;
        }
        Subcommand::Delete(delete) => {
            find(client, &delete.name).await?;
            delete.run(client, output).await?;
        }
    }
    Ok(ExitStatus::Good)
}

/// Returns a queue.
///
/// # Errors
/// The queue does not exist, or the name is that of a consumer group.
async fn find(client: &Client, name: &str) -> anyhow::Result<Group> {
    let found = with_queue_hint(client, name, client.describe_group(name)).await?;
    ensure!(
        group::is_queue(found.mode()),
        "{name} is a consumer group, not a queue: see `quipu group --help`"
    );
    Ok(found)
}

impl Create {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        let dry_run = self.confirmation.dry_run;
        let secret = self.settings.lacks_secret().then(new_secret);
        let mode = if self.keyed { GroupMode::KeyedQueue } else { GroupMode::Queue };
        let mut request = CreateGroupRequest {
            name: name.clone(),
            mode: mode.into(),
            topics: self.topics.clone(),
            max_attempts: self.settings.max_attempts.unwrap_or(0),
            filter: self.filter.clone().unwrap_or_default(),
            ttl_ms: self.settings.ttl.map_or(0, milliseconds),
            breaker_failures: self.settings.breaker,
            webhook: self.settings.webhook(secret.clone())?,
            returned_first: self.settings.returned_first == Some(true),
            max_length: self.settings.max_length(None),
            dead_letter_route: self.settings.dead_letter_route(),
            ..CreateGroupRequest::default()
        };
        let mut text = format!("{} queue {name}", if dry_run { "valid" } else { "created" });
        if self.topics.is_empty() && self.from.is_none() {
            let limits = if self.keep.is_empty() { &[Keep::UntilConsumed][..] } else { &self.keep };
            let config = HashMap::from_iter(keep::settings(limits, &[]));
            text += &format!(" on topic {name}, which keeps records {}", keep::describe(&config));
            request.own_topic =
                Some(OwnTopic { partition_count: self.partitions.unwrap_or(0), config });
        } else {
            request.start = Some(group::start(self.from.clone(), self.consent).into());
            if request.topics.is_empty() {
                request.topics.push(name.clone());
            }
        }
        let created = group::create(client, self.confirmation, request).await?;
        match created.as_ref().map_err(quipu_client::Error::reason) {
            Err(ErrorReason::GroupExists) => {
                let text = self.if_exists.found("queue", name)?;
                return print::changed(&find(client, name).await?, None, &text, output);
            }
            Err(ErrorReason::TopicExists) => bail!(Exists(format!(
                "the topic {name} exists already; add `--from earliest` to deliver its records, or \
                 `--from latest` for new records only"
            ))),
            _ => {}
        }
        let queue =
            with_topic_hint(client, self.topics.first().unwrap_or(name), async { created }).await?;
        // A dry run creates no webhook, so its secret would never sign a request.
        let secret = if dry_run { None } else { secret };
        print::changed(&queue, secret, &text, output)
    }
}

impl Alter {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { name, settings, processing_timeout, pause, resume, confirmation } = self;
        let processing_timeout_ms = processing_timeout.map(milliseconds);
        if *settings == QueueSettings::default()
            && processing_timeout.is_none()
            && !pause
            && !resume
        {
            usage_error("name at least one change: see `quipu queue alter --help`");
        }
        let known = find(client, name).await?;
        let has_secret = known.webhook.as_ref().is_some_and(|webhook| webhook.secret_count > 0);
        let secret = (settings.lacks_secret() && !has_secret).then(new_secret);
        let request = AlterGroupRequest {
            group: name.clone(),
            max_attempts: settings.max_attempts,
            paused: (*pause || *resume).then_some(*pause),
            ttl_ms: settings.ttl.map(milliseconds),
            breaker_failures: settings.breaker,
            webhook: settings.webhook(secret.clone())?,
            returned_first: settings.returned_first,
            max_length: settings.max_length(Some(&known)),
            dead_letter_route: settings.dead_letter_route(),
            processing_timeout_ms,
        };
        let altered = confirmation.change(client, Subject::Other, request).await?;
        let altered = altered.group.unwrap_or_default();
        // A node ignores the fields that it does not know.
        let has_field = known.processing_timeout_ms.or(altered.processing_timeout_ms).is_some();
        ensure!(
            processing_timeout.is_none() || has_field,
            "the processing timeout was not set, because the node runs an earlier version; finish \
             the upgrade first"
        );
        let verb = match (pause, resume) {
            (true, _) => "paused",
            (_, true) => "resumed",
            _ => "changed",
        };
        print::changed(&altered, secret, &format!("{verb} queue {name}"), output)
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    if text.eq_ignore_ascii_case("off") { Ok(Duration::ZERO) } else { parse_duration(text) }
}

impl Purge {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        find(client, name).await?;
        let offsets = client.fetch_offsets(name, Vec::new()).await?;
        let records = offsets.iter().map(|offset| offset.lag() + offset.delayed.unwrap_or(0)).sum();
        let waiting = count(records, "record");
        let request = ResetOffsetsRequest {
            group: name.clone(),
            target: Some(OffsetSpec::Latest.into()),
            keep_dead_letters: true,
            ..ResetOffsetsRequest::default()
        };
        let changes = vec![request.clone().into()];
        let approval = self.confirmation.approve(client, Subject::Other, changes).await?;
        for reset in group::reset_all(client, &approval, request).await? {
            if let Some(error) = reset.error {
                bail!("cannot purge {}/{}: {}", reset.topic, reset.partition, error.message);
            }
        }
        let text = format!("purged queue {name}, which had {waiting}");
        output.result(&json!({"queue": name, "records": records}), &text)
    }
}
