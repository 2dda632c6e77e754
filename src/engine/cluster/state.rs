//! The replicated state of the cluster, and the effect of each command on it. Depends only on the
//! log.
//!
//! # Invariants
//! * Replica ids are never reused. A replica that has lost its data receives a new id, because it
//!   could otherwise vote twice.
//! * Topic ids are never reused, and their low 32 bits are 0, so that an old log cannot appear in a
//!   new topic.
//! * Replicas that a lost part of the metadata may have created are quarantined, because they may
//!   hold the only copy of a partition.
//! * A command completes only the reassignment of its own partition epoch. Otherwise, a delayed
//!   command could delete the voters after a move was reversed twice.
//! * When one reassignment replaces another, the replicas of the earlier one remain until the end,
//!   because they may already be voters and hold the last copy.
//! * An upgrade is finalized only when all nodes run the new version. Until then, any node can be
//!   rolled back if that version turns out to be faulty.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use prost::Message as _;
use quipu_protocol::advice;
use quipu_protocol::proto::replicated;
use quipu_protocol::types::{Level, LogId, NodeId, ReplicaId};
use uuid::Uuid;

use super::command::{
    AddPartitions, AlterTopic, Bucket, Checkpoint, Command, CommandKind, CompleteReassignment,
    CreateTopic, Gap, Id, IncarnationRange, Link, MovePartition, Node, NodeState, NoteSkips, Pair,
    Partition, Placement, Rebalance, RecordTime, RecoverMetadata, RecoverPartition, Recovery,
    RegisterNode, ReplaceMetadata, ReplaceReplica, SetLevel, SetNodeState, SetRebalance, Topic,
};
use super::error::Rejection;
use super::exchanges::Exchanges;
use super::former_mirrors::FormerMirror;
use super::timeline::Timeline;
use super::topic::root_of;
use super::topics::Topics;
use super::users::Users;
use crate::cluster::command::topic_of;
use crate::group::subscription::is_abandoned;
use crate::group::{DeleteGroup, Group, Groups, to_groups};
use crate::migration;
use crate::partition::DueSkips;

/// Incarnation of the first nodes of a cluster.
pub const INITIAL_INCARNATION: u64 = 1;
/// Maximum number of partitions in a cluster.
pub const PARTITIONS_MAX: usize = 100_000;
/// Maximum number of partitions of a topic.
pub const TOPIC_PARTITIONS_MAX: usize = 10_000;
/// Maximum number of replicas of a partition.
pub const REPLICAS_MAX: usize = 7;
/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 128;

/// Number of producer ids that stay unused after the metadata was recovered.
const PRODUCER_IDS_SKIPPED: u64 = 1 << 30;
/// The same for the epochs of each partition.
const PARTITION_EPOCHS_SKIPPED: u64 = 1 << 20;

/// The state of the cluster after an entry of the metadata log.
///
/// * Equal on all nodes at the same applied index.
/// * Incarnations, producer ids and topic ids are never reused.
/// * Replicas of a partition are on different nodes, and so are the target replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    applied_index: u64,
    nodes: BTreeMap<u64, Node>,
    pub(crate) topics: Topics,
    /// Data directories of removed nodes. They must not be used again, because other groups have
    /// forgotten their votes.
    gone: BTreeSet<Id>,
    pub(crate) groups: Groups,
    pub(super) exchanges: Exchanges,
    pub(crate) links: BTreeMap<String, Link>,
    /// The gaps of copied partitions, merged for each partition.
    pub(super) gaps: BTreeMap<(Id, u32), Gap>,
    next_incarnation: u64,
    /// See [`Checkpoint::lost_incarnations`].
    lost_incarnations: Vec<IncarnationRange>,
    next_producer_id: u64,
    /// Below [`Level::FIRST`] only while a [`migration`] is incomplete.
    pub(crate) level: Level,
    upgrade: Option<SetLevel>,
    pub(super) timeline: Timeline,
    rebalance: Option<Rebalance>,
    pub(super) users: Users,
    pub(super) bucket: Option<Arc<Bucket>>,
    pub(super) skips_max: u64,
    /// See [`Checkpoint::used_names`].
    pub(super) used_names: Arc<BTreeMap<String, u64>>,
    pub(super) former_mirrors: Arc<BTreeMap<String, FormerMirror>>,
    pub(super) pair: Pair,
}

/// Result of a command: an incarnation, a producer id, a session, a generation, or 0.
pub type CommandResult = u64;

impl State {
    /// Returns the state of a log that starts after entry `index`.
    pub fn starting_after(index: u64) -> Self {
        Self {
            applied_index: index,
            nodes: BTreeMap::new(),
            topics: Topics::default(),
            gone: BTreeSet::new(),
            groups: Groups::default(),
            exchanges: Exchanges::default(),
            links: BTreeMap::new(),
            gaps: BTreeMap::new(),
            next_incarnation: INITIAL_INCARNATION + 1,
            lost_incarnations: Vec::new(),
            next_producer_id: 1,
            level: Level::FIRST,
            upgrade: None,
            timeline: Timeline::default(),
            rebalance: None,
            users: Users::default(),
            bucket: None,
            skips_max: 0,
            used_names: Arc::default(),
            former_mirrors: Arc::default(),
            pair: Pair::default(),
        }
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Returns true if the nodes, the topics and all else that decides about replicas are the same
    /// as in an `earlier` state. May return false although they are.
    pub fn has_same_replicas(&self, earlier: &Self) -> bool {
        self.changed_logs(earlier, 0).is_some()
    }

    /// Returns the logs of the topics that were created, changed or deleted since an `earlier`
    /// state. Returns `None` if there are more than `count_max`, or if something has changed that
    /// concerns all logs.
    pub fn changed_logs(&self, earlier: &Self, count_max: usize) -> Option<BTreeSet<LogId>> {
        let changed = self.topics.changed_since(&earlier.topics)?.into_iter();
        // A topic never loses partitions, unless it is deleted.
        let topics = changed.filter_map(|id| self.topic(id).or_else(|| earlier.topic(id)));
        let mut logs = BTreeSet::new();
        for (log, _) in topics.flat_map(Topic::logs) {
            logs.insert(log);
            if logs.len() > count_max {
                return None;
            }
        }
        if !self.has_same_nodes(earlier) {
            return None;
        }
        Some(logs)
    }

    /// Returns true if every client that an `earlier` state admits is still admitted. May return
    /// false although that is so.
    pub(super) fn has_same_access(&self, earlier: &Self) -> bool {
        let standing =
            |pair: &Pair| (pair.role, pair.peer.is_some(), pair.takeovers, pair.is_restored);
        // The permissions for a queue also apply to its own topics.
        let owner = |state: &Self, id| state.topic(id)?.owner;
        let is_unowned = |id: &Id| owner(self, *id).or(owner(earlier, *id)).is_none();
        let changed = self.topics.changed_since(&earlier.topics);
        self.users == earlier.users
            && self.groups == earlier.groups
            && self.exchanges.has_same_exchanges(&earlier.exchanges)
            && standing(&self.pair) == standing(&earlier.pair)
            && changed.is_some_and(|changed| changed.iter().all(is_unowned))
    }

    fn has_same_nodes(&self, earlier: &Self) -> bool {
        self.nodes == earlier.nodes
            && (self.level, self.rebalance) == (earlier.level, earlier.rebalance)
    }

    /// Returns the nodes, by id.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.values()
    }

    pub fn node(&self, node: NodeId) -> Option<&Node> {
        self.nodes.get(&node.0)
    }

    /// Returns the topics, by id.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = &Topic> {
        self.topics.iter()
    }

    pub fn topic(&self, id: Id) -> Option<&Topic> {
        self.topics.get(&id)
    }

    /// Returns the topics that have or had a role in a link, by id.
    pub fn linked_topics(&self) -> impl Iterator<Item = &Topic> {
        self.topics.linked()
    }

    pub fn topic_named(&self, name: &str) -> Option<&Topic> {
        self.topics.named(name)
    }

    pub fn topic_with_root(&self, root: Id) -> Option<&Topic> {
        self.topics.with_root(&root)
    }

    /// Returns the topics by name, starting at `from`.
    pub fn topics_from(&self, from: &str) -> impl Iterator<Item = &Topic> {
        self.topics.named_from(from)
    }

    /// Returns true if the topic was deleted. Returns false if it may be created later.
    pub fn is_deleted(&self, topic: Id) -> bool {
        self.topics.is_deleted(topic)
    }

    /// Returns the id for a new topic. `random` makes it unique among all clusters.
    pub fn next_topic_id(&self, random: Uuid) -> Id {
        self.topics.next_id(random)
    }

    /// Returns the consumer groups that run in this cluster. A standby runs none.
    pub fn groups(&self) -> &Groups {
        static NONE: LazyLock<Groups> = LazyLock::new(Groups::default);
        if self.pair.is_standby() { &NONE } else { &self.groups }
    }

    /// Like [`Self::groups`], but includes the groups that a standby runs after a takeover.
    pub fn defined_groups(&self) -> &Groups {
        &self.groups
    }

    /// Returns the time of the cluster.
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// Returns the level that the cluster uses.
    pub fn level(&self) -> Level {
        self.level.max(Level::FIRST)
    }

    /// Returns the highest level that all nodes of this cluster support.
    pub fn level_of_nodes(&self) -> Level {
        self.nodes.values().map(Node::supported_level).min().unwrap_or(self.level)
    }

    /// Returns the highest level that all nodes support, including those of the other cluster of a
    /// pair.
    pub fn supported_level(&self) -> Level {
        let own = self.level_of_nodes();
        self.pair.peer.as_ref().map_or(own, |peer| own.min(Level(peer.supported_level)))
    }

    /// Returns true if this primary must not use a level yet. A standby finalizes before its
    /// primary, so that it can always store what the primary sends.
    pub fn awaits_standby(&self, level: Level) -> bool {
        let is_earlier = self.pair.peer.as_ref().is_some_and(|peer| Level(peer.level) < level);
        is_earlier && !self.pair.is_standby()
    }

    /// Returns the upgrade that will be finalized.
    pub fn upgrade(&self) -> Option<SetLevel> {
        self.upgrade
    }

    /// Returns the most cautious `upgrade.finalize_after` of this cluster's nodes: 0 for never, or
    /// else the longest time in milliseconds.
    pub fn finalize_after_ms_of_nodes(&self) -> u64 {
        most_cautious(self.nodes.values().map(|node| node.finalize_after_ms))
    }

    /// Returns for how many milliseconds an upgrade must run without a failure before the cluster
    /// finalizes it, or `None` if only the operator does. Finalization cannot be undone, so the
    /// most cautious node decides, even if it belongs to the other cluster of a pair.
    pub fn finalize_after_ms(&self) -> Option<u64> {
        let of_peer = self.pair.peer.iter().map(|peer| peer.finalize_after_ms);
        let wait_ms = most_cautious(of_peer.chain([self.finalize_after_ms_of_nodes()]));
        (wait_ms > 0).then_some(wait_ms)
    }

    /// Returns the number of partitions whose replicas are being moved.
    pub fn moving_partitions(&self) -> usize {
        let partitions = self.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.filter(|partition| !partition.target_replicas.is_empty()).count()
    }

    pub fn rebalance(&self) -> Option<Rebalance> {
        self.rebalance
    }

    /// Returns by how much records exceed the retention time of their topic, because the clocks
    /// have jumped or the cluster was off. Returns the maximum of all topics.
    pub fn retention_delay_ms(&self, now_ms: i64) -> u64 {
        let ages = self.topics.iter().filter_map(|topic| topic.retention().ms);
        let delay_ms = |age_ms: u64| {
            let expected_ms = now_ms.saturating_sub_unsigned(age_ms);
            expected_ms.abs_diff(self.timeline.time_before(now_ms, age_ms))
        };
        ages.map(delay_ms).max().unwrap_or(0)
    }

    /// Returns the number of partitions of all topics.
    pub fn partitions(&self) -> usize {
        self.topics.partitions()
    }

    /// Skips an entry that is not a command.
    pub fn skip(&mut self, index: u64) {
        assert!(
            index == self.applied_index + 1,
            "cannot apply entry {index} after entry {}",
            self.applied_index
        );
        self.applied_index = index;
    }

    /// Sets the idle time of groups with an impossible one to `time_ms`.
    pub fn correct_clock(&mut self, time_ms: i64) {
        self.groups.correct_clock(time_ms);
    }

    /// Like [`Self::apply`], for a command as it is stored.
    ///
    /// # Errors
    /// The reason why this version cannot apply the command. The state is unchanged.
    pub fn apply_payload(
        &mut self,
        index: u64,
        time_ms: i64,
        payload: &[u8],
    ) -> Result<Result<CommandResult, Rejection>, String> {
        let decoded = Command::from_payload(payload).ok();
        let applied = match decoded {
            Some(command) if !migration::is_earlier(self, &command) => {
                self.apply(index, time_ms, &command)
            }
            _ => migration::apply_command(self, index, time_ms, payload)
                .map_err(|refusal| format!("entry {index} of the metadata: {refusal}"))?,
        };
        applied.ok_or_else(|| {
            format!(
                "entry {index} of the metadata has a command that this version does not know; \
                 upgrade this node"
            )
        })
    }

    /// Applies the command in entry `index`, appended at `time_ms`. Returns `None` if this version
    /// does not know the command, or the level that the cluster uses from there on.
    ///
    /// # Panics
    /// If the entry does not follow the last one.
    pub fn apply(
        &mut self,
        index: u64,
        time_ms: i64,
        command: &Command,
    ) -> Option<Result<CommandResult, Rejection>> {
        let kind = command.kind.as_ref()?;
        let level = self.level_after(kind);
        if level > Level::NEWEST {
            return None;
        }
        self.skip(index);
        if let Err(rejection) = self.check_fence(kind) {
            return Some(Err(rejection));
        }
        let earlier = self.topics.clone();
        let result = match kind {
            CommandKind::SetLevel(set) => self.set_level(*set),
            CommandKind::RegisterNode(register) => self.register(register),
            CommandKind::SetNodeState(set) => self.set_node_state(*set),
            CommandKind::RemoveNode(remove) => self.remove_node(remove.node),
            CommandKind::RecoverMetadata(recover) => self.recover(*recover),
            CommandKind::ReplaceMetadata(replace) => self.replace_metadata(*replace),
            CommandKind::CreateTopic(create) => self.create_topic_after_earlier(create),
            CommandKind::AlterTopic(alter) => {
                self.change_topic(alter.id, |next| next.alter_topic(alter))
            }
            CommandKind::AddPartitions(add) => {
                self.change_topic(add.id, |next| next.add_partitions(add))
            }
            CommandKind::DeleteTopic(delete) => self.delete_unbound_topic(delete.id),
            CommandKind::MovePartition(r#move) => self.move_partition(r#move),
            CommandKind::ReplaceReplica(replace) => self.replace_replica(*replace),
            CommandKind::CompleteReassignment(finish) => self.finish_move(finish),
            CommandKind::RecoverPartition(recover) => self.recover_partition(recover),
            CommandKind::SetLink(set) => self.set_link(set),
            CommandKind::RemoveLink(remove) => self.remove_link(remove),
            CommandKind::CreateMirror(create) => self.create_mirror(create),
            CommandKind::DeleteMirror(delete) => self.delete_mirror(delete),
            CommandKind::AlterMirror(alter) => self.alter_mirror(alter),
            CommandKind::RecordTime(record) => self.record_time(*record),
            CommandKind::SetRebalance(set) => self.set_rebalance(*set),
            CommandKind::ChangePair(change) => self.change_pair(change, time_ms),
            CommandKind::Synchronize(sync) => self.synchronize(sync),
            CommandKind::NoteResent(note) => self.note_resent(*note),
            CommandKind::AllocateProducerIds(allocate) => {
                let first = self.next_producer_id.max(allocate.first);
                self.next_producer_id = first.saturating_add(allocate.count);
                Ok(first)
            }
            CommandKind::SkipOffsets(_) => Ok(self.skip_everywhere()),
            CommandKind::NoteSkips(note) => self.note_skips(*note),
            CommandKind::NoteGap(gap) => self.note_gap(gap, time_ms),
            CommandKind::SetBucket(set) => self.set_bucket(set),
            CommandKind::RestoreTopic(restore) => self.restore_topic(restore),
            CommandKind::FinishPartitions(finish) => self.finish_partitions(finish),
            CommandKind::FinishRestore(finish) => self.finish_restore(finish, time_ms),
            CommandKind::SetUser(set) => self.set_user(set),
            CommandKind::CreateGroup(create) => {
                self.change_group(create.group.id, |next| next.create_group(create, time_ms))
            }
            CommandKind::SetClassicMembers(set) => {
                let done = self.groups.set_classic(set, time_ms);
                self.groups.limit_topics(set.group, |name| self.topics.named(name).is_some());
                done
            }
            CommandKind::SetLinkGroup(set) => self.groups.set_link(set, self.level, time_ms),
            CommandKind::AlterGroup(alter) => {
                self.change_group(alter.id, |next| next.groups.alter(alter))
            }
            CommandKind::SetSubscription(set) => {
                self.change_group(set.group, |next| next.groups.set_subscription(set))
            }
            CommandKind::DeleteRetiredTopic(delete) => self.delete_retired_topic(delete.id),
            CommandKind::DeleteGroup(delete) => self.delete_group(*delete),
            CommandKind::LeavePartitions(leave) => self.groups.leave_partitions(leave),
            CommandKind::JoinGroup(join) => {
                let done = self.groups.join(join);
                self.groups.limit_topics(join.group, |name| self.topics.named(name).is_some());
                done
            }
            CommandKind::LeaveGroups(leave) => self.leave_groups(leave, time_ms),
            CommandKind::SetTargetAssignment(plan) => self.groups.plan(plan),
            CommandKind::ReleaseAssignments(release) => self.groups.release(release),
            CommandKind::RaiseGenerations(raise) => self.groups.raise(raise),
            CommandKind::CreateQueue(create) => self.create_queue(create, time_ms),
            CommandKind::CreateExchange(exchange) => self.exchanges.create(exchange),
            CommandKind::DeleteExchange(delete) => self.exchanges.delete(delete),
            CommandKind::SetBinding(set) => self.set_binding(set),
        };
        self.topics.update_totals(&earlier);
        if result.is_ok() {
            self.level = level;
        }
        // A node of either cluster of a pair that has returned to an earlier version ends the wait.
        if self.upgrade.is_some_and(|upgrade| Level(upgrade.level) > self.supported_level()) {
            self.upgrade = None;
        }
        Some(result)
    }

    fn record_time(&mut self, record: RecordTime) -> Result<CommandResult, Rejection> {
        if self.timeline.last_ms != record.previous_ms {
            return Err(Rejection::Stale);
        }
        self.timeline.record(record.now_ms, record.jumped_ms);
        Ok(0)
    }

    fn set_rebalance(&mut self, set: SetRebalance) -> Result<CommandResult, Rejection> {
        let current = self.rebalance.map(|rebalance| rebalance.index);
        if set.index.is_some() && set.index != current {
            return Err(Rejection::Stale);
        }
        let index = self.applied_index;
        self.rebalance = set.rate_bytes.map(|rate_bytes| Rebalance { rate_bytes, index });
        Ok(0)
    }

    fn take_incarnation(&mut self) -> u64 {
        self.next_incarnation += 1;
        self.next_incarnation - 1
    }

    /// Returns the level that the cluster uses after a command.
    fn level_after(&self, kind: &CommandKind) -> Level {
        match kind {
            // A new cluster has no data to which an earlier version could return.
            CommandKind::RegisterNode(first) if self.nodes.is_empty() => {
                first.node.supported_level()
            }
            CommandKind::SetLevel(set)
                if set.healthy_since_ms.is_none() && self.may_set_level(*set) =>
            {
                Level(set.level)
            }
            _ => self.level,
        }
    }

    fn may_set_level(&self, set: SetLevel) -> bool {
        let level = Level(set.level);
        if set.healthy_since_ms.is_none() && self.awaits_standby(level) {
            return false;
        }
        level > self.level && level <= self.supported_level()
    }

    fn set_level(&mut self, set: SetLevel) -> Result<CommandResult, Rejection> {
        if !self.may_set_level(set) {
            return Err(Rejection::Stale);
        }
        // Without a time, the command finalizes the upgrade at once: see `level_after`.
        self.upgrade = if set.healthy_since_ms.is_some() { Some(set) } else { None };
        Ok(0)
    }

    fn register(&mut self, register: &RegisterNode) -> Result<CommandResult, Rejection> {
        let RegisterNode { node: new, is_initial, replaces } = register;
        if new.supported_level() < self.level {
            return Err(Rejection::Invalid(format!(
                "version {} is too old: the upgrade of the cluster is finalized; start a newer \
                 version",
                new.version
            )));
        }
        if !(1..=NodeId::MAX).contains(&new.id) {
            return Err(Rejection::Invalid(format!("a node id must be 1 to {}", NodeId::MAX)));
        }
        if self.is_removed(new.directory) {
            let text = "this data directory belongs to a removed node; use another, empty one";
            return Err(Rejection::Invalid(text.to_owned()));
        }
        let known = self.nodes.get(&new.id);
        let is_same = known.is_some_and(|known| known.directory == new.directory);
        let is_replaced = known.is_some_and(|known| *replaces == Some(known.directory));
        if known.is_some() && !is_same && !is_replaced {
            return Err(Rejection::NodeInUse(new.id));
        }
        if known.is_none() && self.nodes.len() >= NODES_MAX {
            return Err(Rejection::limit(NODES_MAX, "nodes"));
        }
        let (incarnation, state) = match known {
            Some(known) if is_same => (known.incarnation, known.state),
            Some(known) => {
                let state = known.state;
                (self.take_incarnation(), state)
            }
            None if *is_initial => (INITIAL_INCARNATION, NodeState::Active as i32),
            None => (self.take_incarnation(), NodeState::Active as i32),
        };
        if self.nodes.is_empty() {
            self.on_first_node(new);
        }
        self.nodes.insert(new.id, Node { incarnation, state, ..new.clone() });
        if is_replaced {
            self.replace_all_on(NodeId(new.id));
        }
        Ok(incarnation)
    }

    /// Assigns new replica ids for all replicas on a node, because its disk is lost.
    fn replace_all_on(&mut self, node: NodeId) {
        self.topics.change_partitions(|partition| {
            let mut replicas = partition.replicas.iter().chain(&partition.target_replicas);
            if replicas.any(|id| ReplicaId(*id).node() == node) {
                let new = ReplicaId::new(node, self.next_incarnation);
                self.next_incarnation += 1;
                retarget(partition, node, new);
            }
        });
    }

    /// Returns true if a data directory belongs to a node that was removed from the cluster.
    pub fn is_removed(&self, directory: Id) -> bool {
        self.gone.contains(&directory)
    }

    /// Returns true if an entry of this metadata log has created `replica`. Returns false for the
    /// replicas of other metadata, and of entries that were lost before a recovery.
    pub fn has_created(&self, replica: ReplicaId) -> bool {
        replica.incarnation() < self.next_incarnation && !self.is_of_lost_history(replica)
    }

    /// Returns true if a part of the metadata that was lost may have created `replica`. It can have
    /// the only copy of its partition.
    pub fn is_of_lost_history(&self, replica: ReplicaId) -> bool {
        let incarnation = replica.incarnation();
        self.lost_incarnations.iter().any(|lost| (lost.start..lost.end).contains(&incarnation))
    }

    /// Continues the cluster after `recover.node` has recovered the metadata.
    ///
    /// DURABILITY: the lost entries may have created replicas, producer ids, partition epochs and
    /// generations of groups. None of them is used again.
    fn recover(&mut self, recover: RecoverMetadata) -> Result<CommandResult, Rejection> {
        let RecoverMetadata { node, incarnation, directory } = recover;
        let known = self.nodes.get_mut(&node).ok_or(Rejection::UnknownNode(node))?;
        if incarnation <= known.incarnation {
            return Err(Rejection::Stale);
        }
        known.incarnation = incarnation;
        known.directory = directory;
        let lost = IncarnationRange { start: self.next_incarnation, end: incarnation };
        self.lost_incarnations.push(lost);
        self.next_incarnation = self.next_incarnation.max(incarnation + 1);
        for other in self.nodes.values_mut().filter(|other| other.id != node) {
            other.incarnation = self.next_incarnation;
            self.next_incarnation += 1;
        }
        self.next_producer_id += PRODUCER_IDS_SKIPPED;
        self.topics.change_partitions(|partition| partition.epoch += PARTITION_EPOCHS_SKIPPED);
        self.groups.take_over(1);
        Ok(0)
    }

    fn replace_metadata(&mut self, replace: ReplaceMetadata) -> Result<CommandResult, Rejection> {
        let new = self.next_incarnation;
        let known =
            self.nodes.get_mut(&replace.node).ok_or(Rejection::UnknownNode(replace.node))?;
        if known.incarnation != replace.incarnation {
            return Err(Rejection::Stale);
        }
        known.incarnation = new;
        self.next_incarnation += 1;
        Ok(new)
    }

    fn set_node_state(&mut self, set: SetNodeState) -> Result<CommandResult, Rejection> {
        let node = self.nodes.get_mut(&set.node).ok_or(Rejection::UnknownNode(set.node))?;
        if node.state() == NodeState::Removing && set.state() == NodeState::Draining {
            let node = set.node;
            let text =
                advice!("node {node} is being removed; `quipu node resume {node}` keeps it", node);
            return Err(Rejection::Invalid(text));
        }
        node.state = set.state().into();
        Ok(0)
    }

    fn remove_node(&mut self, node: u64) -> Result<CommandResult, Rejection> {
        let known = self.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
        if known.state() != NodeState::Removing {
            return Err(Rejection::Stale);
        }
        for partition in self.topics.iter().flat_map(|topic| &topic.partitions) {
            if partition.all_replicas().any(|id| id.node().0 == node) {
                return Err(Rejection::NodeHasReplicas(node));
            }
        }
        self.gone.insert(known.directory);
        self.nodes.remove(&node);
        Ok(0)
    }

    /// Creates partitions with new replicas.
    pub(super) fn new_partitions(
        &mut self,
        placements: &[Placement],
    ) -> Result<Vec<Partition>, Rejection> {
        let count = self.partitions();
        if count + placements.len() > PARTITIONS_MAX {
            return Err(Rejection::limit(PARTITIONS_MAX, "partitions in the cluster"));
        }
        // All checks come first, so that a rejected command uses no incarnation.
        for placement in placements {
            self.check_nodes(&placement.nodes)?;
        }
        let mut partitions = Vec::with_capacity(placements.len());
        for placement in placements {
            let replicas: Vec<u64> =
                placement.nodes.iter().map(|node| self.new_replica(*node)).collect();
            let initial_replicas = replicas.clone();
            partitions.push(Partition { initial_replicas, replicas, ..Partition::default() });
        }
        Ok(partitions)
    }

    fn new_replica(&mut self, node: u64) -> u64 {
        ReplicaId::new(NodeId(node), self.take_incarnation()).0
    }

    fn check_nodes(&self, nodes: &[u64]) -> Result<(), Rejection> {
        if let Some(unknown) = nodes.iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(Rejection::UnknownNode(*unknown));
        }
        let different: BTreeSet<_> = nodes.iter().collect();
        if different.len() != nodes.len() || nodes.is_empty() || nodes.len() > REPLICAS_MAX {
            let text =
                format!("a partition must have 1 to {REPLICAS_MAX} replicas on different nodes");
            return Err(Rejection::Invalid(text));
        }
        Ok(())
    }

    pub(crate) fn create_topic(
        &mut self,
        create: &CreateTopic,
    ) -> Result<CommandResult, Rejection> {
        if self.topics.named(&create.name).is_none() {
            self.check_partition_quotas(&create.name, create.partitions.len())?;
        }
        let topic = self.new_topic(create)?;
        self.topics.insert(topic);
        Ok(0)
    }

    /// Returns a topic with new replicas, which the caller must insert.
    pub(super) fn new_topic(&mut self, create: &CreateTopic) -> Result<Topic, Rejection> {
        if self.topics.named(&create.name).is_some() || self.topics.contains(&create.id) {
            return Err(Rejection::TopicExists(create.name.clone()));
        }
        // Another topic with this number or a later one was created and deleted since the request.
        if self.is_deleted(create.id) {
            return Err(Rejection::Stale);
        }
        let count = create.partitions.len();
        if count == 0 || count > TOPIC_PARTITIONS_MAX || create.id.low as u32 != 0 {
            let text = format!("a topic must have 1 to {TOPIC_PARTITIONS_MAX} partitions");
            return Err(Rejection::Invalid(text));
        }
        let partitions = self.new_partitions(&create.partitions)?;
        let CreateTopic { id, name, config, settings, owner, has_default_replicas, .. } =
            create.clone();
        let root = root_of(id);
        Ok(Topic {
            id,
            root,
            name,
            config,
            partitions,
            settings,
            owner,
            has_default_replicas,
            ..Topic::default()
        })
    }

    pub(crate) fn alter_topic(&mut self, alter: &AlterTopic) -> Result<CommandResult, Rejection> {
        let topic = self.topics.get_mut(&alter.id).ok_or_else(|| unknown(alter.id))?;
        if topic.config.is_memory != alter.config.is_memory {
            return Err(Rejection::Invalid("the durability of a topic cannot be changed".into()));
        }
        // Otherwise, the caller would undo a change that another one has just made.
        if topic.config != alter.previous || topic.settings != alter.previous_settings {
            return Err(Rejection::Stale);
        }
        topic.config = alter.config;
        topic.settings.clone_from(&alter.settings);
        Ok(0)
    }

    pub(crate) fn add_partitions(
        &mut self,
        add: &AddPartitions,
    ) -> Result<CommandResult, Rejection> {
        let topic = self.topics.get(&add.id).ok_or_else(|| unknown(add.id))?;
        let count = topic.partitions.len();
        if count != add.from as usize {
            // The number of partitions has changed since the caller has read it.
            return Err(Rejection::Stale);
        }
        if count + add.partitions.len() > TOPIC_PARTITIONS_MAX {
            return Err(Rejection::limit(TOPIC_PARTITIONS_MAX, "partitions in a topic"));
        }
        self.check_partition_quotas(&topic.name, add.partitions.len())?;
        let partitions = self.new_partitions(&add.partitions)?;
        let topic = self.topics.get_mut(&add.id).expect("the topic exists");
        topic.partitions.extend(partitions);
        topic.additions.clone_from(&add.additions);
        Ok(0)
    }

    /// Removes a topic from the metadata. Each node then deletes its logs of the topic.
    pub(super) fn delete_topic(&mut self, id: Id) -> Result<CommandResult, Rejection> {
        let ending_queue = self.queue_ending_with(id);
        let topic = self.topics.remove(&id).ok_or_else(|| unknown(id))?;
        if let Some(queue) = ending_queue {
            self.delete_group(DeleteGroup::forced(queue, false))?;
        }
        self.groups.forget_topic(id, &topic.name);
        self.note_used_name(&topic);
        self.note_root_deleted(topic.root);
        self.forget_predecessor(&topic);
        self.gaps.retain(|(topic, _), _| *topic != id);
        Ok(0)
    }

    /// Deletes a retired topic, if it is still [abandoned](is_abandoned).
    fn delete_retired_topic(&mut self, id: Id) -> Result<CommandResult, Rejection> {
        let topic = self.topic(id).ok_or_else(|| unknown(id))?;
        if !is_abandoned(self, topic) {
            // DURABILITY: a client can have created the topic again since the caller has seen it
            // retired.
            return Err(Rejection::Stale);
        }
        self.delete_topic(id)
    }

    fn partition_mut(&mut self, id: Id, partition: u32) -> Result<&mut Partition, Rejection> {
        let topic = self.topics.get_mut(&id).ok_or_else(|| unknown(id))?;
        let found = topic.partitions.get_mut(partition as usize);
        found.ok_or(Rejection::UnknownPartition(partition.into()))
    }

    /// Returns a partition if it has not changed since the caller has seen it in `epoch`.
    ///
    /// DURABILITY: equal replicas do not prove that. The target may have changed and returned, and
    /// the group may still have the voters of the other target.
    fn unchanged_partition(
        &mut self,
        id: Id,
        partition: u32,
        epoch: u64,
    ) -> Result<&mut Partition, Rejection> {
        let found = self.partition_mut(id, partition)?;
        if found.epoch == epoch { Ok(found) } else { Err(Rejection::Stale) }
    }

    fn move_partition(&mut self, r#move: &MovePartition) -> Result<CommandResult, Rejection> {
        self.check_nodes(&r#move.nodes)?;
        let partition =
            self.unchanged_partition(r#move.id, r#move.partition, r#move.partition_epoch)?.clone();
        let mut target = Vec::new();
        for node in &r#move.nodes {
            match partition.replica_on(NodeId(*node)) {
                Some(kept) => target.push(kept.0),
                None => target.push(self.new_replica(*node)),
            }
        }
        let found = self.partition_mut(r#move.id, r#move.partition)?;
        let is_moving = !found.target_replicas.is_empty();
        // DURABILITY: replicas of the former target may vote already. Their nodes keep them until
        // the group has removed them.
        let replicas: Vec<u64> = partition.all_replicas().map(|replica| replica.0).collect();
        if !is_moving && target == replicas {
            // The partition is on these nodes already, so no reassignment begins.
            target.clear();
        }
        found.assign(replicas, target);
        if r#move.nodes.len() < partition.desired_replicas().len() {
            // The operator has chosen fewer replicas, so they must not come back.
            self.topics.get_mut(&r#move.id).expect("it has the partition").has_default_replicas =
                false;
        }
        Ok(0)
    }

    fn replace_replica(&mut self, replace: ReplaceReplica) -> Result<CommandResult, Rejection> {
        let partition = self.partition_mut(replace.id, replace.partition)?.clone();
        let lost = ReplicaId(replace.replica);
        if partition.replica_on(lost.node()) != Some(lost) {
            return Err(Rejection::Stale);
        }
        let new = ReplicaId(self.new_replica(lost.node().0));
        retarget(self.partition_mut(replace.id, replace.partition)?, lost.node(), new);
        Ok(new.0)
    }

    fn finish_move(&mut self, finish: &CompleteReassignment) -> Result<CommandResult, Rejection> {
        let partition =
            self.unchanged_partition(finish.id, finish.partition, finish.partition_epoch)?;
        partition.assign(partition.desired_replicas().to_vec(), Vec::new());
        Ok(0)
    }

    /// Makes a new replica on the first node the only one. The others are added by a reassignment.
    fn recover_partition(
        &mut self,
        recover: &RecoverPartition,
    ) -> Result<CommandResult, Rejection> {
        self.check_nodes(&recover.nodes)?;
        self.unchanged_partition(recover.id, recover.partition, recover.partition_epoch)?;
        // DURABILITY: nodes that had replicas get new ids, too. Their replicas may have
        // acknowledged entries that the files lack, and voted in terms that the new replica does
        // not know.
        let mut target: Vec<u64> =
            recover.nodes.iter().map(|node| self.new_replica(*node)).collect();
        let replica = target[0];
        if let Some(place) = recover.nodes.iter().position(|node| *node == recover.preferred_leader)
        {
            target.swap(0, place);
        }
        let RecoverPartition { leader_epoch, log_end_offset, is_empty, .. } = *recover;
        let partition = self.partition_mut(recover.id, recover.partition)?;
        partition.recovery = Some(Recovery { replica, leader_epoch, log_end_offset, is_empty });
        partition.assign(vec![replica], if target.len() > 1 { target } else { Vec::new() });

        // A link copies the lost records again, with their former offsets.
        let is_copied = self.topic(recover.id).is_some_and(|topic| topic.origin().is_some());
        if !is_copied {
            self.add_skips(recover.id, Some(recover.partition), recover.skips);
            self.groups.restart_members(recover.id, recover.partition);
        }
        Ok(replica)
    }

    /// Makes `count` further skips due in one partition of a topic, or in all.
    pub(super) fn add_skips(&mut self, topic: Id, only: Option<u32>, count: u64) {
        let Some(topic) = self.topics.get_mut(&topic) else { return };
        for (number, partition) in (0..).zip(&mut topic.partitions) {
            if count > 0 && only.is_none_or(|only| only == number) {
                let due = partition.skips.get_or_insert_default();
                due.losses += 1;
                due.total += count;
                self.skips_max = self.skips_max.max(due.total);
            }
        }
    }

    /// Makes a further skip due in each partition of a topic, which then has `total` of them.
    pub(super) fn skip_to(&mut self, topic: Id, total: u64) {
        let Some(topic) = self.topics.get_mut(&topic) else { return };
        for partition in &mut topic.partitions {
            let due = partition.skips.get_or_insert_default();
            due.losses += 1;
            due.total = total;
        }
        self.skips_max = self.skips_max.max(total);
    }

    fn skip_everywhere(&mut self) -> CommandResult {
        let topics = self.topics().filter(|it| it.is_shared() && it.accepts_records());
        for id in topics.map(|topic| topic.id).collect::<Vec<_>>() {
            self.add_skips(id, None, 1);
        }
        0
    }

    fn note_skips(&mut self, note: NoteSkips) -> Result<CommandResult, Rejection> {
        let due = self.partition_mut(note.topic, note.partition)?.skips.get_or_insert_default();
        due.total = due.total.max(note.total);
        self.skips_max = self.skips_max.max(note.total);
        Ok(0)
    }

    /// Returns the most skips that were ever due in one partition, even of a deleted topic.
    pub fn skips_max(&self) -> u64 {
        self.skips_max
    }

    /// Returns the skips that a partition must have made before it accepts a record.
    pub fn due_skips(&self, log: LogId) -> Option<DueSkips> {
        let (topic, partition) = topic_of(log)?;
        let topic = self
            .topic(topic)
            .filter(|topic| topic.origin().is_none() && topic.restore.is_none())?;
        topic.partitions.get(partition as usize)?.skips
    }

    /// Encodes the state. Equal states have equal bytes.
    pub fn checkpoint(&self) -> Bytes {
        let checkpoint = Checkpoint {
            applied_index: self.applied_index,
            nodes: self.nodes.values().cloned().collect(),
            topics: self.topics.iter().cloned().collect(),
            deleted_below: self.topics.deleted_below(),
            next_incarnation: self.next_incarnation,
            next_producer_id: self.next_producer_id,
            gone: self.gone.iter().copied().collect(),
            groups: self.groups.iter().map(|group| Group::clone(group).into()).collect(),
            level: self.level.0,
            upgrade: self.upgrade,
            links: self.links.values().cloned().collect(),
            timeline: self.timeline.clone(),
            rebalance: self.rebalance,
            gaps: self.gaps.values().copied().collect(),
            users: self.users.values().cloned().collect(),
            lost_incarnations: self.lost_incarnations.clone(),
            bucket: self.bucket().cloned(),
            skips_max: self.skips_max,
            used_names: BTreeMap::clone(&self.used_names),
            former_mirrors: BTreeMap::clone(&self.former_mirrors),
            pair: self.pair.clone(),
            topology: self.exchanges.topology().unless_empty(),
        };
        checkpoint.encode_to_vec().into()
    }

    /// Decodes a state.
    ///
    /// # Errors
    /// The reason why the bytes are invalid.
    pub fn from_checkpoint(bytes: &[u8]) -> Result<Self, String> {
        match replicated::decode::<Checkpoint>(bytes) {
            Ok(checkpoint) => checkpoint.try_into(),
            Err(error) => match migration::metadata_checkpoint(bytes) {
                Some(converted) => converted.map_err(|refusal| refusal.to_string()),
                None => Err(format!("the checkpoint: {error}")),
            },
        }
    }
}

impl TryFrom<Checkpoint> for State {
    type Error = String;

    fn try_from(checkpoint: Checkpoint) -> Result<Self, String> {
        if checkpoint.next_incarnation <= INITIAL_INCARNATION || checkpoint.next_producer_id == 0 {
            return Err("the next incarnation or producer id in the checkpoint is invalid".into());
        }
        if Level(checkpoint.level) > Level::NEWEST {
            return Err("the checkpoint was written by a newer version; upgrade this node".into());
        }
        let users = checkpoint.users.into_iter().map(|user| (user.name.clone(), user));
        Ok(Self {
            applied_index: checkpoint.applied_index,
            nodes: checkpoint.nodes.into_iter().map(|node| (node.id, node)).collect(),
            topics: Topics::of(checkpoint.topics, checkpoint.deleted_below),
            gone: checkpoint.gone.into_iter().collect(),
            groups: Groups::of(to_groups(&checkpoint.groups)),
            exchanges: Exchanges::of(checkpoint.topology.unwrap_or_default()),
            links: checkpoint.links.into_iter().map(|link| (link.name.clone(), link)).collect(),
            gaps: checkpoint
                .gaps
                .into_iter()
                .map(|gap| ((gap.topic, gap.partition), gap))
                .collect(),
            next_incarnation: checkpoint.next_incarnation,
            next_producer_id: checkpoint.next_producer_id,
            level: Level(checkpoint.level),
            upgrade: checkpoint.upgrade,
            timeline: checkpoint.timeline,
            rebalance: checkpoint.rebalance,
            users: Users::new(users.collect()),
            lost_incarnations: checkpoint.lost_incarnations,
            bucket: checkpoint.bucket.map(Arc::new),
            skips_max: checkpoint.skips_max,
            used_names: Arc::new(checkpoint.used_names),
            former_mirrors: Arc::new(checkpoint.former_mirrors),
            pair: checkpoint.pair,
        })
    }
}

/// Replaces the replica on `node` by `new` in the target replicas.
fn retarget(partition: &mut Partition, node: NodeId, new: ReplicaId) {
    let replaced = partition
        .desired_replicas()
        .iter()
        .map(|id| if ReplicaId(*id).node() == node { new.0 } else { *id });
    partition.assign(partition.replicas.clone(), replaced.collect());
}

pub(super) fn unknown(id: Id) -> Rejection {
    Rejection::UnknownTopic(id.uuid().to_string())
}

/// Returns the longest of some waits, where 0 stands for an endless one.
fn most_cautious(waits_ms: impl Iterator<Item = u64>) -> u64 {
    waits_ms.max_by_key(|wait_ms| (*wait_ms == 0, *wait_ms)).unwrap_or(0)
}
