//! Commits, fetches and resets of group offsets.

use std::time::Duration;

use quipu::partition::{Command, ResetOffsets};
use quipu::proto::v1::offset_commit_outcome::Outcome;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    CommitOffsetsRequest, ConsumeJoin, CreateGroupRequest, DeleteGroupRequest, ErrorReason,
    FetchOffsetsRequest, GroupOffset, LogBoundary, LostReason, OffsetCommit, OffsetSpec,
    ResetOffsetsRequest, TopicPartitions,
};
use quipu_testing::members::{GROUP, Groups, Member, Response, TOPIC, group, outcome, reason};
use quipu_testing::noise;
use quipu_testing::wait_for;

use super::{create_topic, groups, produce, produce_through, producer};
use crate::cluster::Cluster;

async fn fetch(client: &mut Groups) -> Vec<GroupOffset> {
    let request = FetchOffsetsRequest { group: GROUP.into(), ..Default::default() };
    client.fetch_offsets(request).await.unwrap().into_inner().offsets
}

/// Returns a commit that does not belong to a member.
fn without_member(partition: u32, next_offset: u64) -> CommitOffsetsRequest {
    let offset = OffsetCommit {
        topic: TOPIC.to_owned(),
        partition,
        next_offset,
        metadata: "m".to_owned(),
        ..OffsetCommit::default()
    };
    CommitOffsetsRequest { group: GROUP.into(), offsets: vec![offset], ..Default::default() }
}

async fn commit(client: &mut Groups, request: CommitOffsetsRequest) -> Result<u64, ErrorReason> {
    let done = client.commit_offsets(request).await.unwrap().into_inner();
    match done.outcomes[0].outcome.clone().unwrap() {
        Outcome::NextOffset(offset) => Ok(offset),
        Outcome::Error(error) => Err(error.reason()),
    }
}

#[apply(simulated)]
async fn offsets_and_lag_are_the_same_on_all_nodes_and_survive_restarts() {
    let mut cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, 3).await;
    for partition in 0..3 {
        produce(&cluster, partition, 10).await;
    }
    groups(&cluster, 0).create_group(group()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    let fresh = fetch(&mut groups(&cluster, 1)).await;
    assert!(fresh.iter().all(|o| !o.committed && o.lag() == 10 && o.lag_ms() >= 20), "{fresh:?}");
    for partition in 0..3 {
        let mut client = groups(&cluster, partition);
        let offset = partition as u64 + 3;
        assert_eq!(commit(&mut client, without_member(partition as u32, offset)).await, Ok(offset));
    }
    for stopped in 0..3 {
        cluster.nodes[stopped].stop().await;
        let found = wait_for("all leaders", async || {
            let found = fetch(&mut groups(&cluster, (stopped + 1) % 3)).await;
            found.iter().all(|offset| offset.error.is_none()).then_some(found)
        })
        .await;
        for (partition, offset) in found.iter().enumerate() {
            assert_eq!(offset.next_offset, partition as u64 + 3, "{offset:?}");
            assert!(offset.committed && offset.metadata == "m", "{offset:?}");
            assert_eq!(offset.lag(), 10 - offset.next_offset);
        }
        cluster.nodes[stopped].restart().await;
    }
}

#[apply(simulated)]
async fn invalid_commits_are_rejected_with_a_reason() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 2).await;
    produce(&cluster, 0, 10).await;
    groups(&cluster, 0).create_group(group()).await.unwrap();
    let mut client = groups(&cluster, 0);
    assert_eq!(commit(&mut client, without_member(0, 5)).await, Ok(5));
    assert_eq!(
        commit(&mut client, without_member(0, 5)).await,
        Ok(5),
        "a repeated commit is valid"
    );
    let result = commit(&mut client, without_member(0, 4)).await;
    assert_eq!(result, Err(ErrorReason::OffsetRegressed));
    let result = commit(&mut client, without_member(0, 11)).await;
    assert_eq!(result, Err(ErrorReason::OffsetOutOfRange));
    let result = commit(&mut client, without_member(7, 0)).await;
    assert_eq!(result, Err(ErrorReason::UnknownPartition));
    create_topic(&cluster, "other", 1).await;
    let mut other = without_member(0, 0);
    other.offsets[0].topic = "other".to_owned();
    assert_eq!(commit(&mut client, other).await, Err(ErrorReason::InvalidField));
    let mut long = without_member(0, 5);
    long.offsets[0].metadata = "x".repeat(4097);
    assert_eq!(commit(&mut client, long).await, Err(ErrorReason::InvalidField));
    let mut stale = without_member(0, 5);
    stale.offsets[0].topic_id = uuid::Uuid::new_v4().to_string();
    assert_eq!(commit(&mut client, stale).await, Err(ErrorReason::UnknownTopicId));

    let mut member = Member::join(cluster.nodes[0].address()).await;
    member.wait_for_partitions(2).await;
    assert_eq!(
        commit(&mut client, without_member(0, 6)).await,
        Err(ErrorReason::PartitionNotAssigned)
    );
    let mut future = without_member(0, 6);
    future.member_id = member.joined.member_id.clone();
    future.offsets[0].generation = u64::MAX;
    assert_eq!(commit(&mut client, future.clone()).await, Err(ErrorReason::InvalidField));
    future.offsets[0].generation = 0;
    assert_eq!(commit(&mut client, future).await, Ok(6), "the server uses the current generation");
    let mut unknown = without_member(0, 6);
    unknown.member_id = "me".into();
    let error = client.commit_offsets(unknown).await.unwrap_err();
    assert_eq!(reason(&error), "INVALID_FIELD");
    let mut many = without_member(0, 6);
    many.offsets = vec![many.offsets[0].clone(); 1001];
    let error = client.commit_offsets(many).await.unwrap_err();
    assert_eq!(reason(&error), "INVALID_FIELD");
}

#[apply(simulated)]
async fn a_member_of_a_deleted_group_cannot_commit_in_a_new_group_of_that_name() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 1).await;
    produce(&cluster, 0, 10).await;
    let mut client = groups(&cluster, 0);
    client.create_group(group()).await.unwrap();
    let mut former = Member::join(cluster.nodes[0].address()).await;
    former.wait_for_partitions(1).await;
    let mut late = without_member(0, 9);
    late.member_id.clone_from(&former.joined.member_id);
    late.offsets[0].generation = former.assigned.values().next().unwrap().generation;

    let delete = DeleteGroupRequest { group: GROUP.to_owned(), force: true, ..Default::default() };
    client.delete_group(delete).await.unwrap();
    client.create_group(group()).await.unwrap();
    let mut member = Member::join(cluster.nodes[0].address()).await;
    member.wait_for_partitions(1).await;
    assert_eq!(commit(&mut client, late).await, Err(ErrorReason::PartitionNotAssigned));
    assert_eq!(fetch(&mut client).await[0].next_offset, 0);
}

/// A reset drops records that were read, but not sent. They must not use credit.
#[apply(simulated)]
async fn resets_do_not_use_up_the_credit_of_a_slow_member() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 1).await;
    let mut client = producer(&cluster, 0);
    for _ in 0..40 {
        produce_through(&mut client, 0, noise(500_000).as_bytes()).await;
    }
    let mut client = groups(&cluster, 0);
    client.create_group(group()).await.unwrap();
    let join = ConsumeJoin { credit_bytes: 16 << 20, ..ConsumeJoin::default() };
    let mut member = Member::join_as(cluster.nodes[0].address(), join).await.unwrap();
    let reset = ResetOffsetsRequest {
        group: GROUP.into(),
        topics: vec![TopicPartitions { topic: TOPIC.into(), partitions: vec![0] }],
        target: Some(OffsetSpec { spec: Some(Spec::Offset(0)), ..Default::default() }),
        ..Default::default()
    };
    // The member does not read, so the records wait in the server.
    for _ in 0..30 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        client.reset_offsets(reset.clone()).await.unwrap();
    }
    let (mut received_bytes, mut heartbeats) = (0, 0);
    while received_bytes < 16 << 20 {
        assert!(heartbeats < 30, "the server sent only {received_bytes} bytes");
        match member.next().await.unwrap().unwrap() {
            Response::Data(data) => {
                received_bytes += data.credit_used_bytes;
                heartbeats = 0;
            }
            Response::Heartbeat(_) => heartbeats += 1,
            _ => {}
        }
    }
}

#[apply(simulated)]
async fn a_reset_changes_the_positions_of_members_and_a_dry_run_changes_nothing() {
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, 2).await;
    produce(&cluster, 0, 10).await;
    produce(&cluster, 1, 10).await;
    groups(&cluster, 0).create_group(group()).await.unwrap();
    let mut member = Member::join(cluster.nodes[0].address()).await;
    member.wait_for_partitions(2).await;
    member.wait_for_offset(10).await;
    let zero = member.assignment_of(0);
    let one = member.assignment_of(1);
    for done in member.commit(&[(zero, 10), (one, 10)]).await {
        assert_eq!(outcome(&done), Ok(10));
    }
    let reset = |dry_run| ResetOffsetsRequest {
        group: GROUP.into(),
        topics: vec![TopicPartitions { topic: TOPIC.into(), partitions: vec![0] }],
        target: Some(OffsetSpec { spec: Some(Spec::Offset(4)), ..Default::default() }),
        validate_only: dry_run,
        ..Default::default()
    };
    let mut client = groups(&cluster, 2);
    for dry_run in [true, false] {
        let done = client.reset_offsets(reset(dry_run)).await.unwrap().into_inner();
        assert_eq!(done.resets.len(), 1);
        assert_eq!((done.resets[0].old_offset, done.resets[0].new_offset), (10, 4), "{done:?}");
        let now = fetch(&mut client).await;
        assert_eq!(now[0].next_offset, if dry_run { 10 } else { 4 });
    }
    let lost = member
        .wait_for(|_, response| match response {
            Response::Lost(lost) => Some((lost.assignment_ids.clone(), lost.reason())),
            _ => None,
        })
        .await;
    assert_eq!(lost, (vec![zero], LostReason::Reset));
    member.wait_for_partitions(2).await;
    let again = member.assignment_of(0);
    assert_eq!(member.assigned[&again].next_offset, 4);
    member.wait_for_offset(10).await;
    assert_eq!(outcome(&member.commit(&[(again, 5)]).await[0]), Ok(5));
    let beyond = ResetOffsetsRequest {
        target: Some(OffsetSpec { spec: Some(Spec::Offset(99)), ..Default::default() }),
        ..reset(false)
    };
    let response = client.reset_offsets(beyond).await.unwrap().into_inner();
    let error = response.resets[0].error.clone().unwrap();
    assert_eq!(error.reason(), ErrorReason::OffsetOutOfRange);
    assert_eq!(fetch(&mut client).await[0].next_offset, 5);
}

#[apply(simulated)]
async fn offsets_are_returned_in_pages() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 10).await;
    let mut client = groups(&cluster, 0);
    client.create_group(group()).await.unwrap();
    let mut found = Vec::new();
    let mut sizes = Vec::new();
    let mut request =
        FetchOffsetsRequest { group: GROUP.into(), page_size: 4, ..Default::default() };
    loop {
        let page = client.fetch_offsets(request.clone()).await.unwrap().into_inner();
        sizes.push(page.offsets.len());
        found.extend(page.offsets.iter().map(|offset| offset.partition));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!((found, sizes), ((0..10).collect(), vec![4, 4, 2]));
    request.page_token = "nonsense".into();
    client.fetch_offsets(request).await.unwrap_err();
}

#[apply(simulated)]
async fn a_group_starts_at_the_requested_offsets() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 1).await;
    produce(&cluster, 0, 10).await;
    let mut client = groups(&cluster, 0);
    let start_at = |spec| Some(OffsetSpec { spec: Some(spec), ..Default::default() });
    let starts = [
        (Spec::Boundary(LogBoundary::Earliest.into()), 0),
        (Spec::Boundary(LogBoundary::Latest.into()), 10),
        (Spec::Offset(3), 3),
        (Spec::TimeMs(0), 0),
        (Spec::Group("2".into()), 3),
    ];
    for (n, (start, expected)) in starts.into_iter().enumerate() {
        let request = CreateGroupRequest { name: n.to_string(), start: start_at(start), ..group() };
        client.create_group(request).await.unwrap();
        let request = FetchOffsetsRequest { group: n.to_string(), ..Default::default() };
        let found = client.fetch_offsets(request).await.unwrap().into_inner();
        assert_eq!(found.offsets[0].next_offset, expected, "group {n}");
    }
}

#[apply(simulated)]
async fn a_reset_to_a_future_time_needs_a_confirmation() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 1).await;
    produce(&cluster, 0, 10).await;
    let mut client = groups(&cluster, 0);
    let future = |allow_future_time| {
        Some(OffsetSpec { spec: Some(Spec::TimeMs(i64::MAX)), allow_future_time })
    };
    let create = |start| CreateGroupRequest { start, ..group() };
    let error = client.create_group(create(future(false))).await.unwrap_err();
    assert!(error.message().contains("time_ms must be at most"), "{error}");
    client.create_group(group()).await.unwrap();
    let reset = |to| ResetOffsetsRequest { group: GROUP.into(), target: to, ..Default::default() };
    client.reset_offsets(reset(future(false))).await.unwrap_err();
    assert_eq!(fetch(&mut client).await[0].next_offset, 0);
    client.reset_offsets(reset(future(true))).await.unwrap();
    assert_eq!(fetch(&mut client).await[0].next_offset, 10);
}

#[apply(simulated)]
async fn an_incomplete_reset_takes_effect_at_the_next_commit() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 1).await;
    produce(&cluster, 0, 10).await;
    groups(&cluster, 0).create_group(group()).await.unwrap();
    let mut member = Member::join(cluster.nodes[0].address()).await;
    member.wait_for_partitions(1).await;
    let assignment = member.assignment_of(0);
    // The first step of a reset, without the second one.
    let node = cluster.nodes[0].engine();
    let state = node.state();
    let id = state.groups().named(GROUP).unwrap().id;
    let reset = ResetOffsets { group: id, offset: 3, ..ResetOffsets::default() };
    let log = state.topic_named(TOPIC).unwrap().log_id(0);
    node.replica(log).unwrap().command(Command::ResetOffsets(reset)).await.unwrap();

    let result = outcome(&member.commit(&[(assignment, 10)]).await[0]);
    assert_eq!(result, Err(ErrorReason::IllegalGeneration));
    // The member can receive the new assignment before the error.
    let has_another = |member: &Member| member.assigned.keys().any(|id| *id != assignment);
    if !has_another(&member) {
        member.wait_for(|member, _| has_another(member).then_some(())).await;
    }
    let again = member.assignment_of(0);
    assert_eq!(member.assigned[&again].next_offset, 3);
    assert_eq!(outcome(&member.commit(&[(again, 4)]).await[0]), Ok(4));
}
