//! Tests a single group without a shard.

use bytes::Bytes;
use quipu_engine::partition::{Replica, Response};
use quipu_engine::raft::{
    Clock, Disk, Durability, Effects, Group, Input, Membership, MessageKind, Operation, Outputs,
    PeerMessage, Priority, RequestId, Shard, SnapshotBase, Start, TermStart, WriteBatch, WriteOp,
};
use quipu_engine::storage::{Entry, Kind, Tip};
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::ReplicaId;

use super::support::{Cluster, GROUP, config, open_dir, others, replica, voters};

/// A follower in a new group of three voters. Its log starts after entry 1.
pub struct Follower {
    pub group: Group,
    tokens: u64,
    pub effects: Effects,
}

impl Follower {
    pub fn new() -> Self {
        Self::of(Some(&voters(3)))
    }

    /// Creates a replica of a new group with `members`. With `None`, the replica joins an existing
    /// group.
    pub fn of(members: Option<&Membership>) -> Self {
        let dir = open_dir(&SimFs::new());
        let mut disk = Disk::new(dir);
        disk.create::<Replica>(GROUP, members).unwrap();
        let opened = disk.open::<Replica>(GROUP, replica(1), Durability::Fsync).unwrap();
        let Start::Ready(initial, _) = opened.0 else { panic!("the new log must be valid") };
        let group = Group::new(&config(), *initial, 1);
        Self { group, tokens: 1, effects: Effects::default() }
    }

    /// Receives a message. Returns the token of the resulting write, if there is one.
    pub fn take(&mut self, message: PeerMessage) -> Option<u64> {
        self.group.receive(message).unwrap();
        self.advance()
    }

    pub fn advance(&mut self) -> Option<u64> {
        let before = self.effects.write_batches.len();
        self.group.advance(&mut self.tokens, &mut self.effects);
        self.effects.write_batches.get(before).map(|persist| persist.token)
    }

    pub fn stored(&mut self, token: Option<u64>) {
        self.group.stored(token.unwrap());
        self.advance();
    }

    pub fn sent(&mut self) -> Vec<PeerMessage> {
        self.effects.messages.drain(..).map(|(_, message): (Priority, _)| message).collect()
    }
}

/// Returns entries after `tip` with the given terms and without records.
pub fn entries(mut tip: Tip, terms: &[u64]) -> Vec<Entry> {
    let next = |term: &u64| {
        let payload = Bytes::from(vec![0; 8]);
        let crc = crc32fast::hash(&payload);
        let mut entry = Entry::new(Kind::LogStart, tip.index + 1, *term, payload, crc);
        entry = entry.with_records(tip.end_offset, 0).at_time(tip.append_time_ms);
        entry.header.chain_checksum = entry.header.chain_after(tip.chain_checksum);
        tip = entry.header.tip();
        entry
    };
    terms.iter().map(next).collect()
}

pub fn message(kind: MessageKind, from: ReplicaId, term: u64) -> PeerMessage {
    PeerMessage {
        group: GROUP,
        from,
        to: replica(1),
        kind,
        term,
        index: 0,
        log_term: 0,
        commit: 0,
        commit_term: 0,
        reject_hint: 0,
        is_reject: false,
        is_transfer: false,
        read: None,
        entries: Vec::new(),
        body: Bytes::new(),
    }
}

/// Returns an append message with entries after `tip` that have the given terms.
pub fn append(from: u64, term: u64, tip: Tip, terms: &[u64]) -> PeerMessage {
    let entries = entries(tip, terms);
    let index = tip.index;
    let log_term = tip.term;
    PeerMessage { index, log_term, entries, ..message(MessageKind::Append, replica(from), term) }
}

/// Truncated entries that the next leader sends again are written twice. When the first write
/// completes, they are not durable yet, because the truncation comes after it.
#[test]
fn resent_entries_count_after_they_are_written_again() {
    let mut follower = Follower::new();
    let start = follower.group.start();
    let first = follower.take(append(2, 2, start, &[2, 2, 2]));
    let second = follower.take(append(3, 3, start, &[3]));
    let third = follower.take(append(2, 4, start, &[2, 2, 2, 4]));
    follower.stored(first);
    assert_eq!(follower.group.persisted(), 1, "the truncated entries must not count");
    assert!(follower.sent().iter().all(|sent| sent.index <= 1), "nothing must be acknowledged");
    follower.stored(second);
    assert_eq!(follower.group.persisted(), 1);
    follower.stored(third);
    assert_eq!(follower.group.persisted(), 5);
    assert_eq!(follower.sent().iter().map(|sent| sent.index).max(), Some(5));
}

/// A vote without a request must not make a replica the leader while its entries are being written.
#[test]
fn a_replica_with_unwritten_entries_does_not_become_leader() {
    let mut follower = Follower::new();
    let start = follower.group.start();
    let written = follower.take(append(2, 2, start, &[2]));
    let timeout = || message(MessageKind::TimeoutNow, replica(2), 2);
    let _ = follower.group.receive(timeout());
    let _ = follower.group.receive(message(MessageKind::VoteResponse, replica(2), 3));
    follower.advance();
    follower.stored(written);
    assert!(follower.group.receive(timeout()).is_ok());
}

/// The other replica may have ignored the first request: it did not know yet that the leader had
/// ended.
#[test]
fn a_candidate_asks_a_replica_again_that_has_just_lost_the_leader() {
    let mut candidate = Follower::new();
    candidate.group.campaign();
    candidate.advance();
    let requests = |candidate: &mut Follower| {
        let sent = candidate.sent().into_iter();
        sent.filter(|sent| sent.kind == MessageKind::PreVote).count()
    };
    assert_eq!(requests(&mut candidate), 2);
    candidate.take(message(MessageKind::Wake, replica(3), 1));
    assert_eq!(requests(&mut candidate), 2, "it must not wait for a tick");
}

/// The entry before an append must match the committed one, too. Otherwise the replica would
/// acknowledge entries that it does not have.
#[test]
fn an_append_after_a_different_committed_entry_stops_the_replica() {
    let mut follower = Follower::new();
    let start = follower.group.start();
    let ours = entries(start, &[2, 2]);
    let written = follower.take(append(2, 2, start, &[2, 2]));
    follower.stored(written);
    let commit = PeerMessage { commit: 3, ..append(2, 2, ours[1].header.tip(), &[]) };
    follower.take(commit);
    assert_eq!(follower.group.committed(), 3);
    follower.sent();
    let theirs = entries(start, &[3]);
    let _ = follower.group.receive(append(3, 3, theirs[0].header.tip(), &[]));
    follower.advance();
    assert!(follower.group.fault().is_some(), "the replica must stop, because entry 2 differs");
    assert!(follower.sent().is_empty(), "the replica must not respond");
}

/// The nodes were restored from backups of different times, and have used the same term twice.
#[test]
fn an_entry_of_the_same_term_with_other_content_stops_the_replica() {
    let mut follower = Follower::new();
    let start = follower.group.start();
    let written = follower.take(append(2, 2, start, &[2, 2]));
    follower.stored(written);
    follower.sent();
    let mut theirs = append(3, 2, start, &[2]);
    theirs.entries[0].header.chain_checksum ^= 1;
    let _ = follower.group.receive(theirs);
    follower.advance();
    assert!(follower.group.fault().is_some(), "the replica must stop, because entry 2 differs");
    assert!(follower.sent().is_empty(), "the replica must not respond");
}

/// A snapshot replaces writes that wait for disk space.
#[test]
fn waiting_writes_are_dropped_when_a_snapshot_replaces_them() {
    let fs = SimFs::new();
    let dir = open_dir(&fs);
    let syncer = dir.start_syncer(Box::new(|_| {})).unwrap();
    let mut disk = Disk::new(dir);
    disk.create::<Replica>(GROUP, Some(&voters(3))).unwrap();
    let (opened, _) = disk.open::<Replica>(GROUP, replica(1), Durability::Fsync).unwrap();
    let Start::Ready(mut initial, machine) = opened else { panic!("the log is intact") };
    let start = initial.start;
    initial.hard_state.term = 2;
    initial.terms.push(TermStart { term: 2, first_index: start.index + 1 });
    initial.entries = entries(start, &[2; 200]);
    let append = WriteOp::Append(initial.entries.clone());
    let now = Clock { monotonic_ms: 0, wall_ms: 0, is_agreed: true };
    let mut shard = Shard::new(config(), 1, now);
    shard.step(now, &mut vec![Input::Open(initial, machine)], &mut Outputs::default());
    fs.set_capacity(Some(fs.used_bytes() + 100));
    let tip = Tip { index: 500, term: 2, chain_checksum: 7, ..start };
    let base =
        SnapshotBase { tip, state: Bytes::from_static(b"state"), records_start: tip.end_offset };
    let reset = WriteOp::Reset { base, membership: voters(3) };
    let of = |token, writes| WriteBatch { group: GROUP, token, writes, is_synced: true };
    let mut done = Vec::new();
    disk.perform(&shard, vec![of(1, vec![append])], &syncer, &mut done).unwrap();
    // The state before the snapshot no longer exists.
    let shard = Shard::<Replica>::new(config(), 1, now);
    disk.perform(&shard, vec![of(2, vec![reset])], &syncer, &mut done).unwrap();
    assert_eq!(disk.stalled().count(), 1);
    fs.set_capacity(None);
    disk.retry(&shard, &syncer, &mut done).unwrap();
    assert_eq!(disk.log(GROUP).unwrap().tip(), tip);
}

#[test]
fn only_the_leader_caches_entries_for_a_slow_follower() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let tails = |cluster: &mut Cluster| [1, 2, 3].map(|id| cluster.node(id).group().tail_bytes());
    assert_eq!(tails(&mut cluster), [0; 3]);
    let without_entries = others(leader)[0];
    cluster.without_entries.insert(without_entries);
    cluster.put(b"two");
    assert_eq!(cluster.leader(), Some(leader), "the leader must not change");
    for id in [1, 2, 3] {
        let kept = cluster.node(id).group().tail_bytes();
        assert_eq!(kept > 0, id == leader, "node {id} keeps {kept} bytes, the leader is {leader}");
    }
    cluster.without_entries.clear();
    cluster.run(300);
    assert_eq!(tails(&mut cluster), [0; 3]);
    cluster.assert_converged();
}

#[test]
fn appends_are_split_into_messages_of_limited_size() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.await_leader();
    cluster.put(b"first");
    let payload_bytes = |out: &mut Outputs<Replica>| {
        let messages = out.effects.messages.iter().map(|(_, message)| {
            message.entries.iter().map(|entry| entry.payload.len() as u64).sum::<u64>()
        });
        messages.collect::<Vec<_>>()
    };
    let config = config();
    cluster.node(leader).responses.clear();
    for (payload, largest) in [
        (&[1; 1000][..], config.message_bytes_max),
        // One entry can be larger than the message limit.
        (&[2; 10_000][..], 10_000),
    ] {
        (0..40).for_each(|n| cluster.node(leader).append(n, payload));
        let now = cluster.now();
        let mut out = cluster.node(leader).step(now).unwrap();
        let messages = payload_bytes(&mut out);
        assert!(messages.iter().all(|bytes| *bytes <= largest), "{messages:?}");
        let all = messages.iter().sum::<u64>();
        let followers = 2;
        assert!(all > 0 && all <= followers * config.in_flight_bytes_max, "{all} bytes");
        // Messages that were not delivered are sent again.
        cluster.run(2000);
        assert_eq!(cluster.node(leader).responses.len(), 40);
        cluster.node(leader).responses.clear();
    }
    cluster.assert_converged();
}

/// Otherwise the request would have an unknown outcome, and its client could not repeat it.
#[test]
fn a_leader_completes_its_requests_before_it_transfers_the_leadership() {
    let mut cluster = Cluster::new(3);
    cluster.put(b"one");
    let leader = cluster.await_leader();
    let [successor, other] = others(leader);
    // The successor has the record, but no majority.
    cluster.without_entries.insert(other);
    cluster.node(leader).is_sync_paused = true;
    cluster.node(leader).append(1, b"two");
    let to = replica(successor);
    let transfer = Input::Transfer { group: GROUP, request_id: RequestId(2), to };
    cluster.node(leader).inputs.push(transfer);
    cluster.run(100);
    cluster.node(leader).is_sync_paused = false;
    cluster.run(100);
    let response = cluster.node(leader).responses.get(&RequestId(1)).cloned();
    assert!(matches!(response, Some(Response::Appended { .. })), "{response:?}");
    assert_eq!(cluster.leader(), Some(successor));
}

#[test]
fn a_leader_reports_a_change_of_the_membership_until_it_is_applied() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.await_leader();
    cluster.put(b"a");
    assert!(!cluster.node(leader).group().inspect().is_changing);
    let operations = vec![Operation::Remove(replica(others(leader)[0]))];
    let now = cluster.now();
    let node = cluster.node(leader);
    node.change(operations);
    node.step(now).unwrap();
    let proposed = node.group().inspect();
    assert_eq!((proposed.membership.voters.len(), proposed.is_changing), (3, true));
    cluster.run(5_000);
    let applied = cluster.node(leader).group().inspect();
    assert_eq!((applied.membership.voters.len(), applied.is_changing), (2, false));
}

#[test]
fn a_leader_rejects_a_change_that_was_decided_in_an_earlier_term() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.await_leader();
    cluster.put(b"a");
    let operations = vec![Operation::Remove(replica(others(leader)[0]))];
    let node = cluster.node(leader);
    let term = node.group().term() - 1;
    node.inputs.push(Input::Change { group: GROUP, request_id: RequestId(1), term, operations });
    cluster.run(5_000);
    assert_eq!(cluster.node(leader).group().membership().voters.len(), 3);
}
