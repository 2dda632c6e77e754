//! Simulated clients with transactions, and the steps that servers make for them.
//!
//! Each client and each step of a server is a task. A task sends requests to replicas, and can end or stand still at any
//! time, like a process on a machine.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use quipu::partition::{
    Acks, Ask, Command, Confirm, Coordinate, EndTransaction, FenceGeneration, Finish, GroupId,
    HoldOffset, Join, OffsetCommit, ProducerEpoch, Rejection, Reply, Request, Response, Start,
    State, Step, Write,
};
use quipu::proto::internal::{Coordinated, TransactionEnd, TransactionRef};
use quipu::raft::RequestId;
use quipu::storage::{Entry, Kind, TRANSACTIONAL};
use quipu::types::{LogId, NodeId, ReplicaId};
use quipu_testing::Rng;

use crate::clients::SentRequest;

/// The requests of these tasks have ids from here on.
pub const FIRST_REQUEST: u64 = 1 << 42;
/// Producer ids of transactions begin here.
const FIRST_PRODUCER: u64 = 1 << 30;
/// Time after which a transaction is aborted.
const TIMEOUT_MS: u64 = 1_500;
/// Time after which a client or a server gives up a call, while there are faults.
const PATIENCE_US: u64 = 4_000_000;
const RESPONSE_US: u64 = 700_000;
/// Late copies of requests arrive within this time.
pub const LATE_US: u64 = 3_000_000;

/// A task, on a machine of its own.
pub type Task = Pin<Box<dyn Future<Output = ()>>>;

/// The reason why a call has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The outcome is unknown.
    Lost,
    Refused(Rejection),
}

/// A record batch that a replica has returned.
#[derive(Debug, Clone, Copy)]
pub struct Batch {
    pub offset: u64,
    pub record_count: u32,
    pub value: u64,
}

/// The response to a request, and the state of the replica that has responded to [`Request::ReadIndex`].
#[derive(Debug, Default)]
pub struct Answer {
    pub response: Option<Response>,
    pub state: Option<Box<State>>,
    pub batches: Vec<Batch>,
    pub next_offset: u64,
}

/// What tasks share with the simulated world.
#[derive(Debug)]
pub struct Shared {
    pub rng: Rng,
    pub nodes: u64,
    pub time_us: u64,
    pub are_faults_over: bool,
    /// The coordinator, and then the partitions.
    pub logs: Vec<LogId>,
    /// Requests with the time until they arrive.
    pub requests: Vec<(u64, SentRequest)>,
    pub timers: Vec<(u64, RequestId)>,
    /// Requests for committed records from any replica.
    pub reads: Vec<(RequestId, LogId, u64)>,
    pub answers: BTreeMap<RequestId, Answer>,
    /// The values of transactions that a client knows to be committed.
    pub committed: BTreeSet<u64>,
    /// The last stored row of each outbox.
    rows: BTreeMap<u64, u64>,
    /// The newest generation of the group.
    pub generation: u64,
    leaders: BTreeMap<LogId, NodeId>,
    last_request: u64,
    last_producer: u64,
    last_value: u64,
}

/// The connection of a task to the world.
#[derive(Debug, Clone)]
pub struct Net(Rc<RefCell<Shared>>);

pub fn members() -> GroupId {
    GroupId { high: 0, low: 9 }
}

/// Values are marked by their origin. The lowest bit tells the two records of a transaction apart.
pub const OF_OUTBOX: u64 = 1 << 56;
pub const OF_PRODUCER: u64 = 2 << 56;
pub const OF_MEMBER: u64 = 3 << 56;

impl Net {
    pub fn new(rng: Rng, nodes: u64, logs: Vec<LogId>) -> Self {
        Self(Rc::new(RefCell::new(Shared {
            rng,
            nodes,
            time_us: 0,
            are_faults_over: false,
            logs,
            requests: Vec::new(),
            timers: Vec::new(),
            reads: Vec::new(),
            answers: BTreeMap::new(),
            committed: BTreeSet::new(),
            rows: BTreeMap::new(),
            generation: 0,
            leaders: BTreeMap::new(),
            last_request: FIRST_REQUEST,
            last_producer: FIRST_PRODUCER,
            last_value: 0,
        })))
    }

    pub fn with<T>(&self, change: impl FnOnce(&mut Shared) -> T) -> T {
        change(&mut self.0.borrow_mut())
    }

    pub fn shared(&self) -> Ref<'_, Shared> {
        self.0.borrow()
    }

    fn next_id(&self) -> RequestId {
        self.with(|shared| {
            shared.last_request += 1;
            RequestId(shared.last_request)
        })
    }

    async fn answer(&self, id: RequestId) -> Answer {
        poll_fn(|_| match self.with(|shared| shared.answers.remove(&id)) {
            Some(answer) => Poll::Ready(answer),
            None => Poll::Pending,
        })
        .await
    }

    pub async fn pause(&self, ms_max: u64) {
        let id = self.next_id();
        self.with(|shared| {
            let delay_us = shared.rng.between(1, ms_max * 1_000);
            shared.timers.push((delay_us, id));
        });
        self.answer(id).await;
    }

    /// Sends requests in this order. Returns the answer to the last one. Requests can be lost, and repeated much later.
    async fn send(&self, log: LogId, requests: &[Request], may_be_late: bool) -> Answer {
        let mut last = RequestId(0);
        let (to, delay_us, is_lost, copy_us) = self.with(|shared| {
            let to = NodeId(shared.rng.between(1, shared.nodes));
            let to = *shared.leaders.entry(log).or_insert(to);
            let delay_us = shared.rng.between(30, 5_000);
            let is_lost = !shared.are_faults_over && shared.rng.chance(20);
            let is_late = !shared.are_faults_over && may_be_late && shared.rng.chance(40);
            (to, delay_us, is_lost, is_late.then(|| shared.rng.between(1_000, LATE_US)))
        });
        for request in requests {
            last = self.next_id();
            let late = self.next_id();
            let sent = |request_id| {
                let request = request.clone();
                SentRequest { request_id, to, group: log, request }
            };
            self.with(|shared| {
                if !is_lost {
                    shared.requests.push((delay_us, sent(last)));
                }
                shared.requests.extend(copy_us.map(|copy_us| (copy_us, sent(late))));
            });
        }
        self.with(|shared| shared.timers.push((RESPONSE_US, last)));
        let answer = self.answer(last).await;
        self.with(|shared| match &answer.response {
            Some(Response::NotLeader { leader: Some(leader) }) => {
                shared.leaders.insert(log, ReplicaId::node(*leader));
            }
            None | Some(Response::NotLeader { .. } | Response::Unknown) => {
                shared.leaders.remove(&log);
            }
            _ => {}
        });
        answer
    }

    /// Sends requests to the leader until it has executed or rejected the last one.
    async fn call(&self, log: LogId, requests: Vec<Request>) -> Result<Answer, Failure> {
        let started_us = self.shared().time_us;
        loop {
            let answer = self.send(log, &requests, true).await;
            match &answer.response {
                Some(Response::Rejected(rejection)) if !rejection.is_retriable() => {
                    return Err(Failure::Refused(*rejection));
                }
                Some(
                    Response::Applied(_) | Response::Appended { .. } | Response::ReadIndex { .. },
                ) => return Ok(answer),
                _ => {}
            }
            let waited_us = self.shared().time_us - started_us;
            if waited_us > PATIENCE_US && !self.shared().are_faults_over {
                return Err(Failure::Lost);
            }
            self.pause(20).await;
        }
    }

    async fn command(&self, log: LogId, command: Command) -> Result<Answer, Failure> {
        self.call(log, vec![Request::Command(command)]).await
    }

    /// Executes a step at the coordinator. Its leader chooses a producer id, if one is necessary.
    async fn coordinate(&self, step: Step) -> Result<Coordinated, Failure> {
        let coordinator = self.shared().logs[0];
        let command = |new_producer_id| {
            let step = Some(step.clone());
            Command::Coordinate(Coordinate { step, new_producer_id, wall_ms: 0 })
        };
        loop {
            let response = match self.command(coordinator, command(0)).await {
                Err(Failure::Refused(Rejection::NoProducerId)) => {
                    let new = self.with(|shared| {
                        shared.last_producer += 1;
                        shared.last_producer
                    });
                    let create = [Request::Command(command(new))];
                    self.send(coordinator, &create, false).await.response
                }
                answer => answer?.response,
            };
            match response {
                Some(Response::Applied(Reply::Coordinated(result))) => return Ok(*result),
                Some(Response::Rejected(rejection)) => return Err(Failure::Refused(rejection)),
                _ => {}
            }
        }
    }

    /// Sends the outcome of a transaction to its partitions.
    async fn deliver(&self, end: Option<TransactionEnd>) -> Result<(), Failure> {
        let Some(end) = end.filter(|end| !end.log_ids.is_empty()) else { return Ok(()) };
        let deliver = |id| self.command(LogId::of(Some(id)), command_of(&end));
        let ended = join_all(end.log_ids.iter().copied().map(deliver)).await;
        let log_ids = end.log_ids.iter().zip(&ended).filter(|(_, ended)| ended.is_ok());
        let log_ids = log_ids.map(|(id, _)| *id).collect();
        let TransactionEnd { producer_id, number, .. } = end;
        self.coordinate(Step::Confirm(Confirm { producer_id, number, log_ids })).await?;
        ended.into_iter().try_for_each(|ended| ended.map(drop))
    }

    /// Asks for the outcome of a transaction that is open in a partition. Returns false if it stays open.
    pub async fn resolve(
        &self,
        log: LogId,
        transaction: TransactionRef,
        open_ms: u64,
        is_urgent: bool,
    ) -> Result<bool, Failure> {
        let TransactionRef { producer_id, number, .. } = transaction;
        let ask = Ask { producer_id, number, open_ms, is_urgent };
        let Some(end) = self.coordinate(Step::Ask(ask)).await?.ended else { return Ok(false) };
        self.command(log, command_of(&end)).await?;
        let log_ids = vec![log.into()];
        self.coordinate(Step::Confirm(Confirm { producer_id, number, log_ids })).await?;
        Ok(true)
    }

    /// Sends the outcome of a transaction to the partitions that lack it, as the leader of the coordinator does from time to
    /// time.
    pub async fn finish_old(&self, producer_id: u64, number: u64, open_ms: u64) {
        let ask = Ask { producer_id, number, open_ms, is_urgent: false };
        if let Ok(Coordinated { ended, .. }) = self.coordinate(Step::Ask(ask)).await {
            let _ = self.deliver(ended).await;
        }
    }

    /// Stores a value in a partition. Begins the transaction with it, if it has a number.
    async fn store(
        &self,
        log: LogId,
        transaction: TransactionRef,
        base_sequence: u32,
        value: u64,
    ) -> Result<(), Failure> {
        let payload = Bytes::copy_from_slice(&value.to_le_bytes());
        let crc = crc32fast::hash(&payload);
        let mut batch = Entry::new(Kind::Records, 0, 0, payload, crc).with_records(0, 1);
        batch.header.flags = TRANSACTIONAL;
        batch.header.producer_id = transaction.producer_id;
        batch.header.producer_epoch = transaction.producer_epoch as u16;
        batch.header.base_sequence = base_sequence;
        let begin = Request::Command(Command::BeginTransaction(transaction));
        let begin = Some(begin).filter(|_| transaction.number > 0);
        let append = Request::Append { batch, acks: Acks::Quorum };
        self.call(log, begin.into_iter().chain([append]).collect()).await.map(drop)
    }

    fn reference(&self, result: &Coordinated) -> TransactionRef {
        let Coordinated { producer_id, producer_epoch, number, .. } = *result;
        let coordinator_id = Some(self.shared().logs[0].into());
        TransactionRef { producer_id, producer_epoch, number, coordinator_id }
    }

    /// Does what a server does for a Write call: stores a value in two partitions, and the offset of a group.
    async fn write(
        &self,
        id: &str,
        number: u64,
        value: u64,
        commit: Option<OffsetCommit>,
    ) -> Result<(), Failure> {
        let logs = self.shared().logs.clone();
        // The members of the group read the first partition, and write to the others.
        let at = if commit.is_some() { 2 } else { 1 + value as usize / 2 % (logs.len() - 2) };
        let mut log_ids = vec![logs[at].into(), logs[at + 1].into()];
        log_ids.extend(commit.iter().map(|_| quipu::types::Id::from(logs[1])));
        let write = Write {
            id: id.to_owned(),
            number,
            log_ids,
            timeout_ms: TIMEOUT_MS,
            ..Write::default()
        };
        let begun = loop {
            let begun = self.coordinate(Step::Write(write.clone())).await?;
            if begun.number != 0 {
                break begun;
            }
            let is_repeated = begun.is_repeated;
            let delivered = self.deliver(begun.ended).await;
            if is_repeated {
                return Ok(());
            }
            delivered?;
        };
        let transaction = self.reference(&begun);
        let stored =
            join_all([0, 1].map(|n| self.store(logs[at + n], transaction, 0, value + n as u64)));
        let held = async {
            let Some(commit) = commit else { return Ok(()) };
            let hold = HoldOffset { transaction, commit, creates_group: false, may_rewind: false };
            self.command(logs[1], Command::HoldOffset(hold)).await.map(drop)
        };
        let (stored, held) = join(stored, held).await;
        let stored = stored.into_iter().chain([held]).collect::<Result<(), _>>();
        self.finish(&transaction, stored.is_ok()).await?;
        stored
    }

    /// Commits or aborts a transaction.
    async fn finish(&self, of: &TransactionRef, is_committed: bool) -> Result<(), Failure> {
        let TransactionRef { producer_id, producer_epoch, number, .. } = *of;
        let producer = ProducerEpoch { producer_id, producer_epoch };
        let finish = Finish { producer, number, is_committed, offsets: Vec::new(), sender: None };
        let ended = self.coordinate(Step::Finish(finish)).await?.ended;
        // The client has its response. If the task ends now, the partitions ask for the outcome.
        let _ = self.deliver(ended).await;
        Ok(())
    }

    fn note_committed(&self, value: u64) {
        self.with(|shared| shared.committed.insert(value));
    }

    fn is_over(&self) -> bool {
        self.shared().are_faults_over
    }
}

fn command_of(end: &TransactionEnd) -> Command {
    let TransactionEnd { producer_id, producer_epoch, number, is_committed, .. } = *end;
    let leader_ms = 0;
    let end = EndTransaction { producer_id, producer_epoch, number, is_committed, leader_ms };
    Command::EndTransaction(end)
}

/// Stores the rows of a table, as an outbox does. Several processes can do the same at a time.
pub async fn run_outbox(net: Net, table: u64) {
    let name = format!("outbox.{table}");
    loop {
        let row = 1 + net.with(|shared| *shared.rows.entry(table).or_default());
        let is_last = net.is_over();
        let value = OF_OUTBOX | table << 32 | row << 1;
        let written = net.write(&name, row, value, None).await;
        if written.is_ok() {
            net.note_committed(value);
        }
        if matches!(written, Ok(()) | Err(Failure::Refused(Rejection::WriteNumberPassed { .. }))) {
            net.with(|shared| {
                let last = shared.rows.entry(table).or_default();
                *last = row.max(*last);
            });
            if is_last {
                return;
            }
        }
        net.pause(100).await;
    }
}

/// Runs transactions like a Kafka client: with one epoch, and with sequence numbers that continue.
pub async fn run_producer(net: Net, client: u64) {
    let id = format!("producer.{client}");
    while !net.is_over() {
        // After an error, the client begins again.
        let _ = produce(&net, &id).await;
        net.pause(200).await;
    }
}

async fn produce(net: &Net, id: &str) -> Result<(), Failure> {
    let start = Start { id: id.to_owned(), timeout_ms: TIMEOUT_MS, ..Start::default() };
    let started = net.coordinate(Step::Start(start)).await?;
    let producer =
        ProducerEpoch { producer_id: started.producer_id, producer_epoch: started.producer_epoch };
    net.deliver(started.ended).await?;
    let logs = net.shared().logs[2..].to_vec();
    let mut sequence = 0;
    while !net.is_over() {
        let log_ids: Vec<_> = logs.iter().map(|log| (*log).into()).collect();
        let join = Step::Join(Join { producer, log_ids, must_be_open: false, sender: None });
        let joined = loop {
            let joined = net.coordinate(join.clone()).await?;
            if joined.number != 0 {
                break joined;
            }
            net.deliver(joined.ended).await?;
        };
        let transaction = net.reference(&joined);
        for log in &logs {
            net.command(*log, Command::BeginTransaction(transaction)).await?;
        }
        let value = net.with(|shared| {
            shared.last_value += 1;
            OF_PRODUCER | shared.last_value << 1
        });
        let begun = TransactionRef { number: 0, ..transaction };
        let store = |n: usize| net.store(logs[n], begun, sequence, value + n as u64);
        let stored = join_all((0..logs.len()).map(store)).await;
        stored.into_iter().collect::<Result<(), _>>()?;
        sequence += 1;
        let is_committed = net.with(|shared| shared.rng.chance(850));
        net.finish(&transaction, is_committed).await?;
        if is_committed {
            net.note_committed(value);
        }
        net.pause(100).await;
    }
    Ok(())
}

/// Processes the records of the first partition as a member of a group: stores a result for each batch, with its offset.
pub async fn run_member(net: Net, _: u64) {
    loop {
        let generation = net.with(|shared| {
            shared.generation += 1;
            shared.generation
        });
        let _ = process(&net, generation).await;
        if net.is_over() && net.shared().generation > generation {
            // Another member has the partition.
            return;
        }
        net.pause(1_000).await;
    }
}

async fn process(net: &Net, generation: u64) -> Result<(), Failure> {
    let log = net.shared().logs[1];
    let mut next = claim(net, log, generation).await?;
    let name = format!("member.{generation}");
    let mut number = 0;
    loop {
        let id = net.next_id();
        net.with(|shared| shared.reads.push((id, log, next)));
        let Answer { batches, next_offset, .. } = net.answer(id).await;
        let (value, end) = match batches.first() {
            Some(Batch { offset, record_count, .. }) => {
                (OF_MEMBER | offset << 1, offset + u64::from(*record_count))
            }
            // Only hidden records, or none.
            None if net.is_over() && net.shared().generation > generation => return Ok(()),
            None => {
                next = next.max(next_offset);
                net.pause(50).await;
                continue;
            }
        };
        number += 1;
        let commit =
            OffsetCommit { group: members(), generation, offset: end, ..OffsetCommit::default() };
        net.write(&name, number, value, Some(commit)).await?;
        net.note_committed(value);
        next = end;
    }
}

/// Fences the former owner of a partition. Returns the offset of the group, which no earlier transaction can change.
async fn claim(net: &Net, log: LogId, generation: u64) -> Result<u64, Failure> {
    loop {
        let fence = FenceGeneration { group: members(), generation, is_new: false, start: 0 };
        net.command(log, Command::FenceGeneration(fence)).await?;
        let state = net.call(log, vec![Request::ReadIndex]).await?.state;
        let state = state.expect("the response has the state");
        let held = state
            .producers()
            .open_transactions()
            .find_map(|open| Some((open.id, open.held_offset(&members())?.generation)));
        let Some((transaction, held_in)) = held else {
            let group = state.groups().get(&members()).expect("the group is fenced");
            return Ok(group.position.as_ref().map_or(0, |position| position.offset));
        };
        net.resolve(log, transaction, 0, held_in < generation).await?;
        net.pause(20).await;
    }
}
