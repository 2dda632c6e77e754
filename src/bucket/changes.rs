//! The changes of the metadata between two tails.
//!
//! A checkpoint every 30 seconds is not enough. Suppose that an operator deletes a queue by
//! mistake, and restores the moment before. The earlier checkpoint can lack the queue's last
//! settings, and the later one repeats the mistake. So tails also have the entries of the metadata
//! log, and a restore replays them up to its time.
//!
//! Links have the tokens of other clusters. These tokens stay out of the bucket.

use bytes::Bytes;
use prost::Message;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Checkpoint, Command, CommandKind, DeleteMirror, Topic};
use quipu_engine::migration;
use quipu_engine::partition::archive::{CLOCK_JUMP_MS, seal};
use quipu_engine::storage::{Entry, Kind};

/// Consecutive entries of the metadata log.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Changes {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Change>,
}

#[derive(Clone, PartialEq, Message)]
struct Change {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
    /// An encoded [`Command`]. Missing for the entries that Raft writes for itself.
    #[prost(bytes = "bytes", optional, tag = "3")]
    command: Option<Bytes>,
}

/// Applies changes to a checkpoint, up to a time.
#[derive(Debug)]
pub(super) struct MetadataReplay {
    pub(super) state: State,
    /// The metadata was `state` at this time or later.
    pub(super) known_ms: i64,
    time_ms: i64,
    /// True if the replay has stopped at a change whose time is from a clock that was ahead.
    is_at_wrong_time: bool,
}

impl Changes {
    /// Returns the time at which a client began to delete a topic, if that is among the changes.
    pub(super) fn deletion_of(&self, topic: &Topic) -> Option<i64> {
        let commands = self.entries.iter().filter_map(|change| change.command.clone());
        commands.filter_map(|command| Command::decode(command).ok()?.kind).find_map(|kind| {
            match kind {
                CommandKind::DeleteTopic(delete)
                | CommandKind::DeleteMirror(DeleteMirror { delete, .. })
                    if delete.id == topic.id =>
                {
                    delete.began_ms
                }
                CommandKind::DeleteGroup(delete) if Some(delete.id) == topic.owner => {
                    delete.began_ms
                }
                _ => None,
            }
        })
    }

    /// Converts entries of the metadata log to their form in a tail, without the credentials of
    /// links. This node must have applied the entries.
    pub(super) fn of(entries: &[Entry]) -> Self {
        let mut changes = Self::default();
        for Entry { header, payload } in entries {
            let command = (header.kind == Kind::Control).then(|| without_link_access(payload));
            changes.entries.push(Change {
                index: header.index,
                time_ms: header.append_time_ms,
                command,
            });
        }
        changes
    }
}

impl MetadataReplay {
    /// Begins with the metadata of the time `known_ms`.
    pub(super) fn new(state: State, known_ms: i64, time_ms: i64) -> Self {
        Self { state, known_ms, time_ms, is_at_wrong_time: false }
    }

    /// Returns true if the state is the metadata at the wanted time.
    pub(super) fn is_complete(&self) -> bool {
        self.known_ms >= self.time_ms
    }

    /// Applies the changes that continue the state, from a tail with the time `tail_ms`. The
    /// changes of several tails can overlap.
    pub(super) fn apply(&mut self, changes: &Changes, tail_ms: i64) {
        for change in &changes.entries {
            if change.index != self.state.applied_index() + 1 {
                continue;
            }
            if change.time_ms > self.time_ms {
                // DURABILITY: a change cannot be later than its upload. If it appears to be, then
                // this change and the following ones may in fact precede the wanted time.
                self.is_at_wrong_time |= change.time_ms > tail_ms + CLOCK_JUMP_MS;
                if !self.is_at_wrong_time {
                    self.known_ms = self.time_ms;
                }
                return;
            }
            if change.time_ms < self.known_ms - CLOCK_JUMP_MS {
                // The clocks have jumped back, so the change may be later than the wanted time.
                return;
            }
            match &change.command {
                None => self.state.skip(change.index),
                // A command that the cluster has rejected is rejected here, too. One that this
                // version cannot apply ends the replay, which then stays incomplete.
                Some(command) => {
                    drop(self.state.apply_payload(change.index, change.time_ms, command));
                }
            }
        }
    }

    /// Notes that the metadata had reached the entry `applied_index` at `time_ms`.
    pub(super) fn confirm(&mut self, applied_index: u64, time_ms: i64) {
        if applied_index <= self.state.applied_index() {
            self.known_ms = self.known_ms.max(time_ms);
        }
    }
}

/// Returns a command without the token for another cluster, which must stay out of the bucket.
fn without_link_access(payload: &Bytes) -> Bytes {
    match Command::from_payload(payload) {
        Ok(Command { kind: Some(CommandKind::SetLink(mut set)) }) => {
            for link in std::iter::once(&mut set.link).chain(&mut set.previous) {
                link.access = None;
            }
            Command::from(CommandKind::SetLink(set)).to_payload()
        }
        Ok(_) => payload.clone(),
        Err(_) => migration::without_link_access(payload).into(),
    }
}

/// Encodes the metadata for a tail.
pub(super) fn encode_checkpoint(state: &State) -> Bytes {
    let mut checkpoint = Checkpoint::decode(state.checkpoint()).expect("the state has encoded it");
    for link in &mut checkpoint.links {
        link.access = None;
    }
    seal(&checkpoint)
}

#[cfg(test)]
mod tests {
    use quipu_engine::cluster::command::{Link, LinkAccess, SetLink};

    use super::*;

    fn changes(entries: &[(u64, i64)]) -> Changes {
        let change = |&(index, time_ms)| Change { index, time_ms, command: None };
        Changes { entries: entries.iter().map(change).collect() }
    }

    #[test]
    fn a_replay_ends_before_the_first_later_change() {
        let mut replay = MetadataReplay::new(State::starting_after(4), 100, 120);
        replay.apply(&changes(&[(4, 90), (5, 110), (6, 120)]), 120);
        assert!(!replay.is_complete(), "the next change can have the same time");
        replay.apply(&changes(&[(6, 120), (7, 121), (8, 122)]), 130);
        assert!(replay.is_complete());
        assert_eq!(replay.state.applied_index(), 6);
    }

    #[test]
    fn a_replay_does_not_pass_a_missing_change() {
        let mut replay = MetadataReplay::new(State::starting_after(4), 100, 120);
        replay.apply(&changes(&[(6, 110), (7, 130)]), 140);
        replay.confirm(7, 140);
        assert_eq!((replay.state.applied_index(), replay.known_ms), (4, 100));
    }

    #[test]
    fn a_change_from_a_clock_that_was_ahead_does_not_complete_a_replay() {
        let mut replay = MetadataReplay::new(State::starting_after(4), 100, 120);
        // The last tail repeats the changes so late that their times look credible.
        for tail_ms in [130, 2 * CLOCK_JUMP_MS] {
            replay.apply(&changes(&[(5, 2 * CLOCK_JUMP_MS), (6, 110)]), tail_ms);
            replay.confirm(6, tail_ms);
            assert!(!replay.is_complete(), "the replay lacks change 6");
        }
    }

    #[test]
    fn the_token_of_a_link_stays_out_of_the_bucket() {
        let access = Some(LinkAccess { ca: String::new(), token: "secret".to_owned() });
        let link = Link { access, ..Link::default() };
        let set = SetLink { link: link.clone(), previous: Some(link) };
        let payload = Command::from(CommandKind::SetLink(set)).to_payload();
        let encoded = Changes::of(&[Entry::new(Kind::Control, 1, 1, payload, 0)]).encode_to_vec();
        assert!(!String::from_utf8_lossy(&encoded).contains("secret"));
    }
}
