//! The records of a former primary that never reached the new one.
//!
//! Their topic is set aside as a whole, and copied again. Truncating it instead would touch Raft,
//! mapped files and the bucket, and would leave no place for these records.
//!
//! # Invariants
//! * A record leaves a topic that is set aside only after the primary has stored it, or because the
//!   operator discards the topic.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Buf as _;
use futures_util::future::join_all;
use prost::Message as _;
use quipu_api::page::Page;
use quipu_api::peer::RequestContext;
use quipu_api::progress::partitions::partitions_of;
use quipu_api::queue::content::read_from;
use quipu_api::tasks::{Failures, Task};
use quipu_api::write::produce::produce;
use quipu_api::{Context, Error, Freshness, Route};
use quipu_engine::cluster::command::{
    CommandKind, DeleteTopic, Id, Node, NoteResent, SetAside, Topic, Unsent,
};
use quipu_engine::cluster::{State, tick};
use quipu_engine::group::{Group, Mode, subscription};
use quipu_engine::partition::{Handle, QueueRef};
use quipu_engine::wait;
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::proto::v1::{self as api, DivergedTopic, LogRecord, RecordBatch};
use quipu_protocol::skips;
use quipu_protocol::types::sequence_after;

use super::status::hash;
use crate::source::{Source, unreachable};

/// The limits of the batch that one call resends. An interrupted call must form the same batch
/// again, so that the primary recognizes it.
const BATCH_RECORDS: usize = 1_000;
const BATCH_BYTES: usize = 256 << 10;
/// The number of offsets after which a call stops reading, even if it has found nothing to resend.
const SCANNED_MAX: u64 = 100_000;
/// The first of the producer ids with which records are resent.
const RESENDERS: u64 = 1 << 62;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// A partition of a topic that is set aside, on its leader.
struct Leader<'a> {
    context: &'a Context,
    topic: &'a Topic,
    past: &'a SetAside,
    partition: u32,
    handle: Handle,
}

impl<'a> Leader<'a> {
    /// Returns the partitions of a topic that this node leads.
    async fn all(context: &'a Context, topic: &'a Topic, past: &'a SetAside) -> Vec<Self> {
        let mut led = Vec::new();
        for (partition, (log, _)) in (0..).zip(topic.logs()) {
            let Route::Local(handle) = context.route(log, None) else { continue };
            // Until the partition is open, the progress of its groups is not final.
            if handle.role().await.is_ok_and(|it| it.role.version >= topic.role.version) {
                led.push(Self { context, topic, past, partition, handle });
            }
        }
        led
    }

    async fn open_records(
        &self,
        queue: Id,
        kind: OpenRecordKind,
        from_offset: u64,
    ) -> Result<Vec<OpenRecord>, Error> {
        let count_max = BATCH_RECORDS as u32;
        let request =
            ListOpenRequest { from_offset, count_max, kind: kind.into(), ..Default::default() };
        Ok(self.handle.open_records(queue, request).await?)
    }

    /// Returns the first record from `offset` on that has left the log, but that a queue still
    /// keeps, such as a delayed job.
    async fn next_kept(&self, offset: u64) -> Result<Option<OpenRecord>, Error> {
        let log_start = self.handle.log_start();
        if offset >= log_start {
            return Ok(None);
        }
        let mut kept = Vec::new();
        for position in self.handle.group_positions().await? {
            if position.queue.is_some() {
                let open = self.open_records(position.group, OpenRecordKind::Kept, offset).await?;
                kept.extend(open.into_iter().next());
            }
        }
        Ok(kept.into_iter().filter(|open| open.offset < log_start).min_by_key(|open| open.offset))
    }

    /// Removes the jobs that the topic's own queue has finished from `offsets`.
    async fn retain_unfinished(&self, offsets: &mut BTreeSet<u64>) -> Result<(), Error> {
        let (Some(queue), Some(&first)) = (self.past.owner, offsets.first()) else { return Ok(()) };
        let cursor = self.handle.scan_start(QueueRef { group: queue, start: 0 }).await?.cursor;
        let last = *offsets.last().expect("there is an offset");
        let open = self.unfinished(queue, first..last + 1).await?;
        offsets.retain(|offset| *offset >= cursor || open.contains(offset));
        Ok(())
    }

    /// Returns the records among `offsets` that a queue has passed without finishing them.
    async fn unfinished(&self, queue: Id, offsets: Range<u64>) -> Result<BTreeSet<u64>, Error> {
        let mut open = BTreeSet::new();
        for kind in [OpenRecordKind::Unfinished, OpenRecordKind::Dead] {
            let mut from = offsets.start;
            while from < offsets.end {
                let page = self.open_records(queue, kind, from).await?;
                let Some(end) = page.last() else { break };
                from = end.offset + 1;
                open.extend(page.iter().map(|it| it.offset).filter(|it| offsets.contains(it)));
            }
        }
        Ok(open)
    }

    /// Returns the next records to resend, and the offset after them. That is `None` at the end.
    async fn next_batch(
        &self,
        offset: u64,
        call: RequestContext,
    ) -> Result<(Vec<LogRecord>, Option<u64>), Error> {
        let decode = |bytes| {
            LogRecord::decode(bytes).map_err(|_| Error::Unexpected("a stored record is invalid"))
        };
        if let Some(OpenRecord { offset, record: Some(record), .. }) =
            self.next_kept(offset).await?
        {
            return Ok((vec![decode(record)?], Some(offset + 1)));
        }
        let partition = partitions_of(self.topic).nth(self.partition as usize).expect("it is led");
        let bytes_max =
            self.topic.config.batch_bytes_max.map_or(usize::MAX, |max| max as usize / 2);
        let end = self.handle.status().high_watermark;
        let first = offset.max(self.handle.log_start());
        let mut next = first;
        let mut records = Vec::new();
        let mut bytes = 0;
        while next < end {
            if records.is_empty() && next - first > SCANNED_MAX {
                return Ok((records, Some(next)));
            }
            // A read omits the records of aborted transactions.
            let mut read = read_from(self.context, &partition, next..end, call).await?;
            let mut offsets = read.contents.keys().copied().collect();
            self.retain_unfinished(&mut offsets).await?;
            for offset in offsets {
                let content = read.contents.remove(&offset).expect("the offset is one of its keys");
                bytes += content.record.len();
                let is_full = records.len() == BATCH_RECORDS || bytes > BATCH_BYTES.min(bytes_max);
                if is_full && !records.is_empty() {
                    return Ok((records, Some(offset)));
                }
                records.push(decode(content.record)?);
            }
            next = read.end;
        }
        Ok((records, None))
    }

    /// Returns the number of records that were not resent, and how many of them all groups of this
    /// cluster had finished.
    async fn count(&self, state: &State) -> Result<(u64, u64), Error> {
        let Some(unsent) = self.past.diverged.get(&self.partition) else { return Ok((0, 0)) };
        let first = unsent.offset.max(self.handle.log_start());
        let end = self.handle.status().high_watermark;
        let skips = self.handle.skips().await?;
        let mut passed = Vec::new();
        let mut unfinished = BTreeSet::new();
        for position in self.handle.group_positions().await? {
            let group = state.defined_groups().get(position.group);
            let is_link = group.is_some_and(|group| group.mode() == Mode::Link);
            let is_peer = state.pair().peer.as_ref().is_some_and(|it| it.cluster == position.group);
            if let Some(queue) = position.queue {
                passed.push(queue.cursor);
                unfinished.extend(self.unfinished(position.group, unsent.offset..end).await?);
            } else if !is_link && !is_peer {
                passed.extend(position.offset);
            }
        }
        let passed = passed.into_iter().min().unwrap_or(0).clamp(first.min(end), end);
        // Queues keep the unfinished records that have left the log.
        let kept = unfinished.iter().filter(|offset| **offset < first).count() as u64;
        let open = unfinished.iter().filter(|offset| (first..passed).contains(offset)).count();
        let processed = skips::count(&skips, first..passed).saturating_sub(open as u64);
        Ok((skips::count(&skips, first..end) + kept, processed))
    }

    /// Returns true if a record from `offset` on is in the log, or kept by a queue.
    async fn has_records(&self, offset: u64) -> Result<bool, Error> {
        let in_log = offset.max(self.handle.log_start())..self.handle.status().high_watermark;
        let count = skips::count(&self.handle.skips().await?, in_log);
        Ok(count > 0 || self.next_kept(offset).await?.is_some())
    }

    async fn note(&self, before: Unsent, after: Option<Unsent>) -> Result<(), Error> {
        let note = NoteResent { topic: self.topic.id, partition: self.partition, before, after };
        self.context.propose(CommandKind::NoteResent(note)).await.map(drop)
    }

    /// Deletes the records that this cluster has copied again, so that they take no space twice.
    async fn clean_up(&self, state: &State) -> Result<(), Error> {
        let end = self.handle.status().high_watermark;
        let unsent = self.past.diverged.get(&self.partition).copied();
        let mut deletable = unsent.map_or(end, |unsent| unsent.offset.min(end));
        if !self.past.is_replaced {
            // DURABILITY: if the primary is lost now, the rest exists only here.
            let mirror = state.topic_with_root(self.past.root).filter(|it| it.origin().is_some());
            let replica =
                mirror.and_then(|it| self.context.node().replica(it.log_id(self.partition)));
            deletable = deletable.min(replica.map_or(0, |replica| replica.status().high_watermark));
        }
        if deletable > self.handle.log_start() {
            self.handle.delete_records(deletable).await?;
        }
        if let Some(unsent) = unsent
            && !self.has_records(unsent.offset).await?
        {
            self.note(unsent, None).await?;
        }
        Ok(())
    }
}

/// Returns the reason why the records of a topic are resent only on request.
fn caution(state: &State, past: &SetAside) -> Option<&'static str> {
    match state.topic_with_root(past.root) {
        None => Some("the primary lacks this topic, or has another one of its name"),
        Some(topic) if topic.is_compacted() => {
            Some("the topic is compacted, so old values would replace newer ones")
        }
        Some(topic) if state.defined_groups().iter().any(|it| drops_oldest(it, topic)) => {
            Some("a queue has a maximum length, so old records could displace newer ones")
        }
        Some(_) => None,
    }
}

fn drops_oldest(queue: &Group, topic: &Topic) -> bool {
    let limit = queue.settings().max_length;
    limit.is_some_and(|limit| !limit.rejects_new) && subscription::reads(queue, topic)
}

/// Lists the topics that are set aside. Each node counts the records of the partitions that it
/// leads.
pub async fn list(
    context: &Context,
    request: api::ListDivergedRequest,
    call: RequestContext,
) -> Result<api::ListDivergedResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let mut topics = Vec::new();
    for (topic, past) in state.set_aside_topics().filter(|(it, _)| it.name >= request.page_token) {
        let mut shown = DivergedTopic {
            name: topic.name.clone(),
            former_name: past.name.clone(),
            partitions: past.diverged.keys().copied().collect(),
            caution: caution(&state, past).unwrap_or_default().to_owned(),
            ..DivergedTopic::default()
        };
        for leader in Leader::all(context, topic, past).await {
            let (records, processed) = leader.count(&state).await?;
            shown.records += records;
            shown.processed_records += processed;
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
                topics[at].records += part.records;
                topics[at].processed_records += part.processed_records;
            }
        }
    }
    let (topics, next) = Page::beside(&response).take(topics, usize::MAX);
    response.topics = topics;
    response.next_page_token = next.map_or_default(|topic| topic.name);
    Ok(response)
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
    let Some(&unsent) = past.diverged.get(&request.partition) else { return Ok(complete) };
    let log = topic.log_id(request.partition);
    match context.route(log, None) {
        Route::Remote(node) if call.may_forward => {
            return context.forward(node, request, call).await;
        }
        Route::Local(_) => {}
        Route::Remote(_) | Route::Unknown => return Err(context.not_leader(log)),
    }
    if !request.force
        && let Some(caution) = caution(&state, past)
    {
        return Err(Error::Precondition(format!("{caution}; name the topic to resend it anyway")));
    }
    let target = state.topic_named(&past.name).ok_or_else(|| {
        Error::Precondition(format!("create the topic {} in the primary first", past.name))
    })?;
    let led = Leader::all(context, topic, past).await;
    let leader = led.iter().find(|it| it.partition == request.partition);
    let leader = leader.ok_or(Error::NotReady("the partition is changing its role"))?;
    let (records, next) = leader.next_batch(unsent.offset, call).await?;
    let count = records.len() as u64;
    if count > 0 {
        // DURABILITY: the producer and its sequence derive from stored state. So the primary
        // recognizes the batch if this call is interrupted before it has noted its progress.
        let producer = api::ProducerSequence {
            producer_id: RESENDERS | (hash(log.0.as_bytes()).get_u64() % RESENDERS),
            producer_epoch: 0,
            base_sequence: sequence_after(0, unsent.resent as u32),
        };
        let append = api::ProduceRequest {
            topic: target.name.clone(),
            topic_id: target.root.uuid().to_string(),
            partition: Some(request.partition % target.partitions.len() as u32),
            batch: RecordBatch { records, ..Default::default() }.encode_to_vec().into(),
            producer: Some(producer),
            ..Default::default()
        };
        append_in_primary(context, &state, append, call).await?;
    }
    leader
        .note(unsent, next.map(|offset| Unsent { offset, resent: unsent.resent + count }))
        .await?;
    Ok(api::ResendDivergedResponse { records: count, is_complete: next.is_none() })
}

async fn append_in_primary(
    context: &Context,
    state: &State,
    request: api::ProduceRequest,
    call: RequestContext,
) -> Result<(), Error> {
    if !state.pair().is_standby() {
        let call = RequestContext { may_forward: true, ..call };
        return produce(context, request, call).await.map(drop);
    }
    let source = Source::of_peer(context, state);
    let sent = async { source.connect()?.call(request).await };
    match sent.await {
        Ok(_) => Ok(()),
        Err(error @ quipu_client::Error::Unavailable(_)) => {
            Err(unreachable(&source.servers, &error))
        }
        Err(error) => Err(Error::Precondition(format!("the primary refuses the records: {error}"))),
    }
}

/// Deletes what topics that are set aside no longer need to keep, and finally the topics.
pub(super) struct Cleanup(pub(super) Context);

impl Task for Cleanup {
    const NAME: &'static str = "standby_cleanup";
    const EFFECT: &'static str = "topics that are set aside keep records that exist twice";

    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.0;
        let state = context.node().state();
        let mut failures = Failures::default();
        for (topic, past) in state.set_aside_topics() {
            if past.is_replaced && past.diverged.is_empty() {
                if context.node().leads_metadata() {
                    let delete = DeleteTopic { id: topic.id, began_ms: None };
                    failures
                        .merge(context.propose(CommandKind::DeleteTopic(delete)).await.map(drop));
                }
                continue;
            }
            for leader in Leader::all(context, topic, past).await {
                if let Err(error) = leader.clean_up(&state).await {
                    failures.add(context.partition_name(leader.handle.log()), error);
                }
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        tick(CLEANUP_INTERVAL).await;
        let states = self.0.node().watch_state();
        wait::for_value(states, |state| state.set_aside_topics().next().is_some()).await;
    }
}
