//! The failed batches of a connection.
//!
//! If a partition has forgotten a producer, it cannot know whether the batch that arrives is the
//! next one. An earlier one may have failed, or still be on its way to a former leader. Its
//! repetition would then look like the copy of a stored batch, and its records would be lost.
//!
//! So the partition refuses the batch once. Clients repeat batches in order, after all earlier ones
//! have their outcome.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Mutex, MutexGuard, PoisonError};

use quipu_protocol::batch::kafka::KafkaProducer;
use quipu_protocol::types::is_sequence_from;

/// Maximum number of failed batches. Without its entry, a batch is refused once more.
const BATCHES_MAX: usize = 10_000;

/// A batch of a producer in a partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Numbered {
    /// Hash of the partition and the producer with its epoch.
    stream: u64,
    sequence: u32,
}

impl Numbered {
    pub(super) fn new(topic: &str, partition: i32, producer: &KafkaProducer) -> Self {
        let mut hasher = DefaultHasher::new();
        (topic, partition, producer.id, producer.epoch).hash(&mut hasher);
        Self { stream: hasher.finish(), sequence: producer.base_sequence }
    }
}

/// The sequence number of the last failed batch of each producer in each partition.
#[derive(Debug, Default)]
pub(super) struct FailedBatches(Mutex<HashMap<u64, u32>>);

impl FailedBatches {
    /// Returns true if the producer repeats its batches from this one on.
    pub(super) fn is_repeated(&self, batch: Numbered) -> bool {
        let failed = self.lock();
        failed.get(&batch.stream).is_some_and(|last| is_sequence_from(*last, batch.sequence))
    }

    /// Notes the outcome of a batch.
    pub(super) fn note(&self, batch: Numbered, is_stored: bool) {
        let mut failed = self.lock();
        if is_stored {
            failed.remove(&batch.stream);
            return;
        }
        if failed.len() == BATCHES_MAX {
            failed.clear();
        }
        failed.insert(batch.stream, batch.sequence);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
