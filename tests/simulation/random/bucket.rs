//! A run with a bucket that fails, in which the disks keep as little as possible. Afterwards, new
//! clusters restore the topics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use quipu::proto::v1::{DescribeBucketRequest, RestoreRequest, SetBucketRequest};
use quipu::types::now_ms;
use quipu_testing::wait_for;
use quipu_testing::workloads::clients::{Shared, TOPIC};
use quipu_testing::workloads::transfers;
use tokio::time::sleep;

use super::Run;
use super::faults::{COMMON, Fault, WITH_THREE_REPLICAS};
use crate::bucket::store::{Store, URL};
use crate::bucket::{Content, content, restore, start_cluster, wait_for_backup};
use crate::cluster::Cluster;
use crate::kafka::transactions::Producer;
use crate::kernel;
use crate::node::Node;

pub async fn run() -> Result<()> {
    let store = Store::start().await;
    // A restore to a time needs clocks that agree.
    let faults = COMMON.iter().copied().filter(|fault| *fault != Fault::ClockJump);
    let mut run = Run::start(&[&faults.collect::<Vec<_>>(), WITH_THREE_REPLICAS]).await;
    let client = run.shared.client();
    let request = SetBucketRequest { url: URL.to_owned(), ..SetBucketRequest::default() };
    wait_for("the bucket", async || client.call(request.clone()).await).await;
    // Create the transaction coordinators while the store works. A log whose first upload comes
    // late may have dropped its first entries, and a restore to an earlier time reports that loss.
    Producer::start(&run.cluster.addresses(), 60_000).await;
    sleep(Duration::from_secs(3)).await;
    run.end += Duration::from_secs(3);
    run.plan.per_mille = 200;
    run.plan.transfers = Some((1, 1));
    run.add(disturb(store.clone(), run.shared.clone(), run.end));
    let first_ms = now_ms();
    let mut cluster = run.inject_faults().await?;

    let mut stored = BTreeMap::new();
    for topic in [TOPIC, transfers::TOPIC] {
        stored.insert(topic, content(&client, topic).await);
    }
    wait_for_backup(&client).await;
    cluster.nodes.iter_mut().for_each(Node::lose_disk);
    for time_ms in [0, first_ms + 2_000 + kernel::rng().below(8_000) as i64] {
        let copy = restore_as_drill(time_ms).await;
        let client = copy.client();
        for (topic, stored) in &stored {
            let restored = content(&client, topic).await;
            assert!(time_ms > 0 || restored == *stored, "{topic} differs");
            check_earlier(&restored, stored, *topic == transfers::TOPIC);
        }
        assert_eq!(transfers::sum(&client).await?, 0);
    }
    Ok(())
}

/// Starts a cluster with the topics of a time. Only the topic of [`Fault::TopicChurn`] may have a
/// loss, because that topic can be deleted while the store accepts no upload.
async fn restore_as_drill(time_ms: i64) -> Cluster {
    let copy = start_cluster(1).await;
    let client = copy.client();
    let url = URL.to_owned();
    let request =
        RestoreRequest { url, time_ms, is_drill: true, is_partial: true, ..Default::default() };
    restore(&client, request).await;
    let bucket = client.call(DescribeBucketRequest::default()).await.unwrap().bucket.unwrap();
    let losses = bucket.last_restore.unwrap().losses;
    assert!(losses.iter().all(|loss| loss.starts_with("churn/")), "{losses:?}");
    copy
}

/// Lets the store fail from time to time, and makes the disks drop the uploaded records of all
/// topics.
async fn disturb(store: Store, shared: Arc<Shared>, end: Instant) {
    let mut rng = kernel::rng();
    let client = shared.client();
    let limit = async {
        for topic in [TOPIC, transfers::TOPIC] {
            let config = [("local.retention.bytes".to_owned(), "0".to_owned())].into();
            wait_for("the setting", async || {
                client.alter_topic(topic, Clone::clone(&config), Vec::new()).await
            })
            .await;
        }
    };
    let fail = async {
        while Instant::now() < end {
            store.state().failures = *rng.pick(&[0, 0, 200, 700, 1000]).unwrap();
            sleep(Duration::from_millis(rng.below(3_000))).await;
        }
        store.state().failures = 0;
    };
    tokio::join!(limit, fail);
}

/// Checks that a restored topic has only records of the original, at their offsets. Each transfer
/// must be complete. Other topics must lack only their end.
fn check_earlier(restored: &Content, stored: &Content, has_transfers: bool) {
    for (partition, records) in restored {
        let all = &stored[partition];
        assert!(if has_transfers {
            records.iter().all(|record| all.contains(record))
        } else {
            all.starts_with(records)
        });
    }
    let by_transfer = |content: &Content| {
        let mut counts = BTreeMap::<String, usize>::new();
        for value in content.values().flatten().filter_map(|(.., value)| value.as_ref()) {
            let text = String::from_utf8_lossy(value);
            *counts.entry(text.split(' ').next().unwrap().to_owned()).or_default() += 1;
        }
        counts
    };
    let whole = by_transfer(stored);
    for (name, count) in by_transfer(restored).into_iter().filter(|_| has_transfers) {
        assert_eq!(count, whole[&name], "the transfer {name:?} is incomplete");
    }
}
