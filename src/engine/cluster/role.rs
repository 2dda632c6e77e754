//! The role of a topic: whether this cluster accepts its records, or another one does.
//!
//! A topic can exist in several clusters. One of them is its *owner* and accepts the records. Each
//! change of the owner increases the owner epoch. If two clusters own a topic, because an operator
//! has used force, the one with the lower epoch yields as soon as it can reach the other one.
//!
//! [`TopicRole::next`] has all transitions. `docs/internals/walkthrough-move.md` prints them as a
//! table, and a test compares the two.
//!
//! # Invariants
//! * Role versions and owner epochs only increase, so that stale metadata cannot make two clusters
//!   accept records.

use prost::Message;

use super::command::{Id, TopicConfig};
use super::error::Rejection;

/// The role of a topic in this cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TopicRole {
    /// Version of the role of the partitions: see [`crate::partition::Role`]. Their logs follow.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Number of the topic's owners so far, in all clusters.
    #[prost(uint64, tag = "2")]
    pub owner_epoch: u64,
    /// Missing if this cluster owns the topic and accepts its records.
    #[prost(oneof = "RoleState", tags = "3, 4, 5")]
    pub state: Option<RoleState>,
}

/// The role of a topic that accepts no records here.
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub enum RoleState {
    /// Another cluster copies the last records to take over. This one is still the owner.
    #[prost(message, tag = "3")]
    Sealed(Seal),
    /// Another cluster owns the topic. This one copies nothing.
    #[prost(message, tag = "4")]
    Moved(RemoteTopic),
    /// The topic copies one of another cluster.
    #[prost(message, tag = "5")]
    Copy(OriginTopic),
}

/// A topic of another cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RemoteTopic {
    #[prost(message, required, tag = "1")]
    pub cluster: Id,
    /// Id of the topic there.
    #[prost(message, required, tag = "2")]
    pub topic: Id,
}

/// A topic of another cluster that is copied.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct OriginTopic {
    #[prost(message, required, tag = "1")]
    pub remote: RemoteTopic,
    /// Last known configuration there.
    #[prost(message, required, tag = "2")]
    pub config: TopicConfig,
    /// True if the copy has another name. It always stays a copy.
    #[prost(bool, tag = "3")]
    pub is_renamed: bool,
    /// True if this cluster has owned the topic, or a group that reads it. Its clients continue in
    /// the other cluster.
    #[prost(bool, tag = "4")]
    pub was_owned: bool,
}

/// A planned move of a topic to another cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Seal {
    /// Random id of the hand-over. The logs of the partitions contain it.
    #[prost(message, required, tag = "1")]
    pub token: Id,
    /// The topic that takes over.
    #[prost(message, required, tag = "2")]
    pub successor: RemoteTopic,
}

/// An event that changes the role of a topic.
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub enum RoleEvent {
    /// Another cluster wants to take over and needs the last records.
    #[prost(message, tag = "2")]
    Seal(SealAt),
    /// The hand-over with this token has ended without a new owner.
    #[prost(message, tag = "3")]
    Release(Id),
    /// The other cluster has all records and takes over.
    #[prost(message, tag = "4")]
    HandOver(HandOverTo),
    /// Another cluster was found to be a later owner.
    #[prost(message, tag = "5")]
    Yield(YieldTo),
    /// A link copies the topic from its owner.
    #[prost(message, tag = "6")]
    Follow(Follow),
    /// This cluster becomes the owner. The value is the new owner epoch.
    #[prost(uint64, tag = "7")]
    TakeOver(u64),
}

/// See [`RoleEvent::Seal`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SealAt {
    /// Version of the role that the other cluster knows.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(message, required, tag = "2")]
    pub seal: Seal,
}

/// See [`RoleEvent::HandOver`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HandOverTo {
    #[prost(message, required, tag = "1")]
    pub seal: Seal,
    /// Owner epoch of the other cluster.
    #[prost(uint64, tag = "2")]
    pub owner_epoch: u64,
}

/// See [`RoleEvent::Yield`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct YieldTo {
    /// Version of the role for which the owners were compared.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(message, required, tag = "2")]
    pub owner: RemoteTopic,
    #[prost(uint64, tag = "3")]
    pub owner_epoch: u64,
}

/// See [`RoleEvent::Follow`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Follow {
    /// Version of the role for which the owners were compared.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(message, required, tag = "2")]
    pub origin: OriginTopic,
    #[prost(uint64, tag = "3")]
    pub owner_epoch: u64,
}

impl TopicRole {
    /// Returns the role of a new copy.
    pub fn of_copy(origin: OriginTopic, owner_epoch: u64) -> Self {
        Self { version: 1, owner_epoch, state: Some(RoleState::Copy(origin)) }
    }

    /// Returns the role after an event. Repeating an event has no effect.
    ///
    /// # Errors
    /// [`Rejection::Stale`] if the event does not apply to this role, for example because it is
    /// late.
    pub fn next(&self, event: &RoleEvent) -> Result<Self, Rejection> {
        use RoleState::{Copy, Moved, Sealed};
        // The partitions need a new role, too.
        let changed = |owner_epoch, state| Self { version: self.version + 1, owner_epoch, state };
        let epoch = self.owner_epoch;
        Ok(match (self.state, *event) {
            // A late request has an old version.
            (None, RoleEvent::Seal(SealAt { version, seal })) if version == self.version => {
                changed(epoch, Some(Sealed(seal)))
            }
            (Some(Sealed(known)), RoleEvent::Seal(SealAt { seal, .. })) if seal == known => *self,
            (Some(Sealed(seal)), RoleEvent::Release(token)) if token == seal.token => {
                changed(epoch, None)
            }
            // DURABILITY: from here on, this cluster does not accept records again by itself. So
            // the other one can accept them, even if the answer is late.
            (Some(Sealed(known)), RoleEvent::HandOver(HandOverTo { seal, owner_epoch }))
                if seal == known && owner_epoch > epoch =>
            {
                Self { owner_epoch, state: Some(Moved(seal.successor)), ..*self }
            }
            (Some(Moved(owner)), RoleEvent::HandOver(HandOverTo { seal, owner_epoch }))
                if (seal.successor, owner_epoch) == (owner, epoch) =>
            {
                *self
            }
            (None, RoleEvent::Yield(YieldTo { version, owner, owner_epoch }))
                if version == self.version && owner_epoch >= epoch =>
            {
                changed(owner_epoch, Some(Moved(owner)))
            }
            // The partitions are sealed already.
            (
                Some(Sealed(_) | Moved(_)),
                RoleEvent::Yield(YieldTo { version, owner, owner_epoch }),
            ) if version == self.version && owner_epoch >= epoch => {
                Self { owner_epoch, state: Some(Moved(owner)), ..*self }
            }
            (Some(Copy(known)), RoleEvent::Follow(Follow { version, origin, owner_epoch }))
                if version == self.version && known.remote == origin.remote =>
            {
                Self { owner_epoch: owner_epoch.max(epoch), ..*self }
            }
            (Some(state @ (Moved(_) | Copy(_))), RoleEvent::Follow(follow))
                if follow.version == self.version && follow.owner_epoch >= epoch =>
            {
                let was_owned = !matches!(state, Copy(OriginTopic { was_owned: false, .. }));
                let origin = OriginTopic { was_owned, ..follow.origin };
                changed(follow.owner_epoch, Some(Copy(origin)))
            }
            (
                Some(Moved(_) | Copy(OriginTopic { is_renamed: false, .. })),
                RoleEvent::TakeOver(new),
            ) if new > epoch => changed(new, None),
            _ => return Err(Rejection::Stale),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: u64 = 5;
    const EPOCH: u64 = 3;

    fn remote(cluster: u64) -> RemoteTopic {
        let id = |low| Id { high: 0, low };
        RemoteTopic { cluster: id(cluster), topic: id(9) }
    }

    fn seal() -> Seal {
        Seal { token: Id { high: 0, low: 8 }, successor: remote(1) }
    }

    fn copy(cluster: u64) -> OriginTopic {
        OriginTopic { remote: remote(cluster), ..OriginTopic::default() }
    }

    /// The rows of the table: events that are as late as possible but still valid.
    fn events() -> [(&'static str, RoleEvent); 6] {
        let owner_epoch = EPOCH + 1;
        let seal = seal();
        [
            (
                "another cluster begins to take over",
                RoleEvent::Seal(SealAt { version: VERSION, seal }),
            ),
            ("it does not take over within 8 s", RoleEvent::Release(seal.token)),
            (
                "it has all records and takes over",
                RoleEvent::HandOver(HandOverTo { seal, owner_epoch }),
            ),
            (
                "a later owner is found",
                RoleEvent::Yield(YieldTo { version: VERSION, owner: remote(2), owner_epoch }),
            ),
            (
                "a link copies the owner",
                RoleEvent::Follow(Follow { version: VERSION, origin: copy(2), owner_epoch }),
            ),
            ("this cluster takes over", RoleEvent::TakeOver(owner_epoch)),
        ]
    }

    fn name(state: Option<RoleState>) -> &'static str {
        match state {
            None => "owner",
            Some(RoleState::Sealed(_)) => "sealed",
            Some(RoleState::Moved(_)) => "moved",
            Some(RoleState::Copy(_)) => "copy",
        }
    }

    fn roles() -> [TopicRole; 4] {
        let states =
            [RoleState::Sealed(seal()), RoleState::Moved(remote(1)), RoleState::Copy(copy(1))];
        let [a, b, c] = states.map(Some);
        [None, a, b, c].map(|state| TopicRole { version: VERSION, owner_epoch: EPOCH, state })
    }

    #[test]
    fn the_documentation_has_all_transitions() {
        let docs = include_str!("../../docs/internals/walkthrough-move.md");
        for (event, change) in events() {
            let next = roles().map(|role| match role.next(&change) {
                Ok(next) if next != role => name(next.state),
                _ => "",
            });
            let row = format!("| {event} | {} |", next.join(" | ")).replace("|  |", "| |");
            let row = row.replace("|  |", "| |");
            assert!(
                docs.contains(&row),
                "`docs/internals/walkthrough-move.md` lacks this row of the table:\n{row}"
            );
        }
    }

    #[test]
    fn repeated_and_late_events_change_nothing() {
        for (event, change) in events() {
            for role in roles() {
                let Ok(next) = role.next(&change) else { continue };
                let again = next.next(&change);
                assert!(again.is_err() || again == Ok(next), "{event}: {next:?}");
                assert!(next.owner_epoch >= role.owner_epoch && next.version >= role.version);
            }
        }
    }

    #[test]
    fn a_renamed_copy_never_becomes_the_owner() {
        let origin = OriginTopic { is_renamed: true, ..copy(1) };
        let role = TopicRole::of_copy(origin, EPOCH);
        assert_eq!(role.next(&RoleEvent::TakeOver(EPOCH + 1)), Err(Rejection::Stale));
    }
}
