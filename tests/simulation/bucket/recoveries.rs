//! Partitions that `quipu recover` continues from a copy that lacks their last records.

use std::time::Duration;

use quipu::client::{ConsumerConfig, Event, GroupStart, NewTopic, OffsetSpec};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
    OffsetForLeaderTopic,
};
use quipu::proto::v1::{
    ConsumeJoin, CreateGroupRequest, GroupMode, MaxLength, RecoverPartitionRequest, RestoreRequest,
};
use quipu::skips::SKIP_OFFSETS;
use quipu::types::now_ms;
use quipu_testing::load::TOPIC;
use quipu_testing::members::{self, Member};
use quipu_testing::queues::{create_group_of, with_own_topic};
use quipu_testing::{queues, wait_for};
use tokio::time::sleep;

use super::{Site, content, expect_refusal, of_topic, produce, restore, wait_for_backup};
use crate::cluster::Cluster;
use crate::kafka::connect_to_leader;
use crate::standby::Pair;

/// A time in which all nodes notice that a node is lost.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// Starts five nodes, and stores 50 records. Returns the nodes of the partition. The first of these
/// nodes is down, and has only five records.
async fn start_with_outdated_copy() -> (Site, Vec<u64>) {
    outdate_copy(Site::start(5).await).await
}

/// Like [`start_with_outdated_copy`], with five nodes that run already.
async fn outdate_copy(mut site: Site) -> (Site, Vec<u64>) {
    site.keep_history().await;
    wait_for("five voters", async || {
        site.cluster.wait_until_seen_by(1).await.metadata_voter_ids.len() == 5
    })
    .await;
    produce(&site.client, TOPIC, 0..5).await;
    sleep(SETTLE_TIME).await;
    let nodes = site.client.describe_topic(TOPIC).await.unwrap().partitions[0].replicas.clone();
    site.cluster.node(nodes[0]).kill();
    sleep(SETTLE_TIME).await;
    produce(&site.client, TOPIC, 5..50).await;
    (site, nodes)
}

/// Continues partition 0 from the copy on the first of its nodes.
async fn recover(site: &mut Site, nodes: &[u64]) {
    for lost in &nodes[1..] {
        site.cluster.node(*lost).kill();
    }
    site.cluster.node(nodes[0]).start();
    sleep(SETTLE_TIME).await;
    let request = RecoverPartitionRequest {
        topic: TOPIC.to_owned(),
        node_id: nodes[0],
        ..Default::default()
    };
    let client = site.cluster.node(nodes[0]).client();
    let recovered = wait_for("the recovery", async || client.call(request.clone()).await).await;
    assert_eq!(recovered.candidates[0].log_end_offset, 5);
    site.cluster.revive();
    sleep(SETTLE_TIME).await;
}

/// Kafka clients ignore a leader with a lower leader epoch than they have seen.
#[apply(simulated)]
async fn a_recovery_continues_after_the_leader_epochs_of_the_lost_replicas() {
    let (mut site, nodes) = start_with_outdated_copy().await;
    for _ in 0..5 {
        site.cluster.node(nodes[1]).kill();
        sleep(SETTLE_TIME).await;
        site.cluster.node(nodes[1]).start();
        sleep(SETTLE_TIME).await;
    }
    let before = site.client.describe_topic(TOPIC).await.unwrap().partitions[0].leader_epoch;
    // The other nodes forget the leader, too.
    for node in (1..=5).filter(|node| *node != nodes[0]) {
        site.cluster.node(node).kill();
    }
    for node in (1..=5).filter(|node| !nodes.contains(node)) {
        site.cluster.node(node).start();
    }
    recover(&mut site, &nodes).await;
    let topic = site.cluster.client().describe_topic(TOPIC).await.unwrap();
    assert!(topic.partitions[0].leader_epoch > before, "{topic:?} was in {before}");
}

#[apply(simulated)]
async fn a_queue_gets_all_new_records_after_a_recovery() {
    let (mut site, nodes) = start_with_outdated_copy().await;
    let queue = CreateGroupRequest {
        name: "jobs".to_owned(),
        topics: vec![TOPIC.to_owned()],
        mode: GroupMode::KeyedQueue.into(),
        start: Some(GroupStart::At(OffsetSpec::Latest).into()),
        ..Default::default()
    };
    site.client.create_group(queue).await.unwrap();
    site.client.add_partitions(TOPIC, 2).await.unwrap();
    recover(&mut site, &nodes).await;

    let client = site.cluster.client();
    produce(&client, TOPIC, 50..70).await;
    let mut delivered = Vec::new();
    for _ in 0..20 {
        let job = queues::next(&client, "jobs").await;
        delivered.push(queues::value(&job).split(' ').next().unwrap().parse::<u32>().unwrap());
        queues::ack(&client, &job).await;
    }
    delivered.sort_unstable();
    assert_eq!(delivered, Vec::from_iter(50..70));
}

#[apply(simulated)]
async fn a_kafka_consumer_learns_where_a_recovery_has_cut_the_log() {
    let (mut site, nodes) = start_with_outdated_copy().await;
    let before = site.client.describe_topic(TOPIC).await.unwrap().partitions[0].leader_epoch;
    recover(&mut site, &nodes).await;
    let client = site.cluster.client();
    produce(&client, TOPIC, 50..110).await;
    let after = client.describe_topic(TOPIC).await.unwrap().partitions[0].leader_epoch;

    let mut kafka = connect_to_leader(&site.cluster.addresses()).await;
    for (leader_epoch, end_offset) in [(before, 5), (after, SKIP_OFFSETS.cast_signed() + 65)] {
        let leader_epoch = i32::try_from(leader_epoch).unwrap();
        let partitions = vec![OffsetForLeaderPartition { leader_epoch, ..Default::default() }];
        let topics = vec![OffsetForLeaderTopic { topic: TOPIC.to_owned(), partitions }];
        let request = OffsetForLeaderEpochRequest { topics, ..Default::default() };
        let found = kafka.call(Api::OffsetForLeaderEpoch, 4, &request).await;
        let found: OffsetForLeaderEpochResponse = found.unwrap();
        assert_eq!(found.topics[0].partitions[0].end_offset, end_offset);
    }
}

#[apply(simulated)]
async fn a_restore_names_the_records_that_a_recovery_has_lost() {
    let (mut site, nodes) = start_with_outdated_copy().await;
    sleep(Duration::from_secs(5)).await;
    let complete_ms = wait_for_backup(&site.client).await;
    let last_ms = now_ms();
    recover(&mut site, &nodes).await;
    let client = site.cluster.client();
    let later_ms = wait_for_backup(&client).await;

    let named =
        |name: &str, time_ms| RestoreRequest { rename: name.to_owned(), ..of_topic(time_ms) };
    expect_refusal(client.call(named("last", last_ms)).await, "`quipu recover`");
    for (name, time_ms, count) in [("earlier", complete_ms, 50), ("later", later_ms, 5)] {
        restore(&client, named(name, time_ms)).await;
        assert_eq!(content(&client, name).await[&0].len(), count);
    }
}

/// Returns a member that has read all 50 records through a node without a replica, and the nodes
/// of the partition. The outdated copy knows the generation of the member.
async fn start_with_member() -> (Site, Vec<u64>, Member) {
    let mut site = Site::start(5).await;
    let topics = vec![TOPIC.to_owned()];
    let group = CreateGroupRequest { topics, session_timeout_ms: 600_000, ..members::group() };
    site.client.create_group(group).await.unwrap();
    let topic = site.client.describe_topic(TOPIC).await.unwrap();
    let other = (1..=5).find(|node| !topic.partitions[0].replicas.contains(node)).unwrap();
    let join = ConsumeJoin { instance_id: "first".to_owned(), ..Default::default() };
    let mut member = Member::join_as(site.cluster.node(other).address(), join).await.unwrap();
    member.wait_for_partitions(1).await;
    let (site, nodes) = outdate_copy(site).await;
    member.wait_for_offset(50).await;
    (site, nodes, member)
}

#[apply(simulated)]
async fn a_member_that_returns_after_a_recovery_skips_no_new_record() {
    let (mut site, nodes, member) = start_with_member().await;
    let join = ConsumeJoin { instance_id: "first".to_owned(), ..member.rejoin_request() };
    drop(member);
    recover(&mut site, &nodes).await;
    produce(&site.cluster.client(), TOPIC, 50..110).await;

    let mut member = Member::join_as(site.cluster.node(nodes[0]).address(), join).await.unwrap();
    member.wait_for_partitions(1).await;
    assert!(member.assigned[&member.assignment_of(0)].next_offset < SKIP_OFFSETS);
}

/// A new generation makes a connected member start again from the committed offset.
#[apply(simulated)]
async fn a_recovery_gives_the_assignment_of_a_member_a_new_generation() {
    let (mut site, nodes, member) = start_with_member().await;
    let former = member.assigned[&member.assignment_of(0)].generation;
    recover(&mut site, &nodes).await;

    let state = site.cluster.node(nodes[0]).engine().state();
    let group = state.groups().named(members::GROUP).unwrap();
    assert!(group.assignments[0].generation > former, "{group:?}");
}

#[apply(simulated)]
async fn lags_lengths_and_compaction_leave_out_skipped_offsets() {
    let (mut site, nodes) = start_with_outdated_copy().await;
    recover(&mut site, &nodes).await;
    let client = site.cluster.client();
    produce(&client, TOPIC, 50..70).await;
    let lag = async |queue| {
        sleep(SETTLE_TIME).await;
        client.fetch_offsets(queue, Vec::new()).await.unwrap()[0].lag()
    };
    create_group_of(&client, "all", &[TOPIC]).await;
    assert_eq!(lag("all").await, 25);

    let max_length = Some(MaxLength { records: 22, reject_new: false });
    client
        .create_group(CreateGroupRequest { max_length, ..with_own_topic("capped") })
        .await
        .unwrap();
    produce(&client, "capped", 0..5).await;
    sleep(SETTLE_TIME).await;
    client.delete_group("capped", true).await.unwrap();
    restore(&client, RestoreRequest { topics: vec!["capped".into()], ..of_topic(0) }).await;
    assert_eq!(client.describe_group("capped").await.unwrap().own_topics, ["capped"]);
    for expected in [15, 22, 22] {
        produce(&client, "capped", 0..10).await;
        assert_eq!(lag("capped").await, expected);
    }

    // Each restore skips further than the one before, and so the last one passes 2^32.
    let table = NewTopic::new("table").partitions(1).config("cleanup.policy", "compact");
    client.create_topic(table).await.unwrap();

    for round in 0..5 {
        produce(&client, "table", round..round + 2).await;
        sleep(SETTLE_TIME).await;
        client.delete_topic("table").await.unwrap();
        restore(&client, RestoreRequest { topics: vec!["table".into()], ..of_topic(0) }).await;
    }
    site.set("table", "max.compaction.lag.ms", "1000").await;
    sleep(4 * SETTLE_TIME).await;
    let records = &content(&client, "table").await[&0];
    assert_eq!((records.len(), records[5].0 > 1 << 32), (6, true));
}

#[apply(simulated)]
async fn a_restore_passes_the_skip_that_another_cluster_has_made() {
    let site = Site::start(1).await;
    site.keep_history().await;
    // Otherwise, the standby would need a bucket, too.
    site.client.alter_topic(TOPIC, [].into(), vec!["local.retention.bytes".into()]).await.unwrap();
    let mut pair = Pair::join(site.cluster, Cluster::new(1)).await;
    produce(&site.client, TOPIC, 0..3).await;
    sleep(SETTLE_TIME).await;
    let time_ms = wait_for_backup(&site.client).await;
    pair.lose(async |_| {}).await;
    pair.bring_back().await;
    pair.switch_over().await;
    site.client.delete_topic(TOPIC).await.unwrap();
    sleep(SETTLE_TIME).await;
    restore(&site.client, of_topic(time_ms)).await;
    produce(&site.client, TOPIC, 3..4).await;
    let next = 2 * SKIP_OFFSETS + 3;

    // A reader at the former end has missed nothing if the log starts after the skip.
    site.client.delete_records(TOPIC, 0, next).await.unwrap();
    let mut consumer = site.client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Offset(3)));
    assert!(matches!(consumer.next().await.unwrap(), Event::Gap(gap) if gap.is_skip));
    assert!(
        matches!(consumer.next().await.unwrap(), Event::Record(record) if record.offset == next)
    );
}

#[apply(simulated)]
async fn a_partition_without_replicas_comes_back_from_the_bucket_instead_of_empty() {
    let mut site = Site::start(3).await;
    let client = site.client.clone();
    client
        .create_topic(quipu::client::NewTopic::new("single").partitions(3).replicas(1))
        .await
        .unwrap();
    produce(&client, "single", 0..20).await;
    let stored = super::content(&client, "single").await;
    super::wait_for_backup(&client).await;
    let node = quipu_testing::leader(&client, "single", 0).await;
    site.cluster.node(node).lose_disk();
    site.cluster.node(node).start();
    let topic = "single".to_owned();
    let recover = quipu::proto::v1::RecoverPartitionRequest {
        topic,
        allow_empty: true,
        ..Default::default()
    };
    wait_for("the refusal", async || {
        let error = client.call(recover.clone()).await.unwrap_err().to_string();
        error.contains("backup restore --topics single --partial").then_some(()).ok_or(error)
    })
    .await;
    client.delete_topic("single").await.unwrap();
    let topics = vec!["single".to_owned()];
    super::restore(
        &client,
        quipu::proto::v1::RestoreRequest { topics, is_partial: true, ..Default::default() },
    )
    .await;
    assert_eq!(super::content(&client, "single").await, stored);
}
