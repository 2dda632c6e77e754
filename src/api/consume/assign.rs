//! Resolves the partitions that a client names, with their start and end offsets.

use std::collections::BTreeSet;
use std::iter::zip;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use quipu_protocol::proto::v1::{
    self as api, Assignment, ConsumeAssign, PartitionOffset, PartitionStart,
};

use super::multi_fetch::Position;
use crate::context::lookup::PartitionRef;
use crate::convert::{OffsetSpec, parse_offset_spec};
use crate::peer::{CallSource, RequestContext};
use crate::queue::declared::check_topic_not_exclusive;
use crate::read::latest::partitions_to_read;
use crate::read::offsets::{look_up, resolve_start_offsets};
use crate::read::{clocks, position};
use crate::{Context, Error, Freshness};

/// Partitions, each with the offsets at which reading begins and ends.
pub(super) type Assigned = Vec<(PartitionRef, Position)>;

/// The records that a client wants from one partition.
struct Wanted {
    target: PartitionRef,
    start: OffsetSpec,
    /// Replaces the offset that `start` resolves to. Its records may have been deleted.
    resumed_at: Option<u64>,
    end: Option<OffsetSpec>,
    expects_all_keys: bool,
}

/// Looks up the partitions of a request, and the offsets at which reading begins and ends.
/// Also returns the warning of [`clocks::compare`].
pub(super) async fn assign(
    context: &Context,
    request: &ConsumeAssign,
    call: RequestContext,
) -> Result<(Assigned, Option<String>), Error> {
    if request.in_key_partition && (request.key.is_none() || request.end.is_none()) {
        return Err(Error::field("in_key_partition", "false, unless there are `key` and `end`"));
    }
    if let Some(from) = &request.position {
        position::check_key("position", from, request.key.as_ref())?;
    }
    if let Some(from) = exact_position(request) {
        position::check_history(context, &request.topic, from).await?;
    }
    let wanted = wanted(context, request).await?;
    if let Some(first) = wanted.first() {
        check_topic_not_exclusive(&request.topic, &first.target.config)?;
    }
    let starts = wanted.iter().map(|wanted| (wanted.start, wanted.target)).collect();
    let starts = resolve_start_offsets(context, &request.topic, starts, call).await;
    let starts = match exact_position(request) {
        Some(from) => position::check_starts(&request.topic, from, starts)?,
        None => starts?,
    };
    let found = context.lookup(&request.topic, "").await?;
    let reading_since_ms = position::reading_since_ms(found.topic(), request, &starts)?;
    let ends = ends(context, &request.topic, &wanted, &starts, call).await?;
    let mut assigned = Vec::with_capacity(wanted.len());
    let mut by_time = Vec::new();
    for ((wanted, start), end) in wanted.iter().zip(starts).zip(ends) {
        let end_offset = end.as_ref().map(|end| end.offset);
        if wanted.start.lacks_clock() {
            by_time.push((wanted.target, start.clone()));
        }
        if wanted.end.is_some_and(OffsetSpec::lacks_clock) {
            by_time.extend(end.map(|end| (wanted.target, end)));
        }
        let position = Position {
            next_offset: wanted.resumed_at.unwrap_or(start.offset),
            high_watermark: start.high_watermark,
            log_start_offset: start.log_start_offset,
            end_offset,
            expects_all_keys: wanted.expects_all_keys,
            reading_since_ms,
            tombstones_deleted_before: Some(start.tombstones_deleted_before),
        };
        assigned.push((wanted.target, position));
    }
    Ok((assigned, clocks::compare(context, &request.topic, by_time, call).await))
}

/// Returns the position of a request if the stream must continue it without a gap.
pub(super) fn exact_position(request: &ConsumeAssign) -> Option<&api::Position> {
    if request.allow_gaps { None } else { request.position.as_ref() }
}

/// Yields the partitions that a topic gets after `assigned`, if the client reads the whole topic.
/// The client would otherwise miss their records without an error.
pub(super) fn additions(
    context: &Context,
    request: &ConsumeAssign,
    assigned: &Assigned,
    origin: CallSource,
) -> BoxStream<'static, Result<Assigned, Error>> {
    if !request.partitions.is_empty() || request.end.is_some() {
        return stream::pending().boxed();
    }
    let targets = assigned.iter().map(|(target, _)| *target);
    let last = targets.max_by_key(|target| target.partition).expect("a topic has a partition");
    let reading_since_ms = assigned.first().map_or(0, |(_, at)| at.reading_since_ms);
    let context = context.clone();
    let topic = request.topic.clone();
    let additions = stream::try_unfold(last, move |last| {
        let context = context.clone();
        let topic = topic.clone();
        async move {
            let mut added = wait_for_addition(&context, topic, last, origin).await?;
            added.iter_mut().for_each(|(_, at)| at.reading_since_ms = reading_since_ms);
            let last = added.last().map_or(last, |(target, _)| *target);
            Ok(Some((added, last)))
        }
    });
    additions.boxed()
}

/// Waits until a topic has partitions after `last`, and looks up their first offsets.
async fn wait_for_addition(
    context: &Context,
    topic: String,
    last: PartitionRef,
    origin: CallSource,
) -> Result<Assigned, Error> {
    let first = last.partition + 1;
    let mut states = context.node().watch_state();
    let count = loop {
        let state = states.borrow_and_update().clone();
        let found = state.topic(last.topic());
        let count = found.map_or(0, |topic| topic.partitions.len() as u32);
        if count > first {
            break count;
        }
        drop(state);
        if states.changed().await.is_err() {
            // The node stops, which also ends the stream.
            return std::future::pending().await;
        }
    };
    let start = Some(OffsetSpec::Earliest.into());
    let partitions = (first..count).map(|partition| PartitionStart {
        partition,
        start: start.clone(),
        ..PartitionStart::default()
    });
    let request = ConsumeAssign {
        topic,
        topic_id: last.topic_id.to_string(),
        partitions: partitions.collect(),
        ..ConsumeAssign::default()
    };
    Ok(assign(context, &request, RequestContext::with_default_timeout(origin)).await?.0)
}

/// Describes a partition as the response does.
pub(super) fn describe(topic: &str, target: &PartitionRef, position: Position) -> Assignment {
    Assignment {
        assignment_id: target.partition.into(),
        topic: topic.to_owned(),
        topic_id: target.topic_id.to_string(),
        partition: target.partition,
        next_offset: position.next_offset,
        high_watermark: position.high_watermark,
        log_start_offset: position.log_start_offset,
        end_offset: position.end_offset,
        reading_since_ms: position.reading_since_ms,
        ..Assignment::default()
    }
}

/// Returns the partitions that a request names, or all partitions of the topic if it names none.
/// Validates their start and end positions, but does not look up the offsets yet.
async fn wanted(context: &Context, request: &ConsumeAssign) -> Result<Vec<Wanted>, Error> {
    let topic = request.topic.as_str();
    let id = match &request.position {
        Some(from) if !from.topic_id.is_empty() => &from.topic_id,
        _ => &request.topic_id,
    };
    let offsets = request.position.as_ref().map(|from| &from.offsets);
    let common_start = || match (&request.start, offsets) {
        (None, Some(_)) if request.allow_gaps => Ok(OffsetSpec::Earliest),
        // The reader has seen no record of this partition, so it must not miss a deleted one.
        (None, Some(_)) => Ok(OffsetSpec::Offset(0)),
        (start, _) => parse_offset_spec("start", start.clone()),
    };
    let mut partitions = request.partitions.clone();
    if partitions.is_empty() {
        if request.end.is_some() {
            // A read with an end does not get the partitions that are added later. With outdated
            // metadata, the read would succeed without the records of partitions that were just
            // added.
            context.state(Freshness::Recent).await?;
        }
        let key = request.key.as_ref().filter(|_| request.in_key_partition);
        let to_read = partitions_to_read(context.lookup(topic, id).await?.topic(), key);
        // A partition of the position that the topic lacks is reported below.
        let known = offsets.into_iter().flat_map(|offsets| offsets.keys().copied());
        for partition in BTreeSet::from_iter(to_read.into_iter().chain(known)) {
            partitions.push(PartitionStart { partition, ..PartitionStart::default() });
        }
    }
    let common_end = parse_end("end", request.end.clone())?;
    // Each partition must exist and differ from the others, which limits their number.
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();
    for named in partitions {
        let (start, resumed_at) = match offsets.and_then(|offsets| offsets.get(&named.partition)) {
            Some(offset) if request.allow_gaps => (OffsetSpec::Earliest, Some(*offset)),
            Some(offset) => (OffsetSpec::Offset(*offset), None),
            None if named.start.is_some() => {
                (parse_offset_spec("partitions.start", named.start)?, None)
            }
            None => (common_start()?, None),
        };
        // The end of a partition takes precedence over the end of the request.
        let end = parse_end("partitions.end", named.end)?.or(common_end);
        let target = context.target(topic, id, named.partition).await?;
        if !seen.insert(target.partition) {
            return Err(Error::field("partitions", "different from each other"));
        }
        // A resumed replay names the end offsets that it got at first, and repeats the common end.
        let expects_all_keys = [end, common_end].contains(&Some(OffsetSpec::Acknowledged));
        all.push(Wanted { target, start, resumed_at, end, expects_all_keys });
    }
    Ok(all)
}

fn parse_end(
    field: &'static str,
    end: Option<api::OffsetSpec>,
) -> Result<Option<OffsetSpec>, Error> {
    let Some(end) = end else { return Ok(None) };
    // An end in the future skips no record, unlike a start.
    match parse_offset_spec(field, Some(api::OffsetSpec { allow_future_time: true, ..end }))? {
        // A client that has stored a record must find it in its replay.
        OffsetSpec::Readable => Ok(Some(OffsetSpec::Acknowledged)),
        OffsetSpec::Time(time_ms, clock) => Ok(Some(OffsetSpec::EndTime(time_ms, clock))),
        end => Ok(Some(end)),
    }
}

/// Returns the end of each partition that has an end.
async fn ends(
    context: &Context,
    topic: &str,
    wanted: &[Wanted],
    starts: &[PartitionOffset],
    call: RequestContext,
) -> Result<Vec<Option<PartitionOffset>>, Error> {
    let question = |wanted: &Wanted, start: &PartitionOffset| match wanted.end? {
        // The leader that has answered for the start has named its end, too.
        OffsetSpec::Offset(_) | OffsetSpec::Acknowledged if start.leader_epoch > 0 => None,
        // The offset need not exist.
        OffsetSpec::Offset(_) => Some((OffsetSpec::Acknowledged, wanted.target)),
        end => Some((end, wanted.target)),
    };
    let questions = zip(wanted, starts).filter_map(|(wanted, start)| question(wanted, start));
    let mut answers = look_up(context, topic, questions.collect(), call).await?.into_iter();
    let mut ends = Vec::with_capacity(wanted.len());
    for (wanted, start) in zip(wanted, starts) {
        let mut found = match question(wanted, start) {
            Some(_) => answers.next().expect("each question has an answer"),
            None => PartitionOffset { offset: start.acknowledged_end, ..start.clone() },
        };
        if let Some(OffsetSpec::Offset(offset)) = wanted.end {
            found.offset = found.offset.min(offset);
        }
        ends.push(wanted.end.map(|_| found));
    }
    Ok(ends)
}
