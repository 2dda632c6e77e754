//! Tests that a replaced leader answers no request because of its old state.

use quipu_engine::partition::{
    Acks, Command, EndTransaction, InitProducer, Request, Response, SetRole,
};
use quipu_engine::raft::RequestId;
use quipu_protocol::proto::internal::TransactionRef;
use uuid::Uuid;

use super::support::{Cluster, batch};

const INIT: u64 = 1;
const FIRST: u64 = 2;
const NEXT: u64 = 3;

fn append(base_sequence: u32) -> Request {
    let mut batch = batch(b"of a producer");
    batch.header.producer_id = 7;
    batch.header.base_sequence = base_sequence;
    Request::Append { batch, acks: Acks::Quorum }
}

/// Isolates the leader and pauses it until another one is elected. Returns the old and the new
/// leader.
fn replace_leader(cluster: &mut Cluster) -> (u64, u64) {
    let old = cluster.await_leader();
    cluster.isolated.insert(old);
    cluster.paused.insert(old);
    cluster.run(2_000);
    let others = cluster.nodes.values().filter(|node| node.id.0 != old);
    let new = others.max_by_key(|node| node.group().term()).unwrap().id.0;
    (old, if cluster.node(new).group().is_writable() { new } else { 6 - old - new })
}

/// Sends a batch to a replaced leader, which must not reject it.
fn expect_no_rejection(cluster: &mut Cluster, old: u64, base_sequence: u32) {
    cluster.paused.remove(&old);
    assert!(
        cluster.node(old).group().is_writable(),
        "the old leader must not know about the election"
    );
    cluster.node(old).request(NEXT, append(base_sequence));
    cluster.run(2_000);
    let next = cluster.node(old).responses.get(&RequestId(NEXT)).cloned();
    let is_open = matches!(next, Some(Response::NotLeader { .. } | Response::Unknown));
    assert!(is_open, "the old leader responded with {next:?}");
}

#[test]
fn a_replaced_leader_does_not_reject_unknown_producers() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"before");
    let (old, new) = replace_leader(&mut cluster);
    let init = InitProducer { producer_id: 7, fence_previous: false };
    cluster.node(new).request(INIT, Request::Command(Command::InitProducer(init)));
    cluster.run(300);
    cluster.node(new).request(FIRST, append(0));
    cluster.run(300);
    let first = cluster.node(new).responses.get(&RequestId(FIRST)).cloned();
    assert!(matches!(first, Some(Response::Appended { .. })), "{first:?}");
    expect_no_rejection(&mut cluster, old, 1);
}

#[test]
fn a_replaced_leader_does_not_reject_records_because_of_an_old_seal() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"before");
    let role = |version, seal| Request::Command(Command::SetRole(SetRole { version, seal }));
    let leader = cluster.await_leader();
    cluster.node(leader).request(INIT, role(1, Some(Uuid::from_u128(5).into())));
    cluster.run(300);
    let (old, new) = replace_leader(&mut cluster);
    cluster.node(new).request(FIRST, role(2, None));
    cluster.run(300);
    let opened = cluster.node(new).responses.get(&RequestId(FIRST)).cloned();
    assert!(matches!(opened, Some(Response::Applied(_))), "{opened:?}");
    expect_no_rejection(&mut cluster, old, 0);
}

/// The coordinator would forget the outcome, and the partition would abort its part of a committed
/// transaction.
#[test]
fn a_replaced_leader_does_not_confirm_the_end_of_a_transaction() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"before");
    let (old, new) = replace_leader(&mut cluster);
    let begun = TransactionRef { producer_id: 7, number: 1, ..TransactionRef::default() };
    cluster.node(new).request(INIT, Request::Command(Command::BeginTransaction(begun)));
    cluster.run(300);
    let response = cluster.node(new).responses.get(&RequestId(INIT)).cloned();
    assert!(matches!(response, Some(Response::Applied(_))), "{response:?}");
    cluster.paused.remove(&old);
    let end =
        EndTransaction { producer_id: 7, number: 1, is_committed: true, ..Default::default() };
    cluster.node(old).request(NEXT, Request::Command(Command::EndTransaction(end)));
    cluster.run(2_000);
    let response = cluster.node(old).responses.get(&RequestId(NEXT)).cloned();
    let is_open = matches!(response, Some(Response::NotLeader { .. } | Response::Unknown));
    assert!(is_open, "the old leader responded with {response:?}");
}
