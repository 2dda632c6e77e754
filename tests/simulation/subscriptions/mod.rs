//! Filters, the topics of a queue, expiry and traces. `copies` has the tests with a second cluster.

mod copies;

use std::time::Duration;

use quipu::client::{
    Client, Commit, GroupConsumerConfig, GroupEvent, GroupStart, NewTopic, OffsetSpec,
    ProducerConfig, ProducerRecord,
};
use quipu::proto::v1::{self as api, GroupMode, RecordState, TraceKind};
use quipu_testing::{leader, wait_for};

use crate::cluster::Cluster;

/// Starts one node with a topic and a filtered queue.
async fn start(filter: &str) -> (Cluster, Client) {
    let servers = Cluster::start(1).await;
    let client = servers.client();
    create_topic(&client, 1, 1).await;
    client.create_group(group(QUEUE, GroupMode::Queue, filter)).await.unwrap();
    (servers, client)
}
use quipu_testing::queues::{QUEUE, TOPIC, ack, create_topic, next, receive_now, reject_one};
use quipu_testing::subscriptions::{
    EU, drain, group, number, send, send_with, subscription, total, wait_for_lag,
};

/// Leases at least `count` records, and returns their numbers.
async fn lease_many(client: &Client, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    while numbers.len() < count {
        numbers.extend(
            quipu_testing::queues::receive(client, 1_000, 600_000).await.iter().map(number),
        );
    }
    numbers
}

#[apply(simulated)]
async fn a_new_filter_applies_to_later_records_and_after_a_reset() {
    let (_servers, client) = start(EU).await;
    let created = client.create_group(group("other", GroupMode::Queue, r#"region = "eu""#)).await;
    let changed = client.subscribe_group(subscription(QUEUE, TOPIC, "region = eu")).await;
    for error in [created, changed].map(|refused| refused.unwrap_err().to_string()) {
        assert!(error.contains("position 10: expected 'text'"), "{error}");
    }
    assert_eq!(client.list_groups("").await.unwrap().len(), 1);
    send(&client, TOPIC, 0..7).await;
    assert_eq!(drain(&client, QUEUE).await, [0, 3, 6]);

    client.subscribe_group(subscription(QUEUE, TOPIC, "value.n IN (1, 8)")).await.unwrap();
    send(&client, TOPIC, 7..12).await;
    assert_eq!(drain(&client, QUEUE).await, [8]);
    client.reset_offsets(QUEUE, vec![], GroupStart::At(OffsetSpec::Earliest), false).await.unwrap();
    assert_eq!(drain(&client, QUEUE).await, [1, 8]);
}

#[apply(simulated)]
async fn a_queue_without_workers_scans_only_ahead_and_loses_nothing() {
    let (_servers, client) = start("value.n >= 100").await;
    send(&client, TOPIC, 0..5_000).await;
    wait_for_lag(&client, QUEUE, 4_900).await;
    assert!(total(&client, QUEUE, |offset| offset.next_offset).await.unwrap() < 2_100);
    assert!(lease_many(&client, 4_900).await.into_iter().eq(100..5_000));
}

#[apply(simulated)]
async fn a_filter_is_not_applied_while_the_metadata_cannot_confirm_it() {
    let mut nodes = Cluster::start(3).await;
    create_topic(&nodes.client(), 1, 1).await;
    let survivor = leader(&nodes.client(), TOPIC, 0).await;
    let client = nodes.node(survivor).client();
    client.create_group(group(QUEUE, GroupMode::Queue, EU)).await.unwrap();
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let record = ProducerRecord {
        value: Some(br#"{"n": 0}"#),
        headers: &[("region", Some(b"eu"))],
        ..Default::default()
    };
    producer.send(&record).await.unwrap().await.unwrap();
    assert_eq!(drain(&client, QUEUE).await, [0]);
    nodes.nodes.iter_mut().filter(|node| node.id != survivor).for_each(crate::node::Node::kill);
    producer.send(&record).await.unwrap().await.unwrap();
    // The second evaluation of the new record shows that the first result was not stored.
    let matched = r#"quipu_filtered_records_total{outcome="matched"}"#;
    wait_for("a repeated scan", async || nodes.node(survivor).metric(matched).await >= Some(3.0))
        .await;
    assert_eq!(receive_now(&client, QUEUE).await, None);
    nodes.node(survivor % 3 + 1).start();
    assert_eq!(next(&client, QUEUE).await.offset, 1);
}

#[apply(simulated)]
async fn a_member_that_commits_only_its_records_is_not_slow() {
    let timeout = Duration::from_secs(3);
    let servers = Cluster::start_with(1, |config| config.limits.processing_timeout = timeout).await;
    let client = servers.client();
    create_topic(&client, 1, 1).await;
    client.create_group(group("stream", GroupMode::Ordered, EU)).await.unwrap();
    send(&client, TOPIC, 1..3).await;
    let join = api::consume_request::Message::Join(api::ConsumeJoin {
        group: "stream".to_owned(),
        ..Default::default()
    });
    let mut log = quipu_testing::stubs::LogServiceClient::new(quipu_testing::tls::channel(
        servers.addresses()[0],
    ));
    let mut responses = log
        .consume(tokio_stream::once(api::ConsumeRequest { message: Some(join) }))
        .await
        .unwrap()
        .into_inner();
    let mut passed_at = None;
    // The heartbeats continue beyond the timeout.
    while passed_at.is_none_or(|at: std::time::Instant| at.elapsed() <= timeout) {
        if let Some(api::consume_response::Message::Data(data)) =
            responses.message().await.unwrap().unwrap().message
        {
            assert_eq!(data.batches, []);
            passed_at = Some(std::time::Instant::now());
        }
    }
}

#[apply(simulated)]
async fn a_queue_finishes_the_records_of_a_topic_before_it_leaves_the_topic() {
    let (_servers, client) = start("").await;
    client.create_topic(NewTopic::new("refunds").partitions(1)).await.unwrap();
    let subscribe =
        async || client.subscribe_group(subscription(QUEUE, "refunds", "")).await.unwrap();
    let unsubscribe = async |topic: &str, force| {
        client
            .unsubscribe_group(api::UnsubscribeRequest {
                group: QUEUE.to_owned(),
                topic: topic.to_owned(),
                force,
            })
            .await
    };
    send(&client, "refunds", 0..2).await;
    subscribe().await;
    send(&client, "refunds", 2..4).await;
    subscribe().await;
    unsubscribe("refunds", false).await.unwrap();
    send(&client, "refunds", 4..6).await;
    unsubscribe("refunds", false).await.unwrap();
    let refused = unsubscribe(TOPIC, true).await.unwrap_err().to_string();
    assert!(refused.contains("last topic"), "{refused}");
    let start = Some(OffsetSpec::Earliest.into());
    let from_earliest = api::SubscribeRequest { start, ..subscription(QUEUE, "refunds", "") };
    let refused = client.subscribe_group(from_earliest).await.unwrap_err().to_string();
    assert!(refused.contains("--from latest"), "{refused}");
    let trace = client.trace_record("refunds", 0, 4).await.unwrap();
    assert_eq!(trace.groups[0].state(), RecordState::Unsubscribed);
    assert_eq!(drain(&client, QUEUE).await, [2, 3]);
    wait_for("the removal", async || client.describe_group(QUEUE).await.unwrap().topics == [TOPIC])
        .await;

    // Neither the offset nor the open records of an earlier subscription return.
    for first in [10, 20] {
        send(&client, "refunds", 6..8).await;
        subscribe().await;
        send(&client, "refunds", first..first + 2).await;
        assert_eq!(number(&next(&client, QUEUE).await), first);
        assert_eq!(unsubscribe("refunds", true).await.unwrap().topics, [TOPIC]);
    }
}

#[apply(simulated)]
async fn a_topic_for_subscribers_keeps_only_records_that_a_group_needs() {
    let (_servers, client) = start("").await;
    for name in ["needed", "unread"] {
        client
            .create_topic(NewTopic::new(name).partitions(1).config("retention", "subscribed"))
            .await
            .unwrap();
    }
    client.subscribe_group(subscription(QUEUE, "needed", EU)).await.unwrap();
    send(&client, "needed", 0..4).await;
    send(&client, "unread", 0..1).await;
    wait_for("the deletion", async || {
        client.list_offsets("unread", vec![], OffsetSpec::Earliest).await.unwrap()[0].offset == 1
    })
    .await;
    assert_eq!(drain(&client, QUEUE).await, [0, 3]);
}

#[apply(simulated)]
async fn expired_records_are_dropped_but_dead_letters_stay() {
    let (servers, client) = start("").await;
    wait_for("a reliable time", async || servers.nodes[0].engine().state().timeline().last_ms)
        .await;
    client.create_group(group("keyed", GroupMode::KeyedQueue, "")).await.unwrap();
    client.create_group(group("filtered", GroupMode::Queue, EU)).await.unwrap();
    send_with(&client, TOPIC, 0..2_100, ("expires-at-ms", b"1767225600000")).await;
    send_with(&client, TOPIC, 2_100..2_101, ("expires-at-ms", b"99999999999999")).await;
    // A producer has written a duration by mistake.
    send_with(&client, TOPIC, 2_103..2_104, ("expires-at-ms", b"60000")).await;
    for queue in [QUEUE, "keyed", "filtered"] {
        assert_eq!(drain(&client, queue).await, [2_100], "{queue}");
        assert_eq!(total(&client, queue, api::GroupOffset::dead_letters).await, Some(1), "{queue}");
    }
    let trace = client.trace_record(TOPIC, 0, 0).await.unwrap();
    assert_eq!(trace.events.iter().filter(|event| event.kind() == TraceKind::Expired).count(), 3);

    send(&client, TOPIC, 0..5).await;
    reject_one(&client).await;
    client
        .alter_group(api::AlterGroupRequest {
            group: QUEUE.to_owned(),
            ttl_ms: Some(1),
            ..Default::default()
        })
        .await
        .unwrap();
    servers.settle().await;
    tokio::time::sleep(Duration::from_millis(2)).await;
    assert_eq!(drain(&client, QUEUE).await, [0; 0]);
    assert_eq!(total(&client, QUEUE, api::GroupOffset::dead_letters).await, Some(2));
}

#[apply(simulated)]
async fn a_trace_has_the_history_of_a_record_and_its_state_in_each_group() {
    let (_servers, client) = start("").await;
    client.create_group(group("eu", GroupMode::Queue, EU)).await.unwrap();
    client.create_group(group("stream", GroupMode::Ordered, "")).await.unwrap();
    send(&client, TOPIC, 2..4).await;
    assert_eq!(drain(&client, "eu").await, [3]);
    reject_one(&client).await;
    let states = async || {
        Vec::from_iter(
            client
                .trace_record(TOPIC, 0, 0)
                .await
                .unwrap()
                .groups
                .iter()
                .map(api::RecordStatus::state),
        )
    };
    assert_eq!(
        states().await,
        [RecordState::DeadLetter, RecordState::NotMatching, RecordState::Waiting]
    );

    let filter = Some(api::FailedRecordFilter { group: QUEUE.to_owned(), ..Default::default() });
    client.call(api::RedriveRecordsRequest { filter, ..Default::default() }).await.unwrap();
    drain(&client, QUEUE).await;
    let mut member = client.group_consumer(GroupConsumerConfig {
        commit: Commit::Manual,
        ..GroupConsumerConfig::new("stream")
    });
    while total(&client, "stream", api::GroupOffset::lag).await != Some(0) {
        if let GroupEvent::Record(record) = member.next().await.unwrap() {
            member.commit(&record).await.unwrap();
        }
    }
    assert_eq!(states().await, [RecordState::Done, RecordState::NotMatching, RecordState::Done]);
    let events = client.trace_record(TOPIC, 0, 0).await.unwrap().events;
    let events: Vec<_> =
        events.iter().map(|event| (&*event.group, event.kind(), &*event.error)).collect();
    let expected = [
        ("", TraceKind::Stored, ""),
        ("eu", TraceKind::FilteredOut, ""),
        (QUEUE, TraceKind::Rejected, "rejected"),
        (QUEUE, TraceKind::Redriven, ""),
        (QUEUE, TraceKind::Finished, ""),
        ("stream", TraceKind::Committed, ""),
    ];
    assert_eq!(events, expected);
    let refused = client.trace_record(TOPIC, 0, u64::MAX).await.unwrap_err().to_string();
    assert!(refused.contains("below 2"), "{refused}");
}

#[apply(simulated)]
async fn the_messages_of_an_sns_subscription_keep_the_filter_of_their_time() {
    let (_servers, client) = start("").await;
    let topic = "sns.orders";
    client.create_topic(NewTopic::new(topic).partitions(1)).await.unwrap();
    let subscribe = async |filter| {
        let config = [("sns.TopicArn".to_owned(), "arn".to_owned())].into();
        client
            .subscribe_group(api::SubscribeRequest { config, ..subscription(QUEUE, topic, filter) })
            .await
            .unwrap();
    };
    subscribe("").await;
    send(&client, topic, 0..2_100).await;
    subscribe(EU).await;
    send(&client, topic, 2_100..2_103).await;
    client
        .unsubscribe_group(api::UnsubscribeRequest {
            group: QUEUE.to_owned(),
            topic: topic.to_owned(),
            force: false,
        })
        .await
        .unwrap();
    send(&client, topic, 3_000..3_003).await;
    subscribe("region = 'us'").await;
    send(&client, topic, 2_100..2_103).await;
    assert!(lease_many(&client, 2_103).await.into_iter().eq(0..2_103));
}

#[apply(simulated)]
async fn a_backlog_of_matches_expires_without_a_lease_for_each_record() {
    let (servers, client) = start(EU).await;
    wait_for("a reliable time", async || servers.nodes[0].engine().state().timeline().last_ms)
        .await;
    send(&client, TOPIC, 0..300).await;
    wait_for_lag(&client, QUEUE, 100).await;
    client
        .alter_group(api::AlterGroupRequest {
            group: QUEUE.to_owned(),
            ttl_ms: Some(1),
            ..Default::default()
        })
        .await
        .unwrap();
    assert_eq!(drain(&client, QUEUE).await, [0; 0]);
    let last = client.trace_record(TOPIC, 0, 297).await.unwrap().events.pop().unwrap();
    assert_eq!((last.kind(), last.delivery), (TraceKind::Expired, 0));
}
