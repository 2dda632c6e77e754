//! Computes the target assignment of a group, which the coordinator proposes. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use quipu_protocol::types::ReplicaId;

use super::assignor::{self, Quota};
use super::subscription;
use crate::cluster::State;
use crate::cluster::command::{Id, Partition};
use crate::group::{Group, Member, Mode, SetTargetAssignment, TargetAssignment};

/// Maximum number of changes at a time. More do not fit into a command.
const PLANNED_MAX: usize = 50_000;

/// A partition of a topic.
type PartitionId = (Id, u32);

/// Returns the changes from a group's current to its target assignment, or `None` if they are
/// equal. One of the members does this in a group of Kafka clients.
///
/// A partition that is moving to a member counts as assigned to that member, so that a running
/// change is not planned again.
pub fn plan(state: &State, group: &Group) -> Option<SetTargetAssignment> {
    if group.mode() == Mode::Classic || group.mode().is_queue() {
        return None;
    }
    let owners = owners(group);
    let mut target = BTreeMap::new();
    let mut included = BTreeSet::new();
    for (readers, shares) in shares(state, group) {
        let members = group.members.iter().filter(|member| readers.contains(&member.id));
        let member =
            |member: &Member| assignor::Member { id: member.id, rack: member.rack.clone() };
        let members: Vec<_> = members.map(member).collect();
        if group.assigns_ranges() {
            target.extend(assign_by_number(&members, &shares, &owners));
        } else {
            target.extend(assignor::assign(&members, &shares, &owners));
        }
        included.extend(shares.into_iter().map(|share| share.partition));
    }
    let moved =
        target.iter().filter(|(partition_id, member)| owners.get(partition_id) != Some(member));
    let mut planned: Vec<_> = moved
        .map(|(&(topic, partition), &member)| TargetAssignment {
            topic,
            partition,
            member: Some(member),
        })
        .collect();
    let foreign = group
        .assignments
        .iter()
        .filter(|assignment| !assignment.revoking && !included.contains(&assignment.partition_id()))
        .map(|assignment| TargetAssignment {
            topic: assignment.topic,
            partition: assignment.partition,
            member: None,
        });
    planned.extend(foreign);
    // The next plan has the rest.
    planned.truncate(PLANNED_MAX);
    if planned.is_empty() {
        return None;
    }
    Some(SetTargetAssignment { group: group.id, generation: group.generation, planned })
}

/// Like [`assignor::assign`], but gives the partitions with the same number in all topics to the
/// same member.
fn assign_by_number(
    members: &[assignor::Member<Id>],
    shares: &[Quota<PartitionId>],
    owners: &BTreeMap<PartitionId, Id>,
) -> BTreeMap<PartitionId, Id> {
    let mut numbers = BTreeMap::new();
    let mut owners_of_numbers = BTreeMap::new();
    for share in shares {
        let (_, number) = share.partition;
        numbers
            .entry(number)
            .or_insert_with(|| Quota { partition: number, racks: share.racks.clone() });
        if let Some(owner) = owners.get(&share.partition) {
            owners_of_numbers.entry(number).or_insert(*owner);
        }
    }
    let numbers: Vec<_> = numbers.into_values().collect();
    let assigned = assignor::assign(members, &numbers, &owners_of_numbers);
    shares
        .iter()
        .filter_map(|share| Some((share.partition, *assigned.get(&share.partition.1)?)))
        .collect()
}

/// Returns the current or next member of each partition.
fn owners(group: &Group) -> BTreeMap<PartitionId, Id> {
    let assignments = group.assignments.iter().filter(|assignment| !assignment.revoking);
    assignments
        .map(|assignment| (assignment.partition_id(), assignment.next.unwrap_or(assignment.member)))
        .collect()
}

/// Returns the partitions that a group reads, by the members that read their topics.
fn shares(state: &State, group: &Group) -> BTreeMap<BTreeSet<Id>, Vec<Quota<PartitionId>>> {
    let mut shares: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for topic in subscription::topics(state, group) {
        let readers: BTreeSet<Id> = group
            .members
            .iter()
            .filter(|member| member.reads(&topic.name))
            .map(|member| member.id)
            .collect();
        if readers.is_empty() {
            continue;
        }
        let partitions = topic.partitions.iter().enumerate().map(|(n, partition)| Quota {
            partition: (topic.id, n as u32),
            racks: racks(state, partition),
        });
        shares.entry(readers).or_default().extend(partitions);
    }
    shares
}

fn racks(state: &State, partition: &Partition) -> Vec<String> {
    let nodes = partition.replicas.iter().map(|id| ReplicaId(*id).node());
    let racks = nodes.filter_map(|node| state.node(node)).map(|node| node.rack.clone());
    racks.filter(|rack| !rack.is_empty()).collect()
}
