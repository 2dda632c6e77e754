//! Produce streams: many batches in flight, and responses in the order of each partition.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quipu::api::Limits;
use quipu::batch::Codec;
use quipu::cluster::command::TopicConfig;
use quipu::partition::RECENT_BATCHES_MAX;
use quipu::proto::error::reason_of;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu::proto::v1::{
    ErrorReason, FetchRequest, InitProducerRequest, ProduceRequest, ProduceStreamRequest,
    ProduceStreamResponse, ProducerSequence,
};
use quipu_testing::wait_for;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::support::{Client, Cluster, batch_of, request};

/// Number of requests while the leadership moves.
const REQUESTS: u64 = 3_000;

/// Opens a produce stream.
async fn open(
    client: &mut Client,
) -> (mpsc::Sender<ProduceStreamRequest>, Streaming<ProduceStreamResponse>) {
    let (requests, queue) = mpsc::channel(64);
    let responses = client.produce_stream(ReceiverStream::new(queue)).await.unwrap().into_inner();
    (requests, responses)
}

fn numbered(request_id: u64, produce: ProduceRequest) -> ProduceStreamRequest {
    ProduceStreamRequest { request_id, produce: Some(produce) }
}

async fn response(responses: &mut Streaming<ProduceStreamResponse>) -> (u64, Outcome) {
    let response = tokio::time::timeout(Duration::from_secs(30), responses.message()).await;
    let response = response.expect("timeout while waiting for a response").unwrap();
    let response = response.expect("the stream has ended");
    (response.request_id, response.outcome.unwrap())
}

/// Sends `requests` in order and returns the responses in the order of arrival.
pub async fn exchange(
    client: &mut Client,
    requests: Vec<ProduceStreamRequest>,
) -> Vec<(u64, Outcome)> {
    let (sender, mut responses) = open(client).await;
    let count = requests.len();
    tokio::spawn(async move {
        for request in requests {
            sender.send(request).await.unwrap();
        }
    });
    let mut received = Vec::with_capacity(count);
    for _ in 0..count {
        received.push(response(&mut responses).await);
    }
    assert!(responses.message().await.unwrap().is_none(), "the last response must end the stream");
    received
}

/// Asserts that all requests succeeded in the order of each partition. The partition of a request
/// is its id modulo `partitions`.
pub fn assert_in_order(received: &[(u64, Outcome)], partitions: u64) {
    let mut next: HashMap<u64, (u64, u64)> = HashMap::new();
    for (request_id, outcome) in received {
        let Outcome::Produced(produced) = outcome else { panic!("{request_id}: {outcome:?}") };
        let partition = request_id % partitions;
        let (expected_id, expected_offset) =
            next.get(&partition).copied().unwrap_or((partition, 0));
        assert_eq!(*request_id, expected_id, "responses must be in the order of requests");
        assert_eq!(produced.base_offset, expected_offset, "offsets must have no gaps");
        next.insert(partition, (request_id + partitions, expected_offset + 1));
    }
}

/// Reads the number in each record of a partition.
pub async fn numbers(client: &mut Client, topic: &str, partition: u32) -> Vec<u64> {
    let mut numbers = Vec::new();
    let mut offset = 0;
    loop {
        let fetch = FetchRequest {
            stored_batches: true,
            topic: topic.into(),
            partition,
            offset,
            max_bytes: 3 << 20,
            leader_only: true,
            ..FetchRequest::default()
        };
        // The leadership may be moving, so retry as clients do.
        let poll = async || match client.fetch(fetch.clone()).await {
            Err(status) if status.code() == Code::Unavailable => Err(status),
            other => Ok(other.unwrap().into_inner()),
        };
        let fetched = wait_for("a leader", poll).await;
        if fetched.batches.is_empty() {
            return numbers;
        }
        for stored in &fetched.batches {
            // Each batch contains one uncompressed record, and ends with its 8 bytes.
            let number = stored.batch[stored.batch.len() - 8..].try_into().unwrap();
            numbers.push(u64::from_le_bytes(number));
        }
        offset = fetched.next_offset;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_in_the_order_of_each_partition() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 3).await;
    let mut client = cluster.nodes[0].client().await;
    let requests = (0..9_999).map(|n| numbered(n, request("t", (n % 3) as u32, n))).collect();
    let received = exchange(&mut client, requests).await;
    assert_in_order(&received, 3);
    for partition in 0..3 {
        let expected: Vec<u64> = (0..3_333).map(|n| n * 3 + u64::from(partition)).collect();
        assert_eq!(numbers(&mut client, "t", partition).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_limits_do_not_block_a_stream() {
    let limits = Limits { produce_requests_max: 3, produce_bytes_max: 100, ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 2).await;
    let mut client = cluster.nodes[0].client().await;
    let requests = (0..500).map(|n| numbered(n, request("t", (n % 2) as u32, n))).collect();
    assert_in_order(&exchange(&mut client, requests).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_request_does_not_end_the_stream() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let heavy: Vec<u64> = (0..40_000).collect();
    let heavy = batch_of(heavy, 16, Codec::Lz4);
    assert!(heavy.len() > 64 << 10);
    let damaged = heavy.slice(..heavy.len() - 1);
    let with = |batch| ProduceRequest { batch, ..request("t", 0, 0) };
    let requests = vec![
        numbered(0, request("t", 0, 0)),
        numbered(1, with(bytes::Bytes::from_static(b"noise"))),
        numbered(2, with(heavy)),
        numbered(3, with(damaged)),
        numbered(4, request("nothing", 0, 0)),
        numbered(5, ProduceRequest { crc: Some(1), ..request("t", 0, 0) }),
        numbered(6, request("t", 0, 6)),
        ProduceStreamRequest { request_id: 7, produce: None },
    ];
    let received = exchange(&mut client, requests).await;
    let ids = |is_of_t: &dyn Fn(u64) -> bool| -> Vec<u64> {
        received.iter().map(|(id, _)| *id).filter(|id| is_of_t(*id)).collect()
    };
    assert_eq!(ids(&|id| !matches!(id, 4 | 7)), [0, 1, 2, 3, 5, 6]);
    let failed: HashMap<u64, ErrorReason> = received
        .iter()
        .filter_map(|(id, outcome)| match outcome {
            Outcome::Error(error) => Some((*id, error.reason())),
            Outcome::Produced(_) => None,
        })
        .collect();
    let expected = HashMap::from([
        (1, ErrorReason::CorruptBatch),
        (3, ErrorReason::CorruptBatch),
        (4, ErrorReason::UnknownTopic),
        (5, ErrorReason::ChecksumMismatch),
        (7, ErrorReason::InvalidField),
    ]);
    assert_eq!(failed, expected);
    assert_eq!(cluster.high_watermark("t", 0).await, 40_002);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_node_ends_a_stream_after_the_responses_to_all_requests_that_it_has_read() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let (requests, mut responses) = open(&mut client).await;
    requests.send(numbered(1, request("t", 0, 1))).await.unwrap();
    assert!(matches!(response(&mut responses).await, (1, Outcome::Produced(_))));
    cluster.nodes[0].context.drain();
    // The stream may have ended already.
    let _ = requests.send(numbered(2, request("t", 0, 2))).await;
    let end = responses.message().await.expect_err("the stream ends");
    assert_eq!(reason_of(&end), Some(ErrorReason::NodeDraining));
    assert_eq!(numbers(&mut client, "t", 0).await, [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_that_resends_after_failures_stores_each_batch_once_in_order() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let init = InitProducerRequest { topic: "t".into(), ..InitProducerRequest::default() };
    let producer_id = client.init_producer(init).await.unwrap().into_inner().producer_id;
    let (requests, mut responses) = open(&mut client).await;
    let mut stored = 0;
    let mut failures = 0;
    let (mut moves, mut next_move) = (0, 0);
    while stored < 1_000 {
        let window = stored..stored + RECENT_BATCHES_MAX as u64;
        for n in window.clone() {
            let base_sequence = n as u32;
            let sequence = ProducerSequence { producer_id, producer_epoch: 0, base_sequence };
            let produce = ProduceRequest { producer: Some(sequence), ..request("t", 0, n) };
            requests.send(numbered(n, produce)).await.unwrap();
        }
        // Without a pause between the moves, no batch might be stored.
        if stored >= next_move {
            next_move = stored + 200;
            move_leader(&cluster, &[1, 2, 3]).await;
            moves += 1;
        }
        let mut retry_after = None;
        for n in window {
            let (request_id, outcome) = response(&mut responses).await;
            assert_eq!(request_id, n);
            match outcome {
                Outcome::Produced(produced) if stored == n => {
                    assert_eq!(produced.base_offset, n);
                    stored += 1;
                }
                Outcome::Produced(produced) => panic!("{n} overtook {stored}: {produced:?}"),
                Outcome::Error(error) => {
                    let is_unknown = error.reason() == ErrorReason::OutcomeUnknown;
                    let follows_gap =
                        error.reason() == ErrorReason::OutOfOrderSequence && n > stored;
                    assert!(
                        is_unknown || follows_gap || error.retry_after_ms.is_some(),
                        "{error:?}"
                    );
                    failures += 1;
                    retry_after = retry_after.max(error.retry_after_ms);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(retry_after.unwrap_or(0).into())).await;
    }
    println!("{failures} failures while the leader changed {moves} times");
    let expected: Vec<_> = (0..stored).collect();
    assert_eq!(numbers(&mut client, "t", 0).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_without_a_producer_id_is_stored_at_most_once() {
    let cluster = Cluster::start(3, Limits::default()).await;
    // Node 1 has no replica.
    cluster.create("t", TopicConfig::default(), &[&[2, 3]]).await;
    let mut client = cluster.nodes[1].client().await;
    let outcomes = produce_while_leaders_move(&cluster, &[2, 3], 500, |n| request("t", 0, n)).await;
    let stored = numbers(&mut client, "t", 0).await;
    let distinct: HashSet<_> = stored.iter().copied().collect();
    assert_eq!(distinct.len(), stored.len(), "a batch is stored twice");
    for (n, outcome) in (0..).zip(outcomes) {
        match outcome {
            Outcome::Produced(at) => assert_eq!(stored[at.base_offset as usize], n),
            Outcome::Error(error) if error.reason() == ErrorReason::OutcomeUnknown => {}
            Outcome::Error(error) => assert!(!distinct.contains(&n), "{n} is stored: {error:?}"),
        }
    }
}

/// Sends requests over a stream to node 1 while the leadership of t/0 moves among `replicas`. At
/// most `in_flight` requests are unanswered. Returns their outcomes.
async fn produce_while_leaders_move(
    cluster: &Cluster,
    replicas: &[u64],
    in_flight: usize,
    request: impl Fn(u64) -> ProduceRequest + Send + 'static,
) -> Vec<Outcome> {
    let (requests, mut responses) = open(&mut cluster.nodes[0].client().await).await;
    let permits = Arc::new(Semaphore::new(in_flight));
    let answered = permits.clone();
    let sending = tokio::spawn(async move {
        for n in 0..REQUESTS {
            permits.acquire().await.unwrap().forget();
            requests.send(numbered(n, request(n))).await.unwrap();
            if n % 10 == 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    });
    let mut outcomes = Vec::new();
    let mut leaders = HashSet::new();
    for n in 0..REQUESTS {
        let (request_id, outcome) = response(&mut responses).await;
        assert_eq!(request_id, n);
        outcomes.push(outcome);
        answered.add_permits(1);
        if n % 500 == 250 {
            leaders.insert(move_leader(cluster, replicas).await);
        }
    }
    sending.await.unwrap();
    assert!(leaders.len() > 1, "the leadership must move");
    outcomes
}

/// Moves the leadership of t/0 to the next of `replicas`. Returns the previous leader.
async fn move_leader(cluster: &Cluster, replicas: &[u64]) -> u64 {
    let leader = cluster.leader("t", 0).await;
    let log = cluster.log("t", 0);
    let led = leader.node.id().0;
    let at = replicas.iter().position(|node| *node == led).unwrap();
    let next = replicas[(at + 1) % replicas.len()] as usize - 1;
    let next = cluster.nodes[next].node.registry().replica(log).unwrap();
    let moved = leader.node.partition_shards().transfer(log, next).unwrap();
    // A failed transfer changes nothing.
    let _ = moved.await;
    led
}
