//! Takeovers without the primary, its return, and the records that it sets aside.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use quipu::amqp::codec::Table;
use quipu::client::{NewTopic, OffsetSpec};
use quipu::proto::v1::{
    CreateGroupRequest, FailoverRequest, FindProblemsRequest, GroupMode, Header, LogRecord,
    ProduceRequest, RecordBatch, ResendDivergedRequest,
};
use quipu_testing::amqp::{bind, durable, exchange};
use quipu_testing::kafka::fetch;
use quipu_testing::load::{Load, TOPIC, numbers, read_all};
use quipu_testing::{queues, tls, wait_for};
use tokio::time::sleep;

use super::{Pair, SETTLE_TIME, diverged, is_serving, kill, operator_of, resend, values};
use crate::amqp;
use crate::cluster::Cluster;
use crate::kafka;
use crate::kafka::transactions::Producer;
use crate::kernel::{self, Network};
use crate::links::{group, produce};
use crate::node::Node;

/// kafka-go would hand a control batch to the application as a record.
#[apply(simulated)]
async fn a_kafka_consumer_gets_no_control_batch_for_skipped_offsets() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |_| {}).await;
    let mut consumer = kafka::connect_to_leader(&pair.primary().addresses()).await;
    let data = fetch(&mut consumer, TOPIC, 100).await.unwrap();
    assert!(data.error_code == 0 && data.high_watermark > 100, "{data:?}");
    let is_control = |batch: Bytes| batch[22] & 0x20 != 0;
    assert!(!kafka::batches(data.records.unwrap_or_default()).any(is_control));

    produce(&pair.client(), TOPIC, 100..101).await;
    let mut offset = 100;
    wait_for("the record", async || kafka::poll(&mut consumer, &mut offset).await.pop()).await;
}

#[apply(simulated)]
async fn a_former_primary_sets_aside_what_was_not_copied_and_resends_it() {
    tls::require();
    let mut pair = Pair::start(3).await;
    pair.client().create_topic(NewTopic::new("idle")).await.unwrap();
    pair.lose(async |primary| produce(&primary.client(), TOPIC, 100..2_600).await).await;
    let client = pair.client();
    produce(&client, TOPIC, 5_000..5_010).await;
    pair.bring_back().await;
    let operator = pair.operator();
    let [topic] = &diverged(&operator).await[..] else { panic!("one topic has diverged") };
    assert_eq!((&*topic.former_name, topic.records), (TOPIC, 2_500));
    for client in [&operator, &client] {
        let problems = client.call(FindProblemsRequest::default()).await.unwrap();
        assert!(format!("{problems:?}").contains("hq has set aside"), "{problems:?}");
    }
    assert_eq!(values(&operator, &topic.name).await.last(), Some(&2_599));

    // The nodes die at any moment of a call.
    for delay_ms in 0..8 {
        let request = ResendDivergedRequest { topic: topic.name.clone(), ..Default::default() };
        let _ = tokio::time::timeout(Duration::from_millis(delay_ms), operator.call(request)).await;
        kill(pair.standby());
        pair.standby().start_all().await;
    }
    // A first batch that is stored, but not noted, counts as newer records of its own keys.
    for topic in diverged(&operator).await {
        resend(&operator, &topic, true).await.unwrap();
    }
    let expected = Vec::from_iter((0..100).chain(5_000..5_010).chain(100..2_600));
    assert_eq!(values(&client, TOPIC).await, expected);
    wait_for("the deletion", async || operator.list_topics("").await.unwrap().len() == 2).await;
    pair.switch_over().await;
    assert_eq!(values(&client, TOPIC).await, expected);
}

#[apply(simulated)]
async fn resent_records_are_unchanged() {
    let mut pair = Pair::start(1).await;
    let header = |name: &str, value| Header { name: name.to_owned(), value };
    let headers = vec![header("null", None), header("empty", Some(Bytes::new()))];
    let record =
        LogRecord { key: Some(Bytes::from_static(&[0xff])), headers, ..Default::default() };
    let batch = RecordBatch { records: vec![record], ..Default::default() }.encode_to_vec().into();
    let request = ProduceRequest { topic: TOPIC.into(), batch, ..Default::default() };
    let last = async |client| super::records(&client, TOPIC).await.pop().unwrap();
    let mut original = None;
    pair.lose(async |primary| {
        primary.client().call(request).await.unwrap();
        original = Some(last(primary.client()).await);
    })
    .await;
    pair.bring_back().await;
    resend(&pair.operator(), &diverged(&pair.operator()).await[0], false).await.unwrap();
    let (original, resent) = (original.unwrap(), last(pair.client()).await);
    assert_eq!(
        (resent.key, resent.value, resent.headers),
        (original.key, original.value, original.headers)
    );
}

#[apply(simulated)]
async fn finished_jobs_are_not_resent() {
    let mut pair = Pair::start(1).await;
    let mut client = amqp::connect(pair.primary(), 1).await;
    client.call(exchange("events", "fanout")).await.unwrap();
    client.declare(durable("jobs", Table::default().with("x-max-priority", 5))).await.unwrap();
    client.call(bind("events", "", "jobs")).await.unwrap();
    pair.lose(async |_| {
        for body in ["deleted", "taken", "finished", "waiting"] {
            client.publish("events", "", body).await.unwrap();
        }
        for is_finished in [true, false, true] {
            let job = client.get("jobs").await.unwrap().unwrap();
            if is_finished {
                client.ack(&job).await.unwrap();
            }
        }
        sleep(SETTLE_TIME).await;
    })
    .await;
    pair.bring_back().await;
    for topic in diverged(&pair.operator()).await {
        assert_eq!((topic.records, topic.processed_records), (3, 1));
        resend(&pair.operator(), &topic, false).await.unwrap();
    }
    let resent = amqp::connect(pair.primary(), 1).await.drain("jobs").await.unwrap();
    assert_eq!(resent, ["taken", "waiting"]);
}

#[apply(simulated)]
async fn topics_and_partitions_that_the_new_primary_never_knew_are_set_aside() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |primary| {
        let client = primary.client();
        client.create_topic(NewTopic::new("new").partitions(1)).await.unwrap();
        produce(&client, "new", 0..5).await;
        client.add_partitions(TOPIC, 2).await.unwrap();
        produce(&client, TOPIC, 100..200).await;
    })
    .await;
    pair.bring_back().await;
    let (client, operator) = (pair.client(), pair.operator());
    let [new, orders] = &diverged(&operator).await[..] else { panic!("two topics have diverged") };
    assert_eq!(resend(&operator, orders, true).await.unwrap(), 100);
    assert_eq!(values(&client, TOPIC).await.len(), 200);
    assert!(resend(&operator, new, true).await.is_err(), "the primary has no such topic");
    client.create_topic(NewTopic::new("new").partitions(1)).await.unwrap();
    pair.settle().await;
    assert!(resend(&operator, new, false).await.is_err(), "it only has the same name");
    assert_eq!(resend(&operator, new, true).await.unwrap(), 5);
}

#[apply(simulated)]
async fn a_primary_that_was_down_serves_only_with_an_answer_or_a_failover() {
    let mut pair = Pair::start(3).await;
    kill(pair.standby());
    for id in 1..=3 {
        pair.primary().node(id).kill();
        pair.primary().start_all().await;
    }
    assert!(is_serving(pair.primary()).await, "one node at a time was down");
    kill(pair.primary());
    pair.primary().start_all().await;
    sleep(Duration::from_secs(60)).await;
    assert!(!is_serving(pair.primary()).await);
    let operator = operator_of(pair.primary());
    let problems = operator.call(FindProblemsRequest::default()).await.unwrap();
    assert!(format!("{problems:?}").contains("quipu standby failover"), "{problems:?}");
    assert_eq!(problems.summary, "The cluster serves no applications.");
    assert!(pair.primary().node(1).log().contains("quipu standby failover"));
    operator.call(FailoverRequest::default()).await.unwrap();
    produce(&pair.client(), TOPIC, 100..110).await;
    pair.bring_back().await;
    assert_eq!(values(&pair.operator(), TOPIC).await, Vec::from_iter(0..110));
}

#[apply(simulated)]
async fn of_two_primaries_the_later_one_stays() {
    let mut pair = Pair::start(1).await;
    pair.cut();
    pair.fail_over().await;
    for (cluster, from) in pair.clusters.iter().zip([100, 200]) {
        produce(&cluster.client(), TOPIC, from..from + 10).await;
    }
    // The operator changes their mind.
    sleep(Duration::from_secs(10)).await;
    pair.fail_over().await;
    kernel::network(Network::heal);
    pair.settle().await;
    resend(&pair.operator(), &diverged(&pair.operator()).await[0], false).await.unwrap();
    let expected = Vec::from_iter((0..100).chain(200..210).chain(100..110));
    assert_eq!(values(&pair.client(), TOPIC).await, expected);
}

#[apply(simulated)]
async fn a_producer_leaves_a_primary_that_has_gone_silent() {
    let mut pair = Pair::start(3).await;
    let client = pair.client();
    client.delete_topic(TOPIC).await.unwrap();
    client.create_topic(NewTopic::new(TOPIC).partitions(2)).await.unwrap();
    let mut load = Load::start_on(&client, TOPIC, Duration::from_millis(20)).await;
    pair.settle().await;
    pair.cut();
    load.progress(5).await;
    pair.primary().nodes.iter().for_each(Node::suspend);
    pair.fail_over().await;
    let began = Instant::now();
    load.progress(40).await;
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    let sent = load.stop().await;
    pair.standby().nodes.iter().for_each(Node::resume);
    kernel::network(Network::heal);
    pair.settle().await;
    resend(&pair.operator(), &diverged(&pair.operator()).await[0], false).await.unwrap();
    let mut read = numbers(read_all(&client).await.values().flatten());
    for numbers in read.values_mut() {
        numbers.sort_unstable();
        // The silent cluster may have stored a record without acknowledging it.
        numbers.dedup();
    }
    sent.expect_in(&read);
}

#[apply(simulated)]
async fn a_failover_names_the_transactions_that_it_aborts_and_their_commit_is_set_aside() {
    let mut pair = Pair::start(1).await;
    let mut producer = Producer::start(&pair.primary().addresses(), 60_000).await;
    producer.write("100").await;
    pair.settle().await;
    pair.cut();
    assert_eq!(producer.end(true).await, 0);
    sleep(SETTLE_TIME).await;
    assert_eq!(pair.fail_over().await.aborted_partitions, ["orders/0"]);
    produce(&pair.primary().client(), TOPIC, 101..102).await;
    kernel::network(Network::heal);
    pair.settle().await;
    resend(&pair.operator(), &diverged(&pair.operator()).await[0], true).await.unwrap();
    assert_eq!(values(&pair.client(), TOPIC).await[99..], [99, 101, 100]);
}

#[apply(simulated)]
async fn a_failover_during_the_first_copy_must_be_asked_for() {
    let primary = Cluster::start(1).await;
    primary.create_topic(1, 1).await;
    let mut pair = Pair::join(primary, Cluster::new(1)).await;
    pair.standby().node(1).lose_disk();
    kill(pair.primary());
    pair.standby().start_all().await;
    let refused = pair.operator().call(FailoverRequest::default()).await.unwrap_err();
    assert!(refused.to_string().contains("--partial"), "{refused}");
}

/// The definition of the queue arrives, but the records before its start do not.
#[apply(simulated)]
async fn a_queue_that_starts_beyond_the_copy_gets_all_new_records() {
    let primary = Cluster::start(3).await;
    let holder = primary.create_topic(1, 1).await.partitions[0].replicas[0];
    let mut pair = Pair::join(primary, Cluster::new(1)).await;
    kill(pair.standby());
    let client = pair.client();
    produce(&client, TOPIC, 0..3_000).await;
    let start = Some(OffsetSpec::Latest.into());
    let queue = CreateGroupRequest { mode: GroupMode::KeyedQueue.into(), start, ..group("jobs") };
    client.create_group(queue).await.unwrap();
    client.add_partitions(TOPIC, 2).await.unwrap();
    pair.primary().node(holder).kill();
    pair.standby().start_all().await;
    sleep(Duration::from_secs(15)).await;
    kill(pair.primary());
    pair.operator().call(FailoverRequest { is_partial: true, validate_only: false }).await.unwrap();
    produce(&client, TOPIC, 3_000..3_020).await;
    assert!(values(&client, TOPIC).await.len() < 3_000, "the copy was not behind");
    for _ in 0..20 {
        queues::ack(&client, &queues::next(&client, "jobs").await).await;
    }
}

#[apply(simulated)]
async fn records_that_could_displace_newer_jobs_are_resent_only_on_request() {
    let mut pair = Pair::start(1).await;
    let mut client = amqp::connect(pair.primary(), 1).await;
    client.declare(durable("jobs", Table::default().with("x-max-length", 2))).await.unwrap();
    pair.lose(async |_| assert!(client.publish("", "jobs", "old").await.is_ok())).await;
    pair.bring_back().await;
    let topic = &diverged(&pair.operator()).await[0];
    let refused = resend(&pair.operator(), topic, false).await.unwrap_err();
    assert!(refused.to_string().contains("maximum length"), "{refused}");
}

#[apply(simulated)]
async fn the_preview_of_a_failover_knows_at_once_that_the_primary_is_gone() {
    let mut pair = Pair::start(1).await;
    kill(pair.primary());
    sleep(Duration::from_secs(2)).await;
    let preview = FailoverRequest { validate_only: true, is_partial: false };
    let before = pair.operator().call(preview).await.unwrap().before.unwrap();
    assert!(before.silent_ms >= Some(2_000) && before.lag_ms >= Some(2_000), "{before:?}");
}
