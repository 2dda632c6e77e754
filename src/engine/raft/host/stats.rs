//! Counters of a node's shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use quipu_protocol::types::LogId;
use tokio::sync::watch;

use super::catch_up_rate::CatchUpRate;
use super::changes::{ChangeFeed, ChangedLogs};
use crate::raft::error::Dropped;
use crate::raft::group::{Impairment, Role};
use crate::raft::outputs::ReplicaStatus;

/// Counters since the shards were started, and their current state.
#[derive(Debug, Default)]
pub struct Counters {
    /// Rejected frames: corrupt, malformed, or from another cluster or node.
    pub frames_rejected: AtomicU64,
    /// Groups of messages dropped because a shard's queue was full.
    pub inbox_full: AtomicU64,
    /// Frames dropped because a connection was not ready.
    pub frames_lost: AtomicU64,
    /// Times that entries waited for disk space.
    pub appends_stalled: AtomicU64,
    /// Disk reads for followers that are far behind.
    pub cold_reads: AtomicU64,
    /// Attempts to repair corrupt logs.
    pub repairs: AtomicU64,
    /// Times that repeated requests to all other replicas did not return the corrupt entries.
    pub failed_repairs: AtomicU64,
    /// Elections that replicas on this node have started or won.
    pub elections: AtomicU64,
    /// Times that a replica on this node learned of a new leader.
    pub leader_changes: AtomicU64,
    /// See [`Self::changes`].
    changes: watch::Sender<u64>,
    feed: ChangeFeed,
    /// See [`Self::statuses`].
    statuses: AtomicU64,
    /// Behind a lock, because drops are rare.
    dropped: Mutex<BTreeMap<Dropped, u64>>,
    /// True if any group is stalled. Checked first, to avoid the lock.
    has_stalled: AtomicBool,
    is_disk_full: AtomicBool,
    /// Limits the data for new replicas.
    pub catch_up_rate: CatchUpRate,
    /// State of each shard. Written only when it changes.
    states: Mutex<BTreeMap<usize, ShardState>>,
    /// Groups of each shard that are not healthy.
    impairments: Mutex<BTreeMap<usize, Impairments>>,
}

/// State of one or all shards of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardState {
    /// Groups whose entries wait for disk space.
    pub stalled: BTreeSet<LogId>,
    /// Number of corrupt logs.
    pub corrupt_logs: u64,
}

/// Groups that are not healthy, as far as this node knows.
pub type Impairments = BTreeMap<LogId, Impairment>;

/// Adds to a counter.
pub(super) fn count(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}

impl Counters {
    /// Counts changes of a replica's status. Called after the status was published, so that a
    /// caller who sees an unchanged counter has not missed any change.
    pub(super) fn note_status(&self, before: &ReplicaStatus, now: &ReplicaStatus) {
        self.statuses.fetch_add(1, Ordering::Release);
        if now.role != Role::Follower && now.term > before.term {
            count(&self.elections, 1);
        }
        if now.leader.is_some() && now.leader != before.leader {
            count(&self.leader_changes, 1);
        }
        let role_of = |of: &ReplicaStatus| (of.role, of.is_writable, of.term, of.leader);
        if role_of(now) != role_of(before) {
            self.note_change(Some(now.group));
        }
    }

    /// Counts a change of a replica, or with `None` of any replicas. Called after the change can be
    /// seen.
    pub fn note_change(&self, log: Option<LogId>) {
        self.feed.send(log);
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Returns how often a replica on this node was added or removed, or has changed its role,
    /// term, leader or health. Changes of the replicas in the metadata count, too.
    pub fn changes(&self) -> u64 {
        *self.changes.borrow()
    }

    /// Follows the logs of [`Self::changes`].
    pub fn changed_logs(&self) -> ChangedLogs {
        self.feed.subscribe()
    }

    /// Watches [`Self::changes`].
    pub fn watch_changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns how often a replica on this node has published another status. Each commit changes
    /// the status.
    pub fn statuses(&self) -> u64 {
        self.statuses.load(Ordering::Acquire)
    }

    /// Updates the state of a shard.
    pub(super) fn note_state(&self, shard: usize, state: ShardState, is_disk_full: bool) {
        self.is_disk_full.store(is_disk_full, Ordering::Relaxed);
        let mut states = lock(&self.states);
        if states.get(&shard) != Some(&state) {
            states.insert(shard, state);
            let has_stalled = states.values().any(|state| !state.stalled.is_empty());
            self.has_stalled.store(has_stalled, Ordering::Relaxed);
        }
    }

    /// Replaces the groups of a shard that are not healthy.
    pub(super) fn note_impairments(&self, shard: usize, impairments: Impairments) {
        let mut known = lock(&self.impairments);
        let before = known.insert(shard, impairments).unwrap_or_default();
        let now = &known[&shard];
        for log in before.keys().chain(now.keys()).filter(|log| before.get(log) != now.get(log)) {
            self.note_change(Some(*log));
        }
    }

    /// Returns the groups that are not healthy, as far as this node knows.
    pub fn impairments(&self) -> Impairments {
        let impairments = lock(&self.impairments);
        impairments.values().flatten().map(|(group, found)| (*group, found.clone())).collect()
    }

    /// Returns the state of all shards together.
    pub fn state(&self) -> ShardState {
        let mut all = ShardState::default();
        for state in lock(&self.states).values() {
            all.stalled.extend(&state.stalled);
            all.corrupt_logs += state.corrupt_logs;
        }
        all
    }

    /// Returns true if the disk was full recently, or entries of the group wait for space.
    pub(super) fn is_full(&self, group: LogId) -> bool {
        let is_stalled = || lock(&self.states).values().any(|state| state.stalled.contains(&group));
        self.is_disk_full.load(Ordering::Relaxed)
            || (self.has_stalled.load(Ordering::Relaxed) && is_stalled())
    }

    pub(super) fn note_dropped(&self, counts: BTreeMap<Dropped, u64>) {
        if counts.is_empty() {
            return;
        }
        let mut dropped = lock(&self.dropped);
        for (reason, count) in counts {
            *dropped.entry(reason).or_default() += count;
        }
    }

    /// Returns the number of dropped messages by reason.
    pub fn dropped(&self) -> BTreeMap<Dropped, u64> {
        lock(&self.dropped).clone()
    }
}

fn lock<T>(counts: &Mutex<T>) -> MutexGuard<'_, T> {
    counts.lock().expect("no holder of the counts panics")
}
