//! `quipu cluster resize`: the steps around a change of the number of nodes, for tools that start
//! and stop the nodes.

use std::time::Duration;

use quipu_client::Client;
use quipu_engine::cluster::command::{INTERNAL_PREFIX, SET_ASIDE_PREFIX};
use quipu_protocol::proto::v1::{NodeState, RebalanceAction, RebalanceRequest};
use quipu_protocol::types::parse_size;
use quipu_protocol::types::text::node_names;
use serde_json::json;
use tokio::time::sleep;

use super::rebalance;
use crate::confirmation::Confirmation;
use crate::output::{Output, count, tell};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The number of nodes
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Only remove the nodes with higher ids; do not wait for new nodes, and do not rebalance
    #[arg(long)]
    shrink_only: bool,
    /// Maximum data per second that each node sends for the rebalance; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "32MiB")]
    rate: u64,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
First removes the nodes with ids above COUNT, which must keep running until the command
finishes. Then waits until nodes 1 to COUNT are running, and rebalances if one of them has no
replicas. The Helm chart runs this command. You can interrupt and rerun it.

Examples:
  quipu cluster resize 5          after the nodes 4 and 5 were started
  quipu cluster resize 3 --yes    before the nodes 4 and 5 are stopped";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let removed = shrink(args, client).await?;
    // Further nodes lose nothing, but a dry run must end here.
    args.confirmation.request(async || Ok(None)).await?;
    let moves = if args.shrink_only { 0 } else { grow(args, client).await? };
    let text = format!(
        "removed {}, and rebalanced with {}",
        count(removed.len() as u64, "node"),
        count(moves as u64, "move")
    );
    output.result(&json!({"removed": removed, "moves": moves}), &text)
}

/// Removes the nodes with higher ids, and returns these ids.
async fn shrink(args: &Args, client: &Client) -> anyhow::Result<Vec<u64>> {
    let nodes = client.describe_cluster().await?.nodes;
    let (leaving, staying): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.id > args.count);
    let ids: Vec<_> = leaving.iter().map(|node| node.id).collect();
    if ids.is_empty() {
        return Ok(ids);
    }
    // The cluster checks only one node at a time. It would remove some nodes, and then refuse the
    // next one.
    for prefix in ["", INTERNAL_PREFIX, SET_ASIDE_PREFIX] {
        for topic in client.list_topics(prefix).await? {
            anyhow::ensure!(
                topic.replication_factor as usize <= staying.len(),
                "the topic {} has {} replicas, but only {} would stay; reduce its replicas with \
                 `quipu cluster move` first",
                topic.name,
                topic.replication_factor,
                count(staying.len() as u64, "node")
            );
        }
    }
    let loss = format!("The replicas of {} will move to the other nodes.", node_names(&ids));
    args.confirmation.request(async || Ok(Some(loss))).await?;
    let mut progress = Progress::default();
    loop {
        // A removed node no longer gets the metadata, and lists itself until it closes its ports.
        // Behind a load balancer, only a new connection reaches another node.
        let client = Client::new(client.config().clone())?;
        let mut leaving = client.describe_cluster().await?.nodes;
        leaving.retain(|node| node.id > args.count);
        if leaving.is_empty() {
            break;
        }
        // A removed node with the setting `rejoin` is active again if it restarts meanwhile.
        for node in leaving.iter().filter(|node| node.state() != NodeState::Removing) {
            client.remove_node(node.id, false).await?;
        }
        let replicas = leaving.iter().map(|node| u64::from(node.replica_count)).sum();
        progress
            .wait(format!("removing {}: {} left", node_names(&ids), count(replicas, "replica")))
            .await;
    }
    Ok(ids)
}

/// Waits for all nodes, and gives replicas to the new ones. Returns the number of moves.
async fn grow(args: &Args, client: &Client) -> anyhow::Result<usize> {
    let mut progress = Progress::default();
    let nodes = loop {
        let nodes = client.describe_cluster().await?.nodes;
        let is_missing = |id: &u64| !nodes.iter().any(|node| node.id == *id && node.alive);
        let Some(id) = (1..=args.count).find(is_missing) else { break nodes };
        progress.wait(format!("waiting for node {id}")).await;
    };
    // Without a new node, replicas stay where an operator has put them.
    if !nodes.iter().any(|node| node.replica_count == 0 && node.state() == NodeState::Active) {
        return Ok(0);
    }
    let plan = client
        .call(RebalanceRequest { action: RebalanceAction::Start.into(), rate_bytes: args.rate })
        .await?;
    let moves = plan.moves.len();
    rebalance::follow(client, plan).await?;
    Ok(moves)
}

/// The last state that was printed. The log of a job cannot show a progress bar, so each change
/// gets a line.
#[derive(Default)]
struct Progress(String);

impl Progress {
    /// Prints a state unless it is known, and waits until the next check.
    async fn wait(&mut self, state: String) {
        if state != self.0 {
            tell(&state);
            self.0 = state;
        }
        sleep(POLL_INTERVAL).await;
    }
}
