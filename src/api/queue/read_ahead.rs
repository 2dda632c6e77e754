//! Keeps records that a queue will soon lease, from the large batches that it has just read.
//!
//! A read checks and decompresses a whole batch. Jobs that were scheduled out of order, or that a
//! worker receives one by one, would each pay for that.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quipu_engine::partition::Content;
use quipu_protocol::batch::RecordView;
use quipu_protocol::proto::v1::StoredBatch;
use quipu_protocol::types::{LogId, now_ms};

use super::times::Times;

/// The memory for all partitions of a node.
const BYTES_MAX: usize = 32 << 20;
/// A smaller batch costs less to read than a lease costs to store.
const BATCH_BYTES_MIN: usize = 32 << 10;
/// The longest time for which a record is kept, and can thus outlive its compaction.
const KEEP_TIME: Duration = Duration::from_secs(5);
/// A delayed record is kept if it is due this close to the record that was read.
const NEAR_MS: u64 = 60_000;

/// The records of one batch that are likely to be leased next.
#[derive(Debug)]
pub(super) struct Neighbors {
    base_offset: u64,
    append_time_ms: i64,
    encoded: Vec<u8>,
    /// The offset of each record and its place in `encoded`, in ascending order.
    places: Vec<(u64, Range<usize>)>,
}

impl Neighbors {
    /// Returns true if a read that needs only `wanted` records of a batch leaves enough to keep.
    pub(super) fn are_worth_keeping(wanted: usize, batch: &StoredBatch, bytes: usize) -> bool {
        bytes >= BATCH_BYTES_MIN && 4 * wanted <= batch.record_count as usize
    }

    /// Chooses among all `records` of a batch. Returns `None` if the record that was read is not
    /// due, because a queue then only passes over it.
    pub(super) fn of(
        read: &RecordView<'_>,
        batch: &StoredBatch,
        records: &[(u64, RecordView<'_>)],
    ) -> Option<Self> {
        let now_ms = now_ms();
        let due_ms = Times::of_view(read).deliver_at_ms.unwrap_or(now_ms);
        if due_ms > now_ms {
            return None;
        }
        let (mut encoded, mut places) = (Vec::new(), Vec::new());
        for (offset, record) in records {
            if Times::of_view(record).deliver_at_ms.is_none_or(|ms| ms.abs_diff(due_ms) <= NEAR_MS)
            {
                let start = encoded.len();
                encoded.extend_from_slice(record.encoded());
                places.push((*offset, start..encoded.len()));
            }
        }
        encoded.shrink_to_fit();
        let StoredBatch { base_offset, append_time_ms, .. } = *batch;
        Some(Self { base_offset, append_time_ms, encoded, places })
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.encoded.len() + size_of_val(&self.places[..])
    }
}

/// The kept records of a node. When they reach [`BYTES_MAX`], the oldest batches go.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead(Arc<Mutex<Kept>>);

#[derive(Debug, Default)]
struct Kept {
    batches: BTreeMap<(LogId, u64), Neighbors>,
    /// The keys of `batches`, the oldest first.
    order: VecDeque<(LogId, u64)>,
    bytes: usize,
}

impl ReadAhead {
    pub(super) fn get(&self, log: LogId, offset: u64) -> Option<Content> {
        let kept = lock(&self.0);
        let (_, batch) = kept.batches.range((log, 0)..=(log, offset)).next_back()?;
        let found = batch.places.binary_search_by_key(&offset, |(offset, _)| *offset).ok()?;
        let record = batch.encoded[batch.places[found].1.clone()].to_vec().into();
        Some(Content { append_time_ms: batch.append_time_ms, record })
    }

    pub(super) fn insert(&self, log: LogId, neighbors: Neighbors) {
        let mut kept = lock(&self.0);
        if kept.order.is_empty() {
            let shared = self.0.clone();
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
        while kept.bytes > BYTES_MAX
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
    use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record, Scratch, verify};
    use quipu_protocol::types::DELIVER_AT;

    use super::*;

    const LOG: LogId = LogId(uuid::Uuid::nil());

    /// Returns the neighbors of the first record of a batch with these delivery times.
    fn neighbors(base_offset: u64, value: &[u8], times: &[i64]) -> Option<Neighbors> {
        let mut builder = BatchBuilder::new(Limits::default());
        for time in times.iter().map(i64::to_string) {
            let headers = &[(DELIVER_AT, Some(time.as_bytes()))];
            builder.append(&Record { value: Some(value), headers, ..Record::default() }).unwrap();
        }
        let (batch, scratch) = (builder.build(Codec::None).unwrap(), &mut Scratch::default());
        let records = verify(&batch, None, &Limits::default(), scratch).unwrap().records();
        let records: Vec<_> = (base_offset..).zip(records).collect();
        let stored = StoredBatch { base_offset, ..StoredBatch::default() };
        Neighbors::of(&records[0].1, &stored, &records)
    }

    fn offsets(kept: &ReadAhead) -> Vec<u64> {
        (0..200).filter(|offset| kept.get(LOG, *offset).is_some()).collect()
    }

    #[tokio::test]
    async fn only_records_that_are_due_soon_are_kept_and_only_for_a_moment() {
        let (kept, now, hour) = (ReadAhead::default(), now_ms(), 3_600_000);
        assert!(neighbors(0, b"job", &[now + hour, now]).is_none());
        let times = [now, now + hour, now + 1_000, 0, now - hour];
        kept.insert(LOG, neighbors(10, b"job", &times).unwrap());
        assert_eq!(offsets(&kept), [10, 12, 13]);
        tokio::time::sleep(KEEP_TIME + Duration::from_secs(1)).await;
        assert_eq!(offsets(&kept), [0; 0]);
    }

    #[tokio::test]
    async fn the_oldest_batches_make_room() {
        let kept = ReadAhead::default();
        for base_offset in (0..100).chain([99; 100]) {
            kept.insert(LOG, neighbors(base_offset, &vec![0; 512 << 10], &[0]).unwrap());
        }
        assert_eq!(offsets(&kept), Vec::from_iter(37..100));
    }
}
