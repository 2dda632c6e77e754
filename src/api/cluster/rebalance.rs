//! Moves replicas until all nodes have about the same number of them. The controller makes the
//! moves, so they continue whatever happens to the caller.

use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::balance::{ReplicaMove, balance};
use quipu_engine::cluster::command::{CommandKind, Node, SetRebalance};
use quipu_protocol::proto::v1::{self as api, RebalanceAction};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::is_alive;
use crate::Freshness;
use crate::context::Context;
use crate::error::Error;
use crate::peer::{Backoff, RequestContext};

/// Maximum number of moves in a response.
const MOVES_MAX: usize = 1_000;
/// The time that a node has to answer before a rebalance is refused.
const FIRST_ANSWER_TIME: Duration = Duration::from_secs(5);

/// Serves a Rebalance request: starts or stops the rebalance, or only describes it. A start is
/// refused while a node does not answer. Each action returns the state after it.
pub async fn rebalance(
    context: &Context,
    request: api::RebalanceRequest,
    _: RequestContext,
) -> Result<api::RebalanceResponse, Error> {
    let state = context.state(Freshness::SinceStart).await?;
    match request.action() {
        RebalanceAction::Unspecified => {
            return Err(Error::field("action", "DESCRIBE, START or STOP"));
        }
        RebalanceAction::Describe => {}
        RebalanceAction::Start => {
            wait_for_all_nodes(context, &state).await?;
            // `rate_bytes` limits the bytes per second that each node sends to new replicas. 0
            // means no limit.
            set_rebalance(context, Some(request.rate_bytes)).await?;
        }
        RebalanceAction::Stop => set_rebalance(context, None).await?,
    }
    describe_rebalance(context).await
}

/// Fails if a node does not answer. A rebalance usually follows the start of a new node, which this
/// one may not have heard yet.
async fn wait_for_all_nodes(context: &Context, state: &State) -> Result<(), Error> {
    let deadline = Instant::now() + FIRST_ANSWER_TIME;
    let mut pauses = Backoff::default();
    while let Some(silent) = silent_nodes(context, state).first() {
        if !pauses.wait(deadline).await {
            return Err(Error::Precondition(format!(
                "node {silent} does not answer; `quipu doctor` finds the reason"
            )));
        }
    }
    Ok(())
}

/// Starts the rebalance with a rate, or ends it if `rate_bytes` is `None`.
async fn set_rebalance(context: &Context, rate_bytes: Option<u64>) -> Result<(), Error> {
    // Without an `index`, the command applies to whichever rebalance is running.
    let set = CommandKind::SetRebalance(SetRebalance { rate_bytes, index: None });
    context.propose(set).await.map(drop)
}

/// Returns the state of the rebalance, and the first moves that would balance the cluster now.
/// Changes nothing.
pub async fn describe_rebalance(context: &Context) -> Result<api::RebalanceResponse, Error> {
    let state = context.state(Freshness::SinceStart).await?;
    let slots = context.node().all_replica_slots();
    let planned = state.clone();
    let plan = move || balance(&planned, &slots, MOVES_MAX);
    let moves = spawn_blocking(plan).await.expect("the planner does not panic");
    let describe = |next: ReplicaMove| api::ReplicaMove {
        topic: state.topic(next.topic).map_or(String::new(), |topic| topic.name.clone()),
        partition: next.partition,
        from_node_id: next.from,
        to_node_id: next.to,
    };
    Ok(api::RebalanceResponse {
        moves: moves.into_iter().map(describe).collect(),
        reassigning_partitions: state.moving_partitions() as u32,
        running: state.rebalance().is_some(),
        silent_node_ids: silent_nodes(context, &state),
    })
}

fn silent_nodes(context: &Context, state: &State) -> Vec<u64> {
    let nodes = state.nodes().map(Node::node_id);
    nodes.filter(|id| !is_alive(context, *id)).map(|id| id.0).collect()
}
