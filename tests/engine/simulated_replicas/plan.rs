//! The random parameters of a simulation: cluster size and quality of network, disks and clocks.

use quipu_engine::raft::Durability;
use quipu_engine_testing::Rng;

/// Longest duration of a sync of a slow disk, in microseconds.
pub const SLOW_SYNC_US: u64 = 300_000;

/// From this seed on, simulations have a queue.
pub const QUEUE_SEEDS: u64 = 1 << 41;

/// From this seed on, simulations compact their only group instead.
pub const COMPACTION_SEEDS: u64 = 1 << 43;

/// The parameters of a simulation. Each seed has a different mix of faults.
#[derive(Debug, Clone)]
pub struct Plan {
    pub nodes: u64,
    pub groups: u64,
    pub durability: Durability,
    /// Duration of the faults, in milliseconds.
    pub faults_ms: u64,
    /// Lost and duplicated messages, per thousand.
    pub lost: u64,
    pub duplicated: u64,
    /// Frames with a flipped bit, per thousand.
    pub damaged: u64,
    /// Frames that are accompanied by an invalid or misleading frame, per thousand.
    pub hostile: u64,
    /// Longest normal delay of a message, in microseconds. One in fifty messages takes twenty times
    /// as long.
    pub delay_us: u64,
    /// Longest normal duration of a sync, in microseconds.
    pub sync_us: u64,
    /// Mean time between two faults, in milliseconds.
    pub fault_every_ms: u64,
    /// The relative frequency of each fault.
    pub weights: Vec<(FaultKind, u64)>,
    pub clients: u64,
    /// Mean time between two requests of a client, in milliseconds.
    pub think_ms: u64,
    pub payload_max: u64,
    /// Mean time between two reads, in milliseconds.
    pub read_every_ms: u64,
    pub retention_bytes: Option<u64>,
    /// True if a minority of the nodes stays down at the end.
    pub stops_minority: bool,
    /// Longest duration of most faults, in milliseconds.
    pub fault_ms_max: u64,
    /// True if workers process the records of the first group.
    pub has_queue: bool,
    /// True if records have keys, and the group is compacted.
    pub has_compaction: bool,
    /// Mean time between two steps of compaction on a node, in milliseconds.
    pub compact_every_ms: u64,
    /// Steps of compaction in which the power fails, per thousand.
    pub compaction_cuts: u64,
    /// `delete.retention.ms`.
    pub delete_retention_ms: u64,
    /// See `Node::is_prompt`.
    pub is_prompt: bool,
    /// True if a node steps after each sync round, even without inputs. That takes most of the time
    /// of a simulation.
    pub steps_when_idle: bool,
    /// True if all disks are slow after the faults, and a leader ends. A vote then takes longer
    /// than the election timeout.
    pub are_disks_slow: bool,
}

/// A fault or an operation of the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    Crash,
    PowerCut,
    PowerCutOfAll,
    Partition,
    OneWayCut,
    Pause,
    SlowDisk,
    FullDisk,
    FailedSync,
    Wipe,
    Change,
    Transfer,
    Retention,
    Damage,
    DamageOfAll,
}

impl FaultKind {
    /// All faults but corruption, which few simulations have.
    const COMMON: [Self; 13] = [
        Self::Crash,
        Self::PowerCut,
        Self::PowerCutOfAll,
        Self::Partition,
        Self::OneWayCut,
        Self::Pause,
        Self::SlowDisk,
        Self::FullDisk,
        Self::FailedSync,
        Self::Wipe,
        Self::Change,
        Self::Transfer,
        Self::Retention,
    ];
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut weight = |fault: FaultKind| {
            let weight = match rng.below(3) {
                0 => 0,
                1 => rng.between(1, 4),
                _ => rng.between(4, 12),
            };
            (fault, weight)
        };
        let mut weights = FaultKind::COMMON.map(&mut weight);
        let is_durable = rng.chance(900) || seed >= QUEUE_SEEDS;
        let durability = if is_durable { Durability::Fsync } else { Durability::Memory };
        if durability == Durability::Memory {
            // If a quorum loses its memory during a membership change, only an operator can
            // determine the voters.
            let is_change = |kind| matches!(kind, FaultKind::Change | FaultKind::Wipe);
            weights = weights.map(|(m, weight)| (m, if is_change(m) { 0 } else { weight }));
        }
        let is_calm = rng.chance(250);
        let mut up_to = |max: u64| if is_calm { 0 } else { rng.below(max + 1) };
        let lost = up_to(150);
        let duplicated = up_to(150);
        let damaged = up_to(10);
        let hostile = if rng.chance(500) { rng.between(1, 30) } else { 0 };
        let mut plan = Self {
            nodes: if rng.chance(300) { 5 } else { 3 },
            groups: rng.between(1, 4),
            durability,
            faults_ms: rng.between(4_000, 12_000),
            lost,
            duplicated,
            damaged,
            hostile,
            delay_us: *rng.pick(&[300, 2_000, 20_000]).expect("a choice"),
            sync_us: *rng.pick(&[500, 3_000, 60_000]).expect("a choice"),
            fault_every_ms: rng.between(150, 1_200),
            weights: weights.into(),
            clients: rng.between(2, 6),
            think_ms: rng.between(5, 60),
            payload_max: *rng.pick(&[40, 400, 3_000]).expect("a choice"),
            read_every_ms: rng.between(5, 60),
            retention_bytes: rng.chance(500).then(|| rng.between(8, 40) * 1024),
            stops_minority: rng.chance(350),
            fault_ms_max: 2_000,
            has_queue: (QUEUE_SEEDS..COMPACTION_SEEDS).contains(&seed),
            has_compaction: seed >= COMPACTION_SEEDS,
            compact_every_ms: 0,
            compaction_cuts: 0,
            delete_retention_ms: 0,
            is_prompt: seed % 16 == 15,
            steps_when_idle: !(QUEUE_SEEDS..COMPACTION_SEEDS).contains(&seed),
            are_disks_slow: seed % 16 == 14 && seed < QUEUE_SEEDS,
        };
        // A leader ends then, and the others are needed.
        plan.stops_minority &= !plan.are_disks_slow;
        if rng.chance(120) {
            plan.add_storm(&mut rng);
        }
        plan.add_damage(&mut rng);
        if plan.has_queue {
            // Only the first group has a queue, and its workers must keep up with the clients.
            (plan.groups, plan.clients, plan.think_ms) = (1, 2, 60);
            plan.faults_ms /= 2;
        }
        if plan.has_compaction {
            plan.add_compaction(&mut rng);
        }
        plan
    }

    fn add_compaction(&mut self, rng: &mut Rng) {
        // The checks need all records.
        (self.groups, self.clients, self.retention_bytes) = (1, 4, None);
        self.faults_ms /= 2;
        self.payload_max = self.payload_max.clamp(100, 600);
        self.compact_every_ms = rng.between(10, 50);
        self.compaction_cuts = *rng.pick(&[0, 10, 50]).expect("a choice");
        self.delete_retention_ms = *rng.pick(&[0, 0, 300, 2_000]).expect("a choice");
    }

    /// Adds corruption to some simulations, and much of it to a few.
    fn add_damage(&mut self, rng: &mut Rng) {
        let is_enabled = rng.chance(400) && self.durability == Durability::Fsync;
        let weight_max = if rng.chance(300) { 30 } else { 6 };
        let weight = rng.between(1, weight_max);
        let of_all = rng.between(0, 2);
        if is_enabled {
            self.weights.extend([(FaultKind::Damage, weight), (FaultKind::DamageOfAll, of_all)]);
        }
    }

    /// Returns whether disks can become corrupt in this simulation.
    pub fn damages(&self) -> bool {
        self.weights.iter().any(|(kind, _)| *kind == FaultKind::Damage)
    }

    /// Simulates power failures and elections in such quick succession that disks hardly keep up.
    /// This reveals messages that were sent too early.
    fn add_storm(&mut self, rng: &mut Rng) {
        self.fault_every_ms = rng.between(20, 120);
        self.fault_ms_max = 150;
        self.sync_us = 60_000;
        self.faults_ms = 4_000;
        for (fault, weight) in &mut self.weights {
            *weight = match fault {
                FaultKind::PowerCut => 12,
                FaultKind::Crash | FaultKind::Transfer => 4,
                FaultKind::PowerCutOfAll | FaultKind::SlowDisk => 2,
                FaultKind::Change => (*weight).min(2),
                _ => 0,
            };
        }
    }

    pub fn draw_fault(&self, rng: &mut Rng) -> Option<FaultKind> {
        let total: u64 = self.weights.iter().map(|(_, weight)| weight).sum();
        if total == 0 {
            return None;
        }
        let mut at = rng.below(total);
        self.weights.iter().find_map(|(fault, weight)| {
            let is_selected = at < *weight;
            at = at.saturating_sub(*weight);
            is_selected.then_some(*fault)
        })
    }
}
