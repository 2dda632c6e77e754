//! Runs the tasks for consumer groups, on each node and on the leader of the metadata.
//!
//! * Every node publishes changes of groups to the streams of members. It removes its own members
//!   after the session timeout. In partitions that it leads, it deletes the offsets of deleted
//!   groups.
//! * The leader of the metadata is the coordinator of all groups. It assigns the partitions,
//!   removes the members of failed nodes, and deletes groups after their idle timeout.
//!
//! # Invariants
//! * A group receives at most one assignment per second as members join and leave, so that clients
//!   cannot flood the metadata log.
//! * A queue expires only after its dead letters and expired records are published, so that an
//!   outage loses no delayed jobs.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::group::delete_orphaned_offsets;
use quipu_api::peer::{CallSource, ProposeError, RequestContext};
use quipu_api::queue::expiry::has_letters_to_publish;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, clock};
use quipu_engine::cluster::command::{self, CommandKind, Id};
use quipu_engine::cluster::{IDLE_PAUSE_MAX, Node, Rejection, Rounds, State, next_tick, tick};
use quipu_engine::group::{
    DeleteGroup, Group, LeaveGroups, LeavingMember, Mode, disconnect_grace, plan, subscription,
};
use quipu_engine::wait;
use quipu_protocol::types::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// A node that sent nothing for this time counts as failed.
const ALIVE_WITHIN: Duration = Duration::from_millis(2_500);
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// Shorter than [`WATCH_EVERY`], so that each regular step looks for expired members and groups.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
const FORGET_EVERY: Duration = Duration::from_secs(30);
const DEADLINE: Duration = Duration::from_secs(5);
/// Time limit for asking expired queues for their dead letters. Assignments wait meanwhile.
const INSPECTION_TIME: Duration = Duration::from_secs(1);
/// The longest time for which a new coordinator waits for the clients of an idle declared queue.
/// Without a limit, regular elections would keep a queue with a long idle timeout forever.
const RETURN_TIME_MAX: Duration = Duration::from_secs(600);
/// The time that an assignment of a group takes from its budget. So clients that join and leave all
/// the time cause one command in this time.
const ASSIGN_INTERVAL: Duration = Duration::from_secs(1);
/// The budget that a group may use in advance, so that a member that joins again need not wait.
const ASSIGN_ADVANCE: Duration = Duration::from_secs(2);
/// Time in which several changes are collected for one assignment.
const DEBOUNCE: Duration = Duration::from_millis(20);

/// Publishes changes of groups to the streams of members. Runs forever.
pub(crate) async fn publish_groups(context: Context) {
    let mut states = context.node().watch_state();
    loop {
        let state = states.borrow_and_update().clone();
        context.sessions().follow(&state);
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Removes this node's members after the session timeout.
pub(crate) struct SessionExpiry {
    context: Context,
}

impl SessionExpiry {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone() }
    }
}

impl Task for SessionExpiry {
    const NAME: &'static str = "group_sessions";
    const EFFECT: &'static str = "members that are gone keep their partitions";

    async fn step(&mut self) -> Result<(), Failures> {
        let node = self.context.node();
        let now = std::time::Instant::now();
        let overdue = self.context.sessions().expired(|| node.state(), node.id(), now);
        Ok(remove_members(&self.context, overdue).await?)
    }

    async fn wait(&mut self) {
        tick(WATCH_EVERY).await;
    }
}

/// Removes members whose sessions have ended from their groups, with one command of the metadata,
/// and counts them for the metrics.
async fn remove_members(context: &Context, leaving: Vec<LeavingMember>) -> Result<(), Error> {
    if leaving.is_empty() {
        return Ok(());
    }
    for LeavingMember { group, member, .. } in &leaving {
        let group = group.uuid();
        let member = member.uuid();
        tracing::info!(%group, %member, "removing a member after the session timeout");
    }
    let count = leaving.len() as u64;
    context.propose(CommandKind::LeaveGroups(LeaveGroups { leaving })).await?;
    context.counters().count_expired(count);
    Ok(())
}

/// Deletes the offsets of deleted groups in partitions that this node leads.
pub(crate) struct OffsetCleanup {
    context: Context,
    rounds: Rounds,
}

impl OffsetCleanup {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), rounds: Rounds::new(context.node(), FORGET_EVERY) }
    }
}

impl Task for OffsetCleanup {
    const NAME: &'static str = "offset_cleanup";
    const EFFECT: &'static str = "the offsets of deleted groups stay in their partitions";

    async fn step(&mut self) -> Result<(), Failures> {
        delete_orphaned_offsets(&self.context).await
    }

    async fn wait(&mut self) {
        self.rounds.next(IDLE_PAUSE_MAX).await;
    }
}

async fn changed(states: &mut watch::Receiver<Arc<State>>) {
    if states.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Coordinates all groups while this node leads the metadata.
pub(crate) struct Coordinator {
    context: Context,
    states: watch::Receiver<Arc<State>>,
    /// The earliest time at which a group that waits for [`ASSIGN_INTERVAL`] can be assigned.
    next_plan: Instant,
    /// The time of the last search for expired members and groups, and its result.
    expired_at: Instant,
    expired: Result<(), Failures>,
    /// The generation and the [`digest_of_topics`] with which each group was last planned.
    seen: HashMap<Id, (u64, u64)>,
    /// The metadata of the last call of [`Self::plan`].
    planned_with: Option<Arc<State>>,
    /// The time up to which the assignments of each group have used its budget.
    spent_until: HashMap<Id, Instant>,
    /// The time since which nodes are silent or stopping.
    gone: HashMap<u64, Instant>,
    /// The time since which this node leads the metadata, at most one step too early.
    leading_since: Instant,
}

impl Task for Coordinator {
    const NAME: &'static str = "group_coordinator";
    const EFFECT: &'static str = "groups get no new assignments, and idle groups stay";

    /// Assigns the partitions of changed groups while this node leads the metadata. At most once in
    /// `CHECK_INTERVAL`, also removes the members of failed nodes and deletes idle groups.
    async fn step(&mut self) -> Result<(), Failures> {
        if !self.context.node().leads_metadata() {
            // Another leader may have assigned partitions in the meantime.
            self.seen.clear();
            // A silent node may come back, which only the leader notes.
            self.gone.clear();
            self.leading_since = Instant::now();
            return Ok(());
        }
        let state = self.states.borrow_and_update().clone();
        let mut failures = self.plan(&state).await;
        if self.expired_at.elapsed() >= CHECK_INTERVAL {
            self.expired_at = Instant::now();
            self.expired = self.expire_groups(&state).await;
        }
        // A failure that a step does not return counts as over, so the steps between two searches
        // repeat the last result.
        failures.merge(self.expired.clone());
        failures.into_result()
    }

    async fn wait(&mut self) {
        if !self.context.node().leads_metadata() {
            return tick(WATCH_EVERY).await;
        }
        let earliest = Instant::now() + DEBOUNCE;
        // The groups are checked after this time even without changes.
        let next_check = self.next_plan.min(next_tick(WATCH_EVERY));
        wait::until(next_check, changed(&mut self.states)).await;
        sleep_until(earliest).await;
    }
}

impl Coordinator {
    /// Creates a coordinator that has seen no group, so its first step as the leader plans all
    /// groups.
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            states: context.node().watch_state(),
            next_plan: Instant::now(),
            expired_at: Instant::now(),
            expired: Ok(()),
            seen: HashMap::new(),
            planned_with: None,
            spent_until: HashMap::new(),
            gone: HashMap::new(),
            leading_since: Instant::now(),
        }
    }

    /// Assigns the partitions of the groups that have changed, or whose topics may have changed.
    async fn plan(&mut self, state: &Arc<State>) -> Failures {
        let mut failures = Failures::default();
        let earlier = self.planned_with.replace(state.clone());
        let has_same_topics = earlier.is_some_and(|earlier| state.has_same_replicas(&earlier));
        self.next_plan = Instant::now() + ASSIGN_INTERVAL;
        self.seen.retain(|id, _| state.groups().get(*id).is_some());
        self.spent_until.retain(|_, until| *until > Instant::now());
        for group in state.groups().iter() {
            if group.members.is_empty() || group.mode().is_queue() {
                continue;
            }
            let digest = LazyLock::new(|| digest_of_topics(state, group));
            if let Some((generation, topics)) = self.seen.get(&group.id)
                && *generation == group.generation
                && (has_same_topics || *topics == *digest)
            {
                // Neither the group nor its topics have changed.
                continue;
            }
            self.seen.remove(&group.id);
            let now = Instant::now();
            let spent_until = self.spent_until.get(&group.id).map_or(now, |until| now.max(*until));
            if spent_until > now + ASSIGN_ADVANCE {
                self.next_plan = self.next_plan.min(spent_until - ASSIGN_ADVANCE);
                continue;
            }
            self.seen.insert(group.id, (group.generation, *digest));
            let Some(planned) = plan(state, group) else { continue };
            self.spent_until.insert(group.id, spent_until + ASSIGN_INTERVAL);
            let deadline = Instant::now() + DEADLINE;
            match self
                .context
                .proposer()
                .propose(CommandKind::SetTargetAssignment(planned), deadline)
                .await
            {
                Ok(_) => {}
                // The group has changed in the meantime. The next metadata causes another
                // assignment, at once.
                Err(ProposeError::Rejected(_)) => {
                    self.spent_until.insert(group.id, spent_until);
                }
                Err(error) => {
                    failures.add(format!("group {}", group.name), error);
                    self.seen.remove(&group.id);
                }
            }
        }
        failures
    }

    /// Removes the members of failed nodes, and deletes groups after their idle timeout.
    async fn expire_groups(&mut self, state: &State) -> Result<(), Failures> {
        self.update_nodes(state);
        let orphans =
            state.groups().iter().flat_map(|group| self.members_of_lost_nodes(state, group));
        remove_members(&self.context, orphans.collect()).await?;
        self.delete_expired(state).await
    }

    fn update_nodes(&mut self, state: &State) {
        let node = self.context.node();
        let before = std::mem::take(&mut self.gone);
        for other in state.nodes() {
            if let Some(since) = gone_since(node, other) {
                self.gone.insert(other.id, before.get(&other.id).copied().unwrap_or(since));
            }
        }
    }

    /// Returns the members of a group whose nodes were removed from the cluster or have failed.
    fn members_of_lost_nodes(&self, state: &State, group: &Group) -> Vec<LeavingMember> {
        if group.mode() == Mode::Classic {
            // The coordinator of Kafka clients knows their sessions.
            return Vec::new();
        }
        let mut leaving = Vec::new();
        for member in &group.members {
            let is_removed = state.node(NodeId(member.node)).is_none();
            let since = self.gone.get(&member.node);
            let has_failed =
                since.is_some_and(|since| since.elapsed() > disconnect_grace(group, member));
            if is_removed || has_failed {
                leaving.push(LeavingMember {
                    group: group.id,
                    member: member.id,
                    session: member.session,
                });
            }
        }
        leaving
    }

    /// Deletes groups after their idle timeout, if the clock is reliable.
    async fn delete_expired(&self, state: &State) -> Result<(), Failures> {
        let Ok(time) = clock::read(self.context.node()) else { return Ok(()) };
        let call = RequestContext {
            deadline: Instant::now() + INSPECTION_TIME,
            ..RequestContext::with_default_timeout(CallSource::INTERNAL)
        };
        let mut expired = Vec::new();
        let mut inspections = Vec::new();
        for group in state.groups().iter() {
            if !is_expired(group, |age| time.before(age)) || holds_records(state, group) {
                continue;
            }
            let return_time =
                Duration::from_millis(group.expire_after_idle_ms).min(RETURN_TIME_MAX);
            if group.settings().declaration.is_some() && self.leading_since.elapsed() < return_time
            {
                // DURABILITY: an outage can have kept the clients away, and the queue would take
                // its records with it.
                continue;
            }
            let end_ms = group.idle_since_ms.saturating_add_unsigned(group.expire_after_idle_ms);
            expired.push(group);
            inspections.push(has_letters_to_publish(&self.context, group, end_ms, call));
        }
        let inspected = join_all(inspections).await;
        let mut failures = Failures::default();
        for (group, has_letters) in expired.into_iter().zip(inspected) {
            // DURABILITY: applications delay a job in a queue that expires soon after the job.
            // After an outage, both have expired, and the job must leave first.
            match has_letters {
                Ok(false) => {}
                Ok(true) => continue,
                Err(error) => {
                    failures.add(format!("group {}", group.name), error);
                    continue;
                }
            }
            let with_topics = group.settings().declaration.is_some();
            tracing::info!(group = %group.name, "deleting an idle group");
            // With the generation, the metadata rejects the command if the group has changed since.
            let generation = Some(group.generation);
            let delete =
                DeleteGroup { id: group.id, generation, with_topics, ..DeleteGroup::default() };
            let delete = CommandKind::DeleteGroup(delete);
            let deleted = self.context.proposer().propose(delete, Instant::now() + DEADLINE).await;
            match deleted {
                Ok(_) | Err(ProposeError::Rejected(Rejection::Stale)) => {}
                Err(error) => failures.add(format!("group {}", group.name), error),
            }
        }
        failures.into_result()
    }
}

/// Returns the time since which a node counts as failed. A node that announced its stop counts from
/// now on.
fn gone_since(node: &Node, other: &command::Node) -> Option<Instant> {
    let id = other.node_id();
    let now = Instant::now();
    if node.liveness().is_alive(id, ALIVE_WITHIN) {
        return None;
    }
    let silence = node.liveness().silence(id, other.incarnation);
    let was_alive = silence < ALIVE_WITHIN * 2;
    Some(if was_alive { now.checked_sub(silence).unwrap_or(now) } else { now })
}

/// Returns a number that changes when a topic of a group is created, deleted or gets partitions.
fn digest_of_topics(state: &State, group: &Group) -> u64 {
    let mut hasher = DefaultHasher::new();
    for topic in subscription::topics(state, group) {
        (topic.id, topic.partitions.len()).hash(&mut hasher);
    }
    hasher.finish()
}

/// Returns true if Kafka clients have created a group, and a topic keeps its records for it.
///
/// DURABILITY: nobody has chosen the expiry of such a group, and its unread records would go with
/// it.
fn holds_records(state: &State, group: &Group) -> bool {
    let is_of_kafka = !group.mode().is_queue() && group.start.offset.is_none();
    let keeps_records = |topic: &command::Topic| topic.retention().is_until_consumed;
    is_of_kafka && subscription::topics(state, group).into_iter().any(keeps_records)
}

/// Returns true if a group was idle for too long. `before` returns the time that lies so many
/// milliseconds back.
fn is_expired(group: &Group, before: impl FnOnce(u64) -> i64) -> bool {
    let idle_ms_max = group.expire_after_idle_ms;
    if idle_ms_max == 0 {
        // The group has no idle timeout.
        return false;
    }
    if group.has_consumers() {
        return false;
    }
    group.idle_since_ms < before(idle_ms_max)
}

#[cfg(test)]
mod tests {
    use quipu_engine::group::Member;

    use super::*;

    #[test]
    fn a_group_of_kafka_clients_stays_while_a_topic_keeps_records_for_it() {
        let mut state = State::starting_after(1);
        let node = command::Node { id: 1, ..Default::default() };
        let register = command::RegisterNode { node, is_initial: true, ..Default::default() };
        let topic = |number, name: &str, is_kept_until_consumed| {
            CommandKind::CreateTopic(command::CreateTopic {
                id: command::topic_id(number, uuid::Uuid::nil()),
                name: name.to_owned(),
                config: command::TopicConfig { is_kept_until_consumed, ..Default::default() },
                partitions: vec![command::Placement { nodes: vec![1] }],
                ..Default::default()
            })
        };
        let commands =
            [CommandKind::RegisterNode(register), topic(1, "jobs", true), topic(2, "logs", false)];
        for (index, command) in (2..).zip(commands) {
            state.apply(index, 0, &command.into()).unwrap().unwrap();
        }
        let group = |topic: &str| Group { topics: vec![topic.to_owned()], ..Group::default() };
        assert!(holds_records(&state, &group("jobs")) && !holds_records(&state, &group("logs")));
    }

    #[test]
    fn only_a_group_that_was_idle_for_its_expiry_time_expires() {
        let idle = Group { expire_after_idle_ms: 100, idle_since_ms: 899, ..Group::default() };
        let cases = [
            ("idle", idle.clone(), true),
            ("idle for the expiry time", Group { idle_since_ms: 900, ..idle.clone() }, false),
            ("no expiry time", Group { expire_after_idle_ms: 0, ..idle.clone() }, false),
            ("a member", Group { members: vec![Member::default()], ..idle.clone() }, false),
        ];
        for (case, group, expires) in cases {
            assert_eq!(is_expired(&group, |age_ms| 1_000 - age_ms as i64), expires, "{case}");
        }
    }
}
