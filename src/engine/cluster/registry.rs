//! The replicas that run on this node. Creates, opens and deletes them to match the metadata.
//!
//! # Rules
//! * **Unknown data is never deleted.** A log is only deleted if the metadata says that its topic
//!   was deleted, or that the group now has other replicas. Logs unknown to the metadata go to
//!   quarantine.
//! * **A replica exists once it is recorded.** Its log and hard state are on disk before the
//!   journal records the replica's id. An empty log without such a record was never used and is
//!   created again. A record without a log is a lost replica, which is never created again with the
//!   same id.
//! * **A node that has lost its disk does not create its former replicas.** They have voted and
//!   acknowledged records. The node has a higher incarnation than they.
//! * **Only a missing or corrupt log is lost, or one that contradicts the group's.** After any
//!   other error, the replica is kept, the reason is reported, and opening it is retried.
//! * **Only current metadata is used to create and delete replicas.** The metadata of a restarted
//!   node may include a replica that the node has already deleted. If it were created again, it
//!   would have forgotten its votes.
//! * **One thread at a time.** Only [`Registry::reconcile`] opens, creates and deletes logs.
//! * **A replica whose log contradicts the group's is replaced, and its log is quarantined.** The
//!   group needs a working replica, but the old log may contain records that exist nowhere else.
//! * **A replica that is lost during its reassignment is quarantined**, because it may hold the
//!   last copy of some records.
//! * **The log of a missing topic is deleted only if this metadata created the replica and deleted
//!   the topic.** Any other log belongs to a different history.
//! * **A deletion removes the replica's id last**, so that a crash cannot leave a replica that
//!   votes again without its earlier votes.
//! * **Size limits come from current metadata**, because a stale limit could delete records.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use quipu_protocol::types::{LogId, NodeId, ReplicaId};

use super::command::{Id, Partition, Recovery, Topic, topic_of};
use super::identity::{forget_replica, note_replica, quarantine_replica, replica_here};
use super::state::State;
use crate::partition::{AppendBudget, Handle, Replica};
use crate::raft::{
    BOOTSTRAP_INDEX, Durability, Membership, OpenError, ShardPool, SubmitError, create_replica,
    is_unused, open_replica, recover_replica,
};
use crate::storage::{self, DataDir, RecordKind, is_quarantined_log_of};

/// Maximum number of replicas that are created with one round of syncs.
const CREATED_TOGETHER_MAX: usize = 256;
/// Maximum number of copies of a log in quarantine for which a diverged replica is still replaced.
/// An unknown fault could otherwise fill the disk with them.
const QUARANTINED_LOGS_MAX: usize = 3;
/// Maximum number of changed logs that are reconciled alone. For more, one listing of all logs is
/// faster.
pub(super) const CHANGED_LOGS_MAX: usize = 256;

/// The logs that are reconciled, or `None` for all.
type Scope<'a> = Option<&'a BTreeSet<LogId>>;

/// A replica that the metadata assigns to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DesiredReplica {
    replica: ReplicaId,
    durability: Durability,
    /// First members of the group, if this replica is one of them.
    initial_replicas: Option<Membership>,
    /// True if the replica is the first leader of a new group.
    is_first_leader: bool,
    /// Size limit of the log.
    kept_bytes: Option<u64>,
    /// Set if the replica takes over the local files of the log.
    recovery: Option<Recovery>,
}

/// A replica on this node that does not run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoppedReplica {
    pub log: LogId,
    pub replica: ReplicaId,
    /// Reason why it does not run.
    pub reason: String,
    /// True if its log is missing or corrupt, or contradicts that of its group, so that only a
    /// leader or a recovery can repair it. False if it can run once the cause is resolved.
    pub is_lost: bool,
}

/// The next step for a replica that should run on this node and does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Nothing can be done yet.
    Wait,
    Open,
    Create,
    /// Forget this lost replica, and create the desired one.
    Replace(ReplicaId),
    /// The replica is lost, for this reason. The cluster must choose another id.
    Lost(&'static str),
}

/// Returns the next step for the replica `desired`. `recorded` is the replica of the same log in
/// the journal, `has_files` is true if the log has files, and `incarnation` is that of the node.
///
/// DURABILITY: a replica that has existed is never created again. It would have forgotten its votes
/// and records.
fn next_step(
    recorded: Option<ReplicaId>,
    has_files: bool,
    desired: ReplicaId,
    incarnation: u64,
    is_current: bool,
) -> Step {
    match recorded {
        Some(recorded) if has_files && recorded == desired => Step::Open,
        // An older replica is still in the group. It runs or is lost: see
        // `Registry::remove_outdated`.
        Some(_) if has_files => Step::Wait,
        // The node may have deleted the replica already.
        _ if !is_current => Step::Wait,
        Some(recorded) if recorded == desired => Step::Lost("the files of its log are missing"),
        _ if desired.incarnation() < incarnation => Step::Lost("the node has lost its disk since"),
        Some(recorded) => Step::Replace(recorded),
        None => Step::Create,
    }
}

/// Returns true if a completed reassignment has removed `replica`, so that its log may be deleted.
///
/// DURABILITY: the metadata also forgets a new replica that is lost and replaced during its
/// reassignment. It may have voted, and have the last copy of records.
fn is_moved(partition: &Partition, replica: ReplicaId, is_running: bool) -> bool {
    if partition.all_replicas().any(|known| known == replica) {
        return false;
    }
    // If the partition has another replica on this node, that replica may have replaced a lost one.
    let is_replaced = !is_running && partition.replica_on(replica.node()).is_some();
    !is_replaced
}

/// Reason why reconciling was aborted.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    /// An error of the storage engine. After [`storage::Error::Failed`], the node must stop. After
    /// others, a retry may succeed.
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// The node is stopping.
    #[error(transparent)]
    Rejected(#[from] SubmitError),
}

/// A replica that runs on this node.
#[derive(Debug, Clone)]
struct RunningReplica {
    replica: ReplicaId,
    handle: Handle,
    /// Last size limit that was set.
    kept_bytes: Option<u64>,
}

/// The replicas that run on this node.
#[derive(Debug)]
pub struct Registry {
    node: NodeId,
    dir: Arc<DataDir>,
    /// The log in the directory that belongs to no partition.
    metadata_log: LogId,
    shards: Arc<ShardPool<Replica>>,
    append_budget: AppendBudget,
    running: RwLock<HashMap<LogId, RunningReplica>>,
    stopped: RwLock<Vec<StoppedReplica>>,
    /// Locked during [`Self::reconcile`].
    is_closed: Mutex<bool>,
}

impl Registry {
    /// Creates a registry without replicas. Appends to all partitions share `append_budget`.
    pub fn new(
        node: NodeId,
        dir: Arc<DataDir>,
        metadata_log: LogId,
        shards: Arc<ShardPool<Replica>>,
        append_budget: AppendBudget,
    ) -> Self {
        Self {
            node,
            dir,
            metadata_log,
            shards,
            append_budget,
            running: RwLock::default(),
            stopped: RwLock::default(),
            is_closed: Mutex::new(false),
        }
    }

    /// Returns the local replica of a log.
    pub fn get(&self, log: LogId) -> Option<Handle> {
        let running = self.running.read().expect("no thread panics while it holds the lock");
        running.get(&log).map(|running| running.handle.clone())
    }

    /// Returns the id of the local replica of a log.
    pub fn replica(&self, log: LogId) -> Option<ReplicaId> {
        let running = self.running.read().expect("no thread panics while it holds the lock");
        running.get(&log).map(|running| running.replica)
    }

    /// Returns all replicas that run on this node.
    pub fn handles(&self) -> Vec<Handle> {
        self.select(|_| true)
    }

    /// Returns the running replicas of some logs, or with `None` of all logs.
    pub fn handles_of(&self, logs: Option<&BTreeSet<LogId>>) -> Vec<Handle> {
        match logs {
            Some(logs) => logs.iter().filter_map(|log| self.get(*log)).collect(),
            None => self.handles(),
        }
    }

    /// Returns the running replicas that meet a condition. Clones only their handles, which is most
    /// of the work with many replicas. `is_wanted` must not block, because it runs with a lock.
    pub fn select(&self, is_wanted: impl Fn(&Handle) -> bool) -> Vec<Handle> {
        let running = self.running.read().expect("no thread panics while it holds the lock");
        let handles = running.values().map(|running| &running.handle);
        handles.filter(|handle| is_wanted(handle)).cloned().collect()
    }

    /// Returns the memory budget that all appends share.
    pub fn append_budget(&self) -> &AppendBudget {
        &self.append_budget
    }

    /// Returns the number of running replicas.
    pub fn len(&self) -> usize {
        self.running.read().expect("no thread panics while it holds the lock").len()
    }

    /// Returns the replicas that the last call of [`Self::reconcile`] could not start.
    pub fn stopped(&self) -> Vec<StoppedReplica> {
        self.stopped.read().expect("no thread panics with the lock").clone()
    }

    /// Returns true if no replica runs on this node.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the running replicas whose logs contradict those of their groups. They take part in
    /// nothing any more.
    pub fn diverged(&self) -> Vec<StoppedReplica> {
        let impairments = self.shards.counters().impairments().into_iter();
        let diverged = impairments.filter_map(|(log, found)| {
            // The state may still be that of a replica that was replaced just now.
            let replica = found.diverged.filter(|replica| self.replica(log) == Some(*replica))?;
            Some(StoppedReplica { log, replica, reason: found.stopped?, is_lost: true })
        });
        diverged.collect()
    }

    /// Removes all replicas before their shards stop.
    ///
    /// DURABILITY: waits for [`Self::reconcile`], whose thread outlives its task. That thread would
    /// otherwise open the running replicas a second time, or change logs during the next start.
    pub(super) fn clear(&self) {
        *self.is_closed.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.running.write().expect("no thread panics while it holds the lock").clear();
    }

    /// Creates, opens and deletes local replicas to match `state`. Returns the replicas that do not
    /// run.
    ///
    /// Unless `is_current`, the state may be outdated: existing replicas are opened, but nothing is
    /// created or deleted. Blocks on the disk.
    ///
    /// `matched` is an earlier current state with which the last call has started all replicas.
    /// Then only the topics that have changed since are visited.
    ///
    /// # Errors
    /// [`ReconcileError`]. Changes made until then are kept.
    pub fn reconcile(
        &self,
        state: &State,
        is_current: bool,
        matched: Option<&State>,
    ) -> Result<Vec<StoppedReplica>, ReconcileError> {
        let is_closed = self.is_closed.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_closed {
            return Err(SubmitError::Stopped.into());
        }
        if let Err(error) = self.dir.raise_level(state.level()) {
            // The deletions below can free space.
            tracing::warn!(%error, "cannot finalize the upgrade on this node yet; trying again");
        }
        let changed = matched.and_then(|matched| state.changed_logs(matched, CHANGED_LOGS_MAX));
        let scope = changed.as_ref();
        self.finish_deletions(scope)?;
        let desired = self.desired(state, scope);
        let mut stopped = Vec::new();
        if is_current {
            stopped = self.recover_all(&desired)?;
            self.remove_outdated(state, &desired, scope)?;
        }
        let diverged = self.replaceable()?;
        let mut missing = Vec::new();
        let logs = self.logs(scope)?;
        let incarnation = state.node(self.node).map_or(0, |node| node.incarnation);
        for (log, desired) in &desired {
            if self.replica(*log).is_some() || self.is_to_recover(*log, desired) {
                continue;
            }
            let replica = desired.replica;
            let recorded = replica_here(&self.dir, *log);
            let has_files = logs.contains(log);
            if recorded.is_none() && has_files && is_current {
                self.clear_unrecorded(*log)?;
            }
            match next_step(recorded, has_files, replica, incarnation, is_current) {
                Step::Wait => {}
                Step::Open => stopped.extend(self.open(*log, desired)?),
                Step::Create => missing.push((*log, desired)),
                Step::Replace(lost) => {
                    tracing::warn!(%log, replica = %lost, "replacing a lost replica");
                    // DURABILITY: the new replica has another id, so the votes of the lost one do
                    // not bind it. The record of the lost one must not be used for it.
                    self.dir.journal().forget(*log, |_| true)?;
                    self.dir.journal().sync()?;
                    missing.push((*log, desired));
                }
                Step::Lost(reason) => {
                    let reason = reason.to_owned();
                    stopped.push(StoppedReplica { log: *log, replica, reason, is_lost: true });
                }
            }
        }
        for some in missing.chunks(CREATED_TOGETHER_MAX) {
            self.create(some)?;
            for (log, desired) in some {
                stopped.extend(self.open(*log, desired)?);
                if desired.is_first_leader {
                    self.shards.campaign(*log);
                }
            }
        }
        if is_current {
            self.set_size_limits(&desired)?;
        }
        let before = mem::replace(
            &mut *self.stopped.write().expect("no thread panics with the lock"),
            stopped.clone(),
        );
        if before != stopped {
            self.shards.counters().note_change(None);
        }
        stopped.extend(diverged);
        Ok(stopped)
    }

    /// Returns the logs of partitions on this node.
    fn logs(&self, scope: Scope<'_>) -> storage::Result<BTreeSet<LogId>> {
        let Some(logs) = scope else {
            let all = self.dir.logs()?.into_iter();
            return Ok(all.filter(|log| *log != self.metadata_log).collect());
        };
        let mut found = BTreeSet::new();
        for log in logs {
            if self.dir.has_log(*log)? {
                found.insert(*log);
            }
        }
        Ok(found)
    }

    /// Returns the diverged replicas that may be replaced.
    fn replaceable(&self) -> Result<Vec<StoppedReplica>, ReconcileError> {
        let mut diverged = self.diverged();
        if !diverged.is_empty() {
            let quarantined = self.dir.quarantined_logs()?;
            diverged.retain(|replica| {
                let count = quarantined
                    .iter()
                    .filter(|name| is_quarantined_log_of(name, replica.log))
                    .count();
                count < QUARANTINED_LOGS_MAX
            });
        }
        Ok(diverged)
    }

    /// Finishes the deletions that a crash has interrupted.
    ///
    /// DURABILITY: only the id of such a replica is left in the journal. Without its vote, the
    /// replica must not run again. When a replica is created, its vote is recorded before its id.
    fn finish_deletions(&self, scope: Scope<'_>) -> Result<(), ReconcileError> {
        let journal = self.dir.journal();
        for log in self.logs(scope)? {
            if topic_of(log).is_none() {
                // The log belongs to no partition.
                continue;
            }
            if replica_here(&self.dir, log).is_none() {
                // A deletion removes the id last. A log without an id may be unknown data.
                continue;
            }
            if journal.get(log, RecordKind::HardState).is_none() {
                self.dir.delete_log(log)?;
            }
        }
        Ok(())
    }

    /// Removes the files of a log without a recorded replica.
    ///
    /// DURABILITY: a log without entries was being created when the process ended, and is deleted.
    /// Any other log has an unknown origin and is moved to quarantine.
    fn clear_unrecorded(&self, log: LogId) -> storage::Result<()> {
        let is_unused = match self.dir.open_log(log) {
            Ok((opened, _)) => is_unused(&opened),
            // The first segment did not have its final name yet.
            Err(storage::Error::UnknownLog { .. }) => true,
            Err(storage::Error::NotADataDirectory { .. } | storage::Error::Corrupt(_)) => false,
            Err(error) => return Err(error),
        };
        if is_unused {
            self.dir.delete_log(log)?;
        } else {
            let to = self.dir.quarantine_log(log)?;
            tracing::error!(
                %log, to = %to.display(),
                "moved the log of an unknown replica to quarantine"
            );
        }
        Ok(())
    }

    /// Returns the replicas that the metadata assigns to this node.
    fn desired(&self, state: &State, scope: Scope<'_>) -> BTreeMap<LogId, DesiredReplica> {
        let logs: Vec<LogId> = match scope {
            Some(logs) => logs.iter().copied().collect(),
            None => state.topics().flat_map(Topic::logs).map(|(log, _)| log).collect(),
        };
        let incarnation = state.node(self.node).map_or(0, |node| node.incarnation);
        let mut desired = BTreeMap::new();
        for log in logs {
            let Some((id, n)) = topic_of(log) else { continue };
            let Some(topic) = state.topic(id) else { continue };
            let Some(partition) = topic.partitions.get(n as usize) else { continue };
            let Some(replica) = partition.replica_on(self.node) else { continue };
            let initial = &partition.initial_replicas;
            let initial_replicas = if initial.contains(&replica.0) {
                Some(Membership::of_voters(initial.iter().copied().map(ReplicaId)))
            } else {
                None
            };
            let durability =
                if topic.config.is_memory { Durability::Memory } else { Durability::Fsync };
            let mut recovery = partition.recovery.filter(|recovery| recovery.replica == replica.0);
            if replica.incarnation() < incarnation {
                // DURABILITY: the node may have lost its disk after the recovery. The consent to an
                // empty log does not cover the records since then.
                recovery = recovery.filter(|recovery| !recovery.is_empty);
            }
            let here = DesiredReplica {
                replica,
                durability,
                initial_replicas,
                is_first_leader: initial.first() == Some(&replica.0),
                kept_bytes: topic.retention().bytes,
                recovery,
            };
            desired.insert(log, here);
        }
        desired
    }

    /// Removes replicas of deleted topics, and replicas that are no longer in their groups.
    fn remove_outdated(
        &self,
        state: &State,
        desired: &BTreeMap<LogId, DesiredReplica>,
        scope: Scope<'_>,
    ) -> Result<(), ReconcileError> {
        let diverged: BTreeSet<_> = self.diverged().iter().map(|replica| replica.log).collect();
        for log in self.logs(scope)? {
            let Some((topic, partition)) = topic_of(log) else { continue };
            let Some(known) = state.topic(topic) else {
                self.remove_without_topic(state, log, topic)?;
                continue;
            };
            // Unknown data is never deleted: both the partition and the replica must be known.
            let Some(known) = known.partitions.get(partition as usize) else { continue };
            let Some(here) = replica_here(&self.dir, log) else { continue };
            if let Some(desired) = desired.get(&log) {
                if desired.replica == here {
                    continue;
                }
                if desired.recovery.is_some() {
                    // The partition is recovered from this log.
                    continue;
                }
            }
            let is_excluded = known.is_left_out(here) || state.is_of_lost_history(here);
            if is_excluded || diverged.contains(&log) {
                // DURABILITY: the operator may still need records that only this log has.
                tracing::warn!(
                    %log, replica = %here,
                    "the partition has continued without this replica; moving its log to quarantine"
                );
                self.close(log)?;
                quarantine_replica(&self.dir, log)?;
            } else if is_moved(known, here, self.replica(log).is_some()) {
                tracing::info!(
                    %log, replica = %here,
                    "deleting a replica that was moved to another node"
                );
                self.close(log)?;
                self.dir.delete_log(log)?;
            } else if self.replica(log).is_none() {
                tracing::warn!(%log, replica = %here, "moving a lost replica to quarantine");
                quarantine_replica(&self.dir, log)?;
            }
        }
        Ok(())
    }

    /// Removes the log of a topic that the metadata does not have.
    ///
    /// DURABILITY: the log is deleted only if this metadata has created the replica and deleted the
    /// topic. Otherwise, it can have the only copy of its records.
    fn remove_without_topic(
        &self,
        state: &State,
        log: LogId,
        topic: Id,
    ) -> Result<(), ReconcileError> {
        self.close(log)?;
        let Some(here) = replica_here(&self.dir, log) else {
            return Ok(self.clear_unrecorded(log)?);
        };
        if state.is_deleted(topic) && state.has_created(here) {
            tracing::info!(%log, "deleting the log of a deleted topic");
            self.dir.delete_log(log)?;
        } else {
            tracing::warn!(
                %log,
                replica = %here,
                "moving the log of an unknown topic to quarantine"
            );
            quarantine_replica(&self.dir, log)?;
        }
        Ok(())
    }

    /// Returns true if a replica has not yet taken over the files of its log.
    fn is_to_recover(&self, log: LogId, desired: &DesiredReplica) -> bool {
        desired.recovery.is_some() && replica_here(&self.dir, log) != Some(desired.replica)
    }

    /// Makes new replicas take over the files from which their partitions are recovered. Returns
    /// the replicas for which this failed.
    fn recover_all(
        &self,
        desired: &BTreeMap<LogId, DesiredReplica>,
    ) -> Result<Vec<StoppedReplica>, ReconcileError> {
        let mut stopped = Vec::new();
        for (log, desired) in desired {
            let Some(recovery) = desired.recovery else { continue };
            if !self.is_to_recover(*log, desired) {
                // The replica has taken over the files already.
                continue;
            }
            self.close(*log)?;
            let replica = desired.replica;
            match self.recover(*log, replica, recovery) {
                Ok(()) => {}
                Err(OpenError::Storage(error @ storage::Error::Failed { .. })) => {
                    return Err(error.into());
                }
                Err(error) => {
                    tracing::error!(%log, %replica, %error, "cannot recover a partition");
                    let is_lost = error.is_loss();
                    let reason = error.to_string();
                    stopped.push(StoppedReplica { log: *log, replica, reason, is_lost });
                }
            }
        }
        Ok(stopped)
    }

    /// Makes `replica` take over the files of a log.
    ///
    /// DURABILITY: the record of the former replica is removed first, because the next steps remove
    /// its votes. The new id is recorded last. In between, no replica runs on the log. If the
    /// process ends there, the next call repeats all steps.
    fn recover(&self, log: LogId, replica: ReplicaId, recovery: Recovery) -> Result<(), OpenError> {
        forget_replica(&self.dir, log)?;
        self.dir.journal().sync()?;
        match self.dir.find_replica_files(log, BOOTSTRAP_INDEX)? {
            Some(files) if files.is_quarantined => self.dir.restore_log(log, &files)?,
            None if recovery.is_empty => self.create_empty_log(log, replica)?,
            _ => {}
        }
        recover_replica::<Replica>(&self.dir, log, replica, recovery.leader_epoch)?;
        note_replica(&self.dir, log, replica)?;
        self.dir.journal().sync()?;
        Ok(())
    }

    /// Creates a log without entries, from which a partition without any files is recovered.
    fn create_empty_log(&self, log: LogId, replica: ReplicaId) -> storage::Result<()> {
        if self.dir.has_log(log)? {
            // The files are unreadable, or belong to a replica that has waited for a leader.
            self.clear_unrecorded(log)?;
        }
        let members = Membership::of_voters([replica]);
        let created = create_replica::<Replica>(&self.dir, log, Some(&members))?;
        self.dir.close_log(created)
    }

    /// Sets the size limits of logs where they have changed.
    ///
    /// DURABILITY: not based on an outdated state, because a smaller limit deletes records.
    fn set_size_limits(
        &self,
        desired: &BTreeMap<LogId, DesiredReplica>,
    ) -> Result<(), ReconcileError> {
        let mut changed = Vec::new();
        let mut running = self.running.write().expect("no thread panics while it holds the lock");
        for (log, desired) in desired {
            let Some(running) = running.get_mut(log) else { continue };
            if running.kept_bytes != desired.kept_bytes {
                running.kept_bytes = desired.kept_bytes;
                changed.push((*log, desired.kept_bytes));
            }
        }
        // A shard whose disk hangs may block this thread, which must not hold the lock then.
        drop(running);
        for (log, bytes) in changed {
            self.shards.set_size_limit(log, bytes)?;
        }
        Ok(())
    }

    /// Stops the local replica of a log if it runs, and waits until its shard has closed the log.
    fn close(&self, log: LogId) -> Result<(), ReconcileError> {
        let removed =
            self.running.write().expect("no thread panics while it holds the lock").remove(&log);
        if removed.is_none() {
            return Ok(());
        }
        self.shards.counters().note_change(Some(log));
        let closed = self.shards.close(log)?;
        closed.blocking_recv().map_err(|_| SubmitError::Stopped)??;
        Ok(())
    }

    /// Creates replicas, and records their ids once they are on disk.
    fn create(&self, missing: &[(LogId, &DesiredReplica)]) -> Result<(), ReconcileError> {
        let mut logs = Vec::with_capacity(missing.len());
        for (log, desired) in missing {
            logs.push(create_replica::<Replica>(
                &self.dir,
                *log,
                desired.initial_replicas.as_ref(),
            )?);
        }
        // DURABILITY: the logs and hard states are synced before the records that depend on them.
        self.dir.sync_logs(&logs)?;
        self.dir.journal().sync()?;
        for log in logs {
            self.dir.close_log(log)?;
        }
        for (log, desired) in missing {
            note_replica(&self.dir, *log, desired.replica)?;
        }
        self.dir.journal().sync()?;
        Ok(())
    }

    /// Opens and starts a replica. Returns it if it cannot run.
    fn open(
        &self,
        log: LogId,
        desired: &DesiredReplica,
    ) -> Result<Option<StoppedReplica>, ReconcileError> {
        let replica = desired.replica;
        let opened = open_replica::<Replica>(&self.dir, log, replica, desired.durability);
        let error = match opened.and_then(|opened| opened.check_start(&self.dir)) {
            Ok(opened) => {
                let opened = self.shards.open(opened)?;
                let budget = self.append_budget.clone();
                let handle = Handle::new(log, self.shards.clone(), opened, budget);
                let mut running =
                    self.running.write().expect("no thread panics while it holds the lock");
                running.insert(log, RunningReplica { replica, handle, kept_bytes: None });
                drop(running);
                self.shards.counters().note_change(Some(log));
                return Ok(None);
            }
            Err(OpenError::Storage(error @ storage::Error::Failed { .. })) => {
                return Err(error.into());
            }
            Err(error) => error,
        };
        let is_lost = error.is_loss();
        tracing::error!(%log, %replica, %error, is_lost, "cannot open a replica");
        Ok(Some(StoppedReplica { log, replica, reason: error.to_string(), is_lost }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_is_lost_during_its_reassignment_is_not_deleted() {
        let id = |node, incarnation| ReplicaId::new(NodeId(node), incarnation);
        let partition = Partition {
            replicas: vec![id(1, 5).0],
            target_replicas: vec![id(2, 9).0],
            ..Partition::default()
        };
        for (case, replica, is_running, expected) in [
            ("a member", id(1, 5), true, false),
            ("a lost member", id(1, 5), false, false),
            ("lost and replaced", id(2, 6), false, false),
            ("moved away and back", id(2, 6), true, true),
            ("moved", id(3, 4), true, true),
            ("moved while its node was down", id(3, 4), false, true),
        ] {
            assert_eq!(is_moved(&partition, replica, is_running), expected, "{case}");
        }
    }

    #[test]
    fn a_node_creates_only_replicas_that_have_never_existed() {
        const INCARNATION: u64 = 5;
        const FILES: bool = true;
        const NO_FILES: bool = false;
        let replica = |incarnation| ReplicaId::new(NodeId(1), incarnation);
        let missing = Step::Lost("the files of its log are missing");
        let lost_disk = Step::Lost("the node has lost its disk since");
        // The recorded replica, the files, the desired replica, and the steps with current and
        // outdated metadata.
        let cases = [
            (None, NO_FILES, 7, Step::Create, Step::Wait),
            (None, FILES, 7, Step::Create, Step::Wait),
            (None, NO_FILES, 4, lost_disk, Step::Wait),
            (None, FILES, 4, lost_disk, Step::Wait),
            (Some(7), FILES, 7, Step::Open, Step::Open),
            (Some(4), FILES, 4, Step::Open, Step::Open),
            (Some(6), FILES, 7, Step::Wait, Step::Wait),
            (Some(7), NO_FILES, 7, missing, Step::Wait),
            (Some(6), NO_FILES, 7, Step::Replace(replica(6)), Step::Wait),
            (Some(6), NO_FILES, 4, lost_disk, Step::Wait),
        ];
        for (recorded, has_files, desired, current, outdated) in cases {
            let step = |is_current| {
                let recorded = recorded.map(replica);
                next_step(recorded, has_files, replica(desired), INCARNATION, is_current)
            };
            let found = (step(true), step(false));
            assert_eq!(found, (current, outdated), "{recorded:?}, {has_files}, {desired}");
        }
    }
}
