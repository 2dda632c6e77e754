//! Stores the batch of a Produce request, and checks those of streams for
//! [`produce_stream`](super::produce_stream).
//!
//! A batch without a producer id is retried only if it was certainly not proposed. A batch with a
//! producer or message id can be retried until its deadline, because it is stored only once.
//!
//! # Invariants
//! * A forwarded Kafka batch keeps the retry rules of Kafka producers. Otherwise, the leader could
//!   mistake it for a retry, or reject a batch that it would accept directly.
//! * A forwarded request carries the topic id, so that its records cannot reach a recreated topic
//!   of the same name.

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;
use prost::Message as _;
use quipu_engine::cluster::command::TopicConfig;
use quipu_engine::partition::{
    Acks, Appended, CONTINUES, FIRST_MESSAGE_ID, MAY_REPEAT_CHANGED, PendingAppend, Rejection,
    RequestError, set_message_id,
};
use quipu_engine::storage::{self, Kind as EntryKind, TRANSACTIONAL};
use quipu_protocol::batch::{
    self, Scratch, Summary, Uncompressed, Verified, decompressed_bytes, plain_bytes, received_bytes,
};
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::proto::v1::{
    Acks as ApiAcks, KafkaBatch, Position, ProduceRequest, ProduceResponse, ProducerSequence,
};
use quipu_protocol::types::{Level, now_ms};
use tokio::time::Instant;

use super::append::{Forwarding, submit};
use super::by_key::produce_by_key;
use super::compression::Compression;
use super::event_times::EventTimes;
use super::retry;
use crate::context::lookup::PartitionRef;
use crate::counters::{Counters, add};
use crate::leaders::{Kind, send_to_leader};
use crate::limits::compute::Computation;
use crate::limits::{BATCH_BYTES, BATCH_BYTES_MAX, record_bytes_max};
use crate::peer::{CallSource, RequestContext};
use crate::progress::room;
use crate::{Context, Error, convert};

/// Maximum length of the id of a message.
const MESSAGE_ID_BYTES_MAX: usize = 1_024;

/// Time for which a refusal waits for the look-up of an earlier attempt.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves a Produce request without a condition.
pub async fn produce(
    context: &Context,
    request: ProduceRequest,
    call: RequestContext,
) -> Result<ProduceResponse, Error> {
    match request.partition {
        Some(_) => produce_to_partition(context, request, call).await,
        None => produce_by_key(context, request, call).await,
    }
}

/// Stores a batch in the partition that its request names: sends it to the leader until it is
/// stored, rejected, or out of time.
pub(super) async fn produce_to_partition(
    context: &Context,
    request: ProduceRequest,
    call: RequestContext,
) -> Result<ProduceResponse, Error> {
    let checked = check(context, request).await?;
    store(context, &checked, call).await
}

/// Sends a batch to the leader of its partition until it is stored, rejected, or out of time.
pub(crate) async fn store(
    context: &Context,
    checked: &ValidatedRequest,
    call: RequestContext,
) -> Result<ProduceResponse, Error> {
    let kind = if checked.is_idempotent() { Kind::Command } else { Kind::Once };
    let attempt = |hint| async move {
        let appending = submit(context, checked, Forwarding::Call(hint), call).await;
        appending.outcome(context, checked, call).await
    };
    send_to_leader(kind, call, attempt).await
}

/// Checks a request. Follows the newest metadata if necessary.
pub(super) async fn check(
    context: &Context,
    request: ProduceRequest,
) -> Result<ValidatedRequest, Error> {
    let partition = request.partition.ok_or_else(no_partition)?;
    let target = context.target(&request.topic, &request.topic_id, partition).await?;
    check_for(context, request, target).await
}

pub(crate) fn no_partition() -> Error {
    Error::field("partition", "given in each request of a stream")
}

/// Checks a request for a partition: at once, or on another thread if it has to compress or
/// decompress much.
pub(crate) fn check_for(
    context: &Context,
    mut request: ProduceRequest,
    target: PartitionRef,
) -> Computation<ValidatedRequest> {
    let Some(times) = EventTimes::of(context, target.topic()) else {
        return check_batch(context, request, target);
    };
    let context = context.clone();
    Either::Right(Box::pin(async move {
        match times.apply(&context, &mut request).await {
            // A look-up stores nothing, and its batch need not be acceptable.
            Err(refusal) if !request.is_lookup => {
                find_first_attempt(&context, request, target, refusal).await
            }
            _ => check_batch(&context, request, target).await,
        }
    }))
}

/// Like [`check_for`], without the topic's rule for event times.
fn check_batch(
    context: &Context,
    request: ProduceRequest,
    target: PartitionRef,
) -> Computation<ValidatedRequest> {
    if request.is_lookup {
        let context = context.clone();
        return Either::Right(Box::pin(async move { lookup(&context, request, target).await }));
    }
    let admission = match admit(context, &request, target) {
        Either::Left(admitted) => match admitted.into_inner() {
            Ok(admitted) if !room::is_limited_here(context, &target) => {
                let checked = ValidatedRequest::new(request, target, admitted, context.level());
                return Either::Left(ready(checked));
            }
            admitted => Either::Left(ready(admitted)),
        },
        pending @ Either::Right(_) => pending,
    };
    let context = context.clone();
    Either::Right(Box::pin(async move {
        let admitted = match admission.await {
            Ok(admitted) => admitted,
            Err(refusal) => return find_first_attempt(&context, request, target, refusal).await,
        };
        let checked = ValidatedRequest::new(request, target, admitted, context.level())?;
        if room::is_limited_here(&context, &target)
            && let Err(refusal) = room::check(&context, &target, &checked.batch).await
        {
            return find_first_attempt(&context, checked.request, target, refusal).await;
        }
        Ok(checked)
    }))
}

/// Fails with `refusal`, unless an earlier attempt has stored the batch. In that case, returns a
/// request that only repeats the result of that attempt.
///
/// DURABILITY: limits and settings can change between two attempts. A client that took the refusal
/// of a retry for the outcome would store its records a second time.
async fn find_first_attempt(
    context: &Context,
    request: ProduceRequest,
    target: PartitionRef,
    refusal: Error,
) -> Result<ValidatedRequest, Error> {
    // Transactions and Kafka's protocol have their own rules for retries.
    if !request.transaction.is_empty() || request.kafka() != KafkaBatch::Unspecified {
        return Err(refusal);
    }
    if request.producer.is_none() && request.message_id.is_empty() {
        return Err(refusal);
    }
    let Ok(lookup) = lookup(context, request, target).await else { return Err(refusal) };
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    let call = RequestContext { deadline: Instant::now() + LOOKUP_TIMEOUT, ..call };
    match Box::pin(store(context, &lookup, call)).await {
        Ok(_) => Ok(lookup),
        Err(error) if error.is_not_stored() => Err(refusal.not_stored()),
        Err(_) => Err(refusal),
    }
}

/// Creates a request that only looks for an earlier attempt, even if the topic refuses its batch.
async fn lookup(
    context: &Context,
    request: ProduceRequest,
    target: PartitionRef,
) -> Result<ValidatedRequest, Error> {
    let inspect = inspection(&request, batch::Limits::LARGEST, false);
    let admitted = context.compute(plain_bytes(&request.batch), inspect).await?;
    let request = ProduceRequest { is_lookup: true, ..request };
    ValidatedRequest::new(request, target, admitted, context.level())
}

/// A valid batch, in the form in which it is forwarded and stored.
pub(super) struct Admitted {
    pub batch: Bytes,
    pub summary: Summary,
    pub crc: u32,
    /// The checksum of the keys and values, if the request has a message id.
    pub content_crc: Option<u32>,
}

/// Checks that a topic accepts a batch, and compresses the batch if that is worthwhile.
fn admit(
    context: &Context,
    request: &ProduceRequest,
    target: PartitionRef,
) -> Computation<Admitted> {
    if !target.accepts_records {
        let context = context.clone();
        let topic = request.topic.clone();
        let refuse = async move { Err(context.confirmed_read_only_error(&topic).await) };
        return Either::Right(Box::pin(refuse));
    }
    if let Err(full) = context.clients().check_space(target.topic()) {
        return Either::Left(ready(Err(full)));
    }
    let validate = validation(request, target);
    if let Some(bytes) = decompressed_bytes(&request.batch).filter(|bytes| *bytes > 0) {
        return context.compute(bytes, validate);
    }
    let Some(compression) = Compression::of(context, &target, request.batch.len()) else {
        return context.compute(0, validate);
    };
    context.compute(request.batch.len(), move |scratch| {
        let Admitted { batch, summary, crc, content_crc } = validate(scratch)?;
        let uncompressed = Uncompressed { plain: &batch, summary, crc, head: &[] };
        let (batch, summary) = compression.apply(uncompressed, scratch).unwrap_or((batch, summary));
        Ok(Admitted { batch, summary, crc, content_crc })
    })
}

/// Returns the check of a batch: its checksum, encoding and sizes, and that each record has a key
/// if the topic is compacted.
fn validation(
    request: &ProduceRequest,
    target: PartitionRef,
) -> impl FnOnce(&mut Scratch) -> Result<Admitted, Error> + use<> {
    let mut limits = batch_limits(&target.config);
    if request.kafka != KafkaBatch::Unspecified as i32 {
        // The node that converted this Kafka batch has checked its original size already.
        limits = converted_limits(&target.config, decompressed_bytes(&request.batch).is_some());
    }
    inspection(request, limits, target.needs_keys)
}

fn inspection(
    request: &ProduceRequest,
    limits: batch::Limits,
    needs_keys: bool,
) -> impl FnOnce(&mut Scratch) -> Result<Admitted, Error> + use<> {
    let batch = request.batch.clone();
    let crc = request.crc;
    let has_message_id = !request.message_id.is_empty();
    move |scratch| {
        let verified = batch::verify(&batch, crc, &limits, scratch)?;
        if needs_keys {
            check_keys(&verified)?;
        }
        let content_crc = has_message_id.then(|| retry::content_crc(&verified));
        Ok(Admitted { summary: verified.summary(), crc: verified.crc(), content_crc, batch })
    }
}

/// Checks that all records have a key.
///
/// # Errors
/// [`Error::KeyRequired`].
pub(super) fn check_keys(batch: &Verified<'_>) -> Result<(), Error> {
    if let Some(index) = batch.records().position(|record| record.key.is_none()) {
        return Err(Error::KeyRequired { record_index: index as u32 });
    }
    Ok(())
}

fn acks_of(number: i32) -> Result<Acks, Error> {
    match ApiAcks::try_from(number) {
        Ok(ApiAcks::Unspecified | ApiAcks::Quorum) => Ok(Acks::Quorum),
        Ok(ApiAcks::None) => Ok(Acks::None),
        Err(_) => Err(Error::field("acks", "ACKS_QUORUM or ACKS_NONE")),
    }
}

/// Returns the flags for the entry of a batch.
fn flags_of(kafka: i32) -> Result<u16, Error> {
    match KafkaBatch::try_from(kafka) {
        Ok(KafkaBatch::Unspecified) => Ok(0),
        Ok(KafkaBatch::Next) => Ok(MAY_REPEAT_CHANGED),
        Ok(KafkaBatch::Continues) => Ok(MAY_REPEAT_CHANGED | CONTINUES),
        Err(_) => Err(Error::field("kafka", "0 to 2")),
    }
}

/// Fails if a request cannot have a message id.
pub(super) fn check_message_id(request: &ProduceRequest, records: u32) -> Result<(), Error> {
    if request.message_id.len() > MESSAGE_ID_BYTES_MAX {
        return Err(Error::field("message_id", format!("at most {MESSAGE_ID_BYTES_MAX} bytes")));
    }
    if request.producer.is_some() {
        return Err(Error::field("message_id", "missing, because `producer` is given"));
    }
    // Without a condition, the records of a request could go to several partitions.
    if records != 1 && request.unchanged_since.is_none() {
        return Err(Error::field("batch", "a single record, because `message_id` is given"));
    }
    Ok(())
}

/// Returns the limits for the batches of a topic.
pub(super) fn batch_limits(config: &TopicConfig) -> batch::Limits {
    let defaults = batch::Limits::default();
    let batch_bytes_max = config.batch_bytes_max.unwrap_or(BATCH_BYTES).min(BATCH_BYTES_MAX);
    batch::Limits {
        batch_bytes_max,
        record_bytes_max: record_bytes_max(config),
        uncompressed_bytes_max: defaults.uncompressed_bytes_max.max(4 * batch_bytes_max),
        ..defaults
    }
}

/// Returns the limits for a Kafka batch after its conversion to Quipu's format. They can exceed
/// the limits of the topic, because the conversion can make a batch larger.
pub(super) fn converted_limits(config: &TopicConfig, is_compressed: bool) -> batch::Limits {
    let mut limits = batch_limits(config);
    limits.batch_bytes_max = match limits.batch_bytes_max {
        ..=BATCH_BYTES => BATCH_BYTES,
        large => 2 * large,
    };
    limits.header_name_bytes_max = batch::Limits::LARGEST.header_name_bytes_max;
    // Kafka limits the size after compression.
    if is_compressed && config.record_bytes_max.is_none() {
        limits.record_bytes_max = batch::Limits::LARGEST.record_bytes_max;
    }
    limits
}

/// A request whose fields and batch are valid.
#[derive(Debug, Clone)]
pub(crate) struct ValidatedRequest {
    pub target: PartitionRef,
    pub batch: storage::Entry,
    pub(super) acks: Acks,
    /// The transaction of the batch.
    transaction: Option<TransactionRef>,
    /// The request for other nodes.
    request: ProduceRequest,
    read_at: Instant,
}

impl ValidatedRequest {
    /// Creates the entry of a valid batch from the other fields of its request.
    ///
    /// # Errors
    /// [`Error::InvalidField`].
    pub(super) fn new(
        request: ProduceRequest,
        target: PartitionRef,
        admitted: Admitted,
        level: Level,
    ) -> Result<Self, Error> {
        let Admitted { batch, summary, crc, content_crc } = admitted;
        let request = ProduceRequest { batch, ..request };
        let acks = acks_of(request.acks)?;
        let mut batch = storage::Entry::new(EntryKind::Records, 0, 0, request.batch.clone(), crc)
            .with_records(0, summary.record_count);
        batch.header.format = summary.codec.number() as u8;
        batch.header.flags = flags_of(request.kafka)?;
        if let Some(event_ms) = summary.latest_event_ms
            && level >= Level::SECOND
        {
            // The leader appends the batch later, so the real lead is smaller.
            batch.header.raise_lead(event_ms.saturating_sub(now_ms()).try_into().unwrap_or(0));
        }
        if let Some(sequence) = request.producer {
            if sequence.producer_id == 0 || sequence.producer_id >= FIRST_MESSAGE_ID {
                return Err(Error::field(
                    "producer.producer_id",
                    "an id that InitProducer returned",
                ));
            }
            let epoch = u16::try_from(sequence.producer_epoch)
                .map_err(|_| Error::field("producer.producer_epoch", "at most 65535"))?;
            batch.header.producer_id = sequence.producer_id;
            batch.header.producer_epoch = epoch;
            batch.header.base_sequence = sequence.base_sequence;
        }
        if !request.message_id.is_empty() {
            check_message_id(&request, summary.record_count)?;
            let content_crc = if level >= Level::SECOND { content_crc } else { None };
            set_message_id(&mut batch.header, &request.message_id, content_crc);
        }
        let transaction = if request.transaction.is_empty() {
            None
        } else {
            let decoded = TransactionRef::decode(request.transaction.clone());
            Some(decoded.map_err(|_| Error::field("transaction", "missing"))?)
        };
        if transaction.is_some() {
            batch.header.flags |= TRANSACTIONAL;
        }
        Ok(Self { target, batch, acks, transaction, request, read_at: Instant::now() })
    }

    pub(super) fn is_lookup(&self) -> bool {
        self.request.is_lookup
    }

    pub(super) fn condition(&self) -> Option<&Position> {
        self.request.unchanged_since.as_ref()
    }

    /// Returns the transaction of the batch, unless its client has begun it in the partition.
    pub(super) fn transaction_to_begin(&self) -> Option<TransactionRef> {
        self.transaction.filter(|transaction| transaction.number > 0)
    }

    /// Makes the batch a part of a transaction. `base_sequence` is the number of records before it
    /// in the partition.
    pub(crate) fn add_to(&mut self, transaction: TransactionRef, base_sequence: u32) {
        let TransactionRef { producer_id, producer_epoch, .. } = transaction;
        self.request.producer =
            Some(ProducerSequence { producer_id, producer_epoch, base_sequence });
        self.request.transaction = transaction.encode_to_vec().into();
        self.transaction = Some(transaction);
        let header = &mut self.batch.header;
        header.flags |= TRANSACTIONAL;
        header.producer_id = producer_id;
        header.producer_epoch = producer_epoch as u16;
        header.base_sequence = base_sequence;
    }

    /// Returns true if repeated requests store the batch only once.
    fn is_idempotent(&self) -> bool {
        self.batch.header.producer_id != 0
    }

    /// Lets the partition accept this batch after a gap in the sequence numbers.
    ///
    /// DURABILITY: see [`CONTINUES`].
    pub(super) fn continue_after_gap(&mut self) {
        self.batch.header.flags |= CONTINUES;
        self.request.kafka = KafkaBatch::Continues.into();
    }

    /// Fails if the batch must not go to another node, because its client may have abandoned it.
    pub(super) fn check_is_wanted(&self, context: &Context) -> Result<(), Error> {
        // A partition rejects a late batch by its sequence number. A client that waits for no
        // acknowledgement would not send its batch again.
        if self.request.producer.is_some() || self.acks == Acks::None {
            return Ok(());
        }
        context.check_was_awake(self.read_at)
    }

    /// Returns the request for another node. It names the id of the topic, so that the batch
    /// cannot get into a new topic of the same name.
    pub(super) fn to_forward(&self) -> ProduceRequest {
        let topic_id = self.target.topic_id.to_string();
        let crc = Some(self.batch.header.payload_crc);
        ProduceRequest { topic_id, crc, ..self.request.clone() }
    }

    /// Like [`Self::response`], and fails if a duplicate differs from the stored batch.
    pub(super) async fn checked_response(
        &self,
        context: &Context,
        appended: Result<Appended, RequestError>,
    ) -> Result<ProduceResponse, Error> {
        if let Ok(Appended { is_duplicate: true, base_offset, .. }) = appended
            && (self.is_from_kafka() || self.has_message_id())
        {
            retry::check_local(context, self, base_offset).await?;
        }
        self.response(context, appended)
    }

    /// Like [`Self::checked_response`], but returns `None` if the result needs a wait.
    pub(super) fn try_response(
        &self,
        context: &Context,
        appending: &mut PendingAppend,
    ) -> Option<Result<ProduceResponse, Error>> {
        if self.is_from_kafka() || self.has_message_id() {
            return None;
        }
        Some(self.response(context, appending.try_outcome()?))
    }

    fn has_message_id(&self) -> bool {
        !self.request.message_id.is_empty()
    }

    pub(super) fn is_from_kafka(&self) -> bool {
        self.batch.header.flags & MAY_REPEAT_CHANGED != 0
    }

    /// Creates the response for the result of the local replica. Counts a stored batch.
    fn response(
        &self,
        context: &Context,
        appended: Result<Appended, RequestError>,
    ) -> Result<ProduceResponse, Error> {
        let appended = appended.map_err(|error| match error {
            RequestError::NotLeader { .. } => context.not_leader(self.target.log),
            RequestError::Rejected(Rejection::ReadOnlyMirror | Rejection::Sealed) => {
                context.read_only_error(&self.request.topic)
            }
            RequestError::Rejected(Rejection::SequenceReused { base_offset, .. })
                if self.has_message_id() =>
            {
                retry::id_reused(self, base_offset)
            }
            // The leader looks for an earlier attempt before it rejects for these reasons.
            RequestError::Rejected(Rejection::NotStored | Rejection::Conflict(_))
                if self.is_idempotent() =>
            {
                Error::from(error).not_stored()
            }
            error => error.into(),
        })?;
        self.count_stored(context.counters(), appended.is_duplicate);
        Ok(ProduceResponse {
            topic_id: self.target.topic_id.to_string(),
            base_offset: appended.base_offset,
            record_count: self.batch.header.record_count,
            durability: convert::durability(appended.durability).into(),
            positions: Vec::new(),
            scanned_bytes: 0,
            is_duplicate: appended.is_duplicate,
        })
    }

    fn count_stored(&self, counters: &Counters, is_duplicate: bool) {
        let bytes = received_bytes(&self.batch.payload) as u64;
        let records = self.batch.header.record_count.into();
        add(&counters.batches_in, 1);
        add(&counters.duplicates, is_duplicate.into());
        add(&counters.bytes_in, bytes);
        add(&counters.records_in, records);
        let topic = counters.topic(self.target.topic().uuid());
        add(&topic.bytes_in, bytes);
        add(&topic.bytes_appended, self.batch.payload.len() as u64);
        add(&topic.records_in, records);
    }
}

#[cfg(test)]
mod tests;
