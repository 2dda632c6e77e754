//! Simulates the workers of a queue, who die, stop for a while, and repeat their requests.
//!
//! The queue reads the first group. Half of the queues are keyed: the offset of a record determines
//! its key. A third of the queues have a filter, which leaves out each third record.

use std::collections::{BTreeMap, BTreeSet};

use quipu_engine::partition::{
    AddRecords, Command, Content, DeliveryId, GroupId, LeaseRecords, Leased, LeasedRecord,
    QueueCounts, Reply, Request, Response, Return, SettleRecords, Settled, Settlement, Upcoming,
    UpcomingRecord,
};
use quipu_engine::raft::RequestId;
use quipu_engine_testing::Rng;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::{Event, TIMEOUT_US, World};
use crate::simulated_replicas::clients::SentRequest;

/// The requests of workers have ids from here on.
const FIRST_REQUEST: u64 = 1 << 41;
const WORKERS: usize = 4;
const KEYS: u64 = 5;

/// The workers of a queue, and what they know.
#[derive(Debug)]
pub(super) struct Workers {
    log: LogId,
    is_keyed: bool,
    is_filtered: bool,
    all: Vec<Worker>,
    /// Offset of the first record that the queue has not passed, as last heard.
    cursor: u64,
    /// The records whose outcome was sent, and those of which it was confirmed.
    settled: BTreeSet<u64>,
    confirmed: BTreeSet<u64>,
    /// The deliveries that workers have rejected. An operator decides about the records.
    rejected: Vec<DeliveryId>,
    requests: u64,
}

#[derive(Debug, Default)]
struct Worker {
    target: Option<NodeId>,
    jobs: Vec<Job>,
    /// The pending request with the time when it was sent.
    pending: Option<(RequestId, Task, u64)>,
    /// The last request for records, if it had no response.
    unanswered: Option<LeaseRecords>,
}

#[derive(Debug, Clone, Copy)]
struct Job {
    id: DeliveryId,
    lease_ms: u64,
    /// The worker relies on the lease until then.
    end_us: u64,
    /// True if the worker has rejected the record, perhaps without success.
    is_rejected: bool,
}

#[derive(Debug, Clone, Copy)]
enum Task {
    Receive { lease_ms: u64 },
    Settle(Settlement),
    Operate,
    Scan,
}

fn queue() -> GroupId {
    GroupId { high: 0, low: 3 }
}

fn key(offset: u64) -> Option<u32> {
    Some((offset % KEYS) as u32).filter(|key| *key > 0)
}

/// Returns the part of a lease on which a worker relies, in microseconds.
fn usable_us(lease_ms: u64) -> u64 {
    lease_ms * 900
}

impl Workers {
    pub(super) fn new(log: LogId, rng: &mut Rng) -> Self {
        Self {
            log,
            is_keyed: rng.chance(500),
            is_filtered: rng.chance(333),
            all: std::iter::repeat_with(Worker::default).take(WORKERS).collect(),
            cursor: 0,
            settled: BTreeSet::new(),
            confirmed: BTreeSet::new(),
            rejected: Vec::new(),
            requests: 0,
        }
    }

    fn matches(&self, offset: u64) -> bool {
        !self.is_filtered || !offset.is_multiple_of(3)
    }

    /// Lists the next matching records.
    fn upcoming(&self, rng: &mut Rng) -> Upcoming {
        let start = self.cursor;
        let end = start + rng.between(1, 9);
        let record = |offset| UpcomingRecord {
            offset,
            deliver_at_ms: 0,
            key: key(offset).filter(|_| self.is_keyed),
        };
        let records = (start..end).filter(|offset| self.matches(*offset)).map(record).collect();
        Upcoming { start, end, records, ..Upcoming::default() }
    }

    /// Requests records. A request without a response is repeated.
    fn receive(&mut self, n: usize, rng: &mut Rng) -> (Task, Command) {
        if self.is_filtered && rng.chance(300) {
            let add = AddRecords {
                group: queue(),
                upcoming: self.upcoming(rng),
                ..AddRecords::default()
            };
            return (Task::Scan, Command::AddRecords(add));
        }
        let repeated = self.all[n].unanswered.take();
        let lease = repeated.unwrap_or_else(|| self.new_lease(rng));
        self.all[n].unanswered = Some(lease.clone());
        (Task::Receive { lease_ms: lease.lease_ms }, Command::LeaseRecords(lease))
    }

    fn new_lease(&self, rng: &mut Rng) -> LeaseRecords {
        let lease_ms = rng.between(50, 2_000);
        let upcoming = self.upcoming(rng);
        LeaseRecords {
            group: queue(),
            count_max: rng.between(1, 5) as u32,
            lease_ms,
            upcoming: (self.is_keyed && !self.is_filtered).then_some(upcoming),
            is_keyed: self.is_keyed || self.is_filtered,
            failures_max: u32::MAX,
            call: self.requests + 1,
            // The first commands are those of a cluster before level 4.
            takes_any: self.requests > 20,
            is_prefetch: self.requests > 20 && rng.chance(200),
            ..LeaseRecords::default()
        }
    }

    /// Chooses the outcome of the first job of a worker, or forgets it.
    fn settle(&mut self, n: usize, is_last: bool, rng: &mut Rng) -> Option<(Task, Command)> {
        let job = *self.all[n].jobs.first()?;
        let returned = Return { delay_ms: Some(rng.between(0, 300)), ..Return::default() };
        let rejected = Return { has_failed: true, is_rejected: true, ..returned };
        let settlement = match rng.below(100) {
            _ if job.is_rejected => Settlement::Return(rejected),
            0..60 => Settlement::Finish(true),
            _ if is_last => Settlement::Finish(true),
            60..74 => Settlement::Extend(job.lease_ms),
            74..78 => Settlement::SetLease(rng.between(0, job.lease_ms)),
            78..80 => Settlement::Keep(true),
            80..85 => Settlement::Return(returned),
            85..93 => Settlement::Return(Return { has_failed: true, ..returned }),
            93..96 => {
                self.rejected.push(job.id);
                self.all[n].jobs[0].is_rejected = true;
                Settlement::Return(rejected)
            }
            _ => {
                // The worker dies. Its lease stays.
                self.all[n].jobs.clear();
                return None;
            }
        };
        if !matches!(settlement, Settlement::Extend(_) | Settlement::Keep(_)) {
            // The worker has stopped to process the record, or does not know when its lease ends.
            self.all[n].jobs[0].end_us = 0;
        }
        if matches!(settlement, Settlement::Finish(_)) {
            self.settled.insert(job.id.offset);
        }
        Some((Task::Settle(settlement), settle(job.id, settlement)))
    }

    /// Lets an operator deliver a dead letter again, or drop it. The record may have another state
    /// by now.
    fn operate(&mut self, is_last: bool, rng: &mut Rng) -> Option<(Task, Command)> {
        let is_open = |id: &&DeliveryId| !is_last || !self.confirmed.contains(&id.offset);
        let open: Vec<_> = self.rejected.iter().filter(is_open).copied().collect();
        let id = *rng.pick(&open)?;
        let settlement = match rng.chance(800) {
            true => Settlement::Redrive(true),
            false => {
                self.settled.insert(id.offset);
                Settlement::Finish(true)
            }
        };
        Some((Task::Operate, settle(id, settlement)))
    }

    /// Adds delivered records to those of a worker. Checks that no other worker has them, that they
    /// are not finished, and that they are the first ones of their keys.
    fn take(
        &mut self,
        n: usize,
        leased: &Leased,
        lease_ms: u64,
        sent_us: u64,
        now_us: u64,
        start: u64,
    ) {
        let Leased { epoch, cursor, .. } = *leased;
        self.cursor = self.cursor.max(cursor);
        for LeasedRecord { offset, delivery, .. } in leased.to_records() {
            assert!(self.matches(offset), "{offset} does not match the filter");
            assert!(!self.confirmed.contains(&offset), "{offset} came again after it was finished");
            let mut jobs = self.all.iter().flat_map(|worker| &worker.jobs);
            let owner = jobs.find(|job| {
                job.end_us > now_us && {
                    let is_of_key =
                        self.is_keyed && key(offset).is_some() && key(job.id.offset) == key(offset);
                    job.id.offset == offset || is_of_key
                }
            });
            let end_us = sent_us + usable_us(lease_ms);
            if end_us <= now_us {
                // The response was late, so the worker does not begin.
                continue;
            }
            assert!(
                owner.is_none(),
                "{offset} was given to a worker while another one has {owner:?}"
            );
            let is_dead = |offset: u64| self.rejected.iter().any(|id| id.offset == offset);
            let is_first = |other: &u64| {
                !self.is_keyed
                    || !self.matches(*other)
                    || is_dead(*other)
                    || key(offset).is_none()
                    || key(*other) != key(offset)
                    || *other < start
            };
            let before =
                (0..offset).find(|other| !is_first(other) && !self.settled.contains(other));
            assert_eq!(before, None, "{offset} was delivered before an earlier record of its key");
            let id = DeliveryId { epoch, offset, delivery };
            self.all[n].jobs.push(Job { id, lease_ms, end_us, is_rejected: false });
        }
    }
}

fn settle(id: DeliveryId, settlement: Settlement) -> Command {
    Command::SettleRecords(SettleRecords {
        group: queue(),
        deliveries: vec![id],
        settlement: Some(settlement),
        failures_max: u32::MAX,
        contents: vec![Content::default()],
        ..SettleRecords::default()
    })
}

/// Lets the workers begin.
pub(super) fn start(world: &mut World) {
    (0..WORKERS).for_each(|n| world.after(50_000 + n as u64, Event::Work(n)));
}

impl World {
    /// Returns true if a request is from a worker.
    pub(super) fn is_of_worker(request_id: RequestId) -> bool {
        request_id.0 > FIRST_REQUEST
    }

    /// Returns the state of the queue and the offsets of its log, as its leader knows them.
    fn queue_counts(&self) -> Option<(QueueCounts, std::ops::Range<u64>)> {
        let log = self.workers.as_ref()?.log;
        let running = self.nodes[&self.leader_of(log)?].running.as_ref()?;
        let state = running.shard.machine(log)?.state();
        let position = state.groups().positions().into_iter().find(|at| at.group == queue());
        let counts = position.and_then(|position| position.queue).unwrap_or_default();
        Some((counts, state.log_start()..running.disk.reader(log)?.log_end_offset()))
    }

    /// Returns the number of records that are not finished. Returns the maximum if there is no
    /// leader.
    pub(super) fn queue_lag(&self) -> u64 {
        let lag = |(counts, log): (QueueCounts, std::ops::Range<u64>)| {
            counts.lag(log.clone(), &[]) + counts.dead
        };
        if self.workers.is_none() { 0 } else { self.queue_counts().map_or(u64::MAX, lag) }
    }

    /// Lets a worker take its next step.
    pub(super) fn work(&mut self, n: usize) {
        let is_over = self.are_faults_over;
        let next_us = self.rng.between(1, if is_over { 20_000 } else { 100_000 });
        self.after(next_us, Event::Work(n));
        if is_over && self.queue_lag() == 0 {
            return;
        }
        let Some(workers) = self.workers.as_mut().filter(|all| all.all[n].pending.is_none()) else {
            return;
        };
        if self.rng.chance(30) && !is_over {
            // The worker stops for a while. Its leases can end.
            return self.after(1_000_000, Event::Work(n));
        }
        let operation = match self.rng.chance(100) {
            true => workers.operate(is_over, &mut self.rng),
            false => None,
        };
        let (task, command) = match operation {
            Some(operation) => operation,
            None if workers.all[n].jobs.is_empty() => workers.receive(n, &mut self.rng),
            None => match workers.settle(n, is_over, &mut self.rng) {
                Some(settle) => settle,
                None => return,
            },
        };
        workers.requests += 1;
        let request_id = RequestId(FIRST_REQUEST + workers.requests);
        let worker = &mut workers.all[n];
        worker.pending = Some((request_id, task, self.time_us));
        let to = worker.target.unwrap_or(NodeId(self.rng.between(1, self.plan.nodes)));
        worker.target = Some(to);
        let request = Request::Command(command);
        let request = SentRequest { request_id, to, group: workers.log, request };
        let delay_us = self.rng.between(30, self.plan.delay_us + 30);
        self.after(delay_us, Event::Request(request));
        self.after(TIMEOUT_US, Event::Response { request_id, response: None });
    }

    /// Passes a response to its worker. `None` means that the request timed out.
    pub(super) fn handle_worker_response(&mut self, id: RequestId, response: Option<&Response>) {
        let now_us = self.time_us;
        let start = self.queue_counts().map_or(0, |(_, log)| log.start);
        let Some(workers) = &mut self.workers else { return };
        let is_sender = |worker: &Worker| worker.pending.is_some_and(|(pending, ..)| pending == id);
        let Some(n) = workers.all.iter().position(is_sender) else { return };
        let Some((_, task, sent_us)) = workers.all[n].pending.take() else { return };
        match (task, response) {
            (Task::Receive { lease_ms }, Some(Response::Applied(Reply::Leased(leased)))) => {
                workers.all[n].unanswered = None;
                workers.take(n, leased, lease_ms, sent_us, now_us, start);
                self.tally.add("queue-record-delivered", leased.count.into());
                self.tally.add("queue-record-delivered-again", u64::from(leased.delivery > 1));
            }
            (Task::Scan, Some(Response::Applied(Reply::Leased(added)))) => {
                workers.cursor = workers.cursor.max(added.cursor);
            }
            (Task::Operate, Some(Response::Applied(Reply::Settled(_)))) => {
                self.tally.add("queue-operation", 1);
            }
            (Task::Settle(settlement), Some(Response::Applied(Reply::Settled(settled)))) => {
                let mut job = workers.all[n].jobs.remove(0);
                match settlement {
                    Settlement::Finish(_) if settled.lost == 0 => {
                        workers.confirmed.insert(job.id.offset);
                    }
                    Settlement::Extend(lease_ms) if settled.leased == 1 => {
                        job.end_us = job.end_us.max(sent_us + usable_us(lease_ms));
                        workers.all[n].jobs.push(job);
                    }
                    Settlement::SetLease(lease_ms) if settled.leased == 1 => {
                        job.end_us = sent_us + usable_us(lease_ms);
                        workers.all[n].jobs.push(job);
                    }
                    Settlement::Keep(_) if settled.leased == 1 => workers.all[n].jobs.push(job),
                    _ => {}
                }
                self.tally.add("queue-outcome-lost", u64::from(*settled != Settled::default()));
            }
            (_, Some(Response::NotLeader { leader })) => {
                workers.all[n].target = leader.map(ReplicaId::node);
            }
            _ => workers.all[n].target = None,
        }
    }

    /// Checks that the workers have finished each record that retention has not deleted.
    pub(super) fn check_queue(&self) {
        let Some(workers) = &self.workers else { return };
        let (counts, log) = self.queue_counts().expect("the group has a leader");
        assert_eq!((counts.cursor.max(log.start), counts.dead), (log.end, 0));
        let lost: BTreeMap<u64, Option<u32>> = log
            .filter(|offset| workers.matches(*offset) && !workers.settled.contains(offset))
            .map(|offset| (offset, key(offset)))
            .collect();
        assert!(lost.is_empty(), "these records were never finished: {lost:?}");
    }
}
