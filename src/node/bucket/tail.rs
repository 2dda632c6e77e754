//! Tails: the entries that are in no object yet. Each node uploads one tail at each interval.
//!
//! ```text
//! index, u32 CRC-32 | checkpoint of the metadata, u32 CRC-32 | entries of the first row | entries of the second row | ...
//! ```
//!
//! The index has a [`Row`] for each partition that the node leads. A row has only the entries that no earlier row of its writer
//! has. Only the leader of the metadata adds the metadata. A large tail is split into several tails.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Checkpoint, topic_of};
use quipu_engine::partition::Handle;
use quipu_engine::partition::archive::{Archive, encode_entries, is_news, seal};
use quipu_engine::storage::{self, Access, Entry, LogReader};
use quipu_engine::wait;
use quipu_protocol::types::{Id, LogId};
use tokio::time::{Instant, sleep};

use super::owner::Permit;
use super::{is_active, is_uploaded, random, wait_for_bucket};
use crate::api::bucket::store::Store;
use crate::api::{Context, Error, clock};

/// A replica that leads now has also led this long ago, or no other replica has. Asking a majority instead would wake all
/// idle partitions.
pub(super) const LEADERSHIP_DELAY_MS: i64 = 5_000;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The name of a tail. Names are ordered by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct TailName {
    pub(super) time_ms: i64,
    pub(super) node: u64,
    random: u64,
    pub(super) index_bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Index {
    #[prost(message, required, tag = "1")]
    pub(super) cluster: Id,
    /// 0 if the tail has no metadata.
    #[prost(uint64, tag = "2")]
    pub(super) metadata_bytes: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) rows: Vec<Row>,
}

/// The end of a log.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Row {
    #[prost(message, required, tag = "1")]
    pub(super) log: Id,
    /// The objects and the tails have all entries that were committed before this time.
    #[prost(int64, tag = "2")]
    pub(super) complete_ms: i64,
    #[prost(message, optional, tag = "3")]
    pub(super) archive: Option<Archive>,
    #[prost(uint64, tag = "4")]
    pub(super) log_start: u64,
    /// A random number of the leader. 0 if the topic is not uploaded, so that the row only keeps its objects for readers.
    #[prost(uint64, tag = "5")]
    pub(super) writer: u64,
    /// The time of the oldest tail that has entries after the archive.
    #[prost(int64, tag = "6")]
    pub(super) since_ms: i64,
    /// The last entry in the objects and tails.
    #[prost(uint64, tag = "7")]
    pub(super) last_index: u64,
    /// The place of the row's entries, counted from the end of the index.
    #[prost(uint64, tag = "8")]
    pub(super) position: u64,
    #[prost(uint64, tag = "9")]
    pub(super) bytes: u64,
}

/// The rows that a leader has uploaded.
#[derive(Debug)]
struct Writer {
    term: u64,
    id: u64,
    /// The time and the last index of each tail with entries after the archive.
    tails: VecDeque<(i64, u64)>,
    /// The entries up to this index are in a tail, or are no news.
    checked_index: u64,
    complete_ms: Option<i64>,
}

/// A tail that is being built.
struct Draft {
    time_ms: i64,
    index: Index,
    parts: Vec<Bytes>,
    bytes: u64,
}

impl fmt::Display for TailName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tails/{:013}_{}_{}_{}", self.time_ms, self.node, self.random, self.index_bytes)
    }
}

impl TailName {
    /// Parses the output of `Display`. Returns `None` for the path of any other file.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let mut fields = path.strip_prefix("tails/")?.split('_');
        let name = Self {
            time_ms: fields.next()?.parse().ok()?,
            node: fields.next()?.parse().ok()?,
            random: fields.next()?.parse().ok()?,
            index_bytes: fields.next()?.parse().ok()?,
        };
        (name.to_string() == path).then_some(name)
    }
}

/// Uploads tails. Runs forever.
pub(super) async fn run(context: Context, permit: Arc<Permit>, object_bytes: u64) {
    let interval = context.limits().bucket.tail_interval;
    let flushes = &context.bucket().flushes;
    let mut tails = Tails { context: context.clone(), object_bytes, writers: HashMap::new() };
    loop {
        if !context.node().state().bucket().is_some_and(is_active) {
            wait_for_bucket(&context, is_active).await;
            context
                .bucket()
                .saved_until_ms
                .store(quipu_protocol::types::now_ms(), Ordering::Relaxed);
        }
        let next = Instant::now() + interval;
        // A tail with a wrong time would mislead restores and the cleaner.
        let (Some(store), Ok(now_ms)) =
            (permit.store(&context), clock::read_confirmed(context.node()))
        else {
            sleep(RETRY_PAUSE.min(interval)).await;
            continue;
        };
        let result = flushes.serve_with(tails.upload(&store, now_ms)).await;
        context.bucket().report("tail", result.as_ref().err().map(Error::to_string));
        let next = if result.is_ok() { next } else { next.min(Instant::now() + 5 * RETRY_PAUSE) };
        wait::until(next, flushes.wait_for_request()).await;
    }
}

struct Tails {
    context: Context,
    /// The maximum size of a row, and the size at which a tail is split.
    object_bytes: u64,
    writers: HashMap<LogId, Writer>,
}

impl Tails {
    async fn upload(&mut self, store: &Store, now_ms: i64) -> Result<(), Error> {
        let node = self.context.node().clone();
        let state = node.state();
        let mut draft = self.draft(now_ms);
        // Only the newest metadata has all topics that were created before this time.
        if node.leads_metadata() && self.context.refresh().await {
            draft.index.metadata_bytes = draft.push(metadata_of(&node.state()));
        }
        let handles = node.registry().select(Handle::is_leader);
        self.writers.retain(|log, writer| {
            node.replica(*log).is_some_and(|handle| handle.status().term == writer.term)
        });
        for handle in &handles {
            let Some(topic) = topic_of(handle.group()).and_then(|(id, _)| state.topic(id)) else {
                continue;
            };
            if let Err(error) = self.add_row(&mut draft, handle, is_uploaded(topic)).await {
                tracing::debug!(log = %handle.group(), %error, "a partition has no row in this tail");
            }
            if draft.bytes >= self.object_bytes {
                self.put(store, std::mem::replace(&mut draft, self.draft(now_ms))).await?;
            }
        }
        self.put(store, draft).await?;
        // A partition without a row counts from the last time at which the node was up to date.
        let saved = &self.context.bucket().saved_until_ms;
        let complete_ms = |handle: &Handle| {
            self.writers
                .get(&handle.group())
                .map(|writer| writer.complete_ms.unwrap_or(saved.load(Ordering::Relaxed)))
        };
        saved.store(
            handles.iter().filter_map(complete_ms).min().unwrap_or(now_ms),
            Ordering::Relaxed,
        );
        Ok(())
    }

    fn draft(&self, time_ms: i64) -> Draft {
        let index = Index { cluster: self.context.node().cluster().0.into(), ..Index::default() };
        Draft { time_ms, index, parts: Vec::new(), bytes: 0 }
    }

    async fn add_row(
        &mut self,
        draft: &mut Draft,
        handle: &Handle,
        is_uploaded: bool,
    ) -> Result<(), Error> {
        let log = handle.group();
        // The log start is read first: the cleaner may keep too much, but not too little.
        let status = handle.status();
        let archive = handle.archive().await?;
        let complete_ms = draft.time_ms - LEADERSHIP_DELAY_MS;
        let mut row = Row {
            log: log.0.into(),
            complete_ms,
            archive,
            log_start: status.log_start,
            since_ms: draft.time_ms,
            ..Row::default()
        };
        if !is_uploaded {
            self.writers.remove(&log);
            draft.index.rows.push(row);
            return Ok(());
        }
        let new = || Writer {
            term: status.term,
            id: random(),
            tails: VecDeque::new(),
            checked_index: 0,
            complete_ms: None,
        };
        let writer = self.writers.entry(log).or_insert_with(new);
        // The first object follows in a moment.
        let archived =
            archive.filter(|archive| !archive.is_inherited).ok_or(Error::Overloaded)?.last_index();
        writer.tails.retain(|(_, last_index)| *last_index > archived);
        row.writer = writer.id;
        row.since_ms = writer.tails.front().map_or(draft.time_ms, |(time_ms, _)| *time_ms);
        row.last_index = writer.tails.back().map_or(archived, |(_, last_index)| *last_index);
        if status.committed_index > row.last_index.max(writer.checked_index) {
            let reader = handle.reader().clone();
            let (first, last, bytes_max) =
                (row.last_index + 1, status.committed_index, self.object_bytes);
            let entries =
                self.context.read_cold(move || read(&reader, first, last, bytes_max)).await??;
            let end = entries.last().expect("a read returns an entry or fails").header;
            if end.index < last {
                row.complete_ms = complete_ms.min(end.append_time_ms.saturating_sub(1));
            }
            if end.index < last || entries.iter().any(is_news) {
                row.position = draft.bytes;
                row.bytes = draft.push(encode_entries(&entries));
                row.last_index = end.index;
            } else {
                writer.checked_index = last;
            }
        }
        if !handle.is_leader() || handle.status().term != writer.term {
            return Err(self.context.not_leader(log));
        }
        draft.index.rows.push(row);
        Ok(())
    }

    async fn put(
        &mut self,
        store: &Store,
        Draft { time_ms, index, mut parts, .. }: Draft,
    ) -> Result<(), Error> {
        parts.insert(0, seal(&index));
        let name = TailName {
            time_ms,
            node: self.context.node().id().0,
            random: random(),
            index_bytes: parts[0].len() as u64,
        };
        store.put(&name.to_string(), parts).await?;
        // DURABILITY: entries count as uploaded only now. After a failure, the next tail has them again.
        for row in index.rows {
            let Some(writer) = self.writers.get_mut(&LogId(row.log.uuid())) else { continue };
            writer.complete_ms = Some(row.complete_ms);
            if row.bytes > 0 {
                writer.tails.push_back((time_ms, row.last_index));
            }
        }
        Ok(())
    }
}

impl Draft {
    /// Appends a part, and returns its length.
    fn push(&mut self, part: Bytes) -> u64 {
        let len = part.len() as u64;
        self.bytes += len;
        self.parts.push(part);
        len
    }
}

/// Reads about `bytes_max` bytes of the entries from `first` to `last`.
fn read(reader: &LogReader, first: u64, last: u64, bytes_max: u64) -> storage::Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_max && first + entries.len() as u64 <= last {
        let known = entries.len();
        reader.read(
            first + known as u64,
            last,
            (bytes_max - bytes) as usize,
            Access::Blocking,
            &mut entries,
        )?;
        bytes += entries[known..].iter().map(|entry| entry.header.frame_bytes()).sum::<u64>();
    }
    Ok(entries)
}

/// Encodes the metadata without links, because links have the tokens of other clusters.
fn metadata_of(state: &State) -> Bytes {
    let checkpoint = Checkpoint::decode(state.checkpoint()).expect("the state has encoded it");
    seal(&Checkpoint { links: Vec::new(), ..checkpoint })
}
