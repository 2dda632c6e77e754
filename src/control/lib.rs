//! The background tasks of a node. Each compares the metadata with the state of the cluster, and
//! corrects the differences.
//!
//! | file | purpose |
//! |---|---|
//! | `reconciler` | creates and deletes replicas as the metadata specifies; registers the node |
//! | `rejoin` | joins the cluster again after other nodes have rejected the data of this one |
//! | `heartbeat` | sends reports about the replicas of this node to the others |
//! | `readiness` | decides whether the node is ready |
//! | `reassignment` | moves replicas and leaders of the partitions that this node leads |
//! | `transfers` | delays the next transfer after a failed one |
//! | `verification` | reads a log before other replicas are removed |
//! | `membership` | adds and removes nodes, on the metadata's leader |
//! | `coordinator` | members and assignments of consumer groups |
//! | `group_starts` | moves groups back that start after the end of a partition |
//! | `measurements` | measures sizes and lags in regular intervals |
//! | `disk` | detects a disk that hangs |
//! | `retention` | deletes expired records |
//! | `compaction` | removes records that a later one with the same key has replaced |
//! | `erasure` | removes the bytes of deleted records from all files |
//! | `records` | transfers compacted records that a replica lacks |
//! | `clock` | records the time, so that all nodes notice a jump of the clocks |
//! | `scrub` | reads all segments regularly to find corruption |
//! | `transactions` | ends transactions that stay open |
//! | `issuer` | fetches the keys of the OpenID Connect issuer |
//! | `upgrade` | finalizes upgrades |
//! | `problems/` | the checks of `quipu doctor`, which run on request |
//!
//! [`start_tasks`] starts them. Queues, links and buckets have their own tasks.

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod clock;
pub mod compaction;
pub(crate) mod coordinator;
pub mod disk;
mod erasure;
pub(crate) mod group_starts;
pub mod heartbeat;
pub mod issuer;
pub mod measurements;
pub mod membership;
pub mod problems;
pub mod readiness;
pub mod reassignment;
pub(crate) mod reconciler;
pub mod records;
pub mod rejoin;
pub mod retention;
pub(crate) mod scrub;
pub mod transactions;
mod transfers;
pub mod upgrade;
mod verification;

use std::sync::Arc;
use std::time::Duration;

use quipu_api::Context;
use quipu_api::clients::audit;
use quipu_api::outbound::http_client::Connector;
use quipu_engine::cluster::command;
use quipu_engine::partition::CompactionConfig;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::readiness::{IsReady, Readiness};

/// The settings of the background tasks.
pub struct Config {
    pub slow_disk_timeout: Duration,
    pub retention_interval: Duration,
    pub scrub_interval: Duration,
    pub compaction: CompactionConfig,
    /// Connects to the OpenID Connect issuer.
    pub issuer: Connector,
}

/// Adds the tasks of this crate to `tasks`. `registration` describes this node for the metadata.
pub fn start_tasks(
    context: &Context,
    config: Config,
    registration: command::Node,
    readiness: Arc<Readiness>,
    tasks: &mut JoinSet<()>,
) {
    let runner = context.runner();

    // These loops cannot fail: they publish the state of this node.
    let node = context.node().clone();
    tasks.spawn(runner.guard("metadata", async move { node.follow().await }));
    let node = context.node().clone();
    let published = readiness.clone();
    tasks.spawn(runner.guard("readiness", async move { published.follow(&node).await }));
    let node = context.node();
    tasks.spawn(runner.guard("disk", disk::watch(node.clone(), config.slow_disk_timeout)));
    tasks.spawn(runner.guard("heartbeats", heartbeat::announce(context.clone())));
    tasks.spawn(runner.guard("groups", coordinator::publish_groups(context.clone())));
    tasks.spawn(runner.guard("audit_log", audit::flush_regularly(context.clients().clone())));

    // The nodes and replicas of the cluster.
    let (found, present) = watch::channel(reconciler::Progress::default());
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
        tasks.spawn(runner.run(issuer::KeyFetcher::new(context, config.issuer)));
    }

    // The logs.
    tasks.spawn(runner.run(retention::Retention::new(context, config.retention_interval)));
    tasks.spawn(runner.run(compaction::Compaction::new(context, config.compaction)));
    tasks.spawn(runner.run(erasure::Erasure::new(context)));
    tasks.spawn(runner.run(records::RecordTransfers::new(context)));
    tasks.spawn(runner.run(scrub::Scrubber::new(context, config.scrub_interval)));
    tasks.spawn(runner.run(transactions::OpenTransactions::new(context)));
    tasks.spawn(runner.run(transactions::UnfinishedTransactions::new(context)));

    // Consumer groups.
    tasks.spawn(runner.run(coordinator::Coordinator::new(context)));
    tasks.spawn(runner.run(coordinator::SessionExpiry::new(context)));
    tasks.spawn(runner.run(coordinator::OffsetCleanup::new(context)));
    tasks.spawn(runner.run(group_starts::StartCheck::new(context)));
}
