//! Converts the commands and checkpoints of partitions.
//!
//! They differ from today's in flags that selected the rules of a command. Every build from level 1
//! on sets these flags, which select today's rules, so the conversion only removes them. A log can
//! also contain still earlier commands without the flags. [`Replay`] finds those whose result could
//! differ under today's rules.

use std::collections::{BTreeMap, BTreeSet};

use super::Refusal;
use super::fields::Fields;
use crate::partition::{Command, Coordinate, GroupId, Start, State, Step, Write};
use crate::storage::{EntryHeader, Kind};

/// `LeaseRecords.has_current_breaker`, `Start.is_permitted` and `Write.is_permitted`.
const COMMAND_FLAGS: [(&[u32], u32); 3] = [(&[6], 14), (&[14, 1], 6), (&[14, 6], 6)];

/// Returns a command without its flag, or `None` if it has none.
pub(crate) fn partition_command(payload: &[u8]) -> Option<Vec<u8>> {
    let mut command = Fields::parse(payload).ok()?;
    for (path, flag) in COMMAND_FLAGS {
        if command.remove_at(path, flag).ok()? {
            return Some(command.to_vec());
        }
    }
    None
}

/// Returns a checkpoint without the flags of its circuit breakers.
pub(crate) fn partition_checkpoint(data: &[u8]) -> Option<Vec<u8>> {
    fn convert(checkpoint: &mut Fields) -> Result<(), Refusal> {
        // `groups.queue.breaker.is_current`
        checkpoint.remove_at(&[5, 3, 9], 4)?;
        // `mirror.state`
        checkpoint.edit(&[8, 2], &mut convert)
    }
    let mut checkpoint = Fields::parse(data).ok()?;
    convert(&mut checkpoint).ok()?;
    Some(checkpoint.to_vec())
}

/// Replays the log of a partition, and notes where the earlier rules could have decided otherwise.
#[derive(Debug, Default)]
pub(super) struct Replay {
    state: Option<State>,
    /// The user of each transactional id.
    users: BTreeMap<String, String>,
    /// The queues whose breaker has counted by the earlier rule.
    earlier_breakers: BTreeSet<GroupId>,
    /// Those of them whose breaker opens by today's rule. The earlier rule counted fewer failures,
    /// so the other queues behave alike under both.
    pub(super) doubtful_queues: BTreeSet<GroupId>,
}

impl Replay {
    pub(super) fn restore(&mut self, checkpoint: &[u8]) -> Result<(), Refusal> {
        let state = State::from_checkpoint(checkpoint).map_err(|_| Refusal::Unknown)?;
        let ids = state.coordinator.entries().into_iter();
        self.users = ids.map(|id| (id.name, id.user)).collect();
        self.state = Some(state);
        Ok(())
    }

    pub(super) fn apply(&mut self, header: &EntryHeader, payload: &[u8]) -> Result<(), Refusal> {
        if header.kind == Kind::Control {
            self.note_command(payload)?;
        }
        // After damage, which recovery repairs, the replay continues at the next checkpoint.
        let Some(state) = &mut self.state else { return Ok(()) };
        if header.index != state.applied_index() + 1 {
            return Ok(());
        }
        let _applied = state.apply(header, payload);
        if header.kind == Kind::Control && !self.earlier_breakers.is_empty() {
            for position in state.groups().positions() {
                let is_open = position.queue.is_some_and(|queue| queue.is_breaker_open);
                if is_open && self.earlier_breakers.contains(&position.group) {
                    self.doubtful_queues.insert(position.group);
                }
            }
        }
        Ok(())
    }

    fn note_command(&mut self, payload: &[u8]) -> Result<(), Refusal> {
        let command = match Command::decode(payload) {
            Ok(command) => command,
            // Every version rejects this command.
            Err(error) if error.is_deterministic() => return Ok(()),
            Err(_) => return Err(Refusal::Unknown),
        };
        let has_flag = partition_command(payload).is_some();
        match command {
            Command::LeaseRecords(lease) if !has_flag && lease.breaker_failures > 0 => {
                self.earlier_breakers.insert(lease.group);
            }
            Command::Coordinate(Coordinate {
                step:
                    Some(
                        Step::Start(Start { id, user, is_abort: false, .. })
                        | Step::Write(Write { id, user, .. }),
                    ),
                ..
            }) => {
                // Without the flag, an id belonged to its first user.
                let previous = self.users.insert(id.clone(), user.clone());
                if !has_flag && previous.is_some_and(|previous| previous != user) {
                    return Err(Refusal::SharedTransactionalId { id });
                }
            }
            _ => {}
        }
        Ok(())
    }
}
