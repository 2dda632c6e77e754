//! Resolves the partitions of a group and positions in them.
//!
//! # Invariants
//! * The start of a group is resolved to offsets when the group is created. Otherwise, `latest`
//!   would skip records after a restart.
//! * A commit writes only to topics that the group reads, so that the group's users cannot fill
//!   other logs.

use std::collections::{BTreeMap, BTreeSet};

use quipu_engine::cluster::command::Topic;
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::{Group, StartOffset, TopicStartOffsets, subscription};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{Id, LogId};
use tokio::time::Instant;

use super::lag;
use crate::context::lookup::PartitionRef;
use crate::convert::{self, OffsetSpec};
use crate::limits::NAMED_PARTITIONS_MAX;
use crate::peer::RequestContext;
use crate::read::clocks;
use crate::read::offsets::{look_up, wait_for_transactions};
use crate::{Context, Error};

/// A partition that a group reads.
#[derive(Debug, Clone)]
pub struct GroupPartition {
    /// The name of its topic.
    pub topic: String,
    pub target: PartitionRef,
}

pub fn partitions_of(topic: &Topic) -> impl Iterator<Item = GroupPartition> {
    (0..topic.partitions.len() as u32).map(|partition| partition_of(topic, partition))
}

fn partition_of(topic: &Topic, partition: u32) -> GroupPartition {
    GroupPartition { topic: topic.name.clone(), target: target(topic, partition) }
}

pub fn target(topic: &Topic, partition: u32) -> PartitionRef {
    let topic_id = topic.root.uuid();
    let log = topic.log_id(partition);
    let config = topic.config;
    let accepts_records = topic.accepts_records();
    let needs_keys = topic.is_compacted();
    PartitionRef { topic_id, partition, log, config, accepts_records, needs_keys }
}

/// Returns all partitions that a group reads, by topic and number.
pub(crate) fn all(state: &State, group: &Group) -> Vec<GroupPartition> {
    let mut topics: Vec<&Topic> = subscription::topics(state, group).collect();
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    topics.into_iter().flat_map(partitions_of).collect()
}

/// Returns the partitions that a request names, each once, or all partitions of the group.
///
/// # Errors
/// A partition does not exist, or the group does not read it.
pub(crate) fn named(
    state: &State,
    group: &Group,
    requested: &[api::TopicPartitions],
) -> Result<Vec<GroupPartition>, Error> {
    if requested.is_empty() {
        return Ok(all(state, group));
    }
    let count: usize = requested.iter().map(|topic| topic.partitions.len().max(1)).sum();
    check_count("topics", count, state, group)?;
    let mut named = BTreeMap::new();
    let mut complete = BTreeSet::new();
    for api::TopicPartitions { topic: name, partitions } in requested {
        let Some(topic) = state.topic_named(name) else {
            return Err(Error::UnknownTopic(name.clone()));
        };
        check_reads(group, topic)?;
        let existing = topic.partitions.len();
        for &partition in partitions {
            if partition as usize >= existing {
                let topic = name.clone();
                return Err(Error::UnknownPartition { topic, partition, partitions: existing });
            }
        }
        // An empty list means all partitions. They are added once, even if the topic is repeated.
        if partitions.is_empty() && complete.insert(name) {
            named.extend((0..existing as u32).map(|n| ((name, n), partition_of(topic, n))));
        }
        named.extend(partitions.iter().map(|n| ((name, *n), partition_of(topic, *n))));
    }
    Ok(named.into_values().collect())
}

/// Fails if a request names too many partitions. It may always name all that its group reads.
pub(crate) fn check_count(
    field: &'static str,
    count: usize,
    state: &State,
    group: &Group,
) -> Result<(), Error> {
    if count > NAMED_PARTITIONS_MAX && count > all(state, group).len() {
        let expected = format!("at most {NAMED_PARTITIONS_MAX} partitions, or all of the group");
        return Err(Error::field(field, expected));
    }
    Ok(())
}

/// Fails unless the group reads a topic. Otherwise, a user of the group could write to the logs of
/// other topics.
pub(crate) fn check_reads(group: &Group, topic: &Topic) -> Result<(), Error> {
    if subscription::reads(group, topic) {
        return Ok(());
    }
    let expected = format!("topics that group {:?} reads, unlike {:?}", group.name, topic.name);
    Err(Error::field("topics", expected))
}

/// The place at which a group begins, or continues after a reset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupStart {
    At(OffsetSpec),
    /// The committed offsets of the group with this name.
    Group(String),
}

impl GroupStart {
    pub(crate) const EARLIEST: Self = Self::At(OffsetSpec::Earliest);
    pub(crate) const LATEST: Self = Self::At(OffsetSpec::Readable);

    /// Converts a position of the API.
    ///
    /// # Errors
    /// The position is missing or invalid.
    pub(crate) fn parse(
        given: Option<api::OffsetSpec>,
        field: &'static str,
    ) -> Result<Self, Error> {
        use api::offset_spec::Spec;
        if let Some(api::OffsetSpec { spec: Some(Spec::Group(group)), .. }) = given {
            return Ok(Self::Group(group));
        }
        match convert::parse_offset_spec(field, given)? {
            OffsetSpec::EndTime(..) => Err(Error::field(field, "a start, not an end")),
            spec => Ok(Self::At(spec)),
        }
    }

    /// Returns the form that a group keeps for display. Its offsets are stored beside it.
    pub(crate) fn stored(&self) -> StartOffset {
        match *self {
            Self::At(OffsetSpec::Earliest) => StartOffset::Earliest(true),
            Self::At(OffsetSpec::Readable | OffsetSpec::Acknowledged) => StartOffset::Latest(true),
            Self::At(OffsetSpec::Offset(offset)) => StartOffset::Offset(offset),
            Self::At(OffsetSpec::Time(ms, _) | OffsetSpec::EndTime(ms, _)) => {
                StartOffset::TimeMs(ms)
            }
            Self::Group(ref name) => StartOffset::Group(name.clone()),
        }
    }
}

/// Returns the offset of a position in each partition, or the error, in the order of the
/// partitions.
///
/// # Errors
/// The position is that of a group that does not exist, or of a queue with unfinished records. Or
/// it is a time that may mean another clock.
pub async fn offsets(
    context: &Context,
    start: &GroupStart,
    partitions: &[GroupPartition],
    call: RequestContext,
) -> Result<Vec<Result<u64, Error>>, Error> {
    let spec = match start {
        GroupStart::At(spec) => *spec,
        GroupStart::Group(name) => return positions(context, name, partitions, call).await,
    };
    // Each partition has its own call, so that an error affects no other partition.
    let one = |found: &GroupPartition| {
        let topic = found.topic.clone();
        let target = found.target;
        async move {
            let mut found = look_up(context, &topic, vec![(spec, target)], call).await?;
            found.pop().ok_or(Error::Unexpected("a look-up found nothing"))
        }
    };
    let found: Vec<Result<_, Error>> = super::buffered(partitions.iter().map(one)).await;
    if spec.lacks_clock() {
        let mut by_topic: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (partition, at) in partitions.iter().zip(&found) {
            let at = at.as_ref().ok().map(|at| (partition.target, at.clone()));
            by_topic.entry(&partition.topic).or_default().extend(at);
        }
        for (topic, found) in by_topic {
            // A warning would come too late for a group, whose members act on its offsets.
            if let Some(warning) = clocks::compare(context, topic, found, call).await {
                return Err(Error::Precondition(format!("nothing was changed, because {warning}")));
            }
        }
    }
    Ok(found.into_iter().map(|at| at.map(|at| at.offset)).collect())
}

/// Returns the offset after the acknowledged records of each partition, as soon as no transaction
/// is open before that offset. A partition fails if that takes half of the call's time.
pub(crate) async fn acknowledged_ends(
    context: &Context,
    partitions: &[GroupPartition],
    call: RequestContext,
) -> Vec<Result<u64, Error>> {
    let deadline = Instant::now() + call.time_left() / 2;
    let one = |found: &GroupPartition| wait_for_end(context, found.clone(), deadline, call);
    super::buffered(partitions.iter().map(one)).await
}

async fn wait_for_end(
    context: &Context,
    GroupPartition { topic, target }: GroupPartition,
    deadline: Instant,
    call: RequestContext,
) -> Result<u64, Error> {
    let ends = wait_for_transactions(context, &topic, vec![target], deadline, call).await?;
    Ok(ends.first().ok_or(Error::Unexpected("a look-up found nothing"))?.acknowledged_end)
}

/// Returns the offsets of another group. In partitions that it does not read, returns the log
/// start.
async fn positions(
    context: &Context,
    name: &str,
    partitions: &[GroupPartition],
    call: RequestContext,
) -> Result<Vec<Result<u64, Error>>, Error> {
    let state = context.node().state();
    let Some(group) = state.groups().named(name) else {
        return Err(Rejection::UnknownGroup(name.to_owned()).into());
    };
    let found = lag::inspect(context, group.id, starts(group, partitions), call).await;
    // DURABILITY: a queue's offset has already passed its leased, delayed and retrying records.
    let pending: u64 = found.iter().flatten().map(|p| lag::unfinished(p) - p.dead_letters).sum();
    if pending > 0 {
        return Err(Error::Precondition(format!(
            "starting at the offsets of queue {name:?} would skip its unfinished records \
             ({pending}); let its workers finish them, or start at an offset or a time"
        )));
    }
    Ok(found.into_iter().map(|found| found.map(|p| p.offset.max(p.log_start_offset))).collect())
}

/// Returns the log of each partition with the group's start offset.
pub(crate) fn starts(group: &Group, partitions: &[GroupPartition]) -> Vec<(LogId, u64)> {
    let mut starts = Vec::with_capacity(partitions.len());
    for found in partitions {
        let PartitionRef { partition, log, .. } = found.target;
        starts.push((log, group.start_offset(found.target.topic(), partition).unwrap_or(0)));
    }
    starts
}

/// Looks up the start offsets of a group in all partitions of some topics.
pub(crate) async fn start_offsets(
    context: &Context,
    partitions: &[GroupPartition],
    start: &GroupStart,
    call: RequestContext,
) -> Result<Vec<TopicStartOffsets>, Error> {
    let offsets = offsets(context, start, partitions, call).await?;
    let mut starts: BTreeMap<Id, Vec<u64>> = BTreeMap::new();
    for (partition, offset) in partitions.iter().zip(offsets) {
        starts.entry(partition.target.topic()).or_default().push(offset?);
    }
    Ok(starts.into_iter().map(|(topic, offsets)| TopicStartOffsets { topic, offsets }).collect())
}
