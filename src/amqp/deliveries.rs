//! The deliveries of a channel that its client has not acknowledged.
//!
//! In AMQP, a consumer keeps a message for as long as its channel is open. In a queue, a worker
//! keeps a record until its lease ends. So the node extends the lease of each delivery, and returns
//! the records when the channel closes. If the node itself fails, the leases end after [`LEASE`].
//! A client that holds a message beyond its [processing timeout](super::timeout) loses its channel.
//!
//! If a lease ends although the channel is open, for example during a network partition, another
//! consumer can get the message, too. The late acknowledgement then has no effect.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::Error;
use quipu_api::counters::add;
use quipu_api::exchange::message::{Message, REJECTED};
use quipu_api::gate::{Caller, HeldReceipt, Leased};
use quipu_api::names::name_of;
use quipu_api::queue::settle::RECEIPTS_MAX;
use quipu_engine::group::{Group, UNLIMITED_FAILURES};
use quipu_protocol::proto::stream::Share;
use quipu_protocol::proto::v1::{AckRequest, Delivery, ExtendRequest, NackRequest};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::codec::Method;
use super::exception::{Code, Exception};
use super::prefetch::Credit;
use super::user_id::checked_message;
use super::{call, timeout};

/// The length of each lease, and so the time after which the messages of a failed node come again.
pub(super) const LEASE: Duration = Duration::from_secs(15);
/// The interval at which the node extends the leases that are older than this interval. So a lease
/// survives an extension that is 7 seconds late.
const EXTEND_INTERVAL: Duration = Duration::from_secs(4);
/// The memory of an unacknowledged delivery.
const DELIVERY_BYTES: usize = 256;

/// The answer of a client to a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Ack,
    /// The message returns to its place in the queue.
    Requeue,
    /// The message is dropped, or becomes a dead letter.
    Reject,
}

/// The fields that `basic.deliver` and `basic.get-ok` have in common.
pub(super) struct Envelope {
    pub(super) delivery_tag: u64,
    pub(super) redelivered: bool,
    pub(super) exchange: String,
    pub(super) routing_key: String,
}

/// The terms on which a client receives a message.
pub(super) struct Terms {
    /// True if the message is finished as soon as it is sent.
    pub(super) no_ack: bool,
    /// The credits of the consumer and of the channel. `None` if the delivery does not count.
    pub(super) credits: Option<[Credit; 2]>,
    /// The processing timeout that the consumer has chosen, in milliseconds.
    pub(super) timeout_ms: Option<u64>,
}

/// The deliveries of a channel.
#[derive(Debug)]
pub(super) struct Deliveries {
    client: Arc<Client>,
    channel: u16,
    ledger: Mutex<Ledger>,
    /// Wakes [`Self::keep_leases`] when there are outcomes to store.
    has_outcomes: Notify,
    /// Wakes [`Self::keep_leases`] when there are leases to extend.
    has_leases: Notify,
    /// Wakes [`Self::timed_out`].
    has_overdue: Notify,
    /// Locked while outcomes are stored.
    storing: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Ledger {
    last_tag: u64,
    /// The deliveries without an outcome, and those whose outcome waits for `tx.commit`, by tag.
    unacknowledged: BTreeMap<u64, Lease>,
    /// The deliveries whose outcome the queue does not know yet.
    settled: Vec<(Lease, Outcome)>,
    /// False after the channel has begun to close.
    is_delivering: bool,
    share: Share,
}

/// A record that the node has leased for its client.
#[derive(Debug)]
struct Lease {
    queue: Arc<Group>,
    receipt: HeldReceipt,
    leased_at: Instant,
    /// See [`Terms`].
    credits: Option<[Credit; 2]>,
    timeout_ms: Option<u64>,
    /// The outcome that the open transaction has for the delivery.
    in_transaction: Option<Outcome>,
}

/// The call that gives an [`Outcome`] its effect in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Finish,
    Postpone,
    Fail { backs_off: bool },
    DeadLetter,
}

impl Outcome {
    /// Returns the outcome of `basic.nack` or `basic.reject`.
    pub(super) fn of_nack(requeue: bool) -> Self {
        if requeue { Self::Requeue } else { Self::Reject }
    }
}

impl Deliveries {
    pub(super) fn new(client: Arc<Client>, channel: u16) -> Self {
        let ledger = Ledger {
            last_tag: 0,
            unacknowledged: BTreeMap::new(),
            settled: Vec::new(),
            is_delivering: true,
            share: client.account.share(),
        };
        Self {
            client,
            channel,
            ledger: Mutex::new(ledger),
            has_outcomes: Notify::new(),
            has_leases: Notify::new(),
            has_overdue: Notify::new(),
            storing: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn channel(&self) -> u16 {
        self.channel
    }

    /// Sends a leased record to the client, with the method that `method_of` returns.
    pub(super) fn deliver(
        &self,
        queue: &Arc<Group>,
        Leased { delivery, receipt }: Leased,
        Terms { no_ack, credits, timeout_ms }: Terms,
        method_of: impl FnOnce(Envelope) -> Method,
    ) {
        let Delivery { record, attempt, redelivered, .. } = delivery;
        let mut message = checked_message(&self.client, record.unwrap_or_default(), name_of(queue));
        if attempt > 1 && queue.settings().failures_max != UNLIMITED_FAILURES {
            message.headers_mut().set("x-delivery-count", i64::from(attempt - 1));
        }
        let Message { exchange, routing_key, properties, body } = message;
        self.client.throttle.count_read(body.len());
        let lease = Lease {
            queue: queue.clone(),
            receipt,
            leased_at: Instant::now(),
            credits,
            timeout_ms,
            in_transaction: None,
        };
        // The lock is held until the frames are sent, so that the tags arrive in their order.
        let mut ledger = self.lock();
        if !ledger.is_delivering || !self.client.output.is_open() {
            return self.note_outcome(&mut ledger, lease, Outcome::Requeue);
        }
        ledger.last_tag += 1;
        let delivery_tag = ledger.last_tag;
        let method = method_of(Envelope { delivery_tag, redelivered, exchange, routing_key });
        self.client.output.send_message(self.channel, method, &properties, &body);
        if no_ack {
            self.note_outcome(&mut ledger, lease, Outcome::Ack);
        } else {
            ledger.unacknowledged.insert(delivery_tag, lease);
            self.has_leases.notify_one();
        }
        let bytes = (ledger.unacknowledged.len() + ledger.settled.len()) * DELIVERY_BYTES;
        ledger.share.set_roughly(bytes);
    }

    /// Takes the outcome of the delivery `tag`. With `multiple`, also of all earlier deliveries,
    /// and the tag 0 stands for all. In a transaction, the outcome waits for [`Self::commit`].
    pub(super) fn settle(
        &self,
        tag: u64,
        multiple: bool,
        outcome: Outcome,
        is_transactional: bool,
    ) -> Result<(), Exception> {
        let mut ledger = self.lock();
        let is_open = |lease: &Lease| lease.in_transaction.is_none();
        let tags = match (multiple, tag) {
            (true, 0) => 0..=u64::MAX,
            _ if !ledger.unacknowledged.get(&tag).is_some_and(is_open) => {
                return Err(Code::PreconditionFailed.because(format!("unknown delivery tag {tag}")));
            }
            (true, _) => 0..=tag,
            (false, _) => tag..=tag,
        };
        let mut selected = Vec::new();
        for (tag, lease) in ledger.unacknowledged.range_mut(tags) {
            if is_open(lease) {
                lease.in_transaction = Some(outcome);
                selected.push(*tag);
            }
        }
        if !is_transactional {
            for tag in selected {
                let lease = ledger.unacknowledged.remove(&tag).expect("the tag was just found");
                self.note_outcome(&mut ledger, lease, outcome);
            }
        }
        Ok(())
    }

    /// Lets all further deliveries return to their queues.
    pub(super) fn stop_delivering(&self) {
        self.lock().is_delivering = false;
    }

    /// Returns the deliveries that have no outcome to their queues.
    pub(super) fn requeue_unsettled(&self) {
        self.settle(0, true, Outcome::Requeue, false).expect("the tag 0 is always valid");
    }

    /// Returns all deliveries to their queues, also those that an open transaction has settled.
    pub(super) fn requeue_all(&self) {
        self.roll_back();
        self.requeue_unsettled();
    }

    /// Forgets the outcomes of the open transaction. Its deliveries are unacknowledged again.
    pub(super) fn roll_back(&self) {
        for lease in self.lock().unacknowledged.values_mut() {
            lease.in_transaction = None;
        }
    }

    /// Returns the receipts that the open transaction acknowledges.
    pub(super) fn acknowledged_in_transaction(&self) -> Vec<HeldReceipt> {
        let mut receipts = Vec::new();
        for lease in self.lock().unacknowledged.values() {
            if lease.in_transaction == Some(Outcome::Ack) {
                receipts.push(lease.receipt.clone());
            }
        }
        receipts
    }

    /// Ends the deliveries of a transaction that has stored its acknowledgements. Its other
    /// outcomes wait for [`Self::store`].
    pub(super) fn commit(&self) {
        let mut ledger = self.lock();
        let ended = ledger.unacknowledged.extract_if(.., |_, lease| lease.in_transaction.is_some());
        for (_, lease) in ended.collect::<Vec<_>>() {
            if let Some(outcome @ (Outcome::Requeue | Outcome::Reject)) = lease.in_transaction {
                self.note_outcome(&mut ledger, lease, outcome);
            }
        }
    }

    fn note_outcome(&self, ledger: &mut Ledger, mut lease: Lease, outcome: Outcome) {
        // A returned message keeps its credits until the queue has the message again. Otherwise,
        // the consumer would get the next message before it.
        if outcome != Outcome::Requeue {
            lease.credits = None;
        }
        ledger.settled.push((lease, outcome));
        self.has_outcomes.notify_one();
    }

    /// Stores the outcomes as they arrive, and extends the other leases. Runs forever.
    pub(super) async fn keep_leases(self: Arc<Self>) {
        let storing = async {
            loop {
                self.has_outcomes.notified().await;
                self.store().await;
            }
        };
        let extending = async {
            loop {
                self.has_leases.notified().await;
                while !self.lock().unacknowledged.is_empty() {
                    sleep(EXTEND_INTERVAL).await;
                    self.extend().await;
                }
            }
        };
        tokio::join!(storing, extending);
    }

    /// Waits until the client has exceeded a processing timeout. Returns the exception for its
    /// channel.
    ///
    /// Cancel safe: [`Self::keep_leases`] repeats its notification.
    pub(super) async fn timed_out(&self) -> Exception {
        loop {
            self.has_overdue.notified().await;
            let caller = self.client.caller();
            let check = |lease: &Lease| self.check_timeout(&caller, lease).err();
            // The client may have acknowledged the message since the notification.
            let overdue = self.lock().unacknowledged.values().find_map(check);
            if let Some(exception) = overdue {
                add(&self.client.gate().counters().amqp_timeouts, 1);
                return exception;
            }
        }
    }

    /// Fails if a delivery is overdue. A changed timeout also applies to earlier deliveries.
    fn check_timeout(&self, caller: &Caller, lease: &Lease) -> Result<(), Exception> {
        // A deleted queue has nothing to redeliver.
        let Some(queue) = caller.queue_of(&lease.receipt) else { return Ok(()) };
        timeout::check(&queue, lease.timeout_ms, lease.leased_at.elapsed(), self.channel)
    }

    /// Waits until the queues have all outcomes that the client has sent so far.
    pub(super) async fn store(&self) {
        let _storing = self.storing.lock().await;
        let settled = std::mem::take(&mut self.lock().settled);
        if settled.is_empty() {
            return;
        }
        let is_draining = self.client.gate().is_draining();
        let mut receipts: BTreeMap<Action, Vec<HeldReceipt>> = BTreeMap::new();
        let mut credits = Vec::new();
        let caller = self.client.caller();
        for (lease, outcome) in settled {
            // DURABILITY: an operator may have added a dead-letter route since the delivery.
            let queue = caller.queue_of(&lease.receipt).unwrap_or(lease.queue);
            let action = Action::of(outcome, &queue, is_draining);
            if outcome == Outcome::Reject && action == Action::Finish {
                quipu_api::counters::add(&caller.gate().counters().queue_discarded, 1);
            }
            receipts.entry(action).or_default().push(lease.receipt);
            credits.extend(lease.credits);
        }
        let mut calls = Vec::new();
        for (action, receipts) in &receipts {
            calls.extend(receipts.chunks(RECEIPTS_MAX).map(|chunk| self.act(*action, chunk)));
        }
        self.report(join_all(calls).await);
        drop(credits);
    }

    async fn act(&self, action: Action, receipts: &[HeldReceipt]) -> Result<(), Error> {
        let caller = self.client.caller();
        let nack = NackRequest { retry_after_ms: Some(0), ..NackRequest::default() };
        let nack = match action {
            Action::Finish => {
                return caller.settle(receipts, |receipts| AckRequest { receipts }, call()).await;
            }
            Action::Postpone => NackRequest { postpone: true, ..nack },
            Action::Fail { backs_off } => NackRequest {
                error: "an AMQP client has returned the message".to_owned(),
                retry_after_ms: if backs_off { None } else { Some(0) },
                ..nack
            },
            Action::DeadLetter => {
                NackRequest { dead_letter: true, error: REJECTED.to_owned(), ..nack }
            }
        };
        caller.settle(receipts, |receipts| NackRequest { receipts, ..nack }, call()).await
    }

    async fn extend(&self) {
        let mut receipts = Vec::new();
        let caller = self.client.caller();
        for lease in self.lock().unacknowledged.values() {
            if self.check_timeout(&caller, lease).is_err() {
                // The lease ends even if the channel is stuck, waiting for its client to read.
                self.has_overdue.notify_one();
            } else if lease.leased_at.elapsed() >= EXTEND_INTERVAL {
                receipts.push(lease.receipt.clone());
            }
        }
        let calls = receipts.chunks(RECEIPTS_MAX).map(async |chunk| {
            let lease_ms = LEASE.as_millis() as u64;
            let request = |receipts| ExtendRequest { receipts, lease_ms, may_shorten: false };
            caller.settle(chunk, request, call()).await
        });
        self.report(join_all(calls).await);
    }

    /// Reports failed calls. AMQP has no response that could tell the client. The messages come
    /// again after their leases, so none is lost.
    fn report(&self, results: Vec<Result<(), Error>>) {
        if let Some(error) = results.into_iter().find_map(Result::err)
            && let Some(count) = self.client.server.log.count()
        {
            tracing::warn!(%error, count, "a queue does not answer, so AMQP messages may repeat");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no thread panics with the lock")
    }
}

impl Action {
    fn of(outcome: Outcome, queue: &Group, is_draining: bool) -> Self {
        match outcome {
            Outcome::Ack => Self::Finish,
            // A consumer has not failed if its node stops.
            Outcome::Requeue
                if queue.settings().failures_max == UNLIMITED_FAILURES || is_draining =>
            {
                Self::Postpone
            }
            // Without a backoff, a short outage would use up all attempts. Only a queue that
            // behaves like one of RabbitMQ redelivers immediately.
            Outcome::Requeue => Self::Fail {
                backs_off: !queue.settings().returns_first
                    && queue.settings().declaration.is_none(),
            },
            // Applications of RabbitMQ reject messages in order to drop them.
            Outcome::Reject
                if queue.settings().declaration.is_some()
                    && queue.settings().dead_letter_route.is_none() =>
            {
                Self::Finish
            }
            Outcome::Reject => Self::DeadLetter,
        }
    }
}
