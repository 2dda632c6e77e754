//! The commands that replace the [definitions](super::definitions) of a standby with those of its
//! primary.
//!
//! # Invariants
//! * A standby deletes a topic only if the primary has had all of its records. Otherwise, the topic
//!   is *set aside* under another name, until the operator resends or discards it.
//! * A group is removed before its topics, and created after them, so that a failover in the middle
//!   of a synchronization finds no group without its topics.

use std::collections::BTreeSet;

use prost::Message;
use uuid::Uuid;

use super::command::{
    Binding, CreateTopic, Definitions, Exchange, Id, OriginTopic, Partition, Placement, RoleState,
    SetTopicAside, SharedTopic, Stage, Topic, TopicRole, Topology, User, topic_number,
};
use super::error::Rejection;
use super::metadata::COMMAND_BYTES_MAX;
use super::placement::PlacementError;
use super::state::{CommandResult, State, unknown};
use super::used_names::UsedName;
use crate::group::{DeleteGroup, Group, StoredGroup};

/// Changes the definitions of a standby, if its pair still has this version.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Synchronize {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(message, repeated, tag = "2")]
    pub changes: Vec<Change>,
    /// The definitions to which the changes lead. Missing if they only advance the stages of
    /// topics.
    #[prost(message, optional, tag = "3")]
    pub target: Option<SyncTarget>,
}

/// The new values of the [`Pair`](super::command::Pair)'s fields with the same names.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SyncTarget {
    #[prost(uint64, tag = "1")]
    pub sync_count: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub digest: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub is_incomplete: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Change {
    #[prost(oneof = "ChangeKind", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub kind: Option<ChangeKind>,
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
#[allow(clippy::large_enum_variant, reason = "changes are short-lived")]
pub enum ChangeKind {
    #[prost(message, tag = "1")]
    RemoveBinding(Binding),
    #[prost(string, tag = "2")]
    RemoveExchange(String),
    #[prost(message, tag = "3")]
    RemoveGroup(Id),
    #[prost(message, tag = "4")]
    RemoveTopic(Id),
    #[prost(string, tag = "5")]
    RemoveUser(String),
    #[prost(message, tag = "6")]
    PutTopic(PutTopic),
    #[prost(message, tag = "7")]
    PutGroup(StoredGroup),
    #[prost(message, tag = "8")]
    PutExchange(Exchange),
    #[prost(message, tag = "9")]
    PutBinding(Binding),
    #[prost(message, tag = "10")]
    PutUser(User),
    /// The topic with this id reaches [`Stage::Following`].
    #[prost(message, tag = "11")]
    CaughtUp(Id),
    #[prost(message, tag = "12")]
    SetAside(SetTopicAside),
    #[prost(message, tag = "13")]
    SetUsedName(UsedName),
}

/// Creates or updates a topic of a standby.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PutTopic {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    #[prost(message, required, tag = "2")]
    pub topic: SharedTopic,
    /// The nodes of the partitions that the standby lacks.
    #[prost(message, repeated, tag = "3")]
    pub added: Vec<Placement>,
}

/// Chooses the nodes for the partitions that a standby lacks. The slice holds those that it has.
pub type Place<'a> =
    dyn Fn(&State, &SharedTopic, &[Partition]) -> Result<Vec<Placement>, PlacementError> + 'a;

/// The reason why a standby cannot adopt the definitions of its primary.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    #[error(transparent)]
    Placement(#[from] PlacementError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

impl State {
    /// Returns the commands that replace the definitions `former` of this standby with `wanted`, in
    /// order. Both may omit what they have in common.
    ///
    /// # Errors
    /// The standby has no room for a topic.
    pub fn plan_sync(
        &self,
        former: &Definitions,
        wanted: &Definitions,
        target: &SyncTarget,
        place: &Place<'_>,
    ) -> Result<Vec<Synchronize>, SyncError> {
        let mut plan = Plan { next: self.clone(), changes: Vec::new() };
        plan.remove_others(former, wanted)?;
        for topic in &wanted.topics {
            plan.put_topic(topic, place)?;
        }
        plan.put_groups(&wanted.groups)?;
        plan.put_topology(&wanted.topology)?;
        for user in wanted.users.iter().filter(|user| self.user(&user.name) != Some(user)) {
            plan.push(ChangeKind::PutUser(user.clone()))?;
        }
        // The removals come first, so that there is room for the other names.
        let removed =
            former.used_names.keys().filter(|name| !wanted.used_names.contains_key(*name));
        for name in removed.chain(wanted.used_names.keys()) {
            let skips = wanted.used_names.get(name).copied();
            if self.used_names.get(name).copied() != skips {
                plan.push(ChangeKind::SetUsedName(UsedName { name: name.clone(), skips }))?;
            }
        }
        Ok(split(plan.changes, self.pair.version, target))
    }

    pub(super) fn synchronize(&mut self, sync: &Synchronize) -> Result<CommandResult, Rejection> {
        if sync.version != self.pair.version || !self.pair.is_following() {
            return Err(Rejection::Stale);
        }
        // The changes apply to a copy, so that a rejected command changes nothing.
        let mut next = self.clone();
        for change in &sync.changes {
            next.apply_change(change.kind.as_ref().ok_or(Rejection::Stale)?)?;
        }
        if let Some(target) = &sync.target {
            next.pair.sync_count = target.sync_count;
            next.pair.digest.clone_from(&target.digest);
            next.pair.is_incomplete = target.is_incomplete;
        }
        next.pair.version += 1;
        *self = next;
        Ok(0)
    }

    fn apply_change(&mut self, change: &ChangeKind) -> Result<(), Rejection> {
        match change {
            ChangeKind::RemoveBinding(binding) => drop(self.exchanges.remove_binding(binding)),
            ChangeKind::RemoveExchange(name) => drop(self.exchanges.remove(name)),
            ChangeKind::RemoveGroup(id) => {
                self.groups.delete(DeleteGroup::forced(*id, false))?;
            }
            ChangeKind::RemoveTopic(id) => {
                if let Some(topic) = self.topics.remove(id) {
                    self.note_root_deleted(topic.root);
                }
            }
            ChangeKind::RemoveUser(name) => drop(self.users_mut().remove(name)),
            ChangeKind::PutTopic(put) => self.put_topic(put)?,
            ChangeKind::PutGroup(group) => self.groups.put(group.to_group()),
            ChangeKind::PutExchange(exchange) => {
                self.exchanges.remove(&exchange.name);
                self.exchanges.insert(exchange.clone());
            }
            ChangeKind::PutBinding(binding) => self.exchanges.insert_binding(binding.clone()),
            ChangeKind::PutUser(user) => {
                self.users_mut().insert(user.name.clone(), user.clone());
            }
            ChangeKind::CaughtUp(id) => self.note_caught_up(*id)?,
            ChangeKind::SetAside(set) => self.set_aside(set)?,
            ChangeKind::SetUsedName(used) => self.set_used_name(&used.name, used.skips),
        }
        Ok(())
    }

    fn put_topic(
        &mut self,
        PutTopic { id, topic: shared, added }: &PutTopic,
    ) -> Result<(), Rejection> {
        if self.topics.contains(id) {
            let partitions = self.new_partitions(added)?;
            self.topics.get_mut(id).expect("the topic exists").partitions.extend(partitions);
        } else {
            let name = shared.name.clone();
            let partitions = added.clone();
            let create = CreateTopic { id: *id, name, partitions, ..CreateTopic::default() };
            // A topic that the primary has just created only lags, like all others.
            let stage = if self.pair.is_incomplete { Stage::Incomplete } else { Stage::Following };
            let origin =
                OriginTopic { root: shared.root, stage: stage.into(), ..Default::default() };
            let role = TopicRole { version: 1, state: Some(RoleState::Mirror(origin)) };
            let topic = Topic { root: shared.root, role, ..self.new_topic(&create)? };
            self.topics.insert(topic);
        }
        let topic = self.topics.get_mut(id).expect("the topic exists");
        topic.role.copy_from(shared.primary_id.ok_or(Rejection::Stale)?);
        topic.config = shared.config;
        topic.settings.clone_from(&shared.settings);
        topic.additions.clone_from(&shared.additions);
        topic.downtime = shared.downtime;
        topic.owner = shared.owner;
        topic.has_default_replicas = shared.has_default_replicas;
        Ok(())
    }

    fn note_caught_up(&mut self, id: Id) -> Result<(), Rejection> {
        let topic = self.topics.get_mut(&id).ok_or_else(|| unknown(id))?;
        let Some(RoleState::Mirror(origin)) = &mut topic.role.state else {
            return Err(Rejection::Stale);
        };
        origin.set_stage(Stage::Following);
        let root = topic.root;
        self.change_set_aside(root, |past| past.is_replaced = true);
        Ok(())
    }
}

/// The changes of a synchronization, and the state after them.
struct Plan {
    next: State,
    changes: Vec<ChangeKind>,
}

impl Plan {
    fn push(&mut self, change: ChangeKind) -> Result<(), Rejection> {
        // The placement of a topic depends on the totals after the previous one.
        let earlier = self.next.topics.clone();
        self.next.apply_change(&change)?;
        self.next.topics.update_totals(&earlier);
        self.changes.push(change);
        Ok(())
    }

    /// Removes everything that the primary does not have.
    fn remove_others(
        &mut self,
        former: &Definitions,
        wanted: &Definitions,
    ) -> Result<(), Rejection> {
        let Topology { exchanges, bindings } = &former.topology;
        let kept: BTreeSet<_> = wanted.topology.bindings.iter().collect();
        for binding in bindings.iter().filter(|binding| !kept.contains(binding)) {
            self.push(ChangeKind::RemoveBinding(binding.clone()))?;
        }
        let kept: BTreeSet<_> = wanted.topology.exchanges.iter().map(|it| &it.name).collect();
        for exchange in exchanges.iter().filter(|exchange| !kept.contains(&exchange.name)) {
            self.push(ChangeKind::RemoveExchange(exchange.name.clone()))?;
        }
        let kept: BTreeSet<_> = wanted.groups.iter().map(|group| group.id).collect();
        for group in former.groups.iter().filter(|group| !kept.contains(&group.id)) {
            self.push(ChangeKind::RemoveGroup(group.id))?;
        }
        let kept: BTreeSet<_> = wanted.topics.iter().map(|topic| topic.root).collect();
        for topic in former.topics.iter().filter(|topic| !kept.contains(&topic.root)) {
            self.remove_topic(topic.root, wanted.copied_below)?;
        }
        let kept: BTreeSet<_> = wanted.users.iter().map(|user| &user.name).collect();
        for user in former.users.iter().filter(|user| !kept.contains(&user.name)) {
            self.push(ChangeKind::RemoveUser(user.name.clone()))?;
        }
        Ok(())
    }

    fn remove_topic(&mut self, root: Id, copied_below: u64) -> Result<(), Rejection> {
        let Some(topic) = self.next.topic_with_root(root) else { return Ok(()) };
        let Some(origin) = topic.origin() else { return Ok(()) };
        if origin.topic.is_some() || origin.stage() == Stage::Following {
            return self.push(ChangeKind::RemoveTopic(topic.id));
        }
        // DURABILITY: the primary may never have had the records of this topic.
        self.push(ChangeKind::SetAside(SetTopicAside {
            id: topic.id,
            offsets: (0..topic.partitions.len() as u32).map(|n| (n, 0)).collect(),
            is_unknown: true,
            is_deleted: topic_number(topic.id) < copied_below,
        }))
    }

    fn put_topic(&mut self, wanted: &SharedTopic, place: &Place<'_>) -> Result<(), SyncError> {
        let known = self.next.topic_with_root(wanted.root);
        if let Some(known) = known {
            let primary_id = known.origin().and_then(|origin| origin.topic);
            if SharedTopic::of(known, primary_id, wanted.replicas) == *wanted {
                return Ok(());
            }
        }
        let present = known.map_or(&[][..], |known| &known.partitions);
        // A partition that only the standby has counts as diverged when it is compared.
        let is_missing_some = present.len() < wanted.partition_count as usize;
        let added = if is_missing_some { place(&self.next, wanted, present)? } else { Vec::new() };
        let id = known.map_or_else(|| self.next.next_topic_id(Uuid::new_v4()), |known| known.id);
        Ok(self.push(ChangeKind::PutTopic(PutTopic { id, topic: wanted.clone(), added }))?)
    }

    fn put_groups(&mut self, wanted: &[StoredGroup]) -> Result<(), Rejection> {
        for stored in wanted {
            let local_id = |root| Some(self.next.topic_with_root(root)?.id);
            let mut group = stored.to_group().definition(local_id);
            let known = self.next.groups.get(group.id).map(|known| known.definition(Some));
            // DURABILITY: the logs may hold commits of this cluster's own generations, which must
            // not fence later members.
            group.generation = group.generation.max(known.as_ref().map_or(0, |it| it.generation));
            if known.as_ref() != Some::<&Group>(&group) {
                self.push(ChangeKind::PutGroup(group.into()))?;
            }
        }
        Ok(())
    }

    fn put_topology(&mut self, wanted: &Topology) -> Result<(), Rejection> {
        for exchange in &wanted.exchanges {
            if self.next.exchanges.named_from(&exchange.name).next() != Some(exchange) {
                self.push(ChangeKind::PutExchange(exchange.clone()))?;
            }
        }
        for binding in &wanted.bindings {
            if !self.next.exchanges.has_binding(binding) {
                self.push(ChangeKind::PutBinding(binding.clone()))?;
            }
        }
        Ok(())
    }
}

/// Distributes changes over commands that fit into the log. Only the last one completes `target`.
fn split(changes: Vec<ChangeKind>, version: u64, target: &SyncTarget) -> Vec<Synchronize> {
    let mut commands = vec![Synchronize::default()];
    let mut bytes = 0;
    for kind in changes {
        let change = Change { kind: Some(kind) };
        bytes += change.encoded_len();
        if bytes > COMMAND_BYTES_MAX / 2 {
            bytes = change.encoded_len();
            commands.push(Synchronize::default());
        }
        commands.last_mut().expect("there is a command").changes.push(change);
    }
    let count = commands.len();
    for (n, command) in commands.iter_mut().enumerate() {
        command.version = version + n as u64;
        command.target = Some(SyncTarget { is_incomplete: n + 1 < count, ..target.clone() });
    }
    commands
}
