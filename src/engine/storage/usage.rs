//! The space that the entries of a segment use, for retention.

use std::sync::atomic::{AtomicU64, Ordering};

use super::index::SparseIndex;

/// The length of a segment's entries. Unknown for a segment that was opened with the length of its
/// file, until it is measured.
#[derive(Debug)]
pub(super) struct Usage {
    /// The end of the entries that the index file covers, or `u64::MAX`.
    end: AtomicU64,
    /// Length of the entries with records, or `u64::MAX`.
    record_bytes: AtomicU64,
}

impl Usage {
    pub(super) fn new(is_known: bool) -> Self {
        let record_bytes = if is_known { 0 } else { u64::MAX };
        Self { end: AtomicU64::new(u64::MAX), record_bytes: AtomicU64::new(record_bytes) }
    }

    /// Notes the length of the records in a complete index.
    pub(super) fn note(&self, index: &SparseIndex) {
        self.record_bytes.store(index.record_bytes(), Ordering::Relaxed);
    }

    /// Takes unknown lengths from the index file. It can lack the last entries, so this is too
    /// little rather than too much.
    ///
    /// DURABILITY: without an index file, no record counts. Then the log keeps more than its limit,
    /// not less.
    pub(super) fn measure(&self, read_index: impl FnOnce() -> Option<(SparseIndex, u64)>) {
        if self.record_bytes.load(Ordering::Relaxed) != u64::MAX {
            return;
        }
        let (index, end) = read_index().unwrap_or((SparseIndex::default(), u64::MAX));
        self.end.store(end, Ordering::Relaxed);
        self.note(&index);
    }

    /// Returns the length of all entries with the checkpoint, and of those with records. The
    /// segment ends at `end`.
    pub(super) fn bytes(&self, end: u64) -> (u64, u64) {
        let bytes = self.end.load(Ordering::Relaxed).min(end);
        (bytes, self.record_bytes.load(Ordering::Relaxed).min(bytes))
    }
}
