//! The parts that all logs of a data directory share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use quipu_protocol::types::LogId;

use super::cleaner::DeletionQueue;
use super::error::Result;
use super::journal::Journal;
use super::segment_store::SegmentStore;
use super::sync::LogSync;

/// Shared by all logs of a data directory.
#[derive(Debug)]
pub(super) struct LogStore {
    pub(super) segments: Arc<SegmentStore>,
    pub(super) journal: Arc<Journal>,
    pub(super) deletions: Arc<DeletionQueue>,
    /// Sync state of each open log.
    syncs: Mutex<BTreeMap<LogId, Weak<LogSync>>>,
}

impl LogStore {
    pub(super) fn new(segments: Arc<SegmentStore>, journal: Arc<Journal>) -> Self {
        Self { segments, journal, deletions: Arc::default(), syncs: Mutex::default() }
    }

    /// Creates the sync state of a log that is opened.
    pub(super) fn new_sync(&self, log: LogId, synced_index: u64, is_new: bool) -> Arc<LogSync> {
        let sync = Arc::new(LogSync::new(&self.segments, log, synced_index, is_new));
        self.lock_syncs().insert(log, Arc::downgrade(&sync));
        sync
    }

    /// Unregisters a log. Returns its sync state if it is still in use.
    pub(super) fn forget_sync(&self, log: LogId) -> Option<Arc<LogSync>> {
        self.lock_syncs().remove(&log)?.upgrade()
    }

    /// Syncs the logs that have segments without a final name.
    ///
    /// DURABILITY: such segments are lost if the process is killed. With memory durability, nothing
    /// else may cause a sync. This runs on a thread of its own, so it delays no other log.
    pub(super) fn name_segments(&self) -> Result<()> {
        let written = self.segments.take_written();
        let find = |log| self.lock_syncs().get(log).and_then(Weak::upgrade);
        let syncs: Vec<_> = written.iter().filter_map(find).collect();
        let mut unnamed = syncs.iter().filter(|sync| sync.has_unnamed_segment());
        unnamed.try_for_each(|sync| sync.sync().map(drop))
    }

    fn lock_syncs(&self) -> MutexGuard<'_, BTreeMap<LogId, Weak<LogSync>>> {
        self.syncs.lock().expect("no holder of the list panics")
    }
}
