//! `quipu link`: copies topics of other clusters.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use quipu_client::Client;
use quipu_engine::storage::fs::os::read_whole;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    AlterLinkRequest, CreateLinkRequest, DeleteLinkRequest, DescribeLinkResponse, Link,
    MirrorState, MirroredPartition, OriginAccess,
};
use quipu_protocol::tls::pem;
use quipu_protocol::types::parse_size;
use serde::Serialize;
use serde_json::json;

use super::api_message::ApiMessage;
use super::arguments::item;
use super::confirmation::{Confirmation, Subject};
use super::connection::parse_server;
use super::creation::IfExists;
use super::output::{Format, Output, Table, count, duration};
use super::{completions, connection};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Copy topics of another cluster into this one
    Create(Create),
    /// List links
    List,
    /// Show the progress of a link
    Status {
        /// The link
        #[arg(add = completions::links())]
        name: String,
        /// Show each partition
        #[arg(long)]
        partitions: bool,
    },
    /// Change the addresses or the topics of a link, or pause it
    Alter {
        /// The link
        #[arg(add = completions::links())]
        name: String,
        #[command(flatten)]
        selection: Selection,
    },
    /// Delete a link
    Delete {
        /// The link
        #[arg(add = completions::links())]
        name: String,
        /// Keep its mirror topics, and make them writable and independent for good
        #[arg(long)]
        detach: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
    name: String,
    /// Nodes of the other cluster, and of its standby if it has one
    #[arg(long, value_name = "HOST:PORT", required = true, value_delimiter = ',')]
    #[arg(value_parser = parse_server)]
    from: Vec<String>,
    #[command(flatten)]
    access: Access,
    /// Topics to copy, as names or patterns like 'orders*'
    #[arg(long, value_name = "TOPIC", required = true, value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    topics: Vec<String>,
    /// Topics to exclude
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    exclude: Vec<String>,
    /// Rename the mirrors: 'east.*' turns orders into east.orders.
    #[arg(long, value_name = "NAME")]
    rename: Option<String>,
    /// Maximum data per second for the whole cluster, like 20MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<u64>,
    #[command(flatten)]
    if_exists: IfExists,
    /// Check the request and show what it would copy
    #[arg(long)]
    dry_run: bool,
}

/// The access to a cluster that uses TLS.
#[derive(Debug, clap::Args)]
struct Access {
    /// The ca.crt of the other cluster, if it uses TLS
    #[arg(long, value_name = "FILE", requires = "from_token")]
    from_ca: Option<PathBuf>,
    /// File containing a token for the other cluster. Its user needs --read for the topics, and
    /// --group 'link.*'
    #[arg(long, value_name = "FILE", requires = "from_ca")]
    from_token: Option<String>,
}

impl Access {
    fn read(&self) -> anyhow::Result<Option<OriginAccess>> {
        let (Some(ca), Some(token)) = (&self.from_ca, &self.from_token) else { return Ok(None) };
        let unreadable = || format!("cannot read {}", ca.display());
        let ca = pem::text(&read_whole(ca).with_context(unreadable)?).with_context(unreadable)?;
        let token = connection::read_token(token)?.reveal().to_owned();
        Ok(Some(OriginAccess { ca, token }))
    }
}

/// At least one of the arguments is required.
#[derive(Debug, clap::Args)]
struct Selection {
    /// New addresses of the other cluster
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    #[arg(value_parser = parse_server)]
    from: Vec<String>,
    /// New list of topics to copy
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    topics: Vec<String>,
    /// Further topics to exclude, by their names in the other cluster
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    exclude: Vec<String>,
    /// Remove these names or patterns from the list of excluded topics
    #[arg(long, value_name = "TOPIC", value_delimiter = ',', conflicts_with = "exclude")]
    #[arg(value_parser = item::<String>)]
    no_exclude: Vec<String>,
    /// New maximum data per second, like 20MiB; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    rate: Option<u64>,
    /// Stop copying until --resume
    #[arg(long)]
    pause: bool,
    /// Continue copying
    #[arg(long, conflicts_with = "pause")]
    resume: bool,
    #[command(flatten)]
    access: Access,
}

const AFTER_HELP: &str = "\
Run all commands against the cluster that holds the mirrors. The other cluster needs no
configuration. The mirrors have the same offsets, timestamps and settings, and are
read-only. To copy a topic again, delete its mirror. To stop copying it, exclude it. To survive
the loss of a whole cluster, see `quipu standby --help` instead.

Examples:
  quipu link create hq --from hq-1:7401,hq-2:7401 --topics 'orders*' --exclude '*.tmp'
  quipu link create hq --from hq-1:7401 --from-ca hq.crt --from-token hq.token --topics '*'
  quipu link status hq
  quipu consume orders-eu --from earliest
  quipu link create oslo --from oslo-1:7401 --topics orders --rename 'oslo.*'
  quipu link alter hq --exclude orders-eu
  quipu link delete hq --detach

States:
  LIVE          up to date
  BEHIND        catching up
  CONNECTING    connecting to the other cluster
  PAUSED        stopped by `quipu link alter --pause`
  STALLED       the other cluster has not answered for 30 s
  TARGET_FULL   the disk of this cluster is full
  NO_TOPICS     copies nothing, because no topic matches
  ORIGIN_DELETED, INCOMPATIBLE, DAMAGED, DIVERGED
                the message says what to do; nothing is changed or deleted

JSON:
  create     CreateLinkResponse
  list       [Link]
  status     {state, lag_records, lag_ms, and the fields of DescribeLinkResponse}
  alter      Link
  delete     DeleteLinkResponse
Capitalized names are API messages: see proto/quipu/v1/link.proto.";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::Create(create) => create.run(client, output).await,
        Subcommand::List => print_list(&client.list_links().await?, output),
        Subcommand::Status { name, partitions } => {
            print_status(&client.describe_link(name).await?, *partitions, output)
        }
        Subcommand::Alter { name, selection } => {
            let request = AlterLinkRequest {
                name: name.clone(),
                servers: selection.from.clone(),
                topics: selection.topics.clone(),
                add_excluded_topics: selection.exclude.clone(),
                remove_excluded_topics: selection.no_exclude.clone(),
                paused: (selection.pause || selection.resume).then_some(selection.pause),
                rate_bytes: selection.rate,
                access: selection.access.read()?,
            };
            if request == (AlterLinkRequest { name: name.clone(), ..AlterLinkRequest::default() }) {
                connection::usage_error("name at least one change: see `quipu link alter --help`");
            }
            let verb = match request.paused {
                Some(true) => "paused",
                Some(false) => "resumed",
                None => "changed",
            };
            print_changed(&client.alter_link(request).await?, verb, output)
        }
        Subcommand::Delete { name, detach, confirmation } => {
            let request = DeleteLinkRequest { name: name.clone(), detach: *detach };
            let deleted = confirmation.change(client, Subject::Other, request).await?;
            if output.format == Format::Json {
                return output.json(&ApiMessage::of(&deleted));
            }
            let topics = if *detach { "; its topics are writable now" } else { "" };
            output.line(&format!("deleted {name}{topics}"))?;
            let Some(error) = &deleted.origin_error else { return Ok(()) };
            output.line(&advice!(
                "{error}; the other cluster still keeps records for this one; to end that, run \
                 `quipu group delete {group}` there",
                error = error.message,
                group = deleted.group
            ))
        }
    }
}

impl Create {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let request = CreateLinkRequest {
            name: self.name.clone(),
            servers: self.from.clone(),
            topics: self.topics.clone(),
            excluded_topics: self.exclude.clone(),
            validate_only: self.dry_run,
            rename: self.rename.clone().unwrap_or_default(),
            rate_bytes: self.rate.unwrap_or(0),
            access: self.access.read()?,
        };
        let created = client.create_link(request).await;
        if self.if_exists.accepts(&created) {
            let link = client.describe_link(&self.name).await?.link.unwrap_or_default();
            let text = self.if_exists.found("link", &self.name)?;
            return output.result(&json!({"link": ApiMessage::of(&link)}), &text);
        }
        let created = created?;
        if output.format == Format::Json {
            return output.json(&ApiMessage::of(&created));
        }
        let verb = if self.dry_run { "would copy" } else { "copies" };
        let topics = count(created.topic_count.into(), "topic");
        let partitions = count(created.partition_count.into(), "partition");
        let cluster = created.link.map_or_default(|link| link.origin_cluster_id);
        output.line(&format!(
            "{}: {verb} {topics} with {partitions} of cluster {cluster}",
            self.name
        ))?;
        if created.topic_count == 0 && created.existing_topics.is_empty() {
            output.line("no topic matches yet")?;
        }
        print_existing(&created.existing_topics, output)
    }
}

fn print_existing(topics: &[String], output: &mut Output) -> anyhow::Result<()> {
    if topics.is_empty() {
        return Ok(());
    }
    output.line(&format!(
        "not copied, because this cluster has topics of the same name: {}",
        topics.join(", ")
    ))
}

#[derive(Serialize)]
struct LinkStatus {
    /// The worst state of a partition.
    state: &'static str,
    lag_records: u64,
    lag_ms: u64,
    #[serde(flatten)]
    link: ApiMessage,
}

fn state_name(state: MirrorState) -> &'static str {
    state.as_str_name().trim_start_matches("MIRROR_STATE_")
}

fn print_list(links: &[Link], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(links));
    }
    let mut table = Table::new(&["LINK", "FROM", "PAUSED", "TOPICS"]);
    for link in links {
        let paused = if link.paused { "yes" } else { "no" };
        let excluded = link.excluded_topics.iter().map(|topic| format!("not {topic}"));
        let topics: Vec<_> = link.topics.iter().cloned().chain(excluded).collect();
        let rename =
            if link.rename.is_empty() { String::new() } else { format!(" as {}", link.rename) };
        let from = link.servers.join(",");
        table.push(vec![link.name.clone(), from, paused.to_owned(), topics.join(", ") + &rename]);
    }
    table.print(output, 0)
}

fn print_changed(link: &Link, verb: &str, output: &mut Output) -> anyhow::Result<()> {
    output.result(&ApiMessage::of(link), &format!("{verb} {}", link.name))
}

fn print_status(
    status: &DescribeLinkResponse,
    each_partition: bool,
    output: &mut Output,
) -> anyhow::Result<()> {
    let partitions = &status.partitions;
    // The states are ordered by severity.
    let states = || partitions.iter().map(MirroredPartition::state);
    // The mirror of an excluded topic is paused, which says nothing about the link.
    let worst = states().filter(|state| *state != MirrorState::Paused).max().or(states().max());
    let worst = match worst {
        Some(state) => state_name(state),
        None if status.origin_error.is_some() => state_name(MirrorState::Connecting),
        None => "NO_TOPICS",
    };
    let lag_records = partitions.iter().map(MirroredPartition::lag).sum();
    let lag_ms = partitions.iter().map(|partition| partition.lag_ms).max().unwrap_or(0);
    if output.format == Format::Json {
        let link = ApiMessage::of(status);
        return output.json(&LinkStatus { state: worst, lag_records, lag_ms, link });
    }
    let mut topics: Vec<_> = partitions.iter().map(|partition| &partition.topic).collect();
    topics.dedup();
    let mut table = Table::new(&["LINK", "STATE", "TOPICS", "PARTITIONS", "LAG", "LAG TIME"]);
    table.push(vec![
        status.link.as_ref().map_or_default(|link| link.name.clone()),
        worst.to_owned(),
        topics.len().to_string(),
        partitions.len().to_string(),
        lag_records.to_string(),
        duration(lag_ms),
    ]);
    table.print(output, 0)?;
    let is_shown = |partition: &&MirroredPartition| each_partition || partition.error.is_some();
    let mut table = Table::new(&["TOPIC", "PARTITION", "STATE", "END", "LAG", "MESSAGE"]);
    let mut shown = partitions.iter().filter(is_shown).peekable();
    let is_any = shown.peek().is_some();
    let mut remedies = BTreeMap::new();
    for partition in shown {
        let mut message = partition.error.as_ref().map_or("-", |error| &error.message).to_owned();
        if let Some(offset) = partition.diverged_offset {
            remedies.insert(&partition.topic, message);
            message = format!("differs from offset {offset} on");
        }
        table.push(vec![
            partition.topic.clone(),
            partition.partition.to_string(),
            state_name(partition.state()).to_owned(),
            partition.end_offset.to_string(),
            partition.lag().to_string(),
            message,
        ]);
    }
    if is_any {
        output.line("")?;
        table.print(output, 0)?;
    }
    for (topic, remedy) in remedies {
        output.line("")?;
        output.line(&format!("{topic}: {remedy}"))?;
    }
    print_existing(&status.existing_topics, output)?;
    if !status.third_party_topics.is_empty() {
        let topics = status.third_party_topics.join(", ");
        output.line(&format!(
            "not copied, because the other cluster itself mirrors them: {topics}"
        ))?;
    }
    status.origin_error.as_ref().map_or(Ok(()), |error| output.line(&error.message))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::Cli;

    #[test]
    fn every_option_of_a_link_can_be_changed_alone() {
        let changes = [
            "--from=hq-1:7401",
            "--topics=orders",
            "--exclude=orders",
            "--no-exclude=orders",
            "--rate=0",
            "--from-ca=ca.crt --from-token=hq.token",
        ];
        for change in changes {
            let line = ["quipu", "link", "alter", "hq"].into_iter().chain(change.split(' '));
            assert!(Cli::try_parse_from(line).is_ok(), "{change}");
        }
    }
}
