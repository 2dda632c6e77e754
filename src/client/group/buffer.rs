//! The buffer of received records that the application has not taken yet.

use std::collections::{BTreeMap, VecDeque};

use super::partitions::PartitionKey;
use crate::Event;

/// The records of one message.
#[derive(Debug)]
pub(super) struct FetchedRecords {
    pub(super) key: PartitionKey,
    pub(super) events: VecDeque<Event>,
    /// The offset after the records.
    pub(super) next_offset: u64,
    /// The credit that the message used.
    pub(super) cost_bytes: u32,
}

/// The result of [`Buffer::take`].
#[derive(Debug)]
pub(super) struct Taken {
    pub(super) key: PartitionKey,
    /// `None` if all records of the message were duplicates.
    pub(super) event: Option<Event>,
    /// The offset after the event.
    pub(super) next_offset: u64,
    /// The credit that can be returned to the server.
    pub(super) freed_bytes: u32,
}

/// A queue of records from all partitions, in the order of their arrival.
///
/// * `bytes` is the credit that all chunks in `queue` and `aside` have used.
/// * The chunks of a partition are in order. They are either all in `queue` or all in `aside`.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    queue: VecDeque<FetchedRecords>,
    /// The records of paused partitions.
    aside: BTreeMap<PartitionKey, VecDeque<FetchedRecords>>,
    bytes: u64,
}

impl Buffer {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts the events in the first `max` messages.
    pub(super) fn count(&self, max: usize) -> usize {
        self.queue.iter().take(max).map(|chunk| chunk.events.len()).sum()
    }

    /// Returns the partition of the next event.
    pub(super) fn next_key(&self) -> Option<PartitionKey> {
        self.queue.front().map(|chunk| chunk.key)
    }

    pub(super) fn push(&mut self, chunk: FetchedRecords) {
        self.bytes += u64::from(chunk.cost_bytes);
        match self.aside.get_mut(&chunk.key) {
            Some(aside) => aside.push_back(chunk),
            None => self.queue.push_back(chunk),
        }
    }

    pub(super) fn take(&mut self) -> Option<Taken> {
        let chunk = self.queue.front_mut()?;
        let event = chunk.events.pop_front();
        if chunk.events.is_empty() {
            let FetchedRecords { key, next_offset, cost_bytes, .. } = self.queue.pop_front()?;
            self.bytes -= u64::from(cost_bytes);
            return Some(Taken { key, event, next_offset, freed_bytes: cost_bytes });
        }
        let next_offset = event.as_ref().map_or(chunk.next_offset, next_offset);
        Some(Taken { key: chunk.key, event, next_offset, freed_bytes: 0 })
    }

    /// Removes the records of a partition. Returns the credit that can be returned to the server.
    pub(super) fn drop_partition(&mut self, key: PartitionKey) -> u32 {
        let aside = self.aside.remove(&key).unwrap_or_default();
        let dropped = aside.iter().chain(self.queue.iter().filter(|chunk| chunk.key == key));
        let freed_bytes = dropped.map(|chunk| chunk.cost_bytes).sum();
        self.queue.retain(|chunk| chunk.key != key);
        self.bytes -= u64::from(freed_bytes);
        freed_bytes
    }

    /// Moves the current and future records of a partition to `aside`.
    pub(super) fn pause(&mut self, key: PartitionKey) {
        let (of_partition, others) = self.queue.drain(..).partition(|chunk| chunk.key == key);
        self.queue = others;
        self.aside.entry(key).or_default().append(&mut { of_partition });
    }

    /// Moves the records of a partition back to the end of the queue.
    pub(super) fn resume(&mut self, key: PartitionKey) {
        self.queue.extend(self.aside.remove(&key).unwrap_or_default());
    }
}

fn next_offset(event: &Event) -> u64 {
    match event {
        Event::Record(record) => record.offset + 1,
        Event::Gap(gap) => gap.to_offset,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Record;

    fn chunk(key: PartitionKey, first: u64, count: u64) -> FetchedRecords {
        let event = |offset| Event::Record(Record { offset, ..Record::default() });
        let events = (first..first + count).map(event).collect();
        FetchedRecords { key, events, next_offset: first + count, cost_bytes: 100 }
    }

    fn drain(buffer: &mut Buffer) -> Vec<(PartitionKey, u64, u32)> {
        let taken = std::iter::from_fn(|| buffer.take());
        taken.map(|taken| (taken.key, taken.next_offset, taken.freed_bytes)).collect()
    }

    #[test]
    fn credit_is_returned_with_the_last_record_of_a_message() {
        let mut buffer = Buffer::default();
        buffer.push(chunk(1, 5, 2));
        buffer.push(chunk(2, 0, 0));
        assert_eq!(buffer.bytes(), 200);
        assert_eq!(drain(&mut buffer), [(1, 6, 0), (1, 7, 100), (2, 0, 100)]);
        assert_eq!(buffer.bytes(), 0);
    }

    #[test]
    fn a_paused_partition_keeps_its_order() {
        let mut buffer = Buffer::default();
        buffer.push(chunk(1, 0, 1));
        buffer.push(chunk(2, 0, 1));
        buffer.pause(1);
        buffer.push(chunk(1, 1, 1));
        assert_eq!(drain(&mut buffer), [(2, 1, 100)]);
        buffer.resume(1);
        buffer.push(chunk(1, 2, 1));
        assert_eq!(drain(&mut buffer), [(1, 1, 100), (1, 2, 100), (1, 3, 100)]);
    }

    #[test]
    fn removed_records_return_their_credit() {
        let mut buffer = Buffer::default();
        (0..3).for_each(|n| buffer.push(chunk(n % 2, n, 1)));
        assert_eq!(buffer.drop_partition(0), 200);
        buffer.pause(1);
        assert_eq!(buffer.drop_partition(1), 100);
        assert_eq!((buffer.bytes(), drain(&mut buffer)), (0, Vec::new()));
    }
}
