//! Readiness: a node is ready when another one can be restarted.

use std::time::Duration;

use quipu::batch;
use quipu::client::{Client, ProducerConfig};
use quipu::proto::v1::CreateTopicRequest;
use quipu::server::Server;
use quipu::types::LogId;
use quipu_testing::{Servers, wait_for};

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
async fn last_entry(server: &Server, log: LogId) -> u64 {
    server.node().inspect(log).await.map_or(0, |replica| replica.persisted)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_waits_until_other_replicas_have_caught_up() {
    let mut cluster = Servers::start_with(3, |config| {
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
    cluster.stop(0).await;
    produce(&client).await;
    let end = last_entry(cluster.server(1), log).await;
    cluster.restart(0).await;
    let found = last_entry(cluster.server(0), log).await;
    assert!(found >= end, "the node is ready with {found} of {end} entries");

    // A node stops once the others can continue without it.
    cluster.stop(0).await;
    produce(&client).await;
    let end = last_entry(cluster.server(1), log).await;
    // Otherwise, a heartbeat from before the stop would end the next wait, while the reports are still old.
    wait_for("the silence of the stopped node", async || {
        let is_heard =
            |n| cluster.server(n).node().liveness().is_heard(cluster.settings[0].node_id);
        !is_heard(1) && !is_heard(2)
    })
    .await;
    cluster.servers[0] = Some(Server::start(cluster.settings[0].clone()).await.unwrap());
    wait_for("a heartbeat of the restarted node", async || {
        let liveness = cluster.server(1).node().liveness();
        liveness.is_heard(cluster.settings[0].node_id).then_some(())
    })
    .await;
    cluster.stop(1).await;
    let found = last_entry(cluster.server(0), log).await;
    assert!(found >= end, "the other node stopped at {found} of {end} entries");
}
