//! The effect of commands for links and hand-overs on the state of the cluster.
//!
//! # Invariants
//! * A command that opens copies or deletes their link also creates their groups, whose offsets
//!   would otherwise be deleted as orphans.
//! * Reopening a topic lowers the start offsets of its groups and restarts their idle time.
//!   Otherwise, the groups would skip new records or expire immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prost::Message;

use super::command::{
    AlterMirror, ChangeRoles, CreateMirror, HandOver, HandOverPhase, Id, OpenMirrors, OriginTopic,
    RemoteCluster, RemoveLink, RoleEvent, RoleState, SetHandOver, SetLink, Topic, TopicConfig,
    TopicRole, Topology,
};
use super::error::Rejection;
use super::state::{CommandResult, State, unknown};
use crate::group::subscription::{is_in_use, moved_topic, reads};
use crate::group::{
    DeleteGroup, Group, Member, Mode, StoredGroup, TopicStartOffsets, link_group_name, to_groups,
};

/// Maximum number of links to other clusters, and of known clusters.
const LINKS_MAX: usize = 64;
/// Maximum number of topics and patterns of a link, in each of its lists.
const LINK_TOPICS_MAX: usize = 1_000;

/// A link to another cluster, the origin, whose topics are copied.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Link {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Id of the origin.
    #[prost(message, required, tag = "2")]
    pub cluster: Id,
    /// Addresses of the origin for clients: those that the operator gave, and those of its nodes.
    #[prost(string, repeated, tag = "3")]
    pub servers: Vec<String>,
    /// Names and patterns of the copied topics.
    #[prost(string, repeated, tag = "4")]
    pub topics: Vec<String>,
    /// Names and patterns of topics that are not copied.
    #[prost(string, repeated, tag = "5")]
    pub excluded_topics: Vec<String>,
    #[prost(bool, tag = "6")]
    pub is_paused: bool,
    /// The hand-overs of topics to this cluster that have not ended.
    #[prost(message, repeated, tag = "7")]
    pub hand_overs: Vec<HandOver>,
    /// The consumer groups of the origin. They continue here when topics are handed over.
    #[prost(message, repeated, tag = "8")]
    pub groups: Vec<StoredGroup>,
    /// Name of the copies, with `*` for the name of the copied topic. Empty for the same name.
    #[prost(string, tag = "9")]
    pub rename: String,
    /// Maximum number of bytes per second that the cluster receives. Zero for no limit.
    #[prost(uint64, tag = "10")]
    pub rate_bytes: u64,
    /// Addresses that the operator gave.
    #[prost(string, repeated, tag = "11")]
    pub given_servers: Vec<String>,
    /// Names of copied topics whose copies were deleted. The link does not create them again. Names
    /// that the origin no longer has are removed.
    #[prost(string, repeated, tag = "12")]
    pub deleted_topics: Vec<String>,
    /// Missing for an origin without TLS.
    #[prost(message, optional, tag = "13")]
    pub access: Option<LinkAccess>,
    /// True if `groups` has the URLs and secrets of webhooks.
    #[prost(bool, tag = "14")]
    pub with_webhooks: bool,
    /// The exchanges and bindings of the origin that lead to the queues in `groups`.
    #[prost(message, optional, tag = "15")]
    pub topology: Option<Topology>,
}

/// The access to an origin with TLS. Its `Debug` hides the token.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
#[prost(skip_debug)]
pub struct LinkAccess {
    /// The certificates of the origin, in PEM form.
    #[prost(string, tag = "1")]
    pub ca: String,
    /// The token of a user of the origin, as text.
    #[prost(string, tag = "2")]
    pub token: String,
}

impl fmt::Debug for LinkAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LinkAccess").finish_non_exhaustive()
    }
}

/// Stores the consumer groups of an origin.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetOriginGroups {
    #[prost(string, tag = "1")]
    pub link: String,
    #[prost(message, repeated, tag = "2")]
    pub groups: Vec<StoredGroup>,
    /// See [`Link::topology`].
    #[prost(message, optional, tag = "3")]
    pub topology: Option<Topology>,
}

/// Records that are missing in a copied partition, because the origin deleted them first.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Gap {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// Offset of the first missing record.
    #[prost(uint64, tag = "3")]
    pub first_offset: u64,
    /// Offset after the last missing record.
    #[prost(uint64, tag = "4")]
    pub end_offset: u64,
    /// Number of missing records.
    #[prost(uint64, tag = "5")]
    pub records: u64,
    /// Time of the last change, in milliseconds since 1970. Ignored in the command.
    #[prost(int64, tag = "6")]
    pub time_ms: i64,
}

impl Link {
    /// Returns the link without what the cluster itself changes.
    pub fn settings(&self) -> Self {
        Self {
            servers: Vec::new(),
            hand_overs: Vec::new(),
            groups: Vec::new(),
            topology: None,
            ..self.clone()
        }
    }

    /// Adds the addresses that the nodes of the origin have now to those that the operator gave,
    /// and removes all others.
    pub fn set_servers(&mut self, nodes: &[String]) {
        self.servers.clone_from(&self.given_servers);
        let new = nodes.iter().filter(|node| !self.given_servers.contains(node));
        self.servers.extend(new.cloned());
    }

    /// Returns the name that the copy of a topic has in this cluster.
    pub fn copy_name(&self, topic: &str) -> String {
        if self.rename.is_empty() { topic.to_owned() } else { self.rename.replace('*', topic) }
    }

    /// Returns the name that the topic of a copy has in the origin.
    pub fn original_name<'a>(&self, copy: &'a str) -> &'a str {
        let (before, after) = self.rename.split_once('*').unwrap_or_default();
        let name = copy.strip_prefix(before).and_then(|name| name.strip_suffix(after));
        name.unwrap_or(copy)
    }
}

impl State {
    /// Returns the links to other clusters, by name.
    pub fn links(&self) -> impl ExactSizeIterator<Item = &Link> {
        self.links.values()
    }

    pub fn link(&self, name: &str) -> Option<&Link> {
        self.links.get(name)
    }

    /// Returns the link through which a topic is copied, if there is one.
    pub fn link_of(&self, topic: &Topic) -> Option<&Link> {
        self.link_to(topic.origin()?)
    }

    fn link_to(&self, origin: OriginTopic) -> Option<&Link> {
        // Two links can have the same origin: one link that renames topics, and one that does not.
        self.links.values().find(|link| {
            let renames = !link.rename.is_empty();
            link.cluster == origin.remote.cluster && renames == origin.is_renamed
        })
    }

    /// Notes that a topic is deleted. If it is a copy, its link does not create it again.
    pub(super) fn note_deleted_copy(&mut self, topic: &Topic) {
        let Some(link) = self.link_of(topic).map(|link| link.name.clone()) else { return };
        let link = self.links.get_mut(&link).expect("the link was just found");
        let original = link.original_name(&topic.name).to_owned();
        if !link.deleted_topics.contains(&original) {
            link.deleted_topics.push(original);
        }
    }

    /// Returns the other clusters that share topics with this one, by id.
    pub fn clusters(&self) -> impl ExactSizeIterator<Item = &RemoteCluster> {
        self.clusters.values()
    }

    /// Returns another cluster that shares topics with this one.
    pub fn cluster(&self, id: Id) -> Option<&RemoteCluster> {
        self.clusters.get(&id)
    }

    pub(super) fn set_cluster(
        &mut self,
        cluster: &RemoteCluster,
    ) -> Result<CommandResult, Rejection> {
        if self.clusters.len() >= LINKS_MAX && !self.clusters.contains_key(&cluster.id) {
            return Err(Rejection::LimitReached(LINKS_MAX as u64));
        }
        self.note_cluster(cluster);
        Ok(0)
    }

    /// Stores the addresses of another cluster, also for its links.
    fn note_cluster(&mut self, cluster: &RemoteCluster) {
        for link in self.links.values_mut().filter(|link| link.cluster == cluster.id) {
            link.set_servers(&cluster.servers);
        }
        self.clusters.insert(cluster.id, cluster.clone());
    }

    pub(super) fn create_mirror(
        &mut self,
        create: &CreateMirror,
    ) -> Result<CommandResult, Rejection> {
        if let Some(link) = self.link_to(create.origin) {
            let original = link.original_name(&create.topic.name);
            if link.deleted_topics.iter().any(|deleted| deleted == original) {
                // The copy was deleted after the leader had compared the topics.
                return Err(Rejection::Stale);
            }
        }
        let result = self.create_topic(&create.topic)?;
        let topic = self.topics.get_mut(&create.topic.id).expect("the topic was just created");
        topic.role = TopicRole::of_copy(create.origin, create.owner_epoch);
        topic.origin_settings.clone_from(&create.topic.settings);
        topic.root = Some(create.root);
        topic.additions.clone_from(&create.additions);
        Ok(result)
    }

    /// Changes the roles of topics, and updates the groups that read them.
    pub(super) fn change_roles(
        &mut self,
        change: &ChangeRoles,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        // All changes are checked first, so that a rejected command changes nothing.
        let mut roles = Vec::new();
        let mut opened = Vec::new();
        for change in &change.changes {
            let topic = self.topics.get(&change.topic).ok_or_else(|| unknown(change.topic))?;
            let event = change.event.as_ref().ok_or(Rejection::Stale)?;
            roles.push((change.topic, topic.role.next(event)?));
            if matches!(event, RoleEvent::TakeOver(_)) {
                opened.push(change.topic);
            }
        }
        if let Some(cluster) = &change.cluster {
            self.note_cluster(cluster);
        }
        if change.skips > 0 {
            self.remove_former_members(&opened);
        }
        let mut moved = Vec::new();
        for (id, role) in roles {
            let topic = self.topics.get_mut(&id).expect("the topic was just found");
            let before = topic.successor();
            topic.role = role;
            if topic.successor() != before {
                let was_own = before.is_none();
                moved.push((id, was_own));
            }
        }
        self.move_groups(&moved);
        let opened: Vec<_> = opened.iter().filter_map(|id| self.topics.get(id)).collect();
        self.groups.reopen(&opened);
        if change.skips > 0 {
            for reopened in &change.changes {
                self.add_skips(reopened.topic, None, change.skips);
                let topic = self.topics.get(&reopened.topic).expect("the topic was just found");
                self.groups.restart_idle_time(topic, time_ms);
            }
        }
        Ok(0)
    }

    /// Adopts what has changed in the configuration of the copied topic, except for the durability,
    /// which is fixed.
    pub(super) fn alter_mirror(&mut self, alter: &AlterMirror) -> Result<CommandResult, Rejection> {
        let topic = self.topics.get_mut(&alter.id).ok_or_else(|| unknown(alter.id))?;
        let Some(RoleState::Copy(origin)) = &mut topic.role.state else {
            return Err(Rejection::Stale);
        };
        if origin.config != alter.config {
            origin.config = alter.config;
            topic.config = TopicConfig { is_memory: topic.config.is_memory, ..alter.config };
        }
        if topic.origin_settings != alter.settings {
            topic.origin_settings.clone_from(&alter.settings);
            topic.settings.clone_from(&alter.settings);
        }
        Ok(0)
    }

    pub(super) fn set_link(&mut self, set: &SetLink) -> Result<CommandResult, Rejection> {
        let SetLink { link, previous, nodes } = set;
        for other in self.links.values() {
            if previous.is_some() && other.name == link.name {
                // The command changes this link.
                continue;
            }
            // A topic can have two copies: one with its name, and one with another name.
            if other.cluster == link.cluster && other.rename.is_empty() == link.rename.is_empty() {
                return Err(Rejection::LinkExists(other.name.clone()));
            }
        }
        match (self.links.get(&link.name), previous) {
            (Some(_), None) => return Err(Rejection::LinkExists(link.name.clone())),
            (None, Some(_)) => return Err(Rejection::UnknownLink(link.name.clone())),
            (None, None) if self.links.len() >= LINKS_MAX => {
                return Err(Rejection::LimitReached(LINKS_MAX as u64));
            }
            // Otherwise, the caller would undo a change that another one has just made.
            (Some(known), Some(previous)) if known.settings() != *previous => {
                return Err(Rejection::Stale);
            }
            _ => {}
        }
        if link.topics.is_empty()
            || link.topics.len().max(link.excluded_topics.len()) > LINK_TOPICS_MAX
        {
            let text = format!("a link must have 1 to {LINK_TOPICS_MAX} topics or patterns");
            return Err(Rejection::Invalid(text));
        }
        let mut link = link.clone();
        if let Some(known) = self.links.remove(&link.name) {
            link = Link {
                hand_overs: known.hand_overs,
                groups: known.groups,
                topology: known.topology,
                ..link
            };
        }
        let cluster = RemoteCluster { id: link.cluster, servers: nodes.clone() };
        self.links.insert(link.name.clone(), link);
        // The origin stays known after the link is deleted, because each of the two clusters may
        // take over a topic of the other cluster.
        self.note_cluster(&cluster);
        Ok(0)
    }

    pub(super) fn remove_link(
        &mut self,
        remove: &RemoveLink,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        if !remove.name.is_empty() {
            self.remove_named_link(remove, time_ms)?;
        }
        if let Some(lost) = remove.lost_cluster
            && !self.links.values().any(|link| link.cluster == lost)
        {
            self.clusters.remove(&lost);
            let name = link_group_name(lost.uuid(), false);
            // The groups of the lost cluster's links would keep records for that cluster.
            let mut ids = Vec::new();
            for group in self.groups.iter() {
                if group.mode() == Mode::Link && group.name.starts_with(&name) {
                    ids.push(group.id);
                }
            }
            for id in ids {
                self.delete_group(DeleteGroup::forced(id, false))?;
            }
        }
        Ok(0)
    }

    fn remove_named_link(&mut self, remove: &RemoveLink, time_ms: i64) -> Result<(), Rejection> {
        let name = remove.name.as_str();
        let link = self.links.get(name).ok_or_else(|| Rejection::UnknownLink(name.to_owned()))?;
        let mut moving = link.hand_overs.iter().flat_map(|hand_over| &hand_over.topics);
        // DURABILITY: the origin may have confirmed this cluster as the owner, which has to open
        // the topics then.
        if moving.any(|topic| self.topics.contains(&topic.id)) {
            let text = "the link is moving topics; wait until `quipu link promote` has ended";
            return Err(Rejection::Invalid(text.to_owned()));
        }
        // DURABILITY: the copies can accept records later. Without their groups, the copied offsets
        // would be deleted.
        let groups = to_groups(&link.groups);
        let topology = link.topology.clone().unwrap_or_default();
        let copies: BTreeMap<_, _> = self
            .topics
            .iter()
            .filter(|topic| self.link_of(topic) == Some(link))
            .filter_map(|topic| Some((topic.origin()?.remote.topic, topic.id)))
            .collect();
        self.links.remove(name);
        self.adopt_groups(groups.clone(), &topology, &copies, time_ms);
        let topics: Vec<_> = copies.values().filter_map(|id| self.topics.get(id)).collect();
        self.groups.adopt_added_topics(&groups, &topics);
        Ok(())
    }

    /// Creates the groups of another cluster that read some of its topics, with the exchanges that
    /// lead to them. `local_ids` has the ids of these topics in this cluster.
    pub(super) fn adopt_groups(
        &mut self,
        groups: Vec<Group>,
        topology: &Topology,
        local_ids: &BTreeMap<Id, Id>,
        time_ms: i64,
    ) {
        let is_adopted = |topic: &&Topic| local_ids.values().any(|id| *id == topic.id);
        let adopted: Vec<_> = self.topics.iter().filter(is_adopted).cloned().collect();
        let names: Vec<_> = adopted.iter().map(|topic| topic.name.as_str()).collect();
        let mut arrived = Vec::new();
        for group in groups {
            if !adopted.iter().any(|topic| reads(&group, topic)) {
                continue;
            }
            let starts = group.starts.iter().filter_map(|start| {
                let topic = *local_ids.get(&start.topic)?;
                Some(TopicStartOffsets { topic, offsets: start.offsets.clone() })
            });
            let group = Group { starts: starts.collect(), ..group };
            let is_in_use = is_in_use(self, group.id, &names);
            let id = group.id;
            self.groups.take_over(group, &names, is_in_use, time_ms);
            // The group is missing if a local group has its name.
            arrived.extend(self.groups.get(id).map(|group| group.name.clone()));
        }
        let queues: BTreeSet<&str> = arrived.iter().map(String::as_str).collect();
        self.adopt_topology(&topology.leading_to(&queues), &queues);
    }

    fn link_mut(&mut self, name: &str) -> Result<&mut Link, Rejection> {
        self.links.get_mut(name).ok_or_else(|| Rejection::UnknownLink(name.to_owned()))
    }

    pub(super) fn set_origin_groups(
        &mut self,
        set: &SetOriginGroups,
    ) -> Result<CommandResult, Rejection> {
        let link = self.link_mut(&set.link)?;
        if link.hand_overs.iter().any(|hand_over| hand_over.phase() == HandOverPhase::Confirming) {
            // The origin may have given up its groups by now. This cluster needs the stored groups
            // to complete the hand-over.
            return Ok(0);
        }
        link.groups.clone_from(&set.groups);
        link.topology.clone_from(&set.topology);
        self.groups.mark_moved(&set.groups);
        Ok(0)
    }

    /// Returns the records that a copied partition lacks, if there are any.
    pub fn gap(&self, topic: Id, partition: u32) -> Option<&Gap> {
        self.gaps.get(&(topic, partition))
    }

    /// Adds a gap to those of its partition. Repeating the command has no effect.
    pub(super) fn note_gap(&mut self, gap: &Gap, time_ms: i64) -> Result<CommandResult, Rejection> {
        self.topics.get(&gap.topic).ok_or_else(|| unknown(gap.topic))?;
        let known = self.gaps.entry((gap.topic, gap.partition));
        let known = known.or_insert(Gap { end_offset: 0, records: 0, ..*gap });
        if known.end_offset < gap.end_offset {
            known.end_offset = gap.end_offset;
            known.records += gap.records;
            known.time_ms = time_ms;
        }
        Ok(0)
    }

    /// Begins, continues or ends a hand-over, if it is still in the phase `before`.
    pub(super) fn set_hand_over(&mut self, set: &SetHandOver) -> Result<CommandResult, Rejection> {
        let SetHandOver { link, before, after } = set;
        if !self.links.contains_key(link) {
            return Err(Rejection::UnknownLink(link.clone()));
        }
        if let (None, Some(new)) = (before, after) {
            for moving in &new.topics {
                let Some(topic) = self.topics.get(&moving.id) else {
                    // The topic was deleted since the request.
                    return Err(Rejection::Stale);
                };
                if topic.origin().is_none() {
                    // An earlier hand-over has opened the topic since the request.
                    return Err(Rejection::Stale);
                }
            }
        }
        let link = self.link_mut(link)?;
        let is_current = match before {
            Some(before) => link.hand_overs.contains(before),
            None => link.hand_overs.is_empty(),
        };
        if !is_current {
            return Err(Rejection::Stale);
        }
        link.hand_overs.retain(|hand_over| Some(hand_over) != before.as_ref());
        link.hand_overs.extend(after.clone());
        Ok(0)
    }

    /// Makes copied topics accept records, and creates the groups of the origin that read them. All
    /// of this is one command, so that a hand-over is either complete or has no effect.
    pub(super) fn open_mirrors(
        &mut self,
        open: &OpenMirrors,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        let OpenMirrors { link, hand_over, is_forced, skips } = open;
        let groups = self.link_mut(link)?.groups.clone();
        let topology = self.link_mut(link)?.topology.clone().unwrap_or_default();
        if !is_forced && !self.link_mut(link)?.hand_overs.contains(hand_over) {
            return Err(Rejection::Stale);
        }
        let mut opened = Vec::new();
        let mut local_ids: BTreeMap<Id, Id> = BTreeMap::new();
        for moving in &hand_over.topics {
            // A topic can have been deleted or opened in the meantime.
            let Some(topic) = self.topics.get(&moving.id) else { continue };
            if let Ok(role) = topic.role.next(&RoleEvent::TakeOver(moving.owner_epoch)) {
                opened.push((moving.id, role));
            }
            local_ids.insert(moving.origin, moving.id);
        }
        if opened.is_empty() && *is_forced {
            return Err(Rejection::Stale);
        }
        let groups = to_groups(&groups);
        self.delete_moved_groups(&groups, &opened);
        let ids: Vec<_> = opened.iter().map(|(id, _)| *id).collect();
        {
            self.remove_former_members(&ids);
        }
        for (id, role) in opened {
            self.topics.get_mut(&id).expect("the topic was just found").role = role;
        }
        let link = self.link_mut(link)?;
        link.hand_overs.retain(|earlier| earlier.token != hand_over.token);
        for earlier in &mut link.hand_overs {
            earlier.topics.retain(|moving| !ids.contains(&moving.id));
        }
        link.hand_overs.retain(|earlier| !earlier.topics.is_empty());
        local_ids.retain(|_, id| ids.contains(id));
        self.adopt_groups(groups.clone(), &topology, &local_ids, time_ms);
        {
            let topics: Vec<_> = ids.iter().filter_map(|id| self.topics.get(id)).collect();
            self.groups.adopt_added_topics(&groups, &topics);
            self.update_returned_groups(&groups, &ids, true, time_ms);
        }
        if *is_forced {
            for id in &ids {
                self.add_skips(*id, None, *skips);
            }
        }
        self.move_groups(&ids.into_iter().map(|id| (id, false)).collect::<Vec<_>>());
        Ok(0)
    }

    /// Removes the Kafka members that groups had before they moved away with these topics. They
    /// could not leave since, and a rebalance would wait for them.
    fn remove_former_members(&mut self, returning: &[Id]) {
        let mut ids = Vec::new();
        for group in self.groups.iter() {
            let mut topics = returning.iter().filter_map(|id| self.topics.get(id));
            let is_kafka = |member: &Member| member.classic.is_some() || member.kafka.is_some();
            if topics.any(|topic| reads(group, topic))
                && moved_topic(self, group).is_some()
                && group.members.iter().all(is_kafka)
            {
                ids.push(group.id);
            }
        }
        for id in ids {
            let group = self.groups.group_mut(id).expect("the group was just found");
            group.members.clear();
            group.assignments.clear();
        }
    }

    /// Updates the groups that come back with the `opened` topics. `groups` are the groups that the
    /// origin has now.
    fn update_returned_groups(
        &mut self,
        groups: &[Group],
        opened: &[Id],
        unsubscribes_groups: bool,
        time_ms: i64,
    ) {
        let topics = opened.iter().filter_map(|id| self.topics.get(id));
        let names: Vec<String> = topics.map(|topic| topic.name.clone()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        for arriving in groups {
            let is_in_use = is_in_use(self, arriving.id, &names);
            self.groups.update_returned(arriving, &names, is_in_use, unsubscribes_groups, time_ms);
        }
    }

    /// Deletes groups that had moved to the origin together with topics that now come back, and
    /// that the origin has deleted since then. `groups` are the groups that the origin has now.
    fn delete_moved_groups(&mut self, groups: &[Group], opened: &[(Id, TopicRole)]) {
        let mut deleted = Vec::new();
        for group in self.groups.iter() {
            if !group.has_moved {
                // The group was never seen in the origin, so its absence there proves nothing.
                continue;
            }
            let mut topics = opened.iter().filter_map(|(id, _)| self.topics.get(id));
            if !topics.any(|topic| reads(group, topic)) {
                // The group reads none of the topics that come back.
                continue;
            }
            if moved_topic(self, group).is_none() {
                // The group has not moved to one other cluster with all of its topics.
                continue;
            }
            if groups.iter().any(|known| known.id == group.id) {
                // The origin still has the group.
                continue;
            }
            deleted.push(group.id);
        }
        for id in deleted {
            let deleted = self.delete_group(DeleteGroup::forced(id, false));
            deleted.expect("a forced deletion of an existing group succeeds");
        }
    }

    /// Updates the groups that read topics whose cluster has changed. The second field is true if
    /// this cluster was the owner.
    fn move_groups(&mut self, topics: &[(Id, bool)]) {
        let changed: Vec<_> = topics
            .iter()
            .filter_map(|(id, was_own)| Some((self.topics.get(id)?, *was_own)))
            .collect();
        self.groups.follow_topics(&changed, &self.topics.iter().collect::<Vec<_>>());
    }
}
