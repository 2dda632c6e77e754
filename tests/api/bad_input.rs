//! Invalid calls return their code and reason, and change nothing.

use bytes::Bytes;
use quipu::batch::Codec;
use quipu::cluster::command::TopicConfig;
use quipu::proto::error::{detail_of, reason_of};
use quipu::proto::v1::{
    ErrorReason, FetchRequest, InitProducerRequest, ListOffsetsRequest, ProduceRequest,
    ProducerSequence,
};
use tonic::{Code, Request, Status};

use crate::support::{Client, Cluster, batch_of, latest, reason, request, start_at};

const OTHER_ID: &str = "67e55044-10b1-426f-9247-bb680e5fe0c8";

async fn cluster() -> (Cluster, Client) {
    let cluster = Cluster::single_node().await;
    let config = TopicConfig { record_bytes_max: Some(1 << 10), ..TopicConfig::default() };
    cluster.create("t", config, &[&[1], &[1]]).await;
    let client = cluster.nodes[0].client().await;
    (cluster, client)
}

/// Asserts that nothing was appended and that the server responds.
async fn assert_unchanged(cluster: &Cluster, client: &mut Client) {
    assert_eq!(cluster.high_watermark("t", 0).await, 0);
    let fetch = FetchRequest { topic: "t".into(), ..FetchRequest::default() };
    client.fetch(fetch).await.expect("the server must respond");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_batches_are_rejected() {
    let (cluster, mut client) = cluster().await;
    let good = batch_of([1, 2, 3], 100, Codec::None);
    let with = |batch: Bytes| ProduceRequest { batch, ..request("t", 0, 0) };
    let bytes = |bytes: &'static [u8]| with(Bytes::from_static(bytes));
    let frame = *b"\x04\x22\x4d\x18";
    let compressed = |head: &[u8]| with(Bytes::from([head, b"\x2a\x04", &frame].concat()));
    let wrong_crc = ProduceRequest { crc: Some(1), ..with(good.clone()) };
    let wrong_acks = ProduceRequest { acks: 77, ..with(good.clone()) };
    let bomb = compressed(b"\x08\x01\x18\x01\x20\xff\xff\xff\xff\x0f");
    let many = compressed(b"\x08\x01\x18\xff\xff\xff\xff\x0f\x20\x10");
    let unknown_codec = bytes(b"\x08\x63\x18\x01\x20\x10\x2a\x01\x00");
    let cases = [
        ("empty batch", with(Bytes::new()), ErrorReason::CorruptBatch),
        ("truncated batch", with(good.slice(..good.len() / 2)), ErrorReason::CorruptBatch),
        ("invalid bytes", with(Bytes::from(vec![0xff; 64])), ErrorReason::CorruptBatch),
        ("length beyond the end", bytes(b"\x12\x7f\x0a"), ErrorReason::CorruptBatch),
        ("wrong checksum", wrong_crc, ErrorReason::ChecksumMismatch),
        ("large record", with(batch_of([1], 2_000, Codec::None)), ErrorReason::RecordTooLarge),
        ("decompression bomb", bomb, ErrorReason::DecompressedTooLarge),
        ("too many records", many, ErrorReason::BatchTooLarge),
        ("unknown codec", unknown_codec, ErrorReason::UnsupportedCodec),
        ("unknown acks", wrong_acks, ErrorReason::InvalidField),
    ];
    for (case, bad, expected) in cases {
        let outcome = client.produce(bad).await;
        let code = outcome.as_ref().unwrap_err().code();
        // The network may have damaged the batch, so a repetition can succeed.
        let is_damaged = expected == ErrorReason::ChecksumMismatch;
        let expected_code = if is_damaged { Code::Unavailable } else { Code::InvalidArgument };
        assert_eq!((reason(outcome), code), (expected, expected_code), "{case}");
        assert_unchanged(&cluster, &mut client).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_batches_are_rejected() {
    let cluster = Cluster::single_node().await;
    cluster.create("t", TopicConfig::default(), &[&[1]]).await;
    let mut client = cluster.nodes[0].client().await;
    let at_limit = batch_of(0..7, 520_000, Codec::None);
    assert!(at_limit.len() < 3_670_016);
    let over_limit = batch_of(0..8, 500_000, Codec::None);
    assert!((3_670_016..4 << 20).contains(&over_limit.len()));
    let over = ProduceRequest { batch: over_limit, ..request("t", 0, 0) };
    assert_eq!(reason(client.produce(over).await), ErrorReason::BatchTooLarge);
    let message = ProduceRequest { batch: Bytes::from(vec![0; 5 << 20]), ..request("t", 0, 0) };
    assert_eq!(reason(client.produce(message).await), ErrorReason::BatchTooLarge);
    assert_unchanged(&cluster, &mut client).await;
    let good = ProduceRequest { batch: at_limit.clone(), ..request("t", 0, 0) };
    client.produce(good).await.unwrap();
    let fetch = FetchRequest {
        topic: "t".into(),
        max_bytes: 1,
        stored_batches: true,
        ..FetchRequest::default()
    };
    let fetched = client.fetch(fetch).await.unwrap().into_inner();
    assert_eq!(fetched.batches[0].batch, at_limit, "a fetch must return at least one batch");
}

/// Calls each method with the same partition and returns the errors.
async fn call_all(client: &mut Client, topic: &str, topic_id: &str, partition: u32) -> [Status; 4] {
    let topic = topic.to_owned();
    let topic_id = topic_id.to_owned();
    let produce = ProduceRequest {
        topic: topic.clone(),
        topic_id: topic_id.clone(),
        ..request("t", partition, 1)
    };
    let fetch = FetchRequest {
        topic: topic.clone(),
        topic_id: topic_id.clone(),
        partition,
        ..FetchRequest::default()
    };
    let list = ListOffsetsRequest {
        topic: topic.clone(),
        topic_id: topic_id.clone(),
        partitions: vec![partition],
        spec: start_at(latest()),
    };
    let init = InitProducerRequest { topic, topic_id, partition, producer_id: 0 };
    [
        client.produce(produce).await.unwrap_err(),
        client.fetch(fetch).await.unwrap_err(),
        client.list_offsets(list).await.unwrap_err(),
        client.init_producer(init).await.unwrap_err(),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_methods_reject_unknown_topics_and_partitions() {
    let (cluster, mut client) = cluster().await;
    let long = "x".repeat(250);
    let bad_names = [".", "..", "../x", "/etc/x", "a\0b", "ä", "__quipu_x", "a b", &long];
    let without_name = client.fetch(FetchRequest::default()).await;
    assert_eq!(reason(without_name), ErrorReason::InvalidName);
    for name in bad_names {
        for status in call_all(&mut client, name, "", 0).await {
            assert_eq!(status.code(), Code::InvalidArgument, "{name:?}");
            assert_eq!(reason_of(&status), Some(ErrorReason::InvalidName), "{name:?}");
        }
    }
    let cases = [
        ("unknown-topic", "", 0, ErrorReason::UnknownTopic, Code::NotFound),
        ("CON", "", 0, ErrorReason::UnknownTopic, Code::NotFound),
        ("t", OTHER_ID, 0, ErrorReason::UnknownTopicId, Code::NotFound),
        ("t", "no-uuid", 0, ErrorReason::InvalidField, Code::InvalidArgument),
        ("t", "", 2, ErrorReason::UnknownPartition, Code::NotFound),
        ("t", "", u32::MAX, ErrorReason::UnknownPartition, Code::NotFound),
    ];
    for (topic, topic_id, partition, reason, code) in cases {
        for status in call_all(&mut client, topic, topic_id, partition).await {
            assert_eq!(reason_of(&status), Some(reason), "{topic} {topic_id} {partition}");
            assert_eq!(status.code(), code);
        }
        assert_unchanged(&cluster, &mut client).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn numbers_out_of_range_are_clamped_or_rejected() {
    let (cluster, mut client) = cluster().await;
    let fetch = |offset| FetchRequest { topic: "t".into(), offset, ..FetchRequest::default() };
    for offset in [1, u64::MAX] {
        let status = client.fetch(fetch(offset)).await.unwrap_err();
        assert_eq!(status.code(), Code::OutOfRange);
        let metadata = detail_of(&status).metadata;
        assert_eq!(metadata["requested"], offset.to_string());
        assert_eq!(metadata["log_start_offset"], "0");
        assert_eq!(metadata["high_watermark"], "0");
    }
    for max_bytes in [0, 1, u32::MAX] {
        let clamped = FetchRequest { max_bytes, ..fetch(0) };
        assert!(client.fetch(clamped).await.unwrap().into_inner().records.is_empty());
    }
    let list =
        ListOffsetsRequest { topic: "t".into(), spec: start_at(latest()), ..Default::default() };
    let many = ListOffsetsRequest { partitions: (0..1_001).collect(), ..list.clone() };
    assert_eq!(reason(client.list_offsets(many).await), ErrorReason::UnknownPartition);
    let repeated = ListOffsetsRequest { partitions: vec![0; 2_000], ..list.clone() };
    assert_eq!(client.list_offsets(repeated).await.unwrap().into_inner().offsets.len(), 1);
    let without_spec = ListOffsetsRequest { spec: None, ..list };
    assert_eq!(reason(client.list_offsets(without_spec).await), ErrorReason::InvalidField);
    let with_sequence = |producer_id, producer_epoch| {
        let producer = Some(ProducerSequence { producer_id, producer_epoch, base_sequence: 7 });
        ProduceRequest { producer, ..request("t", 0, 1) }
    };
    assert_eq!(reason(client.produce(with_sequence(0, 0)).await), ErrorReason::InvalidField);
    assert_eq!(reason(client.produce(with_sequence(1, 65_536)).await), ErrorReason::InvalidField);
    assert_eq!(reason(client.produce(with_sequence(1, 0)).await), ErrorReason::UnknownProducerId);
    assert_unchanged(&cluster, &mut client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_with_a_long_wait_returns_before_its_deadline() {
    let (cluster, _) = cluster().await;
    // The server cancels a call that still waits at its deadline.
    let mut client = cluster.nodes[0].patient_client();
    let fetch = FetchRequest { topic: "t".into(), max_wait_ms: 86_400_000, ..Default::default() };
    let mut request = Request::new(fetch);
    request.set_timeout(std::time::Duration::from_millis(500));
    assert!(client.fetch(request).await.unwrap().into_inner().records.is_empty());
}

/// A message that is sent as these bytes.
#[derive(Debug, Default)]
struct Raw(Vec<u8>);

impl prost::Message for Raw {
    fn encode_raw(&self, buf: &mut impl bytes::BufMut) {
        buf.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: prost::encoding::WireType,
        buf: &mut impl bytes::Buf,
        ctx: prost::encoding::DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        prost::encoding::skip_field(wire_type, tag, buf, ctx)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_messages_are_rejected() {
    let (cluster, mut client) = cluster().await;
    let mut grpc = tonic::client::Grpc::new(cluster.nodes[0].channel().await);
    let cases = [
        ("invalid UTF-8", b"\x0a\x02\xff\xfe".to_vec()),
        ("nested groups", vec![0x0b; 10_000]),
        ("length beyond the end", b"\x0a\xff\xff\xff\xff\x0f".to_vec()),
        ("unterminated varint", vec![0xff; 64]),
        ("wrong wire type", b"\x0d\x01\x00\x00\x00".to_vec()),
    ];
    for method in ["Produce", "Fetch", "ListOffsets", "InitProducer"] {
        for (case, bytes) in &cases {
            grpc.ready().await.unwrap();
            let path = format!("/quipu.v1.LogService/{method}").try_into().unwrap();
            let codec = tonic_prost::ProstCodec::<Raw, Raw>::default();
            let status = grpc.unary(Request::new(Raw(bytes.clone())), path, codec).await;
            let status = status.expect_err(case);
            assert_eq!(status.code(), Code::InvalidArgument, "{method}, {case}: {status}");
        }
        assert_unchanged(&cluster, &mut client).await;
    }
    // An unknown value of `acks` must not be treated as a known one.
    let produce = ProduceRequest { acks: i32::MIN, ..request("t", 0, 1) };
    assert_eq!(reason(client.produce(produce).await), ErrorReason::InvalidField);
}
