//! `quipu cluster`: the state of a cluster, and the places of its replicas.

pub(super) mod rebalance;
mod resize;

use quipu_client::Client;
use quipu_control::problems::Health;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    DescribeClusterResponse, GetMetricsRequest, ListClientsRequest, Upgrade,
};
use quipu_protocol::types::text::node_names;
use serde::Serialize;
use serde_json::json;

use super::api_message::ApiMessage;
use super::arguments::item;
use super::confirmation::Confirmation;
use super::connection::with_topic_hint;
use super::output::{Color, Format, Output, Table, optional, or_dash, tell, time};
use super::{ExitStatus, completions, node};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Show the state of the cluster
    Status,
    /// List client connections
    Clients {
        /// Only the clients of this node
        #[arg(long, value_name = "ID", default_value_t = 0, hide_default_value = true)]
        node: u64,
    },
    /// Print a node's metrics in Prometheus format
    Metrics {
        /// Metric name prefixes, for example `quipu_group_`. By default, all metrics are printed
        names: Vec<String>,
        /// The node's id. Without it, any node answers
        #[arg(long, value_name = "ID", default_value_t = 0, hide_default_value = true)]
        node: u64,
    },
    /// Move the replicas or the leader of one partition
    Move(Move),
    /// Move replicas to nodes that have fewer of them
    Rebalance(rebalance::Args),
    /// Resize the cluster to nodes 1 to COUNT, and wait for the replicas to move
    Resize(resize::Args),
    /// Finalize an upgrade to enable its new features. The nodes can no longer be downgraded
    Finalize(Confirmation),
}

/// The options of `quipu cluster move`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("what").required(true))]
struct Move {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// The partition
    partition: u32,
    /// The nodes that will hold a replica, the preferred leader first
    #[arg(long, value_name = "NODE,…", value_delimiter = ',', group = "what")]
    #[arg(value_parser = item::<u64>)]
    replicas: Vec<u64>,
    /// The node that will lead the partition. It must have a replica
    #[arg(long, value_name = "NODE", group = "what")]
    leader: Option<u64>,
}

const AFTER_HELP: &str = "\
To list, drain or remove nodes, see `quipu node`.

Examples:
  quipu cluster status                    exit code 1 if there is a fault
  quipu cluster rebalance                 after a new node has joined
  quipu cluster move orders 0 --replicas 1,2,4
  quipu cluster move orders 0 --leader 2
  quipu cluster finalize                  after an upgrade of all nodes, without further waiting

JSON:
  status     {ok, summary, and the fields of DescribeClusterResponse}
  clients    ListClientsResponse
  metrics    GetMetricsResponse
  move       {topic, partition, replicas} or {topic, partition, leader, leader_epoch}
  resize     {removed, moves}
  finalize   {finalized}
Capitalized names are API messages: see proto/quipu/v1/cluster.proto.";

pub(super) async fn run(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    match &args.command {
        Subcommand::Status => return print_status(&client.describe_cluster().await?, output),
        Subcommand::Clients { node } => return print_clients(client, *node, output).await,
        Subcommand::Metrics { names, node } => {
            let request =
                GetMetricsRequest { node_id: *node, names: names.clone(), history_of_group: None };
            let metrics = client.call(request).await?;
            match output.format {
                Format::Json => output.json(&ApiMessage::of(&metrics))?,
                Format::Table => output.bytes(metrics.text.as_bytes())?,
            }
        }
        Subcommand::Move(args) => args.run(client, output).await?,
        Subcommand::Rebalance(args) => rebalance::run(args, client, output).await?,
        Subcommand::Resize(args) => resize::run(args, client, output).await?,
        Subcommand::Finalize(confirmation) => finalize(*confirmation, client, output).await?,
    }
    Ok(ExitStatus::Good)
}

async fn finalize(
    confirmation: Confirmation,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    if client.describe_cluster().await?.upgrade.is_none() {
        return output.result(&json!({"finalized": false}), "there is no upgrade to finalize");
    }
    if !confirmation.is_given("finalize the upgrade, which rules out a downgrade")? {
        return output.result(&json!({"finalized": false}), "the upgrade is not finalized");
    }
    client.finalize_upgrade().await?;
    let text = "the upgrade is finalized; the nodes cannot return to an earlier version";
    output.result(&json!({"finalized": true}), text)
}

impl Move {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let Self { topic, partition, replicas, leader } = self;
        if let Some(leader) = leader {
            let call = client.transfer_leadership(topic, *partition, *leader);
            let leader_epoch = with_topic_hint(client, topic, call).await?;
            let moved = json!({
                "topic": topic, "partition": partition, "leader": leader,
                "leader_epoch": leader_epoch,
            });
            return output.result(&moved, &format!("node {leader} leads {topic}/{partition}"));
        }
        if replicas.len() == 2 {
            tell(crate::topic::TWO_REPLICAS);
        }
        let call = client.move_partition(topic, *partition, replicas.clone());
        with_topic_hint(client, topic, call).await?;
        let text = advice!(
            "moving {topic}/{partition} to {nodes}; `quipu topic describe {topic}` shows the \
             progress",
            topic,
            partition,
            nodes = node_names(replicas)
        );
        output.result(&json!({"topic": topic, "partition": partition, "replicas": replicas}), &text)
    }
}

/// Prints the connections of clients. The result is bad if a node does not answer.
async fn print_clients(
    client: &Client,
    node_id: u64,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let listed = client.call(ListClientsRequest { node_id }).await?;
    if output.format == Format::Json {
        output.json(&ApiMessage::of(&listed))?;
    } else {
        let mut table = Table::new(&["NODE", "PROTOCOL", "ADDRESS", "USER", "CLIENT", "SINCE"]);
        for connected in &listed.clients {
            table.push(vec![
                connected.node_id.to_string(),
                connected.protocol.clone(),
                connected.address.clone(),
                or_dash(&connected.user),
                or_dash(&connected.client_id),
                time(connected.connected_ms),
            ]);
        }
        table.print(output, 0)?;
    }
    if listed.silent_node_ids.is_empty() {
        return Ok(ExitStatus::Good);
    }
    tell(format!("warning: no answer from {}", node_names(&listed.silent_node_ids)));
    Ok(ExitStatus::Bad)
}

#[derive(Serialize)]
struct Status<'a> {
    ok: bool,
    summary: &'a str,
    #[serde(flatten)]
    cluster: ApiMessage,
}

fn print_status(
    cluster: &DescribeClusterResponse,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let health = Health::of(cluster);
    match output.format {
        Format::Json => output.json(&Status {
            ok: health.is_good,
            summary: &health.summary,
            cluster: ApiMessage::of(cluster),
        })?,
        Format::Table => {
            let metadata_leader = Some(cluster.metadata_leader_id).filter(|node| *node > 0);
            let color = if health.is_good { Color::Green } else { Color::Red };
            output.colored_paragraph(color, &health.summary)?;
            output.line("")?;
            output.line(&format!("  cluster          {}", cluster.cluster_id))?;
            if cluster.is_standby {
                output.line("  role             standby: see `quipu standby status`")?;
            }
            output.line(&format!("  metadata leader   {}", optional(metadata_leader)))?;
            let voters: Vec<_> = cluster.metadata_voter_ids.iter().map(u64::to_string).collect();
            output.line(&format!("  metadata voters  {}", or_dash(voters.join(", "))))?;
            output.line(&format!("  topics           {}", cluster.topic_count))?;
            let counts = [
                (cluster.offline_partitions, "offline"),
                (cluster.under_replicated_partitions, "under-replicated"),
                (cluster.reassigning_partitions, "being moved"),
            ];
            let counts: String = counts
                .iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, what)| format!(", {count} {what}"))
                .collect();
            output.line(&format!("  partitions       {}{counts}", cluster.partition_count))?;
            if let Some(upgrade) = &cluster.upgrade {
                output.line(&format!("  upgrade          {}", progress(upgrade)))?;
            }
            output.line("")?;
            node::table(&cluster.nodes).print(output, 2)?;
        }
    }
    Ok(if health.is_good { ExitStatus::Good } else { ExitStatus::Bad })
}

/// Describes an upgrade that is not finalized.
fn progress(upgrade: &Upgrade) -> String {
    let Upgrade { outdated_node_ids, finalized_at_ms } = upgrade;
    let outdated: Vec<_> = outdated_node_ids.iter().map(u64::to_string).collect();
    match (outdated.is_empty(), *finalized_at_ms) {
        (false, _) => format!("nodes with the earlier version: {}", outdated.join(", ")),
        (true, 0) => {
            "not finalized, and no time is planned; all nodes can return to the earlier version"
                .to_owned()
        }
        (true, at_ms) => format!(
            "will be finalized at {}; all nodes can return to the earlier version until then",
            time(at_ms)
        ),
    }
}
