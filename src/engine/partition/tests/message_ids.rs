//! Tests message ids while leaders change, whose clocks differ, and uncommitted entries are lost.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::partition::message_ids::{FIRST_MESSAGE_ID, MESSAGE_ID_MS, MESSAGE_IDS_MAX};
use crate::partition::producers::{AppendDecision, UncommittedBatches};

/// A log with its leader. The first entries are applied.
struct Cluster {
    log: Vec<Entry>,
    applied: State,
    uncommitted: UncommittedBatches,
    term: u64,
    /// The clock of the leader.
    now_ms: i64,
    /// The offsets that senders got for an id, with the log time.
    acks: Vec<(u64, u64, i64)>,
}

fn message(id: u64) -> ProducerBatchId {
    ProducerBatchId { producer_id: FIRST_MESSAGE_ID | id, ..batch(0, 1) }
}

impl Cluster {
    fn new() -> Self {
        let applied = State::new();
        let uncommitted = UncommittedBatches::new(&applied);
        Self { log: Vec::new(), applied, uncommitted, term: 1, now_ms: 0, acks: Vec::new() }
    }

    fn append(&mut self, kind: Kind, batch_id: Option<ProducerBatchId>) {
        let end_offset = self.log.last().map_or(0, |entry| entry.header.end_offset());
        let last_ms = self.log.last().map_or(i64::MIN, |entry| entry.header.append_time_ms);
        let mut entry = Entry::new(kind, self.log.len() as u64 + 1, self.term, Bytes::new(), 0)
            .with_records(end_offset, 0)
            .at_time(self.now_ms.max(last_ms));
        if let Some(batch_id) = &batch_id {
            set_batch_id(&mut entry.header, batch_id);
        }
        self.uncommitted.append(&entry.header, &entry.payload);
        self.log.push(entry);
    }

    /// Sends a message. Returns true if it is appended.
    fn send(&mut self, id: u64) -> bool {
        let batch_id = message(id);
        let mut time = self.uncommitted.tip().time;
        time.advance(self.now_ms);
        let offset = match self.uncommitted.check(self.applied.producers(), &batch_id, self.now_ms)
        {
            AppendDecision::Append => {
                self.append(Kind::Records, Some(batch_id));
                return true;
            }
            AppendDecision::Duplicate(response) => {
                let offset = response.unwrap();
                let committed = self.log[..self.applied.applied_index() as usize].last().unwrap();
                assert!(offset < committed.header.end_offset(), "{offset} is not committed");
                offset
            }
            AppendDecision::RespondAfterCommit { response, index } => {
                assert!(index > self.applied.applied_index());
                response.unwrap()
            }
        };
        self.acks.push((id, offset, time.now_ms));
        false
    }

    fn commit(&mut self, count: usize) {
        let next = self.applied.applied_index() as usize;
        for entry in self.log[next..].iter().take(count) {
            let applied = self.applied.apply(&entry.header, &entry.payload);
            assert_eq!(applied.rejection(), None);
            self.uncommitted.commit(entry.header.index);
        }
        let restored = State::from_checkpoint(&self.applied.checkpoint()).unwrap();
        assert_eq!(restored, self.applied);
    }

    /// Elects a replica that has the first uncommitted entries.
    fn change_leader(&mut self, kept: usize, clock_ms: i64) {
        self.log.truncate(self.applied.applied_index() as usize + kept);
        self.term += 1;
        self.now_ms += clock_ms;
        self.commit(usize::MAX);
        self.uncommitted = UncommittedBatches::new(&self.applied);
        self.append(Kind::NoOp, None);
    }

    fn check(&self) {
        let mut state = State::new();
        let mut stored: Vec<(u64, u64, i64)> = Vec::new();
        for entry in &self.log {
            let _ = state.apply(&entry.header, &entry.payload);
            let now_ms = state.time.now_ms;
            if entry.header.kind == Kind::Records {
                let id = entry.header.producer_id & !FIRST_MESSAGE_ID;
                let before = stored.iter().rev().find(|(other, ..)| *other == id);
                let is_twice = before.is_some_and(|(.., ms)| now_ms - ms < MESSAGE_ID_MS);
                assert!(!is_twice, "{id} is stored twice");
                stored.push((id, entry.header.base_offset, now_ms));
            }
        }
        for (id, offset, at_ms) in &self.acks {
            let found = stored.iter().find(|(other, at, _)| (other, at) == (id, offset));
            let is_late = found.is_some_and(|(.., ms)| at_ms - ms >= MESSAGE_ID_MS);
            assert!(!is_late, "a new message with the id {id} was dropped");
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Send(u64),
    Pass(i64),
    Commit(usize),
    ChangeLeader { kept: usize, clock_ms: i64 },
}

proptest! {
    #[test]
    fn a_message_is_stored_once_in_five_minutes(
        steps in vec(prop_oneof![
            6 => (0..4u64).prop_map(Step::Send),
            4 => (0..200_000i64).prop_map(Step::Pass),
            3 => (0..4usize).prop_map(Step::Commit),
            1 => (0..4usize, -30_000..30_000i64)
                .prop_map(|(kept, clock_ms)| Step::ChangeLeader { kept, clock_ms }),
        ], 1..200),
    ) {
        let mut cluster = Cluster::new();
        for step in steps {
            match step {
                Step::Send(id) => drop(cluster.send(id)),
                Step::Pass(ms) => cluster.now_ms += ms,
                Step::Commit(count) => cluster.commit(count),
                Step::ChangeLeader { kept, clock_ms } => cluster.change_leader(kept, clock_ms),
            }
        }
        cluster.check();
    }
}

#[test]
fn further_ids_are_rejected_until_the_first_ones_have_expired() {
    let mut cluster = Cluster::new();
    for id in 0..MESSAGE_IDS_MAX as u64 {
        assert!(cluster.send(id));
    }
    cluster.commit(usize::MAX);
    let check = |cluster: &Cluster, id| {
        cluster.uncommitted.check(cluster.applied.producers(), &message(id), cluster.now_ms)
    };
    let rejected =
        AppendDecision::Duplicate(Err(Rejection::TooManyMessageIds { max: MESSAGE_IDS_MAX }));
    assert_eq!(check(&cluster, u32::MAX.into()), rejected);
    assert_eq!(check(&cluster, 3), AppendDecision::Duplicate(Ok(3)));
    cluster.now_ms += MESSAGE_ID_MS;
    assert!(cluster.send(u32::MAX.into()) && cluster.send(3));
}

#[test]
fn a_checksum_tells_a_retry_from_other_content_and_finds_an_id_without_one() {
    let with_crc =
        |id, crc| ProducerBatchId { base_sequence: crc, has_content_crc: true, ..message(id) };
    let mut cluster = Cluster::new();
    cluster.append(Kind::Records, Some(message(1)));
    cluster.append(Kind::Records, Some(with_crc(2, 7)));
    cluster.commit(usize::MAX);
    let check = |id| cluster.uncommitted.check(cluster.applied.producers(), &id, cluster.now_ms);
    assert_eq!(check(with_crc(1, 7)), AppendDecision::Duplicate(Ok(0)));
    assert_eq!(check(with_crc(2, 7)), AppendDecision::Duplicate(Ok(1)));
    assert_eq!(check(message(2)), AppendDecision::Duplicate(Ok(1)));
    let reused = Rejection::SequenceReused { base_sequence: 0, base_offset: 1 };
    assert_eq!(check(with_crc(2, 8)), AppendDecision::Duplicate(Err(reused)));
    assert_eq!(check(ProducerBatchId { base_sequence: 9, ..message(1) }), AppendDecision::Append);
}
