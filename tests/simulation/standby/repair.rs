//! The repair after a failover loses nothing in a second failure, and does no harm.

use std::time::Duration;

use prost::Message as _;
use quipu::client::{Client, NewTopic};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::{MetadataRequest, MetadataResponse};
use quipu::proto::v1::{
    CommitOffsetsRequest, CreateGroupRequest, DivergedTopic, FailoverRequest, FencePrimaryRequest,
    GroupMode, LogRecord, OffsetCommit, ProduceRequest, RecordBatch, ResendDivergedRequest,
};
use quipu_testing::load::TOPIC;
use quipu_testing::{queues, wait_for};
use tokio::time::sleep;

use super::{
    Pair, SETTLE_TIME, describe, diverged, is_serving, kill, operator_of, resend, resend_with,
    values,
};
use crate::kafka;
use crate::kafka::transactions::Producer;
use crate::kernel::{self, Network};
use crate::links::{group, produce};

const SET_ASIDE: &str = "__diverged.";

async fn only_diverged(client: &Client) -> DivergedTopic {
    let [topic] = <[_; 1]>::try_from(diverged(client).await).expect("one topic has diverged");
    topic
}

async fn produce_with_key(client: &Client, key: &'static str, value: u32) {
    let value = Some(value.to_string().into());
    let record = LogRecord { key: Some(key.into()), value, ..Default::default() };
    let batch = RecordBatch { records: vec![record], ..Default::default() }.encode_to_vec().into();
    client.call(ProduceRequest { topic: TOPIC.into(), batch, ..Default::default() }).await.unwrap();
}

/// Checks that the one topic which has diverged is resent only on request, for this reason.
async fn expect_caution(pair: &mut Pair, reason: &str) {
    pair.bring_back().await;
    let topic = only_diverged(&pair.operator()).await;
    assert!(topic.caution.contains(reason), "{topic:?}");
    let refused = resend(&pair.operator(), &topic, false).await.unwrap_err();
    assert!(refused.to_string().contains(reason), "{refused}");
}

/// Returns a pair whose former primary has set aside the records 0..103 and has taken over again,
/// before it had copied any of them. The other cluster is down.
async fn fail_back_during_the_copy() -> Pair {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| produce(&primary.client(), TOPIC, 100..103).await).await;
    pair.standby().start_all().await;
    pair.wait_for_new_copy().await;
    kill(pair.primary());
    pair.fail_over_partly().await;
    assert!(values(&pair.client(), TOPIC).await.is_empty(), "the copy had not begun");
    pair
}

async fn expect_all_after_a_resend(pair: &Pair, client: &Client) {
    sleep(SETTLE_TIME).await;
    let topic = only_diverged(client).await;
    assert_eq!(topic.records, 103);
    assert!(resend(client, &topic, false).await.is_err(), "the records would follow newer ones");
    resend(client, &topic, true).await.unwrap();
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..103));
    wait_for("the deletion", async || client.list_topics(SET_ASIDE).await.unwrap().is_empty())
        .await;
}

#[apply(simulated)]
async fn a_switchover_after_a_second_failover_deletes_nothing() {
    let mut pair = fail_back_during_the_copy().await;
    pair.standby().node(1).lose_disk();
    pair.bring_back().await;
    pair.switch_over().await;
    expect_all_after_a_resend(&pair, &pair.operator()).await;
}

#[apply(simulated)]
async fn a_third_failover_deletes_nothing() {
    let mut pair = fail_back_during_the_copy().await;
    pair.standby().node(1).lose_disk();
    pair.bring_back().await;
    pair.lose(async |_| {}).await;
    pair.bring_back().await;
    expect_all_after_a_resend(&pair, &pair.operator()).await;
}

#[apply(simulated)]
async fn resent_records_that_the_primary_loses_are_listed_again() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| produce(&primary.client(), TOPIC, 100..103).await).await;
    // The resent records follow so many others that they do not come back in time.
    produce(&pair.client(), TOPIC, 1_000..6_000).await;
    pair.standby().start_all().await;
    pair.wait_for_new_copy().await;
    let operator = pair.operator();
    let topic = only_diverged(&operator).await;
    assert_eq!(resend(&operator, &topic, true).await.unwrap(), 3);
    kill(pair.primary());
    pair.fail_over_partly().await;
    assert!(!values(&operator, TOPIC).await.contains(&100), "the copy was not behind");
    sleep(SETTLE_TIME).await;
    resend(&operator, &only_diverged(&operator).await, true).await.unwrap();
    assert!(values(&operator, TOPIC).await.ends_with(&[100, 101, 102]));
}

#[apply(simulated)]
async fn the_results_of_transactions_are_resent_only_on_request() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| {
        let mut producer = Producer::start(&primary.addresses(), 60_000).await;
        producer.write("100").await;
        assert_eq!(producer.end(true).await, 0);
        sleep(SETTLE_TIME).await;
    })
    .await;
    expect_caution(&mut pair, "transactions wrote").await;
}

#[apply(simulated)]
async fn jobs_of_a_keyed_queue_are_resent_only_on_request() {
    let mut pair = Pair::start(1).await;
    let queue = CreateGroupRequest { mode: GroupMode::KeyedQueue.into(), ..group("jobs") };
    pair.client().create_group(queue).await.unwrap();
    pair.lose(async |primary| produce_with_key(&primary.client(), "alice", 100).await).await;
    expect_caution(&mut pair, "each key in order").await;
}

#[apply(simulated)]
async fn a_record_with_a_key_is_resent_unless_the_key_has_a_newer_one() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| produce_with_key(&primary.client(), "alice", 100).await).await;
    produce_with_key(&pair.client(), "bob", 101).await;
    pair.bring_back().await;
    assert_eq!(only_diverged(&pair.operator()).await.caution, "");
    produce_with_key(&pair.client(), "alice", 102).await;
    expect_caution(&mut pair, "newer records of the same keys").await;
}

#[apply(simulated)]
async fn records_older_than_deleted_ones_are_resent_only_on_request() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| produce(&primary.client(), TOPIC, 100..103).await).await;
    produce(&pair.client(), TOPIC, 200..201).await;
    let end =
        pair.client().describe_topic(TOPIC).await.unwrap().partitions[0].high_watermark.unwrap();
    pair.client().delete_records(TOPIC, 0, end).await.unwrap();
    expect_caution(&mut pair, "deleted newer records").await;
}

#[apply(simulated)]
async fn a_deleted_topic_is_told_from_one_that_was_never_copied() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| {
        primary.client().create_topic(NewTopic::new("new").partitions(1)).await.unwrap();
        produce(&primary.client(), "new", 0..5).await;
    })
    .await;
    pair.client().delete_topic(TOPIC).await.unwrap();
    pair.client().create_topic(NewTopic::new(TOPIC)).await.unwrap();
    pair.bring_back().await;
    let topics = diverged(&pair.operator()).await;
    let found: Vec<_> = topics.iter().map(|it| (&*it.former_name, it.is_deleted)).collect();
    assert_eq!(found, [("new", false), (TOPIC, true)]);
}

#[apply(simulated)]
async fn unprocessed_records_are_resent_alone_and_the_others_later() {
    let mut pair = Pair::start(3).await;
    let client = pair.client();
    client.create_group(group("billing")).await.unwrap();
    client.delete_records(TOPIC, 0, 100).await.unwrap();
    let queue = CreateGroupRequest { mode: GroupMode::Queue.into(), ..group("jobs") };
    client.create_group(queue).await.unwrap();
    pair.lose(async |_| {
        produce(&client, TOPIC, 100..110).await;
        let offsets =
            vec![OffsetCommit { topic: TOPIC.into(), next_offset: 102, ..Default::default() }];
        let commit =
            CommitOffsetsRequest { group: "billing".into(), offsets, ..Default::default() };
        client.call(commit).await.unwrap();
        for number in 100..106 {
            let job = queues::next(&client, "jobs").await;
            if ![101, 103].contains(&number) {
                queues::ack(&client, &job).await;
            }
        }
        sleep(SETTLE_TIME).await;
    })
    .await;
    pair.bring_back().await;
    let operator = pair.operator();
    let counts = |it: &DivergedTopic| (it.records, it.processed_records, it.unprocessed_records);
    let topic = only_diverged(&operator).await;
    assert_eq!(counts(&topic), (10, 1, 5));
    for expected in [5, 0] {
        let request = ResendDivergedRequest { unprocessed_only: true, ..Default::default() };
        assert_eq!(resend_with(&operator, &topic, request).await.unwrap(), expected);
    }
    assert_eq!(values(&client, TOPIC).await, [103, 106, 107, 108, 109]);
    sleep(SETTLE_TIME).await;
    assert_eq!(counts(&only_diverged(&operator).await), (5, 1, 0));
    assert!(only_diverged(&operator).await.caution.contains("same keys"));
    assert_eq!(resend(&operator, &topic, true).await.unwrap(), 5);
    assert_eq!(values(&client, TOPIC).await[5..], [100, 101, 102, 104, 105]);
}

#[apply(simulated)]
async fn applications_do_not_find_the_topics_that_are_set_aside() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| produce(&primary.client(), TOPIC, 100..103).await).await;
    pair.bring_back().await;
    pair.switch_over().await;
    let client = pair.client();
    assert_eq!(client.list_topics(SET_ASIDE).await.unwrap().len(), 1);
    assert_eq!(client.list_topics("").await.unwrap().len(), 1);
    let mut kafka = kafka::connect_to_leader(&pair.primary().addresses()).await;
    let all = MetadataRequest { topics: None, ..MetadataRequest::default() };
    let found: MetadataResponse = kafka.call(Api::Metadata, 12, &all).await.unwrap();
    assert_eq!(found.topics.len(), 1, "{found:?}");
}

#[apply(simulated)]
async fn a_fence_stops_a_primary_that_is_cut_off() {
    let mut pair = Pair::start(3).await;
    let operator = operator_of(pair.primary());
    let refused = operator.call(FencePrimaryRequest::default()).await.unwrap_err();
    assert!(refused.to_string().contains("switchover"), "{refused}");
    pair.cut();
    produce(&operator, TOPIC, 100..110).await;
    for _ in 0..2 {
        operator.call(FencePrimaryRequest::default()).await.unwrap();
    }
    kill(pair.primary());
    pair.primary().start_all().await;
    sleep(Duration::from_secs(20)).await;
    assert!(!is_serving(pair.primary()).await);
    let fenced = describe(&operator).await.unwrap().cluster.unwrap();
    assert!(fenced.is_incomplete, "its list of diverged records is not final");

    // A failover undoes the fence.
    operator.call(FailoverRequest::default()).await.unwrap();
    produce(&operator, TOPIC, 110..120).await;
    pair.fail_over().await;
    operator.call(FencePrimaryRequest::default()).await.unwrap();
    produce(&pair.client(), TOPIC, 200..210).await;
    kernel::network(Network::heal);
    pair.settle().await;
    resend(&operator, &only_diverged(&operator).await, false).await.unwrap();
    let expected = Vec::from_iter((0..100).chain(200..210).chain(100..120));
    assert_eq!(values(&pair.client(), TOPIC).await, expected);
}
