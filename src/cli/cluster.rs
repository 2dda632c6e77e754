//! `quipu cluster`: the nodes of a cluster and their work.

mod recover;
mod resize;

use std::time::Duration;

use quipu_client::Client;
use quipu_node::problems::Health;
use quipu_protocol::proto::v1::{
    DescribeClusterResponse, GetMetricsRequest, Node, NodeState, Upgrade,
};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::api_message::ApiMessage;
use super::confirmation::Confirmation;
use super::connection::with_topic_hint;
use super::output::{Color, Format, Output, Table, count, optional, or_dash, time};
use super::{ExitStatus, bucket, completions, rebalance};

const DRAIN_POLL: Duration = Duration::from_millis(200);
/// Time without a transferred leadership after which a drained node keeps the others.
const DRAIN_PAUSE_MAX: Duration = Duration::from_secs(5);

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
    /// List the nodes
    Nodes,
    /// Show or set the bucket, which has the older records and the backup
    Bucket(bucket::BucketArgs),
    /// Print metrics of a node, as Prometheus reads them
    Metrics {
        /// Beginnings of names, for example `quipu_group_`. Without any, print all metrics
        names: Vec<String>,
        /// The node's id. Without it, any node answers
        #[arg(long, value_name = "ID", default_value_t = 0, hide_default_value = true)]
        node: u64,
    },
    /// Transfer all leaderships of a node to other nodes, before it is stopped
    Drain {
        /// The node's id
        node: u64,
    },
    /// Allow a drained node to lead partitions again, or end the removal of a node
    Undrain {
        /// The node's id
        node: u64,
    },
    /// Move the replicas of a partition to other nodes
    Move {
        /// The topic
        #[arg(add = completions::topics())]
        topic: String,
        /// The partition
        partition: u32,
        /// The nodes that will have a replica, the preferred leader first
        #[arg(long, value_name = "NODE,…", value_delimiter = ',', required = true)]
        replicas: Vec<u64>,
    },
    /// Move replicas to nodes that have fewer of them
    Rebalance(rebalance::Args),
    /// Make the nodes 1 to COUNT the nodes of the cluster, and wait until the replicas have moved
    Resize(resize::Args),
    /// Move the leadership of a partition to another of its replicas
    Transfer {
        /// The topic
        #[arg(add = completions::topics())]
        topic: String,
        /// The partition
        partition: u32,
        /// The new leader
        #[arg(long, value_name = "NODE")]
        to: u64,
    },
    /// Move all replicas off a node and remove it from the cluster
    Decommission {
        /// The node's id
        node: u64,
        /// The node will never return: create its replicas on other nodes
        #[arg(long)]
        dead: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Use what is new in the version of the nodes. They can then not return to the earlier version
    Finalize,
    /// Continue the cluster from one node, after the majority of the nodes has lost its data
    Recover(recover::Args),
}

const AFTER_HELP: &str = "\
Examples:
  quipu cluster status                    exit code 1 if there is a fault
  quipu cluster drain 3                   before maintenance of node 3
  quipu cluster rebalance                 after a new node has joined
  quipu cluster move orders 0 --replicas 1,2,4
  quipu cluster decommission 3 --dead     after the disk of node 3 is lost
  quipu cluster finalize                  after an upgrade of all nodes, instead of one day later
  quipu cluster recover --node 1          after the disks of most nodes are lost

JSON:
  status     {ok, summary, and the fields of DescribeClusterResponse}
  nodes      [Node]
  metrics    GetMetricsResponse
  drain, undrain    Node
  move       {topic, partition, replicas}
  resize     {removed, moves}
  transfer   {topic, partition, leader, leader_epoch}
  decommission      {node, replicas_left}
  finalize   {finalized}
  recover    {node, recovered, and the fields of RecoverMetadataResponse}
Capitals stand for messages of the API: see proto/quipu/v1/cluster.proto.";

pub(super) async fn run(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    match &args.command {
        Subcommand::Status => return print_status(&client.describe_cluster().await?, output),
        Subcommand::Bucket(args) => return bucket::run_bucket(args, client, output).await,
        Subcommand::Nodes => print_nodes(&client.describe_cluster().await?.nodes, output)?,
        Subcommand::Metrics { names, node } => {
            let request =
                GetMetricsRequest { node_id: *node, names: names.clone(), history_of_group: None };
            let metrics = client.call(request).await?;
            output.result(&ApiMessage::of(&metrics), metrics.text.trim_end())?;
        }
        Subcommand::Drain { node } => print_node(&drain(client, *node).await?, output)?,
        Subcommand::Undrain { node } => print_node(&client.undrain_node(*node).await?, output)?,
        Subcommand::Move { topic, partition, replicas } => {
            let call = client.move_partition(topic, *partition, replicas.clone());
            with_topic_hint(client, topic, call).await?;
            let text = format!(
                "moving {topic}/{partition} to nodes {replicas:?}; see the progress with `quipu topic \
                 describe {topic}`"
            );
            let moved = json!({"topic": topic, "partition": partition, "replicas": replicas});
            output.result(&moved, &text)?;
        }
        Subcommand::Rebalance(args) => rebalance::run(args, client, output).await?,
        Subcommand::Resize(args) => resize::run(args, client, output).await?,
        Subcommand::Transfer { topic, partition, to } => {
            let call = client.transfer_leadership(topic, *partition, *to);
            let leader_epoch = with_topic_hint(client, topic, call).await?;
            let text =
                format!("node {to} leads {topic}/{partition} in leader epoch {leader_epoch}");
            let transferred = json!({
                "topic": topic, "partition": partition, "leader": to, "leader_epoch": leader_epoch,
            });
            output.result(&transferred, &text)?;
        }
        Subcommand::Decommission { node, dead, confirmation } => {
            confirmation.request(async || loss_of_node(client, *node, *dead).await).await?;
            let replicas_left = client.decommission_node(*node, *dead).await?;
            let text = format!(
                "removing node {node}: {replicas_left} replicas have to be moved; see the progress with \
                 `quipu cluster nodes`, and stop the node when it is not listed any more"
            );
            output.result(&json!({"node": node, "replicas_left": replicas_left}), &text)?;
        }
        Subcommand::Finalize => {
            client.finalize_upgrade().await?;
            let text = "the upgrade is finalized; the nodes cannot return to an earlier version";
            output.result(&json!({"finalized": true}), text)?;
        }
        Subcommand::Recover(args) => recover::run(args, client, output).await?,
    }
    Ok(ExitStatus::Good)
}

/// Drains a node, and waits until it leads no partitions, or none that another node can lead.
async fn drain(client: &Client, id: u64) -> anyhow::Result<Node> {
    let mut node = client.drain_node(id).await?;
    let mut last_change = Instant::now();
    while node.alive && node.leader_count > 0 && last_change.elapsed() < DRAIN_PAUSE_MAX {
        sleep(DRAIN_POLL).await;
        let cluster = client.describe_cluster().await?;
        let Some(now) = cluster.nodes.into_iter().find(|node| node.id == id) else { break };
        if now.leader_count != node.leader_count {
            last_change = Instant::now();
        }
        node = now;
    }
    if node.leader_count > 0 {
        let left = count(node.leader_count.into(), "partition");
        eprintln!("node {id} still leads {left}: no other node can lead them now");
    }
    Ok(node)
}

/// Describes what a decommission changes.
async fn loss_of_node(client: &Client, id: u64, is_dead: bool) -> anyhow::Result<Option<String>> {
    let cluster = client.describe_cluster().await?;
    let node = cluster.nodes.iter().find(|node| node.id == id);
    Ok(node.map(|node| {
        let replicas = count(node.replica_count.into(), "replica");
        if is_dead {
            format!("Node {id} can never return, and the data of its {replicas} will not be used.")
        } else {
            format!("{replicas} will move to other nodes, and node {id} leaves the cluster.")
        }
    }))
}

#[derive(Serialize)]
struct Status<'a> {
    ok: bool,
    summary: &'a str,
    #[serde(flatten)]
    cluster: ApiMessage,
}

fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unspecified => "unknown",
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Decommissioning => "decommissioning",
    }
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
            output.line(&format!("  metadata leader  {}", optional(metadata_leader)))?;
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
            node_table(&cluster.nodes).print(output, 2)?;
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
        (true, 0) => "not finalized; all nodes can return to the earlier version".to_owned(),
        (true, at_ms) => format!(
            "will be finalized at {}; all nodes can return to the earlier version until then",
            time(at_ms)
        ),
    }
}

fn print_nodes(nodes: &[Node], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(nodes));
    }
    node_table(nodes).print(output, 0)
}

fn print_node(node: &Node, output: &mut Output) -> anyhow::Result<()> {
    match output.format {
        Format::Json => output.json(&ApiMessage::of(node)),
        Format::Table => node_table(std::slice::from_ref(node)).print(output, 0),
    }
}

fn node_table(nodes: &[Node]) -> Table {
    let headings = ["NODE", "STATE", "ADDRESS", "RACK", "VERSION", "REPLICAS", "LEADERS"];
    let mut table = Table::new(&headings);
    for node in nodes {
        table.push(vec![
            node.id.to_string(),
            if node.alive { state_name(node.state()) } else { "DOWN" }.to_owned(),
            or_dash(&node.address),
            or_dash(&node.rack),
            or_dash(&node.version),
            node.replica_count.to_string(),
            node.leader_count.to_string(),
        ]);
    }
    table
}
