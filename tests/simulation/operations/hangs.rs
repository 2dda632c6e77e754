//! Leaders whose disk or whose followers do not answer.

use std::time::Duration;

use prost::Message as _;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu::proto::v1::{
    ErrorReason, FetchRequest, LogRecord, ProduceRequest, ProduceStreamRequest, RecordBatch,
};
use quipu_testing::load::TOPIC;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::channel;
use quipu_testing::{leader, wait_for};
use tokio::time::timeout;
use tonic::Code;

use crate::cluster::Cluster;

const NODES: u64 = 3;

/// The producer can then send the batch to the next leader.
#[apply(simulated)]
async fn a_produce_stream_does_not_wait_for_its_deadline_if_the_disk_hangs() {
    const BEFORE_DEADLINE: Duration = Duration::from_secs(9);
    let timeout_of_disk = Duration::from_millis(500);
    let mut cluster =
        Cluster::start_with(NODES, |config| config.raft.slow_disk_timeout = timeout_of_disk).await;
    cluster.create_topic(1, 1).await;
    let leader = leader(&cluster.client(), TOPIC, 0).await;
    let mut log = LogServiceClient::new(channel(cluster.node(leader).address()));
    let records = vec![LogRecord { value: Some("x".into()), ..LogRecord::default() }];
    let batch = RecordBatch { records, ..RecordBatch::default() }.encode_to_vec().into();
    let produce =
        ProduceRequest { topic: TOPIC.to_owned(), partition: Some(0), batch, ..Default::default() };
    log.produce(produce.clone()).await.unwrap();

    cluster.node(leader).disk.hang();
    let request = ProduceStreamRequest { request_id: 1, produce: Some(produce) };
    let response = async {
        log.produce_stream(tokio_stream::once(request)).await?.into_inner().message().await
    };
    let response = timeout(BEFORE_DEADLINE, response).await.expect("the node notices the disk");
    let outcome = response.unwrap().unwrap().outcome;
    let Some(Outcome::Error(error)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(error.reason(), ErrorReason::OutcomeUnknown, "{error:?}");
}

/// The other nodes could have elected a leader that has the offset.
#[apply(simulated)]
async fn a_leader_without_a_majority_does_not_say_that_an_offset_is_out_of_range() {
    let mut cluster = Cluster::start(NODES).await;
    cluster.create_topic(1, 3).await;
    let leader = leader(&cluster.client(), TOPIC, 0).await;
    let mut log = LogServiceClient::new(channel(cluster.node(leader).address()));
    let mut is_out_of_range = async || {
        let fetch = FetchRequest {
            topic: TOPIC.to_owned(),
            offset: 5,
            leader_only: true,
            ..Default::default()
        };
        log.fetch(fetch).await.unwrap_err().code() == Code::OutOfRange
    };
    wait_for("the leader", async || is_out_of_range().await).await;
    (1..=NODES).filter(|id| *id != leader).for_each(|id| cluster.node(id).suspend());
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!is_out_of_range().await);
}
