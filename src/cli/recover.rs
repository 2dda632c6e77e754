//! `quipu recover`: continues after a loss that the cluster cannot repair by itself.

mod all;
mod metadata;
mod partition;

use quipu_client::Client;
use quipu_protocol::proto::v1::SkipOffsetsRequest;

use super::completions;
use super::confirmation::Confirmation;
use super::output::Output;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
#[command(group = clap::ArgGroup::new("case").required(true))]
pub(super) struct Args {
    /// The topic, for --partition
    #[arg(add = completions::topics(), conflicts_with_all = ["all", "metadata", "skip_offsets"])]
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
    /// Keep new records from reusing offsets, after all nodes were restored from snapshots
    #[arg(long, group = "case", conflicts_with_all = ["node", "allow_empty"])]
    skip_offsets: bool,
    /// The node with the data to use [default for a partition: the node with the newest replica]
    #[arg(long, value_name = "NODE")]
    node: Option<u64>,
    /// Recover a partition as empty if no replica remains
    #[arg(long, conflicts_with = "metadata")]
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

A partition has lost all of its replicas, and you have no backup. It continues without records.
  quipu recover --all --allow-empty

All nodes were restored from disk snapshots. Each partition skips a billion offsets, which
readers may have seen for records that are lost. Run this before you start the clients.
  quipu recover --skip-offsets

A whole cluster is lost, and it has a standby.
  quipu standby failover

To restore deleted topics or a lost cluster from a bucket, see `quipu backup restore --help`.

JSON:
  --metadata     {node, recovered, and the fields of RecoverMetadataResponse}
  --partition    {name, partition, node, recovered, and the fields of RecoverPartitionResponse}
  --all          [{name, partition, node, log_end_offset, missing, silent_nodes, recovered, error}]
  --skip-offsets {skipped}
Capitalized names are API messages: see cluster.proto and topic.proto in proto/quipu/v1.";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match (&args.topic, args.partition, args.node) {
        (Some(topic), Some(partition), _) => {
            partition::run(args, topic, partition, client, output).await
        }
        (None, _, Some(node)) if args.metadata => {
            metadata::run(node, args.confirmation, client, output).await
        }
        _ if args.skip_offsets => {
            let skipped = args.confirmation.is_given("skip a billion offsets in each partition")?;
            if skipped {
                client.call(SkipOffsetsRequest {}).await?;
            }
            let text =
                if skipped { "new records get unused offsets" } else { "nothing was changed" };
            output.result(&serde_json::json!({ "skipped": skipped }), text)
        }
        _ => all::run(args, client, output).await,
    }
}
