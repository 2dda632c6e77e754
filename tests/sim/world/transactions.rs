//! Runs the tasks of transactions, replaces their clients, and checks what readers see.

use std::collections::BTreeMap;
use std::fmt;
use std::task::{Context, Waker};

use quipu::partition::{CommittedLog, FetchError, Outcomes, Response, State};
use quipu::raft::{RequestId, Role};
use quipu::storage::Access;
use quipu::types::{LogId, NodeId};
use quipu_testing::Rng;

use super::{Event, World};
use crate::transactions::{
    Answer, Batch, FIRST_REQUEST, LATE_US, Net, OF_MEMBER, Task, members, run_member, run_outbox,
    run_producer,
};

const READ_BYTES: usize = 2 * 1024;
const TICK_US: u64 = 30_000;
/// Age of a transaction before the leader of its partition asks for the outcome.
const ASK_US: u64 = 300_000;
/// The readers of each partition. Each of them uses another replica each time.
const READERS: usize = 3;
const CLIENTS: [fn(Net, u64) -> Task; 5] = [
    |net, _| Box::pin(run_outbox(net, 1)),
    |net, _| Box::pin(run_outbox(net, 2)),
    |net, n| Box::pin(run_producer(net, n)),
    |net, n| Box::pin(run_member(net, n)),
    |net, n| Box::pin(run_member(net, n)),
];

/// A running task. It stands still until the end of its pause.
struct Running {
    task: Task,
    paused_until_us: u64,
}

/// A reader of committed records.
#[derive(Debug, Default)]
struct Reader {
    next_offset: u64,
    /// The offset and the value of each batch.
    seen: Vec<(u64, u64)>,
}

pub(super) struct Transactions {
    net: Net,
    tasks: BTreeMap<u64, Running>,
    /// The newest task of each client.
    newest: [u64; CLIENTS.len()],
    last_task: u64,
    readers: BTreeMap<(LogId, usize), Reader>,
    outcomes: BTreeMap<(NodeId, u64, LogId), Outcomes>,
    /// The time at which a leader has first seen a transaction, by its node and start, its partition, producer and number.
    known: BTreeMap<(NodeId, u64, LogId, u64, u64), u64>,
    states: BTreeMap<RequestId, Box<State>>,
}

impl fmt::Debug for Transactions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} tasks, {:?}, {:?}", self.tasks.len(), self.known, self.net)
    }
}

impl Transactions {
    pub(super) fn new(logs: Vec<LogId>, nodes: u64, rng: Rng) -> Self {
        let numbered = logs[1..].iter().flat_map(|log| (0..READERS).map(|n| (*log, n)));
        let readers = numbered.map(|key| (key, Reader::default())).collect();
        Self {
            net: Net::new(rng, nodes, logs),
            tasks: BTreeMap::new(),
            newest: [0; CLIENTS.len()],
            last_task: 0,
            readers,
            outcomes: BTreeMap::new(),
            known: BTreeMap::new(),
            states: BTreeMap::new(),
        }
    }

    fn spawn(&mut self, task: Task) -> u64 {
        self.last_task += 1;
        self.tasks.insert(self.last_task, Running { task, paused_until_us: 0 });
        self.last_task
    }

    /// Starts another process of a client. The former one has ended, stands still, or runs.
    fn replace(&mut self, n: usize, time_us: u64) {
        let (fate, pause_us) =
            self.net.with(|shared| (shared.rng.below(10), shared.rng.below(6_000_000)));
        match (fate, self.tasks.get_mut(&self.newest[n])) {
            (0..5, _) => drop(self.tasks.remove(&self.newest[n])),
            (5..8, Some(former)) => former.paused_until_us = time_us + pause_us,
            _ => {}
        }
        let task = CLIENTS[n](self.net.clone(), n as u64);
        self.newest[n] = self.spawn(task);
    }

    fn poll(&mut self, time_us: u64) {
        self.net.with(|shared| shared.time_us = time_us);
        let mut context = Context::from_waker(Waker::noop());
        self.tasks.retain(|_, running| {
            running.paused_until_us > time_us
                || running.task.as_mut().poll(&mut context).is_pending()
        });
    }
}

impl World {
    /// Returns true if a request is from a task of a transaction.
    pub(super) fn is_of_transaction(request_id: RequestId) -> bool {
        request_id.0 > FIRST_REQUEST
    }

    /// Keeps the state of the replica that confirms a read, for the member of the group that has asked.
    pub(super) fn keep_state(&mut self, id: NodeId, request_id: RequestId) {
        let Some(transactions) = &mut self.transactions else { return };
        let running = self.nodes[&id].running.as_ref().expect("a node that responds runs");
        let source = transactions.net.shared().logs[1];
        if let Some(machine) = running.shard.machine(source) {
            transactions.states.insert(request_id, Box::new(machine.state().clone()));
        }
    }

    /// Passes a response to its task. `None` means that the request timed out.
    pub(super) fn handle_transaction_response(
        &mut self,
        id: RequestId,
        response: Option<Response>,
    ) {
        let Some(transactions) = &mut self.transactions else { return };
        let state = transactions.states.remove(&id);
        let answer = Answer { response, state, ..Answer::default() };
        // The first answer counts.
        transactions.net.with(|shared| {
            shared.answers.entry(id).or_insert(answer);
        });
        self.run_tasks();
    }

    fn run_tasks(&mut self) {
        let time_us = self.time_us;
        let Some(transactions) = &mut self.transactions else { return };
        transactions.poll(time_us);
        let (requests, timers, reads) = transactions.net.with(|shared| {
            let requests = std::mem::take(&mut shared.requests);
            (requests, std::mem::take(&mut shared.timers), std::mem::take(&mut shared.reads))
        });
        for (delay_us, request) in requests {
            self.after(delay_us, Event::Request(request));
        }
        for (delay_us, request_id) in timers {
            self.after(delay_us, Event::Response { request_id, response: None });
        }
        for (request_id, log, offset) in reads {
            let (batches, next_offset) = self.fetch(log, offset).unwrap_or((Vec::new(), offset));
            let answer = Answer { batches, next_offset, ..Answer::default() };
            let transactions = self.transactions.as_mut().expect("the simulation has them");
            transactions.net.with(|shared| shared.answers.insert(request_id, answer));
            self.after(1_000, Event::Response { request_id, response: None });
        }
    }

    /// Reads committed records from a random replica. Also returns the offset to continue from.
    fn fetch(&mut self, log: LogId, offset: u64) -> Option<(Vec<Batch>, u64)> {
        let id = NodeId(self.rng.between(1, self.plan.nodes));
        let node = &self.nodes[&id];
        let key = (id, node.incarnation, log);
        let status = self.published.get(&key)?;
        let reader = node.running.as_ref()?.disk.reader(log)?;
        let outcomes = self.transactions.as_mut()?.outcomes.entry(key).or_default();
        let offsets = offset..u64::MAX;
        let committed = CommittedLog { reader: &reader, status: *status, outcomes };
        let found = match committed.fetch(offsets, READ_BYTES, Access::Blocking) {
            Ok(found) => found,
            // The replica is behind.
            Err(FetchError::OutOfRange { .. }) => return None,
            Err(error) => panic!("node {id}: cannot read {log} at {offset}: {error}"),
        };
        let batches = found.batches.iter().map(|entry| Batch {
            offset: entry.header.base_offset,
            record_count: entry.header.record_count,
            value: u64::from_le_bytes(entry.payload[..8].try_into().expect("it has a value")),
        });
        Some((batches.collect(), found.next_offset))
    }

    /// Lets readers continue, leaders ask for outcomes, and clients be replaced.
    pub(super) fn transact(&mut self) {
        if self.transactions.is_none() {
            return;
        }
        self.after(TICK_US, Event::Transact);
        let time_us = self.time_us;
        self.read_on();
        self.ask();
        let is_over = self.are_faults_over;
        let transactions = self.transactions.as_mut().expect("the simulation has them");
        let was_over =
            transactions.net.with(|shared| std::mem::replace(&mut shared.are_faults_over, is_over));
        for n in 0..CLIENTS.len() {
            let is_due = transactions.newest[n] == 0
                || (is_over && !was_over)
                || (!is_over && transactions.net.with(|shared| shared.rng.chance(8)));
            if is_due {
                transactions.replace(n, time_us);
            }
        }
        if is_over {
            transactions.tasks.values_mut().for_each(|running| running.paused_until_us = 0);
        }
        self.run_tasks();
    }

    fn read_on(&mut self) {
        let readers = self.transactions.as_mut().map(|all| std::mem::take(&mut all.readers));
        let mut readers = readers.expect("the simulation has readers");
        for ((log, _), reader) in &mut readers {
            let Some((found, next_offset)) = self.fetch(*log, reader.next_offset) else { continue };
            assert!(next_offset >= reader.next_offset, "a reader of {log} goes back");
            reader.next_offset = next_offset;
            reader.seen.extend(found.into_iter().map(|batch| (batch.offset, batch.value)));
        }
        self.transactions.as_mut().expect("the simulation has them").readers = readers;
    }

    /// Lets each leader ask for the outcomes of transactions that stay open. A former leader does the same.
    fn ask(&mut self) {
        let time_us = self.time_us;
        let Some(transactions) = &mut self.transactions else { return };
        let mut known = BTreeMap::new();
        let mut due = Vec::new();
        for (id, node) in &self.nodes {
            let Some(running) = node.running.as_ref().filter(|_| node.paused_until_us <= time_us)
            else {
                continue;
            };
            for log in transactions.net.shared().logs.clone() {
                let found = running.shard.group(log);
                let Some(machine) = running.shard.machine(log) else { continue };
                if found.is_none_or(|group| group.role() != Role::Leader) {
                    continue;
                }
                let state = machine.state();
                let open = state.producers().open_transactions();
                let open = open.map(|open| (open.id.producer_id, open.id.number, Some(open.id)));
                let unfinished = state.transactional_ids().into_iter();
                let unfinished = unfinished.map(|id| (id.producer_id, id.number, None));
                for (producer_id, number, transaction) in open.chain(unfinished) {
                    let key = (*id, node.incarnation, log, producer_id, number);
                    let since_us = transactions.known.get(&key).copied().unwrap_or(time_us);
                    known.insert(key, since_us);
                    let age_us = time_us - since_us;
                    // Once in each interval.
                    if age_us > 0 && age_us % ASK_US < TICK_US {
                        due.push((log, producer_id, number, transaction, age_us / 1_000));
                    }
                }
            }
        }
        transactions.known = known;
        self.tally.add("transaction-outcome-asked", due.len() as u64);
        for (log, producer_id, number, transaction, open_ms) in due {
            let net = transactions.net.clone();
            transactions.spawn(Box::pin(async move {
                // The leader asks again later.
                match transaction {
                    Some(open) => drop(net.resolve(log, open, open_ms, false).await),
                    None => net.finish_old(producer_id, number, open_ms).await,
                }
            }));
        }
    }

    /// Returns true if all clients are done, no transaction is open, and all readers are at the end.
    pub(super) fn are_transactions_over(&self) -> bool {
        let Some(transactions) = &self.transactions else { return true };
        let is_late_possible = self.time_us < self.plan.faults_ms * 1_000 + LATE_US;
        let logs = transactions.net.shared().logs.clone();
        let ends: Option<Vec<(u64, bool, u64)>> = logs[1..]
            .iter()
            .map(|log| {
                let running = self.nodes[&self.leader_of(*log)?].running.as_ref()?;
                let state = running.shard.machine(*log)?.state();
                let committed = state.groups().get(&members());
                let committed = committed.and_then(|group| group.position.as_ref());
                let end = running.disk.reader(*log)?.log_end_offset();
                Some((end, state.has_open_transactions(), committed.map_or(0, |at| at.offset)))
            })
            .collect();
        let Some(ends) = ends.filter(|_| !is_late_possible) else { return false };
        let coordinator = self.leader_of(logs[0]).and_then(|id| self.nodes[&id].running.as_ref());
        let coordinator = coordinator.and_then(|running| running.shard.machine(logs[0]));
        if coordinator.is_none_or(|machine| !machine.state().transactional_ids().is_empty()) {
            return false;
        }
        let of_log = |log: &LogId| ends[logs[1..].iter().position(|at| at == log).expect("known")];
        let are_read =
            transactions.readers.iter().all(|((log, _), at)| at.next_offset == of_log(log).0);
        // Only the last member does not end.
        are_read
            && ends.iter().all(|(_, is_open, _)| !is_open)
            && ends[0].0 == ends[0].2
            && transactions.tasks.len() <= 1
    }

    /// Ends all tasks. Checks that readers have seen each transaction as a whole or not at all.
    pub(super) fn check_transactions(&mut self) {
        let Some(transactions) = self.transactions.take() else { return };
        let logs = transactions.net.shared().logs.clone();
        let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
        let mut inputs = Vec::new();
        for log in &logs[1..] {
            let seen = |n| &transactions.readers[&(*log, n)].seen;
            assert!((1..READERS).all(|n| seen(n) == seen(0)), "readers of {log} differ");
            for (offset, value) in seen(0) {
                *counts.entry(*value).or_default() += 1;
                inputs.extend((log == &logs[1]).then_some(OF_MEMBER | offset << 1));
            }
        }
        let count = |value: u64| counts.get(&value).copied().unwrap_or(0);
        let of_transactions = counts.keys().filter(|value| **value >> 56 != 0);
        for value in of_transactions.map(|value| value & !1) {
            let found = (count(value), count(value | 1));
            assert_eq!(found, (1, 1), "the records of transaction {value:#x}");
        }
        let shared = transactions.net.shared();
        for value in shared.committed.iter().chain(&inputs) {
            assert_eq!(count(*value), 1, "transaction {value:#x} was committed");
        }
        self.tally.add("transaction-committed", shared.committed.len() as u64);
        self.tally.add("transaction-record-processed", inputs.len() as u64);
    }
}
