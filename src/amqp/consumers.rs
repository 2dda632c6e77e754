//! The consumers of a channel: `basic.consume`, `basic.cancel`, `basic.qos` and `basic.get`.
//!
//! A consumer joins the group of its queue, and registers with the [dispatcher](super::dispatcher)
//! of the queue on this node. A task watches the consumer's membership and permissions.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::Error;
use quipu_api::gate::{Authorized, Caller, QueueSource, to};
use quipu_api::queue::declared::Membership;
use quipu_engine::cluster::Rejection;
use quipu_engine::group::{Group, QueueRole, REPLY_PREFIX};
use quipu_protocol::proto::stream::Share;
use quipu_protocol::types::Id;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::client::{Client, lost};
use super::codec::Method;
use super::codec::methods::{
    BasicCancel, BasicCancelOk, BasicConsume, BasicConsumeOk, BasicGet, BasicGetEmpty, BasicGetOk,
    BasicQos, BasicQosOk, QueueDeclare,
};
use super::deliveries::{Deliveries, Envelope, LEASE, Terms};
use super::dispatcher::{Consumer, Registration};
use super::exception::{Code, Exception};
use super::prefetch::Prefetch;
use super::{call, count, queues, timeout};

/// The name with which a client consumes the replies to its requests, without declaring a queue.
pub(super) const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// The prefetch count of a consumer that has set none. The node extends the lease of each
/// unacknowledged message, so their number needs a limit.
const PREFETCH_DEFAULT: usize = 10_000;
/// The time after which a prefetch count that no new consumer has claimed applies to the others.
const PREFETCH_CLAIM_TIME: Duration = Duration::from_secs(1);
/// The memory of a consumer with its task.
const CONSUMER_BYTES: usize = 24 << 10;
/// The waits of `basic.get` for a message that the queue has counted. Another consumer can be
/// faster, and the message can wait for the backoff of its queue.
const GET_WAITS: [Duration; 2] = [Duration::ZERO, Duration::from_millis(50)];
/// The interval at which the next single active consumer looks whether the former one has messages.
const HAND_OVER_POLL: Duration = Duration::from_millis(250);

/// The consumers of a channel.
pub(super) struct Consumers {
    client: Arc<Client>,
    deliveries: Arc<Deliveries>,
    by_tag: HashMap<String, Started>,
    /// One task for each consumer, which returns when the server must end the consumer.
    watchers: JoinSet<Ended>,
    /// The prefetch count for further consumers.
    consumer_prefetch: usize,
    /// The task that applies that count to the running consumers, unless a new consumer starts.
    unclaimed_prefetch: Option<AbortOnDropHandle<()>>,
    channel_prefetch: Arc<Prefetch>,
    /// The tag of the consumer of direct replies, and the name of its queue.
    replies: Option<(String, String)>,
}

struct Started {
    /// See [`Consumer::prefetch`].
    prefetch: Option<[Arc<Prefetch>; 2]>,
    registration: Registration,
    membership: Membership,
    watcher: AbortHandle,
    _share: Share,
}

/// A consumer that the server must end.
pub(super) struct Ended {
    tag: String,
    member: Id,
    /// `None` if the queue was deleted.
    exception: Option<Exception>,
}

impl Consumers {
    pub(super) fn new(client: Arc<Client>, deliveries: Arc<Deliveries>) -> Self {
        Self {
            client,
            deliveries,
            by_tag: HashMap::new(),
            watchers: JoinSet::new(),
            consumer_prefetch: PREFETCH_DEFAULT,
            unclaimed_prefetch: None,
            channel_prefetch: Prefetch::new(usize::MAX),
            replies: None,
        }
    }

    /// Returns the name of the queue in which the channel gets direct replies.
    pub(super) fn reply_queue(&self) -> Option<&str> {
        self.replies.as_ref().map(|(_, queue)| &**queue)
    }

    /// Serves `basic.qos`. As in RabbitMQ, a count that is not global applies to each consumer that
    /// starts afterwards.
    ///
    /// If none starts, the count was meant for the running consumers, as AMQP specifies. Celery
    /// raises it that way to make room for tasks that wait for their time.
    pub(super) fn set_prefetch(&mut self, qos: &BasicQos) -> BasicQosOk {
        let count = usize::from(qos.prefetch_count);
        if qos.global {
            self.channel_prefetch.set_max(if count == 0 { usize::MAX } else { count });
        } else {
            self.consumer_prefetch = if count == 0 { PREFETCH_DEFAULT } else { count };
            self.pass_prefetch_on();
        }
        BasicQosOk {}
    }

    fn pass_prefetch_on(&mut self) {
        let count = self.consumer_prefetch;
        let running: Vec<_> = self.by_tag.values().map(|it| it.prefetch.clone()).collect();
        // Otherwise, frequent changes would postpone each other forever.
        let is_repeated = self.unclaimed_prefetch.is_some();
        self.unclaimed_prefetch = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            if !is_repeated {
                sleep(PREFETCH_CLAIM_TIME).await;
            }
            for [own, _] in running.into_iter().flatten() {
                own.set_max(count);
            }
        })));
    }

    /// Serves `basic.consume`, and sends the response before the first delivery.
    pub(super) async fn start(
        &mut self,
        caller: &Caller,
        consume: &BasicConsume,
    ) -> Result<(), Exception> {
        let client = self.client.clone();
        let tag = match &*consume.consumer_tag {
            "" => format!("amq.ctag-{}", Uuid::new_v4().simple()),
            tag => tag.to_owned(),
        };
        if self.by_tag.contains_key(&tag) {
            return Err(Code::NotAllowed.because(format!("attempt to reuse consumer tag '{tag}'")));
        }
        self.unclaimed_prefetch = None;
        let priority = priority_of(consume)?;
        let is_direct = consume.queue == DIRECT_REPLY_TO;
        let name = if is_direct {
            self.create_reply_queue(caller, consume).await?
        } else {
            consume.queue.clone()
        };
        let (worker, queue) = readable_queue(&client, caller, &name).await?;
        if queue.settings().max_length.is_some() {
            // This trims the queue, so that the consumer gets no message above the maximum length.
            worker.measure(&queue, call()).await?;
        }
        let role =
            if consume.exclusive { QueueRole::ExclusiveConsumer } else { QueueRole::Consumer };
        let member = client.member(Uuid::new_v4().into(), role, &tag);
        let membership = match worker.join(&queue, member, call()).await {
            Err(Error::Metadata(Rejection::GroupNotEmpty { .. })) => {
                let queue = client.describe("queue", &name);
                return Err(Code::AccessRefused.because(format!("{queue} in exclusive use")));
            }
            Err(Error::Metadata(Rejection::UnknownGroup(_))) => {
                return Err(client.missing("queue", &name));
            }
            joined => joined?,
        };
        if !consume.no_wait {
            client
                .output
                .send(self.deliveries.channel(), BasicConsumeOk { consumer_tag: tag.clone() });
        }
        if is_direct {
            self.replies = Some((tag.clone(), name));
        }
        let limits = [Prefetch::new(self.consumer_prefetch), self.channel_prefetch.clone()];
        let consumer = Consumer {
            client,
            deliveries: self.deliveries.clone(),
            tag,
            priority,
            timeout_ms: timeout::given_ms(&consume.arguments),
            prefetch: if consume.no_ack { None } else { Some(limits) },
            is_active: AtomicBool::new(!queue.has_single_active_consumer()),
            last_turn: AtomicU64::new(0),
        };
        self.register(worker, &queue, consumer, membership);
        Ok(())
    }

    fn register(
        &mut self,
        worker: Authorized<to::Work>,
        queue: &Group,
        consumer: Consumer,
        membership: Membership,
    ) {
        let tag = consumer.tag.clone();
        let prefetch = consumer.prefetch.clone();
        let source = worker.source(queue);
        let registration = self.client.server.dispatchers.register(&source, Arc::new(consumer));
        let watch = Watch { client: self.client.clone(), source, member: membership.member.member };
        let activate = registration.activator();

        let ended = Ended { tag: tag.clone(), member: watch.member, exception: None };
        let watcher = self.watchers.spawn(async move {
            let exception = tokio::select! {
                exception = watch.until_removed(activate) => exception,
                exception = watch.client.loses(&worker) => Some(exception),
            };
            Ended { exception, ..ended }
        });
        let mut share = self.client.account.share();
        share.set(CONSUMER_BYTES);
        self.by_tag
            .insert(tag, Started { prefetch, registration, membership, watcher, _share: share });
    }

    /// Creates the queue for direct replies, which ends with its consumer. Returns its name.
    async fn create_reply_queue(
        &self,
        caller: &Caller,
        consume: &BasicConsume,
    ) -> Result<String, Exception> {
        if self.replies.is_some() {
            return Err(Code::PreconditionFailed.because("reply consumer already set"));
        }
        if !consume.no_ack {
            return Err(
                Code::PreconditionFailed.because("reply consumer cannot acknowledge; set no_ack")
            );
        }
        let name = self.client.generate_name(REPLY_PREFIX)?;
        let declare =
            QueueDeclare { exclusive: true, auto_delete: true, ..QueueDeclare::default() };
        queues::create(&self.client, caller, &name, &declare).await?;
        Ok(name)
    }

    /// Serves `basic.cancel`. The unacknowledged deliveries of the consumer stay with the channel.
    pub(super) async fn cancel(&mut self, cancel: &BasicCancel) -> BasicCancelOk {
        let consumer_tag = cancel.consumer_tag.clone();
        if let Some(started) = self.remove(&consumer_tag) {
            let membership = started.stop().await;
            self.leave(vec![membership]).await;
        }
        BasicCancelOk { consumer_tag }
    }

    fn remove(&mut self, tag: &str) -> Option<Started> {
        self.replies.take_if(|(of_replies, _)| of_replies == tag);
        self.by_tag.remove(tag)
    }

    /// Ends all deliveries to consumers. Returns their memberships, for [`Self::leave`].
    pub(super) async fn stop_all(&mut self) -> Vec<Membership> {
        join_all(self.by_tag.drain().map(|(_, started)| started.stop())).await
    }

    pub(super) async fn leave(&self, memberships: Vec<Membership>) {
        if let Err(error) = self.client.caller().leave(memberships, call()).await {
            // The node removes the dropped memberships a few seconds later.
            tracing::debug!(%error, "the memberships of AMQP consumers expire later");
        }
    }

    /// Waits until the server must end a consumer.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub(super) async fn next_ended(&mut self) -> Ended {
        loop {
            match self.watchers.join_next().await {
                Some(Ok(ended)) => return ended,
                // The client has cancelled the consumer.
                Some(Err(_)) => {}
                None => std::future::pending().await,
            }
        }
    }

    /// Ends a consumer, and tells the client.
    pub(super) async fn handle_end(
        &mut self,
        Ended { tag, member, exception }: Ended,
    ) -> Result<(), Exception> {
        if self.by_tag.get(&tag).is_none_or(|started| started.membership.member.member != member) {
            // The client has cancelled the consumer in the meantime.
            return Ok(());
        }
        if let Some(exception) = exception {
            return Err(exception);
        }
        let started = self.remove(&tag).expect("the consumer was just found");
        started.stop().await;
        if self.client.agreement.accepts_cancel {
            let cancel = BasicCancel { consumer_tag: tag, no_wait: true };
            self.client.output.send(self.deliveries.channel(), cancel);
        }
        Ok(())
    }

    /// Serves `basic.get`. Returns the response, unless it has sent a message.
    pub(super) async fn get(
        &self,
        caller: &Caller,
        get: &BasicGet,
    ) -> Result<Option<Method>, Exception> {
        let client = &*self.client;

        client.throttle.wait_to_read(Duration::MAX).await?;
        let (worker, queue) = readable_queue(client, caller, &get.queue).await?;
        if queue.has_single_active_consumer() {
            // A consumer becomes active only while nobody else holds a message.
            return Err(Code::ResourceLocked.because(format!(
                "queue '{}' has x-single-active-consumer, so use basic.consume instead of \
                 basic.get",
                get.queue
            )));
        }
        let source = worker.source(&queue);
        for wait in GET_WAITS {
            // Only this count proves that the queue is empty: a search also finds nothing while the
            // partition has no leader.
            let waiting = worker.measure(&queue, call()).await?.waiting;
            // Even an empty queue is asked, because after a change of leaders, only a worker's
            // request restarts the clock by which leases end.
            let found = source.find(if waiting == 0 { Duration::ZERO } else { wait }).await?;
            let delivery = match &found {
                Some(found) => source.lease(found, 1, LEASE, None).await?.pop(),
                None => None,
            };
            let Some((found, delivery)) = found.zip(delivery) else {
                if waiting == 0 {
                    break;
                }
                continue;
            };
            let terms = Terms { no_ack: get.no_ack, credits: None, timeout_ms: None };
            self.deliveries.deliver(found.queue(), delivery, terms, |envelope| {
                let Envelope { delivery_tag, redelivered, exchange, routing_key } = envelope;
                BasicGetOk {
                    delivery_tag,
                    redelivered,
                    exchange,
                    routing_key,
                    messages: count(waiting.saturating_sub(1)),
                }
                .into()
            });
            return Ok(None);
        }
        Ok(Some(BasicGetEmpty::default().into()))
    }
}

impl Started {
    async fn stop(self) -> Membership {
        self.watcher.abort();
        self.registration.end().await;
        self.membership
    }
}

/// Follows the membership of a consumer.
struct Watch {
    client: Arc<Client>,
    source: QueueSource,
    member: Id,
}

impl Watch {
    /// Waits until the queue no longer has the consumer. Returns `None` if a client has deleted the
    /// queue. Meanwhile, calls `activate` when a single active consumer gets its turn.
    async fn until_removed(&self, activate: impl Fn()) -> Option<Exception> {
        let mut changes = self.source.watch();
        let mut is_active = false;
        loop {
            changes.mark_unchanged();
            let Some(queue) = self.source.queue() else {
                let is_lost = self
                    .client
                    .exclusive_queues()
                    .get(&self.source.id())
                    .is_some_and(|it| !it.is_deleted);
                return if is_lost { Some(lost()) } else { None };
            };
            if queue.member(self.member).is_none() {
                return Some(lost());
            }
            let oldest =
                queue.consumers().min_by_key(|member| member.session).map(|member| member.id);
            if !is_active && queue.has_single_active_consumer() && oldest == Some(self.member) {
                // The messages of the former consumer must come again before all later ones.
                is_active = self.source.has_no_leases(&queue, call()).await;
                if !is_active {
                    sleep(HAND_OVER_POLL).await;
                    continue;
                }
                activate();
            }
            // The node keeps the sender for as long as there is a receiver.
            changes.changed().await.ok()?;
        }
    }
}

fn priority_of(consume: &BasicConsume) -> Result<i64, Exception> {
    let Some(value) = consume.arguments.get("x-priority") else { return Ok(0) };
    value
        .as_integer()
        .ok_or_else(|| Code::PreconditionFailed.because("invalid arg 'x-priority': use an integer"))
}

/// Returns a queue whose messages the client may get, and postpones the expiry of the queue.
pub(super) async fn readable_queue(
    client: &Client,
    caller: &Caller,
    name: &str,
) -> Result<(Authorized<to::Work>, Arc<Group>), Exception> {
    // This check comes first, so that a stranger does not learn which queues exist.
    let group = caller.authorize::<to::UseGroup>(&client.stored(name)).await?;
    let queue = client.queue(&*group.newest_state().await?, name)?;
    Ok((group.authorize_work(&queue).await?, queue))
}
