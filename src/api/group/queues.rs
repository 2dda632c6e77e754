//! Creates, purges and deletes queues together with their topics, whichever protocol asks.

use std::collections::BTreeMap;

use quipu_engine::cluster::command::{CommandKind, CreateQueue, CreateTopic, TopicConfig};
use quipu_engine::cluster::{Rejection, State, placement};
use quipu_engine::group::{CreateGroup, DeleteGroup, Group, Member, StoredGroup};
use quipu_protocol::advice;
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use quipu_protocol::proto::v1::{DeleteGroupRequest, OwnTopic, ResetOffsetsRequest};
use quipu_protocol::types::now_ms;
use tokio::time::Instant;
use uuid::Uuid;

use super::offsets;
use crate::access::dead_letter_queue_in;
use crate::convert::OffsetSpec;
use crate::peer::{CallError, RequestContext};
use crate::progress::{lag, partitions};
use crate::queue::declared::{Membership, applied, renew};
use crate::topic::flush::flush_all;
use crate::topic_settings::Settings;
use crate::{Context, Error, convert, topic};

/// The records that a purge leaves in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spare {
    Nothing,
    DeadLetters,
    /// The dead letters, and the records that workers hold.
    DeadLettersAndLeases,
}

/// Creates a queue with its topics, and waits a limited time for their leaders. Returns the
/// membership of the `owner`, if the queue has one.
///
/// # Errors
/// [`Rejection::GroupExists`], [`Rejection::TopicExists`], or a limit.
pub(crate) async fn create(
    context: &Context,
    queue: &Group,
    own: &OwnTopic,
    owner: Option<Member>,
    call: RequestContext,
) -> Result<Option<Membership>, Error> {
    convert::check_name(&queue.name)?;

    // The session begins first, so that the owner never counts as disconnected.
    let membership = owner.as_ref().map(|owner| Membership::begin(context, queue.id, owner.id, 0));
    let placing = context.lock_placement().await;
    topic::wait_for_seeds(context, call.deadline).await;
    let topics = loop {
        let topics = place_topics(context, queue, own)?;
        let create = CreateQueue {
            queue: CreateGroup { group: StoredGroup::of_new(queue, context.level()) },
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
    let config = TopicConfig {
        is_memory: queue.is_temporary(),
        is_temporary: queue.is_temporary(),
        is_local: queue.is_local(),
        ..Settings::of_queues().config
    };
    let settings = Settings::new(config).with_explicit(&own.config)?;
    let count = topic::partitions_of(match own.partition_count {
        0 if queue.closed_settings().is_empty() => context.limits().topic_partitions,
        requested => requested.max(1),
    })?;
    let slots = context.node().all_replica_slots();
    let replicas = topic::replicas_of(0, &state)?;
    settings.check_request(&own.config, &BTreeMap::new(), replicas, state.level())?;
    let Settings { config, texts } = settings;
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
            has_default_replicas: topic::notes_default_replicas(&state),
        });
    }
    Ok(topics)
}

/// Returns the request that skips the records of a queue.
pub(crate) fn purge_request(queue: &Group, spare: Spare) -> ResetOffsetsRequest {
    ResetOffsetsRequest {
        group: queue.name.clone(),
        target: Some(OffsetSpec::Readable.into()),
        keep_dead_letters: spare != Spare::Nothing,
        keep_leased: spare == Spare::DeadLettersAndLeases,
        ..ResetOffsetsRequest::default()
    }
}

/// Executes a [`purge_request`] in all partitions of its queue. For `is_owner`, see
/// [`offsets::reset_as`].
///
/// # Errors
/// The first error of a partition. Other partitions may have been purged.
pub(crate) async fn purge(
    context: &Context,
    mut request: ResetOffsetsRequest,
    is_owner: bool,
    call: RequestContext,
) -> Result<(), Error> {
    loop {
        let page = offsets::reset_as(context, request.clone(), is_owner, call).await?;
        if let Some(error) = page.resets.into_iter().find_map(|reset| reset.error) {
            return Err(CallError::from(error).into());
        }
        if page.next_page_token.is_empty() {
            return Ok(());
        }
        request.page_token = page.next_page_token;
    }
}

/// Deletes a group with its bindings and the topics that it owns. Succeeds if the group is gone
/// already. Call `wait_for_dead_letters` first. Repeats the command until `retry_until`.
///
/// # Errors
/// The group has members, or other groups read its topics, and the request does not accept that.
pub(crate) async fn delete(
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
            return Err(Error::Precondition(advice!(
                "queue {name} is in use: its topic would be deleted with it, but is also read by \
                 {readers}; delete these groups first, or run `quipu queue delete {name} --yes`",
                name = queue.name,
                readers = readers.join(", ")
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
