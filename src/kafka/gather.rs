//! Fetch: applies the quota, and gathers records from the leaders of partitions. Most requests need
//! no other node. The exceptions are clients that need forwarding, and offsets that a
//! [follower](followers) lacks.
//!
//! Each leader first returns the records that it has. If these are too few, all leaders wait for
//! more, and the first one that has enough ends the wait.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quipu_api::gate::{PartitionReader, ReadTurn, to};
use quipu_api::limits::read_buffer::Space;
use quipu_api::peer::Backoff;
use quipu_api::write::submit::LEADER_WAIT_MAX;
use quipu_protocol::types::NodeId;
use tokio::time::Instant;

use super::client::Client;
use super::codec::Bytes;
use super::connection::Head;
use super::error::{NONE, NOT_LEADER_OR_FOLLOWER};
use super::fetch::{self, RESPONSE_BYTES_MAX, WAIT_MAX};
use super::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, FetchableTopicResponse,
};
use super::{followers, partition_of, throttle_ms};
use crate::metadata::find_name;

/// Maximum size of a response that was waited for. Many clients wait, and only what arrives is
/// counted.
const AWAITED_BYTES_MAX: usize = 64 << 10;
/// Longest wait for the quota. Together with the wait for records, it stays below the timeouts of
/// clients.
const THROTTLE_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time limit for a response, after its wait.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The partitions of a request with the same leader.
struct Part {
    /// `None` for this node, and for partitions without a leader.
    leader: Option<NodeId>,
    turn: ReadTurn,
    request: FetchRequest,
    /// The positions of its topics in the request of the client.
    topics: Vec<usize>,
}

/// The limits of a request to one leader.
#[derive(Clone, Copy)]
struct Limits {
    wait: Duration,
    bytes_max: usize,
    /// True if the response may wait for memory.
    waits_for_memory: bool,
}

/// Serves a Fetch request.
pub(super) async fn fetch(client: Client, mut request: FetchRequest, head: Head) -> FetchResponse {
    fetch::remove_repeated(&mut request);
    let throttle = client.caller.connection_throttle();
    request.max_bytes =
        request.max_bytes.min(throttle.read_bytes_max().try_into().unwrap_or(i32::MAX));
    // Like Kafka, the node sends an empty response to a client that is far above its quota.
    let response = match client.caller.wait_to_read(THROTTLE_WAIT_MAX).await {
        Ok(turn) => gather_across_elections(&client, turn, request, head).await,
        Err(_) => FetchResponse::default(),
    };
    let throttle_time_ms = throttle_ms(throttle.count_read(bytes_of(&response)));
    FetchResponse { throttle_time_ms, ..response }
}

/// Like [`gather`], but hides a change of leaders from a client that may not survive the error.
async fn gather_across_elections(
    client: &Client,
    turn: ReadTurn,
    mut request: FetchRequest,
    head: Head,
) -> FetchResponse {
    if client.is_forwarded || client.follows_redirects() {
        return gather(client.clone(), turn, request, head).await;
    }
    let mut give_up_at = None;
    let mut pauses = Backoff::default();
    loop {
        let response = gather(client.clone(), turn, request.clone(), head).await;
        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        if !partitions.any(|partition| partition.error_code == NOT_LEADER_OR_FOLLOWER) {
            return response;
        }
        let give_up_at = *give_up_at.get_or_insert_with(|| Instant::now() + LEADER_WAIT_MAX);
        if !pauses.wait(give_up_at).await {
            return response;
        }
        // The first attempt may have used up the time for which the client waits.
        request.max_wait_ms = 0;
    }
}

/// Reads the partitions of a request on this node, and asks other leaders for the partitions that
/// this node must forward. If there are fewer than `min_bytes`, waits for the first leader that has
/// more.
async fn gather(
    client: Client,
    turn: ReadTurn,
    request: FetchRequest,
    head: Head,
) -> FetchResponse {
    // A client with a rack may ask a follower for an offset that the follower lacks.
    let may_need_others = client.needs_forwarding() || !request.rack_id.is_empty();
    let parts = if may_need_others { split(&client, turn, &request).await } else { Vec::new() };
    if parts.iter().all(|part| part.leader.is_none()) {
        // This node answers alone. With `true`, the records may wait for memory.
        return fetch::fetch(client, turn, request, true).await;
    }
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let wait_until = Instant::now() + wait.min(WAIT_MAX);
    let bytes_min = usize::try_from(request.min_bytes).unwrap_or(0);
    let bytes_max = usize::try_from(request.max_bytes).unwrap_or(0).min(RESPONSE_BYTES_MAX);
    // The leaders are asked concurrently, so each gets an equal share of the size limit.
    let share_bytes = bytes_max / parts.len();
    let mut found = read_all(&client, head, &parts, share_bytes).await;
    let wait = wait_until.saturating_duration_since(Instant::now());
    let is_over = wait.is_zero() || found.iter().any(needs_action);
    if !is_over && found.iter().map(bytes_of).sum::<usize>() < bytes_min {
        let bytes_max = bytes_max.min(AWAITED_BYTES_MAX);
        let limits = Limits { wait, bytes_max, waits_for_memory: false };
        let read = async |(n, part)| (n, read(&client, head, part, limits).await);
        let mut waits: FuturesUnordered<_> = parts.iter().enumerate().map(read).collect();
        let first = waits.next().await;
        drop(waits);
        if bytes_min > 1 {
            // The other leaders may have records by now, although fewer than they waited for.
            drop((first, found));
            found = read_all(&client, head, &parts, share_bytes).await;
        } else if let Some((n, mut first)) = first {
            // A read on this node has counted the memory of its records already.
            if parts[n].leader.is_some() {
                let buffer = client.server.gate.read_buffer();
                hold(&client, buffer.try_reserve(bytes_of(&first)), &mut first);
            }
            found[n] = first;
        }
    }
    merge(&request, &parts, found)
}

/// Returns the records that all leaders have now.
async fn read_all(
    client: &Client,
    head: Head,
    parts: &[Part],
    bytes_max: usize,
) -> Vec<FetchResponse> {
    let limits = Limits { wait: Duration::ZERO, bytes_max, waits_for_memory: false };
    let others = || parts.iter().filter(|part| part.leader.is_some());
    // A response that has records does not wait for memory: others may wait for the memory that it
    // has.
    let buffer = client.server.gate.read_buffer();
    let mut reserved = buffer.reserve(others().count() * bytes_max).await;
    let mut found = join_all(others().map(|part| read(client, head, part, limits))).await;
    for found in &mut found {
        hold(client, Some(reserved.split(bytes_of(found))), found);
    }
    drop(reserved);
    if let Some(here) = parts.first().filter(|part| part.leader.is_none()) {
        let waits_for_memory = found.iter().all(|found| bytes_of(found) == 0);
        found.insert(0, read(client, head, here, Limits { waits_for_memory, ..limits }).await);
    }
    found
}

/// Reads the partitions of one leader.
async fn read(client: &Client, head: Head, part: &Part, limits: Limits) -> FetchResponse {
    let Limits { wait, bytes_max, waits_for_memory } = limits;
    let request = FetchRequest {
        max_wait_ms: wait.as_millis() as i32,
        max_bytes: bytes_max as i32,
        ..part.request.clone()
    };
    if let Some(leader) = part.leader {
        let found = client.ask::<FetchResponse>(leader, head, &request, wait + TIMEOUT).await;
        // `merge` matches the topics by their positions, so no topic may be missing.
        if let Ok(found) = found
            && found.responses.len() == part.topics.len()
        {
            return found;
        }
    }
    // If another node leads the partitions, the client learns that it does not answer.
    fetch::fetch(client.clone(), part.turn, request, waits_for_memory).await
}

/// Counts the records from another node until the client has read them. Without memory for them,
/// the client reads them later.
fn hold(client: &Client, space: Option<Space>, found: &mut FetchResponse) {
    let partitions = found.responses.iter_mut().flat_map(|topic| &mut topic.partitions);
    let records = partitions.filter_map(|partition| partition.records.as_mut());
    match space {
        Some(space) => space.hold(records, client.account.disconnect()),
        None => records.for_each(Bytes::clear),
    }
}

fn bytes_of(found: &FetchResponse) -> usize {
    let partitions = found.responses.iter().flat_map(|topic| &topic.partitions);
    partitions.filter_map(|partition| partition.records.as_ref()).map(Bytes::len).sum()
}

/// Returns true if a response has an error, or sends the client to a follower.
fn needs_action(found: &FetchResponse) -> bool {
    let mut partitions = found.responses.iter().flat_map(|topic| &topic.partitions);
    partitions
        .any(|partition| partition.error_code != NONE || partition.preferred_read_replica >= 0)
}

/// Creates the response for all parts of a request.
fn merge(request: &FetchRequest, parts: &[Part], found: Vec<FetchResponse>) -> FetchResponse {
    let response = |topic: &FetchTopic| FetchableTopicResponse {
        topic: topic.topic.clone(),
        topic_id: topic.topic_id,
        partitions: Vec::with_capacity(topic.partitions.len()),
    };
    let mut responses: Vec<_> = request.topics.iter().map(response).collect();
    for (part, found) in parts.iter().zip(found) {
        for (position, topic) in part.topics.iter().zip(found.responses) {
            responses[*position].partitions.extend(topic.partitions);
        }
    }
    FetchResponse { responses, ..FetchResponse::default() }
}

/// Splits a request by the leaders of its partitions, this node first.
async fn split(client: &Client, turn: ReadTurn, request: &FetchRequest) -> Vec<Part> {
    let deadline = Instant::now() + followers::CATCH_UP_TIME;
    let mut parts: BTreeMap<Option<NodeId>, Part> = BTreeMap::new();
    for (position, topic) in request.topics.iter().enumerate() {
        // A topic that the client may not read stays on this node, whose fetch reports the refusal.
        let name = find_name(client, topic.topic.clone(), topic.topic_id).await;
        let allowed = name.ok().and_then(|name| client.caller.try_authorize::<to::Read>(&name));
        for partition in &topic.partitions {
            let mut leader = None;
            if let Some(allowed) = &allowed
                && let Ok(target) = allowed.find_target(partition_of(partition.partition))
                && let Ok(reader) = allowed.reader(turn, target)
            {
                let offset = partition.fetch_offset;
                leader = remote_leader(client, &reader, &request.rack_id, offset, deadline).await;
            }
            let part = parts.entry(leader).or_insert_with(|| {
                let request = FetchRequest { topics: Vec::new(), ..request.clone() };
                Part { leader, turn, request, topics: Vec::new() }
            });
            part.add(position, topic, partition.clone());
        }
    }
    parts.into_values().collect()
}

/// Returns the leader that this node asks for a partition. `None` if this node answers itself, with
/// records or an error.
async fn remote_leader(
    client: &Client,
    reader: &PartitionReader,
    rack: &str,
    offset: i64,
    deadline: Instant,
) -> Option<NodeId> {
    let leader = client.server.gate.topology().remote_leader(reader.target().log)?;
    if let Some(follower) = followers::local(client, reader, rack) {
        if followers::reaches(&follower, offset, deadline).await {
            return None;
        }
        // The follower lacks the offset. Only the leader may say that an offset is out of range.
        return Some(leader);
    }
    // Any other client receives an error, and asks the leader itself.
    if client.needs_forwarding() { Some(leader) } else { None }
}

impl Part {
    fn add(&mut self, position: usize, topic: &FetchTopic, partition: FetchPartition) {
        if self.topics.last() != Some(&position) {
            self.topics.push(position);
            let FetchTopic { topic_id, ref topic, .. } = *topic;
            let topic = topic.clone();
            self.request.topics.push(FetchTopic { topic, topic_id, partitions: Vec::new() });
        }
        let topic = self.request.topics.last_mut().expect("the topic was added");
        topic.partitions.push(partition);
    }
}
