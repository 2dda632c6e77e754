//! The partitions of a client: the ones that it has, gets and gives back. Knows neither the network
//! nor the clock.
//!
//! | the client has the partition | its assignment | result |
//! |---|---|---|
//! | yes | unchanged | the client keeps it |
//! | yes | revoked, or of another generation | the client must give it back |
//! | no | revoked | the next member can have it |
//! | no | not revoked | the client gets it, as soon as the log rejects the former owner |
//!
//! An assignment has another generation after a reset of offsets. So the client gives the partition
//! back, gets it again, and begins at the new offset.
//!
//! # Invariants
//! * A member that starts a new session gives back each partition whose offset may have been reset,
//!   because its next commit would undo the reset.

use std::collections::{BTreeMap, BTreeSet};

use quipu_engine::cluster::command::Id;
use quipu_engine::group::{Assignment, ReleasedPartition};

/// A topic and the number of a partition.
pub(super) type PartitionId = (Id, u32);
/// Partitions, each with the generation of its assignment.
pub(in crate::group) type Generations = BTreeMap<PartitionId, u64>;

/// The partitions that a client may have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Held {
    /// The generations are those in which the client got the partitions.
    given: Generations,
    /// The partitions in the last response. `None` if another coordinator has sent it.
    told: Option<BTreeSet<PartitionId>>,
}

/// The difference between the partitions of a client and its assignments.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) kept: BTreeSet<PartitionId>,
    /// The partitions that the client gets after their logs reject the former owners.
    pub(super) new: Generations,
    /// The partitions that the next members can have.
    pub(super) released: Vec<ReleasedPartition>,
    /// True if the client has partitions that it must give back.
    pub(super) is_revoking: bool,
}

impl Held {
    pub(super) fn given(&self) -> &Generations {
        &self.given
    }

    /// Forgets the partitions that the client does not have. `owned` are those that it has named.
    /// It does not know the ones in a response that is still on its way.
    pub(super) fn confirm(&mut self, owned: &BTreeSet<PartitionId>) {
        let is_told = |id: &PartitionId| self.told.as_ref().is_some_and(|told| told.contains(id));
        self.given.retain(|id, _| owned.contains(id) || is_told(id));
    }

    /// Compares the partitions with the assignments of the client. `reads` returns true for the
    /// topics that it reads.
    pub(super) fn compare<'a>(
        &self,
        assignments: impl Iterator<Item = &'a Assignment>,
        reads: impl Fn(Id) -> bool,
    ) -> Difference {
        let mut difference = Difference::default();
        for assignment in assignments {
            let id = assignment.partition_id();
            let (topic, partition) = id;
            let generation = assignment.generation;
            // The assignment can be older than the subscription.
            let is_revoked = assignment.is_revoked() || !reads(topic);
            match self.given.get(&id) {
                Some(given) if *given == generation && !is_revoked => {
                    difference.kept.insert(id);
                }
                Some(_) => difference.is_revoking = true,
                None if is_revoked => {
                    difference.released.push(ReleasedPartition { topic, partition, generation });
                }
                None => {
                    difference.new.insert(id, generation);
                }
            }
        }
        difference
    }

    /// Notes the partitions in the next response: those that the client keeps, and new ones.
    /// Returns all of them if they have changed since the last response, or if the client requests
    /// them.
    pub(super) fn tell(
        &mut self,
        kept: BTreeSet<PartitionId>,
        new: Generations,
        is_requested: bool,
    ) -> Option<&BTreeSet<PartitionId>> {
        let mut told = kept;
        told.extend(new.keys());
        self.given.extend(new);
        let is_changed = self.told.as_ref() != Some(&told);
        let told = self.told.insert(told);
        if is_changed || is_requested { Some(&*told) } else { None }
    }
}

/// A client that continues with a new session.
#[derive(Debug)]
pub(super) struct Returning<'a> {
    /// The partitions that the client has named. It names them only if they have changed.
    pub(super) owned: Option<&'a BTreeSet<PartitionId>>,
    /// The partitions that this coordinator has given to the client. `None` if it was another one.
    pub(super) former: Option<&'a Held>,
    /// The assignments that the member had before its new session.
    pub(super) assigned: Generations,
}

impl Returning<'_> {
    /// Returns true if the client can have a partition.
    pub(super) fn may_have(&self, id: &PartitionId) -> bool {
        match (self.owned, self.former) {
            (Some(owned), _) => owned.contains(id),
            (None, Some(former)) => former.given.contains_key(id),
            (None, None) => true,
        }
    }

    /// Returns the partitions of the client. `assigned` are the new assignments of those that it
    /// may have. `logged` has the generations that the fences of the new ones found in the logs.
    ///
    /// The client keeps a partition if the log had the generation in which the client got it.
    /// Otherwise the offset was reset, or may have been. The client does not know that, so it has
    /// to give the partition back.
    ///
    /// Returns `None` if the client must join again, because it is unknown which partitions it has.
    pub(super) fn resume(&self, assigned: Generations, logged: &Generations) -> Option<Held> {
        let mut given = assigned;
        for (id, generation) in &mut given {
            // The generation in which the client got the partition.
            let known = match self.former {
                Some(former) => former.given.get(id),
                None => self.assigned.get(id),
            };
            if known.is_some() && logged.get(id) == known {
                // The offset was not reset, so the client keeps the partition.
                continue;
            }
            if self.owned.is_none() && self.former.is_none() {
                // This coordinator cannot know whether the client has the partition.
                return None;
            }
            // With the old generation, `Held::compare` makes the client give the partition back.
            *generation = known.copied().unwrap_or(0);
        }
        Some(Held { given, told: self.former.and_then(|former| former.told.clone()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: Id = Id { high: 7, low: 1 << 32 };
    const OTHER: Id = Id { high: 0, low: 2 };
    /// The partition of the tests.
    const ID: PartitionId = (TOPIC, 0);

    fn held(generation: Option<u64>) -> Held {
        Held { given: generation.map(|given| (ID, given)).into_iter().collect(), told: None }
    }

    #[test]
    fn a_client_gets_and_gives_back_what_differs_from_its_assignments() {
        let kept = || Difference { kept: [ID].into(), ..Difference::default() };
        let new = || Difference { new: [(ID, 5)].into(), ..Difference::default() };
        let revoking = || Difference { is_revoking: true, ..Difference::default() };
        let released = || {
            let released = ReleasedPartition { topic: TOPIC, partition: 0, generation: 5 };
            Difference { released: vec![released], ..Difference::default() }
        };
        // The generation in which the client got the partition, the next member of the assignment
        // of generation 5, true if the client reads the topic, and the result.
        let cases = [
            (Some(5), None, true, kept()),
            (Some(5), Some(OTHER), true, revoking()),
            (Some(5), None, false, revoking()),
            (Some(4), None, true, revoking()),
            (None, None, true, new()),
            (None, Some(OTHER), true, released()),
            (None, None, false, released()),
        ];
        for (given, next, reads, expected) in cases {
            let assigned =
                Assignment { topic: TOPIC, generation: 5, next, ..Assignment::default() };
            let difference = held(given).compare([assigned].iter(), |_| reads);
            assert_eq!(difference, expected, "{given:?} {next:?} {reads}");
        }
    }

    #[test]
    fn a_partition_in_a_response_that_may_be_on_its_way_is_not_given_to_others() {
        let mut held = Held::default();
        assert_eq!(held.tell(BTreeSet::new(), [(ID, 5)].into(), false), Some(&[ID].into()));
        held.confirm(&BTreeSet::new());
        assert_eq!(held.given(), &[(ID, 5)].into());
        assert_eq!(held.tell([ID].into(), Generations::new(), false), None);
        assert_eq!(held.tell([ID].into(), Generations::new(), true), Some(&[ID].into()));
        assert_eq!(held.tell(BTreeSet::new(), Generations::new(), false), Some(&BTreeSet::new()));
        held.confirm(&BTreeSet::new());
        assert_eq!(held.given(), &Generations::new());
    }

    /// Otherwise the client would continue at its old position, and undo a reset of offsets.
    #[test]
    fn a_client_that_continues_keeps_partitions_whose_offsets_were_not_reset() {
        const KEEPS: Option<u64> = Some(9);
        const GIVES_BACK: Option<u64> = Some(5);
        const JOINS_AGAIN: Option<u64> = None;
        let owned = &BTreeSet::from([ID]);
        let former = &held(Some(5));
        // The partitions that the client has named, those that this coordinator has given to it,
        // the generation in the log before the one of the new session, which is 9, and the result.
        let cases = [
            (None, Some(former), Some(5), KEEPS),
            (None, None, Some(5), KEEPS),
            (Some(owned), None, Some(5), KEEPS),
            (None, Some(former), Some(7), GIVES_BACK),
            (Some(owned), None, Some(7), GIVES_BACK),
            (None, None, Some(7), JOINS_AGAIN),
            // The log does not answer.
            (None, Some(former), None, GIVES_BACK),
            (None, None, None, JOINS_AGAIN),
            // The fence was sent twice, because its first response was lost.
            (None, Some(former), Some(9), GIVES_BACK),
        ];
        for (owned, former, logged, expected) in cases {
            let returning = Returning { owned, former, assigned: [(ID, 5)].into() };
            assert!(returning.may_have(&ID));
            let logged = logged.map(|logged| (ID, logged)).into_iter().collect();
            let resumed = returning.resume([(ID, 9)].into(), &logged);
            let generation = resumed.map(|resumed| resumed.given[&ID]);
            assert_eq!(generation, expected, "{owned:?} {former:?} {logged:?}");
        }
        let named = Some(&BTreeSet::new());
        let returning =
            Returning { owned: named, former: Some(former), assigned: [(ID, 5)].into() };
        assert!(!returning.may_have(&ID));
    }
}
