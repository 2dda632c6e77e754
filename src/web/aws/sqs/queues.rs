//! Requests about queues: create, find, change, empty and delete them.
//!
//! # Invariants
//! * A request with several steps checks all its permissions first, so that a denied request
//!   changes nothing.
//! * Purging or deleting a queue preserves its dead letters in the dead-letter queue, because users
//!   regard them as messages of that other queue.

use std::collections::{BTreeMap, HashMap};

use quipu_api::gate::{Spare, to};
use quipu_api::peer::{CallSource, RequestContext};
use quipu_engine::cluster::command::Topic;
use quipu_engine::group::UNLIMITED_FAILURES;
use quipu_protocol::advice;
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use quipu_protocol::proto::error::reason_of;
use quipu_protocol::proto::v1::{ErrorReason, GroupMode, LogBoundary};
use quipu_protocol::proto::{Method, v1 as api};
use quipu_protocol::types::now_ms;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::model::QUEUE;
use super::settings::{self, CREATED, Changes, MODIFIED, Settings, tag_key};
use super::{Caller, Nothing, name_in, number};
use crate::aws::error::{Fault, FaultKind};
use crate::aws::{FIFO, at, check_name, sns};

const NAME_BYTES_MAX: usize = 80;
/// Number of queues that a response lists.
pub(super) const LISTED_MAX: u32 = 1_000;
/// Attributes that count messages.
const COUNTS: [&str; 3] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesDelayed",
    "ApproximateNumberOfMessagesNotVisible",
];

/// A request that only names its queue.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct OfQueue {
    pub(super) queue_url: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreateQueue {
    queue_name: String,
    #[serde(default)]
    attributes: BTreeMap<String, String>,
    #[serde(default, rename = "tags", alias = "Tags")]
    tags: BTreeMap<String, String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct QueueUrl {
    queue_url: String,
}

/// Creates a queue and a topic of the same name. A topic that another client has created stays as
/// it is, and its queue begins at its end: a new queue is empty.
pub(super) async fn create(caller: &Caller, request: CreateQueue) -> Result<QueueUrl, Fault> {
    let name = request.queue_name;
    let is_fifo = check_name("QueueName", &name, NAME_BYTES_MAX)?;
    if is_fifo != request.attributes.get("FifoQueue").is_some_and(|value| value == "true") {
        let message = format!(
            "the queue {name:?} needs a name that ends in {FIFO}, and FifoQueue=true, or neither"
        );
        return Err(Fault::new(FaultKind::InvalidParameterValue, message));
    }
    let changes = Changes::of(caller, request.attributes, is_fifo)?;
    let tags = settings::tags(request.tags, &BTreeMap::new())?;
    check_dead_letter_queue(caller, &name, &changes).await?;
    let url = QueueUrl { queue_url: caller.url(&name) };
    let differs = || {
        let message = format!("the queue {name:?} exists with other attributes or tags");
        Fault::new(FaultKind::QueueNameExists, message)
    };
    match describe(caller, &name).await {
        // Such a queue has no topic for its attributes.
        Ok(queue) if !queue.topics.contains(&name) => {
            if caller.is_strict() && !is_as_requested(caller, &name, &changes, &tags).await? {
                return Err(differs());
            }
            return Ok(url);
        }
        Ok(_) | Err(Fault { kind: FaultKind::NotFound, .. }) => {}
        Err(fault) => return Err(fault),
    }
    let mut config = changes.set.clone();
    config.extend(tags.clone());
    config.insert(CREATED.to_owned(), (now_ms() / 1_000).to_string());

    let mode = if is_fifo { GroupMode::KeyedQueue } else { GroupMode::Queue };
    let mut group = api::CreateGroupRequest {
        name: name.clone(),
        mode: mode.into(),
        own_topic: Some(api::OwnTopic { partition_count: 1, config }),
        max_attempts: changes.max_attempts.unwrap_or(UNLIMITED_FAILURES),
        ttl_ms: changes.ttl_ms.unwrap_or(0),
        ..api::CreateGroupRequest::default()
    };
    let Err(status) = caller.call(group.clone()).await else { return Ok(url) };
    let reason = reason_of(&status);
    if !matches!(reason, Some(ErrorReason::GroupExists | ErrorReason::TopicExists)) {
        return Err(status.into());
    }
    if !is_as_requested(caller, &name, &changes, &tags).await? {
        if reason == Some(ErrorReason::GroupExists) {
            return Err(differs());
        }
        alter(caller, &name, changes.set.into_iter().chain(tags).collect(), Vec::new()).await?;
    }
    if reason == Some(ErrorReason::GroupExists) {
        return Ok(url);
    }
    group.own_topic = None;
    group.topics.push(name);
    group.start = Some(at(LogBoundary::Latest));
    match caller.call(group).await {
        Err(status) if reason_of(&status) != Some(ErrorReason::GroupExists) => Err(status.into()),
        _ => Ok(url),
    }
}

/// Returns true if an existing queue or topic has the attributes and tags of a `CreateQueue`.
async fn is_as_requested(
    caller: &Caller,
    name: &str,
    changes: &Changes,
    tags: &HashMap<String, String>,
) -> Result<bool, Fault> {
    let state = caller.metadata(name).await?;
    let settings = Settings(state.topic_named(name));
    let has_tags = tags.iter().all(|(key, value)| settings.get(key) == Some(value.as_str()));
    Ok(changes.are_applied(caller, &state, name) && (has_tags || !caller.is_strict()))
}

/// Checks that the queue for dead letters exists. The error of a wrong name would otherwise be
/// found with the first failure.
async fn check_dead_letter_queue(
    caller: &Caller,
    name: &str,
    changes: &Changes,
) -> Result<(), Fault> {
    let Some(target) = &changes.dead_letter_queue else { return Ok(()) };
    let reason = match describe(caller, target).await {
        Err(Fault { kind: FaultKind::NotFound, .. }) => "does not exist: create it first",
        _ if name.ends_with(FIFO) != target.ends_with(FIFO) => {
            "is of the other kind: use two FIFO queues or none"
        }
        _ if caller.is_strict() && makes_chain(caller, name, target) => {
            "would be part of a chain, but messages cannot move on from a dead-letter queue: use \
             one dead-letter queue, and raise maxReceiveCount"
        }
        _ => return Ok(()),
    };
    let message = format!("the dead-letter queue {target:?} {reason}");
    Err(Fault::new(FaultKind::InvalidParameterValue, message))
}

/// Returns true if a new policy of the queue `name` would give a dead-letter queue a policy of its
/// own. Such a queue only shows the dead letters of others, so that policy could not move them.
fn makes_chain(caller: &Caller, name: &str, target: &str) -> bool {
    // Without this permission, the change is refused later.
    let Some(allowed) = caller.user.try_authorize::<to::Write>(target) else { return false };
    let state = allowed.state();
    if caller.sources_of(&state, target).iter().any(|source| source == name) {
        // Programs set the same policy at each start.
        return false;
    }
    let has_policy = |topic: &Topic| topic.settings.contains_key(REDRIVE_POLICY_KEY);
    name == target
        || state.topic_named(target).is_some_and(has_policy)
        || !caller.sources_of(&state, name).is_empty()
}

/// Returns a queue.
pub(super) async fn describe(caller: &Caller, name: &str) -> Result<api::Group, Fault> {
    let request = api::DescribeGroupRequest {
        group: name.to_owned(),
        ..api::DescribeGroupRequest::default()
    };
    let group = caller.call(request).await?.group.unwrap_or_default();
    match group.mode() {
        GroupMode::Queue | GroupMode::KeyedQueue => Ok(group),
        _ => {
            let message =
                format!("{name:?} is a consumer group that is no queue: use another name");
            Err(Fault::new(FaultKind::UnsupportedOperation, message))
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct GetQueueUrl {
    queue_name: String,
}

/// A client that only sends messages needs no queue of the name of its topic.
pub(super) async fn url(caller: &Caller, request: GetQueueUrl) -> Result<QueueUrl, Fault> {
    let name = request.queue_name;
    match describe(caller, &name).await {
        Err(Fault { kind: FaultKind::NotFound | FaultKind::UnsupportedOperation, .. }) => {
            let topic = api::DescribeTopicRequest { name: name.clone(), id: String::new() };
            caller.call(topic).await.map_err(|status| missing(status, &name))?;
        }
        found => drop(found?),
    }
    Ok(QueueUrl { queue_url: caller.url(&name) })
}

/// Returns the error of a call about a queue. The clients know no topics and groups.
pub(super) fn missing(error: impl Into<Fault>, name: &str) -> Fault {
    match error.into() {
        Fault { kind: FaultKind::NotFound, .. } => Fault::missing_queue(name),
        fault => fault,
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListQueues {
    #[serde(default)]
    queue_name_prefix: String,
    #[serde(default, deserialize_with = "number")]
    max_results: Option<u32>,
    #[serde(default)]
    next_token: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct QueueUrls {
    queue_urls: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    next_token: String,
}

/// Serves `ListQueues`: returns the URLs of the queues in one page of groups. Groups that are no
/// queues are left out, so a page can be short or empty although more pages follow.
pub(super) async fn list(caller: &Caller, request: ListQueues) -> Result<QueueUrls, Fault> {
    let request = api::ListGroupsRequest {
        prefix: request.queue_name_prefix,
        page_size: request.max_results.unwrap_or(LISTED_MAX).min(LISTED_MAX),
        page_token: request.next_token,
    };
    let listed = caller.call(request).await?;
    let is_queue = |group: &&api::GroupSummary| {
        matches!(group.mode(), GroupMode::Queue | GroupMode::KeyedQueue)
    };
    let queues = listed.groups.iter().filter(is_queue);
    let queue_urls = queues.map(|group| caller.url(&group.name)).collect();
    Ok(QueueUrls { queue_urls, next_token: listed.next_page_token })
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct GetAttributes {
    queue_url: String,
    #[serde(default)]
    attribute_names: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct QueueAttributes {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<String, String>,
}

/// Serves `GetQueueAttributes`. Counts the messages only if the client selects one of the counts,
/// because counting needs the leaders of the partitions.
pub(super) async fn attributes(
    caller: &Caller,
    request: GetAttributes,
) -> Result<QueueAttributes, Fault> {
    let name = name_in(&request.queue_url)?;
    for selected in &request.attribute_names {
        QUEUE.find(selected)?;
    }
    let is_selected = |name: &str| {
        request.attribute_names.iter().any(|selected| selected == "All" || selected == name)
    };
    let mut attributes = if COUNTS.into_iter().any(is_selected) {
        count(caller, name).await?
    } else {
        // The call fails if the queue is missing, or if the client may not see the queue.
        describe(caller, name).await?;
        BTreeMap::new()
    };
    attributes.extend(settings::in_effect(caller, &*caller.metadata(name).await?, name));
    attributes.insert("QueueArn".to_owned(), caller.arn(name));
    attributes.retain(|name, _| is_selected(name));
    Ok(QueueAttributes { attributes })
}

/// Counts the messages of a queue, and the dead letters that it shows.
async fn count(caller: &Caller, name: &str) -> Result<BTreeMap<String, String>, Fault> {
    let mut counts = [0; 3];
    for offset in offsets(caller, name, true).await? {
        let leased = offset.leased.unwrap_or(0);
        counts[0] += offset.lag().saturating_sub(leased);
        counts[1] += offset.delayed.unwrap_or(0);
        counts[2] += leased;
    }
    counts[0] += shown_letters(caller, name).await?.values().sum::<u64>();
    let named = COUNTS.into_iter().zip(counts);
    Ok(named.map(|(name, count)| (name.to_owned(), count.to_string())).collect())
}

/// Counts the dead letters that a queue shows, by their source queue.
async fn shown_letters(caller: &Caller, name: &str) -> Result<BTreeMap<String, u64>, Status> {
    let queue = caller.authorize::<to::DescribeGroup>(Method::DescribeGroup, name).await?;
    let mut counts = BTreeMap::new();
    for source in caller.sources_of(&queue.state(), name) {
        let count = queue.dead_letters_from(&source).await?;
        counts.insert(source, count);
    }
    Ok(counts)
}

/// Counts the messages that have failed too often in a queue.
async fn dead_letters(caller: &Caller, name: &str) -> Result<u64, Fault> {
    Ok(offsets(caller, name, false).await?.iter().filter_map(|offset| offset.dead_letters).sum())
}

/// Returns the progress of a queue in each partition.
async fn offsets(
    caller: &Caller,
    name: &str,
    find_delayed: bool,
) -> Result<Vec<api::GroupOffset>, Fault> {
    let mut request = api::FetchOffsetsRequest {
        group: name.to_owned(),
        find_delayed,
        ..api::FetchOffsetsRequest::default()
    };
    let mut offsets = Vec::new();
    loop {
        let found = caller.call(request.clone()).await.map_err(|status| missing(status, name))?;
        offsets.extend(found.offsets);
        if found.next_page_token.is_empty() {
            return Ok(offsets);
        }
        request.page_token = found.next_page_token;
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SetAttributes {
    queue_url: String,
    attributes: BTreeMap<String, String>,
}

/// Serves `SetQueueAttributes`. The attributes are stored in the configuration of the topic. A
/// `RedrivePolicy` also changes the maximum number of attempts of the group, and a
/// `MessageRetentionPeriod` its time to live.
///
/// These are separate calls, so the permissions for later calls are checked before the first
/// change.
pub(super) async fn set_attributes(
    caller: &Caller,
    request: SetAttributes,
) -> Result<Nothing, Fault> {
    let name = name_in(&request.queue_url)?;
    let is_fifo = name.ends_with(FIFO);
    let changes = Changes::of(caller, request.attributes, is_fifo)?;
    check_dead_letter_queue(caller, name, &changes).await?;
    let Changes { mut set, reset, max_attempts, mut ttl_ms, dead_letter_queue } = changes;
    set.insert(MODIFIED.to_owned(), (now_ms() / 1_000).to_string());
    if ttl_ms.is_some() {
        // Programs set the same period at each start, and need no permission for the group then.
        let queue = caller.authorize::<to::DescribeGroup>(Method::DescribeGroup, name).await?;
        let state = queue.newest_state().await.map_err(Status::from)?;
        let current_ms = state.groups().named(name).map_or(0, |queue| queue.settings().ttl_ms);
        ttl_ms = ttl_ms.filter(|ttl_ms| *ttl_ms != current_ms);
    }
    let group = (max_attempts.is_some() || ttl_ms.is_some()).then(|| api::AlterGroupRequest {
        group: name.to_owned(),
        max_attempts,
        ttl_ms,
        ..api::AlterGroupRequest::default()
    });
    if let Some(group) = &group {
        caller.check(group).await?;
        describe(caller, name).await.map_err(|fault| missing(fault, name))?;
    }
    // `max_attempts` is set only if the request has a `RedrivePolicy`, so `dead_letter_queue` is
    // the target of the new policy, or `None` if the request removes the policy.
    if max_attempts.is_some()
        && dead_letter_queue
            != Settings(caller.metadata(name).await?.topic_named(name)).dead_letter_queue()
    {
        let topic = api::AlterTopicRequest {
            name: name.to_owned(),
            set: set.clone(),
            reset: reset.clone(),
        };
        caller.check(&topic).await?;
        // The existing dead letters must stay in the old dead-letter queue. `hand_over` finds that
        // queue in the old policy, so it runs before the policy changes.
        super::dead_letters::hand_over(caller, name).await?;
    }
    alter(caller, name, set, reset).await?;
    if let Some(group) = group {
        caller.call(group).await.map_err(|status| missing(status, name))?;
    }
    Ok(Nothing {})
}

/// Changes the configuration of the topic of a queue.
async fn alter(
    caller: &Caller,
    name: &str,
    set: HashMap<String, String>,
    reset: Vec<String>,
) -> Result<Nothing, Fault> {
    let request = api::AlterTopicRequest { name: name.to_owned(), set, reset };
    match caller.call(request).await {
        Err(status) if reason_of(&status) == Some(ErrorReason::UnknownTopic) => {
            describe(caller, name).await?;
            let message = advice!(
                "the queue \"{name}\" has no topic of its name, which would have its attributes: \
                 see `quipu queue describe {name}`",
                name
            );
            Err(Fault::new(FaultKind::UnsupportedOperation, message))
        }
        altered => Ok(altered.map(|_| Nothing {})?),
    }
}

/// Deletes a queue, with its topic if it owns that.
pub(super) async fn delete(caller: &Caller, request: OfQueue) -> Result<Nothing, Fault> {
    let name = name_in(&request.queue_url)?;
    // A group that is no queue must stay.
    describe(caller, name).await.map_err(|fault| missing(fault, name))?;
    let group =
        api::DeleteGroupRequest { group: name.to_owned(), force: true, with_shared_topics: false };
    let allowed = caller.check(&group).await?;
    if caller.is_strict() {
        sns::check_deletable(&*allowed.newest_state().await.map_err(Status::from)?, name)?;
    }
    super::dead_letters::hand_over(caller, name).await?;
    caller.call(group).await.map_err(|status| missing(status, name))?;
    Ok(Nothing {})
}

/// Finishes all messages of a queue, and the dead letters that it shows.
pub(super) async fn purge(caller: &Caller, request: OfQueue) -> Result<Nothing, Fault> {
    let name = name_in(&request.queue_url)?;
    describe(caller, name).await?;
    let mut drops = Vec::new();
    for (source, count) in shown_letters(caller, name).await? {
        let filter = api::FailedRecordFilter { group: source, ..Default::default() };
        let letters = api::DropRecordsRequest { filter: Some(filter), ..Default::default() };
        if count > 0 {
            caller.check(&letters).await?;
            drops.push(letters);
        }
    }
    // DURABILITY: users know the dead letters of the queue as the messages of another queue, so
    // these stay.
    let has_target =
        Settings(caller.metadata(name).await?.topic_named(name)).dead_letter_queue().is_some();
    let has_letters = has_target && dead_letters(caller, name).await? > 0;
    let spare = if has_letters { Spare::DeadLetters } else { Spare::Nothing };
    let group = caller.authorize::<to::UseGroup>(Method::ResetOffsets, name).await?;
    let queue = group.state().groups().named(name).cloned();
    let queue = queue.ok_or_else(|| Fault::missing_queue(name))?;
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    let purging = async { group.authorize_work(&queue).await?.purge(&queue, spare, call).await };
    purging.await.map_err(|error| missing(caller.refuse(Method::ResetOffsets, error), name))?;
    for letters in drops {
        caller.call(letters).await?;
    }
    Ok(Nothing {})
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Tags {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tags: BTreeMap<String, String>,
}

pub(super) async fn list_tags(caller: &Caller, request: OfQueue) -> Result<Tags, Fault> {
    let name = name_in(&request.queue_url)?;
    describe(caller, name).await?;
    Ok(Tags { tags: Settings(caller.metadata(name).await?.topic_named(name)).tags() })
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TagQueue {
    queue_url: String,
    tags: BTreeMap<String, String>,
}

pub(super) async fn tag(caller: &Caller, request: TagQueue) -> Result<Nothing, Fault> {
    let name = name_in(&request.queue_url)?;
    if request.tags.is_empty() {
        return Err(Fault::new(FaultKind::MissingParameter, "the request has no Tags"));
    }
    let topic = caller.authorize::<to::Manage>(Method::AlterTopic, name).await?;
    let before = Settings(topic.state().topic_named(name)).tags();
    alter(caller, name, settings::tags(request.tags, &before)?, Vec::new()).await
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct UntagQueue {
    queue_url: String,
    tag_keys: Vec<String>,
}

pub(super) async fn untag(caller: &Caller, request: UntagQueue) -> Result<Nothing, Fault> {
    let name = name_in(&request.queue_url)?;
    if request.tag_keys.is_empty() {
        return Err(Fault::new(FaultKind::MissingParameter, "the request has no TagKeys"));
    }
    let reset = request.tag_keys.iter().map(|key| tag_key(key)).collect();
    alter(caller, name, HashMap::new(), reset).await
}
