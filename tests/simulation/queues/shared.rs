//! Leases with any set of offsets, and workers that wait in a line.

use std::time::Duration;

use futures_util::future::join_all;
use quipu::client::{Client, OffsetSpec};
use quipu::proto::v1::{
    AlterGroupRequest, CreateGroupRequest, Delivery, GroupMode, NackRequest, ReceiveRequest,
};
use quipu_testing::leader;
use quipu_testing::queues::{QUEUE, TOPIC, create_topic, receive, send, value};
use quipu_testing::stubs::QueueServiceClient;
use quipu_testing::tls::channel;
use quipu_testing::transactions::records;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::start;
use crate::cluster::Cluster;

/// Returns the number in the value of each record, which must equal its offset.
fn numbers(jobs: &[Delivery]) -> Vec<u64> {
    assert!(jobs.iter().all(|job| value(job) == job.offset.to_string()), "{jobs:?}");
    jobs.iter().map(|job| job.offset).collect()
}

async fn create_filtered_queue(client: &Client, filter: &str) {
    let queue = CreateGroupRequest {
        name: QUEUE.to_owned(),
        mode: GroupMode::KeyedQueue.into(),
        topics: vec![TOPIC.to_owned()],
        filter: filter.to_owned(),
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(queue).await.unwrap();
}

async fn fail(client: &Client, jobs: impl Iterator<Item = &Delivery>) {
    let receipts = jobs.map(|job| job.receipt.clone()).collect();
    let nack = NackRequest { receipts, retry_after_ms: Some(0), ..NackRequest::default() };
    client.call(nack).await.unwrap();
}

#[apply(simulated)]
async fn keyed_filtered_and_retried_jobs_share_a_lease_also_with_a_new_leader() {
    let mut nodes = Cluster::start(3).await;
    let client = nodes.client();
    create_topic(&client, 1, 3).await;
    // Some records share a batch, and some batches contain no job.
    for first in (0..300).step_by(30) {
        send(&client, first..first + 30).await;
    }
    create_filtered_queue(&client, "key LIKE '%00' OR key LIKE '1%5'").await;
    sleep(Duration::from_secs(1)).await;
    let jobs = receive(&client, 100, 60_000).await;
    assert_eq!(numbers(&jobs), [15, 100, 105, 115, 125, 135, 145, 155, 165, 175, 185, 195, 200]);
    fail(&client, jobs.iter().step_by(4)).await;
    nodes.node(leader(&client, TOPIC, 0).await).kill();
    let again = receive(&client, 100, 60_000).await;
    assert_eq!(numbers(&again), [15, 125, 165, 200]);
    assert!(again.iter().all(|job| job.attempt == 2 && job.redelivered));
}

#[apply(simulated)]
async fn the_jobs_of_a_worker_that_crashed_come_alone_and_are_no_dead_letters() {
    let (_nodes, client) = start(3, 1).await;
    let group = QUEUE.to_owned();
    let alter = AlterGroupRequest { group, max_attempts: Some(1), ..Default::default() };
    client.alter_group(alter).await.unwrap();
    send(&client, 0..3).await;
    assert_eq!(receive(&client, 9, 1_000).await.len(), 3);
    sleep(Duration::from_secs(2)).await;
    let prefetch = ReceiveRequest { group: QUEUE.to_owned(), prefetch: true, ..Default::default() };
    assert_eq!(client.call(prefetch).await.unwrap().deliveries, []);
    for offset in 0..3 {
        assert_eq!(numbers(&receive(&client, 9, 60_000).await), [offset]);
    }
}

#[apply(simulated)]
async fn a_job_wakes_one_worker_and_a_burst_wakes_all_that_it_needs() {
    const WORKERS: u64 = 60;
    const SEARCHES: &str =
        r#"quipu_rpc_requests_total{method="GroupPeerService/FindRecords",code="OK"}"#;
    let (mut nodes, client) = start(3, 1).await;
    let leader = leader(&client, TOPIC, 0).await;
    let stub = QueueServiceClient::new(channel(nodes.node(leader % 3 + 1).address()));
    let (received, mut jobs) = mpsc::channel(WORKERS as usize);
    let wait = async |_| {
        let request = ReceiveRequest { group: QUEUE.to_owned(), ..ReceiveRequest::default() };
        let deliveries = stub.clone().receive(request).await.unwrap().into_inner().deliveries;
        assert_eq!(deliveries.len(), 1);
        received.try_send(()).unwrap();
    };
    let produce = async {
        sleep(Duration::from_secs(1)).await;
        let before = nodes.node(leader).metric(SEARCHES).await.unwrap_or(0.0);
        send(&client, 0..1).await;
        jobs.recv().await;
        sleep(Duration::from_millis(500)).await;
        let searches = nodes.node(leader).metric(SEARCHES).await.unwrap() - before;
        assert!((1.0..10.0).contains(&searches), "one job has caused {searches} searches");
        send(&client, 1..WORKERS).await;
        Instant::now()
    };
    let (_, sent) = tokio::join!(join_all((0..WORKERS).map(wait)), produce);
    assert!(sent.elapsed() < Duration::from_secs(2), "some workers have missed the burst");
}

#[apply(simulated)]
async fn single_jobs_from_a_large_batch_are_exact_and_end_with_their_deletion() {
    let (_nodes, client) = start(3, 1).await;
    let values = Vec::from_iter((0..6_000).map(|number| number.to_string()));
    client.call(records(TOPIC, Some(0), &values)).await.unwrap();
    for offset in 0..3 {
        assert_eq!(numbers(&receive(&client, 1, 60_000).await), [offset]);
    }
    client.delete_records(TOPIC, 0, 5_000).await.unwrap();
    assert_eq!(numbers(&receive(&client, 2, 60_000).await), [5_000, 5_001]);
}

#[apply(simulated)]
async fn new_partitions_do_not_wait_for_a_scan_that_has_found_nothing() {
    let nodes = Cluster::start(3).await;
    let client = nodes.client();
    create_topic(&client, 1, 3).await;
    create_filtered_queue(&client, "key = 'wanted'").await;
    client.call(records(TOPIC, Some(0), &["other".to_owned()])).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    client.add_partitions(TOPIC, 2).await.unwrap();
    let added = Instant::now();
    client.call(records(TOPIC, Some(1), &["wanted".to_owned()])).await.unwrap();
    assert_eq!(value(&receive(&client, 1, 60_000).await[0]), "wanted");
    assert!(added.elapsed() < Duration::from_secs(5), "{:?}", added.elapsed());
}
