//! Keeps records that a queue will soon lease, from the large batches that it has just read.
//!
//! A read checks and decompresses a whole batch. Jobs that were scheduled out of order, or that a
//! worker receives one by one, would each pay for that.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quipu_engine::partition::Content;
use quipu_protocol::proto::v1::StoredBatch;
use quipu_protocol::types::LogId;

/// A smaller batch costs less to read again than a lease costs to store.
const BATCH_BYTES_MIN: usize = 32 << 10;
/// The longest time for which a record is kept, and can thus outlive its compaction.
const KEEP_TIME: Duration = Duration::from_secs(5);

/// The records of one batch that are likely to be leased next.
#[derive(Debug)]
pub(crate) struct Neighbors {
    base_offset: u64,
    append_time_ms: i64,
    encoded: Vec<u8>,
    /// The offset of each record and its place in `encoded`, in ascending order.
    places: Vec<(u64, Range<usize>)>,
}

impl Neighbors {
    /// Copies encoded records of a batch, which come with their offsets in ascending order.
    pub(crate) fn new<'a>(
        batch: &StoredBatch,
        records: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Self {
        let (mut encoded, mut places) = (Vec::new(), Vec::new());
        for (offset, record) in records {
            places.push((offset, encoded.len()..encoded.len() + record.len()));
            encoded.extend_from_slice(record);
        }
        encoded.shrink_to_fit();
        let StoredBatch { base_offset, append_time_ms, .. } = *batch;
        Self { base_offset, append_time_ms, encoded, places }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.encoded.len() + size_of_val(&self.places[..])
    }
}

/// The kept records of a node. When they reach `bytes_max`, the oldest batches go.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    bytes_max: usize,
    kept: Arc<Mutex<Kept>>,
}

#[derive(Debug, Default)]
struct Kept {
    batches: BTreeMap<(LogId, u64), Neighbors>,
    /// The keys of `batches`, the oldest first.
    order: VecDeque<(LogId, u64)>,
    bytes: usize,
}

impl ReadAhead {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, kept: Arc::default() }
    }

    /// Returns true if a batch of this size is worth keeping, and leaves room for others.
    pub(crate) fn takes(&self, plain_bytes: usize) -> bool {
        (BATCH_BYTES_MIN..=self.bytes_max / 4).contains(&plain_bytes)
    }

    pub(crate) fn get(&self, log: LogId, offset: u64) -> Option<Content> {
        let kept = lock(&self.kept);
        let (_, batch) = kept.batches.range((log, 0)..=(log, offset)).next_back()?;
        let found = batch.places.binary_search_by_key(&offset, |(offset, _)| *offset).ok()?;
        let record = batch.encoded[batch.places[found].1.clone()].to_vec().into();
        Some(Content { append_time_ms: batch.append_time_ms, record })
    }

    pub(crate) fn insert(&self, log: LogId, neighbors: Neighbors) {
        let mut kept = lock(&self.kept);
        if kept.order.is_empty() {
            let shared = self.kept.clone();
            tokio::spawn(async move {
                tokio::time::sleep(KEEP_TIME).await;
                *lock(&shared) = Kept::default();
            });
        }
        let key = (log, neighbors.base_offset);
        kept.bytes += neighbors.bytes();
        match kept.batches.insert(key, neighbors) {
            Some(replaced) => kept.bytes -= replaced.bytes(),
            None => kept.order.push_back(key),
        }
        while kept.bytes > self.bytes_max
            && let Some(oldest) = kept.order.pop_front()
        {
            kept.bytes -= kept.batches.remove(&oldest).map_or(0, |batch| batch.bytes());
        }
    }
}

fn lock(kept: &Mutex<Kept>) -> MutexGuard<'_, Kept> {
    kept.lock().expect("no thread panics with the lock")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: LogId = LogId(uuid::Uuid::nil());

    #[tokio::test]
    async fn the_oldest_batches_make_room_and_all_go_after_a_moment() {
        let kept = ReadAhead::new(32 << 20);
        for base_offset in (0..100).chain([99; 100]) {
            let batch = StoredBatch { base_offset, ..StoredBatch::default() };
            let record = vec![base_offset as u8; 512 << 10];
            kept.insert(LOG, Neighbors::new(&batch, [(base_offset, &record[..])].into_iter()));
        }
        let found = || (0..200).filter_map(|offset| Some(kept.get(LOG, offset)?.record[0]));
        assert_eq!(Vec::from_iter(found()), Vec::from_iter(37..100));
        tokio::time::sleep(KEEP_TIME + Duration::from_secs(1)).await;
        assert_eq!(found().count(), 0);
    }
}
