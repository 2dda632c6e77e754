//! Simulated clients. They send requests, wait, retry and record the responses.
//!
//! Every append has a unique payload, its value. For each attempt, the client only records what a
//! real client knows: the start time and whether the append was stored, rejected or ended without a
//! response.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quipu_engine::partition::{
    Acks, Command, FenceGeneration, GroupId, InitProducer, OffsetCommit, Rejection, Reply, Request,
    Response,
};
use quipu_engine::raft::{Durability, RequestId};
use quipu_engine::storage::{Entry, Kind};
use quipu_engine_testing::Rng;
use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record, Scratch, verify_stored};
use quipu_protocol::types::{LogId, NodeId};
use uuid::Uuid;

use super::oracle::{Oracle, batches};
use super::plan::Plan;
use super::tally::Tally;

/// A batch that a client wants to append.
#[derive(Debug, Clone)]
pub struct Write {
    pub value: u64,
    pub batch: Entry,
    pub acks: Acks,
    /// The highest acknowledged end offset when the batch was first sent.
    floor: u64,
    /// True if an attempt ended without a response.
    is_in_doubt: bool,
    /// True if the write started after the faults ended.
    is_last: bool,
}

#[derive(Debug)]
enum Task {
    Init,
    Write(Write),
    /// `known` is the acknowledged generation when the commit was sent.
    Commit {
        offset: u64,
        generation: u64,
        known: u64,
    },
    Fence {
        generation: u64,
    },
    Barrier {
        floor: u64,
    },
    /// A request of a producer epoch that was already fenced.
    Zombie,
}

/// The state of a client.
#[derive(Debug)]
pub struct Client {
    group: LogId,
    target: NodeId,
    task: Option<(RequestId, Task)>,
    /// A write that must be retried.
    retry: Option<Write>,
    producer: Option<Producer>,
    is_idempotent: bool,
    /// True if a write that started after the faults ended is stored.
    has_progress: bool,
}

#[derive(Debug, Clone)]
struct Producer {
    id: u64,
    producer_epoch: u16,
    next_sequence: u32,
}

/// The responses for a group that all clients have received.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Offsets of acknowledged batches by value.
    acked: BTreeMap<u64, u64>,
    /// Values that were rejected permanently. They must never appear in the log.
    rejected: BTreeSet<u64>,
    /// Values of idempotent producers. They must not appear twice.
    unique: BTreeSet<u64>,
    acked_end: u64,
    generation: u64,
    committed_offset: u64,
}

#[derive(Debug)]
pub struct Clients {
    pub all: Vec<Client>,
    pub ledgers: BTreeMap<LogId, Ledger>,
    rng: Rng,
    next_value: u64,
    next_request_id: u64,
    next_producer: u64,
    payload_max: u64,
    durability: Durability,
    /// The record batches by their checksums, if they have keys.
    pub payloads: BTreeMap<u32, Bytes>,
    has_keys: bool,
    is_finishing: bool,
    /// Appends that need a quorum. The flag is true for retries.
    quorum: BTreeMap<RequestId, (LogId, bool)>,
    pub tally: Tally,
}

/// A request that was sent.
#[derive(Debug)]
pub struct SentRequest {
    pub request_id: RequestId,
    pub to: NodeId,
    pub group: LogId,
    pub request: Request,
}

pub fn consumers() -> GroupId {
    GroupId { high: 0, low: 1 }
}

impl Clients {
    pub fn new(plan: &Plan, groups: &[LogId], rng: Rng) -> Self {
        let mut clients = Self {
            all: Vec::new(),
            ledgers: groups.iter().map(|group| (*group, Ledger::default())).collect(),
            rng,
            next_value: 1,
            next_request_id: 1,
            next_producer: 1,
            payload_max: plan.payload_max,
            durability: plan.durability,
            payloads: BTreeMap::new(),
            has_keys: plan.has_compaction,
            is_finishing: false,
            quorum: BTreeMap::new(),
            tally: Tally::default(),
        };
        for n in 0..plan.clients {
            let group = groups[(n % groups.len() as u64) as usize];
            let target = NodeId(clients.rng.between(1, plan.nodes));
            let is_idempotent = n % 3 != 2;
            clients.all.push(Client {
                group,
                target,
                task: None,
                retry: None,
                producer: None,
                is_idempotent,
                has_progress: false,
            });
        }
        clients
    }

    /// Returns the next request of client `n`, unless one is pending.
    pub fn act(&mut self, n: usize) -> Option<SentRequest> {
        if self.all[n].task.is_some() || self.is_finished(n) {
            return None;
        }
        let request_id = RequestId(self.next_request_id);
        self.next_request_id += 1;
        let (task, request) = self.choose(n);
        let client = &mut self.all[n];
        if let Task::Write(Write { acks: Acks::Quorum, is_in_doubt, .. }) = &task {
            self.quorum.insert(request_id, (client.group, *is_in_doubt));
        }
        client.task = Some((request_id, task));
        Some(SentRequest { request_id, to: client.target, group: client.group, request })
    }

    fn choose(&mut self, n: usize) -> (Task, Request) {
        let group = self.all[n].group;
        if let Some(write) = self.all[n].retry.take() {
            let request = Request::Append { batch: write.batch.clone(), acks: write.acks };
            return (Task::Write(write), request);
        }
        if self.all[n].is_idempotent && self.all[n].producer.is_none() {
            let producer_id = self.next_producer;
            self.next_producer += 1;
            return init(producer_id, false);
        }
        if self.is_finishing {
            return self.write(n, true);
        }
        let ledger = self.ledgers.get_mut(&group).expect("every group has a ledger");
        match self.rng.below(100) {
            0..4 => (Task::Barrier { floor: ledger.acked_end }, Request::ReadIndex),
            4..7 => commit(ledger, ledger.generation),
            7..8 => commit(ledger, ledger.generation.saturating_sub(1)),
            8..9 => {
                let generation = ledger.generation + 1;
                let fence =
                    FenceGeneration { group: consumers(), generation, is_new: false, start: 0 };
                (Task::Fence { generation }, Request::Command(Command::FenceGeneration(fence)))
            }
            9..11 if self.all[n].producer.is_some() => {
                let producer = self.all[n].producer.as_ref().expect("it has one");
                init(producer.id, true)
            }
            11..13 if self.all[n].producer.as_ref().is_some_and(|p| p.producer_epoch > 0) => {
                let mut producer = self.all[n].producer.clone().expect("it has one");
                producer.producer_epoch -= 1;
                let batch = self.batch(Some(&producer)).batch;
                (Task::Zombie, Request::Append { batch, acks: Acks::Quorum })
            }
            _ => self.write(n, false),
        }
    }

    fn write(&mut self, n: usize, is_last: bool) -> (Task, Request) {
        let producer = self.all[n].producer.clone();
        let mut write = self.batch(producer.as_ref());
        let ledger = self.ledgers.get_mut(&self.all[n].group).expect("every group has a ledger");
        write.floor = ledger.acked_end;
        write.is_last = is_last;
        if producer.is_some() {
            ledger.unique.insert(write.value);
        } else if self.rng.chance(200) && !is_last {
            write.acks = Acks::None;
        }
        let request = Request::Append { batch: write.batch.clone(), acks: write.acks };
        (Task::Write(write), request)
    }

    fn batch(&mut self, producer: Option<&Producer>) -> Write {
        let value = self.next_value;
        self.next_value += 1;
        let len = self.rng.between(8, self.payload_max) as usize;
        let mut payload = value.to_le_bytes().to_vec();
        payload.resize(len, value as u8);
        let records = self.rng.between(1, 3) as u32;
        let payload =
            if self.has_keys { self.with_keys(value, &payload, records) } else { payload.into() };
        let crc = crc32fast::hash(&payload);
        if self.has_keys {
            self.payloads.insert(crc, payload.clone());
        }
        let mut batch = Entry::new(Kind::Records, 0, 0, payload, crc).with_records(0, records);
        if let Some(producer) = producer {
            batch.header.producer_id = producer.id;
            batch.header.producer_epoch = producer.producer_epoch;
            batch.header.base_sequence = producer.next_sequence;
        }
        Write { value, batch, acks: Acks::Quorum, floor: 0, is_in_doubt: false, is_last: false }
    }

    /// Returns a record batch with random keys. The event time of its records is `value`.
    fn with_keys(&mut self, value: u64, bytes: &[u8], records: u32) -> Bytes {
        let mut builder = BatchBuilder::new(Limits::default());
        for _ in 0..records {
            // Keys that change seldom show mistakes that later records would hide.
            let keys = if self.rng.chance(600) { 3 } else { 40 };
            let record = Record {
                key: Some(&[self.rng.below(keys) as u8]),
                value: self.rng.chance(650).then_some(bytes),
                event_time_ms: Some(value.cast_signed()),
                ..Record::default()
            };
            builder.append(&record).unwrap();
        }
        builder.build(Codec::None).unwrap()
    }

    fn value_of(&self, payload: &Bytes, record_count: u32) -> u64 {
        if !self.has_keys {
            return u64::from_le_bytes(payload[..8].try_into().unwrap());
        }
        let mut scratch = Scratch::default();
        let batch = verify_stored(payload, None, record_count, &mut scratch).unwrap();
        batch.records().next().unwrap().event_time_ms.unwrap().cast_unsigned()
    }

    /// Removes an append from the pending ones. Returns its group and whether it is a retry, or
    /// `None` if it did not need a quorum.
    pub fn take_quorum_write(&mut self, request_id: RequestId) -> Option<(LogId, bool)> {
        self.quorum.remove(&request_id)
    }

    /// Returns the client that sent a request.
    pub fn of(&self, request_id: RequestId) -> Option<usize> {
        self.all
            .iter()
            .position(|client| client.task.as_ref().is_some_and(|(of, _)| *of == request_id))
    }

    /// Passes a response to the client. `None` means that the request timed out.
    pub fn handle_response(
        &mut self,
        request_id: RequestId,
        response: Option<Response>,
        nodes: u64,
    ) {
        let Some(n) = self.of(request_id) else { return };
        let (_, task) = self.all[n].task.take().expect("the client must wait for the response");
        let response = response.unwrap_or(Response::Unknown);
        match response {
            Response::NotLeader { leader: Some(leader) } => self.all[n].target = leader.node(),
            Response::NotLeader { leader: None } | Response::Unknown => {
                let any = self.rng.between(1, nodes);
                // At the end, the client must find the only replica in time.
                let next = self.all[n].target.0 % nodes + 1;
                self.all[n].target = NodeId(if self.is_finishing { next } else { any });
            }
            _ => {}
        }
        if response == Response::Unknown {
            self.tally.add("outcome-unknown", 1);
        }
        match task {
            Task::Write(write) => self.handle_append_response(n, write, response),
            task => self.handle_other_response(n, &task, response),
        }
    }

    fn handle_append_response(&mut self, n: usize, mut write: Write, response: Response) {
        let client = &mut self.all[n];
        let ledger = self.ledgers.get_mut(&client.group).expect("every group has a ledger");
        match response {
            Response::Appended { base_offset, durability, .. } => {
                assert_eq!(durability, self.durability, "the response must contain the durability");
                self.tally.add("acknowledged", 1);
                self.tally.add("acknowledged-records", u64::from(write.batch.header.record_count));
                client.has_progress |= write.is_last;
                let end = base_offset + u64::from(write.batch.header.record_count);
                if write.acks == Acks::Quorum && self.durability == Durability::Fsync {
                    assert!(
                        base_offset >= write.floor,
                        "value {} is at offset {base_offset}, but {} was already acknowledged \
                         when it was sent",
                        write.value,
                        write.floor
                    );
                    ledger.acked.insert(write.value, base_offset);
                    ledger.acked_end = ledger.acked_end.max(end);
                }
                self.tally.add("retry-acknowledged", u64::from(write.is_in_doubt));
                if let Some(producer) = &mut client.producer {
                    producer.next_sequence += write.batch.header.record_count;
                }
            }
            Response::NotLeader { .. } | Response::Transferring => {
                let is_idempotent = write.batch.header.producer_id != 0;
                if is_idempotent {
                    client.retry = Some(write);
                } else {
                    ledger.rejected.insert(write.value);
                }
            }
            Response::Unknown => {
                write.is_in_doubt = true;
                if write.batch.header.producer_id != 0 {
                    client.retry = Some(write);
                }
            }
            Response::Rejected(rejection) => {
                self.handle_rejection(n, &write, rejection);
            }
            other => panic!("unexpected response to an append: {other:?}"),
        }
    }

    fn handle_rejection(&mut self, n: usize, write: &Write, rejection: Rejection) {
        // Producer state can only be lost if a majority loses its memory.
        assert!(
            self.durability == Durability::Memory,
            "value {} of {:?} was rejected: {rejection}",
            write.value,
            self.all[n].producer
        );
        self.all[n].producer = None;
    }

    fn handle_other_response(&mut self, n: usize, task: &Task, response: Response) {
        let durability = self.durability;
        let client = &mut self.all[n];
        let ledger = self.ledgers.get_mut(&client.group).expect("every group has a ledger");
        match (task, response) {
            (
                Task::Init,
                Response::Applied(Reply::ProducerInitialized {
                    producer_id, producer_epoch, ..
                }),
            ) => {
                client.producer =
                    Some(Producer { id: producer_id, producer_epoch, next_sequence: 0 });
            }
            // A lost attempt may have used the id, so the client continues with a new one.
            (Task::Init, Response::Rejected(_) | Response::Unknown) => client.producer = None,
            (Task::Commit { offset, generation, known }, Response::Applied(_)) => {
                assert!(
                    generation >= known || durability == Durability::Memory,
                    "a commit of generation {generation} was accepted, although generation \
                     {known} was acknowledged"
                );
                ledger.committed_offset = ledger.committed_offset.max(*offset);
            }
            (Task::Fence { generation }, Response::Applied(_)) => {
                ledger.generation = ledger.generation.max(*generation);
            }
            (Task::Barrier { floor }, Response::ReadIndex { high_watermark }) => {
                self.tally.add("read-index-returned", 1);
                assert!(
                    high_watermark >= *floor || durability == Durability::Memory,
                    "the read index is {high_watermark}, but {floor} was already acknowledged"
                );
            }
            (Task::Commit { .. }, Response::Rejected(Rejection::IllegalGeneration { .. })) => {
                self.tally.add("old-offset-commit-rejected", 1);
            }
            (Task::Zombie, Response::Rejected(_)) => self.tally.add("old-producer-fenced", 1),
            (Task::Zombie, Response::Appended { .. }) => {
                assert!(
                    durability == Durability::Memory,
                    "a batch of a fenced producer was stored"
                );
            }
            _ => {}
        }
    }

    /// From now on, clients only complete their requests and then append one more batch.
    pub fn finish(&mut self) {
        self.is_finishing = true;
    }

    /// Returns whether client `n` is done.
    pub fn is_finished(&self, n: usize) -> bool {
        let client = &self.all[n];
        self.is_finishing && client.has_progress && client.retry.is_none() && client.task.is_none()
    }

    /// Returns whether all clients are done.
    pub fn are_finished(&self) -> bool {
        (0..self.all.len()).all(|n| self.is_finished(n))
    }

    /// Compares the acknowledged batches with the committed ones.
    pub fn check(&self, oracle: &Oracle) {
        if self.durability == Durability::Memory {
            return;
        }
        for (group, ledger) in &self.ledgers {
            let mut found: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
            for (header, payload) in batches(oracle.committed_of(*group)) {
                let Some(payload) = payload else { continue };
                let value = self.value_of(payload, header.record_count);
                found.entry(value).or_default().push(header.base_offset);
            }
            for (value, offset) in &ledger.acked {
                let offsets = found.get(value).map_or(&[][..], Vec::as_slice);
                assert!(
                    offsets.contains(offset),
                    "{group}: value {value} was acknowledged at {offset}, but is at {offsets:?}"
                );
            }
            for (value, offsets) in &found {
                assert!(
                    !ledger.rejected.contains(value),
                    "{group}: value {value} was rejected, but is at {offsets:?}"
                );
                assert!(
                    offsets.len() == 1 || !ledger.unique.contains(value),
                    "{group}: value {value} is stored twice, at {offsets:?}"
                );
            }
        }
    }

    /// Checks the committed offset of the consumer group.
    pub fn check_progress(&self, group: LogId, committed: Option<u64>) {
        let ledger = &self.ledgers[&group];
        if ledger.committed_offset > 0 && self.durability == Durability::Fsync {
            assert!(
                committed >= Some(ledger.committed_offset),
                "{group}: offset {} was committed, but found {committed:?}",
                ledger.committed_offset
            );
        }
    }
}

fn init(producer_id: u64, fence_previous: bool) -> (Task, Request) {
    let command = Command::InitProducer(InitProducer { producer_id, fence_previous });
    (Task::Init, Request::Command(command))
}

fn commit(ledger: &Ledger, generation: u64) -> (Task, Request) {
    let offset = ledger.acked_end;
    let commit = OffsetCommit {
        group: consumers(),
        generation,
        member: Uuid::from_u128(1).into(),
        offset,
        leader_epoch: 1,
        metadata: String::new(),
    };
    (
        Task::Commit { offset, generation, known: ledger.generation },
        Request::Command(Command::OffsetCommit(commit)),
    )
}
