//! The background tasks of a node. [`quipu_api::tasks`] runs them, and reports their failures.

use std::sync::Arc;

use quipu_api::group::removals::Removals;
use quipu_api::{Context, queue};
use quipu_control::Readiness;
use quipu_engine::cluster::command;
use tokio::task::JoinSet;

use super::Connectors;
use super::capacity::Capacity;
use crate::config::ServerConfig;

/// Starts all tasks. They end when the returned set is dropped.
pub(super) fn start(
    config: &ServerConfig,
    context: &Context,
    registration: command::Node,
    readiness: Arc<Readiness>,
    connectors: Connectors,
    capacity: Capacity,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let control = quipu_control::Config {
        slow_disk_timeout: config.raft.slow_disk_timeout,
        retention_interval: config.retention_interval,
        scrub_interval: config.scrub_interval,
        compaction: config.compaction,
        issuer: connectors.issuer,
    };
    quipu_control::start_tasks(context, control, registration, readiness, &mut tasks);
    queue::tasks::start(context, connectors.webhooks, &mut tasks);
    tasks.spawn(context.runner().run(Removals::new(context)));
    quipu_bucket::start_tasks(context, config.storage.segment_bytes, &mut tasks);
    quipu_link::start_tasks(context, &mut tasks);
    tasks.spawn(context.runner().guard("capacity", capacity.report(context.node().clone())));
    tasks.spawn(context.runner().guard("pauses", context.clone().watch_pauses()));
    tasks
}
