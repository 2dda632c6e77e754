//! Finalizes an upgrade at the request of an operator. Otherwise, the cluster does it after a day.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, Node, SetLevel};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::Level;

use crate::api::context::Context;
use crate::api::error::Error;
use crate::peer::{RequestContext, supported_level};

/// Describes the current upgrade, unless it is finalized.
pub(super) fn describe(state: &State) -> Option<api::Upgrade> {
    let newest = state.nodes().map(Node::supported_level).max()?;
    if newest <= state.level() {
        return None;
    }
    let outdated = state.nodes().filter(|node| node.supported_level() < newest);
    let outdated_node_ids: Vec<_> = outdated.map(|node| node.id).collect();
    let planned = state.upgrade().filter(|_| outdated_node_ids.is_empty());
    let finalized_at_ms = planned.and_then(|planned| planned.at_ms).unwrap_or(0);
    Some(api::Upgrade { outdated_node_ids, finalized_at_ms })
}

pub(crate) async fn finalize(
    context: &Context,
    _: api::FinalizeUpgradeRequest,
    _: RequestContext,
) -> Result<api::FinalizeUpgradeResponse, Error> {
    context.refresh().await;
    let state = context.node().state();
    let Some(upgrade) = describe(&state) else { return Ok(api::FinalizeUpgradeResponse {}) };
    if let Some(outdated) = upgrade.outdated_node_ids.first() {
        return Err(outdated_error(*outdated));
    }
    let level = state.supported_level();
    confirm_level(context, level).await?;
    context.propose(CommandKind::SetLevel(SetLevel { level: level.0, at_ms: None })).await?;
    Ok(api::FinalizeUpgradeResponse {})
}

/// Checks that all nodes run a version with this level. The metadata may be outdated: a node registers its version after
/// its start, and a node that is down may return with the earlier one.
///
/// # Errors
/// [`Error::Precondition`].
pub(crate) async fn confirm_level(context: &Context, level: Level) -> Result<(), Error> {
    let state = context.node().state();
    for node in state.nodes() {
        let supported = match node.node_id() == context.node().id() {
            true => Ok(Level::NEWEST),
            false => supported_level(context.channels(), &node.peer_address).await,
        };
        let Ok(supported) = supported else {
            return Err(Error::Precondition(format!(
                "node {} does not answer; start it with the new version, or remove it",
                node.id
            )));
        };
        if supported < level {
            return Err(outdated_error(node.id));
        }
    }
    Ok(())
}

fn outdated_error(node: u64) -> Error {
    Error::Precondition(format!("node {node} has the earlier version; upgrade it first"))
}
