//! Consumer groups with the client library and with the commands.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu::batch;
use quipu::client::{
    Client, Commit, GroupConsumer, GroupConsumerConfig, GroupEvent, OffsetSpec, Output,
    ProducerConfig, TransformConfig,
};
use quipu::proto::v1::{CreateGroupRequest, CreateTopicRequest};
use quipu_testing::{TIMEOUT, wait_for};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::cluster::Cluster;

const GROUP: &str = "billing";
const SOURCE: &str = "orders";
const OUTPUT: &str = "invoices";
const PARTITIONS: u32 = 4;
/// A session timeout that is longer than a test.
const LONG_SESSION_MS: u32 = 30_000;

/// Creates topics and the group.
async fn create(client: &Client, topics: &[&str], session_timeout_ms: u32) {
    for name in topics {
        let topic = CreateTopicRequest {
            name: (*name).to_owned(),
            partition_count: PARTITIONS,
            replication_factor: 1,
            ..Default::default()
        };
        client.create_topic(topic).await.unwrap();
    }
    let group = CreateGroupRequest {
        name: GROUP.to_owned(),
        topics: vec![SOURCE.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        session_timeout_ms,
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
}

/// Sends numbered records to every partition.
async fn send(client: &Client, numbers: std::ops::Range<u64>) {
    let producer = client.producer(ProducerConfig::new(SOURCE)).await.unwrap();
    for number in numbers {
        let value = number.to_string();
        let record = batch::Record { value: Some(value.as_bytes()), ..Default::default() };
        for partition in 0..PARTITIONS {
            drop(producer.send_to(partition, &record).await.unwrap());
        }
    }
    producer.close(Duration::MAX).await.unwrap();
}

/// The number of deliveries of each record, by partition and offset.
type Deliveries = Arc<Mutex<BTreeMap<(u32, u64), u32>>>;

fn all_delivered(seen: &Deliveries, records: u64) -> bool {
    seen.lock().unwrap().len() as u64 == records * u64::from(PARTITIONS)
}

/// Reads records until `stop` changes, and closes the consumer.
fn read(
    mut consumer: GroupConsumer,
    seen: Deliveries,
    mut stop: tokio::sync::watch::Receiver<bool>,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        while !*stop.borrow() {
            let event = tokio::select! {
                event = consumer.next() => event.unwrap(),
                _ = stop.changed() => break,
            };
            if let GroupEvent::Record(record) = event {
                let position = (record.partition, record.offset);
                *seen.lock().unwrap().entry(position).or_default() += 1;
            }
        }
        consumer.mark_processed();
        consumer.close().await.unwrap();
    })
}

fn member(client: &Client) -> GroupConsumer {
    let commit = Commit::Auto(Duration::from_millis(200));
    client.group_consumer(GroupConsumerConfig { commit, ..GroupConsumerConfig::new(GROUP) })
}

async fn wait_for_members(client: &Client, members: usize) {
    let has_all = async || {
        let group = client.describe_group(GROUP).await.unwrap();
        let is_shared = group.members.iter().all(|member| member.partition_count > 0);
        let is_stable = group.partitions.iter().all(|partition| {
            !partition.member_id.is_empty() && partition.target_member_id.is_empty()
        });
        (group.members.len() == members && is_shared && is_stable).then_some(())
    };
    wait_for(&format!("{members} members with partitions"), has_all).await;
}

#[apply(simulated)]
async fn members_hand_over_partitions_without_repeating_records() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create(&client, &[SOURCE], LONG_SESSION_MS).await;
    send(&client, 0..50).await;
    let seen = Deliveries::default();
    let (stop_first, stops_first) = tokio::sync::watch::channel(false);
    let (stop_second, stops_second) = tokio::sync::watch::channel(false);
    let first = read(member(&client), seen.clone(), stops_first);
    wait_for("the first half", async || all_delivered(&seen, 50)).await;
    let second = read(member(&client), seen.clone(), stops_second);
    let sender = client.clone();
    let sending = tokio::spawn(async move { send(&sender, 50..300).await });
    wait_for_members(&client, 2).await;
    sending.await.unwrap();
    stop_first.send_replace(true);
    timeout(TIMEOUT, first).await.unwrap().unwrap();
    wait_for_members(&client, 1).await;
    send(&client, 300..350).await;
    wait_for("all records", async || all_delivered(&seen, 350)).await;
    stop_second.send_replace(true);
    timeout(TIMEOUT, second).await.unwrap().unwrap();
    let repeated = seen.lock().unwrap().values().filter(|times| **times > 1).count();
    assert_eq!(repeated, 0, "records were repeated");
    let offsets = client.fetch_offsets(GROUP, Vec::new()).await.unwrap();
    assert!(offsets.iter().all(|at| at.next_offset == 350 && at.lag() == 0), "{offsets:?}");
}

#[apply(simulated)]
async fn a_transformation_stores_more_outputs_than_fit_into_a_batch() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create(&client, &[SOURCE, OUTPUT], LONG_SESSION_MS).await;
    send(&client, 0..2).await;
    let config = TransformConfig { batch_bytes: usize::MAX, ..TransformConfig::new(GROUP, OUTPUT) };
    let mut transform = client.transform(config).await.unwrap();
    let value = Some(vec![7; 1_000_000].into());
    let large = Output { key: Some("one partition".into()), value, ..Output::default() };
    let mut records = 0;
    while records < 2 {
        records += transform.step(|_| vec![large.clone(); 3]).await.unwrap();
    }
    // A write waits only one second until the partitions have its outcome.
    let stored = wait_for("the outputs", async || {
        let ends = client.list_offsets(OUTPUT, Vec::new(), OffsetSpec::Latest).await.unwrap();
        Some(ends.iter().map(|end| end.offset).sum::<u64>()).filter(|sum| *sum >= 3 * records)
    })
    .await;
    assert_eq!(stored, 3 * records);
}

#[apply(simulated)]
async fn a_transformation_places_keys_in_added_partitions() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create(&client, &[SOURCE, OUTPUT], LONG_SESSION_MS).await;
    let mut transform = client.transform(TransformConfig::new(GROUP, OUTPUT)).await.unwrap();
    client.add_partitions(OUTPUT, PARTITIONS + 1).await.unwrap();
    // The client caches the partitions of a topic for a moment.
    tokio::time::sleep(Duration::from_secs(1)).await;
    send(&client, 0..1).await;
    let keyed = |key: u32| Output { key: Some(key.to_string().into()), ..Output::default() };
    while transform.step(|_| (0..100).map(keyed).collect()).await.unwrap() == 0 {}
    wait_for("outputs in the added partition", async || {
        let ends = client.list_offsets(OUTPUT, vec![PARTITIONS], OffsetSpec::Latest).await.unwrap();
        ends[0].offset > 0
    })
    .await;
}
