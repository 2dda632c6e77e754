//! Events of a group consumer: records, gaps and changes of its assignments.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use super::Shared;
use crate::{Error, Event, Gap, LostReason, Record};

/// A partition of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicPartition {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.partition)
    }
}

/// An assigned partition with its start offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assigned {
    /// The topic.
    pub topic: Arc<str>,
    /// The id of the topic.
    pub topic_id: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The generation of the assignment.
    pub generation: u64,
    /// The offset of the first record that the member receives, unless it chooses another one.
    pub next_offset: u64,
    /// The metadata that was committed with the offset.
    pub metadata: String,
    /// The first offset that can be read.
    pub log_start_offset: u64,
    /// The first offset that is not committed in the log.
    pub high_watermark: u64,
}

impl Assigned {
    /// Returns the topic and the index of the partition.
    pub fn name(&self) -> TopicPartition {
        TopicPartition { topic: self.topic.clone(), partition: self.partition }
    }
}

/// Partitions that move to other members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revoked {
    /// The partitions. The consumer returns no more of their records.
    pub partitions: Vec<TopicPartition>,
    /// The time by which the application has to commit its offsets.
    pub deadline: Instant,
}

/// Partitions that are no longer assigned to the member. Their new owners receive the uncommitted
/// records again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lost {
    /// The partitions.
    pub partitions: Vec<TopicPartition>,
    /// The reason.
    pub reason: LostReason,
}

/// An event of a [`GroupConsumer`](super::GroupConsumer).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupEvent {
    /// A record.
    Record(Record),
    /// Records were removed by retention or a deletion before the group read them.
    Gap(Gap),
    /// Partitions are assigned to the member. Until the application requests the next event, it can
    /// choose their offsets with [`GroupConsumer::start_at`](super::GroupConsumer::start_at).
    Assigned(Vec<Assigned>),
    /// Partitions move to other members. The member releases them after the application requests
    /// the next event and all commits before it have an outcome.
    Revoked(Revoked),
    /// Partitions are no longer assigned to the member.
    Lost(Lost),
}

/// The argument of the callback that
/// [`GroupConsumer::on_rebalance`](super::GroupConsumer::on_rebalance) sets.
#[derive(Debug)]
pub enum Rebalance<'a> {
    /// Partitions are assigned to the member. The callback can change [`Assigned::next_offset`],
    /// for example to the offset that it has stored in a database.
    Assigned(&'a mut [Assigned]),
    /// Partitions move to other members as soon as the callback returns.
    Revoked(RevokedPartitions<'a>),
    /// Partitions are no longer assigned to the member.
    Lost(&'a Lost),
}

/// Partitions that move to other members. The callback can still commit their offsets.
#[derive(Debug)]
pub struct RevokedPartitions<'a> {
    pub(super) revoked: &'a Revoked,
    pub(super) shared: &'a Shared,
}

impl RevokedPartitions<'_> {
    /// Returns the partitions.
    pub fn partitions(&self) -> &[TopicPartition] {
        &self.revoked.partitions
    }

    /// Returns the time by which the callback has to return.
    pub fn deadline(&self) -> Instant {
        self.revoked.deadline
    }

    /// Commits an offset before the partition moves. `next_offset` is the offset of the last
    /// processed record plus one.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if the partition is not assigned to the member,
    /// [`Error::InvalidRequest`] if the offset is above the last returned record.
    pub fn commit(
        &self,
        at: &TopicPartition,
        next_offset: u64,
        metadata: &str,
    ) -> Result<(), Error> {
        let request = super::commits::CommitRequest::new(next_offset, metadata.to_owned());
        self.shared.commit(at, request, None)
    }
}

impl From<Event> for GroupEvent {
    fn from(event: Event) -> Self {
        match event {
            Event::Record(record) => Self::Record(record),
            Event::Gap(gap) => Self::Gap(gap),
        }
    }
}
