//! The consumer reads partitions of one topic and reconnects after a lost connection.
//!
//! * The server sends the next offset of each partition. After a lost connection the new
//!   subscription starts at the latest one. Records below it are dropped, so that none is returned
//!   twice.
//! * If records were removed before they were read, the consumer returns an [`Event::Gap`].
//! * The server sends no more bytes than it has credit for. The consumer returns the credit of a
//!   message after the application has taken all its records. So the server sends records only as
//!   fast as the application takes them.

mod replay;
mod subscription;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::consume_response::Message;
use quipu_protocol::proto::v1::offset_spec::Spec;
use quipu_protocol::proto::v1::{
    self as api, Assignment, ConsumeAssign, ConsumeData, ErrorReason, LogBoundary, PartitionStart,
};
use tokio::task::JoinSet;
use tonic::Code;

pub use self::replay::Replay;
use self::subscription::Subscription;
use super::call::Target;
use super::decode::{Decoder, accepted_codecs};
use super::retry::Failures;
use super::{Client, Error, ErrorDetail, Gap, Record};
use crate::Position;

/// The maximum number of partitions of a subscription: all that a topic can have.
const PARTITIONS_MAX: usize = 10_000;
const CREDIT_BYTES_MIN: u32 = 64 << 10;
const CREDIT_BYTES_MAX: u32 = 64 << 20;

/// A start offset in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetSpec {
    /// The first record that can be read.
    Earliest,
    /// The end of the partition: only records that are appended later.
    Latest,
    /// The record with this offset.
    Offset(u64),
    /// The first record appended at this time or later, in milliseconds since the Unix epoch. The
    /// server rejects a time in the future. If the event times of the records are far from their
    /// append times, a reader logs a warning, and a call about a group fails.
    TimeMs(i64),
    /// Like `TimeMs`, for an application that means the append time in any case.
    AppendTimeMs(i64),
    /// The first record whose event time, or else append time, is this time or later.
    EventTimeMs(i64),
    /// Like `TimeMs`, but accepts a time in the future. It skips all existing records.
    FutureTimeMs(i64),
    /// Like `EventTimeMs`, but accepts a time in the future.
    FutureEventTimeMs(i64),
}

/// The configuration of a [`Consumer`].
#[derive(Debug, Clone)]
pub struct ConsumerConfig {
    /// The topic.
    pub topic: String,
    /// The partitions with their start offsets. Empty means all partitions of the topic, including
    /// those added later.
    pub partitions: Vec<(u32, OffsetSpec)>,
    /// The start offset if `partitions` is empty.
    pub start: OffsetSpec,
    /// Continues an earlier read: see [`Consumer::position`]. Partitions that the position lacks
    /// begin at their start offsets above. Instead of a gap in the history that the application has
    /// seen, the consumer then returns [`Error::StalePosition`]. Default: none.
    pub position: Option<Position>,
    /// Read only the records with this key. Default: none.
    pub key: Option<Bytes>,
    /// A [`Replay`] with a key reads only the partitions in which the key's hash places it. That is
    /// faster, but misses records whose producers have chosen the partition. Default: false.
    pub in_key_partition: bool,
    /// The number of bytes that the server may send ahead, 64 KiB to 64 MiB. Default: 8 MiB.
    pub credit_bytes: u32,
}

impl ConsumerConfig {
    /// Returns the configuration for all partitions of a topic with the same start.
    pub fn new(topic: impl Into<String>, start: OffsetSpec) -> Self {
        Self {
            topic: topic.into(),
            partitions: Vec::new(),
            start,
            position: None,
            key: None,
            in_key_partition: false,
            credit_bytes: 8 << 20,
        }
    }

    /// Returns the configuration that continues at a position in all partitions of a topic.
    pub fn at_position(topic: impl Into<String>, position: Position) -> Self {
        Self { position: Some(position), ..Self::new(topic, OffsetSpec::Earliest) }
    }
}

/// An event of a [`Consumer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A record.
    Record(Record),
    /// Records were removed by retention or a deletion before the consumer read them.
    Gap(Gap),
}

/// The events of one message, after which a projection can commit.
#[derive(Debug, Clone, PartialEq)]
pub struct Batch {
    /// Records and gaps of one partition. Empty if the batch only says that the reader has caught
    /// up.
    pub events: Vec<Event>,
    /// The position after these events.
    pub position: Position,
    /// True if the reader knows of no further record in any partition.
    pub is_caught_up: bool,
}

/// The offsets of a partition in the latest message of the server.
#[derive(Debug, Clone, Copy, Default)]
struct Offsets {
    next_offset: u64,
    high_watermark: u64,
    log_start_offset: u64,
    end_offset: Option<u64>,
}

/// A reader of one topic. It connects on first use.
///
/// * `positions` is empty until the first subscription has started. Then it has all partitions.
/// * `message_bytes` is the credit that the message with the current `events` has used.
#[derive(Debug)]
pub struct Consumer {
    client: Client,
    config: ConsumerConfig,
    topic: Arc<str>,
    topic_id: String,
    /// True for a [`Replay`].
    has_end: bool,
    positions: BTreeMap<u32, Offsets>,
    has_read_lost_records: bool,
    /// [`Batch::is_caught_up`] of the last batch.
    was_caught_up: bool,
    warning: Option<String>,
    reading_since_ms: u64,
    subscription: Option<Subscription>,
    /// The task that opens the next subscription, if any. It outlives a cancelled call, because an
    /// application that polls with a short timeout would otherwise never finish connecting.
    opening: JoinSet<Result<Subscription, ErrorDetail>>,
    events: VecDeque<Event>,
    message_bytes: u32,
    decoder: Decoder,
    failures: Failures,
}

impl Client {
    /// Creates a consumer.
    pub fn consumer(&self, config: ConsumerConfig) -> Consumer {
        let credit_bytes = config.credit_bytes.clamp(CREDIT_BYTES_MIN, CREDIT_BYTES_MAX);
        Consumer {
            client: self.clone(),
            topic: config.topic.as_str().into(),
            config: ConsumerConfig { credit_bytes, ..config },
            topic_id: String::new(),
            has_end: false,
            positions: BTreeMap::new(),
            has_read_lost_records: false,
            was_caught_up: false,
            warning: None,
            reading_since_ms: 0,
            subscription: None,
            opening: JoinSet::new(),
            events: VecDeque::new(),
            message_bytes: 0,
            decoder: Decoder::default(),
            failures: Failures::default(),
        }
    }
}

impl Consumer {
    /// Waits until the subscription has started. Returns the next offset of each partition.
    ///
    /// # Errors
    /// Like [`Consumer::next`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn start(&mut self) -> Result<impl Iterator<Item = (u32, u64)>, Error> {
        while self.positions.is_empty() {
            self.advance().await?;
        }
        Ok(self.positions.iter().map(|(partition, position)| (*partition, position.next_offset)))
    }

    /// Waits for the next record or gap.
    ///
    /// After a lost connection, the consumer reconnects until the client's timeout expires.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no attempt succeeds within this time, [`Error::NotFound`],
    /// [`Error::OffsetOutOfRange`], [`Error::CorruptBatch`], [`Error::DataLoss`] and other errors
    /// of the server. The consumer keeps its offsets, and the next call retries.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, no record is lost or returned twice.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            if self.has_received_all() {
                return std::future::pending().await;
            }
            self.advance().await?;
        }
    }

    /// Waits for the next records and gaps, or until the consumer has caught up.
    ///
    /// # Errors
    /// Like [`Consumer::next`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next_batch(&mut self) -> Result<Batch, Error> {
        loop {
            let is_at_end =
                |at: &Offsets| at.next_offset >= at.end_offset.unwrap_or(at.high_watermark);
            let is_caught_up = !self.positions.is_empty() && self.positions.values().all(is_at_end);
            if !self.events.is_empty() || (is_caught_up && !self.was_caught_up) {
                self.was_caught_up = is_caught_up;
                let events = self.events.drain(..).collect();
                return Ok(Batch { events, position: self.position(), is_caught_up });
            }
            if self.has_received_all() {
                return std::future::pending().await;
            }
            self.advance().await?;
        }
    }

    /// Returns the server's warning about the start, which is also logged: see
    /// [`OffsetSpec::TimeMs`].
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Returns the records and gaps as a stream. After an error, the stream continues with the next
    /// attempt.
    pub fn into_stream(self) -> impl Stream<Item = Result<Event, Error>> {
        stream::unfold(self, async |mut consumer| Some((consumer.next().await, consumer)))
    }

    /// Returns the next record or gap that has already arrived.
    pub fn try_next(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns the offset after the last received record of a partition. A new consumer can
    /// continue there after [`Consumer::try_next`] has returned all received records. `None` before
    /// the subscription has started.
    pub fn next_offset(&self, partition: u32) -> Option<u64> {
        self.positions.get(&partition).map(|position| position.next_offset)
    }

    /// Returns the position after the returned records, for [`ConsumerConfig::position`] and
    /// [`Condition::UnchangedSince`](crate::Condition). To store it, use `to_string` and `parse`,
    /// or serde.
    pub fn position(&self) -> Position {
        let start = self.config.position.clone().unwrap_or_default();
        if self.positions.is_empty() {
            return start;
        }
        let received = self.positions.iter().map(|(partition, at)| (*partition, at.next_offset));
        // The waiting events belong to one partition.
        let waiting = self.events.front().map(|event| match event {
            Event::Record(record) => (record.partition, record.offset),
            Event::Gap(gap) => (gap.partition, gap.from_offset),
        });
        Position {
            offsets: start.offsets.into_iter().chain(received).chain(waiting).collect(),
            includes_lost_records: self.has_read_lost_records,
            reading_since_ms: self.reading_since_ms,
            topic_id: self.topic_id.clone(),
            key: self.config.key.clone(),
        }
    }

    /// Returns the latest known high watermark of a partition: the first offset that is not
    /// committed.
    pub fn high_watermark(&self, partition: u32) -> Option<u64> {
        self.positions.get(&partition).map(|position| position.high_watermark)
    }

    fn has_received_all(&self) -> bool {
        let is_at_end = |at: &Offsets| at.end_offset.is_some_and(|end| at.next_offset >= end);
        !self.positions.is_empty() && self.positions.values().all(is_at_end)
    }

    /// Receives and handles one message, or recovers from a lost connection.
    async fn advance(&mut self) -> Result<(), Error> {
        if let Some(subscription) = &mut self.subscription {
            subscription.give_back(std::mem::take(&mut self.message_bytes));
        }
        match self.on_message().await {
            Ok(message) => {
                if self.failures.clear() {
                    self.client.note_recovery();
                }
                self.client.refresh();
                self.take(message)
            }
            Err(failure) => self.recover(failure),
        }
    }

    async fn on_message(&mut self) -> Result<Message, ErrorDetail> {
        if self.subscription.is_none() {
            if self.opening.is_empty() {
                self.opening.spawn(subscribe(self.client.clone(), self.assign()));
            }
            let opened = self.opening.join_next().await.expect("a task was just started");
            self.subscription =
                Some(opened.map_err(|_| ErrorDetail::cut("the runtime has stopped"))??);
        }
        let subscription = self.subscription.as_mut().expect("it was just opened");
        subscription.on_message().await
    }

    fn take(&mut self, message: Message) -> Result<(), Error> {
        match message {
            Message::Assigned(assigned) => {
                if !assigned.warning.is_empty() {
                    tracing::warn!("{}", assigned.warning);
                    self.warning = Some(assigned.warning);
                }
                self.on_assigned(assigned.assignments)
            }
            Message::Data(data) => self.on_data(&data),
            Message::Gap(gap) => {
                let partition = gap.assignment_id as u32;
                let position = self.position_mut(partition);
                position.next_offset = gap.to_offset;
                self.has_read_lost_records |= gap.follows_lost_records;
                self.events.push_back(Event::Gap(Gap::new(self.topic.clone(), partition, &gap)));
                Ok(())
            }
            Message::Heartbeat(heartbeat) => {
                // Without a group, the id of an assignment is the index of its partition.
                for position in heartbeat.positions {
                    let current = self.position_mut(position.assignment_id as u32);
                    current.high_watermark = position.high_watermark;
                    current.log_start_offset = position.log_start_offset;
                    current.next_offset = current.next_offset.max(position.next_offset);
                }
                Ok(())
            }
            Message::Joined(_) | Message::Revoke(_) | Message::Lost(_) | Message::Committed(_) => {
                self.subscription = None;
                Err(ErrorDetail::cut(
                    "the server sent a message for group members to a consumer without a group",
                )
                .into())
            }
        }
    }

    fn on_assigned(&mut self, assignments: Vec<Assignment>) -> Result<(), Error> {
        if assignments.len() > PARTITIONS_MAX {
            self.subscription = None;
            let message = format!(
                "a consumer reads at most {PARTITIONS_MAX} partitions: select some of them"
            );
            let reason = ErrorReason::InvalidField;
            return Err(ErrorDetail::local(Code::InvalidArgument, reason, message).into());
        }
        let position = |assignment: &Assignment| Offsets {
            next_offset: assignment.next_offset,
            high_watermark: assignment.high_watermark,
            log_start_offset: assignment.log_start_offset,
            end_offset: assignment.end_offset,
        };
        self.positions.extend(assignments.iter().map(|a| (a.partition, position(a))));
        if let Some(first) = assignments.into_iter().next() {
            self.topic_id = first.topic_id;
            self.reading_since_ms = first.reading_since_ms;
        }
        Ok(())
    }

    fn on_data(&mut self, data: &ConsumeData) -> Result<(), Error> {
        let partition = data.partition;
        let from = self.position_mut(partition).next_offset;
        let events = &mut self.events;
        let take = |record| events.push_back(Event::Record(record));
        let decoded = self.decoder.decode((&self.topic, partition), &data.batches, from, take);
        if let Err(error) = decoded {
            self.events.clear();
            self.subscription = None;
            return Err(error);
        }
        let position = self.position_mut(partition);
        position.next_offset = data.next_offset.max(from);
        position.high_watermark = data.high_watermark;
        self.message_bytes = data.credit_used_bytes;
        Ok(())
    }

    fn position_mut(&mut self, partition: u32) -> &mut Offsets {
        self.positions.entry(partition).or_default()
    }

    /// Returns the first request of a subscription: the configured start offsets, or the current
    /// offsets after a reconnect.
    fn assign(&self) -> ConsumeAssign {
        let has_started = !self.positions.is_empty();
        let mut start = self.config.start;
        let mut partitions = Vec::new();
        if !has_started {
            for &(partition, start) in &self.config.partitions {
                partitions.push(PartitionStart { partition, start: Some(start.into()), end: None });
            }
        } else if self.has_end || !self.config.partitions.is_empty() {
            for (&partition, at) in &self.positions {
                let end = at.end_offset.map(|end| OffsetSpec::Offset(end).into());
                partitions.push(PartitionStart { partition, start: None, end });
            }
        } else {
            // This applies to partitions that were added while the consumer was disconnected.
            start = OffsetSpec::Earliest;
        }
        let is_exact = self.config.position.is_some();
        ConsumeAssign {
            topic: self.config.topic.clone(),
            topic_id: self.topic_id.clone(),
            partitions,
            start: Some(start.into()),
            credit_bytes: self.config.credit_bytes,
            end: self.has_end.then(|| OffsetSpec::Latest.into()),
            key: self.config.key.clone(),
            in_key_partition: self.config.in_key_partition,
            decompress: self.config.key.is_some(),
            stored_batches: true,
            accepted_codecs: accepted_codecs(),
            position: (has_started || is_exact).then(|| self.position()),
            allow_gaps: !is_exact,
        }
    }

    /// Schedules a new subscription after a backoff, or returns the failure if it is permanent.
    fn recover(&mut self, failure: ErrorDetail) -> Result<(), Error> {
        self.subscription = None;
        self.message_bytes = 0;
        let failing_for = self.failures.add(Instant::now());
        if failure.effect() == Effect::Final || failing_for >= self.client.config().timeout {
            self.failures.clear();
            return Err(Error::of_read(failure));
        }
        let pause = self.failures.next_pause(&failure, false);
        let client = self.client.clone();
        let assign = self.assign();
        self.opening.spawn(async move {
            client.wait_to_retry(&failure, pause).await;
            subscribe(client, assign).await
        });
        Ok(())
    }
}

impl From<OffsetSpec> for api::OffsetSpec {
    fn from(start: OffsetSpec) -> Self {
        let spec = match start {
            OffsetSpec::Earliest => Spec::Boundary(LogBoundary::Earliest.into()),
            OffsetSpec::Latest => Spec::Boundary(LogBoundary::Latest.into()),
            OffsetSpec::Offset(offset) => Spec::Offset(offset),
            OffsetSpec::TimeMs(time_ms) | OffsetSpec::FutureTimeMs(time_ms) => {
                Spec::TimeMs(time_ms)
            }
            OffsetSpec::AppendTimeMs(time_ms) => Spec::AppendTimeMs(time_ms),
            OffsetSpec::EventTimeMs(time_ms) | OffsetSpec::FutureEventTimeMs(time_ms) => {
                Spec::EventTimeMs(time_ms)
            }
        };
        let allow_future_time =
            matches!(start, OffsetSpec::FutureTimeMs(_) | OffsetSpec::FutureEventTimeMs(_));
        Self { spec: Some(spec), allow_future_time }
    }
}

/// Opens a subscription on any reachable node.
async fn subscribe(client: Client, assign: ConsumeAssign) -> Result<Subscription, ErrorDetail> {
    let nodes = client.nodes();
    let route = nodes.reachable(nodes.any()).await;
    let subscription = Subscription::open(&route, assign).await.map_err(|failure| {
        let failure = route.explain(failure);
        client.note_failure(Target::Any, &route, &failure);
        failure
    })?;
    nodes.on_response(&route.address);
    Ok(subscription)
}
