//! Requests of the gRPC API that other protocols translate to, and variants of them.

use futures_util::future::BoxFuture;
use quipu_engine::cluster::command::{Placement, User};
use quipu_engine::group::Group;
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use quipu_protocol::proto::{UnaryRequest, v1 as api};
use quipu_protocol::types::Level;

use super::authorized::need;
use super::{Authorized, Caller, to};
use crate::access::{dead_letter_queue_in, user};
use crate::clients::audit::Change;
use crate::group::{admin, arguments, offsets, queues, subscribe};
use crate::peer::RequestContext;
use crate::progress::{lag, partitions};
use crate::queue::declared::check_topic_not_exclusive;
use crate::queue::settle;
use crate::topic_settings::LAST_MOVE_TASK;
use crate::transaction::coordinator::own_call;
use crate::write::conditional;
use crate::{Context, Error, Freshness, cluster, exchange, topic};

type Serving<'a, R> = BoxFuture<'a, Result<R, Error>>;

/// A request for [`Caller::call`].
pub trait Call: UnaryRequest {
    /// Executes the request without a check. A protocol lacks the `context` to call this.
    fn serve<'a>(
        self,
        context: &'a Context,
        caller: &'a Caller,
        call: RequestContext,
    ) -> Serving<'a, Self::Response>;
}

/// Implements [`Call`] with the function that serves each request. `with caller` passes the caller
/// to that function, too.
macro_rules! calls {
    ($($request:ident => $($function:ident)::+ $(with $caller:ident)?,)*) => {$(
        impl Call for api::$request {
            fn serve<'a>(
                self,
                context: &'a Context,
                _caller: &'a Caller,
                call: RequestContext,
            ) -> Serving<'a, Self::Response> {
                $(let $caller = _caller;)?
                Box::pin($($function)::+(context, $($caller,)? self, call))
            }
        }
    )*};
}

calls! {
    AlterTopicRequest => topic::alter,
    DeleteTopicRequest => topic::delete,
    DeleteRecordsRequest => topic::describe::delete_records,
    MovePartitionRequest => cluster::move_partition,
    TransferLeadershipRequest => cluster::transfer,
    DeleteGroupRequest => admin::delete,
    ResetOffsetsRequest => offsets::reset,
    SubscribeRequest => subscribe with caller,
    UnsubscribeRequest => subscribe::unsubscribe,
    AckRequest => settle::ack,
    NackRequest => settle::nack,
    ExtendRequest => settle::extend,
    CreateExchangeRequest => exchange::create,
    DeleteExchangeRequest => exchange::delete,
    BindRequest => exchange::bind,
    UnbindRequest => unbind with caller,
}

impl Caller {
    /// Checks the permissions for a request, executes it, and writes a change to the audit log.
    ///
    /// # Errors
    /// Those of [`Self::check`], and those of the request.
    pub async fn call<Q: Call>(
        &self,
        request: Q,
        call: RequestContext,
    ) -> Result<Q::Response, Error> {
        self.call_for_queue(None, request, call).await
    }

    /// Like [`Self::call`], but without an audit entry if the request changes a temporary `queue`.
    pub async fn call_for_queue<Q: Call>(
        &self,
        queue: Option<&Group>,
        request: Q,
        call: RequestContext,
    ) -> Result<Q::Response, Error> {
        self.check(&request).await?;
        let change = match queue {
            Some(queue) => self.begin_queue_change(queue, &request),
            None => self.begin_change(&request),
        };
        Change::end(change, request.serve(self.context(), self, call).await)
    }

    /// Creates a topic on the `chosen` nodes, or on any nodes if the list is empty.
    pub async fn create_topic(
        &self,
        request: api::CreateTopicRequest,
        chosen: Vec<Placement>,
        call: RequestContext,
    ) -> Result<api::CreateTopicResponse, Error> {
        self.check(&request).await?;
        let change = self.begin_change(&request);
        Change::end(change, topic::create_on(self.context(), request, chosen, call).await)
    }

    /// Adds partitions on the `chosen` nodes, or on any nodes if the list is empty.
    pub async fn add_partitions(
        &self,
        request: api::AddPartitionsRequest,
        chosen: Vec<Placement>,
        validate_only: bool,
        call: RequestContext,
    ) -> Result<(), Error> {
        self.check(&request).await?;
        let context = self.context();
        if validate_only {
            return topic::place_partitions(context, &request, chosen).await.map(drop);
        }
        let change = self.begin_change(&request);
        Change::end(change, topic::add_partitions_on(context, request, chosen, call).await)
            .map(drop)
    }

    /// Checks an AlterTopic request without executing it.
    pub async fn validate_alter_topic(
        &self,
        request: &api::AlterTopicRequest,
    ) -> Result<(), Error> {
        self.check(request).await?;
        topic::check_alter(self.context(), request).await
    }
}

/// Serves a Subscribe request, which needs an administrator if the queue has a webhook.
pub async fn subscribe(
    context: &Context,
    caller: &Caller,
    request: api::SubscribeRequest,
    call: RequestContext,
) -> Result<api::SubscribeResponse, Error> {
    let administer = need::<to::Administer>("");
    subscribe::subscribe(context, request, || caller.check(&administer), call).await
}

/// Serves an Unbind request, which needs a further permission for an exclusive queue.
pub async fn unbind(
    context: &Context,
    caller: &Caller,
    request: api::UnbindRequest,
    call: RequestContext,
) -> Result<api::UnbindResponse, Error> {
    // Every RPC server may write to exclusive queues, but must not cut off their owners. An AMQP
    // connection gets here only with its own exclusive queues.
    if !caller.is_amqp() {
        let binding = exchange::binding_of(request.binding.clone())?;
        let state = context.state(Freshness::Linearizable).await?;
        let queue = state.groups().named(&binding.destination);
        if !binding.is_to_exchange && queue.is_some_and(|queue| queue.is_temporary()) {
            caller.check(&need::<to::Manage>(&binding.source)).await?;
        }
    }
    exchange::unbind(context, request, call).await
}

/// Serves a CreateAmqpQueue request, whose arguments can need further permissions.
pub async fn create_amqp_queue(
    context: &Context,
    caller: &Caller,
    request: api::CreateAmqpQueueRequest,
    call: RequestContext,
) -> Result<api::CreateAmqpQueueResponse, Error> {
    let declaration = request.declaration.unwrap_or_default();
    let queue = arguments::queue_of(&declaration, context.level() >= Level::SECOND)?;
    if queue.name != request.name {
        return Err(Error::field("name", format!("{}, as the declaration implies", queue.name)));
    }
    caller.check_new_queue(&queue).await?;
    queues::create(context, &queue, &request.own_topic.unwrap_or_default(), None, call).await?;
    let group = admin::definition(&context.node().state(), &queue);
    Ok(api::CreateAmqpQueueResponse { group: Some(group) })
}

/// Fails if a client fetches from an exclusive queue. Other nodes fetch for the queue's owner.
pub async fn check_fetch(
    context: &Context,
    caller: &Caller,
    request: &api::FetchRequest,
) -> Result<(), Error> {
    if caller.is_node() {
        return Ok(());
    }
    let found = context.lookup(&request.topic, &request.topic_id).await?;
    check_topic_not_exclusive(&request.topic, &found.topic().config)
}

/// Serves a FetchLatest request.
pub async fn fetch_latest(
    context: &Context,
    caller: &Caller,
    request: api::FetchLatestRequest,
    call: RequestContext,
) -> Result<api::FetchLatestResponse, Error> {
    let found = context.lookup(&request.topic, "").await?;
    check_topic_not_exclusive(&request.topic, &found.topic().config)?;
    caller.throttle().wait_to_read(call.time_left() / 2).await?;
    crate::read::latest::fetch_latest(context, caller.throttle(), request, call).await
}

/// Serves a Produce request with a condition, which also needs the permission to read: a conflict
/// reveals that a key exists.
pub async fn produce_conditionally(
    context: &Context,
    caller: &Caller,
    request: api::ProduceRequest,
    call: RequestContext,
) -> Result<api::ProduceResponse, Error> {
    caller.check(&need::<to::Read>(&request.topic)).await?;
    conditional::produce(context, caller.throttle(), request, call).await
}

impl Authorized<to::ChangeUsers> {
    /// Applies `edit` to the user that `logged` names. The audit log shows `logged` as the request.
    pub async fn edit(
        &self,
        logged: &api::AlterUserRequest,
        call: RequestContext,
        edit: impl Fn(&mut User) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // One request can change many users, among them the client itself.
        self.caller.authorize_user_changes().await?;
        let change = self.caller.begin_change(logged);
        Change::end(change, user::edit(self.context(), &logged.name, call, edit).await)
    }
}

impl Authorized<to::Manage> {
    /// Ends the subscription of a queue to this topic, which its manager has retired. The manager
    /// needs no permission for the queue.
    pub async fn end_subscription(&self, group: String) -> Result<(), Error> {
        let topic = self.name().to_owned();
        let request = api::UnsubscribeRequest { group, topic, force: false };
        request.serve(self.context(), &self.caller, own_call()).await.map(drop)
    }
}

impl Authorized<to::DescribeGroup> {
    /// Counts the dead letters of `source` that this SQS queue shows as its messages. The client
    /// needs no permission for `source`, whose policy has chosen to send them here.
    pub async fn dead_letters_from(&self, source: &str) -> Result<u64, Error> {
        let state = self.state();
        let policy =
            state.topic_named(source).and_then(|topic| topic.settings.get(REDRIVE_POLICY_KEY));
        let target = policy.and_then(|policy| dead_letter_queue_in(policy));
        if target.as_deref() != Some(self.name()) {
            // Only the policy entitles the client to see the source's dead letters.
            return Ok(0);
        }
        let Some(queue) = state.groups().named(source) else { return Ok(0) };
        let starts = partitions::starts(queue, &partitions::all(&state, queue));
        let found = lag::inspect(self.context(), queue.id, starts, own_call()).await;
        found.into_iter().map(|found| Ok(found?.dead_letters)).sum()
    }
}

impl Authorized<to::UseGroup> {
    /// Stores the result of an SQS move task in the settings of its dead-letter queue. The client
    /// has moved the messages, and need not be allowed to manage that queue's topic.
    pub async fn note_move_task(&self, queue: &str, result: String) -> Result<(), Error> {
        let set = [(LAST_MOVE_TASK.to_owned(), result)].into();
        let request = api::AlterTopicRequest { name: queue.to_owned(), set, reset: Vec::new() };
        request.serve(self.context(), &self.caller, own_call()).await.map(drop)
    }
}
