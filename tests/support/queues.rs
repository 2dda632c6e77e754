//! A topic with a queue, and short forms of their calls.

use std::time::{Duration, SystemTime};

use quipu::batch;
use quipu::client::{Client, GroupStart, OffsetSpec, ProducerConfig, deliver_at};
use quipu::proto::v1::{
    AckRequest, AlterGroupRequest, CreateGroupRequest, CreateTopicRequest, Delivery, GroupMode,
    NackRequest, OwnTopic, ReceiveRequest,
};

use crate::wait_for;

pub const TOPIC: &str = "orders";
pub const QUEUE: &str = "billing";

pub async fn create_topic(client: &Client, partition_count: u32, replication_factor: u32) {
    let name = TOPIC.to_owned();
    let topic =
        CreateTopicRequest { name, partition_count, replication_factor, ..Default::default() };
    client.create_topic(topic).await.unwrap();
}

pub async fn create_group(client: &Client, name: &str, mode: GroupMode) {
    let group = CreateGroupRequest {
        name: name.to_owned(),
        mode: mode.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
}

/// Sends numbered records, one after the other.
pub async fn send(client: &Client, numbers: std::ops::Range<u64>) {
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    for number in numbers {
        let value = number.to_string();
        let key = Some(value.as_bytes());
        let record = batch::Record { key, value: key, ..Default::default() };
        drop(producer.send(&record).await.unwrap());
    }
    producer.close(Duration::MAX).await.unwrap();
}

/// Waits until there are records, and receives some.
pub async fn receive(client: &Client, max_records: u32, lease_ms: u64) -> Vec<Delivery> {
    let group = QUEUE.to_owned();
    let request = ReceiveRequest { group, max_records, lease_ms, ..ReceiveRequest::default() };
    wait_for("records", async || {
        let deliveries = client.call(request.clone()).await.unwrap().deliveries;
        (!deliveries.is_empty()).then_some(deliveries)
    })
    .await
}

/// Returns the numbers of records that are unread, leased and waiting for a retry.
pub async fn open(client: &Client) -> (u64, u64, u64) {
    let offsets = client.fetch_offsets(QUEUE, vec![]).await.unwrap();
    let mut sum = (0, 0, 0);
    for offset in offsets {
        assert!(offset.error.is_none(), "{offset:?}");
        let leased = offset.leased.unwrap();
        let retrying = offset.retrying.unwrap();
        sum = (sum.0 + offset.lag() - leased - retrying, sum.1 + leased, sum.2 + retrying);
    }
    sum
}

/// Makes the next record a dead letter.
pub async fn reject_one(client: &Client) {
    let job = receive(client, 1, 60_000).await.remove(0);
    let receipts = vec![job.receipt];
    let error = "rejected".to_owned();
    let nack = NackRequest { receipts, dead_letter: true, error, ..NackRequest::default() };
    client.call(nack).await.unwrap();
}

/// Stores a record with a key and a delay.
pub async fn send_one(client: &Client, topic: &str, key: &str, value: &str, delay: Duration) {
    let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
    let (name, time) = deliver_at(SystemTime::now() + delay);
    let headers = [(name, Some(time.as_bytes()))];
    let record = batch::Record {
        key: Some(key.as_bytes()),
        value: Some(value.as_bytes()),
        headers: if delay.is_zero() { &[] } else { &headers },
        event_time_ms: None,
    };
    producer.send(&record).await.unwrap().await.unwrap();
}

/// Receives a record if there is one now.
pub async fn receive_now(client: &Client, group: &str) -> Option<Delivery> {
    let group = group.to_owned();
    let request = ReceiveRequest { group, wait_ms: Some(0), ..ReceiveRequest::default() };
    client.call(request).await.unwrap().deliveries.pop()
}

/// Waits for a record.
pub async fn next(client: &Client, group: &str) -> Delivery {
    wait_for("a record", async || receive_now(client, group).await).await
}

pub fn value(delivery: &Delivery) -> &str {
    let value = delivery.record.as_ref().and_then(|record| record.value.as_deref());
    std::str::from_utf8(value.unwrap()).unwrap()
}

pub async fn ack(client: &Client, delivery: &Delivery) {
    let receipts = vec![delivery.receipt.clone()];
    assert_eq!(client.call(AckRequest { receipts }).await.unwrap().lost, [""; 0]);
}

/// Creates a group that is no queue.
pub async fn create_group_of(client: &Client, name: &str, topics: &[&str]) {
    let group = CreateGroupRequest {
        name: name.to_owned(),
        topics: topics.iter().map(|topic| (*topic).to_owned()).collect(),
        start: Some(GroupStart::At(OffsetSpec::Earliest).into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
}

/// Returns the request for a queue that owns a new topic with one partition.
pub fn with_own_topic(name: &str) -> CreateGroupRequest {
    CreateGroupRequest {
        name: name.to_owned(),
        mode: GroupMode::Queue.into(),
        own_topic: Some(OwnTopic { partition_count: 1, ..OwnTopic::default() }),
        ..CreateGroupRequest::default()
    }
}

/// Lets a queue that an AMQP client has declared change its subscriptions.
pub async fn make_open(client: &Client, queue: &str) {
    let request = AlterGroupRequest {
        group: queue.to_owned(),
        returned_first: Some(false),
        ..Default::default()
    };
    client.alter_group(request).await.unwrap();
}
