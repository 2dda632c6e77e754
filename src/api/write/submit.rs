//! Stores batches of Kafka clients. Most clients send their batches to the leaders themselves. For
//! the others, the node forwards the batches over the same streams as those of a gRPC client, and
//! sends them again after a change of leaders.
//!
//! # Invariants
//! * A batch goes to a new leader only after the earlier batches of its connection and partition
//!   have their outcome, so that it cannot overtake one that is sent again.
//! * A transaction cannot continue after a gap in its sequence numbers, because it would commit
//!   without one of its batches.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quipu_protocol::batch::{Limits, Scratch, Uncompressed, kafka, verify};
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::proto::v1::{Acks, ErrorReason, KafkaBatch, ProduceRequest, ProducerSequence};
use quipu_protocol::types::{LogId, NodeId};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::time::{Instant, timeout_at};

use super::append::{self, Appending, Forwarding, Produced};
use super::compression::Compression;
use super::event_times::EventTimes;
use super::leader_streams::LeaderStreams;
use super::produce::{Admitted, ValidatedRequest, batch_limits, converted_limits};
use super::retry;
use crate::context::Route;
use crate::context::lookup::PartitionRef;
use crate::peer::{Backoff, RequestContext};
use crate::progress::room;
use crate::{Context, Error};

/// The time for which a forwarded request of a Kafka client waits for the next leader of its
/// partition. The other partitions of the connection wait with it.
pub const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);

/// A batch of a Kafka client in this server's format, for its partition.
pub struct ConvertedBatch {
    target: PartitionRef,
    pub records: kafka::KafkaBatch,
}

impl ConvertedBatch {
    /// Returns true if a record lacks the key that its topic needs.
    pub fn lacks_keys(&self) -> bool {
        self.target.needs_keys && !self.records.has_all_keys
    }
}

/// Checks, converts and compresses a batch: at once, or on another thread if it is large.
pub(crate) async fn convert(
    context: &Context,
    topic: &str,
    target: PartitionRef,
    records: Bytes,
    times: kafka::Times,
) -> Result<ConvertedBatch, Error> {
    if !target.accepts_records {
        return Err(context.confirmed_read_only_error(topic).await);
    }
    context.clients().check_space(target.topic())?;
    let mut limits = batch_limits(&target.config);
    let bytes = kafka::plain_bytes(&records);
    let mut compression = None;
    // A larger batch must not meet the limit by means of the node's compression.
    if records.len() <= limits.batch_bytes_max as usize {
        limits = converted_limits(&target.config, kafka::is_compressed(&records));
        compression = Compression::of(context, &target, bytes);
    }
    let rule = EventTimes::of(context, target.topic());
    let convert = move |scratch: &mut Scratch| {
        let compress = |batch: Uncompressed<'_>, scratch: &mut Scratch| {
            compression.as_ref()?.apply(batch, scratch)
        };
        let compress = compression.is_some().then_some::<kafka::Compress<'_>>(&compress);
        let converted = kafka::from_kafka(&records, &limits, times, compress, scratch)?;
        if let Some(rule @ EventTimes::Limited { .. }) = rule {
            rule.check(&verify(&converted.batch, None, &Limits::STORED, scratch)?)?;
        }
        Ok(converted)
    };
    let records = context.compute(bytes, convert).await?;
    Ok(ConvertedBatch { target, records })
}

/// A batch that was sent to the leader of its partition.
pub struct Submitted {
    context: Context,
    appending: Appending,
    checked: ValidatedRequest,
    call: RequestContext,
    submitted_at: Instant,
    /// See [`Lane::unanswered`].
    _in_lane: Option<OwnedRwLockReadGuard<()>>,
}

/// The streams over which one Kafka connection sends batches to the leaders on other nodes.
#[derive(Debug, Default)]
pub struct Leaders {
    streams: Mutex<LeaderStreams>,
    lanes: Mutex<HashMap<LogId, Lane>>,
}

/// The batches of one connection for one partition.
#[derive(Debug, Default)]
struct Lane {
    /// The node to which the last batch went.
    leader: Option<NodeId>,
    /// Each batch holds a read lock until it has its outcome.
    unanswered: Arc<RwLock<()>>,
}

impl Leaders {
    fn lock(&self) -> MutexGuard<'_, LeaderStreams> {
        self.streams.lock().expect("no thread panics with the lock")
    }

    /// Adds a batch to the lane of its partition. After a change of leaders, first waits until the
    /// lane is empty.
    async fn enter_lane(&self, context: &Context, log: LogId) -> OwnedRwLockReadGuard<()> {
        let leader = match self.lock().route(context, log) {
            Route::Local(_) => Some(context.node().id()),
            Route::Remote(node) => Some(node),
            Route::Unknown => None,
        };
        let (former, unanswered) = {
            let mut lanes = self.lanes.lock().expect("no thread panics with the lock");
            let lane = lanes.entry(log).or_default();
            (std::mem::replace(&mut lane.leader, leader), lane.unanswered.clone())
        };
        if former == leader {
            unanswered.read_owned().await
        } else {
            unanswered.write_owned().await.downgrade()
        }
    }

    /// Sends a batch to the leader of its partition, after the earlier ones of the connection.
    async fn append(
        &self,
        context: &Context,
        checked: &ValidatedRequest,
        call: RequestContext,
    ) -> Appending {
        let submission =
            append::submit(context, checked, Forwarding::Streams(&mut self.lock()), call);
        submission.await
    }
}

/// Submits a batch to the leader of its partition. Batches are stored in the order in which they
/// were submitted.
pub async fn submit(
    context: &Context,
    leaders: &Leaders,
    topic: &str,
    batch: ConvertedBatch,
    acks: Acks,
    call: RequestContext,
) -> Result<Submitted, Error> {
    let ConvertedBatch { target, records } = batch;
    let producer = records.producer.map(|producer| ProducerSequence {
        producer_id: producer.id,
        producer_epoch: producer.epoch.into(),
        base_sequence: producer.base_sequence,
    });
    let request = ProduceRequest {
        topic: topic.to_owned(),
        partition: Some(target.partition),
        acks: acks.into(),
        producer,
        kafka: KafkaBatch::Next.into(),
        transaction: match (records.is_transactional, records.producer) {
            // The reference has no number, because the client has begun the transaction in this
            // partition already.
            (true, Some(producer)) => {
                let begun =
                    TransactionRef { producer_id: producer.id, ..TransactionRef::default() };
                begun.encode_to_vec().into()
            }
            _ => Bytes::new(),
        },
        ..ProduceRequest::default()
    };
    let kafka::KafkaBatch { batch, summary, crc, .. } = records;
    let admitted = Admitted { batch, summary, crc, content_crc: None };
    let checked = ValidatedRequest::new(request, target, admitted, context.level())?;
    if room::is_limited_here(context, &target) {
        room::check(context, &target, &checked.batch).await?;
    }
    let submitted_at = Instant::now();
    let mut _in_lane = None;
    if call.may_forward {
        let entering = timeout_at(call.deadline, leaders.enter_lane(context, target.log));
        _in_lane = Some(entering.await.map_err(|_| Error::Overloaded)?);
    }
    let appending = leaders.append(context, &checked, call).await;
    Ok(Submitted { context: context.clone(), appending, checked, call, submitted_at, _in_lane })
}

/// Returns true if a batch was not stored, only because it did not reach a leader that was ready.
///
/// DURABILITY: the node resends only these batches. After an unknown outcome, a second attempt
/// would duplicate the records of a producer that is not idempotent.
fn has_missed_leader(error: &Error) -> bool {
    use ErrorReason::{LeaderNotAvailable, NodeDraining, NodeStarting, NotLeader, NotReady};
    matches!(
        error.reason(),
        Some(NotLeader | LeaderNotAvailable | NodeDraining | NodeStarting | NotReady)
    )
}

impl Submitted {
    /// Waits until the batch is stored or rejected. `is_repeated` is true if all earlier batches of
    /// the producer have their outcome. Then the producer can continue although the partition has
    /// forgotten it, or lacks batches after a loss. `may_reuse_sequence` is true if the client may
    /// have given the sequence number to other records before.
    pub async fn outcome(
        self,
        leaders: &Leaders,
        is_repeated: bool,
        may_reuse_sequence: bool,
    ) -> Produced {
        let Self { ref context, appending, mut checked, call, submitted_at, _in_lane } = self;
        let mut stored = appending.outcome(context, &checked, call).await;
        let give_up_at = call.deadline.min(submitted_at + LEADER_WAIT_MAX);
        let mut pauses = Backoff::default();
        while call.may_forward
            && stored.as_ref().is_err_and(has_missed_leader)
            && pauses.wait(give_up_at).await
        {
            leaders.lock().note(checked.target.log, stored.as_ref().err());
            let appending = leaders.append(context, &checked, call).await;
            stored = appending.outcome(context, &checked, call).await;
        }
        let reason = stored.as_ref().err().and_then(Error::reason);
        if let Some(ErrorReason::UnknownProducerId | ErrorReason::OutOfOrderSequence) = reason {
            // The batch may have overtaken an earlier batch of its producer, so it is sent again.
            //
            // DURABILITY: a transaction must not commit with a missing batch, so it may not skip a
            // gap. The exception is a partition that expects the sequence number 0: it may have
            // forgotten the producer, and cannot know whether a batch is missing.
            let missing = stored.as_ref().err().and_then(Error::missing_sequence);
            let breaks_transaction =
                checked.batch.header.is_transactional() && missing.is_some_and(|number| number > 0);
            if is_repeated && !breaks_transaction {
                checked.continue_after_gap();
            }
            let appending = leaders.append(context, &checked, call).await;
            stored = appending.outcome(context, &checked, call).await;
        }
        leaders.lock().note(checked.target.log, stored.as_ref().err());
        let stored = stored?;
        if stored.is_duplicate && may_reuse_sequence {
            // This rare check would otherwise enlarge the future of each batch.
            Box::pin(retry::check_strictly(context, &checked, stored.base_offset, call)).await?;
        }
        Ok(stored)
    }
}
