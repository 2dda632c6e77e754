//! The producer sends records in batches, several at a time, and stores each record once.
//!
//! * [`accumulator`]: a record is copied into the open batch of its partition. The lock of this
//!   batch is the only exclusive lock that a record needs.
//! * [`partitions`]: the accumulators of all partitions, also of those that are added later.
//! * [`sender`]: one task per partition sends the batches to the partition's leader.
//! * [`stream`]: all sender tasks for the same node share one stream.
//! * [`window`]: limits the unanswered bytes of a stream to what the network carries in a second.
//! * [`in_flight`]: the state of the batches without an outcome.
//!
//! Memory is bounded. A record reserves buffer space before it is copied, and releases it when its
//! batch has an outcome.

mod accumulator;
mod in_flight;
mod partitioner;
mod partitions;
mod sender;
mod stream;
mod tally;
mod window;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quipu_protocol::batch::{BatchBuilder, Codec, Record};
use quipu_protocol::proto::v1::ErrorReason;
use quipu_protocol::types::TRACEPARENT;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use self::partitions::{Partition, Partitions};
use self::sender::PartitionSender;
use self::stream::NodeStreams;
use self::tally::Tally;
use super::{Acks, Client, Error, ErrorDetail};

/// The maximum number of in-flight batches per partition. A server remembers this many batches of a
/// producer to detect duplicates. With more in flight, it could reject a retried batch as out of
/// order, even though it was stored.
pub const BATCHES_IN_FLIGHT_MAX: usize = 8;
/// The maximum size of a batch in the default configuration of a topic.
pub(super) const BATCH_BYTES_MAX: usize = 3_670_016;
/// Buffer space for a record of the maximum size and one batch before it.
const BUFFER_BYTES_MIN: usize = 8 << 20;
/// The memory that a record uses in addition to its encoded bytes.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// The outcome of sending a record.
type Outcome = Result<RecordMetadata, Error>;

/// The configuration of a [`Producer`].
#[derive(Debug, Clone)]
pub struct ProducerConfig {
    /// The topic.
    pub topic: String,
    /// The condition under which a record counts as stored. Default: a quorum has stored it.
    pub acks: Acks,
    /// The compression of batches. Default: none.
    pub codec: Codec,
    /// The maximum size of a batch in bytes, at most 3.5 MiB. Default: 256 KiB.
    pub batch_bytes: usize,
    /// The time that a batch waits for more records. Default: 2 ms.
    pub linger: Duration,
    /// The maximum number of in-flight batches per partition, 1 to [`BATCHES_IN_FLIGHT_MAX`].
    /// Default: 8.
    pub batches_in_flight: usize,
    /// The buffer space in bytes for pending records, at least 8 MiB. Default: 32 MiB.
    pub buffer_bytes: usize,
    /// The timeout for sending a record, including retries. It restarts whenever a quota or a slow
    /// network delays the producer. Default: 60 s.
    pub delivery_timeout: Duration,
    /// Whether batches carry sequence numbers, so that each is stored once even if it is retried.
    /// Without them, only one batch per partition is in flight at a time. Default: true.
    pub is_idempotent: bool,
}

impl ProducerConfig {
    /// The default configuration for a topic.
    pub fn new(topic: impl Into<String>) -> Self {
        Self {
            topic: topic.into(),
            acks: Acks::Quorum,
            codec: Codec::None,
            batch_bytes: 256 << 10,
            linger: Duration::from_millis(2),
            batches_in_flight: 8,
            buffer_bytes: 32 << 20,
            delivery_timeout: Duration::from_secs(60),
            is_idempotent: true,
        }
    }

    fn bounded(self) -> Self {
        Self {
            batch_bytes: self.batch_bytes.clamp(1, BATCH_BYTES_MAX),
            batches_in_flight: self.batches_in_flight.clamp(1, BATCHES_IN_FLIGHT_MAX),
            buffer_bytes: self.buffer_bytes.clamp(BUFFER_BYTES_MIN, u32::MAX as usize),
            ..self
        }
    }
}

/// The position of a stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordMetadata {
    /// The partition.
    pub partition: u32,
    /// The offset in the partition.
    pub offset: u64,
    /// The time when the client received the response.
    pub received: Instant,
}

/// A future that resolves to the outcome of a record.
///
/// If it is dropped, the record is sent anyway.
#[derive(Debug)]
pub struct DeliveryFuture {
    outcome: oneshot::Receiver<Outcome>,
}

impl DeliveryFuture {
    /// Returns the outcome if there is one. The outcome is returned only once, by this method or by
    /// `await`.
    pub fn try_outcome(&mut self) -> Option<Result<RecordMetadata, Error>> {
        match self.outcome.try_recv() {
            Ok(outcome) => Some(outcome),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Closed) => Some(Err(gone())),
        }
    }
}

impl Future for DeliveryFuture {
    type Output = Result<RecordMetadata, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.outcome)
            .poll(context)
            .map(|outcome| outcome.unwrap_or_else(|_| Err(gone())))
    }
}

fn gone() -> Error {
    ErrorDetail::cut("the producer stopped before the record had an outcome").into()
}

/// A producer for one topic.
///
/// The records of a partition are stored in the order in which they were sent, each of them once.
/// Clones share the same batches. After the last clone is dropped, the remaining records are still
/// sent. Use [`Producer::close`] to wait for them.
#[derive(Debug, Clone)]
pub struct Producer {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    client: Client,
    config: Arc<ProducerConfig>,
    partitions: Arc<Partitions>,
    streams: Arc<NodeStreams>,
    /// Free buffer space for records, in bytes.
    buffer: Arc<Semaphore>,
    /// The producer id for all partitions. It is requested with the first batch.
    producer_id: Arc<OnceCell<u64>>,
    tally: Arc<Tally>,
    /// Ends the sender tasks after the deadline of `close`.
    abandon: CancellationToken,
}

impl Client {
    /// Creates a producer for a topic. It discovers added partitions after about ten seconds.
    ///
    /// # Errors
    /// [`Error::NotFound`], or [`Error::Unavailable`] if the cluster does not answer.
    pub async fn producer(&self, config: ProducerConfig) -> Result<Producer, Error> {
        let config = Arc::new(config.bounded());
        let topology = self.fetch_topology(&config.topic, None).await?;
        Ok(Producer {
            inner: Arc::new(Inner {
                client: self.clone(),
                partitions: Partitions::start(self.clone(), config.clone(), topology),
                streams: Arc::default(),
                buffer: Arc::new(Semaphore::new(config.buffer_bytes)),
                producer_id: Arc::default(),
                tally: Arc::default(),
                abandon: CancellationToken::new(),
                config,
            }),
        })
    }
}

impl Producer {
    /// Returns the number of partitions that the producer uses.
    pub fn partitions(&self) -> u32 {
        self.inner.partitions.partitioner.partitions()
    }

    /// Sends a record to the partition of its key, or to any partition if it has no key.
    ///
    /// Waits for buffer space, and returns after the record was added to a batch. Its order among
    /// the records of the partition is then fixed. The [`DeliveryFuture`] resolves when it is
    /// stored.
    ///
    /// # Errors
    /// [`Error::Record`] if the record exceeds a limit, [`Error::Closed`] if the producer is
    /// closed. The record is then not sent.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, the record is not sent.
    pub async fn send(&self, record: &Record<'_>) -> Result<DeliveryFuture, Error> {
        let partition = self.inner.partitions.partitioner.partition_of(record.key);
        self.send_to(partition, record).await
    }

    /// Sends a record to a partition. See [`Producer::send`].
    ///
    /// # Errors
    /// Like [`Producer::send`], and [`Error::NotFound`] if the topic has no such partition.
    ///
    /// # Cancel safety
    /// Like [`Producer::send`].
    pub async fn send_to(
        &self,
        partition: u32,
        record: &Record<'_>,
    ) -> Result<DeliveryFuture, Error> {
        let Some(trace) = self.inner.client.config().trace else {
            return self.take(partition, record).await;
        };
        if record.headers.iter().any(|(name, _)| *name == TRACEPARENT) {
            // The application has given the record its own trace context.
            return self.take(partition, record).await;
        }
        let trace = trace.to_string();
        let headers = [record.headers, &[(TRACEPARENT, Some(trace.as_bytes()))]].concat();
        self.take(partition, &Record { headers: &headers, ..*record }).await
    }

    async fn take(&self, partition: u32, record: &Record<'_>) -> Result<DeliveryFuture, Error> {
        let inner = &*self.inner;
        let partition =
            inner.partitions.get(partition).ok_or_else(|| inner.unknown_partition(partition))?;
        let reserved_bytes = BatchBuilder::growth_bytes(record) + RECORD_OVERHEAD_BYTES;
        // `append` rejects a record that is larger than the buffer, because it exceeds the record
        // limit.
        let reserved_bytes = reserved_bytes.min(inner.config.buffer_bytes);
        let permits = u32::try_from(reserved_bytes).expect("the buffer is smaller than 4 GiB");
        let permit = inner.buffer.acquire_many(permits).await.map_err(|_| Error::Closed)?;
        let (waiter, outcome) = oneshot::channel();
        partition.accumulator.append(record, reserved_bytes, waiter)?;
        permit.forget();
        inner.tally.on_accepted();
        inner.start_sender(&partition);
        Ok(DeliveryFuture { outcome })
    }

    /// Sends all open batches without lingering, and waits until their records have an outcome, for
    /// at most `timeout`. With [`Duration::MAX`], only the delivery timeout limits the wait.
    ///
    /// # Errors
    /// [`Error::Undelivered`] if records have failed since the last flush of any clone, or if the
    /// time is over. The producer continues to send the pending records.
    ///
    /// # Cancel safety
    /// If this method is cancelled, the records are sent anyway.
    pub async fn flush(&self, timeout: Duration) -> Result<(), Error> {
        let accumulators = self.inner.partitions.accumulators();
        let closed: Vec<_> = accumulators.iter().map(|one| one.close_batch()).collect();
        let finishing = async {
            for (accumulator, batches) in accumulators.iter().zip(closed) {
                accumulator.wait_done(batches).await;
            }
        };
        let is_late = tokio::select! {
            biased;
            () = finishing => false,
            () = self.inner.abandon.cancelled() => true,
            () = tokio::time::sleep(timeout) => true,
        };
        self.inner.tally.report(is_late)
    }

    /// Closes the producer with all its clones, and then flushes it. Further calls of
    /// [`Producer::send`] fail.
    ///
    /// # Errors
    /// Like [`Producer::flush`], but the producer gives up the pending records. Their deliveries
    /// fail with [`Error::OutcomeUnknown`].
    ///
    /// # Cancel safety
    /// If this method is cancelled, the producer is closed and the records are sent anyway.
    pub async fn close(self, timeout: Duration) -> Result<(), Error> {
        self.inner.partitions.end();
        let flushed = self.flush(timeout).await;
        self.inner.abandon.cancel();
        flushed
    }
}

impl Inner {
    /// Starts the sender task of a partition, unless it is running.
    fn start_sender(&self, partition: &Partition) {
        if !partition.accumulator.claim_sender() {
            return;
        }
        let sender = PartitionSender::new(self, partition);
        tokio::spawn(sender.run(self.abandon.clone()));
    }

    fn unknown_partition(&self, partition: u32) -> Error {
        let topic = &self.config.topic;
        let last = self.partitions.partitioner.partitions() - 1;
        let message = format!("topic `{topic}` has no partition {partition}: use 0 to {last}");
        let reason = ErrorReason::UnknownPartition;
        ErrorDetail::local(tonic::Code::NotFound, reason, message).into()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.partitions.end();
    }
}
