//! Finds the metadata and the ends of the logs for a time, by reading the indexes of tails.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Checkpoint, Topic, topic_of};
use quipu_engine::partition::archive::{decode_entries, unseal};
use quipu_engine::storage::Entry;
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, Id, LogId};
use tokio::sync::OnceCell;

use super::tail::{Index, LEADERSHIP_DELAY_MS, Row, TailName};
use crate::api::bucket::BucketError;
use crate::api::bucket::store::{Store, damaged};

/// The number of requests at a time.
const REQUESTS_MAX: usize = 8;

type RowsByLog = HashMap<Id, Row>;

/// The tails of a bucket, as they were listed once.
#[derive(Debug)]
pub(super) struct History {
    pub(super) store: Store,
    /// The oldest one first.
    pub(super) tails: Vec<TailName>,
    /// The rows with entries, by tail. All partitions of a restore need the same tails.
    pieces: Mutex<HashMap<TailName, Arc<OnceCell<RowsByLog>>>>,
}

/// The metadata in a tail.
#[derive(Debug)]
pub(super) struct Metadata {
    pub(super) tail: TailName,
    pub(super) cluster: Id,
    pub(super) state: State,
}

/// The last metadata before a time, and the last row of each of its logs that has one.
#[derive(Debug)]
pub(super) struct Before {
    pub(super) metadata: Metadata,
    pub(super) rows: BTreeMap<LogId, (TailName, Row)>,
    /// The logs without a row that are too old for that.
    pub(super) unknown: BTreeSet<LogId>,
    /// The time of a copy of the metadata that has none of the other logs without a row.
    unborn_ms: i64,
}

/// All that a restore to one time needs.
#[derive(Debug)]
pub(super) struct Moment {
    /// The topics that existed at the time, and those that were created shortly afterwards.
    pub(super) topics: Vec<Topic>,
    /// The metadata after the time, if there is some, and the metadata before the time.
    pub(super) states: Vec<State>,
    /// See [`Before::unborn_ms`].
    unborn_ms: i64,
    pub(super) rows: BTreeMap<LogId, (TailName, Row)>,
    /// The logs whose rows end too early.
    pub(super) incomplete: BTreeSet<LogId>,
}

impl History {
    pub(super) async fn list(store: Store) -> Result<Self, BucketError> {
        let listed = store.list("tails").await?;
        let mut tails: Vec<_> =
            listed.iter().filter_map(|found| TailName::parse(&found.path)).collect();
        tails.sort_unstable();
        Ok(Self { store, tails, pieces: Mutex::default() })
    }

    /// Returns the state of the bucket at a time. Returns `None` if no earlier tail has metadata.
    pub(super) async fn before(&self, time_ms: i64) -> Result<Option<Before>, BucketError> {
        let earlier = self.tails.iter().copied().rev().filter(|tail| tail.time_ms <= time_ms);
        let mut indexes = std::pin::pin!(self.indexes(earlier.collect()));
        let mut rows = BTreeMap::new();
        let mut unborn_ms = i64::MIN;
        let mut found: Option<(Metadata, BTreeSet<LogId>)> = None;
        while let Some((tail, index)) = indexes.try_next().await? {
            for row in &index.rows {
                rows.entry(LogId(row.log.uuid())).or_insert((tail, *row));
            }
            if let Some(metadata) = self.metadata(tail, &index).await? {
                match &mut found {
                    // A log that did not exist yet has no earlier row.
                    Some((_, unknown)) => {
                        let count = unknown.len();
                        unknown.retain(|log| has_log(&metadata.state, *log));
                        unborn_ms = if unknown.len() < count { tail.time_ms } else { unborn_ms };
                    }
                    None => {
                        let logs = logs_of(metadata.state.topics());
                        found = Some((metadata, logs));
                    }
                }
            }
            if let Some((_, unknown)) = &mut found {
                unknown.retain(|log| !rows.contains_key(log));
                if unknown.is_empty() {
                    break;
                }
            }
        }
        Ok(found.map(|(metadata, unknown)| Before { metadata, rows, unknown, unborn_ms }))
    }

    /// Returns the time of the oldest metadata.
    pub(super) async fn first_ms(&self) -> Result<Option<i64>, BucketError> {
        let mut indexes = std::pin::pin!(self.indexes(self.tails.clone()));
        while let Some((tail, index)) = indexes.try_next().await? {
            if index.metadata_bytes > 0 {
                return Ok(Some(tail.time_ms));
            }
        }
        Ok(None)
    }

    /// Returns the latest time up to `time_ms` to which all topics can be restored.
    pub(super) async fn latest(&self, time_ms: i64) -> Result<Option<i64>, BucketError> {
        let Some(Before { metadata, rows, .. }) = self.before(i64::MAX).await? else {
            return Ok(None);
        };
        let current = rows.iter().filter(|(log, _)| has_log(&metadata.state, **log));
        let complete_ms =
            current.map(|(_, (_, row))| row.complete_ms).fold(metadata.tail.time_ms, i64::min);
        let mut time_ms = time_ms.min(complete_ms - CLOCK_TOLERANCE_MS);
        // A new topic can lack its first rows, and the rows of a lost cluster end before those of its successor begin.
        while let Some(moment) = self.at(time_ms, |_| true).await? {
            let limit = |log| {
                let row = moment.rows.get(log);
                row.map_or(moment.unborn_ms, |(_, row)| row.complete_ms - CLOCK_TOLERANCE_MS)
            };
            match moment.incomplete.iter().map(limit).min() {
                Some(earlier_ms) => time_ms = earlier_ms.min(time_ms - 1),
                None => return Ok(Some(time_ms)),
            }
        }
        Ok(None)
    }

    /// Finds the rows for a restore of the selected topics. Returns `None` if no earlier tail has metadata.
    ///
    /// A log needs a row that is complete until [`CLOCK_TOLERANCE_MS`] after the time. By then, all entries have been committed
    /// on which an earlier entry of any log can depend.
    pub(super) async fn at(
        &self,
        time_ms: i64,
        is_selected: impl Fn(&Topic) -> bool,
    ) -> Result<Option<Moment>, BucketError> {
        let Some(Before { metadata: before, mut rows, unborn_ms, .. }) =
            self.before(time_ms).await?
        else {
            return Ok(None);
        };
        let is_wanted = |topic: &&Topic| topic.restore.is_none() && is_selected(topic);
        let mut topics: Vec<_> = before.state.topics().filter(is_wanted).cloned().collect();
        let mut incomplete = logs_of(&topics);
        let mut after: Option<State> = None;
        let mut complete = BTreeSet::new();
        let mut deleted = BTreeSet::new();
        let later = self.tails.iter().copied().filter(|tail| tail.time_ms > time_ms);
        let mut indexes = std::pin::pin!(self.indexes(later.collect()));
        while !(incomplete.is_empty() && after.is_some())
            && let Some((tail, index)) = indexes.try_next().await?
        {
            if index.cluster != before.cluster {
                // A restored cluster has taken the bucket over.
                break;
            }
            for row in &index.rows {
                let log = LogId(row.log.uuid());
                if !complete.contains(&log) {
                    rows.insert(log, (tail, *row));
                    complete
                        .extend((row.complete_ms >= time_ms + CLOCK_TOLERANCE_MS).then_some(log));
                }
            }
            if let Some(Metadata { state, .. }) = self.metadata(tail, &index).await? {
                if after.is_none() {
                    add_changes(&mut topics, &before.state, state.topics().filter(is_wanted));
                    incomplete = logs_of(&topics);
                }
                deleted.extend(incomplete.extract_if(.., |log| !has_log(&state, *log)));
                after.get_or_insert(state);
            }
            incomplete.retain(|log| !complete.contains(log));
        }
        // A deleted topic has no further rows. Its last row was written just before the deletion, unless that upload has failed.
        let has_time =
            |(_, row): &(TailName, Row)| row.complete_ms + LEADERSHIP_DELAY_MS >= time_ms;
        incomplete.extend(deleted.into_iter().filter(|log| !rows.get(log).is_some_and(has_time)));
        // A log that was created after the time is empty anyway.
        incomplete.retain(|log| has_log(&before.state, *log) || rows.contains_key(log));
        Ok(Some(Moment {
            topics,
            unborn_ms,
            states: after.into_iter().chain([before.state]).collect(),
            rows,
            incomplete,
        }))
    }

    /// Returns the entries after the archive of a row, in pieces that can overlap.
    pub(super) fn entries_of(
        &self,
        last: TailName,
        row: Row,
    ) -> impl Stream<Item = Result<Vec<Entry>, BucketError>> {
        let has_entries = row.archive.is_some_and(|archive| row.last_index > archive.last_index());
        let is_needed = move |tail: &TailName| {
            has_entries
                && tail.node == last.node
                && (row.since_ms..=last.time_ms).contains(&tail.time_ms)
        };
        let piece = move |tail: TailName| async move {
            let cell = self
                .pieces
                .lock()
                .expect("no thread panics with the lock")
                .entry(tail)
                .or_default()
                .clone();
            let with_entries = async || {
                let rows = self.index(tail).await?.rows.into_iter().filter(|row| row.bytes > 0);
                Ok::<_, BucketError>(rows.map(|row| (row.log, row)).collect())
            };
            let found = cell
                .get_or_try_init(with_entries)
                .await?
                .get(&row.log)
                .filter(|found| found.writer == row.writer);
            let Some(found) = found else { return Ok(Vec::new()) };
            let bytes = self.part(tail, found.position, found.bytes).await?;
            decode_entries(bytes).map_err(|reason| damaged(&tail.to_string(), reason))
        };
        let needed: Vec<_> = self.tails.iter().copied().filter(is_needed).collect();
        stream::iter(needed).map(piece).buffered(2)
    }

    fn indexes(
        &self,
        tails: Vec<TailName>,
    ) -> impl Stream<Item = Result<(TailName, Index), BucketError>> {
        stream::iter(tails)
            .map(move |tail| async move { Ok((tail, self.index(tail).await?)) })
            .buffered(REQUESTS_MAX)
    }

    async fn index(&self, tail: TailName) -> Result<Index, BucketError> {
        let path = tail.to_string();
        unseal(&self.store.get_range(&path, 0..tail.index_bytes).await?)
            .map_err(|reason| damaged(&path, reason))
    }

    async fn metadata(
        &self,
        tail: TailName,
        index: &Index,
    ) -> Result<Option<Metadata>, BucketError> {
        if index.metadata_bytes == 0 {
            return Ok(None);
        }
        let checkpoint = unseal::<Checkpoint>(&self.part(tail, 0, index.metadata_bytes).await?);
        let state =
            checkpoint.and_then(|checkpoint| State::from_checkpoint(&checkpoint.encode_to_vec()));
        Ok(Some(Metadata {
            tail,
            cluster: index.cluster,
            state: state.map_err(|reason| damaged(&tail.to_string(), reason))?,
        }))
    }

    async fn part(&self, tail: TailName, position: u64, bytes: u64) -> Result<Bytes, BucketError> {
        let start = tail.index_bytes.saturating_add(position);
        self.store.get_range(&tail.to_string(), start..start.saturating_add(bytes)).await
    }
}

/// Adds the topics and partitions that were created between two copies of the metadata. They can have records before the time.
fn add_changes<'a>(
    topics: &mut Vec<Topic>,
    before: &State,
    after: impl Iterator<Item = &'a Topic>,
) {
    let positions: HashMap<_, _> =
        topics.iter().enumerate().map(|(n, topic)| (topic.id, n)).collect();
    for topic in after {
        match positions.get(&topic.id) {
            Some(n) if topic.partitions.len() > topics[*n].partitions.len() => {
                topics[*n].partitions.clone_from(&topic.partitions);
                topics[*n].additions.clone_from(&topic.additions);
            }
            None if before.topic(topic.id).is_none()
                && before.topic_named(&topic.name).is_none() =>
            {
                topics.push(topic.clone());
            }
            Some(_) | None => {}
        }
    }
}

fn logs_of<'a>(topics: impl IntoIterator<Item = &'a Topic>) -> BTreeSet<LogId> {
    topics.into_iter().flat_map(Topic::logs).map(|(log, _)| log).collect()
}

pub(super) fn has_log(state: &State, log: LogId) -> bool {
    topic_of(log).is_some_and(|(id, n)| {
        state.topic(id).is_some_and(|topic| (n as usize) < topic.partitions.len())
    })
}
