//! `quipu topic`: creates, shows, changes, copies and deletes topics.

mod loss;
mod recover;
mod transfer;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use quipu_client::{Client, ErrorReason};
use quipu_node::api::topic_settings::{SETTINGS, Settings};
use quipu_protocol::proto::v1::{
    CreateTopicRequest, HandOverRequest, HandOverStep, MovingTopic, Partition, Topic, TopicOwner,
    TopicSummary, UnavailableReason, UnavailableReplica,
};
use serde_json::json;

use super::api_message::ApiMessage;
use super::completions;
use super::confirmation::Confirmation;
use super::connection::with_topic_hint;
use super::output::{Format, Output, Table, bytes, count, optional, or_dash};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = after_help())]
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
        /// Order of the topics. `size` begins with the largest one
        #[arg(long, value_enum, default_value = "name")]
        sort: Order,
    },
    /// Show the configuration and the partitions of a topic
    Describe {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
    },
    /// Change the configuration of a topic
    Alter {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
        /// Set a key; can be repeated
        #[arg(
            long,
            value_name = "KEY=VALUE",
            value_parser = parse_pair,
            required_unless_present = "reset"
        )]
        config: Vec<(String, String)>,
        /// Reset a key to its default; can be repeated
        #[arg(long, value_name = "KEY")]
        reset: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Add partitions to a topic; keys may then move to other partitions
    AddPartitions {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
        /// New number of partitions
        #[arg(long, value_name = "P")]
        partitions: u32,
    },
    /// Write all records of a topic to a file
    Export(transfer::Args),
    /// Store the records of a file in a topic
    Import(transfer::Args),
    /// Delete a topic and all its records
    Delete {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete all records of a topic, and keep the topic
    Empty {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete the records of a partition before an offset
    DeleteRecords {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
        /// The partition
        #[arg(long, value_name = "N")]
        partition: u32,
        /// The first offset to keep
        #[arg(long, value_name = "OFFSET")]
        before_offset: u64,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Accept the records of a topic of another cluster that is lost
    Reopen {
        /// The topic
        #[arg(add = completions::topics())]
        name: String,
    },
    /// Continue a partition from one copy, after it lost the majority of its replicas
    Recover(recover::Args),
}

/// The order of a list of topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Order {
    Name,
    Size,
}

/// The options of `quipu topic create`.
#[derive(Debug, clap::Args)]
struct Create {
    /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
    name: String,
    /// Number of partitions [default: topics.partitions of the servers, which is 1]
    #[arg(long, value_name = "P")]
    partitions: Option<u32>,
    /// Replicas of each partition [default: 3, or 1 with fewer than three nodes]
    #[arg(long, value_name = "R")]
    replicas: Option<u32>,
    /// Set a configuration key; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    config: Vec<(String, String)>,
    /// Succeed if the topic exists, and leave it unchanged
    #[arg(long)]
    if_not_exists: bool,
    /// Check the request only
    #[arg(long)]
    dry_run: bool,
}

impl Create {
    async fn run(&self, client: &Client) -> anyhow::Result<Topic> {
        let request = CreateTopicRequest {
            name: self.name.clone(),
            partition_count: self.partitions.unwrap_or_default(),
            replication_factor: self.replicas.unwrap_or(0),
            config: self.config.iter().cloned().collect(),
            validate_only: self.dry_run,
        };
        match client.create_topic(request).await {
            Err(error) if self.if_not_exists && error.reason() == ErrorReason::TopicExists => {}
            outcome => return Ok(outcome?),
        }
        let topic = client.describe_topic(&self.name).await?;
        let partitions = topic.partitions.len();
        if self.partitions.is_some_and(|requested| requested as usize != partitions) {
            eprintln!("warning: topic {} exists with {partitions} partitions", self.name);
        }
        Ok(topic)
    }
}

fn after_help() -> String {
    let mut help = "Settings for --config, with dots or underscores in their names:\n".to_owned();
    for row in SETTINGS {
        let alias = row.kafka_name.filter(|alias| *alias != row.name);
        let alias = alias.map(|alias| format!(", {alias}")).unwrap_or_default();
        let default = row.value(&Settings::default());
        help += &format!("  {}{alias} [default: {default}]\n", row.name);
        help += &format!("      {}\n      Values: {}\n", row.help, row.allowed);
    }
    help + EXAMPLES
}

const EXAMPLES: &str = "\
The server's keys topics.partitions, topics.retention_time and topics.retention_size set the defaults.

Examples:
  quipu topic create orders --partitions 6 --config retention_ms=7days
  quipu topic list --sort size        the largest topic first
  quipu topic describe orders
  quipu -o json topic describe orders | jq '.partitions[].leader_id'
  quipu topic alter orders --config retention_bytes=10GiB --reset retention_ms
  quipu topic export orders orders.jsonl
  quipu topic empty orders
  quipu topic delete-records orders --partition 0 --before-offset 5000

JSON:
  list       [TopicSummary]
  create, describe, alter, add-partitions    Topic
  export, import    {topic, file, records}
  delete, reopen
             {name, id}
  empty      {name, records}
  delete-records    {name, partition, log_start_offset}
Capitals stand for messages of the API: see proto/quipu/v1/topic.proto.";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::Create(create) => print_topic(&create.run(client).await?, output),
        Subcommand::List { prefix, sort } => {
            let mut topics = client.list_topics(prefix).await?;
            if *sort == Order::Size {
                topics.sort_by_key(|topic| Reverse(topic.size_bytes));
            }
            print_list(&topics, output)
        }
        Subcommand::Describe { name } => {
            let call = client.describe_topic(name);
            print_topic(&with_topic_hint(client, name, call).await?, output)
        }
        Subcommand::Alter { name, config, reset, confirmation } => {
            let loss = async || loss::of_retention(client, name, config, reset).await;
            confirmation.request(loss).await?;
            let set: HashMap<_, _> = config.iter().cloned().collect();
            let call = client.alter_topic(name, set, reset.clone());
            print_topic(&with_topic_hint(client, name, call).await?, output)
        }
        Subcommand::AddPartitions { name, partitions } => {
            let call = client.add_partitions(name, *partitions);
            print_topic(&with_topic_hint(client, name, call).await?, output)
        }
        Subcommand::Export(args) => transfer::export(args, client, output).await,
        Subcommand::Import(args) => transfer::import(args, client, output).await,
        Subcommand::Delete { name, confirmation } => {
            confirmation.request(async || loss::of_topic(client, name).await).await?;
            delete(client, name, output).await
        }
        Subcommand::Empty { name, confirmation } => {
            confirmation.request(async || loss::of_all_records(client, name).await).await?;
            let call = client.delete_all_records(name);
            let records = with_topic_hint(client, name, call).await?;
            let text = format!("deleted {} of {name}", count(records, "record"));
            output.result(&json!({"name": name, "records": records}), &text)
        }
        Subcommand::DeleteRecords { name, partition, before_offset, confirmation } => {
            let loss = async || loss::of_records(client, name, *partition, *before_offset).await;
            confirmation.request(loss).await?;
            delete_records(client, name, *partition, *before_offset, output).await
        }
        Subcommand::Reopen { name } => reopen(client, name, output).await,
        Subcommand::Recover(args) => recover::run(args, client, output).await,
    }
}

async fn delete(client: &Client, name: &str, output: &mut Output) -> anyhow::Result<()> {
    let id = with_topic_hint(client, name, client.delete_topic(name)).await?;
    output.result(&json!({"name": name, "id": id}), &format!("deleted {name} ({id})"))
}

async fn reopen(client: &Client, name: &str, output: &mut Output) -> anyhow::Result<()> {
    let topic = with_topic_hint(client, name, client.describe_topic(name)).await?;
    let moving = MovingTopic { topic_id: topic.id.clone(), ..Default::default() };
    let step = HandOverStep::Reopen.into();
    let request = HandOverRequest { step, topics: vec![moving], ..Default::default() };
    if !client.hand_over(request).await? {
        anyhow::bail!("the role of {name} has changed in the meantime; try again");
    }
    let text = format!("{name} accepts records in this cluster");
    output.result(&json!({"name": name, "id": topic.id}), &text)
}

async fn delete_records(
    client: &Client,
    name: &str,
    partition: u32,
    before: u64,
    output: &mut Output,
) -> anyhow::Result<()> {
    let call = client.delete_records(name, partition, before);
    let start = with_topic_hint(client, name, call).await?;
    let text = format!("the first offset of {name}/{partition} is now {start}");
    let result = json!({"name": name, "partition": partition, "log_start_offset": start});
    output.result(&result, &text)
}

/// Returns the addresses of the cluster that accepts the records of a topic.
fn owner_text(owner: Option<&TopicOwner>) -> String {
    match owner {
        None => "this cluster".to_owned(),
        Some(owner) if owner.addresses.is_empty() => format!("lost cluster {}", owner.cluster_id),
        Some(owner) => owner.addresses.join(","),
    }
}

fn print_list(topics: &[TopicSummary], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(topics));
    }
    let mut headings = vec!["TOPIC", "PARTITIONS", "REPLICAS", "SIZE", "ALL REPLICAS"];
    let has_owners = topics.iter().any(|topic| topic.owner.is_some());
    headings.extend(has_owners.then_some("OWNER"));
    let mut table = Table::new(&headings);
    for topic in topics {
        let mut row = vec![
            topic.name.clone(),
            topic.partition_count.to_string(),
            topic.replication_factor.to_string(),
            or_dash(topic.size_bytes.map(bytes).unwrap_or_default()),
            or_dash(topic.all_replicas_bytes.map(bytes).unwrap_or_default()),
        ];
        row.extend(has_owners.then(|| owner_text(topic.owner.as_ref())));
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
    if topic.owner.is_some() {
        let owner = owner_text(topic.owner.as_ref());
        output.line(&format!("  records are accepted by another cluster: {owner}"))?;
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
            or_dash(partition.size_bytes.map(bytes).unwrap_or_default()),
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

fn node_list(nodes: &[u64]) -> String {
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    or_dash(nodes.join(","))
}

/// Parses `KEY=VALUE`.
pub(super) fn parse_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let (key, value) = pair.ok_or("use KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
