//! Finds the metadata and the ends of the logs for a time, by reading the indexes of tails.
//!
//! A tail that is missing or damaged counts as never uploaded. That is safe, because each user of a
//! tail checks what it gets: rows say up to which time they are complete, and entries and changes
//! must continue each other.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quipu_api::bucket::store::{Store, damaged};
use quipu_api::error::BucketError;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Recovery, Topic, topic_of};
use quipu_engine::partition::archive::{CLOCK_JUMP_MS, decode_entries, sealed_bytes, unseal};
use quipu_engine::storage::Entry;
use quipu_protocol::types::text::time;
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, Id, LogId};
use uuid::Uuid;

use super::changes::{Changes, MetadataReplay};
use super::is_uploaded;
use super::order::Tails;
use super::tail::{Index, LEADERSHIP_DELAY_MS, TailName, TailRow};

/// The number of indexes that are requested at a time, and that stay in memory.
const REQUESTS_MAX: usize = 8;
const CACHED_INDEXES_MAX: usize = 64;
/// The number of tails whose entries are requested at a time.
const TAILS_IN_MEMORY_MAX: usize = 3;
/// Each change of the metadata is in the next tails of the metadata's leader, but at most in this
/// many.
const REPETITIONS_MAX: usize = 3;
/// The time by which a row can be older than the interval of the tails explains, for example after
/// an election.
const STALL_MARGIN_MS: i64 = 30_000;
/// The usual limit for the difference between the clocks of two nodes.
const CLOCK_SKEW_MS: i64 = 50;

/// The last row of each log.
pub(super) type Rows = BTreeMap<LogId, TailRow>;

/// The tails of a bucket, as they were listed once.
#[derive(Debug)]
pub(super) struct History {
    pub(super) store: Store,
    pub(super) tails: Tails,
    /// The time of each upload by the clock of the store.
    written_ms: HashMap<TailName, i64>,
    indexes: Mutex<HashMap<TailName, Arc<Index>>>,
    /// The listed tails that could not be read.
    unreadable: Mutex<BTreeSet<TailName>>,
}

/// The metadata in a tail.
#[derive(Debug)]
pub(super) struct Metadata {
    pub(super) tail: TailName,
    pub(super) cluster: Id,
    pub(super) state: State,
}

/// The last metadata up to a time, and the last row of each of its logs that has one.
#[derive(Debug)]
pub(super) struct Before {
    pub(super) metadata: Metadata,
    pub(super) rows: Rows,
    /// The logs that have no row, although they are as old as the oldest tail.
    pub(super) without_rows: BTreeSet<LogId>,
    /// A time at which the other logs without a row did not exist yet.
    before_new_logs_ms: i64,
}

/// The cluster at one time.
#[derive(Debug)]
pub(super) struct Moment {
    pub(super) time_ms: i64,
    pub(super) metadata: State,
    /// The time up to which the changes of the metadata are known, if that is earlier than
    /// `time_ms`.
    pub(super) metadata_known_ms: Option<i64>,
    /// The selected topics.
    pub(super) topics: Vec<Topic>,
    /// The last row of each log up to the time.
    pub(super) earlier_rows: Rows,
    /// The first row of each log that has all entries for the time. For an incomplete log, its last
    /// row.
    pub(super) rows: Rows,
    /// The uploaded logs whose rows end too early.
    pub(super) incomplete: BTreeSet<LogId>,
    /// The logs that are too new for an earlier row, each with a time before its creation.
    pub(super) new_logs: BTreeMap<LogId, i64>,
    /// True if the clocks of the cluster were wrong around the time.
    pub(super) has_wrong_clocks: bool,
    /// A time at which the logs without a row did not exist yet.
    before_new_logs_ms: i64,
}

/// A partition whose uploads have stopped.
#[derive(Debug)]
pub(super) struct Stalled {
    pub(super) topic: Id,
    /// A name such as `orders/3`.
    pub(super) name: String,
    since_ms: i64,
}

/// Consecutive entries of some logs, from one tail.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    pub(super) by_log: Vec<(LogId, Vec<Entry>)>,
    /// The size of the buffer that the entries share.
    pub(super) bytes: u64,
}

impl History {
    /// Lists the tails of a bucket, without reading any of them.
    pub(super) async fn list(store: Store) -> Result<Self, BucketError> {
        let mut written_ms = HashMap::new();
        for listed in store.list("tails").await? {
            if let Some(tail) = TailName::parse(&listed.path) {
                written_ms.insert(tail, listed.written_ms);
            }
        }
        let tails = Tails::of(written_ms.keys().copied().collect());
        Ok(Self {
            // A restore must work even if the object `owner` is lost.
            store: store.accepting_lost_owner(),
            tails,
            written_ms,
            indexes: Mutex::default(),
            unreadable: Mutex::default(),
        })
    }

    /// Returns the time of a listed tail by the clock of its node or by that of the store,
    /// whichever is earlier.
    pub(super) fn earliest_time_of(&self, tail: TailName) -> i64 {
        tail.time_ms.min(self.written_ms[&tail])
    }

    /// Returns the tails that this history has failed to read so far.
    pub(super) fn unreadable(&self) -> Vec<TailName> {
        lock(&self.unreadable).iter().copied().collect()
    }

    /// Returns the newest tail, with the cluster that has written it.
    pub(super) async fn last_writer(&self) -> Result<Option<(TailName, Id)>, BucketError> {
        for tail in self.tails.valid.iter().rev() {
            if let Some(index) = self.index(*tail).await? {
                return Ok(Some((*tail, index.cluster)));
            }
        }
        Ok(None)
    }

    /// Returns the time of the oldest metadata.
    pub(super) async fn first_ms(&self) -> Result<Option<i64>, BucketError> {
        for tail in &self.tails.valid {
            if let Some(index) = self.index(*tail).await?
                && self.metadata(*tail, &index).await?.is_some()
            {
                return Ok(Some(tail.time_ms));
            }
        }
        Ok(None)
    }

    /// Returns the state of the bucket at a time. Returns `None` if no tail up to that time has
    /// metadata.
    pub(super) async fn before(&self, time_ms: i64) -> Result<Option<Before>, BucketError> {
        let earlier = self.tails.valid.iter().copied().rev().filter(|tail| tail.time_ms <= time_ms);
        let mut indexes = std::pin::pin!(self.indexes(earlier.collect()));
        let mut rows = Rows::new();
        let mut newest: Option<Metadata> = None;
        let mut without_rows = BTreeSet::new();
        let mut before_new_logs_ms = i64::MIN;
        while let Some((tail, index)) = indexes.try_next().await? {
            for row in &index.rows {
                rows.entry(row.log_id()).or_insert(TailRow { tail, row: *row });
            }
            if let Some(metadata) = self.metadata(tail, &index).await? {
                if newest.is_none() {
                    without_rows = logs_of(metadata.state.topics());
                    newest = Some(metadata);
                } else {
                    // A log that did not exist yet has no earlier row.
                    let count = without_rows.len();
                    without_rows.retain(|log| has_log(&metadata.state, *log));
                    if without_rows.len() < count {
                        before_new_logs_ms = tail.time_ms;
                    }
                }
            }
            without_rows.retain(|log| !rows.contains_key(log));
            if newest.is_some() && without_rows.is_empty() {
                break;
            }
        }
        Ok(newest.map(|metadata| Before { metadata, rows, without_rows, before_new_logs_ms }))
    }

    /// Returns the partitions whose uploads have stopped while the other uploads went on, for
    /// example because they have no leader.
    pub(super) async fn stalled(&self, silence_ms: i64) -> Result<Vec<Stalled>, BucketError> {
        let Some(Before { metadata, rows, .. }) = self.before(i64::MAX).await? else {
            return Ok(Vec::new());
        };
        let mut stalled = Vec::new();
        for (log, TailRow { row, .. }) in rows {
            if let Some(topic) = topic_with(&metadata.state, log)
                && is_uploaded(topic)
                && row.complete_ms + silence_ms + STALL_MARGIN_MS < metadata.tail.time_ms
            {
                let name = partition_name(&metadata.state, log);
                stalled.push(Stalled { topic: topic.id, name, since_ms: row.complete_ms });
            }
        }
        Ok(stalled)
    }

    /// Returns the latest time for which the nodes have uploaded all of the selected topics.
    pub(super) async fn latest(
        &self,
        is_selected: impl Fn(&Topic) -> bool,
    ) -> Result<Option<i64>, BucketError> {
        let Some(Before { metadata, rows, .. }) = self.before(i64::MAX).await? else {
            return Ok(None);
        };
        let mut complete_ms = metadata.tail.time_ms;
        for (log, found) in &rows {
            if topic_with(&metadata.state, *log)
                .is_some_and(|topic| is_uploaded(topic) && is_selected(topic))
            {
                complete_ms = complete_ms.min(found.row.complete_ms);
            }
        }
        let mut time_ms = complete_ms - CLOCK_TOLERANCE_MS;
        // A new topic can lack its first rows, and the rows of a lost cluster end before those of
        // its successor begin.
        while let Some(moment) = self.at(time_ms, &is_selected).await? {
            match moment.earlier_complete_time() {
                Some(earlier_ms) => time_ms = earlier_ms.min(time_ms - 1),
                None => return Ok(Some(time_ms)),
            }
        }
        Ok(None)
    }

    /// Finds the metadata of a time, and the rows of the selected topics. Returns `None` if no
    /// earlier tail has metadata.
    pub(super) async fn at(
        &self,
        time_ms: i64,
        is_selected: impl Fn(&Topic) -> bool,
    ) -> Result<Option<Moment>, BucketError> {
        let Some(before) = self.before(time_ms).await? else { return Ok(None) };
        let replay = self.replay_metadata(&before.metadata, time_ms).await?;
        let is_restorable = |topic: &Topic| {
            topic.restore.is_none() && topic.set_aside.is_none() && !topic.config.is_temporary
        };
        // The topics of one queue belong together.
        let named = replay.state.topics().filter(|topic| is_selected(topic));
        let queues: BTreeSet<_> = named.filter_map(|topic| topic.owner).collect();
        let is_wanted =
            |it: &Topic| is_selected(it) || it.owner.is_some_and(|id| queues.contains(&id));
        let topics = replay.state.topics().filter(|topic| is_restorable(topic) && is_wanted(topic));
        let topics: Vec<_> = topics.cloned().collect();
        let logs = logs_of(topics.iter().filter(|topic| is_uploaded(topic)));
        let mut earlier_rows = before.rows;
        earlier_rows.retain(|log, _| logs.contains(log));
        let mut new_logs = BTreeMap::new();
        for log in &logs {
            if !has_log(&before.metadata.state, *log) {
                new_logs.insert(*log, before.metadata.tail.time_ms);
            } else if !earlier_rows.contains_key(log) && !before.without_rows.contains(log) {
                new_logs.insert(*log, before.before_new_logs_ms);
            }
        }
        let mut rows = earlier_rows.clone();
        rows.retain(|_, found| found.row.is_backed_up());
        let incomplete = self.complete_rows(&before.metadata, time_ms, logs, &mut rows).await?;

        let first_tail = earlier_rows.values().map(|found| found.tail.generation);
        let first = first_tail.fold(before.metadata.tail.generation, u64::min);
        let next = self.tails.valid.iter().find(|tail| tail.time_ms > time_ms);
        let around = first..next.map_or(u64::MAX, |tail| tail.generation);
        // Ignored tails that fill a pause of the valid tails can have had the right time after all.
        let pause = before.metadata.tail.time_ms + CLOCK_JUMP_MS..time_ms + CLOCK_JUMP_MS;
        let is_near =
            |tail: &TailName| around.contains(&tail.generation) || pause.contains(&tail.time_ms);
        let has_wrong_clocks = self.tails.ignored.iter().any(is_near);
        let is_new = |log: &LogId| !has_log(&before.metadata.state, *log);
        let before_new_logs_ms =
            if incomplete.iter().all(|log| rows.contains_key(log) || is_new(log)) {
                before.metadata.tail.time_ms
            } else {
                before.before_new_logs_ms
            };
        Ok(Some(Moment {
            time_ms,
            metadata_known_ms: (!replay.is_complete()).then_some(replay.known_ms),
            metadata: replay.state,
            topics,
            earlier_rows,
            rows,
            incomplete,
            new_logs,
            has_wrong_clocks,
            before_new_logs_ms,
        }))
    }

    /// Returns the time at which the last topic of this name was as its deletion found it. Returns
    /// `None` if the newest metadata has such a topic, or if none has had it.
    pub(super) async fn before_deletion(&self, name: &str) -> Result<Option<i64>, BucketError> {
        let Some((last, mut gone_ms)) = self.last_metadata_with(name).await? else {
            return Ok(None);
        };
        let topic = last.state.topic_named(name).expect("the search has found it");
        let mut exists_ms = last.tail.time_ms;
        let mut began_ms = None;
        for tail in &self.tails.valid {
            if (exists_ms..=gone_ms).contains(&tail.time_ms)
                && let Some(index) = self.index(*tail).await?
                && let Some(changes) = self.changes(*tail, &index).await?
            {
                began_ms = began_ms.or(changes.deletion_of(topic));
            }
        }
        while exists_ms + 1 < gone_ms {
            let middle = exists_ms.midpoint(gone_ms);
            match self.replay_metadata(&last, middle).await?.state.topic(topic.id) {
                Some(_) => exists_ms = middle,
                None => gone_ms = middle,
            }
        }
        // The priorities of a queue are deleted together, but each leader uploads at its own time.
        let is_related = |other: &Topic| {
            other.id == topic.id || (topic.owner.is_some() && other.owner == topic.owner)
        };
        let Some(moment) = self.at(exists_ms, is_related).await? else {
            return Ok(None);
        };
        let uploads = moment.rows.values().map(|last| last.row.complete_ms + LEADERSHIP_DELAY_MS);
        let uploaded_ms = uploads.fold(exists_ms, i64::min);
        // DURABILITY: a deletion begins with an upload. If that has failed, the later time makes
        // the restore name the missing records.
        let has_uploaded = uploaded_ms + CLOCK_SKEW_MS >= began_ms.unwrap_or(exists_ms);
        Ok(Some(if has_uploaded { uploaded_ms } else { exists_ms }))
    }

    /// Returns the last metadata with a deleted topic, and the time of the next metadata.
    async fn last_metadata_with(&self, name: &str) -> Result<Option<(Metadata, i64)>, BucketError> {
        let Some(Before { metadata: mut later, .. }) = self.before(i64::MAX).await? else {
            return Ok(None);
        };
        if later.state.topic_named(name).is_some() {
            return Ok(None);
        }
        let created = |at: &Metadata| (at.cluster, at.state.next_topic_id(Uuid::nil()));
        let mut end = self.tails.valid.partition_point(|tail| *tail < later.tail);
        let mut step = 1;
        // The steps grow across periods in which no topic was created.
        while end > 0 {
            let start = end.saturating_sub(step);
            let Some(earlier) = self.first_metadata_from(self.tails.valid[start]).await? else {
                break;
            };
            let has_topic = earlier.state.topic_named(name).is_some();
            if step > 1 && (has_topic || created(&earlier) != created(&later)) {
                step /= 2;
            } else if has_topic {
                return Ok(Some((earlier, later.tail.time_ms)));
            } else {
                later = earlier;
                end = start;
                step *= 2;
            }
        }
        Ok(None)
    }

    /// Returns a loss if a moment has rows from after a return of the cluster to disk snapshots.
    /// Such rows look complete, but lack all entries between the snapshots and the moment.
    pub(super) async fn loss_by_snapshots(
        &self,
        moment: &Moment,
    ) -> Result<Option<String>, BucketError> {
        let Some(before) = self.before(moment.time_ms).await? else { return Ok(None) };
        let mut last = before.metadata;
        let generation = moment.rows.values().map(|found| found.tail.generation).max().unwrap_or(0);
        let later: Vec<_> =
            self.tails.valid.iter().copied().filter(|tail| *tail > last.tail).collect();
        let mut indexes = std::pin::pin!(self.indexes(later));
        // A cluster from snapshots needs a new claim, whose tails skip at least one generation.
        while last.tail.generation + 1 < generation
            && let Some((tail, index)) = indexes.try_next().await?
            && index.cluster == last.cluster
        {
            let Some(next) = self.metadata(tail, &index).await? else { continue };
            if claim_of(&next.state) != claim_of(&last.state) {
                // A claim for another reason, such as a lost object `owner`, continues the log of
                // the metadata.
                let mut replay =
                    MetadataReplay::new(last.state.clone(), last.tail.time_ms, i64::MAX);
                let changes = self.changes(tail, &index).await?.unwrap_or_default();
                replay.apply(&changes, tail.time_ms);
                if claim_of(&replay.state) != claim_of(&next.state) {
                    return Ok(Some(format!(
                        "all topics: the cluster seems to have returned to disk snapshots after \
                         {}, so all records since those snapshots can be missing; choose a time \
                         a minute before that",
                        time(last.tail.time_ms)
                    )));
                }
            }
            last = next;
        }
        Ok(None)
    }

    /// Returns a loss for each log of a moment whose row is from after a later recovery. Such a row
    /// looks complete, but lacks the entries that the recovery has given up. `present` is the
    /// metadata of this cluster.
    pub(super) async fn losses_by_recoveries(
        &self,
        moment: &Moment,
        present: &State,
    ) -> Result<Vec<String>, BucketError> {
        let mut logs_by_tail: BTreeMap<TailName, Vec<LogId>> = BTreeMap::new();
        for (log, found) in &moment.rows {
            // A recovered partition has a new leader, and so a new writer.
            let earlier = moment.earlier_rows.get(log);
            if earlier.is_none_or(|earlier| earlier.row.writer != found.row.writer) {
                logs_by_tail.entry(found.tail).or_default().push(*log);
            }
        }
        let mut losses = Vec::new();
        for (tail, logs) in logs_by_tail {
            let next = self.first_metadata_from(tail).await?;
            let later = next.as_ref().map_or(present, |next| &next.state);
            for log in logs {
                let recovery = recovery_of(later, log);
                if recovery.is_some() && recovery != recovery_of(&moment.metadata, log) {
                    losses.push(format!(
                        "{}: `quipu recover` has continued the partition from a copy that can \
                         lack records of that time; choose a time a minute before the partition \
                         lost its leader",
                        moment.partition_name(log)
                    ));
                }
            }
        }
        Ok(losses)
    }

    /// Returns the oldest metadata in the tail `first` or in a later tail.
    pub(super) async fn first_metadata_from(
        &self,
        first: TailName,
    ) -> Result<Option<Metadata>, BucketError> {
        for tail in &self.tails.valid {
            if *tail >= first
                && let Some(index) = self.index(*tail).await?
                && let Some(metadata) = self.metadata(*tail, &index).await?
            {
                return Ok(Some(metadata));
            }
        }
        Ok(None)
    }

    /// Applies the changes between a checkpoint and a later time.
    pub(super) async fn replay_metadata(
        &self,
        base: &Metadata,
        time_ms: i64,
    ) -> Result<MetadataReplay, BucketError> {
        let mut replay = MetadataReplay::new(base.state.clone(), base.tail.time_ms, time_ms);
        let later = self.tails.valid.iter().copied().filter(|tail| *tail > base.tail);
        let mut indexes = std::pin::pin!(self.indexes(later.collect()));
        let mut checkpoints = 0;
        while !replay.is_complete()
            && checkpoints < REPETITIONS_MAX
            && let Some((tail, index)) = indexes.try_next().await?
            && index.cluster == base.cluster
        {
            if let Some(changes) = self.changes(tail, &index).await? {
                replay.apply(&changes, tail.time_ms);
            }
            let Some(next) = self.metadata(tail, &index).await? else { continue };
            checkpoints += 1;
            replay.confirm(next.state.applied_index(), tail.time_ms);
        }
        Ok(replay)
    }

    /// Replaces the rows of `logs` by their first rows that are complete for a time. Returns the
    /// logs that have no such row.
    ///
    /// A row must be complete until [`CLOCK_TOLERANCE_MS`] after the time. By then, all entries
    /// have been committed on which an earlier entry of any log can depend.
    async fn complete_rows(
        &self,
        base: &Metadata,
        time_ms: i64,
        mut logs: BTreeSet<LogId>,
        rows: &mut Rows,
    ) -> Result<BTreeSet<LogId>, BucketError> {
        let mut ended = BTreeSet::new();
        let later = self.tails.valid.iter().copied().filter(|tail| tail.time_ms > time_ms);
        let mut indexes = std::pin::pin!(self.indexes(later.collect()));
        // If the cluster differs, a restored cluster has taken the bucket over.
        while !logs.is_empty()
            && let Some((tail, index)) = indexes.try_next().await?
            && index.cluster == base.cluster
        {
            for row in &index.rows {
                let log = row.log_id();
                if row.is_backed_up() && logs.contains(&log) {
                    rows.insert(log, TailRow { tail, row: *row });
                    if row.complete_ms >= time_ms + CLOCK_TOLERANCE_MS {
                        logs.remove(&log);
                    }
                }
            }
            if let Some(Metadata { state, .. }) = self.metadata(tail, &index).await? {
                ended.extend(logs.extract_if(.., |log| !is_backed_up(&state, *log)));
            }
        }
        // A deleted topic has no further rows. Its last row was written just before the deletion,
        // unless that upload has failed.
        for log in ended {
            if rows
                .get(&log)
                .is_none_or(|last| last.row.complete_ms + LEADERSHIP_DELAY_MS < time_ms)
            {
                logs.insert(log);
            }
        }
        Ok(logs)
    }

    /// Returns the entries that some logs have only in tails, up to their rows. The entries of two
    /// tails can overlap.
    ///
    /// Each tail costs two requests, however many logs it has.
    pub(super) fn pieces<'a>(
        &'a self,
        ends: &'a Rows,
    ) -> impl Stream<Item = Result<Pieces, BucketError>> + 'a {
        let mut periods: HashMap<u64, (i64, i64)> = HashMap::new();
        for end in ends.values().filter(|end| end.needs_tails()) {
            let (first_ms, last_ms) = periods.entry(end.tail.node).or_insert((i64::MAX, i64::MIN));
            *first_ms = end.row.since_ms.min(*first_ms);
            *last_ms = end.tail.time_ms.max(*last_ms);
        }
        let mut needed = self.tails.valid.clone();
        needed.retain(|tail| {
            periods
                .get(&tail.node)
                .is_some_and(|(first, last)| (first..=last).contains(&&tail.time_ms))
        });
        stream::iter(needed)
            .map(move |tail| self.pieces_in(tail, ends))
            .buffered(TAILS_IN_MEMORY_MAX)
    }

    /// Reads the entries from one tail that the logs need to reach their rows in `ends`. Leaves out
    /// entries that are missing or damaged, and notes the tail as unreadable then.
    async fn pieces_in(&self, tail: TailName, ends: &Rows) -> Result<Pieces, BucketError> {
        let Some(index) = self.index(tail).await? else { return Ok(Pieces::default()) };
        let mut rows = index.rows.clone();
        rows.retain(|row| {
            ends.get(&row.log_id()).is_some_and(|end| end.needs(&TailRow { tail, row: *row }))
        });
        // The entries are in the order of their rows.
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else {
            return Ok(Pieces::default());
        };
        // One request reads everything from the first to the last needed row.
        let bytes = last.position + last.bytes - first.position;
        let mut pieces = Pieces { by_log: Vec::new(), bytes };
        let Some(buffer) = self.read(tail, first.position, bytes, Ok).await? else {
            return Ok(pieces);
        };
        for row in &rows {
            let start = (row.position - first.position) as usize;
            match decode_entries(buffer.slice(start..start + row.bytes as usize)) {
                Ok(entries) => pieces.by_log.push((row.log_id(), entries)),
                Err(_) => drop(lock(&self.unreadable).insert(tail)),
            }
        }
        Ok(pieces)
    }

    fn indexes(
        &self,
        tails: Vec<TailName>,
    ) -> impl Stream<Item = Result<(TailName, Arc<Index>), BucketError>> {
        stream::iter(tails)
            .map(move |tail| async move { Ok(self.index(tail).await?.map(|index| (tail, index))) })
            .buffered(REQUESTS_MAX)
            .try_filter_map(|found| std::future::ready(Ok(found)))
    }

    /// Returns the index at the start of a tail, which has its rows and the sizes of its parts.
    /// Returns `None` if the tail is missing or damaged. Caches the index.
    async fn index(&self, tail: TailName) -> Result<Option<Arc<Index>>, BucketError> {
        if let Some(index) = lock(&self.indexes).get(&tail) {
            return Ok(Some(index.clone()));
        }
        let path = tail.to_string();
        let read = self.store.get_range(&path, 0..tail.index_bytes).await;
        let index = read.and_then(|bytes| unseal(&bytes).map_err(|reason| damaged(&path, reason)));
        let Some(index) = self.unless_lost(tail, index)?.map(Arc::new) else { return Ok(None) };
        let mut indexes = lock(&self.indexes);
        if indexes.len() >= CACHED_INDEXES_MAX {
            indexes.clear();
        }
        indexes.insert(tail, Arc::clone(&index));
        Ok(Some(index))
    }

    async fn metadata(
        &self,
        tail: TailName,
        index: &Index,
    ) -> Result<Option<Metadata>, BucketError> {
        let decode = |bytes: Bytes| sealed_bytes(&bytes).map(State::from_checkpoint);
        let Some(decoded) = self.read(tail, 0, index.metadata_bytes, decode).await? else {
            return Ok(None);
        };
        // The checksum is right, so skipping the tail as damaged would hide the cause.
        let state = decoded.map_err(BucketError::Incompatible)?;
        Ok(Some(Metadata { tail, cluster: index.cluster, state }))
    }

    async fn changes(&self, tail: TailName, index: &Index) -> Result<Option<Changes>, BucketError> {
        self.read(tail, index.metadata_bytes, index.changes_bytes, |bytes| unseal(&bytes)).await
    }

    /// Reads and decodes a part of a tail. Returns `None` if the part is empty, missing or damaged.
    async fn read<T>(
        &self,
        tail: TailName,
        position: u64,
        bytes: u64,
        decode: impl FnOnce(Bytes) -> Result<T, String>,
    ) -> Result<Option<T>, BucketError> {
        if bytes == 0 {
            return Ok(None);
        }
        let path = tail.to_string();
        let start = tail.index_bytes.saturating_add(position);
        let read = self.store.get_range(&path, start..start.saturating_add(bytes)).await;
        self.unless_lost(
            tail,
            read.and_then(|bytes| decode(bytes).map_err(|reason| damaged(&path, reason))),
        )
    }

    /// Turns the error for a missing or damaged tail into `None`, and notes the tail as unreadable.
    /// Other errors, such as an unavailable store, stay errors.
    fn unless_lost<T>(
        &self,
        tail: TailName,
        read: Result<T, BucketError>,
    ) -> Result<Option<T>, BucketError> {
        match read {
            Err(error) if error.is_loss() => {
                lock(&self.unreadable).insert(tail);
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

impl Moment {
    /// Returns an earlier time that may be complete, or `None` if this moment is complete.
    fn earlier_complete_time(&self) -> Option<i64> {
        let limits = self.incomplete.iter().map(|log| match self.rows.get(log) {
            Some(last) => last.row.complete_ms - CLOCK_TOLERANCE_MS,
            None => self.before_new_logs_ms,
        });
        limits.chain(self.metadata_known_ms).min()
    }

    /// Returns the name that a partition had at this moment, such as `orders/3`.
    pub(super) fn partition_name(&self, log: LogId) -> String {
        partition_name(&self.metadata, log)
    }
}

impl Stalled {
    pub(super) fn problem(&self) -> String {
        format!(
            "no node has uploaded the partition since {}, so restores of its topic reach only \
             that time; see `quipu doctor`",
            time(self.since_ms)
        )
    }
}

fn partition_name(state: &State, log: LogId) -> String {
    let (id, partition) = topic_of(log).expect("only partitions have rows");
    let topic = state.topic(id).expect("the callers have found the log in this metadata");
    format!("{}/{partition}", topic.name)
}

/// Returns the claim with which a cluster has taken its bucket.
pub(super) fn claim_of(state: &State) -> Option<Id> {
    state.bucket().map(|bucket| bucket.lease.claim)
}

/// Returns the last recovery of a log, if the metadata has the log and such a recovery.
pub(super) fn recovery_of(state: &State, log: LogId) -> Option<Recovery> {
    let (_, partition) = topic_of(log)?;
    topic_with(state, log)?.partitions[partition as usize].recovery
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with the lock")
}

fn logs_of<'a>(topics: impl IntoIterator<Item = &'a Topic>) -> BTreeSet<LogId> {
    topics.into_iter().flat_map(Topic::logs).map(|(log, _)| log).collect()
}

/// Returns the topic of a log, if the metadata has that partition.
pub(super) fn topic_with(state: &State, log: LogId) -> Option<&Topic> {
    let (id, partition) = topic_of(log)?;
    state.topic(id).filter(|topic| (partition as usize) < topic.partitions.len())
}

pub(super) fn has_log(state: &State, log: LogId) -> bool {
    topic_with(state, log).is_some()
}

fn is_backed_up(state: &State, log: LogId) -> bool {
    topic_with(state, log).is_some_and(is_uploaded)
}
