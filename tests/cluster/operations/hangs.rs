//! Disks that do not answer, and systems that start no more threads.

use std::time::Duration;

use futures_util::future::try_join_all;
use prost::Message as _;
use quipu::batch::Record;
use quipu::client::{Client, ProducerConfig};
use quipu::proto::v1::log_service_client::LogServiceClient;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu::proto::v1::{
    ErrorReason, FetchRequest, LogRecord, ProduceRequest, ProduceStreamRequest, RecordBatch,
};
use quipu_testing::load::TOPIC;
use quipu_testing::preload::{Control, Hanging};
use quipu_testing::{Cluster, Load, leader, temp_dir, wait_for};
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Endpoint;

const NODES: u64 = 3;
const PARTITIONS: u32 = 6;
/// A producer that waited for the former leader would need longer.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(14);

/// A cluster whose system calls can fail.
struct Faulty {
    cluster: Cluster,
    controls: Vec<Control>,
    _dir: tempfile::TempDir,
}

impl Faulty {
    async fn start() -> Self {
        let dir = temp_dir();
        let control = |id: u64| Control::new(&dir.path().join(id.to_string())).unwrap();
        let controls: Vec<_> = (1..=NODES).map(control).collect();
        let cluster = Cluster::start_with(NODES, |node| {
            node.set("--raft-slow-disk-timeout=500ms");
            controls[node.id as usize - 1].attach(node);
        });
        Self { cluster: cluster.await, controls, _dir: dir }
    }

    fn control(&self, node: u64) -> &Control {
        &self.controls[node as usize - 1]
    }

    /// Waits until a node leads at least its share of the partitions.
    async fn wait_for_leaders(&self, node: u64) {
        wait_for("a node with leaderships", async || {
            let seen = self.cluster.seen_by(1).await?;
            let count = seen.nodes.iter().find(|seen| seen.id == node)?.leader_count;
            (count >= PARTITIONS / NODES as u32).then_some(())
        })
        .await;
    }
}

/// Sends a record to each partition.
async fn produce_to_all(client: &Client) {
    let config =
        ProducerConfig { delivery_timeout: DELIVERY_TIMEOUT, ..ProducerConfig::new(TOPIC) };
    let producer = client.producer(config).await.unwrap();
    let record = Record { value: Some(b"x"), ..Record::default() };
    let mut sent = Vec::new();
    for partition in 0..PARTITIONS {
        sent.push(producer.send_to(partition, &record).await.unwrap());
    }
    try_join_all(sent).await.expect("a majority of the disks answers");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_take_over_from_a_node_whose_disk_hangs() {
    let mut faulty = Faulty::start().await;
    faulty.cluster.create_topic(PARTITIONS, 3).await;
    let client = faulty.cluster.client();
    for (node, calls) in [(2, Hanging::Syncs), (3, Hanging::SyncsAndWrites)] {
        faulty.wait_for_leaders(node).await;
        faulty.control(node).set_hanging(calls);
        produce_to_all(&client).await;
        wait_for("a node without leaderships", async || {
            let topic = client.describe_topic(TOPIC).await.ok()?;
            topic.partitions.iter().all(|partition| partition.leader_id != node).then_some(())
        })
        .await;
        let hanging = faulty.cluster.node(node);
        assert!(hanging.get("/healthz").is_some(), "the node still answers");
        wait_for("a metric that shows the wait", async || {
            let metrics = hanging.get("/metrics")?;
            (!metrics.contains("quipu_storage_disk_wait_seconds 0\n")).then_some(())
        })
        .await;
        faulty.cluster.wait_for_output(&["doctor"], "the disk hangs").await;
        if node == NODES {
            faulty.cluster.node(node).terminate().expect("the node stops without its disk");
        }
        faulty.control(node).set_hanging(Hanging::None);
    }
    faulty.cluster.node(NODES).start();
    faulty.cluster.wait_until_healthy().await;
    produce_to_all(&client).await;
}

/// The producer can then send the batch to the next leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_produce_stream_does_not_wait_for_its_deadline_if_the_disk_hangs() {
    const BEFORE_DEADLINE: Duration = Duration::from_secs(9);
    let mut faulty = Faulty::start().await;
    faulty.cluster.create_topic(1, 1).await;
    let leader = leader(&faulty.cluster.client(), TOPIC, 0).await;
    let address = format!("http://{}", faulty.cluster.node(leader).addresses.clients);
    let mut log = LogServiceClient::new(Endpoint::from_shared(address).unwrap().connect_lazy());
    let records = vec![LogRecord { value: Some("x".into()), ..LogRecord::default() }];
    let batch = RecordBatch { records, ..RecordBatch::default() }.encode_to_vec().into();
    let produce =
        ProduceRequest { topic: TOPIC.to_owned(), partition: Some(0), batch, ..Default::default() };
    log.produce(produce.clone()).await.unwrap();

    faulty.control(leader).set_hanging(Hanging::SyncsAndWrites);
    let request = ProduceStreamRequest { request_id: 1, produce: Some(produce) };
    let response = async {
        log.produce_stream(tokio_stream::once(request)).await?.into_inner().message().await
    };
    let response = timeout(BEFORE_DEADLINE, response).await.expect("the node notices the disk");
    let outcome = response.unwrap().unwrap().outcome;
    let Some(Outcome::Error(error)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(error.reason(), ErrorReason::OutcomeUnknown, "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_cannot_start_threads_continue() {
    let mut faulty = Faulty::start().await;
    faulty.controls.iter().for_each(|control| control.set_failing_threads(true));
    faulty.cluster.create_topic(PARTITIONS, 3).await;
    let client = faulty.cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(20).await;
    load.stop().await.expect_all(&client).await;
    faulty.cluster.wait_until_healthy().await;

    let node = faulty.cluster.node(1);
    node.terminate().unwrap();
    node.start();
    assert!(!node.wait().unwrap().success());
    assert!(node.log().contains("raise the limit of threads"), "{}", node.log());
}

/// The other nodes could have elected a leader that has the offset.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_majority_does_not_say_that_an_offset_is_out_of_range() {
    let mut cluster = Cluster::start(NODES).await;
    cluster.create_topic(1, 3).await;
    let leader = leader(&cluster.client(), TOPIC, 0).await;
    let address = format!("http://{}", cluster.node(leader).addresses.clients);
    let mut log = LogServiceClient::new(Endpoint::from_shared(address).unwrap().connect_lazy());
    let mut is_out_of_range = async || {
        let fetch = FetchRequest {
            topic: TOPIC.to_owned(),
            offset: 5,
            leader_only: true,
            ..Default::default()
        };
        log.fetch(fetch).await.unwrap_err().code() == Code::OutOfRange
    };
    wait_for("the leader", async || is_out_of_range().await.then_some(())).await;
    (1..=NODES).filter(|id| *id != leader).for_each(|id| cluster.node(id).suspend());
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!is_out_of_range().await);
}
