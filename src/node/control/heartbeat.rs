//! Sends heartbeats to the other nodes, with reports about the replicas of this node.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::{Outdated, ReplicaReport, next_tick, tick};
use quipu_protocol::types::{LogId, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout, timeout_at};

use crate::api::Context;
use crate::peer::{self, Heartbeat};

/// Interval of heartbeats while replicas change.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of heartbeats without changes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of heartbeats with all reports.
const FULL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The reports of a node about its replicas.
type Reports = Arc<HashMap<LogId, ReplicaReport>>;

/// Sends heartbeats forever, with one task for each other node.
pub(crate) async fn announce(context: Context) {
    let node = context.node().clone();
    let mut changes = node.partition_shards().counters().watch_changes();
    let now = watch::Sender::new(Reports::default());
    let mut listeners: HashSet<NodeId> = HashSet::new();
    let mut speakers = tokio::task::JoinSet::new();
    loop {
        changes.mark_unchanged();
        let reports = node.report();
        if **now.borrow() != reports {
            node.reports().update(node.id(), reports.clone(), true);
            now.send_replace(Arc::new(reports));
        }
        for to in node.state().nodes().map(quipu_engine::cluster::command::Node::node_id) {
            if to != node.id() && listeners.insert(to) {
                let context = context.clone();
                let updates = now.subscribe();
                speakers.spawn(async move {
                    send_heartbeat(&context, to, updates).await;
                    to
                });
            }
        }
        tick(CHECK_INTERVAL).await;
        tokio::select! {
            // New nodes count as changes, too.
            _ = changes.changed() => {}
            Some(ended) = speakers.join_next() => {
                listeners.remove(&ended.expect("sending heartbeats does not panic"));
            }
        }
    }
}

/// Sends a last heartbeat to all other nodes: this node is about to stop.
pub(crate) async fn announce_shutdown(context: &Context) {
    let node = context.node();
    let others: Vec<_> =
        node.state().nodes().map(quipu_engine::cluster::command::Node::node_id).collect();
    for to in others.into_iter().filter(|to| *to != node.id()) {
        let Ok(channel) = context.channel(to) else { continue };
        let identity = node.identity().clone();
        let heartbeat = Heartbeat { identity, is_stopping: true, ..Heartbeat::default() };
        let response = peer::announce(channel, node, heartbeat);
        // A node that misses it detects the stop by the missing heartbeats.
        let _ = timeout(HEARTBEAT_INTERVAL / 2, response).await;
    }
}

/// Returns the reports that differ from the ones before. An empty report replaces one that is no
/// longer needed.
fn changes(reports: &Reports, before: &Reports) -> Vec<(LogId, ReplicaReport)> {
    let is_new = |(log, report): &(&LogId, &ReplicaReport)| before.get(log) != Some(report);
    let new = reports.iter().filter(is_new).map(|(log, report)| (*log, report.clone()));
    let is_gone = |log: &&LogId| !reports.contains_key(log);
    let gone = before.keys().filter(is_gone).map(|log| (*log, ReplicaReport::default()));
    new.chain(gone).collect()
}

/// Sends heartbeats to one node while that node is part of the cluster.
async fn send_heartbeat(context: &Context, to: NodeId, mut now: watch::Receiver<Reports>) {
    let node = context.node();
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sent = Reports::default();
    let mut due = Instant::now();
    let mut all_at: Option<Instant> = None;
    while node.state().node(to).is_some() {
        if all_at.is_some() && Arc::ptr_eq(&now.borrow_and_update(), &sent) {
            let _ = timeout_at(due, now.changed()).await;
        }
        ticks.tick().await;
        let reports = now.borrow_and_update().clone();
        let is_full = all_at.is_none_or(|at| at.elapsed() >= FULL_HEARTBEAT_INTERVAL);
        let changed = if is_full {
            changes(&reports, &Reports::default())
        } else if Arc::ptr_eq(&reports, &sent) {
            Vec::new()
        } else {
            changes(&reports, &sent)
        };
        if changed.is_empty() && Instant::now() < due && !is_full {
            sent = reports;
            continue;
        }
        if node.outdated() == Some(Outdated::Directory) {
            // Another data directory can replace this one once the node is silent.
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
        let Ok(channel) = context.channel(to) else { continue };
        let called_at = Instant::now();
        due = next_tick(HEARTBEAT_INTERVAL);
        match peer::announce(channel, node, message).await {
            Ok(needs_full) => {
                node.liveness().on_response(to);
                sent = reports;
                let last_full = if is_full { Some(called_at) } else { all_at };
                all_at = last_full.filter(|_| !needs_full);
            }
            Err(silence) => {
                node.liveness().note_silence(to, silence, called_at.into_std());
                all_at = None;
                tokio::time::sleep(CHECK_INTERVAL * 3).await;
            }
        }
    }
}
