//! Sends heartbeats to the other nodes, with reports about the replicas of this node.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use quipu_api::Context;
use quipu_api::peer::{self, Heartbeat};
use quipu_engine::cluster::{Node, Outdated, ReplicaReport, next_tick, tick};
use quipu_engine::raft::ChangedLogs;
use quipu_engine::wait;
use quipu_protocol::types::{LogId, NodeId};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Interval of heartbeats while replicas change.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of heartbeats without changes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of heartbeats with all reports.
const FULL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The reports about this node's replicas that one receiver has got.
struct Reporter<'a> {
    node: &'a Node,
    changed: ChangedLogs,
    sent: HashMap<LogId, ReplicaReport>,
}

impl<'a> Reporter<'a> {
    fn new(node: &'a Node) -> Self {
        let changed = node.partition_shards().counters().changed_logs();
        Self { node, changed, sent: HashMap::new() }
    }

    fn all(&mut self) -> Vec<(LogId, ReplicaReport)> {
        self.changed.take();
        self.sent = self.node.report(None);
        self.sent.clone().into_iter().collect()
    }

    /// Returns the reports that have changed since the last call. An empty report replaces one that
    /// is no longer needed.
    fn changes(&mut self) -> Vec<(LogId, ReplicaReport)> {
        let logs = self.changed.take();
        let mut reports = self.node.report(logs.as_ref());
        let logs =
            logs.unwrap_or_else(|| reports.keys().chain(self.sent.keys()).copied().collect());
        let mut changes = Vec::new();
        for log in logs {
            let report = reports.remove(&log);
            let before = match &report {
                Some(report) => self.sent.insert(log, report.clone()),
                None => self.sent.remove(&log),
            };
            if report != before {
                changes.push((log, report.unwrap_or_default()));
            }
        }
        changes
    }
}

/// Sends heartbeats forever, with one task for each other node.
pub(crate) async fn announce(context: Context) {
    let node = context.node().clone();
    let mut changes = node.partition_shards().counters().watch_changes();
    let mut own = Reporter::new(&node);
    let mut receivers: HashSet<NodeId> = HashSet::new();
    let mut senders = tokio::task::JoinSet::new();
    loop {
        changes.mark_unchanged();
        node.reports().update(node.id(), own.changes(), false);
        for to in node.state().nodes().map(quipu_engine::cluster::command::Node::node_id) {
            if to != node.id() && receivers.insert(to) {
                let context = context.clone();
                senders.spawn(async move {
                    send_heartbeat(&context, to).await;
                    to
                });
            }
        }
        tick(CHECK_INTERVAL).await;
        tokio::select! {
            // New nodes count as changes, too.
            _ = changes.changed() => {}
            Some(ended) = senders.join_next() => {
                receivers.remove(&ended.expect("sending heartbeats does not panic"));
            }
        }
    }
}

/// Sends a last heartbeat to all other nodes: this node is about to stop.
pub async fn announce_shutdown(context: &Context) {
    let node = context.node();
    let others: Vec<_> =
        node.state().nodes().map(quipu_engine::cluster::command::Node::node_id).collect();
    for to in others.into_iter().filter(|to| *to != node.id()) {
        let Ok(channel) = context.channel(to) else { continue };
        let identity = node.identity().clone();
        let heartbeat = Heartbeat { identity, is_stopping: true, ..Heartbeat::default() };
        let response = peer::announce(channel, node, heartbeat);
        // A node that misses it detects the stop by the missing heartbeats.
        wait::at_most(HEARTBEAT_INTERVAL / 2, response).await;
    }
}

/// Sends heartbeats to one node while that node is part of the cluster.
async fn send_heartbeat(context: &Context, to: NodeId) {
    let node = context.node();
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut changes = node.partition_shards().counters().watch_changes();
    let mut reporter = Reporter::new(node);
    let mut due = Instant::now();
    // The time of the last heartbeat with all reports. `None` if the receiver needs them all now.
    let mut all_at: Option<Instant> = None;
    while node.state().node(to).is_some() {
        if all_at.is_some() {
            wait::until(due, changes.changed()).await;
        }
        ticks.tick().await;
        if node.outdated() == Some(Outdated::Directory) {
            // Another data directory can replace this one once the node is silent.
            continue;
        }
        let Ok(channel) = context.channel(to) else { continue };
        changes.mark_unchanged();
        let is_full = all_at.is_none_or(|at| at.elapsed() >= FULL_HEARTBEAT_INTERVAL);
        let changed = if is_full { reporter.all() } else { reporter.changes() };
        if changed.is_empty() && Instant::now() < due && !is_full {
            continue;
        }
        let message = Heartbeat {
            identity: node.identity().clone(),
            journal_sequence: node.dir().journal().synced_sequence(),
            reports: changed,
            is_full,
            metadata_index: node.state().applied_index(),
            is_stopping: false,
            replica_slots: node.replica_slots(),
            is_disk_hanging: node.is_disk_hanging(node.id()),
        };
        let called_at = Instant::now();
        due = next_tick(HEARTBEAT_INTERVAL);
        match peer::announce(channel, node, message).await {
            Ok(needs_full) => {
                node.liveness().on_response(to);
                if needs_full {
                    all_at = None;
                } else if is_full {
                    all_at = Some(called_at);
                }
            }
            Err(silence) => {
                node.liveness().note_silence(to, silence, called_at.into_std());
                all_at = None;
                tokio::time::sleep(CHECK_INTERVAL * 3).await;
            }
        }
    }
}
