//! Transactions in backups.

use std::collections::BTreeMap;

use quipu::client::{Client, OffsetSpec};
use quipu::proto::v1::{self as api, WriteRequest};
use quipu::storage::back_up;
use quipu::storage::fs::os::OsFs;
use quipu_testing::{Cluster, wait_for};
use tokio::task::JoinSet;

use quipu_testing::transactions::records;

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_a_single_node_has_whole_transactions() {
    const PARTITIONS: u32 = 8;
    let mut cluster = Cluster::start_with(1, |node| node.set("--storage-segment-size=64MiB")).await;
    cluster.create("ledger", PARTITIONS, 1).await;
    let client = cluster.client();
    let write = async move |client: Client, writer: u32| {
        for number in 1.. {
            let value = [format!("{writer}.{number}")];
            let records = (0..PARTITIONS).map(|n| records("ledger", Some(n), &value)).collect();
            drop(client.call(WriteRequest { records, ..WriteRequest::default() }).await);
        }
    };
    let writers: JoinSet<()> = (0..16).map(|writer| write(client.clone(), writer)).collect();
    let ends =
        async || client.list_offsets("ledger", Vec::new(), OffsetSpec::Latest).await.unwrap();
    // A single backup can be whole by chance.
    let backups = [1, 2, 3, 4].map(|n| cluster.root().join(format!("backup-{n}")));
    for backup in &backups {
        let written = ends().await[0].offset;
        wait_for("more transactions", async || ends().await[0].offset > written + 20).await;
        back_up(&OsFs::new(), &cluster.node(1).data_dir, backup).unwrap();
    }
    drop(writers);
    for backup in backups {
        let node = cluster.node(1);
        node.kill();
        node.data_dir = backup;
        node.start();
        cluster.wait_until_healthy().await;
        wait_for_whole_transactions(&cluster, PARTITIONS).await;
    }
}

/// Waits until each value of the topic `ledger` is in all of its partitions.
async fn wait_for_whole_transactions(cluster: &Cluster, partitions: u32) {
    let client = cluster.client();
    // The partitions abort what the coordinators have not committed.
    wait_for("the same records in all partitions", async || {
        let output = cluster.try_run(&["consume", "ledger", "--until-end", "-o", "%v\n"]);
        let mut parts: BTreeMap<String, u32> = BTreeMap::new();
        for value in String::from_utf8_lossy(&output.stdout).lines() {
            *parts.entry(value.to_owned()).or_default() += 1;
        }
        let all = parts.len();
        parts.retain(|_, count| *count != partitions);
        let is_over = client
            .call(api::ListTransactionsRequest::default())
            .await
            .is_ok_and(|open| open.transactions.is_empty());
        if is_over && all > 0 && parts.is_empty() { Ok(()) } else { Err(parts) }
    })
    .await;
}
