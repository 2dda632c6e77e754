//! Recovers a partition that lost the majority of its replicas.

use std::time::Duration;

use quipu_engine::cluster::command::{CommandKind, RecoverPartition};
use quipu_engine::cluster::placement;
use quipu_engine::raft::{BOOTSTRAP_INDEX, LostTailVote, ReplicaView, Role, recorded_lost_tail};
use quipu_engine::storage;
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use quipu_protocol::skips;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};
use tokio::time::{Instant, sleep, timeout_at};

use super::CHECK_INTERVAL;
use crate::Freshness;
use crate::cluster::check_tls_settings;
use crate::context::Context;
use crate::error::Error;
use crate::peer::RequestContext;
use crate::tasks::join_limited;

/// Maximum number of nodes that are queried concurrently.
const CONCURRENT_REQUESTS: usize = 16;
/// Time after the end of a node's process in which the node counts as restarting, and not as lost.
const RESTART_TIME: Duration = Duration::from_secs(10);
/// Number of leader epochs that a partition skips, because its lost replicas may have used them.
/// Kafka clients ignore a leader with a lower leader epoch than they have seen. The number is far
/// below Raft's `term_jump_max`, above which a new replica ignores the heartbeats of its leader.
const LEADER_EPOCHS_SKIPPED: u64 = 10_000;

/// Describes the copy of a partition on this node. The search for missing records ends after half
/// of the call's time.
///
/// # Errors
/// [`Error::UnknownTopic`], [`Error::UnknownPartition`], [`Error::Storage`].
pub async fn describe_copy(
    context: &Context,
    request: api::DescribeCopyRequest,
    call: RequestContext,
) -> Result<api::DescribeCopyResponse, Error> {
    let log = context.any_target(&request.topic, request.partition).await?.log;
    let dir = context.node().dir().clone();
    let until = Instant::now() + call.time_left() / 2;
    let read = move || -> storage::Result<_> {
        let Some(copy) = dir.find_copy(log, BOOTSTRAP_INDEX)? else { return Ok(None) };
        let report = dir.inspect_copy(&copy, &mut || Instant::now() < until)?;
        let mut lost_tail = recorded_lost_tail(&dir, log);
        if copy.is_quarantined {
            lost_tail = None;
        }
        Ok(Some((copy, report, lost_tail)))
    };
    let Some((copy, report, lost_tail)) = context.check_copy(read).await?? else {
        return Ok(api::DescribeCopyResponse::default());
    };
    let has_diverged = lost_tail.is_some_and(LostTailVote::is_diverged);
    let lost_index = match lost_tail {
        Some(lost) if !has_diverged => lost.index,
        _ => 0,
    };
    let view = context.node().inspect_replica(log).await.unwrap_or(ReplicaView::Nothing);
    let state = match &view {
        _ if copy.is_quarantined => api::CopyState::Quarantined,
        _ if has_diverged => api::CopyState::Diverged,
        ReplicaView::Runs(_) => api::CopyState::Running,
        ReplicaView::WaitsForRepair(_) | ReplicaView::Nothing => api::CopyState::Stopped,
    };
    let replica = match &view {
        ReplicaView::Runs(replica) => Some(replica),
        ReplicaView::WaitsForRepair(_) | ReplicaView::Nothing => None,
    };
    let is_stopped = context.node().report(None).get(&log).is_some_and(|report| report.is_stopped);
    let leader = match replica {
        // The leader that a stopped replica knows is outdated.
        Some(replica) if !is_stopped => replica.leader,
        _ => None,
    };
    let missing = report.missing.into_iter();
    let copy = api::PartitionCopy {
        node: context.node().id().0,
        state: state.into(),
        is_leader: replica.is_some_and(|replica| replica.role == Role::Leader),
        leader_epoch: replica.map_or(0, |replica| replica.term),
        log_start_offset: report.log_start_offset,
        log_end_offset: report.log_end_offset,
        end_time_ms: report.end_time_ms,
        missing: missing.map(|gap| api::OffsetRange { start: gap.start, end: gap.end }).collect(),
        checked_offset: report.checked_offset,
        lost_entries: report.lost_entries.max(lost_index.saturating_sub(report.last_index)),
        end_leader_epoch: report.last_term,
        end_index: report.last_index,
        leader_node: leader.map_or(0, |leader| leader.node().0),
    };
    Ok(api::DescribeCopyResponse { copy: Some(copy) })
}

/// Makes the copy on one node the only replica of a partition that has no leader. If no copy is
/// left, the request can allow an empty log instead.
///
/// # Errors
/// [`Error::Precondition`] if the partition has a leader, or if the node does not answer or has no
/// copy. Also the errors of [`Context::propose`].
pub async fn recover(
    context: &Context,
    mut request: api::RecoverPartitionRequest,
    call: RequestContext,
) -> Result<api::RecoverPartitionResponse, Error> {
    context.state(Freshness::Linearizable).await?;
    let target = context.any_target(&request.topic, request.partition).await?;
    let state = context.node().state();
    if request.node != 0 && state.node(NodeId(request.node)).is_none() {
        return Err(Error::UnknownNode(request.node));
    }
    let partition = state
        .topic(target.topic())
        .and_then(|topic| topic.partitions.get(target.partition as usize))
        .ok_or_else(|| Error::UnknownTopic(request.topic.clone()))?;
    let (copies, silent_nodes) = copies(context, &request, call).await?;
    let preferred_leader = ReplicaId(partition.desired_replicas()[0]).node().0;
    let is_empty = copies.is_empty();
    let log_end_offset = if is_empty {
        check_empty(&request, &silent_nodes)?;
        if request.node == 0 {
            request.node = preferred_leader;
        }
        0
    } else {
        if request.node == 0 {
            request.node = newest(&request, &copies, &silent_nodes)?;
        }
        check(&request, &copies, &silent_nodes)?
    };
    check_tls_settings(context, partition.all_replicas().map(ReplicaId::node))?;
    let slots = context.node().all_replica_slots();
    let replicas =
        placement::after_recovery(&state, &slots, partition, request.node, &silent_nodes);
    let mut response =
        api::RecoverPartitionResponse { copies, silent_nodes, replicas, leader_epoch: 0 };
    if request.validate_only {
        return Ok(response);
    }
    let current = context.node().leader_of(target.log).map_or(0, |leader| leader.term);
    let former = partition.recovery.map_or(0, |recovery| recovery.leader_epoch);
    let epochs = response.copies.iter().map(|copy| copy.leader_epoch.max(copy.end_leader_epoch));
    let leader_epoch = epochs.chain([current, former]).max().unwrap_or(0) + LEADER_EPOCHS_SKIPPED;
    let longest = response.copies.iter().map(|copy| copy.log_end_offset).max().unwrap_or(0);
    let recover = RecoverPartition {
        id: target.topic(),
        partition: target.partition,
        partition_epoch: partition.epoch,
        nodes: response.replicas.clone(),
        leader_epoch,
        log_end_offset,
        skips: skips::needed_for(longest - log_end_offset),
        is_empty,
        preferred_leader,
    };
    context.propose(CommandKind::RecoverPartition(recover)).await?;
    response.leader_epoch = wait_for_leader(context, target.log, leader_epoch, call.deadline).await;
    Ok(response)
}

/// Returns the node with the newest copy, preferably one that lacks nothing.
///
/// DURABILITY: an acknowledged record is in every copy whose last entry has a higher term, or the
/// same term and a higher index. This is the rule by which Raft elects leaders. After a restore,
/// two histories can have the same term. Then a copy that has not diverged from the leader wins,
/// because clients rely on the leader's latest records.
fn newest(
    request: &api::RecoverPartitionRequest,
    copies: &[api::PartitionCopy],
    silent_nodes: &[u64],
) -> Result<u64, Error> {
    if let ([only], []) = (copies, silent_nodes) {
        // There is nothing to choose from, whatever the copy lacks.
        return Ok(only.node);
    }
    let api::RecoverPartitionRequest { topic, partition, .. } = request;
    let newest = copies.iter().max_by_key(|copy| {
        (copy.end_leader_epoch, !has_diverged(copy), copy.end_index, is_whole(copy))
    });
    let newest = newest.expect("the caller has found a copy");
    // If the newest copy has a defect, each choice can lose records, so the operator must choose.
    if has_diverged(newest) {
        return Err(Error::Precondition(format!(
            "the newest copy of {topic}/{partition}, on node {}, has diverged; select a node",
            newest.node
        )));
    }
    if !is_whole(newest) {
        return Err(Error::Precondition(format!(
            "the newest copy of {topic}/{partition}, on node {0}, lacks records; select a node, \
             for example with `quipu recover {topic} --partition {partition} --node {0}`",
            newest.node
        )));
    }
    Ok(newest.node)
}

/// Checks that a partition of which no copy was found may continue with an empty log.
fn check_empty(request: &api::RecoverPartitionRequest, silent_nodes: &[u64]) -> Result<(), Error> {
    let api::RecoverPartitionRequest { topic, partition, .. } = request;
    // DURABILITY: a silent node can have all records, and can even lead the partition.
    if let Some(node) = silent_nodes.first() {
        return Err(Error::Precondition(format!(
            "no node that answers has a copy of {topic}/{partition}; start node {node}, with an \
             empty data directory only if its disk is lost"
        )));
    }
    if !request.allow_empty {
        return Err(Error::Precondition(format!(
            "no node has a copy of {topic}/{partition}; if no disk and no backup can bring the \
             records back, continue without them: add --allow-empty"
        )));
    }
    Ok(())
}

/// Returns true if a copy has no known gaps, and has lost no entries at its end.
fn is_whole(copy: &api::PartitionCopy) -> bool {
    copy.missing.is_empty() && copy.lost_entries == 0
}

fn has_diverged(copy: &api::PartitionCopy) -> bool {
    copy.state() == api::CopyState::Diverged
}

/// Checks that the partition may continue from the copy on the requested node. Returns the offset
/// at which this copy ends.
fn check(
    request: &api::RecoverPartitionRequest,
    copies: &[api::PartitionCopy],
    silent_nodes: &[u64],
) -> Result<u64, Error> {
    let api::RecoverPartitionRequest { topic, partition, node, .. } = request;
    // DURABILITY: a leader that any replica knows forbids the recovery. The node that serves this
    // call may be the only one that cannot reach the leader.
    if let Some(copy) = copies.iter().find(|copy| copy.leader_node != 0) {
        return Err(Error::Precondition(format!(
            "{topic}/{partition} has a leader on node {} and needs no recovery",
            copy.leader_node
        )));
    }
    if silent_nodes.contains(node) {
        let text =
            format!("node {node} does not answer; start it, or use the copy of another node");
        return Err(Error::Precondition(text));
    }
    let Some(copy) = copies.iter().find(|copy| copy.node == *node) else {
        let nodes: Vec<String> = copies.iter().map(|copy| copy.node.to_string()).collect();
        let others = format!("use one of the nodes that have one: {}", nodes.join(", "));
        let text = format!("node {node} has no copy of {topic}/{partition}; {others}");
        return Err(Error::Precondition(text));
    };
    Ok(copy.log_end_offset)
}

/// Collects the copies of all nodes. Returns the copies, and the nodes that did not answer.
///
/// # Errors
/// [`Error::Precondition`] if a node is still starting. Its copy may be the newest one.
async fn copies(
    context: &Context,
    request: &api::RecoverPartitionRequest,
    call: RequestContext,
) -> Result<(Vec<api::PartitionCopy>, Vec<u64>), Error> {
    let state = context.node().state();
    let nodes: Vec<u64> = state.nodes().map(|node| node.id).collect();
    let requests = nodes.into_iter().map(|node| async move {
        // The rest of the time is reserved for the recovery itself.
        let until = Instant::now() + call.time_left() * 3 / 4;
        (node, copy_on(context, NodeId(node), request, until, call).await)
    });
    let responses = join_limited(CONCURRENT_REQUESTS, requests).await;
    let mut copies = Vec::new();
    let mut silent_nodes = Vec::new();
    for (node, found) in responses {
        match found {
            Ok(found) => copies.extend(found.copy),
            Err(error) if error.reason() == Some(ErrorReason::NodeStarting) => {
                let text = format!("node {node} is starting; try again when it runs, or stop it");
                return Err(Error::Precondition(text));
            }
            Err(error) => {
                tracing::info!(node, %error, "cannot get a node's copy of a partition");
                silent_nodes.push(node);
            }
        }
    }
    Ok((copies, silent_nodes))
}

/// Asks a node for its copy. If the node is restarting, tries again until `until`.
///
/// DURABILITY: the recovery leaves out the copy of a node that does not answer, although it can be
/// the newest one.
async fn copy_on(
    context: &Context,
    node: NodeId,
    request: &api::RecoverPartitionRequest,
    until: Instant,
    call: RequestContext,
) -> Result<api::DescribeCopyResponse, Error> {
    let topic = request.topic.clone();
    let describe = api::DescribeCopyRequest { topic, partition: request.partition };
    if node == context.node().id() {
        return describe_copy(context, describe, call).await;
    }
    let mut last_error = Error::OutcomeUnknown;
    while let Ok(response) = timeout_at(until, context.forward(node, describe.clone(), call)).await
    {
        let Err(error) = response else { return response };
        let is_starting = error.reason() == Some(ErrorReason::NodeStarting);
        let liveness = context.node().liveness();
        let may_return = liveness.has_just_ended(node, RESTART_TIME) || liveness.is_heard(node);
        if !is_starting && !may_return {
            // Nothing suggests that the node is restarting.
            return Err(error);
        }
        if Instant::now() >= until {
            return Err(error);
        }
        last_error = error;
        sleep(CHECK_INTERVAL).await;
    }
    Err(last_error)
}

/// Waits until a partition has a leader in a later epoch. Returns that epoch, or 0 if the time is
/// over.
async fn wait_for_leader(
    context: &Context,
    log: LogId,
    leader_epoch: u64,
    deadline: Instant,
) -> u64 {
    while Instant::now() < deadline {
        if let Some(leader) = context.node().leader_of(log)
            && leader.term > leader_epoch
        {
            return leader.term;
        }
        sleep(CHECK_INTERVAL).await;
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(node: u64, end_leader_epoch: u64, end_index: u64) -> api::PartitionCopy {
        api::PartitionCopy { node, end_leader_epoch, end_index, ..Default::default() }
    }

    #[test]
    fn the_newest_copy_is_preferably_a_whole_one() {
        let request = api::RecoverPartitionRequest::default();
        let newest = |copies: &[api::PartitionCopy]| newest(&request, copies, &[]).ok();
        assert_eq!(newest(&[copy(1, 2, 9), copy(2, 3, 5), copy(3, 3, 4)]), Some(2));
        let damaged = |of: api::PartitionCopy| api::PartitionCopy {
            missing: vec![api::OffsetRange { start: 0, end: 1 }],
            ..of
        };
        assert_eq!(newest(&[copy(1, 3, 5), damaged(copy(2, 3, 5))]), Some(1));
        assert_eq!(newest(&[copy(1, 3, 5), damaged(copy(2, 3, 6))]), None, "the operator decides");
        assert_eq!(newest(&[damaged(copy(2, 3, 6))]), Some(2), "there is no choice");
    }

    #[test]
    fn a_diverged_copy_is_never_chosen() {
        let request = api::RecoverPartitionRequest::default();
        let newest = |copies: &[api::PartitionCopy]| newest(&request, copies, &[]).ok();
        let diverged =
            api::PartitionCopy { state: api::CopyState::Diverged.into(), ..copy(1, 3, 9) };
        assert_eq!(newest(&[diverged.clone(), copy(2, 3, 5)]), Some(2));
        assert_eq!(newest(&[diverged, copy(2, 2, 5)]), None, "the copy of the leader is missing");
    }

    /// Only the node that serves the call may have lost its connection to the leader.
    #[test]
    fn a_partition_whose_leader_a_replica_knows_is_not_recovered() {
        let request = api::RecoverPartitionRequest { node: 3, ..Default::default() };
        let mut copies = [copy(2, 1, 1), copy(3, 1, 1)];
        assert!(check(&request, &copies, &[1]).is_ok());
        copies[0].leader_node = 1;
        assert!(matches!(check(&request, &copies, &[1]), Err(Error::Precondition(_))));
    }

    #[test]
    fn an_empty_log_needs_consent_and_the_answers_of_all_nodes() {
        let request = api::RecoverPartitionRequest::default();
        let text = check_empty(&request, &[]).unwrap_err().to_string();
        assert!(text.contains("--allow-empty"), "{text}");
        let request = api::RecoverPartitionRequest { allow_empty: true, ..request };
        assert!(check_empty(&request, &[]).is_ok());
        assert!(matches!(check_empty(&request, &[2]), Err(Error::Precondition(_))));
    }
}
