//! A partition that keeps its owner is read without a pause during a rebalance.

use quipu_testing::members::{Member, Response, TOPIC, group};

use super::{create_topic, groups, produce};
use crate::cluster::Cluster;

const PARTITIONS: usize = 12;

/// Stores a record in the partition of an assignment, and waits until the member gets the record.
async fn expect_delivery(cluster: &Cluster, member: &mut Member, assignment_id: u64) {
    produce(cluster, member.assigned[&assignment_id].partition, 1).await;
    let is_delivered = |_: &Member, response: &Response| match response {
        Response::Data(data) => (data.assignment_id == assignment_id).then_some(()),
        other => panic!("the member must get its record before anything else happens: {other:?}"),
    };
    member.wait_for(is_delivered).await;
}

/// The owner keeps each rebalance open, because it does not release the revoked partitions. A
/// server that paused the group until the end of a rebalance would deliver no record meanwhile.
#[apply(simulated)]
async fn a_partition_is_read_without_a_pause_while_members_join_and_leave() {
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, PARTITIONS as u32).await;
    groups(&cluster, 0).create_group(group()).await.unwrap();
    let mut owner = Member::join(cluster.nodes[0].address()).await;
    owner.wait_for_partitions(PARTITIONS).await;
    for server in 0..3 {
        let mut visitor = Member::join(cluster.nodes[server].address()).await;
        let revoked = owner.wait_for_revocation().await;
        let kept: Vec<u64> =
            owner.assigned.keys().copied().filter(|id| !revoked.contains(id)).collect();
        assert_eq!(kept.len(), PARTITIONS / 2);
        for id in &kept {
            expect_delivery(&cluster, &mut owner, *id).await;
        }
        owner.release(revoked).await;
        visitor.wait_for_partitions(PARTITIONS / 2).await;
        visitor.leave().await;
        owner.wait_for_partitions(PARTITIONS).await;
        assert!(kept.iter().all(|id| owner.assigned.contains_key(id)), "a partition has moved");
    }
}
