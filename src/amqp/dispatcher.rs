//! Leases the records of a queue, and deals them to the consumers that are connected to this node.
//!
//! One task serves all these consumers. So one command in the log leases a record for each of them,
//! and they take turns, as applications of RabbitMQ expect. The tasks of different nodes compete
//! like any other workers, but a task with a [`Lead`] lets the others go first.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use quipu_api::Error;
use quipu_api::gate::{Leased, QueueSource};
use quipu_api::limits::quota::RECHECK_INTERVAL;
use quipu_api::peer::Backoff;
use quipu_api::queue::receive::{Found, RECORDS_MAX};
use quipu_engine::group::Group;
use quipu_engine::wait;
use quipu_protocol::types::{Id, now_ms};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Server;
use super::client::Client;
use super::codec::methods::BasicDeliver;
use super::deliveries::{Deliveries, Envelope, LEASE, Terms};
use super::prefetch::{Credit, Prefetch};

/// The number of records that a lease asks for while the queue is nearly empty. Under load, the
/// number grows up to [`RECORDS_MAX`].
const LEASE_SIZE_MIN: usize = 64;
/// The time for one search for records.
const SEARCH_TIME: Duration = Duration::from_secs(20);
/// The number of rounds without a record after which the task pauses between its rounds.
const EAGER_ROUNDS_MAX: u32 = 8;
const ROUND_PAUSE: Duration = Duration::from_millis(5);
/// The time for which a task waits for each record of its [`Lead`], and the largest lead.
const LEAD_PAUSE: Duration = Duration::from_millis(2);
const LEAD_MAX: f32 = 10.0;

/// The dispatchers of a node, by queue.
#[derive(Debug, Default)]
pub(super) struct Dispatchers(Mutex<HashMap<Id, Weak<Running>>>);

/// A consumer, as its dispatcher sees it.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) client: Arc<Client>,
    pub(super) deliveries: Arc<Deliveries>,
    pub(super) tag: String,
    /// A consumer gets messages only while those with a higher priority have no room.
    pub(super) priority: i64,
    /// The processing timeout that the consumer has chosen, in milliseconds.
    pub(super) timeout_ms: Option<u64>,
    /// The limits of the consumer and of its channel. `None` if it sends no acknowledgements.
    pub(super) prefetch: Option<[Arc<Prefetch>; 2]>,
    /// False while the consumer waits for the end of a single active consumer.
    pub(super) is_active: AtomicBool,
    /// The dispatcher's number for the last delivery to this consumer.
    pub(super) last_turn: AtomicU64,
}

/// The place of a consumer in its dispatcher. The consumer leaves when this is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    running: Arc<Running>,
    consumer: Arc<Consumer>,
}

/// A dispatcher whose task ends when the last [`Registration`] is dropped.
#[derive(Debug)]
struct Running {
    dispatcher: Arc<Dispatcher>,
    _stop: DropGuard,
}

#[derive(Debug)]
struct Dispatcher {
    source: QueueSource,
    consumers: Mutex<Vec<Arc<Consumer>>>,
    /// Wakes the task when a consumer may have room.
    wake: Arc<Notify>,
    /// Locked from the choice of consumers until they have their messages.
    dealing: tokio::sync::Mutex<()>,
}

/// A consumer that gets one of the next records, and the credits for that record.
type Slot = (Arc<Consumer>, Option<[Credit; 2]>);

/// The state of a dispatcher's task.
struct Task {
    server: Arc<Server>,
    dispatcher: Arc<Dispatcher>,
    stop: CancellationToken,
    /// The partition of the last lease, if it may have further records.
    found: Option<Found>,
    lease_size: usize,
    last_turn: u64,
    lead: Lead,
    /// The time since which a consumer has had room in each round, in milliseconds since 1970.
    ready_since_ms: i64,
}

/// The number of records that this node has got beyond the share of its consumers.
///
/// The leader of a partition sees a new record first. So while the queue is nearly empty, the
/// consumers on that node would get all records, and the other consumers would be idle.
#[derive(Debug, Default)]
struct Lead {
    records: f32,
    /// The offset after the last record that this node has got.
    next_offset: Option<u64>,
}

impl Lead {
    /// Counts a lease of consecutive records. `share` is the fraction of all consumers that this
    /// node has.
    fn add(&mut self, leased: &[Leased], share: f32) {
        let Some(Leased { delivery: first, .. }) = leased.first() else { return };
        let of_others = self.next_offset.map_or(0, |next| first.offset.saturating_sub(next));
        let gain = leased.len() as f32 * (1.0 - share) - of_others as f32 * share;
        self.records = if share < 1.0 { (self.records + gain).clamp(0.0, LEAD_MAX) } else { 0.0 };
        self.next_offset = self.next_offset.max(Some(first.offset + leased.len() as u64));
    }
}

impl Dispatchers {
    /// Lets a consumer get the records of a queue.
    pub(super) fn register(&self, source: &QueueSource, consumer: Arc<Consumer>) -> Registration {
        let mut all = self.0.lock().expect("no thread panics with the lock");
        let running = all.get(&source.id()).and_then(Weak::upgrade).unwrap_or_else(|| {
            if all.len() == all.capacity() {
                all.retain(|_, running| running.strong_count() > 0);
            }
            let running = Running::start(&consumer.client.server, source);
            all.insert(source.id(), Arc::downgrade(&running));
            running
        });
        running.dispatcher.consumers().push(consumer.clone());
        running.dispatcher.wake.notify_one();
        Registration { running, consumer }
    }
}

impl Running {
    fn start(server: &Arc<Server>, source: &QueueSource) -> Arc<Self> {
        let dispatcher = Arc::new(Dispatcher {
            source: source.clone(),
            consumers: Mutex::default(),
            wake: Arc::default(),
            dealing: tokio::sync::Mutex::default(),
        });
        let stop = CancellationToken::new();
        let task = Task {
            server: server.clone(),
            dispatcher: dispatcher.clone(),
            stop: stop.clone(),
            found: None,
            lease_size: LEASE_SIZE_MIN,
            last_turn: 0,
            lead: Lead::default(),
            ready_since_ms: now_ms(),
        };
        server.gate.spawn("amqp_dispatcher", task.run());
        Arc::new(Self { dispatcher, _stop: stop.drop_guard() })
    }
}

impl Registration {
    /// Returns the function that lets a waiting single active consumer get messages.
    pub(super) fn activator(&self) -> impl Fn() + use<> {
        let consumer = self.consumer.clone();
        let wake = self.running.dispatcher.wake.clone();
        move || {
            consumer.is_active.store(true, Ordering::Relaxed);
            wake.notify_one();
        }
    }

    /// Removes the consumer, and waits until it has the records that were leased for it. So no
    /// delivery follows `basic.cancel-ok`.
    pub(super) async fn end(self) {
        let dispatcher = self.running.dispatcher.clone();
        drop(self);
        drop(dispatcher.dealing.lock().await);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.running.dispatcher.consumers().retain(|known| !Arc::ptr_eq(known, &self.consumer));
    }
}

impl Consumer {
    /// Returns true if the client can take a message now. Otherwise, notifies `wake` later, unless
    /// the consumer waits for its quota.
    fn has_room(&self, wake: &Arc<Notify>) -> bool {
        self.is_active.load(Ordering::Relaxed)
            && self.client.output.is_open()
            && self.client.output.has_room(wake)
            && self.prefetch.iter().flatten().all(|limit| limit.has_room(wake))
    }

    /// Returns the time for which the read quota of the client's user allows no message.
    fn quota_delay(&self) -> Duration {
        self.client.throttle.count_read(0)
    }

    fn take_slot(self: &Arc<Self>, wake: &Arc<Notify>) -> Option<Slot> {
        let credits = match &self.prefetch {
            Some([own, of_channel]) => Some([own.take(wake)?, of_channel.take(wake)?]),
            None => None,
        };
        Some((self.clone(), credits))
    }
}

impl Dispatcher {
    fn consumers(&self) -> MutexGuard<'_, Vec<Arc<Consumer>>> {
        self.consumers.lock().expect("no thread panics with the lock")
    }

    /// Waits until a consumer can take a message. Returns true if all consumers were busy at first.
    async fn wait_for_room(&self) -> bool {
        let mut has_waited = false;
        loop {
            let mut delay = Duration::MAX;
            for consumer in self.consumers().iter().filter(|it| it.has_room(&self.wake)) {
                delay = delay.min(consumer.quota_delay());
                if delay.is_zero() {
                    return has_waited;
                }
            }
            if delay < Duration::MAX {
                // An operator can raise the quota meanwhile.
                delay = delay.min(RECHECK_INTERVAL);
            }
            wait::at_most(delay, self.wake.notified()).await;
            has_waited = true;
        }
    }

    /// Chooses the consumers for the next records, at most `count_max`: those with the highest
    /// priority first, and among those each in turn.
    fn choose(&self, count_max: usize) -> Vec<Slot> {
        let mut ready = self.consumers().clone();
        ready.retain(|consumer| consumer.has_room(&self.wake) && consumer.quota_delay().is_zero());
        ready.sort_by_key(|consumer| {
            (Reverse(consumer.priority), consumer.last_turn.load(Ordering::Relaxed))
        });
        let mut slots = Vec::new();
        for equals in ready.chunk_by(|a, b| a.priority == b.priority) {
            let mut turns: VecDeque<_> = equals.iter().collect();
            while slots.len() < count_max
                && let Some(consumer) = turns.pop_front()
            {
                if let Some(slot) = consumer.take_slot(&self.wake) {
                    slots.push(slot);
                    turns.push_back(consumer);
                }
            }
        }
        slots
    }
}

impl Task {
    /// Delivers records until the queue has no consumer on this node.
    async fn run(mut self) {
        let mut pauses = Backoff::default();
        let mut empty_rounds = 0;
        while !self.stop.is_cancelled() {
            // The consumers notice themselves that their queue is deleted.
            let Some(queue) = self.dispatcher.source.queue() else {
                return;
            };
            match self.round().await {
                Ok(0) => empty_rounds += 1,
                Ok(_) => {
                    empty_rounds = 0;
                    pauses.reset();
                }
                Err(error) => {
                    self.handle_error(&queue, &error);
                    sleep(pauses.next_pause()).await;
                }
            }
            // A search can find a record that no lease can take yet. Without a pause, the task
            // would use a whole processor until then.
            if empty_rounds > EAGER_ROUNDS_MAX {
                sleep(ROUND_PAUSE).await;
            }
        }
    }

    /// Waits for a consumer and for a record, and delivers records. Returns their number.
    async fn round(&mut self) -> Result<usize, Error> {
        let source = &self.dispatcher.source;
        let last = self.found.take();
        let waiting = async {
            if self.dispatcher.wait_for_room().await {
                self.ready_since_ms = now_ms();
            }
            if last.is_some() {
                return Ok(last);
            }
            let found = source.find(SEARCH_TIME).await;
            if self.lead.records > 0.0 {
                sleep(LEAD_PAUSE.mul_f32(self.lead.records)).await;
            }
            found
        };
        let Some(found) = self.stop.run_until_cancelled(waiting).await else { return Ok(0) };
        let Some(found) = found? else { return Ok(0) };

        let _dealing = self.dispatcher.dealing.lock().await;
        let slots = self.dispatcher.choose(self.lease_size);
        if slots.is_empty() {
            // Another queue of the channel has taken the credit. With a new search, this queue
            // would be late for the next credit, too.
            self.found = Some(found);
            return Ok(0);
        }
        let leased =
            source.lease(&found, slots.len() as u32, LEASE, Some(self.ready_since_ms)).await?;
        if found.is_only_partition {
            let here = self.dispatcher.consumers().len();
            self.lead.add(&leased, here as f32 / competitors(found.queue()).max(1) as f32);
        }
        let count = leased.len();
        let may_have_more = count == slots.len();
        for (delivery, (consumer, credits)) in leased.into_iter().zip(slots) {
            self.last_turn += 1;
            consumer.last_turn.store(self.last_turn, Ordering::Relaxed);
            let terms =
                Terms { no_ack: credits.is_none(), credits, timeout_ms: consumer.timeout_ms };
            consumer.deliveries.deliver(found.queue(), delivery, terms, |envelope| {
                let Envelope { delivery_tag, redelivered, exchange, routing_key } = envelope;
                let consumer_tag = consumer.tag.clone();
                BasicDeliver { consumer_tag, delivery_tag, redelivered, exchange, routing_key }
                    .into()
            });
        }
        self.lease_size = (4 * count).clamp(LEASE_SIZE_MIN, RECORDS_MAX as usize);
        if may_have_more && found.is_only_partition {
            self.found = Some(found);
        }
        Ok(count)
    }

    fn handle_error(&self, queue: &Group, error: &Error) {
        if self.dispatcher.source.queue().is_some()
            && let Some(count) = self.server.log.count()
        {
            let queue = &queue.name;
            tracing::warn!(%error, queue, count, "AMQP consumers wait for their queue");
        }
    }
}

/// Returns the number of consumers on all nodes that can get the next record of a queue.
fn competitors(queue: &Group) -> usize {
    if queue.has_single_active_consumer() { 1 } else { queue.consumers().count() }
}
