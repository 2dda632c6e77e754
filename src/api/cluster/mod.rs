//! Describes nodes, drains them and moves replicas and leaders.

pub mod clients;
pub mod metrics;
pub mod node;
mod quarantine;
pub mod rebalance;
pub mod recover;
pub mod upgrade;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_engine::cluster::command::{self, CommandKind, MovePartition, NodeState, SetNodeState};
use quipu_engine::cluster::placement::{self, Counts, Departure};
use quipu_engine::cluster::{HealthTotals, State};
use quipu_protocol::proto::v1::{self as api, SilenceCause};
use quipu_protocol::types::{LogId, NodeId, ReplicaId, now_ms};
use tokio::time::{Instant, sleep, timeout};

use crate::Freshness;
use crate::context::{Context, Route};
use crate::error::Error;
use crate::limits::NAMED_PARTITIONS_MAX;
use crate::page::Page;
use crate::peer::{self, RequestContext};

/// A node that has not answered for this long counts as dead.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Serves a DescribeCluster request: returns the nodes and the totals of the cluster, as this node
/// sees them. Also works while the metadata has no leader: `metadata_leader_id` is then 0.
pub async fn describe(
    context: &Context,
    _: api::DescribeClusterRequest,
    _: RequestContext,
) -> Result<api::DescribeClusterResponse, Error> {
    let state = context.state(Freshness::SinceStart).await?;
    let node = context.node();
    let health = node.health();
    let metadata = node.inspect_metadata().await;
    // While the set of voters changes (Raft's joint consensus), the response names the former
    // voters, because the metadata still needs a majority of them.
    let voters = metadata.into_iter().flat_map(|metadata| match metadata.membership {
        membership if membership.is_joint() => membership.outgoing,
        membership => membership.voters,
    });
    let voters: BTreeSet<_> = voters.map(|replica| replica.node().0).collect();
    Ok(api::DescribeClusterResponse {
        cluster_id: node.cluster().0.to_string(),
        metadata_leader_id: node.metadata_leader().map_or(0, |leader| leader.0),
        metadata_voter_ids: voters.into_iter().collect(),
        responding_node_id: node.id().0,
        is_standby: state.pair().is_standby(),
        nodes: nodes(context, &state, &health),
        topic_count: state.topics().len() as u32,
        partition_count: state.partitions() as u32,
        offline_partitions: health.offline as u32,
        under_replicated_partitions: health.under_replicated as u32,
        reassigning_partitions: state.moving_partitions() as u32,
        retention_delay_ms: state.retention_delay_ms(now_ms()),
        upgrade: upgrade::describe(&state),
    })
}

/// Describes all nodes of the metadata. The fields about liveness and clocks are the observations
/// of this node, so another node can report other values.
fn nodes(context: &Context, state: &State, health: &HealthTotals) -> Vec<api::Node> {
    let node = context.node();
    let described = state.nodes().map(|registered| api::Node {
        id: registered.id,
        address: registered.address.clone(),
        peer_address: registered.peer_address.clone(),
        rack: registered.rack.clone(),
        version: registered.version.clone(),
        state: state_number(registered.state()).into(),
        alive: is_alive(context, registered.node_id()),
        replica_count: partitions_on(state, registered.id).count() as u32,
        leader_count: health.leaders.get(&registered.node_id()).map_or(0, |count| *count as u32),
        incarnation: registered.incarnation,
        clock_ahead_ms: node.clock_deviation_ms(registered.node_id()).unwrap_or(0),
        last_seen_ms: last_seen_ms(context, registered.node_id()),
        silence: silence(context, registered.node_id()),
    });
    described.collect()
}

/// Returns the partitions that have a replica on a node, or are moving there.
fn partitions_on(state: &State, node: u64) -> impl Iterator<Item = &command::Partition> {
    let all = state.topics().flat_map(|topic| &topic.partitions);
    all.filter(move |partition| partition.all_replicas().any(|replica| replica.node().0 == node))
}

pub fn is_alive(context: &Context, id: NodeId) -> bool {
    context.node().liveness().is_alive(id, ALIVE_WITHIN)
}

/// Returns the time at which a node last answered, or 0 if it is alive.
fn last_seen_ms(context: &Context, id: NodeId) -> i64 {
    let unseen_for = context.node().liveness().unseen_for(id);
    if is_alive(context, id) {
        return 0;
    }
    unseen_for.map_or(0, |time| now_ms() - time.as_millis() as i64)
}

/// Returns the reason why a node does not answer, if it does not.
fn silence(context: &Context, id: NodeId) -> Option<api::Silence> {
    let silence = context.node().liveness().last_silence(id);
    if is_alive(context, id) {
        return None;
    }
    silence
}

/// Fails if one of `nodes` runs with other TLS settings than this one.
///
/// DURABILITY: the operator is about to continue without the data of these nodes. A node with other
/// TLS settings looks dead, but it runs, and its data may be the newest.
pub(crate) fn check_tls_settings(
    context: &Context,
    nodes: impl IntoIterator<Item = NodeId>,
) -> Result<(), Error> {
    for id in nodes {
        let silence = silence(context, id).unwrap_or_default();
        if matches!(silence.cause(), SilenceCause::Tls | SilenceCause::ClusterKey) {
            return Err(Error::Precondition(format!(
                "node {id} runs, and its data may be newer; correct its TLS settings, or stop it \
                 first: {}",
                silence.error
            )));
        }
    }
    Ok(())
}

/// Returns evidence that the server of one of `nodes` still runs, or `None` if no node has any.
///
/// DURABILITY: an operator gives up the data of these nodes. A server with other settings never
/// answers, and a broken connection can hide it from some nodes, so every node is queried.
async fn find_running(context: &Context, nodes: &[NodeId], call: RequestContext) -> Option<String> {
    let own = context.node().id();
    if nodes.contains(&own) {
        return Some(format!("node {own} serves this call"));
    }
    let since = Instant::now();
    // A server may have started since this node last called it, so wait for a new call to each.
    let liveness = context.node().liveness();
    let is_called = || nodes.iter().all(|id| liveness.was_called_since(*id, since.into_std()));
    while !is_called() && since.elapsed() < ALIVE_WITHIN {
        sleep(CHECK_INTERVAL).await;
    }
    loop {
        let state = context.node().state();
        let others = state.nodes().map(command::Node::node_id).filter(|id| !nodes.contains(id));
        let asked = others.map(async |other| find_running_from(context, other, nodes, call).await);
        let found = join_all(asked).await.into_iter().flatten().next()?;
        // A node that has just stopped still counts as alive for `ALIVE_WITHIN`. So an answer is
        // evidence only after that time.
        if !found.is_answer || since.elapsed() >= ALIVE_WITHIN {
            return Some(found.reason);
        }
        sleep(CHECK_INTERVAL * 10).await;
    }
}

/// A sign that the server of a node runs.
struct Sign {
    reason: String,
    /// True if the server answers calls. False if it refuses them.
    is_answer: bool,
}

/// Asks the node `other` for a sign that one of `nodes` runs. Returns `None` if it has no sign, or
/// does not answer.
async fn find_running_from(
    context: &Context,
    other: NodeId,
    nodes: &[NodeId],
    call: RequestContext,
) -> Option<Sign> {
    let request = api::DescribeNodeRequest {};
    let described = if other == context.node().id() {
        node::describe(context, request, call).await
    } else {
        timeout(ALIVE_WITHIN, context.forward(other, request, call)).await.ok()?
    };
    let silent = described.ok()?.silent_nodes;
    for id in nodes {
        let Some(silence) = silent.get(&id.0) else {
            let reason = format!("node {id} answers node {other}");
            return Some(Sign { reason, is_answer: true });
        };
        if silence.is_running() {
            let reason = format!("node {id} runs, but refuses node {other}: {}", silence.error);
            return Some(Sign { reason, is_answer: false });
        }
    }
    None
}

fn describe_one(context: &Context, id: u64) -> Result<api::Node, Error> {
    let node = context.node();
    let nodes = nodes(context, &node.state(), &node.health());
    nodes.into_iter().find(|node| node.id == id).ok_or(Error::UnknownNode(id))
}

/// Serves a GetTopology request: returns the nodes, and a page of the named topics with the leaders
/// of their partitions, so that a client can call the leaders directly. Unknown topics are left
/// out. A partition without a known leader has the `leader_id` 0.
pub async fn topology(
    context: &Context,
    request: api::GetTopologyRequest,
    _: RequestContext,
) -> Result<api::GetTopologyResponse, Error> {
    // Repeated names count once.
    let names: BTreeSet<String> = request.topics.into_iter().collect();
    if names.len() > NAMED_PARTITIONS_MAX {
        let expected = format!("at most {NAMED_PARTITIONS_MAX} names");
        return Err(Error::field("topics", expected));
    }
    context.state(Freshness::SinceStart).await?;
    let node = context.node();
    if names.iter().any(|name| node.state().topic_named(name).is_none()) {
        // The client concludes that a topic does not exist if the response lacks it.
        context.state(Freshness::Linearizable).await?;
    }
    let state = node.state();
    // The token of a page is the name of its first topic.
    let names = names.range(request.page_token..);
    let topics = names.filter_map(|name| state.topic_named(name));
    // If a node has just stopped, this waits briefly for the elections, so that the client need not
    // ask again.
    context.wait_for_next_leaders(&topics.clone().map(|topic| topic.id).collect::<Vec<_>>()).await;
    let leader = |(n, (log, partition)): (usize, (LogId, &command::Partition))| {
        let leader = node.live_leader_of(log);
        api::PartitionLeader {
            partition: n as u32,
            leader_id: leader.map_or(0, |leader| leader.node.0),
            leader_epoch: leader.map_or(0, |leader| leader.term),
            replicas: partition.replicas.iter().map(|id| ReplicaId(*id).node().0).collect(),
        }
    };
    let topics = topics.map(|topic| api::TopicTopology {
        name: topic.name.clone(),
        id: topic.root.uuid().to_string(),
        partitions: topic.logs().enumerate().map(leader).collect(),
    });
    let nodes = nodes(context, &state, &node.health());
    let epoch = state.pair().epoch;
    let cluster_id = node.cluster().0.to_string();
    let mut response = api::GetTopologyResponse { nodes, epoch, cluster_id, ..Default::default() };
    // Only the size of the response limits the page, not the number of topics.
    let (topics, next) = Page::beside(&response).take(topics, usize::MAX);
    response.topics = topics;
    response.next_page_token = next.map_or_default(|topic| topic.name);
    Ok(response)
}

/// Moves all leaderships away from a node.
pub async fn drain(
    context: &Context,
    request: api::DrainNodeRequest,
    _: RequestContext,
) -> Result<api::DrainNodeResponse, Error> {
    let node = set_state(context, request.node_id, NodeState::Draining).await?;
    Ok(api::DrainNodeResponse { node: Some(node) })
}

/// Lets a drained node lead partitions again.
pub async fn resume(
    context: &Context,
    request: api::ResumeNodeRequest,
    _: RequestContext,
) -> Result<api::ResumeNodeResponse, Error> {
    let node = set_state(context, request.node_id, NodeState::Active).await?;
    Ok(api::ResumeNodeResponse { node: Some(node) })
}

async fn set_state(context: &Context, node: u64, state: NodeState) -> Result<api::Node, Error> {
    let set = SetNodeState { node, state: state.into() };
    context.propose(CommandKind::SetNodeState(set)).await?;
    describe_one(context, node)
}

/// Serves a MovePartition request: records in the metadata that the replicas of a partition move to
/// the nodes in `request.replicas`. Returns without waiting for the move.
pub async fn move_partition(
    context: &Context,
    request: api::MovePartitionRequest,
    _: RequestContext,
) -> Result<api::MovePartitionResponse, Error> {
    // The checks below, and the `partition_epoch` of the command, need the newest metadata.
    context.state(Freshness::Linearizable).await?;
    let target = context.any_target(&request.topic, request.partition).await?;
    let state = context.node().state();
    let unknown = request.replicas.iter().find(|id| state.node(NodeId(**id)).is_none());
    if let Some(unknown) = unknown {
        return Err(Error::UnknownNode(*unknown));
    }
    // The topic is looked up by its id. A new topic with the same name could have fewer partitions,
    // and the index below would panic.
    let topic =
        state.topic(target.topic()).ok_or_else(|| Error::UnknownTopic(request.topic.clone()))?;
    let partition = &topic.partitions[target.partition as usize];
    let slots = context.node().all_replica_slots();
    // Fails if a node that needs a new replica is at its limit of replicas.
    placement::check_move(&slots, partition, &request.replicas)?;
    let r#move = MovePartition {
        id: topic.id,
        partition: target.partition,
        partition_epoch: partition.epoch,
        nodes: request.replicas,
    };
    context.propose(CommandKind::MovePartition(r#move)).await?;
    Ok(api::MovePartitionResponse {})
}

/// Serves a TransferLeadership request: asks the leader of a partition again and again to hand over
/// to the target node, until this node sees the target as the leader or the call is out of time.
pub async fn transfer(
    context: &Context,
    request: api::TransferLeadershipRequest,
    call: RequestContext,
) -> Result<api::TransferLeadershipResponse, Error> {
    let target = context.any_target(&request.topic, request.partition).await?;
    let state = context.node().state();
    // The topic is looked up by its id. A new topic with the same name could have fewer partitions,
    // and the index below would panic.
    let topic =
        state.topic(target.topic()).ok_or_else(|| Error::UnknownTopic(request.topic.clone()))?;
    let partition = &topic.partitions[target.partition as usize];
    let mut replicas = partition.replicas.iter().copied().map(ReplicaId);
    let Some(to) = replicas.find(|replica| replica.node().0 == request.target_node_id) else {
        return Err(Error::Precondition(format!(
            "node {} has no replica of this partition; move it there first",
            request.target_node_id
        )));
    };
    loop {
        if let Some(leader) = context.node().leader_of(target.log)
            && leader.node == to.node()
        {
            return Ok(api::TransferLeadershipResponse { leader_epoch: leader.term });
        }
        request_transfer(context, target.log, to).await;
        // The client must get this error before its own timeout.
        let pause = (CHECK_INTERVAL * 10).min(call.time_left().saturating_sub(CHECK_INTERVAL));
        if pause.is_zero() {
            let text = "the node did not become leader; check that it runs and has all records";
            return Err(Error::Precondition(text.to_owned()));
        }
        sleep(pause).await;
    }
}

/// Asks the current leader of a partition once to hand over to the replica `to`. Does nothing if
/// the leader is unknown, and ignores errors: the caller checks the result, and asks again.
async fn request_transfer(context: &Context, log: LogId, to: ReplicaId) {
    match context.route(log, None) {
        Route::Local(_) => {
            #[expect(clippy::let_underscore_must_use, reason = "the caller repeats the transfer")]
            let _ = context.node().partition_shards().transfer(log, to);
        }
        Route::Remote(node) => {
            if let Ok(channel) = context.channel(node) {
                let cluster = context.node().cluster();
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the caller repeats the transfer"
                )]
                let _ = peer::transfer_leadership(channel, cluster, log, to).await;
            }
        }
        Route::Unknown => {}
    }
}

/// Serves a RemoveNode request: marks a node as `Removing`, and returns the number of replicas that
/// it still has. The replicas move away in the background. The node must answer, unless the
/// operator declares it `permanently_lost`; then no node may have a sign that it runs.
pub async fn remove(
    context: &Context,
    request: api::RemoveNodeRequest,
    call: RequestContext,
) -> Result<api::RemoveNodeResponse, Error> {
    let api::RemoveNodeRequest { node_id: node, permanently_lost } = request;
    let state = context.state(Freshness::Linearizable).await?;
    if state.node(NodeId(node)).is_none() {
        return Err(Error::UnknownNode(node));
    }
    // An operator who removes a node as dead will erase its disk next, so the node must really have
    // stopped.
    if permanently_lost && let Some(proof) = find_running(context, &[NodeId(node)], call).await {
        let expected = format!("false: stop the node first, because {proof}");
        return Err(Error::field("permanently_lost", expected));
    }
    let slots = context.node().all_replica_slots();
    let departure = Departure::new(&state, &slots, node);
    for partition in partitions_on(&state, node) {
        // Fails if the other nodes cannot take over the replica. The chosen nodes are not used, so
        // empty counts of the topic's replicas are enough.
        departure.nodes(&Counts::default(), partition)?;
    }
    if !permanently_lost && !is_alive(context, NodeId(node)) {
        return Err(Error::Precondition(format!(
            "node {node} does not answer: start it first; if it never returns, use --dead, or \
             `permanently_lost` in the API"
        )));
    }
    let replicas_remaining = partitions_on(&state, node).count() as u32;
    set_state(context, node, NodeState::Removing).await?;
    Ok(api::RemoveNodeResponse { replicas_remaining })
}

fn state_number(state: NodeState) -> api::NodeState {
    match state {
        NodeState::Active => api::NodeState::Active,
        NodeState::Draining => api::NodeState::Draining,
        NodeState::Removing => api::NodeState::Removing,
    }
}
