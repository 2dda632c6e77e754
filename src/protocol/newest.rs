//! Finds the last records of a topic, for the command line and for HTTP.
//!
//! A reader begins at [`first_offset`] in each partition, and passes the records to [`Newest`].
//! Compaction and aborted transactions leave offsets without records. So if a partition yields too
//! few, the reader begins again with a span that is [`WIDENING`] times as long.

use std::collections::BTreeMap;

use crate::proto::v1::PartitionOffset;
use crate::skips;

/// The factor by which the span of offsets grows from one attempt to the next.
pub const WIDENING: u64 = 4;

/// The place of a record among those of all partitions. Later records are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The append time, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The partition of the record.
    pub partition: u32,
    /// The offset of the record.
    pub offset: u64,
}

/// The newest of the records that were read, in any form `T`.
#[derive(Debug)]
pub struct Newest<T> {
    count: usize,
    records: BTreeMap<Rank, T>,
    /// The last record that was read from each partition.
    last: BTreeMap<u32, Rank>,
}

/// Returns the first of the last `span` offsets before the `end` of a partition.
pub fn first_offset(end: &PartitionOffset, span: u64) -> u64 {
    skips::rewind(&end.skips, end.offset, span).max(end.log_start_offset)
}

impl<T> Newest<T> {
    /// Creates a collection that keeps at most `count` records.
    pub fn new(count: usize) -> Self {
        Self { count, records: BTreeMap::new(), last: BTreeMap::new() }
    }

    /// Notes the next record of a partition. Returns false if there are enough newer ones, so that
    /// the caller need not [`insert`](Self::insert) it.
    pub fn admits(&mut self, next: Rank) -> bool {
        // With a lower offset, the partition is being read again from further back.
        if let Some(last) = self.last.insert(next.partition, next)
            && last.time_ms > next.time_ms
            && last.offset < next.offset
        {
            self.rank_before(next);
        }
        let oldest = self.records.first_key_value();
        self.records.len() < self.count || oldest.is_some_and(|(oldest, _)| *oldest < next)
    }

    /// Ranks the earlier records of a partition before `next`, although a clock was set back.
    fn rank_before(&mut self, next: Rank) {
        let from = Rank { partition: 0, offset: 0, ..next };
        for (mut rank, record) in self.records.split_off(&from) {
            if rank.partition == next.partition && rank.offset < next.offset {
                rank.time_ms = next.time_ms;
            }
            self.records.insert(rank, record);
        }
    }

    /// Adds a record. Returns the oldest one if there are too many now.
    pub fn insert(&mut self, rank: Rank, record: T) -> Option<T> {
        self.records.insert(rank, record);
        if self.records.len() > self.count { self.pop_oldest() } else { None }
    }

    /// Removes the oldest record, unless it is the only one.
    pub fn pop_oldest(&mut self) -> Option<T> {
        if self.records.len() <= self.count.min(1) {
            return None;
        }
        self.records.pop_first().map(|(_, record)| record)
    }

    /// Removes the records of a partition, and returns them in order.
    pub fn take_partition(&mut self, partition: u32) -> Vec<T> {
        let taken = self.records.extract_if(.., |rank, _| rank.partition == partition);
        taken.map(|(_, record)| record).collect()
    }

    /// Returns the records, the oldest one first.
    pub fn into_records(self) -> impl Iterator<Item = T> {
        self.records.into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the partitions and offsets that remain of some records with their times.
    fn newest(count: usize, records: &[(u32, u64, i64)]) -> Vec<(u32, u64)> {
        let mut newest = Newest::new(count);
        for &(partition, offset, time_ms) in records {
            let rank = Rank { time_ms, partition, offset };
            if newest.admits(rank) {
                newest.insert(rank, (partition, offset));
            }
        }
        newest.into_records().collect()
    }

    #[test]
    fn only_the_newest_records_of_all_partitions_are_kept() {
        assert_eq!(newest(2, &[(0, 7, 30), (0, 8, 50), (1, 3, 10), (1, 4, 40)]), [(1, 4), (0, 8)]);
    }

    #[test]
    fn a_record_from_a_fast_clock_does_not_remain_the_newest() {
        assert_eq!(newest(1, &[(0, 0, 900), (0, 1, 10)]), [(0, 1)]);
    }
}
