//! The length of a queue, which is the number of records that wait for a worker, and its maximum.
//!
//! A full queue either drops its oldest records, or rejects new ones. In the first case, the leader
//! of each partition [trims](trim) the queue after the records are stored. In the second case, the
//! leader [checks](crate::progress::room) the length before it appends a batch.

use std::ops::Range;

use quipu_engine::group::{Group, MaxLength};
use quipu_engine::partition::{Command, QueueCounts, TrimQueue};

use super::newest::Newest;
use crate::commands::execute_one;
use crate::context::lookup::PartitionRef;
use crate::convert::OffsetSpec;
use crate::counters::add;
use crate::peer::RequestContext;
use crate::progress::room::waiting_in;
use crate::progress::{lag, partitions};
use crate::read::offsets::look_up;
use crate::{Context, Error};

/// The records of a queue in all its partitions.
#[derive(Debug, Clone, Copy, Default)]
pub struct Length {
    /// The number of records that wait for a worker.
    pub waiting: u64,
    /// The number of records that wait for their delivery time.
    pub delayed: u64,
    /// The number of dead letters.
    pub dead: u64,
}

/// Counts the records of a queue, including the effect of all confirmed commands. Trims the queue
/// first if it is too long and has no consumer that could take the excess.
pub(crate) async fn measure(
    context: &Context,
    queue: &Group,
    call: RequestContext,
) -> Result<Length, Error> {
    let partitions = partitions::all(&*context.local_state()?, queue);
    let found = lag::inspect(context, queue.id, partitions::starts(queue, &partitions), call).await;
    let mut length = Length::default();
    for (partition, found) in partitions.iter().zip(found) {
        let found = found?;
        let mut waiting = waiting_in(&found);
        if let Some(MaxLength { records, rejects_new: false }) = queue.settings().max_length
            && waiting > records
            && !queue.has_consumers()
        {
            let counts = QueueCounts {
                cursor: found.offset.max(found.log_start_offset),
                first_pending: found.first_unfinished,
                blocked: found.blocked,
                retrying: found.retrying,
                ..QueueCounts::default()
            };
            // If one read does not cover the queue, `tasks::upkeep` drops the rest in a moment.
            let mut newest = Newest::default();
            newest.read(context, partition, counts, records, found.high_watermark, call).await?;
            if let Some(new) = newest.countable(counts, records) {
                while trim(context, queue, &partition.target, new.clone(), call).await? > 0 {}
            }
            waiting = records;
        }
        length.waiting += waiting;
        length.delayed += found.delayed;
        length.dead += found.dead_letters;
    }
    Ok(length)
}

/// Drops some of the oldest records of a partition, if more than the maximum length wait. `new` is
/// the result of [`Newest::countable`]. Returns the number of dropped offsets.
pub(crate) async fn trim(
    context: &Context,
    queue: &Group,
    target: &PartitionRef,
    new: Range<u64>,
    call: RequestContext,
) -> Result<u64, Error> {
    let Some(MaxLength { records, rejects_new: false }) = queue.settings().max_length else {
        return Ok(0);
    };
    let trim = TrimQueue {
        group: queue.id,
        start: queue.start_offset(target.topic(), target.partition).unwrap_or(0),
        generation: queue.first_generation(),
        length_max: records,
        cursor: new.start,
        end: new.end,
        keeps_dropped: queue.settings().dead_letter_route.is_some(),
    };
    let applied = execute_one(context, target.log, Command::TrimQueue(trim), call).await?;
    let trimmed = applied.leased.unwrap_or_default();
    context.counters().count_missed(queue.id, trimmed.skipped);
    add(&context.counters().queue_trimmed, trimmed.count.into());
    Ok(trimmed.count.into())
}

/// Fails if a partition would drop records after a redrive of so many dead letters.
///
/// DURABILITY: redriven records are the oldest ones, so the next trim would drop them.
pub(super) async fn check_redrive(
    context: &Context,
    queue: &Group,
    partitions::GroupPartition { topic, target }: &partitions::GroupPartition,
    letters: u64,
    call: RequestContext,
) -> Result<(), Error> {
    let Some(MaxLength { records, rejects_new: false }) = queue.settings().max_length else {
        return Ok(());
    };
    let partition = target.partition;
    let start = queue.start_offset(target.topic(), partition).unwrap_or(0);
    let found = lag::inspect(context, queue.id, vec![(target.log, start)], call).await.pop();
    let mut found = found.expect("the partition has a result")?;
    // The records in and behind an open transaction take their room as soon as it commits.
    let end = look_up(context, topic, vec![(OffsetSpec::Acknowledged, *target)], call).await?.pop();
    found.high_watermark = end.expect("the partition has a result").offset;
    let room = records.saturating_sub(waiting_in(&found));
    if letters > room {
        return Err(Error::Precondition(format!(
            "the queue would drop redriven records: its maximum length leaves room for {room} of \
             {letters} in {topic}/{partition}; redrive fewer with --max-records, or raise \
             --max-length"
        )));
    }
    Ok(())
}
