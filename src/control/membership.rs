//! The controller: manages the nodes of the cluster, on the leader of the metadata.
//!
//! * Every registered node gets a replica of the metadata. Up to five of them vote.
//! * The replicas of a node that is being removed move to other nodes. Then the node leaves the
//!   cluster.
//! * The coordinators of transactions get three replicas once the cluster has three active nodes.
//! * During a rebalance, replicas and leaderships move to nodes with fewer of them.
//! * A node that drains, has a wrong clock, or whose disk hangs, transfers the leadership of the
//!   metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use quipu_api::tasks::{Failures, Task};
use quipu_api::topic::REPLICAS_DEFAULT;
use quipu_api::{Context, Error};
use quipu_engine::cluster::balance::balance;
use quipu_engine::cluster::command::{
    CommandKind, MovePartition, NodeState, RemoveNode, SetRebalance, Topic,
};
use quipu_engine::cluster::placement::{Counts, Departure, with_more_replicas};
use quipu_engine::cluster::{INITIAL_INCARNATION, Node, Outdated, Slots, State, VOTERS_MAX, tick};
use quipu_engine::partition::TRANSACTIONS_TOPIC;
use quipu_engine::raft::{Operation, ReplicaStats, Role};
use quipu_protocol::types::{NodeId, ReplicaId};

use super::reassignment::change_replicas;

const STEP_EVERY: Duration = Duration::from_millis(200);
/// Maximum number of partitions that move at a time because their node is being removed.
const MOVES_AT_ONCE_MAX: usize = 16;
/// Maximum number of partitions that move at a time during a rebalance.
const BALANCED_AT_ONCE_MAX: usize = 4;
/// A node that has not answered for this long counts as down.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);

/// Changes the nodes of the cluster and moves partitions while this node leads the metadata.
pub(crate) struct Controller {
    context: Context,
}

impl Controller {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone() }
    }
}

impl Task for Controller {
    const NAME: &'static str = "controller";
    const EFFECT: &'static str =
        "no node joins or leaves the cluster, and a rebalance stands still";

    /// Does the jobs at the top of this file, if this node leads the metadata. Begins at most one
    /// change of the metadata's replicas, and proposes at most one command.
    async fn step(&mut self) -> Result<(), Failures> {
        let node = self.context.node();
        if !node.leads_metadata() {
            return Ok(());
        }
        let Some(group) = node.inspect_metadata().await else {
            let text = "the replica of the metadata is busy, or has stopped";
            return Err(Error::Precondition(text.to_owned()).into());
        };
        // The leadership can have moved since the check above.
        if group.role != Role::Leader {
            return Ok(());
        }
        let state = node.state();
        if state.node(node.id()).is_some_and(|own| own.incarnation < node.identity().incarnation) {
            // The metadata was just recovered here, and still names the former replicas. One that
            // heard from this leader would conclude that the former majority is intact, and would
            // not give up its copy.
            return Ok(());
        }
        let mut failures = Failures::default();
        if let Some(operations) = next_operations(&state, &group, |id| is_alive(node, id.node())) {
            tracing::info!(?operations, "changing the metadata's replicas");
            let log = node.metadata_log();
            let changed = change_replicas(node.metadata_shards(), log, group.term, operations);
            failures.merge(changed.await.map_err(Failures::of));
        }
        // The first leader may not be registered yet.
        let is_unable = state.node(node.id()).is_some() && !node.may_lead(node.id());
        if is_unable || is_outdated(node) {
            hand_over(node, &group);
        }
        // The slots say how many further replicas each node can take.
        let mut slots = node.all_replica_slots();
        // A move to a dead node would never end.
        for dead in state.nodes().filter(|other| !is_alive(node, other.node_id())) {
            slots.entry(dead.id).or_default().free = 0;
        }
        // Each step proposes at most one command, the most urgent one.
        let next = next_command(&state, &slots, &group)
            .or_else(|| next_of_growth(&state, &slots))
            .or_else(|| next_of_rebalance(node, &state, &slots));
        if let Some(kind) = next {
            failures.merge(self.context.propose(kind).await.map(drop));
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        tick(STEP_EVERY).await;
    }
}

fn is_alive(node: &Node, id: NodeId) -> bool {
    node.liveness().is_alive(id, ALIVE_WITHIN)
}

/// Returns true if the node must register again with a new data directory. Only another leader can
/// accept that.
fn is_outdated(node: &Node) -> bool {
    node.outdated() == Some(Outdated::Directory)
}

/// Transfers the leadership of the metadata to a voter on another node that may lead.
pub fn hand_over(node: &Node, group: &ReplicaStats) {
    if group.successor.is_some() {
        return;
    }
    let able = group.followers.iter().filter(|follower| {
        let is_voter = group.membership.voters.contains(&follower.replica);
        // An outdated node exchanges no heartbeats, so all others seem dead to it.
        is_voter && (is_outdated(node) || node.may_lead(follower.replica.node()))
    });
    if let Some(to) = able.max_by_key(|follower| (follower.matched, follower.is_active)) {
        #[expect(clippy::let_underscore_must_use, reason = "the next step repeats the transfer")]
        let _ = node.metadata_shards().transfer(node.metadata_log(), to.replica);
    }
}

/// Returns the next change towards one metadata replica on each node.
fn next_operations(
    state: &State,
    group: &ReplicaStats,
    is_alive: impl Fn(ReplicaId) -> bool,
) -> Option<Vec<Operation>> {
    let membership = &group.membership;
    if membership.is_joint() {
        return None;
    }
    let mut target = BTreeSet::new();
    for node in state.nodes() {
        // A node that is being removed keeps the metadata until its partitions have moved away.
        if node.state() != NodeState::Removing || has_replicas(state, node.id) {
            target.insert(node.metadata_replica());
        }
    }
    if let Some(new) = target.iter().find(|id| !membership.contains(**id)) {
        return Some(vec![Operation::Learner(*new)]);
    }
    // An initial node of the cluster is a member of the Raft group before it has registered.
    let is_expected = |id: &ReplicaId| {
        let is_initial = *id == ReplicaId::new(id.node(), INITIAL_INCARNATION);
        target.contains(id) || (is_initial && state.node(id.node()).is_none())
    };
    if let Some(stray) = membership.learners.iter().find(|id| !is_expected(id)) {
        return Some(vec![Operation::Remove(*stray)]);
    }
    // Dead voters leave first, because the group may need the others for its majority.
    let leaving = membership.voters.iter().copied().filter(|id| !is_expected(id));
    let next_leaving = leaving.min_by_key(|id| is_alive(*id));
    let staying_voters = membership.voters.iter().filter(|id| is_expected(id)).count();
    let ready = membership.learners.iter().find(|id| group.has_caught_up(**id) && is_alive(**id));
    // An even number of voters tolerates no more failures than the odd number below it.
    let voters_wanted = match target.len().min(VOTERS_MAX) {
        even if even > 0 && even % 2 == 0 => even - 1,
        odd => odd,
    };
    let mut operations = Vec::new();
    if staying_voters < voters_wanted
        && let Some(learner) = ready
    {
        operations.push(Operation::Voter(*learner));
    }
    // The last voter leaves only in the change that adds another voter.
    let keeps_a_voter = staying_voters > 0 || !operations.is_empty();
    if keeps_a_voter && let Some(voter) = next_leaving {
        operations.push(Operation::Remove(voter));
    }
    if operations.is_empty() {
        return None;
    }
    if !group.keeps_majority(&operations, is_alive) {
        // The metadata would stop, and could not take the change back.
        return None;
    }
    Some(operations)
}

fn has_replicas(state: &State, node: u64) -> bool {
    let mut partitions = state.topics().flat_map(|topic| &topic.partitions);
    partitions.any(|partition| partition.all_replicas().any(|id| id.node().0 == node))
}

/// Returns the next command for a node that is being removed.
fn next_command(state: &State, slots: &Slots, group: &ReplicaStats) -> Option<CommandKind> {
    for node in state.nodes() {
        if node.state() != NodeState::Removing {
            continue;
        }
        if let Some(kind) = next_move(state, slots, node.id) {
            return Some(kind);
        }
        let is_out = !group.membership.contains(node.metadata_replica());
        if is_out && !has_replicas(state, node.id) {
            return Some(CommandKind::RemoveNode(RemoveNode { node: node.id }));
        }
    }
    None
}

/// Returns the next move that gives a partition the default number of replicas, if the cluster was
/// too small for that at its creation, and nobody has chosen a number.
///
/// DURABILITY: a cluster that has grown to three nodes must survive the loss of a disk.
fn next_of_growth(state: &State, slots: &Slots) -> Option<CommandKind> {
    let replicas = REPLICAS_DEFAULT as usize;
    // Drained nodes do not count. An operator who shrinks the cluster drains a node, and then
    // removes its replicas, which must not come back.
    let active = state.nodes().filter(|node| node.state() == NodeState::Active);
    if active.count() < replicas {
        return None;
    }
    let has_room = state.moving_partitions() < BALANCED_AT_ONCE_MAX;
    // The outcome of a transaction must be as safe as its records, so coordinators do not wait.
    let coordinators = state.topic_named(TRANSACTIONS_TOPIC);
    let others =
        state.topics().filter(|it| has_room && it.has_default_replicas && it.restore.is_none());
    coordinators.into_iter().chain(others).find_map(|topic| {
        let mut partitions = topic.partitions.iter().zip(0..);
        let (partition, n) = partitions.find(|(it, _)| it.desired_replicas().len() < replicas)?;
        let counts = Counts::of(&topic.partitions);
        let nodes = with_more_replicas(state, slots, &counts, partition, replicas).ok()?;
        Some(move_of(topic, n, nodes))
    })
}

/// Returns the next command of the current rebalance. It ends when all moves are done.
///
/// While a node is down, no move begins: its partitions have one replica fewer, and it may return.
fn next_of_rebalance(node: &Node, state: &State, slots: &Slots) -> Option<CommandKind> {
    let rebalance = state.rebalance()?;
    let moving = state.moving_partitions();
    if moving >= BALANCED_AT_ONCE_MAX {
        return None;
    }
    if !state.nodes().all(|other| is_alive(node, other.node_id())) {
        return None;
    }
    match balance(state, slots, 1).pop() {
        Some(next) => {
            let topic = state.topic(next.topic).expect("the plan has topics of this state");
            Some(move_of(topic, next.partition, next.nodes))
        }
        None if moving > 0 => None,
        None => {
            let index = Some(rebalance.index);
            Some(CommandKind::SetRebalance(SetRebalance { rate_bytes: None, index }))
        }
    }
}

/// Returns the command that moves the next partition away from `node`.
///
/// A partition that is still moving to `node` gets another target, because `node` may be dead.
fn next_move(state: &State, slots: &Slots, node: u64) -> Option<CommandKind> {
    let may_begin = state.moving_partitions() < MOVES_AT_ONCE_MAX;
    let departure = Departure::new(state, slots, node);
    for topic in state.topics() {
        let mut counts = None;
        for (partition, n) in topic.partitions.iter().zip(0..) {
            let is_moving = !partition.target_replicas.is_empty();
            if !partition.stays_on(NodeId(node)) {
                continue;
            }
            if !is_moving && !may_begin {
                // Too many partitions are moving. A new target for one of them adds no move.
                continue;
            }
            let counts = counts.get_or_insert_with(|| Counts::of(&topic.partitions));
            let Ok(nodes) = departure.nodes(counts, partition) else { continue };
            return Some(move_of(topic, n, nodes));
        }
    }
    None
}

fn move_of(topic: &Topic, partition: u32, nodes: Vec<u64>) -> CommandKind {
    let partition_epoch = topic.partitions[partition as usize].epoch;
    CommandKind::MovePartition(MovePartition { id: topic.id, partition, partition_epoch, nodes })
}
