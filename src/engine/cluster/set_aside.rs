//! The topics that a cluster has set aside, because its primary lacks some of their records.
//!
//! A partition of such a topic has up to three parts:
//!
//! ```text
//!  | shared with the primary | resent | unsent |
//!                            ^        ^
//!            Unsent::shared_end       Unsent::offset
//! ```
//!
//! The crate `link` resends the last part, and deletes the others when the cluster has a copy.

use std::collections::BTreeMap;

use prost::Message;
use quipu_protocol::types::{Level, NAME_BYTES_MAX};

use super::command::{CLEANUP_POLICY, Id, RETIRED, Topic, topic_number};
use super::error::Rejection;
use super::state::{CommandResult, State, unknown};

/// The beginning of the names of topics that are set aside.
pub const SET_ASIDE_PREFIX: &str = "__diverged.";

#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetTopicAside {
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// For each partition that has diverged, the first offset that the primary may lack.
    #[prost(btree_map = "uint32, uint64", tag = "2")]
    pub offsets: BTreeMap<u32, u64>,
    /// True if the primary lacks the whole topic.
    #[prost(bool, tag = "3")]
    pub is_unknown: bool,
    /// True if it lacks the topic because it has deleted it. From level 4.
    #[prost(bool, tag = "4")]
    pub is_deleted: bool,
}

/// The past of a topic that is set aside.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetAside {
    /// The former name, root and owner.
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, required, tag = "2")]
    pub root: Id,
    #[prost(message, optional, tag = "3")]
    pub owner: Option<Id>,
    /// The partitions that have diverged. All records of the others are shared with the primary.
    #[prost(btree_map = "uint32, message", tag = "4")]
    pub diverged: BTreeMap<u32, Unsent>,
    /// True once a new mirror of the topic has caught up. Only nodes of version 0.1 read it: it
    /// proves nothing, because the primary can have lost records in the meantime.
    #[prost(bool, tag = "5")]
    pub is_replaced: bool,
    /// True if the primary has deleted the topic. From level 4.
    #[prost(bool, tag = "6")]
    pub is_deleted: bool,
}

/// The records of a partition that the primary lacks.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Unsent {
    /// The offset of the first one, or `u64::MAX` if none is left.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// The number of records that were resent in this [round](Resending::round).
    #[prost(uint64, tag = "2")]
    pub resent: u64,
    /// Present once the resending has begun. From level 4.
    #[prost(message, optional, tag = "3")]
    pub resending: Option<Resending>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Resending {
    /// See [`Unsent::shared_end`].
    #[prost(uint64, tag = "1")]
    pub shared_end: u64,
    /// Where the primary has stored the last resent record.
    #[prost(message, optional, tag = "2")]
    pub last: Option<ResentRecord>,
    /// The unprocessed records before this offset are resent, even those after [`Unsent::offset`].
    #[prost(uint64, tag = "3")]
    pub unprocessed_end: u64,
    /// Each round sends its batches as another producer.
    #[prost(uint64, tag = "4")]
    pub round: u64,
    /// True if this round resends only unprocessed records.
    #[prost(bool, tag = "5")]
    pub is_unprocessed_only: bool,
    /// True if the primary has lost records that it had received, so the resending began again.
    #[prost(bool, tag = "6")]
    pub is_repeated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ResentRecord {
    /// The [root](Topic::root) of its topic.
    #[prost(message, required, tag = "1")]
    pub root: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(uint64, tag = "3")]
    pub offset: u64,
}

/// Records the progress of resending a partition of a topic that is set aside.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NoteResent {
    #[prost(message, required, tag = "1")]
    pub topic: Id,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The present result of [`SetAside::unsent`].
    #[prost(message, required, tag = "3")]
    pub before: Unsent,
    /// Only version 0.1 omits it, if no record is left.
    #[prost(message, optional, tag = "4")]
    pub after: Option<Unsent>,
}

impl SetAside {
    /// Returns the progress of a partition, also if it has not diverged.
    pub fn unsent(&self, partition: u32) -> Unsent {
        let resending = Some(Resending { shared_end: u64::MAX, ..Resending::default() });
        let all_shared = Unsent { offset: u64::MAX, resent: 0, resending };
        self.diverged.get(&partition).copied().unwrap_or(all_shared)
    }

    /// Returns true if records wait for the operator's decision.
    pub fn has_unsent(&self) -> bool {
        self.diverged.values().any(|unsent| !unsent.is_complete())
    }
}

impl Unsent {
    pub fn is_complete(&self) -> bool {
        self.offset == u64::MAX
    }

    /// Returns the offset before which the primary had all records without any resending.
    pub fn shared_end(&self) -> u64 {
        match self.resending {
            Some(resending) => resending.shared_end,
            // Level 3 cannot store the offset, so it resends only after these records are deleted.
            None if self.resent > 0 || self.is_complete() => 0,
            None => self.offset,
        }
    }

    /// Returns [`Self::resending`], or its value at the beginning.
    pub fn details(&self) -> Resending {
        let begun = Resending { shared_end: self.shared_end(), ..Resending::default() };
        self.resending.unwrap_or(begun)
    }

    /// Returns the same progress in a new round.
    pub fn next_round(&self, is_unprocessed_only: bool) -> Self {
        let details = self.details();
        let resending = Resending { round: details.round + 1, is_unprocessed_only, ..details };
        Self { offset: self.offset, resent: 0, resending: Some(resending) }
    }

    /// Returns the progress after the primary has lost the records from `offset` on.
    pub fn repeat_from(&self, offset: u64) -> Self {
        let round = self.details().round + 1;
        let resending =
            Resending { shared_end: offset, round, is_repeated: true, ..Resending::default() };
        Self { offset, resent: 0, resending: Some(resending) }
    }
}

impl State {
    /// Returns the topics that are set aside, by name.
    pub fn set_aside_topics(&self) -> impl Iterator<Item = (&Topic, &SetAside)> {
        let later = self.topics_from(SET_ASIDE_PREFIX);
        later.map_while(|topic| Some((topic, topic.set_aside.as_ref()?)))
    }

    /// Renames a topic, and ends everything that could delete its records. The next synchronization
    /// copies the primary's topic again.
    pub(super) fn set_aside(&mut self, set: &SetTopicAside) -> Result<(), Rejection> {
        let mut topic = self.topics.remove(&set.id).ok_or_else(|| unknown(set.id))?;
        if set.is_deleted {
            self.note_root_deleted(topic.root);
        }
        let suffix = format!(".{:x}", topic_number(topic.id));
        let kept = NAME_BYTES_MAX - SET_ASIDE_PREFIX.len() - suffix.len();
        let name = format!("{SET_ASIDE_PREFIX}{:.kept$}{suffix}", topic.name);
        let unsent = |(partition, offset): (&u32, &u64)| {
            (*partition, Unsent { offset: *offset, ..Unsent::default() })
        };
        topic.set_aside = Some(SetAside {
            name: std::mem::replace(&mut topic.name, name),
            root: std::mem::replace(&mut topic.root, set.id),
            owner: topic.owner.take(),
            diverged: set.offsets.iter().map(unsent).collect(),
            is_replaced: set.is_unknown,
            is_deleted: set.is_deleted,
        });
        topic.settings.retain(|key, _| key != CLEANUP_POLICY && key != RETIRED);
        // The partitions are opened, so that the records which the primary has can be deleted.
        topic.role.change(None);
        self.topics.insert(topic);
        self.pair.is_incomplete = true;
        Ok(())
    }

    /// Notes that the primary has deleted the topic with this root.
    pub(super) fn note_root_deleted(&mut self, root: Id) {
        if self.level >= Level::SECOND {
            self.change_set_aside(root, |past| past.is_deleted = true);
        }
    }

    /// Changes the past of each topic that had this root before it was set aside.
    pub(super) fn change_set_aside(&mut self, root: Id, change: impl Fn(&mut SetAside)) {
        let found = self.set_aside_topics().filter(|(_, past)| past.root == root);
        for id in found.map(|(topic, _)| topic.id).collect::<Vec<_>>() {
            let topic = self.topics.get_mut(&id).expect("the topic was just found");
            change(topic.set_aside.as_mut().expect("it is set aside"));
        }
    }

    pub(super) fn note_resent(&mut self, note: NoteResent) -> Result<CommandResult, Rejection> {
        let topic = self.topics.get_mut(&note.topic).ok_or_else(|| unknown(note.topic))?;
        let past = topic.set_aside.as_mut().ok_or(Rejection::Stale)?;
        if past.unsent(note.partition) != note.before {
            return Err(Rejection::Stale);
        }
        match note.after {
            Some(after) => past.diverged.insert(note.partition, after),
            None => past.diverged.remove(&note.partition),
        };
        Ok(0)
    }
}
