//! Recovers a partition that lost the majority of its replicas.

use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::bucket::BucketMode;
use quipu_engine::cluster::command::{CommandKind, RecoverPartition};
use quipu_engine::cluster::command::{Id, Topic};
use quipu_engine::cluster::placement;
use quipu_engine::raft::{BOOTSTRAP_INDEX, LostTailVote, ReplicaView, Role, recorded_lost_tail};
use quipu_engine::storage;
use quipu_protocol::advice;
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
use crate::topic_settings::REMOTE_STORAGE;

/// Maximum number of nodes that are queried concurrently.
const CONCURRENT_REQUESTS: usize = 16;
/// Time after the end of a node's process in which the node counts as restarting, and not as lost.
const RESTART_TIME: Duration = Duration::from_secs(10);
/// Number of leader epochs that a partition skips, because its lost replicas may have used them.
/// Kafka clients ignore a leader with a lower leader epoch than they have seen. The number is far
/// below Raft's `term_jump_max`, above which a new replica ignores the heartbeats of its leader.
const LEADER_EPOCHS_SKIPPED: u64 = 10_000;

/// Describes the files of a partition's replica on this node. The search for missing records ends
/// after half of the call's time.
///
/// # Errors
/// [`Error::UnknownTopic`], [`Error::UnknownPartition`], [`Error::Storage`].
pub async fn describe_replica_files(
    context: &Context,
    request: api::DescribeReplicaFilesRequest,
    call: RequestContext,
) -> Result<api::DescribeReplicaFilesResponse, Error> {
    let log = context.any_target(&request.topic, request.partition).await?.log;
    let dir = context.node().dir().clone();
    let until = Instant::now() + call.time_left() / 2;
    let read = move || -> storage::Result<_> {
        let Some(files) = dir.find_replica_files(log, BOOTSTRAP_INDEX)? else { return Ok(None) };
        let report = dir.inspect_replica_files(&files, &mut || Instant::now() < until)?;
        let mut lost_tail = recorded_lost_tail(&dir, log);
        if files.is_quarantined {
            lost_tail = None;
        }
        Ok(Some((files, report, lost_tail)))
    };
    let Some((files, report, lost_tail)) = context.check_files(read).await?? else {
        return Ok(api::DescribeReplicaFilesResponse::default());
    };
    let has_diverged = lost_tail.is_some_and(LostTailVote::is_diverged);
    let lost_index = match lost_tail {
        Some(lost) if !has_diverged => lost.index,
        _ => 0,
    };
    let view = context.node().inspect_replica(log).await.unwrap_or(ReplicaView::Nothing);
    let state = match &view {
        _ if files.is_quarantined => api::ReplicaFilesState::Quarantined,
        _ if has_diverged => api::ReplicaFilesState::Diverged,
        ReplicaView::Runs(_) => api::ReplicaFilesState::Running,
        ReplicaView::WaitsForRepair(_) | ReplicaView::Nothing => api::ReplicaFilesState::Stopped,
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
    let files = api::ReplicaFiles {
        node_id: context.node().id().0,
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
        leader_id: leader.map_or(0, |leader| leader.node().0),
    };
    Ok(api::DescribeReplicaFilesResponse { files: Some(files) })
}

/// Makes the files on one node the only replica of a partition that has no leader. If no replica is
/// left, the request can allow an empty log instead.
///
/// # Errors
/// [`Error::Precondition`] if the partition has a leader, or if the node does not answer or has no
/// replica. Also the errors of [`Context::propose`].
pub async fn recover(
    context: &Context,
    mut request: api::RecoverPartitionRequest,
    call: RequestContext,
) -> Result<api::RecoverPartitionResponse, Error> {
    context.state(Freshness::Linearizable).await?;
    let target = context.any_target(&request.topic, request.partition).await?;
    let state = context.node().state();
    if request.node_id != 0 && state.node(NodeId(request.node_id)).is_none() {
        return Err(Error::UnknownNode(request.node_id));
    }
    let partition = state
        .topic(target.topic())
        .and_then(|topic| topic.partitions.get(target.partition as usize))
        .ok_or_else(|| Error::UnknownTopic(request.topic.clone()))?;
    let (candidates, silent_nodes) = candidates(context, &request, call).await?;
    let preferred_leader = ReplicaId(partition.desired_replicas()[0]).node().0;
    let is_empty = candidates.is_empty();
    let log_end_offset = if is_empty {
        check_empty(&request, &silent_nodes)?;
        check_has_no_backup(&state, target.topic())?;
        if request.node_id == 0 {
            request.node_id = preferred_leader;
        }
        0
    } else {
        if request.node_id == 0 {
            request.node_id = newest(&request, &candidates, &silent_nodes)?;
        }
        check(&request, &candidates, &silent_nodes)?
    };
    check_tls_settings(context, partition.all_replicas().map(ReplicaId::node))?;
    let slots = context.node().all_replica_slots();
    let replicas =
        placement::after_recovery(&state, &slots, partition, request.node_id, &silent_nodes);
    let mut response = api::RecoverPartitionResponse {
        candidates,
        silent_node_ids: silent_nodes,
        replicas,
        leader_epoch: 0,
    };
    if request.validate_only {
        return Ok(response);
    }
    let current = context.node().leader_of(target.log).map_or(0, |leader| leader.term);
    let former = partition.recovery.map_or(0, |recovery| recovery.leader_epoch);
    let epochs =
        response.candidates.iter().map(|files| files.leader_epoch.max(files.end_leader_epoch));
    let leader_epoch = epochs.chain([current, former]).max().unwrap_or(0) + LEADER_EPOCHS_SKIPPED;
    let longest = response.candidates.iter().map(|files| files.log_end_offset).max().unwrap_or(0);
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

/// Returns the node with the newest replica, preferably one that lacks nothing.
///
/// DURABILITY: an acknowledged record is in every replica whose last entry has a higher term, or
/// the same term and a higher index. This is the rule by which Raft elects leaders. After a
/// restore, two histories can have the same term. Then a replica that has not diverged from the
/// leader wins, because clients rely on the leader's latest records.
fn newest(
    request: &api::RecoverPartitionRequest,
    candidates: &[api::ReplicaFiles],
    silent_nodes: &[u64],
) -> Result<u64, Error> {
    if let ([only], []) = (candidates, silent_nodes) {
        // DURABILITY: every node has responded, so whatever this replica lacks exists nowhere else.
        // The plan shows the missing records before the operator confirms it.
        return Ok(only.node_id);
    }
    let api::RecoverPartitionRequest { topic, partition, .. } = request;
    let newest = candidates.iter().max_by_key(|files| {
        (files.end_leader_epoch, !has_diverged(files), files.end_index, is_whole(files))
    });
    let newest = newest.expect("the caller has found a replica");
    // If the newest replica has a defect, each choice can lose records, so the operator must
    // choose.
    if has_diverged(newest) {
        return Err(Error::Precondition(format!(
            "the newest replica of {topic}/{partition}, on node {}, has diverged; select a node",
            newest.node_id
        )));
    }
    if !is_whole(newest) {
        return Err(Error::Precondition(advice!(
            "the newest replica of {topic}/{partition}, on node {node}, lacks records; select a \
             node, for example with `quipu recover {topic} --partition {partition} --node {node}`",
            topic,
            partition,
            node = newest.node_id
        )));
    }
    Ok(newest.node_id)
}

/// Checks that a partition of which no replica was found may continue with an empty log.
fn check_empty(request: &api::RecoverPartitionRequest, silent_nodes: &[u64]) -> Result<(), Error> {
    let api::RecoverPartitionRequest { topic, partition, .. } = request;
    // DURABILITY: a silent node can have all records, and can even lead the partition.
    if let Some(node) = silent_nodes.first() {
        return Err(Error::Precondition(format!(
            "no node that answers has a replica of {topic}/{partition}; start node {node}, with an \
             empty data directory only if its disk is lost"
        )));
    }
    if !request.allow_empty {
        return Err(Error::Precondition(format!(
            "no node has a replica of {topic}/{partition}; if no disk and no backup can bring the \
             records back, continue without them: add --allow-empty"
        )));
    }
    Ok(())
}

/// Fails if the bucket has the records of a topic.
///
/// DURABILITY: an empty partition does not continue its objects, so the cleaner would delete them.
fn check_has_no_backup(state: &State, topic: Id) -> Result<(), Error> {
    let uploads = state.bucket().is_some_and(|bucket| bucket.mode() != BucketMode::ReadOnly);
    let is_backed_up = |topic: &&Topic| {
        let is_off = topic.settings.get(REMOTE_STORAGE).is_some_and(|value| value == "false");
        // A link or a standby copies its records again.
        uploads
            && !is_off
            && !topic.config.is_memory
            && topic.is_shared()
            && topic.accepts_records()
    };
    let Some(Topic { name, .. }) = state.topic(topic).filter(is_backed_up) else { return Ok(()) };
    Err(Error::Precondition(advice!(
        "the bucket has the records of {name}: run `quipu topic delete {name}`, and then `quipu \
         backup restore --topics {name} --partial`; to give them up instead, first set \
         {REMOTE_STORAGE}=false for the topic",
        name,
        REMOTE_STORAGE
    )))
}

/// Returns true if a replica has no known gaps, and has lost no entries at its end.
fn is_whole(files: &api::ReplicaFiles) -> bool {
    files.missing.is_empty() && files.lost_entries == 0
}

fn has_diverged(files: &api::ReplicaFiles) -> bool {
    files.state() == api::ReplicaFilesState::Diverged
}

/// Checks that the partition may continue from the replica on the requested node. Returns the
/// offset at which this replica ends.
fn check(
    request: &api::RecoverPartitionRequest,
    candidates: &[api::ReplicaFiles],
    silent_nodes: &[u64],
) -> Result<u64, Error> {
    let api::RecoverPartitionRequest { topic, partition, node_id: node, .. } = request;
    // DURABILITY: a leader that any replica knows forbids the recovery. The node that serves this
    // call may be the only one that cannot reach the leader.
    if let Some(files) = candidates.iter().find(|files| files.leader_id != 0) {
        return Err(Error::Precondition(format!(
            "{topic}/{partition} has a leader on node {} and needs no recovery",
            files.leader_id
        )));
    }
    if silent_nodes.contains(node) {
        let text =
            format!("node {node} does not answer; start it, or use the replica of another node");
        return Err(Error::Precondition(text));
    }
    let Some(files) = candidates.iter().find(|files| files.node_id == *node) else {
        let nodes: Vec<String> = candidates.iter().map(|files| files.node_id.to_string()).collect();
        let others = format!("use one of the nodes that have one: {}", nodes.join(", "));
        let text = format!("node {node} has no replica of {topic}/{partition}; {others}");
        return Err(Error::Precondition(text));
    };
    Ok(files.log_end_offset)
}

/// Collects the replica files of all nodes. Returns them, and the nodes that did not answer.
///
/// # Errors
/// [`Error::Precondition`] if a node is still starting. Its replica may be the newest one.
async fn candidates(
    context: &Context,
    request: &api::RecoverPartitionRequest,
    call: RequestContext,
) -> Result<(Vec<api::ReplicaFiles>, Vec<u64>), Error> {
    let state = context.node().state();
    let nodes: Vec<u64> = state.nodes().map(|node| node.id).collect();
    let requests = nodes.into_iter().map(|node| async move {
        // The rest of the time is reserved for the recovery itself.
        let until = Instant::now() + call.time_left() * 3 / 4;
        (node, files_on(context, NodeId(node), request, until, call).await)
    });
    let responses = join_limited(CONCURRENT_REQUESTS, requests).await;
    let mut candidates = Vec::new();
    let mut silent_nodes = Vec::new();
    for (node, found) in responses {
        match found {
            Ok(found) => candidates.extend(found.files),
            Err(error) if error.reason() == Some(ErrorReason::NodeStarting) => {
                let text = format!("node {node} is starting; try again when it runs, or stop it");
                return Err(Error::Precondition(text));
            }
            Err(error) => {
                tracing::info!(node, %error, "cannot get a node's replica of a partition");
                silent_nodes.push(node);
            }
        }
    }
    Ok((candidates, silent_nodes))
}

/// Asks a node to describe its replica files. If the node is restarting, tries again until `until`.
///
/// DURABILITY: the recovery leaves out the replica of a node that does not answer, although it can
/// be the newest one.
async fn files_on(
    context: &Context,
    node: NodeId,
    request: &api::RecoverPartitionRequest,
    until: Instant,
    call: RequestContext,
) -> Result<api::DescribeReplicaFilesResponse, Error> {
    let topic = request.topic.clone();
    let describe = api::DescribeReplicaFilesRequest { topic, partition: request.partition };
    if node == context.node().id() {
        return describe_replica_files(context, describe, call).await;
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

    fn files(node: u64, end_leader_epoch: u64, end_index: u64) -> api::ReplicaFiles {
        api::ReplicaFiles { node_id: node, end_leader_epoch, end_index, ..Default::default() }
    }

    /// Returns the chosen node, or `None` if the operator is asked to select one.
    fn chosen(candidates: &[api::ReplicaFiles]) -> Option<u64> {
        match newest(&api::RecoverPartitionRequest::default(), candidates, &[]) {
            Ok(node) => Some(node),
            Err(error) => {
                assert!(error.to_string().contains("select a node"), "{error}");
                None
            }
        }
    }

    #[test]
    fn the_newest_replica_is_preferably_a_whole_one() {
        assert_eq!(chosen(&[files(1, 2, 9), files(2, 3, 5), files(3, 3, 4)]), Some(2));
        let damaged = |of: api::ReplicaFiles| api::ReplicaFiles {
            missing: vec![api::OffsetRange { start: 0, end: 1 }],
            ..of
        };
        assert_eq!(chosen(&[files(1, 3, 5), damaged(files(2, 3, 5))]), Some(1));
        assert_eq!(
            chosen(&[files(1, 3, 5), damaged(files(2, 3, 6))]),
            None,
            "the operator decides"
        );
        assert_eq!(chosen(&[damaged(files(2, 3, 6))]), Some(2), "there is no choice");
    }

    #[test]
    fn a_diverged_replica_is_never_chosen() {
        let diverged =
            api::ReplicaFiles { state: api::ReplicaFilesState::Diverged.into(), ..files(1, 3, 9) };
        assert_eq!(chosen(&[diverged.clone(), files(2, 3, 5)]), Some(2));
        assert_eq!(
            chosen(&[diverged, files(2, 2, 5)]),
            None,
            "the replica of the leader is missing"
        );
    }

    /// Only the node that serves the call may have lost its connection to the leader.
    #[test]
    fn a_partition_whose_leader_a_replica_knows_is_not_recovered() {
        let request = api::RecoverPartitionRequest { node_id: 3, ..Default::default() };
        let mut candidates = [files(2, 1, 1), files(3, 1, 1)];
        assert!(check(&request, &candidates, &[1]).is_ok());
        candidates[0].leader_id = 1;
        assert!(matches!(check(&request, &candidates, &[1]), Err(Error::Precondition(_))));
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
