//! Tests that idle groups become quiescent without missing anything.

use quipu_engine::partition::Replica;
use quipu_engine::raft::{Clock, MessageKind, Operation, PeerMessage, Role};
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::LogId;
use uuid::Uuid;

use super::groups::{Follower, append, entries, message};
use super::support::{Cluster, Node, config, others, replica, voters};

/// A leader without work becomes quiescent within this time, which is too short for an election.
const IDLE_MS: u64 = 80;
/// Together with [`IDLE_MS`], this time is too short for an election.
const SHORT_MS: u64 = 110;
const ELECTION_TIMEOUTS_MS: u64 = 1_000;

fn quiescent_nodes(cluster: &Cluster) -> Vec<bool> {
    cluster.nodes.values().map(|node| node.group().is_quiescent()).collect()
}

fn committed(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.values().map(|node| node.group().committed()).collect()
}

/// Creates a group of three replicas that is quiescent after an election.
fn quiescent_cluster() -> (Cluster, u64) {
    let mut cluster = Cluster::new(3);
    let leader = cluster.await_leader();
    cluster.run(ELECTION_TIMEOUTS_MS);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
    (cluster, leader)
}

/// Appends an entry and waits until the leader has committed it. Returns the previous last index.
fn commit(cluster: &mut Cluster, leader: u64) -> u64 {
    let before = cluster.node(leader).group().last_index();
    cluster.node(leader).append(before, b"one");
    while cluster.node(leader).group().committed() == before {
        cluster.run(10);
    }
    before
}

/// Appends an entry. The followers in `uninformed` do not learn that it is committed. Returns the
/// previous last index.
fn commit_without_notice(cluster: &mut Cluster, leader: u64, uninformed: &[u64]) -> u64 {
    cluster.without_heartbeats.extend(uninformed);
    let before = commit(cluster, leader);
    cluster.run(IDLE_MS);
    cluster.without_heartbeats.clear();
    assert!(cluster.node(leader).group().is_quiescent(), "the leader must be quiescent");
    for uninformed in uninformed {
        assert_eq!(cluster.node(*uninformed).group().persisted(), before + 1);
        assert_eq!(cluster.node(*uninformed).group().committed(), before);
    }
    before
}

#[test]
fn a_group_becomes_quiescent_again_after_a_single_append() {
    let (mut cluster, leader) = quiescent_cluster();
    commit(&mut cluster, leader);
    assert!(cluster.node(leader).group().is_quiescent(), "the leader must not wait for a tick");
    cluster.run(20);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
    let before = commit(&mut cluster, leader);
    assert!(!cluster.node(leader).group().is_quiescent(), "the leader must expect more requests");
    cluster.run(IDLE_MS);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
    assert_eq!(committed(&cluster), [before + 1; 3]);
}

#[test]
fn the_quiesce_message_contains_the_commit_index() {
    let (mut cluster, leader) = quiescent_cluster();
    let before = cluster.node(leader).group().last_index();
    cluster.node(leader).append(1, b"one");
    cluster.run(IDLE_MS);
    assert_eq!(
        quiescent_nodes(&cluster),
        [true; 3],
        "the group must be quiescent after a single record"
    );
    assert_eq!(committed(&cluster), [before + 1; 3], "all replicas must know the commit index");
    assert_eq!(cluster.leader(), Some(leader));
    cluster.assert_converged();
}

/// The follower notices the missing heartbeats and gets the commit index from the leader. The
/// leader does not change.
#[test]
fn a_follower_without_the_quiesce_message_wakes_the_leader() {
    let (mut cluster, leader) = quiescent_cluster();
    let term = cluster.node(leader).group().term();
    let [uninformed, _] = others(leader);
    let before = commit_without_notice(&mut cluster, leader, &[uninformed]);
    cluster.run(SHORT_MS);
    assert_eq!(committed(&cluster), [before + 1; 3]);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.node(leader).group().term(), term, "the term must not change");
}

#[test]
fn a_group_is_not_quiescent_while_a_follower_is_behind() {
    let (mut cluster, leader) = quiescent_cluster();
    let [without_entries, _] = others(leader);
    cluster.without_entries.insert(without_entries);
    cluster.node(leader).append(1, b"one");
    cluster.run(IDLE_MS);
    assert_eq!(quiescent_nodes(&cluster), [false; 3]);
    cluster.without_entries.clear();
    cluster.run(ELECTION_TIMEOUTS_MS);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
    cluster.assert_converged();
}

/// Creates a follower with two uncommitted entries of term 2.
fn follower() -> (Follower, PeerMessage) {
    let mut follower = Follower::new();
    let start = follower.group.start();
    let written = follower.take(append(2, 2, start, &[2, 2]));
    follower.stored(written);
    follower.sent();
    let index = start.index + 2;
    let commit = start.index + 2;
    let quiesce = PeerMessage { index, commit, ..message(MessageKind::Quiesce, replica(2), 2) };
    (follower, quiesce)
}

#[test]
fn a_follower_is_quiescent_only_if_its_log_matches() {
    let (mut follower, quiesce) = follower();
    let start = follower.group.start().index;
    let shorter = PeerMessage { index: start + 1, commit: start + 1, ..quiesce.clone() };
    follower.take(shorter);
    assert!(!follower.group.is_quiescent(), "the follower has more entries than the leader");
    assert_eq!(follower.group.committed(), start + 1);
    let longer = PeerMessage { index: start + 3, commit: start + 3, ..quiesce.clone() };
    assert!(
        follower.group.receive(longer).is_err(),
        "the follower has fewer entries than the leader"
    );
    assert_eq!(follower.group.committed(), start + 1);
    follower.take(quiesce);
    assert!(follower.group.is_quiescent());
    assert_eq!(follower.group.committed(), start + 2);
}

/// A quiescent follower could not process the leader's messages in order. Unwritten entries may be
/// lost.
#[test]
fn a_follower_with_unwritten_entries_is_not_quiescent() {
    let (mut follower, quiesce) = follower();
    let tip = entries(follower.group.start(), &[2, 2])[1].header.tip();
    let writing = follower.take(append(2, 2, tip, &[2]));
    let later = PeerMessage { index: tip.index + 1, commit: tip.index + 1, ..quiesce };
    follower.take(later.clone());
    assert!(!follower.group.is_quiescent());
    follower.stored(writing);
    follower.take(later);
    assert!(follower.group.is_quiescent());
}

/// A restarted replica does not know the leader. The quiesce message identifies it.
#[test]
fn a_quiesce_message_identifies_the_leader() {
    let (mut follower, quiesce) = follower();
    let of_another = PeerMessage { from: replica(3), term: 3, ..quiesce };
    follower.take(of_another.clone());
    assert!(!follower.group.is_quiescent());
    assert_eq!(follower.group.role(), Role::Follower);
    assert_eq!(follower.group.leader(), Some(replica(3)));
    let term_written = follower.effects.write_batches.last().map(|persist| persist.token);
    follower.stored(term_written);
    let responses = follower.sent();
    assert!(responses.iter().any(|sent| sent.kind == MessageKind::HeartbeatResponse));
    follower.take(of_another);
    assert!(follower.group.is_quiescent());
}

/// A follower contacts the leader before it starts an election. Otherwise two uninformed followers
/// would elect a new leader.
#[test]
fn a_leader_stays_leader_without_delivered_quiesce_messages() {
    let (mut cluster, leader) = quiescent_cluster();
    let term = cluster.node(leader).group().term();
    let before = commit_without_notice(&mut cluster, leader, &others(leader));
    cluster.run(SHORT_MS);
    assert_eq!(committed(&cluster), [before + 1; 3]);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
    assert_eq!(cluster.node(leader).group().term(), term, "the term must not change");
}

/// A learner cannot start an election, but it also gets the missing information.
#[test]
fn a_learner_requests_a_missing_quiesce_message() {
    let (mut cluster, leader) = quiescent_cluster();
    let [learner, _] = others(leader);
    for operation in [Operation::Remove(replica(learner)), Operation::Learner(replica(learner))] {
        cluster.node(leader).change(vec![operation]);
        cluster.run(IDLE_MS);
    }
    assert!(cluster.node(leader).group().membership().learners.contains(&replica(learner)));
    cluster.run(ELECTION_TIMEOUTS_MS);
    let before = commit_without_notice(&mut cluster, leader, &[learner]);
    cluster.run(SHORT_MS);
    assert_eq!(committed(&cluster), [before + 1; 3]);
    cluster.run(ELECTION_TIMEOUTS_MS);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
}

/// Without a quorum, a quiescent leader would otherwise remain leader forever.
#[test]
fn a_quiescent_leader_without_a_quorum_steps_down() {
    let (mut cluster, leader) = quiescent_cluster();
    cluster.isolated.insert(leader);
    cluster.run(2 * ELECTION_TIMEOUTS_MS);
    assert_ne!(cluster.node(leader).group().role(), Role::Leader);
    let successor = cluster.await_leader();
    assert_ne!(successor, leader);
    cluster.isolated.clear();
    cluster.run(ELECTION_TIMEOUTS_MS);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
}

#[test]
fn a_group_is_quiescent_with_one_unavailable_replica() {
    let (mut cluster, leader) = quiescent_cluster();
    let [unavailable, _] = others(leader);
    cluster.isolated.insert(unavailable);
    cluster.run(2 * ELECTION_TIMEOUTS_MS);
    assert!(cluster.node(leader).group().is_quiescent());
    cluster.node(leader).append(1, b"one");
    cluster.run(IDLE_MS);
    assert!(
        !cluster.node(leader).group().is_quiescent(),
        "the leader must wait for the missing follower"
    );
    cluster.isolated.clear();
    cluster.run(2 * ELECTION_TIMEOUTS_MS);
    assert_eq!(quiescent_nodes(&cluster), [true; 3]);
    cluster.assert_converged();
}

/// Responses from before the quiescence do not count, because its duration is unknown.
#[test]
fn a_woken_leader_waits_for_responses() {
    for records in 0..12 {
        let (mut cluster, leader) = quiescent_cluster();
        for request_id in 0..records {
            cluster.node(leader).append(request_id, b"one");
            cluster.run(IDLE_MS);
        }
        let [unavailable, restarted] = others(leader);
        cluster.isolated.insert(unavailable);
        cluster.run(ELECTION_TIMEOUTS_MS);
        assert!(cluster.node(leader).group().is_quiescent());
        let term = cluster.node(leader).group().term();
        let fs = cluster.node(restarted).fs.clone();
        cluster.restart(restarted, &fs).unwrap();
        cluster.run(ELECTION_TIMEOUTS_MS);
        assert_eq!(cluster.leader(), Some(leader), "after {records} records");
        assert_eq!(cluster.node(leader).group().term(), term, "after {records} records");
    }
}

/// Otherwise readers of followers would get the last records only after a heartbeat.
#[test]
fn followers_learn_that_the_last_entry_is_committed_without_a_heartbeat() {
    let (mut cluster, leader) = quiescent_cluster();
    cluster.without_heartbeats.extend(others(leader));
    // The leader becomes quiescent at once after the first one.
    for _ in 0..2 {
        commit(&mut cluster, leader);
    }
    cluster.run(20);
    let last_index = cluster.node(leader).group().last_index();
    assert_eq!(committed(&cluster), [last_index; 3]);
}

#[test]
fn a_shard_wakes_once_per_heartbeat_however_many_idle_groups_it_has() {
    let fs = SimFs::new();
    let clock = |monotonic_ms| Clock { monotonic_ms, wall_ms: 0, is_agreed: true };
    let groups: Vec<_> = (1..=8).map(|id| LogId(Uuid::from_u128(id))).collect();
    let mut node = Node::open(1, &fs, clock(0)).unwrap();
    for group in &groups {
        node.disk.create::<Replica>(*group, Some(&voters(1))).unwrap();
    }
    drop(node);
    let mut node = Node::open(1, &fs, clock(0)).unwrap();
    let mut wakes_until = |end_ms: u64| {
        let mut wakes = 0;
        while node.shard.next_tick_ms() < end_ms {
            node.step(clock(node.shard.next_tick_ms())).unwrap();
            wakes += 1;
        }
        let is_quiescent = |id: &LogId| node.shard.group(*id).unwrap().is_quiescent();
        (wakes, groups.iter().all(is_quiescent))
    };
    assert!(wakes_until(ELECTION_TIMEOUTS_MS).1, "the groups must be quiescent");
    let heartbeats = 10;
    let passed_ms = heartbeats * config().heartbeat_interval.as_millis() as u64;
    assert_eq!(wakes_until(ELECTION_TIMEOUTS_MS + passed_ms), (heartbeats, true));
}
