//! The simulated environment: nodes, network, clients and faults with a common clock and one seed.

mod compaction;
mod damage;
mod durable;
mod ending;
mod faults;
mod network;
mod operator;
mod readers;
mod tables;
mod watch;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quipu_engine::partition::Response;
use quipu_engine::raft::{ColdRead, Input, Membership, Outputs, ReplicaStatus, RequestId};
use quipu_engine::storage;
use quipu_engine_testing::rng::{Rng, mix};
use quipu_protocol::types::{ClusterId, LogId, NodeId, ReplicaId};
use uuid::Uuid;

pub use self::compaction::Compactor;
use self::network::dropped_name;
use self::tables::TableReader;
use self::watch::Observation;
use self::workers::Workers;
use super::clients::{Clients, SentRequest};
use super::node::Node;
use super::oracle::Oracle;
use super::plan::{Plan, SLOW_SYNC_US};
use super::runs::TWICE_EVERY;
use super::tally::Tally;

const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0xC1));
/// All replicas must converge within this time after the faults ended, unless logs are still being
/// copied.
const CONVERGENCE_MS: u64 = 30_000;
/// Some progress in copying a log must happen within this time.
const COPY_MS: u64 = 5_000;
/// Time after the end of the faults in which all nodes run.
const RESTART_MS: u64 = 200;
/// Time for which a leader is down while all disks are slow.
const RESTART_WITH_SLOW_DISKS_US: u64 = 3_000_000;
/// New writes must be acknowledged within this time after the faults ended.
const PROGRESS_MS: u64 = 15_000;
const TIMEOUT_US: u64 = 700_000;

#[derive(Debug)]
enum Event {
    Step {
        node: NodeId,
        incarnation: u64,
    },
    Sync {
        node: NodeId,
        incarnation: u64,
    },
    Frame {
        from: NodeId,
        to: NodeId,
        bytes: Bytes,
    },
    Request(SentRequest),
    Response {
        request_id: RequestId,
        response: Option<Response>,
    },
    Client(usize),
    Cold {
        node: NodeId,
        incarnation: u64,
        read: ColdRead,
    },
    Base {
        node: NodeId,
        incarnation: u64,
        group: LogId,
    },
    Start {
        node: NodeId,
    },
    Fault,
    Retry {
        node: NodeId,
        incarnation: u64,
    },
    Maintain {
        node: NodeId,
        incarnation: u64,
    },
    /// The operator continues pending operations.
    Operate,
    /// A consumer reads.
    Read,
    /// A worker of the queue takes its next step.
    Work(usize),
    /// A node continues to compact.
    Compact(NodeId),
    /// A consumer of the compacted group reads.
    ReadTable,
}

#[derive(Debug)]
pub struct World {
    plan: Plan,
    rng: Rng,
    time_us: u64,
    /// Pending events by time and number.
    events: BTreeMap<(u64, u64), Box<Event>>,
    events_sent: u64,
    nodes: BTreeMap<NodeId, Node>,
    groups: Vec<LogId>,
    clients: Clients,
    workers: Option<Workers>,
    table_reader: Option<TableReader>,
    /// Keys and values of the committed records of the compacted group.
    history: Vec<(u8, Option<u64>)>,
    pub oracle: Oracle,
    /// Disconnected pairs of nodes: sender and receiver.
    cut: BTreeSet<(NodeId, NodeId)>,
    are_faults_over: bool,
    /// The desired replicas of each group.
    desired: BTreeMap<LogId, BTreeSet<ReplicaId>>,
    incarnations: u64,
    /// Nodes that stay down at the end.
    stopped: BTreeSet<NodeId>,
    /// Old frames with sender and receiver.
    old_frames: Vec<(NodeId, NodeId, Bytes)>,
    /// The last durable index of removed replicas.
    removed: BTreeMap<(LogId, ReplicaId), u64>,
    /// All applied memberships by index.
    memberships: BTreeMap<(LogId, u64), Membership>,
    /// Digests of the states by applied index.
    digests: BTreeMap<(LogId, u64), u32>,
    seen: BTreeMap<(NodeId, LogId), Observation>,
    /// The last published status of each replica since each start of its node.
    published: BTreeMap<(NodeId, u64, LogId), ReplicaStatus>,
    /// The terms that each replica has sent.
    terms_shown: BTreeSet<(ReplicaId, LogId, u64)>,
    /// Number of checked acknowledgements.
    acks: u64,
    /// True if the hash of all events is compared with that of another run.
    is_traced: bool,
    trace: u64,
    pub tally: Tally,
}

fn group_id(n: u64) -> LogId {
    LogId(Uuid::from_u128(0x6000 + u128::from(n)))
}

impl World {
    pub fn new(seed: u64) -> Self {
        let plan = Plan::draw(seed);
        let mut rng = Rng::new(seed.wrapping_mul(31).wrapping_add(7));
        let groups: Vec<_> = (1..=plan.groups).map(group_id).collect();
        let clients = Clients::new(&plan, &groups, Rng::new(rng.next()));
        let workers = plan.has_queue.then(|| Workers::new(group_id(1), &mut rng));
        let nodes = (1..=plan.nodes).map(NodeId);
        let mut world = Self {
            nodes: nodes.map(|id| (id, Node::new(id, plan.is_prompt))).collect(),
            plan,
            rng,
            time_us: 0,
            events: BTreeMap::new(),
            events_sent: 0,
            groups,
            clients,
            workers,
            table_reader: None,
            history: Vec::new(),
            oracle: Oracle::default(),
            cut: BTreeSet::new(),
            are_faults_over: false,
            desired: BTreeMap::new(),
            incarnations: 1,
            stopped: BTreeSet::new(),
            old_frames: Vec::new(),
            removed: BTreeMap::new(),
            memberships: BTreeMap::new(),
            digests: BTreeMap::new(),
            seen: BTreeMap::new(),
            published: BTreeMap::new(),
            terms_shown: BTreeSet::new(),
            acks: 0,
            is_traced: seed.is_multiple_of(TWICE_EVERY),
            trace: 0,
            tally: Tally::default(),
        };
        if world.plan.are_disks_slow {
            // Otherwise, each leader would hand over to a node whose disk is as slow.
            let limit = Duration::from_micros(10 * SLOW_SYNC_US);
            world.nodes.values_mut().for_each(|node| node.slow_disk_timeout = limit);
        }
        world.create_groups();
        world
    }

    /// Starts all nodes and creates the groups, usually with three replicas.
    fn create_groups(&mut self) {
        let durability = self.plan.durability;
        let mut on: BTreeMap<NodeId, Vec<(LogId, ReplicaId, Membership)>> = BTreeMap::new();
        for (n, group) in self.groups.clone().into_iter().enumerate() {
            let count = match self.rng.below(10) {
                0 => 1,
                1..6 if self.plan.nodes == 5 => 5,
                _ => 3,
            };
            let nodes_of_group = (0..count).map(|k| NodeId((n as u64 + k) % self.plan.nodes + 1));
            let replicas: Vec<_> = nodes_of_group.map(|node| ReplicaId::new(node, 1)).collect();
            let members = Membership::of_voters(replicas.clone());
            for replica in &replicas {
                let part = (group, *replica, members.clone());
                on.entry(replica.node()).or_default().push(part);
            }
            self.desired.insert(group, replicas.into_iter().collect());
        }
        for (id, node) in &mut self.nodes {
            node.start(0, durability).unwrap();
            for (group, replica, members) in on.remove(id).unwrap_or_default() {
                node.add_replica(group, replica, Some(&members), durability).unwrap();
            }
        }
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.begin(id);
        }
        for n in 0..self.clients.all.len() {
            self.after(n as u64 * 500, Event::Client(n));
        }
        self.after(self.plan.fault_every_ms * 1000, Event::Fault);
        self.after(200_000, Event::Operate);
        if self.plan.has_compaction {
            self.after(100_000, Event::ReadTable);
            (1..=self.plan.nodes).for_each(|id| self.after(100_000, Event::Compact(NodeId(id))));
        } else {
            self.after(100_000, Event::Read);
        }
        if self.workers.is_some() {
            workers::start(self);
        }
    }

    fn after(&mut self, delay_us: u64, event: Event) {
        self.events_sent += 1;
        self.events.insert((self.time_us + delay_us, self.events_sent), Box::new(event));
    }

    /// Runs the simulation: first with faults, then without, then the final checks. Returns a hash
    /// of all events.
    pub fn run(&mut self) -> u64 {
        let faults_us = self.plan.faults_ms * 1000;
        let sync_us = self.plan.sync_us;
        self.run_until(faults_us, |_| false);
        self.end_faults();
        if let Some(leader) = self.leader_of(self.groups[0]).filter(|_| self.plan.are_disks_slow) {
            self.stop_node(leader, RESTART_WITH_SLOW_DISKS_US, false);
        }
        if self.plan.stops_minority {
            // All nodes must run first, to determine which ones can stay down.
            self.run_until(faults_us + RESTART_MS * 1000, |_| false);
            self.stop_minority();
        }
        let progress_us = faults_us + PROGRESS_MS * 1000;
        let has_progress = self.run_until(progress_us, |world| world.clients.are_finished());
        assert!(
            has_progress,
            "a write is not stored {PROGRESS_MS} ms after the faults ended\n{}",
            self.describe()
        );
        let mut progress = "slowest-progress-ms";
        if self.plan.are_disks_slow {
            progress = "slowest-progress-with-slow-disks-ms";
            self.plan.sync_us = sync_us;
        }
        self.tally.raise(progress, (self.time_us - faults_us) / 1000);
        let mut lag = u64::MAX;
        while !self.run_until(self.time_us + PROGRESS_MS * 1000, |world| world.queue_lag() == 0) {
            let left = self.queue_lag();
            assert!(left < lag, "the workers do not process {left} records\n{}", self.describe());
            lag = left;
        }
        let quiet_us = if self.workers.is_none() { faults_us } else { self.time_us };
        let mut limit_us = quiet_us + CONVERGENCE_MS * 1000;
        let mut is_done = self.run_until(limit_us, Self::has_converged);
        // Several logs may have to be copied one after the other. A new replica can only be created
        // on a node after the old one was removed, which may have to wait for another copy.
        let mut missing = u64::MAX;
        while !is_done && self.missing() < missing {
            missing = self.missing();
            limit_us += COPY_MS * 1000;
            is_done = self.run_until(limit_us, Self::has_converged);
        }
        assert!(
            is_done,
            "no convergence {} ms after the faults ended, {} entries are missing\n{}",
            (limit_us - faults_us) / 1000,
            self.missing(),
            self.describe()
        );
        self.tally.raise("slowest-convergence-ms", (self.time_us - faults_us) / 1000);
        self.check();
        self.tally.add("simulated-ms", self.time_us / 1000);
        self.trace
    }

    /// Returns the next event until `end_us`, and sets the time to its time.
    fn next_event(&mut self, end_us: u64) -> Option<Event> {
        let next = self.events.first_entry().filter(|next| next.key().0 <= end_us)?;
        self.time_us = next.key().0;
        Some(*next.remove())
    }

    fn run_until(&mut self, end_us: u64, is_done: impl Fn(&Self) -> bool) -> bool {
        let mut next_check_us = self.time_us;
        while let Some(event) = self.next_event(end_us) {
            self.handle(event);
            if self.are_faults_over && self.time_us >= next_check_us {
                next_check_us = self.time_us + 50_000;
                if is_done(self) {
                    return true;
                }
            }
        }
        false
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Step { node, incarnation } => self.step(node, incarnation),
            Event::Sync { node, incarnation } => self.sync(node, incarnation),
            Event::Frame { from, to, bytes } => self.deliver(from, to, &bytes),
            Event::Request(request) => self.request(request),
            Event::Response { request_id, response } => {
                self.trace_event(request_id.0 << 1 | u64::from(response.is_some()));
                if Self::is_of_worker(request_id) {
                    return self.handle_worker_response(request_id, response.as_ref());
                }
                let nodes = self.plan.nodes;
                self.clients.handle_response(request_id, response, nodes);
            }
            Event::Client(n) => self.client(n),
            Event::Cold { node, incarnation, read } => {
                if let Some(running) = self.running(node, incarnation) {
                    running.read_cold(&read);
                    self.tally.add("cold-catch-up", 1);
                    self.wake(node, 0);
                }
            }
            Event::Base { node, incarnation, group } => {
                if let Some(running) = self.running(node, incarnation) {
                    running.read_base(group);
                    self.tally.add("snapshot-read", 1);
                    self.wake(node, 0);
                }
            }
            Event::Start { node } => self.start(node),
            Event::Fault => self.fault(),
            Event::Retry { node, incarnation } => self.retry(node, incarnation),
            Event::Maintain { node, incarnation } => self.run_maintenance(node, incarnation),
            Event::Operate => self.operate(),
            Event::Read => self.read(),
            Event::Work(n) => self.work(n),
            Event::Compact(node) => self.compact(node),
            Event::ReadTable => self.read_slowly(),
        }
    }

    fn running(&mut self, node: NodeId, incarnation: u64) -> Option<&mut super::node::RunningNode> {
        let node = self.nodes.get_mut(&node)?;
        if node.incarnation == incarnation { node.running.as_mut() } else { None }
    }

    fn trace_event(&mut self, what: u64) {
        self.trace = mix(self.trace ^ mix(what) ^ self.time_us.rotate_left(32));
    }

    /// Schedules the events of a started node.
    fn begin(&mut self, id: NodeId) {
        let incarnation = self.nodes[&id].incarnation;
        self.after(100_000, Event::Maintain { node: id, incarnation });
        self.wake(id, 0);
    }

    /// Schedules the next step of a node.
    fn wake(&mut self, id: NodeId, delay_us: u64) {
        let time_us = self.time_us;
        let node = self.nodes.get_mut(&id).expect("the node exists");
        let incarnation = node.incarnation;
        let pause = node.paused_until_us.saturating_sub(time_us);
        let delay_us = delay_us.max(pause) + 20;
        if node.schedule_step(time_us + delay_us) {
            self.after(delay_us, Event::Step { node: id, incarnation });
        }
    }

    fn step(&mut self, id: NodeId, incarnation: u64) {
        let time_us = self.time_us;
        let node = self.nodes.get_mut(&id).expect("the node exists");
        let is_paused = node.paused_until_us > time_us;
        let now = node.now(time_us);
        let Some(running) = &mut node.running else { return };
        if node.incarnation != incarnation || !running.take_step(time_us) {
            return;
        }
        if is_paused {
            return self.wake(id, 0);
        }
        let inputs = running.inputs.len() as u64;
        self.trace_event(id.0 << 32 | inputs);
        let running = self.running(id, incarnation).expect("the node runs");
        match running.step(now) {
            Ok(out) => self.process_output(id, out),
            Err(error) => return self.fail_stop(id, &error),
        }
        let node = self.nodes.get_mut(&id).expect("the node exists");
        let slow = node.slow_until_us > time_us;
        let Some(running) = &mut node.running else { return };
        let next_us = (running.shard.next_tick_ms() * 1000).saturating_sub(time_us);
        let has_inputs = !running.inputs.is_empty();
        let is_retry_due = running.is_full() && !std::mem::replace(&mut running.is_retry_due, true);
        let sync_due = !std::mem::replace(&mut running.is_sync_due, true);
        self.wake(id, if has_inputs { 0 } else { next_us });
        if sync_due {
            let sync_us = self.rng.between(50, self.plan.sync_us) * if slow { 100 } else { 1 };
            self.after(sync_us, Event::Sync { node: id, incarnation });
        }
        if is_retry_due {
            self.tally.add("append-stalled-by-full-disk", 1);
            self.after(50_000, Event::Retry { node: id, incarnation });
        }
    }

    fn sync(&mut self, id: NodeId, incarnation: u64) {
        let Some(running) = self.running(id, incarnation) else { return };
        running.is_sync_due = false;
        let synced = running.sync();
        let is_idle = running.inputs.is_empty() && !self.plan.steps_when_idle;
        self.trace_event(id.0 << 40 | incarnation);
        match synced {
            Ok(()) if is_idle => {}
            Ok(()) => self.wake(id, 0),
            Err(error) => self.fail_stop(id, &error),
        }
    }

    fn run_maintenance(&mut self, id: NodeId, incarnation: u64) {
        let Some(running) = self.running(id, incarnation) else { return };
        match running.run_maintenance() {
            Ok(moved) => self.check_starts(id, "log-shortened", moved),
            Err(error) => return self.fail_stop(id, &error),
        }
        self.after(100_000, Event::Maintain { node: id, incarnation });
        self.wake(id, 0);
    }

    fn retry(&mut self, id: NodeId, incarnation: u64) {
        let time_us = self.time_us;
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.free_space(time_us);
        let Some(running) = self.running(id, incarnation) else { return };
        running.is_retry_due = false;
        let was_full = running.is_full();
        let retried = running.retry();
        let is_resumed = was_full && !running.is_full();
        self.tally.add("append-stalled-and-resumed", u64::from(is_resumed));
        match retried {
            Ok(()) => self.wake(id, 0),
            Err(error) => self.fail_stop(id, &error),
        }
    }

    /// Stops the process after a failed write or sync.
    fn fail_stop(&mut self, id: NodeId, error: &storage::Error) {
        use storage::Error::{Corrupt, Failed, Io, NoSpace};
        let is_damage = matches!(error, Corrupt(_)) && self.plan.damages();
        let is_expected = is_damage || matches!(error, Io { .. } | Failed { .. } | NoSpace { .. });
        assert!(is_expected, "node {id} failed with {error}");
        self.tally.add("sync-failed", u64::from(matches!(error, Io { .. } | Failed { .. })));
        self.tally.add("fail-stop", 1);
        self.nodes.get_mut(&id).expect("the node exists").crash();
        let down_us = self.rng.between(10, 500) * 1000;
        self.after(down_us, Event::Start { node: id });
    }

    fn start(&mut self, id: NodeId) {
        let time_us = self.time_us;
        let durability = self.plan.durability;
        let node = self.nodes.get_mut(&id).expect("the node exists");
        if node.running.is_some() || self.stopped.contains(&id) {
            return;
        }
        node.free_space(time_us);
        match node.start(time_us, durability) {
            Ok(()) => self.begin(id),
            Err(error) => self.fail_stop(id, &error),
        }
    }

    /// Processes the output of a step.
    fn process_output(&mut self, id: NodeId, mut out: Outputs<quipu_engine::partition::Replica>) {
        let durability = self.plan.durability;
        for published in &out.published {
            self.trace_event(published.committed_index ^ published.term << 32);
            let node = &self.nodes[&id];
            self.oracle.observe(node, published, durability);
            self.published.insert((id, node.incarnation, published.group), *published);
        }
        for (group, fault) in std::mem::take(&mut out.effects.faults) {
            self.rewind(id, group, &fault);
        }
        if self.nodes[&id].running.is_none() {
            return;
        }
        for (reason, count) in &out.dropped {
            self.tally.add(dropped_name(*reason), *count);
        }
        for (to, priority, frame) in out.take_frames(CLUSTER, id) {
            self.send(id, to, priority, &frame);
        }
        for (request_id, response) in std::mem::take(&mut out.responses) {
            if self.is_traced {
                let text = format!("{response:?}");
                self.trace_event(u64::from(crc32fast::hash(text.as_bytes())));
            }
            self.check_durable(id, request_id, &response);
            let delay_us = self.rng.between(50, self.plan.delay_us + 50);
            self.after(delay_us, Event::Response { request_id, response: Some(response) });
        }
        let incarnation = self.nodes[&id].incarnation;
        for read in std::mem::take(&mut out.effects.cold_reads) {
            let delay_us = self.rng.between(20, 3_000);
            self.after(delay_us, Event::Cold { node: id, incarnation, read });
        }
        for group in std::mem::take(&mut out.effects.bases) {
            let delay_us = self.rng.between(20, 3_000);
            self.after(delay_us, Event::Base { node: id, incarnation, group });
        }
        self.check_node(id);
    }

    fn client(&mut self, n: usize) {
        if let Some(request) = self.clients.act(n) {
            let request_id = request.request_id;
            let delay_us = self.rng.between(30, self.plan.delay_us + 30);
            self.after(delay_us, Event::Request(request));
            self.after(TIMEOUT_US, Event::Response { request_id, response: None });
        }
        let think_us = self.rng.between(1, self.plan.think_ms * 2) * 1000;
        if !self.clients.is_finished(n) {
            self.after(think_us, Event::Client(n));
        }
    }

    fn request(&mut self, request: SentRequest) {
        let SentRequest { request_id, to, group, request } = request;
        if let Some(running) = &mut self.nodes.get_mut(&to).expect("the node exists").running {
            running.inputs.push(Input::Request { group, request_id, request });
            self.wake(to, 0);
        }
    }
}
