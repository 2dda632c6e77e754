//! Tests of the leader's view of uncommitted entries, with a model of changing leaders.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::partition::producers::{AppendDecision, UncommittedBatches};
use crate::partition::{AppendResult, PRODUCER_IDLE_MS, RETRY_WINDOW_MS};

/// A response that depends on an uncommitted entry.
struct Waiter {
    index: u64,
    term: u64,
    batch_id: ProducerBatchId,
    response: AppendResult,
}

/// A log and its current leader.
///
/// * `log[..applied]` is committed, the rest is uncommitted.
struct Cluster {
    log: Vec<Entry>,
    applied: State,
    uncommitted: UncommittedBatches,
    term: u64,
    now_ms: i64,
    next_producer_id: u64,
    sent: Vec<ProducerBatchId>,
    waiters: Vec<Waiter>,
    acks: Vec<(ProducerBatchId, u64)>,
}

impl Cluster {
    fn new() -> Self {
        let applied = State::new();
        Self {
            log: Vec::new(),
            uncommitted: UncommittedBatches::new(&applied),
            applied,
            term: 1,
            now_ms: 0,
            next_producer_id: 1,
            sent: Vec::new(),
            waiters: Vec::new(),
            acks: Vec::new(),
        }
    }

    fn entry(&self, kind: Kind, payload: Bytes) -> Entry {
        let end_offset = self.log.last().map_or(0, |entry| entry.header.end_offset());
        Entry::new(kind, self.log.len() as u64 + 1, self.term, payload, 0)
            .with_records(end_offset, 0)
            .at_time(self.now_ms)
    }

    fn append(&mut self, entry: Entry) {
        self.uncommitted.append(&entry.header, &entry.payload);
        self.log.push(entry);
    }

    fn init(&mut self, producer_id: u64, fence_previous: bool) {
        let command = Command::InitProducer(InitProducer { producer_id, fence_previous });
        self.append(self.entry(Kind::Control, command.to_payload()));
    }

    fn check(&self, batch_id: &ProducerBatchId) -> AppendDecision {
        self.uncommitted.check(self.applied.producers(), batch_id, self.now_ms)
    }

    fn produce(&mut self, batch_id: ProducerBatchId) -> AppendDecision {
        self.sent.push(batch_id);
        let decision = self.check(&batch_id);
        match decision {
            AppendDecision::Append => {
                let mut entry = self.entry(Kind::Records, Bytes::new());
                set_batch_id(&mut entry.header, &batch_id);
                self.append(entry);
            }
            AppendDecision::Duplicate(response) => self.response(batch_id, response),
            AppendDecision::RespondAfterCommit { index, response } => {
                let waiter = Waiter { index, term: self.term, batch_id, response };
                assert!(
                    index > self.applied.applied_index(),
                    "a request cannot wait for an applied entry"
                );
                self.waiters.push(waiter);
            }
        }
        decision
    }

    fn response(&mut self, batch_id: ProducerBatchId, response: AppendResult) {
        match response {
            Ok(offset) => self.acks.push((batch_id, offset)),
            Err(rejection) => self.expect_no_retry(&batch_id, rejection),
        }
    }

    /// Checks that a retry of one of the producer's last batches is not rejected.
    fn expect_no_retry(&self, batch_id: &ProducerBatchId, rejection: Rejection) {
        let known = self.applied.producers().producer_epoch(batch_id.producer_id);
        let batches = self.committed().iter().rev().map(|entry| &entry.header);
        let last = batches.filter(|header| {
            header.kind == Kind::Records && header.producer_id == batch_id.producer_id
        });
        let is_retry = last.take(5).any(|header| ProducerBatchId::of(header) == *batch_id);
        let is_current = known == Some(batch_id.producer_epoch);
        assert!(!is_retry || !is_current, "the retry {batch_id:?} was rejected: {rejection}");
    }

    fn committed(&self) -> &[Entry] {
        &self.log[..self.applied.applied_index() as usize]
    }

    fn commit(&mut self, count: usize) {
        for _ in 0..count {
            let at = self.applied.applied_index() as usize;
            let Some(entry) = self.log.get(at).cloned() else { return };
            let applied = self.applied.apply(&entry.header, &entry.payload);
            if let Effect::Records(stored) = applied.effect {
                assert_eq!(
                    stored.verdict,
                    SequenceCheck::Next,
                    "entry {} was appended",
                    applied.index
                );
                self.acks.push((ProducerBatchId::of(&entry.header), stored.response().unwrap()));
            }
            self.uncommitted.commit(applied.index);
            self.release(&applied);
        }
    }

    fn release(&mut self, applied: &Applied) {
        let waiters = std::mem::take(&mut self.waiters);
        let (done, rest): (Vec<_>, Vec<_>) =
            waiters.into_iter().partition(|waiter| waiter.index == applied.index);
        self.waiters = rest;
        for Waiter { term, batch_id, response, .. } in done {
            if term == applied.term {
                self.response(batch_id, response);
            }
        }
    }

    /// Elects another replica, whose log has the first `kept` uncommitted entries.
    fn change_leader(&mut self, kept: usize) {
        self.log.truncate(self.applied.applied_index() as usize + kept);
        self.term += 1;
        let no_op = self.entry(Kind::NoOp, Bytes::new());
        self.log.push(no_op);
        // A new leader accepts batches once it has applied its own no-op. The previous leader's
        // view is dropped.
        self.uncommitted = UncommittedBatches::new(&self.applied);
        for entry in &self.log[self.applied.applied_index() as usize..] {
            self.uncommitted.append(&entry.header, &entry.payload);
        }
        self.commit(usize::MAX);
        self.uncommitted = UncommittedBatches::new(&self.applied);
    }

    /// Returns the next batch of a producer according to the log.
    fn next_of(&self, producer_id: u64, producer_epoch: u16) -> ProducerBatchId {
        let of = |header: &&EntryHeader| {
            (header.kind, header.producer_id, header.producer_epoch)
                == (Kind::Records, producer_id, producer_epoch)
        };
        let last = self.log.iter().rev().map(|entry| &entry.header).find(of);
        let base_sequence = last.map_or(0, |last| last.base_sequence + last.record_count);
        let record_count = 1 + base_sequence % 3;
        let payload_crc = base_sequence.wrapping_mul(0x9E37_79B9) ^ self.term as u32;
        ProducerBatchId {
            producer_id,
            producer_epoch,
            base_sequence,
            record_count,
            payload_crc,
            continues: false,
            is_transactional: false,
            has_content_crc: false,
        }
    }

    fn expect_all_is_well(&self) {
        let mut stored = BTreeSet::new();
        let mut producer_epochs = BTreeMap::new();
        let batches = self.committed().iter().map(|entry| &entry.header);
        for header in batches.filter(|header| header.kind == Kind::Records) {
            let newest = producer_epochs.entry(header.producer_id).or_insert(0);
            assert!(
                header.producer_epoch >= *newest,
                "a batch of a fenced epoch at {}",
                header.index
            );
            *newest = header.producer_epoch;
            for sequence in header.base_sequence..header.base_sequence + header.record_count {
                let key = (header.producer_id, header.producer_epoch, sequence);
                assert!(stored.insert(key), "{key:?} is stored twice");
            }
        }
        for (batch_id, offset) in &self.acks {
            let at = |entry: &&Entry| {
                entry.header.base_offset == *offset && entry.header.record_count > 0
            };
            let entry =
                self.committed().iter().find(at).expect("acknowledged batches are in the log");
            assert_eq!(ProducerBatchId::of(&entry.header), *batch_id, "at offset {offset}");
        }
    }
}

#[test]
fn a_retry_of_an_uncommitted_batch_waits_for_that_batch() {
    let mut cluster = Cluster::new();
    cluster.init(7, false);
    assert_eq!(cluster.produce(batch(0, 2)), AppendDecision::Append);
    assert_eq!(cluster.produce(batch(2, 2)), AppendDecision::Append);
    let wait = AppendDecision::RespondAfterCommit { index: 2, response: Ok(0) };
    assert_eq!(cluster.check(&batch(0, 2)), wait);
    assert_eq!(cluster.uncommitted.len(), 2);
    cluster.commit(2);
    assert_eq!(cluster.check(&batch(0, 2)), AppendDecision::Duplicate(Ok(0)));
    assert_eq!(cluster.uncommitted.len(), 1);
}

#[test]
fn another_payload_for_an_uncommitted_batch_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.init(7, false);
    cluster.produce(batch(0, 2));
    let response = Err(Rejection::SequenceReused { base_sequence: 0, base_offset: 0 });
    let other = ProducerBatchId { payload_crc: 1, ..batch(0, 2) };
    assert_eq!(cluster.check(&other), AppendDecision::RespondAfterCommit { index: 2, response });
}

#[test]
fn a_batch_lost_with_its_leader_can_be_appended_again() {
    let mut cluster = Cluster::new();
    cluster.init(7, false);
    cluster.commit(1);
    cluster.produce(batch(0, 2));
    cluster.change_leader(0);
    assert_eq!(cluster.produce(batch(0, 2)), AppendDecision::Append);
}

#[test]
fn a_batch_that_survived_its_leader_is_a_duplicate() {
    let mut cluster = Cluster::new();
    cluster.init(7, false);
    cluster.produce(batch(0, 2));
    cluster.change_leader(2);
    assert_eq!(cluster.check(&batch(0, 2)), AppendDecision::Duplicate(Ok(0)));
}

#[test]
fn an_uncommitted_fence_rejects_batches_of_the_old_epoch() {
    let mut cluster = Cluster::new();
    cluster.init(7, false);
    cluster.commit(1);
    cluster.init(7, true);
    let response = Err(Rejection::ProducerFenced { current: 1 });
    assert_eq!(
        cluster.check(&batch(0, 1)),
        AppendDecision::RespondAfterCommit { index: 2, response }
    );
    cluster.commit(1);
    assert_eq!(cluster.check(&batch(0, 1)), AppendDecision::Duplicate(response));
}

#[test]
fn a_producer_expired_by_an_uncommitted_entry_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.init(7, false);
    cluster.commit(1);
    for producer_id in 8..15 {
        cluster.now_ms += PRODUCER_IDLE_MS / 7;
        cluster.init(producer_id, false);
    }
    let response = Err(Rejection::UnknownProducer);
    assert_eq!(
        cluster.check(&batch(1, 1)),
        AppendDecision::RespondAfterCommit { index: 8, response }
    );
}

#[test]
#[should_panic(expected = "the batch at 1 was appended although it is Rejected(UnknownProducer)")]
fn an_unchecked_batch_panics() {
    let mut cluster = Cluster::new();
    let mut entry = cluster.entry(Kind::Records, Bytes::new());
    set_batch_id(&mut entry.header, &batch(1, 1));
    cluster.append(entry);
}

#[derive(Debug, Clone)]
enum Step {
    Introduce,
    TakeOver { producer: usize },
    Next { producer: usize, producer_epoch_ahead: i32, gap: u32 },
    Resend { back: usize, tampered: bool },
    Commit { count: usize },
    ChangeLeader { kept: usize },
    Wait { ms: i64 },
}

fn step() -> impl Strategy<Value = Step> {
    let ahead = prop_oneof![12 => Just(0), 1 => Just(-1), 1 => Just(1)];
    let gap = prop_oneof![9 => Just(0u32), 1 => Just(1)];
    let next = (0..3usize, ahead, gap);
    let ms = prop_oneof![5 => 0..10_000i64, 1 => Just(RETRY_WINDOW_MS)];
    let tampered = prop_oneof![4 => Just(false), 1 => Just(true)];
    prop_oneof![
        2 => Just(Step::Introduce),
        2 => (0..3usize).prop_map(|producer| Step::TakeOver { producer }),
        16 => next.prop_map(|(producer, producer_epoch_ahead, gap)| {
            Step::Next { producer, producer_epoch_ahead, gap }
        }),
        12 => (0..12usize, tampered).prop_map(|(back, tampered)| Step::Resend { back, tampered }),
        8 => (1..5usize).prop_map(|count| Step::Commit { count }),
        2 => (0..6usize).prop_map(|kept| Step::ChangeLeader { kept }),
        2 => ms.prop_map(|ms| Step::Wait { ms }),
    ]
}

impl Cluster {
    /// Returns one of the last producers.
    fn producer(&self, at: usize) -> u64 {
        self.next_producer_id.saturating_sub(1 + at as u64).max(1)
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Introduce => {
                self.init(self.next_producer_id, false);
                self.next_producer_id += 1;
            }
            Step::TakeOver { producer } => self.init(self.producer(producer), true),
            Step::Next { producer, producer_epoch_ahead, gap } => {
                let id = self.producer(producer);
                let current = self.applied.producers().producer_epoch(id).unwrap_or(0);
                let producer_epoch = i32::from(current).saturating_add(producer_epoch_ahead).max(0);
                let mut batch_id = self.next_of(id, u16::try_from(producer_epoch).unwrap());
                batch_id.base_sequence += gap;
                self.produce(batch_id);
            }
            Step::Resend { back, tampered } => {
                let Some(at) = self.sent.len().checked_sub(1 + back) else { return };
                let mut batch_id = self.sent[at];
                batch_id.payload_crc ^= u32::from(tampered);
                self.produce(batch_id);
            }
            Step::Commit { count } => self.commit(count),
            Step::ChangeLeader { kept } => self.change_leader(kept),
            Step::Wait { ms } => self.now_ms += ms,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn no_batch_is_stored_twice_or_wrongly_treated_as_duplicate(
        steps in vec(step(), 1..150),
    ) {
        let mut cluster = Cluster::new();
        cluster.run(&Step::Introduce);
        for step in &steps {
            cluster.run(step);
        }
        cluster.commit(usize::MAX);
        cluster.expect_all_is_well();
    }
}
