//! Describes a link. Each node describes the mirrors that it runs.

use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::page::{Page, parse_partition_token, partition_token};
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::command::{Link, topic_of};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::partition::Handle;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{self as api, ErrorReason, MirrorState};
use quipu_protocol::skips::SKIP_OFFSETS;
use tokio::time::timeout;

use super::calls::shown;
use super::follow::{existing_topics, other_topics, third_party_topics};
use super::source::{Origin, PRIMARY, RESPONSE_TIMEOUT, is_primary, is_source_of, sources};

/// Time limit for the response of another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the response of an origin that is probably down.
const SILENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Describes a link with the mirrors of all nodes. Returns one page, or everything to another node.
pub async fn describe(
    context: &Context,
    request: api::DescribeLinkRequest,
    call: RequestContext,
) -> Result<api::DescribeLinkResponse, Error> {
    let token = request.page_token.clone();
    let all = describe_all(context, request, call).await?;
    if call.may_forward { page(all, &token) } else { Ok(all) }
}

/// Returns a page of a description.
fn page(
    mut all: api::DescribeLinkResponse,
    token: &str,
) -> Result<api::DescribeLinkResponse, Error> {
    let partitions = std::mem::take(&mut all.partitions).into_iter();
    let start = parse_partition_token(token)?;
    let rest = partitions.skip_while(|found| (found.topic.as_str(), found.partition) < start);
    let (partitions, next) = Page::beside(&all).take(rest, usize::MAX);
    all.partitions = partitions;
    all.next_page_token = next.map_or_default(|next| partition_token(&next.topic, next.partition));
    Ok(all)
}

/// Describes a link with the mirrors of all nodes, on one page.
pub(super) async fn describe_all(
    context: &Context,
    request: api::DescribeLinkRequest,
    call: RequestContext,
) -> Result<api::DescribeLinkResponse, Error> {
    let find = |state: &State| {
        let found = sources(context, state).into_iter().find(|link| link.name == request.name);
        // Only the nodes of a standby ask each other about the mirrors from its primary.
        found.filter(|link| !is_primary(link) || !call.may_forward)
    };
    if find(&*context.state(Freshness::SinceStart).await?).is_none() {
        // It may have been created a moment ago.
        context.state(Freshness::Linearizable).await?;
    }
    let state = context.local_state()?;
    let link = find(&state).ok_or_else(|| Rejection::UnknownLink(request.name.clone()))?;
    let mut response = describe_own(context, &state, &link).await;
    if !call.may_forward {
        return Ok(response);
    }
    let (others, origin) =
        tokio::join!(others(context, &request, call), describe_origin(context, &link, &response));
    for other in others {
        response.partitions.extend(other.partitions);
    }
    response.partitions = each_once(response.partitions);
    match origin.and_then(|origin| origin.check(&link).map(|()| origin)) {
        Ok(origin) => {
            response.existing_topics = existing_topics(&state, &link, &origin);
            response.third_party_topics = third_party_topics(context, &state, &link, &origin);
            response.other_topics = other_topics(&link, &origin);
        }
        Err(error) => response.origin_error = Some(error.detail()),
    }
    Ok(response)
}

/// Returns the mirrors of a standby, from all nodes that answer.
pub(crate) async fn mirrors_of_standby(context: &Context) -> Vec<api::MirroredPartition> {
    let state = context.node().state();
    let Some(link) = sources(context, &state).into_iter().find(is_primary) else {
        return Vec::new();
    };
    let request = api::DescribeLinkRequest { name: PRIMARY.to_owned(), ..Default::default() };
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    let (own, others) =
        tokio::join!(describe_own(context, &state, &link), others(context, &request, call));
    each_once([own].into_iter().chain(others).flat_map(|node| node.partitions).collect())
}

/// Describes all links, each on one page.
pub async fn describe_links(
    context: &Context,
    call: RequestContext,
) -> Vec<api::DescribeLinkResponse> {
    let state = context.node().state();
    let described = state.links().map(|link| {
        let name = link.name.clone();
        describe_all(context, api::DescribeLinkRequest { name, ..Default::default() }, call)
    });
    join_all(described).await.into_iter().flatten().collect()
}

/// Asks the origin of a link. Does not wait long if it has not answered this node for some seconds.
async fn describe_origin(
    context: &Context,
    link: &Link,
    own: &api::DescribeLinkResponse,
) -> Result<Origin, Error> {
    let is_silent = |mirror: &api::MirroredPartition| {
        mirror.last_contact_ms.is_some_and(|ms| u128::from(ms) > SILENT_TIMEOUT.as_millis())
    };
    let timeout = if !own.partitions.is_empty() && own.partitions.iter().all(is_silent) {
        SILENT_TIMEOUT
    } else {
        RESPONSE_TIMEOUT
    };
    Origin::describe_within(context, timeout, &link.servers, link.access.as_ref()).await
}

/// Sorts the mirrors that the nodes report. During a change of the leader, two nodes can report the
/// same partition. Only the report with more records stays, because a second report could otherwise
/// stand in for a missing partition.
fn each_once(mut mirrors: Vec<api::MirroredPartition>) -> Vec<api::MirroredPartition> {
    mirrors.sort_by(|a, b| {
        (&a.topic, a.partition, b.end_offset).cmp(&(&b.topic, b.partition, a.end_offset))
    });
    mirrors.dedup_by(|a, b| (&a.topic, a.partition) == (&b.topic, b.partition));
    mirrors
}

/// Returns the descriptions of the other nodes that answer.
async fn others(
    context: &Context,
    request: &api::DescribeLinkRequest,
    call: RequestContext,
) -> Vec<api::DescribeLinkResponse> {
    let state = context.node().state();
    let nodes = state.nodes().map(quipu_engine::cluster::command::Node::node_id);
    let described = nodes.filter(|node| *node != context.node().id()).map(|node| {
        let forwarded = context.forward(node, request.clone(), call);
        async move { timeout(NODE_TIMEOUT, forwarded).await.ok()?.ok() }
    });
    join_all(described).await.into_iter().flatten().collect()
}

/// Returns the error of a mirror that is damaged in this cluster.
fn damaged_here(link: &Link, topic: &str) -> api::ErrorDetail {
    let command = if is_primary(link) {
        "`quipu standby resync`".to_owned()
    } else {
        advice!("`quipu topic delete {topic}`", topic)
    };
    let message = format!(
        "this cluster cannot read some of its copied records; other replicas repair them if they \
         can; otherwise, run {command} here, and the topic is copied again"
    );
    api::ErrorDetail {
        code: ErrorReason::DataLoss.handling().code.into(),
        reason: ErrorReason::DataLoss.into(),
        message,
        ..api::ErrorDetail::default()
    }
}

/// Describes the mirrors of a link whose partitions this node leads. Asks no other node.
async fn describe_own(context: &Context, state: &State, link: &Link) -> api::DescribeLinkResponse {
    let mut response = api::DescribeLinkResponse { link: Some(shown(link)), ..Default::default() };
    for (log, mut status) in context.mirrors().all() {
        let Some((topic_id, partition)) = topic_of(log) else { continue };
        let Some(topic) = state.topic(topic_id) else { continue };
        if !is_source_of(link, topic) {
            continue;
        }
        let Some(handle) = context.node().replica(log).filter(Handle::is_leader) else {
            continue;
        };
        let mut seal = None;
        if state.pair().switchover.is_some() {
            // The seal shows that the mirror has all records of the primary. Without an answer, the
            // switchover asks again.
            seal = handle.role().await.ok().and_then(|role| role.mirrored_seal);
        }
        let is_damaged = !handle.reader().is_whole();
        // These are records that the origin has deleted before they were copied.
        let gap = state.gap(topic.id, partition);
        let (state, error) = match status.failure.clone() {
            None if is_damaged => (MirrorState::Damaged, Some(damaged_here(link, &topic.name))),
            failure => (status.state(), failure.map(|(_, error)| error)),
        };
        let error = error.or_else(|| status.report_error.clone());
        // A node that has restarted knows the copied skips before the origin answers.
        if status.skips.is_empty() && status.end_offset >= SKIP_OFFSETS {
            status.skips = handle.skips().await.unwrap_or_default();
        }
        response.partitions.push(api::MirroredPartition {
            topic: topic.name.clone(),
            partition,
            state: state.into(),
            diverged_offset: status.diverged_offset.filter(|_| state == MirrorState::Diverged),
            end_offset: status.end_offset,
            origin_high_watermark: status.high_watermark,
            lag_ms: status.lag_ms(),
            last_contact_ms: status
                .has_contact
                .then(|| status.contact.elapsed().as_millis() as u64),
            received_bytes: status.received_bytes,
            error,
            seal: seal.map_or_default(|seal| seal.to_string()),
            missed_records: gap.map_or(0, |gap| gap.records),
            missed_offset: gap.map_or(0, |gap| gap.first_offset),
            missed_time_ms: gap.map_or(0, |gap| gap.time_ms),
            confirmed_version: status.confirmed_version,
            skips: status.skips,
        });
    }
    response
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quipu_protocol::proto::limits::MESSAGE_BYTES_MAX;

    use super::*;

    #[test]
    fn a_partition_that_two_nodes_report_counts_once() {
        let mirror = |(partition, end_offset)| api::MirroredPartition {
            partition,
            end_offset,
            ..Default::default()
        };
        let reported = [(1, 4), (0, 7), (1, 9)].map(mirror);
        assert_eq!(each_once(reported.into()), [(0, 7), (1, 9)].map(mirror));
    }

    #[test]
    fn pages_have_all_partitions_once() {
        let partition = |n: u32| api::MirroredPartition {
            topic: format!("{}{}", "t".repeat(200), n / 10_000),
            partition: n % 10_000,
            ..Default::default()
        };
        let all = api::DescribeLinkResponse {
            partitions: (0..30_000).map(partition).collect(),
            ..Default::default()
        };
        let mut found = api::DescribeLinkResponse::default();
        let mut pages = 0;
        while pages == 0 || !found.next_page_token.is_empty() {
            let next = page(all.clone(), &found.next_page_token).unwrap();
            assert!(next.encoded_len() < MESSAGE_BYTES_MAX);
            found.partitions.extend(next.partitions);
            found.next_page_token = next.next_page_token;
            pages += 1;
        }
        assert!(found == all && pages > 1, "{pages} pages");
    }
}
