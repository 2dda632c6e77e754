//! `basic.publish`: checks and routes a message, stores its copies, and confirms it.
//!
//! # Invariants
//! * A message is routed with metadata that was read after the message arrived. Otherwise, it could
//!   miss a binding that another node has already confirmed.
//! * A message is confirmed only after all its copies are committed, because the publisher will not
//!   send it again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use quipu_api::exchange::message::{BCC, CC, DELIVERY_TIME, Message, bcc_header, comparable};
use quipu_api::exchange::publish::{Address, delivery_time};
use quipu_api::exchange::publisher::Storing;
use quipu_api::gate::{Destinations, WriteTurn};
use quipu_api::group::arguments::TTL_MS_MAX;
use quipu_api::peer::Backoff;
use quipu_api::{Error, Freshness};
use quipu_engine::cluster::command::Exchange;
use quipu_protocol::proto::v1::{Header, LogRecord};
use quipu_protocol::types::{DELIVER_AT, EXPIRES_AT, now_ms};
use tokio::time::Instant;

use super::assembler::{BODY_BYTES_MAX, Content};
use super::channel::Held;
use super::client::Client;
use super::codec::methods::{BasicAck, BasicNack, BasicPublish, BasicReturn};
use super::codec::{Short, Value};
use super::consumers::DIRECT_REPLY_TO;
use super::exception::{Code, Exception};
use super::user_id::sign;
use super::{METHOD_TIME_MAX, support};

const METHOD: &str = "AMQP/basic.publish";
/// The reply code of `basic.return`.
const NO_ROUTE: u16 = 312;

/// A valid message, and the place where it goes.
pub(super) enum Routed {
    /// The records to store, each with the partitions that get a copy of it.
    Copies(Vec<(Timed, Destinations)>, WriteTurn),
    /// No queue gets the message, and the publisher wants it back.
    Returned(Box<Message>),
    /// No queue gets the message.
    Dropped,
}

/// A record whose delay and time to live begin when it is stored. In a transaction, that can be
/// long after its arrival.
pub(super) struct Timed {
    pub(super) record: LogRecord,

    delay_ms: u64,
    /// The earliest time of delivery, in milliseconds since 1970.
    not_before_ms: Option<i64>,
    ttl_ms: Option<u64>,
    /// See [`own_times`].
    own_times: Vec<Header>,
}

/// The messages of a channel that are not stored yet.
pub(super) struct Publishes {
    client: Arc<Client>,
    channel: u16,
    /// The outcomes, in the order of the messages.
    storing: FuturesOrdered<BoxFuture<'static, Result<(), Error>>>,
    /// The number of the last message that was confirmed or refused. `None` without confirms.
    confirmed: Option<u64>,
}

/// Checks a message, finds its queues in metadata of this `freshness`, and waits for the quota.
/// `reply_queue` is the queue in which the channel gets direct replies.
pub(super) async fn route(
    client: &Client,
    publish: BasicPublish,
    content: Content,
    reply_queue: Option<&str>,
    freshness: Freshness,
) -> Result<Routed, Exception> {
    let is_mandatory = publish.mandatory;
    let mut message = checked(client, publish, content, reply_queue)?;
    let ttl_ms = ttl_of(&message)?;
    let routing_keys = message.routing_keys();
    let keys: Vec<&str> = routing_keys.iter().map(String::as_str).collect();
    let bcc = message.remove_header(BCC);
    catch_up(client, freshness).await?;

    let virtual_host = &client.agreement.virtual_host;
    let address = Address { virtual_host, exchange: &message.exchange, keys: &keys };
    let caller = client.caller_of(METHOD);
    let entrance = caller.authorize_publish(&address).await?;
    if !message.exchange.is_empty() {
        check_exchange(client, &message.exchange, entrance.exchange().as_deref())?;
    }
    let destinations = entrance.route(&message, bcc.is_some())?;
    support::check_delay(client, &message, destinations.iter().any(|to| to.is_delayed))?;
    if destinations.is_empty() {
        caller.wait_to_write(message.body.len(), Duration::MAX).await?;
        return Ok(if is_mandatory {
            Routed::Returned(Box::new(message))
        } else {
            Routed::Dropped
        });
    }
    let delay_ms = message.delay_ms();
    let not_before_ms = message.header(DELIVERY_TIME).and_then(Value::as_integer);
    let own_times = own_times(&message);
    let signature = sign(client, &message);
    let mut record = message.into_record();
    record.headers.extend(signature);
    let mut copies = Vec::with_capacity(destinations.len());
    let mut bytes = 0;
    for (mut record, to) in std::iter::repeat_n(record, destinations.len()).zip(destinations) {
        if to.needs_bcc {
            record.headers.extend(bcc.clone().map(bcc_header));
        }
        bytes += to.bytes_of(&record);
        let delay_ms = if to.is_delayed { delay_ms } else { 0 };
        let own_times = own_times.clone();
        copies.push((Timed { record, delay_ms, not_before_ms, ttl_ms, own_times }, to));
    }
    Ok(Routed::Copies(copies, caller.wait_to_write(bytes, Duration::MAX).await?))
}

impl Timed {
    /// Returns the record to store now, with the headers for its times.
    pub(super) fn start(self) -> LogRecord {
        let Self { mut record, mut delay_ms, not_before_ms, ttl_ms, own_times } = self;
        if let Some(at_ms) = not_before_ms {
            delay_ms = delay_ms.max(at_ms.saturating_sub(now_ms()).try_into().unwrap_or(0));
        }
        if delay_ms > 0 {
            record.headers.push(delivery_time(delay_ms));
        }
        if let Some(ttl_ms) = ttl_ms {
            let at_ms = now_ms().saturating_add_unsigned(delay_ms.saturating_add(ttl_ms));
            let value = Some(at_ms.to_string().into());
            record.headers.push(Header { name: EXPIRES_AT.to_owned(), value });
        }
        record.headers.extend(own_times);
        record
    }
}

/// Returns Quipu's own headers for a delay and an expiry, which a publisher of any protocol can
/// set. The queue reads them, unless AMQP's ways set the same time.
fn own_times(message: &Message) -> Vec<Header> {
    let header = |name: &str| {
        let value = message.header(name)?;
        let text = value.as_fraction().map_or_else(|| comparable(value), |ms| ms.to_string());
        let text = value.as_integer().map_or(text, |ms| ms.to_string());
        Some(Header { name: name.to_owned(), value: Some(text.into()) })
    };
    [DELIVER_AT, EXPIRES_AT].into_iter().filter_map(header).collect()
}

/// Returns the message of a publish, if its properties are valid.
fn checked(
    client: &Client,
    publish: BasicPublish,
    content: Content,
    reply_queue: Option<&str>,
) -> Result<Message, Exception> {
    let refuse = |text: String| Err(Code::PreconditionFailed.because(text));
    let Content { properties, body_bytes, body } = content;
    if body_bytes > BODY_BYTES_MAX {
        return refuse(format!(
            "message size {body_bytes} is larger than max size {BODY_BYTES_MAX}; store the content \
             elsewhere, and publish its address"
        ));
    }
    let BasicPublish { exchange, routing_key, .. } = publish;
    let mut message = Message { exchange, routing_key, properties: *properties, body };
    let user = &client.agreement.login_name;
    if let Some(claimed) = &message.properties.user_id
        && claimed.bytes() != user
    {
        let claimed = String::from_utf8_lossy(claimed.bytes());
        return refuse(format!(
            "user_id property set to '{claimed}' but authenticated user was '{user}'"
        ));
    }
    for name in [CC, BCC] {
        if message.header(name).is_some_and(|value| value.as_array().is_none()) {
            return refuse(format!(
                "invalid message: the header {name} must be an array of routing keys"
            ));
        }
    }
    let reply_to = &mut message.properties.reply_to;
    if reply_to.as_ref().is_some_and(|name| name.bytes() == DIRECT_REPLY_TO) {
        let Some(queue) = reply_queue else {
            return refuse(format!(
                "fast reply consumer does not exist; consume from {DIRECT_REPLY_TO} first"
            ));
        };
        *reply_to = Short::new(queue.to_owned());
    }
    Ok(message)
}

/// Returns the time to live of a message in milliseconds, if it has one.
fn ttl_of(message: &Message) -> Result<Option<u64>, Exception> {
    let Some(expiration) = &message.properties.expiration else { return Ok(None) };
    let text = String::from_utf8_lossy(expiration.bytes());
    match text.parse() {
        Ok(ttl_ms @ ..=TTL_MS_MAX) => Ok(Some(ttl_ms)),
        _ => Err(Code::PreconditionFailed.because(format!(
            "invalid expiration '{text}'; use a number of milliseconds, 0 to {TTL_MS_MAX}"
        ))),
    }
}

/// Brings the metadata of this node up to date. Waits while the cluster elects a leader for it.
async fn catch_up(client: &Client, freshness: Freshness) -> Result<(), Error> {
    let deadline = Instant::now() + METHOD_TIME_MAX;
    let mut pauses = Backoff::default();
    while let Err(error) = client.gate().catch_up(freshness).await {
        if !pauses.wait(deadline).await {
            return Err(error);
        }
    }
    Ok(())
}

/// Fails unless the exchange exists, and accepts messages from clients.
fn check_exchange(
    client: &Client,
    exchange: &str,
    found: Option<&Exchange>,
) -> Result<(), Exception> {
    match found {
        None => Err(client.missing("exchange", exchange)),
        Some(found) if found.is_internal => {
            let exchange = client.describe("exchange", exchange);
            Err(Code::AccessRefused.because(format!("cannot publish to internal {exchange}")))
        }
        Some(_) => Ok(()),
    }
}

/// Gives a mandatory message back to its publisher, because no queue has got it.
pub(super) fn send_back(client: &Client, channel: u16, message: Message) {
    let Message { exchange, routing_key, properties, body } = message;
    let returned =
        BasicReturn { code: NO_ROUTE, text: "NO_ROUTE".to_owned(), exchange, routing_key };
    client.output.send_message(channel, returned, &properties, &body);
}

impl Publishes {
    pub(super) fn new(client: Arc<Client>, channel: u16) -> Self {
        Self { client, channel, storing: FuturesOrdered::new(), confirmed: None }
    }

    /// Lets the server confirm the messages from now on. The first of them has the number 1.
    pub(super) fn enable_confirms(&mut self) {
        assert!(
            self.storing.is_empty(),
            "{} earlier messages would get numbers",
            self.storing.len()
        );
        self.confirmed.get_or_insert(0);
    }

    pub(super) fn has_confirms(&self) -> bool {
        self.confirmed.is_some()
    }

    /// Refuses a message, and returns true, if its client may have sent it to another node while
    /// this one was frozen. A client without confirms would not send it again.
    pub(super) fn refuse_abandoned(&mut self, received_at: Instant) -> bool {
        if !self.has_confirms() {
            return false;
        }
        let Err(error) = self.client.gate().check_was_awake(received_at) else { return false };
        self.storing.push_back(Box::pin(async { Err(error) }));
        true
    }

    /// Begins to store a message. `held` counts the message and its copies until they have their
    /// outcome. If memory is scarce, waits for that outcome.
    ///
    /// # Errors
    /// As [`Self::confirm_next`].
    pub(super) async fn store(
        &mut self,
        routed: Routed,
        received_at: Instant,
        mut held: Held,
    ) -> Result<(), Exception> {
        let client = &self.client;
        let awaited_since = self.has_confirms().then_some(received_at);
        let storing = match routed {
            Routed::Copies(copies, turn) => {
                let copies = copies.into_iter();
                let parts = copies
                    .map(|(it, to)| client.gate().publish(turn, it.start(), &to, awaited_since));
                Some(parts.collect::<Storing>())
            }
            Routed::Returned(message) => {
                send_back(client, self.channel, *message);
                None
            }
            Routed::Dropped => None,
        };
        let copies_bytes = storing.as_ref().map_or(0, Storing::waiting_bytes);
        held.share.set(held.share.bytes() + copies_bytes);
        let is_crowded = held.share.is_crowded();
        self.storing.push_back(Box::pin(async move {
            let _held = held;
            match storing {
                Some(storing) => storing.outcome().await,
                None => Ok(()),
            }
        }));
        if is_crowded { self.confirm_all().await } else { Ok(()) }
    }

    /// Waits for the outcome of the oldest message, and confirms all messages that have an outcome.
    /// Waits forever if there is no message.
    ///
    /// Cancel safe: it changes nothing before the first outcome, and does not wait after it.
    ///
    /// # Errors
    /// A message is not stored, and the client has not asked for confirms.
    pub(super) async fn confirm_next(&mut self) -> Result<(), Exception> {
        let Some(mut outcome) = self.storing.next().await else {
            return std::future::pending().await;
        };
        // The number of stored messages since the last frame. One frame confirms all of them.
        let mut stored = 0;
        loop {
            match outcome {
                Ok(()) => stored += 1,
                Err(error) => {
                    self.confirm(std::mem::take(&mut stored));
                    self.refuse(error)?;
                }
            }
            let Some(Some(next)) = self.storing.next().now_or_never() else { break };
            outcome = next;
        }
        self.confirm(stored);
        Ok(())
    }

    /// Waits for the outcomes of all messages, and confirms them.
    ///
    /// # Errors
    /// As [`Self::confirm_next`].
    pub(super) async fn confirm_all(&mut self) -> Result<(), Exception> {
        let mut result = Ok(());
        while !self.storing.is_empty() {
            result = result.and(self.confirm_next().await);
        }
        result
    }

    fn confirm(&mut self, count: u64) {
        if let Some(confirmed) = &mut self.confirmed
            && count > 0
        {
            *confirmed += count;
            self.client
                .output
                .send(self.channel, BasicAck { delivery_tag: *confirmed, multiple: count > 1 });
        }
    }

    /// Tells the client that a message is not stored, or may not be.
    fn refuse(&mut self, error: Error) -> Result<(), Exception> {
        // The application has asked for this with `x-overflow`, and RabbitMQ reports it only to a
        // publisher with confirms.
        let is_expected = error.is_queue_too_long();
        let exception = Exception::from(error);
        let Some(confirmed) = &mut self.confirmed else {
            return if is_expected { Ok(()) } else { Err(exception) };
        };
        *confirmed += 1;
        let nack = BasicNack { delivery_tag: *confirmed, multiple: false, requeue: false };
        self.client.output.send(self.channel, nack);
        if exception.code == Code::ConnectionForced {
            // The cluster is no longer the primary, so each further message would fail, too.
            return Err(exception);
        }
        if !is_expected {
            // `basic.nack` has no place for the reason.
            self.client.report(&exception);
        }
        Ok(())
    }
}
