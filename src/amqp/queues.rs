//! `queue.declare`, `queue.purge` and `queue.delete`.
//!
//! Applications declare their queues at each start, and some do so before each message. So a
//! declaration of an existing queue only reads the metadata.

use quipu_api::exchange::names::RESERVED_PREFIX;
use quipu_api::exchange::suspension;
use quipu_api::group::admin::{check_cluster, shown_route};
use quipu_api::group::{offsets, partitions};
use quipu_api::peer::CallError;
use quipu_api::queue::{declared, length};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::{GENERATED_PREFIX, Group, LINK_GROUP_PREFIX, QueueRole, REPLY_PREFIX};
use quipu_engine::wait;
use quipu_protocol::proto::access::{Need, Object, Permission};
use quipu_protocol::proto::v1 as api;

use super::arguments::{difference, queue_of};
use super::client::{Client, ExclusiveQueue};
use super::codec::methods::{
    QueueDeclare, QueueDeclareOk, QueueDelete, QueueDeleteOk, QueuePurge, QueuePurgeOk,
};
use super::consumers::{DIRECT_REPLY_TO, readable_queue};
use super::exception::{Code, Exception};
use super::{call, count};

/// Serves `queue.declare`.
pub(super) async fn declare(
    client: &Client,
    method: &'static str,
    declare: &QueueDeclare,
) -> Result<QueueDeclareOk, Exception> {
    let context = client.context();
    // RabbitMQ removes line breaks, too.
    let name = declare.queue.replace(['\n', '\r'], "");
    if name.is_empty() {
        let name = client.generate_name(GENERATED_PREFIX);
        create(client, method, &name, declare).await?;
        return Ok(QueueDeclareOk { queue: name, messages: 0, consumers: 0 });
    }
    let state = context.state(Freshness::Linearizable).await?;
    if name == DIRECT_REPLY_TO || name.starts_with(REPLY_PREFIX) {
        // A client asks whether the server has direct replies, or whether a requester still waits.
        if name != DIRECT_REPLY_TO && state.groups().named(&name).is_none() {
            return Err(client.missing("queue", &name));
        }
        return Ok(QueueDeclareOk { queue: name, messages: 0, consumers: 1 });
    }
    let stored = client.stored(&name);
    client.check(method, &&[Need::new(Permission::Group, Object::Described, &stored)][..]).await?;
    let Some(queue) = client.find_queue(&state, &name)? else {
        if declare.passive {
            return Err(client.missing("queue", &name));
        }
        if name.starts_with(RESERVED_PREFIX) {
            return Err(Code::AccessRefused
                .because(format!("queue name '{name}' contains reserved prefix 'amq.*'")));
        }
        create(client, method, &name, declare).await?;
        return Ok(QueueDeclareOk { queue: name, messages: 0, consumers: 0 });
    };
    if !declare.passive {
        check_same(client, &queue, &name, declare)?;
        take_over_route(client, method, &state, &queue, &name, declare).await?;
    }
    unless_deleted(context, &queue, declared::renew(context, &queue)).await?;
    let messages = if declare.no_wait { 0 } else { measure(context, &queue).await?.waiting };
    Ok(QueueDeclareOk {
        queue: name,
        messages: count(messages),
        consumers: count(queue.consumers().count()),
    })
}

/// Counts the messages of a queue, [unless it is deleted](unless_deleted) meanwhile.
pub(super) async fn measure(context: &Context, queue: &Group) -> Result<length::Length, Error> {
    unless_deleted(context, queue, Box::pin(length::measure(context, queue, call()))).await
}

/// Waits until [`measure`] counts all records that are confirmed now, including those behind an
/// open transaction. Fails if such a transaction stays open.
async fn wait_for_transactions(context: &Context, queue: &Group) -> Result<(), Error> {
    let partitions = partitions::all(&*context.local_state()?, queue);
    let waiting = async {
        for end in partitions::acknowledged_ends(context, &partitions, call()).await {
            end?;
        }
        Ok(())
    };
    unless_deleted(context, queue, Box::pin(waiting)).await
}

/// Runs a step of a method. If another client deletes the queue meanwhile, returns a transient
/// error, so that the channel repeats the method with the new metadata.
async fn unless_deleted<T>(
    context: &Context,
    queue: &Group,
    step: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let id = queue.id;
    let states = context.node().watch_state();
    let deleted = wait::for_value(states, move |state| state.groups().get(id).is_none());
    let result = tokio::select! {
        result = step => result,
        // The step would wait for a leader of the deleted topic until the method is out of time.
        () = deleted => return Err(Error::NoLeader),
    };
    // Another node can have seen the deletion first.
    if result.is_err() && context.state(Freshness::Linearizable).await?.groups().get(id).is_none() {
        return Err(Error::NoLeader);
    }
    result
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
    let new = queue_of(&client.agreement.virtual_host, name, declare)?;
    let Some((setting, new, present)) = difference(queue, &new.declaration.unwrap_or_default())
    else {
        return Ok(());
    };
    Err(Code::PreconditionFailed.because(format!(
        "inequivalent arg '{setting}' for {described}: received {new} but current is {present}"
    )))
}

/// Makes the client the user of a suspended dead-letter route, if the client declares the same
/// route and could create the queue with it.
async fn take_over_route(
    client: &Client,
    method: &'static str,
    state: &State,
    queue: &Group,
    name: &str,
    declare: &QueueDeclare,
) -> Result<(), Exception> {
    let Some(present) = &queue.dead_letter_route else { return Ok(()) };
    if suspension::of_dead_letters(state, queue, present).is_none() {
        return Ok(());
    }
    let wanted = queue_of(&client.agreement.virtual_host, name, declare)?.dead_letter_route;
    if wanted.as_ref().map(shown_route) != Some(shown_route(present)) {
        // The route was changed after the first declaration, so this client does not know it.
        return Ok(());
    }
    let mut route = present.clone();
    route.user = client.route_user();
    let may_create =
        client.has(Permission::Manage, &queue.name) || client.has(Permission::Create, &queue.name);
    if !may_create || suspension::of_dead_letters(state, queue, &route).is_some() {
        return Ok(());
    }
    let request = api::AlterGroupRequest {
        group: queue.name.clone(),
        dead_letter_route: Some(shown_route(&route)),
        ..api::AlterGroupRequest::default()
    };
    let altering = declared::set_route(client.context(), queue.id, route);
    Ok(client.change(method, &request, !queue.is_temporary(), altering).await?)
}

/// Creates the queue `name` with the flags and the arguments of `declare`.
pub(super) async fn create(
    client: &Client,
    method: &'static str,
    name: &str,
    declare: &QueueDeclare,
) -> Result<(), Exception> {
    let context = client.context();
    let mut queue = queue_of(&client.agreement.virtual_host, name, declare)?;
    if let Some(route) = &mut queue.dead_letter_route {
        route.user = client.route_user();
    }
    check_may_create(client, method, &queue).await?;
    let owner = declare.exclusive.then(|| client.member(client.id, QueueRole::Owner, ""));
    let request = api::CreateGroupRequest {
        name: queue.name.clone(),
        mode: api::GroupMode::Queue.into(),
        topics: queue.topics.clone(),
        ttl_ms: queue.ttl_ms,
        idle_expiry_ms: queue.expire_after_idle_ms,
        max_length: queue
            .max_length
            .map(|max| api::MaxLength { records: max.records, reject_new: max.rejects_new }),
        dead_letter_route: queue.dead_letter_route.as_ref().map(shown_route),
        ..api::CreateGroupRequest::default()
    };
    let creating = declared::create(context, &queue, owner, call());
    let membership = match client.change(method, &request, !declare.exclusive, creating).await {
        Ok(membership) => membership,
        Err(Error::Metadata(Rejection::GroupExists(_) | Rejection::TopicExists(_))) => {
            return Err(name_is_taken(client, &queue));
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(membership) = membership {
        let state = context.node().state();
        let mut owned = client.exclusive_queues();
        if owned.len() == owned.capacity() {
            owned.retain(|id, _| state.groups().get(*id).is_some());
        }
        owned.insert(queue.id, ExclusiveQueue { membership, queue, is_deleted: false });
    }
    Ok(())
}

async fn check_may_create(
    client: &Client,
    method: &'static str,
    queue: &Group,
) -> Result<(), Exception> {
    client
        .check(method, &&[Need::new(Permission::Manage, Object::NewTopic, &queue.name)][..])
        .await?;
    if queue.name.starts_with(LINK_GROUP_PREFIX) {
        // Another cluster can need this name for its group, and could then copy no topic.
        client.may(method, Permission::Group, &queue.name).await?;
    }
    // The cluster reads and publishes the dead letters on behalf of this client.
    let Some(route) = &queue.dead_letter_route else { return Ok(()) };
    client.may(method, Permission::Read, &queue.name).await?;
    client.may(method, Permission::Write, &suspension::destination_of(route)).await
}

/// Returns the exception for a queue whose name another group or a topic has.
fn name_is_taken(client: &Client, queue: &Group) -> Exception {
    let name = &queue.name;
    let state = client.context().node().state();
    if let Some(group) = state.groups().named(name)
        && !group.mode().is_queue()
    {
        return Code::PreconditionFailed
            .because(format!("a consumer group has the name '{name}'; use another name"));
    }
    let topic = queue.topics.iter().find_map(|topic| state.topic_named(topic));
    let text = match topic {
        Some(topic) if !topic.accepts_records() => {
            client.context().read_only_error(&topic.name).to_string()
        }
        // DURABILITY: the topic would be deleted together with the new queue.
        Some(topic) if state.groups().named(name).is_none() => format!(
            "the topic '{topic}' exists without a queue; run `quipu topic delete {topic}`, or \
             create a queue for it: see `quipu queue create --help`",
            topic = topic.name
        ),
        // Another client has declared the queue at the same time. The next attempt finds it.
        _ => return Error::NoLeader.into(),
    };
    Code::PreconditionFailed.because(text)
}

/// Serves `queue.purge`. Unacknowledged messages stay, and so do dead letters.
pub(super) async fn purge(
    client: &Client,
    method: &'static str,
    purge: &QueuePurge,
) -> Result<QueuePurgeOk, Exception> {
    let context = client.context();
    let queue = readable_queue(client, method, &purge.queue).await?;
    wait_for_transactions(context, &queue).await?;
    let length = measure(context, &queue).await?;
    if length.waiting + length.delayed > 0 {
        let latest = api::offset_spec::Spec::Boundary(api::LogBoundary::Latest.into());
        let request = api::ResetOffsetsRequest {
            group: queue.name.clone(),
            target: Some(api::OffsetSpec { spec: Some(latest), allow_future_time: false }),
            keep_dead_letters: true,
            keep_leased: true,
            ..api::ResetOffsetsRequest::default()
        };
        let purging = async {
            let response = offsets::reset(context, request.clone(), call()).await?;
            match response.resets.into_iter().find_map(|reset| reset.error) {
                Some(error) => Err(CallError::from(error).into()),
                None => Ok(()),
            }
        };
        client.change(method, &request, !queue.is_temporary(), purging).await?;
    }
    Ok(QueuePurgeOk { messages: count(length.waiting + length.delayed) })
}

/// Serves `queue.delete`. As in RabbitMQ, it succeeds if the queue does not exist.
pub(super) async fn delete(
    client: &Client,
    method: &'static str,
    delete: &QueueDelete,
) -> Result<QueueDeleteOk, Exception> {
    let context = client.context();
    client.may(method, Permission::Manage, &client.stored(&delete.queue)).await?;
    let state = context.state(Freshness::Linearizable).await?;
    let Some(queue) = client.find_queue(&state, &delete.queue)? else {
        return Ok(QueueDeleteOk { messages: 0 });
    };
    if queue.declaration.is_none() {
        client.may(method, Permission::Group, &queue.name).await?;
    }
    check_cluster(context, &queue)?;
    let described = client.describe("queue", &delete.queue);
    if queue.declaration.is_some()
        && let Some(reader) =
            queue.topics.iter().find_map(|topic| state.other_reader(&queue, topic))
    {
        return Err(Code::PreconditionFailed.because(format!(
            "{described} in use: the queue or group '{}' also reads its messages; delete that \
             first",
            reader.name
        )));
    }
    if delete.if_empty {
        wait_for_transactions(context, &queue).await?;
    }
    declared::wait_for_dead_letters(context, vec![queue.id], call()).await;
    let length = measure(context, &queue).await?;
    if delete.if_empty && length.waiting + length.delayed + length.dead > 0 {
        return Err(Code::PreconditionFailed.because(format!("{described} not empty")));
    }
    let set_deleted = |is_deleted| {
        if let Some(owned) = client.exclusive_queues().get_mut(&queue.id) {
            owned.is_deleted = is_deleted;
        }
    };
    set_deleted(true);
    let request = api::DeleteGroupRequest { group: queue.name.clone(), force: !delete.if_unused };
    let deleting = declared::delete(context, &queue, request.force, call());
    match client.change(method, &request, !queue.is_temporary(), deleting).await {
        Ok(()) => Ok(QueueDeleteOk { messages: count(length.waiting) }),
        Err(Error::Metadata(Rejection::GroupNotEmpty { .. })) => {
            set_deleted(false);
            Err(Code::PreconditionFailed.because(format!("{described} in use")))
        }
        Err(error) => Err(error.into()),
    }
}
