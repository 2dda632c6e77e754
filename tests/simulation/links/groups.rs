//! Groups and queues that move to another cluster with their topics. Each cluster has one node.

use std::time::Duration;

use quipu::amqp::codec::Table;
use quipu::amqp::codec::methods::{ExchangeBind, ExchangeDelete, ExchangeUnbind, QueueDeclare};
use quipu::client::{Client, GroupStart, NewTopic, OffsetSpec};
use quipu::proto::v1::{self as api, GroupMode};
use quipu_testing::amqp::{Confirm, bind, durable, exchange};
use quipu_testing::queues;
use tokio::time::{sleep, timeout};

use crate::amqp;
use crate::cluster::Cluster;
use crate::links::owners::{promote, reopen, start};
use crate::links::{self, LINK, group, link_to, produce};

/// A time in which the background tasks of both clusters notice a change.
const SETTLE_TIME: Duration = Duration::from_secs(10);

fn queue_of(name: &str, topics: &[&str]) -> api::CreateGroupRequest {
    let topics = topics.iter().map(|topic| (*topic).to_owned()).collect();
    api::CreateGroupRequest { topics, mode: GroupMode::Queue.into(), ..group(name) }
}

/// The link copies the groups and partitions of the origin sooner than its records.
#[apply(simulated)]
async fn a_queue_gets_all_new_records_after_a_forced_move_of_a_slow_copy() {
    let [mut lost, other] = start().await;
    let origin = lost.client();
    let copy = other.client();
    let slow =
        api::AlterLinkRequest { name: LINK.into(), rate_bytes: Some(1), ..Default::default() };
    copy.alter_link(slow).await.unwrap();
    sleep(SETTLE_TIME).await;
    produce(&origin, "orders", 100..3_000).await;
    let queue = api::CreateGroupRequest {
        mode: GroupMode::KeyedQueue.into(),
        start: Some(GroupStart::At(OffsetSpec::Latest).into()),
        ..group("jobs")
    };
    origin.create_group(queue).await.unwrap();
    origin.add_partitions("orders", 2).await.unwrap();
    sleep(SETTLE_TIME).await;
    lost.node(1).kill();

    promote(&copy, true).await;
    produce(&copy, "orders", 3_000..3_020).await;
    assert!(links::stored_records(&copy).await < 3_000, "the copy was not behind");
    for _ in 0..20 {
        queues::ack(&copy, &queues::next(&copy, "jobs").await).await;
    }
}

#[apply(simulated)]
async fn a_third_cluster_copies_partitions_that_are_added_after_a_move() {
    let [origin, standby, third] = start().await;
    origin.client().create_link(link_to(&standby, &["*"])).await.unwrap();
    promote(&standby.client(), false).await;
    sleep(SETTLE_TIME).await;
    standby.client().add_partitions("orders", 2).await.unwrap();
    sleep(SETTLE_TIME).await;
    produce(&standby.client(), "orders", 100..200).await;
    sleep(SETTLE_TIME).await;
    assert_eq!(third.client().describe_topic("orders").await.unwrap().partitions.len(), 2);
    assert_eq!(links::stored_records(&third.client()).await, 200);
}

#[apply(simulated)]
async fn a_move_keeps_the_records_of_a_third_cluster_that_has_read_nothing() {
    let clusters: [Cluster; 3] = start().await;
    let [origin, copy, third] = clusters.each_ref().map(Cluster::client);
    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    links::progress::create_queue(&origin, "jobs").await;
    sleep(SETTLE_TIME).await;
    queues::create_group_of(&origin, "near", &["jobs"]).await;
    queues::create_group_of(&third, "far", &["jobs"]).await;
    produce(&origin, "jobs", 0..2).await;
    links::progress::commit(&origin, "near", "jobs", 2).await;
    sleep(SETTLE_TIME).await;
    promote(&copy, false).await;
    sleep(12 * SETTLE_TIME).await;
    assert_eq!(links::progress::log_start(&third, "jobs").await, 0);
}

#[apply(simulated)]
async fn the_time_in_another_cluster_does_not_count_as_idle() {
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    let expiring = api::CreateGroupRequest { idle_expiry_ms: 100_000, ..group("billing") };
    origin.create_group(expiring).await.unwrap();
    for next_owner in [&copy, &origin] {
        sleep(Duration::from_secs(55)).await;
        promote(next_owner, false).await;
    }
    sleep(SETTLE_TIME).await;
    origin.describe_group("billing").await.unwrap();
}

#[apply(simulated)]
async fn a_link_leaves_out_an_auto_delete_queue() {
    let clusters: [Cluster; 2] = start().await;
    let copy = clusters[1].client();
    let queue =
        |name: &str| QueueDeclare { queue: name.into(), auto_delete: true, ..Default::default() };
    let mut worker = amqp::connect(&clusters[0], 1).await;
    worker.declare(queue("control")).await.unwrap();
    sleep(SETTLE_TIME).await;
    copy.describe_topic("control").await.unwrap_err();

    amqp::connect(&clusters[1], 1).await.declare(queue("control")).await.unwrap();
    promote(&copy, false).await;
}

#[apply(simulated)]
async fn a_partly_moved_queue_delivers_each_record_in_one_cluster() {
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    for (value, topic) in (0..).zip(["moves", "stays"]) {
        origin.create_topic(NewTopic::new(topic).partitions(1)).await.unwrap();
        produce(&origin, topic, value..value + 1).await;
    }
    origin.create_group(queue_of("jobs", &["moves", "stays"])).await.unwrap();
    sleep(SETTLE_TIME).await;
    let topics = vec!["moves".to_owned()];
    let first = api::PromoteLinkRequest { name: LINK.into(), topics, ..Default::default() };
    links::promote(&copy, first).await;
    sleep(SETTLE_TIME).await;
    for (client, value) in [(&copy, "0"), (&origin, "1")] {
        let received = queues::next(client, "jobs").await;
        assert_eq!(queues::value(&received), value);
        queues::ack(client, &received).await;
        let further = timeout(Duration::from_secs(3), queues::next(client, "jobs")).await;
        assert!(further.is_err(), "a record of the other cluster was delivered");
    }
}

#[apply(simulated)]
async fn a_queue_moves_back_with_its_changes() {
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    origin.create_topic(NewTopic::new("returns").partitions(1)).await.unwrap();
    origin.create_group(queue_of("jobs", &["orders", "returns"])).await.unwrap();
    sleep(SETTLE_TIME).await;
    promote(&copy, false).await;
    let leave =
        api::UnsubscribeRequest { group: "jobs".into(), topic: "returns".into(), force: true };
    copy.call(leave).await.unwrap();
    let change = api::AlterGroupRequest {
        group: "jobs".into(),
        max_attempts: Some(7),
        paused: Some(true),
        ..Default::default()
    };
    copy.alter_group(change).await.unwrap();
    sleep(SETTLE_TIME).await;

    promote(&origin, false).await;
    let queue = origin.describe_group("jobs").await.unwrap();
    assert_eq!((queue.max_attempts, queue.paused), (Some(7), Some(true)));
    assert_eq!(queue.topics, ["orders"]);
}

#[apply(simulated)]
async fn dead_letters_wait_until_their_destination_has_moved_too() {
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    origin.create_topic(NewTopic::new("parked").partitions(1)).await.unwrap();
    origin.create_group(queue_of("parked", &["parked"])).await.unwrap();
    let route =
        api::DeadLetterRoute { exchange: String::new(), routing_key: Some("parked".into()) };
    let queue = api::CreateGroupRequest {
        dead_letter_route: Some(route),
        ..queues::with_own_topic(queues::QUEUE)
    };
    origin.create_group(queue).await.unwrap();
    queues::send_one(&origin, queues::QUEUE, "", "0", Duration::ZERO).await;
    sleep(SETTLE_TIME).await;
    let topics = vec![queues::QUEUE.to_owned()];
    let first = api::PromoteLinkRequest { name: LINK.into(), topics, ..Default::default() };
    links::promote(&copy, first).await;
    queues::reject_one(&copy).await;
    sleep(SETTLE_TIME).await;

    promote(&copy, false).await;
    assert_eq!(queues::value(&queues::next(&copy, "parked").await), "0");
    assert_eq!(copy.describe_group(queues::QUEUE).await.unwrap().own_topics, [queues::QUEUE]);
}

/// Creates a queue that routes its dead letters through the exchange `events` to `mails`.
async fn create_queue_with_dead_letter_route(origin: &Cluster) {
    amqp::declare_events(&mut amqp::connect(origin, 1).await).await;
    let route = api::DeadLetterRoute {
        exchange: "events".into(),
        routing_key: Some("order.failed".into()),
    };
    let queue = api::CreateGroupRequest {
        dead_letter_route: Some(route),
        ..queues::with_own_topic(queues::QUEUE)
    };
    origin.client().create_group(queue).await.unwrap();
}

#[apply(simulated)]
async fn a_shared_exchange_does_not_hide_an_uncopied_dead_letter_queue() {
    let origin = Cluster::start(1).await;
    let standby = Cluster::start(1).await;
    let copy = standby.client();
    copy.create_link(link_to(&origin, &["bills*", "mails"])).await.unwrap();
    let mut client = amqp::connect(&origin, 1).await;
    client.call(exchange("failed", "direct")).await.unwrap();
    for (queue, dead) in [("bills", "bills.dead"), ("mails", "mails.dead")] {
        let route = Table::default().with("x-dead-letter-exchange", "failed");
        client.declare(durable(queue, route)).await.unwrap();
        client.declare(durable(dead, Table::default())).await.unwrap();
        client.call(bind("failed", queue, dead)).await.unwrap();
    }
    // The dead letters of `mails` reach a copied queue with only one of their keys.
    for key in ["bills", "urgent"] {
        client.call(bind("amq.direct", key, "mails")).await.unwrap();
    }
    // This queue needs no warning, although its name is not a key of `failed`.
    let route = Table::default().with("x-dead-letter-exchange", "failed");
    client.declare(durable("bills.audit", route)).await.unwrap();
    client.call(bind("amq.direct", "bills", "bills.audit")).await.unwrap();
    assert_move_is_refused(&copy, "add mails.dead").await;
    let warnings = copy.promote_link(links::promotion(true)).await.unwrap().warnings;
    assert!(warnings.concat().ends_with(": mails"), "{warnings:?}");
}

#[apply(simulated)]
async fn a_forced_move_warns_about_a_topic_that_the_origin_has_replaced() {
    let [mut origin, standby] = start().await;
    origin.client().delete_topic("orders").await.unwrap();
    origin.client().create_topic(NewTopic::new("orders")).await.unwrap();
    sleep(SETTLE_TIME).await;
    let dry_run = api::PromoteLinkRequest { validate_only: true, ..links::promotion(true) };
    let warnings = standby.client().promote_link(dry_run.clone()).await.unwrap().warnings;
    assert!(warnings.concat().ends_with("not counted as missing: orders"), "{warnings:?}");

    origin.node(1).kill();
    sleep(SETTLE_TIME).await;
    assert_eq!(standby.client().promote_link(dry_run).await.unwrap().warnings, warnings);
}

#[apply(simulated)]
async fn a_queue_moves_to_a_copy_that_keeps_more_records() {
    let [origin, standby] = start().await;
    origin.client().create_group(queues::with_own_topic("jobs")).await.unwrap();
    sleep(SETTLE_TIME).await;
    let copy = standby.client();
    copy.alter_topic("jobs", [].into(), vec!["retention".to_owned()]).await.unwrap();
    copy.promote_link(links::promotion(false)).await.unwrap();
}

#[apply(simulated)]
async fn doctor_reports_a_copy_whose_origin_no_longer_receives_records() {
    let origin = Cluster::start(1).await;
    origin.client().create_topic(NewTopic::new("orders")).await.unwrap();
    let [standby, third] = [Cluster::start(1).await, Cluster::start(1).await];
    for cluster in [&standby, &third] {
        cluster.client().create_link(link_to(&origin, &["orders"])).await.unwrap();
    }
    promote(&standby.client(), false).await;
    sleep(SETTLE_TIME).await;
    let problems = third.client().call(api::FindProblemsRequest::default()).await.unwrap();
    assert!(format!("{problems:?}").contains("has moved"), "{problems:?}");
    origin.client().create_link(link_to(&standby, &["orders"])).await.unwrap();
    sleep(SETTLE_TIME).await;
    assert!(third.client().call(api::FindProblemsRequest::default()).await.unwrap().ok);
}

#[apply(simulated)]
async fn a_queue_is_not_linked_or_moved_without_its_dead_letter_queue() {
    let origin = Cluster::start(1).await;
    let standby = Cluster::start(1).await;
    let link = link_to(&origin, &[queues::QUEUE]);
    standby.client().create_link(link.clone()).await.unwrap();
    create_queue_with_dead_letter_route(&origin).await;
    assert_move_is_refused(&standby.client(), "add mails").await;
    let third = Cluster::start(1).await;
    let refusal = third.client().create_link(link).await.unwrap_err().to_string();
    assert!(refusal.contains("add mails"), "{refusal}");

    let copy = standby.client();
    let dry_run = api::PromoteLinkRequest { validate_only: true, ..links::promotion(true) };
    let warnings = copy.promote_link(dry_run.clone()).await.unwrap().warnings;
    assert!(warnings.concat().contains("dead letters"), "{warnings:?}");
    let topics = vec!["*".to_owned()];
    let all = api::AlterLinkRequest { name: LINK.into(), topics, ..Default::default() };
    copy.alter_link(all).await.unwrap();
    sleep(SETTLE_TIME).await;
    assert_eq!(copy.promote_link(dry_run).await.unwrap().warnings.concat(), "");
}

#[apply(simulated)]
async fn dead_letters_wait_although_their_exchange_has_other_bindings() {
    let [origin, standby] = start().await;
    create_queue_with_dead_letter_route(&origin).await;
    queues::send_one(&origin.client(), queues::QUEUE, "", "0", Duration::ZERO).await;
    let mut local = amqp::connect(&standby, 1).await;
    local.call(exchange("events", "topic")).await.unwrap();
    local.declare(durable("local", Table::default())).await.unwrap();
    local.call(bind("events", "user.*", "local")).await.unwrap();
    let temporary = QueueDeclare { exclusive: true, ..Default::default() };
    let listener = local.declare(temporary).await.unwrap().queue;
    local.call(bind("events", "#", &listener)).await.unwrap();
    sleep(SETTLE_TIME).await;
    let copy = standby.client();
    let topics = vec![queues::QUEUE.to_owned()];
    links::promote(&copy, api::PromoteLinkRequest { topics, ..links::promotion(false) }).await;
    queues::reject_one(&copy).await;
    sleep(SETTLE_TIME).await;
    promote(&copy, false).await;
    assert_eq!(links::records(&copy, "mails", 2).await.len(), 2);
}

#[apply(simulated)]
async fn a_queue_gets_all_new_records_of_a_reopened_copy() {
    let [mut lost, other] = start().await;
    let origin = lost.client();
    let copy = other.client();
    copy.alter_link(links::pause(true)).await.unwrap();
    sleep(SETTLE_TIME).await;
    produce(&origin, "orders", 100..200).await;
    let queue = api::CreateGroupRequest {
        start: Some(GroupStart::At(OffsetSpec::Latest).into()),
        ..queue_of("jobs", &["orders"])
    };
    origin.create_group(queue).await.unwrap();
    sleep(SETTLE_TIME).await;
    lost.node(1).kill();

    copy.call(api::DeleteLinkRequest { name: LINK.into(), forget: true }).await.unwrap();
    reopen(&copy).await;
    produce(&copy, "orders", 200..400).await;
    assert_eq!(queues::value(&queues::next(&copy, "jobs").await), "200");
}

#[apply(simulated)]
async fn the_time_in_a_lost_cluster_does_not_count_as_idle() {
    let [home, mut lost] = start().await;
    let expiring = api::CreateGroupRequest { idle_expiry_ms: 60_000, ..group("billing") };
    home.client().create_group(expiring).await.unwrap();
    promote(&lost.client(), false).await;
    sleep(Duration::from_secs(55)).await;
    lost.node(1).kill();

    reopen(&home.client()).await;
    sleep(2 * SETTLE_TIME).await;
    home.client().describe_group("billing").await.unwrap();
}

/// Creates the group `billing`, which reads `orders` and a second topic.
async fn create_group_with(origin: &Cluster, topic: &str) {
    let mut request = group("billing");
    request.topics.push(topic.to_owned());
    origin.client().create_group(request).await.unwrap();
    sleep(SETTLE_TIME).await;
}

#[apply(simulated)]
async fn a_planned_move_names_a_group_that_stays_because_it_reads_a_copy() {
    let clusters: [Cluster; 2] = start().await;
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    copy.create_topic(NewTopic::new("returns").partitions(1)).await.unwrap();
    origin.create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    sleep(SETTLE_TIME).await;
    let whole = api::CreateGroupRequest { topics: vec!["orders*".to_owned()], ..group("audit") };
    origin.create_group(whole).await.unwrap();
    create_group_with(&clusters[0], "returns").await;

    let promoted = copy.promote_link(links::promotion(false)).await.unwrap();
    assert_eq!(promoted.split_groups, ["billing"]);
}

#[apply(simulated)]
async fn a_forced_move_names_a_group_with_a_topic_that_the_link_leaves_out() {
    let [mut lost, other] = start().await;
    let copy = other.client();
    let topics = vec!["orders".to_owned()];
    let narrow = api::AlterLinkRequest { name: LINK.into(), topics, ..Default::default() };
    copy.alter_link(narrow).await.unwrap();
    lost.client().create_topic(NewTopic::new("returns").partitions(1)).await.unwrap();
    lost.client().create_group(group("audit")).await.unwrap();
    create_group_with(&lost, "returns").await;
    lost.node(1).kill();

    let promoted = copy.promote_link(links::promotion(true)).await.unwrap();
    assert_eq!(promoted.split_groups, ["billing"]);
}

#[apply(simulated)]
async fn a_forced_move_does_not_count_uncopied_priorities_as_empty() {
    let [mut lost, other] = start().await;
    let copy = other.client();
    let topics = vec!["orders".to_owned(), "jobs".to_owned()];
    let narrow = api::AlterLinkRequest { name: LINK.into(), topics, ..Default::default() };
    copy.alter_link(narrow).await.unwrap();
    let queue = durable("jobs", Table::default().with("x-max-priority", 2));
    amqp::connect(&lost, 1).await.declare(queue).await.unwrap();
    sleep(2 * SETTLE_TIME).await;
    let problems = copy.call(api::FindProblemsRequest::default()).await.unwrap();
    assert!(format!("{problems:?}").contains("a forced move would lose messages"), "{problems:?}");
    lost.node(1).kill();

    let promoted = copy.promote_link(links::promotion(true)).await.unwrap();
    assert_eq!(promoted.missing_records, None);
    assert!(promoted.warnings.concat().contains("priorities"), "{promoted:?}");
}

/// Starts two clusters that copy each other's topics. The first one owns `orders`.
async fn start_pair() -> ([Cluster; 2], [Client; 2]) {
    let clusters: [Cluster; 2] = start().await;
    let clients = clusters.each_ref().map(Cluster::client);
    clients[0].create_link(link_to(&clusters[1], &["*"])).await.unwrap();
    (clusters, clients)
}

async fn assert_move_is_refused(client: &Client, reason: &str) {
    sleep(2 * SETTLE_TIME).await;
    let request = api::PromoteLinkRequest { name: LINK.into(), ..Default::default() };
    let refusal = client.promote_link(request).await.unwrap_err().to_string();
    assert!(refusal.contains(reason), "{refusal}");
}

#[apply(simulated)]
async fn a_group_moves_back_without_the_topic_that_it_has_left() {
    let (_clusters, [origin, copy]) = start_pair().await;
    origin.create_topic(NewTopic::new("returns").partitions(1)).await.unwrap();
    let topics = vec!["orders".into(), "returns".into()];
    origin.create_group(api::CreateGroupRequest { topics, ..group("billing") }).await.unwrap();
    sleep(SETTLE_TIME).await;
    promote(&copy, false).await;
    let leave =
        api::UnsubscribeRequest { group: "billing".into(), topic: "returns".into(), force: true };
    copy.call(leave).await.unwrap();
    sleep(SETTLE_TIME).await;
    promote(&origin, false).await;
    assert_eq!(origin.describe_group("billing").await.unwrap().topics, ["orders"]);
}

#[apply(simulated)]
async fn a_move_back_does_not_replace_a_recreated_queue_with_the_former_one() {
    let (mut clusters, [origin, copy]) = start_pair().await;
    origin.create_group(queue_of("jobs", &["orders"])).await.unwrap();
    sleep(SETTLE_TIME).await;
    clusters[0].node(1).kill();
    promote(&copy, true).await;
    copy.delete_group("jobs", true).await.unwrap();
    let recreated = copy.create_group(queue_of("jobs", &["orders"])).await.unwrap();
    clusters[0].start_all().await;
    assert_move_is_refused(&origin, "`quipu queue delete jobs`").await;
    origin.delete_group("jobs", false).await.unwrap();
    promote(&origin, false).await;
    assert_eq!(origin.describe_group("jobs").await.unwrap().id, recreated.id);
}

#[apply(simulated)]
async fn a_move_back_does_not_restore_former_routes() {
    let (clusters, [origin, copy]) = start_pair().await;
    let mut first = amqp::connect(&clusters[0], 1).await;
    amqp::declare_events(&mut first).await;
    let (source, destination) = ("amq.fanout", "events");
    let route = ExchangeBind {
        source: source.into(),
        destination: destination.into(),
        ..Default::default()
    };
    first.call(route).await.unwrap();
    sleep(SETTLE_TIME).await;
    promote(&copy, false).await;

    let mut second = amqp::connect(&clusters[1], 1).await;
    let unbind = ExchangeUnbind {
        source: source.into(),
        destination: destination.into(),
        ..Default::default()
    };
    second.call(unbind).await.unwrap();
    assert_move_is_refused(&origin, "amq.fanout").await;
    let delete = ExchangeDelete { exchange: "events".into(), ..Default::default() };
    second.call(delete.clone()).await.unwrap();
    second.call(exchange("events", "direct")).await.unwrap();
    second.call(bind("events", "order.paid", "mails")).await.unwrap();
    assert_move_is_refused(&origin, "other settings").await;

    first.call(delete).await.unwrap();
    promote(&origin, false).await;
    first.call(exchange("events", "direct")).await.unwrap();
    assert_eq!(first.publish("events", "order.paid", "after").await, Ok(Confirm::Stored));
}

#[apply(simulated)]
async fn a_standby_refuses_messages_for_the_queues_that_it_copies() {
    let [origin, standby] = start().await;
    amqp::declare_events(&mut amqp::connect(&origin, 1).await).await;
    sleep(SETTLE_TIME).await;
    for (name, key) in [("", "mails"), ("events", "order.paid")] {
        let mut early = amqp::connect(&standby, 1).await;
        early.call(exchange("events", "topic")).await.unwrap();
        assert!(early.publish("", "unknown", "unroutable").await.is_ok());
        early.publish(name, key, "early").await.unwrap_err();
    }
}

#[apply(simulated)]
async fn a_temporary_listener_does_not_make_a_standby_accept_messages() {
    let [origin, standby] = start().await;
    amqp::declare_events(&mut amqp::connect(&origin, 1).await).await;
    sleep(SETTLE_TIME).await;
    let mut early = amqp::connect(&standby, 1).await;
    early.call(exchange("events", "topic")).await.unwrap();
    let tap = QueueDeclare { queue: "tap".into(), auto_delete: true, ..Default::default() };
    early.declare(tap).await.unwrap();
    early.call(bind("events", "#", "tap")).await.unwrap();
    let record = api::LogRecord { key: Some("order.paid".into()), ..Default::default() };
    let publish = api::PublishRequest { exchange: "events".into(), records: vec![record] };
    standby.client().call(publish).await.unwrap_err();
    early.publish("events", "order.paid", "early").await.unwrap_err();
}

#[apply(simulated)]
async fn a_standby_follows_the_routes_of_its_origin_before_it_drops_a_message() {
    let [origin, standby] = start().await;
    let mut owner = amqp::connect(&origin, 1).await;
    amqp::declare_events(&mut owner).await;
    let route = ExchangeBind {
        source: "amq.fanout".into(),
        destination: "events".into(),
        ..Default::default()
    };
    owner.call(route).await.unwrap();
    sleep(SETTLE_TIME).await;
    for name in ["events", "amq.fanout"] {
        let mut early = amqp::connect(&standby, 1).await;
        early.call(exchange("events", "topic")).await.unwrap();
        early.declare(durable("local", Default::default())).await.unwrap();
        early.call(bind("events", "user.*", "local")).await.unwrap();
        assert!(early.publish(name, "unknown", "unroutable").await.is_ok());
        early.publish(name, "order.paid", "early").await.unwrap_err();
    }
}

#[apply(simulated)]
async fn a_move_back_does_not_revive_a_queue_that_was_deleted_during_an_outage() {
    let (mut clusters, [origin, copy]) = start_pair().await;
    origin.create_group(queue_of("jobs", &["orders"])).await.unwrap();
    sleep(SETTLE_TIME).await;
    clusters[0].node(1).kill();
    promote(&copy, true).await;
    copy.delete_group("jobs", true).await.unwrap();
    clusters[0].start_all().await;
    assert_move_is_refused(&origin, "`quipu queue delete jobs`").await;
    origin.delete_group("jobs", false).await.unwrap();
    promote(&origin, false).await;
}

#[apply(simulated)]
async fn a_standby_refuses_to_declare_a_queue_that_it_copies() {
    let (_clusters, [origin, copy]) = start_pair().await;
    let queue = origin.create_group(queues::with_own_topic("jobs")).await.unwrap();
    sleep(SETTLE_TIME).await;
    // SQS's CreateQueue sends the second request if the first one finds a topic.
    for request in [queues::with_own_topic("jobs"), queue_of("jobs", &["jobs"])] {
        let refusal = copy.create_group(request).await.unwrap_err();
        assert_eq!(refusal.reason(), api::ErrorReason::ReadOnlyMirror);
    }
    promote(&copy, false).await;
    assert_eq!(copy.describe_group("jobs").await.unwrap().id, queue.id);
}

#[apply(simulated)]
async fn a_topic_that_deletes_consumed_records_does_not_move_without_its_group() {
    let (_clusters, [origin, copy]) = start_pair().await;
    origin.create_topic(NewTopic::new("jobs").config("retention", "consumed")).await.unwrap();
    let queue = origin.create_group(queue_of("billing", &["jobs"])).await.unwrap();
    sleep(SETTLE_TIME).await;
    copy.create_group(queue_of("billing", &["jobs"])).await.unwrap();
    assert_move_is_refused(&copy, "cannot move with jobs").await;
    copy.delete_group("billing", false).await.unwrap();
    promote(&copy, false).await;
    assert_eq!(copy.describe_group("billing").await.unwrap().id, queue.id);
}

#[apply(simulated)]
async fn a_queue_does_not_move_without_its_priorities() {
    let [origin, standby] = start().await;
    let queue = durable("jobs", Table::default().with("x-max-priority", 2));
    amqp::connect(&origin, 1).await.declare(queue).await.unwrap();
    sleep(2 * SETTLE_TIME).await;
    let copy = standby.client();
    let part = api::PromoteLinkRequest { topics: vec!["jobs".into()], ..links::promotion(false) };
    let refusal = copy.promote_link(part).await.unwrap_err().to_string();
    assert!(refusal.contains("jobs.priority-*"), "{refusal}");
    let topics = vec!["jobs".to_owned()];
    let narrow = api::AlterLinkRequest { name: LINK.into(), topics, ..Default::default() };
    let refusal = copy.alter_link(narrow).await.unwrap_err().to_string();
    assert!(refusal.contains("jobs.priority-*"), "{refusal}");
    let third = Cluster::start(1).await;
    let refusal = third.client().create_link(link_to(&origin, &["jobs"])).await.unwrap_err();
    assert!(refusal.to_string().contains("jobs.priority-*"), "{refusal}");
    promote(&copy, false).await;
}
