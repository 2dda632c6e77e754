//! Finalizes an upgrade at the request of an operator. Otherwise, the cluster does it after a day.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, Node, SetLevel};
use quipu_protocol::proto::v1 as api;

use super::is_alive;
use crate::api::context::Context;
use crate::api::error::Error;
use crate::peer::RequestContext;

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
        return Err(Error::Precondition(format!(
            "node {outdated} has the earlier version; upgrade it first"
        )));
    }
    // A node that is down may return with the earlier version.
    if let Some(silent) = state.nodes().find(|node| !is_alive(context, node.node_id())) {
        return Err(Error::Precondition(format!(
            "node {} does not answer; start it with the new version, or remove it",
            silent.id
        )));
    }
    let level = state.supported_level().0;
    context.propose(CommandKind::SetLevel(SetLevel { level, at_ms: None })).await?;
    Ok(api::FinalizeUpgradeResponse {})
}
