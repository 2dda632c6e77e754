//! The Work stream, and workers that lease records ahead.

use std::convert::Infallible;
use std::future::ready;
use std::ops::Range;

use quipu::client::{
    Client, Error, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord, Worker, WorkerConfig,
};
use quipu::proto::v1::work_request::Call;
use quipu::proto::v1::work_response::Outcome;
use quipu::proto::v1::{
    AckRequest, AckResponse, CreateGroupRequest, Delivery, ErrorReason, GroupMode, ReceiveRequest,
    WorkRequest, WorkResponse,
};
use quipu_testing::stubs::QueueServiceClient;
use quipu_testing::{TIMEOUT, leader, tls};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::start;
use quipu_testing::queues::{QUEUE, TOPIC, receive, send};

/// A lease that does not end during a test.
const LEASE_MS: u64 = 3_600_000;

struct Stream {
    requests: mpsc::Sender<WorkRequest>,
    responses: Streaming<WorkResponse>,
}

impl Stream {
    async fn open(address: &str) -> Self {
        let mut client = QueueServiceClient::new(tls::channel(address));
        let (requests, queue) = mpsc::channel(8);
        let responses = client.work(ReceiverStream::new(queue)).await.unwrap();
        Self { requests, responses: responses.into_inner() }
    }

    async fn call(&mut self, call: Option<Call>) -> Outcome {
        self.requests.try_send(WorkRequest { request_id: 1, call }).unwrap();
        let response = self.responses.message().await.unwrap().unwrap();
        assert_eq!(response.request_id, 1, "{response:?}");
        response.outcome.unwrap()
    }

    async fn receive(&mut self, request: ReceiveRequest) -> Delivery {
        match self.call(Some(Call::Receive(request))).await {
            Outcome::Receive(mut received) => received.deliveries.remove(0),
            other => panic!("{other:?}"),
        }
    }
}

fn from(queue: &str) -> ReceiveRequest {
    let wait_ms = Some(30_000);
    ReceiveRequest { group: queue.to_owned(), lease_ms: LEASE_MS, wait_ms, ..Default::default() }
}

async fn store(client: &Client, topic: &str, partition: u32, records: usize) {
    let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
    for _ in 0..records {
        drop(producer.send_to(partition, &ProducerRecord::default()).await.unwrap());
    }
    producer.close(std::time::Duration::MAX).await.unwrap();
}

#[apply(simulated)]
async fn a_request_that_waits_or_fails_holds_up_no_other_one() {
    let (nodes, client) = start(1, 1).await;
    send(&client, 0..1).await;
    let mut stream = Stream::open(&nodes.servers()[0]).await;
    let job = stream.receive(from(QUEUE)).await;
    let waiting = WorkRequest { request_id: 2, call: Some(Call::Receive(from(QUEUE))) };
    stream.requests.try_send(waiting).unwrap();
    let ack = |receipt: &str| Some(Call::Ack(AckRequest { receipts: vec![receipt.to_owned()] }));
    for (call, reason) in [
        (None, ErrorReason::InvalidField),
        (ack("no receipt"), ErrorReason::InvalidField),
        (Some(Call::Receive(from("unknown"))), ErrorReason::UnknownGroup),
    ] {
        let outcome = stream.call(call).await;
        assert!(
            matches!(&outcome, Outcome::Error(error) if error.reason() == reason),
            "{outcome:?}"
        );
    }
    assert_eq!(stream.call(ack(&job.receipt)).await, Outcome::Ack(AckResponse::default()));

    drop(stream.requests);
    let last = timeout(TIMEOUT / 4, stream.responses.message()).await.expect("the wait ends early");
    assert_eq!(last.unwrap().unwrap().request_id, 2);
    assert_eq!(stream.responses.message().await.unwrap(), None);
}

/// The new stream has its turn in another partition, which has more records.
#[apply(simulated)]
async fn another_stream_gets_the_records_of_a_repeated_request_after_the_leader_has_died() {
    let (mut nodes, client) = start(3, 2).await;
    let servers = nodes.servers();
    let former = leader(&client, TOPIC, 0).await;
    store(&client, TOPIC, 0, 1).await;
    let request = ReceiveRequest { call_id: 7, ..from(QUEUE) };
    let first = Stream::open(&servers[former as usize - 1]).await.receive(request.clone()).await;
    nodes.node(former).kill();
    store(&client, TOPIC, 1, 5).await;
    let mut stream = Stream::open(&servers[former as usize % 3]).await;
    assert_eq!(stream.receive(from(QUEUE)).await.partition, 1);
    assert_eq!(stream.receive(ReceiveRequest { repetition: 1, ..request }).await, first);
}

#[apply(simulated)]
async fn a_stream_leaves_a_backlog_for_an_urgent_record() {
    let (nodes, client) = start(1, 1).await;
    client.create_topic(NewTopic::new("urgent").partitions(1)).await.unwrap();
    let group = CreateGroupRequest {
        name: "both".to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec!["urgent".to_owned(), TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    send(&client, 0..10).await;
    let mut stream = Stream::open(&nodes.servers()[0]).await;
    for _ in 0..5 {
        assert_eq!(stream.receive(from("both")).await.topic, TOPIC);
        store(&client, "urgent", 0, 1).await;
        assert_eq!(stream.receive(from("both")).await.topic, "urgent");
    }
}

/// Returns a worker that has leased records ahead, and the offsets that it has not processed.
async fn quick_worker(client: &Client) -> (Worker, Range<u64>) {
    const RECORDS: u64 = 2_000;
    send(client, 0..RECORDS).await;
    let lease = std::time::Duration::from_millis(LEASE_MS);
    let worker = client.worker(WorkerConfig { lease, ..WorkerConfig::new(QUEUE) });
    for done in 1..RECORDS {
        let job = worker.next().await.unwrap();
        worker.process(&job, ready(Ok::<_, Infallible>(()))).await.await.unwrap();
        if client.fetch_offsets(QUEUE, vec![]).await.unwrap()[0].leased > Some(0) {
            return (worker, done..RECORDS);
        }
    }
    panic!("the worker has never leased ahead");
}

/// Receives as many records as there are offsets, each in its first attempt.
async fn expect_without_failures(client: &Client, mut offsets: Range<u64>) {
    while !offsets.is_empty() {
        for job in receive(client, 1_000, LEASE_MS).await {
            assert!(offsets.next().is_some() && job.attempt == 1, "{job:?}");
        }
    }
}

#[apply(simulated)]
async fn a_worker_that_closes_returns_its_waiting_records_without_a_failure() {
    let (_nodes, client) = start(1, 1).await;
    let (worker, rest) = quick_worker(&client).await;
    for _ in 0..2 {
        worker.close().await.unwrap();
        assert_eq!(client.fetch_offsets(QUEUE, vec![]).await.unwrap()[0].leased, Some(0));
    }
    assert!(matches!(worker.next().await, Err(Error::Closed)));
    expect_without_failures(&client, rest).await;
}

#[apply(simulated)]
async fn a_worker_that_becomes_slow_leaves_its_waiting_records_to_others() {
    let (_nodes, client) = start(1, 1).await;
    let (_worker, rest) = quick_worker(&client).await;
    expect_without_failures(&client, rest).await;
}
