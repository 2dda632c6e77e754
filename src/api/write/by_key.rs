//! Stores batches without a partition: assigns their records to partitions by key.
//!
//! Each partition gets batches of its own. If some of them fail, the error says so, and
//! the client does not send the request again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quipu_engine::cluster::command::Topic;
use quipu_engine::partition::MESSAGE_ID_MS;
use quipu_protocol::batch::{self, Limits, Scratch, Splitter, Verified, key, plain_bytes};
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{ErrorReason, ProduceRequest, ProduceResponse, RecordPosition};
use uuid::Uuid;

use super::event_times::EventTimes;
use super::produce;
use crate::names::FIFO;
use crate::peer::RequestContext;
use crate::tasks::join_limited;
use crate::{Context, Error, Freshness};

/// Maximum number of partitions that are written concurrently.
const PARTITIONS_AT_ONCE: usize = 32;
/// Time after an addition of partitions in which a former partition may remember a message id. It
/// allows for the clocks of other nodes.
const FORMER_ID_TIME: Duration = Duration::from_millis(2 * MESSAGE_ID_MS as u64);

/// The batches of a partition, each with the number of its records.
type Batches = Vec<(Bytes, u32)>;

/// The partition of each record, and the batches of each partition.
struct SplitBatch {
    record_partitions: Vec<u32>,
    batches: Vec<(u32, Batches)>,
    /// The other partitions that may know the message id of the request.
    other_partitions: BTreeSet<u32>,
}

/// The outcome of the batches of one partition.
struct Stored {
    /// The offsets of the records that were stored, in order.
    offsets: VecDeque<u64>,
    /// The response for the last batch that was stored.
    last: Option<ProduceResponse>,
    /// The error of the batch that failed. Later batches were not sent.
    error: Option<Error>,
}

/// Stores a batch whose request names no partition.
pub(super) async fn produce_by_key(
    context: &Context,
    request: ProduceRequest,
    call: RequestContext,
) -> Result<ProduceResponse, Error> {
    if request.producer.is_some() {
        return Err(Error::field("partition", "given, because `producer` is"));
    }
    // A message with an id is a single record. Its partition applies the limits, after it has
    // looked for an earlier attempt.
    let checks_limits = request.message_id.is_empty();
    let (request, split_batch) = split_request(context, request, checks_limits).await?;
    let SplitBatch { record_partitions, batches, other_partitions } = split_batch;
    if !request.message_id.is_empty() {
        produce::check_message_id(&request, record_partitions.len() as u32)?;
    }
    // DURABILITY: a repetition would otherwise be stored again, in another partition.
    let lookups = other_partitions.into_iter().map(|partition| {
        let lookup =
            ProduceRequest { partition: Some(partition), is_lookup: true, ..request.clone() };
        let batches = batches[0].1.clone();
        async move { (partition, store(context, lookup, batches, call).await) }
    });
    let is_absent =
        |error: &Error| error.is_not_stored() && error.reason() != Some(ErrorReason::IdReused);
    for (partition, found) in join_limited(PARTITIONS_AT_ONCE, lookups).await {
        if !found.error.as_ref().is_some_and(is_absent) {
            return respond(vec![partition], vec![(partition, found)]);
        }
    }
    let writes = batches.into_iter().map(|(partition, batches)| {
        let request = ProduceRequest { partition: Some(partition), ..request.clone() };
        async move { (partition, store(context, request, batches, call).await) }
    });
    let stored = join_limited(PARTITIONS_AT_ONCE, writes).await;
    respond(record_partitions, stored)
}

/// Returns true for a FIFO queue of SQS or topic of SNS whose ids count across message groups, and
/// thus across keys.
fn has_topic_wide_ids(topic: &Topic) -> bool {
    let has = |key, value| topic.settings.get(key).is_some_and(|found| found == value);
    topic.name.ends_with(FIFO)
        && !has("sqs.DeduplicationScope", "messageGroup")
        && !has("sns.FifoThroughputScope", "MessageGroup")
}

/// Splits the batch of a request without a partition. Returns the other fields for its parts. The
/// records without a key get one partition: the hash of the message id selects it, so that a
/// repetition goes there, too.
async fn split_request(
    context: &Context,
    request: ProduceRequest,
    checks_limits: bool,
) -> Result<(ProduceRequest, SplitBatch), Error> {
    // With an outdated number of partitions, two records of a key would get into different
    // partitions, in no order.
    context.state(Freshness::Recent).await?;
    let found = context.lookup(&request.topic, &request.topic_id).await?;
    let count = found.topic().partitions.len() as u32;
    let limits =
        if checks_limits { produce::batch_limits(&found.topic().config) } else { Limits::LARGEST };
    let batch = request.batch.clone();
    let crc = request.crc;
    let bytes = plain_bytes(&batch);
    let keyless = match request.message_id.as_str() {
        "" => (Uuid::new_v4().as_u128() % u128::from(count)) as u32,
        id => key::partition_of(id.as_bytes(), count),
    };
    let needs_keys = checks_limits && found.topic().is_compacted();
    let times = if checks_limits { EventTimes::of(context, found.topic().id) } else { None };
    let mut former_counts = Vec::new();
    if !checks_limits {
        let state = context.node().state();
        former_counts = context.additions().recent_counts(&state, found.topic(), FORMER_ID_TIME);
    }
    let asks_all = !checks_limits && has_topic_wide_ids(found.topic());
    let message_id = request.message_id.clone();
    let split = move |scratch: &mut Scratch| {
        let verified = batch::verify(&batch, crc, &limits, scratch)?;
        // After the split, a bad record would fail only one part, and the others would be stored.
        if needs_keys {
            produce::check_keys(&verified)?;
        }
        if let Some(times) = times {
            times.check(&verified)?;
        }
        let mut split = split(&batch, &verified, count, keyless, &limits);
        for former_count in former_counts {
            let key = verified.records().next().and_then(|record| record.key);
            let former = key::partition_of(key.unwrap_or(message_id.as_bytes()), former_count);
            split.other_partitions.insert(former);
        }
        if asks_all {
            split.other_partitions.extend(0..count);
        }
        split.other_partitions.remove(&split.record_partitions[0]);
        Ok(split)
    };
    let split_batch = context.compute(bytes, split).await?;
    let topic_id = found.id().to_string();
    let request = ProduceRequest { topic_id, batch: Bytes::new(), crc: None, ..request };
    Ok((request, split_batch))
}

/// Returns a request for each batch that is stored for this one. Each of them names its partition.
pub(crate) async fn requests_of(
    context: &Context,
    request: ProduceRequest,
) -> Result<Vec<ProduceRequest>, Error> {
    if request.partition.is_some() {
        return Ok(vec![request]);
    }
    let (mut request, SplitBatch { batches, .. }) = split_request(context, request, true).await?;
    request.message_id.clear();
    let mut requests = Vec::new();
    for (partition, batches) in batches {
        requests.extend(batches.into_iter().map(|(batch, _)| ProduceRequest {
            partition: Some(partition),
            batch,
            ..request.clone()
        }));
    }
    Ok(requests)
}

/// Distributes the records of a batch over `count` partitions, as all clients do: by the hash
/// of the key. Records without a key go to the partition `keyless`.
fn split(
    batch: &Bytes,
    verified: &Verified<'_>,
    count: u32,
    keyless: u32,
    limits: &Limits,
) -> SplitBatch {
    let partition_of =
        |key: Option<&[u8]>| key.map_or(keyless, |key| key::partition_of(key, count));
    let record_partitions: Vec<_> =
        verified.records().map(|record| partition_of(record.key)).collect();
    if record_partitions.iter().all(|partition| *partition == record_partitions[0]) {
        // The batch can be stored unchanged, even if it is compressed.
        let whole = vec![(batch.clone(), record_partitions.len() as u32)];
        let batches = vec![(record_partitions[0], whole)];
        return SplitBatch { batches, record_partitions, other_partitions: BTreeSet::new() };
    }
    let mut splitters = BTreeMap::new();
    for (partition, record) in record_partitions.iter().zip(verified.records()) {
        let splitter = splitters
            .entry(*partition)
            .or_insert_with(|| Splitter::new(limits.batch_bytes_max as usize));
        splitter.push(&record);
    }
    let finish = |splitter: Splitter| {
        let batches = splitter.finish().into_iter();
        batches.map(|batch| (batch.payload, batch.record_count)).collect()
    };
    let batches = splitters.into_iter().map(|(partition, splitter)| (partition, finish(splitter)));
    SplitBatch { batches: batches.collect(), record_partitions, other_partitions: BTreeSet::new() }
}

/// Stores the batches of one partition in order, until one fails.
async fn store(
    context: &Context,
    request: ProduceRequest,
    batches: Batches,
    call: RequestContext,
) -> Stored {
    let mut offsets = VecDeque::new();
    let mut last = None;
    for (batch, record_count) in batches {
        let part = ProduceRequest { batch, ..request.clone() };
        match produce::produce_to_partition(context, part, call).await {
            Ok(response) => {
                let end = response.base_offset + u64::from(record_count);
                offsets.extend(response.base_offset..end);
                last = Some(response);
            }
            Err(error) => return Stored { offsets, last, error: Some(error) },
        }
    }
    Stored { offsets, last, error: None }
}

/// Combines the results of all partitions into one response.
fn respond(
    record_partitions: Vec<u32>,
    stored: Vec<(u32, Stored)>,
) -> Result<ProduceResponse, Error> {
    let mut offsets = BTreeMap::new();
    let mut response = None;
    let mut failed = None;
    for (partition, outcome) in stored {
        offsets.insert(partition, outcome.offsets);
        response = response.or(outcome.last);
        // DURABILITY: the error of one partition must not hide that another may have its records.
        let may_be_stored = |error: &Error| error.effect() == Effect::Unknown;
        if !failed.as_ref().is_some_and(may_be_stored) {
            failed = outcome.error.or(failed);
        }
    }
    let record_count = record_partitions.len() as u32;
    let mut positions = Vec::with_capacity(record_partitions.len());
    for partition in record_partitions {
        // A record that was not stored has no offset.
        let offset = offsets.get_mut(&partition).and_then(VecDeque::pop_front);
        positions.push(RecordPosition { partition, offset });
    }
    let response = response.map(|response| ProduceResponse {
        base_offset: 0,
        record_count,
        positions,
        ..response
    });
    match (response, failed) {
        (Some(response), None) => Ok(response),
        (Some(stored), Some(error)) => Err(Error::PartlyStored { error: Box::new(error), stored }),
        (None, Some(error)) => Err(error),
        (None, None) => Err(Error::Unexpected("a batch without records was accepted")),
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::batch::{BatchBuilder, Codec, Record};

    use super::*;

    fn batch(keys: &[Option<&str>], codec: Codec) -> Bytes {
        let mut builder = BatchBuilder::new(Limits::default());
        for key in keys {
            let record = Record { key: key.map(str::as_bytes), ..Record::default() };
            builder.append(&record).unwrap();
        }
        builder.build(codec).unwrap()
    }

    fn split(batch: &Bytes) -> SplitBatch {
        let limits = Limits::default();
        let mut scratch = Scratch::default();
        let verified = batch::verify(batch, None, &limits, &mut scratch).unwrap();
        super::split(batch, &verified, 64, 7, &limits)
    }

    #[test]
    fn records_with_the_same_key_share_a_partition() {
        let keys = [Some("a"), Some("b"), None, Some("a"), None, Some("c")];
        let split_batch = split(&batch(&keys, Codec::None));
        let expected = |key: &str| key::partition_of(key.as_bytes(), 64);
        assert_eq!(
            [split_batch.record_partitions[0], split_batch.record_partitions[3]],
            [expected("a"); 2]
        );
        assert_eq!(split_batch.record_partitions[1], expected("b"));
        assert_eq!(split_batch.record_partitions[2], split_batch.record_partitions[4]);
        let records: u32 = split_batch
            .batches
            .iter()
            .flat_map(|(_, batches)| batches)
            .map(|(_, records)| records)
            .sum();
        assert_eq!(records, 6);
    }

    #[test]
    fn a_batch_for_one_partition_stays_as_it_is() {
        let keys = vec![Some("a"); 1_000];
        let batch = batch(&keys, Codec::Lz4);
        let split_batch = split(&batch);
        assert_eq!(split_batch.batches, [(key::partition_of(b"a", 64), vec![(batch, 1_000)])]);
    }

    #[test]
    fn a_refusal_does_not_hide_an_unknown_outcome() {
        let failed = |error| Stored { offsets: VecDeque::new(), last: None, error: Some(error) };
        let stored = vec![(0, failed(Error::NoLeader)), (1, failed(Error::OutcomeUnknown))];
        assert_eq!(respond(vec![0, 1], stored).unwrap_err().effect(), Effect::Unknown);
    }

    #[test]
    fn an_error_lists_the_stored_records() {
        let response = ProduceResponse { base_offset: 9, ..ProduceResponse::default() };
        let stored = vec![
            (1, Stored { offsets: [9].into(), last: Some(response), error: None }),
            (2, Stored { offsets: VecDeque::new(), last: None, error: Some(Error::NoLeader) }),
        ];
        let Err(Error::PartlyStored { stored, .. }) = respond(vec![2, 1], stored) else {
            panic!("expected a partial failure")
        };
        let offsets: Vec<_> = stored.positions.iter().map(|at| (at.partition, at.offset)).collect();
        assert_eq!(offsets, [(2, None), (1, Some(9))]);
    }
}
