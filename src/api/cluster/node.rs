//! Describes this node: the facts that other nodes cannot know.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use quipu_engine::cluster::command::{self, topic_of};
use quipu_engine::cluster::placement::{PlacementError, ReplicaSlots};
use quipu_engine::cluster::{Node, StoppedReplica};
use quipu_engine::storage::ShutdownKind;
use quipu_engine::telemetry::Process;
use quipu_protocol::proto::internal::Resource;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::tls::NodeTls;
use quipu_protocol::types::{LogId, now_ms};

use super::{ALIVE_WITHIN, quarantine};
use crate::context::obstacle::Obstacle;
use crate::peer::RequestContext;
use crate::tasks::Failure;
use crate::{Context, Error};

/// Maximum number of stopped replicas in a response, and of partitions that are not compacted.
const REPLICAS_MAX: usize = 100;
/// The first transaction of a cluster needs room for so many replicas.
const FREE_REPLICAS_MIN: u64 = 16;
const TASK_FAILURES_MAX: usize = 1_000;
const TASK_FAILURE_AGE_MIN: Duration = Duration::from_secs(1);

/// Describes the node of `context`.
pub async fn describe(
    context: &Context,
    _: api::DescribeNodeRequest,
    _: RequestContext,
) -> Result<api::DescribeNodeResponse, Error> {
    let node = context.node();
    let dir = node.dir();
    let shards = node.partition_shards().counters().state();
    let process = Process::now();
    let number = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
    let tls = context.channels().tls();
    let tls_error = tls.and_then(NodeTls::reload_error).map(|error| error.to_string());
    Ok(api::DescribeNodeResponse {
        node_id: node.id().0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        clock_ms: now_ms(),
        crash_recovered_ms: if dir.class() == ShutdownKind::Clean {
            0
        } else {
            context.started_ms()
        },
        disk_free_bytes: dir.free_bytes().unwrap_or(0),
        disk_free_limit_bytes: dir.disk_free_limit_bytes(),
        disk_failed: dir.check().is_err(),
        disk_hanging: node.is_disk_hanging(node.id()),
        replica_count: number(node.registry().len() as u64),
        replicas_blocked_by_disk_space: number(shards.stalled.len() as u64),
        corrupt_logs: number(shards.corrupt_logs),
        open_files: process.open_files,
        open_files_max: process.open_files_max,
        memory_maps: process.mappings,
        memory_maps_max: process.mappings_max,
        stopped_replicas: stopped(context),
        quarantined_logs: quarantine::describe(context).await,
        silent_nodes: silent(context.node()),
        refused_calls: context.clients().refused.list(),
        certificate_is_for_other_host: tls.is_some_and(NodeTls::is_certificate_for_other_host),
        duplicate_nodes: context.node().duplicates().waiting(),
        tls_error: tls_error.unwrap_or_default(),
        certificate_expires_ms: tls.and_then(NodeTls::certificate_expires_ms).unwrap_or(0),
        uncompacted_partitions: uncompacted(context),
        task_failures: task_failures(context),
        replica_limit: replica_limit(context).unwrap_or_default(),
        revocation_list_expires_ms: tls.and_then(NodeTls::revocation_list_expires_ms).unwrap_or(0),
        full_users: Vec::from_iter(BTreeSet::from_iter(
            context.clients().full_topics.load().values().cloned(),
        )),
    })
}

/// Returns the error that the next topics would get, if this node has almost no room for replicas.
fn replica_limit(context: &Context) -> Option<String> {
    let ReplicaSlots { free, limited_by: resource } = context.node().replica_slots();
    if free >= FREE_REPLICAS_MIN {
        return None;
    }
    if resource == Resource::DiskSpace {
        // The response reports a full disk in other fields.
        return None;
    }
    Some(PlacementError::NodeFull { node: context.node().id().0, resource }.to_string())
}

/// Returns the failures of the background tasks of this node, except those that have only just
/// begun.
pub fn task_failures(context: &Context) -> Vec<api::TaskFailure> {
    let mut described = Vec::new();
    for failure in
        context.runner().failures(TASK_FAILURE_AGE_MIN).into_iter().take(TASK_FAILURES_MAX)
    {
        let Failure { task, effect, subject, error, age } = failure;
        described.push(api::TaskFailure {
            task: task.to_owned(),
            subject,
            error,
            effect: effect.to_owned(),
            duration_ms: age.as_millis() as u64,
        });
    }
    described
}

/// Returns the replicas on this node that do not run.
fn stopped(context: &Context) -> Vec<api::StoppedReplica> {
    let state = context.node().state();
    let stopped = context.node().stopped_replicas().into_iter();
    let describe = |replica: StoppedReplica| {
        let (topic, partition) = topic_of(replica.log)?;
        let topic = state.topic(topic)?.name.clone();
        let StoppedReplica { reason, is_lost, .. } = replica;
        Some(api::StoppedReplica { topic, partition, reason, lost: is_lost })
    };
    stopped.filter_map(describe).take(REPLICAS_MAX).collect()
}

/// Returns the partitions that this node cannot compact.
fn uncompacted(context: &Context) -> Vec<api::UncompactedPartition> {
    let state = context.node().state();
    let problems = context.obstacles().0.load();
    let describe = |(log, obstacle): (&LogId, &Obstacle)| {
        let (topic, partition) = topic_of(*log)?;
        let topic = state.topic(topic)?.name.clone();
        Some(api::UncompactedPartition { topic, partition, reason: obstacle.reason.clone() })
    };
    problems.iter().filter_map(describe).take(REPLICAS_MAX).collect()
}

/// Returns the nodes that do not answer this one.
fn silent(node: &Node) -> HashMap<u64, api::Silence> {
    let state = node.state();
    let others = state.nodes().map(command::Node::node_id).filter(|id| *id != node.id());
    let silent = others.filter(|id| !node.liveness().is_alive(*id, ALIVE_WITHIN));
    silent.map(|id| (id.0, node.liveness().last_silence(id).unwrap_or_default())).collect()
}
