//! `quipu cluster rebalance`: moves replicas to nodes that have fewer of them.

use std::time::Duration;

use quipu_client::Client;
use quipu_protocol::proto::v1::{RebalanceAction, RebalanceRequest, RebalanceResponse};
use quipu_protocol::types::parse_size;
use quipu_protocol::types::text::node_names;

use crate::api_message::ApiMessage;
use crate::output::{Format, Output, Table, count};
use crate::progress;

/// Interval at which the progress is requested.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// Show the moves without making them
    #[arg(long, conflicts_with_all = ["stop", "rate"])]
    dry_run: bool,
    /// Maximum data per second that each node sends to new replicas; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "32MiB")]
    rate: u64,
    /// Stop starting new moves
    #[arg(long)]
    stop: bool,
}

const AFTER_HELP: &str = "\
Run this after adding a node, which otherwise receives replicas of new partitions only. Clients
keep working during the rebalance. The cluster moves a few partitions at a time in the
background, so you can interrupt and rerun this command. No new move starts while a node is
down.

Examples:
  quipu cluster rebalance --dry-run
  quipu cluster rebalance --rate 100MiB    also changes the rate of a running rebalance
  quipu cluster rebalance --stop

JSON: RebalanceResponse, a message of the API: see proto/quipu/v1/cluster.proto";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let action = match (args.dry_run, args.stop) {
        (true, _) => RebalanceAction::Describe,
        (_, true) => RebalanceAction::Stop,
        _ => RebalanceAction::Start,
    };
    let request = RebalanceRequest { action: action.into(), rate_bytes: args.rate };
    let plan = client.call(request).await?;
    let is_started = action == RebalanceAction::Start;
    if output.format == Format::Table {
        print_plan(&plan, output)?;
        if is_started && plan.running {
            output.line("the moves continue if this command is interrupted; --stop ends them")?;
        }
        output.flush()?;
    }
    let last = if is_started { follow(client, plan).await? } else { plan };
    match output.format {
        Format::Json => output.json(&ApiMessage::of(&last)),
        Format::Table if is_started => output.line("all moves are done"),
        Format::Table if args.stop => output.line("no more moves begin"),
        Format::Table => Ok(()),
    }
}

/// Shows the progress until the cluster has made all moves.
pub(super) async fn follow(
    client: &Client,
    plan: RebalanceResponse,
) -> anyhow::Result<RebalanceResponse> {
    let left = |plan: &RebalanceResponse| plan.moves.len() + plan.reassigning_partitions as usize;
    let total = left(&plan);
    let progress = progress::steps(total);
    let mut last = plan;
    while last.running {
        progress.set_position(total.saturating_sub(left(&last)) as u64);
        progress.set_message(match last.silent_node_ids.as_slice() {
            [] => "moving replicas".to_owned(),
            silent => format!("waiting for {}", node_names(silent)),
        });
        tokio::time::sleep(POLL_INTERVAL).await;
        let action = RebalanceAction::Describe.into();
        last = client.call(RebalanceRequest { action, rate_bytes: 0 }).await?;
    }
    progress.finish_and_clear();
    Ok(last)
}

fn print_plan(plan: &RebalanceResponse, output: &mut Output) -> anyhow::Result<()> {
    let moves = match plan.moves.len() {
        0 => "all nodes have about the same number of replicas".to_owned(),
        moves => format!("{} to make", count(moves as u64, "move")),
    };
    let moving = match plan.reassigning_partitions {
        0 => String::new(),
        moving => format!("; {} being moved", count(moving.into(), "partition")),
    };
    if !plan.moves.is_empty() {
        let mut table = Table::new(&["TOPIC", "PARTITION", "FROM", "TO"]);
        for next in &plan.moves {
            table.push(vec![
                next.topic.clone(),
                next.partition.to_string(),
                next.from_node_id.to_string(),
                next.to_node_id.to_string(),
            ]);
        }
        table.print(output, 0)?;
    }
    output.line(&format!("{moves}{moving}"))
}
