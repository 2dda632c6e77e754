//! Continues a cluster from one node after the loss of its metadata.

use quipu_client::Client;
use quipu_protocol::proto::v1::{RecoverMetadataRequest, RecoverMetadataResponse};
use serde::Serialize;

use crate::api_message::ApiMessage;
use crate::confirmation::Confirmation;
use crate::output::{Format, Output, Table};

#[derive(Serialize)]
struct Recovered {
    node: u64,
    recovered: bool,
    #[serde(flatten)]
    plan: ApiMessage,
}

pub(super) async fn run(
    node: u64,
    confirmation: Confirmation,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let request = |validate_only| RecoverMetadataRequest { node_id: node, validate_only };
    let plan = client.call(request(true)).await?;
    if output.format == Format::Table {
        print_plan(node, &plan, output)?;
        output.flush()?;
    }
    let is_wanted = confirmation.is_given("recover the metadata")?;
    if is_wanted {
        client.call(request(false)).await?;
    }
    match output.format {
        Format::Json => {
            output.json(&Recovered { node, recovered: is_wanted, plan: ApiMessage::of(&plan) })
        }
        Format::Table if !is_wanted => Ok(()),
        Format::Table => output.line(&format!(
            "node {node} starts again with this metadata; then run `quipu recover --all`"
        )),
    }
}

fn print_plan(
    node: u64,
    plan: &RecoverMetadataResponse,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut table = Table::new(&["NODE", "STATE", "LAST CHANGE"]);
    for replica in &plan.candidates {
        let state = if replica.alive { "alive" } else { "DOWN" };
        let index = match replica.applied_index {
            0 => "-".to_owned(),
            index => index.to_string(),
        };
        table.push(vec![replica.node_id.to_string(), state.to_owned(), index]);
    }
    table.print(output, 0)?;
    output.line(&format!(
        "the cluster continues with the metadata of node {node}: {} topics, {} partitions",
        plan.topic_count, plan.partition_count
    ))
}
