//! Finalizes an upgrade at the request of an operator. Otherwise, the cluster does it after a day.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, Node, SetLevel};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::Level;

use crate::Freshness;
use crate::context::Context;
use crate::error::Error;
use crate::peer::{RequestContext, supported_level};

/// Returns the level of the newest node, unless the cluster uses it already.
fn next_level(state: &State) -> Option<Level> {
    state.nodes().map(Node::supported_level).max().filter(|newest| *newest > state.level())
}

/// Describes the current upgrade, unless it is finalized.
pub(super) fn describe(state: &State) -> Option<api::Upgrade> {
    let newest = next_level(state)?;
    let outdated = state.nodes().filter(|node| node.supported_level() < newest);
    let outdated_node_ids: Vec<_> = outdated.map(|node| node.id).collect();
    let finalized_at_ms = match state.upgrade() {
        // The planned time does not apply while a node runs the earlier version.
        Some(planned) if outdated_node_ids.is_empty() => planned.at_ms.unwrap_or(0),
        _ => 0,
    };
    Some(api::Upgrade { outdated_node_ids, finalized_at_ms })
}

pub async fn finalize(
    context: &Context,
    _: api::FinalizeUpgradeRequest,
    _: RequestContext,
) -> Result<api::FinalizeUpgradeResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let Some(level) = next_level(&state) else { return Ok(api::FinalizeUpgradeResponse {}) };
    confirm_level(context, level).await?;
    context.propose(CommandKind::SetLevel(SetLevel { level: level.0, at_ms: None })).await?;
    Ok(api::FinalizeUpgradeResponse {})
}

/// Checks that all nodes run a version with this level. The metadata may be outdated: a node
/// registers its version after its start, and a node that is down may return with the earlier one.
///
/// # Errors
/// [`Error::Precondition`].
pub async fn confirm_level(context: &Context, level: Level) -> Result<(), Error> {
    let state = context.node().state();
    for node in state.nodes() {
        let supported = if node.node_id() == context.node().id() {
            Ok(Level::NEWEST)
        } else {
            supported_level(context.channels(), node).await
        };
        let Ok(supported) = supported else {
            return Err(Error::Precondition(format!(
                "node {} does not answer; start it with the new version, or remove it",
                node.id
            )));
        };
        if supported < level {
            let reason = format!("node {} has the earlier version; upgrade it first", node.id);
            return Err(Error::Precondition(reason));
        }
    }
    Ok(())
}
