//! Finds the records that a full queue must keep.
//!
//! The state of a queue knows only offsets. But an offset has no record if its transaction was
//! aborted, or if compaction has removed the record. If such offsets counted for the maximum
//! length, a queue would drop records although it is not full. So a node reads the log before a
//! trim. The leader remembers the result, and then reads only the batches that are new.

use std::collections::VecDeque;
use std::ops::Range;

use quipu_engine::partition::QueueCounts;

use super::content::fetch_from;
use crate::peer::RequestContext;
use crate::progress::partitions::GroupPartition;
use crate::read::records::select;
use crate::{Context, Error};

/// Maximum number of fetches in one [`Newest::read`].
const FETCHES_MAX: usize = 8;
/// Maximum number of offsets before the cursor that are read to check the open records, in
/// addition to the number of open records that wait.
const OPEN_OFFSETS_MAX: u64 = 10_000;

/// The newest records that reads have found in a partition, from the cursor of a queue on.
#[derive(Debug, Default)]
pub(crate) struct Newest {
    /// The offsets of the records, in ascending order.
    ranges: VecDeque<Range<u64>>,
    /// The number of these records. After a read, it is at most the maximum length.
    count: u64,
    /// The cursor of the queue at the last read.
    cursor: u64,
    /// Each offset from here to `end` has a record.
    gapless_from: u64,
    /// The offset at which the next read continues.
    end: u64,
}

impl Newest {
    /// Continues to read towards the offset `end`. Returns true if it has arrived there.
    pub(crate) async fn read(
        &mut self,
        context: &Context,
        partition: &GroupPartition,
        counts: QueueCounts,
        length_max: u64,
        end: u64,
        call: RequestContext,
    ) -> Result<bool, Error> {
        if counts.cursor < self.cursor {
            // An operator has reset the queue.
            *self = Self::default();
        }
        self.cursor = counts.cursor;
        let checked_max = OPEN_OFFSETS_MAX + counts.blocked + counts.retrying;
        self.skip_to(counts.first_pending.max(self.cursor.saturating_sub(checked_max)));
        let end = end.max(self.cursor);
        for _ in 0..FETCHES_MAX {
            if self.end >= end {
                break;
            }
            if let Err(error) = self.fetch(context, partition, end, call).await {
                // Deleted and damaged records do not count, because no worker can get them.
                match error.log_start() {
                    Some(log_start) => self.skip_to(log_start),
                    None if error.is_damage() => self.skip_to(self.end + 1),
                    None => return Err(error),
                }
            }
        }
        self.keep(length_max);
        Ok(self.end >= end)
    }

    /// Returns the offsets that a trim may count as new records, or `None` if the queue is not
    /// known to be too long. The arguments are those of the last read.
    pub(crate) fn countable(&self, counts: QueueCounts, length_max: u64) -> Option<Range<u64>> {
        if self.end < self.cursor {
            return None;
        }
        if self.count < length_max && self.gapless_from > counts.first_pending {
            // DURABILITY: only its open records could fill the queue, and they may be gaps, too.
            return None;
        }
        // With this end, the trim stops at the first record to keep, whatever gaps follow.
        let end = self.ranges.front().map_or(self.end, |first| first.start + self.count);
        (counts.length(end) > length_max).then_some(self.cursor..end)
    }

    /// Adds the records of the next batches before the offset `end`.
    async fn fetch(
        &mut self,
        context: &Context,
        GroupPartition { topic, target }: &GroupPartition,
        end: u64,
        call: RequestContext,
    ) -> Result<(), Error> {
        let start = self.end;
        let response = fetch_from(context, topic, target, start..end, call).await?;
        for stored in response.batches {
            if stored.compacted.is_empty() {
                let batch_end = stored.base_offset + u64::from(stored.record_count);
                self.push(stored.base_offset.max(start)..batch_end.min(end));
            } else {
                for (offset, _) in select(context, stored, start..end).await? {
                    self.push(offset..offset + 1);
                }
            }
        }
        self.skip_to(response.next_offset.min(end));
        Ok(())
    }

    /// Passes offsets without counting them.
    fn skip_to(&mut self, offset: u64) {
        if offset > self.end {
            self.end = offset;
            self.gapless_from = offset;
        }
    }

    fn push(&mut self, records: Range<u64>) {
        if records.is_empty() {
            return;
        }
        self.skip_to(records.start);
        self.end = records.end;
        self.count += records.end - records.start;
        match self.ranges.back_mut() {
            Some(last) if last.end == records.start => last.end = records.end,
            _ => self.ranges.push_back(records),
        }
    }

    /// Forgets the records before the cursor, and the oldest records above the maximum length.
    fn keep(&mut self, length_max: u64) {
        while let Some(first) = self.ranges.front_mut() {
            let passed = self.cursor.saturating_sub(first.start);
            let excess = self.count.saturating_sub(length_max);
            let forgotten = passed.max(excess).min(first.end - first.start);
            first.start += forgotten;
            self.count -= forgotten;
            if first.start < first.end {
                return;
            }
            self.ranges.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trim_stops_at_the_first_record_to_keep() {
        let first_kept = |cursor: u64, retrying: u64, length_max: u64| {
            let mut newest = Newest { cursor, ..Newest::default() };
            newest.push(0..3);
            newest.push(10..14);
            newest.keep(length_max);
            let first_pending = cursor - retrying;
            let counts = QueueCounts { cursor, retrying, first_pending, ..QueueCounts::default() };
            newest.countable(counts, length_max).map(|offsets| offsets.end - length_max)
        };
        assert_eq!(first_kept(0, 0, 7), None);
        assert_eq!(first_kept(0, 0, 5), Some(2));
        assert_eq!(first_kept(0, 0, 0), Some(14));
        assert_eq!(first_kept(12, 2, 3), Some(11));
        assert_eq!(first_kept(12, 10, 5), None, "most open records are gaps");
    }
}
