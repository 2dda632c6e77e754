//! Reads the records that are only in the bucket. The crate `bucket` writes the bucket, and
//! restores from it.
//!
//! A read needs three things, each of which is loaded in the background and then cached: the
//! *catalog* of the partition, which is the chain of its objects; the summary of one object; and
//! one block of that object. So all functions here are cancel safe, and a caller that must not wait
//! asks again later.
//!
//! # Invariants
//! * Batches that a restored log has inherited carry the lowest leader epoch. Otherwise, Kafka
//!   consumers would ignore the leaders of the restored partition.

pub mod flush;
mod loads;
pub mod store;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use quipu_engine::cluster::Node;
use quipu_engine::cluster::bucket::BucketMode;
use quipu_engine::partition::archive::{Archive, ObjectName, Summary, decode_entries};
use quipu_engine::partition::{Fetched, Handle, OriginPosition};
use quipu_engine::storage::{Entry, Kind};
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, EARLIEST_TIME_MS, Id, LogId, ReplicaId, now_ms};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use self::loads::{Load, Loads};
use self::store::{Store, StoreCounters, damaged, directory_path, object_path};
use crate::error::BucketError;

/// The number of blocks that are loaded ahead of a reader.
const BLOCKS_AHEAD: usize = 6;
/// The time for which an unused block is kept: while memory is short, and otherwise.
const BLOCK_IDLE_MIN: Duration = Duration::from_secs(1);
const BLOCK_IDLE_MAX: Duration = Duration::from_secs(30);
const CATALOG_IDLE_MAX: Duration = Duration::from_secs(60 * 60);
/// The time for which a fault counts after the last read that has run into it.
const FAULT_TIME: Duration = Duration::from_secs(60);
/// The time for which the store must refuse a read before that counts as a fault. It does so for
/// good if it has archived the object, or if the object's key is disabled.
const REFUSAL_TIME: Duration = Duration::from_secs(10);

/// The leader epoch of the batches that a restored partition has inherited from its source.
///
/// A restored partition counts its epochs from the start again. A Kafka consumer that has committed
/// a record with a higher epoch would ignore all leaders of the partition as outdated.
const INHERITED_LEADER_EPOCH: u64 = 1;

/// A node's access to the bucket of its cluster.
#[derive(Debug)]
pub struct BucketAccess {
    node: Arc<Node>,
    pub counters: Arc<StoreCounters>,
    /// The time until which the bucket has the partitions that this node leads, in milliseconds
    /// since 1970.
    pub saved_until_ms: AtomicI64,
    pub flushes: flush::Flushes,
    store: Mutex<Option<Store>>,
    /// The last fault of each partition.
    faults: Mutex<BTreeMap<LogId, Fault>>,
    has_new_fault: Notify,
    /// The partitions whose compacted records are being uploaded, once for each upload.
    tombstone_holds: Mutex<Vec<LogId>>,
    catalogs: Loads<LogId, Arc<Catalog>>,
    summaries: Loads<ObjectName, Arc<Summary>>,
    blocks: Loads<(ObjectName, usize), Arc<[Entry]>>,
    /// A block holds its permits until the last response with its records has been sent.
    memory: Arc<Semaphore>,
    memory_bytes: u32,
}

/// The objects of a partition, the oldest one first. Later objects can be missing.
#[derive(Debug, Clone)]
pub struct Catalog {
    /// The replica whose state has named the objects. After a recovery, another replica has another
    /// chain.
    replica: Option<ReplicaId>,
    archive: Archive,
    pub objects: Vec<ObjectName>,
}

/// A missing, damaged or unreadable object that a reader has run into.
#[derive(Debug)]
struct Fault {
    error: BucketError,
    /// The offset of the read.
    offset: u64,
    /// The times of the first and the last failed read.
    since: Instant,
    at: Instant,
}

impl Fault {
    fn is_lasting(&self) -> bool {
        self.error.is_loss() || self.at - self.since >= REFUSAL_TIME
    }
}

/// One object of a catalog, with its summary.
struct Opened {
    store: Store,
    catalog: Arc<Catalog>,
    number: usize,
    summary: Arc<Summary>,
}

/// See [`BucketAccess::keep_tombstones`].
pub struct TombstoneHold<'a> {
    access: &'a BucketAccess,
    log: LogId,
}

struct CountedBytes {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl Drop for TombstoneHold<'_> {
    fn drop(&mut self) {
        let mut holds = lock(&self.access.tombstone_holds);
        let n = holds.iter().position(|log| *log == self.log).expect("the hold was added");
        holds.swap_remove(n);
    }
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl BucketAccess {
    /// `memory_bytes` limits the loaded blocks.
    pub(crate) fn new(node: Arc<Node>, memory_bytes: usize) -> Self {
        let memory_bytes = u32::try_from(memory_bytes).unwrap_or(u32::MAX).max(1);
        Self {
            node,
            counters: Arc::default(),
            saved_until_ms: AtomicI64::new(now_ms()),
            flushes: flush::Flushes::default(),
            store: Mutex::default(),
            faults: Mutex::default(),
            has_new_fault: Notify::new(),
            tombstone_holds: Mutex::default(),
            catalogs: Loads::default(),
            summaries: Loads::default(),
            blocks: Loads::default(),
            memory: Arc::new(Semaphore::new(memory_bytes as usize)),
            memory_bytes,
        }
    }

    /// Notes that a reader cannot read an object. Many clients hide such an error, and only stop.
    fn note_fault(&self, log: LogId, offset: u64, error: &BucketError) {
        let mut faults = lock(&self.faults);
        let at = Instant::now();
        let earlier = faults.get(&log).filter(|earlier| at - earlier.at < FAULT_TIME);
        let was_lasting = earlier.is_some_and(Fault::is_lasting);
        let since = earlier.map_or(at, |earlier| earlier.since);
        let fault = Fault { error: error.clone(), offset, since, at };
        let is_new = fault.is_lasting() && !was_lasting;
        faults.insert(log, fault);
        if is_new {
            tracing::warn!(%log, %error, "a reader cannot continue");
            self.has_new_fault.notify_one();
        }
    }

    /// Ends the fault of a partition if a reader has got past it.
    fn note_read(&self, log: LogId, offsets: Range<u64>) {
        let mut faults = lock(&self.faults);
        if faults.get(&log).is_some_and(|fault| offsets.contains(&fault.offset)) {
            faults.remove(&log);
        }
    }

    /// Returns the faults that readers have run into recently.
    pub fn recent_faults(&self) -> Vec<(LogId, BucketError)> {
        let mut faults = lock(&self.faults);
        faults.retain(|_, fault| fault.at.elapsed() < FAULT_TIME);
        let lasting = faults.iter().filter(|(_, fault)| fault.is_lasting());
        lasting.map(|(log, fault)| (*log, fault.error.clone())).collect()
    }

    /// Waits until a reader has run into a new fault.
    ///
    /// Cancel safe: the next call returns instead.
    pub async fn wait_for_fault(&self) {
        self.has_new_fault.notified().await;
    }

    /// Keeps compaction from removing tombstones of a partition that this node leads, until the
    /// result is dropped.
    pub fn keep_tombstones(&self, log: LogId) -> TombstoneHold<'_> {
        lock(&self.tombstone_holds).push(log);
        TombstoneHold { access: self, log }
    }

    pub fn keeps_tombstones(&self, log: LogId) -> bool {
        lock(&self.tombstone_holds).contains(&log)
    }

    /// Frees the memory of what no reader has used for a while. Must be called about every second.
    pub fn sweep(&self) {
        let is_short = self.memory.available_permits() < self.memory_bytes as usize / 4;
        self.blocks.sweep(if is_short { BLOCK_IDLE_MIN } else { BLOCK_IDLE_MAX });
        self.summaries.sweep(BLOCK_IDLE_MAX);
        self.catalogs.sweep(CATALOG_IDLE_MAX);
    }

    /// Adds an object that this node has uploaded to the catalog, which saves a listing.
    pub fn note_upload(&self, log: LogId, before: Archive, after: Archive) {
        self.catalogs.update(&log, |known| {
            if known.archive != before {
                return None;
            }
            let objects = known.objects.iter().copied().chain([after.last]).collect();
            Some(Arc::new(Catalog { archive: after, objects, ..**known }))
        });
    }

    /// Makes the next reader of a partition list its objects again.
    pub fn forget_catalog(&self, log: LogId) {
        self.catalogs.update(&log, |_| None);
    }

    fn summary(&self, store: &Store, directory: Id, name: ObjectName) -> Load<Arc<Summary>> {
        self.summaries.get(name, || {
            let store = store.clone();
            async move {
                let path = object_path(directory, &name);
                let bytes = store.get_range(&path, 0..name.summary_bytes).await?;
                Summary::parse(&bytes).map(Arc::new).map_err(|reason| damaged(&path, reason))
            }
        })
    }

    /// Returns the load of block `n` of an object, and starts the load unless it is cached. The
    /// load runs in the background, also if the caller drops the result, and first waits for
    /// memory.
    fn block(
        &self,
        store: &Store,
        directory: Id,
        name: ObjectName,
        summary: &Summary,
        n: usize,
    ) -> Load<Arc<[Entry]>> {
        self.blocks.get((name, n), || {
            let store = store.clone();
            let range = summary.range_of(&name, n);
            // One permit is one byte. Without `min`, a block that is larger than the whole budget
            // would wait forever.
            let permits = (range.end - range.start).min(self.memory_bytes.into()) as u32;
            let reserved = self.memory.clone().acquire_many_owned(permits);
            async move {
                let _permit = reserved.await.expect("the semaphore is never closed");
                let path = object_path(directory, &name);
                // The entries share these bytes, so the permit is held until the last entry is
                // dropped.
                let bytes = Bytes::from_owner(CountedBytes {
                    bytes: store.get_range(&path, range).await?,
                    _permit,
                });
                decode_entries(bytes).map(Arc::from).map_err(|reason| damaged(&path, reason))
            }
        })
    }

    /// Returns a block, and starts to load the next blocks if `is_sequential`.
    async fn read_block(
        &self,
        object: &Opened,
        n: usize,
        is_sequential: bool,
    ) -> Result<Arc<[Entry]>, BucketError> {
        let Opened { store, catalog, number, summary } = object;
        let directory = catalog.archive.directory;
        let wanted = self.block(store, directory, object.name(), summary, n);
        if is_sequential && self.memory.available_permits() > self.memory_bytes as usize / 2 {
            // The blocks of a later object follow as soon as its summary is there.
            let later = catalog.objects[number + 1..].iter().take(BLOCKS_AHEAD);
            let later: Vec<_> =
                later.map(|name| (*name, self.summary(store, directory, *name))).collect();
            let later =
                later.iter().map_while(|(name, load)| Some((*name, load.peek()?.as_ref().ok()?)));
            let objects = std::iter::once((object.name(), summary)).chain(later);
            let blocks = objects.flat_map(|(name, summary)| {
                (0..summary.blocks.len()).map(move |n| (name, summary, n))
            });
            for (name, summary, n) in blocks.skip(n + 1).take(BLOCKS_AHEAD) {
                drop(self.block(store, directory, name, summary, n));
            }
        }
        wanted.await
    }

    /// Frees the block before block `n`, which a reader has just left. The next blocks need its
    /// memory.
    ///
    /// It would be too early to free a block when its last record is read: a response can be cut
    /// short after the read, and the client then asks for the rest of the block again.
    fn forget_block_before(&self, object: &Opened, n: usize) {
        if n > 0 {
            self.blocks.update(&(object.name(), n - 1), |_| None);
            return;
        }
        // The block before the first one is the last block of the previous object.
        let Some(previous) = object.number.checked_sub(1) else { return };
        let name = object.catalog.objects[previous];
        let Some(summary) = self.summaries.peek(&name) else { return };
        if let Some(last) = summary.blocks.len().checked_sub(1) {
            self.blocks.update(&(name, last), |_| None);
        }
    }

    /// Returns the bucket of the cluster.
    ///
    /// # Errors
    /// [`BucketError::Unavailable`] if the cluster has none, or if this node cannot use its URL.
    pub fn store(&self) -> Result<Store, BucketError> {
        let state = self.node.state();
        let bucket = state
            .bucket()
            .ok_or_else(|| BucketError::Unavailable("the node knows none yet".to_owned()))?;
        let mut known = lock(&self.store);
        if let Some(store) = known.as_ref().filter(|store| store.url() == bucket.url) {
            return Ok(store.clone());
        }
        let store =
            Store::open(&bucket.url, self.counters.clone()).map_err(BucketError::Unavailable)?;
        Ok(known.insert(store).clone())
    }

    /// Returns the time for which the bucket lacks the entries of this node's partitions.
    pub fn unsaved_seconds(&self) -> u64 {
        let state = self.node.state();
        if !state.bucket().is_some_and(|bucket| bucket.mode() == BucketMode::Active) {
            // Without uploads, no upload is late.
            return 0;
        }
        let age_ms = now_ms().saturating_sub(self.saved_until_ms.load(Ordering::Relaxed));
        u64::try_from(age_ms / 1000).unwrap_or(0)
    }

    /// Returns the objects of a partition, at least up to `end_offset` if the archive reaches that
    /// far.
    pub async fn catalog(
        &self,
        handle: &Handle,
        end_offset: u64,
    ) -> Result<Arc<Catalog>, BucketError> {
        let log = handle.log();
        let archived = handle.status().archived.ok_or(BucketError::Loading)?;
        let replica = self.node.registry().replica(log);
        let is_current = |known: &Catalog| {
            let is_same =
                known.replica == replica && known.archive.start_offset == archived.start_offset;
            is_same && known.archive.last.end_offset >= end_offset.min(archived.end_offset)
        };
        let store = self.store()?;
        let load = || {
            self.catalogs.get(log, || {
                let (handle, store) = (handle.clone(), store.clone());
                async move {
                    let archive =
                        handle.archive().await.ok().flatten().ok_or(BucketError::Loading)?;
                    let objects = store.names(archive.directory).await?.chain(archive.last);
                    Ok(Arc::new(Catalog { replica, archive, objects }))
                }
            })
        };
        let known = load().await?;
        if is_current(&known) {
            return Ok(known);
        }
        // Remove the outdated catalog from the cache, unless another reader has replaced it.
        self.catalogs
            .update(&log, |known| if is_current(known) { Some(known.clone()) } else { None });
        let loaded = load().await?;
        if !is_current(&loaded) {
            return Err(BucketError::Loading);
        }
        Ok(loaded)
    }

    /// Returns a time that is at most one object later than a record in the bucket, if that is
    /// known without waiting.
    pub(crate) fn archived_time_near(&self, handle: &Handle, offset: u64) -> Option<i64> {
        let catalog = self.catalog(handle, offset + 1).now_or_never()?.ok()?;
        catalog.objects.get(catalog.position_of(offset)).map(|name| name.end_ms)
    }

    async fn open(&self, catalog: Arc<Catalog>, number: usize) -> Result<Opened, BucketError> {
        let store = self.store()?;
        let name = *catalog.objects.get(number).ok_or(BucketError::Loading)?;
        let summary = self.summary(&store, catalog.archive.directory, name).await?;
        Ok(Opened { store, catalog, number, summary })
    }

    /// Reads record batches from the bucket, like [`Handle::fetch`]. Reports an object that it
    /// cannot read to the operator.
    pub async fn read_archived(
        &self,
        handle: &Handle,
        offsets: Range<u64>,
        bytes_max: usize,
    ) -> Result<Fetched, BucketError> {
        let offset = offsets.start;
        let catalog = self.catalog(handle, offset + 1).await?;
        match self.read_in(handle, &catalog, offsets, bytes_max).await {
            Ok(fetched) => {
                self.note_read(handle.log(), offset..fetched.next_offset);
                Ok(fetched)
            }
            Err(error) if error.is_loss() => {
                let last_index = handle.status().archived.map(|archived| archived.last_index);
                if last_index != Some(catalog.archive.last_index()) {
                    // The leader may have uploaded the records again since the listing.
                    self.forget_catalog(handle.log());
                    return Err(BucketError::Loading);
                }
                self.note_fault(handle.log(), offset, &error);
                Err(error)
            }
            Err(error @ BucketError::Unavailable(_)) => {
                self.note_fault(handle.log(), offset, &error);
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads record batches from the one block that contains the start of `offsets`.
    async fn read_in(
        &self,
        handle: &Handle,
        catalog: &Arc<Catalog>,
        offsets: Range<u64>,
        bytes_max: usize,
    ) -> Result<Fetched, BucketError> {
        let offset = offsets.start;
        let end = offsets.end.max(offset + 1);
        let object = self.open(catalog.clone(), catalog.position_of(offset)).await?;
        let first = object.summary.start_offset();
        if first > offset {
            return Err(self.missing_before(handle, &object, first).await);
        }
        let n = object.summary.blocks.partition_point(|block| block.end_offset <= offset);
        let block_end = object.summary.blocks.get(n).ok_or_else(|| object.damage())?.end_offset;
        let block_start = object.summary.blocks[..n].last().map_or(first, |block| block.end_offset);
        if offset == block_start && bytes_max > 1 {
            self.forget_block_before(&object, n);
        }
        let entries = self.read_block(&object, n, end > offset + 1 && bytes_max > 1).await?;
        let high_watermark = handle.status().high_watermark;
        let mut fetched = Fetched {
            is_skip: false,
            batches: Vec::new(),
            next_offset: block_end,
            high_watermark,
            log_start: handle.log_start(),
        };
        let is_inherited = object.summary.position().log != handle.log();
        let mut bytes = 0;
        let rest = &entries[entries.partition_point(|entry| entry.header.end_offset() <= offset)..];
        for entry in rest {
            if entry.header.kind != Kind::Records || object.summary.is_aborted(entry) {
                continue;
            }
            bytes += entry.payload.len();
            if entry.header.base_offset >= end || (bytes > bytes_max && !fetched.batches.is_empty())
            {
                fetched.next_offset = entry.header.base_offset;
                return Ok(fetched);
            }
            let mut batch = entry.clone();
            if is_inherited {
                batch.header.term = INHERITED_LEADER_EPOCH;
            }
            fetched.batches.push(batch);
        }
        Ok(fetched)
    }

    /// Returns the error for records that no listed object has. The next read lists the objects
    /// again, because an operator can bring the object back.
    async fn missing_before(&self, handle: &Handle, next: &Opened, end_offset: u64) -> BucketError {
        // The name of an object begins with its end offset.
        let directory = directory_path(next.catalog.archive.directory);
        let missing = BucketError::Missing(format!(
            "the object {directory}/{end_offset:020}_* with the records before offset \
             {end_offset}; put it back, or give up these records with `quipu topic delete-records`"
        ));
        let store = next.store.clone();
        // Like all loads, the confirmation must outlive a caller that does not wait.
        let key = (next.name(), usize::MAX);
        let confirmed =
            self.blocks.get(key, || async move { Err(store.confirm(missing).await) }).await;
        self.forget_catalog(handle.log());
        confirmed.expect_err("the load returns an error")
    }

    /// Returns the next entries after a position in the log of a partition. Returns `None` if the
    /// bucket lacks them.
    pub async fn archived_entries(
        &self,
        handle: &Handle,
        after: OriginPosition,
    ) -> Result<Option<Vec<Entry>>, BucketError> {
        let index = after.tip.index + 1;
        let catalog = self.catalog(handle, u64::MAX).await?;
        // The objects that a restored log has inherited have the indices of another log.
        let own = catalog.objects.partition_point(|name| name.end_offset < after.tip.end_offset);
        let Some(number) = catalog.objects[own..].iter().position(|name| name.last_index >= index)
        else {
            // The catalog can lack objects without records.
            self.forget_catalog(handle.log());
            return Ok(None);
        };
        let object = self.open(catalog, own + number).await?;
        let position = object.summary.position();
        if position.log != after.log || position.tip.index >= index {
            return Ok(None);
        }
        let n = object.summary.blocks.partition_point(|block| block.last_index < index);
        object.summary.blocks.get(n).ok_or_else(|| object.damage())?;
        self.forget_block_before(&object, n);
        let entries = self.read_block(&object, n, true).await?;
        Ok(Some(entries.iter().filter(|entry| entry.header.index >= index).cloned().collect()))
    }

    /// Returns the offset of the first record in the bucket that is not older than `time_ms`.
    /// For the end of a read, also searches behind newer records, like [`Handle::end_of_older`].
    pub(crate) async fn archived_offset_for_time(
        &self,
        handle: &Handle,
        time_ms: i64,
        is_end: bool,
    ) -> Result<Option<u64>, BucketError> {
        let catalog = self.catalog(handle, u64::MAX).await?;
        let older = if is_end {
            catalog.search(time_ms, time_ms)
        } else {
            catalog.offset_after(time_ms, now_ms())
        };
        let offset = older.unwrap_or(0).max(handle.log_start());
        let number = catalog.position_of(offset);
        if number == catalog.objects.len() {
            return Ok(None);
        }
        let object = self.open(catalog, number).await?;
        let Some(n) = object.summary.blocks.iter().position(|block| block.end_ms >= time_ms) else {
            return Ok(Some(object.name().end_offset));
        };
        let entries = self.read_block(&object, n, false).await?;
        let first = entries
            .iter()
            .find(|entry| entry.header.append_time_ms >= time_ms)
            .ok_or_else(|| object.damage())?;
        // After a missing object, the reader must get its error instead of later records.
        let is_first = first.header.base_offset == object.summary.start_offset();
        Ok(Some(if is_first { offset } else { first.header.base_offset.max(offset) }))
    }
}

impl Opened {
    fn name(&self) -> ObjectName {
        self.catalog.objects[self.number]
    }

    fn damage(&self) -> BucketError {
        damaged(
            &object_path(self.catalog.archive.directory, &self.name()),
            "its content does not match its name",
        )
    }
}

impl Catalog {
    /// Returns the offset after the last object that is older than `time_ms`. Follows the rules of
    /// `LogReader::offset_after` for wrong clocks.
    pub fn offset_after(&self, time_ms: i64, now_ms: i64) -> Option<u64> {
        self.search(time_ms, now_ms.max(time_ms).saturating_add(CLOCK_TOLERANCE_MS))
    }

    /// Like [`Self::offset_after`], and attributes the times from `wrong_ms` on to a wrong clock.
    fn search(&self, time_ms: i64, wrong_ms: i64) -> Option<u64> {
        let mut latest_ms = EARLIEST_TIME_MS;
        let mut found = None;
        for name in &self.objects {
            // The search ends at the first object that is not older than `time_ms`.
            if (time_ms..wrong_ms).contains(&name.end_ms) {
                break;
            }
            // An object whose time goes backwards does not count either.
            if (latest_ms..time_ms).contains(&name.end_ms) {
                latest_ms = name.end_ms;
                found = Some(name.end_offset);
            }
        }
        found
    }

    /// Returns the offset after the objects that the partition does not need for its last
    /// `kept_bytes` of records.
    pub fn offset_within(&self, kept_bytes: u64) -> Option<u64> {
        let mut later_bytes = 0;
        for name in self.objects.iter().rev() {
            // With `max(1)`, the newest object with records stays even if `kept_bytes` is 0.
            if later_bytes >= kept_bytes.max(1) {
                return Some(name.end_offset);
            }
            later_bytes += name.record_bytes;
        }
        None
    }

    /// Returns the index in `objects` of the first object that ends after `offset`.
    fn position_of(&self, offset: u64) -> usize {
        self.objects.partition_point(|name| name.end_offset <= offset)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with the lock")
}
