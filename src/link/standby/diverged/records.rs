//! Reads and counts the records of a partition that is set aside.

use std::collections::BTreeSet;
use std::ops::Range;

use quipu_api::peer::RequestContext;
use quipu_api::progress::partitions::{GroupPartition, partitions_of};
use quipu_api::queue::content::{copy_of, read_from};
use quipu_api::{Context, Error, Route};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{CommandKind, Id, NoteResent, SetAside, Topic, Unsent};
use quipu_engine::group::Mode;
use quipu_engine::partition::{Content, Handle, QueueRef};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::proto::v1::{LogRecord, OffsetRange};
use quipu_protocol::skips;

/// The limits of the batch that one call resends. An interrupted call must form the same batch
/// again, so that the primary recognizes it.
const BATCH_RECORDS: usize = 1_000;
const BATCH_BYTES: usize = 256 << 10;
/// The number of offsets after which a call stops reading, even if it has found nothing to resend.
const SCANNED_MAX: u64 = 100_000;

/// A partition of a topic that is set aside, on its leader.
pub(super) struct Leader<'a> {
    pub(super) context: &'a Context,
    pub(super) state: &'a State,
    pub(super) topic: &'a Topic,
    pub(super) past: &'a SetAside,
    pub(super) partition: u32,
    pub(super) handle: Handle,
}

/// The numbers of the records that were not resent.
pub(super) struct Counts {
    pub(super) records: u64,
    /// Those that all groups had finished.
    pub(super) processed: u64,
    /// Those that no group had finished.
    pub(super) unprocessed: u64,
}

/// The records that groups had finished: those before `end`, except the `open` ones of queues.
#[derive(Default)]
struct Finished {
    end: u64,
    open: BTreeSet<u64>,
}

impl Finished {
    fn by_all(groups: &[Self]) -> Self {
        let end = groups.iter().map(|group| group.end).min().unwrap_or(0);
        Self { end, open: groups.iter().flat_map(|it| it.open.range(..end)).copied().collect() }
    }

    fn by_any(groups: &[Self]) -> Self {
        let Some(last) = groups.iter().max_by_key(|group| group.end) else {
            return Self::default();
        };
        let is_open = |offset: &u64| !groups.iter().any(|group| group.contains(*offset));
        Self { end: last.end, open: last.open.iter().copied().filter(is_open).collect() }
    }

    fn contains(&self, offset: u64) -> bool {
        offset < self.end && !self.open.contains(&offset)
    }

    /// Counts the unfinished records among `offsets`. The log has those in `log`, and queues keep
    /// the open ones before it.
    fn count_others(&self, offsets: Range<u64>, log: &Range<u64>, skips: &[OffsetRange]) -> u64 {
        let later = offsets.start.max(self.end).max(log.start)..offsets.end.min(log.end);
        skips::count(skips, later)
            + self.open.iter().filter(|it| offsets.contains(it)).count() as u64
    }
}

impl<'a> Leader<'a> {
    /// Returns the open partitions of a topic that this node leads.
    pub(super) async fn all(
        context: &'a Context,
        state: &'a State,
        topic: &'a Topic,
        past: &'a SetAside,
    ) -> Vec<Self> {
        let mut led = Vec::new();
        for (partition, (log, _)) in (0..).zip(topic.logs()) {
            let Route::Local(handle) = context.route(log, None) else { continue };
            let leader = Self { context, state, topic, past, partition, handle };
            if leader.is_open().await {
                led.push(leader);
            }
        }
        led
    }

    /// Returns true once the partition has its role. Until then, the progress of its groups is not
    /// final.
    pub(super) async fn is_open(&self) -> bool {
        self.handle.role().await.is_ok_and(|it| it.role.version >= self.topic.role.version)
    }

    /// Returns true if the log has none of the records that it shares with the primary.
    pub(super) fn is_shared_deleted(&self) -> bool {
        self.past.unsent(self.partition).shared_end() <= self.handle.log_start()
    }

    pub(super) fn target(&self) -> GroupPartition {
        partitions_of(self.topic).nth(self.partition as usize).expect("the partition is led")
    }

    /// Stores the progress of the partition, unless it has changed since [`Self::state`].
    pub(super) async fn note(&self, after: Unsent) -> Result<(), Error> {
        let note = NoteResent {
            topic: self.topic.id,
            partition: self.partition,
            before: self.past.unsent(self.partition),
            after: Some(after),
        };
        self.context.propose(CommandKind::NoteResent(note)).await.map(drop)
    }

    pub(super) async fn count(&self, unsent: Unsent) -> Result<Counts, Error> {
        let log = self.handle.log_start()..self.handle.status().high_watermark;
        let skips = self.handle.skips().await?;
        let groups = self.finished(unsent.offset).await?;
        let [by_all, by_any] = [Finished::by_all(&groups), Finished::by_any(&groups)];
        let open = groups.iter().flat_map(|group| group.open.range(..log.start));
        let kept = open.collect::<BTreeSet<_>>().len() as u64;
        let all = skips::count(&skips, unsent.offset.max(log.start)..log.end) + kept;
        let rest = unsent.offset.max(unsent.details().unprocessed_end);
        Ok(Counts {
            records: all.saturating_sub(by_any.count_others(unsent.offset..rest, &log, &skips)),
            processed: all.saturating_sub(by_all.count_others(
                unsent.offset..log.end,
                &log,
                &skips,
            )),
            unprocessed: by_any.count_others(rest..log.end, &log, &skips),
        })
    }

    /// Returns the next records to resend, and the offset after them. That is `None` at the end.
    pub(super) async fn next_batch(
        &self,
        unsent: Unsent,
        call: RequestContext,
    ) -> Result<(Vec<LogRecord>, Option<u64>), Error> {
        let details = unsent.details();
        let mut from = unsent.offset;
        let mut processed = Finished::default();
        if details.is_unprocessed_only {
            from = from.max(details.unprocessed_end);
        }
        if details.is_unprocessed_only || from < details.unprocessed_end {
            processed = Finished::by_any(&self.finished(from).await?);
        }
        let is_due = |offset: u64| match processed.contains(offset) {
            true => !details.is_unprocessed_only,
            false => offset >= details.unprocessed_end,
        };
        if let Some(OpenRecord { offset, record: Some(record), append_time_ms, .. }) =
            self.next_kept(from).await?
        {
            let content = Content { append_time_ms, record };
            let records = if is_due(offset) { vec![copy_of(content)?] } else { Vec::new() };
            return Ok((records, Some(offset + 1)));
        }
        let bytes_max =
            self.topic.config.batch_bytes_max.map_or(usize::MAX, |max| max as usize / 2);
        let end = self.handle.status().high_watermark;
        let first = from.max(self.handle.log_start());
        let mut next = first;
        let mut records = Vec::new();
        let mut bytes = 0;
        while next < end {
            if records.is_empty() && next - first > SCANNED_MAX {
                return Ok((records, Some(next)));
            }
            // A read omits the records of aborted transactions.
            let mut read = read_from(self.context, &self.target(), next..end, call).await?;
            let mut offsets = read.contents.keys().copied().filter(|it| is_due(*it)).collect();
            self.retain_unfinished(&mut offsets).await?;
            for offset in offsets {
                let content = read.contents.remove(&offset).expect("the offset is one of its keys");
                bytes += content.record.len();
                let is_full = records.len() == BATCH_RECORDS || bytes > BATCH_BYTES.min(bytes_max);
                if is_full && !records.is_empty() {
                    return Ok((records, Some(offset)));
                }
                records.push(copy_of(content)?);
            }
            next = read.end;
        }
        Ok((records, None))
    }

    /// Returns what each group of this cluster had finished, with its open records from `from` on.
    async fn finished(&self, from: u64) -> Result<Vec<Finished>, Error> {
        let peer = self.state.pair().peer.as_ref().map(|peer| peer.cluster);
        let mut groups = Vec::new();
        for position in self.handle.group_positions().await? {
            let group = self.state.defined_groups().get(position.group);
            let is_link = group.is_some_and(|group| group.mode() == Mode::Link);
            if let Some(queue) = position.queue {
                let open = self.unfinished(position.group, from..queue.cursor).await?;
                groups.push(Finished { end: queue.cursor, open });
            } else if let Some(end) = position.offset
                && !is_link
                && peer != Some(position.group)
            {
                groups.push(Finished { end, open: BTreeSet::new() });
            }
        }
        Ok(groups)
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
    pub(super) async fn next_kept(&self, offset: u64) -> Result<Option<OpenRecord>, Error> {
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
        let end = self.handle.scan_start(QueueRef { group: queue, start: 0 }).await?.cursor;
        let last = *offsets.last().expect("there is an offset");
        let finished = Finished { end, open: self.unfinished(queue, first..last + 1).await? };
        offsets.retain(|offset| !finished.contains(*offset));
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
}
