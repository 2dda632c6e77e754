//! Describes a link. Each node describes the copies that it runs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::page::{Page, parse_partition_token, partition_token};
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::command::{Link, Topic, topic_of};
use quipu_engine::cluster::{Copies, State};
use quipu_engine::partition::{Handle, Position};
use quipu_protocol::proto::v1::{self as api, ErrorReason, MirrorState, OffsetRange};
use tokio::time::{Instant, timeout, timeout_at};

use super::follow::{existing_topics, other_topics};
use super::partner::{Origin, RESPONSE_TIMEOUT};
use super::preconditions::check_selection;
use super::rules::skipped_records;
use super::{find, shown};

/// Time limit for the response of another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the response of an origin that is probably down.
const SILENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for listing the bucket, shared by all partitions. It is below [`NODE_TIMEOUT`].
const BUCKET_TIMEOUT: Duration = Duration::from_secs(1);

/// Describes a link with the copies of all nodes. Returns one page, or everything to another node.
pub async fn describe(
    context: &Context,
    request: api::DescribeLinkRequest,
    call: RequestContext,
) -> Result<api::DescribeLinkResponse, Error> {
    let token = request.page_token.clone();
    let all = describe_all(context, request, call).await?;
    if call.may_forward { page(all, &token) } else { Ok(all) }
}

/// Returns a page of a description: partitions, then groups.
fn page(
    mut all: api::DescribeLinkResponse,
    token: &str,
) -> Result<api::DescribeLinkResponse, Error> {
    let partitions = std::mem::take(&mut all.partitions).into_iter();
    let groups = std::mem::take(&mut all.groups);
    let mut page = Page::beside(&all);
    // After the last partition, a token has the number of groups on former pages.
    let former_groups = token.strip_prefix(':').map(|count| count.parse().unwrap_or(0));
    if former_groups.is_none() {
        let start = parse_partition_token(token)?;
        let rest = partitions.skip_while(|found| (found.topic.as_str(), found.partition) < start);
        let (partitions, next) = page.take(rest, usize::MAX);
        all.partitions = partitions;
        if let Some(next) = next {
            all.next_page_token = partition_token(&next.topic, next.partition);
            return Ok(all);
        }
    }
    let former_groups = former_groups.unwrap_or(0);
    let (groups, next) = page.take(groups.into_iter().skip(former_groups), usize::MAX);
    all.next_page_token =
        next.map(|_| format!(":{}", former_groups + groups.len())).unwrap_or_default();
    all.groups = groups;
    Ok(all)
}

/// Describes a link with the copies of all nodes, on one page.
pub(super) async fn describe_all(
    context: &Context,
    request: api::DescribeLinkRequest,
    call: RequestContext,
) -> Result<api::DescribeLinkResponse, Error> {
    if context.state(Freshness::SinceStart).await?.link(&request.name).is_none() {
        // It may have been created a moment ago.
        context.state(Freshness::Linearizable).await?;
    }
    let state = context.local_state()?;
    let link = find(&state, &request.name)?;
    let mut response = describe_own(context, &state, &link).await;
    if !call.may_forward {
        return Ok(response);
    }
    let (others, origin) =
        tokio::join!(others(context, &request, call), describe_origin(&link, &response));
    for other in others {
        response.partitions.extend(other.partitions);
        response.groups.extend(other.groups);
    }
    response.partitions = each_once(response.partitions);
    match origin.and_then(|origin| origin.check(&link).map(|()| origin)) {
        Ok(origin) => {
            response.existing_topics = existing_topics(&state, &link, &origin);
            response.other_topics = other_topics(&link, &origin);
            mark_moved(context, &link, &origin, &mut response.partitions);
            // The origin can have declared queues since the link was created.
            let selection = check_selection(&state, &link, &origin);
            response.selection_error = selection.err().map(|error| error.detail());
            response.groups = total(response.groups, &origin);
        }
        Err(error) => {
            response.groups = total(response.groups, &Origin::default());
            response.origin_error = Some(error.detail());
        }
    }
    Ok(response)
}

/// Marks the copies that only seem up to date, because the origin itself receives no more records.
fn mark_moved(
    context: &Context,
    link: &Link,
    origin: &Origin,
    copies: &mut [api::MirroredPartition],
) {
    let own = context.node().cluster().0.to_string();
    let mut owners = BTreeMap::new();
    for topic in &origin.topics {
        if topic.role() == api::TopicRole::Moved && topic.owner_cluster_id != own {
            owners.insert(link.copy_name(&topic.name), &topic.owner_cluster_id);
        }
    }
    for copy in copies.iter_mut().filter(|copy| copy.state() == MirrorState::Live) {
        let Some(owner) = owners.get(&copy.topic) else { continue };
        let text = format!(
            "it has moved to cluster {owner}; run `quipu link create` in the origin, so that the \
             origin copies it from there"
        );
        copy.set_state(MirrorState::OriginMoved);
        copy.error = Some(Error::Precondition(text).detail());
    }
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
async fn describe_origin(link: &Link, own: &api::DescribeLinkResponse) -> Result<Origin, Error> {
    let is_silent = |copy: &api::MirroredPartition| {
        copy.last_contact_ms.is_some_and(|ms| u128::from(ms) > SILENT_TIMEOUT.as_millis())
    };
    let timeout = if !own.partitions.is_empty() && own.partitions.iter().all(is_silent) {
        SILENT_TIMEOUT
    } else {
        RESPONSE_TIMEOUT
    };
    Origin::describe_within(timeout, &link.servers, link.access.as_ref()).await
}

/// Returns the copies that all nodes run.
pub(super) async fn copies_of_all_nodes(
    context: &Context,
    link: &str,
) -> Result<Vec<api::MirroredPartition>, Error> {
    let state = context.local_state()?;
    let link = find(&state, link)?;
    let name = link.name.clone();
    let request = api::DescribeLinkRequest { name, ..Default::default() };
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    let own = describe_own(context, &state, &link).await;
    let others = others(context, &request, call).await;
    Ok(each_once([own].into_iter().chain(others).flat_map(|node| node.partitions).collect()))
}

/// Sorts the copies that the nodes report. During a change of the leader, two nodes can report the
/// same partition. Only the report with more records stays, because a second report could otherwise
/// stand in for a missing partition.
fn each_once(mut copies: Vec<api::MirroredPartition>) -> Vec<api::MirroredPartition> {
    copies.sort_by(|a, b| {
        (&a.topic, a.partition, b.end_offset).cmp(&(&b.topic, b.partition, a.end_offset))
    });
    copies.dedup_by(|a, b| (&a.topic, a.partition) == (&b.topic, b.partition));
    copies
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

/// Adds up the lag of each group, and adds its name.
fn total(parts: Vec<api::OriginGroup>, origin: &Origin) -> Vec<api::OriginGroup> {
    let mut by_id: BTreeMap<String, u64> = BTreeMap::new();
    for part in parts {
        *by_id.entry(part.id).or_default() += part.lag_records;
    }
    let name = |id: &str| origin.groups.iter().find(|group| group.id == id);
    let groups = by_id.into_iter().map(|(id, lag_records)| api::OriginGroup {
        name: name(&id).map(|group| group.name.clone()).unwrap_or_default(),
        id,
        lag_records,
    });
    let mut groups: Vec<_> = groups.collect();
    groups.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    groups
}

/// Returns the error of a copy that is damaged in this cluster.
fn damaged_here(link: &Link, topic: &str) -> api::ErrorDetail {
    let message = format!(
        "this cluster cannot read some of its copied records; other replicas repair them if they \
         can; otherwise, if the other cluster has them, copy the topic again with `quipu topic \
         delete {topic}` and `quipu link alter {} --copy-again {}`",
        link.name,
        link.original_name(topic)
    );
    api::ErrorDetail {
        code: ErrorReason::DataLoss.handling().code.into(),
        reason: ErrorReason::DataLoss.into(),
        message,
        ..api::ErrorDetail::default()
    }
}

/// Describes the copies of a link whose partitions this node leads, with the lags of the origin's
/// groups in these partitions. Asks no other node.
async fn describe_own(context: &Context, state: &State, link: &Link) -> api::DescribeLinkResponse {
    let mut response = api::DescribeLinkResponse { link: Some(shown(link)), ..Default::default() };
    let bucket_deadline = Instant::now() + BUCKET_TIMEOUT;
    for (log, status) in context.feature::<Copies>().all() {
        let Some((topic_id, partition)) = topic_of(log) else { continue };
        let Some(topic) = state.topic(topic_id) else { continue };
        if state.link_of(topic) != Some(link) {
            continue;
        }
        let Some(handle) = context.node().replica(log).filter(Handle::is_leader) else {
            continue;
        };
        // During a hand-over, the seal shows that the copy has all records of the origin.
        let seal = handle.role().await.ok().and_then(|role| role.copied_seal);
        let positions = handle.origin_group_positions().await.unwrap_or_default();
        let log_start = handle.log_start();
        // These are records that a group of the origin has not read, and that this cluster has
        // deleted.
        let skipped = skipped_records(link, topic, partition, &positions, log_start);
        let is_damaged = !handle.reader().is_whole();
        // These are records that the origin has deleted before they were copied.
        let gap = state.gap(topic.id, partition);
        let (state, error) = match status.failure.clone() {
            None if is_damaged => (MirrorState::Damaged, Some(damaged_here(link, &topic.name))),
            failure => (status.state(), failure.map(|(_, error)| error)),
        };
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
            seal: seal.map(|seal| seal.to_string()).unwrap_or_default(),
            missed_records: gap.map_or(0, |gap| gap.records),
            missed_offset: gap.map_or(0, |gap| gap.first_offset),
            missed_time_ms: gap.map_or(0, |gap| gap.time_ms),
            skipped,
            truncated: is_truncated(context, &handle, topic, bucket_deadline).await,
        });
        let skips = handle.skips().await.unwrap_or_default();
        response.groups.extend(groups(&handle, positions, &skips));
    }
    response
}

/// Returns true if an earlier size limit of a copy has deleted records that the present limit would
/// keep.
async fn is_truncated(context: &Context, handle: &Handle, copy: &Topic, deadline: Instant) -> bool {
    // The status has only the deletions that were copied from the origin.
    if handle.log_start() <= handle.status().log_start {
        return false;
    }
    let Some(limit) = copy.config.retention_bytes else { return true };
    match timeout_at(deadline, context.retained_bytes(handle)).await {
        Ok(Ok(bytes)) => bytes < limit,
        // DURABILITY: if the size is unknown, a move must compare the log start with the origin's.
        Ok(Err(_)) | Err(_) => true,
    }
}

/// Returns the progress of the origin's groups in a partition.
fn groups(
    handle: &Handle,
    positions: Vec<Position>,
    skips: &[OffsetRange],
) -> impl Iterator<Item = api::OriginGroup> {
    let high_watermark = handle.status().high_watermark;
    let group = move |position: Position| {
        Some(api::OriginGroup {
            id: position.group.uuid().to_string(),
            name: String::new(),
            lag_records: position.lag(position.offset?, 0, 0..high_watermark, skips).1,
        })
    };
    positions.into_iter().filter_map(group)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quipu_protocol::proto::limits::MESSAGE_BYTES_MAX;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_partition_that_two_nodes_report_counts_once() {
        let copy = |(partition, end_offset)| api::MirroredPartition {
            partition,
            end_offset,
            ..Default::default()
        };
        let reported = [(1, 4), (0, 7), (1, 9)].map(copy);
        assert_eq!(each_once(reported.into()), [(0, 7), (1, 9)].map(copy));
    }

    #[test]
    fn pages_have_all_partitions_and_groups_once() {
        let partition = |n: u32| api::MirroredPartition {
            topic: format!("{}{}", "t".repeat(200), n / 10_000),
            partition: n % 10_000,
            ..Default::default()
        };
        let group = |n: u32| api::OriginGroup {
            id: Uuid::from_u128(n.into()).to_string(),
            name: "g".repeat(200),
            ..Default::default()
        };
        let all = api::DescribeLinkResponse {
            partitions: (0..30_000).map(partition).collect(),
            groups: (0..10_000).map(group).collect(),
            ..Default::default()
        };
        let mut found = api::DescribeLinkResponse::default();
        let mut pages = 0;
        while pages == 0 || !found.next_page_token.is_empty() {
            let next = page(all.clone(), &found.next_page_token).unwrap();
            assert!(next.encoded_len() < MESSAGE_BYTES_MAX);
            found.partitions.extend(next.partitions);
            found.groups.extend(next.groups);
            found.next_page_token = next.next_page_token;
            pages += 1;
        }
        assert!(found == all && pages == 3, "{pages} pages");
    }
}
