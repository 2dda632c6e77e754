//! Simulates clusters that copy a topic from each other and take it over.
//!
//! Each cluster has one node with one replica of each partition, and metadata that is never lost: the
//! other simulation covers replication. Links and hand-overs run the code of the servers. Each task can
//! act on old metadata, run twice at the same time, and send requests that arrive late or twice.

mod clients;
mod links;
mod operators;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use quipu::cluster::State;
use quipu::cluster::command::{
    Command, CommandKind, CreateTopic, HandOver, Id, Node as NodeEntry, Placement, RegisterNode,
    Topic, TopicConfig,
};
use quipu::partition::{Replica, Request, Response};
use quipu::raft::{Durability, Input, Membership, RequestId, Role};
use quipu::storage::LogReader;
use quipu::types::{LogId, NodeId, ReplicaId};
use quipu_testing::rng::{Rng, mix};

use self::clients::Client;
use crate::node::Node;
use crate::tally::Tally;

const TOPIC: &str = "orders";
const PARTITIONS: u32 = 2;
/// Time in which all clusters must agree after the faults ended.
const SETTLE_MS: u64 = 120_000;
/// Number of old states of the metadata that tasks can use.
const OLD_STATES: usize = 4;

type Action = Box<dyn FnOnce(&mut World)>;
type Reply = Box<dyn FnOnce(&mut World, Response)>;

/// The properties of a run.
#[derive(Debug, Clone)]
struct Plan {
    clusters: usize,
    /// True if each cluster has links to all others.
    is_meshed: bool,
    /// Time in which there are faults and hand-overs.
    faults_ms: u64,
    /// True if an operator also takes over without the other cluster.
    has_forced: bool,
    fault_every_ms: u64,
    delay_us: u64,
    /// Probability that a request is sent again much later, in thousandths.
    repeated: u64,
    /// See `Node::is_prompt`.
    is_prompt: bool,
}

impl Plan {
    fn draw(seed: u64) -> Self {
        let mut rng = Rng::new(seed.wrapping_mul(17).wrapping_add(3));
        Self {
            clusters: if rng.chance(250) { 3 } else { 2 },
            is_meshed: rng.chance(500),
            faults_ms: rng.between(3_000, 20_000),
            has_forced: rng.chance(400),
            fault_every_ms: rng.between(300, 8_000),
            delay_us: *rng.pick(&[200, 5_000, 100_000]).expect("the list has items"),
            repeated: *rng.pick(&[0, 20, 200]).expect("the list has items"),
            is_prompt: seed % 16 == 15,
        }
    }
}

/// A cluster.
struct Cluster {
    id: Id,
    node: Node,
    /// The latest states of the metadata, the newest last.
    states: Vec<Arc<State>>,
    /// True if it cannot reach other clusters.
    is_isolated: bool,
    /// The times at which hand-overs started.
    started: HashMap<HandOver, u64>,
    /// The topics and tokens of seals, with the times at which they were found.
    sealed: HashMap<(Id, Id), u64>,
    /// The number of clusters that have not said since the start of this one whether they own the topic.
    unchecked: Option<usize>,
}

impl Cluster {
    fn state(&self) -> &Arc<State> {
        self.states.last().expect("there is a state")
    }

    fn is_running(&self) -> bool {
        self.node.running.is_some()
    }

    fn topic(&self) -> Option<&Topic> {
        self.state().topic_named(TOPIC)
    }

    /// Returns the log of a partition with its committed index, if the node leads it.
    fn led(&self, log: LogId) -> Option<(LogReader, u64, &Replica)> {
        let running = self.node.running.as_ref()?;
        let group = running.shard.group(log)?;
        if group.role() != Role::Leader || !group.is_writable() {
            return None;
        }
        let reader = running.disk.reader(log)?;
        let last_index = group.committed().min(reader.last_index());
        Some((reader, last_index, running.shard.machine(log)?))
    }
}

struct World {
    plan: Plan,
    rng: Rng,
    time_us: u64,
    /// Pending actions by time and number.
    actions: BTreeMap<(u64, u64), Action>,
    last_number: u64,
    clusters: Vec<Cluster>,
    clients: Vec<Client>,
    /// The possible offsets of the consumer group by partition.
    offsets: BTreeMap<u32, BTreeSet<u64>>,
    /// The functions that wait for responses, with the cluster of the request.
    replies: BTreeMap<RequestId, (usize, Reply)>,
    last_request: u64,
    are_faults_over: bool,
    /// Partitions that the origin regards as diverged, with the time since when it does.
    diverged: BTreeMap<(usize, u32), u64>,
    /// The owners that can reach each other, and the time since when they do.
    several_owners_since: Option<(Vec<usize>, u64)>,
    /// The time since when no cluster accepts records.
    no_owner_since: Option<u64>,
    trace: u64,
    tally: Tally,
}

/// Runs a seed. Returns the counters and a hash of all events.
pub fn run(seed: u64) -> (Tally, u64) {
    let mut world = World::new(seed);
    world.run();
    (world.tally, world.trace)
}

/// Describes the properties of a seed.
pub fn describe(seed: u64) -> String {
    format!("{:?}", Plan::draw(seed))
}

impl World {
    fn new(seed: u64) -> Self {
        let plan = Plan::draw(seed);
        let mut rng = Rng::new(seed.wrapping_mul(31).wrapping_add(7));
        let clusters =
            (0..plan.clusters).map(|n| new_cluster(n, plan.is_prompt, &mut rng)).collect();
        let mut world = Self {
            plan,
            rng,
            time_us: 0,
            actions: BTreeMap::new(),
            last_number: 0,
            clusters,
            clients: Vec::new(),
            offsets: BTreeMap::new(),
            replies: BTreeMap::new(),
            last_request: 0,
            are_faults_over: false,
            diverged: BTreeMap::new(),
            several_owners_since: None,
            no_owner_since: None,
            trace: 0,
            tally: Tally::default(),
        };
        let create = CreateTopic {
            id: new_id(&mut world.rng),
            name: TOPIC.to_owned(),
            config: TopicConfig::default(),
            partitions: placements(),
            ..CreateTopic::default()
        };
        world.apply(0, CommandKind::CreateTopic(create));
        world.apply(0, CommandKind::CreateGroup(clients::create_group()));
        for n in 0..world.clusters.len() {
            world.clusters[n].node.start(0, Durability::Fsync).unwrap();
            world.create_links(n);
            world.start_tasks(n);
        }
        world.start_clients();
        (0..PARTITIONS).for_each(|partition| world.reset_offset(partition));
        world.after(1_000_000, Self::fault);
        world.after(2_000_000, Self::operate);
        world.check_number_of_owners();
        world
    }

    fn run(&mut self) {
        let faults_us = self.plan.faults_ms * 1_000;
        self.run_until(faults_us, |_| false);
        self.are_faults_over = true;
        for n in 0..self.clusters.len() {
            self.clusters[n].is_isolated = false;
            self.start(n);
            self.create_links(n);
        }
        let is_settled = self.run_until(faults_us + SETTLE_MS * 1_000, Self::is_settled);
        assert!(is_settled, "the clusters do not agree\n{}", self.describe());
        self.tally.raise("slowest-settling-ms", (self.time_us - faults_us) / 1_000);
        self.tally.add("simulated-ms", self.time_us / 1_000);
        self.check();
    }

    fn run_until(&mut self, end_us: u64, is_done: impl Fn(&Self) -> bool) -> bool {
        let mut next_check_us = self.time_us;
        while let Some(entry) = self.actions.first_entry().filter(|entry| entry.key().0 <= end_us) {
            let ((time_us, number), action) = entry.remove_entry();
            self.time_us = time_us;
            self.trace = mix(self.trace ^ number ^ time_us.rotate_left(32));
            action(self);
            if self.are_faults_over && self.time_us >= next_check_us {
                next_check_us = self.time_us + 50_000;
                if is_done(self) {
                    return true;
                }
            }
        }
        false
    }

    fn after(&mut self, delay_us: u64, action: impl FnOnce(&mut Self) + 'static) {
        self.last_number += 1;
        self.actions.insert((self.time_us + delay_us, self.last_number), Box::new(action));
    }

    /// Returns a random delay with the given mean.
    fn delay(&mut self, mean_us: u64) -> u64 {
        self.rng.between(1, 2 * mean_us)
    }

    /// Returns one of the latest states of a cluster's metadata, usually the newest one.
    fn known_state(&mut self, n: usize) -> Arc<State> {
        let is_old = !self.are_faults_over && self.rng.chance(200);
        let states = &self.clusters[n].states;
        let found = if is_old { self.rng.pick(states) } else { states.last() };
        found.expect("there is a state").clone()
    }

    /// Executes a command on the metadata of a cluster. Returns true if it was accepted.
    fn apply(&mut self, n: usize, command: CommandKind) -> bool {
        let cluster = &mut self.clusters[n];
        let mut state = State::clone(cluster.state());
        let index = state.applied_index() + 1;
        let time_ms = (self.time_us / 1_000).cast_signed();
        let result = state.apply(index, time_ms, &Command::from(command));
        cluster.states.push(Arc::new(state));
        if cluster.states.len() > OLD_STATES {
            cluster.states.remove(0);
        }
        result.expect("the command is known").is_ok()
    }

    /// Sends a request to a partition. The response is [`Response::Unknown`] if the node stops.
    fn request(
        &mut self,
        n: usize,
        log: LogId,
        request: Request,
        reply: impl FnOnce(&mut Self, Response) + 'static,
    ) {
        self.last_request += 1;
        let request_id = RequestId(self.last_request);
        self.replies.insert(request_id, (n, Box::new(reply)));
        let delay_us = self.delay(100);
        self.after(delay_us, move |world| world.submit(n, log, request_id, request));
    }

    /// Sends a request. It can arrive again much later.
    fn request_repeatedly(
        &mut self,
        n: usize,
        log: LogId,
        request: Request,
        reply: impl FnOnce(&mut Self, Response) + 'static,
    ) {
        if self.rng.chance(self.plan.repeated) && !self.are_faults_over {
            let copy = request.clone();
            let delay_us = self.rng.between(1, 20_000_000);
            self.after(delay_us, move |world| world.submit(n, log, RequestId(0), copy));
        }
        self.request(n, log, request, reply);
    }

    fn submit(&mut self, n: usize, log: LogId, request_id: RequestId, request: Request) {
        match &mut self.clusters[n].node.running {
            Some(running) => {
                running.inputs.push(Input::Request { group: log, request_id, request });
                self.wake(n, 0);
            }
            None => self.respond(request_id, Response::Unknown),
        }
    }

    fn respond(&mut self, request_id: RequestId, response: Response) {
        if let Some((_, reply)) = self.replies.remove(&request_id) {
            let delay_us = self.delay(100);
            self.after(delay_us, move |world| reply(world, response));
        }
    }

    /// Runs `action` in another cluster, unless the network between them is down. Nothing tells the
    /// sender if it runs.
    fn send(&mut self, from: usize, to: usize, action: impl FnOnce(&mut Self) + 'static) {
        let delay_us = self.delay(self.plan.delay_us);
        self.after(delay_us, move |world| {
            let is_up = |n: usize| world.clusters[n].is_running() && !world.clusters[n].is_isolated;
            if is_up(from) && is_up(to) {
                action(world);
            }
        });
    }

    /// Schedules the next step of a node.
    fn wake(&mut self, n: usize, delay_us: u64) {
        let node = &mut self.clusters[n].node;
        let incarnation = node.incarnation;
        let delay_us = delay_us + 20;
        if node.schedule_step(self.time_us + delay_us) {
            self.after(delay_us, move |world| world.step(n, incarnation));
        }
    }

    fn step(&mut self, n: usize, incarnation: u64) {
        let node = &mut self.clusters[n].node;
        let now = node.now(self.time_us);
        let Some(running) = node.running.as_mut().filter(|_| node.incarnation == incarnation)
        else {
            return;
        };
        if !running.take_step(self.time_us) {
            return;
        }
        let out = running.step(now).unwrap();
        let is_sync_due = !std::mem::replace(&mut running.is_sync_due, true);
        let has_inputs = !running.inputs.is_empty();
        let next_us = (running.shard.next_tick_ms() * 1_000).saturating_sub(self.time_us);
        for (request_id, response) in out.responses {
            self.respond(request_id, response);
        }
        self.wake(n, if has_inputs { 0 } else { next_us });
        if is_sync_due {
            let delay_us = self.delay(500);
            self.after(delay_us, move |world| world.sync(n, incarnation));
        }
    }

    fn sync(&mut self, n: usize, incarnation: u64) {
        let node = &mut self.clusters[n].node;
        if let Some(running) = node.running.as_mut().filter(|_| node.incarnation == incarnation) {
            running.is_sync_due = false;
            running.sync().unwrap();
            self.wake(n, 0);
        }
    }

    /// Injects a fault that ends after a random time.
    fn fault(&mut self) {
        if self.are_faults_over {
            return;
        }
        let n = self.rng.below(self.clusters.len() as u64) as usize;
        let length_us = self.rng.between(10_000, 15_000_000);
        match self.rng.below(4) {
            0 => {
                self.clusters[n].is_isolated = true;
                self.after(length_us, move |world| world.clusters[n].is_isolated = false);
            }
            1 => {
                let skew_ms = self.rng.below(7_200_000).cast_signed() - 3_600_000;
                self.clusters[n].node.skew_ms = skew_ms;
            }
            kind => {
                let node = &mut self.clusters[n].node;
                match kind {
                    2 => node.crash(),
                    _ => node.power_cut(&mut self.rng),
                }
                let of_node = self.replies.iter().filter(|(_, (at, _))| *at == n);
                let ids: Vec<_> = of_node.map(|(id, _)| *id).collect();
                for id in ids {
                    self.respond(id, Response::Unknown);
                }
                self.after(length_us / 4, move |world| world.start(n));
            }
        }
        let next_us = self.delay(self.plan.fault_every_ms * 1_000);
        self.after(next_us, Self::fault);
    }

    fn start(&mut self, n: usize) {
        let node = &mut self.clusters[n].node;
        if node.running.is_none() {
            node.start(self.time_us, Durability::Fsync).unwrap();
            self.wake(n, 0);
            self.check_owners(n);
        }
    }

    /// Creates the missing replicas of a cluster.
    fn create_replicas(&mut self, n: usize) {
        let cluster = &mut self.clusters[n];
        let Some(topic) = cluster.states.last().and_then(|state| state.topic_named(TOPIC)) else {
            return;
        };
        let replica = ReplicaId::new(NodeId(1), 1);
        for log in (0..PARTITIONS).map(|partition| topic.log_id(partition)) {
            if cluster.node.running.is_some() && !cluster.node.replicas.contains_key(&log) {
                let members = Membership::of_voters(vec![replica]);
                cluster.node.add_replica(log, replica, Some(&members), Durability::Fsync).unwrap();
            }
        }
        self.wake(n, 0);
    }

    fn describe(&self) -> String {
        let cluster = |cluster: &Cluster| {
            let topic = cluster.topic();
            let logs = (0..PARTITIONS).filter_map(|n| Some(topic?.log_id(n)));
            let machine = |log| {
                let (reader, last_index, replica) = cluster.led(log)?;
                let state = replica.state();
                let position = state.mirror().map(quipu::partition::Mirror::position);
                let end = reader.log_end_offset();
                Some(format!("{log}: {last_index} {end} {:?} {position:?}", state.role()))
            };
            let logs: Vec<_> = logs.map(machine).collect();
            let hand_overs = cluster.state().links().map(|link| (&link.name, &link.hand_overs));
            let hand_overs: Vec<_> = hand_overs.collect();
            format!("{:?}\n  {topic:?}\n  {hand_overs:?}\n  {logs:#?}\n", cluster.id)
        };
        let clusters: String = self.clusters.iter().map(cluster).collect();
        format!("{:?}\n{clusters}\n{:?}\n{:?}", self.plan, self.diverged, self.clients)
    }
}

fn new_id(rng: &mut Rng) -> Id {
    Id { high: rng.next(), low: rng.next() >> 32 << 32 }
}

fn placements() -> Vec<Placement> {
    vec![Placement { nodes: vec![1] }; PARTITIONS as usize]
}

fn new_cluster(n: usize, is_prompt: bool, rng: &mut Rng) -> Cluster {
    let node = NodeEntry {
        id: 1,
        directory: new_id(rng),
        address: format!("cluster-{n}"),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..NodeEntry::default()
    };
    let register = RegisterNode { node, is_initial: true, replaces: None };
    let mut state = State::starting_after(0);
    let command = Command::from(CommandKind::RegisterNode(register));
    state.apply(1, 0, &command).expect("the command is known").unwrap();
    Cluster {
        id: new_id(rng),
        node: Node::new(NodeId(1), is_prompt),
        states: vec![Arc::new(state)],
        is_isolated: false,
        started: HashMap::new(),
        sealed: HashMap::new(),
        unchecked: None,
    }
}
