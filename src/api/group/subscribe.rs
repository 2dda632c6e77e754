//! Subscribe and Unsubscribe: change the topics and filters of a group or a queue.
//!
//! Each call reads the group, and proposes a change for the generation that it has read. If the
//! group has changed in the meantime, the call begins again.
//!
//! # Invariants
//! * A queue leaves a topic only after it has finished the earlier records, so that unsubscribing
//!   loses no SNS messages.

use quipu_engine::cluster::command::{CommandKind, Topic};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::subscription::is_pattern;
use quipu_engine::group::{Group, LogEnds, Mode, SetSubscription, Subscription};
use quipu_engine::partition::{Command, ResetOffsets};
use quipu_protocol::advice;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::LogId;
use tokio::time::Instant;
use uuid::Uuid;

use super::admin::{check_topics, settings_of};
use crate::commands::execute;
use crate::context::lookup::find_group;
use crate::convert::{self, OffsetSpec};
use crate::peer::RequestContext;
use crate::progress::lag;
use crate::progress::partitions::GroupStart;
use crate::progress::partitions::{self, GroupPartition};
use crate::queue::declared::check_not_exclusive;
use crate::read::offsets::look_up;
use crate::topic_settings::SNS_PREFIX;
use crate::{Context, Error, Freshness};

/// Serves a Subscribe call. `check_admin` fails unless the client is an administrator.
pub(crate) async fn subscribe<F: Future<Output = Result<(), Error>>>(
    context: &Context,
    request: api::SubscribeRequest,
    check_admin: impl Fn() -> F,
    call: RequestContext,
) -> Result<api::SubscribeResponse, Error> {
    convert::parse_filter(&request.filter)?;
    if !request.config.keys().all(|key| key.starts_with(SNS_PREFIX)) {
        return Err(Error::field("config", format!("keys that begin with {SNS_PREFIX:?}")));
    }
    while has_lost_race(try_subscribe(context, &request, &check_admin, call).await, call)? {}
    Ok(api::SubscribeResponse { group: Some(settings_of(context, &request.group).await?) })
}

pub async fn unsubscribe(
    context: &Context,
    request: api::UnsubscribeRequest,
    call: RequestContext,
) -> Result<api::UnsubscribeResponse, Error> {
    while has_lost_race(try_unsubscribe(context, &request, call).await, call)? {}
    Ok(api::UnsubscribeResponse { group: Some(settings_of(context, &request.group).await?) })
}

/// Returns true if another change came first, and the call has time to begin again.
fn has_lost_race(attempt: Result<(), Error>, call: RequestContext) -> Result<bool, Error> {
    match attempt {
        Err(Error::Metadata(Rejection::Stale)) if Instant::now() < call.deadline => Ok(true),
        attempt => attempt.map(|()| false),
    }
}

/// Makes one attempt to add a topic to a queue, or to change the filter and the attributes of an
/// existing subscription. Also cancels an Unsubscribe that has not finished. Fails with
/// `Rejection::Stale` if another change of the group came first.
async fn try_subscribe<F: Future<Output = Result<(), Error>>>(
    context: &Context,
    request: &api::SubscribeRequest,
    check_admin: impl Fn() -> F,
    call: RequestContext,
) -> Result<(), Error> {
    let topic = &request.topic;
    let (state, group) = find_group(context, &request.group).await?;
    let known = subscription_to_change(&group, topic)?;
    let is_new = known.is_none();
    // `is_added` marks a topic that the queue was created without. It affects only the priority.
    let mut subscription =
        known.unwrap_or(Subscription { is_added: true, ..Subscription::to(topic) });
    if state.topic_named(topic).is_some_and(Topic::is_retired) {
        return Err(Error::UnknownTopic(topic.clone()));
    }
    // After Unsubscribe, `ends` has the offsets up to which the queue still reads the topic.
    let is_ending = subscription.ends.is_some();
    // Only an administrator may change the subscriptions of a webhook. Otherwise, a user could let
    // the cluster sign any body for the webhook, or send records that the filter holds back.
    if group.settings().webhook.is_some() {
        check_admin().await?;
    }
    // The queue may have passed records since it has unsubscribed, and a reset would repeat or drop
    // its open records.
    let start = GroupStart::parse(request.start.clone(), "start");
    if is_ending && !matches!(start, Ok(GroupStart::LATEST)) {
        return Err(Error::Precondition(format!(
            "the queue has unsubscribed from {topic}, and is still finishing its records; to \
             subscribe again now, start at `latest` (--from latest)"
        )));
    }
    // DURABILITY: users of SNS expect that a published message is in their queue already, so a new
    // filter must not drop it. The old filter stays in force for the records that are stored now.
    let is_of_sns = group.mode().is_queue() && subscription.is_of_sns() && !is_pattern(topic);
    if is_of_sns && (subscription.filter != request.filter || is_ending) {
        let partitions = only_through(&state, &group, topic);
        let found =
            lag::inspect(context, group.id, partitions::starts(&group, &partitions), call).await;
        let mut cursors = Vec::with_capacity(found.len());
        for progress in found {
            cursors.push(progress?.offset);
        }
        subscription.keep_until(log_ends(context, topic, &partitions, call).await?, &cursors);
    }
    if subscription.filter != request.filter {
        // SNS must not report a policy that no longer applies.
        subscription.config.remove("sns.FilterPolicy");
    }
    subscription.filter.clone_from(&request.filter);
    subscription.ends = None;
    if !request.config.is_empty() {
        subscription.config = request.config.clone().into_iter().collect();
    }
    if is_new && !group.mode().is_queue() {
        return add_to_group(context, &state, &group, subscription, &start?, call).await;
    }
    if is_new {
        convert::check_name(topic)?;
        let found = state.topic_named(topic).ok_or_else(|| Error::UnknownTopic(topic.clone()))?;
        let partitions: Vec<_> = partitions::partitions_of(found).collect();
        // The offsets are set first, because workers read the topic as soon as the metadata has it.
        set_start(context, &group, &partitions, &start?, call).await?;
    }
    // `false` stores the subscription instead of removing the topic.
    propose(context, &group, subscription, false).await
}

/// Adds the topics of a joining member that its group lacks.
pub(crate) async fn add_topics_of(
    context: &Context,
    join: &api::ConsumeJoin,
    call: RequestContext,
) -> Result<(), Error> {
    for topic in &join.topics {
        while has_lost_race(try_add_topic(context, join, topic, call).await, call)? {}
    }
    Ok(())
}

async fn try_add_topic(
    context: &Context,
    join: &api::ConsumeJoin,
    topic: &str,
    call: RequestContext,
) -> Result<(), Error> {
    let (state, group) = find_group(context, &join.group).await?;
    if group.entry_for(topic).is_some() {
        return Ok(());
    }
    subscription_to_change(&group, topic)?;
    if group.has_filter() {
        // The member would expect the filter to apply to the new topic, too.
        return Err(Error::Precondition(advice!(
            "the group has a filter, so add the topic with `quipu group subscribe {name} --topic \
             {topic} --from earliest --filter CONDITION`",
            topic,
            name = group.name
        )));
    }
    let start = join.start.clone().unwrap_or_else(|| OffsetSpec::Earliest.into());
    // This refuses the offsets of another group, which need a further permission.
    convert::parse_offset_spec("start", Some(start.clone()))?;
    let start = GroupStart::parse(Some(start), "start")?;
    add_to_group(context, &state, &group, Subscription::to(topic), &start, call).await
}

/// Adds a topic or a pattern to a consumer group. Offsets of an earlier subscription stay valid.
async fn add_to_group(
    context: &Context,
    state: &State,
    group: &Group,
    subscription: Subscription,
    start: &GroupStart,
    call: RequestContext,
) -> Result<(), Error> {
    let mut extended = Group { topics: vec![subscription.topic.clone()], ..group.clone() };
    check_topics(state, &extended)?;
    extended.topics.extend_from_slice(&group.topics);
    let added = only_through(state, &extended, &subscription.topic);
    let set = SetSubscription {
        group: group.id,
        generation: group.generation,
        subscription: Subscription { is_added: false, ..subscription },
        removes_topic: false,
        starts: partitions::start_offsets(context, &added, start, call).await?,
    };
    context.propose(CommandKind::SetSubscription(set)).await.map(drop)
}

/// Sets the offsets of a queue in a topic that it does not read yet. The partitions can still have
/// the offsets of an earlier subscription.
async fn set_start(
    context: &Context,
    queue: &Group,
    partitions: &[GroupPartition],
    start: &GroupStart,
    call: RequestContext,
) -> Result<(), Error> {
    let resets = resets(context, queue, partitions, start, call).await?;
    // DURABILITY: another call can have added the topic meanwhile. Offsets that were read after
    // that would skip records of its subscription.
    let newest = context.state(Freshness::Linearizable).await?;
    if newest.groups().get(queue.id).is_none_or(|now| now.generation != queue.generation) {
        return Err(Rejection::Stale.into());
    }
    for result in execute(context, resets, call).await {
        let Err(error) = result else { continue };
        if error.reason() == Some(api::ErrorReason::FailedPrecondition) {
            // The reset of another call came first.
            return Err(Rejection::Stale.into());
        }
        return Err(error);
    }
    Ok(())
}

/// Makes one attempt to remove a topic from a queue. Normally only records the present log ends:
/// the queue finishes the records before them, and `remove_if_finished` removes the topic later.
/// Removes the topic at once with `force`, or if the queue would lose no partition.
async fn try_unsubscribe(
    context: &Context,
    request: &api::UnsubscribeRequest,
    call: RequestContext,
) -> Result<(), Error> {
    let (state, group) = find_group(context, &request.group).await?;
    let Some(subscription) = subscription_to_change(&group, &request.topic)? else {
        return Ok(());
    };
    if !group.mode().is_queue() {
        if let Some(member) = group.members.iter().find(|member| {
            member.topics.iter().any(|topic| group.entry_for(topic) == Some(&request.topic))
        }) {
            return Err(Error::Precondition(format!(
                "the member {} still reads {}: first deploy a version without that topic",
                member.client_id, request.topic
            )));
        }
        return propose(context, &group, subscription, true).await;
    }
    if request.topic == group.name {
        state.check_unbound(&group.name)?;
    }
    let partitions = only_through(&state, &group, &request.topic);
    if request.force || partitions.is_empty() {
        // The resets only free the memory of open records, so the call succeeds without them.
        let resets = resets(context, &group, &partitions, &GroupStart::LATEST, call)
            .await
            .unwrap_or_default();
        // `true` removes the topic. The resets drop open records, so they run only after that has
        // succeeded.
        propose(context, &group, subscription, true).await?;
        execute(context, resets, call).await;
        return Ok(());
    }
    if is_pattern(&request.topic) {
        return Err(Error::field("force", "set to remove a pattern"));
    }
    // A repeated call keeps the ends of the first one.
    if subscription.ends.is_some() {
        return Ok(());
    }
    let ends = log_ends(context, &request.topic, &partitions, call).await?;
    propose(context, &group, Subscription { ends: Some(ends), ..subscription }, false).await
}

/// Returns the offset after the last acknowledged record of each partition.
async fn log_ends(
    context: &Context,
    topic: &str,
    partitions: &[GroupPartition],
    call: RequestContext,
) -> Result<LogEnds, Error> {
    let latest =
        partitions.iter().map(|partition| (OffsetSpec::Acknowledged, partition.target)).collect();
    let found = look_up(context, topic, latest, call).await?;
    // DURABILITY: the high watermark would leave out acknowledged records behind an open
    // transaction.
    Ok(LogEnds { offsets: found.iter().map(|end| end.offset).collect() })
}

/// Removes the topic of an ending subscription from its queue, if all records before the end are
/// finished.
pub(crate) async fn remove_if_finished(
    context: &Context,
    state: &State,
    queue: &Group,
    subscription: &Subscription,
    call: RequestContext,
) -> Result<(), Error> {
    let partitions = only_through(state, queue, &subscription.topic);
    let found = lag::inspect(context, queue.id, partitions::starts(queue, &partitions), call).await;
    for (partition, found) in partitions.iter().zip(found) {
        let found = found?;
        let next_offset = found.offset.max(found.log_start_offset);
        if next_offset < subscription.end(partition.target.partition) {
            // The queue has not read all records before the end of the subscription.
            return Ok(());
        }
        if lag::unfinished(&found) > 0 {
            // DURABILITY: dead letters count as unfinished. Only an operator may drop them.
            return Ok(());
        }
    }
    propose(context, queue, subscription.clone(), true).await
}

/// Returns the subscription for a topic or pattern of a group, with default settings if the group
/// stores none. Returns `None` if the group does not read the topic.
///
/// # Errors
/// The subscription cannot be changed here: the group belongs to a link, is an exclusive queue, or
/// reads the topic only through a pattern.
fn subscription_to_change(group: &Group, topic: &str) -> Result<Option<Subscription>, Error> {
    check_not_exclusive(group)?;
    if group.mode() == Mode::Link {
        return Err(Error::WrongGroupMode(format!(
            "group {:?} belongs to a link, which copies all records",
            group.name
        )));
    }
    match group.entry_for(topic) {
        None => Ok(None),
        Some(entry) if entry == topic => {
            Ok(Some(group.subscription(topic).cloned().unwrap_or(Subscription::to(topic))))
        }
        Some(pattern) => Err(Error::field(
            "topic",
            format!("the pattern {pattern:?}, through which the group reads this topic"),
        )),
    }
}

/// Returns the partitions that a queue would no longer read without one of its topics or patterns.
fn only_through(state: &State, queue: &Group, entry: &str) -> Vec<GroupPartition> {
    let mut without = queue.clone();
    without.topics.retain(|other| other != entry);
    let mut partitions = partitions::all(state, queue);
    partitions.retain(|partition| without.entry_for(&partition.topic).is_none());
    partitions
}

/// Returns the commands that reset a queue in some partitions, unless another reset comes first.
async fn resets(
    context: &Context,
    queue: &Group,
    partitions: &[GroupPartition],
    to: &GroupStart,
    call: RequestContext,
) -> Result<Vec<(LogId, Command)>, Error> {
    let before = lag::inspect(context, queue.id, partitions::starts(queue, partitions), call).await;
    let offsets = partitions::offsets(context, to, partitions, call).await?;
    let id = Uuid::new_v4().as_u64_pair().0;
    let mut commands = Vec::new();
    for ((partition, before), offset) in partitions.iter().zip(before).zip(offsets) {
        let reset = ResetOffsets {
            group: queue.id,
            offset: offset?,
            above: queue.first_generation(),
            id,
            after: Some(before?.reset_id),
            keeps_dead_letters: false,
            keeps_leases: false,
            is_of_link: false,
        };
        commands.push((partition.target.log, Command::ResetOffsets(reset)));
    }
    Ok(commands)
}

/// Stores a subscription, or removes its topic from the group. Fails with [`Rejection::Stale`] if
/// the generation of the group has changed since the caller read `group`.
async fn propose(
    context: &Context,
    group: &Group,
    subscription: Subscription,
    removes_topic: bool,
) -> Result<(), Error> {
    let set = SetSubscription {
        group: group.id,
        generation: group.generation,
        subscription,
        removes_topic,
        starts: Vec::new(),
    };
    context.propose(CommandKind::SetSubscription(set)).await.map(drop)
}
