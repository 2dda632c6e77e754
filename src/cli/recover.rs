//! `quipu recover`: continues after a loss that the cluster cannot repair by itself.

mod all;
mod metadata;
mod partition;

use quipu_client::Client;
use quipu_protocol::proto::v1::{HandOverRequest, HandOverStep, MovingTopic};
use serde_json::json;

use super::completions;
use super::confirmation::Confirmation;
use super::connection::with_topic_hint;
use super::output::Output;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
#[command(group = clap::ArgGroup::new("case").required(true))]
pub(super) struct Args {
    /// The topic, for --partition and --reopen
    #[arg(add = completions::topics(), conflicts_with_all = ["all", "metadata"])]
    topic: Option<String>,
    /// Recover this partition of the topic from one replica
    #[arg(long, value_name = "N", group = "case", requires = "topic")]
    partition: Option<u32>,
    /// Recover all partitions that have no leader
    #[arg(long, group = "case")]
    all: bool,
    /// Recover the cluster from the metadata on --node
    #[arg(long, group = "case", requires = "node")]
    metadata: bool,
    /// Accept writes to a topic that belongs to a lost cluster
    #[arg(long, group = "case", requires = "topic")]
    reopen: bool,
    /// The node with the data to use [default for a partition: the node with the newest replica]
    #[arg(long, value_name = "NODE", conflicts_with = "reopen")]
    node: Option<u64>,
    /// Recover a partition as empty if no copy remains
    #[arg(long, conflicts_with_all = ["metadata", "reopen"])]
    allow_empty: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
A recovery can lose records. If the missing nodes or disks can come back, bring them back instead.
`quipu doctor` tells you which of these cases applies:

Most nodes have lost their disks, or one node was restored from its snapshot, and the metadata
has no leader. The node restarts, and the other nodes copy its topics, groups and users. Changes
that exist only on other nodes are lost. Then recover the partitions.
  quipu recover --metadata --node 1

A partition has no leader, because most of its replicas are gone or damaged. The newest replica
becomes the only one, and the cluster copies it to other nodes. Records that exist only on other
replicas are lost to readers, and these replicas are moved to the `quarantine` directory on
their nodes. Damaged records remain unreadable and block replication until
`quipu topic delete-records` deletes them.
  quipu recover --all
  quipu recover orders --partition 3 --node 2

A partition has lost all of its copies, and you have no backup. It continues without records.
  quipu recover --all --allow-empty

A topic is read-only, because it belongs to another cluster that is gone for good.
  quipu recover orders --reopen

To restore deleted topics or a lost cluster from a bucket, see `quipu backup restore --help`.

JSON:
  --metadata     {node, recovered, and the fields of RecoverMetadataResponse}
  --partition    {name, partition, node, recovered, and the fields of RecoverPartitionResponse}
  --all          [{name, partition, node, log_end_offset, silent_nodes, recovered, error}]
  --reopen       {name, id}
Capitalized names are API messages: see cluster.proto and topic.proto in proto/quipu/v1.";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match (&args.topic, args.partition, args.node) {
        (Some(topic), Some(partition), _) => {
            partition::run(args, topic, partition, client, output).await
        }
        (Some(topic), None, _) => reopen(client, topic, output).await,
        (None, _, Some(node)) if args.metadata => {
            metadata::run(node, args.confirmation, client, output).await
        }
        (None, ..) => all::run(args, client, output).await,
    }
}

async fn reopen(client: &Client, name: &str, output: &mut Output) -> anyhow::Result<()> {
    let topic = with_topic_hint(client, name, client.describe_topic(name)).await?;
    let moving = MovingTopic { topic_id: topic.id.clone(), ..Default::default() };
    let step = HandOverStep::Reopen.into();
    let request = HandOverRequest { step, topics: vec![moving], ..Default::default() };
    if !client.hand_over(request).await? {
        anyhow::bail!("the role of {name} has changed in the meantime; try again");
    }
    let text = format!(
        "{name} accepts records in this cluster\n\
         if it was a copy, its open transactions are aborted, even if the lost cluster has \
         committed them"
    );
    output.result(&json!({"name": name, "id": topic.id}), &text)
}
