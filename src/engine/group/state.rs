//! The effect of each command on the groups. Depends only on the log.
//!
//! # Invariants
//! * A partition moves to another member only after its owner has released it or expired, so it
//!   never has two owners.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use quipu_protocol::types::{EARLIEST_TIME_MS, Level};

use super::Group;
use super::classic::KAFKA_TOPICS_MAX;
use super::command::{
    AlterGroup, Assignment, DeleteGroup, JoinGroup, LeaveGroups, LeavePartitions, LeavingMember,
    Member, Mode, RaiseGenerations, ReleaseAssignments, SetLinkGroup, SetTargetAssignment,
    TargetAssignment, TopicPartitions, TopicStartOffsets,
};
use super::declaration::{DeadLetterRoute, MaxLength, QueueRole};
use super::subscription::{is_pattern, matches, reads_name};
use crate::cluster::Rejection;
use crate::cluster::bucket::GroupPlace;
use crate::cluster::command::Id;
use crate::group::GroupKind;
use crate::partition::NO_START;

/// Maximum number of groups in a cluster. Each partition can have the offsets of all of them.
pub const GROUPS_MAX: usize = crate::partition::GROUPS_MAX;
/// Maximum number of members of a group.
pub const MEMBERS_MAX: usize = 1_000;
/// Maximum number of topics and patterns of a group.
pub const TOPICS_MAX: usize = 100;

/// All groups. Clones share them until they change.
///
/// * Names and ids are unique.
/// * Members and assignments are sorted, and every assignment is for an existing member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Groups {
    by_id: BTreeMap<Id, Arc<Group>>,
    by_name: BTreeMap<String, Id>,
}

impl Groups {
    pub fn get(&self, id: Id) -> Option<&Arc<Group>> {
        self.by_id.get(&id)
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Group>> {
        self.by_name.get(name).map(|id| &self.by_id[id])
    }

    /// Returns the groups, by id.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Group>> {
        self.by_id.values()
    }

    /// Returns the groups by name, starting at `from`.
    pub fn named_from(&self, from: &str) -> impl Iterator<Item = &Arc<Group>> {
        let names = self.by_name.range::<str, _>((Bound::Included(from), Bound::Unbounded));
        names.map(|(_, id)| &self.by_id[id])
    }

    /// Restores the groups of a checkpoint.
    pub(crate) fn of(groups: Vec<Group>) -> Self {
        let by_name = groups.iter().map(|group| (group.name.clone(), group.id)).collect();
        let by_id = groups.into_iter().map(|group| (group.id, Arc::new(group))).collect();
        Self { by_id, by_name }
    }

    pub(crate) fn create(&mut self, group: Group, time_ms: i64) -> Result<u64, Rejection> {
        if self.by_name.contains_key(&group.name) || self.by_id.contains_key(&group.id) {
            return Err(Rejection::GroupExists(group.name.clone()));
        }
        if self.by_id.len() >= GROUPS_MAX {
            return Err(Rejection::limit(GROUPS_MAX, "groups and queues"));
        }
        let needs_topics =
            !matches!(group.mode(), Mode::Link | Mode::Classic) && !group.settings().is_share_group;
        if needs_topics && !(1..=TOPICS_MAX).contains(&group.topics.len()) {
            return Err(Rejection::Invalid(format!("a group must have 1 to {TOPICS_MAX} topics")));
        }
        let group =
            Group { members: Vec::new(), assignments: Vec::new(), idle_since_ms: time_ms, ..group };
        self.by_name.insert(group.name.clone(), group.id);
        self.by_id.insert(group.id, Arc::new(group));
        Ok(0)
    }

    /// Returns the number of groups that stand for other clusters.
    pub(crate) fn count_links(&self) -> usize {
        self.iter().filter(|group| group.mode() == Mode::Link).count()
    }

    /// Creates the group of another cluster's link, or replaces its topics. From level 4, the
    /// groups of applications cannot take its room.
    pub(crate) fn set_link(
        &mut self,
        set: &SetLinkGroup,
        level: Level,
        time_ms: i64,
    ) -> Result<u64, Rejection> {
        let new = set.group.to_group();
        let has_own_room = level >= Level::SECOND && self.count_links() < GROUPS_MAX;
        let known = self.by_name.get(&new.name).and_then(|id| self.by_id.get_mut(id));
        match known.map(Arc::make_mut) {
            None if has_own_room => {
                self.put(Group { idle_since_ms: time_ms, ..new });
                Ok(0)
            }
            None => self.create(new, time_ms),
            Some(known) if known.mode() == Mode::Link && !known.is_of_standby() => {
                known.topics = new.topics;
                known.kind = new.kind;
                Ok(0)
            }
            Some(_) => Err(Rejection::GroupExists(new.name.clone())),
        }
    }

    pub(crate) fn alter(&mut self, alter: &AlterGroup) -> Result<u64, Rejection> {
        let group = self.group_mut(alter.id)?;
        if let Some(retention_ms) = alter.offset_retention_ms {
            if group.expires_before(retention_ms) {
                group.expire_after_idle_ms = retention_ms;
            }
            return Ok(0);
        }
        let GroupKind::Queue(queue) = &mut group.kind else {
            return Err(Rejection::Invalid("the group is not a queue".to_owned()));
        };
        queue.failures_max = alter.failures_max.unwrap_or(queue.failures_max);
        queue.is_paused = alter.is_paused.unwrap_or(queue.is_paused);
        queue.ttl_ms = alter.ttl_ms.unwrap_or(queue.ttl_ms);
        queue.breaker_failures = alter.breaker_failures.unwrap_or(queue.breaker_failures);
        queue.webhook_resume_ms = alter.webhook_resume_ms.unwrap_or(queue.webhook_resume_ms);
        queue.kafka_settings.extend(alter.kafka_settings.clone());
        queue.kafka_settings.retain(|_, value| !value.is_empty());
        if let Some(webhook) = &alter.webhook {
            queue.webhook_resume_ms = 0;
            // An empty URL removes the webhook.
            queue.webhook = if webhook.url.is_empty() { None } else { Some(webhook.clone()) };
        }
        queue.returns_first = alter.returns_first.unwrap_or(queue.returns_first);
        if let Some(max) = alter.max_length {
            queue.max_length = if max == MaxLength::default() { None } else { Some(max) };
        }
        if let Some(route) = &alter.dead_letter_route {
            let is_removed = *route == DeadLetterRoute::default();
            queue.dead_letter_route = if is_removed { None } else { Some(route.clone()) };
        }
        if let Some(new) = alter.processing_timeout {
            let timeout = queue.processing_timeout.get_or_insert_default();
            timeout.ms = new.ms;
            timeout.declared_ms = new.declared_ms.or(timeout.declared_ms);
        }
        if let Some(idle_since_ms) = alter.idle_since_ms {
            group.idle_since_ms = group.idle_since_ms.max(idle_since_ms);
            // DURABILITY: the new generation rejects a deletion that was decided before.
            group.generation += 1;
        }

        Ok(0)
    }

    pub(crate) fn leave_partitions(&mut self, leave: &LeavePartitions) -> Result<u64, Rejection> {
        let group = self.group_mut(leave.group)?;
        // DURABILITY: a member can have joined since, and needs the records.
        if group.generation != leave.generation {
            return Err(Rejection::Stale);
        }
        for (topic, left) in leave.topic_ids.iter().zip(&leave.left) {
            let Some(start) = group.starts.iter_mut().find(|start| start.topic == *topic) else {
                continue;
            };
            for partition in left.partitions.iter().map(|partition| *partition as usize) {
                start.offsets.resize(start.offsets.len().max(partition + 1), 0);
                start.offsets[partition] = NO_START;
            }
        }
        let mut left: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
        for TopicPartitions { topic, partitions } in group.left.drain(..).chain(leave.left.clone())
        {
            left.entry(topic).or_default().extend(partitions);
        }
        let left = left.into_iter().map(|(topic, partitions)| TopicPartitions {
            topic,
            partitions: partitions.into_iter().collect(),
        });
        group.left = left.collect();
        Ok(group.generation)
    }

    /// Deletes a group, and returns it.
    pub(crate) fn delete(&mut self, delete: DeleteGroup) -> Result<Arc<Group>, Rejection> {
        let group = self.by_id.get(&delete.id).ok_or_else(|| unknown(delete.id))?.clone();
        let members = group.consumers().count() as u64;
        // DURABILITY: a member can have read records since, and left again.
        if delete.generation.is_some_and(|expected| expected != group.generation) {
            return Err(Rejection::Stale);
        }
        if members > 0 && !delete.force {
            return Err(Rejection::GroupNotEmpty { group: group.name.clone(), members });
        }
        self.by_name.remove(&group.name);
        self.by_id.remove(&delete.id);
        Ok(group)
    }

    /// Adds a group, or replaces the one with its id or its name.
    pub(crate) fn put(&mut self, group: Group) {
        if let Some(former) = self.by_name.insert(group.name.clone(), group.id) {
            self.by_id.remove(&former);
        }
        self.by_id.insert(group.id, Arc::new(group));
    }

    /// Removes the members of all groups, and restarts their idle time.
    pub(crate) fn remove_members(&mut self, time_ms: i64) {
        for group in self.by_id.values_mut() {
            let generation = group.generation + 1;
            *group =
                Arc::new(Group { generation, idle_since_ms: time_ms, ..group.definition(Some) });
        }
    }

    /// Lets the generations of all groups continue above those of `count` earlier primaries, or
    /// above those that lost entries may have used.
    pub(crate) fn take_over(&mut self, count: u64) {
        for group in self.by_id.values_mut().map(Arc::make_mut) {
            for _ in 0..count {
                group.take_over(group.generation);
            }
        }
    }

    /// Brings back a group of an earlier time, together with the restored `topics`.
    ///
    /// # Panics
    /// If `place` is outdated.
    pub(crate) fn restore(
        &mut self,
        former: &Group,
        place: GroupPlace,
        topics: &[&str],
        time_ms: i64,
    ) {
        let mut group = match place {
            // The operator has accepted this loss.
            GroupPlace::Taken => return,
            GroupPlace::Survived => {
                let mut present = Group::clone(&self.by_id[&former.id]);
                present.read_again(former, topics);
                present
            }
            GroupPlace::Unused(id) => {
                self.by_id.remove(&id).expect("the place names a group");
                Group { idle_since_ms: time_ms, ..former.clone() }
            }
            GroupPlace::Free => Group { idle_since_ms: time_ms, ..former.clone() },
        };
        group.take_over(former.generation);
        self.by_name.insert(group.name.clone(), group.id);
        self.by_id.insert(group.id, Arc::new(group));
        assert_eq!(self.by_id.len(), self.by_name.len(), "{place:?} is wrong");
    }

    /// Gives the assignments of a partition new generations, as a reset of offsets does. So their
    /// members start again from the committed offsets.
    pub(crate) fn restart_members(&mut self, topic: Id, partition: u32) {
        for group in self.by_id.values_mut() {
            let found = group
                .assignments
                .binary_search_by_key(&(topic, partition), Assignment::partition_id);
            let Ok(at) = found else { continue };
            let group = Arc::make_mut(group);
            group.generation += 1;
            group.assignments[at].generation = group.generation;
        }
    }

    pub(crate) fn group_mut(&mut self, id: Id) -> Result<&mut Group, Rejection> {
        self.by_id.get_mut(&id).map(Arc::make_mut).ok_or_else(|| unknown(id))
    }

    pub(crate) fn join(&mut self, join: &JoinGroup) -> Result<u64, Rejection> {
        let known = self.by_id.get(&join.group).ok_or_else(|| unknown(join.group))?;
        check_join(known, join)?;
        if let Some(member) = known.member(join.member.id)
            && member.join_id == join.member.join_id
        {
            // The command is a retry.
            return Ok(member.session);
        }
        let group = self.group_mut(join.group)?;
        let replaced = member_with_instance(group, &join.member).map(|previous| previous.id);
        if group.mode() == Mode::Classic {
            group.kind = GroupKind::Ordered;
        }
        group.generation += 1;
        let member = Member { session: group.generation, ..join.member.clone() };
        add_topics(group, member.kafka.iter().flat_map(|kafka| &kafka.topics));
        group.left.retain(|left| !member.reads(&left.topic));
        if let Some(replaced) = replaced {
            group.members.retain(|member| member.id != replaced);
            replace_member(group, replaced, member.id);
        }
        let session = member.session;
        match group.members.binary_search_by_key(&member.id, |member| member.id) {
            Ok(at) => group.members[at] = member,
            Err(at) => group.members.insert(at, member),
        }
        reassign(group, join.member.id);
        Ok(session)
    }

    /// Removes members. Members that have joined again stay. Returns the groups that have lost a
    /// member.
    pub(crate) fn leave(&mut self, leave: &LeaveGroups, time_ms: i64) -> Vec<Id> {
        let mut changed = Vec::new();
        for leaving in &leave.leaving {
            let Some(group) = self.by_id.get_mut(&leaving.group) else { continue };
            if matches_session(group, leaving) {
                remove_member(Arc::make_mut(group), leaving.member, time_ms);
                changed.push(leaving.group);
            }
        }
        changed
    }

    /// Stores a target assignment. A partition that has a member goes to its next member only when
    /// the current member releases the partition or leaves.
    pub(crate) fn plan(&mut self, plan: &SetTargetAssignment) -> Result<u64, Rejection> {
        let known = self.by_id.get(&plan.group).ok_or_else(|| unknown(plan.group))?;
        if known.generation != plan.generation {
            // The group has changed since the assignment was computed.
            return Err(Rejection::Stale);
        }
        for planned in &plan.planned {
            // Each assignment must be for an existing member.
            if planned.member.is_some_and(|id| known.member(id).is_none()) {
                return Err(Rejection::Stale);
            }
        }
        let group = self.group_mut(plan.group)?;
        for planned in &plan.planned {
            follow_plan(group, planned);
        }
        Ok(group.generation)
    }

    /// Ends assignments that their member has released. Ignores a late release of a partition that
    /// was assigned again.
    pub(crate) fn release(&mut self, release: &ReleaseAssignments) -> Result<u64, Rejection> {
        let group = self.group_mut(release.group)?;
        for released in &release.released {
            let partition_id = (released.topic, released.partition);
            let found =
                group.assignments.binary_search_by_key(&partition_id, Assignment::partition_id);
            let Ok(at) = found else { continue };
            let assignment = group.assignments[at];
            if assignment.member == release.member && assignment.generation == released.generation {
                end_assignment(group, at);
            }
        }
        Ok(group.generation)
    }

    /// Raises the generations of a group and its assignments to those in the logs of partitions,
    /// which reject offset commits of lower generations.
    pub(crate) fn raise(&mut self, raise: &RaiseGenerations) -> Result<u64, Rejection> {
        let group = self.group_mut(raise.group)?;
        let latest = raise.raised.iter().map(|raised| raised.log_generation).max().unwrap_or(0);
        // Nodes must not use what they know about the progress of a queue before its reset.
        let next = group.generation + u64::from(group.mode().is_queue());
        group.generation = next.max(latest);
        for raised in &raise.raised {
            let partition_id = (raised.topic, raised.partition);
            let found =
                group.assignments.binary_search_by_key(&partition_id, Assignment::partition_id);
            let Ok(at) = found else { continue };
            // An equal generation was assigned by the metadata, and its member reads the current
            // offset from the log.
            if group.assignments[at].generation < raised.log_generation {
                group.generation += 1;
                group.assignments[at].generation = group.generation;
            }
        }
        Ok(group.generation)
    }

    /// Sets the idle time of groups with an impossible one to `time_ms`.
    pub(crate) fn correct_clock(&mut self, time_ms: i64) {
        for group in self.by_id.values_mut() {
            if !(EARLIEST_TIME_MS..=time_ms).contains(&group.idle_since_ms) {
                Arc::make_mut(group).idle_since_ms = time_ms;
            }
        }
    }

    /// Removes the names of missing topics from a group with too many topics. Kafka clients can
    /// name any. The topics of current members stay: they can be created later.
    pub(crate) fn limit_topics(&mut self, id: Id, exists: impl Fn(&str) -> bool) {
        let Some(group) = self.by_id.get_mut(&id) else { return };
        if group.topics.len() > KAFKA_TOPICS_MAX {
            let Group { topics, members, .. } = Arc::make_mut(group);
            let named: BTreeSet<_> = members.iter().flat_map(kafka_topics).collect();
            topics.retain(|name| is_pattern(name) || exists(name) || named.contains(name));
        }
    }

    /// Removes a deleted topic from all groups. Usually a group keeps the name of the topic,
    /// because the topic can be created again.
    pub(crate) fn forget_topic(&mut self, topic: Id, name: &str) {
        for group in self.by_id.values_mut() {
            if group.ends_with_topic(name) {
                let group = Arc::make_mut(group);
                group.remove_topic(name);
                group.generation += 1;
            }
            // Kafka clients can name any number of topics over time. A group with many names loses
            // this name, unless a current member reads the topic.
            if group.topics.len() > TOPICS_MAX && group.topics.iter().any(|known| known == name) {
                let is_read = group.members.iter().flat_map(kafka_topics).any(|read| read == name);
                if !is_read {
                    Arc::make_mut(group).remove_topic(name);
                }
            }
            let is_assigned = group.assignments.iter().any(|assignment| assignment.topic == topic);
            let has_start = group.starts.iter().any(|start| start.topic == topic);
            let has_left = group.left.iter().any(|left| left.topic == name);
            if is_assigned || has_start || has_left {
                let group = Arc::make_mut(group);
                group.assignments.retain(|assignment| assignment.topic != topic);
                group.starts.retain(|start| start.topic != topic);
                group.left.retain(|left| left.topic != name);
                group.generation += 1;
            }
        }
    }

    /// Lets the Kafka groups that already read a topic of this name start a new mirror at offset 0,
    /// as all other groups without a start do.
    ///
    /// DURABILITY: by default, Kafka clients would start at its end, and skip the records that they
    /// have not read.
    pub(crate) fn start_mirror(&mut self, topic: Id, name: &str) {
        for group in self.by_id.values_mut() {
            if reads_name(group, name) && !group.knows_start(topic, 0) {
                let group = Arc::make_mut(group);
                group.starts.push(TopicStartOffsets { topic, offsets: Vec::new() });
                // Members that rebalanced while the topic was missing may never ask for it again.
                group.generation += 1;
            }
        }
    }
}

/// Returns the names of the topics that a Kafka client reads.
fn kafka_topics(member: &Member) -> &[String] {
    member.kafka.as_ref().map_or(&[], |kafka| &kafka.topics)
}

fn unknown(id: Id) -> Rejection {
    Rejection::UnknownGroup(id.uuid().to_string())
}

/// Adds topics that Kafka clients read. The others stay: the group has offsets for them, and
/// clients that read them may return.
///
/// DURABILITY: with `retention=consumed`, topics keep records only for groups that read them.
pub(super) fn add_topics<'a>(group: &mut Group, topics: impl IntoIterator<Item = &'a String>) {
    let (patterns, names): (Vec<&String>, Vec<&String>) =
        group.topics.iter().partition(|known| is_pattern(known));
    let names: BTreeSet<&String> = names.into_iter().collect();
    let is_new = |topic: &&String| {
        !names.contains(topic) && !patterns.iter().any(|pattern| matches(pattern, topic))
    };
    let new: BTreeSet<String> = topics.into_iter().filter(is_new).cloned().collect();
    group.topics.extend(new);
}

/// Returns another member with the same instance id.
fn member_with_instance<'a>(group: &'a Group, new: &Member) -> Option<&'a Member> {
    if new.instance.is_empty() {
        // Only static members have an instance id.
        return None;
    }
    group.members.iter().find(|member| member.instance == new.instance && member.id != new.id)
}

fn check_join(group: &Group, join: &JoinGroup) -> Result<(), Rejection> {
    let reason = match group.mode() {
        Mode::Queue | Mode::KeyedQueue if join.member.queue_role() != QueueRole::None => {
            group.check_consumer(&join.member)?;
            None
        }
        Mode::Ordered | Mode::Classic if join.member.kafka.is_some() && group.has_filter() => {
            Some("the group has a filter, which Kafka clients cannot use; use another group")
        }
        Mode::Ordered => None,
        Mode::Classic if !group.members.is_empty() => {
            return Err(Rejection::GroupHasKafkaClients(group.name.clone()));
        }
        Mode::Classic if group.topics.is_empty() && join.member.kafka.is_none() => {
            Some("the group has no topics")
        }
        Mode::Classic => None,
        Mode::Queue | Mode::KeyedQueue => Some("the group is a queue; read it with Receive"),
        Mode::Link => {
            Some("the group belongs to a cluster that copies topics of this one; use another group")
        }
    };
    if let Some(reason) = reason {
        return Err(Rejection::Invalid(reason.to_owned()));
    }
    let new = &join.member;
    let is_known = group.member(new.id).is_some();
    let previous = member_with_instance(group, new);
    if join.is_returning && !is_known {
        return Err(match previous {
            Some(_) => Rejection::FencedInstance(new.instance.clone()),
            None => Rejection::UnknownMember(new.id.uuid().to_string()),
        });
    }
    let topics = new.kafka.as_ref().map_or(0, |kafka| kafka.topics.len());
    if topics > KAFKA_TOPICS_MAX {
        return Err(Rejection::limit(KAFKA_TOPICS_MAX, "topics in a group"));
    }
    if !is_known && previous.is_none() && group.members.len() >= MEMBERS_MAX {
        return Err(Rejection::limit(MEMBERS_MAX, "members in a group"));
    }
    Ok(())
}

/// Moves all current and next assignments of a member to another one.
fn replace_member(group: &mut Group, from: Id, to: Id) {
    for assignment in &mut group.assignments {
        if assignment.member == from {
            assignment.member = to;
        }
        if assignment.next == Some(from) {
            assignment.next = Some(to);
        }
    }
}

/// Gives the assignments of a member new generations, because it starts again on its new stream.
fn reassign(group: &mut Group, member: Id) {
    for assignment in group.assignments.iter_mut().filter(|assignment| assignment.member == member)
    {
        group.generation += 1;
        assignment.generation = group.generation;
    }
}

fn matches_session(group: &Group, leaving: &LeavingMember) -> bool {
    group.member(leaving.member).is_some_and(|member| member.session == leaving.session)
}

fn remove_member(group: &mut Group, member: Id, now_ms: i64) {
    group.generation += 1;
    group.members.retain(|known| known.id != member);
    for assignment in
        group.assignments.iter_mut().filter(|assignment| assignment.next == Some(member))
    {
        assignment.next = None;
    }
    for at in (0..group.assignments.len()).rev() {
        if group.assignments[at].member == member {
            end_assignment(group, at);
        }
    }
    if !group.has_consumers() {
        group.idle_since_ms = now_ms;
    }
}

/// Assigns a partition to its next member, or removes the assignment.
fn end_assignment(group: &mut Group, at: usize) {
    group.generation += 1;
    let assignment = &mut group.assignments[at];
    match assignment.next.take() {
        Some(next) => {
            assignment.member = next;
            assignment.generation = group.generation;
        }
        None => drop(group.assignments.remove(at)),
    }
}

fn follow_plan(group: &mut Group, planned: &TargetAssignment) {
    group.generation += 1;
    let generation = group.generation;
    let partition_id = (planned.topic, planned.partition);
    match group.assignments.binary_search_by_key(&partition_id, Assignment::partition_id) {
        Ok(at) => {
            let assignment = &mut group.assignments[at];
            assignment.revoking = planned.member.is_none();
            assignment.next = planned.member.filter(|member| *member != assignment.member);
        }
        Err(at) => {
            let Some(member) = planned.member else { return };
            let TargetAssignment { topic, partition, .. } = *planned;
            let new = Assignment { topic, partition, member, generation, ..Assignment::default() };
            group.assignments.insert(at, new);
        }
    }
}
