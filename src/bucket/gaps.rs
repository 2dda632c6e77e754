//! Finds the objects that are missing in a chain, and decides how a leader uploads them again.
//!
//! Objects are numbered along their chain, so a listing shows each *hole*. A hole is a *gap* if it
//! had records that are still needed, or if it is the end of the chain.
//!
//! No object is ever changed, so a repair does not fill a gap. The leader uploads a *fork*: new
//! objects from the gap to the end of the chain. One command then replaces the end of the archive,
//! and the cleaner deletes the old branch later.
//!
//! ```text
//! 1 - 2 - (3) - 4 - 5      object 3 is missing, and the disk still has its entries
//!      \
//!       3' - 4' - 5'       the fork
//! ```
//!
//! # Invariants
//! * A repair never shortens the archive or hides a gap that it cannot fill, because lost records
//!   would then appear to have expired.

use std::ops::Range;

use quipu_api::bucket::store::{Store, damaged, object_path};
use quipu_api::error::BucketError;
use quipu_engine::partition::archive::{Archive, Names, Object, ObjectName, Summary};
use quipu_protocol::types::{Id, LogId};

/// Missing objects between two intact objects of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Hole {
    /// `None` if the hole reaches back to the start of the listing.
    previous: Option<ObjectName>,
    /// `None` if the last object of the chain is missing.
    next: Option<ObjectName>,
}

/// A hole that matters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) previous: Option<ObjectName>,
    pub(super) next: Option<ObjectName>,
    /// The needed records in the gap. Empty if the last object is missing, and had no such record.
    pub(super) offsets: Range<u64>,
    /// The last entry in the gap. `None` if a restored log has inherited these entries, so that no
    /// disk has them.
    last_index: Option<u64>,
}

/// The start of a disk: the index of the last entry that has left it, and the offset of its first
/// record.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskStart {
    pub(super) index: u64,
    pub(super) offset: u64,
}

/// The place at which the objects of a repair begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fork {
    /// The object that the fork continues, which may be missing. `None` begins a new chain.
    pub(super) previous: Option<ObjectName>,
    /// The fork has the entries after this index.
    pub(super) index: u64,
}

/// The listing of one directory.
#[derive(Debug)]
pub(super) struct Directory<'a> {
    store: &'a Store,
    id: Id,
    pub(super) names: Names,
    /// The listed objects that could not be read.
    damaged: Vec<ObjectName>,
}

impl<'a> Directory<'a> {
    /// Lists a directory, and reads those of its objects that are among `suspects`. An operator may
    /// have put them back.
    pub(super) async fn list(
        store: &'a Store,
        id: Id,
        suspects: &[String],
    ) -> Result<Self, BucketError> {
        let names = store.names(id).await?;
        let mut directory = Self { store, id, names, damaged: Vec::new() };
        for path in suspects {
            if let Some((parent, name)) = quipu_api::bucket::store::parse_object_path(path)
                && parent == id
                && directory.names.contains(name)
                && read_object(store, id, &name).await?.is_none()
            {
                directory.damaged.push(name);
            }
        }
        Ok(directory)
    }

    /// Returns the gaps in the chain of `log` that ends with `last`, the oldest gap first. Records
    /// before `start_offset` are not needed.
    pub(super) async fn gaps(
        &self,
        log: LogId,
        last: ObjectName,
        start_offset: u64,
    ) -> Result<Vec<Gap>, BucketError> {
        let mut gaps = Vec::new();
        for Hole { previous, next } in
            holes(&self.names, &self.damaged, last, start_offset).into_iter().rev()
        {
            let (end_offset, last_index) = match next {
                Some(next) => self.start_of(log, next).await?,
                None => (last.end_offset, Some(last.last_index)),
            };
            let start = previous.map_or(0, |name| name.end_offset).max(start_offset);
            if start < end_offset || next.is_none() {
                gaps.push(Gap {
                    previous,
                    next,
                    offsets: start.min(end_offset)..end_offset,
                    last_index,
                });
            }
        }
        Ok(gaps)
    }

    /// Returns the first offset of an object, and the index before the object if `log` has written
    /// it.
    async fn start_of(
        &self,
        log: LogId,
        name: ObjectName,
    ) -> Result<(u64, Option<u64>), BucketError> {
        let path = object_path(self.id, &name);
        let read = self.store.get_range(&path, 0..name.summary_bytes).await;
        match read.and_then(|bytes| Summary::parse(&bytes).map_err(|reason| damaged(&path, reason)))
        {
            Ok(summary) => {
                let position = summary.position();
                Ok((summary.start_offset(), (position.log == log).then_some(position.tip.index)))
            }
            // The gap includes this object.
            Err(error) if error.is_loss() => Ok((name.end_offset, None)),
            Err(error) => Err(error),
        }
    }
}

/// Reads a whole object. Returns `None` if the object is missing or damaged.
pub(super) async fn read_object(
    store: &Store,
    directory: Id,
    name: &ObjectName,
) -> Result<Option<Object>, BucketError> {
    let path = object_path(directory, name);
    let read = store.get(&path).await;
    match read.and_then(|bytes| Object::parse(name, bytes).map_err(|reason| damaged(&path, reason)))
    {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.is_loss() => {
            tracing::warn!(%error, "cannot read an object");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns the holes of a chain from `last` back to `start_offset`, the newest hole first.
fn holes(names: &Names, damaged: &[ObjectName], last: ObjectName, start_offset: u64) -> Vec<Hole> {
    let mut holes = Vec::new();
    let mut next: Option<ObjectName> = None;
    for name in names.back_from(last) {
        if !names.contains(name) || damaged.contains(&name) {
            continue;
        }
        let is_adjacent = match next {
            Some(next) => name.number + 1 == next.number,
            None => name == last,
        };
        if !is_adjacent {
            holes.push(Hole { previous: Some(name), next });
        }
        if name.end_offset <= start_offset {
            return holes;
        }
        next = Some(name);
    }
    let begins_chain = next.is_some_and(|first| first.previous_writer == 0);
    if !begins_chain {
        holes.push(Hole { previous: None, next });
    }
    holes
}

/// Returns the fork that brings back as much as the disk still has, or `None` if the disk has
/// nothing of any gap. Records before `start_offset` are not needed.
pub(super) fn repair(
    archive: &Archive,
    gaps: &[Gap],
    disk: DiskStart,
    start_offset: u64,
) -> Option<Fork> {
    // A missing last object is always replaced, because a restore needs the checkpoint at the end
    // of the chain.
    let is_on_disk =
        |gap: &&Gap| gap.next.is_none() || gap.last_index.is_some_and(|last| last > disk.index);
    let gap = gaps.iter().find(is_on_disk)?;
    if let Some(previous) = gap.previous {
        // An inherited object has the indices of another log.
        let is_own = archive.inherited_end == 0 || previous.end_offset > archive.inherited_end;
        if is_own && previous.last_index >= disk.index {
            return Some(Fork { previous: Some(previous), index: previous.last_index });
        }
    }
    if disk.offset <= start_offset {
        return Some(Fork { previous: None, index: disk.index });
    }
    // DURABILITY: the older part of the gap is lost. A new chain would hide that, and would give up
    // all earlier objects. So the fork continues the missing object, and an operator can still put
    // that object back.
    let missing = match gap.next {
        Some(next) => ObjectName {
            number: next.number - 1,
            writer: next.previous_writer,
            ..ObjectName::default()
        },
        None => archive.last,
    };
    Some(Fork { previous: Some(missing), index: disk.index })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns object `number` of a chain in which each object has ten records in ten entries.
    fn name(number: u64) -> ObjectName {
        let end = 10 * number;
        let previous_writer = if number == 1 { 0 } else { 7 };
        ObjectName {
            number,
            end_offset: end,
            last_index: end,
            writer: 7,
            previous_writer,
            ..ObjectName::default()
        }
    }

    /// Returns the numbers on both sides of each hole in a chain of five objects. 0 stands for no
    /// object.
    fn holes_of(listed: &[u64], damaged: &[u64], start_offset: u64) -> Vec<(u64, u64)> {
        let names = listed.iter().copied().map(name).collect();
        let damaged: Vec<_> = damaged.iter().copied().map(name).collect();
        let number = |side: Option<ObjectName>| side.map_or(0, |name| name.number);
        let holes = holes(&names, &damaged, name(5), start_offset);
        holes.iter().map(|hole| (number(hole.previous), number(hole.next))).collect()
    }

    #[test]
    fn missing_and_damaged_objects_are_holes_while_their_records_are_needed() {
        assert_eq!(holes_of(&[1, 2, 3, 4, 5], &[], 0), []);
        assert_eq!(holes_of(&[1, 4, 5], &[], 0), [(1, 4)]);
        assert_eq!(holes_of(&[2, 3, 4], &[3], 0), [(4, 0), (2, 4), (0, 2)]);
        assert_eq!(holes_of(&[], &[], 50), [(0, 0)], "a restore needs the last object");
        assert_eq!(holes_of(&[3, 4, 5], &[], 35), [], "the cleaner has deleted expired objects");
    }

    #[test]
    fn a_fork_begins_as_early_as_the_disk_allows_and_gives_up_no_object() {
        let archive = Archive { last: name(5), ..Archive::default() };
        let gap = Gap {
            previous: Some(name(1)),
            next: Some(name(4)),
            offsets: 10..30,
            last_index: Some(30),
        };
        let fork = |gap: &Gap, start| {
            let disk = DiskStart { index: start, offset: start };
            let fork = repair(&archive, std::slice::from_ref(gap), disk, 0)?;
            Some((fork.previous.map(|name| name.number), fork.index))
        };
        assert_eq!(fork(&gap, 5), Some((Some(1), 10)), "the disk has the whole gap");
        assert_eq!(fork(&gap, 25), Some((Some(3), 25)), "the records 10 to 24 stay missing");
        assert_eq!(fork(&gap, 30), None);
        let all = Gap { previous: None, next: None, offsets: 0..50, last_index: Some(50) };
        assert_eq!(fork(&all, 0), Some((None, 0)));
        assert_eq!(fork(&all, 50), Some((Some(5), 50)), "an empty object has the checkpoint");
    }
}
