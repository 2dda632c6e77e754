//! Creates, describes, lists and deletes groups.
//!
//! # Invariants
//! * A group can be changed only in the primary of a pair. A change in the standby would be
//!   replaced by the primary's definitions.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use quipu_engine::cluster::command::{CommandKind, Id};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::{
    AlterGroup, Assignment, CreateGroup, DeadLetterRoute, Declaration, Group, GroupKind, MaxLength,
    Mode, ProcessingTimeout, QueueSettings, Start, StartOffset, StoredGroup, Subscription,
    TOPICS_MAX, UNLIMITED_FAILURES, Webhook, subscription,
};
use quipu_engine::partition::{Command, FAILURES_MAX, FenceGeneration, NO_START};
use quipu_protocol::advice;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1 as api;
use tokio::time::Instant;
use uuid::Uuid;

use super::queues;
use super::{offsets, webhook};
use crate::access::View;
use crate::commands::execute;
use crate::context::lookup::PartitionRef;
use crate::context::lookup::{find_described_group, find_group};
use crate::context::measurements;
use crate::exchange::publish::KEY_BYTES_MAX;
use crate::names::shown_route;
use crate::page::{Page, page_size, parse_partition_token, partition_token};
use crate::peer::RequestContext;
use crate::progress::partitions::GroupStart;
use crate::progress::{lag, partitions};
use crate::queue::declared;
use crate::queue::declared::{check_not_exclusive, check_topic_not_exclusive};
use crate::{Context, Error, Freshness, convert};

pub const SESSION_TIMEOUT_MS: u32 = 30_000;
pub const WEBHOOK_BREAKER_FAILURES: u32 = webhook::BREAKER_FAILURES;
const SESSION_TIMEOUT_MS_MIN: u32 = 2_000;
const SESSION_TIMEOUT_MS_MAX: u32 = 3_600_000;
/// Time limit for the lags of members.
const LAG_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum of a queue's `failures_max`.
pub const ATTEMPTS_MAX: u32 = 1_000;

/// Serves a CreateGroup request: validates the group, resolves its start to an offset in each
/// existing partition, and stores the group in the metadata. With `validate_only`, returns the
/// group without storing it.
pub async fn create(
    context: &Context,
    request: api::CreateGroupRequest,
    call: RequestContext,
) -> Result<api::CreateGroupResponse, Error> {
    let group = prepare(context, request.clone(), call).await?;
    if let Some(topic) = &request.own_topic {
        queues::create(context, &group, topic, None, call).await?;
    } else if !request.validate_only {
        let stored = StoredGroup::of_new(&group, context.level());
        let create = CommandKind::CreateGroup(CreateGroup { group: stored });
        let exists = |state: &State| state.groups().get(group.id).is_some();
        context.propose_until(call.deadline, create, exists).await?;
        // The closure selects all topics of the group.
        hold_records(context, &group, |_| true, call).await?;
    }
    // The empty token selects the first page of the partitions.
    let (group, _) = shown(&context.node().state(), &group, "")?;
    Ok(api::CreateGroupResponse { group: Some(group) })
}

/// Checks a request, and returns the group that it would create, with its start offsets.
pub(crate) async fn prepare(
    context: &Context,
    mut request: api::CreateGroupRequest,
    call: RequestContext,
) -> Result<Group, Error> {
    let start = if request.own_topic.is_some() {
        if !request.topics.is_empty() || request.start.is_some() || request.validate_only {
            return Err(Error::field("own_topic", "given without topics, start and validate_only"));
        }
        request.topics.push(request.name.clone());
        GroupStart::EARLIEST
    } else {
        GroupStart::parse(request.start.clone(), "start")?
    };
    let webhook = match request.webhook.take() {
        // A new group has no earlier webhook, hence `None`.
        Some(given) => Some(webhook::checked(context, given, None).await?),
        None => None,
    };
    let mut group = group_of(&request, start.stored(), webhook)?;
    group.check_subscriptions()?;

    let find = || {
        let state = context.local_state()?;
        if state.groups().named(&group.name).is_some() {
            return Err(Rejection::GroupExists(group.name.clone()).into());
        }
        if request.own_topic.is_none() {
            check_topics(&state, &group)?;
        }
        check_route(&state, group.settings().dead_letter_route.as_ref())?;
        state.check_group_quotas(&group.name)?;
        Ok(state)
    };
    let state = context.find_newest(find).await?;
    if request.own_topic.is_none() {
        group.starts =
            partitions::start_offsets(context, &partitions::all(&state, &group), &start, call)
                .await?;
    }
    Ok(group)
}

/// Registers a group in its partitions, so that they keep the records that the group needs. Only
/// partitions that delete consumed records need this. `topics` selects the topics by name.
///
/// DURABILITY: a leader may decide to delete records before it has heard of the group. The order in
/// the partition's log resolves this race. The partition refuses a deletion that comes after the
/// registration. If the deletion comes first, the group starts after the deleted records.
///
/// # Errors
/// [`Error::OutcomeUnknown`] if a partition does not answer. The group exists nevertheless.
pub async fn hold_records(
    context: &Context,
    group: &Group,
    topics: impl Fn(&str) -> bool,
    call: RequestContext,
) -> Result<(), Error> {
    let state = context.node().state();
    let mut commands = Vec::new();
    for found in partitions::all(&state, group) {
        let PartitionRef { partition, log, config, accepts_records, .. } = found.target;
        if !config.is_kept_until_consumed {
            // The retention of this topic does not depend on groups.
            continue;
        }
        if !accepts_records {
            // The topic is read-only in this cluster.
            continue;
        }
        if !topics(&found.topic) {
            continue;
        }
        let start = group.start_offset(found.target.topic(), partition).unwrap_or(NO_START);
        let fence = FenceGeneration { group: group.id, generation: 0, is_new: true, start };
        commands.push((log, Command::FenceGeneration(fence)));
    }
    for held in execute(context, commands, call).await {
        // A partition that has the group already rejects the command.
        if held.is_err_and(|error| error.effect() != Effect::Final) {
            return Err(Error::OutcomeUnknown);
        }
    }
    Ok(())
}

/// Checks the request for a new group as far as that is possible without the metadata.
pub fn check_request(request: &api::CreateGroupRequest) -> Result<(), Error> {
    Ok(group_of(request, StartOffset::Earliest(true), None)?.check_subscriptions()?)
}

/// Creates the group of a request, without its start offsets.
fn group_of(
    request: &api::CreateGroupRequest,
    start: StartOffset,
    webhook: Option<Webhook>,
) -> Result<Group, Error> {
    convert::check_name(&request.name)?;
    let mode = match api::GroupMode::try_from(request.mode) {
        Ok(api::GroupMode::Unspecified | api::GroupMode::Ordered) => Mode::Ordered,
        Ok(api::GroupMode::Queue) => Mode::Queue,
        Ok(api::GroupMode::KeyedQueue) => Mode::KeyedQueue,
        Ok(api::GroupMode::Classic | api::GroupMode::Link) | Err(_) => {
            let expected = "GROUP_MODE_ORDERED, GROUP_MODE_QUEUE or GROUP_MODE_KEYED_QUEUE";
            return Err(Error::field("mode", expected));
        }
    };
    if mode.is_queue() && request.idle_expiry_ms > 0 {
        return Err(Error::field("idle_expiry_ms", "0 for a queue, which has no members"));
    }
    let breaker_failures = match request.breaker_failures {
        Some(given) => given,
        None if webhook.is_some() => webhook::BREAKER_FAILURES,
        None => 0,
    };

    let max_length = max_length_of(request.max_length)?.filter(|max| max.records > 0);
    let dead_letter_route = route_of(request.dead_letter_route.clone())?;
    let dead_letter_route = dead_letter_route.filter(|route| *route != DeadLetterRoute::default());
    check_attempts(mode, request.max_attempts)?;
    let settings = QueueSettings {
        is_keyed: mode == Mode::KeyedQueue,
        ttl_ms: request.ttl_ms,
        breaker_failures,
        webhook,
        failures_max: request.max_attempts,
        returns_first: request.returned_first,
        max_length,
        dead_letter_route,
        ..QueueSettings::default()
    };
    if !mode.is_queue() && (settings != QueueSettings::default() || request.own_topic.is_some()) {
        let expected = "a queue, because a consumer group has no time to live, breaker, webhook, \
                        returned records, maximum length, dead letters or topic of its own";
        return Err(Error::field("mode", expected));
    }
    let kind = if mode.is_queue() { settings.into() } else { GroupKind::Ordered };
    if !(1..=TOPICS_MAX).contains(&request.topics.len()) {
        return Err(Error::field("topics", format!("1 to {TOPICS_MAX} topics or patterns")));
    }
    let session_timeout_ms = match request.session_timeout_ms {
        0 => SESSION_TIMEOUT_MS,
        given if (SESSION_TIMEOUT_MS_MIN..=SESSION_TIMEOUT_MS_MAX).contains(&given) => given,
        _ => {
            let expected = format!("{SESSION_TIMEOUT_MS_MIN} to {SESSION_TIMEOUT_MS_MAX}, or 0");
            return Err(Error::field("session_timeout_ms", expected));
        }
    };
    let mut topics = request.topics.clone();
    // The order of topics is their priority in a queue.
    if !mode.is_queue() {
        topics.sort();
    }
    let mut seen = BTreeSet::new();
    topics.retain(|topic| seen.insert(topic.clone()));
    let mut subscriptions = Vec::new();
    if convert::parse_filter(&request.filter)?.is_some() {
        for topic in &topics {
            let filter = request.filter.clone();
            subscriptions.push(Subscription { filter, ..Subscription::to(topic) });
        }
    }
    Ok(Group {
        id: Uuid::new_v4().into(),
        name: request.name.clone(),
        kind,
        topics,
        start: Start { offset: Some(start) },
        session_timeout_ms,
        expire_after_idle_ms: request.idle_expiry_ms,
        subscriptions,
        ..Group::default()
    })
}

fn max_length_of(given: Option<api::MaxLength>) -> Result<Option<MaxLength>, Error> {
    let Some(api::MaxLength { records, reject_new }) = given else { return Ok(None) };
    if records == 0 && reject_new {
        return Err(Error::field("max_length.records", "at least 1, because `reject_new` is set"));
    }
    Ok(Some(MaxLength { records, rejects_new: reject_new }))
}

fn route_of(given: Option<api::DeadLetterRoute>) -> Result<Option<DeadLetterRoute>, Error> {
    let Some(api::DeadLetterRoute { exchange, routing_key }) = given else { return Ok(None) };
    match &routing_key {
        Some(key) if key.len() > KEY_BYTES_MAX => {
            let expected = format!("at most {KEY_BYTES_MAX} bytes");
            return Err(Error::field("dead_letter_route.routing_key", expected));
        }
        _ if !exchange.is_empty() => convert::check_name(&exchange)?,
        Some(queue) => convert::check_name(queue)?,
        None => {}
    }
    Ok(Some(DeadLetterRoute { exchange, routing_key, ..DeadLetterRoute::default() }))
}

/// Refuses a route that is probably mistyped.
fn check_route(state: &State, route: Option<&DeadLetterRoute>) -> Result<(), Error> {
    match route.and_then(|route| dead_end_of(state, route)) {
        Some(reason) => Err(Error::Precondition(format!(
            "the queue could not publish its dead letters, because {reason}; see `quipu exchange \
             --help`"
        ))),
        None => Ok(()),
    }
}

/// Returns the reason why no dead letter on a route can reach a queue, if that is so.
pub fn dead_end_of(state: &State, route: &DeadLetterRoute) -> Option<String> {
    let api::DeadLetterRoute { exchange, routing_key } = shown_route(route);
    if exchange.is_empty() {
        let queue = routing_key.filter(|queue| state.groups().named(queue).is_none())?;
        return Some(format!("queue {queue} does not exist"));
    }
    let Some(found) = state.exchanges().get(&exchange) else {
        return Some(format!("exchange {exchange} does not exist"));
    };
    if found.alternate.is_empty() && state.exchanges().bindings_of(&exchange).next().is_none() {
        return Some(format!("exchange {exchange} has no binding"));
    }
    None
}

fn check_attempts(mode: Mode, failures_max: u32) -> Result<(), Error> {
    if mode.is_queue() && failures_max == UNLIMITED_FAILURES {
        return Ok(());
    }
    let limit = if mode.is_queue() { ATTEMPTS_MAX } else { 0 };
    if failures_max > limit {
        let expected = format!("at most {ATTEMPTS_MAX} for a queue, and 0 for a consumer group");
        return Err(Error::field("max_attempts", expected));
    }
    Ok(())
}

/// Checks that the topics exist, that the patterns can match a name, and that the settings allow
/// topics which the group does not own.
pub(super) fn check_topics(state: &State, group: &Group) -> Result<(), Error> {
    for topic in &group.topics {
        // A wildcard may stand for a valid character.
        if convert::check_name(&topic.replace('*', "x")).is_err() {
            return Err(Error::InvalidName(topic.clone()));
        }
        if !subscription::is_pattern(topic) {
            let found =
                state.topic_named(topic).ok_or_else(|| Error::UnknownTopic(topic.clone()))?;
            check_topic_not_exclusive(topic, &found.config)?;
        }
    }
    match state.conflicts_of(group).pop() {
        Some(conflict) => Err(Rejection::Invalid(conflict).into()),
        None => Ok(()),
    }
}

pub async fn describe(
    context: &Context,
    request: api::DescribeGroupRequest,
    call: RequestContext,
) -> Result<api::DescribeGroupResponse, Error> {
    let (state, group) = find_described_group(context, &request.group).await?;
    let (mut described, next_page_token) = shown(&state, &group, &request.page_token)?;
    // The consumers of a queue have no partitions, and so no lag of their own.
    if !described.members.is_empty() && !group.mode().is_queue() {
        add_progress(context, &state, &group, &mut described.members, call).await?;
    }
    Ok(api::DescribeGroupResponse { group: Some(described), next_page_token })
}

/// Sets the lag of each member, and the time since which the member is stalled.
async fn add_progress(
    context: &Context,
    state: &State,
    group: &Group,
    members: &mut [api::GroupMember],
    call: RequestContext,
) -> Result<(), Error> {
    let deadline = call.deadline.min(Instant::now() + LAG_TIMEOUT);
    let offsets = offsets::measure(context, state, group, RequestContext { deadline, ..call });
    let mut lags: HashMap<String, Option<u64>> = HashMap::new();
    for offset in offsets.await {
        let sum = lags.entry(offset.member_id).or_insert(Some(0));
        *sum = sum.zip(offset.lag).map(|(sum, lag)| sum + lag);
    }
    let measured = measurements::collect(context).await?;
    let stalls: Vec<_> = measured
        .stalls
        .iter()
        .filter(|stall| stall.group_id == Some(group.id))
        .map(|stall| (shown_id(stall.member_id), stall.since_ms))
        .collect();
    for member in members {
        member.lag = lags.get(&member.member_id).copied().unwrap_or(Some(0));
        let since = stalls.iter().filter(|(stalled, _)| *stalled == member.member_id);
        member.stalled_since_ms = since.map(|(_, since_ms)| *since_ms).min().unwrap_or(0);
    }
    Ok(())
}

fn shown_id(id: Option<Id>) -> String {
    id.unwrap_or_default().uuid().to_string()
}

/// Serves a ListGroups request: returns a page of the groups whose names begin with the prefix, by
/// name. `view` hides the groups and topics that the user may not see. The lags are those of the
/// last regular measurement, and are missing for a group that was not measured yet.
pub async fn list(
    context: &Context,
    view: &View,
    request: api::ListGroupsRequest,
) -> Result<api::ListGroupsResponse, Error> {
    context.try_catch_up().await;
    let state = context.local_state()?;
    let measured = measurements::collect(context).await?;
    let size = page_size(request.page_size);
    // The token of a page is the name of its first group. It is empty for the first page.
    let from = request.page_token.as_str().max(request.prefix.as_str());
    let groups = state.defined_groups().named_from(from);
    let found = groups.take_while(|group| group.name.starts_with(&request.prefix));
    let summaries = found.filter(|group| view.has_group(group)).map(|group| {
        let lag_is_lower_bound = measured.omits_partitions_of(&state, group);
        // A lower bound of 0 says nothing, but looks like good news.
        let lag = measured.lag(group.id).filter(|lag| lag.records > 0 || !lag_is_lower_bound);
        api::GroupSummary {
            name: group.name.clone(),
            id: group.id.uuid().to_string(),
            mode: shown_mode(group).into(),
            topics: group.topics.iter().filter(|entry| view.has_entry(entry)).cloned().collect(),
            member_count: group.consumers().count() as u32,
            lag: lag.map(|lag| lag.records),
            lag_ms: lag.map(|lag| lag.seconds * 1000),
            lag_is_lower_bound,
        }
    });
    let mut response = api::ListGroupsResponse::default();
    let (groups, next) = Page::beside(&response).take(summaries, size);
    response.groups = groups;
    response.next_page_token = next.map_or_default(|group| group.name);
    Ok(response)
}

/// Serves an AlterGroup request: changes the settings of a queue that the request has set, and
/// leaves the others. Fails for a group that is not a queue.
pub async fn alter(
    context: &Context,
    request: api::AlterGroupRequest,
    _: RequestContext,
) -> Result<api::AlterGroupResponse, Error> {
    let (_, group) = find_group(context, &request.group).await?;
    if !group.mode().is_queue() {
        let text = format!("group {:?} is not a queue, so it lacks these settings", group.name);
        return Err(Error::WrongGroupMode(text));
    }
    // A webhook, or a TTL with a dead-letter route, would divert the owner's records.
    check_not_exclusive(&group)?;
    check_attempts(group.mode(), request.max_attempts.unwrap_or(0))?;
    let processing_timeout = timeout_of(&group, request.processing_timeout_ms)?;
    let webhook = match request.webhook {
        // An empty URL removes the webhook.
        Some(webhook) if webhook.url.as_deref() == Some("") => Some(Default::default()),
        Some(webhook) => {
            Some(webhook::checked(context, webhook, group.settings().webhook.as_ref()).await?)
        }
        None => None,
    };
    let begins_to_push = group.settings().webhook.is_none()
        && webhook.as_ref().is_some_and(|webhook| !webhook.url.is_empty());
    let mut breaker_failures = request.breaker_failures;
    if begins_to_push && group.settings().breaker_failures == 0 {
        // A queue that gets a webhook also gets a circuit breaker, unless the request decides.
        breaker_failures = breaker_failures.or(Some(webhook::BREAKER_FAILURES));
    }
    let dead_letter_route = route_of(request.dead_letter_route)?;

    if dead_letter_route.is_some() {
        check_route(&*context.state(Freshness::Linearizable).await?, dead_letter_route.as_ref())?;
    }
    let alter = AlterGroup {
        id: group.id,
        failures_max: request.max_attempts,
        is_paused: request.paused,
        ttl_ms: request.ttl_ms,
        breaker_failures,
        webhook,
        returns_first: request.returned_first,
        max_length: max_length_of(request.max_length)?,
        dead_letter_route,
        processing_timeout,
        ..AlterGroup::default()
    };
    context.propose(CommandKind::AlterGroup(alter)).await?;
    Ok(api::AlterGroupResponse { group: Some(settings_of(context, &request.group).await?) })
}

/// Returns the processing timeout that a request sets. Fails if it would have no effect.
fn timeout_of(queue: &Group, given_ms: Option<u64>) -> Result<Option<ProcessingTimeout>, Error> {
    if given_ms.is_some() && !queue.serves_amqp() {
        return Err(Error::Precondition(format!(
            "the processing timeout of a queue applies only to AMQP consumers, and {:?} has none; \
             start one first, or declare the queue with x-consumer-timeout. For other workers, set \
             the processing timeout in the library or in `quipu consume`",
            queue.name
        )));
    }
    Ok(given_ms.map(|ms| ProcessingTimeout { ms, declared_ms: None }))
}

/// Describes a group without its partitions.
pub(super) async fn settings_of(context: &Context, name: &str) -> Result<api::Group, Error> {
    let (state, group) = find_group(context, name).await?;
    Ok(api::Group { members: shown_members(&group), ..definition(&state, &group) })
}

/// Serves a DeleteGroup request. Like [`delete`], but a share group requires `force`, because only
/// the Kafka coordinator knows whether it has members.
///
/// DURABILITY: a share consumer that restarts would recreate the queue at the end of its topics.
pub async fn delete_call(
    context: &Context,
    request: api::DeleteGroupRequest,
    call: RequestContext,
) -> Result<api::DeleteGroupResponse, Error> {
    let (_, group) = find_group(context, &request.group).await?;
    if group.settings().is_share_group && !request.force {
        return Err(Error::Precondition(advice!(
            "queue {name} is a Kafka share group, whose running consumers would fail and lose \
             their position; stop the consumers, then run `kafka-share-groups.sh --delete` or \
             `quipu queue delete {name} --force`",
            name = group.name
        )));
    }
    delete(context, request, call).await
}

/// Deletes a group. Without `force`, refuses a group with members, and a queue with unfinished
/// records such as leased ones or dead letters. Unread records count only in the topics that are
/// deleted with the queue.
pub(crate) async fn delete(
    context: &Context,
    request: api::DeleteGroupRequest,
    call: RequestContext,
) -> Result<api::DeleteGroupResponse, Error> {
    let (state, group) = find_group(context, &request.group).await?;
    if group.settings().dead_letter_route.is_some() {
        declared::wait_for_dead_letters(context, vec![group.id], call).await;
    }
    let mut deadline = call.deadline;
    if group.mode().is_queue() && !request.force {
        let partitions = partitions::all(&state, &group);
        let found =
            lag::inspect(context, group.id, partitions::starts(&group, &partitions), call).await;
        let mut records = 0;
        for (partition, found) in partitions.iter().zip(found) {
            let found = found?;
            records += lag::unfinished(&found);
            if partition.target.accepts_records
                && state.own_topic(&group, &partition.topic).is_some()
            {
                records += lag::unread(&found);
            }
        }
        if records > 0 {
            return Err(Error::QueueNotEmpty { group: request.group, records });
        }
        // DURABILITY: the queue can get records before a retry of the command, and the check above
        // would miss them. With a deadline that has passed, `propose_until` makes only one attempt.
        deadline = Instant::now();
    }
    queues::delete(context, &group, &request, deadline, call).await?;
    Ok(api::DeleteGroupResponse { group_id: group.id.uuid().to_string() })
}

/// Converts a group for clients, with a page of its partitions. Returns the token of the next page.
fn shown(state: &State, group: &Group, page_token: &str) -> Result<(api::Group, String), Error> {
    let start = parse_partition_token(page_token)?;
    let partitions = partitions::all(state, group).into_iter();
    let partitions = partitions
        .skip_while(|partition| (partition.topic.as_str(), partition.target.partition) < start);
    let partitions = partitions.map(|partition| {
        let topic = partition.target.topic();
        let number = partition.target.partition;
        shown_partition(partition.topic, number, group.assignment(topic, number))
    });
    let mut described = api::Group { members: shown_members(group), ..definition(state, group) };
    let (partitions, next) = Page::beside(&described).take(partitions, usize::MAX);
    described.partitions = partitions;
    let next = next.map(|next| partition_token(&next.topic, next.partition));
    Ok((described, next.unwrap_or_default()))
}

fn shown_members(group: &Group) -> Vec<api::GroupMember> {
    let members = group.consumers().map(|member| api::GroupMember {
        member_id: member.id.uuid().to_string(),
        instance_id: member.instance.clone(),
        client_id: member.client_id.clone(),
        rack: member.rack.clone(),
        node_id: member.node,
        partition_count: group.assignments_of(member.id).count() as u32,
        address: member.address.clone(),
        lag: None,
        stalled_since_ms: 0,
    });
    members.collect()
}

/// Converts a group for clients, without its members and partitions.
pub(crate) fn definition(state: &State, group: &Group) -> api::Group {
    let own_topics = state.own_topics(group).map(|topic| topic.name.clone()).collect();
    api::Group { own_topics, ..shown_settings(group) }
}

/// Converts the part of a group that does not depend on other objects.
pub(super) fn shown_settings(group: &Group) -> api::Group {
    api::Group {
        name: group.name.clone(),
        id: group.id.uuid().to_string(),
        mode: shown_mode(group).into(),
        topics: group.topics.clone(),
        own_topics: Vec::new(),
        start: group.start.offset.clone().map(to_offset_spec),
        session_timeout_ms: group.session_timeout_ms,
        idle_expiry_ms: group.expire_after_idle_ms,
        generation: group.generation,
        members: Vec::new(),
        partitions: Vec::new(),
        max_attempts: group.mode().is_queue().then_some(match group.settings().failures_max {
            0 => FAILURES_MAX,
            UNLIMITED_FAILURES => 0,
            max => max,
        }),
        paused: group.mode().is_queue().then_some(group.settings().is_paused),
        subscriptions: group.subscriptions.iter().map(shown_subscription).collect(),
        ttl_ms: group.mode().is_queue().then_some(group.settings().ttl_ms),
        breaker_failures: group.mode().is_queue().then_some(group.settings().breaker_failures),
        webhook: group.settings().webhook.as_ref().map(webhook::summary),
        returned_first: group.mode().is_queue().then_some(group.settings().returns_first),
        max_length: group
            .settings()
            .max_length
            .map(|max| api::MaxLength { records: max.records, reject_new: max.rejects_new }),
        dead_letter_route: group.settings().dead_letter_route.as_ref().map(shown_route),
        declaration: group.settings().declaration.clone().map(shown_declaration),
        processing_timeout_ms: group
            .serves_amqp()
            .then(|| group.settings().processing_timeout.map_or(0, |timeout| timeout.ms)),
    }
}

fn shown_declaration(declaration: Declaration) -> api::Declaration {
    let Declaration { virtual_host, name, arguments, .. } = declaration;
    api::Declaration {
        virtual_host: if virtual_host.is_empty() { "/".to_owned() } else { virtual_host },
        name,
        exclusive: declaration.is_exclusive,
        auto_delete: declaration.is_auto_deleted,
        transient: declaration.is_transient,
        arguments: arguments.into_iter().collect(),
    }
}

fn shown_subscription(subscription: &Subscription) -> api::Subscription {
    let Subscription { topic, filter, config, ends, .. } = subscription.clone();
    api::Subscription {
        topic,
        filter,
        config: config.into_iter().collect(),
        ending: ends.is_some(),
    }
}

fn shown_mode(group: &Group) -> api::GroupMode {
    match group.mode() {
        Mode::Ordered => api::GroupMode::Ordered,
        Mode::Queue => api::GroupMode::Queue,
        Mode::KeyedQueue => api::GroupMode::KeyedQueue,
        Mode::Classic => api::GroupMode::Classic,
        Mode::Link => api::GroupMode::Link,
    }
}

/// Describes the assignment of a partition. `member_id` is empty if no member has the partition,
/// and `target_member_id` is empty unless the partition is moving to another member.
fn shown_partition(
    topic: String,
    partition: u32,
    assigned: Option<&Assignment>,
) -> api::GroupPartition {
    let id = |id: Id| id.uuid().to_string();
    api::GroupPartition {
        topic,
        partition,
        member_id: assigned.map_or_default(|assigned| id(assigned.member)),
        generation: assigned.map_or(0, |assigned| assigned.generation),
        target_member_id: assigned.and_then(|assigned| assigned.next).map_or_default(id),
    }
}

fn to_offset_spec(start: StartOffset) -> api::OffsetSpec {
    use api::LogBoundary;
    use api::offset_spec::Spec;
    let spec = match start {
        StartOffset::Earliest(_) => Spec::Boundary(LogBoundary::Earliest.into()),
        StartOffset::Latest(_) => Spec::Boundary(LogBoundary::Latest.into()),
        StartOffset::Offset(offset) => Spec::Offset(offset),
        StartOffset::TimeMs(time_ms) => Spec::TimeMs(time_ms),
        StartOffset::Group(group) => Spec::Group(group),
    };
    api::OffsetSpec { spec: Some(spec), allow_future_time: false }
}
