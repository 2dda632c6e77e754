//! Moves replicas and leaderships to nodes with fewer of them. Depends only on the metadata.
//!
//! A step makes one topic more even, or keeps it as even as it is and makes the total of all topics
//! more even. So the steps come to an end, and a balanced cluster gets none. First the replicas
//! move, then the leaderships.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quipu_protocol::types::ReplicaId;

use super::command::{Id, NodeState, Topic};
use super::placement::{Counts, Slots, racks};
use super::state::State;

/// A replica that moves to another node, or the leadership of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaMove {
    pub topic: Id,
    pub partition: u32,
    pub from: u64,
    pub to: u64,
    /// All nodes of the partition afterwards, the preferred leader first. If `from` is one of them,
    /// only the leadership moves.
    pub nodes: Vec<u64>,
}

/// Returns up to `moves_max` moves after which each topic is spread over all nodes.
///
/// * Each partition moves once, and not while it is being moved already.
/// * A partition never gets into fewer racks.
/// * Nodes that drain keep their replicas and get no others.
pub fn balance(state: &State, slots: &Slots, moves_max: usize) -> Vec<ReplicaMove> {
    let mut plan = Plan::of(state, slots);
    let mut moves = Vec::new();
    let mut take = |next: &mut dyn FnMut() -> Option<ReplicaMove>| {
        while moves.len() < moves_max
            && let Some(found) = next()
        {
            moves.push(found);
        }
    };
    let topics = 0..plan.topics.len();
    topics.clone().for_each(|topic| take(&mut || plan.next_of_topic(topic)));
    take(&mut || plan.next_of_all());
    topics.for_each(|topic| take(&mut || plan.next_leader(topic..topic + 1)));
    take(&mut || plan.next_leader(0..plan.topics.len()));
    moves
}

/// The cluster after the moves so far.
struct Plan<'a> {
    state: &'a State,
    /// The free slots of the nodes that get replicas and leaderships.
    nodes: BTreeMap<u64, u64>,
    all: Counts,
    topics: Vec<TopicPlan>,
}

struct TopicPlan {
    id: Id,
    counts: Counts,
    /// The partitions that can still move, with their nodes.
    resting: BTreeMap<u32, Vec<u64>>,
}

impl TopicPlan {
    fn of(topic: &Topic) -> Self {
        let numbered = (0..).zip(&topic.partitions);
        let resting = numbered.filter(|(_, partition)| partition.target_replicas.is_empty());
        let nodes = |replicas: &[u64]| replicas.iter().map(|id| ReplicaId(*id).node().0).collect();
        Self {
            id: topic.id,
            counts: Counts::of(&topic.partitions),
            resting: resting.map(|(n, partition)| (n, nodes(&partition.replicas))).collect(),
        }
    }
}

/// The step of a leadership: the position of the topic in the plan, and the partition.
type LeaderStep = (usize, u32);

impl<'a> Plan<'a> {
    fn of(state: &'a State, slots: &Slots) -> Self {
        let active = state.nodes().filter(|node| node.state() == NodeState::Active);
        let free = |node: u64| slots.get(&node).copied().unwrap_or_default().free;
        Self {
            state,
            nodes: active.map(|node| (node.id, free(node.id))).collect(),
            all: state.topics.replicas().clone(),
            topics: state.topics().map(TopicPlan::of).collect(),
        }
    }

    /// Returns the next move that makes a topic more even.
    fn next_of_topic(&mut self, topic: usize) -> Option<ReplicaMove> {
        let counts = &self.topics[topic].counts;
        let replicas = |node: u64| counts.on(node).replicas;
        let mut pairs = self
            .uneven_pairs(|node| (replicas(node), self.all.on(node).replicas))
            .into_iter()
            .filter(|(from, to)| replicas(*from) > replicas(*to) + 1);
        let found = |(from, to)| Some((self.movable(topic, from, to)?, from, to));
        let (n, from, to) = pairs.find_map(found)?;
        Some(self.apply(topic, n, from, to))
    }

    /// Returns the next move that makes the total of all topics more even, and no topic less even.
    fn next_of_all(&mut self) -> Option<ReplicaMove> {
        let replicas = |node: u64| self.all.on(node).replicas;
        let mut pairs = self
            .uneven_pairs(replicas)
            .into_iter()
            .filter(|(from, to)| replicas(*from) > replicas(*to) + 1);
        let found = |(from, to)| {
            let is_fuller =
                |topic: &TopicPlan| topic.counts.on(from).replicas > topic.counts.on(to).replicas;
            let mut topics = (0..self.topics.len()).filter(|at| is_fuller(&self.topics[*at]));
            topics.find_map(|topic| Some((topic, self.movable(topic, from, to)?, from, to)))
        };
        let (topic, n, from, to) = pairs.find_map(found)?;
        Some(self.apply(topic, n, from, to))
    }

    /// Returns all pairs of different nodes, of which the second one has free slots. Those come
    /// first of which the second one has least and the first one has most.
    fn uneven_pairs<K: Ord>(&self, load: impl Fn(u64) -> K) -> Vec<(u64, u64)> {
        let mut nodes: Vec<u64> = self.nodes.keys().copied().collect();
        nodes.sort_by_key(|node| (load(*node), *node));
        let receivers = nodes.iter().filter(|node| self.nodes[node] > 0);
        let pairs = |to: &u64| {
            let to = *to;
            nodes.iter().rev().filter(move |from| **from != to).map(move |from| (*from, to))
        };
        receivers.flat_map(pairs).collect()
    }

    /// Returns a partition whose replica can move. The new replica gets the place of the old one,
    /// so the choice also balances the leaderships.
    fn movable(&self, topic: usize, from: u64, to: u64) -> Option<u32> {
        let TopicPlan { counts, resting, .. } = &self.topics[topic];
        let leaders = |node: u64| counts.on(node).leaders;
        let moves_leader = match leaders(from).cmp(&(leaders(to) + 1)) {
            Ordering::Greater => true,
            Ordering::Equal => self.all.on(from).leaders > self.all.on(to).leaders,
            Ordering::Less => false,
        };
        let is_possible = |nodes: &[u64]| {
            let after = nodes.iter().map(|node| if *node == from { to } else { *node });
            nodes.contains(&from)
                && !nodes.contains(&to)
                && racks(self.state, after) >= racks(self.state, nodes.iter().copied())
        };
        let possible = resting.iter().filter(|(_, nodes)| is_possible(nodes));
        let best = possible.min_by_key(|(_, nodes)| (nodes[0] == from) != moves_leader);
        best.map(|(n, _)| *n)
    }

    /// Returns the next step of a leadership that makes these topics more even, and each one not
    /// less even.
    ///
    /// The two nodes may have no partition in common. Then a chain of steps is necessary. Its last
    /// step comes first, so the rest of the chain is shorter, and the next call finds it.
    fn next_leader(&mut self, topics: std::ops::Range<usize>) -> Option<ReplicaMove> {
        let is_single = topics.len() == 1;
        let mut steps: BTreeMap<u64, BTreeMap<u64, LeaderStep>> = BTreeMap::new();
        for at in topics.clone() {
            let TopicPlan { counts, resting, .. } = &self.topics[at];
            let leaders = |node: u64| counts.on(node).leaders;
            for (n, nodes) in resting.iter().filter(|(_, nodes)| self.nodes.contains_key(&nodes[0]))
            {
                let is_allowed = |to: &&u64| {
                    self.nodes.contains_key(to) && (is_single || leaders(nodes[0]) > leaders(**to))
                };
                for to in nodes[1..].iter().filter(is_allowed) {
                    steps.entry(nodes[0]).or_default().entry(*to).or_insert((at, *n));
                }
            }
        }
        let counts = if is_single { &self.topics[topics.start].counts } else { &self.all };
        let ((topic, n), from, to) = last_step(&steps, |node| counts.on(node).leaders)?;
        Some(self.apply(topic, n, from, to))
    }

    /// Moves a replica, or the leadership if both nodes have one.
    fn apply(&mut self, topic: usize, n: u32, from: u64, to: u64) -> ReplicaMove {
        let TopicPlan { id, counts, resting } = &mut self.topics[topic];
        let mut nodes = resting.remove(&n).expect("the partition can move");
        counts.remove(&nodes);
        self.all.remove(&nodes);
        match nodes.iter().position(|node| *node == to) {
            Some(at) => nodes[..=at].rotate_right(1),
            None => {
                nodes.iter_mut().filter(|node| **node == from).for_each(|node| *node = to);
                let free = self.nodes.get_mut(&to).expect("an active node gets the replica");
                *free = free.saturating_sub(1);
            }
        }
        counts.add(&nodes);
        self.all.add(&nodes);
        ReplicaMove { topic: *id, partition: n, from, to, nodes }
    }
}

/// Returns the last step of the shortest chain from a node to one that leads at least two
/// partitions fewer.
fn last_step(
    steps: &BTreeMap<u64, BTreeMap<u64, LeaderStep>>,
    leaders: impl Fn(u64) -> usize,
) -> Option<(LeaderStep, u64, u64)> {
    let chain = |first: u64| {
        let mut seen = BTreeSet::from([first]);
        let mut reached = VecDeque::from([(first, 1)]);
        while let Some((from, length)) = reached.pop_front() {
            for (to, step) in steps.get(&from).into_iter().flatten() {
                if leaders(*to) + 1 < leaders(first) {
                    return Some((length, (*step, from, *to)));
                }
                if seen.insert(*to) {
                    reached.push_back((*to, length + 1));
                }
            }
        }
        None
    };
    let shortest = steps.keys().filter_map(|first| chain(*first)).min_by_key(|(length, _)| *length);
    shortest.map(|(_, last)| last)
}
