//! The background tasks of a node. [`crate::tasks`] runs them, and reports their failures.

use std::sync::Arc;

use quipu_engine::cluster::command;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Connectors;
use super::capacity::Capacity;
use crate::api::access::audit;
use crate::api::{Context, queue};
use crate::config::ServerConfig;
use crate::control::{
    Readiness, clock, compaction, coordinator, disk, group_starts, heartbeat, issuer, measurements,
    membership, reassignment, reconciler, records, rejoin, retention, scrub, transactions, upgrade,
};
use crate::{bucket, link, webhook};

/// Starts all tasks. They end when the returned set is dropped.
pub(super) fn start(
    config: &ServerConfig,
    context: &Context,
    registration: command::Node,
    readiness: Arc<Readiness>,
    connectors: Connectors,
    capacity: Capacity,
) -> JoinSet<()> {
    let runner = context.runner();
    let mut tasks = JoinSet::new();

    // These loops cannot fail: they publish the state of this node, or start other tasks.
    let node = context.node().clone();
    tasks.spawn(runner.guard("metadata", async move { node.follow().await }));
    let node = context.node().clone();
    let published = readiness.clone();
    tasks.spawn(runner.guard("readiness", async move { published.follow(&node).await }));
    let node = context.node();
    tasks.spawn(runner.guard("capacity", capacity.report(node.clone())));
    tasks.spawn(runner.guard("disk", disk::watch(node.clone(), config.raft.slow_disk_timeout)));
    tasks.spawn(runner.guard("heartbeats", heartbeat::announce(context.clone())));
    tasks.spawn(runner.guard("groups", coordinator::publish_groups(context.clone())));
    tasks.spawn(runner.guard("audit_log", audit::flush_regularly(context.clone())));
    tasks.spawn(
        runner.guard("webhooks", webhook::send_queues(context.clone(), connectors.webhooks)),
    );
    tasks.spawn(runner.guard("link_partners", link::follow::follow_clusters(context.clone())));

    // The nodes and replicas of the cluster.
    let (found, present) = watch::channel(None);
    let joined = registration.clone();
    tasks.spawn(runner.run(reconciler::Registration::new(context, joined, found, &readiness)));
    tasks.spawn(runner.run(reconciler::Reconciler::new(context, present, readiness)));
    tasks.spawn(runner.run(rejoin::Rejoin::new(context, registration)));
    tasks.spawn(runner.run(membership::Controller::new(context)));
    tasks.spawn(runner.run(reassignment::Reassignments::new(context)));
    tasks.spawn(runner.run(upgrade::Finalizer::new(context)));
    tasks.spawn(runner.run(clock::Recorder::new(context)));
    tasks.spawn(runner.run(measurements::Measurer::new(context)));
    if context.issuer().is_some() {
        tasks.spawn(runner.run(issuer::KeyFetcher::new(context, connectors.issuer)));
    }

    // The logs.
    tasks.spawn(runner.run(retention::Retention::new(context, config.retention_interval)));
    tasks.spawn(runner.run(compaction::Compaction::new(context, config.compaction)));
    tasks.spawn(runner.run(records::RecordCopies::new(context)));
    tasks.spawn(runner.run(scrub::Scrubber::new(context, config.scrub_interval)));
    tasks.spawn(runner.run(transactions::OpenTransactions::new(context)));
    tasks.spawn(runner.run(transactions::UnfinishedTransactions::new(context)));
    bucket::start_tasks(context, config.storage.segment_bytes, &mut tasks);

    // Groups and queues.
    tasks.spawn(runner.run(coordinator::Coordinator::new(context)));
    tasks.spawn(runner.run(coordinator::SessionExpiry::new(context)));
    tasks.spawn(runner.run(coordinator::OffsetCleanup::new(context)));
    tasks.spawn(runner.run(group_starts::StartCheck::new(context)));
    queue::tasks::start(context, &mut tasks);

    // Links to other clusters.
    tasks.spawn(runner.run(link::follow::OwnerCheck::new(context)));
    tasks.spawn(runner.run(link::copy::CopyTasks::new(context)));
    tasks.spawn(runner.run(link::reports::Reporters::new(context)));
    tasks.spawn(runner.run(link::hand_over::HandOvers::new(context)));
    tasks.spawn(runner.run(link::roles::Roles::new(context)));
    tasks
}
