//! The reassignment of partitions between members.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quipu::cluster::command::Id;
use quipu::proto::v1::offset_commit_outcome::Outcome;
use quipu::proto::v1::{
    AssignmentCommit, CommitOffsetsRequest, ConsumeCommit, ConsumeJoin, CreateGroupRequest,
    ErrorReason, LostReason, OffsetCommit,
};
use quipu_testing::members::{
    GROUP, Member, Request, Response, TOPIC, group, outcome, reason, short_pause,
};
use tonic::Code;

use super::{create_topic, groups, produce};
use crate::cluster::Cluster;

async fn cluster_of(nodes: u64, partitions: u32) -> Cluster {
    cluster_with(nodes, partitions, group()).await
}

async fn cluster_with(nodes: u64, partitions: u32, request: CreateGroupRequest) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    create_topic(&cluster, TOPIC, partitions).await;
    for partition in 0..partitions {
        produce(&cluster, partition, 10).await;
    }
    groups(&cluster, 0).create_group(request).await.unwrap();
    cluster
}

#[apply(simulated)]
async fn a_partition_is_reassigned_after_its_release_at_the_committed_offset() {
    let cluster = cluster_with(3, 4, group()).await;
    let mut first = Member::join(cluster.nodes[0].address()).await;
    first.wait_for_partitions(4).await;
    first.wait_for_offset(10).await;
    let mut second = Member::join(cluster.nodes[1].address()).await;
    let revoked = first.wait_for_revocation().await;
    assert_eq!(revoked.len(), 2, "more partitions than necessary were revoked");
    short_pause().await;
    assert!(second.assigned.is_empty());
    let commits: Vec<_> = revoked.iter().map(|number| (*number, 6)).collect();
    let done = first.commit(&commits).await;
    assert!(done.iter().all(|done| outcome(done) == Ok(6)), "{done:?}");
    first.release(revoked.clone()).await;
    second.wait_for_partitions(2).await;
    assert!(second.assigned.values().all(|assigned| assigned.next_offset == 6));
    let late = first.commit(&commits).await;
    assert!(
        late.iter().all(|late| outcome(late) == Err(ErrorReason::PartitionNotAssigned)),
        "{late:?}"
    );
    let kept: Vec<_> = first.assigned.keys().map(|number| (*number, 10)).collect();
    let done = first.commit(&kept).await;
    assert!(
        done.iter().all(|done| outcome(done) == Ok(10)),
        "commits of kept partitions failed: {done:?}"
    );
}

#[apply(simulated)]
async fn commits_right_before_a_release_are_kept() {
    let cluster = cluster_with(3, 2, group()).await;
    let mut first = Member::join(cluster.nodes[0].address()).await;
    first.wait_for_partitions(2).await;
    first.wait_for_offset(10).await;
    let mut second = Member::join(cluster.nodes[1].address()).await;
    let revoked = first.wait_for_revocation().await;
    // Sends all commits without waiting for responses.
    for request_id in 100..110 {
        let offset = AssignmentCommit {
            assignment_id: revoked[0],
            next_offset: request_id - 99,
            ..AssignmentCommit::default()
        };
        first.send(Request::Commit(ConsumeCommit { request_id, offsets: vec![offset] })).await;
    }
    first.release(revoked).await;
    second.wait_for_partitions(1).await;
    assert_eq!(second.assigned.values().next().unwrap().next_offset, 10);
}

#[apply(simulated)]
async fn commits_of_a_former_owner_are_rejected() {
    let cluster = cluster_of(3, 1).await;
    let mut first = Member::join(cluster.nodes[0].address()).await;
    first.wait_for_partitions(1).await;
    let had = first.assigned.values().next().unwrap().clone();
    let zombie = first.joined.member_id.clone();
    // The member disconnects without leaving the group.
    drop(first);
    let mut second = Member::join(cluster.nodes[1].address()).await;
    second.wait_for_partitions(1).await;
    let offset = OffsetCommit {
        topic: TOPIC.into(),
        partition: 0,
        next_offset: 9,
        generation: had.generation,
        ..OffsetCommit::default()
    };
    let offsets = vec![offset];
    let late = CommitOffsetsRequest { group: GROUP.into(), member_id: zombie, offsets };
    let late = groups(&cluster, 2).commit_offsets(late).await.unwrap().into_inner();
    let Some(Outcome::Error(error)) = &late.outcomes[0].outcome else { panic!("{late:?}") };
    assert_eq!(error.reason(), ErrorReason::IllegalGeneration);
    let assignment = second.assignment_of(0);
    assert_eq!(outcome(&second.commit(&[(assignment, 1)]).await[0]), Ok(1));
}

#[apply(simulated)]
async fn a_member_that_does_not_release_a_partition_loses_it_after_the_session_timeout() {
    let cluster = cluster_of(1, 2).await;
    let mut first = Member::join(cluster.nodes[0].address()).await;
    first.wait_for_partitions(2).await;
    // A partition without uncommitted records would be released at once.
    first.wait_for_offset(10).await;
    let mut second = Member::join(cluster.nodes[0].address()).await;
    let revoked = first.wait_for_revocation().await;
    second.wait_for_partitions(1).await;
    let (lost, reason) = first
        .wait_for(|_, response| match response {
            Response::Lost(lost) => Some((lost.assignment_ids.clone(), lost.reason())),
            _ => None,
        })
        .await;
    assert_eq!((lost, reason), (revoked, LostReason::Timeout));
    assert_eq!(first.assigned.len(), 1, "the other partition was lost too");
}

#[apply(simulated)]
async fn members_are_removed_when_they_are_stuck_or_leave() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 2).await;
    groups(&cluster, 0).create_group(group()).await.unwrap();
    let join = ConsumeJoin { processing_timeout_ms: 1_000, ..ConsumeJoin::default() };
    let mut first = Member::join_as(cluster.nodes[0].address(), join).await.unwrap();
    first.wait_for_partitions(2).await;
    // The timeout begins with the first record.
    produce(&cluster, 0, 1).await;
    let error = first.wait_for_error().await;
    assert_eq!(reason(&error), "SLOW_CONSUMER");
    assert_eq!(first.next[&first.assignment_of(0)], 1);
    let again = Member::join_as(cluster.nodes[0].address(), first.rejoin_request()).await.unwrap();
    assert_ne!(again.joined.member_id, first.joined.member_id);
    again.leave().await;

    let mut second = Member::join(cluster.nodes[0].address()).await;
    second.wait_for_partitions(2).await;
    second.leave().await;
    let mut third = Member::join(cluster.nodes[0].address()).await;
    third.wait_for_partitions(2).await;
}

#[apply(simulated)]
async fn a_member_resumes_at_its_position_through_another_node() {
    let mut cluster = cluster_with(3, 2, group()).await;
    let mut member = Member::join(cluster.nodes[1].address()).await;
    member.wait_for_partitions(2).await;
    member.wait_for_offset(10).await;
    let again = member.rejoin_request();
    cluster.nodes[1].stop().await;
    let status = member.wait_for_error().await;
    assert_eq!((status.code(), reason(&status).as_str()), (Code::Unavailable, "NODE_DRAINING"));
    let mut member = Member::join_as(cluster.nodes[2].address(), again.clone()).await.unwrap();
    member.wait_for_partitions(2).await;
    let resumed = |m: &Member| m.assigned.values().all(|a| a.resumed && a.next_offset == 10);
    assert!(resumed(&member), "{:?}", member.assigned);
    // The old positions are not valid in the new generation.
    let mut member = Member::join_as(cluster.nodes[0].address(), again).await.unwrap();
    member.wait_for_partitions(2).await;
    assert!(member.assigned.values().all(|a| !a.resumed && a.next_offset == 0));
}

#[apply(simulated)]
async fn a_new_member_with_the_same_instance_id_takes_over_the_partitions() {
    let cluster = cluster_of(1, 2).await;
    let named = || ConsumeJoin { instance_id: "i".into(), ..ConsumeJoin::default() };
    let mut first = Member::join_as(cluster.nodes[0].address(), named()).await.unwrap();
    first.wait_for_partitions(2).await;
    let mut other = Member::join(cluster.nodes[0].address()).await;
    let revoked = first.wait_for_revocation().await;
    first.release(revoked).await;
    other.wait_for_partitions(1).await;
    let kept = first.assigned.values().next().unwrap().partition;
    let mut second = Member::join_as(cluster.nodes[0].address(), named()).await.unwrap();
    second.wait_for_partitions(1).await;
    assert_eq!(second.assigned.values().next().unwrap().partition, kept);
    let error = first.wait_for_error().await;
    assert_eq!(reason(&error), "FENCED_INSTANCE_ID");
    let again = ConsumeJoin { instance_id: "i".into(), ..first.rejoin_request() };
    let error = Member::join_as(cluster.nodes[0].address(), again).await.err().unwrap();
    assert_eq!(reason(&error), "FENCED_INSTANCE_ID");
}

/// Reads and commits until `offset` is committed in all partitions. Sends nothing but commits.
async fn read_and_commit(member: &mut Member, offset: u64) {
    let mut left = member.assigned.len();
    while left > 0 {
        match member.next().await.unwrap().expect("the stream has ended") {
            Response::Data(data) => {
                let commit = AssignmentCommit {
                    assignment_id: data.assignment_id,
                    next_offset: data.next_offset,
                    ..AssignmentCommit::default()
                };
                let commit = ConsumeCommit { request_id: 1, offsets: vec![commit] };
                member.send(Request::Commit(commit)).await;
            }
            Response::Committed(committed) => {
                left -= committed.outcomes.iter().filter(|o| outcome(o) == Ok(offset)).count();
            }
            _ => {}
        }
    }
}

#[apply(simulated)]
async fn a_member_that_sends_only_commits_takes_part_in_rebalances() {
    let cluster = cluster_of(1, 2).await;
    let mut first = Member::join(cluster.nodes[0].address()).await;
    while first.assigned.len() < 2 {
        // Records that arrive early are committed with later ones.
        first.next().await.unwrap();
    }
    for partition in 0..2 {
        produce(&cluster, partition, 1).await;
    }
    read_and_commit(&mut first, 11).await;
    // The first member has committed everything, so it does not have to release the partition.
    let mut second = Member::join(cluster.nodes[0].address()).await;
    second.wait_for_partitions(1).await;
    assert_eq!(second.assigned.values().next().unwrap().next_offset, 11);
    drop(first);
    second.wait_for_partitions(2).await;
}

#[apply(simulated)]
async fn members_that_join_and_leave_cause_at_most_one_assignment_per_second() {
    let cluster = cluster_of(1, 8).await;
    let mut states = cluster.nodes[0].engine().watch_state();
    let mut first = Member::join(cluster.nodes[0].address()).await;
    first.wait_for_partitions(8).await;
    let started = Instant::now();
    let restless = async {
        while started.elapsed() < Duration::from_secs(4) {
            Member::join(cluster.nodes[0].address()).await.leave().await;
        }
    };
    let mut assignments = 0;
    let mut targets: BTreeMap<u32, Option<Id>> = BTreeMap::new();
    let counting = async {
        while states.changed().await.is_ok() {
            let state = states.borrow_and_update().clone();
            let assigned = state.groups().named(GROUP).unwrap().assignments.iter();
            let now: BTreeMap<_, _> = assigned.map(|a| (a.partition, a.next)).collect();
            // The first member keeps its partitions, so only an assignment names another one.
            let is_new = |(partition, next): (&u32, &Option<_>)| {
                next.is_some() && targets.get(partition) != Some(next)
            };
            assignments += u64::from(now.iter().any(is_new));
            targets = now;
        }
    };
    tokio::select! {
        () = restless => {}
        () = counting => unreachable!("the server runs"),
    }
    let most = started.elapsed().as_secs() + 2;
    assert!(assignments <= most, "{assignments} assignments, at most {most}");
}
