//! Reads the content of records for a queue.
//!
//! A topic with `retention=consumed` keeps its log from the first record on that a group still
//! needs. So that one dead letter does not keep the whole log, the queue keeps the content of such
//! records in its state.
//!
//! # Invariants
//! * A record counts as deleted only if the partition's leader says so. Replicas delete files at
//!   different times, so trusting a follower could finish records that no worker has seen.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quipu_engine::group::Group;
use quipu_engine::partition::{
    Command, Content, DeliveryId, Handle, SETTLED_MAX, SettleRecords, Settlement,
};
use quipu_protocol::batch::{RecordView, plain_bytes};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecordKind};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::now_ms;

use super::times::Times;
use crate::commands::execute;
use crate::context::lookup::PartitionRef;
use crate::context::read_ahead::Neighbors;
use crate::limits::read_buffer::Disconnect;
use crate::peer::{CallSource, RequestContext};
use crate::progress::partitions::GroupPartition;
use crate::read::fetch::fetch;
use crate::read::records::{records_at, select};
use crate::{Context, Error};

/// The distance between two wanted offsets from which on a [`Lookup`] skips the batches in between.
const GAP_MIN: u64 = 32;
/// A delayed record is read ahead if it is due this close to the wanted one.
const NEAR_MS: u64 = 60_000;

/// Fetches the records with these offsets. If a replica has deleted them, asks the leader: replicas
/// delete their files at different times.
pub(super) async fn fetch_from(
    context: &Context,
    topic: &str,
    target: &PartitionRef,
    offsets: Range<u64>,
    call: RequestContext,
) -> Result<api::FetchResponse, Error> {
    let request = |leader_only| api::FetchRequest {
        topic: topic.to_owned(),
        topic_id: target.topic_id.to_string(),
        partition: target.partition,
        offset: offsets.start,
        max_bytes: 0,
        // The replica of this node may get the records a little later.
        max_wait_ms: 1_000,
        leader_only,
        end_offset: Some(offsets.end),
        ..api::FetchRequest::default()
    };
    let call = call.for_node();
    match fetch(context, request(false), call, &Disconnect::new()).await {
        Err(error) if error.log_start().is_some() => {
            fetch(context, request(true), call, &Disconnect::new()).await
        }
        fetched => fetched,
    }
}

/// The records that one read has found.
#[derive(Debug, Default)]
pub struct Read {
    /// The records by offset. The other offsets before `end` have no record.
    pub contents: BTreeMap<u64, Content>,
    /// The offset at which the next read begins.
    pub end: u64,
}

/// The error for a read of records that have not reached the replica yet.
pub(super) const REPLICA_IS_BEHIND: Error = Error::NotReady("the replica is still catching up");

/// Reads the first records among some offsets from the log.
pub async fn read_from(
    context: &Context,
    GroupPartition { topic, target }: &GroupPartition,
    offsets: Range<u64>,
    call: RequestContext,
) -> Result<Read, Error> {
    let response = fetch_from(context, topic, target, offsets.clone(), call).await?;
    if response.next_offset <= offsets.start {
        // DURABILITY: the replica does not have the offset yet, which can have a record.
        return Err(REPLICA_IS_BEHIND);
    }
    let mut contents = BTreeMap::new();
    for stored in response.batches {
        let append_time_ms = stored.append_time_ms;
        for (offset, record) in select(context, stored, offsets.clone()).await? {
            contents.insert(offset, Content { append_time_ms, record });
        }
    }
    Ok(Read { contents, end: response.next_offset.min(offsets.end) })
}

/// Returns a record for storing it again, with the time that it has now.
///
/// # Errors
/// The record is invalid.
pub fn copy_of(content: Content) -> Result<api::LogRecord, Error> {
    let record = api::LogRecord::decode(content.record);
    let mut record = record.map_err(|_| Error::Unexpected("a stored record is invalid"))?;
    record.event_time_ms.get_or_insert(content.append_time_ms);
    Ok(record)
}

/// Reads the records at scattered offsets in ascending order, and each of their batches once.
pub(super) struct Lookup<'a> {
    context: &'a Context,
    partition: &'a GroupPartition,
    /// In ascending order.
    offsets: Vec<u64>,
    call: RequestContext,
    /// The result of the last read, without the records that were returned.
    pub(super) read: Read,
}

impl<'a> Lookup<'a> {
    pub(super) fn new(
        context: &'a Context,
        partition: &'a GroupPartition,
        offsets: impl Iterator<Item = u64>,
        call: RequestContext,
    ) -> Self {
        Self { context, partition, offsets: offsets.collect(), call, read: Read::default() }
    }

    /// Returns the record at one of the offsets, or `None` if the log has none there.
    pub(super) async fn take(&mut self, offset: u64) -> Result<Option<Content>, Error> {
        if offset >= self.read.end {
            let log = self.partition.target.log;
            if let Some(kept) = self.context.read_ahead().get(log, offset)
                && let Some(replica) = self.context.node().replica(log)
                && offset >= replica.log_start()
            {
                return Ok(Some(kept));
            }
            self.read = self.read_from(offset).await?;
        }
        Ok(self.read.contents.remove(&offset))
    }

    async fn read_from(&self, first: u64) -> Result<Read, Error> {
        let Self { context, partition: GroupPartition { topic, target }, call, .. } = *self;
        let wanted = self.within(first..u64::MAX);
        assert_eq!(wanted.first(), Some(&first), "the offset must be one of the wanted ones");
        let near = wanted.windows(2).take_while(|pair| pair[1] - pair[0] < GAP_MIN).count();
        let end = wanted[near] + 1;
        let response = fetch_from(context, topic, target, first..end, call).await?;
        if response.next_offset <= first {
            // DURABILITY: the replica does not have the offset yet, which can have a record.
            return Err(REPLICA_IS_BEHIND);
        }
        let mut read = Read { end: response.next_offset.min(end), ..Read::default() };
        for stored in response.batches {
            let batch_end = stored.base_offset + u64::from(stored.record_count);
            read.end = read.end.max(batch_end);
            let offsets = self.within(stored.base_offset.max(first)..batch_end).to_vec();
            let (Some(&start), Some(&last)) = (offsets.first(), offsets.last()) else { continue };
            let bytes = plain_bytes(stored.payload());
            let reads_ahead = context.read_ahead().takes(bytes)
                && 4 * offsets.len() <= stored.record_count as usize;
            let found = context.compute(bytes, move |scratch| {
                let range = if reads_ahead { 0..u64::MAX } else { start..last + 1 };
                let records: Vec<_> = records_at(&stored, range, scratch)?.collect();
                let wanted = records.iter().filter(|it| offsets.binary_search(&it.0).is_ok());
                let neighbors = wanted.clone().next().filter(|_| reads_ahead);
                let neighbors = neighbors.and_then(|it| neighbors_of(&it.1, &stored, &records));
                let contents = wanted.map(|(offset, record)| {
                    let record = Bytes::copy_from_slice(record.encoded());
                    (*offset, Content { append_time_ms: stored.append_time_ms, record })
                });
                Ok((contents.collect::<Vec<_>>(), neighbors))
            });
            let (contents, neighbors) = found.await?;
            read.contents.extend(contents);
            if let Some(neighbors) = neighbors {
                context.read_ahead().insert(target.log, neighbors);
            }
        }
        Ok(read)
    }

    /// Returns the wanted offsets within a range.
    pub(super) fn within(&self, range: Range<u64>) -> &[u64] {
        let later = &self.offsets[self.offsets.partition_point(|it| *it < range.start)..];
        &later[..later.partition_point(|it| *it < range.end)]
    }
}

/// Chooses the records of a batch that a queue will lease soon after the `wanted` one. Returns
/// `None` if that is not due, because the queue then only passes over it.
fn neighbors_of(
    wanted: &RecordView<'_>,
    batch: &api::StoredBatch,
    records: &[(u64, RecordView<'_>)],
) -> Option<Neighbors> {
    let now_ms = now_ms();
    let due_ms = Times::of_view(wanted).deliver_at_ms.unwrap_or(now_ms);
    let near = records.iter().filter(|(_, record)| {
        Times::of_view(record).deliver_at_ms.is_none_or(|at_ms| at_ms.abs_diff(due_ms) <= NEAR_MS)
    });
    let encoded = near.map(|(offset, record)| (*offset, record.encoded()));
    (due_ms <= now_ms).then(|| Neighbors::new(batch, encoded))
}

/// Reads a single record from the log. Returns `None` if there is none at this offset.
pub(crate) async fn read(
    context: &Context,
    GroupPartition { topic, target }: &GroupPartition,
    offset: u64,
    call: RequestContext,
) -> Result<Option<Content>, Error> {
    let response = fetch_from(context, topic, target, offset..offset + 1, call).await?;
    for stored in response.batches {
        let append_time_ms = stored.append_time_ms;
        let mut found = select(context, stored, offset..offset + 1).await?;
        if let Some((_, record)) = found.pop() {
            return Ok(Some(Content { append_time_ms, record }));
        }
    }
    Ok(None)
}

/// Copies the content of a queue's open records before the offset `end` into the queue's state,
/// so that the log can delete them. This node must lead the partition. Stops at the first record
/// that does not fit into the remaining `free` bytes.
///
/// # Errors
/// A record cannot be read, or this node does not lead the partition any more.
pub async fn keep(
    context: &Context,
    queue: &Arc<Group>,
    partition: &GroupPartition,
    handle: &Handle,
    end: u64,
    mut free: u64,
) -> Result<(), Error> {
    let mut from = 0;
    loop {
        let mut request = ListOpenRequest {
            from_offset: from,
            count_max: SETTLED_MAX as u32,
            ..Default::default()
        };
        request.set_kind(OpenRecordKind::InLog);
        let mut keep = SettleRecords {
            group: queue.id,
            settlement: Some(Settlement::KEEP),
            ..SettleRecords::default()
        };
        let mut is_full = false;
        let open = handle.open_records(queue.id, request).await?;
        if open.first().is_none_or(|first| first.offset >= end) {
            return Ok(());
        }
        let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
        let mut lookup = Lookup::new(context, partition, open.iter().map(|it| it.offset), call);
        for open in open.into_iter().take_while(|open| open.offset < end) {
            from = open.offset + 1;
            let Some(content) = lookup.take(open.offset).await? else { continue };
            let bytes = content.record.len() as u64;
            is_full = bytes > free;
            if is_full {
                break;
            }
            free -= bytes;
            keep.deliveries.push(DeliveryId {
                epoch: open.epoch,
                offset: open.offset,
                delivery: open.delivery,
            });
            keep.contents.push(content);
        }
        if !keep.deliveries.is_empty() {
            let command = (partition.target.log, Command::SettleRecords(keep));
            let call = RequestContext::with_default_timeout(CallSource::LOCAL_ONLY);
            let kept = execute(context, vec![command], call).await;
            for result in kept {
                result?;
            }
        }
        if is_full {
            return Ok(());
        }
    }
}
