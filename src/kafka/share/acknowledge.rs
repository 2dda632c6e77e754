//! Settles the acknowledgements in ShareAcknowledge and ShareFetch requests.
//!
//! | Kafka | queue |
//! |---|---|
//! | Accept | Ack |
//! | Release | Nack, with the usual backoff |
//! | Reject | Nack that makes a dead letter |
//! | Renew | Extend |
//! | the client closes its session | Release for all: a bad record often ends its program |
//!
//! # Invariants
//! * A consumer settles only the deliveries of its own session, so that it cannot finish a record
//!   that another worker holds.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use quipu_api::Error;
use quipu_api::gate::to;
use quipu_api::queue::settle;
use quipu_api::tasks::join_limited;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::{AckRequest, ExtendRequest, NackRequest};
use tokio::time::Instant;

use super::session::{CLOSE, Held, OPEN, PartitionId, Session};
use super::{call_to_leaders, queue};
use crate::client::Client;
use crate::error::{
    INVALID_RECORD_STATE, INVALID_REQUEST, INVALID_SHARE_SESSION_EPOCH, REQUEST_TIMED_OUT, Refusal,
};
use crate::messages::share::{
    AcknowledgementBatch, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
    ShareAcknowledgedPartition, ShareAcknowledgedTopic, ShareTopic,
};

/// Maximum number of partitions that are settled concurrently.
const AT_ONCE_MAX: usize = 32;

/// What a client has decided about a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Decision {
    Accept,
    Release,
    Reject,
    Renew,
    /// The session has ended before the client has acknowledged the record.
    Close,
    /// The session has ended before the client has got the record.
    Undelivered,
}

/// The offsets and receipts of the records in one partition, by decision.
pub(super) type Decisions = BTreeMap<Decision, Vec<(i64, String)>>;

/// Serves a ShareAcknowledge request.
pub(crate) async fn acknowledge(
    client: Client,
    request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let group = request.group_id.unwrap_or_default();
    let epoch = request.share_session_epoch;
    let served = async {
        let allowed = client
            .caller
            .authorize::<to::UseGroup>(&group)
            .await
            .map_err(|error| client.refusal(&error))?;
        if epoch == OPEN {
            return Err(Refusal::new(
                INVALID_SHARE_SESSION_EPOCH,
                "only ShareFetch opens a session",
            ));
        }
        let member = request.member_id.as_deref().unwrap_or_default();
        let session = client.server.shares.sessions.admit(&client, &allowed, member, epoch)?;
        let decided = decide_all(&session, &request.topics);
        let results = settle_all(&client, &session, decided).await;
        if epoch == CLOSE {
            release_all(&client, &session).await;
        }
        Ok(results)
    };
    let served = served.await;
    let (error_code, error_message) = Refusal::fields(&served);
    let mut topics: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ((topic_id, partition_index), result) in served.unwrap_or_default() {
        let (error_code, error_message) = Refusal::fields(&result);
        let partition = ShareAcknowledgedPartition {
            partition_index,
            error_code,
            error_message,
            ..Default::default()
        };
        topics.entry(topic_id).or_default().push(partition);
    }
    let topics = topics
        .into_iter()
        .map(|(topic_id, partitions)| ShareAcknowledgedTopic { topic_id, partitions });
    ShareAcknowledgeResponse {
        error_code,
        error_message,
        acquisition_lock_timeout_ms: queue::lease_ms(&client, &group) as i32,
        responses: topics.collect(),
        ..Default::default()
    }
}

/// Looks up the records that a request acknowledges, for each partition that it names.
pub(super) fn decide_all(
    session: &Session,
    topics: &[ShareTopic],
) -> BTreeMap<PartitionId, Result<Decisions, Refusal>> {
    let mut batches: BTreeMap<PartitionId, Vec<&AcknowledgementBatch>> = BTreeMap::new();
    for topic in topics {
        for partition in &topic.partitions {
            let of_partition =
                batches.entry((topic.topic_id, partition.partition_index)).or_default();
            of_partition.extend(&partition.acknowledgement_batches);
        }
    }
    let state = session.state();
    batches
        .into_iter()
        .map(|(partition, batches)| (partition, decide(&state.held, partition, &batches)))
        .collect()
}

/// Finds the receipts for the acknowledgements in one partition. Fails unless all acknowledgements
/// are valid, and the session holds all their records.
fn decide(
    held: &BTreeMap<(PartitionId, i64), Held>,
    partition: PartitionId,
    batches: &[&AcknowledgementBatch],
) -> Result<Decisions, Refusal> {
    let invalid = |text| Refusal::new(INVALID_REQUEST, text);
    let not_held =
        || Refusal::new(INVALID_RECORD_STATE, "the client does not have one of these records");
    let mut decisions = Decisions::new();
    let mut last_offset = -1;
    for batch in batches {
        if batch.first_offset <= last_offset || batch.last_offset < batch.first_offset {
            return Err(invalid("the ranges of offsets must ascend, and must not overlap"));
        }
        last_offset = batch.last_offset;
        let count = batch.last_offset.abs_diff(batch.first_offset) + 1;
        let types = &batch.acknowledge_types;
        if types.len() != 1 && types.len() as u64 != count {
            return Err(invalid("a range needs one type, or one type for each offset"));
        }
        // A client can name a range of any length, so this loop walks the records that the client
        // has.
        let mut found = 0;
        let records = held.range((partition, batch.first_offset)..=(partition, batch.last_offset));
        for (((_, offset), held), kind) in records.zip(types.iter().cycle()) {
            let decision = match kind {
                // This type stands for an offset without a record, and Quipu delivers no such
                // offset.
                0 => return Err(not_held()),
                1 => Decision::Accept,
                2 => Decision::Release,
                3 => Decision::Reject,
                4 => Decision::Renew,
                _ => return Err(invalid("the type of an acknowledgement is unknown")),
            };
            decisions.entry(decision).or_default().push((*offset, held.receipt.clone()));
            found += 1;
        }
        if found != count {
            return Err(not_held());
        }
    }
    Ok(decisions)
}

/// Stores the valid decisions, and returns the result for each partition.
pub(super) async fn settle_all(
    client: &Client,
    session: &Session,
    decided: BTreeMap<PartitionId, Result<Decisions, Refusal>>,
) -> Vec<(PartitionId, Result<(), Refusal>)> {
    let mut settling = Vec::new();
    for (partition, decisions) in decided {
        settling.push(async move {
            match decisions {
                Ok(decisions) => {
                    (partition, settle_partition(client, session, partition, decisions).await)
                }
                Err(refusal) => (partition, Err(refusal)),
            }
        });
    }
    join_limited(AT_ONCE_MAX, settling).await
}

/// Returns all records of a closed session to the queue. After an error, they return when their
/// leases end.
pub(super) async fn release_all(client: &Client, session: &Session) {
    let mut by_partition: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
    let held = std::mem::take(&mut session.state().held);
    for ((partition, offset), held) in held {
        by_partition.entry(partition).or_default().push((offset, held.receipt));
    }
    let decided = by_partition
        .into_iter()
        .map(|(partition, records)| (partition, Ok([(Decision::Close, records)].into())));
    settle_all(client, session, decided.collect()).await;
}

/// Stores the decisions for one partition in the queue, and updates the records of the session.
async fn settle_partition(
    client: &Client,
    session: &Session,
    partition: PartitionId,
    decisions: Decisions,
) -> Result<(), Refusal> {
    let lease_ms = queue::lease_ms(client, &session.group);
    let mut result = Ok(());
    for (decision, records) in decisions {
        for records in records.chunks(settle::RECEIPTS_MAX) {
            let receipts = records.iter().map(|(_, receipt)| receipt.clone()).collect();
            // After an error, the session keeps the records, so that the client can try again.
            let lost = store(client, decision, receipts, lease_ms).await.map_err(|error| {
                match error.effect() {
                    Effect::Final => client.refusal(&error),
                    _ => Refusal::new(REQUEST_TIMED_OUT, error.to_string()),
                }
            })?;
            let lost: HashSet<_> = lost.into_iter().collect();
            if !lost.is_empty() {
                result = Err(Refusal::new(
                    INVALID_RECORD_STATE,
                    "the lease of a record has ended, and the queue has delivered it again",
                ));
            }
            let mut state = session.state();
            for (offset, receipt) in records {
                let key = (partition, *offset);
                let Some(held) = state.held.get_mut(&key) else { continue };
                if held.receipt != *receipt {
                    // The client has got the record again meanwhile, and must still settle it.
                    continue;
                }
                if decision == Decision::Renew && !lost.contains(receipt) {
                    held.lease_end = Instant::now() + Duration::from_millis(lease_ms);
                } else {
                    state.held.remove(&key);
                }
            }
            state.count_memory();
        }
    }
    result
}

/// Makes the call for a decision. Returns the receipts that are no longer valid.
async fn store(
    client: &Client,
    decision: Decision,
    receipts: Vec<String>,
    lease_ms: u64,
) -> Result<Vec<String>, Error> {
    let call = call_to_leaders(0);
    let error = match decision {
        Decision::Accept => {
            return Ok(client.caller.call(AckRequest { receipts }, call).await?.lost);
        }
        Decision::Renew => {
            let request = ExtendRequest { receipts, lease_ms, may_shorten: false };
            return Ok(client.caller.call(request, call).await?.lost);
        }
        Decision::Release => "a Kafka client has released the record",
        Decision::Reject => "a Kafka client has rejected the record",
        Decision::Close => "a Kafka client has closed without acknowledging the record",
        Decision::Undelivered => "",
    };
    let is_undelivered = decision == Decision::Undelivered;
    let request = NackRequest {
        receipts,
        error: error.to_owned(),
        dead_letter: decision == Decision::Reject,
        postpone: is_undelivered,
        // A record that no worker has seen needs no backoff.
        retry_after_ms: if is_undelivered { Some(0) } else { None },
    };
    Ok(client.caller.call(request, call).await?.lost)
}
