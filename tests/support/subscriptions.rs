//! Numbered records for filters, and short forms of the calls for subscriptions.

use std::ops::Range;

use quipu::client::{Client, OffsetSpec, ProducerConfig, ProducerRecord};
use quipu::proto::v1::{self as api, Delivery, GroupMode};
use serde_json::Value;

use crate::queues::{TOPIC, ack, receive_now, value};
use crate::wait_for;

pub const EU: &str = "region = 'eu'";
pub const KEYS: u64 = 7;

/// Sends numbered records. Each third one, from 0 on, matches [`EU`].
pub async fn send(client: &Client, topic: &str, numbers: Range<u64>) {
    send_with(client, topic, numbers, ("other", b"")).await;
}

pub async fn send_with(client: &Client, topic: &str, numbers: Range<u64>, header: (&str, &[u8])) {
    let producer = client.producer(ProducerConfig::new(topic)).await.unwrap();
    let mut deliveries = Vec::new();
    for n in numbers {
        let key = (n % KEYS).to_string();
        let value = format!(r#"{{"n": {n}}}"#);
        let region = if n % 3 == 0 { &b"eu"[..] } else { b"us" };
        let headers = &[("region", Some(region)), (header.0, Some(header.1))];
        let record = ProducerRecord {
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            headers,
            event_time_ms: None,
        };
        deliveries.push(producer.send(&record).await.unwrap());
    }
    for delivery in deliveries {
        delivery.await.unwrap();
    }
}

pub fn number_in(value: &[u8]) -> u64 {
    serde_json::from_slice::<Value>(value).unwrap()["n"].as_u64().unwrap()
}

pub fn number(delivery: &Delivery) -> u64 {
    number_in(value(delivery).as_bytes())
}

pub fn group(name: &str, mode: GroupMode, filter: &str) -> api::CreateGroupRequest {
    api::CreateGroupRequest {
        name: name.to_owned(),
        mode: mode.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        filter: filter.to_owned(),
        ..Default::default()
    }
}

pub fn subscription(group: &str, topic: &str, filter: &str) -> api::SubscribeRequest {
    api::SubscribeRequest {
        group: group.to_owned(),
        topic: topic.to_owned(),
        filter: filter.to_owned(),
        start: Some(OffsetSpec::Latest.into()),
        ..Default::default()
    }
}

/// Returns a sum over the partitions of a group, if all of them answer.
pub async fn total(
    client: &Client,
    group: &str,
    count: fn(&api::GroupOffset) -> u64,
) -> Option<u64> {
    let offsets = client.fetch_offsets(group, Vec::new()).await.ok()?;
    offsets.iter().map(|offset| offset.error.is_none().then(|| count(offset))).sum()
}

pub async fn wait_for_lag(client: &Client, group: &str, lag: u64) {
    wait_for(&format!("the lag {lag} of {group}"), async || {
        let found = total(client, group, api::GroupOffset::lag).await;
        if found == Some(lag) { Ok(()) } else { Err(found) }
    })
    .await;
}

/// Finishes records until the queue has no lag. Returns their numbers.
pub async fn drain(client: &Client, queue: &str) -> Vec<u64> {
    let mut numbers = Vec::new();
    wait_for("an empty queue", async || {
        while let Some(delivery) = receive_now(client, queue).await {
            numbers.push(number(&delivery));
            ack(client, &delivery).await;
        }
        total(client, queue, api::GroupOffset::lag).await == Some(0)
    })
    .await;
    numbers
}
