//! Conditional append: Produce with `unchanged_since`.
//!
//! The node of the client selects the partition and applies the quota. The leader checks the
//! [`Condition`]: normally in the step that appends, and after a long scan on another thread if
//! the position is far back.

use bytes::Bytes;
use quipu_engine::partition::{Condition, Conflict, Handle, Rejection, RequestError};
use quipu_engine::storage::Access;
use quipu_protocol::batch::{self, Limits, key, plain_bytes};
use quipu_protocol::proto::access::{Need, Object, Permission};
use quipu_protocol::proto::v1::{
    Acks, ErrorReason, ProduceRequest, ProduceResponse, ReadPosition, RecordPosition,
};

use super::produce::{ValidatedRequest, produce_to_partition};
use crate::gate::Caller;
use crate::peer::RequestContext;
use crate::{Context, Error, Freshness};

/// The bytes that the shard examines in successive attempts. Later attempts get more, because the
/// uncommitted records of a busy partition can exceed the first budget all the time.
const SHARD_BUDGETS: [usize; 4] = [256 << 10, 1 << 20, 4 << 20, 16 << 20];
/// The bytes that the scans of one call may examine outside the shard.
const SCAN_BYTES_MAX: usize = 64 << 20;
/// The key in the metadata of an error for [`ProduceResponse::scanned_bytes`].
const SCANNED_BYTES: &str = "scanned_bytes";

/// Serves a Produce request with a condition.
pub async fn produce(
    context: &Context,
    caller: &Caller,
    mut request: ProduceRequest,
    call: RequestContext,
) -> Result<ProduceResponse, Error> {
    // A conflict reveals that a key exists.
    caller.check(&Need::new(Permission::Read, Object::Name, &request.topic)).await?;
    // The refusal must reach the client before its deadline, or the outcome would be unknown.
    caller.throttle().wait_to_read(call.time_left() / 2).await?;
    let partition = place(context, &mut request).await?;
    let stored = produce_to_partition(context, request, call).await;
    let scanned_bytes = match &stored {
        Ok(stored) => stored.scanned_bytes,
        Err(Error::Upstream(error)) => error.number(SCANNED_BYTES).unwrap_or(0),
        Err(_) => 0,
    };
    caller.throttle().count_read(scanned_bytes as usize);
    let stored = stored?;
    let offsets = (stored.base_offset..).take(stored.record_count as usize);
    let positions = offsets.map(|offset| RecordPosition { partition, offset: Some(offset) });
    Ok(ProduceResponse { positions: positions.collect(), ..stored })
}

/// Validates the condition, and completes the request with its partition and the key of its batch.
async fn place(context: &Context, request: &mut ProduceRequest) -> Result<u32, Error> {
    if request.acks() == Acks::None {
        return Err(Error::field("acks", "ACKS_QUORUM, because there is a condition"));
    }
    let key = common_key(context, request.batch.clone()).await?;
    let position = request.unchanged_since.get_or_insert_default();
    if position.offsets.is_empty() || (position.key.is_some() && position.key != key) {
        return Err(Error::field(
            "unchanged_since",
            "the position of a reader that has read this key",
        ));
    }
    if position.includes_lost_records {
        // Not a failed condition, because catching up and retrying cannot repair the state.
        return Err(Error::Precondition(
            "the reader has seen records that were lost in a recovery, a failover or a restore: \
             discard the state that you built from them, and replay the topic from its start"
                .into(),
        ));
    }
    if !position.topic_id.is_empty() {
        request.topic_id.clone_from(&position.topic_id);
    }
    let partition = match (request.partition, &key) {
        (Some(partition), _) => partition,
        (None, Some(key)) => {
            // With an outdated number of partitions, two writers would check different logs.
            context.state(Freshness::Recent).await?;
            let found = context.lookup(&request.topic, &request.topic_id).await?;
            if !found.topic().additions.is_empty() {
                return Err(Error::Precondition(format!(
                    "partitions were added to {}, so the records of a key can be in several \
                     partitions, and a condition covers only one; let all writers name the key's \
                     original partition, or continue in a new topic",
                    request.topic
                )));
            }
            key::partition_of(key, found.topic().partitions.len() as u32)
        }
        (None, None) => match Vec::from_iter(position.offsets.keys())[..] {
            [only] => *only,
            _ => {
                return Err(Error::field(
                    "unchanged_since",
                    "a position in one partition, because the records have no key",
                ));
            }
        },
    };
    position.offsets.retain(|other, _| *other == partition);
    if position.offsets.is_empty() {
        return Err(rejected(Conflict::MissingPartition(partition)).into());
    }
    position.key = key;
    request.partition = Some(partition);
    Ok(partition)
}

async fn common_key(context: &Context, batch: Bytes) -> Result<Option<Bytes>, Error> {
    let key = context.compute(plain_bytes(&batch), move |scratch| {
        let verified = batch::verify(&batch, None, &Limits::LARGEST, scratch)?;
        let mut keys = verified.records().map(|record| record.key);
        let first = keys.next().flatten();
        if keys.any(|key| key != first) {
            return Err(Error::field(
                "batch",
                "records with one key, because there is a condition",
            ));
        }
        Ok(first.map(Bytes::copy_from_slice))
    });
    key.await
}

/// Appends a batch to the local replica if its condition holds. [`place`] has made `position`.
pub(super) async fn append(
    context: &Context,
    handle: &Handle,
    checked: &ValidatedRequest,
    position: &ReadPosition,
) -> Result<ProduceResponse, Error> {
    context.check_has_skipped(handle)?;
    let mut condition = Condition {
        key: position.key.clone(),
        offset: position.offsets[&checked.target.partition],
        budget: SCAN_BYTES_MAX,
        reader: handle.reader().clone(),
    };
    let mut outcome = Err(rejected(Conflict::TooFarBack));
    for budget in SHARD_BUDGETS {
        let submitted =
            handle.submit_if(checked.batch.clone(), Condition { budget, ..condition.clone() });
        outcome = submitted.await?.outcome().await;
        if outcome != Err(rejected(Conflict::TooFarBack)) {
            break;
        }
        // DURABILITY: another leader can replace uncommitted records, so only the shard may examine
        // those.
        let end = handle.status().committed_end.min(handle.reader().log_end_offset());
        let scan = move || (condition.scan(end, Access::Blocking), condition);
        let (scanned, advanced) = context.read_cold(scan).await?;
        condition = advanced;
        if let Err(conflict) = scanned {
            // The conflicting record can be a delayed attempt of this very request.
            outcome = match handle.look_up(checked.batch.clone())?.outcome().await {
                Err(RequestError::Rejected(Rejection::NotStored)) => Err(rejected(conflict)),
                found => found,
            };
            break;
        }
    }
    let scanned_bytes = (SCAN_BYTES_MAX - condition.budget) as u64;
    match checked.response(context, outcome) {
        Err(error) if error.reason() == Some(ErrorReason::ConditionFailed) => {
            Err(error.amend(|detail| {
                detail.metadata.insert(SCANNED_BYTES.to_owned(), scanned_bytes.to_string());
            }))
        }
        stored => Ok(ProduceResponse { scanned_bytes, ..stored? }),
    }
}

fn rejected(conflict: Conflict) -> RequestError {
    RequestError::Rejected(Rejection::Conflict(conflict))
}
