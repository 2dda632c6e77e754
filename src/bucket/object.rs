//! Uploads the objects of one partition, and repairs its chain.
//!
//! An upload has three steps. The leader builds an object from its log, and stores the object. Then
//! it proposes [`SetArchive`], which makes the object a part of the chain. Records leave the disks
//! only after that command.

use std::time::Duration;

use quipu_api::Error;
use quipu_api::bucket::store::object_path;
use quipu_engine::cluster::bucket::CheckEpoch;
use quipu_engine::cluster::command::Topic;
use quipu_engine::partition::archive::{Archive, Draft, ObjectName, SetArchive};
use quipu_engine::partition::{Command, CompactError, Handle};
use quipu_engine::storage::Access;
use quipu_protocol::types::{Id, now_ms};
use tokio::time::Instant;

use super::gaps::{Directory, DiskStart, Fork, Gap, repair};
use super::history::topic_with;
use super::pace::{Backlog, is_base_due, is_idle_object_due};
use super::random;
use super::upload::Shared;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The uploads of a partition during one term of its leader.
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) term: u64,
    /// See [`ObjectName`].
    writer: u64,
    /// The epoch of the last check of the chain. `None` if the next upload needs a check first.
    checked: Option<CheckEpoch>,
    pub(super) checked_at: Instant,
    /// The earliest time for the next attempt after a failure.
    retry_at: Option<Instant>,
    backlog: Backlog,
    /// The time of the last entry that is in an object.
    last_object_ms: i64,
    /// The size of the objects since the last upload of the compacted records.
    bytes_since_base: u64,
    uploaded_at: Option<Instant>,
    /// The last time at which the compacted records in the bucket were checked for their age.
    base_checked_at: Option<Instant>,
}

/// The running task of a partition.
struct Uploader<'a> {
    shared: &'a Shared,
    handle: &'a Handle,
    leader: &'a mut Leader,
}

impl Leader {
    pub(super) fn new(term: u64) -> Self {
        Self {
            term,
            writer: random(),
            checked: None,
            checked_at: Instant::now(),
            retry_at: None,
            backlog: Backlog::default(),
            last_object_ms: 0,
            bytes_since_base: 0,
            uploaded_at: None,
            base_checked_at: None,
        }
    }

    fn continue_after(&mut self, archive: &Archive) {
        self.backlog = Backlog::after(archive.last_index());
        self.last_object_ms = archive.last.end_ms;
    }

    /// Returns true if the entries that were counted should become an object.
    fn is_object_due(&self, handle: &Handle, shared: &Shared) -> bool {
        if self.backlog.is_due(shared.limits, Instant::now()) {
            return true;
        }
        let Some(round) = shared.erasure_round() else { return false };
        let since_upload = self.uploaded_at.map(|at| at.elapsed());
        self.backlog.waiting.bytes > 0
            && is_idle_object_due(age_of(self.last_object_ms), since_upload, round)
            && handle.reader().log_end_offset() > 0
    }

    pub(super) fn request_check(&mut self) {
        self.checked = None;
    }

    /// Returns true if [`Self::work`] has something to do. Reads nothing from the disk or the
    /// bucket.
    pub(super) fn has_work(&mut self, handle: &Handle, epoch: CheckEpoch, shared: &Shared) -> bool {
        let now = Instant::now();
        if self.retry_at.is_some_and(|retry_at| now < retry_at) {
            return false;
        }
        let status = handle.status();
        let uploaded_index = status.archived.map_or(0, |archived| archived.last_index);
        if self.checked != Some(epoch) || has_left_disk(handle, uploaded_index) {
            self.request_check();
        }
        self.checked.is_none()
            || self.is_object_due(handle, shared)
            || status.committed_index > self.backlog.waiting.last_index
    }

    /// Checks the chain if that is due, and uploads objects until none is due.
    pub(super) async fn work(&mut self, shared: &Shared, handle: &Handle) -> Result<(), Error> {
        let result = Uploader { shared, handle, leader: self }.run().await;
        if result.is_err() {
            // DURABILITY: the next attempt has a new writer, because the last object may or may not
            // join the archive.
            *self = Self { retry_at: Some(Instant::now() + RETRY_PAUSE), ..Self::new(self.term) };
        }
        result
    }
}

impl Uploader<'_> {
    async fn run(&mut self) -> Result<(), Error> {
        if self.leader.checked.is_none() {
            self.check().await?;
        }
        // A leader with a long backlog checks its term again in each command.
        while self.count_backlog().await? && self.extend().await? {}
        Ok(())
    }

    /// Makes sure that the partition has a chain with an object of its own, and repairs what the
    /// disk can repair.
    async fn check(&mut self) -> Result<(), Error> {
        let log = self.handle.log();
        let state = self.shared.context.node().state();
        let Some(bucket) = state.bucket() else { return Ok(()) };
        // The command of an earlier attempt must be applied or lost before the archive is read.
        self.handle.read_index().await?;
        let before = self.handle.archive().await?;
        let mut archive = match before {
            Some(archive) if !self.is_continued(&archive) => self.begin_chain(before).await?,
            Some(archive) if archive.is_inherited => {
                let index = self.disk_start().await?.index;
                self.fork(archive, Fork { previous: Some(archive.last), index }).await?
            }
            Some(archive) => archive,
            None => self.begin_chain(None).await?,
        };
        // A chain that this leader has just begun needs no listing.
        if before.is_some() {
            let (gaps, start_offset) = self.find_gaps(&archive, &bucket.suspects).await?;
            let fork = repair(&archive, &gaps, self.disk_start().await?, start_offset);
            if !gaps.is_empty() && (archive.is_backup || fork.is_some()) {
                tracing::warn!(
                    %log,
                    "objects in the bucket are missing or damaged; uploading them again"
                );
                archive = match fork {
                    Some(fork) if !archive.is_backup => self.fork(archive, fork).await?,
                    // The replicas of a compacted topic have all its records.
                    _ => self.begin_chain(Some(archive)).await?,
                };
                self.find_gaps(&archive, &bucket.suspects).await?;
            }
        }
        self.leader.continue_after(&archive);
        self.leader.checked = Some(bucket.check_epoch());
        self.leader.checked_at = Instant::now();
        Ok(())
    }

    /// Returns false if entries have left the disk without an upload. Only expired records can do
    /// that, while the uploads are off or the disk is full.
    fn is_continued(&self, archive: &Archive) -> bool {
        if archive.is_inherited {
            self.handle.reader().log_start_offset() <= archive.inherited_end
        } else {
            !has_left_disk(self.handle, archive.last_index())
        }
    }

    /// Lists the chain, and publishes its gaps. Also returns the first offset that the chain must
    /// have.
    async fn find_gaps(
        &self,
        archive: &Archive,
        suspects: &[String],
    ) -> Result<(Vec<Gap>, u64), Error> {
        let log = self.handle.log();
        let _request = self.shared.reserve(0).await;
        let store = self.shared.context.bucket().store()?;
        let directory = Directory::list(&store, archive.directory, suspects).await?;
        let log_start = self.handle.status().log_start;
        let start_offset =
            log_start.max(archive.start_offset).max(archive.base.map_or(0, |base| base.end_offset));
        let mut gaps = Vec::new();
        if let Some(base) = archive.base {
            gaps = directory.gaps(log, base, log_start).await?;
        }
        gaps.extend(directory.gaps(log, archive.last, start_offset).await?);
        let lacking =
            gaps.iter().map(|gap| gap.offsets.clone()).filter(|offsets| !offsets.is_empty());
        let lacking: Vec<_> = lacking.collect();
        if lacking.is_empty() {
            self.shared.missing().remove(&log);
        } else {
            self.shared.missing().insert(log, lacking);
        }
        Ok((gaps, start_offset))
    }

    /// Counts the entries that wait for an object. Returns true if the object is due.
    async fn count_backlog(&mut self) -> Result<bool, Error> {
        let reader = self.handle.reader().clone();
        let last_index = self.handle.status().committed_index.min(reader.last_index());
        let counted = self.leader.backlog.waiting;
        let waiting =
            self.shared.context.read_cold(move || counted.count_to(&reader, last_index)).await??;
        let age = age_of(self.leader.last_object_ms);
        self.leader.backlog.update(waiting, age, self.shared.limits, Instant::now());
        Ok(self.leader.is_object_due(self.handle, self.shared))
    }

    /// Adds an object to the chain. Returns false if the first waiting batch belongs to an open
    /// transaction.
    async fn extend(&mut self) -> Result<bool, Error> {
        let before = self
            .handle
            .archive()
            .await?
            .ok_or(Error::Unexpected("the partition has lost its archive"))?;
        let mut after = before;
        if before.is_backup {
            // The tails go on during this upload, which can take long.
            self.renew_base(&mut after).await?;
        }
        let _memory = self.shared.reserve(self.leader.backlog.waiting.bytes).await;
        let draft = self.draft(before.last_index()).await?;
        if draft.name.last_index == before.last_index() && after == before {
            return Ok(false);
        }
        after.last = self.put(&after, draft, self.leader.writer, Some(before.last)).await?;
        self.commit(Some(before), after).await?;
        self.shared.context.bucket().note_upload(self.handle.log(), before, after);
        self.leader.bytes_since_base += after.last.record_bytes;
        Ok(true)
    }

    /// Uploads the first object of a new chain, which begins at the start of the disk.
    async fn begin_chain(&mut self, before: Option<Archive>) -> Result<Archive, Error> {
        let log = self.handle.log();
        let disk = self.disk_start().await?;
        let state = self.shared.context.node().state();
        let is_compacted = topic_with(&state, log).is_some_and(Topic::is_compacted)
            || self.handle.reader().compacted_end() > 0;
        let mut after = Archive {
            directory: before.map_or(log.0.into(), |archive| archive.directory),
            start_offset: disk.offset,
            is_backup: before.map_or(is_compacted, |archive| archive.is_backup),
            inherited_end: before.map_or(0, |archive| archive.inherited_end),
            ..Archive::default()
        };
        let needs_base = after.is_backup && disk.offset > self.handle.log_start();
        // The numbers of the new chain begin at 1 again.
        self.leader.writer = random();
        // The entries come first, because compaction can remove them from the disk during the long
        // upload of the base.
        let memory = self.shared.reserve(self.handle.reader().bytes_from(disk.offset)).await;
        let mut draft = self.draft(disk.index).await?;
        if needs_base {
            draft.name.log_start = draft.name.log_start.max(disk.offset);
        }
        after.last = self.put(&after, draft, self.leader.writer, None).await?;
        drop(memory);
        if needs_base {
            self.upload_base(&mut after, disk.offset, disk.index).await?;
        }
        self.commit(before, after).await?;
        self.shared.context.bucket().forget_catalog(log);
        Ok(after)
    }

    /// Uploads the entries from a fork up to the end of the archive, and then replaces that end.
    ///
    /// DURABILITY: the archive never ends earlier than before. Other replicas can have removed all
    /// its records from their disks, and would take the records after an earlier end for expired.
    async fn fork(&mut self, before: Archive, fork: Fork) -> Result<Archive, Error> {
        self.leader.writer = random();
        let mut after = Archive { is_inherited: false, ..before };
        if fork.previous.is_none() {
            after.start_offset = self.offset_after(fork.index).await?;
            assert!(
                after.start_offset <= self.handle.log_start().max(before.start_offset),
                "a new chain at offset {} would give up records of {before:?}",
                after.start_offset
            );
        }
        let Fork { mut previous, mut index } = fork;
        loop {
            let _memory = self.shared.reserve(u64::MAX).await;
            let draft = self.draft(index).await?;
            if draft.name.last_index == index && index < before.last_index() {
                return Err(Error::Unexpected("the disk lacks entries that the bucket has had"));
            }
            after.last = self.put(&after, draft, self.leader.writer, previous).await?;
            previous = Some(after.last);
            index = after.last.last_index;
            if index >= before.last_index() {
                break;
            }
        }
        self.commit(Some(before), after).await?;
        self.shared.context.bucket().forget_catalog(self.handle.log());
        Ok(after)
    }

    /// Uploads the compacted records again if the later objects are large. Also does that once in a
    /// round of erasure, if the bucket has records that compaction or a deletion may have removed.
    async fn renew_base(&mut self, archive: &mut Archive) -> Result<(), Error> {
        let reader = self.handle.reader();
        let compacted_bytes = reader.compacted_files().iter().map(|file| file.bytes()).sum();
        if is_base_due(self.leader.bytes_since_base, compacted_bytes, self.shared.limits) {
            return self.replace_base(archive, None).await;
        }
        let Some(round) = self.shared.erasure_round() else { return Ok(()) };
        if self.leader.base_checked_at.is_some_and(|at| at.elapsed() < round) {
            return Ok(());
        }
        self.leader.base_checked_at = Some(Instant::now());
        let deleted_end = self.handle.status().log_start;
        if archive.base.is_some_and(|base| base.end_offset <= deleted_end) {
            // DURABILITY: a committed entry has deleted all its records. A restore to an earlier
            // time finds the base in the row of that time.
            *archive = Archive { base: None, replaced_before: 0, ..*archive };
        }
        if archive.base.is_some_and(|base| base.log_start < deleted_end) {
            return self.replace_base(archive, None).await;
        }
        if reader.compacted_end() > self.uploaded_end(archive) {
            // The age keeps frequent changes of the leader from causing an upload each.
            return self.replace_base(archive, Some(round)).await;
        }
        Ok(())
    }

    /// Returns the offset before which no further base is needed.
    fn uploaded_end(&self, archive: &Archive) -> u64 {
        archive.base.map_or(0, |base| base.end_offset).max(self.handle.log_start())
    }

    /// Uploads the compacted records up to the last object that has only such records, if they
    /// differ from the base. With `age_min`, an object after the base must have that age.
    async fn replace_base(
        &mut self,
        archive: &mut Archive,
        age_min: Option<Duration>,
    ) -> Result<(), Error> {
        let compacted_end = self.handle.reader().compacted_end();
        let names = self.shared.context.bucket().store()?.names(archive.directory).await?;
        let known_end = self.uploaded_end(archive);
        if let Some(age_min) = age_min {
            let mut later =
                names.back_from(archive.last).take_while(|it| it.end_offset > known_end);
            if !later.any(|name| age_of(name.end_ms) >= age_min) {
                return Ok(());
            }
        }
        self.leader.bytes_since_base = 0;
        let boundary = names.back_from(archive.last).find(|name| name.end_offset <= compacted_end);
        let Some(name) = boundary else { return Ok(()) };
        let log_start = self.handle.log_start();
        let has_lost_start = archive.base.is_some_and(|base| {
            base.end_offset == name.end_offset
                && (base.log_start + 1..base.end_offset).contains(&log_start)
        });
        if name.end_offset > known_end || has_lost_start {
            self.upload_base(archive, name.end_offset, name.last_index).await?;
        }
        Ok(())
    }

    /// Uploads the records before `end_offset` as a chain of its own, which replaces the entries up
    /// to `last_index`.
    async fn upload_base(
        &self,
        archive: &mut Archive,
        end_offset: u64,
        last_index: u64,
    ) -> Result<(), Error> {
        // DURABILITY: if compaction removed tombstones meanwhile, an earlier object could have a
        // key whose tombstone a later object lacks. The key would return with a restore.
        let _tombstones_stay = self.shared.context.bucket().keep_tombstones(self.handle.log());
        let deleted_before = self.handle.compaction().await?.deleted_before;
        let log_start = self.handle.log_start();
        let writer = random();
        let mut previous: Option<ObjectName> = None;
        while previous.is_none_or(|name| name.end_offset < end_offset) {
            let _memory = self.shared.reserve(u64::MAX).await;
            let offsets = previous.map_or(log_start, |name| name.end_offset)..end_offset;
            let (handle, bytes_max) = (self.handle.clone(), self.shared.limits.object_bytes);
            let read = move || Draft::of_records(handle.committed(), offsets, bytes_max);
            let mut draft =
                self.shared.context.read_cold(read).await?.map_err(|error| match error {
                    CompactError::Fetch(error) => error.into(),
                    CompactError::Storage(error) => error.into(),
                    _ => Error::Unexpected("a stored batch is invalid"),
                })?;
            draft.name.last_index = last_index;
            draft.name.log_start = log_start;
            previous = Some(self.put_in(archive.directory, draft, writer, previous).await?);
            // A decision of compaction can have been on its way when this upload began.
            if self.handle.compaction().await?.deleted_before != deleted_before {
                let reason =
                    "compaction has removed tombstones during the upload of the compacted records";
                return Err(Error::Precondition(reason.to_owned()));
            }
        }
        archive.base = previous;
        // DURABILITY: the offset is read after the upload, because compaction can run during the
        // upload. The high watermark is the limit, because a mirror can still lack the records that
        // have replaced others in its origin.
        let replaced_before = self.handle.reader().compacted().replaced_before;
        archive.replaced_before = replaced_before.min(self.handle.status().high_watermark);
        Ok(())
    }

    async fn disk_start(&self) -> Result<DiskStart, Error> {
        let index = self.handle.reader().first_index() - 1;
        // The log of a restored partition begins at offset 0, but lacks the inherited records.
        let inherited_end =
            self.handle.status().archived.map_or(0, |archived| archived.inherited_end);
        Ok(DiskStart { index, offset: self.offset_after(index).await?.max(inherited_end) })
    }

    /// Returns the end offset of the log after an entry.
    async fn offset_after(&self, index: u64) -> Result<u64, Error> {
        let reader = self.handle.reader().clone();
        let tip =
            self.shared.context.read_cold(move || reader.tip_at(index, Access::Blocking)).await??;
        Ok(tip.end_offset)
    }

    /// Builds an object from the entries after `index`.
    async fn draft(&self, index: u64) -> Result<Draft, Error> {
        let (handle, bytes_max) = (self.handle.clone(), self.shared.limits.object_bytes);
        let read = move || Draft::of_entries(handle.committed(), index, bytes_max);
        let drafted = self.shared.context.read_cold(read).await??;
        drafted.ok_or_else(|| {
            Error::Precondition(format!("entry {index} has left the disk before its upload"))
        })
    }

    /// Uploads an object with entries for an archive.
    async fn put(
        &self,
        archive: &Archive,
        mut draft: Draft,
        writer: u64,
        previous: Option<ObjectName>,
    ) -> Result<ObjectName, Error> {
        // The base replaces the earlier objects.
        draft.name.log_start =
            draft.name.log_start.max(archive.base.map_or(0, |base| base.end_offset));
        self.put_in(archive.directory, draft, writer, previous).await
    }

    /// Uploads an object after its predecessor, and returns its name.
    async fn put_in(
        &self,
        directory: Id,
        mut draft: Draft,
        writer: u64,
        previous: Option<ObjectName>,
    ) -> Result<ObjectName, Error> {
        let previous = previous.unwrap_or_default();
        draft.name = ObjectName {
            number: previous.number + 1,
            writer,
            previous_writer: previous.writer,
            ..draft.name
        };
        let (name, parts) = draft.finish();
        self.shared.permit.upload(&object_path(directory, &name), parts).await?;
        Ok(name)
    }

    /// Makes the uploaded objects a part of the archive.
    async fn commit(&mut self, before: Option<Archive>, after: Archive) -> Result<(), Error> {
        if let Some(before) = before.filter(|before| !before.is_backup) {
            assert!(
                after.last.end_offset >= before.last.end_offset,
                "the archive must not shrink from {before:?} to {after:?}"
            );
        }
        self.handle.command(Command::SetArchive(Box::new(SetArchive { before, after }))).await?;
        self.leader.continue_after(&after);
        self.leader.uploaded_at = Some(Instant::now());
        Ok(())
    }
}

/// Returns the time since an append time, or 0 if that is in the future.
fn age_of(time_ms: i64) -> Duration {
    Duration::from_millis(now_ms().saturating_sub(time_ms).max(0).unsigned_abs())
}

/// Returns true if entries after the last uploaded one have left the disk.
///
/// DURABILITY: the partition then needs a new chain at once, even if the partition is idle. Without
/// a new chain, the partition has no row in the tails, and so the cluster has no newer time for a
/// restore.
fn has_left_disk(handle: &Handle, uploaded_index: u64) -> bool {
    uploaded_index + 1 < handle.reader().first_index()
}
