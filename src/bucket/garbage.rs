//! Decides which objects and tails no reader and no restore needs. No I/O.
//!
//! The rules are those of a garbage collector. The *horizon* is a little before the earliest time
//! for a restore. These objects are roots:
//!
//! * the last object of each log, for readers;
//! * the last object of each log at the horizon, for restores to that time;
//! * each object that was written since the last rows before the horizon, for restores to later
//!   times, and because it may still join an archive.
//!
//! A root keeps its predecessors back to its log start.

use std::collections::{BTreeMap, HashSet};

use quipu_engine::cluster::State;
use quipu_engine::partition::archive::{Names, ObjectName};
use quipu_protocol::types::{Id, LogId};

use super::history::{Before, has_log};
use super::is_uploaded;
use super::order::Tails;
use super::tail::{Row, TailName, TailRow};

/// An object that must stay, with its predecessors that have records from `log_start` on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Root {
    last: ObjectName,
    log_start: u64,
}

/// An object in a listing.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stored {
    pub(super) name: ObjectName,
    /// The time of its upload by the clock of the store.
    pub(super) written_ms: i64,
}

/// Returns a log whose objects the newest rows do not show, so that the cleaner must not delete
/// anything.
pub(super) fn log_without_root(state: &State, newest: &Before) -> Option<LogId> {
    if let Some(log) = newest.without_rows.first() {
        return Some(*log);
    }
    // All objects of a new log are recent. But a restored log needs old objects before its first
    // row says so.
    for topic in state.topics().filter(|topic| topic.role.version > 0) {
        for (log, _) in topic.logs() {
            let Some(TailRow { row, .. }) = newest.rows.get(&log) else { return Some(log) };
            if row.archive.is_none() && is_uploaded(topic) {
                // The row is from the time before the restore had set the archive.
                return Some(log);
            }
        }
    }
    None
}

/// Returns the rows of a time, without those of the topics that were deleted by then.
pub(super) fn current_rows(before: &Before) -> impl Iterator<Item = &TailRow> {
    before.rows.values().filter(|TailRow { tail, row }| {
        // A row that is newer than the metadata can belong to a newer topic.
        tail.time_ms >= before.metadata.tail.time_ms
            || has_log(&before.metadata.state, row.log_id())
    })
}

/// Returns the roots that some rows name, by directory.
pub(super) fn roots<'a>(rows: impl Iterator<Item = &'a Row>) -> BTreeMap<Id, Vec<Root>> {
    let mut roots: BTreeMap<Id, Vec<Root>> = BTreeMap::new();
    for row in rows {
        let Some(archive) = row.archive else { continue };
        let of_directory = roots.entry(archive.directory).or_default();
        let mut log_start = row.log_start;
        if let Some(base) = archive.base {
            // `base` is the last object with compacted records. Its whole chain stays, and the
            // other objects are needed only for the records after it.
            of_directory.push(Root { last: base, log_start: 0 });
            log_start = log_start.max(base.end_offset);
        }
        of_directory.push(Root { last: archive.last, log_start });
    }
    roots
}

/// Returns the objects of one directory that no root keeps. The objects that were written since
/// `recent_ms` are roots, too.
///
/// # Panics
/// If a second, simpler rule says that one of these objects is needed.
pub(super) fn unreachable_objects(
    objects: &[Stored],
    row_roots: &[Root],
    recent_ms: i64,
) -> Vec<ObjectName> {
    let names: Names = objects.iter().map(|object| object.name).collect();
    let mut roots = row_roots.to_vec();
    for object in objects {
        if object.written_ms >= recent_ms {
            roots.push(Root { last: object.name, log_start: object.name.log_start });
        }
    }
    // The roots that need most come first. So a walk can end at the first object that an earlier
    // walk has passed.
    roots.sort_unstable_by_key(|root| root.log_start);
    let mut passed = HashSet::new();
    let mut kept = HashSet::new();
    for root in roots {
        // The object at which the chain has ended, if the root may need earlier records.
        let mut chain_end = Some(root.last);
        for name in names.back_from(root.last) {
            kept.insert(name);
            if name != root.last && name.end_offset <= root.log_start {
                // The root needs no records of this object or of earlier ones. This object stays
                // all the same, because a restored log names it as its predecessor.
                chain_end = None;
                break;
            }
            if !passed.insert(name) {
                // An earlier walk has continued from here, for a root that needs at least as much.
                chain_end = None;
                break;
            }
            chain_end = Some(name);
        }
        let Some(oldest) = chain_end else { continue };
        if oldest.previous_writer == 0 {
            // This object has no predecessor, so the chain is complete.
            continue;
        }
        // DURABILITY: a missing object can cut a chain in two. The older part is needed again when
        // an operator puts the object back, so each object stays that can belong to that part.
        for object in objects {
            if object.name.end_offset > root.log_start && object.name.number < oldest.number {
                kept.insert(object.name);
            }
        }
    }
    let mut garbage = Vec::new();
    for object in objects.iter().filter(|object| !kept.contains(&object.name)) {
        assert_is_garbage(object, row_roots, recent_ms);
        garbage.push(object.name);
    }
    garbage
}

/// Checks a deletion without walking any chain: a root needs itself, and the earlier records of its
/// own writer.
fn assert_is_garbage(object: &Stored, roots: &[Root], recent_ms: i64) {
    let Stored { name, written_ms } = *object;
    assert!(
        written_ms < recent_ms,
        "{name} was written at {written_ms}, which is not before {recent_ms}"
    );
    for Root { last, log_start } in roots {
        let precedes = name.writer == last.writer && name.number < last.number;
        let is_needed = name == *last || (precedes && name.end_offset > *log_start);
        assert!(!is_needed, "{name} is needed by {last} from offset {log_start} on");
    }
}

/// Returns the tails that no restore to the horizon or to a later time reads.
///
/// # Panics
/// If one of these tails has the metadata or a row of the horizon.
pub(super) fn expired_tails(tails: &Tails, horizon: &Before) -> Vec<TailName> {
    let since = current_rows(horizon).map(|found| found.row.since_ms);
    let first_ms = since.fold(horizon.metadata.tail.time_ms, i64::min);
    let (mut expired, kept): (Vec<_>, Vec<_>) =
        tails.valid.iter().partition(|tail| tail.time_ms < first_ms);
    // The time of an ignored tail is not credible. So such a tail expires by its generation: when
    // all valid tails that stay have a later generation.
    let first_generation = kept.iter().map(|tail: &TailName| tail.generation).min().unwrap_or(0);
    expired.extend(tails.ignored.iter().filter(|tail| tail.generation < first_generation));

    let needed: HashSet<_> =
        current_rows(horizon).map(|found| found.tail).chain([horizon.metadata.tail]).collect();
    for tail in &expired {
        assert!(!needed.contains(tail), "a restore to the horizon needs {tail}");
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns object `number` of a chain in which each object has ten records, and was written at
    /// the time `number`.
    fn name(number: u64, log_start: u64) -> ObjectName {
        ObjectName {
            number,
            end_offset: 10 * number,
            log_start,
            writer: 7,
            previous_writer: if number == 1 { 0 } else { 7 },
            ..ObjectName::default()
        }
    }

    /// Returns the numbers of the objects that the cleaner deletes.
    fn deleted(names: &[ObjectName], roots: &[Root], horizon_ms: i64) -> Vec<u64> {
        let stored = |name: &ObjectName| Stored { name: *name, written_ms: name.number as i64 };
        let objects: Vec<_> = names.iter().map(stored).collect();
        unreachable_objects(&objects, roots, horizon_ms).iter().map(|name| name.number).collect()
    }

    #[test]
    fn readers_and_restores_keep_their_objects() {
        let chain: Vec<_> = (1..=9).map(|number| name(number, 10 * number - 10)).collect();
        let now = Root { last: chain[8], log_start: 75 };
        assert_eq!(deleted(&chain, &[now], 100), [1, 2, 3, 4, 5, 6], "readers begin in object 8");
        assert_eq!(
            deleted(&chain, &[now, Root { last: chain[5], log_start: 35 }], 7),
            [1, 2],
            "a restore to the horizon begins in object 4"
        );
        assert_eq!(deleted(&chain, &[], 100).len(), 9, "the topic was deleted before the horizon");
    }

    #[test]
    fn a_recent_object_keeps_what_its_log_has_needed() {
        let mut names: Vec<_> = (1..=4).map(|number| name(number, 0)).collect();
        // A restored log continues object 3, and its topic has been deleted again.
        names.push(ObjectName { writer: 8, ..name(9, 25) });
        names[3].writer = 6;
        assert_eq!(deleted(&names, &[], 8), [1, 4]);
    }

    #[test]
    fn a_missing_object_does_not_take_the_older_objects_with_it() {
        // The missing object 4 was the first one of its writer, so no listed object names the
        // earlier writer.
        let last = ObjectName { writer: 8, previous_writer: 8, ..name(5, 0) };
        let names = [name(1, 0), name(2, 0), name(3, 0), last];
        assert_eq!(deleted(&names, &[Root { last, log_start: 15 }], 100), [1]);
    }
}
