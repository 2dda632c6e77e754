//! Clients do not wait long for nodes that are killed or suspended.

use std::time::{Duration, Instant};

use anyhow::ensure;
use prost::Message as _;
use quipu::client::NewTopic;
use quipu::proto::v1::{
    InitProducerRequest, LogRecord as RecordData, ProduceRequest, ProducerSequence, RecordBatch,
};
use quipu_testing::Wait;
use quipu_testing::load::TOPIC;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::{Channel, channel};
use quipu_testing::{Load, leader};
use tonic::{Request, Status};

use crate::cluster::Cluster;

const PARTITIONS: u32 = 3;
const OTHER: &str = "other";

/// A single group may need the timeout, for example after a split vote. So the test asks only for
/// half of the groups.
#[apply(simulated)]
async fn groups_elect_leaders_without_waiting_for_a_timeout() {
    // No step of this test may take that long, including the first election.
    let mut cluster =
        Cluster::start_with(3, |config| config.raft.election_timeout = Duration::from_secs(60))
            .await;
    let before = cluster.create_topic(24, 3).await.partitions;
    let metadata_leader = cluster.wait_until_seen_by(1).await.metadata_leader_id;
    let victim = metadata_leader % 3 + 1;
    let led = before.iter().filter(|partition| partition.leader_id == victim).count();
    assert!(led >= 4, "{before:?}");
    cluster.node(victim).kill();
    let client = cluster.node(metadata_leader).polling_client();
    let has_elected = async || {
        let after = client.describe_topic(TOPIC).await?.partitions;
        let waiting = after.iter().filter(|partition| [0, victim].contains(&partition.leader_id));
        ensure!(waiting.count() <= led / 2, "{after:?}");
        Ok(())
    };
    Wait::with_limit("new leaders", Duration::from_secs(50)).until(has_elected).await.unwrap();
}

/// Produces a record through a node that must forward it. The node retries for 30 s.
async fn produce_through(
    client: &mut LogServiceClient<Channel>,
    producer_id: u64,
    base_sequence: u32,
) -> Result<(), Status> {
    let record = RecordData { value: Some(vec![1].into()), ..RecordData::default() };
    let batch = RecordBatch { records: vec![record], ..RecordBatch::default() };
    let sequence = ProducerSequence { producer_id, producer_epoch: 0, base_sequence };
    let mut request = Request::new(ProduceRequest {
        topic: OTHER.into(),
        partition: Some(0),
        batch: batch.encode_to_vec().into(),
        producer: Some(sequence),
        ..ProduceRequest::default()
    });
    request.set_timeout(Duration::from_secs(30));
    client.produce(request).await.map(drop)
}

#[apply(simulated)]
async fn requests_do_not_wait_for_a_suspended_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(PARTITIONS, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    client.create_topic(NewTopic::new(OTHER).partitions(PARTITIONS)).await.unwrap();
    cluster.wait_until_healthy().await;
    let victim = leader(&client, TOPIC, 0).await;
    let other = cluster.ids().find(|id| *id != victim).unwrap();
    client.transfer_leadership(OTHER, 0, victim).await.unwrap();
    let mut other = LogServiceClient::new(channel(cluster.node(other).address()));
    let init = InitProducerRequest { topic: OTHER.into(), ..InitProducerRequest::default() };
    let producer_id = other.init_producer(init).await.unwrap().into_inner().producer_id;
    produce_through(&mut other, producer_id, 0).await.unwrap();
    cluster.node(victim).suspend();
    let stopped = Instant::now();
    let forwarded = tokio::spawn(async move { produce_through(&mut other, producer_id, 1).await });
    load.progress(100).await;
    // Without HTTP/2 pings, the producer would wait for the response timeout of 15 s.
    assert!(stopped.elapsed() < Duration::from_secs(15));
    // Without pings, the node that forwards would wait until the deadline of the call.
    forwarded.await.unwrap().unwrap();
    cluster.node(victim).resume();
    load.progress(100).await;
    cluster.wait_until_healthy().await;
    load.stop().await.expect_all(&client).await;
}
