//! Recovers all partitions without a leader.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use quipu_client::Client;
use quipu_engine::cluster::command::SET_ASIDE_PREFIX;
use quipu_engine::partition::TRANSACTIONS_TOPIC;
use quipu_protocol::proto::v1::RecoverPartitionRequest;
use serde::Serialize;

use super::Args;
use super::partition::{NO_REPLICA, missing_in, print_silent_nodes};
use crate::output::{Format, Output, Table, optional, or_dash};

/// The number of partitions that are inspected or recovered concurrently.
const AT_ONCE: usize = 16;

/// A partition without a leader.
#[derive(Serialize)]
struct Partition {
    name: String,
    partition: u32,
    /// Node on which the partition continues. `None` if it cannot continue.
    node: Option<u64>,
    /// End of the replica on that node. `None` without a replica.
    log_end_offset: Option<u64>,
    /// The records that the replica lacks. Empty if it is complete.
    missing: String,
    /// Nodes that did not answer. They can have a newer replica.
    silent_nodes: Vec<u64>,
    recovered: bool,
    /// Reason why the partition cannot be recovered.
    error: Option<String>,
}

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let mut offline = Vec::new();
    let mut topics = Vec::new();
    for prefix in ["", SET_ASIDE_PREFIX, TRANSACTIONS_TOPIC] {
        topics.extend(client.list_topics(prefix).await?);
    }
    for topic in topics {
        for partition in client.describe_topic(&topic.name).await?.partitions {
            if partition.leader_id == 0 {
                offline.push((topic.name.clone(), partition.index));
            }
        }
    }
    let plans = stream::iter(&offline).map(|(topic, index)| plan(args, client, topic, *index));
    let mut partitions: Vec<_> = plans.buffered(AT_ONCE).collect().await;
    if output.format == Format::Table {
        print_plan(&partitions, output)?;
        output.flush()?;
    }
    let is_any_ready = partitions.iter().any(|partition| partition.error.is_none());
    if is_any_ready && args.confirmation.is_given("recover these partitions")? {
        let recoveries = stream::iter(&mut partitions).map(async |partition| {
            recover(client, partition).await;
            partition
        });
        let mut recoveries = recoveries.buffered(AT_ONCE);
        while let Some(partition) = recoveries.next().await {
            if output.format == Format::Table {
                let Partition { name, partition, error, .. } = partition;
                let result = error.as_deref().unwrap_or("recovered");
                output.line(&format!("{name}/{partition}: {result}"))?;
                output.flush()?;
            }
        }
    }
    if output.format == Format::Json {
        output.json(&partitions)?;
    }
    let failed = partitions.iter().filter(|partition| partition.error.is_some()).count();
    anyhow::ensure!(failed == 0, "{failed} of {} partitions were not recovered", partitions.len());
    Ok(())
}

/// Chooses the replica from which a partition continues.
async fn plan(args: &Args, client: &Client, topic: &str, partition: u32) -> Partition {
    let name = topic.to_owned();
    let node = args.node.unwrap_or(0);
    let request = RecoverPartitionRequest {
        topic: name.clone(),
        partition,
        node_id: node,
        validate_only: true,
        allow_empty: args.allow_empty,
    };
    let mut found = Partition {
        name,
        partition,
        node: None,
        log_end_offset: None,
        missing: String::new(),
        silent_nodes: Vec::new(),
        recovered: false,
        error: None,
    };
    match client.call(request).await {
        Ok(plan) => {
            found.node = plan.replicas.first().copied();
            let files = plan.candidates.iter().find(|files| Some(files.node_id) == found.node);
            found.log_end_offset = files.map(|files| files.log_end_offset);
            found.missing = files.map_or_default(missing_in);
            found.silent_nodes = plan.silent_node_ids;
        }
        Err(error) => found.error = Some(error.to_string()),
    }
    found
}

async fn recover(client: &Client, partition: &mut Partition) {
    let Some(node) = partition.node else { return };
    let topic = partition.name.clone();
    let request = RecoverPartitionRequest {
        topic,
        partition: partition.partition,
        node_id: node,
        validate_only: false,
        // The consent covers only the losses that the plan has shown.
        allow_empty: partition.log_end_offset.is_none(),
    };
    match client.call(request).await {
        Ok(_) => partition.recovered = true,
        Err(error) => partition.error = Some(error.to_string()),
    }
}

fn print_plan(partitions: &[Partition], output: &mut Output) -> anyhow::Result<()> {
    if partitions.is_empty() {
        return output.line("all partitions have a leader");
    }
    let mut table = Table::new(&["TOPIC", "PARTITION", "NODE", "END", "MISSING", "PROBLEM"]);
    for found in partitions {
        let loss = if found.log_end_offset.is_none() { NO_REPLICA } else { "" };
        table.push(vec![
            found.name.clone(),
            found.partition.to_string(),
            optional(found.node),
            optional(found.log_end_offset),
            or_dash(&found.missing),
            or_dash(found.error.as_deref().unwrap_or(loss)),
        ]);
    }
    table.print(output, 0)?;
    let silent: BTreeSet<_> =
        partitions.iter().flat_map(|found| &found.silent_nodes).copied().collect();
    print_silent_nodes(&Vec::from_iter(silent), output)
}
