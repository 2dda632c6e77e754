//! Uploads a tail at each interval, and checks that the bucket still has the earlier tails that
//! this tail builds on.
//!
//! # Invariants
//! * Entries count as uploaded only after the store has confirmed their tail. Otherwise, a restore
//!   could find a gap.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quipu_api::bucket::flush;
use quipu_api::bucket::store::Store;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness, clock};
use quipu_engine::cluster::State;
use quipu_engine::cluster::bucket::{Bucket, CheckEpoch};
use quipu_engine::partition::Handle;
use quipu_engine::partition::archive::{CLOCK_JUMP_MS, encode_entries, needs_backup, seal};
use quipu_engine::storage::{self, Access, Entry, LogReader};
use quipu_engine::wait;
use quipu_protocol::types::{Id, LogId, now_ms};
use tokio::time::{Instant, sleep_until};

use super::changes::{Changes, encode_checkpoint};
use super::history::topic_with;
use super::owner::Permit;
use super::tail::{Index, LEADERSHIP_DELAY_MS, Row, TailName};
use super::{is_active, is_uploaded, random, wait_for_bucket};

/// The pause while the node may not upload yet.
const PAUSE: Duration = Duration::from_secs(1);
/// The maximum size of the metadata's changes in one tail.
const CHANGES_BYTES_MAX: u64 = 16 << 20;
/// The number of intervals between two listings of the tails.
const CHECK_INTERVALS: u32 = 20;

/// The task that uploads the tails of this node.
pub(super) struct Tails {
    context: Context,
    permit: Arc<Permit>,
    /// The maximum size of a row, and the size at which a tail is split.
    object_bytes: u64,
    series: Option<Series>,
    /// The time of the next step, and true if a request for a tail can bring that step forward.
    due: (Instant, bool),
}

/// Consecutive tails of this node that build on each other.
struct Series {
    id: u64,
    /// The claim of the lease. Another claim can mean another bucket.
    claim: Id,
    /// The number of confirmed tails.
    count: u64,
    /// The lowest generation of the lease with which the series may upload.
    first_generation: u64,
    /// The last reading of the monotonic clock and of the wall clock.
    read_at: (Instant, i64),
    writers: HashMap<LogId, Writer>,
    /// The last entry of the metadata that the last confirmed tail has.
    metadata_index: u64,
    /// The epoch and the time of the last check.
    checked: (CheckEpoch, Instant),
    /// True if a partition had more entries than fit into its row of the last tail.
    is_behind: bool,
}

/// The rows that a leader has uploaded.
#[derive(Debug)]
struct Writer {
    term: u64,
    id: u64,
    /// Each tail with entries after the archive, and the last of these entries.
    tails: VecDeque<(TailName, u64)>,
    /// The entries up to this index are in a tail, or need no backup.
    checked_index: u64,
    complete_ms: Option<i64>,
}

/// A tail that is being built.
struct Draft {
    /// The name, without the number and the length of the index.
    name: TailName,
    index: Index,
    parts: Vec<Bytes>,
    bytes: u64,
    /// The last entry of the metadata's changes, if the tail has some.
    metadata_index: Option<u64>,
}

/// The upload of one tail.
struct Upload<'a> {
    context: &'a Context,
    permit: &'a Permit,
    object_bytes: u64,
    series: &'a mut Series,
}

impl Tails {
    pub(super) fn new(context: &Context, permit: &Arc<Permit>, object_bytes: u64) -> Self {
        let (context, permit) = (context.clone(), permit.clone());
        Self { context, permit, object_bytes, series: None, due: (Instant::now(), false) }
    }

    /// Like [`Self::upload`], but before the deletion of a topic, uploads further tails until they
    /// have all entries. No later tail could have the rest of that topic.
    async fn upload_all(&mut self, store: &Store) -> Result<bool, Failures> {
        let is_requested = self.context.bucket().flushes.is_requested();
        let until = Instant::now() + flush::WAIT_MAX;
        while self.upload(store).await? {
            let is_behind = self.series.as_ref().is_some_and(|series| series.is_behind);
            if !is_requested || !is_behind || Instant::now() >= until {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Uploads a tail. Returns false if the node has to wait for a new generation of the lease.
    async fn upload(&mut self, store: &Store) -> Result<bool, Failures> {
        // DURABILITY: a restore takes the metadata and the generation in a tail for those of the
        // tail's time. So both are confirmed just before the clock is read.
        let began = Instant::now();
        let state = self.context.state(Freshness::Linearizable).await?;
        let time_ms = clock::read_confirmed(self.context.node())?;
        if began.elapsed().as_millis() > LEADERSHIP_DELAY_MS as u128 {
            let text = "the node has stood still while it prepared a tail; see its load";
            return Err(Error::Precondition(text.to_owned()).into());
        }
        let Some(bucket) = state.bucket() else { return Ok(false) };
        let series = Series::continue_at(&mut self.series, bucket, time_ms);
        if bucket.lease.generation < series.first_generation {
            return Ok(false);
        }
        let (context, permit) = (&self.context, &*self.permit);
        let mut upload = Upload { context, permit, object_bytes: self.object_bytes, series };
        let mut failures = Failures::default();
        failures.merge(upload.check_earlier_tails(store, bucket).await);
        failures.merge(upload.run(&state, bucket, time_ms).await);
        failures.into_result().map(|()| true)
    }
}

impl Task for Tails {
    const NAME: &'static str = "bucket_tails";
    const EFFECT: &'static str = "the newest records have no backup; see `quipu backup status`";

    /// Uploads a tail if the node has the permit, and sets the time of the next step: after the
    /// interval, or after a short pause if the node may not upload yet.
    async fn step(&mut self) -> Result<(), Failures> {
        let context = self.context.clone();
        let interval = context.limits().bucket.tail_interval;
        let later = (Instant::now() + PAUSE.min(interval), false);
        self.due = later;
        // The task `bucket_owner` reports why the node has no permit.
        let Some(store) = self.permit.store() else { return Ok(()) };
        self.due = (Instant::now() + interval, true);
        // The upload also answers the callers that wait for a tail, such as the deletion of a
        // topic.
        if !context.bucket().flushes.serve_with(self.upload_all(&store)).await? {
            self.due = later;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        let access = self.context.bucket();
        if !self.context.node().state().bucket().is_some_and(is_active) {
            wait_for_bucket(&self.context, is_active).await;
            access.saved_until_ms.store(now_ms(), Ordering::Relaxed);
            return;
        }
        match self.due {
            (due, true) => wait::until(due, access.flushes.wait_for_request()).await,
            (due, false) => sleep_until(due).await,
        }
    }
}

impl Series {
    /// Returns the series for a tail of the time `time_ms`. A new series uploads all entries after
    /// the archives again.
    ///
    /// DURABILITY: a restore ignores tails with a wrong time, so the tails on the two sides of a
    /// jump of the clock must not need each other. They must also differ in their generations: see
    /// [`super::order`].
    fn continue_at<'a>(last: &'a mut Option<Self>, bucket: &Bucket, time_ms: i64) -> &'a mut Self {
        let now = Instant::now();
        let mut first_generation = 0;
        if let Some(series) = last {
            let (read_at, read_ms) = series.read_at;
            let expected_ms = read_ms + (now - read_at).as_millis() as i64;
            let has_jumped = time_ms.abs_diff(expected_ms) > CLOCK_JUMP_MS.unsigned_abs() / 2;
            if has_jumped {
                first_generation = bucket.lease.generation + 1;
            }
            if has_jumped || time_ms < read_ms || series.claim != bucket.lease.claim {
                *last = None;
            }
        }
        let series = last.get_or_insert_with(|| Self {
            id: random(),
            claim: bucket.lease.claim,
            count: 0,
            first_generation,
            read_at: (now, time_ms),
            writers: HashMap::new(),
            metadata_index: 0,
            checked: (bucket.check_epoch(), now),
            is_behind: false,
        });
        series.read_at = (now, time_ms);
        series.is_behind = false;
        series
    }
}

impl Upload<'_> {
    /// Forgets the writers whose tails are missing or damaged, so that this tail has their entries
    /// again. The disk still has these entries, because they are in no object.
    async fn check_earlier_tails(&mut self, store: &Store, bucket: &Bucket) -> Result<(), Error> {
        let (epoch, checked_at) = self.series.checked;
        let interval = self.context.limits().bucket.tail_interval * CHECK_INTERVALS;
        if epoch == bucket.check_epoch() && checked_at.elapsed() < interval {
            return Ok(());
        }
        let mut intact: HashSet<_> =
            store.list("tails").await?.into_iter().map(|found| found.path).collect();
        intact.retain(|path| !bucket.suspects.contains(path));
        let count = self.series.writers.len();
        let has_tails = |writer: &Writer| {
            writer.tails.iter().all(|(tail, _)| intact.contains(&tail.to_string()))
        };
        self.series.writers.retain(|_, writer| has_tails(writer));
        let partitions = count - self.series.writers.len();
        if partitions > 0 {
            tracing::warn!(
                partitions,
                "tails in the bucket are missing or damaged; uploading their entries again"
            );
        }
        self.series.checked = (bucket.check_epoch(), Instant::now());
        Ok(())
    }

    /// Uploads the tail for `time_ms`: the metadata if this node leads it, and a row for each
    /// partition that this node leads. Splits the tail whenever it reaches `object_bytes`.
    ///
    /// A part that cannot be read is left out, and returned as a failure after the upload.
    async fn run(&mut self, state: &State, bucket: &Bucket, time_ms: i64) -> Result<(), Failures> {
        let node = self.context.node();
        // Names have the generation plus 1, so that 0 stands for a bucket without tails.
        let generation = bucket.lease.generation + 1;
        let name = TailName {
            time_ms,
            node: node.id().0,
            series: self.series.id,
            generation,
            ..TailName::default()
        };
        let cluster = node.cluster().0.into();
        let mut draft = Draft::new(name, cluster);
        let mut failures = Failures::default();
        if node.leads_metadata() {
            failures.merge(self.add_metadata(&mut draft, state, bucket).await);
        }
        let handles = node.registry().select(Handle::is_leader);
        // A writer is valid for one term. In a new term, a new writer uploads all entries after the
        // archive again.
        self.series.writers.retain(|log, writer| {
            node.replica(*log).is_some_and(|handle| handle.status().term == writer.term)
        });
        for handle in &handles {
            let Some(topic) = topic_with(state, handle.log()) else { continue };
            // One partition must not keep all others from their backup.
            if let Err(error) = self.add_row(&mut draft, handle, is_uploaded(topic)).await {
                failures.add(self.context.partition_name(handle.log()), error);
            }
            if draft.bytes >= self.object_bytes {
                self.put(std::mem::replace(&mut draft, Draft::new(name, cluster))).await?;
            }
        }
        self.put(draft).await?;
        self.publish_progress(&handles, time_ms);
        failures.into_result()
    }

    /// Adds a checkpoint of the metadata to a tail, and the entries of the metadata log after
    /// `bucket.metadata_index`, up to which earlier tails have them.
    async fn add_metadata(
        &self,
        draft: &mut Draft,
        state: &State,
        bucket: &Bucket,
    ) -> Result<(), Error> {
        draft.index.metadata_bytes = draft.push(encode_checkpoint(state));
        let reader = self.context.node().metadata_reader().clone();
        let last = state.applied_index().min(reader.last_index());
        // After a long outage, the log can lack older changes. A restore to their time names that.
        let first = (bucket.metadata_index + 1).max(reader.first_index());
        let entries =
            self.context.read_cold(move || read(&reader, first, last, CHANGES_BYTES_MAX)).await??;
        draft.metadata_index = Some(entries.last().map_or(last, |entry| entry.header.index));
        draft.index.changes_bytes = draft.push(seal(&Changes::of(&entries)));
        Ok(())
    }

    /// Adds the row of a partition with its new entries, unless the partition has no object yet or
    /// has another leader now.
    async fn add_row(
        &mut self,
        draft: &mut Draft,
        handle: &Handle,
        is_uploaded: bool,
    ) -> Result<(), Error> {
        let log = handle.log();
        let time_ms = draft.name.time_ms;
        // The log start is read first: the cleaner may keep too much, but not too little.
        let status = handle.status();
        let archive = handle.archive().await?;
        let mut row = Row {
            log: log.0.into(),
            complete_ms: time_ms - LEADERSHIP_DELAY_MS,
            archive,
            log_start: status.log_start,
            since_ms: time_ms,
            ..Row::default()
        };
        if !is_uploaded {
            self.series.writers.remove(&log);
            draft.index.rows.push(row);
            return Ok(());
        }
        let writer = self.series.writers.entry(log).or_insert_with(|| Writer::new(status.term));
        // The first object follows in a moment. The task `bucket_uploads` reports it if that fails.
        let Some(archive) = archive.filter(|archive| !archive.is_inherited) else { return Ok(()) };
        if archive.last_index() + 1 < handle.reader().first_index() {
            // Entries have left the disk while the uploads were off. A new chain follows in a
            // moment, too.
            return Ok(());
        }
        writer.tails.retain(|(_, last_index)| *last_index > archive.last_index());
        row.writer = writer.id;
        row.since_ms = writer.tails.front().map_or(time_ms, |(tail, _)| tail.time_ms);
        row.last_index =
            writer.tails.back().map_or(archive.last_index(), |(_, last_index)| *last_index);
        if status.committed_index > row.last_index.max(writer.checked_index) {
            let reader = handle.reader().clone();
            let first = row.last_index + 1;
            let last = status.committed_index;
            let bytes_max = self.object_bytes;
            let entries =
                self.context.read_cold(move || read(&reader, first, last, bytes_max)).await??;
            let end = entries.last().expect("a read returns an entry or fails").header;
            if end.index < last {
                // DURABILITY: for the last row of a deleted topic, a restore adds the delay to this
                // time again. Without the delay here, it would take this row for a complete one.
                let end_ms = end.append_time_ms.saturating_sub(1 + LEADERSHIP_DELAY_MS);
                row.complete_ms = row.complete_ms.min(end_ms);
                self.series.is_behind = true;
            }
            if end.index < last || entries.iter().any(needs_backup) {
                row.position = draft.bytes;
                row.bytes = draft.push(encode_entries(&entries));
                row.last_index = end.index;
            } else {
                writer.checked_index = last;
            }
        }
        // Only a leader knows all committed entries.
        if handle.is_leader() && handle.status().term == writer.term {
            draft.index.rows.push(row);
        }
        Ok(())
    }

    /// Uploads a draft as the next tail of the series, and then notes its entries as uploaded.
    async fn put(&mut self, draft: Draft) -> Result<(), Error> {
        let Draft { name, index, mut parts, metadata_index, .. } = draft;
        // The index comes first, and the name has its length, so a reader can request the index
        // alone.
        parts.insert(0, seal(&index));
        let name =
            TailName { number: self.series.count, index_bytes: parts[0].len() as u64, ..name };
        self.permit.upload(&name.to_string(), parts).await?;
        // DURABILITY: entries count as uploaded only now. After a failure, the next tail has them
        // again.
        self.series.count += 1;
        for row in index.rows {
            let Some(writer) = self.series.writers.get_mut(&row.log_id()) else { continue };
            writer.complete_ms = Some(row.complete_ms);
            if row.bytes > 0 {
                writer.tails.push_back((name, row.last_index));
            }
        }
        if let Some(last) = metadata_index {
            // The changes of this tail go into the next tail, too. So one lost tail loses no
            // change.
            let in_two_tails = std::mem::replace(&mut self.series.metadata_index, last);
            self.permit.saved_metadata_index.store(in_two_tails, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Sets the time for the metric `quipu_bucket_restore_age_seconds`.
    fn publish_progress(&self, handles: &[Handle], time_ms: i64) {
        let saved = &self.context.bucket().saved_until_ms;
        let mut saved_ms = time_ms;
        for writer in handles.iter().filter_map(|handle| self.series.writers.get(&handle.log())) {
            // A partition without a row counts from the last time at which the node was up to date.
            saved_ms = saved_ms.min(writer.complete_ms.unwrap_or(saved.load(Ordering::Relaxed)));
        }
        saved.store(saved_ms, Ordering::Relaxed);
    }
}

impl Writer {
    fn new(term: u64) -> Self {
        Self { term, id: random(), tails: VecDeque::new(), checked_index: 0, complete_ms: None }
    }
}

impl Draft {
    fn new(name: TailName, cluster: Id) -> Self {
        let index = Index { cluster, ..Index::default() };
        Self { name, index, parts: Vec::new(), bytes: 0, metadata_index: None }
    }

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
        let left = (bytes_max - bytes) as usize;
        reader.read(first + known as u64, last, left, Access::Blocking, &mut entries)?;
        bytes += entries[known..].iter().map(|entry| entry.header.frame_bytes()).sum::<u64>();
    }
    Ok(entries)
}
