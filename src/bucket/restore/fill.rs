//! Fills the partitions of hidden topics, as a link copies the partitions of another cluster.
//!
//! The new leader copies only the last objects and tails. Older records stay where they are: the
//! new partition continues the chain of its source. Then the partition takes over the copied state,
//! and ends the open transactions.

use quipu_api::Error;
use quipu_api::tasks::join_limited;
use quipu_engine::cluster::bucket::RESTORING_ROLE;
use quipu_engine::partition::archive::{Archive, Cut, Object, SetArchive};
use quipu_engine::partition::{
    Command, EndTransaction, Handle, MirrorStart, OriginPosition, SetRole,
};
use quipu_engine::storage::{Entry, Tip};
use quipu_protocol::types::LogId;

use super::Job;
use super::read::{Reader, Sink, read_all};
use super::source::{Loss, Source};
use crate::gaps::read_object;

/// The size of the entries that are appended together.
const COPY_BYTES: u64 = 1 << 20;
/// The number of partitions that list their objects, or run commands, at the same time.
const PARTITIONS_MAX: usize = 16;

/// A partition of a hidden topic that this node leads.
#[derive(Clone)]
pub(super) struct Target<'a> {
    pub(super) job: &'a Job,
    pub(super) handle: Handle,
    /// The log in the bucket.
    pub(super) source: LogId,
    pub(super) cut: &'a Cut,
}

/// Fills some partitions. Continues where earlier leaders have stopped. Returns the log end offset
/// of each partition.
pub(super) async fn fill(job: &Job, targets: &[Target<'_>]) -> Result<Vec<u64>, Error> {
    let opening: Vec<_> = targets.iter().map(Target::open).collect();
    let mut readers = Vec::new();
    for opened in join_limited(PARTITIONS_MAX, opening).await {
        if let Some(reader) = opened? {
            readers.push(reader);
        }
    }
    read_all(&job.history, &mut readers).await?;
    for Reader { source, sink, position, .. } in &mut readers {
        // DURABILITY: after a pause of the uploads, the first compacted records can be newer than
        // the cut.
        if position.is_some_and(|end| end.tip.end_offset < source.archive.replaced_before) {
            sink.lose(Loss::Compacted).await?;
        }
    }
    let finishing: Vec<_> = targets.iter().map(Target::take_over).collect();
    join_limited(PARTITIONS_MAX, finishing).await.into_iter().collect()
}

impl Target<'_> {
    /// Returns the reader of the source, or `None` if the partition has copied all of it.
    async fn open(&self) -> Result<Option<Reader<Self>>, Error> {
        self.handle.read_index().await?;
        if self.handle.role().await?.role.version > RESTORING_ROLE {
            return Ok(None);
        }
        let source = self.open_source().await?;
        let position = match self.handle.origin_position().await? {
            // The partition has copied only compacted records so far, and `start` continues those.
            Some(position) if position.tip.index == 0 => None,
            position => position,
        };
        Ok(Some(Reader::new(source, self.clone(), position)))
    }

    /// Opens the log in the bucket, preferably from the row that the plan has used.
    async fn open_source(&self) -> Result<Source, Error> {
        let Job { history, sources, .. } = self.job;
        let is_from_newest_row = self.cut.is_from_newest_row;
        let mut source = sources.open(history, self.source, is_from_newest_row).await?;
        if source.is_none() {
            source = sources.open(history, self.source, !is_from_newest_row).await?;
        }
        if let Some(source) = source
            && source.end.row.last_index >= self.cut.last_index
        {
            return Ok(source);
        }
        // The tails can have been lost since the plan.
        let name = sources.moment.partition_name(self.source);
        Err(Error::Precondition(format!(
            "the last tail of {name} has disappeared; put it back, or start the restore again"
        )))
    }

    /// Makes the copied state that of the partition, and ends its open transactions. Returns the
    /// log end offset.
    async fn take_over(&self) -> Result<u64, Error> {
        let handle = &self.handle;
        if handle.role().await?.role.version <= RESTORING_ROLE {
            let role = SetRole { version: RESTORING_ROLE + 1, seal: None };
            handle.command(Command::SetRole(role)).await?;
        }
        for open in handle.open_transactions().await? {
            let end = EndTransaction {
                producer_id: open.id.producer_id,
                producer_epoch: open.id.producer_epoch,
                number: open.id.number,
                is_committed: self.cut.committed.contains(&open.id.producer_id),
                ..EndTransaction::default()
            };
            handle.command(Command::EndTransaction(end)).await?;
        }
        Ok(handle.role().await?.role.continued_end())
    }

    /// Lets the partition inherit the objects before object `n`, at which its own log begins.
    async fn inherit(&mut self, source: &Source, n: usize, start: Tip) -> Result<(), Error> {
        // The first object of a restored log begins at offset 0, although that log has inherited
        // records itself.
        let inherited_end = start.end_offset.max(source.archive.inherited_end);
        let last = n.checked_sub(1).map(|n| source.objects[n]);
        let needed = source.log_start.max(source.archive.start_offset)..inherited_end;
        let is_complete = last.is_some_and(|last| last.end_offset >= inherited_end);
        if !needed.is_empty() && !is_complete {
            // DURABILITY: the partition will take all these records for expired.
            self.lose(Loss::Entries(needed)).await?;
        }
        if let Some(last) = last
            && inherited_end > 0
        {
            let before = self.handle.archive().await?;
            let after = Archive { last, is_inherited: true, inherited_end, ..source.archive };
            let set = Box::new(SetArchive { before, after });
            self.handle.command(Command::SetArchive(set)).await?;
        }
        Ok(())
    }

    /// Copies the compacted records of a source that follow `position`, up to `end_offset`.
    async fn copy_base(
        &mut self,
        source: &Source,
        mut position: Option<OriginPosition>,
        end_offset: u64,
    ) -> Result<(), Error> {
        // DURABILITY: compacted records skip offsets, so only the objects show that one of them is
        // missing.
        let mut covered = source.first_offset().max(source.log_start);
        for name in &source.base {
            let object =
                read_object(&self.job.history.store, source.archive.directory, name).await?;
            let Some(Object { position: start, mut entries, .. }) = object else { continue };
            if start.tip.end_offset > covered {
                self.lose(Loss::Entries(covered..start.tip.end_offset)).await?;
            }
            covered = covered.max(name.end_offset);
            let after = match position {
                Some(after) => after,
                None => self.start_base(source, start.tip.end_offset).await?,
            };
            entries.retain(|entry| entry.header.base_offset >= after.tip.end_offset);
            position = match entries.last() {
                Some(last) => Some(after.at(&last.header)),
                None => Some(after),
            };
            self.append(after, entries).await?;
        }
        if end_offset > covered {
            self.lose(Loss::Entries(covered..end_offset)).await?;
        }
        Ok(())
    }

    /// Begins the copy of compacted records at an offset. Returns the position before them.
    async fn start_base(&self, source: &Source, offset: u64) -> Result<OriginPosition, Error> {
        let start = MirrorStart::before_records(source.log, offset, 0);
        let position = start.position;
        self.handle.start_mirror(MirrorStart { role_version: RESTORING_ROLE, ..start }).await?;
        Ok(position)
    }
}

impl Sink for Target<'_> {
    fn first_object(&self, source: &Source) -> usize {
        // The replicas of a compacted topic have all its records.
        if source.archive.is_backup {
            source.replaced
        } else {
            source.first_object(self.cut.first_offset)
        }
    }

    fn may_start_at(&self, _: &Source, tip: Tip) -> bool {
        tip.index <= self.cut.last_index
    }

    fn last_index(&self) -> u64 {
        self.cut.last_index
    }

    /// Lets the partition continue from the checkpoint of object `n`. Before the first entry, also
    /// gives the partition the earlier records: a compacted topic (`is_backup`) copies them, and
    /// any other topic inherits their objects.
    async fn start(&mut self, source: &Source, n: usize, object: &Object) -> Result<(), Error> {
        let position = self.handle.origin_position().await?;
        if position == Some(object.position) {
            // An earlier leader has got this far.
            return Ok(());
        }
        let lacks_earlier_records = match position {
            None => true,
            // Entries are copied only after the earlier records.
            Some(position) if position.tip.index > 0 => false,
            // The partition has copied at most some of the compacted records.
            Some(position) => position.is_after_records() || source.archive.is_backup,
        };
        if lacks_earlier_records {
            if source.archive.is_backup {
                self.copy_base(source, position, object.position.tip.end_offset).await?;
            } else {
                self.inherit(source, n, object.position.tip).await?;
            }
        }
        let state = object.checkpoint.clone();
        let start = MirrorStart {
            position: object.position,
            state,
            role_version: RESTORING_ROLE,
            common_end: 0,
            committed: Vec::new(),
        };
        let start = start.check().map_err(|error| Error::Precondition(error.to_string()))?;
        Ok(self.handle.start_mirror(start).await?)
    }

    /// Appends the entries in parts of about `COPY_BYTES`, and waits for the commit of each part.
    async fn append(
        &mut self,
        mut after: OriginPosition,
        entries: Vec<Entry>,
    ) -> Result<(), Error> {
        let mut part = Vec::new();
        let mut part_bytes = 0;
        let mut entries = entries.into_iter().peekable();
        while let Some(entry) = entries.next() {
            part_bytes += entry.header.frame_bytes();
            part.push(entry);
            if part_bytes >= COPY_BYTES || entries.peek().is_none() {
                let end = part.iter().fold(after, |position, entry| position.at(&entry.header));
                let commit =
                    self.handle.append_mirrored(after, std::mem::take(&mut part), false).await?;
                commit.await?;
                after = end;
                part_bytes = 0;
            }
        }
        Ok(())
    }

    async fn lose(&mut self, loss: Loss) -> Result<(), Error> {
        // DURABILITY: the metadata gets the loss first. A later leader continues behind the gap,
        // and would not see it.
        self.job.accept(vec![self.job.describe(self.source, &loss)]).await
    }
}
