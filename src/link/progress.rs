//! The progress of clusters that copy topics of this one.
//!
//! Each of them is a consumer group of the mode `Mode::Link`. So topics with `retention=consumed`
//! keep the records that it needs, and operators see its progress like that of any other group.
//!
//! # Invariants
//! * The first offset that another cluster needs is stored in the log, so that the origin still
//!   keeps those records after a restart.

use quipu_api::commands::execute;
use quipu_api::group::admin::hold_records;
use quipu_api::limits::NAMED_PARTITIONS_MAX;
use quipu_api::peer::RequestContext;
use quipu_api::progress::lag;
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, Topic};
use quipu_engine::group::subscription::may_need;
use quipu_engine::group::{
    DeleteGroup, GROUPS_MAX, Group, GroupKind, SetLinkGroup, Start, StartOffset, link_group_name,
};
use quipu_engine::partition::{Command, GroupId, ResetOffsets};
use quipu_protocol::proto::internal::GroupOffset;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{Level, LogId, now_ms};
use uuid::Uuid;

use super::calls::check_patterns;

/// Maximum number of topics and patterns in each list of a request.
const TOPICS_MAX: usize = 10_000;

/// The first offset that another cluster needs in a partition.
struct NeededOffset {
    /// The index of the partition in the report.
    number: usize,
    log: LogId,
    /// The offset at which the group of the other cluster starts if it has no stored offset.
    start: u64,
    offset: u64,
}

/// Creates or changes the group that keeps records for another cluster. A request without topics
/// deletes the group.
pub async fn keep_records(
    context: &Context,
    request: api::KeepRecordsRequest,
    call: RequestContext,
) -> Result<api::KeepRecordsResponse, Error> {
    let api::KeepRecordsRequest { cluster_id, topics, excluded_topics, renamed } = request;
    let name = link_group_name(parse_cluster(&cluster_id)?, renamed);
    check_patterns(&topics, &excluded_topics)?;
    if topics.len().max(excluded_topics.len()) > TOPICS_MAX {
        return Err(Error::field("topics", format!("at most {TOPICS_MAX} topics and patterns")));
    }
    if topics.is_empty() {
        let state = context.state(Freshness::Linearizable).await?;
        if let Some(group) = state.groups().named(&name) {
            if group.is_of_standby() {
                return Err(Error::field(
                    "cluster_id",
                    "the id of a cluster with a link, not of the standby",
                ));
            }
            let delete = DeleteGroup::forced(group.id, false);
            context.propose(CommandKind::DeleteGroup(delete)).await?;
        }
        return Ok(api::KeepRecordsResponse {});
    }
    let group = Group {
        id: Uuid::new_v4().into(),
        name,
        kind: GroupKind::Link { excluded_topics, is_standby: false },
        topics,
        // Until the cluster has reported its progress, it needs all records.
        start: Start { offset: Some(StartOffset::Earliest(true)) },
        ..Group::default()
    };
    let name = group.name.clone();
    let known = context.local_state()?.groups().named(&name).cloned();
    if known.is_some_and(|known| known.topics == group.topics && known.kind == group.kind) {
        // Links repeat their request every few seconds.
        return Ok(api::KeepRecordsResponse {});
    }
    context.propose(CommandKind::SetLinkGroup(SetLinkGroup { group: group.into() })).await?;
    let state = context.local_state()?;
    if let Some(group) = state.groups().named(&name) {
        hold_records(context, group, |_| true, call).await?;
    }
    Ok(api::KeepRecordsResponse {})
}

fn parse_cluster(id: &str) -> Result<Uuid, Error> {
    Uuid::try_parse(id).map_err(|_| Error::field("cluster_id", "a UUID"))
}

/// Stores the progress of another cluster, and returns what it lacks.
pub async fn report(
    context: &Context,
    request: api::ReportMirrorsRequest,
    call: RequestContext,
) -> Result<api::ReportMirrorsResponse, Error> {
    if request.mirrors.len() > NAMED_PARTITIONS_MAX {
        return Err(Error::field("mirrors", format!("at most {NAMED_PARTITIONS_MAX} partitions")));
    }
    let name = link_group_name(parse_cluster(&request.cluster_id)?, request.renamed);
    let state = context.state(Freshness::SinceStart).await?;
    let mirrors: Vec<_> = request.mirrors.iter().map(|mirror| find(&state, mirror)).collect();
    let logs = mirrors
        .iter()
        .zip(&request.mirrors)
        .filter_map(|(found, mirror)| Some((found.as_ref().ok()?.1, mirror.end_offset)));
    // No group has this id, so each partition is measured from the end of its mirror.
    let no_group = GroupId::default();
    let mut measured = lag::measure(context, no_group, logs.collect(), call).await.into_iter();
    let mut lags = Vec::with_capacity(mirrors.len());
    for mirror in &mirrors {
        lags.push(match mirror {
            Ok(_) => lag_of(measured.next().expect("each log has a result")),
            Err(error) => api::MirrorLag { error: Some(error.detail()), ..Default::default() },
        });
    }
    if let Some(group) = state.groups().named(&name) {
        let mut needed = Vec::new();
        for (number, (found, mirror)) in mirrors.iter().zip(&request.mirrors).enumerate() {
            let Ok((topic, log)) = found else { continue };
            if !may_need(group, topic) {
                // The topic keeps no records for the other cluster.
                continue;
            }
            let Some(offset) = mirror.needed_offset else { continue };
            let start = group.start_offset(topic.id, mirror.partition).unwrap_or(0);
            needed.push(NeededOffset { number, log: *log, start, offset });
        }
        for (n, error) in store_needed(context, group, needed, call).await {
            lags[n].keep_error = Some(error.detail());
        }
    }
    Ok(api::ReportMirrorsResponse { lags })
}

fn find<'a>(state: &'a State, mirror: &api::MirrorProgress) -> Result<(&'a Topic, LogId), Error> {
    let unknown = || Error::UnknownTopicId(mirror.topic_id.clone());
    let id = Uuid::try_parse(&mirror.topic_id).map_err(|_| unknown())?;
    let topic = state.topic(id.into()).ok_or_else(unknown)?;
    let partition = mirror.partition;
    let partitions = topic.partitions.len();
    if partition as usize >= partitions {
        return Err(Error::UnknownPartition { topic: topic.name.clone(), partition, partitions });
    }
    Ok((topic, topic.log_id(partition)))
}

fn lag_of(measured: Result<GroupOffset, Error>) -> api::MirrorLag {
    match measured {
        Ok(GroupOffset { high_watermark, oldest_unread_ms, skips, .. }) => {
            let age_ms = oldest_unread_ms.map_or(0, |time_ms| now_ms().saturating_sub(time_ms));
            let lag_ms = u64::try_from(age_ms).unwrap_or(0);
            api::MirrorLag { high_watermark, lag_ms, skips, ..Default::default() }
        }
        Err(error) => api::MirrorLag { error: Some(error.detail()), ..Default::default() },
    }
}

/// Stores the first offsets that another cluster needs, where they have changed. Returns the
/// errors, each with the [`NeededOffset::number`] of its partition.
///
/// DURABILITY: the offsets are entries in the logs of the partitions. So no restart and no new
/// leader deletes records that the other cluster needs, also while it does not answer.
async fn store_needed(
    context: &Context,
    group: &Group,
    needed: Vec<NeededOffset>,
    call: RequestContext,
) -> Vec<(usize, Error)> {
    if needed.is_empty() {
        return Vec::new();
    }
    let id = group.id;
    // Mirrors and standbys of version 0.1 cannot copy the flag, so only a full cluster uses it.
    let state = context.node().state();
    let is_of_link = state.groups().iter().len() > GROUPS_MAX && state.level() >= Level::SECOND;
    let logs = needed.iter().map(|needed| (needed.log, needed.start)).collect();
    let stored = lag::measure(context, id, logs, call).await;
    let mut numbers = Vec::new();
    let mut resets = Vec::new();
    for (NeededOffset { number, log, offset, .. }, stored) in needed.into_iter().zip(stored) {
        if stored.is_ok_and(|stored| stored.is_stored && stored.offset == offset) {
            continue;
        }
        numbers.push(number);
        resets.push((
            log,
            Command::ResetOffsets(ResetOffsets {
                group: id,
                offset,
                is_of_link,
                ..ResetOffsets::default()
            }),
        ));
    }
    let outcomes = execute(context, resets, call).await;
    numbers.into_iter().zip(outcomes).filter_map(|(n, outcome)| Some((n, outcome.err()?))).collect()
}
