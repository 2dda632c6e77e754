//! Reads the next records of a partition if their content decides when they are delivered.

use std::ops::Range;

use prost::Message as _;
use quipu_engine::partition::{UPCOMING_MAX, Upcoming, UpcomingRecord};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{DELIVER_AT, now_ms};

use super::content::fetch_from;
use crate::api::consume::records::select;
use crate::api::context::Context;
use crate::api::counters::add;
use crate::api::error::Error;
use crate::api::group::partitions::GroupPartition;
use crate::peer::RequestContext;

/// Returns the time before which a queue does not deliver a record, if it is in the future.
pub(super) fn delivery_time(record: &api::LogRecord) -> Option<i64> {
    let header = record.headers.iter().find(|header| header.name == DELIVER_AT)?;
    let deliver_at_ms = std::str::from_utf8(header.value.as_deref()?).ok()?.parse().ok()?;
    (deliver_at_ms > now_ms()).then_some(deliver_at_ms)
}

/// Reads the records with these offsets. Without keys, it ends before the first record that can be delivered.
pub(super) async fn read(
    context: &Context,
    GroupPartition { topic, target }: &GroupPartition,
    is_keyed: bool,
    Range { start, end }: Range<u64>,
    call: RequestContext,
) -> Result<Upcoming, Error> {
    let mut upcoming = Upcoming { start, end: start, records: Vec::new() };
    let end_max = end.min(start + UPCOMING_MAX as u64);
    let response = match fetch_from(context, topic, target, start..end_max, call).await {
        Ok(response) => response,
        Err(error) => match error.log_start() {
            // Retention has deleted the records before.
            Some(log_start) => {
                add(&context.counters().records_missed, log_start - start);
                return Ok(Upcoming { end: log_start, ..upcoming });
            }
            None => return unreadable(upcoming, is_keyed, error),
        },
    };
    for stored in response.batches {
        let records = match select(context, stored, start..end_max).await {
            Ok(records) => records,
            Err(error) => return unreadable(upcoming, is_keyed, error),
        };
        for (offset, record) in records {
            let record = api::LogRecord::decode(record);
            let record = record.map_err(|_| Error::Unexpected("a record is invalid"))?;
            let deliver_at_ms = delivery_time(&record).unwrap_or(0);
            if !is_keyed && deliver_at_ms == 0 {
                // The queue passes the offsets without records before this record in one step.
                return Ok(Upcoming { end: offset, ..upcoming });
            }
            let key = record.key.filter(|_| is_keyed).map(|key| crc32fast::hash(&key));
            upcoming.records.push(UpcomingRecord { offset, deliver_at_ms, key });
            upcoming.end = offset + 1;
        }
    }
    // There can be offsets without records.
    upcoming.end = upcoming.end.max(response.next_offset.min(end_max));
    Ok(upcoming)
}

/// Counts the newest records among these offsets that wait for their delivery time.
pub(crate) async fn count_delayed(
    context: &Context,
    partition: &GroupPartition,
    Range { start, end }: Range<u64>,
    call: RequestContext,
) -> Result<u64, Error> {
    let newest = start.max(end.saturating_sub(UPCOMING_MAX as u64))..end;
    if newest.is_empty() {
        return Ok(0);
    }
    // As for a keyed queue, the read continues after records that can be delivered.
    let upcoming = read(context, partition, true, newest, call).await?;
    Ok(upcoming.records.iter().filter(|record| record.deliver_at_ms > 0).count() as u64)
}

/// Lets a damaged record pass, so that it becomes a dead letter.
fn unreadable(mut upcoming: Upcoming, is_keyed: bool, error: Error) -> Result<Upcoming, Error> {
    if !upcoming.records.is_empty() {
        return Ok(upcoming);
    }
    if !is_keyed || !error.is_damage() {
        return Err(error);
    }
    let offset = upcoming.start;
    upcoming.records.push(UpcomingRecord { offset, ..UpcomingRecord::default() });
    upcoming.end = offset + 1;
    Ok(upcoming)
}
