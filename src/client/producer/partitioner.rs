//! Choice of the partition for each record.

use std::sync::atomic::{AtomicU32, Ordering};

use quipu_protocol::batch::key;

/// A partitioner: it places records by the hash of their key. Records without a key go to one
/// partition until its batch is closed, then to the next partition.
///
/// * `current` is below `partitions`.
#[derive(Debug)]
pub(super) struct Partitioner {
    partitions: AtomicU32,
    /// The current partition for records without a key.
    current: AtomicU32,
}

impl Partitioner {
    /// # Panics
    /// Panics if `partitions` is 0.
    pub(super) fn new(partitions: u32, first: u32) -> Self {
        assert!(partitions > 0, "a topic has at least one partition");
        let first = first % partitions;
        Self { partitions: AtomicU32::new(partitions), current: AtomicU32::new(first) }
    }

    pub(super) fn partitions(&self) -> u32 {
        self.partitions.load(Ordering::Acquire)
    }

    /// Raises the number of partitions. Ignores a lower number, which comes from old metadata.
    pub(super) fn grow_to(&self, partitions: u32) {
        self.partitions.fetch_max(partitions, Ordering::Release);
    }

    /// Returns the partition for a record with `key`. See [`key::partition_of`].
    pub(super) fn partition_of(&self, key: Option<&[u8]>) -> u32 {
        match key {
            Some(key) => key::partition_of(key, self.partitions()),
            None => self.current.load(Ordering::Relaxed),
        }
    }

    fn after(&self, partition: u32) -> u32 {
        (partition + 1) % self.partitions()
    }

    /// Notes that a batch of a partition was closed. If it is the current partition for records
    /// without a key, the next one becomes the current one.
    pub(super) fn on_batch_closed(&self, partition: u32) {
        let next = self.after(partition);
        // If another thread has already changed the partition, its change stays.
        let _ =
            self.current.compare_exchange(partition, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_without_a_key_fill_one_batch_after_another() {
        let partitioner = Partitioner::new(3, 5);
        assert_eq!(partitioner.partition_of(None), 2);
        assert_eq!(partitioner.partition_of(None), 2);
        partitioner.on_batch_closed(1);
        assert_eq!(
            partitioner.partition_of(None),
            2,
            "a batch of another partition does not count"
        );
        partitioner.on_batch_closed(2);
        assert_eq!(partitioner.partition_of(None), 0);
    }
}
