//! Carries the progress of groups from a deleted mirror to the next mirror of the same topic.
//!
//! The offsets of groups are in the logs of a topic, and end with it. But a link copies a deleted
//! mirror again, with the same records at the same offsets. So the command that deletes a mirror
//! stores how far each group was, and the next mirror uses that as the group's start.
//!
//! # Invariants
//! * The progress applies only to a mirror of the same [root](super::command::Topic::root), so that
//!   no group skips the records of a topic that the origin has created again.

use std::sync::Arc;

use prost::Message;

use super::command::{DeleteTopic, Id, Link, OriginTopic, Topic};
use super::error::Rejection;
use super::state::{CommandResult, State, unknown};
use crate::group::TopicStartOffsets;
use crate::group::subscription::reads_name;
use crate::partition::Upcoming;

/// Deletes the mirror of a link, and keeps the progress of its groups for the next copy.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteMirror {
    #[prost(message, required, tag = "1")]
    pub delete: DeleteTopic,
    #[prost(message, repeated, tag = "2")]
    pub groups: Vec<FormerProgress>,
}

/// The last deleted mirror of a name. It stays as long as its successor, whose partitions adopt the
/// progress only when they have the records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerMirror {
    #[prost(message, required, tag = "1")]
    origin: OriginTopic,
    #[prost(message, repeated, tag = "2")]
    groups: Vec<FormerProgress>,
}

/// The progress of a group or a queue in a deleted mirror.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerProgress {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    /// For each partition, the group's offset in [`Upcoming::end`], and the records before it that
    /// a queue has not finished.
    #[prost(message, repeated, tag = "2")]
    pub partitions: Vec<Upcoming>,
}

impl State {
    /// Returns the progress that groups had in the predecessor of a mirror.
    pub fn former_progress(&self, mirror: &Topic) -> &[FormerProgress] {
        match (self.former_mirrors.get(&mirror.name), mirror.origin()) {
            (Some(former), Some(origin)) if former.origin.root == origin.root => &former.groups,
            _ => &[],
        }
    }

    pub(super) fn delete_mirror(
        &mut self,
        DeleteMirror { delete, groups }: &DeleteMirror,
    ) -> Result<CommandResult, Rejection> {
        let topic = self.topic(delete.id).ok_or_else(|| unknown(delete.id))?.clone();
        self.delete_unbound_topic(delete.id)?;
        // The link can have been deleted since the caller has read the progress.
        if let Some(origin) = topic.origin() {
            let former = FormerMirror { origin, groups: groups.clone() };
            Arc::make_mut(&mut self.former_mirrors).insert(topic.name, former);
        }
        Ok(0)
    }

    /// Lets each group start a new mirror at its first unfinished record of the former one.
    pub(super) fn continue_groups(&mut self, mirror: Id) {
        let topic = self.topic(mirror).expect("the mirror was just created").clone();
        for FormerProgress { group, partitions } in self.former_progress(&topic).to_vec() {
            // The group can have been deleted, or have left the topic.
            let Ok(group) = self.groups.group_mut(group) else { continue };
            if reads_name(group, &topic.name) {
                let offsets = partitions.iter().map(Upcoming::first_unfinished).collect();
                group.starts.push(TopicStartOffsets { topic: mirror, offsets });
                // Members that rebalanced while the topic was missing may never ask for it again.
                group.generation += 1;
            }
        }
    }

    /// Forgets the predecessor of a deleted mirror, whose own groups may have been reset since.
    pub(super) fn forget_predecessor(&mut self, deleted: &Topic) {
        if deleted.origin().is_some() && self.former_mirrors.contains_key(&deleted.name) {
            Arc::make_mut(&mut self.former_mirrors).remove(&deleted.name);
        }
    }

    pub(super) fn forget_former_mirrors(&mut self, link: &Link) {
        Arc::make_mut(&mut self.former_mirrors).retain(|_, former| !link.fills(former.origin));
    }
}
