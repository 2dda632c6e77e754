//! Tests queues with a model of workers, whose clock no leader knows.

use std::cell::Cell;
use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecordKind};

use super::*;
use crate::partition::queue::LeaderTime;
use crate::partition::{
    Content, DeliveryId, FAILURES_MAX, KEPT_BYTES_MAX, LeaseDead, LeaseRecords, Leased,
    LeasedRecord, OPEN_RECORDS_MAX, QueueCall, QueueRef, ResetOffsets, Return, SettleRecords,
    Settled, Settlement, TOTAL_OPEN_RECORDS_MAX, Upcoming, UpcomingRecord,
};
use crate::storage::PAYLOAD_BYTES_MAX;

mod breaker;
mod dead_letters;
mod filtered;
mod length;
mod shared;

const FAILED: Settlement = Settlement::Return(Return {
    has_failed: true,
    delay_ms: None,
    is_rejected: false,
    deliver_at_ms: 0,
    repetition: None,
    has_reason: false,
    is_unseen: false,
});
/// The worker did not begin.
const POSTPONED: Settlement = Settlement::Return(Return {
    has_failed: false,
    delay_ms: Some(0),
    is_rejected: false,
    deliver_at_ms: 0,
    repetition: None,
    has_reason: false,
    is_unseen: false,
});
const FINISHED: Settlement = Settlement::Finish(true);

/// A record that a worker got.
#[derive(Debug, Clone, Copy)]
struct Job {
    id: DeliveryId,
    /// The end of the lease. The worker may process the record until then.
    end_ms: u64,
    is_shortened: bool,
}

/// A partition with a queue, and its workers.
struct Cluster {
    replica: Replica,
    term: u64,
    /// Difference between the clock of the leader and that of the workers.
    clock_ms: u64,
    now_ms: u64,
    jobs: Vec<Job>,
    finished: BTreeSet<u64>,
    log_start: u64,
    /// The records whose content the queue keeps.
    kept: BTreeSet<u64>,
    /// True for a queue with keys and delivery times.
    is_keyed: bool,
    cursor: u64,
    breaker_failures: u32,
    returns_first: bool,
    /// False for the commands before level 4.
    takes_any: bool,
    calls: Cell<u64>,
    /// A request whose response was lost.
    lost: Option<LeaseRecords>,
    /// A request that a worker has repeated, and that a node which hung can send again.
    late: Option<LeaseRecords>,
    /// The deliveries in lost responses.
    unheard: Vec<DeliveryId>,
}

/// Returns the key of a record in a keyed queue.
fn key(offset: u64) -> Option<u32> {
    (!offset.is_multiple_of(4)).then_some((offset % 4) as u32)
}

/// Returns the delivery time of a record in a keyed queue.
fn deliver_at_ms(offset: u64) -> i64 {
    if offset % 5 == 3 { 2_000 * offset.cast_signed() } else { 0 }
}

fn ids_of(leased: &Leased) -> Vec<DeliveryId> {
    let epoch = leased.epoch;
    let id = |LeasedRecord { offset, delivery, .. }| DeliveryId { epoch, offset, delivery };
    leased.to_records().into_iter().map(id).collect()
}

impl Cluster {
    fn new(records: u32) -> Self {
        let mut cluster = Self {
            replica: Replica::new(),
            term: 1,
            clock_ms: 0,
            now_ms: 0,
            jobs: Vec::new(),
            finished: BTreeSet::new(),
            log_start: 0,
            kept: BTreeSet::new(),
            is_keyed: false,
            cursor: 0,
            breaker_failures: 0,
            returns_first: false,
            takes_any: true,
            calls: Cell::new(0),
            lost: None,
            late: None,
            unheard: Vec::new(),
        };
        cluster.produce(records);
        cluster
    }

    /// Returns a command that leases records.
    fn lease(&self, count_max: u32, lease_ms: u64) -> LeaseRecords {
        let (start, end) = (self.cursor, self.replica.end_offset.min(self.cursor + 7));
        let records = (start..end).map(|offset| UpcomingRecord {
            offset,
            deliver_at_ms: deliver_at_ms(offset),
            key: key(offset),
        });
        let upcoming = Upcoming { start, end, records: records.collect(), ..Upcoming::default() };
        self.calls.set(self.calls.get() + 1);
        LeaseRecords {
            group: group("q"),
            start: 0,
            count_max,
            lease_ms,
            leader_ms: self.now_ms + self.clock_ms,
            wall_ms: self.replica.now_ms,
            upcoming: self.is_keyed.then_some(upcoming),
            is_keyed: self.is_keyed,
            failures_max: if self.is_keyed { u32::MAX } else { 0 },
            call: self.calls.get(),
            repetition: 0,
            generation: 0,
            breaker_failures: self.breaker_failures,
            returns_first: self.returns_first,
            skips_backoff: false,
            takes_any: self.takes_any,
            is_prefetch: false,
        }
    }

    /// Leases records for a worker that does not get the response. It repeats the request later.
    fn lose_response(&mut self, count_max: u32, lease_ms: u64) {
        let lease = self.lease(count_max, lease_ms);
        let Ok(Reply::Leased(leased)) = self.apply(&Command::LeaseRecords(lease.clone())) else {
            panic!("no records were leased")
        };
        self.unheard.extend(ids_of(&leased));
        self.lost = Some(lease);
    }

    /// Lets a node that hung send a request again. Its worker is gone, so the node returns what it
    /// gets.
    fn send_late(&mut self) {
        let Some(late) = self.late.take() else { return };
        let leader_ms = self.now_ms + self.clock_ms;
        let wall_ms = self.replica.now_ms;
        let late = LeaseRecords { leader_ms, wall_ms, ..late };
        let Ok(Reply::Leased(leased)) = self.apply(&Command::LeaseRecords(late)) else {
            panic!("the late request was rejected")
        };
        let ids = ids_of(&leased);
        self.unheard.extend(&ids);
        let repetition = Some(leased.repetition);
        let returned = Return { delay_ms: Some(0), repetition, ..Return::default() };
        let settle = SettleRecords {
            group: group("q"),
            deliveries: ids,
            settlement: Some(Settlement::Return(returned)),
            leader_ms,
            ..SettleRecords::default()
        };
        self.apply(&Command::SettleRecords(settle)).unwrap();
    }

    /// Checks that the earlier records of the key are finished, and that the time has come.
    fn check_order(&self, offset: u64) {
        assert!(deliver_at_ms(offset) <= self.replica.now_ms, "{offset} was delivered early");
        let has_key = |other: &u64| key(offset).is_some() && key(*other) == key(offset);
        let before = (0..offset).filter(has_key).find(|other| !self.is_done(*other));
        assert_eq!(before, None, "{offset} was delivered before an earlier record of its key");
    }

    fn produce(&mut self, records: u32) {
        self.replica.store(ProducerBatchId { producer_id: 0, ..batch(0, records) });
    }

    fn apply(&mut self, command: &Command) -> Result<Reply, Rejection> {
        let mut entry = self.replica.entry(Kind::Control, command.to_payload());
        entry.header.term = self.term;
        match self.replica.apply(&entry.header, &entry.payload).effect {
            Effect::Control(result) => result,
            other => panic!("a control entry had the effect {other:?}"),
        }
    }

    fn change_leader(&mut self, clock_ms: u64) {
        self.term += 1;
        self.clock_ms = clock_ms;
        self.replica.now_ms += clock_ms.cast_signed() * 1_000;
    }

    /// Leases records, and checks that no other worker has them.
    fn receive(&mut self, count_max: u32, lease_ms: u64) -> Leased {
        let new = self.lease(count_max, lease_ms);
        let is_repeated = self.lost.is_some();
        let lease = match self.lost.take() {
            Some(lost) => {
                self.late = Some(lost.clone());
                let repetition = lost.repetition + 1;
                LeaseRecords { leader_ms: new.leader_ms, wall_ms: new.wall_ms, repetition, ..lost }
            }
            None => new,
        };
        let lease_ms = lease.lease_ms;
        let Ok(Reply::Leased(leased)) = self.apply(&Command::LeaseRecords(lease)) else {
            panic!("no records were leased")
        };
        self.cursor = leased.cursor;
        for id @ DeliveryId { epoch, offset, .. } in ids_of(&leased) {
            if self.is_keyed {
                self.check_order(offset);
            }
            let is_finished = self.finished.contains(&offset);
            let is_deleted = self.is_done(offset) && !is_finished;
            assert!(!is_finished && (is_repeated || !is_deleted), "{offset} was done before");
            let mut others = self.jobs.iter().filter(|job| job.id.offset == offset);
            let owner = others.find(|job| job.end_ms > self.now_ms && job.id.epoch == epoch);
            assert!(owner.is_none(), "at {}, {offset} belongs to {owner:?}", self.now_ms);
            self.jobs.push(Job { id, end_ms: self.now_ms + lease_ms, is_shortened: false });
            if is_deleted {
                // The node cannot read it for the worker.
                self.settle(self.jobs.len() - 1, FINISHED);
            }
        }
        leased
    }

    /// Settles a record, and checks that the outcome counts unless the record was delivered again.
    fn settle(&mut self, job: usize, settlement: Settlement) -> Settled {
        let Some(Job { id, .. }) = self.jobs.get(job).copied() else { return Settled::default() };
        if matches!(settlement, Settlement::Keep(_)) && self.is_done(id.offset) {
            // A leader keeps only records that it can read.
            return Settled::default();
        }
        let settle = SettleRecords {
            group: group("q"),
            deliveries: vec![id],
            settlement: Some(settlement),
            leader_ms: self.now_ms + self.clock_ms,
            error: "failed".to_owned(),
            failures_max: if self.is_keyed { u32::MAX } else { 0 },
            contents: vec![content(1)],
            returns_first: self.returns_first,
            keeps_expired: false,
        };
        let Ok(Reply::Settled(settled)) = self.apply(&Command::SettleRecords(settle)) else {
            panic!("the outcome of {id:?} was rejected")
        };
        let mut others = self.jobs.iter().map(|job| &job.id).chain(&self.unheard);
        let is_later = |other: &DeliveryId| other.offset == id.offset && *other > id;
        assert!(settled.lost == 0 || others.any(is_later), "{id:?} was lost");
        match settlement {
            Settlement::Finish(_) if settled.lost == 0 => {
                self.finished.insert(id.offset);
            }
            Settlement::Extend(lease_ms) if settled.leased > 0 => {
                let end_ms = &mut self.jobs[job].end_ms;
                *end_ms = (*end_ms).max(self.now_ms + lease_ms);
            }
            Settlement::SetLease(lease_ms) if settled.leased > 0 => {
                let Job { end_ms, is_shortened, .. } = &mut self.jobs[job];
                let new_end_ms = self.now_ms + lease_ms;
                if new_end_ms >= *end_ms || !*is_shortened {
                    *is_shortened |= new_end_ms < *end_ms;
                    *end_ms = new_end_ms;
                }
            }
            Settlement::Return(_) => self.jobs[job].end_ms = 0,
            Settlement::Keep(_) if settled.lost == 0 => {
                self.kept.insert(id.offset);
            }
            _ => {}
        }
        settled
    }

    fn delete_log(&mut self, log_start: u64) {
        self.replica.append(Kind::LogStart, log_start.to_le_bytes().to_vec());
        self.log_start = self.log_start.max(log_start);
    }

    /// Returns true if a record must not be delivered again: it is finished, or deleted and not
    /// kept by the queue.
    fn is_done(&self, offset: u64) -> bool {
        let is_deleted = offset < self.log_start && !self.kept.contains(&offset);
        is_deleted || self.finished.contains(&offset)
    }

    fn done_count(&self) -> usize {
        (0..self.replica.end_offset).filter(|offset| self.is_done(*offset)).count()
    }

    fn reset(&mut self, offset: u64) {
        let reset = ResetOffsets { group: group("q"), offset, ..ResetOffsets::default() };
        self.apply(&Command::ResetOffsets(reset)).unwrap();
        self.finished = (0..offset.max(self.replica.state.log_start())).collect();
        self.kept.clear();
        self.lost = None;
        self.cursor = offset;
        // The workers learn of the reset with their next call. Their outcomes must not count.
        for n in 0..self.jobs.len() {
            let id = self.jobs[n].id;
            self.jobs[n].id.offset = u64::MAX;
            let settle = SettleRecords {
                group: group("q"),
                deliveries: vec![id],
                settlement: Some(FINISHED),
                ..SettleRecords::default()
            };
            let settled = self.apply(&Command::SettleRecords(settle));
            assert_eq!(settled, Ok(Reply::Settled(Settled { lost: 1, leased: 0, expired: 0 })));
        }
        self.jobs.clear();
    }

    /// Processes all records that are left.
    fn drain(&mut self) {
        if self.lost.is_some() {
            self.receive(1, 1_000);
        }
        // The time stands still until the first command of a leader.
        let mut may_stand_still = true;
        while self.done_count() < self.replica.end_offset as usize {
            self.now_ms += 3_600_000;
            self.replica.now_ms += 3_600_000;
            let before = self.done_count();
            for _ in 0..3 {
                let first = self.jobs.len();
                self.receive(100, 1_000);
                for job in first..self.jobs.len() {
                    self.settle(job, FINISHED);
                }
            }
            assert!(self.done_count() > before || may_stand_still, "no record is delivered");
            may_stand_still = false;
        }
        assert_eq!(self.receive(1, 1_000).count, 0);
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Produce,
    Pass(u64),
    Receive {
        count_max: u32,
        lease_ms: u64,
    },
    Settle {
        job: usize,
        settlement: Settlement,
    },
    LoseResponse {
        count_max: u32,
        lease_ms: u64,
    },
    SendLate,
    ChangeLeader {
        clock_ms: u64,
    },
    DeleteLog(u64),
    Reset,
    /// The upgrade from 0.1 is finalized.
    Upgrade,
}

fn step() -> impl Strategy<Value = Step> {
    let settlement = prop_oneof![
        3 => Just(FINISHED),
        2 => Just(FAILED),
        1 => Just(POSTPONED),
        2 => (0..9_000u64).prop_map(Settlement::Extend),
        2 => (0..9_000u64).prop_map(Settlement::SetLease),
        1 => Just(Settlement::Keep(true)),
    ];
    let settle = (0..30usize, settlement);
    prop_oneof![
        2 => Just(Step::Produce),
        4 => (0..4_000u64).prop_map(Step::Pass),
        6 => (1..4u32, 1..6_000u64)
            .prop_map(|(count_max, lease_ms)| Step::Receive { count_max, lease_ms }),
        8 => settle.prop_map(|(job, settlement)| Step::Settle { job, settlement }),
        1 => (1..4u32, 1..6_000u64)
            .prop_map(|(count_max, lease_ms)| Step::LoseResponse { count_max, lease_ms }),
        1 => Just(Step::SendLate),
        1 => (0..20u64).prop_map(Step::DeleteLog),
        1 => (0..90_000u64).prop_map(|clock_ms| Step::ChangeLeader { clock_ms }),
        1 => Just(Step::Reset),
        1 => Just(Step::Upgrade),
    ]
}

/// Executes random steps and then processes all records.
fn run(is_keyed: bool, steps: Vec<Step>) {
    let mut cluster = Cluster { is_keyed, takes_any: false, ..Cluster::new(5) };
    for step in steps {
        match step {
            Step::Produce => cluster.produce(2),
            Step::Pass(ms) => {
                cluster.now_ms += ms;
                cluster.replica.now_ms += ms.cast_signed();
            }
            Step::Receive { count_max, lease_ms } => {
                cluster.receive(count_max, lease_ms);
            }
            Step::Settle { job, settlement } => {
                cluster.settle(job, settlement);
            }
            Step::LoseResponse { count_max, lease_ms } => {
                cluster.lose_response(count_max, lease_ms);
            }
            Step::SendLate => cluster.send_late(),
            Step::DeleteLog(offset) => cluster.delete_log(offset.min(cluster.replica.end_offset)),
            Step::ChangeLeader { clock_ms } => cluster.change_leader(clock_ms),
            Step::Reset => cluster.reset(2),
            Step::Upgrade => cluster.takes_any = true,
        }
        let checkpoint = cluster.replica.state.checkpoint();
        let restored = State::from_checkpoint(&checkpoint).unwrap();
        assert_eq!(restored, cluster.replica.state);
    }
    cluster.drain();
}

proptest! {
    #[test]
    fn each_record_has_one_worker_and_is_finished_once(steps in vec(step(), 1..120)) {
        run(false, steps);
    }

    #[test]
    fn records_of_a_key_come_one_after_the_other_and_not_before_their_time(
        steps in vec(step(), 1..120),
    ) {
        run(true, steps);
    }
}

#[test]
fn new_records_and_retries_take_turns_and_a_retry_comes_alone() {
    let mut cluster = Cluster::new(6);
    assert_eq!((cluster.receive(2, 1_000).offset, cluster.jobs.len()), (0, 2));
    cluster.now_ms = 1_000;
    let mut next = || {
        let Leased { offset, count, delivery, .. } = cluster.receive(2, 60_000);
        (offset, count, delivery)
    };
    assert_eq!([next(), next(), next(), next()], [(0, 1, 2), (2, 2, 1), (1, 1, 2), (4, 2, 1)]);
    assert_eq!(next().1, 0);
}

#[test]
fn a_repeated_call_gets_the_same_records_and_only_its_worker_ends_the_lease() {
    let mut cluster = Cluster::new(6);
    cluster.receive(1, 60_000);
    cluster.lose_response(3, 60_000);
    cluster.now_ms = 50_000;
    let Leased { offset, count, delivery, repetition, .. } = cluster.receive(1, 60_000);
    assert_eq!((offset, count, delivery), (1, 3, 1));
    // The first node notices that the worker is gone.
    let undelivered = |repetition| {
        let repetition = Some(repetition);
        Settlement::Return(Return { delay_ms: Some(0), repetition, ..Return::default() })
    };
    assert_eq!(cluster.settle(1, undelivered(0)).leased, 1);
    cluster.jobs[1].end_ms = 110_000;
    // The repetition starts the lease again.
    cluster.now_ms = 100_000;
    assert_eq!([(); 3].map(|()| cluster.receive(1, 60_000).offset), [0, 4, 5]);
    assert_eq!(cluster.settle(1, POSTPONED), Settled::default());
    // The third record does not fit into the response of the second node.
    assert_eq!(cluster.settle(3, undelivered(repetition)), Settled::default());
    assert_eq!([(); 2].map(|()| cluster.receive(1, 60_000).offset), [1, 3]);
}

/// The worker has the records from another node, and has finished the second one.
#[test]
fn a_node_that_hung_does_not_take_back_the_records_of_a_repeated_call() {
    let mut cluster = Cluster::new(3);
    cluster.lose_response(3, 60_000);
    assert_eq!(cluster.receive(3, 60_000).count, 3);
    cluster.settle(1, FINISHED);
    cluster.send_late();
    assert_eq!(cluster.receive(3, 60_000).count, 0);
}

#[test]
fn a_late_extension_does_not_shorten_a_lease() {
    let mut cluster = Cluster::new(1);
    cluster.receive(1, 1_000);
    for lease_ms in [60_000, 2_000] {
        assert_eq!(cluster.settle(0, Settlement::Extend(lease_ms)).leased, 1);
    }
    cluster.now_ms = 50_000;
    assert_eq!(cluster.receive(1, 1_000).count, 0);
}

/// The worker chooses the time of the next delivery, also after many failures.
#[test]
fn a_record_comes_again_when_its_shortened_lease_ends() {
    let mut cluster = Cluster::new(1);
    for delivery in 1..6 {
        assert_eq!(cluster.receive(1, 600_000).delivery, delivery);
        let job = cluster.jobs.len() - 1;
        let mut set = |lease_ms| cluster.settle(job, Settlement::SetLease(lease_ms)).leased;
        // A node that hung sends the first one again.
        assert_eq!([set(5_000), set(9_000), set(5_000)], [1, 1, 1]);
        cluster.now_ms += 8_999;
        assert_eq!(cluster.receive(1, 1_000).count, 0);
        cluster.now_ms += 1;
    }
    assert_eq!(cluster.receive(1, 1_000).failures, 5);
}

/// Autoscalers start the first worker when a queue has records to deliver.
#[test]
fn records_whose_time_has_come_count_although_no_worker_asks_for_them() {
    let mut cluster = Cluster { is_keyed: true, ..Cluster::new(4) };
    // The last record is delayed.
    (0..3).for_each(|_| assert_eq!(cluster.receive(1, 1_000).count, 1));
    let counts = |cluster: &Cluster, now_ms| {
        let queue = QueueRef { group: group("q"), start: 0 };
        let wall_ms = now_ms as i64;
        let now = LeaderTime { epoch: 1, monotonic_ms: now_ms, wall_ms };
        let counts = cluster.replica.state.groups().queue_counts(&queue, 0, now);
        (counts.leased, counts.retrying, counts.delayed, counts.lag(0..4, &[]))
    };
    assert_eq!(counts(&cluster, 999), (3, 0, 1, 3));
    assert_eq!(counts(&cluster, 1_000), (0, 3, 1, 3));
    assert_eq!(counts(&cluster, 6_000), (0, 3, 0, 4));
}

/// Otherwise, an outage of minutes would make dead letters if the workers do not answer.
#[test]
fn a_record_that_no_worker_answers_comes_again_later_each_time() {
    let mut cluster = Cluster::new(1);
    let mut delivered = |second: &u64| {
        cluster.now_ms = second * 1_000;
        cluster.receive(1, 1_000).count == 1
    };
    let seconds: Vec<u64> = (0..18).filter(|second| delivered(second)).collect();
    assert_eq!(seconds, [0, 1, 3, 6, 11]);
}

#[test]
fn before_level_4_a_repeated_call_returns_the_records_that_it_does_not_get() {
    let mut cluster = Cluster { takes_any: false, ..Cluster::new(6) };
    cluster.lose_response(3, 60_000);
    let settlement = Return { delay_ms: Some(90_000), repetition: Some(0), ..Return::default() };
    let delayed = SettleRecords {
        group: group("q"),
        deliveries: vec![cluster.unheard[1]],
        settlement: Some(Settlement::Return(settlement)),
        ..SettleRecords::default()
    };
    cluster.apply(&Command::SettleRecords(delayed)).unwrap();
    let repeated = cluster.receive(3, 60_000);
    assert_eq!((repeated.offset, repeated.count), (0, 1));
    let next = cluster.receive(1, 60_000);
    assert_eq!((next.offset, next.failures), (2, 0));
}

#[test]
fn a_command_ends_a_limited_number_of_leases() {
    let mut cluster = Cluster { takes_any: false, ..Cluster::new(2_500) };
    let mut receive = |now_ms| {
        cluster.now_ms = now_ms;
        let lease = LeaseRecords { failures_max: 1, ..cluster.lease(2_500, 1_000) };
        let Ok(Reply::Leased(leased)) = cluster.apply(&Command::LeaseRecords(lease)) else {
            panic!("no records were leased")
        };
        let position = cluster.replica.state.groups().positions()[0];
        (leased.count, position.queue.unwrap().dead)
    };
    assert_eq!(receive(0), (2_500, 0));
    assert_eq!([(); 4].map(|()| receive(9_000)), [(0, 1_000), (0, 2_000), (0, 2_500), (0, 2_500)]);
}

/// Returns the content of a record with a value of this length.
fn content(bytes: u64) -> Content {
    Content { append_time_ms: 7, record: vec![1; bytes as usize].into() }
}

#[test]
fn kept_records_are_delivered_although_the_log_was_deleted() {
    let mut cluster = Cluster::new(5);
    cluster.receive(4, 1_000);
    let keep = |cluster: &mut Cluster, job: usize, bytes| {
        let id = cluster.jobs[job].id;
        let settle = SettleRecords {
            group: group("q"),
            deliveries: vec![id],
            settlement: Some(Settlement::Keep(true)),
            contents: vec![content(bytes)],
            ..SettleRecords::default()
        };
        cluster.apply(&Command::SettleRecords(settle)).unwrap();
        let position = cluster.replica.state.groups().positions()[0];
        (position.offset, position.queue.unwrap().kept_bytes)
    };
    assert_eq!(keep(&mut cluster, 0, 9), (Some(1), 9));
    assert_eq!(keep(&mut cluster, 0, 5), (Some(1), 9), "it was kept before");
    assert_eq!(keep(&mut cluster, 1, KEPT_BYTES_MAX), (Some(1), 9), "there is no space");
    assert_eq!(keep(&mut cluster, 1, KEPT_BYTES_MAX - 9), (Some(2), KEPT_BYTES_MAX));
    cluster.kept = [0, 1].into();
    cluster.delete_log(4);
    cluster.now_ms = 5_000;
    let offsets = [(); 4].map(|()| cluster.receive(1, 60_000)).map(|l| (l.offset, l.count));
    assert_eq!(offsets, [(0, 1), (4, 1), (1, 1), (5, 0)]);
    let mut kept = ListOpenRequest { count_max: 9, ..ListOpenRequest::default() };
    kept.set_kind(OpenRecordKind::Kept);
    let kept =
        cluster.replica.state.groups().open_records(&group("q"), &kept, LeaderTime::default());
    assert_eq!(kept[0].record, Some(content(9).record));
    cluster.settle(4, FINISHED);
    let position = cluster.replica.state.groups().positions()[0];
    assert_eq!(position.queue.unwrap().kept_bytes, KEPT_BYTES_MAX - 9);
}

#[test]
fn an_outcome_can_be_repeated_and_counts_until_the_next_delivery() {
    let mut cluster = Cluster::new(2);
    cluster.receive(2, 1_000);
    cluster.now_ms = 5_000;
    assert_eq!(cluster.settle(0, FINISHED), Settled::default(), "the lease has ended");
    assert_eq!(cluster.settle(0, FINISHED), Settled::default());
    assert_eq!(cluster.settle(0, FAILED), Settled::default());
    assert_eq!(cluster.receive(2, 1_000).offset, 1);
    assert_eq!(cluster.settle(1, FINISHED), Settled { lost: 1, leased: 0, expired: 0 });
    assert_eq!(
        cluster.settle(2, Settlement::Extend(9)),
        Settled { lost: 0, leased: 1, expired: 0 }
    );
}

#[test]
fn delays_grow_and_a_repeated_failure_counts_once() {
    let mut cluster = Cluster::new(1);
    for failures in 0..12 {
        while cluster.receive(1, 60_000).count == 0 {
            cluster.now_ms += 100;
        }
        let job = cluster.jobs.len() - 1;
        cluster.settle(job, FAILED);
        cluster.settle(job, FAILED);
        let delay_ms = (1_000 << failures).min(600_000);
        cluster.now_ms += delay_ms * 79 / 100;
        assert_eq!(cluster.receive(1, 1).count, 0, "after {failures} failures");
        cluster.now_ms += delay_ms * 21 / 100 - 100;
    }
}

#[test]
fn a_full_queue_delivers_no_new_records_and_forgets_none() {
    let mut cluster = Cluster::new(OPEN_RECORDS_MAX as u32 + 5);
    let leased = cluster.apply(&Command::LeaseRecords(cluster.lease(u32::MAX, 1_000)));
    let Ok(Reply::Leased(Leased { epoch, count, .. })) = leased else { panic!("{leased:?}") };
    assert_eq!(count as usize, OPEN_RECORDS_MAX);
    assert_eq!(cluster.receive(9, 1_000).count, 0);
    let id = DeliveryId { epoch, offset: 7, delivery: 1 };
    cluster.jobs.push(Job { id, end_ms: 0, is_shortened: false });
    cluster.settle(0, FINISHED);
    let next = cluster.receive(9, 1_000);
    assert_eq!((next.offset as usize, next.count), (OPEN_RECORDS_MAX, 1));
}

/// Otherwise, no worker gets a record any more.
#[test]
fn retention_makes_space_in_a_queue_that_is_full_of_dead_letters() {
    let mut cluster = Cluster { takes_any: false, ..Cluster::new(OPEN_RECORDS_MAX as u32 + 5) };
    for now_ms in 0..200 {
        cluster.now_ms = now_ms * 1_000;
        let lease = LeaseRecords { failures_max: 1, ..cluster.lease(u32::MAX, 100) };
        cluster.apply(&Command::LeaseRecords(lease)).unwrap();
    }
    let wait_ms = |cluster: &Cluster| {
        let queue = QueueRef { group: group("q"), start: 0 };
        let call = QueueCall { queue, id: 1_000, is_repeated: false, end: u64::MAX };
        let log = cluster.replica.state.log_start()..cluster.replica.end_offset;
        let leader = LeaderTime { epoch: 1, monotonic_ms: cluster.now_ms, wall_ms: 0 };
        cluster.replica.state.groups().queue_wait_ms(&call, log, leader)
    };
    assert_eq!(wait_ms(&cluster), None);
    cluster.delete_log(2_000);
    assert_eq!(wait_ms(&cluster), Some(0));
    assert_eq!(cluster.receive(1, 1_000).offset, OPEN_RECORDS_MAX as u64);
}

/// The first response was lost, and workers have received records since.
#[test]
fn a_repeated_reset_brings_back_no_record() {
    let mut cluster = Cluster::new(3);
    let reset = ResetOffsets { group: group("q"), offset: 1, id: 7, ..ResetOffsets::default() };
    let reset = Command::ResetOffsets(reset);
    let first = cluster.apply(&reset).unwrap();
    assert_eq!(cluster.receive(1, 60_000).offset, 1);
    cluster.settle(0, FINISHED);
    let Ok(Reply::OffsetsReset { generation, .. }) = cluster.apply(&reset) else { panic!() };
    assert_eq!(first, Reply::OffsetsReset { offset: 1, generation });
    assert_eq!(cluster.receive(1, 60_000).offset, 2);
}

/// The node of the first call hung. The operator has used another one since.
#[test]
fn a_late_reset_does_not_undo_a_newer_one() {
    let mut cluster = Cluster::new(3);
    let reset = |offset, id, after| {
        Command::ResetOffsets(ResetOffsets {
            group: group("q"),
            offset,
            id,
            after,
            ..ResetOffsets::default()
        })
    };
    let newer = cluster.apply(&reset(2, 8, Some(0)));
    assert!(newer.is_ok(), "{newer:?}");
    assert_eq!(cluster.apply(&reset(0, 7, Some(0))), Err(Rejection::OutdatedReset));
    assert_eq!(cluster.apply(&reset(2, 8, Some(0))), newer);
    assert_eq!(cluster.receive(3, 60_000).offset, 2);
}

#[test]
fn records_that_retention_deletes_are_finished() {
    let mut cluster = Cluster::new(5);
    cluster.receive(2, 1_000);
    cluster.replica.append(Kind::LogStart, 3u64.to_le_bytes().to_vec());
    cluster.now_ms = 2_000;
    assert_eq!(cluster.receive(9, 1_000).offset, 3);
    assert_eq!(cluster.settle(0, FINISHED), Settled::default());
    let position = cluster.replica.state.groups().positions()[0];
    let counts = position.queue.unwrap();
    assert_eq!((position.offset, counts.cursor, counts.leased), (Some(3), 5, 2));
}

#[test]
fn a_worker_keeps_a_record_that_retention_deletes() {
    let mut cluster = Cluster::new(6);
    cluster.receive(3, 60_000);
    cluster.delete_log(4);
    let next = cluster.receive(9, 60_000);
    assert_eq!((next.offset, next.count, next.skipped), (4, 2, 1));
    assert_eq!(
        cluster.settle(0, Settlement::Extend(90_000)),
        Settled { lost: 0, leased: 1, expired: 0 }
    );
    assert_eq!(cluster.settle(1, FAILED), Settled::default());
    // The second lease ends by itself.
    cluster.now_ms = 70_000;
    cluster.settle(3, FINISHED);
    cluster.settle(4, FINISHED);
    assert_eq!(cluster.receive(9, 60_000).count, 0);
    let counts = |cluster: &Cluster| cluster.replica.state.groups().positions()[0].queue.unwrap();
    assert_eq!((counts(&cluster).leased, counts(&cluster).retrying), (1, 0));
    cluster.settle(0, FINISHED);
    assert_eq!(counts(&cluster).leased, 0);
}

/// The state is a part of each checkpoint, which must fit into an entry of a log.
#[test]
fn all_queues_of_a_partition_share_a_limit() {
    let mut cluster = Cluster::new(OPEN_RECORDS_MAX as u32);
    let lease_all = |cluster: &mut Cluster, name: &str| {
        let lease = LeaseRecords { group: group(name), ..cluster.lease(u32::MAX, 1_000) };
        let leased = cluster.apply(&Command::LeaseRecords(lease));
        let Ok(Reply::Leased(leased)) = leased else { panic!("{leased:?}") };
        leased
    };
    let names = ["a", "b", "c"];
    let counts = names.map(|name| lease_all(&mut cluster, name));
    let rest = TOTAL_OPEN_RECORDS_MAX - OPEN_RECORDS_MAX;
    assert_eq!(counts.each_ref().map(|leased| leased.count as usize), [OPEN_RECORDS_MAX, rest, 0]);
    // All records fail, each at another time and after another neighbor.
    for (name, Leased { epoch, count, .. }) in names.into_iter().zip(counts) {
        for n in 0..u64::from(count) {
            cluster.now_ms += 50_000;
            cluster.replica.now_ms += 50_000;
            let offset = n * 7_919 % u64::from(count);
            let settle = SettleRecords {
                group: group(name),
                deliveries: vec![DeliveryId { epoch, offset, delivery: 1 }],
                settlement: Some(FAILED),
                leader_ms: cluster.now_ms,
                ..SettleRecords::default()
            };
            cluster.apply(&Command::SettleRecords(settle)).unwrap();
        }
    }
    // A hundredth of the real number of records. Their errors have a limit of their own.
    let bytes = cluster.replica.state.checkpoint().len() * (1_000_000 / OPEN_RECORDS_MAX);
    assert!(bytes + (8 << 20) < PAYLOAD_BYTES_MAX as usize, "{bytes}");
    cluster.apply(&Command::DeleteGroup(group("a"))).unwrap();
    assert_eq!(lease_all(&mut cluster, "c").count as usize, OPEN_RECORDS_MAX);
}
