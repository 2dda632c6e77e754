//! Reads only those batches of a replica that may contain a key.
//!
//! Writes keep no index. Instead, a read by key notes all keys that it passes in the
//! [index](crate::context::key_index), and later reads go straight to their batches. The reader
//! still has to remove the records of other keys.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quipu_engine::partition::{Fetched, Handle};
use quipu_engine::storage::Entry;
use quipu_protocol::batch::{Scratch, plain_bytes, received_bytes};
use tokio::time::timeout;

use super::fetch::read as read_all;
use super::records::records_at;
use crate::context::key_index::LogKeys;
use crate::convert::stored_batch;
use crate::{Context, Error};

/// The maximum number of batches that one read looks up.
const LOOKUPS_MAX: usize = 1_000;
/// The time for which a read waits for another one that indexes the same replica. That one may
/// itself be waiting for the bucket.
const BUILDER_WAIT: Duration = Duration::from_millis(200);

/// A read by key. The other parameters are those of [`read_all`].
pub(super) struct KeyRead<'a> {
    pub(super) context: &'a Context,
    pub(super) handle: &'a Handle,
    pub(super) key: &'a Bytes,
    /// True if the reader needs no record that a later one of the key follows.
    pub(super) needs_only_last: bool,
    pub(super) bytes_max: usize,
    pub(super) bucket_wait: Duration,
}

impl KeyRead<'_> {
    /// Returns the batches, and the size of the other batches that had to be examined.
    pub(super) async fn read(&self, offsets: Range<u64>) -> Result<(Fetched, u64), Error> {
        let keys = self.context.key_index().of(self.handle);
        let is_new = |keys: &LogKeys| keys.known_end(offsets.start) == offsets.start;
        let mut building = None;
        if is_new(&keys) && !keys.is_full() {
            // The lock only avoids a second scan. Without it, this read scans by itself.
            building = timeout(BUILDER_WAIT, keys.building.lock()).await.ok();
        }
        let high_watermark = self.handle.status().high_watermark;
        let end = keys.known_end(offsets.start).min(offsets.end).min(high_watermark);
        if offsets.start < end {
            drop(building.take());
            let known = offsets.start..end;
            let (batches, next_offset) = match self.needs_only_last {
                true => self.read_last(&keys, known).await?,
                false => self.read_known(&keys, known).await?,
            };
            // The reader must learn of deleted records, and the index may have dropped them.
            let log_start = self.handle.log_start();
            if offsets.start >= log_start {
                let is_skip = false;
                return Ok((
                    Fetched { batches, next_offset, high_watermark, log_start, is_skip },
                    0,
                ));
            }
        }
        self.scan(keys.clone(), offsets).await
    }

    /// Returns the batches that the index names, and the offset after those that it has passed.
    async fn read_known(
        &self,
        keys: &LogKeys,
        offsets: Range<u64>,
    ) -> Result<(Vec<Entry>, u64), Error> {
        let hash = keys.hash(self.key);
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut next = offsets.start;
        for lookups in 0.. {
            let Some(offset) = keys.first(hash, next..offsets.end) else { break };
            if lookups == LOOKUPS_MAX {
                return Ok((batches, offset));
            }
            let batch = match self.batch_at(offset).await {
                Ok(Some(batch)) => batch,
                Ok(None) => {
                    next = offset + 1;
                    continue;
                }
                // The next read begins there, and reports the error.
                Err(_) if offset > offsets.start => return Ok((batches, offset)),
                Err(error) => return Err(error),
            };
            bytes += received_bytes(&batch.payload);
            // Compaction can have merged this batch with the one before.
            let overlaps = batch.header.base_offset < next;
            if !batches.is_empty() && (overlaps || bytes > self.bytes_max) {
                return Ok((batches, offset));
            }
            next = end_of(&batch);
            batches.push(batch);
        }
        Ok((batches, next.max(offsets.end)))
    }

    /// Like [`Self::read_known`], for only the last batch that contains the key.
    async fn read_last(
        &self,
        keys: &LogKeys,
        offsets: Range<u64>,
    ) -> Result<(Vec<Entry>, u64), Error> {
        let hash = keys.hash(self.key);
        let mut end = offsets.end;
        while let Some(offset) = keys.last(hash, offsets.start..end) {
            end = offset;
            let Some(batch) = self.batch_at(offset).await? else { continue };
            let stored = stored_batch(batch.clone());
            let key = self.key.clone();
            let has_key = move |scratch: &mut Scratch| {
                let mut records = records_at(&stored, offset..offset + 1, scratch)?;
                Ok(records.any(|(_, record)| record.key == Some(&key)))
            };
            if self.context.compute(plain_bytes(&batch.payload), has_key).await? {
                let next = end_of(&batch).max(offsets.end);
                return Ok((vec![batch], next));
            }
        }
        Ok((Vec::new(), offsets.end))
    }

    /// Returns the batch that spans an offset, unless compaction has removed it.
    async fn batch_at(&self, offset: u64) -> Result<Option<Entry>, Error> {
        let Self { context, handle, bucket_wait, .. } = *self;
        let fetched = read_all(context, handle, offset..offset + 1, 1, bucket_wait).await?;
        if fetched.is_skip || fetched.next_offset <= offset {
            return Err(Error::NotReady("the replica has changed during the read"));
        }
        let spans = |batch: &Entry| (batch.header.base_offset..end_of(batch)).contains(&offset);
        Ok(fetched.batches.into_iter().find(spans))
    }

    /// Reads offsets that the index lacks, and adds them.
    async fn scan(&self, keys: Arc<LogKeys>, offsets: Range<u64>) -> Result<(Fetched, u64), Error> {
        let Self { context, handle, bytes_max, bucket_wait, .. } = *self;
        let Range { start, end } = offsets;
        let end = end.min(keys.unknown_end(start));
        let mut fetched = read_all(context, handle, start..end, bytes_max, bucket_wait).await?;
        if fetched.is_skip {
            return Ok((fetched, 0));
        }
        // Batches are left out, so the reader must not pass records that were not examined.
        fetched.next_offset = fetched.next_offset.min(end).max(start);
        let key = self.key.clone();
        let bytes = fetched.batches.iter().map(|batch| plain_bytes(&batch.payload)).sum();
        let examine = move |scratch: &mut Scratch| {
            let offsets = start..fetched.next_offset;
            let is_indexing = !keys.is_full();
            let mut found = Vec::new();
            let mut passed_bytes = 0;
            for batch in std::mem::take(&mut fetched.batches) {
                let stored = stored_batch(batch.clone());
                let mut has_key = false;
                for (offset, record) in records_at(&stored, offsets.clone(), scratch)? {
                    let Some(other) = record.key else { continue };
                    has_key |= other == key;
                    if is_indexing {
                        found.push((keys.hash(other), offset));
                    }
                }
                if has_key {
                    fetched.batches.push(batch);
                } else {
                    passed_bytes += received_bytes(&batch.payload) as u64;
                }
            }
            if is_indexing {
                keys.add(offsets, &found);
            }
            Ok((fetched, passed_bytes))
        };
        context.compute(bytes, examine).await
    }
}

fn end_of(batch: &Entry) -> u64 {
    batch.header.base_offset + u64::from(batch.header.record_count)
}
