//! Records above the usual message limit of the gRPC libraries, in a topic that allows them.

use bytes::Bytes;
use quipu::batch::Record;
use quipu::client::{Client, ConsumerConfig, Event, NewTopic, OffsetSpec, ProducerConfig};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::ProduceResponse;
use quipu::proto::error::reason_of;
use quipu::proto::v1::{ErrorReason, FetchRequest};
use quipu_testing::kafka::{Client as KafkaClient, batch_of, fetch, produce, settle};
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::channel;
use quipu_testing::{leader, wait_for};
use tonic::Request;

use crate::cluster::Cluster;

const TOPIC: &str = "large";
const LARGE: usize = 15 << 20;
/// Together, these are a batch above the limit of the libraries.
const SMALL: usize = 1_000;
const SMALL_COUNT: usize = 6_000;

/// Returns bytes that cannot be compressed.
fn noise(len: usize) -> Vec<u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(7), next).map(|state| (state >> 33) as u8).take(len).collect()
}

/// Connects to the current leader. The large batches can cause an election.
async fn connect(cluster: &Cluster, admin: &Client) -> KafkaClient {
    let leader = leader(admin, TOPIC, 0).await;
    KafkaClient::connect(cluster.nodes[leader as usize - 1].address()).await.unwrap()
}

/// Stores a batch of a Kafka client, and returns the error code. The batch needs a producer id,
/// because it can be repeated.
async fn store(cluster: &Cluster, admin: &Client, batch: Bytes) -> i16 {
    let request = produce(TOPIC, batch);
    settle(async || {
        let mut kafka = connect(cluster, admin).await;
        let stored: ProduceResponse = kafka.call(Api::Produce, 9, &request).await.unwrap();
        stored.responses[0].partition_responses[0].error_code
    })
    .await
}

#[apply(simulated)]
async fn records_of_a_topic_with_higher_limits_reach_every_client() {
    let cluster = Cluster::start(3).await;
    let address = cluster.nodes[0].address();
    let admin = cluster.client();
    let topic = NewTopic::new(TOPIC).partitions(1).config("max.message.bytes", "16MiB");
    admin.create_topic(topic).await.unwrap();
    let large = noise(LARGE);
    let large = || Record { value: Some(&large), ..Record::default() };

    // One record of a Kafka client, then one of a gRPC client, then many small ones in a batch.
    let small = noise(SMALL);
    let small = || Record { value: Some(&small), ..Record::default() };
    assert_eq!(store(&cluster, &admin, batch_of([large()], Some((7, 0)))).await, 0);
    let producer = admin.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    producer.send(&large()).await.unwrap().await.unwrap();
    let many = batch_of((0..SMALL_COUNT).map(|_| small()), Some((8, 0)));
    assert_eq!(store(&cluster, &admin, many).await, 0);

    let data = wait_for("a response of the leader", async || {
        let data = fetch(&mut connect(&cluster, &admin).await, TOPIC, 0).await.unwrap();
        (data.error_code == 0).then_some(data)
    })
    .await;
    assert!(data.records.unwrap().len() > LARGE);
    let mut consumer = admin.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    for offset in 0..2 + SMALL_COUNT {
        let Event::Record(record) = consumer.next().await.unwrap() else { panic!("a gap") };
        let expected = if offset < 2 { LARGE } else { SMALL };
        assert_eq!((record.offset as usize, record.value.unwrap().len()), (offset, expected));
    }

    // The first node answers from its own replica, which can lag.
    let node = cluster.nodes[0].engine();
    let log = node.state().topic_named(TOPIC).unwrap().log_id(0);
    let end = 2 + SMALL_COUNT as u64;
    let has_all = async || (node.replica(log)?.status().high_watermark == end).then_some(());
    wait_for("all records on the first node", has_all).await;

    // A generated client accepts 4 MiB, unless it says something else.
    let generated = LogServiceClient::new(channel(address));
    let request = |offset| FetchRequest { topic: TOPIC.into(), offset, ..FetchRequest::default() };
    let refused = generated.clone().fetch(request(1)).await.unwrap_err();
    assert_eq!(reason_of(&refused), Some(ErrorReason::MessageTooLarge));
    assert!(refused.message().contains("offset 1 "), "{refused}");
    let mut next = 2;
    while next < end {
        let found = generated.clone().fetch(request(next)).await.unwrap().into_inner();
        assert!(found.next_offset > next && found.records[0].offset == next);
        next = found.next_offset;
    }
    let mut accepted = Request::new(request(0));
    accepted.metadata_mut().insert("quipu-accepted-bytes", (20 << 20).into());
    let mut generated = generated.max_decoding_message_size(20 << 20);
    let found = generated.fetch(accepted).await.unwrap().into_inner();
    assert_eq!(found.next_offset, 1);
}
