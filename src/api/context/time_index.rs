//! The earliest and latest timestamps in the ranges of offsets that searches by time have read.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use quipu_protocol::types::LogId;

/// Number of reads that become one range.
const READS_PER_RANGE: u32 = 16;
/// Maximum number of ranges on a node, which is enough for a terabyte. A node with more ranges
/// forgets all of them.
const RANGES_MAX: usize = 100_000;

/// A log, and the epoch of its leader. Another leader can have other records, after the recovery of
/// a partition.
pub(crate) type LogKey = (LogId, u64);

/// The ranges that searches have read.
#[derive(Debug, Default)]
pub(crate) struct TimeIndex(Mutex<Ranges>);

#[derive(Debug, Default)]
struct Ranges {
    /// The ranges of each log, by their first offset.
    by_log: HashMap<LogKey, BTreeMap<u64, ReadRange>>,
    count: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadRange {
    pub(crate) end: u64,
    /// No record of the range has a later timestamp. The record with this timestamp may have been
    /// deleted.
    pub(crate) latest_ms: i64,
    /// Likewise, no record has an earlier timestamp.
    pub(crate) earliest_ms: i64,
    reads: u32,
}

impl TimeIndex {
    fn lock(&self) -> MutexGuard<'_, Ranges> {
        self.0.lock().expect("no thread panics with the lock")
    }

    pub(crate) fn forget(&self, log: LogKey) {
        self.lock().by_log.remove(&log);
    }

    pub(crate) fn range_at(&self, log: LogKey, offset: u64) -> Option<ReadRange> {
        let ranges = self.lock();
        let (_, range) = ranges.by_log.get(&log)?.range(..=offset).next_back()?;
        if offset < range.end { Some(*range) } else { None }
    }

    /// Remembers the limits of the timestamps of the records in `offsets`. Merges adjacent
    /// reads into one range to save memory, but only `READS_PER_RANGE` of them, because a search
    /// may have to read a whole range again.
    pub(crate) fn add(
        &self,
        log: LogKey,
        offsets: Range<u64>,
        (earliest_ms, latest_ms): (i64, i64),
    ) {
        let mut all = self.lock();
        if all.count >= RANGES_MAX {
            *all = Ranges::default();
        }
        let ranges = all.by_log.entry(log).or_default();
        if let Some((_, before)) = ranges.range_mut(..offsets.start).next_back()
            && before.end == offsets.start
            && before.reads < READS_PER_RANGE
        {
            *before = ReadRange {
                end: offsets.end,
                latest_ms: latest_ms.max(before.latest_ms),
                earliest_ms: earliest_ms.min(before.earliest_ms),
                reads: before.reads + 1,
            };
            return;
        }
        ranges.insert(
            offsets.start,
            ReadRange { end: offsets.end, latest_ms, earliest_ms, reads: 1 },
        );
        all.count += 1;
    }
}
