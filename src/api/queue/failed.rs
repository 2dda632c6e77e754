//! Dead letters: lists the failed records of a queue, gives them to workers, delivers them again,
//! or drops them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use prost::Message as _;
use quipu_engine::group::Group;
use quipu_engine::partition::{Content, LeaseDead, SETTLED_MAX, Settlement};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::proto::v1 as api;

use super::content::Lookup;
use super::declared::check_not_exclusive;
use super::expiry::{Expiry, find_expired};
use super::lease::Demand;
use super::open::{self, COUNT_MAX};
use super::receive::as_queue;
use super::{length, settle};
use crate::commands::{execute, execute_one};
use crate::context::lookup::find_described_group;
use crate::peer::RequestContext;
use crate::progress::partitions::{self, GroupPartition};
use crate::receipt::Receipt;
use crate::{Context, Error};

/// Size of the records in a page, in bytes. The last one can be larger.
const PAGE_BYTES: usize = 2 << 20;

/// The records that a request selects.
struct Selection {
    queue: Arc<Group>,
    partitions: Vec<GroupPartition>,
    filter: api::FailedRecordFilter,
}

/// The records that a request has changed.
#[derive(Debug, Clone, Copy, Default)]
struct Changed {
    records: u64,
    /// The number of records that should have been delivered again, but that retention has deleted.
    deleted: u64,
    /// The number of records that were not delivered again, because their time to live has ended.
    expired: u64,
    /// Time of the last failure of all of them.
    last_failed_ms: i64,
}

impl Selection {
    /// Resolves the filter of a request to its queue and partitions. An empty topic selects all
    /// topics of the queue, and a missing partition number selects all partitions.
    async fn new(
        context: &Context,
        filter: Option<api::FailedRecordFilter>,
    ) -> Result<Self, Error> {
        let filter = filter.ok_or_else(|| Error::field("filter", "given"))?;
        let queue = as_queue(find_described_group(context, &filter.group).await?.1)?;
        check_not_exclusive(&queue)?;
        let state = context.local_state()?;
        let partitions = if filter.topic.is_empty() {
            let mut all = partitions::all(&state, &queue);
            if let Some(number) = filter.partition {
                all.retain(|partition| partition.target.partition == number);
            }
            all
        } else {
            let selected = api::TopicPartitions {
                topic: filter.topic.clone(),
                partitions: filter.partition.into_iter().collect(),
            };
            partitions::named(&state, &queue, &[selected])?
        };
        Ok(Self { queue, partitions, filter })
    }

    /// Returns selected records of a partition, from an offset on.
    async fn read(
        &self,
        context: &Context,
        partition: &GroupPartition,
        from: u64,
        count_max: u32,
        call: RequestContext,
    ) -> Result<Vec<OpenRecord>, Error> {
        let mut request = ListOpenRequest {
            from_offset: from.max(self.filter.offset.unwrap_or(0)),
            error: self.filter.error.clone(),
            count_max: if self.filter.exact_error { COUNT_MAX } else { count_max },
            failed_until_ms: self.filter.failed_until_ms,
            ..ListOpenRequest::default()
        };
        if self.filter.retrying {
            request.set_kind(OpenRecordKind::Failed);
        }
        let log = partition.target.log;
        let mut selected = Vec::new();
        // The leader does not apply `offset` and `exact_error` exactly. This node does that, so it
        // may need several pages from the leader.
        while selected.len() < count_max as usize {
            let mut found = open::list(context, self.queue.id, log, request.clone(), call).await?;
            let is_last = found.len() < request.count_max as usize || self.filter.offset.is_some();
            request.from_offset = found.last().map_or(u64::MAX, |last| last.offset + 1);
            if let Some(offset) = self.filter.offset {
                found.retain(|record| record.offset == offset);
            }
            if self.filter.exact_error {
                found.retain(|record| record.error == self.filter.error);
            }
            selected.append(&mut found);
            if is_last {
                break;
            }
        }
        selected.truncate(count_max as usize);
        Ok(selected)
    }

    /// Settles all selected records, up to a number. With `validate_only`, counts them, and checks
    /// that the queue has room for a redrive.
    async fn settle(
        &self,
        context: &Context,
        max_records: u64,
        settlement: Settlement,
        validate_only: bool,
        call: RequestContext,
    ) -> Result<Changed, Error> {
        let max_records = if max_records == 0 { u64::MAX } else { max_records };
        let mut changed = Changed::default();
        for partition in &self.partitions {
            let mut from = 0;
            let mut redriven_letters = 0;
            while changed.records < max_records {
                let left = (max_records - changed.records).min(COUNT_MAX.into()) as u32;
                let mut found = self.read(context, partition, from, left, call).await?;
                let Some(last) = found.last() else { break };
                from = last.offset + 1;
                let failed_ms = found.iter().map(|record| record.failed_ms);
                changed.last_failed_ms = failed_ms.fold(changed.last_failed_ms, i64::max);
                let mut deleted: Vec<OpenRecord> = Vec::new();
                if matches!(settlement, Settlement::Redrive(_)) {
                    // A record that retention has deleted cannot be delivered, so it is finished.
                    deleted.extend(found.extract_if(.., |record| record.is_deleted));
                    // DURABILITY: the queue would drop an expired record instead of delivering it.
                    let expiry = Expiry::of(context, &self.queue);
                    let (expired, _) =
                        find_expired(context, &self.queue, partition, &found, &expiry, call)
                            .await?;
                    changed.expired += found
                        .extract_if(.., |record| expired.contains(&record.offset))
                        .count() as u64;
                    redriven_letters += found.iter().filter(|record| record.is_dead).count() as u64;
                }
                changed.records += found.len() as u64;
                changed.deleted += deleted.len() as u64;
                assert!(
                    changed.records <= max_records,
                    "{} records are selected, but the request allows only {max_records}",
                    changed.records
                );
                if validate_only {
                    continue;
                }
                let finished = Settlement::FINISH;
                settle_in(context, &self.queue, partition, &deleted, finished, call).await?;
                // Records that have changed since the read were not settled, and do not count.
                let lost =
                    settle_in(context, &self.queue, partition, &found, settlement, call).await?;
                changed.records -= lost;
            }
            if validate_only && redriven_letters > 0 {
                length::check_redrive(context, &self.queue, partition, redriven_letters, call)
                    .await?;
            }
        }
        Ok(changed)
    }
}

/// Settles records of a partition. Returns the number of records that have changed since they
/// were read.
async fn settle_in(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    records: &[OpenRecord],
    settlement: Settlement,
    call: RequestContext,
) -> Result<u64, Error> {
    let mut commands = Vec::new();
    for chunk in records.chunks(SETTLED_MAX) {
        let ids = chunk.iter().map(open::delivery_id);
        let command = settle::command(queue, ids, settlement, "");
        commands.push((partition.target.log, command));
    }
    let mut lost = 0;
    for settled in execute(context, commands, call).await {
        lost += u64::from(settled?.settled.unwrap_or_default().lost.count_ones());
    }
    Ok(lost)
}

/// Serves a ListFailedRecords request: returns a page of the selected records, by partition and
/// offset. A page ends at its number of records or after `PAGE_BYTES`, so the last page can be
/// empty.
pub async fn list(
    context: &Context,
    request: api::ListFailedRecordsRequest,
    call: RequestContext,
) -> Result<api::ListFailedRecordsResponse, Error> {
    let selection = Selection::new(context, request.filter).await?;
    let size = if request.page_size == 0 { COUNT_MAX } else { request.page_size.min(COUNT_MAX) };
    let (first, mut from) = parse_token(&request.page_token)?;
    let mut response = api::ListFailedRecordsResponse::default();
    let mut bytes = 0;
    for (n, partition) in selection.partitions.iter().enumerate().skip(first) {
        let left = size - response.records.len() as u32;
        let listed = selection.read(context, partition, from, left, call).await?;
        let mut lookup = Lookup::new(context, partition, listed.iter().map(|it| it.offset), call);
        for open in listed {
            from = open.offset + 1;
            let content = match &open.record {
                _ if !request.with_records => None,
                // The queue keeps its own copy of some records. The others are read from the log.
                Some(record) => Some(record.clone()),
                None => match lookup.take(open.offset).await {
                    Ok(content) => content.map(|content| content.record),
                    // A damaged or deleted record is listed without its content.
                    Err(error) if error.is_damage() || error.log_start().is_some() => None,
                    Err(error) => return Err(error),
                },
            };
            let record = shown(partition, open, content);
            bytes += record.encoded_len();
            response.records.push(record);
            if response.records.len() as u32 == size || bytes > PAGE_BYTES {
                response.next_page_token = format!("{n}.{from}");
                return Ok(response);
            }
        }
        // The offset in the token applies only to the first partition of the page.
        from = 0;
    }
    Ok(response)
}

/// Parses the token of a page: an index into the selected partitions, and an offset.
fn parse_token(token: &str) -> Result<(usize, u64), Error> {
    if token.is_empty() {
        return Ok((0, 0));
    }
    let parts = token.split_once('.');
    let parsed = parts.and_then(|(n, from)| Some((n.parse().ok()?, from.parse().ok()?)));
    parsed.ok_or_else(|| Error::field("page_token", "that of the previous response"))
}

/// Converts a failed record for clients. `content` is the encoded record. The result has no content
/// if `content` is missing or cannot be decoded.
fn shown(
    partition: &GroupPartition,
    record: OpenRecord,
    content: Option<Bytes>,
) -> api::FailedRecord {
    api::FailedRecord {
        topic: partition.topic.clone(),
        partition: partition.target.partition,
        offset: record.offset,
        failures: record.failures,
        error: record.error,
        first_failed_ms: record.first_failed_ms,
        failed_ms: record.failed_ms,
        is_dead: record.is_dead,
        record: content.and_then(|content| api::LogRecord::decode(content).ok()),
    }
}

/// Leases dead letters to a worker. Returns fewer than requested if other workers lease them first.
pub(super) async fn lease(
    context: &Context,
    queue: &Arc<Group>,
    partitions: Vec<GroupPartition>,
    Demand { count_max, lease_ms, call_id, .. }: Demand,
    call: RequestContext,
) -> Result<Vec<api::Delivery>, Error> {
    let mut deliveries = Vec::new();
    let mut bytes = 0;
    for partition in &partitions {
        let GroupPartition { topic, target } = partition;
        let count_max = (count_max - deliveries.len() as u32).min(SETTLED_MAX as u32);
        if count_max == 0 || bytes > PAGE_BYTES {
            break;
        }
        let mut request = ListOpenRequest { count_max, ..ListOpenRequest::default() };
        request.set_kind(OpenRecordKind::Leasable);
        let mut letters = open::list(context, queue.id, target.log, request, call).await?;
        letters.retain(|letter| !letter.is_deleted);
        // Only letters that fit into the response are leased.
        let mut contents = Vec::new();
        let mut lookup = Lookup::new(context, partition, letters.iter().map(|it| it.offset), call);
        for letter in &mut letters {
            let content = match letter.record.take() {
                Some(record) => Some(Content { append_time_ms: letter.append_time_ms, record }),
                None => lookup.take(letter.offset).await.ok().flatten(),
            };
            bytes += content.as_ref().map_or(0, |content| content.record.len());
            let is_first = deliveries.is_empty() && contents.is_empty();
            if bytes > PAGE_BYTES && !is_first {
                break;
            }
            contents.push(content);
        }
        letters.truncate(contents.len());
        if letters.is_empty() {
            continue;
        }
        let lease = Settlement::LeaseDead(LeaseDead { call: call_id, lease_ms });
        let command = settle::command(queue, letters.iter().map(open::delivery_id), lease, "");
        let settled =
            execute_one(context, target.log, command, call).await?.settled.unwrap_or_default();
        for (n, (letter, content)) in letters.into_iter().zip(contents).enumerate() {
            if settled.leased >> n & 1 == 0 {
                continue;
            }
            // The lease is a new delivery of the record.
            let mut id = open::delivery_id(&letter);
            id.delivery += 1;
            let receipt =
                Receipt { group: queue.id, topic: topic.clone(), partition: target.partition, id };
            // An unreadable record stays a dead letter.
            let Some(Content { append_time_ms, record }) = content else { continue };
            deliveries.push(api::Delivery {
                receipt: receipt.to_string(),
                record: api::LogRecord::decode(record).ok(),
                attempt: letter.failures + 1,
                topic: topic.clone(),
                partition: target.partition,
                offset: letter.offset,
                append_time_ms,
                redelivered: true,
            });
        }
    }
    Ok(deliveries)
}

/// Returns the oldest dead letters from an offset on that no worker has, each with its content. The
/// content is missing if the offset has no record any more. Leaves out damaged records.
pub(crate) async fn oldest(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    from_offset: u64,
    call: RequestContext,
) -> Result<Vec<(OpenRecord, Option<Content>)>, Error> {
    let mut request =
        ListOpenRequest { from_offset, count_max: COUNT_MAX, ..ListOpenRequest::default() };
    request.set_kind(OpenRecordKind::Leasable);
    let letters = open::list(context, queue.id, partition.target.log, request, call).await?;
    let mut lookup = Lookup::new(context, partition, letters.iter().map(|it| it.offset), call);
    let mut found = Vec::new();
    let mut bytes = 0;
    for mut letter in letters {
        if bytes > PAGE_BYTES {
            break;
        }
        let content = if let Some(record) = letter.record.take() {
            Some(Content { append_time_ms: letter.append_time_ms, record })
        } else if letter.is_deleted {
            None
        } else {
            match lookup.take(letter.offset).await {
                // The record stays a dead letter, where an operator finds it.
                Err(error) if error.is_damage() => continue,
                content => content?,
            }
        };
        bytes += content.as_ref().map_or(0, |content| content.record.len());
        found.push((letter, content));
    }
    Ok(found)
}

/// Finishes dead letters of a partition, unless they have changed since they were read.
pub(crate) async fn finish(
    context: &Context,
    queue: &Group,
    partition: &GroupPartition,
    letters: &[OpenRecord],
    call: RequestContext,
) -> Result<(), Error> {
    settle_in(context, queue, partition, letters, Settlement::FINISH, call).await?;
    Ok(())
}

pub async fn redrive(
    context: &Context,
    request: api::RedriveRecordsRequest,
    call: RequestContext,
) -> Result<api::RedriveRecordsResponse, Error> {
    let selection = Selection::new(context, request.filter).await?;
    let redrive = Settlement::REDRIVE;
    if selection.queue.settings().max_length.is_some() && !request.validate_only {
        // A refused request must change no partition, so all partitions are checked first.
        selection.settle(context, request.max_records, redrive, true, call).await?;
    }
    let changed =
        selection.settle(context, request.max_records, redrive, request.validate_only, call);
    let Changed { records, deleted, expired, .. } = changed.await?;
    Ok(api::RedriveRecordsResponse { records, deleted, expired })
}

pub async fn drop(
    context: &Context,
    request: api::DropRecordsRequest,
    call: RequestContext,
) -> Result<api::DropRecordsResponse, Error> {
    drop_counted(context, request, &context.counters().queue_purged, call).await
}

/// Like [`drop()`], and adds the dropped records to `counter`.
pub(super) async fn drop_counted(
    context: &Context,
    request: api::DropRecordsRequest,
    counter: &AtomicU64,
    call: RequestContext,
) -> Result<api::DropRecordsResponse, Error> {
    let selection = Selection::new(context, request.filter).await?;
    let finish = Settlement::FINISH;
    let changed =
        selection.settle(context, request.max_records, finish, request.validate_only, call);
    let Changed { records, last_failed_ms, .. } = changed.await?;
    if !request.validate_only {
        crate::counters::add(counter, records);
    }
    Ok(api::DropRecordsResponse { records, last_failed_ms })
}
