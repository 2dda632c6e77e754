//! `quipu cluster recover`: continues a cluster from one node after the loss of its metadata.

use quipu_client::Client;
use quipu_protocol::proto::v1::{RecoverMetadataRequest, RecoverMetadataResponse};
use serde::Serialize;

use crate::api_message::ApiMessage;
use crate::confirmation::Confirmation;
use crate::output::{Format, Output, Table};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The node with the metadata to use
    #[arg(long, value_name = "NODE")]
    node: u64,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
For a cluster whose metadata has no leader, because most of its nodes have lost their disks, or were
restored from backups of different times. If the disks can come back, bring them back instead: then
nothing is lost.

NODE starts again, and the cluster continues with its topics, groups and nodes. Changes that only
other nodes have are lost. The other nodes copy the metadata from NODE. Partitions that have lost
their majority need one more command.

Examples:
  quipu cluster recover --node 1          show the metadata of all nodes, then ask
  quipu topic recover --all               then: continue partitions without a leader

JSON: {node, recovered, and the fields of RecoverMetadataResponse, a message of the API: see
proto/quipu/v1/cluster.proto}";

#[derive(Serialize)]
struct Recovered {
    node: u64,
    recovered: bool,
    #[serde(flatten)]
    plan: ApiMessage,
}

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let request = |validate_only| RecoverMetadataRequest { node_id: args.node, validate_only };
    let plan = client.call(request(true)).await?;
    if output.format == Format::Table {
        print_plan(args.node, &plan, output)?;
        output.flush()?;
    }
    let is_wanted = args.confirmation.is_given("recover the metadata")?;
    if is_wanted {
        client.call(request(false)).await?;
    }
    match output.format {
        Format::Json => output.json(&Recovered {
            node: args.node,
            recovered: is_wanted,
            plan: ApiMessage::of(&plan),
        }),
        Format::Table if !is_wanted => Ok(()),
        Format::Table => output.line(&format!(
            "node {} starts again with this metadata; then run `quipu topic recover --all`",
            args.node
        )),
    }
}

fn print_plan(
    node: u64,
    plan: &RecoverMetadataResponse,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut table = Table::new(&["NODE", "STATE", "LAST CHANGE"]);
    for copy in &plan.copies {
        let state = if copy.alive { "alive" } else { "DOWN" };
        let index = match copy.applied_index {
            0 => "-".to_owned(),
            index => index.to_string(),
        };
        table.push(vec![copy.node_id.to_string(), state.to_owned(), index]);
    }
    table.print(output, 0)?;
    output.line(&format!(
        "the cluster continues with the metadata of node {node}: {} topics, {} partitions",
        plan.topic_count, plan.partition_count
    ))
}
