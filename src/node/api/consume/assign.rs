//! Resolves the partitions that a client names, with their start offsets.

use quipu_protocol::proto::v1::{Assignment, ConsumeAssign, PartitionOffset};

use super::multi_fetch::Position;
use crate::api::context::Context;
use crate::api::convert::{self, OffsetSpec};
use crate::api::error::Error;
use crate::api::limits::NAMED_PARTITIONS_MAX;
use crate::api::log::offsets::resolve_start_offsets;
use crate::api::lookup::PartitionRef;
use crate::peer::RequestContext;

/// Looks up the partitions of a request and their start offsets.
pub(super) async fn assign(
    context: &Context,
    request: &ConsumeAssign,
    call: RequestContext,
) -> Result<Vec<(PartitionRef, Position)>, Error> {
    let starts = starts(context, request).await?;
    let targets: Vec<_> = starts.iter().map(|(_, target)| *target).collect();
    let found = resolve_start_offsets(context, &request.topic, starts, call).await?;
    let position = |found: &PartitionOffset| Position {
        next_offset: found.offset,
        high_watermark: found.high_watermark,
        log_start_offset: found.log_start_offset,
    };
    Ok(targets.into_iter().zip(found.iter().map(position)).collect())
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
        ..Assignment::default()
    }
}

async fn starts(
    context: &Context,
    request: &ConsumeAssign,
) -> Result<Vec<(OffsetSpec, PartitionRef)>, Error> {
    let topic = request.topic.as_str();
    let id = request.topic_id.as_str();
    let mut partitions = Vec::new();
    if request.partitions.is_empty() {
        let start = convert::parse_offset_spec("start", request.start.clone())?;
        let count = context.lookup(topic, id).await?.topic().partitions.len() as u32;
        for partition in 0..count {
            partitions.push((start, context.target(topic, id, partition).await?));
        }
    }
    if request.partitions.len() > NAMED_PARTITIONS_MAX || partitions.len() > NAMED_PARTITIONS_MAX {
        let expected = format!("at most {NAMED_PARTITIONS_MAX} partitions");
        return Err(Error::field("partitions", expected));
    }
    for named in &request.partitions {
        let start = convert::parse_offset_spec("partitions.start", named.start.clone())?;
        let target = context.target(topic, id, named.partition).await?;
        if partitions.iter().any(|(_, other)| other.partition == target.partition) {
            return Err(Error::field("partitions", "different from each other"));
        }
        partitions.push((start, target));
    }
    Ok(partitions)
}
