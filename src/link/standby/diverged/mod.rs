//! The records of a former primary that never reached the new one.
//!
//! Their topic is set aside as a whole, and copied again. Truncating it instead would touch Raft,
//! mapped files and the bucket, and would leave no place for these records.
//!
//! This file serves the operator's calls. `engine/cluster/set_aside.rs` has the stored state.
//!
//! | file | purpose |
//! |---|---|
//! | `records` | reads and counts the records of a partition |
//! | `caution` | decides whether resending them could do harm |
//! | `proof` | finds out which of them exist elsewhere |
//! | `cleanup` | deletes those |
//!
//! # Invariants
//! * A record leaves a topic that is set aside only when this cluster has it in another topic, or
//!   because the operator has deleted or discarded its topic.

mod caution;
mod cleanup;
mod proof;
mod records;

use bytes::Buf as _;
use futures_util::future::join_all;
use prost::Message as _;
use quipu_api::page::Page;
use quipu_api::peer::RequestContext;
use quipu_api::progress::buffered;
use quipu_api::write::produce::produce;
use quipu_api::{Context, Error, Freshness, Route};
use quipu_client as client;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Node, Resending, ResentRecord, SetAside, Topic, Unsent};
use quipu_protocol::proto::v1::{self as api, DivergedTopic, ErrorReason, LogRecord, RecordBatch};
use quipu_protocol::types::{Level, sequence_after};

pub(super) use self::cleanup::Cleanup;
use self::records::Leader;
use super::definitions::hash;
use crate::source::{Source, unreachable};

/// The first of the producer ids with which records are resent.
const RESENDERS: u64 = 1 << 62;

/// Lists the topics that are set aside. Each node describes the partitions that it leads.
pub async fn list(
    context: &Context,
    request: api::ListDivergedRequest,
    call: RequestContext,
) -> Result<api::ListDivergedResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let mut topics = Vec::new();
    for (topic, past) in state.set_aside_topics().filter(|(it, _)| it.name >= request.page_token) {
        let mut shown = describe_topic(&state, topic, past);
        let led = Leader::all(context, &state, topic, past).await;
        let described: Vec<_> = led.iter().map(|it| describe_partition(it, call)).collect();
        for part in buffered(described.into_iter()).await {
            add(&mut shown, part?);
        }
        topics.push(shown);
    }
    let mut response = api::ListDivergedResponse::default();
    if !call.may_forward {
        response.topics = topics;
        return Ok(response);
    }
    let nodes = state.nodes().map(Node::node_id);
    let others =
        nodes.filter(|id| *id != context.node().id() && context.node().liveness().is_heard(*id));
    for answer in join_all(others.map(|node| context.forward(node, request.clone(), call))).await {
        for part in answer?.topics {
            if let Ok(at) = topics.binary_search_by(|topic| topic.name.cmp(&part.name)) {
                add(&mut topics[at], part);
            }
        }
    }
    for topic in &mut topics {
        topic.partitions.sort_unstable();
        topic.partitions.dedup();
    }
    let (topics, next) = Page::beside(&response).take(topics, usize::MAX);
    response.topics = topics;
    response.next_page_token = next.map_or_default(|topic| topic.name);
    Ok(response)
}

/// Describes a topic as far as the metadata knows it.
fn describe_topic(state: &State, topic: &Topic, past: &SetAside) -> DivergedTopic {
    let unsent = past.diverged.iter().filter(|(_, unsent)| !unsent.is_complete());
    let caution = caution::of_topic(state, past).unwrap_or_default();
    DivergedTopic {
        name: topic.name.clone(),
        former_name: past.name.clone(),
        partitions: unsent.map(|(partition, _)| *partition).collect(),
        caution: caution.to_owned(),
        unprocessed_caution: caution.to_owned(),
        is_deleted: past.is_deleted,
        ..DivergedTopic::default()
    }
}

async fn describe_partition(
    leader: &Leader<'_>,
    call: RequestContext,
) -> Result<DivergedTopic, Error> {
    let standing = leader.standing(call).await?;
    let mut shown = DivergedTopic { shared_records: standing.unproven, ..Default::default() };
    if standing.unsent.is_complete() {
        return Ok(shown);
    }
    let counts = leader.count(standing.unsent).await?;
    shown.partitions = vec![leader.partition];
    shown.records = counts.records;
    shown.processed_records = counts.processed;
    shown.unprocessed_records = counts.unprocessed;
    if counts.records > 0 {
        let cautions = caution::of_partition(leader, &standing, call).await?;
        shown.caution = cautions.all.unwrap_or_default().to_owned();
        shown.unprocessed_caution = cautions.unprocessed.unwrap_or_default().to_owned();
    }
    Ok(shown)
}

/// Adds the description of further partitions to that of their topic.
fn add(topic: &mut DivergedTopic, part: DivergedTopic) {
    topic.partitions.extend(part.partitions);
    topic.records += part.records;
    topic.processed_records += part.processed_records;
    topic.unprocessed_records += part.unprocessed_records;
    topic.shared_records += part.shared_records;
    if topic.caution.is_empty() {
        topic.caution = part.caution;
    }
    if topic.unprocessed_caution.is_empty() {
        topic.unprocessed_caution = part.unprocessed_caution;
    }
}

/// Appends the next batch of a partition that is set aside to the primary's topic.
pub async fn resend(
    context: &Context,
    request: api::ResendDivergedRequest,
    call: RequestContext,
) -> Result<api::ResendDivergedResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let complete = api::ResendDivergedResponse { records: 0, is_complete: true };
    let found = state.set_aside_topics().find(|(topic, _)| topic.name == request.topic);
    let (topic, past) = found.ok_or_else(|| Error::UnknownTopic(request.topic.clone()))?;
    if request.partition as usize >= topic.partitions.len() {
        return Ok(complete);
    }
    let log = topic.log_id(request.partition);
    let handle = match context.route(log, None) {
        Route::Remote(node) if call.may_forward => {
            return context.forward(node, request, call).await;
        }
        Route::Local(handle) => handle,
        Route::Remote(_) | Route::Unknown => return Err(context.not_leader(log)),
    };
    let leader =
        Leader { context, state: &state, topic, past, partition: request.partition, handle };
    if !leader.is_open().await {
        return Err(Error::NotReady("the partition is changing its role"));
    }
    let standing = leader.standing(call).await?;
    let has_no_unprocessed = standing.unsent.details().unprocessed_end == u64::MAX;
    if standing.unsent.is_complete() || (request.unprocessed_only && has_no_unprocessed) {
        return Ok(complete);
    }
    if !request.force {
        let cautions = caution::of_partition(&leader, &standing, call).await?;
        let caution = if request.unprocessed_only { cautions.unprocessed } else { cautions.all };
        if let Some(caution) = caution {
            let text = format!("{caution}; name the topic to resend it anyway");
            return Err(Error::Precondition(text));
        }
    }
    let mut unsent = standing.unsent;
    if unsent.details().is_unprocessed_only != request.unprocessed_only {
        // The other selection of records forms other batches.
        unsent = unsent.next_round(request.unprocessed_only);
    }
    if state.level() < Level::SECOND && (unsent.resending.is_some() || !leader.is_shared_deleted())
    {
        let text = "the upgrade is not finalized: run `quipu cluster finalize`, or wait until the \
                    standby is ready and resend without `--unprocessed`";
        return Err(Error::Precondition(text.to_owned()));
    }
    if unsent != past.unsent(leader.partition) {
        // DURABILITY: a batch derives from stored state, so the next call sends the first one.
        leader.note(unsent).await?;
        return Ok(api::ResendDivergedResponse::default());
    }
    resend_batch(&leader, unsent, call).await
}

async fn resend_batch(
    leader: &Leader<'_>,
    unsent: Unsent,
    call: RequestContext,
) -> Result<api::ResendDivergedResponse, Error> {
    let name = &leader.past.name;
    let target = leader.state.topic_named(name).ok_or_else(|| {
        Error::Precondition(format!("create the topic {name} in the primary first"))
    })?;
    let (records, next) = leader.next_batch(unsent, call).await?;
    let count = records.len() as u64;
    let mut details = unsent.details();
    if count > 0 {
        match append(leader, target, unsent, records, call).await? {
            Some(last) => details.last = Some(last),
            None => {
                // The primary has forgotten the producer, because the last batch was long ago.
                leader.note(unsent.next_round(details.is_unprocessed_only)).await?;
                return Ok(api::ResendDivergedResponse::default());
            }
        }
    }
    let mut after = Unsent { resent: unsent.resent + count, ..unsent };
    if details.is_unprocessed_only {
        details = Resending { unprocessed_end: next.unwrap_or(u64::MAX), ..details };
    } else {
        after.offset = next.unwrap_or(u64::MAX);
    }
    after.resending = (leader.state.level() >= Level::SECOND).then_some(details);
    leader.note(after).await?;
    Ok(api::ResendDivergedResponse { records: count, is_complete: next.is_none() })
}

/// Appends records to the primary's topic, and returns the place of the last one. Returns `None` if
/// the primary does not know the producer of this round.
async fn append(
    leader: &Leader<'_>,
    target: &Topic,
    unsent: Unsent,
    records: Vec<LogRecord>,
    call: RequestContext,
) -> Result<Option<ResentRecord>, Error> {
    let Leader { context, state, .. } = leader;
    let count = records.len() as u64;
    let partition = leader.partition % target.partitions.len() as u32;
    // DURABILITY: the producer and its sequence derive from stored state. So the primary recognizes
    // the batch if this call is interrupted before it has noted its progress.
    let number = hash(leader.handle.log().0.as_bytes()).get_u64();
    let producer = api::ProducerSequence {
        producer_id: RESENDERS | (number.wrapping_add(unsent.details().round) % RESENDERS),
        producer_epoch: 0,
        base_sequence: sequence_after(0, unsent.resent as u32),
    };
    let request = api::ProduceRequest {
        topic: target.name.clone(),
        topic_id: target.root.uuid().to_string(),
        partition: Some(partition),
        batch: RecordBatch { records, ..Default::default() }.encode_to_vec().into(),
        producer: Some(producer),
        ..Default::default()
    };
    let stored = if state.pair().is_standby() {
        let source = Source::of_peer(context, state);
        match async { source.connect()?.call(request).await }.await {
            Ok(stored) => stored,
            Err(error) if error.reason() == ErrorReason::UnknownProducerId => return Ok(None),
            Err(error @ client::Error::Unavailable(_)) => {
                return Err(unreachable(&source.servers, &error));
            }
            Err(error) => {
                let text = format!("the primary refuses the records: {error}");
                return Err(Error::Precondition(text));
            }
        }
    } else {
        match produce(context, request, RequestContext { may_forward: true, ..call }).await {
            Err(error) if error.reason() == Some(ErrorReason::UnknownProducerId) => {
                return Ok(None);
            }
            stored => stored?,
        }
    };
    Ok(Some(ResentRecord { root: target.root, partition, offset: stored.base_offset + count - 1 }))
}
