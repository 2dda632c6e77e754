//! Retries and transactions across takeovers. A switchover stores nothing twice, and a failover
//! skips no result.

use std::time::Duration;

use quipu::client::{Client, ErrorReason, NewTopic};
use quipu::proto::v1::{
    AckRequest, CommitOffsetsRequest, CreateGroupRequest, DetachStandbyRequest, FailoverRequest,
    GroupMode, OffsetCommit, ProduceRequest, RepeatedWork, SwitchoverRequest, WriteRequest,
};
use quipu_testing::load::TOPIC;
use quipu_testing::queues::{ack, create_group_of, next, receive_now, value};
use quipu_testing::transactions::{numbered_write, records};
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::{Pair, SETTLE_TIME, is_serving, kill, operator_of, values};
use crate::cluster::Cluster;
use crate::kafka::transactions::Producer;
use crate::kernel::{self, Network};
use crate::links::{group, produce};

/// The topic that the transforms read. Their results go to [`TOPIC`].
const INPUT: &str = "carts";
const GROUP: &str = "billing";
const PRODUCER_FENCED: i16 = 90;

/// Returns the call of an outbox that stores its number.
fn row(number: u64) -> WriteRequest {
    let records = vec![records(TOPIC, Some(0), &[number.to_string()])];
    WriteRequest { records, ..numbered_write(TOPIC, "relay", number) }
}

#[apply(simulated)]
async fn a_switchover_and_the_way_back_store_no_retry_twice() {
    let mut pair = Pair::start(3).await;
    let client = pair.client();
    for number in [100, 102, 104] {
        let stored = client.call(row(number)).await.unwrap();
        let message = records(TOPIC, Some(0), &[(number + 1).to_string()]);
        let message = ProduceRequest { message_id: format!("order-{number}"), ..message };
        client.call(message.clone()).await.unwrap();
        pair.switch_over().await;
        let repeated = client.call(row(number)).await.unwrap();
        assert!(repeated.is_repeated);
        assert_eq!(repeated.batches, stored.batches);
        client.call(message).await.unwrap();
        // A writer that another has passed stays fenced, and a number names one content.
        client.call(row(number - 1)).await.unwrap_err();
        let reused = client.call(WriteRequest { number, ..row(0) }).await.unwrap_err();
        assert_eq!(reused.reason(), ErrorReason::IdReused);
    }
    assert_eq!(values(&client, TOPIC).await, Vec::from_iter(0..106));
}

#[apply(simulated)]
async fn a_kafka_producer_learns_its_commit_after_a_switchover_and_a_fenced_one_stays_fenced() {
    let mut pair = Pair::start(1).await;
    let mut fenced = Producer::start(&pair.primary().addresses(), 60_000).await;
    let mut producer = Producer::start(&pair.primary().addresses(), 60_000).await;
    for value in ["100", "101"] {
        producer.write(value).await;
        assert_eq!(producer.end(true).await, 0);
        pair.switch_over().await;
        producer.move_to(&pair.primary().addresses()).await;
        assert_eq!(producer.end(true).await, 0, "the client has missed the first response");
        fenced.move_to(&pair.primary().addresses()).await;
        assert_eq!(fenced.try_renew().await, PRODUCER_FENCED);
    }
    producer.write("666").await;
    pair.switch_over().await;
    producer.move_to(&pair.primary().addresses()).await;
    assert_ne!(producer.end(true).await, 0, "the switchover has aborted the transaction");
    assert_eq!(producer.end(false).await, 0);
    producer.write("102").await;
    assert_eq!(producer.end(true).await, 0);
    assert_eq!(values(&pair.client(), TOPIC).await, Vec::from_iter(0..103));
}

#[apply(simulated)]
async fn a_failover_forgets_the_writers_of_an_unfinished_switchover() {
    let mut pair = Pair::start(1).await;
    let home = pair.primary().addresses();
    let client = pair.primary().client();
    client.call(row(100)).await.unwrap();
    Producer::start(&home, 60_000).await;
    let operator = pair.operator();
    tokio::spawn(async move { operator.call(SwitchoverRequest {}).await });
    let standby = pair.standby().node(1).engine();
    for _ in 0..10_000 {
        if standby.state().topic_named("__quipu.transactions").is_some() {
            break;
        }
        sleep(Duration::from_millis(1)).await;
    }
    drop(standby);
    pair.cut();
    wait_for("the end of the pause", async || is_serving(&pair.clusters[0]).await).await;
    client.call(row(101)).await.unwrap();
    let mut producer = Producer::start(&home, 60_000).await;
    kill(pair.primary());
    pair.fail_over().await;
    kernel::network(Network::heal);
    assert!(!pair.primary().client().call(row(101)).await.unwrap().is_repeated);
    producer.move_to(&pair.primary().addresses()).await;
    assert_eq!(producer.try_renew().await, 0, "the handed epoch is outdated");
    assert_eq!(values(&pair.primary().client(), TOPIC).await, Vec::from_iter(0..102));
}

/// Creates a topic whose partitions are only on the given nodes, one each.
async fn create_on(client: &Client, topic: NewTopic, name: &str, nodes: &[u64]) {
    client.create_topic(topic.partitions(nodes.len() as u32).replicas(1)).await.unwrap();
    for (partition, node) in (0..).zip(nodes) {
        client.move_partition(name, partition, vec![*node]).await.unwrap();
    }
    wait_for("the moves", async || {
        let partitions = client.describe_topic(name).await.unwrap().partitions;
        partitions
            .iter()
            .zip(nodes)
            .all(|(it, node)| it.replicas == [*node] && it.leader_id == *node)
    })
    .await;
}

/// Starts a cluster with the inputs on node 1, and the results on node 3.
async fn start_primary(input: NewTopic) -> Cluster {
    let primary = Cluster::start(3).await;
    let client = primary.client();
    create_on(&client, input, INPUT, &[1]).await;
    create_on(&client, NewTopic::new(TOPIC), TOPIC, &[3]).await;
    primary
}

async fn start_pair(standby_nodes: u64) -> Pair {
    let primary = start_primary(NewTopic::new(INPUT)).await;
    create_group_of(&primary.client(), GROUP, &[INPUT]).await;
    produce(&primary.client(), INPUT, 0..10).await;
    Pair::join(primary, Cluster::new(standby_nodes)).await
}

/// Commits an input together with a result in each of the first `partitions` of a topic.
async fn transform(client: &Client, offset: u64, topic: &str, partitions: u32) {
    let commit =
        OffsetCommit { topic: INPUT.to_owned(), next_offset: offset + 1, ..Default::default() };
    let offsets = CommitOffsetsRequest {
        group: GROUP.to_owned(),
        offsets: vec![commit],
        ..Default::default()
    };
    let records = (0..partitions).map(|n| records(topic, Some(n), &[offset.to_string()])).collect();
    let request = WriteRequest { records, offsets: vec![offsets], ..WriteRequest::default() };
    client.call(request).await.unwrap();
}

/// Lets the standby copy only those of the changes that are not on the `lost` nodes of the primary,
/// and then kills the primary.
async fn lose_results(pair: &mut Pair, lost: &[u64], change: impl AsyncFnOnce(&Cluster)) {
    pair.settle().await;
    kill(pair.standby());
    change(&pair.clusters[0]).await;
    lost.iter().for_each(|node| pair.primary().node(*node).kill());
    pair.standby().start_all().await;
    sleep(5 * SETTLE_TIME).await;
    kill(pair.primary());
}

async fn committed(cluster: &Cluster) -> u64 {
    wait_for("the offset", async || {
        let offsets = cluster.client().fetch_offsets(GROUP, Vec::new()).await.ok()?;
        offsets[0].error.is_none().then_some(offsets[0].next_offset)
    })
    .await
}

fn repeated(records: u64) -> [RepeatedWork; 1] {
    [RepeatedWork { group: GROUP.to_owned(), topic: INPUT.to_owned(), records }]
}

#[apply(simulated)]
async fn a_failover_repeats_the_inputs_of_missing_results_despite_clocks_and_a_dying_leader() {
    let mut pair = start_pair(3).await;
    kernel::set_clock_offset(pair.primary().node(1).host, -4_000);
    kernel::set_clock_offset(pair.primary().node(3).host, 4_000);
    transform(&pair.primary().client(), 0, TOPIC, 1).await;
    lose_results(&mut pair, &[3], async |primary| {
        for offset in 1..4 {
            transform(&primary.client(), offset, TOPIC, 1).await;
        }
    })
    .await;
    let preview = FailoverRequest { validate_only: true, ..FailoverRequest::default() };
    assert_eq!(pair.operator().call(preview).await.unwrap().repeated_work, repeated(3));
    let leader = pair.operator().describe_topic(INPUT).await.unwrap().partitions[0].leader_id;
    assert_eq!(pair.fail_over().await.repeated_work, repeated(3));
    pair.primary().node(leader).kill();
    assert_eq!(committed(pair.primary()).await, 1);
    assert_eq!(values(&pair.primary().client(), TOPIC).await, [0]);
}

#[apply(simulated)]
async fn a_takeover_repeats_nothing_if_the_results_have_arrived() {
    let mut pair = start_pair(3).await;
    let client = pair.client();
    client.create_topic(NewTopic::new("wide").partitions(20)).await.unwrap();
    transform(&client, 0, TOPIC, 1).await;
    transform(&client, 1, "wide", 20).await;
    pair.switch_over().await;
    assert_eq!(committed(pair.primary()).await, 2);
    pair.settle().await;
    // The standby never hears of this topic.
    kill(pair.standby());
    let client = pair.primary().client();
    client.create_topic(NewTopic::new("gone").partitions(1)).await.unwrap();
    transform(&client, 2, "gone", 1).await;
    client.delete_topic("gone").await.unwrap();
    pair.bring_back().await;
    transform(&client, 3, TOPIC, 1).await;
    transform(&client, 4, "wide", 20).await;
    let operator = pair.operator();
    wait_for("the last transactions", async || {
        values(&operator, TOPIC).await == [0, 3]
            && values(&operator, "wide").await.len() == 40
            && operator.fetch_offsets(GROUP, Vec::new()).await.unwrap()[0].next_offset == 5
    })
    .await;
    kill(pair.primary());
    // This node leads partitions of the wide topic. The others have the topics with one replica.
    pair.standby().node(2).kill();
    sleep(Duration::from_millis(10)).await;
    assert_eq!(pair.fail_over().await.repeated_work, []);
    assert_eq!(committed(pair.primary()).await, 5);
}

#[apply(simulated)]
async fn a_kafka_transform_repeats_its_missing_results_after_a_detach() {
    let mut pair = start_pair(1).await;
    let transform = async |primary: &Cluster, offset: i64| {
        let mut producer = Producer::start(&primary.addresses(), 60_000).await;
        producer.write(&offset.to_string()).await;
        producer.consume(INPUT, offset + 1).await;
        assert_eq!(producer.end(true).await, 0);
    };
    transform(&pair.clusters[0], 0).await;
    lose_results(&mut pair, &[3], async |primary| transform(primary, 1).await).await;
    let detached = pair.operator().call(DetachStandbyRequest {}).await.unwrap();
    assert_eq!(detached.repeated_work, repeated(1));
    assert_eq!(committed(pair.standby()).await, 1);
}

#[apply(simulated)]
async fn results_in_a_topic_that_the_standby_does_not_know_yet_are_missing() {
    let mut pair = start_pair(1).await;
    // Without a majority, the primary sends no definitions.
    lose_results(&mut pair, &[2, 3], async |primary| {
        primary.client().create_topic(NewTopic::new("new").partitions(1)).await.unwrap();
        transform(&primary.client(), 0, "new", 1).await;
    })
    .await;
    assert_eq!(pair.fail_over().await.repeated_work, repeated(1));
    assert_eq!(committed(pair.primary()).await, 0);
}

/// The transaction is older than the standby, and has so many results that a witness lists them.
#[apply(simulated)]
async fn a_partial_failover_repeats_a_transaction_that_lacks_one_of_many_results() {
    let mut primary = start_primary(NewTopic::new(INPUT)).await;
    let client = primary.client();
    create_group_of(&client, GROUP, &[INPUT]).await;
    produce(&client, INPUT, 0..10).await;
    let nodes = [[1; 19].as_slice(), &[3]].concat();
    create_on(&client, NewTopic::new("wide"), "wide", &nodes).await;
    transform(&client, 0, "wide", 19).await;
    transform(&client, 1, "wide", 20).await;
    primary.node(3).kill();
    let mut standby = Cluster::new(1);
    standby.node(1).config.standby_peer = primary.servers();
    for id in [1, 2] {
        primary.node(id).config.standby_peer = standby.servers();
        primary.node(id).kill();
        primary.node(id).start();
    }
    standby.start_all().await;
    sleep(5 * SETTLE_TIME).await;
    kill(&mut primary);
    let request = FailoverRequest { is_partial: true, ..FailoverRequest::default() };
    let done = operator_of(&standby).call(request).await.unwrap();
    assert_eq!(done.repeated_work, repeated(1));
    assert_eq!(committed(&standby).await, 1);
}

#[apply(simulated)]
async fn only_the_jobs_without_results_come_back_although_the_primary_has_deleted_them() {
    let primary = start_primary(NewTopic::new(INPUT).config("retention", "consumed")).await;
    let mode = GroupMode::KeyedQueue.into();
    let queue = CreateGroupRequest { mode, topics: vec![INPUT.to_owned()], ..group(GROUP) };
    primary.client().create_group(queue).await.unwrap();
    produce(&primary.client(), INPUT, 0..4).await;
    let mut pair = Pair::join(primary, Cluster::new(1)).await;
    let work = async |client: &Client, topic: &str| {
        let job = next(client, GROUP).await;
        let records = vec![records(topic, Some(0), &[job.offset.to_string()])];
        let acks = vec![AckRequest { receipts: vec![job.receipt] }];
        client.call(WriteRequest { records, acks, ..WriteRequest::default() }).await.unwrap();
    };
    let client = pair.primary().client();
    create_on(&client, NewTopic::new("near"), "near", &[1]).await;
    work(&client, TOPIC).await;
    pair.settle().await;
    kill(pair.standby());
    work(&client, TOPIC).await;
    work(&client, "near").await;
    ack(&client, &next(&client, GROUP).await).await;
    pair.primary().node(3).kill();
    pair.standby().start_all().await;
    sleep(5 * SETTLE_TIME).await;
    client.delete_records(INPUT, 0, 4).await.unwrap();
    sleep(SETTLE_TIME).await;
    kill(pair.primary());
    assert_eq!(pair.fail_over().await.repeated_work, repeated(1));
    let client = pair.primary().client();
    let job = next(&client, GROUP).await;
    assert_eq!((job.offset, value(&job)), (1, "1"));
    ack(&client, &job).await;
    assert_eq!(receive_now(&client, GROUP).await, None);
}
