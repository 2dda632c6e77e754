//! Readiness: a node is ready when another one can be restarted.

use std::time::Duration;

use crate::node::Node;
use quipu::batch;
use quipu::client::{Client, ProducerConfig};
use quipu::proto::v1::CreateTopicRequest;
use quipu::types::LogId;
use quipu_testing::wait_for;

use crate::cluster::Cluster;

const TOPIC: &str = "t";
/// With one entry in flight, a replica needs seconds for this number.
const RECORDS: usize = 500;

async fn produce(client: &Client) {
    // Each record is an entry.
    let config = ProducerConfig { batch_bytes: 1, ..ProducerConfig::new(TOPIC) };
    let producer = client.producer(config).await.unwrap();
    let mut sent = Vec::new();
    for _ in 0..RECORDS {
        let record = batch::Record { value: Some(b"x"), ..Default::default() };
        sent.push(producer.send_to(0, &record).await.unwrap());
    }
    for delivery in sent {
        delivery.await.unwrap();
    }
}

/// Returns the last entry on the disk of a server's replica.
async fn last_entry(node: &Node, log: LogId) -> u64 {
    node.engine().inspect(log).await.map_or(0, |replica| replica.persisted)
}

#[apply(simulated)]
async fn a_restart_waits_until_other_replicas_have_caught_up() {
    let mut cluster = Cluster::start_with(3, |config| {
        config.raft.message_bytes_max = 1;
        config.raft.inflight_messages_max = 1;
        config.drain_timeout = Duration::from_secs(60);
    })
    .await;
    let client = cluster.client();
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partition_count: 1,
        replication_factor: 3,
        ..CreateTopicRequest::default()
    };
    let topic = client.create_topic(request).await.unwrap();
    let log = LogId::parse(&topic.partitions[0].log_id).unwrap();

    // A node is ready once it has all records.
    cluster.nodes[0].stop().await;
    produce(&client).await;
    let end = last_entry(&cluster.nodes[1], log).await;
    cluster.nodes[0].restart().await;
    let found = last_entry(&cluster.nodes[0], log).await;
    assert!(found >= end, "the node is ready with {found} of {end} entries");

    // A node stops once the others can continue without it.
    cluster.nodes[0].stop().await;
    produce(&client).await;
    let end = last_entry(&cluster.nodes[1], log).await;
    // Otherwise, a heartbeat from before the stop would end the next wait, while the reports are
    // still old.
    wait_for("the silence of the stopped node", async || {
        let is_heard = |n: usize| {
            cluster.nodes[n].engine().liveness().is_heard(cluster.nodes[0].config.node_id)
        };
        !is_heard(1) && !is_heard(2)
    })
    .await;
    cluster.nodes[0].start();
    wait_for("a heartbeat of the restarted node", async || {
        cluster.nodes[1].engine().liveness().is_heard(cluster.nodes[0].config.node_id)
    })
    .await;
    cluster.nodes[1].stop().await;
    let found = last_entry(&cluster.nodes[0], log).await;
    assert!(found >= end, "the other node stopped at {found} of {end} entries");
}
