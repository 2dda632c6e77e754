//! The rules for recoveries and restores from before partitions skipped the offsets of lost
//! records.
//!
//! Such a partition has given these offsets to new records. The metadata was adjusted to that, and
//! a replay without the adjustment would make groups miss the new records.

use quipu_protocol::filter::FILTER_BYTES_MAX;

use super::Refusal;
use super::fields::Fields;
use super::metadata::change_topics;
use crate::cluster::State;
use crate::cluster::command::{Id, RecoverPartition, Topic};
use crate::group::Groups;

const RECOVER_PARTITION: u32 = 19;
const FINISH_RESTORE: u32 = 52;

/// What an earlier command did in addition to today's.
#[derive(Debug)]
pub(super) enum Loss {
    Recovery {
        command: RecoverPartition,
        limits_offsets: bool,
        /// The groups before the command, if it did not restart their members.
        unchanged_groups: Option<Groups>,
    },
    Restore {
        topics: Vec<Id>,
    },
}

impl Loss {
    /// Returns the loss that a command reports, and removes the flags that describe it.
    pub(super) fn take(state: &State, command: &mut Fields) -> Result<Option<Self>, Refusal> {
        if let Some(finish) = command.get(FINISH_RESTORE) {
            // The outcome.
            if !Fields::parse(finish)?.has(5) {
                return Err(Refusal::EarlyRestore);
            }
            let hidden = state.topics().filter(|topic| topic.restore.is_some());
            return Ok(Some(Self::Restore { topics: hidden.map(|topic| topic.id).collect() }));
        }
        let limits_offsets = command.remove_at(&[RECOVER_PARTITION], 7)?;
        let restarts_members = command.remove_at(&[RECOVER_PARTITION], 9)?;
        let Some(recover) = command.get(RECOVER_PARTITION) else { return Ok(None) };
        Ok(Some(Self::Recovery {
            command: Fields::parse(recover)?.finish()?,
            limits_offsets,
            unchanged_groups: (!restarts_members).then(|| state.groups.clone()),
        }))
    }

    /// Adjusts the state after today's state machine has applied the command.
    pub(super) fn complete(self, state: &mut State) {
        match self {
            Self::Restore { topics } => {
                topics.into_iter().for_each(|topic| widen_former_filters(state, topic));
            }
            Self::Recovery { command, limits_offsets, unchanged_groups } => {
                if let Some(groups) = unchanged_groups {
                    state.groups = groups;
                }
                widen_former_filters(state, command.id);
                let is_own = state.topic(command.id).is_some_and(|topic| topic.origin().is_none());
                if limits_offsets && is_own {
                    change_topics(state, |state| limit_offsets(state, &command));
                }
            }
        }
    }
}

/// Lets the former filters of a topic also select what the current one does, because new records
/// can have offsets in their range.
fn widen_former_filters(state: &mut State, topic: Id) {
    let Some(Topic { name, .. }) = state.topic(topic).filter(|topic| !topic.has_skips()).cloned()
    else {
        return;
    };
    for id in group_ids(state) {
        let group = state.groups.group_mut(id).expect("the group was just found");
        let Some(subscription) = group.subscriptions.iter_mut().find(|it| it.topic == name) else {
            continue;
        };
        for former in &mut subscription.former {
            let both = format!("{} OR {}", former.filter, subscription.filter);
            let selects_all = former.filter.is_empty() || subscription.filter.is_empty();
            former.filter =
                if selects_all || both.len() > FILTER_BYTES_MAX { String::new() } else { both };
        }
        group.generation += u64::from(!subscription.former.is_empty());
    }
}

/// Lowers the offsets in the metadata that lie after the end of a recovered partition.
fn limit_offsets(state: &mut State, recover: &RecoverPartition) {
    let limit = |offsets: &mut [u64]| {
        if let Some(offset) = offsets.get_mut(recover.partition as usize) {
            *offset = recover.log_end_offset.min(*offset);
        }
    };
    for id in group_ids(state) {
        let group = state.groups.group_mut(id).expect("the group was just found");
        let starts = group.starts.iter_mut().filter(|start| start.topic == recover.id);
        starts.for_each(|start| limit(&mut start.offsets));
    }
    let topic = state.topics.get_mut(&recover.id).expect("the partition was recovered");
    topic.additions.iter_mut().for_each(|addition| limit(&mut addition.log_ends));
}

fn group_ids(state: &State) -> Vec<Id> {
    state.groups.iter().map(|group| group.id).collect()
}
