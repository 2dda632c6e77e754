//! `quipu topic`: creates, shows, changes, copies and deletes topics.

pub(super) mod keep;
mod transfer;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use quipu_api::topic_settings::{SETTINGS, Setting, Settings};
use quipu_client::Client;
use quipu_engine::cluster::command::SET_ASIDE_PREFIX;
use quipu_protocol::proto::v1::{
    AlterTopicRequest, CreateTopicRequest, DeleteAllRecordsRequest, DeleteRecordsRequest,
    DeleteTopicRequest, Partition, Topic, TopicSummary, UnavailableReason, UnavailableReplica,
};
use serde_json::json;

use self::keep::Keep;
use super::api_message::ApiMessage;
use super::completions;
use super::confirmation::{Confirmation, Subject};
use super::connection::with_topic_hint;
use super::creation::IfExists;
use super::output::{Format, Output, Table, bytes, count, optional, or_dash, tell};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Create a topic
    Create(Create),
    /// List topics with their sizes
    List {
        /// List only topics with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Sort order; `size` puts the largest topic first
        #[arg(long, value_enum, default_value = "name")]
        sort: Order,
    },
    /// Show the settings and the partitions of a topic
    Describe {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
    },
    /// Change the retention or other settings of a topic, or add partitions
    Alter(Alter),
    /// Write all records of a topic to a file
    Export(transfer::Args),
    /// Append records from a file to a topic
    Import(transfer::Args),
    /// Delete a topic and all its records
    Delete {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete all records of a topic, or the oldest records of a partition
    DeleteRecords(DeleteRecords),
}

/// The order of a list of topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Order {
    Name,
    Size,
}

/// The options of `quipu topic create`.
#[derive(Debug, clap::Args)]
#[command(after_help = settings_help())]
struct Create {
    /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
    name: String,
    /// Number of partitions [default: topics.partitions of the servers, which is 1]
    #[arg(long, value_name = "P")]
    partitions: Option<u32>,
    /// Replicas of each partition [default: 3, or 1 with fewer than three nodes]
    #[arg(long, value_name = "R")]
    replicas: Option<u32>,
    /// How long to keep records: a time like 7d, a size for each partition like 10GiB,
    /// until-consumed or forever; can be repeated [default: forever, unless the servers have
    /// limits]
    #[arg(long, value_name = "LIMIT", value_parser = Keep::parse)]
    keep: Vec<Keep>,
    /// Set one of the settings below; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    config: Vec<(String, String)>,
    #[command(flatten)]
    if_exists: IfExists,
    /// Validate the request without applying it
    #[arg(long)]
    dry_run: bool,
}

/// The options of `quipu topic alter`.
#[derive(Debug, clap::Args)]
#[command(after_help = settings_help())]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
struct Alter {
    /// The topic
    #[arg(add = completions::topics())]
    name: String,
    /// How long to keep records: a time like 7d, a size for each partition like 10GiB,
    /// until-consumed or forever; can be repeated, and replaces all existing limits
    #[arg(long, value_name = "LIMIT", value_parser = Keep::parse, group = "change")]
    keep: Vec<Keep>,
    /// Add partitions up to this number. Keys may then move to other partitions, so conditional
    /// appends must name their partition from then on
    #[arg(long, value_name = "P", group = "change")]
    partitions: Option<u32>,
    /// Set one of the settings below; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair, group = "change")]
    config: Vec<(String, String)>,
    /// Reset a setting to its default; can be repeated
    #[arg(long, value_name = "KEY", group = "change")]
    reset: Vec<String>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The options of `quipu topic delete-records`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("records").required(true))]
struct DeleteRecords {
    /// The topic
    #[arg(add = completions::topics())]
    name: String,
    /// Delete all records of all partitions
    #[arg(long, group = "records")]
    all: bool,
    /// Delete the records of this partition before --before-offset
    #[arg(long, value_name = "N", group = "records", requires = "before_offset")]
    partition: Option<u32>,
    /// The first offset to keep
    #[arg(long, value_name = "OFFSET", requires = "partition", conflicts_with = "all")]
    before_offset: Option<u64>,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn settings_help() -> String {
    let mut help = "Settings for --config:".to_owned();
    for row in SETTINGS {
        let default = row.value(&Settings::default());
        help += &format!("\n  {} [default: {default}]", row.name);
        help += &format!("\n      {}\n      Values: {}", row.help, row.allowed);
    }
    help
}

pub(super) const TWO_REPLICAS: &str =
    "warning: with two replicas, a partition stops while either node is down";

const AFTER_HELP: &str = "\
A topic stores records in partitions. It keeps them forever, unless you set a limit with --keep.

Examples:
  quipu topic create orders --partitions 6 --keep 7d
  quipu topic list --sort size        the largest topic first
  quipu topic describe orders
  quipu -o json topic describe orders | jq '.partitions[].leader_id'
  quipu topic alter orders --keep 30d --keep 10GiB
  quipu topic export orders orders.jsonl
  quipu topic delete-records orders --all
  quipu topic delete-records orders --partition 0 --before-offset 5000

JSON:
  list              [TopicSummary]
  create, describe, alter    Topic
  export, import    {topic, file, records}
  delete            {name, id}
  delete-records    {name, records} with --all, otherwise {name, partition, log_start_offset}
Capitalized names are API messages: see proto/quipu/v1/topic.proto.";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::Create(create) => create.run(client, output).await,
        Subcommand::List { prefix, sort } => {
            let mut topics = client.list_topics(prefix).await?;
            if prefix.is_empty() {
                // Applications do not see these topics, but the operator must.
                topics.extend(client.list_topics(SET_ASIDE_PREFIX).await?);
                topics.sort_by(|a, b| a.name.cmp(&b.name));
                topics.dedup_by(|a, b| a.name == b.name);
            }
            if *sort == Order::Size {
                topics.sort_by_key(|topic| Reverse(topic.size_bytes));
            }
            print_list(&topics, output)
        }
        Subcommand::Describe { name } => {
            let call = client.describe_topic(name);
            print_topic(&with_topic_hint(client, name, call).await?, output)
        }
        Subcommand::Alter(alter) => alter.run(client, output).await,
        Subcommand::Export(args) => transfer::export(args, client, output).await,
        Subcommand::Import(args) => transfer::import(args, client, output).await,
        Subcommand::Delete { name, confirmation } => {
            let request = DeleteTopicRequest { name: name.clone(), id: String::new() };
            let id = confirmation.change(client, Subject::Topic(name), request).await?.id;
            output.result(&json!({"name": name, "id": id}), &format!("deleted {name} ({id})"))
        }
        Subcommand::DeleteRecords(delete) => delete.run(client, output).await,
    }
}

impl Create {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        if self.replicas == Some(2) {
            tell(TWO_REPLICAS);
        }
        let request = CreateTopicRequest {
            name: name.clone(),
            partition_count: self.partitions.unwrap_or_default(),
            replication_factor: self.replicas.unwrap_or(0),
            config: HashMap::from_iter(keep::settings(&self.keep, &self.config)),
            validate_only: self.dry_run,
        };
        let created = client.call(request.clone()).await;
        if self.if_exists.accepts(&created) {
            return self.print_existing(&request.config, client, output).await;
        }
        let created = created?;
        if created.first_offset > 0 {
            tell(format!(
                "the offsets of {name} begin at {}, because a group has read a deleted topic of \
                 this name",
                created.first_offset
            ));
        }
        let topic = created.topic.unwrap_or_default();
        let mut text = if self.dry_run {
            format!("valid topic {name}")
        } else {
            format!(
                "created topic {name} with {}",
                count(topic.partitions.len() as u64, "partition")
            )
        };
        // The limits can come from the servers, so the user may not know them.
        let retention = keep::describe(&topic.config);
        if retention != "forever" {
            text += &format!("; it keeps records {retention}");
        }
        output.result(&ApiMessage::of(&topic), &text)
    }

    async fn print_existing(
        &self,
        config: &HashMap<String, String>,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let topic = client.describe_topic(&self.name).await?;
        let partitions = topic.partitions.len();
        if self.partitions.is_some_and(|requested| requested as usize != partitions) {
            tell(format!("warning: topic {} exists with {partitions} partitions", self.name));
        }
        let requested = Settings::default().with(config)?;
        let present = Settings::of_origin(&topic.config)?;
        for row in SETTINGS {
            let is_requested =
                config.keys().any(|key| Setting::named(key).is_some_and(|it| it.name == row.name));
            let value = row.value(&present);
            if is_requested && row.value(&requested) != value {
                tell(format!("warning: topic {} exists with {}={value}", self.name, row.name));
            }
        }
        output.result(&ApiMessage::of(&topic), &self.if_exists.found("topic", &self.name)?)
    }
}

impl Alter {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { name, reset, .. } = self;
        let set = HashMap::from_iter(keep::settings(&self.keep, &self.config));
        let mut topic = Topic::default();
        let mut changes = Vec::new();
        if set.is_empty() && reset.is_empty() {
            // New partitions lose nothing, but a dry run must end here.
            self.confirmation.request(async || Ok(None)).await?;
        } else {
            let request = AlterTopicRequest { name: name.clone(), set, reset: reset.clone() };
            let altered = self.confirmation.change(client, Subject::Topic(name), request).await?;
            topic = altered.topic.unwrap_or_default();
            changes.push(format!("keeps records {}", keep::describe(&topic.config)));
            if !topic.link.is_empty() {
                tell(format!(
                    "warning: {name} is a mirror, so it also deletes every record that its origin \
                     deletes, regardless of its own retention"
                ));
            }
        }
        if let Some(partitions) = self.partitions {
            let added =
                with_topic_hint(client, name, client.add_partitions(name, partitions)).await;
            if added.is_err() && !changes.is_empty() {
                tell(format!("changed the settings of {name}, but not its partitions"));
            }
            topic = added?;
            changes.push(format!("has {}", count(partitions.into(), "partition")));
        }
        let text = format!("changed topic {name}; it {}", changes.join(", and "));
        output.result(&ApiMessage::of(&topic), &text)
    }
}

impl DeleteRecords {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        let Some((partition, before_offset)) = self.partition.zip(self.before_offset) else {
            assert!(self.all, "the parser requires --all, or a partition with an offset");
            let request = DeleteAllRecordsRequest { name: name.clone() };
            let records =
                self.confirmation.change(client, Subject::Topic(name), request).await?.records;
            let text = format!("deleted {} of {name}", count(records, "record"));
            return output.result(&json!({"name": name, "records": records}), &text);
        };
        let request = DeleteRecordsRequest {
            name: name.clone(),
            partition,
            before_offset,
            topic_id: String::new(),
        };
        let deleted = self.confirmation.change(client, Subject::Topic(name), request).await?;
        let start = deleted.log_start_offset;
        tell(
            "deleted records that share a segment with later ones stay in its file; their \
             `storage.erasure_deadline` starts when the last record of that segment is deleted",
        );
        let text = format!("the first offset of {name}/{partition} is now {start}");
        let result = json!({"name": name, "partition": partition, "log_start_offset": start});
        output.result(&result, &text)
    }
}

fn print_list(topics: &[TopicSummary], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(topics));
    }
    let mut headings = vec!["TOPIC", "PARTITIONS", "REPLICAS", "SIZE", "ALL REPLICAS"];
    let has_mirrors = topics.iter().any(|topic| !topic.link.is_empty());
    headings.extend(has_mirrors.then_some("LINK"));
    let mut table = Table::new(&headings);
    for topic in topics {
        let mut row = vec![
            topic.name.clone(),
            topic.partition_count.to_string(),
            topic.replication_factor.to_string(),
            or_dash(topic.size_bytes.map_or_default(bytes)),
            or_dash(topic.all_replicas_bytes.map_or_default(bytes)),
        ];
        row.extend(has_mirrors.then(|| or_dash(&topic.link)));
        table.push(row);
    }
    table.print(output, 0)
}

fn print_topic(topic: &Topic, output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::of(topic));
    }
    let partitions = count(topic.partitions.len() as u64, "partition");
    output.line(&format!("{}  {partitions}  {}", topic.name, topic.id))?;
    if !topic.link.is_empty() {
        output.line(&format!("  a read-only mirror, copied by the link {}", topic.link))?;
    }
    output.line(&format!("  keeps records {}", keep::describe(&topic.config)))?;
    if topic.received_bytes > 0 {
        output.line(&format!(
            "  received {} and stored {} per replica since the nodes started",
            bytes(topic.received_bytes),
            bytes(topic.stored_bytes)
        ))?;
    }
    for (key, value) in topic.config.iter().collect::<BTreeMap<_, _>>() {
        output.line(&format!("  {key} = {value}"))?;
    }
    if topic.partitions.is_empty() {
        return Ok(());
    }
    output.line("")?;
    partition_table(&topic.partitions).print(output, 0)
}

fn partition_table(partitions: &[Partition]) -> Table {
    let headings = [
        "PARTITION",
        "LEADER",
        "EPOCH",
        "REPLICAS",
        "UNAVAILABLE",
        "MOVING TO",
        "START",
        "END",
        "SIZE",
    ];
    let mut table = Table::new(&headings);
    for partition in partitions {
        let unavailable: Vec<_> = partition.unavailable_replicas.iter().map(reason_text).collect();
        table.push(vec![
            partition.index.to_string(),
            optional(Some(partition.leader_id).filter(|leader| *leader > 0)),
            partition.leader_epoch.to_string(),
            node_list(&partition.replicas),
            or_dash(unavailable.join(", ")),
            node_list(&partition.target_replicas),
            optional(partition.log_start_offset),
            optional(partition.high_watermark),
            or_dash(partition.size_bytes.map_or_default(bytes)),
        ]);
    }
    table
}

fn reason_text(replica: &UnavailableReplica) -> String {
    let reason = match replica.reason() {
        UnavailableReason::Unspecified => "unknown",
        UnavailableReason::NodeDown => "down",
        UnavailableReason::Stopped => "stopped",
        UnavailableReason::Behind => "behind",
    };
    format!("{} {reason}", replica.node_id)
}

pub(super) fn node_list(nodes: &[u64]) -> String {
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    or_dash(nodes.join(","))
}

/// Parses `KEY=VALUE`.
pub(super) fn parse_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let (key, value) = pair.ok_or("use KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
