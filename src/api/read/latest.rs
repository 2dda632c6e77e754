//! FetchLatest: finds the last record of a key.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use quipu_engine::cluster::command::{ADDITIONS_MAX, Topic};
use quipu_protocol::batch::{Scratch, key, plain_bytes, received_bytes};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{
    FetchLatestRequest, FetchLatestResponse, FetchRequest, LogRecord, Position, StoredRecord,
};
use quipu_protocol::types::now_ms;
use tokio::time::{Instant, sleep};

use super::fetch::fetch;
use super::offsets::look_up;
use super::records::{HEAD_BYTES, records_at};
use crate::context::lookup::PartitionRef;
use crate::convert::OffsetSpec;
use crate::limits::quota::Throttle;
use crate::limits::read_buffer::Disconnect;
use crate::peer::RequestContext;
use crate::{Context, Error, Freshness};

/// Maximum number of partitions that are searched concurrently. Each can hold a record.
const AT_ONCE_MAX: usize = 4;
/// The pause while a search waits for a replica, a transaction or the bucket.
const PAUSE: Duration = Duration::from_millis(20);

/// A search for the last record of a key.
pub(crate) struct LastRecord<'a> {
    pub(crate) context: &'a Context,
    pub(crate) throttle: &'a Throttle,
    pub(crate) topic: &'a str,
    pub(crate) key: &'a Bytes,
    pub(crate) call: RequestContext,
}

/// Serves a FetchLatest request.
pub(crate) async fn fetch_latest(
    context: &Context,
    throttle: &Throttle,
    request: FetchLatestRequest,
    call: RequestContext,
) -> Result<FetchLatestResponse, Error> {
    let FetchLatestRequest { topic, key, in_key_partition } = request;
    // Outdated metadata would lack the partitions that were just added.
    context.state(Freshness::Recent).await?;
    let found = context.lookup(&topic, "").await?;
    let mut position = Position {
        topic_id: found.id().to_string(),
        key: Some(key.clone()),
        reading_since_ms: found.topic().compaction().map_or(0, |_| now_ms().unsigned_abs()),
        ..Position::default()
    };
    let mut targets = Vec::new();
    for partition in partitions_to_read(found.topic(), in_key_partition.then_some(&key)) {
        let target = context.target(&topic, &position.topic_id, partition).await?;
        targets.push((OffsetSpec::Acknowledged, target));
    }
    let ends = look_up(context, &topic, targets.clone(), call).await?;
    let search = LastRecord { context, throttle, topic: &topic, key: &key, call };
    let search = &search;
    let searches = targets.into_iter().zip(ends).map(|((_, target), end)| async move {
        let found = search.find(target, end.offset).await?;
        Ok::<_, Error>((target.partition, found))
    });
    let mut searches = stream::iter(Vec::from_iter(searches)).buffered(AT_ONCE_MAX);
    let mut latest: Option<(u32, StoredRecord)> = None;
    while let Some((partition, (record, end))) = searches.try_next().await? {
        position.offsets.insert(partition, end);
        if let Some(record) = record
            && latest.as_ref().is_none_or(|(_, it)| it.append_time_ms <= record.append_time_ms)
        {
            latest = Some((partition, record));
        }
    }
    let mut response = FetchLatestResponse { position: Some(position), ..Default::default() };
    if let Some((partition, record)) = latest.filter(|(_, record)| record.value.is_some()) {
        if record.encoded_len() + response.encoded_len() + HEAD_BYTES > call.accepted_bytes {
            let max = call.accepted_bytes as u64;
            return Err(Error::MessageTooLarge { offset: record.offset, max });
        }
        response.partition = partition;
        response.record = Some(record);
    }
    Ok(response)
}

/// Returns all partitions of a topic, or those in which producers have ever placed `key`.
pub(crate) fn partitions_to_read(topic: &Topic, key: Option<&Bytes>) -> BTreeSet<u32> {
    // A full list may have lost earlier numbers of partitions.
    let Some(key) = key.filter(|_| topic.additions.len() < ADDITIONS_MAX) else {
        return (0..topic.partitions.len() as u32).collect();
    };
    let former = topic.additions.iter().map(|addition| addition.log_ends.len());
    let counts = former.chain([topic.partitions.len()]);
    counts.map(|count| key::partition_of(key, count as u32)).collect()
}

impl LastRecord<'_> {
    /// Returns the last record of the key in a partition, which can be a tombstone, and the offset
    /// after the records that were searched. That offset is at least `end_min`.
    ///
    /// # Errors
    /// [`Error::NotReady`] after half of the call's time. The next search continues, because the
    /// leader has indexed what this one has read.
    pub(crate) async fn find(
        &self,
        target: PartitionRef,
        end_min: u64,
    ) -> Result<(Option<StoredRecord>, u64), Error> {
        let Self { context, call, .. } = *self;
        let give_up_at = Instant::now() + call.time_left() / 2;
        let mut read = FetchRequest {
            topic: self.topic.to_owned(),
            topic_id: target.topic_id.to_string(),
            partition: target.partition,
            key: Some(self.key.clone()),
            needs_only_last: true,
            // A follower may still show a key that was deleted before the call.
            leader_only: true,
            ..FetchRequest::default()
        };
        let mut last = None;
        let mut obstacle = None;
        while Instant::now() < give_up_at {
            let found =
                match fetch(context, read.clone(), call.for_node(), &Disconnect::new()).await {
                    Ok(found) => found,
                    Err(error) => {
                        match error.log_start() {
                            Some(log_start) if log_start > read.offset => {
                                read.offset = log_start;
                                last = None;
                            }
                            _ if error.effect() == Effect::Final => return Err(error),
                            _ => {
                                obstacle = Some(error);
                                sleep(PAUSE).await;
                            }
                        }
                        continue;
                    }
                };
            let sizes = found.batches.iter().map(|stored| received_bytes(stored.payload()));
            self.throttle.count_read(sizes.sum::<usize>() + found.scanned_bytes as usize);
            let offsets = read.offset..found.next_offset;
            let is_done = offsets.end >= found.high_watermark.max(end_min);
            obstacle = offsets.is_empty().then_some(Error::NotReady(
                "an open transaction holds back records that may have the key",
            ));
            read.offset = offsets.end;
            let bytes = found.batches.iter().map(|stored| plain_bytes(stored.payload())).sum();
            let key = self.key.clone();
            let examine = move |scratch: &mut Scratch| {
                for stored in found.batches.iter().rev() {
                    let records = records_at(stored, offsets.clone(), scratch)?;
                    let matches = records.filter(|(_, record)| record.key == Some(&key));
                    if let Some((offset, record)) = matches.last() {
                        return stored_record(record.encoded(), offset, stored.append_time_ms)
                            .map(Some);
                    }
                }
                Ok(None)
            };
            last = context.compute(bytes, examine).await?.or(last);
            if is_done {
                return Ok((last, read.offset));
            }
            if obstacle.is_some() {
                sleep(PAUSE).await;
            }
        }
        Err(obstacle
            .unwrap_or(Error::NotReady("the partition is still being searched for the key")))
    }
}

fn stored_record(encoded: &[u8], offset: u64, append_time_ms: i64) -> Result<StoredRecord, Error> {
    let record = LogRecord::decode(encoded);
    let LogRecord { key, value, headers, event_time_ms } =
        record.map_err(|_| Error::Unexpected("a stored record is invalid"))?;
    Ok(StoredRecord { key, value, headers, event_time_ms, offset, append_time_ms })
}
