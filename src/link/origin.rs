//! The origin's side of links: lists its topics, and sends the logs of its partitions.
//!
//! # Invariants
//! * Only committed entries are sent, so that a mirror never keeps records that the origin loses.

use std::collections::VecDeque;

use futures_util::stream::{StreamExt as _, unfold};
use quipu_api::access::View;
use quipu_api::lifetime::{Lifetime, Messages, StreamContext};
use quipu_api::page::Page;
use quipu_api::peer;
use quipu_api::topic_settings::Settings;
use quipu_api::{Context, Error, Freshness, Route};
use quipu_engine::cluster::command::{Id, PartitionAddition, Topic, topic_of};
use quipu_engine::partition::{
    CompactError, Handle, LogEnd, MirrorStart, NextPart, OriginPosition, encode_header,
    has_position, mirror_start_at, next_part, select_records,
};
use quipu_engine::raft::ReplicaStatus;
use quipu_engine::storage::{self, Access, Entry, LogReader, Tip};
use quipu_protocol::proto::{Method, v1 as api};
use quipu_protocol::skips::SKIP_OFFSETS;
use quipu_protocol::types::{LogId, NodeId, now_ms};
use tokio::sync::watch;
use uuid::Uuid;

use super::standby::pair_id;

/// Number of topics in a page.
const PAGE_SIZE: usize = 1_000;
/// Size of the entries in a response, unless a single one is larger. If the connection breaks, the
/// receiver loses only an incomplete response.
const ENTRIES_BYTES: usize = 128 << 10;
/// Size of a piece of a partition's state.
const STATE_BYTES: usize = 1 << 20;

/// Lists the topics that the user sees, for a link. A link copies no mirror topics, so that links
/// cannot form endless loops.
pub async fn describe(
    context: &Context,
    view: &View,
    request: api::DescribeOriginRequest,
) -> Result<api::DescribeOriginResponse, Error> {
    if Uuid::try_parse(&request.cluster_id).is_err() {
        // The caller needs the permission for the group of that cluster. Without a valid id, the
        // permission for any group has sufficed.
        return Err(Error::field("cluster_id", "the id of the requesting cluster"));
    }
    let state = context.state(Freshness::SinceStart).await?;
    let mut response = api::DescribeOriginResponse {
        cluster_id: pair_id(context, &state).uuid().to_string(),
        servers: state.nodes().map(|node| node.address.clone()).collect(),
        ..Default::default()
    };
    let topics = state.topics_from(&request.page_token);
    let is_visible = |topic: &Topic| {
        // A link must notice if its user may read only some topics of a queue.
        let of_queue = state.owner_of(topic).into_iter().flat_map(|queue| state.own_topics(queue));
        of_queue.chain([topic]).any(|topic| view.has_topic(&topic.name))
    };
    let topics = topics.filter(|topic| topic.is_shared() && is_visible(topic));
    let topics = topics.filter(|topic| request.with_mirrors || topic.origin().is_none());
    let (topics, next) = Page::beside(&response).take(topics.map(describe_topic), PAGE_SIZE);
    response.topics = topics;
    response.next_page_token = next.map_or_default(|topic| topic.name);
    Ok(response)
}

fn describe_topic(topic: &Topic) -> api::OriginTopic {
    let text = |id: Id| id.uuid().to_string();
    let shown = |PartitionAddition { log_ends }| api::PartitionAddition { log_ends };
    api::OriginTopic {
        name: topic.name.clone(),
        id: text(topic.id),
        partition_count: topic.partitions.len() as u32,
        config: Settings::of(topic).show(),
        root_id: text(topic.origin().map_or(topic.root, |origin| origin.root)),
        mirrored_cluster_id: topic.origin().and_then(|origin| origin.link).map_or_default(text),
        queue_id: topic.owner.map_or_default(text),
        additions: topic.additions.iter().cloned().map(shown).collect(),
    }
}

/// Serves a Pull call. If another node leads the partition, forwards the log from there.
pub async fn pull(
    context: Context,
    request: api::PullRequest,
    stream: StreamContext,
) -> Result<Messages<api::PullResponse>, Error> {
    let lifetime = stream.lifetime(&context);
    let opened = match PullStream::open(context.clone(), request.clone(), lifetime).await {
        Err(Error::NotLeader { leader: Some(leader), .. }) if stream.source.may_forward => {
            return forward_pull(&context, leader, request, stream).await;
        }
        opened => opened?,
    };
    let responses = unfold(Some(Box::new((opened, stream))), |open| async {
        let mut open = open?;
        match open.0.next().await {
            Ok(response) => Some((Ok(response), Some(open))),
            Err(error) => Some((Err(error), None)),
        }
    });
    Ok(responses.boxed())
}

/// Opens a Pull stream on the node `leader`, and relays its responses until that stream or the
/// lifetime of the caller's stream ends.
async fn forward_pull(
    context: &Context,
    leader: NodeId,
    request: api::PullRequest,
    stream: StreamContext,
) -> Result<Messages<api::PullResponse>, Error> {
    // This only counts the call for the metrics.
    context.counters().forward(Method::Pull);
    let channel = context.channel(leader)?;
    let opened = peer::forward_stream(channel, Method::Pull, request, stream.source).await?;
    let lifetime = stream.lifetime(context);
    let responses = unfold(Some((opened, lifetime, stream)), |open| async {
        let (mut opened, mut lifetime, stream) = open?;
        let response = tokio::select! {
            response = opened.message() => response.map_err(Error::from).transpose()?,
            end = &mut lifetime => Err(end.into()),
        };
        // An error ends the stream.
        let rest = if response.is_ok() { Some((opened, lifetime, stream)) } else { None };
        Some((response, rest))
    });
    Ok(responses.boxed())
}

/// Sends the committed entries of a partition, and waits for further ones.
struct PullStream {
    context: Context,
    handle: Handle,
    status: watch::Receiver<ReplicaStatus>,
    /// The next responses: pieces of a state.
    start: VecDeque<api::PullStart>,
    /// The position of the receiver after these responses.
    position: OriginPosition,
    phase: Phase,
    /// See [`api::PullRequest`].
    deleted_before: u64,
    /// The end of the receiver's records if the request names it, or else 0. It lies after
    /// `position` if the receiver reads records again.
    receiver_end: u64,
    /// The high watermark at which the receiver was last told the skips.
    skips_sent_at: u64,
    topic: String,
    lifetime: Lifetime,
}

/// The kind of data that the receiver of a log expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// A start: a checkpoint of the partition, and the position that the next entry follows.
    Start,
    /// The records whose entries have left the log, and then a start.
    Records,
    /// The entries after the receiver's position, unless they were deleted.
    Entries,
}

impl PullStream {
    /// Opens the stream on the leader of the partition.
    ///
    /// # Errors
    /// [`Error::NotLeader`]; [`Error::Diverged`] if the log has another entry at the requested
    /// position.
    async fn open(
        context: Context,
        request: api::PullRequest,
        lifetime: Lifetime,
    ) -> Result<Self, Error> {
        let api::PullRequest { topic, topic_id, partition, after, end, deleted_before } = request;
        let target = context.target(&topic, &topic_id, partition).await?;
        let Route::Local(handle) = context.route(target.log, None) else {
            return Err(context.not_leader(target.log));
        };
        let after = match &after[..] {
            [] => None,
            bytes => Some(
                OriginPosition::from_bytes(bytes)
                    .ok_or_else(|| Error::field("after", "a position of this protocol"))?,
            ),
        };
        // The leader must know all committed entries before it reports a divergence.
        handle.read_index().await?;
        let status = handle.watch();
        let log = handle.log();
        let position = after.unwrap_or(OriginPosition { log, tip: Tip::EMPTY });
        let start = VecDeque::new();
        let phase = match after {
            Some(after) if after.is_after_records() => Phase::Records,
            Some(_) => Phase::Entries,
            None => Phase::Start,
        };
        let mut stream = Self {
            context,
            handle,
            status,
            start,
            position,
            phase,
            deleted_before,
            receiver_end: end.as_ref().map_or(0, |end| end.offset),
            skips_sent_at: 0,
            topic: topic.clone(),
            lifetime,
        };
        let is_same = match (after, end) {
            (Some(after), _) => stream.has(after).await?,
            (None, Some(end)) => stream.start_at(end, target.topic()).await?,
            (None, None) => true,
        };
        if !is_same {
            // The receiver has entries or records that this log lacks.
            return Err(Error::Diverged { topic, partition });
        }
        Ok(stream)
    }

    /// Returns true if the log has the entry of this position, or has deleted it.
    async fn has(&mut self, position: OriginPosition) -> Result<bool, Error> {
        let log = self.handle.log();
        let last_index = self.status.borrow().committed_index;
        let read = move |reader: &LogReader, access| {
            has_position(reader, log, position, last_index, access)
        };
        self.read(read).await
    }

    /// Continues for a receiver that lacks deleted entries: with the records that compaction has
    /// left of them, or with the state before the next ones. Returns the records.
    async fn replace_deleted(&mut self) -> Result<Vec<Entry>, Error> {
        let log = self.handle.log();
        let end = self.position.tip.end_offset;
        let log_start = self.handle.log_start();
        let local_start = self.handle.committed().local_start();
        let handle = self.handle.clone();
        let part = if end.max(log_start) < local_start {
            // The next records are only in the bucket.
            let offsets = end.max(log_start)..local_start;
            let fetched = self
                .context
                .bucket()
                .read_archived(&handle, offsets.clone(), ENTRIES_BYTES)
                .await?;
            let offsets = offsets.start..fetched.next_offset.min(offsets.end);
            let select = move || {
                select_records(fetched.batches, &offsets)
                    .map(|records| Some(NextPart::Records(records, offsets.end)))
            };
            self.context.read_cold(select).await?
        } else {
            let part = self.context.read_cold(move || next_part(&handle, end)).await?;
            // DURABILITY: the part would skip records that have left the disk meanwhile.
            if self.handle.committed().local_start() != local_start {
                return Ok(Vec::new());
            }
            part
        };
        let part = part.map_err(|error| match error {
            CompactError::Fetch(error) => error.into(),
            CompactError::Storage(error) => error.into(),
            _ => Error::Unexpected("a stored batch is invalid"),
        })?;
        // DURABILITY: if compaction has removed a tombstone that the receiver lacks, the receiver
        // would keep the deleted key forever. Compaction can have removed the tombstone during the
        // read, so this check comes after the read.
        let deleted_before = self.handle.compaction().await?.deleted_before;
        let has_records = end.max(self.receiver_end) > log_start;
        if has_records && deleted_before > end.max(self.deleted_before) {
            let partition = topic_of(log).map_or(0, |(_, partition)| partition);
            return Err(Error::Diverged { topic: self.topic.clone(), partition });
        }
        match part.ok_or(Error::Unexpected("a log begins without a checkpoint"))? {
            NextPart::Start(start)
                if self.phase == Phase::Records
                    || start.position.tip.end_offset <= end.max(log_start) =>
            {
                self.phase = Phase::Entries;
                self.start_with(&start);
            }
            NextPart::Records(entries, next_offset) if self.phase == Phase::Records => {
                self.position = OriginPosition::after_records(log, next_offset);
                return Ok(entries);
            }
            // Even if compaction has left no record, the receiver must learn where the log starts.
            NextPart::Start(_) | NextPart::Records(..) => {
                self.phase = Phase::Records;
                self.deleted_before = deleted_before;
                let start = MirrorStart::before_records(log, end.max(log_start), deleted_before);
                self.start_with(&start);
            }
        }
        Ok(Vec::new())
    }

    /// Continues at the end of the receiver's log. Returns false if that log has other records.
    async fn start_at(&mut self, end: api::LogEnd, topic: Id) -> Result<bool, Error> {
        let state = self.context.node().state();
        let open = state.topic(topic).and_then(|topic| topic.role.steps().0);
        let role = self.handle.role().await?.role;
        if open.is_some_and(|open| role.version < open.version) {
            // The partition has not taken over yet.
            return Err(self.context.not_leader(self.handle.log()));
        }
        let receiver = LogId(Uuid::try_parse(&end.log_id).unwrap_or_default());
        let has_continued = role.has_continued(receiver, end.offset);
        let is_archived =
            (self.handle.log_start()..self.handle.committed().local_start()).contains(&end.offset);
        if is_archived || end.offset < self.handle.reader().compacted_end() {
            self.position = OriginPosition::after_records(self.handle.log(), end.offset);
            return Ok(has_continued);
        }
        let end =
            LogEnd { offset: end.offset, last_batch: end.last_batch, is_settled: end.is_settled };
        let handle = self.handle.clone();
        let last_index = self.status.borrow().committed_index;
        let read =
            move || mirror_start_at(handle.reader(), handle.log(), &end, last_index, has_continued);
        let start = self.context.read_cold(read).await??;
        if let Some(start) = &start {
            self.start_with(start);
        }
        self.phase = Phase::Entries;
        Ok(start.is_some())
    }

    /// Splits a start into the pieces that the next responses send.
    fn start_with(&mut self, start: &MirrorStart) {
        let MirrorStart { position, state, .. } = start;
        self.position = *position;
        let count = state.len().div_ceil(STATE_BYTES).max(1);
        let piece = |n: usize| api::PullStart {
            position: position.to_bytes(),
            state: state.slice(n * STATE_BYTES..state.len().min((n + 1) * STATE_BYTES)),
            is_complete: n + 1 == count,
            log_start_offset: self.handle.log_start(),
        };
        self.start = (0..count).map(piece).collect();
    }

    /// Returns the next response. Waits until there are committed entries.
    ///
    /// Not cancel safe.
    async fn next(&mut self) -> Result<api::PullResponse, Error> {
        loop {
            if let Some(start) = self.start.pop_front() {
                return self.response(Some(start), Vec::new()).await;
            }
            if !self.handle.is_leader() {
                return Err(self.context.not_leader(self.handle.log()));
            }
            let committed_index = self.status.borrow_and_update().committed_index;
            let last_index = committed_index.min(self.handle.reader().last_index());
            let next_index = self.position.tip.index + 1;
            if self.phase != Phase::Entries || next_index < self.handle.reader().first_index() {
                if let Some(entries) = self.archived_entries().await? {
                    return self.response(None, entries).await;
                }
                let records = self.replace_deleted().await?;
                if !records.is_empty() {
                    return self.response(None, records).await;
                }
            } else if next_index <= last_index {
                let entries = self.entries(next_index, last_index).await?;
                let last = entries.last().expect("a read returns an entry or fails");
                self.position.tip = last.header.tip();
                return self.response(None, entries).await;
            } else {
                tokio::select! {
                    // A closed channel means that the replica has stopped: it no longer leads.
                    changed = self.status.changed() => {
                        changed.map_err(|_| self.context.not_leader(self.handle.log()))?;
                    }
                    end = &mut self.lifetime => return Err(end.into()),
                }
            }
        }
    }

    /// Returns the next entries from the bucket, if it has them. Unlike records alone, entries keep
    /// the transactions that are open at the position of the receiver.
    async fn archived_entries(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        if self.phase != Phase::Entries {
            return Ok(None);
        }
        if self.position.tip.end_offset < self.handle.log_start() {
            // The next records of the receiver are deleted.
            return Ok(None);
        }
        if self.handle.status().archived.is_none_or(|archived| archived.end_offset == 0) {
            // No record of the partition is in the bucket.
            return Ok(None);
        }
        let Some(mut entries) =
            self.context.bucket().archived_entries(&self.handle, self.position).await?
        else {
            return Ok(None);
        };
        let mut bytes = 0;
        let mut count: usize = 0;
        for entry in &entries {
            bytes += entry.header.frame_bytes() as usize;
            if bytes > ENTRIES_BYTES {
                break;
            }
            count += 1;
        }
        // The first entry is sent even if it is too large.
        entries.truncate(count.max(1));
        self.position.tip = entries.last().map_or(self.position.tip, |last| last.header.tip());
        Ok(Some(entries))
    }

    async fn entries(&mut self, first_index: u64, last_index: u64) -> Result<Vec<Entry>, Error> {
        let read = move |reader: &LogReader, access| {
            let mut entries = Vec::new();
            match reader.read(first_index, last_index, ENTRIES_BYTES, access, &mut entries) {
                // The entries before a page that is not in memory or corrupt are sent first.
                Err(error) if entries.is_empty() => Err(error),
                _ => Ok(entries),
            }
        };
        self.read(read).await
    }

    /// Reads from the log. If the data is not in memory, reads on a thread that may wait for the
    /// disk.
    async fn read<T: Send + 'static>(
        &mut self,
        read: impl Fn(&LogReader, Access) -> storage::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        match read(self.handle.reader(), Access::NonBlocking) {
            Err(storage::Error::WouldBlock) => {
                let reader = self.handle.reader().clone();
                Ok(self.context.read_cold(move || read(&reader, Access::Blocking)).await??)
            }
            done => Ok(done?),
        }
    }

    async fn response(
        &mut self,
        start: Option<api::PullStart>,
        entries: Vec<Entry>,
    ) -> Result<api::PullResponse, Error> {
        let high_watermark = self.status.borrow().high_watermark;
        let mut skips = Vec::new();
        // Only such an advance can contain a skip.
        if high_watermark >= self.skips_sent_at + SKIP_OFFSETS {
            skips = self.handle.skips().await?;
            self.skips_sent_at = high_watermark;
        }
        let entry = |entry: Entry| api::PullEntry {
            header: encode_header(&entry.header),
            payload: entry.payload,
        };
        Ok(api::PullResponse {
            start,
            entries: entries.into_iter().map(entry).collect(),
            high_watermark,
            time_ms: now_ms(),
            skips,
        })
    }
}
