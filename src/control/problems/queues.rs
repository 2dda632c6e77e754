//! Finds queues that deliver no new records because too many are unfinished, and dead letters that
//! need an operator.

use std::collections::BTreeMap;

use quipu_api::exchange::publish::inbox_of;
use quipu_api::group::admin::dead_end_of;
use quipu_engine::cluster::State;
use quipu_engine::group::Group;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{Finding, GroupOffset};
use quipu_protocol::skips;
use quipu_protocol::types::text::count;

/// The offsets of a queue in its partitions.
pub(super) struct Queue {
    pub(super) name: String,
    pub(super) offsets: Vec<GroupOffset>,
}

/// The state of the records that fill a queue, in the order of urgency: dead letters need an
/// operator, and delayed records become due by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Unfinished {
    Dead,
    Retrying,
    Blocked,
    Leased,
    Delayed,
}

/// Returns a finding for each full queue and each state of the records that fill it.
pub(super) fn check(queues: &[Queue]) -> Vec<Finding> {
    let mut full: BTreeMap<_, (u64, Vec<&GroupOffset>)> = BTreeMap::new();
    for queue in queues {
        for offset in queue.offsets.iter().filter(|offset| offset.full()) {
            let (filler, state, records) = largest(queues, offset);
            let (total, partitions) = full.entry((&queue.name, filler, state)).or_default();
            *total += records;
            partitions.push(offset);
        }
    }
    let full = full.into_iter().map(|((queue, filler, state), (records, partitions))| {
        finding(queue, filler, state, records, &partitions)
    });
    full.collect()
}

/// Returns a note if a queue has dead letters, which wait for an operator.
pub(super) fn of_dead_letters(queue: &str, letters: u64) -> Option<Finding> {
    if letters == 0 {
        return None;
    }
    let what = format!("has {}", count(letters, "dead letter"));
    let remedy = advice!(
        "see `quipu queue dead-letters {queue}`; then `quipu queue redrive {queue}`, or `quipu \
         queue drop {queue}`",
        queue
    );
    Some(Finding::note(&format!("group {queue}"), what, remedy))
}

/// Returns a problem if a queue keeps retention from deleting old records in some partitions.
pub(super) fn of_overdue(queue: &str, partitions: u64) -> Option<Finding> {
    if partitions == 0 {
        return None;
    }
    let what = format!(
        "holds unfinished records past the age limit of their topic, in {}",
        count(partitions, "partition")
    );
    let remedy = advice!(
        "run its workers, or give up the records with `quipu queue purge {queue}` and `quipu queue \
         drop {queue}`; `quipu queue alter {queue} --ttl 7d` sets a limit",
        queue
    );
    Some(Finding::problem(&format!("group {queue}"), what, remedy))
}

/// Returns a note if the route for the dead letters of a queue leads nowhere.
pub(super) fn of_dead_letter_route(state: &State, queue: &Group) -> Option<Finding> {
    let route = queue.settings().dead_letter_route.as_ref()?;
    let reason = dead_end_of(state, route)?;
    let remedy = "bind a queue for them: see `quipu exchange --help`";
    let effect = if queue.settings().discards_unroutable() { "drops" } else { "cannot publish" };
    let what = format!("{effect} its dead letters, because {reason}");
    Some(Finding::note(&format!("group {}", queue.name), what, remedy))
}

/// Returns a problem if a queue combines settings that the cluster now refuses.
pub(super) fn of_conflicts(state: &State, queue: &Group) -> Option<Finding> {
    let conflict = state.conflicts_of(queue).into_iter().next()?;
    let remedy = "change the queue: see `quipu queue alter --help`";
    Some(Finding::problem(&format!("group {}", queue.name), conflict, remedy))
}

/// Returns a problem if a binding leads to a queue that cannot get published records.
pub(super) fn of_bindings(state: &State, queue: &Group) -> Option<Finding> {
    if inbox_of(state, queue).is_ok() {
        return None;
    }
    let exchange = state.exchanges().bindings_to(&queue.name, false).pop()?.source;
    let what = format!(
        "lacks its own topic, so exchange {exchange} refuses the records that match its binding"
    );
    let remedy = "delete the queue, or remove its bindings: see `quipu exchange unbind --help`";
    Some(Finding::problem(&format!("group {}", queue.name), what, remedy))
}

/// Returns the queue with the most unfinished records in a partition, their most frequent state,
/// and their number in this state. All queues of a partition share a limit.
fn largest<'a>(queues: &'a [Queue], full: &GroupOffset) -> (&'a str, Unfinished, u64) {
    let is_same =
        |other: &&GroupOffset| (&other.topic, other.partition) == (&full.topic, full.partition);
    let of_queue = |queue: &'a Queue| {
        let counts = queue.offsets.iter().find(is_same).map(unfinished)?;
        let total: u64 = counts.iter().map(|(_, records)| records).sum();
        let (state, records) = counts.into_iter().rev().max_by_key(|(_, records)| *records)?;
        Some((total, queue.name.as_str(), state, records))
    };
    let largest = queues.iter().filter_map(of_queue).max();
    let (_, queue, state, records) = largest.expect("the full queue is one of them");
    (queue, state, records)
}

fn unfinished(offset: &GroupOffset) -> [(Unfinished, u64); 5] {
    let next = offset.next_offset.max(offset.log_start_offset);
    let new = skips::count(&offset.skips, next..offset.high_watermark);
    let blocked = offset.lag().saturating_sub(new + offset.leased() + offset.retrying());
    [
        (Unfinished::Dead, offset.dead_letters()),
        (Unfinished::Retrying, offset.retrying()),
        (Unfinished::Blocked, blocked),
        (Unfinished::Leased, offset.leased()),
        (Unfinished::Delayed, offset.delayed()),
    ]
}

/// Returns the problem that `queue` is full in `partitions`. `filler` is the queue with the most
/// unfinished records there, which can be another queue, because all queues of a partition share a
/// limit. `records` of them are in `state`.
fn finding(
    queue: &str,
    filler: &str,
    state: Unfinished,
    records: u64,
    partitions: &[&GroupOffset],
) -> Finding {
    let (kind, remedy) = match state {
        Unfinished::Dead => (
            "dead letters",
            advice!(
                "see `quipu queue dead-letters {filler}`; repair the workers, then `quipu queue \
                 redrive {filler}`, or `quipu queue drop {filler}` for records that nobody needs",
                filler
            ),
        ),
        Unfinished::Retrying => (
            "failed records that wait for another delivery",
            advice!(
                "repair the workers, or the service that they need: `quipu queue dead-letters \
                 {filler} --retrying` shows the errors",
                filler
            ),
        ),
        Unfinished::Blocked => (
            "records behind others of their key",
            advice!(
                "see `quipu queue dead-letters {filler} --retrying`: the records come when the \
                 first ones of their keys are finished",
                filler
            ),
        ),
        Unfinished::Leased => (
            "records that workers have",
            format!("check why the workers of {filler} do not finish them"),
        ),
        Unfinished::Delayed => (
            "delayed records",
            "wait until they are due, or add partitions, which have limits of their own: see \
             `quipu topic alter --help`"
                .to_owned(),
        ),
    };
    let filled_by = if queue == filler {
        format!("{records} {kind}")
    } else {
        format!("{records} {kind} of queue {filler}")
    };
    let about = partitions.iter().map(|at| format!("{}/{}", at.topic, at.partition)).collect();
    let what = format!("queue {queue} is full and delivers no new records: {filled_by}");
    // The list of partitions replaces the empty subject.
    Finding { about, ..Finding::problem("", what, remedy) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(name: &str, offsets: &[GroupOffset]) -> Queue {
        Queue { name: name.to_owned(), offsets: offsets.to_vec() }
    }

    /// Returns the state of a queue with 9 new records in a partition.
    fn offset(partition: u32, full: bool, dead: u64, delayed: u64) -> GroupOffset {
        GroupOffset {
            topic: "jobs".to_owned(),
            partition,
            next_offset: 91,
            high_watermark: 100,
            lag: Some(9),
            full: Some(full),
            dead_letters: Some(dead),
            delayed: Some(delayed),
            ..GroupOffset::default()
        }
    }

    #[test]
    fn a_full_queue_is_named_with_its_partitions_and_the_records_that_fill_it() {
        let offsets = [offset(0, true, 40, 2), offset(1, true, 50, 0), offset(2, false, 60, 0)];
        let found = check(&[queue("mails", &offsets), queue("other", &[])]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].about, ["jobs/0", "jobs/1"]);
        assert!(
            found[0].what.contains("queue mails") && found[0].what.ends_with("90 dead letters")
        );
        assert!(found[0].remedy.contains("quipu queue redrive mails"));
    }

    #[test]
    fn another_queue_can_fill_the_partition() {
        let small = queue("small", &[offset(0, true, 3, 0)]);
        let found = check(&[small, queue("large", &[offset(0, false, 0, 70)])]);
        assert!(found[0].what.ends_with("70 delayed records of queue large"), "{found:?}");
        assert!(found[0].remedy.contains("quipu topic alter"));
    }

    #[test]
    fn keyed_records_can_fill_a_queue() {
        let keyed = GroupOffset { lag: Some(9 + 80), ..offset(0, true, 1, 1) };
        let found = check(&[queue("keyed", &[keyed])]);
        assert!(found[0].what.ends_with("80 records behind others of their key"), "{found:?}");
    }
}
