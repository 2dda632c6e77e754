//! Keeps a recreated topic from reusing offsets that the members of a group may still have.
//!
//! A sink stores its offsets in its own database, and a Kafka client keeps them in memory. Neither
//! knows the id of the topic. If a new topic of the same name began at offset 0, they would skip
//! its first records without an error. So that topic begins after a skip, as a restored one does.

use std::sync::Arc;

use prost::Message;
use quipu_protocol::types::Level;

use super::command::{CreateTopic, Topic};
use super::error::Rejection;
use super::state::{CommandResult, State};
use crate::group::Mode;
use crate::group::subscription::reads_name;

/// Maximum number of names. A group with a pattern can read any number of topics over time.
const NAMES_MAX: usize = 10_000;

/// Sets or removes an entry of [`Checkpoint::used_names`](super::command::Checkpoint::used_names).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UsedName {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint64, optional, tag = "2")]
    pub skips: Option<u64>,
}

impl State {
    /// Remembers the name of a deleted topic if a group that has read it remains.
    pub(super) fn note_used_name(&mut self, topic: &Topic) {
        if self.level < Level::SECOND {
            return;
        }
        let own = topic.partitions.iter().filter_map(|it| it.skips).map(|due| due.total).max();
        let skips = own.max(self.used_names.get(&topic.name).copied()).unwrap_or(0);
        self.set_used_name(&topic.name, self.has_ordered_reader(&topic.name).then_some(skips));
    }

    /// Creates a topic. Lets it skip the offsets of a deleted one with its name, if necessary.
    pub(super) fn create_topic_after_earlier(
        &mut self,
        create: &CreateTopic,
    ) -> Result<CommandResult, Rejection> {
        self.create_topic(create)?;
        let earlier = self.used_names.get(&create.name);
        let skips = earlier.filter(|_| self.has_ordered_reader(&create.name)).map(|it| it + 1);
        // The entry stays, because a standby learns the skips of the new topic only later.
        self.set_used_name(&create.name, skips);
        self.add_skips(create.id, None, skips.unwrap_or(0));
        Ok(0)
    }

    pub(super) fn set_used_name(&mut self, name: &str, skips: Option<u64>) {
        if self.used_names.get(name).copied() == skips {
            return;
        }
        let names = Arc::make_mut(&mut self.used_names);
        names.remove(name);
        if let Some(skips) = skips {
            if names.len() >= NAMES_MAX {
                names.pop_first();
            }
            names.insert(name.to_owned(), skips);
        }
    }

    /// The workers of a queue keep no offsets, and a link knows the id of the topic.
    fn has_ordered_reader(&self, topic: &str) -> bool {
        let mut groups = self.groups.iter();
        groups.any(|it| matches!(it.mode(), Mode::Ordered | Mode::Classic) && reads_name(it, topic))
    }
}
