//! Consumer groups and share groups, and their offsets.
//!
//! # Invariants
//! * A Kafka client may add only topics that it can read to a group. Otherwise, it could take away
//!   the other members' permission to commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, Topic, topic_of};
use quipu_engine::group::subscription::fellow_readers;
use quipu_engine::group::{
    self, AlterGroup, CreateGroup, Group, GroupKind, JoinGroup, LeaveGroups, LeavingMember,
    QueueSettings, ReleaseAssignments, SetClassicMembers, Start, StartOffset, StoredGroup,
};
use quipu_engine::partition::{Command, HoldOffset, NO_START, OffsetCommit};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::internal::{CommandApplied, GroupOffset, TransactionRef};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{Id, Level, LogId};
use tokio::sync::watch;
use uuid::Uuid;

use super::authorized::need;
use super::to::{self, OnGroup};
use super::{Authorized, Caller};
use crate::clients::audit::Change;
use crate::commands::{self, execute_in_generation};
use crate::context::lookup::PartitionRef;
use crate::context::lookup::find_group;
use crate::group::{admin, cleanup};
use crate::peer::RequestContext;
use crate::progress::lag;
use crate::queue::receive::receive;
use crate::queue::session::Session;
use crate::transaction::coordinator::{ask_outcome, own_call};
use crate::{Context, Error};

type Outcomes = Vec<Result<CommandApplied, Error>>;

/// The metadata of groups, for the coordinators of Kafka's group protocols.
///
/// A coordinator expires sessions and completes rebalances on a timer, when there is no caller. So
/// the node gives it this store at the start. Its entry points for requests must take an
/// [`Authorized`] value, and no handler may reach the store.
#[derive(Debug, Clone)]
pub struct GroupStore(Context);

impl<A: OnGroup> Authorized<A> {
    /// Finds the group in the newest metadata.
    pub async fn find(&self) -> Result<(Arc<State>, Arc<Group>), Error> {
        find_group(self.context(), self.name()).await
    }

    /// Returns the offsets of the group in logs, each of which comes with the group's start offset.
    pub async fn offsets(
        &self,
        group: Id,
        logs: Vec<(LogId, u64)>,
        call: RequestContext,
    ) -> Vec<Result<GroupOffset, Error>> {
        lag::inspect(self.context(), group, logs, call).await
    }

    /// Returns the partitions of a topic that keep their records for a first reader, so that the
    /// group must not pass them.
    ///
    /// DURABILITY: a Kafka group that has joined but has no offset does not count as a reader.
    /// Otherwise, two new groups would both begin at the end, and each leave the records to the
    /// other.
    pub async fn unclaimed_partitions(
        &self,
        state: &State,
        group: &Group,
        topic: &Topic,
        call: RequestContext,
    ) -> Result<BTreeSet<u32>, Error> {
        let Some(others) = fellow_readers(state, group, topic) else { return Ok(BTreeSet::new()) };
        let mut unclaimed: BTreeSet<u32> = (0..topic.partitions.len() as u32).collect();
        for other in others {
            if other.mode().is_queue() || other.start.offset.is_some() {
                return Ok(BTreeSet::new());
            }
            unclaimed.retain(|partition| other.start_offset(topic.id, *partition).is_none());
            let asked = Vec::from_iter(unclaimed.iter().copied());
            let logs = asked.iter().map(|partition| (topic.log_id(*partition), NO_START)).collect();
            for (partition, found) in asked.iter().zip(self.offsets(other.id, logs, call).await) {
                if found?.offset != NO_START {
                    unclaimed.remove(partition);
                }
            }
        }
        Ok(unclaimed)
    }

    /// Makes logs reject the commits of former members, so that their offsets become stable.
    pub async fn fence_former_members(
        &self,
        group: &Group,
        logs: &[LogId],
        call: RequestContext,
    ) -> Outcomes {
        let fences =
            logs.iter().map(|log| commands::fence(group, *log, generation_of(group, *log)));
        commands::execute(self.context(), fences.collect(), call).await
    }

    /// Ends the transaction that holds an offset, if it has an outcome or its member is fenced.
    pub async fn resolve_held_offset(
        &self,
        group: &Group,
        log: LogId,
        offset: &GroupOffset,
    ) -> Result<(), Error> {
        let Some(transaction) = &offset.held_by else { return Ok(()) };
        let is_urgent = offset.held_generation < generation_of(group, log);
        ask_outcome(self.context(), log, transaction, Duration::ZERO, is_urgent).await.map(drop)
    }
}

impl Caller {
    /// Checks that the client may use a group, and read the topics that it adds to the group.
    pub async fn authorize_consumer(
        &self,
        group: &str,
        topics: &BTreeSet<String>,
    ) -> Result<Authorized<to::Consume>, Error> {
        self.check(&need::<to::UseGroup>(group)).await?;
        for topic in topics {
            self.check(&need::<to::Read>(topic)).await?;
        }
        Ok(Authorized::new(self, group))
    }
}

impl Authorized<to::Consume> {
    /// Creates the group for its first member. Members race to do so, and the audit log shows only
    /// the one that has succeeded.
    pub async fn create(&self, group: Group) -> Result<(), Error> {
        assert_eq!(group.name, self.name(), "another group was authorized");
        let logged = api::CreateGroupRequest { name: group.name.clone(), ..Default::default() };
        match self
            .context()
            .propose(CommandKind::CreateGroup(CreateGroup { group: group.into() }))
            .await
        {
            Err(error) if error.effect() != Effect::Unknown => Err(error),
            created => Change::end(self.caller.begin_change(&logged), created).map(drop),
        }
    }

    /// Finds a partition of a consumed topic in the metadata of this node.
    pub fn find_partition(&self, topic: &str, partition: u32) -> Result<PartitionRef, Error> {
        self.context().find_target(topic, "", partition)
    }

    /// Postpones the expiry of a group, so that its offsets stay for at least `retention_ms`.
    pub async fn keep_offsets(&self, id: Id, retention_ms: u64) -> Result<(), Error> {
        let state = self.state();
        let expires = state.groups().get(id).is_some_and(|it| it.expires_before(retention_ms));
        // During an upgrade, the first commit after its end makes the change.
        if !expires || state.level() < Level::SECOND {
            return Ok(());
        }
        let offset_retention_ms = Some(retention_ms);
        let alter = AlterGroup { id, offset_retention_ms, ..AlterGroup::default() };
        self.context().propose(CommandKind::AlterGroup(alter)).await.map(drop)
    }

    /// Commits offsets. Returns a result for each of them.
    pub async fn commit(
        &self,
        group: Id,
        commits: Vec<(LogId, OffsetCommit)>,
        call: RequestContext,
    ) -> Outcomes {
        let commands = commits.into_iter().map(|(log, commit)| (log, Command::SetOffset(commit)));
        let stored = execute_in_generation(self.context(), group, commands.collect(), call).await;
        self.context().counters().count_commits(&stored);
        stored
    }

    /// Holds offsets until a transaction ends. Returns a result for each of them.
    pub async fn hold(
        &self,
        group: Id,
        transaction: TransactionRef,
        commits: Vec<(LogId, OffsetCommit)>,
    ) -> Outcomes {
        let commands = commits.into_iter().map(|(log, commit)| {
            let hold = HoldOffset { transaction, commit, creates_group: true, may_rewind: true };
            (log, Command::HoldOffset(hold))
        });
        execute_in_generation(self.context(), group, commands.collect(), own_call()).await
    }
}

impl Authorized<to::UseGroup> {
    /// Deletes the offsets of the group in logs, and returns a result for each log. `is_read`
    /// returns true if a member reads one of the given topics.
    pub async fn delete_offsets(
        &self,
        group: &Group,
        logs: Vec<LogId>,
        is_read: impl Fn(&Group, &[&String]) -> bool,
        call: RequestContext,
    ) -> Vec<Result<(), Error>> {
        if logs.is_empty() {
            return Vec::new();
        }
        // No call of the API deletes offsets. The audit log shows the group, as for its deletion.
        let logged = api::DeleteGroupRequest {
            group: group.name.clone(),
            force: false,
            ..Default::default()
        };
        let change = self.caller.begin_change(&logged);
        let deleted = cleanup::delete_offsets(self.context(), group, logs, is_read, call).await;
        Change::end(change, Ok(deleted)).unwrap_or_default()
    }

    /// Creates the queue of a share group, without topics.
    pub async fn create_share_group(&self, max_attempts: u32) -> Result<(), Error> {
        let name = self.name().to_owned();
        let group = Group {
            id: Uuid::new_v4().into(),
            name: name.clone(),

            start: Start { offset: Some(StartOffset::Latest(true)) },
            kind: GroupKind::from(QueueSettings {
                failures_max: max_attempts,
                is_share_group: true,
                ..QueueSettings::default()
            }),
            ..Group::default()
        };
        let mode = api::GroupMode::Queue.into();
        let logged = api::CreateGroupRequest { name, mode, max_attempts, ..Default::default() };
        self.caller.check(&logged).await?;
        let change = self.caller.begin_change(&logged);
        let group = StoredGroup::of_new(&group, self.context().level());
        let create = CommandKind::CreateGroup(CreateGroup { group });
        Change::end(change, self.context().propose(create).await).map(drop)
    }

    /// Changes the settings of a share group.
    pub async fn alter_share_group(
        &self,
        id: Id,
        max_attempts: Option<u32>,
        kafka_settings: BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let group = self.name().to_owned();
        let logged = api::AlterGroupRequest { group, max_attempts, ..Default::default() };
        let change = self.caller.begin_change(&logged);
        let alter =
            AlterGroup { id, failures_max: max_attempts, kafka_settings, ..Default::default() };
        Change::end(change, self.context().propose(CommandKind::AlterGroup(alter)).await).map(drop)
    }

    /// Waits up to `quota_wait` for the read quota, and leases records from the given partitions of
    /// the queue. Returns no records if the quota allows none.
    pub async fn receive(
        &self,
        session: &Session,
        partitions: Vec<(&Authorized<to::Read>, LogId)>,
        request: api::ReceiveRequest,
        quota_wait: Duration,
        call: impl FnOnce() -> RequestContext,
    ) -> Result<Vec<api::Delivery>, Error> {
        // The node with the session applies the quota, because only this node can wait before a
        // lease begins.
        if self.caller.throttle().wait_to_read(quota_wait).await.is_err() {
            return Ok(Vec::new());
        }
        session.limit_to(partitions.into_iter().map(|(_, log)| log).collect());
        let request = api::ReceiveRequest { group: self.name().to_owned(), ..request };
        Ok(receive(self.context(), session, &request, call()).await?.deliveries)
    }
}

impl GroupStore {
    pub fn new(context: Context) -> Self {
        Self(context)
    }

    pub fn state(&self) -> Arc<State> {
        self.0.node().state()
    }

    pub fn watch_state(&self) -> watch::Receiver<Arc<State>> {
        self.0.node().watch_state()
    }

    /// Stores the result of a rebalance of a classic group, and returns its generation.
    pub async fn set_members(&self, members: SetClassicMembers) -> Result<u64, Error> {
        self.0.propose(CommandKind::SetClassicMembers(members)).await
    }

    /// Adds a member whose partitions the server assigns, and returns the number of its session.
    pub async fn join(&self, join: JoinGroup) -> Result<u64, Error> {
        self.0.propose(CommandKind::JoinGroup(join)).await
    }

    /// Counts a member as connected to this node until the result is dropped.
    pub fn begin_session(&self, group: Id, member: Id, number: u64) -> group::Session {
        self.0.sessions().begin(group, member, number)
    }

    pub async fn leave(&self, leaving: Vec<LeavingMember>) -> Result<u64, Error> {
        self.0.propose(CommandKind::LeaveGroups(LeaveGroups { leaving })).await
    }

    /// Passes revoked partitions on to their next members.
    pub async fn release(&self, release: ReleaseAssignments) -> Result<u64, Error> {
        self.0.propose(CommandKind::ReleaseAssignments(release)).await
    }

    /// Makes each log reject the generations before the one that comes with it.
    pub async fn fence(
        &self,
        group: &Group,
        logs: Vec<(LogId, u64)>,
        call: RequestContext,
    ) -> Outcomes {
        let fences =
            logs.into_iter().map(|(log, generation)| commands::fence(group, log, generation));
        execute_in_generation(&self.0, group.id, fences.collect(), call).await
    }

    /// Makes the partitions of `topics` keep the records that a group needs.
    pub async fn hold_records(
        &self,
        group: &Group,
        topics: &BTreeSet<String>,
        call: RequestContext,
    ) -> Result<(), Error> {
        admin::hold_records(&self.0, group, |topic| topics.contains(topic), call).await
    }
}

/// Returns the generation in which the members of a group commit offsets of a partition.
fn generation_of(group: &Group, log: LogId) -> u64 {
    let assigned = topic_of(log).and_then(|(topic, partition)| group.assignment(topic, partition));
    assigned.map_or(group.generation, |assigned| assigned.generation)
}
