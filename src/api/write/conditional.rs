//! Conditional append: Produce with `unchanged_since` or `if_absent`.
//!
//! The node of the client selects the partition and applies the quota. The leader checks the
//! [`Condition`]: normally in the step that appends, and after a long scan on another thread if
//! the position is far back. For `if_absent`, the node of the client first finds the key's last
//! record, as the client itself could, and so obtains the position for the leader to check.

use bytes::Bytes;
use quipu_engine::partition::{Condition, Conflict, Handle, Rejection, RequestError};
use quipu_engine::storage::Access;
use quipu_protocol::batch::{self, Limits, key, plain_bytes};
use quipu_protocol::proto::v1::{
    Acks, ErrorReason, Position, ProduceRequest, ProduceResponse, RecordPosition,
};

use super::produce::{ValidatedRequest, produce_to_partition};
use crate::limits::quota::Throttle;
use crate::peer::RequestContext;
use crate::read::latest::LastRecord;
use crate::read::position;
use crate::{Context, Error, Freshness};

/// The bytes that the shard examines in successive attempts. Later attempts get more, because the
/// uncommitted records of a busy partition can exceed the first budget all the time.
const SHARD_BUDGETS: [usize; 4] = [256 << 10, 1 << 20, 4 << 20, 16 << 20];
/// The bytes that the scans of one call may examine outside the shard.
const SCAN_BYTES_MAX: usize = 64 << 20;
/// The key in the metadata of an error for [`ProduceResponse::scanned_bytes`].
const SCANNED_BYTES: &str = "scanned_bytes";

/// Returns true if a request is a conditional append.
pub fn has_condition(request: &ProduceRequest) -> bool {
    request.unchanged_since.is_some() || request.if_absent
}

/// Serves a Produce request with a condition.
pub(crate) async fn produce(
    context: &Context,
    throttle: &Throttle,
    mut request: ProduceRequest,
    call: RequestContext,
) -> Result<ProduceResponse, Error> {
    // The refusal must reach the client before its deadline, or the outcome would be unknown.
    throttle.wait_to_read(call.time_left() / 2).await?;
    let key = common_key(context, request.batch.clone()).await?;
    let partition = place(context, &mut request, key.as_ref()).await?;
    let offset = match (request.unchanged_since.take(), &key) {
        (Some(position), _) => match position.offsets.get(&partition) {
            Some(offset) => *offset,
            None => return Err(rejected(Conflict::MissingPartition(partition)).into()),
        },
        (None, Some(key)) => search(context, throttle, &request, partition, key, call).await?,
        (None, None) => return Err(no_key()),
    };
    let offsets = [(partition, offset)].into();
    request.unchanged_since = Some(Position { offsets, key, ..Position::default() });
    request.if_absent = false;
    request.partition = Some(partition);
    let stored = produce_to_partition(context, request, call).await;
    let scanned_bytes = match &stored {
        Ok(stored) => stored.scanned_bytes,
        Err(Error::Upstream(error)) => error.number(SCANNED_BYTES).unwrap_or(0),
        Err(_) => 0,
    };
    throttle.count_read(scanned_bytes as usize);
    let stored = stored?;
    let offsets = (stored.base_offset..).take(stored.record_count as usize);
    let positions = offsets.map(|offset| RecordPosition { partition, offset: Some(offset) });
    Ok(ProduceResponse { positions: positions.collect(), ..stored })
}

/// Validates the condition, and returns the partition of the batch.
async fn place(
    context: &Context,
    request: &mut ProduceRequest,
    key: Option<&Bytes>,
) -> Result<u32, Error> {
    if request.acks() == Acks::None {
        return Err(Error::field("acks", "ACKS_QUORUM, because there is a condition"));
    }
    if let Some(position) = &request.unchanged_since {
        if request.if_absent {
            return Err(Error::field("if_absent", "false, because `unchanged_since` is given"));
        }
        if position.offsets.is_empty() {
            let expected = "the position of a reader; for a new key, use `if_absent` instead";
            return Err(Error::field("unchanged_since", expected));
        }
        position::check_key("unchanged_since", position, key)?;
        position::check_history(context, &request.topic, position).await?;
        if !position.topic_id.is_empty() {
            request.topic_id.clone_from(&position.topic_id);
        }
    }
    match (request.partition, key) {
        (Some(partition), _) => Ok(partition),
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
            // The search and the append must refer to the same topic.
            request.topic_id = found.id().to_string();
            Ok(key::partition_of(key, found.topic().partitions.len() as u32))
        }
        (None, None) => {
            let position = request.unchanged_since.as_ref().ok_or_else(no_key)?;
            let [only] = Vec::from_iter(position.offsets.keys())[..] else {
                let expected = "a position in one partition, because the records have no key";
                return Err(Error::field("unchanged_since", expected));
            };
            Ok(*only)
        }
    }
}

fn no_key() -> Error {
    Error::field("batch", "records with a key, because `if_absent` is set")
}

/// Returns the offset from which a key must be unchanged to be absent.
///
/// If the key exists, that is the offset of its last record. The leader then rejects the append,
/// unless it recognizes a retry of the very request that has stored the key.
async fn search(
    context: &Context,
    throttle: &Throttle,
    request: &ProduceRequest,
    partition: u32,
    key: &Bytes,
    call: RequestContext,
) -> Result<u64, Error> {
    let target = context.target(&request.topic, &request.topic_id, partition).await?;
    let search = LastRecord { context, throttle, topic: &request.topic, key, call };
    Ok(match search.find(target, 0).await? {
        (Some(last), _) if last.value.is_some() => last.offset,
        // A tombstone deletes the key.
        (_, end) => end,
    })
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

/// Appends a batch to the local replica if its condition holds. [`produce`] has made `position`.
pub(super) async fn append(
    context: Context,
    handle: Handle,
    checked: ValidatedRequest,
    position: Position,
) -> Result<ProduceResponse, Error> {
    let mut condition = Condition {
        key: position.key,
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
    match checked.checked_response(&context, outcome).await {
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
