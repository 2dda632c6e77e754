//! The calls of workers and operators of queues report what has happened.

use std::time::Duration;

use quipu::proto::v1::{
    ExtendRequest, FailedRecordFilter, GroupMode, ReceiveRequest, RedriveRecordsRequest,
};

use crate::cluster::Cluster;
use quipu_testing::queues::{
    QUEUE, TOPIC, ack, create_group, create_topic, receive, receive_now, reject_one, send,
};
use quipu_testing::stubs::QueueServiceClient;
use quipu_testing::tls::channel;

/// A worker repeats the call after it has finished some of its records.
#[apply(simulated)]
async fn an_extension_is_short_and_ignores_finished_records() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send(&client, 0..2).await;
    let jobs = receive(&client, 2, 2_000).await;
    ack(&client, &jobs[0]).await;
    let receipts: Vec<_> = jobs.iter().map(|job| job.receipt.clone()).collect();
    for _ in 0..2 {
        let extend = ExtendRequest { receipts: receipts.clone(), ..ExtendRequest::default() };
        let extended = tokio::time::timeout(Duration::from_secs(5), client.call(extend)).await;
        assert_eq!(extended.expect("the call is short").unwrap().lost, receipts[..1]);
    }
    let group = QUEUE.to_owned();
    let others = ReceiveRequest { group, wait_ms: Some(3_000), ..ReceiveRequest::default() };
    assert_eq!(client.call(others).await.unwrap().deliveries, []);
    ack(&client, &jobs[1]).await;
}

#[apply(simulated)]
async fn a_node_without_peers_does_not_report_an_empty_queue() {
    let (mut cluster, _client) = super::start(3, 1).await;
    let mut stub = QueueServiceClient::new(channel(cluster.node(1).address()));
    let group = QUEUE.to_owned();
    let request = ReceiveRequest { group, wait_ms: Some(6_000), ..ReceiveRequest::default() };
    stub.receive(request.clone()).await.unwrap();
    cluster.node(2).kill();
    cluster.node(3).kill();
    assert_eq!(stub.receive(request).await.unwrap_err().code(), tonic::Code::Unavailable);
}

#[apply(simulated)]
async fn records_that_retention_has_deleted_are_not_reported_as_delivered_again() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    create_group(&client, QUEUE, GroupMode::Queue).await;
    send(&client, 0..3).await;
    for _ in 0..3 {
        reject_one(&client).await;
    }
    client.delete_records(TOPIC, 0, 2).await.unwrap();
    let redrive = async |validate_only| {
        let group = QUEUE.to_owned();
        let filter = Some(FailedRecordFilter { group, ..FailedRecordFilter::default() });
        let request = RedriveRecordsRequest { filter, validate_only, ..Default::default() };
        let redriven = client.call(request).await.unwrap();
        (redriven.records, redriven.deleted)
    };
    assert_eq!(redrive(true).await, (1, 2));
    assert_eq!(redrive(false).await, (1, 2));
    assert_eq!(redrive(false).await, (0, 0));
    assert_eq!(receive(&client, 3, 60_000).await.len(), 1);
    assert_eq!(receive_now(&client, QUEUE).await, None);
}
