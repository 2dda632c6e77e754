//! A restore has the groups, queues and users of its time.

use std::time::Duration;

use quipu::amqp::codec::Table;
use quipu::amqp::codec::methods::{ExchangeBind, ExchangeUnbind, QueueDeclare, QueueDelete};
use quipu::client::{Client, NewTopic, OffsetSpec};
use quipu::cluster::command::{CommandKind, SetUser, User};
use quipu::proto::v1::{
    AckRequest, AlterGroupRequest, CreateGroupRequest, DeleteExchangeRequest,
    DescribeBucketRequest, GroupMode, NackRequest, ReceiveRequest, RestoreRequest,
    SetBucketRequest, UnsubscribeRequest, WriteRequest,
};
use quipu::skips::SKIP_OFFSETS;
use quipu::types::now_ms;
use quipu_testing::amqp::{Confirm, bind, durable, exchange};
use quipu_testing::load::TOPIC;
use quipu_testing::transactions::records;
use tokio::time::sleep;

use super::store::{Store, URL};
use super::{
    Site, configure, content, expect_refusal, of_topic, produce, restore, restore_as_drill,
    start_cluster, take_bucket, wait_for_backup, whole,
};
use crate::cluster::Cluster;
use crate::{amqp, kernel};

async fn create_group(
    client: &Client,
    name: &str,
    mode: GroupMode,
    topics: &[&str],
    start: OffsetSpec,
) {
    let request = CreateGroupRequest {
        name: name.to_owned(),
        mode: mode.into(),
        topics: topics.iter().map(ToString::to_string).collect(),
        start: Some(start.into()),
        ..Default::default()
    };
    client.create_group(request).await.unwrap();
}

/// Leases records of the queue `jobs` for a second, and returns their offsets and receipts.
async fn lease(client: &Client, max_records: u32) -> (Vec<u64>, Vec<String>) {
    let request = ReceiveRequest {
        group: "jobs".to_owned(),
        max_records,
        lease_ms: 1_000,
        wait_ms: Some(500),
        ..Default::default()
    };
    let deliveries = client.call(request).await.unwrap().deliveries;
    deliveries.into_iter().map(|delivery| (delivery.offset, delivery.receipt)).unzip()
}

/// Finishes one job together with its result. Returns false if no job waits.
async fn work(client: &Client) -> bool {
    let (offsets, receipts) = lease(client, 1).await;
    let Some(offset) = offsets.first() else { return false };
    let records = vec![records("results", Some(0), &[offset.to_string()])];
    client
        .call(WriteRequest { records, acks: vec![AckRequest { receipts }], ..Default::default() })
        .await
        .unwrap();
    true
}

#[apply(simulated)]
async fn a_job_that_a_transaction_holds_is_finished_with_its_result_or_comes_again() {
    let site = Site::start(1).await;
    let client = &site.client;
    client.create_topic(NewTopic::new("results").partitions(1)).await.unwrap();
    create_group(client, "jobs", GroupMode::Queue, &[TOPIC], OffsetSpec::Earliest).await;
    produce(client, TOPIC, 0..2).await;
    sleep(Duration::from_secs(5)).await;
    work(client).await;
    // Each step of the transaction takes long enough for a restore between two steps.
    site.cluster.nodes[0].disk.slow_down(Duration::from_millis(40));
    let began_ms = now_ms();
    work(client).await;
    sleep(Duration::from_millis(100)).await;
    let ended_ms = now_ms();
    site.cluster.nodes[0].disk.repair();
    wait_for_backup(client).await;

    let mut copies = Vec::new();
    for step in 0..8 {
        copies.push(restore_as_drill(began_ms + (ended_ms - began_ms) * step / 7).await);
    }
    // A lease that an aborted transaction has held lasts 30 seconds. Its end counts as a failure,
    // which delays the job.
    for pause_s in [0, 32, 3] {
        sleep(Duration::from_secs(pause_s)).await;
        for copy in &copies {
            work(&copy.client()).await;
        }
    }
    for copy in copies {
        let results = content(&copy.client(), "results").await;
        let offsets = copy.client().fetch_offsets("jobs", Vec::new()).await.unwrap();
        assert_eq!((results[&0].len(), offsets[0].lag()), (2, 0), "{offsets:?}");
    }
}

#[apply(simulated)]
async fn a_restore_to_the_moment_before_a_mistake_does_not_repeat_the_mistake() {
    let site = Site::start(1).await;
    let client = &site.client;
    produce(client, TOPIC, 0..10).await;
    sleep(Duration::from_secs(5)).await;
    // The queue is created, changed and deleted between two tails.
    site.wait_for_tail().await;
    create_group(client, "jobs", GroupMode::Queue, &[TOPIC], OffsetSpec::Earliest).await;
    let (_, mut receipts) = lease(client, 4).await;
    let dead = receipts.split_off(3);
    client.call(AckRequest { receipts }).await.unwrap();
    client
        .call(NackRequest { receipts: dead, dead_letter: true, ..Default::default() })
        .await
        .unwrap();
    let alter = |max_attempts| AlterGroupRequest {
        group: "jobs".to_owned(),
        max_attempts: Some(max_attempts),
        ..Default::default()
    };
    client.alter_group(alter(5)).await.unwrap();
    let time_ms = now_ms() + 5;
    sleep(Duration::from_millis(10)).await;
    client.alter_group(alter(1)).await.unwrap();
    client.delete_group("jobs", true).await.unwrap();
    create_group(client, "jobs", GroupMode::Queue, &[TOPIC], OffsetSpec::Latest).await;
    wait_for_backup(client).await;

    let copy = restore_as_drill(time_ms).await;
    let client = copy.client();
    assert_eq!(client.describe_group("jobs").await.unwrap().max_attempts, Some(5));
    assert_eq!(client.fetch_offsets("jobs", Vec::new()).await.unwrap()[0].dead_letters, Some(1));
    assert_eq!(lease(&client, 10).await.0, [4, 5, 6, 7, 8, 9]);
}

#[apply(simulated)]
async fn no_restored_queue_starts_after_the_end_of_its_log() {
    let site = Site::start(1).await;
    let client = &site.client;
    produce(client, TOPIC, 0..10).await;
    sleep(Duration::from_secs(10)).await;
    site.wait_for_tail().await;
    let before_queue = now_ms();
    sleep(Duration::from_millis(10)).await;
    produce(client, TOPIC, 10..20).await;
    create_group(client, "jobs", GroupMode::Queue, &[TOPIC], OffsetSpec::Latest).await;
    wait_for_backup(client).await;
    assert_eq!(restore_as_drill(before_queue).await.client().list_groups("").await.unwrap(), []);

    // After a loss, the log ends before the start of the queue.
    let mut site = site;
    let mut last = site.objects();
    last.retain(|path| path.contains("/00000000000000000020_"));
    site.cluster.node(1).kill();
    for path in last {
        site.store.state().objects.remove(&path);
    }
    let copy = start_cluster(1).await;
    let client = copy.client();
    restore(&client, RestoreRequest { is_drill: true, is_partial: true, ..whole() }).await;
    let end = client.list_offsets(TOPIC, vec![0], OffsetSpec::Latest).await.unwrap()[0].offset;
    assert!(end < SKIP_OFFSETS + 20, "the restore has lost no record");
    produce(&client, TOPIC, 100..103).await;
    assert_eq!(lease(&client, 10).await.0, [end, end + 1, end + 2]);
}

#[apply(simulated)]
async fn a_group_that_a_client_has_created_too_early_does_not_take_the_place_of_the_saved_group() {
    let site = Site::start(1).await;
    site.wait_for_tail().await;
    produce(&site.client, TOPIC, 0..10).await;
    create_group(&site.client, "billing", GroupMode::Ordered, &[TOPIC], OffsetSpec::Offset(4))
        .await;
    create_group(&site.client, "waiting", GroupMode::Ordered, &["later.*"], OffsetSpec::Earliest)
        .await;
    let time_ms = wait_for_backup(&site.client).await;

    let new = start_cluster(1).await;
    let client = new.client();
    create_group(&client, "billing", GroupMode::Ordered, &["order*"], OffsetSpec::Latest).await;
    restore(&client, RestoreRequest { is_drill: true, ..whole() }).await;
    assert_eq!(client.fetch_offsets("billing", Vec::new()).await.unwrap()[0].next_offset, 4);
    client.describe_group("waiting").await.expect("a group without a topic comes back, too");

    // A group that reads other topics has offsets to lose, so the operator decides.
    let client = &site.client;
    client.delete_topic(TOPIC).await.unwrap();
    client.delete_group("billing", true).await.unwrap();
    client.create_topic(NewTopic::new("other")).await.unwrap();
    create_group(client, "billing", GroupMode::Ordered, &["other"], OffsetSpec::Earliest).await;
    expect_refusal(
        client.call(of_topic(time_ms)).await,
        "group billing: another group has this name",
    );
    restore(client, RestoreRequest { is_partial: true, ..of_topic(time_ms) }).await;
    assert_eq!(client.describe_group("billing").await.unwrap().topics, ["other"]);
}

#[apply(simulated)]
async fn a_restored_topic_gets_back_the_queue_that_has_unsubscribed_since() {
    let site = Site::start(1).await;
    let client = &site.client;
    site.wait_for_tail().await;
    client.create_topic(NewTopic::new("other")).await.unwrap();
    create_group(client, "jobs", GroupMode::Queue, &[TOPIC, "other"], OffsetSpec::Earliest).await;
    site.set(TOPIC, "retention", "subscribed").await;
    produce(client, TOPIC, 0..3).await;
    let time_ms = wait_for_backup(client).await;
    let unsubscribe =
        UnsubscribeRequest { group: "jobs".to_owned(), topic: TOPIC.to_owned(), force: true };
    client.call(unsubscribe).await.unwrap();
    client.delete_topic(TOPIC).await.unwrap();
    restore(client, of_topic(time_ms)).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(lease(client, 10).await.0, [0, 1, 2]);
}

#[apply(simulated)]
async fn the_records_of_a_restored_topic_do_not_age_while_the_topic_is_gone() {
    let site = Site::start(1).await;
    let client = &site.client;
    site.keep_history().await;
    site.set(TOPIC, "retention.ms", "60000").await;
    site.wait_for_tail().await;
    produce(client, TOPIC, 0..50).await;
    let time_ms = wait_for_backup(client).await;
    client.delete_topic(TOPIC).await.unwrap();
    sleep(Duration::from_secs(120)).await;
    let notes = restore(client, of_topic(time_ms)).await.notes;
    assert!(notes[0].starts_with("retention goes on"), "{notes:?}");
    sleep(Duration::from_secs(40)).await;
    assert_eq!(site.earliest().await, 0);
    sleep(Duration::from_secs(80)).await;
    assert!(site.earliest().await >= 50);
}

#[apply(simulated)]
async fn an_outage_does_not_age_the_records_of_a_restored_topic() {
    let site = Site::start(1).await;
    site.keep_history().await;
    site.set(TOPIC, "retention.ms", "120000").await;
    produce(&site.client, TOPIC, 0..50).await;
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    site.client.delete_topic(TOPIC).await.unwrap();
    sleep(Duration::from_secs(180)).await;
    restore(&site.client, of_topic(time_ms)).await;
    // To the cluster, an outage looks like a clock jump.
    kernel::set_clock_offset(site.cluster.nodes[0].host, 3_600_000);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(site.earliest().await, 0);
}

#[apply(simulated)]
async fn a_restore_to_a_time_in_an_outage_does_not_age_the_records() {
    let mut site = Site::start(1).await;
    site.keep_history().await;
    site.set(TOPIC, "retention.ms", "120000").await;
    produce(&site.client, TOPIC, 0..50).await;
    wait_for_backup(&site.client).await;
    site.cluster.node(1).stop().await;
    sleep(Duration::from_secs(300)).await;
    let time_ms = now_ms();
    sleep(Duration::from_secs(120)).await;
    site.cluster.start_all().await;
    wait_for_backup(&site.client).await;
    let copy = restore_as_drill(time_ms).await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(content(&copy.client(), TOPIC).await[&0].len(), 50);
}

#[apply(simulated)]
async fn a_topic_that_is_deleted_just_after_a_burst_is_restored_with_the_whole_burst() {
    let site = Site::start(1).await;
    let client = &site.client;
    produce(client, TOPIC, 0..1).await;
    wait_for_backup(client).await;
    // Each batch fills the row of a tail.
    let mut rng = kernel::rng();
    for _ in 0..5 {
        let value = (0..150_000).map(|_| char::from(b'0' + rng.below(75) as u8)).collect();
        client.call(records(TOPIC, Some(0), &[value])).await.unwrap();
    }
    let time_ms = now_ms() + 1;
    sleep(Duration::from_millis(2)).await;
    client.delete_topic(TOPIC).await.unwrap();
    sleep(Duration::from_secs(25)).await;
    restore(client, of_topic(time_ms)).await;
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await.unwrap();
    assert_eq!(ends[0].offset, SKIP_OFFSETS + 6);
}

#[apply(simulated)]
async fn a_restore_without_tls_keeps_the_users() {
    let site = Site::start(1).await;
    let user = User { name: "shop".to_owned(), ..User::default() };
    let set = SetUser { name: user.name.clone(), after: Some(user), ..SetUser::default() };
    site.cluster.nodes[0].engine().propose(CommandKind::SetUser(set).into()).await;
    wait_for_backup(&site.client).await;
    let copy = restore_as_drill(0).await;
    copy.settle().await;
    assert!(copy.nodes[0].engine().state().user("shop").is_some());
    let described = format!("{:?}", copy.client().call(DescribeBucketRequest::default()).await);
    assert_eq!(described.contains("has no TLS"), !quipu_testing::tls::is_required(), "{described}");
}

#[apply(simulated)]
async fn a_restore_takes_no_identity_from_a_present_user() {
    let identities = vec!["oidc:ann".to_owned()];
    let create = |name: &str| {
        let user =
            User { name: name.to_owned(), identities: identities.clone(), ..User::default() };
        let set = SetUser { name: name.to_owned(), after: Some(user), ..SetUser::default() };
        CommandKind::SetUser(set)
    };
    let site = Site::start(1).await;
    site.cluster.nodes[0].engine().propose(create("former").into()).await;
    wait_for_backup(&site.client).await;
    let copy = start_cluster(1).await;
    copy.nodes[0].engine().propose(create("present").into()).await;
    let notes = restore(&copy.client(), RestoreRequest { is_drill: true, ..whole() }).await.notes;
    copy.settle().await;
    let state = copy.nodes[0].engine().state();
    assert_eq!(state.user_with_identity(&identities).unwrap().0.name, "present");
    assert!(notes.iter().any(|note| note.contains("oidc:ann")), "{notes:?}");
}

#[apply(simulated)]
async fn tails_from_a_clock_that_was_ahead_do_not_hide_later_records() {
    restore_around_a_jump(86_400_000).await;
}

#[apply(simulated)]
async fn tails_from_a_clock_that_was_behind_do_not_hide_earlier_records() {
    restore_around_a_jump(-86_400_000).await;
}

async fn restore_around_a_jump(offset_ms: i64) {
    let mut site = Site::start(1).await;
    site.keep_history().await;
    let host = site.cluster.nodes[0].host;
    produce(&site.client, TOPIC, 0..5).await;
    sleep(Duration::from_secs(30)).await;
    let before_jump = wait_for_backup(&site.client).await;
    kernel::set_clock_offset(host, offset_ms);
    sleep(Duration::from_secs(3)).await;
    produce(&site.client, TOPIC, 5..10).await;
    sleep(Duration::from_secs(6)).await;
    let during_jump = now_ms();
    kernel::set_clock_offset(host, 0);
    sleep(Duration::from_secs(3)).await;
    produce(&site.client, TOPIC, 10..15).await;
    sleep(Duration::from_secs(30)).await;
    site.cluster.node(1).kill();

    for (time_ms, count) in [(0, 15), (before_jump, 5)] {
        assert_eq!(
            content(&restore_as_drill(time_ms).await.client(), TOPIC).await[&0].len(),
            count
        );
    }
    let request = RestoreRequest { is_drill: true, time_ms: during_jump, ..whole() };
    expect_refusal(
        start_cluster(1).await.client().call(request).await,
        "clocks of the cluster were wrong",
    );
}

/// The first object of a compacted topic can begin after the time of a restore. If the clock was
/// behind meanwhile, the append time at that beginning looks early enough.
#[apply(simulated)]
async fn a_restore_names_a_new_topic_that_was_compacted_while_the_clock_was_behind() {
    let store = Store::start().await;
    let cluster = Cluster::start_with(1, |config| {
        configure(config);
        config.compaction.delay = Duration::from_secs(1);
    })
    .await;
    let client = cluster.client();
    let host = cluster.nodes[0].host;
    client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await.unwrap();
    sleep(Duration::from_secs(30)).await;

    store.state().refused = Some("logs");
    let topic = NewTopic::new(TOPIC)
        .partitions(1)
        .config("cleanup.policy", "compact")
        .config("max.compaction.lag.ms", "1");
    client.create_topic(topic).await.unwrap();
    let time_ms = now_ms();
    sleep(Duration::from_secs(5)).await;

    kernel::set_clock_offset(host, -86_400_000);
    sleep(Duration::from_secs(3)).await;
    produce(&client, TOPIC, 0..20).await;
    sleep(Duration::from_secs(5)).await;
    kernel::set_clock_offset(host, 0);
    store.state().refused = None;
    sleep(Duration::from_secs(60)).await;

    let copy = start_cluster(1).await;
    let client = copy.client();
    restore(&client, RestoreRequest { is_drill: true, is_partial: true, time_ms, ..whole() }).await;
    let bucket = client.call(DescribeBucketRequest::default()).await.unwrap().bucket.unwrap();
    let losses = bucket.last_restore.unwrap().losses;
    let expected = format!("{TOPIC}/0: the clocks were wrong");
    assert!(losses.iter().any(|loss| loss.starts_with(&expected)), "{losses:?}");
}

#[apply(simulated)]
async fn a_restore_has_the_exchanges_and_bindings_of_its_time() {
    let site = Site::start(1).await;
    let mut client = amqp::connect(&site.cluster, 1).await;
    amqp::declare_events(&mut client).await;
    client.declare(QueueDeclare { exclusive: true, ..QueueDeclare::default() }).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    sleep(Duration::from_secs(1)).await;
    let delete = DeleteExchangeRequest { name: "events".to_owned(), force: true };
    site.client.call(delete).await.unwrap();
    wait_for_backup(&site.client).await;

    let copy = restore_as_drill(time_ms).await;
    amqp::expect_events(&mut amqp::connect(&copy, 1).await).await;
    let queue = copy.client().describe_group("mails").await.unwrap();
    assert_eq!(queue.processing_timeout_ms, Some(1_800_000));
    assert_eq!(copy.client().list_topics("amq.").await.unwrap(), []);
}

#[apply(simulated)]
async fn a_restore_into_the_same_cluster_brings_no_deleted_user_back() {
    let site = Site::start(1).await;
    let engine = site.cluster.nodes[0].engine();
    let user = User { name: "shop".to_owned(), ..User::default() };
    let create =
        SetUser { name: user.name.clone(), after: Some(user.clone()), ..SetUser::default() };
    engine.propose(CommandKind::SetUser(create).into()).await;
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    site.client.delete_topic(TOPIC).await.unwrap();
    site.client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let delete = SetUser { name: user.name.clone(), before: Some(user), ..SetUser::default() };
    engine.propose(CommandKind::SetUser(delete).into()).await;

    restore(&site.client, RestoreRequest { time_ms, ..whole() }).await;
    site.cluster.settle().await;
    assert!(engine.state().user("shop").is_none());
}

#[apply(simulated)]
async fn a_restore_names_the_records_that_a_return_to_disk_snapshots_has_lost() {
    let mut site = Site::start(1).await;
    site.keep_history().await;
    produce(&site.client, TOPIC, 0..5).await;
    wait_for_backup(&site.client).await;
    let snapshot = site.cluster.nodes[0].disk.files.fork();
    produce(&site.client, TOPIC, 5..10).await;
    sleep(Duration::from_secs(5)).await;
    let complete_ms = wait_for_backup(&site.client).await;
    let last_ms = now_ms();
    let node = site.cluster.node(1);
    node.kill();
    node.disk.files.put_back(&snapshot);
    node.disk.files.process_crash();
    sleep(Duration::from_secs(10)).await;
    site.cluster.start_all().await;
    let client = site.cluster.client();
    take_bucket(&client).await.unwrap();
    sleep(Duration::from_secs(20)).await;

    let old = |time_ms| RestoreRequest { rename: "old".to_owned(), ..of_topic(time_ms) };
    expect_refusal(client.call(old(last_ms)).await, "disk snapshots");
    restore(&client, old(complete_ms)).await;
    assert_eq!(content(&client, "old").await[&0].len(), 10);
}

#[apply(simulated)]
async fn a_restore_of_a_queue_includes_its_priorities() {
    let site = Site::start(1).await;
    let mut client = amqp::connect(&site.cluster, 1).await;
    client.declare(durable("jobs", Table::default().with("x-max-priority", 2))).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    client.call(QueueDelete { queue: "jobs".to_owned(), ..Default::default() }).await.unwrap();

    let of = |name: &str| RestoreRequest { topics: vec![name.to_owned()], ..of_topic(time_ms) };
    assert_eq!(restore(&site.client, of("jobs")).await.topics.len(), 3);
}

#[apply(simulated)]
async fn a_pattern_does_not_restore_a_deleted_topic_without_its_last_records() {
    let site = Site::start(1).await;
    sleep(Duration::from_secs(5)).await;
    wait_for_backup(&site.client).await;
    produce(&site.client, TOPIC, 0..3).await;
    site.client.delete_topic(TOPIC).await.unwrap();
    let request = RestoreRequest { topics: vec![format!("{TOPIC}*")], ..of_topic(0) };
    expect_refusal(site.client.call(request).await, "without its last records");
}

#[apply(simulated)]
async fn all_priorities_of_a_deleted_queue_are_complete_at_its_deletion() {
    let site = Site::start(3).await;
    site.keep_history().await;
    for name in ["jobs", "mails", "tasks"] {
        let mut client = amqp::connect(&site.cluster, 1).await;
        client.declare(durable(name, Table::default().with("x-max-priority", 3))).await.unwrap();
        wait_for_backup(&site.client).await;
        client.call(QueueDelete { queue: name.to_owned(), ..Default::default() }).await.unwrap();
        let topics = vec![name.to_owned(), format!("{name}.priority-*")];
        restore(&site.client, RestoreRequest { topics, ..of_topic(now_ms()) }).await;
    }
}

#[apply(simulated)]
async fn a_queue_whose_topic_is_left_out_does_not_block_its_exchange() {
    let site = Site::start(1).await;
    let mut client = amqp::connect(&site.cluster, 1).await;
    amqp::declare_events(&mut client).await;
    client.declare(durable("jobs", Table::default())).await.unwrap();
    create_group(&site.client, TOPIC, GroupMode::Queue, &[TOPIC], OffsetSpec::Earliest).await;
    for queue in ["jobs", TOPIC] {
        client.call(bind("events", "order.*", queue)).await.unwrap();
    }
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;

    let copy = start_cluster(1).await;
    let excluded_topics = vec!["jobs".to_owned(), TOPIC.to_owned()];
    restore(&copy.client(), RestoreRequest { is_drill: true, time_ms, excluded_topics, ..whole() })
        .await;
    amqp::expect_events(&mut amqp::connect(&copy, 1).await).await;
    assert_eq!(copy.client().list_groups("jobs").await.unwrap(), []);
}

#[apply(simulated)]
async fn a_restored_queue_keeps_its_start_in_a_topic_that_is_not_restored() {
    let site = Site::start(1).await;
    let client = &site.client;
    client.create_topic(NewTopic::new("other").partitions(1)).await.unwrap();
    produce(client, "other", 0..3).await;
    create_group(client, "jobs", GroupMode::Queue, &[TOPIC, "other"], OffsetSpec::Latest).await;
    produce(client, "other", 3..4).await;
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(client).await;
    client.delete_group("jobs", true).await.unwrap();
    client.delete_topic(TOPIC).await.unwrap();

    expect_refusal(client.call(of_topic(time_ms)).await, "group jobs: its offsets in other");
    restore(client, RestoreRequest { is_partial: true, ..of_topic(time_ms) }).await;
    assert_eq!(lease(client, 10).await.0, [3]);
}

#[apply(simulated)]
async fn the_restore_of_a_queue_does_not_bind_two_present_exchanges_again() {
    let site = Site::start(1).await;
    let mut client = amqp::connect(&site.cluster, 1).await;
    amqp::declare_events(&mut client).await;
    client.call(exchange("private", "fanout")).await.unwrap();
    let (source, destination) = ("private".to_owned(), "events".to_owned());
    let binding = ExchangeBind {
        source: source.clone(),
        destination: destination.clone(),
        ..Default::default()
    };
    client.call(binding).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    client.call(ExchangeUnbind { source, destination, ..Default::default() }).await.unwrap();
    site.client.delete_topic("mails").await.unwrap();

    let request = RestoreRequest { topics: vec!["mails".to_owned()], ..of_topic(time_ms) };
    let notes = restore(&site.client, request).await.notes;
    assert_eq!(client.publish("private", "order.paid", "").await, Ok(Confirm::Returned));
    assert!(notes.iter().any(|note| note.ends_with("private to events")), "{notes:?}");
    amqp::expect_events(&mut client).await;
}

#[apply(simulated)]
async fn a_renamed_topic_of_a_queue_has_a_note_about_unfinished_records() {
    let site = Site::start(1).await;
    let mut client = amqp::connect(&site.cluster, 1).await;
    amqp::declare_events(&mut client).await;
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    let topics = vec!["mails".to_owned()];
    let request = RestoreRequest { topics, rename: "old".to_owned(), ..of_topic(time_ms) };
    let notes = restore(&site.client, request).await.notes;
    assert!(notes.iter().any(|note| note.contains("dead letters")), "{notes:?}");
}

#[apply(simulated)]
async fn a_restore_names_the_groups_that_match_a_new_name() {
    let site = Site::start(1).await;
    let pattern = format!("*{TOPIC}");
    create_group(&site.client, "jobs", GroupMode::Queue, &[&pattern], OffsetSpec::Earliest).await;
    sleep(Duration::from_secs(5)).await;
    let time_ms = wait_for_backup(&site.client).await;
    let request = RestoreRequest { rename: "old.*".to_owned(), ..of_topic(time_ms) };
    let notes = restore(&site.client, request).await.notes;
    assert!(notes.iter().any(|note| note.contains("jobs in old.")), "{notes:?}");
}
