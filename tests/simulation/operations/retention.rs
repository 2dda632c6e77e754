//! The deletion of segments by retention.

use std::time::{Duration, Instant};

use quipu::batch;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig};
use quipu::proto::v1::CreateGroupRequest;
use quipu_testing::{leader, noise, wait_for};

use crate::cluster::Cluster;
use crate::links::produce;
use crate::links::progress::{commit, log_start};
use quipu_testing::queues::create_group_of;

/// Long enough to distinguish two rounds of retention.
const INTERVAL: Duration = Duration::from_secs(6);
const TOPIC: &str = "t";
const RETENTION_BYTES: u64 = 2 << 20;

#[apply(simulated)]
async fn files_are_deleted_in_the_round_that_expires_them() {
    let (cluster, client, log) = start(INTERVAL).await;
    // The size is below the limit, so only the age can expire the records.
    send(&client, 5).await;
    let shorter = [("retention.ms".to_owned(), "1ms".to_owned())].into();
    client.alter_topic(TOPIC, shorter, Vec::new()).await.unwrap();
    wait_for("a higher log start offset", async || {
        let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.ok()?;
        (starts[0].offset > 0).then_some(())
    })
    .await;
    let expired = Instant::now();
    wait_for("the deletion of segments", async || cluster.nodes[0].segments(&log).len() == 1).await;
    assert!(expired.elapsed() < INTERVAL * 3 / 4, "it took {:?}", expired.elapsed());
}

#[apply(simulated)]
async fn retention_by_size_applies_between_rounds() {
    let (cluster, client, log) = start(Duration::from_secs(3600)).await;
    send(&client, 64).await;
    wait_for("a log near the limit", async || {
        cluster.nodes[0].log_bytes(&log) <= 2 * RETENTION_BYTES
    })
    .await;
    // The deletion that the last records cause can follow their acknowledgement.
    let kept = wait_for("the last deletion", async || {
        let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.unwrap();
        Some(64 - starts[0].offset).filter(|kept| *kept <= 12)
    })
    .await;
    assert!((8..=12).contains(&kept), "{kept} of 64 records remain");
}

#[apply(simulated)]
async fn a_new_size_limit_applies_before_the_next_round() {
    let (cluster, client, log) = start(Duration::from_secs(3600)).await;
    send(&client, 7).await;
    let before = cluster.nodes[0].segments(&log).len();
    let smaller = [("retention.bytes".to_owned(), "1MiB".to_owned())].into();
    client.alter_topic(TOPIC, smaller, Vec::new()).await.unwrap();
    wait_for("the deletion of a segment", async || cluster.nodes[0].segments(&log).len() < before)
        .await;
    let starts = client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.unwrap();
    assert!((1..=3).contains(&starts[0].offset), "four records are as long as the limit");
}

/// Starts a node, and creates a topic with a size limit. Also returns the id of its log.
async fn start(interval: Duration) -> (Cluster, Client, String) {
    let cluster = Cluster::start_with(1, |config| config.retention_interval = interval).await;
    let client = cluster.client();
    let topic =
        NewTopic::new(TOPIC).partitions(1).config("retention.bytes", RETENTION_BYTES.to_string());
    let log = client.create_topic(topic).await.unwrap().partitions.remove(0).log_id;
    (cluster, client, log)
}

/// Produces records of 256 KiB, each in its own batch.
async fn send(client: &Client, count: usize) {
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let value = noise(256 << 10).into_bytes();
    for _ in 0..count {
        let record = batch::Record { value: Some(&value), ..Default::default() };
        producer.send_to(0, &record).await.unwrap().await.unwrap();
    }
}

/// Waits until a node has completed a round of retention that began after this call.
///
/// A test that expects records to stay needs that round to have happened. Each of two topics on the
/// node shows a part of a round: the round deletes the topic's record, which a group has consumed.
pub async fn wait_for_retention(client: &Client, node: u64) {
    for name in ["first-round", "second-round"] {
        let topic = NewTopic::new(name).partitions(1).replicas(1).config("retention", "consumed");
        client.create_topic(topic).await.unwrap();
        client.move_partition(name, 0, vec![node]).await.unwrap();
        wait_for("the move", async || leader(client, name, 0).await == node).await;
        create_group_of(client, name, &[name]).await;
        produce(client, name, 0..1).await;
        commit(client, name, name, 1).await;
        wait_for("a round of retention", async || log_start(client, name).await == 1).await;
    }
}

/// Otherwise, each new node executes all commands since the cluster exists.
#[apply(simulated)]
async fn a_new_node_gets_the_state_instead_of_old_metadata_commands() {
    let (mut cluster, client, _) = start(Duration::from_millis(200)).await;
    let log = cluster.nodes[0].engine().metadata_log().to_string();
    let first_segment = cluster.nodes[0].segments(&log).remove(0);
    let topics: Vec<_> = (100..200).map(|n| n.to_string().repeat(80) + "*").collect();
    let create = CreateGroupRequest {
        topics,
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    for n in 0..800 {
        let name = n.to_string();
        client.create_group(CreateGroupRequest { name, ..create.clone() }).await.unwrap();
        client.delete_group(&n.to_string(), false).await.unwrap();
    }
    wait_for("the deletion of metadata", async || {
        !cluster.nodes[0].segments(&log).contains(&first_segment)
    })
    .await;
    cluster.add().restart().await;
    assert_eq!(cluster.node(2).engine().state().topics().len(), 1);
}
