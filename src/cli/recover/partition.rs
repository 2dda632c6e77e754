//! Continues a partition from one replica after the loss of its majority.

use quipu_client::Client;
use quipu_protocol::proto::v1::{
    RecoverPartitionRequest, RecoverPartitionResponse, ReplicaFiles, ReplicaFilesState,
};
use serde::Serialize;

use super::Args;
use crate::api_message::ApiMessage;
use crate::connection::with_topic_hint;
use crate::output::{Format, Output, Table, or_dash, time};
use crate::topic::node_list;

/// The plan for a partition that continues with an empty log.
pub(super) const NO_REPLICA: &str = "no replica is left; continues without its records";

pub(super) async fn run(
    args: &Args,
    topic: &str,
    partition: u32,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let topic = topic.to_owned();
    let node = args.node.unwrap_or(0);
    let mut request = RecoverPartitionRequest {
        topic,
        partition,
        node_id: node,
        validate_only: true,
        allow_empty: args.allow_empty,
    };
    let call = client.call(request.clone());
    let plan = with_topic_hint(client, &request.topic, call).await?;
    // The replica must be the one in the plan.
    request.node_id = plan.replicas.first().copied().unwrap_or(node);
    request.allow_empty = plan.candidates.is_empty();
    request.validate_only = false;
    if output.format == Format::Table {
        print_plan(&request, &plan, output)?;
        output.flush()?;
    }
    let is_wanted = args.confirmation.is_given("recover the partition")?;
    let done = if is_wanted { client.call(request.clone()).await? } else { plan };
    match output.format {
        Format::Json => output.json(&Recovered {
            name: &request.topic,
            partition,
            node: request.node_id,
            recovered: is_wanted,
            response: ApiMessage::of(&done),
        }),
        Format::Table if !is_wanted => Ok(()),
        Format::Table if done.leader_epoch == 0 => output
            .line("recovered; the partition has no leader yet: see `quipu doctor` if that lasts"),
        Format::Table => {
            output.line(&format!("recovered; node {} leads the partition", request.node_id))
        }
    }
}

fn print_plan(
    request: &RecoverPartitionRequest,
    plan: &RecoverPartitionResponse,
    output: &mut Output,
) -> anyhow::Result<()> {
    let RecoverPartitionRequest { topic: name, partition, node_id: node, .. } = request;
    if plan.candidates.is_empty() {
        return output.line(&format!("{name}/{partition}: {NO_REPLICA}"));
    }
    let mut table = Table::new(&["NODE", "STATE", "START", "END", "LAST ENTRY", "MISSING"]);
    for files in &plan.candidates {
        table.push(vec![
            files.node_id.to_string(),
            state_of(files).to_owned(),
            files.log_start_offset.to_string(),
            files.log_end_offset.to_string(),
            files.end_time_ms.map_or_else(|| "-".to_owned(), time),
            or_dash(missing_in(files)),
        ]);
    }
    table.print(output, 0)?;
    print_silent_nodes(&plan.silent_node_ids, output)?;
    let chosen = plan.candidates.iter().find(|files| files.node_id == *node);
    let end = chosen.map_or(0, |files| files.log_end_offset);
    output.line(&format!(
        "{name}/{partition} continues from the replica on node {node}, which ends at offset {end}; \
         it skips the offsets that lost records may have had, and gets replicas on nodes {}",
        node_list(&plan.replicas)
    ))
}

pub(super) fn print_silent_nodes(nodes: &[u64], output: &mut Output) -> anyhow::Result<()> {
    if nodes.is_empty() {
        return Ok(());
    }
    output.line(&format!(
        "nodes that do not answer: {}; their replicas are left out, also if they come back",
        node_list(nodes)
    ))
}

fn state_of(files: &ReplicaFiles) -> &'static str {
    match files.state() {
        ReplicaFilesState::Unspecified => "unknown",
        ReplicaFilesState::Running => "running",
        ReplicaFilesState::Stopped => "stopped",
        ReplicaFilesState::Quarantined => "quarantined",
        ReplicaFilesState::Diverged => "diverged",
    }
}

/// Describes the records that a replica lacks.
pub(super) fn missing_in(files: &ReplicaFiles) -> String {
    let ranges = files.missing.iter().map(|range| format!("{}-{}", range.start, range.end - 1));
    let mut parts: Vec<String> = ranges.collect();
    if files.lost_entries > 0 {
        parts.push(format!("{} entries at the end", files.lost_entries));
    }
    if files.checked_offset < files.log_end_offset {
        parts.push(format!("not checked from {}", files.checked_offset));
    }
    parts.join(", ")
}

#[derive(Serialize)]
struct Recovered<'a> {
    name: &'a str,
    partition: u32,
    node: u64,
    recovered: bool,
    #[serde(flatten)]
    response: ApiMessage,
}
