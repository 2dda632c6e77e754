//! Chooses nodes for the replicas of new partitions, and for the replicas of removed nodes. Depends
//! only on the metadata.
//!
//! Rules, in order of priority:
//! * Replicas of a partition are on different nodes.
//! * They are in different racks if there are enough.
//! * All nodes have about the same number of replicas of each topic, and then of all topics.
//! * All nodes are the preferred leader about equally often, of each topic and then of all topics.
//!
//! `balance` moves replicas that break these rules.

use std::collections::{BTreeMap, BTreeSet};

use quipu_protocol::proto::internal::Resource;
use quipu_protocol::types::{NodeId, ReplicaId};

use super::command::{NodeState, Partition, Placement};
use super::state::State;

/// Number of replicas that a node can still take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaSlots {
    /// The number.
    pub free: u64,
    pub limited_by: Resource,
}

impl Default for ReplicaSlots {
    /// Returns the slots of a node without an announcement: unlimited.
    fn default() -> Self {
        Self { free: u64::MAX, limited_by: Resource::Unspecified }
    }
}

impl ReplicaSlots {
    fn error(self, node: u64) -> PlacementError {
        PlacementError::NodeFull { node, resource: self.limited_by }
    }
}

/// Free slots by node id. A missing node has unlimited slots.
pub type Slots = BTreeMap<u64, ReplicaSlots>;

/// Reason why there is no valid placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// There are fewer nodes than replicas of a partition.
    #[error(
        "too few nodes accept replicas: a partition needs {replicas}, and the cluster has {nodes}"
    )]
    TooFewNodes {
        /// Number of replicas of a partition.
        replicas: usize,
        /// Number of nodes that accept replicas.
        nodes: usize,
    },
    /// A node has no free slot, and no other node can take the replica.
    #[error("node {node} cannot take more replicas: {}", reason(*.resource))]
    NodeFull {
        node: u64,
        /// The exhausted resource.
        resource: Resource,
    },
}

fn reason(resource: Resource) -> &'static str {
    match resource {
        Resource::Unspecified => "it is full",
        Resource::OpenFiles => "raise its limit of open files (`ulimit -n`, LimitNOFILE)",
        Resource::Mappings => "raise its limit of memory mappings (sysctl vm.max_map_count)",
        Resource::Inodes => "the file system of its data directory has too few free inodes",
        Resource::DiskSpace => "its disk has less free space than storage.disk_free_limit",
    }
}

/// The number of replicas and of preferred leaders on each node, for a topic or for all topics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts(BTreeMap<u64, Count>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Count {
    pub(super) replicas: usize,
    pub(super) leaders: usize,
}

impl Counts {
    /// Counts the replicas that the partitions have after all current moves.
    pub fn of<'a>(partitions: impl IntoIterator<Item = &'a Partition>) -> Self {
        let mut counts = Self::default();
        partitions.into_iter().for_each(|partition| counts.add(&desired_nodes(partition)));
        counts
    }

    pub(super) fn on(&self, node: u64) -> Count {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// Adds a partition with replicas on these nodes, the preferred leader first.
    pub(super) fn add(&mut self, nodes: &[u64]) {
        for (n, node) in nodes.iter().enumerate() {
            let count = self.0.entry(*node).or_default();
            count.replicas += 1;
            count.leaders += usize::from(n == 0);
        }
    }

    /// Reverses [`Self::add`].
    pub(super) fn remove(&mut self, nodes: &[u64]) {
        for (n, node) in nodes.iter().enumerate() {
            let count = self.0.get_mut(node).expect("the partition was counted");
            count.replicas -= 1;
            count.leaders -= usize::from(n == 0);
            if count.replicas == 0 {
                self.0.remove(node);
            }
        }
    }
}

/// A node that accepts replicas.
#[derive(Debug, Clone)]
struct Receiver {
    rack: String,
    slots: ReplicaSlots,
}

/// The nodes that accept replicas, with the replicas of all topics.
#[derive(Debug, Clone)]
struct Loads {
    nodes: BTreeMap<u64, Receiver>,
    all: Counts,
}

impl Loads {
    fn of(state: &State, slots: &Slots) -> Self {
        let mut nodes = BTreeMap::new();
        for node in state.nodes() {
            if node.state() == NodeState::Removing {
                continue;
            }
            let slots = slots.get(&node.id).copied().unwrap_or_default();
            nodes.insert(node.id, Receiver { rack: node.rack.clone(), slots });
        }
        Self { nodes, all: state.topics.replicas().clone() }
    }

    /// Adds nodes to `chosen` until it has `replicas` elements. `topic` has the other partitions of
    /// the topic.
    fn choose(
        &mut self,
        topic: &Counts,
        chosen: &mut Vec<u64>,
        replicas: usize,
    ) -> Result<(), PlacementError> {
        while chosen.len() < replicas {
            let best = self.next(topic, chosen, replicas)?;
            self.nodes.get_mut(&best).expect("a chosen node accepts replicas").slots.free -= 1;
            chosen.push(best);
        }
        Ok(())
    }

    /// Returns the best node for another one of `replicas` replicas.
    fn next(&self, topic: &Counts, chosen: &[u64], replicas: usize) -> Result<u64, PlacementError> {
        if let Some(best) = self.best_beside(topic, chosen) {
            return Ok(best);
        }
        // Each node that is not chosen yet lacks a free slot.
        match self.nodes.iter().find(|(node, _)| !chosen.contains(node)) {
            Some((node, receiver)) => Err(receiver.slots.error(*node)),
            None => Err(PlacementError::TooFewNodes { replicas, nodes: self.nodes.len() }),
        }
    }

    /// Returns the best node with a free slot that is not in `chosen`.
    fn best_beside(&self, topic: &Counts, chosen: &[u64]) -> Option<u64> {
        let racks: Vec<_> = chosen.iter().filter_map(|node| self.rack(*node)).collect();
        let cost = |(node, receiver): &(&u64, &Receiver)| {
            let shares_rack = !receiver.rack.is_empty() && racks.contains(&receiver.rack.as_str());
            let here = topic.on(**node);
            let all = self.all.on(**node);
            (shares_rack, here.replicas, all.replicas, here.leaders, all.leaders, **node)
        };
        let is_free = |(node, receiver): &(&u64, &Receiver)| {
            receiver.slots.free > 0 && !chosen.contains(node)
        };
        self.nodes.iter().filter(is_free).min_by_key(cost).map(|(node, _)| *node)
    }

    fn rack(&self, node: u64) -> Option<&str> {
        self.nodes.get(&node).map(|receiver| receiver.rack.as_str())
    }
}

/// Chooses nodes for `partitions` new partitions with `replicas` replicas each. `existing` has the
/// partitions of the topic.
///
/// # Errors
/// [`PlacementError`].
pub fn place(
    state: &State,
    slots: &Slots,
    existing: &[Partition],
    partitions: usize,
    replicas: usize,
) -> Result<Vec<Placement>, PlacementError> {
    let mut loads = Loads::of(state, slots);
    let mut topic = Counts::of(existing);
    let mut placements = Vec::with_capacity(partitions);
    for _ in 0..partitions {
        let mut nodes = Vec::with_capacity(replicas);
        loads.choose(&topic, &mut nodes, replicas)?;
        nodes.sort_by_key(|node| (topic.on(*node).leaders, loads.all.on(*node).leaders, *node));
        topic.add(&nodes);
        loads.all.add(&nodes);
        placements.push(Placement { nodes });
    }
    Ok(placements)
}

/// Checks that the nodes have room for new partitions that a client has placed.
///
/// # Errors
/// [`PlacementError::NodeFull`].
pub fn check_slots(mut slots: Slots, placements: &[Placement]) -> Result<(), PlacementError> {
    for node in placements.iter().flat_map(|placement| &placement.nodes) {
        let slots = slots.entry(*node).or_default();
        slots.free = slots.free.checked_sub(1).ok_or(slots.error(*node))?;
    }
    Ok(())
}

/// Finds new nodes for the replicas on a node that leaves.
#[derive(Debug)]
pub struct Departure {
    leaving: u64,
    others: Loads,
}

impl Departure {
    pub fn new(state: &State, slots: &Slots, leaving: u64) -> Self {
        let mut others = Loads::of(state, slots);
        others.nodes.remove(&leaving);
        Self { leaving, others }
    }

    /// Returns the nodes of a partition after its replica on the node was moved. The other replicas
    /// stay. `topic` has the partitions of the topic.
    ///
    /// # Errors
    /// [`PlacementError`].
    pub fn nodes(&self, topic: &Counts, partition: &Partition) -> Result<Vec<u64>, PlacementError> {
        let mut nodes = desired_nodes(partition);
        let count = nodes.len();
        if let Some(place) = nodes.iter().position(|node| *node == self.leaving) {
            nodes.remove(place);
            nodes.insert(place, self.others.next(topic, &nodes, count)?);
            if place == 0 {
                // The node that leads the fewest partitions inherits the preferred leadership.
                nodes.sort_by_key(|node| {
                    (topic.on(*node).leaders, self.others.all.on(*node).leaders)
                });
            }
        }
        Ok(nodes)
    }
}

/// Returns the nodes of a partition that is recovered from the files on node `first`. Keeps the
/// number of replicas if there are enough nodes, and prefers nodes that had one. `dead` nodes are
/// only chosen if there is no other: they get their replicas when they return.
pub fn after_recovery(
    state: &State,
    slots: &Slots,
    partition: &Partition,
    first: u64,
    dead: &[u64],
) -> Vec<u64> {
    let mut loads = Loads::of(state, slots);
    let desired = desired_nodes(partition);
    let others =
        desired.iter().copied().filter(|node| *node != first && loads.nodes.contains_key(node));
    let (absent, present): (Vec<u64>, Vec<u64>) = others.partition(|node| dead.contains(node));
    loads.nodes.retain(|node, _| !dead.contains(node));
    let mut chosen: Vec<u64> = std::iter::once(first).chain(present).collect();
    #[expect(clippy::let_underscore_must_use, reason = "absent nodes fill the remaining places")]
    let _ = loads.choose(&Counts::default(), &mut chosen, desired.len());
    // DURABILITY: a node may only restart. Without it, the partition would keep fewer replicas and
    // count as healthy.
    let missing = desired.len().saturating_sub(chosen.len());
    chosen.extend(absent.into_iter().take(missing));
    chosen
}

/// Returns the nodes of a partition after it has grown to `replicas` replicas. `topic` has the
/// partitions of the topic.
///
/// # Errors
/// [`PlacementError`].
pub fn with_more_replicas(
    state: &State,
    slots: &Slots,
    topic: &Counts,
    partition: &Partition,
    replicas: usize,
) -> Result<Vec<u64>, PlacementError> {
    let mut nodes = desired_nodes(partition);
    Loads::of(state, slots).choose(topic, &mut nodes, replicas)?;
    Ok(nodes)
}

/// Checks that a partition can move to `nodes`. Nodes without a replica of it need a free slot.
///
/// # Errors
/// [`PlacementError::NodeFull`].
pub fn check_move(
    slots: &Slots,
    partition: &Partition,
    nodes: &[u64],
) -> Result<(), PlacementError> {
    for &node in nodes {
        if partition.all_replicas().any(|id| id.node().0 == node) {
            continue;
        }
        let slots = slots.get(&node).copied().unwrap_or_default();
        if slots.free == 0 {
            return Err(slots.error(node));
        }
    }
    Ok(())
}

/// Returns the nodes of a partition after its current move, the preferred leader first.
pub(super) fn desired_nodes(partition: &Partition) -> Vec<u64> {
    partition.desired_replicas().iter().map(|id| ReplicaId(*id).node().0).collect()
}

/// Returns the number of racks of some nodes. A node without a rack has its own.
pub(super) fn racks(state: &State, nodes: impl Iterator<Item = u64>) -> usize {
    let rack = |node: u64| {
        let rack = state.node(NodeId(node)).map_or("", |node| node.rack.as_str());
        if rack.is_empty() { (node, "") } else { (0, rack) }
    };
    nodes.map(rack).collect::<BTreeSet<_>>().len()
}
