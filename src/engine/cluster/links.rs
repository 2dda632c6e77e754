//! Links to other clusters, and the mirror topics that they fill.
//!
//! # Invariants
//! * Each mirror topic has a link, so that no topic is read-only without a way out.
//! * A member of a [pair](super::pair) has no link, because its standby would have to copy copies.

use std::fmt;

use std::collections::BTreeSet;

use prost::Message;

use quipu_protocol::advice;
use quipu_protocol::types::Level;

use super::command::{
    AlterMirror, CreateMirror, Id, OriginTopic, RemoveLink, RoleState, SetLink, Topic, TopicRole,
};
use super::error::Rejection;
use super::state::{CommandResult, State, unknown};
use crate::group::subscription::is_linked;

/// Maximum number of links to other clusters.
const LINKS_MAX: usize = 64;
/// Maximum number of topics and patterns of a link, in each of its lists.
const LINK_TOPICS_MAX: usize = 1_000;

/// A link to another cluster, the origin, whose topics are copied.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Link {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Id of the origin. If that is a pair, the [id](super::command::Pair::id) of the pair.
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
    /// Name of the mirrors, with `*` for the name of the copied topic. Empty for the same name.
    #[prost(string, tag = "9")]
    pub rename: String,
    /// Maximum number of bytes per second that the cluster receives. Zero for no limit.
    #[prost(uint64, tag = "10")]
    pub rate_bytes: u64,
    /// Addresses that the operator gave.
    #[prost(string, repeated, tag = "11")]
    pub given_servers: Vec<String>,
    /// Missing for an origin without TLS.
    #[prost(message, optional, tag = "13")]
    pub access: Option<LinkAccess>,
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
    /// Returns true if the link's patterns select the origin's topic with this name.
    pub fn selects(&self, topic: &str) -> bool {
        is_linked(&self.topics, &self.excluded_topics, topic)
    }

    /// Returns true if the link's patterns exclude the origin's topic with this name.
    pub fn excludes(&self, topic: &str) -> bool {
        is_linked(&self.excluded_topics, &[], topic)
    }

    /// Adds the addresses that the nodes of the origin have now to those that the operator gave,
    /// and removes all others.
    pub fn set_servers(&mut self, nodes: &[String]) {
        self.servers.clone_from(&self.given_servers);
        let new = nodes.iter().filter(|node| !self.given_servers.contains(node));
        self.servers.extend(new.cloned());
    }

    /// Returns true if the mirror of `origin` belongs to this link.
    pub fn fills(&self, origin: OriginTopic) -> bool {
        origin.link == Some(self.cluster) && origin.is_renamed != self.rename.is_empty()
    }

    /// Returns the name that the mirror of a topic has in this cluster.
    pub fn mirror_name(&self, topic: &str) -> String {
        if self.rename.is_empty() { topic.to_owned() } else { self.rename.replace('*', topic) }
    }

    /// Returns the name that the topic of a mirror has in the origin.
    pub fn original_name<'a>(&self, mirror: &'a str) -> &'a str {
        let (before, after) = self.rename.split_once('*').unwrap_or_default();
        let name = mirror.strip_prefix(before).and_then(|name| name.strip_suffix(after));
        name.unwrap_or(mirror)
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
        let origin = topic.origin()?;
        self.links.values().find(|link| link.fills(origin))
    }

    pub(super) fn create_mirror(
        &mut self,
        create: &CreateMirror,
    ) -> Result<CommandResult, Rejection> {
        if !self.links.values().any(|link| link.fills(create.origin)) {
            // The link was deleted after the leader had compared the topics.
            return Err(Rejection::Stale);
        }
        self.create_topic(&create.topic)?;
        let topic = self.topics.get_mut(&create.topic.id).expect("the topic was just created");
        topic.role = TopicRole { version: 1, state: Some(RoleState::Mirror(create.origin)) };
        topic.origin_settings.clone_from(&create.topic.settings);
        topic.additions.clone_from(&create.additions);
        self.continue_groups(create.topic.id);
        self.groups.start_mirror(create.topic.id, &create.topic.name);
        Ok(0)
    }

    /// Adopts what has changed in the copied topic, except for the durability, which is fixed, and
    /// for the values that an operator has chosen for the mirror.
    pub(super) fn alter_mirror(&mut self, alter: &AlterMirror) -> Result<CommandResult, Rejection> {
        // Logs of level 3 must lead to the same state as at their time.
        let keeps_own = self.level >= Level::SECOND;
        let topic = self.topics.get_mut(&alter.id).ok_or_else(|| unknown(alter.id))?;
        let Some(RoleState::Mirror(origin)) = &mut topic.role.state else {
            return Err(Rejection::Stale);
        };
        let before = std::mem::replace(&mut origin.config, alter.config);
        // An entry among the texts marks a field as chosen.
        let is_own =
            |name: &str, differs| keeps_own && (differs || topic.settings.contains_key(name));
        topic.config.adopt_changes(before, alter.config, is_own);
        let before = std::mem::replace(&mut topic.origin_settings, alter.settings.clone());
        let names = BTreeSet::from_iter(before.keys().chain(alter.settings.keys()));
        for name in names.into_iter().filter(|name| before.get(*name) != alter.settings.get(*name))
        {
            if keeps_own
                && topic.settings.get(name).is_some_and(|own| Some(own) != before.get(name))
            {
                continue;
            }
            match alter.settings.get(name) {
                Some(value) => topic.settings.insert(name.clone(), value.clone()),
                None => topic.settings.remove(name),
            };
        }
        topic.role.copy_from(alter.origin_id);
        Ok(0)
    }

    pub(crate) fn set_link(&mut self, set: &SetLink) -> Result<CommandResult, Rejection> {
        self.check_link(&set.link, set.previous.as_ref())?;
        self.links.insert(set.link.name.clone(), set.link.clone());
        Ok(0)
    }

    /// Checks that a link can be stored, as a new one or in place of `previous`.
    pub fn check_link(&self, link: &Link, previous: Option<&Link>) -> Result<(), Rejection> {
        if self.pair.peer.is_some() {
            let text = "a cluster with a standby cannot have links; create the link in a third \
                        cluster, or run `quipu standby detach`";
            return Err(Rejection::Precondition(text.to_owned()));
        }
        for other in self.links.values() {
            if previous.is_some() && other.name == link.name {
                // The command changes this link.
                continue;
            }
            // A topic can have two mirrors: one with its name, and one with another name.
            if other.cluster == link.cluster && other.rename.is_empty() == link.rename.is_empty() {
                return Err(Rejection::LinkExists(other.name.clone()));
            }
        }
        match (self.links.get(&link.name), previous) {
            (Some(_), None) => return Err(Rejection::LinkExists(link.name.clone())),
            (None, Some(_)) => return Err(Rejection::UnknownLink(link.name.clone())),
            (None, None) if self.links.len() >= LINKS_MAX => {
                return Err(Rejection::limit(LINKS_MAX, "links"));
            }
            // Otherwise, the caller would undo a change that another one has just made.
            (Some(known), Some(previous)) if known != previous => return Err(Rejection::Stale),
            _ => {}
        }
        if link.topics.is_empty()
            || link.topics.len().max(link.excluded_topics.len()) > LINK_TOPICS_MAX
        {
            let text = format!("a link must have 1 to {LINK_TOPICS_MAX} topics or patterns");
            return Err(Rejection::Invalid(text));
        }
        Ok(())
    }

    pub(super) fn remove_link(&mut self, remove: &RemoveLink) -> Result<CommandResult, Rejection> {
        let RemoveLink { name, skips } = remove;
        let link = self.links.get(name).ok_or_else(|| Rejection::UnknownLink(name.clone()))?;
        let mirrors = self.topics().filter(|topic| self.link_of(topic) == Some(link));
        let mirrors: Vec<_> = mirrors.map(|topic| topic.id).collect();
        if !mirrors.is_empty() && *skips == 0 {
            return Err(Rejection::Precondition(advice!(
                "link {name} still has mirror topics; `quipu link delete {name} --detach` turns \
                 them into ordinary topics, and `quipu link alter {name} --pause` only stops \
                 copying",
                name
            )));
        }
        let link = self.links.remove(name).expect("the link was just found");
        self.forget_former_mirrors(&link);
        for id in mirrors {
            self.topics.get_mut(&id).expect("the topic was just found").role.change(None);
            self.add_skips(id, None, *skips);
        }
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
}
