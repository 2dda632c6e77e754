//! Recovers the cluster's metadata after the loss of its majority.

use std::time::Duration;

use quipu_engine::cluster::{Identity, NextStart};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{NodeId, ReplicaId, now_ms};
use tokio::time::Instant;
use uuid::Uuid;

use super::{check_tls_settings, is_alive};
use crate::api::context::Context;
use crate::api::error::Error;
use crate::blocking::spawn_blocking;
use crate::peer::RequestContext;

/// Time that the metadata has to elect a leader.
const ELECTION: Duration = Duration::from_secs(3);

/// Makes the metadata of one node the only valid one. The node starts again.
///
/// # Errors
/// [`Error::Precondition`] if the metadata has a leader or can elect one, or if another node has
/// newer metadata. Nothing was changed.
pub(crate) async fn recover_metadata(
    context: &Context,
    request: api::RecoverMetadataRequest,
    call: RequestContext,
) -> Result<api::RecoverMetadataResponse, Error> {
    let node = context.node();
    if request.node_id != node.id().0 {
        return context.forward(NodeId(request.node_id), request, call).await;
    }
    if context.proposer().committed(Instant::now() + ELECTION).await.is_ok() {
        let text = "the metadata has a leader and needs no recovery";
        return Err(Error::Precondition(text.to_owned()));
    }
    let copies = metadata_copies(context);
    check_majority_is_lost(context).await?;
    check_is_newest(request.node_id, &copies)?;
    let state = node.state();
    if !request.validate_only {
        let current = node.identity();
        // Later replicas of a lost history must not have the same ids.
        let incarnation = (current.incarnation + 1).max(now_ms().unsigned_abs());
        let next_start = NextStart::RecoverMetadata.into();
        // Nodes that know a newer version of the old directory accept the new one.
        let directory = Uuid::new_v4().into();
        let changed = Identity { directory, incarnation, next_start, ..current.clone() };
        tracing::warn!(incarnation, "an operator recovers the metadata from this node");
        let at = node.clone();
        let stored = spawn_blocking(move || at.restart(&changed)).await;
        stored.expect("storing an identity does not panic")?;
    }
    Ok(api::RecoverMetadataResponse {
        copies,
        topic_count: state.topics().len() as u32,
        partition_count: state.partitions() as u32,
    })
}

fn metadata_copies(context: &Context) -> Vec<api::MetadataCopy> {
    let node = context.node();
    let copy = |id: NodeId| {
        let alive = is_alive(context, id);
        let applied_index = if id == node.id() {
            Some(node.state().applied_index())
        } else {
            node.liveness().metadata_index(id).filter(|_| alive)
        };
        api::MetadataCopy { node_id: id.0, alive, applied_index: applied_index.unwrap_or(0) }
    };
    node.state().nodes().map(|known| copy(known.node_id())).collect()
}

/// Fails while a majority of the voters runs: they will elect a leader, or can be repaired.
async fn check_majority_is_lost(context: &Context) -> Result<(), Error> {
    let group = context.node().inspect_metadata().await;
    let group = group.ok_or_else(|| {
        Error::Precondition("the metadata on this node is damaged; use another node".to_owned())
    })?;
    let node = context.node();
    let voters = &group.membership.voters;
    let alive = voters.iter().map(|id| ReplicaId::node(*id)).filter(|id| is_alive(context, *id));
    // A node whose own data is outdated does not count.
    let alive: Vec<String> = alive
        .filter(|id| *id != node.id() || node.outdated().is_none())
        .map(|id| id.to_string())
        .collect();
    if node.outdated().is_some() && !alive.is_empty() {
        return Err(Error::Precondition(format!(
            "the data of node {} is older than other nodes know; use node {}",
            node.id(),
            alive[0]
        )));
    }
    if alive.len() <= voters.len() / 2 {
        let silent = voters.iter().map(|id| ReplicaId::node(*id));
        check_tls_settings(context, silent)?;
        return Ok(());
    }
    Err(Error::Precondition(format!(
        "nodes {} run and are a majority; see `quipu doctor` for the reason why they elect no \
         leader",
        alive.join(", ")
    )))
}

/// Fails if a running node has newer metadata.
fn check_is_newest(node: u64, copies: &[api::MetadataCopy]) -> Result<(), Error> {
    let own = copies.iter().find(|copy| copy.node_id == node).map_or(0, |copy| copy.applied_index);
    let newest = copies.iter().max_by_key(|copy| copy.applied_index);
    match newest.filter(|newest| newest.applied_index > own) {
        Some(newest) => Err(Error::Precondition(format!(
            "node {} has newer metadata: use it, or stop it to use node {node}",
            newest.node_id
        ))),
        None => Ok(()),
    }
}
