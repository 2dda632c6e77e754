//! Creates and deletes queues together with their topics, and registers their AMQP consumers.
//!
//! These consumers are members of the queue's group. So all nodes know them, and the coordinator of
//! groups notices when their node fails.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::command::{CommandKind, CreateQueue, CreateTopic, Id, TopicConfig};
use quipu_engine::cluster::{Rejection, State, placement};
use quipu_engine::group::{
    AlterGroup, CreateGroup, DeleteGroup, Group, JoinGroup, LeaveGroups, LeavingMember, Member,
    Session, Sessions,
};
use quipu_engine::partition::Settlement;
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{DeleteGroupRequest, OwnTopic};
use quipu_protocol::types::now_ms;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::expiry::has_letters_to_publish;
use super::settle;
use crate::access::dead_letter_queue_in;
use crate::bucket::flush::flush_all;
use crate::commands::execute;
use crate::group::{lag, partitions};
use crate::limits::{BATCH_BYTES_MAX, RECORD_BYTES_MAX};
use crate::peer::{Backoff, RequestContext};
use crate::topic::lock_placement;
use crate::topic::settings::Settings;
use crate::{Context, Error, Freshness, convert, topic};

/// A use of a queue postpones its expiry by this fraction of its idle time in addition. So not each
/// use has to change the metadata.
const EXPIRY_SLACK_DIVISOR: u64 = 10;
/// The longest time for which a client waits for the dead letters of a queue that it ends.
const LAST_LETTERS_TIME: Duration = Duration::from_secs(5);

/// The place of a client in a queue. If it is dropped, the node removes the member after a few
/// seconds.
#[derive(Debug)]
pub struct Membership {
    pub member: LeavingMember,
    _session: Session,
}

/// Creates a queue with its topics, and waits a limited time for their leaders. Returns the
/// membership of the `owner`, if the queue has one.
///
/// # Errors
/// [`Rejection::GroupExists`], [`Rejection::TopicExists`], or a limit.
pub async fn create(
    context: &Context,
    queue: &Group,
    own: &OwnTopic,
    owner: Option<Member>,
    call: RequestContext,
) -> Result<Option<Membership>, Error> {
    convert::check_name(&queue.name)?;

    // The session begins first, so that the owner never counts as disconnected.
    let membership = owner.as_ref().map(|owner| Membership::begin(context, queue.id, owner.id, 0));
    let placing = lock_placement(context).await;
    topic::wait_for_seeds(context, call.deadline).await;
    let topics = loop {
        let topics = place_topics(context, queue, own)?;
        let create = CreateQueue {
            queue: CreateGroup { group: queue.clone().into() },
            topics: topics.clone(),
            owner: owner.clone(),
        };
        let exists = |state: &State| state.groups().get(queue.id).is_some();
        match context.propose_until(call.deadline, CommandKind::CreateQueue(create), exists).await {
            // Another topic was created and deleted in the meantime, which has used up the ids.
            Err(Error::Metadata(Rejection::Stale)) if Instant::now() < call.deadline => {}
            created => break created.map(|()| topics)?,
        }
    };
    drop(placing);
    let first = topics[0].id;
    applied(context, |state| state.topic(first).is_some() || state.is_deleted(first), call).await?;
    for created in topics {
        topic::wait_for_leaders(context, created.id, 0, call.deadline).await;
    }
    // The elections must not count as idle time. If the renewal fails, the queue was created all
    // the same.
    if let Err(error) = renew(context, queue).await {
        tracing::debug!(%error, "the idle time of a new queue includes its creation");
    }
    Ok(membership)
}

/// Chooses the ids and the nodes for the topics of a new queue.
fn place_topics(
    context: &Context,
    queue: &Group,
    own: &OwnTopic,
) -> Result<Vec<CreateTopic>, Error> {
    let state = context.local_state()?;
    // DURABILITY: the defaults of the server do not apply. A limit of size would delete messages
    // that no consumer has seen.
    let config = TopicConfig {
        is_kept_until_consumed: true,
        is_memory: queue.is_temporary(),
        is_temporary: queue.is_temporary(),
        is_local: queue.is_local(),
        record_bytes_max: Some(RECORD_BYTES_MAX),
        batch_bytes_max: Some(BATCH_BYTES_MAX),
        ..TopicConfig::default()
    };
    let Settings { config, texts } = Settings::new(config).with(&own.config)?;
    let count = topic::partitions_of(match own.partition_count {
        0 if queue.closed_settings().is_empty() => context.limits().topic_partitions,
        requested => requested.max(1),
    })?;
    let slots = context.node().all_replica_slots();
    let replicas = topic::replicas_of(0, &state)?;
    let placements = placement::place(&state, &slots, &[], queue.topics.len() * count, replicas)?;
    let mut topics = Vec::new();
    for (name, partitions) in queue.topics.iter().zip(placements.chunks(count)) {
        topics.push(CreateTopic {
            id: state.next_topic_id(Uuid::new_v4()),
            name: name.clone(),
            config,
            partitions: partitions.to_vec(),
            settings: texts.clone(),
            owner: Some(queue.id),
        });
    }
    Ok(topics)
}

/// Deletes a group with its bindings and the topics that it owns. Succeeds if the group is gone
/// already. Call [`wait_for_dead_letters`] first. Repeats the command until `retry_until`.
///
/// # Errors
/// The group has members, or other groups read its topics, and the request does not accept that.
pub async fn delete(
    context: &Context,
    queue: &Group,
    request: &DeleteGroupRequest,
    retry_until: Instant,
    call: RequestContext,
) -> Result<(), Error> {
    let DeleteGroupRequest { force, with_shared_topics, .. } = *request;
    let state = context.local_state()?;
    check_redriven_letters(context, &state, queue, call).await?;
    let mut with_topics = false;
    for topic in state.own_topics(queue) {
        with_topics = true;
        let readers = state.other_readers(queue, &topic.name);
        if !readers.is_empty() && !with_shared_topics {
            return Err(Error::Precondition(format!(
                "queue {0} is in use: its topic would be deleted with it, but is also read by {1}; \
                 delete these groups first, or run `quipu queue delete {0} --yes`",
                queue.name,
                readers.join(", ")
            )));
        }
    }
    let delete = DeleteGroup {
        force,
        with_shared_topics,
        began_ms: Some(now_ms()),
        ..DeleteGroup::forced(queue.id, with_topics)
    };
    let is_deleted = |state: &State| state.groups().get(queue.id).is_none();
    // DURABILITY: as for any topic, the bucket gets the last records, and then the time of the
    // deletion. A temporary queue has no backup.
    let has_backup = with_topics && !queue.is_temporary();
    if has_backup {
        flush_all(context, call).await;
    }
    context.propose_until(retry_until, CommandKind::DeleteGroup(delete), is_deleted).await?;
    if has_backup {
        flush_all(context, call).await;
    }
    applied(context, is_deleted, call).await
}

/// Fails if the queue has dead letters that clients of SQS see as the messages of another queue.
async fn check_redriven_letters(
    context: &Context,
    state: &State,
    queue: &Group,
    call: RequestContext,
) -> Result<(), Error> {
    let topic = state.own_topic(queue, &queue.name).filter(|topic| topic.accepts_records());
    let target =
        topic.and_then(|topic| dead_letter_queue_in(topic.settings.get(REDRIVE_POLICY_KEY)?));
    let Some(target) =
        target.filter(|target| *target != queue.name && state.groups().named(target).is_some())
    else {
        return Ok(());
    };
    let partitions = partitions::all(state, queue);
    for found in lag::inspect(context, queue.id, partitions::starts(queue, &partitions), call).await
    {
        if found?.dead_letters > 0 {
            return Err(Error::Precondition(format!(
                "queue {0} stores messages of its dead-letter queue {target}: delete it through \
                 SQS, which moves them, or first consume them from {target}",
                queue.name
            )));
        }
    }
    Ok(())
}

/// Postpones the expiry of a queue that a client uses without being its consumer.
pub async fn renew(context: &Context, queue: &Group) -> Result<(), Error> {
    let now_ms = now_ms();
    if queue.expire_after_idle_ms == 0 || queue.has_consumers() || queue.idle_since_ms >= now_ms {
        return Ok(());
    }
    let slack_ms = queue.expire_after_idle_ms / EXPIRY_SLACK_DIVISOR;
    let idle_since_ms = Some(now_ms.saturating_add_unsigned(slack_ms));
    let alter = AlterGroup { id: queue.id, idle_since_ms, ..AlterGroup::default() };
    context.propose(CommandKind::AlterGroup(alter)).await.map(drop)
}

/// Like [`renew`], for a worker that is no member of the queue. Returns the renewed queue.
///
/// Each renewal wakes all waiting workers, so it happens only after a quarter of the idle time.
pub(super) async fn renew_for_worker(
    context: &Context,
    queue: Arc<Group>,
) -> Result<Arc<Group>, Error> {
    let Some(interval_ms) = renewal_interval_ms(&queue) else { return Ok(queue) };
    if now_ms() < queue.idle_since_ms.saturating_add_unsigned(interval_ms) {
        return Ok(queue);
    }
    // The future is boxed, so that the calls for all other queues stay small.
    Box::pin(renew(context, &queue)).await?;
    let state = context.state(Freshness::Linearizable).await?;
    Ok(state.groups().get(queue.id).cloned().unwrap_or(queue))
}

/// Returns the interval at which a waiting worker must call [`renew_for_worker`], if the queue can
/// expire.
pub(super) fn renewal_interval_ms(queue: &Group) -> Option<u64> {
    if queue.expire_after_idle_ms == 0 || queue.has_consumers() {
        return None;
    }
    Some(queue.expire_after_idle_ms / 4)
}

/// Adds a consumer to a queue. The metadata of this node has the consumer afterwards.
///
/// # Errors
/// [`Rejection::GroupNotEmpty`] if the consumer or another consumer is exclusive.
pub async fn join(
    context: &Context,
    queue: Id,
    member: Member,
    call: RequestContext,
) -> Result<Membership, Error> {
    let id = member.id;
    // Without a session, the node would take the member for one of an earlier process.
    let _joining = Membership::begin(context, queue, id, 0);
    let join = JoinGroup { group: queue, member, is_returning: false };
    let session = propose(context, CommandKind::JoinGroup(join), call).await?;
    let membership = Membership::begin(context, queue, id, session);
    let has_joined =
        |state: &State| state.groups().get(queue).is_none_or(|it| it.generation >= session);
    applied(context, has_joined, call).await?;
    Ok(membership)
}

/// Returns true if no worker has a record of the queue. Returns false if that is unknown.
pub async fn has_no_leases(context: &Context, queue: &Group, call: RequestContext) -> bool {
    let partitions = partitions::all(&context.node().state(), queue);
    let found = lag::inspect(context, queue.id, partitions::starts(queue, &partitions), call).await;
    let mut commands = Vec::new();
    for (partition, found) in partitions.iter().zip(found) {
        if !found.is_ok_and(|found| found.leased == 0) {
            // After an election, the time of a queue stands still until the next command, and the
            // leases of a failed node would never end. This command settles nothing.
            let command = settle::command(queue, std::iter::empty(), Settlement::FINISH, "");
            commands.push((partition.target.log, command));
        }
    }
    execute(context, commands, call).await.is_empty()
}

/// Removes members from their queues. That deletes the queues which end with these members.
///
/// # Errors
/// The metadata has no leader. The node then removes the members later.
pub async fn leave(
    context: &Context,
    members: Vec<Membership>,
    call: RequestContext,
) -> Result<(), Error> {
    if members.is_empty() {
        return Ok(());
    }
    let mut may_end: Vec<Id> = members.iter().map(|membership| membership.member.group).collect();
    may_end.retain(|id| {
        let state = context.node().state();
        let declaration =
            state.groups().get(*id).and_then(|queue| queue.settings().declaration.as_ref());
        declaration.is_some_and(|it| it.is_auto_deleted || it.is_exclusive)
    });
    wait_for_dead_letters(context, may_end, call).await;
    let leaving = members.iter().map(|membership| membership.member).collect();
    propose(context, CommandKind::LeaveGroups(LeaveGroups { leaving }), call).await.map(drop)
}

/// Waits a limited time until queues have published their dead letters.
///
/// DURABILITY: a consumer can reject a message and end its queue at once, but the leader of the
/// partition publishes the message a moment later.
pub async fn wait_for_dead_letters(context: &Context, queues: Vec<Id>, call: RequestContext) {
    let deadline = call.deadline.min(Instant::now() + LAST_LETTERS_TIME);
    let call = RequestContext { deadline, ..call };
    let start_ms = now_ms();
    for id in queues {
        let mut pauses = Backoff::default();
        loop {
            let queue = context.node().state().groups().get(id).cloned();
            let Some(queue) = queue else { break };
            let inspecting = Box::pin(has_letters_to_publish(context, &queue, start_ms, call));
            if matches!(inspecting.await, Ok(false)) {
                break;
            }
            if !pauses.wait(deadline).await {
                tracing::warn!(queue = %queue.name, "a queue may lose its last dead letters");
                break;
            }
        }
    }
}

impl Membership {
    fn begin(context: &Context, group: Id, member: Id, session: u64) -> Self {
        let _session = context.feature::<Sessions>().begin(group, member, session);
        Self { member: LeavingMember { group, member, session }, _session }
    }
}

/// Proposes a command that can be applied twice without harm, until its outcome is known.
async fn propose(context: &Context, kind: CommandKind, call: RequestContext) -> Result<u64, Error> {
    let mut pauses = Backoff::default();
    loop {
        match context.propose(kind.clone()).await {
            Err(error) if error.effect() != Effect::Final && pauses.wait(call.deadline).await => {}
            result => return result,
        }
    }
}

/// Waits until the metadata of this node shows the effect of a committed command.
async fn applied(
    context: &Context,
    has_effect: impl Fn(&State) -> bool,
    call: RequestContext,
) -> Result<(), Error> {
    let mut states = context.node().watch_state();
    let waited = timeout_at(call.deadline, states.wait_for(|state| has_effect(state))).await;
    waited.map(drop).map_err(|_| Error::OutcomeUnknown)
}
