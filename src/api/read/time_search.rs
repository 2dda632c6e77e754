//! Finds records by the timestamps that their producers have given them.
//!
//! A log has an index only for the time of storing. That is enough while producers use the present
//! time. But MirrorMaker copies records with their old timestamps, and then only reading finds the
//! first record with a certain timestamp.
//!
//! A node remembers the limits of the timestamps in each range of offsets that it has read, and
//! skips these ranges in later searches. If a search takes too long, the client gets an error and
//! asks again, and the next search continues.

use std::ops::Range;
use std::time::Duration;

use quipu_protocol::batch::{Scratch, plain_bytes};
use quipu_protocol::proto::v1::{FetchRequest, FetchResponse};
use tokio::time::Instant;

use super::fetch::fetch_patiently;
use super::records::records_at;
use crate::context::time_index::LogKey;
use crate::limits::read_buffer::Disconnect;
use crate::peer::RequestContext;
use crate::{Context, Error, PartitionRef};

/// Size of one read, in bytes.
const READ_BYTES: u32 = 1 << 20;
/// Time before the deadline of a request at which its search ends.
const RESPONSE_TIME: Duration = Duration::from_secs(3);

/// A search in some offsets of a partition.
pub struct Search<'a> {
    pub(crate) context: &'a Context,
    /// The connection of the client, which holds the memory of the reads.
    pub(crate) connection: &'a Disconnect,
    pub(crate) topic: &'a str,
    pub(crate) target: PartitionRef,
    pub(crate) leader_epoch: u64,
    pub(crate) offsets: Range<u64>,
    pub(crate) call: RequestContext,
}

/// The result of reading records up to the first one with a certain timestamp.
enum Scanned {
    /// The offset and the timestamp of that record.
    Found(u64, i64),
    /// The latest timestamp of all records, if there are any.
    Earlier(Option<i64>),
}

/// The offsets and timestamps of the records of one read, and the offset after them.
type Read = (Vec<(u64, i64)>, u64);

impl Search<'_> {
    /// Returns the offset and the timestamp of the first record whose timestamp is at least
    /// `time_ms`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the search needs more time, and those of a fetch.
    pub async fn first_from(&self, time_ms: i64) -> Result<Option<(u64, i64)>, Error> {
        Ok(match self.scan(time_ms).await? {
            Scanned::Found(offset, time_ms) => Some((offset, time_ms)),
            Scanned::Earlier(_) => None,
        })
    }

    /// Like [`Self::first_from`], for the record with the latest timestamp.
    pub async fn latest(&self) -> Result<Option<(u64, i64)>, Error> {
        loop {
            let latest_ms = match self.scan(i64::MAX).await? {
                Scanned::Found(offset, time_ms) => return Ok(Some((offset, time_ms))),
                Scanned::Earlier(None) => return Ok(None),
                Scanned::Earlier(Some(latest_ms)) => latest_ms,
            };
            if let Some(found) = self.first_from(latest_ms).await? {
                return Ok(Some(found));
            }
            // Retention or compaction has deleted that record.
            self.context.time_index().forget(self.key());
        }
    }

    /// Returns the offset after the last record whose timestamp is before `time_ms`.
    ///
    /// # Errors
    /// Those of [`Self::first_from`].
    pub(super) async fn end_of_earlier(&self, time_ms: i64) -> Result<u64, Error> {
        let mut end = self.offsets.start;
        let mut offset = self.offsets.start;
        while offset < self.offsets.end {
            let known = self.context.time_index().range_at(self.key(), offset);
            offset = match known {
                Some(range) if range.earliest_ms >= time_ms => range.end,
                Some(range) if range.latest_ms < time_ms => {
                    end = range.end;
                    range.end
                }
                _ => {
                    let (records, next) = self.read(offset, known.is_none()).await?;
                    let last = records.iter().rfind(|(_, found_ms)| *found_ms < time_ms);
                    end = last.map_or(end, |(offset, _)| offset + 1);
                    next
                }
            };
        }
        Ok(end.min(self.offsets.end))
    }

    fn key(&self) -> LogKey {
        (self.target.log, self.leader_epoch)
    }

    /// Reads the offsets of the search in order, up to the first record whose timestamp is at least
    /// `time_ms`. Skips the ranges that are known to be older, and remembers new ranges.
    ///
    /// # Errors
    /// `Error::Overloaded` shortly before the deadline, so that the client gets a response in time.
    /// Also those of a fetch.
    async fn scan(&self, time_ms: i64) -> Result<Scanned, Error> {
        let mut latest = None;
        let mut offset = self.offsets.start;
        while offset < self.offsets.end {
            let known = self.context.time_index().range_at(self.key(), offset);
            if let Some(range) = known
                && range.latest_ms < time_ms
            {
                // An earlier search has read this range, and all its records are too old.
                latest = latest.max(Some(range.latest_ms));
                offset = range.end;
                continue;
            }
            let (records, end) = self.read(offset, known.is_none()).await?;
            if let Some((offset, found_ms)) = records.iter().find(|(_, it)| *it >= time_ms) {
                return Ok(Scanned::Found(*offset, *found_ms));
            }
            latest = latest.max(records.iter().map(|(_, found_ms)| *found_ms).max());
            offset = end;
        }
        Ok(Scanned::Earlier(latest.filter(|latest_ms| *latest_ms > i64::MIN)))
    }

    /// Reads some records from `offset` on. If that offset `is_new` to the index, adds them there.
    async fn read(&self, offset: u64, is_new: bool) -> Result<Read, Error> {
        if Instant::now() + RESPONSE_TIME >= self.call.deadline {
            return Err(Error::Overloaded);
        }
        let context = self.context;
        let request = FetchRequest {
            topic: self.topic.to_owned(),
            topic_id: self.target.topic_id.to_string(),
            partition: self.target.partition,
            offset,
            max_bytes: READ_BYTES,
            // The records exist, so the read waits only if they are in the bucket.
            max_wait_ms: u32::MAX,
            leader_only: true,
            ..FetchRequest::default()
        };
        let fetched = match fetch_patiently(context, request, self.call, self.connection).await {
            Ok(fetched) => fetched,
            Err(error) => {
                if let Some(log_start) = error.log_start()
                    && log_start > offset
                {
                    // Retention has overtaken the search, which continues at the log start.
                    return Ok((Vec::new(), log_start));
                }
                return Err(error);
            }
        };
        let FetchResponse { batches, next_offset, .. } = fetched;
        if next_offset <= offset {
            return Err(Error::Overloaded);
        }
        let bytes = batches.iter().map(|stored| plain_bytes(stored.payload())).sum();
        let scan = move |scratch: &mut Scratch| {
            let mut records = Vec::new();
            for stored in &batches {
                for (at, record) in records_at(stored, offset..next_offset, scratch)? {
                    records.push((at, record.event_time_ms.unwrap_or(stored.append_time_ms)));
                }
            }
            Ok(records)
        };
        let records = context.compute(bytes, scan).await?;
        if is_new {
            let times = || records.iter().map(|(_, time_ms)| *time_ms);
            // With these limits, every search skips a range without records.
            let limits = (times().min().unwrap_or(i64::MAX), times().max().unwrap_or(i64::MIN));
            context.time_index().add(self.key(), offset..next_offset, limits);
        }
        Ok((records, next_offset))
    }
}
