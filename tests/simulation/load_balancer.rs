//! Clients that reach a cluster only through a load balancer, whose address all nodes advertise.

use std::time::Duration;

use prost::Message as _;
use quipu::client::{
    ConsumerConfig, Event, GroupConsumerConfig, GroupEvent, NewTopic, OffsetSpec, ProducerConfig,
    ProducerRecord,
};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::MetadataResponse;
use quipu::proto::v1::{
    CreateGroupRequest, CreateLinkRequest, LogRecord, ProduceRequest, RecordBatch,
};
use quipu_testing::kafka::{Client as KafkaClient, metadata_of};
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::{channel, origin_access};
use quipu_testing::{TIMEOUT, wait_for};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::links::{LINK, wait_for_link};
use quipu::client::{Client, ClientConfig};
use quipu_testing::tls::client_config;

const TOPIC: &str = "orders";
const PARTITIONS: u32 = 6;

fn connect(address: &str) -> Client {
    let config = ClientConfig { timeout: Duration::from_secs(30), ..client_config([address]) };
    Client::new(config).unwrap()
}

/// Starts three nodes that advertise the address of a load balancer. Returns the address.
pub async fn start() -> (Cluster, String) {
    let mut cluster = Cluster::new(3);
    let address = cluster.add_load_balancer().await;
    cluster.start_all().await;
    (cluster, address)
}

/// Stores a record in each partition, with a new connection.
async fn produce(address: &str) {
    let config = ProducerConfig::new(TOPIC);
    let config = ProducerConfig { delivery_timeout: Duration::from_secs(30), ..config };
    let producer = connect(address).producer(config).await.unwrap();
    for partition in 0..PARTITIONS {
        let record = ProducerRecord { value: Some(b"rust"), ..ProducerRecord::default() };
        producer.send_to(partition, &record).await.unwrap().await.unwrap();
    }
    producer.close(Duration::MAX).await.unwrap();
}

/// Stores a record in each partition, as a generated client does.
async fn produce_generated(address: &str) {
    let mut client = LogServiceClient::new(channel(address));
    for partition in 0..PARTITIONS {
        let record = LogRecord { value: Some("generated".into()), ..LogRecord::default() };
        let batch = RecordBatch { records: vec![record], ..RecordBatch::default() };
        let batch = batch.encode_to_vec().into();
        let partition = Some(partition);
        let topic = TOPIC.to_owned();
        let request = ProduceRequest { topic, partition, batch, ..ProduceRequest::default() };
        // A change of the leader has an unknown outcome.
        let store = async || client.produce(request.clone()).await.ok();
        wait_for("the record", store).await;
    }
}

async fn read(address: &str, count: u32) {
    let mut consumer = connect(address).consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    for _ in 0..count {
        let event = timeout(TIMEOUT, consumer.next()).await.unwrap().unwrap();
        assert!(matches!(event, Event::Record(_)), "{event:?}");
    }
}

async fn read_as_member(address: &str, count: u32) {
    let mut member = connect(address).group_consumer(GroupConsumerConfig::new("billing"));
    let mut read = 0;
    while read < count {
        let event = timeout(TIMEOUT, member.next()).await.unwrap().unwrap();
        read += u32::from(matches!(event, GroupEvent::Record(_)));
    }
    member.mark_processed();
    member.close().await.unwrap();
}

#[apply(simulated)]
async fn an_address_of_all_nodes_is_enough_for_every_client() {
    let (mut cluster, address) = start().await;
    let client = connect(&address);
    client.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await.unwrap();
    let group = CreateGroupRequest {
        name: "billing".into(),
        topics: vec![TOPIC.into()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    // Some Kafka clients lose records for nodes that share an address.
    let mut kafka = KafkaClient::connect(address.parse().unwrap()).await.unwrap();
    let found = wait_for("the topic", async || {
        let found: MetadataResponse =
            kafka.call(Api::Metadata, 12, &metadata_of(TOPIC)).await.unwrap();
        (found.topics.first()?.error_code == 0).then_some(found)
    });
    assert_eq!(found.await.brokers.len(), 1);
    // Each node gets some connections.
    for _ in 0..3 {
        produce(&address).await;
        produce_generated(&address).await;
    }
    let records = 6 * PARTITIONS;
    read(&address, records).await;
    read_as_member(&address, records).await;

    let mut mirror = Cluster::start(1).await;
    let mirroring = connect(&mirror.nodes[0].address().to_string());
    let link = CreateLinkRequest {
        name: LINK.to_owned(),
        servers: vec![address.clone()],
        topics: vec![TOPIC.to_owned()],
        access: origin_access(),
        ..CreateLinkRequest::default()
    };
    mirroring.create_link(link).await.unwrap();
    wait_for_link(&mirroring, "not copied", |link| {
        link.partitions.iter().map(|copy| copy.end_offset).sum::<u64>() >= u64::from(records)
    })
    .await;
    mirror.nodes[0].stop().await;

    cluster.nodes[0].stop().await;
    produce(&address).await;
    read(&address, records + PARTITIONS).await;
    for node in &mut cluster.nodes[1..3] {
        node.stop().await;
    }
}
