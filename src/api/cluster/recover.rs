//! Recovers the cluster after the loss of the metadata's majority, or after disk snapshots.

use std::fmt::Display;
use std::time::Duration;

use quipu_engine::cluster::command::{CommandKind, SkipOffsets};
use quipu_engine::cluster::{Identity, MetadataReport, NextStart, Node};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{NodeId, ReplicaId, now_ms};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{check_tls_settings, is_alive};
use crate::context::Context;
use crate::context::freshness::METADATA_LEASE;
use crate::error::Error;
use crate::peer::RequestContext;

/// Time for which a recovery waits to see whether the metadata elects a leader.
const ELECTION: Duration = Duration::from_secs(3);

/// Serves a SkipOffsets request.
pub async fn skip_offsets(
    context: &Context,
    _: api::SkipOffsetsRequest,
    _: RequestContext,
) -> Result<api::SkipOffsetsResponse, Error> {
    context.propose(CommandKind::SkipOffsets(SkipOffsets {})).await?;
    // DURABILITY: a leader that does not know of its skip yet would still reuse offsets.
    sleep(METADATA_LEASE).await;
    Ok(api::SkipOffsetsResponse {})
}

/// Makes the metadata of one node the only valid one. That node restarts.
///
/// # Errors
/// [`Error::Precondition`] if the metadata has a leader or can elect one, or if another node has
/// newer metadata. Nothing was changed.
pub async fn recover_metadata(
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
    let candidates = metadata_replicas(context);
    check_majority_is_lost(context).await?;
    check_is_newest(request.node_id, &candidates)?;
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
        candidates,
        topic_count: state.topics().len() as u32,
        partition_count: state.partitions() as u32,
    })
}

/// Returns what is known about the metadata replica of this or another node.
fn report_of(node: &Node, id: NodeId) -> Option<MetadataReport> {
    if id != node.id() {
        return node.liveness().metadata(id);
    }
    Some(MetadataReport {
        incarnation: node.identity().incarnation,
        applied_index: node.state().applied_index(),
        has_diverged: node.has_diverged_metadata(),
        has_lost_tail: node.has_lost_metadata_tail(),
    })
}

/// Returns false if the node of a voter reports that this replica may never vote again.
fn may_vote(voter: ReplicaId, report: Option<MetadataReport>) -> bool {
    let Some(report) = report else { return true };
    if report.incarnation < voter.incarnation() {
        // The report is older than the voter, and says nothing about it.
        return true;
    }
    if report.incarnation > voter.incarnation() {
        // A later incarnation of the node has replaced the voter.
        return false;
    }
    // A replica with a lost tail votes only for a log that has the lost entries.
    !report.has_diverged && !report.has_lost_tail
}

/// Returns for each node the index of the last metadata entry that the node has applied. The index
/// is 0 if the replica must not count: the node does not answer, or its metadata has diverged.
fn metadata_replicas(context: &Context) -> Vec<api::MetadataReplica> {
    let node = context.node();
    let state = node.state();
    let mut candidates = Vec::new();
    for known in state.nodes() {
        let id = known.node_id();
        let alive = is_alive(context, id);
        let applied_index = match report_of(node, id) {
            // DURABILITY: diverged metadata lacks changes that the other nodes have acknowledged,
            // however long its log is. So it must never count as the newest.
            Some(report) if report.has_diverged => 0,
            Some(report) if alive => report.applied_index,
            _ => 0,
        };
        candidates.push(api::MetadataReplica { node_id: id.0, alive, applied_index });
    }
    candidates
}

/// Fails while a majority of the voters runs: they will elect a leader, or can be repaired.
async fn check_majority_is_lost(context: &Context) -> Result<(), Error> {
    let Some(group) = context.node().inspect_metadata().await else {
        let text = "the metadata on this node is damaged; use another node";
        return Err(Error::Precondition(text.to_owned()));
    };
    let node = context.node();
    let voters = &group.membership.voters;
    // The ids of the running nodes that can vote.
    let mut alive: Vec<String> = Vec::new();
    for voter in voters {
        let id = voter.node();
        if !may_vote(*voter, report_of(node, id)) || !is_alive(context, id) {
            continue;
        }
        if id == node.id() && node.outdated().is_some() {
            // This node does not count if its own data is outdated.
            continue;
        }
        alive.push(id.to_string());
    }
    if node.outdated().is_some() && !alive.is_empty() {
        return Err(Error::Precondition(format!(
            "the data of node {} is older than other nodes know; use node {}",
            node.id(),
            alive[0]
        )));
    }
    if node.has_diverged_metadata() && !alive.is_empty() {
        // The metadata of this node lacks changes that the running voters have acknowledged.
        return Err(has_newer_metadata(&alive[0], node.id().0));
    }
    if alive.len() > voters.len() / 2 {
        return Err(Error::Precondition(format!(
            "nodes {} run and are a majority; see `quipu doctor` for the reason why they elect no \
             leader",
            alive.join(", ")
        )));
    }
    check_tls_settings(context, voters.iter().map(|id| ReplicaId::node(*id)))
}

/// Fails if a running node has newer metadata.
fn check_is_newest(node: u64, candidates: &[api::MetadataReplica]) -> Result<(), Error> {
    let own = candidates
        .iter()
        .find(|replica| replica.node_id == node)
        .map_or(0, |replica| replica.applied_index);
    let newest = candidates.iter().max_by_key(|replica| replica.applied_index);
    if let Some(newest) = newest
        && newest.applied_index > own
    {
        return Err(has_newer_metadata(newest.node_id, node));
    }
    Ok(())
}

fn has_newer_metadata(other: impl Display, node: u64) -> Error {
    Error::Precondition(format!(
        "node {other} has newer metadata: use it, or stop it to use node {node}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_counts_unless_it_was_replaced_or_has_diverged() {
        let voter = ReplicaId::new(NodeId(2), 5);
        let report = |incarnation, has_diverged| {
            Some(MetadataReport {
                incarnation,
                applied_index: 9,
                has_diverged,
                has_lost_tail: false,
            })
        };
        for (report, expected) in [
            (None, true),
            (report(5, false), true),
            (report(5, true), false),
            (report(6, false), false),
            // The report is older than the voter.
            (report(4, false), true),
            (report(4, true), true),
        ] {
            assert_eq!(may_vote(voter, report), expected, "{report:?}");
        }
    }
}
