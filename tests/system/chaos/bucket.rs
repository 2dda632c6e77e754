//! Gives a run a bucket, and restores a new cluster from that bucket at the end.
//!
//! The bucket is a directory outside the disks of the hosts, so power cuts and full disks do not
//! affect the bucket. `tests/simulation/random/bucket.rs` has a store that fails.

use std::fs;

use anyhow::{Result, ensure};
use quipu::client::Record;
use quipu::proto::v1::{DescribeBucketRequest, RestoreRequest, SetBucketRequest};
use quipu::types::now_ms;
use quipu_testing::load::read_topic;
use quipu_testing::workloads::clients::TOPIC;
use quipu_testing::workloads::transfers;
use quipu_testing::{Rng, Wait};

use super::cluster::{Cluster, TIMEOUT};

/// Flags with which records reach the bucket and leave the disks within seconds.
pub(crate) const FLAGS: [&str; 2] = ["--bucket-tail-interval=1s", "--bucket-object-interval=3s"];

fn url(cluster: &Cluster) -> String {
    format!("file://{}/bucket", cluster.testbed.root().display())
}

/// Sets the bucket of a healthy cluster, whose disks then keep as little as possible of the main
/// topic.
pub(crate) async fn attach(cluster: &Cluster) -> Result<()> {
    fs::create_dir(cluster.testbed.root().join("bucket"))?;
    let client = cluster.client();
    let request = SetBucketRequest { url: url(cluster), ..Default::default() };
    client.call(request).await?;
    let config = [("local.retention.bytes".to_owned(), "0".to_owned())];
    client.alter_topic(TOPIC, config.into(), Vec::new()).await?;
    Ok(())
}

/// Ends the cluster, and restores its last state and some earlier ones. All clients must have
/// stopped.
pub(crate) async fn check_restores(cluster: &mut Cluster, rng: &mut Rng) -> Result<()> {
    let client = cluster.client();
    let end_ms = now_ms();
    let stored = read_topic(&client, TOPIC).await;
    let wait = Wait::with_limit("the backup", TIMEOUT);
    let oldest_ms = loop {
        match client.call(DescribeBucketRequest { with_details: true }).await {
            Ok(described) if described.newest_ms > end_ms => break described.oldest_ms,
            other => wait.pause(other).await?,
        }
    };
    cluster.hosts().into_iter().for_each(|host| cluster.node_mut(host).kill());

    let earlier = (0..4).map(|_| oldest_ms + rng.below(oldest_ms.abs_diff(end_ms)).cast_signed());
    for time_ms in earlier.chain([end_ms]).collect::<Vec<_>>() {
        let copy = restore(url(cluster), time_ms).await?;
        let restored = read_topic(&copy.client(), TOPIC).await;
        for (partition, all) in &stored {
            let restored = restored.get(partition).map_or(&[][..], Vec::as_slice);
            // A restored partition has leader epochs of its own.
            let difference = all.iter().zip(restored).find(|(stored, restored)| {
                **stored != Record { leader_epoch: stored.leader_epoch, ..(*restored).clone() }
            });
            let are_in_order = restored.is_sorted_by_key(|record| record.leader_epoch);
            ensure!(are_in_order, "the leader epochs of partition {partition} decrease");
            ensure!(difference.is_none(), "a restored record differs: {difference:?}");
            let before = |time_ms| all.partition_point(|record| record.append_time_ms < time_ms);
            let expected = before(time_ms)..=before(time_ms + 1);
            let found = restored.len();
            ensure!(
                expected.contains(&found),
                "partition {partition} has {found} records at {time_ms}, instead of {expected:?}"
            );
        }
        let sum = transfers::sum(&copy.client()).await?;
        ensure!(sum == 0, "the sum of the transfers at {time_ms} is {sum}");
    }
    Ok(())
}

/// Starts a node with the topics of a time.
async fn restore(url: String, time_ms: i64) -> Result<quipu_testing::Cluster> {
    let mut copy = quipu_testing::Cluster::on_disk(1);
    copy.start_all().await;
    let client = copy.client();
    client.call(RestoreRequest { url, time_ms, is_drill: true, ..Default::default() }).await?;
    let wait = Wait::with_limit("the end of the restore", TIMEOUT);
    loop {
        let bucket = client.call(DescribeBucketRequest::default()).await?.bucket;
        let Some(progress) = bucket.and_then(|bucket| bucket.restore) else { return Ok(copy) };
        wait.pause(progress).await?;
    }
}
