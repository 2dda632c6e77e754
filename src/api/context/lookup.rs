//! Finds the topic or partition that a request names.
//!
//! A client can create a topic through one node and use it through another node a moment later.
//! So a node says that a topic does not exist only after it has applied the newest metadata.
//!
//! # Invariants
//! * Reporting a topic as a mirror, or a link as unknown, also requires the latest metadata.
//!   Otherwise, a client would give up although another node could serve it.

use std::sync::Arc;

use quipu_engine::cluster::command::{Id, SET_ASIDE_PREFIX, Topic, TopicConfig, topic_of};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::Group;
use quipu_engine::partition::Handle;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::LogId;
use uuid::Uuid;

use crate::{Context, Error, Freshness, convert};

/// A topic, and the metadata in which it was found.
#[derive(Debug, Clone)]
pub struct TopicRef {
    state: Arc<State>,
    id: Id,
}

impl TopicRef {
    pub fn topic(&self) -> &Topic {
        self.state.topic(self.id).expect("it was found in this state")
    }

    /// Returns the id by which clients know the topic: its [root](Topic::root).
    pub fn id(&self) -> Uuid {
        self.topic().root.uuid()
    }
}

/// A partition of a topic.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PartitionRef {
    /// The id by which clients know the topic: its [root](Topic::root).
    pub topic_id: Uuid,
    /// The partition's number.
    pub partition: u32,
    /// The partition's log.
    pub log: LogId,
    /// The topic's configuration.
    pub config: TopicConfig,
    /// False if another cluster accepts the records: see [`Context::read_only_error`].
    pub accepts_records: bool,
    /// True if the topic is compacted by key.
    pub needs_keys: bool,
}

impl PartitionRef {
    /// Returns the id of the topic in the metadata of this cluster.
    pub fn topic(&self) -> Id {
        topic_of(self.log).expect("a partition has a topic").0
    }
}

impl Context {
    /// Finds a topic by name, and by id if one is given. Follows the newest metadata if necessary.
    ///
    /// # Errors
    /// [`Error::InvalidName`], [`Error::UnknownTopic`], [`Error::UnknownTopicId`], or those of
    /// [`Self::find_newest`].
    pub(crate) async fn lookup(&self, topic: &str, topic_id: &str) -> Result<TopicRef, Error> {
        self.find_or_follow(|| self.find(topic, topic_id)).await
    }

    /// Like [`Self::lookup`], but also finds internal topics. For calls that neither read nor
    /// change records.
    ///
    /// # Errors
    /// As [`Self::lookup`].
    pub(crate) async fn lookup_any(&self, topic: &str, topic_id: &str) -> Result<TopicRef, Error> {
        self.find_or_follow(|| self.find_any(topic, topic_id)).await
    }

    /// Like [`Self::target`], but also finds the partitions of internal topics. For calls that
    /// manage replicas.
    ///
    /// # Errors
    /// As [`Self::target`].
    pub(crate) async fn any_target(
        &self,
        topic: &str,
        partition: u32,
    ) -> Result<PartitionRef, Error> {
        self.find_or_follow(|| self.partition_of(&self.find_any(topic, "")?, partition)).await
    }

    /// Runs `find`. If something is missing, runs it again on the newest metadata.
    async fn find_or_follow<T>(&self, find: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        match find() {
            Err(error) if is_missing(&error) => self.find_newest(find).await,
            found => found,
        }
    }

    /// Finds a partition. Follows the newest metadata if necessary.
    ///
    /// # Errors
    /// As [`Self::lookup`], and [`Error::UnknownPartition`].
    pub async fn target(
        &self,
        topic: &str,
        topic_id: &str,
        partition: u32,
    ) -> Result<PartitionRef, Error> {
        self.find_or_follow(|| self.find_target(topic, topic_id, partition)).await
    }

    /// Finds a topic in the metadata of this node.
    ///
    /// # Errors
    /// As [`Self::lookup`].
    pub(crate) fn find(&self, topic: &str, topic_id: &str) -> Result<TopicRef, Error> {
        if convert::is_internal(topic) {
            return Err(Error::InvalidName(topic.to_owned()));
        }
        self.find_any(topic, topic_id)
    }

    /// Like `find`, but also finds internal topics. An empty `topic_id` accepts any topic with the
    /// name. Another id fails, so that a client notices a topic that was deleted and created again.
    fn find_any(&self, topic: &str, topic_id: &str) -> Result<TopicRef, Error> {
        let requested = convert::topic_id(topic_id)?;
        let state = self.node().state();
        let Some(named) = state.topic_named(topic) else {
            // An invalid name gets its own error, because no newer metadata can have such a topic.
            convert::check_name(topic.strip_prefix(SET_ASIDE_PREFIX).unwrap_or(topic))?;
            return Err(Error::UnknownTopic(topic.to_owned()));
        };
        let id = named.id;
        // Clients send the root. Another cluster that copies the logs of the topic sends the id.
        if requested.is_some_and(|requested| ![named.root, id].contains(&requested.into())) {
            return Err(Error::UnknownTopicId(topic_id.to_owned()));
        }
        Ok(TopicRef { state, id })
    }

    /// Finds a partition in the metadata of this node.
    ///
    /// # Errors
    /// As [`Self::target`].
    pub(crate) fn find_target(
        &self,
        topic: &str,
        topic_id: &str,
        partition: u32,
    ) -> Result<PartitionRef, Error> {
        self.partition_of(&self.find(topic, topic_id)?, partition)
    }

    /// Returns a partition of a topic that was found, with the facts that requests need from the
    /// metadata. Fails if the topic has no partition with this number.
    fn partition_of(&self, found: &TopicRef, partition: u32) -> Result<PartitionRef, Error> {
        let found_topic = found.topic();
        let partitions = found_topic.partitions.len();
        if partition as usize >= partitions {
            let topic = found_topic.name.clone();
            return Err(Error::UnknownPartition { topic, partition, partitions });
        }
        let log = found_topic.log_id(partition);
        let config = found_topic.config;
        let accepts_records = found_topic.accepts_records();
        let needs_keys = found_topic.is_compacted();
        let topic_id = found.id();
        Ok(PartitionRef { topic_id, partition, log, config, accepts_records, needs_keys })
    }

    /// Fails with a transient error while a partition still has to skip offsets after a loss.
    ///
    /// DURABILITY: a record would reuse the offset of a lost one, and a consumer that has read lost
    /// records would be told to give up its offset.
    pub(crate) fn check_has_skipped(&self, handle: &Handle) -> Result<(), Error> {
        match self.node().state().due_skips(handle.log()) {
            Some(due) if handle.status().skipped.losses < due.losses => {
                Err(Error::NotReady("the partition has yet to skip the offsets of lost records"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the reason why a topic does not accept records.
    pub(crate) fn read_only_error(&self, topic: &str) -> Error {
        let state = self.node().state();
        let Some(found) = state.topic_named(topic) else {
            return Error::NotReady("the topic has just been deleted");
        };
        if found.set_aside.is_some() {
            let text = format!("{topic} is set aside and read-only; see `quipu standby diverged`");
            return Error::Precondition(text);
        }
        if let Some(link) = state.link_of(found) {
            let addresses = link.servers.join(",");
            return Error::ReadOnlyMirror { topic: topic.to_owned(), addresses };
        }
        match self.check_primary(&state) {
            Err(reason) => reason.into(),
            Ok(()) => {
                Error::NotReady("the partition is changing its role, and accepts no records yet")
            }
        }
    }

    /// Returns the reason why a topic does not accept records. Follows the newest metadata first if
    /// the topic is a mirror, because clients do not retry then, and another node can have
    /// confirmed its detachment already. If this node cannot get the newest metadata, the error
    /// lets the client try another node.
    pub(crate) async fn confirmed_read_only_error(&self, topic: &str) -> Error {
        let is_mirror = matches!(self.read_only_error(topic), Error::ReadOnlyMirror { .. });
        if is_mirror && let Err(error) = self.state(Freshness::Linearizable).await {
            return error;
        }
        self.read_only_error(topic)
    }

    /// Replaces the error `READ_ONLY_MIRROR` of a partition by the result of
    /// [`Self::read_only_error`]. After a takeover, a partition stays a mirror for a moment longer
    /// than its topic, and clients do not retry after that error.
    pub(crate) fn explain_refusal(&self, topic: &str, error: Error) -> Error {
        match error.reason() {
            Some(api::ErrorReason::ReadOnlyMirror) => self.read_only_error(topic),
            _ => error,
        }
    }

    /// Follows the newest metadata, and runs `find` on it.
    ///
    /// # Errors
    /// Those of `find`. [`Error::Starting`] or those of [`Self::state`] if something is missing and
    /// this node cannot follow the newest metadata, which may have it.
    pub(crate) async fn find_newest<T>(
        &self,
        find: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let newest = self.state(Freshness::Linearizable).await;
        match (find(), newest) {
            (Err(error), Err(stale)) if is_missing(&error) => {
                Err(self.local_state().err().unwrap_or(stale))
            }
            (found, _) => found,
        }
    }
}

/// Returns true if something is missing in the metadata of this node. Newer metadata may have it.
pub(crate) fn is_missing(error: &Error) -> bool {
    matches!(
        error,
        Error::UnknownTopic(_)
            | Error::UnknownTopicId(_)
            | Error::UnknownPartition { .. }
            | Error::Metadata(Rejection::UnknownGroup(_) | Rejection::UnknownLink(_))
    )
}

/// Finds a group by name in the newest metadata.
///
/// # Errors
/// [`Error::InvalidName`], [`Rejection::UnknownGroup`], or those of [`Context::find_newest`].
pub(crate) async fn find_group(
    context: &Context,
    name: &str,
) -> Result<(Arc<State>, Arc<Group>), Error> {
    let find = || {
        let state = context.local_state()?;
        if let Some(group) = state.groups().named(name).cloned() {
            return Ok((state, group));
        }
        convert::check_group_name(name)?;
        // The groups of a standby do not run, but they exist.
        context.check_primary(&state)?;
        Err(Rejection::UnknownGroup(name.to_owned()).into())
    };
    context.find_newest(find).await
}

/// Like [`find_group`], for a call that only describes the group, which a standby serves too.
pub(crate) async fn find_described_group(
    context: &Context,
    name: &str,
) -> Result<(Arc<State>, Arc<Group>), Error> {
    let state = context.local_state()?;
    if !state.pair().is_standby() {
        return find_group(context, name).await;
    }
    let group = state.defined_groups().named(name).cloned();
    let group = group.ok_or_else(|| Rejection::UnknownGroup(name.to_owned()))?;
    Ok((state, group))
}
