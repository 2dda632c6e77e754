//! The nodes' reports about their replicas.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use quipu_protocol::types::{LogId, NodeId, ReplicaId};

/// The leader of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    /// Term of the leader.
    pub term: u64,
}

/// The report of a node about its replica of a partition. A node has nothing to report about a
/// healthy follower.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaReport {
    /// Term in which the replica leads the partition. 0 if it does not lead.
    pub term: u64,
    /// True if the replica does not run, or leads but commits nothing.
    pub is_stopped: bool,
    /// If the replica leads: the replicas that lack committed entries.
    pub behind: Vec<ReplicaId>,
}

type ReportsByLog = HashMap<LogId, Vec<(NodeId, ReplicaReport)>>;

/// The last reports of all nodes, also of those that have stopped since.
#[derive(Debug, Default)]
pub struct ReplicaReports {
    by_log: RwLock<ReportsByLog>,
    updates: AtomicU64,
}

impl ReplicaReports {
    fn read(&self) -> RwLockReadGuard<'_, ReportsByLog> {
        self.by_log.read().expect("no thread panics while it holds the lock")
    }

    fn write(&self) -> RwLockWriteGuard<'_, ReportsByLog> {
        self.by_log.write().expect("no thread panics while it holds the lock")
    }

    /// Returns the leader with the highest term. Only a hint: Raft decides.
    pub fn leader(&self, log: LogId) -> Option<Leader> {
        self.inspect(log, leader_in)
    }

    /// Calls `inspect` with the reports about a log.
    pub fn inspect<T>(
        &self,
        log: LogId,
        inspect: impl FnOnce(&[(NodeId, ReplicaReport)]) -> T,
    ) -> T {
        inspect(self.read().get(&log).map_or(&[], Vec::as_slice))
    }

    /// Returns how often the reports have changed.
    pub(super) fn updates(&self) -> u64 {
        self.updates.load(Ordering::Acquire)
    }

    /// Stores the reports of a node. If they are `complete`, they replace all earlier ones of the
    /// node. An empty report removes the one before.
    pub fn update(
        &self,
        node: NodeId,
        reports: impl IntoIterator<Item = (LogId, ReplicaReport)>,
        is_complete: bool,
    ) {
        let mut reports: HashMap<_, _> = reports.into_iter().collect();
        if is_complete {
            self.keep_differences(node, &mut reports);
        }
        if reports.is_empty() {
            return;
        }
        let mut by_log = self.write();
        let mut has_changed = false;
        for (log, report) in reports {
            has_changed |= replace(by_log.entry(log).or_default(), node, report);
        }
        // With the lock, so that a reader that knows the new number also finds the reports.
        self.updates.fetch_add(has_changed.into(), Ordering::Release);
    }

    /// Turns all reports of a node into those that have changed. Requests are routed meanwhile,
    /// because this only reads.
    fn keep_differences(&self, node: NodeId, reports: &mut HashMap<LogId, ReplicaReport>) {
        for (log, of_log) in self.read().iter() {
            if let Some((_, known)) = of_log.iter().find(|(from, _)| *from == node)
                && reports.entry(*log).or_default() == known
            {
                reports.remove(log);
            }
        }
    }

    /// Removes the logs for which `is_there` returns false.
    pub fn retain(&self, is_there: impl Fn(LogId) -> bool) {
        self.write().retain(|log, _| is_there(*log));
    }
}

/// Replaces the report of a node in the reports about a log. Returns true if it differs from the
/// one before.
fn replace(of_log: &mut Vec<(NodeId, ReplicaReport)>, node: NodeId, report: ReplicaReport) -> bool {
    let before = of_log.extract_if(.., |(from, _)| *from == node).last();
    let has_changed = before.map_or_default(|(_, before)| before) != report;
    if report != ReplicaReport::default() {
        // Most logs have one report.
        of_log.reserve_exact(1);
        of_log.push((node, report));
    }
    has_changed
}

/// Returns the leader with the highest term in the reports about a log.
pub(super) fn leader_in(reports: &[(NodeId, ReplicaReport)]) -> Option<Leader> {
    let leaders = reports.iter().filter(|(_, report)| report.term > 0);
    let last = leaders.max_by_key(|(_, report)| report.term);
    last.map(|(node, report)| Leader { node: *node, term: report.term })
}
