//! `queue.declare`, `queue.purge` and `queue.delete`.
//!
//! Applications declare their queues at each start, and some do so before each message. So a
//! declaration of an existing queue only reads the metadata.
//!
//! # Invariants
//! * The owner of an exclusive queue is a member of that queue, so that the queue does not outlive
//!   a failed node.

use quipu_api::gate::{Authorized, Caller, Spare, to};
use quipu_api::names::RESERVED_PREFIX;
use quipu_api::{Error, Freshness};
use quipu_engine::cluster::Rejection;
use quipu_engine::group::{GENERATED_PREFIX, Group, QueueRole, REPLY_PREFIX};
use quipu_protocol::advice;

use super::arguments::{difference, queue_of, unwanted_limit};
use super::client::{Client, ExclusiveQueue};
use super::codec::methods::{
    QueueDeclare, QueueDeclareOk, QueueDelete, QueueDeleteOk, QueuePurge, QueuePurgeOk,
};
use super::consumers::{DIRECT_REPLY_TO, readable_queue};
use super::exception::{Code, Exception};
use super::{call, count, timeout};

/// Serves `queue.declare`.
pub(super) async fn declare(
    client: &Client,
    caller: &Caller,
    declare: &QueueDeclare,
) -> Result<QueueDeclareOk, Exception> {
    // RabbitMQ removes line breaks, too.
    let name = declare.queue.replace(['\n', '\r'], "");
    if name.is_empty() {
        let name = client.generate_name(GENERATED_PREFIX)?;
        create(client, caller, &name, declare).await?;
        return Ok(QueueDeclareOk { queue: name, messages: 0, consumers: 0 });
    }
    caller.gate().catch_up(Freshness::Linearizable).await?;
    if name == DIRECT_REPLY_TO || name.starts_with(REPLY_PREFIX) {
        // A client asks whether the server has direct replies, or whether a requester still waits.
        if name != DIRECT_REPLY_TO && !caller.has_reply_queue(&name) {
            return Err(client.missing("queue", &name));
        }
        return Ok(QueueDeclareOk { queue: name, messages: 0, consumers: 1 });
    }
    let allowed = caller.authorize::<to::DescribeGroup>(&client.stored(&name)).await?;
    let Some(queue) = client.find_queue(&allowed.state(), &name)? else {
        if declare.passive {
            return Err(client.missing("queue", &name));
        }
        if name.starts_with(RESERVED_PREFIX) {
            return Err(Code::AccessRefused
                .because(format!("queue name '{name}' contains reserved prefix 'amq.*'")));
        }
        create(client, caller, &name, declare).await?;
        return Ok(QueueDeclareOk { queue: name, messages: 0, consumers: 0 });
    };
    if !declare.passive {
        check_same(client, &queue, &name, declare)?;
        adopt_timeout(client, caller, &queue, declare).await?;
    }
    allowed.renew(&queue).await?;
    let messages = if declare.no_wait { 0 } else { allowed.measure(&queue, call()).await?.waiting };
    Ok(QueueDeclareOk {
        queue: name,
        messages: count(messages),
        consumers: count(queue.consumers().count()),
    })
}

/// Fails unless a declaration describes a queue as it was declared first.
fn check_same(
    client: &Client,
    queue: &Group,
    name: &str,
    declare: &QueueDeclare,
) -> Result<(), Exception> {
    let described = client.describe("queue", name);
    if declare.exclusive != queue.is_temporary() {
        return Err(Code::ResourceLocked.because(format!(
            "cannot obtain exclusive access to locked {described}; the flag exclusive differs from \
             its first declaration"
        )));
    }
    let new = queue_of(client, name, declare)?;
    let mut found = difference(queue, &new.settings().declaration.clone().unwrap_or_default());
    if found.is_none() && client.is_upgraded() {
        found = unwanted_limit(queue, &declare.arguments);
    }
    let Some((setting, new, present)) = found else { return Ok(()) };
    Err(Code::PreconditionFailed.because(format!(
        "inequivalent arg '{setting}' for {described}: received {new} but current is {present}"
    )))
}

/// Applies the processing timeout of a declaration, unless the queue was last declared with the
/// same one. An application thus raises its timeout without deleting the queue.
async fn adopt_timeout(
    client: &Client,
    caller: &Caller,
    queue: &Group,
    declare: &QueueDeclare,
) -> Result<(), Exception> {
    let Some(new_ms) = timeout::given_ms(&declare.arguments) else { return Ok(()) };
    let declared_ms = queue.settings().processing_timeout.and_then(|timeout| timeout.declared_ms);
    if declared_ms == Some(new_ms) || !client.is_upgraded() {
        return Ok(());
    }
    if let Some(allowed) = caller.try_authorize::<to::UseGroup>(&queue.name) {
        allowed.declare_timeout(queue, new_ms).await?;
    } else if let Some(count) = client.server.arguments_log.count() {
        // Publishers often share their declarations with the consumers, and must still start.
        let queue = &queue.name;
        tracing::warn!(queue, count, "a new x-consumer-timeout is ignored: its user lacks --group");
    }
    Ok(())
}

/// Creates the queue `name` with the flags and the arguments of `declare`.
pub(super) async fn create(
    client: &Client,
    caller: &Caller,
    name: &str,
    declare: &QueueDeclare,
) -> Result<(), Exception> {
    let queue = queue_of(client, name, declare)?;

    let owner = declare.exclusive.then(|| client.member(client.id, QueueRole::Owner, ""));
    let membership = match caller.create_queue(&queue, owner, call()).await {
        Ok(membership) => membership,
        Err(Error::Metadata(Rejection::GroupExists(_) | Rejection::TopicExists(_))) => {
            return Err(name_is_taken(&caller.authorize(&queue.name).await?, &queue));
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(membership) = membership {
        let mut owned = client.exclusive_queues();
        if owned.len() == owned.capacity() {
            owned.retain(|id, _| caller.group_name(id.uuid()).is_some());
        }
        owned.insert(queue.id, ExclusiveQueue { membership, queue, is_deleted: false });
    }
    Ok(())
}

/// Returns the exception for a queue whose name another group or a topic has.
fn name_is_taken(allowed: &Authorized<to::Describe>, queue: &Group) -> Exception {
    let name = &queue.name;
    let state = allowed.state();
    if let Some(group) = state.groups().named(name)
        && !group.mode().is_queue()
    {
        return Code::PreconditionFailed
            .because(format!("a consumer group has the name '{name}'; use another name"));
    }
    let topic = queue.topics.iter().find_map(|topic| state.topic_named(topic));
    let text = match topic {
        Some(topic) if !topic.accepts_records() => allowed.read_only_error(&topic.name).to_string(),
        Some(topic)
            if let Some(owner) = state.owner_of(topic)
                && owner.name != *name =>
        {
            format!(
                "the queue '{}' already stores its messages in the topic '{}', which '{name}' \
                 would need, too; use another name",
                owner.name, topic.name
            )
        }
        // DURABILITY: the topic would be deleted together with the new queue.
        Some(topic) if state.groups().named(name).is_none() => advice!(
            "the topic '{topic}' exists without a queue; run `quipu topic delete {topic}`, or \
             create a queue for it: see `quipu queue create --help`",
            topic = topic.name
        ),
        _ => return Error::NotReady("another client is declaring the queue").into(),
    };
    Code::PreconditionFailed.because(text)
}

/// Serves `queue.purge`. Unacknowledged messages stay, and so do dead letters.
pub(super) async fn purge(
    client: &Client,
    caller: &Caller,
    purge: &QueuePurge,
) -> Result<QueuePurgeOk, Exception> {
    let (allowed, queue) = readable_queue(client, caller, &purge.queue).await?;
    allowed.wait_for_transactions(&queue, call()).await?;
    let length = allowed.measure(&queue, call()).await?;
    if length.waiting + length.delayed > 0 {
        allowed.purge(&queue, Spare::DeadLettersAndLeases, call()).await?;
    }
    Ok(QueuePurgeOk { messages: count(length.waiting + length.delayed) })
}

/// Serves `queue.delete`. As in RabbitMQ, it succeeds if the queue does not exist.
pub(super) async fn delete(
    client: &Client,
    caller: &Caller,
    delete: &QueueDelete,
) -> Result<QueueDeleteOk, Exception> {
    let topic = caller.authorize::<to::Delete>(&client.stored(&delete.queue)).await?;
    let state = topic.newest_state().await?;
    let Some(queue) = client.find_queue(&state, &delete.queue)? else {
        return Ok(QueueDeleteOk { messages: 0 });
    };
    let allowed = topic.authorize_deletion(&queue).await?;
    let described = client.describe("queue", &delete.queue);

    if delete.if_empty {
        allowed.wait_for_transactions(&queue, call()).await?;
    }
    allowed.wait_for_dead_letters(&queue, call()).await;
    let length = allowed.measure(&queue, call()).await?;
    let messages = length.waiting + length.delayed + length.dead;
    if delete.if_empty && messages > 0 {
        return Err(Code::PreconditionFailed.because(format!("{described} not empty")));
    }
    let set_deleted = |is_deleted| {
        if let Some(owned) = client.exclusive_queues().get_mut(&queue.id) {
            owned.is_deleted = is_deleted;
        }
    };
    set_deleted(true);
    match allowed.delete(&queue, !delete.if_unused, call()).await {
        Ok(()) => Ok(QueueDeleteOk { messages: count(messages) }),
        Err(Error::Metadata(Rejection::GroupNotEmpty { .. })) => {
            set_deleted(false);
            Err(Code::PreconditionFailed.because(format!("{described} in use")))
        }
        Err(error) => Err(error.into()),
    }
}
