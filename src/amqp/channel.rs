//! A channel: executes the methods of a client in their order.
//!
//! Publishes and acknowledgements have no response, so the channel only starts them. Each other
//! method first waits until they have their effect. For example, `basic.get` then finds the message
//! that the client has just published or returned.

use std::sync::Arc;
use std::time::Duration;

use quipu_api::Freshness;
use quipu_api::peer::Backoff;
use quipu_protocol::proto::stream::Share;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::assembler::Content;
use super::client::Client;
use super::codec::Method;
use super::codec::methods::{
    AccessRequestOk, BasicAck, BasicNack, BasicRecoverOk, BasicReject, ChannelCloseOk,
    ChannelFlowOk, ConfirmSelectOk, TxCommitOk, TxRollbackOk, TxSelectOk,
};
use super::consumers::Consumers;
use super::deliveries::{Deliveries, Outcome};
use super::exception::{Code, Exception};
use super::publish::{Publishes, route};
use super::transaction::Transaction;
use super::{METHOD_TIME_MAX, exchanges, queues, support};

/// The memory of an idle channel with its tasks.
const CHANNEL_BYTES: usize = 24 << 10;

/// A method that a client has sent on a channel.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) method: Method,
    /// The message of `basic.publish`.
    pub(super) content: Option<Content>,
    pub(super) received_at: Instant,
    pub(super) held: Held,
}

/// Counts a method for the limits of its connection and of the node, until it is dropped.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) share: Share,
    pub(super) _permit: OwnedSemaphorePermit,
}

/// The task of a channel.
pub(super) struct Channel {
    client: Arc<Client>,
    number: u16,
    publishes: Publishes,
    /// Present after `tx.select`.
    transaction: Option<Transaction>,
    consumers: Consumers,
    deliveries: Arc<Deliveries>,
    /// The queue that the empty name stands for: the last declared one.
    last_queue: String,
    /// The end of the last method that can have changed the metadata.
    changed_at: Instant,
    _share: Share,
}

/// The reason why a channel ends.
enum Ending {
    /// The client has sent `channel.close`.
    Requested,
    /// The connection ends.
    Disconnected,
    Exception(Exception),
}

impl Channel {
    pub(super) fn new(client: Arc<Client>, number: u16) -> Self {
        let deliveries = Arc::new(Deliveries::new(client.clone(), number));
        let mut share = client.account.share();
        share.set(CHANNEL_BYTES);
        Self {
            number,
            publishes: Publishes::new(client.clone(), number),
            transaction: None,
            consumers: Consumers::new(client.clone(), deliveries.clone()),
            deliveries,
            last_queue: String::new(),
            changed_at: Instant::now(),
            _share: share,
            client,
        }
    }

    /// Executes the commands in `inbox` until the channel ends.
    pub(super) async fn run(mut self, mut inbox: mpsc::Receiver<Command>) {
        // Leases need their extensions also while this task waits, so they have a task of their
        // own.
        let _leases = AbortOnDropHandle::new(tokio::spawn(self.deliveries.clone().keep_leases()));
        let ending = self.serve(&mut inbox).await;
        let stored = Box::pin(self.end()).await;
        let output = &self.client.output;
        let exception = match (ending, stored) {
            (Ending::Exception(exception), Ok(())) => exception,
            (Ending::Exception(first), Err(_)) if first.closes_connection() => first,
            (Ending::Requested, Ok(())) => return output.send(self.number, ChannelCloseOk {}),
            (Ending::Disconnected, Ok(())) => return,
            // A client ignores errors on a channel that it closes, but it must learn of the loss.
            (_, Err(lost)) => return self.client.fail(lost),
        };
        if exception.closes_connection() {
            return self.client.fail(exception);
        }
        self.client.report(&exception);
        output.send(self.number, exception.to_channel_close());
        // The connection closes the inbox when the client has answered. Until then, AMQP says to
        // ignore all methods except a close of the client itself.
        while let Some(command) = inbox.recv().await {
            if matches!(command.method, Method::ChannelClose(_)) {
                output.send(self.number, ChannelCloseOk {});
            }
        }
    }

    async fn serve(&mut self, inbox: &mut mpsc::Receiver<Command>) -> Ending {
        loop {
            let result = tokio::select! {
                command = inbox.recv() => match command {
                    None => return Ending::Disconnected,
                    Some(Command { method: Method::ChannelClose(_), .. }) => {
                        return Ending::Requested;
                    }
                    Some(command) => {
                        let numbers = command.method.numbers();
                        self.execute(command).await.map_err(|error| error.in_method(numbers))
                    }
                },
                result = self.publishes.confirm_next() => result,
                ended = self.consumers.next_ended() => self.consumers.handle_end(ended).await,
                exception = self.deliveries.timed_out() => Err(exception),
            };
            if let Err(exception) = result {
                return Ending::Exception(exception);
            }
        }
    }

    /// Ends the consumers, returns the unacknowledged deliveries to their queues, and waits for the
    /// last publishes. Fails if one of those was lost.
    async fn end(&mut self) -> Result<(), Exception> {
        self.deliveries.stop_delivering();
        let memberships = self.consumers.stop_all().await;
        self.deliveries.requeue_all();
        let (stored, ()) = tokio::join!(self.publishes.confirm_all(), self.deliveries.store());
        // The consumers leave last, so that the next consumer finds the returned messages first.
        self.consumers.leave(memberships).await;
        stored
    }

    async fn execute(&mut self, command: Command) -> Result<(), Exception> {
        let Command { method, content, received_at, held } = command;
        support::check(&self.client, &method)?;
        if let Method::BasicPublish(publish) = method {
            if self.publishes.refuse_abandoned(received_at) {
                return Ok(());
            }
            // A client that does not wait for responses can send a binding and a message together.
            let freshness = Freshness::Since(received_at.max(self.changed_at));
            let content = content.expect("basic.publish is complete with its message");
            let reply_queue = self.consumers.reply_queue();
            let routed = route(&self.client, publish, content, reply_queue, freshness).await?;
            match &mut self.transaction {
                Some(transaction) => transaction.add(routed, held.share),
                None => self.publishes.store(routed, received_at, held).await?,
            }
            return Ok(());
        }
        if matches!(method, Method::TxCommit(_)) {
            self.client.gate().check_was_awake(received_at)?;
        }
        self.client.throttle.change(held.share.bytes(), Duration::MAX).await?;
        let (tag, multiple, outcome) = match method {
            Method::BasicAck(BasicAck { delivery_tag, multiple }) => {
                (delivery_tag, multiple, Outcome::Ack)
            }
            Method::BasicNack(BasicNack { delivery_tag, multiple, requeue }) => {
                (delivery_tag, multiple, Outcome::of_nack(requeue))
            }
            Method::BasicReject(BasicReject { delivery_tag, requeue }) => {
                (delivery_tag, false, Outcome::of_nack(requeue))
            }
            // The large futures are boxed, so that an idle channel needs little memory.
            method => return Box::pin(self.respond(method)).await,
        };
        self.deliveries.settle(tag, multiple, outcome, self.transaction.is_some())
    }

    /// Executes a method after the earlier publishes and acknowledgements, and sends its response.
    /// Repeats the method while the cluster elects a leader.
    async fn respond(&mut self, mut method: Method) -> Result<(), Exception> {
        let (stored, ()) = tokio::join!(self.publishes.confirm_all(), self.deliveries.store());
        stored?;
        if matches!(method, Method::BasicGet(_)) {
            // This wait comes first, so that a client which does not read holds no permit.
            self.client.output.wait_for_room().await;
        }
        let _slot = self.client.throttle.begin_call(Duration::MAX).await?;
        let _permit = self.client.gate().wait_for_permit(&self.client.caller().holder()).await;
        self.resolve_names(&mut method)?;
        let deadline = Instant::now() + METHOD_TIME_MAX;
        let mut pauses = Backoff::default();
        let response = loop {
            match self.attempt(&method).await {
                Err(error) if error.is_transient && pauses.wait(deadline).await => {}
                result => break result?,
            }
        };
        self.changed_at = Instant::now();
        if let Some(Method::QueueDeclareOk(declared)) = &response {
            self.last_queue.clone_from(&declared.queue);
        }
        if let Some(response) = response
            && !method.wants_no_response()
        {
            self.client.output.send(self.number, response);
        }
        Ok(())
    }

    /// Replaces the empty name of a queue by the name of the last declared queue.
    fn resolve_names(&self, method: &mut Method) -> Result<(), Exception> {
        let (queue, routing_key) = match method {
            Method::QueueBind(bind) => (&mut bind.queue, Some(&mut bind.routing_key)),
            Method::QueueUnbind(unbind) => (&mut unbind.queue, Some(&mut unbind.routing_key)),
            Method::QueuePurge(purge) => (&mut purge.queue, None),
            Method::QueueDelete(delete) => (&mut delete.queue, None),
            Method::BasicConsume(consume) => (&mut consume.queue, None),
            Method::BasicGet(get) => (&mut get.queue, None),
            Method::QueueDeclare(declare) if declare.passive => (&mut declare.queue, None),
            _ => return Ok(()),
        };
        if queue.is_empty() {
            if self.last_queue.is_empty() {
                return Err(Code::NotFound.because("no previously declared queue"));
            }
            queue.clone_from(&self.last_queue);
            if let Some(routing_key) = routing_key.filter(|key| key.is_empty()) {
                routing_key.clone_from(&self.last_queue);
            }
        }
        Ok(())
    }

    /// Executes a method once. Returns its response, unless that is sent already or there is none.
    async fn attempt(&mut self, method: &Method) -> Result<Option<Method>, Exception> {
        let client = &*self.client;
        let name = method.name();
        let caller = &client.caller_of(name);
        let response = match method {
            Method::ExchangeDeclare(declare) => {
                exchanges::declare(client, caller, declare).await?.into()
            }
            Method::ExchangeDelete(delete) => {
                exchanges::delete(client, caller, delete).await?.into()
            }
            Method::ExchangeBind(_)
            | Method::ExchangeUnbind(_)
            | Method::QueueBind(_)
            | Method::QueueUnbind(_) => exchanges::set_binding(client, caller, method).await?,
            Method::QueueDeclare(declare) => queues::declare(client, caller, declare).await?.into(),
            Method::QueuePurge(purge) => queues::purge(client, caller, purge).await?.into(),
            Method::QueueDelete(delete) => queues::delete(client, caller, delete).await?.into(),
            Method::BasicQos(qos) => self.consumers.set_prefetch(qos).into(),
            Method::BasicConsume(consume) => {
                return self.consumers.start(caller, consume).await.map(|()| None);
            }
            Method::BasicCancel(cancel) => self.consumers.cancel(cancel).await.into(),
            Method::BasicGet(get) => return self.consumers.get(caller, get).await,
            // Some libraries answer the `basic.cancel` of the server.
            Method::BasicCancelOk(_) => return Ok(None),
            Method::BasicRecover(_) => {
                self.recover().await;
                BasicRecoverOk {}.into()
            }
            Method::BasicRecoverAsync(_) => {
                self.recover().await;
                return Ok(None);
            }
            Method::ConfirmSelect(_) | Method::TxSelect(_) => self.select_mode(method)?,
            Method::TxCommit(_) | Method::TxRollback(_) => self.end_transaction(method).await?,
            Method::ChannelFlow(_) => ChannelFlowOk { active: true }.into(),
            Method::AccessRequest(_) => AccessRequestOk { ticket: 1 }.into(),
            _ => {
                return Err(
                    Code::CommandInvalid.because(format!("unexpected method {name} on a channel"))
                );
            }
        };
        Ok(Some(response))
    }

    /// Returns all unacknowledged deliveries to their queues.
    async fn recover(&mut self) {
        self.deliveries.requeue_unsettled();
        self.deliveries.store().await;
    }

    /// Serves `confirm.select` and `tx.select`. A channel can have only one of the two modes.
    fn select_mode(&mut self, method: &Method) -> Result<Method, Exception> {
        if matches!(method, Method::ConfirmSelect(_)) {
            if self.transaction.is_some() {
                return Err(
                    Code::PreconditionFailed.because("cannot switch from tx to confirm mode")
                );
            }
            self.publishes.enable_confirms();
            return Ok(ConfirmSelectOk {}.into());
        }
        if self.publishes.has_confirms() {
            return Err(Code::PreconditionFailed.because("cannot switch from confirm to tx mode"));
        }
        self.transaction.get_or_insert_default();
        Ok(TxSelectOk {}.into())
    }

    /// Serves `tx.commit` and `tx.rollback`. The next transaction begins at once.
    async fn end_transaction(&mut self, method: &Method) -> Result<Method, Exception> {
        let Some(transaction) = self.transaction.as_mut().map(std::mem::take) else {
            return Err(Code::PreconditionFailed.because("channel is not transactional"));
        };
        if matches!(method, Method::TxRollback(_)) {
            self.deliveries.roll_back();
            return Ok(TxRollbackOk {}.into());
        }
        transaction.commit(&self.client, self.number, &self.deliveries).await?;
        Ok(TxCommitOk {}.into())
    }
}
