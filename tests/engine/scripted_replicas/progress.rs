//! Tests that a leader notices when its group makes no progress.

use quipu_engine::raft::Impairment;

use super::support::{Cluster, others, replica};

fn impairment(cluster: &mut Cluster, node: u64) -> Option<Impairment> {
    cluster.node(node).group().impairment()
}

#[test]
fn a_leader_names_replicas_without_entries_and_its_own_lack_of_commits() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let [first, second] = others(leader);
    cluster.without_entries.insert(first);
    cluster.put(b"two");
    cluster.run(3_000);
    assert_eq!(cluster.await_leader(), leader, "the followers answer heartbeats");
    let behind = vec![replica(first)];
    let expected = Impairment { behind, ..Impairment::default() };
    assert_eq!(impairment(&mut cluster, leader), Some(expected));

    cluster.without_entries.insert(second);
    cluster.node(leader).append(1, b"three");
    cluster.run(8_000);
    assert!(impairment(&mut cluster, leader).is_some_and(|found| found.is_blocked));

    cluster.without_entries.clear();
    cluster.run(3_000);
    assert_eq!(impairment(&mut cluster, leader), None);
}
