//! `Consume` streams without a consumer group.

use std::time::Duration;

use bytes::Bytes;
use quipu::api::Limits;
use quipu::batch::{BatchBuilder, Codec, Limits as BatchLimits, Record};
use quipu::proto::v1::consume_request::Message as ToServer;
use quipu::proto::v1::consume_response::Message as ToClient;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    self as api, ConsumeAssign, ConsumeCredit, ConsumeRequest, ConsumeResponse, ErrorReason,
    ProduceRequest,
};
use quipu_testing::{TIMEOUT, wait_for};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::support::{Client, Cluster, batch_of, earliest, latest, reason, request, start_at};

pub fn assign_from(spec: Spec) -> ConsumeAssign {
    ConsumeAssign { topic: "t".into(), start: start_at(spec), ..ConsumeAssign::default() }
}

pub fn to_request(message: ToServer) -> ConsumeRequest {
    ConsumeRequest { message: Some(message) }
}

pub async fn consume(
    client: &mut Client,
    assign: ConsumeAssign,
) -> (mpsc::Sender<ConsumeRequest>, Streaming<ConsumeResponse>) {
    let (requests, queue) = mpsc::channel(8);
    requests.send(to_request(ToServer::Assign(assign))).await.unwrap();
    let responses = client.consume(ReceiverStream::new(queue)).await.unwrap().into_inner();
    (requests, responses)
}

pub async fn next(responses: &mut Streaming<ConsumeResponse>) -> Result<ToClient, Status> {
    let response = tokio::time::timeout(TIMEOUT / 2, responses.message()).await;
    Ok(response.expect("timeout while waiting for a response")?.unwrap().message.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_records_can_be_read_without_a_leader() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    for n in 0..3 {
        client.produce(request("t", 0, n)).await.unwrap();
    }
    let handle = cluster.nodes[0].node.replica(cluster.log("t", 0)).unwrap();
    assert_eq!(handle.wait_for_offset(2).await, 3);
    for other in &cluster.nodes[1..] {
        other.stop().await;
    }
    let (_requests, mut responses) = consume(&mut client, assign_from(earliest())).await;
    let ToClient::Assigned(assigned) = next(&mut responses).await.unwrap() else { panic!() };
    let assignment = &assigned.assignments[0];
    assert_eq!((assignment.next_offset, assignment.high_watermark), (0, 3));
    let ToClient::Data(data) = next(&mut responses).await.unwrap() else { panic!("no records") };
    assert_eq!((data.records.len(), data.next_offset), (3, 3));
    assert_eq!((data.topic.as_str(), data.partition), ("t", 0));
    // Only the leader knows the end of the log.
    let (_requests, mut responses) = consume(&mut client, assign_from(latest())).await;
    assert_eq!(next(&mut responses).await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_is_not_read_is_closed() {
    let limits = Limits { processing_timeout: Duration::from_millis(500), ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    for n in 0..40 {
        let batch = batch_of([n], 500_000, Codec::None);
        client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    }
    let (_requests, mut responses) = consume(&mut client, assign_from(earliest())).await;
    let streams = || {
        let counters = cluster.nodes[0].context.counters();
        counters.streams().map(|(_, open)| open).sum::<u64>()
    };
    wait_for("the end of the stream", async || (streams() == 0).then_some(())).await;
    let mut data_bytes = 0;
    let status = loop {
        match next(&mut responses).await {
            Ok(ToClient::Data(data)) => data_bytes += data.credit_used_bytes,
            Ok(_) => {}
            Err(status) => break status,
        }
    };
    assert_eq!(reason::<()>(Err(status)), ErrorReason::SlowConsumer);
    assert!(data_bytes < 15 << 20, "the server buffered {data_bytes} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_compressed_batches_share_a_message() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    for number in 0..20 {
        let batch = batch_of([number], 500, Codec::Zstd);
        client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    }
    let assign = ConsumeAssign { end: start_at(latest()), ..assign_from(earliest()) };
    let (_requests, mut responses) = consume(&mut client, assign).await;
    let mut counts = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        if let Some(ToClient::Data(data)) = response.message {
            counts.push(data.records.len());
        }
    }
    assert_eq!(counts, [20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_batches_with_an_accepted_codec_stay_compressed() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let sent = [Codec::Zstd, Codec::Lz4].map(|codec| batch_of(0..10, 500, codec));
    for batch in sent.clone() {
        client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    }
    let assign = ConsumeAssign {
        end: start_at(latest()),
        stored_batches: true,
        decompress: true,
        accepted_codecs: vec![api::Codec::Zstd.into()],
        ..assign_from(earliest())
    };
    let (_requests, mut responses) = consume(&mut client, assign).await;
    let mut received = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        if let Some(ToClient::Data(data)) = response.message {
            received.extend(data.batches.into_iter().map(|stored| stored.batch));
        }
    }
    assert_eq!(received, [sent[0].clone(), batch_of(0..10, 500, Codec::None)]);
}

/// At the limit of HTTP/2, the client's gRPC library would wait without an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_above_the_limit_of_a_connection_are_refused_and_leave_room_for_calls() {
    let limits = Limits { streams_per_connection_max: 10, ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let mut streams = Vec::new();
    for _ in 0..9 {
        streams.push(consume(&mut client, assign_from(earliest())).await);
    }
    let assign = || tokio_stream::once(to_request(ToServer::Assign(assign_from(earliest()))));
    assert_eq!(reason(client.consume(assign()).await), ErrorReason::LimitReached);
    let batch = batch_of([0], 10, Codec::None);
    client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    streams.pop();
    wait_for("a free stream", async || client.clone().consume(assign()).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_returns_the_records_between_its_start_and_its_end() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let mut number = 0;
    for (codec, len) in [(Codec::Lz4, 100), (Codec::None, 100), (Codec::Lz4, 2_000)] {
        let batch = batch_of(number..number + 10, len, codec);
        client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
        number += 10;
    }
    let tomorrow = Spec::TimeMs(quipu::types::now_ms() + 86_400_000);
    let ends = [
        (latest(), 30),
        (Spec::Offset(23), 23),
        (Spec::Offset(99), 30),
        (Spec::Offset(3), 7),
        (Spec::TimeMs(1), 7),
        (tomorrow, 30),
    ];
    for (end, end_offset) in ends {
        let assign = ConsumeAssign { end: start_at(end), ..assign_from(Spec::Offset(7)) };
        let (_requests, mut responses) = consume(&mut client, assign).await;
        let mut offset = 7;
        while let Some(response) = responses.message().await.unwrap() {
            let Some(ToClient::Data(data)) = response.message else { continue };
            for record in data.records {
                assert_eq!(record.offset, offset);
                assert_eq!(record.value.unwrap()[..8], offset.to_le_bytes());
                offset += 1;
            }
            assert_eq!(data.next_offset, offset);
        }
        assert_eq!(offset, end_offset);
    }
}

/// Returns the next records. Heartbeats can come before them.
async fn next_data(responses: &mut Streaming<ConsumeResponse>) -> api::ConsumeData {
    let data = async {
        loop {
            match next(responses).await.unwrap() {
                ToClient::Data(data) => break data,
                ToClient::Heartbeat(_) => {}
                other => panic!("no records: {other:?}"),
            }
        }
    };
    tokio::time::timeout(TIMEOUT, data).await.expect("no records")
}

/// Returns a batch of 12 records with 1 MB each that is less than a tenth as long.
fn compressible() -> Bytes {
    let mut builder = BatchBuilder::new(BatchLimits::default());
    for seed in 1..=12_u64 {
        let noise = |n: u64| (n.wrapping_mul(seed).wrapping_mul(0x9E37_79B9) >> 13) as u8;
        let mut value: Vec<u8> = (0..20_000).map(noise).collect();
        value.resize(1_000_000, 0);
        builder.append(&Record { value: Some(&value), ..Record::default() }).unwrap();
    }
    builder.build(Codec::Zstd).unwrap()
}

/// The credit counts the records as they are sent, and unread records do not use up the memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_compressed_records_take_little_memory_while_they_do_not_read() {
    const STALLED: usize = 3;
    let limits = Limits { client_memory_bytes: 36 << 20, ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let batch = compressible();
    assert!(batch.len() < 1_000_000);
    client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    let plain = assign_from(earliest());
    let small = ConsumeAssign { credit_bytes: 64 << 10, ..plain.clone() };
    let mut stalled = Vec::new();
    for _ in 0..STALLED {
        stalled.push(consume(&mut client, small.clone()).await);
    }
    let buffer = cluster.nodes[0].context.read_buffer();
    // Each reader gets a record, which uses up its credit. The other records are dropped.
    for (_, responses) in &mut stalled {
        let ToClient::Assigned(_) = next(responses).await.unwrap() else { panic!() };
        let data = next_data(responses).await;
        assert_eq!((data.next_offset, data.credit_used_bytes / 1_000_000), (1, 1));
    }
    let is_free = async || (buffer.used_bytes().0 <= STALLED as u64 * 1_100_000).then_some(());
    wait_for("free memory", is_free).await;
    // They continue where they stopped.
    for (requests, responses) in &mut stalled {
        let credit = ConsumeCredit { bytes: 1_100_000 };
        requests.send(to_request(ToServer::Credit(credit))).await.unwrap();
        let data = next_data(responses).await;
        assert_eq!((data.records[0].offset, data.next_offset), (1, 2));
    }
    let (_requests, mut responses) = consume(&mut client, plain).await;
    let mut next_offset = 0;
    while next_offset < 12 {
        let ToClient::Data(data) = next(&mut responses).await.unwrap() else { continue };
        assert_eq!(data.records[0].offset, next_offset);
        next_offset = data.next_offset;
    }
    drop((stalled, responses));
    wait_for("an empty buffer", async || (buffer.used_bytes().0 == 0).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_does_not_exceed_the_credit() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    for n in 0..4 {
        let batch = batch_of([n], 60_000, Codec::None);
        client.produce(ProduceRequest { batch, ..request("t", 0, 0) }).await.unwrap();
    }
    let assign = ConsumeAssign { credit_bytes: 64 << 10, ..assign_from(earliest()) };
    let (requests, mut responses) = consume(&mut client, assign).await;
    let mut used = 0;
    let mut next_offset = 0;
    while next_offset < 2 {
        let ToClient::Data(data) = next(&mut responses).await.unwrap() else { continue };
        used += data.credit_used_bytes;
        next_offset = data.next_offset;
    }
    assert_eq!(next_offset, 2, "the second batch must use up the credit");
    let ToClient::Heartbeat(heartbeat) = next(&mut responses).await.unwrap() else {
        panic!("the server sent records without credit")
    };
    assert_eq!(heartbeat.positions[0].next_offset, 2);
    requests.send(to_request(ToServer::Credit(ConsumeCredit { bytes: used }))).await.unwrap();
    let ToClient::Data(data) = next(&mut responses).await.unwrap() else { panic!("no records") };
    assert_eq!(data.records[0].offset, 2);
}
