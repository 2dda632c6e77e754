//! Nodes with simulated disks that tests run step by step.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quipu_engine::partition::{Acks, Replica, Request, Response};
use quipu_engine::raft::{
    Clock, Config, Disk, Durability, Frame, FrameHeader, Input, Membership, MessageKind, OpenError,
    Operation, Outputs, RequestId, Role, Shard, read_base, read_cold, read_for_repair,
};
use quipu_engine::storage::{self, Access, DataDir, Entry, Kind, Syncer};
use quipu_engine_testing::sim_fs::SimFs;
use quipu_protocol::types::{ClusterId, LogId, NodeId, ReplicaId};
use uuid::Uuid;

pub const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0xC1));
pub const GROUP: LogId = LogId(Uuid::from_u128(0x6001));
/// The time between two steps.
const STEP_MS: u64 = 10;

type Rounds = Arc<Mutex<Vec<Result<Vec<u64>, storage::Error>>>>;

pub fn config() -> Config {
    Config {
        election_timeout: Duration::from_millis(200),
        heartbeat_interval: Duration::from_millis(40),
        tick_slices: 2,
        slice_groups_min: 1,
        ..small()
    }
}

fn small() -> Config {
    Config {
        message_bytes_max: 4096,
        inflight_messages_max: 8,
        in_flight_bytes_max: 32 * 1024,
        entry_cache_bytes: 3000,
        ..Config::default()
    }
}

pub fn open_dir(fs: &SimFs) -> Arc<DataDir> {
    let fs = Arc::new(fs.clone());
    // Scripts damage the entries in segments. A replay of the redo log would repair them.
    let config = storage::Config { redo_file_bytes: 0, ..storage::Config::tiny() };
    Arc::new(DataDir::open(fs, Path::new("/data"), config).unwrap())
}

pub fn replica(node: u64) -> ReplicaId {
    ReplicaId::new(NodeId(node), 1)
}

pub fn voters(count: u64) -> Membership {
    Membership::of_voters((1..=count).map(replica))
}

pub fn batch(payload: &'static [u8]) -> Entry {
    let payload = Bytes::from_static(payload);
    let crc = crc32fast::hash(&payload);
    Entry::new(Kind::Records, 0, 0, payload, crc).with_records(0, 1)
}

/// A running node.
pub struct Node {
    pub id: NodeId,
    replica: ReplicaId,
    pub fs: SimFs,
    pub shard: Shard<Replica>,
    pub disk: Disk,
    pub syncer: Syncer,
    pub rounds: Rounds,
    pub inputs: Vec<Input<Replica>>,
    pub responses: BTreeMap<RequestId, Response>,
    pub faults: Vec<quipu_engine::raft::Fault>,
    /// If true, nothing becomes durable.
    pub is_sync_paused: bool,
    /// The duration of a sync.
    pub sync_ms: u64,
    /// The end of the running sync.
    sync_end_ms: Option<u64>,
    /// The number of repairs that failed because no replica had the entries.
    pub unrepaired: usize,
}

impl Node {
    /// Opens a node with the content of its disk.
    pub fn open(id: u64, fs: &SimFs, now: Clock) -> Result<Self, OpenError> {
        Self::open_as(replica(id), fs, now)
    }

    /// Opens a node whose replicas have the id `replica`.
    pub fn open_as(replica: ReplicaId, fs: &SimFs, now: Clock) -> Result<Self, OpenError> {
        let fs = fs.clone();
        let dir = open_dir(&fs);
        let rounds = Rounds::default();
        let reports = rounds.clone();
        let syncer = dir.start_syncer(Box::new(move |round| {
            reports.lock().unwrap().push(round.map(<[u64]>::to_vec));
        }));
        let syncer = syncer.unwrap();
        let mut node = Self {
            id: replica.node(),
            replica,
            fs,
            shard: Shard::new(config(), replica.node().0, now),
            disk: Disk::new(dir.clone()),
            syncer,
            rounds,
            inputs: Vec::new(),
            responses: BTreeMap::new(),
            faults: Vec::new(),
            is_sync_paused: false,
            sync_ms: 0,
            sync_end_ms: None,
            unrepaired: 0,
        };
        for group in dir.logs()? {
            node.start(group)?;
        }
        Ok(node)
    }

    fn start(&mut self, group: LogId) -> Result<(), OpenError> {
        let opened = self.disk.open::<Replica>(group, self.replica, Durability::Fsync)?;
        self.inputs.push(opened.0.into_input());
        Ok(())
    }

    pub fn create(&mut self, members: Option<&Membership>) {
        self.disk.create::<Replica>(GROUP, members).unwrap();
        self.start(GROUP).unwrap();
    }

    pub fn group(&self) -> &quipu_engine::raft::Group {
        self.shard.group(GROUP).unwrap()
    }

    pub fn request(&mut self, request_id: u64, request: Request) {
        self.inputs.push(Input::Request {
            group: GROUP,
            request_id: RequestId(request_id),
            request,
        });
    }

    pub fn change(&mut self, operations: Vec<Operation>) {
        let term = self.group().term();
        self.inputs.push(Input::Change {
            group: GROUP,
            request_id: RequestId(1),
            term,
            operations,
        });
    }

    pub fn append(&mut self, request_id: u64, payload: &'static [u8]) {
        self.request(request_id, Request::Append { batch: batch(payload), acks: Acks::Quorum });
    }

    /// Processes all inputs and performs the resulting disk operations. Returns the messages to
    /// send.
    pub fn step(&mut self, now: Clock) -> storage::Result<Outputs<Replica>> {
        let mut out = Outputs::default();
        self.shard.step(now, &mut self.inputs, &mut out);
        let write_batches = std::mem::take(&mut out.effects.write_batches);
        self.disk.perform(&self.shard, write_batches, &self.syncer, &mut self.inputs)?;
        self.responses.extend(out.responses.drain(..));
        self.faults.extend(out.effects.faults.drain(..).map(|(_, fault)| fault));
        for read in std::mem::take(&mut out.effects.cold_reads) {
            let reader = self.disk.reader(read.group).unwrap();
            let entries = Some(read_cold(&reader, &read, Access::Blocking).unwrap_or_default());
            let group = read.group;
            let first_index = read.first_index;
            self.inputs.push(Input::Fetched { group, first_index, entries });
        }
        for group in std::mem::take(&mut out.effects.bases) {
            let base = read_base(&self.disk.reader(group).unwrap()).unwrap();
            self.inputs.push(Input::Base { group, base });
        }
        self.repair(&mut out)?;
        if !self.is_sync_paused {
            self.sync_slowly(now.monotonic_ms)?;
        }
        Ok(out)
    }

    /// Repairs corrupt logs, reads entries for other replicas and scans for corruption.
    fn repair(&mut self, out: &mut Outputs<Replica>) -> storage::Result<()> {
        for repair_read in std::mem::take(&mut out.effects.repair_reads) {
            let reader = self.disk.reader(repair_read.read.group).unwrap();
            self.inputs.push(read_for_repair(&reader, &repair_read));
        }
        for repair in std::mem::take(&mut out.effects.repairs) {
            self.inputs.extend(self.disk.repair(&repair)?);
        }
        self.unrepaired += out.effects.repair_failed.len();
        let (suspects, changed) = self.disk.scan_for_corruption();
        self.inputs.extend(changed);
        for (reader, suspect) in suspects {
            reader.verify_segment(suspect)?;
        }
        Ok(())
    }

    /// Reports a sync when it has taken its time, and begins the next one.
    fn sync_slowly(&mut self, now_ms: u64) -> storage::Result<()> {
        if self.sync_end_ms.is_none_or(|end_ms| end_ms <= now_ms) {
            self.report_syncs()?;
            self.sync_end_ms = self.syncer.run_round().then_some(now_ms + self.sync_ms);
        }
        if self.sync_ms == 0 { self.report_syncs() } else { Ok(()) }
    }

    fn report_syncs(&mut self) -> storage::Result<()> {
        for round in std::mem::take(&mut *self.rounds.lock().unwrap()) {
            self.inputs.extend(round?.into_iter().map(Input::Stored));
        }
        Ok(())
    }

    pub fn retry(&mut self) -> storage::Result<()> {
        self.disk.retry(&self.shard, &self.syncer, &mut self.inputs)
    }

    /// Runs a round of retention.
    pub fn retain(&mut self) {
        if let Some(start) = self.disk.retain(&self.shard, GROUP, true).unwrap() {
            self.inputs.push(Input::StartAdvanced { group: GROUP, start });
        }
    }

    pub fn is_stalled(&self) -> bool {
        self.disk.stalled().next().is_some()
    }
}

/// Connected nodes. Messages arrive immediately.
pub struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    /// Nodes without a connection.
    pub isolated: BTreeSet<u64>,
    /// Nodes whose messages are lost.
    pub muted: BTreeSet<u64>,
    /// Nodes that do not receive entries.
    pub without_entries: BTreeSet<u64>,
    /// Nodes that do not receive heartbeats and quiesce messages.
    pub without_heartbeats: BTreeSet<u64>,
    /// Nodes that do not run.
    pub paused: BTreeSet<u64>,
    pub time_ms: u64,
    requests: u64,
}

impl Cluster {
    pub fn new(count: u64) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            isolated: BTreeSet::new(),
            muted: BTreeSet::new(),
            without_entries: BTreeSet::new(),
            without_heartbeats: BTreeSet::new(),
            paused: BTreeSet::new(),
            time_ms: 1000,
            requests: 0,
        };
        for id in 1..=count {
            let mut node = Node::open(id, &SimFs::new(), cluster.now()).unwrap();
            node.create(Some(&voters(count)));
            node.step(cluster.now()).unwrap();
            cluster.nodes.insert(id, node);
        }
        cluster
    }

    pub fn now(&self) -> Clock {
        let wall_ms = 1_700_000_000_000 + self.time_ms.cast_signed();
        Clock { monotonic_ms: self.time_ms, wall_ms, is_agreed: true }
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Runs all nodes for a time.
    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.time_ms += STEP_MS;
            let now = self.now();
            let ids: Vec<_> = self.nodes.keys().copied().collect();
            for id in ids {
                if self.paused.contains(&id) {
                    continue;
                }
                let node = self.nodes.get_mut(&id).unwrap();
                let mut out = node.step(now).unwrap();
                for (to, _, frame) in out.take_frames(CLUSTER, NodeId(id)) {
                    self.deliver(id, to.0, &frame);
                }
            }
        }
    }

    fn deliver(&mut self, from: u64, to: u64, frame: &Frame) {
        let is_cut =
            [from, to].iter().any(|id| self.isolated.contains(id)) || self.muted.contains(&from);
        let Some(node) = self.nodes.get_mut(&to).filter(|_| !is_cut) else { return };
        let route = FrameHeader { cluster: CLUSTER, from: NodeId(from), to: NodeId(to) };
        let mut messages = Frame::decode(&route, frame.to_bytes()).unwrap();
        messages
            .retain(|message| message.entries.is_empty() || !self.without_entries.contains(&to));
        let is_heartbeat = |kind| matches!(kind, MessageKind::Heartbeat | MessageKind::Quiesce);
        messages.retain(|message| {
            !is_heartbeat(message.kind) || !self.without_heartbeats.contains(&to)
        });
        node.inputs.push(Input::Messages(messages));
    }

    /// Returns the leader with the highest term if it accepts proposals.
    pub fn leader(&self) -> Option<u64> {
        let leads = |node: &&Node| node.group().role() == Role::Leader;
        let leader = self.nodes.values().filter(leads).max_by_key(|node| node.group().term());
        leader.filter(|node| node.group().is_writable()).map(|node| node.id.0)
    }

    /// Waits for a leader that is connected.
    pub fn await_leader(&mut self) -> u64 {
        for _ in 0..1000 {
            if let Some(id) =
                self.leader().filter(|id| !self.isolated.contains(id) && !self.muted.contains(id))
            {
                return id;
            }
            self.run(STEP_MS);
        }
        panic!("there is no leader");
    }

    /// Appends a record through the leader and waits for the acknowledgement. Returns its offset.
    pub fn put(&mut self, payload: &'static [u8]) -> u64 {
        for _ in 0..20 {
            let leader = self.await_leader();
            self.requests += 1;
            let request_id = 1_000_000 + self.requests;
            self.node(leader).append(request_id, payload);
            let sync_ms = self.node(leader).sync_ms;
            self.run(300 + 4 * sync_ms);
            let response = self.node(leader).responses.get(&RequestId(request_id)).cloned();
            if let Some(Response::Appended { base_offset, .. }) = response {
                return base_offset;
            }
        }
        panic!("no append was acknowledged");
    }

    /// Replaces a node with a new one that uses the disk `fs`.
    pub fn restart(&mut self, id: u64, fs: &SimFs) -> Result<(), OpenError> {
        self.nodes.remove(&id);
        let mut node = Node::open(id, fs, self.now())?;
        node.step(self.now())?;
        self.nodes.insert(id, node);
        Ok(())
    }

    /// Checks that all replicas converge to the same entries and state.
    pub fn assert_converged(&mut self) {
        self.run(4000);
        let of = |node: &Node| {
            let group = node.group();
            let state = node.shard.machine(GROUP).unwrap().state().digest();
            (group.committed(), group.last_index(), state, node.disk.log(GROUP).unwrap().tip())
        };
        let first = of(self.nodes.values().next().unwrap());
        for node in self.nodes.values() {
            assert_eq!(of(node), first, "node {} differs", node.id);
        }
    }
}

/// Returns the other two of three nodes.
pub fn others(id: u64) -> [u64; 2] {
    [[2, 3], [1, 3], [1, 2]][id as usize - 1]
}
