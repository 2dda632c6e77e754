//! Reads by key and by event time, batches for projections, and records at which groups fail.
//! `random/keys.rs` compares reads by key with scans.

use std::time::Duration;

use quipu::client::{
    Append, Client, Condition, ConsumerConfig, Error, Event, GroupConsumerConfig, GroupStart,
    OffsetSpec, ProducerRecord,
};
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{self as api, FetchRequest, FindProblemsRequest, ListOffsetsRequest};
use quipu::types::now_ms;
use quipu_testing::load::TOPIC;
use quipu_testing::queues::create_group_of;
use quipu_testing::transactions::records;
use quipu_testing::{http1, noise};
use tokio::time::sleep;

use crate::cluster::Cluster;

const HOUR_MS: i64 = 3_600_000;

async fn start(partitions: u32) -> (Cluster, Client) {
    let cluster = Cluster::start(3).await;
    cluster.create_topic(partitions, 3).await;
    let client = cluster.client();
    (cluster, client)
}

async fn store(client: &Client, key: &str, value: Option<&str>, event_time_ms: Option<i64>) {
    let record = ProducerRecord {
        key: Some(key.as_bytes()),
        value: value.map(str::as_bytes),
        event_time_ms,
        ..ProducerRecord::default()
    };
    client.append(Append::new(TOPIC, &[record])).await.unwrap();
}

#[apply(simulated)]
async fn a_key_is_scanned_for_once_and_each_key_profits() {
    let (_cluster, client) = start(1).await;
    for number in 0..40 {
        store(&client, &format!("order-{}", number % 20), Some(&noise(2_000)), None).await;
    }
    let fetch = async |key: &'static str| {
        let key = Some(key.into());
        let request =
            FetchRequest { topic: TOPIC.into(), key, leader_only: true, ..Default::default() };
        let found = client.call(request).await.unwrap();
        let offsets = Vec::from_iter(found.records.iter().map(|record| record.offset));
        (offsets, found.next_offset, found.scanned_bytes / 2_000)
    };
    assert_eq!(fetch("order-3").await, (vec![3, 23], 40, 38));
    assert_eq!(fetch("order-7").await, (vec![7, 27], 40, 0));
    assert_eq!(fetch("nobody").await, (vec![], 40, 0));
}

#[apply(simulated)]
async fn the_latest_record_has_the_position_for_the_next_one() {
    let (cluster, client) = start(4).await;
    let latest = async || client.latest(TOPIC, "alice", true).await.unwrap();
    let record =
        [ProducerRecord { key: Some(b"alice"), value: Some(b"cup"), ..Default::default() }];
    let append = async |position| {
        let condition = Some(Condition::UnchangedSince(&position));
        client.append(Append { condition, ..Append::new(TOPIC, &record) }).await
    };
    let absent = latest().await;
    assert_eq!((absent.record, absent.position.offsets.len()), (None, 1));
    append(absent.position.clone()).await.unwrap();
    assert!(matches!(append(absent.position).await, Err(Error::ConditionFailed(_))));
    store(&client, "alice", Some("pot"), None).await;
    store(&client, "bob", Some("plate"), None).await;
    assert_eq!(latest().await.record.unwrap().value.unwrap(), "pot");
    let path = format!("/topics/{TOPIC}?key=alice&last=1");
    let body = http1::get(cluster.nodes[1].address(), &path).await.body;
    let has_only_last = body.contains("pot") && !body.contains("cup") && !body.contains("plate");
    assert!(has_only_last && body.contains(".key-616c696365"), "{body}");
    store(&client, "alice", None, None).await;
    assert_eq!(latest().await.record, None);
}

#[apply(simulated)]
async fn the_clocks_are_compared_in_each_partition() {
    let (_cluster, client) = start(10).await;
    for partition in 0..10 {
        let event_time_ms = (partition == 9).then(|| now_ms() - HOUR_MS);
        let records = [ProducerRecord { event_time_ms, ..ProducerRecord::default() }];
        let append = Append { partition: Some(partition), ..Append::new(TOPIC, &records) };
        client.append(append).await.unwrap();
    }
    let spec = Some(OffsetSpec::TimeMs(now_ms() - 2 * HOUR_MS).into());
    let request = ListOffsetsRequest { topic: TOPIC.into(), spec, ..Default::default() };
    assert!(client.call(request).await.unwrap().warning.contains("name the clock"));
}

#[apply(simulated)]
async fn event_times_select_records_and_an_unnamed_clock_is_questioned() {
    let (cluster, client) = start(1).await;
    let now_ms = now_ms();
    let ago = |hours: i64| now_ms - hours * HOUR_MS;
    for hours in [70, 50, 10, 60, 2, 1] {
        store(&client, "key", Some("copied"), Some(ago(hours))).await;
    }
    let look_up = async |spec| {
        let spec = Some(api::OffsetSpec { spec: Some(spec), ..Default::default() });
        let request = ListOffsetsRequest { topic: TOPIC.into(), spec, ..Default::default() };
        let found = client.call(request).await.unwrap();
        (found.offsets[0].offset, !found.warning.is_empty())
    };
    // The second round uses the ranges that the first one has noted.
    for _ in 0..2 {
        for (hours, first, end) in [(80, 0, 0), (55, 1, 4), (3, 4, 4), (0, 6, 6)] {
            assert_eq!(look_up(Spec::EventTimeMs(ago(hours))).await, (first, false));
            assert_eq!(look_up(Spec::EndEventTimeMs(ago(hours))).await, (end, false));
        }
    }
    assert_eq!(look_up(Spec::TimeMs(ago(3))).await, (0, true));
    assert_eq!(look_up(Spec::AppendTimeMs(ago(3))).await, (0, false));
    let mut consumer = client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::TimeMs(ago(3))));
    consumer.start().await.unwrap().for_each(drop);
    assert!(consumer.warning().unwrap().contains("by about 2days 2h"), "{:?}", consumer.warning());
    let get = async |from| {
        http1::get(cluster.nodes[2].address(), &format!("/topics/{TOPIC}?from={from}")).await.body
    };
    assert_eq!(get("event:3h").await.matches("copied").count(), 2);
    assert!(get("3h").await.starts_with(r#"{"warning":"#));

    create_group_of(&client, "billing", &[TOPIC]).await;
    let reset = async |to| client.reset_offsets("billing", vec![], GroupStart::At(to), false).await;
    assert_eq!(reset(OffsetSpec::EventTimeMs(ago(3))).await.unwrap()[0].new_offset, 4);
    let refusal = reset(OffsetSpec::TimeMs(ago(3))).await.unwrap_err().to_string();
    assert!(refusal.contains("name the clock"), "{refusal}");
    let moved = reset(OffsetSpec::AppendTimeMs(ago(3))).await.unwrap().remove(0);
    assert_eq!((moved.old_offset, moved.new_offset), (4, 0));

    // Among later records, one late event is no reason to ask.
    sleep(Duration::from_secs(60)).await;
    for event_time_ms in [Some(ago(30)), None, None] {
        store(&client, "key", Some("live"), event_time_ms).await;
    }
    assert_eq!(look_up(Spec::TimeMs(now_ms + 30_000)).await, (6, false));
}

#[apply(simulated)]
async fn batches_say_when_a_reader_has_caught_up() {
    let (_cluster, client) = start(2).await;
    for partition in [0, 1] {
        client.call(records(TOPIC, Some(partition), &["a".into(), "b".into()])).await.unwrap();
    }
    let mut consumer = client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    let first = consumer.next_batch().await.unwrap();
    assert!(matches!(first.events[..], [Event::Record(_), _]) && !first.is_caught_up);
    let second = consumer.next_batch().await.unwrap();
    assert!(second.is_caught_up && second.position.to_string().starts_with("0:2,1:2@"));
    let mut replay = client.replay(ConsumerConfig::at_position(TOPIC, second.position.clone()));
    let only = replay.next_batch().await.unwrap().unwrap();
    assert_eq!((only.events, only.position, only.is_caught_up), (vec![], second.position, true));
    assert_eq!(replay.next_batch().await.unwrap(), None);
}

#[apply(simulated)]
async fn the_doctor_names_the_offset_at_which_members_keep_crashing() {
    let (_cluster, client) = start(1).await;
    client.call(records(TOPIC, Some(0), &["poison".into(), "cup".into()])).await.unwrap();
    create_group_of(&client, "billing", &[TOPIC]).await;
    let findings = async || {
        sleep(Duration::from_secs(12)).await;
        let found = client.call(FindProblemsRequest {}).await.unwrap().findings;
        Vec::from_iter(found.into_iter().filter(|it| it.what.contains("have begun at offset")))
    };
    for crashes in 0..4 {
        // A deployment also replaces a member, so the first ones are no problem.
        assert!(crashes > 2 || findings().await.is_empty());
        let mut member = client.group_consumer(GroupConsumerConfig::new("billing"));
        member.next().await.unwrap();
        drop(member);
        sleep(Duration::from_secs(6)).await;
    }
    let [finding] = &findings().await[..] else { panic!("{:?}", findings().await) };
    assert!(finding.remedy.contains(&format!("quipu group skip billing --topic {TOPIC}:0")));
    let after = GroupStart::At(OffsetSpec::Offset(1));
    client.reset_offsets("billing", vec![], after, false).await.unwrap();
    assert_eq!(findings().await, []);
}
