//! Reads the entries of logs from their objects and tails, and notices each gap.
//!
//! A restore reads each log twice: the plan replays its last entries to choose the cut, and the new
//! leader copies it up to that cut. Each of the two is a [`Sink`].

use futures_util::TryStreamExt as _;
use quipu_api::Error;
use quipu_api::tasks::join_limited;
use quipu_engine::partition::OriginPosition;
use quipu_engine::partition::archive::{Object, Replay};
use quipu_engine::storage::{Entry, Tip};

use super::source::{Loss, Source};
use crate::gaps::read_object;
use crate::history::{History, Rows};

/// The number of logs whose objects are read at the same time. Each of them has one object in
/// memory.
const OBJECTS_IN_MEMORY_MAX: usize = 4;
/// The size of the tails whose entries are collected before the sinks get them. So a sink gets few
/// large parts.
const COLLECTED_BYTES: u64 = 32 << 20;
/// The number of sinks that take the entries of tails at the same time.
const SINKS_MAX: usize = 64;

/// Takes the entries of one log in order.
pub(super) trait Sink: Send + Sync {
    /// Returns the position in the chain of the object with which the sink would like to begin.
    fn first_object(&self, source: &Source) -> usize;

    /// Returns true if the state at `tip` is not after the cut.
    fn may_start_at(&self, source: &Source, tip: Tip) -> bool;

    /// Returns the last entry that the sink needs, as far as the sink knows.
    fn last_index(&self) -> u64;

    /// Takes the state before object `n` of the chain: at the beginning, and after each gap.
    fn start(
        &mut self,
        source: &Source,
        n: usize,
        object: &Object,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// Takes the entries that follow the position `after`.
    fn append(
        &mut self,
        after: OriginPosition,
        entries: Vec<Entry>,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// Takes a loss, before the reader continues behind it. An error ends the reading.
    fn lose(&mut self, loss: Loss) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Passes one log to its sink.
pub(super) struct Reader<S> {
    pub(super) source: Source,
    pub(super) sink: S,
    /// The position after the last entry that the sink has. `None` before its start.
    pub(super) position: Option<OriginPosition>,
    /// Entries of tails that the sink has not got yet.
    collected: Vec<Entry>,
}

/// Reads some logs to their ends. Each tail is read once for all logs, so the number of requests is
/// the number of logs plus the number of tails, and not their product.
pub(super) async fn read_all<S: Sink>(
    history: &History,
    readers: &mut [Reader<S>],
) -> Result<(), Error> {
    let reading: Vec<_> = readers.iter_mut().map(|reader| reader.read_objects(history)).collect();
    join_limited(OBJECTS_IN_MEMORY_MAX, reading).await.into_iter().collect::<Result<(), _>>()?;

    readers.sort_unstable_by_key(|reader| reader.source.log);
    let unfinished = readers.iter().filter(|reader| reader.needs_entries());
    let ends: Rows = unfinished.map(|reader| (reader.source.log, reader.source.end)).collect();
    let mut tails = std::pin::pin!(history.pieces(&ends));
    let mut collected_bytes = 0;
    while let Some(pieces) = tails.try_next().await? {
        for (log, entries) in pieces.by_log {
            let n = readers.binary_search_by_key(&log, |reader| reader.source.log);
            readers[n.expect("only these logs were requested")].collected.extend(entries);
        }
        collected_bytes += pieces.bytes;
        if collected_bytes >= COLLECTED_BYTES {
            pass_collected(readers).await?;
            collected_bytes = 0;
        }
    }
    pass_collected(readers).await?;

    for reader in readers {
        match reader.position {
            None => reader.sink.lose(Loss::Start).await?,
            Some(position) if reader.needs_entries() => {
                reader.sink.lose(Loss::End(position.tip.end_offset)).await?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}

async fn pass_collected<S: Sink>(readers: &mut [Reader<S>]) -> Result<(), Error> {
    let mut passing = Vec::new();
    for reader in readers.iter_mut().filter(|reader| !reader.collected.is_empty()) {
        let entries = std::mem::take(&mut reader.collected);
        passing.push(reader.pass(entries));
    }
    join_limited(SINKS_MAX, passing).await.into_iter().collect()
}

impl<S: Sink> Reader<S> {
    /// `position` is the position that the sink has reached in an earlier attempt.
    pub(super) fn new(source: Source, sink: S, position: Option<OriginPosition>) -> Self {
        Self { source, sink, position, collected: Vec::new() }
    }

    fn needs_entries(&self) -> bool {
        let last_index = self.sink.last_index().min(self.source.end.row.last_index);
        self.position.is_some_and(|position| position.tip.index < last_index)
    }

    /// Passes the entries in the objects of the log to the sink, until the sink has all that it
    /// needs. After a gap, restarts the sink from the checkpoint of the next intact object.
    /// `read_all` adds the entries of tails afterwards.
    async fn read_objects(&mut self, history: &History) -> Result<(), Error> {
        let mut next = 0;
        if self.position.is_none() {
            // Without an object to begin with, the position stays `None`, and `read_all` reports
            // the loss.
            let Some((n, first)) = self.find_start(history).await? else { return Ok(()) };
            self.start(n, &first).await?;
            self.pass(first.entries).await?;
            next = n + 1;
        }
        for n in next..self.source.objects.len() {
            let name = self.source.objects[n];
            let Some(tip) = self.position.map(|position| position.tip) else { break };
            if !self.needs_entries() {
                break;
            }
            if name.end_offset < tip.end_offset || name.last_index <= tip.index {
                // The sink is past this object already.
                continue;
            }
            // If the object is lost, the next object or the end of the log shows the gap.
            let Some(object) = self.own_object(history, n).await? else { continue };
            let start = object.position.tip;
            if start.index > tip.index {
                // Entries are missing before this object. If the object begins after the cut, the
                // log ends at the gap.
                if !self.sink.may_start_at(&self.source, start) {
                    break;
                }
                // The checkpoint of this object replaces old entries without records. Recent
                // entries can matter for the cut.
                let is_recent =
                    start.append_time_ms > self.source.boundary.time_ms - Replay::WINDOW_MS;
                if start.end_offset > tip.end_offset.max(self.source.log_start) || is_recent {
                    self.sink.lose(Loss::Entries(tip.end_offset..start.end_offset)).await?;
                }
                self.start(n, &object).await?;
            }
            self.pass(object.entries).await?;
        }
        Ok(())
    }

    /// Returns the object with which the sink begins: the wanted object, or else the nearest intact
    /// one.
    async fn find_start(&mut self, history: &History) -> Result<Option<(usize, Object)>, Error> {
        let Source { ref objects, replaced, log_start, archive, .. } = self.source;
        let wanted = self.sink.first_object(&self.source);
        let is_inherited = |n: &usize| objects[*n].end_offset < archive.inherited_end;
        let earlier = (replaced..=wanted).rev().take_while(|n| !is_inherited(n));
        let later = (wanted + 1..objects.len()).filter(|n| !is_inherited(n));
        for n in earlier.chain(later).collect::<Vec<_>>() {
            let Some(object) = self.own_object(history, n).await? else { continue };
            let start = object.position.tip;
            if !self.sink.may_start_at(&self.source, start) {
                if n > wanted {
                    break;
                }
                continue;
            }
            let wanted_offset = wanted
                .checked_sub(1)
                .map_or(archive.start_offset, |n| self.source.objects[n].end_offset);
            // The cleaner deletes the objects that compacted records replace, and can also delete
            // later ones without records.
            let base_end = archive.base.map_or(0, |base| base.end_offset);
            let needed = wanted_offset.max(log_start).max(archive.inherited_end).max(base_end);
            let skipped = needed..start.end_offset;
            if !skipped.is_empty() {
                self.sink.lose(Loss::Entries(skipped)).await?;
            }
            return Ok(Some((n, object)));
        }
        Ok(None)
    }

    /// Reads object `n`. Returns `None` if it is lost, or if a log that was restored itself has
    /// inherited it.
    async fn own_object(&self, history: &History, n: usize) -> Result<Option<Object>, Error> {
        let Source { log, archive, objects, .. } = &self.source;
        let object = read_object(&history.store, archive.directory, &objects[n]).await?;
        Ok(object.filter(|object| object.position.log == *log))
    }

    async fn start(&mut self, n: usize, object: &Object) -> Result<(), Error> {
        self.sink.start(&self.source, n, object).await?;
        self.position = Some(object.position);
        Ok(())
    }

    /// Passes those entries to the sink that continue its position. The others are repetitions, or
    /// lie behind a gap.
    async fn pass(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        let Some(before) = self.position else { return Ok(()) };
        let last_index = self.sink.last_index();
        let mut position = before;
        let mut continuing = Vec::new();
        for entry in entries {
            if entry.header.index <= last_index
                && let Ok(next) = position.after(&entry.header)
            {
                position = next;
                continuing.push(entry);
            }
        }
        self.sink.append(before, continuing).await?;
        self.position = Some(position);
        Ok(())
    }
}
