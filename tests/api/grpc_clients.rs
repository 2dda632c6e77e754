//! Behaviour that generated clients rely on, with the defaults of their gRPC library.

use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;
use quipu::api::Limits;
use quipu::batch::key::partition_of;
use quipu::batch::{BatchBuilder, Codec, Limits as BatchLimits, Record};
use quipu::cluster::command::TopicConfig;
use quipu::proto::error::reason_of;
use quipu::proto::v1::consume_request::Message as ToServer;
use quipu::proto::v1::consume_response::Message as ToClient;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu::proto::v1::{
    ConsumeRequest, CreateTopicRequest, ErrorReason, FetchRequest, GetTopologyRequest,
    ProduceRequest, ProduceResponse, ProduceStreamRequest,
};
use quipu_testing::http2::{
    DATA, GOAWAY, HEADERS, PING, PREFACE, RST_STREAM, SETTINGS, call, call_to, frame, kinds_of,
};
use quipu_testing::stubs::{ClusterServiceClient, TopicServiceClient};
use quipu_testing::{TIMEOUT, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request};

use crate::consume::{assign_from, next, to_request};
use crate::support::{Cluster, batch_of, earliest, latest, reason, request};

/// Fails if `work` takes too long.
async fn finish<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT / 2, work).await.expect("timeout while waiting for the server")
}

fn read_from(position: Spec) -> ConsumeRequest {
    to_request(ToServer::Assign(assign_from(position)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_do_not_end_their_connection() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut stream = TcpStream::connect(cluster.nodes[0].address).await.unwrap();
    let cancelled = |n: u32| {
        let id = 2 * n + 1;
        [call(id, "Fetch"), frame(RST_STREAM, 0, id, &[0, 0, 0, 8])].concat()
    };
    let mut sent = PREFACE.to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    sent.extend((0..500).flat_map(cancelled));
    sent.extend(frame(PING, 0, 0, b"12345678"));
    stream.write_all(&sent).await.unwrap();
    let mut received = Vec::new();
    while !received.windows(8).any(|bytes| bytes == b"12345678") {
        let count = finish(stream.read_buf(&mut received)).await.unwrap();
        assert!(count > 0, "the server closed the connection");
    }
    assert_eq!(kinds_of(&received)[usize::from(GOAWAY)], 0);
}

/// gRPC's C core sends all addresses of `ipv4:127.0.0.1:7401,127.0.0.1:7402` as host name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_name_several_servers() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut stream = TcpStream::connect(cluster.nodes[0].address).await.unwrap();
    let mut sent = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    for (id, servers) in
        [(1, "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"), (3, "[::1]:7401,[::1]:7402")]
    {
        sent.extend(call_to(servers, id, "InitProducer"));
        sent.extend(frame(DATA, 1, id, &[0; 5]));
    }
    stream.write_all(&sent).await.unwrap();
    let mut received = Vec::new();
    // A response begins and ends with headers.
    while kinds_of(&received)[usize::from(HEADERS)] < 4 {
        let count = finish(stream.read_buf(&mut received)).await.unwrap();
        assert!(count > 0, "the server closed the connection");
        assert_eq!(kinds_of(&received)[usize::from(RST_STREAM)], 0, "a request was rejected");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_hundred_calls_share_a_connection() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let client = cluster.nodes[0].client().await;
    let waiting: Vec<_> = (0..500)
        .map(|_| {
            let mut client = client.clone();
            let fetch =
                FetchRequest { topic: "t".into(), max_wait_ms: 30_000, ..FetchRequest::default() };
            tokio::spawn(async move { client.fetch(fetch).await.unwrap().into_inner() })
        })
        .collect();
    let in_flight = &cluster.nodes[0].context.counters().in_flight;
    wait_for("500 calls", async || (in_flight.load(Ordering::Relaxed) >= 500).then_some(())).await;
    finish(client.clone().produce(request("t", 0, 1))).await.unwrap();
    for fetched in waiting {
        assert_eq!(finish(fetched).await.unwrap().records.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_above_the_message_limit_fails_alone() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let with = |request_id, batch| {
        let produce = Some(ProduceRequest { batch, ..request("t", 0, 0) });
        ProduceStreamRequest { request_id, produce }
    };
    let small = || batch_of([1], 8, Codec::None);
    let large_record = batch_with(&[40 << 20]);
    let large_batch = batch_with(&[500_000; 80]);
    let requests = [small(), large_record, small(), large_batch, small()];
    let requests = requests.into_iter().zip(7..).map(|(batch, id)| with(id, batch)).collect();
    let received = finish(crate::streams::exchange(&mut client, requests)).await;
    let outcomes: Vec<_> = received
        .iter()
        .map(|(id, outcome)| match outcome {
            Outcome::Produced(produced) => (*id, Ok(produced.base_offset)),
            Outcome::Error(error) => (*id, Err(error.reason())),
        })
        .collect();
    let expected = [
        (7, Ok(0)),
        (8, Err(ErrorReason::RecordTooLarge)),
        (9, Ok(1)),
        (10, Err(ErrorReason::BatchTooLarge)),
        (11, Ok(2)),
    ];
    assert_eq!(outcomes, expected);
}

/// Encodes a batch with records of these lengths, without the limits of the crate's builder.
fn batch_with(lens: &[usize]) -> bytes::Bytes {
    use quipu::proto::v1::{LogRecord, RecordBatch};
    let record =
        |len: &usize| LogRecord { value: Some(vec![7; *len].into()), ..LogRecord::default() };
    let records = lens.iter().map(record).collect();
    RecordBatch { records, ..RecordBatch::default() }.encode_to_vec().into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_produce_streams_do_not_block_other_calls() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let log = cluster.log("t", 0);
    for other in &cluster.nodes[1..] {
        other.stop().await;
    }
    let replica = cluster.nodes[0].node.replica(log).unwrap();
    wait_for("the leader to step down", async || (!replica.is_leader()).then_some(())).await;
    let channel = cluster.nodes[0].channel().await;
    let mut streams = Vec::new();
    for _ in 0..8 {
        let mut client = quipu_testing::stubs::LogServiceClient::new(channel.clone());
        let (requests, queue) = mpsc::channel(64);
        let responses = client.produce_stream(ReceiverStream::new(queue)).await.unwrap();
        for request_id in 0..48 {
            let batch = batch_of([request_id], 900_000, Codec::None);
            let produce = Some(ProduceRequest { batch, ..request("t", 0, 0) });
            requests.send(ProduceStreamRequest { request_id, produce }).await.unwrap();
        }
        streams.push((requests, responses.into_inner()));
    }
    let mut cluster_service = ClusterServiceClient::new(channel);
    let mut call = Request::new(GetTopologyRequest::default());
    call.set_timeout(Duration::from_secs(5));
    cluster_service.get_topology(call).await.unwrap();
    for (_, responses) in &mut streams {
        let response = finish(responses.message()).await.unwrap().unwrap();
        let Some(Outcome::Error(error)) = response.outcome else { panic!("{response:?}") };
        assert_eq!(error.code, Code::Unavailable as i32, "{error:?}");
        assert!(error.retry_after_ms.is_some(), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_with_an_unknown_outcome_forbids_automatic_retries() {
    let cluster = Cluster::start(3, Limits::default()).await;
    cluster.topic("t", 1).await;
    let leader = cluster.leader("t", 0).await;
    // The batch must arrive before the leader steps down.
    cluster.isolate(leader).await;
    let mut call = Request::new(request("t", 0, 1));
    call.set_timeout(Duration::from_millis(300));
    let status = leader.patient_client().produce(call).await.unwrap_err();
    assert_eq!(reason_of(&status), Some(ErrorReason::OutcomeUnknown), "{status:?}");
    // gRFC A6: a negative value tells the client's library not to retry.
    assert_eq!(status.metadata().get("grpc-retry-pushback-ms").unwrap(), "-1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_that_has_closed_its_request_stream_receives_records() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let start = tokio_stream::iter([read_from(earliest())]);
    let mut stream = client.consume(start).await.unwrap().into_inner();
    assert!(matches!(next(&mut stream).await.unwrap(), ToClient::Assigned(_)));
    client.produce(request("t", 0, 1)).await.unwrap();
    let data = next(&mut stream).await.unwrap();
    assert!(matches!(&data, ToClient::Data(data) if data.next_offset == 1), "{data:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_of_an_old_connection_end_with_a_reason() {
    let limits =
        Limits { connection_age_max: Some(Duration::from_millis(500)), ..Limits::default() };
    let cluster = Cluster::start(1, limits).await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let (_open, queue) = mpsc::channel(1);
    _open.send(read_from(latest())).await.unwrap();
    let mut reader = client.consume(ReceiverStream::new(queue)).await.unwrap().into_inner();
    let (_open, queue) = mpsc::channel::<ProduceStreamRequest>(1);
    let producer = client.produce_stream(ReceiverStream::new(queue)).await.unwrap();
    let status = finish(async {
        loop {
            match reader.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the stream must end with an error"),
                Err(status) => break status,
            }
        }
    });
    let status = status.await;
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    assert!(reason_of(&status).is_some(), "{status:?}");
    let status = finish(producer.into_inner().message()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    assert!(reason_of(&status).is_some(), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_quote_only_the_start_of_a_long_input() {
    let cluster = Cluster::single_node().await;
    let mut topics = TopicServiceClient::new(cluster.nodes[0].channel().await);
    let key = "é".repeat(10_000);
    let create = CreateTopicRequest {
        name: "t".into(),
        partition_count: 1,
        config: [(key, "1".to_owned())].into(),
        ..CreateTopicRequest::default()
    };
    let status = topics.create_topic(create).await.unwrap_err();
    // Java's gRPC library accepts headers of 8 KiB. Three characters encode a byte.
    assert!(status.message().len() * 3 + status.details().len() * 4 / 3 < 6_000);
    assert_eq!(reason::<()>(Err(status)), ErrorReason::InvalidConfig);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_without_a_partition_are_distributed_by_key() {
    let cluster = Cluster::start(2, Limits::default()).await;
    cluster.create("t", TopicConfig::default(), &[&[1], &[2]]).await;
    let mut client = cluster.nodes[0].client().await;
    let keys: Vec<_> = (0..20).map(|n: u32| n.to_string()).collect();
    let place = |key: &String| partition_of(key.as_bytes(), 2);
    let mut builder = BatchBuilder::new(BatchLimits::default());
    for key in &keys {
        let record = Record { key: Some(key.as_bytes()), ..Record::default() };
        builder.append(&record).unwrap();
    }
    let batch = builder.build(Codec::None).unwrap();
    let produce = ProduceRequest { partition: None, batch, ..request("t", 0, 0) };
    let produced = client.produce(produce.clone()).await.unwrap().into_inner();
    let mut next = [0, 0];
    assert_eq!(produced.positions.len(), keys.len());
    for (key, position) in keys.iter().zip(produced.positions) {
        let offset = &mut next[place(key) as usize];
        assert_eq!((position.partition, position.offset), (place(key), Some(*offset)));
        *offset += 1;
    }
    cluster.nodes[1].stop().await;
    let mut call = Request::new(produce);
    call.set_timeout(Duration::from_secs(1));
    let status = cluster.nodes[0].patient_client().produce(call).await.unwrap_err();
    assert!(status.metadata().get("grpc-retry-pushback-ms").is_some(), "{status:?}");
    let details = tonic_types::pb::Status::decode(status.details()).unwrap().details;
    let stored = details.iter().find(|any| any.type_url.ends_with(".ProduceResponse")).unwrap();
    let stored = ProduceResponse::decode(stored.value.as_slice()).unwrap();
    for (key, position) in keys.iter().zip(stored.positions) {
        assert_eq!(position.offset.is_some(), place(key) == 0, "{key}");
    }
}
