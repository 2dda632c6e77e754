//! Assigns partitions to the members of a consumer group. No I/O.
//!
//! * Every partition has one member, unless there are none.
//! * The numbers of partitions of two members differ by at most one.
//! * As few partitions as possible move: the members with the most partitions keep one more than
//!   the others, and no member loses a partition unless it has too many.
//! * A partition that moves goes to a member in the rack of a replica if there is one with
//!   capacity. A member with too many partitions first loses those without a replica in its rack.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A member of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member<M> {
    pub id: M,
    /// Rack, or empty.
    pub rack: String,
}

/// A partition to assign.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota<P> {
    pub partition: P,
    /// Racks of its replicas.
    pub racks: Vec<String>,
}

impl<P> Quota<P> {
    fn is_near(&self, rack: &str) -> bool {
        self.racks.iter().any(|near| near == rack)
    }
}

/// Assigns each partition to a member. Keeps current assignments as far as possible.
///
/// Takes O((members + partitions) log members). The result does not depend on the order of the
/// input.
pub fn assign<M: Copy + Ord, P: Copy + Ord>(
    members: &[Member<M>],
    shares: &[Quota<P>],
    owners: &BTreeMap<P, M>,
) -> BTreeMap<P, M> {
    if members.is_empty() {
        return BTreeMap::new();
    }
    let racks: BTreeMap<M, &str> =
        members.iter().map(|member| (member.id, member.rack.as_str())).collect();
    let shares: BTreeMap<P, &Quota<P>> =
        shares.iter().map(|share| (share.partition, share)).collect();
    let mut owned: BTreeMap<M, Vec<P>> = racks.keys().map(|member| (*member, Vec::new())).collect();
    let mut loose = Vec::new();
    for partition in shares.keys() {
        match owners.get(partition).and_then(|owner| owned.get_mut(owner)) {
            Some(owned) => owned.push(*partition),
            None => loose.push(*partition),
        }
    }
    let mut assigned = BTreeMap::new();
    let mut capacity = Capacity::default();
    for (member, quota) in quotas(&owned, shares.len()) {
        let rack = racks[&member];
        let mut owned = owned.remove(&member).unwrap_or_default();
        if owned.len() > quota {
            // A stable sort: of partitions with equal distance, the first ones are kept.
            owned.sort_by_key(|partition| !shares[partition].is_near(rack));
            loose.extend(owned.drain(quota..));
        }
        capacity.add(member, rack, quota - owned.len());
        assigned.extend(owned.into_iter().map(|partition| (partition, member)));
    }
    loose.sort();
    // Partitions that can stay near a replica are assigned first, before others use up that
    // capacity.
    let (near, far): (Vec<P>, Vec<P>) =
        loose.into_iter().partition(|partition| capacity.has_near(shares[partition]));
    for partition in near.into_iter().chain(far) {
        assigned.insert(partition, capacity.take(shares[&partition]));
    }
    assigned
}

/// Returns the target number of partitions of each member. The members with the most partitions get
/// the remainder.
fn quotas<M: Copy + Ord, P>(owned: &BTreeMap<M, Vec<P>>, shares: usize) -> Vec<(M, usize)> {
    let each = shares / owned.len();
    let left_over = shares % owned.len();
    let mut members: Vec<_> =
        owned.iter().map(|(member, owned)| (Reverse(owned.len()), *member)).collect();
    members.sort();
    let quota = |n: usize| each + usize::from(n < left_over);
    members.into_iter().enumerate().map(|(n, (_, member))| (member, quota(n))).collect()
}

/// Members with free capacity, sorted by it: all of them, and by rack.
struct Capacity<'a, M> {
    all: BTreeSet<(Reverse<usize>, M)>,
    by_rack: BTreeMap<&'a str, BTreeSet<(Reverse<usize>, M)>>,
    rack_of: BTreeMap<M, &'a str>,
}

impl<M: Ord> Default for Capacity<'_, M> {
    fn default() -> Self {
        Self { all: BTreeSet::new(), by_rack: BTreeMap::new(), rack_of: BTreeMap::new() }
    }
}

impl<'a, M: Copy + Ord> Capacity<'a, M> {
    fn add(&mut self, member: M, rack: &'a str, capacity: usize) {
        if capacity > 0 {
            self.all.insert((Reverse(capacity), member));
            self.by_rack.entry(rack).or_default().insert((Reverse(capacity), member));
            self.rack_of.insert(member, rack);
        }
    }

    /// Returns the member with the most capacity among those near a partition.
    fn near<P>(&self, share: &Quota<P>) -> Option<(Reverse<usize>, M)> {
        let racks = share.racks.iter().filter_map(|rack| self.by_rack.get(rack.as_str()));
        racks.filter_map(|members| members.first().copied()).min()
    }

    fn has_near<P>(&self, share: &Quota<P>) -> bool {
        self.near(share).is_some()
    }

    /// Assigns a partition to a member with free capacity.
    fn take<P>(&mut self, share: &Quota<P>) -> M {
        let chosen = self.near(share).or_else(|| self.all.first().copied());
        let (Reverse(capacity), member) =
            chosen.expect("the capacity is equal to the number of partitions");
        let rack = self.rack_of[&member];
        self.all.remove(&(Reverse(capacity), member));
        let near = self.by_rack.get_mut(rack).expect("the rack of a member has an entry");
        near.remove(&(Reverse(capacity), member));
        self.add(member, rack, capacity - 1);
        member
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    fn members(racks: &[&str]) -> Vec<Member<usize>> {
        let member = |(id, rack): (usize, &&str)| Member { id, rack: (*rack).to_owned() };
        racks.iter().enumerate().map(member).collect()
    }

    fn shares(racks: &[&[&str]]) -> Vec<Quota<usize>> {
        let share = |(partition, racks): (usize, &&[&str])| Quota {
            partition,
            racks: racks.iter().map(|rack| (*rack).to_owned()).collect(),
        };
        racks.iter().enumerate().map(share).collect()
    }

    fn counts(assigned: &BTreeMap<usize, usize>, members: usize) -> Vec<usize> {
        let mut counts = vec![0; members];
        assigned.values().for_each(|member| counts[*member] += 1);
        counts
    }

    #[test]
    fn without_members_nothing_is_assigned() {
        assert!(assign::<usize, _>(&[], &shares(&[&[]]), &BTreeMap::new()).is_empty());
    }

    #[test]
    fn a_new_member_gets_its_share_and_nothing_else_moves() {
        let before = assign(&members(&["", ""]), &shares(&[&[][..]; 12]), &BTreeMap::new());
        let after = assign(&members(&["", "", ""]), &shares(&[&[][..]; 12]), &before);
        let moved: Vec<_> = after.iter().filter(|(p, m)| before[p] != **m).collect();
        assert_eq!(moved.len(), 4);
        assert!(moved.iter().all(|(_, member)| **member == 2));
    }

    #[test]
    fn partitions_move_to_members_near_a_replica() {
        let shares = shares(&[&["a"], &["b"], &["a"], &["b"]]);
        let near = assign(&members(&["a", "b"]), &shares, &BTreeMap::new());
        assert_eq!(near, BTreeMap::from([(0, 0), (1, 1), (2, 0), (3, 1)]));
        let alone = assign(&members(&["a"]), &shares, &BTreeMap::new());
        assert_eq!(
            assign(&members(&["a", "b"]), &shares, &alone),
            near,
            "the member loses distant partitions"
        );
    }

    /// Members, partitions and current owners.
    type Inputs = (Vec<Member<usize>>, Vec<Quota<usize>>, BTreeMap<usize, usize>);

    fn racks() -> impl Strategy<Value = String> {
        prop_oneof![Just(String::new()), Just("a".to_owned()), Just("b".to_owned())]
    }

    fn inputs() -> impl Strategy<Value = Inputs> {
        let members = vec(racks(), 1..9);
        let shares = vec(vec(racks(), 0..3), 0..30);
        // Some owners and partitions no longer exist.
        let owners = btree_map(0..33usize, 0..11usize, 0..30);
        (members, shares, owners).prop_map(|(members, shares, owners)| {
            let member = |(id, rack)| Member { id, rack };
            let share = |(partition, racks)| Quota { partition, racks };
            let members = members.into_iter().enumerate().map(member).collect();
            (members, shares.into_iter().enumerate().map(share).collect(), owners)
        })
    }

    /// Returns the minimum number of partitions that must move for a balanced assignment.
    fn fewest_moves(members: usize, shares: usize, owners: &BTreeMap<usize, usize>) -> usize {
        let mut sizes = vec![0; members];
        let owned = owners.iter().filter(|(p, m)| **p < shares && **m < members);
        owned.for_each(|(_, member)| sizes[*member] += 1);
        let owned: usize = sizes.iter().sum();
        sizes.sort_by_key(|count| Reverse(*count));
        let quota = |n: usize| shares / members + usize::from(n < shares % members);
        let kept: usize = sizes.iter().enumerate().map(|(n, count)| quota(n).min(*count)).sum();
        owned - kept
    }

    proptest! {
        #[test]
        fn assignments_are_balanced_and_move_as_little_as_possible(
            (members, shares, owners) in inputs(),
        ) {
            let assigned = assign(&members, &shares, &owners);
            prop_assert_eq!(assigned.len(), shares.len());
            let counts = counts(&assigned, members.len());
            let least = counts.iter().min();
            let most = counts.iter().max();
            prop_assert!(most.unwrap() - least.unwrap() <= 1, "{counts:?}");
            let is_living = |owner: &usize| *owner < members.len();
            let moved = assigned.iter().filter(|(partition, member)| {
                owners.get(partition).is_some_and(|owner| is_living(owner) && owner != *member)
            });
            let fewest = fewest_moves(members.len(), shares.len(), &owners);
            prop_assert_eq!(moved.count(), fewest);
            prop_assert_eq!(&assign(&members, &shares, &assigned), &assigned);
            let members: Vec<_> = members.into_iter().rev().collect();
            let shares: Vec<_> = shares.into_iter().rev().collect();
            prop_assert_eq!(assign(&members, &shares, &owners), assigned);
        }
    }
}
