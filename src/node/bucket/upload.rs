//! Uploads the logs of the partitions that this node leads, as objects.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::Rounds;
use quipu_engine::cluster::command::{Topic, topic_of};
use quipu_engine::partition::archive::{Archive, Draft, ObjectName, SetArchive, Waiting};
use quipu_engine::partition::{Command, CompactError, Handle};
use quipu_protocol::types::{Id, LogId};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::owner::Permit;
use super::{is_active, is_uploaded, random, wait_for_bucket};
use crate::api::bucket::BucketError;
use crate::api::bucket::store::{Store, damaged, object_path};
use crate::api::{Context, Error};
use crate::tasks::join_limited;

const INTERVAL: Duration = Duration::from_millis(200);
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The maximum number of partitions that upload at the same time, and of full objects in memory.
const UPLOADS_MAX: usize = 16;
const FULL_OBJECTS_MAX: u64 = 3;

/// What a leader knows about the uploads of its partition.
#[derive(Debug)]
struct Leader {
    term: u64,
    /// See [`ObjectName`].
    writer: u64,
    /// True if the last object of the archive belongs to this log, exists, and is not followed by a [gap](has_gap). A restore
    /// needs the checkpoint of that object.
    has_object: bool,
    waiting: Waiting,
    /// The time since which news have waited.
    waits_since: Option<Instant>,
    /// The size of the objects since the last copy of the compacted records.
    bytes_since_base: u64,
}

/// One round of uploads.
struct Uploads<'a> {
    context: &'a Context,
    store: Store,
    object_bytes: u64,
    memory: Semaphore,
}

/// Uploads objects. Runs forever.
pub(super) async fn run(context: Context, permit: Arc<Permit>, object_bytes: u64) {
    let mut rounds = Rounds::new(context.node(), INTERVAL);
    let mut leaders = HashMap::new();
    loop {
        wait_for_bucket(&context, is_active).await;
        let mut has_uploaded = false;
        if let Some(store) = permit.store(&context) {
            let memory = Semaphore::new((FULL_OBJECTS_MAX * object_bytes) as usize);
            has_uploaded = Uploads { context: &context, store, object_bytes, memory }
                .round(&mut leaders)
                .await;
        }
        if !has_uploaded {
            rounds.next(IDLE_PAUSE_MAX).await;
        }
    }
}

impl Leader {
    fn new(term: u64) -> Self {
        Self {
            term,
            writer: random(),
            has_object: false,
            waiting: Waiting::default(),
            waits_since: None,
            bytes_since_base: 0,
        }
    }
}

impl Uploads<'_> {
    /// Uploads at most one object of each partition. Returns true if there was one, and no failure.
    async fn round(&self, leaders: &mut HashMap<LogId, Leader>) -> bool {
        let state = self.context.node().state();
        let topic = |handle: &Handle| topic_of(handle.group()).and_then(|(id, _)| state.topic(id));
        let handles = self
            .context
            .node()
            .registry()
            .select(|handle| handle.is_leader() && topic(handle).is_some_and(is_uploaded));
        let mut former = std::mem::take(leaders);
        let mut busy = Vec::new();
        for handle in handles {
            let status = handle.status();
            let known = former.remove(&handle.group()).filter(|leader| leader.term == status.term);
            let mut leader = known.unwrap_or_else(|| Leader::new(status.term));
            leader.has_object &=
                !has_gap(&handle, status.archived.map_or(0, |archived| archived.last_index));
            if self.is_due(&leader) || status.committed_index > leader.waiting.last_index {
                busy.push((topic(&handle).is_some_and(Topic::is_compacted), handle, leader));
            } else {
                leaders.insert(handle.group(), leader);
            }
        }
        let uploads = busy.into_iter().map(|(is_compacted, handle, mut leader)| async move {
            let uploaded = self.advance(&handle, &mut leader, is_compacted).await;
            (handle.group(), leader, uploaded)
        });
        let results = join_limited(UPLOADS_MAX, uploads).await;
        let is_idle = results.is_empty();
        let mut has_uploaded = false;
        let mut error = None;
        for (log, leader, uploaded) in results {
            match uploaded {
                Ok(uploaded) => {
                    has_uploaded |= uploaded;
                    leaders.insert(log, leader);
                }
                // DURABILITY: the next attempt has a new writer, because this object may or may not join the archive.
                Err(failure) => error = error.or(Some(failure).filter(is_worth_reporting)),
            }
        }
        if !is_idle {
            self.context.bucket().report("upload", error.as_ref().map(Error::to_string));
        }
        if error.is_some() {
            tokio::time::sleep(IDLE_PAUSE_MAX).await;
        }
        has_uploaded
    }

    fn is_due(&self, leader: &Leader) -> bool {
        let is_late =
            |since: Instant| since.elapsed() >= self.context.limits().bucket.object_interval;
        !leader.has_object
            || leader
                .waits_since
                .is_some_and(|since| is_late(since) || leader.waiting.bytes >= self.object_bytes)
    }

    /// Uploads the next object of a partition if it is due. Returns true if it was.
    async fn advance(
        &self,
        handle: &Handle,
        leader: &mut Leader,
        is_compacted: bool,
    ) -> Result<bool, Error> {
        if !leader.has_object {
            // The command of an earlier attempt must be applied or lost before the archive is read.
            handle.read_index().await?;
            let archive = handle.archive().await?.filter(|archive| !archive.is_inherited);
            let continued = archive.filter(|archive| !has_gap(handle, archive.last_index()));
            leader.has_object = self.exists(continued).await?;
            leader.waiting = Waiting {
                last_index: archive.map_or(0, |archive| archive.last_index()),
                ..Waiting::default()
            };
        }
        let reader = handle.reader().clone();
        let last_index = handle.status().committed_index.min(reader.last_index());
        let waiting = leader.waiting;
        leader.waiting =
            self.context.read_cold(move || waiting.count_to(&reader, last_index)).await??;
        if leader.waiting.has_news && leader.waits_since.is_none() {
            // A leader that changes often must not postpone the object forever.
            let end_ms = handle.archive().await?.map_or(i64::MAX, |archive| archive.last.end_ms);
            let age = Duration::from_millis(
                quipu_protocol::types::now_ms().saturating_sub(end_ms).max(0).unsigned_abs(),
            );
            let waited = age.min(self.context.limits().bucket.object_interval);
            leader.waits_since =
                Some(Instant::now().checked_sub(waited).unwrap_or_else(Instant::now));
        }
        if !self.is_due(leader) {
            return Ok(false);
        }
        let _memory =
            self.memory.acquire_many(leader.waiting.bytes.min(self.object_bytes) as u32).await;
        self.upload(handle, leader, is_compacted).await
    }

    async fn exists(&self, archive: Option<Archive>) -> Result<bool, BucketError> {
        let Some(archive) = archive else { return Ok(false) };
        match self.store.size(&object_path(archive.directory, &archive.last)).await {
            Err(BucketError::Missing(_)) => Ok(false),
            found => found.map(|_| true),
        }
    }

    async fn upload(
        &self,
        handle: &Handle,
        leader: &mut Leader,
        is_compacted: bool,
    ) -> Result<bool, Error> {
        let before = handle.archive().await?;
        let disk_start = handle.reader().first_index() - 1;
        // After a gap, the chain begins anew. Only expired records can leave the disk without an upload.
        let continued = before.filter(|archive| {
            if archive.is_inherited {
                handle.reader().log_start_offset() <= archive.inherited_end
            } else {
                archive.last_index() >= disk_start
            }
        });
        if continued.is_none() {
            // The numbers of the new chain begin at 1 again.
            leader.writer = random();
        }
        let index = continued.map_or(0, |archive| archive.last_index()).max(disk_start);
        let (reading, bytes_max) = (handle.clone(), self.object_bytes);
        let drafted = self.context.read_cold(move || {
            let start_offset =
                reading.reader().tip_at(index, quipu_engine::storage::Access::Blocking)?.end_offset;
            Draft::of_entries(reading.committed(), index, bytes_max)
                .map(|draft| draft.map(|draft| (draft, start_offset)))
        });
        let (mut draft, start_offset) = drafted.await??.ok_or(Error::Overloaded)?;
        if draft.name.last_index == index && leader.has_object {
            // The first waiting batch belongs to an open transaction.
            return Ok(false);
        }
        let is_backup = before
            .map_or(is_compacted || handle.reader().compacted_end() > 0, |archive| {
                archive.is_backup
            });
        let directory = before.map_or(handle.group().0.into(), |archive| archive.directory);
        let mut after = continued.unwrap_or(Archive {
            directory,
            start_offset,
            is_backup,
            inherited_end: before.map_or(0, |archive| archive.inherited_end),
            ..Archive::default()
        });
        if is_backup && continued.is_none() && start_offset > handle.log_start() {
            after.base = Some(self.upload_base(handle, directory, start_offset, index).await?);
        } else if is_backup
            && leader.bytes_since_base
                > handle
                    .reader()
                    .compacted_files()
                    .iter()
                    .map(|file| file.bytes())
                    .sum::<u64>()
                    .max(self.object_bytes)
        {
            after.base = self.renew_base(handle, &after).await?.or(after.base);
            leader.bytes_since_base = 0;
        }
        if after.base != continued.and_then(|archive| archive.base) {
            // DURABILITY: the offset is read after the upload of the base, because compaction can run during the upload. The high
            // watermark is the limit, because a mirror can still lack the records that have replaced others in its origin.
            let replaced_before = handle.reader().compacted().replaced_before;
            after.replaced_before = replaced_before.min(handle.status().high_watermark);
        }
        draft.name.log_start =
            draft.name.log_start.max(after.base.map_or(0, |base| base.end_offset));
        let last = self
            .put(directory, draft, leader.writer, continued.map(|archive| archive.last))
            .await?;
        after = Archive { last, is_inherited: false, ..after };
        handle.command(Command::SetArchive(Box::new(SetArchive { before, after }))).await?;
        self.context.bucket().note_upload(handle.group(), before, after);
        let waiting = Waiting { last_index: last.last_index, ..Waiting::default() };
        let bytes_since_base = leader.bytes_since_base + last.record_bytes;
        *leader =
            Leader { has_object: true, waiting, waits_since: None, bytes_since_base, ..*leader };
        Ok(true)
    }

    /// Uploads the compacted records again, so that the cleaner can delete the objects with their earlier versions.
    async fn renew_base(
        &self,
        handle: &Handle,
        archive: &Archive,
    ) -> Result<Option<ObjectName>, Error> {
        let compacted_end = handle.reader().compacted_end();
        let names = self.store.names(archive.directory).await?;
        let boundary = names.back_from(archive.last).find(|name| name.end_offset <= compacted_end);
        let known_end = archive.base.map_or(0, |base| base.end_offset).max(handle.log_start());
        let Some(boundary) = boundary.filter(|name| name.end_offset > known_end) else {
            return Ok(None);
        };
        self.upload_base(handle, archive.directory, boundary.end_offset, boundary.last_index)
            .await
            .map(Some)
    }

    /// Uploads the records before `end_offset` as a chain of its own, which replaces the entries up to `last_index`.
    async fn upload_base(
        &self,
        handle: &Handle,
        directory: Id,
        end_offset: u64,
        last_index: u64,
    ) -> Result<ObjectName, Error> {
        let writer = random();
        let deleted_before = handle.compaction().await?.deleted_before;
        let log_start = handle.log_start();
        let mut previous: Option<ObjectName> = None;
        loop {
            let offsets = previous.map_or(log_start, |name| name.end_offset)..end_offset;
            let (reading, bytes_max) = (handle.clone(), self.object_bytes);
            let drafted = self
                .context
                .read_cold(move || Draft::of_records(reading.committed(), offsets, bytes_max));
            let mut draft = drafted.await?.map_err(|error| match error {
                CompactError::Fetch(error) => error.into(),
                CompactError::Storage(error) => error.into(),
                _ => Error::Unexpected("a stored batch is invalid"),
            })?;
            draft.name.last_index = last_index;
            draft.name.log_start = log_start;
            let name = *previous.insert(self.put(directory, draft, writer, previous).await?);
            if name.end_offset >= end_offset {
                // DURABILITY: if tombstones were removed meanwhile, an earlier object can have a key whose tombstone a later
                // object lacks. The key would return with a restore.
                let is_of_one_moment =
                    name.number == 1 || handle.compaction().await?.deleted_before == deleted_before;
                return if is_of_one_moment { Ok(name) } else { Err(Error::Overloaded) };
            }
        }
    }

    /// Uploads an object after its predecessor, and returns its name.
    ///
    /// DURABILITY: the summary is read back, because the disks will rely on the object.
    async fn put(
        &self,
        directory: Id,
        mut draft: Draft,
        writer: u64,
        previous: Option<ObjectName>,
    ) -> Result<ObjectName, BucketError> {
        let previous = previous.unwrap_or_default();
        draft.name = ObjectName {
            number: previous.number + 1,
            writer,
            previous_writer: previous.writer,
            ..draft.name
        };
        let (name, parts) = draft.finish();
        let path = object_path(directory, &name);
        let summary = parts[0].clone();
        self.store.put(&path, parts).await?;
        let is_intact = self.store.get_range(&path, 0..name.summary_bytes).await? == summary;
        if is_intact {
            Ok(name)
        } else {
            Err(damaged(&path, "the store returns other bytes than it has got"))
        }
    }
}

/// Returns false for the failures that a change of the leader causes.
fn is_worth_reporting(error: &Error) -> bool {
    matches!(error, Error::Bucket(_)) || error.is_damage()
}

/// Returns true if entries after the last uploaded one have left the disk, as they can while the uploads are off.
///
/// DURABILITY: the partition then needs a new chain at once, even if the partition is idle. Without a new chain, the partition has
/// no row in the tails, and so the cluster has no newer time for a restore.
fn has_gap(handle: &Handle, uploaded_index: u64) -> bool {
    uploaded_index + 1 < handle.reader().first_index()
}
