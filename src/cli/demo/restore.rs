//! `quipu demo --restore`: loses a whole cluster, and restores it from its bucket.

use std::time::Duration;

use bytes::Bytes;
use quipu_client::OffsetSpec;
use quipu_protocol::proto::v1::{RestoreRequest, SetBucketRequest};
use quipu_protocol::types::now_ms;
use tokio::time::sleep;

use super::history::{Findings, Ledger};
use super::nodes::Nodes;
use super::{announce, create_topic, produce_all, read_all};
use crate::backup;

/// The demo uploads more often than the default, so that it need not wait for a minute.
const OPTIONS: &[&str] = &["--bucket-tail-interval=1s"];

pub(super) async fn demonstrate(partitions: u32, lines: &[Bytes]) -> anyhow::Result<Findings> {
    let root = tempfile::Builder::new().prefix("quipu-demo-").tempdir()?;
    let directory = root.path().join("bucket");
    let disks = root.path().join("disks");
    [&directory, &disks].into_iter().try_for_each(std::fs::create_dir)?;
    let url = format!("file://{}", directory.display());
    let mut nodes = Nodes::start_with(&disks, "old", OPTIONS)?;
    let client = nodes.client()?;
    nodes.wait_until_whole(&client).await?;
    client.call(SetBucketRequest { url: url.clone(), ..SetBucketRequest::default() }).await?;
    announce(&format!("three nodes are one cluster, with the bucket {url}"));

    create_topic(&client, partitions).await?;
    let ledger = Ledger::default();
    produce_all(&client, &ledger, lines).await?;
    announce(&format!("{} records stored; waiting for their backup", lines.len()));
    anyhow::ensure!(
        backup::wait_for_backup(&client, now_ms()).await?,
        "the backup makes no progress"
    );

    nodes.stop().await;
    std::fs::remove_dir_all(&disks)?;
    announce("all three nodes killed, and their disks deleted");

    let mut nodes = Nodes::start_with(root.path(), "new", OPTIONS)?;
    let client = nodes.client()?;
    nodes.wait_until_whole(&client).await?;
    // The new cluster takes the bucket over only after the old cluster has been silent for three
    // intervals.
    sleep(Duration::from_secs(3)).await;
    let restored =
        backup::restore(&client, RestoreRequest { url, ..RestoreRequest::default() }).await?;
    announce(&format!("three new nodes have restored {}", backup::summary(&restored)));

    let read = read_all(&client, OffsetSpec::Earliest).await?;
    announce(&format!("{} records read back and compared", read.len()));
    nodes.stop().await;
    Ok(ledger.verify(&read))
}
