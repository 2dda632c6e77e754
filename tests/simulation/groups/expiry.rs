//! The expiry of consumed records and of idle groups, and the offsets of deleted groups.

use std::time::{Duration, Instant};

use quipu::client::{NewTopic, OffsetSpec};
use quipu::proto::v1::offset_commit_outcome::Outcome;
use quipu::proto::v1::{
    CommitOffsetsRequest, CreateGroupRequest, DeleteGroupRequest, DescribeGroupRequest,
    FetchOffsetsRequest, GroupOffset, OffsetCommit,
};
use quipu_testing::members::{GROUP, Groups, Member, TOPIC, group, reason};
use quipu_testing::{leader, wait_for};

use super::{create_topic, groups, produce};
use crate::cluster::Cluster;
use crate::operations::retention::wait_for_retention;

const OTHER: &str = "h";

fn other() -> CreateGroupRequest {
    CreateGroupRequest { name: OTHER.to_owned(), ..group() }
}

async fn commit(client: &mut Groups, group: &str, partition: u32, next_offset: u64) {
    let offset =
        OffsetCommit { topic: TOPIC.to_owned(), partition, next_offset, ..Default::default() };
    let group = group.to_owned();
    let request = CommitOffsetsRequest { group, offsets: vec![offset], ..Default::default() };
    let done = client.commit_offsets(request).await.unwrap().into_inner();
    assert_eq!(done.outcomes[0].outcome, Some(Outcome::NextOffset(next_offset)));
}

async fn offset(client: &mut Groups) -> GroupOffset {
    let request = FetchOffsetsRequest { group: GROUP.to_owned(), ..Default::default() };
    client.fetch_offsets(request).await.unwrap().into_inner().offsets.remove(0)
}

async fn delete(client: &mut Groups, group: &str) {
    let request =
        DeleteGroupRequest { group: group.to_owned(), force: false, ..Default::default() };
    client.delete_group(request).await.unwrap();
}

/// A partition deletes consumed records at most once a minute, so each step has its own partition.
#[apply(simulated)]
async fn records_are_deleted_after_every_group_has_read_them() {
    let cluster = Cluster::start(3).await;
    let admin = cluster.client();
    let topic = NewTopic::new(TOPIC).partitions(2).replicas(3).config("retention", "consumed");
    admin.create_topic(topic).await.unwrap();
    let mut client = groups(&cluster, 1);
    for made in [group(), other()] {
        client.create_group(made).await.unwrap();
    }
    for partition in 0..2 {
        produce(&cluster, partition, 24).await;
        commit(&mut client, GROUP, partition, 24).await;
    }
    let log_start = async |partition| {
        admin.list_offsets(TOPIC, vec![partition], OffsetSpec::Earliest).await.unwrap()[0].offset
    };
    commit(&mut client, OTHER, 0, 10).await;
    wait_for("the deletion of records that both groups have read", async || log_start(0).await > 0)
        .await;
    assert_eq!(log_start(0).await, 10, "the other group has read 10 records");
    wait_for_retention(&admin, leader(&admin, TOPIC, 1).await).await;
    assert_eq!(log_start(1).await, 0, "the other group has not read this partition");

    delete(&mut client, OTHER).await;
    wait_for("the deletion of records that only the deleted group needed", async || {
        log_start(1).await == 24
    })
    .await;
    let now = offset(&mut client).await;
    assert_eq!((now.missed_records, now.lag()), (0, 0), "{now:?}");
}

#[apply(simulated)]
async fn an_idle_group_expires_if_it_has_an_expiry_time() {
    const IDLE: Duration = Duration::from_millis(1_500);
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, 1).await;
    let mut client = groups(&cluster, 0);
    let expiring = CreateGroupRequest { idle_expiry_ms: IDLE.as_millis() as u64, ..group() };
    client.create_group(expiring.clone()).await.unwrap();
    let mut member = Member::join(cluster.nodes[1].address()).await;
    member.wait_for_partitions(1).await;
    client.create_group(other()).await.unwrap();
    let describe =
        |group: &str| DescribeGroupRequest { group: group.to_owned(), ..Default::default() };
    // When a younger group has expired, the group with the member has had its chance, too.
    let younger = CreateGroupRequest { name: "younger".to_owned(), ..expiring };
    client.create_group(younger).await.unwrap();
    wait_for("the expiry of the younger group", async || {
        let described = client.describe_group(describe("younger")).await;
        described.is_err_and(|error| reason(&error) == "UNKNOWN_GROUP")
    })
    .await;
    let found = client.describe_group(describe(GROUP)).await.unwrap().into_inner();
    assert_eq!(found.group.unwrap().members.len(), 1, "the group has expired too early");
    let left = Instant::now();
    member.leave().await;
    let error = wait_for("the expiry of the group", async || {
        client.describe_group(describe(GROUP)).await.err()
    })
    .await;
    assert_eq!(reason(&error), "UNKNOWN_GROUP");
    assert!(left.elapsed() >= IDLE, "after {:?}", left.elapsed());
    client.describe_group(describe(OTHER)).await.unwrap();
}

/// Returns the number of groups with offsets in each replica.
async fn group_counts(cluster: &Cluster) -> Vec<usize> {
    let mut counts = Vec::new();
    for node in cluster.running() {
        for handle in node.engine().registry().handles() {
            counts.push(handle.group_positions().await.unwrap().len());
        }
    }
    counts
}

#[apply(simulated)]
async fn partitions_delete_the_offsets_of_deleted_groups() {
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, 2).await;
    let mut client = groups(&cluster, 0);
    for made in [group(), other()] {
        client.create_group(made).await.unwrap();
    }
    for partition in 0..2 {
        produce(&cluster, partition, 3).await;
        commit(&mut client, GROUP, partition, 2).await;
        commit(&mut client, OTHER, partition, 3).await;
    }
    let has_groups = async |count| (group_counts(&cluster).await == [count; 6]).then_some(());
    wait_for("the offsets of both groups in all replicas", async || has_groups(2).await).await;
    delete(&mut client, OTHER).await;
    wait_for("the deletion of the offsets", async || has_groups(1).await).await;
    assert_eq!(
        offset(&mut client).await.next_offset,
        2,
        "the offset of the other group has changed"
    );
}
