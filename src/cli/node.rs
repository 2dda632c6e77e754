//! `quipu node`: lists the nodes of a cluster, and takes one out of service.

use std::time::Duration;

use quipu_client::Client;
use quipu_protocol::proto::v1::{Node, NodeState};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::api_message::ApiMessage;
use super::confirmation::Confirmation;
use super::output::{Format, Output, Table, count, or_dash, tell};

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
    /// List the nodes
    List,
    /// Move all leaders off a node before stopping it temporarily
    Drain {
        /// The node's id
        node: u64,
    },
    /// Return a node to service: end its drain, or cancel its removal
    Resume {
        /// The node's id
        node: u64,
    },
    /// Move all replicas off a node and permanently remove it from the cluster
    Remove {
        /// The node's id
        node: u64,
        /// The node will never return: create its replicas on other nodes
        #[arg(long)]
        dead: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

const AFTER_HELP: &str = "\
To add a node, start it with `quipu serve --join`, and then run `quipu cluster rebalance`.

Examples:
  quipu node drain 3              before maintenance of node 3
  quipu node resume 3             after it
  quipu node remove 4             keep node 4 running until it is no longer listed
  quipu node remove 3 --dead      after the machine of node 3 is lost

JSON:
  list             [Node]
  drain, resume    Node
  remove           {node, replicas_left}
Node is a message of the API: see proto/quipu/v1/cluster.proto.";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::List => {
            let nodes = client.describe_cluster().await?.nodes;
            match output.format {
                Format::Json => output.json(&ApiMessage::all(&nodes)),
                Format::Table => table(&nodes).print(output, 0),
            }
        }
        Subcommand::Drain { node } => {
            let drained = drain(client, *node).await?;
            output.result(&ApiMessage::of(&drained), &format!("drained node {node}"))
        }
        Subcommand::Resume { node } => {
            let resumed = client.resume_node(*node).await?;
            output.result(&ApiMessage::of(&resumed), &format!("resumed node {node}"))
        }
        Subcommand::Remove { node, dead, confirmation } => {
            confirmation.request(async || loss_of_node(client, *node, *dead).await).await?;
            let replicas_left = client.remove_node(*node, *dead).await?;
            let text = format!(
                "removing node {node}, with {} to move; stop the node when `quipu node list` no \
                 longer shows it",
                count(replicas_left.into(), "replica")
            );
            output.result(&json!({"node": node, "replicas_left": replicas_left}), &text)
        }
    }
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
        tell(format!("node {id} still leads {left}: no other node can lead them now"));
    }
    Ok(node)
}

/// Describes what the removal of a node changes.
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

fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unspecified => "unknown",
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Removing => "removing",
    }
}

pub(super) fn table(nodes: &[Node]) -> Table {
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
