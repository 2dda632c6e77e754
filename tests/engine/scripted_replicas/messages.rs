//! Tests invalid messages and frames.

use bytes::{BufMut as _, Bytes, BytesMut};
use quipu_engine::partition::Replica;
use quipu_engine::raft::{
    Dropped, Frame, FrameError, FrameHeader, Input, Membership, MessageKind, Operation, Outputs,
    PeerMessage, RequestId, Role,
};
use quipu_engine::storage::{Entry, Tip};
use quipu_protocol::proto::stream::BytesList;
use quipu_protocol::types::{ClusterId, LogId, NodeId};
use uuid::Uuid;

use super::groups::{Follower, append, entries, message};
use super::support::{CLUSTER, Cluster, GROUP, replica, voters};

const ROUTE: FrameHeader = FrameHeader { cluster: CLUSTER, from: NodeId(2), to: NodeId(1) };

/// Encodes a frame with entries, a heartbeat and a snapshot.
fn sample() -> Bytes {
    let tip = Tip { index: 4, term: 2, ..Tip::EMPTY };
    let heartbeat = PeerMessage { read: Some(3), ..message(MessageKind::Heartbeat, replica(2), 3) };
    let snapshot = snapshot(&voters(3), tip);
    Frame::encode(&ROUTE, &[append(2, 3, tip, &[2, 3]), heartbeat, snapshot]).to_bytes()
}

fn snapshot(membership: &Membership, tip: Tip) -> PeerMessage {
    snapshot_of(membership, tip, tip.index)
}

/// Returns a snapshot message with the state after entry `applied`.
fn snapshot_of(membership: &Membership, tip: Tip, applied: u64) -> PeerMessage {
    let bytes = membership.encode();
    let mut body = BytesMut::new();
    body.put_u32_le(bytes.len() as u32);
    body.put_slice(&bytes);
    for number in [tip.index, tip.term, tip.end_offset] {
        body.put_u64_le(number);
    }
    body.put_i64_le(tip.append_time_ms);
    body.put_u32_le(tip.chain_checksum);
    body.put_slice(
        &<Replica as quipu_engine::raft::StateMachine>::new(applied).state().checkpoint(),
    );
    let term = tip.term.max(2);
    PeerMessage { body: body.freeze(), ..message(MessageKind::Snapshot, replica(2), term) }
}

#[test]
fn corrupt_and_truncated_frames_are_rejected() {
    let bytes = sample();
    assert_eq!(Frame::decode(&ROUTE, bytes.clone()).unwrap().len(), 3);
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Frame::decode(&ROUTE, Bytes::from(flipped)).is_err(), "bit {bit}");
    }
    for len in 0..bytes.len() {
        assert!(Frame::decode(&ROUTE, bytes.slice(..len)).is_err(), "{len} bytes");
    }
    let more = [&bytes[..], &[0]].concat();
    assert_eq!(Frame::decode(&ROUTE, Bytes::from(more)), Err(FrameError::Length));
}

#[test]
fn frames_can_be_received_in_parts() {
    let bytes = sample();
    let whole = Frame::decode(&ROUTE, bytes.clone()).unwrap();
    for truncated in 0..=bytes.len() {
        let mut list = BytesList::from(bytes.slice(..truncated));
        list.push(bytes.slice(truncated..));
        assert_eq!(Frame::decode(&ROUTE, list).as_ref(), Ok(&whole), "truncated at {truncated}");
    }
}

/// A malicious sender can compute valid checksums.
#[test]
fn invalid_frames_with_valid_checksums_are_rejected() {
    let bytes = sample();
    let head_bytes = u32::from_le_bytes(bytes[8..12].try_into().unwrap()) as usize;
    for at in (8..head_bytes - 4).step_by(4) {
        for invalid in [0, 1, 0x7FFF_FFFF, u32::MAX, u32::MAX - 7] {
            let mut forged = bytes.to_vec();
            forged[at..at + 4].copy_from_slice(&invalid.to_le_bytes());
            let crc = crc32fast::hash(&forged[8..head_bytes]);
            forged[4..8].copy_from_slice(&crc.to_le_bytes());
            // Some values are valid. None may cause a panic, not even in a replica that receives
            // the message.
            let Ok(messages) = Frame::decode(&ROUTE, Bytes::from(forged)) else { continue };
            let mut follower = Follower::new();
            for message in messages {
                let _ = follower.group.receive(message);
                follower.advance();
            }
        }
    }
}

#[test]
fn frames_with_a_wrong_cluster_or_node_are_rejected() {
    let bytes = sample();
    let other = FrameHeader { cluster: ClusterId(Uuid::from_u128(1)), ..ROUTE };
    assert_eq!(Frame::decode(&other, bytes.clone()), Err(FrameError::Cluster));
    let other = FrameHeader { from: NodeId(3), ..ROUTE };
    assert_eq!(Frame::decode(&other, bytes.clone()), Err(FrameError::Node));
    let route = FrameHeader { from: NodeId(3), ..ROUTE };
    let foreign = message(MessageKind::Heartbeat, replica(2), 3);
    let bytes = Frame::encode(&route, &[foreign]).to_bytes();
    assert_eq!(Frame::decode(&route, bytes.clone()), Err(FrameError::Contradiction("replicas")));
}

/// A mostly idle group that shares frames with a busy one must not keep the whole frames in memory.
#[test]
fn small_payloads_are_copied_out_of_their_frame() {
    let tip = Tip { index: 4, term: 2, ..Tip::EMPTY };
    let mut large = append(2, 3, tip, &[3]);
    let payload = Bytes::from(vec![1; 100_000]);
    let header = entries(tip, &[3])[0].header;
    let crc = crc32fast::hash(&payload);
    let mut entry = Entry::new(header.kind, header.index, 3, payload, crc);
    entry.header.chain_checksum = entry.header.chain_after(tip.chain_checksum);
    large.entries = vec![entry];
    let bytes = Frame::encode(&ROUTE, &[append(2, 3, tip, &[3]), large]).to_bytes();
    let messages = Frame::decode(&ROUTE, bytes.clone()).unwrap();
    let is_within = |payload: &Bytes| bytes.as_ptr_range().contains(&payload.as_ptr());
    assert!(!is_within(&messages[0].entries[0].payload));
    assert!(is_within(&messages[1].entries[0].payload));
}

#[test]
fn messages_with_invalid_numbers_are_dropped() {
    let mut follower = Follower::new();
    let of = |kind| message(kind, replica(2), 2);
    let max = u64::MAX;
    let far = 2_000_000;
    let bad = [
        (Dropped::OutOfRange, PeerMessage { commit: 9, ..of(MessageKind::Heartbeat) }),
        (Dropped::OutOfRange, PeerMessage { commit: max, ..of(MessageKind::Heartbeat) }),
        (Dropped::OutOfRange, PeerMessage { index: 9, ..of(MessageKind::AppendResponse) }),
        (Dropped::OutOfRange, PeerMessage { reject_hint: 1, ..of(MessageKind::AppendResponse) }),
        (Dropped::OutOfRange, PeerMessage { index: max, ..of(MessageKind::Append) }),
        (Dropped::OutOfRange, PeerMessage { index: 9, ..of(MessageKind::Append) }),
        (Dropped::OutOfRange, snapshot(&voters(3), Tip { index: 50, ..Tip::EMPTY })),
        (Dropped::OutOfRange, PeerMessage { commit: max, ..of(MessageKind::VoteResponse) }),
        (Dropped::OutOfRange, message(MessageKind::TimeoutNow, replica(9), 2)),
        (Dropped::FutureTerm, message(MessageKind::Vote, replica(2), far)),
        (Dropped::FutureTerm, message(MessageKind::PreVote, replica(2), max)),
        (Dropped::WrongReplica, PeerMessage { to: replica(3), ..of(MessageKind::Heartbeat) }),
        (Dropped::NotMember, message(MessageKind::AppendResponse, replica(9), 2)),
    ];
    for (reason, message) in bad {
        let text = format!("{message:?}");
        assert_eq!(follower.group.receive(message), Err(reason), "{text}");
        follower.advance();
    }
    assert_eq!((follower.group.term(), follower.group.last_index()), (1, 1));
}

/// A group can have a high term when a replica joins. The terms of its entries prove it.
#[test]
fn a_new_replica_accepts_a_high_term_with_entries() {
    let far = 5_000_000;
    let heartbeat = message(MessageKind::Heartbeat, replica(2), far);
    let mut new = Follower::of(None);
    assert_eq!(new.group.receive(heartbeat.clone()), Err(Dropped::FutureTerm));
    let proven = PeerMessage { log_term: far, ..heartbeat.clone() };
    new.take(proven.clone());
    assert_eq!(new.group.term(), far);
    let mut old = Follower::new();
    assert_eq!(old.group.receive(proven), Err(Dropped::FutureTerm));
    let entry = Tip { index: 7, term: far - 1, ..Tip::EMPTY };
    let mut new = Follower::of(None);
    new.take(append(2, far, entry, &[far]));
    assert_eq!(new.group.term(), far);
}

/// The library panics if a membership cannot result from membership changes.
#[test]
fn snapshots_with_invalid_memberships_are_dropped() {
    let tip = Tip { index: 50, term: 2, ..Tip::EMPTY };
    let good = voters(3);
    let one = vec![replica(1)];
    let four = vec![replica(4)];
    let none = vec![quipu_protocol::types::ReplicaId(0)];
    let bad = [
        Membership { learners: one.clone(), ..good.clone() },
        Membership { learners: none.clone(), ..good.clone() },
        Membership { voters: [none, one.clone()].concat(), ..good.clone() },
        Membership { learners_next: four.clone(), ..good.clone() },
        Membership { learners_next: one.clone(), outgoing: one.clone(), ..good.clone() },
        Membership { outgoing: four.clone(), learners: four.clone(), ..good.clone() },
        Membership { voters: four.clone(), ..good.clone() },
        Membership { voters: four, learners_next: one, ..good.clone() },
        Membership { voters: Vec::new(), ..good.clone() },
    ];
    for membership in bad {
        let mut follower = Follower::new();
        let received = follower.group.receive(snapshot(&membership, tip));
        assert_eq!(received, Err(Dropped::OutOfRange), "{membership:?}");
    }
    let mut follower = Follower::new();
    assert!(follower.take(snapshot(&good, tip)).is_some());
}

/// The disk can be full for days, while the leader sends several requests per second.
#[test]
fn responses_that_wait_for_the_disk_are_limited() {
    let mut follower = Follower::new();
    let start = follower.group.start();
    let written = follower.take(append(2, 2, start, &[2]));
    for n in 0..20_000 {
        let heartbeat = message(MessageKind::Heartbeat, replica(2), 2);
        follower.take(PeerMessage { read: Some(n), ..heartbeat });
    }
    for n in 0..20_000 {
        follower.take(message(MessageKind::PreVote, replica(3), 3 + n % 2));
    }
    follower.stored(written);
    let sent = follower.sent();
    assert!(sent.len() <= 600, "{} responses were kept", sent.len());
}

/// Sends messages to a node and runs one step.
fn step(cluster: &mut Cluster, id: u64, messages: Vec<PeerMessage>) -> Outputs<Replica> {
    cluster.time_ms += 1;
    let now = cluster.now();
    let node = cluster.node(id);
    node.inputs.push(Input::Messages(messages));
    node.step(now).unwrap()
}

#[test]
fn a_leader_ignores_acknowledgements_of_unknown_entries() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let term = cluster.node(leader).group().term();
    let from = replica(leader % 3 + 1);
    let to = replica(leader);
    let invalid = PeerMessage { to, index: 99, ..message(MessageKind::AppendResponse, from, term) };
    let other = PeerMessage { group: LogId(Uuid::from_u128(5)), ..invalid.clone() };
    let out = step(&mut cluster, leader, vec![invalid, other]);
    assert_eq!(out.dropped[&Dropped::OutOfRange], 1);
    assert_eq!(out.dropped[&Dropped::UnknownGroup], 1);
    cluster.put(b"two");
    cluster.assert_converged();
}

/// Clients of a stopped replica would otherwise wait forever.
#[test]
fn clients_of_a_stopped_replica_get_a_response() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    cluster.muted.insert(leader);
    cluster.node(leader).append(7, b"waits");
    cluster.run(20);
    let term = cluster.node(leader).group().term();
    let start = cluster.node(leader).group().start();
    let from = replica(leader % 3 + 1);
    let to = replica(leader);
    // An append that contradicts committed entries. Only a power failure of a majority could cause
    // it.
    let invalid = append(from.node().0, term + 1, start, &[term + 1]);
    let mut out = step(&mut cluster, leader, vec![PeerMessage { to, ..invalid }]);
    let published = out.published.pop().unwrap();
    assert_eq!(published.high_watermark, 1, "the high watermark must not change");
    let node = cluster.node(leader);
    assert!(node.group().fault().is_some());
    assert!(node.responses.contains_key(&RequestId(7)), "the client must get a response");
    assert_eq!(node.shard.machine(GROUP).unwrap().waiting(), 0);
}

/// A rejected entry may already count as committed.
#[test]
fn the_high_watermark_does_not_change_when_a_replica_stops() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    cluster.run(500);
    let leader = cluster.await_leader();
    let id = leader % 3 + 1;
    let term = cluster.node(leader).group().term();
    let tip = cluster.node(id).disk.log(GROUP).unwrap().tip();
    let wrong = Tip { chain_checksum: tip.chain_checksum ^ 1, ..tip };
    let invalid = append(leader, term, wrong, &[term]);
    let invalid = PeerMessage { to: replica(id), commit: tip.index + 1, ..invalid };
    let out = step(&mut cluster, id, vec![invalid]);
    assert!(cluster.node(id).group().fault().is_some());
    let is_same = out.published.iter().all(|status| status.high_watermark == 1);
    assert!(is_same, "the high watermark must not change: {:?}", out.published);
}

/// An entry in the log that replicas cannot apply would stop all of them permanently.
#[test]
fn invalid_membership_changes_are_rejected() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let zero = quipu_protocol::types::ReplicaId(0);
    let remove = |node| Operation::Remove(replica(node));
    let impossible = [
        vec![],
        vec![Operation::Learner(zero)],
        vec![remove(1), remove(2), remove(3), Operation::Voter(zero)],
        vec![remove(1), remove(2), remove(3)],
        (10..80).map(|node| Operation::Voter(replica(node))).collect(),
    ];
    for operations in impossible {
        let text = format!("{operations:?}");
        cluster.node(leader).change(operations);
        let out = step(&mut cluster, leader, Vec::new());
        assert!(matches!(out.decisions[..], [(RequestId(1), Err(_))]), "{text}");
    }
    for node in 10..90 {
        let operations = vec![Operation::Learner(replica(node))];
        cluster.node(leader).change(operations);
        cluster.run(200);
    }
    cluster.put(b"two");
    assert!(cluster.nodes.values().all(|node| node.faults.is_empty()));
    assert_eq!(cluster.node(leader).group().role(), Role::Leader);
    assert_eq!(cluster.node(leader).group().membership().all().count(), 64);
}

/// The existing log is more valuable than an unusable snapshot.
#[test]
fn a_snapshot_with_an_invalid_state_does_not_replace_the_log() {
    let tip = Tip { index: 50, term: 2, ..Tip::EMPTY };
    let other = snapshot_of(&voters(3), tip, 7);
    let unreadable = snapshot(&voters(3), tip);
    let truncated = unreadable.body.slice(..unreadable.body.len() - 1);
    for message in [other, PeerMessage { body: truncated, ..unreadable }] {
        let mut cluster = Cluster::new(3);
        cluster.put(b"one");
        let leader = cluster.await_leader();
        let id = leader % 3 + 1;
        let term = cluster.node(leader).group().term();
        let from = replica(leader);
        let to = replica(id);
        step(&mut cluster, id, vec![PeerMessage { from, to, term, ..message }]);
        cluster.run(100);
        assert!(cluster.node(id).group().fault().is_some());
        let fs = cluster.node(id).fs.clone();
        cluster.restart(id, &fs).unwrap();
        cluster.put(b"two");
        cluster.assert_converged();
    }
}

/// The library ignores snapshots of committed entries. If the entries differ, the leader would send
/// the snapshot again and again.
#[test]
fn a_snapshot_that_contradicts_committed_entries_stops_the_replica() {
    let mut follower = Follower::new();
    let start = follower.group.start();
    let ours = entries(start, &[2, 2]);
    let written = follower.take(append(2, 2, start, &[2, 2]));
    follower.stored(written);
    let commit = PeerMessage { commit: 3, ..append(2, 2, ours[1].header.tip(), &[]) };
    follower.take(commit);
    follower.sent();
    let theirs = Tip { index: 2, term: 3, ..start };
    let _ = follower.group.receive(snapshot(&voters(3), theirs));
    follower.advance();
    assert!(follower.group.fault().is_some());
    assert!(follower.sent().is_empty());
}
