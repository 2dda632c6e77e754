//! Publishes AMQP messages through exchanges, one by one or in a transaction.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Exchange;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{AckRequest, ErrorReason, LogRecord, ProduceRequest, WriteRequest};

use super::authorized::need;
use super::{Caller, Gate, HeldReceipt, WriteTurn, to};
use crate::counters::add;
use crate::exchange::message::{Message, comparable};
use crate::exchange::publish::{self, Address};
use crate::exchange::publisher::{BATCH_BYTES_MAX, Storing, Target, encode};
use crate::names::stored_name;
use crate::peer::{Backoff, RequestContext};
use crate::progress::room;
use crate::transaction::write::write;
use crate::{Context, Error};

/// An address to which a client may publish, with the metadata by which to route.
pub struct Entrance<'a> {
    caller: &'a Caller,
    address: &'a Address<'a>,
    state: Arc<State>,
    /// The exchange or the queues whose permissions were checked.
    checked: Vec<String>,
}

/// The partitions that receive equal copies of a message.
#[derive(Debug)]
pub struct Destinations {
    targets: Vec<Target>,
    checked: Vec<String>,
    /// True if the message has passed a delayed exchange on its way to these queues.
    pub is_delayed: bool,
    /// True if these queues would route the message by its `BCC` keys if it became a dead letter.
    /// No other queue stores the keys, because the readers of a topic see all headers.
    pub needs_bcc: bool,
}

/// The destinations of the messages in an open transaction.
#[derive(Debug, Default)]
pub struct Outbox {
    checked: BTreeSet<String>,
    /// For each partition, the positions of its messages in the transaction.
    copies: BTreeMap<Target, Vec<usize>>,
    messages: usize,
}

impl Caller {
    /// Checks that the client may publish to an address. The caller must have brought the metadata
    /// up to date since the message arrived: see [`Gate::catch_up`].
    pub async fn authorize_publish<'a>(
        &'a self,
        address: &'a Address<'a>,
    ) -> Result<Entrance<'a>, Error> {
        // The default exchange leads to every queue, so the permissions for the queues count.
        let names = if address.exchange.is_empty() { address.keys } else { &[address.exchange] };
        let mut checked = Vec::with_capacity(names.len());
        for name in names.iter().filter(|name| !name.is_empty()) {
            let stored = stored_name(address.virtual_host, name);
            self.check(&need::<to::Write>(&stored)).await?;
            checked.push(stored.into_owned());
        }
        Ok(Entrance { caller: self, address, state: self.context().node().state(), checked })
    }
}

impl Entrance<'_> {
    /// Returns the exchange of the address, or `None` if it does not exist.
    pub fn exchange(&self) -> Option<Cow<'_, Exchange>> {
        self.state.exchanges().get(&stored_name(self.address.virtual_host, self.address.exchange))
    }

    /// Finds the partitions for a message. Returns nothing if no queue receives it.
    pub fn route(self, message: &Message, has_bcc: bool) -> Result<Vec<Destinations>, Error> {
        let Self { caller, address, state, mut checked } = self;
        let header = |name: &str| message.header(name).map(comparable);
        let routed = publish::route(&state, address, &header);
        // DURABILITY: a standby routes nothing, and an unroutable message is confirmed.
        caller.context().check_primary(&state)?;
        if routed.queues.is_empty() {
            publish::check_unprefixed(&state, address)?;
            add(&caller.context().counters().unroutable, 1);
            return Ok(Vec::new());
        }
        let priority = message.properties.priority.unwrap_or(0);
        let mut all: Vec<Destinations> = Vec::new();
        for queue in routed.queues {
            let target = publish::target(&state, queue, &message.routing_key, priority)?;
            let is_delayed = routed.delayed.contains(&queue.id);
            let route = queue.settings().dead_letter_route.as_ref();
            let needs_bcc = has_bcc && route.is_some_and(|route| route.routing_key.is_none());
            match all.iter_mut().find(|it| it.is_delayed == is_delayed && it.needs_bcc == needs_bcc)
            {
                Some(equal) => equal.targets.push(target),
                None => {
                    // A transaction collects the names of all destinations, so the first has them.
                    let checked = std::mem::take(&mut checked);
                    all.push(Destinations {
                        targets: vec![target],
                        checked,
                        is_delayed,
                        needs_bcc,
                    });
                }
            }
        }
        Ok(all)
    }
}

impl Destinations {
    /// Returns the size of all copies of a record, in bytes.
    pub fn bytes_of(&self, record: &LogRecord) -> usize {
        record.encoded_len() * self.targets.len()
    }
}

impl Gate {
    /// Begins to store the copies of a record, after those of the earlier calls.
    /// `awaited_since` is the arrival of a message that the client wants confirmed.
    pub fn publish(
        &self,
        _: WriteTurn,
        record: LogRecord,
        to: &Destinations,
        awaited_since: Option<tokio::time::Instant>,
    ) -> Storing {
        self.0.publisher.send(self.context(), record, &to.targets, awaited_since)
    }

    /// Fails if the node was frozen since it read a write, which its client may have abandoned.
    pub fn check_was_awake(&self, read_at: tokio::time::Instant) -> Result<(), Error> {
        self.context().check_was_awake(read_at)
    }
}

impl Outbox {
    /// Adds the destinations of the next message. Returns the memory for new names, in bytes.
    pub fn add(&mut self, _: WriteTurn, destinations: Destinations) -> usize {
        for target in destinations.targets {
            self.copies.entry(target).or_default().push(self.messages);
        }
        self.messages += 1;
        let mut added_bytes = 0;
        for name in destinations.checked {
            let bytes = size_of::<String>() + name.len();
            if self.checked.insert(name) {
                added_bytes += bytes;
            }
        }
        added_bytes
    }

    /// Atomically stores `records`, one for each call of [`Self::add`], and acknowledges `acks`.
    /// Repeats an attempt that had no effect. `call` returns the context of each attempt, and the
    /// first deadline ends the repetitions.
    ///
    /// # Errors
    /// Nothing is stored, or the outcome is unknown.
    pub async fn commit(
        &self,
        caller: &Caller,
        records: &[LogRecord],
        acks: &[HeldReceipt],
        call: fn() -> RequestContext,
    ) -> Result<(), Error> {
        // A transaction can stay open for any time, so the client can have lost a permission.
        for name in &self.checked {
            caller.check(&need::<to::Write>(name)).await?;
        }
        let context = caller.context();
        self.write(context, records, acks, call).await?;
        let copies: usize = self.copies.values().map(Vec::len).sum();
        add(&context.counters().copies_stored, copies as u64);
        Ok(())
    }

    /// Makes Write calls until one has committed, or may have.
    async fn write(
        &self,
        context: &Context,
        records: &[LogRecord],
        acks: &[HeldReceipt],
        call: fn() -> RequestContext,
    ) -> Result<(), Error> {
        let deadline = call().deadline;
        let mut pauses = Backoff::default();
        loop {
            let request = self.request(context, records, acks, call).await?;
            if request.records.is_empty() && request.acks.is_empty() {
                return Ok(());
            }
            let Err(error) = write(context, request, String::new(), call()).await else {
                return Ok(());
            };
            // A transaction is aborted if one of its leaders fails. And the next request leaves out
            // a queue that was deleted meanwhile.
            let may_succeed = error.effect() == Effect::NotApplied
                || matches!(
                    error.reason(),
                    Some(
                        ErrorReason::TransactionAborted
                            | ErrorReason::UnknownTopic
                            | ErrorReason::UnknownTopicId
                    )
                );
            if !may_succeed || !pauses.wait(deadline).await {
                return Err(error);
            }
        }
    }

    async fn request(
        &self,
        context: &Context,
        records: &[LogRecord],
        acks: &[HeldReceipt],
        call: fn() -> RequestContext,
    ) -> Result<WriteRequest, Error> {
        let state = context.node().state();
        let mut request = WriteRequest::default();
        for (&Target { topic, partition }, indexes) in &self.copies {
            // A message for a deleted queue counts as stored, as it does without a transaction.
            let Some(topic) = state.topic(topic) else { continue };
            if room::measure(context, topic.id, partition, call()).await? < indexes.len() as u64 {
                return Err(Error::QueueTooLong);
            }
            let mut records = indexes.iter().map(|n| &records[*n]).peekable();
            while let Some(first) = records.next() {
                let mut bytes = first.encoded_len();
                let mut batch = vec![first];
                while let Some(next) =
                    records.next_if(|next| bytes + next.encoded_len() < BATCH_BYTES_MAX)
                {
                    bytes += next.encoded_len();
                    batch.push(next);
                }
                request.records.push(ProduceRequest {
                    topic: topic.name.clone(),
                    topic_id: topic.root.uuid().to_string(),
                    partition: Some(partition),
                    batch: encode(batch.into_iter(), bytes),
                    ..ProduceRequest::default()
                });
            }
        }
        let in_existing = acks.iter().filter(|ack| state.groups().get(ack.queue).is_some());
        let receipts: Vec<_> = in_existing.map(|ack| ack.text.clone()).collect();
        if !receipts.is_empty() {
            request.acks.push(AckRequest { receipts });
        }
        Ok(request)
    }
}
