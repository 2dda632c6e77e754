//! Tests recovery of groups that lost their majority. The log of one replica continues as a new
//! group.

use quipu_engine::partition::Replica;
use quipu_engine::raft::{Operation, Role, recover_replica};
use quipu_engine::storage::{Access, Error};
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::{NodeId, ReplicaId};

use super::repair::{corrupt_last, filled};
use super::support::{Cluster, GROUP, Node, open_dir};

/// Stops all nodes and keeps only the disk of node 1. Corrupts entries on it.
fn reduce(cluster: &mut Cluster, needles: &[&[u8]]) -> SimFs {
    let fs = cluster.node(1).fs.clone();
    cluster.nodes.clear();
    fs.process_crash();
    needles.iter().for_each(|needle| corrupt_last(&fs, needle));
    fs
}

fn new_replica(node: u64) -> ReplicaId {
    ReplicaId::new(NodeId(node), 2)
}

/// Recovers the group from the log of node 1 and starts the new replica.
fn recover(cluster: &mut Cluster, fs: &SimFs) {
    recover_replica::<Replica>(&open_dir(fs), GROUP, new_replica(1), 40).unwrap();
    fs.process_crash();
    start(cluster, fs);
}

fn start(cluster: &mut Cluster, fs: &SimFs) {
    let node = Node::open_as(new_replica(1), fs, cluster.now()).unwrap();
    cluster.nodes.insert(1, node);
    cluster.run(100);
}

#[test]
fn a_replica_with_a_lost_tail_can_start_a_new_group() {
    let mut cluster = filled();
    let fs = reduce(&mut cluster, &[b"entry-8"]);
    cluster.restart(1, &fs).unwrap();
    cluster.run(5_000);
    let group = cluster.node(1).group();
    assert!(
        group.lost_tail().is_some() && group.role() != Role::Leader,
        "a single replica must not become leader"
    );
    let fs = reduce(&mut cluster, &[]);

    recover(&mut cluster, &fs);
    assert_eq!(cluster.put(b"after"), 8, "entry 8 is lost");
    let group = cluster.node(1).group();
    assert_eq!(
        (group.lost_tail(), group.membership().voters.clone()),
        (None, vec![new_replica(1)])
    );
    assert!(group.term() > 40, "the term must be higher than all known terms");

    let mut joining = Node::open_as(new_replica(2), &SimFs::new(), cluster.now()).unwrap();
    joining.create(None);
    cluster.nodes.insert(2, joining);
    let operations = vec![Operation::Learner(new_replica(2))];
    cluster.node(1).change(operations);
    cluster.run(2_000);
    cluster.assert_converged();
    assert_eq!(cluster.node(2).group().membership().learners, [new_replica(2)]);
}

#[test]
fn an_interrupted_recovery_can_be_repeated() {
    let mut cluster = filled();
    let fs = reduce(&mut cluster, &[b"entry-8"]);
    for _ in 0..3 {
        recover_replica::<Replica>(&open_dir(&fs), GROUP, new_replica(1), 0).unwrap();
        fs.process_crash();
    }
    recover(&mut cluster, &fs);
    assert_eq!(cluster.put(b"after"), 8);
}

#[test]
fn a_recovered_replica_runs_with_corrupt_entries() {
    let mut cluster = filled();
    let fs = reduce(&mut cluster, &[b"entry-3", b"entry-4"]);
    recover(&mut cluster, &fs);
    assert_eq!(cluster.put(b"after"), 9);
    // The corrupt entries do not prevent a later restart.
    let fs = reduce(&mut cluster, &[]);
    start(&mut cluster, &fs);
    assert_eq!(cluster.put(b"last"), 10);
    let reader = cluster.node(1).disk.reader(GROUP).unwrap();
    let is_readable = |offset| {
        let index = reader.index_of_offset(offset, Access::Blocking)?;
        reader.read(index, index, 1, Access::Blocking, &mut Vec::new())
    };
    for offset in 0..=10 {
        match (offset, is_readable(offset)) {
            (3 | 4, Err(Error::Corrupt(_))) => {}
            (3 | 4, read) => panic!("offset {offset} is corrupt, but reading it returned {read:?}"),
            (_, read) => read.unwrap(),
        }
    }
}
