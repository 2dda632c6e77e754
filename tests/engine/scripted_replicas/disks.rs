//! Tests with full, slow, corrupt and lost disks.

use std::path::PathBuf;

use bytes::Bytes;
use quipu_engine::partition::{MirrorStart, OriginPosition, Replica, Request, Response, State};
use quipu_engine::raft::{
    Durability, Fault, HardState, Input, OpenError, Operation, RequestId, WriteBatch, WriteOp,
    open_replica, recorded_membership,
};
use quipu_engine::storage::{self, Entry, Kind, RecordKind, Tip};
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::LogId;
use uuid::Uuid;

use super::support::{Cluster, GROUP, Node, open_dir, others, replica};

const LARGE: &[u8] = &[7; 1500];

#[test]
fn three_replicas_elect_a_leader_and_agree() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.put(b"one"), 0);
    assert_eq!(cluster.put(b"two"), 1);
    cluster.assert_converged();
}

/// Fills the disk of a leader whose messages are lost and appends entries. Then another leader
/// replaces them.
#[test]
fn waiting_writes_are_dropped_when_another_leader_replaces_them() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let old = cluster.await_leader();
    cluster.muted.insert(old);
    let node = cluster.node(old);
    node.fs.set_capacity(Some(node.fs.used_bytes() + 600));
    (0..40).for_each(|request_id| node.append(request_id, LARGE));
    cluster.run(20);
    assert!(cluster.node(old).is_stalled(), "node {old} must wait for disk space");
    cluster.run(2000);
    let node = cluster.node(old);
    assert!(node.group().last_index() < 10, "the waiting entries must be replaced");
    node.fs.set_capacity(None);
    node.retry().unwrap();
    cluster.muted.clear();
    cluster.put(b"two");
    cluster.assert_converged();
}

#[test]
fn a_failed_sync_stops_the_node_and_loses_no_acknowledged_entries() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let fs = cluster.node(leader).fs.clone();
    fs.fail_sync(0);
    cluster.node(leader).append(1, b"two");
    let now = cluster.now();
    assert!(cluster.node(leader).step(now).is_err(), "the node must stop");
    assert!(!cluster.node(leader).responses.contains_key(&RequestId(1)));
    fs.process_crash();
    cluster.restart(leader, &fs).unwrap();
    cluster.put(b"three");
    cluster.assert_converged();
}

#[test]
fn a_leader_with_a_full_disk_transfers_its_leadership() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let old = cluster.await_leader();
    let node = cluster.node(old);
    node.fs.set_capacity(Some(node.fs.used_bytes()));
    (0..20).for_each(|request_id| node.append(request_id, LARGE));
    cluster.run(3000);
    let new = cluster.await_leader();
    assert_ne!(new, old, "a leader with a full disk must transfer its leadership");
    let acked = (0..20).filter(|n| cluster.nodes[&old].responses.contains_key(&RequestId(*n)));
    assert_eq!(acked.count(), 20, "every request must get a response");
    cluster.put(b"two");
    for _ in 0..50 {
        cluster.run(200);
        cluster.node(old).retry().unwrap();
    }
    assert!(cluster.node(old).is_stalled());
    cluster.node(old).fs.set_capacity(None);
    cluster.node(old).retry().unwrap();
    cluster.put(b"three");
    cluster.assert_converged();
}

/// Another leader would need the same disks.
#[test]
fn a_leader_stays_while_the_disks_of_its_followers_do_not_answer() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let term = cluster.node(leader).group().term();
    for id in others(leader) {
        cluster.node(id).is_sync_paused = true;
    }
    cluster.node(leader).append(1, b"two");
    cluster.run(2000);
    for id in others(leader) {
        cluster.node(id).is_sync_paused = false;
    }
    cluster.run(200);
    let response = cluster.node(leader).responses.get(&RequestId(1)).cloned();
    assert!(matches!(response, Some(Response::Appended { .. })), "{response:?}");
    assert_eq!(cluster.node(leader).group().term(), term);
}

/// A transfer stops the group until the votes and the first entry of the next leader are on the
/// disks.
#[test]
fn a_leader_with_a_slow_disk_stays_if_no_other_disk_is_faster() {
    for slow in [1, 3] {
        let mut cluster = Cluster::new(3);
        cluster.put(b"one");
        let leader = cluster.await_leader();
        let all = [leader].into_iter().chain(others(leader));
        all.take(slow).for_each(|id| cluster.node(id).sync_ms = 2200);
        for request_id in 0..60 {
            cluster.node(leader).append(request_id, b"two");
            cluster.run(100);
        }
        assert_eq!(cluster.leader() == Some(leader), slow == 3, "with {slow} slow disks");
    }
}

/// A vote needs a sync of the candidate and one of the voter, and the election timeout is 200 ms.
#[test]
fn replicas_elect_a_leader_although_votes_take_longer_than_the_election_timeout() {
    for sync_ms in [100, 200, 400] {
        for lost in 1..=3 {
            let mut cluster = Cluster::new(3);
            cluster.put(b"before");
            cluster.nodes.values_mut().for_each(|node| node.sync_ms = sync_ms);
            cluster.isolated.insert(lost);
            let since_ms = cluster.time_ms;
            cluster.put(b"after");
            let elapsed_ms = cluster.time_ms - since_ms;
            println!("syncs of {sync_ms} ms, without node {lost}: after {elapsed_ms} ms");
            assert!(elapsed_ms < 40 * sync_ms, "{elapsed_ms} ms with syncs of {sync_ms} ms");
        }
    }
}

/// The others would lose their own entries for those of the diverged log.
#[test]
fn a_diverged_replica_does_not_lead_after_a_restart() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"a");
    cluster.run(1000);
    let leader = cluster.await_leader();
    let [diverged, _] = others(leader);
    let node = cluster.node(diverged);
    let committed = node.group().committed();
    node.disk.note_diverged(GROUP, committed).unwrap();
    let fs = node.fs.clone();
    cluster.restart(diverged, &fs).unwrap();
    let impairment = cluster.node(diverged).group().impairment().unwrap();
    assert!(impairment.diverged.is_some(), "{impairment:?}");
    cluster.isolated.insert(leader);
    for _ in 0..300 {
        cluster.run(10);
        assert_ne!(cluster.leader(), Some(diverged));
    }
    cluster.isolated.clear();
    cluster.put(b"b");
    cluster.assert_converged();
}

/// Nodes that return to disk snapshots can elect a leader for the same term again.
#[test]
fn a_replica_notices_that_its_last_applied_entry_is_from_another_history() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"a");
    cluster.run(1000);
    let [newer, _] = others(cluster.await_leader());
    let snapshots = others(newer).map(|id| (id, cluster.node(id).fs.fork()));
    for payload in [b"b", b"c"] {
        cluster.isolated.insert(newer);
        for (id, snapshot) in &snapshots {
            let fs = snapshot.fork();
            fs.process_crash();
            cluster.restart(*id, &fs).unwrap();
        }
        assert_eq!(cluster.put(payload), 1);
        cluster.isolated.clear();
        cluster.run(4000);
    }
    let faults = &cluster.node(newer).faults;
    assert!(matches!(faults.first(), Some(Fault::Diverged(_))), "{faults:?}");
}

/// A single replica continues without help from others.
#[test]
fn a_single_replica_continues_when_its_disk_has_space() {
    let mut cluster = Cluster::new(1);
    cluster.put(b"one");
    let node = cluster.node(1);
    node.fs.set_capacity(Some(node.fs.used_bytes()));
    (0..20).for_each(|request_id| node.append(request_id, LARGE));
    cluster.run(5000);
    let node = cluster.node(1);
    assert!(node.is_stalled());
    node.fs.set_capacity(None);
    node.retry().unwrap();
    cluster.run(500);
    let responses = &cluster.nodes[&1].responses;
    let is_stored = |n: &u64| matches!(responses[&RequestId(*n)], Response::Appended { .. });
    assert_eq!((0..20).filter(is_stored).count(), 20);
    assert_eq!(cluster.put(b"two"), 21);
}

/// A replica with an empty disk uses its old id again. This is not allowed, but the other replicas
/// must continue.
#[test]
fn a_replica_with_an_empty_disk_does_not_affect_others() {
    let mut cluster = Cluster::new(3);
    (0..5).for_each(|n| assert_eq!(cluster.put(b"one"), n));
    let leader = cluster.await_leader();
    let id = others(leader)[0];
    let fs = SimFs::new();
    cluster.nodes.remove(&id);
    let mut node = Node::open(id, &fs, cluster.now()).unwrap();
    node.create(None);
    node.step(cluster.now()).unwrap();
    cluster.nodes.insert(id, node);
    cluster.run(2000);
    assert_ne!(cluster.await_leader(), id);
    assert_eq!(cluster.put(b"two"), 5);
    assert!(cluster.nodes.values().all(|node| node.faults.is_empty()));
}

#[test]
fn a_paused_follower_does_not_start_an_election() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let id = others(leader)[0];
    cluster.paused.insert(id);
    let term = cluster.node(leader).group().term();
    for _ in 0..60 {
        cluster.put(b"more");
        cluster.run(700);
    }
    cluster.paused.clear();
    cluster.run(1000);
    assert_eq!(cluster.await_leader(), leader);
    assert_eq!(
        cluster.node(leader).group().term(),
        term,
        "the follower must not start an election"
    );
    cluster.assert_converged();
}

#[test]
fn an_isolated_leader_acknowledges_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let old = cluster.await_leader();
    cluster.isolated.insert(old);
    cluster.node(old).append(1, b"lost");
    cluster.node(old).request(2, Request::ReadIndex);
    cluster.run(3000);
    let responses = &cluster.nodes[&old].responses;
    assert_eq!(responses.get(&RequestId(1)), Some(&Response::Unknown));
    assert!(matches!(responses.get(&RequestId(2)), Some(Response::NotLeader { .. })));
    assert_eq!(cluster.put(b"two"), 1);
    cluster.node(old).append(3, b"later");
    cluster.run(100);
    let responses = &cluster.nodes[&old].responses;
    assert!(matches!(responses.get(&RequestId(3)), Some(Response::NotLeader { .. })));
    cluster.isolated.clear();
    cluster.assert_converged();
}

/// The leader reads the corrupt entries only for a follower that is far behind. Another replica
/// takes over and sends them.
#[test]
fn a_leader_with_corrupt_entries_does_not_block_a_follower() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let id = others(leader)[0];
    cluster.isolated.insert(id);
    for _ in 0..30 {
        cluster.put(LARGE);
    }
    assert_eq!(cluster.await_leader(), leader);
    let fs = cluster.node(leader).fs.clone();
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|name| name == "seg");
    let paths: Vec<_> = fs.paths().into_iter().filter(is_segment).collect();
    for path in &paths[1..5] {
        fs.damage(path, |bytes| {
            let at = bytes.windows(40).position(|found| found == [7; 40]).unwrap();
            bytes[at + 700..at + 760].fill(0x55);
        });
    }
    cluster.isolated.clear();
    cluster.run(5000);
    assert_ne!(cluster.await_leader(), leader);
    cluster.put(b"two");
    cluster.assert_converged();
}

#[test]
fn a_failed_sync_prevents_opening_a_replica() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let fs = cluster.nodes.remove(&1).unwrap().fs;
    fs.process_crash();
    let dir = open_dir(&fs);
    fs.fail_sync(0);
    let opened = open_replica::<Replica>(&dir, GROUP, replica(1), Durability::Fsync);
    let Err(OpenError::Storage(error)) = opened else { panic!("the log must not open") };
    assert!(matches!(error, storage::Error::Failed { .. }), "{error}");
}

#[test]
fn an_unrecorded_membership_is_not_reported() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let full = others(leader)[0];
    let learner = replica(4);
    let operations = vec![Operation::Learner(learner)];
    cluster.node(leader).change(operations);
    cluster.run(20);
    let node = cluster.node(full);
    let is_known = |node: &Node| node.group().membership().contains(learner);
    assert!(!is_known(node), "the follower must not know yet that the change is committed");
    node.fs.set_capacity(Some(node.fs.used_bytes()));
    (2..22).for_each(|request_id| cluster.node(leader).append(request_id, LARGE));
    cluster.run(100);
    let node = cluster.node(full);
    assert!(node.is_stalled() && is_known(node));
    assert!(recorded_membership(node.disk.dir(), GROUP) < node.group().membership().index);
    node.fs.set_capacity(None);
    node.retry().unwrap();
    cluster.run(500);
    let node = cluster.node(full);
    assert_eq!(recorded_membership(node.disk.dir(), GROUP), node.group().membership().index);
}

/// Returns the hard state in the journal of a node.
fn recorded(node: &Node) -> Option<HardState> {
    let value = node.disk.dir().journal().get(GROUP, RecordKind::HardState)?;
    HardState::decode(&value)
}

/// Performs each step in a separate batch.
fn perform<const N: usize>(node: &mut Node, writes: [WriteOp; N]) {
    let persist =
        |step| WriteBatch { group: GROUP, token: 7, writes: vec![step], is_synced: false };
    let mut done = Vec::new();
    let write_batches = writes.map(persist).into();
    node.disk.perform(&node.shard, write_batches, &node.syncer, &mut done).unwrap();
    assert_eq!(done.iter().filter(|input| matches!(input, Input::Stored(7))).count(), N);
}

#[test]
fn lazy_records_never_replace_later_records() {
    let mut cluster = Cluster::new(1);
    cluster.put(b"one");
    let node = cluster.node(1);
    let before = recorded(node).unwrap();
    let lazy_record = |commit| {
        let state = HardState { commit, ..before };
        (state, WriteOp::RecordLazily(RecordKind::HardState, state.encode()))
    };
    let (lazy_state, step) = lazy_record(7);
    perform(node, [step]);
    assert_eq!(recorded(node), Some(before), "a lazy record must wait");
    node.disk.run_maintenance(&node.syncer).unwrap();
    assert_eq!(recorded(node), Some(lazy_state));

    let voted = HardState { term: before.term + 1, ..before };
    let vote = || WriteOp::Record(RecordKind::HardState, voted.encode());
    perform(node, [lazy_record(8).1]);
    perform(node, [vote()]);
    node.disk.run_maintenance(&node.syncer).unwrap();
    assert_eq!(recorded(node), Some(voted), "the older lazy record must not replace the vote");

    let (lazy_state, step) = lazy_record(8);
    perform(node, [vote(), step]);
    node.disk.run_maintenance(&node.syncer).unwrap();
    assert_eq!(recorded(node), Some(lazy_state), "the last record of a batch must win");

    let (closed, step) = lazy_record(9);
    perform(node, [step]);
    node.disk.close(GROUP).unwrap();
    assert_eq!(recorded(node), Some(closed));
}

/// Without the watermark, the loss of all recent entries would look like a torn write.
#[test]
fn a_log_that_is_never_idle_gets_a_watermark() {
    let mut cluster = Cluster::new(1);
    cluster.put(b"synced");
    cluster.node(1).is_sync_paused = true;
    cluster.node(1).append(1_000, b"not synced");
    cluster.run(10);
    let node = cluster.node(1);
    node.disk.run_maintenance(&node.syncer).unwrap();
    let log = node.disk.log(GROUP).unwrap();
    assert!(log.synced_index() < log.tip().index);
    let recorded = node.disk.dir().journal().get(GROUP, RecordKind::Watermark);
    assert_eq!(recorded, log.watermark().unwrap().unwrap().value);
}

#[test]
fn truncation_discards_lazy_records() {
    let mut cluster = Cluster::new(1);
    cluster.put(b"one");
    let last_index = cluster.node(1).group().last_index();
    let node = cluster.node(1);
    let before = recorded(node).unwrap();
    perform(node, [WriteOp::RecordLazily(RecordKind::HardState, before.encode())]);
    let replica = node.group().replica();
    node.disk.truncate_committed::<Replica>(GROUP, replica, last_index).unwrap();
    node.disk.run_maintenance(&node.syncer).unwrap();
    assert_eq!(recorded(node).unwrap().term, before.term + 1);
}

/// The replica has the state of the others before the log on its disk.
#[test]
fn retention_waits_for_a_snapshot_without_space() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let full = others(leader)[0];
    cluster.isolated.insert(full);
    for request_id in [100, 101] {
        let last = (0..10).map(|_| cluster.put(LARGE)).last().unwrap();
        let leader = cluster.await_leader();
        cluster.node(leader).request(request_id, Request::DeleteRecords(last));
        cluster.run(500);
        for id in others(full) {
            cluster.node(id).retain();
        }
    }
    let node = cluster.node(full);
    node.fs.set_capacity(Some(node.fs.used_bytes()));
    cluster.isolated.clear();
    cluster.run(3000);
    let node = cluster.node(full);
    assert!(node.is_stalled());
    node.retain();
    node.fs.set_capacity(None);
    node.retry().unwrap();
    cluster.put(b"two");
    cluster.assert_converged();
}

/// So a newer version can replay the entry from an earlier checkpoint.
#[test]
fn a_segment_after_an_unknown_entry_has_no_checkpoint() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.await_leader();
    let position = OriginPosition { log: LogId(Uuid::from_u128(9)), tip: Tip::EMPTY };
    let state = State::new().checkpoint();
    let start =
        MirrorStart { position, state, role_version: 1, common_end: 0, committed: Vec::new() };
    let mut tip = position.tip;
    let entries = (1..10).map(|index| {
        let unknown: &[u8] = b"\xfa\x07\x00";
        let payload = Bytes::from_static(if index == 1 { unknown } else { LARGE });
        let crc = crc32fast::hash(&payload);
        let mut entry = Entry::new(Kind::Control, index, 1, payload, crc).at_time(1);
        entry.header.chain_checksum = entry.header.chain_after(tip.chain_checksum);
        tip = entry.header.tip();
        entry
    });
    let copy = Request::Mirror { after: position, entries: entries.collect(), is_standby: false };
    let node = cluster.node(leader);
    node.request(1, Request::StartMirror(start));
    node.request(2, copy);
    cluster.run(100);
    let node = cluster.node(leader);
    assert_eq!(node.faults.len(), 1, "the replica must stop");
    let segments = node.disk.reader(GROUP).unwrap().segments();
    let have_checkpoint: Vec<_> = segments.iter().map(|s| s.header().has_checkpoint).collect();
    assert!(have_checkpoint.len() > 1 && have_checkpoint[0], "{have_checkpoint:?}");
    assert!(!have_checkpoint[1..].contains(&true), "{have_checkpoint:?}");
}
