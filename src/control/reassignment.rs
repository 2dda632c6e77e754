//! Moves the partitions that this node leads to the replicas that the metadata specifies.
//!
//! Only the leader of a partition changes its replicas, one step at a time. New replicas start as
//! learners and vote once they have the committed entries. The same joint change removes the old
//! replicas. The metadata is updated when a majority has the new membership on disk. Before that,
//! the removed replicas may be the only ones that know about their removal.
//!
//! It also transfers leaderships: to the preferred leader, and away from a node that drains, has a
//! wrong clock, or whose disk hangs.
//!
//! # Invariants
//! * A leader changes replicas only after it has read the latest metadata in its own term.
//!   Otherwise, it could remove replicas for an obsolete target.
//! * Voters in a later term do not confirm the end of a reassignment, so that a former leader
//!   cannot cause the current voters to be deleted.
//! * A leader whose own replica is to be removed transfers the leadership first, so that the
//!   partition is not left without a leader.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use quipu_api::peer::{self, ReplicaStatus};
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Freshness};
use quipu_engine::cluster::command::{CommandKind, CompleteReassignment, Id, Partition, topic_of};
use quipu_engine::cluster::{Node, State, tick};
use quipu_engine::partition::Handle;
use quipu_engine::raft::{
    ChangedLogs, Operation, ReplicaStats, Role, ShardPool, StateMachine, Step,
};
use quipu_protocol::types::{LogId, ReplicaId};
use tokio::time::Instant;

use super::transfers::Transfers;
use super::verification::Verifications;

const STEP_EVERY: Duration = Duration::from_millis(200);
/// Time for which a leader leads before it transfers the partition to the preferred leader.
const BALANCE_DELAY: Duration = Duration::from_secs(5);
/// A node that has not answered for this time gets no leaderships.
const SILENT: Duration = Duration::from_secs(3);
/// Maximum number of leaderships that one step transfers to preferred leaders.
const BALANCED_AT_ONCE_MAX: usize = 32;

/// A term in which this node leads a partition.
#[derive(Debug, Clone, Copy)]
struct Leadership {
    term: u64,
    since: Instant,
    /// True if the node has applied all metadata that was committed before the term.
    has_metadata: bool,
}

/// A partition in the metadata.
struct FoundPartition<'a> {
    topic_id: Id,
    number: u32,
    partition: &'a Partition,
}

/// Unfinished work of a node that leads partitions.
#[derive(Debug, Default)]
struct Ongoing {
    leaderships: HashMap<LogId, Leadership>,
    /// The partitions that did not match the metadata in the last step.
    unfinished: BTreeSet<LogId>,
    transfers: Transfers,
    verifications: Verifications,
    /// The failures of the running step.
    failures: Failures,
}

/// Visits the partitions that have changed, or that did not match the metadata in the last step.
pub(crate) struct Reassignments {
    task: ReassignmentTask,
    ongoing: Ongoing,
    changed: ChangedLogs,
    /// The result of `may_lead` for this node in the last step. If it is false, the node
    /// transfers its leaderships.
    may_keep: bool,
}

/// Reassigns replicas and leaders.
#[derive(Debug, Clone)]
pub struct ReassignmentTask {
    node: Arc<Node>,
    context: Context,
}

impl Reassignments {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            task: ReassignmentTask::new(context.clone()),
            ongoing: Ongoing::default(),
            changed: context.node().partition_shards().counters().changed_logs(),
            may_keep: true,
        }
    }
}

impl Task for Reassignments {
    const NAME: &'static str = "reassignment";
    const EFFECT: &'static str = "partitions do not move to other nodes";

    /// Takes the next step in the partitions that have changed or are unfinished. Visits all
    /// partitions when this node gains or loses the ability to lead.
    async fn step(&mut self) -> Result<(), Failures> {
        let node = &self.task.node;
        let could_keep = mem::replace(&mut self.may_keep, node.may_lead(node.id()));
        let mut unfinished = mem::take(&mut self.ongoing.unfinished);
        // `None` stands for all partitions.
        let mut logs = self.changed.take();
        if self.may_keep != could_keep {
            logs = None;
        }
        if let Some(logs) = &mut logs {
            logs.append(&mut unfinished);
            if logs.is_empty() {
                return Ok(());
            }
        }
        self.task.step_all(logs.as_ref(), self.may_keep, &mut self.ongoing).await;
        mem::take(&mut self.ongoing.failures).into_result()
    }

    async fn wait(&mut self) {
        tick(STEP_EVERY).await;
    }
}

impl ReassignmentTask {
    pub fn new(context: Context) -> Self {
        Self { node: context.node().clone(), context }
    }

    /// Takes the next step in each partition of `logs` that this node leads. `None` stands for all
    /// partitions. `may_keep` is false if this node must transfer its leaderships.
    async fn step_all(
        &self,
        logs: Option<&BTreeSet<LogId>>,
        may_keep: bool,
        ongoing: &mut Ongoing,
    ) {
        let state = &self.node.state();
        let rate_bytes = state.rebalance().map_or(0, |rebalance| rebalance.rate_bytes);
        self.node.partition_shards().counters().catch_up_rate.set(rate_bytes);
        let mut balanced = 0;
        let mut needs_metadata = false;
        let earlier = match logs {
            Some(logs) => {
                logs.iter().filter_map(|log| ongoing.leaderships.remove_entry(log)).collect()
            }
            None => mem::take(&mut ongoing.leaderships),
        };
        for handle in self.node.registry().handles_of(logs) {
            let status = handle.status();
            if status.role != Role::Leader || !status.is_writable {
                continue;
            }
            let log = status.group;
            let leadership = match earlier.get(&log) {
                Some(known) if known.term == status.term => *known,
                _ => Leadership { term: status.term, since: Instant::now(), has_metadata: false },
            };
            ongoing.leaderships.insert(log, leadership);
            if self.is_reconciled(state, log, may_keep, true) {
                continue;
            }
            ongoing.unfinished.insert(log);
            // A new leader changes no replicas before it has the newest metadata: see `next_step`.
            if !leadership.has_metadata
                && let Some(found) = partition_of(state, log)
                && !found.partition.target_replicas.is_empty()
            {
                needs_metadata = true;
            }
            let may_balance =
                leadership.since.elapsed() >= BALANCE_DELAY && balanced < BALANCED_AT_ONCE_MAX;
            let is_transferred = self.step(log, may_balance, ongoing).await;
            if is_transferred {
                balanced += 1;
            }
        }
        ongoing.transfers.follow_up(|log| self.node.leader_of(log), Instant::now());
        ongoing.transfers.retain(|log| self.node.replica(log).is_some());
        ongoing.verifications.retain(|log| ongoing.leaderships.contains_key(&log));
        if needs_metadata && self.context.state(Freshness::Linearizable).await.is_ok() {
            for leadership in ongoing.leaderships.values_mut() {
                leadership.has_metadata = true;
            }
        }
    }

    /// Returns true if a partition that this node leads matches the metadata. `may_keep` is false
    /// if this node must not lead. Without `may_balance`, the preferred leader does not matter.
    fn is_reconciled(&self, state: &State, log: LogId, may_keep: bool, may_balance: bool) -> bool {
        let Some(FoundPartition { partition, .. }) = partition_of(state, log) else { return true };
        if !partition.target_replicas.is_empty() {
            // The partition is moving to other replicas.
            return false;
        }
        if !may_keep {
            return false;
        }
        let is_preferred = preferred(partition).is_some_and(|id| id.node() == self.node.id());
        is_preferred || !may_balance
    }

    /// Moves one partition a step further. Returns true if its leadership was transferred.
    async fn step(&self, log: LogId, may_balance: bool, ongoing: &mut Ongoing) -> bool {
        // Earlier steps may have taken long, so the state is read again.
        let state = self.node.state();
        let may_keep = self.node.may_lead(self.node.id());
        if self.is_reconciled(&state, log, may_keep, may_balance) {
            return false;
        }
        let Some(FoundPartition { topic_id, number, partition }) = partition_of(&state, log) else {
            return false;
        };
        let Some(group) = self.node.inspect(log).await else { return false };
        if group.role != Role::Leader {
            return false;
        }
        if group.membership.is_joint() {
            // Raft has not finished the last change of the replicas.
            return false;
        }
        if !partition.target_replicas.is_empty() {
            let target: BTreeSet<_> =
                partition.target_replicas.iter().copied().map(ReplicaId).collect();
            let is_alive = |id: ReplicaId| self.node.liveness().is_alive(id.node(), SILENT);
            match next_step(&group, ongoing.leaderships[&log], &target, is_alive) {
                Step::Change(operations) if loses_replicas(&group, &operations) => {
                    // The removed voters may have the only intact copy of an entry. So a replica
                    // that stays must verify its log first, and only the leader knows whether a log
                    // is complete.
                    if !target.contains(&group.replica) {
                        let Some(to) = target.iter().find(|to| self.is_able(&group, **to)) else {
                            return false;
                        };
                        return self.transfer(log, &group, *to, &mut ongoing.transfers);
                    }
                    let Some(handle) = self.node.replica(log) else { return false };
                    if ongoing.verifications.is_verified(&self.context, &handle, group.term) {
                        ongoing.failures.merge(self.change(log, group.term, operations).await);
                    }
                }
                Step::Change(operations) => {
                    ongoing.failures.merge(self.change(log, group.term, operations).await);
                }
                Step::Complete => {
                    let voters: BTreeSet<_> = group.membership.voters.iter().copied().collect();
                    assert!(
                        voters == target,
                        "the move ends with the voters {voters:?} instead of {target:?}"
                    );
                    // The command lets the former nodes delete their replicas. Until a majority has
                    // the membership on disk, only these replicas may know about their removal.
                    if !self.is_on_disks(log, &group).await {
                        return false;
                    }
                    let partition_epoch = partition.epoch;
                    let finish =
                        CompleteReassignment { id: topic_id, partition: number, partition_epoch };
                    let kind = CommandKind::CompleteReassignment(finish);
                    if let Err(error) = self.context.propose(kind).await {
                        ongoing.failures.add(self.context.partition_name(log), error);
                    }
                }
                Step::Wait => {}
            }
            return false;
        }
        let to = if may_keep {
            preferred(partition).filter(|to| self.is_able(&group, *to))
        } else {
            self.best_follower(&group)
        };
        let Some(to) = to else { return false };
        self.transfer(log, &group, to, &mut ongoing.transfers)
    }

    /// Begins to transfer the leadership of a partition. Returns false if it has not begun.
    fn transfer(
        &self,
        log: LogId,
        group: &ReplicaStats,
        to: ReplicaId,
        transfers: &mut Transfers,
    ) -> bool {
        let now = Instant::now();
        if group.successor.is_some() {
            // Another transfer is in progress.
            return false;
        }
        if !transfers.may_begin(log, group.term, to.node(), now) {
            // A recent transfer to that node has failed.
            return false;
        }
        tracing::info!(%log, %to, "transferring the leadership");
        transfers.begin(log, group.term, to.node(), now);
        self.node.partition_shards().transfer(log, to).is_ok()
    }

    async fn change(
        &self,
        log: LogId,
        term: u64,
        operations: Vec<Operation>,
    ) -> Result<(), Failures> {
        tracing::info!(%log, ?operations, "changing the replicas");
        let changed = change_replicas(self.node.partition_shards(), log, term, operations).await;
        changed.map_err(|error| Failures::about(self.context.partition_name(log), error))
    }

    /// Returns true if a majority of the voters [`confirms`] the membership.
    async fn is_on_disks(&self, log: LogId, group: &ReplicaStats) -> bool {
        let mut have = BTreeSet::new();
        for voter in &group.membership.voters {
            let Ok(channel) = self.context.channel(voter.node()) else { continue };
            let Ok(Some(status)) = peer::inspect_replica(channel, self.node.cluster(), log).await
            else {
                continue;
            };
            if confirms(&status, *voter, group.term, group.membership.index) {
                have.insert(*voter);
            }
        }
        group.membership.is_quorum(|voter| have.contains(&voter))
    }

    /// Returns the voter with the most entries on a node that may lead.
    pub(crate) fn best_follower(&self, group: &ReplicaStats) -> Option<ReplicaId> {
        let able = group.followers.iter().filter(|follower| self.is_able(group, follower.replica));
        able.max_by_key(|follower| follower.matched).map(|follower| follower.replica)
    }

    /// Returns true if a replica can take over the leadership now.
    fn is_able(&self, group: &ReplicaStats, replica: ReplicaId) -> bool {
        let is_voter = group.membership.voters.contains(&replica);
        is_voter && group.has_caught_up(replica) && self.node.may_lead(replica.node())
    }

    /// Transfers all leaderships of this node, and waits until that is done or `deadline` is over.
    pub async fn hand_over_all(&self, deadline: Instant) {
        loop {
            let handles = self.node.registry().handles().into_iter();
            let leaders: Vec<_> = handles.filter(Handle::is_leader).collect();
            let mut waiting = 0;
            for handle in &leaders {
                let Some(group) = self.node.inspect(handle.log()).await else { continue };
                if group.successor.is_some() {
                    waiting += 1;
                } else if let Some(to) = self.best_follower(&group) {
                    waiting += 1;
                    #[expect(clippy::let_underscore_must_use, reason = "the loop repeats it")]
                    let _ = self.node.partition_shards().transfer(handle.log(), to);
                }
            }
            if waiting == 0 || Instant::now() >= deadline {
                return;
            }
            tokio::time::sleep(STEP_EVERY).await;
        }
    }
}

/// Begins to change the replicas of a Raft group that this node leads in `term`.
///
/// # Errors
/// The reason why the change has not begun.
pub(super) async fn change_replicas<
    M: StateMachine<Request: Send, Response: Send> + Send + 'static,
>(
    shards: &ShardPool<M>,
    log: LogId,
    term: u64,
    operations: Vec<Operation>,
) -> Result<(), String> {
    let failure = |reason: &dyn Display| format!("cannot change the replicas: {reason}");
    let begun = shards.change(log, term, operations).map_err(|error| failure(&error))?;
    match shards.response(log, begun).await {
        Some(Ok(_)) => Ok(()),
        Some(Err(error)) => Err(failure(&error)),
        None => Err(failure(&"the replica does not answer")),
    }
}

/// Returns the partition that has this log, unless it was deleted.
fn partition_of(state: &State, log: LogId) -> Option<FoundPartition<'_>> {
    let (topic_id, number) = topic_of(log)?;
    let partition = state.topic(topic_id)?.partitions.get(number as usize)?;
    Some(FoundPartition { topic_id, number, partition })
}

/// Returns the preferred leader of a partition, which is its first replica.
fn preferred(partition: &Partition) -> Option<ReplicaId> {
    partition.replicas.first().copied().map(ReplicaId)
}

/// Returns true if a voter has the membership at `index` on disk, as the leader of `term` expects.
///
/// DURABILITY: a voter in a later term does not count. The next leader may have moved the partition
/// to the replicas that the end of this reassignment would delete.
fn confirms(status: &ReplicaStatus, voter: ReplicaId, term: u64, index: u64) -> bool {
    if status.replica != voter {
        // The node has another replica of the partition than the voter.
        return false;
    }
    if status.waits_for_repair {
        return false;
    }
    if status.term > term {
        // The voter knows a later leader.
        return false;
    }
    status.membership_index >= index
}

/// Returns the next step of a leader towards `target`.
fn next_step(
    group: &ReplicaStats,
    leadership: Leadership,
    target: &BTreeSet<ReplicaId>,
    is_alive: impl Fn(ReplicaId) -> bool,
) -> Step {
    // DURABILITY: the former leader may have reached a later target than this node knows.
    if leadership.term != group.term || !leadership.has_metadata {
        return Step::Wait;
    }
    group.next_step(target, is_alive)
}

/// Returns true if a change removes voters and adds none.
fn loses_replicas(group: &ReplicaStats, operations: &[Operation]) -> bool {
    if operations.iter().any(|operation| matches!(operation, Operation::Voter(_))) {
        return false;
    }
    let voters = &group.membership.voters;
    operations
        .iter()
        .any(|operation| matches!(operation, Operation::Remove(id) if voters.contains(id)))
}

#[cfg(test)]
mod tests {
    use quipu_engine::raft::{Follower, Membership};
    use quipu_protocol::types::NodeId;

    use super::*;

    fn on(node: u64) -> ReplicaId {
        ReplicaId::new(NodeId(node), 1)
    }

    /// Returns the leader on node 1 in term 3. The replica on node 5 is behind.
    fn leader(voters: &[u64], learners: &[u64]) -> ReplicaStats {
        let follower = |node| Follower { replica: on(node), matched: 10, is_active: true };
        ReplicaStats {
            replica: on(1),
            role: Role::Leader,
            term: 3,
            leader: Some(on(1)),
            membership: Membership {
                voters: voters.iter().copied().map(on).collect(),
                learners: learners.iter().copied().map(on).collect(),
                ..Membership::default()
            },
            is_changing: false,
            persisted: 10,
            committed: 10,
            is_quiescent: false,
            fault: None,
            followers: [2, 3, 4, 6].map(follower).into(),
            successor: None,
        }
    }

    /// Node 6 is dead.
    fn step(group: &ReplicaStats, term: u64, has_metadata: bool, target: &[u64]) -> Step {
        let leadership = Leadership { term, since: Instant::now(), has_metadata };
        next_step(group, leadership, &target.iter().copied().map(on).collect(), |id| id != on(6))
    }

    #[test]
    fn new_replicas_catch_up_before_old_ones_are_removed() {
        use Operation::{Learner, Remove, Voter};
        for (group, target, expected) in [
            (leader(&[1, 2, 3], &[]), [1, 2, 4], Step::Change(vec![Learner(on(4))])),
            (leader(&[1, 2, 3], &[4]), [1, 2, 4], Step::Change(vec![Voter(on(4)), Remove(on(3))])),
            (leader(&[1, 2, 3], &[5]), [1, 2, 5], Step::Wait),
            (leader(&[1, 2, 3], &[4, 6]), [1, 4, 6], Step::Wait),
            (leader(&[1], &[4, 5]), [1, 4, 5], Step::Wait),
            (leader(&[1], &[4, 6]), [1, 4, 6], Step::Change(vec![Voter(on(4))])),
            (leader(&[1, 2, 3], &[4]), [1, 2, 3], Step::Change(vec![Remove(on(4))])),
            (leader(&[1, 2, 3], &[]), [1, 2, 3], Step::Complete),
        ] {
            assert_eq!(step(&group, 3, true, &target), expected, "{:?}", group.membership);
        }
    }

    #[test]
    fn no_change_makes_a_group_depend_on_a_dead_node() {
        assert_eq!(step(&leader(&[1, 2, 6], &[]), 3, true, &[1, 6]), Step::Wait);
        assert_eq!(step(&leader(&[1], &[2, 6]), 3, true, &[2, 6]), Step::Wait);
        let remove = Step::Change(vec![Operation::Remove(on(3))]);
        assert_eq!(step(&leader(&[1, 2, 3, 6], &[]), 3, true, &[1, 2, 6]), remove);
    }

    #[test]
    fn a_reassignment_is_not_complete_while_a_change_is_pending() {
        let group = ReplicaStats { is_changing: true, ..leader(&[1, 2, 3], &[]) };
        assert_eq!(step(&group, 3, true, &[1, 2, 3]), Step::Wait);
    }

    #[test]
    fn a_new_leader_removes_no_replica_before_it_has_the_newest_metadata() {
        let group = leader(&[1, 2], &[]);
        assert_eq!(step(&group, 3, false, &[1]), Step::Wait);
        assert_eq!(step(&group, 1, true, &[1]), Step::Wait, "another node has led in between");
        assert_eq!(step(&group, 3, true, &[1]), Step::Change(vec![Operation::Remove(on(2))]));
    }

    #[test]
    fn only_voters_that_know_no_later_leader_confirm_a_membership() {
        let voter = ReplicaId::new(NodeId(2), 1);
        let current = ReplicaStatus {
            skips: Vec::new(),
            replica: voter,
            term: 3,
            membership_index: 10,
            high_watermark: 0,
            log_start: 0,
            compacted_before: 0,
            waits_for_repair: false,
        };
        for (status, expected) in [
            (current.clone(), true),
            (ReplicaStatus { term: 2, ..current.clone() }, true),
            (ReplicaStatus { term: 4, ..current.clone() }, false),
            (ReplicaStatus { term: 4, membership_index: 14, ..current.clone() }, false),
            (ReplicaStatus { membership_index: 9, ..current.clone() }, false),
            (ReplicaStatus { replica: ReplicaId::new(NodeId(2), 2), ..current.clone() }, false),
            (ReplicaStatus { waits_for_repair: true, ..current.clone() }, false),
        ] {
            assert_eq!(confirms(&status, voter, 3, 10), expected, "{status:?}");
        }
    }
}
