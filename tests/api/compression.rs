//! Batches that nodes compress.

use bytes::{Bytes, BytesMut};
use quipu::api::Limits;
use quipu::batch::kafka::{Format, Place, SNAPPY, to_kafka};
use quipu::batch::{
    BatchBuilder, Codec, Limits as BatchLimits, Record, Scratch, codec_of, payload_crc,
    plain_bytes, verify,
};
use quipu::cluster::command::TopicConfig;
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records as kafka_api;
use quipu::proto::v1::consume_response::Message as ToClient;
use quipu::proto::v1::{
    self as api, AlterTopicRequest, ConsumeAssign, ErrorReason, FetchRequest, InitProducerRequest,
    Position, ProduceRequest, ProducerSequence, StoredBatch,
};
use quipu_testing::stubs::{TopicServiceClient, TransactionServiceClient};
use quipu_testing::{Rng, kafka, wait_for};

use crate::consume::{assign_from, consume};
use crate::support::{Client, Cluster, earliest, latest, reason, request, start_at};

const ZSTD: i32 = api::Codec::Zstd as i32;
const MESSAGE_TOO_LARGE: i16 = 10;

/// Returns lines of about 100 bytes, which shrink to a fraction.
fn lines(numbers: std::ops::Range<u64>) -> Vec<String> {
    let line = |number| {
        let block = Rng::new(number).next();
        format!(
            "INFO dfs.DataNode$PacketResponder: responder {number} for blk_{block} is terminating"
        )
    };
    numbers.map(line).collect()
}

fn plain<T: AsRef<[u8]>>(values: &[T]) -> Bytes {
    let mut builder = BatchBuilder::new(BatchLimits::LARGEST);
    for value in values {
        let record = Record { key: Some(b"k"), value: Some(value.as_ref()), ..Record::default() };
        builder.append(&record).unwrap();
    }
    builder.build(Codec::None).unwrap()
}

fn random_batch() -> Bytes {
    let mut rng = Rng::new(1);
    plain(&[Vec::from_iter((0..8_000).map(|_| rng.next() as u8))])
}

fn produce(topic: &str, batch: &Bytes) -> ProduceRequest {
    ProduceRequest { batch: batch.clone(), crc: Some(payload_crc(batch)), ..request(topic, 0, 0) }
}

fn fetch_at(topic: &str, offset: u64, accepted_codecs: &[i32]) -> FetchRequest {
    FetchRequest {
        topic: topic.to_owned(),
        offset,
        leader_only: true,
        stored_batches: true,
        accepted_codecs: accepted_codecs.to_vec(),
        ..FetchRequest::default()
    }
}

/// Returns the batch at an offset as the log stores it.
async fn stored_at(client: &mut Client, topic: &str, offset: u64) -> StoredBatch {
    let fetched = client.fetch(fetch_at(topic, offset, &[ZSTD])).await.unwrap();
    fetched.into_inner().batches.remove(0)
}

/// Stores a batch, and returns the codec that it has in the log.
async fn stored_codec(client: &mut Client, topic: &str, batch: &Bytes) -> Codec {
    let offset = client.produce(produce(topic, batch)).await.unwrap().into_inner().base_offset;
    codec_of(&stored_at(client, topic, offset).await.batch)
}

async fn set(cluster: &Cluster, name: &str, value: &str) {
    let set = [(name.to_owned(), value.to_owned())].into();
    let request = AlterTopicRequest { name: "t".into(), set, ..Default::default() };
    TopicServiceClient::new(cluster.nodes[0].channel().await).alter_topic(request).await.unwrap();
}

/// Stores a batch as a Kafka client. Returns the error code and the offset.
async fn produce_as_kafka(client: &mut kafka::Client, batch: Bytes) -> (i16, i64) {
    let request = kafka::produce("t", batch);
    let response: kafka_api::ProduceResponse =
        client.call(Api::Produce, 9, &request).await.unwrap();
    let stored = &response.responses[0].partition_responses[0];
    (stored.error_code, stored.base_offset)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_readers_that_list_zstd_get_the_batches_that_a_node_has_compressed() {
    let cluster = Cluster::start(2, Limits::default()).await;
    cluster.create("t", TopicConfig::default(), &[&[1]]).await;
    let sent = [plain(&lines(0..100)), plain(&lines(100..200))];
    for (node, batch) in cluster.nodes.iter().zip(&sent) {
        node.client().await.produce(produce("t", batch)).await.unwrap();
    }
    let payloads = |batches: &[StoredBatch]| {
        assert!(batches.iter().all(|stored| stored.crc == payload_crc(&stored.batch)));
        Vec::from_iter(batches.iter().map(|stored| stored.batch.clone()))
    };
    let sent_bytes = sent[0].len() + sent[1].len();
    let mut stored_bytes = 0;
    // The second node has no replica.
    for node in &cluster.nodes {
        let mut client = node.client().await;
        let fetched = client.fetch(fetch_at("t", 0, &[ZSTD])).await.unwrap().into_inner();
        let stored = payloads(&fetched.batches);
        stored_bytes = stored.concat().len();
        assert!(stored.len() == 2 && 3 * stored_bytes < sent_bytes, "{stored_bytes} bytes");
        let fetched = client.fetch(fetch_at("t", 0, &[])).await.unwrap().into_inner();
        assert_eq!(payloads(&fetched.batches), sent);
        let single = FetchRequest { stored_batches: false, ..fetch_at("t", 0, &[]) };
        let records = client.fetch(single).await.unwrap().into_inner().records;
        assert!(records.into_iter().map(|record| record.value.unwrap()).eq(lines(0..200)));

        for decompress in [false, true] {
            for (accepted_codecs, expected) in [(vec![], &sent[..]), (vec![ZSTD], &stored)] {
                let assign = ConsumeAssign {
                    end: start_at(latest()),
                    stored_batches: true,
                    decompress,
                    accepted_codecs,
                    ..assign_from(earliest())
                };
                let (_requests, mut responses) = consume(&mut client, assign).await;
                let mut received = Vec::new();
                let mut credit_bytes = 0;
                while let Some(response) = responses.message().await.unwrap() {
                    if let Some(ToClient::Data(data)) = response.message {
                        received.extend(payloads(&data.batches));
                        credit_bytes += data.credit_used_bytes as usize;
                    }
                }
                assert_eq!(received, expected);
                assert!((sent_bytes..sent_bytes + 100).contains(&credit_bytes), "{credit_bytes}");
            }
        }
    }
    let mut topics = TopicServiceClient::new(cluster.nodes[1].channel().await);
    let request = api::DescribeTopicRequest { name: "t".into(), ..Default::default() };
    let topic = topics.describe_topic(request).await.unwrap().into_inner().topic.unwrap();
    assert_eq!(
        (topic.received_bytes, topic.stored_bytes),
        (sent_bytes as u64, stored_bytes as u64)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_stored_once_across_a_change_of_the_setting() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let mut kafka_client = kafka::Client::connect(cluster.nodes[0].address).await.unwrap();
    let mut end = 0;
    for (first, codec, second) in
        [("producer", Codec::Zstd, "uncompressed"), ("uncompressed", Codec::None, "producer")]
    {
        let mut new_producer = async || {
            let request = InitProducerRequest { topic: "t".into(), ..Default::default() };
            client.init_producer(request).await.unwrap().into_inner().producer_id
        };
        let producer_id = new_producer().await;
        let kafka_id = new_producer().await as i64;
        let producer = Some(ProducerSequence { producer_id, ..Default::default() });
        let numbered = ProduceRequest { producer, ..produce("t", &plain(&lines(0..100))) };
        let document = plain(&[lines(0..100).concat()]);
        let with_id = ProduceRequest { message_id: first.into(), ..produce("t", &document) };
        let of_kafka = kafka::batch(&lines(0..100), Some((kafka_id, 0)));
        for (setting, is_retry) in [(first, false), (second, true)] {
            set(&cluster, "compression.type", setting).await;
            for (request, offset) in [(&numbered, end), (&with_id, end + 100)] {
                let stored = client.produce(request.clone()).await.unwrap().into_inner();
                assert_eq!((stored.base_offset, stored.is_duplicate), (offset, is_retry));
            }
            let stored = produce_as_kafka(&mut kafka_client, of_kafka.clone()).await;
            assert_eq!(stored, (0, end as i64 + 101));
        }
        for offset in [end, end + 100, end + 101] {
            assert_eq!(codec_of(&stored_at(&mut client, "t", offset).await.batch), codec);
        }
        let other = ProduceRequest { producer, ..produce("t", &plain(&lines(1..101))) };
        assert_eq!(reason(client.produce(other).await), ErrorReason::SequenceReused);
        end += 201;
        assert_eq!(cluster.high_watermark("t", 0).await, end);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limit_on_a_batch_counts_what_the_client_has_sent() {
    let cluster = Cluster::single_node().await;
    let config = TopicConfig { batch_bytes_max: Some(20_000), ..TopicConfig::default() };
    cluster.create("t", config, &[&[1]]).await;
    let mut client = cluster.nodes[0].client().await;
    let refused = client.produce(produce("t", &plain(&lines(0..300)))).await;
    assert_eq!(reason(refused), ErrorReason::BatchTooLarge);
    let mut kafka_client = kafka::Client::connect(cluster.nodes[0].address).await.unwrap();
    for (records, code) in [(300, MESSAGE_TOO_LARGE), (100, 0)] {
        let batch = kafka::batch(&lines(0..records), None);
        assert_eq!(produce_as_kafka(&mut kafka_client, batch).await.0, code);
    }
    assert_eq!(cluster.high_watermark("t", 0).await, 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_batches_random_bytes_and_consumed_topics_stay_plain() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let consumed = TopicConfig { is_kept_until_consumed: true, ..TopicConfig::default() };
    cluster.create("jobs", consumed, &[&[1]]).await;
    let mut client = cluster.nodes[0].client().await;
    let text = plain(&lines(0..100));
    assert_eq!(stored_codec(&mut client, "jobs", &text).await, Codec::None);
    assert_eq!(stored_codec(&mut client, "t", &plain(&lines(0..30))).await, Codec::None);
    for _ in 0..8 {
        assert_eq!(stored_codec(&mut client, "t", &random_batch()).await, Codec::None);
    }
    // The node has given up on this topic, and notices a change of its values by a sample.
    let mut skipped = 0;
    while stored_codec(&mut client, "t", &text).await == Codec::None {
        skipped += 1;
        assert!(skipped < 61, "the node does not try again");
    }
    assert!(skipped > 0, "the node still tries each batch");
    assert_eq!(stored_codec(&mut client, "t", &text).await, Codec::Zstd);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sizes_in_a_fetch_count_the_batches_as_they_were_received() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let batch = plain(&lines(0..100));
    for _ in 0..10 {
        client.produce(produce("t", &batch)).await.unwrap();
    }
    for codecs in [&[][..], &[ZSTD]] {
        let request =
            FetchRequest { max_bytes: 3 * batch.len() as u32, ..fetch_at("t", 0, codecs) };
        let fetched = client.fetch(request).await.unwrap().into_inner();
        assert_eq!((fetched.batches.len(), fetched.next_offset), (3, 300));
    }

    // If the stored bytes counted for `min_bytes`, this fetch would wait until its end.
    let mut kafka_client = kafka::Client::connect(cluster.nodes[0].address).await.unwrap();
    let partitions =
        vec![kafka_api::FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
    let request = kafka_api::FetchRequest {
        max_wait_ms: 30_000,
        min_bytes: 9 * batch.len() as i32,
        max_bytes: 1 << 20,
        topics: vec![kafka_api::FetchTopic { topic: "t".into(), partitions, ..Default::default() }],
        ..Default::default()
    };
    let fetching = kafka_client.call(Api::Fetch, 12, &request);
    let fetched = tokio::time::timeout(std::time::Duration::from_secs(20), fetching).await;
    let fetched: kafka_api::FetchResponse = fetched.expect("the fetch has enough bytes").unwrap();
    let records = fetched.responses[0].partitions[0].records.clone().unwrap();
    assert!(records.len() >= request.min_bytes as usize, "{} bytes", records.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_that_exceeds_a_message_without_compression_is_split_for_its_reader() {
    let cluster = Cluster::single_node().await;
    let config = TopicConfig { batch_bytes_max: Some(8 << 20), ..TopicConfig::default() };
    cluster.create("t", config, &[&[1]]).await;
    let mut client = cluster.nodes[0].client().await;
    let batch = plain(&vec![lines(0..10_000).concat(); 5]);
    assert_eq!(stored_codec(&mut client, "t", &batch).await, Codec::Zstd);
    assert!(plain_bytes(&stored_at(&mut client, "t", 0).await.batch) > 4 << 20);
    let mut received = Vec::new();
    let mut offset = 0;
    while offset < 5 {
        let fetched = client.fetch(fetch_at("t", offset, &[])).await.unwrap().into_inner();
        received.extend(fetched.batches.into_iter().map(|stored| stored.batch));
        offset = fetched.next_offset;
    }
    assert!(received.concat() == batch, "the records differ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_and_transactions_work_with_compressed_batches() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let mut client = cluster.nodes[0].client().await;
    let batch = produce("t", &plain(&lines(0..100)));
    let since = |offset| ProduceRequest {
        unchanged_since: Some(Position {
            offsets: [(0, offset)].into(),
            key: Some(Bytes::from_static(b"k")),
            ..Default::default()
        }),
        ..batch.clone()
    };
    client.produce(ProduceRequest { if_absent: true, ..batch.clone() }).await.unwrap();
    let again = client.produce(ProduceRequest { if_absent: true, ..batch.clone() }).await;
    assert_eq!(reason(again), ErrorReason::ConditionFailed);
    assert_eq!(reason(client.produce(since(99)).await), ErrorReason::ConditionFailed);
    client.produce(since(100)).await.unwrap();

    let mut transactions = TransactionServiceClient::new(cluster.nodes[0].channel().await);
    let write = api::WriteRequest { records: vec![batch.clone(), batch], ..Default::default() };
    transactions.write(write).await.unwrap();
    wait_for("the commit", async || {
        let fetched = client.fetch(fetch_at("t", 0, &[ZSTD])).await.unwrap().into_inner();
        fetched.batches.iter().map(|stored| codec_of(&stored.batch)).eq([Codec::Zstd; 4])
    })
    .await;
}

/// franz-go uses snappy by default.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kafka_batch_with_snappy_is_stored_with_zstd_and_fetched_with_snappy() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let batch = plain(&lines(0..100));
    let mut scratch = Scratch::default();
    let verified = verify(&batch, None, &BatchLimits::STORED, &mut scratch).unwrap();
    let place = Place { base_offset: 0, leader_epoch: 0, append_time_ms: 1_700_000_000_000 };
    let mut sent = BytesMut::new();
    to_kafka(
        &verified,
        place,
        Format { codec: SNAPPY, ..Format::default() },
        0,
        usize::MAX,
        &mut sent,
    );
    let mut kafka_client = kafka::Client::connect(cluster.nodes[0].address).await.unwrap();
    assert_eq!(produce_as_kafka(&mut kafka_client, sent.clone().freeze()).await, (0, 0));

    let mut client = cluster.nodes[0].client().await;
    assert_eq!(codec_of(&stored_at(&mut client, "t", 0).await.batch), Codec::Zstd);
    let stored = client.fetch(fetch_at("t", 0, &[])).await.unwrap().into_inner().batches.remove(0);
    assert_eq!((codec_of(&stored.batch), payload_crc(&stored.batch)), (Codec::None, stored.crc));
    let fetched = kafka::fetch(&mut kafka_client, "t", 0).await.unwrap().records.unwrap();
    // Only the leader epoch in the header differs.
    assert_eq!(fetched[16..], sent[16..]);
}
